//! Pushed images on a real node. One that lies about its layers neither runs nor affects others.

use std::io::Write as _;
use std::process::{Command, Stdio};

use anyhow::{Context as _, ensure};
use hyper::Method;
use integration_tests::apiservers::Target;
use integration_tests::host::Trial;
use integration_tests::{Cluster, ClusterWatcher, host};
use k8s_openapi::api::core::v1::{Namespace, Pod};
use node_agent::images::builtin::DEMO;
use node_agent::images::import::pack;
use oci::Digest;
use oci::archive::{Archive, Blob, ImageRoot};
use oci::manifest::{MANIFEST_TYPE, host_architecture};
use serde_json::{Value, json};
use testkit::wait::eventually;

pub(crate) fn trials() -> Vec<Trial> {
    host::trials(vec![
        ("root_node_verifies_the_layers_of_pushed_images", || host::block_on(verifies_layers())),
        ("root_node_undeleted_namespace_keeps_its_images", || host::block_on(survives_undelete())),
    ])
}

/// Returns a layer that has the demo binary as `/NAME`.
pub(crate) fn layer(name: &str) -> anyhow::Result<Vec<u8>> {
    let archive = pack(name, &DEMO.binary()?, name)?;
    let largest = archive.blobs.values().max_by_key(|blob| blob.size()).context("no layer")?;
    Ok(largest.read_at(0, usize::MAX)?)
}

fn gzip(data: &[u8]) -> anyhow::Result<Vec<u8>> {
    let mut file = tempfile::NamedTempFile::new()?;
    file.write_all(data)?;
    Ok(Command::new("gzip").arg("-1").stdin(Stdio::from(file.reopen()?)).output()?.stdout)
}

/// Builds an image whose configuration has the layers `declared`, and whose manifest has `actual`.
pub(crate) fn image(name: &str, declared: &[&[u8]], actual: &[&[u8]]) -> Archive {
    let mut archive = Archive::default();
    let mut add = |media_type: &str, blob: &[u8]| {
        let digest = Digest::of(blob).to_string();
        archive.blobs.insert(digest.clone(), Blob::Memory(blob.to_vec()));
        json!({"mediaType": media_type, "digest": digest, "size": blob.len()})
    };

    let diff_ids = Vec::from_iter(declared.iter().map(|layer| Digest::of(layer)));
    let config = json!({
        "architecture": host_architecture(), "os": "linux",
        "rootfs": {"type": "layers", "diff_ids": diff_ids},
    });
    let config = add("application/vnd.oci.image.config.v1+json", config.to_string().as_bytes());
    let layers = Vec::from_iter(actual.iter().map(|layer| {
        let compression = if layer.starts_with(b"\x1f\x8b") { "+gzip" } else { "" };
        add(&format!("application/vnd.oci.image.layer.v1.tar{compression}"), layer)
    }));

    let manifest =
        json!({"schemaVersion": 2, "mediaType": MANIFEST_TYPE, "config": config, "layers": layers});
    let manifest = add(MANIFEST_TYPE, manifest.to_string().as_bytes());
    let digest = manifest["digest"].as_str().unwrap_or_default().to_owned();

    let root = ImageRoot { media_type: MANIFEST_TYPE.to_owned(), digest };
    archive.roots.push((name.to_owned(), root));
    archive
}

/// Pushes an image whose name is `NAMESPACE/NAME` with the tag 1, and returns its name for pods.
pub(crate) async fn push(cluster: &Cluster, archive: &Archive) -> anyhow::Result<String> {
    let target = Target::new(&cluster.address(), &cluster.dir().join("pki"), "admin", "h2")?;
    let rest = target.rest().await?;
    let (name, root) = &archive.roots[0];

    let (manifest, blobs): (Vec<_>, Vec<_>) =
        archive.blobs.iter().partition(|(digest, _)| **digest == root.digest);
    for (digest, blob) in blobs.into_iter().chain(manifest) {
        let (method, path) = if *digest == root.digest {
            (Method::PUT, format!("/v2/{name}/manifests/1"))
        } else {
            (Method::POST, format!("/v2/{name}/blobs/uploads/?digest={digest}"))
        };
        let (code, body) = rest.request(method, &path, blob.read_at(0, usize::MAX)?).await?;
        ensure!(code == 201, "{path}: {code} {body}");
    }
    Ok(format!("ironclad.internal/{name}:1"))
}

/// Returns a pod in the namespace `default` that runs `/NAME` of a [`layer`] until it is deleted.
pub(crate) fn pod(name: &str, image: &str) -> Value {
    let container = json!({"name": "c", "image": image, "command": [format!("/{name}"), "serve"]});
    json!({
        "metadata": {"name": name, "namespace": "default", "labels": {"app": name}},
        "spec": {"terminationGracePeriodSeconds": 0, "containers": [container]},
    })
}

/// Runs `ctr` on the cluster's containerd.
pub(crate) fn ctr(cluster: &Cluster, arguments: &[&str]) -> anyhow::Result<String> {
    let socket = cluster.dir().join("node/containerd/containerd.sock").display().to_string();
    host::output("ctr", &[&["--address", &socket, "-n", "k8s.io"], arguments].concat())
}

/// Pushes an image of the tenant, and checks that its pod fails with `error`.
async fn expect_rejection(
    cluster: &Cluster,
    watcher: &ClusterWatcher,
    archive: &Archive,
    error: &str,
) -> anyhow::Result<()> {
    let image = push(cluster, archive).await?;
    let name = archive.roots[0].0.trim_start_matches("tenant/");
    let mut pod = pod("web", &image);
    pod["metadata"] = json!({"name": name, "namespace": "tenant"});
    eventually("the pod is created", async || watcher.create::<Pod>(pod.clone()).await).await?;

    let has_failed = |watcher: &ClusterWatcher| {
        watcher.get::<Pod>("tenant", name)?["status"].to_string().contains(error).then_some(())
    };
    watcher.wait_for(&format!("pod {name} fails with {error:?}"), has_failed).await
}

async fn verifies_layers() -> anyhow::Result<()> {
    let cluster = Cluster::with_node()?;
    cluster.up()?;
    let watcher = cluster.watcher().await?;
    watcher.create::<Namespace>(json!({"metadata": {"name": "tenant"}})).await?;
    let web = layer("web")?;
    let wrong = layer("wrong")?;

    // The tenant comes first, with the configuration of a well-known image.
    let early = image("tenant/early", &[&web], &[&wrong]);
    expect_rejection(&cluster, &watcher, &early, "diff ID").await?;
    let compressed = gzip(&web)?;
    let real = push(&cluster, &image("default/web", &[&web], &[&compressed])).await?;
    watcher.create::<Pod>(pod("web", &real)).await?;
    watcher.wait_for_ready_pods("web", 1).await?;

    // Now the layer is unpacked on the node, and the tenant knows its digests.
    let late = image("tenant/late", &[&web], &[&wrong]);
    expect_rejection(&cluster, &watcher, &late, "diff ID").await?;
    let empty = image("tenant/empty", &[&web], &[]);
    expect_rejection(&cluster, &watcher, &empty, "numbers of layers").await?;

    let names = ctr(&cluster, &["images", "list", "--quiet"])?;
    ensure!(!names.contains("/tenant/"), "{names}");
    eventually("nothing of the tenant's images is left", async || {
        let blobs = ctr(&cluster, &["content", "list", "--quiet"])?;
        let snapshots = ctr(&cluster, &["snapshots", "list"])?;
        ensure!(!blobs.contains(Digest::of(&wrong).as_str()), "{blobs}");
        ensure!(!snapshots.contains("extract-"), "{snapshots}");
        Ok(())
    })
    .await?;

    // The same layer in another encoding is accepted.
    let plain = push(&cluster, &image("default/plain", &[&web], &[&web])).await?;
    let mut second = pod("web", &plain);
    second["metadata"]["name"] = json!("second");
    watcher.create::<Pod>(second).await?;
    watcher.wait_for_ready_pods("web", 2).await?;

    // The digest of this text is the chain ID of an image with two layers.
    let extra = layer("extra")?;
    let both = push(&cluster, &image("default/both", &[&web, &extra], &[&web, &extra])).await?;
    watcher.create::<Pod>(pod("extra", &both)).await?;
    watcher.wait_for_ready_pods("extra", 1).await?;

    let text = format!("{} {}", Digest::of(&web), Digest::of(&extra)).into_bytes();
    let chain = image("tenant/chain", &[&text], &[&text]);
    expect_rejection(&cluster, &watcher, &chain, "cannot unpack the layer").await
}

/// The second round has the blobs under a UID that is two namespaces old, and the backup has the only copy.
async fn survives_undelete() -> anyhow::Result<()> {
    let cluster = Cluster::with_node()?;
    cluster.up()?;
    let watcher = cluster.watcher().await?;
    watcher.create::<Namespace>(json!({"metadata": {"name": "tenant"}})).await?;
    let web = layer("web")?;
    push(&cluster, &image("tenant/web", &[&web], &[&web])).await?;
    cluster.run_cli(&["backup", "create"])?;

    let target = Target::new(&cluster.address(), &cluster.dir().join("pki"), "admin", "h2")?;
    let rest = target.rest().await?;
    for is_pruned in [false, true] {
        cluster.run_cli(&["delete", "namespace", "tenant"])?;
        if is_pruned {
            cluster.run_cli(&["image", "prune", "--older-than", "0s"])?;
        }
        cluster.run_cli(&["undelete", "namespace", "tenant", "--yes"])?;

        let blob = format!("/v2/tenant/web/blobs/{}", Digest::of(&web));
        eventually("the registry has the layer", async || {
            let (code, body) = rest.request(Method::HEAD, &blob, "").await?;
            ensure!(code == 200, "{code} {body}");
            Ok(())
        })
        .await?;
    }
    Ok(())
}
