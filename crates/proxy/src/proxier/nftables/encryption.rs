//! The nftables rules that go with WireGuard. They have a table of their own, which can be loaded
//! at boot without the API server.

use std::ffi::CStr;

use well_known::wireguard::INTERFACE_PREFIX;

use super::expr::{
    Cmp, NFT_PAYLOAD_NETWORK_HEADER, NFT_PAYLOAD_TRANSPORT_HEADER, NFTA_FIB_F_SADDR, add_mark,
    compare, destination, destination_port, expr, has_no_dnat, immediate, is_local_address,
    is_original_direction, is_spoofed, lookup, mask, match_iifname, match_oifname, payload,
    protocol, source, update_dynset, verdict,
};
use super::network_policy::{NF_ACCEPT, NF_DROP};
use super::static_rules::is_pod_egress;
use super::{
    Batch, Chain, ChainType, Expr, Hook, IpFamily, MsgType, NFT_SET_EVAL, NFT_SET_TIMEOUT,
    OwnedTable, PORT, ProtoFamily, R0, Set, SetMessage, SetOp, Table, USERSPACE_VETH, add_rule,
    base_chains, commit_batch, commit_batch_on, concat_types, dump, match_cidr,
    register_after_address, sys,
};
use crate::config::{Config, DualStackCidrs, first_of_family};
use crate::error::Result;
use crate::linux::netlink::{self, NETLINK_NETFILTER};
use crate::model::{Cidr, Protocol};

pub(crate) const TABLE: &CStr = c"ironclad-encryption";

/// The table of a [`FlushGuard`].
const GUARD_TABLE: &CStr = c"ironclad-guard";

/// Packet mark for pod traffic that must go through WireGuard if its destination is a node.
pub(crate) const TO_NODE_MARK: u32 = 0x10;

/// The name prefixes of the interfaces on which pod addresses may appear.
const POD_INTERFACES: [&str; 4] = ["veth", INTERFACE_PREFIX, USERSPACE_VETH, "lo\0"];

// Priorities relative to connection tracking (-200), DNAT (-100) and SNAT (100).
const BEFORE_CONNTRACK: i32 = -310;
const AFTER_DNAT: i32 = 5;
const BEFORE_SNAT: i32 = 99;
const AFTER_SNAT: i32 = 200;

/// How long a UDP server of the host can reply, in seconds. Connection tracking has the same limit.
const UDP_CLIENT_TIMEOUT_S: u32 = 120;

/// What happens to pod traffic outside WireGuard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Plaintext {
    Accept,
    Drop,
}

/// Replaces the table's contents, in one transaction for each IP family.
pub(crate) fn rebuild(config: &Config, plaintext: Plaintext) -> Result<()> {
    let cidrs = DualStackCidrs::new(&config.pod_cidr)?;
    cidrs.ipv4.map_or(Ok(()), |pods| rebuild_family(config, pods, plaintext))?;
    cidrs.ipv6.map_or(Ok(()), |pods| rebuild_family(config, pods, plaintext))
}

/// Returns whether the table of each IP family has rules.
pub(crate) fn exists(config: &Config) -> bool {
    config.pod_cidr.iter().all(|cidr| {
        let family = if cidr.addr().is_ipv4() { ProtoFamily::Ipv4 } else { ProtoFamily::Ipv6 };
        dump::rules(family, TABLE, None, |_| Some(())).is_ok_and(|rules| !rules.is_empty())
    })
}

/// Deletes the tables.
pub(crate) fn remove() -> Result<()> {
    let mut batch = Batch::new();
    for family in [ProtoFamily::Ipv4, ProtoFamily::Ipv6] {
        let table = Table::new(TABLE, family);
        batch.add(&table, MsgType::Add);
        batch.add(&table, MsgType::Del);
    }
    commit_batch(&batch.finalize())
}

/// A copy of the rules that rule out plaintext, which no other program can change or flush. The
/// kernel deletes it when this is dropped or the process exits, so [`TABLE`] has the rules too.
pub(crate) struct FlushGuard {
    _owner: netlink_sys::Socket,
}

impl FlushGuard {
    /// Loads the rules. Fails before Linux 5.12, and while another process has them.
    pub(crate) fn load(config: &Config) -> Result<Self> {
        let cidrs = DualStackCidrs::new(&config.pod_cidr)?;
        let mut batch = Batch::new();
        if let Some(pods) = cidrs.ipv4 {
            add_guard_table(&mut batch, pods);
        }
        if let Some(pods) = cidrs.ipv6 {
            add_guard_table(&mut batch, pods);
        }

        let socket = netlink::open_with_own_port(NETLINK_NETFILTER)?;
        Ok(Self { _owner: commit_batch_on(socket, &batch.finalize())? })
    }
}

fn add_guard_table<A: IpFamily>(batch: &mut Batch, pods: Cidr<A>) {
    let table = Table::new(GUARD_TABLE, A::PROTOCOL);
    batch.add(&OwnedTable(&table), MsgType::Add);
    add_plaintext_guard(batch, &table, pods);

    // Without the mark, masquerading would take pod traffic for other nodes past those rules.
    add_routing_mark(batch, &table, pods);
}

fn rebuild_family<A: IpFamily>(config: &Config, pods: Cidr<A>, plaintext: Plaintext) -> Result<()> {
    base_chains::replace_table::<A>(TABLE, |batch, table| {
        add_routing_mark(batch, table, pods);
        add_masquerade(batch, table, pods);
        add_forward_rules(batch, table);
        if let Some(node_ip) = first_of_family(&config.node_ip) {
            add_udp_reply_source(batch, table, pods, node_ip);
        }
        if plaintext == Plaintext::Drop {
            add_plaintext_guard(batch, table, pods);
        }
        Ok(())
    })
}

fn filter_chain<'a>(batch: &mut Batch, table: &'a Table, hook: Hook, priority: i32) -> Chain<'a> {
    base_chains::add_base_chain(batch, table, ChainType::Filter, hook, priority)
}

/// Drops packets with a pod address that come from the network or would go to it. The rules run
/// outside NAT, so they see the addresses that are on the wire.
fn add_plaintext_guard<A: IpFamily>(batch: &mut Batch, table: &Table, pods: Cidr<A>) {
    let incoming = filter_chain(batch, table, Hook::PreRouting, BEFORE_CONNTRACK);
    let outgoing = filter_chain(batch, table, Hook::PostRouting, AFTER_SNAT);

    // A relay may send with other nodes' addresses, but its pods may not.
    add_rule(batch, &incoming, is_spoofed().into_iter().chain([verdict(NF_DROP)]));

    let match_input: fn(&str) -> [Expr; 2] = match_iifname;
    for (chain, match_interface) in [(incoming, match_input), (outgoing, match_oifname)] {
        for name in POD_INTERFACES {
            add_rule(batch, &chain, match_interface(name).into_iter().chain([verdict(NF_ACCEPT)]));
        }
        for address in [source::<A>, destination::<A>] {
            let is_pod = match_cidr(address, pods, Cmp::Eq).into_iter();
            add_rule(batch, &chain, is_pod.chain([expr(c"counter", &[]), verdict(NF_DROP)]));
        }
    }
}

/// Sets `TO_NODE_MARK`. The replies to a NodePort's clients are left out: they get the node's
/// address, and must take the path of the request. IPVS sends its packets through the output hook.
fn add_routing_mark<A: IpFamily>(batch: &mut Batch, table: &Table, pods: Cidr<A>) {
    for (name, kind, hook) in [
        (c"mark-incoming", ChainType::Filter, Hook::PreRouting),
        (c"mark-outgoing", ChainType::Route, Hook::Out),
    ] {
        let chain = base_chains::add_double_pass_chain(batch, table, name, kind, hook, AFTER_DNAT);
        let requests = is_pod_egress(pods).chain(is_original_direction());
        add_rule(batch, &chain, requests.chain(add_mark(TO_NODE_MARK)));

        let replies = is_pod_egress(pods).chain(has_no_dnat());
        add_rule(batch, &chain, replies.chain(add_mark(TO_NODE_MARK)));
    }
}

/// Gives the host's own connections its tunnel address. Peers accept that from any node, but not
/// the private address of a node behind NAT.
fn add_masquerade<A: IpFamily>(batch: &mut Batch, table: &Table, pods: Cidr<A>) {
    let chain =
        base_chains::add_base_chain(batch, table, ChainType::Nat, Hook::PostRouting, BEFORE_SNAT);
    let rule = match_oifname(INTERFACE_PREFIX)
        .into_iter()
        .chain(match_cidr(source::<A>, pods, Cmp::Ne))
        .chain(is_local_address(NFTA_FIB_F_SADDR));
    add_rule(batch, &chain, rule.chain([expr(c"masq", &[])]));
}

/// Clamps the TCP MSS, and keeps peers from using this node as a gateway to its own network.
fn add_forward_rules(batch: &mut Batch, table: &Table) {
    let chain = filter_chain(batch, table, Hook::Forward, AFTER_DNAT);

    // Pods that are older than the setting have a larger MTU than the interface.
    for interface in [match_iifname(INTERFACE_PREFIX), match_oifname(INTERFACE_PREFIX)] {
        add_rule(batch, &chain, interface.into_iter().chain(clamp_mss()));
    }

    for name in POD_INTERFACES {
        add_rule(batch, &chain, match_oifname(name).into_iter().chain([verdict(NF_ACCEPT)]));
    }
    let from_peer = match_iifname(INTERFACE_PREFIX).into_iter();
    add_rule(batch, &chain, from_peer.chain(has_no_dnat()).chain([verdict(NF_DROP)]));
}

/// Makes the host's UDP servers reply to remote pods from the node's address. One that listens on
/// all addresses would reply from the tunnel address, and its client would ignore that.
fn add_udp_reply_source<A: IpFamily>(batch: &mut Batch, table: &Table, pods: Cidr<A>, node_ip: A) {
    const CHECKSUM_INET: u32 = 1;
    const IPV4_CHECKSUM_OFFSET: u32 = 10;
    const UPDATE_PSEUDO_HEADER: u32 = 1;

    let clients = Set {
        table: TABLE,
        flags: NFT_SET_TIMEOUT | NFT_SET_EVAL,
        timeout_s: UDP_CLIENT_TIMEOUT_S,
        ..Set::named::<A>(c"udp-clients", 1, concat_types(&[A::TYPE, PORT, PORT]), None)
    };
    batch.add(&SetMessage(&clients, SetOp::Create), MsgType::Add);

    let is_udp = || [protocol(R0), compare(R0, &[Protocol::Udp.number()], Cmp::Eq)];
    let source_port = |register| payload(NFT_PAYLOAD_TRANSPORT_HEADER, 0, 2, register);
    let port = register_after_address::<A>();

    // `iifname WG ip daddr NODE_IP update @udp-clients { ip saddr . udp sport . udp dport }`
    let input = filter_chain(batch, table, Hook::In, AFTER_DNAT);
    let request = match_iifname(INTERFACE_PREFIX).into_iter().chain(is_udp()).chain([
        destination::<A>(R0),
        compare(R0, &node_ip.bytes(), Cmp::Eq),
        source::<A>(R0),
        source_port(port),
        destination_port(port + 1),
        update_dynset(&clients, R0),
    ]);
    add_rule(batch, &input, request);

    let mut set_source = vec![
        (sys::NFTNL_EXPR_PAYLOAD_BASE, NFT_PAYLOAD_NETWORK_HEADER),
        (sys::NFTNL_EXPR_PAYLOAD_OFFSET, A::SADDR_OFFSET),
        (sys::NFTNL_EXPR_PAYLOAD_LEN, A::TYPE.1),
        (sys::NFTNL_EXPR_PAYLOAD_SREG, R0),
        (sys::NFTNL_EXPR_PAYLOAD_FLAGS, UPDATE_PSEUDO_HEADER),
    ];
    if A::PROTOCOL == ProtoFamily::Ipv4 {
        set_source.push((sys::NFTNL_EXPR_PAYLOAD_CSUM_TYPE, CHECKSUM_INET));
        set_source.push((sys::NFTNL_EXPR_PAYLOAD_CSUM_OFFSET, IPV4_CHECKSUM_OFFSET));
    }

    // `ip saddr POD_CIDR ip daddr . udp dport . udp sport @udp-clients ip saddr set NODE_IP`
    let output = filter_chain(batch, table, Hook::Out, BEFORE_CONNTRACK);
    let reply = match_cidr(source::<A>, pods, Cmp::Eq).into_iter().chain(is_udp()).chain([
        destination::<A>(R0),
        destination_port(port),
        source_port(port + 1),
        lookup(&clients, R0, None),
        immediate(&node_ip.bytes(), R0),
        expr(c"payload", &set_source),
    ]);
    add_rule(batch, &output, reply);
}

/// `tcp flags syn tcp option maxseg size set rt mtu`. The kernel only ever lowers the value.
fn clamp_mss() -> [Expr; 8] {
    const TCP_FLAGS_OFFSET: u32 = 13;
    const TCP_FLAG_SYN: u8 = 2;
    const NFT_RT_TCPMSS: u32 = 3;
    const NFT_BYTEORDER_HTON: u32 = 1;
    const NFT_EXTHDR_OP_TCPOPT: u32 = 1;
    const TCPOPT_MAXSEG: u8 = 2;

    let to_network_order = [
        (sys::NFTNL_EXPR_BYTEORDER_SREG, R0),
        (sys::NFTNL_EXPR_BYTEORDER_DREG, R0),
        (sys::NFTNL_EXPR_BYTEORDER_OP, NFT_BYTEORDER_HTON),
        (sys::NFTNL_EXPR_BYTEORDER_LEN, 2),
        (sys::NFTNL_EXPR_BYTEORDER_SIZE, 2),
    ];
    let write_option = [
        (sys::NFTNL_EXPR_EXTHDR_OP, NFT_EXTHDR_OP_TCPOPT),
        (sys::NFTNL_EXPR_EXTHDR_OFFSET, 2),
        (sys::NFTNL_EXPR_EXTHDR_LEN, 2),
        (sys::NFTNL_EXPR_EXTHDR_SREG, R0),
    ];

    [
        protocol(R0),
        compare(R0, &[Protocol::Tcp.number()], Cmp::Eq),
        payload(NFT_PAYLOAD_TRANSPORT_HEADER, TCP_FLAGS_OFFSET, 1, R0),
        mask(R0, &[TCP_FLAG_SYN]),
        compare(R0, &[0], Cmp::Ne),
        expr(c"rt", &[(sys::NFTNL_EXPR_RT_KEY, NFT_RT_TCPMSS), (sys::NFTNL_EXPR_RT_DREG, R0)]),
        expr(c"byteorder", &to_network_order),
        Expr {
            data_attributes: vec![(sys::NFTNL_EXPR_EXTHDR_TYPE, vec![TCPOPT_MAXSEG])],
            ..expr(c"exthdr", &write_option)
        },
    ]
}
