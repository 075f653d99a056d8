//! `ironclad.toml`, saved flags and `config show`, and what they change in a running cluster.

use std::os::unix::net::UnixDatagram;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use auth::cert_dir::CertDir;
use auth::pki::{Subject, has_host};
use integration_tests::etcd::{self, ChildGuard};
use integration_tests::host::Trial;
use integration_tests::{Cluster, binary_path, expect_error, host};
use k8s_openapi::api::core::v1::{Namespace, Service};
use serde_json::json;
use testkit::wait::{eventually, eventually_blocking};

use crate::chaos::disk_full::clock_skew_env;

pub(crate) fn trials() -> Vec<Trial> {
    let faketime_dir = format!("/usr/lib/{}-linux-gnu/faketime", std::env::consts::ARCH);
    let has_faketime = std::path::Path::new(&faketime_dir).exists();

    vec![
        host::trial("settings_apply_and_flags_persist", || {
            host::block_on(apply_and_flags_persist())
        }),
        host::trial("settings_errors_stop_up_before_it_writes", errors_stop_up),
        host::trial("settings_restarts_take_turns_and_survive_mistakes", restarts),
        host::trial("reload_is_not_reported_to_systemd_as_a_stop", reload_under_systemd),
        host::trial("cluster_config_changes_apply_or_are_reverted", cluster_config_changes)
            .requires("kubectl", host::missing_kubectl().is_none()),
        host::trial("cluster_config_takes_over_the_settings_of_0_2_0", settings_of_0_2_0),
        host::trial("settings_reach_an_etcd_over_tls", || host::block_on(etcd_over_tls()))
            .requires("etcd", etcd::is_installed()),
        host::trial("wrong_clock_at_first_start_is_repaired", || host::block_on(wrong_clock()))
            .requires("libfaketime", has_faketime),
    ]
}

async fn apply_and_flags_persist() -> anyhow::Result<()> {
    let cluster = Cluster::new()?.with_args(&["--tls-san", "k8s.example.com,203.0.113.7"]);
    let file = "[cluster]\ncluster_domain = \"corp.internal\"\n[apiserver]\nnode_ports = \"80-90\"";
    std::fs::write(cluster.dir().join("ironclad.toml"), file)?;
    cluster.up()?;
    let again = cluster.run_cli(&["up", "--detach", "--set", "log.filter=warn"]);
    expect_error(again, "with other flags")?;

    // Without its saved flags, this start would run a node and listen on another port.
    cluster.run_cli(&["down"])?;
    let output = cluster.run_cli(&["up", "--detach"])?;
    ensure!(output.contains("cluster.mode=\"no-node\""), "{output}");

    let service: Service = serde_json::from_value(json!({
        "metadata": {"namespace": "default", "name": "low"},
        "spec": {"type": "NodePort", "ports": [{"port": 80, "nodePort": 85}]},
    }))?;
    cluster.client()?.create(&service).await.context("apiserver.node_ports was ignored")?;

    let certificate = std::fs::read_to_string(cluster.dir().join("pki/apiserver.crt"))?;
    for name in ["k8s.example.com", "203.0.113.7", "kubernetes.default.svc.corp.internal"] {
        ensure!(has_host(&certificate, name), "the API server's certificate lacks {name}");
    }

    let shown = cluster.run_cli(&["config", "show"])?;
    for (key, source) in [
        ("apiserver.node_ports ", "ironclad.toml:4"),
        ("cluster.tls_san ", "saved flag --tls-san"),
        ("node-agent.pods_max ", "default"),
    ] {
        ensure!(
            shown.lines().any(|line| line.starts_with(key) && line.contains(source)),
            "{shown}"
        );
    }

    Ok(())
}

fn errors_stop_up() -> anyhow::Result<()> {
    let cluster = Cluster::new()?;
    let file = cluster.dir().join("ironclad.toml");
    std::fs::write(&file, "[scheduler]\n\nprofile = \"x\"")?;

    let expected =
        "ironclad.toml:3: unknown key scheduler.profile. Did you mean scheduler.profiles?";
    expect_error(cluster.up(), expected)?;

    std::fs::remove_file(file)?;
    ensure!(cluster.dir().read_dir()?.next().is_none(), "the failed start wrote files");
    Ok(())
}

fn restarts() -> anyhow::Result<()> {
    let cluster = Cluster::new()?;
    cluster.up()?;

    let settings = ["node-agent.pods_max=51", "proxy.ping_nodes=false"];
    std::thread::scope(|scope| {
        let restart = |setting| cluster.run_cli(&["restart", "--set", setting]);
        let threads = settings.map(|setting| scope.spawn(move || restart(setting)));
        threads.into_iter().try_for_each(|thread| thread.join().expect("no panic").map(drop))
    })?;
    let shown = cluster.run_cli(&["config", "show", "--changed"])?;
    ensure!(shown.contains("pods_max") && shown.contains("ping_nodes"), "{shown}");

    let taken = std::net::TcpListener::bind("127.0.0.1:0")?;
    let address = taken.local_addr()?.to_string();
    expect_error(cluster.run_cli(&["restart", "--api-listen", &address]), "nothing was changed")?;

    // An edit that was rejected does not keep the watchdog from restarting the process.
    std::fs::write(cluster.dir().join("ironclad.toml"), "bogus = 1")?;
    expect_error(cluster.run_cli(&["restart"]), "bogus")?;
    let pid = std::fs::read_to_string(cluster.dir().join("ironclad.pid"))?;
    host::output("kill", &["-9", pid.trim()])?;

    eventually_blocking(Duration::from_secs(60), "the API server is back", || {
        ensure!(cluster.log()?.contains("the settings that last worked"), "not restarted");
        cluster.run_cli(&["get", "namespace", "default"])
    })?;
    Ok(std::fs::remove_file(cluster.dir().join("ironclad.toml"))?)
}

fn reload_under_systemd() -> anyhow::Result<()> {
    let cluster = Cluster::new()?;
    let socket_dir = tempfile::tempdir()?;
    let socket = socket_dir.path().join("notify");
    let systemd = UnixDatagram::bind(&socket)?;
    systemd.set_read_timeout(Some(Duration::from_secs(60)))?;

    let expect = |states: &[&str]| {
        for state in states {
            let mut buffer = [0; 64];
            let length = systemd.recv(&mut buffer).with_context(|| format!("no {state}"))?;
            let received = String::from_utf8_lossy(&buffer[..length]);
            ensure!(received.trim() == *state, "expected {state}, but got {received}");
        }
        Ok(())
    };

    // The process inherits a child, as after the reload of a node.
    let mut up = Command::new("sh");
    up.args(["-c", r#"sleep 1 & exec "$0" "$@""#]).arg(binary_path("ironclad")?);
    up.args(["up", "--no-node", "--api-listen", &cluster.address(), "--data-dir"])
        .arg(cluster.dir());
    up.args(["--set", "health.shutdown_delay_s=5"]);
    let mut process = ChildGuard(up.env("NOTIFY_SOCKET", &socket).spawn()?);
    let pid = process.0.id().to_string();
    expect(&["WATCHDOG=1", "READY=1"])?;

    host::output("kill", &["-USR1", &pid])?;
    expect(&["WATCHDOG=1", "READY=1"])?;

    wait_until("the inherited child is reaped", || {
        ensure!(host::output("pgrep", &["--parent", &pid, "sleep"]).is_err(), "it is a zombie");
        Ok(())
    })?;

    // A stop overrides a reload that is still draining.
    host::output("kill", &["-USR1", &pid])?;
    host::output("kill", &["-TERM", &pid])?;
    expect(&["STOPPING=1"])?;
    ensure!(process.0.wait()?.success(), "the process failed");

    // A start that fails after a reload is left to systemd.
    let _taken = std::net::TcpListener::bind(cluster.address())?;
    let mut process = ChildGuard(up.env("IRONCLAD_WAITED_S", "0").spawn()?);
    let status = eventually_blocking(Duration::from_secs(60), "the process exits", || {
        process.0.try_wait()?.context("it is running")
    })?;
    ensure!(!status.success(), "the start succeeded");
    Ok(())
}

/// Returns the row of `key` in `ironclad config show`, with single spaces.
fn shown(cluster: &Cluster, key: &str) -> anyhow::Result<String> {
    let output = cluster.run_cli(&["config", "show", key])?;
    let row = output.lines().find(|line| line.starts_with(key)).context("no such row")?;
    Ok(row.split_whitespace().skip(1).collect::<Vec<_>>().join(" "))
}

fn wait_until(what: &str, check: impl Fn() -> anyhow::Result<()>) -> anyhow::Result<()> {
    host::block_on(eventually(what, async || check()))
}

fn cluster_config_changes() -> anyhow::Result<()> {
    let cluster = Cluster::new()?;
    std::fs::write(cluster.dir().join("ironclad.toml"), "[backup]\nkeep = 7")?;
    cluster.up()?;

    // The clients have only a copy of the kubeconfig.
    let laptop = tempfile::tempdir()?;
    let kubeconfig = laptop.path().join("config");
    std::fs::write(&kubeconfig, cluster.run_cli(&["kubeconfig"])?)?;
    let kubeconfig = format!("--kubeconfig={}", kubeconfig.display());
    let client = |binary: &str, line: &str| {
        host::output(binary, &Vec::from_iter(line.split(' ').chain([kubeconfig.as_str()])))
    };
    let binary = binary_path("ironclad")?.display().to_string();
    let config = |line: &str| client(&binary, &format!("config {line}"));
    let kubectl = |line: &str| client("kubectl", line);
    let patch = |spec: &str| {
        kubectl(&format!(r#"patch clusterconfig cluster --type=merge -p {{"spec":{spec}}}"#))
    };

    wait_until("the file gives the initial value", || {
        ensure!(shown(&cluster, "backup.keep")? == "cluster 7");
        Ok(())
    })?;

    // The daemons restart with a change, and the file no longer counts.
    config("set cluster.cluster_domain=corp.internal backup.keep=3")?;
    let certificate = std::fs::read_to_string(cluster.dir().join("pki/apiserver.crt"))?;
    ensure!(has_host(&certificate, "kubernetes.default.svc.corp.internal"));
    ensure!(shown(&cluster, "backup.keep")? == "cluster 3");
    let ignored = kubectl("get hosts -o jsonpath={.items[0].status.config.ignoredKeys}")?;
    ensure!(ignored.contains("backup.keep"), "{ignored}");
    expect_error(cluster.run_cli(&["restart", "--set", "backup.keep=4"]), "is cluster-wide")?;

    patch(r#"{"recovery":"fast"}"#)?;
    wait_until("kubectl's change is rolled out", || {
        ensure!(config("get")?.contains("\"fast\""));
        kubectl("wait clusterconfig/cluster --for=condition=RolledOut --timeout=0").map(drop)
    })?;
    ensure!(shown(&cluster, "controller-manager.peer_check")? == "from cluster.recovery true");

    // The API rejects what it can judge, and the first host the rest.
    expect_error(patch(r#"{"recovery":"instant"}"#), "Unsupported value")?;
    expect_error(config("set cluster.load_balancer_pools=nonsense"), "must be a CIDR")?;
    expect_error(config("set node-agent.pods_max=5"), "edit ironclad.toml on that host")?;
    let unreachable = "set backup.s3.url=s3://bucket backup.s3.endpoint=http://127.0.0.1:1";
    kubectl(
        "-n kube-system create secret generic ironclad-backup --from-literal=access_key_id=a --from-literal=secret_access_key=b",
    )?;
    let set = config(&format!("{unreachable} backup.secret_name=ironclad-backup"));
    expect_error(set, "was reverted: backups in s3://bucket need a recovery key")?;
    let set =
        config(&format!("{unreachable} backup.secret_name=ironclad-backup --new-recovery-key"));
    expect_error(set, "was reverted: cannot list s3://bucket")?;
    wait_until("the spec is reverted", || {
        ensure!(!kubectl("get clusterconfig cluster -o jsonpath={.spec}")?.contains("s3://bucket"));
        Ok(())
    })?;

    // A host that does not start with new values goes back, without help from an API server.
    let record_file = cluster.dir().join("cluster-config.json");
    let mut record: serde_json::Value = serde_json::from_slice(&std::fs::read(&record_file)?)?;
    let mut values = record["accepted"].clone();
    values["revision"]["settings"]["clusterDomain"] = json!("not a name");
    record["attempt"] = json!({"values": values, "startTime": daemon::Clock::system().now()});
    std::fs::write(&record_file, record.to_string())?;
    host::kill(&[host::read_pid(&cluster.dir().join("ironclad.pid"))?])?;

    wait_until("the API server is back", || config("get").map(drop))?;
    ensure!(cluster.log()?.contains("going back to the cluster's previous settings"));
    ensure!(shown(&cluster, "cluster.cluster_domain")? == "cluster \"corp.internal\"");

    config("unset cluster.recovery")?;
    ensure!(shown(&cluster, "cluster.recovery")? == "default \"default\"");
    Ok(())
}

/// The host has the files that release 0.2.0 leaves, with its own bucket and passphrase.
fn settings_of_0_2_0() -> anyhow::Result<()> {
    let scratch = tempfile::tempdir()?;
    let passphrase = scratch.path().join("passphrase");
    std::fs::write(&passphrase, "correct horse")?;

    let cluster = Cluster::new()?;
    let old = json!({"followed": {"recovery": "fast"}, "given": {}});
    std::fs::write(cluster.dir().join("shared-settings.json"), old.to_string())?;
    let file = format!(
        "[backup]\npassphrase_file = {passphrase:?}\ns3 = {{ url = 's3://old', secret_access_key = 'hunter2' }}"
    );
    std::fs::write(cluster.dir().join("ironclad.toml"), file)?;
    cluster.up()?;

    wait_until("the ClusterConfig has the host's values", || {
        ensure!(shown(&cluster, "cluster.recovery")? == "cluster \"fast\"");
        ensure!(shown(&cluster, "backup.s3.url")? == "cluster \"s3://old\"");
        Ok(())
    })?;
    let object = cluster.run_cli(&["get", "clusterconfig", "cluster", "-o", "yaml"])?;
    ensure!(object.contains("ironclad-backup-") && !object.contains("hunter2"), "{object}");
    ensure!(!cluster.log()?.contains("reloading"), "the host restarted without a change");

    // The host's own files are no longer needed.
    std::fs::remove_file(cluster.dir().join("ironclad.toml"))?;
    std::fs::remove_file(passphrase)?;
    let backup = scratch.path().join("backup").display().to_string();
    cluster.run_cli(&["backup", "create", "-o", &backup])?;
    ensure!(std::fs::read(backup)?.starts_with(b"age-encryption.org"), "it is not encrypted");
    Ok(())
}

/// The cluster uses an etcd that requires client certificates.
async fn etcd_over_tls() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let pki = CertDir::open(&dir.path().join("pki"), daemon::Clock::system().now().as_second())?;
    pki.ensure_certificate("etcd", &Subject::client("etcd", None).serving(["127.0.0.1"]))?;
    let [ca, cert, key] =
        ["ca.crt", "etcd.crt", "etcd.key"].map(|f| pki.path(f).display().to_string());

    let client_port = integration_tests::ports::reserve()?;
    let peer_port = integration_tests::ports::reserve()?;
    let url = format!("https://127.0.0.1:{client_port}");
    let _etcd = ChildGuard(
        Command::new("etcd")
            .current_dir(dir.path())
            .args(["--listen-client-urls", &url, "--advertise-client-urls", &url])
            .args(["--listen-peer-urls", &format!("http://127.0.0.1:{peer_port}")])
            .args(["--client-cert-auth", "--trusted-ca-file", &ca])
            .args(["--cert-file", &cert, "--key-file", &key])
            .stderr(Stdio::null())
            .spawn()?,
    );

    let cluster = Cluster::new()?.with_args(&["--store-endpoints", &url]);
    let file = format!("[apiserver.store.tls]\nca = {ca:?}\ncert = {cert:?}\nkey = {key:?}");
    std::fs::write(cluster.dir().join("ironclad.toml"), file)?;
    cluster.up()?;

    cluster.client()?.get::<Namespace>("", "default").await?;
    ensure!(!cluster.dir().join("store").exists(), "the built-in store was used");
    Ok(())
}

/// The first start happens two hours in the future, as when local time is taken for UTC.
async fn wrong_clock() -> anyhow::Result<()> {
    let cluster = Cluster::new()?;
    let status = Command::new("env")
        .args(clock_skew_env(2 * 3600))
        .arg(binary_path("ironclad")?)
        .args(["up", "--detach", "--api-only", "--api-listen", &cluster.address(), "--data-dir"])
        .arg(cluster.dir())
        .status()?;
    ensure!(status.success(), "the first start failed: {}", cluster.log()?);

    let ca_key = || std::fs::read(cluster.dir().join("pki/ca.key"));
    let first_key = ca_key()?;
    cluster.run_cli(&["down"])?;
    cluster.run_cli(&["up", "--detach"])?;

    let client = cluster.client()?;
    eventually("the API server accepts the administrator", async || {
        Ok(client.get::<Namespace>("", "default").await?)
    })
    .await?;
    ensure!(ca_key()? == first_key, "the CA's key was replaced");
    Ok(())
}
