//! All annotations in the domain `ironclad.io`.
//!
//! An option is what a user sets. It is declared with the type of its value, so all components read
//! it in the same way. A record is a note that a component leaves on one of Kubernetes' own kinds.
//! New state belongs in the status of a kind in `kinds` instead.

mod option;
mod table;
mod warnings;

pub use option::{Annotated, Bytes, Format, LinkedFolder, RestartLimit, UserOption};
pub use table::*;
pub use warnings::warnings;
