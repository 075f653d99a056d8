//! The command line of `ironctl`, for a computer that is no host of the cluster.

use std::ffi::OsString;
use std::process::ExitCode;

use clap::{ArgMatches, CommandFactory as _, FromArgMatches as _, Parser, Subcommand};

use crate::cmd::{backup, cluster_config, cluster_health, cluster_upgrade, completion};
use crate::context::ClusterFlags;
use crate::host_support::HostSupport;
use crate::{Command, forwarding, help, leading_flags};

/// Manage an Ironclad Kubernetes cluster from any computer
#[derive(Debug, Parser)]
#[command(name = "ironclad", version, max_term_width = 100)]
#[command(
    after_help = "This is the client alone. Get its kubeconfig with 'ironclad kubeconfig' on a \
    control-plane host."
)]
struct Cli {
    #[command(subcommand)]
    command: StandaloneCommand,
}

/// The full binary has the first four too, and adds what it sees on its own host.
#[derive(Debug, Subcommand)]
enum StandaloneCommand {
    /// Show whether the cluster works (start here)
    Status(ClusterFlags),
    /// Show the control plane, or upgrade the cluster
    #[command(subcommand)]
    Cluster(ClusterCommand),
    /// Show or change the settings of the cluster
    #[command(subcommand)]
    Config(cluster_config::ClusterConfigCommand),
    /// Create, list, restore or rehearse backups
    #[command(subcommand)]
    Backup(backup::BackupCommand),
    /// Print a shell completion script
    Completion(completion::Args),
    #[command(flatten)]
    Shared(Box<Command>),
}

#[derive(Debug, Subcommand)]
enum ClusterCommand {
    /// Show all control-plane hosts: quorum and leaders
    Status(ClusterFlags),
    /// Upgrade all hosts to a signed release, or roll them back
    Upgrade(Box<cluster_upgrade::Args>),
}

struct ClientBinary;

impl HostSupport for ClientBinary {}

pub(crate) fn command_line() -> clap::Command {
    help::with_groups(Cli::command())
}

/// Parses `arguments`, which excludes the binary's name.
pub(crate) fn parse(arguments: &[OsString]) -> Result<ArgMatches, clap::Error> {
    let binary = OsString::from("ironclad");
    command_line().try_get_matches_from(std::iter::once(&binary).chain(arguments))
}

/// Runs the binary.
pub fn main() -> ExitCode {
    daemon::private_files::tighten_umask();

    run(std::env::args_os().skip(1).collect()).unwrap_or_else(|error| {
        crate::print_error(&error);
        daemon::exit_code(&error)
    })
}

fn run(arguments: Vec<OsString>) -> anyhow::Result<ExitCode> {
    let arguments = leading_flags::subcommands_first(&command_line(), arguments);
    let cli = match parse(&arguments).and_then(|matches| Cli::from_arg_matches(&matches)) {
        Ok(cli) => cli,
        Err(error) => {
            return forwarding::forward_or_exit(arguments, &error).map(|()| ExitCode::FAILURE);
        }
    };

    match cli.command {
        StandaloneCommand::Shared(command) => return command.run(&ClientBinary),
        StandaloneCommand::Status(target) => cluster_health::show_status(&target)?,
        StandaloneCommand::Cluster(ClusterCommand::Status(target)) => {
            daemon::block_on(cluster_health::show_control_plane(&target))?;
        }
        StandaloneCommand::Cluster(ClusterCommand::Upgrade(args)) => cluster_upgrade::main(&args)?,
        StandaloneCommand::Config(command) => cluster_config::main(&command)?,
        StandaloneCommand::Backup(command) => backup::main(&command)?,
        StandaloneCommand::Completion(args) => completion::main(&args, command_line())?,
    }
    Ok(ExitCode::SUCCESS)
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Splits a command line into words, and moves leading flags as `run` does.
    pub(crate) fn arguments(line: &str) -> Vec<OsString> {
        let words = line.split(' ').map(OsString::from).collect();
        leading_flags::subcommands_first(&command_line(), words)
    }

    fn command(line: &str) -> Command {
        match Cli::from_arg_matches(&parse(&arguments(line)).unwrap()).unwrap().command {
            StandaloneCommand::Shared(command) => *command,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn help_of_the_client_binary_has_no_host_commands() {
        command_line().debug_assert();

        let help = command_line().render_help().to_string();
        assert!(help.contains("\n  volume  ") && !help.contains("Expert commands"), "{help}");
    }

    #[test]
    fn kubectl_gets_its_arguments_unchanged() {
        for line in ["-n shop exec web -- ls -l", "get --help", "--data-dir /a get pods"] {
            let Command::Kubectl(args) = command(&format!("kubectl {line}")) else {
                panic!("{line} is not a kubectl command");
            };
            assert_eq!(args.arguments, Vec::from_iter(line.split(' ').map(OsString::from)));
        }
    }
}
