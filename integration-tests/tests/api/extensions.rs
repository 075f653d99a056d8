//! API server extension points: admission webhooks, MutatingAdmissionPolicy, CRD conversion
//! webhooks and API aggregation. The backends run inside the test with certificates from the
//! cluster CA.
#![allow(clippy::unwrap_used, clippy::disallowed_methods)] // Test code.

use std::convert::Infallible;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use daemon::net::server::Transport;
use daemon::net::tls::ServerTls;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::{Method, Request, Response};
use integration_tests::apiservers::{ApiServers, RestClient, WatchStream};
use integration_tests::{Cluster, SimulatedNodes, binary_path, host};
use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
use serde_json::{Value, json};
use testkit::wait::eventually;
use tokio_util::sync::CancellationToken;

use crate::api::frontends::{Call, Caller, Frontend};

const CONFIG_MAPS_PATH: &str = "/api/v1/namespaces/default/configmaps";
const ADMISSION_API_PATH: &str = "/apis/admissionregistration.k8s.io/v1";
const CRDS_PATH: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const API_SERVICES_PATH: &str = "/apis/apiregistration.k8s.io/v1/apiservices";

/// The DNS name in the backends' certificate.
const HOST: &str = "sample.default.svc";

/// An API server and an admin client.
struct Fixture {
    servers: ApiServers,
    rest: RestClient,
}

impl Fixture {
    async fn start() -> Self {
        let servers = ApiServers::start(1).await.unwrap();
        let pki = binary_path("ironclad-pki").unwrap().display().to_string();
        let dir = servers.pki().display().to_string();
        host::output(&pki, &[&dir, "--node", &format!("{HOST}=127.0.0.1")]).unwrap();

        let rest = servers.rest(0).await.unwrap();
        Self { servers, rest }
    }

    fn read_pki_file(&self, name: &str) -> String {
        std::fs::read_to_string(self.servers.pki().join(name)).unwrap()
    }

    /// Starts the webhook and aggregated API backend and returns its port. Requires client
    /// certificates if `client_ca` is set.
    async fn serve(&self, client_ca: Option<String>) -> u16 {
        let listener = daemon::net::server::bind("127.0.0.1:0", Transport::Tls).await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let cert = format!("node-{HOST}.crt");
        let key = format!("node-{HOST}.key");

        let tls = ServerTls {
            cert: self.read_pki_file(&cert),
            key: self.read_pki_file(&key),
            client_required: client_ca.is_some(),
            client_ca,
        };

        let ctx = daemon::Context::new(CancellationToken::new());
        let service = tower::service_fn(handle_request);
        tokio::spawn(daemon::net::server::serve(
            listener,
            Some(tls.config().unwrap()),
            service,
            ctx,
        ));

        port
    }

    fn client_config(&self, port: u16, path: &str) -> Value {
        let ca = STANDARD.encode(self.read_pki_file("ca.crt"));
        json!({"url": format!("https://127.0.0.1:{port}{path}"), "caBundle": ca})
    }

    async fn request(&self, method: Method, path: &str, body: &Value) -> (u16, Value) {
        self.rest.request(method, path, body.to_string()).await.unwrap()
    }

    async fn create(&self, path: &str, body: Value) -> Value {
        let (code, response) = self.request(Method::POST, path, &body).await;
        assert_eq!(code, 201, "{path}: {response}");
        response
    }

    async fn get(&self, path: &str) -> (u16, Value) {
        self.rest.request(Method::GET, path, "").await.unwrap()
    }
}

/// Serves the webhooks by path. All other paths act as an aggregated API server that echoes the
/// request.
async fn handle_request(request: Request<Incoming>) -> Result<Response<Full<Bytes>>, Infallible> {
    let (head, body) = request.into_parts();
    let body = body.collect().await.unwrap().to_bytes();
    let review: Value = serde_json::from_slice(&body).unwrap_or_default();
    let review_request = &review["request"];

    let mut response = match head.uri.path() {
        "/change" => mutate(review_request),
        "/judge" => validate(review_request),
        "/slow" => {
            tokio::time::sleep(Duration::from_secs(5)).await;
            json!({"allowed": true})
        }
        "/refuse" => {
            let text = |key: &str| review_request[key].as_str().unwrap_or_default();
            let kind = review_request["kind"]["kind"].as_str().unwrap_or_default();
            let message = format!("{} {kind} {}", text("operation"), text("name"));
            json!({"allowed": false, "status": {"message": message}})
        }
        "/convert" => convert(review_request),
        _ if !head.headers.contains_key("x-remote-user") => {
            return Ok(Response::builder().status(401).body(Full::default()).unwrap());
        }
        "/apis/wardle.example.com/v1alpha1" => {
            let row = json!({"name": "flunders", "singularName": "flunder", "kind": "Flunder", "namespaced": true,
                "verbs": ["get", "list"], "shortNames": ["fl"]});
            let list = json!({"kind": "APIResourceList", "groupVersion": "wardle.example.com/v1alpha1", "resources": [row]});
            return Ok(Response::new(list.to_string().into()));
        }
        "/apis/wardle.example.com/v1alpha1/redirects" => {
            let redirect =
                Response::builder().status(302).header("location", "https://example.com");
            return Ok(redirect.body(Full::default()).unwrap());
        }
        path if path.contains(".metrics.k8s.io/") => return Ok(adapter_response(&head.uri)),
        path => {
            let user = head.headers.get("x-remote-user").map(|user| user.to_str().unwrap());
            let echo = json!({"path": path, "user": user, "proof": head.headers.contains_key("authorization")});
            return Ok(Response::new(echo.to_string().into()));
        }
    };

    response["uid"] = review_request["uid"].clone();
    let review_response =
        json!({"apiVersion": review["apiVersion"], "kind": review["kind"], "response": response});
    Ok(Response::new(review_response.to_string().into()))
}

/// Responds as a metrics adapter, to exactly the requests that Kubernetes' HPA controller sends.
fn adapter_response(uri: &hyper::Uri) -> Response<Full<Bytes>> {
    let target = uri.to_string();
    let value = match target.split_once("/namespaces/default/").map(|(_, query)| query) {
        None => return Response::new(json!({"resources": []}).to_string().into()),
        Some("pods/*/requests?labelSelector=app%3Dweb&metricLabelSelector=verb%3DGET") => "1",
        Some("statefulsets.apps/web/hits") => "2",
        Some("queue?labelSelector=name%3Djobs") => "30",
        Some(_) => return Response::builder().status(404).body(Full::default()).unwrap(),
    };

    let item = json!({"describedObject": {"name": "web-0"}, "timestamp": "2026-01-01T00:00:00Z", "value": value});
    Response::new(json!({"metadata": {}, "items": [item]}).to_string().into())
}

/// Mutating webhook that counts its invocations in the object.
fn mutate(review_request: &Value) -> Value {
    let count = review_request["object"]["data"]["count"]
        .as_str()
        .and_then(|n| n.parse().ok())
        .unwrap_or(0);

    let patch = json!([{"op": "add", "path": "/data/count", "value": (count + 1).to_string()}]);
    let patch = STANDARD.encode(patch.to_string());
    json!({"allowed": true, "patchType": "JSONPatch", "patch": patch, "warnings": ["counted"]})
}

/// Validating webhook driven by `data.bad`: `always` denies every operation and `gone` denies
/// deletion.
fn validate(review_request: &Value) -> Value {
    let is_delete = review_request["operation"] == "DELETE";
    let object = if is_delete { &review_request["oldObject"] } else { &review_request["object"] };
    let message = format!(
        "no {} of {}",
        review_request["operation"].as_str().unwrap(),
        review_request["name"].as_str().unwrap()
    );

    match object["data"]["bad"].as_str() {
        Some("always") => json!({"allowed": false, "status": {"message": message, "code": 403}}),
        Some("gone") if is_delete => json!({"allowed": false, "status": {"message": message}}),
        _ => json!({"allowed": true}),
    }
}

/// `hostPort` in v1 is `host` and `port` in v2.
fn convert(review_request: &Value) -> Value {
    let version = review_request["desiredAPIVersion"].as_str().unwrap();
    let objects = review_request["objects"].as_array().unwrap().iter().map(|object| {
        let mut object = object.as_object().unwrap().clone();
        object.insert("apiVersion".into(), version.into());

        if version.ends_with("/v2") {
            let host_port = object.remove("hostPort").unwrap();
            let (host, port) = host_port.as_str().unwrap().split_once(':').unwrap();
            object.insert("host".into(), host.into());
            object.insert("port".into(), port.into());
        } else {
            let [host, port] = ["host", "port"].map(|key| object.remove(key).unwrap());
            let host_port = format!("{}:{}", host.as_str().unwrap(), port.as_str().unwrap());
            object.insert("hostPort".into(), host_port.into());
        }

        Value::Object(object)
    });

    json!({"result": {"status": "Success"}, "convertedObjects": objects.collect::<Vec<_>>()})
}

fn config_map(name: &str, data: &Value) -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": data})
}

fn webhook(name: &str, client: Value) -> Value {
    json!({
        "name": name, "clientConfig": client, "sideEffects": "None", "admissionReviewVersions": ["v1"], "timeoutSeconds": 1,
        "rules": [{"operations": ["*"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["configmaps"]}],
        "matchConditions": [{"name": "own", "expression": "request.operation == 'DELETE' || has(object.data)"}],
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn admission_webhooks_mutate_and_deny() {
    let fixture = Fixture::start().await;
    let port = fixture.serve(None).await;
    let configure = async |kind: &str, name: &str, hooks: Value| {
        let path = format!("{ADMISSION_API_PATH}/{}webhookconfigurations", kind.to_lowercase());
        let config = json!({"apiVersion": "admissionregistration.k8s.io/v1", "kind": format!("{kind}WebhookConfiguration"),
            "metadata": {"name": name}, "webhooks": hooks});
        fixture.create(&path, config).await;
    };
    // Register two mutating webhooks. The first is reinvoked, so there are three calls in total.
    let mut reinvoked = webhook("again.example.com", fixture.client_config(port, "/change"));
    reinvoked["reinvocationPolicy"] = "IfNeeded".into();
    let last = webhook("last.example.com", fixture.client_config(port, "/change"));
    configure("Mutating", "change", json!([reinvoked, last])).await;

    // A configuration takes effect as soon as the watch cache has it.
    let is_reinvoked = async || {
        let response = fixture
            .request(
                Method::POST,
                &format!("{CONFIG_MAPS_PATH}?dryRun=All"),
                &config_map("a", &json!({"a": "b"})),
            )
            .await;
        anyhow::ensure!(response.1["data"]["count"] == "3", "{}", response.1);

        Ok(())
    };
    eventually("the first webhook is reinvoked after the second mutates", is_reinvoked)
        .await
        .unwrap();

    // A validating webhook can deny both creates and deletes.
    configure(
        "Validating",
        "judge",
        json!([webhook("judge.example.com", fixture.client_config(port, "/judge"))]),
    )
    .await;
    let is_denied = async || {
        let (code, response) = fixture
            .request(Method::POST, CONFIG_MAPS_PATH, &config_map("bad", &json!({"bad": "always"})))
            .await;
        let message =
            "admission webhook \"judge.example.com\" denied the request: no CREATE of bad";

        anyhow::ensure!(code == 403 && response["message"] == message, "{code} {response}");
        Ok(())
    };
    eventually("the validating webhook denies the request", is_denied).await.unwrap();
    fixture.create(CONFIG_MAPS_PATH, config_map("kept", &json!({"bad": "gone"}))).await;
    let (code, response) =
        fixture.request(Method::DELETE, &format!("{CONFIG_MAPS_PATH}/kept"), &json!({})).await;
    assert_eq!(
        (code, response["message"].as_str().unwrap().contains("no DELETE of kept")),
        (400, true),
        "{response}"
    );

    // The match condition skips objects without data.
    let empty = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "empty"}});
    assert!(fixture.create(CONFIG_MAPS_PATH, empty).await["data"].is_null());

    // The backend responds after five seconds, but the webhook times out after one.
    configure(
        "Validating",
        "slow",
        json!([webhook("slow.example.com", fixture.client_config(port, "/slow"))]),
    )
    .await;
    let times_out = async || {
        let started_at = Instant::now();
        let (code, response) = fixture
            .request(
                Method::POST,
                &format!("{CONFIG_MAPS_PATH}?dryRun=All"),
                &config_map("late", &json!({"a": "b"})),
            )
            .await;

        let message = response["message"].as_str().unwrap_or_default();
        anyhow::ensure!(code == 500 && message.contains("deadline exceeded"), "{code} {response}");
        anyhow::ensure!(
            started_at.elapsed() < Duration::from_secs(3),
            "{:?}",
            started_at.elapsed()
        );
        Ok(())
    };
    eventually("a webhook timeout fails the request", times_out).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn webhooks_see_subresource_requests_but_not_their_effects() {
    let fixture = Fixture::start().await;
    let port = fixture.serve(None).await;
    let spec = json!({"containers": [{"name": "c", "image": "i"}]});
    let labels = json!({"a": "b"});
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p"}, "spec": spec});
    let deployment = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "d"},
        "spec": {"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": spec}}});
    let account =
        json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "default"}});
    let core = "/api/v1/namespaces/default";
    let pods = format!("{core}/pods");
    let deployments = "/apis/apps/v1/namespaces/default/deployments";

    fixture.create(&format!("{core}/serviceaccounts"), account).await;
    fixture.create(&pods, pod).await;
    fixture.create(deployments, deployment).await;

    // A webhook that matches every subresource denies each request and reports the kind that it
    // received.
    let configure = async |name: &str, resources: &[&str]| {
        let mut reject = webhook("refuse.example.com", fixture.client_config(port, "/refuse"));
        reject["rules"] = json!([{"operations": ["*"], "apiGroups": ["*"], "apiVersions": ["*"], "resources": resources}]);
        reject["matchConditions"] = json!([]);

        let config = json!({"apiVersion": "admissionregistration.k8s.io/v1", "kind": "ValidatingWebhookConfiguration",
            "metadata": {"name": name}, "webhooks": [reject]});
        fixture
            .create(&format!("{ADMISSION_API_PATH}/validatingwebhookconfigurations"), config)
            .await;
    };
    configure("all", &["*/*"]).await;

    let mut scale = fixture.get(&format!("{deployments}/d/scale")).await.1;
    scale["spec"]["replicas"] = 3.into();

    let binding = json!({"apiVersion": "v1", "kind": "Binding", "metadata": {"name": "p"}, "target": {"name": "n"}});
    let eviction =
        json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "p"}});
    let token =
        json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest", "spec": {}});

    let writes = [
        (Method::PUT, format!("{deployments}/d/scale"), &scale, "UPDATE Scale d"),
        (Method::POST, format!("{pods}/p/binding"), &binding, "CREATE Binding p"),
        (Method::POST, format!("{pods}/p/eviction"), &eviction, "CREATE Eviction p"),
        (
            Method::POST,
            format!("{core}/serviceaccounts/default/token"),
            &token,
            "CREATE TokenRequest default",
        ),
    ];

    for (method, path, body, expected_message) in &writes {
        let is_denied = async || {
            let (code, response) =
                fixture.request(method.clone(), &format!("{path}?dryRun=All"), body).await;
            let message = response["message"].as_str().unwrap_or_default();

            anyhow::ensure!(
                code == 400 && message.ends_with(expected_message),
                "{code} {response}"
            );

            Ok(())
        };
        eventually("the webhook is called", is_denied).await.unwrap();
    }

    // A webhook for the parent resources is not called for scale or eviction requests.
    let config_path = format!("{ADMISSION_API_PATH}/validatingwebhookconfigurations/all");
    assert_eq!(fixture.request(Method::DELETE, &config_path, &json!({})).await.0, 200);
    configure("plain", &["deployments", "pods", "pods/status"]).await;

    let is_denied = async || {
        let (code, response) =
            fixture.request(Method::DELETE, &format!("{pods}/p?dryRun=All"), &json!({})).await;
        anyhow::ensure!(code == 400, "{code} {response}");
        Ok(())
    };
    eventually("the deletion is denied", is_denied).await.unwrap();

    for (method, path, body, _) in writes {
        let (code, response) = fixture.request(method, &path, body).await;
        assert!(code < 300, "{path}: {response}");
    }

    let (_, pod) = fixture.get(&format!("{pods}/p")).await;
    assert!(pod["metadata"]["deletionTimestamp"].is_string(), "{pod}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mutating_admission_policy_mutates_objects() {
    let fixture = Fixture::start().await;
    let policy = json!({
        "apiVersion": "admissionregistration.k8s.io/v1", "kind": "MutatingAdmissionPolicy", "metadata": {"name": "p"},
        "spec": {
            "reinvocationPolicy": "Never",
            "matchConstraints": {"resourceRules": [{"operations": ["CREATE"], "apiGroups": [""], "apiVersions": ["v1"],
                "resources": ["configmaps"]}]},
            "variables": [{"name": "who", "expression": "request.userInfo.username"}],
            "mutations": [
                {"patchType": "ApplyConfiguration", "applyConfiguration": {"expression":
                    "Object{metadata: Object.metadata{labels: {'by': variables.who}, annotations: {'x': 'y'}}}"}},
                {"patchType": "JSONPatch", "jsonPatch": {"expression":
                    "[JSONPatch{op: 'add', path: '/metadata/annotations/' + jsonpatch.escapeKey('a/b'), value: object.metadata.labels.by}]"}},
            ],
        },
    });

    // A policy whose CEL does not compile is rejected.
    let mut invalid_policy = policy.clone();
    invalid_policy["spec"]["mutations"][0]["applyConfiguration"]["expression"] = "Object{".into();

    let (code, response) = fixture
        .request(
            Method::POST,
            &format!("{ADMISSION_API_PATH}/mutatingadmissionpolicies"),
            &invalid_policy,
        )
        .await;

    assert!(
        code == 422 && response["message"].as_str().unwrap().contains("compilation failed"),
        "{response}"
    );

    // Once bound, the policy applies its mutations in order.
    fixture.create(&format!("{ADMISSION_API_PATH}/mutatingadmissionpolicies"), policy).await;
    let binding = json!({"apiVersion": "admissionregistration.k8s.io/v1", "kind": "MutatingAdmissionPolicyBinding",
        "metadata": {"name": "b"}, "spec": {"policyName": "p"}});
    fixture.create(&format!("{ADMISSION_API_PATH}/mutatingadmissionpolicybindings"), binding).await;

    let is_mutated = async || {
        let path = format!("{CONFIG_MAPS_PATH}?dryRun=All");
        let (_, response) =
            fixture.request(Method::POST, &path, &config_map("a", &json!({"x": "y"}))).await;
        let wanted = json!({"a/b": "kubernetes-admin", "x": "y"});

        anyhow::ensure!(
            response["metadata"]["annotations"] == wanted
                && response["metadata"]["labels"]["by"] == "kubernetes-admin",
            "{response}"
        );

        Ok(())
    };

    eventually("a new object is changed", is_mutated).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn conversion_webhook_serves_every_version() {
    let fixture = Fixture::start().await;
    let port = fixture.serve(None).await;
    let version = |name: &str, stored: bool, fields: &[&str]| {
        let text = json!({"type": "string"});
        let properties: serde_json::Map<String, Value> =
            fields.iter().map(|f| ((*f).to_owned(), text.clone())).collect();
        let selectable: Vec<Value> =
            fields.iter().map(|f| json!({"jsonPath": format!(".{f}")})).collect();

        json!({"name": name, "served": true, "storage": stored, "selectableFields": selectable,
            "schema": {"openAPIV3Schema": {"type": "object", "properties": properties}}})
    };
    let versions = |v1_is_storage: bool| {
        json!([
            version("v1", v1_is_storage, &["hostPort"]),
            version("v2", !v1_is_storage, &["host", "port"])
        ])
    };
    let webhook = json!({"clientConfig": fixture.client_config(port, "/convert"), "conversionReviewVersions": ["v1"]});
    let crd = json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "metadata": {"name": "ends.example.org"},
        "spec": {"group": "example.org", "scope": "Namespaced", "versions": versions(true),
            "names": {"plural": "ends", "singular": "end", "kind": "End", "listKind": "EndList"},
            "conversion": {"strategy": "Webhook", "webhook": webhook}},
    });
    fixture.create(CRDS_PATH, crd).await;
    let path = |version: &str| format!("/apis/example.org/{version}/namespaces/default/ends");
    let served = async || {
        anyhow::ensure!(fixture.get(&path("v2")).await.0 == 200);
        Ok(())
    };
    eventually("the CRD is served", served).await.unwrap();
    let mut events =
        WatchStream::watch(&fixture.rest, &format!("{}?watch=1&fieldSelector=host=a", path("v2")))
            .await
            .unwrap();
    let end = |version: &str, name: &str, fields: Value| {
        let mut object = fields;
        object["apiVersion"] = format!("example.org/{version}").into();
        object["kind"] = "End".into();
        object["metadata"] = json!({"name": name});
        object
    };
    // Write through v2 while v1 is the storage version, then read through v1.
    let response =
        fixture.create(&path("v2"), end("v2", "one", json!({"host": "a", "port": "1"}))).await;
    assert_eq!((&response["host"], &response["port"]), (&"a".into(), &"1".into()), "{response}");
    let dry_run = end("v2", "tried", json!({"host": "t", "port": "3"}));
    let dry_run = fixture.create(&format!("{}?dryRun=All", path("v2")), dry_run).await;
    assert_eq!((&dry_run["host"], &dry_run["port"]), (&"t".into(), &"3".into()), "{dry_run}");
    let (_, old) = fixture.get(&format!("{}/one", path("v1"))).await;
    assert_eq!((&old["hostPort"], &old["host"]), (&"a:1".into(), &Value::Null), "{old}");

    // Switch the storage version. Objects stored earlier must still be served in both versions.
    let patch = json!({"spec": {"versions": versions(false)}});
    let (code, changed) =
        fixture.request(Method::PATCH, &format!("{CRDS_PATH}/ends.example.org"), &patch).await;
    assert_eq!(code, 200, "{changed}");
    fixture.create(&path("v1"), end("v1", "two", json!({"hostPort": "b:2"}))).await;
    let (_, list) = fixture.get(&path("v2")).await;
    let hosts: Vec<&Value> =
        list["items"].as_array().unwrap().iter().map(|item| &item["host"]).collect();
    assert_eq!(hosts, ["a", "b"], "{list}");
    let (_, list) = fixture.get(&format!("{}?fieldSelector=hostPort=b:2", path("v1"))).await;
    assert_eq!(list["items"].as_array().unwrap().len(), 1, "{list}");
    // The watch selects `host=a`, so changing the host appears as a deletion.
    let patch = json!({"host": "c"});
    let (code, changed) =
        fixture.request(Method::PATCH, &format!("{}/one", path("v2")), &patch).await;
    assert_eq!((code, &changed["host"]), (200, &"c".into()), "{changed}");
    for wanted in ["ADDED", "DELETED"] {
        let event = events.next().await.unwrap();
        assert_eq!(
            (event["type"].as_str(), event["object"]["host"].as_str()),
            (Some(wanted), Some("a")),
            "{event}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn aggregated_api_server_serves_its_group() {
    let fixture = Fixture::start().await;
    let path = "/api/v1/namespaces/kube-system/configmaps/extension-apiserver-authentication";
    let read_request_header_ca = async || {
        let (_, map) = fixture.get(path).await;
        let ca = map["data"]["requestheader-client-ca-file"].as_str().map(str::to_owned);
        ca.ok_or_else(|| anyhow::anyhow!("{map}"))
    };

    // The backend requires the API server's front-proxy client certificate.
    let ca =
        eventually("the request header CA is published", read_request_header_ca).await.unwrap();
    let port = fixture.serve(Some(ca)).await;
    let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "sample"},
        "spec": {"type": "ExternalName", "externalName": "localhost"}});
    fixture.create("/api/v1/namespaces/default/services", service).await;

    let api_service = json!({
        "apiVersion": "apiregistration.k8s.io/v1", "kind": "APIService", "metadata": {"name": "v1alpha1.wardle.example.com"},
        "spec": {"group": "wardle.example.com", "version": "v1alpha1", "groupPriorityMinimum": 2000, "versionPriority": 200,
            "caBundle": STANDARD.encode(fixture.read_pki_file("ca.crt")),
            "service": {"namespace": "default", "name": "sample", "port": port}},
    });
    fixture.create(API_SERVICES_PATH, api_service).await;

    // Proxied requests carry the user's name but not their credentials.
    let flunders = "/apis/wardle.example.com/v1alpha1/namespaces/default/flunders";
    let is_proxied = async || {
        let (code, are_available) = fixture.get(flunders).await;
        let wanted = json!({"path": flunders, "user": "kubernetes-admin", "proof": false});
        anyhow::ensure!(code == 200 && are_available == wanted, "{code} {are_available}");
        Ok(())
    };
    eventually("the aggregated API server responds", is_proxied).await.unwrap();

    // gRPC reaches it too, as the caller and with the caller's permissions.
    let admin = Caller::admin(&fixture.servers).await;
    let ann = admin.impersonate("ann", &[]);
    let get = |name: &str| Call::get("wardle.example.com/v1alpha1/flunders", "default", name);
    assert_eq!(ann.send(Frontend::Grpc, &get("a")).await.code, 403);

    let rules =
        json!([{"apiGroups": ["wardle.example.com"], "resources": ["flunders"], "verbs": ["get"]}]);
    admin.grant(json!({"kind": "User", "name": "ann"}), rules).await;
    let echo = ann.send(Frontend::Grpc, &get("a?b")).await.ok();
    assert_eq!(echo, json!({"path": format!("{flunders}/a%3Fb"), "user": "ann", "proof": false}));
    assert_eq!(ann.send(Frontend::Grpc, &get("")).await.code, 403);
    assert_eq!(ann.send(Frontend::Grpc, &get("../secrets")).await.code, 400);

    // A redirect does not reach the client (CVE-2022-3172).
    assert_eq!(fixture.get("/apis/wardle.example.com/v1alpha1/redirects").await.0, 502);

    // The group appears in discovery and the APIServices become available.
    let (_, groups) = fixture.get("/apis").await;
    assert!(
        groups["groups"].as_array().unwrap().iter().any(|g| g["name"] == "wardle.example.com"),
        "{groups}"
    );

    let are_available = async || {
        let (_, service) =
            fixture.get(&format!("{API_SERVICES_PATH}/v1alpha1.wardle.example.com")).await;
        anyhow::ensure!(
            service["status"]["conditions"][0]["message"] == "all checks passed",
            "{service}"
        );

        let (_, local) = fixture.get(&format!("{API_SERVICES_PATH}/v1.apps")).await;
        anyhow::ensure!(local["status"]["conditions"][0]["reason"] == "Local", "{local}");
        Ok(())
    };
    eventually("both APIServices are available", are_available).await.unwrap();
}

#[tokio::test]
async fn autoscaler_reads_custom_and_external_metrics_from_an_adapter() {
    let port = Fixture::start().await.serve(None).await;
    let period = ["--set", "controller-manager.horizontal_pod_autoscaler_sync_period_s=1"];
    let cluster = Cluster::new().unwrap().with_args(&period);
    cluster.up().unwrap();
    let _nodes = SimulatedNodes::start(cluster.dir(), &["--count", "1"]).unwrap();

    let client = cluster.client().unwrap();
    let create = async |group: &str, version: &str, resource: &str, object: Value| {
        let kind = client::Kind {
            group: group.into(),
            version: version.into(),
            resource: resource.into(),
        };
        let namespace = if resource == "apiservices" { "" } else { "default" };
        client.create_raw(&kind, namespace, object.to_string().into()).await.unwrap();
    };
    let named = |name: &str, spec: Value| json!({"metadata": {"name": name}, "spec": spec});

    let service = json!({"type": "ExternalName", "externalName": "localhost"});
    create("", "v1", "services", named("adapter", service)).await;
    for (group, version) in
        [("custom.metrics.k8s.io", "v1beta2"), ("external.metrics.k8s.io", "v1beta1")]
    {
        let spec = json!({"group": group, "version": version, "groupPriorityMinimum": 100, "versionPriority": 100,
            "insecureSkipTLSVerify": true, "service": {"namespace": "default", "name": "adapter", "port": port}});
        create(
            "apiregistration.k8s.io",
            "v1",
            "apiservices",
            named(&format!("{version}.{group}"), spec),
        )
        .await;
    }

    let labels = json!({"app": "web"});
    let template = json!({"metadata": {"labels": labels}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
    let spec = json!({"selector": {"matchLabels": labels}, "template": template});
    create("apps", "v1", "statefulsets", named("web", spec)).await;

    let web = json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "name": "web"});
    let target = json!({"type": "AverageValue", "averageValue": "10"});
    let metric =
        |name: &str, labels: Value| json!({"name": name, "selector": {"matchLabels": labels}});
    let spec = json!({"scaleTargetRef": web, "maxReplicas": 5, "metrics": [
        {"type": "Pods", "pods": {"target": target, "metric": metric("requests", json!({"verb": "GET"}))}},
        {"type": "Object", "object": {"target": target, "metric": {"name": "hits"}, "describedObject": web}},
        {"type": "External", "external": {"target": target, "metric": metric("queue", json!({"name": "jobs"}))}},
    ]});
    create("autoscaling", "v2", "horizontalpodautoscalers", named("web", spec)).await;

    let has_scaled = async || {
        let status = json!(client.get::<HorizontalPodAutoscaler>("default", "web").await?.status);
        let types = [0, 1, 2].map(|index| status["currentMetrics"][index]["type"].clone());
        anyhow::ensure!(
            status["desiredReplicas"] == 3 && types == ["Pods", "Object", "External"],
            "{status}"
        );
        Ok(())
    };
    eventually("the HPA scales on all three metrics", has_scaled).await.unwrap();
}
