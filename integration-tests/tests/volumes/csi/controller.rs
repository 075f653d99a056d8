//! The fake driver's controller service, called by `ironclad csi-controller` with only the
//! example's RBAC permissions.

use std::collections::HashMap;
use std::fs;
use std::path::Path;

use anyhow::{Context as _, ensure};
use client::client::{DeleteOptions, Scope};
use client::{Key, Patch, Subresource};
use integration_tests::processes::repo_path;
use integration_tests::{Cluster, ClusterWatcher, binary_path};
use k8s_openapi::api::core::v1::{
    PersistentVolume, PersistentVolumeClaim, Pod, Secret, ServiceAccount,
};
use k8s_openapi::api::storage::v1::{CSIDriver, StorageClass};
use serde_json::{Value, json};
use testkit::wait::eventually_within;
use tokio::process::Command;
use tonic::{Request, Response, Status};
use wire::csi::controller_server::Controller;
use wire::csi::identity_server::Identity;
use wire::csi::{self as pb, controller_service_capability as ability, plugin_capability};

use super::{DRIVER, FakeCsiDriver, WAIT_TIMEOUT, reader};

type Reply<T> = Result<Response<T>, Status>;

/// While this file exists, `CreateVolume` creates the volume but returns a timeout.
const STALL: &str = "stall";

#[tonic::async_trait]
impl Identity for FakeCsiDriver {
    async fn get_plugin_info(
        &self,
        _: Request<pb::GetPluginInfoRequest>,
    ) -> Reply<pb::GetPluginInfoResponse> {
        Ok(Response::new(pb::GetPluginInfoResponse { name: DRIVER.into(), ..Default::default() }))
    }

    async fn probe(&self, _: Request<pb::ProbeRequest>) -> Reply<pb::ProbeResponse> {
        Ok(Response::new(pb::ProbeResponse {}))
    }

    async fn get_plugin_capabilities(
        &self,
        _: Request<pb::GetPluginCapabilitiesRequest>,
    ) -> Reply<pb::GetPluginCapabilitiesResponse> {
        use plugin_capability::service::Type;
        let capabilities = [Type::ControllerService, Type::VolumeAccessibilityConstraints].map(
            |capability_type| {
                let service = plugin_capability::Service { r#type: capability_type.into() };
                pb::PluginCapability { service: Some(service) }
            },
        );
        Ok(Response::new(pb::GetPluginCapabilitiesResponse { capabilities: capabilities.into() }))
    }
}

#[tonic::async_trait]
impl Controller for FakeCsiDriver {
    async fn validate_volume_capabilities(
        &self,
        _: Request<pb::ValidateVolumeCapabilitiesRequest>,
    ) -> Reply<pb::ValidateVolumeCapabilitiesResponse> {
        Err(Status::unimplemented("ValidateVolumeCapabilities"))
    }

    async fn get_capacity(
        &self,
        _: Request<pb::GetCapacityRequest>,
    ) -> Reply<pb::GetCapacityResponse> {
        Err(Status::unimplemented("GetCapacity"))
    }

    async fn create_snapshot(
        &self,
        _: Request<pb::CreateSnapshotRequest>,
    ) -> Reply<pb::CreateSnapshotResponse> {
        Err(Status::unimplemented("CreateSnapshot"))
    }

    async fn delete_snapshot(
        &self,
        _: Request<pb::DeleteSnapshotRequest>,
    ) -> Reply<pb::DeleteSnapshotResponse> {
        Err(Status::unimplemented("DeleteSnapshot"))
    }

    async fn create_volume(
        &self,
        request: Request<pb::CreateVolumeRequest>,
    ) -> Reply<pb::CreateVolumeResponse> {
        let req = request.into_inner();
        let disk = self.disks.join(&req.name);
        fs::create_dir_all(&disk)?;

        let text = format!("{} {}", req.parameters["text"], req.secrets["key"]);
        fs::write(disk.join("text"), text)?;

        if self.disks.join(STALL).exists() {
            return Err(Status::deadline_exceeded("still at work"));
        }

        let volume = pb::Volume {
            content_source: None,
            capacity_bytes: 2 * req.capacity_range.unwrap_or_default().required_bytes,
            volume_id: req.name,
            volume_context: HashMap::new(),
            accessible_topology: req.accessibility_requirements.unwrap_or_default().preferred,
        };
        Ok(Response::new(pb::CreateVolumeResponse { volume: Some(volume) }))
    }

    async fn delete_volume(
        &self,
        request: Request<pb::DeleteVolumeRequest>,
    ) -> Reply<pb::DeleteVolumeResponse> {
        let req = request.into_inner();
        let disk = self.disks.join(&req.volume_id);
        if disk.join("at-here").exists() || !req.secrets.contains_key("key") {
            return Err(Status::failed_precondition("attached, or no secret"));
        }
        if disk.exists() {
            fs::remove_dir_all(disk)?;
        }

        Ok(Response::new(pb::DeleteVolumeResponse {}))
    }

    async fn controller_publish_volume(
        &self,
        request: Request<pb::ControllerPublishVolumeRequest>,
    ) -> Reply<pb::ControllerPublishVolumeResponse> {
        let req = request.into_inner();
        fs::write(self.disks.join(format!("{}/at-{}", req.volume_id, req.node_id)), "")?;
        let publish_context = HashMap::from([("port".to_owned(), req.node_id)]);
        Ok(Response::new(pb::ControllerPublishVolumeResponse { publish_context }))
    }

    async fn controller_unpublish_volume(
        &self,
        request: Request<pb::ControllerUnpublishVolumeRequest>,
    ) -> Reply<pb::ControllerUnpublishVolumeResponse> {
        let req = request.into_inner();
        let mark = self.disks.join(format!("{}/at-{}", req.volume_id, req.node_id));
        if mark.exists() {
            fs::remove_file(mark)?;
        }

        Ok(Response::new(pb::ControllerUnpublishVolumeResponse {}))
    }

    async fn controller_expand_volume(
        &self,
        request: Request<pb::ControllerExpandVolumeRequest>,
    ) -> Reply<pb::ControllerExpandVolumeResponse> {
        let capacity_bytes = request.into_inner().capacity_range.unwrap_or_default().required_bytes;
        if capacity_bytes > 8 << 30 {
            return Err(Status::out_of_range("no disk is so large"));
        }

        let grown =
            pb::ControllerExpandVolumeResponse { capacity_bytes, node_expansion_required: true };
        Ok(Response::new(grown))
    }

    async fn controller_get_capabilities(
        &self,
        _: Request<pb::ControllerGetCapabilitiesRequest>,
    ) -> Reply<pb::ControllerGetCapabilitiesResponse> {
        use ability::rpc::Type;
        let capabilities =
            [Type::CreateDeleteVolume, Type::PublishUnpublishVolume, Type::ExpandVolume].map(
                |capability_type| pb::ControllerServiceCapability {
                    rpc: Some(ability::Rpc { r#type: capability_type.into() }),
                },
            );
        Ok(Response::new(pb::ControllerGetCapabilitiesResponse {
            capabilities: capabilities.into(),
        }))
    }
}

/// Returns the sidecar command, with service account files in `dir` as a pod would have them.
async fn sidecar(
    cluster: &Cluster,
    watcher: &ClusterWatcher,
    dir: &Path,
    socket: &Path,
) -> anyhow::Result<Command> {
    let example = repo_path("docs/examples/csi-controller.yaml");
    cluster.run_cli(&["apply", "-f", &example.to_string_lossy()])?;

    let req = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest", "spec": {}});
    let account = Key::new("csi", "csi-controller");
    let reply =
        watcher.client.post::<ServiceAccount, _, Value>(&account, Subresource::Token, &req).await?;
    fs::write(dir.join("token"), reply["status"]["token"].as_str().context("no token")?)?;
    fs::write(dir.join("namespace"), "csi")?;
    fs::copy(cluster.dir().join("pki/ca.crt"), dir.join("ca.crt"))?;

    let mut command = Command::new(binary_path("ironclad")?);
    command
        .args(["csi-controller", "--account-dir", ".", "--csi-address"])
        .arg(socket)
        .envs([("KUBERNETES_SERVICE_HOST", "127.0.0.1"), ("KUBERNETES_SERVICE_PORT", "6443")])
        .current_dir(dir)
        .kill_on_drop(true);

    Ok(command)
}

/// Creates a StorageClass with binding mode `mode` and a PVC. Returns the name that its volume will
/// have.
async fn create_claim(watcher: &ClusterWatcher, name: &str, mode: &str) -> anyhow::Result<String> {
    watcher.create::<StorageClass>(json!({
        "metadata": {"name": name}, "provisioner": DRIVER, "volumeBindingMode": mode, "allowVolumeExpansion": true,
        "parameters": {"text": "made with", "csi.storage.k8s.io/provisioner-secret-name": "login",
            "csi.storage.k8s.io/provisioner-secret-namespace": "csi"},
    }))
    .await?;

    watcher.create::<PersistentVolumeClaim>(json!({
        "metadata": {"name": name, "namespace": "default"},
        "spec": {"accessModes": ["ReadWriteOnce"], "storageClassName": name, "resources": {"requests": {"storage": "1Gi"}}},
    }))
    .await?;

    let claim = watcher.client.get::<PersistentVolumeClaim>("default", name).await?;
    Ok(format!("pvc-{}", claim.metadata.uid.context("no uid")?))
}

/// An infeasible expansion is rejected, and a smaller one then succeeds on the controller and the
/// node.
async fn check_expansion(
    watcher: &ClusterWatcher,
    disks: &FakeCsiDriver,
    volume: &str,
) -> anyhow::Result<()> {
    for (size, field, expected) in [
        ("9Gi", "allocatedResourceStatuses", "ControllerResizeInfeasible"),
        ("3Gi", "capacity", "3Gi"),
    ] {
        let resize = Patch::Merge(json!({"spec": {"resources": {"requests": {"storage": size}}}}));
        watcher.client.patch::<PersistentVolumeClaim>("default", "made", resize).await?;
        eventually_within(WAIT_TIMEOUT, expected, async || {
            let claim = watcher.client.get::<PersistentVolumeClaim>("default", "made").await?;
            let status = json!(claim.status);
            ensure!(status[field]["storage"] == expected, "{status}");
            Ok(())
        })
        .await?;
    }

    ensure!(
        disks.expanded.lock().contains(&(volume.to_owned(), 3 << 30)),
        "the node was not asked"
    );

    Ok(())
}

/// A PVC's volume is provisioned, attached, expanded, detached and deleted.
pub(super) async fn check_provisioning(
    cluster: &Cluster,
    watcher: &ClusterWatcher,
    disks: &FakeCsiDriver,
) -> anyhow::Result<()> {
    let mut command = sidecar(cluster, watcher, &disks.disks, &disks.socket).await?;
    eventually_within(WAIT_TIMEOUT, "the sidecar demands an opt-in", async || {
        let output = tokio::time::timeout(WAIT_TIMEOUT, command.output()).await??;
        let stderr = String::from_utf8_lossy(&output.stderr);
        ensure!(stderr.contains("lacks the annotation"), "{stderr}");
        Ok(())
    })
    .await?;
    let opt_in = json!({"metadata": {"annotations": {"ironclad.io/csi-controller": "true"}}});
    watcher.client.patch::<CSIDriver>("", DRIVER, Patch::Merge(opt_in)).await?;
    let _running = command.stderr(std::process::Stdio::inherit()).spawn()?;
    let login = json!({"name": "login", "namespace": "csi"});
    watcher.create::<Secret>(json!({"metadata": login, "stringData": {"key": "a secret"}})).await?;

    // The first consumer triggers provisioning, with the class's parameters and Secret and the
    // node's topology.
    let volume_name = create_claim(watcher, "made", "WaitForFirstConsumer").await?;
    let pod = reader("made", json!({"persistentVolumeClaim": {"claimName": "made"}}));
    watcher.create::<Pod>(pod).await?;
    let pod = watcher.wait_for_ready_pods("made", 1).await?.remove(0);
    ensure!(
        cluster.container_log(&pod, "reads")? == "made with a secret",
        "it read something else"
    );
    let port = disks.mounts.lock().values().find_map(|context| context.get("port").cloned());
    ensure!(port.as_deref() == Some("here"), "staged with {port:?}");
    let volume = watcher.client.get::<PersistentVolume>("", &volume_name).await?;
    let spec = json!(volume.spec);
    ensure!(spec["capacity"]["storage"] == "2Gi", "{spec}");
    ensure!(spec["nodeAffinity"].to_string().contains("r1"), "{spec}");
    check_expansion(watcher, disks, &volume_name).await?;
    watcher.client.delete::<Pod>("default", "made", DeleteOptions::default()).await?;

    // A volume does not leak if its PVC is deleted while provisioning is in progress.
    fs::write(disks.disks.join(STALL), "")?;
    let stalled_volume = create_claim(watcher, "late", "Immediate").await?;
    eventually_within(WAIT_TIMEOUT, "the driver is at work", async || {
        ensure!(disks.disks.join(&stalled_volume).exists(), "no disk {stalled_volume}");
        Ok(())
    })
    .await?;
    for name in ["made", "late"] {
        watcher
            .client
            .delete::<PersistentVolumeClaim>("default", name, DeleteOptions::default())
            .await?;
    }
    fs::remove_file(disks.disks.join(STALL))?;
    eventually_within(WAIT_TIMEOUT, "only the static volumes remain", async || {
        let volumes = watcher.client.list::<PersistentVolume>(&Scope::default()).await?.0;
        let is_there = |name: &str| disks.disks.join(name).exists();
        ensure!(volumes.len() == 2, "{volumes:?}");
        ensure!(is_there("disk-1"), "disk-1 was deleted");
        ensure!(!is_there(&volume_name), "{volume_name} exists");
        ensure!(!is_there(&stalled_volume), "{stalled_volume} exists");
        Ok(())
    })
    .await
}
