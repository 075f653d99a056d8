//! The Event strategy, for both API groups: Events expire, and the garbage collector ignores them.

use crate::resource::{GarbageCollectionPolicy, Strategy};

pub(crate) const STRATEGY: Strategy = Strategy {
    expires: true,
    garbage_collection: GarbageCollectionPolicy::Unsupported,
    ..Strategy::DEFAULT
};
