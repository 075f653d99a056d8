//! An HTTP load generator that counts successful requests and records every failure.

use std::io::ErrorKind;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use k8s_openapi::api::core::v1::Service;
use serde_json::json;
use testkit::wait::eventually;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

use crate::ClusterWatcher;

/// Number of concurrent clients.
const CLIENTS: usize = 4;

/// Delay between a client's requests.
const PAUSE: Duration = Duration::from_millis(5);

/// Timeout for one request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Error prefix for requests that failed after the connection was established.
const IN_FLIGHT_PREFIX: &str = "connected";

/// A dying backend can fail one request per client, and no test kills more than two backends.
const MAX_IN_FLIGHT_FAILURES: usize = 2 * CLIENTS;

/// Background HTTP traffic that runs until it is stopped.
pub struct LoadGenerator {
    stop: Arc<AtomicBool>,
    succeeded: Arc<AtomicU64>,
    clients: JoinSet<Vec<String>>,
}

/// Sends `GET path` over a new connection and returns the raw response.
///
/// # Errors
///
/// Fails on timeout or a status other than 200.
pub async fn fetch(address: &str, path: &str) -> anyhow::Result<String> {
    let deadline = Instant::now() + REQUEST_TIMEOUT;
    let connected = timeout_at(deadline, TcpStream::connect(address)).await;
    let mut stream = match connected.context("timed out connecting")? {
        // A reset follows a completed handshake. A rejected SYN is `ConnectionRefused`.
        Err(error) if error.kind() == ErrorKind::ConnectionReset => {
            return Err(error).context(IN_FLIGHT_PREFIX);
        }
        connected => connected.context("connect")?,
    };

    let exchange = async {
        let request = format!("GET {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await.context("send")?;

        let mut response = String::new();
        stream.read_to_string(&mut response).await.context("receive")?;
        ensure!(response.starts_with("HTTP/1.1 200 "), "answer {response:?}");
        Ok(response)
    };

    timeout_at(deadline, exchange)
        .await
        .context("timed out waiting for a response")
        .flatten()
        .context(IN_FLIGHT_PREFIX)
}

/// Creates a Service for the demo pods of `app` and returns its address once it responds.
///
/// # Errors
///
/// Fails on timeout.
pub async fn expose(watcher: &ClusterWatcher, app: &str) -> anyhow::Result<String> {
    let spec = json!({"selector": {"app": app}, "ports": [{"port": 8080}]});
    let metadata = json!({"name": app, "namespace": "default"});
    watcher.create::<Service>(json!({"metadata": metadata, "spec": spec})).await?;

    let service =
        watcher.wait_for("the Service", |watcher| watcher.get::<Service>("default", app)).await?;
    let ip = service["spec"]["clusterIP"].as_str().context("no cluster IP")?;
    let address = format!("{ip}:8080");
    eventually("the Service responds", async || fetch(&address, "/").await).await?;

    Ok(address)
}

impl LoadGenerator {
    /// Starts sending `GET /` to `address`.
    #[must_use]
    pub fn start(address: &str) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let succeeded = Arc::new(AtomicU64::new(0));
        let mut clients = JoinSet::new();

        for _ in 0..CLIENTS {
            let stop = stop.clone();
            let succeeded = succeeded.clone();
            let address = address.to_owned();

            clients.spawn(async move {
                let mut failures = Vec::new();
                while !stop.load(Ordering::Relaxed) {
                    match fetch(&address, "/").await {
                        Ok(_) => drop(succeeded.fetch_add(1, Ordering::Relaxed)),
                        Err(error) => failures.push(format!("{error:#}")),
                    }
                    tokio::time::sleep(PAUSE).await;
                }

                failures
            });
        }

        Self { stop, succeeded, clients }
    }

    /// Returns the number of successful requests.
    #[must_use]
    pub fn succeeded(&self) -> u64 {
        self.succeeded.load(Ordering::Relaxed)
    }

    /// Stops the load and prints the failures seen `during` a fault that kills backends.
    ///
    /// # Errors
    ///
    /// Fails if any request failed other than those in flight on a dying backend.
    pub async fn report(self, during: &str) -> anyhow::Result<()> {
        let LoadResults { succeeded, failures } = self.join_clients().await;
        println!("{during}: {succeeded} requests answered, {} failed {failures:?}", failures.len());

        let all_in_flight = failures.iter().all(|failure| failure.starts_with(IN_FLIGHT_PREFIX));
        ensure!(
            all_in_flight && failures.len() <= MAX_IN_FLIGHT_FAILURES,
            "requests failed: {during}"
        );

        Ok(())
    }

    async fn join_clients(self) -> LoadResults {
        self.stop.store(true, Ordering::Relaxed);
        let failures = self.clients.join_all().await.concat();
        LoadResults { succeeded: self.succeeded.load(Ordering::Relaxed), failures }
    }

    /// Stops the load and returns the number of successful requests.
    ///
    /// # Errors
    ///
    /// Fails if any request failed.
    pub async fn stop(self) -> anyhow::Result<u64> {
        let LoadResults { succeeded, failures } = self.join_clients().await;
        ensure!(
            failures.is_empty(),
            "{} requests failed beside {succeeded} answered: {:?}",
            failures.len(),
            failures.iter().take(5).collect::<Vec<_>>()
        );

        Ok(succeeded)
    }
}

/// What the clients observed until they were stopped.
struct LoadResults {
    /// The number of successful requests.
    succeeded: u64,
    /// A description of each failure.
    failures: Vec<String>,
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn request_is_in_flight_once_the_handshake_has_completed() {
        let backend = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = backend.local_addr().unwrap().to_string();

        // The backend dies with the connection in its accept queue, before the client runs again.
        let mut request = std::pin::pin!(fetch(&address, "/"));
        assert!(futures::poll!(&mut request).is_pending());
        drop(backend);

        let reset = format!("{:#}", request.await.unwrap_err());
        assert!(reset.starts_with(IN_FLIGHT_PREFIX), "{reset}");

        let rejected = format!("{:#}", fetch(&address, "/").await.unwrap_err());
        assert!(!rejected.starts_with(IN_FLIGHT_PREFIX), "{rejected}");
    }
}
