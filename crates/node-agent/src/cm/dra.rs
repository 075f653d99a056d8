//! Dynamic Resource Allocation (DRA). Registered drivers prepare a pod's ResourceClaims before it
//! starts, and unprepare them after the last pod that uses them has terminated.
//!
//! Results are checkpointed before they are used, so they survive a crash. The bookkeeping logic is
//! in `claim_info`, and driver registration in `plugin_manager`.
//!
//! Upstream: `pkg/kubelet/cm/dra`.

pub mod claim_info;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use client::Client;
use client::client::{Kind, Scope};
use collect_btree::CollectBTree as _;
use daemon::Context;
use daemon::keyed_limiter::{KeyedMutex, Permit};
use k8s_openapi::api::core::v1::{Container, Pod};
use k8s_openapi::api::resource::v1::{ResourceClaim, ResourceSlice};
use parking_lot::Mutex;
use tokio::net::UnixStream;
use tonic::body::Body;
use tonic::transport::Channel;
use tower::ServiceExt as _;
use tower::util::MapRequest;
use wire::dra as pb;
use wire::dra::dra_plugin_client::DraPluginClient;
use wire::registration::PluginInfo;

use crate::cm::checkpoint::{self, CheckpointError};
use crate::plugin_registration::PluginSocket;
use crate::pod::{namespace, uid};
use crate::runtime::{Error, unix_channel, with_timeout};
use claim_info::{ClaimError, ClaimInfoCache, ClaimRef, ClaimsByDriver, PreparedDevice};

const CHECKPOINT_FILE: &str = "resource_claims.json";

/// The timeout for driver calls, as upstream.
const CALL_TIMEOUT: Duration = Duration::from_secs(45);

/// How often the plugins' sockets are checked.
const CONNECTION_CHECK_INTERVAL: Duration = Duration::from_secs(5);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a driver may be absent before its ResourceSlices are deleted. This allows for a
/// restart.
const SLICE_WIPE_DELAY: Duration = Duration::from_secs(30);

/// The supported gRPC services, newest first.
const SERVICES: [&str; 2] = ["v1.DRAPlugin", "v1beta1.DRAPlugin"];

type RewriteRequest = fn(http::Request<Body>) -> http::Request<Body>;
type DriverClient = DraPluginClient<MapRequest<Channel, RewriteRequest>>;

/// Why a DRA plugin or a pod's ResourceClaims cannot be used. The messages match the kubelet's.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DraError {
    #[error(
        "invalid supported gRPC versions of DRA driver plugin {driver} at endpoint \
         {endpoint}: none of services supported by the plugin ({versions:?}) are supported by \
         the kubelet ({SERVICES:?})"
    )]
    UnsupportedVersions { driver: String, endpoint: String, versions: Vec<String> },
    #[error("endpoint {endpoint} already registered for DRA driver plugin {driver}")]
    AlreadyRegistered { driver: String, endpoint: String },
    #[error("DRA driver {0} is not registered")]
    NotRegistered(String),
    #[error("fetch ResourceClaim {name}: {source}")]
    FetchClaim { name: String, source: client::Error },
    #[error(transparent)]
    Claim(#[from] ClaimError),
    #[error("{call}: {source}")]
    Call { call: &'static str, source: Error },
    #[error("{call} returned result for unknown claim UID {uid}")]
    UnknownClaim { call: &'static str, uid: String },
    #[error("{call} failed for ResourceClaim {name}: {message}")]
    ClaimFailed { call: &'static str, name: String, message: String },
    #[error("{call} skipped {count} ResourceClaims")]
    ClaimsSkipped { call: &'static str, count: usize },
    #[error(transparent)]
    Checkpoint(#[from] CheckpointError),
}

/// A registered DRA plugin. A driver may have two during a rolling update.
#[derive(Clone, Debug)]
struct DraPlugin {
    driver: String,
    registration: PluginSocket,
    socket: PathBuf,
    service: &'static str,
    /// Whether the socket accepted a connection at the last check.
    is_reachable: bool,
}

/// Tracks the DRA plugins and prepared ResourceClaims on this node.
pub(crate) struct DraManager {
    client: Client,
    node: String,
    checkpoint_path: PathBuf,
    /// The plugins in order of registration.
    plugins: Mutex<Vec<DraPlugin>>,
    claim_cache: Mutex<ClaimInfoCache>,
    /// Serializes operations on each claim.
    claim_locks: KeyedMutex,
}

impl DraManager {
    /// Creates the manager and loads its checkpoint from `dir`.
    ///
    /// # Errors
    /// If the checkpoint cannot be read or parsed.
    pub(crate) fn open(dir: &Path, client: Client, node: &str) -> anyhow::Result<Self> {
        let checkpoint_path = dir.join(CHECKPOINT_FILE);
        let claim_cache = match std::fs::read(&checkpoint_path) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => ClaimInfoCache::new(),
            read => {
                let claim_cache = read.map_err(anyhow::Error::from);
                let claim_cache = claim_cache.and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
                claim_cache.with_context(|| {
                    format!(
                        "cannot read DRA checkpoint {}; drain the node and delete the file",
                        checkpoint_path.display()
                    )
                })?
            }
        };

        let plugins = Mutex::default();
        let claim_cache = Mutex::new(claim_cache);
        Ok(Self {
            client,
            node: node.to_owned(),
            checkpoint_path,
            plugins,
            claim_cache,
            claim_locks: KeyedMutex::default(),
        })
    }

    /// Registers a DRA plugin.
    pub(crate) fn register_plugin(
        &self,
        registration: &PluginSocket,
        info: &PluginInfo,
    ) -> Result<(), DraError> {
        let driver = &info.name;
        let versions = &info.supported_versions;
        let service = SERVICES.iter().find(|service| versions.iter().any(|v| v == **service));

        let service = *service.ok_or_else(|| DraError::UnsupportedVersions {
            driver: driver.clone(),
            endpoint: info.endpoint.clone(),
            versions: versions.clone(),
        })?;

        let socket = PathBuf::from(&info.endpoint);
        let mut plugins = self.plugins.lock();
        plugins.retain(|existing| existing.registration != *registration);

        if plugins.iter().any(|existing| existing.driver == *driver && existing.socket == socket) {
            return Err(DraError::AlreadyRegistered {
                driver: driver.clone(),
                endpoint: info.endpoint.clone(),
            });
        }

        let driver = driver.clone();
        let registration = registration.clone();
        plugins.push(DraPlugin { driver, registration, socket, service, is_reachable: true });
        Ok(())
    }

    /// Removes the plugin that registered through this socket.
    pub(crate) fn deregister_plugin(&self, registration: &PluginSocket) {
        self.plugins.lock().retain(|existing| existing.registration != *registration);
    }

    /// Returns a client for a driver, preferring its most recently registered reachable plugin.
    fn driver_client(&self, name: &str) -> Result<DriverClient, DraError> {
        let plugins = self.plugins.lock();
        let candidates = || plugins.iter().rev().filter(|plugin| plugin.driver == name);
        let plugin =
            candidates().find(|plugin| plugin.is_reachable).or_else(|| candidates().next());
        let plugin = plugin.ok_or_else(|| DraError::NotRegistered(name.to_owned()))?;
        let rewrite: RewriteRequest =
            if plugin.service == SERVICES[0] { |request| request } else { rewrite_to_v1beta1 };

        Ok(DraPluginClient::new(unix_channel(&plugin.socket).map_request(rewrite)))
    }

    /// Prepares the pod's claims so that its containers can start.
    ///
    /// # Errors
    /// If a claim or driver is missing, or a driver fails. The caller retries.
    pub(crate) async fn prepare_resources(&self, pod: &Pod) -> Result<(), DraError> {
        let mut claim_infos = ClaimInfoCache::new();

        // Validate everything before recording anything, so that the pod can be deleted even if its
        // driver never registers.
        for (name, origin) in claim_info::claim_names(pod)? {
            let claim = self.client.get::<ResourceClaim>(namespace(pod), &name).await;
            let claim =
                claim.map_err(|source| DraError::FetchClaim { name: name.clone(), source })?;
            let claim = claim_info::validate_claim(pod, &claim, origin)?;
            claim.drivers.keys().try_for_each(|driver| self.driver_client(driver).map(drop))?;
            claim_infos.insert(claim_info::cache_key(pod, &name), claim);
        }

        if claim_infos.is_empty() {
            return Ok(());
        }

        // Record the pod as a user of its claims before calling the drivers, so that a crash cannot
        // leak prepared devices.
        let keys: Vec<String> = claim_infos.keys().cloned().collect();
        let _guards = self.lock_claims(&keys).await;
        let batches = self.update_checkpoint(|claim_cache| {
            claim_info::add_pod(claim_cache, uid(pod), claim_infos)
        })?;
        // Call each driver once. Each result holds the claim's cache key, the driver name and the
        // devices.
        let mut prepared: Vec<(String, String, Vec<PreparedDevice>)> = Vec::new();

        for (driver, claims) in batches {
            const CALL: &str = "NodePrepareResources";
            let request = pb::NodePrepareResourcesRequest { claims: to_proto_claims(&claims) };
            let mut plugin = self.driver_client(&driver)?;
            let reply = plugin.node_prepare_resources(with_timeout(request, CALL_TIMEOUT));
            let reply = reply
                .await
                .map_err(|status| DraError::Call { call: CALL, source: status.into() })?;
            let mut reply = reply.into_inner().claims;

            check_results(CALL, &claims, reply.iter().map(|(uid, result)| (uid, &result.error)))?;

            for ClaimRef { key, uid } in claims {
                let devices = reply.remove(&uid).unwrap_or_default().devices.into_iter();
                let devices = devices.map(|device| PreparedDevice {
                    requests: device.request_names,
                    cdi: device.cdi_device_ids,
                    pool: device.pool_name,
                    name: device.device_name,
                });
                prepared.push((key, driver.clone(), devices.collect()));
            }
        }

        self.update_checkpoint(|claim_cache| {
            for (key, driver, devices) in prepared {
                if let Some(claim) = claim_cache.get_mut(&key) {
                    claim.drivers.insert(driver, devices);
                }
            }

            claim_cache
                .iter_mut()
                .filter(|(key, _)| keys.contains(key))
                .for_each(|(_, c)| c.prepared = true);

            Ok(())
        })
    }

    /// Returns the CDI device IDs for the claims that a container uses.
    ///
    /// # Errors
    /// If a claim is not prepared.
    pub(crate) fn cdi_devices(
        &self,
        pod: &Pod,
        container: &Container,
    ) -> Result<Vec<String>, DraError> {
        Ok(claim_info::container_cdi_devices(&self.claim_cache.lock(), pod, container)?)
    }

    /// Returns the prepared devices of a container.
    ///
    /// # Errors
    /// If a claim is not prepared.
    pub(crate) fn claimed_devices(
        &self,
        pod: &Pod,
        container: &Container,
    ) -> Result<Vec<claim_info::ClaimedDevice>, DraError> {
        Ok(claim_info::container_devices(&self.claim_cache.lock(), pod, container)?)
    }

    /// Returns the UIDs of the pods that hold claims.
    pub(crate) fn pod_uids(&self) -> BTreeSet<String> {
        self.claim_cache.lock().values().flat_map(|claim| claim.pods.iter().cloned()).collect_set()
    }

    /// Releases the claims of a terminated pod, unpreparing those that no other pod uses.
    ///
    /// # Errors
    /// If a driver is missing or fails. The pod then keeps its claims.
    pub(crate) async fn unprepare_resources(&self, pod_uid: &str) -> Result<(), DraError> {
        let keys: Vec<String> = {
            let claim_cache = self.claim_cache.lock();
            let pod_claims = claim_cache.iter().filter(|(_, claim)| claim.pods.contains(pod_uid));
            pod_claims.map(|(key, _)| key.clone()).collect()
        };

        if keys.is_empty() {
            return Ok(());
        }

        let _guards = self.lock_claims(&keys).await;
        let batches: ClaimsByDriver =
            claim_info::claims_to_unprepare(&self.claim_cache.lock(), pod_uid);

        for (driver, claims) in batches {
            const CALL: &str = "NodeUnprepareResources";
            let request = pb::NodeUnprepareResourcesRequest { claims: to_proto_claims(&claims) };
            let mut plugin = self.driver_client(&driver)?;
            let reply = plugin.node_unprepare_resources(with_timeout(request, CALL_TIMEOUT));
            let reply = reply
                .await
                .map_err(|status| DraError::Call { call: CALL, source: status.into() })?;
            let reply = reply.into_inner().claims;

            check_results(CALL, &claims, reply.iter().map(|(uid, result)| (uid, &result.error)))?;
        }

        self.update_checkpoint(|claim_cache| {
            claim_info::remove_pod(claim_cache, pod_uid);
            Ok(())
        })
    }

    /// Locks the given claims. `keys` must be sorted to avoid deadlocks.
    async fn lock_claims(&self, keys: &[String]) -> Vec<Permit> {
        let mut guards = Vec::new();
        for key in keys {
            guards.push(self.claim_locks.lock(key).await);
        }
        guards
    }

    /// Applies `change` to the claim cache, writing the checkpoint first.
    fn update_checkpoint<T>(
        &self,
        change: impl FnOnce(&mut ClaimInfoCache) -> Result<T, ClaimError>,
    ) -> Result<T, DraError> {
        let mut claim_cache = self.claim_cache.lock();
        let mut updated = claim_cache.clone();
        let result = change(&mut updated)?;

        if updated != *claim_cache {
            checkpoint::write(&self.checkpoint_path, &updated)?;
            *claim_cache = updated;
        }

        Ok(result)
    }

    /// Deletes the ResourceSlices of drivers that have left this node. Runs until shutdown.
    ///
    /// # Errors
    /// Never. The `Result` is required by the task supervisor.
    pub(crate) async fn run(self: Arc<Self>, ctx: Context) -> anyhow::Result<()> {
        let started_at = ctx.clock.monotonic();
        let mut last_seen: BTreeMap<String, Duration> = BTreeMap::new();
        let mut previous_drivers: Option<BTreeSet<String>> = None;

        loop {
            tokio::select! {
                () = ctx.shutdown.cancelled() => return Ok(()),
                () = tokio::time::sleep(CONNECTION_CHECK_INTERVAL) => {}
            }

            self.check_connections().await;
            let now = ctx.clock.monotonic();
            let plugins = self.plugins.lock().clone();
            let reachable = plugins.into_iter().filter(|plugin| plugin.is_reachable);
            last_seen.extend(reachable.map(|plugin| (plugin.driver, now)));
            last_seen.retain(|_, seen_at| now.saturating_sub(*seen_at) < SLICE_WIPE_DELAY);

            let present: BTreeSet<String> = last_seen.keys().cloned().collect_set();
            let driver_left = previous_drivers
                .as_ref()
                .is_none_or(|previous_drivers| !previous_drivers.is_subset(&present));

            // Give drivers that predate this process time to register again.
            if now.saturating_sub(started_at) < SLICE_WIPE_DELAY {
                continue;
            }

            if driver_left && let Err(error) = self.wipe_resource_slices(&present).await {
                tracing::info!(%error, "failed to delete ResourceSlices of absent drivers");
                continue;
            }

            previous_drivers = Some(present);
        }
    }

    /// Checks which plugins are reachable. A killed plugin leaves its sockets behind.
    async fn check_connections(&self) {
        let plugins = self.plugins.lock().clone();
        let probes = plugins.into_iter().map(|plugin| async move {
            let connect =
                tokio::time::timeout(CONNECT_TIMEOUT, UnixStream::connect(&plugin.socket));
            (plugin.registration, matches!(connect.await, Ok(Ok(_))))
        });

        let reachable: BTreeMap<PluginSocket, bool> =
            futures::future::join_all(probes).await.into_iter().collect_map();
        for plugin in self.plugins.lock().iter_mut() {
            plugin.is_reachable =
                reachable.get(&plugin.registration).copied().unwrap_or(plugin.is_reachable);
        }
    }

    /// Deletes this node's ResourceSlices, except those of the `present` drivers.
    async fn wipe_resource_slices(&self, present: &BTreeSet<String>) -> Result<(), client::Error> {
        let mut fields = format!("spec.nodeName={}", self.node);
        present.iter().for_each(|driver| fields.push_str(&format!(",spec.driver!={driver}")));

        let scope = Scope { fields, ..Scope::default() };
        let deleted =
            self.client.delete_collection_raw(&Kind::of::<ResourceSlice>(), &scope).await?;

        if deleted > 0 {
            tracing::info!(slices = deleted, "deleted ResourceSlices of absent drivers");
        }

        Ok(())
    }
}

/// Rewrites a request to use the v1beta1 service.
fn rewrite_to_v1beta1(mut request: http::Request<Body>) -> http::Request<Body> {
    let path = request.uri().to_string().replace(".dra.v1.", ".dra.v1beta1.");
    if let Ok(uri) = path.parse() {
        *request.uri_mut() = uri;
    }
    request
}

fn to_proto_claims(requested: &[ClaimRef]) -> Vec<pb::Claim> {
    let claims = requested.iter().map(|ClaimRef { key, uid }| {
        let (namespace, name) = key.split_once('/').unwrap_or_default();
        pb::Claim { namespace: namespace.to_owned(), uid: uid.clone(), name: name.to_owned() }
    });
    claims.collect()
}

/// Checks that the driver returned a successful result for every requested claim.
fn check_results<'a>(
    call: &'static str,
    claims: &[ClaimRef],
    results: impl ExactSizeIterator<Item = (&'a String, &'a String)>,
) -> Result<(), DraError> {
    let missing = claims.len().saturating_sub(results.len());
    for (uid, error) in results {
        let Some(ClaimRef { key, .. }) = claims.iter().find(|claim| claim.uid == *uid) else {
            return Err(DraError::UnknownClaim { call, uid: uid.clone() });
        };

        if !error.is_empty() {
            let name = key.rsplit('/').next().unwrap_or_default();
            return Err(DraError::ClaimFailed {
                call,
                name: name.to_owned(),
                message: error.clone(),
            });
        }
    }

    if missing > 0 { Err(DraError::ClaimsSkipped { call, count: missing }) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_claim_needs_successful_result() {
        let claims = [("ns/a", "1"), ("ns/b", "2")]
            .map(|(key, uid)| ClaimRef { key: key.to_owned(), uid: uid.to_owned() });
        let check_with = |results: &[(&str, &str)]| {
            let results: Vec<(String, String)> =
                results.iter().map(|(uid, error)| ((*uid).into(), (*error).into())).collect();
            check_results("Call", &claims, results.iter().map(|(uid, error)| (uid, error)))
                .map_err(|error| error.to_string())
        };
        assert_eq!(check_with(&[("1", ""), ("2", "")]), Ok(()));
        assert_eq!(check_with(&[("1", "")]).unwrap_err(), "Call skipped 1 ResourceClaims");

        let failed = check_with(&[("1", ""), ("2", "no toys")]).unwrap_err();
        assert_eq!(failed, "Call failed for ResourceClaim b: no toys");
        assert!(check_with(&[("3", "")]).unwrap_err().ends_with("unknown claim UID 3"));
    }

    #[test]
    fn request_path_is_rewritten_for_v1beta1() {
        let request = http::Request::builder()
            .uri("http://x/k8s.io.kubelet.pkg.apis.dra.v1.DRAPlugin/NodePrepareResources");
        let request = rewrite_to_v1beta1(request.body(Body::empty()).unwrap());
        let path = "/k8s.io.kubelet.pkg.apis.dra.v1beta1.DRAPlugin/NodePrepareResources";
        assert_eq!(request.uri().path(), path);
    }
}
