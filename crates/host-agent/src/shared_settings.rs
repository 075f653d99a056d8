//! Publishes and follows the [settings that all hosts share](host::settings::shared).

use std::time::Duration;

use client::{Client, Patch};
use daemon::{Channel, jitter};
use host::data_dir::DataDir;
use host::facts::Role;
use host::kubeconfig::{CLUSTER_INFO, CLUSTER_INFO_NAMESPACE};
use host::settings::shared::{self, SharedSettings};
use k8s_openapi::api::core::v1::ConfigMap;
use membership::turns::Turns;
use serde_json::json;

use crate::config::Config;

const POLL_INTERVAL: Duration = Duration::from_secs(5);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns when the cluster has changed a setting that this host follows.
pub(crate) async fn wait_for_change(config: &Config, channel: Channel, turns: &Turns) {
    let client = Client::new(channel, "ironclad-settings");
    let data_dir = DataDir::new(Some(&config.data_dir));
    let mut logged_error = None;

    loop {
        match tokio::time::timeout(REQUEST_TIMEOUT, sync(config, &client, &data_dir)).await {
            Ok(Ok(Outcome::MustRestart)) => break,
            Ok(Err(error)) => {
                let error = format!("{error:#}");
                if logged_error.as_ref() != Some(&error) {
                    tracing::warn!(error, "failed to follow the cluster's settings, will retry");
                }
                logged_error = Some(error);
            }
            Ok(Ok(Outcome::Current)) | Err(_) => {}
        }
        tokio::time::sleep(jitter(POLL_INTERVAL)).await;
    }

    tracing::info!("the cluster's settings changed, restarting the daemons soon");
    turns.acquire().await.keep_until_restart();
}

/// Whether the daemons run with the cluster's settings.
enum Outcome {
    Current,
    MustRestart,
}

/// Publishes this host's changes, and records the cluster's values for the next start.
async fn sync(config: &Config, client: &Client, data_dir: &DataDir) -> anyhow::Result<Outcome> {
    let mut recorded = SharedSettings::read(data_dir)?;
    let info = match client.get::<ConfigMap>(CLUSTER_INFO_NAMESPACE, CLUSTER_INFO).await {
        Err(error) if error.is_not_found() => return Ok(Outcome::Current),
        result => result?,
    };
    let mut published = shared::published(&info, data_dir)?;

    let given = &config.given_settings;
    let changes = recorded.to_publish(given, &published);
    if config.host.role == Role::ControlPlane && !changes.is_empty() {
        let data = shared::to_config_map_data(&changes);
        tracing::info!(settings = ?data, "publishing settings to the other hosts");

        let version = &info.metadata.resource_version;
        let patch = Patch::Merge(json!({"metadata": {"resourceVersion": version}, "data": data}));
        client.patch::<ConfigMap>(CLUSTER_INFO_NAMESPACE, CLUSTER_INFO, patch).await?;
        published.extend(changes);
    }

    // A key that is not published keeps its value. Deleting the ConfigMap must turn nothing off.
    recorded.followed.extend(published);
    recorded.given = Some(given.clone());
    recorded.write(data_dir)?;

    let running = shared::values_of(&config.cluster);
    let mut followed = recorded.followed.iter().filter(|(key, _)| !given.contains_key(*key));
    let is_outdated =
        followed.any(|(key, value)| running.get(key).is_some_and(|current| current != value));
    Ok(if is_outdated { Outcome::MustRestart } else { Outcome::Current })
}
