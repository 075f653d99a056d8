//! Ironclad's `Members` service: changes several members atomically through joint consensus, under
//! the same rules as the Cluster service.

use tonic::{Request, Response, Status};
use wire::etcdserverpb::Member;
use wire::store::change_step::Step;
use wire::store::members_client::MembersClient;
use wire::store::members_server::Members;
use wire::store::{ChangeRequest, ChangeResponse};

use super::Services;
use super::cluster::validate_peer_urls;
use super::errors::member_status;
use crate::membership::bootstrap::member_id;
use crate::membership::{MemberError, MemberOp, MembershipChange};

#[tonic::async_trait]
impl Members for Services {
    async fn change(
        &self,
        request: Request<ChangeRequest>,
    ) -> Result<Response<ChangeResponse>, Status> {
        let request = self.require_admin(request).await?;
        if let Some(leader) = self.leader_channel().await? {
            return MembersClient::new(leader).change(request).await;
        }

        let now_s = u64::try_from(self.server.clock.now().as_second()).unwrap_or(0);
        let mut steps = Vec::new();
        let mut added = Vec::new();

        for step in request.steps {
            steps.push(match step.step.ok_or_else(|| member_status(MemberError::Empty))? {
                Step::Add(new) => {
                    let peer_ur_ls = validate_peer_urls(new.peer_urls)?;
                    let id = member_id(&peer_ur_ls, "", Some(now_s));
                    added.push(id);
                    let is_learner = new.is_learner;
                    MemberOp::Add(Member { id, peer_ur_ls, is_learner, ..Member::default() })
                }
                Step::Promote(id) => MemberOp::Promote(id),
                Step::Remove(id) => MemberOp::Remove(id),
            });
        }

        self.server.propose_conf_change(MembershipChange::from_ops(steps)).await?;
        Ok(Response::new(ChangeResponse { added }))
    }
}
