//! Records what a part of a compilation has read, so that a later one can tell whether its result still holds.

use std::sync::Arc;

use client::Key;
use k8s_openapi::api::core::v1::{Secret, Service};

use super::memo::MemoPin;
use super::secrets::DataRef;
use super::{Inputs, NAMESPACE_DATA_BYTES_MAX, NAMESPACE_REGEXES_MAX, NamespaceUsage};
use crate::routing::backend::Endpoint;

/// One read, with its result.
pub(super) enum Lookup {
    Service(Key, Option<Arc<Service>>),
    Endpoints {
        service: Key,
        uid: String,
        port_name: String,
        found: Arc<[Endpoint]>,
    },
    Data(DataRef, Option<Arc<Secret>>),
    Memo(#[expect(dead_code, reason = "it is only kept alive")] MemoPin),
    /// The result also depends on something else.
    Unrepeatable,
}

/// All reads of a part of a compilation, and what they count toward the limits of its namespace.
pub(crate) struct Lookups {
    all: Vec<Lookup>,
    regexes: usize,
    data_bytes: usize,
}

impl NamespaceUsage {
    fn is_within_limits(self) -> bool {
        self.regexes <= NAMESPACE_REGEXES_MAX && self.data_bytes <= NAMESPACE_DATA_BYTES_MAX
    }
}

fn is_same<T>(a: Option<&Arc<T>>, b: Option<&Arc<T>>) -> bool {
    a.map(Arc::as_ptr) == b.map(Arc::as_ptr)
}

impl Inputs<'_> {
    pub(super) fn note(&self, lookup: Lookup) {
        self.lookups.borrow_mut().push(lookup);
    }

    /// Keeps the result that is being recorded from being used again.
    pub(crate) fn forbid_reuse(&self) {
        self.note(Lookup::Unrepeatable);
    }

    fn usage_of(&self, namespace: &str) -> NamespaceUsage {
        self.usage.borrow().get(namespace).copied().unwrap_or_default()
    }

    /// Runs `compile` for objects of `namespace`, and returns its result with what it has read.
    pub(crate) fn record<T>(&self, namespace: &str, compile: impl FnOnce() -> T) -> (T, Lookups) {
        let before = self.usage_of(namespace);
        let start = self.lookups.borrow().len();
        let result = compile();

        let after = self.usage_of(namespace);
        if !after.is_within_limits() {
            self.forbid_reuse();
        }
        let lookups = Lookups {
            all: self.lookups.borrow_mut().split_off(start),
            regexes: after.regexes - before.regexes,
            data_bytes: after.data_bytes - before.data_bytes,
        };
        (result, lookups)
    }

    /// Reads everything again. If nothing has changed and the limits allow it, counts it and returns `true`.
    pub(crate) fn repeat(&self, namespace: &str, lookups: &Lookups) -> bool {
        let is_unchanged = lookups.all.iter().all(|lookup| match lookup {
            Lookup::Service(key, found) => is_same(self.read_service(key).as_ref(), found.as_ref()),
            Lookup::Endpoints { service, uid, port_name, found } => {
                self.read_endpoints(service, uid, port_name) == *found
            }
            Lookup::Data(reference, found) => {
                is_same(self.read_data(reference).as_ref(), found.as_ref())
            }
            Lookup::Memo(_) => true,
            Lookup::Unrepeatable => false,
        });

        let mut usage = self.usage_of(namespace);
        usage.regexes += lookups.regexes;
        usage.data_bytes += lookups.data_bytes;
        if !is_unchanged || !usage.is_within_limits() {
            return false;
        }

        if lookups.regexes + lookups.data_bytes > 0 {
            self.usage.borrow_mut().insert(namespace.to_owned(), usage);
        }
        true
    }
}
