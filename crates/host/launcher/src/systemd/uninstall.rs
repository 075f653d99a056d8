//! `ironclad uninstall`: removes the services, and with `--purge` the cluster's data.

use std::path::PathBuf;

use anyhow::Context as _;
use daemon::config::DAEMON_SECTIONS;
use host::data_dir::DataDir;
use host::data_dir::ownership::Marker;
use host::layout::{self, CONTAINERD_SERVICE, Layout, UNIT_DIR};
use upgrades::installation::PACKAGE_FILE_LIST;

use super::binaries::PREVIOUS_BINARY;
use super::target::{CONFIG_DIR, LOG_DIR, Target};
use super::units::{self, TARGET_UNIT, USERS_FILE};
use crate::plan::{DNS_RUNTIME_DIR, INGRESS_RUNTIME_DIR};
use crate::plan_files::{BIN_DIR, SINGLE_SERVICE_BINARY};
use crate::process;
use crate::purge::{self, PurgeOptions};

/// Stops and removes the services. With `purge`, also leaves the control plane, stops all pods, and
/// deletes the certificates and data.
///
/// # Errors
/// If the host cannot leave the control plane, or a service or file cannot be removed.
pub fn uninstall(target: &Target, purge: Option<PurgeOptions>) -> anyhow::Result<()> {
    let data_dir = target.data_dir();
    host::compatibility::check_release(&data_dir)?;
    upgrades::installer::ensure_idle(&data_dir)?;
    let _lock = target.lock()?;

    // Leave while the store is still running: the removal may need its vote.
    if let Some(options) = purge.filter(|_| target.is_live()) {
        membership::leave::leave_control_plane(&data_dir, options.force)?;
    }

    target.stop(&layout::services_in(&target.resolve(UNIT_DIR)))?;
    if target.is_live() {
        process::stop(&data_dir)?;
    }

    if target.unit_file(TARGET_UNIT).exists() {
        target.systemctl(&["disable", "--quiet", TARGET_UNIT])?;
    }
    remove_files_except(target, &[], &[])?;
    target.remove(&Layout::file(&data_dir))?;

    // The users themselves stay, so that their IDs never pass to others while files still have them.
    target.remove(&target.resolve(USERS_FILE))?;
    let previous = target.resolve(PREVIOUS_BINARY);
    if target.remove(&previous)? && !target.dry_run {
        previous.parent().map_or(Ok(()), purge::remove_if_empty)?;
    }

    match purge {
        Some(options) => purge_data(target, &data_dir, options)?,
        None => host::progress!(
            "Kept {CONFIG_DIR}, {} and containers. Use --purge to delete them.",
            host::data_dir::ROOT_DATA_DIR
        ),
    }

    // This comes last, so that an interrupted purge can be repeated. The Debian package removes
    // its own binary.
    if !target.resolve(PACKAGE_FILE_LIST).exists() {
        target.remove(&target.resolve(BIN_DIR).join("ironclad"))?;
    }
    Ok(())
}

/// Returns the binaries of the installed services.
pub(super) fn service_binaries(target: &Target) -> Vec<PathBuf> {
    let mut names = layout::services_in(&target.resolve(UNIT_DIR));
    names.retain(|name| name.starts_with("ironclad-") && name != CONTAINERD_SERVICE);
    names.push(SINGLE_SERVICE_BINARY.to_owned());
    names.iter().map(|name| target.resolve(BIN_DIR).join(name)).collect()
}

/// Removes Ironclad's unit files other than `kept_units`, and the services' binaries other than
/// `kept_binaries`. Their services must have been stopped.
pub(super) fn remove_files_except(
    target: &Target,
    kept_units: &[String],
    kept_binaries: &[String],
) -> anyhow::Result<()> {
    for binary in service_binaries(target) {
        if !kept_binaries.iter().any(|name| binary.ends_with(name)) {
            target.remove(&binary)?;
        }
    }

    // The node agent starts containerd, so `install` has not stopped it.
    let containerd = format!("{CONTAINERD_SERVICE}.service");
    if target.unit_file(&containerd).exists() && !kept_units.contains(&containerd) {
        target.systemctl(&["stop", &containerd])?;
    }

    // Before a downgrade, a later release may have installed other services.
    let mut files = units::all_files();
    for service in layout::services_in(&target.resolve(UNIT_DIR)) {
        files.push(format!("{service}.service"));
    }

    let mut has_changed = false;
    for file in files.iter().filter(|file| !kept_units.contains(file)) {
        has_changed |= target.remove(&target.unit_file(file))?;
    }

    if has_changed { target.systemctl(&["daemon-reload"]) } else { Ok(()) }
}

fn remove_tree(target: &Target, dir: &str) -> anyhow::Result<()> {
    let dir = target.resolve(dir);
    if target.dry_run || !dir.exists() {
        return target.remove(&dir).map(drop);
    }

    let removed = daemon::mounts::remove_tree(&dir);
    for mount_point in removed.with_context(|| format!("cannot delete {}", dir.display()))? {
        host::progress!("Kept {} (mount point).", mount_point.display());
    }
    Ok(())
}

/// Deletes the data directory, the PKI and the logs. The user's `ironclad.toml` stays.
fn purge_data(target: &Target, data_dir: &DataDir, options: PurgeOptions) -> anyhow::Result<()> {
    match Marker::read(data_dir.dir())? {
        None => {}
        Some(_) if target.dry_run => {
            host::progress!("would delete the cluster's data in {}", data_dir.dir().display());
        }
        Some(marker) if target.is_live() => purge::run(data_dir, &marker, options)?,
        Some(marker) => purge::delete_files(data_dir, &marker, options)?,
    }

    remove_tree(target, LOG_DIR)?;
    remove_tree(target, DNS_RUNTIME_DIR)?;
    remove_tree(target, INGRESS_RUNTIME_DIR)?;

    // The upgrade to 0.2.0 kept copies of the settings files that it converted.
    let config_dir = target.resolve(CONFIG_DIR);
    for section in DAEMON_SECTIONS {
        target.remove(&config_dir.join(format!("{section}.toml.converted")))?;
    }

    if target.dry_run {
        return target.remove(&config_dir.join("pki")).map(drop);
    }
    if config_dir.exists() {
        purge::delete_installed_pki(&config_dir)?;
    }

    purge::remove_if_empty(&config_dir).with_context(|| format!("cannot delete {CONFIG_DIR}"))?;
    if config_dir.exists() {
        host::progress!(
            "Kept {}, which has files that Ironclad did not create.",
            config_dir.display()
        );
    }
    Ok(())
}
