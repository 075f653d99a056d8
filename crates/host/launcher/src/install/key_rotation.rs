//! A control-plane host's part in a key rotation, if it runs one service per daemon. None of those
//! services may change the PKI, so `discover-ironclad.timer` does this.

use std::time::Duration;

use anyhow::Context as _;
use client::Client;

use super::{
    ADVERTISE_VARIABLE, ENVIRONMENT_FILE, InstallOptions, NODE_NAME_VARIABLE, control_plane,
    environment_value, install_separate_services,
};
use host::connection::admin_channel;
use host::data_dir::DataDir;
use pki::key_rotation::{HostAction, Record, applied_serial, host_name};
use host::settings::Layout;

/// How long the requests before and after a restart may take. The host is locked meanwhile.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// Applies and acknowledges the current step, if it is this host's turn.
pub(super) fn follow(args: &InstallOptions, data_dir: &DataDir) -> anyhow::Result<()> {
    let target = &args.target;
    let _lock = target.lock()?;
    let pki = data_dir.pki();
    let connect = || anyhow::Ok(Client::new(admin_channel(data_dir)?, "ironclad"));

    let record = with_timeout(async { Record::read(&connect()?, &pki).await })?;
    let Some(record) = record else { return Ok(()) };

    match record.action(&host_name(data_dir), applied_serial(&pki)) {
        HostAction::Nothing => return Ok(()),
        HostAction::Acknowledge => {}
        HostAction::Apply => {
            target.mark_restart_pending()?;
            record.apply(&pki)?;
        }
    }

    // This also completes the restarts of a run that was interrupted.
    let renewal = InstallOptions { certificates: true, discover: false, ..args.clone() };
    install_separate_services(&renewal, data_dir)?;

    let environment = std::fs::read_to_string(target.resolve(ENVIRONMENT_FILE))?;
    let saved = |key| {
        let value = environment_value(&environment, key);
        value.with_context(|| format!("{ENVIRONMENT_FILE} lacks {key}. Run 'ironclad install'"))
    };
    let address = saved(ADVERTISE_VARIABLE)?.parse()?;
    let cluster = args.settings(Layout::SeparateServices)?.cluster;

    with_timeout(async {
        control_plane::publish_cluster_info(data_dir, &cluster, address).await?;
        record.acknowledge(&connect()?, data_dir, Some(saved(NODE_NAME_VARIABLE)?)).await
    })
}

fn with_timeout<T>(requests: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    daemon::block_on(async {
        let result = tokio::time::timeout(REQUEST_TIMEOUT, requests).await;
        result.context("the API server does not respond")?
    })
}
