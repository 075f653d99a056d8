//! Properties of the Service, node, volume, device, namespace and RBAC controllers.

use serde_json::{Value, json};

use crate::property::*;
use crate::simulated_cluster::SimulatedCluster;

fn deletions(objects: &[Write]) -> Vec<Write> {
    objects.iter().map(|(path, _)| (*path, Value::Null)).collect()
}

fn service(spec_overrides: Value) -> Value {
    let spec = json!({"clusterIP": "10.96.0.9", "clusterIPs": ["10.96.0.9"], "ipFamilies": ["IPv4"],
        "ipFamilyPolicy": "SingleStack", "ports": [{"port": 80}]});
    with_spec(json!({"spec": spec}), spec_overrides)
}

fn sorted<'a>(strings: impl Iterator<Item = &'a Value>) -> Vec<&'a str> {
    let mut strings: Vec<_> = strings.map(text).collect();
    strings.sort_unstable();
    strings
}

fn slice_addresses(cluster: &SimulatedCluster) -> Vec<&str> {
    let endpoints =
        cluster.list("endpointslices").into_iter().flat_map(|slice| items(&slice["endpoints"]));
    sorted(endpoints.map(|endpoint| &endpoint["addresses"][0]))
}

fn endpoints_addresses(cluster: &SimulatedCluster) -> Vec<&str> {
    let addresses = items(&cluster.get("endpoints", "x")["subsets"])
        .flat_map(|subset| items(&subset["addresses"]));
    sorted(addresses.map(|address| &address["ip"]))
}

#[test]
fn endpoints_are_the_pods_that_are_selected() {
    let label = |app| ("pods/p", json!({"metadata": {"labels": {"app": app}}}));
    let port =
        |port| ("services/x", json!({"spec": {"ports": [{"port": 80, "targetPort": port}]}}));

    ControllerProperty {
        controllers: &["endpoints", "endpointslice", "endpoints-cleaner"],
        objects: vec![
            ("services/x", service(json!({"selector": {"app": "x"}}))),
            ("pods/p", pod("one")),
            ("pods/q", pod("one")),
        ],
        changes: vec![
            label("x"),
            label("y"),
            port(80),
            port(81),
            ("endpoints/x", Value::Null),
            ("services/x", Value::Null),
        ],
        invariant: |_| {},
        when_idle: |cluster| {
            if cluster.get("services", "x").is_null() {
                return assert!(cluster.list("endpoints").is_empty());
            }
            let pods = sorted(active_pods(cluster).into_iter().map(|pod| &pod["status"]["podIP"]));
            assert_eq!(
                (slice_addresses(cluster), endpoints_addresses(cluster)),
                (pods.clone(), pods)
            );
        },
    }
    .check();
}

#[test]
fn user_managed_endpoints_are_mirrored() {
    let subset = |ip, port| json!({"addresses": [{"ip": ip}], "ports": [{"port": port}]});
    let endpoints_write = |subsets: &[Value]| ("endpoints/x", json!({"subsets": subsets}));
    let one = subset("192.0.2.1", 80);
    let two = subset("192.0.2.2", 81);

    ControllerProperty {
        controllers: &["endpointslice-mirroring"],
        objects: vec![("services/x", service(json!({}))), endpoints_write(&[])],
        changes: vec![
            endpoints_write(&[]),
            endpoints_write(&[one.clone(), two.clone()]),
            endpoints_write(&[one]),
            endpoints_write(&[two]),
        ],
        invariant: |_| {},
        when_idle: |cluster| assert_eq!(slice_addresses(cluster), endpoints_addresses(cluster)),
    }
    .check();
}

#[test]
fn pool_addresses_are_never_duplicated_or_leaked() {
    let objects = ["services/x", "services/y", "services/z"]
        .map(|path| (path, service(json!({"type": "LoadBalancer"}))));
    fn assigned_ips(cluster: &SimulatedCluster) -> Vec<&str> {
        let ingresses = cluster
            .list("services")
            .into_iter()
            .flat_map(|s| items(&s["status"]["loadBalancer"]["ingress"]));
        sorted(ingresses.map(|ingress| &ingress["ip"]))
    }

    ControllerProperty {
        controllers: &["service-lb"],
        changes: deletions(&objects),
        objects: objects.into(),
        invariant: |cluster| assert!(assigned_ips(cluster).is_sorted_by(|a, b| a < b)),
        when_idle: |cluster| {
            // The pool has two addresses.
            assert_eq!(assigned_ips(cluster).len(), cluster.list("services").len().min(2))
        },
    }
    .check();
}

#[test]
fn service_cidr_outlives_its_addresses() {
    let address = json!({"metadata": {"labels": {"ipaddress.kubernetes.io/managed-by": "ipallocator.k8s.io"}},
        "spec": {"parentRef": {"resource": "services", "namespace": "ns", "name": "x"}}});
    let objects = vec![
        ("servicecidrs/x", json!({"spec": {"cidrs": ["10.96.0.0/24"]}})),
        ("ipaddresses/10.96.0.9", address),
    ];

    ControllerProperty {
        controllers: &["service-cidr-controller"],
        changes: deletions(&objects),
        objects,
        invariant: |_| {},
        when_idle: |cluster| {
            for service_cidr in cluster.list("servicecidrs") {
                assert_ne!(is_ready(service_cidr), is_terminating(service_cidr));
                assert!(is_ready(service_cidr) || !cluster.list("ipaddresses").is_empty());
            }
        },
    }
    .check();
}

#[test]
fn nodes_get_unique_cidrs_and_unready_nodes_are_evicted() {
    fn pod_cidrs(cluster: &SimulatedCluster) -> Vec<&str> {
        sorted(cluster.list("nodes").into_iter().flat_map(|node| items(&node["spec"]["podCIDRs"])))
    }

    ControllerProperty {
        controllers: &["node-lifecycle", "node-ipam", "taint-eviction", "ttl"],
        objects: vec![
            ("nodes/c", node("True")),
            ("pods/p", with_spec(pod("one"), json!({"nodeName": "b"}))),
        ],
        changes: vec![
            ("nodes/b", node("True")),
            ("nodes/b", node("False")),
            ("nodes/c", node("False")),
            ("nodes/c", Value::Null),
        ],
        invariant: |cluster| assert!(pod_cidrs(cluster).is_sorted_by(|a, b| a < b)),
        when_idle: |cluster| {
            assert_eq!(pod_cidrs(cluster).len(), cluster.list("nodes").len());
            for node in cluster.list("nodes") {
                // A node that is not ready has one `NoSchedule` and one `NoExecute` taint.
                assert_eq!(
                    items(&node["spec"]["taints"]).len(),
                    if is_ready(node) { 0 } else { 2 },
                    "{node}"
                );
            }

            assert!(is_ready(cluster.get("nodes", "b")) || active_pods(cluster).is_empty());
        },
    }
    .check();
}

pub(crate) fn claim(size: &str) -> Value {
    json!({"spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": size}}}})
}

fn volume(size: &str) -> Value {
    json!({"spec": {"accessModes": ["ReadWriteOnce"], "capacity": {"storage": size}, "csi": {"driver": "d", "volumeHandle": size}}})
}

#[test]
fn volumes_bind_once_and_protection_is_released() {
    let pod_spec =
        json!({"volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "small"}}]});
    let objects = vec![
        ("persistentvolumes/one", volume("1Gi")),
        ("persistentvolumes/two", volume("2Gi")),
        ("persistentvolumeclaims/small", claim("1Gi")),
        ("persistentvolumeclaims/large", claim("2Gi")),
        ("volumeattributesclasses/x", json!({"driverName": "d", "parameters": {"k": "v"}})),
        ("pods/p", with_spec(pod("one"), pod_spec)),
    ];

    ControllerProperty {
        controllers: &[
            "persistentvolume-binder",
            "persistentvolume-reclaim",
            "persistentvolume-protection",
            "persistentvolumeclaim-protection",
            "volumeattributesclass-protection",
        ],
        changes: deletions(&objects),
        objects,
        invariant: |cluster| {
            assert_ne!(cluster.get("persistentvolumeclaims", "large")["spec"]["volumeName"], "one")
        },
        when_idle: |cluster| {
            for claim in cluster.list("persistentvolumeclaims") {
                let volume = cluster.get("persistentvolumes", text(&claim["spec"]["volumeName"]));
                let refers_to_claim = volume["spec"]["claimRef"]["uid"] == claim["metadata"]["uid"];
                // A claim is `Bound` exactly when its volume refers back to it.
                assert_eq!(
                    claim["status"]["phase"] == "Bound",
                    refers_to_claim,
                    "{claim} {volume}"
                );

                // Only a claim that a pod uses may remain terminating.
                assert!(
                    !is_terminating(claim)
                        || (name(claim) == "small" && !cluster.list("pods").is_empty())
                );

                // No claim waits while a large enough volume is available.
                assert!(
                    claim["status"]["phase"] != "Pending"
                        || is_terminating(claim)
                        || cluster.get("persistentvolumes", "two")["status"]["phase"]
                            != "Available"
                );
            }

            // Only a bound volume may remain terminating.
            assert!(
                cluster
                    .list("persistentvolumes")
                    .iter()
                    .all(|v| !is_terminating(v) || v["status"]["phase"] == "Bound")
            );

            assert!(!is_terminating(cluster.get("volumeattributesclasses", "x")));
        },
    }
    .check();
}

#[test]
fn single_attach_volume_is_on_one_node_that_needs_it() {
    let pod_on_node = |node| {
        with_spec(
            pod("one"),
            json!({"nodeName": node, "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "x"}}]}),
        )
    };

    let pods = vec![("pods/p", pod_on_node("a")), ("pods/q", pod_on_node("b"))];
    ControllerProperty {
        controllers: &["persistentvolume-attach-detach"],
        changes: deletions(&pods),
        objects: [
            pods,
            vec![
                ("persistentvolumes/x", volume("1Gi")),
                ("persistentvolumeclaims/x", claim("1Gi")),
            ],
        ]
        .concat(),
        invariant: |cluster| assert!(cluster.list("volumeattachments").len() <= 1),
        when_idle: |cluster| {
            let attachments = cluster.list("volumeattachments");
            let pods = active_pods(cluster);
            assert_eq!(attachments.is_empty(), pods.is_empty());
            assert!(attachments.iter().all(|attachment| {
                pods.iter().any(|pod| pod["spec"]["nodeName"] == attachment["spec"]["nodeName"])
            }));
        },
    }
    .check();
}

#[test]
fn local_path_claim_reaches_requested_size() {
    let class = json!({"provisioner": client::local_volumes::DIRECTORY_PROVISIONER, "allowVolumeExpansion": true, "volumeBindingMode": "WaitForFirstConsumer"});
    let mut initial_claim = with_spec(claim("1Gi"), json!({"storageClassName": "x"}));
    initial_claim["metadata"] = json!({"annotations": {"volume.kubernetes.io/selected-node": "a"}});

    ControllerProperty {
        controllers: &["persistentvolume-expander"],
        objects: vec![("storageclasses/x", class), ("persistentvolumeclaims/x", initial_claim)],
        changes: vec![
            ("persistentvolumeclaims/x", claim("2Gi")),
            ("persistentvolumeclaims/x", json!({})),
        ],
        invariant: |cluster| assert!(cluster.list("persistentvolumes").len() <= 1),
        when_idle: |cluster| {
            let claim = cluster.get("persistentvolumeclaims", "x");
            assert_eq!(claim["status"]["capacity"], claim["spec"]["resources"]["requests"]);
        },
    }
    .check();
}

#[test]
fn a_pod_gets_one_claim_of_each_template() {
    let devices =
        json!({"devices": {"requests": [{"name": "r", "exactly": {"deviceClassName": "c"}}]}});
    let spec = json!({"resourceClaims": [{"name": "d", "resourceClaimTemplateName": "x"}],
        "volumes": [{"name": "v", "ephemeral": {"volumeClaimTemplate": claim("1Gi")}}]});

    fn owned_count(cluster: &SimulatedCluster, resource: &str) -> usize {
        let pod_uid = &cluster.get("pods", "p")["metadata"]["uid"];
        cluster
            .list(resource)
            .iter()
            .filter(|claim| claim["metadata"]["ownerReferences"][0]["uid"] == *pod_uid)
            .count()
    }

    ControllerProperty {
        controllers: &["resourceclaim", "resourceclaim-release", "ephemeral-volume"],
        objects: vec![
            ("pods/p", with_spec(pod("one"), spec)),
            ("resourceclaimtemplates/x", json!({"spec": {"spec": devices}})),
        ],
        changes: vec![("pods/p", Value::Null), ("persistentvolumeclaims/p-v", Value::Null)],
        invariant: |cluster| assert!(owned_count(cluster, "resourceclaims") <= 1),
        when_idle: |cluster| {
            assert_eq!(owned_count(cluster, "resourceclaims"), active_pods(cluster).len());
            assert!(cluster.list("persistentvolumeclaims").len() >= active_pods(cluster).len());
        },
    }
    .check();
}

#[test]
fn namespace_defaults_and_aggregated_roles_are_restored() {
    let rules = |verb| json!({"metadata": {"labels": {"part": "x"}}, "rules": [{"verbs": [verb], "nonResourceURLs": ["/"]}]});
    let aggregate =
        json!({"aggregationRule": {"clusterRoleSelectors": [{"matchLabels": {"part": "x"}}]}});

    ControllerProperty {
        controllers: &[
            "serviceaccount",
            "root-ca-certificate-publisher",
            "clusterrole-aggregation",
        ],
        objects: vec![
            ("namespaces/ns", json!({})),
            ("clusterroles/whole", aggregate),
            ("clusterroles/part", rules("get")),
        ],
        changes: vec![
            ("serviceaccounts/default", Value::Null),
            ("configmaps/kube-root-ca.crt", Value::Null),
            ("configmaps/kube-root-ca.crt", json!({"data": {"ca.crt": "other"}})),
            ("configmaps/kube-root-ca.crt", json!({"data": {"more": "x"}})),
            ("clusterroles/part", rules("put")),
            ("clusterroles/part", Value::Null),
            ("clusterroles/whole", json!({"rules": null})),
        ],
        invariant: |_| {},
        when_idle: |cluster| {
            assert_eq!(cluster.list("serviceaccounts").len(), 1);
            assert_eq!(cluster.get("configmaps", "kube-root-ca.crt")["data"]["ca.crt"], "root-ca");
            assert_eq!(
                cluster.get("clusterroles", "whole")["rules"],
                cluster.get("clusterroles", "part")["rules"]
            );
        },
    }
    .check();
}

#[test]
fn no_pod_keeps_a_no_execute_tainted_device() {
    let slice = |effect| {
        let devices = json!([{"name": "d", "taints": [{"key": "k", "effect": effect}]}]);
        let pool = json!({"name": "a", "generation": 1, "resourceSliceCount": 1});
        (
            "resourceslices/x",
            json!({"spec": {"driver": "d", "nodeName": "a", "pool": pool, "devices": devices}}),
        )
    };

    let results = json!([{"request": "r", "driver": "d", "pool": "a", "device": "d"}]);

    // Another consumer reserves the claim, so that it stays allocated between pods.
    let claim = json!({"spec": {"devices": {"requests": [{"name": "r", "exactly": {"deviceClassName": "c"}}]}},
        "status": {"allocation": {"devices": {"results": results}},
            "reservedFor": [{"apiGroup": "a.io", "resource": "others", "name": "o", "uid": "o"}]}});
    let pod_spec =
        json!({"nodeName": "a", "resourceClaims": [{"name": "d", "resourceClaimName": "x"}]});

    ControllerProperty {
        controllers: &["device-taint-eviction"],
        objects: vec![
            slice("NoSchedule"),
            ("resourceclaims/x", claim),
            ("pods/p", with_spec(pod("one"), pod_spec)),
        ],
        changes: vec![slice("NoSchedule"), slice("NoExecute")],
        invariant: |_| {},
        when_idle: |cluster| {
            let taint = &cluster.get("resourceslices", "x")["spec"]["devices"][0]["taints"][0];
            assert!(taint["effect"] == "NoSchedule" || active_pods(cluster).is_empty());
        },
    }
    .check();
}

#[test]
fn only_approved_valid_csrs_are_signed() {
    const REQUESTS: &str = "certificatesigningrequests";

    let pem = k8s_openapi::ByteString(include_bytes!("../../src/controllers/csr/node.pem").into());
    let request = |usage| json!({"spec": {"request": pem, "signerName": "kubernetes.io/kube-apiserver-client", "usages": [usage]}});
    let objects = vec![
        ("certificatesigningrequests/good", request("client auth")),
        ("certificatesigningrequests/bad", request("server auth")),
    ];

    let timestamp = "2030-01-01T00:00:00Z";
    let approved = json!({"status": {"conditions": [{"type": "Approved", "status": "True", "lastUpdateTime": timestamp, "lastTransitionTime": timestamp}]}});
    ControllerProperty {
        controllers: &["certificatesigningrequest-signing"],
        changes: objects
            .iter()
            .map(|(path, _)| (*path, approved.clone()))
            .chain(deletions(&objects))
            .collect(),
        objects,
        invariant: |cluster| {
            assert!(cluster.get(REQUESTS, "bad")["status"]["certificate"].is_null())
        },
        when_idle: |cluster| {
            let good = cluster.get(REQUESTS, "good");
            let bad = cluster.get(REQUESTS, "bad");
            assert_eq!(good["status"]["certificate"].is_string(), has_condition(good, "Approved"));
            assert_eq!(has_condition(bad, "Failed"), has_condition(bad, "Approved"));
        },
    }
    .check();
}
