//! Takes over the settings of a cluster of release 0.2.0.
//!
//! There, the ConfigMap `cluster-info` carried five keys of `[cluster]`, each host had its own
//! `[backup]`, and a value that was given on a host won. An upgrade must turn nothing off, so a host
//! *keeps* what differs from the cluster, until the two agree or the cluster's value changes.

use std::collections::BTreeSet;

use anyhow::Context as _;
use collect_btree::CollectBTree as _;
use daemon::config::entry::{Entry, Source};
use k8s_openapi::api::core::v1::ConfigMap;
use kinds::cluster_config::{ClusterSettings, Values};
use serde::Deserialize;
use serde_json::{Value, json};

use super::shared::{SharedValues, is_target_key};
use crate::data_dir::DataDir;
use crate::data_dir::join_config::JoinConfig;

/// What the keys of the `[cluster]` section start with, in `cluster-info` as elsewhere.
const CLUSTER_PREFIX: &str = "cluster.";

/// The keys in `cluster-info` of what a host learned only when it joined, separated by commas.
pub const LOAD_BALANCER_POOLS_KEY: &str = "loadBalancerPools";
/// See [`LOAD_BALANCER_POOLS_KEY`].
pub const CLUSTER_DOMAIN_KEY: &str = "clusterDomain";
/// See [`LOAD_BALANCER_POOLS_KEY`].
pub const DISABLE_KEY: &str = "disabledComponents";

/// The contents of `shared-settings.json`, by the keys in the `[cluster]` section.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct OldSettings {
    /// The values that the cluster had published.
    followed: Values,
    /// The values that were given on this host. `None` if it has never run 0.2.0.
    given: Option<Values>,
}

impl OldSettings {
    /// Reads the file. A missing one has no values.
    ///
    /// # Errors
    /// If the file is unreadable or damaged.
    pub fn read(data_dir: &DataDir) -> anyhow::Result<Self> {
        super::read_json(&data_dir.shared_settings_file())
    }

    /// Returns the values that replace the defaults.
    pub(super) fn entries(&self, data_dir: &DataDir) -> anyhow::Result<Vec<Entry>> {
        let source = Source::Recorded(data_dir.shared_settings_file());
        let mut entries = Vec::new();
        for (key, value) in &self.followed {
            let value = toml::Value::try_from(value)?;
            entries.push(Entry::new(&format!("{CLUSTER_PREFIX}{key}"), value, source.clone()));
        }
        Ok(entries)
    }

    /// Returns whether this host has a bucket for a `cluster` without one. Its other values of the
    /// target replace the cluster's, so they must include the cluster's encryption.
    #[must_use]
    pub fn has_target_to_offer(&self, running: &Values, cluster: &Values) -> bool {
        let mut target = cluster.iter().filter(|(key, value)| is_target_key(key) && is_set(value));
        let is_compatible = target.all(|(key, value)| running.get(key) == Some(value));
        self.given.is_some() && has_bucket(running) && !has_bucket(cluster) && is_compatible
    }

    /// Returns the keys that a host with the `running` values keeps when it follows `next`.
    /// `previous` is what it has followed so far.
    #[must_use]
    pub fn kept_keys(
        &self,
        running: &Values,
        previous: Option<&SharedValues>,
        next: &SharedValues,
    ) -> BTreeSet<String> {
        // The keys of the target are kept only together, so that no backup gets to a bucket without
        // the encryption that was chosen for it.
        let wanted = next.values();
        let differ = |key: &str, other: &Values| {
            wanted.iter().any(|(member, value)| {
                let is_member = member == key || (is_target_key(key) && is_target_key(member));
                is_member && other.get(member) != Some(value)
            })
        };

        let defaults = SharedValues::default().values();
        let may_keep = |key: &str| match (previous, &self.given) {
            (Some(previous), _) => {
                let is_only_bucket =
                    is_target_key(key) && has_bucket(running) && !has_bucket(&wanted);
                previous.kept_keys.contains(key)
                    && (is_only_bucket || !differ(key, &previous.values()))
            }
            (None, None) => false,
            (None, Some(given)) => match key.strip_prefix(CLUSTER_PREFIX) {
                Some(name) => given.contains_key(name) || running.get(key) != defaults.get(key),
                None => !is_target_key(key) || has_target(running),
            },
        };
        wanted.keys().filter(|key| may_keep(key) && differ(key, running)).cloned().collect_set()
    }
}

fn has_target(values: &Values) -> bool {
    values.iter().any(|(key, value)| is_target_key(key) && is_set(value))
}

fn has_bucket(values: &Values) -> bool {
    values.get("backup.s3.url").is_some_and(is_set)
}

fn is_set(value: &Value) -> bool {
    value != "" && *value != json!([])
}

/// Returns the values that are published in `cluster_info`.
fn published(cluster_info: &ConfigMap) -> anyhow::Result<Values> {
    let mut values = Values::new();
    let keys = ClusterSettings::default().values().into_keys();
    for key in keys.filter(|key| key.starts_with(CLUSTER_PREFIX)) {
        if let Some(text) = cluster_info.data.as_ref().and_then(|data| data.get(&key)) {
            let value: toml::Value = text.parse().with_context(|| format!("invalid {key}"))?;
            values.insert(key, serde_json::to_value(value)?);
        }
    }

    SharedValues::from_values(&values).context("cluster-info has an invalid setting")?;
    Ok(values)
}

/// Returns the first values of the `ClusterConfig`: the `running` ones, without the exceptions that
/// were made for this host.
///
/// # Errors
/// If `cluster_info` has an invalid value.
pub fn initial_values(
    mut running: Values,
    joined: Option<&JoinConfig>,
    cluster_info: Option<&ConfigMap>,
) -> anyhow::Result<Values> {
    if let Some(joined) = joined {
        let domain = joined.cluster_domain.as_ref();
        running.extend(domain.map(|domain| ("cluster.cluster_domain".to_owned(), json!(domain))));
        running.insert("cluster.disable".into(), json!(joined.disable));
        running.insert("cluster.load_balancer_pools".into(), json!(joined.load_balancer_pools));
    }

    running.extend(cluster_info.map(published).transpose()?.unwrap_or_default());
    Ok(running)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shared(text: &str) -> SharedValues {
        let leaves = daemon::config::entry::leaves(&text.parse().unwrap()).into_iter();
        let values = leaves.map(|leaf| (leaf.path.join("."), json!(leaf.value)));
        SharedValues::from_values(&values.collect()).unwrap()
    }

    const TARGET_A: &str = "backup.s3.url = 's3://a'";
    const TARGET_B: &str = "backup.s3.url = 's3://b'";
    const ENCRYPTED: &str = "backup.passphrase_file = 'secret'";
    const NO_BACKUPS: &str = "backup.interval_s = 0";
    const NO_DNS: &str = "cluster.disable = ['dns']";
    const WIREGUARD: &str = "cluster.pod_encryption = 'wireguard'";

    fn old_host() -> OldSettings {
        serde_json::from_value(json!({"followed": {}, "given": {"disable": ["dns"]}})).unwrap()
    }

    #[test]
    fn upgraded_host_loses_nothing_and_inherits_what_it_lacks() {
        for (own, cluster, expected_changes) in [
            (TARGET_A, "", ""),
            (TARGET_A, TARGET_B, ""),
            (ENCRYPTED, TARGET_B, ""),
            ("", NO_BACKUPS, ""),
            (NO_DNS, "", ""),
            (WIREGUARD, "", ""),
            ("", TARGET_B, "backup.s3.url"),
            ("", WIREGUARD, "cluster.pod_encryption"),
        ] {
            let running = shared(own).values();
            let mut next = shared(cluster);
            next.kept_keys = old_host().kept_keys(&running, None, &next);
            assert_eq!(next.changed_keys(&running).join(" "), expected_changes, "{own}, {cluster}");

            assert!(OldSettings::default().kept_keys(&running, None, &next).is_empty());
        }
    }

    #[test]
    fn key_is_kept_until_the_values_agree_or_the_cluster_changes_it() {
        let mut previous = shared("");
        previous.kept_keys = old_host().kept_keys(&shared(NO_DNS).values(), None, &previous);

        for (own, cluster, is_kept) in [
            (NO_DNS, WIREGUARD, true),
            (NO_DNS, "cluster.disable = ['proxy']", false),
            ("", "", false),
        ] {
            let kept =
                old_host().kept_keys(&shared(own).values(), Some(&previous), &shared(cluster));
            assert_eq!(kept.contains("cluster.disable"), is_kept, "{own}, {cluster}");
        }
    }

    #[test]
    fn bucket_is_offered_only_to_a_cluster_without_one_whose_encryption_it_has() {
        let both = format!("{TARGET_A}\n{ENCRYPTED}");
        for (own, cluster, expected) in [
            (TARGET_A, "", true),
            ("", "", false),
            (TARGET_A, TARGET_B, false),
            (TARGET_A, "backup.recipients = ['age1']", false),
            (TARGET_A, ENCRYPTED, false),
            (&both, ENCRYPTED, true),
        ] {
            let offers =
                old_host().has_target_to_offer(&shared(own).values(), &shared(cluster).values());
            assert_eq!(offers, expected, "{own}, {cluster}");
        }
    }

    #[test]
    fn only_bucket_is_kept_when_the_cluster_changes_its_encryption() {
        let running = shared(TARGET_A).values();
        let mut previous = shared(ENCRYPTED);
        previous.kept_keys = old_host().kept_keys(&running, None, &previous);

        for (cluster, is_kept) in [("backup.passphrase_file = 'other'", true), (TARGET_B, false)] {
            let kept = old_host().kept_keys(&running, Some(&previous), &shared(cluster));
            assert_eq!(kept.contains("backup.s3.url"), is_kept, "{cluster}");
        }
    }

    #[test]
    fn host_whose_kept_target_is_removed_starts_with_the_clusters() {
        let dir = tempfile::tempdir().unwrap();
        let data_dir = DataDir::new(Some(dir.path()));
        let mut cluster = shared(&format!("{TARGET_B}\n{ENCRYPTED}"));
        cluster.kept_keys = old_host().kept_keys(&shared(TARGET_A).values(), None, &cluster);
        let applied_keys = |own: &[Entry]| -> Vec<String> {
            cluster.entries(own, &data_dir).unwrap().iter().map(Entry::key).collect()
        };

        let source = Source::Recorded(dir.path().to_owned());
        let own_bucket = Entry::new("backup.s3.url", toml::Value::from("s3://a"), source);
        assert!(applied_keys(&[own_bucket]).is_empty());
        assert_eq!(applied_keys(&[]), ["backup.passphrase_file", "backup.s3.url"]);
    }

    #[test]
    fn exception_of_the_first_upgraded_host_does_not_become_the_clusters_value() {
        let joined = json!({"servers": [], "node": "b", "pod_cidr": "", "service_cidr": ""});
        let joined: JoinConfig = serde_json::from_value(joined).unwrap();
        let data = [("cluster.pod_encryption".to_owned(), r#""wireguard""#.to_owned())].into();
        let info = ConfigMap { data: Some(data), ..ConfigMap::default() };

        let initial = initial_values(shared(NO_DNS).values(), Some(&joined), Some(&info)).unwrap();
        assert_eq!(initial, shared(WIREGUARD).values());
    }
}
