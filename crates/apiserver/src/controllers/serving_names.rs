//! Records the names and addresses of all API servers in a ConfigMap.
//!
//! The CSR approver must not give a node a serving certificate for any of them. The `kubernetes`
//! Endpoints are not enough for that: they list one address per server, and only while it runs.
//!
//! Each key is the advertised address of a server, and its value lists the subject alternative
//! names of that server's certificate. An entry is removed when its host has left the store.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use apimachinery::value::Value;
use auth::serving_names::{CONFIG_MAP_NAME, CONFIG_MAP_NAMESPACE};
use collect_btree::CollectBTree as _;
use daemon::{Channel, Context};
use wire::etcdserverpb::MemberListRequest;
use wire::etcdserverpb::cluster_client::ClusterClient;

use crate::Config;
use crate::controllers::endpoint_reconciler;
use crate::controllers::own_objects::{
    ensure_exists, internal_request, internal_write_options, new_object,
};
use crate::registry::Registry;
use crate::registry::field_tracking::FieldTracking;
use crate::registry::update::UpdatedObject;

const SYNC_PERIOD: Duration = Duration::from_secs(10);
const MEMBER_LIST_TIMEOUT: Duration = Duration::from_secs(5);

type Entries = BTreeMap<String, String>;

/// The API servers as this one sees them.
#[derive(Debug)]
struct ControlPlane {
    own_address: IpAddr,
    own_names: Vec<String>,
    /// Addresses of the API servers that hold a lease.
    running: BTreeSet<IpAddr>,
    /// Addresses of the store's members. Empty if they are unknown.
    store_members: BTreeSet<IpAddr>,
}

/// Keeps the ConfigMap up to date until shutdown.
///
/// # Errors
///
/// Fails if the serving certificate cannot be read.
pub(crate) fn start(
    registry: &Arc<Registry>,
    config: &Config,
    own_address: IpAddr,
    store: Channel,
    ctx: &Context,
) -> anyhow::Result<()> {
    let Some(tls) = config.tls.server()? else { return Ok(()) };
    let certificate = auth::pki::der(&tls.cert).context("tls.cert: parse the certificate")?;
    let own_names = auth::previous_certificate::subject_alt_names(&certificate);
    let registry = registry.clone();

    ctx.tasks.spawn_loop("API server names", async move {
        loop {
            let leases = registry
                .storage
                .cache
                .resource(endpoint_reconciler::MASTER_LEASES_PREFIX)
                .list("", "");
            let control_plane = ControlPlane {
                own_address,
                own_names: own_names.clone(),
                running: leases.iter().filter_map(|(key, _)| key.parse().ok()).collect_set(),
                store_members: store_members(store.clone()).await,
            };

            if let Err(error) = sync(&registry, &control_plane).await {
                let error = format!("{error:#}");
                tracing::info!(error, "failed to record the API server's names, will retry");
            }
            tokio::time::sleep(SYNC_PERIOD).await;
        }
    });
    Ok(())
}

async fn store_members(store: Channel) -> BTreeSet<IpAddr> {
    let mut client = ClusterClient::new(store);
    let request = client.member_list(MemberListRequest { linearizable: true });
    let Ok(Ok(response)) = tokio::time::timeout(MEMBER_LIST_TIMEOUT, request).await else {
        return BTreeSet::new();
    };

    let address = |url: String| Some(url.split_once("://")?.1.parse::<SocketAddr>().ok()?.ip());
    let members = response.into_inner().members;
    members.into_iter().flat_map(|member| member.peer_ur_ls).filter_map(address).collect_set()
}

async fn sync(registry: &Arc<Registry>, control_plane: &ControlPlane) -> anyhow::Result<()> {
    let empty = new_object("v1", "ConfigMap", CONFIG_MAP_NAMESPACE, CONFIG_MAP_NAME);
    let request = internal_request(registry, &empty)?;
    let with_desired_entries = |stored: &Value| {
        let entries = stored["data"].members();
        let entries = entries.map(|(key, names)| (key.to_owned(), names.text().to_owned()));

        let mut object = stored.clone();
        object.remove("data");
        for (key, names) in control_plane.desired_entries(entries.collect_map()) {
            object.set_at(&["data", &key], names);
        }
        object
    };

    match registry
        .storage
        .resource_cache(&request.resource)
        .get(&request.key())
        .map(|entry| entry.parse())
    {
        None => ensure_exists(registry, with_desired_entries(&empty)).await,
        Some(stored) if with_desired_entries(&stored)["data"] == stored["data"] => Ok(()),
        Some(_) => {
            let change = |stored: Option<&Value>| {
                Ok(UpdatedObject::unconditional(with_desired_entries(
                    stored.ok_or_else(|| request.not_found())?,
                )))
            };

            let options = internal_write_options();
            let result = registry
                .guaranteed_update(&request, change, &FieldTracking::Update(&options), false)
                .await;

            result.map(drop).map_err(|error| anyhow::anyhow!("{error}"))
        }
    }
}

impl ControlPlane {
    fn desired_entries(&self, mut entries: Entries) -> Entries {
        // The membership of an external store says nothing about where API servers run.
        if self.store_members.contains(&self.own_address) {
            entries.retain(|key, _| !self.has_left(key));
            for member in &self.store_members {
                entries.entry(entry_key(*member)).or_insert_with(|| member.to_string());
            }
        }

        entries.insert(entry_key(self.own_address), self.own_names.join(","));
        entries
    }

    /// Returns whether the host with this key is neither a store member nor a running API server.
    /// Keys that are not a host's address, such as those added by an administrator, are always
    /// kept.
    fn has_left(&self, key: &str) -> bool {
        key.replace('_', ":").parse::<IpAddr>().is_ok_and(|address| {
            !address.is_loopback()
                && !address.is_unspecified()
                && !self.store_members.contains(&address)
                && !self.running.contains(&address)
        })
    }
}

/// ConfigMap keys cannot contain the colons of an IPv6 address.
fn entry_key(address: IpAddr) -> String {
    address.to_string().replace(':', "_")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys_after_sync(store_members: &[&str]) -> Vec<String> {
        let control_plane = ControlPlane {
            own_address: "10.0.0.1".parse().unwrap(),
            own_names: vec!["10.0.0.1".into()],
            running: BTreeSet::new(),
            store_members: store_members.iter().map(|ip| ip.parse().unwrap()).collect(),
        };
        let stored = ["10.0.0.2", "10.0.0.3", "vip"].map(|key| (key.to_owned(), String::new()));

        control_plane.desired_entries(stored.into()).into_keys().collect()
    }

    #[test]
    fn stopped_server_is_kept_until_its_host_leaves_the_store() {
        let keys = keys_after_sync(&["10.0.0.1", "10.0.0.2", "fd00::4"]);

        assert_eq!(keys, ["10.0.0.1", "10.0.0.2", "fd00__4", "vip"]);
    }

    #[test]
    fn unknown_or_external_store_membership_removes_nothing() {
        for members in [&[][..], &["192.0.2.1"]] {
            assert_eq!(keys_after_sync(members), ["10.0.0.1", "10.0.0.2", "10.0.0.3", "vip"]);
        }
    }
}
