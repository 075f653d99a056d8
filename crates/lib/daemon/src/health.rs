//! The readiness state of a process, which `net::health_endpoints` serves.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

/// The readiness check that fails until a standalone process has finished starting.
const STARTUP_CHECK: &str = "start";

/// The readiness check that fails from the signal to shut down until the process exits.
const SHUTDOWN_CHECK: &str = "shutdown";

/// The names of the failing readiness checks. The daemon is ready when there are none.
#[derive(Clone, Debug, Default)]
pub struct Health(Arc<watch::Sender<Vec<&'static str>>>);

impl Health {
    /// Marks the readiness check `check` as failing.
    pub fn set_not_ready(&self, check: &'static str) {
        self.0.send_modify(|checks| {
            if !checks.contains(&check) {
                checks.push(check);
            }
        });
    }

    /// Marks the readiness check `check` as passing.
    pub fn set_ready(&self, check: &'static str) {
        self.0.send_modify(|checks| checks.retain(|failing| *failing != check));
    }

    /// Marks the process as not ready until `started` is called.
    pub fn starting(&self) {
        self.set_not_ready(STARTUP_CHECK);
    }

    /// Marks startup as complete.
    pub fn started(&self) {
        self.set_ready(STARTUP_CHECK);
    }

    /// Returns whether startup is complete.
    #[must_use]
    pub fn has_started(&self) -> bool {
        !self.0.borrow().contains(&STARTUP_CHECK)
    }

    /// Fails readiness for good, and waits for `delay` so that load balancers notice. A process that
    /// is still starting has no traffic, and does not wait.
    pub async fn drain(&self, delay: Duration) {
        self.set_not_ready(SHUTDOWN_CHECK);

        if self.has_started() && !delay.is_zero() {
            tracing::info!(delay_s = delay.as_secs(), "draining before shutdown");
            tokio::time::sleep(delay).await;
        }
    }

    /// Returns whether the process has been told to shut down.
    #[must_use]
    pub fn is_draining(&self) -> bool {
        self.0.borrow().contains(&SHUTDOWN_CHECK)
    }

    /// Waits until the process has been told to shut down.
    pub async fn wait_until_draining(&self) {
        let mut checks = self.0.subscribe();
        // We hold the sender, so the channel stays open.
        let _draining = checks.wait_for(|checks| checks.contains(&SHUTDOWN_CHECK)).await;
    }

    /// Waits until all readiness checks pass.
    pub(crate) async fn wait_until_ready(&self) {
        let mut checks = self.0.subscribe();
        // We hold the sender, so the channel stays open.
        let _ready = checks.wait_for(Vec::is_empty).await;
    }

    /// Returns the names of the failing readiness checks.
    #[must_use]
    pub fn failing_checks(&self) -> Vec<&'static str> {
        self.0.borrow().clone()
    }
}
