//! Finds the object in which a user must change a pod's spec, and builds the commands that do it.

use std::fmt::Display;
use std::rc::Rc;

use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, StatefulSet};
use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::api::core::v1::{Node, Pod};
use kinds::problem::Verb;
use serde_json::{Value, json};
use shell::{Command, command};
use well_known::workloads::WorkloadKind;

use crate::cluster::CachedCluster;
use crate::command::{self, Remedy};
use crate::finding::Fix;
use crate::object::{Labels, Object, ObjectRef};

/// Labels that controllers add, and that differ between the pods or revisions of one workload.
const GENERATED_LABELS: &[&str] = &[
    "pod-template-hash",
    "pod-template-generation",
    "controller-revision-hash",
    "controller-uid",
    "batch.kubernetes.io/controller-uid",
    "statefulset.kubernetes.io/pod-name",
    "apps.kubernetes.io/pod-index",
];

/// Returns the labels that a pod has from its template.
pub(crate) fn stable_labels(pod: &Object) -> Labels {
    let mut labels = pod.metadata.labels.clone();
    labels.retain(|key, _| !GENERATED_LABELS.contains(&key.as_str()));
    labels
}

/// Returns the pod that stands for a workload, or the object itself if it is a pod.
pub(crate) fn newest_pod(cluster: &CachedCluster, object: &Object) -> Option<Rc<Object>> {
    let this = &object.reference;
    if this.is::<Pod>() {
        return cluster.get(this).found().filter(|pod| !pod.is_terminating());
    }
    if !is_workload(this) {
        return None;
    }

    let is_own = |pod: &Rc<Object>| {
        pod.controller().is_some_and(|parent| {
            let grandparent = || cluster.get(&parent).found()?.controller();
            parent == *this
                || (parent.name.starts_with(&this.name) && grandparent().as_ref() == Some(this))
        })
    };
    let pods = cluster.list::<Pod>(&this.namespace)?.into_iter().filter(is_own);
    pods.filter(|pod| !pod.is_terminating()).max_by_key(|pod| pod.metadata.creation_timestamp)
}

/// The workload that holds a pod's template, or the pod itself if it has none.
#[derive(Debug)]
pub(crate) struct TemplateOwner {
    pub(crate) reference: ObjectRef,
    /// The controller of `reference`, such as an operator's resource, or the Node of a static pod.
    manager: Option<ObjectRef>,
}

impl TemplateOwner {
    /// Finds the owner for a pod or a workload. No built-in chain is longer than two controllers.
    pub(crate) fn of(cluster: &CachedCluster, object: &Object) -> Self {
        let Some(parent) = object.controller().filter(is_workload) else {
            return Self { reference: object.reference.clone(), manager: object.controller() };
        };

        let grandparent = cluster.get(&parent).found().and_then(|parent| parent.controller());
        match grandparent {
            Some(grandparent) if is_workload(&grandparent) => {
                Self { reference: grandparent, manager: None }
            }
            manager => Self { reference: parent, manager },
        }
    }

    /// Returns a fix that needs the user's judgment.
    pub(crate) fn edit(&self, description: impl Display) -> Fix {
        self.change(description, command::edit(&self.reference))
    }

    /// Returns a fix that runs `kubectl set image`, which has the effect of the patch `pod_spec`.
    pub(crate) fn set_image(
        &self,
        description: impl Display,
        assignment: Command,
        pod_spec: &Value,
    ) -> Fix {
        let this = &self.reference;
        let command = command!("kubectl set image {} {}", command::target(this), assignment);
        let remedy = Remedy::patching(command, this, &pod_spec_patch(this, pod_spec));

        // The image is the one field of this kind that a running pod accepts.
        if this.is::<Pod>() {
            return Fix::new(description, remedy);
        }
        self.change(description, remedy)
    }

    /// Returns a fix that runs `kubectl set resources`, with placeholders in its `flags`.
    pub(crate) fn set_resources(&self, description: impl Display, flags: Command) -> Fix {
        let this = &self.reference;
        let command = command!("kubectl set resources {} {}", command::target(this), flags);
        self.change(description, Remedy::editing(command, this))
    }

    /// Returns a fix that applies a strategic merge patch to the pod spec.
    pub(crate) fn patch(&self, description: impl Display, pod_spec: &Value) -> Fix {
        let this = &self.reference;
        self.change(description, command::patch(this, &pod_spec_patch(this, pod_spec)))
    }

    /// Returns the fix that replaces the pods, if the workload can do that.
    pub(crate) fn restart(&self) -> Option<Fix> {
        let this = &self.reference;
        let can_restart =
            this.is::<Deployment>() || this.is::<StatefulSet>() || this.is::<DaemonSet>();
        can_restart.then(|| {
            let command = command!("kubectl rollout restart {}", command::target(this));
            Fix::new("Restart the pods", Remedy::new(command, Verb::Restart, this, String::new()))
        })
    }

    pub(crate) fn raise_size_limit(&self, volume: &str) -> Fix {
        let patch = json!({"volumes": [{"name": volume, "emptyDir": {"sizeLimit": "AMOUNT"}}]});
        self.patch("Raise the emptyDir's sizeLimit", &patch)
    }

    fn change(&self, description: impl Display, remedy: Remedy) -> Fix {
        let is_immutable = self.reference.is::<Pod>() || self.reference.is::<Job>();
        match &self.manager {
            _ if !is_immutable => Fix::new(description, remedy),
            None => recreate(&self.reference, description),
            Some(node) if node.is::<Node>() => {
                Fix::advice(format!("{description}, in the static pod's manifest on {node}"))
            }
            Some(manager) => Fix::new(
                format!("{description}, through {manager}, which manages it"),
                command::edit(manager),
            ),
        }
    }
}

/// Turns the patch of a pod spec into that of the pod or workload that has it.
pub(super) fn pod_spec_patch(owner: &ObjectRef, pod_spec: &Value) -> Value {
    let pod = json!({"spec": pod_spec});
    if owner.is::<Pod>() {
        return pod;
    }

    let workload = json!({"spec": {"template": pod}});
    if owner.is::<CronJob>() { json!({"spec": {"jobTemplate": workload}}) } else { workload }
}

/// Returns the fix for a field that cannot be updated. It deletes only `object`, because the file
/// may also have objects that hold data.
pub(super) fn recreate(object: &ObjectRef, description: impl Display) -> Fix {
    let kind = object.kind.kind.as_str();
    let consequence = match kind {
        "Pod" => "which empties its emptyDir and ephemeral volumes",
        "Job" => "which runs it again from the start",
        _ => "which gives it a new, empty volume",
    };

    let target = command::target(object);
    Fix::new(
        format!("{description}. Then recreate the {kind} from its manifest, {consequence}"),
        command!("kubectl delete {} && kubectl apply -n {} -f FILE", target, object.namespace),
    )
}

pub(super) fn is_workload(owner: &ObjectRef) -> bool {
    WorkloadKind::find(&owner.kind.kind)
        .is_some_and(|workload| workload.has_template() && workload.group() == owner.kind.group)
}
