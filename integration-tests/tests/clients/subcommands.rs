//! Runs every subcommand of `ironclad` against a real cluster.
//!
//! The list of subcommands comes from `--help`, so a new one fails this test until it has a step.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context as _, ensure};
use integration_tests::host::Trial;
use integration_tests::{Cluster, SimulatedNodes, binary_path, host};
use serde_json::json;
use testkit::wait::eventually;

const MANIFEST: &str = "
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      terminationGracePeriodSeconds: 0
      containers: [{name: web, image: 'ironclad/demo:0.1.0'}]
---
apiVersion: v1
kind: Pod
metadata: {name: shell}
spec:
  restartPolicy: Never
  containers: [{name: cat, image: 'ironclad/demo:0.1.0', args: [cat], stdin: true, stdinOnce: true}]
";

pub(crate) fn trials() -> Vec<Trial> {
    let mut missing = host::missing_prerequisites();
    missing.extend(host::missing_kubectl());

    host::trials_unless_missing(
        &missing,
        vec![
            ("root_node_every_subcommand_runs", every_subcommand_runs),
            ("root_cli_apply_removes_fields_that_kubectl_applied", apply_takes_over_from_kubectl),
            ("root_cli_apply_removes_fields_that_a_rollback_restored", apply_takes_over_from_undo),
            ("root_cli_uses_a_kubeconfig_that_kubectl_edited", edited_kubeconfig_is_used),
            ("root_cli_client_binary_needs_only_a_kubeconfig", client_binary_works),
            ("root_cli_forwards_what_it_lacks_to_kubectl", missing_commands_are_forwarded),
            ("root_cli_host_commands_follow_kubeconfig", host_commands_follow_kubeconfig),
        ],
    )
}

/// Returns the full name of every leaf subcommand below `parent`, such as `token list`.
fn subcommands(parent: &str) -> anyhow::Result<BTreeSet<String>> {
    let arguments: Vec<&str> = parent.split_whitespace().chain(["--help"]).collect();
    let help = host::output(&binary_path("ironclad")?.to_string_lossy(), &arguments)?;

    // The top-level help has several lists, each with its own title.
    let sections = help.split("\n\n").filter_map(|section| section.split_once('\n'));
    let lists = sections.filter(|(title, _)| title.to_lowercase().ends_with("commands:"));
    let lines: Vec<&str> = lists.flat_map(|(_, list)| list.lines()).collect();
    if lines.is_empty() {
        return Ok([parent.trim().to_owned()].into());
    }

    let mut leaves = BTreeSet::new();
    for line in lines {
        // Wrapped descriptions are indented further than names.
        let name = line.strip_prefix("  ").and_then(|rest| rest.split(' ').next());
        if let Some(name) = name.filter(|name| !name.is_empty() && *name != "help") {
            leaves.extend(subcommands(&format!("{parent} {name}"))?);
        }
    }
    Ok(leaves)
}

/// Runs commands and keeps track of the subcommands that have not run yet.
struct Tour {
    cluster: Cluster,
    scratch: tempfile::TempDir,
    remaining: BTreeSet<String>,
}

impl Tour {
    /// Runs a command line, checks its exit code and output, and returns the output. In the command
    /// line, `@` stands for `--data-dir DIR`.
    fn run(&mut self, line: &str, exit_code: i32, expected: &str) -> anyhow::Result<String> {
        self.remaining.retain(|name| !format!("{line} ").starts_with(&format!("{name} ")));

        let line = line.replace('@', &format!("--data-dir {}", self.cluster.dir().display()));
        let output = Command::new(binary_path("ironclad")?)
            .args(line.split_whitespace())
            .current_dir(self.scratch.path())
            .stdin(Stdio::null())
            .output()?;

        let text = String::from_utf8([output.stdout, output.stderr].concat())?;
        ensure!(
            output.status.code() == Some(exit_code) && text.contains(expected),
            "ironclad {line}: expected exit code {exit_code} and {expected:?}, got {}:\n{text}",
            output.status
        );
        Ok(text)
    }

    fn succeeds(&mut self, line: &str, expected: &str) -> anyhow::Result<String> {
        self.run(line, 0, expected)
    }

    fn fails(&mut self, line: &str, expected: &str) -> anyhow::Result<String> {
        self.run(line, 1, expected)
    }
}

/// Also runs the commands that need a volume. `ecosystem` and `hosts` test all of these in depth.
fn compose_commands(tour: &mut Tour) -> anyhow::Result<()> {
    let project = "
name: shop
services:
  web: {image: 'ironclad/demo:0.1.0', volumes: [data:/data], ports: ['8099:8080'], stop_grace_period: 0s}
volumes: {data: }";
    std::fs::write(tour.scratch.path().join("compose.yaml"), project)?;

    tour.succeeds("compose convert", "kind: StatefulSet")?;
    tour.succeeds("compose up @ --monitor 0s", "shop is up")?;
    tour.succeeds("compose ps @", "Running")?;
    tour.succeeds("compose logs @", "web-0 | listening")?;
    tour.succeeds("compose ls @", "running(1)")?;
    tour.succeeds("compose port @ web 8080", "0.0.0.0:8099")?;
    tour.succeeds("compose releases @", "Succeeded")?;
    tour.fails("compose rollback @", "no earlier release")?;
    tour.fails("compose cancel @", "no release is in progress")?;
    tour.succeeds("compose pull @", "web: ironclad/demo")?;
    tour.succeeds("compose build @", "")?;

    tour.succeeds("compose cp @ compose.yaml web:/data", "")?;
    tour.succeeds("compose restart @", "web is ready")?;
    tour.succeeds("compose stop @", "web stopped")?;
    tour.fails("compose exec @ web true", "is not running")?;
    tour.fails("compose run @ absent", "there is no service")?;
    tour.succeeds("compose start @", "web is ready")?;
    tour.succeeds("compose cp @ web:/data/compose.yaml copy.yaml", "")?;
    anyhow::ensure!(std::fs::read_to_string(tour.scratch.path().join("copy.yaml"))? == project);

    tour.succeeds("volume list @ -n shop", "data")?;
    tour.fails("volume move @ -n shop data --to absent", "absent")?;
    tour.fails("volume restore @ -n shop data", "backup")?;
    tour.fails("backup rehearse @ -n default", "no backup")?;
    tour.succeeds("volume trash @", "No volumes")?;
    tour.fails("volume empty-trash @ -n shop data", "no volume of shop/data")?;
    tour.succeeds("ingress check-nginx @", "")?;
    tour.fails("image push @ Web", "is no valid name")?;
    tour.succeeds("image prune @", "Deleted 0")?;
    tour.succeeds("compose down @ --volumes", "persistentvolumeclaim/data deleted")?;

    tour.succeeds("history @ -n shop --deleted", "statefulset.apps/web")?;
    tour.succeeds("undelete @ -n shop service/web --dry-run", "Undoing it creates")?;
    tour.fails("undo @ 1", "not in the history").map(drop)
}

fn every_subcommand_runs() -> anyhow::Result<()> {
    let mut tour = Tour {
        cluster: Cluster::with_node()?,
        scratch: tempfile::tempdir()?,
        remaining: subcommands("")?,
    };
    ensure!(tour.remaining.contains("token list"), "--help was misread: {:?}", tour.remaining);

    tour.succeeds("up @ --detach --node-name n1", "The cluster is ready")?;
    tour.succeeds("status @", "node n1 Ready")?;
    tour.succeeds("cluster status @", "")?;
    // `hosts/upgrade.sh` runs whole upgrades.
    tour.fails("cluster upgrade @ --rollback", "there is no upgrade to roll back")?;
    tour.succeeds("kubectl @ get nodes", "n1")?;
    tour.succeeds("restart @", "")?;

    tour.succeeds("doctor @", "containerd")?;
    tour.succeeds("config show @ cluster.node_name", "n1")?;
    tour.succeeds("config get @", "")?;
    tour.fails("config set @ backup.kept=3", "kept")?;
    tour.fails("config unset @ backup.kept", "kept")?;
    tour.succeeds("kubeconfig @", "client-key-data")?;
    tour.succeeds("envtest", "envtest-")?;
    tour.succeeds("sandbox -- printenv KUBECONFIG", "ironclad-sandbox-")?;
    tour.succeeds("version @", "Server Version")?;
    tour.succeeds("completion bash", "--stop-containers")?;
    tour.fails("ui @ --no-open --port 6443", "Choose another port")?;

    token_commands(&mut tour)?;
    image_commands(&mut tour)?;
    workload_commands(&mut tour)?;
    compose_commands(&mut tour)?;
    node_commands(&mut tour)?;

    // Other tests cover these with the hosts, systemd and CSI driver that they need.
    tour.fails("join --data-dir elsewhere", "has not joined a cluster")?;
    tour.succeeds("install --dry-run --root . --address 192.0.2.1", "would write")?;
    tour.fails("upgrade --dry-run --root .", "is not installed")?;
    tour.succeeds("uninstall --dry-run --root .", "--purge")?;
    tour.fails("migrate --from-etcd http://127.0.0.1:1 --pki . --data-dir new", "ca.crt")?;
    tour.succeeds("daemon scheduler --help", "Usage: ironclad-scheduler")?;
    tour.succeeds("daemon pki pki", "certificates are in pki")?;

    tour.succeeds("secrets-encrypt enable @", "already encrypted")?;
    tour.succeeds("secrets-encrypt rotate @", "All Secrets are encrypted")?;
    tour.succeeds("secrets-encrypt status @", "Encryption at rest: enabled")?;

    // `cluster::certificates` runs whole rotations.
    tour.succeeds("certificate list @", "super-admin.kubeconfig")?;
    tour.succeeds("certificate revoke-admin @", "Revoked all copies")?;
    tour.succeeds("certificate rotate-ca @ --finish", "No rotation is in progress")?;
    tour.succeeds("certificate rotate-service-account-key @ --finish", "No rotation")?;

    tour.succeeds("backup create @ --output saved.tar.gz", "Wrote")?;
    tour.succeeds("backup list @", "No backups found")?;
    tour.succeeds("backup verify saved.tar.gz", "is intact")?;

    tour.succeeds("down @", "Stopped the cluster")?;
    tour.succeeds("certificate rotate @", "when it starts")?;
    tour.succeeds("backup restore @ saved.tar.gz", "Restored")?;
    tour.succeeds("cluster reset @", "the only control-plane member")?;
    ensure!(tour.remaining.is_empty(), "these subcommands have no step: {:?}", tour.remaining);
    Ok(())
}

fn token_commands(tour: &mut Tour) -> anyhow::Result<()> {
    let token = tour.succeeds("token create @ --quiet", ".")?;
    let (id, _secret) = token.split_once('.').context("malformed token")?;

    tour.succeeds("token list @", id)?;
    tour.succeeds(&format!("token delete @ {id}"), "deleted").map(drop)
}

fn image_commands(tour: &mut Tour) -> anyhow::Result<()> {
    let binary = &node_agent::images::builtin::DEMO.binary()?;
    let archive = std::fs::File::create(tour.scratch.path().join("mine.tar"))?;
    node_agent::images::import::pack("mine:1", binary, "mine")?.write(archive)?;

    tour.succeeds("image load @ mine.tar", "mine:1")?;
    tour.succeeds("image list @", "mine")?;
    tour.succeeds("image delete @ mine:1", "mine:1")?;
    tour.fails("image pull @ localhost:1/absent:1", "absent").map(drop)
}

fn workload_commands(tour: &mut Tour) -> anyhow::Result<()> {
    std::fs::write(tour.scratch.path().join("web.yaml"), MANIFEST)?;

    tour.succeeds("apply @ -f web.yaml", "deployment.apps/web created")?;
    tour.succeeds("rollout status @ deploy/web --timeout 60s", "successfully rolled out")?;
    tour.succeeds("wait @ --for=condition=Ready pod/shell", "condition met")?;
    tour.succeeds("get @ pods", "Running")?;
    tour.succeeds("describe @ pod shell", "Containers:")?;
    tour.succeeds("why @ shell", "n1")?;
    tour.succeeds("access grant @ ann --role viewer", "token:")?;
    tour.succeeds("access list @", "active")?;
    tour.succeeds("access revoke @ ann", "Revoked")?;
    tour.succeeds("notify set @ http://127.0.0.1:1/hook", "Saved")?;
    tour.succeeds("notify show @", "http://127.0.0.1")?;
    tour.fails("notify test @", "cannot reach the webhook")?;
    tour.succeeds("notify off @", "are off")?;
    tour.succeeds("logs @ deploy/web", "listening on port")?;
    tour.succeeds("exec @ deploy/web -- /demo echo hello", "hello")?;
    tour.succeeds("attach @ -i shell", "")?;
    tour.succeeds("wait @ --for=jsonpath={.status.phase}=Succeeded pod/shell", "condition met")?;
    tour.fails("attach @ shell", "cannot attach to a container in a completed pod")?;
    tour.succeeds("rollout restart @ deploy/web", "restarted")?;
    tour.succeeds("rollout status @ deploy/web --timeout 60s", "successfully rolled out")?;
    tour.succeeds("rollout history @ deploy/web", "REVISION")?;
    tour.succeeds("rollout undo @ deploy/web", "rolled back")?;
    tour.succeeds("scale @ deploy/web --replicas 0", "scaled")?;
    tour.succeeds("delete @ -f web.yaml", "deleted").map(drop)
}

fn node_commands(tour: &mut Tour) -> anyhow::Result<()> {
    simulate_nodes(tour)?;
    tour.succeeds("node cordon @ n1", "cordoned")?;
    tour.succeeds("node uncordon @ n1", "uncordoned")?;
    tour.succeeds("node drain @ n1 --force", "drained")?;
    tour.succeeds("node delete @ n1 --force", "removed").map(drop)
}

/// `simulate nodes` runs until it is interrupted.
fn simulate_nodes(tour: &mut Tour) -> anyhow::Result<()> {
    let _fleet = SimulatedNodes::start(tour.cluster.dir(), &["--count", "1"])?;
    tour.remaining.remove("simulate nodes");

    host::block_on(eventually("the simulated node registers", async || {
        tour.succeeds("get @ nodes", "sim-").map(drop)
    }))
}

/// Runs `ironclad` with one more environment variable, and returns all of its output.
fn output_with(variable: &str, value: &Path, line: &str) -> anyhow::Result<String> {
    let mut command = Command::new(binary_path("ironclad")?);
    let output = command.env(variable, value).args(line.split_whitespace()).output()?;
    Ok(String::from_utf8([output.stdout, output.stderr].concat())?)
}

fn missing_commands_are_forwarded() -> anyhow::Result<()> {
    let cluster = Cluster::new()?;
    cluster.up()?;
    let flags = format!("--data-dir {} -n kube-public", cluster.dir().display());

    // `--data-dir` wins over the variable, as it does for the built-in client.
    let run = |line: &str| {
        output_with("KUBECONFIG", Path::new("/nonexistent"), &format!("{flags} {line}"))
    };
    let created = run("create configmap m --from-literal color=green")?;
    ensure!(created.contains("configmap/m created"), "{created}");
    let columns = run("get configmap m -o custom-columns=COLOR:.data.color")?;
    ensure!(columns.contains("COLOR\ngreen"), "{columns}");

    for line in ["kubectl get pods", "top pods", "get pods --sort-by .metadata.name"] {
        let text = output_with("PATH", Path::new("/nonexistent"), line)?;
        ensure!(text.contains("not in PATH. Install it"), "{line}: {text}");
    }
    Ok(())
}

fn host_commands_follow_kubeconfig() -> anyhow::Result<()> {
    let cluster = Cluster::new()?;
    cluster.up()?;
    let kubeconfig = cluster.dir().join("admin.kubeconfig");

    for (line, expected) in [
        ("certificate list", "super-admin.kubeconfig"),
        ("cluster status", "certificates are valid until"),
        // If the check were missing, the absent file would keep this host's data safe.
        ("backup restore absent.tar.gz", "Nothing was changed. Pass '--data-dir"),
    ] {
        let text = output_with("KUBECONFIG", &kubeconfig, line)?;
        ensure!(text.contains(expected), "{line}: {text}");
    }
    Ok(())
}

fn edited_kubeconfig_is_used() -> anyhow::Result<()> {
    let cluster = Cluster::new()?;
    cluster.up()?;
    let kubeconfig = format!("--kubeconfig={}", cluster.dir().join("admin.kubeconfig").display());
    let set_namespace = ["config", "set-context", "--current", "--namespace", "kube-public"];
    host::output("kubectl", &[&[kubeconfig.as_str()][..], &set_namespace].concat())?;

    // The edit also survives a restart, which rewrites the kubeconfig.
    cluster.run_cli(&["down"])?;
    cluster.up()?;

    host::block_on(eventually("cluster-info is listed", async || {
        ensure!(cluster.run_cli(&["get", "configmaps"])?.contains("cluster-info"));
        Ok(())
    }))?;
    ensure!(!cluster.run_cli(&["get", "configmaps", "-n", "default"])?.contains("cluster-info"));
    Ok(())
}

fn client_binary_works() -> anyhow::Result<()> {
    let cluster = Cluster::new()?;
    cluster.up()?;
    let home = tempfile::tempdir()?;
    let kubeconfig = home.path().join("kubeconfig");
    std::fs::write(&kubeconfig, cluster.run_cli(&["kubeconfig"])?)?;

    let variable = format!("KUBECONFIG={}", kubeconfig.display());
    let binary = binary_path("ironctl")?.display().to_string();
    let client = |line: &str| {
        let mut arguments = vec!["-i", &variable, &binary];
        arguments.extend(line.split(' '));
        host::output("env", &arguments)
    };

    ensure!(client("get namespaces")?.contains("kube-system"));
    host::block_on(eventually("the host has reported", async || client("status").map(drop)))?;
    ensure!(client("volume list")?.contains("No local volumes"));

    ensure!(client("backup list")?.contains("No recovery points"));

    let error = client("image prune").err().context("it needs the image controller")?;
    ensure!(error.to_string().contains("Run it on a control-plane host"), "{error}");
    Ok(())
}

fn apply_takes_over_from_kubectl() -> anyhow::Result<()> {
    let cluster = Cluster::new()?;
    cluster.up()?;
    let kubeconfig = format!("--kubeconfig={}", cluster.dir().join("admin.kubeconfig").display());
    let file = cluster.dir().join("map.yaml").display().to_string();
    let write = |data: &str| {
        let manifest =
            format!("{{apiVersion: v1, kind: ConfigMap, metadata: {{name: m}}, data: {{{data}}}}}");
        std::fs::write(&file, manifest)
    };

    for mode in ["--server-side=false", "--server-side=true"] {
        write("kept: a, removed: b")?;
        host::output("kubectl", &[&kubeconfig, "apply", mode, "-f", &file])?;
        host::output(
            "kubectl",
            &[&kubeconfig, "patch", "cm/m", "-p", r#"{"data": {"other": "c"}}"#],
        )?;

        write("kept: a")?;
        cluster.run_cli(&["apply", "-f", &file])?;

        let data = cluster.run_cli(&["get", "cm/m", "-o", "jsonpath={.data}"])?;
        ensure!(data.trim() == r#"{"kept":"a","other":"c"}"#, "{mode}: {data}");
    }
    Ok(())
}

fn apply_takes_over_from_undo() -> anyhow::Result<()> {
    let cluster = Cluster::new()?;
    cluster.up()?;
    let file = cluster.dir().join("web.yaml").display().to_string();
    let get =
        |path: &str| cluster.run_cli(&["get", "deploy/web", "-o", &format!("jsonpath={path}")]);
    let apply = |env: &str| {
        let labels = json!({"app": "web"});
        let container = json!({"name": "c", "image": "web", "env": [{"name": env}]});
        let template = json!({"metadata": {"labels": labels}, "spec": {"containers": [container]}});
        let deployment = json!({
            "apiVersion": "apps/v1",
            "kind": "Deployment",
            "metadata": {"name": "web"},
            "spec": {"replicas": 0, "selector": {"matchLabels": labels}, "template": template},
        });
        std::fs::write(&file, deployment.to_string())?;
        cluster.run_cli(&["apply", "-f", &file])?;
        cluster.run_cli(&["rollout", "status", "deploy/web"])
    };

    apply("OLD")?;
    apply("NEW")?;
    cluster.run_cli(&["rollout", "undo", "deploy/web"])?;
    apply("NEW")?;

    let env = get("{.spec.template.spec.containers[0].env[*].name}")?;
    ensure!(env.trim() == "NEW", "{env}");
    Ok(())
}
