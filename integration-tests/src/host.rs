//! Host helpers: prerequisite checks, per-test network namespaces, and inspection of processes,
//! mounts and cgroups.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use anyhow::{Context as _, bail, ensure};
use libtest_mimic::{Arguments, Failed};

/// A named test. It runs in its own network namespace with no external connectivity.
pub type Test = (&'static str, fn() -> anyhow::Result<()>);

/// Names a file that receives a line `TEST needs PREREQUISITES` for each ignored test.
const SKIP_REPORT_VARIABLE: &str = "IRONCLAD_SKIP_REPORT";

/// A test that is reported as ignored if this host lacks one of its prerequisites.
pub struct Trial {
    name: String,
    missing: Vec<&'static str>,
    test: Box<dyn FnOnce() -> anyhow::Result<()> + Send>,
}

impl Trial {
    /// Ignores the test unless the host has `prerequisite`.
    #[must_use]
    pub fn requires(mut self, prerequisite: &'static str, is_available: bool) -> Self {
        self.missing.extend((!is_available).then_some(prerequisite));
        self
    }
}

/// Runs the selected tests of `areas` serially, and names each `AREA::NAME`.
///
/// # Errors
///
/// Fails if the report of ignored tests cannot be written.
pub fn run(areas: Vec<(&str, Vec<Trial>)>) -> anyhow::Result<ExitCode> {
    let mut skip_report = String::new();
    let mut trials = Vec::new();

    for (area, area_trials) in areas {
        for Trial { name, missing, test } in area_trials {
            let name = format!("{area}::{name}");
            if !missing.is_empty() {
                skip_report += &format!("{name} needs {}\n", missing.join("; "));
            }

            let test = move || test().map_err(|error| Failed::from(format!("{error:#}")));
            let trial = libtest_mimic::Trial::test(name, test);
            trials.push(trial.with_ignored_flag(!missing.is_empty()));
        }
    }

    // nextest hides the output of a listing, so `deploy/test.sh` reads a file.
    let mut arguments = Arguments::from_args();
    match std::env::var_os(SKIP_REPORT_VARIABLE) {
        Some(path) => std::fs::write(path, skip_report).context(SKIP_REPORT_VARIABLE)?,
        None if !arguments.exact => eprint!("{skip_report}"),
        None => {}
    }

    // A test moves its thread to another network namespace.
    arguments.test_threads = Some(1);
    Ok(libtest_mimic::run(&arguments, trials).exit_code())
}

/// Returns a path in the cache directory, where `deploy/packages.sh` puts the tools that it
/// downloads.
#[must_use]
pub fn cache_path(path: &str) -> PathBuf {
    let default = || std::env::home_dir().unwrap_or_default().join(".cache");
    std::env::var_os("XDG_CACHE_HOME").map_or_else(default, PathBuf::from).join(path)
}

/// Returns whether a command succeeds. Skips the check under `--exact`, because nextest already ran
/// it when listing tests.
#[must_use]
pub fn command_succeeds(program: &str, arguments: &[&str]) -> bool {
    std::env::args().any(|argument| argument == "--exact") || output(program, arguments).is_ok()
}

/// Creates a test with no prerequisites.
#[must_use]
pub fn trial(
    name: impl Into<String>,
    test: impl FnOnce() -> anyhow::Result<()> + Send + 'static,
) -> Trial {
    Trial { name: name.into(), missing: Vec::new(), test: Box::new(test) }
}

/// Creates tests that need a host that can run pods.
#[must_use]
pub fn trials(tests: Vec<Test>) -> Vec<Trial> {
    trials_unless_missing(&missing_prerequisites(), tests)
}

/// Creates tests that are ignored unless `missing` is empty.
#[must_use]
pub fn trials_unless_missing(missing: &[&'static str], tests: Vec<Test>) -> Vec<Trial> {
    trials_each(tests.into_iter().map(|test| (missing.to_vec(), test)).collect())
}

/// Creates tests, each paired with its own missing prerequisites.
#[must_use]
pub fn trials_each(tests: Vec<(Vec<&'static str>, Test)>) -> Vec<Trial> {
    tests
        .into_iter()
        .map(|(missing, (name, test))| trial_unless_missing(&missing, name, test))
        .collect()
}

/// Creates a test that runs in a new network namespace, ignored unless `missing` is empty.
#[must_use]
pub fn trial_unless_missing(
    missing: &[&'static str],
    name: impl Into<String>,
    test: impl FnOnce() -> anyhow::Result<()> + Send + 'static,
) -> Trial {
    let run = move || enter_new_netns().context("no network namespace").and_then(|()| test());
    Trial { missing: missing.to_vec(), ..trial(name, run) }
}

/// Runs the async body of a test.
///
/// # Errors
///
/// Returns the body's error.
pub fn block_on<F: Future<Output = anyhow::Result<()>>>(body: F) -> anyhow::Result<()> {
    tokio::runtime::Builder::new_multi_thread().enable_all().build()?.block_on(body)
}

/// Returns those of `needs` that this host is missing.
#[must_use]
pub fn missing_among(needs: &[&str]) -> Vec<&'static str> {
    missing_prerequisites().into_iter().filter(|what| needs.contains(what)).collect()
}

/// Returns kubectl as a missing prerequisite if it is not installed.
#[must_use]
pub fn missing_kubectl() -> Option<&'static str> {
    (!command_succeeds("kubectl", &["version", "--client"])).then_some("kubectl")
}

/// Returns the prerequisites for running pods that this host is missing.
#[must_use]
pub fn missing_prerequisites() -> Vec<&'static str> {
    let paths = std::env::var("PATH").unwrap_or_default();
    let is_on_path = |name: &str| paths.split(':').any(|dir| Path::new(dir).join(name).exists());
    // `deploy/test.sh` sets this variable in an unprivileged container.
    let is_privileged = std::env::var_os("IRONCLAD_SKIP_ROOT_TESTS").is_none();

    let checks = [
        (nix::unistd::geteuid().is_root() && is_privileged, "root"),
        (is_on_path("containerd") && is_on_path("runc"), "containerd and runc"),
        (Path::new("/usr/lib/cni/ptp").exists(), "CNI plugins"),
        (is_on_path("ip") && is_on_path("nft"), "iproute2 and nftables"),
    ];
    checks.into_iter().filter(|(checks, _)| !checks).map(|(_, what)| what).collect()
}

/// Moves the caller and its future children into a new network namespace with only loopback.
fn enter_new_netns() -> anyhow::Result<()> {
    nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).context("unshare")?;
    output("ip", &["link", "set", "lo", "up"]).map(drop)
}

/// Runs a command and returns its stdout.
///
/// # Errors
///
/// Fails with its stderr, or its stdout if that is empty.
pub fn output(program: &str, arguments: &[&str]) -> anyhow::Result<String> {
    let output = Command::new(program).args(arguments).output().context(program.to_owned())?;
    if !output.status.success() {
        let report = if output.stderr.is_empty() { &output.stdout } else { &output.stderr };
        bail!("{program} {arguments:?}: {}", String::from_utf8_lossy(report));
    }
    Ok(String::from_utf8(output.stdout)?)
}

/// Adds a dummy uplink with an address and a default route.
///
/// # Errors
///
/// Fails if `ip` fails.
pub fn add_uplink(address: &str, gateway: &str) -> anyhow::Result<()> {
    let cidr = format!("{address}/24");
    for args in [
        &["link", "add", "uplink", "type", "veth", "peer", "name", "nowhere"][..],
        &["addr", "add", &cidr, "dev", "uplink"],
        &["link", "set", "uplink", "up"],
        &["link", "set", "nowhere", "up"],
        &["route", "add", "default", "via", gateway],
    ] {
        output("ip", args)?;
    }

    Ok(())
}

/// Returns all PIDs.
pub fn processes() -> impl Iterator<Item = i32> {
    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

/// Returns a process's command line, or an empty string if it has exited.
#[must_use]
pub fn command_line(pid: i32) -> String {
    let line = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    String::from_utf8_lossy(&line).replace('\0', " ")
}

/// Returns the PIDs of a container.
///
/// # Errors
///
/// Fails if there are none.
pub fn container_processes(id: &str) -> anyhow::Result<Vec<i32>> {
    let id = id.rsplit('/').next().unwrap_or(id);
    let groups = |pid: &i32| std::fs::read_to_string(format!("/proc/{pid}/cgroup"));
    let pids: Vec<i32> = processes().filter(|p| groups(p).is_ok_and(|g| g.contains(id))).collect();
    ensure!(!id.is_empty() && !pids.is_empty(), "container {id:?} has no process");
    Ok(pids)
}

/// Kills processes with SIGKILL.
///
/// # Errors
///
/// Fails if one has already exited.
pub fn kill(pids: &[i32]) -> anyhow::Result<()> {
    for pid in pids {
        let pid = nix::unistd::Pid::from_raw(*pid);
        nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGKILL).context("kill")?;
    }
    Ok(())
}

/// Kills the detached cluster in `data_dir` with SIGKILL, as the loss of its host would: first the
/// watchdog, which would restart it, and then the cluster process. Waits until both have exited.
///
/// # Errors
///
/// Fails if it is not running.
pub fn kill_cluster(data_dir: &Path) -> anyhow::Result<()> {
    // A cluster in the foreground has no watchdog.
    let watchdog = read_pid(&data_dir.join("watchdog.pid")).ok();
    let watchdog = watchdog.filter(|pid| !command_line(*pid).is_empty());

    for pid in watchdog.into_iter().chain([read_pid(&data_dir.join("ironclad.pid"))?]) {
        kill(&[pid])?;
        while Path::new(&format!("/proc/{pid}/exe")).exists() {
            std::thread::sleep(std::time::Duration::from_millis(10));
        }
    }

    Ok(())
}

/// Reads a PID file.
///
/// # Errors
///
/// Fails if it is missing or malformed.
pub fn read_pid(file: &Path) -> anyhow::Result<i32> {
    let text = std::fs::read_to_string(file).with_context(|| file.display().to_string())?;
    Ok(text.trim().parse()?)
}

/// Lists a cluster's mounts, processes, network state and files. Unrelated host activity is
/// excluded, so that two snapshots can be compared.
///
/// # Errors
///
/// Fails if a tool fails.
pub fn host_footprint(data_dir: &Path) -> anyhow::Result<BTreeSet<String>> {
    let dir = data_dir.display().to_string();
    let mut footprint = BTreeSet::new();
    let mounts = std::fs::read_to_string("/proc/self/mountinfo")?;
    footprint.extend(mounts.lines().filter(|l| l.contains(&dir)).map(|l| format!("mount {l}")));

    let test_netns = std::fs::read_link("/proc/self/ns/net")?;
    for pid in processes().filter(|pid| *pid != nix::unistd::getpid().as_raw()) {
        let in_test_netns =
            std::fs::read_link(format!("/proc/{pid}/ns/net")).is_ok_and(|n| n == test_netns);
        let line = command_line(pid);
        if in_test_netns && !line.is_empty() || line.contains(&dir) {
            footprint.insert(format!("process {pid} {line}"));
        }
    }

    for (what, program, arguments) in [
        ("interface", "ip", &["-o", "link"][..]),
        ("address", "ip", &["-o", "addr"]),
        ("route", "ip", &["route", "show", "table", "all"]),
        ("rule", "nft", &["list", "ruleset"]),
    ] {
        let text = output(program, arguments)?;
        footprint.extend(text.lines().map(|line| format!("{what} {line}")));
    }

    if data_dir.exists() {
        let files = std::fs::read_dir(data_dir)?.flatten();
        footprint.extend(files.map(|entry| format!("file {}", entry.path().display())));
    }

    Ok(footprint)
}

/// Returns the cgroups whose name contains one of `names` (pod UIDs or container IDs).
#[must_use]
pub fn cgroups(names: &[String]) -> Vec<PathBuf> {
    fn visit(dir: &Path, names: &[String], depth: usize, found: &mut Vec<PathBuf>) {
        for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
            if depth == 0 || !entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                continue;
            }

            let name = entry.file_name().to_string_lossy().into_owned();
            if names.iter().any(|wanted| name.contains(wanted.as_str())) {
                found.push(entry.path());
            }

            visit(&entry.path(), names, depth - 1, found);
        }
    }

    // Hierarchy, root, QoS class, pod, container.
    const DEPTH: usize = 5;
    let mut found = Vec::new();
    visit(Path::new("/sys/fs/cgroup"), names, DEPTH, &mut found);
    found
}

/// Returns the inodes of all mounted network namespaces.
///
/// # Errors
///
/// Fails if the mount table cannot be read.
pub fn mounted_networks() -> anyhow::Result<BTreeSet<String>> {
    let mounts = std::fs::read_to_string("/proc/self/mountinfo")?;
    let roots = mounts.lines().filter_map(|line| line.split(' ').nth(3));
    Ok(roots.filter(|root| root.starts_with("net:")).map(str::to_owned).collect())
}
