//! Finds what would stop working if the old CA or service account key were retired now.
//!
//! The cluster has no record of users' client certificates or of tokens from the TokenRequest API
//! that no pod mounts. That is why only an explicit `--finish` retires a key.

use auth::token::{TokenSigner, key_id_of_token};
use client::client::Scope;
use client::{Client, Key};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, Pod, Secret};
use well_known::annotations::CA_BUNDLE;

use crate::credentials::trust::bundle_id;
use crate::key_rotation::{Keys, Record, Rotation, Step};

/// The lifetime of a projected token that does not set one.
const DEFAULT_TOKEN_SECONDS: i64 = 3600;

/// A node agent replaces a projected token before it expires, and after a day at the latest. The
/// rest is a margin for its next sync of the volume.
const MAX_TOKEN_AGE_SECONDS: i64 = 25 * 3600;

/// Returns the Ready nodes that have not completed the current step of a CA rotation.
pub(super) async fn lagging_nodes(
    client: &Client,
    rotation: &Rotation,
) -> anyhow::Result<Vec<String>> {
    let mut nodes = nodes_with_other_bundle(client, rotation).await?;
    nodes.retain(is_ready);

    // A node without the annotation took no part, and was left behind with `--force`.
    if rotation.step == Step::Retire {
        nodes.retain(|node| reported_bundle(node).is_some());
    }
    Ok(nodes.into_iter().filter_map(|node| node.metadata.name).collect())
}

/// Describes everything that depends on the old key, with what to do about it. All hosts must
/// already sign with the new one.
pub(super) async fn find(
    client: &Client,
    record: &Record,
    now: Timestamp,
) -> anyhow::Result<Vec<String>> {
    let Keys::ServiceAccount { new_key, .. } = &record.rotation.keys else {
        let nodes = nodes_with_other_bundle(client, &record.rotation).await?;
        let names = nodes.into_iter().filter_map(|node| node.metadata.name);
        return Ok(names
            .map(|name| format!("node {name}: start it, or delete the Node"))
            .collect());
    };

    let new_key_id = TokenSigner::load(new_key, "")?.key_ids().into_iter().next();
    let fields = "type=kubernetes.io/service-account-token".to_owned();
    let (secrets, _) = client.list::<Secret>(&Scope { fields, ..Scope::default() }).await?;

    let mut dependents = Vec::new();
    for secret in secrets {
        let token = secret.data.as_ref().and_then(|data| data.get("token"));
        let token = token.map(|token| String::from_utf8_lossy(&token.0));
        if token.is_some_and(|token| !token.is_empty() && key_id_of_token(&token) != new_key_id) {
            let key = Key::from_meta(&secret.metadata);
            dependents.push(format!("Secret {key}: remove its 'token' key to get a new token"));
        }
    }

    let hosts = record.rotation.hosts.iter();
    let switched_at = hosts.filter_map(|host| record.acknowledged_at(host)).max();
    let projection = ["metadata", "spec.volumes", "status.phase"].map(str::to_owned).to_vec();
    let (pods, _) = client.list::<Pod>(&Scope { projection, ..Scope::default() }).await?;

    for pod in pods {
        let until = old_token_until(&pod, switched_at.unwrap_or(now.as_second()));
        if let Some(until) = until.filter(|until| *until > now.as_second()) {
            let key = Key::from_meta(&pod.metadata);
            let until = Timestamp::from_second(until)?;
            dependents.push(format!("pod {key}: recreate it, or wait until {until}"));
        }
    }
    Ok(dependents)
}

/// Returns until when a pod may have a token from before `switched_at`. Both are Unix seconds.
fn old_token_until(pod: &Pod, switched_at: i64) -> Option<i64> {
    let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
    let created_at = pod.metadata.creation_timestamp.as_ref()?.0.as_second();
    if matches!(phase, Some("Succeeded" | "Failed")) || created_at > switched_at {
        return None;
    }

    let volumes = pod.spec.as_ref()?.volumes.iter().flatten();
    let sources =
        volumes.filter_map(|volume| volume.projected.as_ref()?.sources.as_ref()).flatten();
    let tokens = sources.filter_map(|source| source.service_account_token.as_ref());
    let lifetime = tokens.map(|t| t.expiration_seconds.unwrap_or(DEFAULT_TOKEN_SECONDS)).max()?;

    Some(switched_at + lifetime.min(MAX_TOKEN_AGE_SECONDS))
}

/// Returns the nodes that do not report the CA bundle of the current step.
async fn nodes_with_other_bundle(
    client: &Client,
    rotation: &Rotation,
) -> anyhow::Result<Vec<Node>> {
    let Some((_, bundle)) = rotation.files().into_iter().find(|(name, _)| *name == "ca.crt") else {
        return Ok(Vec::new());
    };
    let expected = bundle_id(&bundle);

    let projection = ["metadata", "status.conditions"].map(str::to_owned).to_vec();
    let (mut nodes, _) = client.list::<Node>(&Scope { projection, ..Scope::default() }).await?;
    nodes.retain(|node| reported_bundle(node) != Some(&expected));
    Ok(nodes)
}

fn reported_bundle(node: &Node) -> Option<&String> {
    node.metadata.annotations.as_ref()?.get(CA_BUNDLE)
}

fn is_ready(node: &Node) -> bool {
    let mut conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn pod_depends_on_the_old_key_until_its_token_is_replaced() {
        for (created_at, phase, lifetime, expected) in [
            (900, "Running", Some(3607), Some(4607)),
            (900, "Running", Some(1 << 30), Some(1000 + MAX_TOKEN_AGE_SECONDS)),
            (900, "Running", None, None),
            (900, "Succeeded", Some(3607), None),
            (1001, "Running", Some(3607), None),
        ] {
            let token = lifetime.map(|seconds| json!({"path": "t", "expirationSeconds": seconds}));
            let volume =
                json!({"name": "v", "projected": {"sources": [{"serviceAccountToken": token}]}});
            let pod = client::json::from_value(json!({
                "metadata": {"creationTimestamp": Timestamp::from_second(created_at).unwrap().to_string()},
                "spec": {"containers": [], "volumes": [volume]},
                "status": {"phase": phase},
            }));

            assert_eq!(old_token_until(&pod.unwrap(), 1000), expected, "{created_at} {phase}");
        }
    }
}
