//! Runs the node agent and the proxy in this process.

use std::sync::Arc;
use std::time::Duration;

use daemon::net::channel::ServerUrls;
use daemon::net::tls::TlsFiles;
use daemon::{Channel, Context};
use host::component_status::names;
use pki::credentials::{NodeCredentials, PROXY};

use super::control_plane::ControlPlane;
use super::embedded::supervise;
use crate::plan::HostPlan;
use crate::progress::Progress;

/// For this long after the agent's start, its network is usually not ready yet. The sandbox check
/// is repeated quickly, and its failures are not reported.
const SANDBOX_GRACE_PERIOD: Duration = Duration::from_secs(3);
const SANDBOX_FAST_RETRY: Duration = Duration::from_millis(25);
const SANDBOX_MAX_RETRY: Duration = Duration::from_secs(5);

/// What the node's daemons share.
#[derive(Clone)]
struct NodeRunner {
    /// The control plane in this process. `None` on a worker.
    control_plane: Option<ControlPlane>,
    /// The credentials of a worker.
    credentials: Option<Arc<NodeCredentials>>,
    /// Whether API servers on other hosts call the node agent.
    has_remote_callers: bool,
    progress: Progress,
}

/// Starts the plan's node, if it has one.
pub(super) fn start(
    plan: &HostPlan,
    control_plane: Option<ControlPlane>,
    credentials: Option<Arc<NodeCredentials>>,
    progress: &Progress,
    ctx: &Context,
) {
    let has_remote_callers = control_plane.is_none() || plan.host.member_address.is_some();
    let node =
        NodeRunner { control_plane, credentials, has_remote_callers, progress: progress.clone() };
    progress.set_node(plan.node_probes());

    if let Some(config) = plan.proxy.clone() {
        let node = node.clone();
        supervise(names::PROXY, progress, ctx, move |daemon_ctx| {
            node.clone().run_proxy(config.clone(), daemon_ctx)
        });
    }

    if let Some(config) = plan.node_agent.clone() {
        supervise(names::NODE_AGENT, progress, ctx, move |daemon_ctx| {
            node.clone().run_agent(config.clone(), daemon_ctx)
        });
    }
}

/// Connects to the API servers on other hosts.
fn connect(servers: &ServerUrls, tls: &TlsFiles) -> anyhow::Result<Channel> {
    servers.connect(tls.client()?.as_ref())
}

impl NodeRunner {
    async fn run_proxy(self, config: proxy::Config, ctx: Context) -> anyhow::Result<()> {
        // A worker's proxy certificate works only after its Node is registered.
        if let Some(credentials) = &self.credentials {
            ctx.shutdown.run_until_cancelled(credentials.wait_for_registration()).await;
        }

        let channel = match &self.control_plane {
            Some(local) => local.channel(PROXY.user, &[]),
            None => connect(&config.server, &config.tls)?,
        };
        proxy::start(&config, channel, ctx).await
    }

    /// Starts the node agent and serves its API: in memory to a local API server, and over TLS to
    /// the others.
    async fn run_agent(self, config: node_agent::Config, ctx: Context) -> anyhow::Result<()> {
        let name = config.name();
        let channel = match &self.control_plane {
            Some(local) => local.channel(&format!("system:node:{name}"), &["system:nodes"]),
            None => connect(&config.server, &config.tls)?,
        };
        let service = node_agent::start(&config, channel, &ctx).await?;

        self.progress.starting(names::SANDBOX);
        let check = check_sandbox(config.clone(), self.progress.clone());
        ctx.tasks.spawn(ctx.shutdown.clone().run_until_cancelled_owned(check));
        ctx.health.started();

        if let Some(local) = &self.control_plane {
            let routes = tonic::service::Routes::new(service.clone().server());
            let routes = routes.add_service(service.system_logs_server());
            let routes = routes.add_service(service.containers_server());
            let routes = routes.add_service(service.host_ports_server());
            let mut routes = routes.add_service(service.images().server());
            if let Some(volumes) = service.volumes() {
                routes = routes.add_service(volumes.server());
            }
            if let Some(blobs) = service.blobs() {
                routes = blobs.add_to(routes);
            }
            local.agents.insert(&name, daemon::net::channel::in_memory(routes.prepare(), ()));
        }
        if let Some(credentials) = &self.credentials {
            credentials.register_metrics(&ctx.metrics);
        }

        if self.has_remote_callers {
            return node_agent::serve_when_issued(&config, service, ctx).await;
        }
        ctx.shutdown.cancelled().await;
        Ok(())
    }
}

/// Retries until the runtime can start a pod sandbox, and reports the outcome.
async fn check_sandbox(config: node_agent::Config, progress: Progress) {
    let start = tokio::time::Instant::now();
    let mut backoff = daemon::Backoff::new(SANDBOX_FAST_RETRY, SANDBOX_MAX_RETRY);

    while let Err(error) = node_agent::check_sandbox(&config).await {
        if start.elapsed() < SANDBOX_GRACE_PERIOD {
            tokio::time::sleep(SANDBOX_FAST_RETRY).await;
        } else {
            // The ID of the sandbox differs on each attempt.
            let error = format!("{error:#}");
            let cause = error.split_once("\": ").map_or(error.as_str(), |(_sandbox, cause)| cause);
            progress.failing(names::SANDBOX, cause.to_owned());
            tokio::time::sleep(backoff.delay()).await;
        }
    }

    progress.running(names::SANDBOX);
}
