//! Returns a Compose project to an earlier release, and cancels one. The cluster carries out both.

use client::Patch;
use client::client::Scope;
use kinds::ComposeRelease;
use kinds::compose_release::{ComposeReleaseSpec, PROJECT_LABEL};
use maud::html;
use serde_json::json;

use super::{ActionContext, ActionError, Reply, Step};

pub(super) async fn roll_back(context: &ActionContext<'_>) -> Result<Reply, ActionError> {
    let client = &context.cluster.client;
    let namespace = &context.key.namespace;
    let target = client.get::<ComposeRelease>(namespace, &context.key.name).await?.spec;
    let number = target.number;

    if context.step != Step::Confirm {
        return Ok(context.confirmation(&html! {
            p { "The services get the images and settings of release " (number) ". Their volumes stay as they are." }
            p.muted { "If a later release has migrated the data, use " code { "ironclad compose rollback " (number) " --with-data" } "." }
        }));
    }

    let labels = format!("{PROJECT_LABEL}={}", target.project);
    let scope = Scope { namespace: namespace.clone(), labels, ..Scope::default() };
    let (all, _) = client.list::<ComposeRelease>(&scope).await?;
    let next =
        all.iter().map(|release| release.spec.number).max().unwrap_or(number).saturating_add(1);

    let spec = ComposeReleaseSpec { rollback_to: Some(number), ..ComposeReleaseSpec::default() };
    client.create(&ComposeRelease::new(namespace, &target.project, next, spec)).await?;
    Ok(Reply::Done(format!("Release {next} is returning to release {number}")))
}

pub(super) async fn cancel(context: &ActionContext<'_>) -> Result<Reply, ActionError> {
    if context.step != Step::Confirm {
        return Ok(context.confirmation(&html! {
            p { "The release fails. The one before it returns, unless this one may have changed data." }
        }));
    }

    let patch = Patch::Merge(json!({"spec": {"cancel": true}}));
    context.cluster.client.patch_raw(&context.resource.kind, &context.key, patch).await?;
    Ok(context.done("is being cancelled"))
}
