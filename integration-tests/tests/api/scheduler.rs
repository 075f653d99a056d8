//! Scheduler profiles, scheduling explanations, DRA and extenders, on simulated nodes.
#![allow(clippy::unwrap_used, clippy::disallowed_methods)] // Test code.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use bytes::Bytes;
use client::Client;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use integration_tests::{Cluster, SimulatedNodes};
use k8s_openapi::api::admissionregistration::v1::ValidatingWebhookConfiguration;
use k8s_openapi::api::core::v1::{Pod, ServiceAccount};
use k8s_openapi::api::resource::v1::{DeviceClass, ResourceClaim, ResourceSlice};
use parking_lot::Mutex;
use serde_json::{Value, json};
use testkit::wait::eventually_within;
use wire::apiserver as pb;
use wire::apiserver::placement_client::PlacementClient;

const WAIT_TIMEOUT: Duration = Duration::from_secs(20);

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

async fn create_pod(client: &Client, name: &str, cpu: &str, extra_spec: &Value) {
    let mut spec = json!({"containers": [{"name": "c", "image": "c:1", "resources": {"requests": {"cpu": cpu}}}]});
    for (key, value) in extra_spec.as_object().into_iter().flatten() {
        spec[key] = value.clone();
    }

    let pod = json!({"metadata": {"name": name, "namespace": "default"}, "spec": spec});
    client.create::<Pod>(&serde_json::from_value(pod).unwrap()).await.unwrap();
}

async fn node_of(client: &Client, pod: &str) -> String {
    eventually_within(WAIT_TIMEOUT, &format!("a node for {pod}"), async || {
        let pod = client.get::<Pod>("default", pod).await?;
        pod.spec.and_then(|spec| spec.node_name).with_context(|| format!("{:?}", pod.status))
    })
    .await
    .unwrap()
}

/// Schedules a pod while a webhook holds the binding of another for longer than `WAIT_TIMEOUT`.
async fn slow_binding_delays_no_other_pod(client: &Client) {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let webhook = json!({"metadata": {"name": "slow"}, "webhooks": [{
        "name": "slow.example.com", "admissionReviewVersions": ["v1"], "sideEffects": "None",
        "timeoutSeconds": 30, "clientConfig": {"url": format!("https://{}/", listener.local_addr().unwrap())},
        "matchConditions": [{"name": "delayed", "expression": "request.name == 'delayed'"}],
        "rules": [{"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["pods/binding"]}],
    }]});
    let kind = client::client::Kind::of::<ValidatingWebhookConfiguration>();
    client.create_raw(&kind, "", webhook.to_string().into()).await.unwrap();

    create_pod(client, "delayed", "0", &json!({})).await;
    let _call = tokio::time::timeout(WAIT_TIMEOUT, listener.accept()).await.unwrap().unwrap();
    create_pod(client, "prompt", "0", &json!({})).await;
    node_of(client, "prompt").await;
}

#[tokio::test]
async fn profiles_control_placement_and_decisions_are_explained() {
    let files = tempfile::tempdir().unwrap();
    let profiles = files.path().join("profiles.yaml");
    std::fs::write(&profiles, PROFILES).unwrap();
    let cluster = Cluster::new().unwrap();
    let cluster = cluster.with_args(&["--scheduler-profiles", &profiles.display().to_string()]);
    cluster.up().unwrap();
    let _fleet = SimulatedNodes::start(cluster.dir(), &["--count", "3"]).unwrap();
    let client = cluster.client().unwrap();
    eventually_within(WAIT_TIMEOUT, "the default service account", async || {
        Ok(client.get::<ServiceAccount>("default", "default").await?)
    })
    .await
    .unwrap();

    // The bin-packing profile fills one node, while the default profile spreads pods.
    let packed = json!({"schedulerName": "bin-packing"});
    create_pod(&client, "packed-0", "1", &packed).await;
    let first = node_of(&client, "packed-0").await;
    create_pod(&client, "packed-1", "1", &packed).await;
    assert_eq!(node_of(&client, "packed-1").await, first);
    create_pod(&client, "spread", "1", &json!({})).await;
    assert_ne!(node_of(&client, "spread").await, first);
    slow_binding_delays_no_other_pod(&client).await;
    create_pod(&client, "nobody-s", "1", &json!({"schedulerName": "other"})).await;

    // The explanation covers both a scheduled pod and an unschedulable one.
    create_pod(&client, "large", "1000", &json!({})).await;
    let mut placement = PlacementClient::new(cluster.channel().unwrap());
    let request = |name: &str| pb::WhyRequest { namespace: "default".into(), name: name.into() };
    let explanation = eventually_within(WAIT_TIMEOUT, "an explanation", async || {
        Ok(placement.why(request("packed-1")).await?.into_inner())
    })
    .await
    .unwrap();
    assert_eq!(
        (explanation.node.as_str(), explanation.nodes, explanation.fitting),
        (first.as_str(), 3, 3)
    );
    assert_eq!(explanation.candidates[0].node, first);
    assert!(
        explanation.text.starts_with(&format!("default/packed-1 runs on {first}.")),
        "{}",
        explanation.text
    );

    let explanation = placement.why(request("large")).await.unwrap().into_inner();
    assert_eq!((explanation.node.as_str(), explanation.fitting), ("", 0));
    assert!(
        explanation.message.starts_with("0/3 nodes are available: 3 Insufficient cpu."),
        "{explanation:?}"
    );
    assert_eq!(
        (explanation.refusals[0].plugin.as_str(), explanation.refusals[0].count),
        ("NodeResourcesFit", 3)
    );
    let missing = placement.why(request("none")).await.unwrap_err();
    assert_eq!(missing.code(), tonic::Code::NotFound);

    // A pod for an unknown scheduler stays unbound.
    let unmanaged_pod = client.get::<Pod>("default", "nobody-s").await.unwrap();
    assert_eq!(unmanaged_pod.spec.unwrap().node_name, None);
    cluster.check_log(&[]).unwrap();
}

async fn create_object<T: client::client::Object>(client: &Client, object: Value) {
    client.create::<T>(&serde_json::from_value(object).unwrap()).await.unwrap();
}

/// A ResourceClaim is allocated for its first pod, shared with a second, and keeps its device from
/// other claims.
#[tokio::test]
async fn resource_claims_are_allocated_and_shared() {
    let cluster = Cluster::new().unwrap();
    cluster.up().unwrap();
    let _fleet = SimulatedNodes::start(cluster.dir(), &["--count", "2"]).unwrap();
    let client = cluster.client().unwrap();
    eventually_within(WAIT_TIMEOUT, "the default service account", async || {
        Ok(client.get::<ServiceAccount>("default", "default").await?)
    })
    .await
    .unwrap();
    // Publish a single device and create two claims that both select it.
    let selector = json!([{"cel": {"expression": "device.driver == 'gpu.example.com'"}}]);
    let class = json!({"metadata": {"name": "gpu"}, "spec": {"selectors": selector}});
    create_object::<DeviceClass>(&client, class).await;
    let devices = json!([{"name": "only", "attributes": {"model": {"string": "m"}}}]);
    let pool = json!({"name": "shared", "generation": 1, "resourceSliceCount": 1});
    let spec =
        json!({"driver": "gpu.example.com", "allNodes": true, "pool": pool, "devices": devices});
    create_object::<ResourceSlice>(&client, json!({"metadata": {"name": "s"}, "spec": spec})).await;
    for name in ["one", "two"] {
        let exactly = json!({"deviceClassName": "gpu",
            "selectors": [{"cel": {"expression": "device.attributes['gpu.example.com'].model == 'm'"}}]});
        let claim = json!({"metadata": {"name": name, "namespace": "default"},
            "spec": {"devices": {"requests": [{"name": "r", "exactly": exactly}]}}});
        create_object::<ResourceClaim>(&client, claim).await;
    }

    // Two pods share the first claim.
    let uses = |claim: &str| json!({"resourceClaims": [{"name": "d", "resourceClaimName": claim}]});
    create_pod(&client, "first", "1", &uses("one")).await;
    create_pod(&client, "second", "1", &uses("one")).await;
    node_of(&client, "first").await;
    node_of(&client, "second").await;
    create_pod(&client, "third", "1", &uses("two")).await;
    let claim = client.get::<ResourceClaim>("default", "one").await.unwrap();
    let status = serde_json::to_value(claim.status).unwrap();
    assert_eq!(status["allocation"]["devices"]["results"][0]["device"], "only");
    assert_eq!(status["reservedFor"].as_array().map(Vec::len), Some(2));
    let finalizers = claim.metadata.finalizers.unwrap();
    assert_eq!(finalizers, ["resource.kubernetes.io/delete-protection"]);

    // The second claim cannot be allocated, so its pod stays pending.
    let explanation = eventually_within(WAIT_TIMEOUT, "a reason", async || {
        let status = client.get::<Pod>("default", "third").await?.status;
        let conditions = status.and_then(|status| status.conditions).unwrap_or_default();
        let scheduled = conditions.iter().find(|c| c.type_ == "PodScheduled");
        scheduled.and_then(|c| c.message.clone()).with_context(|| format!("{conditions:?}"))
    })
    .await
    .unwrap();
    assert!(
        explanation.starts_with("0/2 nodes are available: 2 cannot allocate all claims."),
        "{explanation}"
    );
    cluster.check_log(&[]).unwrap();
}

/// An extender that keeps and prefers nodes whose names end in 1, and records bind requests.
async fn extender(listener: tokio::net::TcpListener, bound: Arc<Mutex<Vec<String>>>) {
    loop {
        let (stream, _) = listener.accept().await.unwrap();
        let bound = bound.clone();
        let response = service_fn(move |request: Request<Incoming>| {
            let bound = bound.clone();
            async move {
                let path = request.uri().path().to_owned();
                let body = request.into_body().collect().await?.to_bytes();
                let args: Value = serde_json::from_slice(&body).unwrap();
                let names = args["NodeNames"].as_array().cloned().unwrap_or_default();
                let is_preferred =
                    |name: &Value| name.as_str().is_some_and(|name| name.ends_with('1'));

                let response = if path == "/x/bind" {
                    bound.lock().push(format!("{} {}", args["PodName"], args["Node"]));
                    json!({"Error": "not today"})
                } else if path == "/x/prioritize" {
                    names
                        .iter()
                        .map(|name| json!({"Host": name, "Score": u8::from(is_preferred(name))}))
                        .collect()
                } else {
                    let failed = names.iter().filter(|name| !is_preferred(name)).map(|name| {
                        (
                            name.as_str().unwrap_or_default().to_owned(),
                            json!("the extender said no"),
                        )
                    });

                    let failed: serde_json::Map<String, Value> = failed.collect();
                    let kept: Vec<&Value> =
                        names.iter().filter(|name| is_preferred(name)).collect();
                    json!({"NodeNames": kept, "FailedNodes": failed})
                };

                hyper::Result::Ok(Response::new(Full::new(Bytes::from(response.to_string()))))
            }
        });

        let server_builder = hyper::server::conn::http1::Builder::new();
        tokio::task::spawn(server_builder.serve_connection(TokioIo::new(stream), response));
    }
}

#[tokio::test]
async fn extenders_filter_prioritize_and_bind() {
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
    let cluster = cluster.with_args(&["--scheduler-profiles", &profiles.display().to_string()]);
    cluster.up().unwrap();

    let _fleet = SimulatedNodes::start(cluster.dir(), &["--count", "3"]).unwrap();
    let client = cluster.client().unwrap();
    eventually_within(WAIT_TIMEOUT, "the default service account", async || {
        Ok(client.get::<ServiceAccount>("default", "default").await?)
    })
    .await
    .unwrap();

    // Each extender manages one resource, so the requested resource selects the extender.
    let requesting = |resource: &str| {
        let amounts = json!({resource: "1"});
        let resources = json!({"requests": amounts, "limits": amounts});
        json!({"containers": [{"name": "c", "image": "c:1", "resources": resources}]})
    };
    create_pod(&client, "filtered", "1", &requesting("example.com/a")).await;
    create_pod(&client, "bound", "1", &requesting("example.com/b")).await;
    assert!(node_of(&client, "filtered").await.ends_with('1'));

    // Without the extender's scores an empty node would win.
    create_pod(&client, "preferred", "1", &requesting("example.com/c")).await;
    assert!(node_of(&client, "preferred").await.ends_with('1'));
    eventually_within(WAIT_TIMEOUT, "a call to bind", async || {
        bound.lock().first().cloned().context("no call")
    })
    .await
    .unwrap();

    // The scheduler does not bind a pod that an extender is responsible for.
    assert_eq!(client.get::<Pod>("default", "bound").await.unwrap().spec.unwrap().node_name, None);
}
