//! The catalog of served API resources: their names, verbs, subresources and strategies.
//!
//! Each built-in kind is a `ResourceDef` in `catalog/<group>.rs`. A custom resource is the same
//! `Resource` type, built at run time from its CRD. The catalog knows nothing about requests, and
//! only the key prefix about storage.
//!
//! Upstream spreads this over `runtime.Scheme` and the REST strategies in `pkg/registry`.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use crate::printers;
use crate::resource::{
    ALL_VERBS, Backend, CellsFn, ConvertFn, DefaultFn, Generation, NameRule, Resource, ScalePaths,
    SelectableField, ServedSubresource, Strategy, ValidateFn, WarningsFn,
};
use apimachinery::Subresource;
use apimachinery::schema::{self, Ref, Str};

mod admissionregistration;
mod apiextensions;
mod apiregistration;
mod apps;
mod auth;
mod autoscaling;
mod batch;
mod certificates;
mod coordination;
mod core;
mod discovery;
mod events;
mod flowcontrol;
mod metrics;
mod networking;
mod node;
mod policy;
mod rbac;
mod resource;
mod scheduling;
mod storage;
mod storagemigration;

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
            apiregistration::RESOURCES,
            apps::RESOURCES,
            events::RESOURCES,
            auth::RESOURCES,
            autoscaling::RESOURCES,
            batch::RESOURCES,
            certificates::RESOURCES,
            networking::RESOURCES,
            policy::RESOURCES,
            rbac::RESOURCES,
            storage::RESOURCES,
            admissionregistration::RESOURCES,
            apiextensions::RESOURCES,
            scheduling::RESOURCES,
            coordination::RESOURCES,
            node::RESOURCES,
            discovery::RESOURCES,
            resource::RESOURCES,
            flowcontrol::RESOURCES,
            storagemigration::RESOURCES,
        ] {
            resources.extend(definitions.iter().map(|definition| Arc::new(definition.build())));
        }

        Self::from_resources(resources)
    }

    /// Returns a copy of the catalog that also serves `metrics.k8s.io`.
    #[must_use]
    pub fn with_metrics(&self) -> Self {
        let mut resources = self.resources.clone();
        resources.extend(metrics::RESOURCES.iter().map(|definition| Arc::new(definition.build())));
        Self::from_resources(resources)
    }

    /// Returns a copy of the catalog that also serves the results of
    /// [`packaged_resource`](crate::apiextensions::packaged_resource).
    #[must_use]
    pub fn with_packaged(&self, packaged: Vec<Resource>) -> Self {
        let mut resources = self.resources.clone();
        resources.extend(packaged.into_iter().map(Arc::new));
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
    pub fn with_custom(&self, mut resources: Vec<Resource>) -> Self {
        // All CRD groups have the same priority, so discovery lists them by name.
        resources.sort_by(|a, b| a.group.cmp(&b.group));

        let mut merged: Vec<Arc<Resource>> =
            self.resources.iter().filter(|resource| !resource.has_crd()).map(Arc::clone).collect();
        merged
            .extend(resources.into_iter().filter(|resource| !self.shadows(resource)).map(Arc::new));
        Self::from_resources(merged)
    }

    /// Returns whether a built-in resource has the same plural or kind as `custom`, which is then
    /// not served.
    pub fn shadows(&self, custom: &Resource) -> bool {
        let mut builtin = self
            .resources
            .iter()
            .filter(|resource| !resource.has_crd() && resource.group == custom.group);
        builtin.any(|resource| resource.plural == custom.plural || resource.kind == custom.kind)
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
            .rfind(|resource| resource.group == group && resource.version == version)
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
        ResourceDef::namespaced(("autoscaling", "v1"), "Scale", "scales").columns(
            "Name:string, Desired:integer, Available:integer, Age",
            printers::autoscaling::print_scale,
        ),
    ];

    let is_match = |definition: &&ResourceDef| {
        definition.group == group && definition.version == version && definition.kind == kind
    };
    BODIES.iter().find(is_match).map(ResourceDef::build)
}

/// The `const` definition of a built-in resource, with builder methods. `build` turns it into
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
    subresources: &'static [(Subresource, &'static str, &'static [&'static str])],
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
    backend: Backend,
    strategy: Strategy,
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
            backend: Backend::Store,
            strategy: Strategy::DEFAULT,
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
        let mut definition = Self::namespaced(gv, kind, plural);
        definition.namespaced = false;
        definition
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
        list: &'static [(Subresource, &'static str, &'static [&'static str])],
    ) -> Self {
        self.subresources = list;
        self
    }

    /// Makes `status` writable only through the status subresource.
    pub(crate) const fn with_status(mut self) -> Self {
        self.has_status_subresource = true;
        self
    }

    /// Enables the `scale` subresource, given the paths of the desired replicas, the current
    /// replicas and the selector.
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

    /// Sets the selectable fields, each as (label, paths). Paths are separated by `|` and the first
    /// that is set wins. Empty paths default to the label.
    pub(crate) const fn selectable(
        mut self,
        list: &'static [(&'static str, &'static str)],
    ) -> Self {
        self.selectable = list;
        self
    }

    /// Sets the Table columns, in the format of `parse_columns`, and the function that computes the
    /// cells.
    pub(crate) const fn columns(mut self, column_spec: &'static str, cells: CellsFn) -> Self {
        self.columns = (column_spec, cells);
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
    pub(crate) const fn create_only(mut self, backend: Backend) -> Self {
        self.backend = backend;
        self.stored = false;
        self.verbs = &["create"];
        self
    }

    /// Marks a read-only resource that is served from live metrics and never stored.
    pub(crate) const fn metrics_only(mut self) -> Self {
        self.backend = Backend::Metrics;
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

    pub(crate) const fn backend(mut self, backend: Backend) -> Self {
        self.backend = backend;
        self
    }

    pub(crate) const fn strategy(mut self, strategy: Strategy) -> Self {
        self.strategy = strategy;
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

    fn build(&self) -> Resource {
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
            declared_schema: None,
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
            backend: self.backend,
            strategy: self.strategy,
            defaults: self.defaults,
            validator: self.validator,
            status_validator: self.status_validator,
            deprecation: self.deprecation.into(),
            warnings: self.warnings,
            custom: false,
            packaged: false,
            conversion: None,
            validation_rules: OnceLock::new(),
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
    definition: &(Subresource, &'static str, &'static [&'static str]),
) -> ServedSubresource {
    let parts: Vec<&'static str> = definition.1.split('/').collect();
    let (group, version, kind) = match parts.as_slice() {
        [group, version, kind] => (*group, *version, *kind),
        _ => ("", "", definition.1),
    };

    ServedSubresource {
        name: definition.0,
        group: group.into(),
        version: version.into(),
        kind: kind.into(),
        verbs: to_static_strs(definition.2),
    }
}
