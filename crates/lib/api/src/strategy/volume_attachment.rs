//! The VolumeAttachment strategy: a status update cannot change the finalizers or other metadata.

use crate::resource::Strategy;

pub(crate) const STRATEGY: Strategy =
    Strategy { returns_deleted: true, ..Strategy::RESET_METADATA_FOR_STATUS };
