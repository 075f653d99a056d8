//! Finds the node and container that a log, exec, attach or port-forward request targets. Upstream:
//! `streamLocation` in `pkg/registry/core/pod`.

use apimachinery::error::ApiError;
use apimachinery::value::Value;

use crate::request::Request;
use crate::storage::Storage;

/// The node, pod UID and container name that a streaming request targets.
#[derive(Debug)]
pub(crate) struct ContainerLocation {
    pub(crate) node: String,
    pub(crate) uid: String,
    /// Empty if the request targets the whole pod.
    pub(crate) container: String,
}

/// Locates a container of a scheduled pod. An empty name selects the only container, and `None`
/// locates just the pod.
///
/// # Errors
///
/// Returns 404 if the pod does not exist, and 400 if the container is invalid or the pod has no
/// node.
pub(crate) async fn locate_container(
    storage: &Storage,
    request: &Request,
    container: Option<&str>,
) -> Result<ContainerLocation, ApiError> {
    let location = locate_container_if_scheduled(storage, request, container).await?;
    if location.node.is_empty() {
        return Err(ApiError::BadRequest(format!(
            "pod {} does not have a host assigned",
            request.name
        )));
    }

    Ok(location)
}

/// Like `locate_container`, but returns an empty node name for an unscheduled pod.
///
/// # Errors
///
/// Returns 404 if the pod does not exist, and 400 if the container is invalid.
pub(crate) async fn locate_container_if_scheduled(
    storage: &Storage,
    request: &Request,
    container: Option<&str>,
) -> Result<ContainerLocation, ApiError> {
    let entry =
        storage.get_consistent(&request.resource, &request.namespace, &request.name).await?;
    let pod = entry.ok_or_else(|| request.not_found())?.parse();
    locate_in_pod(&pod, container)
}

/// Like `locate_container_if_scheduled`, for a pod that has been read already.
///
/// # Errors
///
/// Returns 400 if the container is invalid.
pub(crate) fn locate_in_pod(
    pod: &Value,
    container: Option<&str>,
) -> Result<ContainerLocation, ApiError> {
    let container = match container {
        Some(requested) => resolve_container_name(pod, apimachinery::meta::name(pod), requested)?,
        None => String::new(),
    };

    let node = pod.str_at(&["spec", "nodeName"]).unwrap_or("").to_owned();
    Ok(ContainerLocation { node, uid: apimachinery::meta::uid(pod).to_owned(), container })
}

fn resolve_container_name(
    pod: &Value,
    pod_name: &str,
    requested: &str,
) -> Result<String, ApiError> {
    let names: Vec<&str> = ["initContainers", "containers", "ephemeralContainers"]
        .iter()
        .flat_map(|list| pod.at(&["spec", list]).map(Value::items).unwrap_or_default())
        .filter_map(|c| c.str_at(&["name"]))
        .collect();

    let regular_containers = pod.at(&["spec", "containers"]).map(Value::items).unwrap_or_default();
    match (requested, regular_containers) {
        ("", [only]) => Ok(only.str_at(&["name"]).unwrap_or("").to_owned()),
        ("", _) => Err(ApiError::BadRequest(format!(
            "a container name must be specified for pod {pod_name}, choose one of: [{}]",
            names.join(" ")
        ))),
        (name, _) if names.contains(&name) => Ok(name.to_owned()),
        (name, _) => {
            Err(ApiError::BadRequest(format!("container {name} is not valid for pod {pod_name}")))
        }
    }
}
