//! What a host needs before any of its daemons starts, however they are run. Every step is safe to
//! repeat, also while daemons are running.

use std::fs::File;

use anyhow::{Context as _, ensure};
use host::facts::{HostFacts, Role};
use host::layout::Layout;
use host::{apiserver_endpoints, recorded_members};
use membership::identity;
use pki::credentials::NodeCredentials;

use crate::config::HostConfig;
use crate::node_state;
use crate::plan::HostPlan;

/// Observes the host, issues the certificates that it lacks, and returns its plan.
///
/// # Errors
/// Returns a [`daemon::PermanentError`] if the host has lost its keys.
pub(crate) fn prepare(config: &HostConfig, layout: Layout) -> anyhow::Result<HostPlan> {
    let settings = &config.settings;
    let data_dir = &settings.data_dir;
    let _lock = lock(config)?;

    let host = HostFacts::observe(settings)?;
    if host.role == Role::ControlPlane {
        // Without an address, this host would hold no elections, and so act beside the leader.
        ensure!(
            !host.detected.addresses.is_empty()
                || recorded_members::recorded_members(data_dir).len() <= 1,
            "this host is one of several control-plane hosts, but has no IP address yet"
        );

        identity::check_local_state(data_dir, None)?;
        pki::issue::ensure_certificates(settings, &host)?;
        recorded_members::publish_failover_urls(data_dir);
    } else if let Some(credentials) = NodeCredentials::open(data_dir)? {
        credentials.set_aside_unusable_serving_certificate(&host.addresses)?;
    }

    let own_url = format!("https://{}", host.external_api_address(&settings.cluster));
    apiserver_endpoints::publish_failover_urls(data_dir, &own_url)?;

    host.record(settings)?;
    if !data_dir.join_config_file().exists() {
        settings.record_cidrs()?;
    }

    let plan = HostPlan::new(config, host, layout);
    node_state::record(&plan)?;
    Ok(plan)
}

/// Waits until no other process prepares this host. The lock lasts until the file is dropped.
pub(crate) fn lock(config: &HostConfig) -> anyhow::Result<File> {
    let data_dir = &config.settings.data_dir;
    data_dir.prepare()?;

    let dir = data_dir.plan_dir();
    let open = || {
        daemon::private_files::create_dir(&dir)?;
        let file = File::open(&dir)?;
        file.lock().map(|()| file)
    };
    open().with_context(|| format!("cannot use {}", dir.display()))
}

/// Checks that the store has its data, if the host runs one and has run before.
///
/// # Errors
/// Returns a [`daemon::PermanentError`] that names what is missing and says how to recover.
pub(crate) fn check_store(config: &HostConfig) -> anyhow::Result<()> {
    let settings = &config.settings;
    if host::facts::is_worker(&settings.data_dir)? {
        return Ok(());
    }

    identity::check_local_state(&settings.data_dir, settings.store_dir().as_deref())
}

/// Checks what the settings say about the host's addresses and files, before anything is changed.
pub(crate) fn check_settings(config: &HostConfig) -> anyhow::Result<()> {
    let settings = &config.settings;
    config.check_files()?;
    host::node_address::AddressDetector::new(&settings.cluster, &settings.data_dir).initial()?;

    if !settings.data_dir.is_in_image() && !host::facts::is_worker(&settings.data_dir)? {
        host_agent::api_vip::check(&settings.cluster)?;
    }
    Ok(())
}

/// Waits until the settings are valid, so that a reload does not stop a host whose `ironclad.toml`
/// is being edited.
pub(crate) async fn wait_for_valid_settings(data_dir: &host::data_dir::DataDir) {
    const RETRY_INTERVAL: std::time::Duration = std::time::Duration::from_secs(30);
    let load = || HostConfig::load(data_dir, &host::settings::Overrides::default())?.check_files();

    while let Err(error) = load() {
        let error = format!("{error:#}");
        tracing::error!(error, "cannot restart the daemons with these settings, will retry");
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}
