//! `--api-vip`: one kubeconfig works while control-plane hosts fail.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use integration_tests::apiservers::{Target, WatchStream};
use integration_tests::host::Trial;
use integration_tests::netns::{NetnsHost, addr_add_args};
use integration_tests::{binary_path, expect_error, host};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use testkit::wait::eventually;

pub(crate) fn trials() -> Vec<Trial> {
    let mut missing = host::missing_prerequisites();
    missing.extend(host::missing_kubectl());

    host::trials_unless_missing(
        &missing,
        vec![
            ("root_api_vip_moves_to_a_working_host", || host::block_on(moves_to_a_working_host())),
            ("root_api_vip_works_with_ipv6", || host::block_on(works_with_ipv6())),
        ],
    )
}

/// A host on the test's bridge. It is purged when dropped.
struct Host {
    name: &'static str,
    network: NetnsHost,
    dir: tempfile::TempDir,
}

impl Host {
    fn new(name: &'static str, address: &str) -> anyhow::Result<Self> {
        let network = NetnsHost::new(name, address)?;
        host::output("ip", &["link", "set", name, "master", "switch"])?;
        Ok(Self { name, network, dir: tempfile::tempdir()? })
    }

    fn ironclad(&self, line: &str) -> anyhow::Result<String> {
        let line = format!("{line} --data-dir {}", self.dir.path().display());
        let arguments: Vec<&str> = line.split_whitespace().collect();
        self.network.run(&binary_path("ironclad")?.to_string_lossy(), &arguments)
    }

    fn holds(&self, address: &str) -> bool {
        let addresses = self.network.run("ip", &["addr", "show", "dev", "lo"]);
        addresses.is_ok_and(|text| text.contains(&format!("{address}/")))
    }

    /// Saves the output of `ironclad kubeconfig`, which must name `server`.
    fn export_kubeconfig(&self, server: &str) -> anyhow::Result<tempfile::NamedTempFile> {
        let text = self.ironclad("kubeconfig")?;
        ensure!(text.contains(server) && !text.contains("tls-server-name"), "{text}");

        let file = tempfile::NamedTempFile::new()?;
        std::fs::write(&file, text)?;
        Ok(file)
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        if std::env::var_os("IRONCLAD_TEST_LOG").is_some() {
            let log = std::fs::read_to_string(self.dir.path().join("ironclad.log"));
            eprintln!("{}", log.unwrap_or_default());
        }
        if let Err(error) = self.ironclad("down --purge --force") {
            eprintln!("failed to purge {}: {error:#}", self.name);
        }
    }
}

/// Creates the bridge, on which the test itself is a client with `address`.
fn add_switch(address: &str) -> anyhow::Result<()> {
    host::output(
        "ip",
        &["link", "add", "switch", "address", "02:00:00:00:00:fe", "up", "type", "bridge"],
    )?;
    host::output("ip", &addr_add_args(address, "switch")).map(drop)
}

/// Waits until a write with this kubeconfig succeeds.
async fn expect_write(kubeconfig: &Path) -> anyhow::Result<()> {
    let kubeconfig = format!("--kubeconfig={}", kubeconfig.display());
    let line = "label --overwrite --request-timeout=3s namespace default written=yes";
    let arguments: Vec<&str> = line.split(' ').chain([kubeconfig.as_str()]).collect();

    let write = async || host::output("kubectl", &arguments).map(drop);
    eventually("a write through the virtual IP succeeds", write).await
}

/// Waits until exactly one host holds `address`, and it is not `former`.
async fn new_holder<'a>(
    hosts: &'a [Host],
    address: &str,
    former: &str,
) -> anyhow::Result<&'a Host> {
    eventually("one other host holds the virtual IP", async || {
        let holders: Vec<&Host> = hosts.iter().filter(|host| host.holds(address)).collect();
        let names: Vec<&str> = holders.iter().map(|host| host.name).collect();
        ensure!(names.len() == 1 && names != [former], "{names:?}");
        Ok(holders[0])
    })
    .await
}

async fn moves_to_a_working_host() -> anyhow::Result<()> {
    const VIP: &str = "10.82.0.100";
    add_switch("10.82.0.254/24")?;
    let hosts = [
        Host::new("n1", "10.82.0.1/24")?,
        Host::new("n2", "10.82.0.2/24")?,
        Host::new("n3", "10.82.0.3/24")?,
    ];

    expect_error(hosts[0].ironclad("up --api-vip 10.82.0.1"), "is an address of this host")?;
    hosts[0]
        .ironclad(&format!("up --detach --no-node --api-listen 0.0.0.0:7443 --api-vip {VIP}"))?;
    let kubeconfig = hosts[0].export_kubeconfig(&format!("https://{VIP}:7443"))?;

    // The other hosts join through the virtual IP, and learn it and the port from the cluster.
    let command = hosts[0].ironclad("token create --control-plane")?;
    ensure!(command.contains(&format!("--server https://{VIP}:7443")), "{command}");
    let join = command.strip_prefix("ironclad ").context("no join command")?;
    for host in &hosts[1..] {
        host.ironclad(&format!("{join} --detach --set cluster.mode=no-node"))?;
    }
    expect_write(kubeconfig.path()).await?;

    // A client that sends nothing notices the move, even if the holder hangs.
    let frozen = new_holder(&hosts, VIP, "").await?;
    let pki = hosts[0].dir.path().join("pki");
    let rest = Target::new(&format!("{VIP}:7443"), &pki, "admin", "h2")?.rest().await?;
    let mut watch = WatchStream::watch(&rest, "/api/v1/podtemplates?watch=1").await?;

    let pid = Pid::from_raw(host::read_pid(&frozen.dir.path().join("ironclad.pid"))?);
    kill(pid, Signal::SIGSTOP)?;
    let ended = tokio::time::timeout(Duration::from_secs(30), watch.next()).await;
    kill(pid, Signal::SIGCONT)?;
    ensure!(ended.context("the watch hangs")?.is_err());
    expect_write(kubeconfig.path()).await?;

    // A killed process cannot remove the address, so the kernel must.
    let first = new_holder(&hosts, VIP, "").await?;
    host::kill_cluster(first.dir.path())?;
    let second = new_holder(&hosts, VIP, first.name).await?;
    expect_write(kubeconfig.path()).await?;
    first.ironclad(if first.name == "n1" { "up --detach" } else { "join --detach" })?;

    // A host that clients still reach, but that has lost the quorum, gives the address up.
    let rules = "add table inet cut; \
                 add chain inet cut input { type filter hook input priority 0; }; \
                 add rule inet cut input tcp dport 2380 drop; \
                 add rule inet cut input tcp sport 2380 drop";
    second.network.run("nft", &[rules])?;
    new_holder(&hosts, VIP, second.name).await?;
    expect_write(kubeconfig.path()).await?;
    second.network.run("nft", &["delete table inet cut"]).map(drop)
}

async fn works_with_ipv6() -> anyhow::Result<()> {
    const VIP: &str = "fd00:82::100";
    add_switch("fd00:82::fe/64")?;
    let server = Host::new("n1", "fd00:82::1/64")?;

    let cidrs = "--service-cidr fd00:96::/112 --pod-cidr fd00:244::/56";
    server.ironclad(&format!("up --detach --no-node {cidrs} --api-vip {VIP}"))?;
    let kubeconfig = server.export_kubeconfig(&format!("https://[{VIP}]:6443"))?;
    expect_write(kubeconfig.path()).await?;

    server.ironclad("down")?;
    ensure!(!server.holds(VIP), "a stopped host keeps the virtual IP");
    Ok(())
}
