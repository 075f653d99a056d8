//! The settings that a host records when it creates or joins a cluster.

use anyhow::{Context as _, ensure};
use daemon::config::entry::{self, Entry, Source};
use daemon::config::value::Cidrs;

use super::ClusterSection;
use crate::address::API_PORT;
use crate::data_dir::DataDir;
use crate::data_dir::join_config::JoinConfig;

/// The contents of `ranges.json`: the Service CIDR, the pod CIDR and a list that is always empty.
type RangesFile = (String, String, Vec<String>);

/// What the data directory says about the cluster.
#[derive(Debug, Default)]
pub(super) struct Recorded {
    /// The recorded values, which replace the defaults.
    pub(super) entries: Vec<Entry>,
    joined: Option<JoinConfig>,
}

impl Recorded {
    pub(super) fn read(data_dir: &DataDir) -> anyhow::Result<Self> {
        let mut recorded = Self::read_identity(data_dir)?;

        let file = data_dir.restored_settings_file();
        if file.exists() {
            let source = Source::Recorded(file.clone());
            let restored = entry::read_file(&file)?.into_iter();
            recorded.entries.extend(restored.map(|e| Entry { source: source.clone(), ..e }));
        }
        Ok(recorded)
    }

    /// Reads the node's name, and what the cluster was created or joined with.
    fn read_identity(data_dir: &DataDir) -> anyhow::Result<Self> {
        let mut recorded = Self { joined: JoinConfig::read(data_dir)?, ..Self::default() };

        if let Some(joined) = &recorded.joined {
            let source = Source::Recorded(data_dir.join_config_file());
            let entry = |key, value: toml::Value| Entry::new(key, value, source.clone());
            recorded.entries = vec![
                entry("cluster.node_name", joined.node.as_str().into()),
                entry("cluster.pod_cidr", joined.pod_cidr.as_str().into()),
                entry("cluster.service_cidr", joined.service_cidr.as_str().into()),
                entry("cluster.load_balancer_pools", joined.load_balancer_pools.clone().into()),
                entry("cluster.disable", joined.disable.clone().into()),
            ];

            let domain = joined.cluster_domain.as_deref();
            recorded.entries.extend(domain.map(|d| entry("cluster.cluster_domain", d.into())));
            recorded
                .entries
                .extend(joined.api_vip.as_deref().map(|ip| entry("cluster.api_vip", ip.into())));

            // The `kubernetes` Service and the virtual IP have one port for all API servers.
            let port = joined.api_port.filter(|_| joined.initial_cluster.is_some());
            if let Some(port) = port.filter(|port| *port != API_PORT) {
                recorded
                    .entries
                    .push(entry("cluster.api_listen", format!("0.0.0.0:{port}").into()));
            }
            return Ok(recorded);
        }

        let file = data_dir.cidrs_file();
        if let Ok(json) = std::fs::read(&file) {
            let (service_cidr, pod_cidr, _): RangesFile = serde_json::from_slice(&json)
                .with_context(|| format!("cannot read {}", file.display()))?;

            let source = Source::Recorded(file);
            recorded.entries.push(Entry::new("cluster.service_cidr", service_cidr, source.clone()));
            recorded.entries.push(Entry::new("cluster.pod_cidr", pod_cidr, source));
        }

        let file = data_dir.node_name_file();
        if let Ok(name) = std::fs::read_to_string(&file) {
            let source = Source::Recorded(file);
            recorded.entries.push(Entry::new("cluster.node_name", name.trim(), source));
        }

        Ok(recorded)
    }

    /// Rejects changes that would break the existing cluster.
    pub(super) fn check_compatible(
        &self,
        cluster: &ClusterSection,
        data_dir: &DataDir,
    ) -> anyhow::Result<()> {
        if let Some(joined) = &self.joined {
            ensure!(
                cluster.node_name.as_ref() == Some(&joined.node),
                "{} belongs to the node {:?}. To change its name, run 'ironclad down --purge' first",
                data_dir.dir().display(),
                joined.node
            );
        } else if !data_dir.kubeconfig().exists() {
            // The first start failed before anything was allocated.
            return Ok(());
        }

        for (key, new) in [
            ("cluster.pod_cidr", &cluster.pod_cidr),
            ("cluster.service_cidr", &cluster.service_cidr),
        ] {
            let recorded = self.entries.iter().find(|entry| entry.key() == key);
            let Some(old) = recorded.and_then(|entry| entry.value.as_str()) else { continue };
            ensure!(
                old.parse().is_ok_and(|old| keeps_addresses(&old, new)),
                "cannot change {key} from {old} to {new}, because the cluster has allocated \
                 addresses from it. Keep {old}, or create a new cluster after 'ironclad down --purge'"
            );
        }

        Ok(())
    }
}

/// Returns whether each of the `old` CIDRs is inside the `new` one at its position.
fn keeps_addresses(old: &Cidrs, new: &Cidrs) -> bool {
    old.len() <= new.len() && old.iter().zip(new.iter()).all(|(old, new)| new.contains(old))
}

/// Writes `ranges.json`.
pub(super) fn write_cidrs(cluster: &ClusterSection, data_dir: &DataDir) -> anyhow::Result<()> {
    let ranges: RangesFile =
        (cluster.service_cidr.to_string(), cluster.pod_cidr.to_string(), Vec::new());
    crate::data_dir::write_if_changed(&data_dir.cidrs_file(), &serde_json::to_string(&ranges)?)?;
    Ok(())
}
