//! The API server starts although its store fails meanwhile, or another server starts too.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use daemon::Channel;
use http_body_util::{BodyExt as _, Full};
use hyper::Request;
use integration_tests::apiservers::ApiServers;
use k8s_openapi::api::core::v1::{Endpoints, Service};
use parking_lot::Mutex;
use prost::Message as _;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::body::Body;
use tower::ServiceExt as _;
use wire::etcdserverpb::TxnRequest;

/// The compression flag and the length that precede a gRPC message.
const GRPC_HEADER_BYTES: usize = 5;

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

fn grpc_body(txn: &TxnRequest) -> Body {
    let mut frame = vec![0];
    frame.extend(u32::try_from(txn.encoded_len()).unwrap().to_be_bytes());
    frame.extend(txn.encode_to_vec());
    Body::new(Full::new(bytes::Bytes::from(frame)))
}

/// Returns a channel on which another server creates the `kubernetes` Service first. The caller learns
/// only that it must allocate again, and then finds the address taken.
fn lose_race_for_kubernetes_service(store: Channel, has_lost: Arc<AtomicBool>) -> Channel {
    Channel::new(tower::service_fn(move |request: Request<Body>| {
        let store = store.clone();
        let has_lost = has_lost.clone();

        async move {
            // Without batches, each transaction is a call of its own.
            if request.uri().path().ends_with("Batches/Txns") {
                return Ok(Status::unimplemented("no batches").into_http());
            }
            if !request.uri().path().ends_with("KV/Txn") {
                return store.oneshot(request).await;
            }

            let (head, body) = request.into_parts();
            let frame = body.collect().await.unwrap().to_bytes();
            let mut txn = TxnRequest::decode(&frame[GRPC_HEADER_BYTES..]).unwrap();

            let first_key = txn.compare.first().map(|compare| &*compare.key);
            if first_key == Some(b"/registry/services/specs/default/kubernetes") {
                let winner = Request::from_parts(head.clone(), grpc_body(&txn));
                store.clone().oneshot(winner).await?.into_body().collect().await.unwrap();
                has_lost.store(true, Ordering::Relaxed);
                txn.failure.clear();
            }
            store.oneshot(Request::from_parts(head, grpc_body(&txn))).await
        }
    }))
}

/// Starts an API server in this process, on the channel that `intercept` puts before the store.
async fn start_server(
    servers: &ApiServers,
    intercept: impl FnOnce(Channel) -> Channel,
) -> client::Client {
    let store = format!("http://{}", servers.store_address());
    let store = intercept(daemon::net::channel::connect(&store, None).unwrap());

    // With an address to advertise, the server also takes a lease and publishes its endpoint.
    let mut config =
        apiserver::Config { advertise: "192.0.2.2".parse().ok(), ..Default::default() };
    config.tokens.key = Some(servers.pki().join("sa.key"));
    let ctx = daemon::Context::new(CancellationToken::new());
    let server = apiserver::open(&config, store, &Default::default(), &ctx).await.unwrap();

    let admin = auth::User::authenticated("admin", &[auth::identity::MASTERS]);
    client::Client::new(server.channel(admin), "test")
}

#[tokio::test]
async fn api_server_startup_survives_store_outages() {
    let servers = ApiServers::start(0).await.unwrap();

    let client = start_server(&servers, lose_first_responses).await;
    client.get::<Endpoints>("default", "kubernetes").await.unwrap();
}

#[tokio::test]
async fn api_server_startup_accepts_the_kubernetes_service_of_another_server() {
    let servers = ApiServers::start(0).await.unwrap();
    let has_lost = Arc::new(AtomicBool::new(false));

    let intercept = |store| lose_race_for_kubernetes_service(store, has_lost.clone());
    let client = start_server(&servers, intercept).await;

    assert!(has_lost.load(Ordering::Relaxed));
    client.get::<Service>("default", "kubernetes").await.unwrap();
}
