//! Looks up what routes refer to: Services and their endpoints, Secrets and CA bundles. Each lookup
//! is recorded, so that only a change to such an object causes the next compilation.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::Hash;
use std::net::SocketAddr;
use std::sync::Arc;

use client::{Cache, Key};
use collect_btree::CollectBTree as _;
use daemon::net::tls::ClientIdentity;
use foldhash::HashMap;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::{ConfigMap, Secret, Service, ServicePort, ServiceSpec};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use sha2::{Digest as _, Sha256};
use well_known::ingress_nodes;

pub(crate) mod addresses;
pub(crate) mod dependencies;
pub(crate) mod lookups;
pub(crate) mod memo;
pub(crate) mod nodes;
pub(crate) mod secrets;
pub(crate) mod topology;

use crate::config::{DEFAULT_CLUSTER_DOMAIN, Role, RoutingSettings};
use crate::routing::SocketId;
use crate::routing::backend::{Backend, Endpoint};
use crate::routing::chain_limits::{ChainLimits, revocation_lists_as_pem};
use crate::routing::htpasswd::Htpasswd;
use crate::routing::pattern::{Dialect, Pattern};
use crate::routing::tls::{
    BackendTls, BackendTlsSettings, Certificate, ClientAuth, ClientAuthSettings, parse_roots,
};
use dependencies::Dependencies;
use lookups::Lookup;
use memo::{Memo, Memos};
use nodes::Nodes;
use secrets::{CA_KEY, CERTIFICATE_KEY, CRL_KEY, DataRef, HTPASSWD_KEY, PRIVATE_KEY_KEY};
use topology::Topology;

/// The value of the `managed-by` labels of the objects that the controller creates.
pub(crate) const MANAGER: &str = "ironclad-ingress";
pub(crate) const SLICE_MANAGER_LABEL: &str = "endpointslice.kubernetes.io/managed-by";

/// The index of EndpointSlices by `namespace/name` of their Service.
pub(crate) const SERVICE_INDEX: &str = "service";

/// Endpoints of all distinct backends of one namespace. Backends beyond that get none.
const NAMESPACE_ENDPOINTS_MAX: usize = 250_000;

/// Maximum number of regular expressions in one namespace.
const NAMESPACE_REGEXES_MAX: usize = 2000;

/// The bytes of one namespace's Secrets and ConfigMaps that a compilation reads, counting each use.
const NAMESPACE_DATA_BYTES_MAX: usize = 128 << 20;

/// Maximum size of a client certificate with its key. Each backend gets a copy.
const IDENTITY_BYTES_MAX: usize = 32 << 10;

/// The endpoints of each Service port, by the port's name.
type EndpointsByPort = HashMap<(Key, String), Arc<[Endpoint]>>;

/// The view of the cluster for one compilation.
pub(crate) struct Inputs<'a> {
    pub(crate) settings: &'a RoutingSettings,
    pub(crate) nodes: Nodes,
    /// Has the backends that were looked up.
    pub(crate) topology: RefCell<Topology>,
    sources: Sources<'a>,
    endpoints: RefCell<EndpointsByPort>,
    usage: RefCell<HashMap<String, NamespaceUsage>>,
    data: RefCell<BTreeMap<DataRef, Option<Arc<Secret>>>>,
    lookups: RefCell<Vec<Lookup>>,
}

/// What [`Inputs`] reads from.
#[derive(Clone, Copy)]
pub(crate) struct Sources<'a> {
    /// Has Services, EndpointSlices, Nodes and Secrets. A worker's Secrets are the copies.
    pub(crate) core: &'a Cache,
    /// Has ConfigMaps, once there is a Gateway.
    pub(crate) gateway_api: &'a Cache,
    pub(crate) role: Role,
    pub(crate) node_name: &'a str,
    pub(crate) cluster_domain: &'a str,
    /// The sockets that this host has failed to bind.
    pub(crate) unbound: &'a BTreeSet<SocketId>,
    /// The hosts whose Ingress controller does not work.
    pub(crate) failing_hosts: &'a BTreeSet<String>,
    /// The nodes that this host does not reach.
    pub(crate) unreachable: &'a BTreeSet<String>,
    pub(crate) memos: &'a Memos,
    pub(crate) dependencies: &'a Dependencies,
}

#[derive(Clone, Copy, Default)]
struct NamespaceUsage {
    endpoints: usize,
    regexes: usize,
    data_bytes: usize,
}

/// Selects a port of a Service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum PortRef<'a> {
    Name(&'a str),
    Tcp(i32),
    Udp(i32),
}

/// A port of a Service, without settings for TLS.
pub(crate) struct ServiceBackend {
    pub(crate) backend: Backend,
    /// An ExternalName Service need not declare it.
    pub(crate) port: ServicePort,
}

/// Why a Service cannot be a backend.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BackendError {
    #[error("Service {0:?} does not exist.")]
    ServiceNotFound(String),
    #[error("Service {0:?} has no {1} port {2}.")]
    PortNotFound(String, &'static str, String),
    #[error(
        "Service {0:?} is of type ExternalName, which needs the setting ingress.external_names."
    )]
    ExternalName(String),
}

/// Why a Secret or a ConfigMap cannot be used.
#[derive(Debug, Clone, thiserror::Error)]
pub(crate) enum DataError {
    #[error("{} {:?} does not exist", .0.kind, .0.key.name)]
    NotFound(DataRef),
    #[error("{} {:?} is invalid: {}", .0.kind, .0.key.name, .1)]
    Invalid(DataRef, String),
}

/// Why a regular expression cannot be used.
#[derive(Debug, Clone, thiserror::Error)]
pub(crate) enum RegexError {
    #[error(
        "{0:?} is not a regular expression in RE2 syntax, or is too large. Look-around, spaces in braces and -- in a class are not supported. In an Ingress, nor are Unicode syntax, the flag x, possessive quantifiers, two backslashes in a row and a quantifier after %XX"
    )]
    Invalid(String),
    #[error("the namespace has more than {NAMESPACE_REGEXES_MAX} regular expressions")]
    TooMany,
}

impl<'a> Inputs<'a> {
    pub(crate) fn new(sources: Sources<'a>, settings: &'a RoutingSettings) -> Self {
        let nodes = Nodes::read(sources.core, sources.node_name);
        Self {
            settings,
            topology: Topology::new(&nodes).into(),
            nodes,
            sources,
            endpoints: RefCell::default(),
            usage: RefCell::default(),
            data: RefCell::default(),
            lookups: RefCell::default(),
        }
    }

    /// Ends the compilation. Returns the Secrets and ConfigMaps that were looked up, with `None` for missing ones.
    pub(crate) fn finish(self) -> BTreeMap<DataRef, Option<Arc<Secret>>> {
        self.sources.memos.finish_compilation();
        self.sources.dependencies.finish_compilation();
        self.data.into_inner()
    }

    fn memoized<K: Eq + Hash, V: Clone>(
        &self,
        memo: &Memo<K, V>,
        key: K,
        create: impl FnOnce(&K) -> V,
    ) -> V {
        let (value, pin) = memo.get_or_create(key, create);
        self.note(Lookup::Memo(pin));
        value
    }

    pub(crate) fn service(&self, key: &Key) -> Option<Arc<Service>> {
        let found = self.read_service(key);
        self.note(Lookup::Service(key.clone(), found.clone()));
        found
    }

    fn read_service(&self, key: &Key) -> Option<Arc<Service>> {
        self.sources.dependencies.record("Service", key);
        self.sources.core.get_by_key(key)
    }

    /// Returns whether a host's controller fails, and that of another host could serve instead.
    pub(crate) fn is_failing_host(&self, name: &str) -> bool {
        let failing = self.sources.failing_hosts;
        let mut nodes = self.nodes.by_name.iter();
        failing.contains(name)
            && nodes
                .any(|(other, node)| node.is_ingress && node.is_ready && !failing.contains(other))
    }

    pub(crate) fn is_unbound(&self, socket: SocketId) -> bool {
        self.sources.unbound.contains(&socket)
    }

    /// Returns the Service that a DNS name stands for, whether or not it exists.
    pub(crate) fn service_key(&self, host: &str) -> Option<Key> {
        service_key(host, self.sources.cluster_domain)
    }

    /// Returns the EndpointSlices of a Service that has been looked up.
    pub(crate) fn slices(&self, service: &Key) -> Vec<Arc<EndpointSlice>> {
        self.sources.core.by_index(SERVICE_INDEX, &service.to_string())
    }

    pub(crate) fn backend(
        &self,
        key: &Key,
        wanted: PortRef<'_>,
    ) -> Result<ServiceBackend, BackendError> {
        let name = || key.name.clone();
        let service = self.service(key);
        let spec = service.as_ref().and_then(|service| service.spec.as_ref());
        let spec = spec.ok_or_else(|| BackendError::ServiceNotFound(name()))?;

        let (protocol, number, text) = match wanted {
            PortRef::Name(name) => ("TCP", None, name.to_owned()),
            PortRef::Tcp(number) => ("TCP", Some(number), number.to_string()),
            PortRef::Udp(number) => ("UDP", Some(number), number.to_string()),
        };
        let port = spec.ports.iter().flatten().find(|port| {
            port.protocol.as_deref().unwrap_or("TCP") == protocol
                && number.map_or(port.name.as_ref() == Some(&text), |number| port.port == number)
        });

        let is_external = spec.type_.as_deref() == Some("ExternalName");
        if is_external && !self.settings.external_names {
            return Err(BackendError::ExternalName(name()));
        }
        let undeclared = number
            .filter(|_| is_external)
            .map(|port| ServicePort { port, ..ServicePort::default() });
        let port = port
            .cloned()
            .or(undeclared)
            .ok_or_else(|| BackendError::PortNotFound(name(), protocol, text))?;

        let uid = service.as_ref().and_then(|service| service.metadata.uid.as_deref());
        let backend = Backend {
            service: Some(name().into()),
            endpoints: self.endpoints(key, uid.unwrap_or_default(), &port),
            external: self
                .external_host(spec)
                .filter(|_| is_external)
                .zip(port.port.try_into().ok()),
            is_http2: matches!(
                port.app_protocol.as_deref(),
                Some("kubernetes.io/h2c" | "grpc" | "h2c")
            ),
            tls: None,
        };
        Ok(ServiceBackend { backend, port })
    }

    /// Returns the target of an ExternalName Service. A cluster Service name is replaced by its
    /// cluster IP, which the host's resolver cannot look up.
    fn external_host(&self, service: &ServiceSpec) -> Option<String> {
        let host = service.external_name.as_ref()?;
        let target = service_key(host, self.sources.cluster_domain);
        let cluster_ip =
            target.and_then(|key| self.service(&key)?.spec.as_ref()?.cluster_ip.clone());
        Some(cluster_ip.filter(|ip| ip != "None").unwrap_or_else(|| host.clone()))
    }

    fn endpoints(&self, service: &Key, uid: &str, port: &ServicePort) -> Arc<[Endpoint]> {
        let port_name = port.name.clone().unwrap_or_default();
        let found = self.read_endpoints(service, uid, &port_name);
        self.note(Lookup::Endpoints {
            service: service.clone(),
            uid: uid.to_owned(),
            port_name,
            found: found.clone(),
        });
        found
    }

    /// Returns the ready endpoints or, as kube-proxy does if there are none, the terminating ones
    /// that still serve. Those on unreachable nodes are the last resort.
    fn read_endpoints(&self, service: &Key, uid: &str, port_name: &str) -> Arc<[Endpoint]> {
        let mut known = self.endpoints.borrow_mut();
        let entry = known.entry((service.clone(), port_name.to_owned()));

        let resolve = || {
            let mut usage = self.usage.borrow_mut();
            let usage = usage.entry(service.namespace.clone()).or_default();
            if usage.endpoints >= NAMESPACE_ENDPOINTS_MAX {
                return Arc::default();
            }

            let mut ready = Vec::new();
            let mut serving = Vec::new();
            let mut unreachable = Vec::new();

            // The endpoints of a Gateway's Service are this proxy, so a route to it would loop.
            for slice in self.slices(service).iter().filter(|slice| !is_own_slice(slice)) {
                let mut ports = slice.ports.iter().flatten();
                let port = ports.find(|port| port.name.as_deref().unwrap_or_default() == port_name);
                let Some(number) = port.and_then(|port| u16::try_from(port.port?).ok()) else {
                    continue;
                };

                for endpoint in slice.endpoints.iter().flatten() {
                    let Some(ip) =
                        endpoint.addresses.first().and_then(|address| address.parse().ok())
                    else {
                        continue;
                    };
                    let address = SocketAddr::new(ip, number);
                    let source = self.nodes.source_address(endpoint.node_name.as_deref(), ip);
                    let resolved = Endpoint { address, source, id: endpoint_id(uid, address) };

                    let conditions = endpoint.conditions.clone().unwrap_or_default();
                    if conditions.ready != Some(false) {
                        let node = endpoint.node_name.as_deref();
                        if let Some(node) = node {
                            self.topology.borrow_mut().add(service, node, resolved);
                        }

                        if node.is_some_and(|node| self.sources.unreachable.contains(node)) {
                            unreachable.push(resolved);
                        } else {
                            ready.push(resolved);
                        }
                    } else if conditions.serving == Some(true) {
                        serving.push(resolved);
                    }
                }
            }

            let mut tiers = [ready, serving, unreachable].into_iter();
            let mut endpoints = tiers.find(|tier| !tier.is_empty()).unwrap_or_default();
            endpoints.sort_unstable();
            endpoints.dedup();
            usage.endpoints += endpoints.len();
            endpoints.into()
        };
        entry.or_insert_with(resolve).clone()
    }

    /// Returns a Secret, or a ConfigMap in the form of a Secret.
    fn data(&self, reference: &DataRef) -> Result<Arc<Secret>, DataError> {
        let found = self.read_data(reference);
        self.note(Lookup::Data(reference.clone(), found.clone()));
        found.ok_or_else(|| DataError::NotFound(reference.clone()))
    }

    fn read_data(&self, reference: &DataRef) -> Option<Arc<Secret>> {
        let Sources { core, gateway_api, role, dependencies, .. } = self.sources;
        let read = || match (role, reference.kind) {
            (Role::Worker, _) => {
                let copy = Key::new(ingress_nodes::NAMESPACE, reference.copy_name());
                dependencies.record("Secret", &copy);
                core.get_by_key::<Secret>(&copy)
            }
            (Role::ControlPlane, "ConfigMap") => {
                dependencies.record("ConfigMap", &reference.key);
                let config_map = gateway_api.get_by_key::<ConfigMap>(&reference.key)?;
                let data = config_map.data.clone().into_iter().flatten();
                let data = data.map(|(key, text)| (key, ByteString(text.into_bytes())));
                let data =
                    data.chain(config_map.binary_data.clone().into_iter().flatten()).collect_map();
                Some(Arc::new(Secret { data: Some(data), ..Secret::default() }))
            }
            (Role::ControlPlane, _) => {
                dependencies.record("Secret", &reference.key);
                core.get_by_key(&reference.key)
            }
        };

        self.data.borrow_mut().entry(reference.clone()).or_insert_with(read).clone()
    }

    /// Returns one key of a Secret or ConfigMap, as text.
    fn text(&self, reference: &DataRef, key: &str) -> Result<String, DataError> {
        Ok(String::from_utf8_lossy(&self.bytes(reference, key)?).into_owned())
    }

    fn bytes(&self, reference: &DataRef, key: &str) -> Result<Vec<u8>, DataError> {
        let secret = self.data(reference)?;
        let bytes = secrets::value(&secret, key).map_err(|error| invalid(reference, &error))?;

        let mut usage = self.usage.borrow_mut();
        let usage = usage.entry(reference.key.namespace.clone()).or_default();
        usage.data_bytes += bytes.len();
        if usage.data_bytes > NAMESPACE_DATA_BYTES_MAX {
            let reason = "the namespace's routes use too much key material".to_owned();
            return Err(DataError::Invalid(reference.clone(), reason));
        }
        Ok(bytes.to_vec())
    }

    pub(crate) fn certificate(&self, key: &Key) -> Result<Arc<Certificate>, DataError> {
        let reference = DataRef::secret(key.clone());
        let secret = self.data(&reference)?;
        let version = (key.clone(), secret.metadata.resource_version.clone());
        self.memoized(&self.sources.memos.certificates, version, |_| {
            secrets::certificate(&secret).map(Arc::new).map_err(|error| invalid(&reference, &error))
        })
    }

    /// Returns the certificate and key of a TLS Secret, for use as a client.
    pub(crate) fn identity(&self, key: &Key) -> Result<ClientIdentity, DataError> {
        self.certificate(key)?;
        let reference = DataRef::secret(key.clone());
        let cert = self.text(&reference, CERTIFICATE_KEY)?;
        let key = self.text(&reference, PRIVATE_KEY_KEY)?;
        match cert.len() + key.len() <= IDENTITY_BYTES_MAX {
            true => Ok(ClientIdentity { cert, key }),
            false => Err(DataError::Invalid(
                reference,
                "it is too large for a client certificate".to_owned(),
            )),
        }
    }

    /// Returns the `ca.crt` of a Secret or ConfigMap, which has at least one certificate, followed by
    /// the revocation lists of its `ca.crl`.
    pub(crate) fn ca_bundle(&self, reference: &DataRef) -> Result<String, DataError> {
        let mut bundle = self.text(reference, CA_KEY)? + "\n";
        let source = self.data(reference)?;
        if secrets::value(&source, CRL_KEY).is_ok_and(|lists| !lists.is_empty()) {
            let lists = revocation_lists_as_pem(&self.bytes(reference, CRL_KEY)?);
            bundle += &lists.map_err(|error| invalid(reference, &error.context(CRL_KEY)))?;
        }

        let check = |bundle: &String| {
            parse_roots(bundle).map_err(|error| Arc::new(error.context(CA_KEY)))?;
            ChainLimits::new(bundle, None)
                .map(drop)
                .map_err(|error| Arc::new(error.context(CRL_KEY)))
        };
        let checked = self.memoized(&self.sources.memos.ca_bundles, bundle.clone(), check);
        checked.map_err(|error| invalid(reference, &error))?;
        Ok(bundle)
    }

    pub(crate) fn htpasswd(&self, key: &Key) -> Result<Arc<Htpasswd>, DataError> {
        let reference = DataRef::secret(key.clone());
        let text = self.text(&reference, HTPASSWD_KEY)?;
        let parsed = self.memoized(&self.sources.memos.htpasswd, text, |text| {
            Htpasswd::parse(text).map(Arc::new)
        });
        parsed.map_err(|error| DataError::Invalid(reference, error.to_string()))
    }

    /// Returns `None` if the settings are invalid. Equal settings give the same value.
    pub(crate) fn client_auth(&self, settings: ClientAuthSettings) -> Option<Arc<ClientAuth>> {
        let create =
            |settings: &ClientAuthSettings| ClientAuth::new(settings.clone()).ok().map(Arc::new);
        self.memoized(&self.sources.memos.client_auth, settings, create)
    }

    /// Like [`Self::client_auth`].
    pub(crate) fn backend_tls(&self, settings: BackendTlsSettings) -> Option<Arc<BackendTls>> {
        self.memoized(&self.sources.memos.backend_tls, settings, |settings| {
            BackendTls::new(settings).ok().map(Arc::new)
        })
    }

    /// Compiles `pattern`. An error quotes `written`, from which it was derived.
    pub(crate) fn regex(
        &self,
        namespace: &str,
        pattern: String,
        written: &str,
        dialect: Dialect,
    ) -> Result<Arc<Pattern>, RegexError> {
        let mut usage = self.usage.borrow_mut();
        let usage = usage.entry(namespace.to_owned()).or_default();
        usage.regexes += 1;
        if usage.regexes > NAMESPACE_REGEXES_MAX {
            return Err(RegexError::TooMany);
        }

        let regexes = &self.sources.memos.regexes;
        let compiled = self.memoized(regexes, (pattern, dialect), |(source, dialect)| {
            Pattern::new(source, *dialect).map(Arc::new)
        });
        compiled.ok_or_else(|| RegexError::Invalid(written.to_owned()))
    }
}

/// Parses `NAME.NAMESPACE.svc`, with or without the cluster's domain. Any other name, including
/// `NAME.NAMESPACE`, may be an outside server's, and a tenant could create that Service.
pub(crate) fn service_key(host: &str, cluster_domain: &str) -> Option<Key> {
    let mut labels = host.trim_end_matches('.').splitn(4, '.');
    let name = labels.next()?;
    let namespace = labels.next()?;

    let is_service = labels.next() == Some("svc")
        && labels
            .next()
            .is_none_or(|domain| [cluster_domain, DEFAULT_CLUSTER_DOMAIN].contains(&domain));
    is_service.then(|| Key::new(namespace, name))
}

fn is_own_slice(slice: &EndpointSlice) -> bool {
    let manager = slice.metadata.labels.as_ref().and_then(|labels| labels.get(SLICE_MANAGER_LABEL));
    manager.is_some_and(|manager| manager == MANAGER)
}

fn invalid(reference: &DataRef, error: &anyhow::Error) -> DataError {
    DataError::Invalid(reference.clone(), format!("{error:#}"))
}

/// The Service's UID keeps a client from finding the address by trying all of them.
fn endpoint_id(service_uid: &str, address: SocketAddr) -> u64 {
    let digest = Sha256::digest(format!("{service_uid}/{address}"));
    digest.iter().take(size_of::<u64>()).fold(0, |id, byte| (id << 8) | u64::from(*byte))
}
