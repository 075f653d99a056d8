//! Graceful node shutdown (KEP-2000). A systemd inhibitor lock delays the shutdown while pods
//! terminate, critical pods last.
//!
//! The kubelet marks these pods as Failed, so every reboot would end the pods that have no
//! controller, and leave a Failed pod behind for each replica. Unless `shutdown_fails_pods` is set,
//! pods that always restart are therefore only suspended, and run again after the boot.
//!
//! `systemd-inhibit` holds the lock and `busctl` reports the shutdown, so no D-Bus library is
//! needed.
//!
//! Upstream: `pkg/kubelet/nodeshutdown`.

use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use daemon::{Backoff, Context};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::{Child, ChildStdin, Command};
use tokio::sync::watch;

use crate::eviction::PodEvictor;
use crate::host::cgroup::systemd::is_booted;
use crate::pod::admission::is_active;
use crate::pod::eviction::Eviction;
use crate::pod::runtime_config::termination_grace_seconds;
use crate::pod::{eviction, restart_policy, uid};

const REASON: &str = "Terminated";
const MESSAGE: &str = "Pod was terminated in response to imminent node shutdown.";
const LOGIND_CONF_DIR: &str = "/run/systemd/logind.conf.d";

/// The last file by name wins, and the `unattended-upgrades` package also sets the delay.
const LOGIND_CONF_FILE: &str = "zz-ironclad.conf";
const LOGIND_MANAGER: [&str; 3] =
    ["org.freedesktop.login1", "/org/freedesktop/login1", "org.freedesktop.login1.Manager"];
const INITIAL_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// A shell script that runs its arguments, and kills its process group when stdin closes. The
/// agent's unit keeps child processes, so nothing else would stop them after a crash.
const EXEC_UNTIL_STDIN_CLOSES: &str = r#"exec 3<&0; { cat <&3; kill 0; } >/dev/null & exec "$@""#;

/// How pods terminate at a node shutdown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ShutdownPolicy {
    /// The total for all pods. 0 disables graceful shutdown.
    pub(crate) total_seconds: u32,
    /// The part of the total reserved for critical pods, which terminate last.
    pub(crate) critical_seconds: u32,
    /// Whether pods that always restart fail too, instead of being suspended.
    pub(crate) fails_pods: bool,
}

/// Waits for a host shutdown and then terminates the pods. `shutting_down` publishes whether a
/// shutdown is in progress.
///
/// # Errors
/// Never. The `Result` is required by the task supervisor.
pub(crate) async fn run(
    evictor: Arc<dyn PodEvictor>,
    shutting_down: watch::Sender<bool>,
    policy: ShutdownPolicy,
    ctx: Context,
) -> anyhow::Result<()> {
    let mut backoff = Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF);
    loop {
        tokio::select! {
            () = ctx.shutdown.cancelled() => return Ok(()),
            result = watch_for_shutdown(&*evictor, &shutting_down, policy) => {
                let error = result.err().map_or_else(String::new, |error| format!("{error:#}"));
                if !is_booted() {
                    tracing::info!("this host has no systemd, so graceful node shutdown is off");
                    ctx.shutdown.cancelled().await;
                    return Ok(());
                }
                tracing::warn!(error, "failed to set up graceful node shutdown");
            }
        }

        ctx.shutdown.run_until_cancelled(tokio::time::sleep(backoff.delay())).await;
    }
}

/// Holds the inhibitor lock and handles shutdown signals. Returns only on failure.
async fn watch_for_shutdown(
    evictor: &dyn PodEvictor,
    shutting_down: &watch::Sender<bool>,
    policy: ShutdownPolicy,
) -> anyhow::Result<()> {
    ensure_inhibit_delay(policy.total_seconds)
        .await
        .context("raise logind's InhibitDelayMaxSec")?;
    let mut lock = Some(acquire_inhibitor()?);

    // Match on the sender, because any local user can send this signal, but not as logind.
    let signal =
        format!("--match=type='signal',sender='{}',member='PrepareForShutdown'", LOGIND_MANAGER[0]);
    let mut monitor = systemd_tool("sh")
        .args(["-c", EXEC_UNTIL_STDIN_CLOSES, "sh"])
        .args(["busctl", "--system", "--json=short", &signal, "monitor"])
        .process_group(0)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .context("cannot start busctl")?;

    let mut lines = BufReader::new(monitor.stdout.take().context("no output")?).lines();
    loop {
        let line = tokio::select! {
            line = lines.next_line() => line?,
            _exited = wait_for_lock_loss(&mut lock) => bail!("systemd-inhibit exited unexpectedly"),
        };

        let Some(line) = line else { bail!("busctl exited unexpectedly") };
        let Some(is_starting) = parse_shutdown_signal(&line) else { continue };
        shutting_down.send_replace(is_starting);

        if is_starting {
            tracing::info!("node is shutting down, terminating pods");
            terminate_pods(evictor, policy).await;
            // Releasing the lock lets the shutdown proceed.
            lock = None;
        } else if lock.is_none() {
            tracing::info!("node shutdown was cancelled");
            evictor.resume_all();
            lock = Some(acquire_inhibitor()?);
        }
    }
}

/// Parses a line of `busctl monitor`: `true` if a shutdown begins, `false` if it was cancelled, and
/// `None` for other lines.
fn parse_shutdown_signal(line: &str) -> Option<bool> {
    let message: Value = serde_json::from_str(line).ok()?;
    let is_shutdown_signal = message["member"] == "PrepareForShutdown";
    message["payload"]["data"][0].as_bool().filter(|_| is_shutdown_signal)
}

/// The `systemd-inhibit` process and its stdin. The lock is held until stdin closes, which also
/// happens if the agent dies.
struct InhibitorLock {
    process: Child,
    _stdin: ChildStdin,
}

fn acquire_inhibitor() -> anyhow::Result<InhibitorLock> {
    let reason = "--why=Terminating pods before shutdown";
    let mut child = systemd_tool("systemd-inhibit")
        .args(["--what=shutdown", "--mode=delay", "--who=ironclad-node-agent", reason, "cat"])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .context("cannot start systemd-inhibit")?;

    let stdin = child.stdin.take().context("no input")?;
    Ok(InhibitorLock { process: child, _stdin: stdin })
}

async fn wait_for_lock_loss(lock: &mut Option<InhibitorLock>) {
    match lock {
        // The lock is lost whatever the exit status.
        Some(lock) => drop(lock.process.wait().await),
        None => std::future::pending().await,
    }
}

/// Raises logind's `InhibitDelayMaxSec` to at least `seconds`.
async fn ensure_inhibit_delay(seconds: u32) -> anyhow::Result<()> {
    let current_delay = async || -> anyhow::Result<u64> {
        let [service, path, interface] = LOGIND_MANAGER;
        let args = ["get-property", service, path, interface, "InhibitDelayMaxUSec"];
        let text = run_command("busctl", &args).await?;

        // The output looks like `t 5000000`.
        let number = text.split_whitespace().last().and_then(|word| word.parse::<u64>().ok());
        number.with_context(|| format!("{text:?} is not a valid duration"))
    };

    let required_us = u64::from(seconds) * 1_000_000;
    if current_delay().await? >= required_us {
        return Ok(());
    }

    std::fs::create_dir_all(LOGIND_CONF_DIR).context(LOGIND_CONF_DIR)?;
    let text = format!("[Login]\nInhibitDelayMaxSec={seconds}\n");
    std::fs::write(format!("{LOGIND_CONF_DIR}/{LOGIND_CONF_FILE}"), text)
        .context(LOGIND_CONF_DIR)?;
    run_command("systemctl", &["kill", "--signal=HUP", "systemd-logind.service"]).await?;

    for _ in 0..10 {
        tokio::time::sleep(POLL_INTERVAL).await;
        if current_delay().await? >= required_us {
            return Ok(());
        }
    }

    bail!("InhibitDelayMaxSec of logind stays below {seconds} seconds");
}

/// Returns a command that dies with its handle, and does not notify systemd on the agent's behalf.
fn systemd_tool(binary: &str) -> Command {
    let mut command = Command::new(binary);
    command.env_remove("NOTIFY_SOCKET").kill_on_drop(true);
    command
}

async fn run_command(binary: &str, args: &[&str]) -> anyhow::Result<String> {
    let output = systemd_tool(binary).args(args).output().await;
    let output = output.with_context(|| binary.to_owned())?;
    let error = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{binary} {}: {error}", args.join(" "));
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Terminates the regular pods and then the critical pods, each group within its grace period.
async fn terminate_pods(evictor: &dyn PodEvictor, policy: ShutdownPolicy) {
    let groups =
        [(false, policy.total_seconds - policy.critical_seconds), (true, policy.critical_seconds)];
    for (critical, seconds) in groups {
        let remaining = || {
            evictor
                .pods()
                .into_iter()
                .filter(|p| is_active(p) && eviction::is_critical(p) == critical)
        };

        for pod in remaining() {
            let pod_grace = pod.spec.as_ref().map_or(0, termination_grace_seconds);
            let grace_seconds = pod_grace.min(seconds.into());
            if !policy.fails_pods && pod.spec.as_ref().map(restart_policy) == Some("Always") {
                evictor.suspend(uid(&pod), grace_seconds);
                continue;
            }

            evictor.evict(Eviction {
                uid: uid(&pod).to_owned(),
                reason: REASON,
                message: MESSAGE.to_owned(),
                grace_seconds: Some(grace_seconds),
                disrupted: true,
            });
        }

        let all_terminated = async {
            while remaining().any(|pod| !evictor.has_stopped(uid(&pod))) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };

        if tokio::time::timeout(Duration::from_secs(seconds.into()), all_terminated).await.is_err()
        {
            tracing::warn!(
                critical,
                seconds,
                "pods did not terminate within the shutdown grace period"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shutdown_signal_is_parsed() {
        let line = |member: &str, value: bool| {
            format!(
                r#"{{"type":"signal","path":"/org/freedesktop/login1","member":"{member}","payload":{{"type":"b","data":[{value}]}}}}"#
            )
        };
        assert_eq!(parse_shutdown_signal(&line("PrepareForShutdown", true)), Some(true));
        assert_eq!(parse_shutdown_signal(&line("PrepareForShutdown", false)), Some(false));
        assert_eq!(parse_shutdown_signal(&line("PrepareForSleep", true)), None);
        assert_eq!(parse_shutdown_signal("Monitoring bus message stream."), None);
    }
}
