//! Tests `ironclad sandbox`. The `kube_rs` and `python` modules run real clients in it.

use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::os::unix::process::CommandExt as _;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use integration_tests::host::Trial;
use integration_tests::sandbox::{Sandbox, expect_exit, sandbox_command};
use integration_tests::{binary_path, host};
use nix::sys::signal::{Signal, kill, killpg};
use nix::unistd::Pid;
use testkit::wait::eventually_blocking;

const WORKLOADS: &str = "integration-tests/tests/clients/manifests/workloads.yaml";
const NOBODY: u32 = 65534;
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(120);

pub(crate) fn trials() -> Vec<Trial> {
    vec![
        host::trial("sandbox_preloads_manifests_and_runs_workloads", runs_workloads),
        host::trial("sandbox_returns_exit_codes", returns_exit_codes),
        host::trial("sandbox_leaves_nothing_after_exit_or_signals", leaves_nothing),
        host::trial("sandbox_is_private_and_needs_no_root", is_private_and_unprivileged),
        host::trial("sandboxes_run_concurrently", run_concurrently),
    ]
}

fn runs_workloads() -> anyhow::Result<()> {
    let sandbox = Sandbox::start(&format!("--nodes 3 -f {WORKLOADS} -f docs/examples/sandbox"))?;
    sandbox.run_cli("get -n shop website/early", 0)?;

    for condition in [
        "condition=Available deploy/web",
        "jsonpath={.status.readyReplicas}=2 sts/db",
        "jsonpath={.status.phase}=Bound pvc data-db-0 data-db-1",
        "jsonpath={.status.numberReady}=3 ds/agent",
        "jsonpath={.status.initContainerStatuses[0].state.terminated.reason}=Completed pod/bare",
        "condition=Complete job/good",
        "condition=Failed job/bad",
    ] {
        sandbox.wait(&format!("-n shop --for={condition}"))?;
    }

    for workload in ["deploy/web", "sts/db", "ds/agent"] {
        for step in ["restart", "status --timeout 2m", "undo", "status --timeout 2m"] {
            sandbox.run_cli(&format!("rollout {step} -n shop {workload}"), 0)?;
        }
        let history = sandbox.run_cli(&format!("rollout history -n shop {workload}"), 0)?;
        ensure!(history.contains("\n3 "), "{history}");
    }

    sandbox.run_cli("delete namespace shop --timeout 2m", 0)?;
    eventually_blocking(CLEANUP_TIMEOUT, "the volumes are deleted", || {
        let volumes = sandbox.run_cli("get pv", 0)?;
        ensure!(!volumes.contains("pvc-"), "{volumes}");
        Ok(())
    })
}

fn returns_exit_codes() -> anyhow::Result<()> {
    let scratch = tempfile::tempdir()?;
    let without_crd = format!("-f {WORKLOADS}");

    for (flags, command, exit_code, message) in [
        ("--nodes 0", &["sh", "-c", "kill -PIPE $$"][..], 141, ""),
        ("", &[], 0, "The sandbox is ready"),
        ("", &["no-such-command"], 127, "cannot run no-such-command"),
        ("", &["./README.md"], 126, "Permission denied"),
        ("-f missing.yaml", &["true"], 125, "cannot read missing.yaml"),
        ("--start-timeout 1ms", &["true"], 125, "did not become ready"),
        (&without_crd, &["true"], 125, "Pass its CRD with -f"),
    ] {
        let mut sandbox = sandbox_command(flags)?;
        sandbox.args(command).env("TMPDIR", scratch.path()).env("SHELL", "/bin/sh");

        let output = expect_exit(&mut sandbox, exit_code)?;
        ensure!(output.contains(message) && output.is_empty() == message.is_empty(), "{output}");
        ensure!(std::fs::read_dir(&scratch)?.count() == 0, "{sandbox:?} left files");
    }

    Ok(())
}

fn leaves_nothing() -> anyhow::Result<()> {
    // The command starts a daemon in another session, whose child has no environment.
    let script = r#"trap 'exit 43' TERM; echo $IRONCLAD_SANDBOX; read line
        setsid sh -c 'env -i sleep 600 & echo $PPID $$ $!; wait' & read line; exit 42"#;

    for (ending, exit_code) in
        [("exit", Some(42)), ("term", Some(43)), ("kill", None), ("kill group", None)]
    {
        let mut sandbox =
            Sandbox::spawn(sandbox_command("")?.args(["sh", "-c", script]).process_group(0))?;
        let mut stdin = sandbox.process.stdin.take().context("no standard input")?;
        let stdout = sandbox.process.stdout.take().context("no standard output")?;

        writeln!(stdin)?;
        let line = BufReader::new(stdout).lines().next().context("no PIDs")??;
        let pids = line.split(' ').map(str::parse).collect::<Result<Vec<i32>, _>>()?;

        let pid = Pid::from_raw(sandbox.process.id().try_into()?);
        match ending {
            "exit" => writeln!(stdin)?,
            "term" => kill(pid, Signal::SIGTERM)?,
            "kill" => kill(pid, Signal::SIGKILL)?,
            _ => killpg(pid, Signal::SIGKILL)?,
        }

        let status = sandbox.process.wait()?;
        ensure!(status.code() == exit_code, "{ending}: {status}");
        if exit_code.is_none() {
            eventually_blocking(CLEANUP_TIMEOUT, "the directory is removed", || {
                ensure!(!sandbox.dir.exists(), "{} exists", sandbox.dir.display());
                Ok(())
            })?;
        }

        ensure!(!sandbox.dir.exists(), "{ending}: the directory is left");
        for pid in pids {
            ensure!(host::command_line(pid).is_empty(), "{ending}: process {pid} is left");
        }
    }

    Ok(())
}

fn is_private_and_unprivileged() -> anyhow::Result<()> {
    // Another user may be unable to reach the build directory.
    let scratch = tempfile::tempdir()?;
    let binary = scratch.path().join("ironclad");
    std::fs::set_permissions(&scratch, std::fs::Permissions::from_mode(0o755))?;
    let built = binary_path("ironclad")?;
    std::fs::hard_link(&built, &binary).or_else(|_| std::fs::copy(&built, &binary).map(drop))?;

    let script = r#"test -z "$KUBERNETES_SERVICE_HOST" && ./ironclad get node/node-0 >/dev/null &&
        echo $IRONCLAD_SANDBOX && exec cat"#;
    let mut command = Command::new(&binary);
    command.args(["sandbox", "--", "sh", "-c", script]).current_dir(&scratch).env_clear().envs([
        ("HOME", "/nonexistent"),
        ("KUBECONFIG", "/nonexistent"),
        ("KUBERNETES_SERVICE_HOST", "192.0.2.1"),
        ("IRONCLAD_APISERVER__NODE_PORTS", "invalid"),
    ]);
    if nix::unistd::geteuid().is_root() {
        command.uid(NOBODY).gid(NOBODY);
    }

    let sandbox = Sandbox::spawn(&mut command)?;
    let metadata = sandbox.dir.metadata()?;
    ensure!(metadata.mode() & 0o777 == 0o700 && metadata.uid() != 0, "{metadata:?}");

    let server = ::host::kubeconfig::read_context(&[sandbox.dir.join("kubeconfig")], None)?.server;
    let anonymous = host::output("curl", &["-sk", "--noproxy", "*", &format!("{server}/version")])?;
    ensure!(server.starts_with("https://127.0.0.1:") && anonymous.contains("Unauthorized"));
    Ok(())
}

fn run_concurrently() -> anyhow::Result<()> {
    let start = |nodes| std::thread::spawn(move || Sandbox::start(&format!("--nodes {nodes}")));
    let threads: Vec<_> = (0..5).map(start).collect();

    for (nodes, thread) in threads.into_iter().enumerate() {
        let sandbox = thread.join().ok().context("the thread panicked")??;
        let listed = sandbox.run_cli("get nodes", 0)?;
        ensure!(listed.matches(" Ready ").count() == nodes, "{listed}");
    }

    Ok(())
}
