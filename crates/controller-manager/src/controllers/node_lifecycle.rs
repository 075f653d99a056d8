//! The node lifecycle controller: marks nodes without heartbeats as unreachable and taints nodes by
//! condition.
//!
//! Heartbeats are timed on the controller's own clock, because a node's clock may be wrong. A node
//! is not blamed for a time in which the control plane was paused or had no quorum.
//! NoExecute taints are rate limited per zone, and suspended while no node is Ready, since the
//! control plane itself is then probably partitioned.
//!
//! With the [peer check](peer_check), a node that the other nodes have lost is marked sooner.
//!
//! Upstream: `pkg/controller/nodelifecycle`.

mod peer_check;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use client::client::Scope;
use client::peer_report::PeerReport;
use client::{Action, Cache, Client, Controller, EventType, Key, Kind, Plan, Trigger};
use daemon::Clock;
use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{Node, NodeCondition, Taint};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use parking_lot::Mutex;
use serde_json::{Value, json};

/// Minimum interval between NoExecute taints within a zone. A partially disrupted large zone uses
/// the secondary interval.
const EVICTION_INTERVAL: Duration = Duration::from_secs(10);
const SECONDARY_EVICTION_INTERVAL: Duration = Duration::from_secs(100);

/// A zone is partially disrupted if more than this many nodes, and at least
/// `UNHEALTHY_ZONE_PERCENT`, are not ready.
const UNHEALTHY_ZONE_NODES: usize = 2;
const UNHEALTHY_ZONE_PERCENT: usize = 55;

/// Partially disrupted zones of at most this size evict nothing.
const LARGE_ZONE_NODES: usize = 50;
const NOT_READY: &str = "node.kubernetes.io/not-ready";
pub(super) const UNREACHABLE: &str = "node.kubernetes.io/unreachable";
const UNSCHEDULABLE: &str = "node.kubernetes.io/unschedulable";
const OUT_OF_SERVICE: &str = "node.kubernetes.io/out-of-service";

const LEASE_NAMESPACE: &str = "kube-node-lease";

/// The reason of the conditions of a node that the peer check has found to be down.
const NODE_DOWN_REASON: &str = "NodeDown";

/// Node conditions and the taints that they cause.
const CONDITION_TAINTS: [(&str, &str); 4] = [
    ("MemoryPressure", "node.kubernetes.io/memory-pressure"),
    ("DiskPressure", "node.kubernetes.io/disk-pressure"),
    ("PIDPressure", "node.kubernetes.io/pid-pressure"),
    ("NetworkUnavailable", "node.kubernetes.io/network-unavailable"),
];

/// The time without a heartbeat after which a node's conditions become `Unknown`. The controller's
/// other intervals are fractions of it.
#[derive(Clone, Copy, Debug)]
pub struct NodeMonitorGracePeriod(pub Duration);

impl Default for NodeMonitorGracePeriod {
    fn default() -> Self {
        Self(Duration::from_secs(50))
    }
}

impl NodeMonitorGracePeriod {
    /// Upper bound on the lease renewal interval. A longer gap across all nodes suggests that the
    /// controller was disconnected.
    fn lease_renew_interval(self) -> Duration {
        self.0 * 3 / 10
    }

    /// How often the controller confirms that it would receive heartbeats.
    fn contact_interval(self) -> Duration {
        self.0 / 10
    }

    /// A longer time without such a confirmation is an outage of the control plane. A shorter one,
    /// plus a lease renewal interval, fits into the grace period.
    fn max_contact_gap(self) -> Duration {
        self.0 * 4 / 10
    }
}

/// Whether the controller asks a silent node's peers.
#[derive(Clone, Copy, Debug, Default)]
pub struct PeerCheckEnabled(pub bool);

/// Tracks node heartbeats and zone health.
#[derive(Debug)]
pub struct NodeHealthTracker {
    clock: Clock,
    heartbeats: Mutex<Heartbeats>,
    zones: Mutex<ZoneStates>,
    /// NoExecute taints without `timeAdded`, stamped with the time they were first observed, by
    /// node name.
    taint_times: Mutex<HashMap<String, Vec<Taint>>>,
}

/// Node heartbeat times on the monotonic clock.
#[derive(Debug, Default)]
struct Heartbeats {
    grace_period: NodeMonitorGracePeriod,
    /// When observation started or resumed.
    observing_since: Duration,
    /// The latest heartbeat of any node.
    last: Duration,
    nodes: HashMap<String, Duration>,
    /// When the Lease informer was last known to be current. `None` if that is not monitored.
    last_contact: Option<Duration>,
}

impl Heartbeats {
    /// Records that the Lease informer is current. After an outage, restarts every node's grace
    /// period.
    fn record_contact(&mut self, now: Duration) {
        if self.is_out_of_contact(now) {
            self.observing_since = now;
        }
        self.last_contact = Some(now);
    }

    fn is_out_of_contact(&self, now: Duration) -> bool {
        let max_gap = self.grace_period.max_contact_gap();
        self.last_contact.is_some_and(|contact| now.saturating_sub(contact) > max_gap)
    }

    /// Handles a restart of the lease watch. If no heartbeat arrived recently, restarts every
    /// node's grace period, so that an API server outage does not mark all nodes unreachable.
    fn resume(&mut self, now: Duration) {
        if now.saturating_sub(self.last) > self.grace_period.lease_renew_interval() {
            self.observing_since = now;
        }
    }

    /// Returns the time since a node's last heartbeat.
    fn heartbeat_age(&self, name: &str, now: Duration) -> Duration {
        // When a paused process continues, its timers fire before any heartbeat can arrive.
        if self.is_out_of_contact(now) {
            return Duration::ZERO;
        }

        let last = self.nodes.get(name).copied().unwrap_or_default();
        now.saturating_sub(last.max(self.observing_since))
    }
}

impl NodeHealthTracker {
    /// Starts tracking Lease and Node updates, and attaches the tracker to `cache`, where
    /// `NodeLifecycleController` reads it.
    pub fn start(cache: &Cache, clock: &Clock, grace_period: NodeMonitorGracePeriod) {
        let observing_since = clock.monotonic();
        let heartbeats = Heartbeats { grace_period, observing_since, ..Heartbeats::default() };
        let tracker = Arc::new(Self {
            clock: clock.clone(),
            heartbeats: Mutex::new(heartbeats),
            zones: Mutex::default(),
            taint_times: Mutex::default(),
        });

        let leases = tracker.clone();
        cache.on_change::<Lease>(move |change| {
            leases.record_heartbeat(change.key, change.new.is_some())
        });

        let on_resume = tracker.clone();
        cache.on_watch_start::<Lease>(move || {
            on_resume.heartbeats.lock().resume(on_resume.clock.monotonic());
        });

        let nodes = tracker.clone();
        cache.on_change::<Node>(move |change| {
            let heartbeat = |node: Option<&Node>| node.and_then(last_heartbeat);
            nodes.zones.lock().update_counts(change.old_as(), change.new_as());
            nodes.record_taint_times(&change.key.name, change.new_as());

            let old = heartbeat(change.old_as());
            let new = heartbeat(change.new_as());
            if change.new.is_none() || old != new {
                nodes.record_heartbeat(change.key, change.new.is_some());
            }
        });

        cache.insert_extension(tracker);
    }

    /// Keeps confirming that the API server can read from the store and that the Lease informer is
    /// current, for the tracker that is attached to `cache`. Runs until it is cancelled.
    pub(crate) async fn monitor_contact(cache: Cache, client: Client) {
        let Some(tracker) = cache.extension::<Self>() else { return };
        let record_contact = || tracker.heartbeats.lock().record_contact(tracker.clock.monotonic());
        record_contact();

        let grace_period = tracker.heartbeats.lock().grace_period;
        let interval = grace_period.contact_interval();
        loop {
            tokio::time::sleep(interval).await;

            let confirmed = async {
                tokio::select! {
                    Ok(()) = cache.catch_up(&client, &["Lease"]) => {}
                    Some(()) = confirm_no_missed_heartbeat(&cache, &client, interval) => {}
                    else => return false,
                }
                true
            };
            if tokio::time::timeout(grace_period.max_contact_gap(), confirmed).await == Ok(true) {
                record_contact();
            }
        }
    }

    fn record_heartbeat(&self, key: &Key, exists: bool) {
        let mut heartbeats = self.heartbeats.lock();
        if exists {
            heartbeats.last = self.clock.monotonic();
            let now = heartbeats.last;
            heartbeats.nodes.insert(key.name.clone(), now);
        } else {
            heartbeats.nodes.remove(&key.name);
        }
    }

    /// Records when taints without `timeAdded` were first observed.
    fn record_taint_times(&self, name: &str, node: Option<&Node>) {
        let mut taint_times = self.taint_times.lock();
        let recorded = taint_times.remove(name).unwrap_or_default();
        let unstamped =
            node.into_iter().flat_map(no_execute_taints).filter(|t| t.time_added.is_none());
        let stamped: Vec<Taint> =
            unstamped.map(|taint| with_time_added(taint, &recorded, self.clock.now())).collect();

        if !stamped.is_empty() {
            taint_times.insert(name.to_owned(), stamped);
        }
    }

    /// Returns whether the other nodes confirm that a node, which has sent no heartbeat for
    /// `silence`, is down.
    fn is_down(&self, cache: &Cache, name: &str, silence: Duration) -> bool {
        if silence < peer_check::MIN_SILENCE || !cache.extension_or_default::<PeerCheckEnabled>().0
        {
            return false;
        }

        let now = self.clock.monotonic();
        let peer = |key: Key| {
            let heartbeat = self.heartbeats.lock().nodes.get(&key.name).copied();
            let lease = cache.get::<Lease>(LEASE_NAMESPACE, &key.name);
            peer_check::Peer {
                heartbeat_age: heartbeat.map_or(Duration::MAX, |at| now.saturating_sub(at)),
                report: lease.and_then(|lease| PeerReport::from_lease(&lease)),
            }
        };

        let others = cache.keys("Node").into_iter().filter(|key| key.name != name);
        peer_check::is_down(name, silence, &Vec::from_iter(others.map(peer)))
    }

    fn reserve_eviction(&self, node: &Node) -> Option<Duration> {
        self.zones.lock().reserve_eviction(node, self.clock.monotonic())
    }
}

/// Compares the Lease informer with a consistent list, after `delay`. Returns `None` if the list
/// fails or has a newer Lease.
///
/// The informer sees only node Leases, so it catches up with a leader's renewal only at the next
/// heartbeat. If all nodes are down, there is none.
async fn confirm_no_missed_heartbeat(
    cache: &Cache,
    client: &Client,
    delay: Duration,
) -> Option<()> {
    tokio::time::sleep(delay).await;

    let scope = Scope { namespace: LEASE_NAMESPACE.into(), ..Scope::default() };
    let (leases, _) = client.list_raw(&Kind::of::<Lease>(), &scope).await.ok()?;
    let observed = cache.revision::<Lease>();
    leases.iter().all(|lease| lease.revision <= observed).then_some(())
}

/// Returns the node's NoExecute taints with `timeAdded` filled in.
pub(super) fn timed_no_execute_taints(cache: &Cache, node: &Node) -> Vec<Taint> {
    let mut taints: Vec<Taint> = no_execute_taints(node).cloned().collect();
    if taints.iter().any(|taint| taint.time_added.is_none())
        && let Some(tracker) = cache.extension::<NodeHealthTracker>()
    {
        let name = node.metadata.name.as_deref().unwrap_or_default();
        let recorded = tracker.taint_times.lock().get(name).cloned().unwrap_or_default();
        let now = tracker.clock.now();
        taints = taints.iter().map(|taint| with_time_added(taint, &recorded, now)).collect();
    }

    taints
}

pub(super) fn no_execute_taints(node: &Node) -> impl Iterator<Item = &Taint> {
    let taints = node.spec.as_ref().and_then(|s| s.taints.as_deref()).unwrap_or_default();
    taints.iter().filter(|taint| taint.effect == "NoExecute")
}

/// Fills in `timeAdded` from the matching taint in `recorded`, or with `now`.
fn with_time_added(taint: &Taint, recorded: &[Taint], now: Timestamp) -> Taint {
    let is_same = |other: &&Taint| other.key == taint.key && other.value == taint.value;
    let recorded_time = recorded.iter().find(is_same).and_then(|other| other.time_added.clone());
    let time_added = taint.time_added.clone().or(recorded_time).or(Some(Time(now)));
    Taint { time_added, ..taint.clone() }
}

fn last_heartbeat(node: &Node) -> Option<Timestamp> {
    conditions(node).iter().filter_map(|c| c.last_heartbeat_time.as_ref()).map(|t| t.0).max()
}

/// Ready and not-ready node counts per region and zone, updated incrementally.
#[derive(Debug, Default)]
struct ZoneStates(HashMap<[String; 2], ZoneState>);

#[derive(Debug, Default)]
struct ZoneState {
    ready: usize,
    not_ready: usize,
    /// The earliest time at which another node may be tainted.
    next_eviction: Duration,
    /// The node that holds the current slot. It keeps the slot in case its patch must be retried.
    slot_holder: String,
}

impl ZoneStates {
    fn update_counts(&mut self, old: Option<&Node>, new: Option<&Node>) {
        let is_ready = |node: &Node| ready_status(node) == "True";
        if let Some(node) = new {
            let zone = self.0.entry(zone_key(node)).or_default();
            *(if is_ready(node) { &mut zone.ready } else { &mut zone.not_ready }) += 1;
        }

        if let Some(node) = old
            && let Some(zone) = self.0.get_mut(&zone_key(node))
        {
            let count = if is_ready(node) { &mut zone.ready } else { &mut zone.not_ready };
            *count = count.saturating_sub(1);
        }
    }

    /// Returns the wait until an unready node may be tainted NoExecute, or `None` if evictions are
    /// suspended. A zero wait reserves the zone's slot.
    fn reserve_eviction(&mut self, node: &Node, now: Duration) -> Option<Duration> {
        if !self.0.values().any(|zone| zone.ready > 0) {
            return None;
        }

        // A node that is already tainted stays tainted.
        if has_eviction_taint(node) {
            return Some(Duration::ZERO);
        }

        let zone = self.0.entry(zone_key(node)).or_default();
        let interval = zone.eviction_interval()?;
        let wait = zone.next_eviction.saturating_sub(now);
        let name = node.metadata.name.as_deref().unwrap_or_default();

        if wait.is_zero() {
            zone.next_eviction = now + interval;
            name.clone_into(&mut zone.slot_holder);
        }

        Some(if zone.slot_holder == name { Duration::ZERO } else { wait })
    }
}

impl ZoneState {
    /// Returns the interval between evictions, or `None` if they are suspended.
    fn eviction_interval(&self) -> Option<Duration> {
        let total = self.ready + self.not_ready;
        let partially_disrupted = self.ready > 0
            && self.not_ready > UNHEALTHY_ZONE_NODES
            && self.not_ready * 100 >= total * UNHEALTHY_ZONE_PERCENT;

        match partially_disrupted {
            false => Some(EVICTION_INTERVAL),
            true if total > LARGE_ZONE_NODES => Some(SECONDARY_EVICTION_INTERVAL),
            true => None,
        }
    }
}

fn zone_key(node: &Node) -> [String; 2] {
    let label = |name: &str| node.metadata.labels.as_ref().and_then(|l| l.get(name));
    ["topology.kubernetes.io/region", "topology.kubernetes.io/zone"]
        .map(|name| label(name).cloned().unwrap_or_default())
}

/// A node, its heartbeat age and its eviction delay.
#[derive(Debug)]
pub struct NodeLifecycleState {
    node: Arc<Node>,
    heartbeat_age: Duration,
    grace_period: Duration,
    /// Whether the peer check has found the node to be down.
    is_down: bool,
    /// The wait until the node may be tainted NoExecute. `None` if it is healthy or evictions are
    /// suspended.
    eviction_delay: Option<Duration>,
}

/// Returns whether the node has a not-ready or unreachable NoExecute taint.
fn has_eviction_taint(node: &Node) -> bool {
    no_execute_taints(node).any(|t| [NOT_READY, UNREACHABLE].contains(&t.key.as_str()))
}

/// Marks unresponsive nodes and maintains condition taints.
#[derive(Debug)]
pub struct NodeLifecycleController;

impl Controller for NodeLifecycleController {
    const NAME: &'static str = "node-lifecycle";
    type State = NodeLifecycleState;
    const TRIGGERS: &'static [Trigger] = &[
        Trigger::own("Node"),
        // Each heartbeat of a node that has lost others prompts a check of those.
        Trigger::keys("Lease", |_, changed| {
            let report = changed.new_as::<Lease>().and_then(PeerReport::from_lease);
            report.unwrap_or_default().lost.into_iter().map(|name| Key::new("", name)).collect()
        }),
    ];

    fn observe(cache: &Cache, key: &Key) -> Option<NodeLifecycleState> {
        let node = cache.get_by_key::<Node>(key)?;
        let tracker = cache.extension::<NodeHealthTracker>()?;
        let heartbeat_age =
            tracker.heartbeats.lock().heartbeat_age(&key.name, tracker.clock.monotonic());
        let grace_period = tracker.heartbeats.lock().grace_period.0;
        let is_down = is_marked_down(&node) || tracker.is_down(cache, &key.name, heartbeat_age);
        let healthy =
            !is_down && heartbeat_age <= grace_period && matches!(ready_status(&node), "True" | "");
        let eviction_delay = if healthy { None } else { tracker.reserve_eviction(&node) };

        Some(NodeLifecycleState { node, heartbeat_age, grace_period, is_down, eviction_delay })
    }

    fn reconcile(state: &NodeLifecycleState, now: Timestamp) -> Plan {
        let node = &*state.node;
        let mut plan = Plan::new();
        let mut ready = ready_status(node).to_owned();

        let is_overdue = state.heartbeat_age > state.grace_period && ready != "Unknown";
        if is_overdue || (state.is_down && !is_marked_down(node)) {
            plan = plan.push(Action::status(node, unknown_conditions(state, now)));
            plan = plan.push(Action::event(
                node,
                EventType::Normal,
                "NodeNotReady",
                format!("Node {} status is now: NodeNotReady", Key::from_meta(&node.metadata).name),
            ));

            ready = "Unknown".into();
        }

        let evict = state.eviction_delay.is_some_and(|wait| wait.is_zero());
        plan = plan.push_optional(sync_taints(node, &ready, evict, now));

        if ready != "True"
            && !evict
            && let Some(wait) = state.eviction_delay
        {
            plan = plan.requeue_after(wait.max(Duration::from_secs(1)));
        }

        let grace_left =
            state.grace_period.saturating_sub(state.heartbeat_age) + Duration::from_secs(1);
        plan.requeue_after(if state.heartbeat_age > state.grace_period {
            state.grace_period
        } else {
            grace_left
        })
    }
}

fn conditions(node: &Node) -> &[NodeCondition] {
    node.status.as_ref().and_then(|s| s.conditions.as_deref()).unwrap_or_default()
}

/// Returns the status of the Ready condition, or an empty string if the node has never reported it.
pub(super) fn ready_status(node: &Node) -> &str {
    conditions(node).iter().find(|c| c.type_ == "Ready").map_or("", |c| c.status.as_str())
}

/// Returns whether the node is unreachable, and its peers have confirmed that it is down.
pub(super) fn is_marked_down(node: &Node) -> bool {
    let is_down = |c: &NodeCondition| c.reason.as_deref() == Some(NODE_DOWN_REASON);
    conditions(node).iter().any(|c| c.type_ == "Ready" && c.status == "Unknown" && is_down(c))
}

/// Returns when the node stopped being Ready.
pub(super) fn unready_since(node: &Node) -> Option<Timestamp> {
    let ready = conditions(node).iter().find(|c| c.type_ == "Ready" && c.status != "True")?;
    ready.last_transition_time.as_ref().map(|t| t.0)
}

/// Returns whether the node has the `out-of-service` taint.
pub(super) fn is_out_of_service(node: &Node) -> bool {
    let taints = node.spec.as_ref().and_then(|s| s.taints.as_deref()).unwrap_or_default();
    taints.iter().any(|taint| taint.key == OUT_OF_SERVICE)
}

/// Returns the status patch that sets the node agent's conditions to `Unknown`.
fn unknown_conditions(state: &NodeLifecycleState, now: Timestamp) -> Value {
    let node = &*state.node;
    let kinds = ["MemoryPressure", "DiskPressure", "PIDPressure", "Ready"];
    let other_conditions = conditions(node).iter().filter(|c| !kinds.contains(&c.type_.as_str()));
    let mut updated: Vec<NodeCondition> = other_conditions.cloned().collect();

    for kind in kinds {
        let old = conditions(node).iter().find(|c| c.type_ == kind);
        let heartbeat = old.and_then(|c| c.last_heartbeat_time.clone());
        let (reason, message) = match old {
            _ if state.is_down => {
                (NODE_DOWN_REASON, "The node sends no heartbeat, and other nodes cannot reach it.")
            }
            Some(_) => ("NodeStatusUnknown", "Kubelet stopped posting node status."),
            None => ("NodeStatusNeverUpdated", "Kubelet never posted node status."),
        };

        updated.push(NodeCondition {
            type_: kind.to_owned(),
            status: "Unknown".to_owned(),
            reason: Some(reason.to_owned()),
            message: Some(message.to_owned()),
            last_heartbeat_time: Some(heartbeat.unwrap_or(Time(now))),
            last_transition_time: Some(Time(now)),
        });
    }

    json!({ "conditions": updated })
}

/// Returns the patch that aligns the node's taints with its conditions, if they differ.
fn sync_taints(node: &Node, ready: &str, evict: bool, now: Timestamp) -> Option<Action> {
    let current = node.spec.as_ref().and_then(|s| s.taints.clone()).unwrap_or_default();
    let mut desired: Vec<(&str, &str)> = Vec::new();
    let not_ready = match ready {
        "True" => None,
        "Unknown" => Some(UNREACHABLE),
        _ => Some(NOT_READY),
    };
    desired.extend(not_ready.map(|key| (key, "NoSchedule")));
    desired.extend(not_ready.filter(|_| evict).map(|key| (key, "NoExecute")));

    for (kind, taint) in CONDITION_TAINTS {
        if conditions(node).iter().any(|c| c.type_ == kind && c.status == "True") {
            desired.push((taint, "NoSchedule"));
        }
    }

    if node.spec.as_ref().and_then(|s| s.unschedulable) == Some(true) {
        desired.push((UNSCHEDULABLE, "NoSchedule"));
    }

    let is_managed = |key: &str| {
        [NOT_READY, UNREACHABLE, UNSCHEDULABLE].contains(&key)
            || CONDITION_TAINTS.iter().any(|(_, taint)| *taint == key)
    };

    let mut updated: Vec<Taint> = current
        .iter()
        .filter(|t| !is_managed(&t.key) || desired.contains(&(t.key.as_str(), t.effect.as_str())))
        .cloned()
        .collect();

    for (key, effect) in desired {
        if !updated.iter().any(|t| t.key == key && t.effect == effect) {
            updated.push(Taint {
                key: key.into(),
                effect: effect.into(),
                time_added: (effect == "NoExecute").then_some(Time(now)),
                value: None,
            });
        }
    }

    if updated == current {
        return None;
    }

    let taints = if updated.is_empty() { Value::Null } else { json!(updated) };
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
        Arc::new(client::json::from_value(node).unwrap())
    }

    fn zones(nodes: &[Arc<Node>]) -> ZoneStates {
        let mut zones = ZoneStates::default();
        nodes.iter().for_each(|node| zones.update_counts(None, Some(node)));
        zones
    }

    /// Reconciles a node whose last heartbeat was `silent_s` seconds ago. Returns the actions, and
    /// the last one in debug form.
    fn plan(node: &Arc<Node>, eviction_delay: Option<u64>, silent_s: u64) -> (Vec<String>, String) {
        let heartbeat_age = Duration::from_secs(silent_s);
        let eviction_delay = eviction_delay.map(Duration::from_secs);
        let grace_period = NodeMonitorGracePeriod::default().0;
        let plan = NodeLifecycleController::reconcile(
            &NodeLifecycleState {
                node: node.clone(),
                heartbeat_age,
                grace_period,
                is_down: false,
                eviction_delay,
            },
            at(9),
        );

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

        assert!(
            !plan(&silent, Some(5), 51).1.contains("NoExecute"),
            "a rate-limited node should not be tainted NoExecute"
        );

        let (lines, taints) = plan(&node("a", "z", "Unknown", evicted()), None, 60);
        assert_eq!(
            lines,
            ["patch nodes a"],
            "suspending evictions should remove the NoExecute taint"
        );

        assert!(!taints.contains("NoExecute"), "{taints}");
    }

    #[test]
    fn grace_period_restarts_after_controller_disconnect() {
        let s = Duration::from_secs;
        let mut heartbeats = Heartbeats {
            last: s(10),
            nodes: [("a".into(), s(10))].into(),
            ..Heartbeats::default()
        };
        heartbeats.resume(s(20));

        assert_eq!(
            heartbeats.heartbeat_age("a", s(21)),
            s(11),
            "a quick watch restart should not reset the grace period"
        );

        heartbeats.resume(s(100));
        assert_eq!(heartbeats.heartbeat_age("a", s(101)), s(1));
        assert_eq!(heartbeats.heartbeat_age("new", s(101)), s(1));
    }

    #[test]
    fn pause_of_the_control_plane_does_not_age_heartbeats() {
        let s = Duration::from_secs;
        let mut heartbeats = Heartbeats::default();
        heartbeats.record_contact(s(5));

        // The timer of a node may fire before or after the first contact.
        assert_eq!(heartbeats.heartbeat_age("a", s(75)), s(0));
        heartbeats.record_contact(s(76));
        assert_eq!(heartbeats.heartbeat_age("a", s(77)), s(1));

        // A node that stays silent is still noticed.
        (80..=130).step_by(5).for_each(|second| heartbeats.record_contact(s(second)));
        assert!(heartbeats.heartbeat_age("a", s(130)) > heartbeats.grace_period.0);
    }

    #[test]
    fn evictions_are_rate_limited_per_zone() {
        let not_ready = |name: &str, zone: &str| node(name, zone, "Unknown", Value::Null);
        let a = not_ready("a", "z");
        let b = not_ready("b", "z");
        let other = not_ready("c", "other");
        let ready = node("d", "z", "True", Value::Null);
        let mut zones = zones(&[a.clone(), b.clone(), other.clone(), ready]);
        let mut eviction_delay = |node: &Node, s: u64| {
            zones.reserve_eviction(node, Duration::from_secs(s)).map(|wait| wait.as_secs())
        };

        assert_eq!(
            [eviction_delay(&a, 100), eviction_delay(&b, 100), eviction_delay(&other, 100)],
            [Some(0), Some(10), Some(0)]
        );

        assert_eq!(
            eviction_delay(&a, 101),
            Some(0),
            "the node should keep its slot until its taint is written"
        );

        assert_eq!(
            eviction_delay(&node("a", "z", "Unknown", evicted()), 101),
            Some(0),
            "a tainted node should stay tainted"
        );

        assert_eq!([eviction_delay(&b, 110), eviction_delay(&a, 110)], [Some(0), Some(10)]);
    }

    #[test]
    fn zone_disruption_slows_or_suspends_evictions() {
        let eviction_delay = |not_ready: usize, ready: usize| {
            let node = |n: usize, ready: &str| node(&n.to_string(), "z", ready, evicted());
            let mut nodes: Vec<_> = (0..not_ready).map(|n| node(n, "Unknown")).collect();
            nodes.extend((0..ready).map(|n| node(n, "True")));

            let mut zones = zones(&nodes);
            let fresh = super::tests::node("new", "z", "Unknown", Value::Null);
            let first = zones.reserve_eviction(&fresh, Duration::ZERO);
            let other = super::tests::node("other", "z", "Unknown", Value::Null);

            first.map(|_| {
                zones.reserve_eviction(&other, Duration::ZERO).unwrap_or_default().as_secs()
            })
        };

        assert_eq!(eviction_delay(1, 0), None);
        assert_eq!(eviction_delay(3, 2), None);
        assert_eq!(eviction_delay(2, 2), Some(10));
        assert_eq!(eviction_delay(40, 20), Some(100));
        assert_eq!(eviction_delay(20, 40), Some(10));
    }

    #[test]
    fn taint_without_time_added_keeps_first_observed_time() {
        let taint = |key: &str| Taint { key: key.into(), ..Taint::default() };
        let first = with_time_added(&taint("a"), &[], at(5));
        assert_eq!(with_time_added(&taint("a"), std::slice::from_ref(&first), at(9)), first);
        assert_eq!(with_time_added(&taint("b"), &[first], at(9)).time_added, Some(Time(at(9))));
    }

    #[test]
    fn zones_are_counted_as_nodes_change() {
        let [was, is] = ["True", "Unknown"].map(|ready| node("a", "z", ready, Value::Null));
        let moved = node("a", "y", "True", Value::Null);
        let mut zones = zones(std::slice::from_ref(&was));

        let mut counts = |old: Option<&Node>, new: Option<&Node>| {
            zones.update_counts(old, new);
            ["z", "y"].map(|name| {
                let zone = zones.0.get(&[String::new(), name.to_owned()]);
                zone.map_or((0, 0), |zone| (zone.ready, zone.not_ready))
            })
        };
        assert_eq!(counts(Some(&was), Some(&is)), [(0, 1), (0, 0)]);
        assert_eq!(counts(Some(&is), Some(&moved)), [(0, 0), (1, 0)]);
        assert_eq!(counts(Some(&moved), None), [(0, 0), (0, 0)]);
    }

    #[test]
    fn initial_not_ready_taint_is_removed_when_ready() {
        let begun = json!([{"key": NOT_READY, "effect": "NoSchedule"}]);
        assert!(sync_taints(&node("a", "z", "True", begun), "True", true, at(0)).is_some());
    }
}
