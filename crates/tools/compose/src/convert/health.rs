//! `healthcheck`, merged with the image's `HEALTHCHECK` field by field, as Docker does.

use serde_json::{Value, json};

use super::container::Environment;
use super::manifest::escape_dollars;
use crate::item::Fields;
use crate::observed::Image;

/// Docker's defaults.
const DEFAULT_INTERVAL_SECONDS: u32 = 30;
const DEFAULT_TIMEOUT_SECONDS: u32 = 30;
const DEFAULT_RETRIES: u32 = 3;

/// How often a new container is checked by default, so that it is ready soon.
const START_INTERVAL_SECONDS: u32 = 2;

const NANOS_PER_SECOND: u64 = 1_000_000_000;

/// Times are in seconds.
pub(super) struct HealthCheck {
    command: Vec<String>,
    interval: u32,
    timeout: u32,
    start_period: u32,
    start_interval: u32,
    retries: u32,
}

impl HealthCheck {
    pub(super) fn read(
        service: &Fields<'_>,
        image: Option<&Image>,
        environment: &mut Environment,
    ) -> Option<Self> {
        let own = service.fields("healthcheck");
        let own = own.as_ref();
        let inherited =
            image.and_then(|image| image.config.healthcheck.clone()).unwrap_or_default();

        let choose = |own: Option<u32>, inherited: u32, default: u32| {
            own.into_iter().chain([inherited]).find(|value| *value > 0).unwrap_or(default)
        };
        let seconds = |key, nanos: u64, default| {
            let inherited = nanos.div_ceil(NANOS_PER_SECOND).try_into().unwrap_or(0);
            choose(own.and_then(|own| own.seconds(key)), inherited, default)
        };
        let mut check = Self {
            command: Vec::new(),
            interval: seconds("interval", inherited.interval, DEFAULT_INTERVAL_SECONDS),
            timeout: seconds("timeout", inherited.timeout, DEFAULT_TIMEOUT_SECONDS),
            start_period: seconds("start_period", inherited.start_period, 0),
            start_interval: seconds(
                "start_interval",
                inherited.start_interval,
                START_INTERVAL_SECONDS,
            ),
            retries: choose(
                own.and_then(|own| own.number("retries")),
                inherited.retries,
                DEFAULT_RETRIES,
            ),
        };

        let test = own.and_then(|own| own.get("test"));
        if own.is_some_and(|own| own.is_true("disable")) {
            return None;
        }
        let words = match &test {
            Some(test) => match test.short_form() {
                Some(line) => vec!["CMD-SHELL", line],
                None => own?.texts("test"),
            },
            None => inherited.test.iter().flatten().map(String::as_str).collect(),
        };

        let mut argument = |word: &str| match &test {
            Some(test) => environment.argument(test, word),
            None => escape_dollars(word),
        };
        check.command = match words.split_first()? {
            (&"CMD", command) if !command.is_empty() => {
                command.iter().map(|word| argument(word)).collect()
            }
            (&"CMD-SHELL", line) => {
                vec!["/bin/sh".to_owned(), "-c".to_owned(), argument(&line.join(" "))]
            }
            (&"NONE", _) => return None,
            _ => return test?.expect(None, "CMD, CMD-SHELL or NONE at its start"),
        };
        Some(check)
    }

    /// Returns the seconds after which Docker has called a new container healthy or unhealthy.
    pub(super) fn deadline_seconds(&self) -> u32 {
        let checks = self.retries.saturating_mul(self.interval.saturating_add(self.timeout));
        self.start_period.saturating_add(checks)
    }

    fn probe(&self, period: u32, failures: u32) -> Value {
        json!({
            "exec": {"command": self.command},
            "periodSeconds": period, "timeoutSeconds": self.timeout, "failureThreshold": failures,
        })
    }

    /// As in Compose, these restart no container.
    pub(super) fn add_probes(&self, container: &mut Value) {
        container["readinessProbe"] = self.probe(self.interval, self.retries);
        if self.interval > self.start_interval {
            let attempts = self.deadline_seconds().div_ceil(self.start_interval);
            container["startupProbe"] = self.probe(self.start_interval, attempts);
        }
    }

    /// Replaces an unhealthy container. Call it after [`Self::add_probes`].
    pub(super) fn add_liveness_probe(&self, container: &mut Value) {
        let mut probe = self.probe(self.interval, self.retries);
        if container["startupProbe"].is_null() {
            probe["initialDelaySeconds"] = self.start_period.into();
        }
        container["livenessProbe"] = probe;
    }
}
