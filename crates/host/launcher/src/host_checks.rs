//! The slower checks that the host agent reports in its Host: disks, certificates and the network.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use change_history::{History, HistoryError};
use client::Client;
use client::client::Scope;
use collect_btree::CollectBTree as _;
use daemon::{Channel, Clock, Context};
use host::cluster_summary::NodeSummary;
use host::data_dir::DataDir;
use host_agent::{CheckResults, Checker};
use k8s_openapi::api::core::v1::Node;
use kinds::host::{
    CERTIFICATES_VALID, DISK_RESPONSIVE, DISK_SPACE_AVAILABLE, HISTORY_RECORDED, OBJECTS_READABLE,
    SERVICES_REACHABLE,
};
use well_known::labels::FLEET;
use wire::apiserver::ListChangesRequest;

mod disk_space;
mod largest_volume;
mod sync_latency;

use crate::plan::HostPlan;
use crate::status::{POD_NETWORK_PEERS_MAX, request_livez, undecodable_values};
use disk_space::{DiskHistory, Usage};
use largest_volume::LargestVolume;
use sync_latency::SyncLatency;

/// The limit for each check that needs the API server. The others must go on without it.
const API_TIMEOUT: Duration = Duration::from_secs(10);

/// The tries to reach the `kubernetes` Service, because some of its endpoints may be down.
const SERVICE_ATTEMPTS: usize = 4;

pub(crate) struct HostChecker {
    data_dir: DataDir,
    directories: Vec<PathBuf>,
    /// By device number.
    disks: BTreeMap<u64, DiskHistory>,
    /// Of the store's disk, or else of the data directory's.
    sync_latency: SyncLatency,
    /// `None` without a node.
    largest_volume: Option<LargestVolume>,
    /// `None` on a worker.
    own_api_server: Option<Channel>,
    /// The address of the `kubernetes` Service, if the proxy leads there.
    api_service: Option<std::net::SocketAddr>,
    /// This host's Node, if its pod network can be tested.
    pinging_node: Option<String>,
    clock: Clock,
}

impl HostChecker {
    /// Without a `plan`, only the data directory is checked.
    pub(crate) fn new(
        data_dir: &DataDir,
        plan: Option<&HostPlan>,
        own_api_server: Option<Channel>,
        ctx: &Context,
    ) -> Self {
        let store_dir = plan.and_then(|plan| plan.settings.store_dir()).filter(|dir| dir.exists());
        let mut directories = vec![data_dir.dir().to_owned()];
        directories.extend(plan.and_then(|plan| plan.settings.store_dir()));
        if let Some(agent) = plan.and_then(|plan| plan.node_agent.as_ref()) {
            directories.extend([agent.data_dir.clone(), agent.local_path.clone()]);
        }

        let node = plan.and_then(HostPlan::node_probes);
        let has_pings = plan
            .and_then(|plan| plan.proxy.as_ref())
            .is_some_and(|proxy| proxy.pod_routes && proxy.ping_nodes);
        let is_api_public =
            plan.is_some_and(|plan| !plan.settings.cluster.api_listen.ip().is_loopback());
        Self {
            data_dir: data_dir.clone(),
            directories,
            disks: BTreeMap::new(),
            sync_latency: SyncLatency::start(
                store_dir.unwrap_or_else(|| data_dir.dir().to_owned()),
                ctx,
            ),
            largest_volume: plan
                .and_then(|plan| plan.node_agent.as_ref())
                .map(|agent| LargestVolume::new(agent.local_path.clone())),
            own_api_server,
            api_service: if is_api_public {
                node.as_ref().and_then(|node| node.api_service)
            } else {
                None
            },
            pinging_node: if has_pings { node.map(|node| node.name) } else { None },
            clock: Clock::system(),
        }
    }

    async fn disk_shortage(&mut self) -> Option<String> {
        let directories = self.directories.clone();
        let time = self.clock.monotonic();
        let measure = move || {
            let measured = directories.into_iter().rev().filter_map(|path| {
                Some((path.metadata().ok()?.dev(), (disk_usage(&path, time)?, path)))
            });
            measured.collect_map()
        };

        let mut shortages = Vec::new();
        for (device, (usage, path)) in tokio::task::spawn_blocking(measure).await.ok()? {
            let volumes = self.largest_volume.as_mut().filter(|own| own.is_on(device));
            let Some(shortage) = self.disks.entry(device).or_default().observe(usage) else {
                volumes.into_iter().for_each(LargestVolume::forget);
                continue;
            };
            shortages.push(format!("the disk of {} {shortage}", path.display()));

            if let Some(volumes) = volumes {
                shortages.extend(volumes.describe(time).await);
            }
        }
        (!shortages.is_empty()).then(|| shortages.join("; "))
    }

    /// Finds a certificate in the last tenth of its life. Renewal is due after seven tenths.
    fn overdue_certificate(&self) -> Option<String> {
        let now = self.clock.now().as_second();
        let entries = [self.data_dir.pki(), self.data_dir.store_pki()]
            .into_iter()
            .flat_map(std::fs::read_dir)
            .flatten()
            .flatten();
        let mut files = entries
            .map(|entry| entry.path())
            .filter(|path| path.extension().is_some_and(|extension| extension == "crt"));

        files.find_map(|path| {
            let usable = auth::cert_dir::usable_period(&std::fs::read_to_string(&path).ok()?)?;
            let tenth = (usable.end - usable.start) / 7;
            let expiry = apimachinery::time::human_duration((usable.end + 3 * tenth - now).max(0));
            (now > usable.end + 2 * tenth)
                .then(|| format!("{} expires in {expiry}", path.display()))
        })
    }

    async fn unreachable_nodes(&self, api_server: Channel) -> Option<Vec<String>> {
        let name = self.pinging_node.as_ref()?;
        let projection =
            ["spec.podCIDR", "spec.podCIDRs", "status.conditions"].map(String::from).into();
        let scope = Scope { labels: format!("!{FLEET}"), projection, ..Scope::default() };
        let (nodes, _) = Client::new(api_server, "ironclad").list::<Node>(&scope).await.ok()?;

        let ready = nodes.iter().filter(|node| NodeSummary::from(*node).ready);
        let (local, mut peers): (Vec<_>, Vec<_>) =
            ready.partition(|node| node.metadata.name.as_ref() == Some(name));
        peers.truncate(POD_NETWORK_PEERS_MAX);
        if peers.is_empty() {
            return None;
        }
        proxy::pod_network::unreachable_nodes(local.first()?, &peers).await.ok().map(Vec::from_iter)
    }
}

fn disk_usage(path: &Path, time: Duration) -> Option<Usage> {
    let stats = nix::sys::statvfs::statvfs(path).ok()?;
    Some(Usage {
        time,
        available_bytes: stats.blocks_available() * stats.fragment_size(),
        total_bytes: stats.blocks() * stats.fragment_size(),
        free_inodes_percent: (stats.files_available() * 100).checked_div(stats.files()),
    })
}

async fn service_failure(address: std::net::SocketAddr) -> Option<String> {
    let mut failure = None;
    for _ in 0..SERVICE_ATTEMPTS {
        let error = request_livez(address).await.err()?;
        failure = Some(format!("{address}: {}", host::connection::connection_failure(&error)));
    }
    failure
}

impl Checker for HostChecker {
    async fn check(&mut self) -> CheckResults {
        let mut results = CheckResults::default();
        results.failures.insert(DISK_SPACE_AVAILABLE, self.disk_shortage().await);
        results.failures.insert(DISK_RESPONSIVE, self.sync_latency.failure(self.clock.monotonic()));
        results.failures.insert(CERTIFICATES_VALID, self.overdue_certificate());
        if let Some(address) = self.api_service {
            results.failures.insert(SERVICES_REACHABLE, service_failure(address).await);
        }

        let Some(api_server) = self.own_api_server.clone() else { return results };
        let pings = tokio::time::timeout(API_TIMEOUT, self.unreachable_nodes(api_server.clone()));
        results.unreachable_nodes = pings.await.ok().flatten().unwrap_or_default();

        let request =
            ListChangesRequest { limit: 1, automatic: true, ..ListChangesRequest::default() };
        let history =
            match tokio::time::timeout(API_TIMEOUT, History::new(api_server).list(request)).await {
                Ok(Ok(_)) => Some(None),
                Ok(Err(HistoryError::Broken(cause))) => Some(Some(cause)),
                _ => None,
            };
        results.failures.extend(history.map(|failure| (HISTORY_RECORDED, failure)));

        // No response is not a success, so this condition exists only while it is false.
        if let Some(values) = undecodable_values(&self.data_dir).await {
            results.failures.insert(OBJECTS_READABLE, Some(values));
        }
        results
    }
}
