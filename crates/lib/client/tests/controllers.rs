//! Tests the informer cache, the controller loop and leader election against an in-memory API
//! server.

use std::sync::Arc;
use std::time::Duration;

use client::{
    Action, Cache, Client, Controller, Executor, InformerSpec, Key, Plan, Recorder, Trigger,
    controller, informer, leader_election, plan,
};
use daemon::Context;
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::ReplicaSet;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Pod;
use serde_json::json;
use testkit::fake_api::FakeApi;
use tokio_util::sync::CancellationToken;

const TEST_TIMEOUT: Duration = Duration::from_secs(20);

/// A minimal ReplicaSet controller: it creates or deletes pods to match `spec.replicas`.
struct TestController;

struct ReplicaSetState {
    set: Arc<ReplicaSet>,
    pods: Vec<Arc<Pod>>,
}

impl Controller for TestController {
    const NAME: &'static str = "sets";
    type State = ReplicaSetState;
    const TRIGGERS: &'static [Trigger] = &[Trigger::own("ReplicaSet"), Trigger::owner_of("Pod")];

    fn observe(cache: &Cache, key: &Key) -> Option<ReplicaSetState> {
        let set = cache.get_by_key::<ReplicaSet>(key)?;
        let pods = cache.by_index::<Pod>("owner", set.metadata.uid.as_deref().unwrap_or_default());
        Some(ReplicaSetState { set, pods })
    }

    fn reconcile(state: &ReplicaSetState, _: Timestamp) -> Plan {
        let replicas = state.set.spec.replicas.unwrap_or(1);
        let replicas = usize::try_from(replicas).unwrap_or(0);
        let mut pod = Pod::default();
        pod.metadata.namespace.clone_from(&state.set.metadata.namespace);
        pod.metadata.generate_name = state.set.metadata.name.as_ref().map(|n| format!("{n}-"));
        pod.metadata.owner_references = Some(vec![plan::controller_ref(&*state.set)]);

        Plan::new()
            .push_each(state.pods.len()..replicas, |_| Action::create(&pod))
            .push_each(state.pods.iter().skip(replicas), |pod| Action::delete(&**pod))
            .status(&*state.set, json!({"replicas": state.pods.len()}))
    }
}

fn start_cache(api: &FakeApi) -> (Cache, Context, Client) {
    let ctx = Context::new(CancellationToken::new());
    let client = Client::new(api.channel(), "test");
    let cache = Cache::builder(client.clone())
        .kind(InformerSpec::<ReplicaSet>::all())
        .kind(InformerSpec::<Pod>::all().index("owner", informer::owner_uids))
        .start(&ctx);
    (cache, ctx, client)
}

fn start_controller(api: &FakeApi) -> Context {
    let (cache, ctx, client) = start_cache(api);
    let executor = Executor::new(client, Recorder::discard());
    let leading = ctx.shutdown.clone();

    ctx.tasks.spawn(controller::run(
        controller::DynController::new::<TestController>(),
        cache,
        executor,
        ctx.clone(),
        leading,
    ));

    ctx
}

fn put_replica_set(api: &FakeApi, replicas: i32) {
    let meta = json!({"name": "web", "namespace": "d"});
    api.put("apps", "replicasets", json!({"metadata": meta, "spec": {"replicas": replicas}}));
}

/// Waits until both the number of pods and `status.replicas` equal `replicas`.
async fn wait_for_replicas(api: &FakeApi, replicas: usize) {
    let converged = api.wait_for(|api| {
        let set = api.get("apps", "replicasets", "d", "web").unwrap_or_default();
        api.all("", "pods").len() == replicas && set["status"]["replicas"] == json!(replicas)
    });
    tokio::time::timeout(TEST_TIMEOUT, converged).await.expect("the ReplicaSet should converge");
}

#[tokio::test]
async fn controller_converges_without_duplicate_writes() {
    let api = FakeApi::new();
    let ctx = start_controller(&api);
    put_replica_set(&api, 5);
    wait_for_replicas(&api, 5).await;

    assert_eq!(
        api.revision(),
        1 + 5 + 2,
        "expected one write for the ReplicaSet, five for pods and two for status"
    );

    // Scale down, then check that a deleted pod is replaced.
    put_replica_set(&api, 2);
    wait_for_replicas(&api, 2).await;
    api.remove("", "pods", "d", "web-2");
    wait_for_replicas(&api, 2).await;
    ctx.shutdown.cancel();
    ctx.tasks.join().await.expect("tasks should shut down cleanly");
}

#[tokio::test]
async fn controller_recovers_from_broken_and_expired_watches() {
    let api = FakeApi::new();
    let ctx = start_controller(&api);
    put_replica_set(&api, 3);
    wait_for_replicas(&api, 3).await;
    // A closed watch resumes from its last revision.
    api.close_watches();
    put_replica_set(&api, 4);
    wait_for_replicas(&api, 4).await;
    // An expired watch forces a relist.
    api.expire();
    api.close_watches();
    put_replica_set(&api, 1);
    wait_for_replicas(&api, 1).await;
    ctx.shutdown.cancel();
}

#[tokio::test]
async fn relist_removes_objects_deleted_while_disconnected() {
    let api = FakeApi::new();
    api.put("", "pods", json!({"metadata": {"name": "a", "namespace": "d"}}));
    api.put("", "pods", json!({"metadata": {"name": "b", "namespace": "d"}}));

    let (cache, ctx, _client) = start_cache(&api);
    cache.wait_for_sync().await;
    assert_eq!(cache.count::<Pod>(), 2);
    // Delete a pod while the watch is down, and expire the history so that its event is never
    // delivered.
    api.close_watches();
    api.remove("", "pods", "d", "a");
    api.expire();

    let mut changes = cache.changes();
    while cache.count::<Pod>() != 1 {
        let changed = tokio::time::timeout(TEST_TIMEOUT, changes.changed()).await;
        changed
            .expect("the relist should finish in time")
            .expect("the cache should still be running");
    }

    assert!(cache.get::<Pod>("d", "b").is_some());
    ctx.shutdown.cancel();
}

#[tokio::test]
async fn client_errors_expose_status_reason() {
    let api = FakeApi::new();
    let client = Client::new(api.channel(), "test");
    assert!(
        client.get::<Pod>("d", "none").await.expect_err("the pod should not exist").is_not_found()
    );

    let pod: Pod =
        serde_json::from_value(json!({"metadata": {"name": "a", "namespace": "d"}})).expect("pod");
    let created = client.create(&pod).await.expect("created");
    assert_eq!(created.metadata.resource_version.as_deref(), Some("1"));
    assert!(
        client.create(&pod).await.expect_err("the pod should already exist").is_already_exists()
    );

    let options = client::client::DeleteOptions { uid: "other".into(), ..Default::default() };
    assert!(
        client
            .delete::<Pod>("d", "a", options)
            .await
            .expect_err("the UID precondition should fail")
            .is_conflict()
    );
}

#[tokio::test]
async fn leader_hands_over_lease_on_shutdown() {
    let api = FakeApi::new();
    let client = Client::new(api.channel(), "test");
    let (leader_tx, mut leaders) = tokio::sync::mpsc::unbounded_channel();
    let mut contexts = Vec::new();

    for name in ["one", "two"] {
        let ctx = Context::new(CancellationToken::new());
        let client = client.clone();
        let leader_tx = leader_tx.clone();
        let task_ctx = ctx.clone();

        ctx.tasks.spawn(async move {
            let mut election =
                leader_election::LeaderElectionConfig::new("kube-system", "test", name);

            // A long retry period proves that the release is noticed by watching, not by polling.
            election.retry_period = Duration::from_secs(600);
            leader_election::run_as_leader(&client, &election, &task_ctx, |leading| {
                let leader_tx = leader_tx.clone();
                async move {
                    leader_tx.send(name).expect("the receiver should be open");
                    leading.cancelled().await;
                }
            })
            .await;
        });

        contexts.push((name, ctx));
    }

    // Stop the leader. The other candidate must take over.
    let first = leaders.recv().await.expect("one candidate should become leader");
    let (_, ctx) =
        contexts.iter().find(|(name, _)| *name == first).expect("the leader should be a candidate");
    ctx.shutdown.cancel();

    let second = tokio::time::timeout(TEST_TIMEOUT, leaders.recv())
        .await
        .expect("the lease should be released");
    assert_ne!(second, Some(first));
    contexts.iter().for_each(|(_, ctx)| ctx.shutdown.cancel());
}

#[tokio::test]
async fn sole_candidate_shortens_its_lease_when_a_host_joins() {
    let api = FakeApi::new();
    let client = Client::new(api.channel(), "test");
    let ctx = Context::new(CancellationToken::new());
    let (hosts, host_count) = tokio::sync::watch::channel(1);
    let election = leader_election::LeaderElectionConfig {
        candidates: leader_election::Candidates::counted_by(host_count),
        ..leader_election::LeaderElectionConfig::new("kube-system", "test", "one")
    };

    let mut terms = 0;
    let leading = leader_election::run_as_leader(&client, &election, &ctx, |leading| {
        terms += 1;
        leading.cancelled_owned()
    });

    let duration_s = async || {
        client.get::<Lease>("kube-system", "test").await.ok()?.spec?.lease_duration_seconds
    };
    let observing = async {
        for (count, expected_s) in [(1, 180), (2, 15)] {
            hosts.send_replace(count);
            while duration_s().await != Some(expected_s) {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        }
        ctx.shutdown.cancel();
    };

    // A regular renewal of the extended lease would come later than this.
    let both = futures::future::join(leading, observing);
    tokio::time::timeout(Duration::from_secs(15), both).await.expect("the lease should change");
    assert_eq!(terms, 1, "the leader should keep working");
}

#[tokio::test]
async fn status_batch_larger_than_one_grpc_message_is_split() -> anyhow::Result<()> {
    let api = FakeApi::new();
    let client = Client::new(api.channel(), "test");
    let status = json!({"status": {"message": "x".repeat(500_000)}});

    let mut patches = Vec::new();
    for number in 0..10 {
        let key = Key::new("default", format!("pod-{number}"));
        api.put("", "pods", json!({"metadata": {"namespace": key.namespace, "name": key.name}}));
        let kind = client::Kind::of::<Pod>();
        patches.push(client::client::status_patch(&kind, &key, "", "", &status));
    }

    let results = client.update_status(patches).await?;
    assert_eq!(results.len(), 10);
    assert!(results.iter().all(Result::is_ok), "{results:?}");
    Ok(())
}

fn start_partial_cache(api: &FakeApi) -> Cache {
    Cache::builder(Client::new(api.channel(), "test"))
        .kind(InformerSpec::<Pod>::all().allow_partial_list(&[Key::new("d", "required")]))
        .start(&Context::new(CancellationToken::new()))
}

fn put_pod(api: &FakeApi, name: &str) {
    api.put("", "pods", json!({"metadata": {"namespace": "d", "name": name}}));
}

async fn wait_for_pods(cache: &Cache, expected: &[&str]) {
    let mut changes = cache.changes();
    let expected: Vec<Key> = expected.iter().map(|name| Key::new("d", *name)).collect();
    let matches = changes.wait_for(|_| cache.is_synced() && cache.keys("Pod") == expected);
    assert!(tokio::time::timeout(TEST_TIMEOUT, matches).await.is_ok(), "{:?}", cache.keys("Pod"));
}

#[tokio::test]
async fn partial_list_keeps_undecodable_objects_until_they_are_deleted() {
    let api = FakeApi::new();
    put_pod(&api, "damaged");
    put_pod(&api, "deleted");
    let cache = start_partial_cache(&api);
    wait_for_pods(&cache, &["damaged", "deleted"]).await;

    api.remove("", "pods", "d", "deleted");
    api.remove("", "pods", "d", "damaged");
    api.put_undecodable("", "pods", "d", "damaged");
    put_pod(&api, "new");
    api.expire();
    api.close_watches();
    wait_for_pods(&cache, &["damaged", "new"]).await;

    // A resumed watch follows the readable objects, and still notices the repair.
    api.close_watches();
    api.remove("", "pods", "d", "new");
    wait_for_pods(&cache, &["damaged"]).await;

    api.remove("", "pods", "d", "damaged");
    wait_for_pods(&cache, &[]).await;
    assert!(!cache.has_undecodable::<Pod>());
}

#[tokio::test]
async fn partial_list_syncs_only_if_required_objects_are_decodable() {
    let api = FakeApi::new();
    put_pod(&api, "readable");
    api.put_undecodable("", "pods", "d", "required");
    api.put_undecodable("", "pods", "d", "damaged");
    let cache = start_partial_cache(&api);

    // Each attempt to list counts as a change.
    cache.changes().wait_for(|attempts| *attempts >= 3 || cache.is_synced()).await.unwrap();
    assert!(!cache.is_synced());

    api.remove("", "pods", "d", "required");
    wait_for_pods(&cache, &["readable"]).await;
    assert!(cache.has_undecodable::<Pod>());
}
