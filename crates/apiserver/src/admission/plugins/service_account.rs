//! The ServiceAccount admission plugin: defaults a pod's service account, requires it to exist, and
//! mounts its token.
//!
//! Upstream: `plugin/pkg/admission/serviceaccount`.

use std::sync::Arc;
use std::time::Duration;

use apimachinery::Subresource;
use apimachinery::error::ApiError;
use apimachinery::value::Value;
use tonic::async_trait;

use super::{MutatingPlugin, ValidatingPlugin, append_at};
use crate::admission::AdmissionAttributes;
use crate::authorization::node::find_disallowed_secret;

const MOUNT_PATH: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

/// The lifetime of the projected token. Upstream uses this odd value to recognize automatically
/// mounted tokens.
const TOKEN_EXPIRATION_SECONDS: i64 = 3607;

/// How long a pod waits for the controller to create the `default` account of a new namespace.
/// Upstream looks ten times, up to 200 ms apart.
const DEFAULT_ACCOUNT_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(super) struct ServiceAccount;

#[async_trait]
impl MutatingPlugin for ServiceAccount {
    /// Sets the service account and image pull secrets of a new pod, and mounts the token.
    async fn admit(&self, attrs: &mut AdmissionAttributes<'_>) -> Result<(), ApiError> {
        if !attrs.is_create_of("", "pods") {
            return Ok(());
        }
        if is_mirror_pod(attrs.object) {
            return check_mirror_pod(attrs);
        }

        let name = match attrs.object.str_at(&["spec", "serviceAccountName"]) {
            Some(name) if !name.is_empty() => name.to_owned(),
            _ => "default".to_owned(),
        };
        attrs.object.set_at(&["spec", "serviceAccountName"], name.as_str());
        attrs.object.set_at(&["spec", "serviceAccount"], name.as_str());

        let account = pod_service_account(attrs).await?;
        if attrs.object.at(&["spec", "imagePullSecrets"]).is_none_or(Value::is_empty)
            && let Some(secrets) = account.get("imagePullSecrets").filter(|s| !s.is_empty())
        {
            attrs.object.set_at(&["spec", "imagePullSecrets"], secrets.clone());
        }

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

#[async_trait]
impl ValidatingPlugin for ServiceAccount {
    /// Checks the Secrets of a new pod, including those that webhooks added, and of ephemeral
    /// containers (CVE-2023-2728).
    async fn validate(&self, attrs: &AdmissionAttributes<'_>) -> Result<(), ApiError> {
        let is_create = attrs.is_create_of("", "pods");
        let is_pod = attrs.resource.group.is_empty() && attrs.resource.plural == "pods";
        if !(is_create
            || (is_pod && attrs.request.subresource == Some(Subresource::EphemeralContainers)))
        {
            return Ok(());
        }
        if is_create && is_mirror_pod(attrs.object) {
            return check_mirror_pod(attrs);
        }

        let account = pod_service_account(attrs).await?;
        if !enforces_mountable_secrets(&account) {
            return Ok(());
        }

        let spec = &attrs.object["spec"];
        let check = MountableSecrets { attrs, account: &account };
        if !is_create {
            return check.containers("ephemeral container", &spec["ephemeralContainers"]);
        }

        check.volumes(&spec["volumes"])?;
        check.containers("init container", &spec["initContainers"])?;
        check.containers("container", &spec["containers"])?;
        check.image_pull_secrets(&spec["imagePullSecrets"])
    }
}

fn is_mirror_pod(pod: &Value) -> bool {
    apimachinery::meta::annotation(pod, "kubernetes.io/config.mirror").is_some()
}

/// Returns the service account that the pod names.
async fn pod_service_account(attrs: &AdmissionAttributes<'_>) -> Result<Arc<Value>, ApiError> {
    let namespace = &attrs.request.namespace;
    let name = attrs.object["spec"]["serviceAccountName"].text();
    if name.is_empty() {
        let pod = apimachinery::meta::name(attrs.object);
        return Err(
            attrs.forbidden(format!("no service account specified for pod {namespace}/{pod}"))
        );
    }

    let storage = attrs.storage;
    let accounts = storage.resource("", "v1", "serviceaccounts");
    let cache = storage.resource_cache(&accounts);
    let key = format!("{namespace}/{name}");

    if cache.get(&key).is_none() {
        if let Some(account) = attrs.assumed("ServiceAccount", namespace, name) {
            return Ok(account);
        }
        if name == "default" && attrs.assumed("Namespace", "", namespace).is_some() {
            return Ok(Arc::new(Value::object()));
        }
    }

    if name == "default" && cache.get(&key).is_none() {
        let mut changes = cache.subscribe();
        let created =
            async { while cache.get(&key).is_none() && changes.changed().await.is_ok() {} };
        let _timed_out = tokio::time::timeout(DEFAULT_ACCOUNT_TIMEOUT, created).await;
    }

    let entry = match cache.get(&key) {
        Some(entry) => Some(entry),
        None => storage.get_from_store(&accounts, namespace, name).await?,
    };

    entry.map(|entry| entry.parsed()).ok_or_else(|| {
        attrs.forbidden(format!(
            "error looking up service account {namespace}/{name}: serviceaccount {name:?} not found"
        ))
    })
}

/// Returns whether `kubernetes.io/enforce-mountable-secrets` is true, as Go's `ParseBool` reads it.
fn enforces_mountable_secrets(account: &Value) -> bool {
    let value = apimachinery::meta::annotation(account, "kubernetes.io/enforce-mountable-secrets");
    matches!(value, Some("1" | "t" | "T" | "true" | "True" | "TRUE"))
}

/// Checks that a pod references only the Secrets that its service account lists.
struct MountableSecrets<'a> {
    attrs: &'a AdmissionAttributes<'a>,
    account: &'a Value,
}

impl MountableSecrets<'_> {
    /// Unlike upstream, this covers every volume type that has a Secret, such as `projected`.
    fn volumes(&self, volumes: &Value) -> Result<(), ApiError> {
        match self.find_unlisted(volumes) {
            Some(secret) => {
                Err(self.deny(&format!("volume with secret.secretName={secret:?}"), "secret"))
            }
            None => Ok(()),
        }
    }

    /// Checks `env` and `envFrom` (CVE-2024-3177). `label` names the kind of container.
    fn containers(&self, label: &str, containers: &Value) -> Result<(), ApiError> {
        for container in containers.items() {
            let in_env = container["env"].items().iter().find_map(|variable| {
                Some((format!("envVar {}", variable["name"].text()), self.find_unlisted(variable)?))
            });
            let in_env_from =
                || Some(("envFrom".into(), self.find_unlisted(&container["envFrom"])?));

            if let Some((source, secret)) = in_env.or_else(in_env_from) {
                let name = container["name"].text();
                let reference = format!(
                    "{label} {name} with {source} referencing secret.secretName={secret:?}"
                );
                return Err(self.deny(&reference, "secret"));
            }
        }

        Ok(())
    }

    fn image_pull_secrets(&self, secrets: &Value) -> Result<(), ApiError> {
        for (i, secret) in secrets.items().iter().enumerate() {
            let name = secret["name"].text();
            if !self.is_listed("imagePullSecrets", name) {
                let reference = format!("imagePullSecrets[{i}].name={name:?}");
                return Err(self.deny(&reference, "imagePullSecret"));
            }
        }

        Ok(())
    }

    /// Returns a Secret that this part of a pod references and the account's `secrets` lack.
    fn find_unlisted(&self, part: &Value) -> Option<String> {
        find_disallowed_secret(part, |name| self.is_listed("secrets", name))
    }

    fn is_listed(&self, list: &str, name: &str) -> bool {
        self.account[list].items().iter().any(|secret| secret["name"].text() == name)
    }

    fn deny(&self, reference: &str, kind: &str) -> ApiError {
        let account = apimachinery::meta::name(self.account);
        self.attrs.forbidden(format!(
            "{reference} is not allowed because service account {account} does not reference that \
             {kind}"
        ))
    }
}

/// A mirror pod may not reference service accounts, secrets or tokens.
fn check_mirror_pod(attrs: &AdmissionAttributes<'_>) -> Result<(), ApiError> {
    let spec = &attrs.object["spec"];
    if !spec["serviceAccountName"].text().is_empty() {
        return Err(attrs.forbidden("a mirror pod may not reference service accounts"));
    }

    if find_disallowed_secret(spec, str::is_empty).is_some() {
        return Err(attrs.forbidden("a mirror pod may not reference secrets"));
    }

    let projects_token =
        |v: &Value| v["projected"]["sources"].items().iter().any(|s| s.has("serviceAccountToken"));
    if spec["volumes"].items().iter().any(projects_token) {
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
