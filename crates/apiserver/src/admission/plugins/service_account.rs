//! ServiceAccount: every pod runs as an account that exists, with its token mounted.

use apimachinery::error::ApiError;
use apimachinery::value::Value;

use super::pods::push;
use crate::admission::Review;

const MOUNT_PATH: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
/// How long a mounted token is good for; the odd seconds are upstream's, by which it tells these tokens from others.
const TOKEN_LIFE_S: i64 = 3607;

/// Names the account and mounts its token.
pub(crate) async fn mutate(review: &mut Review<'_>) -> Result<(), ApiError> {
    if !review.creates("", "pods") {
        return Ok(());
    }
    if apimachinery::meta::annotation(review.object, "kubernetes.io/config.mirror").is_some() {
        return check_mirror(review);
    }
    let name = match review.object.str_at(&["spec", "serviceAccountName"]) {
        Some(name) if !name.is_empty() => name.to_owned(),
        _ => "default".to_owned(),
    };
    review.object.set_at(&["spec", "serviceAccountName"], name.as_str());
    review.object.set_at(&["spec", "serviceAccount"], name.as_str());
    let api = review.api;
    let accounts = api.resource("", "v1", "serviceaccounts");
    let namespace = &review.request.namespace;
    let found = match api.shelf(&accounts).get(&format!("{namespace}/{name}")) {
        Some(entry) => Some(entry),
        None => api.stored(&accounts, namespace, &name).await?,
    };
    let Some(account) = found.map(|entry| entry.tree()) else {
        return Err(review.forbidden(format!(
            "error looking up service account {namespace}/{name}: serviceaccount {name:?} not found"
        )));
    };
    if review.object.at(&["spec", "imagePullSecrets"]).is_none_or(Value::is_empty)
        && let Some(secrets) = account.get("imagePullSecrets").filter(|s| !s.is_empty())
    {
        review.object.set_at(&["spec", "imagePullSecrets"], secrets.clone());
    }
    check_secrets(review, &account)?;
    let wanted = review
        .object
        .bool_at(&["spec", "automountServiceAccountToken"])
        .or_else(|| account.bool_at(&["automountServiceAccountToken"]))
        .unwrap_or(true);
    if wanted {
        mount(review.object, apimachinery::meta::uid(&account));
    }
    Ok(())
}

/// An account may list the only secrets that its pods use.
fn check_secrets(review: &Review<'_>, account: &Value) -> Result<(), ApiError> {
    if apimachinery::meta::annotation(account, "kubernetes.io/enforce-mountable-secrets")
        != Some("true")
    {
        return Ok(());
    }
    for part in ["volumes", "initContainers", "containers", "imagePullSecrets"] {
        let listed = account[if part == "imagePullSecrets" { part } else { "secrets" }].items();
        let allowed = |name: &str| listed.iter().any(|secret| secret["name"].text() == name);
        let spec = object([(part, review.object["spec"][part].clone())]);
        if let Some(name) = crate::authorization::node::other_secret(&spec, allowed) {
            return Err(review.forbidden(format!(
                "secret {name:?} in {part} is not allowed because service account {} does not reference that secret",
                apimachinery::meta::name(account)
            )));
        }
    }
    Ok(())
}

/// A mirror shows what a node runs anyway: it has no rights of its own.
fn check_mirror(review: &Review<'_>) -> Result<(), ApiError> {
    let spec = &review.object["spec"];
    if !spec["serviceAccountName"].text().is_empty() {
        return Err(review.forbidden("a mirror pod may not reference service accounts"));
    }
    let volumes = spec["volumes"].items();
    if volumes.iter().any(|v| v.has("secret")) {
        return Err(review.forbidden("a mirror pod may not reference secrets"));
    }
    let projects =
        |v: &Value| v["projected"]["sources"].items().iter().any(|s| s.has("serviceAccountToken"));
    if volumes.iter().any(projects) {
        return Err(
            review.forbidden("a mirror pod may not use ServiceAccountToken volume projections")
        );
    }
    Ok(())
}

fn object<const N: usize>(fields: [(&str, Value); N]) -> Value {
    Value::Object(fields.into_iter().collect())
}

/// Mounts the token in every container that has nothing at its place yet. The volume's name is the same for all pods of an account
/// (upstream draws lots), so that those of one template have the same spec.
fn mount(pod: &mut Value, account: &str) {
    let volumes = pod.at(&["spec", "volumes"]).map(Value::items).unwrap_or_default();
    let own = volumes.iter().filter_map(|v| v.str_at(&["name"]));
    let present = own.into_iter().find(|n| n.starts_with("kube-api-access-")).map(str::to_owned);
    let drawn = *account.as_bytes().first_chunk().unwrap_or(b"token");
    let name =
        present.clone().unwrap_or_else(|| apimachinery::names::generate("kube-api-access-", drawn));
    let mut mounted = false;
    for list in ["initContainers", "containers"] {
        let Some(containers) = pod.at_mut(&["spec", list]) else { continue };
        for container in containers.items_mut() {
            let mounts = container.get("volumeMounts").map(Value::items).unwrap_or_default();
            if mounts.iter().any(|m| m.str_at(&["mountPath"]) == Some(MOUNT_PATH)) {
                continue;
            }
            let token = object([
                ("name", Value::from(name.as_str())),
                ("readOnly", Value::Bool(true)),
                ("mountPath", Value::from(MOUNT_PATH)),
            ]);
            push(container, &["volumeMounts"], token);
            mounted = true;
        }
    }
    if mounted && present.is_none() {
        push(pod, &["spec", "volumes"], volume(&name));
    }
}

/// Token, authority and namespace in one projected volume.
fn volume(name: &str) -> Value {
    let token = object([(
        "serviceAccountToken",
        object([("expirationSeconds", Value::from(TOKEN_LIFE_S)), ("path", Value::from("token"))]),
    )]);
    let item = object([("key", Value::from("ca.crt")), ("path", Value::from("ca.crt"))]);
    let authority = object([(
        "configMap",
        object([("name", Value::from("kube-root-ca.crt")), ("items", Value::Array(vec![item]))]),
    )]);
    let field = object([
        ("apiVersion", Value::from("v1")),
        ("fieldPath", Value::from("metadata.namespace")),
    ]);
    let item = object([("path", Value::from("namespace")), ("fieldRef", field)]);
    let namespace = object([("downwardAPI", object([("items", Value::Array(vec![item]))]))]);
    let projected = object([
        ("sources", Value::Array(vec![token, authority, namespace])),
        ("defaultMode", Value::from(0o644_i64)),
    ]);
    object([("name", Value::from(name)), ("projected", projected)])
}
