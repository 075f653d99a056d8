//! Waits for the objects that controllers create in a new cluster, so that a test needs no retries.

use std::time::Duration;

use client::Client;
use client::client::{Object, Scope};
use daemon::Backoff;
use daemon::net::http_client::HttpEndpoint;
use k8s_openapi::api::core::v1::{ConfigMap, Namespace, Node, ServiceAccount};
use k8s_openapi::api::rbac::v1::ClusterRole;
use k8s_openapi::api::storage::v1::StorageClass;

use crate::control_plane::{ControlPlane, NODE_PREFIX};

const MIN_POLL_INTERVAL: Duration = Duration::from_millis(2);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(20);
const HEALTH_CHECK_TIMEOUT: Duration = Duration::from_secs(30);

/// Polls until `is_done` returns true or fails. The caller sets the deadline.
pub(crate) async fn poll(
    condition: &str,
    mut is_done: impl AsyncFnMut() -> anyhow::Result<bool>,
) -> anyhow::Result<()> {
    tracing::info!(condition, "waiting");

    let mut backoff = Backoff::new(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL);
    while !is_done().await? {
        tokio::time::sleep(backoff.delay()).await;
    }

    Ok(())
}

/// Waits until pods can be created and scheduled, and the default roles and discovery are complete.
pub(crate) async fn wait_for_cluster(cluster: &ControlPlane, nodes: usize) -> anyhow::Result<()> {
    let client = &cluster.client;
    wait_for_namespaces(client).await?;
    wait_for_object::<StorageClass>(client, "", "local-path", |_| true).await?;

    // A new node has the not-ready taint until the node lifecycle controller sees that it is Ready.
    let is_usable = |node: Node| {
        let spec = node.spec.unwrap_or_default();
        spec.pod_cidr.is_some() && spec.taints.unwrap_or_default().is_empty()
    };
    for index in 0..nodes {
        wait_for_object(client, "", &format!("{NODE_PREFIX}{index}"), is_usable).await?;
    }

    // Rules are aggregated into `view`, from there into `edit`, and from there into `admin`.
    poll("aggregated ClusterRoles", async || {
        let view = client.get::<ClusterRole>("", "view").await?.rules.unwrap_or_default();
        let admin = client.get::<ClusterRole>("", "admin").await?.rules.unwrap_or_default();
        Ok(!view.is_empty() && view.iter().all(|rule| admin.contains(rule)))
    })
    .await?;

    let url = format!("{}/readyz", cluster.url);
    let tls = cluster.tls.as_ref();
    let endpoint = HttpEndpoint { url: &url, dialer: None, tls, insecure_skip_verify: false };
    poll("/readyz", async || {
        let response = endpoint.request(http::Method::GET, &[], Vec::new(), HEALTH_CHECK_TIMEOUT);
        let (status, _) = response.await?;
        Ok(status.is_success())
    })
    .await
}

/// Waits until every namespace has its default ServiceAccount and CA bundle.
pub(crate) async fn wait_for_namespaces(client: &Client) -> anyhow::Result<()> {
    let (namespaces, _) = client.list::<Namespace>(&Scope::default()).await?;
    for name in namespaces.into_iter().filter_map(|namespace| namespace.metadata.name) {
        wait_for_object::<ServiceAccount>(client, &name, "default", |_| true).await?;
        wait_for_object::<ConfigMap>(client, &name, "kube-root-ca.crt", |_| true).await?;
    }

    Ok(())
}

async fn wait_for_object<T: Object>(
    client: &Client,
    namespace: &str,
    name: &str,
    is_ready: fn(T) -> bool,
) -> anyhow::Result<()> {
    let condition = format!("{} {}", T::KIND, client::Key::new(namespace, name));
    poll(&condition, async || match client.get::<T>(namespace, name).await {
        Ok(object) => Ok(is_ready(object)),
        Err(error) if error.is_not_found() => Ok(false),
        Err(error) => Err(error.into()),
    })
    .await
}
