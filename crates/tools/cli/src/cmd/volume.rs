//! `ironclad volume`: lists, moves and restores local volumes, and shows their trash.
//!
//! The volume controller does the work. These commands request it and follow it, so interrupting
//! one changes nothing, and repeating it resumes following.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use apimachinery::time::human_duration;
use client::Key;
use client::client::Scope;
use client::local_volumes::{VolumeFormat, fs_type};
use daemon::{Clock, block_on, outln};
use host::settings::Settings;
use k8s_openapi::api::core::v1::Node;
use operations::volumes::trash::{self, TrashAction, TrashEntry};
use operations::volumes::{BoundVolume, Volume, list_bound};
use shell::command;
use volume_controller::Cluster;
use volume_controller::moves::{self, Phase, UnmanagedPods};
use volume_controller::repository::{Target, VolumeBackup};
use volume_controller::restore::{self, Destination};

use super::image::format_size;
use crate::context::{ClusterFlags, Session};
use crate::printers::{Table, escape_terminal};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// How long a command waits for a pod to become ready after a move, and for a restarting API server.
const PATIENCE: Duration = Duration::from_secs(120);

/// The `volume` commands.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum VolumeCommand {
    /// List local volumes with their nodes and the age of their last backups
    #[command(alias = "ls")]
    List {
        #[command(flatten)]
        target: ClusterFlags,
    },
    /// Move a claim's volume to another node, with a short stop of its pods
    Move(MoveArgs),
    /// Restore a claim's volume from a backup, into a new claim by default
    Restore(RestoreArgs),
    /// List the deleted volumes that 'ironclad undelete' can still bring back
    Trash {
        #[command(flatten)]
        target: ClusterFlags,
    },
    /// Delete volumes in the trash for good
    EmptyTrash {
        #[command(flatten)]
        target: ClusterFlags,
        /// Name of the deleted PersistentVolumeClaim
        #[arg(required_unless_present = "all")]
        claim: Option<String>,
        /// Delete all volumes in the trash, or all those of the namespace or claim that you name
        #[arg(long)]
        all: bool,
    },
}

/// Arguments of `volume move`.
#[derive(Debug, clap::Args)]
#[command(after_help = "The other local volumes of the same pods move too. The move continues if \
    you interrupt this command.")]
pub(crate) struct MoveArgs {
    #[command(flatten)]
    target: ClusterFlags,
    /// Name of the PersistentVolumeClaim
    claim: String,
    /// Node to move to
    #[arg(long, value_name = "NODE", required_unless_present = "cancel")]
    to: Option<String>,
    /// Give up the data on a lost node, and restore the last backup instead
    #[arg(long)]
    from_backup: bool,
    /// Also delete pods that have no controller. With --cancel, return to the source's old copy
    #[arg(long)]
    force: bool,
    /// Undo a move that has not finished
    #[arg(long, conflicts_with_all = ["to", "from_backup"])]
    cancel: bool,
}

/// Arguments of `volume restore`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Run it on a control-plane host. It never overwrites data: to restore under \
    the old name, the claim must be deleted or its data missing."
)]
pub(crate) struct RestoreArgs {
    #[command(flatten)]
    target: ClusterFlags,
    /// Name of the PersistentVolumeClaim that was backed up
    claim: String,
    /// Claim to restore into [default: CLAIM-restored, or CLAIM if its data is gone]
    #[arg(long, value_name = "CLAIM")]
    to: Option<String>,
    /// ID from 'ironclad backup list' [default: the newest]
    #[arg(long, value_name = "ID")]
    backup: Option<String>,
    /// Node for a new claim [default: the one that had the volume]
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
    /// StorageClass for a new claim [default: that of the old one]
    #[arg(long, value_name = "NAME")]
    storage_class: Option<String>,
}

/// Runs a `volume` command.
pub(crate) fn main(command: &VolumeCommand) -> anyhow::Result<()> {
    block_on(async {
        match command {
            VolumeCommand::List { target } => list(&Session::open(target).await?, target).await,
            VolumeCommand::Move(args) => {
                move_claim(&Session::open(&args.target).await?, args).await
            }
            VolumeCommand::Restore(args) => {
                restore_claim(&Session::open(&args.target).await?, args).await
            }
            VolumeCommand::Trash { target } => {
                let claims = Key::new(target.namespace.clone().unwrap_or_default(), "");
                visit_trash(&Session::open(target).await?, TrashAction::List, &claims).await
            }
            VolumeCommand::EmptyTrash { target, claim, all } => {
                let session = Session::open(target).await?;
                let claims = match claim {
                    Some(name) if name.is_empty() => bail!("the claim's name may not be empty"),
                    Some(name) => Key::new(&session.namespace, name),
                    None => Key::new(target.namespace.clone().unwrap_or_default(), ""),
                };
                if !all {
                    let listed = trash::ask_nodes(
                        &session.client,
                        &session.channel(),
                        TrashAction::List,
                        &claims,
                    )
                    .await?;
                    let count = listed.entries.len();
                    ensure!(
                        count <= 1,
                        "the trash has {count} volumes of {claims}, from different deletions. \
                         Undelete the one to keep, or add --all to delete them all"
                    );
                }

                visit_trash(&session, TrashAction::Empty, &claims).await
            }
        }
    })
}

/// Prints what the nodes have reported, and fails if one of them has not.
async fn visit_trash(session: &Session, action: TrashAction, claims: &Key) -> anyhow::Result<()> {
    let report = trash::ask_nodes(&session.client, &session.channel(), action, claims).await?;
    match (action, report.entries.as_slice()) {
        (_, []) if !report.errors.is_empty() => {}
        (_, []) if !claims.name.is_empty() => bail!("the trash has no volume of {claims}"),
        (_, []) => outln!("No volumes found in the trash."),
        (TrashAction::List, entries) => print_trash(entries),
        (TrashAction::Empty, entries) => {
            for TrashEntry { node, volume } in entries {
                let claim = escape_terminal(&format!("{}/{}", volume.namespace, volume.claim));
                outln!("{claim}: deleted {} on {node}", format_size(volume.used_bytes));
            }
        }
    }

    let errors: Vec<String> = report.errors.iter().map(|error| format!("{error:#}")).collect();
    ensure!(errors.is_empty(), "some nodes are left out: {}", escape_terminal(&errors.join("; ")));
    Ok(())
}

fn print_trash(entries: &[TrashEntry]) {
    let now = Clock::system().now().as_second();
    let row = |TrashEntry { node, volume }: &TrashEntry| {
        vec![
            volume.namespace.clone(),
            volume.claim.clone(),
            node.clone(),
            format_name(volume.format()).to_owned(),
            format_size(volume.used_bytes),
            format!("{} ago", human_duration(now.saturating_sub(volume.deleted_seconds).max(0))),
            format!("in {}", human_duration(volume.expires_seconds.saturating_sub(now).max(0))),
        ]
    };

    let heading = ["NAMESPACE", "CLAIM", "NODE", "FORMAT", "SIZE", "DELETED", "EXPIRES"];
    let rows = std::iter::once(heading.map(str::to_owned).to_vec()).chain(entries.iter().map(row));
    daemon::print_stdout(&Table::default().format_rows(&rows.collect::<Vec<_>>()));
}

fn format_name(format: VolumeFormat) -> &'static str {
    match format {
        VolumeFormat::Block => "block",
        format => fs_type(format).unwrap_or("directory"),
    }
}

/// Lists all namespaces unless one is given, because a node's disk is shared by all.
async fn list(session: &Session, target: &ClusterFlags) -> anyhow::Result<()> {
    let mut volumes = list_bound(&session.client).await?;
    volumes.retain(|it| target.namespace.iter().all(|name| *name == it.volume.claim.namespace));
    if volumes.is_empty() {
        outln!("No local volumes found.");
        return Ok(());
    }

    let scope = Scope { projection: vec!["metadata.name".to_owned()], ..Scope::default() };
    let nodes = session.client.list::<Node>(&scope).await.ok();
    let is_removed = |name: &String| {
        let is_named = |node: &Node| node.metadata.name.as_ref() == Some(name);
        nodes.as_ref().is_some_and(|(nodes, _)| !nodes.iter().any(is_named))
    };

    let now = Clock::system().now();
    let row = |bound: &BoundVolume| {
        let volume = &bound.volume;
        let spec = volume.object.spec.clone().unwrap_or_default();
        let capacity = spec.capacity.and_then(|mut it| it.remove("storage")).unwrap_or_default();

        let Key { namespace, name } = volume.claim.clone();
        vec![
            namespace,
            name,
            volume.node.clone(),
            format_name(volume.local.format()).to_owned(),
            capacity.0,
            bound.backup_age(now),
            if is_removed(&volume.node) {
                "its node was removed".to_owned()
            } else {
                state(volume)
            },
        ]
    };

    let heading = ["NAMESPACE", "CLAIM", "NODE", "FORMAT", "CAPACITY", "LAST BACKUP", "STATUS"];
    let rows = std::iter::once(heading.map(str::to_owned).to_vec()).chain(volumes.iter().map(row));
    daemon::print_stdout(&Table::default().format_rows(&rows.collect::<Vec<_>>()));
    Ok(())
}

fn state(volume: &Volume) -> String {
    let activity = match (volume.progress(), volume.move_phase()) {
        (Some(progress), _) => progress.to_owned(),
        (_, Some(Phase::Copying(node))) => format!("moving to {node}"),
        (_, Some(Phase::Cancelling(node))) => format!("cancelling the move to {node}"),
        (_, Some(Phase::CleaningUp(node))) => {
            format!("waiting for a ready pod before deleting the copy on {node}")
        }
        _ if volume.is_populating() => "waiting to be filled".to_owned(),
        _ if volume.is_backup_requested() => "waiting for a backup".to_owned(),
        _ if volume.error().is_some() => "failed".to_owned(),
        _ if !volume.has_data() => "not used yet".to_owned(),
        _ => {
            return volume
                .backup_error()
                .map_or("ok".to_owned(), |error| format!("the backup failed: {error}"));
        }
    };
    volume
        .error()
        .map_or(activity.clone(), |error| format!("{activity}; the last attempt failed: {error}"))
}

/// Prints the state of volumes as it changes, until `is_done` holds for all. It receives each volume
/// with the time for which its state has not changed. Returns those that still exist.
pub(crate) async fn follow(
    cluster: &Cluster,
    names: &[String],
    is_done: impl Fn(&Volume, Duration) -> bool,
) -> anyhow::Result<Vec<Volume>> {
    let clock = Clock::system();
    let mut shown: BTreeMap<String, (String, Duration)> = BTreeMap::new();
    let mut last_response = clock.monotonic();

    loop {
        let mut volumes = match cluster.volumes().await {
            Ok(volumes) => volumes,
            Err(error) => {
                let is_temporary = error.downcast_ref().is_some_and(client::Error::is_unavailable);
                ensure!(is_temporary && clock.monotonic() - last_response < PATIENCE, error);
                tokio::time::sleep(POLL_INTERVAL).await;
                continue;
            }
        };
        volumes.retain(|volume| names.iter().any(|name| name == volume.name()));

        last_response = clock.monotonic();
        let mut all_done = true;
        for volume in &volumes {
            let name = volume.name();
            let state = state(volume);
            let is_new = shown.get(name).is_none_or(|(old, _)| *old != state);
            if is_new {
                shown.insert(name.to_owned(), (state.clone(), last_response));
            }

            let done = is_done(volume, last_response - shown[name].1);
            if is_new && !done {
                outln!("{}: {}", volume.claim, escape_terminal(&state));
            }
            all_done &= done;
        }

        if all_done {
            for name in names.iter().filter(|name| volumes.iter().all(|it| it.name() != *name)) {
                outln!("persistentvolume/{name} was deleted meanwhile");
            }
            return Ok(volumes);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Waits until volumes are filled, or one attempt has failed.
pub(crate) async fn follow_restores(cluster: &Cluster, names: &[String]) -> anyhow::Result<()> {
    let volumes = follow(cluster, names, |it, _| !it.is_populating() || has_failed(it)).await?;
    for volume in &volumes {
        if let Some(error) = volume.error().filter(|_| volume.is_populating()) {
            bail!(
                "cannot restore {}: {}. Ironclad keeps trying, and its pods wait. See 'ironclad volume list'",
                volume.claim,
                escape_terminal(error)
            );
        }
        outln!("{}: restored on {}", volume.claim, volume.node);
    }
    Ok(())
}

fn has_failed(volume: &Volume) -> bool {
    volume.error().is_some() && volume.progress().is_none()
}

fn names(volumes: &[Volume]) -> Vec<String> {
    volumes.iter().map(|volume| volume.name().to_owned()).collect()
}

fn age(time: jiff::Timestamp) -> String {
    human_duration((Clock::system().now().as_second() - time.as_second()).max(0))
}

async fn move_claim(session: &Session, args: &MoveArgs) -> anyhow::Result<()> {
    let cluster = session.volumes();
    let volume = cluster.volume_of(&Key::new(&session.namespace, &args.claim)).await?;
    let mut volumes = moves::with_companions(&cluster, volume).await?;

    let Some(to) = &args.to else {
        for volume in &volumes {
            match volume.move_phase() {
                Some(Phase::CleaningUp(source)) if args.force => {
                    moves::reassign(&cluster, volume, &source).await?
                }
                _ => moves::cancel(&cluster, volume).await?,
            }
        }

        let is_undone = |it: &Volume, _| !matches!(it.move_phase(), Some(Phase::Cancelling(_)));
        for volume in follow(&cluster, &names(&volumes), is_undone).await? {
            outln!("{}: stays on {}", volume.claim, volume.node);
        }
        return Ok(());
    };

    let unmanaged = if args.force { UnmanagedPods::Delete } else { UnmanagedPods::Keep };
    if !args.from_backup {
        return move_volumes(&cluster, &volumes, to, unmanaged).await;
    }

    let target = backup_target(session)?;
    let mut backups = Vec::new();
    volumes.retain(|volume| volume.node != *to || volume.is_populating());
    for volume in &volumes {
        ensure!(
            volume.node == *to || !cluster.is_node_ready(&volume.node).await?,
            "node {} is Ready and has newer data than any backup. Leave out --from-backup",
            volume.node
        );
        moves::check_target(&cluster, volume, to, unmanaged).await?;

        let backup = target
            .list(Some(&volume.claim))
            .await?
            .into_iter()
            .rfind(|it| it.volume == volume.name());
        ensure!(
            backup.is_some() || volume.claim.name != args.claim,
            "{} has no backup in {}",
            volume.claim,
            target.location
        );
        backups.push(backup);
    }

    let mut restoring = Vec::new();
    for (volume, backup) in volumes.iter().zip(&backups) {
        let Some(backup) = backup else {
            outln!(
                "{}: has no backup. Its pods wait until you accept the loss, as 'ironclad why' explains",
                volume.claim
            );
            moves::reassign(&cluster, volume, to).await?;
            continue;
        };

        if volume.node != *to {
            announce(backup, &volume.claim);
            moves::replace_with_backup(&cluster, volume, to, backup, None).await?;
        }
        restoring.push(volume.name().to_owned());
    }
    follow_restores(&cluster, &restoring).await
}

/// Moves volumes to the node `to`, and waits until their old copies are deleted.
pub(crate) async fn move_volumes(
    cluster: &Cluster,
    volumes: &[Volume],
    to: &str,
    unmanaged: UnmanagedPods,
) -> anyhow::Result<()> {
    for volume in volumes.iter().filter(|volume| volume.node != to) {
        let Key { namespace, name } = &volume.claim;
        if !cluster.is_node_ready(&volume.node).await? {
            let last = volume.last_backup().with_context(|| {
                format!(
                    "node {} is not Ready, and {} has no backup. Bring the node back",
                    volume.node, volume.claim
                )
            })?;
            bail!(
                "node {} is not Ready. The last backup of {} is {} old. To give up everything written since, \
                 make sure that the node is off, and run '{}'",
                volume.node,
                volume.claim,
                age(last),
                command!(
                    "ironclad volume move -n {} {} --to {} --from-backup",
                    namespace,
                    name,
                    to
                )
            );
        }
        moves::check_target(cluster, volume, to, unmanaged).await?;
    }

    for volume in volumes {
        // Its progress may have been updated since it was read.
        moves::request(cluster, &cluster.volume(volume.name()).await?, to).await?;
    }

    let is_done = |volume: &Volume, unchanged_for| match volume.move_phase() {
        None => true,
        Some(Phase::CleaningUp(_)) => unchanged_for > PATIENCE,
        Some(_) if volume.progress() == Some(moves::WAITING_FOR_COMPANIONS) => {
            unchanged_for > Duration::from_secs(10)
        }
        Some(_) => has_failed(volume) && unchanged_for > Duration::from_secs(10),
    };

    // A volume that has failed is the reason why the others wait.
    let mut volumes = follow(cluster, &names(volumes), is_done).await?;
    volumes.sort_by_key(|volume| volume.error().is_none());
    for volume in volumes {
        let claim = &volume.claim;
        match volume.move_phase() {
            None if volume.node == to => outln!("{claim}: is on {to}"),
            None => bail!("the move of {claim} was cancelled"),
            Some(Phase::CleaningUp(node)) => bail!(
                "{claim} has moved to {to}, but {node} still has its copy: {}. See '{}'",
                escape_terminal(volume.error().unwrap_or("no pod is ready yet")),
                command!("ironclad why -n {}", claim.namespace)
            ),
            Some(_) => bail!(
                "cannot move {claim}: {}. Nothing on {} was changed. Ironclad keeps trying, until you run \
                 '{}'",
                escape_terminal(volume.error().unwrap_or_default()),
                volume.node,
                command!("ironclad volume move -n {} {} --cancel", claim.namespace, claim.name)
            ),
        }
    }
    Ok(())
}

/// Moves all local volumes away from a cordoned node.
pub(crate) async fn evacuate(
    cluster: &Cluster,
    node: &str,
    unmanaged: UnmanagedPods,
) -> anyhow::Result<()> {
    loop {
        let mut bound = list_bound(cluster.client()).await?;
        bound.retain(|it| it.volume.node == node);
        let Some(volume) = bound.iter().find(|it| !it.is_ephemeral && it.volume.has_data()) else {
            let is_ephemeral = |volume: &Volume| {
                bound.iter().any(|it| it.is_ephemeral && it.volume.name() == volume.name())
            };
            let mut left = cluster.volumes().await?;
            left.retain(|volume| volume.node == node && !is_ephemeral(volume));
            ensure!(
                left.is_empty(),
                "these PersistentVolumes cannot move, because they have no claim or no data yet: {}. \
                 Delete or use them, or leave out --move-volumes",
                names(&left).join(", ")
            );
            return Ok(());
        };

        let volume = volume.volume.clone();
        let requested = volume.move_phase();
        let claim = volume.claim.clone();
        let group = moves::with_companions(cluster, volume).await?;
        let to = match requested {
            Some(Phase::Copying(to)) => to,
            _ => moves::choose_target(cluster, &group, unmanaged)
                .await
                .with_context(|| format!("cannot move {claim}"))?,
        };
        move_volumes(cluster, &group, &to, unmanaged).await?;
    }
}

fn backup_target(session: &Session) -> anyhow::Result<Target> {
    Target::open(&Settings::load(session.require_local("restoring a volume")?)?.backup)
}

/// Says which backup is about to be restored.
pub(crate) fn announce(backup: &VolumeBackup, claim: &Key) {
    outln!(
        "{claim}: restoring backup {} of {}, which is {} old",
        backup.short_id(),
        backup.claim_key(),
        age(backup.created_at)
    );
}

async fn restore_claim(session: &Session, args: &RestoreArgs) -> anyhow::Result<()> {
    let cluster = session.volumes();
    let target = backup_target(session)?;
    let source = Key::new(&session.namespace, &args.claim);

    let mut backups = target.list(Some(&source)).await?;
    backups.retain(|backup| {
        args.backup.iter().all(|id| !id.is_empty() && backup.snapshot.starts_with(id))
    });
    let backup = restore::newest_backup(&backups)?.with_context(|| {
        let which = args.backup.as_ref().map(|id| format!(" {id}")).unwrap_or_default();
        format!("{source} has no backup{which} in {}. See 'ironclad backup list'", target.location)
    })?;

    let name = match &args.to {
        Some(name) => name.clone(),
        None if restore::is_data_gone(&cluster, &source).await? => args.claim.clone(),
        None => format!("{}-restored", args.claim),
    };
    let to = Destination {
        claim: Key::new(&session.namespace, name),
        node: args.node.clone(),
        class: args.storage_class.clone(),
    };

    let volume = restore::restore_claim(&cluster, &target, backup, &to).await?;
    announce(backup, &to.claim);
    follow_restores(&cluster, std::slice::from_ref(&volume)).await?;

    if volume == backup.volume {
        outln!(
            "Restart the pods that have been running since the data disappeared. They cannot see it."
        );
    }
    Ok(())
}
