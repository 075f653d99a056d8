//! The `ironclad` command: runs a cluster in one process, and is a kubectl-like client for it.

use std::ffi::OsString;
use std::process::ExitCode;

use clap::{ArgMatches, CommandFactory as _, FromArgMatches as _, Parser, Subcommand};
use daemon::block_on;
use ironctl::cmd::image::ImageCommand;
use ironctl::cmd::node::NodeCommand;
use ironctl::context::Session;
use ironctl::{forwarding, help, leading_flags, print_error};

/// The same allocator as the standalone API server, which is the busiest component.
#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

mod cmd;
mod host_selection;
mod host_support;
mod settings_flags;

/// Run and manage an Ironclad Kubernetes cluster
#[derive(Debug, Parser)]
#[command(name = "ironclad", version, about, max_term_width = 100)]
#[command(after_help = "Getting started:
  ironclad up --detach
  ironclad apply -f docs/examples/hello.yaml
  ironclad rollout status -n hello deploy/hello
  ironclad get pods -A -o wide
  ironclad logs -n hello deploy/hello -f
  ironclad down --purge

Adding nodes:
  ironclad token create          Print the join command for other hosts

Using kubectl, or this client without sudo:
  sudo ironclad kubeconfig --merge

kubectl's other commands and flags, such as 'create' or 'port-forward', are passed on to kubectl.")]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

// `help::GROUPS` sets the order in the help. Former names stay as hidden aliases.
#[derive(Debug, Subcommand)]
enum Command {
    /// Start a cluster on this host
    #[command(alias = "start")]
    Up(cmd::up::Args),
    /// Join this host to an existing cluster
    Join(cmd::join::Args),
    /// Stop the cluster on this host; --purge also deletes its data
    #[command(alias = "stop")]
    Down(cmd::down::Args),
    /// Restart this host's daemons to apply changed settings; applications keep serving
    Restart(cmd::restart::Args),
    /// Install Ironclad as systemd services
    Install(cmd::install::Args),
    /// Upgrade this host's systemd services to the release of this binary
    #[command(after_help = "Run it from the new binary, on one host at a time, control-plane \
        hosts first. Pods keep running.\nIt takes the flags of 'ironclad install', but fails on a \
        host that is not installed.")]
    Upgrade(cmd::install::Args),
    /// Remove Ironclad's systemd services
    Uninstall(cmd::install::UninstallArgs),
    /// Show the settings of this host, or change those of the cluster
    #[command(subcommand)]
    Config(cmd::config::ConfigCommand),

    /// Show the control plane's members and quorum, or recover from a lost quorum
    #[command(subcommand)]
    Cluster(cmd::cluster::ClusterCommand),
    /// Create, list or delete join tokens
    #[command(subcommand)]
    Token(cmd::token::TokenCommand),
    /// Create, list, verify, restore or rehearse backups
    #[command(subcommand)]
    Backup(cmd::backup::BackupCommand),
    /// Restore the cluster from a backup; the same as 'backup restore'
    #[command(hide = true)]
    Restore(cmd::backup::restore::RestoreArgs),
    /// List, renew, rotate or revoke certificates and keys
    #[command(subcommand)]
    Certificate(cmd::certificate::CertificateCommand),
    /// Show, enable or rotate the encryption of Secrets at rest
    #[command(subcommand)]
    SecretsEncrypt(cmd::secrets_encrypt::SecretsEncryptCommand),
    /// Print the administrator's kubeconfig, or merge it into yours
    Kubeconfig(cmd::kubeconfig::Args),

    /// Check Ingresses before the built-in controller replaces ingress-nginx
    #[command(subcommand)]
    Ingress(cmd::ingress::IngressCommand),

    /// Show whether this host and its cluster work, and what to run next (start here)
    Status(cmd::status::Args),
    /// Check that this host meets the requirements, or write a support bundle
    Doctor(cmd::doctor::Args),

    /// Run a command against a temporary cluster with simulated nodes
    Sandbox(cmd::sandbox::Args),
    /// Print a directory for KUBEBUILDER_ASSETS, to run Go tests against Ironclad
    Envtest(cmd::envtest::Args),
    /// Copy a Kubernetes cluster from its etcd into a new data directory
    Migrate(cmd::migrate::Args),
    /// Print a shell completion script
    Completion(ironctl::cmd::completion::Args),
    #[command(flatten)]
    Client(ironctl::Command),

    /// Run a single daemon, such as the scheduler
    Daemon(cmd::daemon::Args),
    /// Add simulated nodes for load testing
    #[command(subcommand)]
    Simulate(cmd::simulate::SimulateCommand),
}

/// Returns the definition of the command line.
fn command_line() -> clap::Command {
    help::with_groups(Cli::command())
}

/// Parses `arguments`, which excludes the binary's name.
fn parse(arguments: &[OsString]) -> Result<ArgMatches, clap::Error> {
    let binary = OsString::from("ironclad");
    command_line().try_get_matches_from(std::iter::once(&binary).chain(arguments))
}

/// Prints what the host libraries report.
fn print_report(message: host::report::Message<'_>) {
    use std::io::Write as _;

    // The output may be a log on a full disk, which must not stop the work.
    let _ignored = match message {
        host::report::Message::Progress(text) => writeln!(std::io::stdout(), "{text}"),
        host::report::Message::Warning(text) => writeln!(std::io::stderr(), "warning: {text}"),
    };
}

fn main() -> ExitCode {
    daemon::private_files::tighten_umask();
    if let Some(exit_code) =
        sandbox::cleanup::run_if_requested().or_else(sandbox::envtest::run_if_requested)
    {
        return exit_code;
    }

    host::process::restore_name();
    if let Some(exit_code) = launcher::multicall::run_if_requested() {
        return exit_code;
    }
    host::report::set_printer(print_report);

    run(std::env::args_os().skip(1).collect()).unwrap_or_else(|error| {
        print_error(&error);
        daemon::exit_code(&error)
    })
}

/// Parses and runs a command line, which excludes the binary's name.
fn run(arguments: Vec<OsString>) -> anyhow::Result<ExitCode> {
    let definition = command_line();
    let mut arguments = leading_flags::subcommands_first(&definition, arguments);

    match parse(&arguments) {
        Ok(matches) => host_selection::add_data_dir(&definition, &matches, &mut arguments)?,
        Err(error) => {
            return forwarding::forward_or_exit(arguments, &error).map(|()| ExitCode::FAILURE);
        }
    }

    let cli = parse(&arguments).and_then(|matches| Cli::from_arg_matches(&matches));
    run_command(cli.unwrap_or_else(|error| error.exit()).command)
}

fn run_command(command: Command) -> anyhow::Result<ExitCode> {
    let exit_success = |result: anyhow::Result<()>| result.map(|()| ExitCode::SUCCESS);

    match command {
        Command::Up(args) => exit_success(cmd::up::main(args)),
        Command::Join(args) => exit_success(cmd::join::main(args)),
        Command::Migrate(args) => exit_success(cmd::migrate::main(args)),
        Command::Install(args) => exit_success(cmd::install::install(args)),
        Command::Upgrade(args) => exit_success(cmd::upgrade::main(args)),
        Command::Restart(args) => exit_success(cmd::restart::main(args)),
        Command::Uninstall(args) => exit_success(cmd::install::uninstall(args)),
        Command::Config(command) => exit_success(cmd::config::main(command)),
        Command::SecretsEncrypt(command) => exit_success(cmd::secrets_encrypt::main(&command)),
        Command::Cluster(command) => exit_success(cmd::cluster::main(&command)),
        Command::Backup(command) => exit_success(cmd::backup::main(command)),
        Command::Restore(args) => exit_success(cmd::backup::restore::main(&args)),
        Command::Token(command) => exit_success(cmd::token::main(&command)),
        Command::Certificate(command) => exit_success(cmd::certificate::main(&command)),
        Command::Down(args) => exit_success(cmd::down::main(&args)),
        Command::Status(args) => exit_success(cmd::status::main(&args)),
        Command::Doctor(args) => exit_success(cmd::doctor::main(args)),
        Command::Kubeconfig(args) => exit_success(cmd::kubeconfig::main(&args)),
        Command::Completion(args) => {
            exit_success(ironctl::cmd::completion::main(&args, command_line()))
        }

        Command::Ingress(command) => exit_success(cmd::ingress::main(&command)),
        Command::Client(command) => run_client_command(command),
        Command::Daemon(args) => exit_success(cmd::daemon::main(&args)),
        Command::Sandbox(args) => Ok(cmd::sandbox::main(args)),
        Command::Envtest(args) => exit_success(cmd::envtest::main(args)),
        Command::Simulate(command) => exit_success(cmd::simulate::main(command)),
    }
}

/// Runs a client command. A few of them need the libraries of the host agent.
fn run_client_command(command: ironctl::Command) -> anyhow::Result<ExitCode> {
    let result = match &command {
        ironctl::Command::Node(NodeCommand::Delete(args)) => block_on(async {
            cmd::node_delete::run(&Session::open(&args.drain.named.target).await?, args).await
        }),
        ironctl::Command::Image(ImageCommand::Prune(args)) => block_on(cmd::image_prune::run(args)),
        _ => return command.run(&host_support::FullBinary),
    };
    result.map(|()| ExitCode::SUCCESS)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Splits a command line into words, and moves leading flags as `run` does.
    pub(crate) fn arguments(line: &str) -> Vec<OsString> {
        let words = line.split(' ').map(OsString::from).collect();
        leading_flags::subcommands_first(&command_line(), words)
    }

    fn command(line: &str) -> Command {
        Cli::from_arg_matches(&parse(&arguments(line)).unwrap()).unwrap().command
    }

    #[test]
    fn the_command_line_is_consistent() {
        command_line().debug_assert();
    }

    #[test]
    fn former_names_are_aliases() {
        for (former, current) in [
            ("start --detach", "up --detach"),
            ("--data-dir /a stop", "down --data-dir /a"),
            ("node remove n1", "node delete n1"),
            ("image ls", "image list"),
            ("image rm a", "image delete a"),
            ("image remove a", "image delete a"),
            ("token rm a", "token delete a"),
        ] {
            assert_eq!(format!("{:?}", command(former)), format!("{:?}", command(current)));
        }

        assert!(matches!(command("restore a"), Command::Restore(_)));
    }

    #[test]
    fn mistyped_command_gets_a_suggestion() {
        let error = parse(&arguments("statsu")).unwrap_err().to_string();
        assert!(error.contains("'status'"), "{error}");
    }

    #[test]
    fn every_visible_command_is_in_one_group() {
        let command = command_line();
        let visible = command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set());
        let mut visible: Vec<&str> = visible.map(clap::Command::get_name).collect();
        let mut grouped: Vec<&str> =
            help::GROUPS.iter().flat_map(|(_, names)| *names).copied().collect();

        visible.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, visible);
    }

    #[test]
    fn help_shows_groups_and_fits_the_terminal() {
        let help = command_line().render_help().to_string();

        assert!(help.contains("\n\nHost commands:\n  up  "), "{help}");
        assert!(help.contains("--version"), "{help}");
        assert!(help.lines().all(|line| line.chars().count() <= 100), "{help}");
    }
}
