//! Keeps what steers Helm out of the reach of tenants.
//!
//! Helm runs as an administrator, and obeys the release's revisions and the objects that a chart
//! names. An admission policy lets only those write them who may also write the Secrets of
//! `kube-system`, which amounts to being an administrator. It applies to the objects with
//! [`PROTECTED_LABEL`], and through one binding per chart to all revisions of its release. Helm runs
//! only if all of them have the label. See ADR 45.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, bail};
use apimachinery::meta;
use client::client::{DeleteOptions, Scope};
use client::{Client, Key, Kind, Patch};
use k8s_openapi::api::admissionregistration::v1::ValidatingAdmissionPolicy;
use k8s_openapi::api::rbac::v1::{ClusterRole, PolicyRule, Role, RoleBinding};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::api::{self, ChartSpec, HelmChart, OWNER, OWNER_LABEL, Storage, optional};

/// Its value is the UID of the policy, which a tenant cannot have known before the policy applied.
pub(super) const PROTECTED_LABEL: &str = "ironclad.io/helm-protected";

const POLICY: &str = "ironclad-helm-inputs";

/// Its objects need no protection, because only administrators can write its Secrets.
const SYSTEM_NAMESPACE: &str = "kube-system";

/// How long all API servers get to enforce a new policy or binding.
const ENFORCEMENT_DELAY: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
struct ValidatingAdmissionPolicyBinding {
    metadata: ObjectMeta,
    spec: Value,
}
client::custom_resource!(
    ValidatingAdmissionPolicyBinding,
    "admissionregistration.k8s.io",
    "v1",
    "validatingadmissionpolicybindings"
);

/// The installed policy.
pub(super) struct Protection {
    client: Client,
    /// The value of [`PROTECTED_LABEL`].
    pub(super) policy_uid: String,
}

fn binding_name(chart: &HelmChart) -> String {
    format!("ironclad-helm-release-{}", chart.uid())
}

fn allows_writing(rule: &PolicyRule, resource: &str, name: &str) -> bool {
    let has = |list: &[String], item: &str| list.iter().any(|entry| entry == item || entry == "*");
    let names = rule.resource_names.as_deref().unwrap_or_default();

    ["create", "update", "patch"].iter().any(|verb| has(&rule.verbs, verb))
        && has(rule.api_groups.as_deref().unwrap_or_default(), "")
        && has(rule.resources.as_deref().unwrap_or_default(), resource)
        && (names.is_empty() || has(names, name))
}

impl Protection {
    /// Returns `None` if the policy is not installed.
    async fn find(client: &Client) -> anyhow::Result<Option<Self>> {
        let policy = optional(client.get::<ValidatingAdmissionPolicy>("", POLICY).await)?;
        let uid = policy.and_then(|policy| policy.metadata.uid);
        Ok(uid.map(|policy_uid| Self { client: client.clone(), policy_uid }))
    }

    /// Installs the policy if necessary. The API of release 0.2.0 lacks it.
    pub(super) async fn open(client: &Client) -> anyhow::Result<Self> {
        let binding = optional(client.get::<ValidatingAdmissionPolicyBinding>("", POLICY).await)?;
        if binding.is_some()
            && let Some(protection) = Self::find(client).await?
        {
            return Ok(protection);
        }

        api::install(client).await?;
        tokio::time::sleep(ENFORCEMENT_DELAY).await;
        Self::find(client).await?.with_context(|| format!("the policy {POLICY} is missing"))
    }

    /// Keeps tenants from adding revisions to the release of `chart` in `namespace`.
    pub(super) async fn reserve_release(
        &self,
        chart: &HelmChart,
        namespace: &str,
    ) -> anyhow::Result<()> {
        if namespace == SYSTEM_NAMESPACE {
            return Ok(());
        }

        let name = binding_name(chart);
        let selector = json!({"matchLabels": {"kubernetes.io/metadata.name": namespace}});
        let old = optional(self.client.get::<ValidatingAdmissionPolicyBinding>("", &name).await)?;
        if old.is_some_and(|old| old.spec["matchResources"]["namespaceSelector"] == selector) {
            return Ok(());
        }

        let body = json!({
            "apiVersion": "admissionregistration.k8s.io/v1",
            "kind": "ValidatingAdmissionPolicyBinding",
            "metadata": {"name": name, "labels": {OWNER_LABEL: OWNER}},
            "spec": {
                "policyName": POLICY,
                "validationActions": ["Deny"],
                "matchResources": {
                    "namespaceSelector": selector,
                    "objectSelector": {"matchLabels": {"owner": "helm", "name": chart.name()}},
                },
            },
        });
        let patch = Patch::Apply { body, force: true };
        self.client.patch::<ValidatingAdmissionPolicyBinding>("", &name, patch).await?;
        tokio::time::sleep(ENFORCEMENT_DELAY).await;
        Ok(())
    }

    /// Labels an object, unless a tenant may have written it.
    pub(super) async fn protect(
        &self,
        storage: Storage,
        object: &ObjectMeta,
    ) -> anyhow::Result<()> {
        let key = Key::from_meta(object);
        let label = object.labels.as_ref().and_then(|labels| labels.get(PROTECTED_LABEL));
        if key.namespace == SYSTEM_NAMESPACE || label == Some(&self.policy_uid) {
            return Ok(());
        }

        let kind = storage.kind();
        if let Some(binding) = self.find_writer(&kind, &key).await? {
            bail!(
                "{} {key} would steer Helm, but the users of RoleBinding {binding} may have written \
                 it. If you trust its contents, give it the label {PROTECTED_LABEL}={}",
                storage.name(),
                self.policy_uid
            );
        }

        let labels = json!({PROTECTED_LABEL: self.policy_uid});
        let metadata = json!({"resourceVersion": object.resource_version, "labels": labels});
        self.client.patch_raw(&kind, &key, Patch::Merge(json!({"metadata": metadata}))).await?;
        Ok(())
    }

    /// Returns the name of a RoleBinding that allows writing an object.
    async fn find_writer(&self, kind: &Kind, key: &Key) -> anyhow::Result<Option<String>> {
        let scope = Scope { namespace: key.namespace.clone(), ..Scope::default() };

        for binding in self.client.list::<RoleBinding>(&scope).await?.0 {
            let role = &binding.role_ref.name;
            let rules = if binding.role_ref.kind == "Role" {
                let role = optional(self.client.get::<Role>(&key.namespace, role).await)?;
                role.and_then(|role| role.rules)
            } else {
                let role = optional(self.client.get::<ClusterRole>("", role).await)?;
                role.and_then(|role| role.rules)
            };

            if rules.iter().flatten().any(|rule| allows_writing(rule, &kind.resource, &key.name)) {
                return Ok(binding.metadata.name);
            }
        }
        Ok(None)
    }
}

/// Undoes [`Protection::reserve_release`].
pub(super) async fn free_release(client: &Client, chart: &HelmChart) -> anyhow::Result<()> {
    let name = binding_name(chart);
    let options = DeleteOptions::default();
    optional(client.delete::<ValidatingAdmissionPolicyBinding>("", &name, options).await)?;
    Ok(())
}

/// Labels the Secrets of the manifests directory that one of its charts names. An administrator has
/// written those, whoever else can write in their namespace.
pub(crate) async fn protect_manifests(
    client: &Client,
    mut objects: Vec<&mut apimachinery::value::Value>,
) -> anyhow::Result<()> {
    let Some(protection) = Protection::find(client).await? else { return Ok(()) };
    let namespace_of = |object: &apimachinery::value::Value| match meta::namespace(object) {
        "" => "default".to_owned(),
        namespace => namespace.to_owned(),
    };

    let mut named = BTreeSet::new();
    for chart in objects.iter().filter(|object| api::has_kind_of(object)) {
        // The controller reports an invalid spec.
        let spec = ChartSpec::parse(&Value::from(&chart["spec"])).unwrap_or_default();
        named.extend(spec.secrets().map(|name| Key::new(namespace_of(chart), name)));
    }

    for object in &mut objects {
        let key = Key::new(namespace_of(object), meta::name(object));
        if meta::type_meta(object) == ("v1", "Secret") && named.contains(&key) {
            object.set_at(&["metadata", "labels", PROTECTED_LABEL], protection.policy_uid.as_str());
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rule_that_allows_writing_the_object_is_recognized() {
        for (verb, resource, name, expected) in [
            ("patch", "secrets", None, true),
            ("create", "*", None, true),
            ("*", "secrets", Some("values"), true),
            ("*", "secrets", Some("other"), false),
            ("get", "secrets", None, false),
            ("*", "configmaps", None, false),
        ] {
            let rule = PolicyRule {
                verbs: vec![verb.to_owned()],
                api_groups: Some(vec![String::new()]),
                resources: Some(vec![resource.to_owned()]),
                resource_names: name.map(|name: &str| vec![name.to_owned()]),
                ..PolicyRule::default()
            };
            assert_eq!(allows_writing(&rule, "secrets", "values"), expected, "{rule:?}");
        }
    }
}
