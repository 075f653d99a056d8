//! The addresses that `pods/proxy` and `services/proxy` may connect to.

use std::time::Duration;

use hyper::Method;
use integration_tests::apiservers::ApiServers;
use serde_json::{Value, json};

use crate::api::frontends::{Call, Caller, Frontend};

/// An address that is reserved for documentation. The API server must not try to reach it.
const TARGET_IP: &str = "192.0.2.7";

async fn create(admin: &Caller, resource: &str, namespace: &str, object: Value) {
    admin.send(Frontend::Rest, &Call::create(resource, namespace, &object)).await.ok();
}

async fn create_pod(admin: &Caller, namespace: &str, name: &str, status: Value) {
    create(admin, "v1/serviceaccounts", namespace, json!({"metadata": {"name": name}})).await;
    let spec = json!({"serviceAccountName": name, "containers": [{"name": "c", "image": "i"}]});
    create(admin, "v1/pods", namespace, json!({"metadata": {"name": name}, "spec": spec})).await;

    let call = Call::merge_patch("v1/pods/status", namespace, name, &json!({"status": status}));
    admin.send(Frontend::Rest, &call).await.ok();
}

#[tokio::test]
async fn service_proxy_reaches_only_running_pods_of_its_namespace() {
    let servers = ApiServers::start(1).await.unwrap();
    let admin = Caller::admin(&servers).await;
    let status = |phase, ip| json!({"phase": phase, "podIP": ip, "podIPs": [{"ip": ip}]});

    create_pod(&admin, "kube-system", "foreign", status("Running", TARGET_IP)).await;
    create_pod(&admin, "default", "elsewhere", status("Running", "192.0.2.8")).await;
    create_pod(&admin, "default", "finished", status("Succeeded", TARGET_IP)).await;

    let ports = json!([{"port": 80}]);
    let spec = json!({"type": "ExternalName", "externalName": TARGET_IP, "ports": ports});
    let service = json!({"metadata": {"name": "external"}, "spec": spec});
    create(&admin, "v1/services", "default", service).await;

    for (name, target) in [
        ("unreferenced", Value::Null),
        ("foreign", json!({"kind": "Pod", "namespace": "kube-system", "name": "foreign"})),
        ("elsewhere", json!({"kind": "Pod", "namespace": "default", "name": "elsewhere"})),
        ("finished", json!({"kind": "Pod", "namespace": "default", "name": "finished"})),
    ] {
        let service = json!({"metadata": {"name": name}, "spec": {"ports": ports}});
        create(&admin, "v1/services", "default", service).await;

        let slice = json!({
            "metadata": {"name": name, "labels": {"kubernetes.io/service-name": name}},
            "addressType": "IPv4",
            "ports": ports,
            "endpoints": [{"addresses": [TARGET_IP], "targetRef": target}],
        });
        create(&admin, "discovery.k8s.io/v1/endpointslices", "default", slice).await;
    }

    // A consistent list returns once the watch cache has everything above.
    let slices = Call::list("discovery.k8s.io/v1/endpointslices", "default");
    admin.send(Frontend::Rest, &slices).await.ok();

    let rest = servers.rest(0).await.unwrap().with_timeout(Duration::from_secs(5));
    for name in ["external", "unreferenced", "foreign", "elsewhere", "finished"] {
        let path = format!("/api/v1/namespaces/default/services/{name}:80/proxy/");
        let (code, status) = rest.request(Method::GET, &path, "").await.unwrap();
        assert_eq!(code, 503, "{status}");
        assert_eq!(status["message"], format!("no endpoints available for service {name:?}"));
    }

    // The IP of a finished pod may belong to another namespace's pod by now.
    let path = "/api/v1/namespaces/default/pods/finished:80/proxy/";
    assert_eq!(rest.request(Method::GET, path, "").await.unwrap().0, 400);
}
