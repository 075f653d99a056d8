//! The revisions of workloads, which ReplicaSets and ControllerRevisions record.

use std::collections::HashMap;

use super::facts::{join, plain};
use crate::object::{Object, Typed};

pub(super) const RESOURCES: [&str; 2] = ["replicasets.apps", "controllerrevisions.apps"];

const REVISION_ANNOTATION: &str = "deployment.kubernetes.io/revision";

/// The earlier numbers of a ReplicaSet.
const HISTORY_ANNOTATION: &str = "deployment.kubernetes.io/revision-history";

pub(super) struct Rollout<'a> {
    /// The ReplicaSet or ControllerRevision.
    pub(super) object: &'a Object,
    pub(super) revision: i64,
    pub(super) images: String,
}

impl<'a> Rollout<'a> {
    pub(super) fn new(object: &'a Object) -> Option<Self> {
        let containers = object.pod_spec().into_iter().flat_map(|spec| &spec.containers);
        let images = join(containers.map(|container| plain(&container.image)), ", ");
        Some(Self { object, revision: revision_of(object)?, images })
    }
}

/// Returns the number of a ReplicaSet or a ControllerRevision.
pub(super) fn revision_of(object: &Object) -> Option<i64> {
    match object.typed() {
        Typed::Revision(revision) => Some(revision.revision),
        _ => object.annotation(REVISION_ANNOTATION)?.parse().ok(),
    }
}

/// Adds to each rollout whether a rollback has renumbered it, so that it is older than its number.
pub(super) fn with_reuse<'a>(
    rollouts: impl Iterator<Item = Rollout<'a>>,
) -> impl Iterator<Item = (Rollout<'a>, bool)> {
    let mut rollouts = Vec::from_iter(rollouts);
    rollouts.sort_by_key(|rollout| rollout.revision);

    let mut newest_by_owner = HashMap::new();
    rollouts.into_iter().map(move |rollout| {
        let created = rollout.object.created();
        let newest = newest_by_owner.entry(rollout.object.controller_uid()).or_insert(created);
        *newest = created.max(*newest);

        let has_history = rollout.object.annotation(HISTORY_ANNOTATION).is_some();
        let is_reused = has_history || created < *newest;
        (rollout, is_reused)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn revision_that_is_older_than_a_lower_one_was_reused() {
        let objects = [(3, 1), (2, 2), (4, 3)].map(|(revision, day)| {
            Object::from_yaml(&format!(
                "{{apiVersion: apps/v1, kind: ControllerRevision, revision: {revision}, metadata: {{creationTimestamp: '2027-01-0{day}T00:00:00Z'}}}}"
            ))
        });

        let rollouts = with_reuse(objects.iter().filter_map(Rollout::new));
        let reuse =
            Vec::from_iter(rollouts.map(|(rollout, is_reused)| (rollout.revision, is_reused)));
        assert_eq!(reuse, [(2, false), (3, true), (4, false)]);
    }
}
