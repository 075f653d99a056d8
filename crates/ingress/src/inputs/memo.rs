//! Keeps parsed values from one compilation to the next. That saves time, and keeps the connections
//! and caches that depend on a value's identity.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;

use client::Key;
use parking_lot::Mutex;

use super::DataError;
use crate::routing::htpasswd::{Htpasswd, HtpasswdError};
use crate::routing::pattern::{Dialect, Pattern};
use crate::routing::tls::{
    BackendTls, BackendTlsSettings, Certificate, ClientAuth, ClientAuthSettings,
};

/// A Secret's key and `resourceVersion`.
type SecretVersion = (Key, Option<String>);

#[derive(Default)]
pub(crate) struct Memos {
    pub(super) certificates: Memo<SecretVersion, Result<Arc<Certificate>, DataError>>,
    pub(super) htpasswd: Memo<String, Result<Arc<Htpasswd>, HtpasswdError>>,
    pub(super) ca_bundles: Memo<String, Result<(), Arc<anyhow::Error>>>,
    pub(super) client_auth: Memo<ClientAuthSettings, Option<Arc<ClientAuth>>>,
    pub(super) backend_tls: Memo<BackendTlsSettings, Option<Arc<BackendTls>>>,
    pub(super) regexes: Memo<(String, Dialect), Option<Arc<Pattern>>>,
}

impl Memos {
    /// Drops the values that the compilation has not used.
    pub(crate) fn finish_compilation(&self) {
        self.certificates.sweep();
        self.htpasswd.sweep();
        self.ca_bundles.sweep();
        self.client_auth.sweep();
        self.backend_tls.sweep();
        self.regexes.sweep();
    }
}

pub(super) struct Memo<K, V>(Mutex<HashMap<K, Entry<V>>>);

struct Entry<V> {
    value: V,
    is_used: bool,
}

impl<K, V> Default for Memo<K, V> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<K: Eq + Hash, V: Clone> Memo<K, V> {
    pub(super) fn get_or_create(&self, key: K, create: impl FnOnce(&K) -> V) -> V {
        let mut entries = self.0.lock();
        let entry = entries
            .entry(key)
            .or_insert_with_key(|key| Entry { value: create(key), is_used: true });
        entry.is_used = true;
        entry.value.clone()
    }

    fn sweep(&self) {
        self.0.lock().retain(|_, entry| std::mem::take(&mut entry.is_used));
    }
}
