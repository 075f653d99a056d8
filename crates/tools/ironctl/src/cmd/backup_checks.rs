//! The rows of `ironclad status` about the backups of volumes, and the points of deleted namespaces, from
//! the BackupReport.

use std::time::Duration;

use client::{Client, Patch};
use daemon::Clock;
use kinds::backup_report::{
    BackupReport, Check, CheckState, NAME, PointSummary, VOLUMES_CHECK, is_recent,
};
use serde_json::json;

use super::restore::{age, poll};

/// How long to wait for the volume controller to list the target.
const CHECK_TIMEOUT: Duration = Duration::from_secs(8);

/// Has the target listed now, and returns the results. None is ok unless that has happened.
pub async fn check_now(client: &Client) -> Vec<Check> {
    let mut last = None;
    let cause = match tokio::time::timeout(CHECK_TIMEOUT, refresh(client, &mut last)).await {
        Ok(Ok(checks)) => return checks,
        Ok(Err(error)) if error.is_forbidden() => "you may not request a check".to_owned(),
        Ok(Err(error)) => error.to_string(),
        Err(_) => "the volume controller has not finished listing the target".to_owned(),
    };
    unconfirmed(last, &cause)
}

/// Has the target listed now, and returns the points of deleted namespaces. A user who may not ask for that, or a
/// target that takes too long, gets those of the last listing.
pub(super) async fn orphaned_points(client: &Client) -> Result<Vec<PointSummary>, client::Error> {
    let mut last = None;
    if let Ok(Err(error)) = tokio::time::timeout(CHECK_TIMEOUT, refresh(client, &mut last)).await
        && !error.is_forbidden()
    {
        return Err(error);
    }
    Ok(last.unwrap_or_default().status.orphaned_points)
}

/// Keeps the latest version of the report in `last`.
async fn refresh(
    client: &Client,
    last: &mut Option<BackupReport>,
) -> Result<Vec<Check>, client::Error> {
    // The report is created with the first volume or point.
    while last.is_none() {
        match client.get("", NAME).await {
            Err(error) if error.is_not_found() => {
                let volumes = poll(async || volume_inventory::list_bound(client).await).await?;
                if !volumes.iter().any(|bound| bound.is_backed_up && bound.volume.has_data()) {
                    return Ok(Vec::new());
                }
            }
            found => *last = Some(found?),
        }
    }

    let request = json!({"spec": {"checkRequest": Clock::system().now().to_string()}});
    let requested: BackupReport = client.patch("", NAME, Patch::Merge(request)).await?;
    loop {
        let report = last.insert(poll(async || client.get("", NAME).await).await?);
        if report.status.observed_generation >= requested.metadata.generation {
            return Ok(report.status.checks.clone());
        }
    }
}

/// A large target takes longer to list than a command waits, so a recent result is only a warning.
fn unconfirmed(report: Option<BackupReport>, cause: &str) -> Vec<Check> {
    let mut status = report.unwrap_or_default().status;
    let Some(time) = status.check_time.filter(|time| is_recent(Some(*time), Clock::system().now()))
    else {
        let message = format!("not checked: {cause}");
        return vec![Check {
            name: VOLUMES_CHECK.to_owned(),
            state: CheckState::Degraded,
            message,
        }];
    };

    for check in &mut status.checks {
        check.state = check.state.max(CheckState::Warning);
        check.message = format!("not checked now: {cause}. {} ago: {}", age(time.0), check.message);
    }
    status.checks
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remembered_result_is_never_ok() {
        for (minutes, expected) in [(1, CheckState::Warning), (76, CheckState::Degraded)] {
            let mut report = BackupReport::default();
            report.status.check_time =
                Some((Clock::system().now() - Duration::from_secs(minutes * 60)).into());
            report.status.checks = vec![Check { state: CheckState::Ok, ..Check::default() }];
            assert_eq!(unconfirmed(Some(report), "")[0].state, expected);
        }
    }
}
