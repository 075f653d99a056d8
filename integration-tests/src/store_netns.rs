//! A three-member store for fault injection. Each member has its own network namespace and a small
//! tmpfs disk, and a bridge connects them to the test.
//!
//! No cleanup is needed: the namespaces are anonymous, mounts live in the test's mount namespace,
//! and children die with their parent.
#![allow(clippy::disallowed_methods)] // Test code.

use std::fs::File;
use std::io::Write as _;
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use daemon::net::channel::KeepAlive;
use daemon::net::tls::{ClientIdentity, ClientTls};
use nix::sched::CloneFlags;
use nix::sys::signal::Signal;

use crate::netns::{NetnsHost, command_with_pdeathsig};
use crate::{binary_path, host};

/// Members of the cluster.
pub const MEMBERS: usize = 3;

/// Size of each member's disk, and the free space that the member reserves.
const DISK_MOUNT_OPTIONS: &str = "size=96m";
const RESERVE_BYTES: u64 = 16 << 20;

/// Entries between snapshots. It is low so that a lagging member needs a snapshot.
const SNAPSHOT_ENTRIES: u64 = 60;

/// The test's address on the bridge.
const BRIDGE_ADDRESS: &str = "10.77.0.1/24";

/// Keepalive settings with which clients detect an unresponsive member quickly.
const KEEPALIVE: KeepAlive =
    KeepAlive { interval: Duration::from_secs(1), timeout: Duration::from_secs(2) };

/// The direction in which a member is partitioned from its peers. Clients can still reach it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Partition {
    /// Drops traffic in both directions.
    Both,
    /// Drops traffic from peers.
    Inbound,
    /// Drops traffic to peers.
    Outbound,
}

/// The simulated hosts and their store processes.
pub struct NetnsStoreCluster {
    dir: tempfile::TempDir,
    nodes: Vec<Node>,
}

struct Node {
    host: NetnsHost,
    store: Option<Child>,
}

impl NetnsStoreCluster {
    /// Creates the hosts without starting members. Moves the calling thread into a new mount
    /// namespace.
    ///
    /// # Errors
    ///
    /// Fails if a system call or tool fails.
    pub fn build() -> anyhow::Result<Self> {
        nix::sched::unshare(CloneFlags::CLONE_NEWNS).context("unshare")?;
        host::output("mount", &["--make-rprivate", "/"])?;

        for args in [
            &["link", "add", "switch", "type", "bridge"][..],
            &["addr", "add", BRIDGE_ADDRESS, "dev", "switch"],
            &["link", "set", "switch", "up"],
        ] {
            host::output("ip", args)?;
        }

        let mut cluster = Self { dir: tempfile::tempdir()?, nodes: Vec::new() };
        let pki = cluster.dir.path().join("pki").display().to_string();
        let named: Vec<String> =
            (0..MEMBERS).map(|index| format!("m{index}={}", address(index))).collect();
        let nodes = named.iter().flat_map(|node| ["--node", node.as_str()]);
        let args: Vec<&str> = [pki.as_str()].into_iter().chain(nodes).collect();

        host::output(&binary_path("ironclad-pki")?.display().to_string(), &args)?;
        for index in 0..MEMBERS {
            cluster.add(index)?;
        }

        Ok(cluster)
    }

    fn add(&mut self, index: usize) -> anyhow::Result<()> {
        let port = format!("port{index}");
        let host = NetnsHost::new(&port, &format!("{}/24", address(index)))?;
        self.nodes.push(Node { host, store: None });
        host::output("ip", &["link", "set", &port, "master", "switch"])?;

        let disk = self.disk(index).display().to_string();
        std::fs::create_dir(&disk)?;
        host::output("mount", &["-t", "tmpfs", "-o", DISK_MOUNT_OPTIONS, "disk", &disk]).map(drop)
    }

    fn disk(&self, index: usize) -> PathBuf {
        self.dir.path().join(format!("m{index}"))
    }

    fn log_file(&self, index: usize) -> PathBuf {
        self.dir.path().join(format!("m{index}.log"))
    }

    /// Returns a member's log across all restarts.
    ///
    /// # Errors
    ///
    /// Fails if it never started.
    pub fn log(&self, index: usize) -> anyhow::Result<String> {
        Ok(std::fs::read_to_string(self.log_file(index))?)
    }

    /// Connects to a member with short keepalives.
    ///
    /// # Errors
    ///
    /// Fails if the certificates cannot be read.
    pub fn channel(&self, index: usize) -> anyhow::Result<daemon::Channel> {
        let read = |name: &str| std::fs::read_to_string(self.dir.path().join("pki").join(name));
        let tls = ClientTls {
            ca: read("ca.crt")?,
            identity: Some(ClientIdentity { cert: read("admin.crt")?, key: read("admin.key")? }),
            server_name: None,
        };

        let url = format!("https://{}:2379", address(index));
        daemon::net::channel::connect_with(&url, Some(&tls), KEEPALIVE)
    }

    /// Starts a stopped member.
    ///
    /// # Errors
    ///
    /// Fails if it cannot be spawned.
    pub fn start(&mut self, index: usize) -> anyhow::Result<()> {
        let log = File::options().create(true).append(true).open(self.log_file(index))?;
        let child = command_with_pdeathsig("nsenter")
            .arg(self.nodes[index].host.namespace())
            .arg(binary_path("ironclad-store")?)
            .args(self.settings(index).iter().flat_map(|setting| ["--set", setting.as_str()]))
            .stderr(log)
            .spawn()?;
        self.nodes[index].store = Some(child);

        Ok(())
    }

    fn settings(&self, index: usize) -> Vec<String> {
        let pki = self.dir.path().join("pki").display().to_string();
        let peer_urls =
            (0..MEMBERS).map(|index| format!("m{index}=https://{}:2380", address(index)));
        let mut settings = vec![
            format!("name=m{index}"),
            format!("data_dir={}", self.disk(index).join("data").display()),
            format!("initial_cluster={}", peer_urls.collect::<Vec<_>>().join(",")),
            format!("disk_reserve_bytes={RESERVE_BYTES}"),
            format!("snapshot_entries={SNAPSHOT_ENTRIES}"),
        ];

        for (side, port) in [("client", 2379), ("peer", 2380)] {
            settings.extend([
                format!("{side}.listen={}:{port}", address(index)),
                format!("{side}.tls=files"),
                format!("{side}.files.ca={pki}/ca.crt"),
                format!("{side}.files.cert={pki}/node-m{index}.crt"),
                format!("{side}.files.key={pki}/node-m{index}.key"),
            ]);
        }

        settings
    }

    /// Sends a signal to a member.
    ///
    /// # Errors
    ///
    /// Fails if it is not running.
    pub fn signal(&self, index: usize, signal: Signal) -> anyhow::Result<()> {
        let store = self.nodes[index].store.as_ref().context("the member is not running")?;
        let pid = nix::unistd::Pid::from_raw(i32::try_from(store.id())?);
        Ok(nix::sys::signal::kill(pid, signal)?)
    }

    /// Kills a member with SIGKILL if it is running.
    ///
    /// # Errors
    ///
    /// Fails if a system call fails.
    pub fn kill(&mut self, index: usize) -> anyhow::Result<()> {
        let Some(mut store) = self.nodes[index].store.take() else { return Ok(()) };
        store.kill()?;
        store.wait()?;
        Ok(())
    }

    /// Returns a member's exit status if it exited on its own.
    ///
    /// # Errors
    ///
    /// Fails if waiting fails.
    pub fn exit_status(&mut self, index: usize) -> anyhow::Result<Option<ExitStatus>> {
        let Some(store) = &mut self.nodes[index].store else { return Ok(None) };
        let status = store.try_wait()?;
        if status.is_some() {
            self.nodes[index].store = None;
        }

        Ok(status)
    }

    /// Partitions a member from its peers.
    ///
    /// # Errors
    ///
    /// Fails if `nft` fails.
    pub fn partition(&self, index: usize, direction: Partition) -> anyhow::Result<()> {
        let others = (0..MEMBERS).filter(|other| *other != index).map(address);
        let others = others.collect::<Vec<_>>().join(", ");
        let mut rules = String::from("table inet chaos {\n");

        for (chain, field, directions) in [
            ("input", "saddr", [Partition::Both, Partition::Inbound]),
            ("output", "daddr", [Partition::Both, Partition::Outbound]),
        ] {
            if directions.contains(&direction) {
                rules += &format!(
                    "chain {chain} {{ type filter hook {chain} priority 0; \
                     ip {field} {{ {others} }} drop; }}\n"
                );
            }
        }

        rules += "}\n";
        let mut nft = Command::new("nsenter")
            .args([&self.nodes[index].host.namespace(), "nft", "-f", "-"])
            .stdin(Stdio::piped())
            .spawn()?;
        nft.stdin.take().context("no input")?.write_all(rules.as_bytes())?;
        ensure!(nft.wait()?.success(), "nft rejected the rules:\n{rules}");

        Ok(())
    }

    /// Heals a member's partition.
    ///
    /// # Errors
    ///
    /// Fails if `nft` fails.
    pub fn heal_partition(&self, index: usize) -> anyhow::Result<()> {
        self.nodes[index].host.run("nft", &["delete", "table", "inet", "chaos"]).map(drop)
    }

    /// Fills a member's disk until `left_bytes` remain.
    ///
    /// # Errors
    ///
    /// Fails if the disk cannot be queried or filled.
    pub fn fill_disk(&self, index: usize, left_bytes: u64) -> anyhow::Result<()> {
        let disk = self.disk(index);
        let free = nix::sys::statvfs::statvfs(&disk)?;
        let free = free.blocks_available() * free.fragment_size();
        let bytes = free.saturating_sub(left_bytes).to_string();
        let file = disk.join("filler").display().to_string();

        // The member writes concurrently, so the allocation can fail. The disk is then full anyway.
        let filled = host::output("fallocate", &["-l", &bytes, &file]);
        ensure!(filled.is_ok() || left_bytes == 0, "{filled:?}");
        Ok(())
    }

    /// Frees the space taken by `fill_disk`.
    ///
    /// # Errors
    ///
    /// Fails if the filler file cannot be removed.
    pub fn free_disk(&self, index: usize) -> anyhow::Result<()> {
        let file = self.disk(index).join("filler");
        if file.exists() { Ok(std::fs::remove_file(file)?) } else { Ok(()) }
    }

    /// Returns the free space in bytes below which a member reports a full disk.
    #[must_use]
    pub fn reserve_bytes() -> u64 {
        RESERVE_BYTES
    }
}

fn address(index: usize) -> String {
    format!("10.77.0.{}", index + 11)
}

impl Drop for NetnsStoreCluster {
    fn drop(&mut self) {
        for node in &mut self.nodes {
            if let Some(mut store) = node.store.take() {
                // The process may already have exited.
                let _ended = store.kill();
                let _reaped = store.wait();
            }
        }

        for index in 0..self.nodes.len() {
            let disk = self.disk(index).display().to_string();
            if let Err(error) = host::output("umount", &["--lazy", &disk]) {
                eprintln!("{error:#}");
            }
        }
    }
}
