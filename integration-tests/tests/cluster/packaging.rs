//! Tests of a release, with throw-away keys and a local server. The steps are functions of
//! `packaging/check.sh`.

use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::ensure;
use integration_tests::host::Trial;
use integration_tests::netns::command_with_pdeathsig;
use integration_tests::processes::repo_path;
use integration_tests::systemd::SystemdHost;
use integration_tests::{binary_path, host};

use crate::cluster::compose::{self, Docker};

const SCRIPT: &str = "integration-tests/tests/cluster/packaging/check.sh";
/// A root filesystem in the cache directory that has none of the package's dependencies installed.
const FRESH_ROOT: &str = "ironclad-fresh-debian";

pub(crate) fn trials() -> Vec<Trial> {
    let mut missing = compose::missing_prerequisites();
    let has_inputs = [FRESH_ROOT, "ironclad-kubectl", "ironclad-packaged-helm"]
        .map(|name| host::cache_path(name).exists());
    missing.extend(has_inputs.contains(&false).then_some("Go, and deploy/test.sh --full"));

    vec![
        host::trial("install_script_accepts_only_signed_files", install_script_verifies)
            .requires("openssl", host::command_succeeds("openssl", &["version"])),
        host::trial_unless_missing(&missing, "root_docker_release_leads_to_pods", release),
    ]
}

/// Runs a step of the script in `dir`.
fn run_step(dir: &Path, step: &[&str]) -> anyhow::Result<()> {
    let status = Command::new(repo_path(SCRIPT)).args(step).current_dir(dir).status()?;
    ensure!(status.success(), "check.sh {step:?} failed: {status}");
    Ok(())
}

fn install_script_verifies() -> anyhow::Result<()> {
    run_step(tempfile::tempdir()?.path(), &["signatures"])
}

fn release() -> anyhow::Result<()> {
    host::add_uplink("192.0.2.2", "192.0.2.1")?;
    let dir = tempfile::tempdir()?;
    run_step(dir.path(), &["build", &binary_path("ironclad")?.to_string_lossy()])?;

    let mut server = command_with_pdeathsig("python3")
        .args(["-m", "http.server", "8000"])
        .current_dir(dir.path().join("dist"))
        .stderr(Stdio::null())
        .spawn()?;
    let result = follow_install_page(dir.path()).and_then(|()| follow_docker_page(dir.path()));

    server.kill()?;
    server.wait()?;
    result
}

/// Installs the Debian package on a fresh host with systemd.
fn follow_install_page(dir: &Path) -> anyhow::Result<()> {
    let root = tempfile::tempdir()?;
    let original = host::cache_path(FRESH_ROOT);
    run_step(dir, &["prepare_host", &original.to_string_lossy(), &root.path().to_string_lossy()])?;

    let host = SystemdHost::boot(root, None)?;
    let status = host.command("/check.sh")?.arg("debian_package").status()?;
    ensure!(status.success(), "check.sh debian_package failed: {status}");
    Ok(())
}

fn follow_docker_page(dir: &Path) -> anyhow::Result<()> {
    let docker = Docker::start()?;
    run_step(dir, &["node_image", &docker.address()])
}
