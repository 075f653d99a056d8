//! The description of one API resource: its names, schema, verbs and behaviour.
//!
//! Routes, discovery, OpenAPI, validation and printers all derive from a [`Resource`]. Built-in
//! resources come from `catalog`, and custom resources from `apiextensions`.

mod strategy;

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use crate::expressions::validation_rules::RuleTree;
use apimachinery::Subresource;
use apimachinery::compressed_json::CompressedJson;
use apimachinery::error::{FieldErrors, ResourceName};
use apimachinery::jsonpath::JsonPath;
use apimachinery::schema::{Ref, Str, Type};
use apimachinery::time::Timestamp;
use apimachinery::value::Value;

pub use strategy::{GarbageCollectionPolicy, Strategy};
pub(crate) use strategy::{StatusMetadata, SubresourceStrategy};

/// Validates a defaulted object. `old` is `None` on create and the stored object on update.
pub type ValidateFn = fn(new: &Value, old: Option<&Value>, errs: &mut FieldErrors);

/// Applies the defaults that the schema cannot express.
pub type DefaultFn = fn(&mut Value);

/// Converts an object in place, to or from its storage version.
pub type ConvertFn = fn(&mut Value);

/// Collects API warnings for a valid object, such as deprecated fields and duplicates.
pub type WarningsFn = fn(new: &Value, old: Option<&Value>, out: &mut Vec<String>);

/// The verbs of a fully featured resource.
pub const ALL_VERBS: &[&str] =
    &["create", "delete", "deletecollection", "get", "list", "patch", "update", "watch"];

/// How `metadata.name` is validated for a kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NameRule {
    /// DNS subdomain (most kinds).
    Subdomain,
    /// DNS label (namespaces).
    Label,
    /// Any valid URL path segment (RBAC).
    PathSegment,
    /// An IP address in canonical form.
    Ip,
    /// The kind's own validator checks the name.
    KindSpecific,
}

/// Which changes increment `metadata.generation`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Generation {
    /// The kind has no generation.
    None,
    /// The generation is always 1 (PriorityClasses).
    Constant,
    /// Any change outside `metadata` and `status`.
    Spec,
    /// Like `Spec`, but the generation is unset on create.
    SpecFromZero,
    /// Like `Spec`, plus annotation changes (Deployments).
    SpecAndAnnotations,
    /// Like `Spec`, plus label changes (EndpointSlices).
    SpecAndLabels,
}

/// The field paths that back the `scale` subresource.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScalePaths {
    /// Path of the desired replica count, such as `.spec.replicas`.
    pub spec_replicas: Str,
    /// Path of the observed replica count, such as `.status.replicas`.
    pub status_replicas: Str,
    /// Path of the label selector, such as `.status.selector`. Empty if there is none.
    pub selector: Str,
}

/// What answers the requests for a resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Backend {
    /// The generic registry, from the store.
    Store,
    /// The binding of the pod that the body names.
    Binding,
    /// Probes of the control plane components.
    ComponentStatus,
    /// Usage samples from the node agents.
    Metrics,
    /// The authenticator or the authorizer.
    Review(Review),
}

/// A resource that is evaluated on create and never stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Review {
    /// TokenReview.
    Token,
    /// SelfSubjectReview.
    SelfSubject,
    /// SelfSubjectAccessReview.
    SelfSubjectAccess,
    /// SelfSubjectRulesReview.
    SelfSubjectRules,
    /// SubjectAccessReview and LocalSubjectAccessReview.
    SubjectAccess,
}

/// A subresource as discovery lists it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServedSubresource {
    /// The last URL path segment, such as `status`.
    pub name: Subresource,
    /// API group of the subresource's objects. An empty group and version mean the parent's.
    pub group: Str,
    /// API version of the subresource's objects.
    pub version: Str,
    /// Kind of the subresource's objects.
    pub kind: Str,
    /// The supported verbs.
    pub verbs: Vec<Str>,
}

/// A field that `fieldSelector` may name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SelectableField {
    /// The field label, such as `spec.nodeName`.
    pub label: Str,
    /// Candidate paths in the object; the first one present is used. A `ResourceDef` writes them as
    /// `a.b|c.d`.
    pub paths: Vec<Vec<Str>>,
}

/// One version of a served API resource, built-in or custom.
#[derive(Clone, Debug)]
pub struct Resource {
    /// API group, empty for core.
    pub group: Str,
    /// API version, such as `v1`.
    pub version: Str,
    /// Kind, such as `Pod`.
    pub kind: Str,
    /// List kind, such as `PodList`.
    pub list_kind: Str,
    /// Plural name used in URLs, such as `pods`.
    pub plural: Str,
    /// Singular name, such as `pod`.
    pub singular: Str,
    /// Short names for kubectl, such as `po`.
    pub short_names: Vec<Str>,
    /// Categories for kubectl, such as `all`.
    pub categories: Vec<Str>,
    /// Whether the resource is namespaced rather than cluster-scoped.
    pub namespaced: bool,
    /// The supported verbs.
    pub verbs: Vec<Str>,
    /// Subresources in discovery order.
    pub subresources: Vec<ServedSubresource>,
    /// Field paths of the `scale` subresource, if there is one.
    pub scale: Option<ScalePaths>,
    /// Whether objects are stored (reviews and bindings are not).
    pub stored: bool,
    /// The version in which objects are stored.
    pub storage_version: Str,
    /// The group in which objects are stored (the core group for `events.k8s.io`).
    pub storage_group: Str,
    /// Converts an object to the storage version. `None` if this is the storage version.
    pub to_storage: Option<ConvertFn>,
    /// Converts an object from the storage version. `None` if this is the storage version.
    pub from_storage: Option<ConvertFn>,
    /// Key prefix below `/registry/`.
    pub storage_prefix: Str,
    /// The schema of the object.
    pub schema: Ref<Type>,
    /// The `openAPIV3Schema` that a CRD declares. `None` for a built-in resource.
    pub declared_schema: Option<DeclaredSchema>,
    /// The fields that field selectors may use.
    pub selectable: Vec<SelectableField>,
    /// Column definitions for Table output.
    pub columns: Vec<Column>,
    /// Computes a Table row. `None` for custom resources, whose columns use JSONPath.
    pub cells: Option<CellsFn>,
    /// Immutable fields, as dotted paths.
    pub immutable: Vec<Str>,
    /// How `metadata.name` is validated.
    pub name_rule: NameRule,
    /// Which changes increment `metadata.generation`.
    pub generation: Generation,
    /// Whether `status` can be written only through the status subresource.
    pub has_status_subresource: bool,
    /// Whether create discards the submitted status. Nodes keep it.
    pub resets_status_on_create: bool,
    /// What answers the requests.
    pub backend: Backend,
    /// How writes and deletes differ from the generic ones.
    pub strategy: Strategy,
    /// Whether a PUT to a missing object creates it (`AllowCreateOnUpdate`).
    pub create_on_update: bool,
    /// Whether an update must specify a `resourceVersion`.
    pub update_requires_resource_version: bool,
    /// Kind-specific defaulting.
    pub defaults: Option<DefaultFn>,
    /// Kind-specific validation.
    pub validator: Option<ValidateFn>,
    /// Validation of status updates, in addition to the schema.
    pub status_validator: Option<ValidateFn>,
    /// Kind-specific API warnings.
    pub warnings: Option<WarningsFn>,
    /// The deprecation warning sent with every response. Empty if the resource is not deprecated.
    pub deprecation: Str,
    /// Whether the resource has an OpenAPI schema as in a CRD, and behaves like a custom resource.
    pub custom: bool,
    /// Whether it is such a resource, but is part of the API server and has no CRD.
    pub packaged: bool,
    /// How stored custom resources are converted on read. `None` if they are served as stored.
    pub conversion: Option<Arc<CustomConversion>>,
    /// A lazily built empty object of this kind, used as the baseline for newly created objects.
    pub(crate) empty_object: OnceLock<Value>,
    /// The CEL rules of a custom resource, if it has any. They are compiled at the first write.
    pub(crate) validation_rules: OnceLock<Option<Arc<RuleTree>>>,
}

/// The `openAPIV3Schema` of a CRD version.
///
/// Operators install many large CRDs that never get an object. Their schemas stay compressed, which
/// takes about a twentieth of the memory of the parsed forms.
#[derive(Clone, Debug)]
pub struct DeclaredSchema(Arc<CompressedJson>);

impl DeclaredSchema {
    pub(crate) fn new(schema: &Value) -> Self {
        Self(Arc::new(CompressedJson::new(&schema.to_bytes())))
    }

    /// Returns the schema as canonical JSON.
    pub fn json(&self) -> Vec<u8> {
        self.0.decompress()
    }

    pub(crate) fn parse(&self) -> Value {
        apimachinery::codec::json::parse(&self.json()).expect("the schema was part of a parsed CRD")
    }
}

/// How to serve custom resources that were stored in another version, or before the CRD had its
/// current schema and defaults.
#[derive(Clone, Debug)]
pub struct CustomConversion {
    /// Whether the schema has defaults to apply on read.
    pub has_defaults: bool,
    /// The store revision of the CRD. Objects written earlier may have fields that need pruning.
    pub crd_revision: i64,
    /// The `metadata.generation` of the CRD.
    pub generation: i64,
    /// Identifies this state of the CRD together with the served version.
    pub id: String,
    /// The conversion webhook (`spec.conversion.webhook`). `Null` if the versions differ only in
    /// `apiVersion`.
    pub webhook: Value,
    /// The schemas of all versions of the CRD, served or not, by `apiVersion`.
    pub schemas: Arc<BTreeMap<String, Ref<Type>>>,
    /// The `specReplicasPath` of each version that has a `scale` subresource, by `apiVersion`.
    pub replicas_paths: BTreeMap<String, String>,
}

impl Resource {
    /// Returns whether the resource exists only as long as its CRD does.
    pub fn has_crd(&self) -> bool {
        self.custom && !self.packaged
    }

    /// Returns the `apiVersion`: `group/version`, or only the version for the core group.
    pub fn api_version(&self) -> String {
        api_version(&self.group, &self.version)
    }

    /// Returns the `apiVersion` of stored objects.
    pub fn storage_api_version(&self) -> String {
        api_version(&self.storage_group, &self.storage_version)
    }

    /// Converts an object of this built-in resource to `to`, another version of the same resource.
    pub fn convert(&self, object: &Value, to: &Resource) -> Value {
        let mut object = object.clone();
        for step in [self.to_storage, to.from_storage].into_iter().flatten() {
            step(&mut object);
        }

        object.set("apiVersion", to.api_version());
        object
    }

    /// Returns the group and plural name, for error messages.
    pub fn resource_name(&self) -> ResourceName {
        ResourceName::new(self.group.as_ref(), self.plural.as_ref())
    }

    /// Returns the group and kind, for error messages.
    pub fn kind_name(&self) -> ResourceName {
        ResourceName::new(self.group.as_ref(), self.kind.as_ref())
    }

    /// Returns the name of upstream's internal Go type, such as `core.Pod`.
    pub fn internal_name(&self) -> String {
        match self.group.split('.').next() {
            _ if self.custom => "unstructured.Unstructured".to_owned(),
            None | Some("") => format!("core.{}", self.kind),
            Some(group) => format!("{group}.{}", self.kind),
        }
    }

    /// Returns the path of the PodSpec in a pod or a built-in kind with a pod template.
    pub(crate) fn pod_spec_path(&self) -> Option<&'static [&'static str]> {
        match self.kind.as_ref() {
            _ if self.custom => None,
            "Pod" => Some(&["spec"]),
            "PodTemplate" => Some(&["template", "spec"]),
            "CronJob" => Some(&["spec", "jobTemplate", "spec", "template", "spec"]),
            "DaemonSet"
            | "Deployment"
            | "Job"
            | "ReplicaSet"
            | "ReplicationController"
            | "StatefulSet" => Some(&["spec", "template", "spec"]),
            _ => None,
        }
    }

    /// Looks up a subresource. Returns `None` if this resource does not have it.
    pub fn subresource(&self, name: Subresource) -> Option<&ServedSubresource> {
        self.subresources.iter().find(|s| s.name == name)
    }

    /// Returns whether field selectors support more than name and namespace.
    pub fn has_own_field_labels(&self) -> bool {
        self.selectable.iter().any(|f| !f.label.starts_with("metadata."))
    }

    /// Whether `verb` is served on the main resource.
    pub fn has_verb(&self, verb: &str) -> bool {
        self.verbs.iter().any(|v| v == verb)
    }
}

/// Formats an `apiVersion`: `group/version`, or only the version for the core group.
pub fn api_version(group: &str, version: &str) -> String {
    if group.is_empty() { version.to_owned() } else { [group, "/", version].concat() }
}

/// Computes the cells of an object at the given time, one per column.
pub type CellsFn = fn(&Value, Timestamp) -> Vec<Value>;

/// A `TableColumnDefinition`.
#[derive(Clone, Debug)]
pub struct Column {
    /// The column heading.
    pub name: Str,
    /// The OpenAPI type, such as `string`, `integer` or `date`.
    pub kind: Str,
    /// `name` for the name column.
    pub format: Str,
    /// A human-readable description.
    pub description: Str,
    /// 0 is always shown. Higher values appear only in wide output.
    pub priority: i64,
    /// The JSONPath of a custom resource's column.
    pub path: Option<JsonPath>,
}

/// Returns whether a built-in workload controls the object.
///
/// A cluster that was migrated from Kubernetes may have templates with features that are off here.
/// Objects created from those keep them, because a Deployment would otherwise never recognize its
/// new ReplicaSet.
pub(crate) fn is_created_from_template(object: &Value) -> bool {
    apimachinery::meta::controller(object).is_some_and(|owner| {
        matches!(owner["apiVersion"].text(), "apps/v1" | "batch/v1")
            || owner["kind"].text() == "ReplicationController"
    })
}
