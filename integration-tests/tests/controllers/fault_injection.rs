//! The real controllers and scheduler behind a connection that lags, breaks watches, refuses calls and loses answers, by lot
//! (`SEED=n` for another draw). Their caches are stale, each kind by another amount, and somebody else writes their objects.

use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use client::client::{Delete, Object, Patch};
use daemon::{Channel, Context};
use futures::StreamExt as _;
use http_body_util::{BodyStream, StreamBody};
use integration_tests::{Cluster, Fleet, Seen, host, ready};
use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, ReplicaSet, StatefulSet};
use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::api::core::v1::{
    PersistentVolume, PersistentVolumeClaim, Pod, ReplicationController, Service,
};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use libtest_mimic::Trial;
use parking_lot::Mutex;
use serde_json::{Value, json};
use testkit::sim::rng::Rng;
use tonic::Status;
use tonic::body::Body;
use tower::ServiceExt as _;

use crate::controllers::daemonset_statefulset::{greeting, renewed, set};

/// How many there are of nodes, and of each workload's pods.
const COUNT: usize = 4;
const APPS: [&str; 4] = ["rolled", "recreated", "stateful", "daemon"];
/// How often each fault happens, and how long a piece of a watch may be held up.
const PERCENT: u64 = 8;
const LAG_MS: u64 = 300;

pub(crate) fn trials() -> Vec<Trial> {
    vec![host::trial("controllers_converge_over_an_unreliable_connection", || {
        host::block_on(converge())
    })]
}

fn unreliable(channel: Channel, seed: u64) -> Channel {
    let lots = Arc::new(Mutex::new(Rng::new(seed)));
    Channel::new(tower::service_fn(move |request: hyper::Request<Body>| {
        let (channel, mut lots) = (channel.clone(), lots.lock().fork());
        async move {
            if lots.chance(PERCENT) {
                return Ok(Status::unavailable("refused by lot").into_http());
            }
            let is_watch = request.uri().path().ends_with("/Watch");
            let disturb = move |frame| {
                let lag =
                    if is_watch && lots.chance(3 * PERCENT) { lots.within(0..LAG_MS) } else { 0 };
                let frame = if lots.chance(PERCENT / 2) {
                    Err(Status::unavailable("lost by lot"))
                } else {
                    frame
                };
                futures::FutureExt::map(tokio::time::sleep(Duration::from_millis(lag)), |()| frame)
            };
            let answer = channel.oneshot(request).await?;
            Ok(answer.map(|body| Body::new(StreamBody::new(BodyStream::new(body).then(disturb)))))
        }
    }))
}

async fn converge() -> anyhow::Result<()> {
    let seed = std::env::var("SEED").map_or(Ok(1), |seed| seed.parse())?;
    let cluster = Cluster::new()?.with(&["--api-only"]);
    cluster.up()?;
    let _fleet = Fleet::start(cluster.dir(), &["--count", &COUNT.to_string()])?;
    let (channel, ctx) = (
        unreliable(cluster.channel()?, seed),
        Context::new(tokio_util::sync::CancellationToken::new()),
    );
    let _ending = ctx.shutdown.clone().drop_guard();
    let configs = (controller_manager::Config::default(), scheduler::Config::default());
    let test = async {
        let seen = cluster.seen().await?;
        let stories = futures::future::try_join4(
            story(&seen),
            budget(&seen),
            schedule(&seen),
            volumes(&seen),
        );
        tokio::select! {
            end = stories => end.map(drop),
            end = meddle(&seen, Rng::new(seed)) => end,
        }
    };
    tokio::select! {
        end = controller_manager::start(&configs.0, channel.clone(), "", ctx.child()) => anyhow::bail!("controllers ended: {end:?}"),
        end = scheduler::start(&configs.1, channel, ctx.child()) => anyhow::bail!("scheduler ended: {end:?}"),
        end = test => end,
    }
}

/// Causes conflicts, and looks after what has to hold at all times.
async fn meddle(seen: &Seen, mut lots: Rng) -> anyhow::Result<()> {
    async fn touch<T: Object>(seen: &Seen, lots: &mut Rng) {
        if let Some(object) = lots.pick(&seen.all::<T>()) {
            let note = json!({"metadata": {"labels": {"touched": lots.number().to_string()}}});
            let _may_be_gone = seen.merge::<T>(integration_tests::name(object), note).await;
        }
    }
    loop {
        touch::<Pod>(seen, &mut lots).await;
        touch::<ReplicaSet>(seen, &mut lots).await;
        touch::<PersistentVolumeClaim>(seen, &mut lots).await;
        let of = |pod: &Value| pod["metadata"]["labels"]["pod-template-hash"].clone();
        let pods = seen.pods("recreated");
        let running: Vec<_> = pods.iter().filter(|pod| ready(pod)).map(of).collect();
        ensure!(
            running.iter().all(|hash| *hash == running[0]),
            "two versions run at once: {pods:#?}"
        );
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

async fn story(seen: &Seen) -> anyhow::Result<()> {
    let several = json!({"replicas": COUNT});
    seen.create::<Deployment>(set("rolled", &several)).await?;
    seen.create::<Deployment>(set(
        "recreated",
        &json!({"replicas": COUNT, "strategy": {"type": "Recreate"}}),
    ))
    .await?;
    seen.create::<StatefulSet>(set("stateful", &several)).await?;
    seen.create::<DaemonSet>(set("daemon", &Value::Null)).await?;
    let mut job = set(
        "job",
        &json!({"selector": null, "completions": COUNT, "parallelism": 2, "completionMode": "Indexed"}),
    );
    job["spec"]["template"]["spec"]["restartPolicy"] = "Never".into();
    seen.create::<Job>(job).await?;
    let spec = json!({"selector": {"app": "rolled"}, "ports": [{"port": 80}]});
    seen.create::<Service>(
        json!({"metadata": {"name": "rolled", "namespace": "default"}, "spec": spec}),
    )
    .await?;
    let mut old = Vec::new();
    for app in APPS {
        old.extend(renewed(seen, app, COUNT, &[]).await?);
    }

    let client = &seen.client;
    client.patch::<Deployment>("default", "rolled", "", greeting("two")).await?;
    client.patch::<Deployment>("default", "recreated", "", greeting("two")).await?;
    client.patch::<StatefulSet>("default", "stateful", "", greeting("two")).await?;
    client.patch::<DaemonSet>("default", "daemon", "", greeting("two")).await?;
    for app in APPS {
        renewed(seen, app, COUNT, &old).await?;
    }
    ensure!(seen.all::<ReplicaSet>().len() == 4, "{:#?}", seen.all::<ReplicaSet>());
    seen.until("each pod is an endpoint once, and each of the Job is counted once", |seen| {
        let (slices, pods) = (seen.all::<EndpointSlice>(), seen.pods("rolled"));
        let listed: Vec<_> =
            slices.iter().filter_map(|slice| slice["endpoints"].as_array()).flatten().collect();
        let is_listed =
            |pod: &Value| listed.iter().any(|e| e["targetRef"]["uid"] == pod["metadata"]["uid"]);
        let counted = seen.one::<Job>("default", "job")?["status"]["succeeded"] == COUNT;
        (counted && listed.len() == COUNT && pods.iter().all(is_listed)).then_some(())
    })
    .await?;

    for app in ["rolled", "recreated"] {
        client.delete::<Deployment>("default", app, Delete::default()).await?;
    }
    client.delete::<StatefulSet>("default", "stateful", Delete::default()).await?;
    client.delete::<DaemonSet>("default", "daemon", Delete::default()).await?;
    seen.until("nothing is left", |seen| {
        APPS.iter().all(|app| seen.pods(app).is_empty()).then_some(())
    })
    .await
}

/// A ReplicationController shrinks under a PodDisruptionBudget.
async fn budget(seen: &Seen) -> anyhow::Result<()> {
    let labels = json!({"app": "guarded"});
    seen.create::<ReplicationController>(set("guarded", &json!({"selector": labels}))).await?;
    let spec = json!({"maxUnavailable": "50%", "selector": {"matchLabels": labels}});
    seen.create::<PodDisruptionBudget>(object("guarded", &spec)).await?;
    for replicas in [COUNT, COUNT / 2] {
        seen.merge::<ReplicationController>("guarded", json!({"spec": {"replicas": replicas}}))
            .await?;
        seen.ready_pods("guarded", replicas).await?;
        seen.until("the budget spares half of the pods", |seen| {
            let budget = seen.one::<PodDisruptionBudget>("default", "guarded")?;
            let status = &budget["status"];
            (status["currentHealthy"] == replicas && status["disruptionsAllowed"] == replicas / 2)
                .then_some(())
        })
        .await?;
    }
    let how = Delete { propagation: "Background", ..Delete::default() };
    seen.client.delete::<ReplicationController>("default", "guarded", how).await?;
    seen.ready_pods("guarded", 0).await.map(drop)
}

/// A CronJob has missed some years, so that nobody waits for a full minute, and makes up for one.
async fn schedule(seen: &Seen) -> anyhow::Result<()> {
    let mut job = set("yearly", &json!({"selector": null}));
    job["spec"]["template"]["spec"]["restartPolicy"] = "Never".into();
    let spec = json!({"schedule": "0 0 1 1 *", "jobTemplate": {"spec": job["spec"]}});
    seen.create::<CronJob>(object("yearly", &spec)).await?;
    let long_ago = Patch::Merge(json!({"status": {"lastScheduleTime": "2020-01-01T00:00:00Z"}}));
    seen.client.patch::<CronJob>("default", "yearly", "status", long_ago).await?;
    seen.until("the CronJob has had one Job, and knows of its end", |seen| {
        let (cron, mut jobs) = (seen.one::<CronJob>("default", "yearly")?, seen.all::<Job>());
        jobs.retain(|job| job["metadata"]["ownerReferences"][0]["name"] == "yearly");
        let status = &cron["status"];
        (jobs.len() == 1
            && status["lastSuccessfulTime"].is_string()
            && status["active"][0].is_null())
        .then_some(())
    })
    .await
}

/// Claims compete for as many volumes, all alike.
async fn volumes(seen: &Seen) -> anyhow::Result<()> {
    let names = Vec::from_iter((0..COUNT).map(|nth| format!("data-{nth}")));
    let (modes, size) = (["ReadWriteOnce"], json!({"storage": "1Gi"}));
    for name in &names {
        let spec = json!({"storageClassName": "static", "accessModes": modes, "resources": {"requests": size}});
        seen.create::<PersistentVolumeClaim>(object(name, &spec)).await?;
        let spec = json!({"storageClassName": "static", "accessModes": modes, "capacity": size, "hostPath": {"path": "/data"}});
        seen.create::<PersistentVolume>(json!({"metadata": {"name": name}, "spec": spec})).await?;
    }
    seen.until("each claim has a volume of its own", |seen| {
        names.iter().try_for_each(|name| {
            let claim = seen.one::<PersistentVolumeClaim>("default", name)?;
            let volume = seen.one::<PersistentVolume>("", claim["spec"]["volumeName"].as_str()?)?;
            let is_own = volume["spec"]["claimRef"]["uid"] == claim["metadata"]["uid"];
            (is_own && claim["status"]["phase"] == "Bound").then_some(())
        })
    })
    .await?;
    for name in &names {
        seen.client.delete::<PersistentVolumeClaim>("default", name, Delete::default()).await?;
    }
    seen.until("the claims are gone and their volumes released", |seen| {
        let mut volumes = seen.all::<PersistentVolume>();
        volumes.retain(|volume| volume["status"]["phase"] == "Released");
        (volumes.len() == COUNT && seen.all::<PersistentVolumeClaim>().is_empty()).then_some(())
    })
    .await
}

fn object(name: &str, spec: &Value) -> Value {
    json!({"metadata": {"name": name, "namespace": "default"}, "spec": spec})
}
