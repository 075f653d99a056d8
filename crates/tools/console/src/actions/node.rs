//! Cordons, uncordons and drains nodes.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use maud::{Markup, html};
use node_drain::plan::{DrainPlan, Outcome, PodPlan, plan_drain};
use node_drain::{DrainError, DrainEvent, DrainOptions};
use wire::apiserver::placement_client::PlacementClient;

use super::{ActionContext, ActionError, Reply, Step};
use crate::health::Health;
use crate::widgets::health_icon;

/// After this time, a drain reports what it is waiting for, and the browser starts it again.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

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
        return continue_drain(context, &options).await;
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

async fn continue_drain(
    context: &ActionContext<'_>,
    options: &DrainOptions,
) -> Result<Reply, ActionError> {
    let mut waiting = BTreeMap::new();
    let record = |event: DrainEvent| {
        match &event {
            DrainEvent::Evicted(pod) => waiting.remove(pod),
            DrainEvent::Blocked { pod, .. } | DrainEvent::Terminating(pod) => {
                waiting.insert(pod.clone(), event.to_string())
            }
        };
    };

    match node_drain::drain(&context.cluster.client, &context.key.name, options, record).await {
        Ok(()) => Ok(context.done("drained")),
        Err(DrainError::Timeout { .. }) => Ok(context.confirmation(&html! {
            @if options.force { input type="hidden" name="force"; }
            @if options.delete_emptydir_data { input type="hidden" name="delete_emptydir_data"; }
            p data-continue { "The drain goes on until you cancel it. The node stays cordoned." }
            div.card.plan {
                @for state in waiting.values() { p.row { (health_icon(Health::Progressing)) span.sentence { (state) } } }
            }
        })),
        Err(error) => Err(error.into()),
    }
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
