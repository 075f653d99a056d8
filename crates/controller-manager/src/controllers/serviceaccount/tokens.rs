//! The legacy ServiceAccount token controller and cleaner, for Secrets of type
//! `kubernetes.io/service-account-token`.
//!
//! It populates each Secret with a token bound to that Secret, and deletes the Secret with its
//! ServiceAccount. An auto-generated token, meaning one listed in the ServiceAccount's `secrets`,
//! is invalidated after a year without use and deleted a year later (KEP-2799). Such Secrets are
//! rare, so every change rescans all of them.
//!
//! Upstream: `pkg/controller/serviceaccount`.

use std::sync::Arc;
use std::time::Duration;

use auth::token::{INVALID_SINCE, LAST_USED};
use client::client::{DeleteOptions, Scope};
use client::{Cache, Client, InformerSpec, Key, Patch, Subresource};
use daemon::Context;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::ByteString;
use k8s_openapi::api::authentication::v1::{BoundObjectReference, TokenRequest, TokenRequestSpec};
use k8s_openapi::api::core::v1::{Pod, Secret, ServiceAccount};
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use super::RootCa;

const SECRET_TYPE: &str = "kubernetes.io/service-account-token";
const NAME_ANNOTATION: &str = "kubernetes.io/service-account.name";
const UID_ANNOTATION: &str = "kubernetes.io/service-account.uid";

/// Retry interval after a failed request.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// Token lifetime in seconds: the maximum that the API server allows.
const TOKEN_LIFETIME_SECONDS: i64 = 1 << 32;

/// How long a token may be unused before invalidation, and how long it is kept afterwards.
const CLEANUP_PERIOD: SignedDuration = SignedDuration::from_hours(365 * 24);

/// Rescan interval when nothing changes.
const RESYNC_PERIOD: Duration = Duration::from_secs(86_400);

/// The action that a token Secret needs.
#[derive(Debug, PartialEq, Eq)]
enum TokenAction {
    Nothing,
    /// Delete the Secret, because its ServiceAccount no longer exists.
    Delete,
    Populate,
    /// Label the unused token as invalid, unless a pod mounts it.
    Invalidate,
    /// Delete the long-invalid token, unless a pod mounts it.
    Purge,
}

/// Runs the token controller until `leading` is cancelled.
pub async fn run(client: Client, accounts: Cache, ctx: Context, leading: CancellationToken) {
    let secrets = Cache::builder(client.clone())
        .kind::<Secret>(
            InformerSpec::all().fields(&format!("type={SECRET_TYPE}")).skip_undecodable(),
        )
        .start(&ctx);
    let changed = Arc::new(tokio::sync::Notify::new());
    let by_secret = changed.clone();
    let by_account = changed.clone();

    secrets.on_change::<Secret>(move |_| by_secret.notify_one());
    accounts.on_change::<ServiceAccount>(move |_| by_account.notify_one());
    tokio::select! {
        () = leading.cancelled() => return,
        () = async { tokio::join!(secrets.wait_for_sync(), accounts.wait_for_sync()); } => {}
    }

    let root_ca = accounts.extension_or_default::<RootCa>();
    loop {
        let mut failed = false;
        for secret in secrets.list::<Secret>() {
            let key = Key::from_meta(&secret.metadata);
            let name = annotation(&secret, NAME_ANNOTATION).unwrap_or_default();
            let account = accounts.get::<ServiceAccount>(&key.namespace, name);

            if let Err(error) =
                sync_secret(&client, &secret, account.as_deref(), &root_ca.0, ctx.clock.now()).await
            {
                failed |= !error.is_not_found();
                tracing::info!(%key, %error, "failed to sync service account token secret");
            }
        }

        tokio::select! {
            () = leading.cancelled() => return,
            () = changed.notified() => {}
            () = tokio::time::sleep(if failed { RETRY_INTERVAL } else { RESYNC_PERIOD }) => {}
        }
    }
}

fn annotation<'s>(secret: &'s Secret, name: &str) -> Option<&'s str> {
    secret.metadata.annotations.as_ref()?.get(name).map(String::as_str)
}

fn data_value<'s>(secret: &'s Secret, key: &str) -> Option<&'s [u8]> {
    Some(secret.data.as_ref()?.get(key)?.0.as_slice()).filter(|bytes| !bytes.is_empty())
}

fn decide(
    secret: &Secret,
    account: Option<&ServiceAccount>,
    root_ca: &str,
    now: Timestamp,
) -> TokenAction {
    if secret.metadata.deletion_timestamp.is_some() {
        return TokenAction::Nothing;
    }

    let Some(account) = account else { return TokenAction::Delete };
    let uid = annotation(secret, UID_ANNOTATION).filter(|uid| !uid.is_empty());
    if uid.is_some() && uid != account.metadata.uid.as_deref() {
        return TokenAction::Delete;
    }

    let has = |key: &str| data_value(secret, key).is_some();
    let has_current_ca =
        root_ca.is_empty() || data_value(secret, "ca.crt") == Some(root_ca.as_bytes());
    let is_populated = uid.is_some() && has("token") && has("namespace") && has_current_ca;
    if is_populated { decide_cleanup(secret, account, now) } else { TokenAction::Populate }
}

/// Decides whether an unused legacy token is invalidated or purged.
fn decide_cleanup(secret: &Secret, account: &ServiceAccount, now: Timestamp) -> TokenAction {
    let meta = &secret.metadata;
    let is_old = |at: Timestamp| now.duration_since(at) > CLEANUP_PERIOD;
    let label_is_old = |label: &str| {
        let day = meta.labels.as_ref()?.get(label)?;
        Some(format!("{day}T23:59:59Z").parse().is_ok_and(is_old))
    };

    let unused = account.secrets.iter().flatten().any(|listed| listed.name == meta.name)
        && meta.creation_timestamp.as_ref().is_some_and(|at| is_old(at.0))
        && label_is_old(LAST_USED) != Some(false);

    match label_is_old(INVALID_SINCE) {
        None if unused => TokenAction::Invalidate,
        Some(true) if unused => TokenAction::Purge,
        _ => TokenAction::Nothing,
    }
}

/// Returns whether any pod spec in the namespace mentions the Secret's name. False positives only
/// keep the token.
async fn is_mounted(client: &Client, key: &Key) -> Result<bool, client::Error> {
    let scope = Scope { namespace: key.namespace.clone(), ..Scope::default() };
    let pods = client.list::<Pod>(&scope).await?.0;
    let name = json!(key.name).to_string();
    Ok(pods.iter().any(|pod| json!(pod.spec).to_string().contains(&name)))
}

async fn sync_secret(
    client: &Client,
    secret: &Secret,
    account: Option<&ServiceAccount>,
    root_ca: &str,
    now: Timestamp,
) -> Result<(), client::Error> {
    let key = Key::from_meta(&secret.metadata);
    match (decide(secret, account, root_ca, now), account) {
        (TokenAction::Delete, _) => {
            // The ServiceAccount cache may lag, so confirm with the API server before deleting.
            let name = annotation(secret, NAME_ANNOTATION).unwrap_or_default();
            match client.get::<ServiceAccount>(&key.namespace, name).await {
                Ok(account)
                    if decide(secret, Some(&account), root_ca, now) != TokenAction::Delete =>
                {
                    Ok(())
                }
                Err(error) if !error.is_not_found() => Err(error),
                _ => delete(client, secret, &key).await,
            }
        }
        (TokenAction::Invalidate | TokenAction::Purge, _) if is_mounted(client, &key).await? => {
            Ok(())
        }
        (TokenAction::Invalidate, _) => {
            let patch = invalidate_patch(secret, now);
            client.patch::<Secret>(&key.namespace, &key.name, Patch::Merge(patch)).await.map(drop)
        }
        (TokenAction::Purge, _) => delete(client, secret, &key).await,
        (TokenAction::Populate, Some(account)) => {
            populate(client, secret, account, root_ca, &key).await
        }
        _ => Ok(()),
    }
}

async fn delete(client: &Client, secret: &Secret, key: &Key) -> Result<(), client::Error> {
    let uid = secret.metadata.uid.clone().unwrap_or_default();
    client
        .delete::<Secret>(
            &key.namespace,
            &key.name,
            DeleteOptions { uid, ..DeleteOptions::default() },
        )
        .await
}

async fn populate(
    client: &Client,
    secret: &Secret,
    account: &ServiceAccount,
    root_ca: &str,
    key: &Key,
) -> Result<(), client::Error> {
    let meta = &secret.metadata;
    let request = TokenRequest {
        spec: Some(TokenRequestSpec {
            attestations: None,
            audiences: Some(Vec::new()),
            expiration_seconds: Some(TOKEN_LIFETIME_SECONDS),
            bound_object_ref: Some(BoundObjectReference {
                api_version: Some("v1".to_owned()),
                kind: Some("Secret".to_owned()),
                name: meta.name.clone(),
                uid: meta.uid.clone(),
            }),
        }),
        ..TokenRequest::default()
    };

    let account_key = Key::from_meta(&account.metadata);
    let response: TokenRequest =
        client.post::<ServiceAccount, _, _>(&account_key, Subresource::Token, &request).await?;
    let token = response.status.and_then(|status| status.token).unwrap_or_default();
    let patch = populate_patch(secret, account, root_ca, &token);

    client.patch::<Secret>(&key.namespace, &key.name, Patch::Merge(patch)).await.map(drop)
}

/// Returns the patch for `TokenAction::Populate`.
fn populate_patch(secret: &Secret, account: &ServiceAccount, root_ca: &str, token: &str) -> Value {
    let meta = &secret.metadata;

    // Keep an already issued token, which clients may be using.
    let issued = annotation(secret, UID_ANNOTATION) == account.metadata.uid.as_deref();
    let token = data_value(secret, "token").filter(|_| issued).unwrap_or(token.as_bytes());
    json!({
        "metadata": {
            "uid": meta.uid,
            "resourceVersion": meta.resource_version,
            "annotations": {UID_ANNOTATION: account.metadata.uid},
        },
        "data": {
            "token": ByteString(token.to_vec()),
            "namespace": ByteString(Key::from_meta(meta).namespace.into_bytes()),
            "ca.crt": ByteString(root_ca.into()),
        },
    })
}

/// Returns the patch for `TokenAction::Invalidate`.
fn invalidate_patch(secret: &Secret, now: Timestamp) -> Value {
    let labels = json!({INVALID_SINCE: now.strftime("%F").to_string()});
    json!({"metadata": {"resourceVersion": secret.metadata.resource_version, "labels": labels}})
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secret_is_populated_once_and_deleted_with_account() {
        let secret = |uid: Value, data: Value| -> Secret {
            let meta = json!({"name": "s", "namespace": "ns", "annotations": {NAME_ANNOTATION: "a", UID_ANNOTATION: uid}});
            client::json::from_value(json!({"metadata": meta, "data": data})).unwrap()
        };

        let account = json!({"metadata": {"name": "a", "namespace": "ns", "uid": "1"}});
        let account: ServiceAccount = client::json::from_value(account).unwrap();
        let full = || json!({"token": "eA==", "namespace": "eA==", "ca.crt": "eA=="});

        for (uid, data, account_exists, wanted) in [
            (json!(""), json!({}), true, TokenAction::Populate),
            (json!("1"), json!({"token": "eA=="}), true, TokenAction::Populate),
            (json!("1"), full(), true, TokenAction::Nothing),
            (json!("2"), full(), true, TokenAction::Delete),
            (json!("1"), full(), false, TokenAction::Delete),
        ] {
            let secret = secret(uid.clone(), data);
            assert_eq!(
                decide(&secret, account_exists.then_some(&account), "x", Timestamp::UNIX_EPOCH),
                wanted,
                "{uid} {account_exists}"
            );
        }
    }

    #[test]
    fn unused_legacy_token_is_invalidated_then_purged() {
        let old = "2028-12-31";
        let new = "2029-01-02";
        for (listed, created, labels, wanted) in [
            ("s", old, json!({}), TokenAction::Invalidate),
            ("other", old, json!({}), TokenAction::Nothing),
            ("s", new, json!({}), TokenAction::Nothing),
            ("s", old, json!({LAST_USED: old}), TokenAction::Invalidate),
            ("s", old, json!({LAST_USED: new, INVALID_SINCE: old}), TokenAction::Nothing),
            ("s", old, json!({LAST_USED: "no-day"}), TokenAction::Nothing),
            ("s", old, json!({INVALID_SINCE: new}), TokenAction::Nothing),
            ("s", old, json!({INVALID_SINCE: old}), TokenAction::Purge),
        ] {
            let meta = json!({"name": "s", "labels": labels, "creationTimestamp": format!("{created}T00:00:00Z")});
            let secret = client::json::from_value(json!({"metadata": meta})).unwrap();
            let account = client::json::from_value(json!({"secrets": [{"name": listed}]})).unwrap();
            let now = "2030-01-01T12:00:00Z".parse().unwrap();
            assert_eq!(decide_cleanup(&secret, &account, now), wanted, "{listed} {meta}");
        }
    }

    proptest::proptest! {
        #[test]
        fn secret_converges_and_keeps_issued_token(issued: bool, old: bool) {
            let uid = if issued { "1" } else { "" };
            let created = old.then_some("2020-01-01T00:00:00Z");
            let meta = json!({"name": "s", "namespace": "ns", "annotations": {UID_ANNOTATION: uid}, "creationTimestamp": created});
            let mut secret: Secret = client::json::from_value(json!({"metadata": meta, "data": {"token": "eA=="}})).unwrap();
            let account: ServiceAccount = client::json::from_value(json!({"metadata": {"uid": "1"}, "secrets": [{"name": "s"}]})).unwrap();
            let now: Timestamp = "2030-01-01T00:00:00Z".parse().unwrap();
            for _ in 0..2 {
                let patch = match decide(&secret, Some(&account), "x", now) {
                    TokenAction::Populate => populate_patch(&secret, &account, "x", "y"),
                    TokenAction::Invalidate => invalidate_patch(&secret, now),
                    _ => break,
                };
                secret = crate::controllers::apply_merge_patch(&secret, &patch);
            }
            assert_eq!(decide(&secret, Some(&account), "x", now), TokenAction::Nothing);
            assert_eq!(data_value(&secret, "token") == Some("x".as_bytes()), issued);
        }

        #[test]
        fn a_token_is_purged_only_when_long_unused_and_long_invalid(used in 2026..2031_i32, invalid in 2026..2031_i32) {
            let day = |year: i32| format!("{year}-06-01");
            let labels = json!({LAST_USED: day(used), INVALID_SINCE: day(invalid)});
            let meta = json!({"name": "s", "labels": labels, "creationTimestamp": "2020-01-01T00:00:00Z"});
            let secret: Secret = client::json::from_value(json!({"metadata": meta})).unwrap();
            let account: ServiceAccount = client::json::from_value(json!({"secrets": [{"name": "s"}]})).unwrap();
            let step = decide_cleanup(&secret, &account, "2030-01-01T00:00:00Z".parse().unwrap());
            assert_eq!(step == TokenAction::Purge, used < 2029 && invalid < 2029);
        }
    }
}
