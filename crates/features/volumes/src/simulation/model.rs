//! The nodes, volumes and targets of the model, and what each action does to them.

use std::collections::BTreeMap;
use std::sync::Arc;

use client::Key;
use client::operation::Next;
use collect_btree::CollectBTree as _;
use host::settings::BackupConfig;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kinds::backup_report::CheckState;
use kinds::recovery_point::Trigger;
use kinds::restore::{NamespaceRestoreSpec, RestorePhase, RestoredVolume};
use proptest::prelude::*;
use proptest::test_runner::TestCaseResult;
use store_backup::recovery::volumes::RecoveryOptions;
use store_backup::writer::{self, Identity, Ownership, Permission};
use wire::apiserver::VolumeCopy;
use wire::apiserver::volume_copy::State;

use super::target::{self, is_restorable};
use crate::backups::health::{WantedVolume, assess};
use crate::backups::leftovers::find_unsaved;
use crate::backups::retention::Upkeep;
use crate::catalog::{Catalog, FailedVolume, Point, VolumeBackup, order};
use crate::restores::plan::plan;
use crate::restores::recovery::{Decision, decide};
use crate::restores::request::Restore;
use crate::restores::steps::{Observed, ObservedVolume, Step, next_step};
use crate::restores::survey::{Survey, VolumeInfo};

const NAMESPACE: &str = "shop";
const CLAIMS: [&str; 2] = ["data", "wal"];
const NODES: [&str; 2] = ["server", "worker"];
/// Each is also the ID of its password, and the UID of its namespace.
const CLUSTER: &str = "production";
const OTHER_CLUSTER: &str = "staging";

/// An operation with `steps` is abandoned after that many. An index wraps around.
#[derive(Debug, Clone, Copy)]
pub(super) enum Action {
    Write,
    /// Only this many volumes succeed.
    BackUp {
        volumes: usize,
    },
    /// The clock is off by this many years when the backup begins, and when it captures the volumes.
    BackUpWithWrongClock {
        begin: i64,
        capture: i64,
    },
    /// The API server fails while the objects are read.
    BackUpWithoutObjects,
    /// Changes the objects, and the data with them.
    Deploy,
    Move,
    DeleteClaims,
    Undelete,
    EmptyTrash,
    /// A user who names a point also declines all newer data.
    Restore {
        point: Option<usize>,
        steps: usize,
    },
    LoseDisk(usize),
    ToggleWorker,
    /// The worker joins for the first time, or again after a restore from before that.
    JoinWorker,
    RestoreCluster(usize),
    ChangeTarget,
    LoseFile(usize),
    Expire {
        hours: i64,
        steps: usize,
    },
    StartSecondCluster,
}

/// A behavior of an earlier release, which the invariants must catch.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Fault {
    IgnoresTrash,
    RemembersOk,
    AdoptsLeftovers,
    OrdersByClock,
    KeepsObjects,
    HidesMissingObjects,
    CapturesOneByOne,
    IgnoresLateHosts,
}

/// Which pods write to the two claims.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(super) enum Layout {
    /// A database and its WAL.
    #[default]
    OnePod,
    /// A database, and the uploads that its rows name. Only the namespace shows that they belong together.
    TwoPods,
}

/// What a copy really holds: the time of the pod's last write, or of the user's last choice.
type Version = Timestamp;

#[derive(Debug, Clone)]
struct Directory {
    node: String,
    report: VolumeCopy,
    version: Version,
    /// Whether it comes from a backup, and no pod has used it yet.
    is_from_backup: bool,
}

/// A backup of the cluster's state.
struct Archive {
    volumes: Vec<VolumeInfo>,
    code: i64,
    knows_worker: bool,
}

#[derive(Default)]
pub(super) struct World {
    fault: Option<Fault>,
    layout: Layout,
    now: Timestamp,
    directories: Vec<Directory>,
    is_worker_down: bool,
    knows_worker: bool,
    volumes: Vec<VolumeInfo>,
    deleted_volumes: Vec<VolumeInfo>,
    /// The version of the namespace's objects, which is also the store's revision.
    code: i64,
    /// Whether a restored cluster has got data from another moment than its objects, without a word.
    has_mixed_times: bool,
    clock_error: SignedDuration,
    capture_clock_error: SignedDuration,
    is_api_failing: bool,
    archives: Vec<Archive>,
    /// The first is the configured one.
    targets: [Catalog; 2],
    snapshots: BTreeMap<String, Version>,
}

fn namespace(cluster: &str) -> ObjectMeta {
    ObjectMeta {
        name: Some(NAMESPACE.to_owned()),
        uid: Some(cluster.to_owned()),
        ..ObjectMeta::default()
    }
}

fn new_volume(name: &str, claim: &str, node: &str) -> VolumeInfo {
    VolumeInfo {
        name: name.to_owned(),
        node: node.to_owned(),
        claim: Key::new(NAMESPACE, claim),
        namespace_uid: CLUSTER.to_owned(),
        is_bound: true,
        ..VolumeInfo::default()
    }
}

fn is_own(point: &Point) -> bool {
    point.cluster_id.as_deref() == Some(CLUSTER)
}

fn config() -> BackupConfig {
    BackupConfig {
        keep: 1,
        keep_hourly: 0,
        keep_daily: 1,
        keep_weekly: 0,
        keep_monthly: 0,
        ..BackupConfig::default()
    }
}

impl World {
    pub(super) fn new(layout: Layout, fault: Option<Fault>) -> Self {
        let mut world =
            Self { fault, layout, now: "2027-01-01T00:00:00Z".parse().unwrap(), ..Self::default() };
        "bucket".clone_into(&mut world.targets[0].location);
        for claim in CLAIMS {
            let volume = new_volume(&format!("pvc-{claim}"), claim, NODES[0]);
            world.add_directory(&volume, Version::default(), State::Idle);
            world.volumes.push(volume);
        }
        world
    }

    /// Advances the clock, and returns a unique name.
    fn tick(&mut self) -> String {
        self.now += SignedDuration::from_secs(1);
        format!("{:012}", self.now.as_second())
    }

    /// Returns its identity.
    fn add_directory(&mut self, volume: &VolumeInfo, version: Version, state: State) -> String {
        let identity = self.tick();
        let report = VolumeCopy {
            volume_id: volume.name.clone(),
            state: state.into(),
            identity: identity.clone(),
            namespace: NAMESPACE.to_owned(),
            namespace_uid: CLUSTER.to_owned(),
            claim: volume.claim.name.clone(),
            last_write_millis: self.now.as_millisecond(),
            path: String::new(),
        };
        self.directories.push(Directory {
            node: volume.node.clone(),
            report,
            version,
            is_from_backup: state == State::Incomplete,
        });
        identity
    }

    fn is_member(&self, node: &str) -> bool {
        node == NODES[0] || self.knows_worker
    }

    fn is_up(&self, node: &str) -> bool {
        node == NODES[0] || (self.knows_worker && !self.is_worker_down)
    }

    fn find(&self, node: &str, volume: &str, state: State) -> Option<usize> {
        self.directories.iter().rposition(|directory| {
            directory.node == node
                && directory.report.volume_id == volume
                && directory.report.state() == state
        })
    }

    /// Returns the indexes of the pod's directories, or none if it cannot run.
    fn mounts(&self) -> Vec<usize> {
        let usable = self.volumes.iter().filter(|volume| {
            !volume.is_held && self.is_up(&volume.node) && volume.node == self.volumes[0].node
        });
        let mounts = Vec::from_iter(
            usable.filter_map(|volume| self.find(&volume.node, &volume.name, State::Idle)),
        );
        if mounts.len() == CLAIMS.len() { mounts } else { Vec::new() }
    }

    fn volume_mut(&mut self, name: &str) -> &mut VolumeInfo {
        self.volumes.iter_mut().find(|volume| volume.name == name).unwrap()
    }

    fn survey(&self) -> Survey {
        let mut survey = Survey {
            namespace: Some(namespace(CLUSTER)),
            catalogs: self.targets.to_vec(),
            volumes: self.volumes.clone(),
            now: self.now,
            ..Survey::default()
        };

        for node in NODES.into_iter().filter(|node| self.is_member(node)).map(str::to_owned) {
            if !self.is_up(&node) {
                survey.nodes.unreachable.push(node);
                continue;
            }

            let own = self.directories.iter().filter(|directory| directory.node == node);
            let mut reports = Vec::from_iter(own.map(|directory| directory.report.clone()));
            if self.fault == Some(Fault::IgnoresTrash) {
                reports.retain(|report| report.state() != State::Trashed);
            }
            survey.nodes.by_node.insert(node.clone(), reports);
            survey.schedulable_nodes.push(node);
        }
        survey
    }

    pub(super) fn apply(&mut self, action: Action) -> TestCaseResult {
        self.tick();
        match action {
            Action::Write => self.write(),
            Action::BackUp { volumes } => self.back_up(CLUSTER, Trigger::Scheduled, volumes),
            Action::BackUpWithWrongClock { begin, capture } => {
                self.clock_error = SignedDuration::from_hours(begin * 365 * 24);
                self.capture_clock_error = SignedDuration::from_hours(capture * 365 * 24);
                self.back_up(CLUSTER, Trigger::Scheduled, CLAIMS.len());
                self.clock_error = SignedDuration::ZERO;
                self.capture_clock_error = SignedDuration::ZERO;
            }
            Action::BackUpWithoutObjects => {
                self.is_api_failing = true;
                self.back_up(CLUSTER, Trigger::Scheduled, CLAIMS.len());
                self.is_api_failing = false;
            }
            Action::Deploy => {
                self.code = self.now.as_second();
                self.write();
            }
            Action::Move => self.move_volumes(),
            Action::DeleteClaims => self.delete_claims(),
            Action::Undelete => self.undelete(),
            Action::EmptyTrash => {
                self.directories.retain(|directory| directory.report.state() != State::Trashed)
            }
            Action::Restore { point, steps } => self.restore_namespace(point, steps)?,
            Action::LoseDisk(node) => {
                self.directories.retain(|directory| directory.node != NODES[node])
            }
            Action::ToggleWorker => self.is_worker_down = !self.is_worker_down,
            Action::JoinWorker => self.knows_worker = true,
            Action::RestoreCluster(index) => {
                if let Some(archive) = self.archives.iter().cycle().nth(index) {
                    let recovery = Some(RecoveryOptions {
                        objects_revision: Some(archive.code),
                        ..Default::default()
                    });
                    self.code = archive.code;
                    self.knows_worker = archive.knows_worker;
                    self.volumes = archive
                        .volumes
                        .iter()
                        .map(|volume| VolumeInfo {
                            is_held: true,
                            recovery: recovery.clone(),
                            ..volume.clone()
                        })
                        .collect();
                }
            }
            Action::ChangeTarget => self.targets.reverse(),
            Action::LoseFile(index) => target::lose_file(&mut self.targets[0], index),
            Action::Expire { hours, steps } => {
                self.now += SignedDuration::from_hours(hours);
                self.expire(steps)?;
            }
            Action::StartSecondCluster => self.start_second_cluster()?,
        }

        self.recover()?;
        prop_assert!(!self.has_mixed_times, "the code does not match the data");
        self.check_leftovers()?;
        self.check_status()
    }

    fn write(&mut self) {
        self.tick();
        for index in self.mounts() {
            self.directories[index].version = self.now;
            self.directories[index].is_from_backup = false;
            self.directories[index].report.last_write_millis = self.now.as_millisecond();
        }
    }

    fn back_up(&mut self, cluster: &str, trigger: Trigger, successes: usize) {
        let id = self.tick();
        let mut point = Point {
            name: id.clone(),
            id,
            cluster_id: Some(cluster.to_owned()),
            key_id: Some(cluster.to_owned()),
            created_at: self.now + self.clock_error,
            sequence: (self.fault != Some(Fault::OrdersByClock))
                .then(|| order::next_sequence(&self.targets[0].points)),
            revision: self.code,
            objects_digest: (!self.is_api_failing).then(String::new),
            trigger,
            namespace: namespace(cluster),
            ..Point::default()
        };

        for index in self.mounts() {
            let Directory { node, report, version, .. } = self.directories[index].clone();
            let volume = if cluster == CLUSTER {
                report.volume_id
            } else {
                format!("other-{}", report.claim)
            };
            if point.volumes.len() == successes {
                point.failed_volumes.push(FailedVolume {
                    claim: report.claim,
                    volume,
                    message: String::new(),
                });
                continue;
            }

            let mut backup = VolumeBackup {
                repository: self.targets[0].repository_for(
                    &format!("{NAMESPACE}/{}/{volume}", report.claim),
                    cluster,
                    None,
                ),
                snapshot: format!("{}-{}", report.claim, point.id),
                companions: CLAIMS
                    .into_iter()
                    .filter(|claim| self.layout == Layout::OnePod && *claim != report.claim)
                    .map(str::to_owned)
                    .collect(),
                identity: Some(report.identity),
                captured_at: point.created_at - self.clock_error + self.capture_clock_error,
                volume,
                node,
                ..VolumeBackup::default()
            };
            backup.claim.metadata.name = Some(report.claim);
            target::upload(&mut self.targets[0], &backup);
            self.snapshots.insert(backup.snapshot.clone(), version);
            point.volumes.push(backup);

            if self.fault == Some(Fault::CapturesOneByOne) {
                self.write();
            }
        }

        self.targets[0].objects.insert(point.objects_path(), String::new());
        self.targets[0].points.push(Arc::new(point));
        order::sort(&mut self.targets[0].points);
        self.archives.push(Archive {
            volumes: self.volumes.clone(),
            code: self.code,
            knows_worker: self.knows_worker,
        });
    }

    fn move_volumes(&mut self) {
        let Some(to) =
            NODES.into_iter().find(|node| self.volumes.iter().all(|volume| volume.node != *node))
        else {
            return;
        };
        if !self.is_up(to)
            || self.volumes.iter().any(|volume| self.find(to, &volume.name, State::Idle).is_some())
        {
            return;
        }

        for index in self.mounts() {
            let identity = self.tick();
            let directory = &mut self.directories[index];
            to.clone_into(&mut directory.node);
            directory.report.identity = identity;
            directory.report.last_write_millis = self.now.as_millisecond();

            let name = directory.report.volume_id.clone();
            to.clone_into(&mut self.volume_mut(&name).node);
        }
    }

    fn delete_claims(&mut self) {
        let mounts = self.mounts();
        if !mounts.is_empty() {
            self.deleted_volumes = std::mem::take(&mut self.volumes);
        }
        for index in mounts {
            self.directories[index].report.set_state(State::Trashed);
        }
    }

    fn undelete(&mut self) {
        let trashed = Vec::from_iter(
            self.deleted_volumes
                .iter()
                .filter_map(|volume| self.find(&volume.node, &volume.name, State::Trashed)),
        );
        if self.volumes.is_empty()
            && self.deleted_volumes.iter().all(|volume| self.is_up(&volume.node))
            && trashed.len() == CLAIMS.len()
        {
            self.volumes = std::mem::take(&mut self.deleted_volumes);
            for index in trashed {
                self.directories[index].report.set_state(State::Idle);
            }
            self.write();
        }
    }

    fn restore_namespace(&mut self, point: Option<usize>, steps: usize) -> TestCaseResult {
        let own = self.targets[0]
            .points
            .iter()
            .filter(|point| is_own(point) && point.volumes.len() == CLAIMS.len());
        let chosen = point.and_then(|index| own.cycle().nth(index)).cloned();
        let mut spec =
            NamespaceRestoreSpec { namespace: NAMESPACE.to_owned(), ..Default::default() };
        let Some(chosen) = chosen else {
            let was_running = !self.mounts().is_empty();
            self.restore(spec, steps);
            return if was_running { Ok(()) } else { self.start_pod(self.newest_version()) };
        };

        spec.options.from = vec![chosen.name.clone()];
        spec.options.replace = true;
        spec.options.decline_all = true;
        if self.restore(spec, steps) {
            self.start_pod(self.snapshots[&chosen.volumes[0].snapshot])?;
        }
        Ok(())
    }

    /// Returns whether the restore has released its volumes.
    fn restore(&mut self, spec: NamespaceRestoreSpec, steps: usize) -> bool {
        let mut observed =
            Observed { restore: Restore { spec, ..Restore::default() }, ..Observed::default() };
        observed.restore.metadata.uid = Some(self.tick());
        let mut held = Vec::new();
        let mut reports_mismatch = false;

        for _ in 0..steps {
            let planned = observed.restore.status.volumes.clone();
            observed.volumes = planned.iter().map(|volume| self.observe(volume, &held)).collect();
            let Next::Step(step) = next_step(&observed) else { break };

            let restore = &mut observed.restore;
            match step {
                Step::Plan => {
                    let plan = plan(restore, &self.survey());
                    if plan.obstacle.is_some() {
                        break;
                    }
                    restore.status.volumes = plan.volumes;
                    restore.status.matching_point = plan.matching_point;
                    restore.status.phase = RestorePhase::Preparing;
                }
                Step::Prepare => {
                    for new in planned.iter().filter(|volume| volume.previous_node.is_none()) {
                        self.volumes.push(VolumeInfo {
                            is_held: true,
                            ..new_volume(&new.volume_name, &new.claim_name, &new.node)
                        });
                    }
                    if let Some(id) = &restore.status.matching_point
                        && self.fault != Some(Fault::KeepsObjects)
                    {
                        match self.point(id) {
                            Point { objects_digest: Some(_), revision, .. } => {
                                self.code = *revision
                            }
                            _ => reports_mismatch = self.fault != Some(Fault::HidesMissingObjects),
                        }
                    }
                    restore.status.phase = RestorePhase::Filling;
                }
                Step::Fill(index) => match self.fill(&planned[index], reports_mismatch) {
                    None => break,
                    identity => restore.status.volumes[index].identity = identity,
                },
                Step::Hold(index) => {
                    let volume = self.volume_mut(&planned[index].volume_name);
                    volume.is_held = true;
                    volume.recovery.get_or_insert_default();
                    volume.node.clone_from(&planned[index].node);
                    held.push(volume.name.clone());
                }
                Step::Replace(index) => self.replace(&planned[index]),
                Step::Enter(phase) => restore.status.phase = phase,
                Step::Release => {
                    for name in &held {
                        let volume = self.volume_mut(name);
                        volume.is_held = false;
                        volume.recovery = None;
                    }
                    return true;
                }
                _ => break,
            }
        }
        false
    }

    fn point(&self, id: &str) -> &Point {
        self.targets.iter().flat_map(|target| &target.points).find(|point| point.id == id).unwrap()
    }

    fn observe(&self, planned: &RestoredVolume, held: &[String]) -> Option<ObservedVolume> {
        let volume = self.volumes.iter().find(|volume| volume.name == planned.volume_name)?;
        let data = self.find(&planned.node, &volume.name, State::Idle);
        Some(ObservedVolume {
            node: volume.node.clone(),
            is_held: held.contains(&volume.name),
            identity: data.map(|index| self.directories[index].report.identity.clone()),
            ..ObservedVolume::default()
        })
    }

    fn fill(&mut self, planned: &RestoredVolume, reports_mismatch: bool) -> Option<String> {
        let (point, backup) = self.restorable_backups().find(|(point, backup)| {
            planned.recovery_point.as_ref() == Some(&point.id)
                && backup.claim_name() == planned.claim_name
        })?;
        let version = self.snapshots[&backup.snapshot];

        let is_recovered = self.volumes.iter().any(|volume| {
            volume.name == planned.volume_name
                && volume
                    .recovery
                    .as_ref()
                    .is_some_and(|options| options.objects_revision.is_some())
        });
        self.has_mixed_times |= is_recovered && point.revision != self.code && !reports_mismatch;
        Some(self.add_directory(
            &new_volume("staging", &planned.claim_name, &planned.node),
            version,
            State::Incomplete,
        ))
    }

    fn replace(&mut self, planned: &RestoredVolume) {
        if let Some(old) = self.find(&planned.node, &planned.volume_name, State::Idle) {
            self.directories[old].report.set_state(State::Trashed);
        }

        let mut reports = self.directories.iter_mut().map(|directory| &mut directory.report);
        let new =
            reports.find(|report| planned.identity.as_ref() == Some(&report.identity)).unwrap();
        new.volume_id.clone_from(&planned.volume_name);
        new.set_state(State::Idle);
    }

    fn recover(&mut self) -> TestCaseResult {
        if self.volumes.iter().all(|volume| !volume.is_held) {
            return Ok(());
        }

        for index in 0..self.volumes.len() {
            let volume = self.volumes[index].clone();
            if !volume.is_held || self.fault == Some(Fault::AdoptsLeftovers) {
                self.volumes[index].is_held = false;
                continue;
            }

            match decide(&volume, &self.survey(), &RecoveryOptions::default(), NODES[0]) {
                Decision::Release { node } => {
                    self.volumes[index] =
                        VolumeInfo { node, is_held: false, recovery: None, ..volume }
                }
                Decision::CancelHold => {
                    self.volumes[index] = VolumeInfo { is_held: false, recovery: None, ..volume }
                }
                Decision::Restore(spec) => drop(self.restore(*spec, usize::MAX)),
                Decision::Ask(_) => {}
            }
        }
        self.start_pod(self.newest_version())
    }

    fn restorable_backups(&self) -> impl Iterator<Item = (&Arc<Point>, &VolumeBackup)> {
        self.targets
            .iter()
            .flat_map(|target| target.backups().filter(|(_, backup)| is_restorable(target, backup)))
    }

    /// A worker that is down counts too, if the cluster knows of it.
    fn newest_version(&self) -> Version {
        let on_nodes = self.directories.iter().filter(|directory| {
            directory.report.state() != State::Incomplete && self.is_member(&directory.node)
        });
        let own = self.restorable_backups().filter(|(point, _)| is_own(point));
        on_nodes
            .map(|directory| directory.version)
            .chain(own.map(|(_, backup)| self.snapshots[&backup.snapshot]))
            .max()
            .unwrap_or_default()
    }

    /// Checks the data, if the pod can start. Like a database, it then writes.
    fn start_pod(&mut self, expected: Version) -> TestCaseResult {
        // A pod keeps data that has survived, although that of another pod comes from a backup.
        let origins = self.mounts().into_iter().map(|index| self.directories[index].is_from_backup);
        if self.layout == Layout::TwoPods && origins.collect_set().len() > 1 {
            self.write();
            return Ok(());
        }

        let versions = self.mounts().into_iter().map(|index| self.directories[index].version);
        prop_assert!(versions.collect_set().len() <= 1, "the volumes are from different moments");

        for index in self.mounts() {
            prop_assert_eq!(
                self.directories[index].version,
                expected,
                "the pod starts on the wrong data"
            );
        }
        self.write();
        Ok(())
    }

    fn check_leftovers(&self) -> TestCaseResult {
        let Survey { nodes, catalogs, .. } = self.survey();
        let is_saved = |directory: &Directory| {
            self.restorable_backups().any(|(_, backup)| {
                backup.claim_name() == directory.report.claim
                    && self.snapshots[&backup.snapshot] == directory.version
            })
        };

        for volume in self.volumes.iter().filter(|volume| !volume.is_held) {
            let is_passed_over = |directory: &Directory| {
                directory.report.claim == volume.claim.name
                    && directory.report.state() == State::Idle
                    && directory.node != volume.node
                    && self.is_up(&directory.node)
                    && !is_saved(directory)
            };
            let is_reported = self.fault != Some(Fault::IgnoresLateHosts)
                && find_unsaved(volume, &nodes, &catalogs).is_some();
            prop_assert!(
                is_reported || !self.directories.iter().any(is_passed_over),
                "data on another node is passed over silently"
            );
        }
        Ok(())
    }

    fn check_status(&self) -> TestCaseResult {
        let target = &self.targets[0];
        for volume in &self.volumes {
            let wanted = WantedVolume {
                claim: volume.claim.clone(),
                name: volume.name.clone(),
                created_at: self.now,
                identity: None,
            };
            let newest = target.backups().rfind(|(_, backup)| backup.volume == volume.name);
            let is_ok = match self.fault {
                Some(Fault::RemembersOk) => newest.is_some(),
                _ => assess(&wanted, target, CLUSTER, &config(), self.now).state == CheckState::Ok,
            };
            prop_assert!(
                !is_ok || newest.is_some_and(|(_, backup)| is_restorable(target, backup)),
                "ok, but not restorable"
            );
        }
        Ok(())
    }

    /// Returns the snapshots that retention must keep: the last of each volume, and all foreign ones.
    fn protected_snapshots(&self) -> Vec<String> {
        let target = &self.targets[0];
        let restorable = || target.backups().filter(|(_, backup)| is_restorable(target, backup));
        let last = self
            .volumes
            .iter()
            .filter_map(|volume| restorable().rfind(|(_, backup)| backup.volume == volume.name));
        last.chain(restorable().filter(|(point, _)| !is_own(point)))
            .map(|(_, backup)| backup.snapshot.clone())
            .collect()
    }

    fn expire(&mut self, steps: usize) -> TestCaseResult {
        let protected = self.protected_snapshots();
        let volumes = self
            .volumes
            .iter()
            .map(|volume| (volume.name.clone(), volume.claim.name.clone()))
            .collect_map();

        for count in 0..steps {
            let upkeep = Upkeep {
                namespace: NAMESPACE,
                catalog: &self.targets[0],
                volumes: &volumes,
                is_restoring: self.volumes.iter().any(|volume| volume.is_held),
                unfinished_points: &[],
                cluster_id: CLUSTER,
                key_id: CLUSTER,
                config: &config(),
                now: self.now,
                trusts_clock: true,
            };
            let Some(step) = upkeep.next_step() else { break };
            prop_assert!(count < 500, "the maintenance does not end: {step:?}");
            target::maintain(&mut self.targets[0], step, self.now);
        }

        prop_assert_eq!(self.protected_snapshots(), protected);
        Ok(())
    }

    /// Neither a restored copy nor another cluster may write. The latter then takes the target over
    /// for one backup.
    fn start_second_cluster(&mut self) -> TestCaseResult {
        let original = Identity { cluster_id: CLUSTER.to_owned(), restore: None };
        let ownership = Ownership::Recorded(original.as_writer(self.now));
        let restore = Some(writer::Restore { id: self.tick(), takes_over_at: None });

        for second in [
            Identity { restore, ..original },
            Identity { cluster_id: OTHER_CLUSTER.to_owned(), restore: None },
        ] {
            prop_assert_eq!(second.permission(&ownership), Permission::Read);
        }
        self.back_up(OTHER_CLUSTER, Trigger::Scheduled, CLAIMS.len());
        Ok(())
    }
}

#[test]
fn restored_cluster_waits_for_a_worker_that_may_have_newer_data() {
    let mut world = World::new(Layout::OnePod, None);
    world.apply(Action::JoinWorker).unwrap();
    world.apply(Action::BackUp { volumes: CLAIMS.len() }).unwrap();

    // The volumes were restored onto the worker while the server was away with the originals.
    for volume in world.volumes.clone() {
        let moved = VolumeInfo { node: NODES[1].to_owned(), ..volume };
        world.add_directory(&moved, world.now, State::Idle);
    }
    world.apply(Action::ToggleWorker).unwrap();
    world.apply(Action::RestoreCluster(0)).unwrap();
    assert!(world.mounts().is_empty());

    // The user can decline the worker's data for the whole cluster, or for some claims.
    let declined = RecoveryOptions { decline_newer: true, ..RecoveryOptions::default() };
    let decision = decide(&world.volumes[0], &world.survey(), &declined, NODES[0]);
    assert_eq!(decision, Decision::Release { node: NODES[0].to_owned() });

    let mut spec = NamespaceRestoreSpec { namespace: NAMESPACE.to_owned(), ..Default::default() };
    spec.options.from = vec!["current".to_owned()];
    spec.options.decline = vec!["node/worker".to_owned()];
    assert!(world.restore(spec, usize::MAX) && !world.mounts().is_empty());
}

#[test]
fn hourly_releases_neither_delay_nor_displace_other_backups() {
    let mut world = World::new(Layout::OnePod, None);
    let VolumeInfo { claim, name, .. } = world.volumes[0].clone();
    let wanted = WantedVolume { claim, name, created_at: world.now, identity: None };
    world.back_up(CLUSTER, Trigger::Requested, CLAIMS.len());

    let mut scheduled_hours = Vec::new();
    for hour in 1..=30 {
        world.back_up(CLUSTER, Trigger::Release, CLAIMS.len());
        world.apply(Action::Expire { hours: 1, steps: usize::MAX }).unwrap();

        if assess(&wanted, &world.targets[0], CLUSTER, &config(), world.now).due_at <= world.now {
            world.back_up(CLUSTER, Trigger::Scheduled, CLAIMS.len());
            scheduled_hours.push(hour);
        }
    }

    assert_eq!(scheduled_hours, [12, 24]);
    let kept = Vec::from_iter(world.targets[0].points.iter().map(|point| point.trigger));
    assert_eq!(kept, [Trigger::Requested, Trigger::Scheduled, Trigger::Release]);
}
