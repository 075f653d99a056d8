//! Selects the settings that a backup carries to another host.

use daemon::config::entry::{self, Entry, Leaf, Source};

use super::{Layout, Settings, links};

/// The keys whose values describe this host, and would be wrong on its replacement.
const HOST_KEYS: [&str; 9] = [
    "cluster.node_name",
    "cluster.node_ip",
    "cluster.advertise_address",
    "node-agent.node_name",
    "node-agent.node_ip",
    "proxy.node_name",
    "proxy.node_ip",
    "apiserver.advertise",
    "apiserver.store",
];

/// The keys that `ironclad install` writes into the files of separate services, and that a single
/// process derives by itself.
const SERVICE_KEYS: [&str; 6] = [
    "apiserver.listen",
    "node-agent.listen",
    "node-agent.cluster_dns",
    "proxy.dns_port",
    "ingress.http",
    "ingress.https",
];

impl Settings {
    /// Returns the settings that were given in any way and suit another host, as the contents of an
    /// `ironclad.toml` for a single process.
    ///
    /// # Errors
    /// If a value cannot be represented in TOML.
    pub(crate) fn portable(&self) -> anyhow::Result<toml::Table> {
        let is_given = |leaf: &Leaf| {
            let given = self.entries.iter().filter(|e| !matches!(e.source, Source::Derived(_)));
            let mut given =
                given.filter(|e| !e.value.as_table().is_some_and(toml::Table::is_empty));
            given.any(|entry| links::is_below(&leaf.path.join("."), &entry.path.join(".")))
        };

        let source = Source::Derived(String::new());
        let leaves = self.leaves()?.into_iter().filter(is_given);
        let mut entries: Vec<Entry> = leaves
            .map(|Leaf { path, value }| Entry { path, value, source: source.clone() })
            .filter(|entry| self.is_portable(&entry.key()))
            .collect();

        // These may be defaults, but defaults depend on the host.
        let cluster = &self.cluster;
        entries.push(Entry::new("cluster.pod_cidr", cluster.pod_cidr.as_str(), source.clone()));
        entries.push(Entry::new("cluster.service_cidr", cluster.service_cidr.as_str(), source));
        Ok(entry::merge(&entries))
    }

    fn is_portable(&self, key: &str) -> bool {
        let is_any = |keys: &[&str]| keys.iter().any(|parent| links::is_below(key, parent));
        if key == "cluster.api_listen" {
            let address = self.cluster.api_listen.ip();
            return address.is_unspecified() || address.is_loopback();
        }

        !(is_any(&HOST_KEYS)
            || links::is_wiring_key(key)
            || links::is_linked_key(Layout::SingleProcess, key)
            || (self.layout == Layout::SeparateServices && is_any(&SERVICE_KEYS)))
    }
}
