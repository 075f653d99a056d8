//! Cordons, uncordons and drains nodes.

use std::cmp::Reverse;
use std::time::Duration;

use maud::{Markup, html};
use node_drain::DrainOptions;
use node_drain::plan::{DrainPlan, Outcome, PodPlan, plan_drain};
use wire::apiserver::placement_client::PlacementClient;

use super::{ActionContext, ActionError, Reply, Step};
use crate::health::Health;
use crate::widgets::health_icon;

const DRAIN_TIMEOUT: Duration = Duration::from_secs(4 * 60);

pub(super) async fn cordon(context: &ActionContext<'_>) -> Result<Reply, ActionError> {
    if context.step != Step::Confirm {
        return Ok(context.confirmation(
            &html! { p { "No new pods are scheduled on the node. Its pods keep running." } },
        ));
    }

    node_drain::cordon(&context.cluster.client, &context.key.name).await?;
    Ok(context.done("cordoned"))
}

pub(super) async fn uncordon(context: &ActionContext<'_>) -> Result<Reply, ActionError> {
    if context.step != Step::Confirm {
        return Ok(
            context.confirmation(&html! { p { "New pods can be scheduled on the node again." } })
        );
    }

    node_drain::uncordon(&context.cluster.client, &context.key.name).await?;
    Ok(context.done("uncordoned"))
}

/// Shows the scheduler's prediction, or drains the node. The drain stops if the browser cancels the
/// request.
pub(super) async fn drain(context: &ActionContext<'_>) -> Result<Reply, ActionError> {
    let ActionContext { cluster, key, form, .. } = context;
    let options = DrainOptions {
        force: form.force.is_some(),
        delete_emptydir_data: form.delete_emptydir_data.is_some(),
        timeout: Some(DRAIN_TIMEOUT),
        ..DrainOptions::default()
    };

    if context.step == Step::Confirm {
        node_drain::drain(&cluster.client, &key.name, &options, drop).await?;
        return Ok(context.done("drained"));
    }

    let scheduler = PlacementClient::new(cluster.connection.channel.clone());
    let plan =
        plan_drain(&cluster.client, scheduler, std::slice::from_ref(&key.name), &options).await;

    Ok(context.confirmation(&html! {
        p {
            "This cordons the node and evicts its pods. Closing this dialog during the drain "
            "stops further evictions, and leaves the node cordoned."
        }
        label.check {
            input type="checkbox" name="force" data-preview checked[options.force];
            "Evict pods that have no controller" code.muted { "--force" }
        }
        label.check {
            input type="checkbox" name="delete_emptydir_data" data-preview
                checked[options.delete_emptydir_data];
            "Evict pods with emptyDir data" code.muted { "--delete-emptydir-data" }
        }
        @match plan {
            Ok(plan) => (prediction(plan)),
            Err(error) => p.banner.degraded { "No prediction: " (error) },
        }
    }))
}

fn prediction(mut plan: DrainPlan) -> Markup {
    plan.pods.sort_by_key(|pod| Reverse(severity(pod)));

    html! {
        div.card.plan tabindex="0" aria-label="Predicted result" {
            @if plan.pods.is_empty() { p.note { "The node has no pods." } }
            @for pod in &plan.pods {
                div.row {
                    (health_icon(severity(pod)))
                    span.grow {
                        strong { (pod.pod) } " " span.muted { (pod.outcome) }
                        @for blocker in &pod.blockers {
                            small.tinted.failing { "Blocked: " (blocker) }
                        }
                        @if let Some(name) = &pod.delayed_by {
                            small.muted { "Waits for PodDisruptionBudget " (name) }
                        }
                    }
                }
            }
        }
    }
}

fn severity(pod: &PodPlan) -> Health {
    match pod.outcome {
        _ if !pod.blockers.is_empty() => Health::Failing,
        Outcome::Moved { .. } => Health::Healthy,
        Outcome::Skipped(_) => Health::Inactive,
        _ => Health::Degraded,
    }
}
