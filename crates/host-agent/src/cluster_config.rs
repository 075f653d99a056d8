//! Brings a change of the `ClusterConfig` to the hosts. See ADR 49.
//!
//! [`rollout`] has one control-plane host try the change, and then commits or reverts it. On each
//! host, [`follower`] restarts the daemons with the values that are meant for it, and goes back if
//! they do not work.

pub(crate) mod follower;
pub(crate) mod rollout;
#[cfg(test)]
mod simulation;

use client::Client;
use client::informer::{Cache, CacheBuilder, InformerSpec};
use collect_btree::CollectBTree as _;
use daemon::Channel;
use host::settings::shared::SharedValues;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kinds::ClusterConfig;
use kinds::cluster_config::{SECRET_NAMESPACE, SECRET_PREFIX};

/// Returns the client of a control-plane host.
pub(crate) fn client(own_api_server: Channel) -> Client {
    Client::new(own_api_server, "ironclad-config")
}

/// Returns a cache that wakes an operation when the `ClusterConfig` changes.
fn watch_config(client: &Client) -> CacheBuilder {
    Cache::builder(client.clone()).kind(InformerSpec::<ClusterConfig>::all())
}

/// Reads an object that may be missing.
async fn get_optional<T: client::Object>(
    client: &Client,
    namespace: &str,
    name: &str,
) -> Result<Option<T>, client::Error> {
    match client.get(namespace, name).await {
        Err(error) if error.is_not_found() => Ok(None),
        found => found.map(Some),
    }
}

/// Creates or updates `object`, after giving it a new Secret with the credentials in `values`.
///
/// The Secret's name is random, so that no other user can have created it.
async fn write_with_secret(
    client: &Client,
    mut object: ClusterConfig,
    values: &SharedValues,
) -> Result<(), client::Error> {
    if values.secret.data.is_empty() {
        return write(client, &object).await;
    }

    // A spec that the API server rejects must not leave a Secret behind at each attempt.
    write(&client.dry_run(), &object).await?;

    let data = values.secret.data.iter();
    let secret = Secret {
        metadata: ObjectMeta {
            namespace: Some(SECRET_NAMESPACE.to_owned()),
            generate_name: Some(format!("{SECRET_PREFIX}-")),
            ..ObjectMeta::default()
        },
        data: Some(
            data.map(|(key, text)| (key.clone(), ByteString(text.clone().into()))).collect_map(),
        ),
        ..Secret::default()
    };

    object.spec.backup.secret_name =
        client.create(&secret).await?.metadata.name.unwrap_or_default();
    write(client, &object).await
}

async fn write(client: &Client, object: &ClusterConfig) -> Result<(), client::Error> {
    match object.metadata.resource_version {
        Some(_) => client.update(object).await.map(drop),
        None => client.create(object).await.map(drop),
    }
}
