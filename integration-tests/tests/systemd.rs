//! Tests of hosts that `ironclad install` has set up, with a real systemd as PID 1.
//!
//! The steps of each test are functions of `systemd/check.sh`, which runs on the booted host.

use std::path::Path;
use std::time::Duration;

use anyhow::ensure;
use integration_tests::host::Trial;
use integration_tests::processes::repo_path;
use integration_tests::systemd::{self, SystemdHost};
use integration_tests::{binary_path, host, vm};

use crate::cluster::rolling_upgrade::OLD_BINARY_VARIABLE;

mod several_hosts;

const ADDRESS: &str = "192.0.2.2";
const GATEWAY: &str = "192.0.2.1";

/// An ACME server, in the cache.
const PEBBLE: &str = "ironclad-ecosystem-go/bin/pebble";

/// Emulated CPUs are about twenty times slower.
const VM_TIMEOUT: Duration = Duration::from_secs(3600);

/// Indexes the kernel modules, which are copied in just before the VM boots, and starts systemd.
const VM_INIT: &str = "#!/bin/sh\nmount -t proc proc /proc; /sbin/depmod; exec /sbin/init\n";

/// Starts a process, and freezes it in cgroup v1 or v2.
const FREEZE_A_PROCESS: &str = "
    systemd-run --quiet --unit=paused --service-type=exec sleep infinity
    [ -d /sys/fs/cgroup/freezer ] || exec systemctl freeze paused
    mkdir /sys/fs/cgroup/freezer/paused && cd /sys/fs/cgroup/freezer/paused
    systemctl show --value --property=MainPID paused >cgroup.procs
    echo FROZEN >freezer.state";

/// The scenarios that every layout must pass, after the step that installs it.
const UPGRADE: &str = "serve_page start_probes upgrade restart stop_probes uninstall";
const CHANGES: &str = "serve_page start_probes reject_bad_file revert_failed_change survive_crash \
                       stop_probes disable_ingress apply_edit follow_address userspace_proxy stop_and_start";
const RECOVERY: &str = "serve_page convert convert restore";
const KEYS: &str = "serve_page encrypt_and_audit start_probes rotate_keys stop_probes fetch_page";

pub(crate) fn trials() -> Vec<Trial> {
    let mut trials = host::trials_unless_missing(
        &systemd::missing_prerequisites(),
        vec![
            ("root_services_run_pods_through_an_upgrade", || {
                run_in_namespaces(&format!("install check_users check_journal {UPGRADE}"))
            }),
            ("root_one_process_runs_pods_through_an_upgrade", || {
                run_in_namespaces(&format!("install_one_process {UPGRADE}"))
            }),
            ("root_services_report_frozen_daemons", || {
                run_in_namespaces("install replace_frozen_dns notice_frozen_daemons")
            }),
            ("root_services_apply_and_revert_changes", || {
                run_in_namespaces(&format!("install {CHANGES}"))
            }),
            ("root_one_process_applies_and_reverts_changes", || {
                run_in_namespaces(&format!("install_one_process {CHANGES}"))
            }),
            ("root_services_convert_and_restore", || {
                run_in_namespaces(&format!("install {RECOVERY} check_users"))
            }),
            ("root_cluster_from_up_converts_and_restores", || {
                run_in_namespaces(&format!("up {RECOVERY}"))
            }),
            ("root_services_rotate_keys_and_encrypt_secrets", || {
                run_in_namespaces(&format!("install {KEYS} check_users"))
            }),
            ("root_one_process_rotates_keys_and_encrypts_secrets", || {
                run_in_namespaces(&format!("install_one_process {KEYS}"))
            }),
            ("root_services_on_several_hosts_fail_over", several_hosts::fail_over),
            ("root_test_host_with_a_frozen_cgroup_is_removed", removes_frozen_cgroup),
        ],
    );

    let mut missing = systemd::missing_prerequisites();
    missing.extend((!host::cache_path(PEBBLE).exists()).then_some(PEBBLE));
    trials.push(host::trial_unless_missing(&missing, "root_services_get_a_certificate", || {
        run_in_namespaces("install serve_page serve_https check_users")
    }));

    let mut missing = systemd::missing_prerequisites();
    missing.extend(std::env::var_os(OLD_BINARY_VARIABLE).is_none().then_some(OLD_BINARY_VARIABLE));
    let name = "root_services_on_several_hosts_upgrade_from_an_older_build";
    trials.push(host::trial_unless_missing(&missing, name, several_hosts::upgrade));

    let missing = [systemd::missing_prerequisites(), vm::missing_vm_prerequisites()].concat();
    trials.push(host::trial_unless_missing(&missing, "root_qemu_boots_an_installed_image", || {
        // Upgrades and key rotations run in namespaces. After an API server's restart, unoptimized
        // daemons on an emulated CPU take too long to relist, and lose their leader leases.
        run_in_vm("serve_page check_users uninstall")
    }));
    trials
}

/// Boots a host without Ironclad in namespaces, and runs `steps` there.
fn run_in_namespaces(steps: &str) -> anyhow::Result<()> {
    host::add_uplink(ADDRESS, GATEWAY)?;
    let root = systemd::debian_root()?;
    add_test_files(root.path())?;

    run_steps(&SystemdHost::boot(root, None)?, steps)
}

/// A drill may end while a backup has paused a pod.
fn removes_frozen_cgroup() -> anyhow::Result<()> {
    let root = systemd::debian_root()?;
    let cgroup_name = format!("*{}", root.path().file_name().unwrap_or_default().display());
    let cgroups =
        || host::output("find", &["/sys/fs/cgroup", "-ignore_readdir_race", "-name", &cgroup_name]);

    let booted = SystemdHost::boot(root, None)?;
    ensure!(booted.command("sh")?.args(["-ec", FREEZE_A_PROCESS]).status()?.success());
    ensure!(!cgroups()?.trim().is_empty(), "the host has no cgroups");

    drop(booted);
    let left = cgroups()?;
    ensure!(left.trim().is_empty(), "these cgroups are left: {left}");
    Ok(())
}

/// Runs functions of `check.sh`, separated by spaces.
fn run_steps(host: &SystemdHost, steps: &str) -> anyhow::Result<()> {
    let status = host.command("/check.sh")?.args(steps.split_whitespace()).status()?;
    ensure!(status.success(), "check.sh {steps} failed: {status}");
    Ok(())
}

/// Installs Ironclad into a disk image, boots that on Debian's kernel, and runs `steps` there.
fn run_in_vm(steps: &str) -> anyhow::Result<()> {
    let root = systemd::debian_root()?;
    let root_dir = root.path().display().to_string();
    add_test_files(root.path())?;

    let install = ["install", "--root", &root_dir, "--address", ADDRESS, "--node-name", "vm"];
    host::output(&format!("{root_dir}/release/ironclad"), &install)?;

    let network_unit = format!(
        "[Unit]
Before=network-online.target ironclad-store.service ironclad-host-agent.service
[Service]
Type=oneshot
ExecStart=/bin/sh -c 'ip link add uplink type dummy; ip addr add {ADDRESS}/24 dev uplink; \
ip link set uplink up; ip route add default via {GATEWAY}'
[Install]
WantedBy=multi-user.target
"
    );
    let check_unit = format!(
        "[Unit]
After=ironclad.target
[Service]
Type=oneshot
TimeoutStartSec=infinity
StandardOutput=tty
StandardError=tty
TTYPath=/dev/ttyS0
Environment=WAIT_SECONDS=600
ExecStart=/bin/sh -c '/check.sh {steps}; echo \"{}$$?\"; poweroff -f'
[Install]
WantedBy=multi-user.target
",
        vm::EXIT_CODE_MARKER
    );

    let units = root.path().join("etc/systemd/system");
    std::fs::write(units.join("network.service"), network_unit)?;
    std::fs::write(units.join("check.service"), check_unit)?;
    host::output("systemctl", &["--root", &root_dir, "enable", "network", "check"])?;
    vm::write_executable(&root.path().join("init"), VM_INIT)?;

    println!("{}", vm::boot(root.path(), 1, VM_TIMEOUT)?);
    Ok(())
}

/// Adds `check.sh`, the example application and the binary to install.
fn add_test_files(root: &Path) -> anyhow::Result<()> {
    std::fs::write(root.join("etc/hostname"), "vm\n")?;
    std::fs::copy(repo_path("integration-tests/tests/systemd/check.sh"), root.join("check.sh"))?;
    std::fs::copy(repo_path("docs/examples/hello.yaml"), root.join("hello.yaml"))?;
    if host::cache_path(PEBBLE).exists() {
        std::fs::copy(host::cache_path(PEBBLE), root.join("pebble"))?;
        // The one on the PATH may come with Node.js, and finds its libraries only in its own place.
        vm::install(Path::new("/usr/bin/openssl"), &root.join("openssl"), root)?;
    }
    vm::install(&binary_path("ironclad")?, &root.join("release/ironclad"), root)
}
