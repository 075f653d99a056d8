//! The gRPC API: the etcd v3 services, plus Ironclad's `Batches` and `Members`. Each translates
//! requests into proposals and reads on the `Server`.
//!
//! Upstream: etcd's `v3rpc`.

mod auth;
mod cluster;
pub mod errors;
mod grpc_metrics;
pub mod http_endpoints;
mod kv;
mod lease;
mod maintenance;
mod members;
mod watch;

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use daemon::Channel;
use daemon::net::channel::BoxError;
use futures::TryFutureExt as _;
use futures::future::{BoxFuture, Either};
use tonic::codegen::{Service, http};
use tonic::service::interceptor::InterceptedService;
use tonic::{Request, Status};
use wire::etcdserverpb::auth_server::AuthServer;
use wire::etcdserverpb::cluster_server::ClusterServer;
use wire::etcdserverpb::kv_server::KvServer;
use wire::etcdserverpb::lease_server::LeaseServer;
use wire::etcdserverpb::maintenance_server::MaintenanceServer;
use wire::etcdserverpb::watch_server::WatchServer;
use wire::store::batches_server::BatchesServer;
use wire::store::members_server::MembersServer;

use grpc_metrics::GrpcMetrics;

use crate::mvcc::validate::REQUEST_BYTES_MAX;
use crate::raft::transport::Transport;
use crate::server::Server;

/// The etcd version that the store reports. Clients use it to detect features.
pub const VERSION: &str = "3.6.0";

/// gRPC message size limit. It exceeds etcd's request limit so that oversized requests get etcd's
/// error message.
const MESSAGE_BYTES_MAX: usize = REQUEST_BYTES_MAX + 512 * 1024;

/// Path prefix of the KV service, which receives most calls and bypasses the router.
const KV_PATH_PREFIX: &str = "/etcdserverpb.KV/";

/// How long a request waits for a leader to be elected.
const LEADER_TIMEOUT: Duration = Duration::from_secs(5);

/// Polling interval while waiting for a leader.
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// State shared by all gRPC services.
#[derive(Clone)]
pub struct Services {
    pub(crate) server: Arc<Server>,
    pub(crate) ctx: daemon::Context,
    /// Interval between progress notifications to idle watchers, in seconds.
    pub(crate) progress_s: u64,
    /// Used to forward leader-only requests. `None` on the peer listener, whose requests were
    /// already forwarded.
    pub(crate) forward_to: Option<Transport>,
}

impl Services {
    /// Rejects the request on a learner, which serves only serializable reads and some maintenance
    /// calls.
    pub(crate) fn ensure_voter(&self) -> Result<(), Status> {
        let members = self.server.members.borrow();
        match members.get(self.server.identity.member) {
            Some(member) if member.is_learner => Err(errors::not_supported_for_learner()),
            _ => Ok(()),
        }
    }

    /// Returns a channel to the leader, or `None` if this member is the leader. Waits up to
    /// `LEADER_TIMEOUT` for an election.
    pub(crate) async fn leader_channel(&self) -> Result<Option<Channel>, Status> {
        let local_id = self.server.identity.member;
        let wait_for_leader = async {
            loop {
                let leader = self.server.leader.load(Ordering::Relaxed);
                if self.server.is_primary_lessor() {
                    return Ok(None);
                }

                if leader != 0 && leader != local_id {
                    let peers = self.forward_to.as_ref().ok_or_else(errors::not_leader)?;
                    if let Some(channel) = peers.channel(leader) {
                        return Ok(Some(channel));
                    }
                }

                tokio::time::sleep(LEADER_POLL_INTERVAL).await;
            }
        };

        tokio::time::timeout(LEADER_TIMEOUT, wait_for_leader)
            .await
            .map_err(|_| errors::no_leader())?
    }
}

/// The gRPC router of the client listener.
#[derive(Clone)]
pub struct Routes {
    kv: KvServer<Services>,
    other_services: tonic::service::Routes,
    metrics: Arc<GrpcMetrics>,
}

impl<B> Service<http::Request<B>> for Routes
where
    B: tonic::codegen::Body<Data = Bytes> + Send + 'static,
    B::Error: Into<BoxError> + Send,
{
    type Response = http::Response<tonic::body::Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<B>) -> Self::Future {
        let method = self.metrics.record_start(request.uri().path());
        let is_kv = request.uri().path().starts_with(KV_PATH_PREFIX);
        let request = self.metrics.count_received(request);

        let reply = if is_kv {
            Either::Left(self.kv.call(request))
        } else {
            Either::Right(self.other_services.call(request))
        };

        let metrics = self.metrics.clone();
        Box::pin(reply.map_ok(move |response| match method {
            Some(method) => metrics.record_end(method, response),
            None => response,
        }))
    }
}

/// Builds the client-facing services, including health checking and reflection.
pub(crate) async fn routes(services: &Services) -> Routes {
    let (health, health_service) = tonic_health::server::health_reporter();
    health.set_serving::<KvServer<Services>>().await;
    health.set_service_status("", tonic_health::ServingStatus::Serving).await;

    let kv = KvServer::new(services.clone())
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(usize::MAX);
    let batch = BatchesServer::new(services.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX);
    let watch = WatchServer::new(services.clone()).max_encoding_message_size(usize::MAX);
    let maintenance = MaintenanceServer::new(services.clone());
    let checker = services.clone();
    let voter_check = move |request: Request<()>| checker.ensure_voter().map(|()| request);

    let other_services =
        tonic::service::Routes::new(InterceptedService::new(watch, voter_check.clone()))
            .add_service(LeaseServer::with_interceptor(services.clone(), voter_check.clone()))
            .add_service(ClusterServer::with_interceptor(services.clone(), voter_check.clone()))
            .add_service(MembersServer::with_interceptor(services.clone(), voter_check.clone()))
            .add_service(batch)
            .add_service(maintenance)
            .add_service(AuthServer::with_interceptor(services.clone(), voter_check))
            .add_service(health_service)
            .add_service(daemon::reflection_service(
                wire::DESCRIPTORS,
                &[
                    "etcdserverpb.Auth",
                    "etcdserverpb.Cluster",
                    "etcdserverpb.KV",
                    "etcdserverpb.Lease",
                    "etcdserverpb.Maintenance",
                    "etcdserverpb.Watch",
                    "ironclad.store.v1.Batches",
                    "ironclad.store.v1.Members",
                ],
            ))
            .prepare();

    Routes { kv, other_services, metrics: GrpcMetrics::new(&services.ctx.metrics) }
}

/// Builds the services that peers and joining members call.
pub(crate) fn peer_routes(services: &Services, peers: &Transport) -> tonic::service::Routes {
    let services = Services { forward_to: None, ..services.clone() };
    tonic::service::Routes::new(peers.listener())
        .add_service(LeaseServer::new(services.clone()))
        .add_service(ClusterServer::new(services.clone()))
        .add_service(MembersServer::new(services))
        .prepare()
}
