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
    /// Drops the values that no lookup has pinned.
    pub(crate) fn finish_compilation(&self) {
        self.certificates.sweep();
        self.htpasswd.sweep();
        self.ca_bundles.sweep();
        self.client_auth.sweep();
        self.backend_tls.sweep();
        self.regexes.sweep();
    }
}

pub(super) struct Memo<K, V>(Mutex<HashMap<K, (V, MemoPin)>>);

/// Keeps a value in its [`Memo`].
#[derive(Clone, Default)]
pub(super) struct MemoPin(Arc<()>);

impl<K, V> Default for Memo<K, V> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<K: Eq + Hash, V: Clone> Memo<K, V> {
    pub(super) fn get_or_create(&self, key: K, create: impl FnOnce(&K) -> V) -> (V, MemoPin) {
        let mut entries = self.0.lock();
        entries.entry(key).or_insert_with_key(|key| (create(key), MemoPin::default())).clone()
    }

    fn sweep(&self) {
        self.0.lock().retain(|_, (_, pin)| Arc::strong_count(&pin.0) > 1);
    }
}
