//! The embedded containerd: a child process or a systemd unit that outlives the agent.
//!
//! As a child, it runs in its own process group and logs to a file. Either way it is rediscovered
//! through its socket. Containers therefore keep running if the agent is killed, and are adopted when
//! it restarts.

mod config;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail};
use collect_btree::CollectBTree as _;
use daemon::{Backoff, Context};
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{WaitPidFlag, waitpid};
use nix::unistd::Pid;
use tonic::transport::Channel;

use super::registries::{self, Registry};
use super::{snapshotter, unit};
use crate::host::cni;
use crate::host::mounts::{unmount_below, unmount_inside};
use crate::host::priority;

const CONFIG_FILE: &str = "config.toml";

const START_TIMEOUT: Duration = Duration::from_secs(20);

/// How long a containerd that is already running may take to respond before it is replaced.
const ADOPT_TIMEOUT: Duration = Duration::from_secs(30);
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// How often the agent checks that containerd is running.
const HEALTH_CHECK_PERIOD: Duration = Duration::from_secs(1);

/// The checks, counted from containerd's start, at which leaked shims and networks are cleaned up.
/// After that, cleanup runs every `CLEANUP_EVERY_TICKS` checks.
const EARLY_CLEANUP_TICKS: [u32; 3] = [3, 10, 30];
const CLEANUP_EVERY_TICKS: u32 = 60;

/// After this long, containerd has either recorded or abandoned a sandbox whose network was set up.
const LEAKED_NETWORK_MIN_AGE: Duration = Duration::from_secs(150);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The paths and settings of an embedded containerd.
#[derive(Debug, Clone)]
pub struct EmbeddedContainerd {
    /// The directory that holds all of containerd's files.
    pub dir: PathBuf,
    /// The directory of the CNI plugin binaries.
    pub cni_bin_dir: PathBuf,
    /// The directory of the CNI configuration.
    pub cni_dir: PathBuf,
    /// The name or path of the `containerd` binary.
    pub binary: String,
    /// The systemd unit that runs it. `None` runs it as a child process.
    pub unit: Option<String>,
    /// The OCI runtime binary or shim for each RuntimeClass handler.
    pub handlers: BTreeMap<String, String>,
    /// The directory of registry mirror and certificate settings.
    pub registries_dir: Option<PathBuf>,
    /// Mirrors, credentials and TLS settings, by registry host.
    pub registries: BTreeMap<String, Registry>,
    /// The values of `registries::ENVIRONMENT_VARIABLES`. Those that are absent are unset.
    pub environment: BTreeMap<&'static str, String>,
}

impl EmbeddedContainerd {
    /// Describes a containerd that keeps its files below `dir`.
    #[must_use]
    pub fn new(dir: &Path, binary: &str, cni_bin_dir: &Path) -> Self {
        let dir = dir.to_owned();
        let cni_bin_dir = cni_bin_dir.to_owned();
        let handlers = ["runc", "crun"].map(|name| (name.to_owned(), name.to_owned())).into();

        Self {
            cni_dir: dir.join("cni/net.d"),
            dir,
            cni_bin_dir,
            binary: binary.to_owned(),
            unit: None,
            handlers,
            registries_dir: None,
            registries: BTreeMap::new(),
            environment: BTreeMap::new(),
        }
    }

    /// Returns the path of containerd's socket.
    #[must_use]
    pub fn socket(&self) -> PathBuf {
        self.dir.join("containerd.sock")
    }

    /// Returns the directory in which the CNI plugins record IP allocations.
    #[must_use]
    pub fn cni_state_dir(&self) -> PathBuf {
        self.dir.join("cni/state")
    }

    /// Returns the path of containerd's log.
    pub(crate) fn log_file(&self) -> PathBuf {
        self.dir.join("containerd.log")
    }

    fn pid_file(&self) -> PathBuf {
        self.dir.join("containerd.pid")
    }

    /// Returns the directory of generated `hosts.toml` files, if any registry is configured.
    fn generated_registries_dir(&self) -> Option<PathBuf> {
        (!self.registries.is_empty()).then(|| self.dir.join("certs.d"))
    }

    /// Adopts a running containerd or starts one, and waits until it responds.
    ///
    /// # Errors
    /// If containerd cannot be started or does not respond in time.
    pub async fn start(&self) -> anyhow::Result<Channel> {
        // containerd reads these files at every pull.
        if let Some(dir) = self.generated_registries_dir() {
            registries::write_hosts_dir(&dir, &self.registries, self.registries_dir.as_deref())
                .with_context(|| format!("cannot write {}", dir.display()))?;
        }

        let config = config::render(self).context("cannot write containerd's configuration")?;
        if std::fs::read_to_string(self.dir.join(CONFIG_FILE))
            .is_ok_and(|previous| !config::is_equivalent(&previous, &config))
        {
            // containerd reads its configuration only at startup. Containers survive the restart.
            tracing::info!("containerd's settings changed, restarting it");
            self.terminate().await?;
        }

        let channel = crate::runtime::unix_channel(&self.socket());
        if self.adopt(&channel).await? {
            tracing::info!(socket = %self.socket().display(), "containerd adopted");
            return Ok(channel);
        }

        if let Some(pid) = self.pid() {
            reap(pid);
        }
        for dir in [self.dir.clone(), self.cni_dir.clone(), self.cni_state_dir()] {
            std::fs::create_dir_all(&dir)
                .with_context(|| format!("cannot create {}", dir.display()))?;
        }

        cni::remove_corrupt_results(Path::new(cni::RESULTS_CACHE_DIR));
        let network_files = self.list_network_files(Duration::ZERO);
        // The file may contain registry passwords.
        auth::cert_dir::write_file(&self.dir.join(CONFIG_FILE), &config)
            .context("cannot write containerd's configuration")?;

        match &self.unit {
            Some(name) => self.start_unit(name, &channel).await?,
            None => self.spawn(&channel).await?,
        }

        if !network_files.is_empty()
            && let Err(error) = self.clean_up_leaks(&BTreeMap::new(), &network_files).await
        {
            tracing::warn!(error = format!("{error:#}"), "failed to clean up leaked pod networks");
        }

        Ok(channel)
    }

    /// Has systemd start containerd, and waits until it responds.
    async fn start_unit(&self, name: &str, channel: &Channel) -> anyhow::Result<()> {
        // With the agent's PATH, containerd finds the same binaries as a child process would.
        let mut variables = self.environment.clone();
        variables.extend(std::env::var("PATH").ok().map(|path| ("PATH", path)));

        let environment = unit::render_environment(&self.binary, &variables);
        auth::cert_dir::write_file(&self.dir.join(unit::ENVIRONMENT_FILE), &environment)
            .context("cannot write containerd's environment")?;

        unit::start(name).await.context("cannot start containerd")?;
        if !self.adopt(channel).await? {
            bail!(
                "{name} runs no containerd with the configuration in {}. See 'journalctl -u {name}'",
                self.dir.display()
            );
        }

        tracing::info!(unit = name, "containerd started");
        Ok(())
    }

    /// Starts containerd as a child process, and waits until it responds.
    #[allow(clippy::zombie_processes)] // The process outlives the agent. `terminate` reaps it.
    async fn spawn(&self, channel: &Channel) -> anyhow::Result<()> {
        // This keeps a unit from starting a second containerd.
        let _usually_missing = std::fs::remove_file(self.dir.join(unit::ENVIRONMENT_FILE));

        let log = daemon::private_files::append(&self.log_file())
            .context("cannot open containerd's log")?;

        let mut command = std::process::Command::new(&self.binary);
        for name in registries::ENVIRONMENT_VARIABLES {
            command.env_remove(name);
        }

        command
            .envs(&self.environment)
            .arg("--config")
            .arg(self.dir.join(CONFIG_FILE))
            .stdin(std::process::Stdio::null())
            .stdout(log.try_clone().context("cannot open containerd's log")?)
            .stderr(log)
            // Otherwise containerd would send systemd notifications on our behalf.
            .env_remove("NOTIFY_SOCKET")
            .process_group(0);
        let mut child = priority::spawn_with_normal_priority(&mut command)
            .with_context(|| format!("cannot start {}", self.binary))?;
        std::fs::write(self.pid_file(), child.id().to_string())
            .context("cannot write containerd.pid")?;

        // Containers cannot get a lower OOM score than containerd's, and Guaranteed pods must be
        // killed last.
        if let Err(error) = std::fs::write(format!("/proc/{}/oom_score_adj", child.id()), "-999") {
            tracing::info!(%error, "failed to lower containerd's oom_score_adj, Guaranteed pods are not protected \
                 from the OOM killer");
        }

        let mut waited = Duration::ZERO;
        while !crate::runtime::is_responding(channel).await {
            if let Some(status) = child.try_wait().context("cannot wait for containerd")? {
                bail!("containerd exited ({status}); see {}/containerd.log", self.dir.display());
            }

            if waited > START_TIMEOUT {
                bail!(
                    "containerd did not become ready in time; see {}/containerd.log",
                    self.dir.display()
                );
            }

            tokio::time::sleep(POLL_INTERVAL).await;
            waited += POLL_INTERVAL;
        }

        tracing::info!(pid = child.id(), "containerd started");
        Ok(())
    }

    /// Connects to containerd for a command that stops it afterwards. One that is not running starts
    /// as a child process, because its unit may have been removed.
    async fn connect_for_cleanup(&self) -> anyhow::Result<crate::runtime::Runtime> {
        let mut channel = crate::runtime::unix_channel(&self.socket());
        if !crate::runtime::is_responding(&channel).await {
            channel = Self { unit: None, ..self.clone() }.start().await?;
        }

        Ok(crate::runtime::Runtime::new(channel))
    }

    /// Waits for a running containerd to respond, and returns whether it did. Otherwise none is
    /// running afterwards: a second one would block on the first one's database.
    async fn adopt(&self, channel: &Channel) -> anyhow::Result<bool> {
        let responds = async {
            while !crate::runtime::is_responding(channel).await {
                if self.processes().is_empty() {
                    return false;
                }
                tokio::time::sleep(POLL_INTERVAL * 10).await;
            }
            true
        };

        let Ok(is_responding) = tokio::time::timeout(ADOPT_TIMEOUT, responds).await else {
            tracing::warn!("containerd does not respond, restarting it");
            self.terminate().await?;
            return Ok(false);
        };

        if let Some(pid) = self.processes().first()
            && self.pid() != Some(*pid)
        {
            std::fs::write(self.pid_file(), pid.to_string())
                .context("cannot write containerd.pid")?;
        }
        Ok(is_responding)
    }

    /// Returns the pod network namespaces and IP allocation files that are at least `age` old.
    fn list_network_files(&self, age: Duration) -> Vec<PathBuf> {
        let dirs = [
            self.dir.join("state/io.containerd.grpc.v1.cri/netns"),
            self.cni_state_dir().join(cni::NETWORK_NAME),
        ];

        let is_old_enough = |path: &PathBuf| {
            let modified = path.metadata().and_then(|metadata| metadata.modified());
            modified.is_ok_and(|modified| modified.elapsed().unwrap_or_default() >= age)
        };

        let entries = dirs.iter().flat_map(std::fs::read_dir).flatten().flatten();
        entries.map(|entry| entry.path()).filter(is_old_enough).collect()
    }

    /// Restarts containerd whenever it exits and cleans up leaked resources, until shutdown.
    ///
    /// # Errors
    /// Never. The `Result` is required by the task supervisor.
    pub async fn supervise(self, ctx: Context) -> anyhow::Result<()> {
        let mut backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(10));
        let mut ticks = 0;
        loop {
            if EARLY_CLEANUP_TICKS.contains(&ticks)
                || (ticks > 0 && ticks % CLEANUP_EVERY_TICKS == 0)
            {
                // Collect the candidates before asking containerd, so that newly started pods are
                // not mistaken for leaks.
                let cleaned = self
                    .clean_up_leaks(&self.shims(), &self.list_network_files(LEAKED_NETWORK_MIN_AGE))
                    .await;

                if let Err(error) = cleaned {
                    tracing::info!(
                        error = format!("{error:#}"),
                        "failed to clean up leaked shims and networks"
                    );
                }
            }

            ticks += 1;
            let has_exited = self.pid().is_none_or(|pid| !self.is_our_process(pid));
            let wait = if has_exited {
                ticks = 0;
                let started = self.start().await;
                match started {
                    Ok(_) => tracing::warn!("restarted containerd after it exited"),
                    Err(error) => tracing::error!(
                        error = format!("{error:#}"),
                        "failed to restart containerd"
                    ),
                }

                backoff.delay()
            } else {
                HEALTH_CHECK_PERIOD
            };

            tokio::select! {
                () = ctx.shutdown.cancelled() => return Ok(()),
                () = tokio::time::sleep(wait) => {}
            }
        }
    }

    fn pid(&self) -> Option<i32> {
        std::fs::read_to_string(self.pid_file()).ok()?.trim().parse().ok()
    }

    /// Removes every pod, stops containerd and deletes its files.
    ///
    /// # Errors
    /// Fails if containerd cannot be stopped, or a mount or file cannot be removed.
    pub async fn purge(&self) -> anyhow::Result<()> {
        self.remove_pods_and_stop().await?;
        daemon::mounts::remove_tree(&self.dir)
            .with_context(|| format!("cannot delete {}", self.dir.display()))?;
        Ok(())
    }

    /// Removes every pod with its shims, mounts and network namespace, and stops containerd.
    /// Images and other files are kept.
    pub(crate) async fn remove_pods_and_stop(&self) -> anyhow::Result<()> {
        // Restart containerd if it was killed, because only it knows all the resources of its pods.
        if self.dir.join(CONFIG_FILE).exists() {
            let removed = match self.connect_for_cleanup().await {
                Ok(runtime) => {
                    runtime.remove_all_pods(Path::new("")).await.map_err(anyhow::Error::from)
                }
                Err(error) => Err(error),
            };

            if let Err(error) = removed {
                let error = format!("{error:#}");
                tracing::warn!(error, "failed to remove all pods cleanly");
            }
        }

        self.terminate().await?;
        self.remove_shims_and_mounts().await
    }

    /// Stops every pod and then containerd. The records of the containers are kept.
    pub(crate) async fn stop_pods_and_exit(&self) -> anyhow::Result<()> {
        let stop_pods = async {
            // Containers outlive a containerd that was killed, and only it can stop them gracefully.
            if !self.shims().is_empty() {
                self.connect_for_cleanup().await?.stop_all_pods(Path::new("")).await?;
            }
            anyhow::Ok(())
        };
        let stopped = stop_pods.await;

        self.terminate().await?;
        stopped?;
        self.remove_shims_and_mounts().await
    }

    /// Removes what a stopped containerd has left. A network namespace takes its veth pair with it.
    async fn remove_shims_and_mounts(&self) -> anyhow::Result<()> {
        kill_shims(&self.shims()).await;

        unmount_inside(&self.dir.join("state"))?;
        unmount_inside(&self.dir.join(snapshotter::PROBE_DIR))?;
        unmount_inside(&self.dir.join("root/tmpmounts"))
    }

    /// Stops our containerd with SIGTERM, and then with SIGKILL if it does not exit in time.
    async fn terminate(&self) -> anyhow::Result<()> {
        // systemd would restart a killed process. Signals still work if the unit has been removed.
        let config = std::fs::read_to_string(self.dir.join(CONFIG_FILE)).unwrap_or_default();
        if let Some(name) = unit::recorded_unit(&config)
            && let Err(error) = unit::stop(name).await
        {
            tracing::debug!(error = format!("{error:#}"), "failed to stop containerd's unit");
        }

        for pid in self.processes() {
            for signal in [Signal::SIGTERM, Signal::SIGKILL] {
                if !self.is_our_process(pid) || kill(Pid::from_raw(pid), signal).is_err() {
                    break;
                }

                let mut waited = Duration::ZERO;
                while self.is_our_process(pid) && waited < STOP_TIMEOUT {
                    tokio::time::sleep(POLL_INTERVAL).await;
                    waited += POLL_INTERVAL;
                    reap(pid);
                }
            }

            if self.is_our_process(pid) {
                bail!("containerd (process {pid}) does not exit. Check the host's disks");
            }
        }

        match std::fs::remove_file(self.pid_file()) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
            removed => removed.context("cannot remove containerd.pid"),
        }
    }

    /// Returns the PIDs of our containerd, the recorded one first. The PID file can be missing, and
    /// an earlier release could start a second containerd that took it over.
    fn processes(&self) -> Vec<i32> {
        let recorded = self.pid();
        let mut pids: Vec<i32> = all_pids().filter(|pid| self.is_our_process(*pid)).collect();
        pids.retain(|pid| Some(*pid) == recorded || self.sees_our_dir(*pid));
        pids.sort_by_key(|pid| Some(*pid) != recorded);
        pids
    }

    /// Returns whether `pid` runs with our configuration file. The PID may have been reused.
    fn is_our_process(&self, pid: i32) -> bool {
        let config = self.dir.join(CONFIG_FILE).display().to_string();
        command_line(pid).ends_with(&["--config".to_owned(), config])
    }

    /// Returns whether our directory's path means the same to `pid`. A node that runs in a container
    /// on this host has other files at that path.
    fn sees_our_dir(&self, pid: i32) -> bool {
        let inode = |path: &Path| path.metadata().ok().map(|file| (file.dev(), file.ino()));
        let dir = std::path::absolute(&self.dir).unwrap_or_default();
        inode(Path::new(&format!("/proc/{pid}/root{}", dir.display()))) == inode(&dir)
    }

    /// Kills the `shims` and releases the `network_files` that containerd does not know about. They
    /// leak if containerd is killed while starting or stopping a pod, or if teardown fails.
    async fn clean_up_leaks(
        &self,
        shims: &BTreeMap<String, i32>,
        network_files: &[PathBuf],
    ) -> anyhow::Result<()> {
        let netns_by_id = crate::runtime::containerd::containers::list_network_namespaces(
            &crate::runtime::unix_channel(&self.socket()),
        )
        .await?;

        let leaked = shims.iter().filter(|(id, _)| !netns_by_id.contains_key(*id));
        kill_shims(&leaked.map(|(id, pid)| (id.clone(), *pid)).collect_map()).await;
        release_leaked_networks(network_files, &netns_by_id)
    }

    /// Returns the PIDs of our containerd's shims, by sandbox or container ID.
    pub(crate) fn shims(&self) -> BTreeMap<String, i32> {
        let socket = self.socket().display().to_string();
        let shim = |pid: i32| {
            let args = command_line(pid);
            let id = args.iter().skip_while(|arg| *arg != "-id").nth(1)?.clone();
            let is_our_shim = args[0].contains("containerd-shim") && args.contains(&socket);
            (is_our_shim && self.sees_our_dir(pid)).then_some((id, pid))
        };
        all_pids().filter_map(shim).collect_map()
    }
}

/// Releases the network namespaces and IP addresses of unknown sandboxes. `netns_by_id` maps the
/// IDs that containerd knows to network namespace paths.
fn release_leaked_networks(
    network_files: &[PathBuf],
    netns_by_id: &BTreeMap<String, PathBuf>,
) -> anyhow::Result<()> {
    for path in network_files {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let leaked = if name.parse::<IpAddr>().is_ok() {
            // host-local writes the sandbox ID on the first line. The file may be empty after a
            // power failure.
            let is_leaked = |text: String| {
                text.lines().next().is_none_or(|id| !netns_by_id.contains_key(id.trim()))
            };
            std::fs::read_to_string(path).is_ok_and(is_leaked)
        } else {
            // With user namespaces, the runtime creates the network after the sandbox and does not
            // record the path, so also check for processes.
            let is_recorded = netns_by_id.values().any(|network| network == path);
            name.starts_with("cni-") && !is_recorded && !netns_has_processes(path)
        };

        if leaked {
            unmount_below(path)?;
            std::fs::remove_file(path)
                .with_context(|| format!("cannot remove {}", path.display()))?;
        }
    }

    Ok(())
}

/// Returns whether any process is in the network namespace mounted at `path`.
fn netns_has_processes(path: &Path) -> bool {
    let inode = |path: PathBuf| path.metadata().ok().map(|metadata| metadata.ino());
    let Some(target_inode) = inode(path.to_owned()) else { return false };
    all_pids()
        .filter_map(|pid| inode(format!("/proc/{pid}/ns/net").into()))
        .any(|netns_inode| netns_inode == target_inode)
}

async fn kill_shims(shims: &BTreeMap<String, i32>) {
    for pid in shims.values() {
        tracing::warn!(pid, "killing leaked shim");
        // The process may have exited already.
        let _ignored = kill(Pid::from_raw(*pid), Signal::SIGKILL);
    }

    if !shims.is_empty() {
        tokio::time::sleep(POLL_INTERVAL * 5).await;
    }
}

/// Reaps `pid` if it is our child and has exited.
fn reap(pid: i32) {
    // It does not matter if the process is still running or is not our child.
    let _ignored = waitpid(Pid::from_raw(pid), Some(WaitPidFlag::WNOHANG));
}

fn all_pids() -> impl Iterator<Item = i32> {
    procfs::process::all_processes().into_iter().flatten().flatten().map(|process| process.pid)
}

fn command_line(pid: i32) -> Vec<String> {
    procfs::process::Process::new(pid).and_then(|process| process.cmdline()).unwrap_or_default()
}
