//! `ironclad compose exec` and `ironclad compose run`.

use std::io::IsTerminal as _;
use std::process::ExitCode;

use anyhow::{Context as _, ensure};
use compose::{Application, Options, Project, RunOverrides, Service, VolumeOrigin, labels};
use serde_json::{Value, json};
use well_known::annotations::RESTART;
use wire::apiserver::ContainerRef;
use wire::apiserver::exec_input::Start;

use super::deployed::{Deployed, service_of};
use super::files::container_of;
use super::helper_pod::{HelperPod, MAX_LIFE_SECONDS, PAUSE_IMAGE};
use super::images::{BuildPolicy, ImageOptions};
use super::lock::{locked, until_signal};
use super::plan::{Plan, PlanRequest};
use super::releases::Releases;
use super::start::{containers, is_running};
use super::up::{Deployment, ReleaseFlags, find_docker};
use super::{Args, ProjectFlags, folder};

/// Where the pod of a `run` has the pause image.
const PAUSE_DIR: &str = "/.ironclad";

/// The flags that `exec` and `run` share.
#[derive(Debug, clap::Args)]
struct ProcessFlags {
    /// Set a variable; repeatable
    #[arg(long, short, value_name = "NAME[=VALUE]")]
    env: Vec<String>,
    /// Run as this user
    #[arg(long, short, value_name = "USER[:GROUP]")]
    user: Option<String>,
    /// Run in this directory
    #[arg(long, short, value_name = "DIR")]
    workdir: Option<String>,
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

#[derive(Debug, clap::Args)]
pub(super) struct RunArgs {
    #[command(flatten)]
    project: ProjectFlags,
    #[command(flatten)]
    process: ProcessFlags,
    /// Replace the entrypoint
    #[arg(long, value_name = "COMMAND")]
    entrypoint: Option<String>,
    /// Do not start the services that it depends on
    #[arg(long)]
    no_deps: bool,
    /// Build the images first
    #[arg(long)]
    build: bool,
    /// Accepted as in Docker Compose. The container is always removed
    #[arg(long, hide = true)]
    rm: bool,
    /// The service, and optionally a command with its arguments
    #[arg(value_name = "SERVICE [COMMAND]", required = true, trailing_var_arg = true)]
    words: Vec<String>,
}

/// Returns the running containers of a service, oldest first. There is at least one.
pub(super) async fn running_containers(
    deployed: &Deployed,
    service: &str,
) -> anyhow::Result<Vec<ContainerRef>> {
    let name = Project::workload_name(service);
    let mut pods = deployed.pods().await?;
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
    fn start(&self, container: ContainerRef, command: &[String]) -> Start {
        let tty = !self.no_tty && std::io::stdin().is_terminal() && std::io::stdout().is_terminal();
        Start {
            namespace: container.namespace,
            pod: container.pod,
            container: container.container,
            command: command.to_vec(),
            stdin: true,
            stdout: true,
            stderr: !tty,
            tty,
            ..Start::default()
        }
    }
}

async fn stream(deployed: &Deployed, start: Start) -> anyhow::Result<ExitCode> {
    let code = crate::cmd::exec::stream(&deployed.session, start).await?;
    Ok(ExitCode::from(u8::try_from(code).unwrap_or(1)))
}

/// Returns the words after the service.
fn command_of(words: &[String]) -> &[String] {
    let separator = usize::from(words.get(1).is_some_and(|word| word == "--"));
    &words[1 + separator..]
}

pub(super) async fn exec(deployed: &Deployed, args: &ExecArgs) -> anyhow::Result<ExitCode> {
    let command = command_of(&args.words);
    ensure!(!command.is_empty(), "give a command after the service");
    let container = by_index(&running_containers(deployed, &args.words[0]).await?, args.index)?;

    let process = &args.process;
    let with_value = |variable: &String| match variable.contains('=') {
        true => Some(variable.clone()),
        false => Some(format!("{variable}={}", std::env::var(variable).ok()?)),
    };
    let start = Start {
        environment: process.env.iter().filter_map(with_value).collect(),
        working_dir: process.workdir.clone().unwrap_or_default(),
        user: process.user.clone().unwrap_or_default(),
        ..process.start(container, command)
    };
    stream(deployed, start).await
}

/// Returns an idle pod of a service. Its command then runs as with `exec`, which loses none of its first
/// output, keeps standard output and error apart, and puts no dump of a database into the node's logs.
fn one_off_pod(service: &Service, application: &Application) -> Value {
    let mut pod = service.workload["spec"]["template"].clone();
    let remove = |object: &mut Value, fields: &[&str]| {
        object
            .as_object_mut()
            .into_iter()
            .for_each(|object| object.retain(|field, _| !fields.contains(&field.as_str())));
    };
    remove(&mut pod["metadata"]["labels"], &[labels::SERVICE]);
    remove(&mut pod["metadata"]["annotations"], &[RESTART.name]);
    pod["metadata"]["labels"][labels::ONE_OFF] = "true".into();
    pod["metadata"]["generateName"] = format!("{}-run-", service.name).into();

    // As with Docker, it gets anonymous volumes of its own.
    let is_anonymous = |name: &Value| {
        let claim = application.claims().find(|claim| claim["metadata"]["name"] == *name);
        matches!(claim.and_then(VolumeOrigin::of), Some(VolumeOrigin::Anonymous { service: owner, .. }) if owner == service.name)
    };
    let mut volumes = pod["spec"]["volumes"].as_array().cloned().unwrap_or_default();
    for volume in volumes
        .iter_mut()
        .filter(|volume| is_anonymous(&volume["persistentVolumeClaim"]["claimName"]))
    {
        *volume = json!({"name": volume["name"], "emptyDir": {}});
    }
    let templates =
        service.workload["spec"]["volumeClaimTemplates"].as_array().into_iter().flatten();
    volumes
        .extend(templates.map(|claim| json!({"name": claim["metadata"]["name"], "emptyDir": {}})));
    volumes.push(json!({"name": "ironclad-pause", "image": {"reference": PAUSE_IMAGE, "pullPolicy": "Never"}}));

    let spec = &mut pod["spec"];
    remove(&mut spec["affinity"], &["podAntiAffinity"]);
    spec["volumes"] = volumes.into();
    spec["restartPolicy"] = "Never".into();
    spec["activeDeadlineSeconds"] = MAX_LIFE_SECONDS.into();

    let container = &mut spec["containers"][0];
    remove(container, &["args", "lifecycle", "ports", "readinessProbe", "startupProbe"]);
    let mut mounts = container["volumeMounts"].as_array().cloned().unwrap_or_default();
    mounts.push(json!({"name": "ironclad-pause", "mountPath": PAUSE_DIR}));
    container["volumeMounts"] = mounts.into();
    container["command"] = json!([format!("{PAUSE_DIR}/pause")]);
    pod
}

pub(super) async fn run(args: &Args, flags: &RunArgs) -> anyhow::Result<ExitCode> {
    let compose_name = &flags.words[0];
    let name = Project::workload_name(compose_name);
    let mut project = args.load(&flags.project.file)?;
    let overrides = RunOverrides {
        command: command_of(&flags.words).to_vec(),
        entrypoint: flags.entrypoint.clone(),
        user: flags.process.user.clone(),
        working_dir: flags.process.workdir.clone(),
        environment: flags.process.env.clone(),
    };
    project.override_service(compose_name, &overrides);

    let mut deployed = args.connect_for_changes(&flags.project, &project).await?;
    deployed.keeps_stdout_free = true;
    let deployed = &deployed;
    let build = if flags.build { BuildPolicy::Always } else { BuildPolicy::Missing };
    let request = PlanRequest {
        options: Options {
            profiles: args.profile.clone(),
            services: vec![compose_name.clone()],
            ..Options::default()
        },
        images: ImageOptions { build, ..ImageOptions::default() },
        skips_dependencies: flags.no_deps,
        own_node: folder::own_node(deployed).await?,
        ..PlanRequest::default()
    };
    find_docker(deployed, &project, request.own_node.is_some(), false).await?;
    deployed.ensure_namespace().await?;

    let application = locked(deployed, async {
        let mut releases = Releases::load(deployed).await?;
        let mut plan = Plan::make(deployed, &project, &releases, &request).await?;
        let deployment = Deployment {
            deployed,
            project: &project,
            flags: &ReleaseFlags::default(),
            adoption: None,
            named: &[],
            one_off: Some(&name),
        };
        deployment.run(&mut plan, &mut releases).await?;
        Ok(plan.application)
    })
    .await?;

    let service = application.service(&name).context("the service is not enabled")?;
    ensure!(
        !service.command.is_empty(),
        "neither {compose_name} nor its image has a command. Give one"
    );
    let is_needed = |manifest: &&Value| {
        manifest["kind"] == "Secret"
            || manifest["spec"]["podSelector"]["matchLabels"][labels::COMPONENT].is_string()
    };
    for manifest in service.objects.iter().filter(is_needed) {
        deployed.apply(manifest).await?;
    }

    let mut pod = HelperPod::from_manifest(deployed, one_off_pod(service, &application)).await?;
    let result = until_signal(async {
        pod.wait(deployed.timeout, is_running)
            .await
            .with_context(|| format!("cannot start {compose_name}"))?;
        stream(deployed, flags.process.start(pod.container(&name), &service.command)).await
    })
    .await;
    pod.delete().await?;
    result
}
