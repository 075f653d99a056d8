//! The way of one Problem from its cause to a webhook, and back to none.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::mpsc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use integration_tests::host::Trial;
use integration_tests::{Cluster, expect_error, host};
use k8s_openapi::api::core::v1::{ResourceQuota, Secret, Service};
use serde_json::{Value, json};

/// The time within which a problem must be notified.
const NOTIFICATION_TIMEOUT: Duration = Duration::from_secs(120);

pub(crate) fn trials() -> Vec<Trial> {
    vec![host::trial("problem_is_notified_when_it_opens_and_closes", || {
        host::block_on(opens_and_closes())
    })]
}

/// Reads a request, responds with `status`, and returns the body.
pub(crate) fn receive(mut stream: &TcpStream, status: u16) -> anyhow::Result<String> {
    let mut reader = BufReader::new(stream);
    let head = reader.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty());
    let length = head.filter_map(|line| line.strip_prefix("content-length: ")?.parse().ok()).last();

    let body = std::io::read_to_string(reader.take(length.context("no length")?))?;
    write!(stream, "HTTP/1.1 {status} X\r\ncontent-length: 0\r\n\r\n")?;
    Ok(body)
}

async fn opens_and_closes() -> anyhow::Result<()> {
    // The webhook rejects the first test message, and the first real one.
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let url = format!("http://{}/credential", listener.local_addr()?);
    let (sender, accepted) = mpsc::channel();
    std::thread::spawn(move || {
        let statuses = [500, 200, 503].into_iter().chain(std::iter::repeat(200));
        for (stream, status) in listener.incoming().zip(statuses) {
            let message: Value = serde_json::from_str(&receive(&stream?, status)?)?;
            if status == 200 {
                sender.send(message)?;
            }
        }
        anyhow::Ok(())
    });
    let wait_for = |list: &str, reason: &str| loop {
        let message = accepted
            .recv_timeout(NOTIFICATION_TIMEOUT)
            .with_context(|| format!("{reason} is not {list}"))?;
        if let Some(problem) = message[list]
            .as_array()
            .into_iter()
            .flatten()
            .find(|problem| problem["reason"] == reason)
        {
            return anyhow::Ok(problem.clone());
        }
    };

    let cluster = Cluster::new()?;
    cluster.up()?;
    cluster.run_cli(&["notify", "set", &url])?;
    expect_error(cluster.run_cli(&["notify", "test"]), "the webhook responds with 500")?;
    cluster.run_cli(&["notify", "test"])?;
    wait_for("opened", "Test")?;
    ensure!(!cluster.run_cli(&["notify", "show"])?.contains("credential"));

    let quota: ResourceQuota = serde_json::from_value(json!({
        "metadata": {"namespace": "default", "name": "none"},
        "spec": {"hard": {"count/problems.ironclad.io": "0"}},
    }))?;
    cluster.client()?.create(&quota).await?;

    let service: Service = serde_json::from_value(json!({
        "metadata": {"namespace": "default", "name": "web"},
        "spec": {"selector": {"app": "web"}, "ports": [{"port": 80}]},
    }))?;
    cluster.client()?.create(&service).await?;

    let problem = wait_for("opened", "SelectorMatchesNoPods")?;
    ensure!(problem["command"] == "ironclad why -n default service/web", "{problem}");
    let name = problem["name"].as_str().context("no name")?;
    for command in [&["get", "problems"][..], &["why"]] {
        ensure!(cluster.run_cli(command)?.contains(name), "{command:?} lacks {name}");
    }
    expect_error(cluster.run_cli(&["status"]), "Service default/web")?;

    // Another process sends the second message.
    cluster.run_cli(&["restart"])?;
    cluster.run_cli(&["delete", "service/web"])?;
    wait_for("closed", "SelectorMatchesNoPods")?;

    // A backup cannot know which problems were reported after it.
    let scratch = tempfile::tempdir()?;
    let file = scratch.path().join("backup").display().to_string();
    cluster.run_cli(&["notify", "set", &url, "--heartbeat", "http://127.0.0.1:1/"])?;
    cluster.run_cli(&["backup", "create", "--output", &file])?;
    cluster.run_cli(&["down"])?;
    cluster.run_cli(&["restore", &file])?;
    cluster.up()?;
    wait_for("closed", "ClusterRestored")?;

    // A trial restore on another host must not hide the death of the original.
    let copy = Cluster::new()?;
    ensure!(copy.run_cli(&["restore", &file])?.contains("pings no heartbeat"));
    copy.up()?;
    let secret: Secret = copy.client()?.get("kube-system", "ironclad-notifications").await?;
    let settings = secret.data.unwrap_or_default();
    ensure!(
        !settings.contains_key("heartbeat-url") && settings["cluster-name"].0 == b"Restored copy"
    );
    Ok(())
}
