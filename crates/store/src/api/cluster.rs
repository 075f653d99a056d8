//! The etcd Cluster service: list, add, remove, update and promote members.

use tonic::{Request, Response, Status};
use wire::etcdserverpb::cluster_client::ClusterClient;
use wire::etcdserverpb::cluster_server::Cluster;
use wire::etcdserverpb::{
    Member, MemberAddRequest, MemberAddResponse, MemberListRequest, MemberListResponse,
    MemberPromoteRequest, MemberPromoteResponse, MemberRemoveRequest, MemberRemoveResponse,
    MemberUpdateRequest, MemberUpdateResponse,
};

use super::Services;
use crate::membership::bootstrap::{check_url, member_id};
use crate::membership::{MemberOp, MembershipChange};

impl Services {
    async fn change_membership(&self, op: MemberOp) -> Result<Vec<Member>, Status> {
        self.server.propose_conf_change(MembershipChange::from_ops([op])).await?;
        Ok(self.server.applied.read().members.members.clone())
    }
}

/// Validates, normalizes and sorts peer URLs.
pub(super) fn validate_peer_urls(urls: Vec<String>) -> Result<Vec<String>, Status> {
    let checked: Result<Vec<String>, _> = urls.iter().map(|url| check_url(url)).collect();
    let mut urls = checked.unwrap_or_default();
    if urls.is_empty() {
        return Err(Status::invalid_argument("etcdserver: given member URLs are invalid"));
    }

    urls.sort();
    Ok(urls)
}

#[tonic::async_trait]
impl Cluster for Services {
    async fn member_add(
        &self,
        request: Request<MemberAddRequest>,
    ) -> Result<Response<MemberAddResponse>, Status> {
        let request = self.require_admin(request).await?;
        let urls = validate_peer_urls(request.peer_ur_ls.clone())?;
        if let Some(leader) = self.leader_channel().await? {
            return ClusterClient::new(leader).member_add(request).await;
        }

        let now_s = u64::try_from(self.server.clock.now().as_second()).unwrap_or(0);
        let member = Member {
            id: member_id(&urls, "", Some(now_s)),
            peer_ur_ls: urls,
            is_learner: request.is_learner,
            ..Member::default()
        };

        let members = self.change_membership(MemberOp::Add(member.clone())).await?;
        let header = Some(self.server.header(0));
        Ok(Response::new(MemberAddResponse { header, member: Some(member), members }))
    }

    async fn member_remove(
        &self,
        request: Request<MemberRemoveRequest>,
    ) -> Result<Response<MemberRemoveResponse>, Status> {
        let request = self.require_admin(request).await?;
        if let Some(leader) = self.leader_channel().await? {
            return ClusterClient::new(leader).member_remove(request).await;
        }

        // Clear the member's alarm so that it stops blocking writes. If the removal fails, the
        // member raises it again.
        if self.server.applied.read().mvcc.alarms().any(|(member, _)| member == request.id) {
            self.server.set_space_alarm(request.id, false).await?;
        }

        let members = self.change_membership(MemberOp::Remove(request.id)).await?;
        let header = Some(self.server.header(0));
        Ok(Response::new(MemberRemoveResponse { header, members }))
    }

    async fn member_update(
        &self,
        request: Request<MemberUpdateRequest>,
    ) -> Result<Response<MemberUpdateResponse>, Status> {
        let request = self.require_admin(request).await?;
        let urls = validate_peer_urls(request.peer_ur_ls.clone())?;
        if let Some(leader) = self.leader_channel().await? {
            return ClusterClient::new(leader).member_update(request).await;
        }

        let updated = Member { id: request.id, peer_ur_ls: urls, ..Member::default() };
        let members = self.change_membership(MemberOp::Update(updated)).await?;
        let header = Some(self.server.header(0));
        Ok(Response::new(MemberUpdateResponse { header, members }))
    }

    async fn member_list(
        &self,
        request: Request<MemberListRequest>,
    ) -> Result<Response<MemberListResponse>, Status> {
        let request = self.require_user(request).await?;
        if request.linearizable {
            self.server.linearizable_read().await?;
        }

        // Membership has no revision.
        let header = Some(self.server.header(0));
        let members = self.server.applied.read().members.members.clone();
        Ok(Response::new(MemberListResponse { header, members }))
    }

    async fn member_promote(
        &self,
        request: Request<MemberPromoteRequest>,
    ) -> Result<Response<MemberPromoteResponse>, Status> {
        let request = self.require_admin(request).await?;
        if let Some(leader) = self.leader_channel().await? {
            return ClusterClient::new(leader).member_promote(request).await;
        }

        let members = self.change_membership(MemberOp::Promote(request.id)).await?;
        let header = Some(self.server.header(0));
        Ok(Response::new(MemberPromoteResponse { header, members }))
    }
}
