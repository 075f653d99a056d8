//! Sets the limits of `ironclad.io/ulimits` in an OCI spec. CRI has no field for them.

use rustix::process::{Resource, getrlimit};
use serde_json::{Value, json};

use crate::pod::options::{Ulimit, UlimitResource};

const CAP_SYS_RESOURCE: u64 = 1 << 24;

/// The default of `fs.nr_open`.
const DEFAULT_MAX_OPEN_FILES: u64 = 1 << 20;

/// Sets a limit, lowered to what the kernel would accept. Exec processes get it too.
pub(crate) fn apply(spec: &mut Value, limit: Ulimit) {
    let (name, resource) = match limit.resource {
        UlimitResource::Core => ("RLIMIT_CORE", Resource::Core),
        UlimitResource::Memlock => ("RLIMIT_MEMLOCK", Resource::Memlock),
        UlimitResource::Nofile => ("RLIMIT_NOFILE", Resource::Nofile),
        UlimitResource::Nproc => ("RLIMIT_NPROC", Resource::Nproc),
        UlimitResource::Stack => ("RLIMIT_STACK", Resource::Stack),
    };
    let hard = limit.hard.min(host_maximum(resource));

    let mut limits = spec["process"]["rlimits"].as_array().cloned().unwrap_or_default();
    limits.retain(|other| other["type"] != name);
    limits.push(json!({"type": name, "soft": limit.soft.min(hard), "hard": hard}));
    spec["process"]["rlimits"] = limits.into();
}

fn host_maximum(resource: Resource) -> u64 {
    // A node that is itself a container may be unable to raise a limit.
    let status = procfs::process::Process::myself().and_then(|process| process.status());
    if status.is_ok_and(|status| status.capeff & CAP_SYS_RESOURCE == 0) {
        return getrlimit(resource).maximum.unwrap_or(u64::MAX);
    }
    if resource != Resource::Nofile {
        return u64::MAX;
    }

    let setting = std::fs::read_to_string("/proc/sys/fs/nr_open").unwrap_or_default();
    setting.trim().parse().unwrap_or(DEFAULT_MAX_OPEN_FILES)
}
