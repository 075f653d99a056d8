//! A model of the API server, the workload controllers and a node. Each workload has one pod.

use compose::{Manifest, ManifestKind, labels};
use k8s_openapi::api::core::v1::Pod;
use serde_json::json;

use crate::pods::{self, service_of};
use crate::project::Change;

/// After how many seconds a container of [`Behaviour::CrashesSoon`] exits, and then waits to be restarted.
const CRASH_SECONDS: i64 = 6;
const BACK_OFF_SECONDS: i64 = 10;

/// What the containers of an image do. The image's name starts with it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Behaviour {
    Works,
    CrashesSoon,
    CannotBePulled,
    IsNotAdmitted,
}

impl Behaviour {
    pub(super) fn of(image: &str) -> Self {
        let all = [Self::CrashesSoon, Self::CannotBePulled, Self::IsNotAdmitted];
        all.into_iter().find(|own| image.starts_with(&format!("{own:?}"))).unwrap_or(Self::Works)
    }
}

pub(super) fn image_of(workload: &Manifest) -> &str {
    workload.container().and_then(|container| container.image.as_deref()).unwrap()
}

struct Container {
    pod: Pod,
    /// The UID and the template of the workload, when it created the pod.
    source: (Option<String>, Option<k8s_openapi::api::core::v1::PodTemplateSpec>),
    image: String,
    created_at: i64,
}

/// What the nodes have done.
pub(super) enum Event {
    Started { service: String, image: String },
    StoppedFor { image: String },
}

#[derive(Default)]
pub(super) struct Cluster {
    /// In seconds.
    pub(super) now: i64,
    pub(super) objects: Vec<Manifest>,
    containers: Vec<Container>,
    last_uid: u32,
}

impl Cluster {
    pub(super) fn new_uid(&mut self) -> String {
        self.last_uid += 1;
        format!("{:05}", self.last_uid)
    }

    pub(super) fn pods(&self) -> Vec<Pod> {
        self.containers.iter().map(|container| container.pod.clone()).collect()
    }

    /// Returns the image of the pod that a service has.
    pub(super) fn running_image(&self, service: &str) -> Option<&str> {
        let found = self.containers.iter().find(|container| service_of(&container.pod) == service);
        found.map(|container| container.image.as_str())
    }

    pub(super) fn find(&mut self, manifest: &Manifest) -> Option<&mut Manifest> {
        self.objects.iter_mut().find(|object| object.is_same_object(manifest))
    }

    pub(super) fn preview(&mut self, manifest: &Manifest) -> Change {
        let before = self.find(manifest).cloned();
        let mut after = manifest.clone();

        // An apply keeps the annotation with which another writer has replaced the pods.
        if let Some((old, new)) =
            before.as_ref().and_then(Manifest::template).zip(after.template_mut())
        {
            new.metadata.clone_from(&old.metadata);
        }
        Change { before, after, warnings: Vec::new() }
    }

    pub(super) fn apply(&mut self, manifest: &Manifest) {
        let Change { before, mut after, .. } = self.preview(manifest);
        let uid = before.and_then(|old| old.metadata().uid.clone());
        after.metadata_mut().uid = Some(uid.unwrap_or_else(|| self.new_uid()));

        self.objects.retain(|object| !object.is_same_object(manifest));
        self.objects.push(after);
    }

    pub(super) fn delete_pod(&mut self, uid: &str) {
        self.containers.retain(|container| pods::uid(&container.pod) != uid);
    }

    /// Lets a second pass, in which the controllers and the node do their work.
    pub(super) fn tick(&mut self) -> Vec<Event> {
        self.now += 1;
        let mut events = Vec::new();
        let workloads =
            Vec::from_iter(self.objects.iter().filter(|own| own.is_workload()).cloned());
        let source_of =
            |workload: &Manifest| (workload.metadata().uid.clone(), workload.template().cloned());

        self.containers.retain(|container| {
            let name = service_of(&container.pod);
            let workload = workloads.iter().find(|own| own.name() == name && !own.is_stopped());
            let is_current = workload.is_some_and(|own| source_of(own) == container.source);
            if let Some(workload) = workload.filter(|own| image_of(own) != container.image) {
                events.push(Event::StoppedFor { image: image_of(workload).to_owned() });
            }
            is_current
        });

        for workload in workloads {
            let service = workload.name().to_owned();
            let image = image_of(&workload).to_owned();
            let behaviour = Behaviour::of(&image);
            if self.running_image(&service).is_none()
                && !workload.is_stopped()
                && behaviour != Behaviour::IsNotAdmitted
            {
                let mut pod = Pod::default();
                pod.metadata.uid = Some(self.new_uid());
                pod.metadata.labels = Some([(labels::SERVICE.to_owned(), service.clone())].into());
                let source = source_of(&workload);
                self.containers.push(Container {
                    pod,
                    source,
                    image: image.clone(),
                    created_at: self.now,
                });
                events.extend(
                    (behaviour != Behaviour::CannotBePulled)
                        .then_some(Event::Started { service, image }),
                );
            }
            self.report(&workload);
        }
        events
    }

    /// Writes the status of a workload and of its pod.
    fn report(&mut self, workload: &Manifest) {
        let own = self.containers.iter_mut().find(|own| service_of(&own.pod) == workload.name());
        let is_job = workload.kind() == ManifestKind::Job;
        let mut ready = 0;
        let mut condition = "Running";

        if let Some(container) = own {
            let age = self.now - container.created_at;
            let waiting = |reason| json!({"waiting": {"reason": reason}});
            let exit = |code| json!({"terminated": {"exitCode": code}});
            let period = CRASH_SECONDS + BACK_OFF_SECONDS;

            let (phase, state, restarts) = match Behaviour::of(&container.image) {
                Behaviour::CannotBePulled => ("Pending", waiting("ImagePullBackOff"), 0),
                Behaviour::Works if is_job && age > 1 => ("Succeeded", exit(0), 0),
                Behaviour::CrashesSoon if is_job && age > 1 => ("Failed", exit(1), 0),
                Behaviour::CrashesSoon if age % period >= CRASH_SECONDS => {
                    ("Running", waiting("CrashLoopBackOff"), age / period)
                }
                Behaviour::CrashesSoon => ("Running", json!({"running": {}}), age / period),
                _ => ("Running", json!({"running": {}}), 0),
            };
            ready = i32::from(state["running"].is_object());
            condition = if phase == "Succeeded" { "Complete" } else { phase };

            let has_run = phase != "Pending";
            let status = json!({"ready": ready > 0, "state": state, "restartCount": restarts, "lastState": has_run.then(|| exit(1))});
            let status = json!({"phase": phase, "containerStatuses": [status]});
            container.pod.status = Some(client::json::from_value(status).unwrap());
        }

        let replicas = workload.replicas();
        let status = json!({
            "replicas": replicas, "updatedReplicas": replicas, "availableReplicas": ready,
            "conditions": [{"type": condition, "status": "True"}],
        });
        match self.find(workload) {
            Some(Manifest::Job(job)) => {
                job.status = Some(client::json::from_value(status).unwrap())
            }
            Some(Manifest::Deployment(own)) => {
                own.status = Some(client::json::from_value(status).unwrap())
            }
            _ => unreachable!(),
        }
    }
}
