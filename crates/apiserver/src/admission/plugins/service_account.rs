//! The ServiceAccount admission plugin: defaults a pod's service account, requires it to exist, and
//! mounts its token.
//!
//! Upstream: `plugin/pkg/admission/serviceaccount`.

use apimachinery::error::ApiError;
use apimachinery::value::Value;
use tonic::async_trait;

use super::{MutatingPlugin, append_at};
use crate::admission::AdmissionAttributes;

const MOUNT_PATH: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

/// The lifetime of the projected token. Upstream uses this odd value to recognize automatically
/// mounted tokens.
const TOKEN_EXPIRATION_SECONDS: i64 = 3607;

#[derive(Debug)]
pub(super) struct ServiceAccount;

#[async_trait]
impl MutatingPlugin for ServiceAccount {
    /// Sets the service account and image pull secrets of a new pod, and mounts the token.
    async fn admit(&self, attrs: &mut AdmissionAttributes<'_>) -> Result<(), ApiError> {
        if !attrs.is_create_of("", "pods") {
            return Ok(());
        }
        if apimachinery::meta::annotation(attrs.object, "kubernetes.io/config.mirror").is_some() {
            return check_mirror_pod(attrs);
        }

        let name = match attrs.object.str_at(&["spec", "serviceAccountName"]) {
            Some(name) if !name.is_empty() => name.to_owned(),
            _ => "default".to_owned(),
        };
        attrs.object.set_at(&["spec", "serviceAccountName"], name.as_str());
        attrs.object.set_at(&["spec", "serviceAccount"], name.as_str());

        let storage = attrs.storage;
        let accounts = storage.resource("", "v1", "serviceaccounts");
        let namespace = &attrs.request.namespace;

        let account_entry =
            match storage.resource_cache(&accounts).get(&format!("{namespace}/{name}")) {
                Some(entry) => Some(entry),
                None => storage.get_from_store(&accounts, namespace, &name).await?,
            };

        let Some(account) = account_entry.map(|entry| entry.parsed()) else {
            return Err(attrs.forbidden(format!(
                "error looking up service account {namespace}/{name}: serviceaccount {name:?} \
                 not found"
            )));
        };

        if attrs.object.at(&["spec", "imagePullSecrets"]).is_none_or(Value::is_empty)
            && let Some(secrets) = account.get("imagePullSecrets").filter(|s| !s.is_empty())
        {
            attrs.object.set_at(&["spec", "imagePullSecrets"], secrets.clone());
        }

        check_mountable_secrets(attrs, &account)?;
        let automount = attrs
            .object
            .bool_at(&["spec", "automountServiceAccountToken"])
            .or_else(|| account.bool_at(&["automountServiceAccountToken"]))
            .unwrap_or(true);

        if automount {
            mount_token(attrs.object, apimachinery::meta::uid(&account));
        }

        Ok(())
    }
}

/// Enforces the `kubernetes.io/enforce-mountable-secrets` annotation.
fn check_mountable_secrets(
    attrs: &AdmissionAttributes<'_>,
    account: &Value,
) -> Result<(), ApiError> {
    if apimachinery::meta::annotation(account, "kubernetes.io/enforce-mountable-secrets")
        != Some("true")
    {
        return Ok(());
    }

    for field in ["volumes", "initContainers", "containers", "imagePullSecrets"] {
        let listed = account[if field == "imagePullSecrets" { field } else { "secrets" }].items();
        let allowed = |name: &str| listed.iter().any(|secret| secret["name"].text() == name);
        let spec = object([(field, attrs.object["spec"][field].clone())]);

        if let Some(name) = crate::authorization::node::find_disallowed_secret(&spec, allowed) {
            return Err(attrs.forbidden(format!(
                "secret {name:?} in {field} is not allowed because service account {} does not \
                 reference that secret",
                apimachinery::meta::name(account)
            )));
        }
    }

    Ok(())
}

/// A mirror pod may not reference service accounts, secrets or tokens.
fn check_mirror_pod(attrs: &AdmissionAttributes<'_>) -> Result<(), ApiError> {
    let spec = &attrs.object["spec"];
    if !spec["serviceAccountName"].text().is_empty() {
        return Err(attrs.forbidden("a mirror pod may not reference service accounts"));
    }

    let volumes = spec["volumes"].items();
    if volumes.iter().any(|v| v.has("secret")) {
        return Err(attrs.forbidden("a mirror pod may not reference secrets"));
    }

    let projects_token =
        |v: &Value| v["projected"]["sources"].items().iter().any(|s| s.has("serviceAccountToken"));
    if volumes.iter().any(projects_token) {
        return Err(
            attrs.forbidden("a mirror pod may not use ServiceAccountToken volume projections")
        );
    }

    Ok(())
}

fn object<const N: usize>(fields: [(&str, Value); N]) -> Value {
    Value::Object(fields.into_iter().collect())
}

/// Mounts the token in every container that has nothing at its mount path.
///
/// The volume name's suffix derives from the account's UID rather than being random as upstream, so
/// that pods from one template have identical specs.
fn mount_token(pod: &mut Value, account_uid: &str) {
    let volumes = pod.at(&["spec", "volumes"]).map(Value::items).unwrap_or_default();
    let volume_names = volumes.iter().filter_map(|v| v.str_at(&["name"]));
    let existing =
        volume_names.into_iter().find(|n| n.starts_with("kube-api-access-")).map(str::to_owned);
    let seed = *account_uid.as_bytes().first_chunk().unwrap_or(b"token");
    let name =
        existing.clone().unwrap_or_else(|| apimachinery::names::generate("kube-api-access-", seed));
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
            append_at(container, &["volumeMounts"], token);
            mounted = true;
        }
    }

    if mounted && existing.is_none() {
        append_at(pod, &["spec", "volumes"], token_volume(&name));
    }
}

/// Builds the projected volume with the token, the CA certificate and the namespace.
fn token_volume(name: &str) -> Value {
    let token = object([(
        "serviceAccountToken",
        object([
            ("expirationSeconds", Value::from(TOKEN_EXPIRATION_SECONDS)),
            ("path", Value::from("token")),
        ]),
    )]);

    let item = object([("key", Value::from("ca.crt")), ("path", Value::from("ca.crt"))]);
    let ca_cert = object([(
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
        ("sources", Value::Array(vec![token, ca_cert, namespace])),
        ("defaultMode", Value::from(0o644_i64)),
    ]);
    object([("name", Value::from(name)), ("projected", projected)])
}
