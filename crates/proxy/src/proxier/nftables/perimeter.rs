//! The rules at the edge of the pod network: who may connect to pod IPs and cluster IPs, and from
//! which addresses a pod may send.
//!
//! They see packets before DNAT. A client of a published port still has a host's or a load
//! balancer's address as its destination then, so it needs no exception in any proxy mode.

use std::ffi::CStr;

use super::expr::{
    Cmp, NFTA_FIB_F_DADDR, add_mark, compare, destination, has_dnat, is_local_address, is_spoofed,
    jump, lookup, match_iifname, protocol, source, verdict,
};
use super::network_policy::{NF_ACCEPT, NF_DROP, NFT_RETURN, TO_HOST_MARK, is_established};
use super::{
    Batch, Chain, ChainType, ClusterCidrs, Expr, Hook, IpFamily, MsgType, R0, Set, Table,
    USERSPACE_VETH, add_rule, base_chains, match_cidr,
};
use crate::model::Protocol;

/// The packet mark of forwarded traffic that may reach a pod. The host's firewall accepts no other,
/// so it stays closed while these rules are missing.
pub(super) const ADMITTED_MARK: u32 = 0x40;

/// The chain that drops a packet unless it comes from the cluster or from a trusted network.
pub(super) const INSIDERS_CHAIN: &CStr = c"drop-outsiders";

// Priorities relative to connection tracking (-200), DNAT (-110) and host firewalls (0).
const BEFORE_CONNTRACK: i32 = -300;
const BEFORE_DNAT: i32 = -140;
const BEFORE_FIREWALLS: i32 = -290;

/// Drops what a pod sends from another address than its own.
///
/// Each pod has a link of its own to the host, so its ARP and NDP messages reach no other.
pub(super) fn add_source_check(batch: &mut Batch, table: &Table) {
    let chain = filter_chain(batch, table, c"own-source", Hook::PreRouting, BEFORE_CONNTRACK);
    add_rule(batch, &chain, is_spoofed().into_iter().chain([verdict(NF_DROP)]));
}

/// Adds all rules of this module. The set of nodes must exist.
pub(super) fn add_rules<A: IpFamily>(batch: &mut Batch, table: &Table, networks: &ClusterCidrs<A>) {
    let insiders = Chain::new(INSIDERS_CHAIN, table);
    batch.add(&insiders, MsgType::Add);

    // Another network plugin may give its pods and tunnels addresses that are unknown here.
    if networks.routes_pods {
        add_source_check(batch, table);
        for sender in insider_matches(networks) {
            let keep_going = verdict(NFT_RETURN.cast_unsigned());
            add_rule(batch, &insiders, sender.into_iter().chain([keep_going]));
        }
        add_rule(batch, &insiders, [verdict(NF_DROP)]);
    }

    add_entry_rules(batch, table, networks);
    add_admitted_mark(batch, table, networks);
}

fn filter_chain<'a>(
    batch: &mut Batch,
    table: &'a Table,
    name: &CStr,
    hook: Hook,
    priority: i32,
) -> Chain<'a> {
    base_chains::add_double_pass_chain(batch, table, name, ChainType::Filter, hook, priority)
}

/// Returns one match for each kind of sender that may connect to any pod and Service.
fn insider_matches<A: IpFamily>(networks: &ClusterCidrs<A>) -> Vec<Vec<Expr>> {
    let cidrs = [&networks.pods].into_iter().chain(&networks.trusted);
    let mut matches: Vec<Vec<Expr>> =
        Vec::from_iter(cidrs.map(|cidr| match_cidr(source::<A>, *cidr, Cmp::Eq).into()));

    matches.push(vec![source::<A>(R0), lookup(&Set::all_nodes::<A>(), R0, None)]);
    matches.extend(["lo\0", USERSPACE_VETH].map(|name| Vec::from(match_iifname(name))));
    matches
}

/// Sends new connections to pod IPs and cluster IPs through [`INSIDERS_CHAIN`].
fn add_entry_rules<A: IpFamily>(batch: &mut Batch, table: &Table, networks: &ClusterCidrs<A>) {
    let chain = filter_chain(batch, table, c"perimeter", Hook::PreRouting, BEFORE_DNAT);
    let is_to_host = || is_local_address(NFTA_FIB_F_DADDR).into_iter();
    add_rule(batch, &chain, is_established().into_iter().chain([verdict(NF_ACCEPT)]));

    // A pod probes its gateway from a link-local address.
    if A::ANY.into().is_ipv6() {
        let is_icmp = [protocol(R0), compare(R0, &[Protocol::IcmpV6.number()], Cmp::Eq)];
        add_rule(
            batch,
            &chain,
            is_icmp.into_iter().chain(is_to_host()).chain([verdict(NF_ACCEPT)]),
        );
    }

    for cidr in [networks.pods, networks.services] {
        let is_private = match_cidr(destination::<A>, cidr, Cmp::Eq).into_iter();
        add_rule(batch, &chain, is_private.chain([jump(INSIDERS_CHAIN)]));
    }

    // With IPVS, the host has the cluster IPs too.
    let no_cluster_ip = match_cidr(destination::<A>, networks.services, Cmp::Ne).into_iter();
    add_rule(batch, &chain, no_cluster_ip.chain(is_to_host()).chain(add_mark(TO_HOST_MARK)));
}

/// Sets [`ADMITTED_MARK`] on replies, on the traffic of published ports, and on that of insiders.
fn add_admitted_mark<A: IpFamily>(batch: &mut Batch, table: &Table, networks: &ClusterCidrs<A>) {
    let chain = filter_chain(batch, table, c"admitted", Hook::Forward, BEFORE_FIREWALLS);
    let leaves_pods = match_cidr(destination::<A>, networks.pods, Cmp::Ne).into_iter();
    add_rule(batch, &chain, leaves_pods.chain([verdict(NF_ACCEPT)]));

    let connections = [Vec::from(is_established()), Vec::from(has_dnat())];
    for admitted in connections.into_iter().chain(insider_matches(networks)) {
        let rule = admitted.into_iter().chain(add_mark(ADMITTED_MARK));
        add_rule(batch, &chain, rule.chain([verdict(NF_ACCEPT)]));
    }
}
