//! Runs the pods of one node on containerd.
//!
//! - `pod` decides, purely: what to do next (`sync`), what to report (`status`), what to ask of the
//!   runtime (`spec`, `env`, `resources`).
//! - `agent` has one `worker` per pod, which looks, asks `pod`, and acts: `start` starts what
//!   belongs to a pod, `probes` and `probing` probe it, `report` writes its status.
//! - `pressure` looks whether node or disk run short, and evicts pods; `shutdown` ends them before the machine does.
//! - `statics` has the pods that a node runs by itself, without the API server.
//! - `plugins` hears who registers: `drivers` has the storage drivers that mount volumes, `claims` those of devices that pods
//!   claim, and `cdi` what these want done to containers. `devices` has what older device plugins offer,
//!   `pins` what containers have to themselves.
//! - `volumes` makes what pods mount. `cgroup` bounds pods, `cni` tells plugins their network.
//! - `runtime` is the only file that knows CRI; `containerd` runs a private one; `images` packs and
//!   imports images, `image_gc` removes those of no use; `tasks` runs commands in containers.
//! - `machine` knows what there is, `node` registers it and keeps its status; `serve` has logs, exec, attach and port-forward for the API server, and
//!   `pages` what others may read of the node over HTTP.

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
use client::{Cache, Client, Recorder, Select};
use daemon::net::tls::{Peer, ServerTls};
use daemon::{Channel, Context, Running};
use k8s_openapi::api::core::v1::{Node, Pod, Service};
use parking_lot::Mutex;
use tonic::{Request, Status};
use tower::Service as _;
use wire::apiserver::images_server::ImagesServer;
use wire::apiserver::node_server::NodeServer;

pub use config::Config;

use crate::runtime::Runtime;
use cm::{device_manager, dra, state};
use host::cni::Cni;
use host::machine_info::Machine;
use host::{cgroup, cni};
use images::{gc, import, puller};
use logs::{rotation, symlinks};
use pod_workers::Shared;
use pod_workers::dispatcher::Agent;
use runtime::containerd::process;
use runtime::containerd::process::Containerd;
use server::{NodeService, http_endpoints};
use volumes::csi::registry;
use volumes::object_cache;

/// Users that may ask us for logs, exec and the like, beside the group `system:masters`.
const CALLERS: &[&str] = &["kube-apiserver", "kube-apiserver-kubelet-client"];

/// Runs the agent over sockets: to the API server, and for it.
///
/// # Errors
/// When the configuration cannot be used or containerd cannot be started.
pub async fn run(config: Config, ctx: Context) -> anyhow::Result<()> {
    let tls = config.tls.client()?.context("tls.ca: the API server's authority is needed")?;
    let channel = daemon::net::channel::connect(&config.server, Some(&tls))?;
    let serving = config.serving.server()?.context("serving.cert: a certificate is needed")?;
    let service = start(&config, channel, &ctx).await?;
    ctx.health.started();
    serve(&config.listen, &serving, service, ctx).await
}

/// Serves an agent's service on `address` to API servers, and its pages to those who may see them, until shutdown.
///
/// # Errors
/// When the address is taken or the certificate of no use.
pub fn serve<'a>(
    address: &'a str,
    serving: &'a ServerTls,
    service: NodeService,
    ctx: Context,
) -> Running<'a> {
    Box::pin(answer(address, serving, service, ctx))
}

async fn answer(
    address: &str,
    serving: &ServerTls,
    service: NodeService,
    ctx: Context,
) -> anyhow::Result<()> {
    anyhow::ensure!(serving.client_ca.is_some(), "serving.ca: callers' authority is needed");
    let listener = daemon::net::server::bind(address, true).await?;
    let (reporter, health) = tonic_health::server::health_reporter();
    reporter.set_serving::<NodeServer<NodeService>>().await;
    let reflection = daemon::reflection_service(
        wire::DESCRIPTORS,
        &["ironclad.api.v1.Images", "ironclad.api.v1.Node"],
    );
    let calls = NodeServer::with_interceptor(service.clone(), only_callers);
    let images = ImagesServer::with_interceptor(service.images(), only_callers);
    let routes = tonic::service::Routes::new(calls).add_service(images);
    let routes = routes.add_service(health).add_service(reflection).prepare();
    let either = tower::service_fn(move |request: http::Request<hyper::body::Incoming>| {
        let (mut routes, service) = (routes.clone(), service.clone());
        async move {
            let kind = request.headers().get(http::header::CONTENT_TYPE);
            if kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc")) {
                return routes.call(request).await;
            }
            Ok(http_endpoints::answer(service, request).await)
        }
    });
    // Who asks for pages may have a token instead of a certificate.
    let serving = ServerTls { client_required: false, ..serving.clone() };
    daemon::net::server::serve(listener, Some(serving.config()?), either, ctx).await
}

/// Lets only the API server in.
#[allow(clippy::result_large_err)] // the form of an interceptor
fn only_callers(request: Request<()>) -> Result<Request<()>, Status> {
    let user = request
        .extensions()
        .get()
        .and_then(Peer::certificate)
        .and_then(|leaf| auth::identity::User::from_certificate(leaf));
    let may = user.is_some_and(|user| {
        CALLERS.contains(&user.name.as_str()) || user.in_group(auth::identity::MASTERS)
    });
    if may { Ok(request) } else { Err(Status::permission_denied("only the API server may ask")) }
}

/// The private containerd of an agent with this data directory.
#[must_use]
pub fn private_containerd(config: &Config) -> Containerd {
    let dir = config.data_dir.join("containerd");
    let mut own = Containerd::new(&dir, &config.containerd_program, &config.cni_bin_dir);
    own.handlers.extend(config.runtime_handlers.clone());
    own.registries_dir = Some(config.registries_dir.clone()).filter(|dir| dir.is_dir());
    match (config.cni_conf_dir.as_str(), config.cni) {
        ("", Cni::Ironclad) => {}
        ("", Cni::External) => {
            (own.cni_dir, own.cni_bin_dir) = (cni::USUAL_DIR.into(), cni::USUAL_PLUGINS.into())
        }
        (given, _) => own.cni_dir = given.into(),
    }
    own
}

/// The images of an agent's runtime, for who is on its machine.
///
/// # Errors
/// When no runtime answers there.
pub async fn images_here(config: &Config, ctx: &Context) -> anyhow::Result<import::ImageService> {
    let socket = match config.containerd_address.as_str() {
        "" => private_containerd(config).socket(),
        given => PathBuf::from(given),
    };
    let channel = runtime::channel(&socket);
    anyhow::ensure!(runtime::answers(&channel).await, "no containerd at {}", socket.display());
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
pub fn release_host(config: &Config) -> Running<'_> {
    Box::pin(remove_pods_and_mounts(config))
}

async fn remove_pods_and_mounts(config: &Config) -> anyhow::Result<()> {
    if config.containerd_address.is_empty() {
        private_containerd(config).remove_pods_and_stop().await?;
    } else {
        leave(config).await.context("leave containerd")?;
    }
    end_pods(config).await.context("remove cgroups")?;

    for dir in ["pods", "plugins"] {
        process::unmount_inside(&config.data_dir.join(dir))?;
    }

    registry::unshare(&config.data_dir).context("unmount the node's directory")?;
    registry::purge(&config.data_dir).context("remove the link to the node's directory")
}

/// Takes what is ours out of a containerd that is not: pods and the network's configuration.
async fn leave(config: &Config) -> anyhow::Result<()> {
    let channel = runtime::channel(Path::new(&config.containerd_address));
    if !runtime::answers(&channel).await {
        tracing::warn!(socket = config.containerd_address, "containerd is gone, with our pods");
        return Ok(());
    }
    let runtime = Runtime::new(channel);
    runtime.remove_everything(Path::new(&config.logs())).await?;
    cni::remove(&cni_dir(config, &runtime).await?).context("remove the network's configuration")
}

/// Where the CNI configuration goes: where containerd reads it, unless we are told otherwise.
async fn cni_dir(config: &Config, runtime: &Runtime) -> anyhow::Result<PathBuf> {
    if !config.cni_conf_dir.is_empty() {
        return Ok(PathBuf::from(&config.cni_conf_dir));
    }
    let (dir, _) = runtime.configured().await?;
    Ok(PathBuf::from(if dir.is_empty() { cni::USUAL_DIR } else { &dir }))
}

/// Removes logs and cgroups of our pods, and kills what is in these. Other clusters of this machine may have pods below the same root.
async fn end_pods(config: &Config) -> anyhow::Result<()> {
    let pods: Vec<String> = match std::fs::read_dir(config.data_dir.join("pods")) {
        Ok(pods) => {
            pods.flatten().filter_map(|entry| entry.file_name().into_string().ok()).collect()
        }
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Vec::new(),
        Err(error) => return Err(error).context("list pods"),
    };
    // The runtime may be gone that knew which.
    let roots = [config.cgroup_root.clone(), cgroup::systemd::named(&config.cgroup_root)];
    for uid in pods {
        symlinks::remove(&config.logs(), &uid).context("remove logs")?;
        for path in roots.iter().flat_map(|root| cgroup::of_pod(root, &uid)) {
            cgroup::end(&path).await.with_context(|| path.clone())?;
        }
    }
    Ok(roots.iter().try_for_each(|root| cgroup::prune(root))?)
}

/// Starts the agent over `channel` as parts of `ctx`, and returns the service that the API server
/// calls.
///
/// # Errors
/// When containerd cannot be started or its images cannot be made.
pub fn start<'a>(
    config: &'a Config,
    channel: Channel,
    ctx: &'a Context,
) -> Running<'a, NodeService> {
    Box::pin(join(config, channel, ctx))
}

async fn join(config: &Config, channel: Channel, ctx: &Context) -> anyhow::Result<NodeService> {
    std::fs::create_dir_all(&config.data_dir)
        .with_context(|| format!("create {}", config.data_dir.display()))?;
    let mut settings = config.settings()?;
    let (runtime, cni) = runtime(config).await?;
    if config.containerd_address.is_empty() {
        ctx.tasks.part("containerd", private_containerd(config).keep(ctx.clone()));
    }
    let client = Client::new(channel, "kubelet");
    let name = settings.name.clone();
    let cache = Cache::builder(client.clone())
        .kind::<Pod>(Select::all().fields(&format!("spec.nodeName={name}")))
        .kind::<Node>(Select::all().fields(&format!("metadata.name={name}")))
        .kind::<Service>(Select::all())
        .start(ctx);
    let machine = Machine::read(&config.data_dir);
    let events = Recorder::start(client.clone(), "kubelet", &name, ctx);
    bound_pods(&mut settings, &runtime, &machine, &events).await?;
    let mut facts = node_status::facts(&settings, &machine);
    facts.image_dir = runtime.image_dir().await.unwrap_or(facts.image_dir);
    facts.runtime = runtime.health().await?.version.split("://").take(1).collect();
    let pods = config.data_dir.join("pods");
    // Secrets below it are open to whoever a container runs as. They are not for users of the machine.
    std::fs::create_dir_all(&pods)
        .and_then(|()| {
            std::fs::set_permissions(&pods, std::os::unix::fs::PermissionsExt::from_mode(0o750))
        })
        .with_context(|| format!("create {}", pods.display()))?;
    let drivers = Arc::new(registry::Drivers::new(&config.data_dir));
    let mut volumes = volumes::Volumes::new(
        pods,
        client.clone(),
        runtime.channel().clone(),
        drivers.clone(),
        &name,
        ctx,
    );
    volumes.events = Some(events.clone());
    let kept = settings.reserve.memory(machine.memory_bytes);
    let shared = Shared {
        devices: Arc::new(device_manager::Devices::new(config.device_plugins())),
        claims: Arc::new(dra::Claims::open(&config.data_dir, client.clone(), &name)?),
        pins: Arc::new(state::Pins::open(&config.data_dir, config.machine()?, kept)?),
        events,
        reporter: status_manager::Reporter::start(client.clone(), ctx),
        volumes,
        client,
        cache,
        runtime,
        ctx: ctx.clone(),
        node: facts,
        owners: Mutex::new(HashMap::new()),
        inboxes: Mutex::default(),
        watches: Mutex::default(),
        config_maps: object_cache::Interner::default(),
        secrets: object_cache::Interner::default(),
        forgotten: Mutex::default(),
        weights: Mutex::default(),
        admitted: Mutex::default(),
        statics: static_pods::Statics::new(&config.static_pods_dir, &name, ctx.clock.now()),
        images: gc::Images::new(config.image_limits()),
        pulls: puller::Pulls::new(&config.data_dir, config.max_parallel_image_pulls),
        probed: Arc::default(),
        leaving: tokio::sync::watch::Sender::new(false),
        short: tokio::sync::watch::Sender::new(Vec::new()),
        reserve: settings.reserve.clone(),
    };
    Ok(keep(config, settings, Arc::new(shared), drivers, cni, ctx))
}

/// Makes the cgroup of all pods, in the way that the runtime has with cgroups.
async fn bound_pods(
    settings: &mut node_status::Settings,
    runtime: &Runtime,
    machine: &Machine,
    events: &Recorder,
) -> anyhow::Result<()> {
    if runtime.wants_slices().await? {
        settings.cgroup_root = cgroup::systemd::named(&settings.cgroup_root);
    }
    if let Err(error) = cgroup::may_swap(&settings.cgroup_root, settings.may_swap) {
        tracing::warn!(%error, "the kernel does not say whether pods may swap");
    }
    if let Err(error) = cgroup::make(&settings.cgroup_root, &settings.reserve.limits(machine)?) {
        tracing::warn!(%error, "the kernel does not hold pods together to what they may have");
    } else {
        let text = "Updated Node Allocatable limit across pods";
        events.record(gc::of_node(&settings.name), "Normal", "NodeAllocatableEnforced", text);
    }
    Ok(())
}

/// Starts the parts that keep a node, and returns the service that the API server calls.
fn keep(
    config: &Config,
    settings: node_status::Settings,
    shared: Arc<Shared>,
    drivers: Arc<registry::Drivers>,
    cni: PathBuf,
    ctx: &Context,
) -> NodeService {
    let (runtime, client, cache) =
        (shared.runtime.clone(), shared.client.clone(), shared.cache.clone());
    let (node, dir) = (settings.name.clone(), config.data_dir.clone());
    Agent::start(shared.clone(), &dir, ctx);
    ctx.tasks.endless("images", gc::keep(shared.clone()));
    ctx.tasks.part("device plugins", shared.devices.clone().run(ctx.clone()));
    ctx.tasks.part("news of plugins", shared.clone().tell_of_plugins());
    ctx.tasks.part("claims", shared.claims.clone().run(ctx.clone()));
    ctx.tasks.endless("processors", shared.pins.clone().run(runtime.clone()));
    let grace = config.shutdown_grace();
    if grace.all_s > 0 {
        ctx.tasks.part("shutdown", node_shutdown::run(shared.clone(), grace, ctx.clone()));
    }
    let claims = shared.claims.clone();
    let registry =
        plugin_manager::Plugins { client: client.clone(), node: node.clone(), drivers, claims };
    ctx.tasks.part("plugins", Arc::new(registry).run(dir.clone(), ctx.clone()));
    let keeper = node_status::run(
        settings,
        runtime.clone(),
        client.clone(),
        cache.clone(),
        (
            shared.devices.clone(),
            shared.volumes.clone(),
            shared.leaving.subscribe(),
            shared.short.subscribe(),
        ),
        ((config.cni == Cni::Ironclad).then_some(cni), dir.join("containerd/cni/state")),
        ctx.clone(),
    );
    ctx.tasks.part("node", keeper);
    ctx.tasks.part("volumes", volumes::reclaim::run(client.clone(), node, ctx.clone()));
    let logs = PathBuf::from(config.logs());
    let most = (u64::from(config.container_log_max_size_mib) << 20, config.container_log_max_files);
    ctx.tasks.part("log rotation", rotation::run(logs, most, runtime.clone(), ctx.clone()));
    let facts = shared.node.clone();
    let mut service =
        NodeService::new(runtime, client, cache, ctx.clone(), dir.join("exec"), facts);
    service.idle_max =
        std::time::Duration::from_secs(config.streaming_connection_idle_timeout_s.into());
    service.probed = shared.probed.clone();
    service.volumes = Some(shared.volumes.clone());
    service
}

/// The runtime with our images in it, and where its CNI configuration goes.
async fn runtime(config: &Config) -> anyhow::Result<(Runtime, PathBuf)> {
    // Before containerd mounts anything there.
    if let Err(error) = registry::share(&config.data_dir) {
        tracing::info!(%error, "the node's directory is no shared mount: mounts do not propagate");
    }
    let own = private_containerd(config);
    let given = Path::new(&config.containerd_address);
    let channel = if config.containerd_address.is_empty() {
        cni::complete(&own.cni_bin_dir, &config.cni_bin_dir).context("copy the CNI plugins")?;
        let channel = own.start().await?;
        import::end_leases(&channel).await.context("end old leases")?;
        channel
    } else {
        runtime::channel(given)
    };
    let runtime = Runtime::open(channel.clone()).await?;
    if !runtime.is_containerd() {
        return Ok((runtime.clone(), cni_dir(config, &runtime).await?));
    }
    for (image, program) in
        [(import::PAUSE_IMAGE, "ironclad-pause"), (import::DEMO_IMAGE, "ironclad-demo")]
    {
        let path = config.program(program);
        if path.exists() {
            import::ensure_packed(&channel, image, &path).await?;
        } else {
            tracing::warn!(path = %path.display(), image, "no such program: the image is not made");
        }
    }
    if config.containerd_address.is_empty() {
        return Ok((runtime, own.cni_dir));
    }
    // A containerd of others has its own idea of a pause image, which it could not pull without a registry.
    let (_, pause) = runtime.configured().await?;
    let program = config.program("ironclad-pause");
    if !pause.is_empty() && program.exists() && runtime.image(&pause).await?.is_none() {
        import::ensure_packed(&channel, &pause, &program).await?;
    }
    let cni = cni_dir(config, &runtime).await?;
    Ok((runtime, cni))
}
