//! Describes a running or failed upgrade, for `ironclad status`.

use client::Client;
use daemon::Channel;
use host::component_status::{ComponentStatus, State};
use host::data_dir::DataDir;

use crate::job::JobDir;
use crate::plan::{Plan, Stage};
use crate::records::PlanRecord;

const COMPONENT: &str = "upgrade";

/// Describes this host's own step, if that is running. This needs no API server.
#[must_use]
pub fn of_host(data_dir: &DataDir) -> Option<ComponentStatus> {
    let dir = JobDir::of(data_dir);
    let job = dir.read().ok().flatten().filter(|_| dir.is_unfinished())?;
    let detail = format!("this host: {}", job.progress.message);
    Some(ComponentStatus::new(COMPONENT, State::Warning, detail))
}

/// Describes the cluster's upgrade, if it is running or has failed.
///
/// # Errors
/// If the plan cannot be read.
pub async fn of_cluster(channel: Channel) -> anyhow::Result<Option<ComponentStatus>> {
    let record = PlanRecord::read(&Client::new(channel, "ironclad")).await?;
    let Some(Plan { goal, stage, .. }) = record.map(|record| record.plan) else { return Ok(None) };

    let step = match stage {
        Stage::Done | Stage::Aborted => return Ok(None),
        Stage::Failed { reason } => {
            let detail = format!("the {goal} has failed: {reason}. {AFTER_FAILURE}");
            return Ok(Some(ComponentStatus::new(COMPONENT, State::Degraded, detail)));
        }
        Stage::Distributing => "distributing the packages".to_owned(),
        Stage::Turn { hosts, .. } => format!("at {}", Vec::from_iter(hosts).join(", ")),
    };

    let detail =
        format!("the {goal} is running: {step}. Follow it with 'ironclad cluster upgrade'");
    Ok(Some(ComponentStatus::new(COMPONENT, State::Warning, detail)))
}

pub(crate) const AFTER_FAILURE: &str = "Run 'ironclad cluster upgrade' with the release to try \
     again, with --rollback to return the upgraded hosts, or with --abort to leave them as they are";
