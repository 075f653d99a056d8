//! Joining and leaving a highly available control plane, without costing it its quorum.

use std::fs;

use anyhow::ensure;
use integration_tests::host::Trial;
use integration_tests::netns::NetnsHost;
use integration_tests::{binary_path, expect_error, host};
use testkit::wait::eventually;

pub(crate) fn trials() -> Vec<Trial> {
    host::trials(vec![
        ("root_node_member_with_a_lost_store_never_bootstraps", lost_store_never_bootstraps),
        ("root_node_purge_and_removal_preserve_the_quorum", purge_preserves_quorum),
        ("root_node_replacement_host_inherits_the_backup_target", replacement_inherits_target),
        ("root_node_join_token_is_hidden_from_other_users", join_token_is_hidden),
    ])
}

/// A host in its own network namespace, attached to the test's bridge. It is purged when dropped.
pub(super) struct Host {
    pub(super) name: String,
    pub(super) network: NetnsHost,
    pub(super) dir: tempfile::TempDir,
}

impl Host {
    /// Creates the hosts `n1` to `n<COUNT>`, and starts a cluster on the first.
    pub(super) fn start_network<const COUNT: usize>() -> anyhow::Result<[Self; COUNT]> {
        host::output("ip", &["link", "add", "switch", "up", "type", "bridge"])?;

        let hosts = (1..=COUNT).map(Self::new).collect::<anyhow::Result<Vec<_>>>()?;
        hosts[0].ironclad(&["up", "--detach", "--node-name", "n1"])?;
        hosts.try_into().map_err(|_| anyhow::anyhow!("wrong number of hosts"))
    }

    pub(super) fn new(number: usize) -> anyhow::Result<Self> {
        let name = format!("n{number}");
        let network = NetnsHost::new(&name, &format!("10.81.0.{number}/24"))?;
        host::output("ip", &["link", "set", &name, "master", "switch"])?;
        network.run("ip", &["route", "add", "default", "via", "10.81.0.254"])?;
        Ok(Self { name, network, dir: tempfile::tempdir()? })
    }

    pub(super) fn ironclad(&self, arguments: &[&str]) -> anyhow::Result<String> {
        self.ironclad_with_env(&[], arguments)
    }

    fn ironclad_with_env(&self, env: &[&str], arguments: &[&str]) -> anyhow::Result<String> {
        let binary = binary_path("ironclad")?.display().to_string();
        let dir = self.dir.path().to_string_lossy();
        self.network.run("env", &[env, &[&binary], arguments, &["--data-dir", &dir]].concat())
    }

    pub(super) fn join_control_plane(&self, via: &Self) -> anyhow::Result<()> {
        let command = via.ironclad(&["token", "create", "--control-plane"])?;
        let mut arguments: Vec<&str> = command.split_whitespace().skip(1).collect();
        arguments.extend(["--detach", "--node-name", &self.name]);
        self.ironclad(&arguments).map(drop)
    }

    /// Waits until a write through this host succeeds, which needs a quorum.
    pub(super) fn expect_quorum(&self) -> anyhow::Result<()> {
        host::block_on(eventually("a write succeeds", async || {
            self.ironclad(&["token", "create", "--quiet"]).map(drop)
        }))
    }

    pub(super) fn pid(&self) -> anyhow::Result<i32> {
        Ok(fs::read_to_string(self.dir.path().join("ironclad.pid"))?.trim().parse()?)
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        if std::env::var_os("IRONCLAD_TEST_LOG").is_some() {
            let log = fs::read_to_string(self.dir.path().join("ironclad.log"));
            eprintln!("{}", log.unwrap_or_default());
        }

        if let Err(error) = self.ironclad(&["down", "--purge", "--force"]) {
            eprintln!("failed to purge {}: {error:#}", self.name);
        }
    }
}

fn lost_store_never_bootstraps() -> anyhow::Result<()> {
    let [first, second, third] = Host::start_network()?;
    second.join_control_plane(&first)?;
    third.join_control_plane(&first)?;

    // A member that lost its log or its whole store must not start as a new cluster.
    first.ironclad(&["down"])?;
    fs::remove_dir_all(first.dir.path().join("store/log"))?;
    let accept_loss = first.ironclad(&["up", "--detach", "--accept-data-loss"]);
    expect_error(accept_loss, "one of several control-plane hosts")?;

    fs::remove_dir_all(first.dir.path().join("store"))?;
    expect_error(first.ironclad(&["up", "--detach"]), "already belongs to a cluster")?;

    // A purge removes the old member.
    let output = first.ironclad(&["down", "--purge"])?;
    ensure!(output.contains("Removed this host (10.81.0.1)"), "{output}");
    first.join_control_plane(&second)?;

    let cluster_id = |host: &Host| fs::read_to_string(host.dir.path().join("pki/cluster-id"));
    ensure!(cluster_id(&first)? == cluster_id(&third)?);

    // A host that joined must not come back with an empty store either.
    third.ironclad(&["down"])?;
    fs::remove_dir_all(third.dir.path().join("store"))?;
    expect_error(third.ironclad(&["join", "--detach"]), "already belongs to a cluster")?;
    first.expect_quorum()
}

fn replacement_inherits_target() -> anyhow::Result<()> {
    host::output("ip", &["link", "add", "switch", "up", "type", "bridge"])?;
    let [first, second, third] = [Host::new(1)?, Host::new(2)?, Host::new(3)?];
    let recipient = ::host::settings::RecoveryKey::generate().recipient;
    let file = format!(
        "[backup]\nrecipients = ['{recipient}']\ns3 = {{ url = 's3://bucket/lab', secret_access_key = 'hunter2' }}"
    );
    fs::write(first.dir.path().join("ironclad.toml"), file)?;
    first.ironclad(&["up", "--detach", "--node-name", "n1"])?;
    second.join_control_plane(&first)?;

    // The only host that was told the target is gone before its replacement joins.
    first.ironclad(&["down", "--purge"])?;
    third.join_control_plane(&second)?;
    let shown = third.ironclad(&["config", "show", "--changed", "backup"])?;
    ensure!(shown.contains("s3://bucket/lab"), "{shown}");
    let record = |host: &Host| fs::read_to_string(host.dir.path().join("cluster-config.json"));
    ensure!(record(&third)?.contains("hunter2"), "the credentials are missing");

    // A worker follows a change too, but gets no credentials.
    let worker = Host::new(4)?;
    let command = second.ironclad(&["token", "create"])?;
    let mut arguments: Vec<&str> = command.split_whitespace().skip(1).collect();
    arguments.extend(["--detach", "--node-name", &worker.name]);
    worker.ironclad(&arguments)?;

    third.ironclad(&["config", "set", "cluster.recovery=fast"])?;
    for host in [&second, &third, &worker] {
        let shown = host.ironclad(&["config", "show", "cluster.recovery"])?;
        ensure!(shown.contains("fast"), "{}: {shown}", host.name);
    }
    ensure!(!record(&worker)?.contains("hunter2"));
    Ok(())
}

fn purge_preserves_quorum() -> anyhow::Result<()> {
    let [first, second, third] = Host::start_network()?;
    second.join_control_plane(&first)?;
    third.join_control_plane(&first)?;

    // With the third member down, the second is needed, even before the leader has noticed.
    third.ironclad(&["down"])?;
    expect_error(second.ironclad(&["down", "--purge"]), "could lose their quorum")?;
    first.expect_quorum()?;

    // Without its certificates a member cannot leave. After a forced purge, joining replaces it.
    fs::remove_dir_all(third.dir.path().join("pki"))?;
    expect_error(third.ironclad(&["down", "--purge"]), "certificates in")?;
    third.ironclad(&["down", "--purge", "--force"])?;
    third.join_control_plane(&first)?;

    // A removed member exits instead of restarting forever.
    let pid = third.pid()?;
    first.ironclad(&["node", "remove", "n3"])?;
    host::block_on(eventually("the removed member exits", async || {
        ensure!(host::command_line(pid).is_empty());
        Ok(())
    }))?;
    expect_error(third.ironclad(&["join", "--detach"]), "permanently removed")?;
    third.ironclad(&["down", "--purge"])?;

    // One of two members cannot leave while it is stopped, because there is no quorum.
    second.ironclad(&["down"])?;
    expect_error(second.ironclad(&["down", "--purge"]), "could lose their quorum")?;

    second.ironclad(&["join", "--detach"])?;
    first.ironclad(&["down", "--purge"])?;
    second.expect_quorum()?;

    // The last member has no cluster to leave.
    second.ironclad(&["down"])?;
    second.ironclad(&["down", "--purge"]).map(drop)
}

fn join_token_is_hidden() -> anyhow::Result<()> {
    let [server, by_flag, by_file, by_env] = Host::start_network()?;
    let command = server.ironclad(&["token", "create"])?;
    let ["ironclad", "join", "--server", url, "--token", token, "--ca-hash", hash] =
        command.split_whitespace().collect::<Vec<_>>()[..]
    else {
        anyhow::bail!("unexpected join command: {command}");
    };

    let token_file = tempfile::NamedTempFile::new()?;
    fs::write(&token_file, format!("{token}\n"))?;
    let file_flag = format!("--token-file={}", token_file.path().display());
    let variable = format!("IRONCLAD_TOKEN={token}");

    // However the token is passed, it must not be visible in `/proc`.
    for (host, env, flags) in [
        (&by_flag, &[][..], &["--token", token][..]),
        (&by_file, &[], &[file_flag.as_str()]),
        (&by_env, &[variable.as_str()], &[]),
    ] {
        let join =
            ["join", "--server", url, "--ca-hash", hash, "--detach", "--node-name", &host.name];
        host.ironclad_with_env(env, &[&join, flags].concat())?;

        for file in ["cmdline", "environ"] {
            let contents = fs::read(format!("/proc/{}/{file}", host.pid()?))?;
            ensure!(!String::from_utf8_lossy(&contents).contains(token), "the token is in {file}");
        }
    }

    // `up` on a worker used to overwrite the cluster's CA certificate with a new one.
    by_flag.ironclad(&["down"])?;
    expect_error(by_flag.ironclad(&["up", "--detach"]), "Start it with 'ironclad join'")
}
