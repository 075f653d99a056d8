//! The `Object` trait, implemented for the API kinds that components use.
//!
//! serde compiles a type's deserializer again for each kind of input, and that of a Pod is half a
//! megabyte. Decode `k8s-openapi` types with [`json`], which reuses the copy in this crate.

pub mod json;

use k8s_openapi::api::admissionregistration::v1 as admissionregistration;
use k8s_openapi::api::apps::v1 as apps;
use k8s_openapi::api::authentication::v1 as authentication;
use k8s_openapi::api::authorization::v1 as authorization;
use k8s_openapi::api::autoscaling::v2 as autoscaling;
use k8s_openapi::api::batch::v1 as batch;
use k8s_openapi::api::certificates::v1 as certificates;
use k8s_openapi::api::coordination::v1 as coordination;
use k8s_openapi::api::core::v1 as core;
use k8s_openapi::api::discovery::v1 as discovery;
use k8s_openapi::api::networking::v1 as networking;
use k8s_openapi::api::node::v1 as node;
use k8s_openapi::api::policy::v1 as policy;
use k8s_openapi::api::rbac::v1 as rbac;
use k8s_openapi::api::resource::v1 as resource;
use k8s_openapi::api::scheduling::v1 as scheduling;
use k8s_openapi::api::storage::v1 as storage;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1 as apiregistration;
use k8s_openapi::{Metadata, Resource};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

/// A `k8s-openapi` type with object metadata that can be read, written and cached.
pub trait Object:
    Resource + Metadata<Ty = ObjectMeta> + Serialize + DeserializeOwned + Clone + Send + Sync + 'static
{
    /// Deserializes the object from JSON.
    ///
    /// # Errors
    /// If the JSON does not match the type.
    fn read(json: &[u8]) -> serde_json::Result<Self> {
        json::from_slice(json)
    }

    /// Serializes the object to a JSON value.
    fn body(&self) -> Value {
        serde_json::to_value(self).expect("an API type is always JSON")
    }
}

// The deserializer of a type like Pod is large. Explicit impls are compiled once, here; default
// trait methods would be compiled again in every crate that uses them.
macro_rules! objects {
    ($($group:ident: $($kind:ident)*;)*) => {
        $($(impl Object for $group::$kind {
            fn read(json: &[u8]) -> serde_json::Result<Self> {
                json::from_slice(json)
            }

            fn body(&self) -> Value {
                serde_json::to_value(self).expect("an API type is always JSON")
            }
        })*)*
    };
}

objects! {
    admissionregistration: ValidatingAdmissionPolicy;
    apiregistration: APIService;
    apps: ControllerRevision DaemonSet Deployment ReplicaSet StatefulSet;
    authentication: TokenReview;
    authorization: SubjectAccessReview;
    autoscaling: HorizontalPodAutoscaler;
    batch: CronJob Job;
    certificates: CertificateSigningRequest ClusterTrustBundle PodCertificateRequest;
    coordination: Lease;
    core: ConfigMap Endpoints Event Namespace Node PersistentVolume PersistentVolumeClaim Pod ReplicationController ResourceQuota Secret Service ServiceAccount;
    discovery: EndpointSlice;
    networking: IPAddress Ingress IngressClass NetworkPolicy ServiceCIDR;
    node: RuntimeClass;
    policy: PodDisruptionBudget;
    rbac: ClusterRole ClusterRoleBinding Role RoleBinding;
    resource: DeviceClass DeviceTaintRule ResourceClaim ResourceClaimTemplate ResourceSlice;
    scheduling: PriorityClass;
    storage: CSIDriver CSINode CSIStorageCapacity StorageClass VolumeAttachment VolumeAttributesClass;
}

/// Implements [`Object`] for the struct of a custom resource. It must have the name of the kind, and
/// a field `metadata`. The further arguments are the group, the version and the plural name.
#[macro_export]
macro_rules! custom_resource {
    ($name:ident, $group:literal, $version:literal, $plural:literal) => {
        impl k8s_openapi::Resource for $name {
            const API_VERSION: &'static str = concat!($group, "/", $version);
            const GROUP: &'static str = $group;
            const KIND: &'static str = stringify!($name);
            const VERSION: &'static str = $version;
            const URL_PATH_SEGMENT: &'static str = $plural;
            type Scope = k8s_openapi::NamespaceResourceScope;
        }

        impl k8s_openapi::Metadata for $name {
            type Ty = k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

            fn metadata(&self) -> &Self::Ty {
                &self.metadata
            }

            fn metadata_mut(&mut self) -> &mut Self::Ty {
                &mut self.metadata
            }
        }

        impl $crate::Object for $name {
            fn read(json: &[u8]) -> serde_json::Result<Self> {
                $crate::json::from_slice(json)
            }

            fn body(&self) -> serde_json::Value {
                let mut body = serde_json::to_value(self).expect("an API type is always JSON");
                body["apiVersion"] = concat!($group, "/", $version).into();
                body["kind"] = stringify!($name).into();
                body
            }
        }
    };
}
