//! Tests the whole agent with a real embedded containerd and an in-memory API server. Pods are
//! started, restarted, probed, adopted after an agent restart and deleted, and nothing may leak.
//!
//! Requires root, containerd, runc, the CNI plugins and the static image binaries. The test is
//! ignored if any is missing.
#![allow(clippy::disallowed_methods)] // The test measures real elapsed time.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use daemon::{Clock, Context};
use node_agent::Config;
use node_agent::images::import;
use serde_json::{Value, json};
use testkit::fake_api::FakeApi;
use testkit::wait::eventually_within;
use tokio_util::sync::CancellationToken;

const TEST_TIMEOUT: Duration = Duration::from_secs(30);
const CGROUP_ROOT: &str = "ironclad-agent-test";

/// The names of all pods in the scenario.
const POD_NAMES: [&str; 10] =
    ["web", "second", "crash", "done", "late", "noimage", "noconfig", "asked", "own", "vital"];

fn config(scratch: &Path) -> Config {
    Config {
        node_name: Some("n1".into()),
        node_ip: [std::net::IpAddr::from([192, 0, 2, 1])].into_iter().collect(),
        data_dir: scratch.to_owned(),
        cgroup_root: CGROUP_ROOT.into(),
        cpu_manager_policy: node_agent::ManagerPolicy::Static,
        reserved_cpus: node_agent::CpuList([0].into()),
        ..Config::default()
    }
}

pub(crate) async fn run_test() -> anyhow::Result<()> {
    let scratch = tempfile::tempdir()?;
    let config = config(&scratch.path().join("node"));
    let outcome = scenario(&config).await;

    if outcome.is_err() {
        let log = std::fs::read_to_string(config.data_dir.join("containerd/containerd.log"));
        let log = log.unwrap_or_default();
        let errors = log.lines().filter(|line| line.contains("level=error"));
        errors.take(10).for_each(|line| eprintln!("{line}"));
    }

    let released = node_agent::release_host(&config).await;
    outcome?;
    released?;

    // After the host is released, no mount or cgroup may remain.
    let mounts = daemon::mounts::remove_tree(&config.data_dir)?;
    ensure!(mounts.is_empty(), "leaked mounts: {mounts:?}");

    let cgroup_dir = Path::new("/sys/fs/cgroup/memory").join(CGROUP_ROOT);
    ensure!(!cgroup_dir.exists(), "leaked cgroups");
    Ok(())
}

struct RunningAgent {
    ctx: Context,
}

impl RunningAgent {
    async fn start(config: &Config, api: &FakeApi) -> anyhow::Result<Self> {
        let ctx = Context::new(CancellationToken::new());
        node_agent::start(config, api.channel(), &ctx).await?;
        Ok(Self { ctx })
    }

    async fn stop(self) -> anyhow::Result<()> {
        self.ctx.shutdown.cancel();
        tokio::time::timeout(TEST_TIMEOUT, self.ctx.tasks.join())
            .await
            .context("the agent did not shut down")?
    }
}

fn pod(name: &str, container: Value) -> Value {
    let mut container = container;
    container["name"] = json!("demo");
    container["image"] = json!(import::DEMO_IMAGE);
    container["imagePullPolicy"] = json!("IfNotPresent");

    json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": name, "namespace": "default", "uid": format!("uid-{name}")},
        "spec": {
            "nodeName": "n1", "restartPolicy": "Always", "terminationGracePeriodSeconds": 5,
            "containers": [container],
        },
        "status": {"phase": "Pending"},
    })
}

fn readiness() -> Value {
    json!({"httpGet": {"path": "/readyz", "port": 8080}, "periodSeconds": 1})
}

fn get_pod(api: &FakeApi, name: &str) -> Value {
    api.get("", "pods", "default", name).unwrap_or_default()
}

fn is_ready(pod: &Value) -> bool {
    let conditions = pod["status"]["conditions"].as_array();
    conditions.into_iter().flatten().any(|c| c["type"] == "Ready" && c["status"] == "True")
}

/// Waits until `condition` holds for the pod. `description` labels the timeout error.
async fn wait_for_pod(
    api: &FakeApi,
    name: &str,
    description: &str,
    condition: impl Fn(&Value) -> bool,
) -> anyhow::Result<Value> {
    let waited =
        tokio::time::timeout(TEST_TIMEOUT, api.wait_for(|api| condition(&get_pod(api, name))))
            .await;
    ensure!(waited.is_ok(), "{description}: {:#}\n{:#?}", get_pod(api, name), events(api));
    Ok(get_pod(api, name))
}

fn events(api: &FakeApi) -> Vec<String> {
    let events = api.all("", "events");
    events.iter().map(|e| format!("{} {}", e["reason"], e["message"])).collect()
}

async fn scenario(config: &Config) -> anyhow::Result<()> {
    // Register the node and assign its pod CIDR, as the controller manager would.
    let api = FakeApi::new();
    let agent = RunningAgent::start(config, &api).await?;
    let registered = api.wait_for(|api| api.get("", "nodes", "", "n1").is_some());
    tokio::time::timeout(TEST_TIMEOUT, registered).await.context("the node did not register")?;
    let mut node = api.get("", "nodes", "", "n1").unwrap_or_default();
    node["spec"] = json!({"podCIDR": "10.213.11.0/24", "podCIDRs": ["10.213.11.0/24"]});
    api.put("", "nodes", node);

    // Start two pods, and check that addresses come from the pod CIDR.
    let clock = Clock::system();
    api.put("", "pods", pod("web", json!({"readinessProbe": readiness()})));
    let web = wait_for_pod(&api, "web", "web gets ready", is_ready).await?;
    println!("first pod ready after {:?}", clock.monotonic());
    let clock = Clock::system();
    api.put("", "pods", pod("second", json!({})));
    wait_for_pod(&api, "second", "second runs", |p| p["status"]["phase"] == "Running").await?;
    println!("second pod running after {:?}", clock.monotonic());
    ensure!(
        web["status"]["podIP"].as_str().is_some_and(|ip| ip.starts_with("10.213.11.")),
        "{web}"
    );

    check_restart_after_kill(&api, 1).await.context("kill")?;
    // Kill containerd itself. The agent must restart it.
    let pid = config.data_dir.join("containerd/containerd.pid");
    let pid: i32 = std::fs::read_to_string(pid)?.trim().parse()?;
    nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), nix::sys::signal::Signal::SIGKILL)?;

    // The container exits while containerd is down. The backoff for this second exit is 10 s.
    check_restart_after_kill(&api, 2).await.context("kill without containerd")?;
    check_crash_loop(&api).await.context("crash")?;

    check_terminal_phases(&api).await.context("end")?;
    check_waiting_reasons(&api).await.context("waiting reasons")?;
    check_stop_signal(&api, config).await.context("custom stop signal")?;
    check_exclusive_cpu_and_preemption(&api, config).await.context("critical pod preemption")?;

    // A restarted agent adopts the pods without changing them.
    agent.stop().await?;
    let before = get_pod(&api, "web")["status"]["containerStatuses"].clone();
    let agent = RunningAgent::start(config, &api).await?;
    tokio::time::sleep(Duration::from_secs(2)).await;
    let after = get_pod(&api, "web")["status"]["containerStatuses"].clone();
    ensure!(before == after, "adoption changed\n{before:#}\nto\n{after:#}");

    // Delete every pod, and check that neither the runtime nor the data directory keeps anything.
    let names: Vec<&str> =
        POD_NAMES.into_iter().filter(|name| !get_pod(&api, name).is_null()).collect();
    for name in &names {
        let mut pod = get_pod(&api, name);
        let now = clock.now();
        pod["metadata"]["deletionTimestamp"] = json!(now.to_string());
        pod["metadata"]["deletionGracePeriodSeconds"] = json!(1);
        api.put("", "pods", pod);
    }
    for name in &names {
        wait_for_pod(&api, name, "is gone", Value::is_null).await?;
    }
    let runtime = node_agent::runtime::Runtime::new(node_agent::runtime::unix_channel(
        &node_agent::embedded_containerd(config).socket(),
    ));

    // The agent removes a pod's directories after its sandbox.
    eventually_within(Duration::from_secs(10), "nothing of the pods is left", async || {
        let pods = runtime.pods().await?;
        ensure!(pods.is_empty(), "{pods:#?}");

        for dir in ["pods", "logs"] {
            let entries = std::fs::read_dir(config.data_dir.join(dir))?.flatten();
            let leftovers: Vec<_> = entries.map(|entry| entry.path()).collect();
            ensure!(leftovers.is_empty(), "left: {leftovers:?}");
        }
        Ok(())
    })
    .await?;
    agent.stop().await
}

/// Kills the container of the pod `second`, and checks that it comes back with `restart_count`
/// restarts.
async fn check_restart_after_kill(api: &FakeApi, restart_count: u32) -> anyhow::Result<()> {
    let second = get_pod(api, "second");
    let id = second["status"]["containerStatuses"][0]["containerID"].as_str().unwrap_or_default();
    let id = id.trim_start_matches("containerd://").to_owned();
    let processes = std::fs::read_dir("/proc")?.flatten();

    // Find the container's process by its cgroup.
    let pid =
        processes.filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok()).find(|pid| {
            let cgroups =
                std::fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap_or_default();
            !id.is_empty() && cgroups.contains(&id)
        });

    let pid = nix::unistd::Pid::from_raw(pid.context("no process")?);
    let clock = Clock::system();
    nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGKILL)?;

    let restarted = wait_for_pod(api, "second", "comes back", |p| {
        let container = &p["status"]["containerStatuses"][0];
        container["restartCount"] == restart_count && !container["state"]["running"].is_null()
    })
    .await?;
    println!("restarted after {:?}", clock.monotonic());

    let last = &restarted["status"]["containerStatuses"][0]["lastState"]["terminated"];
    ensure!(last["exitCode"] == 137 && last["reason"] == "Error", "{last}");
    Ok(())
}

/// Checks that a container that keeps failing enters `CrashLoopBackOff`.
async fn check_crash_loop(api: &FakeApi) -> anyhow::Result<()> {
    api.put("", "pods", pod("crash", json!({"args": ["exit", "3"]})));
    let crashed = wait_for_pod(api, "crash", "backs off", |p| {
        p["status"]["containerStatuses"][0]["state"]["waiting"]["reason"] == "CrashLoopBackOff"
    })
    .await?;

    let container = &crashed["status"]["containerStatuses"][0];
    ensure!(container["lastState"]["terminated"]["exitCode"] == 3, "{container:#}");
    ensure!(crashed["status"]["phase"] == "Running", "{crashed:#}");
    Ok(())
}

/// Checks that pods reach a terminal phase by completing or by exceeding their active deadline.
async fn check_terminal_phases(api: &FakeApi) -> anyhow::Result<()> {
    let mut done = pod("done", json!({"args": ["echo", "bye"]}));
    done["spec"]["restartPolicy"] = json!("Never");

    let mut late = pod("late", json!({"args": ["sleep", "60"]}));
    late["spec"]["activeDeadlineSeconds"] = json!(1);
    late["spec"]["terminationGracePeriodSeconds"] = json!(1);
    api.put("", "pods", done);
    api.put("", "pods", late);

    let done =
        wait_for_pod(api, "done", "succeeds", |p| p["status"]["phase"] == "Succeeded").await?;
    let terminated = &done["status"]["containerStatuses"][0]["state"]["terminated"];
    ensure!(terminated["reason"] == "Completed" && terminated["exitCode"] == 0, "{done:#}");

    let late = wait_for_pod(api, "late", "fails", |p| p["status"]["phase"] == "Failed").await?;
    ensure!(late["status"]["reason"] == "DeadlineExceeded", "{late:#}");
    Ok(())
}

/// Returns the log of a pod's container.
fn container_log(config: &Config, name: &str) -> anyhow::Result<String> {
    let log = format!("logs/default_{name}_uid-{name}/demo/0.log");
    Ok(std::fs::read_to_string(config.data_dir.join(log))?)
}

/// Checks that a running container is resized in place and that events are recorded.
async fn check_in_place_resize(api: &FakeApi) -> anyhow::Result<()> {
    let mut second = get_pod(api, "second");
    second["spec"]["containers"][0]["resources"] = json!({"limits": {"memory": "64Mi"}});
    api.put("", "pods", second);

    for event in ["\"ResizeStarted\" \"Pod resize started: ", "\"ResizeCompleted\" "] {
        let recorded = api.wait_for(|api| events(api).iter().any(|line| line.starts_with(event)));
        tokio::time::timeout(TEST_TIMEOUT, recorded).await.with_context(|| event.to_owned())?;
    }

    let count = &get_pod(api, "second")["status"]["containerStatuses"][0]["restartCount"];
    ensure!(*count == 2, "the container was restarted: {count}");
    Ok(())
}

/// Checks that a container is stopped with its `lifecycle.stopSignal`.
async fn check_stop_signal(api: &FakeApi, config: &Config) -> anyhow::Result<()> {
    check_in_place_resize(api).await.context("resize")?;
    let env = json!([{"name": "DRAIN_SECONDS", "value": "0"}]);
    let mut signal_pod = pod("asked", json!({"env": env, "lifecycle": {"stopSignal": "SIGINT"}}));
    signal_pod["spec"]["restartPolicy"] = json!("Never");
    signal_pod["spec"]["containers"][0]["readinessProbe"] = readiness();
    api.put("", "pods", signal_pod);

    let mut signal_pod = wait_for_pod(api, "asked", "gets ready", is_ready).await?;
    // An expired deadline makes the agent stop the container.
    signal_pod["spec"]["activeDeadlineSeconds"] = json!(1);
    api.put("", "pods", signal_pod);

    let signal_pod =
        wait_for_pod(api, "asked", "ends", |p| p["status"]["phase"] == "Failed").await?;
    let container = &signal_pod["status"]["containerStatuses"][0];
    ensure!(container["stopSignal"] == "SIGINT", "{container:#}");
    ensure!(container["state"]["terminated"]["exitCode"] == 0, "{container:#}");

    let log = container_log(config, "asked")?;
    ensure!(log.contains("SIGINT: draining"), "{log}");
    Ok(())
}

/// Checks that a container gets an exclusive CPU, and is then preempted for a critical pod.
async fn check_exclusive_cpu_and_preemption(api: &FakeApi, config: &Config) -> anyhow::Result<()> {
    let cpus = std::thread::available_parallelism()?.get() - 1;

    // A Guaranteed pod with a whole CPU. Its init container prints the CPUs that it may use.
    let amounts = json!({"cpu": "1", "memory": "32Mi"});
    let resources = json!({"limits": amounts, "requests": amounts});
    let mut exclusive = pod("own", json!({"resources": resources}));
    let init_container = json!({"name": "looks", "image": import::DEMO_IMAGE, "imagePullPolicy": "IfNotPresent",
        "resources": resources, "args": ["cat", "/proc/self/status"]});
    exclusive["spec"]["initContainers"] = json!([init_container]);
    api.put("", "pods", exclusive);
    wait_for_pod(api, "own", "runs", |p| p["status"]["phase"] == "Running").await?;
    let log = config.data_dir.join("logs/default_own_uid-own/looks/0.log");
    let proc_status = std::fs::read_to_string(log)?;
    let cpu_list = proc_status.lines().find_map(|line| line.split_once("Cpus_allowed_list:"));
    let cpu_list = cpu_list.map(|(_, list)| list.trim()).unwrap_or_default();
    ensure!(
        cpu_list.parse::<u32>().is_ok_and(|cpu| cpu > 0),
        "expected one exclusive CPU: {cpu_list:?}"
    );

    // A critical pod that requests every allocatable CPU preempts it.
    let mut critical = pod("vital", json!({"resources": {"requests": {"cpu": cpus.to_string()}}}));
    critical["spec"]["priority"] = json!(2_000_000_000);
    api.put("", "pods", critical);
    wait_for_pod(api, "vital", "runs", |p| p["status"]["phase"] == "Running").await?;
    let status = get_pod(api, "own")["status"].clone();
    ensure!(status["phase"] == "Failed" && status["reason"] == "Preempting", "{status:#}");
    ensure!(status["message"] == "Preempted in order to admit critical pod", "{status:#}");
    Ok(())
}

/// Checks that start failures appear as waiting reasons.
async fn check_waiting_reasons(api: &FakeApi) -> anyhow::Result<()> {
    let mut noimage = pod("noimage", json!({}));
    noimage["spec"]["containers"][0]["image"] = json!("ironclad/nothing:1");
    noimage["spec"]["containers"][0]["imagePullPolicy"] = json!("Never");

    let missing =
        json!({"name": "X", "valueFrom": {"configMapKeyRef": {"name": "no", "key": "k"}}});
    api.put("", "pods", noimage);
    api.put("", "pods", pod("noconfig", json!({"env": [missing]})));

    let is_waiting_with = |reason: &'static str| {
        move |p: &Value| p["status"]["containerStatuses"][0]["state"]["waiting"]["reason"] == reason
    };
    wait_for_pod(
        api,
        "noimage",
        "reports its waiting reason",
        is_waiting_with("ErrImageNeverPull"),
    )
    .await?;

    let reason = "CreateContainerConfigError";
    let pod = wait_for_pod(api, "noconfig", "reports its waiting reason", is_waiting_with(reason))
        .await?;
    let message = &pod["status"]["containerStatuses"][0]["state"]["waiting"]["message"];
    ensure!(message == "configmap \"no\" not found", "{message}");

    Ok(())
}
