//! Reconciles PVCs, PVs and VolumeAttachments by calling the CSI driver.
//!
//! A finalizer is added before each call and every call is idempotent, so a crash leaks nothing.
//! Volumes and attachments use the upstream sidecars' finalizers, so either implementation can take
//! over.

use std::collections::HashMap;

use anyhow::{Context as _, ensure};
use client::client::{DeleteOptions, Object};
use client::plan::object_reference;
use client::{EventType, Key, Patch};
use k8s_openapi::api::core::v1::{
    Node, PersistentVolume, PersistentVolumeClaim, Secret, SecretReference,
};
use k8s_openapi::api::storage::v1::{CSINode, StorageClass, VolumeAttachment};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde_json::{Value, json};
use tonic::transport::Channel;
use tonic::{Code, Status};
use wire::csi as pb;
use wire::csi::controller_client::ControllerClient;

use crate::convert::{
    self, Ability, PROVISIONED_BY, PROVISIONER_FINALIZER, annotation, csi_source,
};
use crate::{CsiController, WorkItem, with_timeout};

/// Finalizer on a PVC for which the driver may have created a volume that has no PV yet.
const PROVISIONING_FINALIZER: &str = "ironclad.io/csi-provisioning";
const STORAGE_PROVISIONER: &str = "volume.kubernetes.io/storage-provisioner";
const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";

/// Annotation with the driver's ID for the node, which may be deleted before the detach.
const NODE_ID_ANNOTATION: &str = "csi.alpha.kubernetes.io/node-id";

/// An attachment's error message is limited to 1,024 bytes.
const ERROR_CHARS_MAX: usize = 256;
const RESIZE_CONDITIONS: [&str; 3] =
    ["Resizing", "ControllerResizeError", "FileSystemResizePending"];

/// Status codes after which the same size is not requested again.
const INFEASIBLE: [Code; 3] = [Code::InvalidArgument, Code::OutOfRange, Code::NotFound];

/// The progress of a volume expansion, as shown in the status of its claim.
#[derive(Clone, Copy)]
struct ResizeState<'a> {
    /// The value of `allocatedResourceStatuses.storage`.
    resource_status: &'a str,
    /// The type of the condition to set. The other resize conditions are removed.
    condition: &'a str,
    /// The message of that condition.
    message: &'a str,
}

impl CsiController {
    /// Reconciles one object if it belongs to the driver.
    pub(super) async fn reconcile(&self, work: &WorkItem) -> anyhow::Result<()> {
        let driver = self.driver.name.as_str();
        match work {
            WorkItem::Claim(key) => {
                let claim = self.get_latest::<PersistentVolumeClaim>(key).await?;
                let Some(claim) = claim else { return Ok(()) };
                if annotation(&claim, STORAGE_PROVISIONER) == Some(driver) {
                    let result = self.provision(&claim).await;
                    result.inspect_err(|error| self.warn(&claim, "ProvisioningFailed", error))?;
                }

                let result = self.expand(&claim).await;
                result.inspect_err(|error| self.warn(&claim, "VolumeResizeFailed", error))
            }
            WorkItem::Volume(name) => {
                let volume = self.get_latest::<PersistentVolume>(&Key::new("", name)).await?;
                let volume = volume
                    .filter(|object| csi_source(object).is_ok_and(|csi| csi.driver == driver));
                let Some(volume) = volume else { return Ok(()) };
                let result = self.reclaim(name, &volume).await;

                result.inspect_err(|error| self.warn(&volume, "VolumeFailedDelete", error))
            }
            WorkItem::Attachment(name) => {
                let attachment_or_none =
                    self.get_latest::<VolumeAttachment>(&Key::new("", name)).await?;
                let attachment_or_none =
                    attachment_or_none.filter(|object| object.spec.attacher == driver);
                let Some(attachment) = attachment_or_none else { return Ok(()) };

                let (field, result) = match attachment.metadata.deletion_timestamp {
                    None => ("attachError", self.attach(&attachment).await),
                    Some(_) => ("detachError", self.detach(&attachment).await),
                };

                if let Err(error) = &result {
                    let text: String = format!("{error:#}").chars().take(ERROR_CHARS_MAX).collect();
                    let patch_body = json!({"status": {field: {"message": text}}});
                    self.patch_status(&attachment, patch_body).await?;
                }

                result
            }
        }
    }

    /// Provisions a volume for an unbound claim, or completes an attempt that was interrupted.
    async fn provision(&self, claim: &PersistentVolumeClaim) -> anyhow::Result<()> {
        let needs_volume =
            bound_volume_name(claim).is_empty() && claim.metadata.deletion_timestamp.is_none();
        if !needs_volume && !has_finalizer(claim, PROVISIONING_FINALIZER) {
            return Ok(());
        }

        let key = Key::new("", convert::volume_name(claim));
        let exists = self.get_latest::<PersistentVolume>(&key).await?.is_some();

        // Finish provisioning even if the claim was deleted, because only the response identifies
        // the volume to delete.
        if !exists && let Err(error) = self.create_volume(claim).await {
            let code = error.downcast_ref::<Status>().map(Status::code);
            if code == Some(Code::ResourceExhausted) {
                // Let the scheduler select another node.
                let patch_body = json!({"metadata": {"annotations": {SELECTED_NODE: null}}});
                self.patch(claim, patch_body).await?;
            }

            if needs_volume || may_have_succeeded(&error) {
                return Err(error);
            }
        }

        self.remove_finalizer(claim, PROVISIONING_FINALIZER).await
    }

    /// Calls `CreateVolume` and creates the PersistentVolume. Does nothing while a
    /// `WaitForFirstConsumer` claim has no node.
    async fn create_volume(&self, claim: &PersistentVolumeClaim) -> anyhow::Result<()> {
        let class = claim.spec.as_ref().and_then(|spec| spec.storage_class_name.as_deref());
        let class = self.client.get::<StorageClass>("", class.context("no storage class")?).await?;
        let selected_node = annotation(claim, SELECTED_NODE);
        let delays_binding = class.volume_binding_mode.as_deref() == Some("WaitForFirstConsumer");

        if class.provisioner != self.driver.name || (delays_binding && selected_node.is_none()) {
            return Ok(());
        }

        let mut request =
            self.driver.create_volume_request(claim, &class, self.topologies(selected_node))?;
        request.secrets =
            self.read_secret(convert::secret_reference("provisioner", claim, &class)?).await?;
        self.add_finalizer(claim, PROVISIONING_FINALIZER).await?;

        let required_bytes = request.capacity_range.map_or(0, |range| range.required_bytes);
        let secrets = request.secrets.clone();
        let created = self.controller().create_volume(with_timeout(request)).await?.into_inner();
        let created = created.volume.context("no volume")?;

        // Delete a volume that is too small. A capacity of 0 means unknown.
        if (1..required_bytes).contains(&created.capacity_bytes) {
            let request = pb::DeleteVolumeRequest { volume_id: created.volume_id, secrets };
            self.controller().delete_volume(with_timeout(request)).await?;
            anyhow::bail!(
                "the driver created a volume of {} bytes, but {required_bytes} were requested",
                created.capacity_bytes
            );
        }

        let volume = convert::build_persistent_volume(claim, &class, &created)?;
        self.client.create(&volume).await?;

        let text = format!("Successfully provisioned volume {}", convert::volume_name(claim));
        self.events.record(
            object_reference(claim),
            EventType::Normal,
            "ProvisioningSucceeded",
            text,
        );
        Ok(())
    }

    /// Returns the topology of the selected node, or of all nodes that run the driver.
    fn topologies(&self, selected_node: Option<&str>) -> Vec<pb::Topology> {
        let nodes = selected_node
            .map_or_else(|| self.cache.keys("CSINode"), |node| vec![Key::new("", node)]);
        let topology = |key: &Key| {
            let csi_node = self.cache.get_by_key::<CSINode>(key)?;
            let node = self.cache.get_by_key::<Node>(key)?;
            self.driver.topology(&csi_node, &node)
        };
        nodes.iter().filter_map(topology).collect()
    }

    /// Expands the volume of a claim that requests more storage. The node agent resizes the file
    /// system.
    async fn expand(&self, claim: &PersistentVolumeClaim) -> anyhow::Result<()> {
        let bytes = convert::pending_expansion_bytes(claim)
            .filter(|_| self.driver.supports(Ability::ExpandVolume));
        let Some(bytes) = bytes else { return Ok(()) };
        let volume = self.client.get::<PersistentVolume>("", bound_volume_name(claim)).await?;
        let Some(csi) = csi_source(&volume).ok().filter(|csi| csi.driver == self.driver.name)
        else {
            return Ok(());
        };

        let mut request = self.driver.expand_volume_request(&volume, bytes)?;
        request.secrets = self.read_secret(csi.controller_expand_secret_ref.clone()).await?;

        let allocated = json!({"allocatedResources": {"storage": convert::format_bytes(bytes)?}});
        let state = ResizeState {
            resource_status: "ControllerResizeInProgress",
            condition: "Resizing",
            message: "",
        };
        self.patch_resize_status(claim, allocated, Some(state)).await?;

        let expanded = match self.controller().controller_expand_volume(with_timeout(request)).await
        {
            Ok(expanded) => expanded.into_inner(),
            Err(status) if INFEASIBLE.contains(&status.code()) => {
                let state = ResizeState {
                    resource_status: "ControllerResizeInfeasible",
                    condition: "ControllerResizeError",
                    message: status.message(),
                };
                self.patch_resize_status(claim, json!({}), Some(state)).await?;
                return Err(status.into());
            }
            Err(status) => return Err(status.into()),
        };

        ensure!(
            expanded.capacity_bytes >= bytes,
            "the driver expanded the volume to only {} bytes",
            expanded.capacity_bytes
        );

        let size =
            json!({"capacity": {"storage": convert::format_bytes(expanded.capacity_bytes)?}});
        self.patch(&volume, json!({"spec": size})).await?;

        if expanded.node_expansion_required {
            let state = ResizeState {
                resource_status: "NodeResizePending",
                condition: "FileSystemResizePending",
                message: "Waiting for user to (re-)start a pod to finish file system resize of \
                          volume on node.",
            };
            return self.patch_resize_status(claim, json!({}), Some(state)).await;
        }

        self.patch_resize_status(claim, size, None).await?;
        let text = "Resize volume succeeded".to_owned();
        self.events.record(
            object_reference(claim),
            EventType::Normal,
            "VolumeResizeSuccessful",
            text,
        );
        Ok(())
    }

    /// Patches a claim's resize status. `state` is `None` once the resize is complete.
    async fn patch_resize_status(
        &self,
        claim: &PersistentVolumeClaim,
        mut status: Value,
        state: Option<ResizeState<'_>>,
    ) -> anyhow::Result<()> {
        let condition = |name: &str| match state {
            Some(ResizeState { condition, message, .. }) if condition == name => {
                // Keep the timestamp: changing it would trigger an immediate retry.
                let existing =
                    claim.status.iter().flat_map(|status| status.conditions.iter().flatten());
                let since = existing
                    .filter(|existing| existing.type_ == name)
                    .find_map(|existing| existing.last_transition_time.clone());
                let since = since.unwrap_or_else(|| Time(self.clock.now()));

                json!({"type": name, "status": "True", "message": message, "lastTransitionTime": since})
            }
            _ => json!({"type": name, "$patch": "delete"}),
        };

        status["conditions"] = json!(RESIZE_CONDITIONS.map(condition));
        status["allocatedResourceStatuses"] =
            json!({"storage": state.map(|state| state.resource_status)});
        self.patch_status(claim, json!({"status": status})).await
    }

    /// Deletes the backing volume of a released PersistentVolume with the `Delete` policy, and
    /// removes the finalizers of one that is being deleted. Waits until it has no attachments.
    async fn reclaim(&self, name: &str, volume: &PersistentVolume) -> anyhow::Result<()> {
        if self.cache.count_by_index::<VolumeAttachment>("volume", name) > 0 {
            return Ok(());
        }

        let spec = volume.spec.as_ref().context("no spec")?;
        let should_delete = spec.persistent_volume_reclaim_policy.as_deref() == Some("Delete")
            && annotation(volume, PROVISIONED_BY) == Some(self.driver.name.as_str());
        let terminating = volume.metadata.deletion_timestamp.is_some();

        if let Some(claim_ref) =
            spec.claim_ref.as_ref().filter(|claim_ref| should_delete && claim_ref.uid.is_some())
        {
            if volume.status.as_ref().and_then(|s| s.phase.as_deref()) != Some("Released") {
                return Ok(());
            }

            // The phase was derived from a cache and deletion is irreversible, so check the claim
            // again.
            let namespace = claim_ref.namespace.clone().unwrap_or_default();
            let key = Key::new(namespace, claim_ref.name.clone().unwrap_or_default());
            if let Some(claim) = self.get_latest::<PersistentVolumeClaim>(&key).await? {
                let is_in_use = claim.metadata.uid == claim_ref.uid
                    && ["", name].contains(&bound_volume_name(&claim));
                ensure!(!is_in_use, "claim {key} still uses the volume");
            }

            let secrets = self.read_secret(convert::deletion_secret(volume)).await?;
            let volume_id = csi_source(volume)?.volume_handle.clone();
            let request = pb::DeleteVolumeRequest { volume_id, secrets };
            self.controller().delete_volume(with_timeout(request)).await?;

            if !terminating {
                let uid = volume.metadata.uid.clone().unwrap_or_default();
                let options = DeleteOptions { uid, ..DeleteOptions::default() };
                self.client.delete::<PersistentVolume>("", name, options).await?;
            }
        } else if !terminating {
            return Ok(());
        }

        self.remove_finalizer(volume, &self.driver.finalizer()).await?;
        self.remove_finalizer(volume, PROVISIONER_FINALIZER).await
    }

    /// Calls `ControllerPublishVolume`, if the driver supports it, and marks the attachment as
    /// attached.
    async fn attach(&self, attachment: &VolumeAttachment) -> anyhow::Result<()> {
        if attachment.status.as_ref().is_some_and(|status| status.attached) {
            return Ok(());
        }

        let mut status = json!({"attached": true, "attachError": null});
        if self.driver.supports(Ability::PublishUnpublishVolume) {
            let (volume, request) = self.publish_request(attachment).await?;
            let finalizer = self.driver.finalizer();
            self.add_finalizer(&volume, &finalizer).await?;

            let metadata = json!({"finalizers": [finalizer], "annotations": {NODE_ID_ANNOTATION: request.node_id}});
            self.patch(attachment, json!({"metadata": metadata})).await?;

            let reply = self.controller().controller_publish_volume(with_timeout(request)).await?;
            status["attachmentMetadata"] = json!(reply.into_inner().publish_context);
        }

        self.patch_status(attachment, json!({"status": status})).await
    }

    /// Calls `ControllerUnpublishVolume`, if the volume was published, and removes the attachment's
    /// finalizer.
    async fn detach(&self, attachment: &VolumeAttachment) -> anyhow::Result<()> {
        let finalizer = self.driver.finalizer();
        if has_finalizer(attachment, &finalizer) {
            let pb::ControllerPublishVolumeRequest { volume_id, node_id, secrets, .. } =
                self.publish_request(attachment).await?.1;
            let request = pb::ControllerUnpublishVolumeRequest { volume_id, node_id, secrets };
            self.controller().controller_unpublish_volume(with_timeout(request)).await?;
        }

        self.remove_finalizer(attachment, &finalizer).await
    }

    /// Returns an attachment's volume and its `ControllerPublishVolume` request.
    async fn publish_request(
        &self,
        attachment: &VolumeAttachment,
    ) -> anyhow::Result<(PersistentVolume, pb::ControllerPublishVolumeRequest)> {
        let name = attachment.spec.source.persistent_volume_name.as_deref();
        let volume = self.client.get::<PersistentVolume>("", name.context("no volume")?).await?;
        let node = &attachment.spec.node_name;
        let csi_node = self.cache.get::<CSINode>("", node);
        let entry = csi_node.as_deref().and_then(|csi_node| self.driver.entry(csi_node));
        let id = annotation(attachment, NODE_ID_ANNOTATION)
            .or(entry.map(|entry| entry.node_id.as_str()));
        let id = id.with_context(|| format!("CSINode {node} does not contain the driver"))?;
        let mut request = self.driver.publish_volume_request(&volume, id)?;
        let secret = csi_source(&volume)?.controller_publish_secret_ref.clone();

        request.secrets = self.read_secret(secret).await?;
        Ok((volume, request))
    }

    fn controller(&self) -> ControllerClient<Channel> {
        ControllerClient::new(self.socket.clone())
    }

    /// Reads an object from the API server, because the cache may lack this controller's last
    /// write.
    async fn get_latest<T: Object>(&self, key: &Key) -> Result<Option<T>, client::Error> {
        match self.client.get::<T>(&key.namespace, &key.name).await {
            Err(error) if error.is_not_found() => Ok(None),
            other => other.map(Some),
        }
    }

    async fn read_secret(
        &self,
        reference: Option<SecretReference>,
    ) -> anyhow::Result<HashMap<String, String>> {
        let Some(SecretReference { name: Some(name), namespace: Some(namespace) }) = reference
        else {
            return Ok(HashMap::new());
        };

        let data = self.client.get::<Secret>(&namespace, &name).await?.data.unwrap_or_default();
        let text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).into_owned();
        Ok(data.into_iter().map(|(key, value)| (key, text(value.0))).collect())
    }

    async fn add_finalizer<T: Object>(&self, object: &T, finalizer: &str) -> anyhow::Result<()> {
        if has_finalizer(object, finalizer) {
            return Ok(());
        }
        self.patch(object, json!({"metadata": {"finalizers": [finalizer]}})).await
    }

    /// Removes a finalizer if `object` had it when it was read. Adding a finalizer triggers another
    /// reconcile.
    async fn remove_finalizer<T: Object>(&self, object: &T, finalizer: &str) -> anyhow::Result<()> {
        if !has_finalizer(object, finalizer) {
            return Ok(());
        }
        let patch_body = json!({"metadata": {"$deleteFromPrimitiveList/finalizers": [finalizer]}});
        self.patch(object, patch_body).await
    }

    /// Patches the object with a UID precondition.
    async fn patch<T: Object>(&self, object: &T, patch_body: Value) -> anyhow::Result<()> {
        let key = Key::from_meta(object.metadata());
        let patch = with_uid_precondition(object, patch_body);
        self.client.patch::<T>(&key.namespace, &key.name, patch).await?;
        Ok(())
    }

    /// Patches the object's status with a UID precondition.
    async fn patch_status<T: Object>(&self, object: &T, patch_body: Value) -> anyhow::Result<()> {
        let key = Key::from_meta(object.metadata());
        let patch = with_uid_precondition(object, patch_body);
        self.client.patch_status::<T>(&key.namespace, &key.name, patch).await?;
        Ok(())
    }

    fn warn<T: Object>(&self, object: &T, reason: &str, error: &anyhow::Error) {
        self.events.record(
            object_reference(object),
            EventType::Warning,
            reason,
            format!("{error:#}"),
        );
    }
}

/// Builds a strategic merge patch that fails if `object` has been recreated.
fn with_uid_precondition<T: Object>(object: &T, mut patch_body: Value) -> Patch {
    patch_body["metadata"]["uid"] = json!(object.metadata().uid);
    Patch::Strategic(patch_body)
}

/// Returns the name of the claim's volume, or an empty string.
fn bound_volume_name(claim: &PersistentVolumeClaim) -> &str {
    claim.spec.as_ref().and_then(|spec| spec.volume_name.as_deref()).unwrap_or_default()
}

fn has_finalizer<T: Object>(object: &T, finalizer: &str) -> bool {
    object.metadata().finalizers.iter().flatten().any(|existing| existing == finalizer)
}

/// Returns whether the volume may exist despite the error, so that a retry is needed to find out.
fn may_have_succeeded(error: &anyhow::Error) -> bool {
    let Some(status) = error.downcast_ref::<Status>() else {
        return error.downcast_ref::<client::Error>().is_some_and(|error| !error.is_not_found());
    };

    let non_final = [Code::Cancelled, Code::DeadlineExceeded, Code::Unavailable, Code::Aborted];

    // A status with a source is a transport error, not the driver's response.
    non_final.contains(&status.code()) || std::error::Error::source(status).is_some()
}
