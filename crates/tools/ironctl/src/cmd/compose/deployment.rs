//! Turns a plan into a release, and does for it what needs this computer: Secrets, claims and files.

use std::collections::BTreeSet;

use anyhow::{Context as _, ensure};
use collect_btree::CollectBTree as _;
use compose::{Application, Manifest, ManifestKind, Placement, Project, Service};
use kinds::compose_command::ServiceAction;
use kinds::compose_release::{ComposeReleaseSpec, FailurePolicy};
use releases::history::{self, History};
use releases::preflight::{self, Changes};
use well_known::annotations::RESTART;

use super::adopt::Adoption;
use super::deployed::Deployed;
use super::plan::Plan;
use super::requests::Request;
use super::upload::Upload;
use super::{MonitorFlag, changes, identity, legacy, rescue};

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
    /// Deploy although the cluster keeps its own version of some files of this folder
    #[arg(long)]
    keep_files: bool,
    #[command(flatten)]
    monitor: MonitorFlag,
}

/// Applies a plan.
pub(super) struct Deployment<'a, 'b> {
    pub(super) deployed: &'a Deployed,
    pub(super) project: &'b Project,
    pub(super) flags: &'b ReleaseFlags,
    pub(super) adoption: Option<&'b Adoption>,
    /// The services on the command line.
    pub(super) named: &'b [String],
    /// The service of a `run`. It gets its volumes, but is not started, and the running release stays.
    pub(super) one_off: Option<&'b str>,
}

/// Returns whether a service runs to its end, and so may be a migration.
fn is_one_shot(service: &Service, plan: &Plan) -> bool {
    let has_finished = |live: &Manifest| live.has_finished() && live.name() == service.name;
    service.is_job()
        || (service.workload.pod_annotation(RESTART.name).is_some()
            && plan.existing.iter().any(has_finished))
}

/// Fails if a service that the file no longer has writes to a volume of this run, as after a rename.
fn check_orphan(orphan: &Manifest, application: &Application) -> anyhow::Result<()> {
    let name = orphan.name();
    let is_running = orphan.kind() != ManifestKind::Job && !orphan.is_stopped();
    let held = orphan.writable_mounts();

    for volume in application
        .services
        .iter()
        .flat_map(|service| service.workload.writable_mounts().into_keys())
    {
        ensure!(
            !is_running || !held.contains_key(&volume),
            "{name} is no longer in the file, but still uses the volume {volume}. Pass \
             --remove-orphans to delete that service first"
        );
    }
    eprintln!("warning: {name} is no longer in the file. Pass --remove-orphans to delete it");
    Ok(())
}

/// Returns whether a release would only repeat the newest one, which has succeeded.
fn repeats(spec: &ComposeReleaseSpec, history: &History) -> bool {
    let Some(last) = history.0.last().filter(|last| last.phase().may_have_succeeded()) else {
        return false;
    };

    // An earlier version of Ironclad has encoded the same manifests differently.
    let encoded = history::application_of(&last.spec)
        .map(|application| history::with_application(ComposeReleaseSpec::default(), &application));
    encoded.is_ok_and(|last| last.application == spec.application)
        && last.spec.inputs == spec.inputs
        && last.spec.hosts == spec.hosts
        && identity::is_same_folder(&last.spec.origin, &spec.origin)
        && spec.recreated_services.is_empty()
        && spec.removed_services.is_empty()
        && spec.services_with_new_files.is_empty()
        && spec.awaited_client.is_none()
}

impl<'a> Deployment<'a, '_> {
    pub(super) fn services_to_start(
        &self,
        plan: &Plan,
        history: &History,
    ) -> anyhow::Result<Application> {
        let mut application = plan.application.clone();
        if let Some(one_off) = self.one_off {
            let released = history.deployed()?;
            application
                .services
                .retain(|own| own.name != one_off && released.service(&own.name).is_none());
        } else if self.flags.no_recreate {
            let running =
                plan.workloads().filter(|own| !own.is_stopped() && own.kind() != ManifestKind::Job);
            let running = running.map(Manifest::name).collect_set();
            application.services.retain(|service| !running.contains(service.name.as_str()));
        }
        Ok(application)
    }

    /// Returns the objects that `--remove-orphans` deletes.
    pub(super) fn removed_objects(&self, plan: &Plan) -> Vec<Manifest> {
        if self.flags.remove_orphans { self.orphans(plan) } else { Vec::new() }
    }

    /// Returns the objects of the services that the file no longer has.
    fn orphans(&self, plan: &Plan) -> Vec<Manifest> {
        let known = self.project.service_names();
        let is_orphan = |object: &&Manifest| {
            object.service().is_some_and(|service| !known.contains(service))
                && !object.is_claim()
                && !object.is_configuration()
        };
        plan.existing.iter().filter(is_orphan).cloned().collect()
    }

    /// Makes the checks of the release early, so that it creates no claim or Secret for one that fails them.
    pub(super) async fn check(
        &self,
        plan: &Plan,
        application: &Application,
    ) -> anyhow::Result<Changes> {
        let is_half_adopted =
            plan.state.incomplete_claims.iter().any(|claim| plan.has_claim(claim))
                && plan.workloads().next().is_none();
        ensure!(
            self.adoption.is_some() || !is_half_adopted,
            "an adoption was interrupted, so the volumes are incomplete. Pass --adopt to finish it, or \
             run 'ironclad compose down --volumes'"
        );

        let api = &self.deployed.api;
        let freed = self.adoption.map(Adoption::ports).unwrap_or_default();
        let checked = tokio::try_join!(
            preflight::check(api, application),
            releases::ports::check(api, application, &freed)
        );
        let (mut changes, ()) = checked.context("no service was changed")?;
        changes::compare_secrets(&mut changes, &plan.existing);

        if !self.flags.remove_orphans {
            for orphan in self.orphans(plan).iter().filter(|object| object.is_workload()) {
                check_orphan(orphan, application)?;
            }
        }
        if plan.placement == Placement::OtherFolder && !self.flags.keep_files {
            Upload::check_same(self.deployed, plan).await?;
        }
        Ok(changes)
    }

    /// Returns the files that must be uploaded.
    pub(super) async fn plan_upload(&self, plan: &Plan) -> anyhow::Result<Option<Upload<'a>>> {
        if plan.placement != Placement::Uploaded {
            return Ok(None);
        }
        Upload::plan(self.deployed, &plan.application, self.flags.keep_files).await
    }

    /// Returns the spec of the release that starts the services of `application`.
    fn spec(
        &self,
        plan: &Plan,
        history: &History,
        application: &Application,
    ) -> anyhow::Result<ComposeReleaseSpec> {
        let removed = self.removed_objects(plan);
        let removed = removed.iter().filter_map(Manifest::service).map(str::to_owned).collect_set();

        let mut earlier = history.deployed()?;
        if self.one_off.is_none() {
            earlier.retain(
                &(&plan.workloads().map(|own| own.name().to_owned()).collect_set() - &removed),
            );
        }

        let mut recreated = BTreeSet::new();
        if self.flags.force_recreate {
            recreated = application.service_names();
            let named = self.named.iter().map(|name| Project::workload_name(name)).collect_set();
            recreated.retain(|name| named.is_empty() || named.contains(name));
        }

        // Nothing tells whether the script of a migration in the project's own folder has changed.
        let mut with_new_files = BTreeSet::new();
        if plan.placement != Placement::Uploaded {
            let scripts = application
                .services
                .iter()
                .filter(|own| is_one_shot(own, plan) && !own.binds.is_empty());
            with_new_files.extend(scripts.map(|service| service.name.clone()));
        }

        let has_data = plan.existing.iter().any(|object| object.volume_name().is_some())
            || !releases::data::external_claims(application).is_empty();
        let spec = ComposeReleaseSpec {
            services: application.service_names().into_iter().collect(),
            removed_services: removed.into_iter().collect(),
            recreated_services: recreated.into_iter().collect(),
            services_with_new_files: with_new_files.into_iter().collect(),
            skip_snapshot: self.flags.no_snapshot || self.adoption.is_some() || !has_data,
            on_failure: application.on_failure,
            monitor_seconds: self.flags.monitor.seconds(),
            ..plan.spec.clone()
        };
        Ok(history::with_application(spec, &history::merge(earlier, application)))
    }

    /// Creates what the services need, and the request that starts them. `lock_holder` is this client.
    pub(super) async fn submit(
        &self,
        plan: &mut Plan,
        mut history: History,
        lock_holder: &str,
    ) -> anyhow::Result<Option<Request<'a>>> {
        let deployed = self.deployed;
        let application = self.services_to_start(plan, &history)?;
        self.check(plan, &application).await?;
        legacy::record(deployed, &mut history).await?;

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
        plan.create_prerequisites(deployed).await?;

        let mut spec = self.spec(plan, &history, &application)?;
        let mut upload = self.plan_upload(plan).await?;
        if self.one_off.is_some()
            && let Some(upload) = upload.take()
        {
            let files = Project::files_claim(&deployed.project);
            ensure!(
                !upload.replaces_files()
                    || history.deployed()?.claims().all(|claim| claim.name() != files),
                "this folder has newer files than the running release. Run 'ironclad compose up' first"
            );
            upload.send().await?;
        }
        if application.services.is_empty() {
            return Ok(None);
        }

        // What changes files or stops services must wait for the snapshot.
        let moves_data = self.adoption.is_some() || !stranded.is_empty();
        if moves_data || upload.as_ref().is_some_and(Upload::sends_files) {
            spec.awaited_client = Some(lock_holder.to_owned());
        } else if let Some(upload) = upload.take() {
            upload.send().await?;
        }
        if let Some(upload) = &upload {
            let affected = application
                .services
                .iter()
                .filter(|own| upload.affects(own, is_one_shot(own, plan)));
            spec.services_with_new_files = affected.map(|service| service.name.clone()).collect();
        }
        if moves_data {
            // The earlier release does not mount the claims that then have its data.
            spec.on_failure = FailurePolicy::Stay;
        }

        if repeats(&spec, &history) {
            return Ok(Some(
                Request::command(deployed, ServiceAction::Start, application.service_names())
                    .await?,
            ));
        }
        let has_delivery = spec.awaited_client.is_some();
        let mut request = Request::release(deployed, &history, spec).await?;
        if has_delivery {
            request.deliver(Box::pin(self.deliver(plan, upload, &stranded))).await?;
        }
        Ok(Some(request))
    }

    async fn deliver(
        &self,
        plan: &mut Plan,
        upload: Option<Upload<'_>>,
        stranded: &[rescue::StrandedVolume<'_>],
    ) -> anyhow::Result<()> {
        if let Some(upload) = upload {
            upload.send().await?;
        }
        if let Some(adoption) = self.adoption {
            adoption.move_data(self.deployed, plan).await?;
        }
        if !stranded.is_empty() {
            rescue::move_to_claims(self.deployed, plan, stranded)
                .await
                .context("cannot keep the data of the earlier release. Run the command again")?;
        }
        Ok(())
    }
}
