//! The virtual IP of the API (`--api-vip`), which one control-plane host holds at a time.
//!
//! A host whose own API server can read from the store comes first. The address also serves
//! Ingresses, so their verdict decides among such hosts, and among all hosts without a quorum.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::ensure;
use client::Client;
use daemon::{Channel, Context};
use host::address;
use host::settings::ClusterSection;
use ingress_verdict::Verdict;
use k8s_openapi::api::core::v1::Namespace;
use proxy::virtual_ip::{self, Candidacy, Penalty, Purpose};
use tokio::sync::watch;

const PROBE_INTERVAL: Duration = Duration::from_secs(1);
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Number of consecutive failed probes after which a host releases the address. It outlasts a
/// leader election in the store.
const FAILURE_THRESHOLD: u32 = 3;

/// Outweighs any verdict.
const NO_API_PENALTY: Penalty = 16;

/// Checks that the virtual IP is not this host's own address, and warns if it cannot hold it.
///
/// # Errors
/// If the virtual IP is one of this host's interface addresses.
pub fn check(cluster: &ClusterSection) -> anyhow::Result<()> {
    let Some(address) = cluster.api_vip else { return Ok(()) };
    ensure!(
        !address::interface_addresses().contains(&address),
        "the virtual IP {address} is an address of this host. Pass an unused address of the \
         hosts' subnet as --api-vip"
    );

    if !virtual_ip::is_on_link(address) {
        host::warning!(
            "the virtual IP {address} is on none of this host's subnets, so this host \
             cannot hold it."
        );
    }
    Ok(())
}

/// Makes this host a candidate for `address`. `api_server` has the channel to its own API server,
/// once that has started. A failure of the election stops `ctx`.
pub fn start(address: IpAddr, api_server: watch::Receiver<Option<Channel>>, ctx: &Context) {
    let (probe_results, mut has_api) = watch::channel(false);
    ctx.tasks.spawn_loop("API probe", probe(api_server, probe_results));

    let (report_sender, mut reports) = watch::channel(None);
    ctx.tasks.spawn_loop("Ingress verdict", ingress_verdict::follow(report_sender));

    // Shutdown waits for a critical task, so the election can still remove the address.
    let candidacy = watch::Sender::default();
    let election =
        virtual_ip::run(Purpose::Api, candidacy.subscribe(), async { false }, ctx.clone());
    ctx.tasks.spawn_critical("virtual IP", election);

    ctx.tasks.spawn_loop("virtual IP candidacy", async move {
        loop {
            tokio::select! {
                Ok(()) = has_api.changed() => {}
                Ok(()) = reports.changed() => {}
                else => return,
            }

            let verdict = reports.borrow().as_ref().map(|report| report.verdict);
            let penalty = penalty(*has_api.borrow(), verdict);
            candidacy.send_replace(Candidacy::from_iter(penalty.map(|penalty| (address, penalty))));
        }
    });
}

/// Returns `None` if the host serves neither the API nor routes.
fn penalty(has_api: bool, verdict: Option<Verdict>) -> Option<Penalty> {
    if has_api {
        return Some(verdict.unwrap_or(Verdict::Unresponsive) as Penalty);
    }
    verdict.map(|verdict| NO_API_PENALTY + verdict as Penalty)
}

/// Reports whether the API server completes consistent reads.
async fn probe(mut api_server: watch::Receiver<Option<Channel>>, is_serving: watch::Sender<bool>) {
    let channel =
        api_server.wait_for(Option::is_some).await.ok().and_then(|channel| channel.clone());
    let Some(channel) = channel else { return std::future::pending().await };
    let client = Client::new(channel, "ironclad");

    // The host is not a candidate until a probe has succeeded.
    let mut failures = FAILURE_THRESHOLD;
    loop {
        let read = tokio::time::timeout(PROBE_TIMEOUT, client.get::<Namespace>("", "kube-system"));
        failures = if matches!(read.await, Ok(Ok(_))) { 0 } else { failures.saturating_add(1) };

        let eligible = failures < FAILURE_THRESHOLD;
        let has_changed =
            is_serving.send_if_modified(|current| std::mem::replace(current, eligible) != eligible);
        if has_changed {
            tracing::info!(eligible, "this host's candidacy for the virtual IP changed");
        }
        tokio::time::sleep(PROBE_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn api_comes_first_and_routes_keep_the_address_without_it() {
        let best_first = [
            (true, Some(Verdict::Serving)),
            (true, Some(Verdict::CutOff)),
            (true, None),
            (false, Some(Verdict::Serving)),
            (false, Some(Verdict::Unresponsive)),
        ];
        let penalties = best_first.map(|(has_api, verdict)| penalty(has_api, verdict).unwrap());

        assert!(penalties.is_sorted_by(|better, worse| better < worse));
        assert_eq!(penalty(false, None), None);
    }
}
