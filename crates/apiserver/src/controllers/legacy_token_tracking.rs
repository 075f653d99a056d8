//! Tokens that live in Secrets: the day of their last use is written to the Secret, and those that the controller manager has
//! found unused are refused (KEP-2799).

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

/// Secrets whose use today is not written yet, by namespace and name.
#[derive(Debug, Default)]
pub(crate) struct Uses {
    secrets: Mutex<BTreeSet<(String, String)>>,
    more: Notify,
}

impl Uses {
    /// Notes the use of a token that is bound to `object`; whether it is still valid.
    pub(crate) fn note(&self, object: &Value, clock: &Clock) -> bool {
        if object["type"].text() != "kubernetes.io/service-account-token" {
            return true;
        }
        if meta::label(object, LAST_USED) != Some(&today(clock)) {
            self.secrets.lock().insert((meta::namespace(object).into(), meta::name(object).into()));
            self.more.notify_one();
        }
        meta::label(object, INVALID_SINCE).is_none()
    }
}

fn today(clock: &Clock) -> String {
    clock.now().strftime("%F").to_string()
}

/// Writes uses down until shutdown.
pub(crate) fn start(api: &Arc<Api>, ctx: &Context) {
    let (api, shutdown) = (api.clone(), ctx.shutdown.clone());
    ctx.tasks.job(async move {
        let uses = &api.authenticator.uses;
        while shutdown.run_until_cancelled(uses.more.notified()).await.is_some() {
            let secrets = std::mem::take(&mut *uses.secrets.lock());
            for (namespace, name) in secrets {
                write(&api, &namespace, &name).await;
            }
        }
    });
}

async fn write(api: &Api, namespace: &str, name: &str) {
    let mut change = Value::object();
    change.set_at(&["metadata", "labels", LAST_USED], today(&api.clock));
    let body = Body { bytes: change.to_bytes().into(), format: Format::Json };
    let options = WriteOptions { manager: "kube-apiserver".into(), ..WriteOptions::default() };
    let action = Action::Patch { kind: PatchType::Merge, body, force: false, options };
    let request = Request::own(api.resource("", "v1", "secrets"), "", (namespace, name), action);
    if let Err(error) = api.run(&request).await {
        // Its next use tries again.
        tracing::info!(namespace, name, %error, "the use of a token was not written");
    }
}
