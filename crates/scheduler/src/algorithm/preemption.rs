//! Who would have to go for a pod that fits nowhere. Pure.
//!
//! As upstream's DefaultPreemption: on each node where it could help, all pods of lower priority are thought away, and
//! as many of them as possible taken back, those that a disruption budget protects and the most important first.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::algorithm::{Sifted, unavailable};
use crate::framework::pod_info::{Ask, selects};
use crate::framework::snapshot::{NodeState, Placed, Snapshot};
use crate::plugins::{Cycle, Refusal};

/// A node, and the pods that have to leave it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Preemption {
    /// The node's name.
    pub node: String,
    /// Who has to go.
    pub victims: Vec<Victim>,
    /// How many of them a disruption budget protects.
    pub violations: usize,
}

/// A pod that has to go.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Victim {
    /// Its namespace and name.
    pub key: client::Key,
    /// Its uid.
    pub uid: String,
    priority: i32,
    since_s: i64,
}

#[cfg(test)]
impl Victim {
    pub(crate) fn new(key: client::Key, uid: &str, priority: i32) -> Self {
        Self { key, uid: uid.to_owned(), priority, since_s: 0 }
    }
}

impl Preemption {
    /// Fewest violated budgets, then the least important victims, the least importance in all, the fewest of them, and
    /// the one that began last.
    #[must_use]
    pub fn cost(&self) -> impl Ord + use<> {
        let highest = self.victims.iter().map(|v| v.priority).max().unwrap_or(i32::MIN);
        let sum: i64 =
            self.victims.iter().map(|v| i64::from(v.priority) - i64::from(i32::MIN)).sum();
        let important = self.victims.iter().filter(|v| v.priority == highest);
        let earliest = important.map(|v| v.since_s).min().unwrap_or(0);
        (self.violations, highest, sum, self.victims.len(), std::cmp::Reverse(earliest))
    }
}

/// Finds nodes where room can be made, the one where it costs least first. If there is none, why, in upstream's words.
pub(crate) fn preempt(cycle: &Cycle<'_>, sifted: &Sifted) -> (Vec<Preemption>, Option<String>) {
    let (ask, snapshot) = (cycle.ask, cycle.snapshot);
    let Some(shortlist) = ask.profile.preemption else { return (Vec::new(), None) };
    if !ask.may_preempt {
        return (Vec::new(), Some("not eligible due to preemptionPolicy=Never".into()));
    }
    let nominated = snapshot.number(&ask.nominated);
    let closed = sifted.refused.iter().any(|(id, r)| Some(*id) == nominated && !r.resolvable);
    if !closed && waits_for_victims(ask, snapshot) {
        let why = "not eligible due to a terminating pod on the nominated node";
        return (Vec::new(), Some(why.into()));
    }
    let helpful = |refusal: &Refusal| refusal.resolvable;
    let hopeful: Vec<usize> =
        sifted.refused.iter().filter(|(_, r)| helpful(r)).map(|(id, _)| *id).collect();
    let total = snapshot.node_count();
    let most = (total * shortlist.percent / 100).max(shortlist.least);
    // Worked out by thinking pods away in a copy of what was counted for the pod.
    let mut candidates = Vec::new();
    let mut thought = Cycle::new(ask, snapshot);
    for id in &hopeful {
        if candidates.len() >= most {
            break;
        }
        candidates.extend(candidate(&mut thought, *id));
    }
    if !candidates.is_empty() {
        candidates.sort_by_cached_key(Preemption::cost);
        return (candidates, None);
    }
    let mut reasons = BTreeMap::new();
    let hopeless = total - hopeful.len();
    if hopeless > 0 {
        reasons.insert("Preemption is not helpful for scheduling", hopeless);
    }
    if !hopeful.is_empty() {
        reasons.insert("No preemption victims found for incoming pod", hopeful.len());
    }
    (Vec::new(), Some(unavailable(total, &reasons)))
}

/// Whether the pod waits already for others to leave a node, and one of them is still leaving.
pub(crate) fn waits_for_victims(ask: &Ask, snapshot: &Snapshot) -> bool {
    let node = snapshot.number(&ask.nominated).and_then(|id| snapshot.node(id));
    node.is_some_and(|node| {
        node.pods.iter().any(|pod| {
            pod.priority < ask.priority && snapshot.shape(pod).is_some_and(|s| s.leaving)
        })
    })
}

/// Who would have to leave this node; `None` if that would not help.
fn candidate(cycle: &mut Cycle<'_>, id: usize) -> Option<Preemption> {
    let (ask, snapshot) = (cycle.ask, cycle.snapshot);
    let mut node = snapshot.node(id)?.clone();
    let mut lower: Vec<Arc<Placed>> =
        node.pods.iter().filter(|p| p.priority < ask.priority).cloned().collect();
    if lower.is_empty() {
        return None;
    }
    for pod in &lower {
        shift(cycle, &mut node, id, pod, false);
    }
    // The most important first, of equals the one that has been there longest.
    lower.sort_by_key(|p| (std::cmp::Reverse(p.priority), p.since_s));
    let mut victims = Vec::new();
    let mut violations = 0;
    let helps = cycle.refusal(id, &node).is_none();
    if helps {
        let (protected, free) = by_budget(snapshot, &lower);
        for (pods, violating) in [(protected, true), (free, false)] {
            for pod in pods {
                shift(cycle, &mut node, id, &pod, true);
                if cycle.refusal(id, &node).is_some() {
                    shift(cycle, &mut node, id, &pod, false);
                    violations += usize::from(violating);
                    victims.push(pod);
                }
            }
        }
    }
    // What was thought away comes back, for the next node.
    let gone = if helps { &victims } else { &lower };
    for pod in gone.clone() {
        shift(cycle, &mut node, id, &pod, true);
    }
    let victims = victims.iter().map(|pod| Victim {
        key: pod.key.clone(),
        uid: pod.uid.clone(),
        priority: pod.priority,
        since_s: pod.since_s,
    });
    let room = Preemption { node: node.name().to_owned(), victims: victims.collect(), violations };
    (helps && !room.victims.is_empty()).then_some(room)
}

/// Thinks a pod away from a node, or back.
fn shift(cycle: &mut Cycle<'_>, node: &mut NodeState, id: usize, pod: &Arc<Placed>, back: bool) {
    let sign = if back { 1 } else { -1 };
    if back {
        node.add(pod.clone());
    } else {
        node.remove(&pod.key);
    }
    let own = &cycle.ask.shape;
    if let Some(shape) = cycle.snapshot.shape(pod) {
        cycle.near.shift(cycle.snapshot, own, shape, id, sign);
        cycle.spread.shift(cycle.snapshot, own, shape, id, sign);
    }
}

/// Which of the pods a budget protects, should all of them go in this order, and which not.
fn by_budget(snapshot: &Snapshot, pods: &[Arc<Placed>]) -> (Vec<Arc<Placed>>, Vec<Arc<Placed>>) {
    let mut allowed: BTreeMap<&client::Key, i32> =
        snapshot.budgets.iter().map(|(key, budget)| (key, budget.allowed)).collect();
    pods.iter().cloned().partition(|pod| {
        let Some(shape) = snapshot.shape(pod).filter(|s| !s.labels.is_empty()) else {
            return false;
        };
        let mut protected = false;
        for (key, budget) in &snapshot.budgets {
            let meant = budget.namespace == shape.namespace
                && !budget.selector.is_empty()
                && selects(&budget.selector, &shape.labels)
                && !budget.disrupted.contains(&pod.key.name);
            if let Some(left) = allowed.get_mut(key).filter(|_| meant) {
                *left -= 1;
                protected |= *left < 0;
            }
        }
        protected
    })
}
