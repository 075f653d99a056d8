//! Tests of what lasts from one compilation, and from one process, to the next.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use client::client::Object;
use client::informer::service_key_index;
use client::{Cache, InformerSpec, Key};
use http::{HeaderMap, Method};
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::{ConfigMap, Namespace, Node, Secret, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use kinds::HostnameClaim;
use serde_json::{Value, json};
use well_known::ingress_nodes::{CONTROL_PLANE_LABEL, SECRET_COPY_TYPE};

use super::compiler::{ClusterView, Compilation, Compiler};
use super::saved_state::snapshot::Snapshot;
use crate::acme::AcmeStatus;
use crate::config::Config;
use crate::gateway::resources::{
    CustomResourceDefinition, GROUP, Gateway, GatewayClass, HTTPRoute, ListenerSet, TCPRoute,
    TLSRoute,
};
use crate::inputs::SERVICE_INDEX;
use crate::routing::{RouteQuery, RoutingTable, SocketId, TlsMode};
use crate::writes::Change;

mod auth_url;
mod gateway;
mod hostname_claims;
mod oversized;

const HOST: &str = "app.victim.test";

/// No route names it, so it must not be saved.
const UNUSED_SECRET: &str = "unused-secret";

/// The socket behind the first port of a Gateway's Service.
const SOCKET: SocketId = SocketId::Tcp(20_001);

/// The objects of a cluster, by kind and key.
#[derive(Default)]
struct Api(BTreeMap<(String, Key), Value>);

impl Api {
    /// Creates two control-plane nodes, and the GatewayClass.
    fn new() -> Self {
        let mut api = Self::default();
        api.put("Secret", "victim", UNUSED_SECRET, json!({}));
        api.put(
            "GatewayClass",
            "",
            "ironclad",
            json!({"spec": {"controllerName": "ironclad.io/gateway"}}),
        );
        for (name, address) in [("n1", "192.0.2.1"), ("n2", "192.0.2.2")] {
            let status = json!({
                "addresses": [{"type": "InternalIP", "address": address}],
                "conditions": [{"type": "Ready", "status": "True"}],
            });
            api.put(
                "Node",
                "",
                name,
                json!({"metadata": {"labels": {CONTROL_PLANE_LABEL: ""}}, "status": status}),
            );
        }
        api
    }

    /// Creates or replaces an object. Those of the namespace `tenant` are the oldest.
    fn put(&mut self, kind: &str, namespace: &str, name: &str, mut object: Value) {
        let year = if namespace == "tenant" { 2020 } else { 2026 };
        let metadata = &mut object["metadata"];
        metadata["name"] = name.into();
        metadata["uid"] = format!("{namespace}-{name}").into();
        metadata["creationTimestamp"] = format!("{year}-01-01T00:00:00Z").into();
        if !namespace.is_empty() {
            metadata["namespace"] = namespace.into();
        }
        self.0.insert((kind.to_owned(), Key::new(namespace, name)), object);
    }

    fn put_spec(&mut self, kind: &str, namespace: &str, spec: Value) {
        self.put(kind, namespace, "web", json!({"spec": spec}));
    }

    fn confine(&mut self, namespace: &str) {
        let labels = json!({tenancy::LABEL: "true"});
        self.put("Namespace", "", namespace, json!({"metadata": {"labels": labels}}));
    }

    /// Lets all namespaces add paths to the names that are claimed now.
    fn share_all(&mut self) {
        for (_, claim) in self.0.iter_mut().filter(|((kind, _), _)| kind == "HostnameClaim") {
            claim["spec"]["sharedWith"] = json!(["*"]);
        }
    }

    /// Creates a Gateway with one listener for all namespaces, and its Service with `node_port`.
    fn put_gateway(&mut self, namespace: &str, protocol: &str, port: u16, node_port: u16) {
        let all = json!({"namespaces": {"from": "All"}});
        let listener = json!({"name": "l", "protocol": protocol, "port": port, "tls": {"mode": "Passthrough"}, "allowedRoutes": all});
        let spec = json!({"gatewayClassName": "ironclad", "listeners": [listener], "allowedListeners": all});
        self.put_spec("Gateway", namespace, spec);

        let owner = json!({"apiVersion": "v1", "kind": "Gateway", "name": "web", "uid": format!("{namespace}-web")});
        let spec = json!({"ipFamilies": ["IPv4"], "ports": [{"port": port, "protocol": "TCP", "nodePort": node_port}]});
        self.put(
            "Service",
            namespace,
            "gateway-web",
            json!({"metadata": {"ownerReferences": [owner]}, "spec": spec}),
        );
    }

    fn names_of(&self, kind: &str) -> BTreeSet<String> {
        self.0.keys().filter(|(other, _)| other == kind).map(|(_, key)| key.name.clone()).collect()
    }

    fn add<T: Object>(&self, cache: Cache, spec: InformerSpec<T>) -> Cache {
        let objects = self.0.iter().filter(|((kind, _), _)| kind == T::KIND);
        cache.with_objects(
            spec,
            objects.map(|(_, object)| client::json::from_value(object.clone()).unwrap()).collect(),
        )
    }

    /// Compiles the objects, and makes the writes to Secrets, EndpointSlices and the Gateway API.
    fn compile(&mut self, compiler: &mut Compiler) -> RoutingTable {
        self.compile_at(compiler, jiff::Timestamp::UNIX_EPOCH).table
    }

    fn view(&self) -> ClusterView {
        macro_rules! cache {
            ($($kind:ty),*) => {{
                let cache = Cache::fake();
                $(let cache = self.add::<$kind>(cache, InformerSpec::all());)*
                cache
            }};
        }
        let slices = InformerSpec::all().index(SERVICE_INDEX, service_key_index);
        ClusterView {
            base: cache!(Ingress, IngressClass, CustomResourceDefinition),
            core: Some(self.add::<EndpointSlice>(
                cache!(Service, Secret, Node, Namespace, HostnameClaim),
                slices,
            )),
            gateway_api: cache!(
                GatewayClass,
                Gateway,
                ListenerSet,
                HTTPRoute,
                TLSRoute,
                TCPRoute,
                Namespace,
                ConfigMap
            ),
            dependencies: Arc::default(),
            failing_hosts: self.names_of("FailingHost"),
            only_hosts: None,
        }
    }

    fn compile_at(&mut self, compiler: &mut Compiler, now: jiff::Timestamp) -> Compilation {
        let view = self.view();
        compiler.trusts_clock = true;
        let mut output = compiler.compile(&view, &AcmeStatus::default(), now);
        assert_survives_saving(&view);

        for write in output.writes.drain(..) {
            let kind = match &*write.kind.resource {
                "secrets" => "Secret",
                "hostnameclaims" => "HostnameClaim",
                "endpointslices" => "EndpointSlice",
                "gateways" => "Gateway",
                "httproutes" => "HTTPRoute",
                "listenersets" => "ListenerSet",
                _ => continue,
            };
            match write.change {
                Change::Status { status, .. } => {
                    self.0.get_mut(&(kind.to_owned(), write.key)).unwrap()["status"] = status;
                }
                Change::Apply { body, .. } | Change::Create(body) => {
                    self.put(kind, &write.key.namespace, &write.key.name, body)
                }
                Change::Delete { .. } => drop(self.0.remove(&(kind.to_owned(), write.key))),
            }
        }
        output
    }

    /// Compiles in a new process, which knows only what is in the API.
    fn restart(&mut self) -> RoutingTable {
        self.compile(&mut compiler("n1"))
    }

    fn slice(&self, namespace: &str) -> &Value {
        &self.0[&("EndpointSlice".to_owned(), Key::new(namespace, "gateway-web-ipv4"))]
    }
}

/// Checks that a new process derives the same sockets, route and status from the saved objects.
fn assert_survives_saving(view: &ClusterView) {
    let outcome = |view: &ClusterView| {
        let output =
            compiler("n1").compile(view, &AcmeStatus::default(), jiff::Timestamp::UNIX_EPOCH);
        let changes = output.writes.iter().map(|write| &write.change);
        let statuses = changes.filter(|change| matches!(change, Change::Status { .. }));
        let sockets = output.table.ports.keys();
        format!("{sockets:?} {:?} {:?}", find_serving(&output.table), Vec::from_iter(statuses))
    };
    let expected = outcome(view);

    let json = serde_json::to_string(&Snapshot::take(view).unwrap()).unwrap();
    let restored = serde_json::from_str::<Snapshot>(&json).unwrap().restore().unwrap();
    let ClusterView { base, core, gateway_api, .. } = restored;
    assert_eq!(outcome(&ClusterView { base, core, gateway_api, ..view.clone() }), expected);
    assert!(!json.contains(UNUSED_SECRET));
}

fn compiler(node: &str) -> Compiler {
    Compiler::new(&Config { node_name: node.to_owned(), ..Config::default() })
}

fn unreserving_compiler() -> Compiler {
    Compiler::new(&Config { reserve_hosts: false, ..Config::default() })
}

fn backend() -> Value {
    json!({"service": {"name": "web", "port": {"number": 80}}})
}

fn ingress(host: &str, path: &str) -> Value {
    json!({"rules": [{"host": host, "http": {"paths": [{"pathType": "Prefix", "path": path, "backend": backend()}]}}]})
}

fn parent(kind: &str, namespace: &str) -> Value {
    json!({"group": GROUP, "kind": kind, "namespace": namespace, "name": "web"})
}

fn route(parent: Value, host: &str, method: Option<&str>) -> Value {
    let matches = json!([{"path": {"type": "PathPrefix", "value": "/"}, "method": method}]);
    json!({"parentRefs": [parent], "hostnames": [host], "rules": [{"matches": matches}]})
}

fn serving(table: &RoutingTable) -> String {
    find_serving(table).expect("a rule matches")
}

/// Returns the namespace that gets `GET /app` for [`HOST`].
fn find_serving(table: &RoutingTable) -> Option<String> {
    let headers = HeaderMap::new();
    let query = RouteQuery {
        host: HOST,
        path: "/app",
        query: "",
        method: &Method::GET,
        headers: &headers,
        only_namespace: None,
    };
    let rule = table.ports.get(&SocketId::Http)?.find(query).unwrap()?;
    Some(rule.route.origin.namespace.to_string())
}

#[test]
fn path_stays_with_its_holder_across_restarts() {
    let default_backend = json!({"defaultBackend": backend()});
    for (before, contested) in [
        (ingress("blog.tenant.test", "/"), ingress(HOST, "/")),
        // The tenant owns the host name, but not this path.
        (ingress(HOST, "/blog"), ingress(HOST, "/app")),
        (ingress("", "/blog"), ingress("", "/app")),
        (ingress("blog.tenant.test", "/"), ingress("*.victim.test", "/")),
        (ingress("blog.tenant.test", "/"), default_backend),
    ] {
        let mut api = Api::new();
        api.put_spec("Ingress", "tenant", before);
        api.restart();
        api.share_all();
        api.put_spec("Ingress", "victim", contested.clone());
        api.restart();
        api.share_all();

        api.put_spec("Ingress", "tenant", contested.clone());
        for _ in 0..2 {
            assert_eq!(serving(&api.restart()), "victim", "{contested}");
        }

        // The holder gives it up, and then cannot take it back.
        api.0.remove(&("Ingress".to_owned(), Key::new("victim", "web")));
        api.0.retain(|(kind, _), claim| {
            kind != "HostnameClaim" || claim["spec"]["namespace"] != "victim"
        });
        api.restart();
        api.share_all();
        assert!(api.0.keys().all(|(_, key)| key.name != "ironclad-routes-victim"));
        api.put_spec("Ingress", "victim", contested.clone());
        assert_eq!(serving(&api.restart()), "tenant", "{contested}");
    }
}

#[test]
fn tenant_gets_no_request_for_the_site_of_another_namespace() {
    for (site, attack) in [
        (ingress(HOST, "/"), ingress(HOST, "/app")),
        (ingress("*.victim.test", "/"), ingress(HOST, "/")),
        (ingress("*.victim.test", "/"), ingress("*.victim.test", "/app")),
        // The site has no rule for the request.
        (ingress(HOST, "/api"), ingress("*.victim.test", "/")),
        (ingress(HOST, "/api"), ingress("", "/")),
        (ingress(HOST, "/api"), json!({"defaultBackend": backend()})),
        // It has no rule on this port.
        (json!({"tls": [{"hosts": [HOST], "secretName": "tls"}]}), ingress("", "/")),
    ] {
        for (is_confined, shares_hosts) in
            [(false, "false"), (false, "true"), (true, "false"), (true, "true")]
        {
            let mut api = Api::new();
            api.put_spec("Ingress", "victim", site.clone());
            if is_confined {
                api.confine("tenant");
            }
            api.restart();

            let metadata = json!({"annotations": {"ironclad.io/share-hosts": shares_hosts}});
            api.put("Ingress", "tenant", "web", json!({"metadata": metadata, "spec": attack}));
            for _ in 0..2 {
                let is_taken = find_serving(&api.restart()).as_deref() == Some("tenant");
                assert!(!is_taken, "{site} {attack}");
            }
        }
    }
}

#[test]
fn tenant_supplies_no_certificate_for_the_site_of_another_namespace() {
    for name in [HOST, "*.victim.test"] {
        for is_confined in [false, true] {
            let mut api = Api::new();
            api.put_spec("Ingress", "victim", ingress(HOST, "/"));
            if is_confined {
                api.confine("tenant");
            }
            api.restart();

            api.put_spec(
                "Ingress",
                "tenant",
                json!({"tls": [{"hosts": [name], "secretName": "tls"}]}),
            );
            let table = api.restart();
            let mut offered = table.ports[&SocketId::Https].tls_hosts(HOST);
            assert!(!offered.any(|tls| &*tls.origin.namespace == "tenant"), "{name}");
        }
    }
}

#[test]
fn deployers_wildcard_owns_no_later_name_in_a_domain_that_others_use() {
    let mut api = Api::new();
    api.confine("tenant");
    api.confine("victim");
    api.put_spec("Ingress", "victim", ingress("blog.victim.test", "/"));
    api.restart();
    api.put_spec("Ingress", "tenant", ingress("*.victim.test", "/"));
    api.restart();

    api.put("Ingress", "victim", "later", json!({"spec": ingress(HOST, "/")}));
    assert_eq!(serving(&api.restart()), "victim");
}

#[test]
fn deployer_does_not_supply_the_default_certificate() {
    let data = json!({
        "tls.crt": ByteString(include_bytes!("../../tests/shop.crt").to_vec()),
        "tls.key": ByteString(include_bytes!("../../tests/shop.key").to_vec()),
    });
    for is_confined in [false, true] {
        let mut api = Api::new();
        if is_confined {
            api.confine("tenant");
        }
        api.put("Secret", "tenant", "tls", json!({"type": "kubernetes.io/tls", "data": data}));
        api.put_spec(
            "Ingress",
            "tenant",
            json!({"defaultBackend": backend(), "tls": [{"secretName": "tls"}]}),
        );

        let table = api.restart();
        assert_eq!(table.ports[&SocketId::Https].default_certificate.is_some(), !is_confined);
    }
}

#[test]
fn confined_namespace_keeps_its_own_sites_and_those_that_it_shared() {
    for own in [ingress(HOST, "/"), ingress("*.victim.test", "/")] {
        let mut api = Api::new();
        api.confine("tenant");
        api.put("Ingress", "tenant", "api", json!({"spec": ingress(HOST, "/api")}));
        api.put_spec("Ingress", "tenant", own);
        assert_eq!(serving(&api.restart()), "tenant");
    }

    let mut api = Api::new();
    api.put_spec("Ingress", "victim", ingress(HOST, "/"));
    api.restart();
    api.put_spec("Ingress", "tenant", ingress(HOST, "/blog"));
    api.compile(&mut unreserving_compiler());

    api.confine("tenant");
    api.put("Ingress", "tenant", "later", json!({"spec": ingress(HOST, "/app")}));
    for _ in 0..2 {
        assert_eq!(serving(&api.restart()), "tenant");
    }
}

#[test]
fn host_name_and_its_certificate_stay_with_their_owner_across_restarts() {
    for name in [HOST, "*.victim.test"] {
        let site = |host: &str| {
            let spec = json!({"tls": [{"hosts": [host], "secretName": "tls"}]});
            json!({"metadata": {"annotations": {"kubernetes.io/tls-acme": "true"}}, "spec": spec})
        };
        let mut api = Api::new();
        api.put("Ingress", "victim", "web", site(HOST));
        api.restart();

        api.put("Ingress", "tenant", "web", site(name));
        let table = api.restart();
        let first = table.ports[&SocketId::Https].tls_hosts(HOST).next().unwrap();
        assert_eq!(&*first.origin.namespace, "victim", "{name}");
        assert_eq!(Vec::from_iter(&table.acme_hosts), [HOST], "{name}");
    }
}

#[test]
fn host_owner_that_0_2_0_recorded_keeps_its_paths() {
    let mut api = Api::new();
    let state = ByteString(json!({"host_owners": {HOST: "victim"}}).to_string().into_bytes());
    api.put(
        "Secret",
        "kube-system",
        "ironclad-ingress",
        json!({"type": SECRET_COPY_TYPE, "data": {"state.json": state}}),
    );
    api.put_spec("Ingress", "tenant", ingress(HOST, "/"));
    api.put_spec("Ingress", "victim", ingress(HOST, "/"));
    assert_eq!(serving(&api.restart()), "victim");
}

#[test]
fn older_route_takes_no_path_from_another_namespace() {
    for (gateway, method) in [("shared", None), ("tenant", None), ("tenant", Some("GET"))] {
        let mut api = Api::new();
        api.put_gateway("shared", "HTTP", 80, 30_001);
        api.put_gateway("tenant", "HTTP", 80, 30_002);
        api.put_spec("HTTPRoute", "victim", route(parent("Gateway", "shared"), HOST, None));
        api.restart();

        api.put_spec("HTTPRoute", "tenant", route(parent("Gateway", gateway), HOST, method));
        assert_eq!(serving(&api.restart()), "victim", "{gateway} {method:?}");
    }
}

#[test]
fn older_route_takes_no_connections_from_another_namespace() {
    for (kind, protocol) in [("TCPRoute", "TCP"), ("TLSRoute", "TLS")] {
        let mut api = Api::new();
        api.put_gateway("shared", protocol, 9000, 30_001);
        let spec = json!({"parentRefs": [parent("Gateway", "shared")], "hostnames": [HOST], "rules": [{}]});
        api.put_spec(kind, "victim", spec.clone());
        api.restart();

        api.put_spec(kind, "tenant", spec);
        let table = api.restart();
        let port = &table.ports[&SOCKET];
        let route = match port.tls_hosts(HOST).next().map(|host| &host.mode) {
            Some(TlsMode::Passthrough(route)) => route,
            _ => port.stream.as_ref().unwrap(),
        };
        assert_eq!(&*route.origin.namespace, "victim", "{kind}");
    }
}

#[test]
fn older_listener_set_takes_no_listener_from_another_namespace() {
    for protocol in ["HTTP", "TCP"] {
        let mut api = Api::new();
        api.put_gateway("shared", "TCP", 9000, 30_001);
        let mut add_set = |namespace: &str, protocol: &str| {
            let listener = json!({"name": "l", "protocol": protocol, "port": 80, "hostname": HOST});
            let spec = json!({"parentRef": parent("Gateway", "shared"), "listeners": [listener]});
            api.put_spec("ListenerSet", namespace, spec);
            api.put_spec(
                "HTTPRoute",
                namespace,
                route(parent("ListenerSet", namespace), HOST, None),
            );
            api.restart()
        };

        add_set("victim", "HTTP");
        assert_eq!(serving(&add_set("tenant", protocol)), "victim", "{protocol}");
    }
}

#[test]
fn older_gateway_takes_no_socket_from_another_namespace() {
    let mut api = Api::new();
    api.put_gateway("victim", "TCP", 9000, 30_001);
    api.restart();

    api.put_gateway("tenant", "TCP", 9001, 40_001);
    assert_eq!(api.restart().ports[&SOCKET].number, 9000);
    assert_eq!(api.slice("tenant")["ports"], json!([]));
}

#[test]
fn host_that_cannot_bind_a_gateway_port_gets_none_of_its_traffic() {
    let mut api = Api::new();
    api.put_gateway("victim", "TCP", 9000, 30_001);
    let mut ready_after = |compiler: &mut Compiler| {
        api.compile(compiler);
        [0, 1].map(|node| api.slice("victim")["endpoints"][node]["conditions"]["ready"] == true)
    };

    let mut blocked = compiler("n1");
    blocked.unbound.insert(SOCKET);
    assert_eq!(ready_after(&mut blocked), [false, true]);
    assert_eq!(ready_after(&mut compiler("n2")), [false, true]);

    blocked.unbound.clear();
    assert_eq!(ready_after(&mut blocked), [true, true]);
}

#[test]
fn pattern_takes_no_prefix_that_has_capital_letters() {
    let mut api = Api::new();
    api.put_spec("Ingress", "victim", ingress(HOST, "/Account"));
    api.restart();
    api.share_all();

    let mut spec = ingress(HOST, "/Account");
    spec["rules"][0]["http"]["paths"][0]["pathType"] = "ImplementationSpecific".into();
    let annotations = json!({"nginx.ingress.kubernetes.io/use-regex": "true"});
    api.put(
        "Ingress",
        "tenant",
        "web",
        json!({"metadata": {"annotations": annotations}, "spec": spec}),
    );

    let table = api.restart();
    let query = RouteQuery {
        host: HOST,
        path: "/Account",
        query: "",
        method: &Method::GET,
        headers: &HeaderMap::new(),
        only_namespace: None,
    };
    let rule = table.ports[&SocketId::Http].find(query).unwrap().unwrap();
    assert_eq!(&*rule.route.origin.namespace, "victim");
}

#[test]
fn host_whose_controller_fails_gets_no_gateway_traffic_until_it_recovers() {
    let mut api = Api::new();
    api.put_gateway("victim", "TCP", 9000, 30_001);
    let is_ready = |api: &mut Api| {
        api.restart();
        api.slice("victim")["endpoints"][1]["conditions"]["ready"] == true
    };

    api.put("FailingHost", "", "n2", json!({}));
    assert!(!is_ready(&mut api));

    api.0.retain(|(kind, _), _| kind != "FailingHost");
    assert!(is_ready(&mut api));
}
