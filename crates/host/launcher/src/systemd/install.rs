//! `ironclad install`: makes systemd run the host's plan with this binary.
//!
//! The same steps install, upgrade, apply changed settings and convert between layouts. They check
//! everything first, then write the files, and then restart the services that have changed, one at
//! a time. If one does not become ready, a host that was running goes back to what it had. After an
//! interruption, the command can simply be repeated.

mod change;

use std::path::Path;

use anyhow::{Context as _, ensure};
use daemon::config::value::IpAddresses;
use host::data_dir::write_if_changed;
use host::facts::HostFacts;
use host::layout::Layout;
use host::settings::Overrides;
use pki::credentials::NodeCredentials;
use pki::enrollment::Invitation;
use store_backup::recovery;

use super::binaries;
use super::target::{CONFIG_DIR, Target};
use crate::config::HostConfig;
use crate::plan::HostPlan;
use crate::plan_files::BIN_DIR;
use crate::preflight::{self, Intent};
use crate::{join, readiness, startup};
use change::{Change, Restart};

/// The settings of `ironclad install`.
#[derive(Debug, Clone, Default)]
pub struct InstallOptions {
    /// How to join an existing cluster. Without a server, a new cluster is created.
    pub invitation: Invitation,
    /// How systemd runs the daemons. `None` keeps that, and means one unit per daemon at first.
    pub layout: Option<Layout>,
    /// The addresses that the node keeps for as long as the host has them. Empty detects them.
    pub addresses: IpAddresses,
    /// The settings on the command line.
    pub flags: Overrides,
    /// Where to install.
    pub target: Target,
}

/// Installs, upgrades or reconfigures the services, and returns when the host is ready.
///
/// # Errors
/// If a check fails, which changes nothing, or if a service does not become ready.
pub fn install(options: &InstallOptions) -> anyhow::Result<()> {
    apply(options, Restart::Changed)?;

    if options.target.is_live() {
        readiness::report_next_steps(&options.target.data_dir());
        readiness::report_missing_setup(&options.target.data_dir());
    } else if let Some(root) = options.target.root.as_ref().filter(|_| !options.target.dry_run) {
        host::progress!("Installed into {}. The services start when it boots.", root.display());
    }
    Ok(())
}

/// Restarts all services of this host with its current settings and `flags`.
pub(crate) fn restart(flags: &Overrides) -> anyhow::Result<()> {
    let options = InstallOptions { flags: flags.clone(), ..InstallOptions::default() };
    let data_dir = options.target.data_dir();

    let config = HostConfig::load(&data_dir, flags)?;
    let plan = HostPlan::new(&config, HostFacts::observe(&config.settings)?, Layout::of(&data_dir));
    let binaries = plan.services().into_iter().map(|s| Path::new(BIN_DIR).join(s.binary_name));
    ensure!(
        binaries.into_iter().any(|binary| binaries::is_current(&binary)),
        "the services run another build of Ironclad than this command. To upgrade and restart \
         them, run 'ironclad upgrade'."
    );

    apply(&options, Restart::All)
}

fn apply(options: &InstallOptions, restart: Restart) -> anyhow::Result<()> {
    let target = &options.target;
    let data_dir = target.data_dir();
    host::compatibility::check_release(&data_dir)?;
    if target.is_live() {
        host::compatibility::check_takeover(&data_dir)?;
    }
    target.check_prerequisites()?;
    daemon::net::tls::install_provider();
    let _lock = target.lock()?;

    let layout = match (options.layout, Layout::of(&data_dir)) {
        (Some(layout), _) => layout,
        (None, Layout::Process) => Layout::UnitPerDaemon,
        (None, current) => current,
    };

    let mut config = check(options)?;
    if target.dry_run {
        let plan = HostPlan::new(&config, planned_facts(options, &config)?, layout);
        return Change::begin(target, &data_dir).apply(&plan, restart);
    }

    if options.invitation.server.is_some() {
        with_pki_dir(target, layout, || join::enroll(&options.invitation, &config.settings))?;

        // Load the settings again, now with those that came from the cluster.
        config = HostConfig::load(&data_dir, &options.flags)?;
    }
    config.report_notices();
    startup::check_store(&config)?;

    data_dir.prepare()?;
    let mut change = Change::begin(target, &data_dir);

    // A first installation has nothing to back up, but records its release.
    if target.is_live() {
        store_backup::recovery_key::check_settings(&config.settings)?;
        store_backup::upgrade::back_up_if_upgrading(&config.settings)?;
    }

    let outcome = prepare(options, &config, layout).and_then(|plan| {
        change.apply(&plan, restart)?;
        Ok(plan)
    });
    let plan = match outcome {
        Ok(plan) => plan,
        Err(cause) => return Err(change.revert(cause, &config.settings)),
    };
    change.commit(&plan)?;

    if !target.is_live() {
        return Ok(());
    }
    upgrades::installation::record_prefix(&data_dir)?;
    daemon::block_on(async {
        readiness::wait_until_ready(&data_dir, readiness::INSTALL_TIMEOUT).await?;

        let credentials = NodeCredentials::open(&data_dir)?;
        if let Some(worker) = credentials.filter(|credentials| credentials.config.is_worker()) {
            worker.warn_if_not_serving(&data_dir).await;
            for service in plan.services() {
                service.record_first_serving_certificate(&plan);
            }
        }
        Ok(())
    })
}

/// Loads the settings, and checks them and the host before anything is stopped or written.
fn check(options: &InstallOptions) -> anyhow::Result<HostConfig> {
    let InstallOptions { invitation, flags, target, .. } = options;
    let data_dir = target.data_dir();
    ensure!(
        target.root.is_none() || flags.config.is_none(),
        "--config cannot be used with --root. Copy the file to {CONFIG_DIR}/ironclad.toml in the \
         image instead"
    );
    ensure!(
        target.root.is_none() || !invitation.control_plane,
        "--control-plane cannot be used with --root, because joining the control plane needs the \
         host's address"
    );

    if target.is_live() {
        recovery::finish_interrupted(&data_dir)?;
        recovery::rejoin::discard_stale_member(invitation, &data_dir)?;
        recovery::check_not_left_behind(&data_dir)?;
    }

    let config = HostConfig::load(&data_dir, flags)?;
    let ignored = config.settings.variables_without_effect_on_services();
    ensure!(ignored.is_empty(), "{}, and unset the variable", ignored.join("; "));

    startup::check_settings(&config)?;
    if target.is_live() {
        preflight::run(&config, Intent::of(invitation))?;
        preflight::check_moved_listeners(&config)?;
    }
    Ok(config)
}

/// Returns what the host would be after joining, which a dry run does not do: it would use up the
/// token.
fn planned_facts(options: &InstallOptions, config: &HostConfig) -> anyhow::Result<HostFacts> {
    let facts = HostFacts::observe(&config.settings)?;
    if Intent::of(&options.invitation) != Intent::JoinAsWorker {
        return Ok(facts);
    }
    Ok(HostFacts::new(&config.settings.cluster, host::facts::Role::Worker, facts.detected))
}

/// Saves the flags, issues the certificates, and returns the plan.
fn prepare(
    options: &InstallOptions,
    config: &HostConfig,
    layout: Layout,
) -> anyhow::Result<HostPlan> {
    let settings = &config.settings;
    settings.save_flags()?;
    if !options.addresses.is_empty() {
        write_if_changed(&settings.data_dir.addresses_file(), &options.addresses.to_string())?;
    }

    with_pki_dir(&options.target, layout, || startup::prepare(config, layout))
}

/// Runs `create_keys`. On a host without a PKI, separate services get theirs in `/etc/ironclad`.
fn with_pki_dir<T>(
    target: &Target,
    layout: Layout,
    create_keys: impl FnOnce() -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let config_dir = target.resolve(CONFIG_DIR);
    let pki = config_dir.join("pki");
    let is_new = layout == Layout::UnitPerDaemon && !target.data_dir().pki().exists();

    let created = match is_new {
        true => daemon::private_files::create_dir(&pki),
        false => std::fs::create_dir_all(&config_dir),
    };
    created.with_context(|| format!("cannot create {}", config_dir.display()))?;

    // An empty directory would also be the PKI of a later `ironclad up`.
    create_keys().inspect_err(|_| drop(std::fs::remove_dir(&pki)))
}
