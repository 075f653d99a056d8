//! The `ironclad` command: runs a cluster in one process, and is a kubectl-like client for it.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context as _;
use clap::{CommandFactory as _, Parser, Subcommand};
use launcher::supervisor;
use cmd::{
    apply, backup, completion, config, csi_controller, describe, doctor, down, exec, get, image,
    install, join, kubeconfig, logs, node, rollout, simulate, status, token, up, version, why,
};

/// The same allocator as the standalone API server, which is the busiest component.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

mod cmd;
mod context;
mod findings;
mod leading_flags;
mod printers;
mod settings_flags;

/// Run and manage an Ironclad Kubernetes cluster
#[derive(Debug, Parser)]
#[command(name = "ironclad", version, about, max_term_width = 100)]
#[command(
    after_help = "Getting started:\n  ironclad up --detach\n  ironclad apply -f docs/examples/hello.yaml\n  \
     ironclad rollout status -n hello deploy/hello\n  ironclad get pods -A -o wide\n  ironclad \
     logs -n hello deploy/hello -f\n  ironclad down --purge\n\nAdding nodes:\n  ironclad token \
     create          Print the join command for other hosts\n\nUsing kubectl, or this client without \
     sudo:\n  sudo ironclad kubeconfig --merge"
)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Start a cluster on this host
    Up(up::Args),
    /// Join this host to an existing cluster
    Join(join::Args),
    /// Copy a Kubernetes cluster from its etcd into a new data directory
    Migrate(cmd::migrate::Args),
    /// Install or upgrade Ironclad as systemd services
    Install(install::Args),
    /// Remove Ironclad's systemd services
    Uninstall(install::UninstallArgs),
    /// Show the settings of this host
    #[command(subcommand)]
    Config(config::ConfigCommand),
    /// Show control plane status, or recover from a lost quorum
    #[command(subcommand)]
    Cluster(cmd::cluster::ClusterCommand),
    /// Create, list or verify backups
    #[command(subcommand)]
    Backup(backup::BackupCommand),
    /// Restore the cluster from a backup, on this or a new host
    Restore(backup::RestoreArgs),
    /// Show, enable or rotate the encryption of Secrets at rest
    #[command(subcommand)]
    SecretsEncrypt(cmd::secrets_encrypt::SecretsEncryptCommand),
    /// Cordon, drain, uncordon or remove nodes
    #[command(subcommand)]
    Node(node::NodeCommand),
    /// Create, list or delete join tokens
    #[command(subcommand)]
    Token(token::TokenCommand),
    /// List, renew, rotate or revoke certificates and keys
    #[command(subcommand)]
    Certificate(cmd::certificate::CertificateCommand),
    /// Stop the cluster on this host; --purge also deletes its data
    Down(down::Args),
    /// Show whether each component on this host works
    Status(status::Args),
    /// Check this host, or write a support bundle
    Doctor(doctor::Args),
    /// Print the administrator's kubeconfig, or merge it into yours
    Kubeconfig(kubeconfig::Args),
    /// Apply manifests from files
    Apply(apply::ApplyArgs),
    /// List or print resources
    Get(get::Args),
    /// Show details and events of resources
    Describe(describe::Args),
    /// Delete resources by name, label or file
    Delete(apply::DeleteArgs),
    /// Explain what is wrong with an object, a connection or the cluster
    Why(why::Args),
    /// Open the web console
    Ui(cmd::ui::Args),
    /// Print container logs
    Logs(logs::Args),
    /// Run a command in a container
    Exec(exec::ExecArgs),
    /// Attach to a running container
    Attach(exec::AttachArgs),
    /// Set the number of replicas of a workload
    Scale(rollout::ScaleArgs),
    /// Watch, undo or restart a rollout
    #[command(subcommand)]
    Rollout(rollout::RolloutCommand),
    /// Wait for a condition on resources
    Wait(rollout::WaitArgs),
    /// List, load, pull or remove images on nodes
    #[command(subcommand)]
    Image(image::ImageCommand),
    /// Run the provisioner, attacher and resizer for a CSI driver
    CsiController(csi_controller::Args),
    /// Run a single daemon, such as the scheduler
    Daemon(cmd::daemon::Args),
    /// Run a command against a temporary cluster with simulated nodes
    Sandbox(cmd::sandbox::Args),
    /// Add simulated nodes for load testing
    #[command(subcommand)]
    Simulate(simulate::SimulateCommand),
    /// Print the client and server versions
    Version(version::Args),
    /// Print a shell completion script
    Completion(completion::Args),
}

/// Parses a Go-style duration such as `90s`, `1m30s` or `2h`. A bare number means seconds.
fn parse_duration(text: &str) -> anyhow::Result<Duration> {
    if let Ok(seconds) = text.parse() {
        return Ok(Duration::from_secs(seconds));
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
        eprintln!("error: {}", describe_error(error));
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

fn main() -> ExitCode {
    daemon::private_files::tighten_umask();
    if let Some(exit_code) = sandbox::cleanup::run_if_requested() {
        return exit_code;
    }

    supervisor::restore_name();
    if let Some(exit_code) = launcher::watchdog::run_if_requested() {
        return exit_code;
    }
    if let Some(exit_code) = launcher::multicall::run_by_process_name() {
        return exit_code;
    }

    let mut arguments = std::env::args_os();
    let binary = arguments.next().unwrap_or_default();
    let arguments = leading_flags::subcommands_first(&Cli::command(), arguments.collect());
    let cli = Cli::parse_from(std::iter::once(binary).chain(arguments));

    let exit_success = |result: anyhow::Result<()>| result.map(|()| ExitCode::SUCCESS);
    let result = match cli.command {
        Command::Up(args) => exit_success(up::main(args)),
        Command::Join(args) => exit_success(join::main(args)),
        Command::Migrate(args) => exit_success(cmd::migrate::main(args)),
        Command::Install(args) => exit_success(install::install(args)),
        Command::Uninstall(args) => exit_success(install::uninstall(args)),
        Command::Config(command) => exit_success(config::main(command)),
        Command::SecretsEncrypt(command) => exit_success(cmd::secrets_encrypt::main(&command)),
        Command::Cluster(command) => exit_success(cmd::cluster::main(&command)),
        Command::Backup(command) => exit_success(backup::main(command)),
        Command::Restore(args) => exit_success(backup::restore(&args)),
        Command::Node(command) => exit_success(node::main(&command)),
        Command::Token(command) => exit_success(token::main(&command)),
        Command::Certificate(command) => exit_success(cmd::certificate::main(&command)),
        Command::Down(args) => exit_success(down::main(&args)),
        Command::Status(args) => exit_success(status::main(&args)),
        Command::Doctor(args) => exit_success(doctor::main(args)),
        Command::Kubeconfig(args) => exit_success(kubeconfig::main(&args)),
        Command::Version(args) => exit_success(version::main(&args)),
        Command::Completion(args) => exit_success(completion::main(&args, Cli::command())),
        Command::Apply(args) => exit_success(apply::apply(&args)),
        Command::Get(args) => exit_success(get::main(&args)),
        Command::Describe(args) => exit_success(describe::main(&args)),
        Command::Why(args) => exit_success(why::main(&args)),
        Command::Delete(args) => exit_success(apply::delete(&args)),
        Command::Ui(args) => exit_success(cmd::ui::main(&args)),
        Command::Logs(args) => exit_success(logs::main(&args)),
        Command::Exec(args) => exec::exec(&args),
        Command::Attach(args) => exec::attach(&args),
        Command::Scale(args) => exit_success(rollout::scale(&args)),
        Command::Rollout(command) => exit_success(rollout::rollout(&command)),
        Command::Wait(args) => exit_success(rollout::wait(&args)),
        Command::Image(command) => exit_success(image::main(&command)),
        Command::CsiController(args) => exit_success(csi_controller::main(args)),
        Command::Daemon(args) => exit_success(cmd::daemon::main(&args)),
        Command::Sandbox(args) => Ok(cmd::sandbox::main(args)),
        Command::Simulate(command) => exit_success(simulate::main(command)),
    };
    result.unwrap_or_else(|error| {
        print_error(&error);
        daemon::exit_code(&error)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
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
