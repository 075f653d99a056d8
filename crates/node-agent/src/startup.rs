//! Starts the agent: connects to the runtime, creates the components and spawns their tasks.
//!
//! Upstream: `NewMainKubelet` and `Kubelet.Run`.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use client::{Cache, Client, EventType, InformerSpec, Key, Recorder};
use daemon::metrics::{track_certificates, track_filesystem};
use daemon::net::health_endpoints::{health_response, not_found};
use daemon::net::optional_listener::OptionalListener;
use daemon::{Channel, Context};
use k8s_openapi::api::core::v1::{Node, Pod, Service};
use parking_lot::Mutex;
use tokio::sync::watch;
use tunnel::agent::TunnelHealth;

use crate::allocation::AllocationManager;
use crate::cm::pod_cgroups::PodCgroupManager;
use crate::cm::pod_resources::PodResourcesService;
use crate::cm::{device_manager, dra, state};
use crate::config::Config;
use crate::eviction::EvictionManager;
use crate::host::cni::CniProvider;
use crate::host::machine_info::{DnsSettings, MachineInfo};
use crate::host::{cgroup, cni};
use crate::images::credential_providers::CredentialProvider;
use crate::images::{builtin, content, gc, puller, unpack};
use crate::logs::deleted_pods::{DeletedPodLogs, RetentionPolicy};
use crate::logs::rotation;
use crate::node_status::{NodeSettings, NodeStatusUpdater, build_node_info};
use crate::pod::eviction::EvictionSignal;
use crate::pod::node_info::NodeInfo;
use crate::pod_workers::WorkerDependencies;
use crate::pod_workers::dispatcher::PodDispatcher;
use crate::pod_workers::namespace_holds::NamespaceHolds;
use crate::pod_workers::registry::WorkerRegistry;
use crate::pod_workers::start::StarterDependencies;
use crate::pod_workers::start_limiter::StartLimiter;
use crate::prober::manager::{ProbeMetrics, Prober};
use crate::retention::RetainedData;
use crate::runtime;
use crate::runtime::Runtime;
use crate::runtime::containerd::snapshots::Snapshots;
use crate::runtime::containerd::{cgroup_driver, snapshotter};
use crate::server::tunnel_targets::TunnelTargets;
use crate::server::{BlobService, EXEC_DIR, NodeService, exec};
use crate::volumes;
use crate::volumes::csi::registry;
use crate::volumes::watch_manager::WatchManager;
use crate::volumes::{VolumeManager, object_cache};
use crate::{
    cni_dir, embedded_containerd, events, metrics, node_shutdown, plugin_manager, static_pods,
    status_manager,
};

/// Starts all components and returns the service that the API server calls.
pub(crate) async fn start_agent(
    config: &Config,
    channel: Channel,
    ctx: &Context,
) -> anyhow::Result<NodeService> {
    std::fs::create_dir_all(&config.data_dir)
        .with_context(|| format!("cannot create {}", config.data_dir.display()))?;

    let mut settings = config.settings()?;
    start_monitoring(config, &settings.name, ctx);

    let ReadyRuntime { runtime, cni_conf_dir } = init_runtime(config).await?;
    let runtime = runtime.instrumented(ctx);
    if config.containerd_address.is_none() {
        ctx.tasks.spawn_critical("containerd", embedded_containerd(config).supervise(ctx.clone()));
        daemon::log_rotation::start(embedded_containerd(config).log_file(), ctx);
    }

    if runtime.is_containerd() {
        exec::adopt_orphans(&runtime, &config.data_dir.join(EXEC_DIR), ctx);
    }

    let pull_settings = puller::PullSettings {
        records_dir: config.data_dir.join("pulls"),
        max_parallel: config.max_parallel_image_pulls,
        from_peers: config.pull_from_peers,
    };
    let puller = puller::ImagePuller::new(pull_settings, runtime.clone(), channel.clone());
    let client = Client::new(channel, "kubelet").with_metrics(ctx);
    let name = settings.name.clone();
    let cache = Cache::builder(client.clone())
        .kind::<Pod>(InformerSpec::all().fields(&format!("spec.nodeName={name}")))
        .kind::<Node>(InformerSpec::all().fields(&format!("metadata.name={name}")))
        .kind::<Service>(
            InformerSpec::all().allow_partial_list(&[Key::new("default", "kubernetes")]),
        )
        .start(ctx);

    let host = MachineInfo::read(&config.data_dir);
    let events = Recorder::start(client.clone(), "kubelet", &name, ctx);
    enforce_node_allocatable(&mut settings, &runtime, &host, &events).await?;

    let mut node_info = build_node_info(&settings, &host);
    node_info.image_dir = runtime.image_dir().await.unwrap_or(node_info.image_dir);
    node_info.runtime = runtime.health().await?.version.split("://").take(1).collect();

    restrict_volume_dirs(config)?;
    let csi_drivers = Arc::new(registry::CsiDriverRegistry::new(&config.data_dir));
    let mut volumes = VolumeManager::new(
        config.data_dir.join("pods"),
        client.clone(),
        runtime.channel().clone(),
        csi_drivers.clone(),
        &name,
        ctx,
    );
    let cgroup_root = node_info.cgroup_root.clone();
    let local_volumes = volumes::local::start_driver(
        &config.data_dir,
        &config.local_path,
        Duration::from_secs(config.volume_trash_retention_s.into()),
        &name,
        cgroup_root,
        &csi_drivers,
        ctx,
    );
    let local_volumes = local_volumes.await?;
    volumes.local = Some(local_volumes.clone());
    volumes.events = Some(events.clone());

    let assignments = state::AssignmentState::open(
        &config.data_dir,
        config.resource_manager_config()?,
        settings.allocatable_config.reserved_memory(host.memory_bytes),
    )?;
    let provider = |config| CredentialProvider::new(config, client.clone(), ctx.clock.clone());
    let providers =
        config.credential_providers().map_err(config_file::ConfigFileError::into_permanent)?;
    let wiring = Wiring {
        credential_providers: providers.into_iter().map(provider).collect(),
        config,
        ctx,
        node: Arc::new(node_info),
        devices: Arc::new(device_manager::DeviceManager::new(config.device_plugins_path())),
        dra: Arc::new(dra::DraManager::open(&config.data_dir, client.clone(), &name)?),
        assignments: Arc::new(assignments),
        client,
        cache,
        runtime,
        puller: Arc::new(puller),
        events,
        volumes,
        retained: Arc::new(RetainedData::new(
            local_volumes,
            deleted_pod_logs(config, ctx),
            ctx.clone(),
        )),
        workers: Arc::default(),
        probe_metrics: Arc::default(),
        pressure: watch::Sender::new(Vec::new()),
        shutting_down: watch::Sender::new(false),
        // An agent in the API server's process may have no client certificate.
        tunnels: (config.tunnel && config.tls.cert.is_some()).then(watch::Sender::default),
    };

    wiring.start_pod_workers();
    wiring.start_eviction(&settings);
    wiring.start_plugins(csi_drivers);
    wiring.start_node_status(settings, cni_conf_dir);
    wiring.start_housekeeping();
    Ok(wiring.node_service())
}

fn deleted_pod_logs(config: &Config, ctx: &Context) -> DeletedPodLogs {
    let policy = RetentionPolicy {
        max_age: Duration::from_secs(config.deleted_pod_logs_retention_s.into()),
        max_bytes: u64::from(config.deleted_pod_logs_max_size_mib) << 20,
    };
    DeletedPodLogs::new(config.data_dir.join("deleted-pod-logs"), policy, ctx.clock.clone())
}

/// Serves the local health endpoint, and registers the metrics that follow from the configuration.
fn start_monitoring(config: &Config, node: &str, ctx: &Context) {
    let health = ctx.health.clone();
    OptionalListener::plain("node-agent.healthz_listen", config.healthz_listen).spawn(
        ctx,
        move |request| {
            std::future::ready(
                health_response(request.uri.path(), &health).unwrap_or_else(not_found),
            )
        },
    );

    metrics::register_node_name(&ctx.metrics, node);
    track_filesystem(&ctx.metrics, &config.data_dir);
    track_certificates(&ctx.metrics, config.tls.certificates());

    // An agent in the API server's process has no client certificate.
    if let Some(Ok(pem)) = config.tls.cert.as_ref().map(std::fs::read_to_string) {
        metrics::track_client_certificate(&ctx.metrics, &pem, &ctx.clock);
    }
}

/// Keeps the host's users out of the directories that hold volumes, whose files any user of a
/// container may access. The data directory itself stays open, because a pod with a user namespace
/// must reach its root file system.
fn restrict_volume_dirs(config: &Config) -> anyhow::Result<()> {
    // CSI volumes are staged in `plugins`, and containerd keeps the `VOLUME`s of images.
    let mut dirs = vec![config.data_dir.join("pods"), config.data_dir.join("plugins")];
    if config.containerd_address.is_none() {
        dirs.push(embedded_containerd(config).dir.join("root/io.containerd.grpc.v1.cri"));
    }

    for dir in dirs {
        let permissions = std::os::unix::fs::PermissionsExt::from_mode(0o750);
        std::fs::create_dir_all(&dir)
            .and_then(|()| std::fs::set_permissions(&dir, permissions))
            .with_context(|| format!("cannot create {}", dir.display()))?;
    }

    Ok(())
}

/// Creates the root cgroup of all pods with the runtime's cgroup driver, and limits it to node
/// allocatable.
async fn enforce_node_allocatable(
    settings: &mut NodeSettings,
    runtime: &Runtime,
    host: &MachineInfo,
    events: &Recorder,
) -> anyhow::Result<()> {
    if runtime.uses_systemd_cgroups().await? {
        settings.cgroup_root = cgroup::systemd::slice_name(&settings.cgroup_root);
    }
    if let Err(error) = cgroup::set_swap_allowed(&settings.cgroup_root, settings.swap_allowed) {
        tracing::warn!(%error, "failed to set the swap limit of the pod cgroup");
    }

    if let Err(error) = cgroup::create_or_update(
        &settings.cgroup_root,
        &settings.allocatable_config.cgroup_limits(host)?,
    ) {
        tracing::warn!(%error, "failed to enforce node allocatable on the pod cgroup");
    } else {
        let message = "Updated Node Allocatable limit across pods";
        events.record(
            events::node_event_ref(&settings.name),
            EventType::Normal,
            "NodeAllocatableEnforced",
            message,
        );
    }

    Ok(())
}

/// The parts that several components are built from. It exists only during startup.
struct Wiring<'a> {
    config: &'a Config,
    ctx: &'a Context,
    node: Arc<NodeInfo>,
    client: Client,
    cache: Cache,
    runtime: Runtime,
    puller: Arc<puller::ImagePuller>,
    credential_providers: Arc<[CredentialProvider]>,
    events: Recorder,
    volumes: VolumeManager,
    retained: Arc<RetainedData>,
    devices: Arc<device_manager::DeviceManager>,
    dra: Arc<dra::DraManager>,
    assignments: Arc<state::AssignmentState>,
    workers: Arc<WorkerRegistry>,
    probe_metrics: Arc<ProbeMetrics>,
    pressure: watch::Sender<Vec<EvictionSignal>>,
    shutting_down: watch::Sender<bool>,
    /// `None` if the node opens no tunnels.
    tunnels: Option<watch::Sender<TunnelHealth>>,
}

impl Wiring<'_> {
    /// Starts the pod dispatcher, with the components that its workers call.
    fn start_pod_workers(&self) {
        let Self { config, ctx, node, .. } = self;
        let static_pods = Arc::new(static_pods::StaticPods::new(
            config.static_pods_dir.clone(),
            &node.name,
            ctx.clock.now(),
        ));

        let cgroups = Arc::new(PodCgroupManager::new(node.clone(), self.cache.clone(), ctx));
        ctx.tasks.spawn_loop("QoS cgroups", cgroups.clone().run_qos_update_loop());

        let allocation = AllocationManager {
            node: node.clone(),
            cache: self.cache.clone(),
            static_pods: static_pods.clone(),
            devices: self.devices.clone(),
            assignments: self.assignments.clone(),
            pressure: self.pressure.subscribe(),
            shutting_down: self.shutting_down.subscribe(),
            admitted: Mutex::default(),
        };

        let starter = StarterDependencies {
            node: node.clone(),
            client: self.client.clone(),
            cache: self.cache.clone(),
            holds: NamespaceHolds::start(&self.client, ctx),
            runtime: self.runtime.clone(),
            puller: self.puller.clone(),
            credential_providers: self.credential_providers.clone(),
            sandbox_starts: StartLimiter::new(config.max_parallel_pod_starts),
            container_starts: StartLimiter::new(config.max_parallel_pod_starts),
            volumes: self.volumes.clone(),
            devices: self.devices.clone(),
            dra: self.dra.clone(),
            assignments: self.assignments.clone(),
            config_maps: object_cache::Interner::default(),
            secrets: object_cache::Interner::default(),
            events: self.events.clone(),
            clock: ctx.clock.clone(),
        };

        let prober = Prober {
            volumes: self.volumes.clone(),
            runtime: self.runtime.clone(),
            node: node.clone(),
            events: self.events.clone(),
            metrics: self.probe_metrics.clone(),
            ctx: self.ctx.clone(),
        };

        let deps = WorkerDependencies {
            node: node.clone(),
            client: self.client.clone(),
            runtime: self.runtime.clone(),
            events: self.events.clone(),
            workers: self.workers.clone(),
            static_pods,
            allocation,
            cgroups,
            dra: self.dra.clone(),
            volumes: self.volumes.clone(),
            deleted_pod_logs: self.retained.logs.clone(),
            watch_manager: Arc::new(WatchManager::new(self.client.clone(), self.ctx.clone())),
            starter: Arc::new(starter),
            prober: Arc::new(prober),
            status_manager: status_manager::StatusManager::start(self.client.clone(), ctx),
            metrics: ctx.metrics.get_or_register(),
            ctx: self.ctx.clone(),
        };
        PodDispatcher::start(self.cache.clone(), deps, ctx);
    }

    /// Starts image garbage collection, the eviction manager and graceful node shutdown.
    fn start_eviction(&self, settings: &NodeSettings) {
        let tasks = &self.ctx.tasks;
        let image_gc = Arc::new(gc::ImageGcManager::new(
            self.config.image_gc_policy(),
            self.runtime.clone(),
            self.cache.clone(),
            self.events.clone(),
            self.node.clone(),
            self.ctx.clone(),
        ));
        tasks.spawn_loop("images", image_gc.clone().run(self.retained.clone()));

        let eviction = EvictionManager {
            allocatable_config: settings.allocatable_config.clone(),
            data_dir: self.config.data_dir.clone(),
            node: self.node.clone(),
            cache: self.cache.clone(),
            runtime: self.runtime.clone(),
            volumes: self.volumes.clone(),
            image_gc,
            retained: self.retained.clone(),
            evictor: self.workers.clone(),
            pressure: self.pressure.clone(),
            events: self.events.clone(),
            ctx: self.ctx.clone(),
        };
        tasks.spawn_loop("eviction", eviction.run());

        let policy = self.config.shutdown_policy();
        if policy.total_seconds > 0 {
            let shutdown = node_shutdown::run(
                self.workers.clone(),
                self.shutting_down.clone(),
                policy,
                self.ctx.clone(),
            );
            tasks.spawn_critical("shutdown", shutdown);
        }
    }

    /// Starts the registration of device, CSI and DRA plugins, and the API that lists what they have assigned.
    fn start_plugins(&self, csi_drivers: Arc<registry::CsiDriverRegistry>) {
        let tasks = &self.ctx.tasks;
        tasks.spawn_critical("device plugins", self.devices.clone().run(self.ctx.clone()));
        tasks.spawn_critical("DRA manager", self.dra.clone().run(self.ctx.clone()));

        let pod_resources = PodResourcesService {
            cache: self.cache.clone(),
            devices: self.devices.clone(),
            dra: self.dra.clone(),
            assignments: self.assignments.clone(),
        };
        tasks.spawn_critical(
            "pod resources",
            pod_resources.serve(self.config.data_dir.clone(), self.ctx.clone()),
        );

        let manager = Arc::new(plugin_manager::PluginManager {
            client: self.client.clone(),
            node: self.node.name.clone(),
            drivers: csi_drivers,
            claims: self.dra.clone(),
        });
        tasks
            .spawn_critical("plugins", manager.run(self.config.data_dir.clone(), self.ctx.clone()));
    }

    /// Starts node registration, status updates and node events.
    fn start_node_status(&self, settings: NodeSettings, cni_dir: PathBuf) {
        events::record_node_events(self.events.clone(), &self.cache, self.node.name.clone());

        let updater = NodeStatusUpdater {
            settings,
            runtime: self.runtime.clone(),
            client: self.client.clone(),
            cache: self.cache.clone(),
            devices: self.devices.clone(),
            volumes: self.volumes.clone(),
            shutting_down: self.shutting_down.subscribe(),
            pressure: self.pressure.subscribe(),
            tunnels: self.tunnels.as_ref().map(watch::Sender::subscribe),
            cni_dir: (self.config.cni == CniProvider::Ironclad).then_some(cni_dir),
            cni_state_dir: self.config.data_dir.join("containerd/cni/state"),
            ctx: self.ctx.clone(),
        };
        self.ctx.tasks.spawn_critical("node", updater.run());

        if let Some(dir) = self.config.wireguard_dir.clone() {
            let agent = crate::wireguard::WireguardAgent {
                dir,
                encryption: self.config.pod_encryption,
                node_name: self.node.name.clone(),
                client: self.client.clone(),
                cache: self.cache.clone(),
            };
            self.ctx.tasks.spawn(self.ctx.shutdown.clone().run_until_cancelled_owned(agent.run()));
        }
    }

    /// Starts cpuset reconciliation, `resolv.conf` polling, local volume reclamation and log rotation.
    fn start_housekeeping(&self) {
        let tasks = &self.ctx.tasks;
        tasks.spawn_loop(
            "CPU manager",
            self.assignments.clone().run_reconcile_loop(self.runtime.clone()),
        );

        let resolver = self.node.resolver.clone();
        tasks.spawn_loop(
            "resolv.conf",
            resolver.follow(DnsSettings::read_host, self.ctx.metrics.clone()),
        );

        let reclaim = volumes::reclaim::run(self.volumes.clone(), self.ctx.clone());
        tasks.spawn_critical("volumes", reclaim);
        tasks.spawn_loop("retention", self.retained.clone().run());

        let logs = PathBuf::from(self.config.pod_logs_dir());
        let policy = rotation::LogRotatePolicy {
            max_bytes: u64::from(self.config.container_log_max_size_mib) << 20,
            max_files: self.config.container_log_max_files,
        };
        tasks.spawn_critical(
            "log rotation",
            rotation::run(logs, policy, self.runtime.clone(), self.ctx.clone()),
        );
    }

    /// Returns the service that the API server calls, and opens the tunnels for its calls.
    fn node_service(self) -> NodeService {
        let mut service = NodeService::new(
            self.runtime,
            self.client,
            self.cache,
            self.ctx.clone(),
            self.config.data_dir.join(EXEC_DIR),
            NodeInfo::clone(&self.node),
        );

        let idle_seconds = self.config.streaming_connection_idle_timeout_s;
        service.idle_timeout = Duration::from_secs(idle_seconds.into());
        service.enable_system_log_handler = self.config.enable_system_log_handler;
        service.probe_metrics = self.probe_metrics;
        service.deleted_pod_logs = Some(self.retained.logs.clone());
        service.volumes = Some(self.volumes);

        let registry_dir = self.config.data_dir.join("registry");
        let blobs = BlobService::new(registry_dir, self.puller, self.ctx);
        self.ctx.tasks.spawn_loop("blob scrubber", blobs.registry.clone().scrub());
        service.blobs = Some(blobs);

        self.ctx.tasks.spawn_loop("usage history", service.clone().record_usage());

        if let Some(health) = self.tunnels {
            let Config { server, tls, listen, .. } = self.config.clone();
            let resolver = Arc::new(TunnelTargets { service: service.clone(), listen });
            let agent = tunnel::agent::Agent { urls: server, tls, resolver, health };
            self.ctx.tasks.spawn_loop("tunnels", agent.run());
        }
        service
    }
}

/// A container runtime that is ready to run pods.
struct ReadyRuntime {
    runtime: Runtime,
    /// The directory from which the runtime reads its CNI configuration.
    cni_conf_dir: PathBuf,
}

/// Starts or connects to the runtime and imports the built-in images.
async fn init_runtime(config: &Config) -> anyhow::Result<ReadyRuntime> {
    // This must happen before containerd mounts anything in the directory.
    if let Err(error) = registry::make_shared(&config.data_dir) {
        tracing::info!(%error, "failed to make the data directory a shared mount, mount propagation will not work");
    }

    let containerd = embedded_containerd(config);
    let channel = if let Some(socket) = &config.containerd_address {
        runtime::unix_channel(socket)
    } else {
        cni::install_missing_plugins(&containerd.cni_bin_dir, &config.cni_bin_dir)
            .context("cannot copy the CNI plugins")?;
        snapshotter::select(&containerd.dir, config.snapshotter)?;
        let runtime = cgroup_driver::Runtime {
            dir: &containerd.dir,
            is_systemd_unit: containerd.unit.is_some(),
            has_pods: !containerd.shims().is_empty(),
        };
        cgroup_driver::select(&runtime, config.cgroup_driver)?;
        let channel = containerd.start().await?;
        content::delete_stale_leases(&channel)
            .await
            .context("cannot delete stale containerd leases")?;
        channel
    };

    let runtime = Runtime::connect(channel.clone()).await?;
    if !runtime.is_containerd() {
        let cni_conf_dir = cni_dir(config, &runtime).await?;
        return Ok(ReadyRuntime { runtime, cni_conf_dir });
    }

    let snapshots = Snapshots::open(&channel).await?;
    snapshots.discard_interrupted_pulls().await.context("cannot clean up after a pull")?;
    for image in [builtin::PAUSE, builtin::DEMO] {
        image.import(&channel).await?;
    }

    if config.containerd_address.is_none() {
        unpack_sandbox_image(&runtime, &snapshots, builtin::PAUSE.name).await;
        return Ok(ReadyRuntime { runtime, cni_conf_dir: containerd.cni_dir });
    }

    // An external containerd has its own sandbox image, which it cannot pull without a registry.
    // Provide ours under that name.
    let pause = runtime.cri_config().await?.sandbox_image;
    if !pause.is_empty() && runtime.image(&pause).await?.is_none() {
        builtin::BuiltinImage { name: &pause, ..builtin::PAUSE }.import(&channel).await?;
    }
    unpack_sandbox_image(&runtime, &snapshots, &pause).await;

    let cni_conf_dir = cni_dir(config, &runtime).await?;
    Ok(ReadyRuntime { runtime, cni_conf_dir })
}

/// Unpacks the sandbox image durably, as is needed after a change of the snapshotter. A failure is
/// only logged, because a node with a full disk must still start.
async fn unpack_sandbox_image(runtime: &Runtime, snapshots: &Snapshots, name: &str) {
    // CRI may not know an image yet that was just imported, but the import has unpacked that.
    let Ok(Some(image)) = runtime.image(name).await else { return };
    let unpacked = async { unpack::ensure_unpacked(snapshots, &image.id.parse()?).await };

    if let Err(error) = unpacked.await {
        tracing::info!(error = format!("{error:#}"), "failed to unpack the sandbox image");
    }
}
