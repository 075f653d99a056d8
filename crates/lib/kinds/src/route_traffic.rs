//! What the visitors of one Ingress or route have recently got from one host.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::condition::Time;
use crate::object_name::ObjectName;

/// The most routes that a host reports.
pub const MAX_ROUTES: usize = 128;

/// The period, in seconds, that the numbers of a [`RouteTraffic`] cover.
pub const PERIOD_SECONDS: u32 = 300;

/// The requests for one Ingress or route in the last five minutes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct RouteTraffic {
    /// The Ingress, HTTPRoute or GRPCRoute.
    pub route: ObjectName,
    /// The number of requests.
    pub requests: u32,
    /// The number of those that ended in a server error, a timeout, a truncation or a redirect loop.
    pub errors: u32,
    /// The mean time until the headers of the response, in microseconds.
    pub mean_latency_micros: u32,
    /// When a request last succeeded, by the host's clock. A 4xx or a redirect to HTTPS does not count.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_success_time: Option<Time>,
    /// The same for each of its Services, by name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub service_success_times: BTreeMap<String, Time>,
    /// How the latest requests fail, if they do.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failure: Option<RouteFailure>,
}

/// How the latest requests of a route fail.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct RouteFailure {
    /// The most frequent kind of failure.
    pub kind: FailureKind,
    /// Its most frequent HTTP status. 499 stands for a client that gave up.
    pub status: u16,
    /// The share of the latest requests that failed.
    pub percent: u8,
    /// When a request last failed, by the host's clock.
    pub last_time: Time,
    /// The name of the Service whose requests fail, if the route's others work.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service: Option<String>,
}

/// The ways in which a request fails.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema,
)]
pub enum FailureKind {
    /// The response has a status of 500 or more.
    ServerError,
    /// The client or the proxy gave up waiting.
    Timeout,
    /// The backend sent less of the response than it had announced.
    Truncated,
    /// The response is a redirect that leads back to the request.
    RedirectLoop,
    /// A URL that used to work is now rejected or not found.
    Rejected,
}
