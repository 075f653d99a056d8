//! A storage driver of the test's own (CSI) on a real node: what it mounts is there for pods, and gone after them, though the node is
//! killed in between.
#![allow(clippy::disallowed_methods)] // a test as a whole, which measures itself

mod controller;

use std::collections::{BTreeMap, HashMap};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use client::Patch;
use client::client::{Delete, Scope};
use integration_tests::{Cluster, Seen, host};
use k8s_openapi::api::core::v1::{Node as ApiNode, PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::storage::v1::{CSIDriver, CSINode, VolumeAttachment};
use libtest_mimic::Trial;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use parking_lot::Mutex;
use serde_json::{Value, json};
use testkit::registrar::Registrar;
use tokio::net::UnixListener;
use tokio::task::JoinHandle;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::{Request, Response, Status};
use wire::csi::controller_server::ControllerServer;
use wire::csi::identity_server::IdentityServer;
use wire::csi::node_server::{Node, NodeServer};
use wire::csi::{self as pb, node_service_capability as ability};

const DRIVER: &str = "disks.example.com";
const UNIQUE: &str = "kubernetes.io/csi/disks.example.com^disk-1";
const PATIENCE: Duration = Duration::from_secs(20);

pub(crate) fn trials() -> Vec<Trial> {
    host::trials(vec![(
        "root_node_mounts_what_storage_drivers_offer",
        || host::block_on(drivers()),
    )])
}

/// A driver whose disks are directories. It knows what it has mounted, and why.
#[derive(Clone)]
struct Disks {
    disks: PathBuf,
    socket: PathBuf,
    /// What it was told about each mount, by path.
    mounts: Arc<Mutex<BTreeMap<PathBuf, HashMap<String, String>>>>,
    /// Which disks have grown on this node, and to how many bytes.
    grown: Arc<Mutex<Vec<(String, i64)>>>,
}

impl Disks {
    /// Serves all that a driver has to at `path`.
    fn serve(
        &self,
        path: &Path,
    ) -> anyhow::Result<JoinHandle<Result<(), tonic::transport::Error>>> {
        let incoming = UnixListenerStream::new(UnixListener::bind(path)?);
        let mut server = tonic::transport::Server::builder();
        let server = server
            .add_service(IdentityServer::new(self.clone()))
            .add_service(ControllerServer::new(self.clone()))
            .add_service(NodeServer::new(self.clone()))
            .add_service(Registrar::service("CSIPlugin", DRIVER, "1.0.0", &self.socket));
        Ok(tokio::spawn(server.serve_with_incoming(incoming)))
    }

    fn put(&self, from: &Path, to: &str, told: HashMap<String, String>) -> Result<(), Status> {
        let to = PathBuf::from(to);
        let there = self.mounts.lock().contains_key(&to);
        if !there {
            if from.is_dir() {
                fs::create_dir_all(&to)?;
            } else {
                fs::write(&to, "")?;
            }
            mount(Some(from), &to, None::<&str>, MsFlags::MS_BIND, None::<&str>).map_err(failed)?;
        }
        self.mounts.lock().insert(to, told);
        Ok(())
    }

    fn take(&self, from: &str) -> Result<(), Status> {
        if self.mounts.lock().remove(Path::new(from)).is_some() {
            umount2(from, MntFlags::MNT_DETACH).map_err(failed)?;
            if Path::new(from).is_file() {
                fs::remove_file(from)?;
            }
        }
        Ok(())
    }
}

fn is_block(capability: Option<&pb::VolumeCapability>) -> bool {
    let kind = capability.and_then(|capability| capability.access_type.as_ref());
    matches!(kind, Some(pb::volume_capability::AccessType::Block(_)))
}

fn failed(error: nix::errno::Errno) -> Status {
    Status::internal(error.to_string())
}

#[tonic::async_trait]
impl Node for Disks {
    async fn node_stage_volume(
        &self,
        request: Request<pb::NodeStageVolumeRequest>,
    ) -> Result<Response<pb::NodeStageVolumeResponse>, Status> {
        let asked = request.into_inner();
        if is_block(asked.volume_capability.as_ref()) {
            return Ok(Response::new(pb::NodeStageVolumeResponse {}));
        }
        let disk = self.disks.join(&asked.volume_id);
        self.put(&disk, &asked.staging_target_path, asked.publish_context)?;
        Ok(Response::new(pb::NodeStageVolumeResponse {}))
    }

    async fn node_unstage_volume(
        &self,
        request: Request<pb::NodeUnstageVolumeRequest>,
    ) -> Result<Response<pb::NodeUnstageVolumeResponse>, Status> {
        self.take(&request.into_inner().staging_target_path)?;
        Ok(Response::new(pb::NodeUnstageVolumeResponse {}))
    }

    async fn node_publish_volume(
        &self,
        request: Request<pb::NodePublishVolumeRequest>,
    ) -> Result<Response<pb::NodePublishVolumeResponse>, Status> {
        let asked = request.into_inner();
        // What a pod describes itself is never staged.
        let from = if is_block(asked.volume_capability.as_ref()) {
            self.disks.join(&asked.volume_id)
        } else if asked.staging_target_path.is_empty() {
            self.disks.join("disk-1")
        } else {
            PathBuf::from(&asked.staging_target_path)
        };
        self.put(&from, &asked.target_path, asked.volume_context)?;
        Ok(Response::new(pb::NodePublishVolumeResponse {}))
    }

    async fn node_unpublish_volume(
        &self,
        request: Request<pb::NodeUnpublishVolumeRequest>,
    ) -> Result<Response<pb::NodeUnpublishVolumeResponse>, Status> {
        self.take(&request.into_inner().target_path)?;
        Ok(Response::new(pb::NodeUnpublishVolumeResponse {}))
    }

    async fn node_expand_volume(
        &self,
        request: Request<pb::NodeExpandVolumeRequest>,
    ) -> Result<Response<pb::NodeExpandVolumeResponse>, Status> {
        let asked = request.into_inner();
        if !self.mounts.lock().contains_key(Path::new(&asked.volume_path)) {
            return Err(Status::not_found(asked.volume_path));
        }
        let capacity_bytes = asked.capacity_range.map_or(0, |range| range.required_bytes);
        self.grown.lock().push((asked.volume_id, capacity_bytes));
        Ok(Response::new(pb::NodeExpandVolumeResponse { capacity_bytes }))
    }

    async fn node_get_capabilities(
        &self,
        _: Request<pb::NodeGetCapabilitiesRequest>,
    ) -> Result<Response<pb::NodeGetCapabilitiesResponse>, Status> {
        let can = |what: ability::rpc::Type| {
            let rpc = ability::Rpc { r#type: what.into() };
            pb::NodeServiceCapability { r#type: Some(ability::Type::Rpc(rpc)) }
        };
        let capabilities =
            [ability::rpc::Type::StageUnstageVolume, ability::rpc::Type::ExpandVolume].map(can);
        Ok(Response::new(pb::NodeGetCapabilitiesResponse { capabilities: capabilities.into() }))
    }

    async fn node_get_info(
        &self,
        _: Request<pb::NodeGetInfoRequest>,
    ) -> Result<Response<pb::NodeGetInfoResponse>, Status> {
        let segments = HashMap::from([("disks.example.com/rack".to_owned(), "r1".to_owned())]);
        Ok(Response::new(pb::NodeGetInfoResponse {
            node_id: "here".into(),
            max_volumes_per_node: 3,
            accessible_topology: Some(pb::Topology { segments }),
        }))
    }
}

/// Asks until something is so.
async fn until(
    what: &str,
    mut done: impl AsyncFnMut() -> anyhow::Result<bool>,
) -> anyhow::Result<()> {
    let deadline = Instant::now() + PATIENCE;
    while !done().await? {
        ensure!(Instant::now() < deadline, "not so: {what}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    Ok(())
}

async fn attachments(seen: &Seen) -> anyhow::Result<Vec<VolumeAttachment>> {
    Ok(seen.client.list::<VolumeAttachment>(&Scope::default()).await?.0)
}

/// Attaches a volume once that is asked for: the test is the driver's attacher as well.
async fn attach(seen: &Seen, volume: &str) -> anyhow::Result<()> {
    let mut found = None;
    until("the volume is to be attached", async || {
        let mut all = attachments(seen).await?.into_iter();
        let of = |a: &VolumeAttachment| a.spec.source.persistent_volume_name.clone();
        found = all.find(|a| of(a).as_deref() == Some(volume)).and_then(|a| a.metadata.name);
        Ok(found.is_some())
    })
    .await?;
    let attached = json!({"status": {"attached": true, "attachmentMetadata": {"slot": "7"}}});
    let name = found.context("no name")?;
    seen.client
        .patch::<VolumeAttachment>("", &name, "status", Patch::Merge(attached))
        .await
        .map(drop)?;
    Ok(())
}

/// A file as a device, until it is dropped.
struct Loop(String);

impl Loop {
    fn new(file: &Path) -> anyhow::Result<Self> {
        let found = host::output("losetup", &["--find", "--show", &file.to_string_lossy()])?;
        Ok(Self(found.trim().to_owned()))
    }
}

impl Drop for Loop {
    fn drop(&mut self) {
        if let Err(error) = host::output("losetup", &["--detach", &self.0]) {
            eprintln!("{} is left: {error:#}", self.0);
        }
    }
}

/// A volume without a file system is a device of its pod's.
async fn raw(cluster: &Cluster, seen: &Seen, disks: &Disks) -> anyhow::Result<Loop> {
    let file = disks.disks.join("raw.img");
    let mut text = b"from the device".to_vec();
    text.resize(4096, 0);
    fs::write(&file, text)?;
    let device = Loop::new(&file)?;
    std::os::unix::fs::symlink(&device.0, disks.disks.join("raw"))?;
    claimed(seen, "raw", "Block").await?;
    let mut pod = reader("raw", json!({"persistentVolumeClaim": {"claimName": "raw"}}));
    for list in ["initContainers", "containers"] {
        let container = &mut pod["spec"][list][0];
        container["volumeMounts"] = json!([]);
        container["volumeDevices"] = json!([{"name": "disk", "devicePath": "/disk/text"}]);
        container["securityContext"] = json!({"runAsUser": 0});
    }
    seen.create::<Pod>(pod).await?;
    attach(seen, "raw").await?;
    let pod = seen.ready_pods("raw", 1).await?.remove(0);
    let read = cluster.printed(&pod, "reads")?;
    ensure!(read.starts_with("from the device"), "{read:?}");
    Ok(device)
}

/// A volume grows while pods have it, once its controller has done its part.
async fn grows(seen: &Seen, disks: &Disks) -> anyhow::Result<()> {
    let size = json!({"storage": "2Gi"});
    let larger = Patch::Merge(json!({"spec": {"capacity": size}}));
    seen.client.patch::<PersistentVolume>("", "disk-1", "", larger).await?;
    let conditions = json!([{"type": "FileSystemResizePending", "status": "True"}]);
    let states = json!({"storage": "NodeResizePending"});
    let pending =
        json!({"status": {"conditions": conditions, "allocatedResourceStatuses": states}});
    let pending = Patch::Merge(pending);
    seen.client.patch::<PersistentVolumeClaim>("default", "disk-1", "status", pending).await?;
    until("the claim is larger", async || {
        let claim = seen.client.get::<PersistentVolumeClaim>("default", "disk-1").await?;
        let status = json!(claim.status);
        let is_over = status["conditions"].as_array().is_none_or(Vec::is_empty)
            && status["allocatedResourceStatuses"].as_object().is_none_or(|of| of.is_empty());
        Ok(status["capacity"] == size && is_over)
    })
    .await?;
    let grown = disks.grown.lock().clone();
    ensure!(grown.contains(&("disk-1".to_owned(), 2 << 30)), "{grown:?}");
    Ok(())
}

fn reader(name: &str, volume: Value) -> Value {
    let mount = json!([{"name": "disk", "mountPath": "/disk"}]);
    let image = json!("ironclad/demo:0.1.0");
    let mut volume = volume;
    volume["name"] = json!("disk");
    json!({
        "metadata": {"name": name, "namespace": "default", "labels": {"app": name}},
        "spec": {
            "terminationGracePeriodSeconds": 1,
            "initContainers": [{"name": "reads", "image": image, "imagePullPolicy": "IfNotPresent",
                "command": ["/demo", "cat", "/disk/text"], "volumeMounts": mount}],
            "containers": [{"name": "c", "image": image, "imagePullPolicy": "IfNotPresent", "volumeMounts": mount}],
            "volumes": [volume],
        },
    })
}

/// A volume of the driver's, and a claim of the same name that has it.
async fn claimed(seen: &Seen, name: &str, mode: &str) -> anyhow::Result<()> {
    let size = json!({"storage": "1Gi"});
    seen.create::<PersistentVolume>(json!({
        "metadata": {"name": name},
        "spec": {"capacity": size, "volumeMode": mode, "accessModes": ["ReadWriteOnce"], "storageClassName": "",
            "persistentVolumeReclaimPolicy": "Retain",
            "csi": {"driver": DRIVER, "volumeHandle": name}},
    }))
    .await?;
    seen.create::<PersistentVolumeClaim>(json!({
        "metadata": {"name": name, "namespace": "default"},
        "spec": {"accessModes": ["ReadWriteOnce"], "storageClassName": "", "volumeName": name,
            "volumeMode": mode, "resources": {"requests": size}},
    }))
    .await
}

/// Two pods that have the same claim.
async fn offer(seen: &Seen) -> anyhow::Result<()> {
    claimed(seen, "disk-1", "Filesystem").await?;
    let claim = json!({"persistentVolumeClaim": {"claimName": "disk-1"}});
    seen.create::<Pod>(reader("first", claim.clone())).await?;
    seen.create::<Pod>(reader("second", claim)).await
}

async fn drivers() -> anyhow::Result<()> {
    let cluster = Cluster::with_node()?;
    cluster.up()?;
    let mut seen = cluster.seen().await?;
    let own = tempfile::tempdir()?;
    let disks = Disks {
        disks: own.path().to_owned(),
        socket: own.path().join("csi.sock"),
        mounts: Arc::default(),
        grown: Arc::default(),
    };
    fs::create_dir(own.path().join("disk-1"))?;
    fs::write(own.path().join("disk-1/text"), "from the disk")?;
    seen.create::<CSIDriver>(json!({
        "metadata": {"name": DRIVER},
        "spec": {"podInfoOnMount": true, "volumeLifecycleModes": ["Persistent", "Ephemeral"]},
    }))
    .await?;
    let driver = disks.serve(&disks.socket)?;
    let registrar = disks.serve(&cluster.dir().join("node/plugins_registry/disks-reg.sock"))?;
    until("the driver is in the CSINode", async || {
        let node = seen.client.get::<CSINode>("", "n1").await;
        Ok(node.is_ok_and(|node| node.spec.drivers.first().is_some_and(|d| d.node_id == "here")))
    })
    .await?;

    offer(&seen).await?;
    until("the volume is to be attached", async || Ok(!attachments(&seen).await?.is_empty()))
        .await?;
    ensure!(disks.mounts.lock().is_empty(), "mounted before it was attached");
    attach(&seen, "disk-1").await?;
    for name in ["first", "second"] {
        let pod = seen.ready_pods(name, 1).await?.remove(0);
        ensure!(cluster.printed(&pod, "reads")? == "from the disk", "{name} read something else");
    }
    let told: Vec<_> = disks.mounts.lock().values().cloned().collect();
    ensure!(told.len() == 3, "one for the node and one for each pod: {told:?}");
    let has =
        |key: &str, value: &str| told.iter().any(|of| of.get(key).is_some_and(|v| v == value));
    ensure!(has("slot", "7") && has("csi.storage.k8s.io/pod.name", "second"), "{told:?}");
    seen.until("the node says that it uses the volume", |seen| {
        let node = seen.one::<ApiNode>("", "n1")?;
        (node["status"]["volumesInUse"] == json!([UNIQUE])).then_some(())
    })
    .await?;

    grows(&seen, &disks).await.context("a volume grows")?;
    let _device = raw(&cluster, &seen, &disks).await.context("a volume that is a device")?;

    // A volume that the pod describes itself lives and dies with it.
    seen.create::<Pod>(reader("own", json!({"csi": {"driver": DRIVER}}))).await?;
    seen.ready_pods("own", 1).await?;

    // Killed while it ends the pods, the node has the driver undo everything, and lets the volume go.
    for name in ["first", "second", "own", "raw"] {
        seen.client.delete::<Pod>("default", name, Delete::default()).await?;
    }
    cluster.kill()?;
    cluster.up()?;
    seen = cluster.seen().await?;
    until("nothing is mounted", async || Ok(disks.mounts.lock().is_empty())).await?;
    until("the volume is detached", async || Ok(attachments(&seen).await?.is_empty())).await?;
    controller::provisions(&cluster, &seen, &disks).await.context("controller calls")?;
    registrar.abort();
    driver.abort();
    cluster.check_log(&[
        "volumes not removed",
        "not found in the list of registered CSI drivers",
        "pod not synced yet",
    ])
}
