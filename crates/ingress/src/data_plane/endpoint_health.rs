//! Passive health checking. An endpoint that cannot be reached gets no traffic until it accepts a
//! connection again, which is much sooner than its node becomes NotReady.

use std::collections::HashSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use daemon::Context;
use parking_lot::RwLock;

use super::dialer::dial;
use crate::routing::backend::Endpoint;

const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// Probing stops after this long. An endpoint that still exists then costs one more request's wait.
const PROBE_PERIOD: Duration = Duration::from_secs(120);

/// Maximum number of endpoints that are probed at a time.
const FAILED_MAX: usize = 1024;

#[derive(Default)]
pub(super) struct EndpointHealth {
    failed: RwLock<HashSet<SocketAddr>>,
    /// Saves requests the lock.
    has_failed: AtomicBool,
}

impl EndpointHealth {
    /// Returns `endpoints` in the order in which to try them. The first is the one with the ID
    /// `preferred` or a random one, and the failed ones come last.
    pub(super) fn order<'a>(
        &'a self,
        endpoints: &'a [Endpoint],
        preferred: Option<u64>,
    ) -> impl Iterator<Item = &'a Endpoint> {
        let failed = self.has_failed.load(Ordering::Relaxed).then(|| {
            let failed = self.failed.read();
            Vec::from_iter(endpoints.iter().map(|endpoint| failed.contains(&endpoint.address)))
        });
        let is_failed = move |position: &usize| failed.as_ref().is_some_and(|all| all[*position]);

        let count = endpoints.len();
        let preferred =
            preferred.and_then(|id| endpoints.iter().position(|endpoint| endpoint.id == id));
        let first = preferred.unwrap_or_else(|| rand::random_range(0..count.max(1)));
        let rotated = (first..count).chain(0..first);

        let passes =
            rotated.clone().map(|index| (index, false)).chain(rotated.map(|index| (index, true)));
        passes
            .filter(move |(index, wants_failed)| is_failed(index) == *wants_failed)
            .map(|(index, _)| &endpoints[index])
    }

    /// Avoids `endpoint`, and probes it in the background.
    pub(super) fn report_failure(
        self: &Arc<Self>,
        endpoint: Endpoint,
        error: &dyn std::fmt::Display,
        ctx: &Context,
    ) {
        let mut failed = self.failed.write();
        if failed.len() >= FAILED_MAX || !failed.insert(endpoint.address) {
            return;
        }
        self.has_failed.store(true, Ordering::Relaxed);
        tracing::info!(endpoint = %endpoint.address, %error, "endpoint is unreachable");

        let health = self.clone();
        ctx.tasks.spawn(ctx.shutdown.clone().run_until_cancelled_owned(async move {
            let probe = async {
                tokio::time::sleep(PROBE_INTERVAL).await;
                while dial(endpoint, PROBE_INTERVAL).await.is_err() {
                    tokio::time::sleep(PROBE_INTERVAL).await;
                }
            };
            let _recovered = tokio::time::timeout(PROBE_PERIOD, probe).await;

            let mut failed = health.failed.write();
            failed.remove(&endpoint.address);
            health.has_failed.store(!failed.is_empty(), Ordering::Relaxed);
        }));
    }
}
