//! What earlier releases have stored opens whole. `fixtures/create.sh` creates the archives.

use std::path::Path;

use anyhow::{Context as _, ensure};
use integration_tests::host::Trial;
use integration_tests::processes::repo_path;
use integration_tests::{Cluster, expect_error, host};
use serde_json::Value;
use tempfile::TempDir;
use testkit::wait::eventually;

pub(crate) fn trials() -> Vec<Trial> {
    vec![
        host::trial("data_directory_of_0_2_0_opens_whole", || open_data_directory("0.2.0")),
        host::trial("data_directory_of_0_3_0_opens_whole", || open_data_directory("0.3.0")),
        host::trial("backup_of_0_2_0_is_restored_whole", || restore_backup("0.2.0")),
        host::trial("backup_of_0_3_0_is_restored_whole", || restore_backup("0.3.0")),
        host::trial("running_host_of_0_2_0_is_not_taken_over", takeover_is_rejected),
    ]
}

fn unpack(release: &str) -> anyhow::Result<TempDir> {
    let archive = repo_path(&format!("integration-tests/fixtures/{release}.tar.xz"));
    let dir = tempfile::tempdir()?;
    host::output("tar", &["-xf", &archive.to_string_lossy(), "-C", &dir.path().to_string_lossy()])?;
    Ok(dir)
}

fn open_data_directory(release: &str) -> anyhow::Result<()> {
    let fixture = unpack(release)?;

    // The history of a fixture must not expire.
    let cluster = Cluster::new()?.with_args(&["--set", "apiserver.history.max_age_days=36500"]);
    std::fs::rename(fixture.path().join("data"), cluster.dir())?;
    cluster.up()?;
    check_objects(&cluster, fixture.path())?;

    let changes = cluster.run_cli(&["history", "-n", "shop", "configmap/settings"])?;
    ensure!(changes.contains("color: red") && changes.contains("color: blue"), "{changes}");

    cluster.run_cli(&["undelete", "-n", "shop", "configmap/deleted", "--yes"])?;
    let revived = cluster.run_cli(&["get", "-n", "shop", "configmap/deleted", "-o", "yaml"])?;
    ensure!(revived.contains("only the history has this"), "{revived}");
    Ok(())
}

/// A backup does not contain the history.
fn restore_backup(release: &str) -> anyhow::Result<()> {
    let fixture = unpack(release)?;
    let cluster = Cluster::new()?;
    cluster.run_cli(&["backup", "restore", &fixture.path().join("backup").to_string_lossy()])?;
    cluster.up()?;
    check_objects(&cluster, fixture.path())
}

fn takeover_is_rejected() -> anyhow::Result<()> {
    let cluster = Cluster::new()?;
    cluster.up()?;
    std::fs::write(cluster.dir().join("ironclad.release"), "0.2.0 1\n")?;
    expect_error(cluster.run_cli(&["restart"]), "Upgrade the cluster to 0.3.0 first")
}

/// Compares the objects with those that the old release has served. One is an encrypted Secret.
fn check_objects(cluster: &Cluster, fixture: &Path) -> anyhow::Result<()> {
    let list: Value = serde_json::from_slice(&std::fs::read(fixture.join("objects.json"))?)?;
    let objects = list["items"].as_array().context("the fixture has no objects")?;

    for expected in objects {
        let kind = expected["kind"].as_str().context("no kind")?.to_lowercase();
        let name = integration_tests::name(expected);
        let json = cluster.run_cli(&["get", "-n", "shop", &kind, name, "-o", "json"])?;

        let served: Value = serde_json::from_str(&json)?;
        for field in ["/metadata/uid", "/spec", "/data"] {
            ensure!(served.pointer(field) == expected.pointer(field), "{field} differs: {json}");
        }
    }

    host::block_on(eventually("the removed node is recorded in its Host", async || {
        let removed = cluster.run_cli(&["get", "host/gone", "-o", "jsonpath={.spec.removed}"])?;
        ensure!(removed.trim() == "true", "{removed}");
        Ok(())
    }))
}
