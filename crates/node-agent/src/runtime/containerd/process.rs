//! A private containerd, run as a child that outlives us.
//!
//! It lives in its own process group with its log in a file, and is found again by its socket, so a
//! killed agent leaves running containers alone and adopts them at its next start. Only
//! [`Containerd::stop`] ends it.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::net::IpAddr;
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail};
use daemon::{Backoff, Context};
use nix::errno::Errno;
use nix::mount::MsFlags;
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{WaitPidFlag, waitpid};
use nix::unistd::Pid;
use tonic::transport::Channel;

use crate::host::cni;
use crate::images::import;

const CONFIG: &str = "config.toml";
/// Drives every runtime that has the command line of runc.
const SHIM: &str = "io.containerd.runc.v2";
const START_TIMEOUT: Duration = Duration::from_secs(20);
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// How often it is seen to that containerd runs.
const WATCH_PERIOD: Duration = Duration::from_secs(1);
/// After so many of these since it was started, and then every so many, what is left behind is looked for.
const STRAY: [u32; 3] = [3, 10, 30];
const STRAY_EVERY: u32 = 60;
/// By then containerd knows of each pod that was given a network, or has given it up.
const KNOWN_AFTER: Duration = Duration::from_secs(150);
const POLL: Duration = Duration::from_millis(20);

/// Where a private containerd lives.
#[derive(Debug, Clone)]
pub struct Containerd {
    /// Everything of it is below here.
    pub dir: PathBuf,
    /// Where the CNI plugins are.
    pub cni_bin_dir: PathBuf,
    /// Where their configuration is read from.
    pub cni_dir: PathBuf,
    /// The `containerd` program.
    pub program: String,
    /// The program or the shim behind each handler of RuntimeClasses.
    pub handlers: BTreeMap<String, String>,
    /// Where it finds mirrors and certificates of registries.
    pub registries_dir: Option<PathBuf>,
}

impl Containerd {
    /// A containerd whose files are below `dir`.
    #[must_use]
    pub fn new(dir: &Path, program: &str, cni_bin_dir: &Path) -> Self {
        let (dir, cni_bin_dir) = (dir.to_owned(), cni_bin_dir.to_owned());
        let handlers = ["runc", "crun"].map(|name| (name.to_owned(), name.to_owned())).into();
        Self {
            cni_dir: dir.join("cni/net.d"),
            dir,
            cni_bin_dir,
            program: program.to_owned(),
            handlers,
            registries_dir: None,
        }
    }

    /// Its socket.
    #[must_use]
    pub fn socket(&self) -> PathBuf {
        self.dir.join("containerd.sock")
    }

    /// Where the CNI plugins keep what they handed out.
    #[must_use]
    pub fn cni_state_dir(&self) -> PathBuf {
        self.dir.join("cni/state")
    }

    fn pid_file(&self) -> PathBuf {
        self.dir.join("containerd.pid")
    }

    fn config(&self) -> String {
        let path = |p: PathBuf| format!("{:?}", p.display().to_string());
        let mut text = String::new();
        // Writing to a String cannot fail.
        let _infallible = write!(
            text,
            r#"version = 2
root = {root}
state = {state}
disabled_plugins = ["io.containerd.internal.v1.opt", "io.containerd.internal.v1.tracing", "io.containerd.snapshotter.v1.aufs", "io.containerd.snapshotter.v1.btrfs", "io.containerd.snapshotter.v1.devmapper", "io.containerd.snapshotter.v1.zfs"]

[grpc]
  address = {socket}

[ttrpc]
  address = {ttrpc}

[plugins."io.containerd.grpc.v1.cri"]
  sandbox_image = "{pause}"
  enable_selinux = {selinux}
  restrict_oom_score_adj = true
  disable_hugetlb_controller = false
  enable_unprivileged_ports = true
  enable_unprivileged_icmp = true
  netns_mounts_under_state_dir = true
  stream_server_address = "127.0.0.1"
  stream_server_port = "0"

  [plugins."io.containerd.grpc.v1.cri".cni]
    bin_dir = {bin}
    conf_dir = {conf}
    max_conf_num = 1

  [plugins."io.containerd.grpc.v1.cri".containerd]
    snapshotter = "overlayfs"
    default_runtime_name = "runc"

  [plugins."io.containerd.grpc.v1.cri".registry]
    config_path = {registries}
"#,
            registries = path(self.registries_dir.clone().unwrap_or_default()),
            selinux = crate::host::machine_info::has_selinux(),
            root = path(self.dir.join("root")),
            state = path(self.dir.join("state")),
            socket = path(self.socket()),
            ttrpc = path(self.dir.join("containerd.sock.ttrpc")),
            pause = import::PAUSE_IMAGE,
            bin = path(self.cni_bin_dir.clone()),
            conf = path(self.cni_dir.clone()),
        );
        for (name, runtime) in &self.handlers {
            let table =
                format!(r#"plugins."io.containerd.grpc.v1.cri".containerd.runtimes.{name:?}"#);
            let _infallible = match runtime.starts_with("io.containerd.") {
                true => writeln!(text, "[{table}]\nruntime_type = {runtime:?}"),
                false => writeln!(
                    text,
                    "[{table}]\nruntime_type = {SHIM:?}\n[{table}.options]\nBinaryName = {runtime:?}"
                ),
            };
        }
        text
    }

    /// Adopts the containerd behind the socket, or starts one, and waits until it answers.
    ///
    /// # Errors
    /// When it cannot be started or does not answer in time.
    #[allow(clippy::zombie_processes)] // it outlives us; `stop` waits for it
    pub async fn start(&self) -> anyhow::Result<Channel> {
        if std::fs::read_to_string(self.dir.join(CONFIG)).is_ok_and(|had| had != self.config()) {
            // It reads its settings once. Containers go on without it.
            self.end_process().await?;
        }
        let channel = crate::runtime::channel(&self.socket());
        if crate::runtime::answers(&channel).await {
            tracing::info!(socket = %self.socket().display(), "containerd adopted");
            return Ok(channel);
        }
        if let Some(pid) = self.pid() {
            reap(pid);
        }
        for dir in [self.dir.clone(), self.cni_dir.clone(), self.cni_state_dir()] {
            std::fs::create_dir_all(&dir).with_context(|| format!("create {}", dir.display()))?;
        }
        cni::forget_torn(Path::new(cni::RESULTS));
        let given = self.given(Duration::ZERO);
        let config = self.dir.join(CONFIG);
        std::fs::write(&config, self.config()).context("write containerd's configuration")?;
        let log = std::fs::File::options()
            .create(true)
            .append(true)
            .open(self.dir.join("containerd.log"))
            .context("open containerd's log")?;
        let mut child = std::process::Command::new(&self.program)
            .arg("--config")
            .arg(&config)
            .stdin(std::process::Stdio::null())
            .stdout(log.try_clone().context("open containerd's log")?)
            .stderr(log)
            // It would tell systemd of itself as if it were us.
            .env_remove("NOTIFY_SOCKET")
            .process_group(0)
            .spawn()
            .with_context(|| format!("start {}", self.program))?;
        std::fs::write(self.pid_file(), child.id().to_string()).context("write containerd.pid")?;
        // It gives no container a lower score than its own, and Guaranteed pods are to be killed last.
        if let Err(error) = std::fs::write(format!("/proc/{}/oom_score_adj", child.id()), "-999") {
            tracing::info!(%error, "the OOM killer cannot be told to spare Guaranteed pods");
        }
        let mut waited = Duration::ZERO;
        while !crate::runtime::answers(&channel).await {
            if let Some(status) = child.try_wait().context("wait for containerd")? {
                bail!("containerd ended ({status}); see {}/containerd.log", self.dir.display());
            }
            if waited > START_TIMEOUT {
                bail!("containerd does not answer; see {}/containerd.log", self.dir.display());
            }
            tokio::time::sleep(POLL).await;
            waited += POLL;
        }
        tracing::info!(pid = child.id(), "containerd started");
        if !given.is_empty()
            && let Err(error) = self.clean_up(&BTreeMap::new(), &given).await
        {
            tracing::warn!(error = format!("{error:#}"), "networks of lost pods are left");
        }
        Ok(channel)
    }

    /// What pods have had of the network for `age` or longer: their namespaces, and files named by their addresses.
    fn given(&self, age: Duration) -> Vec<PathBuf> {
        let dirs = [
            self.dir.join("state/io.containerd.grpc.v1.cri/netns"),
            self.cni_state_dir().join(cni::NETWORK),
        ];
        let old = |path: &PathBuf| {
            let since = path.metadata().and_then(|metadata| metadata.modified());
            since.is_ok_and(|since| since.elapsed().unwrap_or_default() >= age)
        };
        let entries = dirs.iter().flat_map(std::fs::read_dir).flatten().flatten();
        entries.map(|entry| entry.path()).filter(old).collect()
    }

    /// Starts containerd again whenever it is gone, until shutdown.
    ///
    /// # Errors
    /// Never before shutdown; the form is that of a part.
    pub async fn keep(self, ctx: Context) -> anyhow::Result<()> {
        let mut backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(10));
        let mut rounds = 0;
        loop {
            if STRAY.contains(&rounds) || (rounds > 0 && rounds % STRAY_EVERY == 0) {
                // Whoever is started meanwhile is not among them.
                let cleaned = self.clean_up(&self.shims(), &self.given(KNOWN_AFTER)).await;
                if let Err(error) = cleaned {
                    tracing::info!(error = format!("{error:#}"), "something may be left behind");
                }
            }
            rounds += 1;
            let gone = self.pid().is_none_or(|pid| !self.is_ours(pid));
            let wait = if gone {
                rounds = 0;
                let started = self.start().await;
                match started {
                    Ok(_) => tracing::warn!("containerd was gone and is started again"),
                    Err(error) => tracing::error!(error = format!("{error:#}"), "no containerd"),
                }
                backoff.delay()
            } else {
                WATCH_PERIOD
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

    /// Stops containerd. With `purge`, also removes every pod and deletes containerd's files.
    ///
    /// # Errors
    /// Fails if containerd cannot be stopped, or a mount or file cannot be removed.
    pub async fn stop(&self, purge: bool) -> anyhow::Result<()> {
        if !purge {
            return self.end_process().await;
        }

        self.remove_pods_and_stop().await?;
        daemon::mounts::remove_tree(&self.dir)
            .with_context(|| format!("cannot delete {}", self.dir.display()))?;
        Ok(())
    }

    /// Removes every pod with its shims, mounts and network namespace, and stops containerd.
    /// Images and other files are kept.
    pub(crate) async fn remove_pods_and_stop(&self) -> anyhow::Result<()> {
        // A containerd that was killed is started once more: only it knows all that its pods have.
        if self.dir.join(CONFIG).exists() {
            let removed = match self.start().await {
                Ok(channel) => {
                    let runtime = crate::runtime::Runtime::new(channel);
                    runtime.remove_everything(Path::new("")).await.map_err(anyhow::Error::from)
                }
                Err(error) => Err(error),
            };
            if let Err(error) = removed {
                let error = format!("{error:#}");
                tracing::warn!(error, "pods could not all be removed in good order");
            }
        }

        self.end_process().await?;
        kill_shims(&self.shims()).await;

        unmount_inside(&self.dir.join("state"))?;
        unmount_inside(&self.dir.join("root/tmpmounts"))
    }

    async fn end_process(&self) -> anyhow::Result<()> {
        let Some(pid) = self.pid().filter(|pid| self.is_ours(*pid)) else { return Ok(()) };
        for signal in [Signal::SIGTERM, Signal::SIGKILL] {
            if kill(Pid::from_raw(pid), signal).is_err() {
                break;
            }
            let mut waited = Duration::ZERO;
            while self.is_ours(pid) && waited < STOP_TIMEOUT {
                reap(pid);
                tokio::time::sleep(POLL).await;
                waited += POLL;
            }
            if !self.is_ours(pid) {
                break;
            }
        }
        std::fs::remove_file(self.pid_file()).context("remove containerd.pid")
    }

    /// Whether process `pid` is our containerd: the number may have been given to another since.
    fn is_ours(&self, pid: i32) -> bool {
        let config = self.dir.join(CONFIG).display().to_string();
        command_line(pid).contains(&config)
    }

    /// Kills those of `shims`, and takes back what was `given` to pods, of which containerd knows nothing: it was killed while
    /// it started or ended them, or could not end them well.
    async fn clean_up(
        &self,
        shims: &BTreeMap<String, i32>,
        given: &[PathBuf],
    ) -> anyhow::Result<()> {
        let known =
            crate::runtime::containerd::exec::known(&crate::runtime::channel(&self.socket()))
                .await?;
        let strays = shims.iter().filter(|(id, _)| !known.contains_key(*id));
        kill_shims(&strays.map(|(id, pid)| (id.clone(), *pid)).collect()).await;
        take_back(given, &known)
    }

    /// The shims that serve our containerd, by what they watch over.
    fn shims(&self) -> BTreeMap<String, i32> {
        let socket = self.socket().display().to_string();
        let processes = std::fs::read_dir("/proc").into_iter().flatten().flatten();
        let pids = processes.filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok());
        let shim = |pid: i32| {
            let words = command_line(pid);
            let id = words.iter().skip_while(|word| *word != "-id").nth(1)?.clone();
            let ours = words[0].contains("containerd-shim") && words.contains(&socket);
            ours.then_some((id, pid))
        };
        pids.filter_map(shim).collect()
    }
}

/// Takes back what was `given` to pods that are not among the `known`, whose networks these are by id.
fn take_back(given: &[PathBuf], known: &BTreeMap<String, PathBuf>) -> anyhow::Result<()> {
    for path in given {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let lost = if name.parse::<IpAddr>().is_ok() {
            // The plugin that gave the address away wrote down to whom, on the first line, unless the power went before.
            let is_lost =
                |text: String| text.lines().next().is_none_or(|id| !known.contains_key(id.trim()));
            std::fs::read_to_string(path).is_ok_and(is_lost)
        } else {
            // A runtime that makes the network of a pod with its own users only after its container does not say so there.
            let named = known.values().any(|network| network == path);
            name.starts_with("cni-") && !named && !lived_in(path)
        };
        if lost {
            unmount_below(path)?;
            std::fs::remove_file(path).with_context(|| format!("remove {}", path.display()))?;
        }
    }
    Ok(())
}

/// Whether a process is in the network mounted at `path`.
fn lived_in(path: &Path) -> bool {
    let number = |path: PathBuf| path.metadata().ok().map(|metadata| metadata.ino());
    let Some(network) = number(path.to_owned()) else { return false };
    let processes = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    processes.filter_map(|entry| number(entry.path().join("ns/net"))).any(|of| of == network)
}

async fn kill_shims(shims: &BTreeMap<String, i32>) {
    for pid in shims.values() {
        tracing::warn!(pid, "shim left behind is killed");
        // It may have ended in the meantime, which is as good.
        let _gone = kill(Pid::from_raw(*pid), Signal::SIGKILL);
    }
    if !shims.is_empty() {
        tokio::time::sleep(POLL * 5).await;
    }
}

/// Collects a process that has ended, where it is our own child.
fn reap(pid: i32) {
    // It may be another's child, or still run: both are no concern here.
    let _other = waitpid(Pid::from_raw(pid), Some(WaitPidFlag::WNOHANG));
}

fn command_line(pid: i32) -> Vec<String> {
    let text = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    let words = text.split(|byte| *byte == 0).filter(|word| !word.is_empty());
    words.map(|word| String::from_utf8_lossy(word).into_owned()).collect()
}

/// Parts the bind mount at `point`, if there is one, from its source: else what is unmounted below it is unmounted there too.
pub(crate) fn make_private(point: &Path) -> nix::Result<()> {
    let none = None::<&str>;
    match nix::mount::mount(none, point, none, MsFlags::MS_PRIVATE | MsFlags::MS_REC, none) {
        Err(Errno::ENOENT | Errno::EINVAL) => Ok(()),
        other => other,
    }
}

/// Like [`unmount_below`], but keeps a mount at `dir` itself, which belongs to the operator.
pub(crate) fn unmount_inside(dir: &Path) -> anyhow::Result<()> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let mut paths = entries.map(|entry| entry.path()).filter(|path| !path.is_symlink());
    paths.try_for_each(|path| unmount_below(&path))
}

/// Unmounts whatever is mounted below `dir`, innermost first.
///
/// # Errors
/// When a mount cannot be removed.
pub fn unmount_below(dir: &Path) -> anyhow::Result<()> {
    let dir = match dir.canonicalize() {
        Ok(dir) => dir,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(error).with_context(|| format!("resolve {}", dir.display())),
    };
    let mounts = daemon::mounts::MountTable::read().context("read mounts")?;
    let mut points: Vec<&Path> = mounts.at_or_below(&dir).collect();
    for point in &points {
        if point.ancestors().nth(2).is_some_and(|above| above.ends_with(crate::volumes::SUB_PATHS))
        {
            make_private(point).with_context(|| format!("make {} private", point.display()))?;
        }
    }
    points.reverse();
    for point in points {
        nix::mount::umount2(point, nix::mount::MntFlags::MNT_DETACH)
            .with_context(|| format!("unmount {}", point.display()))?;
    }
    Ok(())
}
