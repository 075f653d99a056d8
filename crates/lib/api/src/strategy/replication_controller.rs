//! The ReplicationController strategy: a delete orphans the pods by default.

use crate::resource::{GarbageCollectionPolicy, Strategy};

pub(crate) const STRATEGY: Strategy =
    Strategy { garbage_collection: GarbageCollectionPolicy::OrphanDependents, ..Strategy::DEFAULT };
