//! Tests on Debian 13, with the containerd versions and the firewalls that hosts have today, and
//! the storage, Compose and upgrade drills.
//!
//! The steps are in the scripts of `hosts/`. They run in the test's network namespace, on a bridge
//! with the hosts.

use std::process::Command;

use anyhow::{Context as _, ensure};
use integration_tests::host::{self, Trial};
use integration_tests::netns::NetnsHost;
use integration_tests::processes::repo_path;
use integration_tests::systemd::{self, SystemdHost};
use integration_tests::{binary_path, newest, vm};

use crate::cluster::rolling_upgrade::OLD_BINARY_VARIABLE;

/// The root filesystem in the cache directory.
const DEBIAN_13: &str = "ironclad-debian13";

/// What the storage drills need: in the cache directory, unless a path is absolute.
const STORAGE_FILES: [&str; 5] = [
    "/usr/bin/pgbench",
    "ironclad-debian13/usr/bin/docker",
    "ironclad-debian13/usr/bin/restic",
    "ironclad-ecosystem-go/modules/github.com/kubernetes-csi/external-snapshotter/client/v8",
    "ironclad-rclone/bin/rclone",
];

/// What the Compose drills need in addition.
const COMPOSE_FILES: [&str; 4] =
    ["/usr/bin/docker-registry", "/usr/bin/pebble", "/usr/bin/redis-server", "/usr/bin/skopeo"];

/// What the drill that adopts real applications from Docker needs beyond that.
const ADOPTION_FILES: [&str; 2] = ["ironclad-compose/bin/docker-compose", "ironclad-compose-apps"];

/// What the drills of notifications need.
const NOTIFICATION_FILES: [&str; 7] = [
    "/bin/busybox",
    "/usr/bin/docker-registry",
    "/usr/bin/jq",
    "/usr/bin/pebble",
    "/usr/bin/pgbench",
    "/usr/bin/skopeo",
    "ironclad-rclone/bin/rclone",
];

/// The root filesystem with cloud-init and an SSH server.
const DEBIAN_CLOUD: &str = "ironclad-debian-cloud";

/// What the tests of the Ansible playbook and the cloud-init example need.
const BOOTSTRAP_FILES: [&str; 4] =
    [DEBIAN_CLOUD, "/usr/bin/ansible-playbook", "/usr/bin/ssh", "/bin/busybox"];

const CLOUD_CONTROLLER: &str = "ironclad-ecosystem-go/bin/cloud-controller";

const ARM64_BINARY_VARIABLE: &str = "IRONCLAD_ARM64_BINARY";

/// The test's own address, and the default gateway of the hosts.
const GATEWAY: &str = "10.83.0.254";

pub(crate) fn trials() -> Vec<Trial> {
    let mut missing = host::missing_prerequisites();
    let has_root = host::cache_path(DEBIAN_13).exists();
    missing.extend((!has_root).then_some("Debian 13 (deploy/test.sh --full fetches it)"));
    missing.extend(vm::which("busybox").is_none().then_some("busybox-static"));

    let mut trials = host::trials_unless_missing(
        &missing,
        vec![
            ("root_node_pulls_with_containerd_1_7", || run_on_hosts(1, "containerd.sh", "1.7")),
            ("root_node_pulls_with_containerd_2", || run_on_hosts(1, "containerd.sh", "2")),
            ("root_node_works_behind_docker", || run_on_hosts(2, "firewall.sh", "docker")),
            ("root_node_works_behind_ufw", || run_on_hosts(2, "firewall.sh", "ufw")),
            ("root_node_works_behind_firewalld", || run_on_hosts(2, "firewall.sh", "firewalld")),
        ],
    );

    let mut cloud_missing = missing.clone();
    cloud_missing.extend(host::missing_kubectl());
    cloud_missing
        .extend([CLOUD_CONTROLLER].into_iter().filter(|file| !host::cache_path(file).exists()));
    trials.push(host::trial_unless_missing(&cloud_missing, "root_node_cloud_drill", || {
        run_on_hosts(2, "cloud.sh", "")
    }));

    // These need nothing of Debian 13.
    let mut undelete_missing = systemd::missing_prerequisites();
    undelete_missing.extend(host::missing_kubectl());
    undelete_missing
        .extend(["busybox", "pgbench"].into_iter().filter(|tool| vm::which(tool).is_none()));
    trials.extend(host::trials_unless_missing(
        &undelete_missing,
        vec![
            ("root_node_storage_drill_undelete_with_unit_per_daemon", || {
                run_on_hosts_from(systemd::debian_root, 1, "undelete.sh", "")
            }),
            ("root_node_storage_drill_undelete_with_one_process", || {
                run_on_hosts_from(systemd::debian_root, 1, "undelete.sh", "--one-process")
            }),
        ],
    ));

    let mut site_missing = systemd::missing_prerequisites();
    site_missing.extend(host::missing_kubectl());
    site_missing.extend(["openssl", "pebble"].into_iter().filter(|tool| vm::which(tool).is_none()));
    trials.extend(host::trials_unless_missing(
        &site_missing,
        vec![
            ("root_node_site_address_drill_with_unit_per_daemon", || {
                run_on_hosts_from(systemd::debian_root, 3, "site-address.sh", "")
            }),
            ("root_node_site_address_drill_with_one_process", || {
                run_on_hosts_from(systemd::debian_root, 3, "site-address.sh", "--one-process")
            }),
        ],
    ));

    let mut notification_missing = site_missing;
    notification_missing
        .extend(NOTIFICATION_FILES.into_iter().filter(|file| !host::cache_path(file).exists()));
    trials.extend(host::trials_unless_missing(
        &notification_missing,
        vec![
            ("root_node_notification_drill_reports_30_faults", || {
                run_on_hosts_from(systemd::debian_root, 3, "problems.sh", "")
            }),
            ("root_node_notification_drill_is_quiet_for_an_hour", || {
                run_on_hosts_from(systemd::debian_root, 3, "quiet-hour.sh", "")
            }),
        ],
    ));

    let mut system_missing = notification_missing;
    system_missing.extend(
        ["python3", "strip", "wireguard-go"].into_iter().filter(|tool| vm::which(tool).is_none()),
    );
    trials.extend(host::trials_unless_missing(
        &system_missing,
        vec![
            ("root_node_system_drill_with_unit_per_daemon", || {
                run_on_hosts_from(systemd::debian_root, 4, "system.sh", "")
            }),
            ("root_node_system_drill_with_one_process", || {
                run_on_hosts_from(systemd::debian_root, 4, "system.sh", "--one-process")
            }),
            ("root_node_system_drill_catches_injected_bugs", || {
                run_on_hosts_from(systemd::debian_root, 4, "system.sh", "--injected-bugs")
            }),
        ],
    ));

    let judge = host::trial("system_judge_tells_violations_from_excused_failures", || {
        let directory = repo_path("integration-tests/tests/hosts/system");
        run(Command::new("python3").args(["-B", "-m", "unittest"]).current_dir(directory))
    });
    trials.push(judge.requires("python3", vm::which("python3").is_some()));

    let mut remote_missing = systemd::missing_prerequisites();
    remote_missing.extend(host::missing_kubectl());
    remote_missing.extend(["grpcurl", "jq"].into_iter().filter(|tool| vm::which(tool).is_none()));
    trials.push(host::trial_unless_missing(
        &remote_missing,
        "root_node_several_hosts_are_operated_from_a_kubeconfig",
        || {
            let client = binary_path("ironctl")?.display().to_string();
            run_on_hosts_from(systemd::debian_root, 2, "remote.sh", &client)
        },
    ));

    let mut tunnel_missing = systemd::missing_prerequisites();
    tunnel_missing.extend(host::missing_kubectl());
    tunnel_missing
        .extend(["busybox", "python3"].into_iter().filter(|tool| vm::which(tool).is_none()));
    trials.push(host::trial_unless_missing(
        &tunnel_missing,
        "root_node_several_hosts_behind_nat_work_through_tunnels",
        || run_on_hosts_from(systemd::debian_root, 4, "tunnel.sh", ""),
    ));

    let mut tools = vec!["python3", "tcpdump", "wireguard-go"];
    tools.retain(|tool| vm::which(tool).is_none());
    tools.extend(host::missing_kubectl());
    let wireguard_missing = [systemd::missing_prerequisites(), tools.clone()].concat();
    let kernel_missing = [vm::missing_prerequisites(), tools].concat();
    trials.extend(host::trials_each(vec![
        (
            wireguard_missing,
            ("root_node_wireguard_drill_with_nat_and_relays", || {
                run_on_hosts_from(systemd::debian_root, 4, "wireguard.sh", "")
            }),
        ),
        (
            kernel_missing,
            ("root_node_qemu_encrypts_with_the_kernels_wireguard", || {
                create_bridge()?;
                let kernel = host::cache_path("ironclad-vm");
                run(script("wireguard-kernel.sh").arg(kernel).arg(binary_path("ironclad")?))
            }),
        ),
    ]));

    let mut bootstrap_missing = host::missing_prerequisites();
    bootstrap_missing
        .extend(BOOTSTRAP_FILES.into_iter().filter(|file| !host::cache_path(file).exists()));
    trials.extend(host::trials_unless_missing(
        &bootstrap_missing,
        vec![
            ("root_node_several_hosts_are_built_by_ansible", || bootstrap("ansible")),
            ("root_node_several_hosts_are_built_by_cloud_init", || bootstrap("cloud-init")),
        ],
    ));

    let mut upgrade_missing = systemd::missing_prerequisites();
    let tools = ["openssl", "python3", "strip", "tcpdump", "wireguard-go"];
    upgrade_missing.extend(tools.into_iter().filter(|tool| vm::which(tool).is_none()));
    trials.extend(host::trials_unless_missing(
        &upgrade_missing,
        vec![
            ("root_node_upgrade_drill_with_nat_and_power_loss", || {
                run_on_hosts_from(systemd::debian_root, 5, "upgrade-drill.sh", "")
            }),
            ("root_node_upgrade_drill_with_one_unit", || {
                run_on_hosts_from(systemd::debian_root, 2, "upgrade.sh", "one-unit")
            }),
            ("root_node_upgrade_drill_without_systemd", || {
                run_on_hosts_from(systemd::debian_root, 2, "upgrade.sh", "detached")
            }),
        ],
    ));

    let name = "root_node_upgrade_drill_from_an_older_build";
    let trial = host::trial_unless_missing(&upgrade_missing, name, || {
        run_on_hosts_from(systemd::debian_root, 4, "upgrade-from-0.3.0.sh", "")
    });
    trials
        .push(trial.requires(OLD_BINARY_VARIABLE, std::env::var_os(OLD_BINARY_VARIABLE).is_some()));

    let mut storage_missing = missing.clone();
    storage_missing.extend(host::missing_kubectl());
    storage_missing
        .extend(STORAGE_FILES.into_iter().filter(|file| !host::cache_path(file).exists()));
    trials.extend(host::trials_unless_missing(
        &storage_missing,
        vec![
            ("root_node_storage_drill_snapshots", || run_on_hosts(1, "snapshots.sh", "")),
            ("root_node_storage_drill_moves", || run_on_hosts(2, "moves.sh", "")),
            ("root_node_storage_drill_failover", || run_on_hosts(3, "failover.sh", "")),
            ("root_node_storage_drill_backups", || run_on_hosts(2, "backups.sh", "")),
            ("root_node_storage_drill_recovery_points", || {
                run_on_hosts(2, "recovery-points.sh", "")
            }),
            ("root_node_storage_drill_runbook_with_services", || run_on_hosts(2, "runbook.sh", "")),
            ("root_node_storage_drill_runbook_with_one_process", || {
                run_on_hosts(2, "runbook.sh", "--one-process")
            }),
        ],
    ));

    let mut newest_missing = storage_missing.clone();
    newest_missing.extend(newest::missing());
    trials.extend(host::trials_unless_missing(
        &newest_missing,
        vec![
            ("root_node_storage_drill_moves_with_newest_tools", || {
                run_on_hosts_from(newest_root, 2, "moves.sh", "")
            }),
            ("root_node_storage_drill_runbook_with_newest_tools", || {
                run_on_hosts_from(newest_root, 2, "runbook.sh", "--one-process")
            }),
        ],
    ));

    // The code of an unoptimized binary alone is most of the host's memory.
    let mut small_missing = storage_missing.clone();
    small_missing.extend(
        ["qemu-storage-daemon", "nbdfuse"].into_iter().filter(|tool| vm::which(tool).is_none()),
    );
    let is_optimized =
        binary_path("ironclad").is_ok_and(|path| path.iter().any(|dir| dir == "release"));
    small_missing.extend((!is_optimized).then_some("PROGRAMS=target/release"));
    trials.push(host::trial_unless_missing(
        &small_missing,
        "root_node_storage_drill_with_256_mib_and_20_iops",
        || run_on_hosts_from(systemd::debian_root, 1, "small-host.sh", "--one-process"),
    ));

    let mut compose_missing = storage_missing;
    compose_missing
        .extend(COMPOSE_FILES.into_iter().filter(|file| !host::cache_path(file).exists()));
    trials.extend(host::trials_unless_missing(
        &compose_missing,
        vec![
            ("root_node_compose_drill_with_unit_per_daemon", || run_on_hosts(2, "compose.sh", "")),
            ("root_node_compose_drill_with_one_process", || {
                run_on_hosts(2, "compose.sh", "--one-process")
            }),
        ],
    ));

    let mut adoption_missing = compose_missing;
    adoption_missing
        .extend(ADOPTION_FILES.into_iter().filter(|file| !host::cache_path(file).exists()));
    trials.push(host::trial_unless_missing(
        &adoption_missing,
        "root_node_compose_drill_adopts_real_apps",
        || run_on_hosts(2, "adoption.sh", ""),
    ));

    let has_qemu = vm::which(&format!("qemu-system-{}", std::env::consts::ARCH)).is_some();
    let trial = host::trial_unless_missing(&missing, "root_node_qemu_runs_debian_13", run_in_vm);
    trials.push(trial.requires("QEMU", has_qemu));

    // Building for arm64 takes an hour, so the binary must be given.
    for (pages, flavor) in [("4k", "arm64"), ("16k", "arm64-16k")] {
        let root = host::cache_path("ironclad-arm64");
        let is_available = std::env::var_os(ARM64_BINARY_VARIABLE).is_some() && root.exists();
        let name = format!("root_qemu_runs_arm64_with_{pages}_pages");
        let trial = host::trial(name, move || run(script("arm64.sh").arg(&root).arg(flavor)));
        trials.push(trial.requires(ARM64_BINARY_VARIABLE, is_available));
    }
    trials
}

fn create_bridge() -> anyhow::Result<()> {
    host::output("ip", &["link", "add", "switch", "up", "type", "bridge"])?;
    host::output("ip", &["address", "add", &format!("{GATEWAY}/24"), "dev", "switch"]).map(drop)
}

fn script(name: &str) -> Command {
    Command::new(repo_path("integration-tests/tests/hosts").join(name))
}

fn run(script: &mut Command) -> anyhow::Result<()> {
    let status = script.status()?;
    ensure!(status.success(), "the script failed: {status}");
    Ok(())
}

fn run_on_hosts(count: usize, name: &str, argument: &str) -> anyhow::Result<()> {
    run_on_hosts_from(|| systemd::copy_root(DEBIAN_13), count, name, argument)
}

/// Returns Debian 13 with the tools of [`newest`].
fn newest_root() -> anyhow::Result<tempfile::TempDir> {
    let root = systemd::copy_root(DEBIAN_13)?;
    let mut link = Command::new("sh");
    link.args([
        "-ec",
        r#"cp -a "$0"/* ../../../opt/containerd2/usr/bin/* ../../../opt/newest/usr/bin/restic ."#,
    ]);
    link.arg(host::cache_path(newest::UUTILS));
    run(link.current_dir(root.path().join("usr/local/bin")))?;
    Ok(root)
}

fn bootstrap(tool: &str) -> anyhow::Result<()> {
    run_on_hosts_from(|| systemd::copy_root(DEBIAN_CLOUD), 4, "bootstrap.sh", tool)
}

/// Boots the hosts `n1` and so on in namespaces, each from a `new_root`, and runs a script.
fn run_on_hosts_from(
    new_root: fn() -> anyhow::Result<tempfile::TempDir>,
    count: usize,
    name: &str,
    argument: &str,
) -> anyhow::Result<()> {
    create_bridge()?;
    let mut script = script(name);
    let mut hosts = Vec::new();

    for number in 1..=count {
        let name = format!("n{number}");
        let network = NetnsHost::new(&name, &format!("10.83.0.{number}/24"))?;
        host::output("ip", &["link", "set", &name, "master", "switch"])?;
        network.run("ip", &["route", "add", "default", "via", GATEWAY])?;

        let root = new_root()?;
        std::fs::write(root.path().join("etc/hostname"), &name)?;
        vm::install(&binary_path("ironclad")?, &root.path().join("release/ironclad"), root.path())?;

        let booted = SystemdHost::boot(root, Some(&network))?;
        script.env(format!("{name}_init"), booted.init_pid()?.to_string());
        hosts.push((booted, network));
    }

    run(script.arg(argument))
}

fn run_in_vm() -> anyhow::Result<()> {
    create_bridge()?;
    let root = systemd::copy_root(DEBIAN_13)?;

    let binary = binary_path("ironclad")?;
    let binary_dir = binary.parent().context("no directory")?;
    let path = format!("{}:{}", binary_dir.display(), std::env::var("PATH")?);
    run(script("vm.sh").arg(root.path()).env("PATH", path))
}
