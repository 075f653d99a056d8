//! Has a node pull images, and reads what they contain.

use std::collections::BTreeMap;
use std::time::Duration;

use client::local_volumes::HOSTNAME_LABEL;
use collect_btree::CollectBTree as _;
use compose::Image;
use k8s_openapi::api::core::v1::ContainerStatus;
use kinds::compose_release::ReleaseImage;
use kinds::condition::printable;
use serde_json::json;
use wire::apiserver::containers_client::ContainersClient;
use wire::apiserver::{ContainerRef, InspectImageRequest};

use crate::error::{Error, Result};
use crate::helper_pod::{HelperPod, idle_container};
use crate::pods::{containers, is_running, waiting_reason};
use crate::project::ProjectClient;

/// What a node is asked to get.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PullRequest {
    /// A name, with or without a digest.
    pub reference: String,
    /// As `imagePullPolicy`.
    pub policy: &'static str,
}

impl PullRequest {
    /// Asks no registry for an image that the node has.
    #[must_use]
    pub fn if_missing(reference: &str) -> Self {
        Self { reference: reference.to_owned(), policy: "IfNotPresent" }
    }
}

/// A pod that mounts images. They have the names under which they were requested.
pub struct ImagePull<'a> {
    project: &'a ProjectClient,
    /// The pod.
    pub helper: HelperPod<'a>,
    names: Vec<String>,
}

/// Leaves out the start of a back-off message, where Kubernetes names the helper's own image.
fn pull_failure(message: &str) -> String {
    printable(message.split_once(": ErrImagePull: ").map_or(message, |(_, cause)| cause))
}

fn slot(index: usize) -> String {
    format!("image-{index}")
}

fn has_settled(container: &ContainerStatus) -> bool {
    is_running(container)
        || waiting_reason(container).is_some_and(|reason| reason != "ContainerCreating")
}

/// Reads the image that a running container has mounted as `volume`.
///
/// # Errors
/// If the node cannot be asked, or the image's configuration is invalid.
pub async fn read(project: &ProjectClient, container: ContainerRef, volume: &str) -> Result<Image> {
    let request = InspectImageRequest { container: Some(container), volume: volume.to_owned() };
    let reply = ContainersClient::new(project.channel.clone()).inspect_image(request).await;
    let reply = reply.map_err(client::Error::from)?.into_inner();
    Ok(Image {
        reference: reply.pinned_reference,
        id: reply.id,
        config: serde_json::from_str::<Option<_>>(&reply.config_json)?.unwrap_or_default(),
        passwd: reply.passwd,
        group: reply.group,
    })
}

impl<'a> ImagePull<'a> {
    /// Creates the pod, on `node` if that is possible.
    ///
    /// # Errors
    /// If the API server rejects it.
    pub async fn start(
        project: &'a ProjectClient,
        requests: &BTreeMap<String, PullRequest>,
        node: Option<&str>,
    ) -> Result<Self> {
        let mut volumes = Vec::new();
        let mut readers = Vec::new();
        for (index, PullRequest { reference, policy }) in requests.values().enumerate() {
            let name = slot(index);
            volumes.push(
                json!({"name": name, "image": {"reference": reference, "pullPolicy": policy}}),
            );
            readers.push(idle_container(&name, json!([{"name": name, "mountPath": "/image"}])));
        }

        let affinity = node.map(|node| {
            let preference = json!({"matchExpressions": [{"key": HOSTNAME_LABEL, "operator": "In", "values": [node]}]});
            json!({"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 100, "preference": preference}]}})
        });
        let spec = json!({"containers": readers, "volumes": volumes, "affinity": affinity});
        let helper = HelperPod::create(project, spec).await?;
        Ok(Self { project, helper, names: requests.keys().cloned().collect() })
    }

    /// Waits until each image has been pulled or has failed, for at most `timeout` each.
    ///
    /// # Errors
    /// If the pod does not get that far.
    pub async fn wait(&mut self, timeout: Duration) -> Result<()> {
        let count = self.names.len().try_into().unwrap_or(u32::MAX);
        self.helper.wait(timeout.saturating_mul(count), has_settled).await
    }

    /// Reads each image, and deletes the pod.
    ///
    /// # Errors
    /// If it cannot be deleted.
    pub async fn finish(self) -> Result<BTreeMap<String, Result<Image>>> {
        let mut results = BTreeMap::new();
        for (index, name) in self.names.iter().enumerate() {
            let slot = slot(index);
            let status = containers(&self.helper.pod).find(|container| container.name == slot);
            let result =
                match status.and_then(|container| container.state.as_ref()?.waiting.clone()) {
                    Some(waiting) => Err(pull_failure(&waiting.message.unwrap_or_default())),
                    None => read(self.project, self.helper.container(&slot), &slot)
                        .await
                        .map_err(|error| error.to_string()),
                };
            let unavailable = |cause| Error::ImageUnavailable { image: name.clone(), cause };
            results.insert(name.clone(), result.map_err(unavailable));
        }

        self.helper.delete().await?;
        Ok(results)
    }
}

/// Fails unless the cluster still has exactly these images of an earlier release.
pub(crate) async fn check_available(
    project: &ProjectClient,
    images: &[&ReleaseImage],
    node: Option<&str>,
    timeout: Duration,
) -> Result<()> {
    let requests = images
        .iter()
        .map(|own| (own.image.clone(), PullRequest::if_missing(&own.image)))
        .collect_map();
    if requests.is_empty() {
        return Ok(());
    }

    let mut pull = ImagePull::start(project, &requests, node).await?;
    let waited = pull.wait(timeout).await;
    let results = pull.finish().await?;
    waited?;

    for (name, result) in results {
        let id = result?.id;
        let is_other =
            |own: &&ReleaseImage| own.image == name && !own.id.is_empty() && own.id != id;
        if !name.contains('@') && images.iter().any(is_other) {
            return Err(Error::ImageReplaced(name));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pull_failure_does_not_name_the_image_of_the_helper() {
        let message = r#"Back-off pulling image "pause": ErrImagePull: shop:2 was not found"#;
        assert_eq!(pull_failure(message), "shop:2 was not found");
    }
}
