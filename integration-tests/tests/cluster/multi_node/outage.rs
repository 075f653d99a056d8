//! Outages of the control plane: a lost quorum, and a paused process.

use std::net::UdpSocket;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use client::client::{DeleteOptions, Scope};
use hyper::Method;
use integration_tests::apiservers::Target;
use integration_tests::netns::run_in_netns;
use integration_tests::{Cluster, binary_path, host};
use k8s_openapi::api::core::v1::{Event, Service};
use serde_json::json;
use testkit::wait::eventually;

use super::{FAR, JoinedHost, NEAR, add_host, join_command};

const OWN_NETWORK: &str = "/proc/thread-self/ns/net";

/// The node monitor grace period and the node lease duration, at 40% of their defaults.
const GRACE_PERIOD: Duration = Duration::from_secs(20);
const NODE_LEASE_SETTING: &str = "node-agent.node_lease_duration_s=16";

/// Returns whether cluster DNS in the network namespace `network` has an address for the Service.
fn resolves(network: &str, service: &str) -> anyhow::Result<bool> {
    let mut query = vec![0, 1, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in [service, "default", "svc", "cluster", "local", ""] {
        query.push(label.len().try_into()?);
        query.extend(label.bytes());
    }
    query.extend([0, 1, 0, 1]);

    let socket = run_in_netns(network, || UdpSocket::bind("0.0.0.0:0"))??;
    socket.set_read_timeout(Some(Duration::from_secs(1)))?;
    socket.send_to(&query, "10.96.0.10:53")?;

    let mut response = [0; 512];
    socket.recv(&mut response).context("no response")?;
    let answer_count = u16::from_be_bytes([response[6], response[7]]);
    Ok(answer_count > 0)
}

async fn wait_for_dns(networks: &[&str], service: &str, exists: bool) -> anyhow::Result<()> {
    eventually("DNS responds as expected", async || {
        for network in networks {
            ensure!(resolves(network, service)? == exists, "{service} in {network}");
        }
        Ok(())
    })
    .await
}

/// A worker and a control-plane host restart while the other of two members is down.
pub(super) async fn dns_answers_without_quorum() -> anyhow::Result<()> {
    let near = add_host(NEAR)?;
    let far = add_host(FAR)?;
    let cluster = Cluster::with_node()?;
    cluster.up()?;
    let command = cluster.run_cli(&["token", "create", "--control-plane"])?;
    let member = JoinedHost::new("member", near, &command)?;
    let worker = JoinedHost::new("worker", far, &join_command(&cluster)?)?;

    let namespace = worker.host.namespace();
    let networks = [OWN_NETWORK, namespace.trim_start_matches("--net=")];
    let create_service = async |name: &str| {
        let metadata = json!({"name": name, "namespace": "default"});
        let service = json!({"metadata": metadata, "spec": {"ports": [{"port": 80}]}});
        cluster.client()?.create::<Service>(&serde_json::from_value(service)?).await?;
        wait_for_dns(&networks, name, true).await
    };
    create_service("before").await?;

    member.kill()?;
    let rest = Target::new(&cluster.address(), &cluster.dir().join("pki"), "admin", "h2")?;
    let (code, _) = rest.rest().await?.request(Method::GET, "/readyz", "").await?;
    ensure!(code == 500, "/readyz is {code} without a quorum");

    // The commands would wait for the API server. Their daemons outlive them.
    let binary = binary_path("ironclad")?.display().to_string();
    let first_dir = cluster.dir().display().to_string();
    let worker_dir = worker.dir.path().display().to_string();
    worker.ironclad(&["down"])?;
    cluster.run_cli(&["down"])?;
    let _timed_out = [
        host::output("timeout", &["3", &binary, "up", "--detach", "--data-dir", &first_dir]),
        worker.host.run("timeout", &["3", &binary, "join", "--detach", "--data-dir", &worker_dir]),
    ];
    wait_for_dns(&networks, "before", true).await?;

    // With the quorum back, both follow the API server again.
    member.ironclad(&["join", "--detach"])?;
    cluster.up()?;
    cluster.client()?.delete::<Service>("default", "before", DeleteOptions::default()).await?;
    wait_for_dns(&networks, "before", false).await?;
    create_service("after").await
}

/// The control plane is paused, as in a suspended VM, and one of two workers dies meanwhile.
pub(super) async fn pause_marks_only_dead_nodes() -> anyhow::Result<()> {
    let near = add_host(NEAR)?;
    let far = add_host(FAR)?;
    let grace =
        format!("controller-manager.node_monitor_grace_period_s={}", GRACE_PERIOD.as_secs());
    let cluster = Cluster::with_node()?.with_args(&["--set", &grace, "--set", NODE_LEASE_SETTING]);
    cluster.up()?;

    let join = || anyhow::Ok(format!("{} --set {NODE_LEASE_SETTING}", join_command(&cluster)?));
    let _healthy = JoinedHost::new("healthy", near, &join()?)?;
    let dead = JoinedHost::new("dead", far, &join()?)?;

    let pid = host::read_pid(&cluster.dir().join("ironclad.pid"))?.to_string();
    dead.kill()?;
    host::output("kill", &["-STOP", &pid])?;
    tokio::time::sleep(GRACE_PERIOD * 13 / 10).await;
    host::output("kill", &["-CONT", &pid])?;

    // The dead node gets a new grace period too.
    tokio::time::sleep(GRACE_PERIOD * 9 / 10).await;
    let marked = eventually("a node is marked NotReady", async || {
        let (events, _) = cluster.client()?.list::<Event>(&Scope::default()).await?;
        let marks = events.into_iter().filter(|e| e.reason.as_deref() == Some("NodeNotReady"));
        let names: Vec<String> = marks.filter_map(|event| event.involved_object.name).collect();

        ensure!(!names.is_empty());
        Ok(names)
    })
    .await?;

    ensure!(marked == ["dead"], "marked NotReady: {marked:?}");
    Ok(())
}
