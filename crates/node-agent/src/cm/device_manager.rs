//! The device manager, which implements the kubelet device plugin API.
//!
//! A plugin registers on `kubelet.sock`, streams its device list, and is asked to `Allocate`
//! devices before a container starts. Devices are assigned at pod admission; see `cm::state`.
//!
//! Upstream: `pkg/kubelet/cm/devicemanager`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use collect_btree::CollectBTree as _;
use daemon::Context;
use k8s_openapi::api::core::v1::{Pod, ResourceHealth, ResourceStatus};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tonic::service::Routes;
use tonic::{Request, Response, Status};
use wire::devices as pb;
use wire::devices::device_plugin_client::DevicePluginClient;
use wire::devices::registration_server::{Registration, RegistrationServer};

use crate::cm::dra::claim_info;
use crate::cm::state::AssignmentState;
use crate::cm::topology_manager::{self, Assignment};
use crate::pod::runtime_config::{ContainerRunSpec, Device, Mount};

const SOCKET_FILE: &str = "kubelet.sock";

/// The file that lists previously registered resources. After a restart, they have zero capacity
/// until their plugin registers again.
const KNOWN_RESOURCES_FILE: &str = "resources";
const API_VERSION: &str = "v1beta1";
const HEALTHY: &str = "Healthy";
const CALL_TIMEOUT: Duration = Duration::from_secs(30);

/// Why a container's devices cannot be allocated.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AllocateError {
    #[error("no plugin for {0}")]
    NoPlugin(String),
    #[error("{resource}: {}", .status.message())]
    Plugin { resource: String, status: Status },
}

/// The number of devices of one extended resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeviceCount {
    /// All devices, reported as capacity.
    pub total: usize,
    /// The healthy devices, reported as allocatable.
    pub healthy: usize,
}

/// The container for which devices are allocated.
#[derive(Clone, Copy)]
pub(crate) struct ContainerRef<'a> {
    pub(crate) pod_uid: &'a str,
    pub(crate) name: &'a str,
}

#[derive(Default)]
struct DevicePlugin {
    socket: PathBuf,
    /// The optional calls that the plugin wants to receive.
    options: pb::DevicePluginOptions,
    devices: BTreeMap<String, topology_manager::PluginDevice>,
    /// Incremented on each registration, so that updates from a replaced plugin are ignored.
    generation: u64,
}

/// Tracks the device plugins and devices of the node.
#[derive(Default)]
pub struct DeviceManager {
    dir: PathBuf,
    plugins: Mutex<BTreeMap<String, DevicePlugin>>,
    /// Notifies the node status loop that the devices changed.
    pub(crate) changed: Notify,
    /// Notifies the pod workers that the devices changed.
    pub(crate) health_changed: Notify,
}

impl DeviceManager {
    /// Creates a manager for the plugins that register in `dir`.
    #[must_use]
    pub fn new(dir: PathBuf) -> Self {
        let known_resources =
            std::fs::read_to_string(dir.join(KNOWN_RESOURCES_FILE)).unwrap_or_default();
        let plugins =
            known_resources.lines().map(|resource| (resource.to_owned(), DevicePlugin::default()));
        Self { plugins: Mutex::new(plugins.collect_map()), dir, ..Self::default() }
    }

    /// Serves plugin registrations until shutdown.
    ///
    /// # Errors
    /// If the socket cannot be created.
    pub(crate) async fn run(self: Arc<Self>, ctx: Context) -> anyhow::Result<()> {
        std::fs::create_dir_all(&self.dir).context("cannot create the device plugin directory")?;
        let socket = self.dir.join(SOCKET_FILE);

        // Plugins watch for the socket to be recreated and then register again.
        let listener =
            crate::unix_server::bind(&socket).context("cannot listen for device plugins")?;
        let service =
            RegistrationServer::new(RegistrationService { devices: self, ctx: ctx.clone() });
        crate::unix_server::serve(listener, Routes::new(service), &ctx).await
    }

    /// Returns the total and healthy device counts of each resource.
    pub(crate) fn device_counts(&self) -> BTreeMap<String, DeviceCount> {
        let healthy_count =
            |plugin: &DevicePlugin| plugin.devices.values().filter(|device| device.healthy).count();
        let plugins = self.plugins.lock();

        plugins
            .iter()
            .map(|(name, p)| {
                (name.clone(), DeviceCount { total: p.devices.len(), healthy: healthy_count(p) })
            })
            .collect_map()
    }

    /// Returns all devices, by resource.
    pub(crate) fn all_devices(&self) -> topology_manager::DevicesByResource {
        let plugins = self.plugins.lock();
        plugins.iter().map(|(name, plugin)| (name.clone(), plugin.devices.clone())).collect_map()
    }

    /// Returns the devices that plugins may assign to `pod`. That excludes an extended resource
    /// which the pod gets through DRA, for example because its plugin has been uninstalled.
    ///
    /// Upstream: `isDRAExtendedResource`.
    pub(crate) fn devices_for_pod(&self, pod: &Pod) -> topology_manager::DevicesByResource {
        let mut devices = self.all_devices();
        if let Some(claim) = claim_info::extended_resource_claim(pod) {
            for mapping in &claim.request_mappings {
                devices.remove(&mapping.resource_name);
            }
        }
        devices
    }

    /// Returns `allocatedResourcesStatus` for each container of a pod that has devices.
    pub(crate) fn allocated_resources_status(
        &self,
        assignments: BTreeMap<String, Assignment>,
    ) -> BTreeMap<String, Vec<ResourceStatus>> {
        let plugins = self.plugins.lock();
        let device = |resource: &str, id: String| {
            // A device that the plugin has not reported yet was healthy when it was assigned.
            let reported = plugins.get(resource).and_then(|plugin| plugin.devices.get(&id));
            let health = if reported.is_some_and(|reported| !reported.healthy) {
                "Unhealthy"
            } else {
                HEALTHY
            };
            ResourceHealth { resource_id: id, health: Some(health.to_owned()), message: None }
        };

        let status = |(resource, ids): (String, Vec<String>)| ResourceStatus {
            resources: Some(ids.into_iter().map(|id| device(&resource, id)).collect()),
            name: resource,
        };

        let with_devices =
            assignments.into_iter().filter(|(_, allocation)| !allocation.devices.is_empty());
        with_devices
            .map(|(name, allocation)| (name, allocation.devices.into_iter().map(status).collect()))
            .collect_map()
    }

    /// Calls `Allocate` for the container's devices and adds the results to `config`.
    ///
    /// Before the first start, plugins may substitute their preferred devices. Restarts reuse the
    /// same devices.
    ///
    /// # Errors
    /// If a plugin is missing or returns an error.
    pub(crate) async fn allocate_for_container(
        &self,
        allocations: &AssignmentState,
        container: ContainerRef<'_>,
        config: &mut ContainerRunSpec,
    ) -> Result<(), AllocateError> {
        let assigned = || {
            allocations
                .for_pod(container.pod_uid)
                .remove(container.name)
                .unwrap_or_default()
                .devices
        };
        if config.attempt == 0 {
            for (resource, ids) in assigned() {
                self.apply_preferred_allocation(allocations, container, &resource, &ids).await;
            }
        }

        for (resource, ids) in assigned() {
            let (socket, options) = self.plugin_endpoint(&resource)?;
            let response = call_allocate(&socket, ids, options.pre_start_required).await;
            let response = response.map_err(|status| AllocateError::Plugin { resource, status })?;
            config.env.extend(response.envs);
            config.cdi_devices.extend(response.cdi_devices.into_iter().map(|device| device.name));

            config.mounts.extend(response.mounts.into_iter().map(|mount| Mount {
                host_path: mount.host_path,
                container_path: mount.container_path,
                read_only: mount.read_only,
                ..Mount::default()
            }));

            config.devices.extend(response.devices.into_iter().map(|device| Device {
                host_path: device.host_path,
                container_path: device.container_path,
                permissions: device.permissions,
            }));
        }

        Ok(())
    }

    /// Returns the socket and options of the plugin that provides `resource`.
    fn plugin_endpoint(
        &self,
        resource: &str,
    ) -> Result<(PathBuf, pb::DevicePluginOptions), AllocateError> {
        let plugins = self.plugins.lock();
        let plugin =
            plugins.get(resource).ok_or_else(|| AllocateError::NoPlugin(resource.to_owned()))?;
        Ok((plugin.socket.clone(), plugin.options))
    }

    /// Calls `GetPreferredAllocation`, offering the free devices on the same NUMA nodes as the
    /// assigned ones.
    async fn apply_preferred_allocation(
        &self,
        allocations: &AssignmentState,
        container: ContainerRef<'_>,
        resource: &str,
        ids: &[String],
    ) {
        let Ok((socket, options)) = self.plugin_endpoint(resource) else { return };
        if !options.get_preferred_allocation_available {
            return;
        }

        let devices = self.all_devices().remove(resource).unwrap_or_default();
        let numa_mask = ids
            .iter()
            .filter_map(|id| devices.get(id))
            .fold(0, |numa_mask, own| numa_mask | own.nodes);

        let in_use = allocations.assigned_devices(resource);
        let is_candidate = |(id, device): &(&String, &topology_manager::PluginDevice)| {
            ids.contains(id)
                || device.healthy && device.nodes & !numa_mask == 0 && !in_use.contains(*id)
        };

        let available: Vec<String> =
            devices.iter().filter(is_candidate).map(|(id, _)| id.clone()).collect();
        let container_request = pb::ContainerPreferredAllocationRequest {
            available_device_i_ds: available.clone(),
            must_include_device_i_ds: Vec::new(),
            allocation_size: i32::try_from(ids.len()).unwrap_or(i32::MAX),
        };

        let mut request = Request::new(pb::PreferredAllocationRequest {
            container_requests: vec![container_request],
        });
        request.set_timeout(CALL_TIMEOUT);

        let mut plugin = DevicePluginClient::new(crate::runtime::unix_channel(&socket));
        match plugin.get_preferred_allocation(request).await {
            Ok(reply) => {
                let preferred = reply.into_inner().container_responses.pop().unwrap_or_default();
                let preferred: BTreeSet<String> = preferred.device_i_ds.into_iter().collect_set();
                if preferred.len() == ids.len() && preferred.iter().all(|id| available.contains(id))
                {
                    allocations.replace_devices(
                        container.pod_uid,
                        container.name,
                        resource,
                        &preferred,
                    );
                }
            }
            Err(status) => tracing::info!(resource, %status, "GetPreferredAllocation failed"),
        }
    }

    /// Runs `ListAndWatch` until the plugin disconnects, then marks its devices unhealthy.
    async fn list_and_watch(&self, resource: &str, socket: &Path, generation: u64) {
        let mut plugin = DevicePluginClient::new(crate::runtime::unix_channel(socket));
        let watch = async {
            let mut request = Request::new(pb::Empty {});
            request.set_timeout(CALL_TIMEOUT);

            // Older plugins send their options only at registration.
            if let Ok(options) = plugin.get_device_plugin_options(request).await {
                self.update(resource, generation, |plugin| plugin.options = options.into_inner());
            }

            let mut updates = plugin.list_and_watch(pb::Empty {}).await?.into_inner();
            while let Some(list) = updates.message().await? {
                let devices = list.devices.into_iter().map(convert_device).collect_map();
                if !self.update(resource, generation, |plugin| plugin.devices = devices) {
                    return Ok(());
                }
            }

            Ok::<_, Status>(())
        };

        if let Err(status) = watch.await {
            tracing::info!(resource, %status, "device plugin disconnected");
        }

        let mark_unhealthy =
            |plugin: &mut DevicePlugin| plugin.devices.values_mut().for_each(|d| d.healthy = false);
        self.update(resource, generation, mark_unhealthy);
    }

    /// Applies `change` to a plugin. Returns `false` if a newer registration has replaced it.
    fn update(
        &self,
        resource: &str,
        generation: u64,
        change: impl FnOnce(&mut DevicePlugin),
    ) -> bool {
        let mut plugins = self.plugins.lock();
        let Some(plugin) = plugins.get_mut(resource).filter(|p| p.generation == generation) else {
            return false;
        };

        change(plugin);
        drop(plugins);
        self.changed.notify_one();
        self.health_changed.notify_one();

        true
    }
}

fn convert_device(device: pb::Device) -> (String, topology_manager::PluginDevice) {
    let nodes = device.topology.into_iter().flat_map(|topology| topology.nodes);
    let bit = |node: pb::NumaNode| 1_u64.checked_shl(u32::try_from(node.id).ok()?);
    let nodes = nodes.filter_map(bit).fold(0, |mask, node| mask | node);
    (device.id, topology_manager::PluginDevice { healthy: device.health == HEALTHY, nodes })
}

/// Calls `Allocate`, and then `PreStartContainer` if `pre_start` is true.
async fn call_allocate(
    socket: &Path,
    ids: Vec<String>,
    pre_start: bool,
) -> Result<pb::ContainerAllocateResponse, Status> {
    let mut plugin = DevicePluginClient::new(crate::runtime::unix_channel(socket));
    let container_request = pb::ContainerAllocateRequest { devices_ids: ids.clone() };
    let mut request =
        Request::new(pb::AllocateRequest { container_requests: vec![container_request] });
    request.set_timeout(CALL_TIMEOUT);

    let response = plugin.allocate(request).await?.into_inner().container_responses.pop();
    if pre_start {
        let mut request = Request::new(pb::PreStartContainerRequest { devices_ids: ids });
        request.set_timeout(CALL_TIMEOUT);
        plugin.pre_start_container(request).await?;
    }

    Ok(response.unwrap_or_default())
}

struct RegistrationService {
    devices: Arc<DeviceManager>,
    ctx: Context,
}

#[tonic::async_trait]
impl Registration for RegistrationService {
    async fn register(
        &self,
        request: Request<pb::RegisterRequest>,
    ) -> Result<Response<pb::Empty>, Status> {
        let registration = request.into_inner();
        if registration.version != API_VERSION {
            let message =
                format!("requested API version {:?} is not supported", registration.version);
            return Err(Status::invalid_argument(message));
        }

        // The name must be an extended resource, and the socket must be in the plugin directory.
        let resource = registration.resource_name;
        let has_domain = resource.split_once('/').is_some_and(|(domain, _)| domain.contains('.'));
        if !has_domain || resource.contains("kubernetes.io/") {
            let message = format!("the ResourceName {resource:?} is invalid");
            return Err(Status::invalid_argument(message));
        }

        let mut parts = Path::new(&registration.endpoint).components();
        if !matches!((parts.next(), parts.next()), (Some(Component::Normal(_)), None)) {
            return Err(Status::invalid_argument(
                "the endpoint must be a file name in the device plugin directory",
            ));
        }

        let socket = self.devices.dir.join(&registration.endpoint);
        let generation = {
            let mut plugins = self.devices.plugins.lock();
            if !plugins.contains_key(&resource) {
                let contents: String =
                    plugins.keys().chain([&resource]).map(|name| name.clone() + "\n").collect();
                std::fs::write(self.devices.dir.join(KNOWN_RESOURCES_FILE), contents)?;
            }

            let plugin = plugins.entry(resource.clone()).or_default();
            plugin.generation += 1;
            plugin.socket.clone_from(&socket);
            plugin.options = registration.options.unwrap_or_default();

            plugin.generation
        };

        tracing::info!(resource, "device plugin registered");
        let devices = self.devices.clone();
        let shutdown = self.ctx.shutdown.clone();

        self.ctx.tasks.spawn(async move {
            tokio::select! {
                () = shutdown.cancelled() => {}
                () = devices.list_and_watch(&resource, &socket, generation) => {}
            }
        });

        Ok(Response::new(pb::Empty {}))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn plugins_do_not_assign_a_resource_that_the_pod_gets_through_dra() {
        let devices = DeviceManager::default();
        devices.plugins.lock().insert("example.com/toy".to_owned(), DevicePlugin::default());
        let mapping =
            json!({"containerName": "c", "requestName": "r", "resourceName": "example.com/toy"});
        let claim = json!({"resourceClaimName": "claim", "requestMappings": [mapping]});
        let pod = json!({"status": {"extendedResourceClaimStatus": claim}});
        let pod: Pod = client::json::from_value(pod).unwrap();

        assert!(devices.devices_for_pod(&pod).is_empty());
        assert_eq!(devices.devices_for_pod(&Pod::default()).len(), 1);
    }

    #[test]
    fn device_health_is_reported_in_pod_status() {
        let devices = DeviceManager::default();
        let known = [("a", true), ("b", false)].map(|(id, healthy_count)| {
            (id.to_owned(), topology_manager::PluginDevice { healthy: healthy_count, nodes: 0 })
        });
        let plugin = DevicePlugin { devices: known.into(), ..DevicePlugin::default() };

        devices.plugins.lock().insert("example.com/toy".to_owned(), plugin);
        assert_eq!(
            devices.device_counts()["example.com/toy"],
            DeviceCount { total: 2, healthy: 1 }
        );

        let assigned =
            json!({"c": {"devices": {"example.com/toy": ["a", "lost"]}}, "d": {"cpus": [1]}});
        let health = || {
            let status = devices
                .allocated_resources_status(client::json::from_value(assigned.clone()).unwrap());
            assert_eq!(status.keys().collect::<Vec<_>>(), ["c"]);

            let each = status["c"][0].resources.iter().flatten();
            each.map(|device| format!("{} {}", device.resource_id, device.health.as_ref().unwrap()))
                .collect::<Vec<_>>()
        };
        assert_eq!(health(), ["a Healthy", "lost Healthy"]);

        let broken =
            |plugin: &mut DevicePlugin| plugin.devices.values_mut().for_each(|d| d.healthy = false);
        devices.update("example.com/toy", 1, broken);

        assert_eq!(
            health(),
            ["a Healthy", "lost Healthy"],
            "updates from a replaced plugin should be ignored"
        );

        devices.update("example.com/toy", 0, broken);
        assert_eq!(health(), ["a Unhealthy", "lost Healthy"]);
    }
}
