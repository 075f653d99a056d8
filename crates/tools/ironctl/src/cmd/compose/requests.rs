//! Creates a ComposeRelease or a ComposeCommand, and shows how the cluster carries it out.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use client::client::DeleteOptions;
use client::{Kind, Patch};
use kinds::compose_command::{ComposeCommandSpec, ServiceAction};
use kinds::compose_release::{
    ComposeReleaseSpec, ComposeReleaseStatus, ReleasePhase, ServiceState,
};
use kinds::{ComposeCommand, ComposeRelease};
use releases::history::History;
use releases::project::resource_of;
use serde_json::json;
use shell::command;
use tokio::time::Instant;
use wire::apiserver::Health;

use super::deployed::{Deployed, POLL_INTERVAL};
use super::interruption::until_signal;
use crate::findings;
use crate::printers::escape_terminal;

/// After this long without progress, a command looks for the cause.
const STALL_CHECK_INTERVAL: Duration = Duration::from_secs(20);

/// How long a command waits for an API server that restarts.
const API_PATIENCE: Duration = Duration::from_secs(120);

const CONTINUES: &str = "The cluster goes on with it. See 'ironclad compose releases', or run 'ironclad compose cancel'";

/// A request that has been created. It ends by itself, whatever happens to this process.
pub(super) struct Request<'a> {
    deployed: &'a Deployed,
    name: String,
    /// `None` for a command.
    pub(super) number: Option<u32>,
    status: ComposeReleaseStatus,
    /// The causes of stalls that have been printed.
    explained: BTreeSet<String>,
}

/// Returns the requests of a project that are not finished.
async fn unfinished(deployed: &Deployed) -> anyhow::Result<Vec<Request<'_>>> {
    let commands = match deployed.api.commands().await {
        Err(releases::Error::Api(error)) if error.is_not_found() => {
            bail!("the cluster is older than this command. Run 'ironclad upgrade'")
        }
        commands => commands?,
    };
    let commands = commands.into_iter().filter(|command| {
        command.status.phase == ReleasePhase::Unknown || !command.status.phase.is_finished()
    });
    let releases =
        deployed.history().await?.0.into_iter().filter(|release| !release.phase().is_finished());

    let releases =
        releases.map(|own| Request::new(deployed, own.metadata.name, Some(own.spec.number)));
    Ok(releases
        .chain(commands.map(|own| Request::new(deployed, own.metadata.name, None)))
        .collect())
}

/// Waits until no release or command of the project is in progress.
pub(super) async fn wait_until_idle(deployed: &Deployed) -> anyhow::Result<()> {
    let mut announced = BTreeSet::new();
    while let Some(request) = unfinished(deployed).await?.first() {
        if announced.insert(request.name.clone()) {
            eprintln!("Waiting for {request}. 'ironclad compose cancel' ends it");
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Waits until release `number` has ended, also across a restart of the API server.
pub(super) async fn wait_for_release(deployed: &Deployed, number: u32) -> anyhow::Result<()> {
    let name = format!("{}-{number}", deployed.project);
    Request::new(deployed, Some(name), Some(number)).wait_for(ReleasePhase::Succeeded).await
}

/// Cancels what is in progress, and waits until it has ended. Returns whether there was anything.
pub(super) async fn cancel_all(deployed: &Deployed) -> anyhow::Result<bool> {
    let mut requests = unfinished(deployed).await?;
    for request in &requests {
        request.change_spec(json!({"cancel": true})).await?;
    }
    for request in &mut requests {
        request.status = request.read().await?;
        request.wait_for(ReleasePhase::Succeeded).await?;
        deployed.say(format_args!("{request} has ended as {}", request.status.phase));
    }
    Ok(!requests.is_empty())
}

/// Has the cluster stop or start services, and waits for that.
pub(super) async fn command(
    deployed: &Deployed,
    action: ServiceAction,
    services: BTreeSet<String>,
) -> anyhow::Result<()> {
    Request::command(deployed, action, services).await?.follow().await
}

impl std::fmt::Display for Request<'_> {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.number {
            Some(number) => write!(formatter, "release {number}"),
            None => write!(formatter, "the command {}", self.name),
        }
    }
}

impl<'a> Request<'a> {
    fn new(deployed: &'a Deployed, name: Option<String>, number: Option<u32>) -> Self {
        let status = ComposeReleaseStatus { phase: ReleasePhase::Pending, ..Default::default() };
        Self {
            deployed,
            name: name.unwrap_or_default(),
            number,
            status,
            explained: BTreeSet::new(),
        }
    }

    /// Creates the release that follows `history`.
    pub(super) async fn release(
        deployed: &'a Deployed,
        history: &History,
        spec: ComposeReleaseSpec,
    ) -> anyhow::Result<Self> {
        let number = history.next_number();
        let spec = ComposeReleaseSpec { timeout_seconds: deployed.timeout_seconds(), ..spec };
        let release = ComposeRelease::new(deployed.namespace(), &deployed.project, number, spec);

        let created = match deployed.client().create(&release).await {
            Err(error) if error.is_already_exists() => {
                bail!(
                    "another release has begun meanwhile, so no service was changed. Run the command again"
                )
            }
            created => created.context("cannot create the release")?,
        };
        if created.spec.requester.is_none() {
            let name = created.metadata.name.unwrap_or_default();
            deployed
                .client()
                .delete::<ComposeRelease>(deployed.namespace(), &name, DeleteOptions::default())
                .await?;
            bail!("the cluster is older than this command. Run 'ironclad upgrade'");
        }
        Ok(Self::new(deployed, created.metadata.name, Some(number)))
    }

    /// Creates a command for at least one service.
    pub(super) async fn command(
        deployed: &'a Deployed,
        action: ServiceAction,
        services: BTreeSet<String>,
    ) -> anyhow::Result<Self> {
        let mut command = ComposeCommand::default();
        command.metadata.generate_name = Some(format!("{}-", deployed.project));
        command.metadata.namespace = Some(deployed.namespace().to_owned());
        command.spec = ComposeCommandSpec {
            project: deployed.project.clone(),
            action,
            services: services.into_iter().collect(),
            timeout_seconds: deployed.timeout_seconds(),
            ..ComposeCommandSpec::default()
        };
        Ok(Self::new(deployed, deployed.client().create(&command).await?.metadata.name, None))
    }

    async fn change_spec(&self, spec: serde_json::Value) -> anyhow::Result<()> {
        let kind = if self.number.is_some() {
            Kind::of::<ComposeRelease>()
        } else {
            Kind::of::<ComposeCommand>()
        };
        let key = self.deployed.api.key(&self.name);
        self.deployed.client().patch_raw(&kind, &key, Patch::Merge(json!({"spec": spec}))).await?;
        Ok(())
    }

    async fn read(&self) -> Result<ComposeReleaseStatus, client::Error> {
        let client = self.deployed.client();
        let namespace = self.deployed.namespace();
        let mut status = match self.number {
            Some(_) => client.get::<ComposeRelease>(namespace, &self.name).await?.status,
            None => client.get::<ComposeCommand>(namespace, &self.name).await?.status,
        };
        if status.phase == ReleasePhase::Unknown {
            status.phase = ReleasePhase::Pending;
        }
        Ok(status)
    }

    /// Prints the progress until the request has reached `phase` or a later one.
    async fn wait_for(&mut self, phase: ReleasePhase) -> anyhow::Result<()> {
        let mut changed_at = Instant::now();
        let mut read_at = Instant::now();

        while self.status.phase < phase {
            tokio::time::sleep(POLL_INTERVAL).await;
            let status = match self.read().await.map_err(releases::Error::Api) {
                Err(error) if error.is_transient() && read_at.elapsed() < API_PATIENCE => continue,
                read => read.with_context(|| format!("cannot follow {self}. {CONTINUES}"))?,
            };
            read_at = Instant::now();

            if status.log.len() > self.status.log.len() {
                changed_at = read_at;
            }
            self.show(status);
            if changed_at.elapsed() > STALL_CHECK_INTERVAL {
                changed_at = read_at;
                self.explain_stall().await;
            }
        }
        Ok(())
    }

    /// Prints what is new in a status.
    fn show(&mut self, status: ComposeReleaseStatus) {
        for line in status.log.iter().skip(self.status.log.len()) {
            self.deployed.say(escape_terminal(line));
        }
        for warning in status.warnings.iter().skip(self.status.warnings.len()) {
            eprintln!("warning: {}", escape_terminal(warning));
        }
        self.status = status;
    }

    /// Prints why the request does not advance, each cause once. That is an extra, which may fail.
    async fn explain_stall(&mut self) {
        let deployed = self.deployed;
        let status = &self.status;
        let mut causes =
            Vec::from_iter((!status.stalled.is_empty()).then(|| status.stalled.clone()));
        if status.phase == ReleasePhase::Pending {
            causes.push(
                "It has not begun. Another may be in progress, or see 'ironclad status'."
                    .to_owned(),
            );
        }

        let services = status.services.iter().chain(&status.returning_services);
        let starting =
            Vec::from_iter(services.filter(|service| service.state == ServiceState::Starting));
        let mut workloads = deployed.api.list_public().await.unwrap_or_default();
        workloads.retain(|own| {
            own.is_workload() && starting.iter().any(|service| service.name == own.name())
        });

        for workload in workloads {
            let key =
                findings::key_of(&resource_of(workload.kind()), &deployed.api.key(workload.name()));
            let reply = findings::diagnose(&deployed.session, key).await.unwrap_or_default();
            let serious =
                reply.findings.into_iter().filter(|finding| finding.severity() >= Health::Degraded);
            causes.extend(serious.map(|finding| finding.cause));
        }
        for cause in causes {
            if self.explained.insert(cause.clone()) {
                eprintln!("Still waiting: {}", escape_terminal(&cause));
            }
        }
    }

    /// Runs `send` as soon as the release has its snapshot, and then lets the release go on.
    pub(super) async fn deliver(
        &mut self,
        send: impl Future<Output = anyhow::Result<()>>,
    ) -> anyhow::Result<()> {
        self.wait_for(ReleasePhase::Delivering).await?;
        if self.status.phase != ReleasePhase::Delivering {
            return Ok(());
        }

        if let Err(error) = send.await {
            let _fails_with_the_end_of_the_lock = cancel_all(self.deployed).await;
            return Err(error);
        }
        self.change_spec(json!({"awaitedClient": null})).await
    }

    /// Prints the progress. Fails unless the request succeeds.
    pub(super) async fn follow(mut self) -> anyhow::Result<()> {
        let ended = until_signal(async { Ok(self.wait_for(ReleasePhase::Succeeded).await) }).await;
        let Ok(ended) = ended else { bail!("no longer following {self}. {CONTINUES}") };
        ended?;

        let status = &self.status;
        if status.phase == ReleasePhase::Succeeded {
            self.number.iter().for_each(|number| {
                self.deployed.say(format_args!("Release {number} has succeeded"))
            });
            return Ok(());
        }

        for line in status.evidence.iter().filter(|line| !self.explained.contains(*line)) {
            eprintln!("{}", escape_terminal(line));
        }
        let cause = escape_terminal(status.message.trim_end_matches('.'));
        ensure!(status.phase != ReleasePhase::Rejected, "no service was changed: {cause}");
        ensure!(self.number.is_some(), "{cause}");

        let history = self.deployed.history().await?;
        if let (ReleasePhase::RolledBack, Some(previous)) = (status.phase, history.working()) {
            bail!("{cause}. Release {} runs again", previous.spec.number);
        }
        ensure!(history.0.last().map(|last| last.spec.number) == self.number, "{cause}");
        bail!("{cause}.\n{}", choices(&history, status))
    }
}

/// Says what the user can do after the newest release has failed.
fn choices(history: &History, status: &ComposeReleaseStatus) -> String {
    let Ok(target) = history.rollback_target() else {
        return "Fix the cause in the project, and run 'ironclad compose up' again".to_owned();
    };
    let number = target.spec.number;

    let mut lines = Vec::new();
    let risky = status.services.iter().filter(|service| service.has_touched_data);
    let risky = Vec::from_iter(risky.map(|service| escape_terminal(&service.name)));
    if !risky.is_empty() && status.returning_services.is_empty() {
        lines.push(format!(
            "The release was not undone, because {} may have changed data.",
            risky.join(", ")
        ));
    }

    let rollback = command!("ironclad compose rollback {}", number.to_string());
    lines.push(
        "Your choices:\n  Fix the cause, and deploy again:      ironclad compose up".to_owned(),
    );
    lines.push(format!("  Run the old version on today's data:  {rollback}"));
    if history.recovery_point_after(number).is_ok() {
        lines.push(format!("  Run the old version on its own data:  {rollback} --with-data"));
    }
    lines.join("\n")
}
