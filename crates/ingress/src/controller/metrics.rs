//! Watches the validity of the certificates that routes name, through metrics and events.

use std::time::Duration;

use jiff::Timestamp;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;

use crate::routing::builder::TableBuilder;

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Labels {
    secret: String,
}

#[derive(Default)]
pub(super) struct CertificateMonitor {
    expiry: Family<Labels, Gauge>,
    overdue: Family<Labels, Gauge>,
}

impl CertificateMonitor {
    pub(super) fn new(registry: &daemon::Metrics) -> Self {
        let monitor = Self::default();
        let help = "When the certificate of a TLS Secret expires, or 0 if it is missing or invalid";
        registry.register(
            "ingress_certificate_expiration_timestamp_seconds",
            help,
            monitor.expiry.clone(),
        );
        let help = "Whether a certificate is missing, or in the last fifth and the last 14 days of its lifetime";
        registry.register("ingress_certificate_overdue", help, monitor.overdue.clone());
        monitor
    }

    /// Sets the metrics, and adds a problem for each certificate that should have been renewed.
    /// Returns the time until the next one is in that state.
    pub(super) fn update(&self, table: &mut TableBuilder, now: Timestamp) -> Duration {
        self.expiry.clear();
        self.overdue.clear();
        let mut next_seconds = u64::MAX;

        for (secret, usage) in &table.certificates {
            let labels = Labels { secret: secret.to_string() };
            let certificate = usage.certificate.as_ref();
            let remaining =
                certificate.map_or(0, |certificate| certificate.overdue_at() - now.as_second());
            self.expiry
                .get_or_create(&labels)
                .set(certificate.map_or(0, |certificate| certificate.not_after));
            self.overdue.get_or_create(&labels).set((remaining <= 0).into());

            if remaining > 0 {
                next_seconds = next_seconds.min(remaining.unsigned_abs());
            } else if let Some(expiry) = certificate
                .and_then(|certificate| Timestamp::from_second(certificate.not_after).ok())
            {
                let verb = if expiry <= now { "expired" } else { "expires" };
                let message =
                    format!("The certificate in Secret {:?} {verb} at {expiry}.", secret.name);
                usage
                    .origins
                    .iter()
                    .for_each(|origin| table.problems.add(origin, "CertificateExpiring", &message));
            }
        }
        Duration::from_secs(next_seconds)
    }
}
