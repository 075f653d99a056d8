//! Keeps what steers Helm out of the reach of tenants.
//!
//! Helm runs as an administrator, and obeys the release's revisions and the objects that a chart
//! names. An admission policy lets only those write them who may also write the Secrets of
//! `kube-system`, which amounts to being an administrator. It applies to the objects with
//! [`PROTECTED_LABEL`], and through one binding per chart to all revisions of its release. Helm runs
//! only if all of them have the label. See ADR 45.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use apimachinery::meta;
use client::client::{DeleteOptions, Scope};
use client::{Client, Key, Kind, Patch};
use daemon::Channel;
use k8s_openapi::api::admissionregistration::v1::ValidatingAdmissionPolicy;
use k8s_openapi::api::rbac::v1::{ClusterRole, PolicyRule, Role, RoleBinding};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::api::{
    self, ChartSpec, HelmChart, HelmChartConfig, OWNER, OWNER_LABEL, Storage, optional,
};
use super::former_tenants;

/// Its value is the UID of the policy, which a tenant cannot have known before the policy applied.
pub(super) const PROTECTED_LABEL: &str = "ironclad.io/helm-protected";

const POLICY: &str = "ironclad-helm-inputs";

/// Keeps the names of revisions for Helm. Releases up to 0.3.0 lack it.
const NAMES_POLICY: &str = "ironclad-helm-revision-names";

/// Helm's annotation that names the release of an object.
const RELEASE_ANNOTATION: &str = "meta.helm.sh/release-name";

/// Stands for an object whose name does not matter.
const ANY_NAME: &str = "";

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
    /// That of the chart's status.
    tenant_bindings: BTreeMap<String, String>,
    /// When the chart was created. Its status knows no RoleBinding that was deleted before.
    chart_created: Option<Time>,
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

/// Returns the objects that Helm would obey for `chart`, whether or not they exist yet.
fn steering_objects(chart: &HelmChart, overrides: Option<&HelmChartConfig>) -> Vec<(Storage, Key)> {
    // The controller reports an invalid spec.
    let spec = ChartSpec::parse(&chart.spec).unwrap_or_default();
    let overrides =
        overrides.and_then(|config| ChartSpec::parse(&config.spec).ok()).unwrap_or_default();
    let namespace = Key::from_meta(&chart.metadata).namespace;

    let mut objects = Vec::new();
    for name in spec.secrets().chain(overrides.secrets()) {
        objects.push((Storage::Secret, Key::new(namespace.as_str(), name)));
    }
    if let Some(reference) = &spec.repo_ca_config_map {
        objects.push((Storage::ConfigMap, Key::new(namespace.as_str(), reference.name.as_str())));
    }

    // Helm finds revisions by their labels, so one with any name would do.
    objects.push(match &chart.status.release_namespace {
        Some(installed) => (chart.status.driver, Key::new(installed.as_str(), ANY_NAME)),
        None => (spec.driver, Key::new(spec.target_namespace.unwrap_or(namespace), ANY_NAME)),
    });
    objects
}

/// Returns whether a binding gives rights only to ServiceAccounts, and is part of the chart's release.
/// A tenant needs another binding to forge that.
fn is_installed_by(binding: &RoleBinding, chart: &HelmChart) -> bool {
    let annotations = binding.metadata.annotations.as_ref();
    let release = annotations.and_then(|annotations| annotations.get(RELEASE_ANNOTATION));

    release.is_some_and(|release| release == chart.name())
        && binding.subjects.iter().flatten().all(|subject| subject.kind == "ServiceAccount")
}

fn is_revision(object: &ObjectMeta) -> bool {
    object
        .labels
        .as_ref()
        .and_then(|labels| labels.get("owner"))
        .is_some_and(|owner| owner == "helm")
}

/// Describes who, other than an administrator, may have written an object that has no label yet.
///
/// Helm finds revisions by itself, so one that a former tenant has left would take effect unseen.
fn untrusted_writer(
    object: &ObjectMeta,
    tenant_bindings: &BTreeMap<String, String>,
    chart_created: Option<&Time>,
) -> Option<String> {
    if let Some(binding) = tenant_bindings.get(&Key::from_meta(object).namespace) {
        return Some(format!("the users of RoleBinding {binding}"));
    }

    let predates_chart = object.creation_timestamp.as_ref() < chart_created;
    (is_revision(object) && predates_chart)
        .then(|| "it is older than the chart, and an earlier user of its namespace".to_owned())
}

impl Protection {
    /// Returns `None` if the policy is not installed.
    async fn find(client: &Client) -> anyhow::Result<Option<Self>> {
        let policy = optional(client.get::<ValidatingAdmissionPolicy>("", POLICY).await)?;
        let uid = policy.and_then(|policy| policy.metadata.uid);
        Ok(uid.map(|policy_uid| Self {
            client: client.clone(),
            policy_uid,
            tenant_bindings: BTreeMap::new(),
            chart_created: None,
        }))
    }

    /// Returns the protection for `chart`, and records in its status who else can write what steers
    /// it. A tenant then gains no trust by deleting its own RoleBinding.
    pub(super) async fn open(
        client: &Client,
        chart: &mut HelmChart,
        overrides: Option<&HelmChartConfig>,
    ) -> anyhow::Result<Self> {
        let mut protection = Self::install(client).await?;
        let mut bindings = chart.status.tenant_bindings.clone();

        for (storage, key) in steering_objects(chart, overrides) {
            if key.namespace != SYSTEM_NAMESPACE
                && !bindings.contains_key(&key.namespace)
                && let Some(binding) = protection.find_writer(&storage.kind(), &key, chart).await?
            {
                bindings.insert(key.namespace, binding);
            }
        }

        if bindings != chart.status.tenant_bindings {
            let Key { namespace, name } = Key::from_meta(&chart.metadata);
            let status = json!({"tenantBindings": bindings});
            let patch = Patch::Merge(json!({"metadata": {"uid": chart.uid()}, "status": status}));

            // Later writes of the chart need its new version.
            chart.metadata =
                client.patch_status::<HelmChart>(&namespace, &name, patch).await?.metadata;
            chart.status.tenant_bindings.clone_from(&bindings);
        }

        protection.tenant_bindings = bindings;
        protection.chart_created.clone_from(&chart.metadata.creation_timestamp);
        Ok(protection)
    }

    /// Installs the policies if necessary. The APIs of earlier releases lack some.
    async fn install(client: &Client) -> anyhow::Result<Self> {
        let mut is_bound = true;
        for name in [POLICY, NAMES_POLICY] {
            let binding = client.get::<ValidatingAdmissionPolicyBinding>("", name).await;
            is_bound &= optional(binding)?.is_some();
        }
        if is_bound && let Some(protection) = Self::find(client).await? {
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

    fn is_protected(&self, object: &ObjectMeta) -> bool {
        let label = object.labels.as_ref().and_then(|labels| labels.get(PROTECTED_LABEL));
        object.namespace.as_deref() == Some(SYSTEM_NAMESPACE) || label == Some(&self.policy_uid)
    }

    fn distrust(&self, storage: Storage, object: &ObjectMeta, writer: &str) -> anyhow::Error {
        let labelled = if is_revision(object) { "all revisions of the release" } else { "it" };
        anyhow!(
            "{} {} would steer Helm, but {writer} may have written it. If you trust the contents, \
             give {labelled} the label {PROTECTED_LABEL}={}",
            storage.name(),
            Key::from_meta(object),
            self.policy_uid
        )
    }

    /// Like [`Self::protect`], for an object that the chart names. If that is older than the chart,
    /// only the cluster's history knows who could write it.
    pub(super) async fn protect_input(
        &self,
        history: &Channel,
        storage: Storage,
        object: &ObjectMeta,
    ) -> anyhow::Result<()> {
        let has_tenant = self.tenant_bindings.contains_key(&Key::from_meta(object).namespace);
        if !self.is_protected(object)
            && !has_tenant
            && object.creation_timestamp <= self.chart_created
        {
            let writer = "it is older than the chart, and an earlier user of its namespace";
            match former_tenants::has_none(history, storage, object).await {
                Ok(true) => {}
                Ok(false) => return Err(self.distrust(storage, object, writer)),
                Err(error) => {
                    tracing::info!(%error, "failed to read the history of a chart's input");
                    return Err(self.distrust(storage, object, writer));
                }
            }
        }
        self.protect(storage, object).await
    }

    /// Labels an object, unless a tenant may have written it.
    pub(super) async fn protect(
        &self,
        storage: Storage,
        object: &ObjectMeta,
    ) -> anyhow::Result<()> {
        let key = Key::from_meta(object);
        if self.is_protected(object) {
            return Ok(());
        }

        let chart_created = self.chart_created.as_ref();
        if let Some(writer) = untrusted_writer(object, &self.tenant_bindings, chart_created) {
            return Err(self.distrust(storage, object, &writer));
        }

        let labels = json!({PROTECTED_LABEL: self.policy_uid});
        let metadata = json!({"resourceVersion": object.resource_version, "labels": labels});
        self.client
            .patch_raw(&storage.kind(), &key, Patch::Merge(json!({"metadata": metadata})))
            .await?;
        Ok(())
    }

    /// Returns the name of a RoleBinding that allows writing an object, except for the chart's own.
    async fn find_writer(
        &self,
        kind: &Kind,
        key: &Key,
        chart: &HelmChart,
    ) -> anyhow::Result<Option<String>> {
        let scope = Scope { namespace: key.namespace.clone(), ..Scope::default() };

        for binding in self.client.list::<RoleBinding>(&scope).await?.0 {
            if is_installed_by(&binding, chart) {
                continue;
            }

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
/// written those, even if tenants can write in their namespace.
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
    fn revision_that_is_older_than_its_chart_is_not_trusted() {
        let at = |second| Some(Time(k8s_openapi::jiff::Timestamp::from_second(second).unwrap()));
        let bindings = BTreeMap::from([("shop".to_owned(), "tenant".to_owned())]);

        for (namespace, owner, created, is_trusted) in [
            ("tools", "helm", 99, false),
            ("tools", "helm", 100, true),
            ("tools", "admin", 99, true),
            ("shop", "helm", 101, false),
            ("shop", "admin", 101, false),
        ] {
            let object = ObjectMeta {
                namespace: Some(namespace.to_owned()),
                labels: Some([("owner".to_owned(), owner.to_owned())].into()),
                creation_timestamp: at(created),
                ..ObjectMeta::default()
            };
            let writer = untrusted_writer(&object, &bindings, at(100).as_ref());
            assert_eq!(writer.is_none(), is_trusted, "{object:?}");
        }
    }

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
