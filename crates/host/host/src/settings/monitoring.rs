//! The default monitoring ports of daemons that share one process.

use daemon::ListenAddress;

use super::Settings;

/// The port that kubeadm gives to etcd's `--listen-metrics-urls`.
const STORE_METRICS_PORT: u16 = 2381;

impl Settings {
    /// Opens the store's metrics port, as kubeadm does.
    ///
    /// A cluster whose API server listens only on loopback opens no monitoring port unless it is
    /// configured, because a host may run many such clusters.
    pub(super) fn use_monitoring_defaults(&mut self) {
        let is_local_only = self.cluster.api_listen.ip().is_loopback();
        let is_set = |key: &str| self.entries.iter().any(|entry| entry.key() == key);

        if !is_set("store.metrics_listen") {
            self.store.metrics_listen = ListenAddress::loopback(STORE_METRICS_PORT);
        }

        for (key, address) in [
            ("store.metrics_listen", &mut self.store.metrics_listen),
            ("scheduler.metrics_listen", &mut self.scheduler.metrics_listen),
            ("controller-manager.metrics_listen", &mut self.controller_manager.metrics_listen),
            ("proxy.metrics_listen", &mut self.proxy.metrics_listen),
            ("proxy.healthz_listen", &mut self.proxy.healthz_listen),
            ("dns.metrics_listen", &mut self.dns.metrics_listen),
            ("node-agent.healthz_listen", &mut self.node_agent.healthz_listen),
            ("ingress.metrics_listen", &mut self.ingress.metrics_listen),
        ] {
            if is_local_only && !is_set(key) {
                *address = ListenAddress::NONE;
            }
        }
    }
}
