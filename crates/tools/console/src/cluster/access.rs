//! Asks the API server who the user is and what they may do. The answers only affect presentation.

use std::sync::Arc;
use std::time::Duration;

use client::{Client, Key, Kind};
use k8s_openapi::Resource;
use k8s_openapi::api::authentication::v1::SelfSubjectReview;
use k8s_openapi::api::authorization::v1::SelfSubjectAccessReview;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::ClusterSession;
use crate::object::parse;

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
    let reply: SelfSubjectAccessReview = review(client, body).await?;
    Ok(reply.status.is_some_and(|status| status.allowed))
}

pub(super) async fn username(client: &Client) -> Option<String> {
    let reply: SelfSubjectReview = review(client, json!({})).await.ok()?;
    reply.status?.user_info?.username
}

async fn review<T: Resource + DeserializeOwned>(
    client: &Client,
    mut body: Value,
) -> Result<T, client::Error> {
    body["apiVersion"] = T::API_VERSION.into();
    body["kind"] = T::KIND.into();
    parse(&client.create_raw(&Kind::of::<T>(), "", body.to_string().into()).await?.json)
}
