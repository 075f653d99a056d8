//! Simulates another host with a network namespace and a veth pair.
//!
//! The namespace is anonymous and disappears with its last process.

use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::ensure;
use testkit::wait::eventually_blocking;

use crate::host;

/// Timeout for the namespace to appear.
const NETNS_TIMEOUT: Duration = Duration::from_secs(30);

/// A simulated host. Stop its processes before dropping it.
#[derive(Debug)]
pub struct NetnsHost {
    /// The process that keeps the namespace alive.
    keeper_process: Child,
    /// The local end of the veth pair.
    port: String,
}

/// Returns a command that is killed when the spawning thread exits. Spawn it from a long-lived
/// thread.
#[must_use]
pub fn command_with_pdeathsig(program: &str) -> Command {
    let mut command = Command::new("setpriv");
    command.args(["--pdeathsig", "KILL", program]);
    command.stdin(Stdio::null()).stdout(Stdio::null());
    command
}

/// Returns the `ip` arguments that add an address. Skips IPv6 duplicate address detection, which
/// takes two seconds.
#[must_use]
pub fn addr_add_args<'a>(address: &'a str, interface: &'a str) -> Vec<&'a str> {
    let args = ["addr", "add", address, "dev", interface, "nodad"];
    args[..if address.contains(':') { 6 } else { 5 }].to_vec()
}

/// Runs `job` in the network namespace at path `network`.
///
/// # Errors
///
/// Fails if it cannot be entered.
pub fn run_in_netns<T: Send>(network: &str, job: impl FnOnce() -> T + Send) -> anyhow::Result<T> {
    let network = std::fs::File::open(network)?;
    let inside = || {
        // The thread exits afterwards, so the namespace need not be restored.
        nix::sched::setns(network, nix::sched::CloneFlags::CLONE_NEWNET)?;
        Ok(job())
    };

    std::thread::scope(|scope| scope.spawn(inside).join())
        .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

impl NetnsHost {
    /// Creates a host with the CIDR `address` on `eth0`, whose local veth peer is `port`.
    ///
    /// # Errors
    ///
    /// Fails if a system call or tool fails.
    pub fn new(port: &str, address: &str) -> anyhow::Result<Self> {
        let keeper_process =
            command_with_pdeathsig("unshare").args(["--net", "sleep", "infinity"]).spawn()?;
        let new = Self { keeper_process, port: port.to_owned() };
        let parent_netns = std::fs::read_link("/proc/self/ns/net")?;
        let pid = new.keeper_process.id().to_string();

        eventually_blocking(NETNS_TIMEOUT, "a new network namespace", || {
            let netns = std::fs::read_link(format!("/proc/{pid}/ns/net"))?;
            ensure!(netns != parent_netns, "process {pid} is in {}", netns.display());
            Ok(())
        })?;

        for args in [
            &["link", "add", port, "type", "veth", "peer", "name", "eth0", "netns", &pid][..],
            &["link", "set", port, "up"],
        ] {
            host::output("ip", args)?;
        }

        new.run("ip", &["link", "set", "lo", "up"])?;
        new.run("ip", &["link", "set", "eth0", "up"])?;
        new.run("ip", &addr_add_args(address, "eth0"))?;
        Ok(new)
    }

    /// Runs a command on the host and returns its stdout.
    ///
    /// # Errors
    ///
    /// Fails with its stderr.
    pub fn run(&self, program: &str, args: &[&str]) -> anyhow::Result<String> {
        let netns_arg = self.namespace();
        let nsenter_args: Vec<&str> =
            [&netns_arg, program].into_iter().chain(args.iter().copied()).collect();
        host::output("nsenter", &nsenter_args)
    }

    /// Returns the `nsenter` argument that selects this namespace.
    #[must_use]
    pub fn namespace(&self) -> String {
        format!("--net=/proc/{}/ns/net", self.keeper_process.id())
    }
}

impl Drop for NetnsHost {
    fn drop(&mut self) {
        // Delete the veth now, because the kernel removes namespaces asynchronously.
        let _unplugged = host::output("ip", &["link", "del", &self.port]);
        // The process may already have exited.
        let _ended = self.keeper_process.kill();
        let _reaped = self.keeper_process.wait();
    }
}
