//! Scales, restarts and rolls back workloads.

use change_history::Diff;
use client::client::Scope;
use k8s_openapi::api::autoscaling::v1::Scale;
use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
use maud::{Markup, html};
use rollouts::{Revision, UndoOutcome, Workload};

use super::{ActionContext, ActionError, Reply, Step};
use crate::object::{CustomWorkload, parse};
use crate::widgets::diff;

pub(super) async fn scale(context: &ActionContext<'_>) -> Result<Reply, ActionError> {
    let ActionContext { cluster, resource, key, form, .. } = context;
    let autoscaler = autoscaler(context).await?;

    if context.step == Step::Confirm {
        let replicas =
            form.replicas.parse().map_err(|_| ActionError::InvalidNumber("replica count"))?;
        rollouts::scale::scale(&cluster.client, &resource.kind, key, replicas).await?;
        return Ok(context.done(&match autoscaler.filter(|_| replicas > 0) {
            Some(name) => format!("scaled to {replicas}, until autoscaler {name} changes that"),
            None => format!("scaled to {replicas}"),
        }));
    }

    let scale: Scale = parse(&cluster.client.get_scale(&resource.kind, key).await?.json)?;
    let replicas = scale.spec.and_then(|spec| spec.replicas).unwrap_or(0);
    Ok(context.confirmation(&html! {
        label {
            "Replicas" input type="number" name="replicas" min="0" value=(replicas) required
            autofocus;
        }
        p.muted { "The current count is " (replicas) ". Zero stops all pods." }
        @if let Some(name) = autoscaler {
            p.banner.degraded {
                "HorizontalPodAutoscaler " (name) " sets the count, and will change any but zero "
                "again. To keep another, edit its minReplicas and maxReplicas."
            }
        }
    }))
}

/// Returns the name of the workload's autoscaler, if it has one that the user may see.
async fn autoscaler(context: &ActionContext<'_>) -> Result<Option<String>, ActionError> {
    let ActionContext { cluster, resource, key, .. } = context;
    let scope = Scope { namespace: key.namespace.clone(), ..Scope::default() };
    let autoscalers = match cluster.client.list::<HorizontalPodAutoscaler>(&scope).await {
        Err(error) if error.is_forbidden() => return Ok(None),
        listed => listed?.0,
    };

    Ok(autoscalers.into_iter().find_map(|autoscaler| {
        let target = autoscaler.spec.scale_target_ref;
        autoscaler
            .metadata
            .name
            .filter(|_| target.kind == resource.info.kind && target.name == key.name)
    }))
}

pub(super) async fn restart(context: &ActionContext<'_>) -> Result<Reply, ActionError> {
    if context.step != Step::Confirm {
        return Ok(context.confirmation(
            &html! { p { "All pods are replaced, following the update strategy." } },
        ));
    }

    workload(context)?.restart(&context.cluster.client, &context.cluster.clock).await?;
    Ok(context.done("is restarting"))
}

pub(super) async fn roll_back(context: &ActionContext<'_>) -> Result<Reply, ActionError> {
    let client = &context.cluster.client;
    let workload = workload(context)?;

    if context.step == Step::Confirm {
        let revision =
            context.form.revision.parse().map_err(|_| ActionError::InvalidNumber("revision"))?;
        return Ok(context.done(&match workload.undo(client, Some(revision)).await? {
            UndoOutcome::RolledBack(number) => format!("is rolling back to revision {number}"),
            UndoOutcome::AlreadyCurrent(number) => format!("is already at revision {number}"),
        }));
    }

    let history = workload.history(client).await?;
    if history.len() < 2 {
        return Ok(context.dialog(&html! { p { "There is no earlier revision." } }, &html! {}));
    }

    // The previous revision may be the one that crashed. Only one that still serves is known to work.
    let serving = history.iter().rev().skip(1).find(|revision| revision.has_ready_pods);
    let selected = context.form.revision.parse().ok().or(serving.map(|revision| revision.revision));
    Ok(context.confirmation(&html! {
        p { "The pods are replaced with those of the selected revision." }
        div.card {
            @for revision in history.iter().rev() {
                (revision_option(revision, &history[history.len() - 1], selected))
            }
        }
    }))
}

fn workload(context: &ActionContext<'_>) -> Result<Workload, ActionError> {
    Ok(Workload::new(&context.resource.info.kind, context.key.clone())?)
}

fn revision_option(revision: &Revision, current: &Revision, selected: Option<i64>) -> Markup {
    let is_current = revision.revision == current.revision;
    let is_selected = Some(revision.revision) == selected;
    let patch = client::json::from_value::<CustomWorkload>(revision.patch.clone()).ok();
    let specs = patch.iter().flat_map(|patch| &patch.spec.template.spec);
    let images = specs.flat_map(|spec| &spec.containers).filter_map(|each| each.image.as_deref());
    let details: Vec<&str> = images.chain(revision.cause.as_deref()).collect();

    html! {
        label.row {
            input type="radio" name="revision" value=(revision.revision) disabled[is_current]
                checked[is_selected] required;
            span.grow {
                strong { "Revision " (revision.revision) } small.muted { (details.join(" · ")) }
            }
            @if is_current { span.chip { "current" } }
            @else if revision.has_ready_pods { span.chip { "still serving" } }
        }
        @if !is_current {
            details open[is_selected] {
                summary.row.muted { "Show what revision " (revision.revision) " would change" }
                (diff(&Diff::of_texts(&template_yaml(current), &template_yaml(revision))))
            }
        }
    }
}

fn template_yaml(revision: &Revision) -> String {
    let mut template = revision.patch["spec"]["template"].clone();
    if let Some(fields) = template.as_object_mut() {
        fields.remove("$patch");
    }

    String::from_utf8_lossy(&apimachinery::codec::yaml::encode(&template.into())).into_owned()
}
