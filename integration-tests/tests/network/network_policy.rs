//! NetworkPolicy reachability matrices: each of nine pods in three namespaces connects to every
//! other.
#![allow(clippy::disallowed_methods)] // Tests use the real clock.

use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use integration_tests::host::Trial;
use integration_tests::{Cluster, ClusterWatcher, container_status, host, is_ready};
use k8s_openapi::api::core::v1::{Namespace, Pod};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use nix::sched::{CloneFlags, setns};
use serde_json::{Value, json};
use testkit::wait::eventually_blocking;

const NAMESPACES: [&str; 3] = ["x", "y", "z"];
const NAMES: [&str; 3] = ["a", "b", "c"];
const PORT: u16 = 8080;

/// Connect timeout after which traffic counts as dropped.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(250);

/// Maximum time for nftables rules to catch up with a policy.
const LAG_MAX: Duration = Duration::from_secs(5);

pub(crate) fn trials() -> Vec<Trial> {
    host::trials(vec![("root_node_enforces_network_policies", || {
        host::block_on(enforces_network_policies())
    })])
}

/// A pod's address and network namespace path.
#[derive(Debug, Clone)]
struct Probe {
    address: Ipv4Addr,
    network: String,
}

async fn create_pods(watcher: &ClusterWatcher) -> anyhow::Result<Vec<Probe>> {
    for namespace in NAMESPACES {
        let labels = json!({"ns": namespace});
        watcher
            .create::<Namespace>(json!({"metadata": {"name": namespace, "labels": labels}}))
            .await?;
    }

    let pod_keys = NAMESPACES.iter().flat_map(|space| NAMES.map(|name| (*space, name)));
    for (namespace, name) in pod_keys.clone() {
        watcher.create::<Pod>(json!({
            "metadata": {"namespace": namespace, "name": name, "labels": {"pod": name}},
            "spec": {"automountServiceAccountToken": false, "terminationGracePeriodSeconds": 0, "containers": [{
                "name": "web", "image": "ironclad/demo:0.1.0", "imagePullPolicy": "IfNotPresent",
                "ports": [{"name": "web", "containerPort": PORT}],
                "readinessProbe": {"httpGet": {"path": "/readyz", "port": "web"}, "periodSeconds": 1},
            }]},
        }))
        .await?;
    }

    let mut probes = Vec::new();
    for (namespace, name) in pod_keys {
        let description = format!("{namespace}/{name} is ready");
        let pod = |watcher: &ClusterWatcher| watcher.get::<Pod>(namespace, name).filter(is_ready);
        let pod = watcher.wait_for(&description, pod).await?;
        let id = container_status(&pod, "web")["containerID"].as_str().context("no container")?;
        let pid = *host::container_processes(id)?.first().context("no process")?;
        let address = pod["status"]["podIP"].as_str().context("no address")?.parse()?;
        probes.push(Probe { address, network: format!("/proc/{pid}/ns/net") });
    }

    Ok(probes)
}

/// Returns one matrix row: `X` for each reachable pod and `.` for each unreachable one.
fn reachability_row(from: &Probe, pods: &[Probe]) -> anyhow::Result<String> {
    // The thread exits afterwards, so the namespace need not be restored.
    setns(std::fs::File::open(&from.network)?, CloneFlags::CLONE_NEWNET)?;
    let reaches = |to: &Probe| {
        let address = SocketAddr::from((to.address, PORT));
        TcpStream::connect_timeout(&address, CONNECT_TIMEOUT).is_ok()
    };
    Ok(pods.iter().map(|to| if reaches(to) { 'X' } else { '.' }).collect())
}

fn reachability_matrix(pods: &[Probe]) -> anyhow::Result<Vec<String>> {
    std::thread::scope(|scope| {
        let rows: Vec<_> =
            pods.iter().map(|from| scope.spawn(|| reachability_row(from, pods))).collect();
        rows.into_iter().map(|row| row.join().expect("a row does not panic")).collect()
    })
}

/// Polls until the matrix equals `wanted`. Rows are sources and columns are destinations, in the
/// order x, y, z.
fn expect_reachability(description: &str, pods: &[Probe], wanted: [&str; 9]) -> anyhow::Result<()> {
    eventually_blocking(LAG_MAX, description, || {
        let matrix = reachability_matrix(pods)?;
        ensure!(matrix == wanted, "\n{}\nwanted:\n{}", matrix.join("\n"), wanted.join("\n"));
        Ok(())
    })
}

/// Checks that a pod cannot spoof another pod's source address.
fn check_no_spoofing(spoofer: &Probe, victim: &Probe, to: &Probe) -> anyhow::Result<()> {
    let inside = || {
        setns(std::fs::File::open(&to.network)?, CloneFlags::CLONE_NEWNET)?;
        let receiver = std::net::UdpSocket::bind((to.address, PORT))?;
        receiver.set_read_timeout(Some(LAG_MAX))?;
        setns(std::fs::File::open(&spoofer.network)?, CloneFlags::CLONE_NEWNET)?;

        let address = |verb| {
            host::output("ip", &["addr", verb, &format!("{}/32", victim.address), "dev", "lo"])
        };
        address("add")?;

        // Send the spoofed datagram first. Only the second, honest one may arrive.
        for source in [victim.address, spoofer.address] {
            std::net::UdpSocket::bind((source, 0))?.send_to(b"x", (to.address, PORT))?;
        }

        anyhow::ensure!(
            receiver.recv_from(&mut [0])?.1.ip() == spoofer.address,
            "a spoofed source address was accepted"
        );

        address("del").map(drop)
    };

    std::thread::scope(|scope| scope.spawn(inside).join().expect("it does not panic"))
}

async fn enforces_network_policies() -> anyhow::Result<()> {
    let cluster = Cluster::with_node()?;
    cluster.up()?;
    let watcher = cluster.watcher().await?;
    let pods = create_pods(&watcher).await?;
    let policy = async |name: &str, spec: Value| {
        let policy = json!({"metadata": {"namespace": "x", "name": name}, "spec": spec});
        watcher.create::<NetworkPolicy>(policy).await
    };
    expect_reachability("without policies", &pods, ["XXXXXXXXX"; 9])?;

    // Deny all ingress to namespace `x`.
    policy("closed", json!({"podSelector": {}})).await?;

    // A pod always reaches itself, because that traffic bypasses the rules.
    let closed = [
        "X..XXXXXX",
        ".X.XXXXXX",
        "..XXXXXXX",
        "...XXXXXX",
        "...XXXXXX",
        "...XXXXXX",
        "...XXXXXX",
        "...XXXXXX",
        "...XXXXXX",
    ];
    expect_reachability("ingress to x is denied", &pods, closed)?;

    // Allow `y/b` to reach the named port of `x/a`.
    let from_y_b = json!({"namespaceSelector": {"matchLabels": {"ns": "y"}}, "podSelector": {"matchLabels": {"pod": "b"}}});
    let ports = json!([{"port": "web"}]);
    let open = json!({"podSelector": {"matchLabels": {"pod": "a"}}, "ingress": [{"from": [from_y_b], "ports": ports}]});
    policy("open", open).await?;
    let mut wanted = closed;
    wanted[4] = "X..XXXXXX";
    expect_reachability("y/b reaches x/a", &pods, wanted)?;

    check_no_spoofing(&pods[6], &pods[4], &pods[7])?;

    // The rules stay in force while the proxy is down and after it restarts.
    cluster.kill()?;
    expect_reachability("while the proxy is down", &pods, wanted)?;
    cluster.up()?;
    expect_reachability("afterwards", &pods, wanted)?;

    // Limit egress from `x` to namespace `z`.
    let to_z = json!([{"to": [{"namespaceSelector": {"matchLabels": {"ns": "z"}}}]}]);
    policy("out", json!({"podSelector": {}, "policyTypes": ["Egress"], "egress": to_z})).await?;
    wanted[..3].copy_from_slice(&["X.....XXX", ".X....XXX", "..X...XXX"]);
    expect_reachability("x reaches z only", &pods, wanted)?;

    // Deleting the policies restores full connectivity.
    for name in ["closed", "open", "out"] {
        watcher
            .client
            .delete::<NetworkPolicy>("x", name, client::client::DeleteOptions::default())
            .await?;
    }
    expect_reachability("without policies again", &pods, ["XXXXXXXXX"; 9])?;
    cluster.check_log(&[])
}
