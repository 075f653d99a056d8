//! The runbooks of `docs/operations/disaster-recovery.md`. Each drill ends with a workload serving,
//! and with every write that was acknowledged before the recovery point.

use std::fs;
use std::time::Duration;

use anyhow::ensure;
use integration_tests::host::Trial;
use integration_tests::processes::repo_path;
use integration_tests::{expect_error, host};
use testkit::wait::eventually_blocking;

use super::membership::Host;

/// How long a cluster may take to converge. A leader election Lease of a lost host must expire.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(90);

/// The URL of the example application's NodePort, on any node.
const NODE_PORT_URL: &str = "http://127.0.0.1:30080/";

pub(crate) fn trials() -> Vec<Trial> {
    host::trials(vec![
        ("root_node_drill_only_control_plane_host_is_lost", only_host_is_lost),
        ("root_node_drill_one_of_three_loses_its_disk", one_of_three_loses_its_disk),
        ("root_node_drill_dead_host_is_replaced_at_another_address", dead_host_is_replaced),
        ("root_node_drill_two_of_three_are_lost", two_of_three_are_lost),
        ("root_node_drill_member_that_was_down_revives_no_credential", member_missed_a_revocation),
    ])
}

impl Host {
    fn apply(&self, manifest: &str) -> anyhow::Result<()> {
        let file = tempfile::NamedTempFile::new()?;
        fs::write(&file, manifest)?;
        self.ironclad(&["apply", "-f", &file.path().to_string_lossy()]).map(drop)
    }

    fn deploy_example(&self) -> anyhow::Result<()> {
        self.apply(&fs::read_to_string(repo_path("docs/examples/hello.yaml"))?)?;
        self.ironclad(&["rollout", "status", "-n", "hello", "deployment/hello"]).map(drop)
    }

    /// Creates twenty ConfigMaps whose names start with `prefix`.
    fn write_objects(&self, prefix: &str) -> anyhow::Result<()> {
        let object =
            |n| format!("---\napiVersion: v1\nkind: ConfigMap\nmetadata: {{name: {prefix}-{n}}}\n");
        self.apply(&(0..20).map(object).collect::<String>())
    }

    fn count_objects(&self, prefix: &str) -> anyhow::Result<usize> {
        Ok(self.ironclad(&["get", "configmaps"])?.matches(&format!("{prefix}-")).count())
    }

    /// Replaces the example's pods, and waits until `node` serves the new ones. This needs the
    /// controllers, the scheduler, the node agents and the proxy to follow the recovered store.
    fn expect_rollout_reaches(&self, node: &Self, greeting: &str) -> anyhow::Result<()> {
        let example = fs::read_to_string(repo_path("docs/examples/hello.yaml"))?;
        self.apply(&example.replace("Hello from Ironclad", greeting))?;
        self.ironclad(&["rollout", "restart", "-n", "hello", "deployment/hello"])?;

        eventually_blocking(RECOVERY_TIMEOUT, "the new pods serve", || {
            for _ in 0..10 {
                let page = node.network.run("curl", &["-sSm2", "--noproxy", "*", NODE_PORT_URL])?;
                ensure!(page.contains(greeting), "{page}");
            }
            Ok(())
        })
    }

    fn expect_healthy_members(&self, count: usize) -> anyhow::Result<()> {
        eventually_blocking(RECOVERY_TIMEOUT, "all members are healthy", || {
            let status = self.ironclad(&["cluster", "status"])?;
            let members = status.lines().filter(|line| line.starts_with("10.81."));
            ensure!(members.map(|line| line.ends_with(" ok")).eq(vec![true; count]), "{status}");
            Ok(())
        })
    }

    /// Kills Ironclad's own processes. Containers keep running.
    fn crash(&self) -> anyhow::Result<()> {
        let argument = format!("--data-dir {}", self.dir.path().display());
        let is_ours = |pid: &i32| host::command_line(*pid).replace('\0', " ").contains(&argument);

        eventually_blocking(RECOVERY_TIMEOUT, "the processes exit", || {
            let pids: Vec<i32> = host::processes().filter(is_ours).collect();
            host::kill(&pids)?;
            ensure!(pids.is_empty(), "{pids:?}");
            Ok(())
        })
    }

    /// Loses the host with its containers and its disk, without telling the cluster.
    fn destroy(&self) -> anyhow::Result<()> {
        self.crash()?;
        fs::remove_dir_all(self.dir.path().join("pki"))?;
        self.ironclad(&["down", "--purge", "--force"]).map(drop)
    }

    fn join_as_worker(&self, via: &Self) -> anyhow::Result<()> {
        let command = via.ironclad(&["token", "create"])?;
        let mut arguments: Vec<&str> = command.split_whitespace().skip(1).collect();
        arguments.extend(["--detach", "--node-name", &self.name]);
        self.ironclad(&arguments).map(drop)
    }
}

fn only_host_is_lost() -> anyhow::Result<()> {
    let [server, worker, spare] = Host::start_network()?;
    worker.join_as_worker(&server)?;
    server.deploy_example()?;
    server.write_objects("before")?;

    let scratch = tempfile::tempdir()?;
    let backup = scratch.path().join("backup").display().to_string();
    server.ironclad(&["backup", "create", "--output", &backup])?;
    expect_error(worker.ironclad(&["backup", "create"]), "this host is a worker")?;
    server.write_objects("after")?;

    // A new host with the same address, which is told to trust the worker: that follows by itself.
    server.destroy()?;
    drop(server);
    let replacement = Host::new(1)?;
    replacement.ironclad(&["restore", &backup, "--keep-credentials"])?;
    replacement.ironclad(&["up", "--detach"])?;
    ensure!(replacement.count_objects("before")? == 20 && replacement.count_objects("after")? == 0);
    replacement.expect_rollout_reaches(&worker, "same address")?;

    // The same backup again, on a host with another address: the worker needs a join command.
    replacement.destroy()?;
    ensure!(spare.ironclad(&["restore", &backup])?.contains("must join again"));
    spare.ironclad(&["up", "--detach"])?;
    worker.join_as_worker(&spare)?;
    ensure!(spare.count_objects("before")? == 20);
    spare.expect_rollout_reaches(&worker, "another address")
}

fn one_of_three_loses_its_disk() -> anyhow::Result<()> {
    let [first, second, third] = Host::start_network()?;
    second.join_control_plane(&first)?;
    third.join_control_plane(&first)?;
    first.deploy_example()?;
    first.write_objects("before")?;

    // The whole disk of the first host is lost. The others keep accepting writes.
    first.destroy()?;
    second.expect_quorum()?;
    second.write_objects("during")?;
    first.join_control_plane(&second)?;
    first.expect_healthy_members(3)?;

    // Only the store of the third is lost. It joins again without a purge.
    third.crash()?;
    fs::remove_dir_all(third.dir.path().join("store"))?;
    second.expect_quorum()?;
    third.join_control_plane(&second)?;
    third.expect_healthy_members(3)?;

    for host in [&first, &third] {
        ensure!(host.count_objects("before")? == 20 && host.count_objects("during")? == 20);
    }
    first.expect_rollout_reaches(&first, "three again")
}

fn dead_host_is_replaced() -> anyhow::Result<()> {
    let [first, second, third, replacement] = Host::start_network()?;
    second.join_control_plane(&first)?;
    third.join_control_plane(&first)?;
    third.destroy()?;
    first.expect_quorum()?;
    first.ironclad(&["delete", "node", "n3"])?;

    // The member outlives its Node, and has a vote.
    expect_error(replacement.join_control_plane(&first), "ironclad node delete 10.81.0.3")?;

    // A worker that reports the address of a member does not take that member with it.
    first.apply(
        "{apiVersion: v1, kind: Node, metadata: {name: liar}, \
         status: {addresses: [{type: InternalIP, address: 10.81.0.3}]}}",
    )?;
    first.ironclad(&["node", "delete", "liar"])?;
    ensure!(first.ironclad(&["cluster", "status"])?.contains("10.81.0.3"));

    // Neither a wrong name nor a worker that is named after a member costs a working one.
    expect_error(first.ironclad(&["node", "delete", "n2"]), "would have no quorum")?;
    ensure!(!first.ironclad(&["get", "nodes"])?.contains("SchedulingDisabled"));
    first.apply("{apiVersion: v1, kind: Node, metadata: {name: 10.81.0.1}}")?;
    first.ironclad(&["node", "delete", "10.81.0.1"])?;
    expect_error(first.ironclad(&["node", "delete", "10.81.0.1"]), "a working store member")?;

    first.ironclad(&["node", "delete", "n3"])?;
    first.expect_healthy_members(2)?;
    replacement.join_control_plane(&first)?;
    first.expect_healthy_members(3)?;

    // The cluster tolerates a failure again, and a member can be named by its address.
    second.destroy()?;
    first.expect_quorum()?;
    first.ironclad(&["node", "delete", "10.81.0.2"])?;
    first.expect_healthy_members(2)
}

fn two_of_three_are_lost() -> anyhow::Result<()> {
    // Join commands then name the virtual IP, on which no store listens.
    let [first, survivor, third] = Host::start_network()?;
    first.ironclad(&["down"])?;
    first.ironclad(&["up", "--detach", "--api-vip", "10.81.0.100"])?;
    survivor.join_control_plane(&first)?;
    third.join_control_plane(&first)?;
    first.deploy_example()?;

    survivor.ironclad(&["down"])?;
    expect_error(survivor.ironclad(&["cluster", "reset"]), "the quorum is not lost")?;
    survivor.ironclad(&["join", "--detach"])?;

    // Without the third host, a write is acknowledged only once the survivor has it.
    third.destroy()?;
    first.expect_quorum()?;
    first.write_objects("before")?;
    first.crash()?;

    // The survivor says what is wrong, and gives its data.
    eventually_blocking(RECOVERY_TIMEOUT, "the survivor reports the lost quorum", || {
        expect_error(survivor.ironclad(&["cluster", "status"]), "ironclad cluster reset")
    })?;
    let scratch = tempfile::tempdir()?;
    let backup = scratch.path().join("backup").display().to_string();
    expect_error(survivor.ironclad(&["backup", "create"]), "cannot reach a quorum")?;
    survivor.ironclad(&["backup", "create", "--offline", "--output", &backup])?;
    survivor.ironclad(&["backup", "verify", &backup])?;

    survivor.ironclad(&["down"])?;
    survivor.ironclad(&["cluster", "reset", "--stopped-last"])?;
    survivor.ironclad(&["join", "--detach"])?;
    ensure!(survivor.count_objects("before")? == 20);
    survivor.write_objects("after")?;

    // One host returns with its old store, and the other with an empty disk.
    expect_error(first.ironclad(&["up", "--detach"]), "was reset or restored")?;
    eventually_blocking(RECOVERY_TIMEOUT, "the survivor holds the virtual IP", || {
        let url = "https://10.81.0.100:6443/version";
        first.network.run("curl", &["-sSkm2", "--noproxy", "*", url]).map(drop)
    })?;
    first.join_control_plane(&survivor)?;
    third.join_control_plane(&survivor)?;
    survivor.expect_healthy_members(3)?;
    ensure!(first.count_objects("before")? == 20 && first.count_objects("after")? == 20);
    survivor.expect_rollout_reaches(&first, "reset")
}

fn member_missed_a_revocation() -> anyhow::Result<()> {
    let [first, second, stale] = Host::start_network()?;
    second.join_control_plane(&first)?;
    stale.join_control_plane(&first)?;

    let create_token = || -> anyhow::Result<String> {
        let token = first.ironclad(&["token", "create", "--quiet"])?;
        Ok(token.split('.').next().unwrap_or_default().to_owned())
    };
    let revoked = create_token()?;
    let kept = create_token()?;
    let scratch = tempfile::tempdir()?;
    let backup = scratch.path().join("backup").display().to_string();
    first.ironclad(&["backup", "create", "--output", &backup])?;

    // The later write shows that this member's store is a successor of the backup.
    stale.write_objects("later")?;
    stale.ironclad(&["down"])?;
    first.expect_quorum()?;
    first.ironclad(&["token", "delete", &revoked])?;
    second.ironclad(&["down"])?;
    first.ironclad(&["down"])?;

    expect_error(stale.ironclad(&["cluster", "reset"]), "--stopped-last")?;
    stale.ironclad(&["restore", &backup, "--allow-older"])?;
    stale.ironclad(&["join", "--detach"])?;
    ensure!(!stale.ironclad(&["token", "list"])?.contains(&revoked));
    stale.ironclad(&["down"])?;

    first.ironclad(&["restore", &backup, "--allow-older", "--stopped-last"])?;
    first.ironclad(&["up", "--detach"])?;
    let tokens = first.ironclad(&["token", "list"])?;
    ensure!(tokens.contains(&kept) && !tokens.contains(&revoked), "{tokens}");
    Ok(())
}
