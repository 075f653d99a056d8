//! One object of a project, as the converter writes it or as the API server has it.

use std::collections::BTreeMap;

use collect_btree::CollectBTree as _;
use k8s_openapi::Resource;
use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, StatefulSet};
use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::api::core::v1::{
    ConfigMap, Container, PersistentVolumeClaim, PodSpec, PodTemplateSpec, Secret, Service,
};
use k8s_openapi::api::networking::v1::{Ingress, NetworkPolicy};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::Value;
use typed_objects::Object as _;
use well_known::annotations::FINISHED_AT;

use crate::labels;

macro_rules! manifests {
    ($($kind:ident)*) => {
        /// An object of one of the kinds that a project can have. A tenant can write a release, and an
        /// administrator may roll back to it, so there is no way to name another kind.
        #[derive(Debug, Clone, PartialEq)]
        #[allow(missing_docs)] // The variants are Kubernetes' kinds.
        pub enum Manifest {
            $($kind(Box<$kind>),)*
        }

        /// The kind of a [`Manifest`].
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        #[allow(missing_docs)] // The variants are Kubernetes' kinds.
        pub enum ManifestKind {
            $($kind,)*
        }

        impl ManifestKind {
            /// All kinds.
            pub const ALL: &[Self] = &[$(Self::$kind,)*];

            /// Returns the value of the field `kind`.
            #[must_use]
            pub fn name(self) -> &'static str {
                match self { $(Self::$kind => $kind::KIND,)* }
            }

            /// Returns the API group. All are served in the version `v1`.
            #[must_use]
            pub fn group(self) -> &'static str {
                match self { $(Self::$kind => $kind::GROUP,)* }
            }

            /// Returns the name of the resource.
            #[must_use]
            pub fn plural(self) -> &'static str {
                match self { $(Self::$kind => $kind::URL_PATH_SEGMENT,)* }
            }

            /// Decodes an object of this kind.
            ///
            /// # Errors
            /// If the JSON does not match the kind.
            pub fn read(self, json: &[u8]) -> serde_json::Result<Manifest> {
                Ok(match self { $(Self::$kind => Manifest::$kind(Box::new($kind::read(json)?)),)* })
            }

            /// Returns an object that has only a name.
            #[must_use]
            pub fn named(self, name: &str) -> Manifest {
                let mut manifest = match self { $(Self::$kind => Manifest::$kind(Box::default()),)* };
                manifest.metadata_mut().name = Some(name.to_owned());
                manifest
            }
        }

        impl Manifest {
            /// Returns its kind.
            #[must_use]
            pub fn kind(&self) -> ManifestKind {
                match self { $(Self::$kind(_) => ManifestKind::$kind,)* }
            }

            /// Returns its metadata.
            #[must_use]
            pub fn metadata(&self) -> &ObjectMeta {
                match self { $(Self::$kind(object) => &object.metadata,)* }
            }

            /// Returns its metadata, to change it.
            pub fn metadata_mut(&mut self) -> &mut ObjectMeta {
                match self { $(Self::$kind(object) => &mut object.metadata,)* }
            }

            /// Encodes it.
            #[must_use]
            pub fn to_json(&self) -> Value {
                match self { $(Self::$kind(object) => object.body(),)* }
            }
        }
    };
}

manifests! {
    Deployment StatefulSet DaemonSet Job CronJob
    Ingress Service NetworkPolicy PersistentVolumeClaim ConfigMap Secret
}

impl ManifestKind {
    /// Returns whether it runs pods.
    #[must_use]
    pub fn is_workload(self) -> bool {
        self <= Self::CronJob
    }

    /// Returns whether it is a Secret or a ConfigMap, which never changes under one name.
    #[must_use]
    pub fn is_configuration(self) -> bool {
        matches!(self, Self::ConfigMap | Self::Secret)
    }
}

impl Default for Manifest {
    fn default() -> Self {
        Self::Deployment(Box::default())
    }
}

impl Serialize for Manifest {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.to_json().serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Manifest {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Self::from_json(&Value::deserialize(deserializer)?).map_err(D::Error::custom)
    }
}

impl Manifest {
    /// Decodes an object by its field `kind`.
    ///
    /// # Errors
    /// If a project cannot have that kind, or the object does not match it.
    pub fn from_json(json: &Value) -> serde_json::Result<Self> {
        let Some(kind) = ManifestKind::ALL.iter().find(|kind| json["kind"] == kind.name()) else {
            let message = format!("a Compose project cannot have the kind {}", json["kind"]);
            return Err(serde_json::Error::custom(message));
        };
        kind.read(json.to_string().as_bytes())
    }

    /// Returns its name.
    #[must_use]
    pub fn name(&self) -> &str {
        self.metadata().name.as_deref().unwrap_or_default()
    }

    /// Returns its kind and name, such as `service/web`.
    #[must_use]
    pub fn id(&self) -> String {
        format!("{}/{}", self.kind().name().to_lowercase(), self.name())
    }

    /// Returns whether both have the same kind and name.
    #[must_use]
    pub fn is_same_object(&self, other: &Self) -> bool {
        self.kind() == other.kind() && self.name() == other.name()
    }

    /// Returns the value of a label.
    #[must_use]
    pub fn label(&self, key: &str) -> Option<&str> {
        self.metadata().labels.as_ref()?.get(key).map(String::as_str)
    }

    /// Returns the value of an annotation.
    #[must_use]
    pub fn annotation(&self, key: &str) -> Option<&str> {
        self.metadata().annotations.as_ref()?.get(key).map(String::as_str)
    }

    /// Sets an annotation.
    pub fn annotate(&mut self, key: &str, value: String) {
        self.metadata_mut().annotations.get_or_insert_default().insert(key.to_owned(), value);
    }

    /// Returns the Compose service, or `None` for an object that services share.
    #[must_use]
    pub fn service(&self) -> Option<&str> {
        self.label(labels::SERVICE)
    }

    /// Returns whether its deletion has begun.
    #[must_use]
    pub fn is_terminating(&self) -> bool {
        self.metadata().deletion_timestamp.is_some()
    }

    /// See [`ManifestKind::is_workload`].
    #[must_use]
    pub fn is_workload(&self) -> bool {
        self.kind().is_workload()
    }

    /// See [`ManifestKind::is_configuration`].
    #[must_use]
    pub fn is_configuration(&self) -> bool {
        self.kind().is_configuration()
    }

    /// Returns whether it is a PersistentVolumeClaim.
    #[must_use]
    pub fn is_claim(&self) -> bool {
        self.kind() == ManifestKind::PersistentVolumeClaim
    }

    /// Returns the PersistentVolume of a claim that has one.
    #[must_use]
    pub fn volume_name(&self) -> Option<&str> {
        let Self::PersistentVolumeClaim(claim) = self else { return None };
        claim.spec.as_ref()?.volume_name.as_deref()
    }

    /// Returns whether it is a Service that publishes ports on the nodes.
    #[must_use]
    pub fn is_published(&self) -> bool {
        let Self::Service(service) = self else { return false };
        service.spec.as_ref().is_some_and(|spec| spec.type_.as_deref() == Some("LoadBalancer"))
    }

    /// Returns the pod template of a workload.
    #[must_use]
    pub fn template(&self) -> Option<&PodTemplateSpec> {
        Some(match self {
            Self::Deployment(workload) => &workload.spec.template,
            Self::StatefulSet(workload) => &workload.spec.template,
            Self::DaemonSet(workload) => &workload.spec.template,
            Self::Job(workload) => &workload.spec.as_ref()?.template,
            Self::CronJob(workload) => &workload.spec.job_template.spec.as_ref()?.template,
            _ => return None,
        })
    }

    /// Returns the pod template of a workload, to change it.
    pub fn template_mut(&mut self) -> Option<&mut PodTemplateSpec> {
        Some(match self {
            Self::Deployment(workload) => &mut workload.spec.template,
            Self::StatefulSet(workload) => &mut workload.spec.template,
            Self::DaemonSet(workload) => &mut workload.spec.template,
            Self::Job(workload) => &mut workload.spec.as_mut()?.template,
            Self::CronJob(workload) => &mut workload.spec.job_template.spec.as_mut()?.template,
            _ => return None,
        })
    }

    /// Returns the `spec` of a workload's pods.
    #[must_use]
    pub fn pod_spec(&self) -> Option<&PodSpec> {
        self.template()?.spec.as_ref()
    }

    /// Returns the only container of a workload's pods.
    #[must_use]
    pub fn container(&self) -> Option<&Container> {
        self.pod_spec()?.containers.first()
    }

    /// Returns an annotation of a workload's pods.
    #[must_use]
    pub fn pod_annotation(&self, key: &str) -> Option<&str> {
        self.template()?.metadata.as_ref()?.annotations.as_ref()?.get(key).map(String::as_str)
    }

    /// Returns the claim templates of a StatefulSet.
    #[must_use]
    pub fn claim_templates(&self) -> &[PersistentVolumeClaim] {
        let Self::StatefulSet(workload) = self else { return &[] };
        let templates = workload.spec.volume_claim_templates.as_deref();
        templates.unwrap_or_default()
    }

    /// Returns the replicas of a Deployment or StatefulSet.
    #[must_use]
    pub fn replicas(&self) -> Option<i32> {
        match self {
            Self::Deployment(workload) => workload.spec.replicas,
            Self::StatefulSet(workload) => workload.spec.replicas,
            _ => None,
        }
    }

    /// Returns whether a workload is scaled to 0, or is a suspended CronJob.
    #[must_use]
    pub fn is_stopped(&self) -> bool {
        match self {
            Self::CronJob(workload) => workload.spec.suspend == Some(true),
            _ => self.replicas() == Some(0),
        }
    }

    /// Makes [`Self::is_stopped`] true, if the kind allows that.
    pub fn stop(&mut self) {
        match self {
            Self::Deployment(workload) => workload.spec.replicas = Some(0),
            Self::StatefulSet(workload) => workload.spec.replicas = Some(0),
            Self::CronJob(workload) => workload.spec.suspend = Some(true),
            _ => {}
        }
    }

    /// Returns whether it was scaled to 0 because its containers had succeeded.
    #[must_use]
    pub fn has_finished(&self) -> bool {
        self.annotation(FINISHED_AT).is_some() && self.replicas() == Some(0)
    }

    /// Returns how a Job has ended.
    #[must_use]
    pub fn job_outcome(&self) -> Option<JobOutcome> {
        let Self::Job(job) = self else { return None };
        let conditions = job.status.as_ref()?.conditions.iter().flatten();
        conditions.filter(|condition| condition.status == "True").find_map(|condition| {
            match condition.type_.as_str() {
                "Complete" => Some(JobOutcome::Complete),
                "Failed" => Some(JobOutcome::Failed),
                _ => None,
            }
        })
    }

    /// See [`writable_mounts`].
    #[must_use]
    pub fn writable_mounts(&self) -> BTreeMap<String, &str> {
        self.pod_spec().map(writable_mounts).unwrap_or_default()
    }
}

/// How a Job has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JobOutcome {
    /// Its pods have succeeded.
    Complete,
    /// It has no retries left.
    Failed,
}

/// Returns the claims and host paths that a pod can write to, each with its mount path.
#[must_use]
pub fn writable_mounts(spec: &PodSpec) -> BTreeMap<String, &str> {
    let containers = spec.containers.iter().take(1);
    let mounts = containers.flat_map(|container| container.volume_mounts.iter().flatten());

    let with_source = mounts.filter(|mount| mount.read_only != Some(true)).filter_map(|mount| {
        let volume = spec.volumes.iter().flatten().find(|volume| volume.name == mount.name)?;
        let claim = volume.persistent_volume_claim.as_ref().map(|claim| &claim.claim_name);
        let source = claim.or(volume.host_path.as_ref().map(|host| &host.path))?;
        let sub_path = mount.sub_path.as_ref().map(|path| format!("/{path}")).unwrap_or_default();
        Some((format!("{source}{sub_path}"), mount.mount_path.as_str()))
    });
    with_source.collect_map()
}
