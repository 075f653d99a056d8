//! Claims and what they get; and random ones against all subsets of devices.

use proptest::prelude::*;
use serde_json::{Value, json};

use super::*;
use crate::algorithm::{Placement, place};
use crate::framework::snapshot::Snapshot;

fn read<T: serde::de::DeserializeOwned>(value: Value) -> T {
    serde_json::from_value(value).unwrap()
}

/// Nodes `n0`…, each with a pool of these devices, and a class `gpu` of all that have a model.
fn snapshot(nodes: &[Vec<Value>]) -> Snapshot {
    let mut snapshot = Snapshot::default();
    for (i, devices) in nodes.iter().enumerate() {
        let name = format!("n{i}");
        let node = json!({"metadata": {"name": name}, "status": {"allocatable": {"cpu": "9", "pods": "99"}}});
        snapshot.put_node(read(node));
        let pool = json!({"name": name, "generation": 1, "resourceSliceCount": 1});
        let spec = json!({"driver": "x.io", "nodeName": name, "pool": pool, "devices": devices});
        let slice = json!({"metadata": {"name": name}, "spec": spec});
        snapshot.devices.slice_changed(&name, Some(&read(slice)));
    }
    let selector = json!([{"cel": {"expression": "has(device.attributes['x.io'].model)"}}]);
    let class = json!({"metadata": {"name": "gpu"}, "spec": {"selectors": selector,
        "config": [{"opaque": {"driver": "x.io", "parameters": {"a": 1}}}]}});
    snapshot.devices.class_changed("gpu", Some(&read(class)));
    snapshot
}

fn device(name: &str, model: &str, memory: i64) -> Value {
    json!({"name": name, "attributes": {"model": {"string": model}}, "capacity": {"memory": {"value": format!("{memory}Gi")}}})
}

fn exactly(more: Value) -> Value {
    let mut exact = json!({"deviceClassName": "gpu", "allocationMode": "ExactCount", "count": 1});
    for (key, value) in more.as_object().unwrap() {
        exact[key] = value.clone();
    }
    json!([{"name": "r", "exactly": exact}])
}

fn cel(expression: &str) -> Value {
    json!([{"cel": {"expression": expression}}])
}

fn claim(snapshot: &mut Snapshot, name: &str, requests: &Value, constraints: &Value) {
    let claim = json!({
        "metadata": {"name": name, "namespace": "ns", "uid": name, "resourceVersion": "5"},
        "spec": {"devices": {"requests": requests, "constraints": constraints}}
    });
    snapshot.devices.claim_changed(&Key::new("ns", name), Some(&read(claim)));
}

/// Places a pod that uses these claims; its node, or the message.
fn run(snapshot: &mut Snapshot, name: &str, claims: &[&str]) -> Result<(Ask, String), String> {
    let claims: Vec<Value> =
        claims.iter().map(|claim| json!({"name": claim, "resourceClaimName": claim})).collect();
    let pod: Pod = read(json!({
        "metadata": {"name": name, "namespace": "ns", "uid": name},
        "spec": {"containers": [], "resourceClaims": claims}
    }));
    let ask = snapshot.ask(&pod);
    match place(&ask, snapshot, 0).0 {
        Placement::Node(node) => {
            snapshot.place(&ask, &node);
            let id = snapshot.number(&node).unwrap();
            let object = snapshot.node(id).unwrap().node.clone();
            snapshot.devices.take(&ask, &object);
            Ok((ask, node))
        }
        Placement::Nowhere(nowhere) => Err(nowhere.message),
    }
}

/// What a claim has: request and device.
fn given(snapshot: &Snapshot, name: &str) -> Vec<String> {
    let claim = &snapshot.devices.claims[&Key::new("ns", name)];
    let devices = allocation(claim).and_then(|a| a.devices.clone()).and_then(|d| d.results);
    devices.iter().flatten().map(|d| format!("{} {}/{}", d.request, d.pool, d.device)).collect()
}

#[test]
fn a_claim_gets_what_its_selectors_mean_and_keeps_others_from_it() {
    let mut snapshot = snapshot(&[vec![device("a", "old", 8)], vec![device("b", "new", 16)]]);
    let new = exactly(json!({"selectors": cel("device.attributes['x.io'].model == 'new' && \
        device.capacity['x.io'].memory.compareTo(quantity('10Gi')) >= 0")}));
    claim(&mut snapshot, "c", &new, &json!([]));
    claim(&mut snapshot, "d", &new, &json!([]));
    let (ask, node) = run(&mut snapshot, "p", &["c"]).unwrap();
    assert_eq!((node.as_str(), given(&snapshot, "c")), ("n1", vec!["r n1/b".to_owned()]));
    let reservation = snapshot.devices.reservations(&ask).remove(0);
    let allocation = json!(reservation.allocation.unwrap());
    assert_eq!(allocation["devices"]["config"][0]["source"], "FromClass");
    let only = &allocation["nodeSelector"]["nodeSelectorTerms"][0]["matchFields"][0];
    assert_eq!(only["values"], json!(["n1"]));

    let why = run(&mut snapshot, "q", &["d"]).unwrap_err();
    assert!(
        why.starts_with(
            "0/2 nodes are available: 2 cannot allocate all claims. still not schedulable"
        ),
        "{why}"
    );
    // The first does not get it after all.
    snapshot.forget(&ask.key);
    snapshot.devices.give_back(&ask);
    assert_eq!(run(&mut snapshot, "q", &["d"]).unwrap().1, "n1");
}

#[test]
fn pods_share_a_claim_and_only_the_first_chooses() {
    let mut snapshot = snapshot(&[vec![device("a", "m", 1)], vec![device("b", "m", 1)]]);
    claim(&mut snapshot, "c", &exactly(json!({})), &json!([]));
    let (first, node) = run(&mut snapshot, "p", &["c"]).unwrap();
    let (second, other) = run(&mut snapshot, "q", &["c"]).unwrap();
    assert_eq!(node, other);
    let written = |ask: &Ask| snapshot.devices.reservations(ask).remove(0).allocation.is_some();
    assert!(written(&first) && !written(&second));
}

#[test]
fn all_devices_are_all_or_none() {
    let mut snapshot = snapshot(&[vec![device("a", "m", 1), device("b", "m", 1)]]);
    claim(&mut snapshot, "all", &exactly(json!({"allocationMode": "All"})), &json!([]));
    claim(&mut snapshot, "one", &exactly(json!({})), &json!([]));
    let (ask, _) = run(&mut snapshot, "p", &["all"]).unwrap();
    assert_eq!(given(&snapshot, "all"), ["r n0/a", "r n0/b"]);
    snapshot.devices.give_back(&ask);
    run(&mut snapshot, "q", &["one"]).unwrap();
    assert!(run(&mut snapshot, "p", &["all"]).is_err());
}

#[test]
fn alternatives_are_tried_in_their_order_and_taints_are_kept() {
    let mut tainted = device("a", "best", 1);
    tainted["taints"] = json!([{"key": "broken", "effect": "NoSchedule"}]);
    let mut snapshot = snapshot(&[vec![tainted, device("b", "good", 1)]]);
    let one = |name: &str, tolerations: Value| {
        json!({"name": name, "deviceClassName": "gpu", "tolerations": tolerations,
            "selectors": cel(&format!("device.attributes['x.io'].model == '{name}'"))})
    };
    let request = |tolerations: Value| json!([{"name": "r", "firstAvailable": [one("best", tolerations), one("good", json!([]))]}]);
    claim(&mut snapshot, "careful", &request(json!([])), &json!([]));
    claim(&mut snapshot, "brave", &request(json!([{"operator": "Exists"}])), &json!([]));
    run(&mut snapshot, "p", &["careful"]).unwrap();
    run(&mut snapshot, "q", &["brave"]).unwrap();
    assert_eq!(given(&snapshot, "careful"), ["r/good n0/b"]);
    assert_eq!(given(&snapshot, "brave"), ["r/best n0/a"]);
}

#[test]
fn parts_of_a_device_take_from_its_counters() {
    let part = |name: &str, memory: i64| {
        let uses = json!([{"counterSet": "gpu0", "counters": {"memory": {"value": format!("{memory}Gi")}}}]);
        let mut part = device(name, "m", memory);
        part["consumesCounters"] = uses;
        part
    };
    let mut snapshot = snapshot(&[vec![]]);
    let pool = json!({"name": "n0", "generation": 2, "resourceSliceCount": 2});
    let counters = json!([{"name": "gpu0", "counters": {"memory": {"value": "40Gi"}}}]);
    for (name, what, of) in [
        ("counters", "sharedCounters", counters),
        ("devices", "devices", json!([part("a", 40), part("b", 20), part("c", 20), part("d", 10)])),
    ] {
        let spec = json!({"driver": "x.io", "nodeName": "n0", "pool": pool, what: of});
        let slice = read(json!({"metadata": {"name": name}, "spec": spec}));
        snapshot.devices.slice_changed(name, Some(&slice));
    }
    let of = |memory: i64| {
        let size = format!("device.capacity['x.io'].memory.compareTo(quantity('{memory}Gi')) == 0");
        exactly(json!({"selectors": cel(&size)}))
    };
    for (name, memory) in [("small", 10), ("half", 20), ("whole", 40), ("rest", 20)] {
        claim(&mut snapshot, name, &of(memory), &json!([]));
    }
    let (small, _) = run(&mut snapshot, "p", &["small"]).unwrap();
    run(&mut snapshot, "q", &["half"]).unwrap();
    assert!(run(&mut snapshot, "r", &["whole"]).is_err());
    assert!(run(&mut snapshot, "r", &["rest"]).is_err(), "10 of 40 are left");
    snapshot.devices.give_back(&small);
    run(&mut snapshot, "r", &["rest"]).unwrap();
    assert!(run(&mut snapshot, "p", &["small"]).is_err());
}

#[test]
fn the_capacity_of_a_device_is_shared_out() {
    let mut nic = device("nic", "m", 1);
    nic["allowMultipleAllocations"] = json!(true);
    nic["capacity"] = json!({"bandwidth": {"value": "10G", "requestPolicy":
        {"default": "1G", "validRange": {"min": "1G", "step": "1G", "max": "8G"}}}});
    let mut snapshot = snapshot(&[vec![nic]]);
    let asks = |amount: &str| exactly(json!({"capacity": {"requests": {"bandwidth": amount}}}));
    for (name, requests) in [
        ("much", asks("5500M")),
        ("usual", exactly(json!({}))),
        ("three", asks("3G")),
        ("more", asks("1")),
        ("most", asks("9G")),
        ("other", exactly(json!({"capacity": {"requests": {"ports": "1"}}}))),
    ] {
        claim(&mut snapshot, name, &requests, &json!([]));
    }
    let amount = |snapshot: &Snapshot, name: &str| {
        let claim = &snapshot.devices.claims[&Key::new("ns", name)];
        let result = held(claim).next().unwrap();
        assert_eq!(result.share_id.as_ref().map(String::len), Some(36));
        result.consumed_capacity.as_ref().unwrap()["bandwidth"].0.clone()
    };
    for name in ["most", "other"] {
        assert!(run(&mut snapshot, "p", &[name]).is_err(), "{name} is never given");
    }
    let (much, _) = run(&mut snapshot, "p", &["much"]).unwrap();
    assert_eq!(amount(&snapshot, "much"), "6G");
    run(&mut snapshot, "q", &["usual"]).unwrap();
    assert_eq!(amount(&snapshot, "usual"), "1G");
    run(&mut snapshot, "r", &["three"]).unwrap();
    assert!(run(&mut snapshot, "s", &["more"]).is_err(), "all 10 are taken");
    snapshot.devices.give_back(&much);
    run(&mut snapshot, "s", &["more"]).unwrap();
}

#[test]
fn a_pod_waits_for_devices_that_are_made_ready_for_its_node() {
    let mut fabric = device("a", "m", 1);
    fabric["bindsToNode"] = json!(true);
    fabric["bindingConditions"] = json!(["attached"]);
    fabric["bindingFailureConditions"] = json!(["broken"]);
    let mut snapshot = snapshot(&[vec![fabric]]);
    claim(&mut snapshot, "c", &exactly(json!({})), &json!([]));
    let (ask, _) = run(&mut snapshot, "p", &["c"]).unwrap();
    let at = |second| jiff::Timestamp::from_second(second).unwrap();
    assert_eq!(snapshot.devices.readiness(&ask, at(0)), Readiness::Waits);
    let decided = snapshot.devices.reservations(&ask).remove(0).allocation.unwrap();
    assert!(has_conditions(&decided));
    let mut told = |condition: &str, status: &str, now: i64| {
        let key = Key::new("ns", "c");
        let mut claim = json!(**snapshot.devices.claims.get(&key).unwrap());
        claim["status"]["allocation"]["allocationTimestamp"] = json!("1970-01-01T00:00:00Z");
        claim["status"]["devices"] = json!([{"driver": "x.io", "pool": "n0", "device": "a", "conditions": [
            {"type": condition, "status": status, "lastTransitionTime": "1970-01-01T00:00:00Z", "message": "", "reason": "x"}
        ]}]);
        snapshot.devices.claim_changed(&key, Some(&read(claim)));
        snapshot.devices.readiness(&ask, at(now))
    };
    let failed = Readiness::Failed(Key::new("ns", "c"));
    assert_eq!(told("attached", "False", 600), Readiness::Waits);
    assert_eq!(told("attached", "False", 601), failed);
    assert_eq!(told("attached", "True", 601), Readiness::Ready);
    assert_eq!(told("broken", "True", 1), failed);
}

#[test]
fn devices_of_a_constraint_differ_where_they_have_to() {
    let mut snapshot =
        snapshot(&[vec![device("a", "m", 1), device("b", "m", 1), device("c", "n", 1)]]);
    let distinct = json!([{"distinctAttribute": "x.io/model"}]);
    claim(&mut snapshot, "two", &exactly(json!({"count": 2})), &distinct);
    claim(&mut snapshot, "three", &exactly(json!({"count": 3})), &distinct);
    assert!(run(&mut snapshot, "p", &["three"]).is_err());
    run(&mut snapshot, "p", &["two"]).unwrap();
    assert_eq!(given(&snapshot, "two"), ["r n0/a", "r n0/c"]);
}

#[test]
fn what_is_wrong_with_a_claim_is_said() {
    let mut snapshot = snapshot(&[vec![device("a", "m", 1)]]);
    let why = |snapshot: &mut Snapshot, wanted: &str| {
        let why = run(snapshot, "p", &["c"]).unwrap_err();
        assert!(why.contains(wanted), "{wanted:?} is not in {why:?}");
    };
    why(
        &mut snapshot,
        "0/1 nodes are available: could not find ResourceClaim \"ns/c\". no new claims to deallocate",
    );
    claim(&mut snapshot, "c", &exactly(json!({"deviceClassName": "none"})), &json!([]));
    why(&mut snapshot, "request r: device class none does not exist");
    claim(
        &mut snapshot,
        "c",
        &exactly(json!({"selectors": cel("device.attributes['x.io'].none == 1")})),
        &json!([]),
    );
    why(
        &mut snapshot,
        "claim ns/c: selector #0 on device x.io/n0/a: CEL runtime error: no such key: none",
    );
}

/// Whether some of the free devices fulfil the claim: all subsets are looked at.
fn possible(
    devices: &[(u8, i64)],
    taken: &BTreeSet<usize>,
    count: u32,
    least: i64,
    same: bool,
) -> bool {
    (0..1_u32 << devices.len()).any(|set| {
        let members = || (0..devices.len()).filter(move |i| set & (1 << i) != 0);
        set.count_ones() == count
            && members().all(|i| !taken.contains(&i) && devices[i].1 >= least)
            && (!same || members().map(|i| devices[i].0).collect::<BTreeSet<_>>().len() <= 1)
    })
}

proptest! {
    /// Each node has devices of some models; a claim lists the models in the order in which it likes them.
    #[test]
    fn nodes_score_by_the_earliest_alternative_that_they_have(
        nodes in prop::array::uniform2(prop::collection::btree_set(0..4_u8, 1..3)),
    ) {
        use crate::plugins::scores::{SCORERS, score};
        let devices = |models: &BTreeSet<u8>| -> Vec<Value> {
            models.iter().map(|model| device(&format!("d{model}"), &model.to_string(), 1)).collect()
        };
        let mut snapshot = snapshot(&[devices(&nodes[0]), devices(&nodes[1])]);
        let ways = [0, 1, 2, 3].map(|model: u8| {
            let selectors = cel(&format!("device.attributes['x.io'].model == '{model}'"));
            json!({"name": format!("m{model}"), "deviceClassName": "gpu", "selectors": selectors})
        });
        claim(&mut snapshot, "c", &json!([{"name": "r", "firstAvailable": ways}]), &json!([]));
        let (ask, _) = run(&mut snapshot, "p", &["c"]).unwrap();
        snapshot.devices.give_back(&ask);
        let at = SCORERS.iter().position(|scorer| scorer.name == "DynamicResources").unwrap();
        let scores = score(&ask, &snapshot, &[0, 1]);
        let (first, second) = (scores[0].by[at], scores[1].by[at]);
        prop_assert_eq!(first.cmp(&second), nodes[1].first().cmp(&nodes[0].first()));
        prop_assert_eq!(first.max(second), 100);
    }

    /// A claim gets devices that fulfil it, and none only where no subset would.
    #[test]
    fn claims_get_devices_exactly_where_some_would_do(
        nodes in prop::collection::vec(prop::collection::vec((0..3_u8, 1..4_i64), 0..5), 1..4),
        claims in prop::collection::vec((1..4_u32, 1..4_i64, any::<bool>()), 1..8),
    ) {
        let objects = |devices: &Vec<(u8, i64)>| {
            let each = devices.iter().enumerate();
            each.map(|(i, (model, memory))| device(&format!("d{i}"), &model.to_string(), *memory)).collect()
        };
        let mut snapshot = snapshot(&nodes.iter().map(objects).collect::<Vec<_>>());
        let mut taken = vec![BTreeSet::new(); nodes.len()];
        for (i, (count, least, same)) in claims.iter().enumerate() {
            let name = format!("c{i}");
            let big = cel(&format!("device.capacity['x.io'].memory.compareTo(quantity('{least}Gi')) >= 0"));
            let constraint = if *same { json!([{"matchAttribute": "x.io/model"}]) } else { json!([]) };
            claim(&mut snapshot, &name, &exactly(json!({"count": count, "selectors": big})), &constraint);
            let may = |n: usize| possible(&nodes[n], &taken[n], *count, *least, *same);
            let placed = run(&mut snapshot, &format!("p{i}"), &[&name]);
            prop_assert_eq!(placed.is_ok(), (0..nodes.len()).any(may));
            let Ok((_, node)) = placed else { continue };
            let node: usize = node[1..].parse().unwrap();
            let got: Vec<usize> = given(&snapshot, &name)
                .iter()
                .map(|d| d.rsplit_once("/d").unwrap().1.parse().unwrap())
                .collect();
            prop_assert_eq!(got.len(), *count as usize);
            let models: BTreeSet<u8> = got.iter().map(|d| nodes[node][*d].0).collect();
            prop_assert!(!same || models.len() == 1);
            for d in got {
                prop_assert!(nodes[node][d].1 >= *least && taken[node].insert(d));
            }
        }
    }
}

#[test]
fn the_node_with_the_first_choice_wins() {
    let mut snapshot = snapshot(&[vec![device("a", "old", 8)], vec![device("b", "new", 8)]]);
    let new = cel("device.attributes['x.io'].model == 'new'");
    let ways = json!([{"name": "new", "deviceClassName": "gpu", "selectors": new}, {"name": "any", "deviceClassName": "gpu"}]);
    claim(&mut snapshot, "c", &json!([{"name": "r", "firstAvailable": ways}]), &json!([]));
    assert_eq!(run(&mut snapshot, "p", &["c"]).unwrap().1, "n1");
}
