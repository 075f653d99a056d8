//! Waits until every enabled component of this host works.

use std::time::Duration;

use anyhow::bail;
use client::Client;
use daemon::Context;
use host::component_status::{self, ComponentStatus, DaemonReport, State};
use host::data_dir::DataDir;
use k8s_openapi::api::core::v1::Secret;
use kinds::notification_report::{SECRET_NAME, SECRET_NAMESPACE};
use nix::unistd::Pid;
use tokio::sync::watch;

use crate::progress::Progress;
use crate::status::HostStatus;

/// How long `--detach` waits for readiness.
pub(crate) const DETACH_TIMEOUT: Duration = Duration::from_secs(120);

/// How long `install` waits. It is longer, because systemd may restart a service in between.
pub(crate) const INSTALL_TIMEOUT: Duration = Duration::from_secs(300);

/// The components are polled quickly at first, and slowly once the start is taking long.
const FAST_POLL_INTERVAL: Duration = Duration::from_millis(25);
const SLOW_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Failures are common while components wait for each other, so they are shown only after this.
const QUIET_PERIOD: Duration = Duration::from_secs(5);

/// Creates the progress of this process's components, shows it, and reports it to `ironclad status`.
pub(crate) fn track_progress(data_dir: &DataDir, ctx: &Context) -> Progress {
    let progress = Progress::new(&ctx.clock);
    let (pending_sender, pending) = watch::channel(Some(String::new()));
    ctx.tasks.spawn(progress.clone().show(data_dir.clone(), pending, ctx.child()));

    let reported = progress.clone();
    let health = ctx.health.clone();
    ctx.tasks.spawn(ctx.shutdown.clone().run_until_cancelled_owned(async move {
        if let Err(error) = component_status::serve(|| reported.report(health.has_started())).await
        {
            tracing::warn!(%error, "failed to serve the status socket");
        }
    }));

    let data_dir = data_dir.clone();
    ctx.tasks.spawn(ctx.shutdown.clone().run_until_cancelled_owned(async move {
        let publish = |component: &ComponentStatus, _elapsed| {
            pending_sender.send_replace(Some(format!("waiting for {}", describe(component))));
        };
        poll_until_ready(&data_dir, publish).await;
        pending_sender.send_replace(None);
    }));

    progress
}

fn describe(component: &ComponentStatus) -> String {
    match component.detail.as_str() {
        "" => component.name.clone(),
        detail => format!("{} ({detail})", component.name),
    }
}

/// Waits without a time limit or output. Calls `on_pending` after each poll with the component that
/// is not ready, and the time that has passed.
async fn poll_until_ready(
    data_dir: &DataDir,
    mut on_pending: impl FnMut(&ComponentStatus, Duration),
) -> HostStatus {
    let start = tokio::time::Instant::now();

    loop {
        let status = HostStatus::collect_for_readiness(data_dir).await;
        let Some(pending) = status.first_pending() else { return status };
        on_pending(pending, start.elapsed());

        let is_slow = start.elapsed() > QUIET_PERIOD;
        tokio::time::sleep(if is_slow { SLOW_POLL_INTERVAL } else { FAST_POLL_INTERVAL }).await;
    }
}

/// Like [`wait_until_ready`], but only if the process `pid` is still starting.
pub(crate) async fn wait_until_started(data_dir: &DataDir, pid: Pid) -> anyhow::Result<()> {
    let has_started = component_status::query(pid).await.is_ok_and(|report| {
        report.is_complete && report.components.iter().all(|c| c.state != State::Starting)
    });

    if has_started { Ok(()) } else { wait_until_ready(data_dir, DETACH_TIMEOUT).await }
}

/// Waits until every daemon of this host says that it runs. Unlike [`wait_until_ready`], this does not
/// depend on the state of the cluster.
pub(crate) async fn wait_for_daemons(data_dir: &DataDir) -> anyhow::Result<()> {
    let mut problem = String::new();
    let started = async {
        while let Some(pending) = HostStatus::of_daemons(data_dir).await.first_pending() {
            problem = describe(pending);
            tokio::time::sleep(SLOW_POLL_INTERVAL).await;
        }
    };

    if tokio::time::timeout(DETACH_TIMEOUT, started).await.is_err() {
        bail!("not ready after {}s: still waiting for {problem}", DETACH_TIMEOUT.as_secs());
    }
    Ok(())
}

/// Runs `wait`, but fails as soon as a daemon of the single process is in a crash loop. A change must
/// be taken back before the node counts as lost and its pods get no traffic.
pub(crate) async fn unless_crash_loop<T>(
    data_dir: &DataDir,
    wait: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    let crash_loop = async {
        loop {
            tokio::time::sleep(SLOW_POLL_INTERVAL).await;
            if let Some(pid) = data_dir.running_pid()
                && let Ok(DaemonReport { crash_loop: Some(daemon), .. }) =
                    component_status::query(pid).await
            {
                return daemon;
            }
        }
    };

    tokio::select! {
        outcome = wait => outcome,
        daemon = crash_loop => bail!("{} does not start: {}", daemon.name, daemon.detail),
    }
}

/// Returns the number that tells the process `pid` from its successors, if it responds.
pub(crate) async fn instance(pid: Pid) -> Option<u64> {
    component_status::query(pid).await.ok().map(|report| report.instance)
}

/// Waits until the process `pid`, which was the `previous` [`instance`], has re-executed itself.
pub(crate) async fn wait_for_successor(pid: Pid, previous: Option<u64>) -> anyhow::Result<()> {
    let replaced = async {
        while instance(pid).await.is_none_or(|current| Some(current) == previous) {
            if nix::sys::signal::kill(pid, None).is_err() {
                bail!("process {pid} has exited. See its output");
            }
            tokio::time::sleep(FAST_POLL_INTERVAL).await;
        }
        Ok(())
    };

    let result = tokio::time::timeout(DETACH_TIMEOUT, replaced).await;
    result.unwrap_or_else(|_| bail!("process {pid} did not restart. See its output"))
}

/// Says what to try on a host that has become ready.
pub(crate) fn report_next_steps(data_dir: &DataDir) {
    let kubeconfig = data_dir.kubeconfig();
    if !kubeconfig.exists() {
        return host::progress!("The node is ready.");
    }

    host::progress!("The cluster is ready. Try:\n  export KUBECONFIG={}", kubeconfig.display());
    host::progress!("  ironclad get nodes");
}

/// Says what a cluster still needs before it can be left alone. A worker cannot tell.
pub(crate) fn report_missing_setup(data_dir: &DataDir) {
    const TIMEOUT: Duration = Duration::from_secs(10);

    let find_missing = async {
        let client = Client::new(host::connection::local_admin_channel(data_dir)?, "ironclad");
        let mut missing = Vec::new();

        if !store_backup::target::Target::open(&host::settings::Settings::load(data_dir)?.backup)?
            .is_off_host()
        {
            missing
                .push("Backups off this host:  ironclad config set --new-recovery-key backup.s3.url=s3://BUCKET ...");
        }
        let settings = client.get::<Secret>(SECRET_NAMESPACE, SECRET_NAME);
        if tokio::time::timeout(TIMEOUT, settings).await?.is_err_and(|error| error.is_not_found()) {
            missing.push("Notifications:          ironclad notify set URL");
        }
        Ok(missing)
    };

    if data_dir.kubeconfig().exists()
        && let Ok(missing) = daemon::block_on(find_missing)
        && !missing.is_empty()
    {
        host::progress!(
            "Not set up yet (see docs/operations/first-week.md):\n  {}",
            missing.join("\n  ")
        );
    }
}

/// Waits until the host is ready, and reports what it is waiting for.
///
/// # Errors
/// Fails after `timeout` with the component that does not work.
pub async fn wait_until_ready(data_dir: &DataDir, timeout: Duration) -> anyhow::Result<()> {
    let mut printed = Vec::new();
    let mut last_problem = String::new();

    let ready = poll_until_ready(data_dir, |pending, elapsed| {
        last_problem = describe(pending);

        let shows_detail = pending.state == State::Failed && elapsed > QUIET_PERIOD;
        let key = (pending.name.clone(), shows_detail);
        if !printed.contains(&key) {
            host::progress!(
                "waiting for {} …",
                if shows_detail { &last_problem } else { &pending.name }
            );
            printed.push(key);
        }
    });

    let Ok(status) = tokio::time::timeout(timeout, ready).await else {
        bail!(
            "not ready after {}s: still waiting for {last_problem}. Ironclad keeps trying: see 'ironclad status{flag}' \
             and 'ironclad doctor{flag}'.",
            timeout.as_secs(),
            flag = data_dir.flag()
        );
    };

    let degraded = status.components.iter().filter(|component| component.state == State::Degraded);
    for component in degraded.filter(|_| !status.awaits_cni) {
        host::warning!("{}", component.detail);
    }
    if status.awaits_cni {
        host::progress!("The node stays NotReady until you install a CNI plugin.");
    }
    Ok(())
}
