//! The objects that the routing table depends on. Changes to other Services, EndpointSlices,
//! Secrets and ConfigMaps are ignored.

use client::Key;
use client::informer::service_key_index;
use foldhash::HashSet;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use parking_lot::Mutex;

/// Object keys with their kinds.
type Keys = HashSet<(&'static str, Key)>;

#[derive(Debug, Default)]
pub(crate) struct Dependencies(Mutex<Generations>);

#[derive(Debug, Default)]
struct Generations {
    /// Those of the last compilation that finished.
    finished: Keys,
    /// Those of the compilation in progress.
    current: Keys,
}

impl Dependencies {
    /// Call this before reading the object, so that no later change is missed.
    pub(crate) fn record(&self, kind: &'static str, key: &Key) {
        self.0.lock().current.insert((kind, key.clone()));
    }

    pub(crate) fn contains(&self, kind: &'static str, key: &Key) -> bool {
        let entry = (kind, key.clone());
        let generations = self.0.lock();
        generations.finished.contains(&entry) || generations.current.contains(&entry)
    }

    pub(crate) fn contains_service_of(&self, slice: &EndpointSlice) -> bool {
        service_key_index(slice).iter().any(|service| {
            let (namespace, name) = service.split_once('/').unwrap_or_default();
            self.contains("Service", &Key::new(namespace, name))
        })
    }

    /// Forgets the objects that the compilation has not read.
    pub(crate) fn finish_compilation(&self) {
        let mut generations = self.0.lock();
        generations.finished = std::mem::take(&mut generations.current);
    }
}
