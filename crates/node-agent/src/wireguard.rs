//! Does for the proxy's WireGuard what the proxy has no right to do. See ADR 43.
//!
//! It publishes the proxy's report on this Node, where NodeRestriction keeps other nodes from
//! changing it. On a kernel without WireGuard, it also starts wireguard-go, which then outlives
//! both daemons, as containers do.

use std::fs::{self, File, Permissions};
use std::io::{self, Read as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, lchown};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use client::client::Patch;
use client::{Cache, Client};
use daemon::Backoff;
use k8s_openapi::api::core::v1::Node;
use nix::fcntl::OFlag;
use serde_json::json;
use well_known::annotations::WIREGUARD;
use well_known::wireguard::{
    INTERFACE_PREFIX, PodEncryption, REPORT_FILE, Report, SOCKET_DIR, STATE_BYTES_MAX,
};

use crate::host::priority;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
const RETRY_MAX: Duration = Duration::from_secs(10);

/// Time limit of a write to the API server, and of the start of wireguard-go.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);

/// The mode bits that let the proxy's user open a file in a directory.
const SEARCH_BY_ALL: u32 = 0o011;

/// Follows the report in the proxy's state directory.
pub(crate) struct WireguardAgent {
    pub(crate) dir: PathBuf,
    pub(crate) encryption: PodEncryption,
    pub(crate) node_name: String,
    pub(crate) client: Client,
    /// Must contain this node's Node object.
    pub(crate) cache: Cache,
}

impl WireguardAgent {
    /// Runs until encryption is off and the Node says so.
    pub(crate) async fn run(self) {
        let interface = async {
            repeat(|| async {
                let report = self.read_report()?;
                if let Some(report) = &report {
                    self.ensure_interface(report).await?;
                }
                Ok(report.is_none() && self.encryption == PodEncryption::None)
            })
            .await;
        };
        let annotation = async {
            self.cache.wait_for_sync().await;
            repeat(|| self.publish()).await;
        };

        // An API server that is down must not delay a restart of wireguard-go.
        tokio::join!(interface, annotation);
    }

    /// Reads the report. The proxy has fewer rights, so the file may be anything.
    fn read_report(&self) -> anyhow::Result<Option<Report>> {
        let path = self.dir.join(REPORT_FILE);
        let read = || {
            let flags = OFlag::O_NOFOLLOW | OFlag::O_NONBLOCK;
            let file = File::options().read(true).custom_flags(flags.bits()).open(&path)?;
            let mut bytes = Vec::new();
            file.take(STATE_BYTES_MAX as u64).read_to_end(&mut bytes)?;
            io::Result::Ok(serde_json::from_slice(&bytes)?)
        };

        match read() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            report => report.map(Some).with_context(|| format!("cannot read {}", path.display())),
        }
    }

    /// Updates the annotation. Returns whether there is nothing left to follow.
    async fn publish(&self) -> anyhow::Result<bool> {
        let report = self.read_report()?;
        let wanted = report.map(|report| serde_json::to_string(&report.state)).transpose()?;
        let node = self.cache.get::<Node>("", &self.node_name);
        let annotations = node.as_ref().and_then(|node| node.metadata.annotations.as_ref());

        if node.is_some() && annotations.and_then(|all| all.get(WIREGUARD)) != wanted.as_ref() {
            let patch = Patch::Merge(json!({"metadata": {"annotations": {WIREGUARD: wanted}}}));
            let write = self.client.patch::<Node>("", &self.node_name, patch);
            let written = tokio::time::timeout(STEP_TIMEOUT, write).await;
            written
                .context("the API server does not respond")?
                .context("cannot publish the key")?;
        }
        Ok(wanted.is_none() && self.encryption == PodEncryption::None)
    }

    /// Starts wireguard-go if the proxy lacks its interface, and gives the proxy its socket.
    async fn ensure_interface(&self, report: &Report) -> anyhow::Result<()> {
        let Some(name) = report.userspace_interface.as_deref() else { return Ok(()) };
        let suffix = name.strip_prefix(INTERFACE_PREFIX);
        ensure!(
            suffix.is_some_and(|suffix| suffix.bytes().all(|byte| byte.is_ascii_alphanumeric())),
            "the proxy asks for an interface that is not its own"
        );

        if nix::net::if_::if_nametoindex(name).is_err() {
            // The report may be from before a reboot into a kernel that has WireGuard.
            if report.state.error.is_none() {
                return Ok(());
            }
            start_wireguard_go(name).await?;
        }

        let socket = Path::new(SOCKET_DIR).join(format!("{name}.sock"));
        let share = || {
            let owner = self.dir.metadata()?.uid();
            if socket.symlink_metadata()?.uid() == owner {
                return Ok(());
            }

            let mode = fs::metadata(SOCKET_DIR)?.mode();
            fs::set_permissions(SOCKET_DIR, Permissions::from_mode(mode | SEARCH_BY_ALL))?;
            lchown(&socket, Some(owner), None)
        };
        share().with_context(|| format!("cannot give the proxy access to {}", socket.display()))
    }
}

/// Runs `step` periodically until it returns `true`, and less often while it fails.
async fn repeat<F: Future<Output = anyhow::Result<bool>>>(step: impl Fn() -> F) {
    let mut backoff = Backoff::new(POLL_INTERVAL, RETRY_MAX);
    loop {
        match step().await {
            Ok(true) => return,
            Ok(false) => {
                backoff.reset();
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            Err(error) => {
                tracing::warn!(
                    error = format!("{error:#}"),
                    "failed to set up WireGuard, will retry"
                );
                tokio::time::sleep(backoff.delay()).await;
            }
        }
    }
}

/// Runs wireguard-go, which creates the interface and its socket, and continues in the background.
async fn start_wireguard_go(name: &str) -> anyhow::Result<()> {
    let mut command = priority::traffic_command("wireguard-go");
    command.arg(name).env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
    command.current_dir("/").stdin(Stdio::null()).process_group(0).kill_on_drop(true);
    command.stdout(Stdio::piped()).stderr(Stdio::piped());

    let child = priority::spawn_with_traffic_priority(&mut command)
        .context("the kernel has no WireGuard, and wireguard-go cannot be run")?;
    let output = tokio::time::timeout(STEP_TIMEOUT, child.wait_with_output()).await;
    let output = output.context("wireguard-go does not start")??;

    // Its log goes to stdout, and the errors of `systemd-run` go to stderr.
    let log = String::from_utf8_lossy(if output.stdout.is_empty() {
        &output.stderr
    } else {
        &output.stdout
    });
    ensure!(output.status.success(), "wireguard-go failed: {}", log.trim());
    tracing::info!(interface = name, "started wireguard-go, because the kernel has no WireGuard");
    Ok(())
}
