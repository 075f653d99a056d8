//! Calls the driver for claims, volumes and attachments, and writes down what it answers.
//!
//! A finalizer is set before the driver is asked, and every call may be repeated: so nothing is leaked when we are killed. Those of
//! volumes and attachments are the ones of Kubernetes' sidecars, so that either can take over from the other.

use std::collections::HashMap;

use anyhow::{Context as _, ensure};
use client::client::{Delete, Object};
use client::plan::reference;
use client::{Key, Patch};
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

use super::messages::{self, Ability, PROVISIONED, PROVISIONED_BY, annotation, source};
use super::{Sidecar, Work, timed};

/// The finalizer of a claim for which the driver may have a volume that no PersistentVolume tells of.
const PROVISIONING: &str = "ironclad.io/csi-provisioning";
const STORAGE_PROVISIONER: &str = "volume.kubernetes.io/storage-provisioner";
const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";
/// What the driver calls an attachment's node, which may be gone when the volume is detached.
const NODE_ID: &str = "csi.alpha.kubernetes.io/node-id";
/// An attachment's error may have 1,024 bytes.
const ERROR_CHARS_MAX: usize = 256;
const RESIZE_CONDITIONS: [&str; 3] =
    ["Resizing", "ControllerResizeError", "FileSystemResizePending"];
/// Answers after which the same size is not asked for again.
const INFEASIBLE: [Code; 3] = [Code::InvalidArgument, Code::OutOfRange, Code::NotFound];

impl Sidecar {
    /// Does what an object needs, if it is the driver's.
    pub(super) async fn reconcile(&self, work: &Work) -> anyhow::Result<()> {
        let driver = self.driver.name.as_str();
        match work {
            Work::Claim(key) => {
                let claim = self.fresh::<PersistentVolumeClaim>(key).await?;
                let Some(claim) = claim else { return Ok(()) };
                if annotation(&claim, STORAGE_PROVISIONER) == Some(driver) {
                    let done = self.provision(&claim).await;
                    done.inspect_err(|error| self.warn(&claim, "ProvisioningFailed", error))?;
                }
                let done = self.expand(&claim).await;
                done.inspect_err(|error| self.warn(&claim, "VolumeResizeFailed", error))
            }
            Work::Volume(name) => {
                let volume = self.fresh::<PersistentVolume>(&Key::new("", name)).await?;
                let volume = volume.filter(|of| source(of).is_ok_and(|csi| csi.driver == driver));
                let Some(volume) = volume else { return Ok(()) };
                let done = self.reclaim(name, &volume).await;
                done.inspect_err(|error| self.warn(&volume, "VolumeFailedDelete", error))
            }
            Work::Attachment(name) => {
                let found = self.fresh::<VolumeAttachment>(&Key::new("", name)).await?;
                let found = found.filter(|of| of.spec.attacher == driver);
                let Some(attachment) = found else { return Ok(()) };
                let (field, done) = match attachment.metadata.deletion_timestamp {
                    None => ("attachError", self.attach(&attachment).await),
                    Some(_) => ("detachError", self.detach(&attachment).await),
                };
                if let Err(error) = &done {
                    let text: String = format!("{error:#}").chars().take(ERROR_CHARS_MAX).collect();
                    let change = json!({"status": {field: {"message": text}}});
                    self.patch(&attachment, "status", change).await?;
                }
                done
            }
        }
    }

    async fn provision(&self, claim: &PersistentVolumeClaim) -> anyhow::Result<()> {
        let wanted = bound_to(claim).is_empty() && claim.metadata.deletion_timestamp.is_none();
        if !wanted && !is_held(claim, PROVISIONING) {
            return Ok(());
        }
        let key = Key::new("", messages::volume_name(claim));
        let exists = self.fresh::<PersistentVolume>(&key).await?.is_some();
        // What was begun is finished even if nobody wants it now: only so do we learn which volume to delete.
        if !exists && let Err(error) = self.create(claim).await {
            let code = error.downcast_ref::<Status>().map(Status::code);
            if code == Some(Code::ResourceExhausted) {
                // The scheduler chooses again.
                let change = json!({"metadata": {"annotations": {SELECTED_NODE: null}}});
                self.patch(claim, "", change).await?;
            }
            if wanted || is_uncertain(&error) {
                return Err(error);
            }
        }
        self.release(claim, PROVISIONING).await
    }

    async fn create(&self, claim: &PersistentVolumeClaim) -> anyhow::Result<()> {
        let class = claim.spec.as_ref().and_then(|spec| spec.storage_class_name.as_deref());
        let class = self.client.get::<StorageClass>("", class.context("no storage class")?).await?;
        let selected = annotation(claim, SELECTED_NODE);
        let waits = class.volume_binding_mode.as_deref() == Some("WaitForFirstConsumer");
        if class.provisioner != self.driver.name || (waits && selected.is_none()) {
            return Ok(());
        }
        let mut request = self.driver.creation(claim, &class, self.topologies(selected))?;
        request.secrets = self.secrets(messages::secret("provisioner", claim, &class)?).await?;
        self.hold(claim, PROVISIONING).await?;
        let wanted = request.capacity_range.map_or(0, |range| range.required_bytes);
        let secrets = request.secrets.clone();
        let made = self.controller().create_volume(timed(request)).await?.into_inner();
        let made = made.volume.context("no volume")?;
        if (1..wanted).contains(&made.capacity_bytes) {
            let request = pb::DeleteVolumeRequest { volume_id: made.volume_id, secrets };
            self.controller().delete_volume(timed(request)).await?;
            anyhow::bail!(
                "the driver made {} bytes of the {wanted} asked for",
                made.capacity_bytes
            );
        }
        let volume = messages::volume(claim, &class, &made)?;
        self.client.create(&volume).await?;
        let text = format!("Successfully provisioned volume {}", messages::volume_name(claim));
        self.events.record(reference(claim), "Normal", "ProvisioningSucceeded", text);
        Ok(())
    }

    /// Where the selected node is in the driver's eyes, or all nodes that have the driver.
    fn topologies(&self, selected: Option<&str>) -> Vec<pb::Topology> {
        let nodes =
            selected.map_or_else(|| self.cache.keys("CSINode"), |node| vec![Key::new("", node)]);
        let topology = |key: &Key| {
            let (drivers, node) = (self.cache.at::<CSINode>(key)?, self.cache.at::<Node>(key)?);
            self.driver.topology(&drivers, &node)
        };
        nodes.iter().filter_map(topology).collect()
    }

    /// Has the driver enlarge the volume of a claim that asks for more; the node's agent does the rest.
    async fn expand(&self, claim: &PersistentVolumeClaim) -> anyhow::Result<()> {
        let bytes = messages::growth(claim).filter(|_| self.driver.can(Ability::ExpandVolume));
        let Some(bytes) = bytes else { return Ok(()) };
        let volume = self.client.get::<PersistentVolume>("", bound_to(claim)).await?;
        let Some(csi) = source(&volume).ok().filter(|csi| csi.driver == self.driver.name) else {
            return Ok(());
        };
        let mut request = self.driver.expansion(&volume, bytes)?;
        request.secrets = self.secrets(csi.controller_expand_secret_ref.clone()).await?;
        let begun = json!({"allocatedResources": {"storage": messages::amount(bytes)?}});
        self.resizing(claim, begun, Some(("ControllerResizeInProgress", "Resizing", ""))).await?;
        let grown = match self.controller().controller_expand_volume(timed(request)).await {
            Ok(grown) => grown.into_inner(),
            Err(status) if INFEASIBLE.contains(&status.code()) => {
                let state =
                    ("ControllerResizeInfeasible", "ControllerResizeError", status.message());
                self.resizing(claim, json!({}), Some(state)).await?;
                return Err(status.into());
            }
            Err(status) => return Err(status.into()),
        };
        ensure!(grown.capacity_bytes >= bytes, "the driver made {} bytes", grown.capacity_bytes);
        let size = json!({"capacity": {"storage": messages::amount(grown.capacity_bytes)?}});
        self.patch(&volume, "", json!({"spec": size})).await?;
        if grown.node_expansion_required {
            let text = "Waiting for user to (re-)start a pod to finish file system resize of volume on node.";
            let state = ("NodeResizePending", "FileSystemResizePending", text);
            return self.resizing(claim, json!({}), Some(state)).await;
        }
        self.resizing(claim, size, None).await?;
        let text = "Resize volume succeeded".to_owned();
        self.events.record(reference(claim), "Normal", "VolumeResizeSuccessful", text);
        Ok(())
    }

    /// Adds to a claim's status how far it has grown: the state, the one condition about its size, and a message.
    async fn resizing(
        &self,
        claim: &PersistentVolumeClaim,
        mut status: Value,
        state: Option<(&str, &str, &str)>,
    ) -> anyhow::Result<()> {
        let condition = |name: &str| match state {
            Some((_, it, message)) if it == name => {
                // Another time at each try would be a change of the claim, and so a reason to try at once.
                let had = claim.status.iter().flat_map(|status| status.conditions.iter().flatten());
                let since = had
                    .filter(|had| had.type_ == name)
                    .find_map(|had| had.last_transition_time.clone());
                let since = since.unwrap_or_else(|| Time(self.clock.now()));
                json!({"type": name, "status": "True", "message": message, "lastTransitionTime": since})
            }
            _ => json!({"type": name, "$patch": "delete"}),
        };
        status["conditions"] = json!(RESIZE_CONDITIONS.map(condition));
        status["allocatedResourceStatuses"] = json!({"storage": state.map(|(state, ..)| state)});
        self.patch(claim, "status", json!({"status": status})).await
    }

    async fn reclaim(&self, name: &str, volume: &PersistentVolume) -> anyhow::Result<()> {
        if self.cache.count_at::<VolumeAttachment>("volume", name) > 0 {
            return Ok(());
        }
        let spec = volume.spec.as_ref().context("no spec")?;
        let deletes = spec.persistent_volume_reclaim_policy.as_deref() == Some("Delete")
            && annotation(volume, PROVISIONED_BY) == Some(self.driver.name.as_str());
        let going = volume.metadata.deletion_timestamp.is_some();
        if let Some(of) = spec.claim_ref.as_ref().filter(|of| deletes && of.uid.is_some()) {
            if volume.status.as_ref().and_then(|s| s.phase.as_deref()) != Some("Released") {
                return Ok(());
            }
            // The phase was decided from a cache, and data does not come back.
            let namespace = of.namespace.clone().unwrap_or_default();
            let key = Key::new(namespace, of.name.clone().unwrap_or_default());
            if let Some(claim) = self.fresh::<PersistentVolumeClaim>(&key).await? {
                let uses = claim.metadata.uid == of.uid && ["", name].contains(&bound_to(&claim));
                ensure!(!uses, "claim {key} still has the volume");
            }
            let secrets = self.secrets(messages::deletion_secret(volume)).await?;
            let volume_id = source(volume)?.volume_handle.clone();
            let request = pb::DeleteVolumeRequest { volume_id, secrets };
            self.controller().delete_volume(timed(request)).await?;
            if !going {
                let uid = volume.metadata.uid.clone().unwrap_or_default();
                let how = Delete { uid, ..Delete::default() };
                self.client.delete::<PersistentVolume>("", name, how).await?;
            }
        } else if !going {
            return Ok(());
        }
        self.release(volume, &self.driver.finalizer()).await?;
        self.release(volume, PROVISIONED).await
    }

    async fn attach(&self, attachment: &VolumeAttachment) -> anyhow::Result<()> {
        if attachment.status.as_ref().is_some_and(|status| status.attached) {
            return Ok(());
        }
        let mut status = json!({"attached": true, "attachError": null});
        if self.driver.can(Ability::PublishUnpublishVolume) {
            let (volume, request) = self.publication(attachment).await?;
            let finalizer = self.driver.finalizer();
            self.hold(&volume, &finalizer).await?;
            let held =
                json!({"finalizers": [finalizer], "annotations": {NODE_ID: request.node_id}});
            self.patch(attachment, "", json!({"metadata": held})).await?;
            let reply = self.controller().controller_publish_volume(timed(request)).await?;
            status["attachmentMetadata"] = json!(reply.into_inner().publish_context);
        }
        self.patch(attachment, "status", json!({"status": status})).await
    }

    async fn detach(&self, attachment: &VolumeAttachment) -> anyhow::Result<()> {
        let finalizer = self.driver.finalizer();
        if is_held(attachment, &finalizer) {
            let pb::ControllerPublishVolumeRequest { volume_id, node_id, secrets, .. } =
                self.publication(attachment).await?.1;
            let request = pb::ControllerUnpublishVolumeRequest { volume_id, node_id, secrets };
            self.controller().controller_unpublish_volume(timed(request)).await?;
        }
        self.release(attachment, &finalizer).await
    }

    /// An attachment's volume, and the call that attaches it.
    async fn publication(
        &self,
        attachment: &VolumeAttachment,
    ) -> anyhow::Result<(PersistentVolume, pb::ControllerPublishVolumeRequest)> {
        let name = attachment.spec.source.persistent_volume_name.as_deref();
        let volume = self.client.get::<PersistentVolume>("", name.context("no volume")?).await?;
        let node = &attachment.spec.node_name;
        let drivers = self.cache.get::<CSINode>("", node);
        let entry = drivers.as_deref().and_then(|drivers| self.driver.entry(drivers));
        let id = annotation(attachment, NODE_ID).or(entry.map(|entry| entry.node_id.as_str()));
        let id = id.with_context(|| format!("CSINode {node} does not contain the driver"))?;
        let mut request = self.driver.publication(&volume, id)?;
        let secret = source(&volume)?.controller_publish_secret_ref.clone();
        request.secrets = self.secrets(secret).await?;
        Ok((volume, request))
    }

    fn controller(&self) -> ControllerClient<Channel> {
        ControllerClient::new(self.socket.clone())
    }

    /// An object by the server's own word: the cache may lack what we wrote last.
    async fn fresh<T: Object>(&self, key: &Key) -> Result<Option<T>, client::Error> {
        match self.client.get::<T>(&key.namespace, &key.name).await {
            Err(error) if error.is_not_found() => Ok(None),
            other => other.map(Some),
        }
    }

    async fn secrets(
        &self,
        of: Option<SecretReference>,
    ) -> anyhow::Result<HashMap<String, String>> {
        let Some(SecretReference { name: Some(name), namespace: Some(namespace) }) = of else {
            return Ok(HashMap::new());
        };
        let data = self.client.get::<Secret>(&namespace, &name).await?.data.unwrap_or_default();
        let text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).into_owned();
        Ok(data.into_iter().map(|(key, value)| (key, text(value.0))).collect())
    }

    async fn hold<T: Object>(&self, object: &T, finalizer: &str) -> anyhow::Result<()> {
        if is_held(object, finalizer) {
            return Ok(());
        }
        self.patch(object, "", json!({"metadata": {"finalizers": [finalizer]}})).await
    }

    /// Takes off a finalizer that `object` had when it was read. Setting one is a change, which brings another round.
    async fn release<T: Object>(&self, object: &T, finalizer: &str) -> anyhow::Result<()> {
        if !is_held(object, finalizer) {
            return Ok(());
        }
        let change = json!({"metadata": {"$deleteFromPrimitiveList/finalizers": [finalizer]}});
        self.patch(object, "", change).await
    }

    /// Changes exactly this object, not a later one of its name.
    async fn patch<T: Object>(
        &self,
        object: &T,
        subresource: &str,
        mut change: Value,
    ) -> anyhow::Result<()> {
        change["metadata"]["uid"] = json!(object.metadata().uid);
        let (key, patch) = (Key::of(object.metadata()), Patch::Strategic(change));
        self.client.patch::<T>(&key.namespace, &key.name, subresource, patch).await?;
        Ok(())
    }

    fn warn<T: Object>(&self, about: &T, reason: &str, error: &anyhow::Error) {
        self.events.record(reference(about), "Warning", reason, format!("{error:#}"));
    }
}

/// The name of a claim's volume; empty while it has none.
fn bound_to(claim: &PersistentVolumeClaim) -> &str {
    claim.spec.as_ref().and_then(|spec| spec.volume_name.as_deref()).unwrap_or_default()
}

fn is_held<T: Object>(object: &T, finalizer: &str) -> bool {
    object.metadata().finalizers.iter().flatten().any(|held| held == finalizer)
}

/// Whether the driver may have a volume in spite of an error, and another try can tell.
fn is_uncertain(error: &anyhow::Error) -> bool {
    let Some(status) = error.downcast_ref::<Status>() else {
        return error.downcast_ref::<client::Error>().is_some_and(|error| !error.is_not_found());
    };
    let open = [Code::Cancelled, Code::DeadlineExceeded, Code::Unavailable, Code::Aborted];
    // One with a source is of the connection, not the driver's answer.
    open.contains(&status.code()) || std::error::Error::source(status).is_some()
}
