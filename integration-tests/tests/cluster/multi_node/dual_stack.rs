//! Multi-node dual-stack and IPv6-only clusters.

use std::fs::read_to_string;
use std::io::Read as _;
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};

use anyhow::ensure;
use integration_tests::container_status;
use integration_tests::netns::{addr_add_args, run_in_netns};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::networking::v1::NetworkPolicy;
use testkit::wait::eventually_within;

use super::*;

/// The IPv6 subnets of the same hosts.
const NEAR_V6: (&str, &str) = ("near", "2001:db8:78:");
const FAR_V6: (&str, &str) = ("far", "2001:db8:79:");

/// Connect timeout after which traffic counts as dropped.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
const PORT: u16 = 8080;

/// A test pod whose network namespace the test can enter.
struct Probe {
    addresses: Vec<IpAddr>,
    /// The PID of one of its processes.
    pid: i32,
}

impl Probe {
    fn new(pod: &Value) -> anyhow::Result<Self> {
        let id = container_status(pod, "web")["containerID"].as_str().context("no container")?;
        let pid = *host::container_processes(id)?.first().context("no process")?;
        let ips = pod["status"]["podIPs"].as_array().context("no addresses")?;
        let ips = ips.iter().map(|ip| Ok(ip["ip"].as_str().context("no address")?.parse()?));
        Ok(Self { addresses: ips.collect::<anyhow::Result<_>>()?, pid })
    }

    fn network(&self) -> String {
        format!("/proc/{}/ns/net", self.pid)
    }

    fn ipv6_address(&self) -> anyhow::Result<IpAddr> {
        self.addresses.iter().copied().find(IpAddr::is_ipv6).context("no address of IPv6")
    }

    /// Runs a shell command with the pod's network and DNS configuration, and returns its output.
    fn run(&self, program: &str) -> anyhow::Result<String> {
        let resolver = tempfile::NamedTempFile::new()?;
        std::fs::copy(format!("/proc/{}/root/etc/resolv.conf", self.pid), resolver.path())?;

        let resolver = resolver.path().display();
        let script = format!("mount --bind {resolver} /etc/resolv.conf && {program}");
        let network = format!("--net={}", self.network());
        host::output("nsenter", &[&network, "unshare", "--mount", "sh", "-c", &script])
    }

    fn reaches(&self, to: IpAddr) -> anyhow::Result<bool> {
        let connect =
            move || TcpStream::connect_timeout(&SocketAddr::new(to, PORT), CONNECT_TIMEOUT);
        Ok(run_in_netns(&self.network(), connect)?.is_ok())
    }
}

/// Connects from namespace `from` to `address` in namespace `to`, and returns the source address
/// seen there.
fn observed_source(from: &str, to: &str, address: IpAddr) -> anyhow::Result<IpAddr> {
    let listener = run_in_netns(to, || TcpListener::bind((address, 0)))??;
    let address = listener.local_addr()?;
    let mut stream =
        run_in_netns(from, || TcpStream::connect_timeout(&address, 5 * CONNECT_TIMEOUT))??;
    let (accepted, peer) = listener.accept()?;

    drop(accepted);
    stream.read_to_end(&mut Vec::new())?;
    Ok(peer.ip())
}

/// Checks that pod traffic to a node's address is not SNATed, whether routed directly or tunnelled.
fn check_no_snat_to_node(node: &JoinedHost, address: &str, pods: &[Probe]) -> anyhow::Result<()> {
    let host = node.host.namespace();
    for pod in pods {
        let source =
            observed_source(&pod.network(), host.trim_start_matches("--net="), address.parse()?);
        let source = source.with_context(|| format!("{:?} asks {address}", pod.addresses))?;
        ensure!(pod.addresses.contains(&source), "{address} sees {:?} as {source}", pod.addresses);
    }

    Ok(())
}

/// Configures the IPv6 gateway and default route of a host.
fn add_ipv6_gateway(host: &NetnsHost, (port, network): (&str, &str)) -> anyhow::Result<()> {
    host::output("ip", &addr_add_args(&format!("{network}:1/64"), port))?;
    host.run("ip", &["-6", "route", "add", "default", "via", &format!("{network}:1")])?;
    Ok(())
}

/// Creates a DaemonSet with a ClusterIP and a headless Service. Returns the pods in the order of
/// `NODES`.
async fn serve(watcher: &ClusterWatcher, policy: &str) -> anyhow::Result<Vec<Probe>> {
    let labels = json!({"app": "web"});
    let env = json!([{"name": "DRAIN_SECONDS", "value": "0"},
        {"name": "IPS", "valueFrom": {"fieldRef": {"fieldPath": "status.podIPs"}}}]);

    watcher.create::<DaemonSet>(json!({
        "metadata": {"name": "web", "namespace": "default"},
        "spec": {"selector": {"matchLabels": labels}, "template": {
            "metadata": {"labels": labels},
            "spec": {"containers": [{
                "name": "web", "image": "ironclad/demo:0.1.0", "imagePullPolicy": "IfNotPresent", "env": env,
            }]},
        }},
    }))
    .await?;

    let ports = json!([{"port": 80, "targetPort": PORT}]);
    for (name, extra_spec) in [("web", json!({})), ("peers", json!({"clusterIP": "None"}))] {
        let mut spec = json!({"selector": labels, "ports": ports, "ipFamilyPolicy": policy});
        spec.as_object_mut()
            .context("a spec")?
            .extend(extra_spec.as_object().cloned().unwrap_or_default());

        let metadata = json!({"name": name, "namespace": "default"});
        watcher.create::<Service>(json!({"metadata": metadata, "spec": spec})).await?;
    }

    let pods = watcher.wait_for_ready_pods("web", NODES.len()).await?;
    let on = |node: &&str| pods.iter().find(|pod| pod["spec"]["nodeName"] == **node);
    NODES.iter().map(|node| Probe::new(on(node).context("no pod on a node")?)).collect()
}

/// Checks that every pod resolves and reaches the others over IPv6.
async fn check_ipv6_connectivity(pods: &[Probe]) -> anyhow::Result<()> {
    for pod in pods {
        let responding_pods = || -> anyhow::Result<BTreeSet<String>> {
            let request =
                format!("for n in $(seq {REQUESTS}); do curl -6sS --max-time 3 http://web/; done");
            let pages = pod.run(&request)?;
            let pods = pages.lines().filter_map(|line| line.strip_prefix("pod: "));
            Ok(pods.map(str::to_owned).collect())
        };
        wait_for_all_backends("by the name of a Service", responding_pods).await?;

        let listed = pod.run("getent ahostsv6 peers.default")?;
        for other in pods {
            let ipv6 = other.ipv6_address()?;
            ensure!(listed.contains(&ipv6.to_string()), "{ipv6} is not in {listed}");
            ensure!(pod.reaches(ipv6)?, "{ipv6} is not reached");
        }
    }

    Ok(())
}

/// Waits until the other two pods' reachability of the first pod over IPv6 equals `wanted`.
async fn wait_for_reachability(
    description: &str,
    pods: &[Probe],
    wanted: [bool; 2],
) -> anyhow::Result<()> {
    let first = pods[0].ipv6_address()?;
    eventually_within(LAG_MAX, description, async || {
        let reachable = [pods[1].reaches(first)?, pods[2].reaches(first)?];
        ensure!(reachable == wanted, "{reachable:?}");
        Ok(())
    })
    .await
}

async fn check_network_policies(watcher: &ClusterWatcher, pods: &[Probe]) -> anyhow::Result<()> {
    let policy = async |name: &str, from: Value| {
        let spec = json!({"podSelector": {}, "ingress": [{"from": from}]});
        let policy = json!({"metadata": {"namespace": "default", "name": name}, "spec": spec});
        watcher.create::<NetworkPolicy>(policy).await
    };

    // An `ipBlock` admits only the pod on `near`, and only over IPv6.
    let near = pods[1].ipv6_address()?;
    policy("near", json!([{"ipBlock": {"cidr": format!("{near}/128")}}])).await?;
    wait_for_reachability("only one address is let in", pods, [true, false]).await?;

    if let Some(ipv4) = pods[0].addresses.iter().find(|ip| ip.is_ipv4()) {
        ensure!(!pods[1].reaches(*ipv4)?, "a block of IPv6 lets IPv4 in");
    }

    // A second policy admits all the pods by label.
    policy("pods", json!([{"podSelector": {"matchLabels": {"app": "web"}}}])).await?;
    wait_for_reachability("pods are let in by their labels", pods, [true, true]).await
}

fn join(cluster: &Cluster, near: NetnsHost, far: NetnsHost) -> anyhow::Result<[JoinedHost; 2]> {
    let command = join_command(cluster)?;
    Ok([JoinedHost::new("near", near, &command)?, JoinedHost::new("far", far, &command)?])
}

/// A dual-stack cluster. One host has only an IPv4 address, over which its pods' IPv6 traffic is
/// tunnelled.
pub(super) async fn dual_stack_cluster() -> anyhow::Result<()> {
    let near = add_host(NEAR)?;
    let far = add_host(FAR)?;
    near.run("ip", &addr_add_args(&format!("{}:2/64", NEAR_V6.1), "eth0"))?;
    add_ipv6_gateway(&near, NEAR_V6)?;
    let cidr_args = ["--service-cidr", "10.96.0.0/16,fd00:96::/112"];
    let cluster = Cluster::with_node()?.with_args(&cidr_args);
    let cluster = cluster.with_args(&["--pod-cidr", "10.244.0.0/16,fd00:244::/56"]);
    cluster.up()?;
    let watcher = cluster.watcher().await?;
    let [near, far] = join(&cluster, near, far)?;
    wait_for_ready_nodes(&watcher, &NODES).await?;
    // Pods reach each other over IPv6, routed directly or through VXLAN.
    let pods = serve(&watcher, "RequireDualStack").await?;
    check_ipv6_connectivity(&pods).await?;
    let routes = near.host.run("ip", &["-6", "route"])?;
    let direct = format!("fd00:244::/64 via {}:1 ", NEAR_V6.1);
    ensure!(routes.contains(&direct) && routes.contains("dev ironclad.vxlan"), "{routes}");

    // Check the pod's MTU, hosts file and downward API addresses.
    let link = pods[1].run("ip link show eth0")?;
    ensure!(link.contains("mtu 1450 "), "no room for the tunnel: {link}");
    let pod_ips: Vec<String> = pods[1].addresses.iter().map(ToString::to_string).collect();
    let hosts = read_to_string(format!("/proc/{}/root/etc/hosts", pods[1].pid))?;
    ensure!(pod_ips.len() == 2 && pod_ips.iter().all(|ip| hosts.contains(ip.as_str())), "{hosts}");
    let environment = read_to_string(format!("/proc/{}/environ", pods[1].pid))?;
    ensure!(environment.contains(&format!("IPS={}", pod_ips.join(","))), "{environment}");
    let pod = watcher.list::<Pod>().into_iter().find(|pod| pod["spec"]["nodeName"] == "near");
    let hosts = pod.context("no pod")?["status"]["hostIPs"].clone();
    let wanted = [format!("{}.2", NEAR.1), format!("{}:2", NEAR_V6.1)].map(|ip| json!({"ip": ip}));
    ensure!(hosts == json!(wanted), "{hosts}");

    // Pod addresses are preserved towards pods and nodes, and SNATed to the node address elsewhere.
    let from = &pods[0];
    let to = &pods[1];
    let inside = observed_source(&from.network(), &to.network(), to.ipv6_address()?)?;
    ensure!(inside == from.ipv6_address()?, "a pod is seen as {inside}");
    check_no_snat_to_node(&near, &format!("{}:2", NEAR_V6.1), &pods)?;
    far.host.run("sh", &["-c", "echo 1 >/proc/sys/net/ipv4/conf/all/rp_filter"])?;
    check_no_snat_to_node(&near, &format!("{}.2", NEAR.1), &pods)?;
    check_no_snat_to_node(&far, &format!("{}.2", FAR.1), &pods)?;
    let host = near.host.namespace();
    let non_node_address = format!("{}:9", NEAR_V6.1);
    near.host.run("ip", &addr_add_args(&format!("{non_node_address}/64"), "eth0"))?;
    let outside = observed_source(
        &from.network(),
        host.trim_start_matches("--net="),
        non_node_address.parse()?,
    )?;
    ensure!(outside.to_string() == format!("{}:1", NEAR_V6.1), "outside, a pod is {outside}");

    check_network_policies(&watcher, &pods).await?;
    drop((near, far));
    cluster.check_log(&[])
}

/// An IPv6-only cluster.
pub(super) async fn ipv6_only_cluster() -> anyhow::Result<()> {
    let add_ipv6_host = |subnet: (&str, &str)| -> anyhow::Result<NetnsHost> {
        let host = NetnsHost::new(subnet.0, &format!("{}:2/64", subnet.1))?;
        add_ipv6_gateway(&host, subnet)?;
        Ok(host)
    };

    let near = add_ipv6_host(NEAR_V6)?;
    let far = add_ipv6_host(FAR_V6)?;
    let cidr_args = ["--service-cidr", "fd00:96::/112", "--pod-cidr", "fd00:244::/56"];
    let cluster = Cluster::with_node()?.with_args(&cidr_args);
    cluster.up()?;

    let watcher = cluster.watcher().await?;
    let [near, far] = join(&cluster, near, far)?;
    wait_for_ready_nodes(&watcher, &NODES).await?;

    let pods = serve(&watcher, "SingleStack").await?;
    check_ipv6_connectivity(&pods).await?;

    for pod in &pods {
        ensure!(pod.addresses.len() == 1, "{:?}", pod.addresses);

        // The API server's certificate is valid for its in-cluster address.
        let request =
            "curl -sS --max-time 3 --cacert $PKI/ca.crt https://kubernetes.default/version";
        let request = request.replace("$PKI", &cluster.dir().join("pki").display().to_string());
        let output = pod.run(&request)?;
        ensure!(output.contains("gitVersion"), "{output}");
    }

    // The API server reaches every node agent over IPv6.
    let binary = binary_path("ironclad")?.display().to_string();
    let dir = cluster.dir().display().to_string();
    for pod in watcher.pods("web") {
        let output = host::output(&binary, &["logs", name(&pod), "--data-dir", &dir])?;
        ensure!(output.contains("listening"), "{}: {output}", name(&pod));
    }

    check_network_policies(&watcher, &pods).await?;
    drop((near, far));
    cluster.check_log(&[])
}
