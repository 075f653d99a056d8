//! Undoes a change of the history, which for a deletion means undeleting.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

use change_history::{Diff, History, HistoryError, OnConflict, Outcome, UndoPlan};
use maud::{Markup, html};
use wire::apiserver::ObjectKey;

use super::{ActionContext, ActionError, Reply, Step};
use crate::cluster::describe_error;
use crate::widgets::{count, diff, overflow_note};

const MAX_LISTED_OBJECTS: usize = 100;

pub(super) async fn undo(context: &ActionContext<'_>) -> Result<Reply, ActionError> {
    let ActionContext { cluster, resource, key, form, .. } = context;
    let history = History::new(cluster.connection.channel.clone());
    let object = ObjectKey {
        group: resource.kind.group.clone(),
        resource: resource.kind.resource.clone(),
        namespace: key.namespace.clone(),
        name: key.name.clone(),
    };
    let id = form.change.parse().map_err(|_| ActionError::NotApplicable)?;
    let change = history.get(id, Some(object)).await?;

    let is_forced = form.force.is_some();
    let on_conflict = if is_forced { OnConflict::Force } else { OnConflict::Fail };
    let options = |can_force: bool| {
        html! {
            input type="hidden" name="change" value=(id);
            @if can_force || is_forced {
                label.check {
                    input type="checkbox" name="force" data-preview checked[is_forced];
                    "Continue anyway" code.muted { "--force" }
                }
            }
        }
    };

    let plan = match history.plan(&change, on_conflict).await {
        Err(HistoryError::Irreversible { reason, .. }) => {
            let body = html! {
                p.banner.degraded { "This cannot be undone: " (reason) "." }
                (options(reason.contains("--force")))
            };
            return Ok(context.dialog(&body, &html! {}));
        }
        plan => plan?,
    };

    let changes = diff(diff_of_plan(&plan));
    let shown = BuildHasherDefault::<DefaultHasher>::default().hash_one(&changes.0).to_string();
    if context.step == Step::Confirm {
        if form.fingerprint != shown {
            return Err(ActionError::UndoConflict);
        }
        return apply(context, &history, plan).await;
    }

    let is_partial = matches!(&plan, UndoPlan::Undelete(undelete) if undelete.objects.len() > 1);
    Ok(context.confirmation(&html! {
        input type="hidden" name="fingerprint" value=(shown);
        (describe(&plan)) (changes) (options(is_partial))
    }))
}

fn diff_of_plan(plan: &UndoPlan) -> &Diff {
    match plan {
        UndoPlan::Revert { diff, .. } | UndoPlan::Delete { diff, .. } => diff,
        UndoPlan::Undelete(undelete) => &undelete.diff,
    }
}

fn describe(plan: &UndoPlan) -> Markup {
    html! {
        @match plan {
            UndoPlan::Revert { .. } => p {
                "The dry run succeeded. Later changes to other fields are kept."
            },
            UndoPlan::Delete { .. } => p.banner.failing {
                "Undoing a creation deletes the object, with everything that it owns or contains."
            },
            UndoPlan::Undelete(undelete) => {
                @if !undelete.rejected.is_empty() {
                    div.banner.degraded {
                        div {
                            "These fail their dry run, and come back only if they just lacked one of the others:"
                            @for reason in undelete.rejected.iter().take(MAX_LISTED_OBJECTS) { p { (reason) } }
                        }
                    }
                }
                p { "This recreates " (count(undelete.objects.len(), "object")) ":" }
                div.chips {
                    @for object in undelete.objects.iter().take(MAX_LISTED_OBJECTS) {
                        span.chip { (object.name) }
                    }
                }
                (overflow_note(undelete.objects.len(), MAX_LISTED_OBJECTS))
                @for reason in undelete.skipped.iter().take(MAX_LISTED_OBJECTS) {
                    small.muted { "Stays deleted: " (reason) }
                }
            }
        }
    }
}

async fn apply(
    context: &ActionContext<'_>,
    history: &History,
    plan: UndoPlan,
) -> Result<Reply, ActionError> {
    let outcome = match plan {
        UndoPlan::Revert { .. } => "was reverted",
        UndoPlan::Delete { .. } => "is being deleted",
        UndoPlan::Undelete(_) => "is back",
    };

    let mut remarks = Vec::new();
    let applied = history.apply(plan, |object, outcome| match outcome {
        Outcome::Failed(error) => {
            remarks.push(format!("{}: {}", object.name, describe_error(error)))
        }
        Outcome::RestoredWithNewAddresses => {
            remarks.push(format!("{} has new addresses.", object.name))
        }
        Outcome::Restored | Outcome::Exists => {}
    });

    Ok(match applied.await {
        Ok(()) if remarks.is_empty() => context.done(outcome),
        Ok(()) => {
            let body =
                html! { p { "It " (outcome) ", but:" } @for remark in remarks { p { (remark) } } };
            context.dialog(&body, &html! {})
        }
        Err(error) => {
            remarks.push(ActionError::from(error).to_string());
            Reply::Error(remarks.join("\n"))
        }
    })
}
