//! Tests for the DynamicResources plugin, including a property test that compares the allocator
//! with a brute-force search.

use proptest::prelude::*;
use serde_json::{Value, json};

use super::*;
use crate::algorithm::{ScheduleResult, schedule_pod};
use crate::dra::consumed_devices;
use crate::framework::slim_pod::Pod;
use std::collections::BTreeSet;

fn from_json<T: serde::de::DeserializeOwned>(value: Value) -> T {
    client::json::from_value(value).unwrap()
}

/// Builds nodes `n0`, `n1` and so on, each with a pool of the given devices, and a class `gpu` that
/// selects every device with a `model` attribute.
fn snapshot(nodes: &[Vec<Value>]) -> Snapshot {
    let mut snapshot = Snapshot::default();
    for (i, devices) in nodes.iter().enumerate() {
        let name = format!("n{i}");
        let node = json!({"metadata": {"name": name}, "status": {"allocatable": {"cpu": "9", "pods": "99"}}});
        snapshot.upsert_node(from_json(node));

        let pool = json!({"name": name, "generation": 1, "resourceSliceCount": 1});
        let spec = json!({"driver": "x.io", "nodeName": name, "pool": pool, "devices": devices});
        let slice = json!({"metadata": {"name": name}, "spec": spec});
        snapshot.devices.update_slice(&name, Some(&from_json(slice)));
    }

    let selector = json!([{"cel": {"expression": "has(device.attributes['x.io'].model)"}}]);
    let class = json!({"metadata": {"name": "gpu"}, "spec": {"selectors": selector,
        "config": [{"opaque": {"driver": "x.io", "parameters": {"a": 1}}}]}});
    snapshot.devices.update_class("gpu", Some(&from_json(class)));

    snapshot
}

fn device(name: &str, model: &str, memory: i64) -> Value {
    json!({"name": name, "attributes": {"model": {"string": model}}, "capacity": {"memory": {"value": format!("{memory}Gi")}}})
}

/// Returns a claim's request list: one request for one `gpu` device, with `overrides` applied.
fn exactly(overrides: Value) -> Value {
    let mut exact = json!({"deviceClassName": "gpu", "allocationMode": "ExactCount", "count": 1});
    for (key, value) in overrides.as_object().unwrap() {
        exact[key] = value.clone();
    }
    json!([{"name": "r", "exactly": exact}])
}

fn cel(expression: &str) -> Value {
    json!([{"cel": {"expression": expression}}])
}

fn add_claim(snapshot: &mut Snapshot, name: &str, requests: &Value, constraints: &Value) {
    let claim = json!({
        "metadata": {"name": name, "namespace": "ns", "uid": name, "resourceVersion": "5"},
        "spec": {"devices": {"requests": requests, "constraints": constraints}}
    });
    snapshot.devices.update_claim(&Key::new("ns", name), Some(&from_json(claim)));
}

/// Schedules and assumes a pod that uses these claims. Returns its node, or the failure message.
fn schedule(
    snapshot: &mut Snapshot,
    name: &str,
    claims: &[&str],
) -> Result<(PodInfo, String), String> {
    let claims: Vec<Value> =
        claims.iter().map(|claim| json!({"name": claim, "resourceClaimName": claim})).collect();
    let pod: Pod = from_json(json!({
        "metadata": {"name": name, "namespace": "ns", "uid": name},
        "spec": {"containers": [], "resourceClaims": claims}
    }));

    let pod_info = snapshot.pod_info(&pod);
    match schedule_pod(&pod_info, snapshot, 0).result {
        ScheduleResult::Node(node) => {
            snapshot.add_pod(&pod_info, &node);
            let id = snapshot.node_index(&node).unwrap();
            let object = snapshot.node(id).unwrap().node.clone();
            reserve(&mut snapshot.devices, &pod_info, &object);
            Ok((pod_info, node))
        }
        ScheduleResult::Unschedulable(fit_error) => Err(fit_error.message),
    }
}

/// Returns a claim's allocation as `request pool/device` strings.
fn allocated_devices(snapshot: &Snapshot, name: &str) -> Vec<String> {
    let claim = &snapshot.devices.claims[&Key::new("ns", name)];
    let devices = allocation(claim).and_then(|a| a.devices.clone()).and_then(|d| d.results);
    devices.iter().flatten().map(|d| format!("{} {}/{}", d.request, d.pool, d.device)).collect()
}

#[test]
fn claim_is_allocated_a_matching_device_exclusively() {
    let mut snapshot = snapshot(&[vec![device("a", "old", 8)], vec![device("b", "new", 16)]]);
    let new_model = exactly(json!({"selectors": cel("device.attributes['x.io'].model == 'new' && \
        device.capacity['x.io'].memory.compareTo(quantity('10Gi')) >= 0")}));
    add_claim(&mut snapshot, "c", &new_model, &json!([]));
    add_claim(&mut snapshot, "d", &new_model, &json!([]));
    let (pod_info, node) = schedule(&mut snapshot, "p", &["c"]).unwrap();
    assert_eq!(
        (node.as_str(), allocated_devices(&snapshot, "c")),
        ("n1", vec!["r n1/b".to_owned()])
    );
    let reservation = reservations(&snapshot.devices, &pod_info).remove(0);
    let allocation = json!(reservation.allocation.unwrap());
    assert_eq!(allocation["devices"]["config"][0]["source"], "FromClass");
    let name_requirement = &allocation["nodeSelector"]["nodeSelectorTerms"][0]["matchFields"][0];
    assert_eq!(name_requirement["values"], json!(["n1"]));

    // The only matching device is taken, so a second claim cannot be allocated.
    let message = schedule(&mut snapshot, "q", &["d"]).unwrap_err();
    assert!(
        message.starts_with(
            "0/2 nodes are available: 2 cannot allocate all claims. still not schedulable"
        ),
        "{message}"
    );

    // Unreserving the first pod frees the device.
    snapshot.remove_pod(&pod_info.key);
    unreserve(&mut snapshot.devices, &pod_info);
    assert_eq!(schedule(&mut snapshot, "q", &["d"]).unwrap().1, "n1");
}

#[test]
fn shared_claim_is_allocated_by_first_pod_only() {
    let mut snapshot = snapshot(&[vec![device("a", "m", 1)], vec![device("b", "m", 1)]]);
    add_claim(&mut snapshot, "c", &exactly(json!({})), &json!([]));

    let (first, node) = schedule(&mut snapshot, "p", &["c"]).unwrap();
    let (second, second_node) = schedule(&mut snapshot, "q", &["c"]).unwrap();
    assert_eq!(node, second_node);

    let writes_allocation = |pod_info: &PodInfo| {
        reservations(&snapshot.devices, pod_info).remove(0).allocation.is_some()
    };
    assert!(writes_allocation(&first) && !writes_allocation(&second));
}

#[test]
fn allocation_mode_all_requires_every_device() {
    let mut snapshot = snapshot(&[vec![device("a", "m", 1), device("b", "m", 1)]]);
    add_claim(&mut snapshot, "all", &exactly(json!({"allocationMode": "All"})), &json!([]));
    add_claim(&mut snapshot, "one", &exactly(json!({})), &json!([]));

    let (pod_info, _) = schedule(&mut snapshot, "p", &["all"]).unwrap();
    assert_eq!(allocated_devices(&snapshot, "all"), ["r n0/a", "r n0/b"]);
    unreserve(&mut snapshot.devices, &pod_info);
    schedule(&mut snapshot, "q", &["one"]).unwrap();
    assert!(schedule(&mut snapshot, "p", &["all"]).is_err());
}

#[test]
fn subrequests_are_tried_in_order_and_respect_taints() {
    let mut tainted = device("a", "best", 1);
    tainted["taints"] = json!([{"key": "broken", "effect": "NoSchedule"}]);

    let mut snapshot = snapshot(&[vec![tainted, device("b", "good", 1)]]);
    let subrequest = |name: &str, tolerations: Value| {
        json!({"name": name, "deviceClassName": "gpu", "tolerations": tolerations,
            "selectors": cel(&format!("device.attributes['x.io'].model == '{name}'"))})
    };

    let request = |tolerations: Value| json!([{"name": "r", "firstAvailable": [subrequest("best", tolerations), subrequest("good", json!([]))]}]);
    add_claim(&mut snapshot, "careful", &request(json!([])), &json!([]));
    add_claim(&mut snapshot, "brave", &request(json!([{"operator": "Exists"}])), &json!([]));
    schedule(&mut snapshot, "p", &["careful"]).unwrap();
    schedule(&mut snapshot, "q", &["brave"]).unwrap();
    assert_eq!(allocated_devices(&snapshot, "careful"), ["r/good n0/b"]);
    assert_eq!(allocated_devices(&snapshot, "brave"), ["r/best n0/a"]);
}

#[test]
fn partitions_consume_shared_counters() {
    let partition = |name: &str, memory: i64| {
        let consumed = json!([{"counterSet": "gpu0", "counters": {"memory": {"value": format!("{memory}Gi")}}}]);
        let mut partition = device(name, "m", memory);
        partition["consumesCounters"] = consumed;
        partition
    };

    let mut snapshot = snapshot(&[vec![]]);
    let pool = json!({"name": "n0", "generation": 2, "resourceSliceCount": 2});
    let counters = json!([{"name": "gpu0", "counters": {"memory": {"value": "40Gi"}}}]);

    // Columns: slice name, spec field, its value.
    for (name, field, value) in [
        ("counters", "sharedCounters", counters),
        (
            "devices",
            "devices",
            json!([partition("a", 40), partition("b", 20), partition("c", 20), partition("d", 10)]),
        ),
    ] {
        let spec = json!({"driver": "x.io", "nodeName": "n0", "pool": pool, field: value});
        let slice = from_json(json!({"metadata": {"name": name}, "spec": spec}));
        snapshot.devices.update_slice(name, Some(&slice));
    }

    let value = |memory: i64| {
        let size = format!("device.capacity['x.io'].memory.compareTo(quantity('{memory}Gi')) == 0");
        exactly(json!({"selectors": cel(&size)}))
    };

    for (name, memory) in [("small", 10), ("half", 20), ("whole", 40), ("rest", 20)] {
        add_claim(&mut snapshot, name, &value(memory), &json!([]));
    }

    let (small, _) = schedule(&mut snapshot, "p", &["small"]).unwrap();
    schedule(&mut snapshot, "q", &["half"]).unwrap();
    assert!(schedule(&mut snapshot, "r", &["whole"]).is_err());
    assert!(schedule(&mut snapshot, "r", &["rest"]).is_err(), "only 10Gi of 40Gi remain");
    unreserve(&mut snapshot.devices, &small);
    schedule(&mut snapshot, "r", &["rest"]).unwrap();
    assert!(schedule(&mut snapshot, "p", &["small"]).is_err());
}

#[test]
fn consumable_capacity_is_shared_between_claims() {
    let mut nic = device("nic", "m", 1);
    nic["allowMultipleAllocations"] = json!(true);
    nic["capacity"] = json!({"bandwidth": {"value": "10G", "requestPolicy":
        {"default": "1G", "validRange": {"min": "1G", "step": "1G", "max": "8G"}}}});

    let mut snapshot = snapshot(&[vec![nic]]);
    let request_bandwidth =
        |amount: &str| exactly(json!({"capacity": {"requests": {"bandwidth": amount}}}));

    // Columns: claim name, its requests.
    for (name, requests) in [
        ("much", request_bandwidth("5500M")),
        ("usual", exactly(json!({}))),
        ("three", request_bandwidth("3G")),
        ("more", request_bandwidth("1")),
        ("most", request_bandwidth("9G")),
        ("other", exactly(json!({"capacity": {"requests": {"ports": "1"}}}))),
    ] {
        add_claim(&mut snapshot, name, &requests, &json!([]));
    }

    let amount = |snapshot: &Snapshot, name: &str| {
        let claim = &snapshot.devices.claims[&Key::new("ns", name)];
        let result = consumed_devices(claim).next().unwrap();
        assert_eq!(result.share_id.as_ref().map(String::len), Some(36));
        result.consumed_capacity.as_ref().unwrap()["bandwidth"].0.clone()
    };

    // `most` exceeds the policy's maximum, and `other` names a capacity that the device lacks.
    for name in ["most", "other"] {
        assert!(schedule(&mut snapshot, "p", &[name]).is_err(), "{name} must never be allocated");
    }

    // Requests are rounded up to the step, and default to 1G.
    let (much, _) = schedule(&mut snapshot, "p", &["much"]).unwrap();
    assert_eq!(amount(&snapshot, "much"), "6G");
    schedule(&mut snapshot, "q", &["usual"]).unwrap();
    assert_eq!(amount(&snapshot, "usual"), "1G");
    schedule(&mut snapshot, "r", &["three"]).unwrap();
    assert!(schedule(&mut snapshot, "s", &["more"]).is_err(), "all 10G are allocated");
    unreserve(&mut snapshot.devices, &much);
    schedule(&mut snapshot, "s", &["more"]).unwrap();
}

#[test]
fn pod_waits_for_binding_conditions() {
    let mut fabric = device("a", "m", 1);
    fabric["bindsToNode"] = json!(true);
    fabric["bindingConditions"] = json!(["attached"]);
    fabric["bindingFailureConditions"] = json!(["broken"]);

    let mut snapshot = snapshot(&[vec![fabric]]);
    add_claim(&mut snapshot, "c", &exactly(json!({})), &json!([]));

    let (pod_info, _) = schedule(&mut snapshot, "p", &["c"]).unwrap();
    let timestamp = |second| jiff::Timestamp::from_second(second).unwrap();
    assert_eq!(binding_status(&snapshot.devices, &pod_info, timestamp(0)), BindingStatus::Pending);

    let allocation = reservations(&snapshot.devices, &pod_info).remove(0).allocation.unwrap();
    assert!(has_binding_conditions(&allocation));

    let mut status_after = |condition: &str, status: &str, now: i64| {
        let key = Key::new("ns", "c");
        let mut claim = json!(**snapshot.devices.claims.get(&key).unwrap());
        claim["status"]["allocation"]["allocationTimestamp"] = json!("1970-01-01T00:00:00Z");
        claim["status"]["devices"] = json!([{"driver": "x.io", "pool": "n0", "device": "a", "conditions": [
            {"type": condition, "status": status, "lastTransitionTime": "1970-01-01T00:00:00Z", "message": "", "reason": "x"}
        ]}]);
        snapshot.devices.update_claim(&key, Some(&from_json(claim)));

        binding_status(&snapshot.devices, &pod_info, timestamp(now))
    };

    // Binding times out after 600 seconds.
    let failed = BindingStatus::Failed(Key::new("ns", "c"));
    assert_eq!(status_after("attached", "False", 600), BindingStatus::Pending);
    assert_eq!(status_after("attached", "False", 601), failed);
    assert_eq!(status_after("attached", "True", 601), BindingStatus::Ready);
    assert_eq!(status_after("broken", "True", 1), failed);
}

#[test]
fn distinct_attribute_constraint_is_enforced() {
    let mut snapshot =
        snapshot(&[vec![device("a", "m", 1), device("b", "m", 1), device("c", "n", 1)]]);
    let distinct = json!([{"distinctAttribute": "x.io/model"}]);
    add_claim(&mut snapshot, "two", &exactly(json!({"count": 2})), &distinct);
    add_claim(&mut snapshot, "three", &exactly(json!({"count": 3})), &distinct);
    assert!(schedule(&mut snapshot, "p", &["three"]).is_err());
    schedule(&mut snapshot, "p", &["two"]).unwrap();
    assert_eq!(allocated_devices(&snapshot, "two"), ["r n0/a", "r n0/c"]);
}

#[test]
fn claim_errors_appear_in_failure_message() {
    let mut snapshot = snapshot(&[vec![device("a", "m", 1)]]);
    let message = |snapshot: &mut Snapshot, expected: &str| {
        let message = schedule(snapshot, "p", &["c"]).unwrap_err();
        assert!(message.contains(expected), "{expected:?} is not in {message:?}");
    };

    message(
        &mut snapshot,
        "0/1 nodes are available: could not find ResourceClaim \"ns/c\". no new claims to deallocate",
    );

    add_claim(&mut snapshot, "c", &exactly(json!({"deviceClassName": "none"})), &json!([]));
    message(&mut snapshot, "request r: device class none does not exist");
    add_claim(
        &mut snapshot,
        "c",
        &exactly(json!({"selectors": cel("device.attributes['x.io'].none == 1")})),
        &json!([]),
    );

    message(
        &mut snapshot,
        "claim ns/c: selector #0 on device x.io/n0/a: CEL runtime error: no such key: none",
    );
}

/// Brute-force oracle: returns whether any subset of the free devices satisfies the claim. Each
/// device is (model, memory in GiB).
fn is_satisfiable(
    devices: &[(u8, i64)],
    taken: &BTreeSet<usize>,
    count: u32,
    min_memory: i64,
    same_model: bool,
) -> bool {
    (0..1_u32 << devices.len()).any(|set| {
        let members = || (0..devices.len()).filter(move |i| set & (1 << i) != 0);
        set.count_ones() == count
            && members().all(|i| !taken.contains(&i) && devices[i].1 >= min_memory)
            && (!same_model || members().map(|i| devices[i].0).collect::<BTreeSet<_>>().len() <= 1)
    })
}

proptest! {
    /// Each node has devices of some models, and the claim lists the models in order of preference.
    #[test]
    fn score_prefers_earliest_satisfiable_subrequest(
        nodes in prop::array::uniform2(prop::collection::btree_set(0..4_u8, 1..3)),
    ) {
        use crate::framework::plugin_names::SCORE_PLUGINS;
        use crate::plugins::registry::run_score_plugins;
        let devices = |models: &BTreeSet<u8>| -> Vec<Value> {
            models.iter().map(|model| device(&format!("d{model}"), &model.to_string(), 1)).collect()
        };
        let mut snapshot = snapshot(&[devices(&nodes[0]), devices(&nodes[1])]);
        let subrequests = [0, 1, 2, 3].map(|model: u8| {
            let selectors = cel(&format!("device.attributes['x.io'].model == '{model}'"));
            json!({"name": format!("m{model}"), "deviceClassName": "gpu", "selectors": selectors})
        });
        add_claim(&mut snapshot, "c", &json!([{"name": "r", "firstAvailable": subrequests}]), &json!([]));
        let (pod_info, _) = schedule(&mut snapshot, "p", &["c"]).unwrap();
        unreserve(&mut snapshot.devices, &pod_info);
        let plugin_index = SCORE_PLUGINS.iter().position(|scorer| scorer.plugin.name() == "DynamicResources").unwrap();
        let scores = run_score_plugins(&pod_info, &snapshot, &[0, 1]);
        let first = scores[0].plugin_scores[plugin_index];
        let second = scores[1].plugin_scores[plugin_index];
        prop_assert_eq!(first.cmp(&second), nodes[1].first().cmp(&nodes[0].first()));
        prop_assert_eq!(first.max(second), 100);
    }

    /// Every allocation satisfies its claim, and allocation fails only if no subset of devices
    /// would.
    #[test]
    fn allocator_agrees_with_brute_force_search(
        nodes in prop::collection::vec(prop::collection::vec((0..3_u8, 1..4_i64), 0..5), 1..4),
        claims in prop::collection::vec((1..4_u32, 1..4_i64, any::<bool>()), 1..8),
    ) {
        let objects = |devices: &Vec<(u8, i64)>| {
            let indexed = devices.iter().enumerate();
            indexed.map(|(i, (model, memory))| device(&format!("d{i}"), &model.to_string(), *memory)).collect()
        };
        let mut snapshot = snapshot(&nodes.iter().map(objects).collect::<Vec<_>>());
        let mut taken = vec![BTreeSet::new(); nodes.len()];
        for (i, (count, min_memory, same_model)) in claims.iter().enumerate() {
            let name = format!("c{i}");
            let memory_selector = cel(&format!("device.capacity['x.io'].memory.compareTo(quantity('{min_memory}Gi')) >= 0"));
            let constraint = if *same_model { json!([{"matchAttribute": "x.io/model"}]) } else { json!([]) };
            add_claim(&mut snapshot, &name, &exactly(json!({"count": count, "selectors": memory_selector})), &constraint);
            let satisfiable_on = |n: usize| is_satisfiable(&nodes[n], &taken[n], *count, *min_memory, *same_model);
            let placed = schedule(&mut snapshot, &format!("p{i}"), &[&name]);
            prop_assert_eq!(placed.is_ok(), (0..nodes.len()).any(satisfiable_on));
            let Ok((_, node)) = placed else { continue };
            let node: usize = node[1..].parse().unwrap();
            let allocated: Vec<usize> = allocated_devices(&snapshot, &name)
                .iter()
                .map(|d| d.rsplit_once("/d").unwrap().1.parse().unwrap())
                .collect();
            prop_assert_eq!(allocated.len(), *count as usize);
            let models: BTreeSet<u8> = allocated.iter().map(|d| nodes[node][*d].0).collect();
            prop_assert!(!same_model || models.len() == 1);
            for d in allocated {
                prop_assert!(nodes[node][d].1 >= *min_memory && taken[node].insert(d));
            }
        }
    }
}

#[test]
fn node_satisfying_first_subrequest_is_selected() {
    let mut snapshot = snapshot(&[vec![device("a", "old", 8)], vec![device("b", "new", 8)]]);
    let new_model = cel("device.attributes['x.io'].model == 'new'");
    let subrequests = json!([{"name": "new", "deviceClassName": "gpu", "selectors": new_model}, {"name": "any", "deviceClassName": "gpu"}]);

    add_claim(
        &mut snapshot,
        "c",
        &json!([{"name": "r", "firstAvailable": subrequests}]),
        &json!([]),
    );

    assert_eq!(schedule(&mut snapshot, "p", &["c"]).unwrap().1, "n1");
}
