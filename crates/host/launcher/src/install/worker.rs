//! Installs a worker with one service per daemon.
//!
//! A timer renews certificates through the API and writes the list of API servers to the
//! environment file. Each daemon fails over among them.

use std::net::IpAddr;

use anyhow::{Context as _, ensure};
use auth::cert_dir::read_pair;
use daemon::Context;
use tokio_util::sync::CancellationToken;

use super::{
    CONFIG_DIR, DAEMONS, DISCOVER_TIMER, ENVIRONMENT_FILE, InstallOptions, InstallTarget,
    InstalledFile, NODE_IP_VARIABLE, enroll, environment_value, install_shared_files,
    render_environment, unit_path,
};
use pki::credentials::{NODE_CERT, NodeCredentials, SERVING_CERT};
use host::data_dir::DataDir;
use pki::enrollment::rejoin;
use host::node_address::AddressDetector;
use host::settings::{ClusterConfig, Layout, Settings};
use host::apiserver_endpoints;
use host::address;
use crate::node_components;

const NODE_AGENT: &str = "node-agent";

/// The daemons that a worker runs.
const WORKER_DAEMONS: [&str; 3] = ["proxy", "dns", NODE_AGENT];

/// Returns whether this host is a worker with one service per daemon.
pub(super) fn is_installed_worker(target: &InstallTarget) -> anyhow::Result<bool> {
    let data_dir = target.data_dir();
    Ok(NodeCredentials::open(&data_dir)?
        .is_some_and(|credentials| credentials.config.initial_cluster.is_none())
        && data_dir.installed_pki().is_some()
        && !target.resolve(&unit_path("ironclad")).exists())
}

/// Returns whether this run joins as such a worker. An image without `--address` gets the single
/// service, which detects its address at boot.
pub(super) fn is_joining(args: &InstallOptions) -> bool {
    let has_node_ip = args.overrides.set.iter().any(|setting| setting.key == "cluster.node_ip");

    args.invitation.server.is_some()
        && !args.invitation.control_plane
        && !args.one_process
        && !args.target.data_dir().join_config_file().exists()
        && (args.target.root.is_none() || !args.address.is_empty() || has_node_ip)
}

/// Runs `install` on a worker, interactively or from the timer.
pub(super) fn install(args: &InstallOptions, data_dir: &DataDir) -> anyhow::Result<()> {
    let target = &args.target;
    target.check_prerequisites()?;
    ensure!(!args.one_process, "cannot use --one-process: this worker runs one service per daemon");
    let selected: Vec<&str> = args.only.iter().map(String::as_str).collect();
    ensure!(
        selected.iter().all(|name| WORKER_DAEMONS.contains(name)),
        "a worker runs only these daemons: {}",
        WORKER_DAEMONS.join(", ")
    );

    let settings = args.settings(Layout::SeparateServices)?;
    let cluster = &settings.cluster;
    if target.dry_run || !selected.is_empty() {
        let names = if selected.is_empty() { WORKER_DAEMONS.to_vec() } else { selected };
        let changed = target.install_settings(&args.settings(Layout::SeparateServices)?)?;
        let mut chosen = DAEMONS.iter().filter(|daemon| names.contains(&daemon.name));
        return chosen.try_for_each(|daemon| target.upgrade_daemon(daemon, cluster, changed));
    }

    let is_joining = is_joining(args);
    if is_joining {
        let has_leftovers =
            data_dir.dir().join("pki").exists() || target.resolve(&unit_path("ironclad")).exists();
        ensure!(
            !has_leftovers,
            "this host has files from another cluster. Delete them with 'ironclad \
                 uninstall --purge'"
        );

        enroll(args, &settings, data_dir)?;
    }
    data_dir.prepare()?;

    // Serialize upgrades and timer runs.
    let _lock = target.lock()?;
    let rejoined = !is_joining && rejoin(&args.invitation, &settings, data_dir)?;

    // Load the settings again, now with those that came from the cluster.
    let settings = args.settings(Layout::SeparateServices)?;
    let mut credentials =
        NodeCredentials::open(data_dir)?.context("this host has not joined a cluster")?;
    let ctx = Context::new(CancellationToken::new());

    // Discovery uses the proxy's certificate, which may have expired, so report its error only
    // after renewal.
    let discovered = daemon::block_on(discover_api_servers(&mut credentials, data_dir));
    let addresses = worker_addresses(args, &settings.cluster, &credentials)?;
    let changed = write_environment(target, &credentials, &addresses)? || rejoined;

    // A control plane of an earlier release does not let nodes read the bundle.
    if let Ok(Some(bundle)) = daemon::block_on(credentials.new_ca_bundle(&ctx)) {
        target.mark_restart_pending()?;
        credentials.write_ca_bundle(&bundle)?;
    }

    if args.discover || args.certificates {
        // Restart even if renewal fails, because the next run would not see the environment change.
        let renewed = daemon::block_on(credentials.renew_client_certificates(&ctx));
        restart(target, &WORKER_DAEMONS, changed || matches!(renewed, Ok(true)))?;
        renewed?;
        discovered?;
    } else {
        // An upgrade replaces legacy certificates before the new node agent reports that it has.
        let changed = daemon::block_on(credentials.renew_client_certificates(&ctx))? || changed;
        discovered?;

        upgrade_daemons(target, &settings, data_dir, changed)?;
        if !target.is_live() {
            return Ok(());
        }
    }

    // This comes last, because only a registered node gets a serving certificate. Until then the
    // agent presents one that no client accepts.
    let old_certificate = read_pair(&data_dir.pki(), SERVING_CERT)?.map(|pair| pair.cert);
    let serving = daemon::block_on(
        credentials
            .ensure_serving_certificate(&host::address::join_addresses(&addresses), &ctx),
    )?;
    let changed = write_environment(target, &credentials, &addresses)?;
    restart(target, &[NODE_AGENT], changed || old_certificate != Some(serving.cert))?;
    data_dir.finish_renewal()?;
    daemon::block_on(credentials.report_ca_bundle())?;

    let is_timer = args.discover || args.certificates;
    if is_timer { Ok(()) } else { super::wait_until_ready(data_dir) }
}

/// Installs the shared files and upgrades the worker's daemons. All of them restart if the
/// environment or certificates have `changed`.
fn upgrade_daemons(
    target: &InstallTarget,
    settings: &Settings,
    data_dir: &DataDir,
    changed: bool,
) -> anyhow::Result<()> {
    let cluster = &settings.cluster;
    let changed = target.install_settings(settings)? || changed;
    node_components::record_service_network(data_dir, &cluster.service_cidr)?;
    target.for_each_daemon(
        install_shared_files(target)? || changed,
        |daemon, restart_pending| {
            if daemon.name != NODE_AGENT {
                return Ok(());
            }

            // The proxy and DNS become ready only after the agent has registered the Node.
            target.upgrade_daemon(daemon, cluster, restart_pending)?;
            let mut others =
                DAEMONS.iter().filter(|d| d.name != NODE_AGENT && WORKER_DAEMONS.contains(&d.name));
            others.try_for_each(|other| target.upgrade_daemon(other, cluster, restart_pending))
        },
    )?;

    target.start_service(DISCOVER_TIMER)
}

/// Updates the list of API servers when a new one appears. A removal alone is ignored, so that
/// losing a server does not restart every worker.
async fn discover_api_servers(
    credentials: &mut NodeCredentials,
    data_dir: &DataDir,
) -> anyhow::Result<()> {
    let mut known_urls = credentials.config.servers.clone();
    apiserver_endpoints::reachable_first(&mut known_urls);
    credentials.servers.set(known_urls.clone());

    let urls = credentials.list_api_servers().await?;
    if urls.iter().all(|url| known_urls.contains(url)) {
        return Ok(());
    }

    credentials.config.set_servers(urls);
    credentials.config.write(data_dir)
}

/// Returns this host's addresses: from the flags, from the last run, or detected. Deletes the
/// serving certificate if they changed.
fn worker_addresses(
    args: &InstallOptions,
    cluster: &ClusterConfig,
    credentials: &NodeCredentials,
) -> anyhow::Result<Vec<IpAddr>> {
    let target = &args.target;
    let environment = std::fs::read_to_string(target.resolve(ENVIRONMENT_FILE)).unwrap_or_default();
    let saved = environment_value(&environment, NODE_IP_VARIABLE)
        .into_iter()
        .flat_map(|addresses| addresses.split(','));
    let saved: Vec<IpAddr> = saved.filter_map(|addresses| addresses.parse().ok()).collect();

    let configured = args.configured_addresses(cluster)?;
    let addresses = if !configured.is_empty() {
        configured
    } else if saved.first().is_some_and(|addresses| {
        target.root.is_some() || address::is_local_address(*addresses)
    }) {
        saved.clone()
    } else {
        AddressDetector::new(cluster, &credentials.config.servers).initial_for_worker()?.addresses
    };

    let serving = target.data_dir().pki().join(format!("{SERVING_CERT}.crt"));
    if addresses != saved && serving.exists() {
        std::fs::remove_file(serving)
            .context("cannot remove the serving certificate of the old address")?;
    }

    Ok(addresses)
}

/// Writes the environment file. Returns whether it changed.
fn write_environment(
    target: &InstallTarget,
    credentials: &NodeCredentials,
    addresses: &[IpAddr],
) -> anyhow::Result<bool> {
    let mut extra_variables = Vec::new();
    for daemon in ["PROXY", "DNS", "NODE_AGENT"] {
        extra_variables.push((
            format!("IRONCLAD_{daemon}__SERVER"),
            credentials.config.preferred_servers().join(","),
        ));
    }

    let name = if read_pair(&target.data_dir().pki(), SERVING_CERT)?.is_some() {
        SERVING_CERT
    } else {
        NODE_CERT
    };

    for (key, extension) in [("CERT", "crt"), ("KEY", "key")] {
        extra_variables.push((
            format!("IRONCLAD_NODE_AGENT__SERVING__{key}"),
            format!("{CONFIG_DIR}/pki/{name}.{extension}"),
        ));
    }

    let environment = std::fs::read_to_string(target.resolve(ENVIRONMENT_FILE)).unwrap_or_default();
    let text =
        render_environment(&environment, &credentials.config.node, addresses, &extra_variables);
    target.install_file(&InstalledFile::text(ENVIRONMENT_FILE.to_owned(), &text))
}

/// Restarts the named daemons if they are running and a restart is needed.
fn restart(target: &InstallTarget, names: &[&str], changed: bool) -> anyhow::Result<()> {
    target.for_each_daemon(changed, |daemon, restart_pending| {
        match restart_pending
            && target.is_live()
            && names.contains(&daemon.name)
            && target.resolve(&unit_path(&daemon.service())).exists()
        {
            true => target.systemctl(&["try-restart", &daemon.service()]),
            false => Ok(()),
        }
    })
}
