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
//!
//! The client commands use this crate on other systems too, where it lacks what only a daemon needs.
#![cfg_attr(not(target_os = "linux"), allow(dead_code, unused_imports))]

mod certificate;
pub mod clock;
pub mod config;
pub mod context;
mod expiry;
#[cfg(target_os = "linux")]
pub mod file_tree;
pub mod fs;
pub mod handover;
pub mod health;
pub mod keyed_limiter;
pub mod log_rotation;
pub mod metrics;
#[cfg(target_os = "linux")]
pub mod mounts;
pub mod net;
pub mod pacing;
mod permanent;
pub mod private_files;
mod runtime;
pub mod sockets;
#[cfg(target_os = "linux")]
mod start;
mod stdout;
#[cfg(target_os = "linux")]
pub mod systemd;
pub mod tasks;
pub mod telemetry;
pub mod value;
pub mod version;

pub use clock::{Backoff, Clock, jitter};
pub use config::{Config, ensure_in_range};
pub use context::{Context, DaemonFuture};
pub use expiry::ExpiryClock;
pub use fs::{Disk, DiskFile, SystemDisk};
pub use keyed_limiter::{KeyedLimiter, KeyedMutex};
pub use metrics::Metrics;
pub use net::channel::{Channel, ServerUrls};
pub use net::host_port::HostPort;
pub use net::optional_listener::ListenAddress;
pub use net::reflection::reflection_service;
pub use permanent::{PermanentError, exit_code};
pub use runtime::{block_on, runtime, wait_for_shutdown_signal};
#[cfg(target_os = "linux")]
pub use start::start;
pub use stdout::print_stdout;
pub use tasks::Tasks;
