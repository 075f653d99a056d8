//! The clients and the runner of the simulation, and what it knows to be true.

use std::collections::{BTreeMap, BTreeSet};

use client::operation::Next;
use compose::{Application, Manifest};
use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::LeaseSpec;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, Time};
use kinds::compose_command::ServiceAction;
use kinds::compose_release::{
    ComposeReleaseSpec, ComposeReleaseStatus, FailurePolicy, ReleasePhase,
};
use kinds::recovery_point::{PointPhase, PointVolume};
use kinds::restore::{COMPLETE, Requester, RestorePhase, RestoreReason, RestoreStatus};
use kinds::{ComposeCommand, ComposeRelease, Condition, RecoveryPoint};
use proptest::prelude::*;
use serde_json::json;

use super::cluster::{Behaviour, Cluster, Event, image_of};
use crate::action::{Action as Write, Step, Writes};
use crate::data::{DataReturn, Files};
use crate::error::{Error, Result};
use crate::history::{History, application_of, with_application};
use crate::observed::Observed;
use crate::preflight::Changes;
use crate::request::{Purpose, Request, Turn, next_turn};
use crate::{begin, outcome, steps};

const SERVICES: [&str; 3] = ["migrate", "web", "worker"];
const CLIENT: &str = "laptop";

/// No request takes this many steps and seconds.
const MAX_STEPS: usize = 2000;

type Checked = std::result::Result<(), TestCaseError>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Delivery {
    None,
    Sent,
    ClientKilled,
}

#[derive(Debug, Clone)]
pub(super) struct Up {
    /// The new image of each of the [`SERVICES`] that gets one.
    pub(super) changes: [Option<Behaviour>; 3],
    pub(super) on_failure: FailurePolicy,
    pub(super) skip_snapshot: bool,
    pub(super) delivery: Delivery,
}

#[derive(Debug, Clone)]
pub(super) enum Action {
    Up(Up),
    RollBack {
        with_data: bool,
    },
    Command(ServiceAction),
    /// `compose run worker`, which starts what that depends on.
    Run,
    Cancel,
    ToggleBackups,
    /// The volume gets another CSI driver, which no snapshot includes, or the built-in one again.
    ToggleDriver,
    /// The runner works for some steps, and dies after some writes of the next.
    Crash {
        steps: usize,
        writes: usize,
    },
    /// The runner works until nothing is left.
    Finish,
}

/// A fault of 0.3.0.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    WatchesBriefly,
    IgnoresFailedSnapshot,
    RunDeploysLastBuild,
    SkipsAdmission,
}

#[derive(Default)]
pub(super) struct World {
    fault: Option<Fault>,
    cluster: Cluster,
    releases: Vec<ComposeRelease>,
    commands: Vec<ComposeCommand>,
    points: BTreeMap<String, RecoveryPoint>,
    restores: BTreeSet<String>,
    are_backups_down: bool,
    is_volume_foreign: bool,

    /// The images that were built last.
    folder: [String; 3],
    /// The releases whose clients die before they send their files.
    abandoned: BTreeSet<u32>,
    /// The requests that may still run a migration, by UID.
    may_migrate: BTreeSet<String>,
    /// The releases that have a real snapshot, by UID.
    saved: BTreeSet<String>,
    /// The request that has last applied each image.
    applied_by: BTreeMap<String, Request>,
}

fn application(images: &[String; 3]) -> Application {
    let service = |index: usize, kind: &str, dependency: Option<(&str, &str)>| {
        let name = SERVICES[index];
        let has_data = name != "worker";
        let mounts = has_data.then(|| json!([{"name": "data", "mountPath": "/data"}]));
        let volumes = has_data
            .then(|| json!([{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]));
        let pod = json!({"containers": [{"image": images[index], "volumeMounts": mounts}], "volumes": volumes});

        let metadata = json!({"name": name, "labels": {compose::labels::SERVICE: name}});
        let workload = json!({"kind": kind, "metadata": metadata, "spec": {"replicas": 1, "template": {"spec": pod}}});
        let dependency = dependency.map(|(service, condition)| json!({"service": service, "condition": condition, "restart": false}));
        json!({"name": name, "workload": workload, "hasData": has_data, "dependencies": Vec::from_iter(dependency)})
    };

    let services = [
        service(0, "Job", None),
        service(1, "Deployment", Some(("migrate", "Completed"))),
        service(2, "Deployment", Some(("web", "Started"))),
    ];
    let claim = json!({"kind": "PersistentVolumeClaim", "metadata": {"name": "data"}, "spec": {"volumeName": "data"}});
    client::json::from_value(json!({"shared": [claim], "services": services})).unwrap()
}

impl World {
    /// Returns a project whose first release has succeeded.
    pub(super) fn new(fault: Option<Fault>) -> std::result::Result<Self, TestCaseError> {
        let mut world = Self { fault, folder: SERVICES.map(str::to_owned), ..Self::default() };
        world.cluster.apply(&application(&world.folder).shared[0]);
        world.release(
            with_application(ComposeReleaseSpec::default(), &application(&world.folder)),
            true,
        );
        world.apply(Action::Finish)?;
        assert_eq!(
            world.releases[0].phase(),
            ReleasePhase::Succeeded,
            "{:?}",
            world.releases[0].status
        );
        Ok(world)
    }

    fn now(&self) -> Timestamp {
        Timestamp::from_second(self.cluster.now).unwrap()
    }

    /// Creates the next release. A user has asked for its migration if it `may_migrate`.
    fn release(&mut self, spec: ComposeReleaseSpec, may_migrate: bool) {
        let number = self.releases.last().map_or(1, |last| last.spec.number + 1);
        let mut release = ComposeRelease::new("shop", "shop", number, spec);
        release.spec.requester = Some(Requester::default());
        release.spec.timeout_seconds = Some(90);
        release.spec.monitor_seconds = (self.fault == Some(Fault::WatchesBriefly)).then_some(3);
        release.metadata.uid = Some(self.cluster.new_uid());
        release.metadata.creation_timestamp = Some(Time(self.now()));

        self.may_migrate.extend(may_migrate.then(|| release.metadata.uid.clone().unwrap()));
        self.releases.push(release);
    }

    fn command(&mut self, action: ServiceAction, services: &[&str]) {
        let mut command = ComposeCommand::default();
        command.spec.action = action;
        command.spec.services = services.iter().map(|name| (*name).to_owned()).collect();
        command.spec.requester = Some(Requester::default());
        command.metadata.uid = Some(self.cluster.new_uid());
        command.metadata.creation_timestamp = Some(Time(self.now()));

        self.may_migrate.extend(services.is_empty().then(|| command.metadata.uid.clone().unwrap()));
        self.commands.push(command);
    }

    fn up(&mut self, up: Up) {
        for (index, change) in up.changes.into_iter().enumerate() {
            if let Some(behaviour) = change {
                self.folder[index] = format!("{behaviour:?}-{}", self.cluster.new_uid());
            }
        }

        let mut spec = ComposeReleaseSpec {
            on_failure: up.on_failure,
            skip_snapshot: up.skip_snapshot,
            ..Default::default()
        };
        if up.delivery != Delivery::None {
            spec.awaited_client = Some(CLIENT.to_owned());
            spec.services_with_new_files = vec!["web".to_owned()];
        }
        self.release(with_application(spec, &application(&self.folder)), true);
        if up.delivery == Delivery::ClientKilled {
            self.abandoned.insert(self.releases.last().unwrap().spec.number);
        }
    }

    pub(super) fn apply(&mut self, action: Action) -> Checked {
        match action {
            Action::Up(up) => self.up(up),
            Action::RollBack { with_data } => {
                if let Ok(target) = History(self.releases.clone()).rollback_target() {
                    let rollback_to = Some(target.spec.number);
                    self.release(
                        ComposeReleaseSpec { rollback_to, with_data, ..Default::default() },
                        false,
                    );
                }
            }
            Action::Command(action) => self.command(action, &[]),
            Action::Run if self.fault == Some(Fault::RunDeploysLastBuild) => {
                self.release(
                    with_application(Default::default(), &application(&self.folder)),
                    false,
                );
            }
            Action::Run => self.command(ServiceAction::Start, &["web"]),
            Action::Cancel => self.releases.last_mut().unwrap().spec.cancel = true,
            Action::ToggleBackups => self.are_backups_down ^= true,
            Action::ToggleDriver if self.observe().is_none() => self.is_volume_foreign ^= true,
            Action::ToggleDriver => {}

            Action::Crash { steps, writes } => {
                (0..steps).try_for_each(|_| self.step(usize::MAX).map(drop))?;
                self.step(writes)?;
                // Another host takes over only after a while.
                (0..4).try_for_each(|_| self.tick())?;
            }
            Action::Finish => {
                for _ in 0..MAX_STEPS {
                    if !self.step(usize::MAX)? {
                        return Ok(());
                    }
                }
                prop_assert!(
                    false,
                    "a request does not end: {:?}",
                    self.observe().map(|own| own.request.status)
                );
            }
        }
        Ok(())
    }

    fn observe(&self) -> Option<Observed> {
        let releases = self
            .releases
            .iter()
            .filter(|own| !own.phase().is_finished())
            .cloned()
            .map(Request::from);
        let commands = self.commands.iter().cloned().map(Request::from);
        let Turn { request, preempted_by } = next_turn(releases.chain(commands).collect())?;

        let now = self.now();
        let others = self.releases.iter().filter(|own| own.metadata.uid != request.metadata.uid);
        let restore = self.restores.contains(&request.restore_name()).then(|| RestoreStatus {
            phase: RestorePhase::Finished,
            conditions: vec![Condition::new(COMPLETE, true, RestoreReason::Restored, "", now)],
            ..RestoreStatus::default()
        });
        let renew_time = Some(MicroTime(Timestamp::UNIX_EPOCH));
        Some(Observed {
            now,
            preempted_by,
            foreign_claims: Vec::from_iter(self.is_volume_foreign.then(|| "data".to_owned())),
            history: History(others.cloned().collect()),
            objects: self.cluster.objects.clone(),
            pods: self.cluster.pods(),
            snapshot: self.points.get(&request.snapshot_name()).cloned(),
            restore,
            lease: Some(LeaseSpec {
                holder_identity: Some(CLIENT.to_owned()),
                renew_time,
                ..Default::default()
            }),
            request,
            ..Observed::default()
        })
    }

    /// Does what the runner's `Check` does with the cluster.
    fn check(&mut self, observed: &Observed) -> Result<Writes> {
        let application = begin::selection(observed)?;
        let changes =
            Changes::of(application.objects().map(|own| self.cluster.preview(own)).collect());

        let mut images = application.services.iter().map(|service| image_of(&service.workload));
        if let Some(image) = images.find(|image| Behaviour::of(image) == Behaviour::IsNotAdmitted)
            && self.fault != Some(Fault::SkipsAdmission)
        {
            return Err(Error::Missing(image.to_owned()));
        }

        let mut restores = Vec::new();
        if let Purpose::RollBack(number) = observed.request.purpose
            && observed.request.spec.with_data
        {
            let point = &self.points[observed.history.recovery_point_after(number)?];
            restores =
                DataReturn::plan("shop", &observed.history, &application, point, Files::Uploaded)?
                    .restores;
        }
        begin::begin(observed, &application, &changes, restores)
    }

    /// Performs at most `limit` writes of the next step. Returns whether any request is not finished.
    fn step(&mut self, limit: usize) -> std::result::Result<bool, TestCaseError> {
        let Some(observed) = self.observe() else { return Ok(false) };
        let request = &observed.request;

        let writes = match steps::next_step(&observed) {
            Next::Step(Step::Write(writes)) => *writes,
            Next::Step(Step::Check) => {
                self.check(&observed).unwrap_or_else(|error| outcome::fail(&observed, &error))
            }
            Next::Step(Step::CopyTarget(spec)) => {
                self.stored_release(request).unwrap().spec = *spec;
                return Ok(true);
            }
            Next::Wait(_) | Next::Done => {
                if request.status.phase == ReleasePhase::Delivering
                    && !self.abandoned.contains(&request.spec.number)
                {
                    self.check_saved(request)?;
                    self.stored_release(request).unwrap().spec.awaited_client = None;
                }
                return self.tick().map(|()| true);
            }
        };

        let is_complete = writes.actions.len() < limit;
        writes.actions.into_iter().take(limit).for_each(|write| self.write(request, write));
        if is_complete {
            self.write_status(&observed, writes.status)?;
        }
        self.tick().map(|()| true)
    }

    fn stored_release(&mut self, request: &Request) -> Option<&mut ComposeRelease> {
        self.releases.iter_mut().find(|release| release.metadata.uid == request.metadata.uid)
    }

    fn write(&mut self, request: &Request, write: Write) {
        let cluster = &mut self.cluster;
        match write {
            Write::Apply(manifest) => {
                self.applied_by.insert(image_of(&manifest).to_owned(), request.clone());
                cluster.apply(&manifest);
            }
            Write::Delete(object) => {
                cluster.objects.retain(|own| own.metadata().uid != object.metadata().uid)
            }
            Write::DeletePod { uid, .. } => cluster.delete_pod(&uid),
            Write::Stop(workload) => cluster.find(&workload).into_iter().for_each(Manifest::stop),
            Write::Recreate(workload, time) => {
                let template = cluster.find(&workload).and_then(Manifest::template_mut).unwrap();
                template.metadata.get_or_insert_default().annotations =
                    Some([(String::new(), time.to_string())].into());
            }

            Write::TakeSnapshot(_) => {
                let mut point = RecoveryPoint::default();
                point.metadata.name = Some(request.snapshot_name());
                point.status.volumes =
                    vec![PointVolume { claim_name: "data".to_owned(), ..Default::default() }];
                let has_failed =
                    self.are_backups_down && self.fault != Some(Fault::IgnoresFailedSnapshot);
                point.status.phase =
                    if has_failed { PointPhase::Failed } else { PointPhase::Complete };

                self.points.insert(request.snapshot_name(), point);
                if !self.are_backups_down && !self.is_volume_foreign {
                    self.saved.insert(request.uid().to_owned());
                }
            }
            Write::Restore(_) => {
                assert!(
                    cluster.running_image("web").is_none(),
                    "the data is restored under a running service"
                );
                self.restores.insert(request.restore_name());
            }
            Write::Prune(_) | Write::Explain(_) => {}
        }
    }

    fn write_status(&mut self, observed: &Observed, status: ComposeReleaseStatus) -> Checked {
        let request = &observed.request;
        let running = match status.phase {
            ReleasePhase::Succeeded if !request.is_command() => Some(&request.spec),
            ReleasePhase::RolledBack => Some(&observed.history.working().unwrap().spec),
            _ => None,
        };

        for service in running.iter().flat_map(|spec| application_of(spec).unwrap().services) {
            let was_stopped = status.phase == ReleasePhase::RolledBack
                && status.stopped_before.contains(&service.name);
            let image = image_of(&service.workload);
            prop_assert_eq!(Behaviour::of(image), Behaviour::Works, "{} does not stay up", image);
            if !service.is_job() {
                let expected = (!was_stopped).then_some(image);
                prop_assert_eq!(
                    self.cluster.running_image(&service.name),
                    expected,
                    "{:?}",
                    status
                );
            }
        }

        match self.commands.iter_mut().find(|command| command.metadata.uid == request.metadata.uid)
        {
            Some(command) => command.status = status,
            None => self.stored_release(request).unwrap().status = status,
        }
        Ok(())
    }

    fn check_saved(&self, request: &Request) -> Checked {
        let is_saved = request.spec.skip_snapshot || self.saved.contains(request.uid());
        prop_assert!(is_saved, "{} changes data without a snapshot", request.name());
        Ok(())
    }

    fn tick(&mut self) -> Checked {
        for event in self.cluster.tick() {
            let (service, image) = match event {
                Event::Started { service, image } => (service, image),
                Event::StoppedFor { image } => {
                    prop_assert_ne!(
                        Behaviour::of(&image),
                        Behaviour::IsNotAdmitted,
                        "a pod was stopped for {}",
                        image
                    );
                    continue;
                }
            };

            let request = self.applied_by[&image].clone();
            if service == "migrate" {
                prop_assert!(
                    self.may_migrate.remove(request.uid()),
                    "{image} runs, but no request names it"
                );
            }
            if service != "worker"
                && request.purpose == Purpose::Deploy
                && request.status.phase == ReleasePhase::Deploying
            {
                self.check_saved(&request)?;
            }
        }
        Ok(())
    }
}
