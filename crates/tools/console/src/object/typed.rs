//! The kinds whose fields the pages read, and the type of each.

use client::informer::read_leniently;
use client::json;
use k8s_openapi::Resource;
use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, ReplicaSet, StatefulSet};
use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::api::core::v1::{
    ComponentStatus, ConfigMap, Event, LimitRange, Namespace, Node, PersistentVolume,
    PersistentVolumeClaim, Pod, PodTemplateSpec, ReplicationController, ResourceQuota, Secret,
    Service, ServiceAccount, Volume,
};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::events::v1::Event as NewEvent;
use k8s_openapi::api::networking::v1::{Ingress, NetworkPolicy};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::api::rbac::v1::{ClusterRole, ClusterRoleBinding, Role, RoleBinding};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kinds::{
    ClusterProblem, ClusterRecoveryPoint, ComposeRelease, Problem, RecoveryPoint, VolumeMove,
    VolumeRestore,
};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::gateway::{self, Gateway, GatewayRoute};
use crate::secrets::SecretSummary;

/// The type of one variant of [`Typed`].
pub(crate) trait Variant: 'static {
    fn of(typed: &Typed) -> Option<&Self>;
}

/// Declares [`Typed`]. An API type is decoded for its own version and kind, and a view by [`Typed::decode`].
macro_rules! typed {
    (api: $($api:ident)*; views: $($view:ident)*;) => {
        /// The fields of an object, in the type of its kind.
        #[derive(Debug)]
        pub(crate) enum Typed {
            $($api(Box<$api>),)*
            $($view(Box<$view>),)*
            /// A kind that has no cards, or an object that does not match its type.
            Other,
        }

        $(typed!(variant $api);)*
        $(typed!(variant $view);)*

        fn decode_api_type(api_version: &str, kind: &str, raw: &[u8]) -> Option<Typed> {
            $(if kind == $api::KIND && api_version == $api::API_VERSION {
                return read(raw).map(Typed::$api);
            })*
            None
        }
    };
    (variant $name:ident) => {
        impl Variant for $name {
            fn of(typed: &Typed) -> Option<&Self> {
                if let Typed::$name(fields) = typed { Some(fields) } else { None }
            }
        }
    };
}

typed! {
    api:
        Pod Deployment StatefulSet DaemonSet ReplicaSet ReplicationController Job CronJob
        HorizontalPodAutoscaler PodDisruptionBudget
        Service EndpointSlice Ingress NetworkPolicy
        ConfigMap PersistentVolume PersistentVolumeClaim
        Node Namespace ResourceQuota LimitRange ComponentStatus Event NewEvent
        ServiceAccount Role ClusterRole RoleBinding ClusterRoleBinding
        Problem ClusterProblem ComposeRelease RecoveryPoint ClusterRecoveryPoint VolumeRestore
        VolumeMove;
    views: SecretSummary Gateway GatewayRoute Revision CustomWorkload;
}

/// A ControllerRevision of a StatefulSet or DaemonSet.
#[derive(Debug, Deserialize)]
pub(crate) struct Revision {
    pub(crate) revision: i64,
    pub(crate) data: Option<CustomWorkload>,
}

/// An object of any other kind that has a pod template where a Deployment has it.
#[derive(Debug, Deserialize)]
pub(crate) struct CustomWorkload {
    pub(crate) spec: CustomWorkloadSpec,
}

#[derive(Debug, Deserialize)]
pub(crate) struct CustomWorkloadSpec {
    pub(crate) template: PodTemplateSpec,
}

impl Typed {
    pub(super) fn decode(api_version: &str, kind: &str, raw: &[u8]) -> Self {
        let decoded = match (apimachinery::meta::split_api_version(api_version).0, kind) {
            ("", "Secret") => read::<Secret>(raw)
                .map(|secret| Self::SecretSummary(SecretSummary::new(&secret).into())),
            ("", "Pod") => read(raw).map(compact).map(Self::Pod),
            ("apps", "ControllerRevision") => read(raw).map(Self::Revision),
            (gateway::GROUP, "Gateway") => read(raw).map(Self::Gateway),
            (gateway::GROUP, _) if kind.ends_with("Route") => read(raw).map(Self::GatewayRoute),
            _ => decode_api_type(api_version, kind, raw)
                .or_else(|| json::from_slice(raw).ok().map(Self::CustomWorkload)),
        };
        decoded.unwrap_or(Self::Other)
    }
}

/// Frees what a list of many pods would waste: the `Object` has the metadata and the conditions too,
/// and a decoded list has room for four containers.
fn compact(mut pod: Box<Pod>) -> Box<Pod> {
    pod.metadata = ObjectMeta::default();
    if let Some(spec) = &mut pod.spec {
        spec.containers.shrink_to_fit();
        spec.init_containers.iter_mut().for_each(Vec::shrink_to_fit);
        if let Some(volumes) = &mut spec.volumes {
            // A summary has nothing of a volume that is not a claim.
            volumes.retain(|volume| *volume != Volume::default());
            volumes.shrink_to_fit();
        }
    }
    if let Some(status) = &mut pod.status {
        status.conditions = None;
        status.container_statuses.iter_mut().for_each(Vec::shrink_to_fit);
        status.init_container_statuses.iter_mut().for_each(Vec::shrink_to_fit);
    }
    pod
}

fn read<T: DeserializeOwned>(raw: &[u8]) -> Option<Box<T>> {
    read_leniently(raw, json::from_slice::<T>).ok().map(Box::new)
}
