//! A controller that restarts while the API server is unreachable.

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
    let dir = tempfile::tempdir().unwrap();
    let state_file = dir.path().join("routes");
    let key_file = dir.path().join("client.key");
    std::fs::write(&key_file, KEY).unwrap();

    let tls = TlsFiles { key: Some(key_file), ..TlsFiles::default() };
    let config =
        ingress::Config { state_file: Some(state_file.clone()), tls, ..Default::default() };
    let api = fake_cluster(&[start_backend()], json!({}));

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
