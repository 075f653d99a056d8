//! `ironclad compose`: runs a Compose project or a Swarm stack. The `compose` crate converts it.

mod addresses;
mod deployed;
mod inspect;
mod start;
mod up;

use std::path::PathBuf;

use anyhow::Context as _;
use compose::{Application, Host, LoadOptions, Options, Project, Rejected};
use daemon::{block_on, outln};

use crate::context::{ClusterFlags, Session};
use crate::printers::escape_terminal;
use deployed::Deployed;

/// Arguments of `compose`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  ironclad compose up --host web=shop.example.com
  ironclad compose -f stack.yaml -p shop up
  ironclad compose logs -f web
  ironclad compose convert > shop.yaml

For the rest, use the project's namespace:
  ironclad exec -n shop -it deploy/web -- sh
  ironclad rollout restart -n shop deploy/web")]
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
    Down(DownArgs),
    /// List the pods and addresses of the services
    Ps(inspect::PsArgs),
    /// Print the logs of the services
    Logs(inspect::LogsArgs),
    /// Print the Kubernetes manifests that 'up' applies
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
struct DownArgs {
    #[command(flatten)]
    project: ProjectFlags,
    /// Also delete the project's volumes with their data, except for external ones
    #[arg(long, short)]
    volumes: bool,
    /// Accepted as in Docker Compose. All services are deleted anyway
    #[arg(long, hide = true)]
    remove_orphans: bool,
}

#[derive(Debug, clap::Args)]
struct ConvertArgs {
    /// The namespace in the names of built images [default: the project's name]
    #[arg(long, short)]
    namespace: Option<String>,
    /// Serve a service over HTTPS under this name; repeatable
    #[arg(long, value_name = "SERVICE=HOST[:PORT]")]
    host: Vec<Host>,
    /// The same as before the command
    #[arg(long, short, value_name = "FILE", hide = true)]
    file: Vec<PathBuf>,
}

/// Runs the command.
pub(crate) fn main(args: &Args) -> anyhow::Result<()> {
    match &args.command {
        ComposeCommand::Convert(flags) => print_manifests(args, flags),
        ComposeCommand::Up(flags) => block_on(up::run(args, flags)),
        ComposeCommand::Down(flags) => block_on(down(args, flags)),
        ComposeCommand::Ps(flags) => {
            block_on(async { inspect::ps(&args.open(&flags.project).await?, flags).await })
        }
        ComposeCommand::Logs(flags) => {
            block_on(async { inspect::logs(&args.open(&flags.project).await?, flags).await })
        }
    }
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
            environment: variables.collect(),
        };
        Project::load(&options).map_err(report)
    }

    /// Connects to a running project. With `--project-name`, that needs no files.
    async fn open(&self, flags: &ProjectFlags) -> anyhow::Result<Deployed> {
        let name = match &self.project_name {
            Some(name) => Project::workload_name(name),
            None => self.load(&flags.file)?.name,
        };
        flags.connect(name).await
    }
}

impl ProjectFlags {
    async fn connect(&self, project: String) -> anyhow::Result<Deployed> {
        let mut session = Session::open(&self.target).await?;
        session.namespace = self.target.namespace.clone().unwrap_or(project.clone());
        session.client = session.client.with_field_manager(compose::labels::MANAGER);
        Ok(Deployed { session, project })
    }
}

/// Converts a project, and prints its problems.
fn convert(project: &Project, options: &Options) -> anyhow::Result<Application> {
    let application = compose::convert(project, options).map_err(report)?;
    print_problems(&application.warnings);
    Ok(application)
}

fn print_manifests(args: &Args, flags: &ConvertArgs) -> anyhow::Result<()> {
    let project = args.load(&flags.file)?;
    let options = Options {
        namespace: flags.namespace.clone().unwrap_or(project.name.clone()),
        profiles: args.profile.clone(),
        hosts: flags.host.clone(),
        ..Options::default()
    };

    let encode =
        |object: &serde_json::Value| apimachinery::codec::yaml::encode(&object.clone().into());
    let documents = Vec::from_iter(convert(&project, &options)?.objects().map(encode));
    daemon::print_stdout(&String::from_utf8_lossy(&documents.join(b"---\n".as_slice())));
    Ok(())
}

async fn down(args: &Args, flags: &DownArgs) -> anyhow::Result<()> {
    // A volume may have become `external` after `up` created it, which only the file says.
    let external = match flags.volumes {
        true => args.load(&flags.project.file)?.external_claims(),
        false => Vec::new(),
    };
    let deployed = args.open(&flags.project).await?;
    let mut objects = deployed.list().await?;
    objects
        .retain(|object| !object.is_claim() || external.iter().all(|name| name != object.name()));

    if objects.is_empty() {
        eprintln!(
            "Namespace {} has nothing of the project {}.",
            deployed.session.namespace, deployed.project
        );
    }

    let (claims, others): (Vec<_>, Vec<_>) =
        objects.into_iter().partition(deployed::LiveObject::is_claim);
    deployed.delete_all(others).await?;

    if flags.volumes {
        return deployed.delete_all(claims).await;
    }
    if !claims.is_empty() {
        let names = Vec::from_iter(claims.iter().map(deployed::LiveObject::name)).join(", ");
        outln!("Kept the volumes {names}. To delete their data, pass --volumes.");
    }
    Ok(())
}
