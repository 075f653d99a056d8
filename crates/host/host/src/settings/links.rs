//! Keeps the daemons' settings consistent with the `[cluster]` section.
//!
//! Some values must be the same in several daemons, such as the cluster domain. Such a value may be
//! given under any of its keys. It is moved to the `[cluster]` section, and copied from there to
//! every daemon.

use daemon::config::ConfigError;
use daemon::config::entry::{Entry, Source};

use super::{CONFIG_FILE, ClusterConfig, Component, DAEMON_SECTIONS, Layout, Mode};

/// A key of the `[cluster]` section, and the daemons' keys that mean the same.
struct Link {
    cluster_key: &'static str,
    daemon_keys: &'static [&'static str],
}

/// The values that are the same on every host.
const CLUSTER_LINKS: [Link; 4] = [
    Link {
        cluster_key: "pod_cidr",
        daemon_keys: &["controller-manager.pod_cidr", "proxy.pod_cidr"],
    },
    Link {
        cluster_key: "service_cidr",
        daemon_keys: &["apiserver.service_cidr", "proxy.service_cidr"],
    },
    Link {
        cluster_key: "cluster_domain",
        daemon_keys: &["dns.domain", "node-agent.cluster_domain"],
    },
    Link {
        cluster_key: "load_balancer_pools",
        daemon_keys: &["controller-manager.load_balancer_pools"],
    },
];

/// The values that describe one host. Separate services get them from their environment file.
const HOST_LINKS: [Link; 5] = [
    Link { cluster_key: "node_name", daemon_keys: &["node-agent.node_name", "proxy.node_name"] },
    Link { cluster_key: "node_ip", daemon_keys: &["node-agent.node_ip", "proxy.node_ip"] },
    Link { cluster_key: "advertise_address", daemon_keys: &["apiserver.advertise"] },
    Link { cluster_key: "api_listen", daemon_keys: &["apiserver.listen"] },
    Link { cluster_key: "store_endpoints", daemon_keys: &["apiserver.store.endpoints"] },
];

/// The keys that have no meaning for any daemon inside a single process.
const PROCESS_KEYS: [&str; 6] = ["server", "tls", "log", "health", "tls_policy", "connections"];

/// The further keys with which a single process connects its daemons.
const WIRING_KEYS: [&str; 21] = [
    "apiserver.encryption.key_file",
    "apiserver.node",
    "apiserver.tokens.key",
    "controller-manager.identity",
    "controller-manager.leader_elect",
    "controller-manager.signing",
    "dns.listen",
    "node-agent.cgroup_root",
    "node-agent.data_dir",
    "node-agent.serving",
    "proxy.dns_address",
    "scheduler.identity",
    "scheduler.leader_elect",
    "store.accept_data_loss",
    "store.client",
    "store.cluster_id_file",
    "store.data_dir",
    "store.initial_cluster",
    "store.initial_cluster_state",
    "store.name",
    "store.peer",
];

/// The keys that only a single process supports.
const SINGLE_PROCESS_KEYS: [&str; 5] = [
    "cluster.mode",
    "cluster.api_vip",
    "cluster.api_listen",
    "cluster.store_endpoints",
    "health.listen",
];

fn links(layout: Layout) -> impl Iterator<Item = &'static Link> {
    let host_links = HOST_LINKS.iter().filter(move |_| layout == Layout::SingleProcess);
    CLUSTER_LINKS.iter().chain(host_links)
}

/// Returns whether `key` is `parent`, or is below it.
pub(super) fn is_below(key: &str, parent: &str) -> bool {
    key.strip_prefix(parent).is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
}

/// Returns whether a single process sets this key by itself.
pub(super) fn is_wiring_key(key: &str) -> bool {
    let is_process_key = key.split_once('.').is_some_and(|(section, rest)| {
        DAEMON_SECTIONS.contains(&section) && PROCESS_KEYS.iter().any(|name| is_below(rest, name))
    });

    is_process_key || WIRING_KEYS.iter().any(|wiring| is_below(key, wiring))
}

/// Returns whether a daemon's key is a copy of a key of the `[cluster]` section.
pub(super) fn is_linked_key(layout: Layout, key: &str) -> bool {
    links(layout).any(|link| link.daemon_keys.contains(&key))
}

/// Moves linked settings to the `[cluster]` section, and removes those that cannot take effect.
///
/// # Errors
/// If a setting cannot take effect. In a daemon's own file or environment, which earlier releases
/// also ignored, that is only a warning.
pub(super) fn resolve(
    layout: Layout,
    entries: Vec<Entry>,
    warnings: &mut Vec<String>,
) -> Result<Vec<Entry>, ConfigError> {
    let mut resolved = Vec::new();

    for mut entry in entries {
        let key = entry.key();
        if let Some(link) = links(layout).find(|link| link.daemon_keys.contains(&key.as_str())) {
            entry.path = vec!["cluster".to_owned(), link.cluster_key.to_owned()];
        }

        // A host may join a cluster that has a virtual IP, although it cannot hold it.
        let is_given = !matches!(entry.source, Source::Recorded(_));
        let message = match layout {
            Layout::SingleProcess if is_wiring_key(&key) => match entry.path[1].as_str() {
                name @ ("log" | "health" | "tls_policy" | "connections") => {
                    format!("{key} has no effect when the daemons share one process. Use [{name}]")
                }
                _ => format!("{key} has no effect, because Ironclad sets it for a single process"),
            },
            Layout::SeparateServices if SINGLE_PROCESS_KEYS.contains(&key.as_str()) && is_given => {
                format!(
                    "{key} is not supported with one service per daemon. Install with --one-process"
                )
            }
            _ => {
                resolved.push(entry);
                continue;
            }
        };

        if layout == Layout::SeparateServices || !is_daemon_source(&entry) {
            return Err(ConfigError::Entry { origin: entry.source, message });
        }
        warnings.push(format!("{}: {message}", entry.source));
    }

    Ok(resolved)
}

/// Returns whether an entry comes from a daemon's own file or from the environment.
fn is_daemon_source(entry: &Entry) -> bool {
    match &entry.source {
        Source::File { path, .. } => {
            !path.ends_with(CONFIG_FILE) && path.ends_with(format!("{}.toml", entry.path[0]))
        }
        Source::Environment(_) => true,
        _ => false,
    }
}

/// Returns the daemons' settings that follow from the `[cluster]` and `[log]` sections.
pub(super) fn derived_entries(
    layout: Layout,
    cluster: &ClusterConfig,
    entries: &[Entry],
) -> anyhow::Result<Vec<Entry>> {
    let values = toml::Table::try_from(cluster)?;
    let mut derived = Vec::new();

    for link in links(layout) {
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

    if layout == Layout::SeparateServices {
        derived.extend(service_process_entries(entries));
    }

    Ok(derived)
}

/// Returns the daemons' keys and values that turn `component` off. The Ingress controller and the
/// DNS server are also not started.
fn switches(component: Component) -> Vec<(&'static str, toml::Value)> {
    match component {
        Component::Ingress => Vec::new(),
        Component::Dns => vec![("proxy.dns_address", "".into())],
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

/// Copies `[log]`, `[tls_policy]` and `[connections]` to each service that does not set the same
/// key itself.
fn service_process_entries(entries: &[Entry]) -> Vec<Entry> {
    let mut copies = Vec::new();

    let is_copied = |entry: &&Entry| {
        ["log", "tls_policy", "connections"].iter().any(|section| entry.within(section).is_some())
    };
    for entry in entries.iter().filter(is_copied) {
        for section in DAEMON_SECTIONS {
            let source = Source::Derived(entry.key());
            let copy = Entry { source, ..entry.clone() }.in_section(section);
            if !entries.iter().any(|own| own.path == copy.path) {
                copies.push(copy);
            }
        }
    }

    copies
}
