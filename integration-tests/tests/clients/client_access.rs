//! The `ironclad` client's choice of credentials, `ironclad kubeconfig`, and connection errors.

use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, ensure};
use integration_tests::host::Trial;
use integration_tests::{Cluster, binary_path, expect_error, host};

pub(crate) fn trials() -> Vec<Trial> {
    host::trials_unless_missing(
        &host::missing_among(&["root"]),
        vec![
            ("root_cli_selects_a_cluster_like_kubectl", selects_a_cluster_like_kubectl),
            ("root_cli_merges_a_kubeconfig_for_the_sudo_user", merges_for_the_sudo_user),
            ("root_cli_explains_connection_failures", explains_connection_failures),
        ],
    )
}

/// Runs `ironclad` in `home` with the given environment variables, and returns its output.
fn ironclad(home: &Path, variables: &[(&str, &str)], line: &str) -> anyhow::Result<String> {
    let mut command = Command::new(binary_path("ironclad")?);
    command.env_clear().env("HOME", home).envs(variables.iter().copied()).current_dir(home);
    let output = command.args(line.split_whitespace()).output()?;

    ensure!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?)
}

/// Starts a cluster that has a ConfigMap `name` in `kube-public`.
fn cluster_with_marker(name: &str) -> anyhow::Result<Cluster> {
    let cluster = Cluster::new()?;
    cluster.up()?;

    let manifest = cluster.dir().join("marker.yaml");
    let text = format!("{{apiVersion: v1, kind: ConfigMap, metadata: {{name: {name}}}}}");
    std::fs::write(&manifest, text)?;
    cluster.run_cli(&["-n", "kube-public", "apply", "-f", &manifest.to_string_lossy()])?;
    Ok(cluster)
}

fn selects_a_cluster_like_kubectl() -> anyhow::Result<()> {
    let home = tempfile::tempdir()?;
    let home = home.path();
    let red = cluster_with_marker("red")?;
    let blue = cluster_with_marker("blue")?;

    // The certificate does not cover 127.0.0.1 in this form.
    let export = red.run_cli(&["kubeconfig", "--name", "red", "--server", "[::ffff:7f00:1]"])?;
    std::fs::write(home.join("red"), export)?;
    std::fs::write(home.join("blue"), blue.run_cli(&["kubeconfig", "--name", "blue"])?)?;

    // A cluster in this host's default data directory would have the default context name.
    let blue_dir = format!("--data-dir {}", blue.dir().display());
    ironclad(home, &[], &format!("kubeconfig --merge --name merged {blue_dir}"))?;

    for (variable, flags, expected) in [
        ("missing:red:blue", "", "red"),
        ("red:blue", "--context blue", "blue"),
        ("red", "--kubeconfig blue", "blue"),
        ("red", &blue_dir, "blue"),
        ("", "--context merged", "blue"),
    ] {
        let line = format!("{flags} -n kube-public get configmap {expected}");
        ironclad(home, &[("KUBECONFIG", variable)], &line)?;
    }

    // The keys of the local cluster must never be uploaded to another one.
    let line = format!("token create --control-plane --kubeconfig red {blue_dir}");
    expect_error(ironclad(home, &[], &line), "needs the cluster's data directory")?;

    let versions = ironclad(home, &[("KUBECONFIG", "red")], "version")?;
    ensure!(versions.contains("Server Version: v1."), "{versions}");
    Ok(())
}

fn merges_for_the_sudo_user() -> anyhow::Result<()> {
    let cluster = Cluster::new()?;
    cluster.up()?;
    let user = nix::unistd::User::from_name("nobody")?.context("no user nobody")?;
    let home = tempfile::tempdir()?;
    let home = home.path();
    nix::unistd::chown(home, Some(user.uid), Some(user.gid))?;

    let merge = |file: &str| {
        let line = format!("kubeconfig --merge --data-dir {}", cluster.dir().display());
        ironclad(home, &[("SUDO_USER", "nobody"), ("KUBECONFIG", file)], &line)
    };
    merge(".kube/config")?;

    for (path, mode) in [(".kube", 0o700), (".kube/config", 0o600)] {
        let file = home.join(path).metadata()?;
        ensure!(file.uid() == user.uid.as_raw() && file.mode() & 0o777 == mode, "{path}: {file:?}");
    }

    // The user must not be able to direct root's write elsewhere.
    let protected = tempfile::tempdir()?;
    std::fs::set_permissions(protected.path(), std::fs::Permissions::from_mode(0o755))?;
    std::os::unix::fs::symlink(protected.path(), home.join("link"))?;
    expect_error(merge("link/config"), "as user nobody")?;
    ensure!(protected.path().read_dir()?.next().is_none());
    Ok(())
}

fn explains_connection_failures() -> anyhow::Result<()> {
    let cluster = Cluster::new()?;
    cluster.up()?;
    let home = tempfile::tempdir()?;
    let address = cluster.address();

    // Joining an image takes the same path as `join`, and needs no container runtime.
    let install = format!("install --root . --server {address} --token a.b --ca-hash sha256:00");
    expect_error(ironclad(home.path(), &[], &install), "does not match --ca-hash")?;

    cluster.run_cli(&["down"])?;
    let refused = format!("cannot reach the API server at {address}: connection refused.");
    expect_error(ironclad(home.path(), &[], &install), &format!("{refused} Check --server"))?;
    expect_error(
        cluster.run_cli(&["get", "pods"]),
        &format!("{refused} Start the cluster with 'ironclad up --detach --data-dir"),
    )
}
