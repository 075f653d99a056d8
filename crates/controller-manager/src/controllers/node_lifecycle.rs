//! The state of nodes: what happens when one is not heard of any more, and the taints that follow from conditions.
//!
//! Whether a node was heard of is judged by our own clock ([`Pulses`]), since a node's may be wrong. Taints that evict are
//! added one node after the other in each zone, and not at all while no node of the cluster is ready: then it is
//! more likely we who are cut off. The zones are counted as nodes change ([`Zones`]), not anew for each lost node.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use client::{Action, Cache, Controller, Key, Plan, Wake};
use daemon::Clock;
use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{Node, NodeCondition, Taint};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use parking_lot::{Mutex, RwLock};
use serde_json::{Value, json};

/// Silence after which a node's state is unknown.
const GRACE: Duration = Duration::from_secs(50);
/// Nodes renew their leases this often at least. When we heard nothing of any node for longer, we may have been cut off.
const RENEWAL: Duration = Duration::from_secs(15);
/// Between two nodes of a zone from which pods are evicted; more while most of a large zone is lost.
const EVICTION: Duration = Duration::from_secs(10);
const SLOW_EVICTION: Duration = Duration::from_secs(100);
/// A zone is lost for the most part when more than two nodes and this many of a hundred are not ready.
const LOST_NODES: usize = 2;
const LOST_PERCENT: usize = 55;
/// In a zone of fewer nodes that is lost for the most part nothing is evicted.
const LARGE_ZONE_NODES: usize = 50;
const NOT_READY: &str = "node.kubernetes.io/not-ready";
const UNREACHABLE: &str = "node.kubernetes.io/unreachable";
const UNSCHEDULABLE: &str = "node.kubernetes.io/unschedulable";
const OUT_OF_SERVICE: &str = "node.kubernetes.io/out-of-service";
/// Taints that follow from conditions.
const FOLLOWING: [(&str, &str); 4] = [
    ("MemoryPressure", "node.kubernetes.io/memory-pressure"),
    ("DiskPressure", "node.kubernetes.io/disk-pressure"),
    ("PIDPressure", "node.kubernetes.io/pid-pressure"),
    ("NetworkUnavailable", "node.kubernetes.io/network-unavailable"),
];

/// When each node was last heard of, by our clock, and how the zones are.
#[derive(Debug)]
pub struct Pulses {
    clock: Clock,
    heard: Mutex<Heard>,
    zones: Mutex<Zones>,
    /// Taints of nodes that evict and do not say since when, with when they were first seen.
    tainted: Mutex<HashMap<String, Vec<Taint>>>,
}

/// When nodes were last heard of.
#[derive(Debug, Default)]
struct Heard {
    /// Since when we listen.
    began: Duration,
    /// When any node was.
    last: Duration,
    nodes: HashMap<String, Duration>,
}

impl Heard {
    /// We listen again, after having lost the API server maybe. If no node was heard of in the meantime, all have
    /// as long as if we had just started: else all would be called lost before they can renew their leases.
    fn resume(&mut self, now: Duration) {
        if now.saturating_sub(self.last) > RENEWAL {
            self.began = now;
        }
    }

    /// For how long nothing was heard of a node.
    fn silence(&self, name: &str, now: Duration) -> Duration {
        let last = self.nodes.get(name).copied().unwrap_or_default();
        now.saturating_sub(last.max(self.began))
    }
}

static PULSES: RwLock<Option<Arc<Pulses>>> = RwLock::new(None);

impl Pulses {
    /// Listens to leases and to what nodes say of themselves; [`NodeLifecycle`] goes by it from now on.
    pub fn listen(cache: &Cache, clock: &Clock) {
        let began = clock.monotonic();
        let pulses = Arc::new(Self {
            clock: clock.clone(),
            heard: Mutex::new(Heard { began, ..Heard::default() }),
            zones: Mutex::default(),
            tainted: Mutex::default(),
        });
        let leases = pulses.clone();
        cache.on_change::<Lease>(move |change| leases.note(change.key, change.new.is_some()));
        let listening = pulses.clone();
        cache.on_begin::<Lease>(move || {
            listening.heard.lock().resume(listening.clock.monotonic());
        });
        let nodes = pulses.clone();
        cache.on_change::<Node>(move |change| {
            let beat = |node: Option<&Node>| node.and_then(last_beat);
            nodes.zones.lock().count(change.old_as(), change.new_as());
            nodes.date(&change.key.name, change.new_as());
            let (old, new) = (beat(change.old_as()), beat(change.new_as()));
            if change.new.is_none() || old != new {
                nodes.note(change.key, change.new.is_some());
            }
        });
        *PULSES.write() = Some(pulses);
    }

    fn note(&self, key: &Key, there: bool) {
        let mut heard = self.heard.lock();
        if there {
            heard.last = self.clock.monotonic();
            let now = heard.last;
            heard.nodes.insert(key.name.clone(), now);
        } else {
            heard.nodes.remove(&key.name);
        }
    }

    /// Remembers when taints came.
    fn date(&self, name: &str, node: Option<&Node>) {
        let mut tainted = self.tainted.lock();
        let known = tainted.remove(name).unwrap_or_default();
        let undated = node.into_iter().flat_map(no_execute).filter(|t| t.time_added.is_none());
        let dated: Vec<Taint> =
            undated.map(|taint| dated(taint, &known, self.clock.now())).collect();
        if !dated.is_empty() {
            tainted.insert(name.to_owned(), dated);
        }
    }

    fn turn(&self, node: &Node) -> Option<Duration> {
        self.zones.lock().turn(node, self.clock.monotonic())
    }
}

/// The taints of a node that evict, each with the time since which it does.
pub(super) fn evicting_taints(node: &Node) -> Vec<Taint> {
    let mut taints: Vec<Taint> = no_execute(node).cloned().collect();
    if taints.iter().any(|taint| taint.time_added.is_none())
        && let Some(pulses) = PULSES.read().clone()
    {
        let name = node.metadata.name.as_deref().unwrap_or_default();
        let known = pulses.tainted.lock().get(name).cloned().unwrap_or_default();
        let now = pulses.clock.now();
        taints = taints.iter().map(|taint| dated(taint, &known, now)).collect();
    }
    taints
}

pub(super) fn no_execute(node: &Node) -> impl Iterator<Item = &Taint> {
    let taints = node.spec.as_ref().and_then(|s| s.taints.as_deref()).unwrap_or_default();
    taints.iter().filter(|taint| taint.effect == "NoExecute")
}

/// A taint with its time: its own, that of the same one among `known`, or now.
fn dated(taint: &Taint, known: &[Taint], now: Timestamp) -> Taint {
    let same = |other: &&Taint| other.key == taint.key && other.value == taint.value;
    let before = known.iter().find(same).and_then(|other| other.time_added.clone());
    let time_added = taint.time_added.clone().or(before).or(Some(Time(now)));
    Taint { time_added, ..taint.clone() }
}

fn last_beat(node: &Node) -> Option<Timestamp> {
    conditions(node).iter().filter_map(|c| c.last_heartbeat_time.as_ref()).map(|t| t.0).max()
}

/// How many nodes of each zone are ready and how many are not.
#[derive(Debug, Default)]
struct Zones(HashMap<[String; 2], Zone>);

#[derive(Debug, Default)]
struct Zone {
    ready: usize,
    lost: usize,
    /// When the next node may begin to lose its pods.
    next: Duration,
    /// Whose turn it is until then: what is written for it may have to be written again.
    holder: String,
}

impl Zones {
    fn count(&mut self, old: Option<&Node>, new: Option<&Node>) {
        let is_ready = |node: &Node| ready_status(node) == "True";
        if let Some(node) = new {
            let zone = self.0.entry(zone(node)).or_default();
            *(if is_ready(node) { &mut zone.ready } else { &mut zone.lost }) += 1;
        }
        if let Some(node) = old
            && let Some(zone) = self.0.get_mut(&zone(node))
        {
            let count = if is_ready(node) { &mut zone.ready } else { &mut zone.lost };
            *count = count.saturating_sub(1);
        }
    }

    /// In how long a node that is not ready may lose its pods; none for not at all. Its turn is taken as it comes:
    /// the next node of the zone waits, even before the taint of this one is seen.
    fn turn(&mut self, node: &Node, now: Duration) -> Option<Duration> {
        if !self.0.values().any(|zone| zone.ready > 0) {
            return None;
        }
        // A node that is losing its pods goes on doing so.
        if evicting(node) {
            return Some(Duration::ZERO);
        }
        let zone = self.0.entry(zone(node)).or_default();
        let pace = zone.pace()?;
        let wait = zone.next.saturating_sub(now);
        let name = node.metadata.name.as_deref().unwrap_or_default();
        if wait.is_zero() {
            zone.next = now + pace;
            name.clone_into(&mut zone.holder);
        }
        Some(if zone.holder == name { Duration::ZERO } else { wait })
    }
}

impl Zone {
    /// The time between two nodes; none while nothing is evicted.
    fn pace(&self) -> Option<Duration> {
        let all = self.ready + self.lost;
        let mostly_lost =
            self.ready > 0 && self.lost > LOST_NODES && self.lost * 100 >= all * LOST_PERCENT;
        match mostly_lost {
            false => Some(EVICTION),
            true if all > LARGE_ZONE_NODES => Some(SLOW_EVICTION),
            true => None,
        }
    }
}

fn zone(node: &Node) -> [String; 2] {
    let label = |name: &str| node.metadata.labels.as_ref().and_then(|l| l.get(name));
    ["topology.kubernetes.io/region", "topology.kubernetes.io/zone"]
        .map(|name| label(name).cloned().unwrap_or_default())
}

/// A node, and what is known of it.
#[derive(Debug)]
pub struct SeenNode {
    node: Arc<Node>,
    silence: Duration,
    /// In how long its pods may be evicted, if it is not ready; none for not at all.
    turn: Option<Duration>,
}

/// Whether a node has a taint that evicts its pods because it is not ready.
fn evicting(node: &Node) -> bool {
    no_execute(node).any(|t| [NOT_READY, UNREACHABLE].contains(&t.key.as_str()))
}

/// Marks nodes that are not heard of, and keeps the taints that follow from conditions.
#[derive(Debug)]
pub struct NodeLifecycle;

impl Controller for NodeLifecycle {
    const NAME: &'static str = "node-lifecycle";
    type Seen = SeenNode;
    const WAKES: &'static [Wake] = &[Wake::own("Node")];

    fn observe(cache: &Cache, key: &Key) -> Option<SeenNode> {
        let node = cache.at::<Node>(key)?;
        let pulses = PULSES.read().clone()?;
        let silence = pulses.heard.lock().silence(&key.name, pulses.clock.monotonic());
        let fine = silence <= GRACE && matches!(ready_status(&node), "True" | "");
        let turn = if fine { None } else { pulses.turn(&node) };
        Some(SeenNode { node, silence, turn })
    }

    fn reconcile(seen: &SeenNode, now: Timestamp) -> Plan {
        let node = &*seen.node;
        let mut plan = Plan::new();
        let mut ready = ready_status(node).to_owned();
        if seen.silence > GRACE && ready != "Unknown" {
            plan = plan.push(Action::status(node, unknown(node, now)));
            plan = plan.push(Action::event(
                node,
                "Normal",
                "NodeNotReady",
                format!("Node {} status is now: NodeNotReady", Key::of(&node.metadata).name),
            ));
            ready = "Unknown".into();
        }
        let evict = seen.turn.is_some_and(|wait| wait.is_zero());
        plan = plan.maybe(taints(node, &ready, evict, now));
        if let (false, false, Some(wait)) = (ready == "True", evict, seen.turn) {
            plan = plan.requeue_after(wait.max(Duration::from_secs(1)));
        }
        let grace_left = GRACE.saturating_sub(seen.silence) + Duration::from_secs(1);
        plan.requeue_after(if seen.silence > GRACE { GRACE } else { grace_left })
    }
}

fn conditions(node: &Node) -> &[NodeCondition] {
    node.status.as_ref().and_then(|s| s.conditions.as_deref()).unwrap_or_default()
}

/// Empty for a node that has not reported yet, which is lost only once it has been silent for as long as any other.
pub(super) fn ready_status(node: &Node) -> &str {
    conditions(node).iter().find(|c| c.type_ == "Ready").map_or("", |c| c.status.as_str())
}

/// Since when a node has not been ready.
pub(super) fn unready_since(node: &Node) -> Option<Timestamp> {
    let ready = conditions(node).iter().find(|c| c.type_ == "Ready" && c.status != "True")?;
    ready.last_transition_time.as_ref().map(|t| t.0)
}

/// Whether somebody has said that a node is down for good.
pub(super) fn is_out_of_service(node: &Node) -> bool {
    let taints = node.spec.as_ref().and_then(|s| s.taints.as_deref()).unwrap_or_default();
    taints.iter().any(|taint| taint.key == OUT_OF_SERVICE)
}

/// Every condition of a node that says nothing any more.
fn unknown(node: &Node, now: Timestamp) -> Value {
    let at = now.strftime("%Y-%m-%dT%H:%M:%SZ").to_string();
    let kinds = ["MemoryPressure", "DiskPressure", "PIDPressure", "Ready"];
    let of_others = conditions(node).iter().filter(|c| !kinds.contains(&c.type_.as_str()));
    let mut list: Vec<Value> = of_others.map(|condition| json!(condition)).collect();
    for kind in kinds {
        let old = conditions(node).iter().find(|c| c.type_ == kind);
        let beat = old.and_then(|c| c.last_heartbeat_time.as_ref()).map(|t| json!(t));
        let (reason, message) = match old {
            Some(_) => ("NodeStatusUnknown", "Kubelet stopped posting node status."),
            None => ("NodeStatusNeverUpdated", "Kubelet never posted node status."),
        };
        list.push(json!({
            "type": kind,
            "status": "Unknown",
            "reason": reason,
            "message": message,
            "lastHeartbeatTime": beat.unwrap_or_else(|| json!(at)),
            "lastTransitionTime": at,
        }));
    }
    json!({ "conditions": list })
}

/// The taints that the node's conditions bring, if they are not what it has.
fn taints(node: &Node, ready: &str, evict: bool, now: Timestamp) -> Option<Action> {
    let present = node.spec.as_ref().and_then(|s| s.taints.clone()).unwrap_or_default();
    let mut wanted: Vec<(&str, &str)> = Vec::new();
    let not_ready = match ready {
        "True" => None,
        "Unknown" => Some(UNREACHABLE),
        _ => Some(NOT_READY),
    };
    wanted.extend(not_ready.map(|key| (key, "NoSchedule")));
    wanted.extend(not_ready.filter(|_| evict).map(|key| (key, "NoExecute")));
    for (kind, taint) in FOLLOWING {
        if conditions(node).iter().any(|c| c.type_ == kind && c.status == "True") {
            wanted.push((taint, "NoSchedule"));
        }
    }
    if node.spec.as_ref().and_then(|s| s.unschedulable) == Some(true) {
        wanted.push((UNSCHEDULABLE, "NoSchedule"));
    }
    let ours = |key: &str| {
        [NOT_READY, UNREACHABLE, UNSCHEDULABLE].contains(&key)
            || FOLLOWING.iter().any(|(_, taint)| *taint == key)
    };
    let mut next: Vec<Taint> = present
        .iter()
        .filter(|t| !ours(&t.key) || wanted.contains(&(t.key.as_str(), t.effect.as_str())))
        .cloned()
        .collect();
    for (key, effect) in wanted {
        if !next.iter().any(|t| t.key == key && t.effect == effect) {
            next.push(Taint {
                key: key.into(),
                effect: effect.into(),
                time_added: (effect == "NoExecute").then_some(Time(now)),
                value: None,
            });
        }
    }
    if next == present {
        return None;
    }
    let taints = if next.is_empty() { Value::Null } else { json!(next) };
    Some(Action::merge_if_unchanged(node, json!({"spec": {"taints": taints}})))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(second).unwrap()
    }

    fn node(name: &str, zone: &str, ready: &str, taints: Value) -> Arc<Node> {
        let node = json!({
            "metadata": {"name": name, "uid": name, "labels": {"topology.kubernetes.io/zone": zone}},
            "spec": {"taints": taints},
            "status": {"conditions": [{"type": "Ready", "status": ready}]}
        });
        Arc::new(serde_json::from_value(node).unwrap())
    }

    fn zones(nodes: &[Arc<Node>]) -> Zones {
        let mut zones = Zones::default();
        nodes.iter().for_each(|node| zones.count(None, Some(node)));
        zones
    }

    /// What is planned for a node after `silent_s`, with the taints.
    fn plan(node: &Arc<Node>, turn: Option<u64>, silent_s: u64) -> (Vec<String>, String) {
        let (silence, turn) = (Duration::from_secs(silent_s), turn.map(Duration::from_secs));
        let plan = NodeLifecycle::reconcile(&SeenNode { node: node.clone(), silence, turn }, at(9));
        let taints = format!("{:?}", plan.actions.last().map(|a| &a.op));
        (plan.actions.iter().map(ToString::to_string).collect(), taints)
    }

    fn evicted() -> Value {
        json!([{"key": UNREACHABLE, "effect": "NoExecute", "timeAdded": "1970-01-01T00:00:00Z"}])
    }

    #[test]
    fn a_silent_node_becomes_unknown_and_is_tainted() {
        let silent = node("a", "z", "True", Value::Null);
        assert!(plan(&silent, None, 10).0.is_empty());
        let (lines, taints) = plan(&silent, Some(0), 51);
        assert_eq!(lines, ["status nodes a", "event a NodeNotReady", "patch nodes a"]);
        assert!(taints.contains("NoExecute"), "{taints}");
        assert!(!plan(&silent, Some(5), 51).1.contains("NoExecute"), "it is not its turn");
        let (lines, taints) = plan(&node("a", "z", "Unknown", evicted()), None, 60);
        assert_eq!(lines, ["patch nodes a"], "nothing is evicted any more: it gets its pods back");
        assert!(!taints.contains("NoExecute"), "{taints}");
    }

    #[test]
    fn nodes_are_not_lost_while_it_was_we_who_heard_nothing() {
        let s = Duration::from_secs;
        let mut heard =
            Heard { last: s(10), nodes: [("a".into(), s(10))].into(), ..Heard::default() };
        heard.resume(s(20));
        assert_eq!(heard.silence("a", s(21)), s(11), "the watch was only begun anew");
        heard.resume(s(100));
        assert_eq!(heard.silence("a", s(101)), s(1));
        assert_eq!(heard.silence("new", s(101)), s(1));
    }

    #[test]
    fn pods_of_one_node_of_a_zone_are_evicted_at_a_time() {
        let lost = |name: &str, zone: &str| node(name, zone, "Unknown", Value::Null);
        let (a, b, other) = (lost("a", "z"), lost("b", "z"), lost("c", "other"));
        let ready = node("d", "z", "True", Value::Null);
        let mut zones = zones(&[a.clone(), b.clone(), other.clone(), ready]);
        let mut turn = |node: &Node, s: u64| {
            zones.turn(node, Duration::from_secs(s)).map(|wait| wait.as_secs())
        };
        assert_eq!([turn(&a, 100), turn(&b, 100), turn(&other, 100)], [Some(0), Some(10), Some(0)]);
        assert_eq!(turn(&a, 101), Some(0), "its taint was not written yet");
        assert_eq!(turn(&node("a", "z", "Unknown", evicted()), 101), Some(0), "it goes on");
        assert_eq!([turn(&b, 110), turn(&a, 110)], [Some(0), Some(10)]);
    }

    #[test]
    fn nothing_is_evicted_when_no_node_is_ready_or_most_of_a_small_zone_is_lost() {
        let turn = |lost: usize, ready: usize| {
            let node = |n: usize, ready: &str| node(&n.to_string(), "z", ready, evicted());
            let mut nodes: Vec<_> = (0..lost).map(|n| node(n, "Unknown")).collect();
            nodes.extend((0..ready).map(|n| node(n, "True")));
            let mut zones = zones(&nodes);
            let fresh = super::tests::node("new", "z", "Unknown", Value::Null);
            let first = zones.turn(&fresh, Duration::ZERO);
            let other = super::tests::node("other", "z", "Unknown", Value::Null);
            first.map(|_| zones.turn(&other, Duration::ZERO).unwrap_or_default().as_secs())
        };
        assert_eq!(turn(1, 0), None);
        assert_eq!(turn(3, 2), None);
        assert_eq!(turn(2, 2), Some(10));
        assert_eq!(turn(40, 20), Some(100));
        assert_eq!(turn(20, 40), Some(10));
    }

    #[test]
    fn a_taint_without_a_time_keeps_the_one_at_which_it_was_seen() {
        let taint = |key: &str| Taint { key: key.into(), ..Taint::default() };
        let first = dated(&taint("a"), &[], at(5));
        assert_eq!(dated(&taint("a"), std::slice::from_ref(&first), at(9)), first);
        assert_eq!(dated(&taint("b"), &[first], at(9)).time_added, Some(Time(at(9))));
    }

    #[test]
    fn zones_are_counted_as_nodes_change() {
        let [was, is] = ["True", "Unknown"].map(|ready| node("a", "z", ready, Value::Null));
        let moved = node("a", "y", "True", Value::Null);
        let mut zones = zones(std::slice::from_ref(&was));
        let mut counts = |old: Option<&Node>, new: Option<&Node>| {
            zones.count(old, new);
            ["z", "y"].map(|name| {
                let zone = zones.0.get(&[String::new(), name.to_owned()]);
                zone.map_or((0, 0), |zone| (zone.ready, zone.lost))
            })
        };
        assert_eq!(counts(Some(&was), Some(&is)), [(0, 1), (0, 0)]);
        assert_eq!(counts(Some(&is), Some(&moved)), [(0, 0), (1, 0)]);
        assert_eq!(counts(Some(&moved), None), [(0, 0), (0, 0)]);
    }

    #[test]
    fn a_ready_node_loses_the_taint_it_began_with() {
        let begun = json!([{"key": NOT_READY, "effect": "NoSchedule"}]);
        assert!(taints(&node("a", "z", "True", begun), "True", true, at(0)).is_some());
    }
}
