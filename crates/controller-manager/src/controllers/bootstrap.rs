//! Bootstrap token controllers: `TokenCleaner` deletes expired tokens, and `BootstrapSigner` signs
//! the `kube-public/cluster-info` ConfigMap that joining nodes read.
//!
//! Upstream: `pkg/controller/bootstrap`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use auth::bootstrap::{SECRET_PREFIX, SECRET_TYPE, sign_detached};
use client::{
    Action, Cache, Client, Controller, Executor, InformerSpec, Key, Plan, Trigger, controller,
};
use collect_btree::CollectBTree as _;
use daemon::Context;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

const TOKEN_NAMESPACE: &str = "kube-system";
const CLUSTER_INFO: &str = "cluster-info";
const CLUSTER_INFO_NAMESPACE: &str = "kube-public";
const KUBECONFIG: &str = "kubeconfig";

/// Prefix of signature keys in `cluster-info`. The token ID follows it.
const SIGNATURE_PREFIX: &str = "jws-kubeconfig-";

/// Runs both controllers with their own informers, because the shared cache holds no Secrets.
pub async fn run(client: Client, executor: Executor, ctx: Context, leading: CancellationToken) {
    let cache = Cache::builder(client)
        .kind::<Secret>(
            InformerSpec::all()
                .namespace(TOKEN_NAMESPACE)
                .fields(&format!("type={SECRET_TYPE}"))
                .skip_undecodable(),
        )
        .kind::<ConfigMap>(
            InformerSpec::all()
                .namespace(CLUSTER_INFO_NAMESPACE)
                .fields(&format!("metadata.name={CLUSTER_INFO}")),
        )
        .start(&ctx);

    tokio::join!(
        controller::run(
            controller::DynController::new::<TokenCleaner>(),
            cache.clone(),
            executor.clone(),
            ctx.clone(),
            leading.clone()
        ),
        controller::run(
            controller::DynController::new::<BootstrapSigner>(),
            cache,
            executor,
            ctx.clone(),
            leading
        ),
    );
}

fn secret_field<'s>(secret: &'s Secret, key: &str) -> &'s str {
    let bytes = secret.data.as_ref().and_then(|data| data.get(key));
    bytes.and_then(|bytes| std::str::from_utf8(&bytes.0).ok()).unwrap_or_default()
}

/// The remaining lifetime of a token. An unparsable expiration counts as expired.
#[derive(Debug, PartialEq, Eq)]
enum TokenLifetime {
    Unlimited,
    Remaining(Duration),
    Expired,
}

fn token_lifetime(secret: &Secret, now: Timestamp) -> TokenLifetime {
    let expiration = secret_field(secret, "expiration");
    if expiration.is_empty() {
        return TokenLifetime::Unlimited;
    }

    let expires_at = expiration.parse::<Timestamp>().ok();
    let remaining =
        expires_at.and_then(|expires_at| Duration::try_from(expires_at.duration_since(now)).ok());
    remaining
        .filter(|remaining| !remaining.is_zero())
        .map_or(TokenLifetime::Expired, TokenLifetime::Remaining)
}

/// Deletes expired bootstrap tokens.
#[derive(Debug)]
pub struct TokenCleaner;

impl Controller for TokenCleaner {
    const NAME: &'static str = "token-cleaner";
    type State = Arc<Secret>;
    const TRIGGERS: &'static [Trigger] = &[Trigger::own("Secret")];

    fn observe(cache: &Cache, key: &Key) -> Option<Arc<Secret>> {
        cache.get_by_key::<Secret>(key)
    }

    fn reconcile(secret: &Arc<Secret>, now: Timestamp) -> Plan {
        match token_lifetime(secret, now) {
            TokenLifetime::Unlimited => Plan::new(),
            TokenLifetime::Remaining(time) => Plan::new().requeue_after(time),
            TokenLifetime::Expired => Plan::new().push(Action::delete(&**secret)),
        }
    }
}

/// Keeps exactly one JWS signature per signing token in `cluster-info`.
#[derive(Debug)]
pub struct BootstrapSigner;

impl Controller for BootstrapSigner {
    const NAME: &'static str = "bootstrap-signer";
    type State = (Arc<ConfigMap>, Vec<Arc<Secret>>);
    const TRIGGERS: &'static [Trigger] = &[
        Trigger::own("ConfigMap"),
        Trigger::keys("Secret", |_, _| vec![Key::new(CLUSTER_INFO_NAMESPACE, CLUSTER_INFO)]),
    ];

    fn observe(cache: &Cache, key: &Key) -> Option<Self::State> {
        Some((cache.get_by_key::<ConfigMap>(key)?, cache.list::<Secret>()))
    }

    fn reconcile((cluster_info, tokens): &Self::State, now: Timestamp) -> Plan {
        let empty = BTreeMap::new();
        let data = cluster_info.data.as_ref().unwrap_or(&empty);
        let Some(kubeconfig) = data.get(KUBECONFIG).filter(|text| !text.is_empty()) else {
            return Plan::new();
        };

        let signatures: BTreeMap<String, String> = tokens
            .iter()
            .filter_map(|token| signing_credentials(token, now))
            .filter_map(|(id, secret)| {
                let created = sign_detached(kubeconfig.as_bytes(), id, secret);
                Some((format!("{SIGNATURE_PREFIX}{id}"), created.ok()?))
            })
            .collect_map();

        // Remove the signatures of tokens that no longer sign, then add new and changed ones.
        let mut data_patch = serde_json::Map::new();
        for stale in data.keys().filter(|k| k.starts_with(SIGNATURE_PREFIX)) {
            if !signatures.contains_key(stale) {
                data_patch.insert(stale.clone(), Value::Null);
            }
        }

        for (name, signature) in signatures {
            if data.get(&name) != Some(&signature) {
                data_patch.insert(name, signature.into());
            }
        }

        if data_patch.is_empty() {
            return Plan::new();
        }

        Plan::new().push(Action::merge_if_unchanged(&**cluster_info, json!({"data": data_patch})))
    }
}

/// Returns the token's ID and secret if it is valid and has the signing usage.
fn signing_credentials(token: &Secret, now: Timestamp) -> Option<(&str, &str)> {
    let id = secret_field(token, "token-id");
    let secret = secret_field(token, "token-secret");
    let name = token.metadata.name.as_deref().unwrap_or_default();

    let is_token_part = |text: &str, length| {
        text.len() == length
            && text.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit())
    };

    let valid = is_token_part(id, 6)
        && !secret.is_empty()
        && name.strip_prefix(SECRET_PREFIX) == Some(id)
        && secret_field(token, "usage-bootstrap-signing") == "true"
        && token.metadata.deletion_timestamp.is_none()
        && token_lifetime(token, now) != TokenLifetime::Expired;
    valid.then_some((id, secret))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token(id: &str, more: &[(&str, &str)]) -> Arc<Secret> {
        let mut secret = Secret::default();
        secret.metadata.name = Some(format!("{SECRET_PREFIX}{id}"));
        secret.metadata.namespace = Some(TOKEN_NAMESPACE.to_owned());

        let all = [("token-id", id), ("token-secret", "0123456789abcdef")];
        let all = all.iter().chain(more);
        let bytes = |text: &str| k8s_openapi::ByteString(text.as_bytes().to_vec());
        secret.data = Some(all.map(|(k, v)| ((*k).to_owned(), bytes(v))).collect());

        Arc::new(secret)
    }

    fn now() -> Timestamp {
        "2026-11-24T12:00:00Z".parse().unwrap()
    }

    #[test]
    fn expired_token_is_deleted() {
        for (expiration, wanted) in [
            ("", TokenLifetime::Unlimited),
            ("2026-11-24T12:00:05Z", TokenLifetime::Remaining(Duration::from_secs(5))),
            ("2026-11-24T12:00:00Z", TokenLifetime::Expired),
            ("2026-11-24T14:00:00+02:00", TokenLifetime::Expired),
            ("soon", TokenLifetime::Expired),
        ] {
            let token = token("abcdef", &[("expiration", expiration)]);
            assert_eq!(token_lifetime(&token, now()), wanted, "{expiration}");
            let plan = TokenCleaner::reconcile(&token, now());
            assert_eq!(plan.is_empty(), wanted != TokenLifetime::Expired, "{expiration}");
        }
    }

    #[test]
    fn only_valid_signing_tokens_sign() {
        let signs = ("usage-bootstrap-signing", "true");
        for (token, wanted) in [
            (token("abcdef", &[signs]), true),
            (token("abcdef", &[]), false),
            (token("abcdef", &[signs, ("expiration", "2026-11-24T11:00:00Z")]), false),
            (token("Abcdef", &[signs]), false),
            (token("abcde", &[signs]), false),
            (token("abcdef", &[signs, ("token-id", "ghijkl")]), false),
            (token("abcdef", &[signs, ("token-secret", "")]), false),
        ] {
            assert_eq!(signing_credentials(&token, now()).is_some(), wanted, "{token:?}");
        }
    }

    #[test]
    fn signatures_track_tokens_and_kubeconfig() {
        let map = |data: &[(&str, &str)]| {
            let mut map = ConfigMap::default();
            map.metadata.name = Some(CLUSTER_INFO.to_owned());
            map.metadata.namespace = Some(CLUSTER_INFO_NAMESPACE.to_owned());
            map.data = Some(data.iter().map(|(k, v)| ((*k).into(), (*v).into())).collect());
            Arc::new(map)
        };

        let valid = vec![token("abcdef", &[("usage-bootstrap-signing", "true")])];
        let jws = sign_detached(b"x", "abcdef", "0123456789abcdef").unwrap();
        let signed = [("kubeconfig", "x"), ("jws-kubeconfig-abcdef", jws.as_str())];
        let plan = |data: &[(&str, &str)], tokens: &[Arc<Secret>]| {
            format!("{:?}", BootstrapSigner::reconcile(&(map(data), tokens.to_vec()), now()))
        };
        let nothing = format!("{:?}", Plan::new());

        assert_eq!(plan(&signed, &valid), nothing);
        assert_eq!(plan(&[], &valid), nothing);
        assert!(plan(&[("kubeconfig", "x")], &valid).contains(&jws));
        assert!(plan(&[("kubeconfig", "y"), signed[1]], &valid).contains("jws-kubeconfig-abcdef"));

        let gone = plan(&signed, &[]);
        assert!(gone.contains("jws-kubeconfig-abcdef") && gone.contains("Null"), "{gone}");
    }

    proptest::proptest! {
        #[test]
        fn one_patch_converges_signatures(states: [(bool, bool); 3]) {
            let mut data = json!({KUBECONFIG: "x"});
            let mut tokens = Vec::new();
            for (id, (signs, has_signed)) in ["aaaaaa", "bbbbbb", "cccccc"].into_iter().zip(states) {
                tokens.extend(signs.then(|| token(id, &[("usage-bootstrap-signing", "true")])));
                if has_signed {
                    data[format!("{SIGNATURE_PREFIX}{id}")] = json!("stale");
                }
            }
            let mut cluster_info: ConfigMap = client::json::from_value(json!({"data": data})).unwrap();
            let plan = |cluster_info: &ConfigMap| BootstrapSigner::reconcile(&(Arc::new(cluster_info.clone()), tokens.clone()), now());
            for action in plan(&cluster_info).actions {
                let client::plan::Op::Patch { patch: client::Patch::Merge(data_patch), .. } = action.op else { panic!("a merge") };
                cluster_info = crate::controllers::apply_merge_patch(&cluster_info, &data_patch);
            }
            assert!(plan(&cluster_info).is_empty());
            assert_eq!(cluster_info.data.unwrap().len(), 1 + tokens.len());
        }

        #[test]
        fn token_signs_until_it_expires(seconds in -50..50_i64) {
            let expires_at = (now() + jiff::SignedDuration::from_secs(seconds)).to_string();
            let token = token("abcdef", &[("usage-bootstrap-signing", "true"), ("expiration", expires_at.as_str())]);
            assert_eq!(signing_credentials(&token, now()).is_some(), seconds > 0);
            assert_eq!(TokenCleaner::reconcile(&token, now()).is_empty(), seconds > 0);
        }
    }
}
