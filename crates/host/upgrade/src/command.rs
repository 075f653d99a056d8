//! The operator's side: starts, follows and aborts a plan. The plan does not need the command.

mod download;
mod source;
mod survey;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use backup::CreateOptions;
use backup::encryption::Encryption;
use backup::name::Trigger;
use client::Client;
use daemon::Context;
use host::connection;
use host::data_dir::DataDir;
use host::facts::Role;
use host::settings::Settings;
use tokio::time::Instant;

use crate::distribution;
use crate::plan::{Change, Goal, Plan, Stage};
use crate::records::{self, ClusterView, PlanRecord};
use crate::release::Package;
use crate::report::Host;
use crate::status::AFTER_FAILURE;
use source::Source;
use survey::Survey;

/// How long the first requests to the API server may take.
const API_TIMEOUT: Duration = Duration::from_secs(30);

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// How long the command prints nothing before it names a host that it waits for.
const SILENCE_MAX: Duration = Duration::from_secs(10);

/// The most problems that an error lists.
const MAX_LISTED_PROBLEMS: usize = 20;

/// What the operator asks for.
#[derive(Debug, Clone)]
pub enum Request {
    /// Install a release.
    Install {
        /// The directory or URL that has its `SHA256SUMS`.
        location: String,
        /// Also install it on hosts that run a newer one.
        allow_downgrade: bool,
    },
    /// Return the hosts of the last upgrade to the release that each had.
    RollBack,
    /// Give no further host its turn, or dismiss a failure.
    Abort,
    /// Follow a running plan, or show the hosts and the outcome of the last one.
    Show,
}

/// How a new plan runs.
#[derive(Debug, Clone)]
pub struct Options {
    /// Check everything and show the order, but change nothing.
    pub dry_run: bool,
    /// The hosts to leave alone.
    pub skipped: BTreeSet<String>,
    /// How many workers upgrade at once. `None` means a tenth of them.
    pub batch_size: Option<usize>,
    /// How long a host may take to become ready.
    pub host_timeout: Duration,
}

/// Carries out `request` from this control-plane host, and reports its progress.
///
/// # Errors
/// If a check fails, which changes nothing, or if the plan fails.
pub async fn run(
    data_dir: &DataDir,
    request: &Request,
    options: &Options,
    ctx: &Context,
) -> anyhow::Result<()> {
    // This fails with the next step on a worker, or without permission.
    connection::kubeconfig_path(data_dir)?;
    let client = Client::new(connection::admin_channel(data_dir)?, "ironclad-upgrade");

    let view = tokio::time::timeout(API_TIMEOUT, ClusterView::start(&client, ctx)).await.ok();
    let view = view.context("the API server does not respond. See 'ironclad status'")?;
    let last = PlanRecord::read(&client).await?;
    let command = Command { settings: Settings::load(data_dir)?, client, view, last, options, ctx };

    match request {
        Request::Install { location, allow_downgrade } => {
            let source = Source::new(location)?;
            let release = source.release().await?;
            let goal = Goal::Install {
                version: release.version()?,
                release,
                files: BTreeSet::new(),
                allow_downgrade: *allow_downgrade,
            };
            command.start(goal, Some(&source)).await
        }
        Request::RollBack => {
            let last = command.last.as_ref().context("there is no upgrade to roll back")?;
            let (Goal::Install { version, .. } | Goal::RollBack { from: version }) =
                &last.plan.goal;
            command.start(Goal::RollBack { from: version.clone() }, None).await
        }
        Request::Abort => command.abort().await,
        Request::Show => command.show().await,
    }
}

struct Command<'a> {
    settings: Settings,
    client: Client,
    view: ClusterView,
    /// The plan that the cluster had when the command began.
    last: Option<PlanRecord>,
    options: &'a Options,
    ctx: &'a Context,
}

impl Command<'_> {
    fn running_plan(&self) -> Option<&Plan> {
        self.last.as_ref().map(|record| &record.plan).filter(|plan| plan.is_running())
    }

    async fn survey(&self, goal: Option<&Goal>) -> anyhow::Result<Survey> {
        Survey::take(&self.settings, &self.client, &self.view, &self.options.skipped, goal).await
    }

    async fn start(&self, goal: Goal, source: Option<&Source>) -> anyhow::Result<()> {
        if let Some(running) = self.running_plan() {
            ensure!(
                running.goal.to_string() == goal.to_string() && !self.options.dry_run,
                "the {} is running. Wait for it, or stop it with --abort.",
                running.goal
            );
            host::progress!("The {goal} is already running, with the flags that started it.");
            return self.follow(running).await;
        }

        let survey = self.survey(Some(&goal)).await?;
        let mut plan = self.new_plan(goal, &survey);
        let packages = check_and_describe(&plan, &survey)?;
        if plan.batches(&survey.hosts).is_empty() {
            host::progress!("No host needs the {}.", plan.goal);
            return if self.options.dry_run { Ok(()) } else { self.dismiss_failure().await };
        }

        let mut paths = Vec::new();
        if let (Some(source), Goal::Install { files, .. }) = (source, &mut plan.goal) {
            for package in &packages {
                paths.push(source.package(package).await?);
                files.insert(package.digest.clone());
            }
        }
        if self.options.dry_run {
            host::progress!("All checks have passed. This was a dry run, so nothing was changed.");
            return Ok(());
        }

        self.back_up().await?;
        for (package, path) in packages.iter().zip(paths) {
            host::progress!("Uploading {}.", package.name);
            let channel = connection::local_admin_channel(&self.settings.data_dir)?;
            let uploaded = distribution::upload(channel, &path, &package.digest).await;
            uploaded.with_context(|| format!("cannot upload {}", package.name))?;
        }

        self.write(&plan).await?;
        host::progress!("Started the {}. It continues if you stop this command.", plan.goal);
        self.follow(&plan).await
    }

    fn new_plan(&self, goal: Goal, survey: &Survey) -> Plan {
        let workers = survey.hosts.iter().filter(|host| host.role == Role::Worker).count();
        Plan {
            id: uuid::Uuid::new_v4().to_string(),
            goal,
            stage: Stage::Distributing,
            control_plane: survey.control_plane.clone(),
            members: survey.members.clone(),
            skipped: self.options.skipped.clone(),
            batch_size: self.options.batch_size.unwrap_or(workers.div_ceil(10)),
            host_timeout_s: self.options.host_timeout.as_secs().try_into().unwrap_or(u32::MAX),
        }
    }

    /// Takes a backup with the release that runs now, which can therefore restore it.
    async fn back_up(&self) -> anyhow::Result<()> {
        let settings = self.settings.clone();
        if settings.store_dir().is_none() {
            host::warning!("the store is external, so no backup was taken");
            return Ok(());
        }
        if !settings.backup.before_upgrade {
            host::warning!("backup.before_upgrade is false, so no backup was taken");
            return Ok(());
        }

        let encryption = Encryption::from_config(&settings.backup);
        let options = CreateOptions { trigger: Trigger::Upgrade, output: None, encryption };
        let created = self.ctx.tasks.spawn_blocking(move || backup::create(&settings, &options));
        let backup = created.await?.context("cannot take a backup, so nothing was changed")?;

        host::progress!("Took a backup: {}", backup.path.display());
        Ok(())
    }

    async fn write(&self, plan: &Plan) -> anyhow::Result<()> {
        match records::write_plan(&self.client, plan, self.last.as_ref()).await {
            Err(error) if error.is_conflict() || error.is_already_exists() => {
                bail!("another upgrade has begun or gone on meanwhile. Repeat this command.")
            }
            written => written.context("cannot write the plan"),
        }
    }

    async fn dismiss_failure(&self) -> anyhow::Result<()> {
        match self.last.as_ref().map(|record| &record.plan) {
            Some(plan @ Plan { stage: Stage::Failed { .. }, .. }) => {
                self.write(&Plan { stage: Stage::Aborted, ..plan.clone() }).await?;
                host::progress!("Dismissed the failure of the {}.", plan.goal);
                Ok(())
            }
            _ => Ok(()),
        }
    }

    async fn abort(&self) -> anyhow::Result<()> {
        let Some(plan) = self.running_plan() else {
            host::progress!("No upgrade is running. The hosts stay as they are.");
            return self.dismiss_failure().await;
        };

        self.write(&Plan { stage: Stage::Aborted, ..plan.clone() }).await?;
        host::progress!("Aborted the {}. A host that is installing it will finish.", plan.goal);
        Ok(())
    }

    async fn show(&self) -> anyhow::Result<()> {
        if let Some(plan) = self.running_plan() {
            host::progress!("The {} is running.", plan.goal);
            return self.follow(plan).await;
        }

        let survey = self.survey(None).await?;
        for Host { name, role, report } in &survey.hosts {
            let previous = report.previous.as_ref().map(|it| format!(", before {}", it.version));
            let version = &report.current.version;
            host::progress!("{name} ({}): {version}{}", noun(*role), previous.unwrap_or_default());
        }
        survey.problems.iter().for_each(|problem| host::warning!("{problem}"));

        match self.last.as_ref().map(|record| &record.plan) {
            Some(plan @ Plan { stage: Stage::Failed { .. }, .. }) => outcome(plan),
            _ => Ok(()),
        }
    }

    /// Reports what the hosts do, until the plan is over. The view follows a failover.
    async fn follow(&self, started: &Plan) -> anyhow::Result<()> {
        let mut printed = BTreeMap::new();
        let mut printed_at = Instant::now();
        let mut was_seen = false;

        loop {
            let plan = PlanRecord::cached(&self.view.cache)?.map(|record| record.plan);
            let plan = plan.filter(|plan| plan.id == started.id);
            ensure!(plan.is_some() || !was_seen, "the plan was deleted or replaced");
            was_seen = plan.is_some();

            for Host { name, role, report } in self.view.hosts(&started.control_plane) {
                let is_awaited = plan.as_ref().is_some_and(|plan| plan.involves(role, &name));
                let message = match report.progress_with(&started.id) {
                    Some(progress) => progress.message.clone(),
                    None if is_awaited && printed_at.elapsed() > SILENCE_MAX => {
                        "waiting for it to respond".to_owned()
                    }
                    None => continue,
                };

                if printed.insert(name.clone(), message.clone()).as_ref() != Some(&message) {
                    host::progress!("{name}: {message}");
                    printed_at = Instant::now();
                }
            }

            match plan {
                Some(plan) if !plan.is_running() => return outcome(&plan),
                _ => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    }
}

fn noun(role: Role) -> &'static str {
    if role == Role::Worker { "worker" } else { "control plane" }
}

fn outcome(plan: &Plan) -> anyhow::Result<()> {
    let goal = &plan.goal;
    match &plan.stage {
        Stage::Failed { reason } => bail!("the {goal} has failed: {reason}. {AFTER_FAILURE}."),
        Stage::Aborted => bail!("the {goal} was aborted."),
        _ => host::progress!("The {goal} is complete."),
    }
    Ok(())
}

/// Checks that every host would accept the plan, shows its steps, and returns its packages.
fn check_and_describe(plan: &Plan, survey: &Survey) -> anyhow::Result<BTreeSet<Package>> {
    let mut problems = survey.problems.clone();
    let mut packages = BTreeSet::new();
    let mut lines = Vec::new();

    for (index, batch) in plan.batches(&survey.hosts).into_iter().enumerate() {
        for Host { name, role, report } in batch {
            match plan.goal.change_for(*role, report) {
                Err(rejection) => problems.push(format!("{name}: {rejection}")),
                Ok(change) => {
                    let versions = format!("{} to {}", report.current.version, change.version());
                    lines.push(format!("step {}: {name} ({}), {versions}", index + 1, noun(*role)));
                    if let Change::Install(_, package) = change {
                        packages.insert(package);
                    }
                }
            }
        }
    }

    if !problems.is_empty() {
        problems.sort();
        problems.dedup();
        let more = problems.len().saturating_sub(MAX_LISTED_PROBLEMS);
        problems.truncate(MAX_LISTED_PROBLEMS);
        problems.extend((more > 0).then(|| format!("and {more} more")));
        bail!(
            "cannot start the {}:\n  {}\nNothing was changed. To leave a host out, pass --skip.",
            plan.goal,
            problems.join("\n  ")
        );
    }

    lines.iter().for_each(|line| host::progress!("{line}"));
    Ok(packages)
}
