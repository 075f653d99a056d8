//! A detached cluster looks after itself: it restarts after a crash, takes precedence over its pods,
//! and bounds its logs.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, ensure};
use daemon::log_rotation::{MAX_LOG_BYTES, previous_path};
use integration_tests::host::Trial;
use integration_tests::{Cluster, container_status, expect_error, host};
use k8s_openapi::api::core::v1::Pod;
use serde_json::json;
use testkit::wait::eventually;

use crate::node::pods::pod;

pub(crate) fn trials() -> Vec<Trial> {
    host::trials(vec![("root_node_detached_cluster_restarts_after_a_crash", || {
        host::block_on(restarts_after_a_crash())
    })])
}

/// Kills only the cluster process, as the OOM killer would. Returns the PID of its watchdog.
async fn crash(cluster: &Cluster) -> anyhow::Result<i32> {
    let pid = host::read_pid(&cluster.dir().join("ironclad.pid"))?;
    host::kill(&[pid])?;

    eventually("the watchdog reaps the cluster process", async || {
        ensure!(!Path::new(&format!("/proc/{pid}")).exists(), "process {pid} exists");
        Ok(())
    })
    .await?;
    host::read_pid(&cluster.dir().join("watchdog.pid"))
}

async fn restarts_after_a_crash() -> anyhow::Result<()> {
    let cluster = Cluster::with_node()?;
    cluster.up()?;
    let watcher = cluster.watcher().await?;
    watcher.create::<Pod>(pod("web", json!({"containers": [{"name": "c"}]}))).await?;

    let pods = watcher.wait_for_ready_pods("web", 1).await?;
    let id = container_status(&pods[0], "c")["containerID"].as_str().context("no container")?;
    let container = host::container_processes(id)?;
    drop(watcher);

    // `up` has resolved a name to test DNS.
    ensure!(!cluster.log()?.contains("kubernetes.default"), "a DNS query was logged");
    check_priorities(&cluster, container[0])?;
    check_log_rotation(&cluster).await?;

    crash(&cluster).await?;
    expect_error(cluster.run_cli(&["status"]), "is about to restart it")?;
    eventually("the cluster restarts by itself", async || cluster.run_cli(&["status"])).await?;
    ensure!(cluster.log()?.contains("cluster process crashed"), "the crash was not logged");
    ensure!(host::container_processes(id)? == container, "the container was restarted");

    // `up` replaces a pending restart, and `down` cancels it.
    let watchdog = crash(&cluster).await?;
    cluster.up()?;
    ensure!(host::command_line(watchdog).is_empty(), "the first watchdog still runs");

    let watchdog = crash(&cluster).await?;
    cluster.run_cli(&["down"])?;
    expect_error(cluster.run_cli(&["status"]), "is stopped")?;
    ensure!(host::command_line(watchdog).is_empty(), "the second watchdog still runs");

    // SIGTERM is not a crash.
    cluster.up()?;
    let pid = host::read_pid(&cluster.dir().join("ironclad.pid"))?;
    host::output("kill", &[&pid.to_string()])?;
    eventually("the cluster stays stopped", async || {
        expect_error(cluster.run_cli(&["status"]), "is stopped")
    })
    .await
}

/// Checks that all threads of the cluster process have a raised CPU weight, and that neither
/// containerd nor a container has inherited it.
fn check_priorities(cluster: &Cluster, container_pid: i32) -> anyhow::Result<()> {
    let nice_values = |pid: i32| -> anyhow::Result<Vec<String>> {
        let threads = fs::read_dir(format!("/proc/{pid}/task"))?.flatten();
        let stats =
            threads.filter_map(|thread| fs::read_to_string(thread.path().join("stat")).ok());
        let nice = |stat: String| Some(stat.rsplit(')').next()?.split(' ').nth(17)?.to_owned());

        // The allocator starts its threads before `main`. They only return unused memory.
        let stats = stats.filter(|stat| !stat.contains("(jemalloc_bg_thd)"));

        let mut values: Vec<String> = stats.filter_map(nice).collect();
        values.dedup();
        Ok(values)
    };

    // A shell finds out what this host permits.
    let pid = host::read_pid(&cluster.dir().join("ironclad.pid"))?;
    let containerd = host::read_pid(&cluster.dir().join("node/containerd/containerd.pid"))?;
    if host::output("sh", &["-c", "nice; nice -n -5 nice"])? == "0\n-5\n" {
        for (pid, expected) in [(pid, "-5"), (containerd, "0"), (container_pid, "0")] {
            let values = nice_values(pid)?;
            ensure!(values == [expected], "{} has nice {values:?}", host::command_line(pid));
        }

        for child in
            host::output("pgrep", &["--parent", &pid.to_string(), "--full", "[-]-handover"])?
                .lines()
        {
            let values = nice_values(child.parse()?)?;
            ensure!(values == ["-8"], "DNS or Ingress has nice {values:?}");
        }

        if let Ok(session) = fs::read_to_string(format!("/proc/{pid}/autogroup")) {
            ensure!(session.ends_with("nice -5\n"), "the session has {session}");
        }
    }

    let shell = "echo -999 2>/dev/null >/proc/self/oom_score_adj; cat /proc/self/oom_score_adj";
    let score = fs::read_to_string(format!("/proc/{pid}/oom_score_adj"))?;
    ensure!(score == host::output("sh", &["-c", shell])?, "oom_score_adj is {score}");
    Ok(())
}

async fn check_log_rotation(cluster: &Cluster) -> anyhow::Result<()> {
    let logs = ["ironclad.log", "node/containerd/containerd.log"].map(|l| cluster.dir().join(l));
    for log in &logs {
        fs::OpenOptions::new().append(true).open(log)?.set_len(MAX_LOG_BYTES + 1)?;
    }

    eventually("both logs are rotated", async || {
        for log in &logs {
            ensure!(fs::metadata(log)?.len() < MAX_LOG_BYTES, "{} is too large", log.display());
            ensure!(fs::metadata(previous_path(log))?.len() >= MAX_LOG_BYTES);
        }
        Ok(())
    })
    .await
}
