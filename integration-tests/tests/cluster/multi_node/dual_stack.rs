//! Pods of several machines that speak IPv6: beside IPv4, and without it.

use std::fs::read_to_string;
use std::io::Read as _;
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};

use integration_tests::container;
use integration_tests::netns::{addition, within};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::networking::v1::NetworkPolicy;

use super::*;

/// The networks of the same machines in IPv6.
const NEAR_SIX: (&str, &str) = ("near", "2001:db8:78:");
const FAR_SIX: (&str, &str) = ("far", "2001:db8:79:");
/// How long a connection may take that nobody refuses.
const SILENCE: Duration = Duration::from_millis(500);
const PORT: u16 = 8080;

/// A pod of the test, by the machine it is on.
struct Probe {
    addresses: Vec<IpAddr>,
    /// One of its processes.
    pid: i32,
}

impl Probe {
    fn new(pod: &Value) -> anyhow::Result<Self> {
        let id = container(pod, "web")["containerID"].as_str().context("no container")?;
        let pid = *host::container_processes(id)?.first().context("no process")?;
        let ips = pod["status"]["podIPs"].as_array().context("no addresses")?;
        let ips = ips.iter().map(|ip| Ok(ip["ip"].as_str().context("no address")?.parse()?));
        Ok(Self { addresses: ips.collect::<anyhow::Result<_>>()?, pid })
    }

    fn network(&self) -> String {
        format!("/proc/{}/ns/net", self.pid)
    }

    fn six(&self) -> anyhow::Result<IpAddr> {
        self.addresses.iter().copied().find(IpAddr::is_ipv6).context("no address of IPv6")
    }

    /// What a program prints that has the pod's network and asks the pod's DNS.
    fn run(&self, program: &str) -> anyhow::Result<String> {
        let resolver = tempfile::NamedTempFile::new()?;
        std::fs::copy(format!("/proc/{}/root/etc/resolv.conf", self.pid), resolver.path())?;
        let resolver = resolver.path().display();
        let script = format!("mount --bind {resolver} /etc/resolv.conf && {program}");
        let network = format!("--net={}", self.network());
        host::output("nsenter", &[&network, "unshare", "--mount", "sh", "-c", &script])
    }

    fn reaches(&self, to: IpAddr) -> anyhow::Result<bool> {
        let connect = move || TcpStream::connect_timeout(&SocketAddr::new(to, PORT), SILENCE);
        Ok(within(&self.network(), connect)?.is_ok())
    }
}

/// From where somebody at `to` sees a connection come.
fn seen_from(from: &str, to: &str, address: IpAddr) -> anyhow::Result<IpAddr> {
    let listener = within(to, || TcpListener::bind((address, 0)))??;
    let address = listener.local_addr()?;
    let mut stream = within(from, || TcpStream::connect_timeout(&address, 5 * SILENCE))??;
    let (accepted, peer) = listener.accept()?;
    drop(accepted);
    stream.read_to_end(&mut Vec::new())?;
    Ok(peer.ip())
}

/// At its own address a node sees all pods by theirs, whether they come by a link or a tunnel.
fn sees_pods(node: &Joined, address: &str, pods: &[Probe]) -> anyhow::Result<()> {
    let machine = node.machine.namespace();
    for pod in pods {
        let seen =
            seen_from(&pod.network(), machine.trim_start_matches("--net="), address.parse()?);
        let seen = seen.with_context(|| format!("{:?} asks {address}", pod.addresses))?;
        ensure!(pod.addresses.contains(&seen), "{address} sees {:?} as {seen}", pod.addresses);
    }
    Ok(())
}

/// Gives a machine that is on a network with the first one an address of IPv6 there as well.
fn plug_six(machine: &Neighbour, (port, network): (&str, &str)) -> anyhow::Result<()> {
    host::output("ip", &addition(&format!("{network}:1/64"), port))?;
    machine.run("ip", &["-6", "route", "add", "default", "via", &format!("{network}:1")])?;
    Ok(())
}

/// A pod on every machine, a Service and a headless one for them; returns the pods in the order of [`NODES`].
async fn serve(seen: &Seen, policy: &str) -> anyhow::Result<Vec<Probe>> {
    let labels = json!({"app": "web"});
    let ips = json!([{"name": "DRAIN_SECONDS", "value": "0"},
        {"name": "IPS", "valueFrom": {"fieldRef": {"fieldPath": "status.podIPs"}}}]);
    seen.create::<DaemonSet>(json!({
        "metadata": {"name": "web", "namespace": "default"},
        "spec": {"selector": {"matchLabels": labels}, "template": {
            "metadata": {"labels": labels},
            "spec": {"containers": [{
                "name": "web", "image": "ironclad/demo:0.1.0", "imagePullPolicy": "IfNotPresent", "env": ips,
            }]},
        }},
    }))
    .await?;
    let ports = json!([{"port": 80, "targetPort": PORT}]);
    for (name, more) in [("web", json!({})), ("peers", json!({"clusterIP": "None"}))] {
        let mut spec = json!({"selector": labels, "ports": ports, "ipFamilyPolicy": policy});
        spec.as_object_mut()
            .context("a spec")?
            .extend(more.as_object().cloned().unwrap_or_default());
        let metadata = json!({"name": name, "namespace": "default"});
        seen.create::<Service>(json!({"metadata": metadata, "spec": spec})).await?;
    }
    let pods = seen.ready_pods("web", NODES.len()).await?;
    let on = |node: &&str| pods.iter().find(|pod| pod["spec"]["nodeName"] == **node);
    NODES.iter().map(|node| Probe::new(on(node).context("no pod on a node")?)).collect()
}

/// From every machine, a pod finds the others by name and reaches them by IPv6.
async fn meet(pods: &[Probe]) -> anyhow::Result<()> {
    for pod in pods {
        let who = || -> anyhow::Result<BTreeSet<String>> {
            let ask =
                format!("for n in $(seq {REQUESTS}); do curl -6sS --max-time 3 http://web/; done");
            let pages = pod.run(&ask)?;
            let pods = pages.lines().filter_map(|line| line.strip_prefix("pod: "));
            Ok(pods.map(str::to_owned).collect())
        };
        everywhere("by the name of a Service", who).await?;
        let listed = pod.run("getent ahostsv6 peers.default")?;
        for other in pods {
            let six = other.six()?;
            ensure!(listed.contains(&six.to_string()), "{six} is not in {listed}");
            ensure!(pod.reaches(six)?, "{six} is not reached");
        }
    }
    Ok(())
}

/// Whom the first pod hears by IPv6, once a policy is in force.
async fn heard(what: &str, pods: &[Probe], wanted: [bool; 2]) -> anyhow::Result<()> {
    let deadline = Instant::now() + LAG_MAX;
    let first = pods[0].six()?;
    loop {
        let found = [pods[1].reaches(first)?, pods[2].reaches(first)?];
        if found == wanted {
            return Ok(());
        }
        ensure!(Instant::now() < deadline, "{what}: {found:?}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

async fn policies(seen: &Seen, pods: &[Probe]) -> anyhow::Result<()> {
    let policy = async |name: &str, from: Value| {
        let spec = json!({"podSelector": {}, "ingress": [{"from": from}]});
        let policy = json!({"metadata": {"namespace": "default", "name": name}, "spec": spec});
        seen.create::<NetworkPolicy>(policy).await
    };
    let near = pods[1].six()?;
    policy("near", json!([{"ipBlock": {"cidr": format!("{near}/128")}}])).await?;
    heard("only one address is let in", pods, [true, false]).await?;
    if let Some(four) = pods[0].addresses.iter().find(|ip| ip.is_ipv4()) {
        ensure!(!pods[1].reaches(*four)?, "a block of IPv6 lets IPv4 in");
    }
    policy("pods", json!([{"podSelector": {"matchLabels": {"app": "web"}}}])).await?;
    heard("pods are let in by their labels", pods, [true, true]).await
}

fn join(cluster: &Cluster, near: Neighbour, far: Neighbour) -> anyhow::Result<[Joined; 2]> {
    let words = invitation(cluster)?;
    Ok([Joined::new("near", near, &words)?, Joined::new("far", far, &words)?])
}

/// Three machines with pods of both families. One of them has an address of IPv4 only, which carries its pods' IPv6.
pub(super) async fn both() -> anyhow::Result<()> {
    let (near, far) = (plug(NEAR)?, plug(FAR)?);
    near.run("ip", &addition(&format!("{}:2/64", NEAR_SIX.1), "eth0"))?;
    plug_six(&near, NEAR_SIX)?;
    let ranges = ["--service-cidr", "10.96.0.0/16,fd00:96::/112"];
    let cluster = Cluster::with_node()?.with(&ranges);
    let cluster = cluster.with(&["--pod-cidr", "10.244.0.0/16,fd00:244::/56"]);
    cluster.up()?;
    let seen = cluster.seen().await?;
    let [near, far] = join(&cluster, near, far)?;
    ready(&seen, &NODES).await?;
    let pods = serve(&seen, "RequireDualStack").await?;
    meet(&pods).await?;
    let routes = near.machine.run("ip", &["-6", "route"])?;
    let direct = format!("fd00:244::/64 via {}:1 ", NEAR_SIX.1);
    ensure!(routes.contains(&direct) && routes.contains("dev ironclad.vxlan"), "{routes}");

    // What a pod knows of itself.
    let link = pods[1].run("ip link show eth0")?;
    ensure!(link.contains("mtu 1450 "), "no room for the tunnel: {link}");
    let own: Vec<String> = pods[1].addresses.iter().map(ToString::to_string).collect();
    let hosts = read_to_string(format!("/proc/{}/root/etc/hosts", pods[1].pid))?;
    ensure!(own.len() == 2 && own.iter().all(|ip| hosts.contains(ip.as_str())), "{hosts}");
    let environment = read_to_string(format!("/proc/{}/environ", pods[1].pid))?;
    ensure!(environment.contains(&format!("IPS={}", own.join(","))), "{environment}");
    let pod = seen.all::<Pod>().into_iter().find(|pod| pod["spec"]["nodeName"] == "near");
    let hosts = pod.context("no pod")?["status"]["hostIPs"].clone();
    let wanted = [format!("{}.2", NEAR.1), format!("{}:2", NEAR_SIX.1)].map(|ip| json!({"ip": ip}));
    ensure!(hosts == json!(wanted), "{hosts}");

    // Pods keep their addresses among themselves and towards nodes, and have their node's outside.
    let (from, to) = (&pods[0], &pods[1]);
    let inside = seen_from(&from.network(), &to.network(), to.six()?)?;
    ensure!(inside == from.six()?, "a pod is seen as {inside}");
    sees_pods(&near, &format!("{}:2", NEAR_SIX.1), &pods)?;
    far.machine.run("sh", &["-c", "echo 1 >/proc/sys/net/ipv4/conf/all/rp_filter"])?;
    sees_pods(&near, &format!("{}.2", NEAR.1), &pods)?;
    sees_pods(&far, &format!("{}.2", FAR.1), &pods)?;
    let (machine, no_node) = (near.machine.namespace(), format!("{}:9", NEAR_SIX.1));
    near.machine.run("ip", &addition(&format!("{no_node}/64"), "eth0"))?;
    let outside =
        seen_from(&from.network(), machine.trim_start_matches("--net="), no_node.parse()?)?;
    ensure!(outside.to_string() == format!("{}:1", NEAR_SIX.1), "outside, a pod is {outside}");

    policies(&seen, &pods).await?;
    drop((near, far));
    cluster.check_log(&[])
}

/// Three machines that know no IPv4: everything there is has to do without.
pub(super) async fn six() -> anyhow::Result<()> {
    let plug = |place: (&str, &str)| -> anyhow::Result<Neighbour> {
        let machine = Neighbour::new(place.0, &format!("{}:2/64", place.1))?;
        plug_six(&machine, place)?;
        Ok(machine)
    };
    let (near, far) = (plug(NEAR_SIX)?, plug(FAR_SIX)?);
    let ranges = ["--service-cidr", "fd00:96::/112", "--pod-cidr", "fd00:244::/56"];
    let cluster = Cluster::with_node()?.with(&ranges);
    cluster.up()?;
    let seen = cluster.seen().await?;
    let [near, far] = join(&cluster, near, far)?;
    ready(&seen, &NODES).await?;
    let pods = serve(&seen, "SingleStack").await?;
    meet(&pods).await?;
    for pod in &pods {
        ensure!(pod.addresses.len() == 1, "{:?}", pod.addresses);
        // The API server's certificate is good for its address in the cluster.
        let ask = "curl -sS --max-time 3 --cacert $PKI/ca.crt https://kubernetes.default/version";
        let ask = ask.replace("$PKI", &cluster.dir().join("pki").display().to_string());
        let said = pod.run(&ask)?;
        ensure!(said.contains("gitVersion"), "{said}");
    }
    let own = program("ironclad")?.display().to_string();
    let dir = cluster.dir().display().to_string();
    for pod in seen.pods("web") {
        let said = host::output(&own, &["logs", name(&pod), "--data-dir", &dir])?;
        ensure!(said.contains("listening"), "{}: {said}", name(&pod));
    }
    policies(&seen, &pods).await?;
    drop((near, far));
    cluster.check_log(&[])
}
