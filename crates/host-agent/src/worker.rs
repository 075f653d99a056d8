//! The host agent on a worker, which obtains its certificates through the API.

use std::net::IpAddr;
use std::sync::Arc;

use anyhow::Context as _;
use daemon::{Channel, Context};
use host::apiserver_endpoints;
use host::data_dir::DataDir;
use host::data_dir::join_config::NOT_JOINED_MESSAGE;
use pki::credentials::{NODE_CERT, NodeCredentials, PROXY};

use crate::config::Config;
use crate::reload::Reload;

/// The agent of a worker.
pub(crate) struct WorkerAgent {
    credentials: Arc<NodeCredentials>,
    addresses: Vec<IpAddr>,
    node_channel: Channel,
}

impl WorkerAgent {
    /// Starts the tasks that run until shutdown.
    pub(crate) fn start(config: &Config, ctx: &Context) -> anyhow::Result<Self> {
        let data_dir = DataDir::new(Some(&config.data_dir));
        let credentials = NodeCredentials::open(&data_dir)?.context(NOT_JOINED_MESSAGE)?;
        let credentials = Arc::new(credentials);
        let addresses = config.host.addresses.to_vec();

        let servers = track_api_servers(credentials.clone(), data_dir, ctx.clone());
        ctx.tasks.spawn_critical("servers", servers);

        // The node agent serves as soon as the certificate is on disk.
        ctx.tasks.spawn(ctx.shutdown.clone().run_until_cancelled_owned({
            let credentials = credentials.clone();
            let addresses = addresses.clone();
            let ctx = ctx.clone();
            async move { credentials.obtain_serving_certificate(&addresses, &ctx).await }
        }));

        Ok(Self { node_channel: credentials.channel(NODE_CERT)?, credentials, addresses })
    }

    pub(crate) fn credentials(&self) -> Arc<NodeCredentials> {
        self.credentials.clone()
    }

    /// Returns a channel to the API servers with the node's identity.
    pub(crate) fn node_channel(&self) -> Channel {
        self.node_channel.clone()
    }

    /// Returns when a certificate or the CA bundle has been replaced.
    pub(crate) async fn wait_for_credentials(&self, ctx: &Context) -> Reload {
        self.credentials.wait_for_renewal(&self.addresses, ctx).await;
        Reload::CertificatesDue
    }
}

/// Tracks the cluster's API servers, for this host's daemons and for its next start.
async fn track_api_servers(
    credentials: Arc<NodeCredentials>,
    data_dir: DataDir,
    ctx: Context,
) -> anyhow::Result<()> {
    let mut config = credentials.config.clone();
    let save = |urls: Vec<String>| {
        let previous = config.clone();
        config.set_servers(urls);
        if config == previous {
            return Ok(());
        }

        credentials.servers.set(config.preferred_servers());
        config.write(&data_dir)?;
        apiserver_endpoints::publish_failover_urls(&data_dir, "")
    };

    credentials.wait_for_registration().await;
    apiserver_endpoints::watch_urls(credentials.channel(PROXY.file)?, ctx, save).await
}
