//! The rules of NetworkPolicies, in a table of their own behind that of Services: packets have their last destination here.

use std::ffi::{CStr, CString};

use anyhow::Context as _;

use crate::model::Cidr;
use crate::network_policy::{self, KNOWN, Op, Pass, Peers, Policies, Way};
use crate::proxier::Mode;
use crate::proxier::nftables::expr::{
    SOURCE, compare, compare_by, destination, destination_port, expr, forged, look_up, look_up_not,
    mask, of_this_machine, protocol, source,
};
use crate::proxier::nftables::{
    Batch, Chain, ChainType, Expr, Family, Hook, MsgType, Part, R0, R1, Rule, Set, SetMessage,
    Table, VERDICT, VERDICTS, Value, add_rule, base_chains, change, send, sys, within,
};

pub(crate) const TABLE: &CStr = c"ironclad-policies";

// Verdicts of the kernel.
pub(crate) const DROP: u32 = 0;
pub(crate) const ACCEPT: u32 = 1;
pub(crate) const RETURN: i32 = -5;

/// Ends the way of a packet through the rules, or through a chain.
pub(crate) fn verdict(code: u32) -> Expr {
    let numbers = [(sys::NFTNL_EXPR_IMM_DREG, VERDICT), (sys::NFTNL_EXPR_IMM_VERDICT, code)];
    expr(c"immediate", &numbers)
}

/// Passes for packets of connections that have begun, and for errors that belong to one.
pub(crate) fn goes_on() -> [Expr; 3] {
    const STATE: u32 = 0;
    const ESTABLISHED_OR_RELATED: u32 = 2 | 4;
    let state = [(sys::NFTNL_EXPR_CT_KEY, STATE), (sys::NFTNL_EXPR_CT_DREG, R0)];
    let bits = ESTABLISHED_OR_RELATED.to_ne_bytes();
    [expr(c"ct", &state), mask(R0, &bits), compare(R0, &0_u32.to_ne_bytes(), true)]
}

fn set<A: Family>(name: &str) -> anyhow::Result<Set> {
    let name = CString::new(name).context("name of a set")?;
    Ok(Set { table: TABLE, ..Set::fixed::<A>(&name, 0, A::TYPE, None) })
}

fn isolated<A: Family>(way: Way) -> Set {
    let name = if way == Way::In { c"isolated-in" } else { c"isolated-out" };
    Set { table: TABLE, ..Set::fixed::<A>(name, 0, A::TYPE, Some(VERDICTS)) }
}

/// Loads an address of a packet.
type Load = fn(u32) -> Expr;

/// The address of the pod whose packets go this way, and the other one.
fn ends<A: Family>(way: Way) -> (Load, Load) {
    let (source, destination): (Load, Load) = (source::<A>, destination::<A>);
    if way == Way::In { (destination, source) } else { (source, destination) }
}

/// Replaces all rules of a family by those of `policies`, in one transaction. Pods in the range `own` that are not known pass nothing.
///
/// What IPVS sends on is not forwarded as the kernel sees it, so there packets are judged as they leave.
///
/// # Errors
/// When the kernel refuses, with the errno it gave.
pub fn rebuild<A: Family>(
    policies: &Policies<A>,
    own: Option<Cidr<A>>,
    mode: Mode,
) -> anyhow::Result<()> {
    base_chains::replace::<A>(TABLE, |batch, table| {
        add_fixed(batch, table, own, mode)?;
        let ops = network_policy::diff(&Policies::default(), policies);
        ops.iter().try_for_each(|op| write(batch, table, op))
    })
}

/// Adds what is the same whatever policies there are.
fn add_fixed<A: Family>(
    batch: &mut Batch,
    table: &Table,
    own: Option<Cidr<A>>,
    mode: Mode,
) -> anyhow::Result<()> {
    const BEFORE_CONNTRACK: i32 = -300;
    const BEHIND_SERVICES: i32 = 10;
    let known = set::<A>(KNOWN)?;
    for set in [&isolated::<A>(Way::In), &isolated::<A>(Way::Out), &known] {
        batch.add(&SetMessage(set, Part::New), MsgType::Add);
    }
    // Policies know pods by their addresses.
    let sources =
        base_chains::once(batch, table, (ChainType::Filter, Hook::PreRouting, BEFORE_CONNTRACK));
    add_rule(batch, &sources, forged().into_iter().chain([verdict(DROP)]));
    let hook = if mode == Mode::Ipvs { Hook::PostRouting } else { Hook::Forward };
    let chain =
        base_chains::twice(batch, table, c"forward", (ChainType::Filter, hook, BEHIND_SERVICES));
    if mode == Mode::Ipvs {
        // What the node itself says passes, as it does where only what is forwarded is judged.
        add_rule(batch, &chain, of_this_machine(SOURCE).into_iter().chain([verdict(ACCEPT)]));
    }
    add_rule(batch, &chain, goes_on().into_iter().chain([verdict(ACCEPT)]));
    for way in [Way::Out, Way::In] {
        let (pod, _) = ends::<A>(way);
        if let Some(own) = own {
            let ours = within(pod, own, false);
            let strange = [pod(R0), look_up_not(&known, R0), verdict(DROP)];
            add_rule(batch, &chain, ours.into_iter().chain(strange));
        }
        add_rule(batch, &chain, [pod(R0), look_up(&isolated::<A>(way), R0, Some(VERDICT))]);
    }
    Ok(())
}

/// Removes all of a family.
///
/// # Errors
/// When the kernel refuses.
pub fn remove<A: Family>() -> anyhow::Result<()> {
    let table = Table::new(TABLE, A::PROTOCOL);
    let mut batch = Batch::new();
    batch.add(&table, MsgType::Add);
    batch.add(&table, MsgType::Del);
    send(&batch.finalize())
}

/// Changes the rules, in one transaction.
///
/// # Errors
/// When the kernel refuses, with the errno it gave; nothing is changed then.
pub fn apply<A: Family>(ops: &[Op<A>]) -> anyhow::Result<()> {
    if ops.is_empty() {
        return Ok(());
    }
    let table = Table::new(TABLE, A::PROTOCOL);
    let mut batch = Batch::new();
    for op in ops {
        write(&mut batch, &table, op)?;
    }
    send(&batch.finalize())
}

fn write<A: Family>(batch: &mut Batch, table: &Table, op: &Op<A>) -> anyhow::Result<()> {
    let named = |name: &str| CString::new(name).context("name of a chain");
    match op {
        Op::AddSet(name) => batch.add(&SetMessage(&set::<A>(name)?, Part::New), MsgType::Add),
        Op::RemoveSet(name) => batch.add(&SetMessage(&set::<A>(name)?, Part::Remove), MsgType::Add),
        Op::Put(name, pods) | Op::Take(name, pods) => {
            let elements: Vec<_> = pods.iter().map(|pod| (pod.bytes(), Value::None)).collect();
            change(batch, &set::<A>(name)?, matches!(op, Op::Put(..)), &elements);
        }
        Op::AddChain(name, passes) => {
            let chain = Chain::new(named(name)?.as_c_str(), table);
            batch.add(&chain, MsgType::Add);
            let way = if name.starts_with("in-") { Way::In } else { Way::Out };
            for pass in passes {
                let rule = matches(pass, way)?;
                let passed = verdict(RETURN.cast_unsigned());
                add_rule(batch, &chain, rule.into_iter().chain([passed]));
            }
            add_rule(batch, &chain, [verdict(DROP)]);
        }
        Op::RemoveChain(name) => {
            let chain = Chain::new(named(name)?.as_c_str(), table);
            // Deleting a rule without saying which means all of the chain.
            batch.add(&Rule::new(&chain), MsgType::Del);
            batch.add(&chain, MsgType::Del);
        }
        Op::Isolate(way, pod, chain) => {
            let element = [(pod.bytes(), Value::Jump(named(chain)?))];
            batch.add(&SetMessage(&isolated::<A>(*way), Part::Put(&element)), MsgType::Add);
        }
        Op::Free(way, pod) => {
            let element = [(pod.bytes(), Value::None)];
            batch.add(&SetMessage(&isolated::<A>(*way), Part::Take(&element)), MsgType::Add);
        }
    }
    Ok(())
}

/// What a packet has to be like to pass.
fn matches<A: Family>(pass: &Pass<A>, way: Way) -> anyhow::Result<Vec<Expr>> {
    const NOT_BELOW: u32 = 5;
    const NOT_ABOVE: u32 = 3;
    let (_, peer) = ends::<A>(way);
    let mut rule = Vec::new();
    match &pass.peers {
        Peers::All => {}
        Peers::Set(name) => rule.extend([peer(R0), look_up(&set::<A>(name)?, R0, None)]),
        Peers::Block(range, except) => {
            rule.extend(within(peer, *range, false));
            rule.extend(except.iter().flat_map(|range| within(peer, *range, true)));
        }
    }
    if let Some((transport, first, last)) = pass.ports {
        rule.extend([protocol(R0), compare(R0, &[transport.number()], false)]);
        if (first, last) != (0, u16::MAX) {
            rule.push(destination_port(R1));
            rule.push(compare_by(R1, &first.to_be_bytes(), NOT_BELOW));
            rule.push(compare_by(R1, &last.to_be_bytes(), NOT_ABOVE));
        }
    }
    Ok(rule)
}
