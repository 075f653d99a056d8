//! Tests the official Kubernetes Python client.
#![allow(clippy::disallowed_methods)] // Test code.

use std::process::Command;

use anyhow::ensure;
use integration_tests::host::Trial;
use integration_tests::processes::repo_path;
use integration_tests::sandbox::{expect_exit, sandbox_command};
use integration_tests::{binary_path, host};

/// The system interpreter, which finds Debian's Python packages.
const PYTHON: &str = "/usr/bin/python3";

pub(crate) fn trials() -> Vec<Trial> {
    let trial = |name: &str, modules: &'static str, test: fn() -> anyhow::Result<()>| {
        host::trial(name, test).requires(modules, python_has(modules))
    };

    vec![
        trial("python_kubernetes_client_works", "kubernetes", python_client),
        trial("python_sandbox_example_passes", "kubernetes", sandbox_example),
        trial("sandbox_delivers_ctrl_c_once", "pty", sandbox_ctrl_c),
    ]
}

pub(super) fn python_has(modules: &str) -> bool {
    let import = format!("import {modules}");
    host::command_succeeds(PYTHON, &["-c", &import])
}

fn python_client() -> anyhow::Result<()> {
    let script = "integration-tests/tests/clients/python/kubernetes_client.py";
    let command = ["timeout", "120", PYTHON, script, "docs/examples/hello.yaml"];
    expect_exit(sandbox_command("")?.args(command), 0).map(drop)
}

/// Runs the example of `docs/operations/sandbox.md`.
fn sandbox_example() -> anyhow::Result<()> {
    let command = [PYTHON, "docs/examples/sandbox/test_website.py"];
    let output = expect_exit(sandbox_command("-f docs/examples/sandbox")?.args(command), 0)?;
    ensure!(output.contains("Ran 2 tests"), "{output}");
    Ok(())
}

fn sandbox_ctrl_c() -> anyhow::Result<()> {
    let script = repo_path("integration-tests/tests/clients/python/ctrl_c.py");
    expect_exit(Command::new(PYTHON).arg(script).arg(binary_path("ironclad")?), 0).map(drop)
}
