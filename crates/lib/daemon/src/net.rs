//! Networking that all daemons share: TLS, the HTTP and gRPC server, and client channels.

pub mod authority_fixup;
pub mod channel;
pub mod connection_limit;
pub(crate) mod connection_pool;
pub mod dialer;
pub mod health_endpoints;
pub mod host_port;
pub mod http_client;
pub(crate) mod inline_executor;
pub mod optional_listener;
pub(crate) mod reflection;
pub mod server;
mod server_urls;
pub mod tls;
pub mod tls_policy;
pub(crate) mod write_coalescing;
