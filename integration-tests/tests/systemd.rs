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

const ADDRESS: &str = "192.0.2.2";
const GATEWAY: &str = "192.0.2.1";

/// Emulated CPUs are about twenty times slower.
const VM_TIMEOUT: Duration = Duration::from_secs(3600);

/// Indexes the kernel modules, which are copied in just before the VM boots, and starts systemd.
const VM_INIT: &str = "#!/bin/sh\nmount -t proc proc /proc; /sbin/depmod; exec /sbin/init\n";

pub(crate) fn trials() -> Vec<Trial> {
    let mut trials = host::trials_unless_missing(
        &systemd::missing_prerequisites(),
        vec![
            ("root_services_run_pods_through_an_upgrade", || {
                run_in_namespaces("install serve_page check_users upgrade check_users uninstall")
            }),
            ("root_services_rotate_keys_and_encrypt_secrets", || {
                run_in_namespaces(
                    "install serve_page encrypt_and_audit rotate_keys check_users fetch_page",
                )
            }),
            ("root_one_process_runs_pods_through_an_upgrade", || {
                run_in_namespaces("install_one_process serve_page upgrade uninstall")
            }),
        ],
    );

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

    let host = SystemdHost::boot(root)?;
    let status = host.command("/check.sh")?.args(steps.split_whitespace()).status()?;
    ensure!(status.success(), "check.sh failed: {status}");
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
Before=network-online.target ironclad-store.service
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
After=ironclad-ingress.service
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
    vm::install(&binary_path("ironclad")?, &root.join("release/ironclad"), root)
}
