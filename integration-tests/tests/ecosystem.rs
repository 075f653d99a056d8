//! Runs third-party software on a cluster. The tests are the scripts in
//! `integration-tests/ecosystem`, which are read at run time.

mod upstream;

use std::process::Command;

use anyhow::{Context as _, ensure};
use integration_tests::host::Trial;
use integration_tests::processes::repo_path;
use integration_tests::sandbox::sandbox_command;
use integration_tests::{Cluster, binary_path, host, newest, vm};

const SCRIPTS_DIR: &str = "integration-tests/ecosystem";
const OPERATOR: &str = "ironclad-ecosystem-go/bin/operator";

/// Each script's directory, and the files that it needs: in the cache, unless a path is absolute.
const SOFTWARE: &[(&str, &[&str])] = &[
    ("acme", &["ironclad-ecosystem-go/bin/pebble", "/usr/sbin/knotd"]),
    ("alertmanager", &["ironclad-alertmanager/usr/bin/prometheus-alertmanager", "/usr/bin/jq"]),
    ("ansible", &["ironclad-ansible/ansible"]),
    ("argo-cd", &["ironclad-ecosystem-conda/bin/argocd", "/usr/bin/git", "/usr/bin/redis-server"]),
    (
        "cert-manager",
        &["ironclad-ecosystem-go/bin/cert-manager", "ironclad-ecosystem-go/bin/pebble"],
    ),
    ("compose", &["ironclad-compose/bin/docker-compose"]),
    (
        "compose-differential",
        &[
            "ironclad-compose/bin/docker-compose",
            "/usr/bin/docker",
            "/usr/bin/docker-registry",
            "/usr/bin/jq",
            "/usr/bin/perl",
        ],
    ),
    ("csi-sanity", &["ironclad-ecosystem-go/bin/csi-sanity"]),
    (
        "edge-differential",
        &[
            "ironclad-ecosystem-conda/bin/traefik",
            "ironclad-nginx/usr/sbin/nginx",
            "ironclad-nodejs/bin/node",
        ],
    ),
    ("compose-restores", &[]),
    ("compose-tenants", &[]),
    ("external-metrics", &["ironclad-ecosystem-go/bin/test-adapter"]),
    ("gateway-api", &["ironclad-ecosystem-go/bin/gateway-conformance"]),
    ("helm-chart", &[]),
    ("helm-chart-tenants", &[]),
    ("https-route", &["/usr/bin/pebble", "/usr/sbin/dnsmasq"]),
    ("kube-state-metrics", &["ironclad-ecosystem-go/bin/kube-state-metrics"]),
    ("kueue", &["ironclad-ecosystem-go/bin/kueue"]),
    ("metrics-server", &["ironclad-ecosystem-go/bin/metrics-server"]),
    (
        "nginx-annotations",
        &["ironclad-ecosystem-conda/bin/traefik", "/usr/lib/python3/dist-packages/yaml"],
    ),
    ("nginx-locations", &["ironclad-nginx/usr/sbin/nginx"]),
    ("opentofu", &["ironclad-ecosystem-conda/bin/tofu"]),
    ("operator", &[OPERATOR]),
    ("patroni", &["ironclad-patroni/patroni", "/usr/share/postgresql"]),
    (
        "registry",
        &[
            "ironclad-ecosystem-go/bin/conformance",
            "/usr/bin/buildah",
            "/usr/bin/docker-registry",
            "/usr/bin/skopeo",
        ],
    ),
    ("snapshot-controller", &["ironclad-ecosystem-go/bin/snapshot-controller"]),
    ("traefik", &["ironclad-ecosystem-conda/bin/traefik"]),
];

pub(crate) fn trials() -> Vec<Trial> {
    let mut missing = host::missing_prerequisites();
    let tools = ["busybox", "curl", "helm", "kubectl", "openssl"];
    missing.extend(tools.into_iter().filter(|tool| vm::which(tool).is_none()));

    let mut trials = Vec::new();
    for &(software, files) in SOFTWARE {
        let mut missing = missing.clone();
        missing.extend(files.iter().filter(|file| !host::cache_path(file).exists()));

        let name = format!("root_{}_works_across_a_restart", software.replace('-', "_"));
        trials.push(host::trial_unless_missing(&missing, name, move || run_on_cluster(software)));
    }

    let differential = SOFTWARE.iter().filter(|(software, _)| *software == "compose-differential");
    let files = differential.flat_map(|(_, files)| *files);
    missing.extend(files.filter(|file| !host::cache_path(file).exists()));
    missing.extend(newest::missing());
    trials.push(host::trial_unless_missing(
        &missing,
        "root_compose_differential_with_newest_tools",
        || newest::run_test("ecosystem::root_compose_differential_works_across_a_restart"),
    ));

    for (suite, dir) in
        [("controller_runtime", "ironclad-controller-runtime"), ("kueue", "ironclad-kueue")]
    {
        let mut missing = host::missing_prerequisites();
        missing.extend(
            [dir, "ironclad-kubernetes"].into_iter().filter(|dir| !host::cache_path(dir).exists()),
        );
        let name = format!("root_envtest_passes_the_suites_of_{suite}");
        trials.push(host::trial_unless_missing(&missing, name, move || run_envtest_suites(dir)));
    }

    trials.extend(upstream::trials());
    trials.push(
        host::trial("operator_works_in_the_sandbox", operator_in_sandbox)
            .requires(OPERATOR, host::cache_path(OPERATOR).exists())
            .requires("kubectl", vm::which("kubectl").is_some()),
    );
    trials
}

fn run_on_cluster(software: &str) -> anyhow::Result<()> {
    host::add_uplink("192.0.2.10", "192.0.2.1")?;
    let cluster = Cluster::with_node()?;
    cluster.up()?;

    let ironclad = binary_path("ironclad")?;
    let binaries = ironclad.parent().context("the binary's directory")?;
    let mut script = Command::new(repo_path(&format!("{SCRIPTS_DIR}/{software}/test.sh")));
    script.env("PATH", format!("{}:{}", binaries.display(), std::env::var("PATH")?));
    run(script.env("CLUSTER_DIR", cluster.dir()))
}

fn run_envtest_suites(dir: &str) -> anyhow::Result<()> {
    // kube-apiserver does not start without a default route.
    host::add_uplink("192.0.2.10", "192.0.2.1")?;
    let mut script = Command::new(repo_path(&format!("{SCRIPTS_DIR}/envtest/test.sh")));
    run(script.arg(binary_path("ironclad")?).arg(host::cache_path(dir)))
}

fn operator_in_sandbox() -> anyhow::Result<()> {
    let mut sandbox = sandbox_command(&format!("-f {SCRIPTS_DIR}/operator/api.yaml"))?;
    run(sandbox.arg(format!("{SCRIPTS_DIR}/operator/test.sh")))
}

/// Runs a command without capturing its output, so that a test that hangs shows its progress.
fn run(command: &mut Command) -> anyhow::Result<()> {
    let status = command.status()?;
    ensure!(status.success(), "{} failed: {status}", command.get_program().display());
    Ok(())
}
