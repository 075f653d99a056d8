//! `ironclad volume restore` and `move --from-backup`, which read the backup target of this host.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use apimachinery::time::human_duration;
use client::Key;
use commands::cmd::volume::{MoveArgs, RestoreArgs, recorded_state};
use commands::context::Session;
use commands::printers::escape_terminal;
use daemon::{Clock, outln};
use host::settings::Settings;
use operations::volumes::Volume;
use volume_controller::Cluster;
use volume_controller::moves::{self, UnmanagedPods};
use volume_controller::reassign::{reassign, replace_with_backup};
use volume_controller::repository::{Target, VolumeBackup};
use volume_controller::restore::{self, Destination};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// How long a command waits for a restarting API server.
const PATIENCE: Duration = Duration::from_secs(120);

/// Prints the state of volumes as it changes, until `is_done` holds for all. Returns those that
/// still exist.
pub(crate) async fn follow(
    cluster: &Cluster,
    names: &[String],
    is_done: impl Fn(&Volume) -> bool,
) -> anyhow::Result<Vec<Volume>> {
    let clock = Clock::system();
    let mut shown: BTreeMap<String, String> = BTreeMap::new();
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
            let state = recorded_state(volume).unwrap_or("waiting".to_owned());
            let is_new = shown.insert(name.to_owned(), state.clone()).as_ref() != Some(&state);

            let done = is_done(volume);
            if is_new && !done {
                outln!("{}: {}", volume.claim, escape_terminal(&state));
            }
            all_done &= done;
        }

        if all_done {
            for name in
                names.iter().filter(|name| volumes.iter().all(|volume| volume.name() != *name))
            {
                outln!("persistentvolume/{name} was deleted meanwhile");
            }
            return Ok(volumes);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Waits until volumes are filled, or one attempt has failed.
pub(crate) async fn follow_restores(cluster: &Cluster, names: &[String]) -> anyhow::Result<()> {
    let volumes =
        follow(cluster, names, |volume| !volume.is_populating() || has_failed(volume)).await?;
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

fn age(time: jiff::Timestamp) -> String {
    human_duration((Clock::system().now().as_second() - time.as_second()).max(0))
}

/// Gives up the data on a lost node, and restores the last backups on another.
pub(crate) async fn move_from_backup(session: &Session, args: &MoveArgs) -> anyhow::Result<()> {
    let to = args.to.as_ref().context("--from-backup needs --to")?;
    let unmanaged = if args.force { UnmanagedPods::Delete } else { UnmanagedPods::Keep };
    let cluster = connect(session);
    let volume = cluster.volume_of(&Key::new(&session.namespace, &args.claim)).await?;
    if volume.node == *to && !volume.is_populating() {
        ensure!(
            !restore::is_data_gone(&cluster, &volume.claim).await?,
            "{} is already on node {to}. To restore it there, run '{}'",
            volume.claim,
            shell::command!("ironclad volume restore -n {} {}", session.namespace, args.claim)
        );
    }
    let mut volumes = moves::with_companions(&cluster, volume).await?;

    let target = backup_target(session)?;
    let mut backups = Vec::new();
    volumes.retain(|volume| volume.node != *to || volume.is_populating());
    for volume in &volumes {
        ensure!(
            volume.node == *to
                || !cluster.is_node_ready(&volume.node).await?
                || restore::is_data_gone(&cluster, &volume.claim).await?,
            "node {} is Ready and has newer data than any backup. Leave out --from-backup",
            volume.node
        );
        moves::check_target(&cluster, std::slice::from_ref(volume), to, unmanaged).await?;

        let backup = target
            .list(Some(&volume.claim))
            .await?
            .into_iter()
            .rfind(|backup| backup.volume == volume.name());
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
            reassign(&cluster, volume, to).await?;
            continue;
        };

        if volume.node != *to {
            announce(backup, &volume.claim);
            replace_with_backup(&cluster, volume, to, backup, None).await?;
        }
        restoring.push(volume.name().to_owned());
    }
    follow_restores(&cluster, &restoring).await
}

fn connect(session: &Session) -> Cluster {
    Cluster::new(session.channel(), session.channel())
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

pub(crate) async fn restore_claim(session: &Session, args: &RestoreArgs) -> anyhow::Result<()> {
    let cluster = connect(session);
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
