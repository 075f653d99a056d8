//! Tests for the scheduling algorithm: single cases, and property tests that compare random
//! clusters with a naive implementation of the filters.

use std::sync::Arc;

use client::Key;
use k8s_openapi::api::core::v1::Node;
use proptest::prelude::*;
use serde_json::{Value, json};

use super::*;
use crate::framework::plugin_names::SCORE_PLUGINS;
use crate::framework::profile::{ResourceWeight, ShapePoint};
use crate::framework::slim_pod::Pod;
use crate::framework::snapshot::PdbInfo;
use crate::plugins::default_preemption::Victim;

fn node(name: &str, overrides: &Value) -> Arc<Node> {
    let mut node = json!({
        "metadata": {"name": name, "labels": {"kubernetes.io/hostname": name}},
        "spec": {},
        "status": {"allocatable": {"cpu": "2", "memory": "4Gi", "pods": "110"}}
    });
    merge(&mut node, overrides);

    Arc::new(client::json::from_value(node).unwrap())
}

/// Recursively overwrites the fields of `to` with those of `from`.
fn merge(to: &mut Value, from: &Value) {
    match from.as_object() {
        Some(members) => members.iter().for_each(|(key, value)| merge(&mut to[key], value)),
        None => *to = from.clone(),
    }
}

fn snapshot(nodes: &[(&str, Value)]) -> Snapshot {
    let mut snapshot = Snapshot::default();
    nodes.iter().for_each(|(name, overrides)| snapshot.upsert_node(node(name, overrides)));
    snapshot
}

/// Builds a pod with one container that requests `cpu`.
fn pod(name: &str, cpu: &str, overrides: &Value) -> Pod {
    let mut pod = json!({
        "metadata": {"name": name, "namespace": "ns", "uid": name},
        "spec": {"containers": [{"name": "c", "resources": {"requests": {"cpu": cpu}}}]}
    });
    merge(&mut pod, overrides);

    client::json::from_value(pod).unwrap()
}

/// Schedules and assumes a pod. Returns the node's name, or the failure message.
fn schedule(snapshot: &mut Snapshot, pod: &Pod) -> Result<String, String> {
    let pod_info = snapshot.pod_info(pod);
    match schedule_pod(&pod_info, snapshot, 0).result {
        ScheduleResult::Node(node) => {
            snapshot.add_pod(&pod_info, &node);
            Ok(node)
        }
        ScheduleResult::Unschedulable(fit_error) => Err(fit_error.message),
    }
}

/// Adds a pod to a node without running the filters.
fn add_pod(snapshot: &mut Snapshot, pod: &Pod, node: &str) {
    let pod_info = snapshot.pod_info(pod);
    snapshot.add_pod(&pod_info, node);
}

fn zone(zone: &str) -> Value {
    json!({"metadata": {"labels": {"z": zone}}})
}

fn anti_affinity(app: &str, key: &str) -> Value {
    let term = json!([{"labelSelector": {"matchLabels": {"app": app}}, "topologyKey": key}]);
    json!({"spec": {"affinity": {"podAntiAffinity": {
        "requiredDuringSchedulingIgnoredDuringExecution": term}}}})
}

fn pod_affinity(app: &str, key: &str) -> Value {
    let term = json!([{"labelSelector": {"matchLabels": {"app": app}}, "topologyKey": key}]);
    json!({"spec": {"affinity": {"podAffinity": {
        "requiredDuringSchedulingIgnoredDuringExecution": term}}}})
}

fn labelled(mut overrides: Value, app: &str) -> Value {
    overrides["metadata"]["labels"]["app"] = json!(app);
    overrides
}

#[test]
fn replicas_of_one_controller_are_spread() {
    let mut snapshot = snapshot(&[("a", json!({})), ("b", json!({}))]);
    let owner = json!({"metadata": {"ownerReferences": [
        {"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "r", "uid": "r", "controller": true}
    ]}});
    let selected_nodes: Vec<_> = (0..4)
        .map(|i| schedule(&mut snapshot, &pod(&format!("p{i}"), "100m", &owner)).unwrap())
        .collect();
    assert_eq!(selected_nodes, ["a", "b", "a", "b"]);
}

#[test]
fn failure_message_counts_nodes_per_reason() {
    let taint = json!({"spec": {"taints": [{"key": "k", "value": "v", "effect": "NoSchedule"}]}});
    let nodes = [("a", json!({})), ("b", json!({"spec": {"unschedulable": true}})), ("c", taint)];
    assert_eq!(
        schedule(&mut snapshot(&nodes), &pod("p", "3", &json!({}))).unwrap_err(),
        "0/3 nodes are available: 1 Insufficient cpu, 1 node(s) had untolerated taint(s), \
         1 node(s) were unschedulable. no new claims to deallocate, preemption: 0/3 nodes are \
         available: 3 Preemption is not helpful for scheduling."
    );
}

#[test]
fn empty_cluster_reports_no_nodes_available() {
    let fit_error = schedule(&mut Snapshot::default(), &pod("p", "1", &json!({})));
    assert_eq!(fit_error.unwrap_err(), "no nodes available to schedule pods");
}

#[test]
fn node_selector_restricts_feasible_nodes() {
    let mut snapshot = snapshot(&[("a", json!({})), ("b", json!({}))]);
    let node_selector = json!({"spec": {"nodeSelector": {"kubernetes.io/hostname": "b"}}});
    assert_eq!(schedule(&mut snapshot, &pod("p", "1", &node_selector)).unwrap(), "b");
}

#[test]
fn node_affinity_by_name_skips_other_nodes() {
    let mut snapshot = snapshot(&[("a", json!({})), ("b", json!({}))]);
    let term =
        json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["b"]}]});
    let node_affinity = json!({"spec": {"affinity": {"nodeAffinity": {
        "requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [term]}}}}});

    assert_eq!(schedule(&mut snapshot, &pod("p", "1", &node_affinity)).unwrap(), "b");
    let message = schedule(&mut snapshot, &pod("q", "2", &node_affinity)).unwrap_err();
    assert!(
        message.starts_with(
            "0/2 nodes are available: 1 Insufficient cpu, 1 node(s) didn't satisfy plugin(s) [NodeAffinity]."
        ),
        "{message}"
    );
}

#[test]
fn pod_anti_affinity_is_symmetric() {
    let mut snapshot = snapshot(&[("a", zone("1")), ("b", zone("1")), ("c", zone("2"))]);
    add_pod(&mut snapshot, &pod("x", "0", &labelled(json!({}), "x")), "a");

    // The incoming pod's anti-affinity applies.
    assert_eq!(schedule(&mut snapshot, &pod("p", "0", &anti_affinity("x", "z"))).unwrap(), "c");

    // An existing pod's anti-affinity applies too.
    let fit_error = schedule(
        &mut snapshot,
        &pod("y", "0", &labelled(json!({"spec": {"nodeSelector": {"z": "2"}}}), "x")),
    );

    let message = fit_error.unwrap_err();
    assert!(
        message.contains("1 node(s) didn't satisfy existing pods anti-affinity rules"),
        "{message}"
    );
}

#[test]
fn first_self_affine_pod_schedules_anywhere_and_others_follow() {
    let mut snapshot = snapshot(&[("a", zone("1")), ("b", zone("2"))]);
    let message = schedule(&mut snapshot, &pod("p", "0", &pod_affinity("x", "z"))).unwrap_err();
    assert!(message.contains("2 node(s) didn't match pod affinity rules"), "{message}");

    let self_affine = labelled(pod_affinity("x", "z"), "x");
    let first = schedule(&mut snapshot, &pod("q", "0", &self_affine)).unwrap();
    assert_eq!(schedule(&mut snapshot, &pod("r", "0", &self_affine)).unwrap(), first);
}

#[test]
fn affinity_namespace_selector_matches_labels() {
    let mut snapshot = snapshot(&[("a", zone("1")), ("b", zone("2"))]);
    snapshot.namespaces.insert("ns".into(), [("team".to_owned(), "red".to_owned())].into());
    add_pod(&mut snapshot, &pod("x", "0", &labelled(json!({}), "x")), "a");

    let mut anti_affine = anti_affinity("x", "z");
    let term = &mut anti_affine["spec"]["affinity"]["podAntiAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]
        [0];
    term["namespaceSelector"] = json!({"matchLabels": {"team": "red"}});
    anti_affine["metadata"]["namespace"] = json!("other");
    assert_eq!(schedule(&mut snapshot, &pod("p", "0", &anti_affine)).unwrap(), "b");
}

#[test]
fn do_not_schedule_constraint_enforces_max_skew() {
    let nodes = [("a", zone("1")), ("b", zone("1")), ("c", zone("2")), ("d", json!({}))];
    let mut snapshot = snapshot(&nodes);
    let constrained = labelled(
        json!({"spec": {"topologySpreadConstraints": [{
            "maxSkew": 1, "topologyKey": "z", "whenUnsatisfiable": "DoNotSchedule",
            "labelSelector": {"matchLabels": {"app": "x"}}
        }]}}),
        "x",
    );

    let zones: Vec<_> = (0..4)
        .map(|i| {
            if schedule(&mut snapshot, &pod(&format!("p{i}"), "0", &constrained)).unwrap() == "c" {
                2
            } else {
                1
            }
        })
        .collect();
    assert_eq!(zones.iter().filter(|z| **z == 1).count(), 2);

    // With zone 2 cordoned, zone 1 can take one more pod but not two.
    snapshot.upsert_node(node(
        "c",
        &json!({"metadata": {"labels": {"z": "2"}}, "spec": {"unschedulable": true}}),
    ));

    assert!(schedule(&mut snapshot, &pod("q", "0", &constrained)).is_ok());
    let message = schedule(&mut snapshot, &pod("r", "0", &constrained)).unwrap_err();
    let counts = "1 node(s) didn't match pod topology spread constraints (missing required label), \
                  1 node(s) were unschedulable, 2 node(s) didn't match pod topology spread constraints";
    assert!(message.contains(counts), "{message}");
}

#[test]
fn fewer_than_min_domains_makes_global_minimum_zero() {
    let mut snapshot = snapshot(&[("a", zone("1")), ("b", zone("2"))]);
    let constrained = labelled(
        json!({"spec": {"topologySpreadConstraints": [{
            "maxSkew": 1, "topologyKey": "z", "whenUnsatisfiable": "DoNotSchedule", "minDomains": 3,
            "labelSelector": {"matchLabels": {"app": "x"}}
        }]}}),
        "x",
    );
    assert!(schedule(&mut snapshot, &pod("p", "0", &constrained)).is_ok());
    assert!(schedule(&mut snapshot, &pod("q", "0", &constrained)).is_ok());
    assert!(schedule(&mut snapshot, &pod("r", "0", &constrained)).is_err());
}

#[test]
fn preemption_selects_fewest_lowest_priority_victims() {
    let mut snapshot = snapshot(&[("a", json!({})), ("b", json!({}))]);
    let with_priority = |priority: i32| json!({"spec": {"priority": priority}});
    add_pod(&mut snapshot, &pod("a1", "1", &with_priority(5)), "a");
    add_pod(&mut snapshot, &pod("a2", "1", &with_priority(1)), "a");
    add_pod(&mut snapshot, &pod("b1", "2", &with_priority(3)), "b");

    let pod_info = snapshot.pod_info(&pod("p", "1", &with_priority(10)));
    let ScheduleResult::Unschedulable(fit_error) = schedule_pod(&pod_info, &snapshot, 0).result
    else {
        panic!("expected the pod to be unschedulable")
    };

    let preemption =
        fit_error.preemptions.into_iter().next().expect("expected a preemption candidate");
    assert_eq!(preemption.node, "a");

    assert_eq!(
        preemption.victims.iter().map(|victim| victim.key.name.as_str()).collect::<Vec<_>>(),
        ["a2"]
    );

    // The freed resources are reserved for the nominated pod.
    snapshot.nominate(&pod_info, "a");
    snapshot.remove_pod(&client::Key::new("ns", "a2"));
    assert!(schedule(&mut snapshot, &pod("q", "1", &with_priority(7))).is_err());
    assert_eq!(schedule(&mut snapshot, &pod("p", "1", &with_priority(10))).unwrap(), "a");
}

#[test]
fn preemption_avoids_pdb_violations_when_possible() {
    let mut snapshot = snapshot(&[("a", json!({})), ("b", json!({}))]);
    add_pod(&mut snapshot, &pod("a1", "2", &labelled(json!({}), "x")), "a");
    add_pod(&mut snapshot, &pod("b1", "2", &json!({"spec": {"priority": 4}})), "b");

    let selector = client::json::from_value(json!({"matchLabels": {"app": "x"}})).unwrap();
    let pdb = PdbInfo {
        namespace: "ns".into(),
        selector: crate::framework::pod_info::convert_selector(Some(&selector)),
        disruptions_allowed: 0,
        disrupted_pods: std::collections::BTreeSet::new(),
    };
    snapshot.pdbs.insert(client::Key::new("ns", "x"), pdb);

    let pod_info = snapshot.pod_info(&pod("p", "1", &json!({"spec": {"priority": 10}})));
    let ScheduleResult::Unschedulable(fit_error) = schedule_pod(&pod_info, &snapshot, 0).result
    else {
        panic!("expected the pod to be unschedulable")
    };

    assert_eq!(fit_error.preemptions[0].node, "b");
}

/// A `ReadWriteOncePod` claim blocks other pods on every node until its pod is deleted or
/// preempted.
#[test]
fn read_write_once_pod_claim_is_exclusive() {
    let mut snapshot = snapshot(&[("a", json!({})), ("b", json!({}))]);
    let claim = json!({"metadata": {"name": "c", "namespace": "ns", "annotations": {"pv.kubernetes.io/bind-completed": "yes"}},
        "spec": {"volumeName": "v", "accessModes": ["ReadWriteOncePod"]}});
    let volume = json!({"metadata": {"name": "v"}, "spec": {"accessModes": ["ReadWriteOncePod"]}});
    let key = Key::new("ns", "c");
    snapshot.storage.update_claim(&key, client::json::from_value(claim).ok().as_ref());
    snapshot.storage.update_volume("v", client::json::from_value(volume).ok().as_ref());
    let with_claim =
        json!({"spec": {"volumes": [{"name": "d", "persistentVolumeClaim": {"claimName": "c"}}]}});
    // While one pod uses the claim, a second is rejected on every node.
    add_pod(&mut snapshot, &pod("first", "1", &with_claim), "a");
    add_pod(&mut snapshot, &pod("other", "1", &json!({})), "b");
    let message = schedule(&mut snapshot, &pod("second", "1", &with_claim)).unwrap_err();
    let expected = "0/2 nodes are available: 2 node has pod using PersistentVolumeClaim with the same name and \
        ReadWriteOncePod access mode.";
    assert!(message.starts_with(expected), "{message}");

    // A pod with higher priority can preempt the claim's user.
    let mut important = with_claim.clone();
    important["spec"]["priority"] = json!(10);
    let pod_info = snapshot.pod_info(&pod("important", "1", &important));
    let ScheduleResult::Unschedulable(fit_error) = schedule_pod(&pod_info, &snapshot, 0).result
    else {
        panic!("expected the pod to be unschedulable")
    };
    let preemption =
        fit_error.preemptions.into_iter().next().expect("expected the first pod to be preemptible");
    assert_eq!((preemption.node.as_str(), preemption.victims[0].key.name.as_str()), ("a", "first"));

    // Removing the user frees the claim.
    snapshot.remove_pod(&Key::new("ns", "first"));
    assert!(snapshot.nodes_using_claim(&key).is_empty());
    schedule(&mut snapshot, &pod("second", "1", &with_claim)).unwrap();
    assert_eq!(snapshot.nodes_using_claim(&key).len(), 1);
}

#[test]
fn failure_message_explains_why_preemption_failed() {
    let mut snapshot = snapshot(&[("a", json!({}))]);
    add_pod(&mut snapshot, &pod("a1", "2", &json!({})), "a");

    let never = json!({"spec": {"priority": 10, "preemptionPolicy": "Never"}});
    let message = schedule(&mut snapshot, &pod("p", "1", &never)).unwrap_err();
    assert!(
        message.ends_with("preemption: not eligible due to preemptionPolicy=Never."),
        "{message}"
    );

    let message = schedule(&mut snapshot, &pod("p", "1", &json!({}))).unwrap_err();
    assert!(message.ends_with("1 No preemption victims found for incoming pod."), "{message}");
}

#[test]
fn image_locality_and_preferred_anti_affinity_affect_selection() {
    let image = json!({"status": {"images": [{"names": ["big:1"], "sizeBytes": 900_000_000}]}});
    let mut snapshot = snapshot(&[("a", json!({})), ("b", image)]);
    let mut image_pod = pod("p", "0", &json!({}));
    image_pod.spec.as_mut().unwrap().containers[0].image = Some("big:1".into());
    assert_eq!(schedule(&mut snapshot, &image_pod).unwrap(), "b");

    let soft = json!({"spec": {"affinity": {"podAntiAffinity": {
        "preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 100, "podAffinityTerm":
            {"labelSelector": {}, "topologyKey": "kubernetes.io/hostname"}}]}}}});
    assert_eq!(schedule(&mut snapshot, &pod("q", "0", &soft)).unwrap(), "a");
}

#[test]
fn requested_to_capacity_ratio_interpolates_shape() {
    let mut snapshot = snapshot(&[("a", json!({}))]);
    let mut profile = crate::framework::profile::Profile::default();
    profile.fit.resources = vec![ResourceWeight::new("cpu", 3)];

    profile.fit.strategy =
        crate::framework::profile::ScoringStrategy::RequestedToCapacityRatio(vec![
            ShapePoint { utilization: 20, score: 10 },
            ShapePoint { utilization: 60, score: 90 },
            ShapePoint { utilization: 80, score: 0 },
        ]);

    let fit =
        SCORE_PLUGINS.iter().position(|scorer| scorer.plugin.name() == "NodeResourcesFit").unwrap();
    // Columns: CPU request on a node with 2 CPUs, expected score.
    for (cpu, expected) in [("100m", 10), ("800m", 50), ("1200m", 90), ("1400m", 45), ("2", 0)] {
        let pod_info = PodInfo {
            profile: Arc::new(profile.clone()),
            ..snapshot.pod_info(&pod("p", cpu, &json!({})))
        };

        assert_eq!(
            run_score_plugins(&pod_info, &snapshot, &[0])[0].plugin_scores[fit],
            expected,
            "{cpu}"
        );
    }
}

#[test]
fn balanced_allocation_prefers_the_node_that_the_pod_evens_out() {
    let mut snapshot = snapshot(&[("a", json!({})), ("b", json!({}))]);
    let memory = json!({"spec": {"overhead": {"memory": "4Gi"}}});
    add_pod(&mut snapshot, &pod("m", "0", &memory), "b");

    let pod_info = snapshot.pod_info(&pod("p", "1", &json!({})));
    let plugin_index = SCORE_PLUGINS
        .iter()
        .position(|scorer| scorer.plugin.name().ends_with("BalancedAllocation"))
        .unwrap();

    assert_eq!(
        [0, 1]
            .map(|node| run_score_plugins(&pod_info, &snapshot, &[node])[0].plugin_scores
                [plugin_index]),
        [62, 87]
    );
}

/// Generates random pods that vary in app, requests, ports, tolerations and constraints.
fn pods() -> impl Strategy<Value = Vec<Value>> {
    let app = || prop::sample::select(vec!["x", "y"]);
    let key = || prop::sample::select(vec!["z", "kubernetes.io/hostname"]);
    let rule = prop_oneof![
        3 => Just(json!({})),
        1 => (1..4_i32).prop_map(|z| json!({"spec": {"nodeSelector": {"z": z.to_string()}}})),
        1 => (0..6_i32).prop_map(|at| json!({"spec": {"nodeName": format!("n{at}")}})),
        1 => any::<bool>().prop_map(|reads| json!({"spec": {"volumes": [{"iscsi": {"iqn": "q", "readOnly": reads}}]}})),
        1 => (app(), key()).prop_map(|(app, key)| anti_affinity(app, key)),
        1 => (app(), key()).prop_map(|(app, key)| pod_affinity(app, key)),
        1 => (app(), key(), 1..3).prop_map(|(app, key, skew)| json!({"spec": {
            "topologySpreadConstraints": [{"maxSkew": skew, "topologyKey": key,
                "whenUnsatisfiable": "DoNotSchedule", "labelSelector": {"matchLabels": {"app": app}}}]
        }})),
    ];

    let random_pod = (rule, app(), 0..900_i32, any::<bool>(), 0..3_i32).prop_map(
        |(rule, app, cpu, tolerant, port)| {
            let mut overrides = labelled(rule, app);
            if tolerant {
                overrides["spec"]["tolerations"] = json!([{"operator": "Exists"}]);
            }

            let ports =
                if port == 0 { json!([]) } else { json!([{"containerPort": 1, "hostPort": port}]) };
            overrides["spec"]["containers"] = json!([{"name": "c", "ports": ports,
                "resources": {"requests": {"cpu": format!("{cpu}m")}}}]);

            overrides
        },
    );

    prop::collection::vec(random_pod, 1..25)
}

/// Generates random nodes that vary in zone, taints, CPU and whether they are cordoned.
fn nodes() -> impl Strategy<Value = Vec<Value>> {
    let zone = prop::sample::select(vec!["1", "2", "3"]);
    let random_node = (zone, any::<bool>(), 1..4_i32, prop::bool::weighted(0.2)).prop_map(
        |(z, tainted, cpu, cordoned)| {
            let mut overrides = zone_node(z);
            overrides["spec"]["unschedulable"] = json!(cordoned);

            if tainted {
                overrides["spec"]["taints"] = json!([{"key": "k", "effect": "NoSchedule"}]);
            }

            overrides["status"]["allocatable"]["cpu"] = json!(cpu.to_string());
            overrides
        },
    );
    prop::collection::vec(random_node, 1..7)
}

fn zone_node(name: &str) -> Value {
    json!({"metadata": {"labels": {"z": name}}, "spec": {}, "status": {"allocatable": {}}})
}

/// A naive implementation of the filters on JSON: returns whether `pod` may run on node
/// `node_index`, given the pods in `placed`.
fn is_feasible(nodes: &[Value], placed: &[(Value, usize)], pod: &Value, node_index: usize) -> bool {
    // The only topology keys are the zone and the hostname, for which the index stands in.
    let label = |node: usize, key: &Value| -> Value {
        if key == "z" { nodes[node]["metadata"]["labels"]["z"].clone() } else { json!(node) }
    };

    let cpu = |pod: &Value| -> i64 {
        let text = pod["spec"]["containers"][0]["resources"]["requests"]["cpu"].as_str().unwrap();
        text.trim_end_matches('m').parse().unwrap()
    };

    let app = |pod: &Value| pod["metadata"]["labels"]["app"].clone();
    let term_matches =
        |term: &Value, other: &Value| term["labelSelector"]["matchLabels"]["app"] == app(other);
    let required = "requiredDuringSchedulingIgnoredDuringExecution";
    let terms = |pod: &Value, kind: &str| -> Vec<Value> {
        pod["spec"]["affinity"][kind][required].as_array().cloned().unwrap_or_default()
    };
    // NodeResourcesFit, NodePorts and TaintToleration.
    let on_node = || placed.iter().filter(|(_, node)| *node == node_index).map(|(other, _)| other);
    let capacity: i64 =
        nodes[node_index]["status"]["allocatable"]["cpu"].as_str().unwrap().parse::<i64>().unwrap()
            * 1000;
    let port = |pod: &Value| pod["spec"]["containers"][0]["ports"][0]["hostPort"].as_i64();
    let tolerates = pod["spec"]["tolerations"].is_array();
    let fits = on_node().map(cpu).sum::<i64>() + cpu(pod) <= capacity || cpu(pod) == 0;
    let port_free = port(pod).is_none() || on_node().all(|other| port(other) != port(pod));
    let untainted = tolerates || !nodes[node_index]["spec"]["taints"].is_array();
    // InterPodAffinity: anti-affinity in both directions, then affinity.
    let same_domain = |term: &Value, node: usize| {
        label(node, &term["topologyKey"]) == label(node_index, &term["topologyKey"])
    };
    let satisfies_anti_affinity = terms(pod, "podAntiAffinity").iter().all(|t| {
        !placed.iter().any(|(other, node)| term_matches(t, other) && same_domain(t, *node))
    });

    let satisfies_existing_anti_affinity = placed.iter().all(|(other, node)| {
        !terms(other, "podAntiAffinity")
            .iter()
            .any(|t| term_matches(t, pod) && same_domain(t, *node))
    });

    let affinity_terms = terms(pod, "podAffinity");
    let affinity = affinity_terms.iter().all(|t| {
        placed.iter().any(|(other, node)| term_matches(t, other) && same_domain(t, *node))
            || (term_matches(t, pod) && !placed.iter().any(|(other, _)| term_matches(t, other)))
    });

    // PodTopologySpread.
    let constraints =
        pod["spec"]["topologySpreadConstraints"].as_array().cloned().unwrap_or_default();
    let spread = constraints.iter().all(|c| {
        let count = |domain: &Value| {
            let in_domain = |(other, node): &&(Value, usize)| {
                term_matches(c, other) && label(*node, &c["topologyKey"]) == *domain
            };
            i64::try_from(placed.iter().filter(in_domain).count()).unwrap()
        };

        let node_domain = label(node_index, &c["topologyKey"]);
        let min_count =
            (0..nodes.len()).map(|n| count(&label(n, &c["topologyKey"]))).min().unwrap();
        count(&node_domain) + i64::from(term_matches(c, pod)) - min_count
            <= c["maxSkew"].as_i64().unwrap()
    });

    // NodeUnschedulable, NodeAffinity, NodeName and VolumeRestrictions.
    let schedulable = tolerates || nodes[node_index]["spec"]["unschedulable"] == false;
    let matches_selector =
        pod["spec"]["nodeSelector"].get("z").is_none_or(|z| *z == label(node_index, &json!("z")))
            && pod["spec"].get("nodeName").is_none_or(|name| *name == format!("n{node_index}"));
    let is_read_only = |pod: &Value| pod["spec"]["volumes"][0]["iscsi"]["readOnly"].as_bool();
    let disk_free = on_node()
        .all(|other| is_read_only(pod).zip(is_read_only(other)).is_none_or(|(a, b)| a && b));
    let node_fits = schedulable && matches_selector && disk_free && fits && port_free;

    node_fits
        && untainted
        && satisfies_anti_affinity
        && satisfies_existing_anti_affinity
        && affinity
        && spread
}

/// Returns one plugin's scores for the first two nodes.
fn plugin_scores(snapshot: &Snapshot, pod_info: &PodInfo, plugin: &str) -> [i64; 2] {
    let plugin_index =
        SCORE_PLUGINS.iter().position(|scorer| scorer.plugin.name() == plugin).unwrap();
    let scores = run_score_plugins(pod_info, snapshot, &[0, 1]);
    [scores[0].plugin_scores[plugin_index], scores[1].plugin_scores[plugin_index]]
}

proptest! {
    /// A pod is scheduled only to a node that the naive filters allow, and is unschedulable only if
    /// they allow none.
    #[test]
    fn scheduler_agrees_with_naive_filters(nodes in nodes(), pods in pods()) {
        let mut snapshot = Snapshot::default();
        for (i, overrides) in nodes.iter().enumerate() {
            let mut overrides = overrides.clone();
            overrides["metadata"]["labels"]["kubernetes.io/hostname"] = json!(format!("n{i}"));
            snapshot.upsert_node(node(&format!("n{i}"), &overrides));
        }
        let mut placed: Vec<(Value, usize)> = Vec::new();
        for (i, overrides) in pods.iter().enumerate() {
            let pod = pod(&format!("p{i}"), "0", overrides);
            let feasible: Vec<usize> =
                (0..nodes.len()).filter(|at| is_feasible(&nodes, &placed, overrides, *at)).collect();
            match schedule(&mut snapshot, &pod) {
                Ok(name) => {
                    let at: usize = name[1..].parse().unwrap();
                    prop_assert!(feasible.contains(&at), "p{} on {}, allowed {:?}", i, name, feasible);
                    placed.push((overrides.clone(), at));
                }
                Err(message) => prop_assert!(feasible.is_empty(), "p{} is unschedulable ({}), allowed {:?}", i, message, feasible),
            }
        }
    }

    /// Every plugin scores from 0 to 100, regardless of the order of the nodes.
    #[test]
    fn scores_are_bounded_and_order_independent(nodes in nodes(), pods in pods()) {
        let mut snapshot = Snapshot::default();
        nodes.iter().enumerate().for_each(|(i, overrides)| snapshot.upsert_node(node(&format!("n{i}"), overrides)));
        for (i, overrides) in pods.iter().enumerate() {
            let soft = overrides.to_string().replace("DoNotSchedule", "ScheduleAnyway");
            let pod_info = snapshot.pod_info(&pod(&format!("p{i}"), "0", &soft.parse().unwrap()));
            let forward = run_score_plugins(&pod_info, &snapshot, &Vec::from_iter(0..nodes.len()));
            let backward = run_score_plugins(&pod_info, &snapshot, &Vec::from_iter((0..nodes.len()).rev()));
            prop_assert!(forward.iter().eq(backward.iter().rev()));
            prop_assert!(forward.iter().flat_map(|score| score.plugin_scores).all(|points| (0..=100).contains(&points)));
            snapshot.add_pod(&pod_info, &format!("n{}", i % nodes.len()));
        }
    }

    /// A bound volume restricts its pod by both its zone label and its node affinity.
    #[test]
    fn bound_volume_restricts_pod_to_its_zone(node_zone in "[12]", label in "[12]", affinity in "[12]") {
        use crate::framework::pod_info::LABEL_ZONE;
        let mut snapshot = snapshot(&[("a", json!({"metadata": {"labels": {LABEL_ZONE: node_zone}}}))]);
        let claim = json!({"metadata": {"annotations": {"pv.kubernetes.io/bind-completed": "yes"}}, "spec": {"volumeName": "v"}});
        let terms = json!([{"matchExpressions": [{"key": LABEL_ZONE, "operator": "In", "values": [affinity]}]}]);
        let volume = json!({"metadata": {"labels": {LABEL_ZONE: label}}, "spec": {"nodeAffinity": {"required": {"nodeSelectorTerms": terms}}}});
        snapshot.storage.update_claim(&Key::new("ns", "c"), client::json::from_value(claim).ok().as_ref());
        snapshot.storage.update_volume("v", client::json::from_value(volume).ok().as_ref());
        let with_claim = json!({"spec": {"volumes": [{"persistentVolumeClaim": {"claimName": "c"}}]}});
        prop_assert_eq!(schedule(&mut snapshot, &pod("p", "0", &with_claim)).is_ok(), node_zone == label && node_zone == affinity);
    }

    /// All victims have lower priority, and removing them makes their node feasible.
    #[test]
    fn preemption_makes_node_feasible_with_lower_priority_victims(
        nodes in nodes(),
        pods in pods(),
        priorities in prop::collection::vec(0..4_i32, 25),
    ) {
        let mut snapshot = Snapshot::default();
        for (i, overrides) in nodes.iter().enumerate() {
            snapshot.upsert_node(node(&format!("n{i}"), overrides));
        }
        for (i, (overrides, priority)) in pods.iter().zip(&priorities).enumerate() {
            let mut overrides = overrides.clone();
            overrides["spec"]["priority"] = json!(priority);
            let pod_info = snapshot.pod_info(&pod(&format!("p{i}"), "0", &overrides));
            match schedule_pod(&pod_info, &snapshot, i).result {
                ScheduleResult::Node(node) => snapshot.add_pod(&pod_info, &node),
                ScheduleResult::Unschedulable(fit_error) => {
                    let Some(preemption) = fit_error.preemptions.first() else { continue };
                    for Victim { key, .. } in &preemption.victims {
                        let victim = snapshot.assigned_pod(key).unwrap();
                        prop_assert_eq!(&victim.node, &preemption.node);
                        prop_assert!(victim.priority < *priority);
                        snapshot.remove_pod(key);
                    }
                    let id = snapshot.node_index(&preemption.node).unwrap();
                    let node = snapshot.node(id).unwrap();
                    let rejection = run_pre_filter_plugins(&pod_info, &snapshot).run_filters(node);
                    prop_assert_eq!(rejection, None);
                    snapshot.add_pod(&pod_info, &preemption.node);
                }
            }
        }
    }

    #[test]
    fn pod_requires_node_declared_features(declared: bool, needed: bool, init: bool) {
        let feature = if declared { apimachinery::node_features::RESTART_ALL_CONTAINERS } else { "Other" };
        let mut snapshot = snapshot(&[("a", json!({"status": {"declaredFeatures": [feature]}}))]);
        let action = if needed { "RestartAllContainers" } else { "Restart" };
        let list = if init { "initContainers" } else { "containers" };
        let rules = json!({"spec": {list: [{"restartPolicyRules": [{"action": action}]}]}});
        prop_assert_eq!(schedule(&mut snapshot, &pod("p", "0", &rules)).is_ok(), declared || !needed);
    }

    /// The two nodes have `a` and `b` each of soft taints, preference weight, matching pods and 100
    /// MB of image.
    #[test]
    fn score_plugins_are_monotonic(a in 1..6_usize, b in 1..6_usize) {
        let mut snapshot = Snapshot::default();
        let mut preferred = Vec::new();
        for (name, count) in [("a", a), ("b", b)] {
            let taints = vec![json!({"key": "k", "effect": "PreferNoSchedule"}); count];
            let image = json!({"names": [format!("{name}:1")], "sizeBytes": count * 100_000_000});
            let mut overrides = zone(name);
            merge(&mut overrides, &json!({"spec": {"taints": taints}, "status": {"images": [image]}}));
            snapshot.upsert_node(node(name, &overrides));
            preferred.push(json!({"weight": count, "preference": {"matchExpressions": [{"key": "z", "operator": "In", "values": [name]}]}}));
            for i in 0..count {
                add_pod(&mut snapshot, &pod(&format!("{name}{i}"), "200m", &labelled(json!({}), "x")), name);
            }
        }
        let soft = "preferredDuringSchedulingIgnoredDuringExecution";
        let app = json!({"matchLabels": {"app": "x"}});
        let affinity_terms = json!([{"weight": 1, "podAffinityTerm": {"labelSelector": app, "topologyKey": "z"}}]);
        let spread = json!([{"maxSkew": 1, "topologyKey": "z", "whenUnsatisfiable": "ScheduleAnyway", "labelSelector": app}]);
        let pod_info = snapshot.pod_info(&pod("p", "0", &json!({"spec": {"containers": [{"image": "a:1"}, {"image": "b:1"}],
            "affinity": {"nodeAffinity": {soft: preferred}, "podAffinity": {soft: affinity_terms}}, "topologySpreadConstraints": spread}})));
        let increasing = ["NodeAffinity", "InterPodAffinity", "ImageLocality"].map(|plugin| (plugin, a.cmp(&b)));
        let decreasing = ["TaintToleration", "PodTopologySpread", "NodeResourcesFit"].map(|plugin| (plugin, b.cmp(&a)));
        for (plugin, order) in increasing.into_iter().chain(decreasing) {
            let [first, second] = plugin_scores(&snapshot, &pod_info, plugin);
            prop_assert_eq!(first.cmp(&second), order, "{}", plugin);
        }
    }

    #[test]
    fn scoring_strategies_follow_utilization(percent in 1..100_i64) {
        use crate::framework::profile::ScoringStrategy::{LeastAllocated, MostAllocated, RequestedToCapacityRatio};
        let mut snapshot = snapshot(&[("a", json!({})), ("b", json!({}))]);
        let mut pod_info = snapshot.pod_info(&pod("p", &format!("{}m", percent * 20), &json!({})));
        let ratio = RequestedToCapacityRatio(vec![
            ShapePoint { utilization: 0, score: 0 },
            ShapePoint { utilization: 50, score: 100 },
        ]);
        // Columns: strategy, expected score.
        for (strategy, requested) in [(LeastAllocated, 100 - percent), (MostAllocated, percent), (ratio, percent.min(50) * 2)] {
            let fit = &mut Arc::make_mut(&mut pod_info.profile).fit;
            fit.strategy = strategy;
            fit.resources = vec![ResourceWeight::new("cpu", 1)];
            prop_assert_eq!(plugin_scores(&snapshot, &pod_info, "NodeResourcesFit"), [requested; 2]);
        }
    }

    #[test]
    fn cpu_heavy_pod_prefers_memory_heavy_node(cpu in 200..2000_i32, memory in 500..4000_i32) {
        let mut snapshot = snapshot(&[("a", json!({})), ("b", json!({}))]);
        add_pod(&mut snapshot, &pod("m", "0", &json!({"spec": {"overhead": {"memory": format!("{memory}Mi")}}})), "b");
        let pod_info = snapshot.pod_info(&pod("p", &format!("{cpu}m"), &json!({})));
        let [empty, uneven] = plugin_scores(&snapshot, &pod_info, "NodeResourcesBalancedAllocation");
        prop_assert!(empty < uneven);
    }

    #[test]
    fn preemption_victim_set_is_minimal(sizes in prop::array::uniform5(300..400_i32), requested in 501..2000_i32) {
        let mut snapshot = snapshot(&[("a", json!({}))]);
        for (i, size) in sizes.iter().enumerate() {
            add_pod(&mut snapshot, &pod(&i.to_string(), &format!("{size}m"), &json!({})), "a");
        }
        let pod_info = snapshot.pod_info(&pod("p", &format!("{requested}m"), &json!({"spec": {"priority": 1}})));
        let ScheduleResult::Unschedulable(fit_error) = schedule_pod(&pod_info, &snapshot, 0).result else { panic!("expected the pod to be unschedulable") };
        let victims = fit_error.preemptions[0].victims.iter();
        let freed: Vec<i32> = victims.map(|victim| sizes[victim.key.name.parse::<usize>().unwrap()]).collect();
        // Sparing any one victim would leave too little CPU.
        let slack = 2000 - sizes.iter().sum::<i32>() + freed.iter().sum::<i32>() - requested;
        prop_assert!(freed.iter().all(|size| (0..*size).contains(&slack)));
    }
}
