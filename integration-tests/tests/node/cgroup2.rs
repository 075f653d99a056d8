//! Pods on a pure cgroup v2 host: resource limits, OOM kills and cleanup. Also covers NFS volumes,
//! NUMA alignment and power loss.
//!
//! The test runs in a VM. This executable is both the host-side test and, with the `INSIDE`
//! argument, the guest program.
#![allow(clippy::disallowed_methods)] // Test code.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use integration_tests::host::Trial;
use integration_tests::{Cluster, ClusterWatcher, container_status, host, uid, vm};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod};
use serde_json::{Value, json};

mod power_loss;

/// Emulated CPUs are about twenty times slower.
const VM_TIMEOUT: Duration = Duration::from_secs(600);
pub(crate) const INSIDE: &str = "inside-cgroup2";

/// Environment variable and guest argument that enable the power loss test.
const POWER_CUT: &str = "POWER_CUT";

/// The data directory, on disk so that it survives a power loss.
const DIR: &str = "/var/lib/cluster";
const MIB: u64 = 1 << 20;
const SETTINGS: &str = r#"
cpu_manager_policy = "static"
memory_manager_policy = "static"
topology_manager_policy = "single-numa-node"
reserved_cpus = "0"
memory_throttling_factor = 0.9
memory_reservation_policy = "TieredReservation"
"#;

/// Exports `/shared` over NFS to localhost by writing the kernel tables that `exportfs` and
/// `rpc.mountd` normally fill.
const NFS_SERVER_SCRIPT: &str = r"
modprobe -a nfsd nfs nfsv4
mkdir -p /shared /var/lib/nfs/v4recovery
mount -t tmpfs shared /shared
mount -t nfsd nfsd /proc/fs/nfsd
cd /proc/net/rpc
echo 'nfsd 127.0.0.1 2147483647 here' >auth.unix.ip/channel
echo 'here /shared 2147483647 9218 65534 65534 0' >nfsd.export/channel
echo 'here 1 \x00000000 2147483647 /shared' >nfsd.fh/channel
cd /proc/fs/nfsd
echo -3 >versions
echo 'tcp 2049' >portlist
echo 1 >threads
echo Y >v4_end_grace
";

/// Entry point in the guest.
pub(crate) fn main() -> ExitCode {
    match host::block_on(run_in_guest()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            println!("{error:#}");
            ExitCode::FAILURE
        }
    }
}

pub(crate) fn trials() -> Vec<Trial> {
    host::trials_unless_missing(
        &vm::missing_prerequisites(),
        vec![("root_node_qemu_enforces_cgroup_v2_limits", || {
            // A second boot doubles the run time, so it only runs nightly.
            let (arguments, times) = match std::env::var_os(POWER_CUT) {
                Some(_) => (format!("{INSIDE} {POWER_CUT}"), 2),
                None => (INSIDE.to_owned(), 1),
            };
            println!("{}", vm::run_times(&arguments, times, VM_TIMEOUT)?);
            Ok(())
        })],
    )
}

fn pod(name: &str, resources: &Value, command: &[&str]) -> Value {
    json!({
        "metadata": {"name": name, "namespace": "default"},
        "spec": {
            "restartPolicy": "Never", "terminationGracePeriodSeconds": 1,
            "containers": [{
                "name": name, "image": "ironclad/demo:0.1.0", "imagePullPolicy": "IfNotPresent",
                "command": command, "resources": resources,
            }],
        },
    })
}

/// Reads a cgroup control file.
fn read_cgroup_file(group: &Path, file: &str) -> anyhow::Result<String> {
    let path = group.join(file);
    let text = std::fs::read_to_string(&path).with_context(|| path.display().to_string())?;
    Ok(text.trim().to_owned())
}

/// Returns the cgroup whose name contains `name`.
fn find_cgroup(name: &str) -> anyhow::Result<PathBuf> {
    let found = host::cgroups(&[name.to_owned()]);
    let mut matching = found
        .iter()
        .filter(|path| path.file_name().is_some_and(|n| n.to_string_lossy().contains(name)));
    matching.next().cloned().with_context(|| format!("no cgroup of {name}"))
}

async fn wait_for_running(watcher: &ClusterWatcher, name: &str) -> anyhow::Result<Value> {
    watcher
        .wait_for(&format!("{name} runs"), |watcher| {
            let pod = watcher.get::<Pod>("default", name)?;
            (pod["status"]["phase"] == "Running").then_some(pod)
        })
        .await
}

async fn run_in_guest() -> anyhow::Result<()> {
    host::output("ip", &["link", "set", "lo", "up"])?;
    std::fs::write("/proc/sys/vm/nr_hugepages", "2")?;

    let rebooted = Path::new(DIR).exists();
    let cluster = Cluster::from_dir(DIR.into());
    if !rebooted {
        std::fs::create_dir(DIR)?;
        cluster.configure("node-agent", SETTINGS)?;
    }

    cluster.up()?;
    if rebooted {
        return power_loss::check_recovery(&cluster)
            .await
            .with_context(|| cluster.log().unwrap_or_default());
    }

    let watcher = cluster.watcher().await?;

    // Run concurrently to save time.
    tokio::try_join!(check_limits(&watcher), check_nfs_volume(&watcher))?;
    check_numa_alignment(&watcher).await?;

    if std::env::args().nth(2).as_deref() == Some(POWER_CUT) {
        return power_loss::write_then_cut_power(watcher).await;
    }

    drop(watcher);
    power_loss::check_clean_purge(&cluster)
}

async fn create_pod_per_qos_class(watcher: &ClusterWatcher) -> anyhow::Result<()> {
    ensure!(Path::new("/sys/fs/cgroup/cgroup.controllers").exists(), "not cgroup v2");
    let fixed = json!({"cpu": "500m", "memory": "64Mi"});
    let sleep = &["/demo", "sleep", "600"];
    let guaranteed = pod("guaranteed", &json!({"requests": fixed, "limits": fixed}), sleep);
    let burstable =
        json!({"requests": {"cpu": "250m"}, "limits": {"memory": "48Mi", "hugepages-2Mi": "2Mi"}});

    watcher.create::<Pod>(guaranteed).await?;

    // crun does not support hybrid cgroup hosts, so it is tested here.
    let class = json!({"metadata": {"name": "crun"}, "handler": "crun"});
    watcher.create::<k8s_openapi::api::node::v1::RuntimeClass>(class).await?;

    let mut burstable = pod("burstable", &burstable, sleep);
    burstable["spec"]["runtimeClassName"] = "crun".into();
    watcher.create::<Pod>(burstable).await?;
    watcher.create::<Pod>(pod("besteffort", &json!({}), sleep)).await?;

    let greedy =
        pod("greedy", &json!({"limits": {"memory": "32Mi"}}), &["/demo", "cat", "/dev/zero"]);
    watcher.create::<Pod>(greedy).await
}

/// Checks that each pod's cgroup settings match its requests and limits.
async fn check_limits(watcher: &ClusterWatcher) -> anyhow::Result<()> {
    create_pod_per_qos_class(watcher).await?;

    // Expected cgroup path, CPU quota, CPU weight and memory limit, for both the pod and its
    // container.
    for (name, class, cpu_max, weight, memory) in [
        ("guaranteed", "/pod", "50000 100000", Some("20"), 64 * MIB),
        ("burstable", "/burstable/pod", "max 100000", Some("10"), 48 * MIB),
        ("besteffort", "/besteffort/pod", "max 100000", Some("1"), 0),
    ] {
        let pod = wait_for_running(watcher, name).await?;
        let pod_cgroup = find_cgroup(uid(&pod))?;
        ensure!(
            pod_cgroup.display().to_string().contains(class),
            "{name} is at {}",
            pod_cgroup.display()
        );

        if name == "guaranteed" {
            let swap =
                read_cgroup_file(pod_cgroup.parent().context("no root")?, "memory.swap.max")?;
            ensure!(swap == "0", "pods may swap: {swap}");
        }

        let id = container_status(&pod, name)["containerID"].as_str().context("no container")?;
        let container_cgroup = find_cgroup(id.rsplit('/').next().unwrap_or(id))?;
        ensure!(
            container_cgroup.starts_with(&pod_cgroup),
            "{} is not in the pod's",
            container_cgroup.display()
        );

        let memory = if memory == 0 { "max".to_owned() } else { memory.to_string() };
        for group in [&pod_cgroup, &container_cgroup] {
            let settings = (
                read_cgroup_file(group, "cpu.max")?,
                read_cgroup_file(group, "cpu.weight")?,
                read_cgroup_file(group, "memory.max")?,
            );
            println!("{}: {settings:?}", group.display());
            ensure!(settings.0 == cpu_max, "{name}: cpu.max is {}, not {cpu_max}", settings.0);
            ensure!(weight.is_none_or(|w| w == settings.1), "{name}: cpu.weight is {}", settings.1);
            ensure!(settings.2 == memory, "{name}: memory.max is {}, not {memory}", settings.2);
        }

        let huge: u64 = read_cgroup_file(&container_cgroup, "hugetlb.2MB.max")?
            .parse()
            .context("huge pages")?;
        let pages = u64::from(name == "burstable");
        ensure!(huge == pages * 2 * MIB, "{name} may have {huge} bytes in huge pages");

        // Memory QoS: Guaranteed pods get `memory.min`, Burstable pods `memory.low`, and BestEffort
        // pods `memory.high`.
        let read_setting = |file: &str| read_cgroup_file(&container_cgroup, file);
        let memory_qos = (
            read_setting("memory.min")?,
            read_setting("memory.low")?,
            read_setting("memory.high")?,
        );

        let requested = memory.replace("max", "0");
        let is_expected = match name {
            "guaranteed" => memory_qos == (requested, "0".to_owned(), "max".to_owned()),
            "burstable" => memory_qos == ("0".to_owned(), requested, "max".to_owned()),
            _ => memory_qos.2 != "max",
        };

        ensure!(
            is_expected,
            "{name}: unexpected memory.min, memory.low and memory.high: {memory_qos:?}"
        );

        ensure!(
            !read_cgroup_file(&container_cgroup, "cgroup.procs")?.is_empty(),
            "{name}: nothing runs in its cgroup"
        );
    }
    // A container that exceeds its memory limit is OOM-killed.
    let greedy = watcher
        .wait_for("the greedy pod fails", |watcher| {
            let pod = watcher.get::<Pod>("default", "greedy")?;
            (pod["status"]["phase"] == "Failed").then_some(pod)
        })
        .await?;
    let termination = &container_status(&greedy, "greedy")["state"]["terminated"];
    ensure!(
        termination["reason"] == "OOMKilled" && termination["exitCode"] == 137,
        "ended as {termination}"
    );

    Ok(())
}

/// With the `single-numa-node` policy, a pod's exclusive CPUs and memory share a NUMA node or the
/// pod is rejected.
async fn check_numa_alignment(watcher: &ClusterWatcher) -> anyhow::Result<()> {
    // CPU 0 is reserved, and each NUMA node has less than 1.5 GiB.
    for (name, memory, expected_cpuset) in [("far", "1500Mi", ""), ("left", "1Gi", "1 0")] {
        let share = json!({"cpu": "1", "memory": memory});
        watcher
            .create::<Pod>(pod(name, &json!({"limits": share}), &["/demo", "sleep", "600"]))
            .await?;

        if expected_cpuset.is_empty() {
            let is_rejected = |watcher: &ClusterWatcher| {
                let pod = watcher.get::<Pod>("default", name)?;
                (pod["status"]["reason"] == "TopologyAffinityError").then_some(())
            };
            watcher.wait_for("a pod that fits no NUMA node is rejected", is_rejected).await?;
            continue;
        }

        let pod = wait_for_running(watcher, name).await?;
        let id = container_status(&pod, name)["containerID"].as_str().context("no container")?;
        let group = find_cgroup(id.rsplit('/').next().unwrap_or(id))?;
        let cpuset = read_cgroup_file(&group, "cpuset.cpus")?
            + " "
            + &read_cgroup_file(&group, "cpuset.mems")?;
        ensure!(cpuset == expected_cpuset, "{name} is at {cpuset}, not {expected_cpuset}");
    }

    Ok(())
}

/// Pods share an NFS volume, and a read-only claim cannot be written.
async fn check_nfs_volume(watcher: &ClusterWatcher) -> anyhow::Result<()> {
    host::output("sh", &["-ec", NFS_SERVER_SCRIPT])?;
    let volume = json!({
        "metadata": {"name": "shared"},
        "spec": {
            "capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteMany"],
            // `mount.nfs`, which negotiates the version, is not installed.
            "mountOptions": ["vers=4.1"], "nfs": {"server": "127.0.0.1", "path": "/"},
        },
    });

    let claim = json!({
        "metadata": {"name": "shared", "namespace": "default"},
        "spec": {
            "accessModes": ["ReadWriteMany"], "storageClassName": "",
            "resources": {"requests": {"storage": "1Gi"}},
        },
    });
    watcher.create::<PersistentVolume>(volume).await?;
    watcher.create::<PersistentVolumeClaim>(claim).await?;

    for (name, read_only, command, phase) in [
        ("writer", false, &["/demo", "write", "/files/word", "hello"][..], "Succeeded"),
        ("reader", true, &["/demo", "cat", "/files/word"], "Succeeded"),
        ("refused", true, &["/demo", "write", "/files/word", "bye"], "Failed"),
    ] {
        let mut pod = pod(name, &json!({}), command);
        let files = json!([{"name": "files", "mountPath": "/files"}]);
        pod["spec"]["containers"][0]["volumeMounts"] = files;

        let claim = json!({"claimName": "shared", "readOnly": read_only});
        pod["spec"]["volumes"] = json!([{"name": "files", "persistentVolumeClaim": claim}]);
        watcher.create::<Pod>(pod).await?;

        let description = format!("{name} ends");
        let final_phase = watcher.wait_for(&description, |watcher| {
            let phase = watcher.get::<Pod>("default", name)?["status"]["phase"].clone();
            matches!(phase.as_str(), Some("Succeeded" | "Failed")).then_some(phase)
        });

        let final_phase = final_phase.await?;
        ensure!(final_phase == phase, "{name} ended as {final_phase}");
    }

    let contents = std::fs::read_to_string("/shared/word").context("nothing was written")?;
    ensure!(contents == "hello", "{contents:?} was written");
    Ok(())
}
