//! Outbound connections from the API server to node agents, Services and webhooks.

pub(crate) mod kubeconfig_webhook;
mod network_policy;
pub(crate) mod node_client;
pub(crate) mod node_dialer;
mod node_tls;
pub(crate) mod review_client;
pub(crate) mod service_resolver;
pub(crate) mod webhook;
