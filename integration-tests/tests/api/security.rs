//! API server security: privilege escalation, resource exhaustion, and races with a stale watch
//! cache.

use std::time::Duration;

use daemon::net::server::Transport;
use futures::{FutureExt as _, StreamExt as _};
use http_body_util::{BodyStream, StreamBody};
use hyper::body::Incoming;
use hyper::{Method, Request};
use integration_tests::apiservers::{ApiServers, RestClient, WatchStream};
use serde_json::{Value, json};
use testkit::wait::eventually;
use tokio_util::sync::CancellationToken;
use tower::ServiceExt as _;

const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1";
const DEFAULT_NAMESPACE_PATH: &str = "/api/v1/namespaces/default";
const CRDS_PATH: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";

async fn start() -> (ApiServers, RestClient) {
    let servers = ApiServers::start(1).await.unwrap();
    let admin = servers.rest(0).await.unwrap();
    (servers, admin)
}

/// Sends `METHOD path`, asserts that the status is `wanted`, and returns the body.
async fn expect_status(client: &RestClient, line: &str, body: impl ToString, wanted: u16) -> Value {
    let (method, path) = line.split_once(' ').unwrap();
    let (code, response) =
        client.request(method.parse().unwrap(), path, body.to_string()).await.unwrap();
    assert_eq!(code, wanted, "{line}: {:.500}", response.to_string());
    response
}

async fn wait_for_status(client: &RestClient, path: &str, wanted: u16) {
    let has_status = async || {
        let (code, _) = client.request(Method::GET, path, "").await?;
        anyhow::ensure!(code == wanted, "{code}");
        Ok(())
    };
    eventually(path, has_status).await.unwrap();
}

fn named(name: &str) -> Value {
    json!({"metadata": {"name": name}})
}

fn binding(role: &str) -> Value {
    json!({"metadata": {"name": "eve"}, "roleRef": {"kind": "ClusterRole", "name": role}, "subjects": [{"kind": "User", "name": "eve"}]})
}

/// Returns a client for a user with one RBAC rule in the `default` namespace.
async fn user_with_rule(admin: &RestClient, mut rule: Value) -> RestClient {
    rule["apiGroups"] = json!(["*"]);
    expect_status(
        admin,
        &format!("POST {RBAC}/clusterroles"),
        json!({"metadata": {"name": "eve"}, "rules": [rule]}),
        201,
    )
    .await;

    expect_status(
        admin,
        &format!("POST {RBAC}/namespaces/default/rolebindings"),
        binding("eve"),
        201,
    )
    .await;

    admin.with_header("impersonate-user", "eve")
}

#[tokio::test]
async fn namespace_admin_has_no_access_outside_the_namespace() {
    let (_servers, admin) = start().await;
    let eve = user_with_rule(&admin, json!({"resources": ["*"], "verbs": ["*"]})).await;
    // A namespaced path does not give access to cluster-scoped resources.
    let namespaced_path = format!("{RBAC}/namespaces/default/clusterrolebindings");
    let (code, _) = eve
        .request(Method::POST, &namespaced_path, binding("cluster-admin").to_string())
        .await
        .unwrap();
    assert!(matches!(code, 403 | 404), "{code}");

    // A continue token from a cluster-wide list cannot be used to read other namespaces.
    expect_status(&admin, "POST /api/v1/namespaces", named("a"), 201).await;
    for name in ["one", "two"] {
        expect_status(&admin, "POST /api/v1/namespaces/a/secrets", named(name), 201).await;
    }
    let page = expect_status(&admin, "GET /api/v1/secrets?limit=1", "", 200).await;
    expect_status(&eve, &format!("POST {DEFAULT_NAMESPACE_PATH}/secrets"), named("own"), 201).await;
    let token = page["metadata"]["continue"].as_str().unwrap();
    expect_status(&eve, &format!("GET {DEFAULT_NAMESPACE_PATH}/secrets?continue={token}"), "", 400)
        .await;
}

#[tokio::test]
async fn resource_names_rule_hides_other_objects() {
    let (_servers, admin) = start().await;
    for name in ["another", "own"] {
        expect_status(&admin, &format!("POST {DEFAULT_NAMESPACE_PATH}/secrets"), named(name), 201)
            .await;
    }
    let rule = json!({"resources": ["secrets", "pods/exec"], "resourceNames": ["own"], "verbs": ["get", "list", "watch"]});
    let eve = user_with_rule(&admin, rule).await;
    let mut events =
        WatchStream::watch(&eve, "/api/v1/watch/namespaces/default/secrets/own").await.unwrap();
    assert_eq!(events.next().await.unwrap()["object"]["metadata"]["name"], "own");
    expect_status(
        &eve,
        &format!("GET {DEFAULT_NAMESPACE_PATH}/pods/own/exec?command=sh&stdout=1"),
        "",
        403,
    )
    .await;

    // A node cannot list a Secret by name across namespaces.
    let node = admin
        .with_header("impersonate-user", "system:node:n")
        .with_header("impersonate-group", "system:nodes");
    expect_status(&node, "GET /api/v1/secrets?fieldSelector=metadata.name=own", "", 403).await;
}

#[tokio::test]
async fn amplification_payloads_are_bounded() {
    let (servers, admin) = start().await;
    let create = format!("POST {DEFAULT_NAMESPACE_PATH}/configmaps");
    // Many duplicate fields under a long key must not be expanded into full paths.
    let duplicate_fields = vec![r#""a":0"#; 100_000].join(",");
    let long_key = "k".repeat(500_000);
    expect_status(
        &admin,
        &create,
        format!(r#"{{"metadata":{{"name":"m"}},"x":{{"{long_key}":{{{duplicate_fields}}}}}}}"#),
        201,
    )
    .await;

    // A YAML "billion laughs" document.
    let doubled = (1..50).map(|n| format!("a{n}: &a{n} [*a{m}, *a{m}]", m = n - 1));
    let yaml = format!("a0: &a0 x\n{}", doubled.collect::<Vec<_>>().join("\n"));
    expect_status(&admin.with_header("content-type", "application/yaml"), &create, yaml, 400).await;

    // A JSON patch in which each copy doubles the object.
    let copies = (0..50)
        .map(|n| json!({"op": "copy", "from": "/metadata", "path": format!("/metadata/c{n}")}));
    let patching = admin.with_header("content-type", "application/json-patch+json");
    expect_status(
        &patching,
        &format!("PATCH {DEFAULT_NAMESPACE_PATH}/configmaps/m"),
        Value::from_iter(copies),
        422,
    )
    .await;
    assert!(servers.resident_mib(0).unwrap() < 500);
}

#[tokio::test]
async fn concurrent_creates_fill_quota_exactly() {
    let (_servers, admin) = start().await;
    let hard = json!({"configmaps": "200"});
    expect_status(
        &admin,
        &format!("POST {DEFAULT_NAMESPACE_PATH}/resourcequotas"),
        json!({"metadata": {"name": "q"}, "spec": {"hard": hard}}),
        201,
    )
    .await;

    // No controller runs, so initialize the quota's usage here.
    let initial_status = json!({"status": {"hard": hard, "used": {"configmaps": "0"}}});
    expect_status(
        &admin,
        &format!("PATCH {DEFAULT_NAMESPACE_PATH}/resourcequotas/q/status"),
        initial_status,
        200,
    )
    .await;

    let maps = format!("{DEFAULT_NAMESPACE_PATH}/configmaps");
    wait_for_status(&admin, &maps, 200).await;

    let requests =
        (0..240).map(|n| admin.request(Method::POST, &maps, named(&format!("m{n}")).to_string()));
    let responses = futures::future::try_join_all(requests).await.unwrap();

    assert_eq!(
        [201, 403].map(|code| responses.iter().filter(|response| response.0 == code).count()),
        [200, 40]
    );
}

#[tokio::test]
async fn concurrent_patches_of_one_object_all_succeed() {
    let (_servers, admin) = start().await;
    expect_status(&admin, &format!("POST {DEFAULT_NAMESPACE_PATH}/configmaps"), named("one"), 201)
        .await;

    let line = format!("PATCH {DEFAULT_NAMESPACE_PATH}/configmaps/one");
    let requests =
        (0..200).map(|n| expect_status(&admin, &line, json!({"data": {n.to_string(): ""}}), 200));
    futures::future::join_all(requests).await;

    let map =
        expect_status(&admin, &format!("GET {DEFAULT_NAMESPACE_PATH}/configmaps/one"), "", 200)
            .await;
    assert_eq!(map["data"].as_object().unwrap().len(), 200);
}

/// Starts a store proxy that delays watch events, and returns its URL.
async fn start_delaying_proxy(store: &str, ctx: &daemon::Context) -> String {
    let store = daemon::net::channel::connect(store, None).unwrap();
    let relay = tower::service_fn(move |request: Request<Incoming>| {
        let delay =
            Duration::from_millis(if request.uri().path().ends_with("/Watch") { 150 } else { 0 });
        let response = store.clone().oneshot(request.map(tonic::body::Body::new));

        async move {
            let delay_frame = move |frame| tokio::time::sleep(delay).map(|()| frame);
            let response = response.await.unwrap();
            Ok(response
                .map(|body| StreamBody::new(BodyStream::new(body).map(delay_frame).buffered(1000))))
        }
    });

    let listener = daemon::net::server::bind("127.0.0.1:0", Transport::PlainText).await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    ctx.tasks.spawn(daemon::net::server::serve(listener, None, relay, ctx.clone()));
    url
}

/// Starts two API servers. Returns a client of the one whose watch cache lags, then a client of the
/// other.
async fn start_with_lagging_cache() -> (ApiServers, RestClient, RestClient) {
    let mut servers = ApiServers::prepare(2).unwrap();
    servers.start_store().unwrap();
    servers.start_server(0).unwrap();
    servers.wait_until_ready(0).await.unwrap();

    let ctx = daemon::Context::new(CancellationToken::new());
    let store = start_delaying_proxy(&format!("http://{}", servers.store_address()), &ctx).await;
    servers.settings.push(format!("store.endpoints={store}"));
    servers.start_server(1).unwrap();
    servers.wait_until_ready(1).await.unwrap();

    let lagging = servers.rest(1).await.unwrap();
    let current = servers.rest(0).await.unwrap();
    (servers, lagging, current)
}

fn pod() -> Value {
    json!({"metadata": {"name": "pod"}, "spec": {"containers": [{"name": "c", "image": "i"}]}})
}

fn restricted(name: &str) -> Value {
    json!({"metadata": {"name": name, "labels": {"pod-security.kubernetes.io/enforce": "restricted"}}})
}

#[tokio::test]
async fn rbac_and_admission_changes_apply_to_the_next_request() {
    let (_servers, admin, _) = start_with_lagging_cache().await;
    expect_status(
        &admin,
        &format!("POST {DEFAULT_NAMESPACE_PATH}/serviceaccounts"),
        named("default"),
        201,
    )
    .await;
    // A new LimitRange applies at once.
    let mut limit_range = named("range");
    limit_range["spec"] = json!({"limits": [{"type": "Container", "default": {"cpu": "1"}}]});
    expect_status(&admin, &format!("POST {DEFAULT_NAMESPACE_PATH}/limitranges"), limit_range, 201)
        .await;
    let created =
        expect_status(&admin, &format!("POST {DEFAULT_NAMESPACE_PATH}/pods"), pod(), 201).await;
    assert_eq!(created["spec"]["containers"][0]["resources"]["limits"]["cpu"], "1");

    // So does a Pod Security label.
    expect_status(&admin, &format!("PATCH {DEFAULT_NAMESPACE_PATH}"), restricted("default"), 200)
        .await;
    expect_status(&admin, &format!("POST {DEFAULT_NAMESPACE_PATH}/pods"), pod(), 403).await;

    // So do granting and revoking a role.
    let eve = user_with_rule(&admin, json!({"resources": ["pods"], "verbs": ["list"]})).await;
    expect_status(&eve, &format!("GET {DEFAULT_NAMESPACE_PATH}/pods"), "", 200).await;
    expect_status(&admin, &format!("DELETE {RBAC}/namespaces/default/rolebindings/eve"), "", 200)
        .await;
    expect_status(&eve, &format!("GET {DEFAULT_NAMESPACE_PATH}/pods"), "", 403).await;
}

#[tokio::test]
async fn pod_security_applies_to_updates_despite_stale_cache() {
    let (_servers, lagging, current) = start_with_lagging_cache().await;
    let mut pod = pod();
    let namespace_path = "/api/v1/namespaces/new";

    pod["spec"]["containers"][0]["securityContext"] = json!({
        "allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"]},
        "runAsNonRoot": true, "seccompProfile": {"type": "RuntimeDefault"},
    });

    expect_status(&current, "POST /api/v1/namespaces", restricted("new"), 201).await;
    expect_status(
        &current,
        &format!("POST {namespace_path}/serviceaccounts"),
        named("default"),
        201,
    )
    .await;
    expect_status(&current, &format!("POST {namespace_path}/pods"), pod, 201).await;

    let shell = json!({"spec": {"ephemeralContainers": [{"name": "shell", "image": "i"}]}});
    let rejection = expect_status(
        &lagging,
        &format!("PATCH {namespace_path}/pods/pod/ephemeralcontainers"),
        shell,
        403,
    )
    .await;
    assert!(rejection.to_string().contains("violates PodSecurity"), "{rejection}");
}

#[tokio::test]
async fn admission_sees_new_namespace_despite_stale_cache() {
    let (_servers, lagging, current) = start_with_lagging_cache().await;
    let create_namespace = "POST /api/v1/namespaces";
    let namespace_path = "/api/v1/namespaces/new";
    expect_status(&current, create_namespace, restricted("new"), 201).await;
    expect_status(
        &current,
        &format!("POST {namespace_path}/serviceaccounts"),
        named("default"),
        201,
    )
    .await;
    let rejection =
        expect_status(&lagging, &format!("POST {namespace_path}/pods"), pod(), 403).await;
    assert!(rejection.to_string().contains("violates PodSecurity"), "{rejection}");

    // Creates are rejected while the namespace terminates, and accepted once it is recreated.
    expect_status(&current, &format!("DELETE {namespace_path}"), "", 200).await;
    expect_status(&lagging, &format!("GET {namespace_path}"), "", 200).await;
    expect_status(&lagging, &format!("POST {namespace_path}/configmaps"), named("one"), 403).await;
    expect_status(&current, &format!("PUT {namespace_path}/finalize"), named("new"), 200).await;
    expect_status(&current, create_namespace, named("new"), 201).await;
    expect_status(&lagging, &format!("POST {namespace_path}/configmaps"), named("one"), 201).await;
}

#[tokio::test]
async fn create_is_rejected_in_terminating_namespace_or_crd() {
    let (_servers, lagging, current) = start_with_lagging_cache().await;
    let namespace_path = "/api/v1/namespaces/new";
    expect_status(&lagging, "POST /api/v1/namespaces", named("new"), 201).await;
    expect_status(&current, &format!("PATCH {namespace_path}"), restricted("new"), 200).await;
    expect_status(&lagging, &format!("POST {namespace_path}/secrets"), named("one"), 201).await;
    expect_status(&current, &format!("DELETE {namespace_path}"), "", 200).await;
    let rejection =
        expect_status(&lagging, &format!("POST {namespace_path}/secrets"), named("two"), 403).await;
    assert_eq!(rejection["details"]["causes"][0]["reason"], "NamespaceTerminating");

    // The same holds for a CRD whose deletion is blocked by an object's finalizer.
    let toys = "/apis/example.com/v1/toys";
    let toy = |name| {
        let metadata = json!({"name": name, "finalizers": ["example.com/hold"]});
        json!({"apiVersion": "example.com/v1", "kind": "Toy", "metadata": metadata})
    };
    let definition = crd("toys", "example.com", &json!({}));
    expect_status(&current, &format!("POST {CRDS_PATH}"), definition, 201).await;
    wait_for_status(&lagging, toys, 200).await;
    expect_status(&lagging, &format!("POST {toys}"), toy("one"), 201).await;
    expect_status(&current, &format!("DELETE {CRDS_PATH}/toys.example.com"), "", 200).await;
    let applying = lagging.with_header("content-type", "application/apply-patch+yaml");
    let apply = format!("PATCH {toys}/two?fieldManager=m&dryRun=All");
    for (client, line) in [(&lagging, format!("POST {toys}")), (&applying, apply)] {
        let rejection = expect_status(client, &line, toy("two"), 403).await;
        let reason = "create not allowed while custom resource definition is terminating";
        assert_eq!(
            rejection["message"],
            format!("toys.example.com \"two\" is forbidden: {reason}")
        );
    }
}

fn crd(plural: &str, group: &str, properties: &Value) -> Value {
    let schema = json!({"openAPIV3Schema": {"type": "object", "properties": properties}});
    json!({
        "metadata": {"name": format!("{plural}.{group}"), "annotations": {"api-approved.kubernetes.io": "unapproved"}},
        "spec": {"group": group, "scope": "Cluster", "names": {"plural": plural, "kind": "Toy"},
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}]},
    })
}

#[tokio::test]
async fn crd_cannot_shadow_builtin_and_is_deleted_after_its_objects() {
    let (_servers, admin) = start().await;
    let fields =
        json!({"size": {"type": "string"}, "free": {"x-kubernetes-preserve-unknown-fields": true}});
    for (plural, group) in [("clusterroles", "rbac.authorization.k8s.io"), ("toys", "example.com")]
    {
        expect_status(&admin, &format!("POST {CRDS_PATH}"), crd(plural, group, &fields), 201).await;
    }
    let toys = "/apis/example.com/v1/toys";
    wait_for_status(&admin, toys, 200).await;
    expect_status(&admin, &format!("GET {RBAC}/clusterroles/admin"), "", 200).await;

    // Server-side apply validates custom resources and preserves unknown fields where allowed.
    let metadata = json!({"name": "t", "finalizers": ["example.com/hold"]});
    let mut toy = json!({"apiVersion": "example.com/v1", "kind": "Toy", "metadata": metadata, "size": null, "free": [1]});
    let applying = admin.with_header("content-type", "application/apply-patch+yaml");
    let apply = format!("PATCH {toys}/t?fieldManager=m");
    expect_status(&applying, &apply, &toy, 422).await;
    toy["size"] = json!("small");
    assert_eq!(expect_status(&applying, &apply, &toy, 201).await["free"], toy["free"]);

    // Deleting the CRD deletes its objects first and waits for their finalizers.
    let mut events = WatchStream::watch(
        &admin,
        &format!("{toys}?watch=1&sendInitialEvents=false&resourceVersionMatch=NotOlderThan"),
    )
    .await
    .unwrap();
    expect_status(&admin, &format!("DELETE {CRDS_PATH}/toys.example.com"), "", 200).await;
    assert_eq!(events.next().await.unwrap()["type"], "MODIFIED");
    expect_status(
        &admin,
        &format!("PATCH {toys}/t"),
        json!({"metadata": {"finalizers": null}}),
        200,
    )
    .await;
    wait_for_status(&admin, &format!("{CRDS_PATH}/toys.example.com"), 404).await;
}

#[tokio::test]
async fn deleted_ip_address_and_kubernetes_service_are_repaired() {
    let (_servers, admin) = start().await;
    let ports = json!([{"name": "t", "port": 53}, {"name": "u", "port": 53, "protocol": "UDP"}]);
    let service = json!({"metadata": {"name": "s"}, "spec": {"type": "NodePort", "ports": ports}});
    let spec =
        &expect_status(&admin, &format!("POST {DEFAULT_NAMESPACE_PATH}/services"), service, 201)
            .await["spec"];

    assert_eq!(spec["ports"][0]["nodePort"], spec["ports"][1]["nodePort"]);
    let ip_address_path =
        format!("/apis/networking.k8s.io/v1/ipaddresses/{}", spec["clusterIP"].as_str().unwrap());
    let paths = [ip_address_path, format!("{DEFAULT_NAMESPACE_PATH}/services/kubernetes")];

    for path in &paths {
        expect_status(&admin, &format!("DELETE {path}"), "", 200).await;
    }
    for path in &paths {
        wait_for_status(&admin, path, 200).await;
    }
}

#[tokio::test]
async fn one_of_competing_services_gets_the_node_ports() {
    let (_servers, admin) = start().await;
    let port = |n| json!({"name": format!("p{n}"), "port": n, "nodePort": 30_000 + n});
    let spec = json!({"type": "NodePort", "ports": Value::from_iter((1..300).map(port))});
    let service = json!({"metadata": {"generateName": "s", "labels": {"a": "b"}}, "spec": spec});
    let services = format!("{DEFAULT_NAMESPACE_PATH}/services");

    for _ in 0..2 {
        let requests = (0..3).map(|_| admin.request(Method::POST, &services, service.to_string()));
        let responses = futures::future::try_join_all(requests).await.unwrap();
        assert_eq!([201, 422].map(|code| responses.iter().filter(|a| a.0 == code).count()), [1, 2]);
        expect_status(&admin, &format!("DELETE {services}?labelSelector=a"), "", 200).await;
        expect_status(&admin, &format!("GET {services}"), "", 200).await;
    }
}

#[tokio::test]
async fn write_flood_expires_old_versions_but_not_open_watches() {
    let (_servers, admin) = start().await;
    let maps = format!("{DEFAULT_NAMESPACE_PATH}/configmaps");
    let large = json!({"metadata": {"name": "large"}, "data": {"a": "x".repeat(1_000_000)}});
    let created = expect_status(&admin, &format!("POST {maps}"), large, 201).await;
    let version = created["metadata"]["resourceVersion"].as_str().unwrap();
    let path = format!("{maps}?watch=1&resourceVersion={version}&fieldSelector=metadata.name=m");
    let mut early = WatchStream::watch(&admin, &path).await.unwrap();

    // Write enough data to push the original resource version out of the watch cache.
    for n in 0..70 {
        expect_status(
            &admin,
            &format!("PATCH {maps}/large"),
            json!({"data": {"n": n.to_string()}}),
            200,
        )
        .await;
    }

    expect_status(&admin, &format!("POST {maps}"), named("m"), 201).await;
    assert_eq!(early.next().await.unwrap()["type"], "ADDED");

    // A new watch from that version fails with 410 Gone.
    let mut late = WatchStream::watch(&admin, &path).await.unwrap();
    assert_eq!(late.next().await.unwrap()["object"]["code"], 410);
}

#[tokio::test]
async fn established_crd_is_served_during_concurrent_crd_creation() {
    let (_servers, admin) = start().await;
    let mut events = WatchStream::watch(&admin, &format!("{CRDS_PATH}?watch=1")).await.unwrap();
    let toys = (0..8).map(|n| crd("toys", &format!("g{n}.example.com"), &json!({})));
    let created = toys.map(|toy| admin.request(Method::POST, CRDS_PATH, toy.to_string()));

    let used = async {
        for _ in 0..16 {
            let event = events.next().await.unwrap();
            if event["type"] == "MODIFIED" {
                let group = event["object"]["spec"]["group"].as_str().unwrap();
                expect_status(&admin, &format!("GET /apis/{group}/v1"), "", 200).await;
            }
        }
    };
    tokio::join!(futures::future::try_join_all(created), used).0.unwrap();
}
