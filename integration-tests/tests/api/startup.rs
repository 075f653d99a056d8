//! The API server starts although its store fails meanwhile.

use std::collections::HashSet;
use std::sync::Arc;

use daemon::Channel;
use hyper::Request;
use integration_tests::apiservers::ApiServers;
use k8s_openapi::api::core::v1::Endpoints;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::body::Body;
use tower::ServiceExt as _;

/// Returns a channel that loses the response to the first call of each gRPC method, as if the store
/// had been killed after executing it.
fn lose_first_responses(store: Channel) -> Channel {
    let called_methods = Arc::new(Mutex::new(HashSet::new()));

    Channel::new(tower::service_fn(move |request: Request<Body>| {
        let is_first = called_methods.lock().insert(request.uri().path().to_owned());
        let lost = Status::unavailable("connection reset");

        let call = store.clone();
        call.map_response(move |response| if is_first { lost.into_http() } else { response })
            .oneshot(request)
    }))
}

#[tokio::test]
async fn api_server_startup_survives_store_outages() {
    let servers = ApiServers::start(0).await.unwrap();
    let store = format!("http://{}", servers.store_address());
    let store = lose_first_responses(daemon::net::channel::connect(&store, None).unwrap());

    // With an address to advertise, the server also takes a lease and publishes its endpoint.
    let mut config =
        apiserver::Config { advertise: "192.0.2.2".parse().ok(), ..Default::default() };
    config.tokens.key = Some(servers.pki().join("sa.key"));
    let ctx = daemon::Context::new(CancellationToken::new());
    let server = apiserver::open(&config, store, &Default::default(), &ctx).await.unwrap();

    let admin = auth::User::authenticated("admin", &[auth::identity::MASTERS]);
    let client = client::Client::new(server.channel(admin), "test");
    client.get::<Endpoints>("default", "kubernetes").await.unwrap();
}
