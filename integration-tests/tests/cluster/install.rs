//! `ironclad install` produces valid systemd units, and `uninstall` removes everything.
//!
//! These tests install into a directory. The `systemd` module runs the units.
#![allow(clippy::disallowed_methods)] // Test code.

use std::os::unix::fs::MetadataExt as _;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use integration_tests::host::Trial;
use integration_tests::netns::command_with_pdeathsig;
use integration_tests::processes::DAEMONS;
use integration_tests::{Cluster, ClusterWatcher, binary_path, host};
use k8s_openapi::api::core::v1::Node;
use serde_json::json;
use testkit::wait::eventually;

use crate::chaos::disk_full;

const ADDRESS: &str = "192.0.2.2";

pub(crate) fn trials() -> Vec<Trial> {
    let mut missing = host::missing_among(&["root"]);
    if !host::command_succeeds("systemd-analyze", &["--version"]) {
        missing.push("systemd");
    }

    host::trials_unless_missing(
        &missing,
        vec![
            ("root_install_creates_valid_systemd_units", install_creates_valid_units),
            ("root_daemons_send_sd_notify_messages", daemons_notify_systemd),
        ],
    )
}

/// The store sends the `READY`, `WATCHDOG` and `STOPPING` notifications of `sd_notify`.
fn daemons_notify_systemd() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let socket = dir.path().join("notify");
    let systemd = UnixDatagram::bind(&socket)?;
    systemd.set_read_timeout(Some(Duration::from_secs(20)))?;

    let receive = || -> anyhow::Result<String> {
        let mut text = [0; 100];
        let length = systemd.recv(&mut text).context("no notification received")?;
        Ok(String::from_utf8_lossy(&text[..length]).trim().to_owned())
    };

    let mut store = Command::new(binary_path("ironclad-store")?)
        .args(["--set", &format!("data_dir={}", dir.path().join("data").display())])
        .args(["--set", "client.listen=127.0.0.1:0", "--set", "client.tls=none"])
        .env("NOTIFY_SOCKET", &socket)
        .env("WATCHDOG_USEC", "200000")
        .stderr(Stdio::null())
        .spawn()?;

    let mut output = Vec::new();
    while output.last().is_none_or(|last| last != "READY=1") {
        output.push(receive()?);
    }

    ensure!(receive()? == "WATCHDOG=1", "no watchdog notification");
    let pid = nix::unistd::Pid::from_raw(i32::try_from(store.id())?);
    nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGTERM)?;

    while output.last().is_none_or(|last| last != "STOPPING=1") {
        output.push(receive()?);
    }

    ensure!(store.wait()?.success(), "the store fails at the end");
    Ok(())
}

fn ironclad(args: &[&str]) -> anyhow::Result<String> {
    host::output(&binary_path("ironclad")?.display().to_string(), args)
}

/// Lists all files under `dir`.
fn files(dir: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(dir)?.flatten() {
        let path = entry.path();
        if entry.file_type()?.is_dir() { found.extend(files(&path)?) } else { found.push(path) }
    }

    Ok(found)
}

fn install_creates_valid_units() -> anyhow::Result<()> {
    let root = tempfile::tempdir()?;
    let root_dir = root.path().display().to_string();
    let root_flag = ["--root", root_dir.as_str()];
    // `--address` is required with `--root`, and a dry run writes nothing.
    let rejected =
        ironclad(&[&["install"], &root_flag[..]].concat()).map_err(|error| error.to_string());
    ensure!(rejected.as_ref().is_err_and(|error| error.contains("--address")), "{rejected:?}");
    let install =
        [&["install", "--address", ADDRESS, "--node-name", "vm"], &root_flag[..]].concat();
    let dry_run_output = ironclad(&[&install[..], &["--dry-run"]].concat())?;
    ensure!(
        dry_run_output.contains("would run systemctl enable --quiet ironclad-store"),
        "{dry_run_output}"
    );
    ensure!(files(root.path())?.is_empty(), "a dry run has written something");

    ironclad(&install)?;

    // Every daemon is a hard link to the one binary, and acts according to its name.
    let bin = root.path().join("usr/bin");
    let daemons = [&DAEMONS[..], &["manifests", "backup-scheduler"]].concat();
    for daemon in &daemons {
        let path = bin.join(format!("ironclad-{daemon}"));
        let version = host::output(&path.display().to_string(), &["--version"])?;
        ensure!(version.starts_with(&format!("ironclad-{daemon} ")), "{version}");
        ensure!(path.metadata()?.ino() == bin.join("ironclad").metadata()?.ino(), "{daemon}");
    }

    // Copy the system units that ours depend on.
    let system = root.path().join("usr/lib/systemd");
    std::fs::create_dir_all(&system)?;
    host::output("cp", &["-r", "/lib/systemd/system", &system.display().to_string()])?;
    let units: Vec<_> = daemons.iter().map(|daemon| format!("ironclad-{daemon}.service")).collect();
    let args = [
        "verify",
        "--man=no",
        "--root",
        &root_dir,
        "renew-ironclad.timer",
        "discover-ironclad.timer",
    ];
    let output = Command::new("systemd-analyze").args(args).args(&units).output()?;
    let text = String::from_utf8(output.stderr)?;
    ensure!(output.status.success() && text.is_empty(), "systemd-analyze verify failed: {text}");
    for unit in &units {
        let wanted = root.path().join("etc/systemd/system/multi-user.target.wants").join(unit);
        ensure!(wanted.is_symlink(), "{unit} is not enabled");
    }

    check_joinable(&root_dir)?;

    // The renewal timer's command recreates a missing certificate.
    let certificate = root.path().join("etc/ironclad/pki/apiserver.crt");
    std::fs::remove_file(&certificate)?;
    ironclad(&[&["install", "--certificates"], &root_flag[..]].concat())?;
    ensure!(certificate.exists(), "the timer's command makes no certificate");

    check_shared_settings(&root_dir)?;

    // User-edited settings are preserved, and invalid ones abort an upgrade.
    let settings = root.path().join("etc/ironclad/scheduler.toml");
    std::fs::write(&settings, "leader_elects = true\n")?;
    let rejected = ironclad(&[&install[..], &["scheduler"]].concat());
    let rejected = rejected.err().context("invalid settings were accepted")?.to_string();
    ensure!(rejected.contains("leader_elects"), "{rejected}");

    // Uninstalling leaves no files behind.
    std::fs::remove_dir_all(&system)?;
    let uninstall = [&["uninstall", "--purge"], &root_flag[..]].concat();
    ironclad(&uninstall)?;
    let left = files(root.path())?;
    ensure!(left.is_empty(), "left: {left:?}");

    // Install and upgrade in single-process mode.
    for invalid_name in ["a b", "%h", "a\nb"] {
        let args = ["install", "--one-process", "--node-name", invalid_name];
        let rejected = ironclad(&[&args, &root_flag[..]].concat()).err().context("an odd name")?;
        ensure!(rejected.to_string().contains("is not a DNS name"), "{rejected:#}");
    }
    let install_with_cidr = ["install", "--one-process", "--service-cidr", "10.1.0.0/16"];
    for args in [&install_with_cidr[..], &["install"]] {
        ironclad(&[args, &root_flag[..]].concat())?;
        let unit = root.path().join("etc/systemd/system/ironclad.service");
        let unit = std::fs::read_to_string(unit)?;
        ensure!(unit.contains("ExecStart=/usr/bin/ironclad up\n"), "{unit}");

        let data_dir = format!("{root_dir}/var/lib/ironclad");
        let shown = ironclad(&["config", "show", "cluster.service_cidr", "--data-dir", &data_dir])?;
        ensure!(shown.contains("10.1.0.0/16"), "{shown}");
    }
    ironclad(&uninstall)?;
    let left = files(root.path())?;
    ensure!(left.is_empty(), "left: {left:?}");

    // The binary of the Debian package is not ours to delete.
    ironclad(&[&["install", "--one-process"], &root_flag[..]].concat())?;
    std::fs::create_dir_all(root.path().join("var/lib/dpkg/info"))?;
    std::fs::write(root.path().join("var/lib/dpkg/info/ironclad.list"), "/usr/bin/ironclad\n")?;
    ironclad(&uninstall)?;
    ensure!(bin.join("ironclad").exists(), "the package's binary was deleted");
    Ok(())
}

/// Checks that `ironclad.toml` and flags reach the daemons with the arguments of their units.
fn check_shared_settings(root: &str) -> anyhow::Result<()> {
    let file = format!("{root}/etc/ironclad/ironclad.toml");
    std::fs::write(&file, "[cluster]\ncluster_domain = \"a.example\"\n[node-agent]\npods_max = 7")?;
    ironclad(&[
        "install",
        "--root",
        root,
        "--node-label",
        "a.example/b=c",
        "--disable",
        "ingress",
    ])?;

    let units = format!("{root}/etc/systemd/system");
    let unit = std::fs::read_to_string(format!("{units}/ironclad-node-agent.service"))?;
    let command =
        unit.lines().find_map(|line| line.strip_prefix("ExecStart=")).context("command")?;
    let command: Vec<String> =
        command.split(' ').map(|w| w.replacen('/', &format!("{root}/"), 1)).collect();
    let arguments: Vec<&str> =
        command[1..].iter().map(String::as_str).chain(["--print-config"]).collect();

    let printed = host::output(&command[0], &arguments)?;
    for line in ["cluster_domain = \"a.example\"", "pods_max = 7", "\"a.example/b\" = \"c\""] {
        ensure!(printed.contains(line), "{printed}");
    }

    let ingress = format!("{units}/multi-user.target.wants/ironclad-ingress.service");
    ensure!(!Path::new(&ingress).is_symlink(), "the disabled Ingress controller is still enabled");
    let certificate = std::fs::read_to_string(format!("{root}/etc/ironclad/pki/apiserver.crt"))?;
    ensure!(
        auth::pki::has_host(&certificate, "kubernetes.default.svc.a.example"),
        "old certificate"
    );

    Ok(std::fs::remove_file(file)?)
}

/// Checks that the store and API server, with the image's configuration, form a control plane that
/// other hosts can join.
fn check_joinable(root: &str) -> anyhow::Result<()> {
    let etc = format!("{root}/etc/ironclad");
    let data = format!("{root}/var/lib/ironclad");
    let read_relocated = |file: &str| {
        let text = std::fs::read_to_string(format!("{etc}/{file}"))?;
        anyhow::Ok(text.replace("/etc/ironclad", &etc).replace("/var/lib/ironclad", &data))
    };

    let scratch = tempfile::tempdir()?;
    let environment = read_relocated("environment")?;
    let mut running = Vec::new();

    for daemon in ["store", "apiserver"] {
        let settings = format!("{}/{daemon}.toml", scratch.path().display());
        std::fs::write(&settings, read_relocated(&format!("{daemon}.toml"))?)?;

        let mut command = command_with_pdeathsig(
            &binary_path(&format!("ironclad-{daemon}"))?.display().to_string(),
        );
        command.envs(environment.lines().filter_map(|line| line.split_once('=')));
        running.push(command.args(["--config", &settings]).spawn()?);
    }

    // `admin.kubeconfig` gets its rights from `ironclad-manifests`, which does not run here.
    let kubeconfig = format!("--kubeconfig={data}/super-admin.kubeconfig");
    let create_token = ["token", "create", "--quiet", "--data-dir", &data, &kubeconfig];

    let served = host::block_on(eventually(
        "the API server serves before the host has its address",
        async || ironclad(&create_token).map(drop),
    ));
    host::add_uplink(ADDRESS, "192.0.2.1")?;

    let shared_keys = host::block_on(eventually("its keys can be shared", async || {
        let status = ironclad(&["cluster", "status", "--data-dir", &data, &kubeconfig])?;
        ensure!(status.contains(ADDRESS) && status.contains("leader"), "{status}");
        ironclad(&[&create_token[..], &["--control-plane"]].concat()).map(drop)
    }));

    for mut daemon in running {
        daemon.kill()?;
        daemon.wait()?;
    }

    served.and(shared_keys)
}

/// Installs a worker image with the join `command` and checks its units and its certificate
/// renewal.
pub(crate) async fn check_installed_worker(
    cluster: &Cluster,
    watcher: &ClusterWatcher,
    command: &str,
) -> anyhow::Result<()> {
    let root = tempfile::tempdir()?;
    let root_dir = root.path().display().to_string();
    let etc = root.path().join("etc");
    let install =
        |args: &[&str]| ironclad(&[&["install", "--root", root_dir.as_str()][..], args].concat());
    let mut args: Vec<&str> = command.split_whitespace().skip(2).collect();
    args.extend(["--address", ADDRESS, "--node-name", "vm"]);
    install(&args)?;
    let enabled = files(&etc.join("systemd/system/multi-user.target.wants"))?;
    ensure!(enabled.len() == 3, "{enabled:?}");
    install(&["dns"])?;
    ensure!(install(&["store"]).is_err(), "a worker gets a store");

    // Register the Node as its agent would.
    let status = json!({"addresses": [{"type": "InternalIP", "address": ADDRESS}]});
    watcher.create::<Node>(json!({"metadata": {"name": "vm"}, "status": status})).await?;
    let subject = auth::pki::Subject::client("system:kube-proxy", None);
    let pki = etc.join("ironclad/pki");
    let old = disk_full::backdated_certificate(&cluster.dir().join("pki"), &subject, 364)?;
    auth::cert_dir::write_pair(&pki, "proxy", &old)?;
    install(&["--certificates"])?;
    disk_full::wait_for_renewal(&pki.join("proxy.crt")).await?;

    let environment = std::fs::read_to_string(etc.join("ironclad/environment"))?;
    for daemon in ["proxy", "dns", "node-agent"] {
        let mut print = Command::new(root.path().join(format!("usr/bin/ironclad-{daemon}")));
        print.envs(environment.lines().filter_map(|line| line.split_once('=')));
        print.arg("--config").arg(etc.join(format!("ironclad/{daemon}.toml")));

        let settings = String::from_utf8(print.arg("--print-config").output()?.stdout)?;
        ensure!(settings.contains(args[1]), "{daemon} does not know the server: {settings}");
        ensure!(settings.contains("node-serving.crt") == (daemon == "node-agent"), "{settings}");
    }
    Ok(())
}
