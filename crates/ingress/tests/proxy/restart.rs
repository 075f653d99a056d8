//! A controller that restarts while the API server is unreachable.

use std::net::TcpStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::ensure;
use daemon::net::tls::TlsFiles;
use serde_json::json;
use testkit::wait::{DEFAULT_TIMEOUT, eventually_blocking};
use tower::ServiceExt as _;

use crate::{KEY, connect_tls, exchange, fake_cluster, get, start_backend, with_channel};

#[test]
fn saved_routes_and_certificates_are_served_until_the_api_server_is_back() {
    restart_beside_tenant(0, "404");
}

#[test]
fn saved_routes_are_served_beside_a_namespace_that_does_not_fit() {
    restart_beside_tenant(33, "503");
}

/// Another namespace has `tenant_mib` of Services. A request without a rule gets `unknown_status`.
fn restart_beside_tenant(tenant_mib: usize, unknown_status: &'static str) {
    let dir = tempfile::tempdir().unwrap();
    let state_file = dir.path().join("routes");
    let key_file = dir.path().join("client.key");
    std::fs::write(&key_file, KEY).unwrap();

    let tls = TlsFiles { key: Some(key_file), ..TlsFiles::default() };
    let config =
        ingress::Config { state_file: Some(state_file.clone()), tls, ..Default::default() };
    let api = fake_cluster(&[start_backend()], json!({}));
    for index in 0..tenant_mib {
        let annotations = json!({"padding": "x".repeat(1 << 20)});
        let name = format!("large-{index}");
        let metadata = json!({"namespace": "tenant", "name": name, "annotations": annotations});
        api.put("", "services", json!({"metadata": metadata}));
    }

    let saved = state_file.clone();
    with_channel(api.channel(), config.clone(), move |_, _| {
        eventually_blocking(DEFAULT_TIMEOUT, "the routes are saved", || Ok(saved.metadata()?))
            .unwrap();
    });
    api.remove("networking.k8s.io", "ingresses", "ns", "web");

    let is_up = Arc::new(AtomicBool::new(false));
    let servers =
        [daemon::net::channel::in_memory(tonic::service::Routes::default(), ()), api.channel()];
    let switch = is_up.clone();
    let channel = tower::service_fn(move |request| {
        servers[usize::from(switch.load(Ordering::SeqCst))].clone().oneshot(request)
    });

    with_channel(daemon::Channel::new(channel), config, move |http, https| {
        assert!(get(http, "/", "").starts_with("HTTP/1.1 200"));
        let request = "GET / HTTP/1.1\nhost: shop.example\nconnection: close\n\n";
        assert!(
            exchange(connect_tls(https, "shop.example", None), request, "")
                .starts_with("HTTP/1.1 200")
        );

        let request = "GET / HTTP/1.1\nhost: other.example\nconnection: close\n\n";
        let response = exchange(TcpStream::connect(http).unwrap(), request, "");
        assert_eq!(response.split(' ').nth(1), Some(unknown_status));

        is_up.store(true, Ordering::SeqCst);
        let is_deleted = || {
            ensure!(!state_file.exists());
            Ok(())
        };
        eventually_blocking(
            DEFAULT_TIMEOUT,
            "the keys of the deleted Ingress are gone",
            is_deleted,
        )
        .unwrap();
    });
}
