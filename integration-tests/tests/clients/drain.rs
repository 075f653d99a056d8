//! Tests `ironclad node drain --dry-run` against the drain that it predicts.

use anyhow::{Context as _, ensure};
use auth::cert_dir::CertDir;
use auth::pki::Subject;
use integration_tests::host;
use integration_tests::host::Trial;
use integration_tests::processes::repo_path;
use integration_tests::sandbox::Sandbox;
use serde_json::{Value, json};

pub(crate) fn trials() -> Vec<Trial> {
    vec![
        host::trial("drain_dry_run_predicts_the_drain", dry_run_predicts_the_drain),
        host::trial("drain_dry_run_needs_pods_why_in_all_namespaces", dry_run_is_authorized),
    ]
}

fn dry_run_predicts_the_drain() -> anyhow::Result<()> {
    // Put every workload on node-0.
    let sandbox = Sandbox::start("--nodes 2")?;
    sandbox.run_cli("node cordon node-1", 0)?;
    sandbox.run_cli("apply -f integration-tests/tests/clients/manifests/drain.yaml", 0)?;
    sandbox.wait("--for=jsonpath={.status.readyReplicas}=1 sts cache db fixed")?;
    sandbox.wait("--for=jsonpath={.status.numberReady}=2 ds/agent")?;
    sandbox.wait("--for=jsonpath={.status.currentHealthy}=1 pdb/queue")?;
    sandbox.wait("--for=jsonpath={.status.currentHealthy}=2 pdb/web")?;
    sandbox.wait("--for=condition=Ready pod/bare")?;
    sandbox.run_cli("node uncordon node-1", 0)?;
    sandbox.wait("--for=jsonpath={.metadata.name}{.spec.taints[*].key}=node-1 node/node-1")?;

    // The output is the documented one, apart from the generated name of the DaemonSet's pod.
    let state = || sandbox.run_cli("get pods,pdb -o yaml", 0);
    let before = state()?;
    let plan = sandbox.run_cli("node drain --dry-run node-0", 1)?;
    let agent = plan.split(' ').find(|word| word.contains("/agent-")).context(plan.clone())?;
    let page = std::fs::read_to_string(repo_path("docs/operations/remove-a-node.md"))?;
    ensure!(page.contains(&plan.replace(agent, "default/agent-x7k2p")), "{plan}");

    let both = sandbox.run_cli("node drain --dry-run node-0 node-1", 1)?;
    ensure!(both.contains("2 node(s) were unschedulable") && !both.contains("moves to"), "{both}");
    sandbox.run_cli("node drain --dry-run node-1", 0)?;
    ensure!(sandbox.run_cli("node drain --dry-run node-9", 1)?.contains("not found"));
    ensure!(state()? == before, "a dry run changed pods or PDBs");
    ensure!(!sandbox.run_cli("get nodes", 0)?.contains("SchedulingDisabled"));

    // The real drain names the PDB, which holds back no other pod.
    let drain = "node drain node-0 --force --delete-emptydir-data --timeout";
    let blocked = sandbox.run_cli(&format!("{drain} 10s"), 1)?;
    ensure!(blocked.contains("disruption budget queue needs 1 healthy pods"), "{blocked}");
    sandbox.wait("--for=jsonpath={.spec.nodeName}=node-1 pod/web-0")?;

    sandbox.run_cli("delete pdb queue", 0)?;
    sandbox.run_cli(&format!("{drain} 2m"), 0)?;
    sandbox.wait("--for=create pods cache-0 db-0 fixed-0 queue-0 web-1")?;
    sandbox.wait("--for=jsonpath={.spec.nodeName}=node-1 pods cache-0 queue-0 web-1")?;
    sandbox.wait("--for=jsonpath={.spec.nodeName}=node-0 pod/fixed-0")?;
    sandbox.wait("--for=condition=PodScheduled=False pod/db-0")
}

fn dry_run_is_authorized() -> anyhow::Result<()> {
    let sandbox = Sandbox::start("")?;
    let pki = CertDir::open(&sandbox.dir, jiff::Timestamp::now().as_second())?;
    pki.reissue_certificate("alice", &Subject::client("alice", None))?;

    let mut config: Value = serde_json::from_slice(&std::fs::read(pki.path("kubeconfig"))?)?;
    config["users"][0]["user"] =
        json!({"client-certificate": "alice.crt", "client-key": "alice.key"});
    std::fs::write(pki.path("alice"), config.to_string())?;
    let dry_run =
        format!("node drain --dry-run node-0 --kubeconfig {}", pki.path("alice").display());

    let grant = |kind: &str, role: &str| {
        let binding = json!({
            "apiVersion": "rbac.authorization.k8s.io/v1",
            "kind": kind,
            "metadata": {"name": format!("alice-{role}")},
            "roleRef": {"kind": "ClusterRole", "name": role},
            "subjects": [{"kind": "User", "name": "alice"}],
        });
        std::fs::write(pki.path("binding.json"), binding.to_string())?;
        sandbox.run_cli(&format!("apply -f {}", pki.path("binding.json").display()), 0)
    };

    // The scheduler's role can read nodes, pods and PDBs.
    grant("ClusterRoleBinding", "system:kube-scheduler")?;
    grant("RoleBinding", "cluster-admin")?;
    let denied = sandbox.run_cli(&dry_run, 1)?;
    ensure!(denied.contains(r#"cannot get resource "pods/why""#), "{denied}");

    grant("ClusterRoleBinding", "cluster-admin")?;
    sandbox.run_cli(&dry_run, 0).map(drop)
}
