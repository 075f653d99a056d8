//! Programs Services into nftables through libnftnl. The table is rebuilt at startup and then
//! updated incrementally, one transaction at a time.
//!
//! NetworkPolicies use a separate table. This is the only module with `unsafe` code: the `nftnl`
//! crate wraps neither maps nor `numgen`, `jhash` and `fib`, so these use its C functions. Every
//! pointer passed to them outlives the call.
//!
//! Upstream: `pkg/proxy/nftables`.
#![allow(unsafe_code)]

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{CStr, CString, c_void};
use std::net::{Ipv4Addr, Ipv6Addr};
use std::ptr::NonNull;

use nftnl::expr::Expression;
use nftnl::{Batch, Chain, ChainType, Hook, MsgType, NlMsg, Policy, ProtoFamily, Rule, Table};
use nftnl_sys as sys;

use crate::error::{Result, ResultExt as _};
use crate::linux::netlink;
use crate::model::ruleset::{
    self, EndpointSlot, FrontendSet, Ruleset, RulesetOp, STATIC_RULE_ENDPOINTS_MAX, Verdict,
};
use crate::model::{Address, Cidr, DnsServer, Frontend, Protocol, ServiceEndpoint};

pub(crate) mod base_chains;
mod dump;
pub(crate) mod encryption;
pub(crate) mod expr;
pub(crate) mod firewall;
pub(crate) mod monitor;
pub mod network_policy;
mod perimeter;
mod static_rules;
mod syn_retry;

use expr::{Cmp, compare, dnat, immediate, lookup, mask, random, source, update_dynset, verdict};

const TABLE: &CStr = c"ironclad";
const REJECT_CHAIN: &CStr = c"refuse";

/// The veth interface that leads to the userspace proxy. Traffic through it is not masqueraded.
pub(crate) const USERSPACE_VETH: &str = "ironclad.svc";

// 32-bit registers, from nftables' `enum nft_registers`.
pub(crate) const R0: u32 = 8;
pub(crate) const R1: u32 = 9;
/// The register that holds the verdict.
pub(crate) const NFT_REG_VERDICT: u32 = 0;
const NFT_JUMP: i32 = -3;

/// An nftables data type: the ID that `nft` displays it by, and its length in bytes.
#[derive(Debug, Clone, Copy)]
pub struct DataType(u32, u32);

/// A 32-bit number. Uses the `mark` type, because `integer` has no fixed length and breaks `nft
/// list`.
const NUMBER: DataType = DataType(19, 4);
const ADDRESS: DataType = DataType(7, 4);

/// The nftables and conntrack constants of an IP family.
pub trait IpFamily: Address {
    /// The nftables table family.
    #[doc(hidden)]
    const PROTOCOL: ProtoFamily;

    /// The data type of an address.
    #[doc(hidden)]
    const TYPE: DataType;

    /// Offset of the source address in the IP header. The destination follows it.
    #[doc(hidden)]
    const SADDR_OFFSET: u32;

    /// The ICMP code for "port unreachable".
    #[doc(hidden)]
    const PORT_UNREACHABLE: u8;

    /// The loopback CIDR.
    #[doc(hidden)]
    const LOOPBACK: Cidr<Self>;

    /// Parses an address in network byte order.
    #[doc(hidden)]
    fn from_bytes(bytes: &[u8]) -> Option<Self>;
}

impl IpFamily for Ipv4Addr {
    const PROTOCOL: ProtoFamily = ProtoFamily::Ipv4;
    const TYPE: DataType = ADDRESS;
    const SADDR_OFFSET: u32 = 12;
    const PORT_UNREACHABLE: u8 = 3;
    const LOOPBACK: Cidr = Cidr { base: Ipv4Addr::LOCALHOST, prefix: 8 };

    fn from_bytes(bytes: &[u8]) -> Option<Self> {
        <[u8; 4]>::try_from(bytes).ok().map(Self::from)
    }
}

impl IpFamily for Ipv6Addr {
    const PROTOCOL: ProtoFamily = ProtoFamily::Ipv6;
    const TYPE: DataType = DataType(8, 16);
    const SADDR_OFFSET: u32 = 8;
    const PORT_UNREACHABLE: u8 = 4;
    const LOOPBACK: Cidr<Self> = Cidr { base: Ipv6Addr::LOCALHOST, prefix: 128 };

    fn from_bytes(bytes: &[u8]) -> Option<Self> {
        <[u8; 16]>::try_from(bytes).ok().map(Self::from)
    }
}

/// Builds a concatenated type. Each part takes six bits of the ID and whole registers.
fn concat_types(types: &[DataType]) -> DataType {
    types.iter().fold(DataType(0, 0), |concatenated, next| {
        DataType(concatenated.0 << 6 | next.0, concatenated.1 + next.1)
    })
}

/// Returns the first register after an address loaded at `R0`.
fn register_after_address<A: IpFamily>() -> u32 {
    R0 + A::TYPE.1 / 4
}

const PORT: DataType = DataType(13, 4);
const PROTOCOL: DataType = DataType(12, 4);

/// A single byte. Borrows a fixed-length type, as `NUMBER` does.
const BYTE: DataType = PROTOCOL;
pub(crate) const VERDICTS: DataType = DataType(0xffff_ff00, 16);

/// Set flags, from `enum nft_set_flags`.
const NFT_SET_MAP: u32 = 8;
const NFT_SET_TIMEOUT: u32 = 16;
const NFT_SET_EVAL: u32 = 32;

/// Capacity of a session affinity set. Further clients are served without affinity.
const CLIENTS_MAX: u32 = 65_536;

/// An nftables expression, as its kernel name and attributes.
pub(crate) struct Expr {
    name: &'static CStr,
    u32_attributes: Vec<(u32, u32)>,
    data_attributes: Vec<(u32, Vec<u8>)>,
    string_attribute: Option<(u32, CString)>,
    u64_attribute: Option<(u32, u64)>,
}

impl Expression for Expr {
    fn to_expr(&self, _: &Rule) -> NonNull<sys::nftnl_expr> {
        // SAFETY: the name ends in NUL; nftnl copies names, numbers and data, so nothing is kept past the calls.
        unsafe {
            let expr = NonNull::new(sys::nftnl_expr_alloc(self.name.as_ptr()))
                .expect("nftnl allocates expressions it knows by name");
            for (attribute, number) in &self.u32_attributes {
                sys::nftnl_expr_set_u32(expr.as_ptr(), attr(*attribute), *number);
            }

            for (attribute, bytes) in &self.data_attributes {
                let length = u32::try_from(bytes.len()).unwrap_or(0);
                let mut data = bytes.as_ptr().cast::<c_void>();
                if self.name == expr::XTABLES_MATCH {
                    // Unlike other data, libnftnl keeps that of a match, and frees it.
                    let owned = libc::malloc(bytes.len());
                    assert!(!owned.is_null(), "out of memory");
                    owned.copy_from_nonoverlapping(data, bytes.len());
                    data = owned;
                }
                sys::nftnl_expr_set(expr.as_ptr(), attr(*attribute), data, length);
            }

            if let Some((attribute, text)) = &self.string_attribute {
                sys::nftnl_expr_set_str(expr.as_ptr(), attr(*attribute), text.as_ptr());
            }
            if let Some((attribute, number)) = self.u64_attribute {
                sys::nftnl_expr_set_u64(expr.as_ptr(), attr(attribute), number);
            }

            // Newer versions of libnftnl silently drop a value that is longer than its attribute,
            // and a rule without it would match other packets.
            let numbers = self.u32_attributes.iter().map(|(attribute, _)| attribute);
            let data = self.data_attributes.iter().map(|(attribute, _)| attribute);
            for attribute in numbers.chain(data) {
                let is_set = sys::nftnl_expr_is_set(expr.as_ptr(), attr(*attribute));
                assert!(is_set, "libnftnl rejected attribute {attribute} of {:?}", self.name);
            }

            expr
        }
    }
}

fn attr(number: u32) -> u16 {
    // libnftnl has only about a dozen attributes per expression.
    u16::try_from(number).unwrap_or(u16::MAX)
}

/// The value of a set element.
#[derive(Clone)]
pub(crate) enum Value {
    None,
    Jump(CString),
    Bytes(Vec<u8>),
}

/// A set, or a map where it has values.
#[derive(Clone)]
pub(crate) struct Set {
    family: ProtoFamily,
    table: &'static CStr,
    name: CString,
    /// Identifies the set within the transaction that creates it.
    id: u32,
    flags: u32,
    key: DataType,
    value: Option<DataType>,
    timeout_s: u32,
}

/// Identifies the map that holds a frontend's endpoints.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum EndpointMap {
    /// The map shared by all frontends with this many endpoints.
    ByCount(u32),
    /// One of the `ENDPOINT_MAP_SHARDS` maps for frontends with more endpoints.
    Shard(u32),
}

/// A set element: its key and, in a map, its value.
type Element = (Vec<u8>, Value);

/// An operation on a set.
pub(crate) enum SetOp<'a> {
    Create,
    Delete,
    AddElements(&'a [Element]),
    DeleteElements(&'a [Element]),
}

pub(crate) struct SetMessage<'a>(&'a Set, SetOp<'a>);

/// How a frontend is addressed, which decides the key of its verdict map.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FrontendKind {
    /// By address, protocol and port.
    ServiceIp,
    /// By protocol and port.
    NodePort,
}

/// Whether a frontend's traffic is forwarded or rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Serving {
    HasEndpoints,
    NoEndpoints,
}

impl Set {
    pub(crate) fn named<A: IpFamily>(
        name: &CStr,
        id: u32,
        key: DataType,
        value: Option<DataType>,
    ) -> Self {
        let flags = if value.is_some() { NFT_SET_MAP } else { 0 };
        let family = A::PROTOCOL;
        let name = name.to_owned();
        Self { family, table: TABLE, name, id, flags, key, value, timeout_s: 0 }
    }

    /// Returns the verdict map of the frontends of one kind, with or without endpoints.
    fn verdict_map<A: IpFamily>(kind: FrontendKind, serving: Serving) -> Self {
        let (name, id) = match (kind, serving) {
            (FrontendKind::ServiceIp, Serving::HasEndpoints) => (c"services", 1),
            (FrontendKind::NodePort, Serving::HasEndpoints) => (c"node-ports", 2),
            (FrontendKind::ServiceIp, Serving::NoEndpoints) => (c"unserved", 3),
            (FrontendKind::NodePort, Serving::NoEndpoints) => (c"unserved-ports", 4),
        };

        let key = [A::TYPE, PROTOCOL, PORT];
        let key = concat_types(if kind == FrontendKind::ServiceIp { &key } else { &key[1..] });
        Self::named::<A>(name, id, key, Some(VERDICTS))
    }

    fn for_verdict<A: IpFamily>(frontend: &Frontend<A>, verdict: &Verdict) -> Self {
        let kind = match frontend {
            Frontend::Address(..) => FrontendKind::ServiceIp,
            Frontend::NodePort(..) => FrontendKind::NodePort,
        };
        let serving = match verdict {
            Verdict::Chain(_) => Serving::HasEndpoints,
            Verdict::Reject => Serving::NoEndpoints,
        };
        Self::verdict_map::<A>(kind, serving)
    }

    /// The set of all pairs of equal bytes, for hairpin detection. nftables cannot compare two
    /// packet fields, but it can look up their concatenation.
    fn hairpin_bytes<A: IpFamily>() -> Self {
        Self::named::<A>(c"twins", 5, concat_types(&[BYTE, BYTE]), None)
    }

    fn neighbor_nodes<A: IpFamily>() -> Self {
        Self::named::<A>(c"neighbours", 15, A::TYPE, None)
    }

    fn all_nodes<A: IpFamily>() -> Self {
        Self::named::<A>(c"nodes", 14, A::TYPE, None)
    }

    fn affinity_clients<A: IpFamily>(name: &str, timeout_s: u32, id: u32) -> Result<Self> {
        let name = CString::new(name).context("name of a set")?;
        let flags = NFT_SET_TIMEOUT | NFT_SET_EVAL;
        Ok(Self { flags, timeout_s, ..Self::named::<A>(&name, id, A::TYPE, None) })
    }

    fn frontend_set<A: IpFamily>(frontend_set: FrontendSet) -> Self {
        let name = match frontend_set {
            FrontendSet::MasqueradeAll => c"marked",
            FrontendSet::MasqueradeExternal => c"marked-outsiders",
            FrontendSet::RandomEndpoint => c"drawn",
            FrontendSet::InternalOnly => c"insiders-only",
            FrontendSet::HostPort => c"if-own",
            FrontendSet::Gateway => c"gateways",
        };

        Self::named::<A>(
            name,
            6 + frontend_set as u32,
            concat_types(&[A::TYPE, PROTOCOL, PORT]),
            None,
        )
    }

    /// Returns a map from (frontend, random slot) to endpoint.
    fn endpoint_map<A: IpFamily>(map: EndpointMap) -> Self {
        let key = concat_types(&[A::TYPE, PROTOCOL, PORT, NUMBER]);
        let (name, id) = match map {
            EndpointMap::ByCount(count) => {
                (format!("one-of-{count}"), 16 + ENDPOINT_MAP_SHARDS + count)
            }
            EndpointMap::Shard(shard) => (format!("one-of-many-{shard}"), 16 + shard),
        };

        let name = CString::new(name).unwrap_or_default();
        Self::named::<A>(&name, id, key, Some(concat_types(&[A::TYPE, PORT])))
    }

    /// Allocates the libnftnl set that describes `op`. The caller must free it.
    fn raw(&self, op: &SetOp<'_>) -> *mut sys::nftnl_set {
        // SAFETY: all names end in NUL and are copied.
        unsafe {
            let set = sys::nftnl_set_alloc();
            assert!(!set.is_null(), "out of memory");

            let number = |attribute: u32, value: u32| {
                sys::nftnl_set_set_u32(set, attr(attribute), value);
            };
            sys::nftnl_set_set_str(set, attr(sys::NFTNL_SET_TABLE), self.table.as_ptr());
            sys::nftnl_set_set_str(set, attr(sys::NFTNL_SET_NAME), self.name.as_ptr());
            number(sys::NFTNL_SET_FAMILY, self.family as u32);

            if matches!(op, SetOp::Delete) {
                return set;
            }

            number(sys::NFTNL_SET_ID, self.id);
            number(sys::NFTNL_SET_FLAGS, self.flags);
            number(sys::NFTNL_SET_KEY_TYPE, self.key.0);
            number(sys::NFTNL_SET_KEY_LEN, self.key.1);

            if let Some(value) = self.value {
                number(sys::NFTNL_SET_DATA_TYPE, value.0);
                number(sys::NFTNL_SET_DATA_LEN, value.1);
            }

            if self.timeout_s > 0 {
                number(sys::NFTNL_SET_DESC_SIZE, CLIENTS_MAX);
                let timeout_ms = u64::from(self.timeout_s) * 1000;
                sys::nftnl_set_set_u64(set, attr(sys::NFTNL_SET_TIMEOUT), timeout_ms);
            }

            if let SetOp::AddElements(elements) | SetOp::DeleteElements(elements) = op {
                for (key, value) in *elements {
                    // Deletion needs only the key.
                    let value =
                        if matches!(op, SetOp::AddElements(_)) { value } else { &Value::None };
                    sys::nftnl_set_elem_add(set, raw_element(key, value));
                }
            }

            set
        }
    }
}

fn raw_element(key: &[u8], value: &Value) -> *mut sys::nftnl_set_elem {
    // SAFETY: nftnl copies keys, values and names; the element passes to the set that it is added to.
    unsafe {
        let element = sys::nftnl_set_elem_alloc();
        assert!(!element.is_null(), "out of memory");

        let bytes = |attribute: u32, bytes: &[u8]| {
            let length = u32::try_from(bytes.len()).unwrap_or(0);
            let data = bytes.as_ptr().cast::<c_void>();
            sys::nftnl_set_elem_set(element, attr(attribute), data, length);
        };
        bytes(sys::NFTNL_SET_ELEM_KEY, key);

        match value {
            Value::None => {}
            Value::Bytes(value) => bytes(sys::NFTNL_SET_ELEM_DATA, value),
            Value::Jump(chain) => {
                let verdict = attr(sys::NFTNL_SET_ELEM_VERDICT);
                sys::nftnl_set_elem_set_u32(element, verdict, NFT_JUMP.cast_unsigned());
                let name = attr(sys::NFTNL_SET_ELEM_CHAIN);
                sys::nftnl_set_elem_set_str(element, name, chain.as_ptr());
            }
        }

        element
    }
}

// SAFETY: `write` fills the buffer by nftnl's own functions, which stay within a message's maximum size; callers
// keep the number of elements of one message below what fits.
unsafe impl NlMsg for SetMessage<'_> {
    unsafe fn write(&self, buffer: *mut c_void, sequence: u32, _: MsgType) {
        let Self(set, op) = self;
        // The message types are `NFT_MSG_NEWSET`, `NFT_MSG_DELSET`, `NFT_MSG_NEWSETELEM` and
        // `NFT_MSG_DELSETELEM`.
        let (kind, flags) = match op {
            SetOp::Create => (9, libc::NLM_F_CREATE),
            SetOp::Delete => (11, 0),
            SetOp::AddElements(_) => (12, libc::NLM_F_CREATE),
            SetOp::DeleteElements(_) => (14, 0),
        };

        let flags = u16::try_from(flags | libc::NLM_F_ACK).unwrap_or(0);
        let raw = set.raw(op);

        // SAFETY: the buffer is the batch's, of the maximum size of a message; the set lives until it is freed here.
        unsafe {
            let family = set.family as u16;
            let header = sys::nftnl_nlmsg_build_hdr(buffer.cast(), kind, family, flags, sequence);
            if matches!(op, SetOp::Create | SetOp::Delete) {
                sys::nftnl_set_nlmsg_build_payload(header, raw);
            } else {
                sys::nftnl_set_elems_nlmsg_build_payload(header, raw);
            }

            sys::nftnl_set_free(raw);
        }
    }
}

/// Number of endpoint maps for frontends with their own rules. Adding an element revalidates every
/// rule that uses the map, and finding a map is linear, so neither one map nor one per frontend
/// scales.
const ENDPOINT_MAP_SHARDS: u32 = 16;

/// Maximum bytes that one expression can load.
const REGISTERS_BYTES: usize = 16;

/// Set elements per netlink message, well within one batch page.
const ELEMENTS_PER_MESSAGE: usize = 200;

/// What to do with the elements of a set.
#[derive(Debug, Clone, Copy)]
pub(crate) enum ElementOp {
    Add,
    Delete,
}

/// Adds elements to a set, or deletes them.
pub(crate) fn update_elements(batch: &mut Batch, set: &Set, op: ElementOp, elements: &[Element]) {
    for chunk in elements.chunks(ELEMENTS_PER_MESSAGE) {
        let op = match op {
            ElementOp::Add => SetOp::AddElements(chunk),
            ElementOp::Delete => SetOp::DeleteElements(chunk),
        };
        batch.add(&SetMessage(set, op), MsgType::Add);
    }
}

pub(crate) fn add_rule(
    batch: &mut Batch,
    chain: &Chain<'_>,
    expressions: impl IntoIterator<Item = Expr>,
) {
    let mut rule = Rule::new(chain);
    for expression in expressions {
        rule.add_expr(&expression);
    }
    batch.add(&rule, MsgType::Add);
}

/// A rule that is inserted before the rule at its position, where `nftnl` would put it after.
struct InsertedRule<'a>(Rule<'a>);

// SAFETY: this writes the same message as `Rule`, with one flag less.
unsafe impl NlMsg for InsertedRule<'_> {
    unsafe fn write(&self, buffer: *mut c_void, sequence: u32, kind: MsgType) {
        // SAFETY: the buffer is the batch's, and starts with an aligned header once the rule is written.
        unsafe {
            self.0.write(buffer, sequence, kind);
            (*buffer.cast::<libc::nlmsghdr>()).nlmsg_flags &= !netlink_packet_core::NLM_F_APPEND;
        }
    }
}

/// Creates a table that only the sending socket can change, and that is deleted when the socket
/// closes. `nft flush ruleset` skips it. Needs Linux 5.12.
struct OwnedTable<'a>(&'a Table);

// SAFETY: this writes one message, whose size the kernel's limit on names bounds.
unsafe impl NlMsg for OwnedTable<'_> {
    unsafe fn write(&self, buffer: *mut c_void, sequence: u32, _: MsgType) {
        const NFT_MSG_NEWTABLE: u16 = 0;
        const NFT_TABLE_F_OWNER: u32 = 2;

        let family = self.0.get_family() as u16;
        let name = self.0.get_name().as_ptr();

        // SAFETY: the buffer is the batch's; libnftnl copies the name; the table is freed here.
        unsafe {
            let raw = sys::nftnl_table_alloc();
            assert!(!raw.is_null(), "out of memory");
            sys::nftnl_table_set_str(raw, sys::NFTNL_TABLE_NAME as u16, name);
            sys::nftnl_table_set_u32(raw, sys::NFTNL_TABLE_FLAGS as u16, NFT_TABLE_F_OWNER);

            let flags = netlink_packet_core::NLM_F_ACK;
            let header = sys::nftnl_nlmsg_build_hdr(
                buffer.cast(),
                NFT_MSG_NEWTABLE,
                family,
                flags,
                sequence,
            );
            sys::nftnl_table_nlmsg_build_payload(header, raw);
            sys::nftnl_table_free(raw);
        }
    }
}

/// Encodes a frontend as a map key, with each field padded to whole registers.
fn frontend_key<A: IpFamily>(frontend: &Frontend<A>) -> Vec<u8> {
    let part = |protocol: Protocol, port: u16| {
        let [high, low] = port.to_be_bytes();
        [protocol.number(), 0, 0, 0, high, low, 0, 0]
    };

    match frontend {
        Frontend::Address(address, protocol, port) => {
            [&address.bytes()[..], &part(*protocol, *port)].concat()
        }
        Frontend::NodePort(protocol, port) => part(*protocol, *port).to_vec(),
    }
}

/// Encodes a frontend as a key with an address, which is zero for node ports.
fn full_frontend_key<A: IpFamily>(frontend: &Frontend<A>) -> Vec<u8> {
    let address = if let Frontend::NodePort(..) = frontend { A::TYPE.1 as usize } else { 0 };
    [vec![0; address], frontend_key(frontend)].concat()
}

/// Returns the endpoint map shard of a frontend.
fn endpoint_shard<A: IpFamily>(frontend: &Frontend<A>) -> EndpointMap {
    EndpointMap::Shard(
        full_frontend_key(frontend).into_iter().map(u32::from).sum::<u32>() % ENDPOINT_MAP_SHARDS,
    )
}

/// Builds one nftables transaction.
struct Transaction<'a> {
    batch: &'a mut Batch,
    table: &'a Table,
    /// The last set ID allocated in this transaction.
    next_id: u32,
}

/// The cluster's CIDRs in one IP family.
#[derive(Debug, Clone)]
pub struct ClusterCidrs<A = Ipv4Addr> {
    /// The pod CIDR.
    pub pods: Cidr<A>,
    /// The Service CIDR.
    pub services: Cidr<A>,
    /// Whether this proxy serves the Service CIDR. If not, the rules leave its traffic alone.
    pub proxies_services: bool,
    /// Where the node's DNS server listens. Port 53 of that address is redirected to it.
    pub dns: Option<DnsServer<A>>,
    /// Whether this proxy runs the pod network. If not, the VXLAN port may be another plugin's.
    pub routes_pods: bool,
    /// The networks outside the cluster that may connect to pod IPs and cluster IPs.
    pub trusted: Vec<Cidr<A>>,
    /// The address by which other nodes know this one.
    pub node_ip: Option<A>,
    /// The user of the Ingress controller's own systemd service.
    pub ingress_uid: Option<u32>,
}

/// The addresses of the cluster's hosts in one IP family.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeSets<A = Ipv4Addr> {
    /// All hosts. They may connect to any pod, and only they may send VXLAN packets.
    pub all: BTreeSet<A>,
    /// The directly routed nodes, to which pod traffic is not masqueraded.
    pub on_link: BTreeSet<A>,
}

impl<A> Default for NodeSets<A> {
    fn default() -> Self {
        Self { all: BTreeSet::new(), on_link: BTreeSet::new() }
    }
}

impl<A> ClusterCidrs<A> {
    /// Returns the networks of a proxy that serves Services.
    pub fn new(pods: Cidr<A>, services: Cidr<A>) -> Self {
        Self {
            pods,
            services,
            proxies_services: true,
            dns: None,
            routes_pods: true,
            trusted: Vec::new(),
            node_ip: None,
            ingress_uid: None,
        }
    }
}

/// Replaces the table's contents with `rules` in one transaction.
///
/// # Errors
/// Fails with the errno if the kernel rejects the transaction.
pub fn rebuild<A: IpFamily>(
    rules: &Ruleset<A>,
    networks: &ClusterCidrs<A>,
    nodes: &NodeSets<A>,
) -> Result<()> {
    base_chains::replace_table::<A>(TABLE, |batch, table| {
        fill(Transaction::new(batch, table), rules, networks)?;
        write_node_sets(batch, &NodeSets::default(), nodes);
        Ok(())
    })
}

/// Replaces the contents of the table of an IP family that the cluster does not use. Pods have no
/// address of that family, so they may send from none.
pub(crate) fn rebuild_unused<A: IpFamily>() -> Result<()> {
    base_chains::replace_table::<A>(TABLE, |batch, table| {
        perimeter::add_source_check(batch, table);
        Ok(())
    })
}

/// Creates the sets and maps, the static rules that use them, and then `rules`.
fn fill<A: IpFamily>(
    mut transaction: Transaction,
    rules: &Ruleset<A>,
    networks: &ClusterCidrs<A>,
) -> Result<()> {
    let verdict_maps =
        [FrontendKind::ServiceIp, FrontendKind::NodePort].into_iter().flat_map(|kind| {
            [Serving::HasEndpoints, Serving::NoEndpoints]
                .map(|serving| Set::verdict_map::<A>(kind, serving))
        });

    let frontend_sets = [
        FrontendSet::MasqueradeAll,
        FrontendSet::MasqueradeExternal,
        FrontendSet::RandomEndpoint,
        FrontendSet::InternalOnly,
        FrontendSet::HostPort,
        FrontendSet::Gateway,
    ]
    .map(Set::frontend_set::<A>);

    let endpoint_maps = (1..=STATIC_RULE_ENDPOINTS_MAX)
        .map(EndpointMap::ByCount)
        .chain((0..ENDPOINT_MAP_SHARDS).map(EndpointMap::Shard));
    let others = [Set::hairpin_bytes::<A>(), Set::neighbor_nodes::<A>(), Set::all_nodes::<A>()];

    for set in verdict_maps
        .chain(frontend_sets)
        .chain(others)
        .chain(endpoint_maps.map(Set::endpoint_map::<A>))
    {
        transaction.set(&set, SetOp::Create);
    }

    static_rules::add_static_rules(transaction.batch, transaction.table, networks);
    ruleset::diff(&Ruleset::default(), rules).iter().try_for_each(|op| transaction.write(op))
}

/// Applies changes in one transaction.
///
/// # Errors
/// Fails with the errno if the kernel rejects the transaction, in which case nothing changes.
pub fn apply<A: IpFamily>(ops: &[RulesetOp<A>]) -> Result<()> {
    if ops.is_empty() {
        return Ok(());
    }

    let table = Table::new(TABLE, A::PROTOCOL);
    let mut batch = Batch::new();
    let mut transaction = Transaction::new(&mut batch, &table);
    ops.iter().try_for_each(|op| transaction.write(op))?;

    commit_batch(&batch.finalize())
}

/// Applies the difference between two sets of nodes in one transaction.
pub(crate) fn update_node_sets<A: IpFamily>(old: &NodeSets<A>, new: &NodeSets<A>) -> Result<()> {
    let mut batch = Batch::new();
    write_node_sets(&mut batch, old, new);
    commit_batch(&batch.finalize())
}

fn write_node_sets<A: IpFamily>(batch: &mut Batch, old: &NodeSets<A>, new: &NodeSets<A>) {
    let mut write = |set: Set, old: &BTreeSet<A>, new: &BTreeSet<A>| {
        for (op, nodes) in
            [(ElementOp::Delete, old.difference(new)), (ElementOp::Add, new.difference(old))]
        {
            let elements: Vec<Element> = nodes.map(|node| (node.bytes(), Value::None)).collect();
            update_elements(batch, &set, op, &elements);
        }
    };

    write(Set::all_nodes::<A>(), &old.all, &new.all);
    write(Set::neighbor_nodes::<A>(), &old.on_link, &new.on_link);
}

impl<'a> Transaction<'a> {
    fn new(batch: &'a mut Batch, table: &'a Table) -> Self {
        Self { batch, table, next_id: 100 }
    }

    fn allocate_set_id(&mut self) -> u32 {
        self.next_id += 1;
        self.next_id
    }

    fn set(&mut self, set: &Set, op: SetOp<'_>) {
        self.batch.add(&SetMessage(set, op), MsgType::Add);
    }

    fn write<A: IpFamily>(&mut self, op: &RulesetOp<A>) -> Result<()> {
        let chain_name = |name: &str| CString::new(name).context("name of a chain");
        match op {
            RulesetOp::AddSet(name, timeout_s) => {
                let set = Set::affinity_clients::<A>(name, *timeout_s, self.allocate_set_id())?;
                self.set(&set, SetOp::Create);
            }
            RulesetOp::RemoveSet(name) => {
                self.set(&Set::affinity_clients::<A>(name, 0, 0)?, SetOp::Delete)
            }
            RulesetOp::AddChain(name) => {
                self.batch.add(&Chain::new(chain_name(name)?.as_c_str(), self.table), MsgType::Add);
            }
            RulesetOp::RemoveChain(name) => {
                self.batch.add(&Chain::new(chain_name(name)?.as_c_str(), self.table), MsgType::Del);
            }
            RulesetOp::FlushChain(name) => {
                // Deleting a rule without a handle flushes the chain.
                let chain = Chain::new(chain_name(name)?.as_c_str(), self.table);
                self.batch.add(&Rule::new(&chain), MsgType::Del);
            }
            RulesetOp::FillChain(name, rules) => {
                let chain = Chain::new(chain_name(name)?.as_c_str(), self.table);
                for step in rules {
                    self.add_service_rule(&chain, step)?;
                }
            }
            RulesetOp::AddVerdict(frontend, verdict) => {
                let chain = match verdict {
                    Verdict::Chain(name) => chain_name(name)?,
                    Verdict::Reject => REJECT_CHAIN.to_owned(),
                };

                let element = [(frontend_key(frontend), Value::Jump(chain))];
                self.set(&Set::for_verdict(frontend, verdict), SetOp::AddElements(&element));
            }
            RulesetOp::RemoveVerdict(frontend, verdict) => {
                let element = [(frontend_key(frontend), Value::None)];
                self.set(&Set::for_verdict(frontend, verdict), SetOp::DeleteElements(&element));
            }
            RulesetOp::AddToSets(members) | RulesetOp::RemoveFromSets(members) => {
                for chunk in members.chunk_by(|a, b| a.0 == b.0) {
                    let elements: Vec<_> = chunk
                        .iter()
                        .map(|(_, frontend)| (full_frontend_key(frontend), Value::None))
                        .collect();

                    update_elements(
                        self.batch,
                        &Set::frontend_set::<A>(chunk[0].0),
                        if matches!(op, RulesetOp::AddToSets(_)) {
                            ElementOp::Add
                        } else {
                            ElementOp::Delete
                        },
                        &elements,
                    );
                }
            }
            RulesetOp::AddEndpoints(targets) => self.update_endpoints(targets, ElementOp::Add),
            RulesetOp::RemoveEndpoints(targets) => {
                self.update_endpoints(targets, ElementOp::Delete)
            }
        }

        Ok(())
    }

    /// Adds endpoints to their maps, or deletes them.
    fn update_endpoints<A: IpFamily>(
        &mut self,
        endpoints: &[(EndpointSlot<A>, ServiceEndpoint<A>)],
        op: ElementOp,
    ) {
        let mut shards: BTreeMap<EndpointMap, Vec<Element>> = BTreeMap::new();
        for (EndpointSlot { frontend, endpoint_count: count, index: slot_index }, target) in
            endpoints
        {
            let key = [full_frontend_key(frontend), slot_index.to_ne_bytes().to_vec()].concat();
            let [high, low] = target.port.to_be_bytes();
            let value = [target.address.bytes(), vec![high, low, 0, 0]].concat();
            let map = count.map_or_else(|| endpoint_shard(frontend), EndpointMap::ByCount);
            shards.entry(map).or_default().push((key, Value::Bytes(value)));
        }

        for (shard, elements) in shards {
            update_elements(self.batch, &Set::endpoint_map::<A>(shard), op, &elements);
        }
    }

    /// Appends one rule to a frontend's chain.
    fn add_service_rule<A: IpFamily>(
        &mut self,
        chain: &Chain<'_>,
        service_rule: &ruleset::Rule<A>,
    ) -> Result<()> {
        let mut rule: Vec<Expr> = Vec::new();
        match service_rule {
            ruleset::Rule::SourceRanges(ranges) => {
                // `ip saddr != CIDR ... drop`
                for cidr in ranges {
                    rule.extend(match_cidr(source::<A>, *cidr, Cmp::Ne));
                }
                rule.push(verdict(network_policy::NF_DROP));
            }
            ruleset::Rule::AffinityHit { set, timeout_s, target } => {
                // `ip saddr @SET update @SET { ip saddr } dnat to ENDPOINT`
                let set = Set::affinity_clients::<A>(set, *timeout_s, 0)?;
                rule.extend([source::<A>(R0), lookup(&set, R0, None), update_dynset(&set, R0)]);
                rule.extend(dnat_to(target));
            }
            ruleset::Rule::AffinityAssign { set, timeout_s, one_in, target } => {
                // `numgen random mod N == 0 update @SET { ip saddr } dnat to ENDPOINT`
                if *one_in > 1 {
                    let zero = 0_u32.to_ne_bytes();
                    rule.extend([random(*one_in, R0), compare(R0, &zero, Cmp::Eq)]);
                }

                let set = Set::affinity_clients::<A>(set, *timeout_s, 0)?;
                rule.extend([source::<A>(R0), update_dynset(&set, R0)]);
                rule.extend(dnat_to(target));
            }
            ruleset::Rule::KeepPort { one_in, address } => {
                // `numgen random mod N == 0 dnat to ADDRESS`
                rule.extend([random(*one_in, R0), compare(R0, &0_u32.to_ne_bytes(), Cmp::Eq)]);
                rule.extend([immediate(&address.bytes(), R0), expr::dnat_address::<A>()]);
            }
            ruleset::Rule::PickEndpoint(frontend, count) => {
                // Load the frontend's key in register-sized pieces, then append the random slot.
                let mut register = R0;
                for part in full_frontend_key(frontend).chunks(REGISTERS_BYTES) {
                    rule.push(immediate(part, register));
                    register += u32::try_from(part.len() / 4).unwrap_or(0);
                }

                rule.extend(dnat_random::<A>(*count, endpoint_shard(frontend)));
            }
        }

        add_rule(self.batch, chain, rule);
        Ok(())
    }
}

/// Matches packets whose address, as loaded by `load_address`, is inside a CIDR, or outside it
/// with `Cmp::Ne`.
pub(crate) fn match_cidr<A: IpFamily>(
    load_address: fn(u32) -> Expr,
    cidr: Cidr<A>,
    operator: Cmp,
) -> [Expr; 3] {
    [load_address(R0), mask(R0, &cidr.netmask()), compare(R0, &cidr.network_bytes(), operator)]
}

/// DNATs to a random one of `count` endpoints of the frontend whose key is in the first registers.
fn dnat_random<A: IpFamily>(count: u32, map: EndpointMap) -> impl Iterator<Item = Expr> {
    let slot_register = register_after_address::<A>() + 2;
    let target = [random(count, slot_register), lookup(&Set::endpoint_map::<A>(map), R0, Some(R0))];
    let retry_mark = (count > 1).then(|| syn_retry::mark_retryable(slot_register));
    target.into_iter().chain(retry_mark.into_iter().flatten()).chain([dnat::<A>()])
}

fn dnat_to<A: IpFamily>(target: &ServiceEndpoint<A>) -> [Expr; 3] {
    let address = immediate(&target.address.bytes(), R0);
    [address, immediate(&target.port.to_be_bytes(), register_after_address::<A>()), dnat::<A>()]
}

/// Deletes the Service and NetworkPolicy tables, and the accept rules in the host's firewall.
///
/// # Errors
/// Fails if the kernel rejects the transaction.
pub fn cleanup() -> Result<()> {
    let mut batch = Batch::new();
    let ipv4 = ProtoFamily::Ipv4;
    let ipv6 = ProtoFamily::Ipv6;
    let policies = network_policy::TABLE;

    for (name, family) in [(TABLE, ipv4), (TABLE, ipv6), (policies, ipv4), (policies, ipv6)] {
        let table = Table::new(name, family);
        batch.add(&table, MsgType::Add);
        batch.add(&table, MsgType::Del);
    }

    commit_batch(&batch.finalize())?;
    firewall::remove()
}

/// Sends a batch and waits until every message of it is acknowledged.
pub(crate) fn commit_batch(batch: &nftnl::FinalizedBatch) -> Result<()> {
    thread_local! {
        /// Reuse the socket, because closing it waits about 10 ms for the kernel to free deleted
        /// objects.
        static CACHED_SOCKET: std::cell::Cell<Option<netlink_sys::Socket>> = const { std::cell::Cell::new(None) };
    }

    let socket = match CACHED_SOCKET.take() {
        Some(cached) => cached,
        None => netlink::open_with_own_port(netlink::NETLINK_NETFILTER)?,
    };
    let socket = commit_batch_on(socket, batch)?;

    // Unread responses would be mistaken for those of the next batch.
    if socket.recv(&mut &mut [0; 1][..], libc::MSG_DONTWAIT).is_err() {
        CACHED_SOCKET.set(Some(socket));
    }

    Ok(())
}

/// Like [`commit_batch`], on a given socket, which it returns.
fn commit_batch_on(
    socket: netlink_sys::Socket,
    batch: &nftnl::FinalizedBatch,
) -> Result<netlink_sys::Socket> {
    let mut bytes = Vec::new();
    for page in batch {
        bytes.extend_from_slice(page);
    }

    let count = batch.sequence_numbers().len();
    let socket = netlink::send_on(socket, &bytes, count)?;
    netlink::wait_for_acks(&socket, count)?;
    Ok(socket)
}
