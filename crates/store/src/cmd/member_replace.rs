//! `ironclad-store member replace`: replaces a member without weakening the quorum.
//!
//! The new member joins as a learner and catches up. One joint-consensus change then promotes it
//! and removes the old one. Each step is derived from the current member list, so the command can
//! be rerun after an interruption.

use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use daemon::Channel;
use daemon::config::{load, parse_args};
use tonic::Status;
use wire::etcdserverpb::cluster_client::ClusterClient;
use wire::etcdserverpb::{Member, MemberListRequest};
use wire::store::change_step::Step;
use wire::store::members_client::MembersClient;
use wire::store::{ChangeRequest, ChangeStep, NewMember};

use crate::config::{Config, TlsMode};
use crate::membership::MemberError;
use crate::membership::bootstrap::check_url;

/// Interval between polls of the member list.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Number of consecutive transient failures after which the command gives up.
const TRANSIENT_FAILURES_MAX: u32 = 30;
const HELP: &str = "usage: ironclad-store member replace OLD_ID --peer-urls URL[,URL] [--endpoints URL[,URL]] \
     [SETTINGS]\n\nReplace a member. Adds a learner at the peer URLs, waits until it has caught \
     up, then promotes it and removes OLD_ID in\none joint change. Start the new member when \
     prompted. The command can be rerun after an interruption.\n\n--endpoints defaults to \
     client.listen; name another member if that is the one being replaced. SETTINGS are \
     --config FILE\nand --set KEY=VALUE, as for the daemon. client.files holds the \
     certificates, which must be root's if auth is enabled.";

/// Runs the `member` subcommand.
///
/// # Errors
/// Fails if the arguments are invalid or the replacement fails.
pub fn run(args: &[String]) -> anyhow::Result<()> {
    let [verb, old_id, rest @ ..] = args else { bail!("{HELP}") };
    ensure!(verb == "replace", "{HELP}");

    let old_id =
        u64::from_str_radix(old_id, 16).with_context(|| format!("member id {old_id:?}"))?;
    let mut urls = Vec::new();
    let mut endpoints = Vec::new();
    let mut settings = Vec::new();
    let mut rest = rest.iter();

    while let Some(arg) = rest.next() {
        let list = match arg.as_str() {
            "--peer-urls" => &mut urls,
            "--endpoints" => &mut endpoints,
            _ => {
                settings.push(arg.clone());
                continue;
            }
        };

        let value = rest.next().with_context(|| format!("{arg} needs a value"))?;
        list.extend(value.split(',').map(str::to_owned));
    }

    ensure!(!urls.is_empty(), "{HELP}");
    let mut urls: Vec<String> = urls.iter().map(|url| check_url(url)).collect::<Result<_, _>>()?;
    urls.sort();

    let config = load::<Config>("store", &parse_args(settings)?)?.daemon;
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    runtime.block_on(async {
        replace(&ClusterEndpoints::new(&config, endpoints)?, old_id, &urls).await
    })
}

async fn replace(cluster: &ClusterEndpoints, old_id: u64, urls: &[String]) -> anyhow::Result<()> {
    let mut wait_reported = false;
    let mut failures = 0;
    loop {
        match cluster.advance(old_id, urls).await {
            Ok(ReplaceProgress::Done) => break,
            Ok(ReplaceProgress::Added(id)) => {
                println!(
                    "added member {id:x}; start it now at {} with initial_cluster_state existing",
                    urls.join(",")
                );
                failures = 0;
            }
            Ok(ReplaceProgress::Waiting(reason)) => {
                if !wait_reported {
                    println!("waiting: {reason}");
                }
                (wait_reported, failures) = (true, 0);
            }
            // Replacing the leader causes an election, and its last response may be lost.
            Err(status) if is_transient(&status) && failures < TRANSIENT_FAILURES_MAX => {
                failures += 1
            }
            Err(status) => bail!("{}", status.message()),
        }

        tokio::time::sleep(POLL_INTERVAL).await;
    }

    println!("member {old_id:x} was removed; its host can be shut down");
    Ok(())
}

fn is_transient(status: &Status) -> bool {
    matches!(status.code(), tonic::Code::Unavailable | tonic::Code::DeadlineExceeded)
}

/// The progress of a replacement.
enum ReplaceProgress {
    Added(u64),
    Waiting(String),
    Done,
}

/// The next step of a replacement.
#[derive(Debug, PartialEq)]
enum ReplaceStep {
    Reject(MemberError),
    Add,
    Swap(u64),
    Wait,
    Done,
}

/// Derives the next step from the current member list.
fn next_step(members: &[Member], old_id: u64, urls: &[String]) -> ReplaceStep {
    let new = members.iter().find(|member| member.peer_ur_ls == urls);
    let old_is_member = members.iter().any(|member| member.id == old_id);
    match new {
        Some(new) if new.id == old_id => ReplaceStep::Reject(MemberError::AddressExists),
        Some(new) if new.is_learner && old_is_member => ReplaceStep::Swap(new.id),
        // The change is committed, and the leader will remove the old member.
        Some(_) if old_is_member => ReplaceStep::Wait,
        Some(new) if !new.is_learner => ReplaceStep::Done,
        None if old_is_member => ReplaceStep::Add,
        _ => ReplaceStep::Reject(MemberError::NotFound),
    }
}

struct ClusterEndpoints {
    channels: Vec<Channel>,
}

impl ClusterEndpoints {
    fn new(config: &Config, mut endpoints: Vec<String>) -> anyhow::Result<Self> {
        let is_tls = config.client.tls == TlsMode::Files;
        if endpoints.is_empty() {
            endpoints.push(config.client.local_url());
        }

        let tls = if is_tls { config.client.files.client()? } else { None };
        let channels: Result<_, _> =
            endpoints.iter().map(|url| daemon::net::channel::connect(url, tls.as_ref())).collect();
        Ok(Self { channels: channels? })
    }

    /// Performs the next step, if it is possible now.
    async fn advance(&self, old_id: u64, urls: &[String]) -> Result<ReplaceProgress, Status> {
        let members = self.members().await?;
        let steps = match next_step(&members, old_id, urls) {
            ReplaceStep::Done => return Ok(ReplaceProgress::Done),
            ReplaceStep::Wait => {
                return Ok(ReplaceProgress::Waiting("the old member is being removed".to_owned()));
            }
            ReplaceStep::Reject(error) => return Err(crate::api::errors::member_status(error)),
            ReplaceStep::Add => {
                vec![Step::Add(NewMember { peer_urls: urls.to_vec(), is_learner: true })]
            }
            ReplaceStep::Swap(new) => vec![Step::Promote(new), Step::Remove(old_id)],
        };

        let steps = steps.into_iter().map(|step| ChangeStep { step: Some(step) }).collect();
        let request = ChangeRequest { steps };
        let change_call = self.call_any(async |channel| {
            let mut client = MembersClient::new(channel);
            client.change(request.clone()).await
        });

        match change_call.await {
            Ok(response) => Ok(match response.added.first() {
                Some(id) => ReplaceProgress::Added(*id),
                None => ReplaceProgress::Waiting("the old member is being removed".to_owned()),
            }),
            Err(status) if status.message() == MemberError::LearnerNotReady.to_string() => {
                Ok(ReplaceProgress::Waiting("the new member has not caught up".to_owned()))
            }
            Err(status) => Err(status),
        }
    }

    async fn members(&self) -> Result<Vec<Member>, Status> {
        let list_call = self.call_any(async |channel| {
            ClusterClient::new(channel).member_list(MemberListRequest { linearizable: true }).await
        });
        Ok(list_call.await?.members)
    }

    /// Tries the call on each endpoint until one is reachable.
    async fn call_any<T>(
        &self,
        call: impl AsyncFn(Channel) -> Result<tonic::Response<T>, Status>,
    ) -> Result<T, Status> {
        let mut last_error = Status::unavailable("no endpoints");
        for channel in &self.channels {
            let result = tokio::time::timeout(REQUEST_TIMEOUT, call(channel.clone())).await;
            match result.map_err(|_| Status::deadline_exceeded("request timed out")) {
                Ok(Ok(response)) => return Ok(response.into_inner()),
                Ok(Err(status)) | Err(status) if is_transient(&status) => last_error = status,
                Ok(Err(status)) | Err(status) => return Err(status),
            }
        }

        Err(last_error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn next_step_follows_from_member_list() {
        let member = |id: u64, is_learner| Member {
            id,
            is_learner,
            peer_ur_ls: vec![format!("http://m{id}:1")],
            ..Member::default()
        };

        let urls = ["http://m4:1".to_owned()];
        for (members, expected) in [
            (vec![member(1, false), member(2, false)], ReplaceStep::Add),
            (vec![member(1, false), member(4, true)], ReplaceStep::Swap(4)),
            (vec![member(1, false), member(4, false)], ReplaceStep::Wait),
            (vec![member(2, false), member(4, false)], ReplaceStep::Done),
            (vec![member(2, false)], ReplaceStep::Reject(MemberError::NotFound)),
            (vec![member(2, false), member(4, true)], ReplaceStep::Reject(MemberError::NotFound)),
        ] {
            assert_eq!(next_step(&members, 1, &urls), expected, "{members:?}");
        }

        assert_eq!(
            next_step(&[member(4, false)], 4, &urls),
            ReplaceStep::Reject(MemberError::AddressExists)
        );
    }
}
