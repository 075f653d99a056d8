//! A worker joins again: after its certificates expired, after it was removed or purged, and after
//! a restore.

use anyhow::{Context as _, ensure};
use auth::cert_dir::write_pair;
use auth::pki::Subject;
use client::client::DeleteOptions;
use integration_tests::{Cluster, host};
use k8s_openapi::api::core::v1::{Node, Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use testkit::wait::eventually;

use super::{JoinedHost, NEAR, add_host, join_command};
use crate::chaos::disk_full;

const EXPIRED_DAYS: i64 = 400;

pub(super) async fn worker() -> anyhow::Result<()> {
    let host = add_host(NEAR)?;
    let cluster = Cluster::with_node()?;
    cluster.run_cli(&["up", "--detach", "--no-node"])?;
    let admin = cluster.client()?;
    let command = join_command(&cluster)?;
    let mut join: Vec<&str> = command.split_whitespace().skip(1).collect();
    join.extend(["--detach", "--node-name", "kubernetes"]);

    // The name is reserved for the API server, so the serving certificate has only the address.
    let worker = JoinedHost::new("kubernetes", host, &command)?;
    let pki = worker.dir.path().join("pki");
    disk_full::wait_for_renewal(&pki.join("node-serving.crt")).await?;
    eventually("the worker's DNS server publishes its Service", async || {
        admin.get::<Service>("kube-system", "kube-dns").await?;
        Ok(admin.get::<EndpointSlice>("kube-system", "kube-dns").await?)
    })
    .await?;

    // The Node stays Ready for a while after the kill, so only the old key lets the worker in.
    worker.kill()?;
    let subject = Subject::client("system:node:kubernetes", Some("system:nodes"));
    let expired =
        disk_full::backdated_certificate(&cluster.dir().join("pki"), &subject, EXPIRED_DAYS)?;
    write_pair(&pki, "node", &expired)?;
    write_pair(&pki, "node-serving", &expired)?;
    expect_error(worker.ironclad(&["join", "--detach"]), "ironclad token create")?;
    worker.ironclad(&join)?;
    disk_full::wait_for_renewal(&pki.join("node.crt")).await?;
    disk_full::wait_for_renewal(&pki.join("node-serving.crt")).await?;

    // A removal is recorded even if the drain does not finish.
    worker.kill()?;
    let unmanaged: Pod = serde_json::from_value(serde_json::json!({
        "metadata": {"namespace": "default", "name": "unmanaged"},
        "spec": {"nodeName": "kubernetes", "containers": [{"name": "c", "image": "unused"}]},
    }))?;
    admin.create(&unmanaged).await?;
    expect_error(cluster.run_cli(&["node", "delete", "kubernetes"]), "has no controller")?;
    ensure!(admin.get::<kinds::Host>("", "kubernetes").await?.spec.removed);

    let immediately = DeleteOptions { grace_period_seconds: Some(0), ..DeleteOptions::default() };
    admin.delete::<Pod>("default", "unmanaged", immediately).await?;

    // A removed worker needs a token too, although its certificate is valid.
    cluster.run_cli(&["node", "delete", "kubernetes", "--force"])?;
    let node = integration_tests::channel(&format!("https://{}", cluster.address()), &pki, "node")?;
    let registration = serde_json::from_str(r#"{"metadata": {"name": "kubernetes"}}"#)?;
    let registered = client::Client::new(node, "test").create::<Node>(&registration).await;
    expect_error(registered.map(|_| String::new()).map_err(Into::into), "was removed")?;
    let mut with_expired_token = join.to_vec();
    let token_index = join.iter().position(|word| *word == "--token").context("no token")? + 1;
    with_expired_token[token_index] = "abcdef.0123456789abcdef";
    expect_error(worker.ironclad(&with_expired_token), "needs a valid token")?;
    worker.ironclad(&join)?;

    // A purged worker has lost its key, so its Node must be deleted before it can rejoin.
    worker.ironclad(&["down", "--purge"])?;
    expect_error(worker.ironclad(&join), "kubectl delete node kubernetes")?;
    admin.delete::<Node>("", "kubernetes", DeleteOptions::default()).await?;
    worker.ironclad(&join).map(drop)
}

fn expect_error(result: anyhow::Result<String>, advice: &str) -> anyhow::Result<()> {
    let error = format!("{:#}", result.err().context("it succeeded")?);
    ensure!(error.contains(advice), "{error}");
    Ok(())
}

/// The store is replaced by a file copy from before the worker joined. The worker keeps running, and
/// registers again once its Host is back.
pub(super) async fn worker_newer_than_a_restored_store() -> anyhow::Result<()> {
    let network = add_host(NEAR)?;
    let cluster = Cluster::with_node()?.with_args(&["--node-ip", "10.78.0.1"]);
    let store = cluster.dir().join("store");
    let copy = tempfile::tempdir()?;

    cluster.up()?;
    cluster.run_cli(&["down"])?;
    host::output("cp", &["-a", &store.to_string_lossy(), &copy.path().to_string_lossy()])?;
    cluster.up()?;
    let _worker = JoinedHost::new("near", network, &join_command(&cluster)?)?;
    let joined = cluster.client()?.get::<kinds::Host>("", "near").await?.spec;

    cluster.run_cli(&["down"])?;
    std::fs::remove_dir_all(&store)?;
    std::fs::rename(copy.path().join("store"), &store)?;
    cluster.up()?;
    cluster.client()?.create(&kinds::Host::new("near", joined)).await?;

    super::wait_for_ready_nodes(&cluster.watcher().await?, &["n1", "near"]).await
}
