//! The snapshot before a release, which is an ordinary RecoveryPoint (ADR 50).

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::ensure;
use client::client::DeleteOptions;
use kinds::RecoveryPoint;
use kinds::recovery_point::{BackupState, PointPhase, Trigger};
use tokio::time::Instant;

use super::deployed::Deployed;
use crate::cmd::restore::poll;

/// How long a release waits for the volume controller to begin.
const START_PATIENCE: Duration = Duration::from_secs(120);

/// Saves the namespace's volumes, and returns the name of the RecoveryPoint.
pub(super) async fn take(
    deployed: &Deployed,
    release: u32,
    trigger: Trigger,
    claims: &BTreeSet<String>,
) -> anyhow::Result<String> {
    deployed.say("Taking a snapshot of the volumes. --no-snapshot skips that");
    let client = deployed.client();
    let mut point = RecoveryPoint::default();
    point.metadata.generate_name = Some(format!("before-{}-{release}-", deployed.project));
    point.metadata.namespace = Some(deployed.namespace().to_owned());
    point.spec.trigger = trigger;
    point = client.create(&point).await?;

    let name = point.metadata.name.clone().unwrap_or_default();
    let started_at = Instant::now();
    while !point.status.phase.is_finished() {
        if point.status.phase == PointPhase::Pending && started_at.elapsed() > START_PATIENCE {
            let _needs_more_rights = client
                .delete::<RecoveryPoint>(deployed.namespace(), &name, DeleteOptions::default())
                .await;
            anyhow::bail!("the volume controller has not begun. See 'ironclad status'");
        }
        point = poll(async || client.get(deployed.namespace(), &name).await).await?;
    }

    let status = point.status;
    ensure!(status.phase != PointPhase::Failed, "{}", status.message);
    for claim in claims {
        match status.volumes.iter().find(|volume| volume.claim_name == *claim) {
            Some(volume) => {
                ensure!(volume.state <= BackupState::Unknown, "{claim}: {}", volume.message)
            }
            None => eprintln!("warning: the snapshot lacks the volume {claim}, as backups do"),
        }
    }
    Ok(name)
}
