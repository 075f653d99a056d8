//! A cluster of three machines: two join the first, one on its link and one behind a router.
#![allow(clippy::disallowed_methods)] // a test as a whole, which measures itself

use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use client::client::Kind;
use integration_tests::load::{Load, expose};
use integration_tests::netns::{Neighbour, within};
use integration_tests::processes::project;
use integration_tests::store_cluster::soon;
use integration_tests::{Cluster, Seen, host, name, program};
use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::api::core::v1::{ConfigMap, Node, Pod, Secret, Service, ServiceAccount};
use k8s_openapi::api::rbac::v1::ClusterRoleBinding;
use libtest_mimic::Trial;
use serde_json::{Value, json};

use crate::chaos::disk_full;

mod dual_stack;
mod partition;
mod rejoin;

/// The networks of the machines that join, by node and port: on each the first machine is .1 and the other .2. Its own address
/// is the one on the first of them, and it routes between them.
const NEAR: (&str, &str) = ("near", "10.78.0");
const FAR: (&str, &str) = ("far", "10.79.0");
const STRANGER: (&str, &str) = ("stranger", "10.80.0");
/// The one address for balancers, on the first of them.
const BALANCER: &str = "10.78.0.200";
const NODES: [&str; 3] = ["n1", "near", "far"];
/// How many requests show that a Service sends them everywhere: that one of three pods gets none has a chance of 3 in 10^7.
const REQUESTS: usize = 40;
/// How long no write may succeed after a leader was killed, on a busy machine.
const WRITES_AGAIN_MAX: Duration = Duration::from_secs(3);
/// How long rules and routes may lag behind the API.
const LAG_MAX: Duration = Duration::from_secs(5);

pub(crate) fn trials() -> Vec<Trial> {
    let mut lacks = host::lacks();
    lacks.extend((!host::answers("kubectl", &["version", "--client"])).then_some("kubectl"));
    let mut trials = host::trials(vec![
        ("root_node_machines_join", || host::block_on(joined())),
        ("root_node_control_plane_survives_its_leader", || host::block_on(survives())),
        ("root_node_is_cut_off_and_heals", || host::block_on(partition::worker())),
        ("root_node_worker_rejoins_with_a_new_token", || host::block_on(rejoin::worker())),
        ("root_node_machines_of_both_families", || host::block_on(dual_stack::both())),
        ("root_node_machines_without_ipv4", || host::block_on(dual_stack::six())),
    ]);
    trials.push(host::trial_lacking(&lacks, "root_node_lab_of_namespaces", lab));
    trials
}

/// What `just lab-netns` starts, with `kubectl proxy` and `port-forward` from one machine to the other.
fn lab() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let scripts =
        ["integration-tests/tests/cluster/multi_node/lab.sh", "deploy/lab-netns.sh"].map(project);
    let mut command = std::process::Command::new("unshare");
    command.args(["--mount", "sh"]).args(scripts).arg(program("ironclad")?);
    ensure!(command.env("IRONCLAD_LAB", dir.path()).status()?.success(), "the lab fails");
    Ok(())
}

/// A machine that has joined, in a data directory of its own. Every trace of it goes when it is dropped.
struct Joined {
    machine: Neighbour,
    dir: tempfile::TempDir,
    /// Variables that make its clock wrong.
    clock: Vec<String>,
}

impl Joined {
    /// Joins with the command that `ironclad token create` has printed.
    fn new(name: &str, machine: Neighbour, command: &str) -> anyhow::Result<Self> {
        Self::skewed(name, machine, command, 0)
    }

    /// The same with a clock that is so many seconds ahead.
    fn skewed(name: &str, machine: Neighbour, command: &str, ahead_s: i32) -> anyhow::Result<Self> {
        let clock = if ahead_s == 0 { Vec::new() } else { disk_full::wrong_clock(ahead_s).into() };
        let joined = Self { machine, dir: tempfile::tempdir()?, clock };
        let words: Vec<&str> = command.split_whitespace().skip(1).collect();
        joined.ironclad(&[&words[..], &["--detach", "--node-name", name]].concat())?;
        Ok(joined)
    }

    fn ironclad(&self, words: &[&str]) -> anyhow::Result<String> {
        let dir = self.dir.path().display().to_string();
        let own = program("ironclad")?.display().to_string();
        let clock: Vec<&str> = self.clock.iter().map(String::as_str).collect();
        self.machine.run("env", &[&clock[..], &[&own], words, &["--data-dir", &dir]].concat())
    }

    /// Kills the node's process as a power cut would.
    fn kill(&self) -> anyhow::Result<()> {
        let pid = std::fs::read_to_string(self.dir.path().join("ironclad.pid")).context("pid")?;
        host::kill(&[pid.trim().parse()?])?;
        while Path::new("/proc").join(pid.trim()).join("exe").exists() {
            std::thread::sleep(Duration::from_millis(10));
        }
        Ok(())
    }

    /// Which pods answer this machine at `address`.
    fn who(&self, address: &str) -> anyhow::Result<BTreeSet<String>> {
        let mut found = BTreeSet::new();
        for _ in 0..REQUESTS {
            let page = self.machine.run("curl", &["-sS", "--max-time", "3", address])?;
            let pod = page.lines().find_map(|line| line.strip_prefix("pod: "));
            found.insert(pod.context("a page that names no pod")?.to_owned());
        }
        Ok(found)
    }
}

impl Drop for Joined {
    fn drop(&mut self) {
        let log = std::fs::read_to_string(self.dir.path().join("ironclad.log"));
        if std::thread::panicking() || std::env::var_os("IRONCLAD_TEST_LOG").is_some() {
            eprintln!("{}", log.unwrap_or_default());
        }
        if let Err(error) = self.ironclad(&["down", "--purge", "--force", "--delete-volumes"]) {
            eprintln!("machine not left: {error:#}");
        }
    }
}

/// The command by which machines join.
fn invitation(cluster: &Cluster) -> anyhow::Result<String> {
    cluster.says(&["token", "create"])
}

/// A machine on a network with the first one.
fn plug((port, network): (&str, &str)) -> anyhow::Result<Neighbour> {
    let machine = Neighbour::new(port, &format!("{network}.2/24"))?;
    host::output("ip", &["addr", "add", &format!("{network}.1/24"), "dev", port])?;
    machine.run("ip", &["route", "add", "default", "via", &format!("{network}.1")])?;
    Ok(machine)
}

async fn ready(seen: &Seen, nodes: &[&str]) -> anyhow::Result<()> {
    let is = |seen: &Seen, node: &str| {
        seen.one::<Node>("", node).is_some_and(|node| integration_tests::ready(&node))
    };
    let what = format!("{nodes:?} are ready");
    seen.until(&what, |seen| nodes.iter().all(|node| is(seen, node)).then_some(())).await
}

/// Asks until all nodes' pods answer.
async fn everywhere(
    what: &str,
    ask: impl Fn() -> anyhow::Result<BTreeSet<String>>,
) -> anyhow::Result<()> {
    let deadline = Instant::now() + LAG_MAX;
    loop {
        let found = ask();
        if found.as_ref().is_ok_and(|found| found.len() == NODES.len()) {
            return Ok(());
        }
        ensure!(Instant::now() < deadline, "{what}: {found:?}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Three machines with a control plane each, and clocks a minute apart. The first one leads everything, and is killed.
/// With `MEMBERS=5` there are two more, one of which is killed with it and stays away.
async fn survives() -> anyhow::Result<()> {
    host::output("ip", &["link", "add", "switch", "type", "bridge"])?;
    host::output("ip", &["addr", "add", "10.77.0.1/24", "dev", "switch"])?;
    host::output("ip", &["link", "set", "switch", "up"])?;
    let plugged = |last: usize| -> anyhow::Result<Neighbour> {
        let port = format!("port{last}");
        let machine = Neighbour::new(&port, &format!("10.77.0.{last}/24"))?;
        host::output("ip", &["link", "set", &port, "master", "switch"])?;
        Ok(machine)
    };
    let machines = [2, 3, 4].map(plugged);
    let cluster = Cluster::with_node()?;
    cluster.up()?;
    let dir = cluster.dir().display().to_string();
    let words = cluster.says(&["token", "create", "--control-plane"])?;
    let [second, third, fourth] = machines;
    let second = Joined::skewed("n2", second?, &words, 60)?;
    let third = Joined::skewed("n3", third?, &words, -60)?;
    store_is_for_members(&dir)?;
    secrets_tell_nothing(&cluster.client()?, &words).await?;
    skewed(&cluster.seen().await?).await?;
    let members = std::env::var("MEMBERS").map_or(Ok(3), |text| text.parse::<usize>())?;
    let more = (4..=members).map(|n| Joined::new(&format!("n{n}"), plugged(n + 1)?, &words));
    let more = more.collect::<anyhow::Result<Vec<_>>>()?;
    let worker = Joined::new("worker", fourth?, &invitation(&cluster)?)?;
    let seen = cluster.seen().await?;
    seen.ready_pods("web", members + 1).await?;
    let address = expose(&seen, "web").await?;
    seen.client.create(&map("before")).await?;
    drop(seen);

    let load = Load::start(&address);
    more.iter().take(more.len() / 2).try_for_each(Joined::kill)?;
    cluster.kill()?;
    let lost = Instant::now();
    let pki = third.dir.path().join("pki");
    let client = integration_tests::connect("https://10.77.0.3:6443", &pki)?;
    let mut name = 0;
    while client.create(&map(&format!("after-{name}"))).await.is_err() {
        ensure!(lost.elapsed() < WRITES_AGAIN_MAX, "no write for {:?}", lost.elapsed());
        name += 1;
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    println!("written again {} ms after the leader was killed", lost.elapsed().as_millis());
    client.get::<ConfigMap>("default", "before").await.context("what was acknowledged is lost")?;
    runs_a_pod(&client, "worker").await.context("a node that has joined by the lost machine")?;

    let status = cluster.says(&["cluster", "status"])?;
    ensure!(status.contains("leader"), "commands on the lost machine ask the others: {status}");

    // It comes back, and hears what it has missed.
    cluster.up()?;
    let back = cluster.client()?;
    back.get::<ConfigMap>("default", &format!("after-{name}")).await?;
    println!("{} requests while the leader was lost, none failed", load.stop().await?);

    let load = Load::start(&address);
    partition(&back, &client).await?;
    load.report("a member and its backend are cut off").await?;
    drop((worker, more, second, third));
    Ok(())
}

/// The third machine is cut off: it holds up nobody, and then reads nothing old.
async fn partition(first: &client::Client, third: &client::Client) -> anyhow::Result<()> {
    host::output("ip", &["link", "set", "port3", "nomaster"])?;
    let written =
        async || match tokio::time::timeout(Duration::from_secs(1), first.create(&map("apart")))
            .await?
        {
            Err(error) if !error.is_already_exists() => Err(error.into()),
            _ => Ok(()),
        };
    soon("the others write", written).await?;
    host::output("ip", &["link", "set", "port3", "master", "switch"])?;
    let read = async || match third.get::<ConfigMap>("default", "apart").await {
        Err(error) if !error.is_not_found() => Err(error.into()),
        answer => Ok(answer),
    };
    soon("the third answers again", read).await?.context("it reads what is old")?;
    Ok(())
}

/// The store has an authority of its own: not even the administrator's certificate opens it.
fn store_is_for_members(dir: &str) -> anyhow::Result<()> {
    let ask = |name: &str, port: u16| {
        let [cert, key] = ["crt", "key"].map(|end| format!("{dir}/pki/{name}.{end}"));
        let url = format!("https://10.77.0.1:{port}/health");
        host::output("curl", &["-sSkm5", "--noproxy", "*", "--cert", &cert, "--key", &key, &url])
    };
    ask("store/member", 2379)?;
    ensure!(ask("admin", 2379).is_err() && ask("admin", 2380).is_err(), "the store is open");
    Ok(())
}

/// Who reads all Secrets learns nothing by which to join as the `command` does.
async fn secrets_tell_nothing(client: &client::Client, command: &str) -> anyhow::Result<()> {
    let token =
        command.split(' ').skip_while(|word| *word != "--token").nth(1).context("no token")?;
    let (secrets, _) = client.list::<Secret>(&client::client::Scope::default()).await?;
    for (name, bytes) in secrets.iter().flat_map(|secret| secret.data.iter().flatten()) {
        let text = String::from_utf8_lossy(&bytes.0);
        let mut hidden = token.split('.').skip(1).chain(["PRIVATE KEY"]);
        ensure!(!hidden.any(|part| text.contains(part)), "{name} tells");
    }
    Ok(())
}

/// Nodes whose clocks differ run pods, and are ready.
async fn skewed(seen: &Seen) -> anyhow::Result<()> {
    seen.create::<DaemonSet>(crate::controllers::daemonset_statefulset::set("web", &Value::Null))
        .await?;
    let pods = seen.ready_pods("web", 3).await?;
    let began = |pod: &Value| pod["status"]["startTime"].as_str()?.parse::<jiff::Timestamp>().ok();
    let began = || pods.iter().filter_map(began).map(jiff::Timestamp::as_second);
    ensure!(
        began().max() > began().min().map(|s| s + 100),
        "the clocks agree: is libfaketime there?"
    );
    for pod in &pods {
        seen.client.delete::<Pod>("default", name(pod), client::client::Delete::default()).await?;
    }
    crate::controllers::daemonset_statefulset::renewed(seen, "web", 3, &pods).await?;
    ready(seen, &["n1", "n2", "n3"]).await
}

pub(crate) fn map(name: &str) -> ConfigMap {
    let map = json!({"metadata": {"namespace": "default", "name": name}});
    serde_json::from_value(map).expect("a ConfigMap")
}

/// Who may see what a node uses reads it from the node, by its token, and nobody else does.
async fn measured(seen: &Seen, machine: &Neighbour) -> anyhow::Result<()> {
    let address = format!("https://{}.2:10250/metrics/cadvisor", NEAR.1);
    let ask = |words: &[&str]| {
        machine.run("curl", &[&["-sSk", "--max-time", "5", &address], words].concat())
    };
    let said = ask(&[])?;
    ensure!(said == "Unauthorized", "{said}");
    let body =
        json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest", "spec": {}});
    let kind = Kind::of::<ServiceAccount>();
    let reply =
        seen.client.create_raw(&kind, "default", "default", "token", body.to_string().into());
    let reply: Value = serde_json::from_slice(&reply.await?.json)?;
    let token = reply["status"]["token"].as_str().context("no token")?;
    let words = ["-H", &format!("Authorization: Bearer {token}")];
    let said = ask(&words)?;
    let want = "Forbidden (user=system:serviceaccount:default:default, verb=get, resource=nodes, subresource(s)=[metrics])";
    ensure!(said == want, "{said}");
    seen.create::<ClusterRoleBinding>(json!({
        "metadata": {"name": "measures"},
        "subjects": [{"kind": "ServiceAccount", "namespace": "default", "name": "default"}],
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "system:kubelet-api-admin"},
    }))
    .await?;
    let page = ask(&words)?;
    let has = |name: &str, label: &str| {
        page.lines().any(|line| line.starts_with(name) && line.contains(label))
    };
    ensure!(has("container_memory_working_set_bytes{", "container=\"web\""), "{page}");
    ensure!(has("container_network_receive_bytes_total{", "interface=\"eth0\""), "{page}");
    Ok(())
}

/// A node sees to its own images, and to nothing else of the cluster.
fn own_images(near: &Joined, cluster: &Cluster) -> anyhow::Result<()> {
    let images = near.ironclad(&["image", "ls", "ironclad/demo"])?;
    ensure!(images.contains("docker.io/ironclad/demo   0.1.0"), "{images}");
    let archive = near.dir.path().join("mine.tar");
    let demo = host::images().join("ironclad-demo");
    node_agent::images::import::pack("mine:1", &demo, "demo")?
        .write(std::fs::File::create(&archive)?)?;
    let loaded = near.ironclad(&["image", "load", &archive.display().to_string()])?;
    ensure!(loaded == "docker.io/library/mine:1 loaded into node near\n", "{loaded}");
    let everywhere_else = cluster.says(&["image", "ls", "mine"])?;
    ensure!(everywhere_else.trim_end().ends_with(" near"), "{everywhere_else}");
    let refused = near.ironclad(&["get", "nodes"]).err().context("a node administers")?;
    ensure!(
        format!("{refused:#}").contains("run this where the cluster was started"),
        "{refused:#}"
    );
    Ok(())
}

async fn joined() -> anyhow::Result<()> {
    let (near, far) = (plug(NEAR)?, plug(FAR)?);
    let cluster = Cluster::with_node()?.with(&["--load-balancer-pools", &format!("{BALANCER}/32")]);
    cluster.up()?;
    let seen = cluster.seen().await?;
    let words = invitation(&cluster)?;
    let near = Joined::new("near", near, &words)?;
    let far = Joined::new("far", far, &words)?;
    ready(&seen, &NODES).await?;

    let labels = json!({"app": "web"});
    seen.create::<DaemonSet>(json!({
        "metadata": {"name": "web", "namespace": "default"},
        "spec": {"selector": {"matchLabels": labels}, "template": {
            "metadata": {"labels": labels},
            "spec": {"containers": [{
                "name": "web", "image": "ironclad/demo:0.1.0", "imagePullPolicy": "IfNotPresent",
                "env": [{"name": "DRAIN_SECONDS", "value": "0"}],
            }]},
        }},
    }))
    .await?;
    let ports = json!([{"port": 80, "targetPort": 8080}]);
    seen.create::<Service>(json!({
        "metadata": {"name": "web", "namespace": "default"},
        "spec": {"type": "LoadBalancer", "selector": labels, "ports": ports},
    }))
    .await?;
    let pods = seen.ready_pods("web", NODES.len()).await?;
    let service = seen.until("the Service", |seen| seen.one::<Service>("default", "web")).await?;
    let address = service["spec"]["clusterIP"].as_str().context("no cluster IP")?.to_owned();
    for machine in [&near, &far] {
        everywhere("from a joined machine", || machine.who(&format!("http://{address}/"))).await?;
    }
    everywhere("by the pool's address", || near.who(&format!("http://{BALANCER}/"))).await?;
    datagrams(&pods, &near.machine).context("UDP from a pod to a node behind a tunnel")?;
    // One shares a link with the first, and not with the other.
    let routes = near.machine.run("ip", &["route"])?;
    let pods_of_first =
        routes.lines().any(|r| r.starts_with("10.244") && r.contains("via 10.78.0.1 "));
    ensure!(pods_of_first && routes.contains("dev ironclad.vxlan"), "{routes}");

    // The API server finds the agents: by their own certificates.
    for pod in &pods {
        let said = cluster.says(&["logs", name(pod)])?;
        ensure!(said.contains("listening"), "{}: {said}", name(pod));
    }

    measured(&seen, &near.machine).await.context("pages of a node")?;

    own_images(&near, &cluster)?;

    // Killed, a node comes back with what it has, and its pods and their clients have not noticed.
    let load = Load::start(&format!("{address}:80"));
    back_with_an_old_certificate(&cluster, &far).await?;
    println!("{} requests while a node was killed, none failed", load.stop().await?);
    everywhere("after a kill", || far.who(&format!("http://{address}/"))).await?;
    let after = seen.ready_pods("web", NODES.len()).await?;
    let restarts = |pods: &[serde_json::Value]| -> Vec<String> {
        let id = |pod| integration_tests::container(pod, "web")["containerID"].to_string();
        pods.iter().map(id).collect()
    };
    ensure!(restarts(&pods) == restarts(&after), "containers were started again");

    // Who is told another cluster's fingerprint, or an old token, does not join.
    let wrong = words.replace("sha256:", "sha256:0");
    let refused = Joined::new("stranger", plug(STRANGER)?, &wrong);
    ensure!(refused.is_err_and(|e| format!("{e:#}").contains("no authority with the fingerprint")));
    cluster.check_log(&[])?;
    removed(&seen, &cluster).await?;
    crate::cluster::install::worker(&cluster, &seen, &words)
        .await
        .context("an installed worker")?;
    drop((near, far));
    Ok(())
}

/// The pod of the far node asks a server that listens on all addresses of `near`, and is answered from where it has asked.
fn datagrams(pods: &[Value], near: &Neighbour) -> anyhow::Result<()> {
    let pod = pods.iter().find(|pod| pod["spec"]["nodeName"] == "far").context("no pod")?;
    let id = integration_tests::container(pod, "web")["containerID"].as_str().map(str::to_owned);
    let groups = host::cgroups(&[id.context("no container")?.replace("containerd://", "")]);
    let pid = std::fs::read_to_string(groups.first().context("no cgroup")?.join("cgroup.procs"))?;
    let open = || std::net::UdpSocket::bind("0.0.0.0:0");
    let client = within(&format!("/proc/{}/ns/net", pid.trim()), open)??;
    let server = within(near.namespace().trim_start_matches("--net="), open)??;
    [&client, &server].into_iter().try_for_each(|it| it.set_read_timeout(Some(LAG_MAX)))?;
    client.connect((format!("{}.2", NEAR.1), server.local_addr()?.port()))?;
    client.send(b"?")?;
    server.send_to(b"!", server.recv_from(&mut [0]).context("no question")?.1)?;
    client.recv(&mut [0]).map(drop).context("no answer")
}

/// Kills a node, and starts it as if most of a year had passed.
async fn back_with_an_old_certificate(cluster: &Cluster, far: &Joined) -> anyhow::Result<()> {
    far.kill()?;
    let pki = far.dir.path().join("pki");
    let subject = auth::pki::Subject::client("system:node:far", Some("system:nodes"));
    auth::cert_dir::write_pair(
        &pki,
        "node",
        &disk_full::aged(&cluster.dir().join("pki"), &subject, 364)?,
    )?;
    far.ironclad(&["join", "--detach"])?;
    disk_full::renewed(&pki.join("node.crt")).await
}

/// Starts the pod `alone` on a node.
async fn runs_a_pod(client: &client::Client, node: &str) -> anyhow::Result<()> {
    let spec = json!({"nodeName": node, "terminationGracePeriodSeconds": 1, "containers": [{"name": "c"}]});
    client.create::<Pod>(&serde_json::from_value(crate::node::pods::pod("alone", spec))?).await?;
    soon("it is ready", async || {
        let pod = json!(client.get::<Pod>("default", "alone").await?);
        ensure!(integration_tests::ready(&pod), "{}", pod["status"]);
        Ok(())
    })
    .await
}

/// A node is drained and forgotten.
async fn removed(seen: &Seen, cluster: &Cluster) -> anyhow::Result<()> {
    let ironclad = |words: &[&str]| cluster.says(words);
    runs_a_pod(&seen.client, "far").await?;
    ensure!(ironclad(&["node", "drain", "far"]).is_err(), "a pod that nobody makes again is lost");
    ironclad(&["node", "remove", "--force", "far"])?;
    ensure!(
        seen.client.get::<Pod>("default", "alone").await.is_err_and(|error| error.is_not_found())
    );
    ensure!(!ironclad(&["get", "nodes"])?.contains("far"), "it has registered again");
    let status = ironclad(&["cluster", "status"])?;
    ensure!(status.contains("leader") && !status.contains(" 3 nodes"), "{status}");
    ensure!(status.contains(env!("CARGO_PKG_VERSION")), "{status}");
    Ok(())
}
