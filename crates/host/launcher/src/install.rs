//! `ironclad install` and `ironclad uninstall`: runs the daemons as systemd services.
//!
//! Installing again upgrades the host. It replaces the files that changed and restarts services one
//! at a time, waiting for each to become ready.

mod binaries;
mod control_plane;
mod host;
mod key_rotation;
mod worker;

use daemon::outln;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};

use backup::upgrade::back_up_if_upgrading;
use pki::credentials::NodeCredentials;
use host::data_dir::DataDir;
use host::data_dir::ownership::Marker;
use pki::enrollment::{Invitation, rejoin};
use membership::identity::{self, StoreLocation};
use host::node_address::AddressDetector;
use crate::node_components;
use host::settings::{ClusterConfig, Component, Layout, Overrides, Settings};
use host::address;
use membership::leave;
use host_agent::node_role;
use crate::preflight;
use crate::purge;
use crate::readiness;
use backup::recovery;

const BIN_DIR: &str = "/usr/bin";
const CONFIG_DIR: &str = "/etc/ironclad";
const UNIT_DIR: &str = "/etc/systemd/system";
const DATA_DIR: &str = "/var/lib/ironclad";
const LOG_DIR: &str = "/var/log/ironclad";

/// The `RuntimeDirectory` of the DNS server, which systemd keeps when the service stops.
const DNS_RUNTIME_DIR: &str = "/run/ironclad-dns";

/// The environment file with host-specific settings for all services.
const ENVIRONMENT_FILE: &str = "/etc/ironclad/environment";

/// The file with the services' settings that follow from flags and from `[cluster]`.
const GENERATED_FILE: &str = "/etc/ironclad/generated.toml";

/// The file that declares the users of the services.
const USERS_FILE: &str = "/etc/sysusers.d/ironclad.conf";
const USERS: &str = include_str!("../../../deploy/systemd/sysusers.conf");

/// Marker file that exists until all services have restarted after a change to shared files.
const RESTART_PENDING_FILE: &str = "/etc/ironclad/restart-owed";
const DISCOVER_TIMER: &str = "discover-ironclad.timer";
const TIMERS: [&str; 2] = ["renew-ironclad.timer", DISCOVER_TIMER];
const NODE_NAME_VARIABLE: &str = "IRONCLAD_NODE_AGENT__NODE_NAME";
const NODE_IP_VARIABLE: &str = "IRONCLAD_NODE_AGENT__NODE_IP";
const ADVERTISE_VARIABLE: &str = "IRONCLAD_APISERVER__ADVERTISE";

/// Where earlier releases installed the binaries of the pause and demo images.
const LEGACY_IMAGES_DIR: &str = "/usr/lib/ironclad/images";

/// Exists while the Debian package is installed. The package then owns `/usr/bin/ironclad`.
const PACKAGE_FILE_LIST: &str = "/var/lib/dpkg/info/ironclad.list";

/// The service that applies the manifests directory of a host with one service per daemon.
const MANIFESTS_SERVICE: &str = "ironclad-manifests";
const MANIFESTS_UNIT: &str = include_str!("../../../deploy/systemd/ironclad-manifests.service");

/// The service that takes the scheduled backups of such a host.
const BACKUP_SERVICE: &str = "ironclad-backup-scheduler";
const BACKUP_UNIT: &str = include_str!("../../../deploy/systemd/ironclad-backup-scheduler.service");

/// The settings of `ironclad install`.
#[derive(Debug, Clone)]
pub struct InstallOptions {
    /// Install only these daemons, such as `scheduler`.
    pub only: Vec<String>,
    /// How to join an existing cluster. Without a server, a new cluster is created.
    pub invitation: Invitation,
    /// Run all daemons in a single `ironclad` service; also converts a cluster created by
    /// `ironclad up`.
    pub one_process: bool,
    /// Only renew expiring certificates and restart the affected daemons (a timer does this
    /// daily).
    pub certificates: bool,
    /// Only refresh the list of API servers, follow a key rotation and renew a worker's certificates
    /// (a timer does this every minute).
    pub discover: bool,
    /// IP address of this host, or one per IP family. Default: detected.
    pub address: Vec<IpAddr>,
    /// The settings on the command line.
    pub overrides: Overrides,
    /// Where to install.
    pub target: InstallTarget,
}

/// The settings of `ironclad uninstall`.
#[derive(Debug, Clone)]
pub struct UninstallOptions {
    /// Also leave the control plane, stop all pods, and delete configuration, certificates and
    /// data.
    pub purge: bool,
    /// The options of the purge.
    pub purge_options: purge::PurgeOptions,
    /// Where to uninstall from.
    pub target: InstallTarget,
}

/// The host or disk image to install to.
#[derive(Debug, Clone)]
pub struct InstallTarget {
    /// Operate on the offline disk image mounted at this directory instead of this host.
    pub root: Option<PathBuf>,
    /// Print what would be done without changing anything.
    pub dry_run: bool,
}

/// A daemon with its default configuration file and systemd unit.
struct DaemonSpec {
    name: &'static str,
    config_template: &'static str,
    unit: &'static str,
}

macro_rules! daemon {
    ($name:literal) => {
        DaemonSpec {
            name: $name,
            config_template: include_str!(concat!("../../../deploy/config/", $name, ".toml")),
            unit: include_str!(concat!("../../../deploy/systemd/ironclad-", $name, ".service")),
        }
    };
}

/// All daemons, in dependency order.
const DAEMONS: [DaemonSpec; 8] = [
    daemon!("store"),
    daemon!("apiserver"),
    daemon!("scheduler"),
    daemon!("controller-manager"),
    daemon!("proxy"),
    daemon!("dns"),
    daemon!("node-agent"),
    daemon!("ingress"),
];

macro_rules! drop_in {
    ($name:literal) => {
        ($name, include_str!(concat!("../../../deploy/systemd/", $name)))
    };
}

/// The shared systemd drop-ins, and the timer units.
const DROP_INS: [(&str, &str); 7] = [
    drop_in!("discover-ironclad.service"),
    drop_in!("discover-ironclad.timer"),
    drop_in!("renew-ironclad.service"),
    drop_in!("renew-ironclad.timer"),
    drop_in!("ironclad-.service.d/service.conf"),
    drop_in!("ironclad-.service.d/sandbox.conf"),
    drop_in!("ironclad-node-agent.service.d/sandbox.conf"),
];

/// The unit of a host that runs all daemons in one process.
const SINGLE_SERVICE_UNIT: &str = include_str!("../../../deploy/systemd/ironclad.service");
const EXEC_START_JOIN: &str = "ExecStart=/usr/bin/ironclad join";
const EXEC_START_UP: &str = "ExecStart=/usr/bin/ironclad up";

/// A file to install.
struct InstalledFile {
    /// The absolute destination path on the target host.
    destination: String,
    source: FileSource,
}

enum FileSource {
    /// This executable, which acts as the daemon that it is named after.
    Binary,
    Text(String),
    /// A configuration file, which is never overwritten.
    Config(String),
    /// Text that may contain passwords.
    Private(String),
}

impl InstalledFile {
    fn binary(name: &str) -> Self {
        Self { destination: format!("{BIN_DIR}/{name}"), source: FileSource::Binary }
    }

    fn text(to: String, text: &str) -> Self {
        Self { destination: to, source: FileSource::Text(text.to_owned()) }
    }
}

impl DaemonSpec {
    fn service(&self) -> String {
        format!("ironclad-{}", self.name)
    }

    /// Returns whether `--disable` leaves this daemon running.
    fn is_enabled(&self, cluster: &ClusterConfig) -> bool {
        match self.name {
            "dns" => cluster.is_enabled(Component::Dns),
            "ingress" => cluster.is_enabled(Component::Ingress),
            _ => true,
        }
    }

    /// Returns the daemon's configuration file, binary and systemd unit, in that order.
    fn files(&self, cluster: &ClusterConfig) -> anyhow::Result<[InstalledFile; 3]> {
        Ok([
            InstalledFile {
                destination: self.settings_file(),
                source: FileSource::Config(self.render_config(cluster)?),
            },
            InstalledFile::binary(&self.service()),
            InstalledFile::text(unit_path(&self.service()), self.unit),
        ])
    }

    fn settings_file(&self) -> String {
        format!("{CONFIG_DIR}/{}.toml", self.name)
    }

    /// Renders the daemon's default configuration for the cluster's CIDRs.
    fn render_config(&self, cluster: &ClusterConfig) -> anyhow::Result<String> {
        let dns =
            node_components::service_address(&cluster.service_cidr, node_components::DNS_OFFSET)?;
        let ipv6_wildcard =
            cluster.service_cidr.contains(':').then_some(IpAddr::V6(Ipv6Addr::UNSPECIFIED));
        let listen = if self.name == "dns" { Some(dns) } else { ipv6_wildcard };

        let value = |key: &str, old: &str| match key {
            "pod_cidr" => cluster.pod_cidr.clone(),
            "service_cidr" => cluster.service_cidr.clone(),
            "dns_address" | "cluster_dns" => dns.to_string(),
            "listen" => match (listen, old.parse::<SocketAddr>()) {
                (Some(ip), Ok(old)) if !old.ip().is_loopback() => {
                    SocketAddr::new(ip, old.port()).to_string()
                }
                _ => old.to_owned(),
            },
            _ => old.to_owned(),
        };

        // Rewrite the string settings line by line, so that the template's comments are kept.
        let line = |line: &str| {
            let parts = line
                .split_once(" = \"")
                .and_then(|(key, rest)| rest.split_once('"').map(|(old, rest)| (key, old, rest)));

            match parts {
                Some((key, old, rest)) => format!("{key} = \"{}\"{rest}\n", value(key, old)),
                None => format!("{line}\n"),
            }
        };
        Ok(self.config_template.lines().map(line).collect())
    }
}

/// Returns the names of the daemons, in dependency order.
#[must_use]
pub fn daemon_names() -> [&'static str; 8] {
    DAEMONS.map(|daemon| daemon.name)
}

fn unit_path(service: &str) -> String {
    format!("{UNIT_DIR}/{service}.service")
}

/// Returns whether the daemons of this data directory are installed as separate services.
pub fn is_installed(data_dir: &DataDir) -> bool {
    data_dir.dir() == Path::new(DATA_DIR) && Path::new(&unit_path("ironclad-node-agent")).exists()
}

/// Returns whether systemd runs this data directory, as one service or as one for each daemon.
pub fn is_managed_by_systemd(data_dir: &DataDir) -> bool {
    let has_single_unit =
        data_dir.dir() == Path::new(DATA_DIR) && Path::new(&unit_path("ironclad")).exists();
    has_single_unit || is_installed(data_dir)
}

/// Returns the names of this data directory's systemd services that are running or restarting.
pub fn active_services(data_dir: &DataDir) -> Vec<String> {
    let installed = data_dir.installed_services().into_iter();
    installed.filter(|name| host::commands::is_service_active(name)).collect()
}

/// Runs `install`.
pub fn install(args: &InstallOptions) -> anyhow::Result<()> {
    let target = &args.target;
    let data_dir = target.data_dir();
    daemon::net::tls::install_provider();

    // The timers must keep working whatever the state of the host.
    if target.is_live() && !args.discover && !args.certificates {
        target.check_prerequisites()?;
        recovery::finish_interrupted(&data_dir)?;
        recovery::rejoin::discard_stale_member(&args.invitation, &data_dir)?;
        recovery::check_not_left_behind(&data_dir)?;
        args.run_preflight_checks(&data_dir)?;

        if data_dir.has_cluster() {
            back_up_if_upgrading(&data_dir, &Settings::load(&data_dir, &args.overrides)?)?;
        }
    }

    if worker::is_installed_worker(target)? || worker::is_joining(args) {
        return worker::install(args, &data_dir);
    }
    if args.discover {
        daemon::block_on(control_plane::save_api_servers(&data_dir))?;
        return key_rotation::follow(args, &data_dir);
    }

    target.check_prerequisites()?;
    // Decide between one service per daemon and a single service for a joined host.
    let has_separate_services = match NodeCredentials::open(&data_dir)? {
        Some(credentials) => {
            credentials.config.initial_cluster.is_some()
                && data_dir.installed_pki().is_some()
                && !target.resolve(&unit_path("ironclad")).exists()
        }
        None if args.invitation.control_plane => {
            ensure!(
                target.root.is_none(),
                "--control-plane cannot be used with --root, because joining the control \
                     plane needs the host's address"
            );

            if !args.one_process && !target.dry_run {
                enroll(args, &args.settings(Layout::SeparateServices)?, &data_dir)?;
            }
            !args.one_process
        }
        None => args.invitation.server.is_none(),
    };

    if !has_separate_services {
        ensure!(
            args.only.is_empty(),
            "cannot select daemons: this host runs all of them in a single service"
        );
        return install_joined_service(args, &data_dir);
    }

    // Ignore a unit that is left over from joining another cluster.
    let existing_unit = std::fs::read_to_string(target.resolve(&unit_path("ironclad"))).ok();
    let existing_unit = existing_unit.filter(|unit| unit.contains(EXEC_START_UP));
    if args.one_process || existing_unit.is_some() {
        ensure!(
            args.only.is_empty(),
            "cannot select daemons: this host runs all of them in a single service"
        );
        return install_single_service(args, &data_dir, existing_unit.as_deref());
    }

    if !args.only.is_empty() {
        let selected = DAEMONS.iter().filter(|daemon| args.only.iter().any(|n| n == daemon.name));
        let settings = args.settings(Layout::SeparateServices)?;
        let changed = target.install_settings(&settings)?;
        return selected
            .into_iter()
            .try_for_each(|daemon| target.upgrade_daemon(daemon, &settings.cluster, changed));
    }

    if data_dir.pki().exists() && data_dir.installed_pki().is_none() {
        bail!(
            "{} contains a cluster from 'ironclad up', 'restore' or 'migrate'. Pass --one-process \
             to run it as a service, or delete it with 'ironclad down --purge'",
            data_dir.dir().display()
        );
    }

    let _lock = target.lock()?;
    install_separate_services(args, &data_dir)
}

/// Joins a cluster and stores the credentials where the services expect them.
fn enroll(args: &InstallOptions, settings: &Settings, data_dir: &DataDir) -> anyhow::Result<()> {
    ensure!(
        !data_dir.kubeconfig().exists(),
        "{DATA_DIR} already contains a cluster. Delete it with 'ironclad down --purge' before \
         joining another"
    );

    let pki = args.target.resolve(CONFIG_DIR).join("pki");
    for dir in [data_dir.dir(), pki.as_path()] {
        std::fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
    }

    // Remove the empty directory on failure, or the host would look installed.
    pki::enrollment::enroll(&args.invitation, settings, data_dir)
        .inspect_err(|_| drop(std::fs::remove_dir(&pki)))
}

/// Installs the `ironclad` binary and drop-ins. Returns whether the services must restart.
fn install_shared_files(target: &InstallTarget) -> anyhow::Result<bool> {
    target.install_file(&InstalledFile::binary("ironclad"))?;
    target.install_files(
        &DROP_INS.map(|(name, text)| InstalledFile::text(format!("{UNIT_DIR}/{name}"), text)),
    )
}

/// Installs one service per daemon.
fn install_separate_services(args: &InstallOptions, data_dir: &DataDir) -> anyhow::Result<()> {
    let target = &args.target;
    let settings = args.settings(Layout::SeparateServices)?;
    let cluster = &settings.cluster;

    // Take the node name and addresses from the settings, then from the previous installation, then
    // from the host.
    let environment = std::fs::read_to_string(target.resolve(ENVIRONMENT_FILE)).unwrap_or_default();
    let saved = |key: &str| environment_value(&environment, key);
    let node = Some(cluster.node_name.as_str()).filter(|name| !name.is_empty());
    let node = node.or(saved(NODE_NAME_VARIABLE)).unwrap_or_default();
    let node = address::node_name_or_hostname(node);
    let addresses = node_addresses(args, cluster, saved(NODE_IP_VARIABLE))?;
    let primary_address =
        *addresses.first().context("cannot determine this host's IP address. Pass --address")?;

    // Leave the networking of an older or hand-written store configuration unchanged.
    let manages_store_network = saved(control_plane::PEER_LISTEN_VARIABLE).is_some()
        || data_dir.join_config_file().exists()
        || !target.resolve(&DAEMONS[0].settings_file()).exists();

    if !target.dry_run {
        // The store's configuration file may name another directory, which the store checks itself.
        let has_default_store = target
            .settings::<store::Config>("store")
            .is_ok_and(|store| Path::new(&store.data_dir) == Path::new(DATA_DIR).join("store"));

        let location = if manages_store_network && has_default_store {
            StoreLocation::Local
        } else {
            StoreLocation::External
        };
        identity::check_local_state(data_dir, location)?;
        data_dir.prepare()?;
    }

    // A first installation has nothing to back up, but records its release.
    if target.is_live() && !args.certificates {
        back_up_if_upgrading(data_dir, &settings)?;
    }

    let mut variables = Vec::new();
    if manages_store_network && !target.dry_run {
        daemon::private_files::create_dir(&target.resolve(CONFIG_DIR).join("pki"))
            .context("cannot create the PKI directory")?;
        variables = control_plane::store_environment(data_dir, primary_address)?;
    }

    // With `--certificates`, only renew, and restart the daemons if anything changed.
    if args.certificates {
        let renewed = target.ensure_certificates(&node, &addresses, cluster, false)?;
        return target.for_each_daemon(renewed, |daemon, restart_pending| {
            if daemon.name == "scheduler" && restart_pending && target.root.is_none() {
                target.systemctl(&["try-restart", MANIFESTS_SERVICE])?;
            }
            match restart_pending && target.root.is_none() && daemon.is_enabled(cluster) {
                true => target.systemctl(&["try-restart", &daemon.service()]),
                false => Ok(()),
            }
        });
    }

    // Install the shared files, then upgrade the daemons in dependency order.
    let advertise_address = cluster.advertise_ip().unwrap_or(primary_address);
    variables.push((ADVERTISE_VARIABLE.to_owned(), advertise_address.to_string()));
    let mut changed = install_shared_files(target)? | target.install_settings(&settings)?;
    let environment_changed = target.install_file(&InstalledFile::text(
        ENVIRONMENT_FILE.to_owned(),
        &render_environment(&environment, &node, &addresses, &variables),
    ))?;
    changed |= target.ensure_certificates(&node, &addresses, cluster, environment_changed)?;
    target.for_each_daemon(changed || environment_changed, |daemon, restart_pending| {
        target.upgrade_daemon(daemon, cluster, restart_pending)?;
        if daemon.name == "store" && manages_store_network && target.is_live() {
            daemon::block_on(control_plane::wait_until_voting(data_dir, primary_address))?;
        }
        if daemon.name == "apiserver" {
            target.upgrade_helper_service(MANIFESTS_SERVICE, MANIFESTS_UNIT, restart_pending)?;
            target.upgrade_helper_service(BACKUP_SERVICE, BACKUP_UNIT, restart_pending)?;
        }
        Ok(())
    })?;
    TIMERS.iter().try_for_each(|timer| target.start_service(timer))?;
    if !target.is_live() {
        return Ok(());
    }

    wait_until_ready(data_dir)?;
    daemon::block_on(async {
        let ctx = daemon::Context::new(tokio_util::sync::CancellationToken::new());
        let channel = host::connection::admin_channel(data_dir)?;
        let server = host::connection::host_connection(data_dir)?.server;
        let client = client::Client::new(channel.clone(), "ironclad");
        pki::admin_credentials::sync(data_dir, &server, &client, &ctx).await?;

        node_role::mark_control_plane(node, channel, ctx).await;
        control_plane::publish_cluster_info(data_dir, cluster, advertise_address).await
    })?;
    outln!("The cluster is ready. Try:\n  export KUBECONFIG={}", data_dir.kubeconfig().display());
    outln!("  ironclad get nodes");
    Ok(())
}

/// Returns the node's addresses: from the settings, else the comma-separated `saved` ones of the
/// previous installation, else the host's.
fn node_addresses(
    args: &InstallOptions,
    cluster: &ClusterConfig,
    saved: Option<&str>,
) -> anyhow::Result<Vec<IpAddr>> {
    let target = &args.target;
    let mut addresses = args.configured_addresses(cluster)?;
    if addresses.is_empty() {
        let saved = saved.into_iter().flat_map(|addresses| addresses.split(','));
        addresses = saved.filter_map(|addresses| addresses.parse().ok()).collect();

        // The host's address changed. The timer does not act on this, because the address may be
        // gone only briefly.
        if target.root.is_none()
            && !args.certificates
            && !addresses.iter().copied().all(address::is_local_address)
        {
            addresses.clear();
        }
    }

    // An image will boot on a host with other addresses.
    if addresses.is_empty() && target.root.is_none() {
        addresses = AddressDetector::new(cluster, &[]).initial()?.addresses;
    }

    Ok(addresses)
}

/// Waits until the services on this host work.
fn wait_until_ready(data_dir: &DataDir) -> anyhow::Result<()> {
    daemon::block_on(readiness::wait_until_ready(data_dir, readiness::INSTALL_TIMEOUT))
}

impl InstallOptions {
    /// Checks that this host can run the services.
    fn run_preflight_checks(&self, data_dir: &DataDir) -> anyhow::Result<()> {
        let is_single_process =
            self.one_process || (data_dir.has_cluster() && !data_dir.has_separate_services());
        let layout =
            if is_single_process { Layout::SingleProcess } else { Layout::SeparateServices };

        preflight::run(&self.settings(layout)?, data_dir, self.invitation.intent())
    }

    /// Loads the settings, and fails if they would change the CIDRs of installed services.
    fn settings(&self, layout: Layout) -> anyhow::Result<Settings> {
        ensure!(
            self.target.root.is_none() || self.overrides.config.is_none(),
            "--config cannot be used with --root. Copy the file to {CONFIG_DIR}/ironclad.toml in \
             the image instead"
        );

        let settings = Settings::load_for(layout, &self.target.data_dir(), &self.overrides)?;
        if self.target.resolve(&format!("{CONFIG_DIR}/proxy.toml")).exists() {
            let installed: proxy::Config = self.target.settings("proxy")?;
            ensure!(
                installed.pod_cidr == settings.cluster.pod_cidr
                    && installed.service_cidr == settings.cluster.service_cidr,
                "cannot change the pod or Service CIDR of an existing cluster. The current values \
                 are in {CONFIG_DIR}"
            );
        }

        Ok(settings)
    }

    /// Returns the addresses given with `--address` or `--node-ip`, if any.
    fn configured_addresses(&self, cluster: &ClusterConfig) -> anyhow::Result<Vec<IpAddr>> {
        if !self.address.is_empty() || cluster.node_ip.is_empty() {
            return Ok(self.address.clone());
        }

        // An image will boot on a host with other addresses than this one.
        match self.target.root {
            Some(_) => Ok(cluster.node_ips()),
            None => Ok(AddressDetector::new(cluster, &[]).initial()?.addresses),
        }
    }
}

/// Installs the single service of a cluster's first host. `existing_unit` is its unit file, if it
/// is already installed.
fn install_single_service(
    args: &InstallOptions,
    data_dir: &DataDir,
    existing_unit: Option<&str>,
) -> anyhow::Result<()> {
    let target = &args.target;
    let has_separate_services = target.resolve(&unit_path(&DAEMONS[0].service())).exists();
    ensure!(
        !has_separate_services,
        "cannot use --one-process: this cluster runs one service per daemon. Delete it \
             first with 'ironclad uninstall --purge'"
    );

    // A unit of an earlier release may have flags, which the service saves when it starts.
    let existing_command =
        existing_unit.and_then(|unit| unit.lines().find(|line| line.starts_with(EXEC_START_UP)));
    let exec_start = existing_command.unwrap_or(EXEC_START_UP);

    let settings = args.settings(Layout::SingleProcess)?;
    let unit = SINGLE_SERVICE_UNIT.replace(EXEC_START_JOIN, exec_start);
    target.start_single_service(&unit, &settings)?;

    if !target.is_live() {
        return Ok(());
    }

    wait_until_ready(data_dir)?;
    outln!(
        "The cluster is ready. To add control-plane hosts, run 'ironclad token create \
         --control-plane'."
    );

    Ok(())
}

/// Installs the single service of a joined host, joining first if needed.
fn install_joined_service(args: &InstallOptions, data_dir: &DataDir) -> anyhow::Result<()> {
    let target = &args.target;
    let settings = args.settings(Layout::SingleProcess)?;
    if target.dry_run {
        // Joining would use up the token.
    } else if !data_dir.join_config_file().exists() {
        pki::enrollment::enroll(&args.invitation, &settings, data_dir)?;
    } else if rejoin(&args.invitation, &settings, data_dir)? && target.is_live() {
        target.systemctl(&["try-restart", "ironclad"])?;
    }

    target.start_single_service(SINGLE_SERVICE_UNIT, &args.settings(Layout::SingleProcess)?)?;
    if target.is_live() { wait_until_ready(data_dir) } else { Ok(()) }
}

/// Returns the value of a variable in an environment file.
fn environment_value<'a>(environment: &'a str, key: &str) -> Option<&'a str> {
    environment.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix('='))
}

/// Renders the environment file: user-defined lines from `existing`, then `extra_variables`, then
/// this host's identity.
fn render_environment(
    existing: &str,
    node: &str,
    addresses: &[IpAddr],
    extra_variables: &[(String, String)],
) -> String {
    let addresses = host::address::join_addresses(addresses);
    let managed = [
        (NODE_NAME_VARIABLE, node),
        (NODE_IP_VARIABLE, &addresses),
        ("IRONCLAD_PROXY__NODE_NAME", node),
        ("IRONCLAD_PROXY__NODE_IP", &addresses),
    ];

    let extra_variables = extra_variables.iter().map(|(key, value)| (key.as_str(), value.as_str()));
    let managed: Vec<_> = extra_variables.chain(managed).collect();
    let is_user_defined =
        |line: &&str| !managed.iter().any(|(key, _)| line.split('=').next() == Some(key));
    let kept = existing.lines().filter(is_user_defined).map(str::to_owned);
    let lines = kept.chain(managed.iter().map(|(key, value)| format!("{key}={value}")));

    lines.map(|line| line + "\n").collect()
}

/// Runs `uninstall`.
pub fn uninstall(args: &UninstallOptions) -> anyhow::Result<()> {
    let target = &args.target;
    let data_dir = target.data_dir();

    // Leave while the store is still running: the removal may need its vote.
    if args.purge && target.is_live() {
        leave::leave_control_plane(&data_dir, args.purge_options.force)?;
    }

    let names = DAEMONS
        .iter()
        .map(DaemonSpec::service)
        .chain([MANIFESTS_SERVICE, BACKUP_SERVICE, "ironclad"].map(str::to_owned));
    let mut files = vec![format!("{UNIT_DIR}/ironclad-.service.d"), LEGACY_IMAGES_DIR.to_owned()];
    files.push(format!("{UNIT_DIR}/ironclad-node-agent.service.d"));

    // The users themselves stay, so that their IDs never pass to others while files still have them.
    files.push(USERS_FILE.to_owned());
    files.push(crate::service_users::SETTINGS_DIR.to_owned());
    files.extend(DROP_INS.map(|(name, _)| format!("{UNIT_DIR}/{name}")));
    let stop_flag = if target.root.is_none() { &["--now"][..] } else { &[] };
    for timer in TIMERS.into_iter().filter(|timer| target.resolve(UNIT_DIR).join(timer).exists()) {
        target.systemctl(&[&["disable", "--quiet"], stop_flag, &[timer]].concat())?;
    }

    // Stop services in reverse dependency order.
    for name in names.rev() {
        if target.resolve(&unit_path(&name)).exists() {
            target.systemctl(&[&["disable", "--quiet"], stop_flag, &[&name]].concat())?;
            files.push(unit_path(&name));
        }
        if name != "ironclad" || !target.resolve(PACKAGE_FILE_LIST).exists() {
            files.push(format!("{BIN_DIR}/{name}"));
        }
    }

    if args.purge {
        purge_data(target, &data_dir, args.purge_options)?;

        files.extend(DAEMONS.iter().map(DaemonSpec::settings_file));
        files.extend(
            [ENVIRONMENT_FILE, GENERATED_FILE, RESTART_PENDING_FILE, LOG_DIR].map(str::to_owned),
        );
        files.push(DNS_RUNTIME_DIR.to_owned());

        if target.dry_run {
            files.push(format!("{CONFIG_DIR}/pki"));
        } else if target.resolve(CONFIG_DIR).exists() {
            purge::delete_installed_pki(&target.resolve(CONFIG_DIR))?;
        }
    }

    for file in files.iter().map(|file| target.resolve(file)).filter(|file| file.exists()) {
        if target.dry_run {
            outln!("would remove {}", file.display());
            continue;
        }

        let mount_points = daemon::mounts::remove_tree(&file)
            .with_context(|| format!("cannot delete {}", file.display()))?;
        for mount_point in mount_points {
            outln!("Kept {} (mount point).", mount_point.display());
        }
    }

    let config_dir = target.resolve(CONFIG_DIR);
    if args.purge && !target.dry_run {
        purge::remove_if_empty(&config_dir)
            .with_context(|| format!("cannot delete {CONFIG_DIR}"))?;
        if config_dir.exists() {
            outln!("Kept {}, which has files that Ironclad did not create.", config_dir.display());
        }
    }

    if target.root.is_none() {
        target.systemctl(&["daemon-reload"])?;
    }
    if !args.purge {
        outln!("Kept {CONFIG_DIR}, {DATA_DIR} and containers. Use --purge to delete them.");
    }
    Ok(())
}

/// Purges the data directory of an installation, if it has one.
fn purge_data(
    target: &InstallTarget,
    data_dir: &DataDir,
    options: purge::PurgeOptions,
) -> anyhow::Result<()> {
    let Some(marker) = Marker::find(data_dir.dir())? else {
        return Ok(());
    };

    if target.dry_run {
        outln!("would delete the cluster's data in {}", data_dir.dir().display());
        Ok(())
    } else if target.is_live() {
        purge::run(data_dir, &marker, options)
    } else {
        purge::delete_files(data_dir, &marker, options)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn daemon_configs_use_cluster_cidrs() {
        let defaults = ClusterConfig::default();
        for daemon in &DAEMONS {
            assert_eq!(
                daemon.render_config(&defaults).unwrap(),
                daemon.config_template,
                "{}",
                daemon.name
            );
        }

        let pod_cidr = "fd00:244::/56,10.1.0.0/16".to_owned();
        let service_cidr = "fd00:96::/112,10.2.0.0/16".to_owned();
        let dual_stack = ClusterConfig { pod_cidr, service_cidr, ..defaults };

        let has = |name: &str, line: &str| {
            let daemon = DAEMONS.iter().find(|daemon| daemon.name == name).unwrap();
            let settings = daemon.render_config(&dual_stack).unwrap();
            assert!(settings.contains(line), "{name}: {settings}");
        };
        has("controller-manager", "pod_cidr = \"fd00:244::/56,10.1.0.0/16\"\n");
        has("proxy", "dns_address = \"fd00:96::a\" # the address");
        has("dns", "listen = \"[fd00:96::a]:10053\" # the port");
        has("apiserver", "listen = \"[::]:6443\"\n");
        has("node-agent", "listen = \"[::]:10250\"\n");
        has("store", "listen = \"127.0.0.1:2379\"");
    }

    #[test]
    fn address_change_preserves_user_variables() {
        let here = [[192, 0, 2, 1].into()];
        let there = [[192, 0, 2, 9].into()];
        let first = render_environment("", "a", &here, &[]);
        assert_eq!(render_environment(&first, "a", &here, &[]), first);

        let more = format!("{first}IRONCLAD_DNS__LOG__FILTER=debug\n");
        let moved = render_environment(&more, "a", &there, &[]);
        assert!(moved.starts_with("IRONCLAD_DNS__LOG__FILTER=debug\n"), "{moved}");
        assert!(moved.contains("NODE_IP=192.0.2.9\n") && !moved.contains("192.0.2.1"), "{moved}");
        assert_eq!(moved.lines().count(), 5);
    }
}
