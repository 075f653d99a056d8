//! Tests of what Ingresses compile to.

use client::informer::service_key_index;
use client::{Cache, InformerSpec};
use http::{HeaderMap, Method};
use k8s_openapi::api::core::v1::{Node, Secret, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::IngressClass;
use serde_json::{Value, from_value, json};
use std::collections::BTreeSet;

use super::*;
use crate::acme::AcmeStatus;
use crate::config::Config;
use crate::controller::compiler::{self, ClusterView, Compilation};
use crate::gateway::resources::CustomResourceDefinition;
use crate::inputs::SERVICE_INDEX;
use crate::routing::path::PathError;
use crate::routing::{RouteQuery, SocketId, TlsMode};

/// What [`Cluster::lookup`] returns for a request that is rejected.
const DENIED: u16 = 403;

/// A compiler with its last result. Each Service's endpoint port is the length of its name.
struct Cluster {
    compiler: compiler::Compiler,
    view: Option<ClusterView>,
    output: Compilation,
}

impl Cluster {
    fn new(specs: &[Value]) -> Self {
        Self::with_config(&Config::default(), specs)
    }

    fn with_shared_hosts(specs: &[Value]) -> Self {
        Self::with_config(&Config { reserve_hosts: false, ..Config::default() }, specs)
    }

    fn with_config(config: &Config, specs: &[Value]) -> Self {
        let mut cluster = Self {
            compiler: compiler::Compiler::new(config),
            view: None,
            output: Compilation::default(),
        };
        cluster.update(specs);
        cluster
    }

    /// Compiles Ingresses, oldest first. A spec may hold their `namespace` and `annotations`.
    fn update(&mut self, specs: &[Value]) {
        let ingresses = specs.iter().enumerate().map(|(nth, spec)| {
            let metadata = json!({
                "namespace": spec["namespace"].as_str().unwrap_or("ns"), "name": format!("i{nth}"),
                "annotations": spec["annotations"], "creationTimestamp": format!("2026-01-01T00:00:0{nth}Z"),
            });
            from_value(json!({"metadata": metadata, "spec": spec})).unwrap()
        });

        let external = json!({"metadata": {"namespace": "ns", "name": "external"}, "spec": {
            "type": "ExternalName", "externalName": "db.example", "ports": [{"name": "web", "port": 80}],
        }});
        let mut services = vec![from_value(external).unwrap()];
        let mut slices = Vec::new();
        for (namespace, name) in [("ns", "a"), ("ns", "bb"), ("ns", "ccc"), ("other", "dddd")] {
            let metadata = json!({"namespace": namespace, "name": name, "labels": {"kubernetes.io/service-name": name}});
            let endpoints = json!([{"addresses": ["10.0.0.1"]}, {"addresses": ["10.0.0.2"], "conditions": {"ready": false}}]);
            let service =
                json!({"metadata": metadata, "spec": {"ports": [{"name": "web", "port": 80}]}});
            let slice = json!({"metadata": metadata, "ports": [{"name": "web", "port": name.len()}], "endpoints": endpoints});
            services.push(from_value(service).unwrap());
            slices.push(from_value(slice).unwrap());
        }

        let base = Cache::fake()
            .with_objects::<Ingress>(InformerSpec::all(), ingresses.collect())
            .with_objects::<IngressClass>(InformerSpec::all(), Vec::new())
            .with_objects::<CustomResourceDefinition>(InformerSpec::all(), Vec::new());
        let core = Cache::fake()
            .with_objects::<Service>(InformerSpec::all(), services)
            .with_objects::<EndpointSlice>(
                InformerSpec::all().index(SERVICE_INDEX, service_key_index),
                slices,
            )
            .with_objects::<Secret>(InformerSpec::all(), Vec::new())
            .with_objects::<Node>(InformerSpec::all(), Vec::new());

        let view = ClusterView {
            base,
            core: Some(core),
            gateway_api: Cache::fake(),
            dependencies: Arc::default(),
            failing_hosts: BTreeSet::new(),
            only_hosts: None,
        };
        self.view = Some(view);
        self.compile();
    }

    fn compile(&mut self) {
        let view = self.view.as_ref().unwrap();
        self.output =
            self.compiler.compile(view, &AcmeStatus::default(), jiff::Timestamp::UNIX_EPOCH);
    }

    /// Changes one object of the namespace `ns`, and compiles again.
    fn change(&mut self, kind: &str, name: &str, mut object: Value) {
        object["metadata"]["namespace"] = "ns".into();
        object["metadata"]["name"] = name.into();
        let object = wire::apiserver::Object {
            namespace: "ns".to_owned(),
            name: name.to_owned(),
            json: object.to_string().into(),
            ..Default::default()
        };
        let r#type = wire::apiserver::watch_event::Type::Modified.into();
        let event =
            wire::apiserver::WatchEvent { r#type, object: Some(object), ..Default::default() };

        let view = self.view.as_ref().unwrap();
        let cache = if kind == "Ingress" { &view.base } else { view.core.as_ref().unwrap() };
        cache.apply_event(kind, event);
        self.compile();
    }

    fn route(
        &self,
        host: &str,
        path: &str,
        headers: &HeaderMap,
    ) -> Result<Option<Arc<Route>>, PathError> {
        let query = RouteQuery {
            host,
            path,
            query: "",
            method: &Method::GET,
            headers,
            only_namespace: None,
        };
        Ok(self.output.table.ports[&SocketId::Http].find(query)?.map(|rule| rule.route.clone()))
    }

    /// Returns the port of the endpoint that gets a request.
    fn lookup(&self, host: &str, path: &str) -> Option<u16> {
        self.route(host, path, &HeaderMap::new()).unwrap().map(|route| endpoint_port(&route))
    }

    fn reasons(&self, namespace: &str, nth: usize) -> Vec<&'static str> {
        let key = Key::new(namespace, format!("i{nth}"));
        self.output.builder.problems.of("Ingress", &key).map(|problem| problem.reason).collect()
    }
}

fn endpoint_port(route: &Route) -> u16 {
    let Some(chosen) = route.choose_backend() else { return DENIED };
    assert_eq!(chosen.backend.endpoints.len(), 1, "only ready pods serve");
    chosen.backend.endpoints[0].address.port()
}

fn to(service: &str) -> Value {
    json!({"service": {"name": service, "port": {"name": "web"}}})
}

fn rule(host: &str, paths: &[(&str, &str, &str)]) -> Value {
    let paths = paths.iter().map(
        |(kind, path, service)| json!({"pathType": kind, "path": path, "backend": to(service)}),
    );
    json!({"host": host, "http": {"paths": Vec::from_iter(paths)}})
}

fn nginx(annotations: &[(&str, &str)]) -> Value {
    annotations.iter().map(|(name, value)| (format!("{NGINX_DOMAIN}/{name}"), *value)).collect()
}

#[test]
fn external_name_is_disabled_by_default() {
    let specs = [json!({"defaultBackend": to("external")})];
    let external = |cluster: Cluster| {
        cluster.route("h", "/", &HeaderMap::new()).unwrap().unwrap().backends[0]
            .backend
            .external
            .clone()
    };

    assert_eq!(external(Cluster::new(&specs)), None);
    let config = Config { external_names: true, ..Config::default() };
    assert_eq!(
        external(Cluster::with_config(&config, &specs)),
        Some(("db.example".to_owned(), 80))
    );
}

#[test]
fn most_specific_host_and_path_wins() {
    let cluster = Cluster::new(&[json!({"rules": [
        rule("shop.example", &[("Prefix", "/", "a"), ("Prefix", "/cart", "bb"), ("Exact", "/cart", "ccc")]),
        rule("*.example", &[("Prefix", "/", "bb")]),
    ]})]);

    for (host, path, port) in [
        ("shop.example", "/", Some(1)),
        ("shop.example", "/cart", Some(3)),
        ("shop.example", "/cart/1", Some(2)),
        ("shop.example", "/carts", Some(1)),
        ("other.example", "/cart", Some(2)),
        ("a.b.example", "/", None),
        ("example", "/", None),
    ] {
        assert_eq!(cluster.lookup(host, path), port, "{host}{path}");
    }
}

#[test]
fn rules_match_regardless_of_percent_encoding() {
    let paths = [("Prefix", "/", "a"), ("Prefix", "/café", "bb"), ("Exact", "/a%3Ab", "ccc")];
    let cluster = Cluster::new(&[json!({"rules": [rule("h", &paths)]})]);

    for (path, port) in [("/caf%c3%A9/x", 2), ("/café", 2), ("/a:b", 3), ("/a%3ab", 3)] {
        assert_eq!(cluster.lookup("h", path), Some(port), "{path}");
    }
}

#[test]
fn paths_that_a_backend_could_read_as_another_rule_are_rejected() {
    let paths = [("Prefix", "/", "a"), ("Prefix", "/admin", "bb")];
    let cluster = Cluster::new(&[json!({"rules": [rule("h", &paths)]})]);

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
        assert_eq!(
            cluster.route("h", path, &HeaderMap::new()).err(),
            Some(PathError::Ambiguous),
            "{path}"
        );
    }

    for (path, port) in [("/projects/a%2Fb", 1), ("/cart;jsessionid=1", 1), ("/admin/a%2Fb", 2)] {
        assert_eq!(cluster.lookup("h", path), Some(port), "{path}");
    }
}

#[test]
fn unmatched_requests_use_default_backend() {
    let cluster = Cluster::new(&[
        json!({"defaultBackend": to("ccc"), "rules": [rule("a.example", &[("Exact", "/x", "a")])]}),
    ]);
    let ports = [("a.example", "/x"), ("a.example", "/y"), ("b", "/x")]
        .map(|(host, path)| cluster.lookup(host, path));
    assert_eq!(ports, [1, 3, 3].map(Some));
}

#[test]
fn requests_for_a_protected_route_reach_no_other_backend() {
    let open = json!({"defaultBackend": to("a"), "rules": [
        rule("h", &[("Prefix", "/", "a"), ("Prefix", "/admin/public", "a")]),
    ]});
    let rules = json!([
        rule(
            "h",
            &[
                ("Prefix", "/admin", "bb"),
                ("Exact", "/gone", "missing"),
                ("ImplementationSpecific", "/metrics", "bb"),
                ("Prefix", "/api(/|$)(.*)", "bb"),
                ("ImplementationSpecific", "/users?/.*", "bb"),
            ]
        ),
        rule("own", &[("Prefix", "/", "bb")]),
    ]);

    for annotations in [
        nginx(&[("configuration-snippet", "deny all;")]),
        nginx(&[("auth-type", "basic"), ("auth-secret", "missing")]),
        nginx(&[("auth-url", "http://169.254.169.254/")]),
        nginx(&[("auth-url", "http://dddd.other.svc.cluster.local/")]),
        nginx(&[("whitelist-source-range", "office")]),
    ] {
        let cluster =
            Cluster::new(&[open.clone(), json!({"annotations": annotations, "rules": rules})]);
        for path in ["/admin", "/admin/x", "/gone", "/metrics.json", "/API/x", "/user/1"] {
            assert_eq!(cluster.lookup("h", path), Some(DENIED), "{annotations} {path}");
        }
        assert_eq!(cluster.lookup("own", "/"), Some(DENIED));

        for path in ["/", "/administrator", "/admin/public", "/gone/x"] {
            assert_eq!(cluster.lookup("h", path), Some(1), "{annotations} {path}");
        }
    }
}

#[test]
fn host_wide_access_control_denies_the_other_ingresses_of_the_host() {
    for annotations in [
        json!({"nginx.org/mergeable-ingress-type": "master", "nginx.org/basic-auth-secret": "s"}),
        nginx(&[("auth-tls-secret", "ns/missing")]),
    ] {
        let open = json!({"defaultBackend": to("a"), "rules": [
            rule("h", &[("Prefix", "/app", "a")]),
            rule("other", &[("Prefix", "/", "a")]),
        ]});
        let cluster =
            Cluster::new(&[open, json!({"annotations": annotations, "rules": [{"host": "h"}]})]);

        assert_eq!(
            [cluster.lookup("h", "/app"), cluster.lookup("h", "/")],
            [Some(DENIED); 2],
            "{annotations}"
        );
        assert_eq!(cluster.lookup("other", "/"), Some(1));
    }
}

#[test]
fn paths_to_the_same_service_port_share_their_route() {
    let cluster = Cluster::new(&[
        json!({"rules": [rule("h", &[("Exact", "/1", "a"), ("Exact", "/2", "a")])]}),
    ]);
    let [first, second] =
        ["/1", "/2"].map(|path| cluster.route("h", path, &HeaderMap::new()).unwrap().unwrap());
    assert!(Arc::ptr_eq(&first, &second));
}

#[test]
fn canary_gets_its_requests_only_within_its_namespace() {
    let canary = |namespace: &str, service: &str, weight: &str| {
        let annotations =
            nginx(&[("canary", "true"), ("canary-by-header", "beta"), ("canary-weight", weight)]);
        json!({"namespace": namespace, "annotations": annotations, "rules": [rule("h", &[("Prefix", "/", service)])]})
    };
    let ports = |canary: Value| {
        let cluster =
            Cluster::new(&[json!({"rules": [rule("h", &[("Prefix", "/", "a")])]}), canary]);
        ["always", "never", "other"].map(|value| {
            let headers = HeaderMap::from_iter([("beta".parse().unwrap(), value.parse().unwrap())]);
            endpoint_port(&cluster.route("h", "/", &headers).unwrap().unwrap())
        })
    };

    assert_eq!(ports(canary("ns", "bb", "0")), [2, 1, 1]);
    assert_eq!(ports(canary("ns", "bb", "100")), [2, 1, 2]);
    assert_eq!(ports(canary("other", "dddd", "100")), [1, 1, 1]);
}

#[test]
fn host_name_stays_with_the_namespace_that_had_it_first() {
    let site = |namespace: &str, host: &str, path: &str, service: &str| {
        json!({
            "namespace": namespace, "annotations": {"kubernetes.io/tls-acme": "true"},
            "tls": [{"hosts": [host], "secretName": "tls"}], "rules": [rule(host, &[("Prefix", path, service)])],
        })
    };
    let owner = site("ns", "shop.b.example", "/", "a");

    for (reserve_hosts, login_port) in [(false, 4), (true, 1)] {
        let config = Config { reserve_hosts, ..Config::default() };
        let mut cluster = Cluster::with_config(
            &config,
            &[site("other", "blog.test", "/", "dddd"), owner.clone()],
        );

        // The other namespace adds the name, or a wildcard for it, to its older Ingress.
        for name in ["shop.b.example", "*.b.example"] {
            cluster.update(&[site("other", name, "/login", "dddd"), owner.clone()]);
            let requested =
                Vec::from_iter(cluster.output.acme_requests.by_secret.keys().map(Key::to_string));
            assert_eq!(requested, ["ns/tls"], "{name}");
            assert!(cluster.reasons("other", 0).contains(&"HostConflict"), "{name}");

            let port = if name == "shop.b.example" { login_port } else { 1 };
            assert_eq!(cluster.lookup("shop.b.example", "/login"), Some(port), "{name}");
        }
    }
}

#[test]
fn regular_expression_takes_no_more_from_another_namespace_than_a_prefix() {
    let owner = json!({"rules": [rule("h", &[("Prefix", "/", "a"), ("Prefix", "/login", "bb")])]});
    for (pattern, api_port) in [
        ("/api(/|$)(.*)", 4),
        ("/.*|aaaaaaaaaaaa", 1),
        ("/aaaaaaaaaaaa(x)|/.*", 1),
        ("/api|login", 4),
    ] {
        let rules = [rule("h", &[("ImplementationSpecific", pattern, "dddd")])];
        let other = json!({"namespace": "other", "annotations": nginx(&[("use-regex", "true")]), "rules": rules});
        let cluster = Cluster::with_shared_hosts(&[owner.clone(), other]);
        assert_eq!(
            ["/login", "/api/x"].map(|path| cluster.lookup("h", path)),
            [2, api_port].map(Some),
            "{pattern}"
        );
    }
}

#[test]
fn wildcard_passthrough_takes_no_host_of_another_namespace() {
    let owner = json!({"rules": [rule("shop.example", &[("Prefix", "/", "a")])]});
    let rules = [rule("*.example", &[("Prefix", "/", "dddd")])];
    let other = json!({"namespace": "other", "annotations": nginx(&[("ssl-passthrough", "true")]), "rules": rules});

    let cluster = Cluster::new(&[owner, other]);
    let port = &cluster.output.table.ports[&SocketId::Https];
    assert_eq!(["shop.example", "own.example"].map(|host| port.tls_hosts(host).count()), [0, 1]);
}

#[test]
fn wildcard_passthrough_takes_no_host_with_access_control() {
    let rules = [rule("*.example", &[("Prefix", "/", "a")])];
    let wildcard = json!({"annotations": nginx(&[("ssl-passthrough", "true")]), "rules": rules});

    for (annotations, path, is_passed_through) in [
        (json!({"haproxy.org/auth-type": "basic-auth"}), "/admin", false),
        (nginx(&[("auth-type", "basic"), ("auth-secret", "missing")]), "/admin", false),
        (nginx(&[("whitelist-source-range", "192.0.2.1/32")]), "/admin", false),
        (nginx(&[("whitelist-source-range", "0.0.0.0/0")]), "/.well-known/acme-challenge/x", true),
        (json!({}), "/admin", true),
    ] {
        let rules = [rule("shop.example", &[("Prefix", path, "bb")])];
        let cluster =
            Cluster::new(&[wildcard.clone(), json!({"annotations": annotations, "rules": rules})]);

        let port = &cluster.output.table.ports[&SocketId::Https];
        let mode = &port.tls_hosts("shop.example").next().unwrap().mode;
        assert_eq!(matches!(mode, TlsMode::Passthrough(_)), is_passed_through, "{annotations}");
    }
}

#[test]
fn regular_expression_of_the_type_exact_is_matched() {
    let rules = [rule("h", &[("Prefix", "/", "a"), ("Exact", "/admin/[0-9]+", "bb")])];
    let cluster =
        Cluster::new(&[json!({"annotations": nginx(&[("use-regex", "true")]), "rules": rules})]);
    assert_eq!(cluster.lookup("h", "/admin/1"), Some(2));
}

#[test]
fn alias_and_host_of_two_namespaces_leave_the_name_to_its_first_user() {
    let paths = [("Prefix", "/", "dddd"), ("Prefix", "/login", "dddd")];
    let annotations = nginx(&[("server-alias", "shop")]);
    let specs = [
        json!({"namespace": "other", "annotations": annotations, "rules": [rule("blog", &paths)]}),
        json!({"rules": [rule("shop", &[("Prefix", "/", "a")])]}),
    ];

    for (first, port) in [(&specs[..], 1), (&specs[1..], 1), (&specs[..1], 4)] {
        let mut cluster = Cluster::new(first);
        cluster.update(&specs);
        cluster.update(&specs);

        assert_eq!(cluster.lookup("shop", "/"), Some(port));
        assert_eq!(cluster.lookup("shop", "/login"), Some(port));
    }
}

#[test]
fn regular_expression_without_its_access_control_denies_all_that_it_matches() {
    let open = json!({"rules": [rule("h", &[("Prefix", "/", "a")])]});
    let annotations =
        nginx(&[("use-regex", "true"), ("auth-type", "basic"), ("auth-secret", "missing")]);

    for (pattern, path, expected) in [
        ("/v./admin", "/v1/admin", DENIED),
        ("/admin(/|$)|/internal", "/internal", DENIED),
        ("/.git", "/shop", 1),
        // These do not compile.
        ("/v./(?!public)", "/v1/admin", DENIED),
        (r"/admin(?!s)\(|/internal", "/internal", DENIED),
        ("/admin(?!s)[(]|/internal", "/internal", DENIED),
        ("/admin(?!s)[](]|/internal", "/internal", DENIED),
        ("/admin(?!s)[[:alpha:](]|/internal", "/internal", DENIED),
        (r"/admin\Q(\E|/internal", "/internal", DENIED),
        ("/admin(?#(a)|/internal", "/internal", DENIED),
        ("/admin(?!s|x)", "/shop", 1),
        ("/my%20?files", "/my%20files", DENIED),
        ("/my%20?files", "/myfiles", DENIED),
        ("/caf%C3%A9?/x", "/caf%C3%A9/x", DENIED),
        ("/admins(?#c)?/a", "/admin/a", DENIED),
        (r"/ab\E?c", "/ac", DENIED),
        (r"/ab\Q\E?c", "/ac", DENIED),
        (r"/a\\.b", "/a.b", DENIED),
        (r"/a\\(|/internal", "/internal", DENIED),
        ("/a%20b/(?!x)", "/a%2520b/y", DENIED),
        ("/a(?x)[ b]", "/a%20", DENIED),
        ("/a{ 2}", "/a{%202}", DENIED),
        (r"/a\b{start}", "/a{start}", DENIED),
    ] {
        let rules = [rule("h", &[("ImplementationSpecific", pattern, "bb")])];
        let cluster =
            Cluster::new(&[open.clone(), json!({"annotations": annotations, "rules": rules})]);

        assert_eq!(cluster.lookup("h", path), Some(expected), "{pattern}");
    }
}

#[test]
fn pattern_on_a_shared_host_keeps_its_rank_within_its_namespace() {
    let owner = json!({"namespace": "other", "rules": [
        rule("h", &[("Prefix", "/", "dddd"), ("Prefix", "/app/internal/owner", "dddd")]),
    ]});
    let open = json!({"rules": [rule("h", &[("Prefix", "/app", "a")])]});
    let served = nginx(&[("use-regex", "true")]);
    let broken =
        nginx(&[("use-regex", "true"), ("auth-type", "basic"), ("auth-secret", "missing")]);

    for pattern in ["/app/(admin|internal)", "/(app|web)/(admin|internal)"] {
        for (annotations, expected) in [(&served, 2), (&broken, DENIED)] {
            let rules = [rule("h", &[("ImplementationSpecific", pattern, "bb")])];
            let protected = json!({"annotations": annotations, "rules": rules});
            let cluster = Cluster::with_shared_hosts(&[owner.clone(), open.clone(), protected]);

            assert_eq!(cluster.lookup("h", "/app/admin"), Some(expected), "{pattern}");
            assert_eq!(cluster.lookup("h", "/app/internal/owner"), Some(4), "{pattern}");
            assert_eq!(cluster.lookup("h", "/web/admin"), Some(4), "{pattern}");
        }
    }
}

#[test]
fn regular_expression_matches_the_decoded_path() {
    let open = json!({"rules": [rule("h", &[("Prefix", "/", "a")])]});
    let annotations = nginx(&[("use-regex", "true")]);

    for (pattern, path, expected) in [
        ("/café", "/caf%C3%A9", 2),
        ("/my files", "/my%20files", 2),
        ("/my%20files", "/my%20files", 2),
        ("/users/[^/]{1,8}/secret", "/users/a%20b%20c%20d/secret", 2),
        ("/users/[^/]{1,8}/secret", "/users/%25%25%25/secret", 2),
        ("/users/[^/]{1,8}/secret", "/users/%FF%FF%FF/secret", 2),
        ("/u/.{2}/x", "/u/%C3%A9/x", 2),
        ("/u/.{4,}/x", "/u/%C3%A9/x", 1),
        ("/u/.{3}/x", "/u/a%2Fb/x", 2),
        ("/notes", "/notes/a%0Ab", 2),
        (r"/admin|\.env$", "/app/.env", 2),
        (r"/admin|\.env$", "/app/admin", 1),
        ("/files/[a-z0-9%20]+$", "/files/%C3%A9", 1),
        ("/café/.{2}/x", "/caf%C3%A9/%C3%A9/x", 2),
        (r"/\<admin", "/%3Cadmin", 2),
        ("/admin$", "/admin%20", 1),
        ("/static", "/%C5%BFtatic", 1),
    ] {
        let rules = [rule("h", &[("ImplementationSpecific", pattern, "bb")])];
        let cluster =
            Cluster::new(&[open.clone(), json!({"annotations": annotations, "rules": rules})]);

        assert_eq!(cluster.lookup("h", path), Some(expected), "{pattern} {path}");
    }
}

#[test]
fn access_control_of_another_controller_denies_each_host_that_it_may_cover() {
    let open = json!({"rules": [
        rule("a.example", &[("Prefix", "/", "a"), ("Exact", "/admin.php", "a")]),
        rule("b.example", &[("Prefix", "/", "a")]),
        rule("c.test", &[("Prefix", "/", "a")]),
    ]});
    let tenant =
        json!({"namespace": "other", "rules": [rule("d.example", &[("Prefix", "/", "dddd")])]});

    for annotations in [
        json!({"traefik.ingress.kubernetes.io/router.middlewares": "ns-auth@kubernetescrd"}),
        json!({"konghq.com/plugins": "key-auth", "konghq.com/regex-prefix": "/@"}),
        json!({"haproxy.org/auth-type": "basic-auth"}),
        json!({"nginx.org/basic-auth-secret": "s", format!("{NGINX_DOMAIN}/canary"): "true"}),
    ] {
        for (host, expected) in [
            ("a.example", [DENIED, 1, 1, 4]),
            ("*.example", [DENIED, DENIED, 1, 4]),
            ("", [DENIED, DENIED, DENIED, 4]),
        ] {
            let rules = [rule(host, &[("Prefix", "/admin", "bb")])];
            let protected = json!({"annotations": annotations, "rules": rules});
            let cluster = Cluster::new(&[open.clone(), tenant.clone(), protected]);

            for path in ["/", "/admin.php", "/x/admin"] {
                let ports = ["a.example", "b.example", "c.test", "d.example"]
                    .map(|host| cluster.lookup(host, path));
                assert_eq!(ports, expected.map(Some), "{annotations} {host}{path}");
            }
            assert_eq!(cluster.reasons("ns", 0)[0], "AccessControlInvalid");
            assert!(!cluster.reasons("other", 1).contains(&"AccessControlInvalid"));
        }
    }
}

#[test]
fn request_is_rejected_if_a_regular_expression_matches_it_only_inexactly() {
    let open = json!({"rules": [rule("h", &[("Prefix", "/", "a")])]});
    let annotations = nginx(&[("rewrite-target", "/$1")]);

    for (pattern, path) in [
        (r"/api/(\w+)$", "/api/admin%0A"),
        (r"/a$\s", "/a%0A"),
        ("/u/a/.{3}/x", "/u/a%2Fb;c/x"),
        ("/a/b;c$", "/a%2F%2Fb;c"),
        ("/a/b;c$", "/a%2F.%2Fb;c"),
        // nginx gives these to the next rule, which may be protected.
        (r"/docs/(.*)\.css", "/docs/a/private%0A.css"),
        (r"/docs/(.*)\.css$", "/docs/a.css%0A/private/b.css"),
        (r"/docs/[^/]+/.*\.css", "/docs/a%2Fb%0A/c.css"),
    ] {
        let rules = [rule("h", &[("ImplementationSpecific", pattern, "bb")])];
        let cluster =
            Cluster::new(&[open.clone(), json!({"annotations": annotations, "rules": rules})]);

        let error = cluster.route("h", path, &HeaderMap::new()).err();
        assert_eq!(error, Some(PathError::InexactMatch), "{pattern} {path}");
    }
}

#[test]
fn paths_with_escapes_rank_by_their_decoded_length() {
    const DOCUMENTS: &str = "/%E6%96%87%E6%A1%A3";
    let ingress = |annotations: Value, path_type, path| json!({"annotations": annotations, "rules": [rule("h", &[(path_type, path, "bb")])]});

    let open = ingress(json!({}), "Prefix", "/文档");
    let broken = nginx(&[("auth-type", "basic"), ("auth-secret", "missing")]);
    let cluster = Cluster::with_shared_hosts(&[
        open,
        ingress(broken, "ImplementationSpecific", "/文档/admin"),
    ]);
    assert_eq!(cluster.lookup("h", &format!("{DOCUMENTS}/admin")), Some(DENIED));

    let regex = nginx(&[("use-regex", "true")]);
    let escaped = ingress(regex.clone(), "ImplementationSpecific", DOCUMENTS);
    let broken = nginx(&[("auth-type", "basic"), ("auth-secret", "missing")]);
    let cluster = Cluster::with_shared_hosts(&[escaped, ingress(broken, "Prefix", "/文档/admin")]);
    assert_eq!(cluster.lookup("h", &format!("{DOCUMENTS}/admin")), Some(DENIED));

    let owner = ingress(regex.clone(), "ImplementationSpecific", "/文档/(a|b)");
    for (annotations, path) in [(json!({}), "/文档"), (regex, "/文档(.*)")] {
        let rules = [rule("h", &[("ImplementationSpecific", path, "dddd")])];
        let tenant = json!({"namespace": "other", "annotations": annotations, "rules": rules});
        let cluster = Cluster::with_shared_hosts(&[owner.clone(), tenant]);

        assert_eq!(cluster.lookup("h", &format!("{DOCUMENTS}/a")), Some(2), "{path}");
        assert_eq!(cluster.lookup("h", &format!("{DOCUMENTS}/c")), Some(4), "{path}");
    }
}

#[test]
fn patterns_rank_as_in_ingress_nginx_whichever_is_older() {
    let served = nginx(&[("use-regex", "true")]);
    let broken = nginx(&[("auth-type", "basic"), ("auth-secret", "missing")]);
    let ingress = |annotations: &Value, path, service| json!({"annotations": annotations, "rules": [rule("h", &[("Prefix", path, service)])]});

    for (loser, winner, path) in [
        // A trailing slash counts.
        ("/api/(.*)", "/api/user/", "/api/user/x"),
        ("/.*", "/db/", "/db/x"),
        ("/admin", "/admin/", "/admin/x"),
        // Of the same length, the later in the alphabet wins.
        ("/(.*)", "/logs", "/logs"),
        ("/api/(.*)", "/api/keys", "/api/keys"),
        ("/ADMIN", "/[a-z]", "/admin"),
    ] {
        for (annotations, expected) in [(&served, 2), (&json!({}), 2), (&broken, DENIED)] {
            let mut ingresses = [ingress(&served, loser, "a"), ingress(annotations, winner, "bb")];
            for _ in 0..2 {
                let cluster = Cluster::new(&ingresses);
                assert_eq!(cluster.lookup("h", path), Some(expected), "{ingresses:?}");
                assert!(!cluster.reasons("ns", 1).contains(&"PathConflict"), "{ingresses:?}");
                ingresses.reverse();
            }
        }
    }

    let cluster = Cluster::new(&[ingress(&served, "/a/", "a"), ingress(&served, "/a/", "bb")]);
    assert_eq!(cluster.lookup("h", "/a/"), Some(1));
    assert_eq!(cluster.reasons("ns", 1), ["PathConflict"]);
}

#[test]
fn canary_joins_the_path_that_is_written_like_its_own() {
    let ingress = |annotations: &[(&str, &str)], path, service| json!({"annotations": nginx(annotations), "rules": [rule("h", &[("Prefix", path, service)])]});
    let canary = |path| ingress(&[("canary", "true"), ("canary-weight", "100")], path, "ccc");
    let main = |path, service| ingress(&[("use-regex", "true")], path, service);

    let cluster = Cluster::new(&[main("/admin", "a"), main("/admin/", "bb"), canary("/admin/")]);
    assert_eq!(cluster.lookup("h", "/admins"), Some(1));
    assert_eq!(cluster.lookup("h", "/admin/x"), Some(3));

    for (main_path, canary_path) in [("/admin", "/admin/"), ("/admin/", "/admin")] {
        let cluster = Cluster::new(&[ingress(&[], main_path, "a"), canary(canary_path)]);
        assert_eq!(cluster.lookup("h", "/admin/x"), Some(3), "{main_path}");

        // These are two patterns, and the canary's own may have been protected.
        let cluster = Cluster::new(&[main(main_path, "a"), canary(canary_path)]);
        assert_eq!(cluster.lookup("h", "/admin/x"), Some(1), "{main_path}");
    }
}

#[test]
fn protected_path_gets_all_that_ingress_nginx_gives_it() {
    let ingress = |annotations: &Value, paths: &[(&str, &str, &str)]| json!({"annotations": annotations, "rules": [rule("h", paths)]});
    let patterns = [("Prefix", "/", "a"), ("Prefix", r"/.*\.css", "a")];
    let patterns = ingress(&nginx(&[("use-regex", "true")]), &patterns);
    let prefix = ingress(&json!({}), &[("Prefix", "/logs", "ccc")]);

    let allowed = nginx(&[("whitelist-source-range", "192.0.2.0/24")]);
    let broken = nginx(&[("auth-type", "basic"), ("auth-secret", "missing")]);

    for (path_type, path, request, otherwise) in [
        ("Exact", "/admin", "/admin/x", 1),
        ("Exact", "/admin", "/ADMIN", 1),
        ("Exact", "/logs", "/logs.txt", 3),
        ("Prefix", "/a%20b/c", "/a%2520b/c.css", 1),
    ] {
        for (annotations, expected) in [(&allowed, 2), (&broken, DENIED), (&json!({}), otherwise)] {
            let own = ingress(annotations, &[(path_type, path, "bb")]);
            let cluster = Cluster::new(&[patterns.clone(), prefix.clone(), own]);

            assert_eq!(cluster.lookup("h", request), Some(expected), "{annotations} {request}");
            assert_eq!(cluster.lookup("h", "/logs/x"), Some(3), "{annotations} {path}");
            assert_eq!(cluster.lookup("h", "/shop"), Some(1), "{annotations} {path}");
        }
    }

    // An exact path that is no valid pattern covers what starts with its text.
    let cluster = Cluster::new(&[patterns, ingress(&allowed, &[("Exact", "/c++", "bb")])]);
    assert_eq!(["/c++/x", "/cart"].map(|path| cluster.lookup("h", path)), [2, 1].map(Some));
}

#[test]
fn widened_path_takes_nothing_from_a_protected_route_or_another_namespace() {
    let ingress = |annotations: &Value, path_type, path, service| json!({"annotations": annotations, "rules": [rule("h", &[(path_type, path, service)])]});
    let regex = ingress(&nginx(&[("use-regex", "true")]), "Prefix", "/zz/(.*)", "a");
    let weak = nginx(&[("denylist-source-range", "203.0.113.0/24")]);
    let strong = nginx(&[("allowlist-source-range", "192.0.2.0/24")]);

    for (exact, prefix, request) in [
        ("/api/auth", "/api", "/api/authors"),
        ("/", "/", "/secret"),
        ("/admin", "/admin", "/admin/users"),
        ("/admin", "/admin", "/ADMIN"),
        ("/my%20files", "/my%20files", "/MY%20FILES"),
    ] {
        let mut paths =
            [ingress(&weak, "Exact", exact, "bb"), ingress(&strong, "Prefix", prefix, "ccc")];
        for _ in 0..2 {
            let cluster =
                Cluster::with_shared_hosts(&[regex.clone(), paths[0].clone(), paths[1].clone()]);
            assert_eq!(cluster.lookup("h", request), Some(3), "{paths:?}");
            assert_eq!(cluster.lookup("h", exact), Some(2), "{paths:?}");
            paths.reverse();
        }
    }

    let other = json!({"namespace": "other", "rules": [rule("h", &[("Prefix", "/app", "dddd")])]});
    let cluster =
        Cluster::with_shared_hosts(&[regex, ingress(&weak, "Exact", "/app/", "bb"), other]);
    assert_eq!(cluster.lookup("h", "/app/x"), Some(4));
}

#[test]
fn protected_pattern_is_served_on_a_host_with_too_many_patterns() {
    let patterns = Vec::from_iter((0..500).map(|number| format!("/{number}")));
    let mut paths = Vec::from_iter(patterns.iter().map(|path| ("Prefix", path.as_str(), "a")));
    let open = |paths: &[_]| json!({"annotations": nginx(&[("use-regex", "true")]), "rules": [rule("h", paths)]});
    let annotations = nginx(&[("allowlist-source-range", "192.0.2.0/24")]);
    let protected =
        json!({"annotations": annotations, "rules": [rule("h", &[("Prefix", "/1/admin", "bb")])]});

    let cluster = Cluster::new(&[open(&paths), protected]);
    assert_eq!(cluster.lookup("h", "/1/admin"), Some(2));

    paths.push(("Prefix", "/extra", "a"));
    assert_eq!(Cluster::new(&[open(&paths)]).reasons("ns", 0), ["TooManyRules"]);
}

#[test]
fn change_compiles_only_the_ingresses_that_it_affects() {
    let site = |host: &str, path: &str, service: &str| {
        let backend = json!({"service": {"name": service, "port": {"number": 80}}});
        let paths = json!([{"path": path, "pathType": "Prefix", "backend": backend}]);
        json!({"rules": [{"host": host, "http": {"paths": paths}}]})
    };
    let route =
        |cluster: &Cluster, host| cluster.route(host, "/", &HeaderMap::new()).unwrap().unwrap();
    let mut cluster = Cluster::new(&[site("a.test", "/", "a"), site("b.test", "/", "bb")]);
    let untouched = route(&cluster, "b.test");

    let slice = json!({
        "metadata": {"labels": {"kubernetes.io/service-name": "a"}},
        "ports": [{"name": "web", "port": 7}], "endpoints": [{"addresses": ["10.0.0.1"]}],
    });
    cluster.change("EndpointSlice", "a", slice);
    assert_eq!(cluster.lookup("a.test", "/"), Some(7));

    cluster.change("Service", "a", json!({"spec": {"ports": [{"name": "web", "port": 81}]}}));
    assert!(!cluster.reasons("ns", 0).is_empty());
    cluster.change("Ingress", "i0", json!({"spec": site("a.test", "/", "ccc")}));
    assert_eq!(cluster.lookup("a.test", "/"), Some(3));

    // An access control that cannot be applied denies the other Ingresses of its host, and then of all that match.
    let denying = |host: &str, annotation: &str| json!({"metadata": {"annotations": {annotation: "missing"}}, "spec": site(host, "/admin", "ccc")});
    cluster.change(
        "Ingress",
        "i2",
        denying("a.test", "nginx.ingress.kubernetes.io/auth-tls-secret"),
    );
    assert_eq!(cluster.lookup("a.test", "/"), Some(DENIED));
    assert!(Arc::ptr_eq(&untouched, &route(&cluster, "b.test")));

    cluster.change("Ingress", "i2", denying("*.test", "haproxy.org/auth-type"));
    assert_eq!(cluster.lookup("b.test", "/"), Some(DENIED));
    cluster.change("Ingress", "i2", json!({"spec": site("c.test", "/", "ccc")}));
    assert_eq!([cluster.lookup("a.test", "/"), cluster.lookup("b.test", "/")], [Some(3), Some(2)]);
}
