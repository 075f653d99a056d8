//! Controllers must account for pods created before a deletion, although they see each kind through
//! a separate watch (ADR 23).
//!
//! While the controller manager is paused, the test creates large pods and then deletes their small
//! owners and PVCs.
#![allow(clippy::disallowed_methods)] // Test code.

use anyhow::ensure;
use client::Client;
use client::client::{DeleteOptions, Object, Scope};
use futures::{StreamExt as _, TryStreamExt as _};
use integration_tests::host;
use integration_tests::host::Trial;
use integration_tests::processes::DaemonProcesses;
use k8s_openapi::api::core::v1::{ConfigMap, PersistentVolumeClaim, Pod, Secret, ServiceAccount};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};
use testkit::wait::eventually;

/// Each pod has its own owner and PVC. Half of the owners are deleted with `Orphan`, the rest with
/// `Foreground`.
const PODS: usize = 100;

/// Finalizers per pod. They overflow the buffers of both pod watches, so that other watches get
/// ahead.
const FINALIZERS: usize = 500;
const WRITES_MAX: usize = 16;

pub(crate) fn trials() -> Vec<Trial> {
    host::trials(vec![("root_controllers_see_pods_created_before_a_deletion", || {
        host::block_on(deletions_do_not_overtake_pods())
    })])
}

async fn deletions_do_not_overtake_pods() -> anyhow::Result<()> {
    let mut daemons = DaemonProcesses::prepare()?;
    daemons.start("store")?;
    daemons.start("apiserver")?;
    let controllers = daemons.start_as("controller-manager", "controller-manager", &[])?;
    let controllers = Pid::from_raw(controllers.try_into()?);
    let client = &daemons.client()?;
    eventually("an account", async || {
        Ok(client.get::<ServiceAccount>("default", "default").await?)
    })
    .await?;
    wait_for_controllers(client).await?;
    check_last_changes_authorization(client, &daemons.client_as("scheduler")?).await?;

    // Pause the controllers so that the creations and deletions queue up in their watches.
    kill(controllers, Signal::SIGSTOP)?;
    let creations = futures::stream::iter(0..PODS).map(|nth| create_pod(client, nth));
    creations.buffered(WRITES_MAX).try_collect::<()>().await?;
    let deleted =
        futures::stream::iter((0..PODS).rev()).map(|nth| delete_owner_and_claim(client, nth));
    deleted.buffered(WRITES_MAX).try_collect::<()>().await?;
    kill(controllers, Signal::SIGCONT)?;

    // Half of the pods are orphaned and half are terminating. All of them still protect their PVCs.
    let is_terminating = |pod: &&Pod| pod.metadata.deletion_timestamp.is_some();
    let pods = eventually("each pod is orphaned or deleted", async || {
        let pods = list_all::<Pod>(client).await?;
        ensure!(
            pods.iter().all(|pod| is_terminating(&pod) || pod.metadata.owner_references.is_none())
        );
        Ok(pods)
    });
    let terminating = pods.await?.iter().filter(is_terminating).count();
    wait_for_controllers(client).await?;
    let owners = eventually("the orphaning owners are deleted", async || {
        let owners = list_all::<ConfigMap>(client).await?.len();
        ensure!(owners <= PODS / 2, "{owners} owners");
        Ok(owners)
    });
    let owners = owners.await?;
    let claims = list_all::<PersistentVolumeClaim>(client).await?.len();
    ensure!(
        (terminating, owners, claims) == (PODS / 2, PODS / 2, PODS),
        "of {PODS} pods {terminating} are deleted, for {owners} their owners wait, {claims} have their claims"
    );
    Ok(())
}

/// A kind's last-changed revision is only disclosed to clients that may watch it.
async fn check_last_changes_authorization(
    admin: &Client,
    scheduler: &Client,
) -> anyhow::Result<()> {
    let written = create::<Secret>(admin, 0, json!({})).await?.metadata.resource_version;
    create::<ServiceAccount>(admin, 0, json!({})).await?;

    for (client, wanted) in [(admin, written), (scheduler, Some("0".to_owned()))] {
        let secrets =
            client.last_changes().await?.into_iter().find(|change| change.kind == "Secret");
        let changed = secrets.map(|change| change.changed.to_string());
        ensure!(changed == wanted, "Secrets changed at {changed:?}, not at {wanted:?}");
    }

    Ok(())
}

/// Waits until the controllers are active, by deleting an owner and a PVC that no pod uses.
async fn wait_for_controllers(client: &Client) -> anyhow::Result<()> {
    create_owner_and_claim(client, PODS).await?;
    delete_owner_and_claim(client, PODS).await?;

    let name = &format!("n{PODS}");
    eventually("the unused owner and PVC are deleted", async || {
        ensure!(client.get::<ConfigMap>("default", name).await.is_err());
        ensure!(client.get::<PersistentVolumeClaim>("default", name).await.is_err());
        Ok(())
    })
    .await
}

/// Creates a PVC and an owner ConfigMap.
async fn create_owner_and_claim(client: &Client, nth: usize) -> anyhow::Result<ConfigMap> {
    let spec =
        json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    create::<PersistentVolumeClaim>(client, nth, json!({"spec": spec})).await?;
    create(client, nth, json!({})).await
}

/// Deletes the owner and the PVC.
async fn delete_owner_and_claim(client: &Client, nth: usize) -> anyhow::Result<()> {
    let propagation = if nth.is_multiple_of(2) { "Orphan" } else { "Foreground" };
    let name = format!("n{nth}");
    let options = DeleteOptions { propagation, ..DeleteOptions::default() };
    client.delete::<ConfigMap>("default", &name, options).await?;
    Ok(client.delete::<PersistentVolumeClaim>("default", &name, DeleteOptions::default()).await?)
}

/// Creates a pod with its owner and PVC. Its node has no agent, so it never terminates.
async fn create_pod(client: &Client, nth: usize) -> anyhow::Result<()> {
    let owner = client::plan::controller_ref(&create_owner_and_claim(client, nth).await?);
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

async fn list_all<T: Object>(client: &Client) -> anyhow::Result<Vec<T>> {
    Ok(client.list(&Scope { labels: "test=order".into(), ..Scope::default() }).await?.0)
}
