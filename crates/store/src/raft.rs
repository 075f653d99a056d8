//! Raft consensus: the node, the replicated state machine and the peer transport.

pub mod node;
pub mod replica;
pub mod request;
pub mod transport;
