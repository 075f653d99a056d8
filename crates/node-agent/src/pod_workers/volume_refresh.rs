//! Refreshes the volumes of a running pod: when the watch manager reports a change, and
//! periodically.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;

use super::{PodWorker, RESYNC_PERIOD};
use crate::pod::RuntimePod;
use crate::volumes;
use crate::volumes::watch_manager::StaleFlag;

/// How often to refresh volumes that have no watch, or whose refresh failed.
pub(super) const VOLUME_POLL_INTERVAL: Duration = Duration::from_secs(10);

/// Whether and when a pod's volumes need a refresh.
pub(super) struct VolumeRefresh {
    pub(super) stale: StaleFlag,
    /// When the volumes were last refreshed. `None` for a newly adopted pod.
    pub(super) refreshed_at: Option<Duration>,
}

impl PodWorker {
    /// Returns the delay until the volumes must be polled, if that is sooner than the regular
    /// resync.
    pub(super) fn next_refresh(&self, pod: &Pod) -> Option<Duration> {
        let due = volumes::needs_polling(pod) || self.volumes.stale.is_set();
        (due && self.lifecycle.has_volumes()).then_some(VOLUME_POLL_INTERVAL)
    }

    /// Refreshes the volumes if their sources changed, and periodically to renew tokens.
    pub(super) async fn refresh_volumes(&mut self, pod: &Arc<Pod>, runtime_pod: &RuntimePod) {
        let now = self.deps.ctx.clock.monotonic();
        let period =
            if volumes::needs_polling(pod) { VOLUME_POLL_INTERVAL } else { RESYNC_PERIOD / 2 };
        let stale = self.volumes.stale.take();

        let fresh = !stale
            && self
                .volumes
                .refreshed_at
                .is_some_and(|refreshed_at| now.saturating_sub(refreshed_at) < period);

        if fresh || !volumes::needs_refresh(pod) {
            return;
        }

        self.volumes.refreshed_at = Some(now);
        let ips = runtime_pod.sandboxes.first().map(|s| s.ips.clone()).unwrap_or_default();
        if let Err(error) = self.starter.prepare_volumes(pod, ips).await {
            tracing::warn!(%error, "failed to refresh pod volumes");
            self.volumes.stale.set();
        }
    }
}
