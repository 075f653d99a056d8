//! The registry of CSI drivers on this node, and the CSINode object that publishes them.
//!
//! Registration is handled by `plugin_manager`, and volume operations by `volumes::csi`.
//!
//! Upstream: `pkg/volume/csi/nodeinfomanager`.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use client::{Client, Error, Patch};
use collect_btree::CollectBTree as _;
use daemon::keyed_limiter::{KeyedMutex, Permit};
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::storage::v1::CSINode;
use nix::mount::{MsFlags, mount};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::Notify;
use tonic::{Request, Status};
use wire::csi as pb;
use wire::csi::node_client::NodeClient;
use wire::registration::PluginInfo;

use crate::plugin_registration::{PluginSocket, REGISTRATION_TIMEOUT};
use crate::runtime;
use crate::volumes::error::VolumeError;

/// The kubelet root directory that driver manifests expect.
const KUBELET_DIR: &str = "/var/lib/kubelet";

/// The timeout for driver calls, as upstream.
const CALL_TIMEOUT: Duration = Duration::from_secs(120);

/// A registered CSI driver.
#[derive(Clone, Debug, Default)]
pub(crate) struct CsiDriver {
    socket: PathBuf,
    capabilities: BTreeSet<i32>,
    info: pb::NodeGetInfoResponse,
}

impl CsiDriver {
    /// Returns a client for the driver's Node service.
    pub(crate) fn node_client(&self) -> NodeClient<tonic::transport::Channel> {
        NodeClient::new(crate::runtime::unix_channel(&self.socket))
    }

    /// Returns whether the driver has a node capability.
    pub(crate) fn has_capability(
        &self,
        capability: pb::node_service_capability::rpc::Type,
    ) -> bool {
        self.capabilities.contains(&capability.into())
    }
}

/// The CSI drivers registered on this node.
#[derive(Debug, Default)]
pub struct CsiDriverRegistry {
    /// The agent's data directory.
    data_dir: PathBuf,
    /// The same directory as drivers see it, normally `/var/lib/kubelet`.
    kubelet_dir: PathBuf,
    /// The drivers by name.
    drivers_by_name: Mutex<BTreeMap<String, (PluginSocket, CsiDriver)>>,
    /// Held while updating the CSINode, so that an older list cannot overwrite a newer one.
    publish_lock: tokio::sync::Mutex<()>,
    /// Serializes operations on each volume, by volume name.
    volume_locks: KeyedMutex,
    /// Signals that the set of volumes in use changed.
    pub(crate) volumes_changed: Notify,
    /// Signals that a CSI or DRA plugin has registered, or that a local volume has become usable.
    pub(crate) plugin_registered: Notify,
}

/// Wraps a message in a request with the CSI call timeout.
pub(crate) fn with_csi_timeout<T>(message: T) -> Request<T> {
    runtime::with_timeout(message, CALL_TIMEOUT)
}

impl CsiDriverRegistry {
    /// Creates a registry for the data directory `dir`, and links `/var/lib/kubelet` to it unless
    /// that path exists.
    #[must_use]
    pub fn new(dir: &Path) -> Self {
        Self { data_dir: dir.to_owned(), kubelet_dir: link_kubelet_dir(dir), ..Self::default() }
    }

    /// Translates a path in the data directory to the path that `driver` uses.
    ///
    /// A driver that registers a socket in the data directory was configured for that directory,
    /// usually because another cluster owned `/var/lib/kubelet`. It keeps these paths when
    /// `/var/lib/kubelet` becomes free: its container does not mount that path, and CSI requires
    /// the same path for publishing and unpublishing.
    pub(crate) fn driver_path(&self, driver: &CsiDriver, path: &Path) -> String {
        if driver.socket.starts_with(&self.data_dir) {
            return path.display().to_string();
        }

        let rest = path.strip_prefix(&self.data_dir);
        rest.map_or_else(|_| path.to_owned(), |rest| self.kubelet_dir.join(rest))
            .display()
            .to_string()
    }

    /// Returns the staging path of a volume, which all pods on the node share.
    pub(crate) fn staging_path(&self, driver: &str, digest: &str) -> PathBuf {
        self.data_dir
            .join("plugins/kubernetes.io/csi")
            .join(driver)
            .join(digest)
            .join("globalmount")
    }

    /// Returns the directory for raw block volumes.
    pub(crate) fn block_devices_dir(&self) -> PathBuf {
        self.data_dir.join("plugins/kubernetes.io/csi/volumeDevices")
    }

    /// Returns the driver named `name`.
    pub(crate) fn get(&self, name: &str) -> Result<CsiDriver, VolumeError> {
        let drivers_by_name =
            self.drivers_by_name.lock().get(name).map(|(_, driver)| driver.clone());
        drivers_by_name.ok_or_else(|| VolumeError::DriverNotFound(name.to_owned()))
    }

    /// Locks a volume against concurrent operations.
    pub(crate) async fn lock_volume(&self, volume: &str) -> Permit {
        self.volume_locks.lock(volume).await
    }

    /// Registers a driver after querying its node information and capabilities.
    pub(crate) async fn register(
        &self,
        registration: &PluginSocket,
        info: &PluginInfo,
    ) -> Result<(), Status> {
        let driver = query_driver(info).await?;
        self.drivers_by_name.lock().insert(info.name.clone(), (registration.clone(), driver));
        Ok(())
    }

    /// Asks a driver again how many volumes the node can take. Returns whether that has changed.
    pub(crate) async fn refresh_volume_limit(&self, name: &str) -> Result<bool, Status> {
        let Ok(driver) = self.get(name) else { return Ok(false) };
        let request = runtime::with_timeout(pb::NodeGetInfoRequest {}, REGISTRATION_TIMEOUT);
        let limit =
            driver.node_client().node_get_info(request).await?.into_inner().max_volumes_per_node;

        if let Some((_, driver)) = self.drivers_by_name.lock().get_mut(name) {
            driver.info.max_volumes_per_node = limit;
        }
        Ok(limit != driver.info.max_volumes_per_node)
    }

    /// Registers the built-in driver, which needs no registration socket.
    pub(crate) async fn register_built_in(&self, socket: PathBuf) -> Result<(), Status> {
        let info = PluginInfo {
            name: client::local_volumes::DRIVER.to_owned(),
            endpoint: socket.display().to_string(),
            ..PluginInfo::default()
        };
        self.register(&PluginSocket { path: socket, modified: std::time::UNIX_EPOCH }, &info).await
    }

    /// Removes the driver that registered through this socket. Returns whether there was one.
    pub(crate) fn deregister(&self, registration: &PluginSocket) -> bool {
        let mut drivers_by_name = self.drivers_by_name.lock();
        let count_before = drivers_by_name.len();
        drivers_by_name.retain(|_, (registered, _)| registered != registration);
        drivers_by_name.len() < count_before
    }

    /// Publishes the drivers in the CSINode, and their topology as node labels.
    pub(crate) async fn publish(&self, client: &Client, node: &str) -> Result<(), Error> {
        let _guard = self.publish_lock.lock().await;
        let drivers_by_name: Vec<(String, pb::NodeGetInfoResponse)> = {
            let drivers_by_name = self.drivers_by_name.lock();
            drivers_by_name
                .iter()
                .map(|(name, (_, driver))| (name.clone(), driver.info.clone()))
                .collect()
        };

        let topologies =
            drivers_by_name.iter().filter_map(|(_, info)| info.accessible_topology.as_ref());
        let mut labels: BTreeMap<&String, &String> =
            topologies.flat_map(|topology| &topology.segments).collect_map();

        // The Node has this label from its registration.
        labels.retain(|name, _| *name != client::local_volumes::HOSTNAME_LABEL);

        if !labels.is_empty() {
            let patch = json!({"metadata": {"labels": labels}});
            client.patch::<Node>("", node, Patch::Merge(patch)).await?;
        }

        let drivers: Vec<Value> =
            drivers_by_name.iter().map(|(name, info)| csi_node_entry(name, info)).collect();
        let spec = json!({"drivers": drivers});
        let patch = Patch::Merge(json!({"spec": spec}));

        match client.patch::<CSINode>("", node, patch).await {
            Err(error) if error.is_not_found() => {}
            other => return other.map(drop),
        }

        let owner = client.get::<Node>("", node).await?;
        let owner = json!({
            "apiVersion": "v1", "kind": "Node", "name": node, "uid": owner.metadata.uid,
        });
        let csi_node =
            json!({"metadata": {"name": node, "ownerReferences": [owner]}, "spec": spec});
        let csi_node: CSINode =
            client::json::from_value(csi_node).map_err(|error| Error::Codec(error.to_string()))?;

        client.create(&csi_node).await.map(drop)
    }
}

/// Returns the CSINode entry for a driver.
fn csi_node_entry(name: &str, info: &pb::NodeGetInfoResponse) -> Value {
    let segments = info.accessible_topology.iter().flat_map(|topology| topology.segments.keys());
    let keys: BTreeSet<&String> = segments.collect_set();
    let mut entry = json!({"name": name, "nodeID": info.node_id, "topologyKeys": keys});

    if info.max_volumes_per_node > 0 {
        entry["allocatable"] = json!({"count": info.max_volumes_per_node});
    }

    entry
}

/// Returns the path by which drivers know the data directory. They expect `/var/lib/kubelet`, so
/// that is symlinked to it if the path is free.
fn link_kubelet_dir(data_dir: &Path) -> PathBuf {
    let kubelet_dir = Path::new(KUBELET_DIR);
    match fs::read_link(kubelet_dir) {
        Ok(target) if target == data_dir => return kubelet_dir.to_owned(),
        // Remove a dangling link left by a deleted cluster.
        Ok(target) if !target.exists() => drop(fs::remove_file(kubelet_dir)),
        _ => {}
    }

    if symlink(data_dir, kubelet_dir).is_ok() {
        kubelet_dir.to_owned()
    } else {
        data_dir.to_owned()
    }
}

/// Makes the data directory a shared mount, as the kubelet does, so that mounts made in a driver's
/// container propagate to other pods. systemd does this for the whole host, but other init systems
/// do not.
pub(crate) fn make_shared(data_dir: &Path) -> io::Result<()> {
    let data_dir = data_dir.canonicalize()?;
    let mounts = daemon::mounts::MountTable::read()?;

    // Find the mount that contains the data directory. There is nothing to do if it is already
    // shared.
    let Some(containing) = mounts.containing(&data_dir).filter(|mount| !mount.is_shared) else {
        return Ok(());
    };

    let none = None::<&str>;
    if containing.mount_point != data_dir {
        if mounts.at_or_below(&data_dir).next().is_some() {
            return Err(io::Error::other("a bind mount would hide the mounts of running pods"));
        }
        mount(Some(&data_dir), &data_dir, none, MsFlags::MS_BIND, none)?;
    }

    Ok(mount(none, &data_dir, none, MsFlags::MS_SHARED, none)?)
}

/// Removes the bind mount that `make_shared` created, if there is one and nothing is mounted inside
/// it.
pub(crate) fn remove_shared_mount(data_dir: &Path) -> io::Result<()> {
    let Ok(data_dir) = data_dir.canonicalize() else {
        return Ok(());
    };

    let mounts = daemon::mounts::MountTable::read()?;
    if mounts.is_bound_to_itself(&data_dir)
        && mounts.at_or_below(&data_dir).all(|point| point == data_dir)
    {
        nix::mount::umount2(&data_dir, nix::mount::MntFlags::MNT_DETACH)?;
    }
    Ok(())
}

/// Removes the `/var/lib/kubelet` symlink if it points to the data directory.
///
/// # Errors
/// If the link cannot be removed.
pub(crate) fn remove_kubelet_dir_link(data_dir: &Path) -> io::Result<()> {
    if fs::read_link(KUBELET_DIR).is_ok_and(|target| target == data_dir) {
        fs::remove_file(KUBELET_DIR)
    } else {
        Ok(())
    }
}

/// Calls `NodeGetInfo` and `NodeGetCapabilities` on a driver that is registering.
async fn query_driver(info: &PluginInfo) -> Result<CsiDriver, Status> {
    let mut driver = CsiDriver { socket: PathBuf::from(&info.endpoint), ..CsiDriver::default() };
    let mut node = driver.node_client();
    driver.info = node
        .node_get_info(runtime::with_timeout(pb::NodeGetInfoRequest {}, REGISTRATION_TIMEOUT))
        .await?
        .into_inner();

    let request = runtime::with_timeout(pb::NodeGetCapabilitiesRequest {}, REGISTRATION_TIMEOUT);
    let capabilities = node.node_get_capabilities(request).await?.into_inner().capabilities;
    let kinds = capabilities.into_iter().filter_map(|capability| capability.r#type);
    driver.capabilities = kinds
        .map(|pb::node_service_capability::Type::Rpc(capability)| capability.r#type)
        .collect_set();

    Ok(driver)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::HashMap;

    #[test]
    fn csi_node_entry_has_topology_keys_and_volume_limit() {
        let segments = HashMap::from([("z/zone".to_owned(), "a".to_owned())]);
        let info = pb::NodeGetInfoResponse {
            node_id: "id".into(),
            max_volumes_per_node: 0,
            accessible_topology: Some(pb::Topology { segments }),
        };

        let expected = json!({"name": "d", "nodeID": "id", "topologyKeys": ["z/zone"]});
        assert_eq!(csi_node_entry("d", &info), expected);

        let limited = pb::NodeGetInfoResponse { max_volumes_per_node: 5, ..info };
        assert_eq!(csi_node_entry("d", &limited)["allocatable"]["count"], 5);
    }

    #[test]
    fn paths_follow_the_directory_of_the_driver_socket() {
        let drivers = CsiDriverRegistry {
            data_dir: "/data/node".into(),
            kubelet_dir: KUBELET_DIR.into(),
            ..CsiDriverRegistry::default()
        };

        for (socket, path, expected) in [
            ("/var/lib/kubelet/plugins/d/csi.sock", "/data/node/pods/u", "/var/lib/kubelet/pods/u"),
            ("/var/lib/kubelet/plugins/d/csi.sock", "/elsewhere", "/elsewhere"),
            ("/data/node/plugins/d/csi.sock", "/data/node/pods/u", "/data/node/pods/u"),
            ("/run/d/csi.sock", "/data/node/pods/u", "/var/lib/kubelet/pods/u"),
        ] {
            let driver = CsiDriver { socket: socket.into(), ..CsiDriver::default() };
            assert_eq!(drivers.driver_path(&driver, Path::new(path)), expected, "{socket}");
        }
    }

    #[tokio::test]
    async fn volume_lock_is_exclusive_per_volume() {
        let drivers = CsiDriverRegistry::default();
        let first = drivers.lock_volume("v").await;
        drop(drivers.lock_volume("w").await);

        let second = drivers.lock_volume("v");
        tokio::pin!(second);
        assert!(futures::poll!(second.as_mut()).is_pending());
        drop(first);
        second.await;
    }
}
