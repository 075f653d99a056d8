//! Runs the Ingress controller against a fake API server with one backend, for `bench.sh`.
//!
//! Usage: `serve_ingress HTTP_ADDRESS HTTPS_ADDRESS POD_PORT CERTIFICATE KEY`.
#![allow(clippy::unwrap_used, clippy::disallowed_methods)] // This is a benchmark.

use serde_json::json;
use testkit::fake_api::FakeApi;
use tokio_util::sync::CancellationToken;

/// The same allocator as the daemon's.
#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

fn main() {
    daemon::runtime().unwrap().block_on(serve());
}

async fn serve() {
    let arguments: Vec<String> = std::env::args().collect();
    let [_, http, https, port, cert, key] = arguments.as_slice() else {
        panic!("usage: serve_ingress HTTP_ADDRESS HTTPS_ADDRESS POD_PORT CERTIFICATE KEY")
    };

    let api = FakeApi::new();
    let spec = json!({"ports": [{"name": "http", "port": 80}]});
    api.put("", "services", json!({"metadata": {"namespace": "ns", "name": "web"}, "spec": spec}));

    api.put("discovery.k8s.io", "endpointslices", json!({
        "metadata": {"namespace": "ns", "name": "web-1", "labels": {"kubernetes.io/service-name": "web"}},
        "addressType": "IPv4", "ports": [{"name": "http", "port": port.parse::<u16>().unwrap()}],
        "endpoints": [{"addresses": ["127.0.0.1"]}],
    }));

    let file = |path: &str| k8s_openapi::ByteString(std::fs::read(path).unwrap());
    api.put(
        "",
        "secrets",
        json!({
            "metadata": {"namespace": "ns", "name": "cert"}, "type": "kubernetes.io/tls",
            "data": {"tls.crt": file(cert), "tls.key": file(key)},
        }),
    );

    let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
    let paths = json!([{"pathType": "Prefix", "path": "/", "backend": backend}]);
    api.put("networking.k8s.io", "ingresses", json!({
        "metadata": {"namespace": "ns", "name": "web", "annotations": {"ironclad.io/ssl-redirect": "false"}},
        "spec": {"tls": [{"hosts": ["localhost"], "secretName": "cert"}],
            "rules": [{"host": "localhost", "http": {"paths": paths}}]},
    }));

    let config = ingress::Config {
        http: http.parse().unwrap(),
        https: https.parse().unwrap(),
        addresses: vec!["192.0.2.1".parse().unwrap()],
        ..ingress::Config::default()
    };

    let ctx = daemon::Context::new(CancellationToken::new());
    ingress::start(&config, api.channel(), ctx).await.unwrap();
}
