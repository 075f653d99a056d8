//! Advances a running plan. Every control-plane host does this, with conditional writes, so there
//! is no leader to lose.

use std::time::Duration;

use client::{Cache, Client};
use daemon::Context;
use tokio::time::Instant;

use crate::plan::Plan;
use crate::records::{self, ClusterView, PlanRecord};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Waits for plans in `plans`, and advances each to its end.
pub(crate) async fn run(client: Client, plans: Cache, ctx: Context) {
    let mut changes = plans.changes();

    loop {
        if running_plan(&plans).is_some() {
            advance(&client, &plans, &ctx).await;
        } else if changes.changed().await.is_err() {
            return;
        }
    }
}

fn running_plan(cache: &Cache) -> Option<PlanRecord> {
    PlanRecord::cached(cache).ok().flatten().filter(|record| record.plan.is_running())
}

async fn advance(client: &Client, plans: &Cache, ctx: &Context) {
    // Only a running plan is worth a cache of all Nodes.
    let view = ClusterView::start(client, ctx).await;

    // Each coordinator times a stage by itself, because the hosts' clocks may differ.
    let mut last_plan = None;
    let mut since = Instant::now();

    while running_plan(plans).is_some() {
        tokio::time::sleep(POLL_INTERVAL).await;
        let Some(record) = running_plan(&view.cache) else { continue };
        if last_plan.as_ref() != Some(&record.plan) {
            last_plan = Some(record.plan.clone());
            since = Instant::now();
        }

        let hosts = view.hosts(&record.plan.control_plane);
        let Some(stage) = record.plan.next_stage(&hosts, since.elapsed()) else { continue };
        let next = Plan { stage, ..record.plan.clone() };

        match records::write_plan(client, &next, Some(&record)).await {
            Ok(()) => {
                tracing::info!(goal = %next.goal, stage = ?next.stage, "advanced the upgrade")
            }
            Err(error) if error.is_conflict() => {}
            Err(error) => tracing::info!(%error, "failed to advance the upgrade, will retry"),
        }
    }
}
