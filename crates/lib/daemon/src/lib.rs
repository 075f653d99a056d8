//! The runtime shared by all Ironclad daemons, so that each `main.rs` only has to name its `run`
//! function.
//!
//! `start` loads the configuration, sets up logging and health endpoints, handles signals, drains
//! tasks and returns an exit code. Each daemon receives a `Context` with its task supervisor,
//! shutdown token, clock and metrics registry.
//!
//! `fs` abstracts crash-safe file operations. `net::channel` and `net::server` are the client and
//! server ends of a connection, either over TLS or in memory. `handover` restarts a daemon without
//! closing the `sockets` on which it listens.

mod certificate;
pub mod clock;
pub mod config;
pub mod context;
pub mod fs;
pub mod handover;
pub mod health;
pub mod keyed_limiter;
pub mod log_rotation;
pub mod metrics;
pub mod mounts;
pub mod net;
mod permanent;
pub mod private_files;
pub mod sockets;
mod start;
mod stdout;
pub mod systemd;
pub mod tasks;
pub mod telemetry;
pub mod value;
pub mod version;

pub use clock::{Backoff, Clock, jitter};
pub use config::{Config, ensure_in_range};
pub use context::{Context, DaemonFuture};
pub use fs::{Disk, DiskFile, SystemDisk};
pub use keyed_limiter::{KeyedLimiter, KeyedMutex};
pub use metrics::Metrics;
pub use net::channel::{Channel, ServerUrls};
pub use net::host_port::HostPort;
pub use net::optional_listener::ListenAddress;
pub use net::reflection::reflection_service;
pub use permanent::{PermanentError, exit_code};
pub use start::{block_on, runtime, start, wait_for_shutdown_signal};
pub use stdout::print_stdout;
pub use tasks::Tasks;
