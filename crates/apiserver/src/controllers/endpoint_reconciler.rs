//! Which API servers there are. Each keeps a key in the store under a lease, and those that are there are the endpoints of the
//! `kubernetes` Service.
//!
//! The keys lie where upstream's servers have theirs. All servers watch them, so that one that was killed is gone from the
//! endpoints when its lease ends, and one that stops takes its key with it.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use apimachinery::value::Value;
use daemon::Context;

use crate::controllers::bootstrap::{head, parse, replace};
use crate::registry::Api;
use crate::storage::etcd::Write;

/// Where the keys are in the cache.
pub(crate) const SHELF: &str = "masterleases";
/// How long a server counts as there after its last sign of life, and how often it gives one.
const LIFE_S: i64 = 15;
const RENEWAL: Duration = Duration::from_secs(5);

/// Announces the server at `own`, and writes the endpoints before anybody is served.
///
/// # Errors
/// When the store does not take it.
pub(crate) async fn start(api: &Arc<Api>, own: SocketAddr, ctx: &Context) -> anyhow::Result<()> {
    if own.ip().is_loopback() || own.ip().is_unspecified() {
        // Nothing but this machine reaches us, so there is nothing to tell pods.
        tracing::info!(%own, "the kubernetes Service has no endpoint: set `advertise`");
        return Ok(());
    }
    let presence = Presence { api: api.clone(), own };
    presence.renew().await?;
    presence.publish(&presence.others().into_iter().chain([own.ip()]).collect()).await?;
    ctx.tasks.part("presence", presence.keep(ctx.clone()));
    Ok(())
}

/// One server among others.
#[derive(Debug, Clone)]
struct Presence {
    api: Arc<Api>,
    own: SocketAddr,
}

impl Presence {
    fn key(&self) -> bytes::Bytes {
        format!("/registry/{SHELF}/{}", self.own.ip()).into()
    }

    async fn renew(&self) -> anyhow::Result<()> {
        let lease = self.api.etcd.grant(LIFE_S).await.context("lease")?;
        let mut value = head("v1", "Endpoints", "", &self.own.ip().to_string());
        value.set("subsets", subsets([self.own.ip()], self.own.port())?);
        let value = value.to_bytes().into();
        self.api.etcd.txn(&[], vec![Write::Put { key: self.key(), value, lease }]).await?;
        Ok(())
    }

    /// The servers that give signs of life.
    fn others(&self) -> BTreeSet<IpAddr> {
        let keys = self.api.cache.shelf(SHELF).list("", "");
        keys.iter().filter_map(|(key, _)| key.parse().ok()).collect()
    }

    async fn keep(self, ctx: Context) -> anyhow::Result<()> {
        let shelf = self.api.cache.shelf(SHELF);
        let mut changes = shelf.follow();
        let mut renewal = tokio::time::interval(RENEWAL);
        let mut published = BTreeSet::new();
        loop {
            tokio::select! {
                () = ctx.shutdown.cancelled() => break,
                _ = renewal.tick() => {
                    if let Err(error) = self.renew().await {
                        tracing::info!(error = format!("{error:#}"), "no sign of life given");
                    }
                }
                changed = changes.changed() => changed.context("the cache is gone")?,
            }
            let servers = self.others();
            // Not while our own key is on its way, or its lease was lost with the store's connection.
            if servers != published && servers.contains(&self.own.ip()) {
                match self.publish(&servers).await {
                    Ok(()) => published = servers,
                    Err(error) => {
                        tracing::info!(error = format!("{error:#}"), "endpoints not written");
                    }
                }
            }
        }
        self.leave().await
    }

    /// Takes us out, so that nobody is sent here any more.
    async fn leave(&self) -> anyhow::Result<()> {
        let mut servers = self.others();
        servers.remove(&self.own.ip());
        // The last one leaves the address: whoever starts here again is found there.
        if servers.is_empty() {
            return Ok(());
        }
        let gone = self.api.etcd.txn(&[], vec![Write::Delete { key: self.key() }]).await;
        let written = self.publish(&servers).await;
        if let Err(error) = gone.map_err(anyhow::Error::from).and(written) {
            tracing::info!(error = format!("{error:#}"), "could not take our leave");
        }
        Ok(())
    }

    /// Writes the Endpoints and EndpointSlice, which no controller keeps. Servers share one port, as the Service has one.
    async fn publish(&self, servers: &BTreeSet<IpAddr>) -> anyhow::Result<()> {
        let port = self.own.port();
        let mut endpoints = head("v1", "Endpoints", "default", "kubernetes");
        let unmirrored = "endpointslice.kubernetes.io/skip-mirror";
        endpoints.set_at(&["metadata", "labels", unmirrored], "true");
        endpoints.set("subsets", subsets(servers.iter().copied(), port)?);
        replace(&self.api, endpoints).await?;
        let mut slice = head("discovery.k8s.io/v1", "EndpointSlice", "default", "kubernetes");
        slice.set_at(&["metadata", "labels", "kubernetes.io/service-name"], "kubernetes");
        let is_v4 = self.own.is_ipv4();
        slice.set("addressType", if is_v4 { "IPv4" } else { "IPv6" });
        let same = servers.iter().filter(|ip| ip.is_ipv4() == is_v4);
        let each =
            |ip| parse(&format!(r#"{{"addresses":["{ip}"],"conditions":{{"ready":true}}}}"#));
        slice.set("endpoints", same.map(each).collect::<anyhow::Result<Vec<Value>>>()?);
        slice.set("ports", parse(&ports(port))?);
        replace(&self.api, slice).await
    }
}

fn ports(port: u16) -> String {
    format!(r#"[{{"name":"https","port":{port},"protocol":"TCP"}}]"#)
}

fn subsets(servers: impl IntoIterator<Item = IpAddr>, port: u16) -> anyhow::Result<Value> {
    let addresses: Vec<String> =
        servers.into_iter().map(|ip| format!(r#"{{"ip":"{ip}"}}"#)).collect();
    parse(&format!(r#"[{{"addresses":[{}],"ports":{}}}]"#, addresses.join(","), ports(port)))
}
