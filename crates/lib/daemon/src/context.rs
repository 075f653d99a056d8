//! The `Context` that is passed to a daemon, and the future that it returns.

use std::pin::Pin;

use tokio_util::sync::CancellationToken;

use crate::clock::Clock;
use crate::health::Health;
use crate::metrics::Metrics;
use crate::sockets::ListenSockets;
use crate::tasks::Tasks;

/// The future of a running daemon. It is boxed in the crate that defines it, because an unboxed
/// future is compiled again in every binary that awaits it.
pub type DaemonFuture<'a, T = ()> = Pin<Box<dyn Future<Output = anyhow::Result<T>> + Send + 'a>>;

/// The shared runtime facilities of one daemon. Clones share all state.
#[derive(Clone, Debug)]
pub struct Context {
    /// Spawns and supervises the daemon's tasks.
    pub tasks: Tasks,
    /// Cancelled when the daemon must shut down.
    pub shutdown: CancellationToken,
    /// The source of time.
    pub clock: Clock,
    /// The metrics registry.
    pub metrics: Metrics,
    /// The readiness state.
    pub health: Health,
    /// Opens the sockets that a hot restart passes to the next process.
    pub sockets: ListenSockets,
}

impl Context {
    /// Creates a context with the system clock.
    #[must_use]
    pub fn new(shutdown: CancellationToken) -> Self {
        Self {
            tasks: Tasks::new(shutdown.clone()),
            shutdown,
            clock: Clock::system(),
            metrics: Metrics::default(),
            health: Health::default(),
            sockets: ListenSockets::default(),
        }
    }

    /// Returns a context for work that may stop before the daemon does, such as a leader's. `scope`
    /// must be a child of the shutdown token.
    #[must_use]
    pub fn scoped(&self, scope: CancellationToken) -> Self {
        Self { tasks: self.tasks.scoped(scope.clone()), shutdown: scope, ..self.clone() }
    }

    /// Returns a context for the daemon `name`, which is embedded in this one. It is a
    /// [`child`](Self::child) with its own metrics registry.
    #[must_use]
    pub fn embedded_daemon(&self, name: &'static str) -> Self {
        Self { metrics: self.metrics.for_embedded_daemon(name), ..self.child() }
    }

    /// Returns a context for work that is stopped and joined separately. It has its own tasks and
    /// readiness, shares the clock and metrics, and shuts down with its parent.
    #[must_use]
    pub fn child(&self) -> Self {
        let shutdown = self.shutdown.child_token();
        Self {
            tasks: Tasks::new(shutdown.clone()),
            shutdown,
            clock: self.clock.clone(),
            metrics: self.metrics.clone(),
            health: Health::default(),
            sockets: self.sockets.clone(),
        }
    }
}
