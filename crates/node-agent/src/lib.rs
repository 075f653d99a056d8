//! The node agent, Ironclad's kubelet. It runs the pods of one node on containerd or another CRI
//! runtime.
//!
//! - `pod`: pure decision logic, such as which containers to start or stop, the pod status and the
//!   runtime configuration.
//! - `pod_workers`: one worker per pod, which observes the runtime and applies those decisions.
//! - `prober`: liveness, readiness and startup probes.
//! - `status_manager`: writes pod status to the API server.
//! - `eviction` and `node_shutdown`: node-pressure eviction and graceful node shutdown.
//! - `static_pods`: static pods and their mirror pods.
//! - `plugin_manager`: registration of CSI and DRA plugins.
//! - `cm`: the CPU, memory, device and topology managers, DRA and node allocatable.
//! - `volumes`: volume setup and teardown.
//! - `host`: cgroups, CNI configuration, user namespaces and machine information.
//! - `runtime`: the CRI client, CDI and the embedded containerd.
//! - `images`: image pulls, imports and garbage collection.
//! - `node_status`: node registration, status and heartbeats.
//! - `server`: logs, exec, attach and port-forward for the API server, and the kubelet's HTTP
//!   endpoints.

pub mod cm;
mod config;
mod eviction;
pub mod host;
pub mod images;
pub mod logs;
mod node_shutdown;
pub mod node_status;
mod plugin_manager;
pub mod pod;
pub mod pod_workers;
pub mod prober;
pub mod runtime;
pub mod server;
mod static_pods;
pub mod stats;
mod status_manager;
pub mod volumes;

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context as _;
use client::{Cache, Client, InformerSpec, Recorder};
use daemon::net::tls::{Peer, ServerTls};
use daemon::{Channel, Context, DaemonFuture};
use k8s_openapi::api::core::v1::{Node, Pod, Service};
use parking_lot::Mutex;
use tonic::{Request, Status};
use tower::Service as _;
use wire::apiserver::images_server::ImagesServer;
use wire::apiserver::node_server::NodeServer;

pub use config::Config;

use crate::runtime::Runtime;
use cm::{device_manager, dra, state};
use host::cni::CniProvider;
use host::machine_info::MachineInfo;
use host::{cgroup, cni};
use images::{gc, import, puller};
use logs::{rotation, symlinks};
use pod_workers::AgentState;
use pod_workers::dispatcher::PodDispatcher;
use runtime::containerd::process;
use runtime::containerd::process::EmbeddedContainerd;
use server::{NodeService, http_endpoints};
use volumes::csi::registry;
use volumes::object_cache;

/// Users that may call the gRPC API (logs, exec and so on), in addition to the `system:masters`
/// group.
const ALLOWED_USERS: &[&str] = &["kube-apiserver", "kube-apiserver-kubelet-client"];

/// Runs the agent as a standalone daemon that talks to the API server over the network.
///
/// # Errors
/// If the configuration is invalid or containerd cannot be started.
pub async fn run(config: Config, ctx: Context) -> anyhow::Result<()> {
    let tls = config
        .tls
        .client()?
        .context("tls.ca is required: set it to the API server's CA certificate")?;

    let channel = daemon::net::channel::connect(&config.server, Some(&tls))?;
    let serving = config
        .serving
        .server()?
        .context("serving.cert is required: set it to the node's serving certificate")?;

    let service = start(&config, channel, &ctx).await?;
    ctx.health.started();
    serve(&config.listen, &serving, service, ctx).await
}

/// Serves the gRPC API and the kubelet's HTTP endpoints on `address` until shutdown.
///
/// # Errors
/// If the address is in use or the certificate is invalid.
pub fn serve<'a>(
    address: &'a str,
    serving: &'a ServerTls,
    service: NodeService,
    ctx: Context,
) -> DaemonFuture<'a> {
    Box::pin(serve_node_api(address, serving, service, ctx))
}

async fn serve_node_api(
    address: &str,
    serving: &ServerTls,
    service: NodeService,
    ctx: Context,
) -> anyhow::Result<()> {
    anyhow::ensure!(
        serving.client_ca.is_some(),
        "serving.ca is required: set it to the CA that signs client certificates"
    );

    let listener = daemon::net::server::bind(address, true).await?;
    let (reporter, health) = tonic_health::server::health_reporter();
    reporter.set_serving::<NodeServer<NodeService>>().await;

    let reflection = daemon::reflection_service(
        wire::DESCRIPTORS,
        &["ironclad.api.v1.Images", "ironclad.api.v1.Node"],
    );

    let node_server = NodeServer::with_interceptor(service.clone(), authorize_caller);
    let images = ImagesServer::with_interceptor(service.images(), authorize_caller);
    let routes = tonic::service::Routes::new(node_server).add_service(images);
    let routes = routes.add_service(health).add_service(reflection).prepare();

    let dispatch = tower::service_fn(move |request: http::Request<hyper::body::Incoming>| {
        let mut routes = routes.clone();
        let service = service.clone();
        async move {
            let content_type = request.headers().get(http::header::CONTENT_TYPE);
            if content_type.is_some_and(|content_type| {
                content_type.as_bytes().starts_with(b"application/grpc")
            }) {
                return routes.call(request).await;
            }

            Ok(http_endpoints::handle_request(service, request).await)
        }
    });

    // HTTP clients may authenticate with a bearer token instead of a certificate.
    let serving = ServerTls { client_required: false, ..serving.clone() };
    daemon::net::server::serve(listener, Some(serving.config()?), dispatch, ctx).await
}

/// A gRPC interceptor that admits only the API server and `system:masters`.
#[allow(clippy::result_large_err)] // tonic prescribes the signature of an interceptor.
fn authorize_caller(request: Request<()>) -> Result<Request<()>, Status> {
    let user = request
        .extensions()
        .get()
        .and_then(Peer::certificate)
        .and_then(|leaf| auth::identity::User::from_certificate(leaf));

    let is_allowed = user.is_some_and(|user| {
        ALLOWED_USERS.contains(&user.name.as_str()) || user.in_group(auth::identity::MASTERS)
    });

    if is_allowed {
        Ok(request)
    } else {
        Err(Status::permission_denied("only the API server may call the node agent"))
    }
}

/// Returns the embedded containerd that belongs to this configuration.
#[must_use]
pub fn embedded_containerd(config: &Config) -> EmbeddedContainerd {
    let dir = config.data_dir.join("containerd");
    let mut containerd =
        EmbeddedContainerd::new(&dir, &config.containerd_program, &config.cni_bin_dir);
    containerd.handlers.extend(config.runtime_handlers.clone());
    containerd.registries_dir = Some(config.registries_dir.clone()).filter(|dir| dir.is_dir());

    match (config.cni_conf_dir.as_str(), config.cni) {
        ("", CniProvider::Ironclad) => {}
        ("", CniProvider::External) => {
            (containerd.cni_dir, containerd.cni_bin_dir) =
                (cni::DEFAULT_CONF_DIR.into(), cni::DEFAULT_BIN_DIR.into())
        }
        (configured, _) => containerd.cni_dir = configured.into(),
    }

    containerd
}

/// Connects to the agent's runtime and returns an image service, for local CLI commands.
///
/// # Errors
/// If containerd does not respond.
pub async fn local_image_service(
    config: &Config,
    ctx: &Context,
) -> anyhow::Result<import::ImageService> {
    let socket = match config.containerd_address.as_str() {
        "" => embedded_containerd(config).socket(),
        configured => PathBuf::from(configured),
    };

    let channel = runtime::unix_channel(&socket);
    anyhow::ensure!(
        runtime::is_responding(&channel).await,
        "cannot reach containerd at {}",
        socket.display()
    );

    let scratch = config.data_dir.join("exec");
    Ok(import::ImageService::new(Runtime::new(channel), ctx.clone(), scratch))
}

/// Removes a stopped agent's pods, containerd process, mounts and cgroups from the host.
///
/// The caller decides which files in `data_dir` to delete. Mounts that the operator made there,
/// such as a separate disk for images, are kept.
///
/// # Errors
/// Fails if a pod, mount or cgroup cannot be removed.
pub fn release_host(config: &Config) -> DaemonFuture<'_> {
    Box::pin(remove_pods_and_mounts(config))
}

async fn remove_pods_and_mounts(config: &Config) -> anyhow::Result<()> {
    if config.containerd_address.is_empty() {
        embedded_containerd(config).remove_pods_and_stop().await?;
    } else {
        clean_up_external_containerd(config)
            .await
            .context("remove pods from the external containerd")?;
    }
    remove_pod_logs_and_cgroups(config).await.context("remove cgroups")?;

    for dir in ["pods", "plugins"] {
        process::unmount_inside(&config.data_dir.join(dir))?;
    }

    registry::remove_shared_mount(&config.data_dir).context("unmount the node's directory")?;
    registry::remove_kubelet_dir_link(&config.data_dir)
        .context("remove the link to the node's directory")
}

/// Removes our pods and CNI configuration from an external containerd.
async fn clean_up_external_containerd(config: &Config) -> anyhow::Result<()> {
    let channel = runtime::unix_channel(Path::new(&config.containerd_address));
    if !runtime::is_responding(&channel).await {
        tracing::warn!(
            socket = config.containerd_address,
            "containerd is unreachable, skipping pod removal"
        );
        return Ok(());
    }

    let runtime = Runtime::new(channel);
    runtime.remove_all_pods(Path::new(&config.pod_logs_dir())).await?;
    cni::remove(&cni_dir(config, &runtime).await?).context("remove the CNI configuration")
}

/// Returns the CNI configuration directory: `cni_conf_dir` if set, otherwise the one that
/// containerd reads.
async fn cni_dir(config: &Config, runtime: &Runtime) -> anyhow::Result<PathBuf> {
    if !config.cni_conf_dir.is_empty() {
        return Ok(PathBuf::from(&config.cni_conf_dir));
    }
    let (dir, _) = runtime.cni_dir_and_sandbox_image().await?;
    Ok(PathBuf::from(if dir.is_empty() { cni::DEFAULT_CONF_DIR } else { &dir }))
}

/// Removes the logs and cgroups of our pods and kills their remaining processes. Other clusters on
/// this host may share the cgroup root, so it is only pruned.
async fn remove_pod_logs_and_cgroups(config: &Config) -> anyhow::Result<()> {
    let pods: Vec<String> = match std::fs::read_dir(config.data_dir.join("pods")) {
        Ok(pods) => {
            pods.flatten().filter_map(|entry| entry.file_name().into_string().ok()).collect()
        }
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Vec::new(),
        Err(error) => return Err(error).context("list pods"),
    };

    // The runtime that determined the cgroup driver may be gone, so try both layouts.
    let roots = [config.cgroup_root.clone(), cgroup::systemd::slice_name(&config.cgroup_root)];
    for uid in pods {
        symlinks::remove_pod_logs(&config.pod_logs_dir(), &uid).context("remove logs")?;
        for path in roots.iter().flat_map(|root| cgroup::pod_cgroup_paths(root, &uid)) {
            cgroup::kill_and_remove(&path).await.with_context(|| path.clone())?;
        }
    }

    Ok(roots.iter().try_for_each(|root| cgroup::prune(root))?)
}

/// Starts the agent's tasks in `ctx`, using `channel` to reach the API server. Returns the service
/// that the API server calls.
///
/// # Errors
/// If containerd cannot be started or the built-in images cannot be imported.
pub fn start<'a>(
    config: &'a Config,
    channel: Channel,
    ctx: &'a Context,
) -> DaemonFuture<'a, NodeService> {
    Box::pin(start_agent(config, channel, ctx))
}

async fn start_agent(
    config: &Config,
    channel: Channel,
    ctx: &Context,
) -> anyhow::Result<NodeService> {
    std::fs::create_dir_all(&config.data_dir)
        .with_context(|| format!("create {}", config.data_dir.display()))?;

    let mut settings = config.settings()?;
    let (runtime, cni) = init_runtime(config).await?;
    if config.containerd_address.is_empty() {
        ctx.tasks.spawn_critical("containerd", embedded_containerd(config).supervise(ctx.clone()));
    }

    let client = Client::new(channel, "kubelet");
    let name = settings.name.clone();
    let cache = Cache::builder(client.clone())
        .kind::<Pod>(InformerSpec::all().fields(&format!("spec.nodeName={name}")))
        .kind::<Node>(InformerSpec::all().fields(&format!("metadata.name={name}")))
        .kind::<Service>(InformerSpec::all())
        .start(ctx);

    let machine = MachineInfo::read(&config.data_dir);
    let events = Recorder::start(client.clone(), "kubelet", &name, ctx);
    enforce_node_allocatable(&mut settings, &runtime, &machine, &events).await?;

    let mut node_info = node_status::build_node_info(&settings, &machine);
    node_info.image_dir = runtime.image_dir().await.unwrap_or(node_info.image_dir);
    node_info.runtime = runtime.health().await?.version.split("://").take(1).collect();

    let pods = config.data_dir.join("pods");

    // Secret files below this directory are readable by any container user, so keep other host
    // users out.
    std::fs::create_dir_all(&pods)
        .and_then(|()| {
            std::fs::set_permissions(&pods, std::os::unix::fs::PermissionsExt::from_mode(0o750))
        })
        .with_context(|| format!("create {}", pods.display()))?;

    let drivers = Arc::new(registry::CsiDriverRegistry::new(&config.data_dir));
    let mut volumes = volumes::VolumeManager::new(
        pods,
        client.clone(),
        runtime.channel().clone(),
        drivers.clone(),
        &name,
        ctx,
    );
    volumes.events = Some(events.clone());

    let reserved_memory = settings.reserve.reserved_memory(machine.memory_bytes);
    let agent = AgentState {
        devices: Arc::new(device_manager::DeviceManager::new(config.device_plugins_path())),
        dra: Arc::new(dra::DraManager::open(&config.data_dir, client.clone(), &name)?),
        assignments: Arc::new(state::AssignmentState::open(
            &config.data_dir,
            config.resource_manager_config()?,
            reserved_memory,
        )?),
        events,
        status_manager: status_manager::StatusManager::start(client.clone(), ctx),
        volumes,
        client,
        cache,
        runtime,
        ctx: ctx.clone(),
        node: node_info,
        pod_by_container: Mutex::new(HashMap::new()),
        inboxes: Mutex::default(),
        watches: Mutex::default(),
        config_maps: object_cache::Interner::default(),
        secrets: object_cache::Interner::default(),
        recently_removed: Mutex::default(),
        qos_cgroup_limits: Mutex::default(),
        admitted: Mutex::default(),
        static_pods: static_pods::StaticPods::new(&config.static_pods_dir, &name, ctx.clock.now()),
        image_gc: gc::ImageGcManager::new(config.image_gc_policy()),
        puller: puller::ImagePuller::new(&config.data_dir, config.max_parallel_image_pulls),
        probe_metrics: Arc::default(),
        shutting_down: tokio::sync::watch::Sender::new(false),
        pressure: tokio::sync::watch::Sender::new(Vec::new()),
        allocatable_config: settings.reserve.clone(),
    };

    Ok(start_background_tasks(config, settings, Arc::new(agent), drivers, cni, ctx))
}

/// Creates the root cgroup of all pods with the runtime's cgroup driver, and limits it to node
/// allocatable.
async fn enforce_node_allocatable(
    settings: &mut node_status::NodeSettings,
    runtime: &Runtime,
    machine: &MachineInfo,
    events: &Recorder,
) -> anyhow::Result<()> {
    if runtime.uses_systemd_cgroups().await? {
        settings.cgroup_root = cgroup::systemd::slice_name(&settings.cgroup_root);
    }
    if let Err(error) = cgroup::set_swap_allowed(&settings.cgroup_root, settings.swap_allowed) {
        tracing::warn!(%error, "failed to set the swap limit of the pod cgroup");
    }

    if let Err(error) =
        cgroup::create_or_update(&settings.cgroup_root, &settings.reserve.cgroup_limits(machine)?)
    {
        tracing::warn!(%error, "failed to enforce node allocatable on the pod cgroup");
    } else {
        let message = "Updated Node Allocatable limit across pods";
        events.record(
            gc::node_event_ref(&settings.name),
            "Normal",
            "NodeAllocatableEnforced",
            message,
        );
    }

    Ok(())
}

/// Starts the agent's background tasks and returns the service that the API server calls.
fn start_background_tasks(
    config: &Config,
    settings: node_status::NodeSettings,
    agent: Arc<AgentState>,
    drivers: Arc<registry::CsiDriverRegistry>,
    cni: PathBuf,
    ctx: &Context,
) -> NodeService {
    let runtime = agent.runtime.clone();
    let client = agent.client.clone();
    let cache = agent.cache.clone();
    let node = settings.name.clone();
    let dir = config.data_dir.clone();

    PodDispatcher::start(agent.clone(), &dir, ctx);
    ctx.tasks.spawn_loop("images", gc::run_image_gc(agent.clone()));
    ctx.tasks.spawn_critical("device plugins", agent.devices.clone().run(ctx.clone()));
    ctx.tasks.spawn_critical("news of plugins", agent.clone().notify_workers_of_plugin_changes());
    ctx.tasks.spawn_critical("claims", agent.dra.clone().run(ctx.clone()));
    ctx.tasks
        .spawn_loop("processors", agent.assignments.clone().run_reconcile_loop(runtime.clone()));

    let grace = config.shutdown_grace();
    if grace.total_seconds > 0 {
        ctx.tasks.spawn_critical("shutdown", node_shutdown::run(agent.clone(), grace, ctx.clone()));
    }

    let claims = agent.dra.clone();
    let registry = plugin_manager::PluginManager {
        client: client.clone(),
        node: node.clone(),
        drivers,
        claims,
    };
    ctx.tasks.spawn_critical("plugins", Arc::new(registry).run(dir.clone(), ctx.clone()));

    let node_status_task = node_status::run(
        settings,
        runtime.clone(),
        client.clone(),
        cache.clone(),
        (
            agent.devices.clone(),
            agent.volumes.clone(),
            agent.shutting_down.subscribe(),
            agent.pressure.subscribe(),
        ),
        ((config.cni == CniProvider::Ironclad).then_some(cni), dir.join("containerd/cni/state")),
        ctx.clone(),
    );

    ctx.tasks.spawn_critical("node", node_status_task);
    ctx.tasks.spawn_critical("volumes", volumes::reclaim::run(client.clone(), node, ctx.clone()));

    let logs = PathBuf::from(config.pod_logs_dir());
    let log_limits =
        (u64::from(config.container_log_max_size_mib) << 20, config.container_log_max_files);

    ctx.tasks.spawn_critical(
        "log rotation",
        rotation::run(logs, log_limits, runtime.clone(), ctx.clone()),
    );

    let node_info = agent.node.clone();
    let mut service =
        NodeService::new(runtime, client, cache, ctx.clone(), dir.join("exec"), node_info);
    service.idle_timeout =
        std::time::Duration::from_secs(config.streaming_connection_idle_timeout_s.into());
    service.probe_metrics = agent.probe_metrics.clone();
    service.volumes = Some(agent.volumes.clone());

    service
}

/// Starts or connects to the runtime and imports the built-in images. Returns the runtime and its
/// CNI configuration directory.
async fn init_runtime(config: &Config) -> anyhow::Result<(Runtime, PathBuf)> {
    // This must happen before containerd mounts anything in the directory.
    if let Err(error) = registry::make_shared(&config.data_dir) {
        tracing::info!(%error, "failed to make the data directory a shared mount, mount propagation will not work");
    }

    let containerd = embedded_containerd(config);
    let configured = Path::new(&config.containerd_address);
    let channel = if config.containerd_address.is_empty() {
        cni::install_missing_plugins(&containerd.cni_bin_dir, &config.cni_bin_dir)
            .context("copy the CNI plugins")?;
        let channel = containerd.start().await?;
        import::delete_stale_leases(&channel).await.context("delete stale containerd leases")?;
        channel
    } else {
        runtime::unix_channel(configured)
    };

    let runtime = Runtime::connect(channel.clone()).await?;
    if !runtime.is_containerd() {
        return Ok((runtime.clone(), cni_dir(config, &runtime).await?));
    }

    for (image, binary) in
        [(import::PAUSE_IMAGE, "ironclad-pause"), (import::DEMO_IMAGE, "ironclad-demo")]
    {
        let path = config.bundled_binary(binary);
        if path.exists() {
            import::ensure_packed(&channel, image, &path).await?;
        } else {
            tracing::warn!(path = %path.display(), image, "binary not found, skipping built-in image");
        }
    }

    if config.containerd_address.is_empty() {
        return Ok((runtime, containerd.cni_dir));
    }

    // An external containerd has its own sandbox image, which it cannot pull without a registry.
    // Provide ours under that name.
    let (_, pause) = runtime.cni_dir_and_sandbox_image().await?;
    let binary = config.bundled_binary("ironclad-pause");
    if !pause.is_empty() && binary.exists() && runtime.image(&pause).await?.is_none() {
        import::ensure_packed(&channel, &pause, &binary).await?;
    }

    let cni = cni_dir(config, &runtime).await?;
    Ok((runtime, cni))
}
