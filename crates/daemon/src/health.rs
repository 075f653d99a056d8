//! The readiness state of a process, which `net::health_endpoints` serves.

use std::sync::Arc;

use tokio::sync::watch;

/// The readiness check that fails until a standalone process has finished starting.
const STARTUP_CHECK: &str = "start";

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
