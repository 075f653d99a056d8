//! Converts the objects that a compilation has read to JSON, and back.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use client::client::Object;
use client::informer::service_key_index;
use client::{Cache, InformerSpec, Key, ingress_ports};
use collect_btree::CollectBTree as _;
use k8s_openapi::api::core::v1::{ConfigMap, Namespace, Node, Secret, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use kinds::HostnameClaim;
use serde::{Deserialize, Serialize};
use serde_json::json;
use serde_json::value::RawValue;
use well_known::ingress_nodes;

use crate::controller::compiler::ClusterView;
use crate::controller::{claim_records, shared_state};
use crate::gateway::resources::{
    BackendTLSPolicy, CustomResourceDefinition, GRPCRoute, Gateway, GatewayClass, HTTPRoute,
    ListenerSet, ReferenceGrant, TCPRoute, TLSRoute, UDPRoute,
};
use crate::inputs::dependencies::Dependencies;
use crate::inputs::{SERVICE_INDEX, secrets};
use crate::routing::RoutingTable;

/// Stands for the namespace of the objects that all routes depend on. They are never left out.
const REQUIRED: &str = "";

/// A snapshot that lacks namespaces keeps this fraction of its limit for the list of host names.
const HOST_LIST_DIVISOR: usize = 4;

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Snapshot {
    /// By kind and [`charged_namespace`].
    objects: BTreeMap<String, BTreeMap<String, Vec<Box<RawValue>>>>,
    /// See [`ClusterView::only_hosts`].
    only_hosts: Option<BTreeSet<String>>,
}

pub(crate) struct EncodedSnapshot {
    pub(crate) json: Vec<u8>,
    /// The namespaces that did not fit.
    pub(crate) omitted: BTreeSet<String>,
}

/// Selects the objects that routes depend on.
type Filter<T> = fn(&T, &Dependencies) -> bool;

trait KindVisitor {
    fn visit<T: Object>(
        &mut self,
        spec: InformerSpec<T>,
        is_used: Filter<T>,
    ) -> serde_json::Result<()>;

    fn visit_all<T: Object>(&mut self) -> serde_json::Result<()> {
        self.visit(InformerSpec::<T>::all(), |_, _| true)
    }
}

/// Visits each kind that a compilation reads.
fn visit_kinds(visitor: &mut impl KindVisitor) -> serde_json::Result<()> {
    visitor.visit_all::<Ingress>()?;
    visitor.visit_all::<IngressClass>()?;
    visitor.visit_all::<CustomResourceDefinition>()?;
    visitor.visit_all::<Service>()?;
    visitor.visit_all::<Node>()?;
    visitor.visit_all::<Namespace>()?;
    visitor.visit_all::<HostnameClaim>()?;

    visitor.visit_all::<GatewayClass>()?;
    visitor.visit_all::<Gateway>()?;
    visitor.visit_all::<ListenerSet>()?;
    visitor.visit_all::<HTTPRoute>()?;
    visitor.visit_all::<GRPCRoute>()?;
    visitor.visit_all::<TLSRoute>()?;
    visitor.visit_all::<TCPRoute>()?;
    visitor.visit_all::<UDPRoute>()?;
    visitor.visit_all::<ReferenceGrant>()?;
    visitor.visit_all::<BackendTLSPolicy>()?;

    visitor.visit(InformerSpec::all().index(SERVICE_INDEX, service_key_index), is_used_slice)?;
    visitor.visit(InformerSpec::<ConfigMap>::all(), was_read)?;
    visitor.visit(InformerSpec::<Secret>::all(), |secret, dependencies| {
        was_read(secret, dependencies) || secrets::is_for_workers(secret)
    })
}

fn was_read<T: Object>(object: &T, dependencies: &Dependencies) -> bool {
    dependencies.contains(T::KIND, &Key::from_meta(object.metadata()))
}

fn is_used_slice(slice: &EndpointSlice, dependencies: &Dependencies) -> bool {
    let key = Key::from_meta(&slice.metadata);
    key.namespace == ingress_ports::NAMESPACE
        || key == Key::new("default", "kubernetes")
        || dependencies.contains_service_of(slice)
}

/// Returns an object's namespace or, for the controller's own objects, the one that they are kept for.
fn charged_namespace<T: Object>(object: &T) -> &str {
    if let Some(claim) = (object as &dyn std::any::Any).downcast_ref::<HostnameClaim>() {
        return &claim.spec.namespace;
    }

    let metadata = object.metadata();
    match (T::KIND, metadata.namespace.as_deref(), metadata.name.as_deref()) {
        (_, Some(ingress_nodes::NAMESPACE), _) => claim_records::holder(metadata)
            .or_else(|| shared_state::source_namespace(metadata))
            .unwrap_or(REQUIRED),
        ("Service" | "EndpointSlice", Some("default"), Some("kubernetes")) | (_, None, _) => {
            REQUIRED
        }
        (_, Some(namespace), _) => namespace,
    }
}

struct Saver<'a> {
    view: &'a ClusterView,
    snapshot: Snapshot,
}

impl KindVisitor for Saver<'_> {
    fn visit<T: Object>(
        &mut self,
        _: InformerSpec<T>,
        is_used: Filter<T>,
    ) -> serde_json::Result<()> {
        let mut caches =
            [&self.view.base, &self.view.gateway_api].into_iter().chain(&self.view.core);
        let Some(cache) = caches.find(|cache| cache.has_kind(T::KIND)) else { return Ok(()) };

        let namespaces = self.snapshot.objects.entry(T::KIND.to_owned()).or_default();
        for object in cache.list::<T>() {
            if is_used(&object, &self.view.dependencies) {
                namespaces
                    .entry(charged_namespace(&*object).to_owned())
                    .or_default()
                    .push(serde_json::value::to_raw_value(&*object)?);
            }
        }
        Ok(())
    }
}

struct Restorer<'a> {
    snapshot: &'a Snapshot,
    cache: Cache,
}

impl KindVisitor for Restorer<'_> {
    fn visit<T: Object>(&mut self, spec: InformerSpec<T>, _: Filter<T>) -> serde_json::Result<()> {
        let Some(namespaces) = self.snapshot.objects.get(T::KIND) else { return Ok(()) };

        let objects = namespaces.values().flatten().map(|json| T::read(json.get().as_bytes()));
        self.cache = self.cache.clone().with_objects(spec, objects.collect::<Result<_, _>>()?);
        Ok(())
    }
}

impl Snapshot {
    /// Copies what the last compilation of `view` has read. Other Secrets stay out.
    pub(crate) fn take(view: &ClusterView) -> serde_json::Result<Self> {
        let mut saver = Saver { view, snapshot: Self::default() };
        visit_kinds(&mut saver)?;
        Ok(Self { only_hosts: view.only_hosts.clone(), ..saver.snapshot })
    }

    /// Returns the JSON. If it exceeds `max_bytes`, leaves out the largest namespaces, and lists the
    /// host names and sockets that `compile` then routes as before.
    pub(crate) fn encode(
        mut self,
        max_bytes: usize,
        compile: impl Fn(&ClusterView) -> RoutingTable,
    ) -> serde_json::Result<EncodedSnapshot> {
        let json = serde_json::to_vec(&self)?;
        if json.len() <= max_bytes {
            return Ok(EncodedSnapshot { json, omitted: BTreeSet::new() });
        }
        drop(json);

        let omitted = self.namespaces_beyond(max_bytes - max_bytes / HOST_LIST_DIVISOR);
        let complete = compile(&self.restore()?);
        for namespaces in self.objects.values_mut() {
            namespaces.retain(|namespace, _| !omitted.contains(namespace));
        }

        let partial = compile(&self.restore()?);
        self.only_hosts = Some(partial.unaffected_sockets(&complete).collect_set());

        let mut hosts = partial.unaffected_hosts(&complete);
        let list_bytes = |names: &BTreeSet<&str>| json!(names).to_string().len();
        let sizes = hosts.iter().map(|(owner, names)| (*owner, list_bytes(names))).collect_map();
        let free_bytes = max_bytes.saturating_sub(serde_json::to_vec(&self)?.len());
        let unlisted = largest_beyond(sizes, free_bytes);
        hosts.retain(|owner, _| !unlisted.contains(*owner));

        let names = hosts.into_values().flatten().map(String::from);
        self.only_hosts.get_or_insert_default().extend(names);
        Ok(EncodedSnapshot { json: serde_json::to_vec(&self)?, omitted: &omitted | &unlisted })
    }

    /// Returns the largest namespaces, without which the objects take at most `max_bytes`.
    fn namespaces_beyond(&self, max_bytes: usize) -> BTreeSet<String> {
        let mut sizes = BTreeMap::<&str, usize>::new();
        for (namespace, objects) in self.objects.values().flatten() {
            let bytes: usize = objects.iter().map(|object| object.get().len()).sum();
            *sizes.entry(namespace).or_default() += bytes;
        }

        let required_bytes = sizes.remove(REQUIRED).unwrap_or_default();
        largest_beyond(sizes, max_bytes.saturating_sub(required_bytes))
    }

    /// Returns a view that compiles to the same table.
    pub(crate) fn restore(&self) -> serde_json::Result<ClusterView> {
        let mut restorer = Restorer { snapshot: self, cache: Cache::fake() };
        visit_kinds(&mut restorer)?;

        Ok(ClusterView {
            base: restorer.cache.clone(),
            core: Some(restorer.cache.clone()),
            gateway_api: restorer.cache,
            dependencies: Arc::default(),
            failing_hosts: BTreeSet::new(),
            only_hosts: self.only_hosts.clone(),
        })
    }
}

/// Returns the largest namespaces, without which `sizes` add up to at most `max_bytes`.
fn largest_beyond(sizes: BTreeMap<&str, usize>, max_bytes: usize) -> BTreeSet<String> {
    let mut ascending = Vec::from_iter(sizes);
    ascending.sort_by_key(|(_, bytes)| *bytes);

    let mut total = 0;
    let mut beyond = BTreeSet::new();
    for (namespace, bytes) in ascending {
        total += bytes;
        if total > max_bytes {
            beyond.insert(namespace.to_owned());
        }
    }
    beyond
}
