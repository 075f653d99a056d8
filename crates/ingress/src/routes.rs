//! The routing table: maps a host and path to a backend.
//!
//! An exact host beats a wildcard, an exact path beats a prefix, and a longer path beats a shorter
//! one. Specified by <https://kubernetes.io/docs/concepts/services-networking/ingress/>.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use component_helpers::ingress_annotations::UnsupportedAnnotations;
use k8s_openapi::api::core::v1::{Service, ServicePort, ServiceSpec};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::{
    HTTPIngressPath, Ingress, IngressBackend, IngressClass, ServiceBackendPort,
};

use crate::path::{self, PathError};

/// The `spec.controller` value of IngressClasses that this controller serves.
pub const CONTROLLER: &str = "ironclad.io/ingress";
/// The name of the IngressClass that this controller creates.
pub(crate) const CLASS: &str = "ironclad";
const CLASS_ANNOTATION: &str = "kubernetes.io/ingress.class";

/// The supported Ingress annotations.
const TIMEOUT_ANNOTATION: &str = "ironclad.io/timeout-seconds";
const RATE_ANNOTATION: &str = "ironclad.io/requests-per-second";
const REDIRECT_ANNOTATION: &str = "ironclad.io/ssl-redirect";
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(60);

/// Upper bound on the timeout, which prevents deadline overflow.
const TIMEOUT_MAX: Duration = Duration::from_secs(365 * 24 * 3600);

/// Endpoints of all distinct backends of one Ingress. Backends beyond that get none.
const INGRESS_ENDPOINTS_MAX: usize = 100_000;

/// The endpoints of a path and the settings for proxying to them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Backend {
    /// `namespace/name` of the Ingress.
    pub ingress: String,
    /// The ready endpoints.
    pub endpoints: Vec<SocketAddr>,
    /// The host and port of an ExternalName Service, used instead of `endpoints`.
    pub external: Option<(String, u16)>,
    /// Whether the backend speaks cleartext HTTP/2 (h2c), as gRPC servers do.
    pub http2: bool,
    /// Timeout for the response headers.
    pub timeout: Duration,
    /// Requests per second allowed per client IP.
    pub rate: Option<u32>,
    /// Whether HTTP is redirected to HTTPS for hosts that have a certificate.
    pub redirect: bool,
    /// Whether all requests are denied, because the Ingress asks for unsupported access control.
    pub is_denied: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct PathRule {
    exact: bool,
    /// The rule's path as a [`path::match_key`].
    path: String,
    /// If set, the rule matches every path that starts with this text, in any case.
    loose_prefix: Option<String>,
    backend: Arc<Backend>,
}

/// The routing table of all Ingresses.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RoutingTable {
    /// Paths by host, best match first. The empty host matches any, and wildcards are stored as
    /// written.
    hosts: BTreeMap<String, Vec<PathRule>>,
    default: Option<Arc<Backend>>,
}

/// Returns whether this controller serves an Ingress: it has our class or no class.
#[must_use]
pub fn is_owned_ingress(ingress: &Ingress, classes: &[Arc<IngressClass>]) -> bool {
    if annotated_class(ingress).is_some_and(|class| class == CLASS) {
        return true;
    }

    let Some(name) = class_name(ingress) else { return true };

    classes.iter().any(|class| {
        class.metadata.name.as_ref() == Some(name)
            && class.spec.as_ref().and_then(|s| s.controller.as_deref()) == Some(CONTROLLER)
    })
}

fn annotated_class(ingress: &Ingress) -> Option<&String> {
    ingress.metadata.annotations.as_ref()?.get(CLASS_ANNOTATION)
}

/// Returns the class that an Ingress asks for. The deprecated annotation wins over the field.
pub(crate) fn class_name(ingress: &Ingress) -> Option<&String> {
    annotated_class(ingress).or_else(|| ingress.spec.as_ref()?.ingress_class_name.as_ref())
}

/// Returns the TCP port of a Service that a backend refers to.
pub(crate) fn find_service_port<'a>(
    service: &'a ServiceSpec,
    wanted: &ServiceBackendPort,
) -> Option<&'a ServicePort> {
    let is_tcp = |port: &&ServicePort| matches!(port.protocol.as_deref(), None | Some("TCP"));
    service.ports.iter().flatten().filter(is_tcp).find(|port| match &wanted.name {
        Some(name) => port.name.as_ref() == Some(name),
        None => wanted.number == Some(port.port),
    })
}

/// The Services and EndpointSlices that backends are resolved against.
#[derive(Debug)]
pub struct ClusterView<'a> {
    /// All Services.
    pub services: &'a [Arc<Service>],
    /// All EndpointSlices.
    pub slices: &'a [Arc<EndpointSlice>],
    /// Whether ExternalName Services are allowed as backends.
    pub external_names: bool,
}

impl ClusterView<'_> {
    pub(crate) fn service(&self, namespace: &str, name: &str) -> Option<&ServiceSpec> {
        let service = self.services.iter().find(|service| {
            service.metadata.namespace.as_deref() == Some(namespace)
                && service.metadata.name.as_deref() == Some(name)
        });
        service?.spec.as_ref()
    }

    /// Returns the target of an ExternalName Service. A cluster Service name is replaced by its
    /// cluster IP, which the host's resolver cannot look up.
    fn external_host(&self, service: &ServiceSpec) -> Option<String> {
        let is_external = service.type_.as_deref() == Some("ExternalName");
        let host = service.external_name.as_ref().filter(|_| is_external && self.external_names)?;
        let cluster_service = match host.split('.').collect::<Vec<_>>()[..] {
            [name, namespace, "svc", ..] => self.service(namespace, name),
            _ => None,
        };

        let address = cluster_service
            .and_then(|cluster_service| cluster_service.cluster_ip.as_ref())
            .filter(|ip| *ip != "None");
        Some(address.unwrap_or(host).clone())
    }

    /// Resolves an Ingress backend to its endpoints, with the settings from the Ingress's
    /// annotations.
    fn resolve_backend(&self, ingress: &Ingress, backend: &IngressBackend) -> Option<Backend> {
        let namespace = ingress.metadata.namespace.as_deref()?;
        let service_ref = backend.service.as_ref()?;
        let service = self.service(namespace, &service_ref.name);
        let port_ref = service_ref.port.as_ref()?;

        let port = service.and_then(|service| find_service_port(service, port_ref));
        let annotation = |key: &str| ingress.metadata.annotations.as_ref()?.get(key);
        let protocol = port.and_then(|port| port.app_protocol.as_deref()).unwrap_or_default();
        let seconds = annotation(TIMEOUT_ANNOTATION).and_then(|text| text.parse().ok());
        let number =
            port.map(|port| port.port).or(port_ref.number).and_then(|n| u16::try_from(n).ok());

        Some(Backend {
            ingress: format!("{namespace}/{}", ingress.metadata.name.as_deref()?),
            endpoints: port
                .map(|p| self.ready_endpoints(namespace, &service_ref.name, p))
                .unwrap_or_default(),
            external: service.and_then(|service| self.external_host(service)).zip(number),
            http2: matches!(protocol, "kubernetes.io/h2c" | "grpc" | "h2c"),
            timeout: seconds.map_or(DEFAULT_TIMEOUT, Duration::from_secs).min(TIMEOUT_MAX),
            rate: annotation(RATE_ANNOTATION)
                .and_then(|text| text.parse().ok())
                .filter(|rate| *rate > 0),
            redirect: annotation(REDIRECT_ANNOTATION).is_none_or(|text| text != "false"),
            is_denied: false,
        })
    }

    pub(crate) fn ready_endpoints(
        &self,
        namespace: &str,
        service: &str,
        port: &ServicePort,
    ) -> Vec<SocketAddr> {
        let mut endpoints = Vec::new();
        let service_slices = self.slices.iter().filter(|slice| {
            let labels = slice.metadata.labels.as_ref();
            slice.metadata.namespace.as_deref() == Some(namespace)
                && labels.and_then(|l| l.get("kubernetes.io/service-name")).map(String::as_str)
                    == Some(service)
        });

        for slice in service_slices {
            let name = |name: Option<&String>| name.cloned().unwrap_or_default();
            let mut ports = slice.ports.iter().flatten();
            let number = ports.find(|p| name(p.name.as_ref()) == name(port.name.as_ref()));
            let Some(number) = number.and_then(|p| u16::try_from(p.port?).ok()) else { continue };
            let ready = slice.endpoints.iter().flatten().filter(|endpoint| {
                endpoint.conditions.as_ref().and_then(|c| c.ready).unwrap_or(true)
            });
            let addresses = ready.filter_map(|e| e.addresses.first()?.parse().ok());
            endpoints.extend(addresses.map(|ip| SocketAddr::new(ip, number)));
        }

        endpoints.sort_unstable();
        endpoints.dedup();
        endpoints
    }
}

/// The backends of one Ingress. Paths that name the same Service port share one list of endpoints.
struct IngressBackends<'a> {
    ingress: &'a Ingress,
    cluster: &'a ClusterView<'a>,
    resolved: BTreeMap<BackendKey<'a>, Arc<Backend>>,
    endpoint_count: usize,
    /// Replaces every backend of an Ingress that asks for unsupported access control.
    denied: Option<Arc<Backend>>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct BackendKey<'a> {
    service: &'a str,
    port_name: Option<&'a str>,
    port_number: Option<i32>,
}

impl<'a> IngressBackends<'a> {
    fn new(ingress: &'a Ingress, cluster: &'a ClusterView<'a>) -> Self {
        let annotations = UnsupportedAnnotations::find(ingress.metadata.annotations.as_ref());
        let denied = (!annotations.access_control.is_empty()).then(|| {
            let ingress = client::Key::from_meta(&ingress.metadata).to_string();
            Arc::new(Backend { ingress, is_denied: true, ..Backend::default() })
        });

        Self { ingress, cluster, resolved: BTreeMap::new(), endpoint_count: 0, denied }
    }

    fn resolve(&mut self, reference: &'a IngressBackend) -> Option<Arc<Backend>> {
        if self.denied.is_some() {
            return self.denied.clone();
        }

        let service = reference.service.as_ref()?;
        let port = service.port.as_ref()?;
        let key = BackendKey {
            service: &service.name,
            port_name: port.name.as_deref(),
            port_number: port.number,
        };
        if let Some(backend) = self.resolved.get(&key) {
            return Some(backend.clone());
        }

        let slices =
            if self.endpoint_count < INGRESS_ENDPOINTS_MAX { self.cluster.slices } else { &[] };
        let backend = Arc::new(
            ClusterView { slices, ..*self.cluster }.resolve_backend(self.ingress, reference)?,
        );
        self.endpoint_count += backend.endpoints.len();
        if !slices.is_empty() && self.endpoint_count >= INGRESS_ENDPOINTS_MAX {
            tracing::warn!(
                ingress = backend.ingress,
                "too many endpoints; ignoring further backends"
            );
        }

        self.resolved.insert(key, backend.clone());
        Some(backend)
    }
}

impl RoutingTable {
    /// Builds the routing table. Earlier Ingresses win conflicts.
    #[must_use]
    pub fn new(ingresses: &[Arc<Ingress>], cluster: &ClusterView<'_>) -> Self {
        let mut routes = Self::default();
        for ingress in ingresses {
            let Some(spec) = &ingress.spec else { continue };
            let mut backends = IngressBackends::new(ingress, cluster);
            let default = spec.default_backend.as_ref().and_then(|b| backends.resolve(b));

            for rule in spec.rules.iter().flatten() {
                let host = rule.host.clone().unwrap_or_default().to_lowercase();
                let paths = routes.hosts.entry(host).or_default();
                for path in rule.http.iter().flat_map(|http| http.paths.iter()) {
                    let Some(backend) = backends.resolve(&path.backend) else { continue };
                    paths.push(PathRule {
                        exact: path.path_type == "Exact",
                        path: path::match_key(path.path.as_deref().unwrap_or("/")).into_owned(),
                        loose_prefix: backend.is_denied.then(|| loose_prefix(path)).flatten(),
                        backend,
                    });
                }

                // The default backend catches the host's unmatched paths.
                paths.extend(default.clone().map(|backend| PathRule {
                    exact: false,
                    path: String::new(),
                    loose_prefix: None,
                    backend,
                }));
            }

            if routes.default.is_none() {
                routes.default = default;
            }
        }

        for ingress in ingresses {
            if UnsupportedAnnotations::find(ingress.metadata.annotations.as_ref()).is_host_wide {
                routes.deny_hosts(ingress);
            }
        }

        for paths in routes.hosts.values_mut() {
            // The sort is stable, so the earlier Ingress wins a tie.
            paths.sort_by_key(|PathRule { exact, path, .. }| {
                (!exact, std::cmp::Reverse(path.trim_end_matches('/').len()), path.is_empty())
            });
        }

        routes
    }

    /// Denies all requests for the hosts of `ingress`, except for the paths of other namespaces,
    /// which a tenant must not be able to take down.
    fn deny_hosts(&mut self, ingress: &Ingress) {
        let key = client::Key::from_meta(&ingress.metadata);
        let namespace = format!("{}/", key.namespace);
        let denied =
            Arc::new(Backend { ingress: key.to_string(), is_denied: true, ..Backend::default() });

        for rule in ingress.spec.iter().flat_map(|spec| spec.rules.iter().flatten()) {
            let host = rule.host.clone().unwrap_or_default().to_lowercase();
            let paths = self.hosts.entry(host).or_default();
            for path in paths.iter_mut().filter(|path| path.backend.ingress.starts_with(&namespace))
            {
                path.backend = denied.clone();
            }

            let backend = denied.clone();
            paths.push(PathRule { exact: false, path: String::new(), loose_prefix: None, backend });
        }
    }

    /// Returns the backend for a host and a [normalized](path::normalize) path.
    ///
    /// # Errors
    /// Fails if a backend could read the path as one that belongs to another rule.
    pub fn find(&self, host: &str, path: &str) -> Result<Option<&Arc<Backend>>, PathError> {
        let key = path::match_key(path);
        let rule = self.find_rule(host, &key);

        if let Some(lenient) = path::lenient_key(&key)? {
            let lenient_rule = self.find_rule(host, &lenient);
            if lenient_rule.map(std::ptr::from_ref) != rule.map(std::ptr::from_ref) {
                return Err(PathError::Ambiguous);
            }
        }

        Ok(rule.map(|rule| &rule.backend).or(self.default.as_ref()))
    }

    fn find_rule(&self, host: &str, path: &str) -> Option<&PathRule> {
        let lower = host.bytes().any(|b| b.is_ascii_uppercase()).then(|| host.to_lowercase());
        let host = lower.as_deref().unwrap_or(host);
        let find_for_host =
            |host: &str| self.hosts.get(host)?.iter().find(|rule| rule.matches(path));
        let wildcard = || find_for_host(&format!("*.{}", host.split_once('.')?.1));

        find_for_host(host).or_else(wildcard).or_else(|| find_for_host(""))
    }
}

/// Returns the start of every path that another controller could match with `rule`, unless all
/// controllers agree on its meaning. nginx and Traefik match `ImplementationSpecific` paths as text,
/// and accept regular expressions.
fn loose_prefix(rule: &HTTPIngressPath) -> Option<String> {
    let path = rule.path.as_deref().unwrap_or("/");
    let literal = match path.find(['(', '[', '\\', '$', '|', '*', '+', '?', '{']) {
        None if rule.path_type != "ImplementationSpecific" => return None,
        None => path,
        Some(_) if path.split('(').next().is_some_and(|start| start.contains('|')) => "",
        // A quantifier applies to the character before it.
        Some(end) if path[end..].starts_with(['*', '+', '?', '{']) => {
            path[..end].strip_suffix(|_: char| true).unwrap_or_default()
        }
        Some(end) => &path[..end],
    };

    Some(path::match_key(literal).into_owned())
}

impl PathRule {
    /// Prefixes match whole segments: `/a` matches `/a/b` but not `/ab`.
    fn matches(&self, path: &str) -> bool {
        if let Some(prefix) = &self.loose_prefix {
            return path
                .get(..prefix.len())
                .is_some_and(|start| start.eq_ignore_ascii_case(prefix));
        }
        if self.exact {
            return path == self.path;
        }
        let prefix = self.path.trim_end_matches('/');
        path.strip_prefix(prefix).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    /// Builds routes in which each Service's endpoint port is the length of its name. A spec may
    /// hold the `annotations` of its Ingress.
    fn routes(specs: &[Value]) -> RoutingTable {
        let names = ["a", "bb", "ccc"];
        let service = |name: &&str| {
            let spec = json!({"ports": [{"name": "web", "port": 80}]});
            let service = json!({"metadata": {"namespace": "ns", "name": name}, "spec": spec});
            Arc::new(serde_json::from_value(service).unwrap())
        };

        let slice = |name: &&str| {
            let slice = json!({
                "metadata": {"namespace": "ns", "labels": {"kubernetes.io/service-name": name}},
                "addressType": "IPv4", "ports": [{"name": "web", "port": name.len()}],
                "endpoints": [
                    {"addresses": ["10.0.0.1"]},
                    {"addresses": ["10.0.0.2"], "conditions": {"ready": false}},
                ],
            });
            Arc::new(serde_json::from_value(slice).unwrap())
        };

        let ingress = |spec: &Value| {
            let metadata =
                json!({"namespace": "ns", "name": "i", "annotations": spec["annotations"]});
            let ingress = json!({"metadata": metadata, "spec": spec});
            Arc::new(serde_json::from_value(ingress).unwrap())
        };

        let ingresses: Vec<_> = specs.iter().map(ingress).collect();
        let services: Vec<_> = names.iter().map(service).collect();
        let slices: Vec<_> = names.iter().map(slice).collect();

        RoutingTable::new(
            &ingresses,
            &ClusterView { services: &services, slices: &slices, external_names: false },
        )
    }

    fn backend<'a>(routes: &'a RoutingTable, host: &str, path: &str) -> &'a Arc<Backend> {
        routes.find(host, path).unwrap().unwrap()
    }

    fn to(service: &str) -> Value {
        json!({"service": {"name": service, "port": {"name": "web"}}})
    }

    fn rule(host: &str, paths: &[(&str, &str, &str)]) -> Value {
        let path = |(kind, path, service): &(&str, &str, &str)| json!({"pathType": kind, "path": path, "backend": to(service)});
        let paths: Vec<Value> = paths.iter().map(path).collect();
        json!({"host": host, "http": {"paths": paths}})
    }

    #[test]
    fn external_name_is_disabled_by_default() {
        let spec = json!({"type": "ExternalName", "externalName": "db.example"});
        let spec: ServiceSpec = serde_json::from_value(spec).unwrap();
        let cluster = |external_names| ClusterView { services: &[], slices: &[], external_names };
        assert_eq!(cluster(crate::Config::default().external_names).external_host(&spec), None);
        assert_eq!(cluster(true).external_host(&spec).as_deref(), Some("db.example"));
    }

    #[test]
    fn most_specific_host_and_path_wins() {
        let routes = routes(&[json!({"rules": [
            rule("shop.example", &[("Prefix", "/", "a"), ("Prefix", "/cart", "bb"), ("Exact", "/cart", "ccc")]),
            rule("*.example", &[("Prefix", "/", "bb")]),
        ]})]);

        for (host, path, port) in [
            ("shop.example", "/", Some(1)),
            ("Shop.Example", "/cart", Some(3)),
            ("shop.example", "/cart/1", Some(2)),
            ("shop.example", "/carts", Some(1)),
            ("other.example", "/cart", Some(2)),
            ("a.b.example", "/", None),
            ("example", "/", None),
        ] {
            let found = routes.find(host, path).unwrap();
            let found = found.map(|backend| backend.endpoints[0].port());
            assert_eq!(found, port, "{host}{path}");
        }
    }

    #[test]
    fn rules_match_regardless_of_percent_encoding() {
        let paths = [("Prefix", "/", "a"), ("Prefix", "/café", "bb"), ("Exact", "/a%3Ab", "ccc")];
        let routes = routes(&[json!({"rules": [rule("h", &paths)]})]);

        for (path, port) in [("/caf%c3%A9/x", 2), ("/café", 2), ("/a:b", 3), ("/a%3ab", 3)] {
            assert_eq!(backend(&routes, "h", path).endpoints[0].port(), port, "{path}");
        }
    }

    #[test]
    fn paths_that_a_backend_could_read_as_another_rule_are_rejected() {
        let paths = [("Prefix", "/", "a"), ("Prefix", "/admin", "bb")];
        let routes = routes(&[json!({"rules": [rule("h", &paths)]})]);

        for path in [
            "/admin%2fusers",
            "/%2Fadmin",
            "/.%2Fadmin",
            "/admin\\users",
            "/%5Cadmin",
            "/admin;x",
            "/;x/admin",
            "/;x%2Fy/admin",
            "/x/..;/admin",
            "/x%2F..%2Fadmin",
            "/admin/..%5Cx",
        ] {
            assert_eq!(routes.find("h", path), Err(PathError::Ambiguous), "{path}");
        }

        for (path, port) in [("/projects/a%2Fb", 1), ("/cart;jsessionid=1", 1), ("/admin/a%2Fb", 2)]
        {
            assert_eq!(backend(&routes, "h", path).endpoints[0].port(), port, "{path}");
        }
    }

    #[test]
    fn unmatched_requests_use_default_backend() {
        let named = json!({"defaultBackend": to("ccc"), "rules": [rule("a.example", &[("Exact", "/x", "a")])]});
        let routes = routes(&[named]);
        let port = |host: &str, path: &str| backend(&routes, host, path).endpoints[0].port();
        assert_eq!((port("a.example", "/x"), port("a.example", "/y"), port("b", "/x")), (1, 3, 3));
        assert_eq!(backend(&routes, "b", "/").endpoints.len(), 1, "only ready pods serve");
    }

    #[test]
    fn requests_for_a_protected_route_reach_no_other_backend() {
        let open = json!({"defaultBackend": to("a"), "rules": [
            rule("h", &[("Prefix", "/", "a"), ("Prefix", "/admin/public", "a")]),
        ]});
        let protected = json!({"annotations": {"haproxy.org/auth-type": "basic-auth"}, "rules": [
            rule("h", &[
                ("Prefix", "/admin", "bb"),
                ("Exact", "/gone", "missing"),
                ("ImplementationSpecific", "/metrics", "bb"),
                ("Prefix", "/api(/|$)(.*)", "bb"),
                ("ImplementationSpecific", "/users?/.*", "bb"),
            ]),
            rule("own", &[("Prefix", "/", "bb")]),
        ]});
        let routes = routes(&[open, protected]);

        for path in ["/admin", "/admin/x", "/gone", "/metrics.json", "/API/x", "/user/1"] {
            let backend = backend(&routes, "h", path);
            assert!(backend.is_denied && backend.endpoints.is_empty(), "{path}");
        }
        assert!(backend(&routes, "own", "/").is_denied);

        for path in ["/", "/administrator", "/admin/public", "/gone/x"] {
            assert!(!backend(&routes, "h", path).is_denied, "{path}");
        }
    }

    #[test]
    fn host_wide_access_control_denies_the_other_ingresses_of_the_host() {
        for annotations in [
            json!({"nginx.org/mergeable-ingress-type": "master", "nginx.org/basic-auth-secret": "s"}),
            json!({"nginx.ingress.kubernetes.io/auth-tls-secret": "ns/ca"}),
        ] {
            let open = json!({"defaultBackend": to("a"), "rules": [
                rule("h", &[("Prefix", "/app", "a")]),
                rule("other", &[("Prefix", "/", "a")]),
            ]});
            let routes =
                routes(&[open, json!({"annotations": annotations, "rules": [{"host": "h"}]})]);

            assert!(
                backend(&routes, "h", "/app").is_denied && backend(&routes, "h", "/").is_denied
            );
            assert!(!backend(&routes, "other", "/").is_denied);
        }
    }

    #[test]
    fn ingress_class_determines_ownership() {
        let class = |name: &str, controller: &str| {
            let class = json!({"metadata": {"name": name}, "spec": {"controller": controller}});
            Arc::new(serde_json::from_value::<IngressClass>(class).unwrap())
        };

        let classes = [class("mine", CONTROLLER), class("nginx", "k8s.io/ingress-nginx")];
        for (annotations, spec, ours) in [
            (json!({}), json!({}), true),
            (json!({}), json!({"ingressClassName": "mine"}), true),
            (json!({}), json!({"ingressClassName": "nginx"}), false),
            (json!({}), json!({"ingressClassName": "unknown"}), false),
            (json!({CLASS_ANNOTATION: "nginx"}), json!({}), false),
            (json!({CLASS_ANNOTATION: CLASS}), json!({}), true),
        ] {
            let ingress = json!({"metadata": {"annotations": annotations}, "spec": spec});
            let parsed: Ingress = serde_json::from_value(ingress.clone()).unwrap();
            assert_eq!(is_owned_ingress(&parsed, &classes), ours, "{ingress}");
        }
    }

    #[test]
    fn paths_to_the_same_service_port_share_their_endpoints() {
        let routes =
            routes(&[json!({"rules": [rule("h", &[("Exact", "/1", "a"), ("Exact", "/2", "a")])]})]);

        assert!(Arc::ptr_eq(backend(&routes, "h", "/1"), backend(&routes, "h", "/2")));
    }
}
