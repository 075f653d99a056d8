//! Serves a synthetic zone without an API server, for `bench.sh`.
//!
//! Usage: `serve_zone ADDRESS SERVICES`.
#![allow(clippy::unwrap_used)] // This is a benchmark.

use std::net::Ipv4Addr;
use std::sync::Arc;

use dns::Metrics;
use dns::zone::Zone;
use parking_lot::RwLock;
use serde_json::json;
use tokio_util::sync::CancellationToken;

#[tokio::main]
async fn main() {
    let mut arguments = std::env::args().skip(1);
    let listen = arguments.next().unwrap().parse().unwrap();
    let services: u32 = arguments.next().unwrap().parse().unwrap();
    let mut zone = Zone::new("cluster.local");
    zone.set_namespace("ns", true);

    for i in 0..services {
        let address = Ipv4Addr::from(u32::from(Ipv4Addr::new(10, 96, 0, 0)) + i);
        let spec = json!({"clusterIP": address, "ports": [{"name": "http", "port": 80}]});
        let service = serde_json::from_value(json!({"metadata": {}, "spec": spec})).unwrap();
        zone.set_service("ns", &format!("s{i}"), Some(&service), &[]);
    }

    let ctx = daemon::Context::new(CancellationToken::new());
    let metrics = Metrics::new(&ctx.metrics);
    dns::server::start(
        listen,
        Arc::new(RwLock::new(zone)),
        dns::server::ResolversByDomain::new(),
        metrics,
        &ctx,
    )
    .await
    .unwrap();

    std::future::pending::<()>().await;
}
