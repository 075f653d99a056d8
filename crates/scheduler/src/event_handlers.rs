//! The resources that the scheduler watches, and the event handlers that apply them to the
//! `SchedulerCache`, either from informers or from a one-time list.
//!
//! Upstream: `pkg/scheduler/eventhandlers.go`.

use std::sync::Arc;

use client::client::Scope;
use client::informer::CacheBuilder;
use client::{Cache, Client, Error, InformerSpec, Key};
use k8s_openapi::api::core::v1::{
    Namespace, Node, PersistentVolume, PersistentVolumeClaim, Service,
};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::api::resource::v1::{DeviceClass, DeviceTaintRule, ResourceClaim, ResourceSlice};
use k8s_openapi::api::storage::v1::{
    CSIDriver, CSINode, CSIStorageCapacity, StorageClass, VolumeAttachment,
};

use crate::cache::SchedulerCache;
use crate::framework::slim_pod::{NODE_FIELDS, POD_FIELDS, Pod};

/// Applies one change to the scheduler cache, given the object's key and its old and new versions.
type EventHandler<T> = fn(&mut SchedulerCache, &Key, Option<&T>, Option<&Arc<T>>);

/// Runs a closure with exclusive access to the scheduler cache.
pub type Dispatcher = dyn Fn(&mut dyn FnMut(&mut SchedulerCache)) + Send + Sync;

macro_rules! kinds {
    ($($kind:ty => $handler:expr;)*) => {
        /// Builds informers for all watched resources. Set `whole_nodes` to keep complete Node
        /// objects, which extenders need.
        #[must_use]
        pub fn build_informers(client: &Client, whole_nodes: bool) -> CacheBuilder {
            Cache::builder(client.clone())$(.kind::<$kind>(InformerSpec::all()))*
                .kind::<Service>(InformerSpec::compact().project(&["spec.selector"]))
                .kind::<Pod>(InformerSpec::compact().project(&POD_FIELDS))
                .kind::<Node>(InformerSpec::compact().project(if whole_nodes { &[] } else { &NODE_FIELDS }))
        }

        /// Registers event handlers that apply each change to the scheduler cache.
        pub fn add_event_handlers(cache: &Cache, dispatch: &Arc<Dispatcher>) {
            $({
                let dispatch = dispatch.clone();
                let handler: EventHandler<$kind> = $handler;
                cache.on_change::<$kind>(move |change| {
                    let old = change.old_as();
                    let new = change.new_shared();
                    dispatch(&mut |state| handler(state, change.key, old, new.as_ref()));
                });
            })*
        }

        /// Applies every object that the informers already hold. Applying an object twice is
        /// harmless.
        pub fn replay_informers(cache: &Cache, state: &mut SchedulerCache) {
            $({
                let handler: EventHandler<$kind> = $handler;
                // Decode one object at a time, because decoding all at once would take ten times
                // the memory that is kept.
                for key in cache.keys(<$kind as k8s_openapi::Resource>::KIND) {
                    handler(state, &key, None, cache.get_by_key::<$kind>(&key).as_ref());
                }
            })*
        }

        /// Fills the scheduler cache by listing every watched resource once.
        ///
        /// # Errors
        ///
        /// Fails if a list request fails.
        pub async fn list_cluster(client: &Client, state: &mut SchedulerCache) -> Result<(), Error> {
            $({
                let handler: EventHandler<$kind> = $handler;
                for object in client.list::<$kind>(&Scope::default()).await?.0 {
                    let key = Key::from_meta(&object.metadata);
                    handler(state, &key, None, Some(&Arc::new(object)));
                }
            })*
            Ok(())
        }
    };
}

// Each resource is listed after those that it refers to.
kinds! {
    Namespace => |state, key, _, new| state.namespace_changed(key, new.map(|n| &**n));
    PodDisruptionBudget => |state, key, _, new| state.pdb_changed(key, new.map(|n| &**n));
    Service => |state, key, _, new| state.service_changed(key, new.map(|n| &**n));
    StorageClass => |state, key, _, new| state.storage_class_changed(key, new.map(|n| &**n));
    PersistentVolume => |state, key, _, new| state.volume_changed(key, new.map(|n| &**n));
    PersistentVolumeClaim => |state, key, _, new| state.claim_changed(key, new.map(|n| &**n));
    CSIDriver => |state, key, _, new| state.driver_changed(key, new.map(|n| &**n));
    CSIStorageCapacity => |state, key, _, new| state.storage_capacity_changed(key, new.map(|n| &**n));
    CSINode => |state, key, _, new| state.csi_node_changed(key, new.map(|n| &**n));
    VolumeAttachment => |state, key, _, new| state.attachment_changed(key, new.map(|n| &**n));
    DeviceClass => |state, key, _, new| state.device_class_changed(key, new);
    DeviceTaintRule => |state, key, _, new| state.taint_rule_changed(key, new);
    ResourceSlice => |state, key, _, new| state.resource_slice_changed(key, new);
    ResourceClaim => |state, key, _, new| state.resource_claim_changed(key, new);
    Node => SchedulerCache::node_changed;
    Pod => SchedulerCache::pod_changed;
}
