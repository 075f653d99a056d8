//! The list of client commands.

use std::process::ExitCode;

use crate::cmd;
use crate::host_support::HostSupport;

/// A command that both binaries have.
#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Cordon, drain, uncordon or delete nodes
    #[command(subcommand)]
    Node(cmd::node::NodeCommand),
    /// List, move or restore local volumes
    #[command(subcommand)]
    Volume(cmd::volume::VolumeCommand),
    /// Grant, list or revoke the access of colleagues and CI jobs
    #[command(subcommand)]
    Access(cmd::access::AccessCommand),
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
    /// Run kubectl with the cluster's credentials
    Kubectl(cmd::kubectl::Args),
    /// Find out why a workload, a node or a connection does not work
    Why(cmd::why::Args),
    /// Send problems to a webhook, and ping a heartbeat URL
    #[command(subcommand)]
    Notify(cmd::notify::NotifyCommand),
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
    /// Print the client and server versions
    Version(cmd::version::Args),
}

impl Command {
    /// Runs the command.
    ///
    /// # Errors
    /// With what to tell the user.
    pub fn run(self, host: &dyn HostSupport) -> anyhow::Result<ExitCode> {
        let exit_success = |result: anyhow::Result<()>| result.map(|()| ExitCode::SUCCESS);

        match self {
            Self::Node(command) => exit_success(cmd::node::main(&command)),
            Self::Volume(command) => exit_success(cmd::volume::main(&command)),
            Self::Access(command) => exit_success(cmd::access::main(&command)),
            Self::Compose(args) => cmd::compose::main(&args),
            Self::Apply(args) => exit_success(cmd::apply::apply(&args)),
            Self::Get(args) => exit_success(cmd::get::main(&args)),
            Self::Delete(args) => exit_success(cmd::apply::delete(&args)),
            Self::Scale(args) => exit_success(cmd::rollout::scale(&args)),
            Self::Rollout(command) => exit_success(cmd::rollout::rollout(&command)),
            Self::Wait(args) => exit_success(cmd::rollout::wait(&args)),
            Self::Image(command) => exit_success(cmd::image::main(&command, host)),
            Self::Kubectl(args) => exit_success(cmd::kubectl::exec(&args.arguments)),
            Self::Notify(command) => exit_success(cmd::notify::main(&command)),
            Self::Why(args) => exit_success(cmd::why::main(&args)),
            Self::Describe(args) => exit_success(cmd::describe::main(&args)),
            Self::History(args) => exit_success(cmd::history::history(&args)),
            Self::Undo(args) => exit_success(cmd::history::undo(&args)),
            Self::Undelete(args) => exit_success(cmd::history::undelete(&args)),
            Self::Logs(args) => exit_success(cmd::logs::main(&args)),
            Self::Exec(args) => cmd::exec::exec(&args),
            Self::Attach(args) => cmd::exec::attach(&args),
            Self::Ui(args) => exit_success(cmd::ui::main(&args, host)),
            Self::Version(args) => exit_success(cmd::version::main(&args)),
        }
    }
}
