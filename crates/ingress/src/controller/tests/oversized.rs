//! What a restarted controller serves if a namespace has more objects than can be saved.

use super::*;

const LIMIT_BYTES: usize = 64 << 10;

/// Has a site that no other namespace touches.
fn cluster() -> Api {
    let mut api = Api::new();
    api.put_spec("Ingress", "bystander", ingress("bystander.test", "/"));
    api
}

fn add_large_service(api: &mut Api, namespace: &str) {
    let metadata = json!({"annotations": {"padding": "x".repeat(LIMIT_BYTES)}});
    api.put("Service", namespace, "large", json!({"metadata": metadata}));
}

fn compile(view: &ClusterView) -> RoutingTable {
    compiler("n1").compile(view, &AcmeStatus::default(), jiff::Timestamp::UNIX_EPOCH).table
}

/// Restarts twice without the API server, because the first restart saves what it has restored.
fn restored_view(api: &Api) -> ClusterView {
    let mut view = api.view();
    for _ in 0..2 {
        compile(&view);
        let json = Snapshot::take(&view).unwrap().encode(LIMIT_BYTES, compile).unwrap().json;
        assert!(json.len() <= LIMIT_BYTES);
        view = serde_json::from_slice::<Snapshot>(&json).unwrap().restore().unwrap();
    }
    view
}

fn restored_table(api: &Api) -> RoutingTable {
    compile(&restored_view(api))
}

#[test]
fn oversized_namespace_does_not_displace_the_saved_sites_of_others() {
    for host in ["tenant.test", "*.victim.test", ""] {
        let mut api = cluster();
        api.put_spec("Ingress", "victim", ingress(HOST, "/"));
        api.restart();
        api.put_spec("Ingress", "tenant", ingress(host, "/"));
        assert!(!restored_table(&api).is_partial);

        add_large_service(&mut api, "tenant");
        let table = restored_table(&api);
        assert!(table.is_partial);
        assert_eq!(serving(&table), "victim", "{host}");
    }
}

#[test]
fn copies_for_workers_count_towards_the_namespace_of_their_source() {
    let mut api = cluster();
    api.put_spec("Ingress", "victim", ingress(HOST, "/"));
    let certificate = ByteString(vec![0; LIMIT_BYTES]);
    let annotations = json!({well_known::annotations::COPY_OF: "Secret tenant/tls"});
    let copy = json!({
        "metadata": {"annotations": annotations},
        "type": SECRET_COPY_TYPE,
        "data": {"tls.crt": certificate},
    });
    let mut cached: Secret = serde_json::from_value(copy).unwrap();
    cached.metadata.namespace = Some("kube-system".to_owned());
    crate::inputs::secrets::trim_secret(&mut cached);
    api.put("Secret", "kube-system", "ironclad-ingress-0123", json!(cached));

    assert_eq!(serving(&restored_table(&api)), "victim");
}

#[test]
fn requests_for_an_unsaved_namespace_go_to_no_other() {
    for other in [
        ingress(HOST, "/"),
        ingress(HOST, "/app"),
        ingress("*.victim.test", "/"),
        ingress("", "/"),
        json!({"defaultBackend": backend()}),
    ] {
        for is_confined in [false, true] {
            let mut api = cluster();
            api.put_spec("Ingress", "victim", ingress(HOST, "/app"));
            api.restart();
            if is_confined {
                api.confine("tenant");
            }
            api.put_spec("Ingress", "tenant", other.clone());
            assert_eq!(serving(&api.restart()), "victim");

            add_large_service(&mut api, "victim");
            let table = restored_table(&api);
            assert_eq!(find_serving(&table), None, "{other} {is_confined}");
            assert!(!table.knows_server_name(HOST) && table.knows_server_name("bystander.test"));
        }
    }
}

#[test]
fn external_ip_of_an_unsaved_service_cannot_answer_an_auth_url() {
    let mut api = cluster();
    api.put_spec("Service", "tenant", json!({"externalIPs": ["203.0.113.1"]}));
    add_large_service(&mut api, "tenant");

    assert!(restored_table(&api).is_cluster_address([203, 0, 113, 1].into()));
}

#[test]
fn deployer_keeps_no_path_of_an_unsaved_namespace_once_the_api_server_is_back() {
    let mut api = cluster();
    api.confine("tenant");
    api.put_spec("Ingress", "victim", ingress(HOST, "/"));
    api.restart();
    api.put_spec("Ingress", "tenant", ingress(HOST, "/app"));
    add_large_service(&mut api, "victim");

    let mut restarted = compiler("n1");
    restarted.compile(&restored_view(&api), &AcmeStatus::default(), jiff::Timestamp::UNIX_EPOCH);

    assert_eq!(serving(&api.compile(&mut restarted)), "victim");
}

#[test]
fn cluster_id_is_saved_without_the_default_namespace() {
    let mut api = cluster();
    api.put("Service", "default", "kubernetes", json!({}));
    add_large_service(&mut api, "default");

    assert_eq!(restored_table(&api).cluster_id, "default-kubernetes");
}

#[test]
fn unsaved_listener_set_affects_only_the_host_that_it_shadows() {
    for hostname in ["tenant.test", HOST] {
        let mut api = cluster();
        api.put_gateway("victim", "HTTP", 80, 20_001);
        api.put_spec("HTTPRoute", "victim", route(parent("Gateway", "victim"), HOST, None));
        assert_eq!(serving(&api.restart()), "victim");

        let listener = json!({"name": "l", "protocol": "HTTP", "port": 80, "hostname": hostname});
        let spec = json!({"parentRef": parent("Gateway", "victim"), "listeners": [listener]});
        api.put_spec("ListenerSet", "tenant", spec);
        let complete = find_serving(&api.restart());
        add_large_service(&mut api, "tenant");

        assert_eq!(find_serving(&restored_table(&api)), complete, "{hostname}");
    }
}

#[test]
fn long_host_names_do_not_displace_the_saved_sites_of_others() {
    let mut api = cluster();
    api.put_spec("Ingress", "victim", ingress(HOST, "/"));
    let domain = vec!["x".repeat(60); 3].join(".");
    let rules = Vec::from_iter((0..200).map(|index| json!({"host": format!("h{index}.{domain}")})));
    api.put_spec("Ingress", "tenant", json!({"defaultBackend": backend(), "rules": rules}));
    add_large_service(&mut api, "padded");

    assert_eq!(serving(&restored_table(&api)), "victim");
}

#[test]
fn challenge_for_the_host_of_an_unsaved_namespace_is_not_answered() {
    let mut table = RoutingTable { acme_hosts: [HOST.to_owned()].into(), ..Default::default() };

    table.restrict_to(&BTreeSet::new());

    assert!(table.acme_hosts.is_empty());
}

#[test]
fn deployer_stays_off_the_wildcard_of_an_unsaved_namespace() {
    let mut api = cluster();
    let metadata = json!({"annotations": {"ironclad.io/share-hosts": "true"}});
    api.put("Ingress", "tenant", "web", json!({"metadata": metadata, "spec": ingress(HOST, "/")}));
    let tls = json!([{"hosts": ["*.victim.test"], "secretName": "tls"}]);
    api.put_spec("Ingress", "victim", json!({"tls": tls}));
    api.restart();
    api.confine("tenant");
    assert_eq!(find_serving(&api.restart()), None);

    add_large_service(&mut api, "victim");
    assert_eq!(find_serving(&restored_table(&api)), None);
}

#[test]
fn gateway_keeps_its_socket_unless_it_has_a_route_of_an_unsaved_namespace() {
    for (namespace, is_kept) in [("victim", true), ("tenant", false)] {
        let mut api = cluster();
        api.put_gateway("victim", "HTTP", 8080, 30_001);
        api.put_spec("HTTPRoute", namespace, route(parent("Gateway", "victim"), HOST, None));
        let has_socket = |table: &RoutingTable| table.ports.contains_key(&SocketId::Tcp(20_001));
        assert!(has_socket(&api.restart()));

        add_large_service(&mut api, "tenant");
        assert_eq!(has_socket(&restored_table(&api)), is_kept, "{namespace}");
    }
}
