//! The parts of `ironclad backup` that need only a kubeconfig. The volume controller does the work.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use client::client::Scope;
use client::{Client, Key};
use daemon::{Clock, block_on, outln};
use kinds::backup_report::{MAX_ORPHANED_POINTS, PointSummary};
use kinds::recovery_point::{
    BackupState, ClusterRecoveryPoint, ClusterRecoveryPointSpec, ClusterRecoveryPointStatus,
    PointPhase, RecoveryPoint,
};
use kinds::restore::{CopyHost, NamespaceRestoreSpec, RestoreOptions};

use super::backup_checks;
use super::cluster_health::word;
use super::restore::{RequestedRestore, RestoreFlags, START_PATIENCE, age, poll};
use crate::context::{ClusterFlags, Session};
use crate::printers::{Table, escape_terminal};

/// How long a backup of the cluster waits for a volume controller. That covers an election.
const CONTROLLER_TIMEOUT: Duration = Duration::from_secs(60);

/// The `backup` commands of the client binary.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum BackupCommand {
    /// Back up the cluster, or with -n one namespace
    Create(CreateArgs),
    /// List the recovery points
    List(ClusterFlags),
    /// Restore what a namespace has lost
    Restore(Box<NamespaceArgs>),
    /// Restore a namespace into an isolated scratch one, start it, and delete it
    Rehearse(RehearseArgs),
}

/// Arguments of `backup create`.
#[derive(Debug, clap::Args)]
#[group(skip)]
pub struct CreateArgs {
    /// The cluster, and the only namespace to back up.
    #[command(flatten)]
    pub target: ClusterFlags,
    /// Become the writer of a backup target whose cluster is gone for good
    #[arg(long, conflicts_with = "namespace")]
    pub take_over: bool,
}

/// Arguments of `backup restore --namespace`.
#[derive(Debug, clap::Args)]
pub struct NamespaceArgs {
    /// The cluster and the namespace.
    #[command(flatten)]
    pub target: ClusterFlags,
    /// Restore an isolated copy of the namespace under this name
    #[arg(long, value_name = "NAMESPACE", requires = "namespace")]
    to: Option<String>,
    /// Serve the copy under this host name. If the original has several, pass ORIGINAL=NEW (repeatable)
    #[arg(long, value_name = "NAME", requires = "to", conflicts_with = "skip_objects", value_parser = parse_host)]
    host: Vec<CopyHost>,
    /// Start only these services or workloads of the copy [default: all]
    #[arg(
        long,
        value_name = "NAME",
        requires = "to",
        conflicts_with = "skip_objects",
        value_delimiter = ','
    )]
    start: Vec<String>,
    /// Let the copy use the original's ports, host names and connections, as when it replaces it
    #[arg(long, requires = "to", conflicts_with_all = ["host", "start"])]
    no_isolation: bool,
    /// Which copies to use.
    #[command(flatten)]
    pub flags: RestoreFlags,
    /// Also delete pods that have no controller. Restore a cluster even if other control-plane hosts run
    #[arg(long)]
    pub force: bool,
}

fn parse_host(text: &str) -> anyhow::Result<CopyHost> {
    let text = text.to_lowercase();
    let (original, name) = text
        .split_once('=')
        .map_or((None, &*text), |(original, name)| (Some(original.to_owned()), name));
    ensure!(
        apimachinery::names::validate_dns_subdomain(name).is_empty(),
        "give a host name, such as staging.example.com"
    );
    Ok(CopyHost { name: name.to_owned(), original })
}

impl NamespaceArgs {
    /// Returns the restore that the flags describe. It needs `--namespace`.
    pub fn spec(&self) -> anyhow::Result<NamespaceRestoreSpec> {
        let namespace = self.target.namespace.clone();
        Ok(NamespaceRestoreSpec {
            namespace: namespace
                .context("pass --namespace. A whole cluster is restored on its host")?,
            target_namespace: self.to.clone(),
            hosts: self.host.clone(),
            start: self.start.clone(),
            skip_isolation: self.no_isolation,
            options: RestoreOptions { delete_unmanaged_pods: self.force, ..self.flags.options() },
            ..NamespaceRestoreSpec::default()
        })
    }
}

/// Arguments of `backup rehearse`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "The copy has no routes, published ports, host paths or Jobs. To rehearse on a \
    schedule, set backup.rehearsal_interval_s."
)]
pub struct RehearseArgs {
    #[command(flatten)]
    target: ClusterFlags,
    /// Use this recovery point [default: the newest]
    #[arg(long, value_name = "ID")]
    from: Option<String>,
    /// How long the workloads may take to become ready
    #[arg(long, default_value = "10m", value_parser = crate::parse_duration)]
    timeout: Duration,
}

pub(crate) fn main(command: &BackupCommand) -> anyhow::Result<()> {
    match command {
        BackupCommand::Create(args) => block_on(create(args)),
        BackupCommand::List(target) => block_on(list(target)),
        BackupCommand::Restore(args) => block_on(restore_namespace(args)),
        BackupCommand::Rehearse(args) => block_on(rehearse(args)),
    }
}

/// Backs up the cluster or a namespace, and fails unless everything was saved.
pub async fn create(args: &CreateArgs) -> anyhow::Result<()> {
    let client = Session::open(&args.target).await?.client;
    let Some(namespace) = &args.target.namespace else {
        let spec = ClusterRecoveryPointSpec { take_over: args.take_over, skip_state: false };
        return report(&back_up_cluster(&client, spec).await?);
    };

    let mut point = RecoveryPoint::default();
    point.metadata.namespace = Some(namespace.clone());
    point.metadata.generate_name = Some("requested-".to_owned());
    point = client.create(&point).await?;

    let name = Key::from_meta(&point.metadata).name;
    outln!("recoverypoint/{name} created");

    let clock = Clock::system();
    let started = clock.monotonic();
    let mut progress = PointProgress::default();
    while point.is_outstanding() {
        point = poll(async || client.get(namespace, &name).await).await?;
        progress.show(&point);
        progress.explain_delay(&point, clock.monotonic() - started);
    }
    ensure!(point.status.phase == PointPhase::Complete, "{namespace} is not backed up completely");
    Ok(())
}

/// Creates a ClusterRecoveryPoint, and prints the result for each volume.
pub async fn back_up_cluster(
    client: &Client,
    spec: ClusterRecoveryPointSpec,
) -> anyhow::Result<ClusterRecoveryPointStatus> {
    let mut object = ClusterRecoveryPoint { spec, ..ClusterRecoveryPoint::default() };
    object.metadata.generate_name = Some("manual-".to_owned());
    let name = Key::from_meta(&client.create(&object).await?.metadata).name;

    let clock = Clock::system();
    let started = clock.monotonic();
    let mut progress = PointProgress::default();
    loop {
        let status =
            poll(async || client.get::<ClusterRecoveryPoint>("", &name).await).await?.status;
        if status.phase == PointPhase::Pending {
            let waited = clock.monotonic() - started;
            ensure!(
                waited < CONTROLLER_TIMEOUT,
                "no host agent has started the backup of the volumes. See 'ironclad status'"
            );
            if waited > START_PATIENCE {
                progress.print_once("", "waiting for the volume controller".to_owned());
            }
            continue;
        }

        let scope = Scope {
            fields: format!("metadata.name={}", status.recovery_point_name),
            ..Scope::default()
        };
        let (points, _) = poll(async || client.list::<RecoveryPoint>(&scope).await).await?;
        points.iter().for_each(|point| progress.show(point));
        if status.phase.is_finished() {
            return Ok(status);
        }
    }
}

/// Prints where a backup of the cluster is, or fails with what it lacks.
pub fn report(status: &ClusterRecoveryPointStatus) -> anyhow::Result<()> {
    let message = escape_terminal(&status.message);
    ensure!(status.phase == PointPhase::Complete, "{message}");
    outln!("{message}");
    Ok(())
}

/// The text that was last printed about each namespace.
#[derive(Default)]
struct PointProgress(BTreeMap<String, String>);

impl PointProgress {
    fn print_once(&mut self, namespace: &str, text: String) {
        if !text.is_empty() && self.0.get(namespace) != Some(&text) {
            outln!("{text}");
            self.0.insert(namespace.to_owned(), text);
        }
    }

    /// A point has no time limit, because it may be queued behind long backups.
    fn explain_delay(&mut self, point: &RecoveryPoint, waited: Duration) {
        if point.status.phase == PointPhase::Pending && waited > START_PATIENCE {
            let text = "waiting for other backups or the volume controller. See 'ironclad status'";
            self.print_once("", text.to_owned());
        }
    }

    fn show(&mut self, point: &RecoveryPoint) {
        let Key { namespace, name } = Key::from_meta(&point.metadata);
        let status = &point.status;
        let mut lines = Vec::new();

        if status.phase.is_finished() {
            lines.extend(status.volumes.iter().map(|volume| {
                let result = match volume.state {
                    BackupState::Failed | BackupState::Damaged => {
                        format!("failed: {}", escape_terminal(&volume.message))
                    }
                    _ if volume.crash_consistent => "backed up".to_owned(),
                    _ => "backed up, not crash-consistent".to_owned(),
                };
                format!("{namespace}/{}: {result}", volume.claim_name)
            }));
        }
        if status.phase == PointPhase::Complete {
            lines.push(format!("{namespace}: objects and pushed images: backed up as {name}"));
        } else if !status.message.is_empty() {
            lines.push(format!("{namespace}: {}", escape_terminal(&status.message)));
        }
        self.print_once(&namespace, lines.join("\n"));
    }
}

/// Prints the recovery points of one namespace, or of all, also if it was deleted.
pub async fn list(target: &ClusterFlags) -> anyhow::Result<()> {
    let session = Session::open(target).await?;
    let mut points = backup_checks::orphaned_points(&session.client).await?;
    if points.len() >= MAX_ORPHANED_POINTS {
        outln!("Older points of deleted namespaces are listed only on a control-plane host.");
    }
    if let Some(namespace) = &target.namespace {
        points.retain(|point| point.namespace == *namespace);
    }

    let list_in =
        async |namespace| volume_inventory::recovery_points(&session.client, namespace).await;
    let objects = match list_in(target.namespace.as_deref().unwrap_or_default()).await {
        Err(error) if error.is_forbidden() => list_in(&session.namespace).await?,
        listed => listed?,
    };
    for RecoveryPoint { metadata, status, .. } in objects {
        let Key { namespace, name } = Key::from_meta(&metadata);
        points.push(PointSummary::new(&namespace, &name, status));
    }
    if points.is_empty() {
        outln!("No recovery points found. Take one with 'ironclad backup create'.");
        return Ok(());
    }

    // A namespace that is being deleted still has some of its objects.
    let order = |point: &PointSummary| (point.namespace.clone(), point.time, point.name.clone());
    points.sort_by_key(order);
    points.dedup_by_key(|point| order(point));

    let mut rows = vec![
        ["AGE", "NAMESPACE", "POINT", "PHASE", "LOCATION", "CLAIMS"].map(str::to_owned).to_vec(),
    ];
    for PointSummary { namespace, name, time, phase, location, volumes } in points {
        let claims = volumes.iter().map(|own| format!("{} ({})", own.claim_name, word(own.state)));
        let claims = Vec::from_iter(claims).join(", ");
        let age = time.map_or("-".to_owned(), |time| age(time.0));
        let row = [&age, &namespace, &name, &word(phase), &location, &claims];
        rows.push(row.map(|cell| escape_terminal(cell)).to_vec());
    }
    daemon::print_stdout(&Table::default().format_rows(&rows));
    Ok(())
}

/// Restores a namespace from its recovery points.
pub async fn restore_namespace(args: &NamespaceArgs) -> anyhow::Result<()> {
    let spec = args.spec()?;
    let client = Session::open(&args.target).await?.client;
    let creates_copy = spec.is_isolated() && !spec.options.dry_run;
    let copy = if creates_copy { spec.target_namespace.clone() } else { None };
    RequestedRestore::with_own_rights(&client, spec).await?.follow().await?;

    if let Some(name) = copy {
        outln!(
            "The pods of {name} reach only each other. Its NetworkPolicy ironclad-copy decides that."
        );
    }
    Ok(())
}

/// Runs `backup rehearse`.
pub async fn rehearse(args: &RehearseArgs) -> anyhow::Result<()> {
    let session = Session::open(&args.target).await?;
    let spec = NamespaceRestoreSpec {
        namespace: session.namespace.clone(),
        rehearsal: true,
        ready_timeout_seconds: Some(args.timeout.as_secs().try_into().unwrap_or(u32::MAX)),
        options: RestoreOptions {
            from: Vec::from_iter(args.from.clone()),
            ..RestoreOptions::default()
        },
        ..NamespaceRestoreSpec::default()
    };
    RequestedRestore::as_administrator(&session.client, &spec).await?.follow().await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backup_says_when_it_has_not_started() {
        for (phase, waited, is_reported) in [
            (PointPhase::Pending, START_PATIENCE / 2, false),
            (PointPhase::Pending, START_PATIENCE * 2, true),
            (PointPhase::Running, START_PATIENCE * 2, false),
        ] {
            let mut point = RecoveryPoint::default();
            point.status.phase = phase;

            let mut progress = PointProgress::default();
            progress.explain_delay(&point, waited);
            assert_eq!(!progress.0.is_empty(), is_reported, "{phase:?} {waited:?}");
        }
    }
}
