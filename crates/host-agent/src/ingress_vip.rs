//! The floating address of the Ingresses, which the host that can serve them best holds.
//!
//! The local Ingress controller names the address and gives the verdict, so no API server is needed.

use collect_btree::CollectBTree as _;
use daemon::Context;
use host::settings::{ClusterSection, Component};
use ingress_verdict::Report;
use proxy::virtual_ip::{self, Candidacy, Penalty, Purpose};
use tokio::sync::watch;

use crate::config::Config;

/// Returns whether this host may have to hold such an address.
#[must_use]
pub fn is_needed(config: &Config) -> bool {
    config.host.has_node
        && config.cluster.is_enabled(Component::Ingress)
        && !config.cluster.load_balancer_pools.is_empty()
}

/// Makes this host a candidate while it serves routes. A failure of the election stops `ctx`.
/// At shutdown, `keeps_serving` tells whether the Ingress controller outlives this process.
pub fn start(
    cluster: ClusterSection,
    keeps_serving: impl Future<Output = bool> + Send + 'static,
    ctx: &Context,
) {
    let (report_sender, mut reports) = watch::channel(None);
    ctx.tasks.spawn_loop("Ingress verdict", ingress_verdict::follow(report_sender));

    let candidacies = watch::Sender::default();
    let election =
        virtual_ip::run(Purpose::Ingress, candidacies.subscribe(), keeps_serving, ctx.clone());
    ctx.tasks.spawn_critical("Ingress address", election);

    ctx.tasks.spawn_loop("Ingress address candidacy", async move {
        while reports.changed().await.is_ok() {
            let current = reports.borrow().as_ref().map(|report| candidacy(report, &cluster));
            candidacies.send_replace(current.unwrap_or_default());
        }
    });
}

/// The controller faces the internet, so it cannot make this host take an address outside the pools.
fn candidacy(report: &Report, cluster: &ClusterSection) -> Candidacy {
    let allowed = report.pool_addresses.iter().filter(|address| cluster.is_pool_address(**address));
    allowed.map(|address| (*address, report.verdict as Penalty)).collect_map()
}

#[cfg(test)]
mod tests {
    use ingress_verdict::Verdict;

    use super::*;

    #[test]
    fn host_is_a_candidate_only_for_pool_addresses() {
        let load_balancer_pools = vec!["192.0.2.64/27".to_owned()];
        let cluster = ClusterSection { load_balancer_pools, ..ClusterSection::default() };
        let [router, pooled] = ["192.0.2.1", "192.0.2.65"].map(|ip| ip.parse().unwrap());

        let report = Report { verdict: Verdict::Isolated, pool_addresses: [router, pooled].into() };
        assert_eq!(candidacy(&report, &cluster), [(pooled, 1)].into());
    }
}
