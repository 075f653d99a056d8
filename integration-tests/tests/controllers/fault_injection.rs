//! Runs the real controllers and scheduler over a connection that randomly delays and breaks
//! watches, rejects calls and drops responses (`SEED=n` changes the faults). Their caches are stale
//! by different amounts, and another client writes to their objects.

use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use client::client::{DeleteOptions, Object, Patch};
use daemon::{Channel, Context};
use futures::StreamExt as _;
use http_body_util::{BodyStream, StreamBody};
use integration_tests::host::Trial;
use integration_tests::{Cluster, ClusterWatcher, SimulatedNodes, host, is_ready};
use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, ReplicaSet, StatefulSet};
use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::api::core::v1::{
    PersistentVolume, PersistentVolumeClaim, Pod, ReplicationController, Service,
};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use parking_lot::Mutex;
use serde_json::{Value, json};
use testkit::sim::rng::Rng;
use tonic::Status;
use tonic::body::Body;
use tower::ServiceExt as _;

use crate::controllers::daemonset_statefulset::{set_greeting, wait_for_replacements, workload};

/// Number of nodes, and of pods per workload.
const COUNT: usize = 4;
const APPS: [&str; 4] = ["rolled", "recreated", "stateful", "daemon"];

/// Probability of each fault, and the maximum delay of a watch frame.
const FAULT_PERCENT: u64 = 8;
const MAX_LAG_MS: u64 = 300;

pub(crate) fn trials() -> Vec<Trial> {
    vec![host::trial("controllers_converge_over_an_unreliable_connection", || {
        host::block_on(controllers_converge())
    })]
}

/// Wraps `channel` so that it randomly rejects calls, delays watch frames and breaks responses.
fn inject_faults(channel: Channel, seed: u64) -> Channel {
    let rng = Arc::new(Mutex::new(Rng::new(seed)));
    Channel::new(tower::service_fn(move |request: hyper::Request<Body>| {
        let channel = channel.clone();
        let mut rng = rng.lock().fork();
        async move {
            if rng.chance(FAULT_PERCENT) {
                return Ok(Status::unavailable("injected rejection").into_http());
            }

            let is_watch = request.uri().path().ends_with("/Watch");
            let disturb = move |frame| {
                let lag = if is_watch && rng.chance(3 * FAULT_PERCENT) {
                    rng.in_range(0..MAX_LAG_MS)
                } else {
                    0
                };
                let frame = if rng.chance(FAULT_PERCENT / 2) {
                    Err(Status::unavailable("injected connection loss"))
                } else {
                    frame
                };
                futures::FutureExt::map(tokio::time::sleep(Duration::from_millis(lag)), |()| frame)
            };

            let response = channel.oneshot(request).await?;
            Ok(response.map(|body| Body::new(StreamBody::new(BodyStream::new(body).then(disturb)))))
        }
    }))
}

async fn controllers_converge() -> anyhow::Result<()> {
    let seed = std::env::var("SEED").map_or(Ok(1), |seed| seed.parse())?;
    let cluster = Cluster::new()?.with_args(&["--api-only"]);
    cluster.up()?;

    let _fleet = SimulatedNodes::start(cluster.dir(), &["--count", &COUNT.to_string()])?;
    let channel = inject_faults(cluster.channel()?, seed);
    let ctx = Context::new(tokio_util::sync::CancellationToken::new());
    let _shutdown_guard = ctx.shutdown.clone().drop_guard();
    let configs = (controller_manager::Config::default(), scheduler::Config::default());

    let test = async {
        let watcher = cluster.watcher().await?;
        let checks = futures::future::try_join4(
            check_workloads(&watcher),
            check_pdb(&watcher),
            check_cron_job(&watcher),
            check_volume_binding(&watcher),
        );

        tokio::select! {
            result = checks => result.map(drop),
            result = cause_conflicts(&watcher, Rng::new(seed)) => result,
        }
    };

    tokio::select! {
        result = controller_manager::start(&configs.0, channel.clone(), "", ctx.child()) => anyhow::bail!("controllers ended: {result:?}"),
        result = scheduler::start(&configs.1, channel, ctx.child()) => anyhow::bail!("scheduler ended: {result:?}"),
        result = test => result,
    }
}

/// Causes write conflicts and continuously checks the `Recreate` strategy's invariant.
async fn cause_conflicts(watcher: &ClusterWatcher, mut rng: Rng) -> anyhow::Result<()> {
    async fn touch<T: Object>(watcher: &ClusterWatcher, rng: &mut Rng) {
        if let Some(object) = rng.pick(&watcher.list::<T>()) {
            let label_patch =
                json!({"metadata": {"labels": {"touched": rng.next_u64().to_string()}}});
            let _may_be_gone =
                watcher.merge_patch::<T>(integration_tests::name(object), label_patch).await;
        }
    }

    loop {
        touch::<Pod>(watcher, &mut rng).await;
        touch::<ReplicaSet>(watcher, &mut rng).await;
        touch::<PersistentVolumeClaim>(watcher, &mut rng).await;

        let template_hash = |pod: &Value| pod["metadata"]["labels"]["pod-template-hash"].clone();
        let pods = watcher.pods("recreated");
        let running: Vec<_> = pods.iter().filter(|pod| is_ready(pod)).map(template_hash).collect();

        ensure!(
            running.iter().all(|hash| *hash == running[0]),
            "two versions run at once: {pods:#?}"
        );

        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

async fn check_workloads(watcher: &ClusterWatcher) -> anyhow::Result<()> {
    // Create one workload of each kind, and a Service.
    let replicas_spec = json!({"replicas": COUNT});
    watcher.create::<Deployment>(workload("rolled", &replicas_spec)).await?;
    watcher
        .create::<Deployment>(workload(
            "recreated",
            &json!({"replicas": COUNT, "strategy": {"type": "Recreate"}}),
        ))
        .await?;
    watcher.create::<StatefulSet>(workload("stateful", &replicas_spec)).await?;
    watcher.create::<DaemonSet>(workload("daemon", &Value::Null)).await?;
    let mut job = workload(
        "job",
        &json!({"selector": null, "completions": COUNT, "parallelism": 2, "completionMode": "Indexed"}),
    );
    job["spec"]["template"]["spec"]["restartPolicy"] = "Never".into();
    watcher.create::<Job>(job).await?;
    let spec = json!({"selector": {"app": "rolled"}, "ports": [{"port": 80}]});
    watcher
        .create::<Service>(
            json!({"metadata": {"name": "rolled", "namespace": "default"}, "spec": spec}),
        )
        .await?;
    let mut old = Vec::new();
    for app in APPS {
        old.extend(wait_for_replacements(watcher, app, COUNT, &[]).await?);
    }

    // Update every template. Each pod is replaced, with one new ReplicaSet per Deployment.
    let client = &watcher.client;
    client.patch::<Deployment>("default", "rolled", set_greeting("two")).await?;
    client.patch::<Deployment>("default", "recreated", set_greeting("two")).await?;
    client.patch::<StatefulSet>("default", "stateful", set_greeting("two")).await?;
    client.patch::<DaemonSet>("default", "daemon", set_greeting("two")).await?;
    for app in APPS {
        wait_for_replacements(watcher, app, COUNT, &old).await?;
    }
    ensure!(watcher.list::<ReplicaSet>().len() == 4, "{:#?}", watcher.list::<ReplicaSet>());
    watcher
        .wait_for("each pod is an endpoint once, and each of the Job is counted once", |watcher| {
            let slices = watcher.list::<EndpointSlice>();
            let pods = watcher.pods("rolled");
            let listed: Vec<_> =
                slices.iter().filter_map(|slice| slice["endpoints"].as_array()).flatten().collect();
            let is_listed = |pod: &Value| {
                listed.iter().any(|e| e["targetRef"]["uid"] == pod["metadata"]["uid"])
            };
            let counted = watcher.get::<Job>("default", "job")?["status"]["succeeded"] == COUNT;

            (counted && listed.len() == COUNT && pods.iter().all(is_listed)).then_some(())
        })
        .await?;

    // Deleting the workloads garbage-collects their pods.
    for app in ["rolled", "recreated"] {
        client.delete::<Deployment>("default", app, DeleteOptions::default()).await?;
    }
    client.delete::<StatefulSet>("default", "stateful", DeleteOptions::default()).await?;
    client.delete::<DaemonSet>("default", "daemon", DeleteOptions::default()).await?;
    watcher
        .wait_for("nothing is left", |watcher| {
            APPS.iter().all(|app| watcher.pods(app).is_empty()).then_some(())
        })
        .await
}

/// A ReplicationController scales down under a PodDisruptionBudget.
async fn check_pdb(watcher: &ClusterWatcher) -> anyhow::Result<()> {
    let labels = json!({"app": "guarded"});
    watcher
        .create::<ReplicationController>(workload("guarded", &json!({"selector": labels})))
        .await?;

    let spec = json!({"maxUnavailable": "50%", "selector": {"matchLabels": labels}});
    watcher.create::<PodDisruptionBudget>(object("guarded", &spec)).await?;

    for replicas in [COUNT, COUNT / 2] {
        watcher
            .merge_patch::<ReplicationController>(
                "guarded",
                json!({"spec": {"replicas": replicas}}),
            )
            .await?;

        watcher.wait_for_ready_pods("guarded", replicas).await?;
        watcher
            .wait_for("the PDB allows disrupting half of the pods", |watcher| {
                let pdb = watcher.get::<PodDisruptionBudget>("default", "guarded")?;
                let status = &pdb["status"];
                (status["currentHealthy"] == replicas
                    && status["disruptionsAllowed"] == replicas / 2)
                    .then_some(())
            })
            .await?;
    }

    let options = DeleteOptions { propagation: "Background", ..DeleteOptions::default() };
    watcher.client.delete::<ReplicationController>("default", "guarded", options).await?;
    watcher.wait_for_ready_pods("guarded", 0).await.map(drop)
}

/// A CronJob that missed several yearly runs starts exactly one Job, without the test waiting for a
/// schedule.
async fn check_cron_job(watcher: &ClusterWatcher) -> anyhow::Result<()> {
    let mut job = workload("yearly", &json!({"selector": null}));
    job["spec"]["template"]["spec"]["restartPolicy"] = "Never".into();

    let spec = json!({"schedule": "0 0 1 1 *", "jobTemplate": {"spec": job["spec"]}});
    watcher.create::<CronJob>(object("yearly", &spec)).await?;

    let long_ago = Patch::Merge(json!({"status": {"lastScheduleTime": "2020-01-01T00:00:00Z"}}));
    watcher.client.patch_status::<CronJob>("default", "yearly", long_ago).await?;
    watcher
        .wait_for("the CronJob has had one Job, and knows of its end", |watcher| {
            let cron = watcher.get::<CronJob>("default", "yearly")?;
            let mut jobs = watcher.list::<Job>();
            jobs.retain(|job| job["metadata"]["ownerReferences"][0]["name"] == "yearly");

            let status = &cron["status"];
            (jobs.len() == 1
                && status["lastSuccessfulTime"].is_string()
                && status["active"][0].is_null())
            .then_some(())
        })
        .await
}

/// PVCs compete for the same number of identical PersistentVolumes.
async fn check_volume_binding(watcher: &ClusterWatcher) -> anyhow::Result<()> {
    let names = Vec::from_iter((0..COUNT).map(|nth| format!("data-{nth}")));
    let modes = ["ReadWriteOnce"];
    let size = json!({"storage": "1Gi"});

    for name in &names {
        let spec = json!({"storageClassName": "static", "accessModes": modes, "resources": {"requests": size}});
        watcher.create::<PersistentVolumeClaim>(object(name, &spec)).await?;

        let spec = json!({"storageClassName": "static", "accessModes": modes, "capacity": size, "hostPath": {"path": "/data"}});
        watcher
            .create::<PersistentVolume>(json!({"metadata": {"name": name}, "spec": spec}))
            .await?;
    }

    watcher
        .wait_for("each claim has a volume of its own", |watcher| {
            names.iter().try_for_each(|name| {
                let claim = watcher.get::<PersistentVolumeClaim>("default", name)?;
                let volume =
                    watcher.get::<PersistentVolume>("", claim["spec"]["volumeName"].as_str()?)?;
                let is_own = volume["spec"]["claimRef"]["uid"] == claim["metadata"]["uid"];
                (is_own && claim["status"]["phase"] == "Bound").then_some(())
            })
        })
        .await?;

    // Deleting the claims releases their volumes.
    for name in &names {
        watcher
            .client
            .delete::<PersistentVolumeClaim>("default", name, DeleteOptions::default())
            .await?;
    }

    watcher
        .wait_for("the claims are gone and their volumes released", |watcher| {
            let mut volumes = watcher.list::<PersistentVolume>();
            volumes.retain(|volume| volume["status"]["phase"] == "Released");
            (volumes.len() == COUNT && watcher.list::<PersistentVolumeClaim>().is_empty())
                .then_some(())
        })
        .await
}

fn object(name: &str, spec: &Value) -> Value {
    json!({"metadata": {"name": name, "namespace": "default"}, "spec": spec})
}
