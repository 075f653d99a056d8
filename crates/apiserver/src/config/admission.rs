//! Settings for admission control, and the names of the admission plugins.

use std::path::PathBuf;

use daemon::config::value::optional;
use serde::{Deserialize, Serialize};

/// Plugins that cannot be disabled.
///
/// Joining and the automatic approval of node certificates are safe only with NodeRestriction and
/// the certificate plugins. Storage relies on NamespaceLifecycle to leave no orphaned objects.
const REQUIRED: &[&str] = &[
    "CertificateApproval",
    "CertificateSigning",
    "CertificateSubjectRestriction",
    "NamespaceLifecycle",
    "NodeRestriction",
];

/// Plugins that run unless they are disabled.
const DEFAULT_ON: &[&str] = &[
    "ClusterTrustBundleAttest",
    "DefaultIngressClass",
    "DefaultStorageClass",
    "DefaultTolerationSeconds",
    "LimitRanger",
    "MutatingAdmissionPolicy",
    "MutatingAdmissionWebhook",
    "NodeDeclaredFeatureValidator",
    "PersistentVolumeClaimResize",
    "PodResizeValidator",
    "PodSecurity",
    "PodTopologyLabels",
    "Priority",
    "ResourceQuota",
    "RuntimeClass",
    "ServiceAccount",
    "StorageObjectInUseProtection",
    "TaintNodesByCondition",
    "ValidatingAdmissionPolicy",
    "ValidatingAdmissionWebhook",
];

/// Plugins that run only if they are enabled.
const DEFAULT_OFF: &[&str] =
    &["AlwaysPullImages", "DenyServiceExternalIPs", "EventRateLimit", "PodNodeSelector"];

/// Kubernetes' other plugins. Disabling one has no effect, and enabling one is an error.
const UNIMPLEMENTED: &[&str] = &[
    "AlwaysAdmit",
    "AlwaysDeny",
    "ExtendedResourceToleration",
    "ImagePolicyWebhook",
    "JobValidation",
    "LimitPodHardAntiAffinityTopology",
    "NamespaceAutoProvision",
    "NamespaceExists",
    "OwnerReferencesPermissionEnforcement",
    "PodGroupProtection",
    "PodGroupWorkloadExists",
    "PodTolerationRestriction",
];

/// Settings for admission control.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct AdmissionConfig {
    /// Plugins to run in addition to the default ones: `AlwaysPullImages`,
    /// `DenyServiceExternalIPs`, `EventRateLimit` or `PodNodeSelector`. kube-apiserver:
    /// `--enable-admission-plugins`.
    pub enable_plugins: Vec<String>,
    /// Default plugins to switch off. kube-apiserver: `--disable-admission-plugins`.
    pub disable_plugins: Vec<String>,
    /// Path to an AdmissionConfiguration, or empty for none. It is read at startup. kube-apiserver:
    /// `--admission-control-config-file`.
    #[serde(with = "optional")]
    pub config_file: Option<PathBuf>,
    /// Seconds for which a new pod stays on a node that is not ready, unless it has its own
    /// toleration. kube-apiserver: `--default-not-ready-toleration-seconds`.
    pub default_not_ready_toleration_s: u32,
    /// The same for an unreachable node. kube-apiserver: `--default-unreachable-toleration-seconds`.
    pub default_unreachable_toleration_s: u32,
}

impl Default for AdmissionConfig {
    fn default() -> Self {
        Self {
            enable_plugins: Vec::new(),
            disable_plugins: Vec::new(),
            config_file: None,
            default_not_ready_toleration_s: 300,
            default_unreachable_toleration_s: 300,
        }
    }
}

/// Why the lists of plugins cannot be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PluginSelectionError {
    #[error("admission.{setting}: plugin {name:?} is unknown. Use one of {}.", .choices.join(", "))]
    Unknown { setting: &'static str, name: String, choices: &'static [&'static str] },
    #[error("admission.enable_plugins: Ironclad does not implement the plugin {0}. Remove it.")]
    Unimplemented(String),
    #[error(
        "admission.disable_plugins: {0} cannot be disabled, because the cluster's integrity \
         depends on it. Remove it from the list."
    )]
    Required(String),
    #[error("admission: {0} is in both enable_plugins and disable_plugins. Remove it from one.")]
    Overlap(String),
}

impl AdmissionConfig {
    /// Returns whether the plugin with this name runs.
    pub(crate) fn is_enabled(&self, plugin: &str) -> bool {
        debug_assert!(is_known(plugin), "{plugin} is in no list");
        let is_listed = |names: &[String]| names.iter().any(|name| name == plugin);

        if DEFAULT_OFF.contains(&plugin) {
            is_listed(&self.enable_plugins)
        } else {
            !is_listed(&self.disable_plugins)
        }
    }

    /// Checks the names in both lists.
    pub(crate) fn validate(&self) -> Result<(), PluginSelectionError> {
        for (setting, names, choices) in [
            ("enable_plugins", &self.enable_plugins, DEFAULT_OFF),
            ("disable_plugins", &self.disable_plugins, DEFAULT_ON),
        ] {
            if let Some(name) = names.iter().find(|name| !is_known(name)) {
                return Err(PluginSelectionError::Unknown { setting, name: name.clone(), choices });
            }
        }

        for name in &self.enable_plugins {
            if UNIMPLEMENTED.contains(&name.as_str()) {
                return Err(PluginSelectionError::Unimplemented(name.clone()));
            }
            if self.disable_plugins.contains(name) {
                return Err(PluginSelectionError::Overlap(name.clone()));
            }
        }

        match self.disable_plugins.iter().find(|name| REQUIRED.contains(&name.as_str())) {
            Some(name) => Err(PluginSelectionError::Required(name.clone())),
            None => Ok(()),
        }
    }
}

fn is_known(plugin: &str) -> bool {
    [REQUIRED, DEFAULT_ON, DEFAULT_OFF, UNIMPLEMENTED].iter().any(|names| names.contains(&plugin))
}
