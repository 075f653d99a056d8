//! Selects the settings that a backup carries to another host.

use daemon::config::entry::{self, Entry, Source};

use super::Settings;

/// The keys whose values describe this host, and would be wrong on its replacement.
const HOST_KEYS: [&str; 5] = [
    "cluster.node_name",
    "cluster.node_ip",
    "cluster.advertise_address",
    "apiserver.store",
    "store.data_dir",
];

impl Settings {
    /// Returns the settings that were given in any way and suit another host, in the format of
    /// `ironclad.toml`. Values from flags and the environment remain text.
    ///
    /// # Errors
    /// If they cannot be merged, which validated settings rule out.
    pub fn portable(&self) -> anyhow::Result<toml::Table> {
        let given = self.entries.iter().filter(|e| !matches!(e.source, Source::Derived(_)));
        let mut entries: Vec<Entry> = given.filter(|e| self.is_portable(e)).cloned().collect();

        // These may be defaults, but defaults depend on the host.
        for (key, cidrs) in [
            ("cluster.pod_cidr", &self.cluster.pod_cidr),
            ("cluster.service_cidr", &self.cluster.service_cidr),
        ] {
            entries.push(Entry::new(key, cidrs.to_string(), Source::Derived(String::new())));
        }
        Ok(entry::merge(&entries)?)
    }

    fn is_portable(&self, entry: &Entry) -> bool {
        let key = entry.key();
        if key == "cluster.api_listen" {
            let address = self.cluster.api_listen.ip();
            return address.is_unspecified() || address.is_loopback();
        }

        !HOST_KEYS.iter().any(|parent| super::links::is_below(&key, parent))
    }
}
