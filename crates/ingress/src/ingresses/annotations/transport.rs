//! The annotations of ingress-nginx for timeouts, buffering and retries, with its defaults.

use std::time::Duration;

use collect_btree::CollectBTree as _;
use http::{StatusCode, Version};
use well_known::annotations::TIMEOUT_SECONDS;

use super::{Reader, parse_size};
use crate::routing::route::{TIMEOUT_MAX, Timeouts};
use crate::routing::transport::{DEFAULT_ATTEMPTS, RequestBuffering, RetryPolicy, Transport};

/// Most forms and API calls fit, and so need no file.
const DEFAULT_BODY_MEMORY_BYTES: u64 = 64 << 10;

/// Bounds how often one request is repeated. It also stands for nginx's 0, which is no limit.
const ATTEMPTS_MAX: usize = 16;

const RETRY_STATUSES: [u16; 7] = [403, 404, 429, 500, 502, 503, 504];
const RETRY_CONDITIONS: &str = "off, or conditions such as \"error timeout http_503\"";

impl Reader<'_> {
    pub(super) fn timeouts(&mut self) -> Timeouts {
        let default = Timeouts::default();
        let own = self.option(&TIMEOUT_SECONDS).map(|timeout| timeout.min(TIMEOUT_MAX));
        Timeouts {
            connect: self.timeout("proxy-connect-timeout").unwrap_or(default.connect),
            send: self.timeout("proxy-send-timeout"),
            response: own.or(self.timeout("proxy-read-timeout")).unwrap_or(default.response),
            total: None,
        }
    }

    pub(super) fn transport(&mut self) -> Transport {
        let version = self.get("proxy-http-version", "1.0 or 1.1", |text| match text {
            "1.0" => Some(Version::HTTP_10),
            "1.1" => Some(Version::HTTP_11),
            _ => None,
        });
        let memory_bytes = self.get("client-body-buffer-size", "a size such as 1m", parse_size);

        // HTTP/1.0 cannot send a body of unknown length.
        let request_buffering = match self.flag("proxy-request-buffering") {
            Some(false) if version != Some(Version::HTTP_10) => RequestBuffering::Off,
            _ => RequestBuffering::On {
                memory_bytes: memory_bytes.unwrap_or(DEFAULT_BODY_MEMORY_BYTES),
            },
        };

        // `timeouts` reports an invalid value.
        let errors = self.errors.len();
        let idle_timeout = self.timeout("proxy-read-timeout");
        self.errors.truncate(errors);

        Transport {
            request_buffering,
            buffers_responses: self.is_on("proxy-buffering"),
            idle_timeout,
            http1_version: version.unwrap_or(Version::HTTP_11),
            retries: self.retries(),
        }
    }

    fn retries(&mut self) -> RetryPolicy {
        let conditions = self.get("proxy-next-upstream", RETRY_CONDITIONS, parse_retry_conditions);
        RetryPolicy {
            attempts: match self.number("proxy-next-upstream-tries") {
                None => DEFAULT_ATTEMPTS,
                Some(0) => ATTEMPTS_MAX,
                Some(tries) => ATTEMPTS_MAX.min(tries as usize),
            },
            period: self.timeout("proxy-next-upstream-timeout"),
            ..conditions.unwrap_or(RetryPolicy { on_timeout: true, ..RetryPolicy::default() })
        }
    }

    /// Zero stands for no limit.
    fn timeout(&mut self, name: &str) -> Option<Duration> {
        self.seconds(name).map(|timeout| if timeout.is_zero() { TIMEOUT_MAX } else { timeout })
    }
}

fn parse_retry_conditions(text: &str) -> Option<RetryPolicy> {
    let never = RetryPolicy { on_error: false, ..RetryPolicy::default() };
    let mut policy = never.clone();

    for condition in text.split_whitespace().collect_set() {
        match condition {
            "off" => return Some(never),
            "error" | "invalid_header" => policy.on_error = true,
            "timeout" => policy.on_timeout = true,
            "non_idempotent" => policy.repeats_non_idempotent = true,
            _ => {
                let status: StatusCode = condition.strip_prefix("http_")?.parse().ok()?;
                if !RETRY_STATUSES.contains(&status.as_u16()) {
                    return None;
                }
                policy.on_statuses.push(status);
            }
        }
    }
    Some(policy)
}
