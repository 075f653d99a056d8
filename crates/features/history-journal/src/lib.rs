//! The file in which an API server keeps the history of changes, and the [`summary`] of a change.
//!
//! The API server decides which writes get a [`Record`], and encrypts the versions of their objects.
//! The [`Journal`] stores both, and decides what to drop when it is full.

mod journal;
mod record;
pub mod summary;

pub use journal::{Batch, Checkpoint, Journal, JournalError, Scan};
pub use record::{Record, bounded, scope_of};
