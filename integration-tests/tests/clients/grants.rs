//! Tests of `ironclad access`. Each runs a function of `grants.sh` against a new cluster.

use std::process::Command;

use anyhow::ensure;
use integration_tests::host::Trial;
use integration_tests::processes::repo_path;
use integration_tests::{Cluster, binary_path, host};

pub(crate) fn trials() -> Vec<Trial> {
    let without_node = Vec::from_iter(host::missing_kubectl());
    let with_node = [host::missing_prerequisites(), without_node.clone()].concat();

    vec![
        host::trial_unless_missing(&without_node, "access_is_granted_renewed_and_revoked", || {
            run(&Cluster::new()?, "life_cycle")
        }),
        host::trial_unless_missing(
            &with_node,
            "root_node_access_roles_work_and_are_confined",
            || run(&Cluster::with_node()?, "roles"),
        ),
    ]
}

fn run(cluster: &Cluster, function: &str) -> anyhow::Result<()> {
    cluster.up()?;
    let scratch = tempfile::tempdir()?;

    let status = Command::new("bash")
        .arg(repo_path("integration-tests/tests/clients/grants.sh"))
        .arg(function)
        .env("IRONCLAD", binary_path("ironclad")?)
        .env("IRONCTL", binary_path("ironctl")?)
        .env("KUBECONFIG", cluster.dir().join("admin.kubeconfig"))
        .current_dir(scratch.path())
        .status()?;
    ensure!(status.success(), "grants.sh {function} has failed");
    Ok(())
}
