//! `ironclad compose up`. Each step compares the project with the cluster, so it can be repeated.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context as _, bail};
use client::client::Scope;
use compose::{Application, Host, Options, Project, Service};
use daemon::outln;
use k8s_openapi::api::core::v1::{Namespace, Node};
use oci::registry::{PushedImage, Repository, Version};
use serde_json::Value;
use well_known::annotations::COMPOSE_HOSTS;

use super::deployed::{Deployed, LiveObject, id, writable_mounts};
use super::{Args, ProjectFlags, addresses, convert, start};
use crate::cmd::image::engine::EngineFlag;
use crate::cmd::image::push::push_image;
use crate::cmd::image::registry::RepositoryClient;
use crate::context::{Session, kind_of};

#[derive(Debug, clap::Args)]
#[command(mut_arg("file", |arg| arg.short('f')))]
pub(super) struct UpArgs {
    #[command(flatten)]
    project: ProjectFlags,
    /// Only these services, and those that they depend on
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    /// Serve a service over HTTPS under this name; repeatable. It is remembered until 'SERVICE='
    #[arg(long, value_name = "SERVICE=HOST[:PORT]")]
    host: Vec<Host>,
    /// Delete the services that the file no longer has. Their volumes are kept
    #[arg(long)]
    remove_orphans: bool,
    /// Maximum time to wait for each service
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = crate::parse_duration)]
    timeout: Duration,
    #[command(flatten)]
    engine: EngineFlag,
    #[command(flatten)]
    _docker_flags: DockerFlags,
}

/// Flags of Docker Compose for what this command always does.
#[derive(Debug, clap::Args)]
struct DockerFlags {
    #[arg(long, short, hide = true)]
    detach: bool,
    #[arg(long, hide = true)]
    build: bool,
    #[arg(long, hide = true)]
    wait: bool,
}

pub(super) async fn run(args: &Args, flags: &UpArgs) -> anyhow::Result<()> {
    let project = args.load(&flags.project.file)?;
    let deployed = flags.project.connect(project.name.clone()).await?;
    let mut existing = deployed.list().await?;
    let mut application = plan(&project, args, flags, &deployed.session.namespace, &existing)?;

    // Whatever can be rejected is, before anything changes.
    ensure_namespace(&deployed.session).await?;
    for manifest in application.objects() {
        deployed.check(manifest).await?;
    }
    check_external_objects(&deployed, &application).await?;
    pin_pushed_images(&deployed.session, &mut application).await?;
    build_images(&deployed.session, &mut application, &flags.engine).await?;

    let known = project.service_names();
    let is_orphan = |object: &LiveObject| {
        object.service().is_some_and(|service| !known.iter().any(|name| name == service))
    };
    if flags.remove_orphans {
        deployed
            .delete_all(
                existing.extract_if(.., |object| is_orphan(object) && !object.is_claim()).collect(),
            )
            .await?;
    }
    for workload in existing.iter().filter(|object| object.is_workload()) {
        check_volumes(workload, is_orphan(workload), &application)?;
        if is_orphan(workload) {
            eprintln!(
                "warning: {} is no longer in the file. Pass --remove-orphans to delete it",
                workload.name()
            );
        }
    }

    start::start_all(&deployed, &application, &existing, flags.timeout).await?;
    let mut unused = unused_objects(existing, &application);
    deployed.keep_for_rollbacks(&mut unused).await?;
    deployed.delete_all(unused).await?;

    addresses::wait(&deployed, flags.timeout).await?;
    outln!("{} is up in namespace {}.", project.name, deployed.session.namespace);
    addresses::print(&deployed.list().await?);
    Ok(())
}

/// Converts the selected services, with the host names of this run and of earlier ones.
fn plan(
    project: &Project,
    args: &Args,
    flags: &UpArgs,
    namespace: &str,
    existing: &[LiveObject],
) -> anyhow::Result<Application> {
    let mut options = Options {
        namespace: namespace.to_owned(),
        profiles: args.profile.clone(),
        services: flags.services.clone(),
        hosts: Vec::new(),
        claims: existing
            .iter()
            .filter(|object| object.is_claim())
            .map(|claim| claim.name().to_owned())
            .collect(),
    };
    let enabled = compose::enabled_services(project, &options);

    let remembered = existing
        .iter()
        .filter_map(|object| object.json["metadata"]["annotations"][COMPOSE_HOSTS].as_str());
    let remembered =
        remembered.flat_map(str::split_whitespace).filter_map(|text| text.parse::<Host>().ok());
    let is_current = |host: &Host| {
        enabled.contains(host.service.as_str())
            && flags.host.iter().all(|flag| flag.service != host.service)
    };
    options.hosts = remembered.filter(is_current).chain(flags.host.clone()).collect();

    let mut application = convert(project, &options)?;
    for service in &mut application.services {
        let hosts = options
            .hosts
            .iter()
            .filter(|host| Project::workload_name(&host.service) == service.name);
        let hosts = Vec::from_iter(hosts.map(Host::to_string)).join(" ");

        if let Some(ingress) = service
            .objects
            .iter_mut()
            .find(|manifest| manifest["kind"] == "Ingress" && !hosts.is_empty())
        {
            ingress["metadata"]["annotations"][COMPOSE_HOSTS] = hosts.into();
        }
    }

    // Each service follows its dependencies, so one pass from the end finds them all.
    let mut selected =
        BTreeSet::from_iter(flags.services.iter().map(|name| Project::workload_name(name)));
    for service in application.services.iter().rev() {
        if selected.contains(&service.name) {
            selected
                .extend(service.dependencies.iter().map(|dependency| dependency.service.clone()));
        }
    }
    application.services.retain(|service| selected.is_empty() || selected.contains(&service.name));
    Ok(application)
}

async fn ensure_namespace(session: &Session) -> anyhow::Result<()> {
    // A user who may not read a namespace may still deploy to it.
    let name = &session.namespace;
    if !session.client.get::<Namespace>("", name).await.is_err_and(|error| error.is_not_found()) {
        return Ok(());
    }

    let mut namespace = Namespace::default();
    namespace.metadata.name = Some(name.clone());
    match session.client.create(&namespace).await {
        Err(error) if !error.is_already_exists() => return Err(error.into()),
        _ => outln!("namespace/{name} created"),
    }
    Ok(())
}

/// Returns the platform to build for, if no node has this host's architecture.
async fn foreign_platform(session: &Session) -> Option<String> {
    let (nodes, _) = session.client.list::<Node>(&Scope::default()).await.ok()?;
    let architectures = BTreeSet::from_iter(
        nodes.into_iter().filter_map(|node| Some(node.status?.node_info?.architecture)),
    );

    let first = architectures
        .first()
        .filter(|_| !architectures.contains(oci::manifest::host_architecture()));
    first.map(|architecture| format!("linux/{architecture}"))
}

fn image_of(service: &mut Service) -> &mut Value {
    &mut service.workload["spec"]["template"]["spec"]["containers"][0]["image"]
}

/// Names each image that was pushed earlier by its digest, so that a tag that has moved is deployed.
async fn pin_pushed_images(session: &Session, application: &mut Application) -> anyhow::Result<()> {
    for service in application.services.iter_mut().filter(|service| service.build.is_none()) {
        let Some(image) = image_of(service).as_str().and_then(PushedImage::parse) else { continue };

        match RepositoryClient::new(session.channel(), image.repository.clone())
            .resolve(&image.version)
            .await
        {
            Ok(Some(pinned)) => *image_of(service) = pinned.to_string().into(),
            Ok(None) => bail!("{image} does not exist. Push it with 'ironclad image push'"),
            // The pods may have the permission that the user lacks.
            Err(error) => eprintln!("warning: cannot tell whether {image} has changed: {error:#}"),
        }
    }
    Ok(())
}

/// Builds and pushes each image once, and names it by its digest in the workloads.
async fn build_images(
    session: &Session,
    application: &mut Application,
    engine: &EngineFlag,
) -> anyhow::Result<()> {
    if application.services.iter().all(|service| service.build.is_none()) {
        return Ok(());
    }
    let engine = engine.select()?;
    let platform = foreign_platform(session).await;
    let mut built = BTreeMap::new();

    for service in &mut application.services {
        let Some(build) = service.build.clone() else { continue };
        let repository =
            Repository { namespace: session.namespace.clone(), name: build.repository.clone() };
        let client = RepositoryClient::new(session.channel(), repository.clone());
        let image = PushedImage { repository, version: Version::Tag("latest".to_owned()) };

        let inputs = (build.arguments.clone(), build.dockerfile.clone());
        if let Some(pushed) = built.get(&inputs) {
            *image_of(service) = client.copy(pushed, &image.version).await?.to_string().into();
            continue;
        }

        outln!("Building {}", build.repository);
        let name = image.to_string();
        let id = engine.build(&build, &name, platform.as_deref());
        let found = match id.with_context(|| format!("cannot build {}", service.name))? {
            Some(id) => client.find(&image.version, &id).await?,
            None => None,
        };
        let pushed = match found {
            Some(pushed) => pushed,
            None => push_image(session, engine, &name, &image).await?,
        };

        outln!("Pushed {}: {pushed}", build.repository);
        *image_of(service) = pushed.image.to_string().into();
        built.insert(inputs, pushed);
    }
    Ok(())
}

/// Fails if a volume, secret or config that the file calls `external` does not exist.
async fn check_external_objects(
    deployed: &Deployed,
    application: &Application,
) -> anyhow::Result<()> {
    const REFERENCES: [(&str, &str); 3] = [
        ("PersistentVolumeClaim", "/persistentVolumeClaim/claimName"),
        ("Secret", "/secret/secretName"),
        ("ConfigMap", "/configMap/name"),
    ];
    let session = &deployed.session;
    let volumes = application
        .services
        .iter()
        .filter_map(|service| service.workload["spec"]["template"]["spec"]["volumes"].as_array());

    for volume in volumes.flatten() {
        let Some((kind, name)) = REFERENCES
            .iter()
            .find_map(|(kind, path)| Some((kind, volume.pointer(path)?.as_str()?)))
        else {
            continue;
        };
        if application
            .objects()
            .any(|manifest| manifest["kind"] == *kind && manifest["metadata"]["name"] == name)
        {
            continue;
        }

        let resource = kind_of(&session.resolve_resource(kind).await?);
        let found = session.client.get_raw(&resource, &session.namespace, name).await;
        if found.is_err_and(|error| error.is_not_found()) {
            bail!(
                "the external {kind} {name} does not exist in namespace {}. Create it first",
                session.namespace
            );
        }
    }
    Ok(())
}

/// Fails if a workload that this run leaves alone writes to a volume as a database of this run would,
/// or if it is an orphan that writes to any of this run's volumes.
fn check_volumes(
    workload: &LiveObject,
    is_orphan: bool,
    application: &Application,
) -> anyhow::Result<()> {
    let name = workload.name();
    if workload.json["kind"] == "Job"
        || application.services.iter().any(|service| service.name == name)
    {
        return Ok(());
    }

    let held = writable_mounts(&workload.json["spec"]["template"]["spec"]);
    for service in &application.services {
        for (volume, path) in writable_mounts(&service.workload["spec"]["template"]["spec"]) {
            match held.get(volume) {
                Some(_) if is_orphan => bail!(
                    "{name} is no longer in the file, but still uses the volume {volume}. \
                     Pass --remove-orphans to delete that service first"
                ),
                Some(other) if service.is_database && *other == path => bail!(
                    "{} needs the volume {volume}, which {name} still uses. Run 'ironclad \
                     compose down' first",
                    service.name
                ),
                _ => {}
            }
        }
    }
    Ok(())
}

/// Returns what the applied services no longer have. Claims are never among it.
fn unused_objects(mut existing: Vec<LiveObject>, application: &Application) -> Vec<LiveObject> {
    let is_applied = |name: &str| application.services.iter().any(|service| service.name == name);
    let is_whole_project = existing.iter().filter_map(LiveObject::service).all(is_applied);
    let wanted = BTreeSet::from_iter(application.objects().map(id));

    // A workload of another kind was deleted before its replacement started.
    existing.retain(|object| {
        !object.is_claim() && !object.is_workload() && !wanted.contains(&id(&object.json))
    });
    existing.retain(|object| object.service().map_or(is_whole_project, is_applied));
    existing
}
