//! `ironclad install` and `uninstall`: the daemons as services of systemd.
//!
//! What belongs to a service is a table of files. Installing again brings up to date what has changed, one service after the
//! other, and goes on only when that one is ready: this is how a machine is upgraded.

mod control_plane;
mod place;
mod worker;

use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};

use crate::identity::{self, StoreLocation};
use crate::join::Invitation;
use crate::layout::Layout;
use crate::member::Member;
use crate::node::{self, IMAGES};
use crate::ownership::Marker;
use crate::rejoin::rejoin_if_expired;
use crate::{address, join, leave, purge, status, target};

const PROGRAMS: &str = "/usr/bin";
const SETTINGS: &str = "/etc/ironclad";
const UNITS: &str = "/etc/systemd/system";
const DATA: &str = "/var/lib/ironclad";
const LOGS: &str = "/var/log/ironclad";
/// What differs from machine to machine, for all services.
const ENVIRONMENT: &str = "/etc/ironclad/environment";
/// There while not all services have started with what they share.
const OWED: &str = "/etc/ironclad/restart-owed";
const DISCOVER: &str = "discover-ironclad.timer";
const TIMERS: [&str; 2] = ["renew-ironclad.timer", DISCOVER];
const NODE_NAME: &str = "IRONCLAD_NODE_AGENT__NODE_NAME";
const NODE_IP: &str = "IRONCLAD_NODE_AGENT__NODE_IP";
const IMAGE_PROGRAMS: [&str; 2] = ["ironclad-pause", "ironclad-demo"];

/// Arguments of `install`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Without --server it makes a new cluster, each of whose daemons is a service. With what \
`ironclad token create` prints, this machine joins one, with a service for each daemon that it needs.

Run it again, from a newer build, to upgrade: pods run on."
)]
pub(crate) struct Args {
    /// Only these daemons, such as `scheduler`
    #[arg(value_name = "DAEMON", value_parser = DAEMONS.map(|daemon| daemon.name))]
    only: Vec<String>,
    #[command(flatten)]
    invitation: Invitation,
    /// One service, `ironclad`, for all daemons, also those of a cluster that `ironclad up` has made here
    #[arg(long, conflicts_with_all = ["address", "only"])]
    one_process: bool,
    /// Only renew the certificates that are due, and restart the daemons that run with them: a timer does it daily
    #[arg(long, conflicts_with_all = ["server", "address", "only", "one_process"])]
    certificates: bool,
    /// Only write down the API servers that this machine can turn to, and renew a worker's certificates: a timer does it every minute
    #[arg(long, exclusive = true)]
    discover: bool,
    /// Address under which others reach this machine, or one of each family [default: found out]
    #[arg(long, value_name = "IP,…", value_delimiter = ',', conflicts_with = "control_plane")]
    address: Vec<IpAddr>,
    /// Range of a new cluster's Services, of IPv4 or IPv6, or one of each with a comma between [default: 10.96.0.0/16]
    #[arg(long, value_name = "CIDR")]
    service_cidr: Option<String>,
    /// Range of its pods, of the same families [default: 10.244.0.0/16]
    #[arg(long, value_name = "CIDR")]
    pod_cidr: Option<String>,
    #[command(flatten)]
    place: Place,
}

/// Arguments of `uninstall`.
#[derive(Debug, clap::Args)]
pub(crate) struct Remove {
    /// Also leave the control plane, stop all pods, and delete configuration, certificates and data
    #[arg(long)]
    purge: bool,
    #[command(flatten)]
    purge_options: purge::Options,
    #[command(flatten)]
    place: Place,
}

/// Where it is installed, and whether it is.
#[derive(Debug, clap::Args)]
struct Place {
    /// The root of an image that is not running, in place of this machine
    #[arg(long, value_name = "DIR")]
    root: Option<PathBuf>,
    /// Only say what would be done
    #[arg(long)]
    dry_run: bool,
}

/// A daemon, and the texts that make a service of it.
struct Daemon {
    name: &'static str,
    settings: &'static str,
    unit: &'static str,
}

macro_rules! daemon {
    ($name:literal) => {
        Daemon {
            name: $name,
            settings: include_str!(concat!("../../../deploy/config/", $name, ".toml")),
            unit: include_str!(concat!("../../../deploy/systemd/ironclad-", $name, ".service")),
        }
    };
}

/// In the order in which they need each other.
const DAEMONS: [Daemon; 8] = [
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

/// What the units of several daemons have in common, and the timers.
const DROP_INS: [(&str, &str); 7] = [
    drop_in!("discover-ironclad.service"),
    drop_in!("discover-ironclad.timer"),
    drop_in!("renew-ironclad.service"),
    drop_in!("renew-ironclad.timer"),
    drop_in!("ironclad-.service.d/service.conf"),
    drop_in!("ironclad-.service.d/sandbox.conf"),
    drop_in!("ironclad-node-agent.service.d/sandbox.conf"),
];
/// The unit of a machine that runs all it has to in one process.
const JOINED: &str = include_str!("../../../deploy/systemd/ironclad.service");
const JOIN: &str = "ExecStart=/usr/bin/ironclad join";
const UP: &str = "ExecStart=/usr/bin/ironclad up";

/// A file that is installed.
struct File {
    to: String,
    from: Source,
}

enum Source {
    /// A program beside this one, or of our images.
    Program(PathBuf),
    Text(String),
    /// Settings, which stay as somebody has written them.
    Settings(String),
}

impl File {
    fn program(name: &str) -> anyhow::Result<Self> {
        let own = std::env::current_exe().context("find this program")?;
        let from = own.with_file_name(name);
        ensure!(from.exists(), "{} is missing: build all programs (--bins)", from.display());
        Ok(Self { to: format!("{PROGRAMS}/{name}"), from: Source::Program(from) })
    }

    fn text(to: String, text: &str) -> Self {
        Self { to, from: Source::Text(text.to_owned()) }
    }
}

impl Daemon {
    fn service(&self) -> String {
        format!("ironclad-{}", self.name)
    }

    fn files(&self, cluster: &proxy::Config) -> anyhow::Result<[File; 3]> {
        Ok([
            File { to: self.settings_file(), from: Source::Settings(self.settings(cluster)?) },
            File::program(&self.service())?,
            File::text(unit(&self.service()), self.unit),
        ])
    }

    fn settings_file(&self) -> String {
        format!("{SETTINGS}/{}.toml", self.name)
    }

    /// Its settings for a cluster with these networks.
    fn settings(&self, cluster: &proxy::Config) -> anyhow::Result<String> {
        let dns = node::service_address(&cluster.service_cidr, node::DNS_OFFSET)?;
        let any = cluster.service_cidr.contains(':').then_some(IpAddr::V6(Ipv6Addr::UNSPECIFIED));
        let listen = if self.name == "dns" { Some(dns) } else { any };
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
        let line = |line: &str| {
            let parts = line
                .split_once(" = \"")
                .and_then(|(key, rest)| rest.split_once('"').map(|(old, rest)| (key, old, rest)));
            match parts {
                Some((key, old, rest)) => format!("{key} = \"{}\"{rest}\n", value(key, old)),
                None => format!("{line}\n"),
            }
        };
        Ok(self.settings.lines().map(line).collect())
    }
}

fn unit(service: &str) -> String {
    format!("{UNITS}/{service}.service")
}

/// Whether the daemons of this data directory are services.
pub(crate) fn is_installed(layout: &Layout) -> bool {
    layout.dir() == Path::new(DATA) && Path::new(&unit("ironclad-node-agent")).exists()
}

/// Returns whether systemd runs this data directory, as one service or as one for each daemon.
pub(crate) fn is_managed_by_systemd(layout: &Layout) -> bool {
    let has_single_unit = layout.dir() == Path::new(DATA) && Path::new(&unit("ironclad")).exists();
    has_single_unit || is_installed(layout)
}

/// What all services of a machine use.
fn shared() -> anyhow::Result<Vec<File>> {
    let images = PathBuf::from(node::images_dir());
    let mut files = vec![File::program("ironclad")?];
    for name in IMAGE_PROGRAMS {
        let from = images.join(name);
        ensure!(from.exists(), "{name} is not built: see \"Installing\" in docs/operations.md");
        files.push(File { to: format!("{IMAGES}/{name}"), from: Source::Program(from) });
    }
    Ok(files)
}

/// Runs `install`.
pub(crate) fn install(args: &Args) -> anyhow::Result<()> {
    let place = &args.place;
    let layout = place.layout();
    daemon::net::tls::install_provider();
    if worker::has_units(place)? || worker::joins(args) {
        return worker::install(args, &layout);
    }
    if args.discover {
        return target::block(control_plane::remember_servers(&layout));
    }
    place.check()?;
    let has_units = match Member::open(&layout)? {
        Some(member) => {
            member.place.initial_cluster.is_some()
                && layout.installed_pki().is_some()
                && !place.at(&unit("ironclad")).exists()
        }
        None if args.invitation.control_plane => {
            ensure!(
                place.root.is_none(),
                "a machine joins the control plane by its address: not as an image"
            );
            if !args.one_process && !place.dry_run {
                enroll(args, &layout)?;
            }
            !args.one_process
        }
        None => args.invitation.server.is_none(),
    };
    if !has_units {
        ensure!(args.only.is_empty(), "all daemons are one service here");
        return joined(args, &layout);
    }
    // A machine that had joined another cluster may have left its unit.
    let service = std::fs::read_to_string(place.at(&unit("ironclad"))).ok();
    let service = service.filter(|unit| unit.contains(UP));
    if args.one_process || service.is_some() {
        ensure!(args.only.is_empty(), "all daemons are one service here");
        return in_one(args, &layout, service.as_deref());
    }
    if !args.only.is_empty() {
        let chosen = DAEMONS.iter().filter(|daemon| args.only.iter().any(|n| n == daemon.name));
        let cluster = place.networks()?;
        return chosen.into_iter().try_for_each(|daemon| place.renew(daemon, &cluster, false));
    }
    if layout.pki().exists() && layout.installed_pki().is_none() {
        bail!(
            "a cluster of `ironclad up` is in {}: --one-process makes a service of it, `ironclad down --purge` removes it",
            layout.dir().display()
        );
    }
    apart(args, &layout)
}

/// Joins a cluster, with certificates and keys where the services look for them.
fn enroll(args: &Args, layout: &Layout) -> anyhow::Result<()> {
    ensure!(!layout.kubeconfig().exists(), "a cluster of its own is in {DATA}");
    let pki = args.place.at(SETTINGS).join("pki");
    for dir in [layout.dir(), pki.as_path()] {
        std::fs::create_dir_all(dir).with_context(|| format!("create {}", dir.display()))?;
    }
    // An empty directory would make a machine that was refused look installed.
    join::enroll(&args.invitation, layout).inspect_err(|_| drop(std::fs::remove_dir(&pki)))
}

/// Installs what the daemons' services share; whether they have to start again for it.
fn put_common(place: &Place) -> anyhow::Result<bool> {
    place.put_all(&shared()?)?;
    place.put_all(&DROP_INS.map(|(name, text)| File::text(format!("{UNITS}/{name}"), text)))
}

/// A service for each daemon.
fn apart(args: &Args, layout: &Layout) -> anyhow::Result<()> {
    let place = &args.place;
    let cluster = args.networks()?;
    let before = std::fs::read_to_string(place.at(ENVIRONMENT)).unwrap_or_default();
    let known = |key: &str| variable(&before, key);
    let node = args.invitation.node_name.clone().or(known(NODE_NAME).map(str::to_owned));
    let node = node.or(Member::open(layout)?.map(|member| member.place.node));
    let node = node.unwrap_or_else(address::node_name);
    let mut own = args.address.clone();
    if own.is_empty() {
        let known = known(NODE_IP).into_iter().flat_map(|own| own.split(','));
        own = known.filter_map(|own| own.parse().ok()).collect();
        // The machine has moved. A timer does not decide that: the address may be away only for the moment.
        if place.root.is_none() && !args.certificates && !own.iter().copied().all(address::is_own) {
            own.clear();
        }
    }
    // An image's machine will have others than this.
    if own.is_empty() && place.root.is_none() {
        own = address::own(&cluster.service_cidr);
    }
    let first = *own.first().context("the machine's address is not known: --address")?;
    // A store that has settings from before, or by hand, stays what they make it.
    let open = known(control_plane::PEER_LISTEN).is_some()
        || layout.member().exists()
        || !place.at(&DAEMONS[0].settings_file()).exists();

    if !place.dry_run {
        // The store's configuration file may name another directory, which the store checks itself.
        let has_default_store = place
            .settings::<store::Config>("store")
            .is_ok_and(|store| Path::new(&store.data_dir) == Path::new(DATA).join("store"));
        let location =
            if open && has_default_store { StoreLocation::Local } else { StoreLocation::External };
        identity::check_local_state(layout, location)?;
        layout.prepare()?;
    }

    let mut more = Vec::new();
    if open && !place.dry_run {
        daemon::private_files::create_dir(&place.at(SETTINGS).join("pki"))
            .context("create the directory of certificates")?;
        more = control_plane::variables(layout, first)?;
    }
    if args.certificates {
        let renewed = place.certificates(&node, &own, &cluster, false)?;
        return place.in_turn(renewed, |daemon, owed| match owed && place.root.is_none() {
            true => place.systemctl(&["try-restart", &daemon.service()]),
            false => Ok(()),
        });
    }
    let mut changed = put_common(place)?;
    let moved = place
        .put(&File::text(ENVIRONMENT.to_owned(), &environment(&before, &node, &own, &more)))?;
    changed |= place.certificates(&node, &own, &cluster, moved)?;
    place.in_turn(changed || moved, |daemon, owed| {
        place.renew(daemon, &cluster, owed)?;
        if daemon.name == "store" && open && place.is_live() {
            target::block(control_plane::admit(layout, first))?;
        }
        Ok(())
    })?;
    TIMERS.iter().try_for_each(|timer| place.start(timer, false))?;
    if !place.is_live() {
        return Ok(());
    }
    target::block(status::wait(layout, Some(&node)))?;
    target::block(control_plane::announce(place, first))?;
    say!("The cluster is ready. Try:\n  export KUBECONFIG={}", layout.kubeconfig().display());
    say!("  kubectl get nodes");
    Ok(())
}

impl Args {
    /// The networks of the cluster: those that it has, or is to have.
    fn networks(&self) -> anyhow::Result<proxy::Config> {
        let before = self.place.networks()?;
        let mut wanted = before.clone();
        if let Some(cidr) = &self.pod_cidr {
            wanted.pod_cidr.clone_from(cidr);
        }
        if let Some(cidr) = &self.service_cidr {
            wanted.service_cidr.clone_from(cidr);
        }
        daemon::Config::check(&mut wanted)?;
        let same =
            (&wanted.pod_cidr, &wanted.service_cidr) == (&before.pod_cidr, &before.service_cidr);
        let settled = self.place.at(&format!("{SETTINGS}/proxy.toml")).exists();
        ensure!(same || !settled, "the cluster keeps the ranges that are in {SETTINGS}");
        Ok(wanted)
    }
}

/// The one service of a cluster's first machine; `before` is its unit, if it has one.
fn in_one(args: &Args, layout: &Layout, before: Option<&str>) -> anyhow::Result<()> {
    let place = &args.place;
    let apart = place.at(&unit(&DAEMONS[0].service())).exists();
    ensure!(
        !apart,
        "each daemon of this cluster is a service: `ironclad uninstall --purge` removes it"
    );
    args.networks()?;
    let given = [
        ("--service-cidr", &args.service_cidr),
        ("--pod-cidr", &args.pod_cidr),
        ("--node-name", &args.invitation.node_name),
    ];
    let words =
        given.iter().filter_map(|(name, value)| Some(format!(" {name} {}", value.as_ref()?)));
    let words: String = words.collect();
    let plain = |c: char| c.is_ascii_alphanumeric() || " -.:/,".contains(c);
    let split = given.iter().filter_map(|(_, value)| value.as_ref()).any(|v| v.contains(' '));
    ensure!(words.chars().all(plain) && !split, "no spaces or signs in names and ranges:{words}");
    let known = before.and_then(|unit| unit.lines().find(|line| line.starts_with(UP)));
    ensure!(known.is_none() || words.is_empty(), "the cluster keeps what it began with");
    let start = known.map_or_else(|| format!("{UP}{words}"), str::to_owned);
    place.start_one(&JOINED.replace(JOIN, &start))?;
    if !place.is_live() {
        return Ok(());
    }
    let node = args.invitation.node_name.as_deref().unwrap_or_default();
    target::block(status::wait(layout, Some(node)))?;
    say!("The cluster is ready. `ironclad token create --control-plane` prints how others join.");
    Ok(())
}

/// The service of a machine that has joined, or joins now.
fn joined(args: &Args, layout: &Layout) -> anyhow::Result<()> {
    let place = &args.place;
    if !layout.member().exists() && !place.dry_run {
        join::enroll(&args.invitation, layout)?;
    }
    if !place.dry_run && rejoin_if_expired(&args.invitation, layout)? && place.is_live() {
        place.systemctl(&["try-restart", "ironclad"])?;
    }
    place.start_one(JOINED)
}

/// The value of a variable in what [`environment`] has made.
fn variable<'a>(environment: &'a str, key: &str) -> Option<&'a str> {
    environment.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix('='))
}

/// The variables of all services: what somebody has written `before`, who this machine is, and `more`.
fn environment(before: &str, node: &str, own: &[IpAddr], more: &[(String, String)]) -> String {
    let first = own.first().map(ToString::to_string).unwrap_or_default();
    let own = node::list(own);
    let ours = [
        (NODE_NAME, node),
        (NODE_IP, &own),
        ("IRONCLAD_PROXY__NODE_NAME", node),
        ("IRONCLAD_PROXY__NODE_IP", &own),
        ("IRONCLAD_APISERVER__ADVERTISE", &first),
    ];
    let more = more.iter().map(|(key, value)| (key.as_str(), value.as_str()));
    let ours: Vec<_> = more.chain(ours).collect();
    let other = |line: &&str| !ours.iter().any(|(key, _)| line.split('=').next() == Some(key));
    let kept = before.lines().filter(other).map(str::to_owned);
    let lines = kept.chain(ours.iter().map(|(key, value)| format!("{key}={value}")));
    lines.map(|line| line + "\n").collect()
}

/// Runs `uninstall`.
pub(crate) fn uninstall(args: &Remove) -> anyhow::Result<()> {
    let place = &args.place;
    let layout = place.layout();

    // Leave while the store is still running: the removal may need its vote.
    if args.purge && place.is_live() {
        leave::leave_control_plane(&layout, args.purge_options.force)?;
    }

    let names = DAEMONS.iter().map(Daemon::service).chain(["ironclad".to_owned()]);
    let mut files = vec![format!("{UNITS}/ironclad-.service.d"), IMAGES.to_owned()];
    files.push(format!("{UNITS}/ironclad-node-agent.service.d"));
    files.extend(DROP_INS.map(|(name, _)| format!("{UNITS}/{name}")));
    let now = if place.root.is_none() { &["--now"][..] } else { &[] };
    for timer in TIMERS.into_iter().filter(|timer| place.at(UNITS).join(timer).exists()) {
        place.systemctl(&[&["disable", "--quiet"], now, &[timer]].concat())?;
    }
    // Who needs others goes first.
    for name in names.rev() {
        if place.at(&unit(&name)).exists() {
            place.systemctl(&[&["disable", "--quiet"], now, &[&name]].concat())?;
            files.push(unit(&name));
        }
        files.push(format!("{PROGRAMS}/{name}"));
    }

    if args.purge {
        purge_data(place, &layout, args.purge_options)?;

        files.extend(DAEMONS.iter().map(Daemon::settings_file));
        files.extend([ENVIRONMENT, OWED, LOGS].map(str::to_owned));
        files.push(format!("{SETTINGS}/pki"));
    }

    for file in files.iter().map(|file| place.at(file)).filter(|file| file.exists()) {
        if place.dry_run {
            say!("would remove {}", file.display());
            continue;
        }

        let mount_points = daemon::mounts::remove_tree(&file)
            .with_context(|| format!("cannot delete {}", file.display()))?;
        for mount_point in mount_points {
            say!("Kept {} (mount point).", mount_point.display());
        }
    }

    let settings = place.at(SETTINGS);
    if args.purge && !place.dry_run {
        purge::remove_if_empty(&settings).with_context(|| format!("cannot delete {SETTINGS}"))?;
        if settings.exists() {
            say!("Kept {}, which has files that Ironclad did not create.", settings.display());
        }
    }

    if place.root.is_none() {
        place.systemctl(&["daemon-reload"])?;
    }
    if !args.purge {
        say!("{SETTINGS}, {DATA} and containers are still there: --purge removes them");
    }
    Ok(())
}

/// Purges the data directory of an installation, if it has one.
fn purge_data(place: &Place, layout: &Layout, options: purge::Options) -> anyhow::Result<()> {
    let Some(marker) = Marker::find(layout.dir())? else {
        return Ok(());
    };

    if place.dry_run {
        say!("would delete the cluster's data in {}", layout.dir().display());
        Ok(())
    } else if place.is_live() {
        purge::run(layout, &marker, options)
    } else {
        purge::delete_files(layout, &marker, options)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_are_those_of_the_cluster() {
        let usual = proxy::Config::default();
        for daemon in &DAEMONS {
            assert_eq!(daemon.settings(&usual).unwrap(), daemon.settings, "{}", daemon.name);
        }
        let (pod_cidr, service_cidr) =
            ("fd00:244::/56,10.1.0.0/16".to_owned(), "fd00:96::/112,10.2.0.0/16".to_owned());
        let six = proxy::Config { pod_cidr, service_cidr, ..usual };
        let has = |name: &str, line: &str| {
            let daemon = DAEMONS.iter().find(|daemon| daemon.name == name).unwrap();
            let settings = daemon.settings(&six).unwrap();
            assert!(settings.contains(line), "{name}: {settings}");
        };
        has("controller-manager", "pod_cidr = \"fd00:244::/56,10.1.0.0/16\"\n");
        has("proxy", "dns_address = \"fd00:96::a\" # which");
        has("dns", "listen = \"[fd00:96::a]:53\"\n");
        has("apiserver", "listen = \"[::]:6443\"\n");
        has("node-agent", "listen = \"[::]:10250\"\n");
        has("store", "listen = \"127.0.0.1:2379\"");
    }

    #[test]
    fn a_machine_that_moves_keeps_what_somebody_has_set() {
        let (here, there) = ([[192, 0, 2, 1].into()], [[192, 0, 2, 9].into()]);
        let first = environment("", "a", &here, &[]);
        assert_eq!(environment(&first, "a", &here, &[]), first);
        let more = format!("{first}IRONCLAD_DNS__LOG__FILTER=debug\n");
        let moved = environment(&more, "a", &there, &[]);
        assert!(moved.starts_with("IRONCLAD_DNS__LOG__FILTER=debug\n"), "{moved}");
        assert!(moved.contains("ADVERTISE=192.0.2.9\n") && !moved.contains("192.0.2.1"), "{moved}");
        assert_eq!(moved.lines().count(), 6);
    }
}
