//! From what Services ask for to packet rules, and from one set of rules to the next. Pure.
//!
//! Knows nothing of the kernel: `nft` commits the difference. Both sides of a change are models of those fronts that differ, or
//! of all.
//!
//! Most fronts have no rule of their own: they are elements of sets and maps that fixed rules look into. The kernel goes through
//! all rules anew when one changes, but not when an element does.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use crate::model::{Address, Backend, Cidr, Front, Masquerade, Model, Target};

/// For fronts with up to so many targets there are fixed rules, one for each number.
pub const DRAWN_TARGETS_MAX: u32 = 32;

/// A step of the chain of one front. A packet takes the steps in order until one has sent it somewhere.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Rule<A = Ipv4Addr> {
    /// Clients of other ranges are not heard.
    Only(Vec<Cidr<A>>),
    /// A client that was sent to this target lately is sent there again.
    Again {
        /// The set of such clients.
        set: String,
        /// How long they are remembered.
        timeout_s: u32,
        /// Where to.
        target: Target<A>,
    },
    /// One client in so many is sent to this target and remembered.
    Begin {
        /// The set of clients it is remembered in.
        set: String,
        /// How long.
        timeout_s: u32,
        /// One in how many; 1 is every client that comes this far.
        one_in: u32,
        /// Where to.
        target: Target<A>,
    },
    /// Sent by lot to one of so many, which are the front's in [`Ruleset::targets`].
    Any(Front<A>, u32),
}

/// What happens at a front.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    /// The chain of this name decides.
    Chain(String),
    /// Nobody serves; the client is told.
    Refuse,
}

/// A set of fronts for which fixed rules do the same.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum List {
    /// The packet's source will become the node's.
    Marked,
    /// The same, unless a pod sent it.
    MarkedOutsiders,
    /// Sent by lot to one of the front's [`Ruleset::targets`], unless its chain has sent it somewhere.
    Drawn,
    /// Nobody is heard but pods and this machine.
    InsidersOnly,
    /// Passed over unless the address is one of this machine: a pod may write any as its `hostIP`.
    IfOwn,
}

/// All rules that depend on Services.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ruleset<A = Ipv4Addr> {
    /// Clients remembered, by the set's name, and for how many seconds.
    pub sets: BTreeMap<String, u32>,
    /// Steps by the chain's name.
    pub chains: BTreeMap<String, Vec<Rule<A>>>,
    /// What happens where.
    pub verdicts: BTreeMap<Front<A>, Verdict>,
    /// Which fronts are on which list.
    pub listed: BTreeSet<(List, Front<A>)>,
    /// Where clients are sent by lot: a target for each number from 0 on.
    pub targets: BTreeMap<Lot<A>, Target<A>>,
}

/// What was drawn at a front.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Lot<A = Ipv4Addr> {
    /// Where.
    pub front: Front<A>,
    /// Among how many, if a fixed rule draws.
    pub among: Option<u32>,
    /// The number.
    pub drawn: u32,
}

impl<A> Default for Ruleset<A> {
    fn default() -> Self {
        let (sets, chains) = (BTreeMap::new(), BTreeMap::new());
        let (verdicts, targets) = (BTreeMap::new(), BTreeMap::new());
        Self { sets, chains, verdicts, targets, listed: BTreeSet::new() }
    }
}

/// A change of the kernel's rules; a list of them is applied in order, all or none.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Op<A = Ipv4Addr> {
    /// Make a set of remembered clients.
    AddSet(String, u32),
    /// Make an empty chain.
    AddChain(String),
    /// Take all steps out of a chain.
    Empty(String),
    /// Put steps into an empty chain.
    Fill(String, Vec<Rule<A>>),
    /// Make something happen at a front.
    AddVerdict(Front<A>, Verdict),
    /// Stop that.
    RemoveVerdict(Front<A>, Verdict),
    /// Put fronts on lists.
    List(Vec<(List, Front<A>)>),
    /// Take them off.
    Unlist(Vec<(List, Front<A>)>),
    /// Send clients who draw this there.
    AddTargets(Vec<(Lot<A>, Target<A>)>),
    /// Send them there no more.
    RemoveTargets(Vec<(Lot<A>, Target<A>)>),
    /// Remove an empty chain that nothing leads to.
    RemoveChain(String),
    /// Remove a set that no rule names.
    RemoveSet(String),
}

/// The rules that `model` asks for. Where something else chooses pods, they do not `balance`: they say who may ask, whose source is
/// replaced, and who is refused.
#[must_use]
pub fn ruleset<A: Address>(model: &Model<A>, balance: bool) -> Ruleset<A> {
    let mut rules = Ruleset::default();
    for (front, backend) in &model.fronts {
        if backend.targets.is_empty() {
            rules.verdicts.insert(*front, Verdict::Refuse);
            continue;
        }
        rules.listed.extend(match backend.masquerade {
            Masquerade::Never => None,
            Masquerade::Outsiders => Some((List::MarkedOutsiders, *front)),
            Masquerade::Always => Some((List::Marked, *front)),
        });
        rules.listed.extend(backend.insiders_only.then_some((List::InsidersOnly, *front)));
        rules.listed.extend(backend.host_port.then_some((List::IfOwn, *front)));
        let mut steps = Vec::new();
        if !backend.sources.is_empty() {
            steps.push(Rule::Only(backend.sources.clone()));
        }
        if balance || backend.host_port {
            steps.extend(affinity(front, backend, &mut rules));
            // A full set remembers nobody more, but everybody is sent somewhere.
            steps.extend(lots(*front, backend, &mut rules));
        }
        if !steps.is_empty() {
            rules.chains.insert(chain_name(front), steps);
            rules.verdicts.insert(*front, Verdict::Chain(chain_name(front)));
        }
    }
    rules
}

fn chain_name<A: Address>(front: &Front<A>) -> String {
    match front {
        Front::Address(address, protocol, port) => {
            format!("svc-{address}-{}-{port}", protocol.number())
        }
        Front::NodePort(protocol, port) => format!("port-{}-{port}", protocol.number()),
    }
}

/// Lets clients get a pod by lot; the rule for that if no fixed one does.
fn lots<A: Address>(
    front: Front<A>,
    backend: &Backend<A>,
    rules: &mut Ruleset<A>,
) -> Option<Rule<A>> {
    let count = u32::try_from(backend.targets.len()).unwrap_or(u32::MAX);
    let among = (count <= DRAWN_TARGETS_MAX).then_some(count);
    let lots = (0..).map(|drawn| Lot { front, among, drawn });
    rules.targets.extend(lots.zip(backend.targets.iter().cloned()));
    rules.listed.extend(among.map(|_| (List::Drawn, front)));
    among.is_none().then_some(Rule::Any(front, count))
}

/// How clients keep their pods, if they do.
fn affinity<A: Address>(
    front: &Front<A>,
    backend: &Backend<A>,
    rules: &mut Ruleset<A>,
) -> Vec<Rule<A>> {
    let Some(timeout_s) = backend.affinity_s else { return Vec::new() };
    let (chain, mut steps) = (chain_name(front), Vec::new());
    // The timeout is part of the name, because a set cannot change its own.
    let set =
        |target: &Target<A>| format!("{chain}-{}-{}-{timeout_s}s", target.address, target.port);
    for target in &backend.targets {
        rules.sets.insert(set(target), timeout_s);
        steps.push(Rule::Again { set: set(target), timeout_s, target: target.clone() });
    }
    // One in as many as are left, so that each gets the same share.
    let left = (1..=u32::try_from(backend.targets.len()).unwrap_or(u32::MAX)).rev();
    for (one_in, target) in left.zip(&backend.targets) {
        steps.push(Rule::Begin { set: set(target), timeout_s, one_in, target: target.clone() });
    }
    steps
}

/// What turns the rules `old` into `new`, in an order that the kernel takes: nothing is named before it is made, nor
/// removed while it is named.
#[must_use]
pub fn diff<A: Address>(old: &Ruleset<A>, new: &Ruleset<A>) -> Vec<Op<A>> {
    let mut ops = Vec::new();
    let added_sets = new.sets.iter().filter(|(name, _)| !old.sets.contains_key(*name));
    ops.extend(added_sets.map(|(name, timeout_s)| Op::AddSet(name.clone(), *timeout_s)));
    for (name, steps) in &new.chains {
        match old.chains.get(name) {
            Some(before) if before == steps => continue,
            Some(_) => ops.push(Op::Empty(name.clone())),
            None => ops.push(Op::AddChain(name.clone())),
        }
        ops.push(Op::Fill(name.clone(), steps.clone()));
    }
    for (front, verdict) in &old.verdicts {
        if new.verdicts.get(front) != Some(verdict) {
            ops.push(Op::RemoveVerdict(*front, verdict.clone()));
        }
    }
    for (front, verdict) in &new.verdicts {
        if old.verdicts.get(front) != Some(verdict) {
            ops.push(Op::AddVerdict(*front, verdict.clone()));
        }
    }
    let [off, on] = [(old, new), (new, old)]
        .map(|(one, other)| one.listed.difference(&other.listed).copied().collect::<Vec<_>>());
    ops.extend((!off.is_empty()).then_some(Op::Unlist(off)));
    ops.extend((!on.is_empty()).then_some(Op::List(on)));
    let only_in = |one: &Ruleset<A>, other: &Ruleset<A>| -> Vec<(Lot<A>, Target<A>)> {
        let differs = |(lot, target): &(&_, &_)| other.targets.get(lot) != Some(*target);
        one.targets.iter().filter(differs).map(|(lot, target)| (*lot, target.clone())).collect()
    };
    let (gone, come) = (only_in(old, new), only_in(new, old));
    ops.extend((!gone.is_empty()).then_some(Op::RemoveTargets(gone)));
    ops.extend((!come.is_empty()).then_some(Op::AddTargets(come)));
    for name in old.chains.keys().filter(|name| !new.chains.contains_key(*name)) {
        ops.extend([Op::Empty(name.clone()), Op::RemoveChain(name.clone())]);
    }
    let gone = old.sets.keys().filter(|name| !new.sets.contains_key(*name));
    ops.extend(gone.map(|name| Op::RemoveSet(name.clone())));
    ops
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::Protocol;

    const CLUSTER: Front = Front::Address(Ipv4Addr::new(10, 96, 0, 9), Protocol::Tcp, 80);

    fn model(pods: &[u8], affinity_s: Option<u32>) -> Model {
        let targets = pods.iter().map(|last| target(*last)).collect();
        let masquerade = Masquerade::Outsiders;
        let backend = Backend { targets, affinity_s, masquerade, ..Backend::default() };
        Model { fronts: [(CLUSTER, backend)].into(), ..Model::default() }
    }

    fn target(last: u8) -> Target {
        Target { address: Ipv4Addr::new(10, 244, 0, last), port: 8080 }
    }

    /// One line for each change, as a newcomer would say it.
    fn text(ops: &[Op]) -> String {
        let to = |t: &Target| format!("{}:{}", t.address, t.port);
        let step = |rule: &Rule| match rule {
            Rule::Only(ranges) => format!("only {ranges:?}"),
            Rule::Again { target, .. } => format!("again {}", to(target)),
            Rule::Begin { one_in, target, .. } => format!("1/{one_in} {}", to(target)),
            Rule::Any(_, count) => format!("any of {count}"),
        };
        let lots = |targets: &[(Lot, Target)]| -> String {
            let lot = |(lot, target): &(Lot, Target)| format!(" {}={}", lot.drawn, to(target));
            targets.iter().map(lot).collect()
        };
        let lists = |all: &[(List, Front)]| all.iter().map(|(list, _)| *list).collect::<Vec<_>>();
        let line = |op: &Op| match op {
            Op::AddSet(name, timeout_s) => format!("set {name} {timeout_s}s"),
            Op::AddChain(name) => format!("chain {name}"),
            Op::Empty(name) => format!("empty {name}"),
            Op::Fill(name, steps) => {
                format!("fill {name}: {}", steps.iter().map(step).collect::<Vec<_>>().join(", "))
            }
            Op::AddVerdict(_, Verdict::Chain(name)) => format!("lead to {name}"),
            Op::AddVerdict(_, Verdict::Refuse) => "refuse".into(),
            Op::RemoveVerdict(_, Verdict::Chain(name)) => format!("no more to {name}"),
            Op::RemoveVerdict(_, Verdict::Refuse) => "refuse no more".into(),
            Op::List(all) => format!("on {:?}", lists(all)),
            Op::Unlist(all) => format!("off {:?}", lists(all)),
            Op::AddTargets(targets) => format!("send{}", lots(targets)),
            Op::RemoveTargets(targets) => format!("no more{}", lots(targets)),
            Op::RemoveChain(name) => format!("remove chain {name}"),
            Op::RemoveSet(name) => format!("remove set {name}"),
        };
        ops.iter().map(line).collect::<Vec<_>>().join("\n")
    }

    fn check(old: &Model, new: &Model, expected: &str) {
        let expected: Vec<&str> = expected.trim().lines().map(str::trim).collect();
        assert_eq!(text(&diff(&ruleset(old, true), &ruleset(new, true))), expected.join("\n"));
    }

    #[test]
    fn a_new_service_needs_no_rule() {
        check(
            &Model::default(),
            &model(&[5, 6], None),
            "on [MarkedOutsiders, Drawn]
             send 0=10.244.0.5:8080 1=10.244.0.6:8080",
        );
    }

    #[test]
    fn a_pod_in_the_place_of_another_changes_no_rule() {
        check(
            &model(&[5, 6], None),
            &model(&[5, 7], None),
            "no more 1=10.244.0.6:8080
             send 1=10.244.0.7:8080",
        );
    }

    #[test]
    fn a_lost_pod_changes_no_rule() {
        check(
            &model(&[5, 6], None),
            &model(&[5], None),
            "no more 0=10.244.0.5:8080 1=10.244.0.6:8080
             send 0=10.244.0.5:8080",
        );
    }

    #[test]
    fn without_pods_clients_are_refused() {
        check(
            &model(&[5], None),
            &model(&[], None),
            "refuse
             off [MarkedOutsiders, Drawn]
             no more 0=10.244.0.5:8080",
        );
    }

    #[test]
    fn the_remembered_clients_of_other_pods_stay() {
        check(
            &model(&[5, 6], Some(60)),
            &model(&[5, 7], Some(60)),
            "set svc-10.96.0.9-6-80-10.244.0.7-8080-60s 60s
             empty svc-10.96.0.9-6-80
             fill svc-10.96.0.9-6-80: again 10.244.0.5:8080, again 10.244.0.7:8080, 1/2 10.244.0.5:8080, 1/1 10.244.0.7:8080
             no more 1=10.244.0.6:8080
             send 1=10.244.0.7:8080
             remove set svc-10.96.0.9-6-80-10.244.0.6-8080-60s",
        );
    }

    #[test]
    fn where_something_else_chooses_rules_only_mark() {
        let ops = diff(&Ruleset::default(), &ruleset(&model(&[5, 6], Some(60)), false));
        assert_eq!(text(&ops), "on [MarkedOutsiders]");
    }

    #[test]
    fn nothing_changed_nothing_sent() {
        check(&model(&[5, 6], Some(9)), &model(&[5, 6], Some(9)), "");
    }

    #[test]
    fn a_service_with_many_pods_has_a_rule_of_its_own() {
        let pods: Vec<u8> = (1..=34).collect();
        check(
            &model(&pods, None),
            &model(&pods[..33], None),
            "empty svc-10.96.0.9-6-80
             fill svc-10.96.0.9-6-80: any of 33
             no more 33=10.244.0.34:8080",
        );
        assert!(ruleset(&model(&pods[..32], None), true).chains.is_empty());
    }
}
