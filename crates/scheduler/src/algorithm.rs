//! `place(&ask, &snapshot) -> Placement`: the decision, a pure function.

pub mod preemption;

use std::collections::{BTreeMap, HashMap};

use client::Key;

use crate::framework::pod_info::Ask;
use crate::framework::snapshot::{NodeState, Snapshot};
use crate::plugins::scores::{Score, score};
use crate::plugins::{Cycle, Plugin, Plugins, Refusal, named};
use preemption::{Preemption, preempt};

/// With fewer nodes than this all are looked at.
const NODES_LOOKED_AT_MIN: usize = 100;

/// Where a pod goes, or why it goes nowhere.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Placement {
    /// On this node.
    Node(String),
    /// Nowhere.
    Nowhere(Nowhere),
}

/// Why a pod goes nowhere.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Nowhere {
    /// What its event says.
    pub message: String,
    /// Who refused: the pod waits for what could change their minds.
    pub by: Plugins,
    /// What would make room for it, the best first.
    pub preemptions: Vec<Preemption>,
    /// A claim that is to give its devices back, since they keep the pod from other nodes.
    pub release: Option<Key>,
}

/// The nodes that can run a pod, and why the others can't.
#[derive(Debug, Default)]
pub(crate) struct Sifted {
    pub(crate) fitting: Vec<usize>,
    pub(crate) refused: Vec<(usize, Refusal)>,
    /// How many nodes were never asked, since the pod names others.
    pub(crate) unnamed: usize,
    /// Where the next pod begins to look.
    pub(crate) next: usize,
}

/// Asks the nodes, from number `start` on, until enough can run the pod.
pub(crate) fn sift(cycle: &Cycle<'_>, start: usize, enough: usize) -> Sifted {
    let snapshot = cycle.snapshot;
    let mut sifted = Sifted { next: start, ..Sifted::default() };
    let ask = |id: usize, sifted: &mut Sifted| {
        let Some(node) = snapshot.node(id) else { return };
        match cycle.refusal(id, node) {
            None => sifted.fitting.push(id),
            Some(refusal) => sifted.refused.push((id, refusal)),
        }
    };
    if let Some(names) = named(cycle.ask) {
        let mut ids: Vec<usize> =
            names.into_iter().filter_map(|name| snapshot.number(name)).collect();
        ids.sort_unstable();
        ids.dedup();
        sifted.unnamed = snapshot.node_count() - ids.len();
        ids.into_iter().for_each(|id| ask(id, &mut sifted));
        return sifted;
    }
    let numbers = snapshot.node_numbers();
    for i in 0..numbers {
        if sifted.fitting.len() >= enough {
            break;
        }
        let id = (start + i) % numbers;
        ask(id, &mut sifted);
        sifted.next = (id + 1) % numbers;
    }
    sifted
}

/// How many nodes that can run a pod are enough to choose from: so many of a hundred, or upstream's adaptive share.
fn enough(nodes: usize, percent: usize) -> usize {
    let percent = if percent == 0 { 50_usize.saturating_sub(nodes / 125).max(5) } else { percent };
    (nodes * percent / 100).max(NODES_LOOKED_AT_MIN)
}

/// What extenders say of the nodes that they were asked about.
#[derive(Debug, Clone, Default)]
pub struct Verdict {
    /// Nodes that will do for them, and what they add to their scores.
    pub scores: HashMap<String, i64>,
    /// Nodes that won't: why, and whether it would help if other pods went.
    pub refused: HashMap<String, (String, bool)>,
}

impl Verdict {
    /// Keeps the nodes that will do.
    fn apply(&self, sifted: &mut Sifted, snapshot: &Snapshot) {
        let name = |id: usize| snapshot.node(id).map_or("", NodeState::name);
        let (kept, others) =
            sifted.fitting.drain(..).partition(|id| self.scores.contains_key(name(*id)));
        sifted.fitting = kept;
        for id in others {
            let (why, resolvable) = self.refused.get(name(id)).cloned().unwrap_or_default();
            let refusal =
                Refusal { plugin: Plugin::Extender, reasons: vec![why.into()], resolvable };
            sifted.refused.push((id, refusal));
        }
    }
}

/// Decides where a pod runs, beginning at node number `start`; also says where the next pod begins. Among equals the
/// node with the fewest pods wins, then the one that has been there longest.
#[must_use]
pub fn place(ask: &Ask, snapshot: &Snapshot, start: usize) -> (Placement, usize) {
    place_judged(ask, snapshot, start, None)
}

/// As [`place`], with what extenders said of the nodes that [`offer`] gave.
#[must_use]
pub fn place_judged(
    ask: &Ask,
    snapshot: &Snapshot,
    start: usize,
    verdict: Option<&Verdict>,
) -> (Placement, usize) {
    let cycle = Cycle::new(ask, snapshot);
    // Others have left a node for it, or its volumes are being made there.
    if let Some(id) = snapshot.number(&ask.nominated)
        && verdict.is_none_or(|verdict| verdict.scores.contains_key(&ask.nominated))
        && snapshot.node(id).is_some_and(|node| cycle.refusal(id, node).is_none())
    {
        return (Placement::Node(ask.nominated.clone()), start);
    }
    let mut sifted = sift(&cycle, start, enough(snapshot.node_count(), ask.profile.enough_percent));
    verdict.into_iter().for_each(|verdict| verdict.apply(&mut sifted, snapshot));
    let best = match sifted.fitting.as_slice() {
        [] => None,
        [only] => Some(*only),
        several => {
            let mut scores = score(ask, snapshot, several);
            for score in scores.iter_mut().filter(|_| verdict.is_some()) {
                let name = snapshot.node(score.node).map_or("", NodeState::name);
                score.total += verdict.and_then(|v| v.scores.get(name)).copied().unwrap_or(0);
            }
            best(&scores, snapshot)
        }
    };
    let placement = match best.and_then(|id| snapshot.node(id)) {
        Some(node) => Placement::Node(node.name().to_owned()),
        None => Placement::Nowhere(nowhere(&cycle, &sifted)),
    };
    (placement, sifted.next)
}

/// The nodes that can run a pod as far as our own filters are concerned: enough to choose from.
#[must_use]
pub fn offer(ask: &Ask, snapshot: &Snapshot, start: usize) -> Vec<String> {
    let cycle = Cycle::new(ask, snapshot);
    let sifted = sift(&cycle, start, enough(snapshot.node_count(), ask.profile.enough_percent));
    sifted.fitting.iter().filter_map(|id| Some(snapshot.node(*id)?.name().to_owned())).collect()
}

/// The node that wins.
pub(crate) fn best(scores: &[Score], snapshot: &Snapshot) -> Option<usize> {
    let pods = |id: usize| snapshot.node(id).map_or(0, |n| n.pods.len());
    let best = scores.iter().max_by(|a, b| {
        a.total
            .cmp(&b.total)
            .then_with(|| pods(b.node).cmp(&pods(a.node)))
            .then_with(|| b.node.cmp(&a.node))
    });
    best.map(|score| score.node)
}

fn nowhere(cycle: &Cycle<'_>, sifted: &Sifted) -> Nowhere {
    let total = cycle.snapshot.node_count();
    if total == 0 {
        let message = "no nodes available to schedule pods".to_owned();
        return Nowhere { message, by: Plugins::ALL, preemptions: Vec::new(), release: None };
    }
    let mut by = Plugins::default();
    let mut reasons: BTreeMap<&str, usize> = BTreeMap::new();
    for (_, refusal) in &sifted.refused {
        by.insert(refusal.plugin);
        for reason in refusal.reasons.iter().filter(|reason| !reason.is_empty()) {
            *reasons.entry(reason).or_default() += 1;
        }
    }
    // What an extender waits for only it knows.
    if by.meets(Plugins::of(&[Plugin::Extender])) {
        by = Plugins::ALL;
    }
    if sifted.unnamed > 0 {
        by.insert(Plugin::NodeAffinity);
        reasons.insert("node(s) didn't satisfy plugin(s) [NodeAffinity]", sifted.unnamed);
    }
    // What keeps a pod from all nodes alike is said once.
    let blocked = cycle.volumes.blocked.as_ref().or(cycle.devices.blocked.as_ref());
    let head = match blocked {
        Some(why) => format!("0/{total} nodes are available: {why}"),
        None => unavailable(total, &reasons),
    };
    let release = if by.meets(Plugins::of(&[Plugin::DynamicResources])) && blocked.is_none() {
        let nodes = cycle.snapshot.nodes().map(|(_, state)| &*state.node);
        cycle.snapshot.devices.idle(&cycle.devices, cycle.ask, nodes)
    } else {
        None
    };
    let claims = match &release {
        Some(_) => "deallocation of ResourceClaim completed",
        None if cycle.devices.is_empty() => "no new claims to deallocate",
        None => "still not schedulable",
    };
    let mut message = format!("{head}. {claims}");
    // One thing after the other: the devices may be all that was in the way.
    if release.is_some() {
        message.push('.');
        return Nowhere { message, by, preemptions: Vec::new(), release };
    }
    let (preemptions, why_not) = preempt(cycle, sifted);
    if let Some(why_not) = why_not {
        message = format!("{message}, preemption: {why_not}");
    } else if !preemptions.is_empty() {
        // Somebody makes room: that nothing else would help need not be said.
        message = head;
    }
    message.push('.');
    Nowhere { message, by, preemptions, release }
}

/// `0/3 nodes are available: 1 Insufficient cpu, 2 node(s) were unschedulable`
pub(crate) fn unavailable(total: usize, refused: &BTreeMap<&str, usize>) -> String {
    let mut reasons: Vec<String> =
        refused.iter().map(|(reason, count)| format!("{count} {reason}")).collect();
    reasons.sort();
    format!("0/{total} nodes are available: {}", reasons.join(", "))
}

#[cfg(test)]
mod tests;
