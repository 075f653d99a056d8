//! Storage drivers (CSI) that have registered with this node, and what the cluster is told of them, in the node's CSINode.
//!
//! How they register is in `plugins`, what they do for pods in `volumes::csi`.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use client::{Client, Error, Patch};
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::storage::v1::CSINode;
use nix::mount::{MsFlags, mount};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::{Notify, OwnedMutexGuard};
use tonic::{Request, Status};
use wire::csi as pb;
use wire::csi::node_client::NodeClient;
use wire::registration::PluginInfo;

use crate::plugin_manager::{ANSWER_TIMEOUT, Door};
use crate::runtime;

/// Where everybody looks for the kubelet's directory.
const KUBELET_DIR: &str = "/var/lib/kubelet";
/// As long as upstream waits for a driver.
const CALL_TIMEOUT: Duration = Duration::from_secs(120);

/// A driver that has registered.
#[derive(Clone, Debug, Default)]
pub(crate) struct Driver {
    socket: PathBuf,
    abilities: BTreeSet<i32>,
    info: pb::NodeGetInfoResponse,
}

impl Driver {
    /// Calls to its part of the node.
    pub(crate) fn node(&self) -> NodeClient<tonic::transport::Channel> {
        NodeClient::new(crate::runtime::channel(&self.socket))
    }

    /// Whether it can do something.
    pub(crate) fn can(&self, ability: pb::node_service_capability::rpc::Type) -> bool {
        self.abilities.contains(&ability.into())
    }
}

/// The storage drivers of this node.
#[derive(Debug, Default)]
pub struct Drivers {
    /// The kubelet's directory.
    own: PathBuf,
    /// What drivers call it.
    told: PathBuf,
    /// By name.
    known: Mutex<BTreeMap<String, (Door, Driver)>>,
    /// Held while the cluster is told: an older list must not be written after a newer one.
    telling: tokio::sync::Mutex<()>,
    /// Who is at work on a volume; by the volume's name.
    turns: Turns,
    /// Other volumes are in use than before.
    pub(crate) changed: Notify,
    /// A plugin has joined, for volumes or devices.
    pub(crate) joined: Notify,
}

/// Who is at work on something, by its name.
#[derive(Debug, Default)]
pub(crate) struct Turns(Mutex<HashMap<String, Arc<tokio::sync::Mutex<()>>>>);

impl Turns {
    /// Waits until nobody else is at work on it.
    pub(crate) async fn take(&self, name: &str) -> OwnedMutexGuard<()> {
        let turn = {
            let mut turns = self.0.lock();
            turns.retain(|_, turn| Arc::strong_count(turn) > 1);
            turns.entry(name.to_owned()).or_default().clone()
        };
        turn.lock_owned().await
    }
}

/// A call to a driver that does not wait for ever.
pub(crate) fn timed<T>(message: T) -> Request<T> {
    runtime::timed(message, CALL_TIMEOUT)
}

impl Drivers {
    /// Drivers that register below `dir`, which becomes the machine's `/var/lib/kubelet` unless there is another.
    #[must_use]
    pub fn new(dir: &Path) -> Self {
        Self { own: dir.to_owned(), told: known_as(dir), ..Self::default() }
    }

    /// A path of ours as drivers see it.
    pub(crate) fn told(&self, path: &Path) -> String {
        let rest = path.strip_prefix(&self.own);
        rest.map_or_else(|_| path.to_owned(), |rest| self.told.join(rest)).display().to_string()
    }

    /// Where a volume is kept for all pods of the node.
    pub(crate) fn staging(&self, driver: &str, digest: &str) -> PathBuf {
        self.own.join("plugins/kubernetes.io/csi").join(driver).join(digest).join("globalmount")
    }

    /// Below which volumes are kept that are devices.
    pub(crate) fn devices(&self) -> PathBuf {
        self.own.join("plugins/kubernetes.io/csi/volumeDevices")
    }

    /// The driver called `name`.
    pub(crate) fn get(&self, name: &str) -> Result<Driver, String> {
        let known = self.known.lock().get(name).map(|(_, driver)| driver.clone());
        known.ok_or_else(|| {
            format!("driver name {name} not found in the list of registered CSI drivers")
        })
    }

    /// Waits until nobody else is at work on a volume.
    pub(crate) async fn turn(&self, volume: &str) -> OwnedMutexGuard<()> {
        self.turns.take(volume).await
    }

    /// Asks a driver that registers what it is, and remembers it.
    pub(crate) async fn join(&self, door: &Door, info: &PluginInfo) -> Result<(), String> {
        let driver = describe(info).await.map_err(|status| status.message().to_owned())?;
        self.known.lock().insert(info.name.clone(), (door.clone(), driver));
        Ok(())
    }

    /// Forgets the driver that registered at a door; whether there was one.
    pub(crate) fn leave(&self, door: &Door) -> bool {
        let mut known = self.known.lock();
        let before = known.len();
        known.retain(|_, (own, _)| own != door);
        known.len() < before
    }

    /// Tells the cluster which drivers there are, and where the node is in their eyes.
    pub(crate) async fn publish(&self, client: &Client, node: &str) -> Result<(), Error> {
        let _turn = self.telling.lock().await;
        let known: Vec<(String, pb::NodeGetInfoResponse)> = {
            let known = self.known.lock();
            known.iter().map(|(name, (_, driver))| (name.clone(), driver.info.clone())).collect()
        };
        let places = known.iter().filter_map(|(_, info)| info.accessible_topology.as_ref());
        let labels: BTreeMap<&String, &String> = places.flat_map(|place| &place.segments).collect();
        if !labels.is_empty() {
            let change = json!({"metadata": {"labels": labels}});
            client.patch::<Node>("", node, "", Patch::Merge(change)).await?;
        }
        let drivers: Vec<Value> = known.iter().map(|(name, info)| entry(name, info)).collect();
        let spec = json!({"drivers": drivers});
        let change = Patch::Merge(json!({"spec": spec}));
        match client.patch::<CSINode>("", node, "", change).await {
            Err(error) if error.is_not_found() => {}
            other => return other.map(drop),
        }
        let owner = client.get::<Node>("", node).await?;
        let owner = json!({
            "apiVersion": "v1", "kind": "Node", "name": node, "uid": owner.metadata.uid,
        });
        let own = json!({"metadata": {"name": node, "ownerReferences": [owner]}, "spec": spec});
        let own: CSINode =
            serde_json::from_value(own).map_err(|error| Error::Codec(error.to_string()))?;
        client.create(&own).await.map(drop)
    }
}

/// A driver as a CSINode lists it.
fn entry(name: &str, info: &pb::NodeGetInfoResponse) -> Value {
    let segments = info.accessible_topology.iter().flat_map(|place| place.segments.keys());
    let keys: BTreeSet<&String> = segments.collect();
    let mut entry = json!({"name": name, "nodeID": info.node_id, "topologyKeys": keys});
    if info.max_volumes_per_node > 0 {
        entry["allocatable"] = json!({"count": info.max_volumes_per_node});
    }
    entry
}

/// What drivers call our directory: they are told to look below `/var/lib/kubelet`, which leads here where nothing else is.
fn known_as(own: &Path) -> PathBuf {
    let usual = Path::new(KUBELET_DIR);
    match fs::read_link(usual) {
        Ok(to) if to == own => return usual.to_owned(),
        // What a cluster has left that is no more.
        Ok(to) if !to.exists() => drop(fs::remove_file(usual)),
        _ => {}
    }
    if symlink(own, usual).is_ok() { usual.to_owned() } else { own.to_owned() }
}

/// Puts our directory on a shared mount, as the kubelet does: only so do the mounts of a driver's container reach other pods. systemd
/// has done that for the whole machine; other inits have not.
pub(crate) fn share(own: &Path) -> io::Result<()> {
    let own = own.canonicalize()?;
    let table = fs::read_to_string("/proc/self/mountinfo")?;
    let mounts = table.lines().filter_map(|line| {
        let point = line.split(' ').nth(4)?.replace("\\040", " ");
        Some((PathBuf::from(point), line.contains(" shared:")))
    });
    let above = mounts.clone().filter(|(point, _)| own.starts_with(point));
    let Some((point, false)) = above.max_by_key(|(point, _)| point.as_os_str().len()) else {
        return Ok(());
    };
    let none = None::<&str>;
    if point != own {
        if mounts.clone().any(|(point, _)| point.starts_with(&own)) {
            return Err(io::Error::other("it would hide the mounts of running pods"));
        }
        mount(Some(&own), &own, none, MsFlags::MS_BIND, none)?;
    }
    Ok(mount(none, &own, none, MsFlags::MS_SHARED, none)?)
}

/// Removes the bind mount that [`share`] created, if there is one and nothing is mounted inside it.
pub(crate) fn unshare(own: &Path) -> io::Result<()> {
    let Ok(own) = own.canonicalize() else {
        return Ok(());
    };

    let mounts = daemon::mounts::MountTable::read()?;
    if mounts.is_bound_to_itself(&own) && mounts.at_or_below(&own).all(|point| point == own) {
        nix::mount::umount2(&own, nix::mount::MntFlags::MNT_DETACH)?;
    }
    Ok(())
}

/// Undoes what [`Drivers::new`] did outside of our directory.
///
/// # Errors
/// When the link cannot be removed.
pub(crate) fn purge(own: &Path) -> io::Result<()> {
    if fs::read_link(KUBELET_DIR).is_ok_and(|to| to == own) {
        fs::remove_file(KUBELET_DIR)
    } else {
        Ok(())
    }
}

async fn describe(info: &PluginInfo) -> Result<Driver, Status> {
    let mut driver = Driver { socket: PathBuf::from(&info.endpoint), ..Driver::default() };
    let mut node = driver.node();
    driver.info = node
        .node_get_info(runtime::timed(pb::NodeGetInfoRequest {}, ANSWER_TIMEOUT))
        .await?
        .into_inner();
    let asked = runtime::timed(pb::NodeGetCapabilitiesRequest {}, ANSWER_TIMEOUT);
    let abilities = node.node_get_capabilities(asked).await?.into_inner().capabilities;
    let kinds = abilities.into_iter().filter_map(|ability| ability.r#type);
    driver.abilities =
        kinds.map(|pb::node_service_capability::Type::Rpc(ability)| ability.r#type).collect();
    Ok(driver)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drivers_are_listed_with_their_places_and_limits() {
        let segments = HashMap::from([("z/zone".to_owned(), "a".to_owned())]);
        let info = pb::NodeGetInfoResponse {
            node_id: "id".into(),
            max_volumes_per_node: 0,
            accessible_topology: Some(pb::Topology { segments }),
        };
        let plain = json!({"name": "d", "nodeID": "id", "topologyKeys": ["z/zone"]});
        assert_eq!(entry("d", &info), plain);
        let few = pb::NodeGetInfoResponse { max_volumes_per_node: 5, ..info };
        assert_eq!(entry("d", &few)["allocatable"]["count"], 5);
    }

    #[test]
    fn drivers_see_our_paths_below_their_own_directory() {
        let drivers =
            Drivers { own: "/data/node".into(), told: KUBELET_DIR.into(), ..Drivers::default() };
        assert_eq!(drivers.told(Path::new("/data/node/pods/u")), "/var/lib/kubelet/pods/u");
        assert_eq!(drivers.told(Path::new("/elsewhere")), "/elsewhere");
    }

    #[tokio::test]
    async fn one_at_a_time_works_on_a_volume() {
        let drivers = Drivers::default();
        let first = drivers.turn("v").await;
        drop(drivers.turn("w").await);
        let second = drivers.turn("v");
        tokio::pin!(second);
        assert!(futures::poll!(second.as_mut()).is_pending());
        drop(first);
        second.await;
    }
}
