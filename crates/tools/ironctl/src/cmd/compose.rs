//! `ironclad compose`: runs a Compose project or a Swarm stack. The `compose` crate converts it.

mod addresses;
mod adopt;
mod changes;
mod checks;
mod copy;
mod deployed;
mod exec;
mod files;
mod folder;
mod helper_pod;
mod identity;
mod images;
mod inspect;
mod legacy;
mod lifecycle;
mod lock;
mod plan;
mod releases;
mod rescue;
mod rollback;
mod snapshot;
mod start;
mod state;
mod up;
mod upload;

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context as _;
use collect_btree::CollectBTree as _;
use compose::{Host, LoadOptions, Options, Project, Rejected};
use futures::FutureExt as _;

use crate::context::{ClusterFlags, Session};
use crate::printers::escape_terminal;
use deployed::Deployed;
use lifecycle::Transition;
use releases::Releases;

/// Arguments of `compose`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  ironclad compose up --host web=shop.example.com
  ironclad compose -f stack.yaml -p shop up
  ironclad compose logs -f web
  ironclad compose exec db psql
  ironclad compose rollback --with-data
  ironclad compose convert > shop.yaml")]
pub struct Args {
    /// Compose file; repeatable [default: compose.yaml and compose.override.yaml]
    #[arg(long, short, value_name = "FILE")]
    file: Vec<PathBuf>,
    /// Project name, which is also the default namespace [default: from the file, or the directory's]
    #[arg(long, short, value_name = "NAME", global = true)]
    project_name: Option<String>,
    /// File with variables; repeatable [default: .env]
    #[arg(long, value_name = "FILE", global = true)]
    env_file: Vec<PathBuf>,
    /// Enable the services of this profile; repeatable
    #[arg(long, value_name = "NAME", global = true)]
    profile: Vec<String>,
    #[command(subcommand)]
    command: ComposeCommand,
}

#[derive(Debug, clap::Subcommand)]
enum ComposeCommand {
    /// Build the images, create or update the services, and wait until they are ready
    Up(up::UpArgs),
    /// Delete the services, and keep their volumes
    Down(lifecycle::DownArgs),
    /// Return to an earlier release
    Rollback(rollback::RollbackArgs),
    /// List the releases, with their users and outcomes
    #[command(alias = "history")]
    Releases(ProjectFlags),
    /// Stop the containers, and free their ports
    Stop(ServiceArgs),
    /// Start the services that are stopped
    Start(ServiceArgs),
    /// Stop the containers, and start them again
    Restart(ServiceArgs),
    /// Run a command in a running container
    Exec(exec::ExecArgs),
    /// Run a command in a new container of a service
    Run(exec::RunArgs),
    /// Copy files to or from a running container
    Cp(copy::CopyArgs),
    /// Pull newer images for the next 'up'
    Pull(ServiceArgs),
    /// Build the images, and push them to the cluster
    Build(lifecycle::BuildArgs),
    /// List the projects
    Ls(inspect::ListArgs),
    /// List the pods and addresses of the services
    Ps(inspect::PsArgs),
    /// Print the address at which a container's port is published
    Port(inspect::PortArgs),
    /// Print the logs of the services
    Logs(inspect::LogsArgs),
    /// Print the Kubernetes manifests, without what 'up' reads from the images
    #[command(alias = "config")]
    Convert(ConvertArgs),
}

/// The flags that every command with a cluster has.
#[derive(Debug, clap::Args)]
#[command(mut_arg("namespace", |arg| arg.help("Namespace [default: the project's name]")))]
struct ProjectFlags {
    #[command(flatten)]
    target: ClusterFlags,
    /// The same as before the command
    #[arg(long, value_name = "FILE", hide = true)]
    file: Vec<PathBuf>,
}

#[derive(Debug, clap::Args)]
#[command(mut_arg("file", |arg| arg.short('f')))]
struct ServiceArgs {
    #[command(flatten)]
    project: ProjectFlags,
    /// Only these services
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
}

#[derive(Debug, clap::Args)]
struct ConvertArgs {
    /// The namespace in the names of built images [default: the project's name]
    #[arg(long, short)]
    namespace: Option<String>,
    /// Serve a service over HTTPS under this name; repeatable
    #[arg(long, value_name = "SERVICE=HOST[:PORT][/PATH]")]
    host: Vec<Host>,
    /// The same as before the command
    #[arg(long, short, value_name = "FILE", hide = true)]
    file: Vec<PathBuf>,
}

/// Runs the command.
pub(crate) fn main(args: &Args) -> anyhow::Result<ExitCode> {
    // The worker renews the project's lock while this thread waits for a builder or for rsync.
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    let result = runtime.block_on(Box::pin(run(args)));

    // A read of standard input may never return.
    runtime.shutdown_background();
    result
}

async fn run(args: &Args) -> anyhow::Result<ExitCode> {
    let transition = async |flags: &ServiceArgs, transition| {
        lifecycle::transition(&args.open_own(&flags.project).await?, &flags.services, transition)
            .boxed_local()
            .await
    };

    match &args.command {
        ComposeCommand::Convert(flags) => print_manifests(args, flags)?,
        ComposeCommand::Up(flags) => up::run(args, flags).boxed_local().await?,
        ComposeCommand::Down(flags) => lifecycle::down(args, flags).boxed_local().await?,
        ComposeCommand::Rollback(flags) => {
            rollback::run(&args.open_own(&flags.project).await?, flags).boxed_local().await?
        }
        ComposeCommand::Releases(flags) => Releases::load(&args.open(flags).await?).await?.print(),

        ComposeCommand::Stop(flags) => transition(flags, Transition::Stop).await?,
        ComposeCommand::Start(flags) => transition(flags, Transition::Start).await?,
        ComposeCommand::Restart(flags) => transition(flags, Transition::Restart).await?,
        ComposeCommand::Pull(flags) => lifecycle::pull(args, flags).boxed_local().await?,
        ComposeCommand::Build(flags) => lifecycle::build(args, flags).boxed_local().await?,

        ComposeCommand::Exec(flags) => {
            return exec::exec(&args.open_own(&flags.project).await?, flags).await;
        }
        ComposeCommand::Run(flags) => return exec::run(args, flags).boxed_local().await,
        ComposeCommand::Cp(flags) => {
            copy::run(&args.open_own(&flags.project).await?, flags).await?
        }

        ComposeCommand::Ls(flags) => inspect::list_projects(flags).await?,
        ComposeCommand::Ps(flags) => inspect::ps(&args.open(&flags.project).await?, flags).await?,
        ComposeCommand::Port(flags) => {
            inspect::port(&args.open(&flags.project).await?, flags).await?
        }
        ComposeCommand::Logs(flags) => {
            inspect::logs(&args.open(&flags.project).await?, flags).await?
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn print_problems(problems: &[compose::Problem]) {
    problems.iter().for_each(|problem| eprintln!("{}", escape_terminal(&problem.to_string())));
}

fn report(rejected: Rejected) -> anyhow::Error {
    print_problems(&rejected.0);
    rejected.into()
}

impl Args {
    /// Reads the project. `more_files` were named after the command.
    fn load(&self, more_files: &[PathBuf]) -> anyhow::Result<Project> {
        let variables = std::env::vars_os().filter_map(|(name, value)| {
            Some((name.into_string().ok()?, value.into_string().ok()?))
        });
        let options = LoadOptions {
            working_dir: std::env::current_dir().context("cannot read the current directory")?,
            files: [&self.file, more_files].concat(),
            env_files: self.env_file.clone(),
            name: self.project_name.clone(),
            environment: variables.collect_map(),
        };
        Project::load(&options).map_err(report)
    }

    /// Connects to a running project. With `--project-name`, that needs no files.
    async fn open(&self, flags: &ProjectFlags) -> anyhow::Result<Deployed> {
        let name = match &self.project_name {
            Some(name) => Project::normalized_name(name),
            None => self.load(&flags.file)?.name,
        };
        flags.connect(name).await
    }

    /// Like `open`, and fails if the running project is another folder's.
    async fn open_own(&self, flags: &ProjectFlags) -> anyhow::Result<Deployed> {
        match self.project_name {
            Some(_) => self.open(flags).await,
            None => self.connect_to_own(flags, &self.load(&flags.file)?).await,
        }
    }

    async fn connect_to_own(
        &self,
        flags: &ProjectFlags,
        project: &Project,
    ) -> anyhow::Result<Deployed> {
        let deployed = flags.connect(project.name.clone()).await?;
        if self.project_name.is_none() {
            identity::check_origin(project, &Releases::load(&deployed).await?)?;
        }
        Ok(deployed)
    }

    /// Connects for a command that creates objects. Only the user may choose a namespace that is in use.
    async fn connect_for_changes(
        &self,
        flags: &ProjectFlags,
        project: &Project,
    ) -> anyhow::Result<Deployed> {
        let deployed = self.connect_to_own(flags, project).await?;
        if self.project_name.is_none() && flags.target.namespace.is_none() {
            identity::check_namespace(&deployed).await?;
        }
        Ok(deployed)
    }
}

impl ProjectFlags {
    async fn connect(&self, project: String) -> anyhow::Result<Deployed> {
        let mut session = Session::open(&self.target).await?;
        session.namespace = self.target.namespace.clone().unwrap_or(project.clone());
        session.client = session.client.with_field_manager(compose::labels::MANAGER);
        Ok(Deployed::new(session, project))
    }
}

fn print_manifests(args: &Args, flags: &ConvertArgs) -> anyhow::Result<()> {
    let project = args.load(&flags.file)?;
    let options = Options {
        namespace: flags.namespace.clone().unwrap_or(project.name.clone()),
        profiles: args.profile.clone(),
        hosts: flags.host.clone(),
        ..Options::default()
    };

    let application = compose::convert(&project, &options).map_err(report)?;
    print_problems(&application.warnings);
    if application.services.iter().any(|service| !service.binds.is_empty()) {
        eprintln!(
            "warning: only 'up' fills the claim {} with the bind mounts",
            Project::files_claim(&project.name)
        );
    }

    let encode =
        |object: &serde_json::Value| apimachinery::codec::yaml::encode(&object.clone().into());
    let documents = Vec::from_iter(application.objects().map(encode));
    daemon::print_stdout(&String::from_utf8_lossy(&documents.join(b"---\n".as_slice())));
    Ok(())
}
