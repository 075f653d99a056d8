//! The etcd Lease service: grant, revoke, keep-alive and time-to-live.

use std::pin::Pin;

use bytes::Bytes;
use futures::{Stream, StreamExt};
use tonic::{Request, Response, Status, Streaming};
use wire::etcdserverpb::lease_client::LeaseClient;
use wire::etcdserverpb::lease_server::Lease;
use wire::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
    LeaseLeasesRequest, LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse, LeaseStatus,
    LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};

use super::Services;
use super::errors::{no_leader, unexpected_reply};
use crate::auth::AuthStore;
use crate::error::RequestError;
use crate::mvcc::{Op, Reply};
use crate::proposal::Proposer;

impl Services {
    /// Resets a lease to its full TTL, forwarding to the leader, which tracks deadlines.
    async fn renew(&self, id: i64) -> Result<LeaseKeepAliveResponse, Status> {
        let ttl = match self.leader_channel().await? {
            None => {
                // Confirm leadership first: a deposed leader must not acknowledge a renewal that
                // its successor does not know about.
                self.server.linearizable_read().await?;
                if !self.server.is_primary_lessor() {
                    return Err(no_leader());
                }

                let now = self.server.clock.monotonic();
                self.server.lessor.lock().renew(id, now).unwrap_or(0)
            }
            Some(leader) => {
                let request = futures::stream::iter([LeaseKeepAliveRequest { id }]);
                let responses = LeaseClient::new(leader).lease_keep_alive(request).await?;
                let response = responses.into_inner().message().await?;
                response.ok_or_else(no_leader)?.ttl
            }
        };

        let header = Some(self.server.current_header());
        Ok(LeaseKeepAliveResponse { header, id, ttl })
    }
}

/// Checks that the caller may read every key of a lease.
fn authorize_keys<'a>(
    auth: &AuthStore,
    proposer: &Proposer,
    keys: impl IntoIterator<Item = &'a Bytes>,
) -> Result<(), RequestError> {
    let authorize = |key| auth.authorize_read(proposer, key, &Bytes::new());
    keys.into_iter().try_for_each(authorize).map_err(RequestError::Auth)
}

type KeepAlives = Pin<Box<dyn Stream<Item = Result<LeaseKeepAliveResponse, Status>> + Send>>;

#[tonic::async_trait]
impl Lease for Services {
    async fn lease_grant(
        &self,
        request: Request<LeaseGrantRequest>,
    ) -> Result<Response<LeaseGrantResponse>, Status> {
        let proposer = self.authenticate_request(&request).await?;
        let mut request = request.into_inner();
        while request.id == 0 {
            request.id = rand::random::<i64>() & i64::MAX;
        }

        match self.server.propose_with_quota(&proposer, &Op::Grant(request)).await? {
            Reply::Grant(mut response) => {
                self.server.fill_header(&mut response.header);
                Ok(Response::new(response))
            }
            _ => Err(unexpected_reply()),
        }
    }

    async fn lease_revoke(
        &self,
        request: Request<LeaseRevokeRequest>,
    ) -> Result<Response<LeaseRevokeResponse>, Status> {
        let proposer = self.authenticate_request(&request).await?;
        match self.server.propose(&proposer, &Op::Revoke(request.into_inner())).await? {
            Reply::Revoke(mut response) => {
                self.server.fill_header(&mut response.header);
                Ok(Response::new(response))
            }
            _ => Err(unexpected_reply()),
        }
    }

    type LeaseKeepAliveStream = KeepAlives;

    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<LeaseKeepAliveRequest>>,
    ) -> Result<Response<KeepAlives>, Status> {
        let proposer = self.authenticate_request(&request).await?;
        self.server.applied.read().auth.require_user(&proposer).map_err(RequestError::Auth)?;

        let services = self.clone();
        let shutdown = services.ctx.shutdown.clone().cancelled_owned();
        let responses = request.into_inner().then(move |request| {
            let services = services.clone();
            async move { services.renew(request?.id).await }
        });
        Ok(Response::new(Box::pin(responses.take_until(shutdown))))
    }

    async fn lease_time_to_live(
        &self,
        request: Request<LeaseTimeToLiveRequest>,
    ) -> Result<Response<LeaseTimeToLiveResponse>, Status> {
        let proposer = self.authenticate_request(&request).await?;
        let request = request.into_inner();
        let server = &self.server;

        if let Some(leader) = self.leader_channel().await? {
            // The response can list every key of the lease, and the API has no paging for it.
            let mut leader = LeaseClient::new(leader).max_decoding_message_size(usize::MAX);
            let mut reply = leader.lease_time_to_live(request).await?;

            // The leader trusts its peers, so the caller is authorized here.
            authorize_keys(&server.applied.read().auth, &proposer, &reply.get_ref().keys)?;
            server.fill_header(&mut reply.get_mut().header);
            return Ok(reply);
        }

        server.linearizable_read().await?;
        let remaining_s = server.lessor.lock().remaining_s(request.id, server.clock.monotonic());
        let applied = server.applied.read();

        let mut response = LeaseTimeToLiveResponse {
            header: Some(server.header(applied.mvcc.revision())),
            id: request.id,
            ttl: -1,
            ..Default::default()
        };

        if let (Some(lease), Some(remaining_s)) =
            (applied.mvcc.leases().find(request.id), remaining_s)
        {
            response.ttl = remaining_s;
            response.granted_ttl = lease.ttl_s;

            if request.keys {
                authorize_keys(&applied.auth, &proposer, &lease.keys)?;
                response.keys = lease.keys.iter().cloned().collect();
            }
        }

        Ok(Response::new(response))
    }

    async fn lease_leases(
        &self,
        request: Request<LeaseLeasesRequest>,
    ) -> Result<Response<LeaseLeasesResponse>, Status> {
        self.require_user(request).await?;
        let applied = self.server.applied.read();
        let leases = applied.mvcc.leases().iter().map(|(id, _)| LeaseStatus { id }).collect();
        let header = Some(self.server.header(applied.mvcc.revision()));
        Ok(Response::new(LeaseLeasesResponse { header, leases }))
    }
}
