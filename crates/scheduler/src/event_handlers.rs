//! The kinds that placements depend on, and how the world hears of them: from a cache that follows them, or by one
//! reading of the whole cluster.

use std::sync::Arc;

use client::client::Scope;
use client::informer::CacheBuilder;
use client::{Cache, Client, Error, Key, Select};
use k8s_openapi::api::core::v1::{
    Namespace, Node, PersistentVolume, PersistentVolumeClaim, Service,
};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::api::resource::v1::{DeviceClass, ResourceClaim, ResourceSlice};
use k8s_openapi::api::storage::v1::{
    CSIDriver, CSINode, CSIStorageCapacity, StorageClass, VolumeAttachment,
};

use crate::cache::World;
use crate::framework::slim_pod::{NODE, POD, Pod};

/// Tells the world of an object: its key, what it was and what it is.
type Tell<T> = fn(&mut World, &Key, Option<&T>, Option<&Arc<T>>);
/// Lets somebody tell the world something.
pub type Hear = dyn Fn(&mut dyn FnMut(&mut World)) + Send + Sync;

macro_rules! kinds {
    ($($kind:ty => $tell:expr;)*) => {
        /// A cache that follows all of them; `whole_nodes` where extenders are to be shown these.
        #[must_use]
        pub fn follow(client: &Client, whole_nodes: bool) -> CacheBuilder {
            Cache::builder(client.clone())$(.kind::<$kind>(Select::all()))*
                .kind::<Service>(Select::many().project(&["spec.selector"]))
                .kind::<Pod>(Select::many().project(&POD))
                .kind::<Node>(Select::many().project(if whole_nodes { &[] } else { &NODE }))
        }

        /// Tells the world of each change.
        pub fn listen(cache: &Cache, hear: &Arc<Hear>) {
            $({
                let (hear, tell): (_, Tell<$kind>) = (hear.clone(), $tell);
                cache.on_change::<$kind>(move |change| {
                    let (old, new) = (change.old_as(), change.new_shared());
                    hear(&mut |world| tell(world, change.key, old, new.as_ref()));
                });
            })*
        }

        /// Tells the world of all that the cache holds; what it hears twice counts once.
        pub fn catch_up(cache: &Cache, world: &mut World) {
            $({
                let tell: Tell<$kind> = $tell;
                // One by one: all of them parsed at once would be ten times what is kept.
                for key in cache.keys(<$kind as k8s_openapi::Resource>::KIND) {
                    tell(world, &key, None, cache.at::<$kind>(&key).as_ref());
                }
            })*
        }

        /// Reads the whole cluster once.
        ///
        /// # Errors
        /// When something can't be listed.
        pub async fn survey(client: &Client, world: &mut World) -> Result<(), Error> {
            $({
                let tell: Tell<$kind> = $tell;
                for object in client.list::<$kind>(&Scope::default()).await?.0 {
                    let key = Key::of(&object.metadata);
                    tell(world, &key, None, Some(&Arc::new(object)));
                }
            })*
            Ok(())
        }
    };
}

// Each after those that it refers to.
kinds! {
    Namespace => |world, key, _, new| world.namespace_changed(key, new.map(|n| &**n));
    PodDisruptionBudget => |world, key, _, new| world.budget_changed(key, new.map(|n| &**n));
    Service => |world, key, _, new| world.service_changed(key, new.map(|n| &**n));
    StorageClass => |world, key, _, new| world.class_changed(key, new.map(|n| &**n));
    PersistentVolume => |world, key, _, new| world.volume_changed(key, new.map(|n| &**n));
    PersistentVolumeClaim => |world, key, _, new| world.claim_changed(key, new.map(|n| &**n));
    CSIDriver => |world, key, _, new| world.driver_changed(key, new.map(|n| &**n));
    CSIStorageCapacity => |world, key, _, new| world.room_changed(key, new.map(|n| &**n));
    CSINode => |world, key, _, new| world.drivers_changed(key, new.map(|n| &**n));
    VolumeAttachment => |world, key, _, new| world.attachment_changed(key, new.map(|n| &**n));
    DeviceClass => |world, key, _, new| world.device_class_changed(key, new);
    ResourceSlice => |world, key, _, new| world.device_slice_changed(key, new);
    ResourceClaim => |world, key, _, new| world.device_claim_changed(key, new);
    Node => World::node_changed;
    Pod => World::pod_changed;
}
