//! Settings of the embedded containerd: registries, the HTTP proxy and the snapshotter.

use std::os::unix::fs::PermissionsExt as _;

use anyhow::{Context as _, ensure};
use integration_tests::host::Trial;
use integration_tests::{Cluster, container_status, expect_error, host};
use k8s_openapi::api::core::v1::Pod;
use nix::sched::{CloneFlags, unshare};
use serde_json::json;

use crate::clients::kubectl::registry;
use crate::node::pods::pod;

pub(crate) fn trials() -> Vec<Trial> {
    host::trials(vec![
        ("root_node_applies_registry_and_proxy_settings_on_restart", || {
            host::block_on(settings_apply_on_restart())
        }),
        ("root_node_runs_pods_from_a_data_dir_on_overlayfs", data_dir_on_overlayfs),
    ])
}

fn restart_with(cluster: &Cluster, settings: &str) -> anyhow::Result<()> {
    cluster.run_cli(&["down"])?;
    cluster.configure("node-agent", settings)?;
    cluster.up()
}

async fn settings_apply_on_restart() -> anyhow::Result<()> {
    let cluster = Cluster::with_node()?;
    let served = registry::serve("ann", "se\"cret")?;
    let (address, _) = served.split_once('/').context("no host")?;
    let pull = |image: &str| cluster.run_cli(&["image", "pull", image]);
    let credentials = "username = 'ann'\npassword = 'se\"cret'";

    cluster.up()?;
    let watcher = cluster.watcher().await?;
    watcher.create::<Pod>(pod("web", json!({"containers": [{"name": "c"}]}))).await?;
    let pods = watcher.wait_for_ready_pods("web", 1).await?;
    let container = container_status(&pods[0], "c")["containerID"].as_str().context("no ID")?;
    let processes = host::container_processes(container)?;

    let mirror = format!("[registries.'docker.io']\nmirrors = ['http://{address}']");
    restart_with(&cluster, &format!("{mirror}\n[registries.'{address}']\n{credentials}"))?;
    pull("docker.io/library/web:1")?;

    let config = cluster.dir().join("node/containerd/config.toml");
    ensure!(config.metadata()?.permissions().mode() & 0o077 == 0, "the password is readable");

    // The test registry also acts as a proxy. Only the environment differs between these starts.
    let private = format!("[registries.'private.example']\nplain_http = true\n{credentials}");
    restart_with(&cluster, &private)?;
    expect_error(pull("private.example/web:1"), "private.example")?;
    restart_with(&cluster, &format!("{private}\n[http_proxy]\nurl = 'http://{address}'"))?;
    pull("private.example/web:1")?;

    ensure!(host::container_processes(container)? == processes, "the container was restarted");
    Ok(())
}

fn data_dir_on_overlayfs() -> anyhow::Result<()> {
    unshare(CloneFlags::CLONE_NEWNS)?;
    host::output("mount", &["--make-rprivate", "/"])?;

    let scratch = tempfile::tempdir()?;
    let path = scratch.path().display();
    let script = format!(
        "cd {path} && mkdir lower upper work merged && \
         mount -t overlay -o lowerdir=lower,upperdir=upper,workdir=work overlay merged"
    );
    host::output("sh", &["-c", &script])?;

    let result = host::block_on(runs_pod_with_native_snapshotter(Cluster::from_dir(
        scratch.path().join("merged/d"),
    )));
    host::output("umount", &["--lazy", &format!("{path}/merged")])?;
    result
}

async fn runs_pod_with_native_snapshotter(cluster: Cluster) -> anyhow::Result<()> {
    cluster.up()?;
    let watcher = cluster.watcher().await?;
    let spec = json!({
        "volumes": [{"name": "v", "image": {"reference": node_agent::images::import::DEMO_IMAGE}}],
        "containers": [{"name": "c", "volumeMounts": [{"name": "v", "mountPath": "/v"}]}],
    });
    watcher.create::<Pod>(pod("web", spec)).await?;
    watcher.wait_for_ready_pods("web", 1).await?;

    // Without the record, this is data of the overlayfs snapshotter, which must not be abandoned.
    cluster.run_cli(&["down"])?;
    let record = cluster.dir().join("node/containerd/snapshotter");
    std::fs::remove_file(&record)?;

    let config = node_agent::Config { data_dir: cluster.dir().join("node"), ..Default::default() };
    let ctx = daemon::Context::new(tokio_util::sync::CancellationToken::new());
    let started = node_agent::start(&config, cluster.channel()?, &ctx).await.map(drop);
    std::fs::write(record, "native")?;
    expect_error(started, "snapshotter = \"native\"")
}
