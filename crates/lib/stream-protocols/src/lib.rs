//! The server side of Kubernetes' streaming protocols. Upstream: `k8s.io/kubelet/pkg/cri/streaming`.
//!
//! [`upgrade`] switches an HTTP connection to WebSocket or SPDY. [`remotecommand`] and [`portforward`]
//! then relay it to a node agent's gRPC service. The caller authorizes the request and finds the node.

pub mod fuzzing;
pub mod portforward;
pub mod remotecommand;
mod spdy;
pub mod upgrade;
