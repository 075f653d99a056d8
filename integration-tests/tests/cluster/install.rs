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
use integration_tests::processes::DAEMONS;
use integration_tests::{binary_path, host};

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
    let install =
        [&["install", "--address", ADDRESS, "--node-name", "vm"], &root_flag[..]].concat();

    // Neither a dry run nor a partial installation writes anything.
    let dry_run = ironclad(&[&install[..], &["--dry-run"]].concat())?;
    ensure!(dry_run.contains("would run systemctl enable --quiet ironclad.target"), "{dry_run}");
    ensure!(ironclad(&[&install[..], &["store", "apiserver"]].concat()).is_err());
    ensure!(files(root.path())?.is_empty(), "something was written");

    ironclad(&[&install[..], &["--proxy-mode", "userspace", "--api-vip", "192.0.2.100"]].concat())?;

    // Every daemon is a hard link to the one binary, and acts according to its name.
    let bin = root.path().join("usr/bin");
    let daemons = [&DAEMONS[..], &["host-agent"]].concat();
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
    let args = ["verify", "--man=no", "--root", &root_dir, "ironclad.target"];
    let output = Command::new("systemd-analyze").args(args).args(&units).output()?;
    let text = String::from_utf8(output.stderr)?;
    ensure!(output.status.success() && text.is_empty(), "systemd-analyze verify failed: {text}");
    std::fs::remove_dir_all(&system)?;

    let unit_dir = root.path().join("etc/systemd/system");
    ensure!(unit_dir.join("multi-user.target.wants/ironclad.target").is_symlink());
    ensure!(wanted_services(root.path())?.len() == units.len());
    check_changed_settings(root.path())?;

    // Uninstalling leaves no files behind.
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
        ensure!(unit.contains("ExecStart=/usr/bin/ironclad-host up\n"), "{unit}");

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

/// Returns the services that `ironclad.target` starts.
fn wanted_services(root: &Path) -> anyhow::Result<Vec<String>> {
    let target = std::fs::read_to_string(root.join("etc/systemd/system/ironclad.target"))?;
    let wants = target.lines().find_map(|line| line.strip_prefix("Wants=")).context("no Wants=")?;
    Ok(wants.split(' ').map(str::to_owned).collect())
}

/// Checks that installing again follows `ironclad.toml` and the flags, and rejects invalid ones.
fn check_changed_settings(root: &Path) -> anyhow::Result<()> {
    let file = root.join("etc/ironclad/ironclad.toml");
    let units = root.join("etc/systemd/system");
    let drop_in = units.join("ironclad-proxy.service.d/settings.conf");
    let root_dir = root.display().to_string();
    let install = ["install", "--root", &root_dir, "--disable", "ingress", "--unset", "proxy.mode"];
    ensure!(std::fs::read_to_string(&drop_in)?.contains("CAP_SYS_ADMIN"));

    std::fs::write(&file, "[scheduler]\nleader_elects = true")?;
    let rejected = ironclad(&install).err().context("invalid settings were accepted")?;
    ensure!(rejected.to_string().contains("leader_elects"), "{rejected}");

    std::fs::write(&file, "[cluster]\ncluster_domain = \"a.example\"")?;
    ironclad(&install)?;
    ensure!(!drop_in.exists() && !units.join("ironclad-ingress.service").exists());
    let certificate = std::fs::read_to_string(root.join("etc/ironclad/pki/apiserver.crt"))?;
    ensure!(auth::pki::has_host(&certificate, "kubernetes.default.svc.a.example"));

    Ok(std::fs::remove_file(file)?)
}

/// Installs a worker image with the join `command`, and checks its services and credentials.
pub(crate) fn check_installed_worker(command: &str) -> anyhow::Result<()> {
    let root = tempfile::tempdir()?;
    let root_dir = root.path().display().to_string();
    let mut args = vec!["install", "--root", &root_dir, "--node-name", "vm"];
    args.extend(command.split_whitespace().skip(2));
    ironclad(&args)?;

    let expected = ["host-agent", "node-agent", "proxy", "dns", "ingress"];
    let wanted = wanted_services(root.path())?;
    ensure!(wanted == expected.map(|daemon| format!("ironclad-{daemon}.service")), "{wanted:?}");

    let pki = root.path().join("etc/ironclad/pki");
    ensure!(pki.join("node.crt").exists() && !pki.join("ca.key").exists());
    Ok(())
}
