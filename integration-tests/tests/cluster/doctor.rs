//! Preflight checks, `doctor`, readiness, `status`, and stopping all containers.

use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use integration_tests::host::Trial;
use integration_tests::netns::NetnsHost;
use integration_tests::{Cluster, binary_path, expect_error, host};
use testkit::wait::eventually_blocking;

const PODS: &str = "
apiVersion: v1
kind: Pod
metadata: {name: web}
spec: {containers: [{name: web, image: 'ironclad/demo:0.1.0'}]}
---
apiVersion: v1
kind: Pod
metadata: {name: once}
spec:
  restartPolicy: Never
  containers: [{name: once, image: 'ironclad/demo:0.1.0', args: [echo, finished]}]
";

pub(crate) fn trials() -> Vec<Trial> {
    host::trials(vec![
        ("root_node_preflight_fails_fast_and_creates_nothing", preflight_fails_fast),
        ("root_node_preflight_needs_root_only_for_a_node", root_is_needed_only_for_a_node),
        ("root_node_preflight_keeps_cidrs_off_host_networks", cidrs_avoid_host_networks),
        ("root_node_readiness_waits_for_a_pod_sandbox", readiness_waits_for_a_sandbox),
        ("root_node_readiness_does_not_wait_for_an_external_cni", external_cni_is_not_awaited),
        ("root_node_status_reports_failures", status_reports_failures),
        ("root_node_status_notices_frozen_children", frozen_children_are_not_healthy),
        ("root_node_down_stops_containers_and_keeps_data", down_stops_containers),
        ("root_node_support_bundle_has_no_secrets", bundle_has_no_secrets),
    ])
}

/// Runs `ironclad` through `wrapper`, such as `env PATH=…`, and returns its standard output.
fn run(wrapper: &str, line: &str, dir: &Path) -> anyhow::Result<String> {
    let binary = binary_path("ironclad")?;
    let line = format!("{wrapper} {} {line} --data-dir {}", binary.display(), dir.display());
    host::output("env", &line.split_whitespace().collect::<Vec<_>>())
}

fn preflight_fails_fast() -> anyhow::Result<()> {
    let scratch = tempfile::tempdir()?;
    let dir = scratch.path().join("data");
    let long_dir = scratch.path().join("d".repeat(70));
    let join = "join --server 192.0.2.1 --token a.b --ca-hash sha256:00";
    let _port = TcpListener::bind("0.0.0.0:7443")?;

    for (wrapper, line, dir, expected) in [
        ("PATH=/nowhere", "up", &dir, "Fix: Install containerd"),
        ("PATH=/nowhere", join, &dir, "Fix: Install runc"),
        ("", "up --set node-agent.cni_bin_dir=/nowhere", &dir, "cni_bin_dir=/usr/lib/cni"),
        ("", "up --containerd-address /nowhere", &dir, "cannot connect to /nowhere"),
        ("", "up --no-node --api-listen 0.0.0.0:7443", &dir, ") uses the port"),
        ("", "up", &long_dir, "Choose a --data-dir of at most"),
        ("setpriv --bounding-set -net_admin", "up", &dir, "lacks CAP_NET_ADMIN"),
    ] {
        let start = Instant::now();
        expect_error(run(wrapper, &format!("{line} --detach"), dir), expected)?;
        ensure!(start.elapsed() < Duration::from_secs(2), "{line}: {:?}", start.elapsed());
        ensure!(!dir.exists(), "{line} created the data directory");
    }

    expect_error(run("PATH=/nowhere", "doctor", &dir), "2 checks failed")?;
    run("PATH=/nowhere", "doctor --no-node", &dir).map(drop)
}

fn root_is_needed_only_for_a_node() -> anyhow::Result<()> {
    let cluster = Cluster::new()?;
    std::fs::set_permissions(cluster.dir(), std::fs::Permissions::from_mode(0o777))?;
    let as_nobody = "setpriv --reuid 65534 --regid 65534 --clear-groups";

    expect_error(run(as_nobody, "up --detach", cluster.dir()), "running a node requires root")?;
    run(as_nobody, "up --detach --no-node", cluster.dir())?;
    run(as_nobody, "status", cluster.dir())?;

    let as_other = as_nobody.replace("65534", "65533");
    for line in ["get pods", "status", "down"] {
        expect_error(run(&as_other, line, cluster.dir()), "Run this command with sudo")?;
    }
    Ok(())
}

fn cidrs_avoid_host_networks() -> anyhow::Result<()> {
    host::add_uplink("10.96.0.77", "10.96.0.1")?;
    host::output("ip", &["route", "add", "10.244.8.0/24", "via", "10.96.0.1"])?;
    let cluster = Cluster::with_node()?;

    expect_error(
        cluster.run_cli(&["up", "--detach", "--service-cidr", "10.96.0.0/16"]),
        "the Service CIDR 10.96.0.0/16 overlaps",
    )?;

    // The second start must not mistake the cluster's own routes for the host's.
    for _ in 0..2 {
        cluster.up()?;
        let report = cluster.run_cli(&["doctor"])?;
        let expected = "10.245.0.0/16 (pods) and 10.97.0.0/16 (Services) are free";
        ensure!(report.contains(expected), "{report}");
        cluster.run_cli(&["down"])?;
    }

    // A joining host cannot choose, so it must stay out.
    let worker = NetnsHost::new("port", "10.97.3.2/24")?;
    worker.run("ip", &["addr", "add", "192.0.2.2/24", "dev", "eth0"])?;
    worker.run("ip", &["route", "add", "default", "via", "192.0.2.1", "src", "192.0.2.2"])?;
    host::output("ip", &["addr", "add", "192.0.2.1/24", "dev", "port"])?;
    host::output("ip", &["route", "del", "default"])?;
    cluster.run_cli(&["up", "--detach", "--node-ip", "192.0.2.1"])?;

    let command = cluster.run_cli(&["token", "create"])?.replacen("ironclad", "", 1);
    let dir = cluster.dir().join("worker");
    let joined =
        run(&format!("nsenter {}", worker.namespace()), &format!("{command} --detach"), &dir);
    expect_error(joined, "10.97.3.0/24")?;
    ensure!(!dir.exists(), "the failed join created the data directory");

    // Without the overlap it joins, and `status` works on the worker.
    worker.run("ip", &["addr", "del", "10.97.3.2/24", "dev", "eth0"])?;
    let on_worker = |line: &str| run(&format!("nsenter {}", worker.namespace()), line, &dir);
    let status =
        on_worker(&format!("{command} --detach --node-name n2")).and_then(|_| on_worker("status"));
    on_worker("down --purge")?;
    ensure!(status?.contains("n2 is Ready"));
    Ok(())
}

/// Polls `status` until it reports `component` in `state`.
fn wait_for_status(cluster: &Cluster, component: &str, state: &str) -> anyhow::Result<String> {
    let description = format!("{component} is {state}");
    let (row, output) = eventually_blocking(Duration::from_secs(60), &description, || {
        let mut command = std::process::Command::new(binary_path("ironclad")?);
        let output = command.args(["status", "--data-dir"]).arg(cluster.dir()).output()?;
        let text = String::from_utf8(output.stdout.clone())?;

        let row = text.lines().find_map(|line| line.strip_prefix(component));
        let row = row.filter(|row| row.trim_start().starts_with(state));
        Ok((row.with_context(|| text.clone())?.to_owned(), output))
    })?;

    ensure!(state == "ok" || !output.status.success(), "status succeeded: {output:?}");
    Ok(row)
}

fn readiness_waits_for_a_sandbox() -> anyhow::Result<()> {
    let plugins = tempfile::tempdir()?;
    let link = |name: &str| {
        std::os::unix::fs::symlink(Path::new("/usr/lib/cni").join(name), plugins.path().join(name))
    };
    ["loopback", "host-local"].into_iter().try_for_each(link)?;

    // This plugin fails to add a pod until the file `fixed` exists.
    let ptp = plugins.path().join("ptp");
    let script = "#!/bin/sh\n[ $CNI_COMMAND != ADD -o -e ${0%/*}/fixed ] && exec /usr/lib/cni/ptp\n\
                  echo '{\"code\": 11, \"msg\": \"broken plugin\"}'; exit 1\n";
    std::fs::write(&ptp, script)?;
    std::fs::set_permissions(&ptp, std::fs::Permissions::from_mode(0o755))?;

    let setting = format!("node-agent.cni_bin_dir={}", plugins.path().display());
    let cluster = Cluster::with_node()?.with_args(&["--set", &setting]);
    std::thread::scope(|scope| {
        let up = scope.spawn(|| cluster.up());
        let row = wait_for_status(&cluster, "pod sandbox", "failed")?;
        ensure!(row.contains("broken plugin") && !up.is_finished(), "{row}");

        std::fs::write(plugins.path().join("fixed"), "")?;
        up.join().ok().context("up panicked")?
    })
}

fn external_cni_is_not_awaited() -> anyhow::Result<()> {
    let empty = tempfile::tempdir()?;
    let conf_dir = format!("node-agent.cni_conf_dir={}", empty.path().display());
    let cluster = Cluster::with_node()?;

    let output = cluster.run_cli(&[
        "up",
        "--detach",
        "--set",
        "node-agent.cni=external",
        "--set",
        &conf_dir,
    ])?;

    ensure!(output.contains("until you install a CNI plugin"), "{output}");
    Ok(())
}

fn status_reports_failures() -> anyhow::Result<()> {
    let cluster = Cluster::with_node()?.with_args(&["--disable", "ingress"]);
    cluster.up()?;
    let report = cluster.run_cli(&["status"])?;
    for name in ["store", "API server", "scheduler", "controller-manager", "node agent", "DNS"] {
        ensure!(report.contains(&format!("\n{name} ")), "{name} is missing:\n{report}");
    }
    ensure!(report.lines().any(|line| line.starts_with("ingress") && line.contains("disabled")));

    let manifest = cluster.dir().join("manifests/broken.yaml");
    std::fs::create_dir_all(cluster.dir().join("manifests"))?;
    std::fs::write(manifest, "kind: [")?;
    ensure!(wait_for_status(&cluster, "manifests", "degraded")?.contains("broken.yaml"));

    // The daemons keep running, so only a real request notices that their traffic is dropped.
    let rules = "add table ip t; add chain ip t c { type filter hook output priority -400; }; \
                 add rule ip t c ip daddr 10.96.0.0/16 drop";
    host::output("nft", &[rules])?;
    wait_for_status(&cluster, "DNS", "failed")?;
    wait_for_status(&cluster, "proxy", "failed")?;

    cluster.run_cli(&["down"])?;
    expect_error(cluster.run_cli(&["status"]), "is stopped. Start it with 'ironclad up")
}

/// In one process, only DNS and the Ingress controller can freeze by themselves.
fn frozen_children_are_not_healthy() -> anyhow::Result<()> {
    let cluster = Cluster::with_node()?;
    cluster.up()?;
    let wait_for_host = |summary: &str| {
        eventually_blocking(Duration::from_secs(60), summary, || {
            let table = cluster.run_cli(&["get", "hosts"])?;
            ensure!(table.contains(summary), "{table}");
            Ok(())
        })
    };
    wait_for_host("9/9")?;

    let children = format!("^ironclad-(dns|ingress) --plan {}", cluster.dir().display());
    host::output("pkill", &["-STOP", "--full", &children])?;
    let noticed = wait_for_host("7/9 (not dns, ingress)")
        .and_then(|()| wait_for_status(&cluster, "ingress", "failed"));
    host::output("pkill", &["-CONT", "--full", &children])?;
    noticed?;

    wait_for_host("9/9")
}

fn down_stops_containers() -> anyhow::Result<()> {
    let cluster = Cluster::with_node()?;
    let network = || {
        Ok::<_, anyhow::Error>(
            host::output("nft", &["list", "tables"])? + &host::output("ip", &["route"])?,
        )
    };
    let network_before = network()?;
    cluster.up()?;

    let manifest = cluster.dir().join("pods.yaml");
    std::fs::write(&manifest, PODS)?;
    cluster.run_cli(&["apply", "-f", &manifest.to_string_lossy()])?;
    cluster.run_cli(&["wait", "--for=condition=Ready", "pod/web"])?;
    cluster.run_cli(&["wait", "--for=jsonpath={.status.phase}=Succeeded", "pod/once"])?;
    let id = ["get", "pod", "web", "-o", "jsonpath={.status.containerStatuses[0].containerID}"];
    let id = cluster.run_cli(&id)?;
    host::container_processes(&id)?;
    let uid = cluster.run_cli(&["get", "pod", "web", "-o", "jsonpath={.metadata.uid}"])?;
    let pod_cgroups = || host::cgroups(&[uid.trim().to_owned()]);
    ensure!(!pod_cgroups().is_empty(), "the pod has no cgroup");

    cluster.run_cli(&["down", "--stop-containers"])?;

    ensure!(host::container_processes(&id).is_err(), "the container is still running");
    ensure!(pod_cgroups().is_empty(), "{:?}", pod_cgroups());
    let mut leftovers = host::host_footprint(cluster.dir())?;
    leftovers.retain(|entry| entry.starts_with("mount") || entry.contains("containerd"));
    ensure!(leftovers.is_empty() && network()? == network_before, "{leftovers:#?}\n{}", network()?);

    cluster.up()?;
    let restarted = "--for=jsonpath={.status.containerStatuses[0].restartCount}=1";
    cluster.run_cli(&["wait", restarted, "pod/web"])?;
    ensure!(cluster.run_cli(&["logs", "once"])? == "finished\n");
    Ok(())
}

fn bundle_has_no_secrets() -> anyhow::Result<()> {
    let cluster = Cluster::with_node()?;
    cluster.up()?;
    let dir = cluster.dir();
    let token = cluster.run_cli(&["token", "create", "--quiet"])?;
    let key = std::fs::read_to_string(dir.join("pki/ca.key"))?;

    // Plant secrets in a pod, in valid and invalid configuration files, and in the log.
    let pod = PODS.replace("args: [echo, finished]", "env: [{name: A, value: SECRET-env}]");
    std::fs::write(dir.join("pods.yaml"), pod)?;
    cluster.run_cli(&["apply", "-f", &dir.join("pods.yaml").to_string_lossy()])?;

    let settings = "# SECRET-comment\nhttp_proxy = 'http://ann:SECRET-proxy@proxy.example:3128'\n\
                    [registries.'a.example']\npassword = 'SECRET-registry'\npasword = 'SECRET-typo'\n";
    std::fs::write(dir.join("extra.toml"), settings)?;
    std::fs::write(dir.join("ironclad.toml"), "[node-agent]\npassword = SECRET-invalid\n")?;
    let log = format!("{}\n{key}{token}SECRET-registry SECRET-variable\n", cluster.log()?);
    std::fs::write(dir.join("ironclad.log"), log)?;

    let archive = dir.join("bundle.tar.gz").display().to_string();
    let proxy = "HTTPS_PROXY=http://bob:SECRET-variable@proxy.example";
    run(proxy, &format!("doctor --bundle {archive}"), dir)?;
    let contents = host::output("tar", &["-xzOf", &archive])?;

    // The configuration is invalid, so only its keys are kept.
    for expected in ["cluster started", "default/once", "pasword = ", "table ip ironclad"] {
        ensure!(contents.contains(expected), "the bundle lacks {expected:?}");
    }

    let mut secrets = vec!["SECRET-".to_owned(), "PRIVATE KEY".to_owned()];
    secrets.extend(token.trim().split('.').skip(1).map(str::to_owned));
    secrets.extend(key.lines().map(str::to_owned).filter(|line| line.len() > 20));
    let kubeconfig = std::fs::read_to_string(dir.join("admin.kubeconfig"))?;
    secrets.extend(kubeconfig.split('"').map(str::to_owned).filter(|field| field.len() > 100));

    for secret in secrets {
        let line = contents.lines().find(|line| line.contains(&secret));
        ensure!(line.is_none(), "the bundle has a secret: {line:?}");
    }
    Ok(())
}
