//! `ironclad compose run`: a command in a new container of a service, as the running release has it.
//!
//! The container idles, and the command runs as with `exec`. That loses none of its first output, keeps
//! standard output and error apart, and puts no dump of a database into the node's logs.

use std::collections::BTreeSet;
use std::process::ExitCode;

use anyhow::{Context as _, ensure};
use compose::{
    Application, ImageConfig, Manifest, ManifestKind, Options, Project, Service, VolumeOrigin,
    labels,
};
use k8s_openapi::api::core::v1::{ImageVolumeSource, Pod, Secret, Volume, VolumeMount};
use kinds::compose_command::ServiceAction;
use releases::helper_pod::{HelperPod, MAX_LIFE_SECONDS, PAUSE_IMAGE};
use releases::pods::{containers, is_running, service_of};
use well_known::annotations::{RESTART, SECRET_ARGUMENT_PREFIX};

use super::deployed::Deployed;
use super::deployment::{Deployment, ReleaseFlags};
use super::exec::{ProcessFlags, command_of};
use super::images::{BuildPolicy, ImageOptions};
use super::interruption::until_signal;
use super::lock::ProjectLock;
use super::plan::{Plan, PlanRequest};
use super::up::check_docker;
use super::{Args, ProjectFlags, folder, requests};

/// The volumes with the pause image and with the service's own, and where the container has them.
const PAUSE_VOLUME: &str = "ironclad-pause";
const PAUSE_DIR: &str = "/.ironclad";
const IMAGE_VOLUME: &str = "ironclad-image";
const IMAGE_DIR: &str = "/.ironclad-image";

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
    /// Build the image first, and use that and the file in place of the running release
    #[arg(long)]
    build: bool,
    /// Accepted as in Docker Compose. The container is always removed
    #[arg(long, hide = true)]
    rm: bool,
    /// The service, and optionally a command with its arguments
    #[arg(value_name = "SERVICE [COMMAND]", required = true, trailing_var_arg = true)]
    words: Vec<String>,
}

/// Returns an idle pod of a service.
fn one_off_pod(
    service: &Service,
    application: &Application,
    working_dir: Option<String>,
) -> Option<Pod> {
    let template = service.workload.template()?.clone();
    let mut metadata = template.metadata?;
    metadata.generate_name = Some(format!("{}-run-", service.name));
    metadata.annotations.get_or_insert_default().remove(RESTART.name);
    let own_labels = metadata.labels.get_or_insert_default();
    own_labels.remove(labels::SERVICE);
    own_labels.insert(labels::ONE_OFF.to_owned(), "true".to_owned());

    let mut spec = template.spec?;
    spec.affinity.iter_mut().for_each(|affinity| affinity.pod_anti_affinity = None);
    spec.restart_policy = Some("Never".to_owned());
    spec.active_deadline_seconds = Some(MAX_LIFE_SECONDS.into());

    // As with Docker, it gets anonymous volumes of its own.
    let is_anonymous = |volume: &&mut Volume| {
        let name = volume.persistent_volume_claim.as_ref().map(|source| source.claim_name.as_str());
        let origin = application
            .claims()
            .find(|claim| Some(claim.name()) == name)
            .and_then(VolumeOrigin::of);
        matches!(origin, Some(VolumeOrigin::Anonymous { service: owner, .. }) if owner == service.name)
    };
    let empty =
        |name: String| Volume { name, empty_dir: Some(Default::default()), ..Volume::default() };
    let volumes = spec.volumes.get_or_insert_default();
    volumes.iter_mut().filter(is_anonymous).for_each(|volume| *volume = empty(volume.name.clone()));
    let templates = service.workload.claim_templates().iter();
    volumes.extend(templates.filter_map(|claim| claim.metadata.name.clone()).map(empty));

    let container = spec.containers.first_mut()?;
    for (name, image, policy, path) in [
        (PAUSE_VOLUME, PAUSE_IMAGE, "Never", PAUSE_DIR),
        (IMAGE_VOLUME, container.image.as_deref()?, "IfNotPresent", IMAGE_DIR),
    ] {
        let source = ImageVolumeSource {
            reference: Some(image.to_owned()),
            pull_policy: Some(policy.to_owned()),
        };
        volumes.push(Volume { name: name.to_owned(), image: Some(source), ..Volume::default() });
        let mount = VolumeMount {
            name: name.to_owned(),
            mount_path: path.to_owned(),
            ..VolumeMount::default()
        };
        container.volume_mounts.get_or_insert_default().push(mount);
    }

    container.command = Some(vec![format!("{PAUSE_DIR}/pause")]);
    container.working_dir = working_dir.or(container.working_dir.take());
    container.args = None;
    container.lifecycle = None;
    container.ports = None;
    container.liveness_probe = None;
    container.readiness_probe = None;
    container.startup_probe = None;
    Some(Pod { metadata, spec: Some(spec), status: None })
}

/// Returns the entrypoint and the command that a service runs, with the words that its `secret` hides.
fn own_command(service: &Service, image: ImageConfig, secret: &Secret) -> [Vec<String>; 2] {
    let expand = |word: &String| {
        let name = word.strip_prefix("$(").and_then(|rest| rest.strip_suffix(')'));
        let hidden = name.filter(|name| name.starts_with(SECRET_ARGUMENT_PREFIX));
        match hidden.and_then(|name| secret.data.as_ref()?.get(name)) {
            Some(value) => String::from_utf8_lossy(&value.0).into_owned(),
            None => word.replace("$$", "$"),
        }
    };
    let container = service.workload.container().cloned().unwrap_or_default();
    let [command, args] =
        [container.command, container.args].map(|words| Some(words?.iter().map(expand).collect()));

    // An entrypoint in the file also replaces the image's command.
    let parts = match command {
        command if service.clears_entrypoint => [None, command],
        Some(entrypoint) => [Some(entrypoint), args],
        None => [image.entrypoint, args.or(image.cmd)],
    };
    parts.map(Option::unwrap_or_default)
}

impl RunArgs {
    /// Returns the whole command line, with what the flags replace.
    fn command_line(&self, [entrypoint, command]: [Vec<String>; 2]) -> anyhow::Result<Vec<String>> {
        let given = command_of(&self.words).to_vec();
        let line = match &self.entrypoint {
            Some(line) => {
                [shlex::split(line).context("--entrypoint lacks a closing quote")?, given]
            }
            None if given.is_empty() => [entrypoint, command],
            None => [entrypoint, given],
        };
        ensure!(
            line.iter().any(|part| !part.is_empty()),
            "neither {} nor its image has a command. Give one",
            self.words[0]
        );
        Ok(line.concat())
    }
}

/// Converts a service that the running release lacks, or that is built anew, and deploys those of its
/// dependencies that the release lacks too.
async fn prepare(
    args: &Args,
    flags: &RunArgs,
    deployed: &Deployed,
    project: &Project,
) -> anyhow::Result<Application> {
    let build = if flags.build { BuildPolicy::Always } else { BuildPolicy::Missing };
    let request = PlanRequest {
        options: Options {
            profiles: args.profile.clone(),
            services: vec![flags.words[0].clone()],
            ..Options::default()
        },
        images: ImageOptions { build, ..ImageOptions::default() },
        skips_dependencies: flags.no_deps,
        own_node: folder::own_node(deployed).await?,
        keeps_running_images: !flags.build,
        ..PlanRequest::default()
    };
    if request.own_node.is_some() {
        check_docker(deployed, project, false).await?;
    }
    deployed.ensure_namespace().await?;

    let name = Project::workload_name(&flags.words[0]);
    let release_flags = ReleaseFlags::default();
    let deployment = Deployment {
        deployed,
        project,
        flags: &release_flags,
        adoption: None,
        named: &[],
        one_off: Some(&name),
    };
    let lock = ProjectLock::acquire(deployed).await?;
    let submit = async {
        let history = deployed.history().await?;
        let mut plan = Plan::make(deployed, project, &history, &request).await?;
        let release = deployment.submit(&mut plan, history, lock.holder()).await?;
        Ok((plan.application, release))
    };
    let submitted = lock.run(Box::pin(submit)).await;
    lock.release().await;

    let (application, release) = submitted?;
    if let Some(release) = release {
        release.follow().await?;

        // That release has only the dependencies, and so deletes the Secrets of the service itself.
        for secret in application.objects().filter(|object| object.is_configuration()) {
            deployed.apply(secret).await?;
        }
    }
    Ok(application)
}

/// Starts the services of the running release that `service` depends on. No migration runs again.
async fn start_dependencies(
    deployed: &Deployed,
    application: &Application,
    service: &Service,
) -> anyhow::Result<()> {
    let pods = deployed.api.pods().await?;
    let live = deployed.api.list_public().await?;
    let needs_start = |other: &Service| {
        let runs =
            pods.iter().any(|pod| service_of(pod) == other.name && containers(pod).any(is_running));
        let has_finished = live.iter().any(|own| own.name() == other.name && own.has_finished());
        other.name != service.name
            && !other.is_job()
            && !runs
            && !has_finished
            && !other.workload.is_stopped()
    };

    let mut names: BTreeSet<_> = application.with_dependencies([service.name.clone()].into());
    names.retain(|name| application.service(name).is_some_and(needs_start));
    if names.is_empty() {
        return Ok(());
    }
    requests::command(deployed, ServiceAction::Start, names).await
}

/// Creates the NetworkPolicies of a service's pod that `down` has deleted, or that it never had.
async fn ensure_policies(
    deployed: &Deployed,
    application: &Application,
    service: &Service,
) -> anyhow::Result<()> {
    let selects_one_offs = |object: &&Manifest| {
        let Manifest::NetworkPolicy(policy) = object else { return false };
        let selected =
            policy.spec.as_ref().and_then(|spec| spec.pod_selector.as_ref()?.match_labels.as_ref());
        selected.is_some_and(|selected| !selected.contains_key(labels::SERVICE))
    };
    for policy in application.shared.iter().chain(&service.objects).filter(selects_one_offs) {
        if deployed.api.get(policy).await?.is_none() {
            deployed.apply(policy).await?;
        }
    }
    Ok(())
}

/// Reads the Secret with a service's variables.
async fn variables(deployed: &Deployed, service: &Service) -> anyhow::Result<Secret> {
    let prefix = format!("{}-env", service.name);
    let is_own = |object: &&Manifest| {
        object.kind() == ManifestKind::Secret && object.name().starts_with(&prefix)
    };
    match service.objects.iter().find(is_own) {
        Some(secret) => Ok(deployed.client().get(deployed.namespace(), secret.name()).await?),
        None => Ok(Secret::default()),
    }
}

pub(super) async fn run(args: &Args, flags: &RunArgs) -> anyhow::Result<ExitCode> {
    let compose_name = &flags.words[0];
    let name = Project::workload_name(compose_name);
    let mut deployed = args.open_own(&flags.project).await?;
    deployed.keeps_stdout_free = true;
    let deployed = &deployed;

    until_signal(requests::wait_until_idle(deployed)).await?;
    let mut application = deployed.history().await?.deployed()?;
    if flags.build || application.service(&name).is_none() {
        let project = args.load(&flags.project.file)?;
        args.check_namespace(&flags.project, deployed).await?;
        application = Box::pin(prepare(args, flags, deployed, &project)).await?;
    }

    let service = application.service(&name).context("the service is not enabled")?;
    if !flags.no_deps {
        start_dependencies(deployed, &application, service).await?;
    }
    ensure_policies(deployed, &application, service).await?;
    let secret = variables(deployed, service).await?;

    let pod = one_off_pod(service, &application, flags.process.workdir.clone())
        .context("the service has no container")?;
    let mut pod = HelperPod::from_pod(&deployed.api, pod).await?;
    let result = until_signal(async {
        deployed
            .wait_until_running(&mut pod)
            .await
            .with_context(|| format!("cannot start {compose_name}"))?;
        let image =
            releases::images::read(&deployed.api, pod.container(&name), IMAGE_VOLUME).await?;
        let command = flags.command_line(own_command(service, image.config, &secret))?;
        flags.process.stream(deployed, pod.container(&name), command).await
    })
    .await;
    pod.delete().await?;
    result
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn command_comes_from_the_release_its_secret_and_its_image() {
        let secret =
            client::json::from_value(json!({"data": {"IRONCLAD_ARG_0": "aHVudGVyMg=="}})).unwrap();

        for (container, clears_entrypoint, expected) in [
            (json!({}), false, ["init", "serve"]),
            (
                json!({"args": ["$(IRONCLAD_ARG_0)", "$$(date)"]}),
                false,
                ["init", "hunter2 $(date)"],
            ),
            (json!({"command": ["own"]}), false, ["own", ""]),
            (json!({"command": ["own"]}), true, ["", "own"]),
        ] {
            let template = json!({"spec": {"containers": [container]}});
            let workload =
                Manifest::from_json(&json!({"kind": "Job", "spec": {"template": template}}))
                    .unwrap();
            let service = Service { workload, clears_entrypoint, ..Service::default() };
            let image =
                serde_json::from_value(json!({"Entrypoint": ["init"], "Cmd": ["serve"]})).unwrap();

            assert_eq!(
                own_command(&service, image, &secret).map(|words| words.join(" ")),
                expected
            );
        }
    }
}
