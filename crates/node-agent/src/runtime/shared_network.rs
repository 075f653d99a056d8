//! Runs containers in the network namespace of another pod (`ironclad.io/network-of`).

use std::collections::{BTreeMap, HashMap, HashSet};

use anyhow::Context as _;
use k8s_openapi::api::core::v1::Pod;
use serde_json::Value;
use well_known::annotations::NETWORK_OF;

use super::containerd::containers::get_container;
use super::convert::{POD_NAMESPACE, POD_UID};
use super::{Error, Result, Runtime, cri};
use crate::pod::options::network_owner_labels;
use crate::pod::{RuntimePod, RuntimeState, namespace, uid};

/// The sandbox whose network another pod joins.
#[derive(Debug)]
pub(crate) struct NetworkOwner {
    pub(crate) sandbox_id: String,
    /// The bind mount of the namespace. Unlike a path with a PID, it is never reused.
    namespace_path: String,
}

impl NetworkOwner {
    /// Replaces the network namespace in a container's OCI spec.
    pub(crate) fn apply(&self, spec: &mut Value) -> anyhow::Result<()> {
        let path = network_path(spec).context("the container has no network namespace")?;
        *path = self.namespace_path.as_str().into();
        Ok(())
    }
}

fn network_path(spec: &mut Value) -> Option<&mut Value> {
    let namespaces = spec.pointer_mut("/linux/namespaces")?.as_array_mut()?;
    namespaces.iter_mut().find(|namespace| namespace["type"] == "network")?.get_mut("path")
}

impl Runtime {
    /// Returns the newest ready sandbox in the namespace of `pod` that has `labels` and a network of
    /// its own. Empty `labels` select nothing.
    pub(crate) async fn network_owner(
        &self,
        pod: &Pod,
        labels: &BTreeMap<String, String>,
    ) -> Result<Option<NetworkOwner>> {
        if labels.is_empty() {
            return Ok(None);
        }

        let mut label_selector = HashMap::from_iter(labels.clone());
        label_selector.insert(POD_NAMESPACE.to_owned(), namespace(pod).to_owned());
        let filter = cri::PodSandboxFilter { label_selector, ..Default::default() };

        let mut sandboxes = self.list_sandboxes(filter).await?;
        sandboxes.retain(|sandbox| {
            sandbox.state() == cri::PodSandboxState::SandboxReady
                && sandbox.labels.get(POD_UID).is_some_and(|other| other != uid(pod))
                && !sandbox.annotations.contains_key(NETWORK_OF.name)
        });
        sandboxes.sort_by_key(|sandbox| std::cmp::Reverse(sandbox.created_at));

        for sandbox in sandboxes {
            if let Some(namespace_path) = self.network_namespace(&sandbox.id).await? {
                return Ok(Some(NetworkOwner { sandbox_id: sandbox.id, namespace_path }));
            }
        }
        Ok(None)
    }

    /// Returns the IDs of the running containers whose network owner has a successor.
    pub(crate) async fn containers_in_replaced_network(
        &self,
        pod: &Pod,
        runtime_pod: &RuntimePod,
    ) -> Result<HashSet<String>> {
        let mut ids = HashSet::new();
        let labels = network_owner_labels(pod).unwrap_or_default();
        let Some(owner) = self.network_owner(pod, &labels).await? else { return Ok(ids) };

        for instance in &runtime_pod.containers {
            if instance.state == RuntimeState::Running
                && self.network_namespace(&instance.id).await?.as_ref()
                    != Some(&owner.namespace_path)
            {
                ids.insert(instance.id.clone());
            }
        }
        Ok(ids)
    }

    /// Returns `None` for a sandbox in the host's network.
    async fn network_namespace(&self, id: &str) -> Result<Option<String>> {
        let container = get_container(&self.channel, id).await;
        let (_, mut spec) = container.map_err(|error| Error::other(format!("{error:#}")))?;
        Ok(network_path(&mut spec).and_then(|path| path.as_str().map(str::to_owned)))
    }
}
