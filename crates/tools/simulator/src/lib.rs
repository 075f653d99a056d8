//! `ironclad simulate nodes`: fake nodes for load and convergence tests, similar to kubemark and
//! KWOK.
//!
//! It registers Nodes, renews their Leases and simulates the lifecycle of their pods. No containers
//! run. It keeps no state, so it can be restarted at any time.

use daemon::outln;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use well_known::labels::FLEET;

use anyhow::{Context as _, ensure};
use apimachinery::quantity::Quantity;
use client::client::{DeleteOptions, Patch, Scope, status_patch};
use client::workqueue::Queue;
use client::{Cache, Client, Error, InformerSpec, Key, Kind};
use daemon::Context;
use futures::{FutureExt as _, StreamExt as _};
use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, Time};
use serde_json::json;
use tokio_util::sync::CancellationToken;

mod local_volumes;
mod pod_lifecycle;

use pod_lifecycle::{PodTransition, SimulationConfig};

const FIELD_MANAGER: &str = "ironclad-fleet";
const LEASE_NAMESPACE: &str = "kube-node-lease";
const LEASE_DURATION_SECONDS: i32 = 40;

/// The ephemeral storage capacity of each node.
const EPHEMERAL_STORAGE: &str = "1Ti";

/// Number of API connections.
const CONNECTIONS: usize = 4;

/// Maximum number of watches on one connection, which leaves it streams for requests.
const WATCHES_PER_CONNECTION: usize = 250;

/// Maximum number of concurrent requests of one kind.
const MAX_CONCURRENT_REQUESTS: usize = 128;

/// Maximum number of concurrent Lease renewals. Real nodes do not wait for each other, so this lets
/// 5,000 nodes keep their schedule while a request takes two seconds.
const MAX_CONCURRENT_RENEWALS: usize = 1024;

/// Maximum number of status updates per batch.
const BATCH_PODS: usize = 200;

/// Maximum number of concurrent batches.
const BATCHES_MAX: usize = 8;
const REPORT_PERIOD: Duration = Duration::from_secs(10);

/// The first simulated pod IP, 10.128.0.0.
const FIRST_POD_IP: u32 = 0x0a80_0000;
const POD_IP_COUNT: u64 = 1 << 23;

/// The settings of a simulation.
#[derive(Debug, Clone)]
pub struct Config {
    /// Number of nodes.
    pub count: usize,
    /// Prefix of the node names, which end in a number.
    pub prefix: String,
    /// CPU capacity of each node.
    pub cpu: String,
    /// Memory capacity of each node.
    pub memory: String,
    /// Maximum number of pods per node.
    pub pods: u32,
    /// Number of zones to spread the nodes over.
    pub zones: usize,
    /// Average time for a pod to start.
    pub start: Duration,
    /// Average time for a deleted pod to terminate.
    pub stop: Duration,
    /// Average run time of a Job's pod.
    pub run: Duration,
    /// Percentage of container runs that fail.
    pub failing: u8,
    /// Lease renewal interval.
    pub renew: Duration,
    /// Random seed for delays and failures.
    pub seed: u64,
    /// Whether each node also watches its own pods, which costs the API server what a real node does.
    pub watches_per_node: bool,
    /// Keep the nodes on exit.
    pub keep: bool,
}

/// Counters for the periodic report.
#[derive(Default)]
struct Counters {
    renewed: AtomicU64,
    failed: AtomicU64,
    statuses_written: AtomicU64,
    deleted: AtomicU64,
}

struct NodeSimulator {
    config: Config,
    clients: Vec<Client>,
    ctx: Context,
    counters: Counters,
    next_ip_offset: AtomicU64,
}

/// Simulates the nodes until the process is interrupted. `connect` opens a connection to the API
/// server, and is called inside the simulator's runtime.
///
/// # Errors
///
/// Fails if `config` is invalid, or if the nodes cannot be registered or removed.
pub fn run(
    config: &Config,
    connect: impl Fn() -> anyhow::Result<daemon::Channel>,
) -> anyhow::Result<()> {
    for quantity in [&config.cpu, &config.memory] {
        let parsed = Quantity::parse(quantity);
        ensure!(
            parsed.is_ok(),
            "invalid quantity {quantity:?}: use a form such as 32, 500m or 128Gi"
        );
    }

    ensure!(config.zones > 0, "--zones must be at least 1");
    ensure!(!config.renew.is_zero(), "--renew must be greater than zero");

    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    let result = runtime.block_on(async {
        let ctx = Context::new(CancellationToken::new());
        let watches = if config.watches_per_node { config.count } else { 0 };
        let connections = watches.div_ceil(WATCHES_PER_CONNECTION).max(CONNECTIONS);
        let clients = (0..connections).map(|_| Ok(Client::new(connect()?, FIELD_MANAGER)));

        let clients = clients.collect::<anyhow::Result<_>>()?;
        let simulator = NodeSimulator::new(config.clone(), clients, ctx.clone());

        let outcome = tokio::select! {
            outcome = simulator.run() => outcome,
            () = daemon::wait_for_shutdown_signal() => Ok(()),
        };
        ctx.shutdown.cancel();

        if !config.keep {
            simulator.delete_nodes().await?;
        }

        outcome
    });

    runtime.shutdown_background();
    result
}

/// Simulates the nodes over an existing `channel` until shutdown. Prints nothing, and keeps the nodes.
///
/// # Errors
///
/// Fails if the nodes cannot be registered.
pub fn start(
    config: Config,
    channel: daemon::Channel,
    ctx: Context,
) -> daemon::DaemonFuture<'static> {
    Box::pin(async move {
        let simulator = NodeSimulator::new(config, vec![Client::new(channel, FIELD_MANAGER)], ctx);
        simulator.register_nodes().await?;
        simulator.ctx.shutdown.run_until_cancelled(simulator.simulate()).await;
        Ok(())
    })
}

impl NodeSimulator {
    fn new(config: Config, clients: Vec<Client>, ctx: Context) -> Self {
        // Offset 0 would be the network address.
        Self {
            config,
            clients,
            ctx,
            counters: Counters::default(),
            next_ip_offset: AtomicU64::new(1),
        }
    }

    async fn run(&self) -> anyhow::Result<()> {
        let start_time = self.ctx.clock.monotonic();
        self.register_nodes().await?;

        let elapsed = self.ctx.clock.monotonic().saturating_sub(start_time);
        outln!("{} nodes registered in {elapsed:.1?}", self.config.count);
        tokio::join!(self.simulate(), self.report_rates());
        Ok(())
    }

    async fn register_nodes(&self) -> anyhow::Result<()> {
        let indexes = futures::stream::iter(0..self.config.count);
        let mut registering =
            indexes.map(|index| self.register(index)).buffer_unordered(MAX_CONCURRENT_REQUESTS);

        while let Some(result) = registering.next().await {
            result.context("cannot register a node")?;
        }

        Ok(())
    }

    /// Does the work of the nodes' agents. Never returns.
    async fn simulate(&self) {
        let volumes = local_volumes::run(self.client(0), |node| self.is_simulated(node), &self.ctx);
        tokio::join!(
            self.renew_leases(),
            self.restore_node_conditions(),
            self.simulate_pods(),
            self.watch_per_node(),
            volumes
        );
    }

    fn client(&self, index: usize) -> &Client {
        &self.clients[index % self.clients.len()]
    }

    fn name(&self, index: usize) -> String {
        format!("{}{index}", self.config.prefix)
    }

    /// Returns the prefix as a valid label value.
    fn label(&self) -> &str {
        self.config.prefix.trim_matches(|c: char| !c.is_ascii_alphanumeric())
    }

    fn is_on_simulated_node(&self, pod: &Pod) -> bool {
        let node = pod.spec.as_ref().and_then(|s| s.node_name.as_deref()).unwrap_or_default();
        self.is_simulated(node)
    }

    fn is_simulated(&self, node: &str) -> bool {
        self.index_of(node).is_some()
    }

    /// Returns the number of a node, or `None` if it is not part of this simulation.
    fn index_of(&self, node: &str) -> Option<usize> {
        let index = node.strip_prefix(self.config.prefix.as_str())?.parse().ok()?;
        (index < self.config.count).then_some(index)
    }

    async fn register(&self, index: usize) -> Result<(), Error> {
        let client = self.client(index);
        let now = self.ctx.clock.now();
        let node = match client.create::<Node>(&self.node(index, now)).await {
            Err(error) if error.is_already_exists() => {
                client.get::<Node>("", &self.name(index)).await?
            }
            other => other?,
        };

        match client.create::<Lease>(&self.lease(index, &node, now)).await {
            Err(error) if !error.is_already_exists() => Err(error),
            _ => Ok(()),
        }
    }

    fn node(&self, index: usize, now: Timestamp) -> Node {
        let name = self.name(index);
        let resources = json!({"cpu": self.config.cpu, "memory": self.config.memory,
            "ephemeral-storage": EPHEMERAL_STORAGE, "pods": self.config.pods.to_string()});
        let condition = |kind: &str, is_true: bool, reason: &str| {
            json!({"type": kind, "status": if is_true { "True" } else { "False" }, "reason": reason,
                "message": "The node is simulated.",
                "lastHeartbeatTime": Time(now), "lastTransitionTime": Time(now)})
        };

        let node = json!({
            "metadata": {"name": name, "labels": {
                FLEET: self.label(),
                "kubernetes.io/hostname": name,
                "kubernetes.io/os": "linux",
                "kubernetes.io/arch": "amd64",
                "topology.kubernetes.io/zone": format!("zone-{}", index % self.config.zones),
            }},
            "status": {
                "capacity": resources,
                "allocatable": resources,
                "addresses": [{"type": "Hostname", "address": name}],
                "declaredFeatures": apimachinery::node_features::DECLARED_FEATURES,
                "nodeInfo": {"architecture": "amd64", "operatingSystem": "linux", "bootID": "", "machineID": "",
                    "systemUUID": "", "kernelVersion": "simulated", "osImage": "simulated",
                    "containerRuntimeVersion": "simulated://1",
                    "kubeletVersion": daemon::version::GIT_VERSION, "kubeProxyVersion": ""},
                "conditions": [
                    condition("MemoryPressure", false, "KubeletHasSufficientMemory"),
                    condition("DiskPressure", false, "KubeletHasNoDiskPressure"),
                    condition("PIDPressure", false, "KubeletHasSufficientPID"),
                    condition("Ready", true, "KubeletReady"),
                ],
            },
        });

        client::json::from_value(node).expect("the Node literal is valid")
    }

    fn lease(&self, index: usize, node: &Node, now: Timestamp) -> Lease {
        let name = self.name(index);
        let lease = json!({
            "metadata": {"name": name, "namespace": LEASE_NAMESPACE, "ownerReferences": [
                {"apiVersion": "v1", "kind": "Node", "name": name, "uid": node.metadata.uid.clone().unwrap_or_default()}
            ]},
            "spec": {"holderIdentity": name, "leaseDurationSeconds": LEASE_DURATION_SECONDS, "renewTime": MicroTime(now)},
        });
        client::json::from_value(lease).expect("the Lease literal is valid")
    }

    /// Renews every Lease once per period, spread evenly over the period.
    async fn renew_leases(&self) {
        let period = self.config.renew;
        let start_time = self.ctx.clock.monotonic();

        // Each renewal has its own timer. With a single one, a busy host would start only one renewal
        // per wakeup, and fall further and further behind.
        let indexes = (0..self.config.count).cycle().zip(0_u64..);
        let renewals = futures::stream::iter(indexes).map(|(index, nth)| async move {
            let due = start_time + period.mul_f64(nth as f64 / self.config.count as f64);
            tokio::time::sleep(due.saturating_sub(self.ctx.clock.monotonic())).await;

            let now = MicroTime(self.ctx.clock.now());
            let patch = Patch::Merge(json!({"spec": {"renewTime": now}}));
            let name = self.name(index);
            let result = self.client(index).patch::<Lease>(LEASE_NAMESPACE, &name, patch).await;
            self.record_result(&self.counters.renewed, 1, result.map(drop));
        });

        let concurrency = self.config.count.clamp(1, MAX_CONCURRENT_RENEWALS);
        renewals.buffer_unordered(concurrency).for_each(|()| async {}).await;
    }

    /// Reports nodes as Ready again after the control plane has marked them as unreachable, as a
    /// node agent does.
    async fn restore_node_conditions(&self) {
        let nodes = InformerSpec::<Node>::compact()
            .labels(&format!("{FLEET}={}", self.label()))
            .project(&["status.conditions"])
            .index("unreachable", index_unreachable_nodes);
        let cache = Cache::builder(self.clients[0].clone()).kind(nodes).start(&self.ctx);

        loop {
            tokio::time::sleep(self.config.renew).await;

            let names = cache.index_values::<Node>("unreachable");
            let indexes: Vec<usize> = names.iter().filter_map(|name| self.index_of(name)).collect();
            futures::stream::iter(indexes)
                .for_each_concurrent(MAX_CONCURRENT_REQUESTS, |index| self.report_ready(index))
                .await;
        }
    }

    async fn report_ready(&self, index: usize) {
        let status = self.node(index, self.ctx.clock.now()).status.unwrap_or_default();
        let patch = Patch::Strategic(json!({"status": {"conditions": status.conditions}}));

        let result = self.client(index).patch_status::<Node>("", &self.name(index), patch).await;
        self.record_result(&self.counters.statuses_written, 1, result.map(drop));
    }

    fn record_result(&self, counter: &AtomicU64, count: u64, result: Result<(), Error>) {
        match result {
            Ok(()) => counter.fetch_add(count, Ordering::Relaxed),
            Err(error) => {
                tracing::debug!(%error, "request for a simulated node failed");
                self.counters.failed.fetch_add(1, Ordering::Relaxed)
            }
        };
    }

    /// Receives each node's pods as its agent would. One shared informer still drives the simulation.
    async fn watch_per_node(&self) {
        if !self.config.watches_per_node {
            return;
        }

        let watch = |index: usize| async move {
            let scope =
                Scope { fields: format!("spec.nodeName={}", self.name(index)), ..Scope::default() };
            loop {
                match self.client(index).watch_raw(&Kind::of::<Pod>(), &scope, 0).await {
                    Ok(mut events) => while let Ok(Some(_)) = events.message().await {},
                    Err(error) => self.record_result(&self.counters.failed, 0, Err(error)),
                }
                tokio::time::sleep(self.config.renew).await;
            }
        };
        futures::stream::iter(0..self.config.count).for_each_concurrent(None, watch).await;
    }

    /// Simulates the pods that are bound to the simulated nodes.
    async fn simulate_pods(&self) {
        let projected_fields = [
            "metadata.annotations",
            "metadata.deletionTimestamp",
            "metadata.finalizers",
            "metadata.generation",
            "spec.initContainers",
            "spec.nodeName",
            "spec.restartPolicy",
            "spec.containers",
            "status",
        ];

        let bound =
            InformerSpec::<Pod>::compact().fields("spec.nodeName!=").project(&projected_fields);
        let cache = Cache::builder(self.clients[0].clone()).kind::<Pod>(bound).start(&self.ctx);
        let queue = Queue::<Key>::new(self.ctx.clock.clone());

        let config = SimulationConfig {
            seed: self.config.seed,
            start: self.config.start,
            stop: self.config.stop,
            run: self.config.run,
            failing_percent: self.config.failing,
        };

        let sender = queue.clone();
        cache.on_change::<Pod>(move |change| {
            let transition = |pod: &Pod| next_bound_transition(pod, config);
            let new = change.new_as::<Pod>().and_then(transition);
            if let Some((new_transition, delay)) = new
                && change.old_as::<Pod>().and_then(transition).map(|(s, _)| s)
                    != Some(new_transition)
            {
                sender.add_after(change.key.clone(), delay);
            }
        });

        cache.wait_for_sync().await;
        for key in cache.keys("Pod") {
            queue.add(key);
        }

        let batches = futures::stream::unfold((), |()| async {
            let mut batch = vec![queue.next().await];
            while batch.len() < BATCH_PODS
                && let Some(key) = queue.next().now_or_never()
            {
                batch.push(key);
            }

            Some((batch, ()))
        });

        let processed =
            batches.boxed().map(|batch| self.process_batch(&cache, &queue, config, batch));
        processed.buffer_unordered(BATCHES_MAX).for_each(|()| async {}).await;
    }

    async fn process_batch(
        &self,
        cache: &Cache,
        queue: &Queue<Key>,
        config: SimulationConfig,
        batch: Vec<Key>,
    ) {
        let now = self.ctx.clock.now();
        let mut patches = Vec::new();
        let mut to_delete: Vec<(Key, String)> = Vec::new();

        for key in &batch {
            let Some(pod) =
                cache.get_by_key::<Pod>(key).filter(|pod| self.is_on_simulated_node(pod))
            else {
                continue;
            };

            let Some((transition, _)) = next_bound_transition(&pod, config) else { continue };
            let uid = pod.metadata.uid.clone().unwrap_or_default();
            match pod_lifecycle::status_patch(&pod, transition, &self.next_pod_ip(), now) {
                Some(patch) => {
                    let patch = status_patch(&Kind::of::<Pod>(), key, &uid, "", &patch);
                    patches.push((key.clone(), patch));
                }
                None => to_delete.push((key.clone(), uid)),
            }
        }

        let retry = |key: &Key, error: &Error| {
            if !error.is_not_found() && !error.is_conflict() {
                queue.retry(key);
            }
        };

        let (keys, patches): (Vec<Key>, Vec<_>) = patches.into_iter().unzip();
        let updates = async {
            if patches.is_empty() {
                return;
            }

            let results = match self.client(keys.len()).update_status(patches).await {
                Ok(results) => results,
                Err(error) => {
                    keys.iter().for_each(|key| retry(key, &error));
                    return self.record_result(&self.counters.statuses_written, 0, Err(error));
                }
            };

            for (key, result) in keys.iter().zip(results) {
                if let Err(error) = &result {
                    retry(key, error);
                }
                self.record_result(&self.counters.statuses_written, 1, result.map(drop));
            }
        };

        let deletions = futures::stream::iter(to_delete.into_iter().enumerate());
        let deletions = deletions.map(|(index, (key, uid))| async move {
            let options =
                DeleteOptions { uid, grace_period_seconds: Some(0), ..DeleteOptions::default() };
            let result = self.client(index).delete::<Pod>(&key.namespace, &key.name, options).await;

            if let Err(error) = &result {
                retry(&key, error);
            }

            self.record_result(&self.counters.deleted, 1, result);
        });

        let deletions = deletions
            .buffer_unordered(MAX_CONCURRENT_REQUESTS / BATCHES_MAX)
            .for_each(|()| async {});
        tokio::join!(updates, deletions);
        batch.iter().for_each(|key| queue.done(key));
    }

    fn next_pod_ip(&self) -> String {
        let offset = self.next_ip_offset.fetch_add(1, Ordering::Relaxed) % POD_IP_COUNT;
        let offset = u32::try_from(offset).expect("the offset is less than the address count");
        std::net::Ipv4Addr::from(FIRST_POD_IP + offset).to_string()
    }

    /// Prints request rates periodically.
    async fn report_rates(&self) {
        let mut previous_totals = BTreeMap::new();
        loop {
            tokio::time::sleep(REPORT_PERIOD).await;
            let rows = [
                ("leases renewed", &self.counters.renewed),
                ("statuses written", &self.counters.statuses_written),
                ("pods deleted", &self.counters.deleted),
                ("requests failed", &self.counters.failed),
            ];

            let rates = rows.map(|(name, counter)| {
                let total = counter.load(Ordering::Relaxed);
                let delta = total - previous_totals.insert(name, total).unwrap_or(0);
                format!("{name} {:.0}/s", delta as f64 / REPORT_PERIOD.as_secs_f64())
            });
            outln!("{}", rates.join("  "));
        }
    }

    /// Deletes the simulated nodes. PodGC then deletes their pods.
    async fn delete_nodes(&self) -> anyhow::Result<()> {
        let scope = Scope { labels: format!("{FLEET}={}", self.label()), ..Scope::default() };
        let removed = self.clients[0].delete_collection_raw(&Kind::of::<Node>(), &scope).await;
        outln!("{} nodes removed", removed.context("cannot remove the nodes")?);
        Ok(())
    }
}

/// Index function: the name of a node that has missed its heartbeats.
fn index_unreachable_nodes(node: &Node) -> Vec<String> {
    let mut conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let is_unreachable =
        conditions.any(|condition| condition.reason.as_deref() == Some("NodeStatusUnknown"));

    Vec::from_iter(node.metadata.name.clone().filter(|_| is_unreachable))
}

/// Returns the pod's next transition, or `None` if it is not bound to a node.
fn next_bound_transition(pod: &Pod, config: SimulationConfig) -> Option<(PodTransition, Duration)> {
    pod.spec.as_ref()?.node_name.as_ref()?;
    pod_lifecycle::next_transition(pod, config)
}
