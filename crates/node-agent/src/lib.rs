//! The node agent, Ironclad's kubelet. It runs the pods of one node on containerd or another CRI
//! runtime.
//!
//! - `pod`: pure decision logic, such as which containers to start or stop, the pod status and the
//!   runtime configuration.
//! - `pod_workers`: one worker per pod, which observes the runtime and applies those decisions.
//! - `allocation`: admits pods and in-place resizes.
//! - `prober`: liveness, readiness and startup probes.
//! - `status_manager`: writes pod status to the API server.
//! - `eviction` and `node_shutdown`: node-pressure eviction and graceful node shutdown.
//! - `retention`: expires the logs of deleted pods and the trash of local volumes.
//! - `static_pods`: static pods and their mirror pods.
//! - `plugin_manager`: registration of CSI and DRA plugins.
//! - `cm`: the CPU, memory, device and topology managers, DRA, pod cgroups and node allocatable.
//! - `volumes`: volume setup and teardown.
//! - `host`: cgroups, CNI configuration, user namespaces and machine information.
//! - `runtime`: the CRI client, CDI and the embedded containerd.
//! - `images`: image pulls, imports and garbage collection.
//! - `node_status`: node registration, status and heartbeats.
//! - `server`: logs, exec, attach and port-forward for the API server, and the kubelet's HTTP
//!   endpoints.
//!
//! `startup` creates these components and gives each one only the others that it calls.

mod allocation;
pub mod cm;
mod config;
mod events;
mod eviction;
pub mod host;
pub mod images;
pub mod logs;
mod metrics;
mod node_shutdown;
pub mod node_status;
mod plugin_manager;
mod plugin_registration;
pub mod pod;
pub mod pod_workers;
pub mod prober;
mod retention;
pub mod runtime;
mod secret_arguments;
pub mod server;
mod startup;
mod static_pods;
pub mod stats;
mod status_manager;
mod token_request;
mod unix_server;
mod usage_history;
pub mod volumes;
mod wireguard;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use daemon::net::server::Transport;
use daemon::net::tls::{Peer, ServerTls, TlsFiles};
use daemon::{Channel, Context, DaemonFuture, HostPort};
use tonic::{Request, Status};
use tower::Service as _;
use wire::apiserver::blobs_server::BlobsServer;
use wire::apiserver::containers_server::ContainersServer;
use wire::apiserver::host_ports_server::HostPortsServer;
use wire::apiserver::image_cache_server::ImageCacheServer;
use wire::apiserver::images_server::ImagesServer;
use wire::apiserver::node_server::NodeServer;
use wire::apiserver::system_logs_server::SystemLogsServer;
use wire::apiserver::volumes_server::VolumesServer;

use crate::runtime::Runtime;
use crate::startup::start_agent;
pub use config::{
    CloudProvider, Config, CpuList, ManagerPolicy, MemoryReservationPolicy, SwapBehavior,
    TopologyScope,
};
use host::cni::CniProvider;
use host::{cgroup, cni};
use logs::symlinks;
use runtime::containerd::process::EmbeddedContainerd;
use server::{NodeService, http_endpoints};
use volumes::csi::registry;

/// How often the agent looks for a serving certificate while it has none.
const CERTIFICATE_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The `main` function of `ironclad-node-agent`.
pub fn main() -> std::process::ExitCode {
    daemon::start("node-agent", run)
}

/// Runs the agent as a standalone daemon that talks to the API server over the network.
///
/// # Errors
/// If the configuration is invalid or containerd cannot be started.
pub async fn run(config: Config, ctx: Context) -> anyhow::Result<()> {
    let tls = config
        .tls
        .client()?
        .context("tls.ca is required: set it to the API server's CA certificate")?;

    let channel = config.server.connect(Some(&tls)).context("server")?;
    require_serving_paths(&config.serving)?;

    let service = start(&config, channel, &ctx).await?;
    ctx.health.started();
    serve_when_issued(&config, service, ctx).await
}

fn require_serving_paths(serving: &TlsFiles) -> anyhow::Result<()> {
    anyhow::ensure!(
        serving.ca.is_some() && serving.cert.is_some() && serving.key.is_some(),
        "serving.ca, serving.cert and serving.key are required: set them to the CA that signs \
         client certificates, and to the node's serving certificate and its key"
    );
    Ok(())
}

/// Waits until the `serving` certificate and its key exist, and then serves on `listen` until
/// shutdown. A worker gets them only after its Node is registered, and runs pods meanwhile.
///
/// # Errors
/// If a `serving` path is not set, or the address is in use.
pub async fn serve_when_issued(
    config: &Config,
    service: NodeService,
    ctx: Context,
) -> anyhow::Result<()> {
    require_serving_paths(&config.serving)?;
    let issued = ctx.shutdown.run_until_cancelled(wait_for_certificate(&config.serving)).await;
    let Some(serving) = issued else { return Ok(()) };

    daemon::metrics::track_certificates(&ctx.metrics, &config.serving.cert);
    serve(&config.listen, &serving, service, ctx).await
}

/// Waits until `files` hold a certificate with its key. The two are not written at the same instant.
async fn wait_for_certificate(files: &TlsFiles) -> ServerTls {
    let load = || -> anyhow::Result<ServerTls> {
        let serving = files.server()?.context("serving.cert is not set")?;
        serving.config()?;
        Ok(serving)
    };

    let mut logged_reason = String::new();
    loop {
        let reason = match load() {
            Ok(serving) => return serving,
            Err(error) => format!("{error:#}"),
        };

        if reason != logged_reason {
            tracing::info!(reason, "waiting for the serving certificate, which logs and exec need");
            logged_reason = reason;
        }
        tokio::time::sleep(CERTIFICATE_POLL_INTERVAL).await;
    }
}

/// Serves the gRPC API and the kubelet's HTTP endpoints on `address` until shutdown.
///
/// # Errors
/// If the address is in use or the certificate is invalid.
pub fn serve<'a>(
    address: &'a HostPort,
    serving: &'a ServerTls,
    service: NodeService,
    ctx: Context,
) -> DaemonFuture<'a> {
    Box::pin(serve_node_api(address, serving, service, ctx))
}

async fn serve_node_api(
    address: &HostPort,
    serving: &ServerTls,
    service: NodeService,
    ctx: Context,
) -> anyhow::Result<()> {
    anyhow::ensure!(
        serving.client_ca.is_some(),
        "serving.ca is required: set it to the CA that signs client certificates"
    );

    metrics::track_serving_certificate(&ctx.metrics, &serving.cert, &ctx.clock);
    let listener = daemon::net::server::bind(address, Transport::Tls).await?;
    let (reporter, health) = tonic_health::server::health_reporter();
    reporter.set_serving::<NodeServer<NodeService>>().await;

    let reflection = daemon::reflection_service(
        wire::DESCRIPTORS,
        &["ironclad.api.v1.Images", "ironclad.api.v1.Node"],
    );

    let node_server = NodeServer::with_interceptor(service.clone(), authorize_caller);
    let images = ImagesServer::with_interceptor(service.images(), authorize_caller);
    let logs = SystemLogsServer::with_interceptor(service.clone(), authorize_caller);
    let mut routes = tonic::service::Routes::new(node_server).add_service(images).add_service(logs);
    routes =
        routes.add_service(ContainersServer::with_interceptor(service.clone(), authorize_caller));
    routes =
        routes.add_service(HostPortsServer::with_interceptor(service.clone(), authorize_caller));
    if let Some(volumes) = service.volumes() {
        routes = routes.add_service(VolumesServer::with_interceptor(volumes, authorize_caller));
    }
    if let Some(blobs) = service.blobs() {
        let registry = blobs.registry.clone();
        routes = routes.add_service(BlobsServer::with_interceptor(registry, authorize_caller));
        routes = routes.add_service(ImageCacheServer::with_interceptor(blobs, authorize_caller));
    }
    let routes = routes.add_service(health).add_service(reflection).prepare();

    // gRPC and the kubelet's HTTP endpoints share one port. The content type tells them apart.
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

    if user.as_ref().is_some_and(may_call_node_agent) {
        Ok(request)
    } else {
        Err(Status::permission_denied("only the API server may call the node agent"))
    }
}

fn may_call_node_agent(user: &auth::User) -> bool {
    auth::identity::API_SERVER_CLIENT_NAMES.contains(&user.name.as_str())
        || user.in_group(auth::identity::MASTERS)
}

/// Returns the embedded containerd that belongs to this configuration.
#[must_use]
pub fn embedded_containerd(config: &Config) -> EmbeddedContainerd {
    let dir = config.data_dir.join("containerd");
    let mut containerd =
        EmbeddedContainerd::new(&dir, &config.containerd_program, &config.cni_bin_dir);
    containerd.unit.clone_from(&config.containerd_unit);
    containerd.handlers.extend(config.runtime_handlers.clone());
    containerd.registries_dir = Some(config.registries_dir.clone()).filter(|dir| dir.is_dir());
    containerd.registries = config.registries.clone();
    containerd.environment = config.http_proxy.environment(|name| std::env::var(name).ok());

    match (&config.cni_conf_dir, config.cni) {
        (None, CniProvider::Ironclad) => {}
        (None, CniProvider::External) => {
            (containerd.cni_dir, containerd.cni_bin_dir) =
                (cni::DEFAULT_CONF_DIR.into(), cni::DEFAULT_BIN_DIR.into())
        }
        (Some(configured), _) => containerd.cni_dir.clone_from(configured),
    }

    containerd
}

/// Returns the socket of the external runtime, or else that of the embedded containerd.
fn runtime_socket(config: &Config) -> PathBuf {
    config.containerd_address.clone().unwrap_or_else(|| embedded_containerd(config).socket())
}

/// Connects to the agent's runtime and returns an image service, for local CLI commands.
///
/// # Errors
/// If containerd does not respond.
pub async fn local_image_service(
    config: &Config,
    ctx: &Context,
) -> anyhow::Result<server::ImageService> {
    let socket = runtime_socket(config);
    let channel = runtime::unix_channel(&socket);
    anyhow::ensure!(
        runtime::is_responding(&channel).await,
        "cannot reach containerd at {}. Start Ironclad on this host first",
        socket.display()
    );

    let scratch = config.data_dir.join(server::EXEC_DIR);
    Ok(server::ImageService::new(Runtime::new(channel), ctx.clone(), scratch))
}

/// Stops a stopped agent's containers within their grace periods, and then its containerd, and
/// removes their mounts, network namespaces and cgroups. Images, logs and exit codes are kept, so
/// the next start resembles one after a reboot.
///
/// # Errors
/// Fails if a container cannot be stopped, or a mount or cgroup cannot be removed.
pub fn stop_containers(config: &Config) -> DaemonFuture<'_> {
    Box::pin(async move {
        if config.containerd_address.is_none() {
            embedded_containerd(config).stop_pods_and_exit().await?;
        } else {
            let channel = runtime::unix_channel(&runtime_socket(config));
            let runtime = Runtime::connect(channel).await?;
            runtime.stop_all_pods(Path::new(&config.pod_logs_dir())).await?;
        }

        remove_cgroups_and_mounts(config).await
    })
}

/// Checks that the runtime of a running agent can start a pod, by starting and removing a sandbox.
///
/// # Errors
/// Fails with the runtime's reason if it is not ready or cannot start the sandbox.
pub fn check_sandbox(config: &Config) -> DaemonFuture<'_> {
    Box::pin(async move {
        let socket = runtime_socket(config);
        let runtime = Runtime::connect(runtime::unix_channel(&socket)).await?;

        let mut cgroup_root = config.cgroup_root.clone();
        if runtime.uses_systemd_cgroups().await? {
            cgroup_root = cgroup::systemd::slice_name(&cgroup_root);
        }

        let checked = runtime.check_sandbox(&cgroup_root, config.cni).await;
        checked.map_err(|error| anyhow::anyhow!("{}", error.description()))
    })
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
    if config.containerd_address.is_none() {
        embedded_containerd(config).remove_pods_and_stop().await?;
    } else {
        clean_up_external_containerd(config)
            .await
            .context("cannot remove pods from the external containerd")?;
    }

    for uid in pod_uids(config)? {
        symlinks::remove_pod_logs(&config.pod_logs_dir(), &uid).context("cannot remove logs")?;
    }
    remove_cgroups_and_mounts(config).await
}

/// Removes what the agent itself has set up on the host for its pods, outside of their files.
async fn remove_cgroups_and_mounts(config: &Config) -> anyhow::Result<()> {
    remove_pod_cgroups(config).await.context("cannot remove cgroups")?;

    for dir in ["pods", "plugins"] {
        host::mounts::unmount_inside(&config.data_dir.join(dir))?;
    }
    local_storage::detach_block_devices(&config.data_dir).context("cannot detach block volumes")?;

    registry::remove_shared_mount(&config.data_dir)
        .context("cannot unmount the node's directory")?;
    registry::remove_kubelet_dir_link(&config.data_dir)
        .context("cannot remove the link to the node's directory")
}

/// Removes our pods and CNI configuration from an external containerd.
async fn clean_up_external_containerd(config: &Config) -> anyhow::Result<()> {
    let channel = runtime::unix_channel(&runtime_socket(config));
    if !runtime::is_responding(&channel).await {
        tracing::warn!(
            socket = %runtime_socket(config).display(),
            "containerd is unreachable, skipping pod removal"
        );
        return Ok(());
    }

    let runtime = Runtime::new(channel);
    runtime.remove_all_pods(Path::new(&config.pod_logs_dir())).await?;
    cni::remove(&cni_dir(config, &runtime).await?).context("cannot remove the CNI configuration")
}

/// Returns the CNI configuration directory: `cni_conf_dir` if set, otherwise the one that
/// containerd reads.
async fn cni_dir(config: &Config, runtime: &Runtime) -> anyhow::Result<PathBuf> {
    if let Some(dir) = &config.cni_conf_dir {
        return Ok(dir.clone());
    }
    let dir = runtime.cri_config().await?.cni_conf_dir;
    Ok(PathBuf::from(if dir.is_empty() { cni::DEFAULT_CONF_DIR } else { &dir }))
}

/// Returns the UIDs of the pods that have a directory.
fn pod_uids(config: &Config) -> anyhow::Result<Vec<String>> {
    match std::fs::read_dir(config.data_dir.join("pods")) {
        Ok(entries) => {
            Ok(entries.flatten().filter_map(|entry| entry.file_name().into_string().ok()).collect())
        }
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(error).context("cannot list pods"),
    }
}

/// Removes the cgroups of our pods and kills their remaining processes. Other clusters on this host
/// may share the cgroup root, so it is only pruned.
async fn remove_pod_cgroups(config: &Config) -> anyhow::Result<()> {
    // The runtime that determined the cgroup driver may be gone, so try both layouts.
    let roots = [config.cgroup_root.clone(), cgroup::systemd::slice_name(&config.cgroup_root)];
    for uid in pod_uids(config)? {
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

#[cfg(test)]
mod tests {
    use auth::pki::CertificateAuthority;

    use super::*;

    #[tokio::test]
    async fn serving_waits_for_a_certificate_and_its_own_key() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, pem: &str| std::fs::write(dir.path().join(name), pem).unwrap();
        let files = TlsFiles::in_dir(dir.path(), "node");
        let is_issued = || futures::FutureExt::now_or_never(wait_for_certificate(&files)).is_some();

        let mut waiting = std::pin::pin!(wait_for_certificate(&files));
        assert!(futures::FutureExt::now_or_never(waiting.as_mut()).is_none());

        let own = CertificateAuthority::generate("own", 0).unwrap();
        let other = CertificateAuthority::generate("other", 0).unwrap();
        write("ca.crt", &own.pair().cert);
        write("node.crt", &own.pair().cert);
        write("node.key", &other.pair().key);
        assert!(!is_issued());

        write("node.key", &own.pair().key);
        assert_eq!(waiting.await.key, own.pair().key);
    }

    #[test]
    fn only_api_servers_and_masters_may_call_the_node_agent() {
        for (name, group, is_allowed) in [
            ("kube-apiserver", "", true),
            ("root", "system:masters", true),
            ("system:node:n1", "system:nodes", false),
            ("kubernetes-admin", "kubeadm:cluster-admins", false),
        ] {
            let user = auth::User::authenticated(name, &[group]);
            assert_eq!(may_call_node_agent(&user), is_allowed, "{name}");
        }
    }
}
