//! ControllerRevision history for DaemonSets and StatefulSets.
//!
//! A revision's `data` is a strategic merge patch that restores the template. `kubectl rollout
//! history` and `kubectl rollout undo` read it.
//!
//! Upstream: `pkg/controller/history`.

use std::collections::BTreeSet;
use std::sync::Arc;

use client::client::Object;
use client::plan::controller_ref;
use client::{Action, Plan};
use k8s_openapi::api::apps::v1::ControllerRevision;
use k8s_openapi::api::core::v1::PodTemplateSpec;
use k8s_openapi::apimachinery::pkg::runtime::RawExtension;
use serde_json::{Value, json};

use crate::pod_control::template_hash;
use crate::slim_pod::Pod;

/// The revision hash label on ControllerRevisions and pods.
pub const REVISION_HASH_LABEL: &str = "controller-revision-hash";

/// The revision that matches an owner's current template.
#[derive(Debug, Clone, PartialEq)]
pub struct UpdateRevision {
    /// The name of the ControllerRevision.
    pub name: String,
    /// The value of its hash label.
    pub hash: String,
}

/// Returns the patch that restores a template.
fn template_patch(template: &PodTemplateSpec) -> Value {
    let mut template = json!(template);
    template["$patch"] = json!("replace");
    json!({"spec": {"template": template}})
}

/// Returns the pod template stored in a revision.
#[must_use]
pub fn template(revision: &ControllerRevision) -> Option<PodTemplateSpec> {
    let mut template = revision.data.0.get("spec")?.get("template")?.clone();
    template.as_object_mut()?.remove("$patch");
    client::json::from_value(template).ok()
}

/// Returns a revision's hash label.
#[must_use]
pub fn hash(revision: &ControllerRevision) -> &str {
    let labels = revision.metadata.labels.as_ref();
    labels.and_then(|l| l.get(REVISION_HASH_LABEL)).map_or("", String::as_str)
}

/// Returns the revision hash label of a pod.
#[must_use]
pub fn pod_revision_hash(pod: &Pod) -> &str {
    pod.metadata.labels.as_ref().and_then(|l| l.get(REVISION_HASH_LABEL)).map_or("", String::as_str)
}

/// The result of `sync_revisions`.
#[derive(Debug)]
pub struct SyncedRevisions {
    /// The given plan, with the revision's creation or renumbering added.
    pub plan: Plan,
    /// `None` if the revision's name is in use. The caller then increments the collision count.
    pub newest: Option<UpdateRevision>,
}

/// Makes `pod_template` the newest of the owner's `revisions`, by renumbering a matching revision
/// or creating one.
pub fn sync_revisions<T: Object>(
    plan: Plan,
    owner: &T,
    pod_template: &PodTemplateSpec,
    revisions: &[Arc<ControllerRevision>],
    collisions: Option<i32>,
    is_name_taken: impl Fn(&str) -> bool,
) -> SyncedRevisions {
    let highest = revisions.iter().filter_map(|r| r.revision).max().unwrap_or(0);
    let data = template_patch(pod_template);

    // Other releases encode the same template differently. Kubernetes before 1.34 adds
    // `creationTimestamp: null`, for example.
    let has_template = |revision: &&Arc<ControllerRevision>| {
        revision.data.0 == data || template(revision).as_ref() == Some(pod_template)
    };
    let mut newest_first: Vec<_> = revisions.iter().collect();
    newest_first.sort_by_key(|r| r.revision);
    newest_first.reverse();

    if let Some(existing) = newest_first.into_iter().find(has_template) {
        let plan = if existing.revision.unwrap_or(0) == highest {
            plan
        } else {
            plan.push(Action::merge(&**existing, json!({"revision": highest + 1})))
        };

        let name = existing.metadata.name.clone().unwrap_or_default();
        let newest = Some(UpdateRevision { name, hash: hash(existing).to_owned() });
        return SyncedRevisions { plan, newest };
    }

    let hash = template_hash(pod_template, collisions);
    let meta = owner.metadata();
    let name = format!("{}-{hash}", meta.name.as_deref().unwrap_or_default());

    // An owned revision can also have the name, if it was copied by hand.
    let owned_has_name = revisions.iter().any(|r| r.metadata.name.as_ref() == Some(&name));
    if owned_has_name || is_name_taken(&name) {
        return SyncedRevisions { plan, newest: None };
    }

    let mut revision = ControllerRevision {
        revision: Some(highest + 1),
        data: RawExtension(data),
        ..Default::default()
    };
    revision.metadata.name = Some(name.clone());
    revision.metadata.namespace.clone_from(&meta.namespace);

    let mut labels =
        pod_template.metadata.as_ref().and_then(|m| m.labels.clone()).unwrap_or_default();
    labels.insert(REVISION_HASH_LABEL.to_owned(), hash.clone());
    revision.metadata.labels = Some(labels);
    revision.metadata.annotations.clone_from(&meta.annotations);

    if let Some(annotations) = &mut revision.metadata.annotations {
        annotations.remove("kubectl.kubernetes.io/last-applied-configuration");
    }

    revision.metadata.owner_references = Some(vec![controller_ref(owner)]);

    let plan = plan.push(Action::create(&revision));
    SyncedRevisions { plan, newest: Some(UpdateRevision { name, hash }) }
}

/// Deletes the oldest revisions beyond `limit` whose hashes are not in `live`.
pub fn prune(
    plan: Plan,
    revisions: &[Arc<ControllerRevision>],
    live: &BTreeSet<&str>,
    limit: Option<i32>,
) -> Plan {
    let limit = usize::try_from(limit.unwrap_or(10)).unwrap_or(0);
    let mut old: Vec<_> = revisions.iter().filter(|r| !live.contains(hash(r))).collect();
    old.sort_by_key(|r| r.revision);
    let excess = old.len().saturating_sub(limit);
    plan.push_each(old.into_iter().take(excess), |revision| Action::delete(&**revision))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Upstream tools compare these bytes with their own encoding, which sorts keys.
    #[test]
    fn a_revision_holds_its_template_as_go_writes_it() {
        let template = json!({"spec": {"containers": [{"name": "c", "image": "i"}]}});
        assert_eq!(
            template_patch(&client::json::from_value(template).unwrap()).to_string(),
            r#"{"spec":{"template":{"$patch":"replace","spec":{"containers":[{"image":"i","name":"c"}]}}}}"#
        );
    }
}
