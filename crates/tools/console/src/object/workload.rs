//! What the kinds that have or select pods have in common.

use component_helpers::label_selector::Labels;
use k8s_openapi::api::core::v1::{Container, ContainerStatus, Pod, PodSpec, PodTemplateSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;

use super::{Items as _, Object, Text as _, Typed};

/// The pod counts of a workload.
pub(crate) struct Replicas {
    pub(crate) desired: i32,
    pub(crate) ready: i32,
    /// How many have an older template.
    pub(crate) outdated: i32,
}

/// Returns the init containers and containers.
pub(crate) fn containers(spec: &PodSpec) -> impl Iterator<Item = &Container> {
    spec.init_containers.items().iter().chain(&spec.containers)
}

/// Returns the statuses of the init containers and containers, if the object is a pod.
pub(crate) fn container_statuses(object: &Object) -> impl Iterator<Item = &ContainerStatus> {
    object.get::<Pod>().into_iter().flat_map(|pod| &pod.status).flat_map(|status| {
        status.init_container_statuses.items().iter().chain(status.container_statuses.items())
    })
}

impl Object {
    pub(crate) fn pod_template(&self) -> Option<&PodTemplateSpec> {
        match self.typed() {
            Typed::Deployment(deployment) => Some(&deployment.spec.template),
            Typed::StatefulSet(set) => Some(&set.spec.template),
            Typed::DaemonSet(set) => Some(&set.spec.template),
            Typed::ReplicaSet(set) => set.spec.template.as_ref(),
            Typed::ReplicationController(controller) => controller.spec.as_ref()?.template.as_ref(),
            Typed::Job(job) => Some(&job.spec.as_ref()?.template),
            Typed::CronJob(cron_job) => Some(&cron_job.spec.job_template.spec.as_ref()?.template),
            Typed::Revision(revision) => Some(&revision.data.as_ref()?.spec.template),
            Typed::CustomWorkload(workload) => Some(&workload.spec.template),
            _ => None,
        }
    }

    /// Returns the spec of a pod, or that of a workload's pods.
    pub(crate) fn pod_spec(&self) -> Option<&PodSpec> {
        match self.typed() {
            Typed::Pod(pod) => pod.spec.as_ref(),
            _ => self.pod_template()?.spec.as_ref(),
        }
    }

    /// Returns the labels of a pod, or those of a workload's pods.
    pub(crate) fn pod_labels(&self) -> Option<&Labels> {
        match self.typed() {
            Typed::Pod(_) => self.metadata.labels.as_ref(),
            _ => self.pod_template()?.metadata.as_ref()?.labels.as_ref(),
        }
    }

    /// Returns the selector with which a workload, Service or policy chooses the pods of its namespace.
    pub(crate) fn pod_selector(&self) -> Option<LabelSelector> {
        let of_labels = |labels: Option<&Labels>| {
            let match_labels = Some(labels.filter(|labels| !labels.is_empty())?.clone());
            Some(LabelSelector { match_labels, match_expressions: None })
        };

        match self.typed() {
            Typed::Service(service) => of_labels(service.spec.as_ref()?.selector.as_ref()),
            Typed::ReplicationController(controller) => {
                of_labels(controller.spec.as_ref()?.selector.as_ref())
            }
            Typed::NetworkPolicy(policy) => {
                Some(policy.spec.as_ref()?.pod_selector.clone().unwrap_or_default())
            }
            Typed::PodDisruptionBudget(pdb) => pdb.spec.as_ref()?.selector.clone(),
            Typed::Deployment(deployment) => Some(deployment.spec.selector.clone()),
            Typed::StatefulSet(set) => Some(set.spec.selector.clone()),
            Typed::DaemonSet(set) => Some(set.spec.selector.clone()),
            Typed::ReplicaSet(set) => Some(set.spec.selector.clone()),
            Typed::Job(job) => job.spec.as_ref()?.selector.clone(),
            _ => None,
        }
    }

    pub(crate) fn replicas(&self) -> Option<Replicas> {
        let counts = |desired: Option<i32>, ready: Option<i32>, outdated| Replicas {
            desired: desired.unwrap_or(0),
            ready: ready.unwrap_or(0),
            outdated,
        };

        Some(match self.typed() {
            Typed::Deployment(deployment) => {
                let status = deployment.status.clone().unwrap_or_default();
                let outdated = status.replicas.unwrap_or(0) - status.updated_replicas.unwrap_or(0);
                counts(deployment.spec.replicas, status.ready_replicas, outdated)
            }
            Typed::StatefulSet(set) => {
                let status = set.status.clone().unwrap_or_default();
                let outdated = status.replicas - status.updated_replicas.unwrap_or(0);
                counts(set.spec.replicas, status.ready_replicas, outdated)
            }
            Typed::DaemonSet(set) => {
                let status = set.status.clone().unwrap_or_default();
                let updated = status.updated_number_scheduled.unwrap_or(0);
                Replicas {
                    desired: status.desired_number_scheduled,
                    ready: status.number_ready,
                    outdated: status.current_number_scheduled - updated,
                }
            }
            Typed::ReplicaSet(set) => {
                let ready = set.status.as_ref().and_then(|status| status.ready_replicas);
                counts(set.spec.replicas, ready, 0)
            }
            Typed::ReplicationController(controller) => {
                let ready = controller.status.as_ref().and_then(|status| status.ready_replicas);
                counts(controller.spec.as_ref()?.replicas, ready, 0)
            }
            _ => return None,
        })
    }

    /// Returns whether the object is a suspended Job or CronJob.
    pub(crate) fn is_suspended(&self) -> bool {
        let suspend = match self.typed() {
            Typed::Job(job) => job.spec.as_ref().and_then(|spec| spec.suspend),
            Typed::CronJob(cron_job) => cron_job.spec.suspend,
            _ => None,
        };
        suspend == Some(true)
    }

    /// Returns the node of a pod, or an empty string.
    pub(crate) fn node_name(&self) -> &str {
        let spec = self.get::<Pod>().and_then(|pod| pod.spec.as_ref());
        spec.map_or("", |spec| spec.node_name.text())
    }

    /// Returns the phase of a pod, a namespace, a volume or a claim, or an empty string.
    pub(crate) fn phase(&self) -> &str {
        let phase = match self.typed() {
            Typed::Pod(pod) => pod.status.as_ref().map(|status| &status.phase),
            Typed::Namespace(namespace) => namespace.status.as_ref().map(|status| &status.phase),
            Typed::PersistentVolume(volume) => volume.status.as_ref().map(|status| &status.phase),
            Typed::PersistentVolumeClaim(claim) => {
                claim.status.as_ref().map(|status| &status.phase)
            }
            _ => None,
        };
        phase.map_or("", |phase| phase.text())
    }

    /// Returns whether the object is a pod that has exited for good.
    pub(crate) fn has_terminated(&self) -> bool {
        matches!(self.phase(), "Succeeded" | "Failed")
    }

    pub(crate) fn is_cordoned(&self) -> bool {
        let Typed::Node(node) = self.typed() else { return false };
        node.spec.as_ref().is_some_and(|spec| spec.unschedulable == Some(true))
    }
}
