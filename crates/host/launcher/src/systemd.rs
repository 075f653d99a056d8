//! Runs a host's plan under systemd.
//!
//! [`install`] writes the `units` and `binaries` to a `Target`, and starts the services that have
//! changed. [`uninstall`] removes them. On the running host, each daemon's unit calls `prepare`, which
//! writes that daemon's part of the plan and gives its user (`service_users`) access. The
//! `host_agent` has the services restarted when the host changes.

pub(crate) mod binaries;
pub(crate) mod host_agent;
pub mod install;
pub(crate) mod prepare;
mod service_users;
mod target;
pub mod uninstall;
mod units;

pub use target::Target;

/// Stops `services` and the target, and waits until they have exited.
pub(crate) fn stop(services: &[String]) -> anyhow::Result<()> {
    let target = Target::default();
    let _lock = target.lock()?;
    target.stop(services)
}
