//! `ironclad install`: what it puts into an image is what systemd can use, and `uninstall` leaves nothing of it.
//!
//! With `boot` for an argument (`just boot-systemd`) it is the whole truth, and takes minutes: Debian starts from such an image in a
//! virtual machine, its services make a cluster, and each is upgraded while pods run.
#![allow(clippy::disallowed_methods)] // a test as a whole

use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use integration_tests::netns::bound;
use integration_tests::processes::{DAEMONS, project};
use integration_tests::store_cluster::soon;
use integration_tests::{Cluster, Seen, host, program, vm};
use k8s_openapi::api::core::v1::Node;
use libtest_mimic::Trial;
use serde_json::json;

use crate::chaos::disk_full;

/// Emulated processors are some twenty times slower.
const LIMIT: Duration = Duration::from_secs(1200);
const ADDRESS: &str = "192.0.2.2";
/// Gives the machine an address, which no network does there.
const NETWORK: &str = "[Unit]
Before=network-online.target ironclad-store.service
[Service]
Type=oneshot
ExecStart=/bin/sh -c 'ip link add uplink type dummy; ip addr add 192.0.2.2/24 dev uplink; \
ip link set uplink up; ip route add default via 192.0.2.1'
[Install]
WantedBy=multi-user.target
";
const LOOK: &str = "[Unit]
After=ironclad-ingress.service
[Service]
Type=oneshot
TimeoutStartSec=infinity
StandardOutput=tty
StandardError=tty
TTYPath=/dev/ttyS0
ExecStart=/look
[Install]
WantedBy=multi-user.target
";

/// Asks for a system to be installed and booted, which takes minutes.
pub(crate) const BOOT: &str = "boot";

/// Boots an installed system, for whoever wants to see that it does.
pub(crate) fn main() -> ExitCode {
    match boot() {
        Ok(said) => {
            println!("{said}");
            ExitCode::SUCCESS
        }
        Err(error) => {
            println!("{error:#}");
            ExitCode::FAILURE
        }
    }
}

pub(crate) fn trials() -> Vec<Trial> {
    let mut lacks = host::lacks_of(&["root", "static pause and demo images"]);
    if !host::answers("systemd-analyze", &["--version"]) {
        lacks.push("systemd");
    }
    host::trials_lacking(
        &lacks,
        vec![
            ("root_install_makes_units_that_systemd_takes", image),
            ("root_services_tell_systemd_how_they_are", told),
        ],
    )
}

/// A store as systemd starts it says that it is ready, that it is alive, and that it ends.
fn told() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let socket = dir.path().join("notify");
    let systemd = UnixDatagram::bind(&socket)?;
    systemd.set_read_timeout(Some(Duration::from_secs(20)))?;
    let heard = || -> anyhow::Result<String> {
        let mut text = [0; 100];
        let length = systemd.recv(&mut text).context("nothing is said")?;
        Ok(String::from_utf8_lossy(&text[..length]).trim().to_owned())
    };
    let mut store = Command::new(program("ironclad-store")?)
        .args(["--set", &format!("data_dir={}", dir.path().join("data").display())])
        .args(["--set", "client.listen=127.0.0.1:0", "--set", "client.tls=none"])
        .env("NOTIFY_SOCKET", &socket)
        .env("WATCHDOG_USEC", "200000")
        .stderr(Stdio::null())
        .spawn()?;
    let mut said = Vec::new();
    while said.last().is_none_or(|last| last != "READY=1") {
        said.push(heard()?);
    }
    ensure!(heard()? == "WATCHDOG=1", "no sign of life");
    let pid = nix::unistd::Pid::from_raw(i32::try_from(store.id())?);
    nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGTERM)?;
    while said.last().is_none_or(|last| last != "STOPPING=1") {
        said.push(heard()?);
    }
    ensure!(store.wait()?.success(), "the store fails at the end");
    Ok(())
}

fn ironclad(words: &[&str]) -> anyhow::Result<String> {
    host::output(&program("ironclad")?.display().to_string(), words)
}

/// Every file below a directory.
fn files(dir: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(dir)?.flatten() {
        let path = entry.path();
        if entry.file_type()?.is_dir() { found.extend(files(&path)?) } else { found.push(path) }
    }
    Ok(found)
}

fn image() -> anyhow::Result<()> {
    let root = tempfile::tempdir()?;
    let place = root.path().display().to_string();
    let into = ["--root", place.as_str()];
    let refused = ironclad(&[&["install"], &into[..]].concat()).map_err(|error| error.to_string());
    ensure!(refused.as_ref().is_err_and(|error| error.contains("--address")), "{refused:?}");
    let install = [&["install", "--address", ADDRESS, "--node-name", "vm"], &into[..]].concat();
    let told = ironclad(&[&install[..], &["--dry-run"]].concat())?;
    ensure!(told.contains("would run systemctl enable --quiet ironclad-store"), "{told}");
    ensure!(files(root.path())?.is_empty(), "a dry run has written something");

    ironclad(&install)?;
    // The system's own units, which ours name.
    let system = root.path().join("usr/lib/systemd");
    std::fs::create_dir_all(&system)?;
    host::output("cp", &["-r", "/lib/systemd/system", &system.display().to_string()])?;
    let units = DAEMONS.map(|daemon| format!("ironclad-{daemon}.service"));
    let words =
        ["verify", "--man=no", "--root", &place, "renew-ironclad.timer", "discover-ironclad.timer"];
    let output = Command::new("systemd-analyze").args(words).args(&units).output()?;
    let said = String::from_utf8(output.stderr)?;
    ensure!(output.status.success() && said.is_empty(), "systemd does not like it: {said}");
    for unit in &units {
        let wanted = root.path().join("etc/systemd/system/multi-user.target.wants").join(unit);
        ensure!(wanted.is_symlink(), "{unit} is not enabled");
    }

    open_to_others(&place)?;

    let certificate = root.path().join("etc/ironclad/pki/apiserver.crt");
    std::fs::remove_file(&certificate)?;
    ironclad(&[&["install", "--certificates"], &into[..]].concat())?;
    ensure!(certificate.exists(), "the timer's command makes no certificate");

    // Settings stay as somebody has written them, and those that the daemon would refuse stop an upgrade.
    let settings = root.path().join("etc/ironclad/scheduler.toml");
    std::fs::write(&settings, "leader_elects = true\n")?;
    let refused = ironclad(&[&install[..], &["scheduler"]].concat());
    let refused = refused.err().context("wrong settings are taken")?.to_string();
    ensure!(refused.contains("leader_elects"), "{refused}");

    std::fs::remove_dir_all(&system)?;
    let uninstall = [&["uninstall", "--purge"], &into[..]].concat();
    ironclad(&uninstall)?;
    let left = files(root.path())?;
    ensure!(left.is_empty(), "left: {left:?}");

    // The first machine of several, and how it is upgraded.
    for odd in ["a b", "%h", "a\nb"] {
        let words = ["install", "--one-process", "--node-name", odd];
        let refused = ironclad(&[&words, &into[..]].concat()).err().context("an odd name")?;
        ensure!(refused.to_string().contains("no spaces or signs"), "{refused:#}");
    }
    let ranges = ["install", "--one-process", "--service-cidr", "10.1.0.0/16"];
    for words in [&ranges[..], &["install"]] {
        ironclad(&[words, &into[..]].concat())?;
        let unit = root.path().join("etc/systemd/system/ironclad.service");
        let unit = std::fs::read_to_string(unit)?;
        let starts = "ExecStart=/usr/bin/ironclad up --service-cidr 10.1.0.0/16\n";
        ensure!(unit.contains(starts), "{unit}");
    }
    let refused = ironclad(&[&ranges[..], &into[..]].concat()).err().context("other ranges")?;
    ensure!(refused.to_string().contains("keeps what it began with"), "{refused:#}");
    ironclad(&uninstall)?;
    let left = files(root.path())?;
    ensure!(left.is_empty(), "left: {left:?}");
    Ok(())
}

/// Store and API server, with the settings and the environment of an image, are a control plane that others can join.
fn open_to_others(root: &str) -> anyhow::Result<()> {
    let (etc, data) = (format!("{root}/etc/ironclad"), format!("{root}/var/lib/ironclad"));
    let moved = |file: &str| {
        let text = std::fs::read_to_string(format!("{etc}/{file}"))?;
        anyhow::Ok(text.replace("/etc/ironclad", &etc).replace("/var/lib/ironclad", &data))
    };
    let scratch = tempfile::tempdir()?;
    let (environment, mut running) = (moved("environment")?, Vec::new());
    for daemon in ["store", "apiserver"] {
        let settings = format!("{}/{daemon}.toml", scratch.path().display());
        std::fs::write(&settings, moved(&format!("{daemon}.toml"))?)?;
        let mut command = bound(&program(&format!("ironclad-{daemon}"))?.display().to_string());
        command.envs(environment.lines().filter_map(|line| line.split_once('=')));
        running.push(command.args(["--config", &settings]).spawn()?);
    }
    let served =
        host::block_on(soon("it serves while the machine lacks its address", async || {
            ironclad(&["token", "create", "--quiet", "--data-dir", &data]).map(drop)
        }));
    host::uplink(ADDRESS, "192.0.2.1")?;
    let seen = host::block_on(soon("its keys can be shared", async || {
        let status = ironclad(&["cluster", "status", "--data-dir", &data])?;
        ensure!(status.contains(ADDRESS) && status.contains("leader"), "{status}");
        ironclad(&["token", "create", "--control-plane", "--quiet", "--data-dir", &data]).map(drop)
    }));
    for mut daemon in running {
        daemon.kill()?;
        daemon.wait()?;
    }
    served.and(seen)
}

/// An image joins `cluster` by the printed `command`, has a service for each of its daemons, and gets certificates by the timer's work.
pub(crate) async fn worker(cluster: &Cluster, seen: &Seen, command: &str) -> anyhow::Result<()> {
    let root = tempfile::tempdir()?;
    let (place, etc) = (root.path().display().to_string(), root.path().join("etc"));
    let install =
        |words: &[&str]| ironclad(&[&["install", "--root", place.as_str()][..], words].concat());
    let mut words: Vec<&str> = command.split_whitespace().skip(2).collect();
    words.extend(["--address", ADDRESS, "--node-name", "vm"]);
    install(&words)?;
    let enabled = files(&etc.join("systemd/system/multi-user.target.wants"))?;
    ensure!(enabled.len() == 3, "{enabled:?}");
    install(&["dns"])?;
    ensure!(install(&["store"]).is_err(), "a worker gets a store");

    // As its agent would.
    let status = json!({"addresses": [{"type": "InternalIP", "address": ADDRESS}]});
    seen.create::<Node>(json!({"metadata": {"name": "vm"}, "status": status})).await?;
    let (pki, subject) =
        (etc.join("ironclad/pki"), auth::pki::Subject::client("system:kube-proxy", None));
    let old = disk_full::aged(&cluster.dir().join("pki"), &subject, 364)?;
    auth::cert_dir::write_pair(&pki, "proxy", &old)?;
    install(&["--certificates"])?;
    disk_full::renewed(&pki.join("proxy.crt")).await?;

    let environment = std::fs::read_to_string(etc.join("ironclad/environment"))?;
    for daemon in ["proxy", "dns", "node-agent"] {
        let mut print = Command::new(root.path().join(format!("usr/bin/ironclad-{daemon}")));
        print.envs(environment.lines().filter_map(|line| line.split_once('=')));
        print.arg("--config").arg(etc.join(format!("ironclad/{daemon}.toml")));
        let settings = String::from_utf8(print.arg("--print-config").output()?.stdout)?;
        ensure!(settings.contains(words[1]), "{daemon} does not know the server: {settings}");
        ensure!(settings.contains("node-serving.crt") == (daemon == "node-agent"), "{settings}");
    }
    Ok(())
}

/// Debian as `deploy/packages.sh` has fetched it, with the services and what looks at them.
fn boot() -> anyhow::Result<String> {
    let home = std::env::home_dir().unwrap_or_default();
    let cache = std::env::var_os("XDG_CACHE_HOME").map_or(home.join(".cache"), PathBuf::from);
    let debian = cache.join("ironclad-vm/debian/.").display().to_string();
    let dir = tempfile::tempdir()?;
    let root = dir.path().join("root");
    let place = root.display().to_string();
    host::output("cp", &["-a", &debian, &place]).context("just boot-systemd fetches it")?;
    ironclad(&["install", "--root", &place, "--address", ADDRESS, "--node-name", "vm"])?;
    // Not what only a debugger needs: it is most of them.
    let programs = files(&root.join("usr/bin"))?;
    for program in programs.iter().filter(|path| path.display().to_string().contains("/ironclad")) {
        host::output("strip", &["--strip-debug", &program.display().to_string()])?;
    }
    let look = std::fs::read_to_string(project("integration-tests/tests/cluster/install/look.sh"))?;
    let hello = std::fs::read_to_string(project("docs/examples/hello.yaml"))?;
    for (path, text) in [
        ("look", look.replace("VERDICT", vm::VERDICT)),
        // The kernel's modules are put there when it boots.
        ("init", "#!/bin/sh\nmount -t proc proc /proc; /sbin/depmod; exec /sbin/init\n".to_owned()),
        ("hello.yaml", hello),
        ("etc/hostname", "vm\n".to_owned()),
        ("etc/systemd/system/network.service", NETWORK.to_owned()),
        ("etc/systemd/system/look.service", LOOK.to_owned()),
    ] {
        std::fs::write(root.join(path), text)?;
    }
    for program in ["init", "look"] {
        host::output("chmod", &["755", &root.join(program).display().to_string()])?;
    }
    host::output("systemctl", &["--root", &place, "enable", "network", "look"])?;
    vm::boot(&root, 1, LIMIT)
}
