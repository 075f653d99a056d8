//! The controllers of Services, nodes, volumes, devices, namespaces and roles.

use controller_manager::controllers::csr;
use controller_manager::controllers::volume::persistent_volume;
use serde_json::{Value, json};

use crate::property::*;
use crate::world::World;

fn deletions(objects: &[Write]) -> Vec<Write> {
    objects.iter().map(|(path, _)| (*path, Value::Null)).collect()
}

fn service(more: Value) -> Value {
    let spec = json!({"clusterIP": "10.96.0.9", "clusterIPs": ["10.96.0.9"], "ipFamilies": ["IPv4"],
        "ipFamilyPolicy": "SingleStack", "ports": [{"port": 80}]});
    with(json!({"spec": spec}), more)
}

fn sorted<'a>(all: impl Iterator<Item = &'a Value>) -> Vec<&'a str> {
    let mut all: Vec<_> = all.map(text).collect();
    all.sort_unstable();
    all
}

fn in_slices(world: &World) -> Vec<&str> {
    let all = world.all("endpointslices").into_iter().flat_map(|slice| items(&slice["endpoints"]));
    sorted(all.map(|endpoint| &endpoint["addresses"][0]))
}

fn in_endpoints(world: &World) -> Vec<&str> {
    let all = items(&world.one("endpoints", "x")["subsets"])
        .flat_map(|subset| items(&subset["addresses"]));
    sorted(all.map(|address| &address["ip"]))
}

#[test]
fn endpoints_are_the_pods_that_are_selected() {
    let label = |app| ("pods/p", json!({"metadata": {"labels": {"app": app}}}));
    let port =
        |port| ("services/x", json!({"spec": {"ports": [{"port": 80, "targetPort": port}]}}));
    Property {
        of: &["endpoints", "endpointslice", "endpoints-cleaner"],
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
        always: |_| {},
        at_rest: |world| {
            if world.one("services", "x").is_null() {
                return assert!(world.all("endpoints").is_empty());
            }
            let pods = sorted(live(world).into_iter().map(|pod| &pod["status"]["podIP"]));
            assert_eq!((in_slices(world), in_endpoints(world)), (pods.clone(), pods));
        },
    }
    .holds();
}

#[test]
fn endpoints_written_by_hand_are_mirrored() {
    let subset = |ip, port| json!({"addresses": [{"ip": ip}], "ports": [{"port": port}]});
    let written = |subsets: &[Value]| ("endpoints/x", json!({"subsets": subsets}));
    let (one, two) = (subset("192.0.2.1", 80), subset("192.0.2.2", 81));
    Property {
        of: &["endpointslice-mirroring"],
        objects: vec![("services/x", service(json!({}))), written(&[])],
        changes: vec![
            written(&[]),
            written(&[one.clone(), two.clone()]),
            written(&[one]),
            written(&[two]),
        ],
        always: |_| {},
        at_rest: |world| assert_eq!(in_slices(world), in_endpoints(world)),
    }
    .holds();
}

#[test]
fn no_address_of_a_pool_is_given_twice_or_lost() {
    let objects = ["services/x", "services/y", "services/z"]
        .map(|path| (path, service(json!({"type": "LoadBalancer"}))));
    fn given(world: &World) -> Vec<&str> {
        let all = world
            .all("services")
            .into_iter()
            .flat_map(|s| items(&s["status"]["loadBalancer"]["ingress"]));
        sorted(all.map(|point| &point["ip"]))
    }
    Property {
        of: &["service-lb"],
        changes: deletions(&objects),
        objects: objects.into(),
        always: |world| assert!(given(world).is_sorted_by(|a, b| a < b)),
        at_rest: |world| assert_eq!(given(world).len(), world.all("services").len().min(2)),
    }
    .holds();
}

#[test]
fn a_range_of_services_goes_after_its_addresses() {
    let address = json!({"metadata": {"labels": {"ipaddress.kubernetes.io/managed-by": "ipallocator.k8s.io"}},
        "spec": {"parentRef": {"resource": "services", "namespace": "ns", "name": "x"}}});
    let objects = vec![
        ("servicecidrs/x", json!({"spec": {"cidrs": ["10.96.0.0/24"]}})),
        ("ipaddresses/10.96.0.9", address),
    ];
    Property {
        of: &["service-cidr-controller"],
        changes: deletions(&objects),
        objects,
        always: |_| {},
        at_rest: |world| {
            for range in world.all("servicecidrs") {
                assert_ne!(is_ready(range), is_leaving(range));
                assert!(is_ready(range) || !world.all("ipaddresses").is_empty());
            }
        },
    }
    .holds();
}

#[test]
fn nodes_have_ranges_of_their_own_and_no_pods_while_they_are_unwell() {
    fn ranges(world: &World) -> Vec<&str> {
        sorted(world.all("nodes").into_iter().flat_map(|node| items(&node["spec"]["podCIDRs"])))
    }
    Property {
        of: &["node-lifecycle", "node-ipam", "taint-eviction", "ttl"],
        objects: vec![
            ("nodes/c", node("True")),
            ("pods/p", with(pod("one"), json!({"nodeName": "b"}))),
        ],
        changes: vec![
            ("nodes/b", node("True")),
            ("nodes/b", node("False")),
            ("nodes/c", node("False")),
            ("nodes/c", Value::Null),
        ],
        always: |world| assert!(ranges(world).is_sorted_by(|a, b| a < b)),
        at_rest: |world| {
            assert_eq!(ranges(world).len(), world.all("nodes").len());
            for node in world.all("nodes") {
                assert_eq!(
                    items(&node["spec"]["taints"]).len(),
                    if is_ready(node) { 0 } else { 2 },
                    "{node}"
                );
            }
            assert!(is_ready(world.one("nodes", "b")) || live(world).is_empty());
        },
    }
    .holds();
}

pub(crate) fn claim(size: &str) -> Value {
    json!({"spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": size}}}})
}

fn volume(size: &str) -> Value {
    json!({"spec": {"accessModes": ["ReadWriteOnce"], "capacity": {"storage": size}, "csi": {"driver": "d", "volumeHandle": size}}})
}

#[test]
fn a_volume_is_of_one_claim_and_nothing_is_held_for_longer_than_it_is_used() {
    let uses = json!({"volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "small"}}]});
    let objects = vec![
        ("persistentvolumes/one", volume("1Gi")),
        ("persistentvolumes/two", volume("2Gi")),
        ("persistentvolumeclaims/small", claim("1Gi")),
        ("persistentvolumeclaims/large", claim("2Gi")),
        ("volumeattributesclasses/x", json!({"driverName": "d", "parameters": {"k": "v"}})),
        ("pods/p", with(pod("one"), uses)),
    ];
    Property {
        of: &[
            "persistentvolume-binder",
            "persistentvolume-reclaim",
            "persistentvolume-protection",
            "persistentvolumeclaim-protection",
            "volumeattributesclass-protection",
        ],
        changes: deletions(&objects),
        objects,
        always: |world| {
            assert_ne!(world.one("persistentvolumeclaims", "large")["spec"]["volumeName"], "one")
        },
        at_rest: |world| {
            for claim in world.all("persistentvolumeclaims") {
                let volume = world.one("persistentvolumes", text(&claim["spec"]["volumeName"]));
                let is_own = volume["spec"]["claimRef"]["uid"] == claim["metadata"]["uid"];
                assert_eq!(claim["status"]["phase"] == "Bound", is_own, "{claim} {volume}");
                assert!(
                    !is_leaving(claim) || (name(claim) == "small" && !world.all("pods").is_empty())
                );
                assert!(
                    claim["status"]["phase"] != "Pending"
                        || is_leaving(claim)
                        || world.one("persistentvolumes", "two")["status"]["phase"] != "Available"
                );
            }
            assert!(
                world
                    .all("persistentvolumes")
                    .iter()
                    .all(|v| !is_leaving(v) || v["status"]["phase"] == "Bound")
            );
            assert!(!is_leaving(world.one("volumeattributesclasses", "x")));
        },
    }
    .holds();
}

#[test]
fn a_volume_for_one_node_is_attached_to_one_that_needs_it() {
    let user = |node| {
        with(
            pod("one"),
            json!({"nodeName": node, "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "x"}}]}),
        )
    };
    let pods = vec![("pods/p", user("a")), ("pods/q", user("b"))];
    Property {
        of: &["persistentvolume-attach-detach"],
        changes: deletions(&pods),
        objects: [
            pods,
            vec![
                ("persistentvolumes/x", volume("1Gi")),
                ("persistentvolumeclaims/x", claim("1Gi")),
            ],
        ]
        .concat(),
        always: |world| assert!(world.all("volumeattachments").len() <= 1),
        at_rest: |world| {
            let (attached, pods) = (world.all("volumeattachments"), live(world));
            assert_eq!(attached.is_empty(), pods.is_empty());
            assert!(attached.iter().all(|at| {
                pods.iter().any(|pod| pod["spec"]["nodeName"] == at["spec"]["nodeName"])
            }));
        },
    }
    .holds();
}

#[test]
fn a_claim_of_a_local_path_gets_the_size_that_it_asks_for() {
    let class = json!({"provisioner": persistent_volume::PROVISIONER, "allowVolumeExpansion": true, "volumeBindingMode": "WaitForFirstConsumer"});
    let mut first = with(claim("1Gi"), json!({"storageClassName": "x"}));
    first["metadata"] = json!({"annotations": {"volume.kubernetes.io/selected-node": "a"}});
    Property {
        of: &["persistentvolume-expander"],
        objects: vec![("storageclasses/x", class), ("persistentvolumeclaims/x", first)],
        changes: vec![
            ("persistentvolumeclaims/x", claim("2Gi")),
            ("persistentvolumeclaims/x", json!({})),
        ],
        always: |world| assert!(world.all("persistentvolumes").len() <= 1),
        at_rest: |world| {
            let claim = world.one("persistentvolumeclaims", "x");
            assert_eq!(claim["status"]["capacity"], claim["spec"]["resources"]["requests"]);
        },
    }
    .holds();
}

#[test]
fn a_pod_gets_one_claim_of_each_template() {
    let devices =
        json!({"devices": {"requests": [{"name": "r", "exactly": {"deviceClassName": "c"}}]}});
    let spec = json!({"resourceClaims": [{"name": "d", "resourceClaimTemplateName": "x"}],
        "volumes": [{"name": "v", "ephemeral": {"volumeClaimTemplate": claim("1Gi")}}]});
    fn own(world: &World, resource: &str) -> usize {
        let pod = &world.one("pods", "p")["metadata"]["uid"];
        world
            .all(resource)
            .iter()
            .filter(|claim| claim["metadata"]["ownerReferences"][0]["uid"] == *pod)
            .count()
    }
    Property {
        of: &["resourceclaim", "resourceclaim-release", "ephemeral-volume"],
        objects: vec![
            ("pods/p", with(pod("one"), spec)),
            ("resourceclaimtemplates/x", json!({"spec": {"spec": devices}})),
        ],
        changes: vec![("pods/p", Value::Null), ("persistentvolumeclaims/p-v", Value::Null)],
        always: |world| assert!(own(world, "resourceclaims") <= 1),
        at_rest: |world| {
            assert_eq!(own(world, "resourceclaims"), live(world).len());
            assert!(world.all("persistentvolumeclaims").len() >= live(world).len());
        },
    }
    .holds();
}

#[test]
fn namespaces_roles_and_policies_get_back_what_is_taken_from_them() {
    let rules = |verb| json!({"metadata": {"labels": {"part": "x"}}, "rules": [{"verbs": [verb], "nonResourceURLs": ["/"]}]});
    let whole =
        json!({"aggregationRule": {"clusterRoleSelectors": [{"matchLabels": {"part": "x"}}]}});
    let rule = json!({"apiGroups": [""], "apiVersions": ["v1"], "resources": ["pods"], "operations": ["CREATE"]});
    let policy = |text| json!({"spec": {"matchConstraints": {"resourceRules": [rule]}, "validations": [{"expression": text}]}});
    Property {
        of: &[
            "serviceaccount",
            "root-ca-certificate-publisher",
            "clusterrole-aggregation",
            "validatingadmissionpolicy-status",
        ],
        objects: vec![
            ("namespaces/ns", json!({})),
            ("clusterroles/whole", whole),
            ("clusterroles/part", rules("get")),
            ("validatingadmissionpolicies/x", policy("true")),
        ],
        changes: vec![
            ("serviceaccounts/default", Value::Null),
            ("configmaps/kube-root-ca.crt", Value::Null),
            ("configmaps/kube-root-ca.crt", json!({"data": {"ca.crt": "other"}})),
            ("configmaps/kube-root-ca.crt", json!({"data": {"more": "x"}})),
            ("clusterroles/part", rules("put")),
            ("clusterroles/part", Value::Null),
            ("clusterroles/whole", json!({"rules": null})),
            ("validatingadmissionpolicies/x", policy("object.nothing")),
        ],
        always: |_| {},
        at_rest: |world| {
            assert_eq!(world.all("serviceaccounts").len(), 1);
            assert_eq!(world.one("configmaps", "kube-root-ca.crt")["data"]["ca.crt"], "authority");
            assert_eq!(
                world.one("clusterroles", "whole")["rules"],
                world.one("clusterroles", "part")["rules"]
            );
            let policy = world.one("validatingadmissionpolicies", "x");
            assert_eq!(policy["status"]["observedGeneration"], policy["metadata"]["generation"]);
        },
    }
    .holds();
}

#[test]
fn no_pod_keeps_a_device_with_a_taint_that_evicts() {
    let slice = |effect| {
        let devices = json!([{"name": "d", "taints": [{"key": "k", "effect": effect}]}]);
        let pool = json!({"name": "a", "generation": 1, "resourceSliceCount": 1});
        (
            "resourceslices/x",
            json!({"spec": {"driver": "d", "nodeName": "a", "pool": pool, "devices": devices}}),
        )
    };
    let results = json!([{"request": "r", "driver": "d", "pool": "a", "device": "d"}]);
    // Somebody else holds it too, so that it keeps its device between pods.
    let claim = json!({"spec": {"devices": {"requests": [{"name": "r", "exactly": {"deviceClassName": "c"}}]}},
        "status": {"allocation": {"devices": {"results": results}},
            "reservedFor": [{"apiGroup": "a.io", "resource": "others", "name": "o", "uid": "o"}]}});
    let uses =
        json!({"nodeName": "a", "resourceClaims": [{"name": "d", "resourceClaimName": "x"}]});
    Property {
        of: &["device-taint-eviction"],
        objects: vec![
            slice("NoSchedule"),
            ("resourceclaims/x", claim),
            ("pods/p", with(pod("one"), uses)),
        ],
        changes: vec![slice("NoSchedule"), slice("NoExecute")],
        always: |_| {},
        at_rest: |world| {
            let taint = &world.one("resourceslices", "x")["spec"]["devices"][0]["taints"][0];
            assert!(taint["effect"] == "NoSchedule" || live(world).is_empty());
        },
    }
    .holds();
}

#[test]
fn a_certificate_is_for_an_approved_request_that_its_signer_grants() {
    const REQUESTS: &str = "certificatesigningrequests";
    csr::publish(Some(auth::pki::Authority::generate("ca", 1_893_456_000).unwrap()));
    let pem = k8s_openapi::ByteString(include_bytes!("../../src/controllers/csr/node.pem").into());
    let request = |usage| json!({"spec": {"request": pem, "signerName": "kubernetes.io/kube-apiserver-client", "usages": [usage]}});
    let objects = vec![
        ("certificatesigningrequests/good", request("client auth")),
        ("certificatesigningrequests/bad", request("server auth")),
    ];
    let at = "2030-01-01T00:00:00Z";
    let approved = json!({"status": {"conditions": [{"type": "Approved", "status": "True", "lastUpdateTime": at, "lastTransitionTime": at}]}});
    Property {
        of: &["certificatesigningrequest-signing"],
        changes: objects
            .iter()
            .map(|(path, _)| (*path, approved.clone()))
            .chain(deletions(&objects))
            .collect(),
        objects,
        always: |world| assert!(world.one(REQUESTS, "bad")["status"]["certificate"].is_null()),
        at_rest: |world| {
            let (good, bad) = (world.one(REQUESTS, "good"), world.one(REQUESTS, "bad"));
            assert_eq!(good["status"]["certificate"].is_string(), has(good, "Approved"));
            assert_eq!(has(bad, "Failed"), has(bad, "Approved"));
        },
    }
    .holds();
}
