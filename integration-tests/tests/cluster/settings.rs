//! `ironclad.toml`, saved flags and `config show`, and what they change in a running cluster.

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
    expect_error(cluster.run_cli(&["up", "--detach", "--disable", "dns"]), "with other flags")?;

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

/// The cluster uses an etcd that requires client certificates.
async fn etcd_over_tls() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let pki = CertDir::open(&dir.path().join("pki"), daemon::Clock::system().now().as_second())?;
    pki.ensure_certificate("etcd", &Subject::client("etcd", None).serving(["127.0.0.1"]))?;
    let [ca, cert, key] =
        ["ca.crt", "etcd.crt", "etcd.key"].map(|f| pki.path(f).display().to_string());

    let [client_port, peer_port] = etcd::free_ports()?;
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
