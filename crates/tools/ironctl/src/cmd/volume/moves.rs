//! `ironclad volume move`, and the moves of a drain. They create a VolumeMove, and follow it.

use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use client::client::Scope;
use client::{Client, Key, Patch};
use daemon::{Clock, outln};
use kinds::volume_move::{
    CancelMode, FAILED, MovePhase, MoveResult, STALLED, VolumeMove, VolumeMoveSpec,
};
use serde_json::json;
use shell::command;
use volume_inventory::Volume;
use wire::apiserver::volumes_client::VolumesClient;

use crate::context::{ClusterFlags, Session};
use crate::printers::escape_terminal;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How long a command waits for the controller, for a ready pod, and for a restarting API server.
const PATIENCE: Duration = Duration::from_secs(120);
/// How long a command follows a move that keeps failing.
const STALL_PATIENCE: Duration = Duration::from_secs(10);

/// How much of a claim's name a generated name starts with.
const MAX_PREFIX_CHARS: usize = 50;

/// Arguments of `volume move`.
#[derive(Debug, clap::Args)]
#[command(after_help = "The other local volumes of the same pods move too. The move continues if \
    you interrupt this command.")]
pub struct MoveArgs {
    /// The cluster and the namespace.
    #[command(flatten)]
    pub target: ClusterFlags,
    /// Name of the PersistentVolumeClaim
    pub claim: String,
    /// Node to move to [default: the suitable one with the most free space]
    #[arg(long, value_name = "NODE")]
    pub to: Option<String>,
    /// Give up the data on a lost node, and restore the last backup instead
    #[arg(long, requires = "to")]
    pub from_backup: bool,
    /// Also delete pods that have no controller. With --cancel, return to the source's old copy
    #[arg(long)]
    pub force: bool,
    /// Undo a move that has not finished
    #[arg(long, conflicts_with_all = ["to", "from_backup"])]
    cancel: bool,
}

pub(super) async fn run(session: &Session, args: &MoveArgs) -> anyhow::Result<()> {
    let claim = Key::new(&session.namespace, &args.claim);
    if args.cancel {
        let mode = if args.force { CancelMode::Force } else { CancelMode::Safe };
        return cancel(session, &claim, mode).await;
    }

    let spec = VolumeMoveSpec {
        claim_name: args.claim.clone(),
        target_node: args.to.clone(),
        delete_unmanaged_pods: args.force,
        cancel: None,
    };
    move_claim(&session.client, &session.namespace, spec).await
}

/// Moves all local volumes away from a cordoned node.
pub(crate) async fn evacuate(
    client: &Client,
    node: &str,
    delete_unmanaged_pods: bool,
) -> anyhow::Result<()> {
    let mut bound = loop {
        let mut bound = volume_inventory::list_bound(client).await?;
        bound.retain(|bound| bound.volume.node == node);
        let next = bound.iter().find(|bound| !bound.is_ephemeral && bound.volume.has_data());
        let Some(Key { namespace, name }) = next.map(|next| next.volume.claim.clone()) else {
            break bound;
        };

        let spec = VolumeMoveSpec { claim_name: name, delete_unmanaged_pods, ..Default::default() };
        move_claim(client, &namespace, spec).await?;
    };

    bound.retain(|bound| bound.is_ephemeral);
    let is_ephemeral =
        |volume: &Volume| bound.iter().any(|bound| bound.volume.name() == volume.name());
    let mut left = volume_inventory::list(client).await?;
    left.retain(|volume| volume.node == node && !is_ephemeral(volume));
    ensure!(
        left.is_empty(),
        "these PersistentVolumes cannot move, because they have no claim or no data yet: {}. \
         Delete or use them, or leave out --move-volumes",
        Vec::from_iter(left.iter().map(Volume::name)).join(", ")
    );
    Ok(())
}

/// Starts a move, or resumes following the same one, and waits until it has finished.
async fn move_claim(client: &Client, namespace: &str, spec: VolumeMoveSpec) -> anyhow::Result<()> {
    let claim = Key::new(namespace, &spec.claim_name);
    let is_same = |object: &VolumeMove| {
        let targets = [object.spec.target_node.as_ref(), Some(&object.status.target_node)];
        let is_given_up = object.status.result.is_some_and(|result| result != MoveResult::Moved);
        let has_moved = object.status.result.is_some();
        !is_given_up
            && spec.target_node.as_ref().map_or(!has_moved, |to| targets.contains(&Some(to)))
    };

    let object = match unfinished_moves(client, &claim).await?.into_iter().find(is_same) {
        Some(object) => object,
        None => {
            let mut object = VolumeMove { spec, ..VolumeMove::default() };
            let prefix: String = claim.name.chars().take(MAX_PREFIX_CHARS).collect();
            object.metadata.namespace = Some(claim.namespace.clone());
            object.metadata.generate_name = Some(format!("{}-", prefix.trim_end_matches('.')));
            client.create(&object).await?
        }
    };

    let VolumeMove { metadata, status, .. } = follow(client, &claim, object).await?;
    let name = metadata.name.unwrap_or_default();
    let target = &status.target_node;
    let cause = status.true_condition(FAILED).or(status.true_condition(STALLED));
    let cause = cause.map(|condition| escape_terminal(&condition.message));

    match (status.phase, status.result) {
        (MovePhase::Finished, Some(MoveResult::Moved)) => {}
        (_, Some(MoveResult::Cancelled)) => bail!("the move of {claim} was cancelled"),
        (_, Some(MoveResult::Failed)) => {
            bail!("cannot move {claim}: {}", cause.unwrap_or_default())
        }
        (MovePhase::Switched | MovePhase::CleaningUp, _) => bail!(
            "{claim} has moved to {target}, but its old copy is not deleted yet: {}. See '{}'. To \
             stop waiting for a ready pod, run '{}'",
            cause.unwrap_or("no pod is ready".to_owned()),
            command!("ironclad why -n {}", claim.namespace),
            command!("kubectl delete -n {} volumemove {}", claim.namespace, name)
        ),
        _ => bail!(
            "cannot move {claim}: {}. Ironclad keeps trying, until you run '{}'",
            cause.unwrap_or("the volume controller has not started the move".to_owned()),
            command!("ironclad volume move -n {} {} --cancel", claim.namespace, claim.name)
        ),
    }

    let companions = status.volumes.iter().filter(|moved| moved.claim_name != claim.name);
    for name in companions.map(|moved| &moved.claim_name).chain([&claim.name]) {
        outln!("{}/{name}: is on {target}", claim.namespace);
    }
    Ok(())
}

async fn cancel(session: &Session, claim: &Key, mode: CancelMode) -> anyhow::Result<()> {
    let client = &session.client;
    let moves = unfinished_moves(client, claim).await?;
    if moves.is_empty() {
        return unseal(session, claim).await;
    }

    // A move that has its result only waits to delete a spare copy.
    let is_running = |object: &VolumeMove| object.status.result.is_none();
    let has_running = moves.iter().any(is_running);
    for object in moves.iter().filter(|object| is_running(object) || !has_running) {
        let key = Key::from_meta(&object.metadata);
        let patch = json!({"metadata": {"uid": object.metadata.uid}, "spec": {"cancel": mode}});
        let object = client.patch(&key.namespace, &key.name, Patch::Merge(patch)).await?;

        let status = follow(client, claim, object).await?.status;
        match (status.phase, status.result) {
            (MovePhase::CleaningUp | MovePhase::Finished, Some(MoveResult::Moved)) => {
                bail!("{claim} is on {} already. Move it back", status.target_node)
            }
            (MovePhase::CleaningUp | MovePhase::Finished, _) => {}
            (MovePhase::Switched, _) if mode == CancelMode::Safe => bail!(
                "{claim} is on {} already. Run '{}' and move it back, or add --force to return to \
                 its old copy, which gives up everything written since",
                status.target_node,
                command!("kubectl delete -n {} volumemove {}", key.namespace, key.name)
            ),
            _ => bail!(
                "cannot cancel the move of {claim}: {}. Ironclad keeps trying",
                escape_terminal(&status.activity())
            ),
        }

        if status.volumes.is_empty() {
            outln!("{claim}: the move was cancelled before it started");
        }
        for moved in &status.volumes {
            outln!("{}/{}: stays on {}", claim.namespace, moved.claim_name, moved.source_node);
        }
    }
    Ok(())
}

/// A restore of the cluster may have forgotten the move that sealed a volume. Only an administrator
/// may call a node.
async fn unseal(session: &Session, claim: &Key) -> anyhow::Result<()> {
    let bound = match volume_inventory::list_bound(&session.client).await {
        Err(error) if error.is_forbidden() => bail!("{claim} is not moving"),
        listed => listed?,
    };
    let volume = bound.iter().map(|bound| &bound.volume).find(|volume| volume.claim == *claim);
    let volume = volume.with_context(|| format!("claim {claim} has no local volume"))?;
    ensure!(!volume.is_locked(), "{claim} is still locked by a move. Try again in a minute");

    let unsealed =
        VolumesClient::new(session.channel()).unseal(volume.request(&volume.node, "")).await;
    unsealed.map_err(|status| anyhow::anyhow!("{}", escape_terminal(status.message())))?;
    outln!("{claim}: stays on {}", volume.node);
    Ok(())
}

async fn unfinished_moves(client: &Client, claim: &Key) -> anyhow::Result<Vec<VolumeMove>> {
    let scope = Scope { namespace: claim.namespace.clone(), ..Scope::default() };
    let (mut moves, _) = match client.list::<VolumeMove>(&scope).await {
        Err(error) if error.is_not_found() => {
            bail!("the API server does not serve VolumeMoves. Finish upgrading the cluster first")
        }
        listed => listed?,
    };

    moves.retain(|object| object.is_moving(&claim.name));
    Ok(moves)
}

/// Prints what a move does, until it has finished or stops advancing. Returns its last state.
async fn follow(
    client: &Client,
    claim: &Key,
    mut object: VolumeMove,
) -> anyhow::Result<VolumeMove> {
    let key = Key::from_meta(&object.metadata);
    let clock = Clock::system();
    let mut shown = String::new();
    let mut last_response = clock.monotonic();
    let mut last_change = last_response;
    let state = |object: &VolumeMove| {
        (object.status.phase, object.status.true_condition(STALLED).is_some())
    };

    loop {
        let patience = match (state(&object), object.spec.cancel) {
            ((MovePhase::Finished, _), _) => return Ok(object),
            ((_, true), _) | ((MovePhase::Switched, _), Some(CancelMode::Safe)) => STALL_PATIENCE,
            ((MovePhase::Pending | MovePhase::Switched, _), _) => PATIENCE,
            _ => Duration::MAX,
        };
        if last_response - last_change > patience {
            return Ok(object);
        }

        // Most moves are pending only for a moment.
        let activity = object.status.activity();
        let is_late = last_response - last_change > STALL_PATIENCE;
        if activity != shown && (is_late || !object.status.volumes.is_empty()) {
            outln!("{claim}: {}", escape_terminal(&activity));
            shown = activity;
        }

        tokio::time::sleep(POLL_INTERVAL).await;
        let latest = match client.get::<VolumeMove>(&key.namespace, &key.name).await {
            Ok(latest) if latest.metadata.uid == object.metadata.uid => latest,
            Err(error)
                if error.is_unavailable() && clock.monotonic() - last_response < PATIENCE =>
            {
                continue;
            }
            Err(error) if !error.is_not_found() => return Err(error.into()),
            _ => bail!("VolumeMove {key} was deleted. See 'ironclad volume list'"),
        };

        last_response = clock.monotonic();
        if state(&latest) != state(&object) {
            last_change = last_response;
        }
        object = latest;
    }
}
