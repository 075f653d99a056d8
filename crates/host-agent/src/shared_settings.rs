//! Publishes and follows the [settings that all hosts share](host::settings::shared).

use std::collections::BTreeSet;
use std::time::Duration;

use client::{Client, Patch};
use daemon::{Channel, jitter};
use host::data_dir::DataDir;
use host::facts::Role;
use host::kubeconfig::{CLUSTER_INFO, CLUSTER_INFO_NAMESPACE};
use host::recorded_members;
use host::settings::shared::{self, SharedSettings};
use k8s_openapi::api::core::v1::ConfigMap;
use membership::members;
use serde_json::json;

use crate::config::Config;

const POLL_INTERVAL: Duration = Duration::from_secs(5);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The time between the restarts of two control-plane hosts, so that the store keeps its quorum.
const RESTART_STAGGER: Duration = Duration::from_secs(15);

/// How long a restart waits for a member that is down. The quorum is then lost for a moment.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(300);
const MEMBER_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Returns when the cluster has changed a setting that this host follows.
pub(crate) async fn wait_for_change(config: &Config, channel: Channel) {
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
    wait_for_turn(config, &data_dir).await;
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
    let is_outdated = followed.any(|(key, value)| running.get(key).is_some_and(|it| it != value));
    Ok(if is_outdated { Outcome::MustRestart } else { Outcome::Current })
}

/// Waits for this control-plane host's turn, which follows from the order of the store's members,
/// and then until the others work.
async fn wait_for_turn(config: &Config, data_dir: &DataDir) {
    let Some(own) = config.host.member_address.map(|address| address.to_string()) else { return };
    let mut others = recorded_members::recorded_members(data_dir);
    others.remove(&own);

    tokio::time::sleep(restart_delay(&own, &others)).await;

    let others_work = async {
        for address in others.iter().filter(|_| config.cluster.store_endpoints.is_empty()) {
            let probe = || members::probe(data_dir, address.clone());
            while !probe().await.state.is_ok_and(|state| state.has_leader) {
                tokio::time::sleep(MEMBER_POLL_INTERVAL).await;
            }
        }
    };
    if tokio::time::timeout(MEMBER_TIMEOUT, others_work).await.is_err() {
        tracing::warn!("restarting although another member of the store is down");
    }
}

/// Returns how long the member at the address `own` leaves to the `others` that come before it.
fn restart_delay(own: &str, others: &BTreeSet<String>) -> Duration {
    others.iter().filter(|address| address.as_str() < own).map(|_| RESTART_STAGGER).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_store_member_restarts_in_its_own_turn() {
        let addresses = ["10.0.0.1", "10.0.0.10", "10.0.0.2"];
        let members = BTreeSet::from(addresses.map(str::to_owned));
        assert_eq!(addresses.map(|own| restart_delay(own, &members).as_secs()), [0, 15, 30]);
    }

    #[tokio::test]
    async fn restart_waits_for_a_store_member_that_is_down() {
        let dir = tempfile::tempdir().unwrap();
        let data_dir = DataDir::new(Some(dir.path()));
        let file = data_dir.store_members_file();
        std::fs::create_dir_all(file.parent().unwrap()).unwrap();

        let mut config = Config::default();
        config.host.member_address = Some([127, 0, 0, 1].into());

        for (members, may_restart) in [("127.0.0.1", true), ("127.0.0.1\n127.0.0.2", false)] {
            std::fs::write(&file, members).unwrap();
            let turn = wait_for_turn(&config, &data_dir);
            let waited = tokio::time::timeout(Duration::from_millis(300), turn).await;
            assert_eq!(waited.is_ok(), may_restart, "{members}");
        }
    }
}
