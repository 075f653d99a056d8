//! Another machine, as far as a kernel can pretend: a network namespace with a cable to ours.
//!
//! The namespace has no name, and goes with the last process in it.
#![allow(clippy::disallowed_methods)] // of tests only

use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::ensure;

use crate::host;

/// How long a namespace may take to be there.
const PATIENCE: Duration = Duration::from_secs(30);

/// The machine. Whoever runs on it is to be stopped before it is dropped.
#[derive(Debug)]
pub struct Neighbour {
    /// Keeps the network namespace.
    holder: Child,
    /// The near end of the cable.
    port: String,
}

/// A program that dies with the thread that starts it, which must be one that stays.
#[must_use]
pub fn bound(program: &str) -> Command {
    let mut command = Command::new("setpriv");
    command.args(["--pdeathsig", "KILL", program]);
    command.stdin(Stdio::null()).stdout(Stdio::null());
    command
}

/// The words that tell `ip` to give an interface an address. Nobody else has one of ours, so nobody is asked, which takes IPv6 two
/// seconds.
#[must_use]
pub fn addition<'a>(address: &'a str, interface: &'a str) -> Vec<&'a str> {
    let words = ["addr", "add", address, "dev", interface, "nodad"];
    words[..if address.contains(':') { 6 } else { 5 }].to_vec()
}

/// Does something in the network namespace of this file.
///
/// # Errors
/// When it cannot be entered.
pub fn within<T: Send>(network: &str, job: impl FnOnce() -> T + Send) -> anyhow::Result<T> {
    let network = std::fs::File::open(network)?;
    let inside = || {
        // This thread is of no other use afterwards.
        nix::sched::setns(network, nix::sched::CloneFlags::CLONE_NEWNET)?;
        Ok(job())
    };
    std::thread::scope(|scope| scope.spawn(inside).join())
        .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

impl Neighbour {
    /// A machine with this address (and the length of its network's prefix) on `eth0`, the other end of which is `port` here.
    ///
    /// # Errors
    /// When the kernel refuses, or a program is missing.
    pub fn new(port: &str, address: &str) -> anyhow::Result<Self> {
        let holder = bound("unshare").args(["--net", "sleep", "infinity"]).spawn()?;
        let new = Self { holder, port: port.to_owned() };
        let own = std::fs::read_link("/proc/self/ns/net")?;
        let pid = new.holder.id().to_string();
        let deadline = Instant::now() + PATIENCE;
        while std::fs::read_link(format!("/proc/{pid}/ns/net")).is_ok_and(|ns| ns == own) {
            ensure!(Instant::now() < deadline, "no network namespace");
            std::thread::sleep(Duration::from_millis(5));
        }
        for words in [
            &["link", "add", port, "type", "veth", "peer", "name", "eth0", "netns", &pid][..],
            &["link", "set", port, "up"],
        ] {
            host::output("ip", words)?;
        }
        new.run("ip", &["link", "set", "lo", "up"])?;
        new.run("ip", &["link", "set", "eth0", "up"])?;
        new.run("ip", &addition(address, "eth0"))?;
        Ok(new)
    }

    /// Runs a program on the machine and returns what it prints.
    ///
    /// # Errors
    /// When it fails, with what it said.
    pub fn run(&self, program: &str, words: &[&str]) -> anyhow::Result<String> {
        let place = self.namespace();
        let all: Vec<&str> = [&place, program].into_iter().chain(words.iter().copied()).collect();
        host::output("nsenter", &all)
    }

    /// The machine's network, as `nsenter` is told it.
    #[must_use]
    pub fn namespace(&self) -> String {
        format!("--net=/proc/{}/ns/net", self.holder.id())
    }
}

impl Drop for Neighbour {
    fn drop(&mut self) {
        // The kernel takes its time to remove a namespace, and the cable with it.
        let _unplugged = host::output("ip", &["link", "del", &self.port]);
        // Whoever has ended is gone already.
        let _ended = self.holder.kill();
        let _reaped = self.holder.wait();
    }
}
