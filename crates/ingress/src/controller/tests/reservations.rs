//! A deployer gets no site of another namespace while that site has no Ingress, or no host name.

use client::Key;
use jiff::{SignedDuration, Timestamp};
use serde_json::{Value, json};

use super::{Api, HOST, backend, compiler, find_serving, ingress, parent, route, serving};
use crate::routing::SocketId;

const WILDCARD: &str = "*.victim.test";
const RECORD: &str = "ironclad-routes-victim";

fn https_site(host: &str) -> Value {
    let mut spec = ingress(host, "/");
    spec["tls"] = json!([{"hosts": [host], "secretName": "tls"}]);
    json!({"metadata": {"annotations": {"kubernetes.io/tls-acme": "true"}}, "spec": spec})
}

/// Returns a cluster in which `victim` serves `host`, and `tenant` has a deployer.
fn cluster_with_site(host: &str) -> Api {
    let mut api = Api::new();
    api.confine("tenant");
    api.put("Ingress", "victim", "web", https_site(host));
    api.restart();
    api
}

fn delete_site(api: &mut Api) {
    api.0.remove(&("Ingress".to_owned(), Key::new("victim", "web")));
}

fn day(number: i64) -> Timestamp {
    Timestamp::UNIX_EPOCH + SignedDuration::from_hours(24 * number)
}

#[test]
fn waiting_deployer_gets_nothing_while_the_owner_recreates_its_ingress() {
    for (site, attack) in [(HOST, HOST), (HOST, WILDCARD), (WILDCARD, HOST), (WILDCARD, WILDCARD)] {
        let mut api = cluster_with_site(site);
        api.confine("victim");
        api.put("Ingress", "tenant", "web", https_site(attack));
        api.restart();

        delete_site(&mut api);
        for _ in 0..2 {
            let table = api.restart();
            assert_eq!(find_serving(&table), None, "{site} {attack}");
            assert_eq!(table.ports[&SocketId::Https].tls_hosts(HOST).count(), 0, "{site} {attack}");
            assert!(table.acme_hosts.is_empty(), "{site} {attack}");
        }

        api.put("Ingress", "victim", "web", https_site(site));
        let table = api.restart();
        assert_eq!(serving(&table), "victim", "{site} {attack}");
        assert_eq!(Vec::from_iter(&table.acme_hosts), [site], "{attack}");
    }
}

#[test]
fn deployer_gets_no_reserved_name_through_a_shared_gateway() {
    let mut api = cluster_with_site(HOST);
    api.put_gateway("shared", "HTTP", 80, 30_001);
    api.put_spec("HTTPRoute", "tenant", route(parent("Gateway", "shared"), HOST, None));
    assert_eq!(serving(&api.restart()), "victim");

    delete_site(&mut api);
    for _ in 0..2 {
        assert_eq!(find_serving(&api.restart()), None);
    }
}

#[test]
fn reservation_expires_with_its_record() {
    let mut api = cluster_with_site(HOST);
    api.put_spec("Ingress", "tenant", ingress(HOST, "/"));
    delete_site(&mut api);

    let mut compiler = compiler("n1");
    for (number, expected) in [(100, None), (115, None), (130, None), (131, Some("tenant"))] {
        let table = api.compile_at(&mut compiler, day(number)).table;
        assert_eq!(find_serving(&table).as_deref(), expected, "day {number}");
    }
    assert!(!api.names_of("Secret").contains(RECORD));
}

#[test]
fn deleting_a_record_releases_only_its_unused_names() {
    for (is_used, expected) in [(true, "victim"), (false, "tenant")] {
        let mut api = cluster_with_site(HOST);
        api.put_spec("Ingress", "tenant", ingress(HOST, "/"));
        if !is_used {
            delete_site(&mut api);
        }
        let mut compiler = compiler("n1");
        api.compile(&mut compiler);

        api.0.remove(&("Secret".to_owned(), Key::new("kube-system", RECORD)));
        assert_eq!(serving(&api.compile(&mut compiler)), expected);
    }
}

#[test]
fn namespace_without_a_deployer_takes_an_unused_name_at_once() {
    for name in [HOST, WILDCARD] {
        let mut api = cluster_with_site(HOST);
        delete_site(&mut api);
        api.restart();

        api.put("Ingress", "successor", "web", https_site(name));
        let table = api.restart();
        assert_eq!(serving(&table), "successor", "{name}");
        assert_eq!(Vec::from_iter(&table.acme_hosts), [name]);
    }
}

#[test]
fn deployers_rule_needs_a_host_name() {
    let mut named = ingress(HOST, "/api");
    named["defaultBackend"] = backend();

    for (spec, is_served) in [
        (ingress("", "/app"), false),
        (ingress("*.0.2.1", "/"), false),
        (json!({"defaultBackend": backend()}), false),
        (named, true),
    ] {
        let mut api = Api::new();
        api.confine("tenant");
        api.put_spec("Ingress", "tenant", spec.clone());

        let output = api.compile_at(&mut compiler("n1"), day(0));
        let mut problems = output.builder.problems.of("Ingress", &Key::new("tenant", "web"));
        assert_eq!(problems.any(|problem| problem.reason == "HostRequired"), !is_served, "{spec}");
        assert_eq!(find_serving(&output.table).is_some(), is_served, "{spec}");
    }
}

#[test]
fn rule_without_a_host_name_from_before_the_grant_is_still_served() {
    let mut api = Api::new();
    api.put_spec("Ingress", "tenant", ingress("", "/"));
    api.restart();

    api.confine("tenant");
    for _ in 0..2 {
        assert_eq!(serving(&api.restart()), "tenant");
    }
}

#[test]
fn deployer_holds_no_path_of_a_name_that_it_does_not_own() {
    for (name, shares_hosts) in [(WILDCARD, "false"), (HOST, "true")] {
        let mut api = cluster_with_site("blog.victim.test");
        let metadata = json!({"annotations": {"ironclad.io/share-hosts": shares_hosts}});
        api.put(
            "Ingress",
            "tenant",
            "web",
            json!({"metadata": metadata, "spec": ingress(name, "/")}),
        );
        api.restart();

        api.put("Ingress", "victim", "later", https_site(name));
        assert_eq!(serving(&api.restart()), "victim", "{name}");
    }
}

#[test]
fn deployer_that_shares_a_name_inherits_neither_paths_nor_tls() {
    let mut api = Api::new();
    api.put("Ingress", "victim", "web", https_site(HOST));
    api.restart();
    api.put("Ingress", "tenant", "blog", json!({"spec": ingress(HOST, "/blog")}));
    api.restart();

    api.confine("tenant");
    api.put("Ingress", "tenant", "web", https_site(HOST));
    api.restart();
    delete_site(&mut api);
    let table = api.restart();
    assert_eq!(find_serving(&table), None);
    assert_eq!(table.ports[&SocketId::Https].tls_hosts(HOST).count(), 0);

    api.put("Ingress", "victim", "web", https_site(HOST));
    assert_eq!(serving(&api.restart()), "victim");
}

#[test]
fn reservation_outlasts_the_last_deployer() {
    let mut api = cluster_with_site(HOST);
    delete_site(&mut api);
    api.restart();
    api.0.remove(&("Namespace".to_owned(), Key::new("", "tenant")));
    api.restart();

    api.confine("tenant");
    api.put_spec("Ingress", "tenant", ingress(HOST, "/"));
    assert_eq!(find_serving(&api.restart()), None);
}

#[test]
fn owner_releases_a_wildcard_by_sharing_it() {
    let mut api = cluster_with_site(WILDCARD);
    let mut shared = https_site(WILDCARD);
    shared["metadata"]["annotations"]["ironclad.io/share-hosts"] = "true".into();
    api.put("Ingress", "victim", "web", shared);
    api.restart();

    api.put_spec("Ingress", "tenant", ingress(HOST, "/"));
    assert_eq!(serving(&api.restart()), "tenant");
}

#[test]
fn waiting_deployer_does_not_displace_a_recreated_alias() {
    let mut site = https_site("main.victim.test");
    site["metadata"]["annotations"]["nginx.ingress.kubernetes.io/server-alias"] = HOST.into();
    let mut api = Api::new();
    api.confine("tenant");
    api.put("Ingress", "victim", "web", site.clone());
    api.restart();

    api.put_spec("Ingress", "tenant", ingress(HOST, "/"));
    delete_site(&mut api);
    api.restart();

    api.put("Ingress", "victim", "web", site);
    assert_eq!(serving(&api.restart()), "victim");
}

#[test]
fn canary_is_told_that_its_host_is_reserved() {
    let mut api = cluster_with_site(HOST);
    let metadata = json!({"annotations": {"nginx.ingress.kubernetes.io/canary": "true"}});
    api.put_spec("Ingress", "tenant", ingress(HOST, "/"));
    api.put(
        "Ingress",
        "tenant",
        "canary",
        json!({"metadata": metadata, "spec": ingress(HOST, "/")}),
    );

    let output = api.compile_at(&mut compiler("n1"), day(0));
    let mut problems = output.builder.problems.of("Ingress", &Key::new("tenant", "canary"));
    assert!(problems.any(|problem| problem.reason == "HostReserved"));
}
