//! Checks the data directory: permissions, path length, file system and free space.

use std::path::Path;

use daemon::mounts::MountTable;
use nix::errno::Errno;
use nix::sys::statvfs::statvfs;
use nix::unistd::{AccessFlags, eaccess};

use super::{Finding, Requirements, Runtime};

const CHECK: &str = "data-dir";
const MOVE_FIX: &str = "Choose a directory on a local ext4, XFS or Btrfs disk with --data-dir.";

/// The embedded containerd's longest socket path, relative to the data directory.
const LONGEST_SOCKET: &str = "/node/containerd/containerd.sock.ttrpc";

/// containerd rejects socket paths that are longer than this.
const MAX_SOCKET_PATH_BYTES: usize = 104;

/// Below this much free space, a new store has no room above its reserve of 64 MiB.
const MIN_FREE_MIB: u64 = 128;

/// Below this much free space, there is little room for images and logs.
const LOW_FREE_MIB: u64 = 1024;

pub(super) fn check(requirements: &Requirements) -> Vec<Finding> {
    let dir = requirements.data_dir.dir();
    let existing = dir.ancestors().find(|path| path.exists()).unwrap_or(Path::new("/"));
    if let Some(failure) = check_access(dir, existing) {
        return vec![failure];
    }

    let mut findings = Vec::new();
    let has_own_containerd = requirements
        .node
        .as_ref()
        .is_some_and(|node| matches!(node.runtime, Runtime::Embedded { .. }));
    let length = dir.as_os_str().len();
    let max_length = MAX_SOCKET_PATH_BYTES - LONGEST_SOCKET.len();
    if has_own_containerd && length > max_length {
        findings.push(Finding::failure(
            CHECK,
            format!("the path has {length} bytes, too many for containerd's sockets inside it"),
            format!("Choose a --data-dir of at most {max_length} bytes."),
        ));
    }

    let mounts = MountTable::read().ok();
    let canonical = existing.canonicalize().unwrap_or_else(|_| existing.to_owned());
    let mount = mounts.as_ref().and_then(|mounts| mounts.containing(&canonical));
    let file_system = mount.map_or("an unknown file system", |mount| &mount.file_system);
    findings.extend(check_file_system(dir, file_system, has_own_containerd));

    // The field types are narrower on 32-bit hosts.
    #[allow(clippy::useless_conversion)]
    let free_mib = statvfs(existing).ok().filter(|stats| stats.blocks() > 0).map(|stats| {
        u64::from(stats.blocks_available()).saturating_mul(stats.fragment_size().into()) >> 20
    });
    findings.extend(free_mib.and_then(|free_mib| check_free_space(dir, free_mib)));

    if findings.is_empty() {
        let free_gib = free_mib.unwrap_or_default() >> 10;
        let message = format!("{} is on {file_system} with {free_gib} GiB free", dir.display());
        findings.push(Finding::ok(CHECK, message));
    }
    findings
        .into_iter()
        .map(|finding| finding.blocking_only_first_start(requirements.phase))
        .collect()
}

/// Checks that this user can write to `existing`, which is `dir` or its nearest existing ancestor.
fn check_access(dir: &Path, existing: &Path) -> Option<Finding> {
    let (cause, fix) = match eaccess(existing, AccessFlags::W_OK | AccessFlags::X_OK) {
        _ if !existing.is_dir() => ("is not a directory", "Choose another --data-dir."),
        Ok(()) => return None,
        Err(Errno::EROFS) => ("is on a read-only file system", MOVE_FIX),
        Err(_) => ("is not writable", "Run this command with sudo, or choose another --data-dir."),
    };

    let message = format!("cannot use {}: {} {cause}", dir.display(), existing.display());
    Some(Finding::failure(CHECK, message, fix))
}

fn check_file_system(dir: &Path, file_system: &str, has_containerd: bool) -> Option<Finding> {
    let message = |effect: &str| format!("{} is on {file_system}, {effect}", dir.display());

    Some(match file_system {
        "vfat" | "exfat" | "msdos" => {
            Finding::failure(CHECK, message("which cannot keep keys private"), MOVE_FIX)
        }
        "tmpfs" | "ramfs" => {
            Finding::warning(CHECK, message("so a reboot deletes the cluster"), MOVE_FIX)
        }
        "nfs" | "nfs4" | "cifs" | "smb3" | "9p" | "virtiofs" | "vboxsf" | "fuseblk" => {
            Finding::warning(CHECK, message("where locks and fsync may be unreliable"), MOVE_FIX)
        }
        "overlay" | "zfs" | "ecryptfs" if has_containerd => Finding::info(
            CHECK,
            message("so containerd uses a slower snapshotter if overlayfs does not work there"),
        ),
        _ => return None,
    })
}

fn check_free_space(dir: &Path, free_mib: u64) -> Option<Finding> {
    let message = format!("{} has only {free_mib} MiB free", dir.display());
    let fix = "Free disk space, or put a new cluster on another disk with --data-dir.";

    match free_mib {
        ..MIN_FREE_MIB => Some(Finding::failure(CHECK, message, fix)),
        MIN_FREE_MIB..LOW_FREE_MIB => Some(Finding::warning(CHECK, message, fix)),
        _ => None,
    }
}
