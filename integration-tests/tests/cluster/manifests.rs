//! The manifests directory: applying, pruning, and the cases in which nothing may be pruned.

use std::path::PathBuf;

use anyhow::ensure;
use client::Patch;
use integration_tests::host::Trial;
use integration_tests::{Cluster, host};
use k8s_openapi::api::core::v1::{ConfigMap, PersistentVolumeClaim};
use serde_json::json;
use testkit::wait::eventually;

/// The custom resource comes before the CRD and the namespace that it needs.
const SHOP: &str = "
apiVersion: example.org/v1
kind: Coupon
metadata: {name: spring, namespace: shop}
---
apiVersion: v1
kind: Namespace
metadata: {name: shop, annotations: {ironclad.io/prune: 'true'}}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: coupons.example.org, annotations: {ironclad.io/prune: 'true'}}
spec:
  group: example.org
  scope: Namespaced
  names: {kind: Coupon, plural: coupons}
  versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object}}}]
";

/// Objects that hold data, and have not opted in to pruning.
const DATA: &str = "
{apiVersion: v1, kind: Namespace, metadata: {name: db}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}
---
{apiVersion: v1, kind: ConfigMap, metadata: {name: owner}}
";

pub(crate) fn trials() -> Vec<Trial> {
    vec![
        host::trial("manifests_are_applied_and_pruned", || host::block_on(applied_and_pruned())),
        host::trial("manifests_errors_are_reported_and_prevent_pruning", || {
            host::block_on(errors_prevent_pruning())
        }),
        host::trial("manifests_pruning_keeps_what_others_created_or_list", || {
            host::block_on(foreign_objects_are_kept())
        }),
    ]
}

fn config_map(name: &str, data: &str) -> String {
    format!("---\napiVersion: v1\nkind: ConfigMap\nmetadata: {{name: {name}}}\ndata: {{{data}}}\n")
}

/// Starts a cluster whose manifests directory has the file `a.yaml`, and returns that file's path.
fn start_with(text: &str) -> anyhow::Result<(Cluster, PathBuf)> {
    let cluster = Cluster::new()?;
    let file = cluster.dir().join("manifests/a.yaml");
    std::fs::create_dir(cluster.dir().join("manifests"))?;
    std::fs::write(&file, text)?;

    cluster.up()?;
    Ok((cluster, file))
}

/// Waits until the output or the error of `ironclad get ARGUMENTS` contains `expected`.
async fn wait_for(cluster: &Cluster, arguments: &str, expected: &str) -> anyhow::Result<()> {
    let command: Vec<&str> = ["get"].into_iter().chain(arguments.split(' ')).collect();
    eventually(expected, async || {
        // An error is followed by the cluster's log.
        let first_line = |error: anyhow::Error| error.to_string().lines().take(1).collect();
        let output = cluster.run_cli(&command).unwrap_or_else(first_line);
        ensure!(output.contains(expected), "{output}");
        Ok(())
    })
    .await
}

async fn applied_and_pruned() -> anyhow::Result<()> {
    let (cluster, file) = start_with(&(SHOP.to_owned() + &config_map("m", "a: one, b: two")))?;
    wait_for(&cluster, "coupons -n shop", "spring").await?;

    std::fs::write(&file, config_map("m", "b: three"))?;
    wait_for(&cluster, "configmap m -o jsonpath={.data}", r#"{"b":"three"}"#).await?;
    wait_for(&cluster, "namespace shop", "NotFound").await?;
    wait_for(&cluster, "crd coupons.example.org", "NotFound").await?;

    // A removal is also noticed if it happens while the cluster is not running.
    cluster.kill()?;
    std::fs::remove_file(&file)?;
    cluster.up()?;
    wait_for(&cluster, "configmap m", "NotFound").await?;
    cluster.check_log(&["rebuild"])
}

async fn errors_prevent_pruning() -> anyhow::Result<()> {
    let (cluster, file) = start_with(&config_map("m", ""))?;
    wait_for(&cluster, "configmap m -o name", "configmap/m").await?;
    let errors_file = cluster.dir().join("manifests-errors");

    let expect_error = async |expected: &str| {
        wait_for(&cluster, "events -n kube-system", expected).await?;
        eventually("the error is saved for `status`", async || {
            ensure!(std::fs::read_to_string(&errors_file)?.contains(expected));
            Ok(())
        })
        .await?;
        cluster.run_cli(&["get", "configmap", "m"]).map(drop)
    };

    for (text, expected) in [
        ("a: [".to_owned(), "yaml:"),
        ("\n".to_owned(), "the file has no objects"),
        (config_map("m", "").replace("ConfigMap", "ConfigMop"), "no matches for kind"),
        (config_map("Renamed", ""), "cannot apply ConfigMap default/Renamed"),
    ] {
        std::fs::write(&file, text)?;
        expect_error(expected).await?;
    }

    let dir = cluster.dir().join("manifests");
    std::fs::remove_dir_all(&dir)?;
    expect_error("No such file or directory").await?;

    std::fs::create_dir(&dir)?;
    wait_for(&cluster, "configmap m", "NotFound").await?;
    eventually("the errors are cleared", async || {
        ensure!(!errors_file.exists());
        Ok(())
    })
    .await
}

async fn foreign_objects_are_kept() -> anyhow::Result<()> {
    let (cluster, file) = start_with(SHOP)?;
    wait_for(&cluster, "coupons -n shop", "spring").await?;

    // A user creates a ConfigMap, and a custom resource in the namespace.
    let by_hand = cluster.dir().join("by-hand.yaml");
    let coupon =
        "apiVersion: example.org/v1\nkind: Coupon\nmetadata: {name: own, namespace: shop}\n";
    std::fs::write(&by_hand, coupon.to_owned() + &config_map("existing", ""))?;
    cluster.run_cli(&["apply", "-f", &by_hand.display().to_string()])?;

    // Another control-plane host lists the ConfigMap `shared`.
    let listed =
        json!([{"group": "", "kind": "ConfigMap", "namespace": "default", "name": "shared"}]);
    let patch = Patch::Merge(json!({"data": {"other-host": listed.to_string()}}));
    cluster.client()?.patch::<ConfigMap>("kube-system", "ironclad-manifests", patch).await?;

    let config_maps = config_map("existing", "a: b") + &config_map("shared", "");
    std::fs::write(&file, format!("{SHOP}---{DATA}{config_maps}"))?;
    wait_for(&cluster, "configmap shared -o name", "configmap/shared").await?;

    // An operator's resource owns a claim through another object.
    let client = cluster.client()?;
    let owned_by = async |name: &str| {
        let uid = client.get::<ConfigMap>("default", name).await?.metadata.uid;
        let owner = json!({"apiVersion": "v1", "kind": "ConfigMap", "name": name, "uid": uid});
        anyhow::Ok(Patch::Merge(json!({"metadata": {"ownerReferences": [owner]}})))
    };
    let middle = json!({"metadata": {"name": "middle", "namespace": "default"}});
    client.create::<ConfigMap>(&serde_json::from_value(middle)?).await?;
    client.patch::<ConfigMap>("default", "middle", owned_by("owner").await?).await?;
    client.patch::<PersistentVolumeClaim>("default", "data", owned_by("middle").await?).await?;

    std::fs::remove_file(&file)?;
    wait_for(&cluster, "coupon spring -n shop", "NotFound").await?;
    for event in [
        "Kept ConfigMap default/existing",
        "Kept Namespace shop: deleting it would also delete Coupon shop/own",
        "Kept CustomResourceDefinition coupons.example.org",
        "Kept Namespace db: it may hold data",
        "Kept PersistentVolumeClaim default/data: it may hold data",
        "Kept ConfigMap default/owner: it may hold data",
    ] {
        wait_for(&cluster, "events -n kube-system", event).await?;
    }

    cluster.run_cli(&["get", "configmap", "existing", "shared", "owner"])?;
    cluster.run_cli(&["get", "namespace/db", "pvc/data"])?;
    cluster.run_cli(&["get", "coupon", "own", "-n", "shop"]).map(drop)
}
