//! Backups of a single host: integrity, encryption, the schedule, S3, and being killed.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use integration_tests::host::Trial;
use integration_tests::netns::command_with_pdeathsig;
use integration_tests::{Cluster, binary_path, expect_error, host};
use k8s_openapi::api::core::v1::ConfigMap;
use serde_json::json;
use testkit::wait::eventually;

/// At how many evenly spaced moments each command is killed.
const KILL_POINTS: u32 = 12;

const SERVICE_ACCOUNT_BINDINGS: &str = "
{apiVersion: v1, kind: Namespace, metadata: {name: shop}}
---
{apiVersion: rbac.authorization.k8s.io/v1, kind: RoleBinding, metadata: {namespace: shop, name: ci},
 roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: admin},
 subjects: [{kind: ServiceAccount, namespace: shop, name: ci}]}
---
{apiVersion: rbac.authorization.k8s.io/v1, kind: RoleBinding, metadata: {namespace: default, name: ci},
 roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: admin},
 subjects: [{kind: Group, name: 'system:serviceaccounts'}]}
---
{apiVersion: rbac.authorization.k8s.io/v1, kind: RoleBinding, metadata: {namespace: shop, name: eve},
 roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: view},
 subjects: [{kind: User, name: eve}]}
";

const S3_KEY_ID: &str = "backups";
const S3_SECRET: &str = "s3-secret-of-the-test";

pub(crate) fn trials() -> Vec<Trial> {
    let has_age = host::command_succeeds("age", &["--version"]);

    vec![
        host::trial("backup_restores_onto_a_new_host_unless_damaged", restores_unless_damaged),
        host::trial("backup_restore_revives_no_revoked_grant", revives_no_grant),
        host::trial("backup_is_encrypted_in_the_age_format", encrypts).requires("age", has_age),
        host::trial("backup_target_has_one_writer_and_status_looks_at_it", has_one_writer),
        host::trial("backup_leaves_the_host_only_with_a_recovery_key", needs_a_recovery_key),
        host::trial("backup_fails_without_the_volumes_unless_offline", needs_its_volumes),
        host::trial("backup_is_taken_before_an_upgrade", backs_up_before_upgrade),
        host::trial("backup_schedule_uploads_to_s3_and_reports_failures", schedule_uploads)
            .requires("rclone", rclone().exists()),
        host::trial("drill_backup_restore_and_reset_survive_being_killed", survives_kills),
        // The volume controller runs only in a cluster with a node.
        host::trial_unless_missing(
            &host::missing_prerequisites(),
            "root_node_reports_an_incomplete_restore",
            reports_incomplete_restore,
        ),
        host::trial_unless_missing(
            &host::missing_prerequisites(),
            "root_node_restore_gives_a_deployer_no_former_binding",
            revives_no_binding_for_a_deployer,
        ),
    ]
}

/// Returns where `deploy/packages.sh` installs rclone, the S3 server.
pub(crate) fn rclone() -> PathBuf {
    host::cache_path("ironclad-rclone/bin/rclone")
}

fn create_config_map(cluster: &Cluster, name: &str) -> anyhow::Result<()> {
    let object = json!({"metadata": {"namespace": "default", "name": name}});
    let object: ConfigMap = serde_json::from_value(object)?;
    host::block_on(async { Ok(cluster.client()?.create(&object).await.map(drop)?) })
}

fn has_config_map(cluster: &Cluster, name: &str) -> anyhow::Result<bool> {
    let names = cluster.run_cli(&["get", "configmaps"])?;
    Ok(names.lines().any(|line| line.split(' ').next() == Some(name)))
}

/// Starts a cluster that has the ConfigMap `precious`.
fn start_cluster(arguments: &[&str]) -> anyhow::Result<Cluster> {
    let cluster = Cluster::new()?.with_args(arguments);
    cluster.up()?;
    create_config_map(&cluster, "precious")?;
    Ok(cluster)
}

fn path_in(dir: &tempfile::TempDir, name: &str) -> String {
    dir.path().join(name).display().to_string()
}

fn restores_unless_damaged() -> anyhow::Result<()> {
    let scratch = tempfile::tempdir()?;
    let tokens = path_in(&scratch, "tokens.csv");
    fs::write(&tokens, "static-token,ann,1\n")?;
    let cluster = start_cluster(&["--token-file", &tokens, "--service-cidr", "10.200.0.0/16"])?;

    let file = path_in(&scratch, "backup");
    cluster.run_cli(&["backup", "create", "--output", &file])?;
    ensure!(fs::metadata(&file)?.permissions().mode() & 0o777 == 0o600);
    expect_error(cluster.run_cli(&["backup", "create", "--output", &file]), "already exists")?;
    expect_error(cluster.run_cli(&["restore", &file]), "Stop it first")?;
    create_config_map(&cluster, "later")?;

    // A damaged file changes nothing.
    let replacement = Cluster::new()?;
    let intact = fs::read(&file)?;
    let damaged = path_in(&scratch, "damaged");
    for position in [0, 200, intact.len() / 2, intact.len() - 5] {
        let mut flipped = intact.clone();
        flipped[position] ^= 1;

        for bytes in [&flipped[..], &intact[..position]] {
            fs::write(&damaged, bytes)?;
            expect_error(replacement.run_cli(&["restore", &damaged]), "damaged")?;
        }
    }
    ensure!(replacement.dir().read_dir()?.next().is_none(), "a rejected restore wrote files");

    // The file alone brings back the objects, the keys, the settings and the files that they name.
    fs::remove_file(&tokens)?;
    replacement.run_cli(&["restore", &file])?;
    let with_flag = replacement.run_cli(&["up", "--detach", "--set", "backup.keep_weekly=77"]);
    expect_error(with_flag, "backup.keep_weekly is cluster-wide")?;
    replacement.up()?;
    ensure!(has_config_map(&replacement, "precious")? && !has_config_map(&replacement, "later")?);
    for key in ["pki/ca.key", "pki/sa.key", "pki/cluster-id"] {
        ensure!(fs::read(cluster.dir().join(key))? == fs::read(replacement.dir().join(key))?);
    }
    let settings = replacement.run_cli(&["config", "show", "--changed"])?;
    ensure!(settings.contains("10.200.0.0/16") && settings.contains("pki/restored/"), "{settings}");

    // In place, the old store is kept.
    cluster.run_cli(&["down"])?;
    let output = cluster.run_cli(&["restore", &file])?;
    let old_data = output.split(' ').find(|word| word.contains("/before-restore-"));
    ensure!(
        Path::new(old_data.context("no old data")?.trim_end_matches('.'))
            .join("store/log")
            .exists()
    );

    let stranger = start_cluster(&[])?;
    stranger.run_cli(&["down"])?;
    expect_error(stranger.run_cli(&["restore", &file]), "belongs to another cluster")
}

/// Only local volumes are backed up.
const VOLUME_WITHOUT_BACKUP: &str = "{apiVersion: v1, kind: PersistentVolume, metadata: {name: share},
  spec: {nfs: {server: 192.0.2.1, path: /}, accessModes: [ReadWriteMany], capacity: {storage: 1Gi}}}";
const CLAIM_WITHOUT_BACKUP: &str = "{apiVersion: v1, kind: PersistentVolumeClaim,
  metadata: {namespace: default, name: files},
  spec: {volumeName: share, storageClassName: '', accessModes: [ReadWriteMany], resources: {requests: {storage: 1Gi}}}}";

fn reports_incomplete_restore() -> anyhow::Result<()> {
    let scratch = tempfile::tempdir()?;
    let manifest = path_in(&scratch, "manifest.yaml");
    let cluster = Cluster::with_node()?;
    cluster.up()?;

    let run = |line: &str| cluster.run_cli(&Vec::from_iter(line.split(' ')));
    let apply = |text: &str| {
        fs::write(&manifest, text)?;
        cluster.run_cli(&["apply", "-f", &manifest])
    };
    let why = || {
        let mut command = Command::new(binary_path("ironclad")?);
        command.args(["why", "-n", "default", "--data-dir"]).arg(cluster.dir());
        anyhow::Ok(String::from_utf8(command.output()?.stdout)?)
    };

    apply(VOLUME_WITHOUT_BACKUP)?;
    apply(CLAIM_WITHOUT_BACKUP)?;
    run("wait pvc/files --for jsonpath={.status.phase}=Bound")?;
    let created = run("backup create -n default")?;
    let point = created.split(['/', ' ']).nth(1).context("no recovery point is named")?;

    // The claim of a copy waits for the volume of its original.
    for _ in 0..2 {
        expect_error(
            run("backup restore -n default --to copy --no-isolation"),
            "files has no backup",
        )?;
    }
    run("delete -n copy pvc/files")?;

    run("delete pvc/files")?;
    run("wait pv/share --for jsonpath={.status.phase}=Released")?;
    expect_error(run("backup restore -n default"), "files has no backup")?;

    // These find the claim that the first attempt has created.
    expect_error(run("backup restore -n default"), "files has no backup")?;
    run("delete pv/share")?;
    expect_error(run("backup restore -n default"), "files has no backup")?;
    ensure!(why()?.contains("The last restore of namespace default is incomplete"));

    run("backup create -n default")?;
    let ambiguous = run("backup restore -n default");
    ensure!(!format!("{ambiguous:?}").contains("--replace"), "{ambiguous:?}");
    expect_error(ambiguous, "may lack objects")?;

    apply(VOLUME_WITHOUT_BACKUP)?;
    run(&format!("backup restore -n default --from {point}"))?;
    run("backup restore -n default")?;
    ensure!(!why()?.contains("is incomplete"));
    Ok(())
}

fn revives_no_binding_for_a_deployer() -> anyhow::Result<()> {
    let scratch = tempfile::tempdir()?;
    let manifest = path_in(&scratch, "binding.yaml");
    fs::write(&manifest, SERVICE_ACCOUNT_BINDINGS)?;
    let cluster = Cluster::with_node()?;
    cluster.up()?;
    let run = |line: &str| cluster.run_cli(&Vec::from_iter(line.split(' ')));

    let namespaces = ["shop", "default"];
    let expect_restore = |namespace: &str, outcome: &str| {
        let restore = format!("backup restore -n {namespace}");
        if outcome == "is left out" {
            expect_error(run(&restore), "--skip-bindings")?;
        }

        let output = run(&format!("{restore} --skip-bindings"))?;
        ensure!(output.contains(&format!("rolebinding/ci {outcome}")), "{output}");
        Ok(())
    };
    let delete = |namespace: &str| run(&format!("delete -n {namespace} rolebinding/ci"));

    cluster.run_cli(&["apply", "-f", &manifest])?;
    for namespace in namespaces {
        run(&format!("backup create -n {namespace}"))?;
        delete(namespace)?;
        expect_restore(namespace, "created")?;
        delete(namespace)?;
    }

    // A user's revoked right stays revoked.
    run("delete -n shop rolebinding/eve")?;
    expect_error(run("backup restore -n shop"), "has lost it since the backup")?;
    cluster.run_cli(&["apply", "-f", &manifest])?;
    for namespace in namespaces {
        delete(namespace)?;
    }

    run(&format!("access grant ann --role deployer -n shop --server {}", cluster.address()))?;
    for namespace in namespaces {
        expect_restore(namespace, "is left out")?;
        expect_error(run(&format!("get -n {namespace} rolebinding/ci")), "not found")?;
    }

    // Nor can anyone else create them.
    expect_error(cluster.run_cli(&["apply", "-f", &manifest]), "would have the rights")?;

    // A copy has no deployer yet.
    ensure!(run("backup restore -n shop --to copy")?.contains("rolebinding/ci created"));

    delete("copy")?;
    delete("default")?;
    run(&format!("access grant bob --role deployer -n copy --server {}", cluster.address()))?;
    let output = run("backup restore -n shop --to copy --skip-bindings")?;
    ensure!(output.contains("rolebinding/ci is left out"), "{output}");
    ensure!(output.contains(r#"ClusterRole "admin" to ServiceAccount "copy:ci""#), "{output}");
    Ok(())
}

fn revives_no_grant() -> anyhow::Result<()> {
    let scratch = tempfile::tempdir()?;
    let [file, kubeconfig] = ["backup", "kubeconfig"].map(|name| path_in(&scratch, name));
    let cluster = start_cluster(&[])?;
    let grant = || {
        let server = cluster.address();
        let printed =
            cluster.run_cli(&["access", "grant", "ann", "--role", "admin", "--server", &server])?;
        anyhow::Ok(fs::write(&kubeconfig, printed)?)
    };
    let is_accepted = || {
        let mut get = Command::new(binary_path("ironclad")?);
        let output = get.args(["get", "configmaps", "--kubeconfig", &kubeconfig]).output()?;
        anyhow::Ok(output.status.success())
    };

    grant()?;
    ensure!(is_accepted()?);
    cluster.run_cli(&["backup", "create", "--output", &file])?;
    cluster.run_cli(&["access", "revoke", "ann"])?;

    cluster.run_cli(&["down"])?;
    ensure!(cluster.run_cli(&["restore", &file])?.contains("the access of ann is revoked"));
    cluster.up()?;
    ensure!(!is_accepted()? && cluster.run_cli(&["access", "list"])?.contains("revoked"));

    grant()?;
    ensure!(is_accepted()?);
    Ok(())
}

fn has_one_writer() -> anyhow::Result<()> {
    let shared = tempfile::tempdir()?;
    let original = start_cluster(&["--set", &format!("backup.dir={}", shared.path().display())])?;
    let create = |cluster: &Cluster| {
        let output = cluster.run_cli(&["backup", "create"])?;
        let file = output.lines().find_map(|line| line.strip_prefix("Wrote "));
        file.map(str::to_owned).context("no file")
    };

    fs::remove_file(create(&original)?)?;
    expect_error(original.run_cli(&["status"]), "not healthy: backups")?;
    let file = create(&original)?;
    original.run_cli(&["status"])?;

    let copy = Cluster::new()?;
    copy.run_cli(&["restore", &file])?;
    copy.up()?;
    expect_error(create(&copy), "--take-over")?;
    expect_error(copy.run_cli(&["status"]), "not healthy: backups")?;

    copy.run_cli(&["down"])?;
    copy.run_cli(&["restore", &file, "--take-over"])?;
    create(&copy)?;
    expect_error(create(&original), "--take-over")?;

    // The flag of the restore does not win the target back.
    original.run_cli(&["backup", "create", "--take-over"])?;
    expect_error(create(&copy), "--take-over")?;

    // The mount point of a disk that is not mounted is no new target.
    fs::remove_dir_all(shared.path())?;
    expect_error(create(&original), "Mount its disk")
}

fn encrypts() -> anyhow::Result<()> {
    let scratch = tempfile::tempdir()?;
    let cluster = start_cluster(&[])?;
    let verify = |arguments: &[&str]| cluster.run_cli(&[&["backup", "verify"], arguments].concat());

    let [file, right, wrong] = ["by-passphrase", "right", "wrong"].map(|n| path_in(&scratch, n));
    fs::write(&right, "correct horse\n")?;
    fs::write(&wrong, "battery staple\n")?;
    cluster.run_cli(&["backup", "create", "-o", &file, "--passphrase-file", &right])?;
    expect_error(verify(&[&file]), "Pass --passphrase-file")?;
    expect_error(verify(&[&file, "--passphrase-file", &wrong]), "the passphrase is wrong")?;
    verify(&[&file, "--passphrase-file", &right])?;

    let [file, key, plain] = ["by-key", "key", "plain"].map(|name| path_in(&scratch, name));
    host::output("age-keygen", &["-o", &key])?;
    let recipient = host::output("age-keygen", &["-y", &key])?;
    cluster.run_cli(&["backup", "create", "-o", &file, "--recipient", recipient.trim()])?;
    verify(&[&file, "--identity", &key])?;

    // The standard tools can open it.
    host::output("age", &["--decrypt", "--identity", &key, "--output", &plain, &file])?;
    ensure!(host::output("tar", &["-tzf", &plain])?.contains("pki/ca.key"));

    let bytes = fs::read(&file)?;
    fs::write(&file, &bytes[..bytes.len() - 1])?;
    expect_error(verify(&[&file, "--identity", &key]), "damaged")
}

fn needs_a_recovery_key() -> anyhow::Result<()> {
    let scratch = tempfile::tempdir()?;
    let cluster = Cluster::new()?;
    let bucket = "[backup.s3]\nurl = 's3://bucket'\nendpoint = 'http://127.0.0.1:1'\n\
        access_key_id = 'a'\nsecret_access_key = 'b'";
    fs::write(cluster.dir().join("ironclad.toml"), bucket)?;
    expect_error(cluster.up(), "need a recovery key")?;

    // This is the state of a cluster of 0.3.0, which did not ask.
    let cluster = cluster.with_args(&["--set", "backup.allow_unencrypted=true"]);
    cluster.up()?;
    let pid = || host::read_pid(&cluster.dir().join("ironclad.pid"));
    let running = pid()?;
    let without_waiver = ["restart", "--unset", "backup.allow_unencrypted"];
    expect_error(cluster.run_cli(&without_waiver), "need a recovery key")?;
    ensure!(pid()? == running, "the daemons were stopped");

    let key = path_in(&scratch, "key");
    let set = ["config", "set", "--new-recovery-key", "backup.s3.url="];
    host::block_on(eventually("the ClusterConfig exists", async || {
        cluster.run_cli(&["config", "get"]).map(drop)
    }))?;
    fs::write(&key, cluster.run_cli(&set)?)?;
    expect_error(cluster.run_cli(&set), "has a recovery key already")?;

    // Only the printed key opens a backup.
    let file = path_in(&scratch, "backup");
    cluster.run_cli(&["backup", "create", "--output", &file])?;
    expect_error(cluster.run_cli(&["backup", "verify", &file]), "--identity")?;
    cluster.run_cli(&["backup", "verify", &file, "--identity", &key])?;
    let dir = cluster.dir().to_string_lossy();
    ensure!(
        host::output("grep", &["-rq", "AGE-SECRET-KEY", &dir]).is_err(),
        "the host has the key"
    );
    Ok(())
}

fn needs_its_volumes() -> anyhow::Result<()> {
    let scratch = tempfile::tempdir()?;
    let manifest = path_in(&scratch, "volume.yaml");
    let local = VOLUME_WITHOUT_BACKUP.replace("share}", "share, labels: {ironclad.io/node: n1}}");
    fs::write(&manifest, local)?;

    let cluster = start_cluster(&[])?;
    cluster.run_cli(&["down"])?;
    cluster.run_cli(&["backup", "create"])?;

    cluster.up()?;
    cluster.run_cli(&["apply", "-f", &manifest])?;
    cluster.run_cli(&["down"])?;
    expect_error(
        cluster.run_cli(&["backup", "create"]),
        "no volume or pushed image was backed up",
    )?;
    cluster.run_cli(&["backup", "create", "--offline"]).map(drop)
}

fn backs_up_before_upgrade() -> anyhow::Result<()> {
    let cluster = start_cluster(&[])?;
    let upgrade_backups =
        || anyhow::Ok(cluster.run_cli(&["backup", "list"])?.matches("-upgrade.").count());

    cluster.run_cli(&["down"])?;
    cluster.up()?;
    ensure!(upgrade_backups()? == 0, "a restart counted as an upgrade");

    cluster.run_cli(&["down"])?;
    fs::write(cluster.dir().join("ironclad.release"), "0.2.0 1\n")?;
    let unwritable = cluster.run_cli(&["up", "--detach", "--set", "backup.dir=/proc/backups"]);
    expect_error(unwritable, "cannot take a backup before the upgrade")?;

    cluster.up()?;
    ensure!(upgrade_backups()? == 1);

    // A purge keeps what may be the last copy.
    cluster.purge()?;
    ensure!(upgrade_backups()? == 1);
    Ok(())
}

/// An S3 server that keeps its buckets in a directory. It is killed when dropped.
pub(crate) struct S3Server(Child);

impl S3Server {
    pub(crate) fn start(dir: &Path, address: &str) -> anyhow::Result<Self> {
        let mut command = command_with_pdeathsig(&rclone().to_string_lossy());
        command.args(["serve", "s3", "--config", "", "--addr", address]);
        command.arg(format!("--auth-key={S3_KEY_ID},{S3_SECRET}")).arg(dir).stderr(Stdio::null());
        Ok(Self(command.spawn()?))
    }
}

impl Drop for S3Server {
    fn drop(&mut self) {
        let _already_exited = self.0.kill();
        let _reaped = self.0.wait();
    }
}

/// Returns the section that sends backups to `s3://bucket/lab` on an [`S3Server`].
pub(crate) fn s3_settings(address: &str) -> String {
    format!(
        "[backup.s3]\nurl = 's3://bucket/lab'\nendpoint = 'http://{address}'\n\
         access_key_id = '{S3_KEY_ID}'\nsecret_access_key = '{S3_SECRET}'\n"
    )
}

fn schedule_uploads() -> anyhow::Result<()> {
    let buckets = tempfile::tempdir()?;
    fs::create_dir(buckets.path().join("bucket"))?;
    let address = format!("127.0.0.1:{}", integration_tests::ports::reserve()?);
    let s3_settings = s3_settings(&address);

    let key = ::host::settings::RecoveryKey::generate();
    let recipient = &key.recipient;
    let identity = path_in(&buckets, "identity");
    fs::write(&identity, key.identity_file())?;

    let cluster = Cluster::new()?;
    let settings = format!(
        "[backup]\nrecipients = ['{recipient}']\ninterval_s = 2\nkeep = 2\nkeep_hourly = 0\nkeep_daily = 0\nkeep_weekly = 0\nkeep_monthly = 0\n{s3_settings}"
    );
    fs::write(cluster.dir().join("ironclad.toml"), settings)?;
    cluster.up()?;
    create_config_map(&cluster, "precious")?;
    ensure!(!cluster.run_cli(&["config", "show"])?.contains(S3_SECRET));

    // While the server is down, `status` fails.
    host::block_on(eventually("status reports the failure", async || {
        expect_error(cluster.run_cli(&["status"]), "not healthy: backups")
    }))?;

    // Then uploads resume, and retention applies to both copies but not to a manual backup.
    let _server = S3Server::start(buckets.path(), &address)?;
    host::block_on(eventually("status recovers", async || cluster.run_cli(&["status"]).map(drop)))?;
    let manual = cluster.run_cli(&["backup", "create"])?;
    let url = manual.lines().find_map(|line| line.strip_prefix("Uploaded ")).context("no URL")?;

    let mut seen = std::collections::BTreeSet::new();
    host::block_on(eventually("old backups expire", async || {
        let listing = cluster.run_cli(&["backup", "list"])?;
        let scheduled = listing.split_whitespace().filter(|word| word.contains("-scheduled."));
        let scheduled: Vec<String> = scheduled.map(str::to_owned).collect();
        seen.extend(scheduled.iter().filter(|location| location.starts_with("s3://")).cloned());

        ensure!(seen.len() > 3 && scheduled.len() == 4 && listing.contains(url), "{listing}");
        Ok(())
    }))?;

    let replacement = Cluster::new()?;
    fs::write(replacement.dir().join("ironclad.toml"), s3_settings)?;

    // Plain HTTP needs no CA certificates.
    let mut restore = Command::new(binary_path("ironclad")?);
    restore.args(["restore", url, "--allow-older", "--identity", &identity]);
    restore.arg("--data-dir").arg(replacement.dir());
    let output = restore.env("SSL_CERT_FILE", "/dev/null").env_remove("SSL_CERT_DIR").output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

    replacement.up()?;
    ensure!(has_config_map(&replacement, "precious")?);
    Ok(())
}

/// Runs a command to completion, then kills it at evenly spaced moments and calls `check` each time.
fn kill_repeatedly(
    cluster: &Cluster,
    arguments: &[&str],
    mut check: impl FnMut() -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let started = Instant::now();
    cluster.run_cli(arguments)?;
    let duration = started.elapsed();

    let mut command = Command::new(binary_path("ironclad")?);
    command.args(arguments).arg("--data-dir").arg(cluster.dir()).stdout(Stdio::null());

    // The files are replaced within the last moments, so one more kill waits for the journal.
    for point in 1..=KILL_POINTS + 1 {
        let mut child = command.spawn()?;
        if point <= KILL_POINTS {
            std::thread::sleep(duration * point / KILL_POINTS);
        }
        while point > KILL_POINTS
            && !cluster.dir().join("recovery.json").exists()
            && child.try_wait()?.is_none()
        {
            std::thread::sleep(Duration::from_micros(100));
        }

        child.kill()?;
        child.wait()?;
        check().with_context(|| format!("{arguments:?} was killed at point {point}"))?;
    }

    Ok(())
}

fn survives_kills() -> anyhow::Result<()> {
    let scratch = tempfile::tempdir()?;
    let cluster = start_cluster(&[])?;

    // Whatever is listed as a backup is complete.
    kill_repeatedly(&cluster, &["backup", "create"], || Ok(()))?;
    let listing = cluster.run_cli(&["backup", "list"])?;
    for file in listing.split_whitespace().filter(|word| word.ends_with(".tar.gz")) {
        cluster.run_cli(&["backup", "verify", file])?;
    }

    let file = path_in(&scratch, "backup");
    cluster.run_cli(&["backup", "create", "--output", &file])?;
    create_config_map(&cluster, "later")?;
    cluster.kill()?;

    // The cluster starts with the old store or the new one, and never with a mixture or nothing.
    let start_and_find = |name: &str| {
        cluster.run_cli(&["up", "--detach", "--api-only"])?;
        ensure!(has_config_map(&cluster, name)?, "{name} was lost");
        cluster.run_cli(&["down"]).map(drop)
    };
    kill_repeatedly(&cluster, &["cluster", "reset"], || start_and_find("later"))?;
    kill_repeatedly(&cluster, &["restore", &file], || start_and_find("precious"))
}
