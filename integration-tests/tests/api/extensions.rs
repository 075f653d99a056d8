//! What extends an API server from outside: webhooks and policies of admission, conversion of custom resources, and API servers
//! behind it. The programs it asks are in this test, with certificates of the cluster's authority.
#![allow(clippy::unwrap_used, clippy::disallowed_methods)] // a test as a whole

use std::convert::Infallible;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use daemon::net::tls::ServerTls;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::{Method, Request, Response};
use integration_tests::apiservers::{Events, Rest, Servers};
use integration_tests::store_cluster::soon;
use integration_tests::{host, program};
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

const MAPS: &str = "/api/v1/namespaces/default/configmaps";
const ADMISSION: &str = "/apis/admissionregistration.k8s.io/v1";
const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const SERVICES: &str = "/apis/apiregistration.k8s.io/v1/apiservices";
/// The name under which the programs are known.
const HOST: &str = "sample.default.svc";

/// API server, a client, and where the programs are that it may ask.
struct Stage {
    servers: Servers,
    rest: Rest,
}

impl Stage {
    async fn set() -> Self {
        let servers = Servers::start(1).await.unwrap();
        let pki = program("ironclad-pki").unwrap().display().to_string();
        let dir = servers.pki().display().to_string();
        host::output(&pki, &[&dir, "--node", &format!("{HOST}=127.0.0.1")]).unwrap();
        let rest = servers.rest(0).await.unwrap();
        Self { servers, rest }
    }

    fn file(&self, name: &str) -> String {
        std::fs::read_to_string(self.servers.pki().join(name)).unwrap()
    }

    /// Starts the programs; clients have to prove themselves to `client_ca` if there is one.
    async fn serve(&self, client_ca: Option<String>) -> u16 {
        let listener = daemon::net::server::bind("127.0.0.1:0", true).await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let (cert, key) = (format!("node-{HOST}.crt"), format!("node-{HOST}.key"));
        let tls = ServerTls {
            cert: self.file(&cert),
            key: self.file(&key),
            client_required: client_ca.is_some(),
            client_ca,
        };
        let ctx = daemon::Context::new(CancellationToken::new());
        let service = tower::service_fn(answer);
        tokio::spawn(daemon::net::server::serve(
            listener,
            Some(tls.config().unwrap()),
            service,
            ctx,
        ));
        port
    }

    fn client(&self, port: u16, path: &str) -> Value {
        let authority = STANDARD.encode(self.file("ca.crt"));
        json!({"url": format!("https://127.0.0.1:{port}{path}"), "caBundle": authority})
    }

    async fn ask(&self, method: Method, path: &str, body: &Value) -> (u16, Value) {
        self.rest.ask(method, path, body.to_string()).await.unwrap()
    }

    async fn create(&self, path: &str, body: Value) -> Value {
        let (code, made) = self.ask(Method::POST, path, &body).await;
        assert_eq!(code, 201, "{path}: {made}");
        made
    }

    async fn get(&self, path: &str) -> (u16, Value) {
        self.rest.ask(Method::GET, path, "").await.unwrap()
    }
}

async fn answer(request: Request<Incoming>) -> Result<Response<Full<Bytes>>, Infallible> {
    let (head, body) = request.into_parts();
    let body = body.collect().await.unwrap().to_bytes();
    let review: Value = serde_json::from_slice(&body).unwrap_or_default();
    let asked = &review["request"];
    let mut response = match head.uri.path() {
        "/change" => change(asked),
        "/judge" => judge(asked),
        "/slow" => {
            tokio::time::sleep(Duration::from_secs(5)).await;
            json!({"allowed": true})
        }
        "/refuse" => {
            let text = |key: &str| asked[key].as_str().unwrap_or_default();
            let kind = asked["kind"]["kind"].as_str().unwrap_or_default();
            let said = format!("{} {kind} {}", text("operation"), text("name"));
            json!({"allowed": false, "status": {"message": said}})
        }
        "/convert" => convert(asked),
        _ if !head.headers.contains_key("x-remote-user") => {
            return Ok(Response::builder().status(401).body(Full::default()).unwrap());
        }
        "/apis/wardle.example.com/v1alpha1" => {
            let row = json!({"name": "flunders", "singularName": "flunder", "kind": "Flunder", "namespaced": true,
                "verbs": ["get", "list"], "shortNames": ["fl"]});
            let list = json!({"kind": "APIResourceList", "groupVersion": "wardle.example.com/v1alpha1", "resources": [row]});
            return Ok(Response::new(list.to_string().into()));
        }
        path => {
            let user = head.headers.get("x-remote-user").map(|user| user.to_str().unwrap());
            let shown = json!({"path": path, "user": user, "proof": head.headers.contains_key("authorization")});
            return Ok(Response::new(shown.to_string().into()));
        }
    };
    response["uid"] = asked["uid"].clone();
    let answer =
        json!({"apiVersion": review["apiVersion"], "kind": review["kind"], "response": response});
    Ok(Response::new(answer.to_string().into()))
}

/// Counts in an object how often it was looked at.
fn change(asked: &Value) -> Value {
    let count = asked["object"]["data"]["count"].as_str().and_then(|n| n.parse().ok()).unwrap_or(0);
    let patch = json!([{"op": "add", "path": "/data/count", "value": (count + 1).to_string()}]);
    let patch = STANDARD.encode(patch.to_string());
    json!({"allowed": true, "patchType": "JSONPatch", "patch": patch, "warnings": ["counted"]})
}

fn judge(asked: &Value) -> Value {
    let gone = asked["operation"] == "DELETE";
    let object = if gone { &asked["oldObject"] } else { &asked["object"] };
    let fault = format!(
        "no {} of {}",
        asked["operation"].as_str().unwrap(),
        asked["name"].as_str().unwrap()
    );
    match object["data"]["bad"].as_str() {
        Some("always") => json!({"allowed": false, "status": {"message": fault, "code": 403}}),
        Some("gone") if gone => json!({"allowed": false, "status": {"message": fault}}),
        _ => json!({"allowed": true}),
    }
}

/// `hostPort` in v1 is `host` and `port` in v2.
fn convert(asked: &Value) -> Value {
    let version = asked["desiredAPIVersion"].as_str().unwrap();
    let objects = asked["objects"].as_array().unwrap().iter().map(|object| {
        let mut object = object.as_object().unwrap().clone();
        object.insert("apiVersion".into(), version.into());
        if version.ends_with("/v2") {
            let both = object.remove("hostPort").unwrap();
            let (host, port) = both.as_str().unwrap().split_once(':').unwrap();
            object.insert("host".into(), host.into());
            object.insert("port".into(), port.into());
        } else {
            let [host, port] = ["host", "port"].map(|key| object.remove(key).unwrap());
            let both = format!("{}:{}", host.as_str().unwrap(), port.as_str().unwrap());
            object.insert("hostPort".into(), both.into());
        }
        Value::Object(object)
    });
    json!({"result": {"status": "Success"}, "convertedObjects": objects.collect::<Vec<_>>()})
}

fn map(name: &str, data: &Value) -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": data})
}

fn hook(name: &str, client: Value) -> Value {
    json!({
        "name": name, "clientConfig": client, "sideEffects": "None", "admissionReviewVersions": ["v1"], "timeoutSeconds": 1,
        "rules": [{"operations": ["*"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["configmaps"]}],
        "matchConditions": [{"name": "own", "expression": "request.operation == 'DELETE' || has(object.data)"}],
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn webhooks_change_and_refuse_what_is_written() {
    let stage = Stage::set().await;
    let port = stage.serve(None).await;
    let configure = async |kind: &str, name: &str, hooks: Value| {
        let path = format!("{ADMISSION}/{}webhookconfigurations", kind.to_lowercase());
        let config = json!({"apiVersion": "admissionregistration.k8s.io/v1", "kind": format!("{kind}WebhookConfiguration"),
            "metadata": {"name": name}, "webhooks": hooks});
        stage.create(&path, config).await;
    };
    let mut again = hook("again.example.com", stage.client(port, "/change"));
    again["reinvocationPolicy"] = "IfNeeded".into();
    let last = hook("last.example.com", stage.client(port, "/change"));
    configure("Mutating", "change", json!([again, last])).await;
    // Configurations count at once, but for the time that the cache takes.
    let counted = async || {
        let made = stage
            .ask(Method::POST, &format!("{MAPS}?dryRun=All"), &map("a", &json!({"a": "b"})))
            .await;
        anyhow::ensure!(made.1["data"]["count"] == "3", "{}", made.1);
        Ok(())
    };
    soon("the first one looks again at what the second one changed", counted).await.unwrap();

    configure(
        "Validating",
        "judge",
        json!([hook("judge.example.com", stage.client(port, "/judge"))]),
    )
    .await;
    let refused = async || {
        let (code, made) =
            stage.ask(Method::POST, MAPS, &map("bad", &json!({"bad": "always"}))).await;
        let said = "admission webhook \"judge.example.com\" denied the request: no CREATE of bad";
        anyhow::ensure!(code == 403 && made["message"] == said, "{code} {made}");
        Ok(())
    };
    soon("a bad one is refused", refused).await.unwrap();
    stage.create(MAPS, map("kept", &json!({"bad": "gone"}))).await;
    let (code, made) = stage.ask(Method::DELETE, &format!("{MAPS}/kept"), &json!({})).await;
    assert_eq!(
        (code, made["message"].as_str().unwrap().contains("no DELETE of kept")),
        (400, true),
        "{made}"
    );
    // One without data is none of their business.
    let empty = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "empty"}});
    assert!(stage.create(MAPS, empty).await["data"].is_null());

    configure("Validating", "slow", json!([hook("slow.example.com", stage.client(port, "/slow"))]))
        .await;
    let late = async || {
        let begun = Instant::now();
        let (code, made) = stage
            .ask(Method::POST, &format!("{MAPS}?dryRun=All"), &map("late", &json!({"a": "b"})))
            .await;
        let said = made["message"].as_str().unwrap_or_default();
        anyhow::ensure!(code == 500 && said.contains("deadline exceeded"), "{code} {made}");
        anyhow::ensure!(begun.elapsed() < Duration::from_secs(3), "{:?}", begun.elapsed());
        Ok(())
    };
    soon("one that does not answer in time refuses", late).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn webhooks_hear_what_is_sent_to_a_subresource_and_not_what_follows() {
    let stage = Stage::set().await;
    let port = stage.serve(None).await;
    let spec = json!({"containers": [{"name": "c", "image": "i"}]});
    let labels = json!({"a": "b"});
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p"}, "spec": spec});
    let owner = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "d"},
        "spec": {"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": spec}}});
    let account =
        json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "default"}});
    let core = "/api/v1/namespaces/default";
    let (pods, deployments) =
        (format!("{core}/pods"), "/apis/apps/v1/namespaces/default/deployments");
    stage.create(&format!("{core}/serviceaccounts"), account).await;
    stage.create(&pods, pod).await;
    stage.create(deployments, owner).await;
    let configure = async |name: &str, resources: &[&str]| {
        let mut refuse = hook("refuse.example.com", stage.client(port, "/refuse"));
        refuse["rules"] = json!([{"operations": ["*"], "apiGroups": ["*"], "apiVersions": ["*"], "resources": resources}]);
        refuse["matchConditions"] = json!([]);
        let config = json!({"apiVersion": "admissionregistration.k8s.io/v1", "kind": "ValidatingWebhookConfiguration",
            "metadata": {"name": name}, "webhooks": [refuse]});
        stage.create(&format!("{ADMISSION}/validatingwebhookconfigurations"), config).await;
    };
    configure("all", &["*/*"]).await;
    let mut scale = stage.get(&format!("{deployments}/d/scale")).await.1;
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
    for (method, path, body, heard) in &writes {
        let refused = async || {
            let (code, made) = stage.ask(method.clone(), &format!("{path}?dryRun=All"), body).await;
            let said = made["message"].as_str().unwrap_or_default();
            anyhow::ensure!(code == 400 && said.ends_with(heard), "{code} {made}");
            Ok(())
        };
        soon("the webhook hears of it", refused).await.unwrap();
    }
    // One that watches the objects themselves does not hear of what a scale or an eviction does to them.
    let all = format!("{ADMISSION}/validatingwebhookconfigurations/all");
    assert_eq!(stage.ask(Method::DELETE, &all, &json!({})).await.0, 200);
    configure("plain", &["deployments", "pods", "pods/status"]).await;
    let refused = async || {
        let (code, made) =
            stage.ask(Method::DELETE, &format!("{pods}/p?dryRun=All"), &json!({})).await;
        anyhow::ensure!(code == 400, "{code} {made}");
        Ok(())
    };
    soon("a deletion is refused", refused).await.unwrap();
    for (method, path, body, _) in writes {
        let (code, made) = stage.ask(method, &path, body).await;
        assert!(code < 300, "{path}: {made}");
    }
    let (_, pod) = stage.get(&format!("{pods}/p")).await;
    assert!(pod["metadata"]["deletionTimestamp"].is_string(), "{pod}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn policies_change_what_is_written() {
    let stage = Stage::set().await;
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
    let mut wrong = policy.clone();
    wrong["spec"]["mutations"][0]["applyConfiguration"]["expression"] = "Object{".into();
    let (code, made) =
        stage.ask(Method::POST, &format!("{ADMISSION}/mutatingadmissionpolicies"), &wrong).await;
    assert!(
        code == 422 && made["message"].as_str().unwrap().contains("compilation failed"),
        "{made}"
    );
    stage.create(&format!("{ADMISSION}/mutatingadmissionpolicies"), policy).await;
    let binding = json!({"apiVersion": "admissionregistration.k8s.io/v1", "kind": "MutatingAdmissionPolicyBinding",
        "metadata": {"name": "b"}, "spec": {"policyName": "p"}});
    stage.create(&format!("{ADMISSION}/mutatingadmissionpolicybindings"), binding).await;
    let changed = async || {
        let path = format!("{MAPS}?dryRun=All");
        let (_, made) = stage.ask(Method::POST, &path, &map("a", &json!({"x": "y"}))).await;
        let wanted = json!({"a/b": "kubernetes-admin", "x": "y"});
        anyhow::ensure!(
            made["metadata"]["annotations"] == wanted
                && made["metadata"]["labels"]["by"] == "kubernetes-admin",
            "{made}"
        );
        Ok(())
    };
    soon("a new object is changed", changed).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn custom_resources_are_shown_in_any_version() {
    let stage = Stage::set().await;
    let port = stage.serve(None).await;
    let version = |name: &str, stored: bool, fields: &[&str]| {
        let text = json!({"type": "string"});
        let properties: serde_json::Map<String, Value> =
            fields.iter().map(|f| ((*f).to_owned(), text.clone())).collect();
        let selectable: Vec<Value> =
            fields.iter().map(|f| json!({"jsonPath": format!(".{f}")})).collect();
        json!({"name": name, "served": true, "storage": stored, "selectableFields": selectable,
            "schema": {"openAPIV3Schema": {"type": "object", "properties": properties}}})
    };
    let versions = |first: bool| {
        json!([version("v1", first, &["hostPort"]), version("v2", !first, &["host", "port"])])
    };
    let webhook =
        json!({"clientConfig": stage.client(port, "/convert"), "conversionReviewVersions": ["v1"]});
    let definition = json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "metadata": {"name": "ends.example.org"},
        "spec": {"group": "example.org", "scope": "Namespaced", "versions": versions(true),
            "names": {"plural": "ends", "singular": "end", "kind": "End", "listKind": "EndList"},
            "conversion": {"strategy": "Webhook", "webhook": webhook}},
    });
    stage.create(DEFINITIONS, definition).await;
    let path = |version: &str| format!("/apis/example.org/{version}/namespaces/default/ends");
    let served = async || {
        anyhow::ensure!(stage.get(&path("v2")).await.0 == 200);
        Ok(())
    };
    soon("the definition is served", served).await.unwrap();
    let mut events =
        Events::watch(&stage.rest, &format!("{}?watch=1&fieldSelector=host=a", path("v2")))
            .await
            .unwrap();
    let end = |version: &str, name: &str, fields: Value| {
        let mut object = fields;
        object["apiVersion"] = format!("example.org/{version}").into();
        object["kind"] = "End".into();
        object["metadata"] = json!({"name": name});
        object
    };
    let made = stage.create(&path("v2"), end("v2", "one", json!({"host": "a", "port": "1"}))).await;
    assert_eq!((&made["host"], &made["port"]), (&"a".into(), &"1".into()), "{made}");
    let tried = end("v2", "tried", json!({"host": "t", "port": "3"}));
    let tried = stage.create(&format!("{}?dryRun=All", path("v2")), tried).await;
    assert_eq!((&tried["host"], &tried["port"]), (&"t".into(), &"3".into()), "{tried}");
    let (_, old) = stage.get(&format!("{}/one", path("v1"))).await;
    assert_eq!((&old["hostPort"], &old["host"]), (&"a:1".into(), &Value::Null), "{old}");

    // Now the other version is stored; what was stored before is still shown in both.
    let patch = json!({"spec": {"versions": versions(false)}});
    let (code, changed) =
        stage.ask(Method::PATCH, &format!("{DEFINITIONS}/ends.example.org"), &patch).await;
    assert_eq!(code, 200, "{changed}");
    stage.create(&path("v1"), end("v1", "two", json!({"hostPort": "b:2"}))).await;
    let (_, list) = stage.get(&path("v2")).await;
    let hosts: Vec<&Value> =
        list["items"].as_array().unwrap().iter().map(|item| &item["host"]).collect();
    assert_eq!(hosts, ["a", "b"], "{list}");
    let (_, list) = stage.get(&format!("{}?fieldSelector=hostPort=b:2", path("v1"))).await;
    assert_eq!(list["items"].as_array().unwrap().len(), 1, "{list}");
    let patch = json!({"host": "c"});
    let (code, changed) = stage.ask(Method::PATCH, &format!("{}/one", path("v2")), &patch).await;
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
async fn other_servers_answer_for_their_groups() {
    let stage = Stage::set().await;
    let path = "/api/v1/namespaces/kube-system/configmaps/extension-apiserver-authentication";
    let known = async || {
        let (_, map) = stage.get(path).await;
        let authority = map["data"]["requestheader-client-ca-file"].as_str().map(str::to_owned);
        authority.ok_or_else(|| anyhow::anyhow!("{map}"))
    };
    let authority = soon("it says how it is known", known).await.unwrap();
    let port = stage.serve(Some(authority)).await;
    let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "sample"},
        "spec": {"type": "ExternalName", "externalName": "localhost"}});
    stage.create("/api/v1/namespaces/default/services", service).await;
    let registered = json!({
        "apiVersion": "apiregistration.k8s.io/v1", "kind": "APIService", "metadata": {"name": "v1alpha1.wardle.example.com"},
        "spec": {"group": "wardle.example.com", "version": "v1alpha1", "groupPriorityMinimum": 2000, "versionPriority": 200,
            "caBundle": STANDARD.encode(stage.file("ca.crt")),
            "service": {"namespace": "default", "name": "sample", "port": port}},
    });
    stage.create(SERVICES, registered).await;
    let flunders = "/apis/wardle.example.com/v1alpha1/namespaces/default/flunders";
    let answered = async || {
        let (code, said) = stage.get(flunders).await;
        let wanted = json!({"path": flunders, "user": "kubernetes-admin", "proof": false});
        anyhow::ensure!(code == 200 && said == wanted, "{code} {said}");
        Ok(())
    };
    soon("the other server answers", answered).await.unwrap();
    let (_, groups) = stage.get("/apis").await;
    assert!(
        groups["groups"].as_array().unwrap().iter().any(|g| g["name"] == "wardle.example.com"),
        "{groups}"
    );
    let said = async || {
        let (_, service) = stage.get(&format!("{SERVICES}/v1alpha1.wardle.example.com")).await;
        anyhow::ensure!(
            service["status"]["conditions"][0]["message"] == "all checks passed",
            "{service}"
        );
        let (_, local) = stage.get(&format!("{SERVICES}/v1.apps")).await;
        anyhow::ensure!(local["status"]["conditions"][0]["reason"] == "Local", "{local}");
        Ok(())
    };
    soon("both say that they are there", said).await.unwrap();
}
