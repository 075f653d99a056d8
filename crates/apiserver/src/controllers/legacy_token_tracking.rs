//! Writes the date of last use to the Secrets of legacy service account tokens (KEP-2799).

use std::sync::Arc;

use apimachinery::value::Value;
use auth::token::LAST_USED;
use daemon::Context;

use crate::authentication::Authenticator;
use crate::authentication::legacy_token::{SecretName, today};
use crate::registry::Registry;
use crate::request::{Action, Body, Format, PatchType, Request, WriteOptions};

/// Starts the task that writes the last-used labels.
pub(crate) fn start(registry: &Arc<Registry>, authenticator: Arc<Authenticator>, ctx: &Context) {
    let registry = registry.clone();
    let shutdown = ctx.shutdown.clone();
    ctx.tasks.spawn(async move {
        let tracker = &authenticator.legacy_token_tracker;
        while let Some(secrets) = shutdown.run_until_cancelled(tracker.take_used()).await {
            for SecretName { namespace, name } in secrets {
                update_last_used(&registry, &namespace, &name).await;
            }
        }
    });
}

async fn update_last_used(registry: &Registry, namespace: &str, name: &str) {
    let mut patch = Value::object();
    patch.set_at(&["metadata", "labels", LAST_USED], today(&registry.clock));

    let body = Body { bytes: patch.to_bytes().into(), format: Format::Json };
    let options = WriteOptions { manager: "kube-apiserver".into(), ..WriteOptions::default() };
    let action = Action::Patch { kind: PatchType::Merge, body, force: false, options };
    let request = Request::internal(
        registry.storage.resource("", "v1", "secrets"),
        None,
        namespace,
        name,
        action,
    );

    if let Err(error) = registry.run(&request).await {
        // The token's next use retries the write.
        tracing::info!(namespace, name, %error, "failed to record legacy token use");
    }
}
