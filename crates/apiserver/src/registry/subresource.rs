//! Subresources that are more than a part of the object: binding, eviction, token, scale.

use std::sync::Arc;

use api::catalog::Resource;
use api::managedfields::Writer;
use apimachinery::error::ApiError;
use apimachinery::value::{Map, Value};

use super::create::Track;
use super::update::Change;
use super::{Api, decode, list};
use crate::admission;
use crate::registry::resources;
use crate::request::{Action, Format, Object, Outcome, PatchType, Request, WriteOptions};

/// A row for a kind that only appears as the body of a subresource: the one of the catalog, if it has one, or a plain
/// one with the kind's schema.
pub(crate) fn kind_row(api: &Api, group: &str, version: &str, kind: &str) -> Arc<Resource> {
    let catalog = api.catalog.load();
    catalog
        .find_kind(group, version, kind)
        .cloned()
        .or_else(|| api::catalog::body_row(group, version, kind).map(Arc::new))
        // Asked for built-in kinds only, all of which have a schema.
        .unwrap_or_else(|| panic!("no schema for {kind}.{version}.{group}"))
}

impl Api {
    pub(crate) async fn subresource(&self, request: &Request) -> Result<Outcome, ApiError> {
        let (resource, name) = (&request.resource, request.subresource.as_str());
        let verb = request.action.verb();
        let Some(row) = resource.subresource(name) else {
            return Err(if resource.custom { request.not_found() } else { ApiError::NoSuchPath });
        };
        if !row.verbs.iter().any(|v| v == verb) {
            return Err(ApiError::MethodNotAllowed);
        }
        match (resource.plural.as_ref(), name) {
            ("pods", "binding") => self.bind_request(request).await,
            ("pods", "eviction") => self.evict(request).await,
            ("serviceaccounts", "token") => resources::token_request::create(self, request).await,
            (_, "scale") => self.scale(request).await,
            _ => self.part(request).await,
        }
    }

    /// A subresource that is the object itself with fewer fields to write: status, finalize, approval, …
    async fn part(&self, request: &Request) -> Result<Outcome, ApiError> {
        match &request.action {
            Action::Get { version } => self.read(request, version).await,
            Action::Update { body, options } => self.update(request, body, options).await,
            Action::Patch { kind, body, force, options } => {
                self.patch(request, *kind, body, *force, options).await
            }
            _ => Err(ApiError::MethodNotAllowed),
        }
    }

    /// Binds a pod, which the path names or, in the older form, the body.
    pub(crate) async fn bind_request(&self, request: &Request) -> Result<Outcome, ApiError> {
        let Action::Create { body, options } = &request.action else {
            return Err(ApiError::MethodNotAllowed);
        };
        let row = kind_row(self, "", "v1", "Binding");
        let mut binding = decode::object(body, &row, options.validation, &request.warnings)?;
        if !request.name.is_empty() && apimachinery::meta::name(&binding) != request.name {
            return Err(ApiError::bad_request("name in URL does not match name in Binding object"));
        }
        decode::place(&mut binding, &request.namespace, &request.name)?;
        let named =
            Request { name: apimachinery::meta::name(&binding).to_owned(), ..request.clone() };
        self.assign(&named, binding, options).await?;
        Ok(Outcome::Status { status: success(), code: 201 })
    }

    /// Does what a `Binding` says.
    pub(crate) async fn assign(
        &self,
        request: &Request,
        mut binding: Value,
        options: &WriteOptions,
    ) -> Result<Outcome, ApiError> {
        let row = kind_row(self, "", "v1", "Binding");
        admission::sent(self, request, &row, &mut binding, None).await?;
        let (kind, node) = (binding["target"]["kind"].text(), binding["target"]["name"].text());
        let mut errors = apimachinery::error::FieldErrors::new();
        if !kind.is_empty() && kind != "Node" {
            errors.not_supported("target.kind", kind, &["Node", "<empty>"]);
        }
        if node.is_empty() {
            errors.required("target.name", "");
        }
        if !errors.is_empty() {
            // Upstream does not dress these.
            let each: Vec<String> =
                errors.iter().map(|e| format!("{}: {}", e.field, e.message())).collect();
            return Err(ApiError::Unexpected(match each.as_slice() {
                [one] => one.clone(),
                many => format!("[{}]", many.join(", ")),
            }));
        }
        self.bind(request, &binding, node, options).await
    }

    /// Says on which node a pod runs.
    async fn bind(
        &self,
        request: &Request,
        binding: &Value,
        node: &str,
        options: &WriteOptions,
    ) -> Result<Outcome, ApiError> {
        let pods = self.resource("", "v1", "pods");
        let now = apimachinery::time::format(self.clock.now());
        let status =
            Request { resource: pods, subresource: "binding".into(), ..request.following() };
        let conflict = |message: String| ApiError::Conflict {
            resource: apimachinery::error::ResourceName::new("", "pods/binding"),
            name: request.name.clone(),
            message,
        };
        let (uid, given) = (apimachinery::meta::uid(binding), &binding["metadata"]);
        let topology = self.topology_of(node);
        let change = |old: Option<&Value>| {
            let old = old.ok_or_else(|| status.not_found())?;
            if !uid.is_empty() && apimachinery::meta::uid(old) != uid {
                return Err(conflict(format!(
                    "Precondition failed: UID in precondition: {uid}, UID in object meta: {}",
                    apimachinery::meta::uid(old)
                )));
            }
            if apimachinery::meta::deletion_timestamp(old).is_some() {
                return Err(conflict(format!(
                    "pod {} is being deleted, cannot be assigned to a host",
                    request.name
                )));
            }
            if let Some(bound) = old.str_at(&["spec", "nodeName"]).filter(|n| !n.is_empty()) {
                return Err(conflict(format!(
                    "pod {} is already assigned to node {bound:?}",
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
                for (key, value) in given[list].members() {
                    object.set_at(&["metadata", list, key], value.clone());
                }
            }
            for (label, value) in &topology {
                object.set_at(&["metadata", "labels", label], value.as_str());
            }
            // It waits for no other node any more (KEP-5278).
            object.remove_at(&["status", "nominatedNodeName"]);
            let mut condition = Value::Object(Map::default());
            condition.set("type", "PodScheduled");
            condition.set("status", "True");
            condition.set("lastProbeTime", Value::Null);
            condition.set("lastTransitionTime", now.as_str());
            apimachinery::meta::set_condition(&mut object, condition);
            Ok(Change::to(object))
        };
        self.modify(&status, change, &Track::None, options.dry_run).await
    }

    /// Where a node is, as its pods are labelled with it (KEP-4742).
    pub(crate) fn topology_of(&self, node: &str) -> Vec<(&'static str, String)> {
        let nodes = self.resource("", "v1", "nodes");
        let Some(entry) = self.shelf(&nodes).get(node) else { return Vec::new() };
        let view =
            entry.view(|| super::list::in_view(&nodes), |object| super::list::view(&nodes, object));
        let labels = ["topology.kubernetes.io/zone", "topology.kubernetes.io/region"];
        let held = |label| Some((label, view.str_at(&["labels", label])?.to_owned()));
        labels.into_iter().filter_map(held).collect()
    }

    /// Reads or writes the number of replicas.
    async fn scale(&self, request: &Request) -> Result<Outcome, ApiError> {
        let resource = &request.resource;
        let Some(paths) = resource.scale.clone() else { return Err(ApiError::NoSuchPath) };
        let kind = Some(("autoscaling".to_owned(), "Scale".to_owned()));
        let render = |object: &Value| -> Outcome {
            let json = scale_of(object, &paths).to_bytes().into();
            Outcome::Object { object: Object { json, kind: kind.clone() }, created: false }
        };
        let row = kind_row(self, "autoscaling", "v1", "Scale");
        let (mut patch, options) = match &request.action {
            Action::Get { version } => {
                self.reach(version).await?;
                let entry = self.shelf(resource).get(&request.key());
                let entry = entry.ok_or_else(|| request.not_found())?;
                let object = list::parsed(resource, &*self.shown(resource, entry).await?);
                let field = &paths.spec_replicas;
                if resource.custom && object.at(&dotted(field)).is_none() {
                    return Err(ApiError::Internal(format!(
                        "the spec replicas field {field:?} does not exist"
                    )));
                }
                return Ok(render(&object));
            }
            Action::Update { body, options } => {
                let mut scale = decode::object(body, &row, options.validation, &request.warnings)?;
                decode::place(&mut scale, &request.namespace, &request.name)?;
                (ScaleChange::Whole(scale), options)
            }
            Action::Patch { kind, body, options, force } => {
                let patch = match body.format {
                    Format::Yaml => apimachinery::codec::yaml::parse(&body.bytes)?.value,
                    Format::Json | Format::Protobuf => {
                        apimachinery::codec::json::parse(&body.bytes)?
                    }
                };
                if *kind == PatchType::Apply && !options.manager_given {
                    return Err(super::update::no_manager());
                }
                (ScaleChange::Patch(*kind, patch, *force), options)
            }
            _ => return Err(ApiError::MethodNotAllowed),
        };
        let found = self.find(resource, &request.namespace, &request.name).await?;
        let found = found.ok_or_else(|| request.not_found())?;
        let old = list::parsed(resource, &*self.shown(resource, found).await?);
        let mut wanted = patch.wanted(&old, &paths)?;
        let (sent, old) = (wanted.clone(), scale_of(&old, &paths));
        admission::sent(self, request, &row, &mut wanted, Some(&old)).await?;
        if wanted != sent {
            patch = match patch {
                ScaleChange::Patch(PatchType::Apply, _, force) => {
                    ScaleChange::Patch(PatchType::Apply, wanted, force)
                }
                _ => ScaleChange::Whole(wanted),
            };
        }
        let writer =
            Writer { manager: &options.manager, subresource: "scale", now: self.clock.now() };
        let change = |old: Option<&Value>| {
            let old = old.ok_or_else(|| request.not_found())?;
            patch.on(old, &paths, request, writer)
        };
        let main = Request { subresource: String::new(), ..request.following() };
        let applied = matches!(patch, ScaleChange::Patch(PatchType::Apply, ..));
        let track = if applied { Track::Apply } else { Track::Scale(options) };
        match self.modify(&main, change, &track, options.dry_run).await? {
            Outcome::Object { object, .. } => {
                Ok(render(&apimachinery::codec::json::parse(&object.json)?))
            }
            other => Ok(other),
        }
    }
}

/// What a client sends to `scale`.
enum ScaleChange {
    Whole(Value),
    /// And whether an apply takes from other managers what they own.
    Patch(PatchType, Value, bool),
}

impl ScaleChange {
    /// The scale that is asked for.
    fn wanted(&self, old: &Value, paths: &api::catalog::ScalePaths) -> Result<Value, ApiError> {
        let mut scale = scale_of(old, paths);
        match self {
            Self::Whole(whole) => scale = whole.clone(),
            Self::Patch(PatchType::Apply, patch, _) => scale = patch.clone(),
            Self::Patch(PatchType::Json, patch, _) => {
                scale = apimachinery::patch::json::apply(scale, patch)?;
            }
            Self::Patch(_, patch, _) => {
                apimachinery::patch::merge::apply(&mut scale, patch.clone())
            }
        }
        let Some(ty) = apimachinery::schema::of_kind("autoscaling", "v1", "Scale") else {
            return Ok(scale);
        };
        let checked = apimachinery::codec::conform(scale.clone(), ty);
        let checked = checked
            .map_err(|error| super::update::patched_badly(scale.to_string(), error.message()))?;
        Ok(checked.value)
    }

    /// The object with the number of replicas that is asked for.
    fn on(
        &self,
        old: &Value,
        paths: &api::catalog::ScalePaths,
        request: &Request,
        writer: Writer<'_>,
    ) -> Result<Change, ApiError> {
        let scale = self.wanted(old, paths)?;
        let replicas = scale.int_at(&["spec", "replicas"]);
        // A custom object is validated under its own field names.
        if let Some(replicas) = replicas.filter(|n| *n < 0 && !request.resource.custom) {
            let mut errors = apimachinery::error::FieldErrors::new();
            errors.invalid("spec.replicas", replicas, "must be greater than or equal to 0");
            return Err(ApiError::invalid("autoscaling", "Scale", &request.name, errors));
        }
        let uid = apimachinery::meta::uid(&scale);
        if !uid.is_empty() && uid != apimachinery::meta::uid(old) {
            return Err(super::update::uid_conflict(request, uid, apimachinery::meta::uid(old)));
        }
        let path = dotted(&paths.spec_replicas);
        let mut object = if let Self::Patch(PatchType::Apply, _, force) = self {
            apply_scale(old, &path, replicas, &request.resource, writer, *force)?
        } else {
            let mut object = old.clone();
            object.set_at(&path, replicas.unwrap_or(0));
            object
        };
        let version = apimachinery::meta::resource_version(&scale).to_owned();
        let pinned = !version.is_empty() && version != apimachinery::meta::resource_version(old);
        if pinned {
            apimachinery::meta::set(&mut object, "resourceVersion", version);
        }
        Ok(Change { pinned, ..Change::to(object) })
    }
}

/// Who applies a scale applies that one field of the object.
fn apply_scale(
    old: &Value,
    path: &[&str],
    replicas: Option<i64>,
    resource: &Resource,
    writer: Writer<'_>,
    force: bool,
) -> Result<Value, ApiError> {
    let mut config = Value::Object(Map::default());
    for field in [&["apiVersion"][..], &["kind"], &["metadata", "name"]] {
        config.set_at(field, old.at(field).cloned().unwrap_or_default());
    }
    if let Some(replicas) = replicas {
        config.set_at(path, replicas);
    }
    api::managedfields::apply(Some(old), &config, resource, writer, force)
}

fn dotted(path: &str) -> Vec<&str> {
    path.split('.').filter(|part| !part.is_empty()).collect()
}

/// The `Scale` of an object.
fn scale_of(object: &Value, paths: &api::catalog::ScalePaths) -> Value {
    let mut scale = Value::Object(Map::default());
    scale.set("apiVersion", "autoscaling/v1");
    scale.set("kind", "Scale");
    for field in ["name", "namespace", "uid", "resourceVersion", "creationTimestamp"] {
        if let Some(value) = object.at(&["metadata", field]) {
            scale.set_at(&["metadata", field], value.clone());
        }
    }
    let number = |path: &str| object.int_at(&dotted(path)).unwrap_or(0);
    match number(&paths.spec_replicas) {
        0 => scale.set("spec", Value::Object(Map::default())),
        replicas => scale.set_at(&["spec", "replicas"], replicas),
    }
    scale.set_at(&["status", "replicas"], number(&paths.status_replicas));
    // A definition need not name one.
    let selector = Some(dotted(&paths.selector)).filter(|path| !path.is_empty());
    let selector = selector.and_then(|path| object.at(&path));
    if let Some(text) = selector.map(selector_text).filter(|t| !t.is_empty()) {
        scale.set_at(&["status", "selector"], text);
    }
    scale
}

/// A selector in its query form.
fn selector_text(selector: &Value) -> String {
    if let Some(text) = selector.as_str() {
        return text.to_owned();
    }
    let plain = selector.get("matchLabels").unwrap_or(selector);
    let mut parts: Vec<String> = plain
        .members()
        .filter_map(|(key, value)| value.as_str().map(|value| format!("{key}={value}")))
        .collect();
    for item in selector.get("matchExpressions").map(Value::items).unwrap_or_default() {
        let key = item.str_at(&["key"]).unwrap_or("");
        let values: Vec<&str> = item
            .get("values")
            .map(Value::items)
            .unwrap_or_default()
            .iter()
            .filter_map(Value::as_str)
            .collect();
        parts.push(match item.str_at(&["operator"]) {
            Some("In") => format!("{key} in ({})", values.join(",")),
            Some("NotIn") => format!("{key} notin ({})", values.join(",")),
            Some("DoesNotExist") => format!("!{key}"),
            _ => key.to_owned(),
        });
    }
    parts.join(",")
}

pub(super) fn success() -> Value {
    let mut status = Value::Object(Map::default());
    status.set("kind", "Status");
    status.set("apiVersion", "v1");
    status.set("metadata", Value::Object(Map::default()));
    status.set("status", "Success");
    status.set("code", 201);
    status
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scale_is_not_taken_from_who_applied_it_unless_forced() {
        let catalog = api::catalog::Catalog::builtin();
        let row = catalog.find("apps", "v1", "deployments").unwrap();
        let now = jiff::Timestamp::UNIX_EPOCH;
        let config = apimachinery::json!({"apiVersion": "apps/v1", "kind": "Deployment",
            "metadata": {"name": "d"}, "spec": {"replicas": 2}});
        let first = Writer { manager: "a", subresource: "", now };
        let old = api::managedfields::apply(None, &config, row, first, false).unwrap();
        let scaler = Writer { manager: "b", subresource: "scale", now };
        let scale = |replicas, force| {
            apply_scale(&old, &["spec", "replicas"], Some(replicas), row, scaler, force)
        };
        assert!(matches!(scale(5, false), Err(ApiError::ApplyConflicts(_))));
        assert!(scale(2, false).is_ok(), "both want the same");
        assert_eq!(scale(5, true).unwrap().int_at(&["spec", "replicas"]), Some(5));
    }
}
