//! Scales any resource that has the `scale` subresource.

use client::{Client, Key, Kind, Patch};
use serde_json::json;

/// Sets the desired number of replicas.
///
/// # Errors
///
/// Fails if the object does not exist or cannot be scaled, or the request is rejected.
pub async fn scale(
    client: &Client,
    kind: &Kind,
    key: &Key,
    replicas: u32,
) -> Result<(), client::Error> {
    let patch = Patch::Merge(json!({"spec": {"replicas": replicas}}));
    client.patch_scale(kind, key, patch).await.map(drop)
}
