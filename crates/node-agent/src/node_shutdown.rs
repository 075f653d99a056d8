//! A machine that shuts down: systemd waits for us while pods end in order, those that the cluster cannot do without last.
//!
//! systemd's own programs hold its lock and tell of the shutdown, so that nothing here speaks D-Bus. See "Graceful node shutdown"
//! in the Kubernetes documentation.

use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use daemon::{Backoff, Context};
use k8s_openapi::api::core::v1::Pod;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::{Child, ChildStdin, Command};

use crate::eviction::Eviction;
use crate::pod::admission::holds;
use crate::pod::runtime_config::grace_s;
use crate::pod::{eviction, uid};
use crate::pod_workers::Shared;

const REASON: &str = "Terminated";
const MESSAGE: &str = "Pod was terminated in response to imminent node shutdown.";
const SETTINGS_DIR: &str = "/etc/systemd/logind.conf.d";
const MANAGER: [&str; 3] =
    ["org.freedesktop.login1", "/org/freedesktop/login1", "org.freedesktop.login1.Manager"];
const RETRY_FIRST: Duration = Duration::from_secs(1);
const RETRY_MOST: Duration = Duration::from_secs(300);
const POLL: Duration = Duration::from_millis(200);

/// How many seconds pods get to end.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Grace {
    /// All of them together; 0 where nobody waits for them.
    pub(crate) all_s: u32,
    /// What of it is for those that the cluster cannot do without, after the others.
    pub(crate) critical_s: u32,
}

/// Waits for the machine's shutdown, and ends the pods then.
///
/// # Errors
/// Never before the agent's own end; the form is that of a part.
pub(crate) async fn run(shared: Arc<Shared>, grace: Grace, ctx: Context) -> anyhow::Result<()> {
    let mut backoff = Backoff::new(RETRY_FIRST, RETRY_MOST);
    loop {
        tokio::select! {
            () = ctx.shutdown.cancelled() => return Ok(()),
            ended = follow(&shared, grace) => {
                let error = ended.err().map_or_else(String::new, |error| format!("{error:#}"));
                tracing::warn!(error, "the machine's shutdown would not wait for pods");
            }
        }
        ctx.shutdown.run_until_cancelled(tokio::time::sleep(backoff.delay())).await;
    }
}

async fn follow(shared: &Shared, grace: Grace) -> anyhow::Result<()> {
    allow(grace.all_s).await.context("have systemd wait for long enough")?;
    let mut lock = Some(hold()?);
    // Any user of the machine may send such a signal, but not under logind's name.
    let signal =
        format!("--match=type='signal',sender='{}',member='PrepareForShutdown'", MANAGER[0]);
    let mut news = Command::new("busctl")
        .args(["--system", "--json=short", &signal, "monitor"])
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .kill_on_drop(true)
        .spawn()
        .context("start busctl")?;
    let mut lines = BufReader::new(news.stdout.take().context("no output")?).lines();
    loop {
        let line = tokio::select! {
            line = lines.next_line() => line?,
            _ended = wait(&mut lock) => bail!("systemd-inhibit holds no lock"),
        };
        let Some(line) = line else { bail!("busctl has ended") };
        let Some(begins) = begins(&line) else { continue };
        shared.leaving.send_replace(begins);
        if begins {
            tracing::info!("the machine shuts down: pods end first");
            end_pods(shared, grace).await;
            // Without the lock, the machine goes on.
            lock = None;
        } else if lock.is_none() {
            tracing::info!("the machine's shutdown was called off");
            lock = Some(hold()?);
        }
    }
}

/// Whether a line of `busctl monitor` says that the shutdown begins, or that it was called off.
fn begins(line: &str) -> Option<bool> {
    let message: Value = serde_json::from_str(line).ok()?;
    let ours = message["member"] == "PrepareForShutdown";
    message["payload"]["data"][0].as_bool().filter(|_| ours)
}

/// Who holds systemd's lock, and its input: it holds on until that ends, as it does when we die.
type Lock = (Child, ChildStdin);

fn hold() -> anyhow::Result<Lock> {
    let why = "--why=pods are ended first";
    let mut child = Command::new("systemd-inhibit")
        .args(["--what=shutdown", "--mode=delay", "--who=ironclad-node-agent", why, "cat"])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .kill_on_drop(true)
        .spawn()
        .context("start systemd-inhibit")?;
    let input = child.stdin.take().context("no input")?;
    Ok((child, input))
}

async fn wait(lock: &mut Option<Lock>) {
    match lock {
        // However it ended: the lock is gone.
        Some((child, _)) => drop(child.wait().await),
        None => std::future::pending().await,
    }
}

/// Has systemd wait for so many seconds, where it would not.
async fn allow(seconds: u32) -> anyhow::Result<()> {
    let most = async || -> anyhow::Result<u64> {
        let [service, path, interface] = MANAGER;
        let words = ["get-property", service, path, interface, "InhibitDelayMaxUSec"];
        let text = output("busctl", &words).await?;
        // `t 5000000`
        let number = text.split_whitespace().last().and_then(|word| word.parse::<u64>().ok());
        number.with_context(|| format!("{text:?} is no time"))
    };
    let wanted = u64::from(seconds) * 1_000_000;
    if most().await? >= wanted {
        return Ok(());
    }
    std::fs::create_dir_all(SETTINGS_DIR).context(SETTINGS_DIR)?;
    let text = format!("[Login]\nInhibitDelayMaxSec={seconds}\n");
    std::fs::write(format!("{SETTINGS_DIR}/99-ironclad.conf"), text).context(SETTINGS_DIR)?;
    output("systemctl", &["kill", "--signal=HUP", "systemd-logind.service"]).await?;
    for _ in 0..10 {
        tokio::time::sleep(POLL).await;
        if most().await? >= wanted {
            return Ok(());
        }
    }
    bail!("InhibitDelayMaxSec of logind stays below {seconds} seconds");
}

async fn output(program: &str, words: &[&str]) -> anyhow::Result<String> {
    let output = Command::new(program).args(words).kill_on_drop(true).output().await;
    let output = output.with_context(|| program.to_owned())?;
    let error = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{program} {}: {error}", words.join(" "));
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Ends all pods, the most important ones after the others.
async fn end_pods(shared: &Shared, grace: Grace) {
    let all = || -> Vec<Arc<Pod>> {
        let inboxes = shared.inboxes.lock();
        inboxes.values().filter_map(|inbox| inbox.pod.lock().clone()).collect()
    };
    let groups = [(false, grace.all_s - grace.critical_s), (true, grace.critical_s)];
    for (critical, seconds) in groups {
        let left =
            || all().into_iter().filter(|p| holds(p) && eviction::is_critical(p) == critical);
        for pod in left() {
            let own = pod.spec.as_ref().map_or(0, grace_s);
            shared.evict(Eviction {
                uid: uid(&pod).to_owned(),
                reason: REASON,
                text: MESSAGE.to_owned(),
                grace_s: Some(own.min(seconds.into())),
                disrupted: true,
            });
        }
        let ended = async {
            while left().next().is_some() {
                tokio::time::sleep(POLL).await;
            }
        };
        if tokio::time::timeout(Duration::from_secs(seconds.into()), ended).await.is_err() {
            tracing::warn!(critical, seconds, "pods had no time to end");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shutdowns_begin_and_are_called_off() {
        let line = |member: &str, value: bool| {
            format!(
                r#"{{"type":"signal","path":"/org/freedesktop/login1","member":"{member}","payload":{{"type":"b","data":[{value}]}}}}"#
            )
        };
        assert_eq!(begins(&line("PrepareForShutdown", true)), Some(true));
        assert_eq!(begins(&line("PrepareForShutdown", false)), Some(false));
        assert_eq!(begins(&line("PrepareForSleep", true)), None);
        assert_eq!(begins("Monitoring bus message stream."), None);
    }
}
