//! `ironclad compose up`: builds and uploads, creates a release, and shows its progress. Each step compares
//! the project with the cluster, so it can be repeated.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use collect_btree::CollectBTree as _;
use compose::{Host, Options, Project, PullPolicy};
use daemon::outln;
use releases::project::unused_objects;

use super::adopt::{Adoption, DockerProject};
use super::adoption_guard::{self, AdoptionGuard, Orders};
use super::deployed::Deployed;
use super::deployment::{Deployment, ReleaseFlags};
use super::images::{BuildPolicy, ImageOptions};
use super::interruption::until_signal;
use super::lock::ProjectLock;
use super::plan::{Plan, PlanRequest};
use super::{Args, ProjectFlags, addresses, changes, folder};
use crate::cmd::image::engine::EngineFlag;

#[derive(Debug, clap::Args)]
#[command(mut_arg("file", |arg| arg.short('f')))]
pub(super) struct UpArgs {
    #[command(flatten)]
    project: ProjectFlags,
    /// Only these services, and those that they depend on
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    /// Serve a service over HTTPS under this name; repeatable. It is remembered until 'SERVICE='
    #[arg(long, value_name = "SERVICE=HOST[:PORT][/PATH]")]
    host: Vec<Host>,
    /// Run this many containers of a service; repeatable
    #[arg(long, value_name = "SERVICE=NUMBER", value_parser = parse_scale)]
    scale: Vec<(String, u32)>,
    /// Leave out the services that the named ones depend on
    #[arg(long)]
    no_deps: bool,
    /// Use the images that were built last
    #[arg(long, conflicts_with = "build")]
    no_build: bool,
    /// Replace each pull_policy with always, missing or never
    #[arg(long, value_name = "POLICY")]
    pull: Option<PullPolicy>,
    /// Print what would change, as a diff
    #[arg(long)]
    dry_run: bool,
    /// Take over from Docker on this node: copy its volumes, and stop its containers
    #[arg(long, conflicts_with_all = ["services", "upload"])]
    adopt: bool,
    #[arg(long = adoption_guard::FLAG, hide = true, requires = "adopt")]
    guards_adoption: bool,
    /// Start a new project on empty volumes, although Docker has its data
    #[arg(long, conflicts_with = "adopt")]
    empty_volumes: bool,
    /// Upload the bind mounts of a new project, even on a node
    #[arg(long)]
    upload: bool,
    /// Use this folder and node for bind mounts, because the project has moved here
    #[arg(long, conflicts_with = "upload")]
    take_over: bool,
    /// Deploy although variables of the running release are not set
    #[arg(long)]
    allow_missing_variables: bool,
    /// Maximum time to wait for each service and image
    #[arg(long, alias = "timeout", value_name = "DURATION", default_value = "10m", value_parser = crate::parse_duration)]
    wait_timeout: Duration,
    #[command(flatten)]
    release: ReleaseFlags,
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
    #[arg(long, hide = true)]
    quiet_pull: bool,
    #[arg(long, hide = true)]
    no_color: bool,
}

fn parse_scale(text: &str) -> anyhow::Result<(String, u32)> {
    let (service, count) = text.split_once('=').context("expected SERVICE=NUMBER")?;
    Ok((service.to_owned(), count.parse()?))
}

pub(super) async fn run(args: &Args, flags: &UpArgs) -> anyhow::Result<()> {
    if flags.guards_adoption {
        return Box::pin(adoption_guard::run(args, &flags.project)).await;
    }

    let project = args.load(&flags.project.file)?;
    let mut deployed = args.connect_for_changes(&flags.project, &project).await?;
    deployed.timeout = flags.wait_timeout;

    let mut request = flags.request(args);
    let own_node = folder::own_node(&deployed).await?;
    let mut docker = None;
    if flags.adopt {
        ensure!(
            own_node.is_some(),
            "--adopt needs an administrator on the node where Docker runs the project"
        );
        docker = Some(DockerProject::find(&project)?);
    } else if own_node.is_some() {
        check_docker(&deployed, &project, flags.empty_volumes).await?;
    }
    request.images.adopted =
        docker.as_ref().map(DockerProject::images).transpose()?.unwrap_or_default();
    request.own_node = if flags.upload { None } else { own_node };

    if flags.dry_run {
        request.skips_images = deployed.lacks_namespace().await;
        return Box::pin(preview(&deployed, &project, &request, flags, docker)).await;
    }
    deployed.ensure_namespace().await?;

    let lock = ProjectLock::acquire(&deployed).await?;
    let mut adoption = None;
    let mut guard = None;
    let submit = async {
        let history = deployed.history().await?;
        let mut plan = Plan::make(&deployed, &project, &history, &request).await?;
        if let Some(docker) = docker {
            ensure!(
                plan.workloads().next().is_none(),
                "the cluster already runs {}. Leave out --adopt",
                project.name
            );
            let orders = Orders {
                project: deployed.project.clone(),
                lock_holder: lock.holder().to_owned(),
                release: history.next_number(),
                adoption: Adoption::plan(docker, &project, &mut plan)?,
            };
            guard = Some(AdoptionGuard::start(&orders).context("cannot start a second process")?);
            adoption = Some(orders.adoption);
        }
        let deployment = flags.deployment(&deployed, &project, adoption.as_ref());
        let request = deployment.submit(&mut plan, history, lock.holder()).await?;

        // Docker gets the app back if this fails, and no other command may come between.
        match request {
            Some(request) if adoption.is_some() => request.follow().await.map(|()| None),
            request => Ok(request),
        }
    };
    let mut submitted = lock.run(Box::pin(submit)).await;
    if let Some(adoption) = &adoption {
        submitted = Box::pin(adoption.end(&deployed, submitted)).await;
    }
    if let Some(guard) = guard {
        guard.dismiss();
    }
    lock.release().await;

    if let Some(request) = submitted? {
        request.follow().await?;
    }

    until_signal(addresses::wait(&deployed)).await?;
    outln!("{} is up in namespace {}.", project.name, deployed.namespace());
    addresses::print(&deployed.api.list_public().await?);
    Ok(())
}

impl UpArgs {
    fn deployment<'a, 'b>(
        &'b self,
        deployed: &'a Deployed,
        project: &'b Project,
        adoption: Option<&'b Adoption>,
    ) -> Deployment<'a, 'b> {
        Deployment {
            deployed,
            project,
            flags: &self.release,
            adoption,
            named: &self.services,
            one_off: None,
        }
    }

    fn request(&self, args: &Args) -> PlanRequest {
        let build = if self.dry_run {
            BuildPolicy::DryRun
        } else if self.no_build {
            BuildPolicy::Never
        } else {
            BuildPolicy::Always
        };
        PlanRequest {
            options: Options {
                profiles: args.profile.clone(),
                services: self.services.clone(),
                hosts: self.host.clone(),
                scale: self.scale.iter().cloned().collect_map(),
                ..Options::default()
            },
            images: ImageOptions {
                build,
                pull: self.pull,
                engine: self.engine.clone(),
                ..ImageOptions::default()
            },
            skips_dependencies: self.no_deps,
            takes_over: self.take_over,
            prefers_upload: self.upload,
            allows_missing_variables: self.allow_missing_variables,
            ..PlanRequest::default()
        }
    }
}

/// Fails if Docker runs the project on this node, or has the data of a new one.
pub(super) async fn check_docker(
    deployed: &Deployed,
    project: &Project,
    allows_empty_volumes: bool,
) -> anyhow::Result<()> {
    let Ok(docker) = DockerProject::find(project) else { return Ok(()) };
    docker.check_not_running(project)?;

    let is_new = deployed.api.list_public().await?.is_empty();
    ensure!(
        !is_new || allows_empty_volumes || !docker.has_volumes(project),
        "Docker has volumes of {} on this host, so nothing was changed. To copy their data, run \
         'ironclad compose up --adopt'. To start without it, pass --empty-volumes to 'up'",
        project.name
    );
    Ok(())
}

async fn preview(
    deployed: &Deployed,
    project: &Project,
    request: &PlanRequest,
    flags: &UpArgs,
    docker: Option<DockerProject>,
) -> anyhow::Result<()> {
    let history = deployed.history().await?;
    let mut plan = Plan::make(deployed, project, &history, request).await?;
    let adoption = docker.map(|docker| Adoption::plan(docker, project, &mut plan)).transpose()?;
    adoption.iter().for_each(Adoption::preview);

    if request.skips_images {
        changes::print(&changes::all_new(&plan.application), &plan.application);
        outln!(
            "The namespace would be created. Without it, the images and ports were not checked."
        );
        return Ok(());
    }

    let deployment = flags.deployment(deployed, project, adoption.as_ref());
    let application = deployment.services_to_start(&plan, &history)?;
    changes::print(&deployment.check(&plan, &application).await?, &application);

    let mut deleted = unused_objects(plan.existing.clone(), &application);
    deleted.extend(deployment.removed_objects(&plan));
    for object in deleted.iter().filter(|object| !object.is_configuration()) {
        outln!("{} would be deleted", object.id());
    }

    if plan.application.claims().all(|claim| plan.has_claim(claim.name()))
        && let Some(upload) = deployment.plan_upload(&plan).await?
    {
        upload.preview().await?;
    }
    outln!("This was a dry run. Nothing was changed.");
    Ok(())
}
