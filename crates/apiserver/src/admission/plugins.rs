//! The built-in admission plugins, and the order in which they run.
//!
//! Each plugin is one module under its upstream name. `BackupHooks`, `ClusterDns`,
//! `DeletionProtection`, `DynamicResourceAllocation`, `NamespaceUndelete`, `NodeAddresses`,
//! `RbacEscalation`, `ServiceAddresses` and `Tenancy` are checks that upstream lacks or makes
//! elsewhere, so they always run.
//! ResourceQuota is in no list, because the registry runs it as part of the write's transaction.
//! `config::admission` says which plugins are on by default.
//!
//! Upstream: `plugin/pkg/admission`.

use std::fmt::Debug;
use std::sync::Arc;

use apimachinery::error::ApiError;
use apimachinery::value::Value;
use config_file::{ConfigFile, ConfigFileError};
use daemon::Clock;
use tonic::async_trait;

use self::configuration::{PluginConfigurations, SETTING};
use super::AdmissionAttributes;
use crate::config::AdmissionConfig;

mod always_pull_images;
mod backup_hooks;
mod backup_operations;
mod certificate_approval;
mod certificate_signer;
mod certificate_signing;
mod certificate_subject_restriction;
mod cluster_config;
mod cluster_dns;
mod cluster_trust_bundle_attest;
mod compose_operations;
pub(crate) mod configuration;
mod default_class;
mod default_ingress_class;
mod default_storage_class;
mod default_toleration_seconds;
mod deletion_protection;
mod deny_service_external_ips;
mod dra;
pub(super) mod event_rate_limit;
mod host_instructions;
mod host_operations;
mod ingress_restriction;
mod limit_ranger;
pub(crate) mod namespace_lifecycle;
mod namespace_undelete;
pub(crate) mod node_addresses;
mod node_declared_feature_validator;
pub(crate) mod node_restriction;
mod persistent_volume_claim_resize;
pub(super) mod pod_node_selector;
mod pod_resize_validator;
pub(super) mod pod_security;
pub(crate) mod pod_topology_labels;
mod priority;
mod rbac_escalation;
pub(crate) mod resource_quota;
mod runtime_class;
mod service_account;
mod service_addresses;
mod storage_object_in_use_protection;
mod taint_nodes_by_condition;
pub(super) mod tenancy;

/// A plugin that may change the object. Upstream: `admission.MutationInterface`.
#[async_trait]
pub(super) trait MutatingPlugin: Debug + Send + Sync {
    /// Mutates `attrs.object`, or rejects the request. It runs a second time if a policy or webhook
    /// changes the object, so it must be idempotent.
    async fn admit(&self, attrs: &mut AdmissionAttributes<'_>) -> Result<(), ApiError>;
}

/// A plugin that checks the final object. Upstream: `admission.ValidationInterface`.
#[async_trait]
pub(super) trait ValidatingPlugin: Debug + Send + Sync {
    /// Accepts or rejects the request.
    async fn validate(&self, attrs: &AdmissionAttributes<'_>) -> Result<(), ApiError>;
}

/// Why the admission plugins cannot be set up.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PluginsError {
    #[error(transparent)]
    Selection(#[from] crate::config::PluginSelectionError),
    #[error(transparent)]
    File(#[from] ConfigFileError),
    #[error(
        "the admission plugin EventRateLimit has no limits. Add them to the \
         AdmissionConfiguration that apiserver.admission.config_file names."
    )]
    NoEventLimits,
}

/// The enabled plugins, in the order in which they run.
#[derive(Debug)]
pub(crate) struct Plugins {
    /// The plugins that mutate creates and updates.
    pub(super) mutating: Vec<Arc<dyn MutatingPlugin>>,
    /// The plugins that validate creates and updates.
    pub(super) validating: Vec<Arc<dyn ValidatingPlugin>>,
    /// The plugins that validate deletes.
    pub(super) validating_deletes: Vec<Arc<dyn ValidatingPlugin>>,
    /// Whether MutatingAdmissionPolicy and ValidatingAdmissionPolicy are enabled.
    pub(super) policies: EnabledPhases,
    /// Whether MutatingAdmissionWebhook and ValidatingAdmissionWebhook are enabled.
    pub(super) webhooks: EnabledPhases,
    /// Whether the registry runs ResourceQuota.
    pub(crate) resource_quota: bool,
    /// Whether the registry runs PodTopologyLabels for bindings.
    pub(crate) pod_topology_labels: bool,
}

/// Which of a pair of mutating and validating plugins are enabled.
#[derive(Debug, Clone, Copy)]
pub(super) struct EnabledPhases {
    pub(super) mutating: bool,
    pub(super) validating: bool,
}

impl Plugins {
    /// Reads the `AdmissionConfiguration`, and creates the enabled plugins.
    ///
    /// # Errors
    ///
    /// Fails if the settings or a file are invalid.
    pub(crate) fn load(config: &AdmissionConfig, clock: &Clock) -> Result<Self, PluginsError> {
        config.validate()?;
        let configurations = read_configurations(config)?;
        if config.is_enabled("EventRateLimit") && configurations.event_rate_limits.is_none() {
            return Err(PluginsError::NoEventLimits);
        }

        let pod_security = Arc::new(configurations.pod_security.unwrap_or_default());
        let tenancy = Arc::new(tenancy::Tenancy { default_level: pod_security.default_level() });
        let node_selector = Arc::new(configurations.pod_node_selector.unwrap_or_default());
        let limits = configurations.event_rate_limits.unwrap_or_default();
        let event_rate_limit =
            Arc::new(event_rate_limit::EventRateLimit::new(limits, clock.clone()));

        let mut mutating = enabled::<dyn MutatingPlugin>(
            config,
            vec![
                ("NamespaceLifecycle", Arc::new(namespace_lifecycle::NamespaceLifecycle)),
                ("NodeRestriction", Arc::new(node_restriction::NodeRestriction)),
                ("LimitRanger", Arc::new(limit_ranger::LimitRanger)),
                ("ServiceAccount", Arc::new(service_account::ServiceAccount)),
                (
                    "TaintNodesByCondition",
                    Arc::new(taint_nodes_by_condition::TaintNodesByCondition),
                ),
                ("AlwaysPullImages", Arc::new(always_pull_images::AlwaysPullImages)),
                ("PodNodeSelector", node_selector.clone()),
                ("Priority", Arc::new(priority::Priority)),
                (
                    "DefaultTolerationSeconds",
                    Arc::new(default_toleration_seconds::DefaultTolerationSeconds::new(config)),
                ),
                ("DefaultStorageClass", Arc::new(default_storage_class::DefaultStorageClass)),
                ("DefaultIngressClass", Arc::new(default_ingress_class::DefaultIngressClass)),
                (
                    "StorageObjectInUseProtection",
                    Arc::new(storage_object_in_use_protection::StorageObjectInUseProtection),
                ),
                ("RuntimeClass", Arc::new(runtime_class::RuntimeClass)),
                ("PodTopologyLabels", Arc::new(pod_topology_labels::PodTopologyLabels)),
            ],
        );

        mutating.push(Arc::new(backup_operations::BackupOperations));
        mutating.push(Arc::new(compose_operations::ComposeOperations));
        mutating.push(Arc::new(node_addresses::NodeAddresses));
        mutating.push(tenancy.clone());

        let mut validating = enabled::<dyn ValidatingPlugin>(
            config,
            vec![
                ("LimitRanger", Arc::new(limit_ranger::LimitRanger)),
                ("ServiceAccount", Arc::new(service_account::ServiceAccount)),
                ("AlwaysPullImages", Arc::new(always_pull_images::AlwaysPullImages)),
                ("PodSecurity", pod_security),
                ("PodNodeSelector", node_selector),
                ("Priority", Arc::new(priority::Priority)),
                ("EventRateLimit", event_rate_limit),
                (
                    "PersistentVolumeClaimResize",
                    Arc::new(persistent_volume_claim_resize::PersistentVolumeClaimResize),
                ),
                (
                    "NodeDeclaredFeatureValidator",
                    Arc::new(node_declared_feature_validator::NodeDeclaredFeatureValidator),
                ),
                ("PodResizeValidator", Arc::new(pod_resize_validator::PodResizeValidator)),
                ("RuntimeClass", Arc::new(runtime_class::RuntimeClass)),
                ("NodeRestriction", Arc::new(node_restriction::NodeRestriction)),
                ("CertificateApproval", Arc::new(certificate_approval::CertificateApproval)),
                ("CertificateSigning", Arc::new(certificate_signing::CertificateSigning)),
                (
                    "ClusterTrustBundleAttest",
                    Arc::new(cluster_trust_bundle_attest::ClusterTrustBundleAttest),
                ),
                (
                    "CertificateSubjectRestriction",
                    Arc::new(certificate_subject_restriction::CertificateSubjectRestriction),
                ),
                (
                    "DenyServiceExternalIPs",
                    Arc::new(deny_service_external_ips::DenyServiceExternalIps),
                ),
            ],
        );
        validating.push(Arc::new(backup_hooks::BackupHooks));
        validating.push(Arc::new(backup_operations::BackupOperations));
        validating.push(Arc::new(compose_operations::ComposeOperations));
        validating.push(Arc::new(cluster_config::ClusterConfigProtection));
        validating.push(Arc::new(ingress_restriction::IngressRestriction));
        validating.push(Arc::new(cluster_dns::ClusterDns));
        validating.push(Arc::new(deletion_protection::DeletionProtection));
        validating.push(Arc::new(dra::DynamicResourceAllocation));
        validating.push(Arc::new(host_operations::HostOperations));
        validating.push(Arc::new(namespace_undelete::NamespaceUndelete));
        validating.push(Arc::new(rbac_escalation::RbacEscalation));
        validating.push(Arc::new(service_addresses::ServiceAddresses));
        validating.push(Arc::new(host_instructions::HostInstructions));
        validating.push(tenancy.clone());

        let mut validating_deletes = enabled::<dyn ValidatingPlugin>(
            config,
            vec![
                ("NamespaceLifecycle", Arc::new(namespace_lifecycle::NamespaceLifecycle)),
                ("Priority", Arc::new(priority::Priority)),
                ("NodeRestriction", Arc::new(node_restriction::NodeRestriction)),
            ],
        );

        validating_deletes.push(Arc::new(cluster_config::ClusterConfigProtection));
        validating_deletes.push(Arc::new(compose_operations::ComposeOperations));
        validating_deletes.push(Arc::new(deletion_protection::DeletionProtection));
        validating_deletes.push(Arc::new(host_operations::HostOperations));
        validating_deletes.push(tenancy);

        Ok(Self {
            mutating,
            validating,
            validating_deletes,
            policies: EnabledPhases {
                mutating: config.is_enabled("MutatingAdmissionPolicy"),
                validating: config.is_enabled("ValidatingAdmissionPolicy"),
            },
            webhooks: EnabledPhases {
                mutating: config.is_enabled("MutatingAdmissionWebhook"),
                validating: config.is_enabled("ValidatingAdmissionWebhook"),
            },
            resource_quota: config.is_enabled("ResourceQuota"),
            pod_topology_labels: config.is_enabled("PodTopologyLabels"),
        })
    }
}

/// Reads the `AdmissionConfiguration`, if there is one.
fn read_configurations(config: &AdmissionConfig) -> Result<PluginConfigurations, ConfigFileError> {
    let Some(path) = &config.config_file else { return Ok(PluginConfigurations::default()) };

    let read = |path: &str| ConfigFile::read(SETTING, path.as_ref());
    let configurations = PluginConfigurations::parse(&ConfigFile::read(SETTING, path)?, read)?;

    for (plugin, is_configured) in [
        ("EventRateLimit", configurations.event_rate_limits.is_some()),
        ("PodNodeSelector", configurations.pod_node_selector.is_some()),
        ("PodSecurity", configurations.pod_security.is_some()),
    ] {
        if is_configured && !config.is_enabled(plugin) {
            tracing::warn!(plugin, "admission plugin is configured but not enabled");
        }
    }

    Ok(configurations)
}

/// Keeps the enabled ones of these named plugins.
fn enabled<P: ?Sized>(config: &AdmissionConfig, plugins: Vec<(&str, Arc<P>)>) -> Vec<Arc<P>> {
    let plugins = plugins.into_iter().filter(|(name, _)| config.is_enabled(name));
    plugins.map(|(_, plugin)| plugin).collect()
}

/// Appends an item to the list at `path`, creating the list if needed.
fn append_at(object: &mut Value, path: &[&str], item: Value) {
    match object.at_mut(path) {
        Some(Value::Array(items)) => items.push(item),
        _ => object.set_at(path, Value::Array(vec![item])),
    }
}
