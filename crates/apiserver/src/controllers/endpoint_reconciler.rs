//! The lease endpoint reconciler, which publishes the live API servers as the endpoints of the
//! `kubernetes` Service.
//!
//! Each server keeps a leased key under `/registry/masterleases/`, as upstream, and watches those
//! of the others. A server that crashes drops out when its lease expires, and one that shuts down
//! deletes its key.
//!
//! Upstream: `pkg/controlplane/reconcilers`.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use apimachinery::value::Value;
use collect_btree::CollectBTree as _;
use daemon::Context;
use tunnel::ServerId;

use crate::controllers::own_objects::{create_or_replace, new_object, parse_manifest};
use crate::egress::node_dialer::NodeDialer;
use crate::registry::Registry;
use crate::storage::cacher::WatchCache;
use crate::storage::etcd::Write;

/// The storage prefix of the lease keys.
pub(crate) const MASTER_LEASES_PREFIX: &str = "masterleases";

/// The TTL of a server's lease.
const LEASE_TTL_SECONDS: i64 = 15;
/// The interval at which the lease is renewed.
const RENEW_INTERVAL: Duration = Duration::from_secs(5);

/// Registers this server at `advertised` and publishes the endpoints before serving starts.
///
/// # Errors
///
/// Fails if the store rejects the writes.
pub(crate) async fn start(
    registry: &Arc<Registry>,
    advertised: SocketAddr,
    ctx: &Context,
) -> anyhow::Result<()> {
    if !is_published(advertised) {
        tracing::info!(%advertised, "the kubernetes Service has no endpoint: set `advertise`");
        return Ok(());
    }

    let reconciler = EndpointReconciler { registry: registry.clone(), advertised };
    reconciler.register().await?;
    reconciler
        .publish(&reconciler.live_servers().into_iter().chain([advertised.ip()]).collect_set())
        .await?;
    ctx.tasks.spawn_critical("endpoint reconciler", reconciler.run(ctx.clone()));

    Ok(())
}

/// Returns whether `advertised` becomes an endpoint, which it does only if pods can reach it.
fn is_published(advertised: SocketAddr) -> bool {
    !advertised.ip().is_loopback() && !advertised.ip().is_unspecified()
}

/// Returns the name by which nodes know this server.
pub(crate) fn server_id(advertised: SocketAddr) -> ServerId {
    if is_published(advertised) { advertised.to_string() } else { uuid::Uuid::new_v4().to_string() }
}

/// Keeps telling the nodes which servers need tunnels. All servers have the same `port`.
pub(crate) async fn announce_to_nodes(dialer: Arc<NodeDialer>, port: u16) {
    let mut changes = dialer.cache.resource(MASTER_LEASES_PREFIX).subscribe();
    loop {
        let servers = live_servers(&dialer.cache).into_iter();
        dialer.tunnels.set_servers(servers.map(|ip| server_id((ip, port).into())).collect_set());

        if changes.changed().await.is_err() {
            return;
        }
    }
}

/// Returns the addresses of all servers that hold a lease.
fn live_servers(cache: &WatchCache) -> BTreeSet<IpAddr> {
    let keys = cache.resource(MASTER_LEASES_PREFIX).list("", "");
    keys.iter().filter_map(|(key, _)| key.parse().ok()).collect_set()
}

/// Maintains this server's lease and the endpoints of the `kubernetes` Service.
#[derive(Debug, Clone)]
struct EndpointReconciler {
    registry: Arc<Registry>,
    advertised: SocketAddr,
}

impl EndpointReconciler {
    fn key(&self) -> bytes::Bytes {
        format!("/registry/{MASTER_LEASES_PREFIX}/{}", self.advertised.ip()).into()
    }

    /// Extends this server's lease, or registers again if that fails.
    async fn renew_lease(&self) -> anyhow::Result<()> {
        match self.registry.storage.etcd.keep_alive(&self.key()).await {
            Ok(true) => Ok(()),
            Ok(false) | Err(_) => self.register().await,
        }
    }

    /// Writes this server's key with a new lease.
    async fn register(&self) -> anyhow::Result<()> {
        let lease = self
            .registry
            .storage
            .etcd
            .grant_lease(LEASE_TTL_SECONDS)
            .await
            .context("failed to grant the API server lease")?;

        let mut value = new_object("v1", "Endpoints", "", &self.advertised.ip().to_string());
        value.set("subsets", subsets([self.advertised.ip()], self.advertised.port())?);

        let value = value.to_bytes().into();
        self.registry
            .storage
            .etcd
            .txn(&[], vec![Write::Put { key: self.key(), value, lease }])
            .await?;
        Ok(())
    }

    fn live_servers(&self) -> BTreeSet<IpAddr> {
        live_servers(&self.registry.storage.cache)
    }

    async fn run(self, ctx: Context) -> anyhow::Result<()> {
        let leases = self.registry.storage.cache.resource(MASTER_LEASES_PREFIX);
        let mut changes = leases.subscribe();
        let mut renewal = tokio::time::interval(RENEW_INTERVAL);
        let mut published = BTreeSet::new();

        loop {
            tokio::select! {
                () = ctx.shutdown.cancelled() => break,
                () = ctx.health.wait_until_draining() => break,
                _ = renewal.tick() => {
                    if let Err(error) = self.renew_lease().await {
                        tracing::info!(error = format!("{error:#}"), "failed to renew the API server lease");
                    }
                }
                changed = changes.changed() => changed.context("the watch cache stopped")?,
            }

            let servers = self.live_servers();

            // Do not publish while this server's own key is missing: it may not be cached yet, or
            // its lease expired during a store outage.
            if servers != published && servers.contains(&self.advertised.ip()) {
                match self.publish(&servers).await {
                    Ok(()) => published = servers,
                    Err(error) => {
                        tracing::info!(
                            error = format!("{error:#}"),
                            "failed to update the endpoints of the kubernetes Service"
                        );
                    }
                }
            }
        }

        // Pods move to the other servers while this one drains.
        self.deregister().await?;
        ctx.shutdown.cancelled().await;
        Ok(())
    }

    /// Removes this server from the endpoints on shutdown.
    async fn deregister(&self) -> anyhow::Result<()> {
        let mut servers = self.live_servers();
        servers.remove(&self.advertised.ip());

        // The last server keeps its endpoint, so that it is reachable as soon as it restarts.
        if servers.is_empty() {
            return Ok(());
        }

        let deleted =
            self.registry.storage.etcd.txn(&[], vec![Write::Delete { key: self.key() }]).await;
        let written = self.publish(&servers).await;
        if let Err(error) = deleted.map_err(anyhow::Error::from).and(written) {
            tracing::info!(
                error = format!("{error:#}"),
                "failed to remove this server from the endpoints of the kubernetes Service"
            );
        }

        Ok(())
    }

    /// Writes the Endpoints and EndpointSlice, which no other controller manages. All servers must
    /// use the same port, because the Service has only one.
    async fn publish(&self, servers: &BTreeSet<IpAddr>) -> anyhow::Result<()> {
        let port = self.advertised.port();
        let mut endpoints = new_object("v1", "Endpoints", "default", "kubernetes");
        let skip_mirror_label = "endpointslice.kubernetes.io/skip-mirror";
        endpoints.set_at(&["metadata", "labels", skip_mirror_label], "true");
        endpoints.set("subsets", subsets(servers.iter().copied(), port)?);
        create_or_replace(&self.registry, endpoints).await?;

        let mut slice = new_object("discovery.k8s.io/v1", "EndpointSlice", "default", "kubernetes");
        slice.set_at(&["metadata", "labels", "kubernetes.io/service-name"], "kubernetes");

        let is_v4 = self.advertised.is_ipv4();
        slice.set("addressType", if is_v4 { "IPv4" } else { "IPv6" });

        let same_family = servers.iter().filter(|ip| ip.is_ipv4() == is_v4);
        let endpoint = |ip| {
            parse_manifest(&format!(r#"{{"addresses":["{ip}"],"conditions":{{"ready":true}}}}"#))
        };
        slice.set("endpoints", same_family.map(endpoint).collect::<anyhow::Result<Vec<Value>>>()?);
        slice.set("ports", parse_manifest(&ports_json(port))?);

        create_or_replace(&self.registry, slice).await
    }
}

fn ports_json(port: u16) -> String {
    format!(r#"[{{"name":"https","port":{port},"protocol":"TCP"}}]"#)
}

fn subsets(servers: impl IntoIterator<Item = IpAddr>, port: u16) -> anyhow::Result<Value> {
    let addresses: Vec<String> =
        servers.into_iter().map(|ip| format!(r#"{{"ip":"{ip}"}}"#)).collect();
    parse_manifest(&format!(
        r#"[{{"addresses":[{}],"ports":{}}}]"#,
        addresses.join(","),
        ports_json(port)
    ))
}
