//! The Container Storage Interface (CSI) of the built-in driver, for volumes of a fixed size.
//!
//! The node agent stages, publishes and expands volumes through it like those of any driver. The
//! Controller service acts on this node only. A plain directory needs none of these calls.
//!
//! See <https://github.com/container-storage-interface/spec>.

use std::collections::HashMap;
use std::fs;
use std::path::Path;
use std::sync::Arc;

use client::local_volumes::{ClassParameters, DRIVER, HOSTNAME_LABEL, LocalVolume, VolumeFormat};
use tonic::service::Routes;
use tonic::{Request, Response, Status};
use wire::csi as pb;
use wire::csi::controller_server::{Controller, ControllerServer};
use wire::csi::identity_server::{Identity, IdentityServer};
use wire::csi::node_server::{Node, NodeServer};
use wire::csi::volume_capability::AccessType;
use wire::csi::volume_content_source::Type as SourceType;

use crate::error::{Error, Result};
use crate::host::{self, if_exists};
use crate::image;
use crate::record::{Format, Record, State};
use crate::store::{Source, VolumeStore};

/// The size of a volume whose request has none.
const DEFAULT_CAPACITY_BYTES: i64 = 1 << 30;
/// The operation that fills the volumes of `CreateVolume`.
const OPERATION: &str = "CreateVolume";

type Reply<T> = std::result::Result<Response<T>, Status>;

/// The driver on one node.
#[derive(Debug, Clone)]
pub struct CsiService {
    store: Arc<VolumeStore>,
    node: String,
}

impl CsiService {
    /// Returns the Identity, Controller and Node services of the driver on `node`.
    #[must_use]
    pub fn routes(store: Arc<VolumeStore>, node: &str) -> Routes {
        let service = Self { store, node: node.to_owned() };
        Routes::new(IdentityServer::new(service.clone()))
            .add_service(ControllerServer::new(service.clone()))
            .add_service(NodeServer::new(service))
    }

    fn topology(&self) -> pb::Topology {
        pb::Topology { segments: HashMap::from([(HOSTNAME_LABEL.to_owned(), self.node.clone())]) }
    }

    /// Runs blocking `work` with the lock of a volume.
    async fn with_volume<T: Send + 'static>(
        &self,
        id: String,
        work: impl FnOnce(&VolumeStore, &str) -> Result<T> + Send + 'static,
    ) -> Reply<T> {
        require(!id.is_empty(), "volume_id")?;
        let locked = self.store.run(move |store| {
            let _guard = store.lock(&id);
            work(store, &id)
        });
        Ok(Response::new(locked.await?))
    }
}

#[allow(clippy::result_large_err)] // Every caller returns a `Status`.
fn require(is_set: bool, field: &str) -> std::result::Result<(), Status> {
    if is_set { Ok(()) } else { Err(Status::invalid_argument(format!("{field} is required"))) }
}

fn is_block(capability: &pb::VolumeCapability) -> bool {
    matches!(capability.access_type, Some(AccessType::Block(_)))
}

/// Returns a complete volume with an image, if it can be used as `capability` says.
fn usable_volume(
    store: &VolumeStore,
    id: &str,
    capability: &pb::VolumeCapability,
) -> Result<Record> {
    let record = store.complete_volume(id)?;
    if record.format == Format::Directory
        || (record.format == Format::Block) != is_block(capability)
    {
        return Err(Error::Invalid("the volume has another volumeMode"));
    }
    Ok(record)
}

fn create_volume(store: &VolumeStore, volume: &LocalVolume, source: Option<&Source>) -> Result<()> {
    match store.volumes.read(&volume.id)? {
        Some(old) if old.capacity_bytes != volume.capacity_bytes.unsigned_abs() => {
            return Err(Error::Conflict(volume.id.clone()));
        }
        Some(old) if old.state != State::Filling => return Ok(()),
        _ => {}
    }

    // The caller learns no ID from a failure, so it could not delete what is left.
    let filled =
        store.prepare(volume, OPERATION, source).and_then(|()| store.finish(&volume.id, OPERATION));
    filled.or_else(|error| store.discard(&volume.id, OPERATION).and(Err(error)))
}

fn stage(
    store: &VolumeStore,
    id: &str,
    path: &Path,
    capability: &pb::VolumeCapability,
) -> Result<()> {
    let record = usable_volume(store, id, capability)?;
    let Some(AccessType::Mount(options)) = &capability.access_type else {
        return image::attach(&record.image_file()).map(drop);
    };
    if host::is_mounted(path)? {
        return Ok(());
    }

    if record.is_growth_pending {
        image::grow_offline(&record)?;
    }

    // `fstrim` on the host frees the unused parts of the image.
    if let Err(error) = image::allocate(&record.image_file(), 0, &store.trash) {
        tracing::warn!(%error, volume = id, "failed to reserve the space of a volume");
    }
    fs::create_dir_all(path)?;
    image::mount(&record.image_file(), record.format, path, &options.mount_flags)
}

fn publish(store: &VolumeStore, id: &str, request: &pb::NodePublishVolumeRequest) -> Result<()> {
    let record = usable_volume(store, id, &request.volume_capability.clone().unwrap_or_default())?;
    let target = Path::new(&request.target_path);
    let staging = Path::new(&request.staging_target_path);
    if host::is_mounted(target)? {
        return Ok(());
    }

    let source = if record.format == Format::Block {
        fs::File::create(target)?;
        image::attach(&record.image_file())?
    } else if host::is_mounted(staging)? {
        fs::create_dir_all(target)?;
        staging.to_owned()
    } else {
        return Err(Error::Invalid("the volume is not staged"));
    };

    let options = if request.readonly { "bind,ro" } else { "bind" };
    host::run("mount", &["-o", options], &[&source, target]).map(drop)
}

fn expand(store: &VolumeStore, id: &str, path: &Path, bytes: u64) -> Result<u64> {
    let mut record = store.complete_volume(id)?;
    image::allocate(&record.image_file(), image::image_bytes(record.format, bytes), &store.trash)?;
    record.capacity_bytes = record.capacity_bytes.max(bytes);
    record.is_growth_pending = true;
    store.volumes.write(&record)?;

    image::grow_online(&record, path)?;
    record.is_growth_pending = false;
    store.volumes.write(&record)?;
    Ok(record.capacity_bytes)
}

#[tonic::async_trait]
impl Identity for CsiService {
    async fn get_plugin_info(
        &self,
        _: Request<pb::GetPluginInfoRequest>,
    ) -> Reply<pb::GetPluginInfoResponse> {
        let vendor_version = env!("CARGO_PKG_VERSION").to_owned();
        Ok(Response::new(pb::GetPluginInfoResponse { name: DRIVER.to_owned(), vendor_version }))
    }

    async fn get_plugin_capabilities(
        &self,
        _: Request<pb::GetPluginCapabilitiesRequest>,
    ) -> Reply<pb::GetPluginCapabilitiesResponse> {
        use pb::plugin_capability::Service;
        use pb::plugin_capability::service::Type;

        let services = [Type::ControllerService, Type::VolumeAccessibilityConstraints];
        let capability =
            |kind: Type| pb::PluginCapability { service: Some(Service { r#type: kind.into() }) };
        let capabilities = services.map(capability).to_vec();
        Ok(Response::new(pb::GetPluginCapabilitiesResponse { capabilities }))
    }

    async fn probe(&self, _: Request<pb::ProbeRequest>) -> Reply<pb::ProbeResponse> {
        Ok(Response::new(pb::ProbeResponse {}))
    }
}

#[tonic::async_trait]
impl Controller for CsiService {
    async fn create_volume(
        &self,
        request: Request<pb::CreateVolumeRequest>,
    ) -> Reply<pb::CreateVolumeResponse> {
        let request = request.into_inner();
        require(!request.name.is_empty(), "name")?;
        require(!request.volume_capabilities.is_empty(), "volume_capabilities")?;
        let ClassParameters { root, mut format } =
            ClassParameters::parse(DRIVER, &request.parameters)
                .map_err(|error| Status::invalid_argument(error.to_string()))?;
        if request.volume_capabilities.iter().any(is_block) {
            format = VolumeFormat::Block;
        }

        let range = request.capacity_range.unwrap_or_default();
        let capacity_bytes =
            [range.required_bytes, range.limit_bytes].into_iter().find(|bytes| *bytes > 0);
        let capacity_bytes = capacity_bytes.unwrap_or(DEFAULT_CAPACITY_BYTES);
        let id = request.name;
        let volume = LocalVolume {
            id: id.clone(),
            root,
            directory: id.clone(),
            format: format.into(),
            capacity_bytes,
        };

        let content_source = request.volume_content_source;
        let source =
            content_source.clone().and_then(|source| source.r#type).map(|source| match source {
                SourceType::Snapshot(snapshot) => Source::Snapshot(snapshot.snapshot_id),
                SourceType::Volume(volume) => Source::Volume(volume.volume_id),
            });
        self.store.run(move |store| create_volume(store, &volume, source.as_ref())).await?;

        let volume = pb::Volume {
            capacity_bytes,
            volume_id: id,
            volume_context: HashMap::new(),
            content_source,
            accessible_topology: vec![self.topology()],
        };
        Ok(Response::new(pb::CreateVolumeResponse { volume: Some(volume) }))
    }

    async fn delete_volume(
        &self,
        request: Request<pb::DeleteVolumeRequest>,
    ) -> Reply<pb::DeleteVolumeResponse> {
        self.with_volume(request.into_inner().volume_id, |store, id| {
            store.volumes.read(id)?.map_or(Ok(()), |record| store.remove(&record))?;
            Ok(pb::DeleteVolumeResponse {})
        })
        .await
    }

    async fn validate_volume_capabilities(
        &self,
        request: Request<pb::ValidateVolumeCapabilitiesRequest>,
    ) -> Reply<pb::ValidateVolumeCapabilitiesResponse> {
        let pb::ValidateVolumeCapabilitiesRequest { volume_id, volume_capabilities } =
            request.into_inner();
        require(!volume_capabilities.is_empty(), "volume_capabilities")?;

        self.with_volume(volume_id, |store, id| {
            store.volumes.get(id)?;
            let is_valid = volume_capabilities
                .iter()
                .all(|capability| usable_volume(store, id, capability).is_ok());
            let confirmed =
                pb::validate_volume_capabilities_response::Confirmed { volume_capabilities };
            Ok(pb::ValidateVolumeCapabilitiesResponse { confirmed: is_valid.then_some(confirmed) })
        })
        .await
    }

    async fn get_capacity(
        &self,
        request: Request<pb::GetCapacityRequest>,
    ) -> Reply<pb::GetCapacityResponse> {
        let parameters = ClassParameters::parse(DRIVER, &request.get_ref().parameters)
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        let bytes = self.store.run(move |store| store.available_bytes(&parameters.root)).await?;
        Ok(Response::new(pb::GetCapacityResponse { available_capacity: bytes.cast_signed() }))
    }

    async fn create_snapshot(
        &self,
        request: Request<pb::CreateSnapshotRequest>,
    ) -> Reply<pb::CreateSnapshotResponse> {
        let request = request.into_inner();
        require(!request.name.is_empty(), "name")?;
        require(!request.source_volume_id.is_empty(), "source_volume_id")?;

        let pb::CreateSnapshotRequest { source_volume_id, name } = request.clone();
        let info = self
            .store
            .run(move |store| store.create_snapshot(&request.source_volume_id, &request.name))
            .await?;
        let snapshot = pb::Snapshot {
            size_bytes: info.capacity_bytes.cast_signed(),
            snapshot_id: name,
            source_volume_id,
            creation_time: Some(prost_types::Timestamp { seconds: info.created_seconds, nanos: 0 }),
            ready_to_use: true,
        };
        Ok(Response::new(pb::CreateSnapshotResponse { snapshot: Some(snapshot) }))
    }

    async fn delete_snapshot(
        &self,
        request: Request<pb::DeleteSnapshotRequest>,
    ) -> Reply<pb::DeleteSnapshotResponse> {
        let id = request.into_inner().snapshot_id;
        self.store.run(move |store| store.delete_snapshot(&id)).await?;
        Ok(Response::new(pb::DeleteSnapshotResponse {}))
    }

    async fn controller_get_capabilities(
        &self,
        _: Request<pb::ControllerGetCapabilitiesRequest>,
    ) -> Reply<pb::ControllerGetCapabilitiesResponse> {
        use pb::controller_service_capability::Rpc;
        use pb::controller_service_capability::rpc::Type;

        let calls = [
            Type::CreateDeleteVolume,
            Type::GetCapacity,
            Type::CreateDeleteSnapshot,
            Type::CloneVolume,
        ];
        let capability =
            |kind: Type| pb::ControllerServiceCapability { rpc: Some(Rpc { r#type: kind.into() }) };
        let capabilities = calls.map(capability).to_vec();
        Ok(Response::new(pb::ControllerGetCapabilitiesResponse { capabilities }))
    }
}

#[tonic::async_trait]
impl Node for CsiService {
    async fn node_stage_volume(
        &self,
        request: Request<pb::NodeStageVolumeRequest>,
    ) -> Reply<pb::NodeStageVolumeResponse> {
        let request = request.into_inner();
        require(!request.staging_target_path.is_empty(), "staging_target_path")?;
        require(request.volume_capability.is_some(), "volume_capability")?;

        self.with_volume(request.volume_id, move |store, id| {
            let capability = request.volume_capability.unwrap_or_default();
            stage(store, id, request.staging_target_path.as_ref(), &capability)?;
            Ok(pb::NodeStageVolumeResponse {})
        })
        .await
    }

    async fn node_unstage_volume(
        &self,
        request: Request<pb::NodeUnstageVolumeRequest>,
    ) -> Reply<pb::NodeUnstageVolumeResponse> {
        let request = request.into_inner();
        require(!request.staging_target_path.is_empty(), "staging_target_path")?;

        self.with_volume(request.volume_id, move |store, id| {
            host::unmount(request.staging_target_path.as_ref())?;
            if let Some(record) =
                store.volumes.read(id)?.filter(|record| record.format == Format::Block)
            {
                image::detach(&record.image_file())?;
            }
            Ok(pb::NodeUnstageVolumeResponse {})
        })
        .await
    }

    async fn node_publish_volume(
        &self,
        request: Request<pb::NodePublishVolumeRequest>,
    ) -> Reply<pb::NodePublishVolumeResponse> {
        let request = request.into_inner();
        require(!request.target_path.is_empty(), "target_path")?;
        require(request.volume_capability.is_some(), "volume_capability")?;

        self.with_volume(request.volume_id.clone(), move |store, id| {
            publish(store, id, &request).map(|()| pb::NodePublishVolumeResponse {})
        })
        .await
    }

    async fn node_unpublish_volume(
        &self,
        request: Request<pb::NodeUnpublishVolumeRequest>,
    ) -> Reply<pb::NodeUnpublishVolumeResponse> {
        let request = request.into_inner();
        require(!request.target_path.is_empty(), "target_path")?;

        self.with_volume(request.volume_id, move |_, _| {
            let target = Path::new(&request.target_path);
            host::unmount(target)?;
            if_exists(if target.is_dir() {
                fs::remove_dir(target)
            } else {
                fs::remove_file(target)
            })?;
            Ok(pb::NodeUnpublishVolumeResponse {})
        })
        .await
    }

    async fn node_expand_volume(
        &self,
        request: Request<pb::NodeExpandVolumeRequest>,
    ) -> Reply<pb::NodeExpandVolumeResponse> {
        let request = request.into_inner();
        require(!request.volume_path.is_empty(), "volume_path")?;
        let bytes = request.capacity_range.unwrap_or_default().required_bytes.unsigned_abs();

        let expanded = self.with_volume(request.volume_id, move |store, id| {
            let capacity_bytes = expand(store, id, request.volume_path.as_ref(), bytes)?;
            Ok(pb::NodeExpandVolumeResponse { capacity_bytes: capacity_bytes.cast_signed() })
        });

        // With this code, the pod starts anyway, and the next staging grows the volume offline.
        expanded.await.map_err(|status| match status.code() {
            tonic::Code::Internal => Status::failed_precondition(status.message()),
            _ => status,
        })
    }

    async fn node_get_capabilities(
        &self,
        _: Request<pb::NodeGetCapabilitiesRequest>,
    ) -> Reply<pb::NodeGetCapabilitiesResponse> {
        use pb::node_service_capability::{Rpc, Type, rpc};

        let calls = [rpc::Type::StageUnstageVolume, rpc::Type::ExpandVolume];
        let capability = |kind: rpc::Type| pb::NodeServiceCapability {
            r#type: Some(Type::Rpc(Rpc { r#type: kind.into() })),
        };
        Ok(Response::new(pb::NodeGetCapabilitiesResponse {
            capabilities: calls.map(capability).to_vec(),
        }))
    }

    async fn node_get_info(
        &self,
        _: Request<pb::NodeGetInfoRequest>,
    ) -> Reply<pb::NodeGetInfoResponse> {
        Ok(Response::new(pb::NodeGetInfoResponse {
            node_id: self.node.clone(),
            max_volumes_per_node: 0,
            accessible_topology: Some(self.topology()),
        }))
    }
}
