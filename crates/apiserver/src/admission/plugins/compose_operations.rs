//! Guards each `ComposeRelease` and `ComposeCommand`. Kubernetes has no such plugin.
//!
//! The runner is an administrator, so each object records its creator, whom the runner impersonates.

use apimachinery::error::ApiError;
use apimachinery::meta;
use kinds::compose_command::ComposeCommandSpec;
use kinds::compose_release::{ComposeReleaseSpec, PROJECT_LABEL, ReleasePhase};
use kinds::{ComposeCommand, ComposeRelease};
use serde_json::json;
use tonic::async_trait;
use typed_objects::Object;

use super::backup_operations::requester;
use super::host_operations::decode;
use super::{MutatingPlugin, ValidatingPlugin};
use crate::admission::AdmissionAttributes;
use crate::admission::matching::request_namespace;

const IMMUTABLE: &str = "only cancel can be set in the spec. Create another object";
const REPLACES_DATA: &str =
    "a rollback with data cannot be cancelled once it has begun. Wait until it has finished";
const NEEDS_ADMINISTRATOR: &str = "this needs the role cluster-admin for the whole cluster";

#[derive(Debug)]
pub(super) struct ComposeOperations;

#[async_trait]
impl MutatingPlugin for ComposeOperations {
    async fn admit(&self, attrs: &mut AdmissionAttributes<'_>) -> Result<(), ApiError> {
        let is_release = attrs.is_create_of(kinds::GROUP, "composereleases");
        if !is_release && !attrs.is_create_of(kinds::GROUP, "composecommands") {
            return Ok(());
        }

        // A copy from a backup or from the history must not run again.
        let spec = &attrs.object["spec"];
        let is_record = attrs.object.has("status") || (spec.has("user") && !spec.has("requester"));
        if is_release && is_record {
            attrs.object.remove_at(&["spec", "requester"]);
        } else {
            let requester = json!(requester(attrs));
            attrs.object.set_at(&["spec", "requester"], requester);
        }

        if is_release {
            let name = meta::name(attrs.object).to_owned();
            let parts = name.rsplit_once('-');
            let parts = parts.and_then(|(project, text)| {
                let number = text.parse::<u32>().ok()?;
                (number.to_string() == text).then_some((project, number))
            });
            let Some((project, number)) = parts else {
                return Err(attrs.forbidden("the name must be PROJECT-NUMBER, such as shop-7"));
            };

            // An administrator's restore brings a record back under its author's name.
            let keeps_user = is_record
                && attrs.object["spec"].has("user")
                && attrs.authorizer.is_administrator(&attrs.request.user).await;
            if !keeps_user {
                let user = json!(attrs.request.user.name);
                attrs.object.set_at(&["spec", "user"], user);
            }
            attrs.object.set_at(&["spec", "project"], json!(project));
            attrs.object.set_at(&["spec", "number"], json!(number));
            attrs.object.set_at(&["metadata", "labels", PROJECT_LABEL], json!(project));
        }
        Ok(())
    }
}

#[async_trait]
impl ValidatingPlugin for ComposeOperations {
    async fn validate(&self, attrs: &AdmissionAttributes<'_>) -> Result<(), ApiError> {
        if attrs.is_delete() {
            return check_deletion(attrs);
        }

        let needs_administrator =
            match (attrs.resource.group.as_ref(), attrs.resource.plural.as_ref()) {
                (kinds::GROUP, "composereleases") => check_release(attrs)?,
                (kinds::GROUP, "composecommands") => check_command(attrs)?,
                _ => false,
            };

        if needs_administrator && !attrs.authorizer.is_administrator(&attrs.request.user).await {
            return Err(attrs.forbidden(NEEDS_ADMINISTRATOR));
        }
        Ok(())
    }
}

/// The runner could neither finish nor undo a release that is gone.
fn check_deletion(attrs: &AdmissionAttributes<'_>) -> Result<(), ApiError> {
    if !attrs.is_resource(kinds::GROUP, "composereleases") {
        return Ok(());
    }
    let Ok(release) = ComposeRelease::read(&attrs.object.to_bytes()) else { return Ok(()) };

    let phase = release.phase();
    let is_running =
        phase != ReleasePhase::Pending && !phase.is_finished() && release.spec.requester.is_some();
    let has_namespace = request_namespace(attrs)
        .is_some_and(|namespace| meta::deletion_timestamp(&namespace).is_none());
    if is_running && has_namespace {
        return Err(
            attrs.forbidden("it is still running. Set spec.cancel, and wait until it has finished")
        );
    }
    Ok(())
}

fn old<T: Object>(attrs: &AdmissionAttributes<'_>) -> Option<T> {
    T::read(&attrs.old?.to_bytes()).ok()
}

/// Returns whether only the runner may make this write.
fn check_release(attrs: &AdmissionAttributes<'_>) -> Result<bool, ApiError> {
    let new = decode::<ComposeRelease>(attrs)?.spec;
    let Some(stored) = old::<ComposeRelease>(attrs) else {
        if new.application.is_empty() && new.rollback_to.is_none() {
            return Err(attrs.forbidden("spec.application or spec.rollbackTo is required"));
        }
        let is_forged = |named| named != requester(attrs) || attrs.object.has("status");
        return Ok(new.requester.is_some_and(is_forged));
    };

    let has_ended = stored.phase().is_finished();
    let ComposeRelease { spec: old, status, .. } = stored;

    // The runner acts on the status, gives a rollback the manifests of its target, and takes the variables of
    // 0.2.0 out of a finished release.
    if attrs.request.subresource.is_some() {
        return Ok(old.requester.is_some());
    }
    if old.application != new.application && (old.application.is_empty() || has_ended) {
        return Ok(true);
    }

    let has_begun = status.phase.leaves_changes() && !status.phase.is_finished();
    if old.with_data && has_begun && new.cancel && !old.cancel {
        return Err(attrs.forbidden(REPLACES_DATA));
    }

    let allowed = ComposeReleaseSpec {
        cancel: old.cancel || new.cancel,
        awaited_client: new.awaited_client.clone().and(old.awaited_client.clone()),
        ..old
    };
    if new != allowed {
        return Err(attrs.forbidden(IMMUTABLE));
    }
    Ok(false)
}

/// Returns whether only the runner may make this write.
fn check_command(attrs: &AdmissionAttributes<'_>) -> Result<bool, ApiError> {
    let new = decode::<ComposeCommand>(attrs)?.spec;
    let Some(ComposeCommand { spec: old, .. }) = old(attrs) else {
        if !apimachinery::names::validate_dns_label(&new.project).is_empty() {
            return Err(attrs.forbidden("spec.project must be the name of a project"));
        }
        return Ok(new.requester != Some(requester(attrs)));
    };

    if new != (ComposeCommandSpec { cancel: old.cancel || new.cancel, ..old }) {
        return Err(attrs.forbidden(IMMUTABLE));
    }
    Ok(attrs.request.subresource.is_some())
}
