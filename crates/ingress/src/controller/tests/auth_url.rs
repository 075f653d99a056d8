//! Which rule answers an `auth-url` if other namespaces and Gateways share its host.

use client::Key;
use http::{HeaderMap, Method};
use k8s_openapi::api::networking::v1::Ingress;
use serde_json::{Value, json};

use super::{Api, HOST, backend, ingress, parent};
use crate::controller::nginx_check::unanswered_auth_url;
use crate::routing::auth_url::ProtectedRequest;
use crate::routing::{Origin, RouteQuery};

const LOGIN_HOST: &str = "sso.victim.test";
const USE_REGEX: &str = "nginx.ingress.kubernetes.io/use-regex";

/// Returns a cluster whose namespace `victim` has a catch-all on [`LOGIN_HOST`].
fn with_catch_all(annotations: Value) -> Api {
    let mut api = Api::new();
    let site = json!({"metadata": {"annotations": annotations}, "spec": ingress(LOGIN_HOST, "/")});
    api.put("Ingress", "victim", "site", site);
    api.restart();
    api
}

/// Returns whether a rule of `victim` answers an `auth-url` for `path` on [`LOGIN_HOST`].
fn is_answered(api: &mut Api, path: &str) -> bool {
    let request = RouteQuery {
        host: LOGIN_HOST,
        path,
        query: "",
        method: &Method::GET,
        headers: &HeaderMap::new(),
        only_namespace: Some("victim"),
    };
    let ingress = Origin::of(&Ingress::default());
    let protected = ProtectedRequest { ingress: &ingress, host: HOST, path: "/" };
    api.restart().auth_rule(request, protected).is_some()
}

#[test]
fn catch_all_answers_no_auth_url_that_another_namespace_names() {
    for (host, path_type, path, is_expected) in [
        (LOGIN_HOST, "Exact", "/auth", false),
        (LOGIN_HOST, "Prefix", "/AUTH", false),
        (LOGIN_HOST, "Prefix", "/(auth|login)/.*", false),
        (LOGIN_HOST, "Prefix", "/auth/(?!metrics).*", false),
        (LOGIN_HOST, "Prefix", "/blog/(?!drafts).*", true),
        (LOGIN_HOST, "Prefix", "/blog", true),
        (LOGIN_HOST, "Prefix", "/(.*)", true),
        ("*.victim.test", "Prefix", "/auth", true),
        ("", "Prefix", "/auth", true),
    ] {
        let mut api = with_catch_all(json!({USE_REGEX: "true"}));
        let mut spec = ingress(host, path);
        spec["rules"][0]["http"]["paths"][0]["pathType"] = path_type.into();
        let annotations = json!({USE_REGEX: path.contains('(').to_string()});
        api.put(
            "Ingress",
            "sso",
            "web",
            json!({"metadata": {"annotations": annotations}, "spec": spec}),
        );

        assert_eq!(is_answered(&mut api, "/auth/verify"), is_expected, "{host}{path}");
    }
}

#[test]
fn deployer_cannot_block_the_logins_of_another_namespace() {
    for path in ["/auth", "/auth/(?!metrics).*"] {
        let mut api = with_catch_all(json!({}));
        api.confine("shop");
        let metadata = json!({"annotations": {USE_REGEX: "true"}});
        api.put(
            "Ingress",
            "shop",
            "web",
            json!({"metadata": metadata, "spec": ingress(LOGIN_HOST, path)}),
        );

        assert!(is_answered(&mut api, "/auth/verify"), "{path}");
    }
}

#[test]
fn catch_all_answers_no_auth_url_that_an_http_listener_serves() {
    for (path, is_expected) in [("/auth", false), ("/", true)] {
        let mut api = with_catch_all(json!({}));
        let listener = json!({"name": "http", "protocol": "HTTP", "port": 80});
        let gateway = json!({"gatewayClassName": "ironclad", "listeners": [listener]});
        api.put_spec("Gateway", "victim", gateway);
        let route = json!({
            "parentRefs": [parent("Gateway", "victim")], "hostnames": [LOGIN_HOST],
            "rules": [{"matches": [{"path": {"type": "PathPrefix", "value": path}}]}],
        });
        api.put_spec("HTTPRoute", "victim", route);

        assert_eq!(is_answered(&mut api, "/auth/verify"), is_expected, "{path}");
    }
}

#[test]
fn rule_for_any_host_answers_no_auth_url() {
    for spec in [ingress("", "/"), json!({"defaultBackend": backend()})] {
        let mut api = Api::new();
        api.put("Ingress", "victim", "site", json!({"spec": ingress(LOGIN_HOST, "/blog")}));
        api.put_spec("Ingress", "victim", spec.clone());

        assert!(!is_answered(&mut api, "/auth/verify"), "{spec}");
    }
}

#[test]
fn nginx_check_reports_an_auth_url_that_no_rule_answers() {
    for (url_host, other_host, other_path, is_reported) in [
        ("$host", HOST, "/", true),
        (HOST, HOST, "/", true),
        ("$host", HOST, "/auth", false),
        ("$host", HOST, "/auth(/|$)(.*)", true),
        (LOGIN_HOST, LOGIN_HOST, "/", false),
        ("example.com", HOST, "/", false),
    ] {
        let mut api = Api::new();
        let url = format!("https://{url_host}/auth/verify?rd=$request_uri");
        let metadata = json!({"annotations": {"nginx.ingress.kubernetes.io/auth-url": url}});
        let private = json!({"metadata": metadata, "spec": ingress(HOST, "/private")});
        api.put("Ingress", "victim", "private", private);
        let mut other = json!({"spec": ingress(other_host, other_path)});
        if other_path.contains('(') {
            other["metadata"]["annotations"] =
                json!({"nginx.ingress.kubernetes.io/rewrite-target": "/$2"});
        }
        api.put("Ingress", "victim", "other", other);

        let table = api.restart();
        let private = api.0[&("Ingress".to_owned(), Key::new("victim", "private"))].clone();
        let problem = unanswered_auth_url(&client::json::from_value(private).unwrap(), &table);
        assert_eq!(problem.is_some(), is_reported, "{url} with {other_host}{other_path}");
    }
}
