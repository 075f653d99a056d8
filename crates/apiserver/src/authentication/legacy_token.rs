//! Records the use of legacy Secret-based service account tokens (KEP-2799), and rejects those that
//! the cleaner has invalidated.

use std::collections::BTreeSet;

use apimachinery::meta;
use apimachinery::value::Value;
use auth::token::{INVALID_SINCE, LAST_USED};
use daemon::Clock;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// The Secrets whose last-used label must be updated to today.
#[derive(Debug, Default)]
pub(crate) struct LegacyTokenTracker {
    secrets: Mutex<BTreeSet<SecretName>>,
    pending: Notify,
}

/// The namespace and name of a token's Secret.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SecretName {
    pub(crate) namespace: String,
    pub(crate) name: String,
}

impl LegacyTokenTracker {
    /// Waits until a token has been used, and returns the Secrets whose label is out of date.
    pub(crate) async fn take_used(&self) -> BTreeSet<SecretName> {
        self.pending.notified().await;
        std::mem::take(&mut *self.secrets.lock())
    }

    /// Records the use of a token bound to `object`. Returns `false` if the token was invalidated.
    pub(crate) fn record_use(&self, object: &Value, clock: &Clock) -> bool {
        if object["type"].text() != "kubernetes.io/service-account-token" {
            return true;
        }

        if meta::label(object, LAST_USED) != Some(&today(clock)) {
            let namespace = meta::namespace(object).to_owned();
            let name = meta::name(object).to_owned();
            self.secrets.lock().insert(SecretName { namespace, name });
            self.pending.notify_one();
        }
        meta::label(object, INVALID_SINCE).is_none()
    }
}

/// Returns the current UTC date as `YYYY-MM-DD`.
pub(crate) fn today(clock: &Clock) -> String {
    clock.now().strftime("%F").to_string()
}
