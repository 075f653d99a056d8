//! What Ironclad has written outside the store survives a power cut that loses the page cache.

use std::path::Path;

use ::host::apiserver_endpoints::{publish_failover_urls, save_urls};
use ::host::data_dir::DataDir;
use anyhow::{Context as _, ensure};
use client::client::DeleteOptions;
use client::local_volumes::LocalVolume;
use integration_tests::host::Trial;
use integration_tests::power_cut::{VolatileDisk, missing_prerequisites};
use integration_tests::{Cluster, binary_path, container_status, host, is_ready};
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use local_storage::{StoreConfig, VolumeStore};
use oci::Digest;
use serde_json::json;
use testkit::wait::eventually;
use tokio_util::sync::CancellationToken;

use crate::clients::kubectl::registry;
use crate::node::pushed_images::{ctr, image, layer, pod, push};

pub(crate) fn trials() -> Vec<Trial> {
    let for_disk = missing_prerequisites();
    let for_node = [for_disk.clone(), host::missing_prerequisites()].concat();
    let mut for_install = for_disk.clone();
    if !host::command_succeeds("systemctl", &["--version"]) {
        for_install.push("systemd");
    }

    host::trials_each(vec![
        (for_install, ("root_power_cut_keeps_installed_files", keeps_installed_files)),
        (for_disk, ("root_power_cut_keeps_each_step_of_a_volume_move", keeps_move_steps)),
        (for_node, ("root_node_power_cut_keeps_keys_images_and_trash", keeps_node_data)),
    ])
}

/// Returns the checksum of each file and the target of each link below `dir`.
fn fingerprint(dir: &Path) -> anyhow::Result<String> {
    // The daemons are hard links to one large binary, whose size must do.
    let script = r#"cd "$1" && { find . -type f -size -9M -exec cksum {} +
        find . ! -type d -printf '%p %s %m %l\n'; } | sort"#;
    host::output("sh", &["-c", script, "sh", &dir.display().to_string()])
}

/// Cuts the power, and checks that the files below `dir` are unchanged.
fn check_durable(disk: &VolatileDisk, dir: &Path) -> anyhow::Result<()> {
    let before = fingerprint(dir)?;
    disk.cut_power()?;
    let after = fingerprint(dir)?;

    ensure!(!before.is_empty(), "nothing was written to {}", dir.display());
    ensure!(before == after, "before the power cut:\n{before}\nafter it:\n{after}");
    Ok(())
}

fn keeps_installed_files() -> anyhow::Result<()> {
    let disk = VolatileDisk::new()?;
    let root = disk.dir();

    // The disk must be able to lose something.
    std::fs::write(root.join("unsynced"), "text")?;
    ensure!(check_durable(&disk, &root).is_err(), "an unsynced file has survived");

    let plugins = tempfile::tempdir()?;
    std::fs::write(plugins.path().join("ptp"), "a plugin")?;
    node_agent::host::cni::install_missing_plugins(&root.join("cni"), plugins.path())?;
    check_durable(&disk, &root).context("the CNI plugins")?;

    let data_dir = DataDir::new(Some(&root.join("data")));
    std::fs::create_dir_all(data_dir.plan_dir())?;
    save_urls(&data_dir, &["https://192.0.2.1:6443", "https://192.0.2.2:6443"].map(String::from));
    publish_failover_urls(&data_dir, "https://192.0.2.1:6443")?;
    check_durable(&disk, &root).context("the list of API servers")?;

    let ironclad = binary_path("ironclad")?.display().to_string();
    let root_flag = format!("--root={}", root.display());
    host::output(&ironclad, &["install", "--address", "192.0.2.2", &root_flag])?;
    check_durable(&disk, &root).context("the binaries, units and settings")
}

/// The volume controller takes a step's success as final, and then deletes the other copy.
fn keeps_move_steps() -> anyhow::Result<()> {
    let disk = VolatileDisk::new()?;
    let root = disk.dir();
    let config = StoreConfig {
        data_dir: root.join("node"),
        default_root: root.join("volumes"),
        pod_cgroups: Box::new(|_| Vec::new()),
        trash_retention: std::time::Duration::ZERO,
    };
    let store = VolumeStore::open(config, &daemon::Context::new(CancellationToken::new()));
    let volume = |id: &str| LocalVolume {
        id: id.to_owned(),
        directory: format!("{id}_shop_db"),
        ..LocalVolume::default()
    };

    for id in ["pvc-1", "pvc-2"] {
        store.prepare(&volume(id), "move", None)?;
        std::fs::write(store.open_prepared_storage(id)?.path().join("table"), "rows")?;
        store.finish(id, "move")?;
        check_durable(&disk, &root).context("the received copy")?;
    }

    store.seal(&volume("pvc-1"), "next move")?;
    check_durable(&disk, &root).context("the sealed source")?;
    store.discard("pvc-1", "next move")?;
    check_durable(&disk, &root).context("the deleted source")
}

fn keeps_node_data() -> anyhow::Result<()> {
    let disk = VolatileDisk::new()?;
    let cluster = Cluster::from_dir(disk.dir().join("data"));
    cluster.up()?;
    check_durable(&disk, &cluster.dir().join("pki")).context("the keys")?;
    cluster.up()?;

    host::block_on(async {
        keeps_unpacked_layers(&disk, &cluster).await?;
        repeats_interrupted_pull(&disk, &cluster).await?;
        keeps_pushed_image_and_trash(&disk, &cluster).await
    })
}

/// Waits until the pod `name` has been running for an instant, after at least `restarts` restarts.
async fn wait_until_serving(cluster: &Cluster, name: &str, restarts: u64) -> anyhow::Result<()> {
    let watcher = cluster.watcher().await?;
    let is_running = |watcher: &integration_tests::ClusterWatcher| {
        let pod = watcher.get::<Pod>("default", name)?;
        let count = container_status(&pod, "c")["restartCount"].as_u64()?;
        (is_ready(&pod) && count >= restarts).then_some(())
    };
    watcher.wait_for(&format!("pod {name} runs"), is_running).await?;

    // A container with an empty binary can look ready before it exits.
    let binary = format!("/{name}");
    let exec = ["exec", name, "--", &binary, "echo"];
    eventually("the binary runs", async || cluster.run_cli(&exec).map(drop)).await
}

async fn start_pod(cluster: &Cluster, pod: serde_json::Value) -> anyhow::Result<()> {
    cluster.watcher().await?.create::<Pod>(pod).await
}

async fn keeps_unpacked_layers(disk: &VolatileDisk, cluster: &Cluster) -> anyhow::Result<()> {
    let loaded = layer("loaded")?;
    let archive = tempfile::NamedTempFile::new()?;
    image("example.test/loaded:1", &[&loaded], &[&loaded]).write(&archive)?;
    cluster.run_cli(&["image", "load", &archive.path().display().to_string()])?;

    let pulled = layer("pulled")?;
    let pulled = registry::serve_public(image("", &[&pulled], &[&pulled]), |_| ())?;

    for (name, image) in [("loaded", "example.test/loaded:1"), ("pulled", &pulled)] {
        start_pod(cluster, pod(name, image)).await?;
        wait_until_serving(cluster, name, 0).await?;
        disk.cut_power()?;
        cluster.up()?;
        wait_until_serving(cluster, name, 1).await?;
    }
    Ok(())
}

/// The power is cut when containerd has committed the first of two layers.
async fn repeats_interrupted_pull(disk: &VolatileDisk, cluster: &Cluster) -> anyhow::Result<()> {
    let first = layer("halfway")?;
    let second = layer("second")?;
    let second_digest = Digest::of(&second);

    let (resume, resumed) = std::sync::mpsc::channel::<()>();
    let resumed = parking_lot::Mutex::new(resumed);
    let hold_second_layer = move |path: &str| {
        if path.ends_with(second_digest.as_str()) {
            let _sender_is_dropped = resumed.lock().recv();
        }
    };
    let layers: [&[u8]; 2] = [&first, &second];
    let name = registry::serve_public(image("", &layers, &layers), hold_second_layer)?;

    start_pod(cluster, pod("halfway", &name)).await?;
    let first_digest = Digest::of(&first);
    let stat = ["snapshots", "info", first_digest.as_str()];
    eventually("the first layer is unpacked", async || ctr(cluster, &stat)).await?;

    disk.cut_power()?;
    drop(resume);
    cluster.up()?;
    wait_until_serving(cluster, "halfway", 0).await
}

async fn keeps_pushed_image_and_trash(
    disk: &VolatileDisk,
    cluster: &Cluster,
) -> anyhow::Result<()> {
    let claim = json!({
        "metadata": {"name": "files", "namespace": "default"},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}},
    });
    let mut writer = pod("demo", "ironclad/demo:0.1.0");
    writer["spec"]["containers"][0]["volumeMounts"] = json!([{"name": "v", "mountPath": "/v"}]);
    writer["spec"]["volumes"] =
        json!([{"name": "v", "persistentVolumeClaim": {"claimName": "files"}}]);

    cluster.watcher().await?.create::<PersistentVolumeClaim>(claim).await?;
    start_pod(cluster, writer).await?;
    wait_until_serving(cluster, "demo", 0).await?;

    let client = cluster.client()?;
    client.delete::<Pod>("default", "demo", DeleteOptions::default()).await?;
    client.delete::<PersistentVolumeClaim>("default", "files", DeleteOptions::default()).await?;
    let is_in_trash = || {
        let trash = cluster.run_cli(&["volume", "trash"])?;
        ensure!(trash.contains("files"), "{trash}");
        Ok(())
    };
    eventually("the volume is in the trash", async || is_in_trash()).await?;

    let pushed = layer("pushed")?;
    let name = push(cluster, &image("default/pushed", &[&pushed], &[&pushed])).await?;
    check_durable(disk, &cluster.dir().join("node/registry")).context("the pushed image")?;

    cluster.up()?;
    start_pod(cluster, pod("pushed", &name)).await?;
    wait_until_serving(cluster, "pushed", 0).await?;
    is_in_trash()
}
