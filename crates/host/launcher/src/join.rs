//! `ironclad join`: adds this host to an existing cluster as a worker or control-plane node.

use daemon::outln;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context as _, bail};
use daemon::Context;

use backup::upgrade::back_up_if_upgrading;
use crate::control_plane::{self, StartOptions};
use pki::credentials::{NodeCredentials, PROXY};
use host::data_dir::DataDir;
use pki::enrollment::{self, Invitation};
use membership::identity::{self, StoreLocation};
use host::node_address::AddressDetector;
use crate::node_components::{self, ApiServerHandle, NodeConfig};
use backup::recovery;
use host::settings::{Layout, Overrides, Settings};
use crate::supervisor::{self, Reload};
use host::apiserver_endpoints;
use crate::install;
use crate::preflight;
use crate::readiness;

/// The settings of `ironclad join`.
#[derive(Debug, Clone)]
pub struct JoinOptions {
    /// How to join, if this host has not joined yet.
    pub invitation: Invitation,
    /// Data directory of the node. Default: /var/lib/ironclad for root.
    pub data_dir: Option<PathBuf>,
    /// Run in the background and return once the node is ready.
    pub detach: bool,
    /// Start even if this host's store has lost acknowledged writes, if it is the only member
    /// left.
    pub accept_data_loss: bool,
    /// The settings on the command line.
    pub overrides: Overrides,
}

/// Starts this host as a node, joining first if needed. Returns when it stops or, with `detach`,
/// when it is ready.
pub fn start(args: &JoinOptions) -> anyhow::Result<()> {
    let data_dir = DataDir::new(args.data_dir.as_deref());
    let load_settings = || Settings::load_for(Layout::SingleProcess, &data_dir, &args.overrides);
    if install::is_installed(&data_dir) {
        bail!(
            "this host runs Ironclad as one service per daemon. Repeat this command with 'install' \
             in place of 'join'"
        );
    }

    if data_dir.join_config_file().exists() {
        supervisor::cancel_pending_restart(&data_dir)?;
    }
    recovery::finish_interrupted(&data_dir)?;
    recovery::rejoin::discard_stale_member(&args.invitation, &data_dir)?;

    let running_pid = data_dir.running_pid();
    if let Some(pid) = running_pid.filter(|_| args.invitation.server.is_none()) {
        // The watchdog may have restarted it after a crash.
        let has_joined = data_dir.join_config_file().exists();
        if args.detach && has_joined && !load_settings()?.has_new_flags(&data_dir)? {
            outln!("The node in {} is already running (process {pid}).", data_dir.dir().display());
            return daemon::block_on(readiness::wait_until_started(&data_dir, pid));
        }

        bail!(
            "Ironclad is already running (process {pid}) in {}. Stop it with 'ironclad down'",
            data_dir.dir().display()
        );
    }

    if !supervisor::is_continuation() {
        recovery::check_not_left_behind(&data_dir)?;
    }

    let settings = load_settings()?;
    AddressDetector::new(&settings.cluster, &[]).initial()?;
    // Without a server or an earlier join, `enroll` explains what is missing.
    if args.invitation.server.is_some() || data_dir.join_config_file().exists() {
        preflight::run(&settings, &data_dir, args.invitation.intent())?;
    }

    daemon::net::tls::install_provider();
    if data_dir.join_config_file().exists() {
        enrollment::rejoin(&args.invitation, &settings, &data_dir)?;
    } else {
        enrollment::enroll(&args.invitation, &settings, &data_dir)?;

        // Otherwise every worker would stay on the server in its join command.
        if !args.invitation.control_plane
            && let Err(error) = daemon::block_on(discover_other_servers(&data_dir))
        {
            eprintln!("warning: starting with only one API server: {error:#}");
        }
    }

    // Load the settings again, now with those that came from the cluster.
    let settings = load_settings()?;
    let credentials =
        NodeCredentials::open(&data_dir)?.context("this host has not joined a cluster")?;
    settings.save_flags(&data_dir)?;

    // A running node must restart to use its new credentials. Its pods keep running.
    if let Some(pid) = running_pid {
        supervisor::stop(&data_dir, pid)?;
        if install::is_managed_by_systemd(&data_dir) {
            outln!("systemd is starting it again. Check it with 'ironclad status'.");
            return Ok(());
        }
    }
    args.invitation.restart_without_token()?;
    settings.print_notices();

    if credentials.config.initial_cluster.is_some() {
        host_agent::api_vip::check(&settings.cluster)?;
        identity::check_local_state(&data_dir, StoreLocation::Local)?;
    }
    data_dir.prepare()?;
    back_up_if_upgrading(&data_dir, &settings)?;

    let credentials = Arc::new(credentials);
    if args.detach {
        if credentials.config.initial_cluster.is_none() {
            credentials.check_node_certificate()?;
        }

        supervisor::detach(&data_dir, wait_until_ready(&credentials, &data_dir))?;
        outln!("Node {} is ready.", credentials.config.node);
        return Ok(());
    }

    let mut servers = credentials.config.preferred_servers();
    if credentials.config.initial_cluster.is_none() && servers.len() > 1 {
        apiserver_endpoints::reachable_first(&mut servers);
        credentials.servers.set(servers);
    }

    supervisor::run(&data_dir, &settings, async |ctx| {
        run(args, &settings, &data_dir, &credentials, ctx).await
    })
}

/// Saves the list of API servers of a worker that has just joined, if there are several.
async fn discover_other_servers(data_dir: &DataDir) -> anyhow::Result<()> {
    let mut credentials = NodeCredentials::open(data_dir)?.context("member.json is missing")?;
    let urls = credentials.list_api_servers().await?;
    if urls.len() < 2 {
        return Ok(());
    }

    credentials.config.set_servers(urls);
    credentials.config.write(data_dir)
}

/// Runs the node until shutdown, restarting its components after each certificate renewal.
async fn run(
    args: &JoinOptions,
    settings: &Settings,
    data_dir: &DataDir,
    credentials: &Arc<NodeCredentials>,
    ctx: Context,
) -> anyhow::Result<()> {
    let config = &credentials.config;
    let progress = readiness::track_progress(data_dir, &ctx);
    if config.initial_cluster.is_some() {
        let options =
            StartOptions { joined: Some(config), accept_data_loss: args.accept_data_loss };
        return control_plane::run(settings, options, data_dir, &progress, ctx).await;
    }

    let detector = AddressDetector::new(&settings.cluster, &config.servers);
    let detected = detector.initial_for_worker()?;
    let node = NodeConfig {
        name: config.node.clone(),
        server: config.servers.first().context("no API server is known")?.clone(),
        addresses: detected.addresses.clone(),
    };

    let api_server = ApiServerHandle::Remote(credentials.clone());
    let mut outcome = Ok(());
    while !ctx.shutdown.is_cancelled() {
        let node_ctx = ctx.child();
        node_ctx.tasks.spawn_critical(
            "servers",
            track_api_servers(credentials.clone(), data_dir.clone(), node_ctx.clone()),
        );

        node_components::start(settings, &node, &api_server, data_dir, &progress, &node_ctx)
            .await?;
        ctx.health.started();
        tokio::select! {
            () = node_ctx.shutdown.cancelled() => {}
            () = credentials.wait_for_renewal(&node.addresses, &node_ctx) => tracing::info!("certificates renewed"),
            () = detector.wait_for_change(&detected) => {
                outcome = Err(Reload::AddressChanged.into());
                ctx.shutdown.cancel();
            }
        }

        node_ctx.shutdown.cancel();
        node_ctx.tasks.join().await?;
    }

    ctx.tasks.join().await.and(outcome)
}

/// Tracks the cluster's API servers and saves the list for the next start.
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
        config.write(&data_dir)
    };
    apiserver_endpoints::watch_urls(credentials.channel(PROXY.file)?, ctx, save).await
}

/// Waits until the node's components work.
async fn wait_until_ready(credentials: &NodeCredentials, data_dir: &DataDir) -> anyhow::Result<()> {
    readiness::wait_until_ready(data_dir, readiness::DETACH_TIMEOUT).await?;

    if credentials.config.initial_cluster.is_none() {
        credentials.warn_if_not_serving(data_dir).await;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use host::address::parse_server;

    #[test]
    fn server_flag_accepts_host_port_and_url() {
        for text in ["https://a.example:6443", "a.example", "a.example:6443", "https://a.example/"]
        {
            assert_eq!(parse_server(text).unwrap(), ("a.example".to_owned(), 6443), "{text}");
        }

        for (text, port) in
            [("[2001:db8::1]:6444", 6444), ("2001:db8::1", 6443), ("https://[2001:db8::1]", 6443)]
        {
            assert_eq!(parse_server(text).unwrap(), ("2001:db8::1".to_owned(), port), "{text}");
        }

        for text in ["", ":1", "a:b", "http://a", "https://a/b"] {
            assert!(parse_server(text).is_err(), "{text}");
        }
    }
}
