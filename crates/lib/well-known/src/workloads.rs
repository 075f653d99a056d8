//! The built-in kinds that run containers, and where each keeps its pod.

/// A kind that is a pod, or has a pod template. All are served in version `v1` of their group.
#[derive(Debug)]
pub struct WorkloadKind {
    /// The kind, such as `Deployment`.
    pub kind: &'static str,
    /// The plural and the API group, as kubectl takes them, such as `deployments.apps`.
    pub resource: &'static str,
    /// The path of the object that has the pod's `metadata` and `spec`. Empty for a Pod.
    pub pod_path: &'static [&'static str],
}

const TEMPLATE: &[&str] = &["spec", "template"];

/// All workload kinds. Owners come before the kinds that they create.
pub const WORKLOADS: &[WorkloadKind] = &[
    WorkloadKind::new("Deployment", "deployments.apps", TEMPLATE),
    WorkloadKind::new("StatefulSet", "statefulsets.apps", TEMPLATE),
    WorkloadKind::new("DaemonSet", "daemonsets.apps", TEMPLATE),
    WorkloadKind::new("ReplicaSet", "replicasets.apps", TEMPLATE),
    WorkloadKind::new("ReplicationController", "replicationcontrollers", TEMPLATE),
    WorkloadKind::new("CronJob", "cronjobs.batch", &["spec", "jobTemplate", "spec", "template"]),
    WorkloadKind::new("Job", "jobs.batch", TEMPLATE),
    WorkloadKind::new("Pod", "pods", &[]),
];

impl WorkloadKind {
    const fn new(kind: &'static str, resource: &'static str, pod_path: &'static [&str]) -> Self {
        Self { kind, resource, pod_path }
    }

    /// Returns the workload kind of this name, such as `Deployment`.
    #[must_use]
    pub fn find(kind: &str) -> Option<&'static Self> {
        WORKLOADS.iter().find(|workload| workload.kind == kind)
    }

    /// Returns the API group, which is empty for the core group.
    #[must_use]
    pub fn group(&self) -> &'static str {
        self.resource.split_once('.').map_or("", |(_, group)| group)
    }

    /// Returns the resource's name without its group, such as `deployments`.
    #[must_use]
    pub fn plural(&self) -> &'static str {
        self.resource.split_once('.').map_or(self.resource, |(plural, _)| plural)
    }

    /// Returns whether this is a controller that creates pods from a template, and so not a Pod.
    #[must_use]
    pub fn has_template(&self) -> bool {
        !self.pod_path.is_empty()
    }

    /// Returns the path of a field of the pod, such as `["spec"]`, from the root of the workload.
    #[must_use]
    pub fn path_to<'a>(&self, field: &[&'a str]) -> Vec<&'a str> {
        [self.pod_path, field].concat()
    }
}
