//! The reverse tunnel through which an API server reaches a node and its pods. See ADR 42.
//!
//! A node agent sends `GET /tunnel` to each API server, which upgrades the connection. Then the
//! roles change: the API server is an HTTP/2 client, and each of its `CONNECT` streams is one TCP
//! connection to the node agent or to a pod.
//!
//! - [`server`]: the API server's tunnels, by node name.
//! - [`agent`]: keeps a node's tunnels open.
//! - `relay`: the node's end of one tunnel.
//! - `protocol`: what both ends agree on.
//!
//! Counterparts: Konnectivity (KEP-1281) and k3s' remotedialer.

pub mod agent;
mod protocol;
mod relay;
pub mod server;

pub use protocol::{PATH, PodTarget, ServerId, Target, UNAVAILABLE_CONDITION};
pub use relay::Resolver;
