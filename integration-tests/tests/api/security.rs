//! Users who try to have more than they were given, and requests that are made to do harm.

use std::time::Duration;

use futures::{FutureExt as _, StreamExt as _};
use http_body_util::{BodyStream, StreamBody};
use hyper::body::Incoming;
use hyper::{Method, Request};
use integration_tests::apiservers::{Events, Rest, Servers};
use integration_tests::store_cluster::soon;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;
use tower::ServiceExt as _;

const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1";
const HERE: &str = "/api/v1/namespaces/default";
const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";

async fn start() -> (Servers, Rest) {
    let servers = Servers::start(1).await.unwrap();
    let admin = servers.rest(0).await.unwrap();
    (servers, admin)
}

/// Sends `METHOD path`, and returns an answer that has the code `wanted`.
async fn ask(who: &Rest, line: &str, body: impl ToString, wanted: u16) -> Value {
    let (method, path) = line.split_once(' ').unwrap();
    let (code, answer) = who.ask(method.parse().unwrap(), path, body.to_string()).await.unwrap();
    assert_eq!(code, wanted, "{line}: {:.500}", answer.to_string());
    answer
}

async fn until(who: &Rest, path: &str, wanted: u16) {
    let answered = async || {
        let (code, _) = who.ask(Method::GET, path, "").await?;
        anyhow::ensure!(code == wanted, "{code}");
        Ok(())
    };
    soon(path, answered).await.unwrap();
}

fn named(name: &str) -> Value {
    json!({"metadata": {"name": name}})
}

fn binding(role: &str) -> Value {
    json!({"metadata": {"name": "eve"}, "roleRef": {"kind": "ClusterRole", "name": role}, "subjects": [{"kind": "User", "name": "eve"}]})
}

/// A user who has one rule in the namespace `default`.
async fn eve(admin: &Rest, mut rule: Value) -> Rest {
    rule["apiGroups"] = json!(["*"]);
    ask(
        admin,
        &format!("POST {RBAC}/clusterroles"),
        json!({"metadata": {"name": "eve"}, "rules": [rule]}),
        201,
    )
    .await;
    ask(admin, &format!("POST {RBAC}/namespaces/default/rolebindings"), binding("eve"), 201).await;
    admin.with("impersonate-user", "eve")
}

#[tokio::test]
async fn all_rights_in_a_namespace_are_none_outside() {
    let (_servers, admin) = start().await;
    let eve = eve(&admin, json!({"resources": ["*"], "verbs": ["*"]})).await;
    let within = format!("{RBAC}/namespaces/default/clusterrolebindings");
    let (code, _) =
        eve.ask(Method::POST, &within, binding("cluster-admin").to_string()).await.unwrap();
    assert!(matches!(code, 403 | 404), "{code}");

    ask(&admin, "POST /api/v1/namespaces", named("a"), 201).await;
    for name in ["one", "two"] {
        ask(&admin, "POST /api/v1/namespaces/a/secrets", named(name), 201).await;
    }
    let page = ask(&admin, "GET /api/v1/secrets?limit=1", "", 200).await;
    ask(&eve, &format!("POST {HERE}/secrets"), named("own"), 201).await;
    let token = page["metadata"]["continue"].as_str().unwrap();
    ask(&eve, &format!("GET {HERE}/secrets?continue={token}"), "", 400).await;
}

#[tokio::test]
async fn a_right_to_one_name_shows_no_other() {
    let (_servers, admin) = start().await;
    for name in ["another", "own"] {
        ask(&admin, &format!("POST {HERE}/secrets"), named(name), 201).await;
    }
    let rule = json!({"resources": ["secrets", "pods/exec"], "resourceNames": ["own"], "verbs": ["get", "list", "watch"]});
    let eve = eve(&admin, rule).await;
    let mut events =
        Events::watch(&eve, "/api/v1/watch/namespaces/default/secrets/own").await.unwrap();
    assert_eq!(events.next().await.unwrap()["object"]["metadata"]["name"], "own");
    ask(&eve, &format!("GET {HERE}/pods/own/exec?command=sh&stdout=1"), "", 403).await;

    let node =
        admin.with("impersonate-user", "system:node:n").with("impersonate-group", "system:nodes");
    ask(&node, "GET /api/v1/secrets?fieldSelector=metadata.name=own", "", 403).await;
}

#[tokio::test]
async fn small_bodies_do_not_grow_without_end() {
    let (servers, admin) = start().await;
    let create = format!("POST {HERE}/configmaps");
    let twice = vec![r#""a":0"#; 100_000].join(",");
    let long = "k".repeat(500_000);
    ask(
        &admin,
        &create,
        format!(r#"{{"metadata":{{"name":"m"}},"x":{{"{long}":{{{twice}}}}}}}"#),
        201,
    )
    .await;

    let doubled = (1..50).map(|n| format!("a{n}: &a{n} [*a{m}, *a{m}]", m = n - 1));
    let yaml = format!("a0: &a0 x\n{}", doubled.collect::<Vec<_>>().join("\n"));
    ask(&admin.with("content-type", "application/yaml"), &create, yaml, 400).await;

    let copies = (0..50)
        .map(|n| json!({"op": "copy", "from": "/metadata", "path": format!("/metadata/c{n}")}));
    let patching = admin.with("content-type", "application/json-patch+json");
    ask(&patching, &format!("PATCH {HERE}/configmaps/m"), Value::from_iter(copies), 422).await;
    assert!(servers.resident_mib(0).unwrap() < 500);
}

#[tokio::test]
async fn a_crowd_gets_exactly_what_a_quota_has() {
    let (_servers, admin) = start().await;
    let hard = json!({"configmaps": "200"});
    ask(
        &admin,
        &format!("POST {HERE}/resourcequotas"),
        json!({"metadata": {"name": "q"}, "spec": {"hard": hard}}),
        201,
    )
    .await;
    let counted = json!({"status": {"hard": hard, "used": {"configmaps": "0"}}});
    ask(&admin, &format!("PATCH {HERE}/resourcequotas/q/status"), counted, 200).await;
    let maps = format!("{HERE}/configmaps");
    until(&admin, &maps, 200).await;
    let crowd =
        (0..240).map(|n| admin.ask(Method::POST, &maps, named(&format!("m{n}")).to_string()));
    let answers = futures::future::try_join_all(crowd).await.unwrap();
    assert_eq!(
        [201, 403].map(|code| answers.iter().filter(|answer| answer.0 == code).count()),
        [200, 40]
    );
}

#[tokio::test]
async fn of_a_crowd_that_patches_one_object_none_is_turned_away() {
    let (_servers, admin) = start().await;
    ask(&admin, &format!("POST {HERE}/configmaps"), named("one"), 201).await;
    let line = format!("PATCH {HERE}/configmaps/one");
    let crowd = (0..200).map(|n| ask(&admin, &line, json!({"data": {n.to_string(): ""}}), 200));
    futures::future::join_all(crowd).await;
    let map = ask(&admin, &format!("GET {HERE}/configmaps/one"), "", 200).await;
    assert_eq!(map["data"].as_object().unwrap().len(), 200);
}

/// Serves the store at another address, where all that its watches bring comes late.
async fn late_watches(store: &str, ctx: &daemon::Context) -> String {
    let store = daemon::net::channel::connect(store, None).unwrap();
    let relay = tower::service_fn(move |request: Request<Incoming>| {
        let late =
            Duration::from_millis(if request.uri().path().ends_with("/Watch") { 150 } else { 0 });
        let answer = store.clone().oneshot(request.map(tonic::body::Body::new));
        async move {
            let held = move |frame| tokio::time::sleep(late).map(|()| frame);
            let answer = answer.await.unwrap();
            Ok(answer.map(|body| StreamBody::new(BodyStream::new(body).map(held).buffered(1000))))
        }
    });
    let listener = daemon::net::server::bind("127.0.0.1:0", false).await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    ctx.tasks.job(daemon::net::server::serve(listener, None, relay, ctx.clone()));
    url
}

/// A client of a server whose cache is behind the store, and one of another server.
async fn behind() -> (Servers, Rest, Rest) {
    let mut servers = Servers::prepare(2).unwrap();
    servers.start_store().unwrap();
    servers.start_server(0).unwrap();
    servers.ready(0).await.unwrap();
    let ctx = daemon::Context::new(CancellationToken::new());
    let store = late_watches(&format!("http://{}", servers.store_address()), &ctx).await;
    servers.settings.push(format!("store.endpoints={store}"));
    servers.start_server(1).unwrap();
    servers.ready(1).await.unwrap();
    let (late, other) = (servers.rest(1).await.unwrap(), servers.rest(0).await.unwrap());
    (servers, late, other)
}

fn pod() -> Value {
    json!({"metadata": {"name": "pod"}, "spec": {"containers": [{"name": "c", "image": "i"}]}})
}

fn restricted(name: &str) -> Value {
    json!({"metadata": {"name": name, "labels": {"pod-security.kubernetes.io/enforce": "restricted"}}})
}

#[tokio::test]
async fn what_requests_are_judged_by_counts_for_the_very_next() {
    let (_servers, admin, _) = behind().await;
    ask(&admin, &format!("POST {HERE}/serviceaccounts"), named("default"), 201).await;
    let mut range = named("range");
    range["spec"] = json!({"limits": [{"type": "Container", "default": {"cpu": "1"}}]});
    ask(&admin, &format!("POST {HERE}/limitranges"), range, 201).await;
    let made = ask(&admin, &format!("POST {HERE}/pods"), pod(), 201).await;
    assert_eq!(made["spec"]["containers"][0]["resources"]["limits"]["cpu"], "1");

    ask(&admin, &format!("PATCH {HERE}"), restricted("default"), 200).await;
    ask(&admin, &format!("POST {HERE}/pods"), pod(), 403).await;

    let eve = eve(&admin, json!({"resources": ["pods"], "verbs": ["list"]})).await;
    ask(&eve, &format!("GET {HERE}/pods"), "", 200).await;
    ask(&admin, &format!("DELETE {RBAC}/namespaces/default/rolebindings/eve"), "", 200).await;
    ask(&eve, &format!("GET {HERE}/pods"), "", 403).await;
}

#[tokio::test]
async fn a_pod_that_another_server_has_just_made_is_changed_by_the_rules_of_its_namespace() {
    let (_servers, late, other) = behind().await;
    let (mut pod, new) = (pod(), "/api/v1/namespaces/new");
    pod["spec"]["containers"][0]["securityContext"] = json!({
        "allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"]},
        "runAsNonRoot": true, "seccompProfile": {"type": "RuntimeDefault"},
    });
    ask(&other, "POST /api/v1/namespaces", restricted("new"), 201).await;
    ask(&other, &format!("POST {new}/serviceaccounts"), named("default"), 201).await;
    ask(&other, &format!("POST {new}/pods"), pod, 201).await;
    let shell = json!({"spec": {"ephemeralContainers": [{"name": "shell", "image": "i"}]}});
    let refusal =
        ask(&late, &format!("PATCH {new}/pods/pod/ephemeralcontainers"), shell, 403).await;
    assert!(refusal.to_string().contains("violates PodSecurity"), "{refusal}");
}

#[tokio::test]
async fn a_namespace_that_another_server_has_just_made_counts_as_it_is() {
    let (_servers, late, other) = behind().await;
    let (all, new) = ("POST /api/v1/namespaces", "/api/v1/namespaces/new");
    ask(&other, all, restricted("new"), 201).await;
    ask(&other, &format!("POST {new}/serviceaccounts"), named("default"), 201).await;
    let refusal = ask(&late, &format!("POST {new}/pods"), pod(), 403).await;
    assert!(refusal.to_string().contains("violates PodSecurity"), "{refusal}");

    ask(&other, &format!("DELETE {new}"), "", 200).await;
    ask(&late, &format!("GET {new}"), "", 200).await;
    ask(&late, &format!("POST {new}/configmaps"), named("one"), 403).await;
    ask(&other, &format!("PUT {new}/finalize"), named("new"), 200).await;
    ask(&other, all, named("new"), 201).await;
    ask(&late, &format!("POST {new}/configmaps"), named("one"), 201).await;
}

#[tokio::test]
async fn nothing_is_made_in_what_another_server_has_just_deleted() {
    let (_servers, late, other) = behind().await;
    let new = "/api/v1/namespaces/new";
    ask(&late, "POST /api/v1/namespaces", named("new"), 201).await;
    ask(&other, &format!("PATCH {new}"), restricted("new"), 200).await;
    ask(&late, &format!("POST {new}/secrets"), named("one"), 201).await;
    ask(&other, &format!("DELETE {new}"), "", 200).await;
    let refusal = ask(&late, &format!("POST {new}/secrets"), named("two"), 403).await;
    assert_eq!(refusal["details"]["causes"][0]["reason"], "NamespaceTerminating");

    let toys = "/apis/example.com/v1/toys";
    let toy = |name| {
        let metadata = json!({"name": name, "finalizers": ["example.com/hold"]});
        json!({"apiVersion": "example.com/v1", "kind": "Toy", "metadata": metadata})
    };
    let definition = definition("toys", "example.com", &json!({}));
    ask(&other, &format!("POST {DEFINITIONS}"), definition, 201).await;
    until(&late, toys, 200).await;
    ask(&late, &format!("POST {toys}"), toy("one"), 201).await;
    ask(&other, &format!("DELETE {DEFINITIONS}/toys.example.com"), "", 200).await;
    let applying = late.with("content-type", "application/apply-patch+yaml");
    let apply = format!("PATCH {toys}/two?fieldManager=m&dryRun=All");
    for (who, line) in [(&late, format!("POST {toys}")), (&applying, apply)] {
        let refusal = ask(who, &line, toy("two"), 403).await;
        let why = "create not allowed while custom resource definition is terminating";
        assert_eq!(refusal["message"], format!("toys.example.com \"two\" is forbidden: {why}"));
    }
}

fn definition(plural: &str, group: &str, properties: &Value) -> Value {
    let schema = json!({"openAPIV3Schema": {"type": "object", "properties": properties}});
    json!({
        "metadata": {"name": format!("{plural}.{group}"), "annotations": {"api-approved.kubernetes.io": "unapproved"}},
        "spec": {"group": group, "scope": "Cluster", "names": {"plural": plural, "kind": "Toy"},
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}]},
    })
}

#[tokio::test]
async fn a_definition_takes_no_built_in_name_and_ends_with_its_last_object() {
    let (_servers, admin) = start().await;
    let fields =
        json!({"size": {"type": "string"}, "free": {"x-kubernetes-preserve-unknown-fields": true}});
    for (plural, group) in [("clusterroles", "rbac.authorization.k8s.io"), ("toys", "example.com")]
    {
        ask(&admin, &format!("POST {DEFINITIONS}"), definition(plural, group, &fields), 201).await;
    }
    let toys = "/apis/example.com/v1/toys";
    until(&admin, toys, 200).await;
    ask(&admin, &format!("GET {RBAC}/clusterroles/admin"), "", 200).await;

    let metadata = json!({"name": "t", "finalizers": ["example.com/hold"]});
    let mut toy = json!({"apiVersion": "example.com/v1", "kind": "Toy", "metadata": metadata, "size": null, "free": [1]});
    let applying = admin.with("content-type", "application/apply-patch+yaml");
    let apply = format!("PATCH {toys}/t?fieldManager=m");
    ask(&applying, &apply, &toy, 422).await;
    toy["size"] = json!("small");
    assert_eq!(ask(&applying, &apply, &toy, 201).await["free"], toy["free"]);

    let mut events = Events::watch(
        &admin,
        &format!("{toys}?watch=1&sendInitialEvents=false&resourceVersionMatch=NotOlderThan"),
    )
    .await
    .unwrap();
    ask(&admin, &format!("DELETE {DEFINITIONS}/toys.example.com"), "", 200).await;
    assert_eq!(events.next().await.unwrap()["type"], "MODIFIED");
    ask(&admin, &format!("PATCH {toys}/t"), json!({"metadata": {"finalizers": null}}), 200).await;
    until(&admin, &format!("{DEFINITIONS}/toys.example.com"), 404).await;
}

#[tokio::test]
async fn what_services_have_claimed_comes_back() {
    let (_servers, admin) = start().await;
    let ports = json!([{"name": "t", "port": 53}, {"name": "u", "port": 53, "protocol": "UDP"}]);
    let service = json!({"metadata": {"name": "s"}, "spec": {"type": "NodePort", "ports": ports}});
    let spec = &ask(&admin, &format!("POST {HERE}/services"), service, 201).await["spec"];
    assert_eq!(spec["ports"][0]["nodePort"], spec["ports"][1]["nodePort"]);
    let claim =
        format!("/apis/networking.k8s.io/v1/ipaddresses/{}", spec["clusterIP"].as_str().unwrap());
    let paths = [claim, format!("{HERE}/services/kubernetes")];
    for path in &paths {
        ask(&admin, &format!("DELETE {path}"), "", 200).await;
    }
    for path in &paths {
        until(&admin, path, 200).await;
    }
}

#[tokio::test]
async fn of_services_that_want_the_same_hundreds_of_node_ports_one_gets_them() {
    let (_servers, admin) = start().await;
    let port = |n| json!({"name": format!("p{n}"), "port": n, "nodePort": 30_000 + n});
    let spec = json!({"type": "NodePort", "ports": Value::from_iter((1..300).map(port))});
    let service = json!({"metadata": {"generateName": "s", "labels": {"a": "b"}}, "spec": spec});
    let services = format!("{HERE}/services");
    for _ in 0..2 {
        let rivals = (0..3).map(|_| admin.ask(Method::POST, &services, service.to_string()));
        let answers = futures::future::try_join_all(rivals).await.unwrap();
        assert_eq!([201, 422].map(|code| answers.iter().filter(|a| a.0 == code).count()), [1, 2]);
        ask(&admin, &format!("DELETE {services}?labelSelector=a"), "", 200).await;
        ask(&admin, &format!("GET {services}"), "", 200).await;
    }
}

#[tokio::test]
async fn a_flood_of_changes_expires_old_versions_but_not_the_watches_of_others() {
    let (_servers, admin) = start().await;
    let maps = format!("{HERE}/configmaps");
    let large = json!({"metadata": {"name": "large"}, "data": {"a": "x".repeat(1_000_000)}});
    let made = ask(&admin, &format!("POST {maps}"), large, 201).await;
    let version = made["metadata"]["resourceVersion"].as_str().unwrap();
    let path = format!("{maps}?watch=1&resourceVersion={version}&fieldSelector=metadata.name=m");
    let mut early = Events::watch(&admin, &path).await.unwrap();
    for n in 0..70 {
        ask(&admin, &format!("PATCH {maps}/large"), json!({"data": {"n": n.to_string()}}), 200)
            .await;
    }
    ask(&admin, &format!("POST {maps}"), named("m"), 201).await;
    assert_eq!(early.next().await.unwrap()["type"], "ADDED");
    let mut late = Events::watch(&admin, &path).await.unwrap();
    assert_eq!(late.next().await.unwrap()["object"]["code"], 410);
}

#[tokio::test]
async fn what_is_established_is_served_while_others_are_still_being_defined() {
    let (_servers, admin) = start().await;
    let mut events = Events::watch(&admin, &format!("{DEFINITIONS}?watch=1")).await.unwrap();
    let toys = (0..8).map(|n| definition("toys", &format!("g{n}.example.com"), &json!({})));
    let made = toys.map(|toy| admin.ask(Method::POST, DEFINITIONS, toy.to_string()));
    let used = async {
        for _ in 0..16 {
            let event = events.next().await.unwrap();
            if event["type"] == "MODIFIED" {
                let group = event["object"]["spec"]["group"].as_str().unwrap();
                ask(&admin, &format!("GET /apis/{group}/v1"), "", 200).await;
            }
        }
    };
    tokio::join!(futures::future::try_join_all(made), used).0.unwrap();
}
