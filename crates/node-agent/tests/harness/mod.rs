//! The harness of the tests that need root and a real containerd.

#![allow(dead_code)] // Each test binary uses only some of the helpers.

use std::path::Path;
use std::time::Duration;

use libtest_mimic::{Arguments, Failed, Trial};

/// Where Debian installs the CNI plugins.
pub(crate) const CNI_BIN: &str = "/usr/lib/cni";

/// Runs `test` as the only test of this binary and exits. The test is ignored if the host lacks a
/// prerequisite.
pub(crate) fn run_root_test<F>(name: &str, test: fn() -> F) -> !
where
    F: Future<Output = anyhow::Result<()>> + 'static,
{
    let mut arguments = Arguments::from_args();
    arguments.test_threads = Some(1);

    let missing = missing_prerequisites();
    if !missing.is_empty() {
        eprintln!("missing prerequisites: {}", missing.join(", "));
    }

    let trial = Trial::test(name, move || {
        let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
        runtime.block_on(test()).map_err(|error| Failed::from(format!("{error:#}")))
    });
    libtest_mimic::run(&arguments, vec![trial.with_ignored_flag(!missing.is_empty())]).exit()
}

fn missing_prerequisites() -> Vec<&'static str> {
    let mut missing = Vec::new();
    let paths = std::env::var("PATH").unwrap_or_default();
    let is_on_path = |name: &str| paths.split(':').any(|dir| Path::new(dir).join(name).exists());

    if !nix::unistd::geteuid().is_root() {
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

pub(crate) async fn wait_for<T>(
    mut check: impl AsyncFnMut() -> anyhow::Result<Option<T>>,
) -> anyhow::Result<T> {
    for _ in 0..250 {
        if let Some(found) = check().await? {
            return Ok(found);
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }

    anyhow::bail!("timed out waiting for the condition")
}
