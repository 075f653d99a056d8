//! Creates and deletes the Hosts of workers, and marks a Host `Unknown` when its agent falls silent.
//!
//! It does for Hosts what the node lifecycle controller does for Nodes. See ADR 48.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use auth::node_component::REQUIRE_CREDENTIAL_IDS;
use client::client::DeleteOptions;
use client::{Cache, Client, InformerSpec, Patch};
use collect_btree::CollectBTree as _;
use daemon::Context;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ConfigMap, Node};
use kinds::host::{
    DISK_SPACE_AVAILABLE, DaemonState, GRACE_PERIOD, Host, HostSpec, REVOKED_CREDENTIAL_ID,
};
use kinds::{Condition, ConditionStatus, Time, condition};
use serde_json::{Value, json};
use tokio::sync::Notify;
use well_known::labels::FLEET;

const SYNC_INTERVAL: Duration = Duration::from_secs(5);

/// The pause after a sync, which collects further new Nodes.
const BATCH_DELAY: Duration = Duration::from_millis(100);

/// A longer time between two syncs means that this process was paused, or had no API server.
const MAX_SYNC_GAP: Duration = Duration::from_secs(20);

/// One write.
#[derive(Debug, PartialEq)]
enum Action {
    Create(String),
    Update(Box<Host>),
    Delete(Arc<Host>),
    /// Apply this merge patch to the status.
    MarkUnknown(String, Value),
}

/// When each Host's heartbeat last changed, on the monotonic clock. The hosts' clocks may differ.
#[derive(Debug, Default)]
struct Heartbeats {
    seen: HashMap<String, (Option<Time>, Duration)>,
    synced_at: Duration,
}

impl Heartbeats {
    /// Returns the names of the hosts that have been silent for the grace period.
    fn silent_hosts(&mut self, hosts: &[Arc<Host>], now: Duration) -> BTreeSet<String> {
        let mut previous = std::mem::take(&mut self.seen);
        if now.saturating_sub(self.synced_at) > MAX_SYNC_GAP {
            previous.clear();
        }
        self.synced_at = now;

        let mut silent = BTreeSet::new();
        for host in hosts {
            let heartbeat = host.status.heartbeat_time;
            let unchanged = previous.remove(host.name()).filter(|(seen, _)| *seen == heartbeat);
            let since = unchanged.map_or(now, |(_, since)| since);

            if now.saturating_sub(since) >= GRACE_PERIOD {
                silent.insert(host.name().to_owned());
            }
            self.seen.insert(host.name().to_owned(), (heartbeat, since));
        }
        silent
    }
}

/// Runs the controller until it is dropped. `shared` has the Nodes.
pub async fn run(client: Client, shared: Cache, ctx: Context) {
    // Only this controller reads Hosts, so they must not hold up the shared cache.
    let cache = Cache::builder(client.clone()).kind(InformerSpec::<Host>::all()).start(&ctx);
    let node_added = Arc::new(Notify::new());
    shared.on_change::<Node>({
        let node_added = node_added.clone();
        move |delta| {
            if delta.old_as::<Node>().is_none() {
                node_added.notify_one();
            }
        }
    });

    shared.wait_for_kinds(&["Node"]).await;
    cache.wait_for_sync().await;
    let mut heartbeats = Heartbeats::default();

    loop {
        let hosts = cache.list::<Host>();
        let silent = heartbeats.silent_hosts(&hosts, ctx.clock.monotonic());

        for action in plan(&hosts, &shared.list::<Node>(), &silent, ctx.clock.now()) {
            match perform(&client, action).await {
                Ok(()) => {}
                Err(error) if error.is_conflict() || error.is_already_exists() => {}
                Err(error) => {
                    tracing::info!(%error, "failed to update a Host, will retry");

                    // The agents could not report either.
                    if error.is_unavailable() {
                        heartbeats = Heartbeats::default();
                        break;
                    }
                }
            }
        }

        tokio::time::sleep(BATCH_DELAY).await;
        let _timed_out = tokio::time::timeout(SYNC_INTERVAL, node_added.notified()).await;
    }
}

fn plan(
    hosts: &[Arc<Host>],
    nodes: &[Arc<Node>],
    silent: &BTreeSet<String>,
    now: Timestamp,
) -> Vec<Action> {
    let real_nodes = nodes.iter().map(|node| &node.metadata).filter(|metadata| {
        !metadata.labels.as_ref().is_some_and(|labels| labels.contains_key(FLEET))
    });
    let mut without_host = real_nodes.filter_map(|node| node.name.as_deref()).collect_set();
    let mut actions = Vec::new();

    for host in hosts {
        let has_node = without_host.remove(host.name());
        if let Some(action) = follow_node(host, has_node) {
            actions.push(action);
        } else if silent.contains(host.name()) && host.ready() != ConditionStatus::Unknown {
            actions.push(Action::MarkUnknown(host.name().to_owned(), unknown_status(host, now)));
        }
    }

    actions.extend(without_host.into_iter().map(|name| Action::Create(name.to_owned())));
    actions
}

/// Returns the write that makes a worker's Host match its Node. Without a Node, the Host stays for as
/// long as it decides which certificates are valid.
fn follow_node(host: &Arc<Host>, has_node: bool) -> Option<Action> {
    if host.is_control_plane() {
        return None;
    }

    let mut spec = HostSpec { has_node, ..host.spec.clone() };
    if !has_node && spec.removed {
        // Otherwise clearing `removed` would readmit the host.
        REVOKED_CREDENTIAL_ID.clone_into(&mut spec.credential_id);
    }

    if !has_node && spec.credential_id.is_empty() {
        return Some(Action::Delete(host.clone()));
    }
    (spec != host.spec).then(|| Action::Update(Box::new(Host { spec, ..Host::clone(host) })))
}

/// Returns the patch that withdraws all that `host` has observed, unless it has just reported again.
fn unknown_status(host: &Host, now: Timestamp) -> Value {
    let message = "the host agent has stopped reporting";
    let mut conditions = host.status.conditions.clone();
    let had_sick_store =
        host.daemon("store").is_some_and(|store| store.state != DaemonState::Healthy);

    for old in &host.status.conditions {
        // A store that runs out of disk space stops the host's process, so this explains the silence.
        if had_sick_store
            && old.type_ == DISK_SPACE_AVAILABLE
            && old.status == ConditionStatus::False
        {
            continue;
        }

        let reason = "HostAgentSilent".to_owned();
        let unknown = Condition::new(&old.type_, ConditionStatus::Unknown, reason, message, now);
        condition::set(&mut conditions, unknown);
    }

    let mut daemons = host.status.daemons.clone();
    for daemon in &mut daemons {
        daemon.state = DaemonState::Unknown;
        daemon.message.clear();
    }

    json!({
        "metadata": {"resourceVersion": host.metadata.resource_version},
        "status": {
            "conditions": conditions,
            "daemons": daemons,
            "daemonSummary": "unknown",
            "storeRole": null,
        },
    })
}

async fn perform(client: &Client, action: Action) -> Result<(), client::Error> {
    match action {
        Action::Create(name) => {
            // The name may be that of a removed worker whose Host was deleted.
            let credential_id =
                match client.get::<ConfigMap>("kube-system", REQUIRE_CREDENTIAL_IDS).await {
                    Err(error) if error.is_not_found() => String::new(),
                    found => found.map(|_| REVOKED_CREDENTIAL_ID.to_owned())?,
                };
            client
                .create(&Host::new(&name, HostSpec { credential_id, ..HostSpec::default() }))
                .await
                .map(drop)
        }
        Action::Update(host) => client.update(&*host).await.map(drop),
        Action::Delete(host) => {
            // It may just have been marked as removed.
            let resource_version = host.metadata.resource_version.clone().unwrap_or_default();
            let options = DeleteOptions { resource_version, ..DeleteOptions::default() };
            client.delete::<Host>("", host.name(), options).await
        }
        Action::MarkUnknown(name, patch) => {
            client.patch_status::<Host>("", &name, Patch::Merge(patch)).await.map(drop)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::controllers::apply_merge_patch;

    const NOW: Timestamp = Timestamp::UNIX_EPOCH;

    fn host(name: &str, spec: Value) -> Arc<Host> {
        let mut host: Host =
            serde_json::from_value(json!({"metadata": {"name": name}, "spec": spec})).unwrap();
        host.status.conditions = vec![Condition::new("Ready", true, String::new(), "", NOW)];
        host.status.daemons =
            serde_json::from_value(json!([{"name": "dns", "state": "Healthy"}])).unwrap();
        Arc::new(host)
    }

    fn node(name: &str, label: &str) -> Arc<Node> {
        let node = json!({"metadata": {"name": name, "labels": {label: ""}}});
        Arc::new(client::json::from_value(node).unwrap())
    }

    #[test]
    fn workers_hosts_follow_their_nodes_but_removals_stay() {
        let hosts = [
            host("worker", json!({})),
            host("deleted", json!({})),
            host("removed", json!({"removed": true, "credentialID": "a"})),
            host("joined", json!({"credentialID": "b"})),
            host("returned", json!({"credentialID": "c", "hasNode": false})),
            host("no-node", json!({"role": "ControlPlane"})),
        ];
        let nodes =
            [node("worker", "a"), node("returned", "a"), node("new", "a"), node("fake", FLEET)];

        let update = |name, spec| Action::Update(Box::new(Host::clone(&host(name, spec))));
        let expected = [
            Action::Delete(hosts[1].clone()),
            update(
                "removed",
                json!({"removed": true, "credentialID": "revoked", "hasNode": false}),
            ),
            update("joined", json!({"credentialID": "b", "hasNode": false})),
            update("returned", json!({"credentialID": "c"})),
            Action::Create("new".to_owned()),
        ];
        assert_eq!(plan(&hosts, &nodes, &BTreeSet::new(), NOW), expected);
    }

    #[test]
    fn silent_host_becomes_unknown_once() {
        let hosts = [host("a", json!({"role": "ControlPlane"}))];
        let silent = ["a".to_owned()].into();
        let actions = plan(&hosts, &[], &silent, NOW);
        let [Action::MarkUnknown(_, patch)] = &actions[..] else { panic!("{actions:?}") };

        let marked = apply_merge_patch(&*hosts[0], patch);
        assert_eq!(marked.ready(), ConditionStatus::Unknown);
        assert_eq!(marked.daemon("dns").unwrap().state, DaemonState::Unknown);
        assert_eq!(plan(&[Arc::new(marked)], &[], &silent, NOW), []);
    }

    #[test]
    fn silent_host_keeps_the_full_disk_of_its_store() {
        for (state, expected) in
            [(DaemonState::Degraded, "False"), (DaemonState::Healthy, "Unknown")]
        {
            let mut host = Host::clone(&host("a", json!({})));
            host.status.daemons[0].name = "store".into();
            host.status.daemons[0].state = state;
            host.status.conditions =
                vec![Condition::new(DISK_SPACE_AVAILABLE, false, String::new(), "", NOW)];

            assert_eq!(unknown_status(&host, NOW)["status"]["conditions"][0]["status"], expected);
        }
    }

    #[test]
    fn silence_restarts_with_a_heartbeat_or_a_pause_of_the_controller() {
        let mut hosts = [host("a", json!({}))];
        let mut heartbeats = Heartbeats::default();
        let mut first_silent_at = |hosts: &[Arc<Host>], from: u64| {
            let mut seconds = (from..).step_by(5);
            seconds
                .find(|now| !heartbeats.silent_hosts(hosts, Duration::from_secs(*now)).is_empty())
        };

        assert_eq!(first_silent_at(&hosts, 0), Some(50));
        Arc::make_mut(&mut hosts[0]).status.heartbeat_time = Some(NOW.into());
        assert_eq!(first_silent_at(&hosts, 55), Some(105));
        assert_eq!(first_silent_at(&hosts, 200), Some(250));
    }
}
