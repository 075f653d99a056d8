//! Three control-plane hosts and a worker, each with its own systemd and one service per daemon.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use integration_tests::netns::NetnsHost;
use integration_tests::systemd::{self, SystemdHost};
use integration_tests::{host, vm};
use testkit::wait::eventually_blocking;

use super::{add_test_files, run_steps};
use crate::cluster::rolling_upgrade::OLD_BINARY_VARIABLE;

const VIRTUAL_IP: &str = "10.83.0.100";
const TIMEOUT: Duration = Duration::from_secs(60);

/// The binary under test, and that of the older release, on each host.
const NEW_BINARY: &str = "/release/ironclad";
const OLD_BINARY: &str = "/old/ironclad";

/// A booted host on the test's bridge.
struct Host {
    name: String,
    systemd: SystemdHost,
    _network: NetnsHost,
}

impl Host {
    fn boot(number: usize, old_binary: Option<&PathBuf>) -> anyhow::Result<Self> {
        let name = format!("n{number}");
        let network = NetnsHost::new(&name, &format!("10.83.0.{number}/24"))?;
        host::output("ip", &["link", "set", &name, "master", "switch"])?;
        network.run("ip", &["route", "add", "default", "via", "10.83.0.254"])?;

        let root = systemd::debian_root()?;
        add_test_files(root.path())?;
        std::fs::write(root.path().join("etc/hostname"), &name)?;
        if let Some(binary) = old_binary {
            vm::install(binary, &root.path().join(&OLD_BINARY[1..]), root.path())?;
        }

        Ok(Self { name, systemd: SystemdHost::boot(root, Some(&network))?, _network: network })
    }

    /// Runs a shell command, and returns its output.
    fn run(&self, command: &str) -> anyhow::Result<String> {
        let output = self.systemd.command("bash")?.args(["-c", command]).output()?;
        let [stdout, stderr] = [&output.stdout, &output.stderr].map(|b| String::from_utf8_lossy(b));
        ensure!(output.status.success(), "{}: {command}: {stdout}{stderr}", self.name);
        Ok(stdout.into_owned())
    }

    /// Like `run`, for a command that must succeed at once. Prints the journal otherwise.
    fn must(&self, command: &str) -> anyhow::Result<String> {
        self.run(command).inspect_err(|_| drop(run_steps(&self.systemd, "report_failure")))
    }

    fn wait_for(&self, command: &str) -> anyhow::Result<String> {
        let result = eventually_blocking(TIMEOUT, command, || self.run(command));
        result.inspect_err(|_| drop(run_steps(&self.systemd, "report_failure")))
    }
}

/// Installs all hosts with `binary`, and runs the example application on them.
fn create_cluster(binary: &str, old_binary: Option<&PathBuf>) -> anyhow::Result<Vec<Host>> {
    host::output("ip", &["link", "add", "switch", "type", "bridge"])?;
    host::output("ip", &["link", "set", "switch", "up"])?;
    let hosts = (1..=4).map(|number| Host::boot(number, old_binary));
    let hosts = hosts.collect::<anyhow::Result<Vec<_>>>()?;

    hosts[0].must(&format!("{binary} install"))?;
    for (joining, flag) in hosts[1..].iter().zip(["--control-plane", "--control-plane", ""]) {
        let printed = hosts[0].must(&format!("ironclad token create {flag}"))?;
        let (_, flags) = printed.split_once("join ").context("no join command")?;
        joining.must(&format!("{binary} install {flags}"))?;
    }

    hosts[0].must(
        "ironclad apply -f /hello.yaml && ironclad scale -n hello deploy/hello --replicas 8",
    )?;
    hosts[0].must("timeout 120 ironclad rollout status -n hello deployment/hello")?;
    Ok(hosts)
}

fn containers(hosts: &[Host]) -> anyhow::Result<Vec<String>> {
    hosts.iter().map(|host| host.run("pgrep -x demo | sort -n")).collect()
}

/// A cluster that the older release has installed upgrades with its pods running.
pub(super) fn upgrade() -> anyhow::Result<()> {
    let old_binary = PathBuf::from(std::env::var_os(OLD_BINARY_VARIABLE).context("no old binary")?);
    let hosts = create_cluster(OLD_BINARY, Some(&old_binary))?;
    let before = containers(&hosts)?;
    hosts[1].must(r"printf '[node-agent]\npods_max = 50\n' >>/etc/ironclad/ironclad.toml")?;
    hosts[1].must(&format!("{OLD_BINARY} install"))?;

    for host in &hosts {
        host.must(&format!("{NEW_BINARY} upgrade"))?;
        host.must("! ironclad install | grep 'is ready$' | grep -v node-agent")?;
    }

    ensure!(containers(&hosts)? == before, "containers were started again");
    hosts[0].wait_for("ironclad get node n2 -o jsonpath={.status.capacity.pods} | grep -x 50")?;
    for host in &hosts {
        host.wait_for("ironclad status")?;
    }
    Ok(())
}

/// No daemon needs its own host's API server or store, and the virtual IP moves.
pub(super) fn fail_over() -> anyhow::Result<()> {
    let hosts = create_cluster(NEW_BINARY, None)?;
    let [first, second, third, worker] = &hosts[..] else { anyhow::bail!("not four hosts") };
    let before = containers(&hosts)?;

    for host in [first, second] {
        host.must(&format!("ironclad install --api-vip {VIRTUAL_IP}"))?;
    }
    let call_virtual_ip = format!("curl -sfk --max-time 2 https://{VIRTUAL_IP}:6443/readyz");
    worker.wait_for(&call_virtual_ip)?;

    for (service, symptom) in [("store", "?"), ("apiserver", "apiserver is failed")] {
        first.must(&format!("systemctl stop ironclad-{service}"))?;
        third
            .wait_for(&format!("ironclad cluster status | grep 10.83.0.1 | grep -F '{symptom}'"))?;

        // Only a node agent that reaches an API server runs a new pod.
        let pod = format!(
            "{{apiVersion: v1, kind: Pod, metadata: {{name: {service}}}, spec: {{nodeName: n1, \
             containers: [{{name: c, image: 'ironclad/pause:0.1.0'}}]}}}}"
        );
        first.wait_for(&format!("echo \"{pod}\" | ironclad apply -f -"))?;
        third
            .wait_for(&format!("ironclad wait --timeout 5s --for=condition=Ready pod/{service}"))?;
        worker.wait_for(&call_virtual_ip)?;
        first.must(&format!("systemctl start ironclad-{service}"))?;
    }

    worker.must("ironclad certificate rotate")?;
    first.must("ironclad certificate rotate-ca && ironclad certificate rotate-ca --finish")?;
    ensure!(containers(&hosts)? == before, "containers were started again");
    for host in &hosts {
        host.wait_for("ironclad status")?;
    }
    Ok(())
}
