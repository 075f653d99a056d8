//! A fake CSI driver on a real node: volumes are mounted for pods and unmounted after them, even
//! across a node crash.
#![allow(clippy::disallowed_methods)] // Tests use the real clock.

use std::collections::{BTreeMap, HashMap};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use client::Patch;
use client::client::{DeleteOptions, Scope};
use integration_tests::host::Trial;
use integration_tests::{Cluster, ClusterWatcher, host};
use k8s_openapi::api::core::v1::{Node as ApiNode, PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::storage::v1::{CSIDriver, CSINode, VolumeAttachment};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use parking_lot::Mutex;
use serde_json::{Value, json};
use testkit::registrar::Registrar;
use testkit::wait::eventually_within;
use tokio::net::UnixListener;
use tokio::task::JoinHandle;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::{Request, Response, Status};
use wire::csi::node_server::{Node, NodeServer};
use wire::csi::{self as pb, node_service_capability as ability};

const DRIVER: &str = "disks.example.com";
const UNIQUE_VOLUME_NAME: &str = "kubernetes.io/csi/disks.example.com^disk-1";
const REGISTRATION_SOCKET: &str = "node/plugins_registry/disks-reg.sock";

/// Far below the node agent's resync and relist periods, which would hide a lost wake-up.
const WAIT_TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) fn trials() -> Vec<Trial> {
    host::trials(vec![("root_node_mounts_csi_volumes", || host::block_on(mounts_csi_volumes()))])
}

/// A CSI driver whose disks are directories. It records its mounts.
#[derive(Clone)]
struct FakeCsiDriver {
    disks: PathBuf,
    socket: PathBuf,
    /// The publish or volume context of each mount, by path.
    mounts: Arc<Mutex<BTreeMap<PathBuf, HashMap<String, String>>>>,
    /// Volumes expanded on this node, with their new size in bytes.
    expanded: Arc<Mutex<Vec<(String, i64)>>>,
    /// How many more calls of `NodeUnpublishVolume` fail.
    unpublish_failures: Arc<AtomicU32>,
    volume_limit: Arc<AtomicU32>,
    /// The names of the secrets that `NodePublishVolume` has received.
    secret_names: Arc<Mutex<Vec<String>>>,
}

impl FakeCsiDriver {
    /// Serves the CSI and plugin registration services at `path`.
    fn serve(
        &self,
        path: &Path,
    ) -> anyhow::Result<JoinHandle<Result<(), tonic::transport::Error>>> {
        let incoming = UnixListenerStream::new(UnixListener::bind(path)?);
        let mut server = tonic::transport::Server::builder();
        let server = server
            .add_service(NodeServer::new(self.clone()))
            .add_service(Registrar::service("CSIPlugin", DRIVER, "1.0.0", &self.socket));
        Ok(tokio::spawn(server.serve_with_incoming(incoming)))
    }

    fn bind_mount(
        &self,
        from: &Path,
        to: &str,
        contexts: HashMap<String, String>,
    ) -> Result<(), Status> {
        let to = PathBuf::from(to);
        let is_mounted = self.mounts.lock().contains_key(&to);
        if !is_mounted {
            if from.is_dir() {
                fs::create_dir_all(&to)?;
            } else {
                fs::write(&to, "")?;
            }

            mount(Some(from), &to, None::<&str>, MsFlags::MS_BIND, None::<&str>)
                .map_err(to_status)?;
        }

        self.mounts.lock().insert(to, contexts);
        Ok(())
    }

    fn unmount(&self, from: &str) -> Result<(), Status> {
        if self.mounts.lock().remove(Path::new(from)).is_some() {
            umount2(from, MntFlags::MNT_DETACH).map_err(to_status)?;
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

fn to_status(error: nix::errno::Errno) -> Status {
    Status::internal(error.to_string())
}

#[tonic::async_trait]
impl Node for FakeCsiDriver {
    async fn node_stage_volume(
        &self,
        request: Request<pb::NodeStageVolumeRequest>,
    ) -> Result<Response<pb::NodeStageVolumeResponse>, Status> {
        let req = request.into_inner();
        if is_block(req.volume_capability.as_ref()) {
            return Ok(Response::new(pb::NodeStageVolumeResponse {}));
        }

        let disk = self.disks.join(&req.volume_id);
        self.bind_mount(&disk, &req.staging_target_path, req.publish_context)?;
        Ok(Response::new(pb::NodeStageVolumeResponse {}))
    }

    async fn node_unstage_volume(
        &self,
        request: Request<pb::NodeUnstageVolumeRequest>,
    ) -> Result<Response<pb::NodeUnstageVolumeResponse>, Status> {
        self.unmount(&request.into_inner().staging_target_path)?;
        Ok(Response::new(pb::NodeUnstageVolumeResponse {}))
    }

    async fn node_publish_volume(
        &self,
        request: Request<pb::NodePublishVolumeRequest>,
    ) -> Result<Response<pb::NodePublishVolumeResponse>, Status> {
        let req = request.into_inner();

        // Inline ephemeral volumes are never staged.
        let from = if is_block(req.volume_capability.as_ref()) {
            self.disks.join(&req.volume_id)
        } else if req.staging_target_path.is_empty() {
            self.disks.join("disk-1")
        } else {
            PathBuf::from(&req.staging_target_path)
        };
        self.secret_names.lock().extend(req.secrets.into_keys());
        self.bind_mount(&from, &req.target_path, req.volume_context)?;

        Ok(Response::new(pb::NodePublishVolumeResponse {}))
    }

    async fn node_unpublish_volume(
        &self,
        request: Request<pb::NodeUnpublishVolumeRequest>,
    ) -> Result<Response<pb::NodeUnpublishVolumeResponse>, Status> {
        let decrement = |count: u32| count.checked_sub(1);
        if self.unpublish_failures.try_update(Ordering::SeqCst, Ordering::SeqCst, decrement).is_ok()
        {
            return Err(Status::internal("the device is busy"));
        }

        self.unmount(&request.into_inner().target_path)?;
        Ok(Response::new(pb::NodeUnpublishVolumeResponse {}))
    }

    async fn node_expand_volume(
        &self,
        request: Request<pb::NodeExpandVolumeRequest>,
    ) -> Result<Response<pb::NodeExpandVolumeResponse>, Status> {
        let req = request.into_inner();
        if !self.mounts.lock().contains_key(Path::new(&req.volume_path)) {
            return Err(Status::not_found(req.volume_path));
        }

        let capacity_bytes = req.capacity_range.map_or(0, |range| range.required_bytes);
        self.expanded.lock().push((req.volume_id, capacity_bytes));
        Ok(Response::new(pb::NodeExpandVolumeResponse { capacity_bytes }))
    }

    async fn node_get_capabilities(
        &self,
        _: Request<pb::NodeGetCapabilitiesRequest>,
    ) -> Result<Response<pb::NodeGetCapabilitiesResponse>, Status> {
        let capability = |rpc_type: ability::rpc::Type| {
            let rpc = ability::Rpc { r#type: rpc_type.into() };
            pb::NodeServiceCapability { r#type: Some(ability::Type::Rpc(rpc)) }
        };

        let capabilities =
            [ability::rpc::Type::StageUnstageVolume, ability::rpc::Type::ExpandVolume]
                .map(capability);
        Ok(Response::new(pb::NodeGetCapabilitiesResponse { capabilities: capabilities.into() }))
    }

    async fn node_get_info(
        &self,
        _: Request<pb::NodeGetInfoRequest>,
    ) -> Result<Response<pb::NodeGetInfoResponse>, Status> {
        let segments = HashMap::from([("disks.example.com/rack".to_owned(), "r1".to_owned())]);
        Ok(Response::new(pb::NodeGetInfoResponse {
            node_id: "here".into(),
            max_volumes_per_node: self.volume_limit.load(Ordering::SeqCst).into(),
            accessible_topology: Some(pb::Topology { segments }),
        }))
    }
}

async fn attachments(watcher: &ClusterWatcher) -> anyhow::Result<Vec<VolumeAttachment>> {
    Ok(watcher.client.list::<VolumeAttachment>(&Scope::default()).await?.0)
}

/// Acts as the external-attacher: waits for the VolumeAttachment and marks it attached.
async fn attach(watcher: &ClusterWatcher, volume: &str) -> anyhow::Result<()> {
    let name = eventually_within(WAIT_TIMEOUT, "the volume is to be attached", async || {
        let all = attachments(watcher).await?;
        let found =
            all.iter().find(|a| a.spec.source.persistent_volume_name.as_deref() == Some(volume));
        found.and_then(|a| a.metadata.name.clone()).with_context(|| format!("{all:?}"))
    })
    .await?;

    let attached = json!({"status": {"attached": true, "attachmentMetadata": {"slot": "7"}}});
    watcher
        .client
        .patch_status::<VolumeAttachment>("", &name, Patch::Merge(attached))
        .await
        .map(drop)?;

    Ok(())
}

/// A loop device that is detached when dropped.
struct LoopDevice(String);

impl LoopDevice {
    fn new(file: &Path) -> anyhow::Result<Self> {
        let found = host::output("losetup", &["--find", "--show", &file.to_string_lossy()])?;
        Ok(Self(found.trim().to_owned()))
    }
}

impl Drop for LoopDevice {
    fn drop(&mut self) {
        if let Err(error) = host::output("losetup", &["--detach", &self.0]) {
            eprintln!("{} is left: {error:#}", self.0);
        }
    }
}

/// A raw block volume appears as a device in its pod.
async fn check_block_volume(
    cluster: &Cluster,
    watcher: &ClusterWatcher,
    disks: &FakeCsiDriver,
) -> anyhow::Result<LoopDevice> {
    let file = disks.disks.join("raw.img");
    let mut text = b"from the device".to_vec();
    text.resize(4096, 0);
    fs::write(&file, text)?;

    let device = LoopDevice::new(&file)?;
    std::os::unix::fs::symlink(&device.0, disks.disks.join("raw"))?;
    create_bound_claim(watcher, "raw", "Block").await?;

    let mut pod = reader("raw", json!({"persistentVolumeClaim": {"claimName": "raw"}}));
    for list in ["initContainers", "containers"] {
        let container = &mut pod["spec"][list][0];
        container["volumeMounts"] = json!([]);
        container["volumeDevices"] = json!([{"name": "disk", "devicePath": "/disk/text"}]);
        container["securityContext"] = json!({"runAsUser": 0});
    }

    watcher.create::<Pod>(pod).await?;
    attach(watcher, "raw").await?;

    let pod = watcher.wait_for_ready_pods("raw", 1).await?.remove(0);
    let read = cluster.container_log(&pod, "reads")?;
    ensure!(read.starts_with("from the device"), "{read:?}");
    Ok(device)
}

/// The node expands a mounted volume after the controller has.
async fn check_node_expansion(
    watcher: &ClusterWatcher,
    disks: &FakeCsiDriver,
) -> anyhow::Result<()> {
    let size = json!({"storage": "2Gi"});
    let larger = Patch::Merge(json!({"spec": {"capacity": size}}));
    watcher.client.patch::<PersistentVolume>("", "disk-1", larger).await?;

    let conditions = json!([{"type": "FileSystemResizePending", "status": "True"}]);
    let states = json!({"storage": "NodeResizePending"});
    let pending =
        json!({"status": {"conditions": conditions, "allocatedResourceStatuses": states}});
    let pending = Patch::Merge(pending);

    watcher.client.patch_status::<PersistentVolumeClaim>("default", "disk-1", pending).await?;
    eventually_within(WAIT_TIMEOUT, "the claim is larger", async || {
        let claim = watcher.client.get::<PersistentVolumeClaim>("default", "disk-1").await?;
        let status = json!(claim.status);
        let mut conditions = status["conditions"].as_array().into_iter().flatten();
        let is_finished = conditions.all(|condition| condition["type"] == "Unused")
            && status["allocatedResourceStatuses"]
                .as_object()
                .is_none_or(|statuses| statuses.is_empty());
        ensure!(status["capacity"] == size && is_finished, "{status}");
        Ok(())
    })
    .await?;

    let grown = disks.expanded.lock().clone();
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

/// Creates a CSI PersistentVolume and a PVC of the same name bound to it.
async fn create_bound_claim(
    watcher: &ClusterWatcher,
    name: &str,
    mode: &str,
) -> anyhow::Result<()> {
    let size = json!({"storage": "1Gi"});
    watcher.create::<PersistentVolume>(json!({
        "metadata": {"name": name},
        "spec": {"capacity": size, "volumeMode": mode, "accessModes": ["ReadWriteOnce"], "storageClassName": "",
            "persistentVolumeReclaimPolicy": "Retain",
            "csi": {"driver": DRIVER, "volumeHandle": name}},
    }))
    .await?;

    watcher
        .create::<PersistentVolumeClaim>(json!({
            "metadata": {"name": name, "namespace": "default"},
            "spec": {"accessModes": ["ReadWriteOnce"], "storageClassName": "", "volumeName": name,
                "volumeMode": mode, "resources": {"requests": size}},
        }))
        .await
}

/// Creates two pods that share a PVC.
async fn create_pods_sharing_claim(watcher: &ClusterWatcher) -> anyhow::Result<()> {
    create_bound_claim(watcher, "disk-1", "Filesystem").await?;
    let claim = json!({"persistentVolumeClaim": {"claimName": "disk-1"}});
    watcher.create::<Pod>(reader("first", claim.clone())).await?;
    watcher.create::<Pod>(reader("second", claim)).await
}

/// A deleted pod stays in the API until the driver has unpublished its volume.
async fn check_pod_outlasts_its_mounts(
    watcher: &ClusterWatcher,
    disks: &FakeCsiDriver,
) -> anyhow::Result<()> {
    let mount_count = disks.mounts.lock().len();
    watcher.create::<Pod>(reader("busy", json!({"csi": {"driver": DRIVER}}))).await?;
    watcher.wait_for_ready_pods("busy", 1).await?;

    disks.unpublish_failures.store(3, Ordering::SeqCst);
    watcher.client.delete::<Pod>("default", "busy", DeleteOptions::default()).await?;
    watcher
        .wait_for("the pod is deleted", |watcher| {
            watcher.get::<Pod>("default", "busy").is_none().then_some(())
        })
        .await?;

    ensure!(disks.mounts.lock().len() == mount_count, "its volume is still published");
    Ok(())
}

/// Waits until the driver has no mounts. A failure shows them, the pods and the cluster's log.
async fn wait_until_unmounted(
    cluster: &Cluster,
    watcher: &ClusterWatcher,
    disks: &FakeCsiDriver,
) -> anyhow::Result<()> {
    let unmounted = eventually_within(WAIT_TIMEOUT, "nothing is mounted", async || {
        let mounts = disks.mounts.lock();
        ensure!(mounts.is_empty(), "{:?}", mounts.keys());
        Ok(())
    });
    unmounted.await.with_context(|| {
        let pods = json!(watcher.list::<Pod>());
        let log = cluster.log().unwrap_or_default();
        format!("mounts: {:?}\npods: {pods}\n{log}", disks.mounts.lock().keys())
    })
}

/// A pod is force-deleted while its driver is not registered. Its volume is unpublished as soon as
/// the driver is back, although the pod's worker has given up by then.
async fn check_orphan_is_unmounted_on_registration(
    cluster: &Cluster,
    watcher: &ClusterWatcher,
    disks: &FakeCsiDriver,
) -> anyhow::Result<()> {
    watcher.create::<Pod>(reader("orphan", json!({"csi": {"driver": DRIVER}}))).await?;
    watcher.wait_for_ready_pods("orphan", 1).await?;

    let socket = cluster.dir().join(REGISTRATION_SOCKET);
    fs::remove_file(&socket)?;
    eventually_within(WAIT_TIMEOUT, "the driver has left the CSINode", async || {
        let drivers = watcher.client.get::<CSINode>("", "n1").await?.spec.drivers;
        ensure!(drivers.iter().all(|d| d.name == client::local_volumes::DRIVER), "{drivers:?}");
        Ok(())
    })
    .await?;

    let force = DeleteOptions { grace_period_seconds: Some(0), ..DeleteOptions::default() };
    watcher.client.delete::<Pod>("default", "orphan", force).await?;
    eventually_within(WAIT_TIMEOUT, "the cleanup has failed", async || {
        let log = cluster.log()?;
        ensure!(log.contains("failed to clean up pod"), "{log}");
        Ok(())
    })
    .await?;

    // The server runs until the test ends.
    let _registrar = disks.serve(&socket)?;
    wait_until_unmounted(cluster, watcher, disks).await
}

fn check_tokens_are_secrets(disks: &FakeCsiDriver) -> anyhow::Result<()> {
    const TOKENS: &str = "csi.storage.k8s.io/serviceAccount.tokens";
    ensure!(
        disks.secret_names.lock().iter().any(|name| name == TOKENS),
        "no secret has the tokens"
    );
    ensure!(
        disks.mounts.lock().values().all(|context| !context.contains_key(TOKENS)),
        "a context has the tokens"
    );
    Ok(())
}

async fn check_volume_limit_is_updated(watcher: &ClusterWatcher) -> anyhow::Result<()> {
    eventually_within(WAIT_TIMEOUT, "the CSINode has the new limit", async || {
        let drivers = json!(watcher.client.get::<CSINode>("", "n1").await?.spec.drivers);
        ensure!(
            drivers
                .as_array()
                .into_iter()
                .flatten()
                .any(|driver| driver["allocatable"]["count"] == 4),
            "{drivers}"
        );
        Ok(())
    })
    .await
}

async fn mounts_csi_volumes() -> anyhow::Result<()> {
    let cluster = Cluster::with_node()?;
    cluster.up()?;
    let mut watcher = cluster.watcher().await?;
    let driver_dir = tempfile::tempdir()?;
    let disks = FakeCsiDriver {
        disks: driver_dir.path().to_owned(),
        // Other tests take and release `/var/lib/kubelet` at any time.
        socket: cluster.dir().join("node/plugins/csi.sock"),
        mounts: Arc::default(),
        expanded: Arc::default(),
        unpublish_failures: Arc::default(),
        volume_limit: Arc::new(3.into()),
        secret_names: Arc::default(),
    };
    fs::create_dir(driver_dir.path().join("disk-1"))?;
    fs::write(driver_dir.path().join("disk-1/text"), "from the disk")?;
    watcher
        .create::<CSIDriver>(json!({
            "metadata": {"name": DRIVER},
            "spec": {"podInfoOnMount": true, "volumeLifecycleModes": ["Persistent", "Ephemeral"],
                "tokenRequests": [{"audience": "disks"}], "serviceAccountTokenInSecrets": true,
                "nodeAllocatableUpdatePeriodSeconds": 10},
        }))
        .await?;
    // Register the driver with the node.
    let driver = disks.serve(&disks.socket)?;
    let registrar = disks.serve(&cluster.dir().join(REGISTRATION_SOCKET))?;
    eventually_within(WAIT_TIMEOUT, "the driver is in the CSINode", async || {
        let drivers = watcher.client.get::<CSINode>("", "n1").await?.spec.drivers;
        ensure!(drivers.iter().any(|d| d.node_id == "here"), "{drivers:?}");
        Ok(())
    })
    .await?;

    watcher
        .wait_for("the Node has the driver's topology label", |watcher| {
            let node = watcher.get::<ApiNode>("", "n1")?;
            (node["metadata"]["labels"]["disks.example.com/rack"] == "r1").then_some(())
        })
        .await?;

    disks.volume_limit.store(4, Ordering::SeqCst);

    // Two pods share a volume. It is mounted only after it is attached: staged once and published
    // twice.
    create_pods_sharing_claim(&watcher).await?;
    eventually_within(WAIT_TIMEOUT, "the volume is to be attached", async || {
        ensure!(!attachments(&watcher).await?.is_empty(), "no VolumeAttachment");
        Ok(())
    })
    .await?;
    ensure!(disks.mounts.lock().is_empty(), "mounted before it was attached");
    attach(&watcher, "disk-1").await?;
    for name in ["first", "second"] {
        let pod = watcher.wait_for_ready_pods(name, 1).await?.remove(0);
        ensure!(
            cluster.container_log(&pod, "reads")? == "from the disk",
            "{name} read something else"
        );
    }
    let paths: Vec<_> = disks.mounts.lock().keys().cloned().collect();
    ensure!(paths.iter().all(|path| path.starts_with(cluster.dir())), "{paths:?}");

    let contexts: Vec<_> = disks.mounts.lock().values().cloned().collect();
    ensure!(contexts.len() == 3, "one for the node and one for each pod: {contexts:?}");
    let has = |key: &str, value: &str| {
        contexts.iter().any(|context| context.get(key).is_some_and(|v| v == value))
    };
    ensure!(has("slot", "7") && has("csi.storage.k8s.io/pod.name", "second"), "{contexts:?}");
    watcher
        .wait_for("the Node lists the volume in volumesInUse", |watcher| {
            let node = watcher.get::<ApiNode>("", "n1")?;
            (node["status"]["volumesInUse"] == json!([UNIQUE_VOLUME_NAME])).then_some(())
        })
        .await?;

    check_tokens_are_secrets(&disks)?;
    check_node_expansion(&watcher, &disks).await.context("a volume grows")?;
    let _device = check_block_volume(&cluster, &watcher, &disks)
        .await
        .context("a volume that is a device")?;

    check_pod_outlasts_its_mounts(&watcher, &disks).await.context("a failing unmount")?;

    check_volume_limit_is_updated(&watcher).await?;

    // An inline ephemeral volume shares the pod's lifetime.
    watcher.create::<Pod>(reader("own", json!({"csi": {"driver": DRIVER}}))).await?;
    watcher.wait_for_ready_pods("own", 1).await?;

    // After a crash during pod termination, the node still unpublishes, unstages and releases every
    // volume.
    for name in ["first", "second", "own", "raw"] {
        watcher.client.delete::<Pod>("default", name, DeleteOptions::default()).await?;
    }
    cluster.kill()?;
    cluster.up()?;
    watcher = cluster.watcher().await?;
    wait_until_unmounted(&cluster, &watcher, &disks).await.context("after a crash")?;
    eventually_within(WAIT_TIMEOUT, "the volume is detached", async || {
        let left = attachments(&watcher).await?;
        ensure!(left.is_empty(), "{left:?}");
        Ok(())
    })
    .await?;
    check_orphan_is_unmounted_on_registration(&cluster, &watcher, &disks)
        .await
        .context("an orphaned pod")?;
    registrar.abort();
    driver.abort();
    cluster.check_log(&["not found in the list of registered CSI drivers", "failed to sync pod"])
}
