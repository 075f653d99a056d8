//! Serves the PodResources API (KEP-606), which GPU exporters and Multus read.
//!
//! Upstream: `pkg/kubelet/apis/podresources`.

use std::os::unix::fs::DirBuilderExt as _;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Context as _;
use client::Cache;
use daemon::Context;
use k8s_openapi::api::core::v1::{Container, Pod};
use tonic::service::Routes;
use tonic::{Request, Response, Status};
use wire::pod_resources as pb;
use wire::pod_resources::pod_resources_lister_server::{
    PodResourcesLister, PodResourcesListerServer,
};

use crate::cm::device_manager::DeviceManager;
use crate::cm::dra::DraManager;
use crate::cm::state::AssignmentState;
use crate::cm::topology_manager::{
    AmountsByResource, Assignment, DevicesByResource, NumaMask, mask_to_set,
};
use crate::pod::sync::has_terminal_phase;
use crate::pod::{ContainerType, containers, name, namespace, uid};

pub(crate) struct PodResourcesService {
    /// Must contain the node's pods.
    pub(crate) cache: Cache,
    pub(crate) devices: Arc<DeviceManager>,
    pub(crate) dra: Arc<DraManager>,
    pub(crate) assignments: Arc<AssignmentState>,
}

impl PodResourcesService {
    /// Serves on `pod-resources/kubelet.sock` in the data directory until shutdown.
    pub(crate) async fn serve(self, data_dir: PathBuf, ctx: Context) -> anyhow::Result<()> {
        let dir = data_dir.join("pod-resources");
        let created = std::fs::DirBuilder::new().recursive(true).mode(0o750).create(&dir);
        let listener = created.and_then(|()| crate::unix_server::bind(&dir.join("kubelet.sock")));

        let listener = listener.with_context(|| format!("cannot listen in {}", dir.display()))?;
        crate::unix_server::serve(listener, Routes::new(PodResourcesListerServer::new(self)), &ctx)
            .await
    }

    fn pod_resources(&self, pod: &Pod, all_devices: &DevicesByResource) -> pb::PodResources {
        let mut assignments = self.assignments.for_pod(uid(pod));
        let long_running = pod.spec.iter().flat_map(containers);
        let long_running = long_running
            .filter(|(type_, _)| matches!(type_, ContainerType::Sidecar | ContainerType::App));

        let containers = long_running.map(|(_, container)| {
            let Assignment { cpus, memory, nodes, devices } =
                assignments.remove(&container.name).unwrap_or_default();
            let devices = devices.iter().flat_map(|(resource, ids)| {
                ids.iter().map(move |id| device(all_devices, resource, id))
            });
            pb::ContainerResources {
                name: container.name.clone(),
                devices: devices.collect(),
                cpu_ids: cpus.into_iter().map(i64::from).collect(),
                memory: memory_blocks(&memory, nodes).collect(),
                dynamic_resources: self.dynamic_resources(pod, container),
            }
        });
        pb::PodResources {
            name: name(pod).to_owned(),
            namespace: namespace(pod).to_owned(),
            containers: containers.collect(),
        }
    }

    /// Returns nothing until the container's claims are prepared.
    fn dynamic_resources(&self, pod: &Pod, container: &Container) -> Vec<pb::DynamicResource> {
        let devices = self.dra.claimed_devices(pod, container).unwrap_or_default();
        let claims = devices.chunk_by(|a, b| a.claim == b.claim).map(|devices| {
            let resources = devices.iter().map(|claimed| pb::ClaimResource {
                cdi_devices: claimed
                    .device
                    .cdi
                    .iter()
                    .map(|name| pb::CdiDevice { name: name.clone() })
                    .collect(),
                driver_name: claimed.driver.clone(),
                pool_name: claimed.device.pool.clone(),
                device_name: claimed.device.name.clone(),
            });
            pb::DynamicResource {
                claim_name: devices[0].claim.clone(),
                claim_namespace: namespace(pod).to_owned(),
                claim_resources: resources.collect(),
            }
        });
        claims.collect()
    }
}

fn topology(nodes: NumaMask) -> Option<pb::TopologyInfo> {
    let nodes =
        Vec::from_iter(mask_to_set(nodes).into_iter().map(|id| pb::NumaNode { id: id.into() }));
    (!nodes.is_empty()).then_some(pb::TopologyInfo { nodes })
}

fn device(all_devices: &DevicesByResource, resource: &str, id: &str) -> pb::ContainerDevices {
    let reported = all_devices.get(resource).and_then(|devices| devices.get(id));
    pb::ContainerDevices {
        resource_name: resource.to_owned(),
        device_ids: vec![id.to_owned()],
        topology: reported.and_then(|device| topology(device.nodes)),
    }
}

fn memory_blocks(
    amounts: &AmountsByResource,
    nodes: NumaMask,
) -> impl Iterator<Item = pb::ContainerMemory> {
    amounts.iter().map(move |(type_, bytes)| pb::ContainerMemory {
        memory_type: type_.clone(),
        size: bytes.unsigned_abs(),
        topology: topology(nodes),
    })
}

#[tonic::async_trait]
impl PodResourcesLister for PodResourcesService {
    async fn list(
        &self,
        _: Request<pb::ListPodResourcesRequest>,
    ) -> Result<Response<pb::ListPodResourcesResponse>, Status> {
        self.cache.wait_for_kinds(&["Pod"]).await;
        let all_devices = self.devices.all_devices();
        let pods = self.cache.list::<Pod>().into_iter().filter(|pod| !has_terminal_phase(pod));

        let pod_resources = pods.map(|pod| self.pod_resources(&pod, &all_devices)).collect();
        Ok(Response::new(pb::ListPodResourcesResponse { pod_resources }))
    }

    async fn get(
        &self,
        request: Request<pb::GetPodResourcesRequest>,
    ) -> Result<Response<pb::GetPodResourcesResponse>, Status> {
        let pb::GetPodResourcesRequest { pod_name, pod_namespace } = request.into_inner();
        self.cache.wait_for_kinds(&["Pod"]).await;
        let Some(pod) =
            self.cache.get::<Pod>(&pod_namespace, &pod_name).filter(|pod| !has_terminal_phase(pod))
        else {
            return Err(Status::not_found(format!(
                "pod {pod_name} in namespace {pod_namespace} not found"
            )));
        };

        let pod_resources = Some(self.pod_resources(&pod, &self.devices.all_devices()));
        Ok(Response::new(pb::GetPodResourcesResponse { pod_resources }))
    }

    async fn get_allocatable_resources(
        &self,
        _: Request<pb::AllocatableResourcesRequest>,
    ) -> Result<Response<pb::AllocatableResourcesResponse>, Status> {
        let all_devices = self.devices.all_devices();
        let mut response = pb::AllocatableResourcesResponse::default();
        for (resource, devices) in &all_devices {
            let healthy = devices.iter().filter(|(_, device)| device.healthy);
            response.devices.extend(healthy.map(|(id, _)| device(&all_devices, resource, id)));
        }

        let machine = self.assignments.topology();
        if machine.static_cpu_policy {
            let assignable = machine.cpus.iter().filter(|cpu| !machine.reserved.contains(&cpu.id));
            response.cpu_ids = assignable.map(|cpu| cpu.id.into()).collect();
        }
        if machine.static_memory_policy {
            response.memory = machine
                .memory
                .iter()
                .flat_map(|(node, amounts)| memory_blocks(amounts, 1 << node))
                .collect();
        }
        Ok(Response::new(response))
    }
}
