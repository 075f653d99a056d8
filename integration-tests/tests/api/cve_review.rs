//! Regression tests for the entries of `docs/security/cve-review.md` that no other test covers.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use hyper::Request;
use integration_tests::apiservers::ApiServers;
use integration_tests::store_cluster::{StoreCluster, etcdctl};
use serde_json::{Value, json};
use testkit::wait::eventually;

use crate::api::frontends::{Call, Caller, Frontend};

async fn create(admin: &Caller, resource: &str, namespace: &str, object: &Value) {
    admin.send(Frontend::Rest, &Call::create(resource, namespace, object)).await.ok();
}

#[tokio::test]
async fn streaming_permissions_do_not_reveal_the_object() {
    let servers = ApiServers::start(1).await.unwrap();
    let admin = Caller::admin(&servers).await;

    let metadata = json!({"name": "web", "annotations": {"note": "confidential"}});
    let pod = json!({"serviceAccountName": "web", "containers": [{"name": "c", "image": "i"}]});
    for (resource, object) in [
        ("v1/serviceaccounts", json!({"metadata": metadata})),
        ("v1/pods", json!({"metadata": metadata, "spec": pod})),
        ("v1/services", json!({"metadata": metadata, "spec": {"ports": [{"port": 80}]}})),
    ] {
        create(&admin, resource, "default", &object).await;
    }

    let subresources = [
        "pods/log",
        "pods/exec",
        "pods/attach",
        "pods/portforward",
        "pods/proxy",
        "services/proxy",
    ];
    let rules = json!([{"apiGroups": [""], "resources": subresources, "verbs": ["*"]}]);
    admin.grant(json!({"kind": "User", "name": "eve"}), rules).await;
    let eve = admin.impersonate("eve", &[]);

    for frontend in Frontend::ALL {
        for subresource in subresources {
            let call = Call::get(&format!("v1/{subresource}"), "default", "web");
            let reply = eve.send(frontend, &call).await;

            assert_ne!(reply.code, 403, "{frontend:?} {subresource}");
            assert!(!reply.body.to_string().contains("confidential"), "{frontend:?} {subresource}");
        }
    }
}

#[tokio::test]
async fn node_cannot_set_its_owners_or_use_resource_claims_in_mirror_pods() {
    let servers = ApiServers::start(1).await.unwrap();
    let admin = Caller::admin(&servers).await;
    let node = admin.impersonate("system:node:n1", &["system:nodes"]);

    let register = Call::create("v1/nodes", "", &json!({"metadata": {"name": "n1"}}));
    let uid = node.send(Frontend::Rest, &register).await.ok()["metadata"]["uid"].clone();
    let owners =
        json!([{"apiVersion": "v1", "kind": "Node", "name": "n1", "uid": uid, "controller": true}]);

    let annotations = json!({"kubernetes.io/config.mirror": "hash"});
    let mirror_pod = json!({
        "metadata": {"name": "web", "annotations": annotations, "ownerReferences": owners},
        "spec": {
            "nodeName": "n1",
            "containers": [{"name": "c", "image": "i"}],
            "resourceClaims": [{"name": "gpu", "resourceClaimName": "gpu"}],
        },
    });
    let set_owners = json!({"metadata": {"ownerReferences": owners}});

    for frontend in Frontend::ALL {
        for (call, message) in [
            (Call::merge_patch("v1/nodes", "", "n1", &set_owners), "modify ownerReferences"),
            (Call::create("v1/pods", "default", &mirror_pod), "reference resourceclaims"),
        ] {
            let reply = node.send(frontend, &call).await;
            assert!(reply.message().contains(message), "{frontend:?}: {reply:?}");
        }
    }
}

#[tokio::test]
async fn node_reads_a_volume_and_its_secret_only_if_it_is_bound_to_the_claim() {
    let servers = ApiServers::start(1).await.unwrap();
    let admin = Caller::admin(&servers).await;
    let modes = json!(["ReadWriteOnce"]);

    // Both claims name a volume, but only the volume `own` is bound to the namespace `default`.
    for (name, bound_namespace) in [("own", "default"), ("foreign", "kube-system")] {
        let secret = json!({"namespace": "kube-system", "name": name});
        create(&admin, "v1/secrets", "kube-system", &json!({"metadata": secret})).await;

        let volume = json!({"metadata": {"name": name}, "spec": {
            "capacity": {"storage": "1"}, "accessModes": modes,
            "claimRef": {"namespace": bound_namespace, "name": name},
            "csi": {"driver": "a.io", "volumeHandle": name, "nodePublishSecretRef": secret},
        }});
        create(&admin, "v1/persistentvolumes", "", &volume).await;

        let claim = json!({"metadata": {"name": name}, "spec": {
            "accessModes": modes, "resources": {"requests": {"storage": "1"}}, "volumeName": name,
        }});
        create(&admin, "v1/persistentvolumeclaims", "default", &claim).await;
    }

    let mount = |name| json!({"name": name, "persistentVolumeClaim": {"claimName": name}});
    let pod = json!({"metadata": {"name": "web"}, "spec": {
        "nodeName": "n1", "serviceAccountName": "web",
        "containers": [{"name": "c", "image": "i"}], "volumes": [mount("own"), mount("foreign")],
    }});
    create(&admin, "v1/serviceaccounts", "default", &json!({"metadata": {"name": "web"}})).await;
    create(&admin, "v1/pods", "default", &pod).await;

    // A consistent read waits for the watch cache, from which the Node authorizer reads.
    admin.send(Frontend::Rest, &Call::get("v1/pods", "default", "web")).await.ok();
    let node = admin.impersonate("system:node:n1", &["system:nodes"]);

    for frontend in Frontend::ALL {
        for (name, code) in [("own", 200), ("foreign", 403)] {
            for (resource, namespace) in
                [("v1/persistentvolumes", ""), ("v1/secrets", "kube-system")]
            {
                let reply = node.send(frontend, &Call::get(resource, namespace, name)).await;
                assert_eq!(reply.code, code, "{frontend:?} {resource} {name}");
            }
        }
    }
}

#[tokio::test]
async fn client_csr_that_cannot_be_parsed_is_rejected() {
    let servers = ApiServers::start(1).await.unwrap();
    let admin = Caller::admin(&servers).await;

    let pem = "-----BEGIN CERTIFICATE REQUEST-----\nAAAA\n-----END CERTIFICATE REQUEST-----\n";
    let csr = json!({"metadata": {"name": "eve"}, "spec": {
        "request": BASE64_STANDARD.encode(pem),
        "signerName": "kubernetes.io/kube-apiserver-client",
        "usages": ["client auth"],
    }});
    let call = Call::create("certificates.k8s.io/v1/certificatesigningrequests", "", &csr);

    for frontend in Frontend::ALL {
        let reply = admin.send(frontend, &call).await;
        assert!(
            reply.message().contains("malformed certificate request"),
            "{frontend:?}: {reply:?}"
        );
    }
}

#[tokio::test]
async fn endpoint_slices_reject_loopback_and_link_local_addresses() {
    let servers = ApiServers::start(1).await.unwrap();
    let admin = Caller::admin(&servers).await;

    for frontend in Frontend::ALL {
        for (address_type, address, code) in [
            ("IPv4", "192.0.2.1", 200),
            ("IPv4", "127.0.0.1", 422),
            ("IPv4", "169.254.169.254", 422),
            ("IPv4", "0177.0.0.1", 422),
            ("IPv6", "::1", 422),
            ("IPv6", "::ffff:127.0.0.1", 422),
        ] {
            let slice = json!({
                "metadata": {"generateName": "web-"},
                "addressType": address_type,
                "endpoints": [{"addresses": [address]}],
            });
            let call = Call::create("discovery.k8s.io/v1/endpointslices", "default", &slice);
            assert_eq!(admin.send(frontend, &call).await.code, code, "{frontend:?} {address}");
        }
    }
}

#[tokio::test]
async fn namespace_cannot_lead_to_the_objects_of_another_resource() {
    let servers = ApiServers::start(1).await.unwrap();
    let admin = Caller::admin(&servers).await;
    create(&admin, "v1/secrets", "default", &json!({"metadata": {"name": "confidential"}})).await;

    for frontend in Frontend::ALL {
        for namespace in ["..", "../secrets", "..%2Fsecrets", "../secrets/default"] {
            let reply = admin.send(frontend, &Call::list("v1/configmaps", namespace)).await;
            let items = reply.body["items"].as_array();
            assert!(items.is_none_or(Vec::is_empty), "{frontend:?} {namespace}: {reply:?}");
        }
    }
}

#[tokio::test]
async fn json_patch_is_limited_to_ten_thousand_operations() {
    let servers = ApiServers::start(1).await.unwrap();
    let admin = Caller::admin(&servers).await;

    for (count, status) in [(10_000, 200), (10_001, 413)] {
        let operation = json!({"op": "test", "path": "/kind", "value": "Namespace"});
        let request = Request::patch("/api/v1/namespaces/default")
            .header("content-type", "application/json-patch+json")
            .body(Bytes::from(json!(vec![operation; count]).to_string()));
        assert_eq!(admin.open(request.unwrap()).await.status(), status);
    }
}

#[tokio::test]
async fn every_store_member_authorizes_the_keys_of_a_lease() {
    const MEMBERS: [usize; 3] = [0, 1, 2];

    let mut store = StoreCluster::prepare(MEMBERS.len()).unwrap();
    for index in MEMBERS {
        store.bootstrap(index, "new", &MEMBERS).unwrap();
    }

    let run = |index, command: &str| {
        let args: Vec<&str> = command.split(' ').collect();
        etcdctl(&store.endpoint(index), &args).map(|rows| rows.concat().join(" "))
    };

    // The output is "lease ID granted with TTL(600s)".
    let granted = eventually("the store has a leader", async || run(0, "lease grant 600")).await;
    let granted = granted.unwrap();
    let lease = granted.split(' ').nth(1).unwrap();

    run(0, &format!("put confidential 1 --lease={lease}")).unwrap();
    for command in ["user add root:pw", "role add root", "user grant-role root root", "auth enable"]
    {
        run(0, command).unwrap();
    }

    for index in MEMBERS {
        let as_root = format!("lease timetolive {lease} --keys --user=root:pw");
        let keys = eventually("root sees the keys", async || run(index, &as_root)).await.unwrap();
        assert!(keys.contains("confidential"), "{keys}");

        for command in [&format!("lease timetolive {lease} --keys"), "user add eve:pw"] {
            let error = run(index, command).unwrap_err().to_string();
            assert!(error.contains("user name is empty"), "member {index}: {error}");
        }
    }
}
