//! A steady load on an address, which counts every request and remembers every failure.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use k8s_openapi::api::core::v1::Service;
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

use crate::Seen;
use crate::store_cluster::soon;

/// How many clients ask at the same time.
const CLIENTS: usize = 4;
/// The pause of a client between two requests.
const PAUSE: Duration = Duration::from_millis(5);
/// How long an answer may take.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
/// How the failure of a request begins whose connection a server had taken.
const TAKEN: &str = "connected";
/// A dying backend can take one request of each client with it, and no fault here kills more than two.
const TAKEN_MAX: usize = 2 * CLIENTS;

/// A load that goes on until it is stopped.
pub struct Load {
    stop: Arc<AtomicBool>,
    answered: Arc<AtomicU64>,
    clients: JoinSet<Vec<String>>,
}

/// The answer of a web server to `GET path`, over a connection of its own.
///
/// # Errors
/// When there is none, or its status is not 200.
pub async fn fetch(address: &str, path: &str) -> anyhow::Result<String> {
    let deadline = Instant::now() + ANSWER_TIMEOUT;
    let connected = timeout_at(deadline, TcpStream::connect(address)).await;
    let mut stream = connected.context("no connection in time")?.context("connect")?;
    let asking = async {
        let request = format!("GET {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await.context("send")?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await.context("receive")?;
        ensure!(answer.starts_with("HTTP/1.1 200 "), "answer {answer:?}");
        Ok(answer)
    };
    timeout_at(deadline, asking).await.context("no answer in time").flatten().context(TAKEN)
}

/// Puts a Service before the demo pods of `app`, and returns its address once it answers.
///
/// # Errors
/// When it never does.
pub async fn expose(seen: &Seen, app: &str) -> anyhow::Result<String> {
    let spec = json!({"selector": {"app": app}, "ports": [{"port": 8080}]});
    let metadata = json!({"name": app, "namespace": "default"});
    seen.create::<Service>(json!({"metadata": metadata, "spec": spec})).await?;
    let service = seen.until("the Service", |seen| seen.one::<Service>("default", app)).await?;
    let ip = service["spec"]["clusterIP"].as_str().context("no cluster IP")?;
    let address = format!("{ip}:8080");
    soon("the Service answers", async || fetch(&address, "/").await).await?;
    Ok(address)
}

impl Load {
    /// Starts asking `address` for `/`.
    #[must_use]
    pub fn start(address: &str) -> Self {
        let (stop, answered) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
        let mut clients = JoinSet::new();
        for _ in 0..CLIENTS {
            let (stop, answered, address) = (stop.clone(), answered.clone(), address.to_owned());
            clients.spawn(async move {
                let mut failures = Vec::new();
                while !stop.load(Ordering::Relaxed) {
                    match fetch(&address, "/").await {
                        Ok(_) => drop(answered.fetch_add(1, Ordering::Relaxed)),
                        Err(error) => failures.push(format!("{error:#}")),
                    }
                    tokio::time::sleep(PAUSE).await;
                }
                failures
            });
        }
        Self { stop, answered, clients }
    }

    /// How many requests have been answered well.
    #[must_use]
    pub fn answered(&self) -> u64 {
        self.answered.load(Ordering::Relaxed)
    }

    /// Stops, and prints how many requests failed `during` a fault that kills backends.
    ///
    /// # Errors
    /// When any failed but those that a backend had taken when it died.
    pub async fn report(self, during: &str) -> anyhow::Result<()> {
        let (answered, failures) = self.end().await;
        println!("{during}: {answered} requests answered, {} failed {failures:?}", failures.len());
        let taken = failures.iter().all(|failure| failure.starts_with(TAKEN));
        ensure!(taken && failures.len() <= TAKEN_MAX, "requests failed: {during}");
        Ok(())
    }

    async fn end(self) -> (u64, Vec<String>) {
        self.stop.store(true, Ordering::Relaxed);
        let failures = self.clients.join_all().await.concat();
        (self.answered.load(Ordering::Relaxed), failures)
    }

    /// Stops, and returns how many requests were answered.
    ///
    /// # Errors
    /// When any request failed, with the reasons.
    pub async fn stop(self) -> anyhow::Result<u64> {
        let (answered, failures) = self.end().await;
        ensure!(
            failures.is_empty(),
            "{} requests failed beside {answered} answered: {:?}",
            failures.len(),
            failures.iter().take(5).collect::<Vec<_>>()
        );
        Ok(answered)
    }
}
