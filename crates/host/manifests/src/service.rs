//! `ironclad-manifests`: applies the manifests directory of a host with one service per daemon. It
//! also keeps the administrator's kubeconfigs valid.

use std::path::PathBuf;

use daemon::Context;
use serde::{Deserialize, Serialize};

use host::data_dir::DataDir;
use host::settings::{Overrides, Settings};
use pki::admin_credentials;
use host::connection;

/// Settings of `ironclad-manifests`. The directory itself is `cluster.manifests_dir`.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Config {
    /// The cluster's data directory, if it is not the default one.
    data_dir: Option<PathBuf>,
}

impl daemon::Config for Config {}

/// Runs the daemon with the host's admin credentials.
pub(crate) async fn run(config: Config, ctx: Context) -> anyhow::Result<()> {
    let data_dir = DataDir::new(config.data_dir.as_deref());
    let dir = Settings::load(&data_dir, &Overrides::default())?.cluster.manifests_dir;
    let channel = connection::admin_channel(&data_dir)?;

    // This is the host's only long-running service with these credentials.
    let server = connection::host_connection(&data_dir)?.server;
    ctx.tasks.spawn(admin_credentials::run(data_dir.clone(), server, channel.clone(), ctx.clone()));

    ctx.health.started();
    super::run(dir.into(), data_dir, channel, ctx).await
}
