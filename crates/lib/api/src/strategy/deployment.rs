//! The Deployment strategy: a status update cannot change labels.

use crate::resource::{StatusMetadata, Strategy};

pub(crate) const STRATEGY: Strategy = Strategy {
    status_metadata: StatusMetadata::Restore(&["labels"]),
    status_reset_fields: &[&["f:metadata", "f:labels"]],
    ..Strategy::DEFAULT
};
