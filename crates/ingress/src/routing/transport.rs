//! How a route's requests travel to its backends: buffering, HTTP version and retries.

use std::time::Duration;

use http::{StatusCode, Version};

/// The default of ingress-nginx's `proxy-next-upstream-tries`.
pub(crate) const DEFAULT_ATTEMPTS: usize = 3;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Transport {
    pub(crate) request_buffering: RequestBuffering,
    /// Whether a response is read ahead of a slow client.
    pub(crate) buffers_responses: bool,
    /// The longest silence within a response body or a WebSocket.
    pub(crate) idle_timeout: Option<Duration>,
    /// For backends that do not speak HTTP/2.
    pub(crate) http1_version: Version,
    pub(crate) retries: RetryPolicy,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RequestBuffering {
    Off,
    /// The backend gets a request once its body is complete. A larger body goes to a file.
    On {
        memory_bytes: u64,
    },
}

/// When a request goes to another endpoint. nginx: `proxy_next_upstream`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RetryPolicy {
    pub(crate) on_error: bool,
    pub(crate) on_timeout: bool,
    pub(crate) on_statuses: Vec<StatusCode>,
    /// Whether a backend may get a POST or PATCH that another one has received.
    pub(crate) repeats_non_idempotent: bool,
    /// Including the first.
    pub(crate) attempts: usize,
    /// No attempt starts later than this after the first.
    pub(crate) period: Option<Duration>,
}

impl Default for Transport {
    fn default() -> Self {
        Self {
            request_buffering: RequestBuffering::Off,
            buffers_responses: false,
            idle_timeout: None,
            http1_version: Version::HTTP_11,
            retries: RetryPolicy::default(),
        }
    }
}

impl Default for RetryPolicy {
    fn default() -> Self {
        Self {
            on_error: true,
            on_timeout: false,
            on_statuses: Vec::new(),
            repeats_non_idempotent: false,
            attempts: DEFAULT_ATTEMPTS,
            period: None,
        }
    }
}
