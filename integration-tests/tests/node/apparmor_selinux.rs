//! Pods under AppArmor and SELinux, each in a VM whose kernel enforces it.
//!
//! As in `cgroup2`, this executable runs on both the host and the guest.

use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use integration_tests::host::Trial;
use integration_tests::{Cluster, ClusterWatcher, host, vm};
use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, json};

/// The argument that makes this executable run the in-VM checks.
pub(crate) const INSIDE: &str = "inside-confined";
const VM_TIMEOUT: Duration = Duration::from_secs(600);
const IMAGE: &str = "ironclad/demo:0.1.0";

/// The file that holds a process's security label.
const LABEL: &str = "/proc/self/attr/current";

/// A host file that is mounted into pods and that the policy denies.
const SECRET: &str = "/etc/hostname";

/// The path where containerd looks for `apparmor_parser`.
const PARSER: &str = "/sbin/apparmor_parser";
const APPARMOR: &str = "
mount -t securityfs security /sys/kernel/security
mkdir /etc/apparmor && touch /etc/apparmor/parser.conf
echo 'profile strict flags=(attach_disconnected) { file, signal, deny /secret r, }' | apparmor_parser -qK";
const SELINUX: &str = r#"
mount -t selinuxfs selinux /sys/fs/selinux
mkdir -p /etc/selinux/least/contexts
printf 'SELINUX=enforcing\nSELINUXTYPE=least\n' >/etc/selinux/config
printf 'process = "system_u:system_r:container_t:s0"\nfile = "system_u:object_r:container_file_t:s0"\n' >/etc/selinux/least/contexts/lxc_contexts
dd if=/policy of=/sys/fs/selinux/load bs=1M
echo 1 >/sys/fs/selinux/enforce"#;

pub(crate) fn trials() -> Vec<Trial> {
    let apparmor = || {
        run_with_lsm("apparmor", |root| {
            vm::install(PARSER.as_ref(), &root.join(&PARSER[1..]), root)
        })
    };

    let selinux = || run_with_lsm("selinux", compile_policy);

    let missing = vm::missing_prerequisites();
    vec![
        host::trial_unless_missing(&missing, "root_qemu_confined_by_apparmor", apparmor)
            .requires("apparmor", Path::new(PARSER).exists()),
        host::trial_unless_missing(&missing, "root_qemu_confined_by_selinux", selinux)
            .requires("secilc", vm::which("secilc").is_some()),
    ]
}

fn run_with_lsm(module: &str, add: fn(&Path) -> anyhow::Result<()>) -> anyhow::Result<()> {
    println!("{}", vm::run_with_lsm(module, &format!("{INSIDE} {module}"), add, VM_TIMEOUT)?);
    Ok(())
}

fn compile_policy(root: &Path) -> anyhow::Result<()> {
    let mut text = include_str!("apparmor_selinux/policy.cil").to_owned();
    let categories: Vec<_> = (0..1024).map(|n| format!("c{n}")).collect();
    text.extend(categories.iter().map(|name| format!("(category {name})\n")));

    let [source, policy] =
        ["policy.cil", "policy"].map(|name| root.join(name).display().to_string());
    std::fs::write(&source, format!("{text}(categoryorder ({}))", categories.join(" ")))?;
    host::output("secilc", &["-o", &policy, "-f", "/dev/null", &source]).map(drop)
}

/// Entry point in the guest.
pub(crate) fn main() -> ExitCode {
    let is_selinux = std::env::args().nth(2).as_deref() == Some("selinux");
    let result = host::block_on(async {
        host::output("ip", &["link", "set", "lo", "up"])?;
        host::output("sh", &["-ec", if is_selinux { SELINUX } else { APPARMOR }])?;

        let cluster = Cluster::from_dir("/var/lib/cluster".into());
        cluster.up()?;

        let node = Node { watcher: cluster.watcher().await?, cluster };
        if is_selinux {
            check_selinux_labels(&node).await
        } else {
            check_apparmor_profiles(&node).await
        }
    });

    let Err(error) = result else { return ExitCode::SUCCESS };
    let denials = host::output("sh", &["-c", "dmesg | grep -i denied | tail"]);
    println!("{error:#}\n{}", denials.unwrap_or_default());
    ExitCode::FAILURE
}

async fn check_apparmor_profiles(node: &Node) -> anyhow::Result<()> {
    let local =
        |name: &str| json!({"appArmorProfile": {"type": "Localhost", "localhostProfile": name}});
    // A Localhost profile is enforced.
    let output = node.read_files_in_pod("strict", local("strict"), &[LABEL, "/secret"]).await?;
    ensure!(output.contains("strict (enforce)") && output.contains("denied"), "{output}");

    // The runtime default and unconfined profiles allow the read.
    for (name, kind, label) in [
        ("usual", "RuntimeDefault", "cri-containerd.apparmor.d (enforce)"),
        ("free", "Unconfined", "unconfined"),
    ] {
        let output = node
            .read_files_in_pod(
                name,
                json!({"appArmorProfile": {"type": kind}}),
                &[LABEL, "/secret"],
            )
            .await?;
        ensure!(output.contains(label) && !output.contains("denied"), "{name}: {output}");
    }

    node.watcher.create::<Pod>(pod("unknown", local("unknown"), &[LABEL])).await?;
    let is_rejected = |watcher: &ClusterWatcher| {
        let status = watcher.get::<Pod>("default", "unknown")?["status"].to_string();
        status.contains("profile not found").then_some(())
    };
    node.watcher.wait_for("a pod with an unloaded profile reports the error", is_rejected).await
}

async fn check_selinux_labels(node: &Node) -> anyhow::Result<()> {
    let provided_files = [
        LABEL,
        "/etc/hosts",
        "/etc/resolv.conf",
        "/config/ca.crt",
        "/part",
        "/image/etc/passwd",
        "/var/run/secrets/kubernetes.io/serviceaccount/token",
    ];

    // A pod with an explicit level can read the files that the node provides.
    let output = node
        .read_files_in_pod("own", json!({"seLinuxOptions": {"level": "s0:c1,c2"}}), &provided_files)
        .await?;
    ensure!(output.contains("container_t:s0:c1,c2") && !output.contains("denied"), "{output}");

    // A pod gets a level by default, and cannot read an unlabeled host file.
    let output = node.read_files_in_pod("curious", json!({}), &[LABEL, "/secret"]).await?;
    ensure!(output.contains("container_t:s0:c") && output.contains("denied"), "{output}");
    Ok(())
}

struct Node {
    cluster: Cluster,
    watcher: ClusterWatcher,
}

impl Node {
    /// Runs a pod with this security context and returns what it prints of `files`, up to the first
    /// denied one.
    async fn read_files_in_pod(
        &self,
        name: &str,
        context: Value,
        files: &[&str],
    ) -> anyhow::Result<String> {
        self.watcher.create::<Pod>(pod(name, context, files)).await?;
        let terminated_pod = |watcher: &ClusterWatcher| {
            let pod = watcher.get::<Pod>("default", name)?;
            matches!(pod["status"]["phase"].as_str(), Some("Succeeded" | "Failed")).then_some(pod)
        };

        let pod = self.watcher.wait_for(&format!("{name} ends"), terminated_pod).await?;
        let output =
            self.cluster.container_log(&pod, "c").with_context(|| pod["status"].to_string())?;

        ensure!(
            (pod["status"]["phase"] == "Failed") == output.contains("denied"),
            "{output}{}",
            pod["status"]
        );

        Ok(output)
    }
}

fn pod(name: &str, context: Value, files: &[&str]) -> Value {
    let command = [&["/demo", "cat"], files].concat();
    json!({"metadata": {"name": name, "namespace": "default"}, "spec": {
        "restartPolicy": "Never", "securityContext": context,
        "containers": [{"name": "c", "image": IMAGE, "command": command, "volumeMounts": [
            {"name": "secret", "mountPath": "/secret"}, {"name": "image", "mountPath": "/image"},
            {"name": "config", "mountPath": "/config"}, {"name": "part", "mountPath": "/part", "subPath": "ca.crt"},
        ]}],
        "volumes": [
            {"name": "secret", "hostPath": {"path": SECRET}}, {"name": "image", "image": {"reference": IMAGE}},
            {"name": "config", "configMap": {"name": "kube-root-ca.crt"}}, {"name": "part", "configMap": {"name": "kube-root-ca.crt"}},
        ],
    }})
}
