//! The host agent's part: reports this host's release, and starts the installer at the host's turn.

use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use client::{Cache, Client};
use daemon::{Channel, Context};
use host::data_dir::DataDir;
use host::facts::{HostFacts, Role};
use host::settings::Settings;
use membership::members;
use tokio::time::Instant;

pub use crate::distribution::Sources;
use crate::installation::Installation;
use crate::installer::{INVALID_SETTINGS, launch};
use crate::job::{self, Job, JobDir};
use crate::plan::{Change, Goal, Plan, Stage};
use crate::records::{self, PlanRecord};
use crate::report::{Host, HostReport, Phase, Progress, ReleaseInfo};
use crate::{coordinator, distribution};

/// The interval between looks at the host's files during an upgrade, and otherwise.
const BUSY_INTERVAL: Duration = Duration::from_millis(500);
const IDLE_INTERVAL: Duration = Duration::from_secs(5);

/// An unchanged report is sent again after this long, in case a restore or a new Node has lost it.
const REFRESH_INTERVAL: Duration = Duration::from_secs(300);

/// How long an installer gets to take its lock, before it is started again.
const LAUNCH_INTERVAL: Duration = Duration::from_secs(5);

/// How the agent reaches the cluster.
pub struct Connections {
    /// Any API server, as an administrator or as the worker's Node.
    pub api_server: Channel,
    /// Only this host's API server. `None` on a worker.
    pub own_api_server: Option<Channel>,
    /// Each API server by itself.
    pub sources: Sources,
}

/// Starts the tasks, which run until shutdown.
pub fn start(data_dir: &DataDir, host: &HostFacts, connections: Connections, ctx: &Context) {
    let client = Client::new(connections.api_server.clone(), "ironclad-upgrade");
    let plans = records::watch_plan(&client, ctx);

    if host.role == Role::ControlPlane {
        let coordinator = coordinator::run(client.clone(), plans.clone(), ctx.clone());
        ctx.tasks.spawn(ctx.shutdown.clone().run_until_cancelled_owned(coordinator));
    }

    let agent = Agent {
        dir: JobDir::of(data_dir),
        data_dir: data_dir.clone(),
        host: host.clone(),
        connections,
        client,
        ctx: ctx.clone(),
        preparation: None,
        published: None,
        launched_at: None,
    };
    ctx.tasks.spawn(ctx.shutdown.clone().run_until_cancelled_owned(agent.run(plans)));
}

struct Agent {
    data_dir: DataDir,
    dir: JobDir,
    host: HostFacts,
    connections: Connections,
    client: Client,
    ctx: Context,
    /// The progress before there is a job. After a restart, the preparation is simply repeated.
    preparation: Option<Progress>,
    published: Option<HostReport>,
    launched_at: Option<Instant>,
}

impl Agent {
    async fn run(mut self, plans: Cache) {
        let mut changes = plans.changes();
        let mut refreshed_at = Instant::now();

        loop {
            let record = PlanRecord::cached(&plans).ok().flatten();
            let plan = record.map(|record| record.plan).filter(Plan::is_running);
            if refreshed_at.elapsed() > REFRESH_INTERVAL && plan.is_none() {
                refreshed_at = Instant::now();
                self.refresh().await;
            }

            let plan = plan.filter(|plan| plan.involves(self.host.role, &self.host.node_name));
            let outcome = self.sync(plan.as_ref()).await;
            if let Err(error) = &outcome {
                let error = format!("{error:#}");
                tracing::debug!(error, "failed to report the host's release, will retry");
            }

            let is_busy = plan.is_some() || self.dir.is_unfinished();
            let interval = if is_busy { BUSY_INTERVAL } else { IDLE_INTERVAL };
            if let Ok(Err(_)) = tokio::time::timeout(interval, changes.changed()).await {
                return;
            }
        }
    }

    async fn refresh(&mut self) {
        self.published = None;

        // A plan may have ended during this host's download.
        if !self.dir.is_unfinished() {
            let _best_effort = job::remove(&self.dir.staging());
        }
        if let Some(own) = self.connections.own_api_server.clone()
            && let Err(error) = distribution::delete_unused(&self.data_dir, own).await
        {
            tracing::warn!(%error, "failed to delete the packages of an earlier upgrade");
        }
    }

    /// Does what the job or `plan` needs from this host now, and reports the result.
    async fn sync(&mut self, plan: Option<&Plan>) -> anyhow::Result<()> {
        if self.dir.is_unfinished() {
            return self.accompany_installer().await;
        }

        if let Some(plan) = plan
            && !launch::is_running(&self.dir)
            && let Err(error) = self.follow(plan).await
        {
            // The cause may pass. Otherwise the coordinators end the plan with this message.
            let is_copying = plan.stage == Stage::Distributing;
            let phase = if is_copying { Phase::Copying } else { Phase::Prepared };
            self.preparation = Some(Progress::new(&plan.id, phase, &format!("{error:#}")));

            self.publish().await?;
            tokio::time::sleep(IDLE_INTERVAL).await;
        }
        self.publish().await
    }

    /// Keeps the installer running, and tells it when the new release has reached the cluster.
    async fn accompany_installer(&mut self) -> anyhow::Result<()> {
        let is_due = self.launched_at.is_none_or(|time| time.elapsed() > LAUNCH_INTERVAL);
        if is_due && !launch::is_running(&self.dir) {
            self.launched_at = Some(Instant::now());
            if let Err(error) = launch::start(&self.data_dir, &self.ctx).await {
                tracing::error!(error = format!("{error:#}"), "failed to start the installer");
            }
        }

        let Some(job) = self.dir.read()?.filter(|job| job.awaits_confirmation) else {
            return self.publish().await;
        };
        self.published = None;
        self.publish().await?;

        if self.published.as_ref().is_some_and(|report| report.current.version == job.to) {
            std::fs::write(self.dir.confirmation(), "")?;
        }
        Ok(())
    }

    async fn publish(&mut self) -> anyhow::Result<()> {
        let report = self.observe()?;
        if self.published.as_ref() == Some(&report) {
            return Ok(());
        }

        self.published = None;
        let host = Host { name: self.host.node_name.clone(), role: self.host.role, report };
        records::publish(&self.client, &host).await?;
        self.published = Some(host.report);
        Ok(())
    }

    async fn announce(&mut self, plan: &Plan, phase: Phase, message: &str) -> anyhow::Result<()> {
        self.preparation = Some(Progress::new(&plan.id, phase, message));
        self.publish().await
    }

    /// Describes this host from its own files.
    fn observe(&self) -> anyhow::Result<HostReport> {
        let detected = Installation::detect(&self.data_dir);
        let installation = detected.as_ref().unwrap_or(&Installation::Deb);
        let version = installation.running_version()?;
        let keys = installation.trusted_keys(&self.data_dir);

        // The job is over only when the previous release is in its place.
        let is_unfinished = self.dir.is_unfinished();
        let job = self.dir.read();
        let errors = [detected.as_ref().err(), keys.as_ref().err(), job.as_ref().err()];
        let obstacle = errors.into_iter().flatten().next().map(|error| format!("{error:#}"));

        // The error may quote a secret from the file.
        let obstacle = obstacle
            .or_else(|| Settings::load(&self.data_dir).err().map(|_| INVALID_SETTINGS.to_owned()));

        let mut progress = job.ok().flatten().map(|job| job.progress);
        if let Some(progress) = progress.as_mut().filter(|_| is_unfinished) {
            progress.phase = match progress.phase {
                Phase::Done => Phase::Installing,
                Phase::Failed => Phase::Reverting,
                other => other,
            };
        }

        Ok(HostReport {
            previous: self.dir.previous_release(&version),
            current: ReleaseInfo { version, store_format: store::data_format() },
            package: installation.package_type(),
            keys: keys.unwrap_or_default(),
            obstacle,
            has_node: self.host.has_node,
            member_address: self.host.member_address,
            progress: self.preparation.clone().or(progress),
        })
    }

    /// Does this host's part of the current stage of `plan`, unless it has been done.
    async fn follow(&mut self, plan: &Plan) -> anyhow::Result<()> {
        self.preparation.take_if(|progress| progress.plan != plan.id);
        let report = self.observe()?;
        let is_reached = plan.goal.is_reached_by(&report);

        match report.progress_with(&plan.id).map(|progress| progress.phase) {
            // A backup from the middle of an upgrade has its plan, which must not go on by itself.
            Some(Phase::Done) if !is_reached => {
                let message = "it has gone back to another release since its turn";
                return self.announce(plan, Phase::Failed, message).await;
            }
            Some(Phase::Done | Phase::Failed) => return Ok(()),
            Some(Phase::Prepared) if plan.stage == Stage::Distributing => return Ok(()),
            _ => {}
        }

        let change = (!is_reached).then(|| plan.goal.change_for(self.host.role, &report));
        match change.transpose() {
            Err(rejection) => self.announce(plan, Phase::Failed, &rejection.to_string()).await,
            Ok(_) if plan.stage == Stage::Distributing => self.copy_packages(plan).await,
            Ok(None) => self.announce(plan, Phase::Done, "needs no change").await,
            Ok(Some(change)) => self.create_job(plan, change, report.current).await,
        }
    }

    async fn copy_packages(&mut self, plan: &Plan) -> anyhow::Result<()> {
        let own = self.connections.own_api_server.clone().context("it has no API server")?;
        let Goal::Install { files, .. } = &plan.goal else {
            return self.announce(plan, Phase::Prepared, "has its previous release").await;
        };

        for digest in files {
            let copied = self.connections.sources.replicate(digest, own.clone()).await;
            copied.context("cannot copy a package")?;
        }
        self.announce(plan, Phase::Prepared, "has the packages").await
    }

    async fn create_job(
        &mut self,
        plan: &Plan,
        change: Change,
        from: ReleaseInfo,
    ) -> anyhow::Result<()> {
        let installation = Installation::detect(&self.data_dir)?;
        self.check_members(plan).await?;
        self.dir.reset()?;

        let package = match &change {
            Change::RollBack(_) => self.dir.previous().join(installation.saved_name()),
            Change::Install(_, package) => {
                let message = format!("downloading {}", package.name);
                self.announce(plan, Phase::Prepared, &message).await?;

                let path = self.dir.staging().join(&package.name);
                let downloaded = self.connections.sources.download(&package.digest, &path).await;
                downloaded.with_context(|| format!("cannot download {}", package.name))?;
                path
            }
        };

        let dir = self.dir.clone();
        self.ctx.tasks.spawn_blocking(move || launch::copy_binary(&dir)).await??;

        // The download may have taken minutes.
        self.check_members(plan).await?;
        let latest = PlanRecord::read(&self.client).await?;
        ensure!(latest.is_some_and(|latest| latest.plan == *plan), "the plan has changed");

        let to = change.version().clone();
        self.dir.write(&Job {
            progress: Progress::new(&plan.id, Phase::Installing, &format!("installing {to}")),
            installation,
            package,
            from,
            to,
            timeout_s: plan.host_timeout_s,
            awaits_confirmation: false,
        })?;
        self.preparation = None;
        Ok(())
    }

    /// Restarting one member of the store while another is down could cost the quorum.
    async fn check_members(&self, plan: &Plan) -> anyhow::Result<()> {
        for address in plan.members.iter().filter(|_| self.host.role == Role::ControlPlane) {
            let member = members::probe(&self.data_dir, address.clone()).await;
            if !member.state.is_ok_and(|state| state.has_leader) {
                bail!("waiting for the store on {address}");
            }
        }
        Ok(())
    }
}
