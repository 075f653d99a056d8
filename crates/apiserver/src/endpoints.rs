//! The network endpoints of the API server: Kubernetes REST and Ironclad gRPC.
//!
//! Upstream: `k8s.io/apiserver/pkg/endpoints`.

pub(crate) mod aggregator;
pub(crate) mod discovery;
pub(crate) mod grpc;
pub(crate) mod request_info;
pub(crate) mod rest;
pub(crate) mod streaming;
