//! Requests backups and restores, as `ironclad backup create` and `ironclad volume restore` do.

use kinds::restore::RestoreOptions;
use kinds::{ClusterRecoveryPoint, RecoveryPoint, VolumeRestore};
use maud::html;

use super::{ActionContext, ActionError, Reply, Step};
use crate::object::When as _;
use crate::widgets::date_and_time;

const NAME_PREFIX: &str = "requested-";

/// Backs up the namespace of the context or, without one, the cluster.
pub(super) async fn back_up(context: &ActionContext<'_>) -> Result<Reply, ActionError> {
    let client = &context.cluster.client;
    let namespace = &context.key.namespace;
    let subject = if namespace.is_empty() {
        "The cluster".to_owned()
    } else {
        format!("Namespace {namespace}")
    };

    if context.step != Step::Confirm {
        return Ok(context.confirmation(&html! { p { (subject) " is backed up with its volumes and objects. Its pods keep running." } }));
    }

    if namespace.is_empty() {
        let mut point = ClusterRecoveryPoint::default();
        point.metadata.generate_name = Some(NAME_PREFIX.to_owned());
        client.create(&point).await?;
    } else {
        let mut point = RecoveryPoint::default();
        point.metadata.namespace = Some(namespace.clone());
        point.metadata.generate_name = Some(NAME_PREFIX.to_owned());
        client.create(&point).await?;
    }
    Ok(Reply::Done(format!("{subject} is waiting for its backup")))
}

/// Returns the volumes of a namespace to the RecoveryPoint of the context.
pub(super) async fn restore(context: &ActionContext<'_>) -> Result<Reply, ActionError> {
    let ActionContext { key, form, .. } = context;

    if context.step != Step::Confirm {
        let status = &context.typed::<RecoveryPoint>()?.status;
        let claims = Vec::from_iter(status.volumes.iter().map(|volume| &*volume.claim_name));
        let time = status.time.when().unwrap_or_default();
        return Ok(context.confirmation(&html! {
            p { "These volumes return to " (date_and_time(time)) ": " strong { (claims.join(", ")) } }
            p { "Their pods restart. What they have written since then goes to the trash, and newer backups are passed over." }
            label {
                "Type the name of the namespace to confirm"
                input name="typed_name" required autofocus autocomplete="off";
            }
        }));
    }
    if form.typed_name != key.namespace {
        return Err(ActionError::NameMismatch);
    }

    let mut restore = VolumeRestore::default();
    restore.metadata.namespace = Some(key.namespace.clone());
    restore.metadata.generate_name = Some(NAME_PREFIX.to_owned());
    restore.spec.options = RestoreOptions {
        from: vec![key.name.clone()],
        replace: true,
        decline_all: true,
        skip_objects: true,
        ..RestoreOptions::default()
    };
    context.cluster.client.create(&restore).await?;
    Ok(context.done("is waiting to be restored"))
}
