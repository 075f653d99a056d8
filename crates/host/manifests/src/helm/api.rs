//! k3s's kinds `HelmChart` and `HelmChartConfig`. See <https://docs.k3s.io/helm>.

use std::collections::BTreeMap;

use anyhow::anyhow;
use apimachinery::meta;
use client::client::Scope;
use client::{Client, Key, Kind, Patch};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, ObjectMeta};
use serde::{Deserialize, Serialize};
use serde_json::Value;

const API_OBJECTS: &str = include_str!("../../../../../deploy/manifests/helm.yaml");

/// The label of those objects. CRDs without it belong to another controller.
pub(super) const OWNER_LABEL: &str = "app.kubernetes.io/managed-by";
pub(super) const OWNER: &str = "ironclad-helm";

/// Both kinds keep their `spec` as JSON, so that a mistake in one object becomes its own error.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct HelmChart {
    pub(super) metadata: ObjectMeta,
    pub(super) spec: Value,
    pub(super) status: ChartStatus,
}
client::custom_resource!(HelmChart, "helm.cattle.io", "v1", "helmcharts");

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
    /// A hash of everything that the last attempt used.
    pub(super) config_hash: String,
    pub(super) conditions: Vec<Condition>,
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

/// A Secret or ConfigMap in the chart's namespace.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct Reference {
    pub(super) name: String,
    pub(super) keys: Vec<String>,
    pub(super) ignore_updates: bool,
}

/// Returns whether a manifest has one of these kinds.
pub(crate) fn has_kind_of(object: &apimachinery::value::Value) -> bool {
    meta::type_meta(object).0 == "helm.cattle.io/v1"
}

/// Installs or upgrades the CRDs and their admission policy, unless another controller has them.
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
        apimachinery::manifest::parse(API_OBJECTS).map_err(|it| anyhow!(it.message()))?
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
