//! Periodically compacts the store's history up to the revision that was current one interval ago.
//!
//! Several API servers, including kube-apiservers on the same etcd, coordinate so that one compacts
//! per interval. Upstream: `k8s.io/apiserver/pkg/storage/etcd3/compact.go`.

use std::time::Duration;

use daemon::Context;

use super::etcd::Etcd;

/// Compacts once per `interval` until shutdown.
pub(crate) async fn run(etcd: Etcd, interval: Duration, ctx: Context) {
    let mut version = 0;
    let mut revision = 0;
    loop {
        tokio::select! {
            () = ctx.shutdown.cancelled() => return,
            () = tokio::time::sleep(daemon::jitter(interval)) => {}
        }

        match etcd.compact(version, revision).await {
            Ok(round) => {
                tracing::debug!(revision, turn = round.next_version, "compaction");
                version = round.next_version;
                revision = round.current_revision;
            }
            Err(error) => tracing::info!(%error, "failed to compact the store, will retry"),
        }
    }
}
