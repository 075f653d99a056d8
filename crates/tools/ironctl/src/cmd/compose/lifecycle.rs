//! `ironclad compose down`, `stop`, `start`, `restart`, `pull` and `build`.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Context as _;
use client::client::DeleteOptions;
use client::{Key, Kind};
use collect_btree::CollectBTree as _;
use compose::{Manifest, NamedVolume, Options, Project, PullPolicy, VolumeOrigin, labels};
use daemon::outln;
use k8s_openapi::api::core::v1::Pod;
use kinds::compose_command::ServiceAction;
use kinds::{ComposeCommand, ComposeRelease};
use shell::command;

use super::deployed::Deployed;
use super::images::{self, BuildPolicy, ImageOptions};
use super::interruption::until_signal;
use super::lock::locked;
use super::state::ProjectState;
use super::{Args, ProjectFlags, ServiceArgs, report, requests};
use crate::cmd::image::engine::EngineFlag;

#[derive(Debug, clap::Args)]
#[command(mut_arg("file", |arg| arg.short('f')))]
pub(super) struct DownArgs {
    #[command(flatten)]
    project: ProjectFlags,
    /// Only these services
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    /// Also delete the volumes that the file names, and anonymous ones. Bind mounts are always kept
    #[arg(long, short)]
    volumes: bool,
    /// Also delete the services that the file does not name
    #[arg(long)]
    remove_orphans: bool,
    /// Also delete containers from Ironclad 0.2.0, with the data in their images' VOLUMEs
    #[arg(long)]
    force: bool,
}

#[derive(Debug, clap::Args)]
pub(super) struct BuildArgs {
    #[command(flatten)]
    selection: ServiceArgs,
    /// Set a build argument; repeatable
    #[arg(long, value_name = "NAME=VALUE")]
    build_arg: Vec<String>,
    /// Use no cached layers
    #[arg(long)]
    no_cache: bool,
    /// Pull newer base images
    #[arg(long)]
    pull: bool,
    #[command(flatten)]
    engine: EngineFlag,
}

/// Stops or starts services of the running release.
pub(super) async fn transition(
    deployed: &Deployed,
    services: &[String],
    action: ServiceAction,
) -> anyhow::Result<()> {
    let mut names = super::inspect::select(deployed, services).await?;
    super::legacy::check_stoppable(deployed, &names).await?;
    if action == ServiceAction::Stop {
        return requests::command(deployed, action, names).await;
    }

    let application = deployed.history().await?.deployed()?;
    names = match action {
        ServiceAction::Restart => application.with_restarted_dependants(names),
        _ => application.with_dependencies(names),
    };
    requests::command(deployed, action, names).await?;
    until_signal(super::addresses::wait(deployed)).await
}

/// Returns whether `down --volumes` deletes a claim. `services` are those that it removes.
fn is_deleted_volume(
    claim: &Manifest,
    named: &BTreeMap<String, NamedVolume>,
    services: &BTreeSet<String>,
) -> bool {
    match VolumeOrigin::of(claim) {
        Some(VolumeOrigin::Files) => false,
        Some(VolumeOrigin::Anonymous { service, .. }) => services.contains(&service),
        Some(VolumeOrigin::Named) | None => {
            let volume = named.get(claim.name());
            volume.is_some_and(|volume| !volume.is_external)
        }
    }
}

pub(super) async fn down(args: &Args, flags: &DownArgs) -> anyhow::Result<()> {
    // With only a name, the project is whatever has that name.
    let project =
        match args.needs_no_file(&flags.project)? && !flags.volumes && args.file.is_empty() {
            true => None,
            false => Some(args.load(&flags.project.file)?),
        };
    let deployed = match &project {
        Some(project) => args.connect_to_own(&flags.project, project).await?,
        None => args.open(&flags.project).await?,
    };

    if deployed.api.list().await?.is_empty() {
        eprintln!(
            "Namespace {} has nothing of the project {}.",
            deployed.namespace(),
            deployed.project
        );
        return Ok(());
    }
    locked(&deployed, remove(&deployed, project.as_ref(), flags)).await
}

async fn remove(
    deployed: &Deployed,
    project: Option<&Project>,
    flags: &DownArgs,
) -> anyhow::Result<()> {
    let mut objects = deployed.api.list().await?;
    let history = deployed.history().await?;
    let mut names = project.map(Project::service_names).unwrap_or_default();
    if !flags.services.is_empty() {
        names = super::inspect::select(deployed, &flags.services).await?;
    } else if project.is_none() || flags.remove_orphans {
        names.extend(objects.iter().filter_map(Manifest::service).map(str::to_owned));
    }

    if !flags.force && !flags.volumes {
        super::legacy::check_stoppable(deployed, &names).await?;
    }

    let is_named = |object: &Manifest, names: &BTreeSet<String>| {
        object.service().is_some_and(|name| names.contains(name)) && !object.is_claim()
    };
    let application = history.deployed().unwrap_or_default();
    for wave in releases::stop_waves(&application, &names) {
        deployed
            .delete_all(
                objects
                    .extract_if(.., |object| object.is_workload() && is_named(object, &wave))
                    .collect(),
            )
            .await?;
    }

    let remaining = Vec::from_iter(objects.iter().filter(|object| object.is_workload()).cloned());
    if remaining.is_empty() {
        let mut one_offs = deployed.api.scope();
        one_offs.labels += &format!(",{}", labels::ONE_OFF);
        deployed.client().delete_collection_raw(&Kind::of::<Pod>(), &one_offs).await?;
    } else if flags.services.is_empty() {
        let names = Vec::from_iter(remaining.iter().map(Manifest::name)).join(", ");
        eprintln!(
            "warning: the file does not name {names}. Pass --remove-orphans to delete that too"
        );
    }

    // The releases and their Secrets stay as long as the data that they could run on.
    let is_final = flags.volumes && remaining.is_empty();
    let is_removed = |object: &mut Manifest| match object.is_configuration() {
        true => is_final,
        false => !object.is_claim() && (remaining.is_empty() || is_named(object, &names)),
    };
    deployed.delete_all(objects.extract_if(.., is_removed).collect()).await?;

    objects.retain(Manifest::is_claim);
    if flags.volumes {
        let mut named = project.map(Project::volume_claims).unwrap_or_default();
        if !flags.services.is_empty() {
            let own = names
                .iter()
                .filter_map(|name| application.service(name))
                .flat_map(compose::Service::claims)
                .collect_set();
            named.retain(|claim, _| own.contains(claim));
        }

        let is_in_use = |claim: &Manifest| {
            let specs = remaining.iter().filter_map(Manifest::pod_spec);
            let volumes = specs.flat_map(|spec| spec.volumes.iter().flatten());
            let mut sources = volumes.filter_map(|volume| volume.persistent_volume_claim.as_ref());
            sources.any(|source| source.claim_name == claim.name())
        };
        let deleted = objects
            .extract_if(.., |claim| is_deleted_volume(claim, &named, &names) && !is_in_use(claim));
        deployed.delete_all(deleted.collect()).await?;
    }
    if is_final {
        let releases =
            history.0.into_iter().map(|own| (Kind::of::<ComposeRelease>(), own.metadata));
        let commands = deployed.api.commands().await?.into_iter();
        for (kind, metadata) in
            releases.chain(commands.map(|own| (Kind::of::<ComposeCommand>(), own.metadata)))
        {
            deployed
                .client()
                .delete_raw(&kind, &Key::from_meta(&metadata), DeleteOptions::default())
                .await?;
        }
    }

    let kept = Vec::from_iter(objects.iter().map(Manifest::name)).join(", ");
    match (kept.is_empty(), flags.volumes) {
        (true, _) if is_final => ProjectState::delete(deployed).await?,
        (true, _) => {}
        (false, false) => outln!("Kept the volumes {kept}."),
        (false, true) => outln!(
            "Kept the volumes {kept}, which are bind mounts, external, in use or not in the file. To delete one: {}",
            command!("kubectl delete pvc -n {} NAME", deployed.namespace())
        ),
    }
    Ok(())
}

/// Updates what the names of some images stand for. The next `up` deploys that.
async fn update_images(
    args: &Args,
    selection: &ServiceArgs,
    images: &ImageOptions,
) -> anyhow::Result<()> {
    let project = args.load(&selection.project.file)?;
    let deployed = args.connect_for_changes(&selection.project, &project).await?;
    let options = Options {
        namespace: deployed.namespace().to_owned(),
        profiles: args.profile.clone(),
        services: selection.services.clone(),
        observed: compose::Observed {
            placement: compose::Placement::ThisFolder,
            ..Default::default()
        },
        ..Options::default()
    };

    let named = selection.services.iter().map(|name| Project::workload_name(name)).collect_set();
    let mut application = compose::convert(&project, &options).map_err(report)?;
    application.services.retain(|service| {
        let source = &service.image;
        let is_affected = match images.build {
            BuildPolicy::Always => source.build.is_some(),
            _ => source.build.is_none() && source.pull_policy != PullPolicy::Never,
        };
        is_affected && (named.is_empty() || named.contains(&service.name))
    });

    deployed.ensure_namespace().await?;
    locked(&deployed, async {
        let mut state = ProjectState::load(&deployed).await?;
        let known = state.images.clone();
        for (service, image) in images::resolve(&deployed, &mut state, &application, images).await?
        {
            outln!("{service}: {}", image.reference);
        }
        state.images = known;
        state.save(&deployed).await.context("cannot record the images")
    })
    .await
}

pub(super) async fn pull(args: &Args, selection: &ServiceArgs) -> anyhow::Result<()> {
    let images = ImageOptions {
        build: BuildPolicy::Never,
        pull: Some(PullPolicy::Always),
        ..ImageOptions::default()
    };
    update_images(args, selection, &images).await
}

pub(super) async fn build(args: &Args, flags: &BuildArgs) -> anyhow::Result<()> {
    let mut build_flags =
        Vec::from_iter(flags.build_arg.iter().map(|argument| format!("--build-arg={argument}")));
    build_flags.extend(flags.no_cache.then(|| "--no-cache".to_owned()));
    build_flags.extend(flags.pull.then(|| "--pull".to_owned()));

    let images =
        ImageOptions { build_flags, engine: flags.engine.clone(), ..ImageOptions::default() };
    update_images(args, &flags.selection, &images).await
}

#[cfg(test)]
mod tests {
    use compose::ManifestKind;
    use serde_json::json;
    use well_known::annotations::COMPOSE_VOLUME;

    use super::*;

    #[test]
    fn down_deletes_only_the_volumes_that_the_file_names() {
        let volume = |is_external| NamedVolume { docker_name: String::new(), is_external };
        let named =
            [("data".to_owned(), volume(false)), ("shared".to_owned(), volume(true))].into();
        let anonymous = |service: &str| {
            Some(VolumeOrigin::Anonymous { service: service.into(), target: "/data".into() })
        };

        for (name, origin, expected) in [
            ("data", Some(VolumeOrigin::Named), true),
            ("data", None, true),
            ("shared", Some(VolumeOrigin::Named), false),
            ("of-another-file", Some(VolumeOrigin::Named), false),
            ("folder-of-0-2-0", None, false),
            ("shop.files", Some(VolumeOrigin::Files), false),
            ("own", anonymous("web"), true),
            ("of-an-orphan", anonymous("blog"), false),
        ] {
            let mut claim = ManifestKind::PersistentVolumeClaim.named(name);
            origin
                .iter()
                .for_each(|origin| claim.annotate(COMPOSE_VOLUME, json!(origin).to_string()));
            assert_eq!(
                is_deleted_volume(&claim, &named, &["web".to_owned()].into()),
                expected,
                "{name}"
            );
        }
    }
}
