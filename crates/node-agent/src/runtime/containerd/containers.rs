//! containerd's own records of containers and their tasks, which CRI does not expose.

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::Context as _;
use collect_btree::CollectBTree as _;
use containerd_client::services::v1::containers_client::ContainersClient;
use containerd_client::services::v1::tasks_client::TasksClient;
use containerd_client::services::v1::{
    Container, DeleteTaskRequest, GetContainerRequest, GetRequest, KillRequest,
    ListContainersRequest, UpdateContainerRequest, WaitRequest,
};
use containerd_client::types::v1::Status;
use nix::sys::signal::Signal;
use serde_json::Value;
use tonic::transport::Channel;

use super::{CALL_TIMEOUT, status_message, with_namespace};

/// Returns the network namespace path of every container in containerd, by ID.
///
/// # Errors
/// If containerd does not respond.
pub(crate) async fn list_network_namespaces(
    channel: &Channel,
) -> anyhow::Result<BTreeMap<String, PathBuf>> {
    let mut containers = ContainersClient::new(channel.clone());
    let call = containers.list(with_namespace(ListContainersRequest::default(), None));
    let reply = tokio::time::timeout(CALL_TIMEOUT, call)
        .await
        .context("containerd request timed out")??;

    let network = |container: &Container| -> Option<PathBuf> {
        let spec: Value = serde_json::from_slice(&container.spec.as_ref()?.value).ok()?;
        let mut namespaces = spec["linux"]["namespaces"].as_array()?.iter();
        Some(namespaces.find(|namespace| namespace["type"] == "network")?["path"].as_str()?.into())
    };

    let listed = reply.into_inner().containers.into_iter();
    Ok(listed.map(|c| (c.id.clone(), network(&c).unwrap_or_default())).collect_map())
}

/// Kills and deletes the task of a container that CRI reports as not running. containerd 1.6 leaks
/// such a task if the start call is cancelled, and then refuses to remove the container.
///
/// # Errors
/// If containerd times out or the task cannot be deleted.
pub(crate) async fn delete_leaked_task(channel: &Channel, id: &str) -> anyhow::Result<()> {
    let mut tasks = TasksClient::new(channel.clone());
    let calls = async {
        let kill = KillRequest {
            container_id: id.into(),
            signal: Signal::SIGKILL as u32,
            all: true,
            ..Default::default()
        };
        tasks.kill(with_namespace(kill, None)).await?;

        tasks
            .wait(with_namespace(
                WaitRequest { container_id: id.into(), ..Default::default() },
                None,
            ))
            .await?;

        tasks.delete(with_namespace(DeleteTaskRequest { container_id: id.into() }, None)).await
    };

    match tokio::time::timeout(CALL_TIMEOUT, calls).await.context("containerd request timed out")? {
        Err(status) if status.code() != tonic::Code::NotFound => Err(status.into()),
        _ => Ok(()),
    }
}

/// Returns containerd's record of a container and its OCI spec.
pub(crate) async fn get_container(
    channel: &Channel,
    id: &str,
) -> anyhow::Result<(Container, Value)> {
    let request = GetContainerRequest { id: id.to_owned() };
    let mut containers = ContainersClient::new(channel.clone());
    let call = containers.get(with_namespace(request, None));
    let reply = tokio::time::timeout(CALL_TIMEOUT, call)
        .await
        .context("containerd request timed out")??;
    let container = reply.into_inner().container.context("containerd returned no container")?;
    let spec = container.spec.as_ref().context("the container has no OCI spec")?;
    let spec: Value =
        serde_json::from_slice(&spec.value).context("cannot read the container's spec")?;

    Ok((container, spec))
}

/// Returns the PID of a running container whose processes are those of the host's kernel.
///
/// # Errors
/// If the container is not running, or is in a sandbox such as gVisor's or Kata's.
pub(crate) async fn native_pid(channel: &Channel, id: &str) -> anyhow::Result<u32> {
    let (container, _) = get_container(channel, id).await?;
    let shim = container.runtime.unwrap_or_default().name;
    anyhow::ensure!(shim == "io.containerd.runc.v2", "the runtime {shim} is not supported");

    let request = GetRequest { container_id: id.to_owned(), exec_id: String::new() };
    let mut request = with_namespace(request, None);
    request.set_timeout(CALL_TIMEOUT);
    let reply = TasksClient::new(channel.clone()).get(request).await;
    let reply = reply.map_err(status_message)?;

    let process = reply.into_inner().process.unwrap_or_default();
    let is_running = matches!(process.status(), Status::Running | Status::Paused);
    anyhow::ensure!(is_running, "the container is not running");
    Ok(process.pid)
}

/// Edits the OCI spec of a container that has not started yet.
///
/// # Errors
/// If `change` fails or containerd returns an error.
pub(crate) async fn edit_oci_spec(
    channel: &Channel,
    id: &str,
    change: impl FnOnce(&mut Value) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let (mut container, mut spec) = get_container(channel, id).await?;
    change(&mut spec)?;

    if let Some(old) = &mut container.spec {
        old.value = spec.to_string().into_bytes();
    }

    let update_mask = Some(prost_types::FieldMask { paths: vec!["spec".to_owned()] });
    let request = UpdateContainerRequest { container: Some(container), update_mask };
    let mut containers = ContainersClient::new(channel.clone());
    let call = containers.update(with_namespace(request, None));
    tokio::time::timeout(CALL_TIMEOUT, call).await.context("containerd request timed out")??;

    Ok(())
}
