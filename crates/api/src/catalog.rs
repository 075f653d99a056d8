//! The catalog of served API resources: their names, verbs, subresources and per-kind hooks.
//!
//! Each built-in kind is a `ResourceDef` in `catalog/<group>.rs`. A custom resource is the same
//! `Resource` type, built at run time from its CRD. The catalog knows nothing about requests, and
//! only the key prefix about storage.
//!
//! Upstream spreads this over `runtime.Scheme` and the REST strategies in `pkg/registry`.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use crate::printers::{self, CellsFn, Column};
use apimachinery::error::{FieldErrors, ResourceName};
use apimachinery::schema::{self, Ref, Str, Type};
use apimachinery::value::Value;

mod admissionregistration;
mod apiextensions;
mod apps;
mod auth;
mod autoscaling;
mod batch;
mod core;
mod metrics;
mod networking;
mod policy;
mod rbac;
mod resource;
mod storage;

/// Validates a defaulted object. `old` is `None` on create and the stored object on update.
pub type ValidateFn = fn(new: &Value, old: Option<&Value>, errs: &mut FieldErrors);

/// Applies the defaults that the schema cannot express.
pub type DefaultFn = fn(&mut Value);

/// Copies the fields that an update may not change from the old object (`PrepareForUpdate`
/// upstream).
pub type PrepareForUpdateFn = fn(new: &mut Value, old: &Value);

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

/// A subresource as discovery lists it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Subresource {
    /// The last URL path segment, such as `status`.
    pub name: Str,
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
    /// Subresources in name order.
    pub subresources: Vec<Subresource>,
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
    /// Kind-specific `PrepareForCreate` hook. It runs after system metadata is set and status is
    /// reset.
    pub on_create: Option<DefaultFn>,
    /// Kind-specific `PrepareForUpdate` hook.
    pub on_update: Option<PrepareForUpdateFn>,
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
    /// Whether the resource is defined by a CRD.
    pub custom: bool,
    /// How stored custom resources are converted on read. `None` if they are served as stored.
    pub conversion: Option<Arc<CustomConversion>>,
    /// A lazily built empty object of this kind, used as the baseline for newly created objects.
    pub(crate) empty_object: OnceLock<Value>,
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
}

impl Resource {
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

    /// Looks up a subresource by name.
    pub fn subresource(&self, name: &str) -> Option<&Subresource> {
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

/// One API group with its versions, preferred first.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Group {
    /// Name, empty for core.
    pub name: Str,
    /// Versions, preferred first.
    pub versions: Vec<Str>,
}

/// An immutable snapshot of all served resources. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Catalog {
    resources: Vec<Arc<Resource>>,
    groups: Vec<Group>,
    by_plural: BTreeMap<Str, Vec<usize>>,
    by_kind: BTreeMap<Str, Vec<usize>>,
}

impl Catalog {
    /// Creates a catalog of the built-in resources.
    pub fn builtin() -> Self {
        let mut resources = Vec::with_capacity(96);
        for definitions in [
            core::RESOURCES,
            networking::API_REGISTRATION,
            apps::RESOURCES,
            policy::EVENTS,
            auth::RESOURCES,
            autoscaling::RESOURCES,
            batch::RESOURCES,
            networking::CERTIFICATES,
            networking::RESOURCES,
            policy::RESOURCES,
            rbac::RESOURCES,
            storage::RESOURCES,
            admissionregistration::RESOURCES,
            apiextensions::RESOURCES,
            policy::SCHEDULING,
            policy::COORDINATION,
            policy::NODE,
            networking::DISCOVERY,
            resource::RESOURCES,
            policy::FLOWCONTROL,
        ] {
            resources.extend(definitions.iter().map(|row| Arc::new(row.to_resource())));
        }

        Self::from_resources(resources)
    }

    /// Returns a copy of the catalog that also serves `metrics.k8s.io`.
    #[must_use]
    pub fn with_metrics(&self) -> Self {
        let mut resources = self.resources.clone();
        resources.extend(metrics::RESOURCES.iter().map(|row| Arc::new(row.to_resource())));
        Self::from_resources(resources)
    }

    fn from_resources(resources: Vec<Arc<Resource>>) -> Self {
        let mut catalog = Self { resources, ..Self::default() };
        for (i, resource) in catalog.resources.iter().enumerate() {
            catalog.by_plural.entry(resource.plural.clone()).or_default().push(i);
            catalog.by_kind.entry(resource.kind.clone()).or_default().push(i);

            match catalog.groups.iter_mut().find(|g| g.name == resource.group) {
                None => catalog.groups.push(Group {
                    name: resource.group.clone(),
                    versions: vec![resource.version.clone()],
                }),
                Some(g) if !g.versions.contains(&resource.version) => {
                    g.versions.push(resource.version.clone());
                }
                Some(_) => {}
            }
        }

        for group in catalog.groups.iter_mut().filter(|g| !g.name.is_empty()) {
            group.versions.sort_by(|a, b| apimachinery::names::compare_versions(a, b));
        }

        catalog
    }

    /// Returns a copy of the catalog with its custom resources replaced by `resources`.
    pub fn with_custom(&self, resources: Vec<Resource>) -> Self {
        let mut all: Vec<Arc<Resource>> =
            self.resources.iter().filter(|r| !r.custom).map(Arc::clone).collect();
        all.extend(resources.into_iter().filter(|row| !self.shadows(row)).map(Arc::new));
        Self::from_resources(all)
    }

    /// Returns whether a built-in resource has the same plural or kind as `custom`, which is then
    /// not served.
    pub fn shadows(&self, custom: &Resource) -> bool {
        let mut builtin =
            self.resources.iter().filter(|row| !row.custom && row.group == custom.group);
        builtin.any(|row| row.plural == custom.plural || row.kind == custom.kind)
    }

    /// Looks up a resource by group, version and plural name.
    pub fn find(&self, group: &str, version: &str, plural: &str) -> Option<&Arc<Resource>> {
        self.find_in_group_version(self.by_plural.get(plural)?, group, version)
    }

    /// Looks up a resource by group, version and kind.
    pub fn find_kind(&self, group: &str, version: &str, kind: &str) -> Option<&Arc<Resource>> {
        self.find_in_group_version(self.by_kind.get(kind)?, group, version)
    }

    fn find_in_group_version(
        &self,
        indices: &[usize],
        group: &str,
        version: &str,
    ) -> Option<&Arc<Resource>> {
        indices
            .iter()
            .map(|i| &self.resources[*i])
            .rfind(|row| row.group == group && row.version == version)
    }

    /// Looks up a resource by group and plural name, in the most preferred version that serves it.
    pub fn find_any_version(&self, group: &str, plural: &str) -> Option<&Arc<Resource>> {
        let versions = &self.groups.iter().find(|g| g.name == group)?.versions;
        versions.iter().find_map(|v| self.find(group, v, plural))
    }

    /// Returns all resources in discovery order.
    pub fn all(&self) -> &[Arc<Resource>] {
        &self.resources
    }

    /// Returns the API groups in discovery order.
    pub fn groups(&self) -> &[Group] {
        &self.groups
    }

    /// Whether the group is served in this version.
    pub fn has_version(&self, group: &str, version: &str) -> bool {
        self.groups.iter().any(|g| g.name == group && g.versions.iter().any(|v| v == version))
    }

    /// Iterates over the resources of one group version.
    pub fn resources_in_version<'a>(
        &'a self,
        group: &'a str,
        version: &'a str,
    ) -> impl Iterator<Item = &'a Arc<Resource>> {
        self.resources.iter().filter(move |r| r.group == group && r.version == version)
    }
}

/// Returns a `Resource` for a kind that appears only as the body of a subresource (`Eviction`,
/// `TokenRequest`, `Scale`), so that the body can be decoded like any other object.
pub fn subresource_body_resource(group: &str, version: &str, kind: &str) -> Option<Resource> {
    const BODIES: &[ResourceDef] = &[
        ResourceDef::namespaced(("policy", "v1"), "Eviction", "evictions"),
        ResourceDef::namespaced(("authentication.k8s.io", "v1"), "TokenRequest", "tokenrequests"),
        ResourceDef::namespaced(("autoscaling", "v1"), "Scale", "scales"),
    ];

    let is_match =
        |row: &&ResourceDef| row.group == group && row.version == version && row.kind == kind;
    BODIES.iter().find(is_match).map(ResourceDef::to_resource)
}

/// The `const` definition of a built-in resource, with builder methods. `to_resource` turns it into
/// a `Resource`.
#[derive(Clone, Copy)]
pub(crate) struct ResourceDef {
    group: &'static str,
    version: &'static str,
    kind: &'static str,
    plural: &'static str,
    singular: &'static str,
    namespaced: bool,
    short_names: &'static [&'static str],
    categories: &'static [&'static str],
    verbs: &'static [&'static str],
    subresources: &'static [(&'static str, &'static str, &'static [&'static str])],
    scale: Option<(&'static str, &'static str, &'static str)>,
    storage_prefix: &'static str,
    selectable: &'static [(&'static str, &'static str)],
    columns: (&'static str, CellsFn),
    name_rule: NameRule,
    generation: Generation,
    stored: bool,
    has_status_subresource: bool,
    create_on_update: bool,
    update_requires_resource_version: bool,
    resets_status_on_create: bool,
    on_create: Option<DefaultFn>,
    on_update: Option<PrepareForUpdateFn>,
    storage: (&'static str, &'static str),
    convert: Option<(ConvertFn, ConvertFn)>,
    defaults: Option<DefaultFn>,
    validator: Option<ValidateFn>,
    status_validator: Option<ValidateFn>,
    deprecation: &'static str,
    warnings: Option<WarningsFn>,
}

const READ_WRITE_VERBS: &[&str] = &["get", "patch", "update"];

impl ResourceDef {
    /// A namespaced kind with all verbs.
    pub(crate) const fn namespaced(
        gv: (&'static str, &'static str),
        kind: &'static str,
        plural: &'static str,
    ) -> Self {
        Self {
            group: gv.0,
            version: gv.1,
            kind,
            plural,
            singular: "",
            namespaced: true,
            short_names: &[],
            categories: &[],
            verbs: ALL_VERBS,
            subresources: &[],
            scale: None,
            storage_prefix: plural,
            selectable: &[],
            columns: (printers::DEFAULT_COLUMNS, printers::print_default),
            name_rule: NameRule::Subdomain,
            generation: Generation::None,
            stored: true,
            has_status_subresource: false,
            create_on_update: false,
            update_requires_resource_version: false,
            resets_status_on_create: true,
            on_create: None,
            on_update: None,
            storage: gv,
            convert: None,
            defaults: None,
            validator: None,
            status_validator: None,
            deprecation: "",
            warnings: None,
        }
    }

    /// A cluster-scoped kind with all verbs.
    pub(crate) const fn cluster(
        gv: (&'static str, &'static str),
        kind: &'static str,
        plural: &'static str,
    ) -> Self {
        let mut row = Self::namespaced(gv, kind, plural);
        row.namespaced = false;
        row
    }

    /// Sets the singular name, if it is not the lowercased kind.
    pub(crate) const fn singular(mut self, name: &'static str) -> Self {
        self.singular = name;
        self
    }

    pub(crate) const fn short_names(mut self, names: &'static [&'static str]) -> Self {
        self.short_names = names;
        self
    }

    pub(crate) const fn categories(mut self, names: &'static [&'static str]) -> Self {
        self.categories = names;
        self
    }

    pub(crate) const fn verbs(mut self, verbs: &'static [&'static str]) -> Self {
        self.verbs = verbs;
        self
    }

    /// Sets the subresources, each as (name, `group/version/Kind` or `Kind`, verbs).
    pub(crate) const fn subresources(
        mut self,
        list: &'static [(&'static str, &'static str, &'static [&'static str])],
    ) -> Self {
        self.subresources = list;
        self
    }

    /// Makes `status` writable only through the status subresource.
    pub(crate) const fn with_status(mut self) -> Self {
        self.has_status_subresource = true;
        self
    }

    pub(crate) const fn scale(
        mut self,
        spec: &'static str,
        status: &'static str,
        selector: &'static str,
    ) -> Self {
        self.scale = Some((spec, status, selector));
        self
    }

    pub(crate) const fn storage_prefix(mut self, prefix: &'static str) -> Self {
        self.storage_prefix = prefix;
        self
    }

    pub(crate) const fn selectable(
        mut self,
        list: &'static [(&'static str, &'static str)],
    ) -> Self {
        self.selectable = list;
        self
    }

    /// Sets the Table columns, in the format of `parse_columns`, and the function that computes the
    /// cells.
    pub(crate) const fn columns(mut self, line: &'static str, cells: CellsFn) -> Self {
        self.columns = (line, cells);
        self
    }

    pub(crate) const fn name_rule(mut self, rule: NameRule) -> Self {
        self.name_rule = rule;
        self
    }

    pub(crate) const fn generation(mut self, rule: Generation) -> Self {
        self.generation = rule;
        self
    }

    /// Marks a create-only resource that is never stored, such as a review.
    pub(crate) const fn create_only(mut self) -> Self {
        self.stored = false;
        self.verbs = &["create"];
        self
    }

    /// Marks a read-only resource that is served from live metrics and never stored.
    pub(crate) const fn metrics_only(mut self) -> Self {
        self.stored = false;
        self.verbs = &["get", "list"];
        self
    }

    pub(crate) const fn create_on_update(mut self) -> Self {
        self.create_on_update = true;
        self
    }

    pub(crate) const fn update_requires_resource_version(mut self) -> Self {
        self.update_requires_resource_version = true;
        self
    }

    /// Keeps the submitted status on create.
    pub(crate) const fn keeps_status(mut self) -> Self {
        self.resets_status_on_create = false;
        self
    }

    pub(crate) const fn on_create(mut self, f: DefaultFn) -> Self {
        self.on_create = Some(f);
        self
    }

    pub(crate) const fn on_update(mut self, f: PrepareForUpdateFn) -> Self {
        self.on_update = Some(f);
        self
    }

    /// Stores objects in another group version, using the given conversions.
    pub(crate) const fn stored_as(
        mut self,
        gv: (&'static str, &'static str),
        to: ConvertFn,
        from: ConvertFn,
    ) -> Self {
        self.storage = gv;
        self.convert = Some((to, from));
        self
    }

    pub(crate) const fn defaults(mut self, f: DefaultFn) -> Self {
        self.defaults = Some(f);
        self
    }

    pub(crate) const fn validator(mut self, f: ValidateFn) -> Self {
        self.validator = Some(f);
        self
    }

    /// Sets the validator for status updates.
    pub(crate) const fn status_validator(mut self, f: ValidateFn) -> Self {
        self.status_validator = Some(f);
        self
    }

    /// Adds this deprecation warning to every response.
    pub(crate) const fn deprecated(mut self, warning: &'static str) -> Self {
        self.deprecation = warning;
        self
    }

    pub(crate) const fn warnings(mut self, f: WarningsFn) -> Self {
        self.warnings = Some(f);
        self
    }

    fn to_resource(&self) -> Resource {
        let schema = schema::type_for_kind(self.group, self.version, self.kind);
        let schema = schema.expect("every built-in kind has a generated schema");
        let singular = self.singular.to_owned();

        Resource {
            group: self.group.into(),
            version: self.version.into(),
            kind: self.kind.into(),
            list_kind: format!("{}List", self.kind).into(),
            plural: self.plural.into(),
            singular: if singular.is_empty() { self.kind.to_lowercase() } else { singular }.into(),
            short_names: to_static_strs(self.short_names),
            categories: to_static_strs(self.categories),
            namespaced: self.namespaced,
            verbs: to_static_strs(self.verbs),
            subresources: self.subresources.iter().map(build_subresource).collect(),
            scale: self.scale.map(|(spec, status, selector)| ScalePaths {
                spec_replicas: spec.into(),
                status_replicas: status.into(),
                selector: selector.into(),
            }),
            stored: self.stored,
            storage_group: self.storage.0.into(),
            storage_version: self.storage.1.into(),
            to_storage: self.convert.map(|c| c.0),
            from_storage: self.convert.map(|c| c.1),
            storage_prefix: self.storage_prefix.into(),
            schema: Ref::Static(schema),
            selectable: self.selectable_fields(),
            columns: printers::parse_columns(self.columns.0),
            cells: Some(self.columns.1),
            immutable: Vec::new(),
            name_rule: self.name_rule,
            generation: self.generation,
            has_status_subresource: self.has_status_subresource,
            create_on_update: self.create_on_update,
            update_requires_resource_version: self.update_requires_resource_version,
            resets_status_on_create: self.resets_status_on_create,
            on_create: self.on_create,
            on_update: self.on_update,
            defaults: self.defaults,
            validator: self.validator,
            status_validator: self.status_validator,
            deprecation: self.deprecation.into(),
            warnings: self.warnings,
            custom: false,
            conversion: None,
            empty_object: OnceLock::new(),
        }
    }

    fn selectable_fields(&self) -> Vec<SelectableField> {
        let meta: &[(&str, &str)] = if self.namespaced {
            &[("metadata.name", ""), ("metadata.namespace", "")]
        } else {
            &[("metadata.name", "")]
        };

        let field = |(label, paths): &(&'static str, &'static str)| SelectableField {
            label: (*label).into(),
            paths: (if paths.is_empty() { label } else { paths })
                .split('|')
                .map(|p| p.split('.').map(Str::from).collect())
                .collect(),
        };
        meta.iter().chain(self.selectable).map(field).collect()
    }
}

fn to_static_strs(list: &[&'static str]) -> Vec<Str> {
    list.iter().map(|s| Str::Borrowed(s)).collect()
}

fn build_subresource(
    definition: &(&'static str, &'static str, &'static [&'static str]),
) -> Subresource {
    let parts: Vec<&'static str> = definition.1.split('/').collect();
    let (group, version, kind) = match parts.as_slice() {
        [group, version, kind] => (*group, *version, *kind),
        _ => ("", "", definition.1),
    };

    Subresource {
        name: definition.0.into(),
        group: group.into(),
        version: version.into(),
        kind: kind.into(),
        verbs: to_static_strs(definition.2),
    }
}
