//! Stops services, each before those that it depends on.

use std::collections::BTreeSet;

use compose::{Application, ManifestKind};

use crate::action::{Action, Writes};
use crate::observed::Observed;
use crate::pods::{is_active, service_of};

/// Returns the named services in groups, each of which stops before what it depends on.
#[must_use]
pub fn stop_waves(application: &Application, names: &BTreeSet<String>) -> Vec<BTreeSet<String>> {
    let unknown = names - &application.service_names();
    [unknown].into_iter().chain(application.stop_order().iter().map(|wave| wave & names)).collect()
}

/// Stops the next group of `names`, and frees its ports. Returns one that is not stopped yet.
pub(crate) fn advance(
    observed: &Observed,
    application: &Application,
    names: &BTreeSet<String>,
    writes: &mut Writes,
) -> Option<String> {
    stop_waves(application, names).into_iter().find_map(|wave| {
        let mut remaining = None;
        for name in wave {
            if !stop(observed, &name, writes) {
                remaining = Some(name);
            }
        }
        remaining
    })
}

/// Returns whether a service has stopped, and otherwise adds what stops it.
fn stop(observed: &Observed, name: &str, writes: &mut Writes) -> bool {
    let own = || observed.objects.iter().filter(|object| object.service() == Some(name));
    let mut has_stopped = true;

    for workload in own().filter(|object| object.is_workload()) {
        if workload.is_stopped() || workload.job_outcome().is_some() {
            continue;
        }
        has_stopped = false;
        match workload.kind() {
            ManifestKind::Job | ManifestKind::DaemonSet => writes.delete(workload),
            _ => writes.actions.push(Action::Stop(workload.clone())),
        }
    }

    // A suspended CronJob leaves its Jobs running.
    let is_scheduled = own().any(|object| object.kind() == ManifestKind::CronJob);
    for pod in observed.pods.iter().filter(|pod| service_of(pod) == name && is_active(pod)) {
        has_stopped = false;
        if is_scheduled && pod.metadata.deletion_timestamp.is_none() {
            for owner in pod.metadata.owner_references.iter().flatten() {
                let mut job = ManifestKind::Job.named(&owner.name);
                job.metadata_mut().uid = Some(owner.uid.clone());
                writes.delete(&job);
            }
        }
    }

    let mut published = own().filter(|object| object.is_published()).peekable();
    if has_stopped && published.peek().is_some() {
        published.for_each(|service| writes.delete(service));
        return false;
    }
    has_stopped
}
