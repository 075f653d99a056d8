//! Asks the API server who the user is and what they may do. The answers only affect presentation.

use std::sync::Arc;
use std::time::Duration;

use client::{Client, Key, Kind};
use serde::Serialize;
use serde_json::{Value, json};

use super::ClusterSession;

pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(30);

/// The `resourceAttributes` of a SelfSubjectAccessReview.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize)]
pub(crate) struct Permission {
    pub(crate) verb: &'static str,
    pub(crate) group: String,
    pub(crate) resource: String,
    pub(crate) subresource: &'static str,
    pub(crate) namespace: String,
    pub(crate) name: String,
}

impl Permission {
    /// `resource` is a plural name with its group, such as `deployments.apps`.
    pub(crate) fn new(verb: &'static str, resource: &str, key: Key) -> Self {
        let (resource, group) = resource.split_once('.').unwrap_or((resource, ""));
        let Key { namespace, name } = key;
        Self {
            verb,
            group: group.to_owned(),
            resource: resource.to_owned(),
            subresource: "",
            namespace,
            name,
        }
    }
}

impl std::fmt::Display for Permission {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let separator = if self.subresource.is_empty() { "" } else { "/" };
        write!(f, "{} {}{separator}{}", self.verb, self.resource, self.subresource)
    }
}

pub(super) async fn read(
    cluster: Arc<ClusterSession>,
    wanted: Permission,
) -> Result<bool, client::Error> {
    is_allowed(&cluster.client, &wanted).await
}

pub(super) async fn is_allowed(
    client: &Client,
    permission: &Permission,
) -> Result<bool, client::Error> {
    let body = json!({"spec": {"resourceAttributes": permission}});
    let status = review(client, "authorization.k8s.io", "SelfSubjectAccessReview", body).await?;
    Ok(status["allowed"] == true)
}

pub(super) async fn username(client: &Client) -> Option<String> {
    let status = review(client, "authentication.k8s.io", "SelfSubjectReview", json!({})).await;
    Some(status.ok()?["userInfo"]["username"].as_str()?.to_owned())
}

/// Creates a self-review and returns its status.
async fn review(
    client: &Client,
    group: &str,
    kind: &str,
    mut body: Value,
) -> Result<Value, client::Error> {
    body["apiVersion"] = format!("{group}/v1").into();
    body["kind"] = kind.into();

    let resource =
        Kind { group: group.into(), version: "v1".into(), resource: kind.to_lowercase() + "s" };
    let reply = client.create_raw(&resource, "", body.to_string().into()).await?;
    Ok(serde_json::from_slice::<Value>(&reply.json).unwrap_or_default()["status"].clone())
}
