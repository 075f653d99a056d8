//! Tracks the use of legacy Secret-based service account tokens (KEP-2799). The date of last use is
//! written to the Secret, and tokens that the cleaner has invalidated are rejected.

use std::collections::BTreeSet;
use std::sync::Arc;

use apimachinery::meta;
use apimachinery::value::Value;
use auth::token::{INVALID_SINCE, LAST_USED};
use daemon::{Clock, Context};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::registry::Api;
use crate::request::{Action, Body, Format, PatchType, Request, WriteOptions};

/// The Secrets, by namespace and name, whose last-used label must be updated to today.
#[derive(Debug, Default)]
pub(crate) struct LegacyTokenTracker {
    secrets: Mutex<BTreeSet<(String, String)>>,
    pending: Notify,
}

impl LegacyTokenTracker {
    /// Records the use of a token bound to `object`. Returns `false` if the token was invalidated.
    pub(crate) fn record_use(&self, object: &Value, clock: &Clock) -> bool {
        if object["type"].text() != "kubernetes.io/service-account-token" {
            return true;
        }

        if meta::label(object, LAST_USED) != Some(&today(clock)) {
            self.secrets.lock().insert((meta::namespace(object).into(), meta::name(object).into()));
            self.pending.notify_one();
        }
        meta::label(object, INVALID_SINCE).is_none()
    }
}

fn today(clock: &Clock) -> String {
    clock.now().strftime("%F").to_string()
}

/// Starts the task that writes the last-used labels.
pub(crate) fn start(api: &Arc<Api>, ctx: &Context) {
    let api = api.clone();
    let shutdown = ctx.shutdown.clone();
    ctx.tasks.spawn(async move {
        let tracker = &api.authenticator.legacy_token_tracker;
        while shutdown.run_until_cancelled(tracker.pending.notified()).await.is_some() {
            let secrets = std::mem::take(&mut *tracker.secrets.lock());
            for (namespace, name) in secrets {
                update_last_used(&api, &namespace, &name).await;
            }
        }
    });
}

async fn update_last_used(api: &Api, namespace: &str, name: &str) {
    let mut patch = Value::object();
    patch.set_at(&["metadata", "labels", LAST_USED], today(&api.clock));

    let body = Body { bytes: patch.to_bytes().into(), format: Format::Json };
    let options = WriteOptions { manager: "kube-apiserver".into(), ..WriteOptions::default() };
    let action = Action::Patch { kind: PatchType::Merge, body, force: false, options };
    let request =
        Request::internal(api.resource("", "v1", "secrets"), "", (namespace, name), action);

    if let Err(error) = api.run(&request).await {
        // The token's next use retries the write.
        tracing::info!(namespace, name, %error, "failed to record legacy token use");
    }
}
