//! Keeps the daemons' settings consistent with the `[cluster]` section, and with each other.
//!
//! Some values must be the same in several daemons, such as the cluster domain. Such a value may be
//! given under any of its keys. It is moved to the `[cluster]` section, and copied from there to
//! every daemon. Other keys connect the daemons, and only the host's plan sets them.

use daemon::config::entry::{Entry, Source};
use daemon::config::{ConfigError, DAEMON_SECTIONS};

use super::{ClusterSection, Component, Mode, Recovery};

/// A key of the `[cluster]` section, and the daemons' keys that mean the same.
struct Link {
    cluster_key: &'static str,
    daemon_keys: &'static [&'static str],
}

const LINKS: [Link; 11] = [
    Link {
        cluster_key: "pod_cidr",
        daemon_keys: &["controller-manager.pod_cidr", "proxy.pod_cidr"],
    },
    Link {
        cluster_key: "service_cidr",
        daemon_keys: &["apiserver.service_cidr", "proxy.service_cidr"],
    },
    Link {
        cluster_key: "pod_encryption",
        daemon_keys: &["node-agent.pod_encryption", "proxy.pod_encryption"],
    },
    Link {
        cluster_key: "cluster_domain",
        daemon_keys: &["dns.domain", "ingress.cluster_domain", "node-agent.cluster_domain"],
    },
    Link {
        cluster_key: "load_balancer_pools",
        daemon_keys: &["controller-manager.load_balancer_pools"],
    },
    Link {
        cluster_key: "node_name",
        daemon_keys: &["ingress.node_name", "node-agent.node_name", "proxy.node_name"],
    },
    Link {
        cluster_key: "node_ip",
        daemon_keys: &["ingress.node_ip", "node-agent.node_ip", "proxy.node_ip"],
    },
    Link { cluster_key: "trusted_networks", daemon_keys: &["proxy.trusted_networks"] },
    Link { cluster_key: "advertise_address", daemon_keys: &["apiserver.advertise"] },
    Link { cluster_key: "api_listen", daemon_keys: &["apiserver.listen"] },
    Link { cluster_key: "store_endpoints", daemon_keys: &["apiserver.store.endpoints"] },
];

/// The sections that all daemons of a host share.
const SHARED_SECTIONS: [&str; 4] = ["log", "health", "tls_policy", "connections"];

/// The keys with which every daemon is connected to the API server.
const CLIENT_KEYS: [&str; 2] = ["server", "tls"];

/// The additional keys with which the daemons are connected.
const WIRING_KEYS: [&str; 26] = [
    "apiserver.encryption.key_file",
    "apiserver.releases_dir",
    "apiserver.node",
    "apiserver.serves_virtual_ip",
    "apiserver.tokens.key",
    "controller-manager.identity",
    "controller-manager.leader_elect",
    "dns.listen",
    "ingress.role",
    "node-agent.cgroup_root",
    "node-agent.containerd_unit",
    "node-agent.data_dir",
    "node-agent.serving",
    "node-agent.wireguard_dir",
    "proxy.dns_address",
    "proxy.state_dir",
    "proxy.wireguard_dir",
    "scheduler.identity",
    "scheduler.leader_elect",
    "store.accept_data_loss",
    "store.client",
    "store.cluster_id_file",
    "store.initial_cluster",
    "store.initial_cluster_state",
    "store.name",
    "store.peer",
];

/// A key without effect, which the upgrade to 0.2.0 has left in the files of some hosts.
const RETIRED_KEY: &str = "node-agent.images_dir";

/// Returns whether `key` is `parent`, or is below it.
#[must_use]
pub fn is_below(key: &str, parent: &str) -> bool {
    key.strip_prefix(parent).is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
}

/// Returns whether the host's plan sets this dotted key, so that the user may not.
#[must_use]
pub fn is_wiring_key(key: &str) -> bool {
    let is_common_key = key.split_once('.').is_some_and(|(section, rest)| {
        let mut names = CLIENT_KEYS.iter().chain(&SHARED_SECTIONS);
        DAEMON_SECTIONS.contains(&section) && names.any(|name| is_below(rest, name))
    });

    is_common_key || WIRING_KEYS.iter().any(|wiring| is_below(key, wiring))
}

/// Returns whether a daemon's key is a copy of a key of the `[cluster]` section.
#[must_use]
pub fn is_linked_key(key: &str) -> bool {
    LINKS.iter().any(|link| link.daemon_keys.contains(&key))
}

/// Moves linked settings to the `[cluster]` section.
///
/// # Errors
/// If a setting cannot take effect.
pub(super) fn resolve(entries: Vec<Entry>) -> Result<Vec<Entry>, ConfigError> {
    let resolve_one = |mut entry: Entry| {
        let key = entry.key();
        if is_wiring_key(&key) {
            let message = match entry.path.get(1).map_or("", String::as_str) {
                name if SHARED_SECTIONS.contains(&name) => {
                    format!("{key} has no effect, because all daemons share [{name}]. Set it there")
                }
                _ => format!("{key} has no effect, because Ironclad sets it. Remove it"),
            };
            return Err(ConfigError::Entry { origin: entry.source, message });
        }

        if let Some(link) = LINKS.iter().find(|link| link.daemon_keys.contains(&key.as_str())) {
            entry.path = vec!["cluster".to_owned(), link.cluster_key.to_owned()];
        }
        Ok(entry)
    };

    entries.into_iter().filter(|entry| entry.key() != RETIRED_KEY).map(resolve_one).collect()
}

/// Returns the daemons' settings that follow from the `[cluster]` section.
pub(super) fn derived_entries(cluster: &ClusterSection) -> anyhow::Result<Vec<Entry>> {
    let values = toml::Table::try_from(cluster)?;
    let mut derived = Vec::new();

    for link in &LINKS {
        let source = Source::Derived(format!("cluster.{}", link.cluster_key));
        let value = values.get(link.cluster_key).filter(|value| value.as_str() != Some(""));
        for key in link.daemon_keys {
            derived.extend(value.map(|value| Entry::new(key, value.clone(), source.clone())));
        }
    }

    for component in &cluster.disable {
        let source = Source::Derived("cluster.disable".to_owned());
        let switches = switches(*component).into_iter();
        derived.extend(switches.map(|(key, value)| Entry::new(key, value, source.clone())));
    }

    // Without nodes there are no resource metrics.
    if cluster.mode == Mode::ApiOnly {
        let source = Source::Derived("cluster.mode".to_owned());
        derived.push(Entry::new("apiserver.metrics_api", false, source));
    }

    Ok(derived)
}

/// Returns the daemons' defaults under the cluster's recovery profile. Given settings override them.
pub(super) fn profile_entries(cluster: &ClusterSection) -> Vec<Entry> {
    let values: Vec<(&str, toml::Value)> = match cluster.recovery {
        Recovery::Default => Vec::new(),
        Recovery::Fast => vec![
            ("controller-manager.leader_elect_lease_duration_s", 8.into()),
            ("controller-manager.peer_check", true.into()),
            ("node-agent.node_lease_duration_s", 6.into()),
            ("node-agent.report_peers", true.into()),
            ("scheduler.leader_elect_lease_duration_s", 8.into()),
        ],
    };

    let source = Source::Derived("cluster.recovery".to_owned());
    values.into_iter().map(|(key, value)| Entry::new(key, value, source.clone())).collect()
}

/// Returns the daemons' keys and values that turn `component` off.
fn switches(component: Component) -> Vec<(&'static str, toml::Value)> {
    match component {
        // The plan leaves these daemons out.
        Component::Ingress | Component::Dns => Vec::new(),
        Component::Proxy => vec![("proxy.services", false.into())],
        Component::LoadBalancer => vec![
            ("proxy.load_balancer", false.into()),
            ("controller-manager.load_balancer", false.into()),
        ],
        Component::LocalPath => vec![("controller-manager.local_path", "".into())],
        Component::MetricsApi => vec![("apiserver.metrics_api", false.into())],
        Component::NetworkPolicy => vec![("proxy.network_policies", false.into())],
    }
}
