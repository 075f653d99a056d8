//! A rolling upgrade of a three-member cluster from the previous release, under load.
//!
//! `IRONCLAD_OLD_BINARY` names the older `ironclad`. `deploy/build-old-release.sh` builds one.
#![allow(clippy::disallowed_methods)] // Tests use the real clock.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use client::Client;
use client::client::Scope;
use integration_tests::host::Trial;
use integration_tests::netns::NetnsHost;
use integration_tests::{binary_path, container_status, host, is_ready};
use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::api::core::v1::{ConfigMap, Pod};
use serde_json::{Value, json};
use testkit::wait::eventually;
use tokio_util::sync::CancellationToken;

use super::multi_node::config_map;
use crate::controllers::daemonset_statefulset::workload;

pub(crate) const OLD_BINARY_VARIABLE: &str = "IRONCLAD_OLD_BINARY";
const WRITE_TIMEOUT: Duration = Duration::from_secs(2);
const WRITE_INTERVAL: Duration = Duration::from_millis(50);

/// The longest time without an acknowledged write, on a busy host.
const MAX_WRITE_OUTAGE: Duration = Duration::from_secs(15);

pub(crate) fn trials() -> Vec<Trial> {
    let mut missing = host::missing_prerequisites();
    missing.extend(std::env::var_os(OLD_BINARY_VARIABLE).is_none().then_some(OLD_BINARY_VARIABLE));

    let name = "root_node_rolling_upgrade_from_an_older_build";
    vec![host::trial_unless_missing(&missing, name, || host::block_on(rolling_upgrade()))]
}

/// A control-plane host in its own network namespace. It is purged when dropped.
struct Member {
    name: String,
    address: String,
    network: NetnsHost,
    dir: tempfile::TempDir,
    /// The installed `ironclad`.
    binary: PathBuf,
}

impl Member {
    fn new(number: usize, binary: &Path) -> anyhow::Result<Self> {
        let name = format!("n{number}");
        let address = format!("10.82.0.{number}");
        let network = NetnsHost::new(&name, &format!("{address}/24"))?;
        host::output("ip", &["link", "set", &name, "master", "switch"])?;
        network.run("ip", &["route", "add", "default", "via", "10.82.0.254"])?;

        Ok(Self { name, address, network, dir: tempfile::tempdir()?, binary: binary.to_owned() })
    }

    fn ironclad(&self, arguments: &[&str]) -> anyhow::Result<String> {
        let dir = self.dir.path().to_string_lossy();
        self.network
            .run(&self.binary.to_string_lossy(), &[arguments, &["--data-dir", &dir]].concat())
    }

    fn client(&self) -> anyhow::Result<Client> {
        let url = format!("https://{}:6443", self.address);
        integration_tests::connect(&url, &self.dir.path().join("pki"))
    }

    /// Installs the binary under test, and restarts the host's process with it.
    fn upgrade(&mut self) -> anyhow::Result<()> {
        self.binary = binary_path("ironclad")?;
        self.ironclad(&["restart"])?;

        let pid = host::read_pid(&self.dir.path().join("ironclad.pid"))?;
        let running = std::fs::read_link(format!("/proc/{pid}/exe"))?;
        ensure!(running == self.binary.canonicalize()?, "{} runs {}", self.name, running.display());

        let backups = self.ironclad(&["backup", "list"])?;
        ensure!(backups.contains("-upgrade."), "no backup was taken: {backups}");
        Ok(())
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        if std::env::var_os("IRONCLAD_TEST_LOG").is_some() {
            let log = std::fs::read_to_string(self.dir.path().join("ironclad.log"));
            eprintln!("{}", log.unwrap_or_default());
        }
        if let Err(error) = self.ironclad(&["down", "--purge", "--force"]) {
            eprintln!("failed to purge {}: {error:#}", self.name);
        }
    }
}

/// Creates ConfigMaps through each API server in turn until `stop`. Returns the acknowledged names.
async fn keep_writing(
    clients: Vec<Client>,
    stop: CancellationToken,
) -> anyhow::Result<Vec<String>> {
    let mut acknowledged = Vec::new();
    let mut last_write = tokio::time::Instant::now();

    for (number, client) in clients.iter().cycle().enumerate().take_while(|_| !stop.is_cancelled())
    {
        let name = format!("write-{number}");
        let written = tokio::time::timeout(WRITE_TIMEOUT, client.create(&config_map(&name))).await;
        if let Ok(Ok(_)) = written {
            acknowledged.push(name);
            last_write = tokio::time::Instant::now();
        }

        ensure!(last_write.elapsed() < MAX_WRITE_OUTAGE, "no write for {MAX_WRITE_OUTAGE:?}");
        tokio::time::sleep(WRITE_INTERVAL).await;
    }

    Ok(acknowledged)
}

/// Waits until the DaemonSet `app` has a ready pod on each node, and returns the container IDs.
async fn wait_for_containers(client: &Client, app: &str) -> anyhow::Result<BTreeSet<String>> {
    eventually("each node runs a pod", async || {
        let scope = Scope { labels: format!("app={app}"), ..Scope::default() };
        let pods: Vec<Value> =
            client.list::<Pod>(&scope).await?.0.iter().map(|p| json!(p)).collect();
        ensure!(pods.len() == 3 && pods.iter().all(is_ready), "{app}: {pods:?}");

        let id = |pod| container_status(pod, "c")["containerID"].as_str().map(str::to_owned);
        pods.iter().map(id).collect::<Option<_>>().context("a pod has no container")
    })
    .await
}

async fn run_on_each_node(client: &Client, app: &str) -> anyhow::Result<BTreeSet<String>> {
    client.create::<DaemonSet>(&serde_json::from_value(workload(app, &Value::Null))?).await?;
    wait_for_containers(client, app).await
}

async fn rolling_upgrade() -> anyhow::Result<()> {
    let old = PathBuf::from(std::env::var(OLD_BINARY_VARIABLE)?);
    ensure!(old.canonicalize()? != binary_path("ironclad")?.canonicalize()?, "the same binary");

    host::output("ip", &["link", "add", "switch", "up", "type", "bridge"])?;
    host::output("ip", &["addr", "add", "10.82.0.254/24", "dev", "switch"])?;
    let members = (1..=3).map(|number| Member::new(number, &old));
    let mut members = members.collect::<anyhow::Result<Vec<_>>>()?;

    members[0].ironclad(&["up", "--detach", "--node-name", "n1"])?;
    let command = members[0].ironclad(&["token", "create", "--control-plane"])?;
    let join: Vec<&str> = command.split_whitespace().skip(1).collect();
    for member in &members[1..] {
        member.ironclad(&[&join[..], &["--detach", "--node-name", &member.name]].concat())?;
    }

    let clients = members.iter().map(Member::client).collect::<anyhow::Result<Vec<_>>>()?;
    let containers = run_on_each_node(&clients[0], "web").await?;
    let stop = CancellationToken::new();
    let writer = tokio::spawn(keep_writing(clients, stop.clone()));

    // The first host holds every leadership, so upgrade it second: that way an old leader has a new
    // follower, and the last host runs beside a new majority.
    for index in [1, 0, 2] {
        members[index].upgrade().with_context(|| format!("upgrade of host {index}"))?;

        for member in &members {
            eventually("the host is healthy", async || member.ironclad(&["status"])).await?;
        }
        run_on_each_node(&members[index].client()?, &format!("step-{index}")).await?;
    }

    stop.cancel();
    let acknowledged = writer.await??;
    println!("{} writes were acknowledged during the upgrade", acknowledged.len());
    ensure!(!acknowledged.is_empty());

    for member in &members {
        let client = member.client()?;
        let (maps, _) = client.list::<ConfigMap>(&Scope::default()).await?;
        let names: BTreeSet<String> = maps.into_iter().filter_map(|m| m.metadata.name).collect();
        let lost: Vec<_> = acknowledged.iter().filter(|name| !names.contains(*name)).collect();

        ensure!(lost.is_empty(), "{} lacks acknowledged writes: {lost:?}", member.name);
        ensure!(wait_for_containers(&client, "web").await? == containers, "containers restarted");
    }

    Ok(())
}
