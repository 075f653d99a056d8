//! `ironclad certificate`: renewal, revocation, and rotation of the CA and the service account key.
#![allow(clippy::disallowed_methods)] // Test code.

use std::fs;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use auth::ca_bundle;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use integration_tests::host::Trial;
use integration_tests::{Cluster, binary_path, expect_error, host};
use serde_json::{Value, json};
use tempfile::NamedTempFile;
use testkit::wait::eventually;

use super::membership::Host;

/// The pause between the writes of the client that runs throughout a rotation.
const WRITE_INTERVAL: Duration = Duration::from_millis(500);

/// What the CLI says about a 401 response.
const UNAUTHORIZED: &str = "rejected the credentials";

const POD: &str = "{apiVersion: v1, kind: Pod, metadata: {name: web}, \
    spec: {nodeName: n4, containers: [{name: web, image: 'ironclad/demo:0.1.0'}]}}";

pub(crate) fn trials() -> Vec<Trial> {
    let mut trials = host::trials(vec![
        (
            "root_node_certificate_rotate_ca_keeps_the_cluster_available",
            rotate_ca_keeps_the_cluster_available,
        ),
        ("root_node_hosts_rejoin_after_a_restore_reverts_the_ca", restore_reverts_the_ca),
    ]);
    trials.extend([
        host::trial("certificate_revoke_admin_revokes_every_copy", revoke_admin_revokes_copies),
        host::trial("certificate_rotation_retires_old_tokens", rotation_retires_old_tokens),
        host::trial("certificate_rotate_ca_waits_for_an_absent_node", rotate_ca_waits_for_a_node),
    ]);
    trials
}

/// Runs an `ironclad` command line on some host.
type Cli<'a> = &'a dyn Fn(&str) -> anyhow::Result<String>;

fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

fn expect_output(cli: Cli, line: &str, expected: &str) -> anyhow::Result<String> {
    let output = cli(line)?;
    ensure!(output.contains(expected), "{line}: no {expected:?} in {output}");
    Ok(output)
}

fn file_with(text: &str) -> anyhow::Result<NamedTempFile> {
    let file = NamedTempFile::new()?;
    fs::write(&file, text)?;
    Ok(file)
}

/// Runs a command line with the credentials in `kubeconfig`.
fn run_as(cli: Cli, kubeconfig: &NamedTempFile, line: &str) -> anyhow::Result<String> {
    cli(&format!("{line} --kubeconfig {}", kubeconfig.path().display()))
}

fn apply(cli: Cli, manifest: &str) -> anyhow::Result<()> {
    let file = file_with(manifest)?;
    cli(&format!("apply -f {}", file.path().display())).map(drop)
}

/// Creates a service account token Secret, and returns a kubeconfig with its token.
fn token_kubeconfig(cluster: &Cluster, secret: &str) -> anyhow::Result<NamedTempFile> {
    let cli: Cli = &|line| cluster.run_cli(&words(line));
    let manifest = json!({
        "apiVersion": "v1", "kind": "Secret", "type": "kubernetes.io/service-account-token",
        "metadata": {"name": secret, "annotations": {"kubernetes.io/service-account.name": "robot"}},
    });
    apply(cli, &manifest.to_string())?;

    let mut token = String::new();
    host::block_on(eventually("the Secret gets a token", async || {
        let secret: Value = serde_json::from_str(&cli(&format!("get secret {secret} -o json"))?)?;
        let encoded = secret["data"]["token"].as_str().context("no token")?;
        token = String::from_utf8(BASE64_STANDARD.decode(encoded)?)?;
        Ok(())
    }))?;

    let mut kubeconfig: Value =
        serde_json::from_slice(&fs::read(cluster.dir().join("admin.kubeconfig"))?)?;
    kubeconfig["users"][0]["user"] = json!({"token": token});
    file_with(&kubeconfig.to_string())
}

fn revoke_admin_revokes_copies() -> anyhow::Result<()> {
    let cluster = Cluster::new()?;
    cluster.up()?;
    let cli: Cli = &|line| cluster.run_cli(&words(line));
    let copy_of = |file| file_with(&fs::read_to_string(cluster.dir().join(file))?);

    // The FlowSchema must exempt the group that the binding names, and no earlier one.
    let exempt_group = || {
        let path = "{.subjects[*].name}";
        let bound =
            cli(&format!("get clusterrolebinding ironclad:cluster-admins -o jsonpath={path}"))?;
        let path = "{.spec.rules[*].subjects[*].group.name}";
        let exempt = cli(&format!("get flowschema ironclad-cluster-admins -o jsonpath={path}"))?;
        ensure!(words(&bound).contains(&exempt.trim()), "{exempt} is not in {bound}");
        Ok(exempt)
    };

    let stolen = copy_of("admin.kubeconfig")?;
    let break_glass = copy_of("super-admin.kubeconfig")?;
    let first_group = exempt_group()?;

    // Renewal replaces keys, but revokes nothing.
    let key = || fs::read(cluster.dir().join("pki/scheduler.key"));
    let old_key = key()?;
    expect_output(cli, "certificate rotate", "Renewed")?;
    ensure!(key()? != old_key, "the scheduler kept its key");
    ensure!(fs::read(&stolen)? != fs::read(cluster.dir().join("admin.kubeconfig"))?);
    run_as(cli, &stolen, "get secrets")?;

    cli("certificate revoke-admin")?;
    expect_error(run_as(cli, &stolen, "get secrets"), "forbidden")?;
    ensure!(exempt_group()? != first_group);

    cluster.kill()?;
    cluster.up()?;
    expect_error(run_as(cli, &stolen, "get secrets"), "forbidden")?;

    // Deleting the binding revokes too, and the host issues a new kubeconfig.
    let stolen = copy_of("admin.kubeconfig")?;
    run_as(cli, &break_glass, "delete clusterrolebinding ironclad:cluster-admins")?;
    host::block_on(eventually("the kubeconfig is replaced", async || exempt_group().map(drop)))?;
    expect_error(run_as(cli, &stolen, "get secrets"), "forbidden")
}

fn rotation_retires_old_tokens() -> anyhow::Result<()> {
    let cluster = Cluster::new()?;
    cluster.up()?;
    let cli: Cli = &|line| cluster.run_cli(&words(line));
    let rotate = "certificate rotate-service-account-key --timeout 2m";

    // The service account has no role, so "forbidden" shows that its token was accepted.
    let expect = |kubeconfig, error| expect_error(run_as(cli, kubeconfig, "get secrets"), error);

    apply(cli, "{apiVersion: v1, kind: ServiceAccount, metadata: {name: robot}}")?;
    let old = token_kubeconfig(&cluster, "old")?;
    expect(&old, "forbidden")?;

    expect_output(cli, rotate, "Secret default/old")?;
    expect_output(cli, "certificate list", "is also trusted")?;
    expect_error(cli("certificate rotate-ca"), "the service account key is being rotated")?;

    // The rotation survives a crash, and both keys are trusted until it is finished.
    cluster.kill()?;
    cluster.up()?;
    let new = token_kubeconfig(&cluster, "new")?;
    expect_error(cli(&format!("{rotate} --finish")), "still depend on the old")?;
    expect(&old, "forbidden")?;
    expect(&new, "forbidden")?;

    expect_output(cli, &format!("{rotate} --finish --force"), "is retired")?;
    expect(&old, UNAUTHORIZED)?;
    expect(&new, "forbidden")
}

fn rotate_ca_waits_for_a_node() -> anyhow::Result<()> {
    // This host runs no node, so the Node of the same name belongs to another host.
    let cluster = Cluster::new()?.with_args(&["--node-name", "absent"]);
    cluster.up()?;
    let cli: Cli = &|line| cluster.run_cli(&words(line));
    apply(cli, "{apiVersion: v1, kind: Node, metadata: {name: absent}}")?;

    expect_output(cli, "certificate rotate-ca --timeout 2m", "node absent: start it")?;
    expect_error(cli("certificate rotate-ca --finish"), "still depend on the old CA")?;
    expect_output(cli, "certificate rotate-ca --finish --force", "is retired")?;
    expect_output(cli, "backup list", "rotation").map(drop)
}

/// Starts `rotate-ca` on `host`, and kills it with SIGKILL when it announces `step`.
fn kill_rotation_at(host: &Host, step: &str) -> anyhow::Result<()> {
    let script = format!(
        r#"coproc {{ exec "$0" certificate rotate-ca --timeout 3m --data-dir "$1"; }}
           pid=$COPROC_PID; exec 3<&"${{COPROC[0]}}"; grep -qF '{step}' <&3 && kill -9 $pid"#
    );
    let binary = binary_path("ironclad")?.display().to_string();
    host.network
        .run("bash", &["-c", &script, &binary, &host.dir.path().to_string_lossy()])
        .map(drop)
}

/// Runs `action` while a client on `client_host` keeps writing. The client tries each of
/// `kubeconfigs` in turn, as a load balancer would, and one of them must succeed every time.
fn while_writing(
    client_host: &Host,
    kubeconfigs: &[NamedTempFile],
    action: impl FnOnce() -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let is_done = AtomicBool::new(false);
    let write = || {
        let mut errors = Vec::new();
        for kubeconfig in kubeconfigs {
            match run_as(&|line| client_host.ironclad(&words(line)), kubeconfig, "token create") {
                Ok(_) => return Ok(()),
                Err(error) => errors.push(format!("{error:#}")),
            }
        }
        anyhow::bail!("no API server accepted a write: {errors:#?}")
    };

    std::thread::scope(|scope| {
        let client = scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                write()?;
                std::thread::sleep(WRITE_INTERVAL);
            }
            write()
        });

        let result = action();
        is_done.store(true, Ordering::Relaxed);
        result.and(client.join().ok().context("the client panicked")?)
    })
}

fn rotate_ca_keeps_the_cluster_available() -> anyhow::Result<()> {
    let hosts: [Host; 5] = Host::start_network()?;
    let [first, second, third, worker, late] = &hosts;
    let on_first: Cli = &|line| first.ironclad(&words(line));
    let on_third: Cli = &|line| third.ironclad(&words(line));
    let on_worker: Cli = &|line| worker.ironclad(&words(line));

    let bundle = |host: &Host| fs::read_to_string(host.dir.path().join("pki/ca.crt"));
    let export = || {
        let for_server = |n| file_with(&on_first(&format!("kubeconfig --server 10.81.0.{n}"))?);
        (1..=3).map(for_server).collect::<anyhow::Result<Vec<_>>>()
    };

    second.join_control_plane(first)?;
    third.join_control_plane(first)?;
    let join = on_first("token create")?;
    on_worker(&format!("{} --detach --node-name n4", join.trim_start_matches("ironclad")))?;

    apply(on_first, POD)?;
    on_first("wait --for=condition=Ready pod/web --timeout 90s")?;
    let container =
        || on_first("get pod web -o jsonpath={.status.containerStatuses[0].containerID}");
    let old_container = container()?;
    ensure!(old_container.contains("://"), "unexpected container ID {old_container:?}");
    let old_ca = bundle(first)?;

    // A client that knows only the old CA works throughout, and another host takes over the command.
    let old_kubeconfigs = export()?;
    while_writing(worker, &old_kubeconfigs, || {
        kill_rotation_at(first, "[1/3]")?;
        kill_rotation_at(second, "[2/3]")?;
        expect_output(on_third, "certificate rotate-ca --timeout 3m", "The new CA signs").map(drop)
    })?;
    expect_output(on_first, "certificate list", "--finish")?;
    expect_error(on_first("token create --control-plane"), "during a key rotation")?;

    let new_kubeconfigs = export()?;
    while_writing(worker, &new_kubeconfigs, || {
        expect_output(on_first, "certificate rotate-ca --finish --timeout 3m", "retired").map(drop)
    })?;

    // No host trusts the old CA any more.
    for (old, new) in old_kubeconfigs.iter().zip(&new_kubeconfigs) {
        run_as(on_worker, new, "get nodes")?;
        expect_error(run_as(on_worker, old, "get nodes"), "does not trust the CA")?;
    }
    for host in [first, second, third, worker] {
        ensure!(bundle(host)? == bundle(first)?, "{} has another bundle", host.name);
        ensure!(!ca_bundle::share_a_ca(&bundle(host)?, &old_ca), "{} has the old CA", host.name);
    }

    // The API server and the worker still authenticate each other, and the pod never restarted.
    host::block_on(eventually("the worker serves logs", async || {
        expect_output(on_third, "logs web", "listening on port").map(drop)
    }))?;
    ensure!(container()? == old_container, "the pod restarted");
    let published = on_first("get configmap kube-root-ca.crt -o jsonpath={.data.ca\\.crt}")?;
    ensure!(published.trim() == bundle(first)?.trim(), "pods get another bundle");

    // A host can join with the new keys, and learns of a revocation on another host.
    late.join_control_plane(first)?;
    on_first("certificate revoke-admin")?;
    expect_error(run_as(on_worker, &new_kubeconfigs[0], "get nodes"), "forbidden")?;
    late.expect_quorum()
}

fn restore_reverts_the_ca() -> anyhow::Result<()> {
    let [first, second, worker, stranger] = &Host::start_network()?;
    let on_first: Cli = &|line| first.ironclad(&words(line));
    let join_worker = |via: &Host| {
        let join = via.ironclad(&["token", "create"])?;
        worker.ironclad(&words(&format!(
            "{} --detach --node-name n4",
            join.trim_start_matches("ironclad")
        )))
    };

    second.join_control_plane(first)?;
    join_worker(first)?;
    apply(on_first, POD)?;
    on_first("wait --for=condition=Ready pod/web --timeout 90s")?;
    let container =
        || on_first("get pod web -o jsonpath={.status.containerStatuses[0].containerID}");
    let old_container = container()?;

    let scratch = tempfile::tempdir()?;
    let backup = scratch.path().join("backup.tar.gz").display().to_string();
    on_first(&format!("backup create --output {backup}"))?;
    on_first("certificate rotate-ca --timeout 3m")?;
    on_first("certificate rotate-ca --finish --timeout 3m")?;

    second.ironclad(&["down"])?;
    on_first("down")?;
    on_first(&format!("restore {backup} --allow-older --keep-credentials"))?;
    on_first("up --detach")?;

    // An unknown CA alone does not make a cluster this worker's own.
    stranger.ironclad(&["up", "--detach", "--no-node"])?;
    expect_error(join_worker(stranger), "belongs to another cluster")?;

    second.join_control_plane(first)?;
    second.expect_quorum()?;
    join_worker(first)?;
    host::block_on(eventually("the worker serves logs", async || {
        expect_output(on_first, "logs web", "listening on port").map(drop)
    }))?;
    ensure!(container()? == old_container, "the pod restarted");
    Ok(())
}
