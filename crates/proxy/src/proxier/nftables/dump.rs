//! Lists the chains, sets and rules that the kernel has.
//!
//! The messages stay undecoded. `NfTablesMessage` rejects a whole object if it cannot decode one of
//! its expressions, and a dump includes the tables of other software.

use std::convert::Infallible;
use std::ffi::{CStr, CString};

use netlink_packet_core::{DefaultNla, NLM_F_DUMP, NetlinkDeserializable, NetlinkHeader};
use netlink_packet_netfilter::nftables::{
    ChainMessage, NfTablesMessage, RuleAttribute, RuleMessage, SetMessage,
};
use netlink_packet_netfilter::{NetfilterHeader, NetfilterMessage};

use super::ProtoFamily;
use crate::error::Result;
use crate::linux::netlink;

/// The attribute that names the table. It has this number in every kind of object.
pub(super) const NFTA_TABLE: u16 = 1;
pub(super) const NFTA_CHAIN_NAME: u16 = 3;
const NFTA_SET_NAME: u16 = 2;
const NFTA_RULE_CHAIN: u16 = 2;

/// An nftables object in a dump or a notification.
pub(super) struct RawObject {
    /// The `NFPROTO_*` number of its table.
    pub(super) family: u8,
    pub(super) attributes: Vec<u8>,
}

impl RawObject {
    /// Splits the payload of a netlink message.
    pub(super) fn parse(payload: &[u8]) -> Self {
        const NFGENMSG_BYTES: usize = 4;
        Self {
            family: payload.first().copied().unwrap_or_default(),
            attributes: payload.get(NFGENMSG_BYTES..).unwrap_or_default().to_vec(),
        }
    }

    /// Returns the value of a string attribute.
    pub(super) fn text(&self, kind: u16) -> Option<&CStr> {
        CStr::from_bytes_until_nul(netlink::find_attribute(&self.attributes, kind)?).ok()
    }
}

impl NetlinkDeserializable for RawObject {
    type Error = Infallible;

    fn deserialize(_: &NetlinkHeader, payload: &[u8]) -> Result<Self, Infallible> {
        Ok(Self::parse(payload))
    }
}

fn dump<T>(
    family: ProtoFamily,
    request: NfTablesMessage,
    select: impl FnMut(RawObject) -> Option<T>,
) -> Result<Vec<T>> {
    let request = NetfilterMessage::new(NetfilterHeader::new((family as u8).into(), 0, 0), request);
    netlink::query(netlink::NETLINK_NETFILTER, request, NLM_F_DUMP, select)
}

/// Collects what `select` returns for each chain of a family, or of all with `Unspec`.
pub(super) fn chains<T>(
    family: ProtoFamily,
    select: impl FnMut(RawObject) -> Option<T>,
) -> Result<Vec<T>> {
    dump(family, NfTablesMessage::GetChain(ChainMessage { attributes: Vec::new() }), select)
}

/// Collects what `select` returns for each rule of a table, or of one of its chains, in order.
pub(super) fn rules<T>(
    family: ProtoFamily,
    table: &CStr,
    chain: Option<&CStr>,
    select: impl FnMut(RawObject) -> Option<T>,
) -> Result<Vec<T>> {
    let filter = |kind, name: &CStr| {
        RuleAttribute::Other(DefaultNla::new(kind, name.to_bytes_with_nul().to_vec()))
    };
    let mut attributes = vec![filter(NFTA_TABLE, table)];
    attributes.extend(chain.map(|chain| filter(NFTA_RULE_CHAIN, chain)));

    dump(family, NfTablesMessage::GetRule(RuleMessage { attributes }), select)
}

/// Lists the names of a table's chains.
pub(super) fn chain_names(family: ProtoFamily, table: &CStr) -> Result<Vec<CString>> {
    chains(family, |chain| name_in_table(&chain, NFTA_CHAIN_NAME, table))
}

/// Lists the names of a table's sets.
pub(super) fn set_names(family: ProtoFamily, table: &CStr) -> Result<Vec<CString>> {
    let request = NfTablesMessage::GetSet(SetMessage { attributes: Vec::new() });
    dump(family, request, |set| name_in_table(&set, NFTA_SET_NAME, table))
}

fn name_in_table(object: &RawObject, name_attribute: u16, table: &CStr) -> Option<CString> {
    object
        .text(name_attribute)
        .filter(|_| object.text(NFTA_TABLE) == Some(table))
        .map(CStr::to_owned)
}
