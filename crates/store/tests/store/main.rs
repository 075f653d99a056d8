//! Tests of the store through its public interface. They share one binary to save link time.
#![allow(clippy::unwrap_used)] // Clippy does not recognize test helpers as test code.

mod data_loss;
mod fence;
mod full_disk;
mod model;
mod power_loss;
mod reopen;
mod running_store;
mod simulation;
mod watch;
