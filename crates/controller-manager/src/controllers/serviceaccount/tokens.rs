//! Secrets of type `kubernetes.io/service-account-token`: filled with a token of the account that they name, and deleted with
//! it. One that its account lists, as Kubernetes did with those it made by itself, is invalid after a year without use and
//! deleted after another (KEP-2799).
//!
//! The API server signs the token, bound to its Secret, so that it ends when that is deleted. Looks at all such Secrets
//! whenever one or an account changes: there are few, since pods have had tokens of their own for long.

use std::sync::Arc;
use std::time::Duration;

use auth::token::{INVALID_SINCE, LAST_USED};
use client::client::{Delete, Scope};
use client::{Cache, Client, Key, Patch, Select};
use daemon::Context;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::ByteString;
use k8s_openapi::api::authentication::v1::{BoundObjectReference, TokenRequest, TokenRequestSpec};
use k8s_openapi::api::core::v1::{Pod, Secret, ServiceAccount};
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use super::authority;

const SECRET_TYPE: &str = "kubernetes.io/service-account-token";
const NAME: &str = "kubernetes.io/service-account.name";
const UID: &str = "kubernetes.io/service-account.uid";
/// What was refused is tried again after this.
const RETRY: Duration = Duration::from_secs(10);
/// The longest that may be asked for: these tokens are meant to last.
const LIFE_S: i64 = 1 << 32;
/// How long a token may go unused, and how long it is kept after that.
const UNUSED: SignedDuration = SignedDuration::from_hours(365 * 24);
/// How often tokens are looked at if nothing changes.
const PERIOD: Duration = Duration::from_secs(86_400);

/// What a Secret needs.
#[derive(Debug, PartialEq, Eq)]
enum Step {
    Nothing,
    /// The account that it is for is not there any more.
    Delete,
    Fill,
    /// It is unused, unless a pod mounts it.
    Invalidate,
    /// The same, and has been invalid for long.
    Purge,
}

/// Fills and deletes until `leading` ends.
pub async fn run(client: Client, accounts: Cache, ctx: Context, leading: CancellationToken) {
    let secrets = Cache::builder(client.clone())
        .kind::<Secret>(Select::all().fields(&format!("type={SECRET_TYPE}")))
        .start(&ctx);
    let woken = Arc::new(tokio::sync::Notify::new());
    let (by_secret, by_account) = (woken.clone(), woken.clone());
    secrets.on_change::<Secret>(move |_| by_secret.notify_one());
    accounts.on_change::<ServiceAccount>(move |_| by_account.notify_one());
    tokio::select! {
        () = leading.cancelled() => return,
        () = async { tokio::join!(secrets.synced(), accounts.synced()); } => {}
    }
    loop {
        let mut refused = false;
        for secret in secrets.list::<Secret>() {
            let key = Key::of(&secret.metadata);
            let name = annotation(&secret, NAME).unwrap_or_default();
            let account = accounts.get::<ServiceAccount>(&key.namespace, name);
            if let Err(error) = look(&client, &secret, account.as_deref(), ctx.clock.now()).await {
                refused |= !error.is_not_found();
                tracing::info!(%key, %error, "no token for this secret yet");
            }
        }
        tokio::select! {
            () = leading.cancelled() => return,
            () = woken.notified() => {}
            () = tokio::time::sleep(if refused { RETRY } else { PERIOD }) => {}
        }
    }
}

fn annotation<'s>(secret: &'s Secret, name: &str) -> Option<&'s str> {
    secret.metadata.annotations.as_ref()?.get(name).map(String::as_str)
}

fn entry<'s>(secret: &'s Secret, key: &str) -> Option<&'s [u8]> {
    Some(secret.data.as_ref()?.get(key)?.0.as_slice()).filter(|bytes| !bytes.is_empty())
}

fn decide(secret: &Secret, account: Option<&ServiceAccount>, now: Timestamp) -> Step {
    if secret.metadata.deletion_timestamp.is_some() {
        return Step::Nothing;
    }
    let Some(account) = account else { return Step::Delete };
    let uid = annotation(secret, UID).filter(|uid| !uid.is_empty());
    if uid.is_some() && uid != account.metadata.uid.as_deref() {
        return Step::Delete;
    }
    let has = |key: &str| entry(secret, key).is_some();
    let current = authority().is_empty() || entry(secret, "ca.crt") == Some(authority().as_bytes());
    let filled = uid.is_some() && has("token") && has("namespace") && current;
    if filled { age(secret, account, now) } else { Step::Fill }
}

/// What follows from how long a token has not been used.
fn age(secret: &Secret, account: &ServiceAccount, now: Timestamp) -> Step {
    let meta = &secret.metadata;
    let is_old = |at: Timestamp| now.duration_since(at) > UNUSED;
    let long_ago = |label: &str| {
        let day = meta.labels.as_ref()?.get(label)?;
        Some(format!("{day}T23:59:59Z").parse().is_ok_and(is_old))
    };
    let unused = account.secrets.iter().flatten().any(|listed| listed.name == meta.name)
        && meta.creation_timestamp.as_ref().is_some_and(|at| is_old(at.0))
        && long_ago(LAST_USED) != Some(false);
    match long_ago(INVALID_SINCE) {
        None if unused => Step::Invalidate,
        Some(true) if unused => Step::Purge,
        _ => Step::Nothing,
    }
}

/// Whether the spec of a pod has the Secret's name anywhere: in doubt a token stays.
async fn is_mounted(client: &Client, key: &Key) -> Result<bool, client::Error> {
    let scope = Scope { namespace: key.namespace.clone(), ..Scope::default() };
    let (pods, name) = (client.list::<Pod>(&scope).await?.0, json!(key.name).to_string());
    Ok(pods.iter().any(|pod| json!(pod.spec).to_string().contains(&name)))
}

async fn look(
    client: &Client,
    secret: &Secret,
    account: Option<&ServiceAccount>,
    now: Timestamp,
) -> Result<(), client::Error> {
    let key = Key::of(&secret.metadata);
    match (decide(secret, account, now), account) {
        (Step::Delete, _) => {
            // Accounts are seen by another watch than secrets: it is asked for before anything goes.
            let name = annotation(secret, NAME).unwrap_or_default();
            match client.get::<ServiceAccount>(&key.namespace, name).await {
                Ok(account) if decide(secret, Some(&account), now) != Step::Delete => Ok(()),
                Err(error) if !error.is_not_found() => Err(error),
                _ => delete(client, secret, &key).await,
            }
        }
        (Step::Invalidate | Step::Purge, _) if is_mounted(client, &key).await? => Ok(()),
        (Step::Invalidate, _) => {
            let change = invalidation(secret, now);
            client
                .patch::<Secret>(&key.namespace, &key.name, "", Patch::Merge(change))
                .await
                .map(drop)
        }
        (Step::Purge, _) => delete(client, secret, &key).await,
        (Step::Fill, Some(account)) => fill(client, secret, account, &key).await,
        _ => Ok(()),
    }
}

async fn delete(client: &Client, secret: &Secret, key: &Key) -> Result<(), client::Error> {
    let uid = secret.metadata.uid.clone().unwrap_or_default();
    client.delete::<Secret>(&key.namespace, &key.name, Delete { uid, ..Delete::default() }).await
}

async fn fill(
    client: &Client,
    secret: &Secret,
    account: &ServiceAccount,
    key: &Key,
) -> Result<(), client::Error> {
    let meta = &secret.metadata;
    let request = TokenRequest {
        spec: Some(TokenRequestSpec {
            audiences: Some(Vec::new()),
            expiration_seconds: Some(LIFE_S),
            bound_object_ref: Some(BoundObjectReference {
                api_version: Some("v1".to_owned()),
                kind: Some("Secret".to_owned()),
                name: meta.name.clone(),
                uid: meta.uid.clone(),
            }),
        }),
        ..TokenRequest::default()
    };
    let of = Key::of(&account.metadata);
    let reply: TokenRequest = client.post::<ServiceAccount, _, _>(&of, "token", &request).await?;
    let token = reply.status.and_then(|status| status.token).unwrap_or_default();
    let change = filling(secret, account, &token);
    client.patch::<Secret>(&key.namespace, &key.name, "", Patch::Merge(change)).await.map(drop)
}

/// The patch of [`Step::Fill`].
fn filling(secret: &Secret, account: &ServiceAccount, token: &str) -> Value {
    let meta = &secret.metadata;
    // Whoever uses the token that it has must find it there again.
    let issued = annotation(secret, UID) == account.metadata.uid.as_deref();
    let token = entry(secret, "token").filter(|_| issued).unwrap_or(token.as_bytes());
    json!({
        "metadata": {
            "uid": meta.uid,
            "resourceVersion": meta.resource_version,
            "annotations": {UID: account.metadata.uid},
        },
        "data": {
            "token": ByteString(token.to_vec()),
            "namespace": ByteString(Key::of(meta).namespace.into_bytes()),
            "ca.crt": ByteString(authority().into()),
        },
    })
}

/// The patch of [`Step::Invalidate`].
fn invalidation(secret: &Secret, now: Timestamp) -> Value {
    let labels = json!({INVALID_SINCE: now.strftime("%F").to_string()});
    json!({"metadata": {"resourceVersion": secret.metadata.resource_version, "labels": labels}})
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_is_filled_once_and_goes_with_its_account() {
        let secret = |uid: Value, data: Value| -> Secret {
            let meta =
                json!({"name": "s", "namespace": "ns", "annotations": {NAME: "a", UID: uid}});
            serde_json::from_value(json!({"metadata": meta, "data": data})).unwrap()
        };
        let account = json!({"metadata": {"name": "a", "namespace": "ns", "uid": "1"}});
        let account: ServiceAccount = serde_json::from_value(account).unwrap();
        let full = || json!({"token": "eA==", "namespace": "eA==", "ca.crt": "eA=="});
        for (uid, data, there, wanted) in [
            (json!(""), json!({}), true, Step::Fill),
            (json!("1"), json!({"token": "eA=="}), true, Step::Fill),
            (json!("1"), full(), true, Step::Nothing),
            (json!("2"), full(), true, Step::Delete),
            (json!("1"), full(), false, Step::Delete),
        ] {
            let secret = secret(uid.clone(), data);
            assert_eq!(
                decide(&secret, there.then_some(&account), Timestamp::UNIX_EPOCH),
                wanted,
                "{uid} {there}"
            );
        }
    }

    #[test]
    fn a_listed_token_is_invalid_after_a_year_without_use_and_goes_after_another() {
        let (old, new) = ("2028-12-31", "2029-01-02");
        for (listed, created, labels, wanted) in [
            ("s", old, json!({}), Step::Invalidate),
            ("other", old, json!({}), Step::Nothing),
            ("s", new, json!({}), Step::Nothing),
            ("s", old, json!({LAST_USED: old}), Step::Invalidate),
            ("s", old, json!({LAST_USED: new, INVALID_SINCE: old}), Step::Nothing),
            ("s", old, json!({LAST_USED: "no-day"}), Step::Nothing),
            ("s", old, json!({INVALID_SINCE: new}), Step::Nothing),
            ("s", old, json!({INVALID_SINCE: old}), Step::Purge),
        ] {
            let meta = json!({"name": "s", "labels": labels, "creationTimestamp": format!("{created}T00:00:00Z")});
            let secret = serde_json::from_value(json!({"metadata": meta})).unwrap();
            let account = serde_json::from_value(json!({"secrets": [{"name": listed}]})).unwrap();
            let now = "2030-01-01T12:00:00Z".parse().unwrap();
            assert_eq!(age(&secret, &account, now), wanted, "{listed} {meta}");
        }
    }

    proptest::proptest! {
        #[test]
        fn a_secret_settles_in_two_rounds_and_keeps_a_token_that_was_issued(issued: bool, old: bool) {
            let (uid, created) = (if issued { "1" } else { "" }, old.then_some("2020-01-01T00:00:00Z"));
            let meta = json!({"name": "s", "namespace": "ns", "annotations": {UID: uid}, "creationTimestamp": created});
            let mut secret: Secret = serde_json::from_value(json!({"metadata": meta, "data": {"token": "eA=="}})).unwrap();
            let account: ServiceAccount = serde_json::from_value(json!({"metadata": {"uid": "1"}, "secrets": [{"name": "s"}]})).unwrap();
            let now: Timestamp = "2030-01-01T00:00:00Z".parse().unwrap();
            for _ in 0..2 {
                let change = match decide(&secret, Some(&account), now) {
                    Step::Fill => filling(&secret, &account, "y"),
                    Step::Invalidate => invalidation(&secret, now),
                    _ => break,
                };
                secret = crate::controllers::merged(&secret, &change);
            }
            assert_eq!(decide(&secret, Some(&account), now), Step::Nothing);
            assert_eq!(entry(&secret, "token") == Some("x".as_bytes()), issued);
        }

        #[test]
        fn a_token_is_purged_only_when_long_unused_and_long_invalid(used in 2026..2031_i32, invalid in 2026..2031_i32) {
            let day = |year: i32| format!("{year}-06-01");
            let labels = json!({LAST_USED: day(used), INVALID_SINCE: day(invalid)});
            let meta = json!({"name": "s", "labels": labels, "creationTimestamp": "2020-01-01T00:00:00Z"});
            let secret: Secret = serde_json::from_value(json!({"metadata": meta})).unwrap();
            let account: ServiceAccount = serde_json::from_value(json!({"secrets": [{"name": "s"}]})).unwrap();
            let step = age(&secret, &account, "2030-01-01T00:00:00Z".parse().unwrap());
            assert_eq!(step == Step::Purge, used < 2029 && invalid < 2029);
        }
    }
}
