//! The host's resolver settings, which follow `/etc/resolv.conf` as DHCP or a VPN changes it.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::RwLock;
use prometheus_client::metrics::counter::Counter;

use super::machine_info::DnsSettings;

/// How often `resolv.conf` is read. Polling also follows a symbolic link that is replaced.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The current resolver settings of the host. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct HostResolver(Arc<RwLock<DnsSettings>>);

impl From<DnsSettings> for HostResolver {
    fn from(settings: DnsSettings) -> Self {
        Self(Arc::new(RwLock::new(settings)))
    }
}

impl HostResolver {
    /// Returns the settings as last read.
    #[must_use]
    pub fn current(&self) -> DnsSettings {
        self.0.read().clone()
    }

    /// Keeps the settings equal to what `read` returns.
    pub(crate) async fn follow(self, read: impl Fn() -> DnsSettings, registry: daemon::Metrics) {
        let reloads = Counter::<u64>::default();
        let help = "Number of times that a changed resolv.conf gave new pods other DNS settings";
        registry.register("kubelet_resolv_conf_reloads", help, reloads.clone());

        loop {
            tokio::time::sleep(POLL_INTERVAL).await;

            let settings = read();
            if settings != self.current() {
                tracing::info!(
                    nameservers = settings.servers.join(","),
                    search = settings.searches.join(","),
                    "resolv.conf changed, new pods get the new settings"
                );
                *self.0.write() = settings;
                reloads.inc();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn host_resolver_follows_changed_settings() {
        let resolver = HostResolver::default();
        let registry = daemon::Metrics::default();
        let changed = || DnsSettings { servers: vec!["192.0.2.53".into()], ..Default::default() };

        let following = resolver.clone().follow(changed, registry.clone());
        let _ = tokio::time::timeout(POLL_INTERVAL * 3 / 2, following).await;

        assert_eq!(resolver.current(), changed());
        assert!(registry.render().contains("kubelet_resolv_conf_reloads_total 1"));
    }
}
