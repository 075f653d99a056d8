//! Why a move stalls or fails.

use kinds::volume_move::MoveReason;

/// The reason and the message of a condition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Cause {
    pub(super) reason: MoveReason,
    pub(super) message: String,
}

impl Cause {
    pub(super) fn new(reason: MoveReason, message: impl Into<String>) -> Self {
        Self { reason, message: message.into() }
    }
}
