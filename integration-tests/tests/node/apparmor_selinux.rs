//! Pods under AppArmor and under SELinux, each in a virtual machine whose kernel enforces it: `just confined-nightly`.
//!
//! As in `cgroup2`, this is the program on both sides.

use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use integration_tests::{Cluster, Seen, host, vm};
use k8s_openapi::api::core::v1::Pod;
use libtest_mimic::Trial;
use serde_json::{Value, json};

pub(crate) const INSIDE: &str = "inside-confined";
const LIMIT: Duration = Duration::from_secs(600);
const IMAGE: &str = "ironclad/demo:0.1.0";
/// Where a process reads what confines it.
const LABEL: &str = "/proc/self/attr/current";
/// A file of the node that pods are given, and must not read.
const SECRET: &str = "/etc/hostname";
/// Where containerd looks for it.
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

/// None unless `CONFINED` is set: two more machines are too much for every commit.
pub(crate) fn trials() -> Vec<Trial> {
    if std::env::var_os("CONFINED").is_none() {
        return Vec::new();
    }
    let apparmor =
        || under("apparmor", |root| vm::install(PARSER.as_ref(), &root.join(&PARSER[1..]), root));
    let selinux = || under("selinux", compile_policy);
    host::trials_lacking(
        &vm::lacks(),
        vec![
            ("root_qemu_confined_by_apparmor", apparmor),
            ("root_qemu_confined_by_selinux", selinux),
        ],
    )
}

fn under(module: &str, add: fn(&Path) -> anyhow::Result<()>) -> anyhow::Result<()> {
    println!("{}", vm::run_under(module, &format!("{INSIDE} {module}"), add, LIMIT)?);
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

/// What runs inside the machine.
pub(crate) fn main() -> ExitCode {
    let is_selinux = std::env::args().nth(2).as_deref() == Some("selinux");
    let ended = host::block_on(async {
        host::output("ip", &["link", "set", "lo", "up"])?;
        host::output("sh", &["-ec", if is_selinux { SELINUX } else { APPARMOR }])?;
        let cluster = Cluster::of("/var/lib/cluster".into());
        cluster.up()?;
        let node = Node { seen: cluster.seen().await?, cluster };
        if is_selinux { labels(&node).await } else { profiles(&node).await }
    });
    let Err(error) = ended else { return ExitCode::SUCCESS };
    let denials = host::output("sh", &["-c", "dmesg | grep -i denied | tail"]);
    println!("{error:#}\n{}", denials.unwrap_or_default());
    ExitCode::FAILURE
}

async fn profiles(node: &Node) -> anyhow::Result<()> {
    let local =
        |name: &str| json!({"appArmorProfile": {"type": "Localhost", "localhostProfile": name}});
    let said = node.reads("strict", local("strict"), &[LABEL, "/secret"]).await?;
    ensure!(said.contains("strict (enforce)") && said.contains("denied"), "{said}");
    for (name, kind, label) in [
        ("usual", "RuntimeDefault", "cri-containerd.apparmor.d (enforce)"),
        ("free", "Unconfined", "unconfined"),
    ] {
        let said = node
            .reads(name, json!({"appArmorProfile": {"type": kind}}), &[LABEL, "/secret"])
            .await?;
        ensure!(said.contains(label) && !said.contains("denied"), "{name}: {said}");
    }
    node.seen.create::<Pod>(pod("unknown", local("unknown"), &[LABEL])).await?;
    let refused = |seen: &Seen| {
        let status = seen.one::<Pod>("default", "unknown")?["status"].to_string();
        status.contains("profile not found").then_some(())
    };
    node.seen.until("a pod whose profile is not loaded says so, and does not run", refused).await
}

async fn labels(node: &Node) -> anyhow::Result<()> {
    let given = [
        LABEL,
        "/etc/hosts",
        "/etc/resolv.conf",
        "/config/ca.crt",
        "/part",
        "/image/etc/passwd",
        "/var/run/secrets/kubernetes.io/serviceaccount/token",
    ];
    let said = node.reads("own", json!({"seLinuxOptions": {"level": "s0:c1,c2"}}), &given).await?;
    ensure!(said.contains("container_t:s0:c1,c2") && !said.contains("denied"), "{said}");
    let said = node.reads("curious", json!({}), &[LABEL, "/secret"]).await?;
    ensure!(said.contains("container_t:s0:c") && said.contains("denied"), "{said}");
    Ok(())
}

struct Node {
    cluster: Cluster,
    seen: Seen,
}

impl Node {
    /// What a pod with this security context prints of these files, up to the first that it is denied.
    async fn reads(&self, name: &str, context: Value, files: &[&str]) -> anyhow::Result<String> {
        self.seen.create::<Pod>(pod(name, context, files)).await?;
        let ended = |seen: &Seen| {
            let pod = seen.one::<Pod>("default", name)?;
            matches!(pod["status"]["phase"].as_str(), Some("Succeeded" | "Failed")).then_some(pod)
        };
        let pod = self.seen.until(&format!("{name} ends"), ended).await?;
        let said = self.cluster.printed(&pod, "c").with_context(|| pod["status"].to_string())?;
        ensure!(
            (pod["status"]["phase"] == "Failed") == said.contains("denied"),
            "{said}{}",
            pod["status"]
        );
        Ok(said)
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
