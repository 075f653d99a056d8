//! The unit files of a plan. Their fixed parts are in `deploy/systemd`.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::Path;

use collect_btree::CollectBTree as _;
use host::layout::{CONTAINERD_SERVICE, Layout, SINGLE_SERVICE};

use crate::plan::{Daemon, HostPlan};

/// The unit that starts and stops all of Ironclad's services.
pub(super) const TARGET_UNIT: &str = "ironclad.target";

/// The file that declares the users of the services.
pub(super) const USERS_FILE: &str = "/etc/sysusers.d/ironclad.conf";
pub(super) const USERS: &str = include_str!("../../../../../deploy/systemd/sysusers.conf");

/// The drop-in with what a service needs because of the host's settings.
const SETTINGS_DROP_IN: &str = "settings.conf";

macro_rules! templates {
    ($($name:literal),* $(,)?) => {
        [$(($name, include_str!(concat!("../../../../../deploy/systemd/", $name)))),*]
    };
}

/// The files of `deploy/systemd`, by their paths in the directory of units.
const TEMPLATES: [(&str, &str); 19] = templates![
    "ironclad.target",
    "ironclad.service",
    "ironclad-.service.d/sandbox.conf",
    "ironclad-.service.d/service.conf",
    "ironclad-apiserver.service",
    "ironclad-containerd.service",
    "ironclad-containerd.service.d/sandbox.conf",
    "ironclad-containerd.service.d/service.conf",
    "ironclad-controller-manager.service",
    "ironclad-dns.service",
    "ironclad-dns.service.d/watchdog.conf",
    "ironclad-host-agent.service",
    "ironclad-host-agent.service.d/sandbox.conf",
    "ironclad-ingress.service",
    "ironclad-node-agent.service",
    "ironclad-node-agent.service.d/sandbox.conf",
    "ironclad-proxy.service",
    "ironclad-scheduler.service",
    "ironclad-store.service",
];

/// Returns the name of the service that a unit file or drop-in belongs to.
pub(super) fn service_of(file: &str) -> &str {
    file.split_once(".service").map_or(file, |(service, _)| service)
}

/// Returns the paths of all files that [`render`] can return.
pub(super) fn all_files() -> Vec<String> {
    let generated =
        Daemon::ALL.map(|d| format!("{}.service.d/{SETTINGS_DROP_IN}", d.binary_name()));
    TEMPLATES.iter().map(|(file, _)| (*file).to_owned()).chain(generated).collect()
}

/// Returns the contents of the plan's files, by their paths in the directory of units.
pub(super) fn render(plan: &HostPlan) -> BTreeMap<String, String> {
    let services = Vec::from_iter(plan.services().into_iter().map(|service| service.name));
    let has_containerd = plan.node_agent.as_ref().is_some_and(|a| a.containerd_unit.is_some());
    let is_needed = |file: &str| match service_of(file) {
        TARGET_UNIT => true,
        CONTAINERD_SERVICE => has_containerd,
        "ironclad-" => plan.layout == Layout::UnitPerDaemon,
        service => services.iter().any(|name| name == service),
    };

    let wants = Vec::from_iter(services.iter().map(|name| format!("{name}.service"))).join(" ");
    let verb = if plan.data_dir().join_config_file().exists() { "join" } else { "up" };
    let fill = |file: &str, text: &str| match service_of(file) {
        TARGET_UNIT => text.replace("@SERVICES@", &wants),
        SINGLE_SERVICE => text.replace("@COMMAND@", verb),
        _ => text.to_owned(),
    };

    let needed = TEMPLATES.into_iter().filter(|(file, _)| is_needed(file));
    let mut files = needed.map(|(f, text)| (f.to_owned(), fill(f, text))).collect_map();

    for daemon in plan.daemons().into_iter().filter(|_| plan.layout == Layout::UnitPerDaemon) {
        let lines = settings_lines(plan, daemon);
        if !lines.is_empty() {
            let text = format!("# Written by 'ironclad install'. Do not edit.\n[Service]\n{lines}");
            files.insert(format!("{}.service.d/{SETTINGS_DROP_IN}", daemon.binary_name()), text);
        }
    }
    files
}

/// Returns the lines of `[Service]` that widen a daemon's sandbox for the host's settings.
fn settings_lines(plan: &HostPlan, daemon: Daemon) -> String {
    let mut lines = String::new();

    // The daemon's default directories are in its unit.
    let defaults = ["store", "audit", "history"].map(|name| plan.data_dir().dir().join(name));
    let is_elsewhere = |dir: &&Path| !defaults.iter().any(|default| dir.starts_with(default));
    for dir in written_dirs(plan, daemon).into_iter().filter(is_elsewhere) {
        let path = quote(&format!("-{}", dir.display()));
        let _infallible = writeln!(lines, "ReadWritePaths={path}");
    }

    if daemon == Daemon::ApiServer && plan.settings.cluster.api_vip.is_some() {
        lines += "# To reset idle connections when the virtual IP moves.\n\
                  CapabilityBoundingSet=CAP_NET_RAW\nAmbientCapabilities=CAP_NET_RAW\n";
    }
    if daemon == Daemon::Proxy && runs_as_root(plan, daemon) {
        lines += "# The userspace mode creates a network namespace, and binds the Services' ports.\n\
                  User=root\nCapabilityBoundingSet=CAP_SYS_ADMIN CAP_NET_BIND_SERVICE\n\
                  RestrictNamespaces=net\n";
    }
    lines
}

/// Returns `text` as one word of a unit's setting, without specifiers. See systemd.syntax(7).
fn quote(text: &str) -> String {
    let mut quoted = String::from('"');
    for character in text.chars() {
        match character {
            '%' => quoted.push('%'),
            '"' | '\\' | '\n' | '\r' => quoted.push('\\'),
            _ => {}
        }
        quoted.push(character);
    }
    quoted + "\""
}

/// Returns the directories, named by its settings, that `daemon` writes to.
fn written_dirs(plan: &HostPlan, daemon: Daemon) -> Vec<&Path> {
    let dirs = match (daemon, &plan.store, &plan.apiserver) {
        (Daemon::Store, Some(store), _) => vec![Some(store.data_dir.as_path())],
        (Daemon::ApiServer, _, Some(api)) => {
            vec![api.audit.log.path.as_deref().and_then(Path::parent), api.history.dir.as_deref()]
        }
        _ => Vec::new(),
    };
    dirs.into_iter().flatten().filter(|dir| dir.is_absolute()).collect()
}

/// Returns whether the service of `daemon` runs as root instead of its own user.
pub(super) fn runs_as_root(plan: &HostPlan, daemon: Daemon) -> bool {
    match daemon {
        Daemon::HostAgent | Daemon::NodeAgent => true,
        Daemon::Proxy => plan.proxy.as_ref().is_some_and(|p| p.mode == proxy::ProxyMode::Userspace),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_stays_one_word_of_its_setting() {
        assert_eq!(quote(r#"/srv/ข้อ 100% "a" \b"#), r#""/srv/ข้อ 100%% \"a\" \\b""#);
    }

    #[test]
    fn traffic_has_more_cpu_weight_than_the_control_plane() {
        let weight = |daemon: &str| {
            let (_, unit) = TEMPLATES
                .iter()
                .find(|(file, _)| *file == format!("ironclad-{daemon}.service"))
                .unwrap();
            unit.lines()
                .find_map(|line| line.strip_prefix("CPUWeight="))
                .map_or(100, |weight| weight.parse::<u32>().unwrap())
        };

        let control_plane = ["store", "apiserver", "scheduler", "controller-manager"].map(weight);
        for daemon in ["dns", "ingress", "proxy"] {
            assert!(control_plane.iter().all(|other| weight(daemon) > *other), "{daemon}");
        }
    }
}
