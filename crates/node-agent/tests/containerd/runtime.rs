//! Runs a pod on a real embedded containerd.
//!
//! Requires root, containerd, runc, the CNI plugins and the static image binaries. The test is
//! ignored if any is missing.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use node_agent::host::cni;
use node_agent::host::machine_info::DnsSettings;
use node_agent::host::mounts::unmount_below;
use node_agent::images::{builtin, import};
use node_agent::pod::RuntimeState;
use node_agent::pod::runtime_config::{
    ConfinementProfile, ContainerRunSpec, SandboxSpec, SecuritySettings,
};
use node_agent::runtime::containerd::exec::{DisconnectAction, ExecCommand, ExecProcess};
use node_agent::runtime::containerd::process::EmbeddedContainerd;
use node_agent::runtime::{ExecOutput, Runtime, RuntimeEvent};
use testkit::wait::eventually_within;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tonic::transport::Channel;

use crate::{CNI_BIN, RUNTIME_TIMEOUT};

pub(crate) async fn run_test() -> anyhow::Result<()> {
    let scratch = tempfile::tempdir()?;
    let before = host_resources();
    let containerd = EmbeddedContainerd::new(
        &scratch.path().join("containerd"),
        "containerd",
        Path::new(CNI_BIN),
    );

    let outcome = run_pod_lifecycle(&containerd, scratch.path()).await;
    let stopped = containerd.purge().await;
    unmount_below(scratch.path())?;
    node_agent::host::cgroup::remove("/ironclad-test")?;
    outcome?;
    stopped?;
    ensure!(!containerd.dir.exists(), "files are left");

    let after = host_resources();
    ensure!(before == after, "left behind: before {before:?}, after {after:?}");
    Ok(())
}

/// Lists the host resources that a pod could leak: mounts, network namespaces, interfaces and
/// cgroups.
fn host_resources() -> Vec<String> {
    let mounts = std::fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    let mut resources: Vec<String> = mounts
        .lines()
        .filter_map(|line| line.split(' ').nth(4))
        .filter(|mount_point| mount_point.contains("containerd") || mount_point.contains("netns"))
        .map(str::to_owned)
        .collect();

    for dir in ["/var/run/netns", "/sys/class/net", "/sys/fs/cgroup/memory/ironclad-test"] {
        let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
        resources.extend(entries.map(|entry| entry.path().display().to_string()));
    }

    resources.sort();
    resources
}

/// Starts a task that CRI does not know about, as an interrupted container start would.
fn start_task_outside_cri(containerd: &EmbeddedContainerd, id: &str) -> anyhow::Result<()> {
    let mut ctr = std::process::Command::new("ctr");
    ctr.arg("--address").arg(containerd.socket());

    let exit_status =
        ctr.args(["-n", "k8s.io", "tasks", "start", "--detach", "--null-io", id]).status()?;
    ensure!(exit_status.success(), "ctr: {exit_status}");
    Ok(())
}

fn sandbox_spec(scratch: &Path) -> SandboxSpec {
    SandboxSpec {
        name: "web".into(),
        namespace: "default".into(),
        uid: "0f7c".into(),
        hostname: "web".into(),
        log_dir: scratch.join("logs").display().to_string(),
        dns: Some(DnsSettings { servers: vec!["10.96.0.10".into()], ..DnsSettings::default() }),
        cgroup_parent: "/ironclad-test/besteffort/pod0f7c".into(),
        security: SecuritySettings {
            seccomp: ConfinementProfile::RuntimeDefault,
            ..SecuritySettings::default()
        },
        ..SandboxSpec::default()
    }
}

async fn run_pod_lifecycle(containerd: &EmbeddedContainerd, scratch: &Path) -> anyhow::Result<()> {
    // Start containerd, configure the network and import the images.
    let channel = containerd.start().await?;
    let cidrs = ["10.213.7.0/24".to_owned()];
    cni::write(
        &containerd.cni_dir,
        &cni::render_conflist(&cidrs, None, &containerd.cni_state_dir()),
    )?;
    let runtime = Runtime::new(channel.clone());

    // After an upgrade, the node has another image under the same name. The import must replace it.
    builtin::BuiltinImage { name: import::DEMO_IMAGE, entrypoint: "old", ..builtin::PAUSE }
        .import(&channel)
        .await?;
    let old_image = eventually_within(RUNTIME_TIMEOUT, "the image is imported", async || {
        runtime.image(import::DEMO_IMAGE).await?.context("no image")
    })
    .await?;

    for image in [builtin::PAUSE, builtin::DEMO] {
        image.import(&channel).await?;
    }
    let demo_image = eventually_within(RUNTIME_TIMEOUT, "the image is replaced", async || {
        let image = runtime.image(import::DEMO_IMAGE).await?.context("no image")?;
        ensure!(image.id != old_image.id, "the old image");
        Ok(image)
    })
    .await?;
    eventually_within(RUNTIME_TIMEOUT, "the runtime is ready", async || {
        let reason = runtime.health().await?.not_ready_reason;
        ensure!(reason.is_empty(), "{reason}");
        Ok(())
    })
    .await?;

    check_image_by_digest(&runtime, &demo_image.id).await?;

    // Run a sandbox with one container, and subscribe to events before it starts.
    let spec = sandbox_spec(scratch);
    let sandbox = runtime.run_sandbox(&spec).await.context("run sandbox")?;
    let container = ContainerRunSpec {
        name: "demo".into(),
        image_id: demo_image.id.clone(),
        env: vec![("GREETING".into(), "Hello from a test".into())],
        log_path: "demo/0.log".into(),
        security: SecuritySettings {
            seccomp: ConfinementProfile::RuntimeDefault,
            ..SecuritySettings::default()
        },
        grace_period_seconds: 3,
        ..ContainerRunSpec::default()
    };
    let id = runtime.create_container(&sandbox, &container, &spec).await.context("create")?;
    let mut events = runtime.events();
    let exit = async move {
        tokio::time::timeout(Duration::from_secs(60), futures::StreamExt::next(&mut events)).await
    };
    let mut exits = tokio::task::JoinSet::new();
    exits.spawn(exit);
    runtime.start_container(&id).await.context("start")?;

    // The container runs and serves HTTP on the pod's address.
    let runtime_pod = runtime.pod("0f7c").await?;
    ensure!(runtime_pod.sandboxes.len() == 1 && runtime_pod.sandboxes[0].ready, "{runtime_pod:?}");
    ensure!(
        runtime_pod.latest("demo").is_some_and(|c| c.state == RuntimeState::Running),
        "{runtime_pod:?}"
    );
    let ip = runtime_pod.sandboxes[0].ips.first().context("no address")?.clone();
    let page =
        eventually_within(RUNTIME_TIMEOUT, "the pod responds", async || fetch(&ip).await).await?;
    ensure!(page.contains("Hello from a test\npod: web\n"), "{page}");

    check_exec(&runtime, scratch, &id).await.context("exec")?;

    // `start` adopts the running containerd, even a slow one, and the pod is unchanged.
    let adopted = Runtime::new(adopt_slow_containerd(containerd).await?);
    ensure!(adopted.pod("0f7c").await? == runtime_pod, "the pod changed when it was adopted");

    // Stopping the container produces an exit event, an exit code and a log.
    runtime.stop_container(&id, Duration::from_secs(10)).await.context("stop")?;
    let event = exits
        .join_next()
        .await
        .context("no task")??
        .context("no exit event")?
        .context("events ended")??;
    ensure!(
        matches!(&event, RuntimeEvent::Exit { container, exit_info: end } if *container == id && end.finished_at.is_some()),
        "{event:?}"
    );
    let exited = eventually_within(RUNTIME_TIMEOUT, "the container exits", async || {
        let pod = runtime.pod("0f7c").await?;
        let container = pod.latest("demo").context("no container")?;
        ensure!(container.state == RuntimeState::Exited, "{container:?}");
        Ok(container.clone())
    })
    .await?;
    ensure!(exited.exit_code == 0, "{exited:?}");
    let log = std::fs::read_to_string(&exited.log_path)?;
    ensure!(log.contains("stdout F listening on port 8080"), "{log}");
    runtime.remove_container(&id).await?;
    // Removing the sandbox must also remove a task that CRI does not know about.
    let leaked = runtime.create_container(&sandbox, &container, &spec).await.context("create")?;
    start_task_outside_cri(containerd, &leaked)?;
    runtime.stop_sandbox(&sandbox).await?;
    runtime.remove_sandbox(&sandbox).await?;
    ensure!(runtime.pods().await?.is_empty(), "pods are left");
    Ok(())
}

/// Calls `start` while containerd misses a probe and has no PID file.
async fn adopt_slow_containerd(containerd: &EmbeddedContainerd) -> anyhow::Result<Channel> {
    /// Longer than the timeout of one probe.
    const PAUSE: Duration = Duration::from_secs(3);

    let pid_file = containerd.dir.join("containerd.pid");
    let recorded = std::fs::read_to_string(&pid_file)?;
    let pid = Pid::from_raw(recorded.parse()?);
    std::fs::remove_file(&pid_file)?;

    kill(pid, Signal::SIGSTOP)?;
    let resume = async {
        tokio::time::sleep(PAUSE).await;
        kill(pid, Signal::SIGCONT)
    };
    let (channel, resumed) = tokio::join!(containerd.start(), resume);
    resumed?;

    ensure!(std::fs::read_to_string(&pid_file)? == recorded, "a second containerd was started");
    channel
}

/// Checks that a loaded image can be named by the digest of its manifest.
async fn check_image_by_digest(runtime: &Runtime, id: &str) -> anyhow::Result<()> {
    let archive = import::pack(import::DEMO_IMAGE, &builtin::DEMO.binary()?, "demo")?;
    let digest = &archive.roots[0].1.digest;

    for (name, expected) in [
        (format!("ironclad/demo@{digest}"), Some(id)),
        (format!("ironclad/demo:other@{digest}"), Some(id)),
        (format!("ironclad/other@{digest}"), None),
        (format!("{}@sha256:{}", import::DEMO_IMAGE, "0".repeat(64)), None),
    ] {
        let found = runtime.image(&name).await?.map(|image| image.id);
        ensure!(found.as_deref() == expected, "{name}: {found:?}");
    }
    Ok(())
}

/// Checks a synchronous exec, and a streaming one with stdin.
async fn check_exec(runtime: &Runtime, scratch: &Path, id: &str) -> anyhow::Result<()> {
    let ExecOutput { exit_code: code, output } = runtime
        .exec_sync(id, &["/demo".into(), "echo".into(), "hi".into()], Duration::from_secs(5))
        .await?;
    ensure!(code == 0 && output == b"hi\n", "{code} {output:?}");

    let command = ExecCommand {
        container: id.to_owned(),
        args: vec!["/demo".into(), "cat".into()],
        stdin: true,
        tty: false,
        on_disconnect: DisconnectAction::CloseStdin,
        overrides: Default::default(),
    };

    let mut process =
        ExecProcess::start(runtime.channel(), &command, &scratch.join("exec")).await?;
    let mut stdin = process.stdin.take().context("no stdin")?;
    stdin.write_all(b"through a pipe").await?;
    drop(stdin);
    process.close_stdin().await?;

    let mut output = String::new();
    let mut stdout = process.stdout.take().context("no stdout")?;
    tokio::time::timeout(Duration::from_secs(5), stdout.read_to_string(&mut output)).await??;

    let code = process.wait().await?;
    process.finish().await;
    ensure!(code == 0 && output == "through a pipe", "{code} {output:?}");
    Ok(())
}

async fn fetch(ip: &str) -> anyhow::Result<String> {
    let mut stream = tokio::net::TcpStream::connect((ip, 8080)).await?;
    stream.write_all(b"GET / HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n").await?;
    let mut page = String::new();
    stream.read_to_string(&mut page).await?;
    Ok(page)
}
