//! `ironclad secrets-encrypt`: shows, enables or rotates the encryption of Secrets at rest.

use std::path::PathBuf;

use anyhow::ensure;
use daemon::{block_on, outln};
use host::data_dir::DataDir;
use ironctl::printers::Table;
use pki::secrets_encrypt::{self, EncryptionStatus, Goal, ServerReport, Summary};

/// How many characters of a configuration's digest are shown.
const DIGEST_CHARS: usize = 8;

/// The `secrets-encrypt` commands.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum SecretsEncryptCommand {
    /// Show the keys of each API server, and which keys the stored values use
    Status(Args),
    /// Encrypt the Secrets of a cluster that stores them as plaintext
    Enable(Args),
    /// Re-encrypt all Secrets with a new key, and erase the old values and keys
    Rotate(Args),
}

/// Arguments of all `secrets-encrypt` commands.
#[derive(Debug, clap::Args)]
#[command(after_help = "Run it on any one control-plane host. It is safe to interrupt and repeat.")]
pub(crate) struct Args {
    /// Data directory of the cluster [default: /var/lib/ironclad for root]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
}

/// Runs a `secrets-encrypt` command.
pub(crate) fn main(command: &SecretsEncryptCommand) -> anyhow::Result<()> {
    let (args, goal) = match command {
        SecretsEncryptCommand::Status(args) => (args, None),
        SecretsEncryptCommand::Enable(args) => (args, Some(Goal::Enable)),
        SecretsEncryptCommand::Rotate(args) => (args, Some(Goal::Rotate)),
    };

    let data_dir = DataDir::new(args.data_dir.as_deref());
    match goal {
        Some(goal) => block_on(secrets_encrypt::run(&data_dir, goal)),
        None => print_status(&block_on(secrets_encrypt::status(&data_dir))?),
    }
}

/// Prints the status. Fails if a server has a problem or a value is unreadable.
fn print_status(status: &EncryptionStatus) -> anyhow::Result<()> {
    let summary = match status.summary() {
        Summary::Enabled => "enabled",
        Summary::Disabled => "disabled. Run 'ironclad secrets-encrypt enable'",
        Summary::Incomplete => "incomplete. Finish it with 'ironclad secrets-encrypt rotate'",
    };
    outln!("Encryption at rest: {summary}\n");

    let mut rows = vec![["API SERVER", "CONFIGURATION", "WRITES WITH"].map(String::from).to_vec()];
    rows.extend(status.servers.iter().map(server_row));
    outln!("{}", Table::default().format_rows(&rows));

    let mut rows = vec![["STORED WITH", "OBJECTS"].map(String::from).to_vec()];
    rows.extend(
        status.values.counts.iter().map(|(key, count)| vec![key.clone(), count.to_string()]),
    );
    outln!("{}", Table::default().format_rows(&rows).trim_end());

    let mut problems = status.values.unreadable.clone();
    for ServerReport { url, status } in &status.servers {
        let error = status.as_ref().map_or_else(Some, |status| status.error.as_ref());
        problems.extend(error.map(|error| format!("{url}: {error}")));
    }

    ensure!(problems.is_empty(), "{}", problems.join("; "));
    Ok(())
}

fn server_row(server: &ServerReport) -> Vec<String> {
    let Ok(status) = &server.status else {
        return vec![server.url.clone(), "<unknown>".into(), "<unknown>".into()];
    };
    if status.write_keys.is_empty() {
        return vec![server.url.clone(), "<none>".into(), "plaintext".into()];
    }

    let digest = status.digest.chars().take(DIGEST_CHARS).collect();
    vec![server.url.clone(), digest, status.write_keys.join(", ")]
}
