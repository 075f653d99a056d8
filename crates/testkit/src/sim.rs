//! A machine room that a seed describes wholly: its time, randomness, disks and network.

pub mod disk;
pub mod event_queue;
pub mod network;
pub mod rng;

pub use disk::{Cut, SimDisk};
pub use event_queue::Agenda;
pub use network::Network;
pub use rng::Rng;
