//! `ironclad config show`: shows this host's effective settings.

use std::path::PathBuf;

use daemon::outln;
use host::data_dir::DataDir;
use host::facts::HostFacts;
use host::layout::Layout;
use ironctl::cmd::cluster_config::{self, ClusterConfigCommand};
use ironctl::printers::Table;
use launcher::config::{HostConfig, SettingRow};
use launcher::plan::HostPlan;

use crate::settings_flags::ConfigFlags;

/// The subcommands of `config`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum ConfigCommand {
    /// Check this host's configuration, and print each effective value and its source
    Show(ShowArgs),
    #[command(flatten)]
    Cluster(ClusterConfigCommand),
}

/// Arguments of `config show`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Shows what the next start would use. Flags given here are not saved.")]
pub(crate) struct ShowArgs {
    /// Show only this section or key, such as apiserver or cluster.node_ip
    #[arg(value_name = "KEY")]
    prefix: Option<String>,
    /// Omit settings that have their default value
    #[arg(long)]
    changed: bool,
    /// Data directory of the cluster [default: /var/lib/ironclad for root]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    #[command(flatten)]
    config: ConfigFlags,
}

/// Runs the command.
pub(crate) fn main(command: ConfigCommand) -> anyhow::Result<()> {
    match command {
        ConfigCommand::Show(args) => show(args),
        ConfigCommand::Cluster(command) => cluster_config::main(&command),
    }
}

fn show(args: ShowArgs) -> anyhow::Result<()> {
    let data_dir = DataDir::new(args.data_dir.as_deref());
    let mut config = HostConfig::load(&data_dir, &args.config.into())?;
    config.check_files()?;
    config.report_warnings();

    // Some defaults depend on the host. It may lack its address for the moment.
    if let Ok(host) = HostFacts::observe(&config.settings) {
        config = HostPlan::new(&config, host, Layout::of(&data_dir)).into_effective(config);
    }

    let prefix = args.prefix.unwrap_or_default();
    let mut rows = config.rows()?;
    rows.retain(|row| row.key.starts_with(&prefix));
    anyhow::ensure!(
        !rows.is_empty(),
        "no setting starts with {prefix:?}. 'ironclad config show' lists all of them"
    );
    rows.retain(|row| !args.changed || row.source.is_some());

    // The value comes last, because a few values are long.
    let cells = |row: SettingRow| {
        let source = row.source.map_or_else(|| "default".to_owned(), |source| source.to_string());
        vec![row.key, source, row.value]
    };
    let header = ["KEY", "SOURCE", "VALUE"].map(str::to_owned).to_vec();
    let lines: Vec<_> = [header].into_iter().chain(rows.into_iter().map(cells)).collect();

    outln!("{}", Table::default().format_rows(&lines).trim_end());
    Ok(())
}
