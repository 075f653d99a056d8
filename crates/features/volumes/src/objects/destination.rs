//! Checks the namespace that a restore writes to, and isolates that of a copy.

use client::local_volumes::annotation;
use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, StatefulSet};
use k8s_openapi::api::core::v1::{Namespace, PersistentVolumeClaim};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kinds::HostnameClaim;
use kinds::restore::NamespaceRestoreSpec;
use tenancy::copies::POLICY_NAME;
use well_known::annotations::RESTORED_FROM;

use super::isolation;
use crate::cluster::VolumeClient;
use crate::error::{Error, Result};

/// Checks that the namespace that was `saved` can be restored to the namespace `name`.
///
/// # Errors
/// If a deployer could write its objects, and `name` exists without confinement. They could then mount its
/// host volumes, or take the paths of other namespaces. Also if a copy would mix with another app, or would not
/// be as `spec` asks.
pub async fn check_destination(
    cluster: &VolumeClient,
    saved: &ObjectMeta,
    spec: &NamespaceRestoreSpec,
    name: &str,
) -> Result<()> {
    check_hosts(cluster, spec, name).await?;
    let Some(live) = cluster.find::<Namespace>("", name).await? else { return Ok(()) };

    let lacks_confinement = tenancy::is_confined(saved) && !tenancy::is_confined(&live.metadata);
    if lacks_confinement && spec.options.has_objects() {
        let remedy = shell::command!("ironclad access grant NAME --role deployer -n {}", name);
        return Err(Error::NotConfined {
            namespace: name.to_owned(),
            remedy: remedy.in_sentence(),
        });
    }
    if spec.is_isolated() { check_copy(cluster, spec, name).await } else { Ok(()) }
}

async fn check_hosts(
    cluster: &VolumeClient,
    spec: &NamespaceRestoreSpec,
    name: &str,
) -> Result<()> {
    for host in &spec.hosts {
        let Some(claim) = HostnameClaim::name_for(&host.name) else { continue };
        let Some(claim) = cluster.find::<HostnameClaim>("", &claim).await? else { continue };

        let is_shared = claim.spec.shared_with.iter().any(|user| user == name || user == "*");
        if claim.spec.namespace != name && !is_shared {
            return Err(Error::HostTaken { host: host.name.clone(), owner: claim.spec.namespace });
        }
    }
    Ok(())
}

async fn check_copy(cluster: &VolumeClient, spec: &NamespaceRestoreSpec, name: &str) -> Result<()> {
    let has_workloads = !cluster.active_pods(name).await?.is_empty()
        || !cluster.list::<Deployment>(name).await?.is_empty()
        || !cluster.list::<StatefulSet>(name).await?.is_empty()
        || !cluster.list::<DaemonSet>(name).await?.is_empty();

    if cluster.find::<NetworkPolicy>(name, POLICY_NAME).await?.is_some() {
        let changes_objects = !spec.hosts.is_empty() || !spec.start.is_empty();
        let is_ignored = has_workloads && changes_objects && !spec.options.replace;
        return if is_ignored { Err(Error::CopyExists(name.to_owned())) } else { Ok(()) };
    }

    let claims = cluster.list::<PersistentVolumeClaim>(name).await?;
    let has_own_data = claims.iter().any(|own| annotation(&own.metadata, RESTORED_FROM).is_none());
    if has_workloads || has_own_data { Err(Error::NamespaceInUse(name.to_owned())) } else { Ok(()) }
}

/// Gives a copy its NetworkPolicy, before it gets any data.
pub(crate) async fn isolate_namespace(author: &VolumeClient, name: &str) -> Result<()> {
    let policy: NetworkPolicy = client::json::from_value(isolation::network_policy(name))?;
    author.create_if_missing(&policy).await
}
