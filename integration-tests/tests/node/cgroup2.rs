//! Pods on a machine with cgroup v2 alone, as every current distribution has it: limits, out of memory, and nothing left. Its
//! kernel knows NFS, too, so volumes of such a server are looked at here. It has two NUMA nodes, so that pods can have
//! one to themselves, and its power can be cut.
//!
//! Runs in a virtual machine, and so is the program on both sides: without arguments of its own it is the test, with
//! `inside` it is what the test runs in there.
#![allow(clippy::disallowed_methods)] // a test as a whole

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use integration_tests::{Cluster, Seen, container, host, uid, vm};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod};
use libtest_mimic::Trial;
use serde_json::{Value, json};

mod power_loss;

/// Emulated processors are some twenty times slower.
const LIMIT: Duration = Duration::from_secs(600);
pub(crate) const INSIDE: &str = "inside-cgroup2";
/// Asks for the power to be cut as well.
const CUT: &str = "POWER_CUT";
/// On the disk, where it outlives the power.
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
/// Has the kernel serve `/shared` to this machine: what `exportfs` and `rpc.mountd` do elsewhere is to fill in these tables.
const SERVE: &str = r"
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

/// What runs inside the machine.
pub(crate) fn main() -> ExitCode {
    match host::block_on(inside()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            println!("{error:#}");
            ExitCode::FAILURE
        }
    }
}

pub(crate) fn trials() -> Vec<Trial> {
    host::trials_lacking(
        &vm::lacks(),
        vec![("root_node_qemu_holds_pods_to_their_limits_under_cgroup_v2", || {
            // A second start takes as long as all the rest, so it is for a night.
            let (arguments, times) = match std::env::var_os(CUT) {
                Some(_) => (format!("{INSIDE} {CUT}"), 2),
                None => (INSIDE.to_owned(), 1),
            };
            println!("{}", vm::run_times(&arguments, times, LIMIT)?);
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

/// What the kernel says of a cgroup.
fn says(group: &Path, file: &str) -> anyhow::Result<String> {
    let path = group.join(file);
    let text = std::fs::read_to_string(&path).with_context(|| path.display().to_string())?;
    Ok(text.trim().to_owned())
}

/// The one cgroup whose path ends with this name.
fn group(name: &str) -> anyhow::Result<PathBuf> {
    let found = host::cgroups(&[name.to_owned()]);
    let mut own = found
        .iter()
        .filter(|path| path.file_name().is_some_and(|n| n.to_string_lossy().contains(name)));
    own.next().cloned().with_context(|| format!("no cgroup of {name}"))
}

async fn running(seen: &Seen, name: &str) -> anyhow::Result<Value> {
    seen.until(&format!("{name} runs"), |seen| {
        let pod = seen.one::<Pod>("default", name)?;
        (pod["status"]["phase"] == "Running").then_some(pod)
    })
    .await
}

async fn inside() -> anyhow::Result<()> {
    host::output("ip", &["link", "set", "lo", "up"])?;
    std::fs::write("/proc/sys/vm/nr_hugepages", "2")?;
    let is_back = Path::new(DIR).exists();
    let cluster = Cluster::of(DIR.into());
    if !is_back {
        std::fs::create_dir(DIR)?;
        std::fs::write(cluster.dir().join("node-agent.toml"), SETTINGS)?;
    }
    cluster.up()?;
    if is_back {
        return power_loss::after(&cluster)
            .await
            .with_context(|| cluster.log().unwrap_or_default());
    }
    let seen = cluster.seen().await?;
    // Together they are done a little sooner.
    tokio::try_join!(limits(&seen), shares(&seen))?;
    neighbours(&seen).await?;
    if std::env::args().nth(2).as_deref() == Some(CUT) {
        return power_loss::before(seen).await;
    }
    drop(seen);
    power_loss::leaves_nothing(&cluster)
}

async fn of_each_class(seen: &Seen) -> anyhow::Result<()> {
    ensure!(Path::new("/sys/fs/cgroup/cgroup.controllers").exists(), "not cgroup v2");
    let fixed = json!({"cpu": "500m", "memory": "64Mi"});
    let sleep = &["/demo", "sleep", "600"];
    let guaranteed = pod("guaranteed", &json!({"requests": fixed, "limits": fixed}), sleep);
    let burstable =
        json!({"requests": {"cpu": "250m"}, "limits": {"memory": "48Mi", "hugepages-2Mi": "2Mi"}});
    seen.create::<Pod>(guaranteed).await?;
    // crun refuses machines that have both kinds of cgroups, so it is tried here.
    let class = json!({"metadata": {"name": "crun"}, "handler": "crun"});
    seen.create::<k8s_openapi::api::node::v1::RuntimeClass>(class).await?;
    let mut burstable = pod("burstable", &burstable, sleep);
    burstable["spec"]["runtimeClassName"] = "crun".into();
    seen.create::<Pod>(burstable).await?;
    seen.create::<Pod>(pod("besteffort", &json!({}), sleep)).await?;
    let greedy =
        pod("greedy", &json!({"limits": {"memory": "32Mi"}}), &["/demo", "cat", "/dev/zero"]);
    seen.create::<Pod>(greedy).await
}

/// Pods have what they ask for and no more, by the kernel's word.
async fn limits(seen: &Seen) -> anyhow::Result<()> {
    of_each_class(seen).await?;
    // Of the pod's group and of the container's in it: time of a core, its share, memory.
    for (name, class, max, weight, memory) in [
        ("guaranteed", "/pod", "50000 100000", Some("20"), 64 * MIB),
        ("burstable", "/burstable/pod", "max 100000", Some("10"), 48 * MIB),
        ("besteffort", "/besteffort/pod", "max 100000", Some("1"), 0),
    ] {
        let pod = running(seen, name).await?;
        let of_pod = group(uid(&pod))?;
        ensure!(of_pod.display().to_string().contains(class), "{name} is at {}", of_pod.display());
        if name == "guaranteed" {
            let swap = says(of_pod.parent().context("no root")?, "memory.swap.max")?;
            ensure!(swap == "0", "pods may swap: {swap}");
        }
        let id = container(&pod, name)["containerID"].as_str().context("no container")?;
        let of_container = group(id.rsplit('/').next().unwrap_or(id))?;
        ensure!(
            of_container.starts_with(&of_pod),
            "{} is not in the pod's",
            of_container.display()
        );
        let memory = if memory == 0 { "max".to_owned() } else { memory.to_string() };
        for group in [&of_pod, &of_container] {
            let found =
                (says(group, "cpu.max")?, says(group, "cpu.weight")?, says(group, "memory.max")?);
            println!("{}: {found:?}", group.display());
            ensure!(found.0 == max, "{name}: cpu.max is {}, not {max}", found.0);
            ensure!(weight.is_none_or(|w| w == found.1), "{name}: cpu.weight is {}", found.1);
            ensure!(found.2 == memory, "{name}: memory.max is {}, not {memory}", found.2);
        }
        let huge: u64 = says(&of_container, "hugetlb.2MB.max")?.parse().context("huge pages")?;
        let pages = u64::from(name == "burstable");
        ensure!(huge == pages * 2 * MIB, "{name} may have {huge} bytes in huge pages");
        let spares = |file: &str| says(&of_container, file);
        let spared = (spares("memory.min")?, spares("memory.low")?, spares("memory.high")?);
        let asked = memory.replace("max", "0");
        let wanted = match name {
            "guaranteed" => spared == (asked, "0".to_owned(), "max".to_owned()),
            "burstable" => spared == ("0".to_owned(), asked, "max".to_owned()),
            _ => spared.2 != "max",
        };
        ensure!(wanted, "{name}: the kernel spares {spared:?}");
        ensure!(
            !says(&of_container, "cgroup.procs")?.is_empty(),
            "{name}: nothing runs in its cgroup"
        );
    }
    let greedy = seen
        .until("the greedy pod fails", |seen| {
            let pod = seen.one::<Pod>("default", "greedy")?;
            (pod["status"]["phase"] == "Failed").then_some(pod)
        })
        .await?;
    let ended = &container(&greedy, "greedy")["state"]["terminated"];
    ensure!(ended["reason"] == "OOMKilled" && ended["exitCode"] == 137, "ended as {ended}");

    Ok(())
}

/// Pods that have processors and memory to themselves have both on one NUMA node, or do not run.
async fn neighbours(seen: &Seen) -> anyhow::Result<()> {
    // Processor 0 is reserved, and each node has less than 1.5 GiB.
    for (name, memory, place) in [("far", "1500Mi", ""), ("left", "1Gi", "1 0")] {
        let share = json!({"cpu": "1", "memory": memory});
        seen.create::<Pod>(pod(name, &json!({"limits": share}), &["/demo", "sleep", "600"]))
            .await?;
        if place.is_empty() {
            let refused = |seen: &Seen| {
                let pod = seen.one::<Pod>("default", name)?;
                (pod["status"]["reason"] == "TopologyAffinityError").then_some(())
            };
            seen.until("a pod without room on one node is refused", refused).await?;
            continue;
        }
        let pod = running(seen, name).await?;
        let id = container(&pod, name)["containerID"].as_str().context("no container")?;
        let group = group(id.rsplit('/').next().unwrap_or(id))?;
        let found = says(&group, "cpuset.cpus")? + " " + &says(&group, "cpuset.mems")?;
        ensure!(found == place, "{name} is at {found}, not {place}");
    }
    Ok(())
}

/// Pods with a claim for a server's directory: what one writes another can read, and who may only read cannot write.
async fn shares(seen: &Seen) -> anyhow::Result<()> {
    host::output("sh", &["-ec", SERVE])?;
    let volume = json!({
        "metadata": {"name": "shared"},
        "spec": {
            "capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteMany"],
            // `mount.nfs`, which is not here, finds the version by itself.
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
    seen.create::<PersistentVolume>(volume).await?;
    seen.create::<PersistentVolumeClaim>(claim).await?;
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
        seen.create::<Pod>(pod).await?;
        let what = format!("{name} ends");
        let ended = seen.until(&what, |seen| {
            let phase = seen.one::<Pod>("default", name)?["status"]["phase"].clone();
            matches!(phase.as_str(), Some("Succeeded" | "Failed")).then_some(phase)
        });
        let ended = ended.await?;
        ensure!(ended == phase, "{name} ended as {ended}");
    }
    let word = std::fs::read_to_string("/shared/word").context("nothing was written")?;
    ensure!(word == "hello", "{word:?} was written");
    Ok(())
}
