//! A node with a running proxy, three pods, a Service and a NetworkPolicy.

use std::net::Ipv4Addr;
use std::process::Command;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::ensure;
use serde_json::json;
use testkit::fake_api::FakeApi;
use testkit::wait::eventually_blocking;
use tokio_util::sync::CancellationToken;

use super::netns::{Netns, ip, probe};
use super::{CLUSTER_IP, NODE, rules};

pub(crate) const NODE_PORT: u16 = 30080;
pub(crate) const DNS: Ipv4Addr = Ipv4Addr::new(10, 96, 0, 10);
pub(crate) const DNS_PORT: u16 = 10053;

/// The time within which the proxy must follow a change of the host.
const FOLLOW_TIMEOUT: Duration = Duration::from_secs(30);

/// Runs a command without a shell, which the IPVS VM lacks, and returns its output.
pub(crate) fn command(line: &str) -> anyhow::Result<String> {
    let words: Vec<&str> = line.split_whitespace().collect();
    integration_tests::host::output(words[0], &words[1..])
}

/// Writes a sysctl below `net.ipv4` in the caller's network namespace.
pub(crate) fn set_sysctl(name: &str, value: &str) {
    std::fs::write(format!("/proc/sys/net/ipv4/{name}"), value).unwrap();
}

/// Runs a shell script and returns its output.
pub(crate) fn shell(script: &str) -> String {
    let output = Command::new("sh").args(["-ec", script]).output().unwrap();
    assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

/// Waits until `check` succeeds, and returns how long that took. Prints the rules on timeout.
pub(crate) fn wait_for_proxy(
    description: &str,
    check: impl FnMut() -> anyhow::Result<()>,
) -> Duration {
    let started_at = Instant::now();
    if let Err(error) = eventually_blocking(FOLLOW_TIMEOUT, description, check) {
        panic!("{error:#}\n{}", rules());
    }

    started_at.elapsed()
}

pub(crate) struct TestNode {
    pub(crate) api: FakeApi,
    /// The endpoint of the Service at `CLUSTER_IP` and `NODE_PORT`.
    pub(crate) web: Netns,
    /// A pod that a NetworkPolicy isolates.
    pub(crate) isolated: Netns,
    pub(crate) client: Netns,
    ctx: daemon::Context,
    daemon: Option<JoinHandle<()>>,
}

impl TestNode {
    pub(crate) fn start(config: proxy::Config) -> Self {
        Self::start_on(FakeApi::new(), config)
    }

    pub(crate) fn start_on(api: FakeApi, config: proxy::Config) -> Self {
        let [web, isolated, client] = [5, 6, 7].map(|last| add_pod(&api, last));
        put_objects(&api, &web);

        let config = proxy::Config {
            dns_address: Some(DNS.into()),
            dns_port: DNS_PORT,
            ping_nodes: false,
            ..config
        };
        let ctx = daemon::Context::new(CancellationToken::new());
        ctx.health.starting();
        let daemon_ctx = ctx.clone();
        let channel = api.channel();

        // The thread inherits this network namespace.
        let daemon = std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.unwrap().block_on(proxy::start(&config, channel, daemon_ctx)).unwrap();
        });
        wait_for_proxy("the proxy starts", || {
            ensure!(ctx.health.has_started());
            ensure!(rules().contains("ironclad-policies"));
            Ok(())
        });

        Self { api, web, isolated, client, ctx, daemon: Some(daemon) }
    }

    pub(crate) fn client_reaches(&self, address: Ipv4Addr, port: u16) -> bool {
        self.client.run(move || probe(address, port)).is_ok()
    }

    /// Returns the number of repairs of one kind.
    pub(crate) fn repairs(&self, kind: &str) -> u32 {
        let metrics = self.ctx.metrics.render();
        let prefix = format!("proxy_host_repairs_total{{kind=\"{kind}\"}} ");
        metrics.lines().find_map(|line| line.strip_prefix(&prefix)).unwrap().parse().unwrap()
    }

    pub(crate) fn stop_proxy(&mut self) {
        self.ctx.shutdown.cancel();
        if let Some(daemon) = self.daemon.take() {
            daemon.join().unwrap();
        }
    }
}

impl Drop for TestNode {
    fn drop(&mut self) {
        self.ctx.shutdown.cancel();
    }
}

/// Creates a pod that is connected as the `ptp` CNI plugin does it.
fn add_pod(api: &FakeApi, last: u8) -> Netns {
    let address = Ipv4Addr::new(10, 244, 0, last);
    let pod = Netns::with_veth(&format!("veth{last}"), address);
    ip(&format!("addr add 10.244.0.1/32 dev veth{last}"));
    ip(&format!("route add {address}/32 dev veth{last}"));
    pod.run(move || {
        ip(&format!("addr add {address}/32 dev eth0"));
        ip("route add default via 10.244.0.1 dev eth0 onlink");
    });
    pod.serve();

    let name = format!("p{last}");
    api.put(
        "",
        "pods",
        json!({
            "metadata": {"namespace": "ns", "name": name, "labels": {"pod": name}},
            "spec": {"nodeName": "n1", "containers": []},
            "status": {"phase": "Running", "podIP": address, "podIPs": [{"ip": address}]},
        }),
    );
    pod
}

fn put_objects(api: &FakeApi, web: &Netns) {
    api.put("", "namespaces", json!({"metadata": {"name": "ns"}}));
    api.put(
        "",
        "nodes",
        json!({
            "metadata": {"name": "n1"},
            "spec": {"podCIDR": "10.244.0.0/24"},
            "status": {"addresses": [{"type": "InternalIP", "address": NODE}]},
        }),
    );
    api.put(
        "networking.k8s.io",
        "networkpolicies",
        json!({
            "metadata": {"namespace": "ns", "name": "closed"},
            "spec": {"podSelector": {"matchLabels": {"pod": "p6"}}, "policyTypes": ["Ingress"]},
        }),
    );

    put_service(api, "web", (CLUSTER_IP, 80), Some(NODE_PORT), (web.address, 8080));
    put_service(api, "kube-dns", (DNS, 53), None, (DNS, 53));
}

/// Creates a Service with one endpoint, for TCP and UDP.
pub(crate) fn put_service(
    api: &FakeApi,
    name: &str,
    (cluster_ip, port): (Ipv4Addr, u16),
    node_port: Option<u16>,
    (endpoint, target_port): (Ipv4Addr, u16),
) {
    let ports = ["TCP", "UDP"].map(|protocol| json!({"name": protocol, "protocol": protocol, "port": port, "nodePort": node_port}));
    api.put(
        "",
        "services",
        json!({
            "metadata": {"namespace": "ns", "name": name},
            "spec": {"clusterIP": cluster_ip, "ports": ports},
        }),
    );

    let ports = ["TCP", "UDP"].map(|protocol| json!({"name": protocol, "port": target_port}));
    api.put("discovery.k8s.io", "endpointslices", json!({
        "metadata": {"namespace": "ns", "name": name, "labels": {"kubernetes.io/service-name": name}},
        "addressType": "IPv4", "ports": ports, "endpoints": [{"addresses": [endpoint]}],
    }));
}
