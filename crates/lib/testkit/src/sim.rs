//! Deterministic simulation: time, randomness, disks and network, all derived from one seed.

pub mod disk;
pub mod event_queue;
pub mod network;
pub mod rng;

pub use disk::{PowerLoss, SimDisk};
pub use event_queue::EventQueue;
pub use network::Network;
pub use rng::Rng;
