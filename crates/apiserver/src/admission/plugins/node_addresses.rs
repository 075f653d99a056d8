//! Records which of the addresses that a node reports it has never connected from. Load balancers on
//! the nodes' addresses leave those out, because every node would divert traffic to them. Kubernetes
//! has no such plugin.

use std::collections::BTreeSet;
use std::net::{IpAddr, UdpSocket};

use apimachinery::error::ApiError;
use apimachinery::meta;
use apimachinery::value::Value;
use auth::User;
use collect_btree::CollectBTree as _;
use tonic::async_trait;
use well_known::annotations::UNVERIFIED_ADDRESSES;
use well_known::node_addresses::cluster_address_type;

use super::MutatingPlugin;
use crate::admission::AdmissionAttributes;

/// The key in a node's `extra` of the address from which its request came.
const SOURCE_ADDRESS_KEY: &str = "ironclad.io/source-address";

#[derive(Debug)]
pub(super) struct NodeAddresses;

/// Returns the user `node`, with the address from which it has connected.
pub(crate) fn with_source_address(node: &User, source: IpAddr) -> User {
    let mut user = node.clone();
    user.extra.insert(SOURCE_ADDRESS_KEY.to_owned(), vec![source.to_string()]);
    user
}

#[async_trait]
impl MutatingPlugin for NodeAddresses {
    async fn admit(&self, attrs: &mut AdmissionAttributes<'_>) -> Result<(), ApiError> {
        let user = &attrs.request.user;
        let is_node_object = attrs.resource.group.is_empty() && attrs.resource.plural == "nodes";
        if !is_node_object || user.node().is_none() {
            return Ok(());
        }

        // An update of the object itself keeps the stored status, whatever it sends.
        let old = attrs.old.unwrap_or(&Value::Null);
        let writes_status = attrs.old.is_none() || attrs.request.subresource.is_some();
        let reported = internal_ips(if writes_status { &*attrs.object } else { old });

        let doubted = meta::annotation(old, UNVERIFIED_ADDRESSES).unwrap_or_default();
        let verified = &internal_ips(old) - &doubted.split(',').collect_set();
        let source =
            user.extra.get(SOURCE_ADDRESS_KEY).and_then(|values| values.first()?.parse().ok());
        let is_shown = |text: &str| {
            let pair = source.zip(text.parse().ok());
            pair.is_some_and(|(source, address)| is_same_host(source, address))
        };
        let unverified =
            reported.difference(&verified).copied().filter(|address| !is_shown(address));
        let unverified = Vec::from_iter(unverified).join(",");

        let path = ["metadata", "annotations", UNVERIFIED_ADDRESSES];
        if unverified.is_empty() {
            attrs.object.remove_at(&path);
        } else {
            attrs.object.set_at(&path, unverified);
        }
        Ok(())
    }
}

fn internal_ips(node: &Value) -> BTreeSet<&str> {
    let addresses = node["status"]["addresses"].items().iter();
    let type_ = cluster_address_type(addresses.clone().map(|address| address["type"].text()));
    let internal = addresses.filter(|address| address["type"].text() == type_);
    internal.map(|address| address["address"].text()).collect_set()
}

/// The node of the API server's own host connects through the loopback interface.
fn is_same_host(source: IpAddr, address: IpAddr) -> bool {
    let is_local = |ip: IpAddr| UdpSocket::bind((ip, 0)).is_ok();
    source == address || (is_local(source) && is_local(address))
}
