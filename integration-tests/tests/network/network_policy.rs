//! NetworkPolicies by truth tables: each of nine pods in three namespaces tries to reach each.
#![allow(clippy::disallowed_methods)] // a test as a whole, which measures itself

use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use integration_tests::{Cluster, Seen, container, host, ready};
use k8s_openapi::api::core::v1::{Namespace, Pod};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use libtest_mimic::Trial;
use nix::sched::{CloneFlags, setns};
use serde_json::{Value, json};

const NAMESPACES: [&str; 3] = ["x", "y", "z"];
const NAMES: [&str; 3] = ["a", "b", "c"];
const PORT: u16 = 8080;
/// How long a packet that is dropped is waited for.
const SILENCE: Duration = Duration::from_millis(250);
/// How long rules may lag behind a policy.
const LAG_MAX: Duration = Duration::from_secs(5);

pub(crate) fn trials() -> Vec<Trial> {
    host::trials(vec![("root_node_policies_hold", || host::block_on(tables()))])
}

/// A pod as the others see it, and the network it is in.
#[derive(Debug, Clone)]
struct Probe {
    address: Ipv4Addr,
    network: String,
}

async fn pods(seen: &Seen) -> anyhow::Result<Vec<Probe>> {
    for namespace in NAMESPACES {
        let labels = json!({"ns": namespace});
        seen.create::<Namespace>(json!({"metadata": {"name": namespace, "labels": labels}}))
            .await?;
    }
    let places = NAMESPACES.iter().flat_map(|space| NAMES.map(|name| (*space, name)));
    for (namespace, name) in places.clone() {
        seen.create::<Pod>(json!({
            "metadata": {"namespace": namespace, "name": name, "labels": {"pod": name}},
            "spec": {"automountServiceAccountToken": false, "terminationGracePeriodSeconds": 0, "containers": [{
                "name": "web", "image": "ironclad/demo:0.1.0", "imagePullPolicy": "IfNotPresent",
                "ports": [{"name": "web", "containerPort": PORT}],
                "readinessProbe": {"httpGet": {"path": "/readyz", "port": "web"}, "periodSeconds": 1},
            }]},
        }))
        .await?;
    }
    let mut found = Vec::new();
    for (namespace, name) in places {
        let what = format!("{namespace}/{name} is ready");
        let pod = |seen: &Seen| seen.one::<Pod>(namespace, name).filter(ready);
        let pod = seen.until(&what, pod).await?;
        let id = container(&pod, "web")["containerID"].as_str().context("no container")?;
        let pid = *host::container_processes(id)?.first().context("no process")?;
        let address = pod["status"]["podIP"].as_str().context("no address")?.parse()?;
        found.push(Probe { address, network: format!("/proc/{pid}/ns/net") });
    }
    Ok(found)
}

/// Whom a pod reaches: `X` for each pod that answers, `.` for silence.
fn row(from: &Probe, pods: &[Probe]) -> anyhow::Result<String> {
    // This thread is of no other use afterwards.
    setns(std::fs::File::open(&from.network)?, CloneFlags::CLONE_NEWNET)?;
    let reaches = |to: &Probe| {
        let address = SocketAddr::from((to.address, PORT));
        TcpStream::connect_timeout(&address, SILENCE).is_ok()
    };
    Ok(pods.iter().map(|to| if reaches(to) { 'X' } else { '.' }).collect())
}

fn table(pods: &[Probe]) -> anyhow::Result<Vec<String>> {
    std::thread::scope(|scope| {
        let rows: Vec<_> = pods.iter().map(|from| scope.spawn(|| row(from, pods))).collect();
        rows.into_iter().map(|row| row.join().expect("a row does not panic")).collect()
    })
}

/// Asks until the table is as wanted: a row for each pod of x, y and z, a column for each of them.
fn expect(what: &str, pods: &[Probe], wanted: [&str; 9]) -> anyhow::Result<()> {
    let deadline = Instant::now() + LAG_MAX;
    loop {
        let found = table(pods)?;
        if found == wanted {
            return Ok(());
        }
        if Instant::now() > deadline {
            bail!("{what}:\n{}\nwanted:\n{}", found.join("\n"), wanted.join("\n"));
        }
    }
}

/// A pod that takes the address of another is not heard with it.
fn forgery(forger: &Probe, other: &Probe, to: &Probe) -> anyhow::Result<()> {
    let inside = || {
        setns(std::fs::File::open(&to.network)?, CloneFlags::CLONE_NEWNET)?;
        let ear = std::net::UdpSocket::bind((to.address, PORT))?;
        ear.set_read_timeout(Some(LAG_MAX))?;
        setns(std::fs::File::open(&forger.network)?, CloneFlags::CLONE_NEWNET)?;
        let address = |verb| {
            host::output("ip", &["addr", verb, &format!("{}/32", other.address), "dev", "lo"])
        };
        address("add")?;
        for source in [other.address, forger.address] {
            std::net::UdpSocket::bind((source, 0))?.send_to(b"x", (to.address, PORT))?;
        }
        anyhow::ensure!(
            ear.recv_from(&mut [0])?.1.ip() == forger.address,
            "a forged source has passed"
        );
        address("del").map(drop)
    };
    std::thread::scope(|scope| scope.spawn(inside).join().expect("it does not panic"))
}

async fn tables() -> anyhow::Result<()> {
    let cluster = Cluster::with_node()?;
    cluster.up()?;
    let seen = cluster.seen().await?;
    let pods = pods(&seen).await?;
    let policy = async |name: &str, spec: Value| {
        let policy = json!({"metadata": {"namespace": "x", "name": name}, "spec": spec});
        seen.create::<NetworkPolicy>(policy).await
    };
    expect("without policies", &pods, ["XXXXXXXXX"; 9])?;

    policy("closed", json!({"podSelector": {}})).await?;
    // Except that a pod reaches itself: that goes through no rules.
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
    expect("nobody reaches x", &pods, closed)?;

    let y = json!({"namespaceSelector": {"matchLabels": {"ns": "y"}}, "podSelector": {"matchLabels": {"pod": "b"}}});
    let ports = json!([{"port": "web"}]);
    let open = json!({"podSelector": {"matchLabels": {"pod": "a"}}, "ingress": [{"from": [y], "ports": ports}]});
    policy("open", open).await?;
    let mut wanted = closed;
    wanted[4] = "X..XXXXXX";
    expect("y/b reaches x/a", &pods, wanted)?;

    forgery(&pods[6], &pods[4], &pods[7])?;

    // Killed, the proxy finds its rules; they hold meanwhile.
    cluster.kill()?;
    expect("while nobody looks after it", &pods, wanted)?;
    cluster.up()?;
    expect("afterwards", &pods, wanted)?;

    let z = json!([{"to": [{"namespaceSelector": {"matchLabels": {"ns": "z"}}}]}]);
    policy("out", json!({"podSelector": {}, "policyTypes": ["Egress"], "egress": z})).await?;
    wanted[..3].copy_from_slice(&["X.....XXX", ".X....XXX", "..X...XXX"]);
    expect("x reaches z only", &pods, wanted)?;

    for name in ["closed", "open", "out"] {
        seen.client.delete::<NetworkPolicy>("x", name, client::client::Delete::default()).await?;
    }
    expect("without policies again", &pods, ["XXXXXXXXX"; 9])?;
    cluster.check_log(&[])
}
