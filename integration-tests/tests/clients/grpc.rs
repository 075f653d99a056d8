//! Runs the examples of `docs/grpc.md`: its commands, and the programs in Rust, Python and Go.
#![allow(clippy::disallowed_methods)] // Test code.

use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, ensure};
use integration_tests::host::Trial;
use integration_tests::processes::repo_path;
use integration_tests::{Cluster, binary_path, host, vm};

use super::python::python_has;

pub(crate) fn trials() -> Vec<Trial> {
    let with_node = |name: &str, test: fn() -> anyhow::Result<()>| {
        host::trial_unless_missing(&host::missing_prerequisites(), name, test)
    };
    let python_modules = "grpc, google.protobuf, kubernetes";
    let has_python_modules = python_has(python_modules);

    vec![
        host::trial("grpc_objects_examples_match_docs", objects_examples)
            .requires("kubectl", vm::which("kubectl").is_some())
            .requires(python_modules, has_python_modules),
        with_node("root_node_grpc_python_example_deploys", python_example)
            .requires(python_modules, has_python_modules),
        with_node("root_node_grpc_go_example_deploys", go_example)
            .requires("Go", vm::which("go").is_some()),
        with_node("root_node_grpc_grpcurl_examples_deploy", grpcurl_examples)
            .requires("grpcurl", vm::which("grpcurl").is_some())
            .requires("jq", vm::which("jq").is_some()),
    ]
}

/// Returns the contents of the first code block after `text` in `docs/grpc.md`.
fn block_after(text: &str) -> anyhow::Result<String> {
    let page = std::fs::read_to_string(repo_path("docs/grpc.md"))?;
    let (_, rest) = page.split_once(text).with_context(|| format!("the page lacks {text:?}"))?;
    let block = rest.split("```").nth(1).and_then(|block| block.split_once('\n'));
    Ok(block.context("no code block")?.1.to_owned())
}

/// Runs `script` where the page's reader would, in a copy of `docs/examples/grpc`, and returns its
/// output.
fn run_script(cluster: &Cluster, script: &str) -> anyhow::Result<String> {
    let copy = tempfile::tempdir()?;
    let examples = repo_path("docs/examples/.").display().to_string();
    host::output("cp", &["-r", &examples, &copy.path().display().to_string()])?;

    // Debian's Python packages belong to the system interpreter.
    let python = r#"python3() { /usr/bin/python3 "$@"; }"#;
    let script = format!("{python}\n{}{script}", block_after("## Get the credentials")?);
    let output = Command::new("bash")
        .args(["-euo", "pipefail", "-c", &script])
        .current_dir(copy.path().join("grpc"))
        .env("PROTO", repo_path("proto"))
        .env("KUBECONFIG", cluster.dir().join("admin.kubeconfig"))
        .output()?;

    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?)
}

fn objects_examples() -> anyhow::Result<()> {
    let cluster = Cluster::new()?;
    cluster.up()?;
    let expected = block_after("Both print the same")?;

    let script = block_after("## From Python")? + &block_after("## List, watch and delete")?;
    let printed = run_script(&cluster, &script)?;
    ensure!(printed == expected, "{printed}");

    let rust = binary_path("examples/objects")?;
    let files = ["ca.crt", "admin.crt", "admin.key"].map(|file| Path::new("pki").join(file));
    let mut command = Command::new(rust);
    command.arg(format!("https://{}", cluster.address())).args(files).current_dir(cluster.dir());
    let output = command.output()?;
    ensure!(output.stdout == expected.as_bytes(), "{output:?}");
    Ok(())
}

fn python_example() -> anyhow::Result<()> {
    check_deploy_example(&(block_after("## From Python")? + &block_after("`deploy.py`")?))
}

fn go_example() -> anyhow::Result<()> {
    // The test has no network, so it takes the modules that `deploy/test.sh --full` downloaded.
    check_deploy_example(&format!("export GOPROXY=off\n{}", block_after("## From Go")?))
}

fn check_deploy_example(script: &str) -> anyhow::Result<()> {
    let cluster = Cluster::with_node()?;
    cluster.up()?;

    // How many steps of the rollout are seen varies.
    let without_progress = |output: String| -> Vec<String> {
        output.lines().filter(|line| !line.starts_with("Waiting for")).map(Into::into).collect()
    };
    let printed = without_progress(run_script(&cluster, script)?);
    ensure!(printed == without_progress(block_after("Both programs print")?), "{printed:#?}");
    Ok(())
}

fn grpcurl_examples() -> anyhow::Result<()> {
    let cluster = Cluster::with_node()?;
    cluster.up()?;

    let mut script = String::new();
    for heading in ["## From a shell", "### Apply", "### Wait for a rollout", "### Read objects"] {
        script += &block_after(heading)?;
    }
    let printed = run_script(&cluster, &script)?;

    for expected in
        [r#""kind": "Service""#, r#""done": true"#, r#""greeting": "Hello from Ironclad""#]
    {
        ensure!(printed.contains(expected), "no {expected} in {printed}");
    }
    ensure!(cluster.run_cli(&["get", "configmap", "colors", "-o", "yaml"])?.contains("sky: blue"));
    Ok(())
}
