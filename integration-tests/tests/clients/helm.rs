//! Runs Helm 4 on a chart with the common resource kinds: install, upgrade, rollback, prune and
//! uninstall, with server-side apply and with Helm 3's three-way patches.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use client::{Client, Patch};
use hyper::Method;
use integration_tests::apiservers::{RestClient, Target};
use integration_tests::host::Trial;
use integration_tests::processes::repo_path;
use integration_tests::{Cluster, SimulatedNodes, host};
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::ConfigMap;
use serde_json::{Value, json};
use testkit::wait::{eventually, eventually_within};

/// The system Python, used only to call the Helm library.
const PYTHON: &str = "/usr/bin/python3";
const NAMESPACE: &str = "shop";

/// Objects that the chart always creates.
const BASE_OBJECTS: [&str; 15] = [
    "api/v1/namespaces/shop/serviceaccounts/shop",
    "api/v1/namespaces/shop/secrets/shop",
    "api/v1/namespaces/shop/configmaps/shop",
    "api/v1/namespaces/shop/services/shop",
    "api/v1/namespaces/shop/persistentvolumeclaims/shop",
    "apis/rbac.authorization.k8s.io/v1/namespaces/shop/roles/shop",
    "apis/rbac.authorization.k8s.io/v1/namespaces/shop/rolebindings/shop",
    "apis/rbac.authorization.k8s.io/v1/clusterroles/shop-reader",
    "apis/rbac.authorization.k8s.io/v1/clusterrolebindings/shop-reader",
    "apis/apps/v1/namespaces/shop/deployments/shop",
    "apis/apps/v1/namespaces/shop/statefulsets/shop-db",
    "apis/apps/v1/namespaces/shop/daemonsets/shop-agent",
    "apis/batch/v1/namespaces/shop/cronjobs/shop",
    "apis/policy/v1/namespaces/shop/poddisruptionbudgets/shop",
    "apis/scheduling.k8s.io/v1/priorityclasses/shop",
];

/// Objects that the chart creates only with the `extra` value.
const EXTRA_OBJECTS: [&str; 4] = [
    "apis/shop.example.org/v1/namespaces/shop/coupons/shop",
    "apis/networking.k8s.io/v1/namespaces/shop/ingresses/shop",
    "apis/networking.k8s.io/v1/namespaces/shop/networkpolicies/shop",
    "apis/autoscaling/v2/namespaces/shop/horizontalpodautoscalers/shop",
];

pub(crate) fn trials() -> Vec<Trial> {
    let has_helm = library().exists();
    let trial = |name: &str, server_side: bool| {
        let test = move || host::block_on(release_lifecycle(server_side));
        host::trial(name, test).requires("the Helm library", has_helm)
    };

    vec![
        trial("helm_releases_by_server_side_apply", true),
        trial("helm_releases_by_three_way_patches", false),
        host::trial("helm_replaces_builtin_metrics_api", || host::block_on(replace_metrics_api()))
            .requires("the Helm library", has_helm),
    ]
}

/// Returns the path where `deploy/test.sh` installs the Helm library.
fn library() -> PathBuf {
    host::cache_path("ironclad-helm/libhelm_sdkpy.so")
}

struct Helm<'c>(&'c Cluster);

impl Helm<'_> {
    /// Runs a Helm action on the release. Fails with Helm's error message.
    fn run(&self, action: &str, arguments: &[String]) -> anyhow::Result<Value> {
        let output = Command::new("timeout")
            .args(["120", PYTHON])
            .arg(repo_path("integration-tests/tests/clients/helm/helm.py"))
            .arg(library())
            .arg(self.0.dir().join("admin.kubeconfig"))
            .args([NAMESPACE, action, "shop"])
            .args(arguments)
            .output()?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

        Ok(serde_json::from_slice(&output.stdout)?)
    }

    fn apply(&self, action: &str, values: &Value, options: &Value) -> anyhow::Result<Value> {
        let chart = repo_path("integration-tests/tests/clients/helm/chart").display().to_string();
        let mut merged_options = json!({
            "create_namespace": true, "wait": true, "wait_for_jobs": true, "timeout_seconds": 60,
            "disable_openapi_validation": false, "server_side_apply": "auto",
        });

        for (key, value) in options.as_object().into_iter().flatten() {
            merged_options[key] = value.clone();
        }

        self.run(action, &[chart, values.to_string(), merged_options.to_string()])
    }
}

async fn get(rest: &RestClient, path: &str) -> anyhow::Result<Option<Value>> {
    let (code, body) = rest.request(Method::GET, &format!("/{path}"), "").await?;
    ensure!(code == 200 || code == 404, "{path}: {code} {body}");
    Ok((code == 200).then_some(body))
}

/// Whether an object exists and is not terminating.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Presence {
    Present,
    Absent,
}

async fn ensure_presence(
    rest: &RestClient,
    paths: &[&str],
    wanted: Presence,
) -> anyhow::Result<()> {
    for path in paths {
        let found = get(rest, path).await?;
        // An object that Helm deleted may still be terminating.
        let found = found.filter(|o| o["metadata"]["deletionTimestamp"].is_null());
        ensure!(found.is_some() == (wanted == Presence::Present), "{path}: there is {found:?}");
    }

    Ok(())
}

fn names(list: &Value) -> Vec<&str> {
    list.as_array().into_iter().flatten().filter_map(|item| item["name"].as_str()).collect()
}

/// Summarises the fields that depend on values: replicas, containers, env, container and Service
/// ports, and data.
async fn summarize_release(rest: &RestClient) -> anyhow::Result<String> {
    let web = get(rest, BASE_OBJECTS[9]).await?.context("no deployment")?;
    let pod = &web["spec"]["template"]["spec"];
    let service = get(rest, BASE_OBJECTS[3]).await?.context("no service")?;
    let map = get(rest, BASE_OBJECTS[2]).await?.context("no map")?;

    ensure!(
        web["status"]["updatedReplicas"] == web["spec"]["replicas"]
            && web["status"]["availableReplicas"] == web["spec"]["replicas"],
        "Helm did not wait: {}",
        web["status"]
    );

    Ok(format!(
        "{} {:?} {:?} {:?} {:?} {}",
        web["spec"]["replicas"],
        names(&pod["containers"]),
        names(&pod["containers"][0]["env"]),
        names(&pod["containers"][0]["ports"]),
        names(&service["spec"]["ports"]),
        map["data"]
    ))
}

const INITIAL_SUMMARY: &str = r#"2 ["web"] ["GREETING", "MOTTO", "RELEASE"] ["http", "more"] ["http", "more"] {"greeting":"hello","motto":"buy more"}"#;

async fn release_lifecycle(server_side: bool) -> anyhow::Result<()> {
    let cluster = Cluster::new()?;
    cluster.up()?;
    let _fleet = SimulatedNodes::start(cluster.dir(), &["--count", "2", "--run", "300ms"])?;
    let pki = cluster.dir().join("pki");
    let rest = Target::new(&cluster.address(), &pki, "admin", "h2")?.rest().await?;
    let helm = Helm(&cluster);
    let client = cluster.client()?;

    // Install with the default values.
    let install_options = json!({"server_side_apply": server_side.to_string()});
    let release = helm.apply("install", &json!({}), &install_options)?;
    ensure!(release["info"]["status"] == "deployed", "{release}");
    ensure_presence(&rest, &BASE_OBJECTS, Presence::Present).await?;
    ensure_presence(&rest, &EXTRA_OBJECTS, Presence::Present).await?;
    ensure!(
        summarize_release(&rest).await? == INITIAL_SUMMARY,
        "{}",
        summarize_release(&rest).await?
    );
    let cluster_ip =
        get(&rest, BASE_OBJECTS[3]).await?.context("no service")?["spec"]["clusterIP"].clone();
    let hook = get(&rest, "apis/batch/v1/namespaces/shop/jobs/shop-prepare").await?;
    ensure!(hook.is_none(), "a hook that succeeded is deleted: {hook:?}");

    // Upgrade with different values after manual edits.
    edit_manually(&client).await?;
    let new_values = json!({"replicas": 3, "greeting": "bye", "extra": false, "sidecar": true});

    // With server-side apply, manual edits conflict unless the upgrade is forced.
    let mut options = json!({});
    if server_side {
        let rejection = helm.apply("upgrade", &new_values, &options).err().map(|e| e.to_string());
        let error = rejection.context("manual changes were overwritten")?;
        ensure!(error.contains("conflict with \"test\""), "{error}");
        options = json!({"force_conflicts": true});
    }
    let release = helm.apply("upgrade", &new_values, &options)?;
    ensure!(release["info"]["status"] == "deployed", "{release}");
    ensure_presence(&rest, &BASE_OBJECTS, Presence::Present).await?;
    ensure_presence(&rest, &EXTRA_OBJECTS, Presence::Absent).await?;

    // The manually added variable and key are preserved.
    let wanted = r#"3 ["web", "sidecar"] ["BY", "GREETING", "RELEASE"] ["http"] ["http"] {"greeting":"bye","mine":"yes"}"#;
    ensure!(summarize_release(&rest).await? == wanted, "{}", summarize_release(&rest).await?);

    // Helm rolls back an upgrade that the API server rejects partway.
    let invalid_values = json!({"replicas": -1, "greeting": "oops"});
    let mut rollback_options = options.clone();
    rollback_options["rollback_on_failure"] = json!(true);
    let error = helm
        .apply("upgrade", &invalid_values, &rollback_options)
        .err()
        .context("an upgrade to -1 replicas")?;
    ensure!(error.to_string().contains("spec.percent: Invalid value: -10"), "{error}");
    ensure!(summarize_release(&rest).await? == wanted, "{}", summarize_release(&rest).await?);

    // Return to the default values. Manual additions and the cluster IP are preserved.
    options["reset_values"] = json!(true);
    let release = helm.apply("upgrade", &json!({}), &options)?;
    ensure!(release["info"]["status"] == "deployed", "{release}");
    ensure_presence(&rest, &EXTRA_OBJECTS, Presence::Present).await?;
    let first = INITIAL_SUMMARY.replace(r#"["GREETING""#, r#"["BY", "GREETING""#);
    let first = first.replace(r#""hello","#, r#""hello","mine":"yes","#);
    ensure!(summarize_release(&rest).await? == first, "{}", summarize_release(&rest).await?);
    let now = get(&rest, BASE_OBJECTS[3]).await?.context("no service")?;
    ensure!(now["spec"]["clusterIP"] == cluster_ip, "the service has another address: {now}");

    let history = helm.run("history", &[])?;
    let states: Vec<&str> = history
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(|r| r["info"]["status"].as_str())
        .collect();
    ensure!(states.last() == Some(&"deployed") && states.contains(&"failed"), "{states:?}");

    // Uninstalling removes every object.
    helm.run("uninstall", &[])?;
    ensure_presence(&rest, &BASE_OBJECTS, Presence::Absent).await?;
    ensure_presence(&rest, &EXTRA_OBJECTS, Presence::Absent).await?;
    wait_for_no_pods(&rest).await
}

/// A chart can register `metrics.k8s.io`. The built-in API returns when the chart is uninstalled.
async fn replace_metrics_api() -> anyhow::Result<()> {
    let cluster = Cluster::new()?;
    let target = || Target::new(&cluster.address(), &cluster.dir().join("pki"), "admin", "h2");
    cluster.up()?;

    let api_services = "/apis/apiregistration.k8s.io/v1/apiservices";
    let rest = target()?.rest().await?;
    let wait_for_status = async |path: &str, expected: u16| {
        eventually(path, async || {
            let (code, body) = rest.request(Method::GET, path, "").await?;
            ensure!(code == expected, "{code} {body}");
            Ok(())
        })
        .await
    };
    let node_metrics = "/apis/metrics.k8s.io/v1beta1/nodes";
    wait_for_status(&format!("{api_services}/v1beta1.metrics.k8s.io"), 404).await?;
    wait_for_status(node_metrics, 200).await?;

    // The chart has no server, so a request that is routed to it fails.
    let helm = Helm(&cluster);
    let chart = repo_path("integration-tests/tests/clients/helm/metrics-chart");
    let options = json!({"create_namespace": true, "wait": false, "timeout_seconds": 60});
    helm.run("install", &[chart.display().to_string(), "{}".to_owned(), options.to_string()])?;
    wait_for_status(node_metrics, 503).await?;

    helm.run("uninstall", &[])?;
    wait_for_status(node_metrics, 200).await
}

/// Edits the release's objects as a user would with kubectl.
async fn edit_manually(client: &Client) -> anyhow::Result<()> {
    let env = json!([{"name": "BY", "value": "hand"}]);
    let patch = json!({
        "spec": {
            "replicas": 4,
            "template": {"spec": {"containers": [{"name": "web", "env": env}]}},
        },
    });
    client.patch::<Deployment>(NAMESPACE, "shop", Patch::Strategic(patch)).await?;

    let patch = json!({"data": {"greeting": "hi", "mine": "yes"}});
    client.patch::<ConfigMap>(NAMESPACE, "shop", Patch::Merge(patch)).await?;
    Ok(())
}

/// Waits until the uninstalled release's pods are deleted.
async fn wait_for_no_pods(rest: &RestClient) -> anyhow::Result<()> {
    eventually_within(Duration::from_secs(30), "the pods are deleted", async || {
        let pods = get(rest, "api/v1/namespaces/shop/pods").await?.context("no list")?;
        ensure!(pods["items"] == json!([]), "{pods}");
        Ok(())
    })
    .await
}
