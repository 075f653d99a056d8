//! The data directory: what a purge deletes, who can read it, and what happens when state is missing.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use integration_tests::host::Trial;
use integration_tests::{Cluster, binary_path, expect_error, host};
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use testkit::wait::eventually;

use super::admin_certificate;

pub(crate) fn trials() -> Vec<Trial> {
    let mut trials = host::trials_unless_missing(
        &host::missing_among(&["root"]),
        vec![
            ("root_purge_never_crosses_mount_points_or_symlinks", purge_stops_at_mounts),
            ("root_restart_survives_a_replaced_binary", restart_survives_replaced_binary),
        ],
    );

    trials.extend([
        host::trial("purge_rejects_a_directory_without_a_cluster", purge_rejects_foreign_dir),
        host::trial("purge_keeps_foreign_files_and_volumes", purge_keeps_foreign_files),
        host::trial("secrets_on_disk_are_private_under_any_umask", secrets_are_private),
        host::trial("up_never_replaces_missing_keys_or_data", missing_state_stops_startup),
        host::trial("up_rejects_the_store_of_another_cluster", foreign_store_stops_startup),
        host::trial("too_old_data_directory_is_rejected_unchanged", old_data_dir_is_rejected),
        host::trial("too_old_installation_is_rejected_unchanged", old_installation_is_rejected),
        host::trial("too_old_backup_is_rejected", old_backup_is_rejected),
    ]);

    trials
}

/// Writes a small file, and any missing parent directories.
fn create_file(path: &Path) -> anyhow::Result<()> {
    fs::create_dir_all(path.parent().context("no parent")?)?;
    Ok(fs::write(path, "precious")?)
}

/// Returns `dir` and everything below it.
fn walk(dir: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let listing = host::output("find", &[&dir.to_string_lossy()])?;
    Ok(listing.lines().map(PathBuf::from).collect())
}

/// Returns the regular files below `dir`, relative to it and sorted.
fn files_in(dir: &Path) -> anyhow::Result<Vec<String>> {
    let files = walk(dir)?.into_iter().filter(|path| path.is_file());
    let mut files: Vec<String> =
        files.filter_map(|path| Some(path.strip_prefix(dir).ok()?.display().to_string())).collect();
    files.sort();
    Ok(files)
}

fn purge_rejects_foreign_dir() -> anyhow::Result<()> {
    let cluster = Cluster::new()?;
    let files = ["node/index.js", "photos/one", "store/orders.db"];
    for file in files {
        create_file(&cluster.dir().join(file))?;
    }

    let purge = cluster.run_cli(&["down", "--purge", "--force", "--delete-volumes"]);

    expect_error(purge, "is not an Ironclad data directory")?;
    ensure!(files_in(cluster.dir())? == files);
    Ok(())
}

fn purge_keeps_foreign_files() -> anyhow::Result<()> {
    let cluster = Cluster::new()?;
    let dir = cluster.dir();
    create_file(&dir.join("node/index.js"))?;
    cluster.up()?;
    let added = [
        "node/static-pods/a.yaml",
        "notes.txt",
        "pki/ca.key.bak",
        "pki/store/notes",
        "store/dump.db",
    ];
    added.iter().try_for_each(|file| create_file(&dir.join(file)))?;
    create_file(&dir.join("local-path/pvc-1/table.db"))?;
    fs::create_dir(dir.join("local-path/pvc-empty"))?;

    let output = cluster.run_cli(&["down", "--purge"])?;

    ensure!(output.contains("pvc-1 (local-path volume with data)"), "{output}");
    ensure!(!dir.join("local-path/pvc-empty").exists());
    let foreign = [&["node/index.js"][..], &added].concat();
    let expected = [&[".ironclad-data-dir", "local-path/pvc-1/table.db"][..], &foreign].concat();
    ensure!(files_in(dir)? == expected, "{:?}", files_in(dir)?);

    // Volumes are deleted only on request, and foreign files never.
    cluster.run_cli(&["down", "--purge", "--delete-volumes"])?;

    ensure!(files_in(dir)? == foreign, "{:?}", files_in(dir)?);
    Ok(())
}

fn purge_stops_at_mounts() -> anyhow::Result<()> {
    let none = None::<&str>;
    unshare(CloneFlags::CLONE_NEWNS)?;
    mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none)?;

    // The data directory is a symlink, and contains bind mounts of another disk and a symlink to
    // it.
    let scratch = tempfile::tempdir()?;
    let disk = scratch.path().join("disk");
    let target = scratch.path().join("target");
    let link = scratch.path().join("link");
    create_file(&disk.join("pvc-1/backup"))?;
    fs::create_dir(&target)?;
    symlink(&target, &link)?;

    let cluster = Cluster::from_dir(link.clone()).with_args(&["--no-node"]);
    cluster.up()?;
    symlink(&disk, target.join("pki/restored"))?;
    let mount_points = ["local-path", "store/snapshots/my disk"].map(|name| target.join(name));
    for mount_point in &mount_points {
        fs::create_dir(mount_point)?;
        mount(Some(&disk), mount_point, none, MsFlags::MS_BIND, none)?;
    }

    let output = cluster.run_cli(&["down", "--purge", "--delete-volumes"]);
    for mount_point in &mount_points {
        nix::mount::umount(mount_point)?;
    }

    let output = output?;
    ensure!(output.contains("my disk (mount point"), "{output}");
    ensure!(files_in(&disk)? == ["pvc-1/backup"], "the purge deleted files on the other disk");
    ensure!(files_in(&target)?.is_empty(), "left: {:?}", files_in(&target)?);
    ensure!(link.is_symlink() && link.is_dir(), "the symlink is dangling or gone");
    Ok(())
}

fn secrets_are_private() -> anyhow::Result<()> {
    nix::sys::stat::umask(nix::sys::stat::Mode::empty());
    let cluster = Cluster::new()?;
    let secret_paths = || -> anyhow::Result<Vec<PathBuf>> {
        let roots = ["store", "pki", "admin.kubeconfig", "ironclad.log"];
        let trees = roots.iter().map(|root| walk(&cluster.dir().join(root)));
        Ok(trees.collect::<anyhow::Result<Vec<_>>>()?.concat())
    };
    let check = || {
        for path in secret_paths()? {
            let mode = path.metadata()?.permissions().mode() & 0o777;
            let expected = if path.is_dir() { 0o700 } else { 0o600 };
            ensure!(mode == expected, "{} has mode {mode:o}", path.display());
        }

        Ok(())
    };

    cluster.up()?;
    cluster.run_cli(&["down"])?;
    check().context("a new cluster")?;

    // A start repairs modes that are too open, as after a careless copy.
    for path in secret_paths()? {
        let mode = if path.is_dir() { 0o755 } else { 0o644 };
        fs::set_permissions(path, fs::Permissions::from_mode(mode))?;
    }
    cluster.up()?;
    cluster.run_cli(&["down"])?;
    check().context("a copied cluster")
}

fn missing_state_stops_startup() -> anyhow::Result<()> {
    let cluster = Cluster::new()?;
    let dir = cluster.dir();
    cluster.up()?;
    cluster.run_cli(&["down"])?;
    let ca = fs::read(dir.join("pki/ca.crt"))?;
    let id = fs::read(dir.join("pki/cluster-id")).unwrap_or_default();

    // Move each piece of state aside in turn. Startup must fail and not recreate it.
    for (missing, message) in [
        ("pki/ca.key", "ca.key is missing"),
        ("pki/ca.crt", "ca.crt is missing"),
        ("pki/sa.key", "sa.key is missing"),
        ("pki", "ca.crt is missing"),
        ("store", "already belongs to a cluster"),
    ] {
        fs::rename(dir.join(missing), dir.join("aside"))?;
        expect_error(cluster.up(), message).context(missing)?;
        ensure!(!dir.join(missing).exists(), "{missing} was recreated");
        fs::rename(dir.join("aside"), dir.join(missing))?;
    }

    // Without its ID file, as after an upgrade, a lost store is still noticed.
    fs::remove_file(dir.join("pki/cluster-id"))?;
    fs::rename(dir.join("store"), dir.join("aside"))?;
    expect_error(cluster.up(), "already belongs to a cluster")?;
    fs::rename(dir.join("aside"), dir.join("store"))?;

    cluster.up()?;
    ensure!(fs::read(dir.join("pki/ca.crt"))? == ca);
    ensure!(fs::read(dir.join("pki/cluster-id"))? == id);
    Ok(())
}

fn foreign_store_stops_startup() -> anyhow::Result<()> {
    let ours = Cluster::new()?;
    let other = Cluster::new()?;
    for cluster in [&ours, &other] {
        cluster.up()?;
        cluster.run_cli(&["down"])?;
    }

    fs::remove_dir_all(ours.dir().join("store"))?;
    fs::rename(other.dir().join("store"), ours.dir().join("store"))?;

    expect_error(ours.up(), "the store holds the data of cluster")
}

/// Lists `dir` and everything below it, with the time of each entry's last change.
fn change_times(dir: &Path) -> anyhow::Result<String> {
    host::output("find", &[&dir.to_string_lossy(), "-printf", "%p %C@\n"])
}

fn old_data_dir_is_rejected() -> anyhow::Result<()> {
    let cluster = Cluster::new()?;
    create_file(&cluster.dir().join("pki/cluster-id"))?;
    fs::write(cluster.dir().join("ironclad.release"), "0.1.0 1\n")?;
    let before = change_times(cluster.dir())?;

    for command in ["up --detach", "join --detach", "restart", "backup restore a", "cluster reset"]
    {
        let arguments = Vec::from_iter(command.split(' '));
        expect_error(cluster.run_cli(&arguments), "to 0.2.0 first").context(command)?;
        ensure!(change_times(cluster.dir())? == before, "{command} changed the directory");
    }
    Ok(())
}

fn old_installation_is_rejected() -> anyhow::Result<()> {
    let ironclad = binary_path("ironclad")?.display().to_string();

    for service in ["ironclad.service", "ironclad-node-agent.service"] {
        let root = tempfile::tempdir()?;
        create_file(&root.path().join("etc/systemd/system").join(service))?;
        create_file(&root.path().join("var/lib/ironclad/admin.kubeconfig"))?;
        fs::write(root.path().join("var/lib/ironclad/ironclad.release"), "0.1.0 1\n")?;
        let before = change_times(root.path())?;

        for command in ["install", "upgrade", "uninstall"] {
            let result =
                host::output(&ironclad, &[command, "--root", &root.path().to_string_lossy()]);
            expect_error(result, "to 0.2.0 first").context(command)?;
            ensure!(change_times(root.path())? == before, "{command} changed the host");
        }
    }
    Ok(())
}

fn old_backup_is_rejected() -> anyhow::Result<()> {
    let scratch = tempfile::tempdir()?;
    let dir = scratch.path().to_string_lossy();
    let backup = format!("{dir}/backup.tar.gz");
    fs::write(scratch.path().join("manifest.json"), r#"{"format": 1, "release": "0.1.0"}"#)?;
    host::output("tar", &["-czf", &backup, "-C", &dir, "manifest.json"])?;
    let cluster = Cluster::new()?;

    let restored = cluster.run_cli(&["backup", "restore", &backup]);

    expect_error(restored, "backup.tar.gz: the backup is from Ironclad 0.1.0")?;
    ensure!(files_in(cluster.dir())?.is_empty(), "the restore wrote files");
    Ok(())
}

/// A package upgrade replaces the binary, and then the cluster restarts to renew its certificates.
fn restart_survives_replaced_binary() -> anyhow::Result<()> {
    let scratch = tempfile::tempdir()?;
    let binary = scratch.path().join("ironclad");
    fs::copy(binary_path("ironclad")?, &binary)?;

    let cluster = Cluster::new()?;
    let dir = cluster.dir().to_string_lossy();
    let up =
        ["up", "--detach", "--api-only", "--api-listen", &cluster.address(), "--data-dir", &dir];
    host::output(&binary.to_string_lossy(), &up)?;
    fs::remove_file(&binary)?;
    fs::write(&binary, "not the running version")?;
    let old_certificate = admin_certificate::make_due(&cluster)?;

    host::block_on(eventually("the cluster serves with renewed certificates", async || {
        ensure!(admin_certificate::read(&cluster)? != old_certificate, "{}", cluster.log()?);
        cluster.run_cli(&["get", "namespaces"]).map(drop)
    }))
}
