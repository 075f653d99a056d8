//! Has one or more nodes take snapshots of one moment.
//!
//! Each node first copies while its pods run. All then pause, and none resumes before all have
//! paused. So no snapshot has the effect of a write that another one lacks.

use futures::future::join_all;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use wire::apiserver::{AdvanceCaptureRequest, CaptureRequest, CaptureStage, CapturedVolume};

use super::Backups;
use crate::cluster::node_error;
use crate::error::{Error, Result};

/// The capture of one node.
struct Participant {
    request: CaptureRequest,
    /// Cancelled when it has ended, or to end it.
    ended: CancellationToken,
    /// Why it could not be advanced.
    error: Mutex<Option<Error>>,
}

impl Participant {
    async fn capture(&self, backups: &Backups) -> Result<Vec<CapturedVolume>> {
        let mut nodes = backups.cluster.nodes();
        let reply = self.ended.run_until_cancelled(nodes.capture(self.request.clone())).await;
        self.ended.cancel();

        match reply {
            Some(reply) => Ok(reply.map_err(node_error)?.into_inner().volumes),
            None => Err(self.error.lock().take().unwrap_or(Error::NoSnapshotSaved)),
        }
    }

    async fn advance(&self, backups: &Backups, stage: CaptureStage) {
        let CaptureRequest { node, rendezvous, .. } = self.request.clone();
        let request = AdvanceCaptureRequest { node, rendezvous, stage: stage.into() };

        let mut nodes = backups.cluster.nodes();
        if let Some(Err(status)) =
            self.ended.run_until_cancelled(nodes.advance_capture(request)).await
        {
            *self.error.lock() = Some(node_error(status));
            self.ended.cancel();
        }
    }
}

/// Returns the result of each request. A node that fails does not hold up the others.
pub(super) async fn together(
    backups: &Backups,
    requests: Vec<CaptureRequest>,
) -> Vec<Result<Vec<CapturedVolume>>> {
    let has_several = requests.len() > 1;
    let rendezvous =
        if has_several { hex::encode(rand::random::<[u8; 16]>()) } else { String::new() };
    let participants = Vec::from_iter(requests.into_iter().map(|request| Participant {
        request: CaptureRequest { rendezvous: rendezvous.clone(), ..request },
        ended: CancellationToken::new(),
        error: Mutex::default(),
    }));

    let advance =
        |stage| join_all(participants.iter().map(move |node| node.advance(backups, stage)));
    let conduct = async {
        if has_several {
            advance(CaptureStage::Prepared).await;
            let _alone = backups.pausing.lock().await;
            advance(CaptureStage::Paused).await;
            advance(CaptureStage::Released).await;
        }
    };
    tokio::join!(join_all(participants.iter().map(|node| node.capture(backups))), conduct).0
}
