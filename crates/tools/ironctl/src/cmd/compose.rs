//! `ironclad compose`: runs a Compose project or a Swarm stack. The `compose` crate converts it, and
//! the `releases` crate deploys it, in the cluster.

mod addresses;
mod adopt;
mod adoption_guard;
mod changes;
mod copy;
mod deployed;
mod deployment;
mod exec;
mod files;
mod folder;
mod identity;
mod images;
mod inspect;
mod interruption;
mod legacy;
mod lifecycle;
mod lock;
mod plan;
mod requests;
mod rescue;
mod rollback;
mod run;
mod state;
mod up;
mod upload;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use collect_btree::CollectBTree as _;
use compose::{Host, LoadOptions, Manifest, Options, Project, Rejected};
use futures::FutureExt as _;
use kinds::compose_command::ServiceAction;
use releases::project::find_projects;

use crate::context::{ClusterFlags, Session};
use crate::printers::escape_terminal;
use deployed::Deployed;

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
    /// Namespace [default: the project's name]
    #[arg(long, short)]
    namespace: Option<String>,
    /// File with variables; repeatable [default: .env]
    #[arg(long, value_name = "FILE", global = true)]
    env_file: Vec<PathBuf>,
    /// Enable the services of this profile; repeatable
    #[arg(long, value_name = "NAME", global = true)]
    profile: Vec<String>,
    #[command(subcommand)]
    command: Subcommand,
}

#[derive(Debug, clap::Subcommand)]
enum Subcommand {
    /// Build the images, create or update the services, and wait until they are ready
    Up(up::UpArgs),
    /// Delete the services, and keep their volumes
    Down(lifecycle::DownArgs),
    /// Return to an earlier release
    Rollback(rollback::RollbackArgs),
    /// End the release that is in progress, and return to the one before if that is safe
    Cancel(ProjectFlags),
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
    Run(run::RunArgs),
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

#[derive(Debug, Default, clap::Args)]
struct MonitorFlag {
    /// How long new containers must stay ready [default: 10s, or 15s without a healthcheck or port]
    #[arg(long, value_name = "DURATION", value_parser = crate::parse_duration)]
    monitor: Option<Duration>,
}

impl MonitorFlag {
    fn seconds(&self) -> Option<u32> {
        self.monitor.map(|time| time.as_secs().try_into().unwrap_or(u32::MAX))
    }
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
        Subcommand::Convert(flags) => print_manifests(args, flags)?,
        Subcommand::Up(flags) => up::run(args, flags).boxed_local().await?,
        Subcommand::Down(flags) => lifecycle::down(args, flags).boxed_local().await?,
        Subcommand::Rollback(flags) => {
            rollback::run(&args.open_own(&flags.project).await?, flags).boxed_local().await?
        }
        Subcommand::Cancel(flags) => {
            let had_any = requests::cancel_all(&args.open_own(flags).await?).boxed_local().await?;
            ensure!(
                had_any,
                "no release is in progress. To undo the last one, run 'ironclad compose rollback'"
            );
        }
        Subcommand::Releases(flags) => inspect::list_releases(&args.open(flags).await?).await?,

        Subcommand::Stop(flags) => transition(flags, ServiceAction::Stop).await?,
        Subcommand::Start(flags) => transition(flags, ServiceAction::Start).await?,
        Subcommand::Restart(flags) => transition(flags, ServiceAction::Restart).await?,
        Subcommand::Pull(flags) => lifecycle::pull(args, flags).boxed_local().await?,
        Subcommand::Build(flags) => lifecycle::build(args, flags).boxed_local().await?,

        Subcommand::Exec(flags) => {
            return exec::exec(&args.open_own(&flags.project).await?, flags).await;
        }
        Subcommand::Run(flags) => return run::run(args, flags).boxed_local().await,
        Subcommand::Cp(flags) => copy::run(&args.open_own(&flags.project).await?, flags).await?,

        Subcommand::Ls(flags) => inspect::list_projects(flags, args.namespace.as_ref()).await?,
        Subcommand::Ps(flags) => inspect::ps(&args.open(&flags.project).await?, flags).await?,
        Subcommand::Port(flags) => inspect::port(&args.open(&flags.project).await?, flags).await?,
        Subcommand::Logs(flags) => inspect::logs(&args.open(&flags.project).await?, flags).await?,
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
    /// `more_files` were named after the command.
    fn load_options(&self, more_files: &[PathBuf]) -> anyhow::Result<LoadOptions> {
        let variables = std::env::vars_os().filter_map(|(name, value)| {
            Some((name.into_string().ok()?, value.into_string().ok()?))
        });
        Ok(LoadOptions {
            working_dir: std::env::current_dir().context("cannot read the current directory")?,
            files: [&self.file, more_files].concat(),
            env_files: self.env_file.clone(),
            name: self.project_name.clone(),
            environment: variables.collect_map(),
        })
    }

    fn load(&self, more_files: &[PathBuf]) -> anyhow::Result<Project> {
        Project::load(&self.load_options(more_files)?).map_err(report)
    }

    fn namespace<'a>(&'a self, flags: &'a ProjectFlags) -> Option<&'a String> {
        flags.target.namespace.as_ref().or(self.namespace.as_ref())
    }

    /// Returns whether the flags alone select the project: its name, or a namespace where no file is.
    fn needs_no_file(&self, flags: &ProjectFlags) -> anyhow::Result<bool> {
        let options = self.load_options(&flags.file)?;
        let has_file = !options.files.is_empty() || Project::is_in_reach(&options);
        Ok(self.project_name.is_some() || (self.namespace(flags).is_some() && !has_file))
    }

    /// Without a `project`, it is the only one of the namespace.
    async fn connect(
        &self,
        flags: &ProjectFlags,
        project: Option<String>,
    ) -> anyhow::Result<Deployed> {
        let mut session = Session::open(&flags.target).await?;
        session.namespace = self.namespace(flags).or(project.as_ref()).cloned().unwrap_or_default();
        if let Some(project) = project {
            return Ok(Deployed::new(session, project));
        }

        let namespace = session.namespace.clone();
        let mut projects = find_projects(&session.client, &namespace).await?;
        ensure!(
            projects.len() <= 1,
            "namespace {namespace} has several projects. Name one with -p"
        );
        Ok(Deployed::new(session, projects.pop_first().map_or(namespace, |key| key.name)))
    }

    /// Connects to a running project.
    async fn open(&self, flags: &ProjectFlags) -> anyhow::Result<Deployed> {
        let name = if self.needs_no_file(flags)? {
            self.project_name.as_deref().map(Project::normalized_name)
        } else {
            Some(self.load(&flags.file)?.name)
        };
        self.connect(flags, name).await
    }

    /// Like `open`, and fails if the running project is another folder's.
    async fn open_own(&self, flags: &ProjectFlags) -> anyhow::Result<Deployed> {
        if self.needs_no_file(flags)? {
            return self.open(flags).await;
        }
        self.connect_to_own(flags, &self.load(&flags.file)?).await
    }

    async fn connect_to_own(
        &self,
        flags: &ProjectFlags,
        project: &Project,
    ) -> anyhow::Result<Deployed> {
        let deployed = self.connect(flags, Some(project.name.clone())).await?;
        if self.project_name.is_none() {
            identity::check_origin(project, &deployed.history().await?)?;
        }
        Ok(deployed)
    }

    /// Only the user may choose a namespace that is in use.
    async fn check_namespace(
        &self,
        flags: &ProjectFlags,
        deployed: &Deployed,
    ) -> anyhow::Result<()> {
        if self.project_name.is_none() && self.namespace(flags).is_none() {
            identity::check_namespace(deployed).await?;
        }
        Ok(())
    }

    /// Connects for a command that creates objects.
    async fn connect_for_changes(
        &self,
        flags: &ProjectFlags,
        project: &Project,
    ) -> anyhow::Result<Deployed> {
        let deployed = self.connect_to_own(flags, project).await?;
        self.check_namespace(flags, &deployed).await?;
        Ok(deployed)
    }
}

fn print_manifests(args: &Args, flags: &ConvertArgs) -> anyhow::Result<()> {
    let project = args.load(&flags.file)?;
    let options = Options {
        namespace: flags
            .namespace
            .as_ref()
            .or(args.namespace.as_ref())
            .unwrap_or(&project.name)
            .clone(),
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

    let encode = |object: &Manifest| apimachinery::codec::yaml::encode(&object.to_json().into());
    let documents = Vec::from_iter(application.objects().map(encode));
    daemon::print_stdout(&String::from_utf8_lossy(&documents.join(b"---\n".as_slice())));
    Ok(())
}
