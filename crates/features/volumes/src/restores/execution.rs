//! Performs the steps of a restore.

use std::path::Path;
use std::sync::Arc;

use apimachinery::history::UNDELETED_FROM_ANNOTATION;
use client::local_volumes::{self, LocalVolume, VolumeFormat};
use client::undeleted_claims::NAMESPACE_UID_ANNOTATION;
use client::{Key, Patch};
use collect_btree::CollectBTree as _;
use daemon::Clock;
use jiff::Timestamp;
use k8s_openapi::api::authorization::v1::SelfSubjectAccessReview;
use k8s_openapi::api::core::v1::{Namespace, PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::storage::v1::StorageClass;
use kinds::compose_release::files_claim;
use kinds::condition::{self, Condition, printable};
use kinds::restore::{
    COMPLETE, FAILED, RestorePhase, RestoreReason, RestoreStatus, RestoredVolume, STALLED,
};
use oci::registry::STORE_ANNOTATION;
use serde_json::{Value, json};
use store_backup::recovery::volumes::RecoveryOptions;
use store_backup::target::Target;
use volume_inventory::Volume;
use well_known::annotations::{FOLDER, RECOVERY, RESTORED_FROM};
use wire::apiserver::transfer_start::Kind;
use wire::apiserver::{
    RelativePaths, RenamedFile, ReplaceVolumeRequest, TransferStart, VolumeRequest,
};

use super::catch_up::NewestObjects;
use super::request::{Cause, Restore, STAGING_PREFIX};
use super::steps::Step;
use super::survey::Survey;
use super::{catch_up, mismatch, plan, rehearsal};
use crate::catalog::{Point, VolumeBackup, lineage};
use crate::claims::actual_bytes;
use crate::cluster::{CHUNK_BYTES, VolumeClient, node_error, report_progress, transfer_start};
use crate::config::Config;
use crate::error::{Error, Result};
use crate::hold;
use crate::objects::matching::Matching;
use crate::objects::{self, BINDING_ANNOTATIONS, Origin, Outcome};
use crate::passwords::{self, Password};
use crate::repository::Repository;
use crate::repository::rest_server::{self, Access};
use crate::targets::Targets;

/// The most notes and copies in a status.
const MAX_LISTED: usize = 500;

/// The condition of a restore that has begun to replace objects.
const OBJECTS_REPLACED: &str = "ObjectsReplaced";

fn has_replaced_objects(restore: &Restore) -> bool {
    condition::find(&restore.status.conditions, OBJECTS_REPLACED).is_some()
}

/// Returns whether `matching` changes anything, and records that before it does. An attempt after a crash
/// would find nothing to replace, and restart no pod.
async fn begin_replacement(
    restore: &Restore,
    matching: &Matching<'_>,
    now: Timestamp,
) -> Result<bool> {
    if has_replaced_objects(restore) {
        return Ok(true);
    }
    if matching.preview().await?.is_empty() {
        return Ok(false);
    }

    let replaced = Condition::new(OBJECTS_REPLACED, true, RestoreReason::Restored, "", now);
    let record = |status: &mut RestoreStatus| {
        condition::set(&mut status.conditions, replaced);
    };
    restore.update_status(matching.cluster, record).await?;
    Ok(true)
}

/// One step of one restore.
pub(super) struct Execution<'a> {
    pub(super) cluster: &'a VolumeClient,
    /// Has the rights of the user who asked. It makes each change inside the namespace.
    pub(super) author: VolumeClient,
    pub(super) config: &'a Config,
    pub(super) targets: &'a Targets,
    pub(super) clock: &'a Clock,
    pub(super) restore: &'a Restore,
}

/// A point, with the target that has it.
struct LocatedPoint {
    point: Arc<Point>,
    target: Target,
}

/// Returns the PersistentVolume of a planned volume, unless it is deleted or has another claim.
pub(super) async fn find_volume(
    cluster: &VolumeClient,
    restore: &Restore,
    planned: &RestoredVolume,
) -> Result<Option<Volume>> {
    let volume = cluster
        .find::<PersistentVolume>("", &planned.volume_name)
        .await?
        .as_ref()
        .and_then(Volume::new);
    let claim = Key::new(restore.target_namespace(), &planned.claim_name);
    Ok(volume.filter(|volume| volume.claim == claim && !volume.is_deleted()))
}

impl Execution<'_> {
    pub(super) async fn perform(&self, step: Step) -> Result<()> {
        let Self { cluster, restore, .. } = self;
        let volumes = &restore.status.volumes;

        // Without the boxes, the nested futures overflow the stack of a debug build.
        match step {
            Step::Plan => Box::pin(self.plan()).await,
            Step::Prepare => Box::pin(self.prepare()).await,
            Step::Fill(index) => Box::pin(self.fill(index)).await,
            Step::Hold(index) => {
                let planned = &volumes[index];
                hold::take_for_switch(
                    cluster,
                    &self.volume(planned).await?,
                    &planned.node,
                    restore.uid(),
                )
                .await
            }
            Step::DeletePods(uids) => {
                let mut pods = cluster.active_pods(&restore.target_namespace()).await?;
                pods.retain(|pod| pod.metadata.uid.as_ref().is_some_and(|uid| uids.contains(uid)));
                for pod in pods {
                    self.author.delete::<Pod>(&pod.metadata).await?;
                }
                Ok(())
            }
            Step::Replace(index) => self.replace(&volumes[index]).await.map(drop),
            Step::Release => Box::pin(self.release()).await,
            Step::CreateObjects => Box::pin(self.create_objects()).await,
            Step::Enter(phase) => self.enter(phase).await,
            Step::Conclude(cause) => {
                restore.update_status(cluster, |status| self.conclude(status, &cause)).await
            }
            Step::CleanUp => Box::pin(self.clean_up()).await,
        }
    }

    /// Switches a volume to its restored data, unless it has that. Returns what was renamed in its folder.
    async fn replace(&self, planned: &RestoredVolume) -> Result<Vec<RenamedFile>> {
        let request = self.replace_request(planned).await?;
        let state = self.cluster.nodes().replace(request).await.map_err(node_error)?;
        Ok(state.into_inner().renamed_files)
    }

    async fn release(&self) -> Result<()> {
        let Self { cluster, restore, .. } = self;
        let mut outcome = Outcome::default();

        // A node shows the new identity before all files have reached a folder.
        for planned in &restore.status.volumes {
            let was_switched =
                planned.identity.is_some() && planned.identity != planned.previous_identity;
            if was_switched && find_volume(cluster, restore, planned).await?.is_some() {
                for RenamedFile { from, to } in self.replace(planned).await? {
                    outcome
                        .notes
                        .push(format!("{from} on {} was moved aside to {to}", planned.node));
                }
            }
        }

        // No pod has the restored data yet, and none has the replaced data any more.
        if let Some(id) = &restore.status.matching_point
            && restore.spec.options.replace
        {
            Box::pin(self.match_objects(id, &mut outcome)).await?;
        }

        for planned in &restore.status.volumes {
            let volume = find_volume(cluster, restore, planned).await?;
            if let Some(volume) =
                volume.filter(|volume| hold::holder(volume) == Some(restore.uid()))
            {
                hold::release(cluster, &volume, &planned.node).await?;
            }
        }

        // The next phase reports what is still missing.
        let record = |status: &mut RestoreStatus| {
            status.notes.extend(outcome.notes.iter().map(|note| printable(note)));
            self.set_phase(status, RestorePhase::CreatingObjects);
        };
        restore.update_status(cluster, record).await
    }

    async fn enter(&self, phase: RestorePhase) -> Result<()> {
        self.restore.update_status(self.cluster, |status| self.set_phase(status, phase)).await
    }

    fn set_phase(&self, status: &mut RestoreStatus, phase: RestorePhase) {
        status.phase = phase;
        status.phase_time = Some(self.clock.now().into());
        status.failures = 0;
        status.progress.clear();
        status.conditions.retain(|condition| condition.type_ != STALLED);
        status.copies.truncate(MAX_LISTED);
        truncate_notes(&mut status.notes);
    }

    fn conclude(&self, status: &mut RestoreStatus, Cause { reason, message }: &Cause) {
        let has_succeeded = matches!(
            reason,
            RestoreReason::Restored | RestoreReason::DryRun | RestoreReason::Rehearsed
        );
        let type_ = if has_succeeded { COMPLETE } else { FAILED };
        condition::set(
            &mut status.conditions,
            Condition::new(type_, true, *reason, message, self.clock.now()),
        );

        // No user follows this restore.
        let is_unreported = !has_succeeded && mismatch::message(self.restore).is_none();
        if is_unreported && self.restore.spec.after_revision.is_some() {
            mismatch::record(status, message, self.clock.now());
        }

        let has_started = status.phase != RestorePhase::Pending;
        self.set_phase(
            status,
            if has_started { RestorePhase::CleaningUp } else { RestorePhase::Finished },
        );
    }

    async fn plan(&self) -> Result<()> {
        let Self { cluster, config, targets, restore, .. } = self;
        let survey = Survey::take(cluster, config, targets, restore, self.clock.now()).await?;

        let mut request = Restore::clone(restore);
        let mut recreation = None;
        if let Some(revision) = restore.spec.after_revision {
            recreation = catch_up::recreation(restore, revision, &survey);
            match catch_up::newest_objects(restore, revision, &survey, &config.node_name)? {
                NewestObjects::Point(point) => request.spec.options.from = vec![point],
                _ if recreation.is_some() => {}
                NewestObjects::ClusterBackup => return restore.delete(cluster).await,
                NewestObjects::WithVolumes => {
                    let cause =
                        Cause::new(RestoreReason::Restored, "the objects come with the volumes");
                    return restore
                        .update_status(cluster, |status| self.conclude(status, &cause))
                        .await;
                }
            }
        }
        let mut plan = plan::plan(&request, &survey);
        if plan.obstacle.is_some()
            && restore.is_for_recovery()
            && survey.nodes.unreachable.contains(&config.node_name)
        {
            return Err(Error::NodeStarting(config.node_name.clone()));
        }
        plan.obstacle = recreation.or(plan.obstacle);

        if restore.spec.is_isolated() && !config.has_network_policies {
            let message = "a copy cannot be isolated while NetworkPolicies are disabled. With --to, you can pass --no-isolation";
            plan.obstacle = Some(Cause::new(RestoreReason::Unsuitable, message));
        }
        if plan.obstacle.is_none() {
            let checked = Box::pin(async {
                if restore.requester.is_some()
                    && plan.volumes.iter().any(|planned| planned.previous_node.is_some())
                {
                    self.check_rights().await?;
                }
                self.check_objects(&mut plan).await?;
                self.check_sources(&plan.volumes).await
            })
            .await;
            plan.obstacle =
                checked.err().map(|error| Cause::new(RestoreReason::Unsuitable, error.to_string()));
        }

        let dry_run = restore
            .spec
            .options
            .dry_run
            .then(|| Cause::new(RestoreReason::DryRun, "nothing was changed"));
        let record = |status: &mut RestoreStatus| {
            status.copies = plan.copies;
            status.volumes = plan.volumes;
            status.notes = plan.notes.iter().map(|note| printable(note)).collect();
            status.recovery_point = plan.point;
            status.matching_point = plan.matching_point;
            if let Some(plan::Survivor { claim, point }) = &plan.survivor
                && plan.obstacle.is_none()
                && dry_run.is_none()
            {
                mismatch::record_survivor(status, claim, point, self.clock.now());
            }

            match plan.obstacle.or(dry_run) {
                Some(cause) => self.conclude(status, &cause),
                None => self.set_phase(status, RestorePhase::Preparing),
            }
        };
        restore.update_status(cluster, record).await
    }

    /// The controller switches the data itself, so the user must be able to destroy it anyway.
    async fn check_rights(&self) -> Result<()> {
        let kind = client::Kind {
            group: "authorization.k8s.io".to_owned(),
            version: "v1".to_owned(),
            resource: "selfsubjectaccessreviews".to_owned(),
        };

        for resource in ["persistentvolumeclaims", "pods"] {
            let attributes = json!({"namespace": self.restore.target_namespace(), "verb": "delete", "resource": resource});
            let review = json!({"apiVersion": "authorization.k8s.io/v1", "kind": "SelfSubjectAccessReview", "spec": {"resourceAttributes": attributes}});
            let response =
                self.author.client.create_raw(&kind, "", review.to_string().into()).await?;

            let status = serde_json::from_slice::<SelfSubjectAccessReview>(&response.json)?.status;
            if status.is_none_or(|status| !status.allowed) {
                return Err(Error::MayNotReplace { resource });
            }
        }
        Ok(())
    }

    /// Checks that the plan's objects may be written, before any volume is changed. A rehearsal has a new
    /// namespace.
    async fn check_objects(&self, plan: &mut plan::Plan) -> Result<()> {
        let Self { cluster, author, restore, .. } = self;
        let spec = &restore.spec;
        if plan.is_undo && spec.options.has_objects() {
            let mut earlier = Restore::list(cluster).await?;
            earlier.retain(|other| {
                other.target_namespace() == restore.target_namespace()
                    && !other.spec.options.dry_run
                    && other.uid() != restore.uid()
                    && other.status.volumes.iter().any(|volume| volume.recovery_point.is_some())
            });
            if earlier
                .iter()
                .max_by_key(|other| other.created_at())
                .is_some_and(has_replaced_objects)
            {
                return Err(Error::ObjectsWereReplaced);
            }
        }
        if plan.point.is_none() || spec.rehearsal || spec.options.claim_name.is_some() {
            return Ok(());
        }

        let located = self.locate(plan.point.as_deref()).await?;
        let namespace = &restore.target_namespace();
        objects::check_destination(cluster, &located.point.namespace, spec, namespace).await?;

        let replaces = spec.options.replace && plan.matching_point.is_some();
        let may_be_outdated = plan.outruns_point && *namespace == spec.namespace;
        let has_choices = !spec.hosts.is_empty() || !spec.start.is_empty();
        let has_objects = spec.options.has_objects() && located.point.objects_digest.is_some();
        if !has_objects || !(replaces || may_be_outdated || has_choices) {
            return Ok(());
        }

        let objects = &self.read_objects(&located, &mut Outcome::default()).await?;
        if may_be_outdated {
            objects::outdated::check(cluster, &located.point, objects).await?;
        }
        if replaces {
            let matching = Matching { cluster, author, namespace, objects };
            matching.check_keeps_claims().await?;
            let changes =
                matching.preview().await.map_err(|error| Error::Mismatched(error.to_string()))?;
            if spec.options.dry_run {
                plan.notes.extend(changes);
            }
        }
        Ok(())
    }

    /// Checks the passwords and StorageClasses before anything is created.
    async fn check_sources(&self, volumes: &[RestoredVolume]) -> Result<()> {
        for id in
            volumes.iter().filter_map(|planned| planned.recovery_point.as_deref()).collect_set()
        {
            let located = self.locate(Some(id)).await?;
            for planned in
                volumes.iter().filter(|planned| planned.recovery_point.as_deref() == Some(id))
            {
                if planned.identity.is_none() {
                    self.password(&located).await?;
                }
                if planned.previous_node.is_none() {
                    self.new_volume(planned, &self.new_claim(planned, &located.point)?).await?;
                }
            }
        }
        Ok(())
    }

    /// Finds a point. Of several copies of it, an undamaged one is preferred.
    async fn locate(&self, id: Option<&str>) -> Result<LocatedPoint> {
        let spec = &self.restore.spec;
        let mut result = Err(Error::PointGone);

        for target in self.targets.readable(spec.directory.as_deref().map(Path::new))? {
            let catalog = match self.targets.read(&target, &spec.namespace).await {
                Ok(catalog) => catalog,
                Err(error) => {
                    result = result.or(Err(error));
                    continue;
                }
            };

            if let Some(point) = catalog.points.iter().find(|point| Some(point.id.as_str()) == id) {
                result = Ok(LocatedPoint { point: point.clone(), target });
                if !point.volumes.iter().any(|backup| catalog.is_damaged(backup)) {
                    break;
                }
            }
        }
        result
    }

    async fn password(&self, LocatedPoint { point, target }: &LocatedPoint) -> Result<Password> {
        for password in passwords::all(self.cluster).await? {
            let opens = match (&point.key_id, point.volumes.first()) {
                (None, Some(backup)) => {
                    Repository::new(target, &backup.repository, &password).opens().await
                }
                (id, _) => *id == Some(password.id()),
            };
            if opens {
                return Ok(password);
            }
        }

        Err(Error::UnknownPassword(point.name.clone()))
    }

    async fn volume(&self, planned: &RestoredVolume) -> Result<Volume> {
        let volume = find_volume(self.cluster, self.restore, planned).await?;
        volume.ok_or_else(|| Error::VolumeLost(planned.claim_name.clone()))
    }

    async fn prepare(&self) -> Result<()> {
        let Self { cluster, restore, .. } = self;
        if cluster.find::<Namespace>("", &restore.target_namespace()).await?.is_none() {
            let located = self.locate(restore.status.recovery_point.as_deref()).await?;
            Box::pin(self.create_namespace(&located.point)).await?;
        }
        if restore.spec.is_isolated() {
            objects::isolate_namespace(&self.author, &restore.target_namespace()).await?;
        }

        for planned in &restore.status.volumes {
            match find_volume(cluster, restore, planned).await? {
                None if planned.previous_node.is_none() => {
                    Box::pin(self.create_claim(planned)).await?
                }
                Some(volume) if !volume.has_data() && !volume.is_populating() => {
                    hold::take_while_empty(cluster, &volume).await?
                }
                _ => {}
            }

            if planned.identity.is_some() {
                let request =
                    ReplaceVolumeRequest { dry_run: true, ..self.replace_request(planned).await? };
                cluster.nodes().replace(request).await.map_err(node_error)?;
            }
        }

        // After a restore of the cluster, the volumes are held from the start.
        let mut outcome = Outcome::default();
        if let Some(id) = &restore.status.matching_point
            && !restore.spec.options.replace
        {
            let matched = Box::pin(self.match_objects(id, &mut outcome)).await;
            matched.map_err(|error| match restore.spec.after_revision {
                // It has no data that --skip-objects could restore.
                Some(_) => error,
                None => Error::Mismatched(error.to_string()),
            })?;
            if outcome.is_blocked {
                return Err(Error::Mismatched(outcome.failures.join("; ")));
            }
        }
        let record = |status: &mut RestoreStatus| {
            status.notes.extend(outcome.lines_by_urgency().map(|note| printable(note)));
            if let Some(failure) = outcome.failures.first() {
                mismatch::record(status, failure, self.clock.now());
            }
            self.set_phase(status, RestorePhase::Filling);
        };
        restore.update_status(cluster, record).await
    }

    /// Replaces the namespace's objects with those of a point, while the volumes are held.
    async fn match_objects(&self, id: &str, outcome: &mut Outcome) -> Result<()> {
        let Self { cluster, author, restore, .. } = self;
        let located = self.locate(Some(id)).await?;
        let point = &located.point;
        if point.objects_digest.is_none() {
            let failure = format!(
                "the point {} has none, so the cluster's backup has supplied them",
                point.name
            );
            outcome.failures.push(failure);
            return Ok(());
        }

        let namespace = &restore.target_namespace();
        let objects = &self.read_objects(&located, outcome).await?;
        let matching = Matching { cluster, author, namespace, objects };

        let has_changed = begin_replacement(restore, &matching, self.clock.now()).await?;
        matching.replace_dependencies(outcome).await?;
        self.create_missing(&located, objects, outcome).await?;
        outcome.kept.clear();
        if outcome.is_blocked {
            return Ok(());
        }

        let mut recovering = Vec::new();
        for volume in cluster.volumes().await? {
            if volume.claim.namespace == *namespace {
                recovering.extend(hold::recovery_options(&volume).map(|options| (volume, options)));
            }
        }
        let revisions = recovering.iter().filter_map(|(_, options)| options.objects_revision);
        let oldest = revisions.chain(restore.spec.after_revision).min();
        if oldest.is_some_and(|revision| revision < point.revision) && point.errors.is_empty() {
            matching.prune(point.time(), outcome).await?;
        }
        matching.replace_workloads(has_changed, outcome).await?;
        outcome.failures.extend(gaps(point));

        // A later restore of another volume must not undo what the user has deployed by then.
        for (volume, options) in recovering {
            let options = json!(RecoveryOptions { objects_revision: None, ..options });
            cluster.annotate(&volume, json!({RECOVERY: options.to_string()})).await?;
        }
        Ok(())
    }

    async fn create_namespace(&self, point: &Point) -> Result<()> {
        let Self { author, restore, .. } = self;
        author.create_if_missing(&self.new_namespace(point)).await?;

        // Otherwise the next server-side apply could remove none of its labels.
        if let Some(managers) = &point.namespace.managed_fields
            && !restore.spec.rehearsal
        {
            let patch = Patch::Merge(json!({"metadata": {"managedFields": managers}}));
            author.client.patch::<Namespace>("", &restore.target_namespace(), patch).await?;
        }
        Ok(())
    }

    fn new_namespace(&self, point: &Point) -> Namespace {
        let restore = self.restore;
        let former = &point.namespace;
        if restore.spec.rehearsal {
            return rehearsal::namespace(restore, former);
        }

        let mut annotations = former.annotations.clone().unwrap_or_default();
        if restore.target_namespace() == restore.spec.namespace {
            // It keeps the backups, the trash and the images of its predecessor.
            let mut uids = Vec::from_iter(lineage(former));
            uids.extend(
                restore
                    .spec
                    .namespace_uid
                    .as_deref()
                    .filter(|uid| !lineage(former).any(|known| known == *uid)),
            );
            if let Some(uid) = uids.first() {
                annotations.entry(STORE_ANNOTATION.to_owned()).or_insert((*uid).to_owned());
                annotations.insert(UNDELETED_FROM_ANNOTATION.to_owned(), uids.join(","));
            }
        } else {
            annotations.remove(STORE_ANNOTATION);
            annotations.remove(UNDELETED_FROM_ANNOTATION);
        }

        let mut namespace = Namespace::default();
        namespace.metadata.name = Some(restore.target_namespace());
        namespace.metadata.labels.clone_from(&former.labels);
        namespace.metadata.annotations = Some(annotations);
        namespace
    }

    /// Creates a claim with a volume that is on hold. An unbound claim of that name is used as it is.
    async fn create_claim(&self, planned: &RestoredVolume) -> Result<()> {
        let located = self.locate(planned.recovery_point.as_deref()).await?;
        let new = self.new_claim(planned, &located.point)?;
        let key = Key::from_meta(&new.metadata);

        let claim =
            match self.cluster.find::<PersistentVolumeClaim>(&key.namespace, &key.name).await? {
                None => self.author.client.create(&new).await?,
                Some(claim) => {
                    self.new_volume(planned, &claim).await?;
                    let patch = Patch::Merge(json!({"spec": {"volumeName": planned.volume_name}}));
                    self.author.client.patch(&key.namespace, &key.name, patch).await?
                }
            };
        self.cluster.create_if_missing(&self.new_volume(planned, &claim).await?).await
    }

    fn new_claim(&self, planned: &RestoredVolume, point: &Point) -> Result<PersistentVolumeClaim> {
        let old = backup_for(planned, point)?.claim.clone();
        let mut claim =
            PersistentVolumeClaim { spec: old.spec, ..PersistentVolumeClaim::default() };
        claim.metadata.namespace = Some(self.restore.target_namespace());
        claim.metadata.name = Some(planned.claim_name.clone());

        // A copy must not look like part of the original's Helm release or StatefulSet.
        if planned.claim_name == planned.source_claim_name && !self.restore.spec.rehearsal {
            claim.metadata.labels = old.metadata.labels;
            if !self.restore.spec.is_isolated() {
                claim.metadata.annotations = old.metadata.annotations;
            }
        }
        let annotations = claim.metadata.annotations.get_or_insert_default();
        annotations.retain(|name, _| !BINDING_ANNOTATIONS.contains(&name.as_str()));
        annotations.insert(RESTORED_FROM.to_owned(), point.name.clone());

        // Naming the volume keeps the provisioner from creating an empty one.
        let spec = claim.spec.get_or_insert_default();
        spec.volume_name = Some(planned.volume_name.clone());
        spec.storage_class_name =
            self.restore.spec.options.storage_class_name.clone().or(spec.storage_class_name.take());
        if let Some(capacity) = old.status.and_then(|status| status.capacity) {
            spec.resources.get_or_insert_default().requests = Some(capacity);
        }
        spec.data_source = None;
        spec.data_source_ref = None;
        spec.selector = None;
        Ok(claim)
    }

    async fn new_volume(
        &self,
        planned: &RestoredVolume,
        claim: &PersistentVolumeClaim,
    ) -> Result<PersistentVolume> {
        let name = claim
            .spec
            .as_ref()
            .and_then(|spec| spec.storage_class_name.as_deref())
            .unwrap_or_default();
        let class = self.cluster.find::<StorageClass>("", name).await?;
        let class = class.filter(|class| local_volumes::is_built_in(&class.provisioner));
        let mut class = class.ok_or_else(|| Error::ForeignClass(name.to_owned()))?;

        if self.restore.spec.rehearsal {
            class.reclaim_policy = None;
        }
        Ok(local_volumes::build_volume(
            &planned.volume_name,
            claim,
            &class,
            &planned.node,
            Some(self.restore.uid()),
        )?)
    }

    /// Describes the place beside `volume` in which the data of the volume `index` is restored.
    fn staging(&self, index: usize, volume: LocalVolume) -> LocalVolume {
        let id = format!("{STAGING_PREFIX}{}-{index}", self.restore.uid());
        let directory = Path::new(&volume.directory).with_file_name(&id).display().to_string();
        LocalVolume { id, directory, ..volume }
    }

    async fn fill(&self, index: usize) -> Result<()> {
        let Self { cluster, restore, .. } = self;
        let planned = &restore.status.volumes[index];
        let located = self.locate(planned.recovery_point.as_deref()).await?;
        let backup = backup_for(planned, &located.point)?;

        let volume = self.fit_volume(planned, backup).await?;
        let writable_paths = self.writable_paths(&located, backup, &volume).await?;
        let staged = Volume { local: self.staging(index, volume.local.clone()), ..volume };
        let request = staged.request(&planned.node, restore.uid());

        if !cluster.inspect(&staged, &planned.node).await?.has_data {
            let repository = Repository::new(
                &located.target,
                &backup.repository,
                &self.password(&located).await?,
            );
            cluster.prepare(request.clone(), None).await?;

            let start = TransferStart {
                restic_password: repository.node_password(),
                restic_snapshot: backup.snapshot.clone(),
                ..transfer_start(&planned.node, Kind::Restore, staged.as_source())
            };
            let (node_end, server_end) = tokio::io::duplex(CHUNK_BYTES);
            let bytes = Arc::default();
            let download = rest_server::serve(
                &repository,
                Access::Read,
                server_end,
                Box::pin(cluster.transfer(start, node_end, &bytes)),
            );

            let show =
                |text: String| restore.update_status(cluster, |status| status.progress = text);
            report_progress(
                &format!("restoring {}", planned.claim_name),
                &bytes,
                show,
                Box::pin(download),
            )
            .await?;
        }

        let identity =
            cluster.nodes().finish(request).await.map_err(node_error)?.into_inner().identity;
        if identity.is_empty() {
            return Err(Error::NodeTooOld(planned.node.clone()));
        }

        let record = |status: &mut RestoreStatus| {
            status.volumes[index].identity = Some(identity);
            status.volumes[index].writable_paths = writable_paths;
            self.set_phase(status, RestorePhase::Filling);
        };
        restore.update_status(cluster, record).await
    }

    /// See [`RestoredVolume::writable_paths`].
    async fn writable_paths(
        &self,
        located: &LocatedPoint,
        backup: &VolumeBackup,
        volume: &Volume,
    ) -> Result<Option<Vec<String>>> {
        // Only its node knows the folder of a claim that was undeleted.
        let labels = backup.claim.metadata.labels.as_ref();
        let project = labels.and_then(|labels| labels.get(compose::labels::PROJECT));
        let may_be_folder = FOLDER.is_set(&volume.object.metadata)
            || project.is_some_and(|project| files_claim(project) == volume.claim.name);
        if !may_be_folder || located.point.objects_digest.is_none() {
            return Ok(None);
        }

        let password = self.password(located).await?;
        let objects = objects::read(&located.target, &password, &located.point).await?;
        let releases = self.cluster.list(&volume.claim.namespace).await?;
        objects::mounts::writable_paths(&objects, &releases, backup.claim_name())
    }

    /// Checks the volume's mode. It may also have been expanded after the backup of the cluster.
    async fn fit_volume(&self, planned: &RestoredVolume, backup: &VolumeBackup) -> Result<Volume> {
        let volume = self.volume(planned).await?;
        let was_block = backup
            .claim
            .spec
            .as_ref()
            .is_some_and(|spec| spec.volume_mode.as_deref() == Some("Block"));
        if was_block != (volume.local.format() == VolumeFormat::Block) {
            return Err(Error::BackupVolumeMode(volume.claim.clone()));
        }

        // A tenant gets no more space than its claim has.
        if self.restore.requester.is_some()
            || actual_bytes(&backup.claim) <= Some(volume.local.capacity_bytes)
        {
            return Ok(volume);
        }
        let capacity = backup.claim.status.as_ref().map(|status| &status.capacity);
        self.cluster
            .patch_unchanged(&volume.object, json!({"spec": {"capacity": capacity}}))
            .await?;
        self.volume(planned).await
    }

    async fn replace_request(&self, planned: &RestoredVolume) -> Result<ReplaceVolumeRequest> {
        let volume = self.volume(planned).await?;
        Ok(ReplaceVolumeRequest {
            node: planned.node.clone(),
            source_identity: planned.identity.clone().unwrap_or_default(),
            namespace_uid: volume
                .annotation(NAMESPACE_UID_ANNOTATION)
                .unwrap_or_default()
                .to_owned(),
            namespace: volume.claim.namespace,
            claim: volume.claim.name,
            volume: Some(volume.local),
            dry_run: false,
            writable: planned.writable_paths.clone().map(|paths| RelativePaths { paths }),
        })
    }

    async fn create_objects(&self) -> Result<()> {
        let restore = self.restore;
        let mut outcome = Outcome::default();
        if restore.spec.options.has_objects() && restore.status.recovery_point.is_some() {
            Box::pin(self.restore_objects(&mut outcome)).await?;
        }
        if restore.status.matching_point.is_some() {
            outcome.kept.clear();
        }

        for planned in restore.status.volumes.iter().filter(|planned| planned.identity.is_none()) {
            outcome.failures.push(format!("claim {} has no backup. Its pods wait until you accept the loss, as 'ironclad why' explains", planned.claim_name));
        }

        let record = |status: &mut RestoreStatus| {
            status.notes.extend(outcome.lines_by_urgency().map(|note| printable(note)));
            match outcome.failures.first().map(String::as_str).or(mismatch::message(restore)) {
                Some(failure) => {
                    self.conclude(status, &Cause::new(RestoreReason::Incomplete, failure))
                }
                None if restore.spec.rehearsal => self.set_phase(status, RestorePhase::Starting),
                None => self.conclude(status, &Cause::new(RestoreReason::Restored, "")),
            }
        };
        restore.update_status(self.cluster, record).await
    }

    async fn restore_objects(&self, outcome: &mut Outcome) -> Result<()> {
        let located = self.locate(self.restore.status.recovery_point.as_deref()).await?;
        let point = &located.point;

        outcome.failures.extend(gaps(point));
        if point.objects_digest.is_none() {
            outcome.failures.push(
                "the point has no objects. Restore them from a backup file of the cluster"
                    .to_owned(),
            );
            return Ok(());
        }

        let objects = self.read_objects(&located, outcome).await?;
        self.create_missing(&located, &objects, outcome).await
    }

    async fn read_objects(
        &self,
        located: &LocatedPoint,
        outcome: &mut Outcome,
    ) -> Result<Vec<Value>> {
        let LocatedPoint { point, target } = located;
        let stored = objects::read(target, &self.password(located).await?, point).await?;
        let has_backup = |claim: &str| point.claims().any(|listed| listed == claim);
        objects::prepare(
            stored,
            &self.restore.spec,
            &self.restore.target_namespace(),
            &has_backup,
            outcome,
        )
    }

    async fn create_missing(
        &self,
        located: &LocatedPoint,
        objects: &[Value],
        outcome: &mut Outcome,
    ) -> Result<()> {
        let Self { cluster, author, config, restore, .. } = self;
        let LocatedPoint { point, target } = located;
        let namespace = restore.target_namespace();
        let password = self.password(located).await?;

        let origin = Origin {
            saved: &point.namespace,
            saved_at: point.time(),
            skip_bindings: restore.spec.options.skip_bindings,
        };
        let blobs = config.images.restore(cluster, target, &password, &point.namespace, &namespace);
        Box::pin(objects::create_missing(cluster, author, origin, objects, blobs, outcome)).await
    }

    async fn clean_up(&self) -> Result<()> {
        let Self { cluster, restore, .. } = self;
        for (index, planned) in restore.status.volumes.iter().enumerate() {
            let volume = Some(self.staging(index, LocalVolume::default()));
            let request = VolumeRequest {
                node: planned.node.clone(),
                volume,
                operation: restore.uid().to_owned(),
            };
            let _repeated_by_the_monitor = cluster.nodes().discard(request).await;
        }

        if restore.spec.rehearsal {
            rehearsal::remove(cluster, restore).await?;
        }

        // The mark outlasts this object, which may be deleted first.
        let name = &restore.metadata.name;
        for other in Restore::list(cluster).await?.iter().filter(|other| restore.supersedes(other))
        {
            other.update_status(cluster, |status| status.superseded_by.clone_from(name)).await?;
        }
        self.enter(RestorePhase::Finished).await
    }
}

/// Says what a point lacks besides volumes.
fn gaps(point: &Point) -> impl Iterator<Item = String> {
    point.errors.iter().map(|error| format!("the point is partial: {error}"))
}

fn backup_for<'a>(planned: &RestoredVolume, point: &'a Point) -> Result<&'a VolumeBackup> {
    point.backup_of(&planned.source_claim_name).ok_or(Error::BackupExpired)
}

/// Keeps at most [`MAX_LISTED`] lines. The last one then says how many are missing.
fn truncate_notes(notes: &mut Vec<String>) {
    if notes.len() > MAX_LISTED {
        let dropped = notes.drain(MAX_LISTED - 1..).count();
        notes.push(format!("{dropped} more lines are not shown"));
    }
}

#[cfg(test)]
mod tests {
    use testkit::fake_api::FakeApi;

    use super::*;

    #[test]
    fn notes_of_a_large_restore_keep_what_is_left_out_and_count_the_rest() {
        let outcome = Outcome {
            notes: vec!["created".to_owned(); MAX_LISTED],
            omissions: vec!["left out".to_owned()],
            failures: vec!["failed".to_owned()],
            ..Outcome::default()
        };
        let mut notes = Vec::from_iter(outcome.lines_by_urgency().cloned());

        // Each later phase truncates them again.
        for _ in 0..2 {
            truncate_notes(&mut notes);
            assert_eq!(notes[..3], ["failed", "left out", "created"]);
            assert_eq!(notes[MAX_LISTED - 1..], ["3 more lines are not shown"]);
        }
    }

    #[tokio::test]
    async fn replacement_restarts_the_pods_even_if_it_has_crashed_after_its_last_change() {
        for has_changed in [true, false] {
            let api = FakeApi::new();
            let cluster = &VolumeClient::new(api.channel(), api.channel());
            let matching = Matching { cluster, author: cluster, namespace: "shop", objects: &[] };
            let begin = async || {
                let restore = Restore::read(cluster, &Key::new("", "undo")).await.unwrap();
                begin_replacement(&restore, &matching, Timestamp::UNIX_EPOCH).await.unwrap()
            };

            let restore = json!({
                "apiVersion": "ironclad.io/v1", "kind": "NamespaceRestore", "metadata": {"name": "undo"},
            });
            api.put(kinds::GROUP, "namespacerestores", restore);
            let owner = json!({
                "apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "web-1", "uid": "web",
                "controller": true,
            });
            let metadata = json!({"namespace": "shop", "name": "web", "ownerReferences": [owner]});
            api.put("", "pods", json!({"metadata": metadata}));

            // The first attempt deletes what the point lacks, and crashes.
            if has_changed {
                let metadata = json!({"namespace": "shop", "name": "later"});
                api.put("apps", "daemonsets", json!({"kind": "DaemonSet", "metadata": metadata}));
            }
            begin().await;
            api.remove("apps", "daemonsets", "shop", "later");

            matching.replace_workloads(begin().await, &mut Outcome::default()).await.unwrap();
            assert_eq!(api.all("", "pods").is_empty(), has_changed);
        }
    }
}
