//! Writes the objects that the API server maintains itself.

use std::sync::Arc;

use apimachinery::error::ApiError;
use apimachinery::value::{Map, Value};
use storage_format::codec::is_storage_read_error;

use crate::registry::Registry;
use crate::registry::field_tracking::FieldTracking;
use crate::registry::update::UpdatedObject;
use crate::request::{Action, MANAGER, Request, WriteOptions};

use anyhow::Context as _;

pub(super) const FLOW_CONTROL_GROUP: &str = "flowcontrol.apiserver.k8s.io";

/// The field manager that upstream uses for the default API Priority and Fairness objects.
pub(super) const FLOW_CONTROL_MANAGER: &str = "api-priority-and-fairness-config-producer-v1";

/// Creates an object with only its type and name set.
pub(crate) fn new_object(version: &str, kind: &str, namespace: &str, name: &str) -> Value {
    let mut object = Value::Object(Map::default());
    object.set("apiVersion", version);
    object.set("kind", kind);
    object.set_at(&["metadata", "name"], name);

    if !namespace.is_empty() {
        object.set_at(&["metadata", "namespace"], namespace);
    }

    object
}

/// Parses one line of an embedded manifest.
pub(crate) fn parse_manifest(line: &str) -> anyhow::Result<Value> {
    apimachinery::codec::json::parse(line.as_bytes())
        .map_err(|error| anyhow::anyhow!("manifest {line:.60}: {error}"))
}

/// Creates an object unless one with its name exists.
pub(crate) async fn ensure_exists(registry: &Arc<Registry>, object: Value) -> anyhow::Result<()> {
    let request = internal_request(registry, &object)?;
    if registry.storage.resource_cache(&request.resource).get(&request.key()).is_some() {
        return Ok(());
    }

    let mut options = internal_write_options();
    if request.resource.group == FLOW_CONTROL_GROUP {
        FLOW_CONTROL_MANAGER.clone_into(&mut options.manager);
    }

    let inserted = registry.insert(&request, object, &FieldTracking::Update(&options), false).await;
    match unless_undecodable(inserted) {
        Ok(()) | Err(ApiError::AlreadyExists { .. }) => Ok(()),
        // A Service that is newer than the cached read fails earlier, because its address is taken.
        Err(ApiError::Invalid { .. }) if is_stored(registry, &request).await => Ok(()),
        Err(error) => {
            let kind = &request.resource.kind;
            Err(error).context(format!("{kind} {}/{}", request.namespace, request.name))
        }
    }
}

/// Creates an object, or overwrites everything but the metadata of the existing one.
pub(crate) async fn create_or_replace(
    registry: &Arc<Registry>,
    object: Value,
) -> anyhow::Result<()> {
    ensure_exists(registry, object.clone()).await?;
    let request = internal_request(registry, &object)?;
    let change = |old: Option<&Value>| {
        let mut desired = object.clone();
        if let Some(metadata) = old.and_then(|o| o.get("metadata")) {
            desired.set("metadata", metadata.clone());
        }
        Ok(UpdatedObject::unconditional(desired))
    };

    let options = internal_write_options();
    let track = FieldTracking::Update(&options);
    unless_undecodable(registry.guaranteed_update(&request, change, &track, false).await)
        .with_context(|| request.name.to_string())
}

/// Returns a request by the API server itself for `object`.
pub(crate) fn internal_request(registry: &Registry, object: &Value) -> anyhow::Result<Request> {
    let (version, kind) = apimachinery::meta::type_meta(object);
    let (group, version) = apimachinery::meta::split_api_version(version);
    let catalog = registry.storage.catalog.load();

    let resource = catalog
        .find_kind(group, version, kind)
        .cloned()
        .ok_or_else(|| anyhow::anyhow!("manifest of unknown kind {kind}"))?;

    let namespace = apimachinery::meta::namespace(object);
    let name = apimachinery::meta::name(object);
    Ok(Request::internal(resource, None, namespace, name, Action::Get { version: String::new() }))
}

/// Returns the options of the API server's own writes.
pub(crate) fn internal_write_options() -> WriteOptions {
    WriteOptions { manager: MANAGER.into(), manager_given: true, ..WriteOptions::default() }
}

async fn is_stored(registry: &Registry, request: &Request) -> bool {
    let stored =
        registry.storage.get_from_store(&request.resource, &request.namespace, &request.name).await;
    matches!(stored, Ok(Some(_)))
}

/// Tolerates an undecodable object, which can be deleted only while the API server runs.
pub(super) fn unless_undecodable<T>(result: Result<T, ApiError>) -> Result<(), ApiError> {
    match result {
        Err(error) if !is_storage_read_error(&error) => Err(error),
        _ => Ok(()),
    }
}
