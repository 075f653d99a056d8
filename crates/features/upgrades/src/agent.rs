//! The host agent's part: reports this host's release, and starts the installer at the host's step.

pub(crate) mod decision;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use client::operation::{self, Next, Operation};
use client::{Cache, Client, InformerSpec, Patch};
use daemon::{Backoff, Channel, Context};
use host::data_dir::DataDir;
use host::settings::Settings;
use kinds::cluster_upgrade::{ClusterUpgrade, NAME};
use kinds::condition::printable;
use kinds::host::{Host, HostRelease, HostUpgradePhase, UpgradeProgress};
use membership::turns::Turns;
use parking_lot::Mutex;
use serde_json::json;
use store_backup::CreateOptions;
use store_backup::encryption::Encryption;
use store_backup::name::Trigger;
use tokio::time::Instant;

use crate::coordinator::Coordinator;
use crate::distribution;
pub use crate::distribution::Sources;
use crate::installation::{self, Installation};
use crate::installer::{INVALID_SETTINGS, launch};
use crate::job::{self, Job, JobDir, Progress, ReleaseInfo};
use crate::plan::{Assignment, Change, StepTimer, Task};
use decision::{BUSY_INTERVAL, Installer, Observed, Publication, Report, Step};

/// The interval between deletions of old packages.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(300);

/// How long an installer gets to take its lock, before it is started again.
const LAUNCH_INTERVAL: Duration = Duration::from_secs(5);

/// The longest wait before a failed step is repeated, such as one that did not get the turn.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(5);

/// How long a report may take. An API server that restarts may leave it unanswered.
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(15);

/// What the agent needs from the host agent.
pub struct Environment {
    /// This host, as it registers itself.
    pub host: Host,
    /// Its data directory.
    pub data_dir: DataDir,
    /// Any API server, as an administrator or as the worker's Node.
    pub client: Client,
    /// Only this host's API server. `None` on a worker.
    pub own_api_server: Option<Channel>,
    /// Each API server by itself.
    pub sources: Sources,
    /// Has all Hosts, or on a worker its own.
    pub hosts: Cache,
    /// The turn to restart.
    pub turns: Turns,
    /// The directory of the host's store member, unless the store is external.
    pub store_dir: Option<PathBuf>,
}

/// Starts the tasks, which run until shutdown.
pub fn start(environment: Environment, ctx: &Context) {
    let Environment { client, hosts, data_dir, .. } = &environment;
    let identity = environment.store_dir.as_deref().and_then(store::offline::member_identity);
    let store_id = identity.map(|identity| format!("{:x}", identity.cluster));

    let is_control_plane = environment.host.is_control_plane();
    let mut visible = InformerSpec::<ClusterUpgrade>::all();
    if !is_control_plane {
        visible = visible.fields(&format!("metadata.name={NAME}"));
    }
    let upgrades = Cache::builder(client.clone()).kind(visible).start(ctx);

    if is_control_plane {
        let coordinator = Coordinator {
            client: client.clone(),
            upgrades: upgrades.clone(),
            hosts: hosts.clone(),
            data_dir: data_dir.clone(),
            store_id: store_id.clone(),
            clock: ctx.clock.clone(),
            timer: StepTimer::default(),
        };
        ctx.tasks.spawn(run(Arc::new(coordinator), [upgrades.clone(), hosts.clone()], ctx.clone()));
    }

    let caches = [upgrades.clone(), hosts.clone()];
    let agent = Arc::new(Agent {
        dir: JobDir::of(data_dir),
        environment,
        upgrades,
        store_id,
        ctx: ctx.clone(),
        memory: Mutex::default(),
    });

    let agent_ctx = ctx.clone();
    ctx.tasks.spawn(ctx.shutdown.clone().run_until_cancelled_owned(async move {
        // The runner waits for the caches, but an interrupted installer must not.
        while !caches.iter().all(Cache::is_synced) {
            let _retried = operation::advance(&*agent, &()).await;
            tokio::time::sleep(BUSY_INTERVAL).await;
        }
        run(agent, caches, agent_ctx).await;
    }));
}

async fn run<O: Operation>(operation: Arc<O>, caches: [Cache; 2], ctx: Context) {
    operation::run(operation, &caches.each_ref(), &ctx).await;
}

/// The operation that does this host's part.
struct Agent {
    environment: Environment,
    dir: JobDir,
    upgrades: Cache,
    store_id: Option<String>,
    ctx: Context,
    memory: Mutex<Memory>,
}

/// What a restart may forget. The steps are then simply repeated.
#[derive(Default)]
struct Memory {
    /// The progress before there is a job.
    preparation: Option<UpgradeProgress>,
    staged_for: Option<String>,
    launched_at: Option<Instant>,
    cleaned_at: Option<Instant>,
}

impl Operation for Agent {
    const NAME: &'static str = "host-upgrade";

    type Id = ();
    /// The assignment, and the UID of the Host.
    type Revision = (Option<Assignment>, Option<String>);
    type Observed = Observed;
    type Step = Step;
    type Error = anyhow::Error;

    fn outstanding(&self) -> BTreeMap<(), Self::Revision> {
        let uid = self.stored_host().and_then(|host| host.metadata.uid.clone());
        [((), (self.assignment(), uid))].into()
    }

    async fn observe(&self, (): &()) -> anyhow::Result<Observed> {
        let assignment = self.assignment();
        if let Some(Assignment { uid, .. }) = &assignment {
            self.memory.lock().preparation.take_if(|progress| progress.uid != *uid);
        }

        let report = self.describe_host()?;
        let upgrade = self.upgrades.get::<ClusterUpgrade>("", NAME);
        let is_running = upgrade.is_some_and(|upgrade| !upgrade.is_finished());
        let cleaned_at = *self.memory.lock().cleaned_at.get_or_insert_with(Instant::now);
        let staged_for = self.memory.lock().staged_for.clone();

        Ok(Observed {
            role: self.environment.host.spec.role,
            publication: self.publication(&report),
            installer: self.installer(&report),
            report,
            assignment,
            staged_for,
            is_cleanup_due: !is_running && cleaned_at.elapsed() > CLEANUP_INTERVAL,
        })
    }

    fn next_step(observed: &Observed) -> Next<Step> {
        decision::next_step(observed)
    }

    async fn perform(&self, observed: &Observed, step: Step) -> anyhow::Result<()> {
        let assignment = || observed.assignment.as_ref().context("the host has no assignment");

        // The cause of a failure may pass. Otherwise the coordinators end the upgrade with it.
        let (phase, result) = match step {
            Step::Publish => return self.publish(&observed.report).await,
            Step::StartInstaller => return self.start_installer().await,
            Step::Confirm => return Ok(std::fs::write(self.dir.confirmation(), "")?),
            Step::CleanUp => return self.clean_up().await,
            Step::Announce(phase, message) => {
                self.announce(assignment()?, phase, &message);
                return Ok(());
            }
            Step::Prepare => (HostUpgradePhase::Copying, self.prepare(assignment()?).await),
            Step::Stage(change) => {
                (HostUpgradePhase::Prepared, self.stage(assignment()?, &change).await)
            }
            Step::CreateJob(change) => {
                let from = &observed.report.release;
                (HostUpgradePhase::Prepared, self.create_job(assignment()?, &change, from).await)
            }
        };

        if let Err(error) = &result {
            self.announce(assignment()?, phase, &format!("{error:#}"));
        }
        result
    }

    fn backoff(&self, (): &()) -> Backoff {
        Backoff::new(BUSY_INTERVAL, MAX_RETRY_DELAY)
    }
}

impl Agent {
    fn stored_host(&self) -> Option<Arc<Host>> {
        self.environment.hosts.get("", self.environment.host.name())
    }

    fn assignment(&self) -> Option<Assignment> {
        self.assignment_in(&*self.upgrades.get::<ClusterUpgrade>("", NAME)?)
    }

    fn assignment_in(&self, upgrade: &ClusterUpgrade) -> Option<Assignment> {
        // A worker may have the name of a control-plane host that runs no node.
        let host = &self.environment.host;
        if self.stored_host()?.spec.role != host.spec.role {
            return None;
        }
        Assignment::of(upgrade, host.name(), self.store_id.as_deref())
    }

    /// Describes this host from its own files.
    fn describe_host(&self) -> anyhow::Result<Report> {
        let data_dir = &self.environment.data_dir;
        let detected = Installation::detect(data_dir);
        let installation = detected.as_ref().unwrap_or(&Installation::Deb);
        let version = installation.running_version()?;
        let keys = installation.trusted_keys(data_dir);

        // The job is over only when the previous release is in its place.
        let is_unfinished = self.dir.is_unfinished();
        let job = self.dir.read();
        let errors = [detected.as_ref().err(), keys.as_ref().err(), job.as_ref().err()];
        let obstacle = errors.into_iter().flatten().next().map(|error| format!("{error:#}"));

        // The error may quote a secret from the file.
        let obstacle = obstacle
            .or_else(|| Settings::load(data_dir).err().map(|_| INVALID_SETTINGS.to_owned()));

        let mut progress = job.ok().flatten().map(|job| UpgradeProgress::from(job.progress));
        if is_unfinished && let Some(progress) = &mut progress {
            progress.phase = match progress.phase {
                HostUpgradePhase::Done => HostUpgradePhase::Installing,
                HostUpgradePhase::Failed => HostUpgradePhase::Reverting,
                other => other,
            };
        }

        let release = HostRelease {
            previous: self.dir.previous_release(&version),
            version: version.to_string(),
            store_format: store::data_format(),
            package_format: installation.package_format(),
            architecture: installation::architecture(),
            trusted_keys: keys.unwrap_or_default(),
            obstacle: obstacle.as_deref().map(printable),
        };
        Ok(Report { release, progress: self.memory.lock().preparation.clone().or(progress) })
    }

    fn installer(&self, report: &Report) -> Installer {
        let is_running = launch::is_running(&self.dir);
        if !self.dir.is_unfinished() {
            return if is_running { Installer::Running } else { Installer::Absent };
        }

        let launched_at = self.memory.lock().launched_at;
        if !is_running && launched_at.is_none_or(|time| time.elapsed() > LAUNCH_INTERVAL) {
            return Installer::NeedsStart;
        }

        // The installer deletes the confirmation when it is done, and must not find a new one.
        let is_confirmed = self.dir.confirmation().exists();
        let awaits_this_release = self.dir.read().ok().flatten().is_some_and(|job| {
            job.awaits_confirmation
                && job.progress.phase == HostUpgradePhase::Installing
                && job.to.to_string() == report.release.version
        });
        if awaits_this_release && !is_confirmed {
            return Installer::NeedsConfirmation;
        }
        Installer::Running
    }

    /// Compares `report` with the status of this host's Host.
    fn publication(&self, report: &Report) -> Publication {
        let role = self.environment.host.spec.role;
        let Some(stored) = self.stored_host().filter(|stored| stored.spec.role == role) else {
            return Publication::Impossible;
        };

        let status = &stored.status;
        if status.release.as_ref() == Some(&report.release) && status.upgrade == report.progress {
            return Publication::Current;
        }
        Publication::Outdated
    }

    async fn publish(&self, report: &Report) -> anyhow::Result<()> {
        let Environment { client, host, .. } = &self.environment;
        if self.publication(report) != Publication::Outdated {
            return Ok(());
        }

        let patch = json!({"status": {"release": report.release, "upgrade": report.progress}});
        let write = client.patch_status::<Host>("", host.name(), Patch::Merge(patch));
        let context = "cannot report the host's release";
        tokio::time::timeout(PUBLISH_TIMEOUT, write).await.context(context)?.context(context)?;
        Ok(())
    }

    fn announce(&self, assignment: &Assignment, phase: HostUpgradePhase, message: &str) {
        let progress = Progress::new(&assignment.uid, phase, message);
        self.memory.lock().preparation = Some(progress.into());
    }

    async fn start_installer(&self) -> anyhow::Result<()> {
        self.memory.lock().launched_at = Some(Instant::now());
        let started = launch::start(&self.environment.data_dir, &self.ctx).await;
        started.context("cannot start the installer")
    }

    async fn clean_up(&self) -> anyhow::Result<()> {
        {
            let mut memory = self.memory.lock();
            memory.cleaned_at = Some(Instant::now());
            memory.staged_for = None;
        }

        // An upgrade may have ended during this host's download.
        job::remove(&self.dir.staging())?;
        let Some(own) = self.environment.own_api_server.clone() else { return Ok(()) };
        let deleted = distribution::delete_unused(&self.environment.data_dir, own).await;
        deleted.context("cannot delete the packages of an earlier upgrade")
    }

    async fn prepare(&self, assignment: &Assignment) -> anyhow::Result<()> {
        let Task::Prepare { packages, takes_backup } = &assignment.task else { return Ok(()) };
        let own = self.environment.own_api_server.clone().context("it has no API server")?;
        for digest in packages {
            let copied = self.environment.sources.replicate(digest, own.clone()).await;
            copied.context("cannot copy a package")?;
        }

        let mut message = "is prepared".to_owned();
        if *takes_backup {
            let data_dir = self.environment.data_dir.clone();
            match self.ctx.tasks.spawn_blocking(move || back_up(&data_dir)).await? {
                Ok(outcome) => message = format!("{message}, and {outcome}"),
                Err(error) => {
                    let message =
                        format!("cannot take a backup, so nothing was changed: {error:#}");
                    self.announce(assignment, HostUpgradePhase::Failed, &message);
                    return Ok(());
                }
            }
        }

        self.announce(assignment, HostUpgradePhase::Prepared, &message);
        Ok(())
    }

    async fn stage(&self, assignment: &Assignment, change: &Change) -> anyhow::Result<()> {
        self.memory.lock().staged_for = None;
        self.dir.reset()?;

        if let Change::Install(_, package) = change {
            let message = format!("downloading {}", package.name);
            self.announce(assignment, HostUpgradePhase::Prepared, &message);
            self.publish(&self.describe_host()?).await?;

            let path = self.dir.staging().join(&package.name);
            let downloaded = self.environment.sources.download(&package.digest, &path).await;
            downloaded.with_context(|| format!("cannot download {}", package.name))?;
        }

        let dir = self.dir.clone();
        self.ctx.tasks.spawn_blocking(move || launch::copy_binary(&dir)).await??;
        self.memory.lock().staged_for = Some(assignment.uid.clone());
        Ok(())
    }

    async fn create_job(
        &self,
        assignment: &Assignment,
        change: &Change,
        from: &HostRelease,
    ) -> anyhow::Result<()> {
        let installation = Installation::detect(&self.environment.data_dir)?;
        let package = match change {
            Change::Install(_, package) => self.dir.staging().join(&package.name),
            Change::RollBack(_) => self.dir.previous().join(installation.saved_name()),
        };

        // From here on, the unfinished job keeps the turn.
        let _turn = self.environment.turns.try_acquire().await?;
        ensure!(self.is_still_assigned(assignment).await?, "the upgrade has changed");

        let to = change.version().clone();
        let message = format!("installing {to}");
        self.dir.write(&Job {
            progress: Progress::new(&assignment.uid, HostUpgradePhase::Installing, &message),
            installation,
            package,
            from: ReleaseInfo {
                version: from.version.parse()?,
                store_format: from.store_format.clone(),
            },
            to,
            timeout_s: assignment.host_timeout_s,
            awaits_confirmation: false,
        })?;

        let mut memory = self.memory.lock();
        memory.preparation = None;
        memory.staged_for = None;
        Ok(())
    }

    /// Asks the API server, because the cache may not have seen an abort yet.
    async fn is_still_assigned(&self, assignment: &Assignment) -> anyhow::Result<bool> {
        match self.environment.client.get::<ClusterUpgrade>("", NAME).await {
            Err(error) if error.is_not_found() => Ok(false),
            latest => Ok(self.assignment_in(&latest?).as_ref() == Some(assignment)),
        }
    }
}

/// Takes a backup with the release that runs now, which can therefore restore it.
fn back_up(data_dir: &DataDir) -> anyhow::Result<String> {
    let settings = Settings::load(data_dir)?;
    if settings.store_dir().is_none() {
        return Ok("took no backup, because the store is external".to_owned());
    }
    if !settings.backup.before_upgrade {
        return Ok("took no backup, because backup.before_upgrade is false".to_owned());
    }

    let encryption = Encryption::from_config(&settings.backup);
    let options = CreateOptions { trigger: Trigger::Upgrade, output: None, encryption };
    Ok(format!("took a backup: {}", store_backup::create(&settings, &options)?.path.display()))
}
