//! What becomes of commands whose exec session ends before they do.

use anyhow::{Context as _, ensure};
use futures::channel::mpsc;
use integration_tests::host::Trial;
use integration_tests::{Cluster, container_status, host};
use k8s_openapi::api::core::v1::Pod;
use serde_json::json;
use testkit::wait::eventually;
use tonic::Streaming;
use wire::apiserver::exec_input::{Input, Start};
use wire::apiserver::node_client::NodeClient;
use wire::apiserver::{ExecInput, ExecOutput};

pub(crate) fn trials() -> Vec<Trial> {
    host::trials(vec![("root_node_exec_orphans_are_disconnected_and_reaped", || {
        host::block_on(orphans_are_disconnected_and_reaped())
    })])
}

/// Why the sessions end.
#[derive(Clone, Copy, Debug)]
enum Interruption {
    AgentCrash,
    AgentRestart,
    ContainerdCrash,
    CancelledCall,
}

/// Both halves of an `Exec` call. Dropping them cancels it.
pub(super) struct ExecSession {
    input: mpsc::UnboundedSender<ExecInput>,
    output: Streaming<ExecOutput>,
}

impl ExecSession {
    /// Sends lines, of which a terminal buffers only a few.
    fn paste(&self, mebibytes: usize) -> anyhow::Result<()> {
        let chunk = Input::Stdin("1234567\n".repeat(1024).into());
        for _ in 0..mebibytes * 128 {
            self.input.unbounded_send(ExecInput { input: Some(chunk.clone()) })?;
        }
        Ok(())
    }
}

/// Starts a command in `pod`, with an input that stays open.
pub(super) async fn open_session(
    cluster: &Cluster,
    pod: &str,
    options: Start,
) -> anyhow::Result<ExecSession> {
    let start = Start {
        namespace: "default".to_owned(),
        pod: pod.to_owned(),
        stdin: true,
        stdout: true,
        ..options
    };
    let (input, requests) = mpsc::unbounded();
    input.unbounded_send(ExecInput { input: Some(Input::Start(start)) })?;

    let output = NodeClient::new(cluster.channel()?).exec(requests).await?.into_inner();
    Ok(ExecSession { input, output })
}

async fn orphans_are_disconnected_and_reaped() -> anyhow::Result<()> {
    let cluster = Cluster::with_node()?;
    cluster.up()?;
    let archive = cluster.dir().join("sh.tar");
    node_agent::images::import::pack("sh:1", &std::fs::read("/bin/busybox")?, "sh")?
        .write(std::fs::File::create(&archive)?)?;
    cluster.run_cli(&["image", "load", &archive.to_string_lossy()])?;

    let watcher = cluster.watcher().await?;
    let pod = json!({
        "metadata": {"name": "sh", "namespace": "default", "labels": {"app": "sh"}},
        "spec": {"terminationGracePeriodSeconds": 0,
                 "containers": [{"name": "c", "image": "sh:1", "args": ["-c", "exec sleep 999"]}]},
    });
    watcher.create::<Pod>(pod).await?;
    let pod = &watcher.wait_for_ready_pods("sh", 1).await?[0];
    let id = container_status(pod, "c")["containerID"].as_str().context("no container")?;

    for interruption in [
        Interruption::AgentCrash,
        Interruption::AgentRestart,
        Interruption::ContainerdCrash,
        Interruption::CancelledCall,
    ] {
        interrupt_sessions(&cluster, id, interruption)
            .await
            .with_context(|| format!("{interruption:?}"))?;
    }
    unread_input_does_not_prevent_a_hang_up(&cluster, id).await
}

async fn unread_input_does_not_prevent_a_hang_up(
    cluster: &Cluster,
    container_id: &str,
) -> anyhow::Result<()> {
    let command = ["/sh", "-c", "sleep 999"].map(str::to_owned).into();
    let start = Start { command, tty: true, hang_up: true, ..Start::default() };

    // This exceeds the flow control windows, so a cancellation would wait behind it.
    let session = open_session(cluster, "sh", start.clone()).await?;
    session.paste(3)?;
    drop(session);
    wait_until_all_are_reaped(cluster, container_id).await.context("cancelled")?;

    let mut session = open_session(cluster, "sh", start).await?;
    session.paste(8)?;
    wait_until_all_are_reaped(cluster, container_id).await.context("overflowed")?;
    let status = loop {
        match session.output.message().await {
            Ok(message) => ensure!(message.is_some(), "the call ended without an error"),
            Err(status) => break status,
        }
    };
    ensure!(status.message().contains("has left 4 MiB of input unread"), "{status}");
    Ok(())
}

async fn interrupt_sessions(
    cluster: &Cluster,
    container_id: &str,
    interruption: Interruption,
) -> anyhow::Result<()> {
    let plain = Start::default();
    let terminal = Start { tty: true, ..plain.clone() };
    let hang_up = Start { hang_up: true, ..terminal.clone() };

    // The last two must run to their end, although they write more than a pipe holds.
    let finish = "until test -e /tmp/go; do sleep 0.1; done; seq 100000; echo ok >>/tmp/finished";
    let commands = [
        (&hang_up, "echo started; sleep 999".to_owned()),
        (&hang_up, "trap '' HUP; echo started; cat".to_owned()),
        (&plain, format!("echo started; cat; {finish}")),
        (&terminal, format!("echo started; {finish}")),
    ];

    let mut sessions = Vec::new();
    for (options, script) in commands {
        let command = vec!["/sh".to_owned(), "-c".to_owned(), script];
        let mut session = open_session(cluster, "sh", Start { command, ..options.clone() }).await?;
        session.output.message().await?.context("the command did not start")?;
        sessions.push(session);
    }

    match interruption {
        Interruption::AgentCrash => cluster.kill().and_then(|()| cluster.up())?,
        Interruption::AgentRestart => drop(cluster.run_cli(&["restart"])?),
        Interruption::ContainerdCrash => {
            host::kill(&[host::read_pid(&cluster.dir().join("node/containerd/containerd.pid"))?])?;
        }
        Interruption::CancelledCall => sessions.clear(),
    }

    let shell = |script: &str| cluster.run_cli(&["exec", "sh", "--", "/sh", "-c", script]);
    eventually("exec works", async || shell("touch /tmp/go")).await?;
    wait_until_all_are_reaped(cluster, container_id).await?;

    let finished = shell("cat /tmp/finished; rm /tmp/go /tmp/finished")?;
    ensure!(finished == "ok\nok\n", "{finished:?}");
    Ok(())
}

async fn wait_until_all_are_reaped(cluster: &Cluster, container_id: &str) -> anyhow::Result<()> {
    eventually("only the container's own process is left", async || {
        let processes = host::container_processes(container_id)?;
        ensure!(
            processes.len() == 1,
            "{:?}",
            Vec::from_iter(processes.into_iter().map(host::command_line))
        );

        let directories = std::fs::read_dir(cluster.dir().join("node/exec"))?.count();
        ensure!(directories == 0, "{directories} exec directories are left");
        Ok(())
    })
    .await
}
