//! The built-in admission plugins, and the order in which they run.
//!
//! Each plugin is one module under its upstream name. `ClusterDns`, `DynamicResourceAllocation` and
//! `RbacEscalation` are checks that upstream lacks or makes elsewhere. ResourceQuota is in no list,
//! because the registry runs it as part of the write's transaction.
//!
//! Upstream: `plugin/pkg/admission`.

use std::fmt::Debug;

use apimachinery::error::ApiError;
use apimachinery::value::Value;
use tonic::async_trait;

use super::AdmissionAttributes;

mod certificate_approval;
mod certificate_signer;
mod certificate_signing;
mod certificate_subject_restriction;
mod cluster_dns;
mod cluster_trust_bundle_attest;
mod default_class;
mod default_ingress_class;
mod default_storage_class;
mod default_toleration_seconds;
mod dra;
mod limit_ranger;
pub(crate) mod namespace_lifecycle;
mod node_declared_feature_validator;
pub(crate) mod node_restriction;
mod persistent_volume_claim_resize;
mod pod_resize_validator;
mod pod_security;
pub(crate) mod pod_topology_labels;
mod priority;
mod rbac_escalation;
pub(crate) mod resource_quota;
mod runtime_class;
mod service_account;
mod storage_object_in_use_protection;
mod taint_nodes_by_condition;

/// A plugin that may change the object. Upstream: `admission.MutationInterface`.
#[async_trait]
pub(super) trait MutatingPlugin: Debug + Sync {
    /// Mutates `attrs.object`, or rejects the request. It runs a second time if a policy or webhook
    /// changes the object, so it must be idempotent.
    async fn admit(&self, attrs: &mut AdmissionAttributes<'_>) -> Result<(), ApiError>;
}

/// A plugin that checks the final object. Upstream: `admission.ValidationInterface`.
#[async_trait]
pub(super) trait ValidatingPlugin: Debug + Sync {
    /// Accepts or rejects the request.
    async fn validate(&self, attrs: &AdmissionAttributes<'_>) -> Result<(), ApiError>;
}

/// The plugins that mutate creates and updates.
pub(super) const MUTATING: &[&dyn MutatingPlugin] = &[
    &namespace_lifecycle::NamespaceLifecycle,
    &node_restriction::NodeRestriction,
    &limit_ranger::LimitRanger,
    &service_account::ServiceAccount,
    &taint_nodes_by_condition::TaintNodesByCondition,
    &priority::Priority,
    &default_toleration_seconds::DefaultTolerationSeconds,
    &default_storage_class::DefaultStorageClass,
    &default_ingress_class::DefaultIngressClass,
    &storage_object_in_use_protection::StorageObjectInUseProtection,
    &runtime_class::RuntimeClass,
    &pod_topology_labels::PodTopologyLabels,
];

/// The plugins that validate creates and updates.
pub(super) const VALIDATING: &[&dyn ValidatingPlugin] = &[
    &limit_ranger::LimitRanger,
    &pod_security::PodSecurity,
    &priority::Priority,
    &persistent_volume_claim_resize::PersistentVolumeClaimResize,
    &node_declared_feature_validator::NodeDeclaredFeatureValidator,
    &pod_resize_validator::PodResizeValidator,
    &runtime_class::RuntimeClass,
    &node_restriction::NodeRestriction,
    &certificate_approval::CertificateApproval,
    &certificate_signing::CertificateSigning,
    &cluster_trust_bundle_attest::ClusterTrustBundleAttest,
    &certificate_subject_restriction::CertificateSubjectRestriction,
    &cluster_dns::ClusterDns,
    &dra::DynamicResourceAllocation,
    &rbac_escalation::RbacEscalation,
];

/// The plugins that validate deletes.
pub(super) const VALIDATING_DELETES: &[&dyn ValidatingPlugin] = &[
    &namespace_lifecycle::NamespaceLifecycle,
    &priority::Priority,
    &node_restriction::NodeRestriction,
];

/// Appends an item to the list at `path`, creating the list if needed.
fn append_at(object: &mut Value, path: &[&str], item: Value) {
    match object.at_mut(path) {
        Some(Value::Array(items)) => items.push(item),
        _ => object.set_at(path, Value::Array(vec![item])),
    }
}
