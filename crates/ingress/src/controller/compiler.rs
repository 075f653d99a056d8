//! Turns what the informers have into a routing table, and the writes that the API lacks.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::net::IpAddr;
use std::sync::Arc;

use client::{Cache, Key};
use collect_btree::CollectBTree as _;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Secret, Service};
use k8s_openapi::api::networking::v1::{Ingress, IngressClass, IngressLoadBalancerIngress};
use serde_json::json;

use super::hostname_claims::{self, EarlierState, StoredClaims};
use super::shared_state::{self, SharedState};
use super::{address_reservation, claim_records, logins};
use crate::acme::{self, AcmeStatus};
use crate::config::{Config, Role, RoutingSettings};
use crate::gateway;
use crate::gateway::resources::CustomResourceDefinition;
use crate::ingresses::class::{CLASS, RequestedController, class_name};
use crate::ingresses::groups::CompiledGroups;
use crate::inputs::addresses::{HostAddresses, HostReports};
use crate::inputs::dependencies::Dependencies;
use crate::inputs::memo::Memos;
use crate::inputs::secrets::DataRef;
use crate::inputs::topology::Topology;
use crate::inputs::{Inputs, Sources};
use crate::routing::builder::{Problems, TableBuilder};
use crate::routing::host_claims::HostClaim;
use crate::routing::ownership::{Holders, Records};
use crate::routing::{Origin, RoutingTable, SocketId};
use crate::writes::{Change, Write};

/// If cert-manager is installed, the annotations that ask for a certificate are meant for it.
const CERT_MANAGER_CRD: &str = "certificates.cert-manager.io";

const CONTESTED_WRITE_INTERVAL_SECONDS: i64 = 50;

/// The caches that a compilation reads. See `informers` for their kinds.
#[derive(Clone)]
pub(crate) struct ClusterView {
    pub(crate) base: Cache,
    pub(crate) core: Option<Cache>,
    pub(crate) gateway_api: Cache,
    pub(crate) dependencies: Arc<Dependencies>,
    /// The hosts whose Ingress controller does not work, according to their agents.
    pub(crate) failing_hosts: BTreeSet<String>,
    /// The host names and Gateways' sockets that can be served, if the view lacks some namespaces.
    pub(crate) only_hosts: Option<BTreeSet<String>>,
}

#[derive(Default)]
pub(crate) struct Compilation {
    pub(crate) table: RoutingTable,
    /// Has the problems, the certificates and the users of each socket.
    pub(crate) builder: TableBuilder,
    pub(crate) writes: Vec<Write>,
    pub(crate) acme_requests: acme::Requests,
    /// What a worker has found no copy of.
    pub(crate) missing_copies: BTreeSet<DataRef>,
    pub(crate) topology: Topology,
    /// The pool addresses that are reserved for the Ingresses.
    pub(crate) pool_addresses: BTreeSet<IpAddr>,
}

/// What lasts from one compilation to the next.
pub(crate) struct Compiler {
    role: Role,
    node_name: String,
    cluster_domain: String,
    settings: RoutingSettings,
    has_acme: bool,
    memos: Memos,
    ingresses: CompiledGroups,
    /// Those with which `ingresses` were compiled.
    last_settings: RoutingSettings,
    /// What each namespace held in the last compilation.
    held: Records,
    /// Likewise, the host names.
    held_hosts: BTreeMap<String, HostClaim>,
    /// The sockets that this host has failed to bind.
    pub(crate) unbound: BTreeSet<SocketId>,
    /// The nodes that this host does not reach.
    pub(crate) unreachable: BTreeSet<String>,
    /// The hosts whose API server does not work, according to their agents.
    pub(crate) failing_api_servers: BTreeSet<String>,
    /// The UIDs of the Ingresses whose status is ours. Another controller may report the same
    /// addresses.
    published: HashSet<String>,
    /// The last shared state that the API was seen to have from this host.
    written_state: Option<SharedState>,
    /// In Unix seconds.
    next_contested_write: i64,
    /// Whether the time may end the reservation of a host name.
    pub(super) trusts_clock: bool,
}

/// Returns the Ingresses that this controller serves, oldest first.
pub(super) fn owned_ingresses(base: &Cache, nginx_class: bool) -> Vec<Arc<Ingress>> {
    let classes = base.list::<IngressClass>();
    let mut owned = base.list::<Ingress>();
    owned.retain(|ingress| RequestedController::of(ingress, &classes).is_served(nginx_class));

    owned.sort_by_key(|ingress| ingress.metadata.creation_timestamp.as_ref().map(|time| time.0));
    owned
}

fn status_addresses(ingress: &Ingress) -> &[IngressLoadBalancerIngress] {
    let status = ingress.status.as_ref().and_then(|status| status.load_balancer.as_ref());
    status.and_then(|status| status.ingress.as_deref()).unwrap_or_default()
}

/// Iterates over the external and load balancer IPs of a Service.
fn outside_addresses(service: &Service) -> impl Iterator<Item = IpAddr> {
    let external = service.spec.iter().flat_map(|spec| spec.external_ips.iter().flatten());
    let status = service.status.as_ref().and_then(|status| status.load_balancer.as_ref());
    let assigned = status.into_iter().flat_map(|status| status.ingress.iter().flatten());
    external.chain(assigned.flat_map(|entry| &entry.ip)).filter_map(|address| address.parse().ok())
}

impl Compiler {
    pub(crate) fn new(config: &Config) -> Self {
        Self {
            role: config.role,
            node_name: config.node_name.clone(),
            cluster_domain: config.cluster_domain.clone(),
            settings: config.routing_settings(),
            has_acme: config.acme.email.is_some(),
            memos: Memos::default(),
            ingresses: CompiledGroups::default(),
            last_settings: config.routing_settings(),
            held: Records::new(),
            held_hosts: BTreeMap::new(),
            unbound: BTreeSet::new(),
            unreachable: BTreeSet::new(),
            failing_api_servers: BTreeSet::new(),
            published: HashSet::new(),
            written_state: None,
            next_contested_write: 0,
            trusts_clock: false,
        }
    }

    pub(crate) fn compile(
        &mut self,
        view: &ClusterView,
        acme: &AcmeStatus,
        now: Timestamp,
    ) -> Compilation {
        let mut output = Compilation::default();
        if self.role == Role::ControlPlane {
            output.writes = gateway::class_writes(&view.gateway_api, now);
            report_unknown_classes(
                &view.base,
                self.settings.nginx_class,
                &mut output.builder.problems,
            );
        }

        let Some(core) = &view.core else { return output };
        let recorded = shared_state::read::<SharedState>(core);
        let settings = match (self.role, &recorded) {
            (Role::ControlPlane, _) => self.settings.clone(),
            (Role::Worker, Some(recorded)) => recorded.settings.clone(),
            (Role::Worker, None) => return output,
        };

        if std::mem::replace(&mut self.last_settings, settings.clone()) != settings {
            self.ingresses = CompiledGroups::default();
        }

        let state = recorded.clone().unwrap_or_default();
        let records = claim_records::read(core);
        let owned = owned_ingresses(&view.base, settings.nginx_class);
        let stored = StoredClaims::read(core, now, self.trusts_clock);

        let mut unstored = std::mem::take(&mut self.held_hosts);
        let mut restricts_all = settings.reserve_hosts;
        let mut has_earlier_claims = false;
        if !state.has_claims {
            let earlier = shared_state::read::<EarlierState>(core).unwrap_or_default();
            let claims = earlier.claims(&records, &owned, &stored.confined());
            has_earlier_claims = !claims.is_empty();
            restricts_all |= earlier.settings.reserve_hosts;
            unstored.extend(claims);
        }
        output.builder.claims = stored.effect(unstored, restricts_all);
        output.builder.holders = Holders::new(records, std::mem::take(&mut self.held));

        let sources = Sources {
            core,
            gateway_api: &view.gateway_api,
            role: self.role,
            node_name: &self.node_name,
            cluster_domain: &self.cluster_domain,
            unbound: &self.unbound,
            unreachable: &self.unreachable,
            failing_hosts: &view.failing_hosts,
            memos: &self.memos,
            dependencies: &view.dependencies,
        };
        let inputs = Inputs::new(sources, &settings);
        let reports = HostReports {
            failing_controller: &view.failing_hosts,
            failing_api_server: &self.failing_api_servers,
        };
        output.pool_addresses = ingress_verdict::reservation::pool_addresses(core);
        let addresses =
            HostAddresses::new(&settings, &output.pool_addresses, &inputs.nodes, reports);

        self.ingresses.compile(&owned, &inputs, &mut output.builder);
        let services = core.list::<Service>();
        if view.gateway_api.has_kind("Namespace") {
            let environment = gateway::Environment {
                cache: &view.gateway_api,
                inputs: &inputs,
                services: &services,
                host_addresses: &addresses,
                now,
            };
            output.writes.extend(gateway::compile(&environment, &mut output.builder));
        }

        let has_workers = inputs.nodes.has_selected_workers();
        output.table.cluster_networks = inputs.nodes.cluster_networks();
        output.table.service_addresses = services
            .iter()
            .flat_map(|service| outside_addresses(service))
            .chain(addresses.all.iter().copied())
            .collect_set();
        let api_service = core.get::<Service>("default", "kubernetes");
        output.table.cluster_id =
            api_service.and_then(|service| service.metadata.uid.clone()).unwrap_or_default();
        output.topology = inputs.topology.take();
        let data = inputs.finish();

        if view.base.get::<CustomResourceDefinition>("", CERT_MANAGER_CRD).is_some() {
            output.builder.certificates.values_mut().for_each(|usage| usage.acme_hosts.clear());
        }
        output.table.settings = settings.clone();
        output.table.acme_thumbprint.clone_from(&state.acme_thumbprint);
        let owners = output.builder.finish(&mut output.table);
        if let Some(hosts) = &view.only_hosts {
            // A claim that was won in the absence of its holder must not be remembered.
            output.table.restrict_to(hosts);
        } else {
            self.held = std::mem::take(&mut output.builder.holders).into_records();
            self.held_hosts = hostname_claims::remembered(&owners);
        }

        if self.role == Role::Worker {
            output.missing_copies = data
                .into_iter()
                .filter(|(_, copy)| copy.is_none())
                .map(|entry| entry.0)
                .collect_set();
            return output;
        }

        self.request_certificates(core, acme, &mut output);
        logins::report_unanswered(&owned, &output.table, &mut output.builder.problems);

        // The records of an earlier release stay until all of their claims exist.
        let claim_writes = stored.writes(&owners, &output.builder.sharers);
        let is_migrating = has_earlier_claims
            && claim_writes.iter().any(|write| matches!(write.change, Change::Create(_)));
        if !is_migrating {
            output.writes.extend(claim_records::writes(core, &self.held));
        }
        output.writes.extend(shared_state::copy_writes(core, data.iter().filter(|_| has_workers)));
        output.writes.extend(self.status_writes(&view.base, &addresses.published()));
        output.writes.extend(address_reservation::write(core, &self.settings, owned.len()));
        if recorded.as_ref().is_some_and(|state| state.settings != self.settings) {
            self.hold_back(&mut output.writes, now);
        }
        output.writes.extend(claim_writes);

        if !is_migrating {
            let acme_thumbprint = acme.thumbprint.clone().or(state.acme_thumbprint);
            let desired = SharedState { settings, acme_thumbprint, has_claims: true };
            output.writes.extend(self.state_write(desired, recorded));
        }
        output
    }

    /// Lists the Secrets that ACME is to fill, and reports why it has not.
    fn request_certificates(&self, core: &Cache, acme: &AcmeStatus, output: &mut Compilation) {
        const ACME_OFF: &str = "Automatic certificates are off. Pass --acme-email to 'ironclad install' or \
             'ironclad restart'.";
        let TableBuilder { certificates, problems, .. } = &mut output.builder;
        let is_off = !self.has_acme && output.table.acme_thumbprint.is_none();

        for (secret, usage) in certificates.iter().filter(|(_, usage)| !usage.acme_hosts.is_empty())
        {
            let failure = acme.failures.get(secret).map(String::as_str);
            if let Some(cause) =
                failure.or((is_off && usage.certificate.is_none()).then_some(ACME_OFF))
            {
                let message =
                    format!("Cannot get a certificate for Secret {:?}: {cause}", secret.name);
                usage
                    .origins
                    .iter()
                    .for_each(|origin| problems.add(origin, "CertificateNotIssued", &message));
            }

            let request = acme::Request {
                hosts: usage.acme_hosts.clone(),
                secret_version: core
                    .get_by_key::<Secret>(secret)
                    .and_then(|secret| secret.metadata.resource_version.clone()),
            };
            output.acme_requests.by_secret.insert(secret.clone(), (request, usage.origins.clone()));
        }
        output.acme_requests.served_thumbprint.clone_from(&output.table.acme_thumbprint);
    }

    /// Another host has started with other settings, and would undo these writes. They are still made
    /// now and then, in case that host is down.
    fn hold_back(&mut self, writes: &mut Vec<Write>, now: Timestamp) {
        let is_due = now.as_second() >= self.next_contested_write;
        writes.retain(|write| is_due && !matches!(write.change, Change::Delete { .. }));
        if !writes.is_empty() {
            tracing::warn!(
                "the control-plane hosts have different ingress settings, so writes are delayed"
            );
            self.next_contested_write = now.as_second() + CONTESTED_WRITE_INTERVAL_SECONDS;
        }
    }

    /// Hosts whose settings differ must not overwrite each other forever, so each value is written
    /// only once.
    fn state_write(
        &mut self,
        desired: SharedState,
        recorded: Option<SharedState>,
    ) -> Option<Write> {
        if recorded.as_ref() == Some(&desired) {
            self.written_state = Some(desired);
            return None;
        }

        let is_needed = recorded.is_none() || self.written_state.as_ref() != Some(&desired);
        is_needed.then(|| desired.write())
    }

    /// Sets `status.loadBalancer` of our Ingresses, and clears it on those that have changed class.
    fn status_writes(&mut self, base: &Cache, addresses: &[IpAddr]) -> Vec<Write> {
        let classes = base.list::<IngressClass>();
        let previous = std::mem::take(&mut self.published);
        let mut writes = Vec::new();

        for ingress in base.list::<Ingress>() {
            let current =
                status_addresses(&ingress).iter().map(|entry| entry.ip.as_ref()?.parse().ok());
            let is_current = current.collect::<Option<Vec<IpAddr>>>().as_deref() == Some(addresses);
            let uid = ingress.metadata.uid.clone().unwrap_or_default();
            let is_served =
                RequestedController::of(&ingress, &classes).is_served(self.settings.nginx_class);
            if !(is_served || is_current && !addresses.is_empty() && previous.contains(&uid)) {
                continue;
            }

            self.published.insert(uid);
            if !(is_served && is_current) {
                let entries = Vec::from_iter(
                    addresses.iter().filter(|_| is_served).map(|ip| json!({"ip": ip})),
                );
                writes
                    .push(Write::status(&*ingress, json!({"loadBalancer": {"ingress": entries}})));
            }
        }
        writes
    }
}

/// Reports the Ingresses whose class does not exist, unless another controller gave them an address.
fn report_unknown_classes(base: &Cache, nginx_class: bool, problems: &mut Problems) {
    let classes = base.list::<IngressClass>();
    for ingress in base.list::<Ingress>() {
        let Some(class) = class_name(&ingress) else { continue };
        if status_addresses(&ingress).is_empty()
            && base.get_by_key::<IngressClass>(&Key::new("", class)).is_none()
            && !RequestedController::of(&ingress, &classes).is_served(nginx_class)
        {
            let remedy = match class.as_str() {
                "nginx" => "set ingress.nginx_class=true".to_owned(),
                _ => format!("set the class to {CLASS:?}"),
            };
            let message = format!(
                "IngressClass {class:?} does not exist. Install its controller, or {remedy} to use the built-in one."
            );
            problems.add(&Origin::of(&*ingress), "IngressClassNotFound", message);
        }
    }
}
