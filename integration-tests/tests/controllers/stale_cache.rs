//! What was written before a deletion counts for it, though controllers hear of two kinds by two watches (ADR 23).
//!
//! While the controllers are stopped, large pods are made, and then the small things that they depend on are deleted.
#![allow(clippy::disallowed_methods)] // a test as a whole

use anyhow::ensure;
use client::Client;
use client::client::{Delete, Object, Scope};
use futures::{StreamExt as _, TryStreamExt as _};
use integration_tests::host;
use integration_tests::processes::Apart;
use integration_tests::store_cluster::soon;
use k8s_openapi::api::core::v1::{ConfigMap, PersistentVolumeClaim, Pod, Secret, ServiceAccount};
use libtest_mimic::Trial;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};

/// Each has an owner and a claim of its own. The owners of every second one leave orphans, the others wait in the foreground.
const PODS: usize = 100;
/// Both watches of pods carry these: many times what the buffers on the way hold, so that other watches overtake.
const FINALIZERS: usize = 500;
const WRITES_MAX: usize = 16;

pub(crate) fn trials() -> Vec<Trial> {
    host::trials(vec![("root_deletions_do_not_overtake_the_pods_before_them", || {
        host::block_on(overtake())
    })])
}

async fn overtake() -> anyhow::Result<()> {
    let mut apart = Apart::prepare()?;
    apart.start("store")?;
    apart.start("apiserver")?;
    let controllers = apart.start_as("controller-manager", "controller-manager", &[])?;
    let (controllers, client) = (Pid::from_raw(controllers.try_into()?), &apart.client()?);
    soon("an account", async || Ok(client.get::<ServiceAccount>("default", "default").await?))
        .await?;
    settled(client).await?;
    told(client, &apart.client_of("scheduler")?).await?;

    kill(controllers, Signal::SIGSTOP)?;
    let made = futures::stream::iter(0..PODS).map(|nth| pod(client, nth));
    made.buffered(WRITES_MAX).try_collect::<()>().await?;
    let deleted = futures::stream::iter((0..PODS).rev()).map(|nth| undermine(client, nth));
    deleted.buffered(WRITES_MAX).try_collect::<()>().await?;
    kill(controllers, Signal::SIGCONT)?;

    let is_leaving = |pod: &&Pod| pod.metadata.deletion_timestamp.is_some();
    let pods = soon("each pod is let go or deleted", async || {
        let pods = all::<Pod>(client).await?;
        ensure!(pods.iter().all(|pod| is_leaving(&pod) || pod.metadata.owner_references.is_none()));
        Ok(pods)
    });
    let leaving = pods.await?.iter().filter(is_leaving).count();
    settled(client).await?;
    let owners = soon("those who leave orphans are gone", async || {
        let owners = all::<ConfigMap>(client).await?.len();
        ensure!(owners <= PODS / 2, "{owners} owners");
        Ok(owners)
    });
    let (owners, claims) = (owners.await?, all::<PersistentVolumeClaim>(client).await?.len());
    ensure!(
        (leaving, owners, claims) == (PODS / 2, PODS / 2, PODS),
        "of {PODS} pods {leaving} are deleted, for {owners} their owners wait, {claims} have their claims"
    );
    Ok(())
}

/// When a kind last changed is told to those who may watch it.
async fn told(admin: &Client, scheduler: &Client) -> anyhow::Result<()> {
    let written = create::<Secret>(admin, 0, json!({})).await?.metadata.resource_version;
    create::<ServiceAccount>(admin, 0, json!({})).await?;
    for (client, wanted) in [(admin, written), (scheduler, Some("0".to_owned()))] {
        let secrets = client.last_changes().await?.into_iter().find(|it| it.kind == "Secret");
        let changed = secrets.map(|it| it.changed.to_string());
        ensure!(changed == wanted, "Secrets changed at {changed:?}, not at {wanted:?}");
    }
    Ok(())
}

/// Waits until an owner and a claim without a pod can go.
async fn settled(client: &Client) -> anyhow::Result<()> {
    footing(client, PODS).await?;
    undermine(client, PODS).await?;
    let name = &format!("n{PODS}");
    soon("what has no pod goes", async || {
        ensure!(client.get::<ConfigMap>("default", name).await.is_err());
        ensure!(client.get::<PersistentVolumeClaim>("default", name).await.is_err());
        Ok(())
    })
    .await
}

/// Makes a claim and an owner.
async fn footing(client: &Client, nth: usize) -> anyhow::Result<ConfigMap> {
    let spec =
        json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    create::<PersistentVolumeClaim>(client, nth, json!({"spec": spec})).await?;
    create(client, nth, json!({})).await
}

/// Deletes both.
async fn undermine(client: &Client, nth: usize) -> anyhow::Result<()> {
    let propagation = if nth.is_multiple_of(2) { "Orphan" } else { "Foreground" };
    let (name, how) = (format!("n{nth}"), Delete { propagation, ..Delete::default() });
    client.delete::<ConfigMap>("default", &name, how).await?;
    Ok(client.delete::<PersistentVolumeClaim>("default", &name, Delete::default()).await?)
}

/// Makes a pod on its footing. It is on a node without an agent, and so never ends.
async fn pod(client: &Client, nth: usize) -> anyhow::Result<()> {
    let owner = client::plan::controlled_by(&footing(client, nth).await?);
    let finalizers: Vec<String> =
        (0..FINALIZERS).map(|nth| format!("{nth:a>200}.test/held")).collect();
    let claim = json!({"name": "data", "persistentVolumeClaim": {"claimName": owner.name}});
    let pod = json!({
        "metadata": {"ownerReferences": [owner], "finalizers": finalizers},
        "spec": {"nodeName": "elsewhere", "containers": [{"name": "c", "image": "one"}], "volumes": [claim]},
    });
    create::<Pod>(client, nth, pod).await.map(drop)
}

async fn create<T: Object>(client: &Client, nth: usize, mut object: Value) -> anyhow::Result<T> {
    object["metadata"]["name"] = json!(format!("n{nth}"));
    object["metadata"]["namespace"] = json!("default");
    object["metadata"]["labels"] = json!({"test": "order"});
    Ok(client.create(&serde_json::from_value(object)?).await?)
}

async fn all<T: Object>(client: &Client) -> anyhow::Result<Vec<T>> {
    Ok(client.list(&Scope { labels: "test=order".into(), ..Scope::default() }).await?.0)
}
