//! The scheduler as it is used: profiles from a file, and why pods are where they are. Nodes are simulated.
#![allow(clippy::unwrap_used, clippy::disallowed_methods)] // a test as a whole

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use client::Client;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use integration_tests::{Cluster, Fleet};
use k8s_openapi::api::core::v1::{Pod, ServiceAccount};
use k8s_openapi::api::resource::v1::{DeviceClass, ResourceClaim, ResourceSlice};
use parking_lot::Mutex;
use serde_json::{Value, json};
use wire::apiserver as pb;
use wire::apiserver::placement_client::PlacementClient;

const PROFILES: &str = "
apiVersion: kubescheduler.config.k8s.io/v1
kind: KubeSchedulerConfiguration
profiles:
- schedulerName: default-scheduler
- schedulerName: bin-packing
  plugins: {score: {disabled: [{name: NodeResourcesBalancedAllocation}]}}
  pluginConfig:
  - {name: NodeResourcesFit, args: {scoringStrategy: {type: MostAllocated}}}
";

async fn until<T>(what: &str, mut look: impl AsyncFnMut() -> Option<T>) -> T {
    for _ in 0..400 {
        if let Some(found) = look().await {
            return found;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    panic!("never: {what}");
}

async fn create(client: &Client, name: &str, cpu: &str, more: &Value) {
    let mut spec = json!({"containers": [{"name": "c", "image": "c:1", "resources": {"requests": {"cpu": cpu}}}]});
    for (key, value) in more.as_object().into_iter().flatten() {
        spec[key] = value.clone();
    }
    let pod = json!({"metadata": {"name": name, "namespace": "default"}, "spec": spec});
    client.create::<Pod>(&serde_json::from_value(pod).unwrap()).await.unwrap();
}

async fn node_of(client: &Client, pod: &str) -> String {
    until(&format!("a node for {pod}"), async || {
        client.get::<Pod>("default", pod).await.ok()?.spec?.node_name
    })
    .await
}

#[tokio::test]
async fn profiles_decide_and_the_scheduler_explains_itself() {
    let files = tempfile::tempdir().unwrap();
    let profiles = files.path().join("profiles.yaml");
    std::fs::write(&profiles, PROFILES).unwrap();
    let cluster = Cluster::new().unwrap();
    let cluster = cluster.with(&["--scheduler-profiles", &profiles.display().to_string()]);
    cluster.up().unwrap();
    let _fleet = Fleet::start(cluster.dir(), &["--count", "3"]).unwrap();
    let client = cluster.client().unwrap();
    until("the default service account", async || {
        client.get::<ServiceAccount>("default", "default").await.ok()
    })
    .await;

    let packed = json!({"schedulerName": "bin-packing"});
    create(&client, "packed-0", "1", &packed).await;
    let first = node_of(&client, "packed-0").await;
    create(&client, "packed-1", "1", &packed).await;
    assert_eq!(node_of(&client, "packed-1").await, first);
    create(&client, "spread", "1", &json!({})).await;
    assert_ne!(node_of(&client, "spread").await, first);
    create(&client, "nobody-s", "1", &json!({"schedulerName": "other"})).await;

    create(&client, "large", "1000", &json!({})).await;
    let mut placement = PlacementClient::new(cluster.channel().unwrap());
    let ask = |name: &str| pb::WhyRequest { namespace: "default".into(), name: name.into() };
    let why = until("an answer", async || {
        placement.why(ask("packed-1")).await.ok().map(tonic::Response::into_inner)
    })
    .await;
    assert_eq!((why.node.as_str(), why.nodes, why.fitting), (first.as_str(), 3, 3));
    assert_eq!(why.candidates[0].node, first);
    assert!(why.text.starts_with(&format!("default/packed-1 runs on {first}.")), "{}", why.text);

    let why = placement.why(ask("large")).await.unwrap().into_inner();
    assert_eq!((why.node.as_str(), why.fitting), ("", 0));
    assert!(why.message.starts_with("0/3 nodes are available: 3 Insufficient cpu."), "{why:?}");
    assert_eq!((why.refusals[0].plugin.as_str(), why.refusals[0].count), ("NodeResourcesFit", 3));
    let missing = placement.why(ask("none")).await.unwrap_err();
    assert_eq!(missing.code(), tonic::Code::NotFound);

    let other = client.get::<Pod>("default", "nobody-s").await.unwrap();
    assert_eq!(other.spec.unwrap().node_name, None);
    cluster.check_log(&[]).unwrap();
}

async fn object<T: client::client::Object>(client: &Client, object: Value) {
    client.create::<T>(&serde_json::from_value(object).unwrap()).await.unwrap();
}

/// A claim gets a device with its first pod, is shared by a second, and keeps the device from others.
#[tokio::test]
async fn claims_get_devices() {
    let cluster = Cluster::new().unwrap();
    cluster.up().unwrap();
    let _fleet = Fleet::start(cluster.dir(), &["--count", "2"]).unwrap();
    let client = cluster.client().unwrap();
    until("the default service account", async || {
        client.get::<ServiceAccount>("default", "default").await.ok()
    })
    .await;
    let selector = json!([{"cel": {"expression": "device.driver == 'gpu.example.com'"}}]);
    let class = json!({"metadata": {"name": "gpu"}, "spec": {"selectors": selector}});
    object::<DeviceClass>(&client, class).await;
    let devices = json!([{"name": "only", "attributes": {"model": {"string": "m"}}}]);
    let pool = json!({"name": "shared", "generation": 1, "resourceSliceCount": 1});
    let spec =
        json!({"driver": "gpu.example.com", "allNodes": true, "pool": pool, "devices": devices});
    object::<ResourceSlice>(&client, json!({"metadata": {"name": "s"}, "spec": spec})).await;
    for name in ["one", "two"] {
        let exactly = json!({"deviceClassName": "gpu",
            "selectors": [{"cel": {"expression": "device.attributes['gpu.example.com'].model == 'm'"}}]});
        let claim = json!({"metadata": {"name": name, "namespace": "default"},
            "spec": {"devices": {"requests": [{"name": "r", "exactly": exactly}]}}});
        object::<ResourceClaim>(&client, claim).await;
    }

    let uses = |claim: &str| json!({"resourceClaims": [{"name": "d", "resourceClaimName": claim}]});
    create(&client, "first", "1", &uses("one")).await;
    create(&client, "second", "1", &uses("one")).await;
    node_of(&client, "first").await;
    node_of(&client, "second").await;
    create(&client, "third", "1", &uses("two")).await;
    let claim = client.get::<ResourceClaim>("default", "one").await.unwrap();
    let status = serde_json::to_value(claim.status).unwrap();
    assert_eq!(status["allocation"]["devices"]["results"][0]["device"], "only");
    assert_eq!(status["reservedFor"].as_array().map(Vec::len), Some(2));
    let finalizers = claim.metadata.finalizers.unwrap();
    assert_eq!(finalizers, ["resource.kubernetes.io/delete-protection"]);

    let why = until("a reason", async || {
        let status = client.get::<Pod>("default", "third").await.ok()?.status?;
        status.conditions?.into_iter().find(|c| c.type_ == "PodScheduled")?.message
    })
    .await;
    assert!(why.starts_with("0/2 nodes are available: 2 cannot allocate all claims."), "{why}");
    cluster.check_log(&[]).unwrap();
}

/// Keeps and prefers the nodes whose names end in 1, and remembers what it was asked to bind.
async fn extender(listener: tokio::net::TcpListener, bound: Arc<Mutex<Vec<String>>>) {
    loop {
        let (stream, _) = listener.accept().await.unwrap();
        let bound = bound.clone();
        let answer = service_fn(move |request: Request<Incoming>| {
            let bound = bound.clone();
            async move {
                let path = request.uri().path().to_owned();
                let body = request.into_body().collect().await?.to_bytes();
                let asked: Value = serde_json::from_slice(&body).unwrap();
                let names = asked["NodeNames"].as_array().cloned().unwrap_or_default();
                let good = |name: &Value| name.as_str().is_some_and(|name| name.ends_with('1'));
                let answer = if path == "/x/bind" {
                    bound.lock().push(format!("{} {}", asked["PodName"], asked["Node"]));
                    json!({"Error": "not today"})
                } else if path == "/x/prioritize" {
                    names
                        .iter()
                        .map(|name| json!({"Host": name, "Score": u8::from(good(name))}))
                        .collect()
                } else {
                    let failed = names.iter().filter(|name| !good(name)).map(|name| {
                        (
                            name.as_str().unwrap_or_default().to_owned(),
                            json!("the extender said no"),
                        )
                    });
                    let failed: serde_json::Map<String, Value> = failed.collect();
                    let kept: Vec<&Value> = names.iter().filter(|name| good(name)).collect();
                    json!({"NodeNames": kept, "FailedNodes": failed})
                };
                hyper::Result::Ok(Response::new(Full::new(Bytes::from(answer.to_string()))))
            }
        });
        let served = hyper::server::conn::http1::Builder::new();
        tokio::task::spawn(served.serve_connection(TokioIo::new(stream), answer));
    }
}

#[tokio::test]
async fn extenders_have_a_say() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/x", listener.local_addr().unwrap());
    let bound = Arc::new(Mutex::new(Vec::new()));
    tokio::task::spawn(extender(listener, bound.clone()));
    let files = tempfile::tempdir().unwrap();
    let profiles = files.path().join("profiles.yaml");
    let text = format!(
        "apiVersion: kubescheduler.config.k8s.io/v1
kind: KubeSchedulerConfiguration
extenders:
- {{urlPrefix: '{url}', filterVerb: filter, nodeCacheCapable: true, managedResources: [{{name: example.com/a, ignoredByScheduler: true}}]}}
- {{urlPrefix: '{url}', prioritizeVerb: prioritize, weight: 5, nodeCacheCapable: true, managedResources: [{{name: example.com/c, ignoredByScheduler: true}}]}}
- {{urlPrefix: '{url}', bindVerb: bind, managedResources: [{{name: example.com/b, ignoredByScheduler: true}}]}}
"
    );
    std::fs::write(&profiles, text).unwrap();
    let cluster = Cluster::new().unwrap();
    let cluster = cluster.with(&["--scheduler-profiles", &profiles.display().to_string()]);
    cluster.up().unwrap();
    let _fleet = Fleet::start(cluster.dir(), &["--count", "3"]).unwrap();
    let client = cluster.client().unwrap();
    until("the default service account", async || {
        client.get::<ServiceAccount>("default", "default").await.ok()
    })
    .await;
    let asks = |resource: &str| {
        let amounts = json!({resource: "1"});
        let resources = json!({"requests": amounts, "limits": amounts});
        json!({"containers": [{"name": "c", "image": "c:1", "resources": resources}]})
    };
    create(&client, "filtered", "1", &asks("example.com/a")).await;
    create(&client, "bound", "1", &asks("example.com/b")).await;
    assert!(node_of(&client, "filtered").await.ends_with('1'));
    // Without the extender's scores an empty node would win.
    create(&client, "preferred", "1", &asks("example.com/c")).await;
    assert!(node_of(&client, "preferred").await.ends_with('1'));
    until("a call to bind", async || bound.lock().first().cloned()).await;
    // Whoever is bound by an extender is bound by nobody else.
    assert_eq!(client.get::<Pod>("default", "bound").await.unwrap().spec.unwrap().node_name, None);
}
