//! Every warning that a command prints, and why the command may then go on and exit with 0.
//!
//! Exit 0 means that all of the job was done, safeguards included. If a part cannot be done, the
//! command stops before it changes anything, or fails. Only a flag waives a safeguard.

use integration_tests::source::sources;
use regex::Regex;

use super::assert_no_violations;

/// The end of a file's path, a part of its warning, and the reason.
const WARNINGS: &[(&str, &str, &str)] = &[
    // Commands that only read.
    (
        "cmd/backup/volumes.rs",
        "no part of a backup",
        "`verify` fails by itself if a needed file is damaged",
    ),
    (
        "cmd/backup/volumes.rs",
        "these older backups are damaged",
        "the backup that was asked about needs none of them",
    ),
    (
        "cmd/certificate.rs",
        "cannot check for a rotation",
        "the list of certificates is complete without an API server",
    ),
    (
        "cmd/cluster_config.rs",
        "warning: {}",
        "`config get` has printed the settings, and adds how their rollout is going",
    ),
    ("cmd/volume/list.rs", "you may not ask the nodes", "the list of claims is complete"),
    ("cmd/volume/list.rs", "cannot ask {}", "the list of claims is complete"),
    ("cmd/history.rs", "are missing, because", "it describes the history, which is shown in full"),
    (
        "cmd/history.rs",
        "were dropped to stay within",
        "it describes the history, which is shown in full",
    ),
    (
        "cmd/history.rs",
        "reverted the changes after",
        "it describes the history, which is shown in full",
    ),
    (
        "cmd/access.rs",
        "warning: {}",
        "`access list` has listed all grants, and adds what it has found out",
    ),
    (
        "compose/inspect.rs",
        "cannot find the containers of earlier releases",
        "the logs of the running release are complete",
    ),
    ("cmd/compose.rs", "only 'up' fills the claim", "`convert` has printed all manifests"),
    // Warnings of others.
    (
        "ironclad/src/main.rs",
        "warning: {text}",
        "it prints the warnings of the libraries, which have their own rows",
    ),
    (
        "cmd/apply.rs",
        "Warning: {warning}",
        "the API server has accepted the object, as with kubectl",
    ),
    (
        "sandbox/src/preload.rs",
        "Warning: {warning}",
        "the API server has accepted the object, as with kubectl",
    ),
    (
        "cmd/kubectl.rs",
        "warning: {error:#}",
        "kubectl decides the exit code, and may need no cluster",
    ),
    ("sandbox/src/cleanup.rs", "cannot remove", "the exit code is that of the user's command"),
    // The user has waived the safeguard.
    ("cmd/access.rs", "warning: {description}", "--allow-host-access"),
    ("cmd/access.rs", "also names", "--keep-bindings, or the same holder had the binding before"),
    ("membership/src/leave.rs", "may still be a member", "--force"),
    ("host/src/doctor.rs", "{message}. {}", "the check is advice, or is in cluster.ignore_checks"),
    (
        "backup/restore.rs",
        "this is a copy",
        "that is what a restore without --take-over makes, and `status` fails on it",
    ),
    // The job is done, and the user should know something else.
    ("cmd/access.rs", "other computers cannot reach", "the kubeconfig works on this computer"),
    (
        "cmd/node_delete.rs",
        "does not respond, but still counts",
        "it is about a host that was not named",
    ),
    (
        "ironclad/src/cmd/backup.rs",
        "using the [backup] settings of this host",
        "the user has written them for this recovery",
    ),
    (
        "backup/src/lib.rs",
        "writing the backup to {} instead",
        "the backup is written, and uploaded if there is a bucket",
    ),
    (
        "pki/src/secrets_encrypt.rs",
        "the store is external",
        "all values are rewritten, and etcd's files are not ours",
    ),
    (
        "pki/src/enrollment.rs",
        "existing certificate",
        "the host has joined before, and the command still waits until it is ready",
    ),
    ("host-agent/src/api_vip.rs", "cannot hold it", "hosts in that subnet hold the address"),
    (
        "launcher/src/readiness.rs",
        "{}",
        "the daemons run. What is degraded stays a Problem, and fails `status`",
    ),
    (
        "launcher/src/config.rs",
        "{warning}",
        "a setting of an earlier day is overridden, or is slow. A new flag without effect is an error",
    ),
    (
        "compose/changes.rs",
        "has had a value",
        "the file is deployed as it is written, as in Docker",
    ),
    (
        "compose/deployment.rs",
        "is no longer in the file",
        "an orphan stays without --remove-orphans, as in Docker",
    ),
    (
        "compose/lifecycle.rs",
        "the file does not name",
        "an orphan stays without --remove-orphans, as in Docker",
    ),
    (
        "compose/deployed.rs",
        "storage class does not change",
        "an existing volume keeps its options, as in Docker",
    ),
    (
        "compose/addresses.rs",
        "browsers will not trust",
        "the site is served, and the user has asked for no certificate",
    ),
    (
        "compose/requests.rs",
        "warning: {}",
        "a release lists only what Docker does not check either",
    ),
    (
        "compose/upload.rs",
        "deletes nothing",
        "all of the folder's files are deployed, and no data is deleted",
    ),
    (
        "compose/deployed.rs",
        "admits this one only after",
        "the project is deployed, and the network is another's to open",
    ),
    // The cluster finishes the job.
    ("cmd/node_delete.rs", "left to the garbage collector", "it deletes the pods within a minute"),
    (
        "pki/src/credentials.rs",
        "no serving certificate yet",
        "the node runs pods, and asks until the request is approved",
    ),
    (
        "launcher/src/join.rs",
        "only one API server",
        "the host agent fetches the list as soon as it can",
    ),
    // A host starts as well as it can, because its applications depend on that.
    (
        "process/watchdog.rs",
        "will not be restarted after a crash",
        "the disk is full, which is a Problem",
    ),
    (
        "launcher/src/settings_snapshot.rs",
        "settings that last worked",
        "only a start without a user does this",
    ),
    (
        "launcher/src/settings_attempt.rs",
        "going back to the cluster's previous",
        "`config set` fails, and the Host says why",
    ),
    // The command fails.
    ("launcher/src/process.rs", "the start failed", "it explains the error that follows"),
    (
        "backup/src/upgrade.rs",
        "no backup was taken before the upgrade",
        "the store is damaged, and stops with the remedies",
    ),
];

/// Returns the path and the text of each warning in the source.
fn printed_warnings() -> Vec<(String, String)> {
    let literal = r#"(?s)warning!\(\s*"((?:[^"\\]|\\.)*)"|"( *[wW]arning: (?:[^"\\]|\\.)*)""#;
    let literal = Regex::new(literal).unwrap();
    let continuation = Regex::new(r"\\\n\s*").unwrap();

    let mut warnings = Vec::new();
    for source in sources().iter().filter(|source| source.is_production()) {
        let code = source.lines().filter(|line| !line.trim_start().starts_with("//"));
        for found in literal.captures_iter(&Vec::from_iter(code).join("\n")) {
            let text = found.get(1).or(found.get(2)).unwrap().as_str();
            warnings.push((source.path.clone(), continuation.replace_all(text, "").into_owned()));
        }
    }
    warnings
}

#[test]
fn each_warning_has_a_reason_to_go_on() {
    let mut unexplained = printed_warnings();
    let mut gone = Vec::new();

    // Each row explains one warning.
    let rows = WARNINGS.iter().map(|(file, part, _reason)| (*file, *part));
    for (file, part) in rows {
        let matches = |(path, text): &(String, String)| path.ends_with(file) && text.contains(part);
        let shortest = unexplained.iter().enumerate().filter(|(_, warning)| matches(warning));
        match shortest.min_by_key(|(_, (_, text))| text.len()) {
            Some((index, _)) => drop(unexplained.remove(index)),
            None => gone.push(format!("{file}: {part}")),
        }
    }

    let unexplained =
        Vec::from_iter(unexplained.iter().map(|(path, text)| format!("{path}: {text}")));
    assert_no_violations(
        "warnings to turn into errors, or to give a row in WARNINGS",
        &unexplained,
    );
    assert_no_violations("rows to remove", &gone);
}
