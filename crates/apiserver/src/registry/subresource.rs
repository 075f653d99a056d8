//! Dispatches subresource requests, and implements `binding` and `scale`.

mod eviction;
mod token_request;

use std::sync::Arc;

use api::managedfields::{self, Converter, FieldManager};
use api::resource::Resource;
use apimachinery::Subresource;
use apimachinery::error::ApiError;
use apimachinery::value::{Map, Value};

use super::field_tracking::FieldTracking;
use super::update::UpdatedObject;
use super::{Registry, decode};
use crate::admission::plugins::pod_topology_labels;
use crate::registry::Outcome;
use crate::request::{Action, Format, Object, PatchType, Request, WriteOptions};

/// Returns the resource that describes a subresource's body kind: from the catalog if it is there,
/// or else built from the kind's schema.
pub(crate) fn resource_for_kind(
    registry: &Registry,
    group: &str,
    version: &str,
    kind: &str,
) -> Arc<Resource> {
    let catalog = registry.storage.catalog.load();
    catalog
        .find_kind(group, version, kind)
        .cloned()
        .or_else(|| api::catalog::subresource_body_resource(group, version, kind).map(Arc::new))
        // Callers pass only built-in kinds, which all have a schema.
        .unwrap_or_else(|| panic!("no schema for {kind}.{version}.{group}"))
}

impl Registry {
    /// Serves a subresource. The catalog says which resources have it.
    pub(crate) async fn run_subresource(
        &self,
        request: &Request,
        subresource: Subresource,
    ) -> Result<Outcome, ApiError> {
        let verb = request.action.verb();
        let Some(served) = request.resource.subresource(subresource) else {
            return Err(request.no_such_subresource());
        };
        if !served.verbs.iter().any(|v| v == verb) {
            return Err(ApiError::MethodNotAllowed);
        }

        match subresource {
            Subresource::Binding => self.create_binding(request).await,
            Subresource::Eviction => self.evict(request).await,
            Subresource::Token => token_request::create(self, request).await,
            Subresource::Scale => self.scale(request).await,
            Subresource::Approval
            | Subresource::EphemeralContainers
            | Subresource::Finalize
            | Subresource::Resize
            | Subresource::Status => self.run_restricted(request).await,
            // Permission for a streaming subresource, such as `log`, must not reveal the object.
            Subresource::Attach
            | Subresource::Exec
            | Subresource::Log
            | Subresource::PortForward
            | Subresource::Proxy
            | Subresource::Why => Err(ApiError::MethodNotAllowed),
        }
    }

    /// Serves a subresource that is the object itself with restricted writes, such as `status`,
    /// `finalize` or `approval`.
    async fn run_restricted(&self, request: &Request) -> Result<Outcome, ApiError> {
        match &request.action {
            Action::Get { version } => self.get(request, version).await,
            Action::Update { body, options } => self.update(request, body, options).await,
            Action::Patch { kind, body, force, options } => {
                self.patch(request, *kind, body, *force, options).await
            }
            _ => Err(ApiError::MethodNotAllowed),
        }
    }

    /// Handles `pods/binding`, and the legacy `bindings` resource, whose body names the pod.
    pub(crate) async fn create_binding(&self, request: &Request) -> Result<Outcome, ApiError> {
        let Action::Create { body, options } = &request.action else {
            return Err(ApiError::MethodNotAllowed);
        };

        let body_resource = resource_for_kind(self, "", "v1", "Binding");
        let mut binding =
            decode::decode_object(body, &body_resource, options.validation, &request.warnings)?;

        if !request.name.is_empty() && apimachinery::meta::name(&binding) != request.name {
            return Err(ApiError::bad_request("name in URL does not match name in Binding object"));
        }

        decode::ensure_name_and_namespace(&mut binding, &request.namespace, &request.name)?;
        let pod_request =
            Request { name: apimachinery::meta::name(&binding).to_owned(), ..request.clone() };
        self.apply_binding(&pod_request, binding, options).await?;

        Ok(Outcome::Status { status: created_status(), code: 201 })
    }

    /// Admits, validates and applies a `Binding`.
    pub(crate) async fn apply_binding(
        &self,
        request: &Request,
        mut binding: Value,
        options: &WriteOptions,
    ) -> Result<Outcome, ApiError> {
        let body_resource = resource_for_kind(self, "", "v1", "Binding");
        self.admit_subresource(request, &body_resource, &mut binding, None).await?;

        let kind = binding["target"]["kind"].text();
        let node = binding["target"]["name"].text();
        let mut errors = apimachinery::error::FieldErrors::new();

        if !kind.is_empty() && kind != "Node" {
            errors.not_supported("target.kind", kind, &["Node", "<empty>"]);
        }
        if node.is_empty() {
            errors.required("target.name", "");
        }

        if !errors.is_empty() {
            // Upstream returns these as a plain error rather than as `Invalid`.
            let messages: Vec<String> =
                errors.iter().map(|e| format!("{}: {}", e.field, e.message())).collect();
            return Err(ApiError::Unexpected(match messages.as_slice() {
                [one] => one.clone(),
                many => format!("[{}]", many.join(", ")),
            }));
        }

        self.bind_pod(request, &binding, node, options).await
    }

    /// Sets the pod's `spec.nodeName` and its `PodScheduled` condition.
    async fn bind_pod(
        &self,
        request: &Request,
        binding: &Value,
        node: &str,
        options: &WriteOptions,
    ) -> Result<Outcome, ApiError> {
        let pods = self.storage.resource("", "v1", "pods");
        let now = apimachinery::time::format(self.clock.now());
        let pod_request = Request {
            resource: pods,
            subresource: Some(Subresource::Binding),
            ..request.derived()
        };

        let conflict = |message: String| ApiError::Conflict {
            resource: apimachinery::error::ResourceName::new("", "pods/binding"),
            name: request.name.clone(),
            message,
        };

        let uid = apimachinery::meta::uid(binding);
        let binding_metadata = &binding["metadata"];
        let topology = if self.admission_plugins.pod_topology_labels {
            pod_topology_labels::node_topology_labels(&self.storage, node)
        } else {
            Vec::new()
        };

        let change = |old: Option<&Value>| {
            let old = old.ok_or_else(|| pod_request.not_found())?;
            if !uid.is_empty() && apimachinery::meta::uid(old) != uid {
                return Err(super::update::uid_conflict(
                    &pod_request,
                    uid,
                    apimachinery::meta::uid(old),
                ));
            }

            check_binding_version(&pod_request, binding, old)?;
            if apimachinery::meta::deletion_timestamp(old).is_some() {
                return Err(conflict(format!(
                    "pod {} is being deleted, cannot be assigned to a host",
                    request.name
                )));
            }

            if let Some(current_node) = old.str_at(&["spec", "nodeName"]).filter(|n| !n.is_empty())
            {
                return Err(conflict(format!(
                    "pod {} is already assigned to node {current_node:?}",
                    request.name
                )));
            }

            if !old["spec"]["schedulingGates"].is_empty() {
                let name = &request.name;
                return Err(conflict(format!("pod {name} has non-empty .spec.schedulingGates")));
            }

            let mut object = old.clone();
            object.make_object().entry("spec").set_without_parsing("nodeName", node);

            for list in ["annotations", "labels"] {
                for (key, value) in binding_metadata[list].members() {
                    object.set_at(&["metadata", list, key], value.clone());
                }
            }

            for (label, value) in &topology {
                object.set_at(&["metadata", "labels", label], value.as_str());
            }

            // Binding clears the nomination (KEP-5278).
            object.remove_at(&["status", "nominatedNodeName"]);
            let mut condition = Value::Object(Map::default());
            condition.set("type", "PodScheduled");
            condition.set("status", "True");
            condition.set("lastProbeTime", Value::Null);
            condition.set("lastTransitionTime", now.as_str());
            apimachinery::meta::set_condition(&mut object, condition);

            Ok(UpdatedObject::unconditional(object))
        };

        self.guaranteed_update(&pod_request, change, &FieldTracking::None, options.dry_run).await
    }

    /// Serves the `scale` subresource.
    async fn scale(&self, request: &Request) -> Result<Outcome, ApiError> {
        let resource = &request.resource;
        let Some(paths) = resource.scale.clone() else { return Err(ApiError::NoSuchPath) };
        let kind = Some(("autoscaling".to_owned(), "Scale".to_owned()));

        let render = |object: &Value| -> Outcome {
            let json = to_scale(object, &paths).to_bytes().into();
            Outcome::Object { object: Object { json, kind: kind.clone() }, created: false }
        };

        let body_resource = resource_for_kind(self, "autoscaling", "v1", "Scale");
        let (patch, options) = match &request.action {
            Action::Get { version } => {
                self.wait_for_resource_version(version).await?;
                let entry = self.storage.resource_cache(resource).get(&request.key());
                let entry = entry.ok_or_else(|| request.not_found())?;

                let object = self.parse_in_request_version(resource, entry).await?;

                let field = &paths.spec_replicas;
                if resource.custom && object.at(&split_path(field)).is_none() {
                    return Err(ApiError::Internal(format!(
                        "the spec replicas field {field:?} does not exist"
                    )));
                }

                return Ok(render(&object));
            }
            Action::Update { body, options } => {
                let mut scale = decode::decode_object(
                    body,
                    &body_resource,
                    options.validation,
                    &request.warnings,
                )?;
                if apimachinery::meta::name(&scale).is_empty() && !options.named_by_key {
                    return Err(super::update::missing_name_error(request));
                }
                decode::ensure_name_and_namespace(&mut scale, &request.namespace, &request.name)?;

                (ScaleChange::Replace(scale), options)
            }
            Action::Patch { kind, body, options, force } => {
                let patch = match body.format {
                    Format::Yaml => apimachinery::codec::yaml::parse(&body.bytes)?.value,
                    Format::Json | Format::Protobuf => {
                        apimachinery::codec::json::parse(&body.bytes)?
                    }
                };

                if *kind == PatchType::Apply && !options.manager_given {
                    return Err(super::update::missing_field_manager_error());
                }
                if *kind == PatchType::Apply {
                    super::update::validate_apply_configuration(&patch, &body_resource)?;
                }
                (ScaleChange::Patch(*kind, patch, *force), options)
            }
            _ => return Err(ApiError::MethodNotAllowed),
        };

        // Run admission on the requested Scale before touching the parent object.
        let patch = self.admit_scale(request, patch, &paths, &body_resource).await?;

        let writer = FieldManager {
            manager: &options.manager,
            subresource: Some(Subresource::Scale),
            now: self.clock.now(),
        };
        let change = |old: Option<&Value>| {
            let old = old.ok_or_else(|| request.not_found())?;
            patch.apply_to(old, &paths, request, &body_resource, writer)
        };

        let parent_request = Request { subresource: None, ..request.derived() };
        let tracking = FieldTracking::None;

        match self.guaranteed_update(&parent_request, change, &tracking, options.dry_run).await? {
            Outcome::Object { object, .. } => {
                Ok(render(&apimachinery::codec::json::parse(&object.json)?))
            }
            other => Ok(other),
        }
    }

    /// Runs admission on the Scale that `patch` requests, and returns the change to store.
    async fn admit_scale(
        &self,
        request: &Request,
        mut patch: ScaleChange,
        paths: &api::resource::ScalePaths,
        body_resource: &Arc<Resource>,
    ) -> Result<ScaleChange, ApiError> {
        let resource = &request.resource;
        let found =
            self.storage.get_consistent(resource, &request.namespace, &request.name).await?;
        let found = found.ok_or_else(|| request.not_found())?;
        let old = self.parse_in_request_version(resource, found).await?;
        let mut requested = patch.requested_scale(&old, paths)?;
        let submitted = requested.clone();
        let old = to_scale(&old, paths);

        self.admit_subresource(request, body_resource, &mut requested, Some(&old)).await?;

        // If admission changed the Scale, its result replaces the client's change.
        if requested != submitted {
            patch = match patch {
                ScaleChange::Patch(PatchType::Apply, _, force) => {
                    ScaleChange::Patch(PatchType::Apply, requested, force)
                }
                _ => ScaleChange::Replace(requested),
            };
        }

        Ok(patch)
    }
}

/// Fails if a Binding names another `resourceVersion` than its pod has.
fn check_binding_version(request: &Request, binding: &Value, pod: &Value) -> Result<(), ApiError> {
    let expected = apimachinery::meta::resource_version(binding);
    let actual = apimachinery::meta::resource_version(pod);
    if expected.is_empty() || expected == actual {
        return Ok(());
    }

    Err(super::update::precondition_conflict(request, "ResourceVersion", expected, actual))
}

/// A write to the `scale` subresource.
enum ScaleChange {
    Replace(Value),
    /// A patch with its type and, for server-side apply, the `force` flag.
    Patch(PatchType, Value, bool),
}

impl ScaleChange {
    /// Returns the requested `Scale`.
    fn requested_scale(
        &self,
        old: &Value,
        paths: &api::resource::ScalePaths,
    ) -> Result<Value, ApiError> {
        let mut scale = to_scale(old, paths);
        match self {
            Self::Replace(replacement) => scale = replacement.clone(),
            Self::Patch(PatchType::Apply, patch, _) => scale = patch.clone(),
            Self::Patch(PatchType::Json, patch, _) => {
                scale = apimachinery::patch::json::apply(scale, patch)?;
            }
            Self::Patch(_, patch, _) => {
                apimachinery::patch::merge::apply(&mut scale, patch.clone())
            }
        }

        let Some(ty) = apimachinery::schema::type_for_kind("autoscaling", "v1", "Scale") else {
            return Ok(scale);
        };

        let normalized = apimachinery::codec::normalize(scale.clone(), ty);
        let normalized = normalized.map_err(|error| {
            super::update::invalid_patch_error(scale.to_string(), error.message())
        })?;

        Ok(normalized.value)
    }

    /// Returns the parent object with the requested replica count.
    fn apply_to(
        &self,
        old: &Value,
        paths: &api::resource::ScalePaths,
        request: &Request,
        scale_resource: &Resource,
        writer: FieldManager<'_>,
    ) -> Result<UpdatedObject, ApiError> {
        let path = split_path(&paths.spec_replicas);
        let mut old_scale = to_scale(old, paths);
        managedfields::scale::copy_owners_to_scale(old, &mut old_scale, &request.resource);

        let mut scale = self.requested_scale(old, paths)?;
        let converter = Converter::new(scale_resource);
        if let Self::Patch(PatchType::Apply, config, force) = self {
            scale = managedfields::apply(Some(&old_scale), config, &converter, writer, *force)?;
        } else {
            api::defaults::apply_defaults(&mut scale, scale_resource);
            managedfields::track_update(Some(&old_scale), &mut scale, &converter, writer);
        }

        let replicas = scale.int_at(&["spec", "replicas"]);

        // A custom resource is validated later, under its own field path.
        if let Some(replicas) = replicas.filter(|n| *n < 0 && !request.resource.custom) {
            let mut errors = apimachinery::error::FieldErrors::new();
            errors.invalid("spec.replicas", replicas, "must be greater than or equal to 0");
            return Err(ApiError::invalid("autoscaling", "Scale", &request.name, errors));
        }

        let uid = apimachinery::meta::uid(&scale);
        if !uid.is_empty() && uid != apimachinery::meta::uid(old) {
            return Err(super::update::uid_conflict(request, uid, apimachinery::meta::uid(old)));
        }

        let mut object = old.clone();
        object.set_at(&path, replicas.unwrap_or(0));
        managedfields::scale::copy_owners_to_parent(&scale, &mut object, &request.resource);

        let version = apimachinery::meta::resource_version(&scale).to_owned();
        let pinned = !version.is_empty() && version != apimachinery::meta::resource_version(old);
        if pinned {
            apimachinery::meta::set_field(&mut object, "resourceVersion", version);
        }

        Ok(UpdatedObject { has_precondition: pinned, ..UpdatedObject::unconditional(object) })
    }
}

fn split_path(path: &str) -> Vec<&str> {
    path.split('.').filter(|part| !part.is_empty()).collect()
}

/// Builds an object's `Scale`.
fn to_scale(object: &Value, paths: &api::resource::ScalePaths) -> Value {
    let mut scale = Value::Object(Map::default());
    scale.set("apiVersion", "autoscaling/v1");
    scale.set("kind", "Scale");

    for field in ["name", "namespace", "uid", "resourceVersion", "creationTimestamp"] {
        if let Some(value) = object.at(&["metadata", field]) {
            scale.set_at(&["metadata", field], value.clone());
        }
    }

    let int_at_path = |path: &str| object.int_at(&split_path(path)).unwrap_or(0);
    match int_at_path(&paths.spec_replicas) {
        0 => scale.set("spec", Value::Object(Map::default())),
        replicas => scale.set_at(&["spec", "replicas"], replicas),
    }

    scale.set_at(&["status", "replicas"], int_at_path(&paths.status_replicas));

    // A CRD need not define a selector path.
    let selector = Some(split_path(&paths.selector)).filter(|path| !path.is_empty());
    let selector = selector.and_then(|path| object.at(&path));
    if let Some(text) = selector.map(selector_text).filter(|t| !t.is_empty()) {
        scale.set_at(&["status", "selector"], text);
    }

    scale
}

/// Formats a label selector as a string.
fn selector_text(selector: &Value) -> String {
    use apimachinery::selector::LabelSelector;

    if let Some(text) = selector.as_str() {
        return text.to_owned();
    }

    // A ReplicationController's selector is a map of labels.
    if selector.members().all(|(_, value)| value.as_str().is_some()) {
        return LabelSelector::from_map(selector).to_string();
    }

    api::printers::format_label_selector(selector)
}

fn created_status() -> Value {
    let mut status = Value::Object(Map::default());
    status.set("kind", "Status");
    status.set("apiVersion", "v1");
    status.set("metadata", Value::Object(Map::default()));
    status.set("status", "Success");
    status.set("code", 201);

    status
}
