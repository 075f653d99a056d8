//! `ironclad secrets-encrypt` on one host and across a highly available control plane.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use integration_tests::host::Trial;
use integration_tests::{Cluster, binary_path, expect_error, host};
use testkit::wait::eventually;

use super::membership::Host;

/// The text of a Secret's annotation. It has no repetitions, so LZ4 stores it literally.
const MARKER: &str = "Zq8Xw3Vn5Tb1Ry7Pm";
const KEY_FILE: &str = "pki/encryption/keys.yaml";

/// Makes a new cluster store Secrets as plaintext.
const NO_ENCRYPTION: &str = "{apiVersion: apiserver.config.k8s.io/v1, kind: EncryptionConfiguration, \
    resources: [{resources: [secrets], providers: [identity: {}]}]}";

pub(crate) fn trials() -> Vec<Trial> {
    let mut trials = host::trials(vec![(
        "root_node_secrets_encrypt_rotates_across_the_control_plane",
        rotates_across_the_control_plane,
    )]);
    trials.push(host::trial("secrets_encrypt_enable_erases_plaintext", enable_erases_plaintext));
    trials
}

/// Runs an `ironclad` command line on some host.
type Cli<'a> = &'a dyn Fn(&str) -> anyhow::Result<String>;

fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

fn expect_output(cli: Cli, line: &str, expected: &str) -> anyhow::Result<String> {
    let output = cli(line)?;
    ensure!(output.contains(expected), "{line}: no {expected:?} in {output}");
    Ok(output)
}

/// Creates the Secrets `PREFIX-0` and so on, each with the marker.
fn create_secrets(cli: Cli, prefix: &str, count: usize) -> anyhow::Result<()> {
    let secret = |n| {
        let metadata = format!("{{name: {prefix}-{n}, annotations: {{note: {MARKER}}}}}");
        format!("---\napiVersion: v1\nkind: Secret\nmetadata: {metadata}\n")
    };

    let file = tempfile::NamedTempFile::new()?;
    fs::write(&file, (0..count).map(secret).collect::<String>())?;
    cli(&format!("apply -f {}", file.path().display())).map(drop)
}

/// Returns the files below `dir` that contain `text`.
fn grep(dir: &Path, text: &str) -> anyhow::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            found.extend(grep(&path, text)?);
        } else if String::from_utf8_lossy(&fs::read(&path).unwrap_or_default()).contains(text) {
            found.push(path);
        }
    }
    Ok(found)
}

/// Returns the first value of `field` in the key file: that of the key that encrypts.
fn write_key(dir: &Path, field: &str) -> anyhow::Result<String> {
    let keys = fs::read_to_string(dir.join(KEY_FILE))?;
    let (_, rest) = keys.split_once(&format!("{field}: ")).context("no key")?;
    Ok(rest.lines().next().unwrap_or_default().trim_matches('"').to_owned())
}

fn enable_erases_plaintext() -> anyhow::Result<()> {
    let cluster = Cluster::new()?;
    let dir = cluster.dir();
    let scratch = tempfile::tempdir()?;
    let cli: Cli =
        &|line| cluster.run_cli(&words(&line.replace('@', &scratch.path().to_string_lossy())));

    fs::write(scratch.path().join("none.yaml"), NO_ENCRYPTION)?;
    let up = format!("up --detach --api-only --api-listen {}", cluster.address());
    cli(&format!("{up} --set apiserver.encryption.provider_config=@/none.yaml"))?;

    // More than one page of a scan. The one that is deleted lives on in the history.
    create_secrets(cli, "old", 521)?;
    cli("delete secret old-520")?;
    expect_output(cli, "secrets-encrypt rotate", "which is not changed")?;
    cli("down")?;

    // A restore hands over the administrator's file, which may have keys that were removed since.
    cli("backup create --output @/own-file")?;
    expect_output(cli, "restore @/own-file", "The backup's EncryptionConfiguration is in")?;
    ensure!(fs::read_to_string(dir.join("pki/restored/encryption-config.yaml"))? == NO_ENCRYPTION);
    for entry in fs::read_dir(dir)?.flatten() {
        if entry.file_name().to_string_lossy().starts_with("before-restore-") {
            fs::remove_dir_all(entry.path())?;
        }
    }

    // An existing cluster stays as it is.
    cli(&format!("{up} --unset apiserver.encryption.provider_config"))?;
    expect_output(cli, "secrets-encrypt status", "disabled")?;
    ensure!(!grep(&dir.join("store"), MARKER)?.is_empty(), "the marker cannot be found");
    cli("delete secret old-0")?;
    cli("undelete secret/old-0 --yes")?;
    ensure!(!grep(&dir.join("history"), MARKER)?.is_empty(), "the history lacks the marker");
    cli("backup create --output @/plaintext")?;

    expect_output(cli, "secrets-encrypt enable", "rewrote 520 of 520")?;
    expect_output(cli, "secrets-encrypt enable", "already encrypted")?;
    create_secrets(cli, "new", 1)?;
    let leaks = grep(dir, MARKER)?;
    ensure!(leaks.is_empty(), "plaintext remains in {leaks:?}");

    cli("backup create --output @/first-key")?;
    let first_key = write_key(dir, "name")?;
    expect_output(cli, "secrets-encrypt rotate", "rewrote 521 of 521")?;
    expect_output(cli, "secrets-encrypt status", "rest: enabled")?;

    // The history has followed both changes of the key.
    let history = expect_output(cli, "history secret/old-0 --deleted", "(hidden)")?;
    ensure!(grep(&dir.join("history"), &first_key)?.is_empty(), "{history}");

    // The key itself is in no other file, and not in a support bundle.
    let secret = write_key(dir, "secret")?;
    ensure!(grep(dir, &secret)? == [dir.join(KEY_FILE)]);
    cli("doctor --bundle @/bundle.tar.gz")?;
    let bundle = scratch.path().join("bundle.tar.gz");
    ensure!(!host::output("tar", &["-xOf", &bundle.to_string_lossy()])?.contains(&secret));

    // A lost key file stops the start, and is not replaced.
    cluster.kill()?;
    fs::rename(dir.join(KEY_FILE), scratch.path().join("keys"))?;
    expect_error(cli(&up), "keys.yaml is missing")?;
    ensure!(!dir.join(KEY_FILE).exists());
    expect_error(cli("backup create --output @/no-key"), "could not be restored")?;
    fs::rename(scratch.path().join("keys"), dir.join(KEY_FILE))?;

    for (recovery, status) in [
        ("cluster reset", "rest: enabled"),
        ("restore @/first-key", first_key.as_str()),
        ("restore @/plaintext", "disabled"),
    ] {
        cli(recovery)?;
        cli(&up).context(recovery)?;
        expect_output(cli, "secrets-encrypt status", status)?;
        expect_output(cli, "get secret old-519 -o json", MARKER)?;
        cli("down")?;
    }
    Ok(())
}

/// Starts a rotation on `host`, and kills it with SIGKILL when it announces `step`.
fn kill_rotation_at(host: &Host, step: &str) -> anyhow::Result<()> {
    let script = format!(
        r#"coproc {{ exec "$0" secrets-encrypt rotate --data-dir "$1"; }}
           pid=$COPROC_PID; exec 3<&"${{COPROC[0]}}"; grep -qF '{step}' <&3 && kill -9 $pid"#
    );
    let binary = binary_path("ironclad")?.display().to_string();
    host.network
        .run("bash", &["-c", &script, &binary, &host.dir.path().to_string_lossy()])
        .map(drop)
}

fn rotates_across_the_control_plane() -> anyhow::Result<()> {
    let hosts: [Host; 3] = Host::start_network()?;
    let [first, second, third] = &hosts;
    let on_first: Cli = &|line| first.ironclad(&words(line));
    let on_second: Cli = &|line| second.ironclad(&words(line));
    let on_third: Cli = &|line| third.ironclad(&words(line));

    // A new cluster encrypts from the start, and a joining host gets the current key.
    create_secrets(on_first, "a", 20)?;
    ensure!(grep(&first.dir.path().join("store"), MARKER)?.is_empty());
    let token = on_first("token create --control-plane")?;
    let join = token.trim().trim_start_matches("ironclad ");
    let own_file = second.dir.path().join("own.yaml");
    let unencrypted = "{apiVersion: apiserver.config.k8s.io/v1, kind: EncryptionConfiguration, \
                       resources: [{resources: [secrets], providers: [{identity: {}}]}]}";
    std::fs::write(&own_file, unencrypted)?;
    let setting = format!("apiserver.encryption.provider_config={}", own_file.display());
    expect_error(on_second(&format!("{join} --detach --set {setting}")), "could not read what")?;

    second.join_control_plane(first)?;
    on_second("secrets-encrypt rotate")?;
    third.join_control_plane(first)?;

    let old_key = write_key(first.dir.path(), "name")?;
    let old_suffix = format!("{}:", old_key.rsplit('-').next().unwrap_or_default());
    ensure!(!grep(&third.dir.path().join("store"), &old_suffix)?.is_empty());

    // Nothing changes while a member is down.
    on_third("down")?;
    first.expect_quorum()?;
    expect_error(on_first("secrets-encrypt rotate"), "10.81.0.3")?;
    ensure!(write_key(first.dir.path(), "name")? == old_key);
    on_third("join --detach")?;

    // After each interruption, every server reads what any other writes.
    for (number, step) in ["[1/5]", "[2/5]", "[3/5]", "[4/5]"].into_iter().enumerate() {
        let host = &hosts[number % 3];
        kill_rotation_at(host, step)?;
        create_secrets(&|line| host.ironclad(&words(line)), &format!("s{number}"), 1)?;

        for cli in [on_first, on_second, on_third] {
            expect_output(cli, &format!("get secret s{number}-0 -o json"), MARKER)?;
        }
    }
    expect_output(on_third, "secrets-encrypt status", "incomplete")?;
    expect_output(on_third, "secrets-encrypt rotate", "Resuming")?;

    std::thread::scope(|scope| {
        let rotate = |host: &Host| host.ironclad(&["secrets-encrypt", "rotate"]);
        let other = scope.spawn(move || rotate(second));
        std::thread::sleep(Duration::from_millis(20));
        rotate(first).and(other.join().ok().context("the second rotation panicked")?)
    })?;

    let keys = fs::read_to_string(first.dir.path().join(KEY_FILE))?;
    ensure!(keys.matches("secret:").count() == 1, "old keys remain");
    for host in &hosts {
        let dir = host.dir.path();
        ensure!(fs::read_to_string(dir.join(KEY_FILE))? == keys, "{} has other keys", host.name);

        for text in [MARKER, &old_suffix, &write_key(dir, "secret")?] {
            let leaks = grep(&dir.join("store"), text)?;
            ensure!(leaks.is_empty(), "{leaks:?}");
        }
    }

    // A member restarts from its rewritten files.
    on_second("down")?;
    on_second("join --detach")?;
    host::block_on(eventually("the status is healthy", async || {
        expect_output(on_second, "secrets-encrypt status", "rest: enabled").map(drop)
    }))?;
    expect_output(on_second, "get secret a-19 -o json", MARKER).map(drop)
}
