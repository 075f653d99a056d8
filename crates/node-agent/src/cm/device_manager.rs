//! Devices that plugins offer to containers, by the kubelet's device plugin interface.
//!
//! A plugin registers at our socket, tells its devices, and is asked what a container needs to use some of them. Which
//! container has which is decided when the node takes its pod: see `pins`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use daemon::Context;
use k8s_openapi::api::core::v1::{ResourceHealth, ResourceStatus};
use parking_lot::Mutex;
use tokio::net::UnixListener;
use tokio::sync::Notify;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::transport::Server;
use tonic::{Request, Response, Status};
use wire::devices as pb;
use wire::devices::device_plugin_client::DevicePluginClient;
use wire::devices::registration_server::{Registration, RegistrationServer};

use crate::cm::state::Pins;
use crate::cm::topology_manager::{self, Own};
use crate::pod::runtime_config::{ContainerWish, Device, Mount};

const SOCKET: &str = "kubelet.sock";
/// Names the resources that had a plugin: after a restart there are none of these until it is back.
const KNOWN: &str = "resources";
const VERSION: &str = "v1beta1";
const HEALTHY: &str = "Healthy";
const CALL_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Default)]
struct Plugin {
    socket: PathBuf,
    /// What it wants to be asked beside what its devices need.
    options: pb::DevicePluginOptions,
    devices: BTreeMap<String, topology_manager::Device>,
    /// Which registration this is: a later one takes its place.
    turn: u64,
}

/// All devices of the node.
#[derive(Default)]
pub struct Devices {
    dir: PathBuf,
    plugins: Mutex<BTreeMap<String, Plugin>>,
    /// Other devices than before, for the node's status.
    pub(crate) changed: Notify,
    /// The same for the pods that have some.
    pub(crate) heard: Notify,
}

impl Devices {
    /// Devices of the plugins that register in `dir`.
    #[must_use]
    pub fn new(dir: PathBuf) -> Self {
        let known = std::fs::read_to_string(dir.join(KNOWN)).unwrap_or_default();
        let plugins = known.lines().map(|resource| (resource.to_owned(), Plugin::default()));
        Self { plugins: Mutex::new(plugins.collect()), dir, ..Self::default() }
    }

    /// Takes registrations until shutdown.
    ///
    /// # Errors
    /// When the socket cannot be made.
    pub(crate) async fn run(self: Arc<Self>, ctx: Context) -> anyhow::Result<()> {
        std::fs::create_dir_all(&self.dir).context("make the directory of device plugins")?;
        let socket = self.dir.join(SOCKET);
        // Plugins watch for a new socket, and register again.
        if socket.exists() {
            std::fs::remove_file(&socket).context("remove the old socket")?;
        }
        let listener = UnixListener::bind(&socket).context("listen for device plugins")?;
        let door = RegistrationServer::new(Door { devices: self, ctx: ctx.clone() });
        let stop = ctx.shutdown.clone().cancelled_owned();
        let incoming = UnixListenerStream::new(listener);
        let serving = Server::builder().add_service(door);
        Ok(serving.serve_with_incoming_shutdown(incoming, stop).await?)
    }

    /// How many devices there are of each resource, and how many of them are well.
    pub(crate) fn amounts(&self) -> BTreeMap<String, (usize, usize)> {
        let well = |plugin: &Plugin| plugin.devices.values().filter(|device| device.well).count();
        let plugins = self.plugins.lock();
        plugins.iter().map(|(name, p)| (name.clone(), (p.devices.len(), well(p)))).collect()
    }

    /// All of them, by resource.
    pub(crate) fn all(&self) -> topology_manager::Devices {
        let plugins = self.plugins.lock();
        plugins.iter().map(|(name, plugin)| (name.clone(), plugin.devices.clone())).collect()
    }

    /// Whether the devices of a pod are well, by container, as its status says it.
    pub(crate) fn health(
        &self,
        pod: BTreeMap<String, Own>,
    ) -> BTreeMap<String, Vec<ResourceStatus>> {
        let plugins = self.plugins.lock();
        let device = |resource: &str, id: String| {
            // What its plugin has not told of yet was well when it was given away.
            let known = plugins.get(resource).and_then(|plugin| plugin.devices.get(&id));
            let health = if known.is_some_and(|known| !known.well) { "Unhealthy" } else { HEALTHY };
            ResourceHealth { resource_id: id, health: Some(health.to_owned()), message: None }
        };
        let status = |(resource, ids): (String, Vec<String>)| ResourceStatus {
            resources: Some(ids.into_iter().map(|id| device(&resource, id)).collect()),
            name: resource,
        };
        let with_some = pod.into_iter().filter(|(_, own)| !own.devices.is_empty());
        with_some.map(|(name, own)| (name, own.devices.into_iter().map(status).collect())).collect()
    }

    /// Adds what a container needs to use its devices, the same ones at each of its starts. Before the `first` one its plugins may
    /// choose others.
    ///
    /// # Errors
    /// When a plugin refuses.
    pub(crate) async fn give(
        &self,
        pins: &Pins,
        (uid, container, first): (&str, &str, bool),
        wish: &mut ContainerWish,
    ) -> Result<(), String> {
        let held = || pins.of(uid).remove(container).unwrap_or_default().devices;
        if first {
            for (resource, ids) in held() {
                self.prefer(pins, (uid, container), &resource, &ids).await;
            }
        }
        for (resource, ids) in held() {
            let (socket, options) = self.plugin(&resource)?;
            let given = ask(&socket, ids, options.pre_start_required).await;
            let given = given.map_err(|status| format!("{resource}: {}", status.message()))?;
            wish.env.extend(given.envs);
            wish.cdi.extend(given.cdi_devices.into_iter().map(|device| device.name));
            wish.mounts.extend(given.mounts.into_iter().map(|mount| Mount {
                host_path: mount.host_path,
                container_path: mount.container_path,
                read_only: mount.read_only,
                ..Mount::default()
            }));
            wish.devices.extend(given.devices.into_iter().map(|device| Device {
                host_path: device.host_path,
                container_path: device.container_path,
                permissions: device.permissions,
            }));
        }
        Ok(())
    }

    fn plugin(&self, resource: &str) -> Result<(PathBuf, pb::DevicePluginOptions), String> {
        let plugins = self.plugins.lock();
        let plugin = plugins.get(resource).ok_or_else(|| format!("no plugin for {resource}"))?;
        Ok((plugin.socket.clone(), plugin.options))
    }

    /// Lets a plugin choose among the devices that are as near as those chosen for a container.
    async fn prefer(&self, pins: &Pins, at: (&str, &str), resource: &str, ids: &[String]) {
        let Ok((socket, options)) = self.plugin(resource) else { return };
        if !options.get_preferred_allocation_available {
            return;
        }
        let all = self.all().remove(resource).unwrap_or_default();
        let near = ids.iter().filter_map(|id| all.get(id)).fold(0, |near, own| near | own.nodes);
        let others = pins.devices(resource);
        let fits = |(id, device): &(&String, &topology_manager::Device)| {
            ids.contains(id) || device.well && device.nodes & !near == 0 && !others.contains(*id)
        };
        let available: Vec<String> = all.iter().filter(fits).map(|(id, _)| id.clone()).collect();
        let of = pb::ContainerPreferredAllocationRequest {
            available_device_i_ds: available.clone(),
            must_include_device_i_ds: Vec::new(),
            allocation_size: i32::try_from(ids.len()).unwrap_or(i32::MAX),
        };
        let mut request =
            Request::new(pb::PreferredAllocationRequest { container_requests: vec![of] });
        request.set_timeout(CALL_TIMEOUT);
        let mut plugin = DevicePluginClient::new(crate::runtime::channel(&socket));
        match plugin.get_preferred_allocation(request).await {
            Ok(reply) => {
                let chosen = reply.into_inner().container_responses.pop().unwrap_or_default();
                let chosen: BTreeSet<String> = chosen.device_i_ds.into_iter().collect();
                if chosen.len() == ids.len() && chosen.iter().all(|id| available.contains(id)) {
                    pins.swap(at, resource, &chosen);
                }
            }
            Err(status) => tracing::info!(resource, %status, "the plugin prefers no devices"),
        }
    }

    /// Follows a plugin's devices until it goes away; then none of them is well.
    async fn follow(&self, resource: &str, socket: &Path, turn: u64) {
        let mut plugin = DevicePluginClient::new(crate::runtime::channel(socket));
        let heard = async {
            let mut request = Request::new(pb::Empty {});
            request.set_timeout(CALL_TIMEOUT);
            // Older plugins say it only when they register.
            if let Ok(options) = plugin.get_device_plugin_options(request).await {
                self.update(resource, turn, |plugin| plugin.options = options.into_inner());
            }
            let mut lists = plugin.list_and_watch(pb::Empty {}).await?.into_inner();
            while let Some(list) = lists.message().await? {
                let devices = list.devices.into_iter().map(known).collect();
                if !self.update(resource, turn, |plugin| plugin.devices = devices) {
                    return Ok(());
                }
            }
            Ok::<_, Status>(())
        };
        if let Err(status) = heard.await {
            tracing::info!(resource, %status, "device plugin is gone");
        }
        let lose = |plugin: &mut Plugin| plugin.devices.values_mut().for_each(|d| d.well = false);
        self.update(resource, turn, lose);
    }

    /// Changes what is known of a plugin, unless another has taken its place.
    fn update(&self, resource: &str, turn: u64, change: impl FnOnce(&mut Plugin)) -> bool {
        let mut plugins = self.plugins.lock();
        let Some(plugin) = plugins.get_mut(resource).filter(|p| p.turn == turn) else {
            return false;
        };
        change(plugin);
        drop(plugins);
        self.changed.notify_one();
        self.heard.notify_one();
        true
    }
}

fn known(device: pb::Device) -> (String, topology_manager::Device) {
    let nodes = device.topology.into_iter().flat_map(|topology| topology.nodes);
    let bit = |node: pb::NumaNode| 1_u64.checked_shl(u32::try_from(node.id).ok()?);
    let nodes = nodes.filter_map(bit).fold(0, |all, node| all | node);
    (device.id, topology_manager::Device { well: device.health == HEALTHY, nodes })
}

async fn ask(
    socket: &Path,
    ids: Vec<String>,
    pre_start: bool,
) -> Result<pb::ContainerAllocateResponse, Status> {
    let mut plugin = DevicePluginClient::new(crate::runtime::channel(socket));
    let of = pb::ContainerAllocateRequest { devices_ids: ids.clone() };
    let mut request = Request::new(pb::AllocateRequest { container_requests: vec![of] });
    request.set_timeout(CALL_TIMEOUT);
    let given = plugin.allocate(request).await?.into_inner().container_responses.pop();
    if pre_start {
        let mut request = Request::new(pb::PreStartContainerRequest { devices_ids: ids });
        request.set_timeout(CALL_TIMEOUT);
        plugin.pre_start_container(request).await?;
    }
    Ok(given.unwrap_or_default())
}

struct Door {
    devices: Arc<Devices>,
    ctx: Context,
}

#[tonic::async_trait]
impl Registration for Door {
    async fn register(
        &self,
        request: Request<pb::RegisterRequest>,
    ) -> Result<Response<pb::Empty>, Status> {
        let asked = request.into_inner();
        if asked.version != VERSION {
            let text = format!("requested API version {:?} is not supported", asked.version);
            return Err(Status::invalid_argument(text));
        }
        let resource = asked.resource_name;
        let named = resource.split_once('/').is_some_and(|(domain, _)| domain.contains('.'));
        if !named || resource.contains("kubernetes.io/") {
            let text = format!("the ResourceName {resource:?} is invalid");
            return Err(Status::invalid_argument(text));
        }
        let mut parts = Path::new(&asked.endpoint).components();
        if !matches!((parts.next(), parts.next()), (Some(Component::Normal(_)), None)) {
            return Err(Status::invalid_argument("the endpoint is not a file of our directory"));
        }
        let socket = self.devices.dir.join(&asked.endpoint);
        let turn = {
            let mut plugins = self.devices.plugins.lock();
            if !plugins.contains_key(&resource) {
                let all: String =
                    plugins.keys().chain([&resource]).map(|name| name.clone() + "\n").collect();
                std::fs::write(self.devices.dir.join(KNOWN), all)?;
            }
            let plugin = plugins.entry(resource.clone()).or_default();
            plugin.turn += 1;
            plugin.socket.clone_from(&socket);
            plugin.options = asked.options.unwrap_or_default();
            plugin.turn
        };
        tracing::info!(resource, "device plugin registered");
        let (devices, shutdown) = (self.devices.clone(), self.ctx.shutdown.clone());
        self.ctx.tasks.job(async move {
            tokio::select! {
                () = shutdown.cancelled() => {}
                () = devices.follow(&resource, &socket, turn) => {}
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
    fn the_health_of_devices_stands_in_the_pods_status() {
        let devices = Devices::default();
        let known = [("a", true), ("b", false)]
            .map(|(id, well)| (id.to_owned(), topology_manager::Device { well, nodes: 0 }));
        let plugin = Plugin { devices: known.into(), ..Plugin::default() };
        devices.plugins.lock().insert("example.com/toy".to_owned(), plugin);
        assert_eq!(devices.amounts()["example.com/toy"], (2, 1));
        let held =
            json!({"c": {"devices": {"example.com/toy": ["a", "lost"]}}, "d": {"cpus": [1]}});
        let health = || {
            let status = devices.health(serde_json::from_value(held.clone()).unwrap());
            assert_eq!(status.keys().collect::<Vec<_>>(), ["c"]);
            let each = status["c"][0].resources.iter().flatten();
            each.map(|own| format!("{} {}", own.resource_id, own.health.as_ref().unwrap()))
                .collect::<Vec<_>>()
        };
        assert_eq!(health(), ["a Healthy", "lost Healthy"]);
        let broken = |plugin: &mut Plugin| plugin.devices.values_mut().for_each(|d| d.well = false);
        devices.update("example.com/toy", 1, broken);
        assert_eq!(health(), ["a Healthy", "lost Healthy"], "another has taken its place");
        devices.update("example.com/toy", 0, broken);
        assert_eq!(health(), ["a Unhealthy", "lost Healthy"]);
    }
}
