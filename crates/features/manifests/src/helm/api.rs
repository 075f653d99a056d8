//! k3s's kinds `HelmChart` and `HelmChartConfig`. See <https://docs.k3s.io/helm>.

use std::collections::BTreeMap;

use anyhow::anyhow;
use apimachinery::meta;
use client::client::Scope;
use client::{Client, Key, Kind, Patch};
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, ObjectMeta};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

const API_OBJECTS: &str = include_str!("../../../../../deploy/manifests/helm.yaml");

/// The label of those objects. CRDs without it belong to another controller.
pub(super) const OWNER_LABEL: &str = "app.kubernetes.io/managed-by";
pub(super) const OWNER: &str = "ironclad-helm";

/// Keeps a `HelmChart`, and the latest revision of its release, until that is uninstalled.
const FINALIZER: &str = "ironclad.io/helm-release";

/// k3s leaves a chart alone if it has the first annotation, or if the second names another controller.
const UNMANAGED_ANNOTATION: &str = "helmcharts.helm.cattle.io/unmanaged";
const MANAGED_BY_ANNOTATION: &str = "helmcharts.cattle.io/managed-by";

/// Both kinds keep their `spec` as JSON, so that a mistake in one object becomes its own error.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct HelmChart {
    pub(super) metadata: ObjectMeta,
    pub(super) spec: Value,
    pub(super) status: ChartStatus,
}
client::custom_resource!(HelmChart, "helm.cattle.io", "v1", "helmcharts");

impl HelmChart {
    /// Returns its name, which is also that of its release.
    pub(super) fn name(&self) -> &str {
        self.metadata.name.as_deref().unwrap_or_default()
    }

    pub(super) fn uid(&self) -> &str {
        self.metadata.uid.as_deref().unwrap_or_default()
    }

    /// Returns the reason of its `Ready` condition.
    pub(super) fn reason(&self) -> &str {
        self.status.conditions.first().map_or("", |condition| &condition.reason)
    }

    /// Returns whether this controller is responsible for it.
    pub(super) fn is_managed(&self) -> bool {
        let annotation = |key: &str| self.metadata.annotations.as_ref()?.get(key);
        annotation(UNMANAGED_ANNOTATION).is_none()
            && annotation(MANAGED_BY_ANNOTATION).is_none_or(|name| name == "helm-controller")
    }
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct HelmChartConfig {
    pub(super) metadata: ObjectMeta,
    pub(super) spec: Value,
}
client::custom_resource!(HelmChartConfig, "helm.cattle.io", "v1", "helmchartconfigs");

/// It tells whether the kinds above are installed.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct CustomResourceDefinition {
    metadata: ObjectMeta,
}
client::custom_resource!(
    CustomResourceDefinition,
    "apiextensions.k8s.io",
    "v1",
    "customresourcedefinitions"
);

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct ChartStatus {
    /// Set before Helm first runs.
    pub(super) release_namespace: Option<String>,
    /// Set with `release_namespace`.
    pub(super) driver: Storage,
    /// A hash of everything that the last attempt used.
    pub(super) config_hash: String,
    /// By namespace, a RoleBinding that has allowed writing what steers this chart. It stays when
    /// that binding is deleted, because the objects of its users do too.
    pub(super) tenant_bindings: BTreeMap<String, String>,
    pub(super) conditions: Vec<Condition>,
}

/// A kind of object that holds a release's revisions, or something that a chart names.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Storage {
    #[default]
    Secret,
    ConfigMap,
}

impl Storage {
    /// Returns the name for `HELM_DRIVER`, which kubectl understands too.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Secret => "secret",
            Self::ConfigMap => "configmap",
        }
    }

    pub(super) fn kind(self) -> Kind {
        match self {
            Self::Secret => Kind::of::<Secret>(),
            Self::ConfigMap => Kind::of::<ConfigMap>(),
        }
    }
}

/// Whether Helm uses server-side apply. With `Auto`, it does if the last revision did.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum ServerSide {
    True,
    False,
    Auto,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct ChartSpec {
    pub(super) chart: String,
    /// A chart archive in base64.
    pub(super) chart_content: Option<String>,
    pub(super) repo: Option<String>,
    pub(super) version: Option<String>,
    pub(super) target_namespace: Option<String>,
    pub(super) create_namespace: bool,
    pub(super) take_ownership: bool,
    pub(super) timeout: Option<String>,
    pub(super) failure_policy: Option<String>,
    pub(super) server_side: Option<ServerSide>,
    pub(super) force_conflicts: Option<bool>,
    pub(super) driver: Storage,
    pub(super) helm_version: Option<String>,

    pub(super) set: BTreeMap<String, Value>,
    pub(super) values: Option<Value>,
    pub(super) values_content: Option<String>,
    pub(super) values_secrets: Vec<Reference>,

    pub(super) auth_secret: Option<Reference>,
    pub(super) auth_pass_credentials: bool,
    pub(super) docker_registry_secret: Option<Reference>,
    #[serde(rename = "repoCA")]
    pub(super) repo_ca: Option<String>,
    #[serde(rename = "repoCAConfigMap")]
    pub(super) repo_ca_config_map: Option<Reference>,
    #[serde(rename = "insecureSkipTLSVerify")]
    pub(super) insecure_skip_tls_verify: bool,
    #[serde(rename = "plainHTTP")]
    pub(super) plain_http: bool,

    #[serde(flatten)]
    pub(super) other: BTreeMap<String, Value>,
}

impl ChartSpec {
    /// Parses the `spec` of either kind. As in k3s, a field that is null or empty is not set.
    pub(super) fn parse(spec: &Value) -> serde_json::Result<Self> {
        let mut fields = spec.as_object().cloned().unwrap_or_default();
        fields.retain(|_, value| !value.is_null() && *value != "");
        serde_json::from_value(fields.into())
    }

    /// Returns the names of the Secrets that it refers to.
    pub(super) fn secrets(&self) -> impl Iterator<Item = &str> {
        let values = self.values_secrets.iter().filter(|secret| !secret.keys.is_empty());
        let secrets = values.chain(&self.auth_secret).chain(&self.docker_registry_secret);
        secrets.map(|secret| secret.name.as_str())
    }
}

/// A Secret or ConfigMap in the chart's namespace.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct Reference {
    pub(super) name: String,
    pub(super) keys: Vec<String>,
    pub(super) ignore_updates: bool,
}

/// Turns `NotFound` into `None`.
pub(super) fn optional<T>(result: Result<T, client::Error>) -> Result<Option<T>, client::Error> {
    match result {
        Err(error) if error.is_not_found() => Ok(None),
        found => found.map(Some),
    }
}

pub(super) fn has_finalizer(object: &ObjectMeta) -> bool {
    object.finalizers.iter().flatten().any(|name| name == FINALIZER)
}

/// Adds or removes the controller's finalizer.
pub(super) async fn set_finalizer(
    client: &Client,
    kind: &Kind,
    object: &ObjectMeta,
    is_set: bool,
) -> anyhow::Result<()> {
    if has_finalizer(object) == is_set {
        return Ok(());
    }

    let mut finalizers = object.finalizers.clone().unwrap_or_default();
    finalizers.retain(|name| name != FINALIZER);
    finalizers.extend(is_set.then(|| FINALIZER.to_owned()));

    let metadata = json!({"resourceVersion": object.resource_version, "finalizers": finalizers});
    let patch = Patch::Merge(json!({"metadata": metadata}));
    client.patch_raw(kind, &Key::from_meta(object), patch).await?;
    Ok(())
}

/// Returns whether a manifest has one of these kinds.
pub(crate) fn has_kind_of(object: &apimachinery::value::Value) -> bool {
    meta::type_meta(object).0 == "helm.cattle.io/v1"
}

/// Installs or upgrades the CRDs and their admission policies, unless another controller has them.
pub(crate) async fn install(client: &Client) -> anyhow::Result<()> {
    let client = client.with_field_manager(OWNER);
    let foreign = Scope {
        labels: format!("{OWNER_LABEL}!={OWNER}"),
        fields: "metadata.name=helmcharts.helm.cattle.io".to_owned(),
        ..Scope::default()
    };
    if !client.list_raw(&Kind::of::<CustomResourceDefinition>(), &foreign).await?.0.is_empty() {
        return Ok(());
    }

    for manifest in
        apimachinery::manifest::parse(API_OBJECTS).map_err(|error| anyhow!(error.message()))?
    {
        let (api_version, kind) = meta::type_meta(&manifest.object);
        let (group, version) = meta::split_api_version(api_version);
        let resource = format!("{}s", kind.to_lowercase()).replace("policys", "policies");
        let kind = Kind { group: group.to_owned(), version: version.to_owned(), resource };

        let mut body = Value::from(&manifest.object);
        body["metadata"]["labels"][OWNER_LABEL] = OWNER.into();
        let key = Key::new("", meta::name(&manifest.object));
        client.patch_raw(&kind, &key, Patch::Apply { body, force: true }).await?;
    }
    Ok(())
}
