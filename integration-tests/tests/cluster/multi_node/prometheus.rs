//! A real Prometheus server with the files in `deploy/monitoring` watches a cluster through a loss
//! of quorum.

use std::collections::BTreeSet;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use integration_tests::load::expose;
use integration_tests::netns::{NetnsHost, command_with_pdeathsig};
use integration_tests::processes::repo_path;
use integration_tests::{Cluster, host};
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod, Secret};
use k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1::APIService;
use serde_json::{Value, json};
use testkit::wait::eventually;

use super::JoinedHost;

const FIRST: &str = "10.77.0.1";
const SECOND: &str = "10.77.0.2";
const WORKER: &str = "10.77.0.3";
const PROMETHEUS: &str = "127.0.0.1:9090";

/// The pause between queries, which leaves the CPU to the cluster.
const QUERY_INTERVAL: Duration = Duration::from_millis(500);

/// The alerts that depend on the disk of the host that runs the test.
const HOST_ALERTS: &str = "IroncladDiskLow|IroncladStoreSlowDisk";

pub(super) async fn quorum_loss_fires_alerts() -> anyhow::Result<()> {
    host::output("ip", &["link", "add", "switch", "type", "bridge"])?;
    host::output("ip", &["addr", "add", &format!("{FIRST}/24"), "dev", "switch"])?;
    host::output("ip", &["link", "set", "switch", "up"])?;

    let settings = repo_path("deploy/monitoring/ironclad.toml").display().to_string();
    let cluster = Cluster::with_node()?.with_args(&["--config", &settings]);
    cluster.up()?;

    let join = |name: &str, address: &str, token_args: &[&str]| {
        let host = NetnsHost::new(name, &format!("{address}/24"))?;
        host::output("ip", &["link", "set", name, "master", "switch"])?;
        let command = cluster.run_cli(&[&["token", "create"], token_args].concat())?;
        JoinedHost::new(name, host, &format!("{command} --config {settings}"))
    };
    let second = join("second", SECOND, &["--control-plane"])?;
    let _worker = join("worker", WORKER, &[])?;

    let prometheus = Prometheus::start(&cluster).await?;
    run_workload(&cluster).await?;

    // Two control-plane hosts have four jobs each, and so have three nodes.
    prometheus.wait_for("count(up == 1) == 20").await?;
    check_families(&prometheus).await?;
    check_exposition(&cluster)?;
    prometheus.wait_for_alerts(&["IroncladBackupStale", "IroncladVolumeBackupStale"]).await?;

    // Only the host that is about to fail has a backup, so that alert lasts until it returns.
    second.ironclad(&["backup", "create"])?;
    second.kill()?;
    prometheus
        .wait_for_alerts(&[
            "IroncladBackupStale",
            &format!("IroncladComponentDown {SECOND}"),
            "IroncladComponentNoLeader",
            &format!("IroncladStoreMemberDown {SECOND}"),
            &format!("IroncladStoreNoLeader {FIRST}"),
        ])
        .await?;

    second.ironclad(&["join", "--detach"])?;
    prometheus.wait_for_alerts(&[]).await
}

/// Creates what makes every metric family appear: a pod with a CPU limit, a PVC and a Service, a
/// pod that cannot be scheduled, and an APIService that is unavailable.
async fn run_workload(cluster: &Cluster) -> anyhow::Result<()> {
    let watcher = cluster.watcher().await?;
    let metadata = |name: &str| json!({"name": name, "namespace": "default"});
    let pod_spec = |node: &str| {
        json!({
            "nodeSelector": {"kubernetes.io/hostname": node},
            "containers": [{
                "name": "web", "image": "ironclad/demo:0.1.0", "imagePullPolicy": "IfNotPresent",
                "resources": {"limits": {"cpu": "100m"}},
            }],
        })
    };

    let claim =
        json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}});
    watcher
        .create::<PersistentVolumeClaim>(json!({"metadata": metadata("data"), "spec": claim}))
        .await?;

    let mut spec = pod_spec("worker");
    spec["volumes"] = json!([{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]);
    spec["containers"][0]["volumeMounts"] = json!([{"name": "data", "mountPath": "/data"}]);
    let labels = json!({"app": "web"});
    let template = json!({"metadata": {"labels": labels}, "spec": spec});
    let spec = json!({"selector": {"matchLabels": labels}, "template": template});
    watcher.create::<Deployment>(json!({"metadata": metadata("web"), "spec": spec})).await?;
    expose(&watcher, "web").await?;

    watcher
        .create::<Pod>(json!({"metadata": metadata("pending"), "spec": pod_spec("none")}))
        .await?;
    watcher
        .create::<APIService>(json!({
            "metadata": {"name": "v1.missing.example.com"},
            "spec": {
                "group": "missing.example.com", "version": "v1", "insecureSkipTLSVerify": true,
                "groupPriorityMinimum": 1, "versionPriority": 1, "service": metadata("missing"),
            },
        }))
        .await
}

/// Checks every line of `families.txt`, and that no component repeats another's metrics.
async fn check_families(prometheus: &Prometheus) -> anyhow::Result<()> {
    let list = include_str!("../monitoring/families.txt");
    let mut missing: Vec<String> = Vec::new();
    for line in list.lines().filter(|line| !line.starts_with('#')) {
        let (job, selector) = line.split_once(' ').context("a line has no job")?;
        missing.push(selector.replacen('{', &format!("{{job={job:?},"), 1));
    }

    eventually("all metric families appear", async || {
        tokio::time::sleep(QUERY_INTERVAL).await;
        missing.retain(|query| !prometheus.query(query).is_ok_and(|series| !series.is_empty()));
        ensure!(missing.is_empty(), "no series for:\n{}", missing.join("\n"));
        Ok(())
    })
    .await?;

    for (prefix, job) in [
        ("apiserver", "kube-apiserver"),
        ("etcd", "etcd"),
        ("scheduler", "kube-scheduler"),
        ("kubelet", "kubelet"),
        ("kubeproxy", "kube-proxy"),
    ] {
        let strays = prometheus.query(&format!(r#"{{__name__=~"{prefix}_.*",job!={job:?}}}"#))?;
        ensure!(strays.is_empty(), "only {job} may export {prefix}_*: {strays:?}");
    }

    Ok(())
}

/// Checks that promtool's strict parser, which Go clients also use, accepts the metrics, and that
/// the health ports answer.
fn check_exposition(cluster: &Cluster) -> anyhow::Result<()> {
    let admin = cluster.dir().join("pki/admin").display().to_string();
    let credentials = ["--cert", &format!("{admin}.crt"), "--key", &format!("{admin}.key")];

    for endpoint in ["6443/metrics", "10257/metrics", "10250/metrics", "10250/metrics/cadvisor"] {
        let scraped = tempfile::NamedTempFile::new()?;
        let url = format!("https://{FIRST}:{endpoint}");
        let text = host::output("curl", &[&["-fsSk", &url], &credentials[..]].concat())?;
        std::fs::write(&scraped, text)?;

        // Status 3 is for style, which some of upstream's names violate.
        let output = Command::new("promtool")
            .args(["check", "metrics"])
            .stdin(scraped.reopen()?)
            .output()?;
        ensure!(matches!(output.status.code(), Some(0 | 3)), "{url}: {output:?}");
    }

    let proxy: Value = serde_json::from_str(&host::output(
        "curl",
        &["-fsS", &format!("{WORKER}:10256/healthz")],
    )?)?;
    ensure!(proxy["nodeEligible"] == true && proxy["lastUpdated"].is_string(), "{proxy}");
    ensure!(host::output("curl", &["-fsS", "127.0.0.1:10248/healthz"])? == "ok");

    // The node agent's metrics need credentials.
    ensure!(host::output("curl", &["-fsS", "127.0.0.1:10248/metrics"]).is_err());
    Ok(())
}

/// A Prometheus server, which is killed when dropped.
struct Prometheus {
    process: Child,
    dir: tempfile::TempDir,
}

impl Prometheus {
    /// Follows docs/operations/monitoring.md, and shortens the intervals.
    async fn start(cluster: &Cluster) -> anyhow::Result<Self> {
        let dir = tempfile::tempdir()?;
        let shipped = |name: &str| repo_path("deploy/monitoring").join(name);
        cluster.run_cli(&["apply", "-f", &shipped("rbac.yaml").display().to_string()])?;

        let client = cluster.client()?;
        let mut data = eventually("the token is issued", async || {
            let secret = client.get::<Secret>("kube-system", "prometheus-token").await?;
            secret.data.filter(|data| data.contains_key("token")).context("no token")
        })
        .await?;
        for key in ["token", "ca.crt"] {
            std::fs::write(dir.path().join(key), data.remove(key).context(key)?.0)?;
        }

        let config = std::fs::read_to_string(shipped("prometheus.yml"))?
            .replace(r#", "192.0.2.3"]"#, "]")
            .replace(r#", "192.0.2.4"]"#, "]")
            .replace("192.0.2.", "10.77.0.")
            .replace("30s", "3s");
        std::fs::write(dir.path().join("prometheus.yml"), config)?;

        let alerts = std::fs::read_to_string(shipped("alerts.yml"))?;
        let alerts = alerts.lines().filter(|line| !line.trim_start().starts_with("for: "));
        std::fs::write(dir.path().join("alerts.yml"), Vec::from_iter(alerts).join("\n"))?;

        let process = command_with_pdeathsig("prometheus")
            .args(["--config.file=prometheus.yml", "--storage.tsdb.path=data", "--log.level=warn"])
            .arg(format!("--web.listen-address={PROMETHEUS}"))
            .current_dir(dir.path())
            .stderr(Stdio::inherit())
            .spawn()?;
        Ok(Self { process, dir })
    }

    /// Returns the labels of each series in the result.
    fn query(&self, query: &str) -> anyhow::Result<Vec<Value>> {
        let url = format!("{PROMETHEUS}/api/v1/query");
        let text =
            host::output("curl", &["-sS", &url, "--data-urlencode", &format!("query={query}")])?;
        let response: Value = serde_json::from_str(&text).with_context(|| text.clone())?;

        let result = response["data"]["result"].as_array().with_context(|| text.clone())?;
        Ok(result.iter().map(|series| series["metric"].clone()).collect())
    }

    async fn wait_for(&self, query: &str) -> anyhow::Result<()> {
        eventually(query, async || {
            tokio::time::sleep(QUERY_INTERVAL).await;
            ensure!(
                !self.query(query)?.is_empty(),
                "targets that are down: {:?}",
                self.query("up == 0")?
            );
            Ok(())
        })
        .await
    }

    /// Waits until exactly these alerts fire. Each is a name, followed by any instance.
    async fn wait_for_alerts(&self, expected: &[&str]) -> anyhow::Result<()> {
        let query = format!(r#"ALERTS{{alertstate="firing",alertname!~"{HOST_ALERTS}"}}"#);
        let describe = |labels: &Value| {
            let words = ["alertname", "instance"].iter().filter_map(|label| labels[label].as_str());
            Vec::from_iter(words).join(" ")
        };

        eventually(&format!("the alerts {expected:?} fire"), async || {
            tokio::time::sleep(QUERY_INTERVAL).await;
            let firing: BTreeSet<String> = self.query(&query)?.iter().map(describe).collect();
            ensure!(firing.iter().eq(expected), "firing: {firing:?}");
            Ok(())
        })
        .await
    }
}

impl Drop for Prometheus {
    fn drop(&mut self) {
        // The process must be gone before its directory is removed.
        if self.process.kill().and_then(|()| self.process.wait()).is_err() {
            eprintln!("failed to stop Prometheus in {}", self.dir.path().display());
        }
    }
}
