//! Restarts and rolls back Deployments, DaemonSets and StatefulSets, and lists their revisions.
//!
//! Upstream: `k8s.io/kubectl/pkg/polymorphichelpers`.

pub mod scale;

use apimachinery::meta;
use apimachinery::selector::LabelSelector;
use apimachinery::value::Value;
use client::client::Scope;
use client::{Client, Key, Kind, Patch};
use daemon::Clock;
use k8s_openapi::api::apps::v1::{
    ControllerRevision, DaemonSet, Deployment, ReplicaSet, StatefulSet,
};
use serde_json::json;
use well_known::annotations;

const REVISION_ANNOTATION: &str = "deployment.kubernetes.io/revision";
const CHANGE_CAUSE_ANNOTATION: &str = "kubernetes.io/change-cause";
const RESTARTED_AT_ANNOTATION: &str = "kubectl.kubernetes.io/restartedAt";
const POD_TEMPLATE_HASH_LABEL: &str = "pod-template-hash";

/// Annotations that describe one Deployment or ReplicaSet, and not the revision that it runs.
const BOOKKEEPING_ANNOTATIONS: [&str; 9] = [
    "kubectl.kubernetes.io/last-applied-configuration",
    REVISION_ANNOTATION,
    "deployment.kubernetes.io/revision-history",
    "deployment.kubernetes.io/desired-replicas",
    "deployment.kubernetes.io/max-replicas",
    "deprecated.deployment.rollback.to",
    annotations::CONFIG_HASHES,
    annotations::ROLLED_BACK,
    annotations::ROLLED_OUT,
];

/// An error from a rollout operation.
#[derive(Debug, thiserror::Error)]
pub enum RolloutError {
    /// An API request failed.
    #[error(transparent)]
    Api(#[from] client::Error),
    /// Objects of this kind have no rollouts.
    #[error("cannot roll out a {0}: only deployments, daemonsets and statefulsets are supported")]
    UnsupportedKind(String),
    /// The workload has no earlier revision.
    #[error("no rollout history found for {kind} {name:?}")]
    NoHistory {
        /// The workload's kind, in lower case.
        kind: String,
        /// The workload's name.
        name: String,
    },
    /// The Deployment with this name is paused, so a new template would replace no pods.
    #[error("deployment {0:?} is paused. Resume it first with 'kubectl rollout resume'")]
    Paused(String),
    /// The requested revision does not exist.
    #[error("unable to find specified revision {0} in history")]
    UnknownRevision(i64),
}

/// One revision of a workload.
#[derive(Debug, Clone)]
pub struct Revision {
    /// The revision number.
    pub revision: i64,
    /// The `kubernetes.io/change-cause` annotation.
    pub cause: Option<String>,
    /// Whether the revision's ReplicaSet has ready pods.
    pub has_ready_pods: bool,
    /// The strategic merge patch that restores the revision's `spec.template` and, for a Deployment,
    /// its annotations.
    pub patch: serde_json::Value,
}

/// The result of a rollback.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UndoOutcome {
    /// The pod template of this revision was restored.
    RolledBack(i64),
    /// Nothing changed, because this revision is the current one.
    AlreadyCurrent(i64),
}

/// A reference to a Deployment, DaemonSet or StatefulSet.
#[derive(Debug, Clone)]
pub struct Workload {
    singular: String,
    resource: Kind,
    history_resource: Kind,
    key: Key,
}

impl Workload {
    /// Refers to the workload with this `kind`, such as `Deployment`.
    ///
    /// # Errors
    ///
    /// Fails if the kind has no rollouts.
    pub fn new(kind: &str, key: Key) -> Result<Self, RolloutError> {
        let singular = kind.to_lowercase();
        let (resource, history_resource) = match kind {
            "Deployment" => (Kind::of::<Deployment>(), Kind::of::<ReplicaSet>()),
            "DaemonSet" => (Kind::of::<DaemonSet>(), Kind::of::<ControllerRevision>()),
            "StatefulSet" => (Kind::of::<StatefulSet>(), Kind::of::<ControllerRevision>()),
            _ => return Err(RolloutError::UnsupportedKind(singular)),
        };

        Ok(Self { singular, resource, history_resource, key })
    }

    /// Replaces all pods with a rolling update.
    ///
    /// # Errors
    ///
    /// Fails if the Deployment is paused, or the patch is rejected.
    pub async fn restart(&self, client: &Client, clock: &Clock) -> Result<(), RolloutError> {
        let now = apimachinery::time::format(clock.now());
        let template = json!({"metadata": {"annotations": {RESTARTED_AT_ANNOTATION: now}}});
        self.patch(client, json!({"spec": {"template": template}})).await
    }

    /// Returns the revisions, oldest first.
    ///
    /// # Errors
    ///
    /// Fails if the workload or its ReplicaSets or ControllerRevisions cannot be read.
    pub async fn history(&self, client: &Client) -> Result<Vec<Revision>, RolloutError> {
        let Key { namespace, name } = &self.key;
        let workload = parse(&client.get_raw(&self.resource, namespace, name).await?)?;

        let selector = LabelSelector::from_object(&workload["spec"]["selector"]);
        let labels = selector.map(|selector| selector.to_string()).unwrap_or_default();
        let scope = Scope { namespace: namespace.clone(), labels, ..Scope::default() };
        let (entries, _) = client.list_raw(&self.history_resource, &scope).await?;

        let mut revisions = Vec::new();
        for entry in &entries {
            let entry = parse(entry)?;
            let owner = meta::controller(&entry).and_then(|owner| owner.str_at(&["uid"]));
            if owner == Some(meta::uid(&workload)) {
                revisions.extend(read_revision(&entry, &workload));
            }
        }

        revisions.sort_by_key(|entry| entry.revision);
        Ok(revisions)
    }

    /// Rolls back to `to_revision`, or to the previous revision if that is `None`.
    ///
    /// # Errors
    ///
    /// Fails if there is no such revision, the Deployment is paused, or a request is rejected.
    pub async fn undo(
        &self,
        client: &Client,
        to_revision: Option<i64>,
    ) -> Result<UndoOutcome, RolloutError> {
        let revisions = self.history(client).await?;
        let target = match to_revision {
            None => revisions.iter().nth_back(1).ok_or_else(|| RolloutError::NoHistory {
                kind: self.singular.clone(),
                name: self.key.name.clone(),
            })?,
            Some(number) => revisions
                .iter()
                .find(|entry| entry.revision == number)
                .ok_or(RolloutError::UnknownRevision(number))?,
        };

        if revisions.last().is_some_and(|newest| newest.revision == target.revision) {
            return Ok(UndoOutcome::AlreadyCurrent(target.revision));
        }

        self.patch(
            &client.with_field_manager(client::field_ownership::ROLLOUT_UNDO_MANAGER),
            target.patch.clone(),
        )
        .await?;
        Ok(UndoOutcome::RolledBack(target.revision))
    }

    async fn patch(&self, client: &Client, patch: serde_json::Value) -> Result<(), RolloutError> {
        let Key { namespace, name } = &self.key;
        let workload = parse(&client.get_raw(&self.resource, namespace, name).await?)?;
        if workload["spec"]["paused"] == Value::from(true) {
            return Err(RolloutError::Paused(name.clone()));
        }

        client.patch_raw(&self.resource, &self.key, Patch::Strategic(patch)).await?;
        Ok(())
    }
}

fn parse(object: &wire::apiserver::Object) -> Result<Value, client::Error> {
    apimachinery::codec::json::parse(&object.json)
        .map_err(|error| client::Error::Codec(error.to_string()))
}

/// Reads the revision that a ControllerRevision or ReplicaSet records.
fn read_revision(entry: &Value, workload: &Value) -> Option<Revision> {
    let cause = meta::annotation(entry, CHANGE_CAUSE_ANNOTATION).map(str::to_owned);
    if let Some(data) = entry.get("data") {
        return Some(Revision {
            has_ready_pods: false,
            revision: entry.int_at(&["revision"])?,
            cause,
            patch: data.into(),
        });
    }

    let revision = meta::annotation(entry, REVISION_ANNOTATION)?.parse().ok()?;
    let mut template = serde_json::Value::from(entry.at(&["spec", "template"])?);
    template["metadata"]["labels"].as_object_mut()?.remove(POD_TEMPLATE_HASH_LABEL);
    template["$patch"] = "replace".into();

    // A null deletes an annotation that only later revisions have.
    let mut annotations = serde_json::Map::new();
    for (key, _) in workload["metadata"]["annotations"].members() {
        annotations.insert(key.to_owned(), serde_json::Value::Null);
    }
    for (key, value) in entry["metadata"]["annotations"].members() {
        annotations.insert(key.to_owned(), value.into());
    }
    annotations.retain(|key, _| !BOOKKEEPING_ANNOTATIONS.contains(&key.as_str()));

    let patch = json!({"metadata": {"annotations": annotations}, "spec": {"template": template}});
    let has_ready_pods = entry["status"]["readyReplicas"].as_int().is_some_and(|count| count > 0);
    Some(Revision { revision, cause, has_ready_pods, patch })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deployment_rollback_restores_the_annotations_of_the_revision() {
        let object = |annotations| {
            let template = json!({"metadata": {"labels": {}}});
            let json =
                json!({"metadata": {"annotations": annotations}, "spec": {"template": template}});
            apimachinery::codec::json::parse(json.to_string().as_bytes()).unwrap()
        };
        let replica_set =
            object(json!({REVISION_ANNOTATION: "1", CHANGE_CAUSE_ANNOTATION: "good"}));
        let deployment =
            object(json!({REVISION_ANNOTATION: "2", CHANGE_CAUSE_ANNOTATION: "bad", "new": "x"}));

        let patch = read_revision(&replica_set, &deployment).unwrap().patch;

        assert_eq!(
            patch["metadata"]["annotations"],
            json!({CHANGE_CAUSE_ANNOTATION: "good", "new": null})
        );
    }
}
