//! The node's part in Services of type LoadBalancer.

pub(crate) mod candidacy;
pub(crate) mod l2;
