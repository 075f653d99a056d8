//! `ironclad config get`, `set` and `unset`: read and patch the `ClusterConfig`, and follow a change.

use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use client::{Client, Patch};
use daemon::outln;
use host::settings::RecoveryKey;
use kinds::cluster_config::{
    ACCEPTED, ClusterSettings, ConfigReason, KEYS, NAME, ROLLED_OUT, SECRET_KEYS, SECRET_NAME_KEY,
    SECRET_NAMESPACE, SECRET_PREFIX, Values,
};
use kinds::{ClusterConfig, condition};
use serde_json::{Value, json};

use crate::context::{ClusterFlags, Session};
use crate::printers::Table;

/// The object is polled, because the API servers restart during a change.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

const RECIPIENTS_KEY: &str = "backup.recipients";

/// The subcommands of `config` that need only a kubeconfig.
#[derive(Debug, clap::Subcommand)]
pub enum ClusterConfigCommand {
    /// Print the cluster-wide settings
    Get(ClusterFlags),
    /// Change cluster-wide settings, and wait until all hosts follow
    #[command(after_help = "Examples:
  ironclad config set cluster.disable=ingress,dns backup.keep=10
  ironclad config set --new-recovery-key >> recovery-key.txt")]
    Set(SetArgs),
    /// Return cluster-wide settings to their defaults, and wait until all hosts follow
    Unset(UnsetArgs),
}

/// Arguments of `config set`.
#[derive(Debug, clap::Args)]
pub struct SetArgs {
    /// The settings. Separate the items of a list with commas
    #[arg(value_name = "KEY=VALUE", required_unless_present = "new_recovery_key")]
    assignments: Vec<String>,
    /// Generate a key that encrypts the backups, and print it this once. The cluster keeps no copy
    #[arg(long)]
    new_recovery_key: bool,
    #[command(flatten)]
    change: ChangeFlags,
}

/// Arguments of `config unset`.
#[derive(Debug, clap::Args)]
pub struct UnsetArgs {
    /// The keys, such as cluster.recovery
    #[arg(value_name = "KEY", required = true)]
    keys: Vec<String>,
    #[command(flatten)]
    change: ChangeFlags,
}

#[derive(Debug, clap::Args)]
struct ChangeFlags {
    /// Return once the API server has stored the change
    #[arg(long)]
    no_wait: bool,
    /// Stop waiting after this many seconds. The change goes on
    #[arg(long, value_name = "SECONDS", default_value_t = 1800)]
    timeout: u64,
    #[command(flatten)]
    cluster: ClusterFlags,
}

/// Runs the command.
pub fn main(command: &ClusterConfigCommand) -> anyhow::Result<()> {
    match command {
        ClusterConfigCommand::Get(cluster) => daemon::block_on(get(cluster)),
        ClusterConfigCommand::Set(args) => daemon::block_on(set(args)),
        ClusterConfigCommand::Unset(UnsetArgs { keys, change: flags }) => {
            let defaults = keys.iter().map(|key| Ok((key.clone(), default_of(key)?)));
            daemon::block_on(change(&defaults.collect::<anyhow::Result<_>>()?, flags, print_line))
        }
    }
}

/// Returns the default of a cluster-wide key, or says where another key is changed.
fn default_of(key: &str) -> anyhow::Result<Value> {
    if let Some((_, secret_key)) = SECRET_KEYS.iter().find(|(known, _)| *known == key) {
        bail!(
            "{key} is kept in a Secret. Create one in {SECRET_NAMESPACE} with the key {secret_key} \
             and a name that starts with {SECRET_PREFIX}, and set {SECRET_NAME_KEY}"
        );
    }

    ClusterSettings::default().values().remove(key).with_context(|| {
        format!(
            "{key} is not a cluster-wide setting. For a host's own setting, edit ironclad.toml on \
             that host, and run 'ironclad restart' there.\nThe cluster-wide settings are {}.",
            KEYS.map(|(key, _)| key).join(", ")
        )
    })
}

/// Parses `KEY=VALUE...`, or `KEY VALUE`. The API server judges the values.
fn parse_assignments(words: &[String]) -> anyhow::Result<Values> {
    if let [key, value] = words
        && !key.contains('=')
    {
        return parse_assignments(&[format!("{key}={value}")]);
    }

    let mut values = Values::new();
    for word in words {
        let (key, text) = word.split_once('=').context("give each setting as KEY=VALUE")?;
        let value = match default_of(key)? {
            Value::String(_) => json!(text),
            Value::Array(_) if !text.starts_with('[') => {
                text.split(',').map(str::trim).filter(|item| !item.is_empty()).collect()
            }
            _ => serde_json::from_str(text).unwrap_or_else(|_| json!(text)),
        };
        values.insert(key.to_owned(), value);
    }
    Ok(values)
}

fn explain(error: client::Error) -> anyhow::Error {
    if error.is_not_found() {
        return anyhow::anyhow!(
            "the cluster has no ClusterConfig yet. Wait until it has started, or upgrade it"
        );
    }
    error.into()
}

async fn get(cluster: &ClusterFlags) -> anyhow::Result<()> {
    let client = Session::open(cluster).await?.client;
    let ClusterConfig { spec, status, .. } = client.get("", NAME).await.map_err(explain)?;
    let settings = status.current.map_or(spec, |current| current.settings);
    let defaults = ClusterSettings::default().values();

    let mut rows = vec![["KEY", "SOURCE", "VALUE"].map(str::to_owned).to_vec()];
    for (key, value) in settings.values() {
        let source = if defaults.get(&key) == Some(&value) { "default" } else { "cluster" };
        rows.push(vec![key, source.to_owned(), value.to_string()]);
    }
    outln!("{}", Table::default().format_rows(&rows).trim_end());

    for found in status.conditions.iter().filter(|found| found.reason != ConfigReason::Applied) {
        eprintln!("warning: {}", condition::printable(&found.message));
    }
    Ok(())
}

async fn set(args: &SetArgs) -> anyhow::Result<()> {
    let mut values = parse_assignments(&args.assignments)?;
    if !args.new_recovery_key {
        return change(&values, &args.change, print_line).await;
    }

    // A script that runs again must not replace the key that its user has put away.
    let client = Session::open(&args.change.cluster).await?.client;
    let stored: ClusterConfig = client.get("", NAME).await.map_err(explain)?;
    let in_effect = stored.status.current.iter().map(|current| &current.settings);
    let has_key = in_effect.chain([&stored.spec]).any(|spec| !spec.backup.recipients.is_empty());
    ensure!(
        !has_key || values.contains_key(RECIPIENTS_KEY),
        "the cluster has a recovery key already. To replace it, also pass {RECIPIENTS_KEY}="
    );

    // The key is printed first, so that the cluster never uses one that the user lacks.
    let key = RecoveryKey::generate();
    crate::secret_output::ensure_is_kept()?;
    crate::secret_output::prepare()?;
    outln!(
        "# The recovery key of the backups. It is not shown again, and no backup can be restored without\n\
         # it. Save it in a file away from the cluster, for 'ironclad backup restore --identity FILE'.\n{}",
        key.identity_file()
    );

    let recipients = values.entry(RECIPIENTS_KEY.to_owned()).or_insert_with(|| json!([]));
    recipients.as_array_mut().context("backup.recipients is a list")?.push(key.recipient.into());

    // Standard output can then be saved as the key's file.
    let changed = change(&values, &args.change, |line| eprintln!("{line}")).await;
    changed.context("the cluster may not use the new key")
}

fn print_line(line: &str) {
    outln!("{line}");
}

async fn change(values: &Values, flags: &ChangeFlags, report: fn(&str)) -> anyhow::Result<()> {
    let client = Session::open(&flags.cluster).await?.client;
    let patch = Patch::Merge(json!({"spec": ClusterSettings::merge_patch(values)}));
    let stored: ClusterConfig = client.patch("", NAME, patch).await.map_err(explain)?;
    if flags.no_wait {
        report("Stored the change. Follow it with 'kubectl get clusterconfig --watch'.");
        return Ok(());
    }

    let following = follow(&client, stored.metadata.generation, values, report);
    tokio::time::timeout(Duration::from_secs(flags.timeout), following)
        .await
        .context("the change has not finished, and goes on. See 'kubectl describe clusterconfig'")?
}

async fn follow(
    client: &Client,
    generation: Option<i64>,
    values: &Values,
    report: fn(&str),
) -> anyhow::Result<()> {
    let mut printed = String::new();
    loop {
        if let Ok(Ok(object)) = tokio::time::timeout(REQUEST_TIMEOUT, client.get("", NAME)).await {
            match progress(&object, generation, values)? {
                Progress::Waiting(message) if message == printed => {}
                Progress::Waiting(message) => {
                    report(&message);
                    printed = message;
                }
                Progress::Done(message) => {
                    report(&message);
                    return Ok(());
                }
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

enum Progress {
    Waiting(String),
    Done(String),
}

/// Returns how far the change of `values` is, which gave the spec this `generation`.
fn progress(
    object: &ClusterConfig,
    generation: Option<i64>,
    values: &Values,
) -> anyhow::Result<Progress> {
    let status = &object.status;
    let (Some(accepted), Some(rolled_out)) = (
        condition::find(&status.conditions, ACCEPTED),
        condition::find(&status.conditions, ROLLED_OUT),
    ) else {
        return Ok(Progress::Waiting("Stored the change.".to_owned()));
    };

    if matches!(accepted.reason, ConfigReason::Trying | ConfigReason::NoHostAvailable) {
        return Ok(Progress::Waiting(accepted.message.clone()));
    }
    if status.observed_generation < generation {
        return Ok(Progress::Waiting("Stored the change.".to_owned()));
    }

    let in_effect =
        status.current.as_ref().map(|current| current.settings.values()).unwrap_or_default();
    if values.iter().any(|(key, value)| in_effect.get(key) != Some(value)) {
        ensure!(accepted.reason != ConfigReason::Reverted, "{}", accepted.message);
        bail!("another change has replaced this one. See 'ironclad config get'");
    }

    match rolled_out.reason {
        ConfigReason::Applied => Ok(Progress::Done("All hosts run with the change.".to_owned())),
        ConfigReason::HostsUnknown => Ok(Progress::Done(format!(
            "The change is in effect, but there is {}.",
            rolled_out.message
        ))),
        ConfigReason::HostsFailed => {
            bail!("the cluster has the change, but {}", rolled_out.message)
        }
        _ => Ok(Progress::Waiting(rolled_out.message.clone())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> anyhow::Result<Value> {
        let words = Vec::from_iter(line.split(' ').map(str::to_owned));
        Ok(ClusterSettings::merge_patch(&parse_assignments(&words)?))
    }

    #[test]
    fn assignments_become_a_patch_with_the_type_of_each_key() {
        for (line, expected) in [
            ("cluster.recovery fast", json!({"recovery": "fast"})),
            ("cluster.disable=dns,proxy", json!({"disable": ["dns", "proxy"]})),
            ("cluster.disable=", json!({"disable": []})),
            (
                "backup.keep=3 backup.s3.region=1",
                json!({"backup": {"keep": 3, "s3": {"region": "1"}}}),
            ),
        ] {
            assert_eq!(parse(line).unwrap(), expected);
        }
    }

    #[test]
    fn other_keys_are_rejected_with_the_place_to_change_them() {
        for (line, expected) in [
            ("node-agent.pods_max=5", "edit ironclad.toml on that host"),
            ("backup.s3.secret_access_key=hunter2", "kept in a Secret"),
        ] {
            assert!(parse(line).unwrap_err().to_string().contains(expected), "{line}");
        }
    }
}
