//! A disk that can lose power: ext4 on a loop device, which is shut down without flushing its page
//! cache or its journal. Unlike `vm::cut_power`, this needs no virtual machine.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::ensure;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use testkit::wait::eventually_blocking;

use crate::host;

/// The image is sparse, and large enough not to cause disk pressure.
const DISK_BYTES: u64 = 6 << 30;

/// With these, ext4 makes little durable that a program has not synced.
const MOUNT_OPTIONS: &str = "loop,commit=600,noauto_da_alloc";

/// Calls `EXT4_IOC_SHUTDOWN` with `EXT4_GOING_FLAGS_NOLOGFLUSH`, as `xfs_io -x -c shutdown` does.
/// Every Debian has Perl, and Rust would need `unsafe`.
const SHUTDOWN_SCRIPT: &str =
    "open(DIR, '<', shift) && ioctl(DIR, 0x8004587d, $flags = pack('L', 2)) or die $!";

const EXIT_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(30);

/// A mounted disk. Dropping it unmounts and deletes it.
#[derive(Debug)]
pub struct VolatileDisk {
    scratch: tempfile::TempDir,
}

/// Returns the prerequisites for a [`VolatileDisk`] that this host is missing.
#[must_use]
pub fn missing_prerequisites() -> Vec<&'static str> {
    let mut missing = host::missing_among(&["root"]);
    missing.extend((!Path::new("/dev/loop-control").exists()).then_some("loop devices"));
    missing
}

impl VolatileDisk {
    /// Creates and mounts an empty disk.
    ///
    /// # Errors
    ///
    /// Fails if a tool fails.
    pub fn new() -> anyhow::Result<Self> {
        let disk = Self { scratch: tempfile::tempdir()? };
        std::fs::File::create(disk.path("image"))?.set_len(DISK_BYTES)?;
        std::fs::create_dir(disk.dir())?;

        host::output("mkfs.ext4", &["-q", "-O", "^fast_commit", &disk.path("image")])?;
        disk.mount()?;
        Ok(disk)
    }

    /// Returns its mount point.
    #[must_use]
    pub fn dir(&self) -> PathBuf {
        self.path("disk").into()
    }

    fn path(&self, name: &str) -> String {
        self.scratch.path().join(name).display().to_string()
    }

    fn mount(&self) -> anyhow::Result<()> {
        let arguments = ["-o", MOUNT_OPTIONS, &self.path("image"), &self.path("disk")];
        host::output("mount", &arguments).map(drop)
    }

    fn unmount(&self) -> anyhow::Result<()> {
        // `ironclad up` may have mounted a directory over itself.
        while host::output("mountpoint", &["-q", &self.path("disk")]).is_ok() {
            host::output("umount", &["--lazy", &self.path("disk")])?;
        }
        Ok(())
    }

    /// Loses what was not synced, kills the processes of the test's network namespace with their
    /// containers, and mounts the disk again. Call it on the thread of a test that has such a namespace.
    ///
    /// # Errors
    ///
    /// Fails if a tool fails.
    pub fn cut_power(&self) -> anyhow::Result<()> {
        // A process that is stopped can neither start another one nor react to the I/O errors.
        let mut stopped = BTreeSet::new();
        while let Some(pid) = next_process(&stopped)? {
            let _has_exited = kill(Pid::from_raw(pid), Signal::SIGSTOP);
            stopped.insert(pid);
        }

        let shut_down = host::output("perl", &["-e", SHUTDOWN_SCRIPT, &self.path("disk")]);
        for pid in &stopped {
            let _has_exited = kill(Pid::from_raw(*pid), Signal::SIGKILL);
        }
        shut_down?;

        eventually_blocking(EXIT_TIMEOUT, "the processes exit", || {
            let running = stopped.iter().find(|pid| !host::command_line(**pid).is_empty());
            ensure!(running.is_none(), "{running:?} is running");
            Ok(())
        })?;

        // The kernel may keep the old file system for a while, so the new one gets a file of its own.
        self.unmount()?;
        host::output("cp", &["--sparse=always", &self.path("image"), &self.path("copy")])?;
        std::fs::rename(self.path("copy"), self.path("image"))?;
        self.mount()
    }
}

impl Drop for VolatileDisk {
    fn drop(&mut self) {
        if let Err(error) = self.unmount() {
            eprintln!("disk not unmounted: {error:#}");
        }
    }
}

/// Returns a process that is in this thread's network namespace or is a child of one in `known`,
/// and is not yet in `known`.
fn next_process(known: &BTreeSet<i32>) -> anyhow::Result<Option<i32>> {
    let own_network = std::fs::read_link("/proc/thread-self/ns/net")?;
    let network_of = |pid: i32| std::fs::read_link(format!("/proc/{pid}/ns/net")).ok();
    let test_runner = nix::unistd::getppid().as_raw();
    ensure!(
        network_of(test_runner).as_ref() != Some(&own_network),
        "the test has no network namespace of its own"
    );

    let parent_of = |pid: i32| {
        let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
        status.lines().find_map(|line| line.strip_prefix("PPid:")?.trim().parse::<i32>().ok())
    };
    let belongs_to_test = |pid: i32| {
        network_of(pid).as_ref() == Some(&own_network)
            || parent_of(pid).is_some_and(|parent| known.contains(&parent))
    };

    let own_pid = nix::unistd::getpid().as_raw();
    Ok(host::processes()
        .find(|pid| *pid != own_pid && !known.contains(pid) && belongs_to_test(*pid)))
}
