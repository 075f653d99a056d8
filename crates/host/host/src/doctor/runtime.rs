//! Checks containerd, runc and the CNI plugins.

use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use super::{Finding, NodeRequirements, Requirements, Runtime};
use crate::commands::{self, TimedOut, find_executable, is_executable};

/// The oldest supported containerd, as major and minor version.
const MIN_CONTAINERD_VERSION: [u32; 2] = [1, 6];
const SHIM: &str = "containerd-shim-runc-v2";

/// How long a binary may take to print its version. A slow disk is not a failure.
const VERSION_TIMEOUT: Duration = Duration::from_millis(700);

/// Where distributions and upstream's archive put the CNI plugins.
const CNI_DIRECTORIES: [&str; 3] = ["/usr/lib/cni", "/usr/libexec/cni", "/opt/cni/bin"];

pub(super) fn check(requirements: &Requirements) -> Vec<Finding> {
    let Some(node) = &requirements.node else { return Vec::new() };

    match &node.runtime {
        // At boot, the runtime's service may start after ours.
        Runtime::External(socket) => {
            vec![check_socket(socket).blocking_only_first_start(requirements.phase)]
        }
        Runtime::Embedded { containerd, cni_bin_dir } => {
            vec![check_containerd(containerd), check_runc(), check_cni_plugins(node, cni_bin_dir)]
        }
    }
}

fn check_socket(socket: &Path) -> Finding {
    match UnixStream::connect(socket) {
        Ok(_) => Finding::ok("containerd", format!("a runtime listens on {}", socket.display())),
        Err(error) => Finding::failure(
            "containerd",
            format!("cannot connect to {}: {}", socket.display(), error.kind()),
            "Start the runtime ('systemctl start containerd'), or correct --containerd-address.",
        ),
    }
}

/// Returns the first line that `binary --version` prints, or its path if that takes too long.
fn version_line(binary: &Path) -> anyhow::Result<String> {
    let path = binary.to_string_lossy();
    match commands::output(&[&path, "--version"], VERSION_TIMEOUT) {
        Err(error) if error.is::<TimedOut>() => Ok(path.into_owned()),
        output => Ok(output?.lines().next().unwrap_or_default().to_owned()),
    }
}

fn check_containerd(name: &str) -> Finding {
    let fail = |message: String| {
        let fix = "Install containerd 1.6 or later: 'apt install containerd'.";
        Finding::failure("containerd", message, fix)
    };

    let Some(binary) = find_executable(name) else {
        return fail(format!("{name} is not installed, or not on the PATH"));
    };
    let line = match version_line(&binary) {
        Ok(line) => line,
        Err(error) => return fail(format!("cannot run {}: {error:#}", binary.display())),
    };

    // containerd looks for its shim on the PATH and next to itself.
    if find_executable(SHIM).is_none() && !is_executable(&binary.with_file_name(SHIM)) {
        return fail(format!("{SHIM} is missing"));
    }

    match parse_version(&line) {
        Some((text, version)) if version < MIN_CONTAINERD_VERSION => {
            fail(format!("containerd {text} is too old"))
        }
        Some((text, _)) => Finding::ok("containerd", format!("{} {text}", binary.display())),
        None => Finding::ok("containerd", binary.display().to_string()),
    }
}

/// Finds the version in a line such as `containerd github.com/containerd/containerd v1.7.24 88bf`.
/// Returns its text, and the major and minor number.
fn parse_version(line: &str) -> Option<(&str, [u32; 2])> {
    line.split_whitespace().find_map(|word| {
        let mut numbers = word.trim_start_matches('v').split('.').map(str::parse);
        Some((word, [numbers.next()?.ok()?, numbers.next()?.ok()?]))
    })
}

fn check_runc() -> Finding {
    let fix = "Install runc: 'apt install runc'.";
    let Some(binary) = find_executable("runc") else {
        return Finding::failure("runc", "runc is not installed, or not on the PATH", fix);
    };

    match version_line(&binary) {
        Ok(line) => Finding::ok("runc", line),
        Err(error) => {
            Finding::failure("runc", format!("cannot run {}: {error:#}", binary.display()), fix)
        }
    }
}

fn check_cni_plugins(node: &NodeRequirements, dir: &Path) -> Finding {
    const CHECK: &str = "cni";
    if node.has_external_cni {
        return Finding::info(CHECK, "a third-party CNI plugin provides the pod network");
    }

    let mut plugins = vec!["loopback", "ptp", "host-local"];
    plugins.extend(node.pod_cidr.contains(':').then_some("tuning"));
    let missing_from = |dir: &Path| -> Vec<&str> {
        plugins.iter().copied().filter(|plugin| !is_executable(&dir.join(plugin))).collect()
    };

    let missing = missing_from(dir);
    if missing.is_empty() {
        return Finding::ok(CHECK, format!("{} in {}", plugins.join(", "), dir.display()));
    }

    let fix = match CNI_DIRECTORIES.iter().find(|other| missing_from(other.as_ref()).is_empty()) {
        Some(other) => {
            format!("Use those in {other}: pass '--set node-agent.cni_bin_dir={other}'.")
        }
        None => "Install them: 'apt install containernetworking-plugins'.".to_owned(),
    };
    let message = format!("{} lacks the CNI plugins {}", dir.display(), missing.join(", "));
    Finding::failure(CHECK, message, fix)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn containerd_versions_of_distributions_are_parsed() {
        for (line, expected) in [
            ("containerd github.com/containerd/containerd 1.6.20~ds1 1.6.20~ds1-1", Some([1, 6])),
            ("containerd github.com/containerd/containerd/v2 v2.1.9 abc", Some([2, 1])),
            ("containerd containerd.io 1.4.13 9cc6", Some([1, 4])),
            ("containerd github.com/containerd/containerd", None),
        ] {
            assert_eq!(parse_version(line).map(|(_, version)| version), expected, "{line}");
        }
    }
}
