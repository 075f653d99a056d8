//! Takes the backup that a `RecoveryPoint` asks for.
//!
//! The nodes capture all volumes of a namespace in one pause, and run restic on each. Only the
//! chunks that the repository lacks travel, already encrypted. After a crash the point starts over,
//! unless its manifest exists.

use std::collections::BTreeMap;
use std::sync::Arc;

use client::local_volumes::is_backed_up;
use client::operation::{Next, OnChange, Operation};
use client::{Key, Recorder};
use collect_btree::CollectBTree as _;
use daemon::KeyedLimiter;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Namespace, PersistentVolumeClaim};
use kinds::condition::printable;
use kinds::recovery_point::{PointPhase, RecoveryPoint, RecoveryPointStatus};
use serde_json::json;
use store_backup::target::Target;
use volume_inventory::Volume;
use well_known::annotations::BACKUP_LIVE;
use wire::apiserver::transfer_start::Kind;
use wire::apiserver::volume_source::Source;
use wire::apiserver::{
    CaptureRequest, CapturedVolume, TransferStart, VolumeSnapshotRequest, VolumeSource,
};

use super::{Backups, capture, views};
use crate::catalog::{Catalog, FailedVolume, Integrity, Point, VolumeBackup, order};
use crate::claims::connected_claims;
use crate::cluster::{CHUNK_BYTES, VolumeClient, report_progress, transfer_start};
use crate::error::{Error, Result};
use crate::objects;
use crate::passwords::{self, Password};
use crate::reconnects::Reconnects;
use crate::repository::rest_server::{self, Access};
use crate::repository::{Repository, check_free_space};
use crate::restores::catch_up::holds_pods;
use crate::restores::request::Restore;

/// The operation that takes recovery points.
pub(super) struct Points {
    pub(super) backups: Arc<Backups>,
    pub(super) events: Recorder,
}

/// A volume to back up.
struct Subject {
    volume: Volume,
    claim: PersistentVolumeClaim,
}

impl Subject {
    fn is_live(&self) -> bool {
        BACKUP_LIVE.is_enabled(&self.claim.metadata)
    }

    fn failure(&self, error: &Error) -> FailedVolume {
        FailedVolume {
            claim: self.volume.claim.name.clone(),
            volume: self.volume.name().to_owned(),
            message: printable(&error.to_string()),
        }
    }
}

/// One attempt at the volumes that are captured together.
#[derive(Default)]
struct GroupResult {
    saved: Vec<VolumeBackup>,
    failed: Vec<FailedVolume>,
    /// The claims of those that have failed before their upload.
    uncaptured: Vec<String>,
    was_disconnected: bool,
}

impl GroupResult {
    fn add_failure(&mut self, subject: &Subject, error: &Error) {
        self.failed.push(subject.failure(error));
        self.was_disconnected |= error.is_disconnection();
    }
}

impl Operation for Points {
    const NAME: &'static str = "recovery point";
    /// A cancelled step would leave its snapshots on the node.
    const ON_CHANGE: OnChange = OnChange::Finish;
    type Id = Key;
    type Revision = String;
    type Observed = Option<RecoveryPoint>;
    type Step = ();
    type Error = Error;

    fn outstanding(&self) -> BTreeMap<Key, String> {
        let mut points = self.backups.requests.list::<RecoveryPoint>();
        points.retain(|point| point.is_outstanding());
        points
            .iter()
            .map(|point| (Key::from_meta(&point.metadata), point.id().to_owned()))
            .collect_map()
    }

    async fn observe(&self, key: &Key) -> Result<Option<RecoveryPoint>> {
        self.backups.cluster.find(&key.namespace, &key.name).await
    }

    fn next_step(request: &Option<RecoveryPoint>) -> Next<()> {
        if request.as_ref().is_some_and(RecoveryPoint::is_outstanding) {
            Next::Step(())
        } else {
            Next::Done
        }
    }

    fn limiter(&self, request: &Option<RecoveryPoint>, (): &()) -> Option<(&KeyedLimiter, String)> {
        Some((&self.backups.limiter, request.as_ref()?.metadata.namespace.clone()?))
    }

    async fn perform(&self, request: &Option<RecoveryPoint>, (): ()) -> Result<()> {
        let Some(request) = request else { return Ok(()) };
        let cluster = &self.backups.cluster;
        let namespace = request.metadata.namespace.as_deref().unwrap_or_default();

        let subjects = find_subjects(cluster, namespace).await?;
        cluster
            .patch_status::<RecoveryPoint>(&request.metadata, json!({"phase": PointPhase::Running}))
            .await?;

        let take = || Box::pin(self.take(request, &subjects));
        let status = match Reconnects::default().repeat(take).await {
            Ok(status) => status,
            Err(error) => RecoveryPointStatus {
                phase: PointPhase::Failed,
                message: printable(&error.to_string()),
                time: Some(self.backups.clock.now().into()),
                volumes: subjects
                    .iter()
                    .map(|subject| views::failed(&subject.failure(&error)))
                    .collect(),
                ..RecoveryPointStatus::default()
            },
        };

        for volume in status.volumes.iter().filter(|volume| !volume.message.is_empty()) {
            cluster
                .warn_claim(
                    &self.events,
                    &Key::new(namespace, &volume.claim_name),
                    "BackupFailed",
                    &volume.message,
                )
                .await;
        }
        cluster.patch_status::<RecoveryPoint>(&request.metadata, json!(status)).await?;
        self.backups.target_changed.notify_one();
        Ok(())
    }
}

/// Returns the volumes of a namespace that have or await data, and have not opted out.
async fn find_subjects(cluster: &VolumeClient, namespace: &str) -> Result<Vec<Subject>> {
    let claims = cluster.list::<PersistentVolumeClaim>(namespace).await?;
    let subject = |volume: Volume| {
        let claim =
            claims.iter().find(|claim| claim.metadata.uid.as_deref() == volume.claim_uid())?;
        let is_wanted = is_backed_up(claim) && (volume.has_data() || crate::hold::is_held(&volume));
        is_wanted.then(|| Subject { volume, claim: claim.clone() })
    };
    Ok(cluster.volumes().await?.into_iter().filter_map(subject).collect())
}

impl Points {
    /// Takes the backup, and returns what the target then has of it.
    async fn take(
        &self,
        request: &RecoveryPoint,
        subjects: &[Subject],
    ) -> Result<RecoveryPointStatus> {
        let backups = &*self.backups;
        let namespace = request.metadata.namespace.as_deref().unwrap_or_default();
        let target = backups.targets.writable().await?;
        let mut catalog = backups.targets.read(&target, namespace).await?;

        if catalog.points.iter().all(|point| point.id != request.id()) {
            let restores = Restore::list(&backups.cluster).await?;
            if restores.iter().any(|own| holds_pods(own) && own.target_namespace() == namespace) {
                return Err(Error::NamespaceHeld);
            }

            let password = passwords::own(&backups.cluster, &backups.config.backup).await?;
            let point = Point {
                id: request.id().to_owned(),
                name: request.metadata.name.clone().unwrap_or_default(),
                cluster_id: Some(backups.cluster_id()?),
                key_id: Some(password.id()),
                created_at: backups.clock.now(),
                sequence: Some(order::next_sequence(&catalog.points)),
                trigger: request.spec.trigger,
                namespace: backups.cluster.client.get::<Namespace>("", namespace).await?.metadata,
                ..Point::default()
            };

            Attempt { backups, request, target: &target, password, catalog, point }
                .run(subjects)
                .await?;
            catalog = backups.targets.read(&target, namespace).await?;
        }

        let point = catalog.points.iter().find(|point| point.id == request.id());
        let point = point.ok_or_else(|| Error::ManifestUnreadable(target.location.clone()))?;
        Ok(views::status(point, &catalog, &backups.config.backup, backups.clock.now()))
    }
}

/// What is saved with one pause.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Contents {
    VolumesAndObjects,
    Volumes,
}

/// One attempt at a point.
struct Attempt<'a> {
    backups: &'a Backups,
    request: &'a RecoveryPoint,
    target: &'a Target,
    password: Password,
    catalog: Catalog,
    point: Point,
}

impl Attempt<'_> {
    async fn run(mut self, subjects: &[Subject]) -> Result<()> {
        let Backups { cluster, config, targets, .. } = self.backups;
        let namespace = self.point.namespace_name().to_owned();
        if self.point.namespace.deletion_timestamp.is_some() {
            return Err(Error::NamespaceDeleted);
        }

        let groups = self.groups(subjects).await?;
        let reachable = self.reachable(subjects).await;
        let first = self.back_up_together(&reachable, Contents::VolumesAndObjects).await;

        // One pod's hook, or the room for all snapshots at once, must not cost the others their backup.
        for group in groups.iter().filter(|group| group.len() < reachable.len()) {
            if group.iter().all(|subject| first.contains(&subject.volume.claim.name)) {
                self.back_up_late(group).await;
            }
        }
        for backup in self.point.volumes.iter_mut().filter(|backup| !backup.is_live) {
            let is_own = |subject: &&Subject| subject.volume.name() == backup.volume;
            let group = groups.iter().find(|group| group.iter().any(is_own));
            let others =
                group.into_iter().flatten().filter(|other| !other.is_live() && !is_own(other));
            backup.companions = others.map(|other| other.volume.claim.name.clone()).collect();
        }

        let back_up_images =
            || config.images.back_up(cluster, self.target, &self.password, &namespace);
        match Reconnects::default().repeat(back_up_images).await {
            Ok(images) => self.point.images = images,
            Err(error) => {
                self.point.errors.push(format!("cannot back up the pushed images: {error}"))
            }
        }

        let manifest = serde_json::to_vec_pretty(&self.point)?;
        targets.writable().await?.write(&self.point.manifest_path(), manifest.into()).await?;

        // A restored cluster should know of a volume that is new, or has other data than before.
        let is_known = |new: &VolumeBackup| {
            self.catalog
                .backups()
                .any(|(_, old)| old.volume == new.volume && old.identity == new.identity)
        };
        if self.point.trigger != kinds::recovery_point::Trigger::Manual
            && !self.point.volumes.iter().all(is_known)
        {
            store_backup::schedule::make_due(&config.data_dir);
        }
        Ok(())
    }

    /// Returns the volumes that share pods.
    async fn groups<'a>(&self, subjects: &'a [Subject]) -> Result<Vec<Vec<&'a Subject>>> {
        // A workload that is scaled down has no pod to show which claims belong together.
        let mut claim_sets = Vec::from_iter(
            self.backups
                .cluster
                .active_pods(self.point.namespace_name())
                .await?
                .iter()
                .map(client::local_volumes::claim_names),
        );
        for subject in subjects {
            let claim = &subject.volume.claim.name;
            let last =
                self.catalog.backups().rfind(|(_, backup)| backup.volume == subject.volume.name());
            if let Some((_, last)) = last
                && !claim_sets.iter().any(|claims| claims.contains(claim))
            {
                claim_sets.push(last.companions.iter().chain([claim]).cloned().collect());
            }
        }

        let mut groups = Vec::new();
        let mut remaining = Vec::from_iter(subjects);
        while let Some(first) = remaining.first().copied() {
            let claims = connected_claims(&first.volume.claim.name, &claim_sets);
            let is_in_group = |other: &mut &Subject| {
                other.volume.node == first.volume.node && claims.contains(&other.volume.claim.name)
            };
            groups.push(Vec::from_iter(remaining.extract_if(.., is_in_group)));
        }
        Ok(groups)
    }

    /// Returns the volumes whose nodes respond. The pods of those must not be paused for each retry of another.
    async fn reachable<'a>(&mut self, subjects: &'a [Subject]) -> Vec<&'a Subject> {
        let cluster = &self.backups.cluster;
        let mut reconnects = Reconnects::default();
        let mut reachable = Vec::new();

        for subject in subjects {
            match reconnects.repeat(|| cluster.inspect(&subject.volume, &subject.volume.node)).await
            {
                Err(error) if error.is_disconnection() => {
                    self.point.failed_volumes.push(subject.failure(&error))
                }
                _ => reachable.push(subject),
            }
        }
        reachable
    }

    /// Backs up a group that has missed the moment of the others. That makes the point partial.
    async fn back_up_late(&mut self, group: &[&Subject]) {
        let is_own = |failed: &mut FailedVolume| {
            group.iter().any(|subject| subject.volume.name() == failed.volume)
        };
        let missed = Vec::from_iter(self.point.failed_volumes.extract_if(.., is_own));
        self.back_up_together(group, Contents::Volumes).await;

        if let Some(FailedVolume { claim, message, .. }) =
            missed.iter().find(|missed| self.point.backup_of(&missed.claim).is_some())
        {
            self.point
                .errors
                .push(format!("claim {claim} is from a later moment, because at first: {message}"));
        }
    }

    /// Backs up volumes from one moment, and records the results. Returns the claims that have no snapshot.
    async fn back_up_together(&mut self, subjects: &[&Subject], contents: Contents) -> Vec<String> {
        let mut result = self.attempt(subjects, contents).await;
        let mut reconnects = Reconnects::default();
        while result.was_disconnected && reconnects.wait().await {
            for backup in result.saved {
                let repository = Repository::new(self.target, &backup.repository, &self.password);
                let _only_wastes_space = repository.add_tombstone(&backup.snapshot).await;
            }
            result = self.attempt(subjects, contents).await;
        }

        self.point.volumes.extend(result.saved);
        self.point.failed_volumes.extend(result.failed);
        result.uncaptured
    }

    /// Captures the volumes together, and uploads each.
    async fn attempt(&mut self, subjects: &[&Subject], contents: Contents) -> GroupResult {
        let cluster = &self.backups.cluster;
        let mut outcome = GroupResult::default();
        let captured = self.capture(subjects, &mut outcome).await;
        outcome.uncaptured = outcome.failed.iter().map(|failed| failed.claim.clone()).collect();

        // The copies before the pause and the uploads after it may take hours.
        if contents == Contents::VolumesAndObjects {
            self.point.errors.clear();
            self.point.objects_digest = None;
            if let Err(error) =
                objects::back_up(cluster, self.target, &self.password, &mut self.point).await
            {
                self.point.errors.push(format!("cannot back up the objects: {error}"));
            }
        }

        for (subject, captured) in captured {
            match Box::pin(self.back_up_volume(subject, &captured)).await {
                Ok(backup) => outcome.saved.push(backup),
                Err(error) => outcome.add_failure(subject, &error),
            }

            if !captured.snapshot_id.is_empty() {
                let request = VolumeSnapshotRequest {
                    node: subject.volume.node.clone(),
                    snapshot_id: captured.snapshot_id,
                    volume: None,
                };
                let _retried_by_the_next_capture = cluster.nodes().delete_snapshot(request).await;
            }
        }
        outcome
    }

    async fn capture<'a>(
        &self,
        subjects: &[&'a Subject],
        outcome: &mut GroupResult,
    ) -> Vec<(&'a Subject, CapturedVolume)> {
        let mut by_node = BTreeMap::<&str, (CaptureRequest, Vec<&Subject>)>::new();
        for &subject in subjects {
            match self.current_volume(subject).await {
                Err(error) => outcome.add_failure(subject, &error),
                Ok(volume) => {
                    let (request, own) = by_node.entry(&subject.volume.node).or_default();
                    request.node = volume.node;
                    let volumes = if subject.is_live() {
                        &mut request.live_volumes
                    } else {
                        &mut request.volumes
                    };
                    volumes.push(volume.local);
                    own.push(subject);
                }
            }
        }

        let (requests, groups): (Vec<_>, Vec<_>) = by_node.into_values().unzip();
        let mut captured = Vec::new();
        for (result, group) in
            capture::together(self.backups, requests).await.into_iter().zip(groups)
        {
            for subject in group {
                let own = result.as_ref().map(|volumes| {
                    volumes
                        .iter()
                        .find(|own| own.volume_id == subject.volume.name())
                        .cloned()
                        .unwrap_or_default()
                });
                match own {
                    Ok(own) if own.error.is_empty() => captured.push((subject, own)),
                    Ok(own) => outcome.add_failure(subject, &Error::Node(own.error)),
                    Err(error) => outcome.add_failure(subject, error),
                }
            }
        }
        captured
    }

    /// An earlier attempt may have taken hours.
    async fn current_volume(&self, subject: &Subject) -> Result<Volume> {
        let volume = self.backups.cluster.volume(subject.volume.name()).await?;
        if volume.is_populating() {
            return Err(Error::BeingRestored(volume.claim));
        }
        if volume.node != subject.volume.node {
            return Err(Error::JustMoved(volume.claim));
        }
        Ok(volume)
    }

    /// Uploads and checks a volume. If the check finds old damage, it starts a new repository.
    async fn back_up_volume(
        &mut self,
        subject: &Subject,
        captured: &CapturedVolume,
    ) -> Result<VolumeBackup> {
        let volume = &subject.volume;
        let now = self.backups.clock.now();

        let mut earlier =
            self.backups.cluster.list::<RecoveryPoint>(&volume.claim.namespace).await?;
        earlier.retain(|point| {
            point.status.location == self.catalog.location
                && point.status.volumes.iter().any(|listed| {
                    listed.volume_name == volume.name()
                        && listed.state != kinds::recovery_point::BackupState::Failed
                })
        });
        let last_use = earlier.iter().filter_map(|point| Some(point.status.time?.0)).max();

        loop {
            let name = self.catalog.repository_for(
                &format!("{}/{}", volume.claim, volume.name()),
                &self.password.id(),
                last_use,
            );
            let is_new = !self.catalog.repositories.contains_key(&name);
            let repository =
                Repository::new(&self.backups.targets.writable().await?, &name, &self.password);

            let backup = VolumeBackup {
                claim: subject.claim.clone(),
                volume: volume.name().to_owned(),
                node: volume.node.clone(),
                repository: name.clone(),
                snapshot: self.upload(subject, captured, &repository).await?,
                identity: Some(captured.identity.clone()),
                // A worker's wrong clock must not make this the newest backup for good.
                captured_at: Timestamp::from_millisecond(captured.captured_millis)?.min(now),
                is_live: subject.is_live(),
                companions: Vec::new(),
            };

            let state = repository.check(self.backups.verify_budget_bytes(), now).await?;
            self.catalog.repositories.insert(name, state);
            let Integrity::Damaged(damage) = self.catalog.integrity(&backup) else {
                return Ok(backup);
            };

            repository.add_tombstone(&backup.snapshot).await?;
            if is_new || !self.catalog.repositories[&backup.repository].is_damaged() {
                return Err(Error::DamagedBackup(damage.to_string()));
            }
        }
    }

    /// Returns the ID of the restic snapshot.
    async fn upload(
        &self,
        subject: &Subject,
        captured: &CapturedVolume,
        repository: &Repository,
    ) -> Result<String> {
        let cluster = &self.backups.cluster;
        let volume = &subject.volume;
        let start = if subject.is_live() {
            transfer_start(&volume.node, Kind::BackUpLive, volume.as_source())
        } else {
            let source = Some(Source::SnapshotId(captured.snapshot_id.clone()));
            transfer_start(&volume.node, Kind::BackUp, VolumeSource { source })
        };

        let bytes = Arc::default();
        let upload = async {
            repository.prepare().await?;
            let start = TransferStart { restic_password: repository.node_password(), ..start };
            let (node_end, server_end) = tokio::io::duplex(CHUNK_BYTES);
            rest_server::serve(
                repository,
                Access::Append,
                server_end,
                Box::pin(cluster.transfer(start, node_end, &bytes)),
            )
            .await
        };
        let show = |text: String| {
            cluster.patch_status::<RecoveryPoint>(&self.request.metadata, json!({"message": text}))
        };
        let snapshot = report_progress(
            &format!("backing up {}", volume.claim.name),
            &bytes,
            show,
            Box::pin(upload),
        )
        .await;

        // What did not fit must not keep the other volumes from being backed up.
        if snapshot.is_err() && check_free_space(self.target, rest_server::MAX_FILE_BYTES).is_err()
        {
            let _reported_by_the_next_backup = repository.prune().await;
        }
        snapshot?.ok_or(Error::NoSnapshotSaved)
    }
}
