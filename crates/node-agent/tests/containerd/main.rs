//! Tests of the node agent that need root and a real containerd. A test is ignored if the host lacks
//! one of its prerequisites.

mod agent;
mod node;
mod runtime;
mod serve;

use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use libtest_mimic::{Arguments, Failed, Trial};

/// Where Debian installs the CNI plugins.
const CNI_BIN: &str = "/usr/lib/cni";

/// How long containerd may take to reflect a change.
const RUNTIME_TIMEOUT: Duration = Duration::from_secs(5);

fn main() -> ExitCode {
    // The tests inspect the host's mounts and cgroups, so they run one at a time.
    let mut arguments = Arguments::from_args();
    arguments.test_threads = Some(1);

    let missing = missing_prerequisites();
    let mut missing_for_agent = missing.clone();

    // The agent reserves one CPU and gives another to a container.
    if !std::thread::available_parallelism().is_ok_and(|cpus| cpus.get() > 1) {
        missing_for_agent.push("a second CPU");
    }
    if !missing_for_agent.is_empty() {
        eprintln!("missing prerequisites: {}", missing_for_agent.join(", "));
    }

    let trials = vec![
        trial("root_containerd_agent_runs_pods", &missing_for_agent, agent::run_test),
        trial("root_containerd_node_registers_and_becomes_ready", &missing, node::run_test),
        trial("root_containerd_node_service_serves_a_pod", &missing, serve::run_test),
        trial("root_containerd_runs_a_pod_and_leaves_nothing", &missing, runtime::run_test),
    ];
    libtest_mimic::run(&arguments, trials).exit_code()
}

/// Creates a test with a runtime of its own. It is ignored unless `missing` is empty.
fn trial<F>(name: &str, missing: &[&str], test: fn() -> F) -> Trial
where
    F: Future<Output = anyhow::Result<()>> + 'static,
{
    let trial = Trial::test(name, move || {
        let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
        runtime.block_on(test()).map_err(|error| Failed::from(format!("{error:#}")))
    });
    trial.with_ignored_flag(!missing.is_empty())
}

fn missing_prerequisites() -> Vec<&'static str> {
    let mut missing = Vec::new();
    let paths = std::env::var("PATH").unwrap_or_default();
    let is_on_path = |name: &str| paths.split(':').any(|dir| Path::new(dir).join(name).exists());

    // `deploy/test.sh` sets this variable in an unprivileged container.
    let is_privileged = std::env::var_os("IRONCLAD_SKIP_ROOT_TESTS").is_none();
    if !nix::unistd::geteuid().is_root() || !is_privileged {
        missing.push("root");
    }
    if !is_on_path("containerd") || !is_on_path("runc") {
        missing.push("containerd and runc");
    }
    if !Path::new(CNI_BIN).join("ptp").exists() {
        missing.push("CNI plugins");
    }

    missing
}
