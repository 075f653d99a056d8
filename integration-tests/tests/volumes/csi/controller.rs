//! The driver's controller, called by `ironclad csi-controller` with no more rights than the example gives it.

use std::collections::HashMap;
use std::fs;
use std::path::Path;

use anyhow::{Context as _, ensure};
use client::client::{Delete, Scope};
use client::{Key, Patch};
use integration_tests::processes::project;
use integration_tests::{Cluster, Seen, program};
use k8s_openapi::api::core::v1::{
    PersistentVolume, PersistentVolumeClaim, Pod, Secret, ServiceAccount,
};
use k8s_openapi::api::storage::v1::{CSIDriver, StorageClass};
use serde_json::{Value, json};
use tokio::process::Command;
use tonic::{Request, Response, Status};
use wire::csi::controller_server::Controller;
use wire::csi::identity_server::Identity;
use wire::csi::{self as pb, controller_service_capability as ability, plugin_capability};

use super::{DRIVER, Disks, PATIENCE, reader, until};

type Reply<T> = Result<Response<T>, Status>;

/// While this file is among the disks, volumes are made but the answer is lost.
const STALL: &str = "stall";

#[tonic::async_trait]
impl Identity for Disks {
    async fn get_plugin_info(
        &self,
        _: Request<pb::GetPluginInfoRequest>,
    ) -> Reply<pb::GetPluginInfoResponse> {
        Ok(Response::new(pb::GetPluginInfoResponse { name: DRIVER.into() }))
    }

    async fn get_plugin_capabilities(
        &self,
        _: Request<pb::GetPluginCapabilitiesRequest>,
    ) -> Reply<pb::GetPluginCapabilitiesResponse> {
        use plugin_capability::service::Type;
        let all = [Type::ControllerService, Type::VolumeAccessibilityConstraints].map(|what| {
            let service = plugin_capability::Service { r#type: what.into() };
            pb::PluginCapability { service: Some(service) }
        });
        Ok(Response::new(pb::GetPluginCapabilitiesResponse { capabilities: all.into() }))
    }
}

#[tonic::async_trait]
impl Controller for Disks {
    async fn create_volume(
        &self,
        request: Request<pb::CreateVolumeRequest>,
    ) -> Reply<pb::CreateVolumeResponse> {
        let asked = request.into_inner();
        let disk = self.disks.join(&asked.name);
        fs::create_dir_all(&disk)?;
        let text = format!("{} {}", asked.parameters["text"], asked.secrets["key"]);
        fs::write(disk.join("text"), text)?;
        if self.disks.join(STALL).exists() {
            return Err(Status::deadline_exceeded("still at work"));
        }
        let volume = pb::Volume {
            capacity_bytes: 2 * asked.capacity_range.unwrap_or_default().required_bytes,
            volume_id: asked.name,
            volume_context: HashMap::new(),
            accessible_topology: asked.accessibility_requirements.unwrap_or_default().preferred,
        };
        Ok(Response::new(pb::CreateVolumeResponse { volume: Some(volume) }))
    }

    async fn delete_volume(
        &self,
        request: Request<pb::DeleteVolumeRequest>,
    ) -> Reply<pb::DeleteVolumeResponse> {
        let asked = request.into_inner();
        let disk = self.disks.join(&asked.volume_id);
        if disk.join("at-here").exists() || !asked.secrets.contains_key("key") {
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
        let asked = request.into_inner();
        fs::write(self.disks.join(format!("{}/at-{}", asked.volume_id, asked.node_id)), "")?;
        let publish_context = HashMap::from([("port".to_owned(), asked.node_id)]);
        Ok(Response::new(pb::ControllerPublishVolumeResponse { publish_context }))
    }

    async fn controller_unpublish_volume(
        &self,
        request: Request<pb::ControllerUnpublishVolumeRequest>,
    ) -> Reply<pb::ControllerUnpublishVolumeResponse> {
        let asked = request.into_inner();
        let mark = self.disks.join(format!("{}/at-{}", asked.volume_id, asked.node_id));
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
        let all = [Type::CreateDeleteVolume, Type::PublishUnpublishVolume, Type::ExpandVolume].map(
            |what| pb::ControllerServiceCapability {
                rpc: Some(ability::Rpc { r#type: what.into() }),
            },
        );
        Ok(Response::new(pb::ControllerGetCapabilitiesResponse { capabilities: all.into() }))
    }
}

/// The command with all that a pod would have, in `dir`.
async fn sidecar(cluster: &Cluster, seen: &Seen, dir: &Path) -> anyhow::Result<Command> {
    let example = project("docs/examples/csi-controller.yaml");
    cluster.says(&["apply", "-f", &example.to_string_lossy()])?;
    let asked =
        json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest", "spec": {}});
    let account = Key::new("csi", "csi-controller");
    let reply = seen.client.post::<ServiceAccount, _, Value>(&account, "token", &asked).await?;
    fs::write(dir.join("token"), reply["status"]["token"].as_str().context("no token")?)?;
    fs::write(dir.join("namespace"), "csi")?;
    fs::copy(cluster.dir().join("pki/ca.crt"), dir.join("ca.crt"))?;
    let mut command = Command::new(program("ironclad")?);
    command
        .args(["csi-controller", "--csi-address", "csi.sock", "--account-dir", "."])
        .envs([("KUBERNETES_SERVICE_HOST", "127.0.0.1"), ("KUBERNETES_SERVICE_PORT", "6443")])
        .current_dir(dir)
        .kill_on_drop(true);
    Ok(command)
}

/// Makes a claim, and a class of its own that binds as `mode` says; returns the name that its volume will have.
async fn claim(seen: &Seen, name: &str, mode: &str) -> anyhow::Result<String> {
    seen.create::<StorageClass>(json!({
        "metadata": {"name": name}, "provisioner": DRIVER, "volumeBindingMode": mode, "allowVolumeExpansion": true,
        "parameters": {"text": "made with", "csi.storage.k8s.io/provisioner-secret-name": "login",
            "csi.storage.k8s.io/provisioner-secret-namespace": "csi"},
    }))
    .await?;
    seen.create::<PersistentVolumeClaim>(json!({
        "metadata": {"name": name, "namespace": "default"},
        "spec": {"accessModes": ["ReadWriteOnce"], "storageClassName": name, "resources": {"requests": {"storage": "1Gi"}}},
    }))
    .await?;
    let claim = seen.client.get::<PersistentVolumeClaim>("default", name).await?;
    Ok(format!("pvc-{}", claim.metadata.uid.context("no uid")?))
}

/// Too much is refused, and less can be had after that: first of the controller, then of the node.
async fn enlarges(seen: &Seen, disks: &Disks, volume: &str) -> anyhow::Result<()> {
    for (size, field, expected) in [
        ("9Gi", "allocatedResourceStatuses", "ControllerResizeInfeasible"),
        ("3Gi", "capacity", "3Gi"),
    ] {
        let more = Patch::Merge(json!({"spec": {"resources": {"requests": {"storage": size}}}}));
        seen.client.patch::<PersistentVolumeClaim>("default", "made", "", more).await?;
        until(expected, async || {
            let claim = seen.client.get::<PersistentVolumeClaim>("default", "made").await?;
            Ok(json!(claim.status)[field]["storage"] == expected)
        })
        .await?;
    }
    ensure!(disks.grown.lock().contains(&(volume.to_owned(), 3 << 30)), "the node was not asked");
    Ok(())
}

/// A claim's volume is created, attached, enlarged, detached and deleted.
pub(super) async fn provisions(
    cluster: &Cluster,
    seen: &Seen,
    disks: &Disks,
) -> anyhow::Result<()> {
    let mut command = sidecar(cluster, seen, &disks.disks).await?;
    until("it refuses a driver that has not opted in", async || {
        let refused = tokio::time::timeout(PATIENCE, command.output()).await??;
        Ok(String::from_utf8_lossy(&refused.stderr).contains("lacks the annotation"))
    })
    .await?;
    let opt_in = json!({"metadata": {"annotations": {"ironclad.io/csi-controller": "true"}}});
    seen.client.patch::<CSIDriver>("", DRIVER, "", Patch::Merge(opt_in)).await?;
    let _running = command.stderr(std::process::Stdio::inherit()).spawn()?;
    let login = json!({"name": "login", "namespace": "csi"});
    seen.create::<Secret>(json!({"metadata": login, "stringData": {"key": "a secret"}})).await?;

    let made = claim(seen, "made", "WaitForFirstConsumer").await?;
    let pod = reader("made", json!({"persistentVolumeClaim": {"claimName": "made"}}));
    seen.create::<Pod>(pod).await?;
    let pod = seen.ready_pods("made", 1).await?.remove(0);
    ensure!(cluster.printed(&pod, "reads")? == "made with a secret", "it read something else");
    let port = disks.mounts.lock().values().find_map(|told| told.get("port").cloned());
    ensure!(port.as_deref() == Some("here"), "staged with {port:?}");
    let volume = seen.client.get::<PersistentVolume>("", &made).await?;
    let spec = json!(volume.spec);
    ensure!(spec["capacity"]["storage"] == "2Gi", "{spec}");
    ensure!(spec["nodeAffinity"].to_string().contains("r1"), "{spec}");
    enlarges(seen, disks, &made).await?;
    seen.client.delete::<Pod>("default", "made", Delete::default()).await?;

    // Nor is a volume left whose claim is deleted before the driver has answered.
    fs::write(disks.disks.join(STALL), "")?;
    let late = claim(seen, "late", "Immediate").await?;
    until("the driver is at work", async || Ok(disks.disks.join(&late).exists())).await?;
    for name in ["made", "late"] {
        seen.client.delete::<PersistentVolumeClaim>("default", name, Delete::default()).await?;
    }
    fs::remove_file(disks.disks.join(STALL))?;
    until("just the volumes made by hand are left", async || {
        let volumes = seen.client.list::<PersistentVolume>(&Scope::default()).await?.0;
        let is_there = |name: &str| disks.disks.join(name).exists();
        Ok(volumes.len() == 2 && is_there("disk-1") && !is_there(&made) && !is_there(&late))
    })
    .await
}
