//! `ironclad compose up`: plans, checks, records a release, and applies it. If that fails before any data
//! is at risk, it returns to the release before. Each step compares the project with the cluster, so it
//! can be repeated.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use collect_btree::CollectBTree as _;
use compose::{Application, Host, Options, Placement, Project, PullPolicy};
use daemon::outln;
use kinds::compose_release::ReleasePhase;

use super::adopt::{Adoption, DockerProject};
use super::changes::Changes;
use super::deployed::{Deployed, LiveObject, id, is_configuration};
use super::images::{BuildPolicy, ImageOptions};
use super::lock::ProjectLock;
use super::plan::{Plan, PlanRequest};
use super::releases::{self, Releases, may_have_succeeded};
use super::start::Startup;
use super::upload::Upload;
use super::{Args, ProjectFlags, addresses, checks, folder, legacy, rescue, rollback, snapshot};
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

/// How a plan is applied.
#[derive(Debug, Default, clap::Args)]
pub(super) struct ReleaseFlags {
    /// Replace the containers even if nothing has changed
    #[arg(long)]
    force_recreate: bool,
    /// Leave the services alone that are running
    #[arg(long, conflicts_with = "force_recreate")]
    no_recreate: bool,
    /// Delete the services that the file no longer has. Their volumes are kept
    #[arg(long)]
    remove_orphans: bool,
    /// Take no snapshot of the volumes for 'rollback --with-data'
    #[arg(long)]
    no_snapshot: bool,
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
    let project = args.load(&flags.project.file)?;
    let mut deployed = args.connect_for_changes(&flags.project, &project).await?;
    deployed.timeout = flags.wait_timeout;

    let mut request = flags.request(args);
    let own_node = folder::own_node(&deployed).await?;
    let docker = find_docker(&deployed, &project, own_node.is_some(), flags.adopt).await?;
    request.images.adopted = docker.as_ref().map(DockerProject::images).unwrap_or_default();
    request.own_node = if flags.upload { None } else { own_node };

    if flags.dry_run {
        request.skips_images = deployed.lacks_namespace().await;
        return Box::pin(preview(&deployed, &project, &request, flags, docker)).await;
    }
    deployed.ensure_namespace().await?;

    let lock = ProjectLock::acquire(&deployed).await?;
    let mut adoption = None;
    let mut result = lock
        .run(Box::pin(async {
            let mut releases = Releases::load(&deployed).await?;
            let mut plan = Plan::make(&deployed, &project, &releases, &request).await?;
            if let Some(docker) = docker {
                ensure!(
                    !plan.existing.iter().any(LiveObject::is_workload),
                    "the cluster already runs {}. Leave out --adopt",
                    project.name
                );
                adoption = Some(Adoption::plan(docker, &project, &mut plan)?);
            }

            let deployment = Deployment {
                deployed: &deployed,
                project: &project,
                flags: &flags.release,
                adoption: adoption.as_ref(),
                named: &flags.services,
                one_off: None,
            };
            deployment.run(&mut plan, &mut releases).await?;
            legacy::conceal_variables(&deployed, &mut releases).await.context(
                "the project is up, but variables of 0.2.0 are still readable. Run the command again",
            )
        }))
        .await;

    if let Some(adoption) = adoption.as_ref()
        && result.is_err()
    {
        result = match Box::pin(adoption.give_back(&deployed)).await {
            Ok(()) => result.context("the adoption has failed, and the app is back with Docker"),
            Err(error) => result.context(format!(
                "the adoption has failed, and so has the return to Docker ({error:#}). Run 'ironclad \
                 compose down', and then 'docker compose up -d --force-recreate'"
            )),
        };
    }
    lock.release().await;
    result?;

    if adoption.is_some() {
        outln!("Docker's containers are stopped, and its volumes are as they were then.");
    }
    super::lock::until_signal(addresses::wait(&deployed)).await?;
    outln!("{} is up in namespace {}.", project.name, deployed.namespace());
    addresses::print(&deployed.list().await?);
    Ok(())
}

impl UpArgs {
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

/// Returns Docker's project if it is to be adopted. Otherwise it fails if Docker runs the project.
pub(super) async fn find_docker(
    deployed: &Deployed,
    project: &Project,
    is_on_node: bool,
    adopts: bool,
) -> anyhow::Result<Option<DockerProject>> {
    if adopts {
        ensure!(
            is_on_node,
            "--adopt needs an administrator on the node where Docker runs the project"
        );
        return DockerProject::find(project).map(Some);
    }
    if is_on_node && let Ok(docker) = DockerProject::find(project) {
        docker.check_not_running(project, deployed.list().await?.is_empty())?;
    }
    Ok(None)
}

async fn preview(
    deployed: &Deployed,
    project: &Project,
    request: &PlanRequest,
    flags: &UpArgs,
    docker: Option<DockerProject>,
) -> anyhow::Result<()> {
    let releases = Releases::load(deployed).await?;
    let mut plan = Plan::make(deployed, project, &releases, request).await?;
    let adoption = docker.map(|docker| Adoption::plan(docker, project, &mut plan)).transpose()?;
    adoption.iter().for_each(Adoption::preview);

    if request.skips_images {
        Changes::all_new(&plan.application).print();
        outln!(
            "The namespace would be created. Without it, the images and ports were not checked."
        );
        return Ok(());
    }

    let deployment = Deployment {
        deployed,
        project,
        flags: &flags.release,
        adoption: adoption.as_ref(),
        named: &flags.services,
        one_off: None,
    };
    let application = deployment.services_to_start(&plan);
    deployment.check(&plan, &application).await?.print();

    let mut deleted = rollback::unused_objects(plan.existing.clone(), &application);
    if flags.release.remove_orphans {
        deleted.extend(deployment.orphans(&plan));
    }
    for object in deleted.iter().filter(|object| !is_configuration(&object.json)) {
        outln!("{} would be deleted", id(&object.json));
    }

    let has_claims = application
        .claims()
        .all(|claim| claim["metadata"]["name"].as_str().is_some_and(|name| plan.has_claim(name)));
    if plan.placement == Placement::Uploaded
        && has_claims
        && let Some(upload) = Upload::plan(deployed, &application).await?
    {
        upload.preview().await?;
    }
    outln!("This was a dry run. Nothing was changed.");
    Ok(())
}

/// Applies a plan.
pub(super) struct Deployment<'a> {
    pub(super) deployed: &'a Deployed,
    pub(super) project: &'a Project,
    pub(super) flags: &'a ReleaseFlags,
    pub(super) adoption: Option<&'a Adoption>,
    /// The services on the command line.
    pub(super) named: &'a [String],
    /// The service of a `run`. It gets its volumes, but is not started, and running services stay as they are.
    pub(super) one_off: Option<&'a str>,
}

/// A release that has begun.
struct Attempt {
    number: u32,
    /// The services that are started.
    application: Application,
    changes: Changes,
    /// The release that ran before, if it had succeeded.
    previous: Option<(u32, Application)>,
}

impl Deployment<'_> {
    fn services_to_start(&self, plan: &Plan) -> Application {
        let mut application = plan.application.clone();
        if self.flags.no_recreate || self.one_off.is_some() {
            let is_running = |name: &str| {
                plan.existing.iter().any(|object| {
                    object.is_workload()
                        && object.name() == name
                        && object.json["spec"]["replicas"] != 0
                        && object.json["kind"] != "Job"
                })
            };
            application.services.retain(|service| {
                !is_running(&service.name) && self.one_off != Some(&service.name)
            });
        }
        application
    }

    /// Returns the objects of the services that the file no longer has.
    fn orphans(&self, plan: &Plan) -> Vec<LiveObject> {
        let known = self.project.service_names();
        let is_orphan = |object: &&LiveObject| {
            object.service().is_some_and(|service| !known.contains(service))
                && !object.is_claim()
                && !is_configuration(&object.json)
        };
        plan.existing.iter().filter(is_orphan).cloned().collect()
    }

    async fn check(&self, plan: &Plan, application: &Application) -> anyhow::Result<Changes> {
        let deployed = self.deployed;
        let is_half_adopted =
            plan.state.incomplete_claims.iter().any(|claim| plan.has_claim(claim))
                && !plan.existing.iter().any(LiveObject::is_workload);
        ensure!(
            self.adoption.is_some() || !is_half_adopted,
            "an adoption was interrupted, so the volumes are incomplete. Pass --adopt to finish it, or \
             run 'ironclad compose down --volumes'"
        );

        let mut changes = Changes::find(deployed, application, &plan.existing).await?;
        checks::check_external_objects(deployed, &plan.application).await?;
        checks::check_ports(
            deployed,
            application,
            &self.adoption.map(Adoption::ports).unwrap_or_default(),
        )
        .await?;
        for service in &application.services {
            checks::check_pod_security(deployed, service).await?;
        }
        if !self.flags.remove_orphans {
            for orphan in self.orphans(plan).iter().filter(|object| object.is_workload()) {
                checks::check_orphan(orphan, application)?;
            }
        }

        if self.flags.force_recreate {
            let all = application.services.iter().map(|service| service.name.clone());
            let named = self.named.iter().map(|name| Project::workload_name(name)).collect_set();
            changes.replaced.extend(all.filter(|name| named.is_empty() || named.contains(name)));
        }
        Ok(changes)
    }

    pub(super) async fn run(
        &self,
        plan: &mut Plan,
        releases: &mut Releases<'_>,
    ) -> anyhow::Result<()> {
        let deployed = self.deployed;
        let application = self.services_to_start(plan);
        let mut changes = self.check(plan, &application).await?;
        if releases.current().is_some_and(|last| {
            last.spec.rollback_to.is_some()
                && last.status.may_have_changed_data
                && !may_have_succeeded(last)
        }) {
            eprintln!(
                "warning: the last rollback did not finish, but may have restored older data. See 'ironclad volume trash'"
            );
        }
        legacy::record(deployed, releases).await?;

        // Until a claim has its copy, the state says that it is incomplete.
        plan.discard_incomplete_claims(deployed).await?;
        let stranded = rescue::find_stranded(deployed, plan).await?;
        ensure!(
            stranded.is_empty() || application.services.len() == plan.application.services.len(),
            "the data in the VOLUMEs of an earlier release must move first. Run 'ironclad compose up' without flags"
        );
        plan.state.incomplete_claims =
            stranded.iter().map(|volume| volume.claim.clone()).collect_set();
        plan.state.incomplete_claims.extend(self.adoption.into_iter().flat_map(Adoption::claims));
        plan.state.save(deployed).await?;
        plan.create_claims(deployed).await?;

        let upload = match plan.placement {
            Placement::Uploaded => Upload::plan(deployed, &plan.application).await?,
            _ => None,
        };
        let with_new_files = application
            .services
            .iter()
            .filter(|service| upload.iter().any(|upload| upload.replaces_files_of(service)));
        changes.with_new_files = with_new_files.map(|service| service.name.clone()).collect_set();
        plan.state.stale_services.extend(changes.with_new_files.clone());
        plan.state.save(deployed).await?;
        changes.replaced.extend(
            plan.state
                .stale_services
                .iter()
                .filter(|name| application.service(name).is_some())
                .cloned(),
        );
        changes.replaced = application.with_restarted_dependants(changes.replaced);

        // The snapshot must have all that this release can write to.
        if plan.has_claim(&Project::files_claim(&deployed.project)) {
            plan.link_folder(deployed).await?;
        }
        let attempt = self.begin(plan, releases, &application, changes).await?;
        if let Some(upload) = upload {
            upload.send().await?;
        }
        plan.link_folder(deployed).await?;
        if let Some(adoption) = self.adoption {
            adoption.move_data(deployed, plan).await?;
        }
        if !stranded.is_empty() {
            rescue::move_to_claims(deployed, plan, &stranded)
                .await
                .context("cannot keep the data of the earlier release. Run the command again")?;
        }

        match attempt {
            Some(mut attempt) => {
                // The earlier release does not mount the claims that now have its data.
                if !stranded.is_empty() {
                    attempt.previous = None;
                }
                self.roll_out(plan, releases, &attempt).await
            }
            None => Startup::new(deployed, &application, &BTreeSet::new()).run().await,
        }
    }

    /// Records a release and takes its snapshot, unless the current one is the same.
    async fn begin(
        &self,
        plan: &Plan,
        releases: &mut Releases<'_>,
        application: &Application,
        changes: Changes,
    ) -> anyhow::Result<Option<Attempt>> {
        let workloads = plan.existing.iter().filter(|object| object.is_workload());
        let deployed_names = workloads.map(|workload| workload.name().to_owned()).collect_set();
        let mut earlier = releases.current_application()?;
        earlier.retain(&deployed_names);

        let kept =
            if self.flags.remove_orphans { self.project.service_names() } else { deployed_names };
        let spec = releases::with_application(
            plan.spec.clone(),
            &releases::merge(earlier.clone(), &kept, application),
        );
        let working = releases
            .current()
            .filter(|release| may_have_succeeded(release))
            .map(|release| &release.spec);
        let is_same = working.is_some_and(|last| {
            last.application == spec.application
                && last.inputs == spec.inputs
                && last.origin == spec.origin
        });
        if (is_same && changes.is_empty()) || application.services.is_empty() {
            return Ok(None);
        }

        let previous = if earlier.services.is_empty() {
            None
        } else {
            working.map(|last| (last.number, earlier))
        };
        let number = releases.begin(spec).await?;
        let bound = plan
            .existing
            .iter()
            .filter(|object| object.is_claim() && object.json["spec"]["volumeName"].is_string());
        let claims = bound.map(|claim| claim.name().to_owned()).collect_set();

        if changes.needs_snapshot(application) {
            let is_wanted =
                !claims.is_empty() && !self.flags.no_snapshot && self.adoption.is_none();
            let trigger = releases::snapshot_trigger(&releases.all);
            let point = if is_wanted {
                let taken = snapshot::take(self.deployed, number, trigger, &claims).await;
                if let Err(error) = &taken {
                    let cause = format!("no snapshot: {}", crate::describe_error(error));
                    releases.finish(ReleasePhase::RolledBack, &cause).await?;
                }
                Some(taken.context(
                    "the release has not begun, because its snapshot failed. To deploy without one, pass --no-snapshot",
                )?)
            } else {
                None
            };

            // It stays so if this command is killed.
            releases
                .update(|status| {
                    status.recovery_point = point;
                    status.may_have_changed_data = true;
                })
                .await?;
        }
        Ok(Some(Attempt { number, application: application.clone(), changes, previous }))
    }

    async fn roll_out(
        &self,
        plan: &mut Plan,
        releases: &mut Releases<'_>,
        attempt: &Attempt,
    ) -> anyhow::Result<()> {
        let deployed = self.deployed;
        let Attempt { number, application, changes, .. } = attempt;
        let orphans = if self.flags.remove_orphans { self.orphans(plan) } else { Vec::new() };
        let mut touched =
            orphans.iter().filter_map(LiveObject::service).map(str::to_owned).collect_set();
        deployed.delete_all(orphans).await?;

        let startup = Startup::new(deployed, application, &changes.replaced);
        let result = startup.run().await;
        touched.extend(startup.applied().into_iter().filter(|name| changes.affects(name)));
        touched.extend(changes.with_new_files.clone());

        let has_risked_data = |service: &&compose::Service| {
            touched.contains(&service.name)
                && (changes.risks_data(service) || startup.has_completed(&service.name))
        };
        let risky = Vec::from_iter(
            application
                .services
                .iter()
                .filter(has_risked_data)
                .map(|service| service.name.as_str()),
        );
        releases.update(|status| status.may_have_changed_data = !risky.is_empty()).await?;

        let Err(error) = result else {
            releases.finish(ReleasePhase::Succeeded, "").await?;
            plan.state.stopped_containers.clear();
            plan.state.stale_services.retain(|name| application.service(name).is_none());
            plan.state.save(deployed).await?;
            deployed.say(format_args!("Release {number} has succeeded"));
            return rollback::prune(deployed, application, releases).await;
        };
        let cause = crate::describe_error(&error);

        let returned = match &attempt.previous {
            Some((previous_number, previous)) if risky.is_empty() => {
                eprintln!("{cause}\nReturning to release {previous_number}");
                Some(
                    rollback::return_to(deployed, previous, &touched, &plan.existing, releases)
                        .await
                        .map(|()| previous_number),
                )
            }
            _ => None,
        };
        if let Some(Ok(previous_number)) = returned {
            releases.finish(ReleasePhase::RolledBack, &cause).await?;
            return Err(anyhow!("{cause}. Release {previous_number} runs again"));
        }

        releases.finish(ReleasePhase::Failed, &cause).await?;
        if let Some(Err(error)) = returned {
            eprintln!("That has failed too: {}", crate::describe_error(&error));
        }
        if self.adoption.is_none() {
            rollback::print_choices(releases, &risky);
        }
        Err(error)
    }
}
