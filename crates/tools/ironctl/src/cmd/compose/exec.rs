//! `ironclad compose exec`, and what `run` shares with it.

use std::io::IsTerminal as _;
use std::process::ExitCode;

use anyhow::{Context as _, ensure};
use compose::Project;
use releases::helper_pod::container_of;
use releases::pods::{containers, is_running, service_of};
use wire::apiserver::ContainerRef;
use wire::apiserver::exec_input::Start;

use super::ProjectFlags;
use super::deployed::Deployed;

/// The flags that `exec` and `run` share.
#[derive(Debug, clap::Args)]
pub(super) struct ProcessFlags {
    /// Set a variable; repeatable
    #[arg(long, short, value_name = "NAME[=VALUE]")]
    env: Vec<String>,
    /// Run as this user
    #[arg(long, short, value_name = "USER[:GROUP]")]
    user: Option<String>,
    /// Run in this directory
    #[arg(long, short, value_name = "DIR")]
    pub(super) workdir: Option<String>,
    /// Allocate no TTY, even in a terminal
    #[arg(long, short = 'T', alias = "no-TTY")]
    no_tty: bool,
    /// Accepted as in Docker Compose
    #[arg(long, short, hide = true)]
    interactive: bool,
    #[arg(long, short, hide = true)]
    tty: bool,
}

#[derive(Debug, clap::Args)]
pub(super) struct ExecArgs {
    #[command(flatten)]
    pub(super) project: ProjectFlags,
    #[command(flatten)]
    process: ProcessFlags,
    /// Which of several containers, from 1
    #[arg(long, default_value = "1", value_name = "NUMBER")]
    index: usize,
    /// The service, and the command with its arguments
    #[arg(value_names = ["SERVICE", "COMMAND"], num_args = 2.., required = true, trailing_var_arg = true)]
    words: Vec<String>,
}

/// Returns the running containers of a service, oldest first. There is at least one.
pub(super) async fn running_containers(
    deployed: &Deployed,
    service: &str,
) -> anyhow::Result<Vec<ContainerRef>> {
    let name = Project::workload_name(service);
    let mut pods = deployed.api.pods().await?;
    pods.retain(|pod| {
        service_of(pod) == name
            && pod.metadata.deletion_timestamp.is_none()
            && containers(pod).any(is_running)
    });
    ensure!(!pods.is_empty(), "the service {service} is not running. See 'ironclad compose ps'");

    // The pods of a StatefulSet keep their numbers.
    pods.sort_by_key(|pod| {
        let ordinal = pod
            .metadata
            .name
            .as_ref()
            .and_then(|own| own.strip_prefix(&format!("{name}-"))?.parse::<u32>().ok());
        (ordinal, pod.metadata.creation_timestamp.clone())
    });
    Ok(pods.iter().map(|pod| container_of(pod, &name)).collect())
}

/// Returns one of them, counted from 1.
pub(super) fn by_index(containers: &[ContainerRef], index: usize) -> anyhow::Result<ContainerRef> {
    let found = containers.get(index.wrapping_sub(1)).cloned();
    found.with_context(|| format!("--index must be from 1 to {}", containers.len()))
}

impl ProcessFlags {
    /// Runs a command in a container, and returns its exit code.
    pub(super) async fn stream(
        &self,
        deployed: &Deployed,
        container: ContainerRef,
        command: Vec<String>,
    ) -> anyhow::Result<ExitCode> {
        let tty = !self.no_tty && std::io::stdin().is_terminal() && std::io::stdout().is_terminal();
        let with_value = |variable: &String| {
            if variable.contains('=') {
                return Some(variable.clone());
            }
            Some(format!("{variable}={}", std::env::var(variable).ok()?))
        };
        let start = Start {
            namespace: container.namespace,
            pod: container.pod,
            container: container.container,
            command,
            stdin: true,
            stdout: true,
            stderr: !tty,
            tty,
            environment: self.env.iter().filter_map(with_value).collect(),
            working_dir: self.workdir.clone().unwrap_or_default(),
            user: self.user.clone().unwrap_or_default(),
            ..Start::default()
        };

        let code = crate::cmd::exec::stream(&deployed.session, start).await?;
        Ok(ExitCode::from(u8::try_from(code).unwrap_or(1)))
    }
}

/// Returns the words after the service.
pub(super) fn command_of(words: &[String]) -> &[String] {
    let separator = usize::from(words.get(1).is_some_and(|word| word == "--"));
    &words[1 + separator..]
}

pub(super) async fn exec(deployed: &Deployed, args: &ExecArgs) -> anyhow::Result<ExitCode> {
    let command = command_of(&args.words);
    ensure!(!command.is_empty(), "give a command after the service");
    let container = by_index(&running_containers(deployed, &args.words[0]).await?, args.index)?;
    args.process.stream(deployed, container, command.to_vec()).await
}
