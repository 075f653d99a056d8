//! A release or a command, and the order in which a project performs them.

use std::time::Duration;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kinds::compose_command::ServiceAction;
use kinds::compose_release::{
    ComposeReleaseSpec, ComposeReleaseStatus, DEFAULT_TIMEOUT_SECONDS, ReleasePhase,
};
use kinds::{ComposeCommand, ComposeRelease};

/// What a request is for.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Purpose {
    #[default]
    Deploy,
    /// Return to the release with this number.
    RollBack(u32),
    Command(ServiceAction),
}

/// A `ComposeRelease` or a `ComposeCommand`.
#[derive(Debug, Clone, Default)]
pub(crate) struct Request {
    pub(crate) metadata: ObjectMeta,
    pub(crate) purpose: Purpose,
    /// That of a command has only the fields that both kinds have.
    pub(crate) spec: ComposeReleaseSpec,
    pub(crate) status: ComposeReleaseStatus,
}

impl From<ComposeRelease> for Request {
    fn from(release: ComposeRelease) -> Self {
        let phase = release.phase();
        let ComposeRelease { metadata, spec, status } = release;
        let purpose = spec.rollback_to.map_or(Purpose::Deploy, Purpose::RollBack);
        Self { metadata, purpose, spec, status: ComposeReleaseStatus { phase, ..status } }
    }
}

impl From<ComposeCommand> for Request {
    fn from(ComposeCommand { metadata, spec, status }: ComposeCommand) -> Self {
        let shared = ComposeReleaseSpec {
            project: spec.project,
            services: spec.services,
            timeout_seconds: spec.timeout_seconds,
            requester: spec.requester,
            cancel: spec.cancel,
            ..ComposeReleaseSpec::default()
        };
        let purpose = Purpose::Command(spec.action);
        Self { purpose, ..ComposeRelease { metadata, spec: shared, status }.into() }
    }
}

impl Request {
    pub(crate) fn name(&self) -> &str {
        self.metadata.name.as_deref().unwrap_or_default()
    }

    pub(crate) fn uid(&self) -> &str {
        self.metadata.uid.as_deref().unwrap_or_default()
    }

    pub(crate) fn is_command(&self) -> bool {
        matches!(self.purpose, Purpose::Command(_))
    }

    /// Returns how long one service may take.
    pub(crate) fn timeout(&self) -> Duration {
        Duration::from_secs(self.spec.timeout_seconds.unwrap_or(DEFAULT_TIMEOUT_SECONDS).into())
    }

    /// Returns the name of its RecoveryPoint. The numbers start again after `down --volumes`.
    pub(crate) fn snapshot_name(&self) -> String {
        format!("before-{}-{:.5}", self.name(), self.uid())
    }

    /// Returns the name of the VolumeRestore that it waits for.
    pub(crate) fn restore_name(&self) -> String {
        format!("{}-{:.5}-{}", self.name(), self.uid(), self.status.restores.len())
    }

    fn has_started(&self) -> bool {
        self.status.phase != ReleasePhase::Pending
    }
}

/// The request that a project works on.
#[derive(Debug, Clone, Default)]
pub(crate) struct Turn {
    pub(crate) request: Request,
    /// The rollback for which it must end.
    pub(crate) preempted_by: Option<u32>,
}

/// Chooses among the requests of one project. Only one at a time advances.
///
/// A rollback goes first, and ends the others as soon as it has passed its checks. It waits only for a
/// restore, which cannot be interrupted.
pub(crate) fn next_turn(mut requests: Vec<Request>) -> Option<Turn> {
    requests.retain(|request| !request.status.phase.is_finished());
    requests.sort_by_key(|request| {
        (!request.has_started(), request.metadata.creation_timestamp.clone(), request.spec.number)
    });
    let turn = |request: &Request| Turn { request: request.clone(), preempted_by: None };

    if let Some(restoring) = requests.iter().find(|own| own.status.phase == ReleasePhase::Restoring)
    {
        return Some(turn(restoring));
    }

    let rollbacks = requests.iter().filter(|request| request.spec.rollback_to.is_some());
    let started = rollbacks.clone().filter(|rollback| rollback.has_started());
    if let Some(number) = started.map(|rollback| rollback.spec.number).max() {
        let is_in_the_way = |other: &&Request| {
            if other.is_command() { other.has_started() } else { other.spec.number < number }
        };
        if let Some(other) = requests.iter().find(is_in_the_way) {
            return Some(Turn { preempted_by: Some(number), ..turn(other) });
        }
    }
    rollbacks.max_by_key(|rollback| rollback.spec.number).or(requests.first()).map(turn)
}
