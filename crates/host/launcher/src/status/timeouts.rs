//! The time limits of probes.

use std::time::Duration;

use anyhow::Context as _;

/// Time limit of a request to the API server. It allows for a failover to another one.
pub(super) const API_TIMEOUT: Duration = Duration::from_secs(8);

/// Time limit of a DNS query or a request to a Service.
pub(super) const NETWORK_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) async fn with_timeout<T>(
    timeout: Duration,
    work: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    tokio::time::timeout(timeout, work).await.ok().context("timed out")?
}
