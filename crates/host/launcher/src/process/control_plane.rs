//! Runs the store, the API server, the scheduler and the controller manager in this process.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::Context as _;
use apiserver::{LocalAgents, Server};
use auth::User;
use client::Client;
use daemon::{Channel, Context};
use host::component_status::names;
use host::data_dir::DataDir;
use host::recorded_members::{self, CLIENT_PORT, PEER_PORT};
use membership::identity::{self, EmptyStore};
use membership::members;
use pki::admin_credentials;

use super::RunOptions;
use super::embedded::supervise;
use crate::plan::{Daemon, HostPlan};
use crate::progress::Progress;

/// How long the store may wait for a leader before the user is told.
const QUORUM_HINT_DELAY: Duration = Duration::from_secs(15);

/// A control plane in this process.
#[derive(Clone)]
pub(super) struct ControlPlane {
    server: Server,
    /// The registry through which the API server reaches the local node agent.
    pub(super) agents: LocalAgents,
    /// The store, if other hosts can reach it.
    own_member: Option<Channel>,
}

impl ControlPlane {
    /// Starts the plan's control plane. Returns `None` on a worker.
    pub(super) async fn start(
        plan: &HostPlan,
        options: RunOptions,
        progress: &Progress,
        ctx: &Context,
    ) -> anyhow::Result<Option<Self>> {
        let Some(config) = plan.apiserver.clone() else { return Ok(None) };
        let data_dir = plan.data_dir();
        let listener = apiserver::bind(&config).await?;

        let empty_store = if options.accept_data_loss {
            identity::check_data_loss_is_acceptable(data_dir)?;
            EmptyStore::Accept
        } else {
            EmptyStore::Reject
        };

        progress.starting(names::STORE);
        let store = tokio::select! {
            store = open_store(plan, &config, options, ctx) => store?,
            never = report_missing_quorum(data_dir, progress) => match never {},
        };
        identity::verify(data_dir, store.clone(), empty_store, ctx).await?;
        progress.running(names::STORE);

        progress.starting(names::API_SERVER);
        let agents = LocalAgents::default();
        let server = apiserver::open(&config, store.clone(), &agents, ctx).await?;
        ctx.tasks.spawn_critical("API server", {
            let server = server.clone();
            async move { server.serve(&config, listener).await }
        });

        let has_member = plan.store.is_some() && plan.host.member_address.is_some();
        let control_plane = Self { server, agents, own_member: has_member.then_some(store) };
        control_plane.write_kubeconfigs(plan).await?;
        progress.running(names::API_SERVER);

        control_plane.start_scheduler_and_controllers(plan, progress, ctx)?;
        Ok(Some(control_plane))
    }

    /// Returns a channel to the API server that authenticates as `user`.
    pub(super) fn channel(&self, user: &str, groups: &[&str]) -> Channel {
        self.server.channel(User::authenticated(user, groups))
    }

    fn admin_channel(&self) -> Channel {
        self.channel("ironclad:control-plane", &[auth::identity::MASTERS])
    }

    pub(super) fn agent_connections(&self) -> host_agent::Connections {
        host_agent::Connections {
            api_server: self.admin_channel(),
            own_api_server: self.admin_channel(),
            own_member: self.own_member.clone(),
        }
    }

    /// Writes the administrator's kubeconfigs. A full disk or a failing webhook must not stop the
    /// start, and the host agent tries again.
    async fn write_kubeconfigs(&self, plan: &HostPlan) -> anyhow::Result<()> {
        let url = plan.settings.cluster.local_api_url();
        let client = Client::new(self.admin_channel(), "ironclad");

        admin_credentials::sync(plan.data_dir(), &url, &client).await.or_else(|error| {
            let error = format!("{error:#}");
            tracing::info!(error, "failed to update the admin kubeconfig, will retry");
            admin_credentials::write_offline(plan.data_dir(), &url)
        })
    }

    fn start_scheduler_and_controllers(
        &self,
        plan: &HostPlan,
        progress: &Progress,
        ctx: &Context,
    ) -> anyhow::Result<()> {
        if let Some(config) = plan.scheduler.clone() {
            let channel = self.channel("system:kube-scheduler", &[]);

            supervise(Daemon::Scheduler.display_name(), progress, ctx, move |daemon_ctx| {
                let config = config.clone();
                let channel = channel.clone();
                async move { scheduler::start(&config, channel, daemon_ctx).await }
            });
        }

        if let Some(config) = plan.controller_manager.clone() {
            let channel = self.channel("system:kube-controller-manager", &[]);
            let ca = pki::key_rotation::read_pki_file(&plan.data_dir().pki(), "ca.crt")?;

            supervise(Daemon::ControllerManager.display_name(), progress, ctx, move |daemon_ctx| {
                let config = config.clone();
                let channel = channel.clone();
                let ca = ca.clone();
                async move { controller_manager::start(&config, channel, &ca, daemon_ctx).await }
            });
        }
        Ok(())
    }
}

/// Says what to do once one of several members has waited too long for the others.
async fn report_missing_quorum(data_dir: &DataDir, progress: &Progress) -> Infallible {
    tokio::time::sleep(QUORUM_HINT_DELAY).await;

    let members = recorded_members::recorded_members(data_dir);
    if members.len() > 1 && data_dir.kubeconfig().exists() {
        let members = Vec::from_iter(members).join(", ");
        tracing::warn!(members, "the store has no quorum yet");
        let advice = "Start the other hosts or, if they are lost, see 'ironclad cluster status'";
        progress.failing(names::STORE, format!("no quorum among {members}. {advice}"));
    }

    std::future::pending().await
}

/// Opens the plan's store, or connects to the external one that the API server's settings name.
async fn open_store(
    plan: &HostPlan,
    api: &apiserver::Config,
    options: RunOptions,
    ctx: &Context,
) -> anyhow::Result<Channel> {
    let Some(mut config) = plan.store.clone() else {
        let tls = api.store.tls.client().context("apiserver.store.tls")?;
        return api.store.endpoints.connect(tls.as_ref());
    };
    config.accept_data_loss = options.accept_data_loss;

    // Only other hosts connect over the network, so loopback stays free for an etcd on this one.
    if let Some(address) = plan.host.member_address {
        config.client.listen = Some(SocketAddr::new(address, CLIENT_PORT).into());
        config.peer.listen = Some(SocketAddr::new(address, PEER_PORT).into());
    }

    // The store shares the process's tasks, because its failure stops the process.
    let ctx = &Context { metrics: ctx.metrics.for_embedded_daemon(names::STORE), ..ctx.clone() };
    let store = store::open(&config, ctx).await.context("cannot open the store")?;
    let channel = daemon::net::channel::in_memory(store.routes(), ());

    if let Some(address) = plan.host.member_address {
        record_members(&store, plan.data_dir().clone(), ctx);
        let served = store::serve(&store, &config.client, ctx).await;
        served.context("cannot serve the store to other hosts")?;

        if plan.host.initial_cluster.is_some() {
            members::wait_until_promoted(channel.clone(), plan.data_dir(), address, ctx).await?;
        }
    }

    Ok(channel)
}

/// Keeps the list of members on disk up to date.
fn record_members(store: &store::Store, data_dir: DataDir, ctx: &Context) {
    let mut membership = store.server().members.subscribe();
    membership.mark_changed();

    ctx.tasks.spawn(ctx.shutdown.clone().run_until_cancelled_owned(async move {
        while membership.changed().await.is_ok() {
            let members = membership.borrow_and_update().members.clone();
            recorded_members::record(&data_dir, &members);
        }
    }));
}
