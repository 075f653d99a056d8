//! Tests the examples in `docs/grpc.md` and the official Kubernetes Python client.
#![allow(clippy::disallowed_methods)] // Test code.

use std::process::Command;

use anyhow::{Context as _, ensure};
use integration_tests::host::Trial;
use integration_tests::processes::repo_path;
use integration_tests::sandbox::{expect_exit, sandbox_command};
use integration_tests::{Cluster, binary_path, host};

/// The system interpreter, which finds Debian's Python packages.
const PYTHON: &str = "/usr/bin/python3";

pub(crate) fn trials() -> Vec<Trial> {
    let trial = |name: &str, modules: &'static str, test: fn() -> anyhow::Result<()>| {
        host::trial(name, test).requires(modules, python_has(modules))
    };

    vec![
        trial(
            "python_grpc_example_matches_docs",
            "grpc, google.protobuf",
            grpc_examples_match_docs,
        ),
        trial("python_kubernetes_client_works", "kubernetes", python_client),
        trial("python_sandbox_example_passes", "kubernetes", sandbox_example),
        trial("sandbox_delivers_ctrl_c_once", "pty", sandbox_ctrl_c),
    ]
}

fn python_has(modules: &str) -> bool {
    let import = format!("import {modules}");
    host::command_succeeds(PYTHON, &["-c", &import])
}

/// Returns the output that `docs/grpc.md` documents for both examples.
fn documented_output() -> anyhow::Result<String> {
    let page = std::fs::read_to_string(repo_path("docs/grpc.md"))?;
    let (_, rest) = page.split_once("Both print the same:\n\n```text\n").context("no such part")?;
    let (text, _) = rest.split_once("```").context("no end")?;
    Ok(text.to_owned())
}

fn grpc_examples_match_docs() -> anyhow::Result<()> {
    let cluster = Cluster::new()?;
    cluster.up()?;
    let pki = |file: &str| cluster.dir().join("pki").join(file).display().to_string();
    let files = [pki("ca.crt"), pki("admin.crt"), pki("admin.key")];
    let files: Vec<&str> = files.iter().map(String::as_str).collect();
    let address = cluster.address();
    let expected = documented_output()?;

    // Generate the Python stubs and run the Python example.
    let stubs = tempfile::tempdir()?;
    let stubs_dir = stubs.path().display().to_string();
    let plugin = host::output("sh", &["-c", "command -v grpc_python_plugin"])?;
    host::output(
        "protoc",
        &[
            "-I",
            &repo_path("proto/apiserver").display().to_string(),
            &format!("--python_out={stubs_dir}"),
            &format!("--grpc_out={stubs_dir}"),
            &format!("--plugin=protoc-gen-grpc={}", plugin.trim()),
            "objects.proto",
        ],
    )?;
    let python = Command::new(PYTHON)
        .env("PYTHONPATH", &stubs_dir)
        .arg(repo_path("docs/examples/objects.py"))
        .arg(&address)
        .args(&files)
        .output()?;
    let printed = String::from_utf8_lossy(&python.stderr);
    ensure!(python.status.success(), "{printed}");
    ensure!(python.stdout == expected.as_bytes(), "{}", String::from_utf8_lossy(&python.stdout));

    // The Rust example prints the same output.
    let rust = binary_path("examples/objects")?.display().to_string();
    let url = format!("https://{address}");
    let printed = host::output(&rust, &[&[url.as_str()][..], &files].concat())?;
    ensure!(printed == expected, "{printed}");
    Ok(())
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
