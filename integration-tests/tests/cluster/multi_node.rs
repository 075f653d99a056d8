//! Multi-node clusters: two hosts join the first, one on the same link and one behind a router.
#![allow(clippy::disallowed_methods)] // Tests use the real clock.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use client::client::Kind;
use client::{Key, Subresource};
use integration_tests::host::Trial;
use integration_tests::load::{LoadGenerator, expose};
use integration_tests::netns::{NetnsHost, run_in_netns};
use integration_tests::processes::repo_path;
use integration_tests::{Cluster, ClusterWatcher, binary_path, host, name};
use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::api::core::v1::{ConfigMap, Node, Pod, Secret, Service, ServiceAccount};
use k8s_openapi::api::rbac::v1::ClusterRoleBinding;
use serde_json::{Value, json};
use testkit::wait::{eventually, eventually_within};

use crate::chaos::disk_full;

mod addresses;
mod dual_stack;
mod ingress;
mod outage;
mod partition;
mod pod_burst;
mod prometheus;
mod recovery;
mod rejoin;
mod source_check;

/// Node name (also the veth name) and subnet of each joining host. The first host is .1 on every
/// subnet and routes between them; the joining host is .2. The first host's node IP is on `NEAR`.
const NEAR: (&str, &str) = ("near", "10.78.0");
const FAR: (&str, &str) = ("far", "10.79.0");
const STRANGER: (&str, &str) = ("stranger", "10.80.0");

/// The only address of the load balancer pool, on the `NEAR` subnet.
const LOAD_BALANCER_IP: &str = "10.78.0.200";
const NODES: [&str; 3] = ["n1", "near", "far"];

/// Requests needed to hit every backend. The chance that one of three pods gets none is 3 in 10^7.
const REQUESTS: usize = 40;

/// Maximum time for nftables rules and routes to catch up with the API.
const LAG_MAX: Duration = Duration::from_secs(5);

pub(crate) fn trials() -> Vec<Trial> {
    let mut missing = host::missing_prerequisites();
    missing.extend(host::missing_kubectl());

    let mut trials = host::trials(vec![
        ("root_node_hosts_join", || host::block_on(hosts_join())),
        ("root_node_control_plane_survives_leader_loss", || {
            host::block_on(control_plane_survives_leader_loss())
        }),
        ("root_node_recovers_from_a_partition", || {
            host::block_on(partition::worker_recovers_from_partition())
        }),
        ("root_node_dns_answers_after_a_restart_without_quorum", || {
            host::block_on(outage::dns_answers_without_quorum())
        }),
        ("root_node_paused_control_plane_marks_only_dead_nodes", || {
            host::block_on(outage::pause_marks_only_dead_nodes())
        }),
        ("root_node_fast_recovery_evicts_only_from_dead_nodes", || {
            host::block_on(recovery::fast_profile_evicts_only_from_dead_nodes())
        }),
        ("root_node_pod_burst_costs_no_leader_lease", || host::block_on(pod_burst::keeps_leases())),
        ("root_node_worker_rejoins_with_a_new_token", || host::block_on(rejoin::worker())),
        ("root_node_that_is_newer_than_a_restored_store_registers_again", || {
            host::block_on(rejoin::worker_newer_than_a_restored_store())
        }),
        ("root_node_flags_configure_both_nodes", || {
            host::block_on(addresses::flags_configure_both_nodes())
        }),
        ("root_node_pods_talk_where_the_network_checks_source_addresses", || {
            host::block_on(source_check::pods_fall_back_to_the_tunnel())
        }),
        ("root_node_selected_worker_serves_ingresses", || {
            host::block_on(ingress::worker_serves_while_it_is_selected())
        }),
        ("root_node_dual_stack_cluster", || host::block_on(dual_stack::dual_stack_cluster())),
        ("root_node_ipv6_only_cluster", || host::block_on(dual_stack::ipv6_only_cluster())),
    ]);

    trials.push(host::trial_unless_missing(&missing, "root_node_netns_lab", netns_lab));
    trials.push(host::trial_unless_missing(&missing, "root_node_follows_address_changes", || {
        host::block_on(addresses::nodes_follow_address_changes())
    }));

    missing.extend(super::monitoring::missing_prometheus());
    trials.push(host::trial_unless_missing(
        &missing,
        "root_node_prometheus_alerts_on_quorum_loss",
        || host::block_on(prometheus::quorum_loss_fires_alerts()),
    ));
    trials
}

/// Runs the `just lab-netns` lab, with `kubectl proxy` and `port-forward` between hosts.
fn netns_lab() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let scripts =
        ["integration-tests/tests/cluster/multi_node/lab.sh", "deploy/lab-netns.sh"].map(repo_path);
    let mut command = std::process::Command::new("unshare");
    command.args(["--mount", "sh"]).args(scripts).arg(binary_path("ironclad")?);
    ensure!(command.env("IRONCLAD_LAB", dir.path()).status()?.success(), "the lab fails");

    Ok(())
}

/// A host that has joined the cluster. It is purged when dropped.
pub(crate) struct JoinedHost {
    host: NetnsHost,
    dir: tempfile::TempDir,
    /// Environment variables that skew its clock.
    clock: Vec<String>,
}

impl JoinedHost {
    /// Joins with the command printed by `ironclad token create`.
    pub(crate) fn new(name: &str, host: NetnsHost, command: &str) -> anyhow::Result<Self> {
        Self::with_clock_skew(name, host, command, 0)
    }

    /// Like `new`, with the clock `ahead_s` seconds ahead.
    fn with_clock_skew(
        name: &str,
        host: NetnsHost,
        command: &str,
        ahead_s: i32,
    ) -> anyhow::Result<Self> {
        let clock =
            if ahead_s == 0 { Vec::new() } else { disk_full::clock_skew_env(ahead_s).into() };
        let joined = Self { host, dir: tempfile::tempdir()?, clock };
        let args: Vec<&str> = command.split_whitespace().skip(1).collect();
        joined.ironclad(&[&args[..], &["--detach", "--node-name", name]].concat())?;

        Ok(joined)
    }

    fn ironclad(&self, args: &[&str]) -> anyhow::Result<String> {
        let dir = self.dir.path().display().to_string();
        let binary = binary_path("ironclad")?.display().to_string();
        let clock: Vec<&str> = self.clock.iter().map(String::as_str).collect();
        self.host.run("env", &[&clock[..], &[&binary], args, &["--data-dir", &dir]].concat())
    }

    /// Kills the node's process and its watchdog with SIGKILL.
    fn kill(&self) -> anyhow::Result<()> {
        host::kill_cluster(self.dir.path())
    }

    /// Returns the pods that respond to this host's requests to `address`.
    fn responding_pods(&self, address: &str) -> anyhow::Result<BTreeSet<String>> {
        let mut pods = BTreeSet::new();
        for _ in 0..REQUESTS {
            let page = self.host.run("curl", &["-sS", "--max-time", "3", address])?;
            let pod = page.lines().find_map(|line| line.strip_prefix("pod: "));
            pods.insert(pod.context("the response names no pod")?.to_owned());
        }

        Ok(pods)
    }
}

impl Drop for JoinedHost {
    fn drop(&mut self) {
        let log = std::fs::read_to_string(self.dir.path().join("ironclad.log"));
        if std::thread::panicking() || std::env::var_os("IRONCLAD_TEST_LOG").is_some() {
            eprintln!("{}", log.unwrap_or_default());
        }
        if let Err(error) = self.ironclad(&["down", "--purge", "--force", "--delete-volumes"]) {
            eprintln!("failed to purge the host: {error:#}");
        }
    }
}

/// Creates a token and returns the join command.
fn join_command(cluster: &Cluster) -> anyhow::Result<String> {
    cluster.run_cli(&["token", "create"])
}

/// Creates a host on a subnet shared with the first host.
fn add_host((port, network): (&str, &str)) -> anyhow::Result<NetnsHost> {
    let host = NetnsHost::new(port, &format!("{network}.2/24"))?;
    host::output("ip", &["addr", "add", &format!("{network}.1/24"), "dev", port])?;
    host.run("ip", &["route", "add", "default", "via", &format!("{network}.1")])?;
    Ok(host)
}

async fn wait_for_ready_nodes(watcher: &ClusterWatcher, nodes: &[&str]) -> anyhow::Result<()> {
    let is_node_ready = |watcher: &ClusterWatcher, node: &str| {
        watcher.get::<Node>("", node).is_some_and(|node| integration_tests::is_ready(&node))
    };
    let description = format!("{nodes:?} are ready");

    watcher
        .wait_for(&description, |watcher| {
            nodes.iter().all(|node| is_node_ready(watcher, node)).then_some(())
        })
        .await
}

/// Retries until the pods on all nodes have responded.
async fn wait_for_all_backends(
    description: &str,
    request: impl Fn() -> anyhow::Result<BTreeSet<String>>,
) -> anyhow::Result<()> {
    eventually_within(LAG_MAX, description, async || {
        let backends = request()?;
        ensure!(backends.len() == NODES.len(), "{backends:?}");
        Ok(())
    })
    .await
}

/// Three control plane hosts with clocks a minute apart survive the loss of the first, which holds
/// every leadership. With `MEMBERS=5` there are two more, and one of them is killed too and stays
/// down.
async fn control_plane_survives_leader_loss() -> anyhow::Result<()> {
    host::output("ip", &["link", "add", "switch", "type", "bridge"])?;
    host::output("ip", &["addr", "add", "10.77.0.1/24", "dev", "switch"])?;
    host::output("ip", &["link", "set", "switch", "up"])?;
    let add_bridged_host = |last_octet: usize| -> anyhow::Result<NetnsHost> {
        let port = format!("port{last_octet}");
        let host = NetnsHost::new(&port, &format!("10.77.0.{last_octet}/24"))?;
        host::output("ip", &["link", "set", &port, "master", "switch"])?;
        Ok(host)
    };
    let hosts = [2, 3, 4].map(add_bridged_host);
    let cluster = Cluster::with_node()?;
    cluster.up()?;
    let dir = cluster.dir().display().to_string();
    // Join two more control plane hosts, with clocks a minute ahead and a minute behind.
    let command = cluster.run_cli(&["token", "create", "--control-plane"])?;
    let [second, third, fourth] = hosts;
    let second = JoinedHost::with_clock_skew("n2", second?, &command, 60)?;
    let third = JoinedHost::with_clock_skew("n3", third?, &command, -60)?;
    check_store_rejects_admin(&dir)?;
    check_secrets_hide_token(&cluster.client()?, &command).await?;
    check_clock_skew(&cluster.watcher().await?).await?;
    // Join any extra members and a worker, and expose a Service backed by every node.
    let members = std::env::var("MEMBERS").map_or(Ok(3), |text| text.parse::<usize>())?;
    let extra_members = (4..=members)
        .map(|n| JoinedHost::new(&format!("n{n}"), add_bridged_host(n + 1)?, &command));
    let extra_members = extra_members.collect::<anyhow::Result<Vec<_>>>()?;
    let worker = JoinedHost::new("worker", fourth?, &join_command(&cluster)?)?;
    let watcher = cluster.watcher().await?;
    watcher.wait_for_ready_pods("web", members + 1).await?;
    let address = expose(&watcher, "web").await?;
    watcher.client.create(&config_map("before")).await?;
    drop(watcher);

    // Kill the leader under load. The store's tests bound the election, in ticks.
    let load = LoadGenerator::start(&address);
    extra_members.iter().take(extra_members.len() / 2).try_for_each(JoinedHost::kill)?;
    cluster.kill()?;
    let killed_at = Instant::now();
    let pki = third.dir.path().join("pki");
    let client = integration_tests::connect("https://10.77.0.3:6443", &pki)?;
    let mut attempt = 0;
    eventually("the others write", async || {
        attempt += 1;
        Ok(client.create(&config_map(&format!("after-{attempt}"))).await?)
    })
    .await?;
    println!("written again {} ms after the leader was killed", killed_at.elapsed().as_millis());
    client.get::<ConfigMap>("default", "before").await.context("an acknowledged write was lost")?;
    run_pod_on(&client, "worker").await.context("a worker that joined through the killed host")?;

    let status = cluster.run_cli(&["cluster", "status"])?;
    ensure!(status.contains("leader"), "commands on the killed host must fail over: {status}");

    // The killed host returns and catches up.
    cluster.up()?;
    let restarted_client = cluster.client()?;
    restarted_client.get::<ConfigMap>("default", &format!("after-{attempt}")).await?;
    println!("{} requests while the leader was lost, none failed", load.stop().await?);

    // Partition one member under load.
    let load = LoadGenerator::start(&address);
    partition(&restarted_client, &client).await?;
    load.report("a member and its backend are partitioned").await?;
    drop((worker, extra_members, second, third));
    Ok(())
}

/// Partitions the third host. The others keep writing, and it serves no stale reads afterwards.
async fn partition(first: &client::Client, third: &client::Client) -> anyhow::Result<()> {
    host::output("ip", &["link", "set", "port3", "nomaster"])?;
    let written = async || match tokio::time::timeout(
        Duration::from_secs(1),
        first.create(&config_map("apart")),
    )
    .await?
    {
        Err(error) if !error.is_already_exists() => Err(error.into()),
        _ => Ok(()),
    };
    eventually("the others write", written).await?;
    host::output("ip", &["link", "set", "port3", "master", "switch"])?;

    let read = async || match third.get::<ConfigMap>("default", "apart").await {
        Err(error) if !error.is_not_found() => Err(error.into()),
        response => Ok(response),
    };
    eventually("the third host responds again", read).await?.context("stale read")?;

    Ok(())
}

/// The store has its own CA, so even the admin certificate is rejected.
fn check_store_rejects_admin(dir: &str) -> anyhow::Result<()> {
    let request = |name: &str, port: u16| {
        let [cert, key] = ["crt", "key"].map(|end| format!("{dir}/pki/{name}.{end}"));
        let url = format!("https://10.77.0.1:{port}/health");
        host::output("curl", &["-sSkm5", "--noproxy", "*", "--cert", &cert, "--key", &key, &url])
    };
    request("store/member", 2379)?;

    ensure!(
        request("admin", 2379).is_err() && request("admin", 2380).is_err(),
        "the store accepted the admin certificate"
    );

    Ok(())
}

/// Checks that no Secret reveals the join token in `command` or a private key.
async fn check_secrets_hide_token(client: &client::Client, command: &str) -> anyhow::Result<()> {
    let token =
        command.split(' ').skip_while(|word| *word != "--token").nth(1).context("no token")?;
    let (secrets, _) = client.list::<Secret>(&client::client::Scope::default()).await?;

    for (name, bytes) in secrets.iter().flat_map(|secret| secret.data.iter().flatten()) {
        let text = String::from_utf8_lossy(&bytes.0);
        let mut hidden = token.split('.').skip(1).chain(["PRIVATE KEY"]);
        ensure!(!hidden.any(|part| text.contains(part)), "Secret key {name} leaks a credential");
    }

    Ok(())
}

/// Nodes with skewed clocks are ready and run pods.
async fn check_clock_skew(watcher: &ClusterWatcher) -> anyhow::Result<()> {
    watcher
        .create::<DaemonSet>(crate::controllers::daemonset_statefulset::workload(
            "web",
            &Value::Null,
        ))
        .await?;

    let pods = watcher.wait_for_ready_pods("web", 3).await?;
    let began = |pod: &Value| pod["status"]["startTime"].as_str()?.parse::<jiff::Timestamp>().ok();
    let began = || pods.iter().filter_map(began).map(jiff::Timestamp::as_second);

    ensure!(
        began().max() > began().min().map(|s| s + 100),
        "the clocks agree: is libfaketime there?"
    );

    for pod in &pods {
        watcher
            .client
            .delete::<Pod>("default", name(pod), client::client::DeleteOptions::default())
            .await?;
    }

    crate::controllers::daemonset_statefulset::wait_for_replacements(watcher, "web", 3, &pods)
        .await?;
    wait_for_ready_nodes(watcher, &["n1", "n2", "n3"]).await
}

pub(crate) fn config_map(name: &str) -> ConfigMap {
    let map = json!({"metadata": {"namespace": "default", "name": name}});
    serde_json::from_value(map).expect("a ConfigMap")
}

/// The node's metrics endpoint requires a token that RBAC authorizes.
async fn check_node_metrics_auth(watcher: &ClusterWatcher, host: &NetnsHost) -> anyhow::Result<()> {
    let address = format!("https://{}.2:10250/metrics/cadvisor", NEAR.1);
    let request =
        |args: &[&str]| host.run("curl", &[&["-sSk", "--max-time", "5", &address], args].concat());
    // A request without a token is unauthenticated.
    let output = request(&[])?;
    ensure!(output == "Unauthorized", "{output}");

    // The gRPC API, which has logs and exec, needs a certificate.
    let logs = format!("https://{}.2:10250/ironclad.api.v1.Node/Logs", NEAR.1);
    let grpc = "content-type: application/grpc";
    let output = host.run("curl", &["-sSki", "--max-time", "5", "-XPOST", "-H", grpc, &logs])?;
    ensure!(output.contains("grpc-status: 7"), "{output}");

    // A ServiceAccount token is forbidden until it is bound to a role.
    let body =
        json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest", "spec": {}});
    let kind = Kind::of::<ServiceAccount>();
    let account = Key::new("default", "default");
    let reply =
        watcher.client.post_raw(&kind, &account, Subresource::Token, body.to_string().into());
    let reply: Value = serde_json::from_slice(&reply.await?.json)?;
    let token = reply["status"]["token"].as_str().context("no token")?;
    let args = ["-H", &format!("Authorization: Bearer {token}")];
    let output = request(&args)?;
    let want = "Forbidden (user=system:serviceaccount:default:default, verb=get, resource=nodes, subresource(s)=[metrics])";

    ensure!(output == want, "{output}");
    watcher.create::<ClusterRoleBinding>(json!({
        "metadata": {"name": "measures"},
        "subjects": [{"kind": "ServiceAccount", "namespace": "default", "name": "default"}],
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "system:kubelet-api-admin"},
    }))
    .await?;

    let page = request(&args)?;
    let has = |name: &str, label: &str| {
        page.lines().any(|line| line.starts_with(name) && line.contains(label))
    };
    ensure!(has("container_memory_working_set_bytes{", "container=\"web\""), "{page}");
    ensure!(has("container_network_receive_bytes_total{", "interface=\"eth0\""), "{page}");

    Ok(())
}

/// A worker's credentials manage its own images and nothing else.
fn check_node_image_access(near: &JoinedHost, cluster: &Cluster) -> anyhow::Result<()> {
    let images = near.ironclad(&["image", "ls", "ironclad/demo"])?;
    ensure!(images.contains("docker.io/ironclad/demo   0.1.0"), "{images}");

    let archive = near.dir.path().join("mine.tar");
    let demo = &node_agent::images::builtin::DEMO.binary()?;
    node_agent::images::import::pack("mine:1", demo, "demo")?
        .write(std::fs::File::create(&archive)?)?;

    let loaded = near.ironclad(&["image", "load", &archive.display().to_string()])?;
    ensure!(loaded == "docker.io/library/mine:1 loaded into node near\n", "{loaded}");

    let cluster_images = cluster.run_cli(&["image", "ls", "mine"])?;
    ensure!(cluster_images.trim_end().ends_with(" near"), "{cluster_images}");

    let rejected = near.ironclad(&["get", "nodes"]).err().context("a worker has admin access")?;
    ensure!(
        format!("{rejected:#}").contains("Run this command on a control-plane host"),
        "{rejected:#}"
    );

    Ok(())
}

async fn hosts_join() -> anyhow::Result<()> {
    let near = add_host(NEAR)?;
    let far = add_host(FAR)?;
    let cluster = Cluster::with_node()?
        .with_args(&["--load-balancer-pools", &format!("{LOAD_BALANCER_IP}/32")]);
    cluster.up()?;
    let watcher = cluster.watcher().await?;
    // Join both hosts with one token.
    let command = join_command(&cluster)?;
    let near = JoinedHost::new("near", near, &command)?;
    let far = JoinedHost::new("far", far, &command)?;
    wait_for_ready_nodes(&watcher, &NODES).await?;

    // Run one pod per node behind a LoadBalancer Service.
    let labels = json!({"app": "web"});
    watcher.create::<DaemonSet>(json!({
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
    watcher
        .create::<Service>(json!({
            "metadata": {"name": "web", "namespace": "default"},
            "spec": {"type": "LoadBalancer", "selector": labels, "ports": ports},
        }))
        .await?;
    let pods = watcher.wait_for_ready_pods("web", NODES.len()).await?;
    let service =
        watcher.wait_for("the Service", |watcher| watcher.get::<Service>("default", "web")).await?;
    // Every backend is reachable through the cluster IP and the load balancer address.
    let address = service["spec"]["clusterIP"].as_str().context("no cluster IP")?.to_owned();
    for host in [&near, &far] {
        wait_for_all_backends("from a joined machine", || {
            host.responding_pods(&format!("http://{address}/"))
        })
        .await?;
    }
    wait_for_all_backends("by the pool's address", || {
        near.responding_pods(&format!("http://{LOAD_BALANCER_IP}/"))
    })
    .await?;
    check_udp_reply_source(&pods, &near.host)
        .context("UDP from a pod to a node behind a tunnel")?;

    // `near` routes directly to the first host and through VXLAN to `far`.
    let routes = near.host.run("ip", &["route"])?;
    let pods_of_first =
        routes.lines().any(|r| r.starts_with("10.244") && r.contains("via 10.78.0.1 "));
    ensure!(pods_of_first && routes.contains("dev ironclad.vxlan"), "{routes}");

    // The API server reaches the node agents and verifies their serving certificates.
    for pod in &pods {
        let output = cluster.run_cli(&["logs", name(pod)])?;
        ensure!(output.contains("listening"), "{}: {output}", name(pod));
    }

    check_node_metrics_auth(&watcher, &near.host).await.context("pages of a node")?;

    check_node_image_access(&near, &cluster)?;

    // A killed node restarts without disturbing its pods or their clients.
    let load = LoadGenerator::start(&format!("{address}:80"));
    restart_with_expiring_certificate(&cluster, &far).await?;
    println!("{} requests while a node was killed, none failed", load.stop().await?);
    wait_for_all_backends("after a kill", || far.responding_pods(&format!("http://{address}/")))
        .await?;
    let after = watcher.wait_for_ready_pods("web", NODES.len()).await?;
    let container_ids = |pods: &[serde_json::Value]| -> Vec<String> {
        let id = |pod| integration_tests::container_status(pod, "web")["containerID"].to_string();
        pods.iter().map(id).collect()
    };
    ensure!(container_ids(&pods) == container_ids(&after), "containers were started again");

    // A wrong CA hash prevents joining.
    let command_with_wrong_hash = command.replace("sha256:", "sha256:0");
    let rejected = JoinedHost::new("stranger", add_host(STRANGER)?, &command_with_wrong_hash);
    ensure!(rejected.is_err_and(|e| format!("{e:#}").contains("does not match --ca-hash")));
    cluster.check_log(&[])?;
    check_node_removal(&watcher, &cluster).await?;
    crate::cluster::install::check_installed_worker(&command).context("an installed worker")?;
    drop((near, far));
    Ok(())
}

/// A pod on `far` sends UDP to a wildcard listener on `near`. The reply must come from the address
/// it was sent to.
fn check_udp_reply_source(pods: &[Value], near: &NetnsHost) -> anyhow::Result<()> {
    let pod = pods.iter().find(|pod| pod["spec"]["nodeName"] == "far").context("no pod")?;
    let id =
        integration_tests::container_status(pod, "web")["containerID"].as_str().map(str::to_owned);
    let groups = host::cgroups(&[id.context("no container")?.replace("containerd://", "")]);
    let pid = std::fs::read_to_string(groups.first().context("no cgroup")?.join("cgroup.procs"))?;
    let open = || std::net::UdpSocket::bind("0.0.0.0:0");
    let client = run_in_netns(&format!("/proc/{}/ns/net", pid.trim()), open)??;
    let server = run_in_netns(near.namespace().trim_start_matches("--net="), open)??;

    [&client, &server].into_iter().try_for_each(|stream| stream.set_read_timeout(Some(LAG_MAX)))?;
    client.connect((format!("{}.2", NEAR.1), server.local_addr()?.port()))?;
    client.send(b"?")?;
    server.send_to(b"!", server.recv_from(&mut [0]).context("no request received")?.1)?;

    client.recv(&mut [0]).map(drop).context("no response")
}

/// Kills a node and restarts it with a certificate that is about to expire.
async fn restart_with_expiring_certificate(
    cluster: &Cluster,
    far: &JoinedHost,
) -> anyhow::Result<()> {
    far.kill()?;
    let pki = far.dir.path().join("pki");
    disk_full::backdate(&cluster.dir().join("pki"), &pki, "node", 364)?;

    far.ironclad(&["join", "--detach"])?;
    disk_full::wait_for_renewal(&pki.join("node.crt")).await
}

/// Starts the pod `alone` on a node.
async fn run_pod_on(client: &client::Client, node: &str) -> anyhow::Result<()> {
    let spec = json!({"nodeName": node, "terminationGracePeriodSeconds": 1, "containers": [{"name": "c"}]});
    client.create::<Pod>(&serde_json::from_value(crate::node::pods::pod("alone", spec))?).await?;
    eventually("ready", async || {
        let pod = json!(client.get::<Pod>("default", "alone").await?);
        ensure!(integration_tests::is_ready(&pod), "{}", pod["status"]);
        Ok(())
    })
    .await
}

/// Drains and removes a node.
async fn check_node_removal(watcher: &ClusterWatcher, cluster: &Cluster) -> anyhow::Result<()> {
    let ironclad = |args: &[&str]| cluster.run_cli(args);
    run_pod_on(&watcher.client, "far").await?;
    ensure!(
        ironclad(&["node", "drain", "far"]).is_err(),
        "drain evicted an unmanaged pod without --force"
    );

    ironclad(&["node", "remove", "--force", "far"])?;
    ensure!(
        watcher
            .client
            .get::<Pod>("default", "alone")
            .await
            .is_err_and(|error| error.is_not_found())
    );

    ensure!(!ironclad(&["get", "nodes"])?.contains("far"), "the removed node registered again");
    let status = ironclad(&["cluster", "status"])?;
    ensure!(status.contains("leader") && !status.contains(" 3 nodes"), "{status}");
    ensure!(status.contains(env!("CARGO_PKG_VERSION")), "{status}");

    Ok(())
}
