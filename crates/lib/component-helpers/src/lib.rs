//! The rules about objects that the API server shares with the scheduler, the controllers and the
//! node agent. They are apart from `api`, so that a change there rebuilds only the API server.
//!
//! - [`pod_resources`] computes a pod's effective requests and limits, and [`qos`] its QoS class.
//! - [`quota`] computes ResourceQuota usage.
//! - [`pod_defaults`] applies the defaults of pods, including static pods.
//! - [`pod_security`] evaluates the Pod Security Standards.
//! - [`dns_policy`] selects a pod's resolver.
//! - [`node_affinity`] validates node affinities and node selectors.
//! - [`label_selector`] evaluates label selectors, and [`network_policy`] NetworkPolicies.
//! - [`rollout`] decides whether a rollout is complete.
//! - [`cron`] parses CronJob schedules.
//! - [`ingress_annotations`] classifies the annotations of other Ingress controllers.
//!
//! This crate has no clock or randomness, and reads only the time zone database.
//! Upstream: `k8s.io/component-helpers`.

pub mod cron;
pub mod device_taints;
pub mod dns_policy;
pub mod ingress_annotations;
pub mod label_selector;
pub mod network_policy;
pub mod node_affinity;
pub mod pod_defaults;
pub mod pod_resources;
pub mod pod_security;
pub mod qos;
pub mod quota;
pub mod rollout;
