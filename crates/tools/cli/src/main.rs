//! The `ironclad` command: runs a cluster in one process, and is a kubectl-like client for it.

use std::ffi::OsString;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context as _;
use clap::{ArgMatches, CommandFactory as _, FromArgMatches as _, Parser, Subcommand};

/// The same allocator as the standalone API server, which is the busiest component.
#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

mod cmd;
mod context;
mod findings;
mod forwarding;
mod help;
mod host_selection;
mod leading_flags;
mod printers;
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
    /// Cordon, drain, uncordon or delete nodes
    #[command(subcommand)]
    Node(cmd::node::NodeCommand),
    /// List, move or restore local volumes
    #[command(subcommand)]
    Volume(cmd::volume::VolumeCommand),
    /// Create, list or delete join tokens
    #[command(subcommand)]
    Token(cmd::token::TokenCommand),
    /// Create, list, verify or restore backups
    #[command(subcommand)]
    Backup(cmd::backup::BackupCommand),
    /// Restore the cluster from a backup; the same as 'backup restore'
    #[command(hide = true)]
    Restore(cmd::backup::RestoreArgs),
    /// List, renew, rotate or revoke certificates and keys
    #[command(subcommand)]
    Certificate(cmd::certificate::CertificateCommand),
    /// Show, enable or rotate the encryption of Secrets at rest
    #[command(subcommand)]
    SecretsEncrypt(cmd::secrets_encrypt::SecretsEncryptCommand),
    /// Print the administrator's kubeconfig, or merge it into yours
    Kubeconfig(cmd::kubeconfig::Args),

    /// Build and run a Compose project or a Swarm stack
    Compose(cmd::compose::Args),
    /// Apply manifests from files
    Apply(cmd::apply::ApplyArgs),
    /// List or print resources
    Get(cmd::get::Args),
    /// Delete resources by name, label or file
    Delete(cmd::apply::DeleteArgs),
    /// Set the number of replicas of a workload
    Scale(cmd::rollout::ScaleArgs),
    /// Watch, undo or restart a rollout
    #[command(subcommand)]
    Rollout(cmd::rollout::RolloutCommand),
    /// Wait for a condition on resources
    Wait(cmd::rollout::WaitArgs),
    /// Push images to the cluster, or list, load, pull or delete them
    #[command(subcommand)]
    Image(cmd::image::ImageCommand),
    /// Check Ingresses before the built-in controller replaces ingress-nginx
    #[command(subcommand)]
    Ingress(cmd::ingress::IngressCommand),
    /// Run kubectl with the cluster's credentials
    Kubectl(cmd::kubectl::Args),

    /// Show whether this host and its cluster work, and what to run next (start here)
    Status(cmd::status::Args),
    /// Find out why a workload, a node or a connection does not work
    Why(cmd::why::Args),
    /// Check that this host meets the requirements, or write a support bundle
    Doctor(cmd::doctor::Args),
    /// Show details and events of resources
    Describe(cmd::describe::Args),
    /// List who changed or deleted what, with diffs
    History(cmd::history::HistoryArgs),
    /// Revert a change from the history
    Undo(cmd::history::UndoArgs),
    /// Bring back a deleted object, or a namespace with its contents
    Undelete(cmd::history::UndeleteArgs),
    /// Print container logs
    Logs(cmd::logs::Args),
    /// Run a command in a container
    Exec(cmd::exec::ExecArgs),
    /// Attach to a running container
    Attach(cmd::exec::AttachArgs),
    /// Open the web console
    Ui(cmd::ui::Args),

    /// Run a command against a temporary cluster with simulated nodes
    Sandbox(cmd::sandbox::Args),
    /// Copy a Kubernetes cluster from its etcd into a new data directory
    Migrate(cmd::migrate::Args),
    /// Print the client and server versions
    Version(cmd::version::Args),
    /// Print a shell completion script
    Completion(cmd::completion::Args),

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

/// Parses a Go-style duration such as `90s`, `1m30s` or `2h`, or days such as `7d`. A bare number
/// means seconds.
fn parse_duration(text: &str) -> anyhow::Result<Duration> {
    if let Ok(seconds) = text.parse() {
        return Ok(Duration::from_secs(seconds));
    }
    if let Some(Ok(days)) = text.strip_suffix('d').map(str::parse::<u16>) {
        return Ok(Duration::from_secs(u64::from(days) * 24 * 3600));
    }

    apimachinery::time::parse_duration(text)
        .and_then(|duration| Duration::try_from(duration).ok())
        .with_context(|| format!("invalid duration {text:?}: use a form such as 90s, 1m30s or 2h"))
}

/// Formats an error with its causes, without gRPC's status codes and the numbers of OS errors.
fn describe_error(error: &anyhow::Error) -> String {
    let describe = |cause: &(dyn std::error::Error + 'static)| {
        if let Some(status) = cause.downcast_ref::<tonic::Status>() {
            return status.message().to_owned();
        }
        if let Some(client::Error::Transport(text)) = cause.downcast_ref() {
            let message = text.split_once(": ").map_or(text.as_str(), |(_code, message)| message);
            return format!("the request to the API server failed: {message}");
        }

        let text = cause.to_string();
        match text.split_once(" (os error ") {
            Some((description, _)) if cause.is::<std::io::Error>() => description.to_owned(),
            _ => text,
        }
    };
    let text = error.chain().map(describe).collect::<Vec<_>>().join(": ");

    let io_error = error.root_cause().downcast_ref::<std::io::Error>();
    let is_denied = io_error.is_some_and(|e| e.kind() == std::io::ErrorKind::PermissionDenied);
    if is_denied && !nix::unistd::geteuid().is_root() && std::env::var_os("SUDO_USER").is_none() {
        return format!("{text}. Run this command with sudo.");
    }
    text
}

/// Prints an error. API errors use kubectl's format.
fn print_error(error: &anyhow::Error) {
    let Some(client::Error::Api { reason, message, .. }) = error.downcast_ref() else {
        daemon::telemetry::print_fatal_error(&format!("error: {}", describe_error(error)));
        return;
    };

    // The error's context says which operation failed.
    let context: Vec<String> =
        error.chain().map(ToString::to_string).filter(|text| text != message).collect();
    let context: String = context.iter().map(|text| format!("{text}: ")).collect();

    match (reason.as_str(), message.split_once(" is invalid: ")) {
        ("Invalid", Some((object, causes))) => {
            // Shorten `Deployment.apps "web"` to `Deployment "web"`.
            let (kind, name) = object.split_once(' ').unwrap_or((object, ""));
            let kind = kind.split('.').next().unwrap_or(kind);
            eprintln!("{context}The {kind} {name} is invalid: {causes}");
        }
        ("", _) => eprintln!("Error from server: {context}{message}"),
        (reason, _) => eprintln!("Error from server ({reason}): {context}{message}"),
    }
}

/// Prints what the host libraries report.
fn print_report(message: host::report::Message<'_>) {
    match message {
        host::report::Message::Progress(text) => daemon::outln!("{text}"),
        // The log may be on a full disk, where `eprintln!` would panic.
        host::report::Message::Warning(text) => {
            let line = format!("warning: {text}\n");
            let _ignored = std::io::Write::write_all(&mut std::io::stderr(), line.as_bytes());
        }
    }
}

fn main() -> ExitCode {
    daemon::private_files::tighten_umask();
    if let Some(exit_code) = sandbox::cleanup::run_if_requested() {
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
        Command::Restore(args) => exit_success(cmd::backup::restore(&args)),
        Command::Volume(command) => exit_success(cmd::volume::main(&command)),
        Command::Node(command) => exit_success(cmd::node::main(&command)),
        Command::Token(command) => exit_success(cmd::token::main(&command)),
        Command::Certificate(command) => exit_success(cmd::certificate::main(&command)),
        Command::Down(args) => exit_success(cmd::down::main(&args)),
        Command::Status(args) => exit_success(cmd::status::main(&args)),
        Command::Doctor(args) => exit_success(cmd::doctor::main(args)),
        Command::Kubeconfig(args) => exit_success(cmd::kubeconfig::main(&args)),
        Command::Version(args) => exit_success(cmd::version::main(&args)),
        Command::Completion(args) => exit_success(cmd::completion::main(&args, command_line())),

        Command::Compose(args) => exit_success(cmd::compose::main(&args)),
        Command::Apply(args) => exit_success(cmd::apply::apply(&args)),
        Command::Get(args) => exit_success(cmd::get::main(&args)),
        Command::Describe(args) => exit_success(cmd::describe::main(&args)),
        Command::Why(args) => exit_success(cmd::why::main(&args)),
        Command::History(args) => exit_success(cmd::history::history(&args)),
        Command::Undo(args) => exit_success(cmd::history::undo(&args)),
        Command::Undelete(args) => exit_success(cmd::history::undelete(&args)),
        Command::Delete(args) => exit_success(cmd::apply::delete(&args)),
        Command::Kubectl(args) => exit_success(cmd::kubectl::exec(&args.arguments)),
        Command::Ui(args) => exit_success(cmd::ui::main(&args)),
        Command::Logs(args) => exit_success(cmd::logs::main(&args)),
        Command::Exec(args) => cmd::exec::exec(&args),
        Command::Attach(args) => cmd::exec::attach(&args),
        Command::Scale(args) => exit_success(cmd::rollout::scale(&args)),
        Command::Rollout(command) => exit_success(cmd::rollout::rollout(&command)),
        Command::Wait(args) => exit_success(cmd::rollout::wait(&args)),
        Command::Image(command) => exit_success(cmd::image::main(&command)),
        Command::Ingress(command) => exit_success(cmd::ingress::main(&command)),
        Command::Daemon(args) => exit_success(cmd::daemon::main(&args)),
        Command::Sandbox(args) => Ok(cmd::sandbox::main(args)),
        Command::Simulate(command) => exit_success(cmd::simulate::main(command)),
    }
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
    fn kubectl_gets_its_arguments_unchanged() {
        for line in ["-n shop exec web -- ls -l", "get --help", "--data-dir /a get pods"] {
            let Command::Kubectl(args) = command(&format!("kubectl {line}")) else {
                panic!("{line} is not a kubectl command");
            };
            assert_eq!(args.arguments, Vec::from_iter(line.split(' ').map(OsString::from)));
        }
    }

    #[test]
    fn go_durations_are_parsed() {
        for (text, ms) in [("90s", 90_000), ("1m30s", 90_000), ("1.5h", 5_400_000), ("5", 5000)] {
            assert_eq!(parse_duration(text).unwrap(), Duration::from_millis(ms), "{text}");
        }

        assert_eq!(parse_duration("250ms").unwrap(), Duration::from_millis(250));
        for bad in ["", "s", "5x", "1m3", "-5s"] {
            assert!(parse_duration(bad).is_err(), "{bad}");
        }
    }
}
