//! `ironclad volume restore` and `ironclad volume move --from-backup`.

use anyhow::{Context as _, ensure};
use client::Key;
use kinds::restore::{NamespaceRestoreSpec, RestoreOptions, RestoreReason};

use super::moves::MoveArgs;
use crate::cmd::restore::{RequestedRestore, RestoreFlags};
use crate::context::{ClusterFlags, Session};

/// Arguments of `volume restore`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "It shows all copies first, and stops if it would pass over a newer one. Under \
    the old name, the other claims of the same pods are restored too."
)]
pub struct RestoreArgs {
    #[command(flatten)]
    pub(super) target: ClusterFlags,
    /// Name of the PersistentVolumeClaim that was backed up
    claim: String,
    /// Claim to restore into [default: CLAIM, or CLAIM-restored if CLAIM keeps its data]
    #[arg(long, value_name = "CLAIM")]
    to: Option<String>,
    #[command(flatten)]
    flags: RestoreFlags,
    /// Also delete pods that have no controller
    #[arg(long)]
    force: bool,
}

async fn request(session: &Session, options: RestoreOptions) -> anyhow::Result<RequestedRestore> {
    let spec = NamespaceRestoreSpec {
        namespace: session.namespace.clone(),
        options,
        ..Default::default()
    };
    RequestedRestore::with_own_rights(&session.client, spec).await
}

pub(super) async fn run(session: &Session, args: &RestoreArgs) -> anyhow::Result<()> {
    let mut options = RestoreOptions {
        claim_name: Some(args.claim.clone()),
        target_claim_name: args.to.clone(),
        delete_unmanaged_pods: args.force,
        ..args.flags.options()
    };

    let mut restore = request(session, options.clone()).await?;
    if args.to.is_none() && restore.failure() == Some(RestoreReason::ClaimHasData) {
        options.target_claim_name = Some(format!("{}-restored", args.claim));
        restore = request(session, options).await?;
    }
    restore.follow().await
}

/// Gives up the data on a lost node, and restores the last backups on another.
pub(super) async fn move_from_backup(session: &Session, args: &MoveArgs) -> anyhow::Result<()> {
    let claim = Key::new(&session.namespace, &args.claim);
    let bound = volume_inventory::list_bound(&session.client).await?;
    let volume = bound.iter().map(|bound| &bound.volume).find(|volume| volume.claim == claim);
    let volume = volume.with_context(|| format!("claim {claim} has no local volume"))?;

    let node = &volume.node;
    let general_command =
        shell::command!("ironclad volume restore -n {} {}", claim.namespace, claim.name);
    ensure!(
        args.to.as_ref() != Some(node),
        "{claim} is already on node {node}. To restore it there, run '{general_command}'"
    );

    let options = RestoreOptions {
        claim_name: Some(args.claim.clone()),
        node: args.to.clone(),
        decline: vec![format!("node/{node}")],
        delete_unmanaged_pods: args.force,
        ..RestoreOptions::default()
    };
    let restore = request(session, options).await?;
    match restore.failure() {
        Some(RestoreReason::ClaimHasData) => anyhow::bail!(
            "node {node} is Ready and has newer data than any backup. Leave out --from-backup"
        ),
        Some(RestoreReason::NewerCopy | RestoreReason::Ambiguous) => restore
            .follow()
            .await
            .with_context(|| format!("choose a copy with '{general_command}'")),
        _ => restore.follow().await,
    }
}
