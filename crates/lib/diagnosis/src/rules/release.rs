//! Reports a `ComposeRelease` that has failed or does not advance. See ADR 51.

use k8s_openapi::api::core::v1::Service;
use kinds::ComposeRelease;
use kinds::compose_release::{PROJECT_LABEL, ReleasePhase};
use shell::command;

use crate::cluster::CachedCluster;
use crate::finding::{Assessment, Finding};
use crate::object::{GroupKind, Object};
use crate::text;

/// How long the runner may take to begin a release that no other precedes.
const START_PATIENCE_SECONDS: i64 = 120;

/// How long a release may stay in one phase. Each service has a time limit, but a snapshot has none.
const PHASE_PATIENCE_SECONDS: i64 = 1800;

fn parse(object: &Object) -> ComposeRelease {
    ComposeRelease { spec: object.spec(), status: object.status(), ..ComposeRelease::default() }
}

pub(super) fn assess(cluster: &CachedCluster, object: &Object) -> Assessment {
    let release = parse(object);
    let phase = release.phase();
    let summary = format!("its phase is {phase}");
    if phase.may_have_succeeded() {
        return Assessment::healthy(summary);
    }

    let others = cluster.list_if_allowed(&GroupKind::of::<ComposeRelease>(), object.namespace());
    let mut others = Vec::from_iter(others.iter().map(|other| parse(other)));
    others.retain(|other| {
        other.spec.project == release.spec.project && other.spec.number != release.spec.number
    });

    if !phase.is_finished() {
        let is_queued = phase == ReleasePhase::Pending
            && others.iter().any(|other| !other.phase().is_finished());
        return match stall(cluster, object, &release) {
            Some(finding) if !is_queued => Assessment::new(summary, [finding]),
            _ => Assessment::progressing(summary),
        };
    }

    // A later attempt has its own outcome. Only a success or another failure replaces a half-deployed one.
    let is_superseded = others.iter().any(|other| {
        other.spec.number > release.spec.number
            && (other.phase().leaves_changes() || !phase.leaves_changes())
    });
    let is_wanted =
        !phase.leaves_changes() && (release.spec.cancel || release.spec.requester.is_none());
    if is_superseded || is_wanted || !is_deployed(cluster, object, &release.spec.project) {
        return Assessment::healthy(format!("{summary}, which needs no attention any more"));
    }
    Assessment::new(summary, [failure(object, &release)])
}

/// Returns whether the project has anything but its volumes. `ironclad compose down` deletes the rest.
fn is_deployed(cluster: &CachedCluster, release: &Object, project: &str) -> bool {
    let kinds = [
        GroupKind::of::<Service>(),
        GroupKind::new("batch", "Job"),
        GroupKind::new("batch", "CronJob"),
    ];
    let mut objects =
        kinds.iter().flat_map(|kind| cluster.list_if_allowed(kind, release.namespace()));
    objects
        .any(|object| object.metadata.labels.get(PROJECT_LABEL).is_some_and(|own| own == project))
}

fn stall(cluster: &CachedCluster, object: &Object, release: &ComposeRelease) -> Option<Finding> {
    let ComposeRelease { spec, status, .. } = release;
    let phase = release.phase();
    let since = status.phase_time.map_or(object.metadata.creation_timestamp, |time| time.0);
    let patience = if phase == ReleasePhase::Pending {
        START_PATIENCE_SECONDS
    } else {
        PHASE_PATIENCE_SECONDS
    };

    let detail = if !status.stalled.is_empty() {
        text::clause(&status.stalled).to_owned()
    } else if !cluster.is_within(since, patience) {
        format!("it has reached the phase {phase} {}", cluster.ago(since))
    } else {
        return None;
    };
    let cause = format!("Release {} of {} does not advance: {detail}.", spec.number, spec.project);
    let cancel = command!("ironclad compose -n {} -p {} cancel", object.namespace(), spec.project);
    Some(
        Finding::new("ReleaseStalled", &object.reference, cause)
            .degraded()
            .fix("Check the host agents, which run releases", command!("ironclad status"))
            .fix("Give the release up", cancel),
    )
}

fn failure(object: &Object, release: &ComposeRelease) -> Finding {
    let ComposeRelease { spec, status, .. } = release;
    let phase = release.phase();
    let effect = if phase.leaves_changes() {
        "some of it may still run"
    } else {
        "the one before it still runs"
    };
    let detail = if status.message.is_empty() {
        "it was interrupted"
    } else {
        text::clause(&status.message)
    };
    let cause =
        format!("Release {} of {} has failed, and {effect}: {detail}.", spec.number, spec.project);

    let mut finding = Finding::new("ReleaseFailed", &object.reference, cause)
        .degraded()
        .fix("Fix the cause, and deploy again", command!("ironclad compose up"));
    for line in &status.evidence {
        finding = finding.status(line);
    }
    if phase.leaves_changes() {
        let rollback =
            command!("ironclad compose -n {} -p {} rollback", object.namespace(), spec.project);
        finding = finding.fix("Return to the last release that has worked", rollback);
    }
    finding
}
