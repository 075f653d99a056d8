//! Raft consensus: the node, the replica that drives it on top of the WAL, and the peer transport.

pub mod node;
pub mod replica;
pub mod request;
pub mod transport;
