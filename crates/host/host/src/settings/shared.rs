//! The settings that all hosts of a cluster share, and how a change reaches them.
//!
//! A control-plane host publishes a key of the `[cluster]` section in the `cluster-info` ConfigMap
//! when its operator changes it. Every host records the published values in `shared-settings.json`,
//! where they replace the defaults. A value that is given on a host overrides them there.

use std::collections::BTreeMap;

use anyhow::Context as _;
use daemon::config::entry::{Entry, Source};
use k8s_openapi::api::core::v1::ConfigMap;
use serde::{Deserialize, Serialize};

use super::{ClusterConfig, Settings};
use crate::data_dir::{DataDir, write_if_changed};

/// The shared keys of the `[cluster]` section.
const KEYS: [&str; 5] =
    ["cluster_domain", "disable", "load_balancer_pools", "pod_encryption", "recovery"];

/// The keys that earlier releases gave to a host only when it joined. Hosts may differ in them on
/// purpose, so the first start of this release does not publish them.
const JOIN_KEYS: [&str; 3] = ["cluster_domain", "disable", "load_balancer_pools"];

/// The keys that keep their value when they are removed. A lost file must not turn protection off.
const STICKY_KEYS: [&str; 1] = ["pod_encryption"];

/// What precedes a key in `cluster-info`.
const PUBLISHED_PREFIX: &str = "cluster.";

/// Values by their keys in the `[cluster]` section.
pub type Values = BTreeMap<String, toml::Value>;

/// The contents of `shared-settings.json`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct SharedSettings {
    /// The values that the cluster has published.
    pub followed: Values,
    /// The values that were given on this host when it last ran. `None` before that.
    pub given: Option<Values>,
}

impl SharedSettings {
    /// Reads the file. A missing one has no values.
    ///
    /// # Errors
    /// If the file is unreadable or damaged.
    pub fn read(data_dir: &DataDir) -> anyhow::Result<Self> {
        let file = data_dir.shared_settings_file();
        let context = || format!("cannot read {}", file.display());

        match std::fs::read_to_string(&file) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(Self::default()),
            text => serde_json::from_str(&text.with_context(context)?).with_context(context),
        }
    }

    /// Saves the file.
    ///
    /// # Errors
    /// If it cannot be written.
    pub fn write(&self, data_dir: &DataDir) -> anyhow::Result<()> {
        let json = serde_json::to_string_pretty(self)?;
        write_if_changed(&data_dir.shared_settings_file(), &json).map(drop)
    }

    /// Has the host publish its given values again, because a restored store may have older ones.
    pub fn forget_publication(&mut self) {
        if let Some(given) = &mut self.given {
            given.retain(|key, value| self.followed.get(key) != Some(value));
        }
    }

    /// Returns the values that replace the defaults of a host.
    pub(super) fn entries(&self, data_dir: &DataDir) -> Vec<Entry> {
        let source = Source::Recorded(data_dir.shared_settings_file());

        // After a downgrade, the file may have keys that this release does not know.
        let known = self.followed.iter().filter(|(key, _)| KEYS.contains(&key.as_str()));
        known
            .map(|(key, value)| {
                Entry::new(&format!("cluster.{key}"), value.clone(), source.clone())
            })
            .collect()
    }

    /// Returns what a control-plane host on which the values `given` are set must publish.
    ///
    /// That is each key that was changed since the host last ran, with the default for one that was
    /// removed, and each that is missing from the `published` ones, as after a restore.
    #[must_use]
    pub fn to_publish(&self, given: &Values, published: &Values) -> Values {
        let mut defaults = values_of(&ClusterConfig::default());
        defaults.retain(|key, _| !STICKY_KEYS.contains(&key.as_str()));

        let value_to_publish = |key: &str| {
            let current = published.get(key);
            let change = match self.given.as_ref().map(|before| before.get(key)) {
                // A host that joins does not overrule the cluster.
                None => given.get(key).filter(|_| current.is_none() && !JOIN_KEYS.contains(&key)),
                Some(before) if before == given.get(key) => None,
                // If another host has published a value since, this one now follows it.
                Some(before) => given.get(key).or(defaults.get(key).filter(|_| before == current)),
            };
            change.or(self.followed.get(key).filter(|_| current.is_none()))
        };

        KEYS.into_iter()
            .filter_map(|key| Some((key.to_owned(), value_to_publish(key)?.clone())))
            .collect()
    }

    /// Returns a warning for each value in `given` that keeps this host from following the cluster.
    pub(super) fn overridden(&self, given: &Values, is_worker: bool) -> Vec<String> {
        let warning = |(key, own): (&String, &toml::Value)| {
            // A control-plane host is about to publish a value that was just changed.
            let is_settled =
                is_worker || self.given.as_ref().is_none_or(|before| before.get(key) == Some(own));
            let followed = self.followed.get(key).filter(|it| is_settled && *it != own)?;
            Some(format!(
                "cluster.{key} is {own} on this host, but {followed} in the cluster. Remove it \
                 here to follow the cluster"
            ))
        };
        given.iter().filter_map(warning).collect()
    }
}

/// Returns the shared values of `cluster`.
#[must_use]
pub fn values_of(cluster: &ClusterConfig) -> Values {
    let table = toml::Table::try_from(cluster).unwrap_or_default();
    table.into_iter().filter(|(key, _)| KEYS.contains(&key.as_str())).collect()
}

/// Returns `values` as entries of `cluster-info`.
#[must_use]
pub fn to_config_map_data(values: &Values) -> BTreeMap<String, String> {
    let entry = |(key, value): (&String, &toml::Value)| {
        (format!("{PUBLISHED_PREFIX}{key}"), value.to_string())
    };
    values.iter().map(entry).collect()
}

/// Returns the values that are published in `cluster_info`.
///
/// # Errors
/// If this release cannot run with them.
pub fn published(cluster_info: &ConfigMap, data_dir: &DataDir) -> anyhow::Result<Values> {
    let mut values = Values::new();
    for key in KEYS {
        let name = format!("{PUBLISHED_PREFIX}{key}");
        if let Some(text) = cluster_info.data.as_ref().and_then(|data| data.get(&name)) {
            let value = text.parse().with_context(|| format!("cluster-info: invalid {name}"))?;
            values.insert(key.to_owned(), value);
        }
    }

    let context = "cluster-info has a setting that this release does not accept";
    let mut cluster: ClusterConfig =
        toml::Table::from_iter(values.clone()).try_into().context(context)?;
    cluster.validate(data_dir).context(context)?;
    Ok(values)
}

impl Settings {
    /// Returns the shared values that were given on this host, in a file, a variable or a flag.
    #[must_use]
    pub fn given_shared_values(&self) -> Values {
        given_values(&self.cluster, &self.entries)
    }
}

pub(super) fn given_values(cluster: &ClusterConfig, entries: &[Entry]) -> Values {
    let is_given = |key: &str| {
        entries.iter().any(|entry| {
            entry.path == ["cluster", key]
                && !matches!(entry.source, Source::Recorded(_) | Source::Derived(_))
        })
    };

    let mut values = values_of(cluster);
    values.retain(|key, _| is_given(key));
    values
}

#[cfg(test)]
mod tests {
    use super::*;

    fn values(text: &str) -> Values {
        toml::from_str(text).unwrap()
    }

    #[test]
    fn host_publishes_only_what_changed_or_is_missing() {
        let fast = r#"recovery = "fast""#;
        let default = r#"recovery = "default""#;
        let disable = r#"disable = ["dns"]"#;
        let encrypted = r#"pod_encryption = "wireguard""#;
        let plaintext = r#"pod_encryption = "none""#;

        for (name, before, given, followed, published, expected) in [
            ("first start", None, fast, "", "", fast),
            ("first start after an upgrade", None, disable, "", "", ""),
            ("added", Some(""), disable, "", "", disable),
            ("removed", Some(fast), "", fast, fast, default),
            ("encryption removed", Some(encrypted), "", encrypted, encrypted, ""),
            ("encryption turned off", Some(""), plaintext, encrypted, encrypted, plaintext),
            ("changed on another host", Some(fast), fast, default, default, ""),
            ("removed to follow another host", Some(default), "", fast, fast, ""),
            ("joins with another value", None, default, fast, fast, ""),
            ("never given here", Some(""), "", fast, default, ""),
            ("lost in a restore", Some(""), "", fast, "", fast),
        ] {
            let shared = SharedSettings { followed: values(followed), given: before.map(values) };
            let actual = shared.to_publish(&values(given), &values(published));
            assert_eq!(actual, values(expected), "{name}");
        }
    }

    #[test]
    fn restored_host_publishes_again_only_what_the_cluster_followed() {
        let fast = r#"recovery = "fast""#;
        let default = r#"recovery = "default""#;
        let given = values(fast);
        let restored = values(default);

        for (followed, expected) in [(fast, fast), (default, "")] {
            let mut shared =
                SharedSettings { followed: values(followed), given: Some(given.clone()) };
            shared.forget_publication();
            assert_eq!(shared.to_publish(&given, &restored), values(expected), "{followed}");
        }
    }

    #[test]
    fn host_warns_of_a_different_value_that_it_will_not_publish() {
        let given = values(r#"recovery = "default""#);

        for (name, before, is_worker, warns) in [
            ("just changed", Some(Values::new()), false, false),
            ("just changed on a worker", Some(Values::new()), true, true),
            ("joins", None, false, true),
            ("changed on another host", Some(given.clone()), false, true),
        ] {
            let shared = SharedSettings { followed: values(r#"recovery = "fast""#), given: before };
            assert_eq!(shared.overridden(&given, is_worker).len(), usize::from(warns), "{name}");
        }
    }

    #[test]
    fn invalid_published_values_are_rejected() {
        let read = |text: &str| {
            let data = Some(to_config_map_data(&values(text)));
            published(&ConfigMap { data, ..ConfigMap::default() }, &DataDir::new(None)).ok()
        };

        assert_eq!(read("disable = ['dns']\nnewer = 1"), Some(values("disable = ['dns']")));
        assert_eq!(read("recovery = 'instant'"), None);
        assert_eq!(read("cluster_domain = 'not a name'"), None);
    }
}
