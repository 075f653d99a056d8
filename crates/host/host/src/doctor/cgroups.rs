//! Checks that cgroups are mounted with the controllers that pods need.

use std::path::Path;

use nix::sys::statvfs::{FsFlags, statvfs};

use super::{Finding, Requirements};

const CHECK: &str = "cgroups";

/// Without these controllers, containers with resource requests or limits cannot start.
const REQUIRED_CONTROLLERS: [&str; 2] = ["cpu", "memory"];

/// Only PID limits and CPU pinning need these.
const OPTIONAL_CONTROLLERS: [&str; 2] = ["cpuset", "pids"];

pub(super) fn check(requirements: &Requirements) -> Vec<Finding> {
    let finding = requirements.node.as_ref().map(|_| check_mount(Path::new("/sys/fs/cgroup")));
    Vec::from_iter(finding.map(|finding| finding.blocking_only_first_start(requirements.phase)))
}

fn check_mount(root: &Path) -> Finding {
    let v2_controllers = std::fs::read_to_string(root.join("cgroup.controllers")).ok();
    let version = if v2_controllers.is_some() { "v2" } else { "v1" };
    let is_missing = |controller: &&str| match &v2_controllers {
        Some(available) => !available.split_whitespace().any(|name| name == *controller),
        None => !root.join(controller).join("cgroup.procs").exists(),
    };

    let required: Vec<&str> = REQUIRED_CONTROLLERS.into_iter().filter(is_missing).collect();
    let optional: Vec<&str> = OPTIONAL_CONTROLLERS.into_iter().filter(is_missing).collect();
    if v2_controllers.is_none() && required == REQUIRED_CONTROLLERS {
        return Finding::failure(
            CHECK,
            format!("no cgroups are mounted at {}", root.display()),
            format!("Mount them: 'mount -t cgroup2 none {}'.", root.display()),
        );
    }

    // With cgroup v1, the root is a read-only tmpfs that holds one mount per controller.
    let hierarchy = if v2_controllers.is_some() { root.to_owned() } else { root.join("cpu") };
    if statvfs(&hierarchy).is_ok_and(|stats| stats.flags().contains(FsFlags::ST_RDONLY)) {
        return Finding::failure(
            CHECK,
            format!("{} is read-only", hierarchy.display()),
            "Run Ironclad on the host, or in a privileged container (docker run --privileged).",
        );
    }

    let missing = [&required[..], &optional[..]].concat();
    if missing.is_empty() {
        return Finding::ok(CHECK, format!("cgroup {version} with cpu, cpuset, memory and pids"));
    }

    let message = format!("cgroup {version} lacks the controllers {}", missing.join(", "));
    let parameters: Vec<_> = missing.iter().map(|name| format!("cgroup_enable={name}")).collect();
    let fix = format!(
        "Add '{}' to the kernel command line (/boot/firmware/cmdline.txt on a Raspberry Pi) and \
         reboot. In a container, delegate the controllers to it.",
        parameters.join(" ")
    );

    if required.is_empty() {
        Finding::warning(CHECK, message, fix)
    } else {
        Finding::failure(CHECK, message, fix)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::doctor::Severity;

    #[test]
    fn missing_controllers_are_reported_with_the_kernel_parameter() {
        let root = tempfile::tempdir().unwrap();
        assert!(check_mount(root.path()).message.starts_with("no cgroups"));

        for (controllers, severity, fix) in [
            ("cpuset cpu io memory pids", Severity::Ok, ""),
            ("cpuset cpu io pids", Severity::Failure, "'cgroup_enable=memory'"),
            ("cpu memory pids", Severity::Warning, "'cgroup_enable=cpuset'"),
        ] {
            std::fs::write(root.path().join("cgroup.controllers"), controllers).unwrap();
            let finding = check_mount(root.path());
            assert_eq!(finding.severity, severity, "{controllers}");
            assert!(finding.fix.unwrap_or_default().contains(fix), "{controllers}");
        }
    }
}
