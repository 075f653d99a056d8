//! Installs the CRDs of an API from Ironclad's package, unless the user has installed any of them.
//!
//! The CRDs are applied without force. Once the user applies another version, its fields belong to
//! another manager, and they stay as they are.

use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use client::client::Scope;
use client::{Client, Key, Kind, Patch};
use daemon::{Backoff, Channel};
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use serde_json::Value;

/// Where the package and the tarball put the CRDs, one per file. A build from source has none.
const DIRECTORIES: [&str; 2] = ["/usr/local/share/ironclad", "/usr/share/ironclad"];

/// An API whose CRDs are packaged.
#[derive(Debug, Clone, Copy)]
pub struct PackagedApi {
    /// The subdirectory with its CRDs.
    name: &'static str,
    group: &'static str,
}

/// The standard channel of the Gateway API.
pub const GATEWAY_API: PackagedApi =
    PackagedApi { name: "gateway-api", group: "gateway.networking.k8s.io" };
/// The VolumeSnapshot API.
pub const SNAPSHOT_API: PackagedApi =
    PackagedApi { name: "snapshot-api", group: "snapshot.storage.k8s.io" };

const MANAGED_BY_LABEL: &str = "app.kubernetes.io/managed-by";

const RETRY_INITIAL: Duration = Duration::from_secs(1);
const RETRY_MAX: Duration = Duration::from_secs(300);

/// Installs or upgrades the CRDs, and retries until that is done. `channel` must have the privileges
/// of a cluster administrator.
pub async fn install(api: PackagedApi, channel: Channel) {
    let Some(dir) =
        DIRECTORIES.iter().map(|dir| Path::new(dir).join(api.name)).find(|dir| dir.is_dir())
    else {
        return;
    };
    let client = Client::new(channel, &format!("ironclad-{}", api.name));
    let mut backoff = Backoff::new(RETRY_INITIAL, RETRY_MAX);

    while let Err(error) = apply_all(&client, api, &dir).await {
        let error = format!("{error:#}");
        tracing::info!(error, api = api.name, "failed to install CRDs, will retry");
        tokio::time::sleep(backoff.delay()).await;
    }
}

async fn apply_all(client: &Client, api: PackagedApi, dir: &Path) -> anyhow::Result<()> {
    let kind = Kind::of::<CustomResourceDefinition>();
    let labels = format!("{MANAGED_BY_LABEL}!={}", client.field_manager());
    let scope = Scope { labels, projection: vec!["metadata.name".to_owned()], ..Scope::default() };
    let (foreign, _) = client.list_raw(&kind, &scope).await?;
    if foreign
        .iter()
        .any(|crd| crd.name.split_once('.').is_some_and(|(_, group)| group == api.group))
    {
        return Ok(());
    }

    for file in std::fs::read_dir(dir).with_context(|| format!("cannot read {}", dir.display()))? {
        let path = file?.path();
        let mut body = read(&path).with_context(|| format!("cannot read {}", path.display()))?;
        body["metadata"]["labels"][MANAGED_BY_LABEL] = client.field_manager().into();

        let key = Key::new("", body["metadata"]["name"].as_str().unwrap_or_default());
        match client.patch_raw(&kind, &key, Patch::Apply { body, force: false }).await {
            Err(error) if error.is_conflict() || error.is_invalid() || error.is_forbidden() => {
                tracing::info!(crd = %key, %error, "keeping the installed version of a CRD");
            }
            applied => drop(applied?),
        }
    }
    Ok(())
}

fn read(path: &Path) -> anyhow::Result<Value> {
    let crd = apimachinery::codec::yaml::parse(&std::fs::read(path)?)
        .map_err(|error| anyhow::anyhow!(error.message()))?;
    let mut crd: serde_json::Map<_, _> = serde_json::from_slice(&crd.value.to_bytes())?;

    // Upstream's files have an empty status, which would conflict with the server's.
    crd.remove("status");
    Ok(crd.into())
}
