//! Applies the user's manifests in dependency order, whatever their order in the files.

use anyhow::{Context as _, bail, ensure};
use apimachinery::meta;
use apimachinery::value::Value;
use client::client::Scope;
use client::{Client, Key, Kind, Patch};
use k8s_openapi::api::core::v1::ResourceQuota;
use wire::apiserver::ResourceKind;

use crate::readiness::{self, poll};
use crate::webhooks::WebhookServer;

/// An object to apply before the command starts.
#[derive(Debug)]
pub struct Manifest {
    /// The file that contains the object, for error messages.
    pub file: String,
    /// The object.
    pub object: Value,
}

impl Manifest {
    fn failure(&self) -> String {
        let (_, kind) = meta::type_meta(&self.object);
        let kind = if kind.is_empty() { "object" } else { kind };
        format!("cannot apply {kind} {:?} from {}", meta::name(&self.object), self.file)
    }

    fn stage(&self) -> Stage {
        let (api_version, kind) = meta::type_meta(&self.object);
        match (meta::split_api_version(api_version).0, kind) {
            ("apiextensions.k8s.io", _) => Stage::Crds,
            ("", "Namespace") => Stage::Namespaces,
            ("", "ServiceAccount" | "LimitRange" | "ResourceQuota")
            | ("scheduling.k8s.io" | "node.k8s.io" | "storage.k8s.io", _) => Stage::Prerequisites,
            (
                "admissionregistration.k8s.io",
                "MutatingWebhookConfiguration" | "ValidatingWebhookConfiguration",
            ) => Stage::Webhooks,
            _ => Stage::Objects,
        }
    }
}

/// The order in which objects are applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    Crds,
    Namespaces,
    /// What admission looks up for pods and PVCs.
    Prerequisites,
    Objects,
    /// These are last because their server starts only with the command.
    Webhooks,
}

/// Applies the manifests, and waits after each stage until the next one can rely on it.
pub(crate) async fn apply(
    client: &Client,
    manifests: &[Manifest],
    webhooks: &WebhookServer,
) -> anyhow::Result<()> {
    let mut ordered = Vec::from_iter(manifests);
    ordered.sort_by_key(|manifest| manifest.stage());

    for group in ordered.chunk_by(|a, b| a.stage() == b.stage()) {
        let stage = group[0].stage();
        let resources = client.resources().await?;

        for manifest in group {
            let mut object = manifest.object.clone();
            match stage {
                Stage::Crds => webhooks.redirect_conversion(&mut object),
                Stage::Webhooks => webhooks.redirect_admission(&mut object),
                _ => {}
            }
            apply_object(client, &resources, &object).await.with_context(|| manifest.failure())?;
        }

        match stage {
            Stage::Crds => {
                for crd in group {
                    wait_for_crd(client, &crd.object).await.with_context(|| crd.failure())?;
                }
            }
            Stage::Namespaces => readiness::wait_for_namespaces(client).await?,
            Stage::Prerequisites => wait_for_quotas(client).await?,
            Stage::Objects | Stage::Webhooks => {}
        }
    }

    Ok(())
}

async fn apply_object(
    client: &Client,
    resources: &[ResourceKind],
    object: &Value,
) -> anyhow::Result<()> {
    let (api_version, kind) = meta::type_meta(object);
    let name = meta::name(object);
    ensure!(
        ![api_version, kind, name].contains(&""),
        "the object must have apiVersion, kind and metadata.name"
    );

    let (group, version) = meta::split_api_version(api_version);
    let discovered = find_resource(resources, group, version, kind).with_context(|| {
        format!("no matches for kind {kind:?} in version {api_version:?}. Pass its CRD with -f")
    })?;
    let resource = discovered.resource.clone().unwrap_or_default().resource;
    let resource = Kind { group: group.to_owned(), version: version.to_owned(), resource };

    let namespace = match meta::namespace(object) {
        _ if !discovered.namespaced => "",
        "" => "default",
        declared => declared,
    };

    let patch = Patch::Apply { body: object.into(), force: true };
    let applied = client.patch_raw(&resource, &Key::new(namespace, name), patch).await?;
    for warning in applied.warnings {
        eprintln!("Warning: {warning}");
    }

    Ok(())
}

fn find_resource<'a>(
    resources: &'a [ResourceKind],
    group: &str,
    version: &str,
    kind: &str,
) -> Option<&'a ResourceKind> {
    resources.iter().find(|entry| {
        entry.kind == kind
            && entry.resource.as_ref().is_some_and(|r| r.group == group && r.version == version)
    })
}

/// Waits until a CRD is established and discovery lists its served versions.
async fn wait_for_crd(client: &Client, crd: &Value) -> anyhow::Result<()> {
    let name = meta::name(crd);
    let crds = Kind {
        group: "apiextensions.k8s.io".to_owned(),
        version: "v1".to_owned(),
        resource: "customresourcedefinitions".to_owned(),
    };

    poll(&format!("CRD {name}"), async || {
        let crd = apimachinery::codec::json::parse(&client.get_raw(&crds, "", name).await?.json)?;
        let condition =
            |kind, status| meta::condition(&crd, kind).filter(|c| c["status"].text() == status);
        if let Some(conflict) = condition("NamesAccepted", "False") {
            bail!("its names conflict with another CRD: {}", conflict["message"].text());
        }

        let resources = client.resources().await?;
        let group = crd["spec"]["group"].text();
        let kind = crd["spec"]["names"]["kind"].text();
        let is_discovered = crd["spec"]["versions"].items().iter().all(|version| {
            version.bool_at(&["served"]) != Some(true)
                || find_resource(&resources, group, version["name"].text(), kind).is_some()
        });

        Ok(is_discovered && condition("Established", "True").is_some())
    })
    .await
}

/// Waits until all ResourceQuotas have a status, without which admission cannot enforce them.
async fn wait_for_quotas(client: &Client) -> anyhow::Result<()> {
    poll("ResourceQuota status", async || {
        let (quotas, _) = client.list::<ResourceQuota>(&Scope::default()).await?;
        Ok(quotas.into_iter().all(|quota| {
            quota.spec.and_then(|spec| spec.hard).is_none_or(|hard| hard.is_empty())
                || quota.status.is_some_and(|status| status.hard.is_some())
        }))
    })
    .await
}
