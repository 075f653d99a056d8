//! A namespace gets no site of another one, even while that site has no Ingress.

use client::Key;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::ByteString;
use proptest::prelude::*;
use serde_json::{Value, json};

use super::{
    Api, HOST, backend, compiler, find_serving, ingress, parent, route, serving,
    unreserving_compiler,
};
use crate::routing::SocketId;

const WILDCARD: &str = "*.victim.test";

fn https_site(host: &str) -> Value {
    let mut spec = ingress(host, "/");
    spec["tls"] = json!([{"hosts": [host], "secretName": "tls"}]);
    json!({"metadata": {"annotations": {"kubernetes.io/tls-acme": "true"}}, "spec": spec})
}

/// Returns a cluster in which `victim` serves `host`.
fn cluster_with_site(host: &str) -> Api {
    let mut api = Api::new();
    api.put("Namespace", "", "victim", json!({}));
    api.put("Ingress", "victim", "web", https_site(host));
    api.restart();
    api
}

fn delete_site(api: &mut Api) {
    api.0.remove(&("Ingress".to_owned(), Key::new("victim", "web")));
}

fn claim<'a>(api: &'a mut Api, name: &str) -> &'a mut Value {
    api.0.get_mut(&("HostnameClaim".to_owned(), Key::new("", name))).expect("the claim exists")
}

fn day(number: i64) -> Timestamp {
    Timestamp::UNIX_EPOCH + SignedDuration::from_hours(24 * number)
}

#[test]
fn waiting_tenant_gets_nothing_while_the_owner_recreates_its_ingress() {
    for (site, attack) in [(HOST, HOST), (HOST, WILDCARD), (WILDCARD, HOST), (WILDCARD, WILDCARD)] {
        let mut api = cluster_with_site(site);
        if site != attack {
            api.confine("tenant");
        }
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
fn tenant_gets_no_reserved_name_through_a_shared_gateway() {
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
fn unused_claim_expires() {
    let mut api = cluster_with_site(HOST);
    api.put_spec("Ingress", "tenant", ingress(HOST, "/"));
    delete_site(&mut api);

    let mut compiler = compiler("n1");
    for (number, expected) in
        [(100, None), (115, None), (130, None), (131, Some("tenant")), (131, Some("tenant"))]
    {
        let table = api.compile_at(&mut compiler, day(number)).table;
        assert_eq!(find_serving(&table).as_deref(), expected, "day {number}");
    }
    assert_eq!(claim(&mut api, HOST)["spec"]["namespace"], "tenant");
}

#[test]
fn deleting_a_claim_releases_only_an_unused_name() {
    for (is_used, expected) in [(true, "victim"), (false, "tenant")] {
        let mut api = cluster_with_site(HOST);
        api.put_spec("Ingress", "tenant", ingress(HOST, "/"));
        if !is_used {
            delete_site(&mut api);
        }
        let mut compiler = compiler("n1");
        api.compile(&mut compiler);

        api.0.remove(&("HostnameClaim".to_owned(), Key::new("", HOST)));
        assert_eq!(serving(&api.compile(&mut compiler)), expected);
    }
}

#[test]
fn unused_name_is_free_at_once_if_names_are_not_reserved() {
    for name in [HOST, WILDCARD] {
        let mut api = cluster_with_site(HOST);
        delete_site(&mut api);
        api.restart();

        api.put("Ingress", "successor", "web", https_site(name));
        let table = api.compile(&mut unreserving_compiler());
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
        api.confine("tenant");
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
fn namespace_that_shares_a_name_inherits_neither_paths_nor_tls() {
    let mut api = Api::new();
    api.put("Ingress", "victim", "web", https_site(HOST));
    api.restart();
    api.share_all();
    api.put("Ingress", "tenant", "blog", json!({"spec": ingress(HOST, "/blog")}));
    api.restart();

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
fn share_lasts_until_it_is_removed_from_the_claim() {
    let mut api = cluster_with_site(HOST);
    api.put_spec("Ingress", "tenant", ingress(HOST, "/app"));

    for (shares, expected) in
        [(json!(["other"]), "victim"), (json!(["tenant"]), "tenant"), (json!([]), "victim")]
    {
        claim(&mut api, HOST)["spec"]["sharedWith"] = shares;
        for _ in 0..2 {
            assert_eq!(serving(&api.restart()), expected);
        }
    }
}

#[test]
fn administrators_claim_takes_a_name_from_its_user_and_never_expires() {
    let mut api = cluster_with_site(HOST);
    let mut compiler = compiler("n1");
    api.compile(&mut compiler);

    claim(&mut api, HOST)["spec"] = json!({"namespace": "tenant"});
    for number in [0, 100] {
        assert_eq!(find_serving(&api.compile_at(&mut compiler, day(number)).table), None);
    }
    api.put_spec("Ingress", "tenant", ingress(HOST, "/"));
    assert_eq!(serving(&api.compile(&mut compiler)), "tenant");
}

#[test]
fn later_namespace_of_the_owners_name_gets_no_share_and_its_deployer_nothing() {
    for (is_confined, former_uid, is_served, is_shared) in
        [(false, "", true, false), (true, "", false, true), (true, "first", true, true)]
    {
        let mut api = cluster_with_site(HOST);
        claim(&mut api, HOST)["spec"]["namespaceUID"] = "first".into();
        if is_confined {
            api.confine("victim");
        }
        let namespace = api.0.get_mut(&("Namespace".to_owned(), Key::new("", "victim"))).unwrap();
        namespace["metadata"]["annotations"] =
            json!({well_known::annotations::UNDELETED_FROM: former_uid});
        claim(&mut api, HOST)["spec"]["sharedWith"] = json!(["other"]);

        api.restart();
        assert_eq!(find_serving(&api.restart()).is_some(), is_served);
        assert_eq!(claim(&mut api, HOST)["spec"]["sharedWith"] == json!(["other"]), is_shared);
    }
}

#[test]
fn owners_and_shares_that_0_3_0_recorded_stay() {
    for owned in [HOST, WILDCARD] {
        let mut api = Api::new();
        for (namespace, claims) in [
            ("victim", json!([format!("host {owned}"), "former-host old.test until 2030-01-01"])),
            ("tenant", json!([format!("path web {HOST} prefix /app")])),
        ] {
            let data = json!({"claims.json": ByteString(claims.to_string().into_bytes())});
            let secret = json!({"type": super::SECRET_COPY_TYPE, "data": data});
            api.put("Secret", "kube-system", &format!("ironclad-routes-{namespace}"), secret);
        }
        api.put_spec("Ingress", "victim", ingress(owned, "/"));
        api.put_spec("Ingress", "tenant", ingress(HOST, "/app"));

        for _ in 0..3 {
            assert_eq!(serving(&api.restart()), "tenant", "{owned}");
        }
        assert_eq!(claim(&mut api, HOST)["spec"]["sharedWith"], json!(["tenant"]));
        assert_eq!(claim(&mut api, "old.test")["spec"]["namespace"], "victim");

        claim(&mut api, HOST)["spec"]["sharedWith"] = json!([]);
        assert_eq!(serving(&api.restart()), "victim", "{owned}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(40))]

    /// Each event is what the tenant asks for, whether the owner has its Ingress, and whether the process restarts.
    #[test]
    fn no_sequence_of_writes_gives_a_tenant_the_site_of_another(
        site in prop::sample::select(&[HOST, WILDCARD][..]),
        events in prop::collection::vec(
            (prop::sample::select(&[HOST, WILDCARD, ""][..]), any::<[bool; 3]>()),
            1..8,
        ),
    ) {
        let mut api = cluster_with_site(site);
        let mut process = compiler("n1");
        for (host, [is_route, has_site, restarts]) in events {
            delete_site(&mut api);
            if has_site {
                api.put("Ingress", "victim", "web", https_site(site));
            }
            if is_route {
                api.put_gateway("tenant", "HTTP", 80, 30_001);
                api.put_spec("HTTPRoute", "tenant", route(parent("Gateway", "tenant"), host, None));
            } else {
                api.put_spec("Ingress", "tenant", ingress(host, "/app"));
            }
            if restarts {
                process = compiler("n1");
            }

            let serving = find_serving(&api.compile(&mut process));
            prop_assert_eq!(serving.as_deref(), has_site.then_some("victim"));
        }
    }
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
fn waiting_tenant_does_not_displace_a_recreated_alias() {
    let mut site = https_site("main.victim.test");
    site["metadata"]["annotations"]["nginx.ingress.kubernetes.io/server-alias"] = HOST.into();
    let mut api = Api::new();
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
