//! The host agent on a control-plane host: publishes `cluster-info`, tracks the store's members and
//! the API servers, applies manifests, schedules backups, and detects expiring certificates.

use std::time::Duration;

use anyhow::Context as _;
use client::{Client, Patch};
use daemon::{Backoff, Channel, Context};
use host::data_dir::DataDir;
use host::kubeconfig::{CLUSTER_INFO, CLUSTER_INFO_NAMESPACE};
use host::settings::{Component, shared};
use host::{apiserver_endpoints, cluster_info};
use k8s_openapi::api::core::v1::ConfigMap;
use manifests::packaged_crds::{self, GATEWAY_API, SNAPSHOT_API};
use membership::members;
use membership::turns::Turns;
use pki::{admin_credentials, issue, key_rotation};

use crate::cluster_config;
use crate::config::Config;
use crate::node_role;
use crate::reload::Reload;

/// The interval between checks for a requested renewal and for due certificates. The wall clock may be
/// set, or may jump after a suspend.
const RENEWAL_CHECK_INTERVAL: Duration = Duration::from_secs(5);

const PUBLISH_INITIAL_BACKOFF: Duration = Duration::from_millis(100);
const PUBLISH_MAX_BACKOFF: Duration = Duration::from_secs(10);

/// How the agent reaches the control plane. Both API channels are in `system:masters`.
#[derive(Clone)]
pub struct Connections {
    /// Any API server.
    pub api_server: Channel,
    /// Only this host's API server.
    pub own_api_server: Channel,
    /// This host's store member, unless other hosts cannot reach it or the store is external.
    pub own_member: Option<Channel>,
}

impl Connections {
    /// Connects over the network, and starts to follow the store's members.
    pub(crate) fn open(config: &Config, ctx: &Context) -> anyhow::Result<Self> {
        let data_dir = DataDir::new(Some(&config.data_dir));
        let tls = config.tls.client()?.context("tls.ca is not set")?;

        let has_member =
            config.host.member_address.is_some() && config.cluster.store_endpoints.is_empty();
        let own_member = has_member.then(|| members::own_channel(&data_dir)).transpose()?;
        if let Some(member) = own_member.clone() {
            ctx.tasks.spawn_loop("store members", members::poll_members(member, data_dir));
        }

        let own_url = config.cluster.local_api_url();
        Ok(Self {
            api_server: config.server.connect(Some(&tls))?,
            own_api_server: daemon::net::channel::connect(&own_url, Some(&tls))?,
            own_member,
        })
    }
}

/// The agent of a control-plane host.
pub(crate) struct ControlPlaneAgent {
    data_dir: DataDir,
    /// The name of the host's Node, if it has one.
    node_name: Option<String>,
    connections: Connections,
    certificates: issue::RenewedCertificates,
}

impl ControlPlaneAgent {
    /// Starts the tasks that run until shutdown.
    pub(crate) fn start(
        config: &Config,
        connections: Connections,
        ctx: &Context,
    ) -> anyhow::Result<Self> {
        let Config { host, cluster, .. } = config;
        let data_dir = DataDir::new(Some(&config.data_dir));
        let admin_channel = || connections.api_server.clone();

        let url = cluster.local_api_url();
        ctx.tasks.spawn(admin_credentials::run(
            data_dir.clone(),
            url,
            admin_channel(),
            ctx.clone(),
        ));

        let own_address = host.external_api_address(cluster);
        let ca = key_rotation::read_pki_file(&data_dir.pki(), "ca.crt")?;
        let info = cluster_info::config_map(own_address, &ca, cluster)?;
        ctx.tasks.spawn(publish_cluster_info(info, admin_channel(), ctx.clone()));

        ctx.tasks.spawn(cluster_config::rollout::run(
            cluster_config::client(connections.own_api_server.clone()),
            data_dir.clone(),
            shared::values_of(cluster, &config.backup),
            ctx.clone(),
        ));

        if let Some(address) = host.member_address {
            track_api_servers(
                format!("https://{own_address}"),
                data_dir.clone(),
                admin_channel(),
                ctx,
            );
            if let Some(member) = connections.own_member.clone() {
                let sync = members::sync_peer_url(member, address);
                ctx.tasks.spawn(ctx.shutdown.clone().run_until_cancelled_owned(sync));
            }
        }

        let dir = cluster.manifests_dir.clone();
        let manifests = manifests::run(dir, data_dir.clone(), admin_channel(), ctx.clone());
        ctx.tasks.spawn_critical("manifests", manifests);
        let helm = manifests::helm::Config {
            kubeconfig: data_dir.kubeconfig(),
            pki_dir: data_dir.pki(),
            api_url: cluster.local_api_url(),
            identity: host.node_name.clone(),
            cluster_domain: cluster.cluster_domain.clone(),
        };
        let charts = manifests::helm::run(helm, admin_channel(), ctx.clone());
        ctx.tasks.spawn_critical("Helm controller", async {
            charts.await;
            Ok(())
        });

        for (api, is_used) in [
            (GATEWAY_API, host.has_node && cluster.is_enabled(Component::Ingress)),
            (SNAPSHOT_API, cluster.is_enabled(Component::LocalPath)),
        ] {
            if is_used {
                let install = packaged_crds::install(api, admin_channel());
                ctx.tasks.spawn(ctx.shutdown.clone().run_until_cancelled_owned(install));
            }
        }

        // The data of volumes has a connection of its own, so that it cannot delay the Lease.
        let volumes =
            volumes::VolumeClient::new(admin_channel(), connections.own_api_server.clone());
        let volume_config = volumes::Config {
            data_dir: data_dir.clone(),
            node_name: host.node_name.clone(),
            has_node: host.has_node,
            has_network_policies: cluster.is_enabled(Component::NetworkPolicy),
            backup: config.backup.clone(),
            images: std::sync::Arc::new(images::ImageController(data_dir.clone())),
        };
        let controller = volumes::run(volumes, volume_config, ctx.clone());
        ctx.tasks.spawn_critical("volume controller", async {
            controller.await;
            Ok(())
        });

        let runner = releases::run(admin_channel(), host.node_name.clone(), ctx.clone());
        ctx.tasks.spawn_critical("release runner", async {
            runner.await;
            Ok(())
        });

        ctx.tasks.spawn_loop("access grants", access_grants::run(admin_channel(), ctx.clone()));

        if cluster.store_endpoints.is_empty() {
            store_backup::schedule::start(&data_dir, &config.backup, ctx);
        }

        let node_name = host.has_node.then(|| host.node_name.clone());
        if let Some(name) = node_name.clone() {
            ctx.tasks.spawn(node_role::mark_control_plane(name, admin_channel(), ctx.clone()));
        }

        Ok(Self {
            certificates: issue::RenewedCertificates::new(&data_dir, cluster, host),
            data_dir,
            node_name,
            connections,
        })
    }

    pub(crate) fn api_server(&self) -> Channel {
        self.connections.api_server.clone()
    }

    pub(crate) fn own_api_server(&self) -> Channel {
        self.connections.own_api_server.clone()
    }

    pub(crate) fn own_member(&self) -> Option<Channel> {
        self.connections.own_member.clone()
    }

    /// Returns when a certificate is due, or when the host has applied a step of a key rotation.
    pub(crate) async fn wait_for_credentials(&self, turns: &Turns, ctx: &Context) -> Reload {
        if let Err(error) = issue::confirm_renewal(&self.data_dir) {
            tracing::warn!(error = format!("{error:#}"), "failed to confirm the renewal");
        }

        let certificates_due = async {
            while !self.certificates.is_any_due(ctx.clock.now().as_second())
                && !issue::is_renewal_requested(&self.data_dir)
            {
                tokio::time::sleep(RENEWAL_CHECK_INTERVAL).await;
            }
        };

        // A step counts as done only once this host's own API server works with it.
        let api = self.own_api_server();
        let step =
            key_rotation::wait_for_step(&self.data_dir, self.node_name.as_deref(), api, turns, ctx);

        tokio::select! {
            () = certificates_due => Reload::CertificatesDue,
            () = step => Reload::KeysRotated,
        }
    }
}

/// Keeps the saved URLs of all API servers up to date, for this host's daemons and commands.
fn track_api_servers(own_url: String, data_dir: DataDir, channel: Channel, ctx: &Context) {
    let save = move |urls: Vec<String>| {
        apiserver_endpoints::save_urls(&data_dir, &urls);
        apiserver_endpoints::publish_failover_urls(&data_dir, &own_url)
    };

    ctx.tasks
        .spawn_critical("servers", apiserver_endpoints::watch_urls(channel, ctx.clone(), save));
}

/// Applies the `cluster-info` ConfigMap, retrying until it succeeds.
async fn publish_cluster_info(info: ConfigMap, channel: Channel, ctx: Context) {
    let client = Client::new(channel, "ironclad");
    let body = serde_json::json!(info);
    let mut backoff = Backoff::new(PUBLISH_INITIAL_BACKOFF, PUBLISH_MAX_BACKOFF);

    let publish = async {
        loop {
            let patch = Patch::Apply { body: body.clone(), force: true };
            match client.patch::<ConfigMap>(CLUSTER_INFO_NAMESPACE, CLUSTER_INFO, patch).await {
                Ok(_) => return,
                Err(error) => tracing::info!(%error, "failed to publish cluster-info, will retry"),
            }

            tokio::time::sleep(backoff.delay()).await;
        }
    };
    ctx.shutdown.run_until_cancelled(publish).await;
}
