//! The EndpointSlice mirroring controller: copies user-managed Endpoints of selectorless Services
//! to EndpointSlices.
//!
//! Upstream: `pkg/controller/endpointslicemirroring`.

use std::collections::BTreeMap;
use std::sync::Arc;

use client::plan::controller_ref;
use client::{Cache, Controller, Key, Plan, Trigger};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{EndpointAddress, EndpointSubset, Endpoints, Service};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointConditions, EndpointPort, EndpointSlice};

use super::{
    EndpointGroup, MANAGED_BY, SERVICE_NAME_LABEL, managed_slices, reconcile_slices,
    service_for_slice, truncate_to_slice_limits, truncation_warning,
};
use crate::controllers::endpoints::{TRIGGER_TIME_ANNOTATION, ip_family};

const MANAGER: &str = "endpointslicemirroring-controller.k8s.io";
const SKIP_MIRROR_LABEL: &str = "endpointslice.kubernetes.io/skip-mirror";

/// Annotation that marks an Endpoints object as a leader election lock, which is not mirrored.
const LEADER_ANNOTATION: &str = "control-plane.alpha.kubernetes.io/leader";

/// Maximum number of addresses mirrored per subset.
const ADDRESSES_MAX: usize = 1000;

/// The Endpoints object, if it should be mirrored, and its existing slices.
#[derive(Debug)]
pub struct MirroringState {
    pub(super) endpoints: Option<Arc<Endpoints>>,
    pub(super) slices: Vec<Arc<EndpointSlice>>,
}

/// Mirrors Endpoints to EndpointSlices.
#[derive(Debug)]
pub struct EndpointSliceMirroringController;

impl Controller for EndpointSliceMirroringController {
    const NAME: &'static str = "endpointslice-mirroring";
    type State = MirroringState;
    const TRIGGERS: &'static [Trigger] = &[
        Trigger::own("Endpoints"),
        Trigger::keys("Service", |_, changed| vec![changed.key.clone()]),
        Trigger::keys("EndpointSlice", service_for_slice),
    ];

    fn observe(cache: &Cache, key: &Key) -> Option<MirroringState> {
        let service = cache.get_by_key::<Service>(key);
        let has_selector = |service: &Service| {
            service.spec.as_ref().and_then(|s| s.selector.as_ref()).is_some_and(|s| !s.is_empty())
        };
        let mirrored = service.is_some_and(|service| !has_selector(&service));
        let endpoints = cache.get_by_key::<Endpoints>(key).filter(|e| mirrored && is_mirrored(e));

        Some(MirroringState { endpoints, slices: managed_slices(cache, key, MANAGER) })
    }

    fn reconcile(state: &MirroringState, _: Timestamp) -> Plan {
        let Some(endpoints) = &state.endpoints else {
            return reconcile_slices(&state.slices, Vec::new(), &EndpointSlice::default());
        };
        let subsets = endpoints.subsets.as_deref().unwrap_or_default();
        let mut groups: BTreeMap<(&str, String), EndpointGroup> = BTreeMap::new();
        for subset in subsets {
            let ports: Vec<EndpointPort> = subset.ports.iter().flatten().map(port).collect();
            for family in ["IPv4", "IPv6"] {
                let mut family_endpoints: Vec<Endpoint> = addresses(subset).collect();
                family_endpoints.retain(|endpoint| ip_family(&endpoint.addresses[0]) == family);
                if family_endpoints.is_empty() {
                    continue;
                }

                let group =
                    groups.entry((family, format!("{ports:?}"))).or_insert_with(|| EndpointGroup {
                        family: family.to_owned(),
                        ports: ports.clone(),
                        endpoints: Vec::new(),
                    });
                group.endpoints.append(&mut family_endpoints);
            }
        }

        let template = slice_template(endpoints);
        let mut desired = groups.into_values().collect();
        let is_truncated = truncate_to_slice_limits(&mut desired, &template);
        reconcile_slices(&state.slices, desired, &template)
            .push_optional(is_truncated.then(|| truncation_warning(&**endpoints)))
    }
}

fn is_mirrored(endpoints: &Endpoints) -> bool {
    let meta = &endpoints.metadata;
    let skipped =
        meta.labels.as_ref().and_then(|l| l.get(SKIP_MIRROR_LABEL)).is_some_and(|s| s == "true");
    let is_leader_lock =
        meta.annotations.as_ref().is_some_and(|a| a.contains_key(LEADER_ANNOTATION));
    !skipped && !is_leader_lock && meta.deletion_timestamp.is_none()
}

fn addresses(subset: &EndpointSubset) -> impl Iterator<Item = Endpoint> {
    let ready = subset.addresses.iter().flatten().map(|address| endpoint(address, true));
    let unready = subset.not_ready_addresses.iter().flatten();
    ready.chain(unready.map(|address| endpoint(address, false))).take(ADDRESSES_MAX)
}

fn endpoint(address: &EndpointAddress, ready: bool) -> Endpoint {
    Endpoint {
        addresses: vec![address.ip.clone()],
        conditions: Some(EndpointConditions { ready: Some(ready), ..Default::default() }),
        hostname: address.hostname.clone().filter(|name| !name.is_empty()),
        node_name: address.node_name.clone(),
        target_ref: address.target_ref.clone(),
        ..Endpoint::default()
    }
}

fn port(port: &k8s_openapi::api::core::v1::EndpointPort) -> EndpointPort {
    EndpointPort {
        name: Some(port.name.clone().unwrap_or_default()),
        protocol: Some(port.protocol.clone().unwrap_or_else(|| "TCP".into())),
        port: Some(port.port),
        app_protocol: port.app_protocol.clone(),
    }
}

/// Returns the metadata that all mirrored slices of an Endpoints object share.
fn slice_template(endpoints: &Endpoints) -> EndpointSlice {
    let name = endpoints.metadata.name.clone().unwrap_or_default();
    let mut labels = endpoints.metadata.labels.clone().unwrap_or_default();
    labels.insert(SERVICE_NAME_LABEL.into(), name.clone());
    labels.insert(MANAGED_BY.into(), MANAGER.into());

    let mut annotations = endpoints.metadata.annotations.clone().unwrap_or_default();
    annotations.remove(TRIGGER_TIME_ANNOTATION);
    annotations.remove("kubectl.kubernetes.io/last-applied-configuration");

    let mut template = EndpointSlice::default();
    template.metadata.generate_name = Some(format!("{name}-"));
    template.metadata.namespace.clone_from(&endpoints.metadata.namespace);
    template.metadata.labels = Some(labels);
    template.metadata.annotations = Some(annotations).filter(|a| !a.is_empty());
    template.metadata.owner_references = Some(vec![controller_ref(endpoints)]);

    template
}
