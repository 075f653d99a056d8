//! Tests the EndpointSlice and mirroring controllers.

use super::*;

fn new_state(pods: Value, slices: Vec<EndpointSlice>) -> EndpointSliceState {
    let service = json!({
        "metadata": {"name": "web", "namespace": "ns", "uid": "s"},
        "spec": {"selector": {"app": "web"}, "ports": [{"port": 80, "targetPort": "http"}]}
    });

    let pods: Vec<Arc<Pod>> = client::json::from_value(pods).unwrap();
    let node = json!({"metadata": {"name": "n", "labels": {ZONE_LABEL: "z"}}});
    let node: Arc<Node> = client::json::from_value(node).unwrap();

    EndpointSliceState {
        service: client::json::from_value(service).unwrap(),
        pods: pods.into_iter().map(|pod| SelectedPod { pod, node: Some(node.clone()) }).collect(),
        slices: slices.into_iter().map(Arc::new).collect(),
        zones: BTreeMap::new(),
    }
}

fn pod(name: &str, ip: &str, ready: &str) -> Value {
    json!({
        "metadata": {"name": name, "namespace": "ns", "uid": name},
        "spec": {"nodeName": "n", "containers": [{"name": "c", "ports": [{"name": "http", "containerPort": 8080}]}]},
        "status": {"phase": "Running", "podIP": ip, "conditions": [{"type": "Ready", "status": ready}]}
    })
}

fn ready_pods(count: usize) -> Value {
    (0..count)
        .map(|n| pod(&format!("p{n:03}"), &format!("10.0.{}.{}", n / 250, n % 250), "True"))
        .collect()
}

fn plan(state: &EndpointSliceState) -> Plan {
    EndpointSliceController::reconcile(state, Timestamp::UNIX_EPOCH)
}

/// Returns the slices that a plan creates, each with a unique name.
fn created_slices(plan: &Plan) -> Vec<EndpointSlice> {
    let bodies = plan.actions.iter().filter_map(|action| match &action.op {
        client::plan::Op::Create { body, .. } => Some(body.as_ref().clone()),
        _ => None,
    });

    let named = bodies.enumerate().map(|(nth, body)| {
        let mut slice: EndpointSlice = client::json::from_value(body).unwrap();
        slice.metadata.name = Some(format!("web-{nth}"));
        slice
    });
    named.collect()
}

fn action_lines(plan: &Plan) -> Vec<String> {
    plan.actions.iter().map(|a| a.to_string().replace(".discovery.k8s.io", "")).collect()
}

fn endpoints(slice: &EndpointSlice) -> Vec<Endpoint> {
    slice.endpoints.clone().unwrap_or_default()
}

#[test]
fn ready_pods_are_ready_endpoints_at_their_own_ports() {
    let pods = json!([pod("b", "10.0.0.2", "False"), pod("a", "10.0.0.1", "True")]);
    let slice = created_slices(&plan(&new_state(pods, vec![]))).remove(0);
    let ready: Vec<Option<bool>> =
        endpoints(&slice).iter().map(|e| e.conditions.as_ref().and_then(|c| c.ready)).collect();
    assert_eq!(ready, [Some(true), Some(false)]);
    assert_eq!(endpoints(&slice)[0].zone.as_deref(), Some("z"));
    assert_eq!(slice.ports.unwrap()[0].port, Some(8080));
}

#[test]
fn up_to_date_slices_are_not_written() {
    let pods = ready_pods(250);
    let slices = created_slices(&plan(&new_state(pods.clone(), vec![])));
    assert_eq!(slices.iter().map(|s| endpoints(s).len()).collect::<Vec<_>>(), [100, 100, 50]);
    let second_plan = plan(&new_state(pods, slices));
    assert!(second_plan.is_empty(), "{second_plan:?}");
}

#[test]
fn one_pod_more_or_less_changes_one_slice() {
    let slices = created_slices(&plan(&new_state(ready_pods(250), vec![])));
    assert_eq!(
        action_lines(&plan(&new_state(ready_pods(251), slices.clone()))),
        ["patch endpointslices ns/web-2"]
    );

    let mut fewer_pods = ready_pods(250);
    fewer_pods.as_array_mut().unwrap().remove(0);
    assert_eq!(
        action_lines(&plan(&new_state(fewer_pods.clone(), slices.clone()))),
        ["patch endpointslices ns/web-0"]
    );

    // A new endpoint goes to the slice that is already being updated for a removal.
    fewer_pods.as_array_mut().unwrap().push(pod("new", "10.9.9.9", "True"));
    assert_eq!(
        action_lines(&plan(&new_state(fewer_pods, slices.clone()))),
        ["patch endpointslices ns/web-0"]
    );

    // Endpoints never move between slices, and emptied slices are deleted.
    let first_slice_ips: Vec<String> =
        endpoints(&slices[0]).into_iter().map(|e| e.addresses[0].clone()).collect();
    let mut remaining_pods = ready_pods(250);
    remaining_pods
        .as_array_mut()
        .unwrap()
        .retain(|p| first_slice_ips.iter().any(|ip| p["status"]["podIP"] == json!(ip)));

    let shrink_plan = plan(&new_state(remaining_pods, slices));
    assert_eq!(
        action_lines(&shrink_plan),
        ["delete endpointslices ns/web-1", "delete endpointslices ns/web-2"]
    );
}

#[test]
fn service_without_pods_keeps_placeholder_slice() {
    let slices = created_slices(&plan(&new_state(ready_pods(150), vec![])));
    let plan = plan(&new_state(json!([]), slices));
    assert_eq!(
        action_lines(&plan),
        ["patch endpointslices ns/web-0", "delete endpointslices ns/web-1"]
    );
}

#[test]
fn terminating_pod_is_serving_but_not_ready() {
    let mut terminating = pod("a", "10.0.0.1", "True");
    terminating["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");

    let slice = created_slices(&plan(&new_state(json!([terminating]), vec![]))).remove(0);
    let conditions = endpoints(&slice)[0].conditions.clone().unwrap();
    let actual = (conditions.ready, conditions.serving, conditions.terminating);
    assert_eq!(actual, (Some(false), Some(true), Some(true)));
}

#[test]
fn each_family_has_slices_of_its_own() {
    let mut dual_stack_pod = pod("a", "10.0.0.1", "True");
    dual_stack_pod["status"]["podIPs"] = json!([{"ip": "10.0.0.1"}, {"ip": "fd00::1"}]);

    let mut state = new_state(json!([dual_stack_pod]), vec![]);
    let families = vec!["IPv6".to_owned(), "IPv4".to_owned()];
    Arc::make_mut(&mut state.service).spec.as_mut().unwrap().ip_families = Some(families);

    let slices = created_slices(&plan(&state));
    let actual: Vec<(String, String)> = slices
        .iter()
        .map(|s| (s.address_type.clone(), endpoints(s)[0].addresses[0].clone()))
        .collect();
    assert_eq!(actual, [("IPv4".into(), "10.0.0.1".into()), ("IPv6".into(), "fd00::1".into())]);
}

#[test]
fn user_managed_endpoints_are_mirrored() {
    use super::mirroring::{EndpointSliceMirroringController, MirroringState};
    let endpoints = json!({
        "metadata": {"name": "db", "namespace": "ns", "uid": "e", "labels": {"mine": "yes"}},
        "subsets": [{"addresses": [{"ip": "192.0.2.1"}, {"ip": "2001:db8::1"}],
            "notReadyAddresses": [{"ip": "192.0.2.2"}], "ports": [{"port": 5432}]}]
    });

    let state = |slices| MirroringState {
        endpoints: Some(client::json::from_value(endpoints.clone()).unwrap()),
        slices,
    };

    let slices = created_slices(&EndpointSliceMirroringController::reconcile(
        &state(Vec::new()),
        Timestamp::UNIX_EPOCH,
    ));

    assert_eq!(
        slices.iter().map(|s| s.endpoints.as_ref().unwrap().len()).collect::<Vec<_>>(),
        [2, 1]
    );

    assert_eq!(slices[0].metadata.labels.as_ref().unwrap()["mine"], "yes");
    let slices: Vec<Arc<EndpointSlice>> = slices.into_iter().map(Arc::new).collect();
    let second_plan =
        EndpointSliceMirroringController::reconcile(&state(slices.clone()), Timestamp::UNIX_EPOCH);
    assert!(second_plan.is_empty(), "{second_plan:?}");

    // Deleting the Endpoints deletes both slices.
    let without_endpoints = MirroringState { endpoints: None, slices };
    assert_eq!(
        EndpointSliceMirroringController::reconcile(&without_endpoints, Timestamp::UNIX_EPOCH)
            .actions
            .len(),
        2
    );
}

#[test]
fn service_with_thousands_of_ports_publishes_fewer_pods() {
    let mut state = new_state(ready_pods(50), vec![]);
    let ports: Value = (1..=5000).map(|n| json!({"name": format!("p{n}"), "port": n})).collect();
    Arc::make_mut(&mut state.service).spec.as_mut().unwrap().ports =
        client::json::from_value(ports).unwrap();

    let plan = plan(&state);

    assert_eq!(endpoints(&created_slices(&plan)[0]).len(), 20);
    assert_eq!(action_lines(&plan).last().unwrap(), "event web TooManyEndpoints");
}

#[test]
fn mirroring_does_not_copy_large_annotations_into_thousands_of_slices() {
    let subset = |n| json!({"addresses": [{"ip": "10.0.0.1"}], "ports": [{"port": n}]});
    let endpoints = json!({
        "metadata": {"name": "web", "namespace": "ns", "annotations": {"a": "x".repeat(250_000)}},
        "subsets": (1..=500).map(subset).collect::<Value>(),
    });
    let state = mirroring::MirroringState {
        endpoints: client::json::from_value(endpoints).unwrap(),
        slices: Vec::new(),
    };

    let plan =
        mirroring::EndpointSliceMirroringController::reconcile(&state, Timestamp::UNIX_EPOCH);

    assert!((1..40).contains(&created_slices(&plan).len()));
    assert_eq!(action_lines(&plan).last().unwrap(), "event web TooManyEndpoints");
}
