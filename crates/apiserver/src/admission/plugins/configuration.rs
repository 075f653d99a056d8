//! The `AdmissionConfiguration` file, which holds or names the configuration of each plugin.
//!
//! Upstream: `k8s.io/apiserver/pkg/admission/config.go`.

use std::collections::BTreeMap;

use config_file::{ConfigFile, ConfigFileError};
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::event_rate_limit::{self, Limit};
use super::pod_node_selector::PodNodeSelector;
use super::pod_security::{Defaults, Exemptions, PodSecurity};
use crate::config_validation::{InvalidField, check_type, check_unique};

/// The setting that names the file.
pub(super) const SETTING: &str = "admission.config_file";

const API_VERSIONS: &[&str] = &["apiserver.config.k8s.io/v1", "apiserver.k8s.io/v1alpha1"];
const POD_SECURITY_VERSIONS: &[&str] = &[
    "pod-security.admission.config.k8s.io/v1",
    "pod-security.admission.config.k8s.io/v1beta1",
    "pod-security.admission.config.k8s.io/v1alpha1",
];
const EVENT_RATE_LIMIT_VERSIONS: &[&str] = &["eventratelimit.admission.k8s.io/v1alpha1"];

/// The plugins that take a configuration.
const CONFIGURABLE: &[&str] = &["EventRateLimit", "PodNodeSelector", "PodSecurity"];

/// The validated configuration of each plugin that has one.
#[derive(Debug, Default)]
pub(crate) struct PluginConfigurations {
    pub(super) pod_security: Option<PodSecurity>,
    pub(super) pod_node_selector: Option<PodNodeSelector>,
    pub(super) event_rate_limits: Option<Vec<Limit>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct AdmissionConfiguration<C> {
    api_version: String,
    kind: String,
    plugins: Option<Vec<PluginEntry<C>>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct PluginEntry<C> {
    name: String,
    /// A file with the configuration. `configuration` takes precedence.
    path: Option<String>,
    configuration: Option<C>,
}

/// The fields of every plugin's configuration. With one type for all, the YAML parser reports the
/// line of a mistake in an inline configuration too.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct PluginDocument {
    api_version: String,
    kind: String,
    defaults: Option<Defaults>,
    exemptions: Option<Exemptions>,
    limits: Option<Vec<Limit>>,
    pod_node_selector_plugin_config: Option<BTreeMap<String, Option<String>>>,
}

impl PluginConfigurations {
    /// Parses an `AdmissionConfiguration`. `read` opens the files that it names.
    ///
    /// # Errors
    ///
    /// Fails if a file is unreadable or invalid.
    pub(crate) fn parse(
        file: &ConfigFile,
        read: impl Fn(&str) -> Result<ConfigFile, ConfigFileError>,
    ) -> Result<Self, ConfigFileError> {
        // Check the names first, because an unsupported plugin's fields would give a worse message.
        check_outline(&file.parse()?).map_err(|error| error.locate(file))?;

        let mut result = Self::default();
        let configuration: AdmissionConfiguration<PluginDocument> = file.parse()?;
        for (i, entry) in configuration.plugins.into_iter().flatten().enumerate() {
            if let Some(document) = entry.configuration {
                let added = result.add(&entry.name, document);
                let parent = format!("plugins[{i}].configuration");
                added.map_err(|error| error.within(&parent).locate(file))?;
            } else if let Some(path) = entry.path.filter(|path| !path.is_empty()) {
                let own_file = read(&file.resolve(&path).to_string_lossy())?;
                let added = result.add(&entry.name, own_file.parse()?);
                added.map_err(|error| error.locate(&own_file))?;
            }
        }

        Ok(result)
    }

    /// Validates and stores the configuration of one of the [`CONFIGURABLE`] plugins.
    fn add(&mut self, plugin: &str, document: PluginDocument) -> Result<(), InvalidField> {
        let selectors = document.pod_node_selector_plugin_config;
        for (field, owner, is_present) in [
            ("defaults", "PodSecurity", document.defaults.is_some()),
            ("exemptions", "PodSecurity", document.exemptions.is_some()),
            ("limits", "EventRateLimit", document.limits.is_some()),
            ("podNodeSelectorPluginConfig", "PodNodeSelector", selectors.is_some()),
        ] {
            if is_present && owner != plugin {
                return Err(InvalidField::new(field, format!("belongs to {owner}, not {plugin}")));
            }
        }

        let check_kind =
            |versions, kind| check_type(&document.api_version, &document.kind, versions, kind);
        match plugin {
            "PodSecurity" => {
                check_kind(POD_SECURITY_VERSIONS, "PodSecurityConfiguration")?;
                self.pod_security = Some(PodSecurity::new(
                    &document.defaults.unwrap_or_default(),
                    document.exemptions.unwrap_or_default(),
                )?);
            }
            "EventRateLimit" => {
                check_kind(EVENT_RATE_LIMIT_VERSIONS, "Configuration")?;
                let limits = document.limits.unwrap_or_default();
                event_rate_limit::validate_limits(&limits)?;
                self.event_rate_limits = Some(limits);
            }
            // This plugin's configuration has no version.
            _ => {
                self.pod_node_selector = Some(PodNodeSelector::new(selectors.unwrap_or_default())?);
            }
        }

        Ok(())
    }
}

/// Checks the file's type and the plugin names. Unlike upstream, this rejects an entry that would be
/// ignored, since a misspelled `PodSecurity` would leave the cluster unprotected.
fn check_outline(outline: &AdmissionConfiguration<IgnoredAny>) -> Result<(), InvalidField> {
    check_type(&outline.api_version, &outline.kind, API_VERSIONS, "AdmissionConfiguration")?;

    let plugins = outline.plugins.as_deref().unwrap_or_default();
    check_unique("plugins", ".name", plugins.iter().map(|entry| &entry.name))?;

    for (i, entry) in plugins.iter().enumerate() {
        if !CONFIGURABLE.contains(&entry.name.as_str()) {
            let reason =
                format!("only {} can be configured, not {:?}", CONFIGURABLE.join(", "), entry.name);
            return Err(InvalidField::new(format!("plugins[{i}].name"), reason));
        }
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const POD_SECURITY: &str = "- name: PodSecurity\n  configuration:\n    \
        apiVersion: pod-security.admission.config.k8s.io/v1\n    kind: PodSecurityConfiguration\n    ";
    const EVENTS: &str = "- name: EventRateLimit\n  configuration:\n    \
        apiVersion: eventratelimit.admission.k8s.io/v1alpha1\n    kind: Configuration\n    ";

    fn parse(plugins: &str) -> Result<PluginConfigurations, ConfigFileError> {
        let head = "apiVersion: apiserver.config.k8s.io/v1\nkind: AdmissionConfiguration\nplugins:";
        let file = ConfigFile::from_text(SETTING, "/etc/a.yaml", format!("{head}\n{plugins}"));
        let other = "podNodeSelectorPluginConfig:\n  empty:\n  team: pool\n";
        PluginConfigurations::parse(&file, |path| Ok(ConfigFile::from_text(SETTING, path, other)))
    }

    #[test]
    fn mistakes_are_reported_with_file_line_and_reason() {
        for (entry, rest, location, reason) in [
            ("- name: PodSecurty", "", "a.yaml:4:", "not \"PodSecurty\""),
            ("- name: ResourceQuota\n", "  configuration: {a: b}", "a.yaml:4:", "can be config"),
            ("- name: PodSecurity\n", "- name: PodSecurity", "a.yaml:5:", "duplicate"),
            ("- name: PodSecurity\n", "  configuration: {}", "a.yaml:5:", "kind: must be"),
            ("- name: PodNodeSelector\n", "  path: b.yaml", "/etc/b.yaml:3:", "invalid selector"),
            (POD_SECURITY, "defaults: {enforce: strict}", "a.yaml:8:", "defaults.enforce: must"),
            (POD_SECURITY, "defaults: {warn-version: '1'}", "a.yaml:8:", "warn-version: must"),
            (POD_SECURITY, "defaults: {enforced: baseline}", "a.yaml:8:", "enforced"),
            (POD_SECURITY, "exemptions: {namespaces: [A]}", "a.yaml:8:", "namespaces[0]"),
            (POD_SECURITY, "exemptions: {usernames: ['']}", "a.yaml:8:", "must not be empty"),
            (POD_SECURITY, "exemptions: {runtimeClasses: [a, a]}", "a.yaml:8:", "duplicate"),
            (POD_SECURITY, "limits: []", "a.yaml:8:", "belongs to EventRateLimit"),
            (EVENTS, "limits: []", "a.yaml:8:", "must not be empty"),
            (EVENTS, "limits: [{type: Node, qps: 1, burst: 1}]", "a.yaml:8:", "Node"),
            (EVENTS, "limits: [{type: User, qps: 0, burst: 1}]", "a.yaml:8:", "qps: must be"),
        ] {
            let message = parse(&format!("{entry}{rest}")).unwrap_err().to_string();
            assert!(message.contains(location) && message.contains(reason), "{rest}: {message}");
        }
    }

    #[test]
    fn inline_configuration_takes_precedence_over_path() {
        let entry = format!("{POD_SECURITY}exemptions:\n      usernames:\n  path: b.yaml");
        assert!(parse(&entry).unwrap().pod_security.is_some());
    }
}
