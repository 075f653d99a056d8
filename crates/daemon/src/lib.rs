//! What every process of Ironclad needs, so that a daemon's `main.rs` only names its `run`.
//!
//! [`start`] reads the configuration ([`config`]), starts logs ([`telemetry`]) and health
//! ([`health`]), waits for signals, drains, and turns the end into an exit code. A daemon gets a
//! [`Context`]: where to spawn ([`Tasks`]), when to stop, what time it is ([`Clock`]), where its
//! metrics go ([`Metrics`]). [`disk`] is what survives a power cut. [`channel`] and [`serve`] are the two ends of every connection, over
//! TLS ([`tls`]) or in memory.

pub mod clock;
pub mod config;
pub mod context;
pub mod fs;
pub mod health;
pub mod metrics;
pub mod mounts;
pub mod net;
mod permanent;
pub mod private_files;
mod start;
pub mod systemd;
pub mod tasks;
pub mod telemetry;

pub use clock::{Backoff, Clock, jitter};
pub use config::Config;
pub use context::{Context, Running};
pub use fs::{Disk, DiskFile, SystemDisk};
pub use metrics::Metrics;
pub use net::channel::Channel;
pub use net::reflection::reflection_service;
pub use permanent::{PermanentError, exit_code};
pub use start::{runtime, signalled, start};
pub use tasks::Tasks;
