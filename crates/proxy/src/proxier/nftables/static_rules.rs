//! The rules that are the same whatever Services there are: they look packets up in sets and maps.

use super::expr::{
    DESTINATION, NETWORK, SOURCE, add_mark, compare, destination, destination_port, expr,
    from_client, from_elsewhere, immediate, jump, leaves_by, look_up, look_up_not, mark, mask,
    of_another, of_this_machine, payload, protocol, refuse, source,
};
use super::{
    Batch, Chain, ChainType, Expr, Family, Hook, MsgType, Networks, R0, R1, REFUSE, ROOM, Set,
    Table, Targets, VERDICT, Value, add_rule, after, base_chains, change, draw, syn_retry, within,
};
use crate::model::ruleset::{DRAWN_TARGETS_MAX, List};
use crate::model::{Cidr, Protocol};
use crate::pod_network::{FROM_POD, TUNNEL};
use crate::proxier::nftables::network_policy;

/// Set on packets whose source is to become the node's.
const MARK: u32 = 0x4000;
/// The priority of chains that see destinations as they have been replaced.
const FILTER: i32 = 0;

/// Adds all of them to a table that has its sets.
pub(super) fn add<A: Family>(batch: &mut Batch, table: &Table, networks: Networks<A>) {
    let Networks { pods, services } = networks;
    add_hooks(batch, table, networks);
    add_routing_mark(batch, table, pods);
    add_masquerade(batch, table, pods);
    add_refusals(batch, table, services);
}

/// The chain that sends clients to pods, at addresses or at ports of the node.
fn add_fronts<'a, A: Family>(
    batch: &mut Batch,
    table: &'a Table,
    pods: Cidr<A>,
    addresses: bool,
) -> Chain<'a> {
    let names =
        if addresses { [c"at-address", c"draw-at-address"] } else { [c"at-port", c"draw-at-port"] };
    let [chain, lots] = names.map(|name| Chain::new(name, table));
    batch.add(&chain, MsgType::Add);
    batch.add(&lots, MsgType::Add);
    let front = || {
        // Ports of nodes are listed under an address of zeros.
        let zeros = (!addresses).then(|| mask(R0, &vec![0; A::TYPE.1 as usize]));
        let rest = [protocol(after::<A>()), destination_port(after::<A>() + 1)];
        [destination::<A>(R0)].into_iter().chain(zeros).chain(rest)
    };
    for count in 1..=DRAWN_TARGETS_MAX {
        add_rule(batch, &lots, front().chain(draw::<A>(count, Targets::Among(count))));
    }
    let on = |list| front().chain([look_up(&Set::list::<A>(list), R0, None)]);
    let set_mark = || [immediate(&MARK.to_ne_bytes(), R0), mark(R0, true)];
    let outsider = || within(source::<A>, pods, true);
    let [back, unheard] = [network_policy::RETURN.cast_unsigned(), network_policy::DROP]
        .map(|code| [network_policy::verdict(code)]);
    add_rule(batch, &chain, on(List::IfOwn).chain(of_another(DESTINATION)).chain(back));
    add_rule(
        batch,
        &chain,
        on(List::InsidersOnly).chain(outsider()).chain(of_another(SOURCE)).chain(unheard),
    );
    // The loopback address has host ports but no node ports: no answer would come from a pod, and the client would wait.
    let loopback = within(destination::<A>, A::LOOPBACK, false).into_iter();
    let back = [network_policy::verdict(network_policy::RETURN.cast_unsigned())];
    let no_host_port = front().chain([look_up_not(&Set::list::<A>(List::IfOwn), R0)]);
    add_rule(batch, &chain, loopback.chain(no_host_port).chain(back));
    add_rule(batch, &chain, on(List::Marked).chain(set_mark()));
    add_rule(batch, &chain, on(List::MarkedOutsiders).chain(outsider()).chain(set_mark()));
    add_rule(batch, &chain, verdict_of::<A>(addresses, true));
    add_rule(batch, &chain, on(List::Drawn).chain([jump(lots.get_name())]));
    chain
}

/// Where packets meet the maps: on arrival, and when this machine itself sends them.
fn add_hooks<A: Family>(batch: &mut Batch, table: &Table, networks: Networks<A>) {
    const DESTINATION_NAT: i32 = -100;
    let Networks { pods, services } = networks;
    let [addresses, ports] =
        [true, false].map(|addresses| add_fronts(batch, table, pods, addresses));
    for (name, hook) in [(c"prerouting", Hook::PreRouting), (c"output", Hook::Out)] {
        // Also because a front that loses a pod moves to a map that a packet may just have passed.
        let chain = base_chains::twice(batch, table, name, (ChainType::Nat, hook, DESTINATION_NAT));
        if matches!(hook, Hook::PreRouting) {
            // Host ports of the loopback address are for this machine, not for pods and neighbours.
            let strangers = from_elsewhere().into_iter();
            let loopback = within(destination::<A>, A::LOOPBACK, false);
            add_rule(
                batch,
                &chain,
                strangers.chain(loopback).chain([network_policy::verdict(network_policy::DROP)]),
            );
        }
        add_rule(batch, &chain, [jump(addresses.get_name())]);

        // The address of the node-local DNS server, and with IPVS every cluster IP, is an address
        // of this host. A host port must not capture traffic for those.
        let is_no_cluster_ip = within(destination::<A>, services, true);
        let is_node_address = of_this_machine(DESTINATION).into_iter().chain(is_no_cluster_ip);
        add_rule(batch, &chain, is_node_address.chain([jump(ports.get_name())]));
    }
}

/// Does what a map of verdicts says of a packet's destination, as an address or as a port of this machine.
fn verdict_of<A: Family>(addresses: bool, served: bool) -> Vec<Expr> {
    let verdict = look_up(&Set::fronts::<A>(addresses, served), R0, Some(VERDICT));
    let next = after::<A>();
    match addresses {
        true => vec![destination::<A>(R0), protocol(next), destination_port(next + 1), verdict],
        false => vec![protocol(R0), destination_port(R1), verdict],
    }
}

/// Gives the node's address to marked packets, and to those that pods send out of the cluster.
fn add_masquerade<A: Family>(batch: &mut Batch, table: &Table, pods: Cidr<A>) {
    const SOURCE_NAT: i32 = 100;
    let chain = base_chains::once(batch, table, (ChainType::Nat, Hook::PostRouting, SOURCE_NAT));
    add_rule(
        batch,
        &chain,
        leaves_by(ROOM).into_iter().chain([network_policy::verdict(network_policy::ACCEPT)]),
    );
    let masquerade = || expr(c"masq", &[]);
    let marked = [
        mark(R0, false),
        mask(R0, &MARK.to_ne_bytes()),
        compare(R0, &0_u32.to_ne_bytes(), true),
        masquerade(),
    ];
    add_rule(batch, &chain, marked);
    // A pod that reaches itself through its Service must see the answer come from there.
    let twins = Set::twins::<A>();
    let all: Vec<_> = (0..=u8::MAX).map(|byte| ([byte, 0, 0, 0].repeat(2), Value::None)).collect();
    change(batch, &twins, true, &all);
    // From the last byte, in which most addresses differ.
    let to_itself = (A::SOURCE..A::SOURCE + A::TYPE.1).rev().flat_map(|at| {
        let (from, to) = (payload(NETWORK, at, 1, R0), payload(NETWORK, at + A::TYPE.1, 1, R1));
        [from, to, look_up(&twins, R0, None)]
    });
    add_rule(batch, &chain, to_itself.chain(of_another(SOURCE)).chain([masquerade()]));
    // A pod cannot answer to the loopback address, from which this machine may ask at a host port.
    let mut local: Vec<Expr> = within(source::<A>, A::LOOPBACK, false).into();
    local.extend(within(destination::<A>, pods, false));
    local.push(masquerade());
    add_rule(batch, &chain, local);
    // Other nodes are not outside, whether behind a tunnel or on our link.
    add_rule(
        batch,
        &chain,
        leaves_by(TUNNEL).into_iter().chain([network_policy::verdict(network_policy::ACCEPT)]),
    );
    let outside = [destination::<A>(R0), look_up_not(&Set::neighbours::<A>(), R0), masquerade()];
    add_rule(batch, &chain, leaving(pods).chain(outside));
}

/// Sets [`FROM_POD`], when a Service's address has been replaced and no route is chosen yet.
fn add_routing_mark<A: Family>(batch: &mut Batch, table: &Table, pods: Cidr<A>) {
    let chain = base_chains::once(batch, table, (ChainType::Filter, Hook::PreRouting, FILTER));
    // A server of UDP would answer from its tunnel's address, which no client takes for the one that it has asked.
    let no_udp = [protocol(R0), compare(R0, &[Protocol::Udp.number()], true)];
    let asks = leaving(pods).chain(no_udp).chain(from_client());
    add_rule(batch, &chain, asks.chain(add_mark(FROM_POD)));
}

/// Whether a packet is from a pod to something else.
fn leaving<A: Family>(pods: Cidr<A>) -> impl Iterator<Item = Expr> {
    within(source::<A>, pods, false).into_iter().chain(within(destination::<A>, pods, true))
}

/// Refuses connections to Services that nobody serves, and keeps the first refusal of a pod from its client.
fn add_refusals<A: Family>(batch: &mut Batch, table: &Table, services: Cidr<A>) {
    let refusals = Chain::new(REFUSE, table);
    batch.add(&refusals, MsgType::Add);
    let tcp = [protocol(R0), compare(R0, &[Protocol::Tcp.number()], false), refuse::<A>(true)];
    add_rule(batch, &refusals, tcp);
    add_rule(batch, &refusals, [refuse::<A>(false)]);
    let try_again = syn_retry::add::<A>(batch, table);
    for hook in [Hook::Forward, Hook::Out, Hook::In] {
        let chain = base_chains::once(batch, table, (ChainType::Filter, hook, FILTER));
        add_rule(batch, &chain, try_again());
        add_rule(
            batch,
            &chain,
            network_policy::goes_on()
                .into_iter()
                .chain([network_policy::verdict(network_policy::ACCEPT)]),
        );
        add_rule(batch, &chain, verdict_of::<A>(true, false));
        let port = verdict_of::<A>(false, false);
        add_rule(batch, &chain, of_this_machine(DESTINATION).into_iter().chain(port));
        // A Service that is not known here yet. If its flow were remembered, the client's repetitions would miss the pods too.
        let known = leaves_by(ROOM).into_iter();
        add_rule(batch, &chain, known.chain([network_policy::verdict(network_policy::ACCEPT)]));
        let early = within(destination::<A>, services, false).into_iter();
        let early = early.chain(of_another(DESTINATION));
        add_rule(batch, &chain, early.chain([network_policy::verdict(network_policy::DROP)]));
    }
}
