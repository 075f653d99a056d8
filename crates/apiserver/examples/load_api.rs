//! A load generator for any Kubernetes API server. It measures throughput, latency and server
//! resource usage.
//!
//! `load_api HOST:PORT PKI_DIRECTORY OPERATION [name=value…]` connects as the administrator with
//! HTTP/2 over TLS 1.3 and prints one Markdown table row. The operations are:
//!
//! - `create`, `get`, `patch` (a merge patch of one label), `delete`, `list`: runs `clients`
//!   concurrent clients on objects of `kind`, for `seconds` or for `count` requests. For `get`,
//!   `patch` and `delete`, first run `create` with the same `count` and `from`.
//! - `renew`: renews one Lease per client with a merge patch.
//! - `watch`: counts the events that `watchers` receive while `clients` create ConfigMaps.
//! - `latency`: measures the time from a create's response to its event at each of `watchers`.
//! - `hold`: measures server usage while `watchers` are idle for `seconds`.
//! - `wait`: measures the time until `/readyz` succeeds.
//!
//! `accept` sets the media type. `idle` adds that many single-ConfigMap watches, like those of
//! nodes, during the load. `pids` lists the server processes whose CPU time per operation and
//! resident memory are reported. `goal` and `quoted` are copied into the last two columns.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context as _, bail};
use bytes::Bytes;
use daemon::Clock;
use http::Method;
use http_body_util::BodyExt as _;
use procfs::process::Process;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;

#[path = "load_api/connection.rs"]
mod connection;
#[path = "load_api/objects.rs"]
mod objects;

use connection::{ConnectionPool, Target};
use objects::{Kind, NAMESPACE};

/// How long a server may take to start.
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

/// Timed runs start measuring after this warm-up.
const WARM_UP: Duration = Duration::from_millis(500);

/// Maximum number of watches per connection.
const WATCHES_PER_CONNECTION: usize = 250;

/// The command-line settings. The module documentation describes them.
#[derive(Clone)]
struct LoadConfig {
    operation: String,
    kind: Kind,
    clients: usize,
    watchers: usize,
    connections: usize,
    seconds: u64,
    count: Option<u64>,
    /// The number of the first object.
    from: u64,
    pids: Vec<u32>,
    idle: usize,
    accept: String,
    goal: String,
    quoted: String,
}

impl LoadConfig {
    fn parse(operation: String, args: impl Iterator<Item = String>) -> anyhow::Result<Self> {
        let mut config = Self {
            operation,
            kind: Kind::ConfigMap,
            clients: 64,
            watchers: 64,
            connections: 4,
            seconds: 5,
            count: None,
            from: 0,
            pids: Vec::new(),
            idle: 0,
            accept: "application/json".into(),
            goal: String::new(),
            quoted: String::new(),
        };

        for arg in args {
            let (name, value) = arg.split_once('=').context("name=value")?;
            match name {
                "kind" => {
                    config.kind = Kind::parse(value).context("pod, configmap, secret or lease")?
                }
                "clients" => config.clients = value.parse().context("clients")?,
                "watchers" => config.watchers = value.parse().context("watchers")?,
                "connections" => config.connections = value.parse().context("connections")?,
                "seconds" => config.seconds = value.parse().context("seconds")?,
                "count" => config.count = Some(value.parse().context("count")?),
                "from" => config.from = value.parse().context("from")?,
                "pids" => {
                    config.pids = value.split(',').map(str::parse).collect::<Result<_, _>>()?
                }
                "idle" => config.idle = value.parse().context("idle")?,
                "accept" => config.accept = value.to_owned(),
                "goal" => config.goal = value.to_owned(),
                "quoted" => config.quoted = value.to_owned(),
                _ => bail!("unknown setting {name:?}"),
            }
        }

        Ok(config)
    }

    fn connection_count(&self) -> usize {
        self.connections.min(self.clients)
    }
}

#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

// The generator competes with the servers for CPU, and two threads would spend a third of their
// time waking each other.
#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    let mut args = std::env::args().skip(1);
    let usage = "usage: load_api HOST:PORT PKI_DIRECTORY OPERATION [name=value…]";
    let address = args.next().context(usage)?;
    let pki = args.next().context(usage)?;
    let config = LoadConfig::parse(args.next().context(usage)?, args)?;
    let target = Target::new(&address, pki.as_ref(), &config.accept)?;
    let idle = LoadConfig { watchers: config.idle, ..config.clone() };

    let _idle = match config.idle {
        0 => JoinSet::new(),
        _ => start_watchers(&idle, &target, |_| |_: &[u8]| true).await?,
    };

    match config.operation.as_str() {
        "create" | "get" | "patch" | "delete" | "list" | "renew" => {
            run_requests(&config, &target).await
        }
        "watch" => run_watch(&config, &target).await,
        "latency" => run_latency(&config, &target).await,
        "hold" => run_hold(&config, &target).await,
        "wait" => wait_until_ready(&config, &target).await,
        other => bail!("unknown operation {other:?}"),
    }
}

fn object_name(number: u64) -> String {
    format!("load-{number:08}")
}

/// Creates the namespace and default service account that pods need, so that no controller has to
/// run.
async fn ensure_namespace(pool: &ConnectionPool) -> anyhow::Result<()> {
    let accounts = format!("/api/v1/namespaces/{NAMESPACE}/serviceaccounts");
    for (path, kind, name) in [
        ("/api/v1/namespaces", "Namespace", NAMESPACE),
        (accounts.as_str(), "ServiceAccount", "default"),
    ] {
        let body = format!(
            "{{\"apiVersion\":\"v1\",\"kind\":\"{kind}\",\"metadata\":{{\"name\":\"{name}\"}}}}"
        );
        let created = pool.send(0, Method::POST, path, body.into()).await?.status();
        anyhow::ensure!(matches!(created.as_u16(), 201 | 409), "{path}: {created}");
    }

    Ok(())
}

/// State shared by all clients of a run.
struct Run {
    config: LoadConfig,
    pool: ConnectionPool,
    clock: Clock,
    /// The sequence number of the next operation.
    next: AtomicU64,
    /// Whether the warm-up is over and requests are being measured.
    measuring: AtomicBool,
    /// When a timed run ends.
    end: Duration,
}

impl Run {
    async fn begin(config: &LoadConfig, target: &Target) -> anyhow::Result<Arc<Self>> {
        let pool = target.connect(config.connection_count()).await?;
        ensure_namespace(&pool).await?;

        let clock = Clock::system();
        let end = clock.monotonic() + WARM_UP + Duration::from_secs(config.seconds);
        let measuring = AtomicBool::new(config.count.is_some());

        Ok(Arc::new(Self {
            config: config.clone(),
            pool,
            clock,
            next: AtomicU64::new(0),
            measuring,
            end,
        }))
    }

    /// Returns the next operation's sequence number, or `None` when the run is over.
    fn next_operation(&self) -> Option<u64> {
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        match self.config.count {
            Some(count) => (number < count).then_some(number),
            None => (self.clock.monotonic() < self.end).then_some(number),
        }
    }

    /// Performs one operation as the given client.
    async fn run_operation(&self, client: usize, number: u64) -> anyhow::Result<()> {
        let config = &self.config;
        let path = self.config.kind.path();

        // Scatter consecutive requests across the key space.
        let existing = config.from + number.wrapping_mul(7919) % OBJECT_COUNT;
        let send = |method, path, body| self.pool.request(client, method, path, body);
        match config.operation.as_str() {
            "create" => {
                let body = config.kind.body(&object_name(config.from + number));
                send(Method::POST, &path, body).await?
            }
            "get" => {
                send(Method::GET, &format!("{path}/{}", object_name(existing)), Bytes::new())
                    .await?
            }
            "patch" => {
                let body = format!("{{\"metadata\":{{\"labels\":{{\"round\":\"{number}\"}}}}}}");
                send(Method::PATCH, &format!("{path}/{}", object_name(existing)), body.into())
                    .await?
            }
            "delete" => {
                let path = format!("{path}/{}", object_name(config.from + number));
                send(Method::DELETE, &path, DELETE_WITHOUT_GRACE_PERIOD).await?
            }
            "list" => send(Method::GET, &path, Bytes::new()).await?,
            // `renew`: derive `renewTime` from the sequence number, so that every patch changes the
            // Lease.
            _ => {
                let seconds = number / 1_000_000 % 60;
                let micros = number % 1_000_000;
                let body = format!(
                    "{{\"spec\":{{\"renewTime\":\"2026-01-02T00:00:{seconds:02}.{micros:06}Z\"}}}}"
                );
                let path = format!("{}/{}", Kind::Lease.path(), object_name(client as u64));

                send(Method::PATCH, &path, body.into()).await?
            }
        };

        Ok(())
    }
}

/// The number of objects that `get` and `patch` choose from.
const OBJECT_COUNT: u64 = 1000;
/// `DeleteOptions` that remove a pod immediately.
const DELETE_WITHOUT_GRACE_PERIOD: Bytes = Bytes::from_static(
    b"{\"apiVersion\":\"v1\",\"kind\":\"DeleteOptions\",\"gracePeriodSeconds\":0}",
);

/// Runs the operations that consist of independent requests, and reports their latencies.
async fn run_requests(config: &LoadConfig, target: &Target) -> anyhow::Result<()> {
    let run = Run::begin(config, target).await?;
    if config.operation == "renew" {
        for client in 0..config.clients {
            let body = Kind::Lease.body(&object_name(client as u64));
            let created = run.pool.send(client, Method::POST, &Kind::Lease.path(), body).await?;
            anyhow::ensure!(matches!(created.status().as_u16(), 201 | 409), "{}", created.status());
        }
    }

    let mut clients = JoinSet::new();
    for client in 0..config.clients {
        let run = run.clone();
        clients.spawn(async move {
            let mut latencies = Vec::new();
            while let Some(number) = run.next_operation() {
                let measuring = run.measuring.load(Ordering::Relaxed);
                let start = run.clock.monotonic();
                run.run_operation(client, number).await?;

                if measuring {
                    latencies.push(run.clock.monotonic() - start);
                }
            }

            anyhow::Ok(latencies)
        });
    }

    if config.count.is_none() {
        tokio::time::sleep(WARM_UP).await;
    }

    let cpu = cpu_time(config);
    let start = run.clock.monotonic();
    run.measuring.store(true, Ordering::Relaxed);

    let mut latencies = Vec::new();
    while let Some(completed) = clients.join_next().await {
        latencies.extend(completed??);
    }

    let usage =
        ResourceUsage { elapsed: run.clock.monotonic() - start, cpu: cpu_since(config, &cpu) };
    let completed = latencies.len();
    report(config, &mut latencies, completed, &usage);

    Ok(())
}

/// Starts the ConfigMap watches at the current revision, and returns once all are established.
async fn start_watchers<F>(
    config: &LoadConfig,
    target: &Target,
    on_chunk: impl Fn(usize) -> F,
) -> anyhow::Result<JoinSet<anyhow::Result<()>>>
where
    F: FnMut(&[u8]) -> bool + Send + 'static,
{
    let pool =
        Arc::new(target.connect(config.watchers.div_ceil(WATCHES_PER_CONNECTION).max(2)).await?);
    let resource_version = current_resource_version(&pool).await?;
    let mut watches = JoinSet::new();

    for watcher in 0..config.watchers {
        let pool = pool.clone();
        let (started, is_started) = oneshot::channel();
        let on_chunk = on_chunk(watcher);
        let mut path =
            format!("{}?watch=1&resourceVersion={resource_version}", Kind::ConfigMap.path());

        if config.idle > 0 {
            path += &format!("&fieldSelector=metadata.name%3Didle-{watcher}");
        }

        watches.spawn(async move { pool.watch(watcher, &path, started, on_chunk).await });
        is_started.await.context("a watch did not start")?;
    }

    Ok(watches)
}

/// Returns the current `resourceVersion`, from which a watch sees only new events.
async fn current_resource_version(pool: &ConnectionPool) -> anyhow::Result<String> {
    let path = format!("{}?limit=1", Kind::ConfigMap.path());
    let response = pool.send(0, Method::GET, &path, Bytes::new()).await?;
    let list: serde_json::Value =
        serde_json::from_slice(&response.into_body().collect().await?.to_bytes())?;
    let version = list["metadata"]["resourceVersion"].as_str();

    version.map(str::to_owned).context("the list has no resourceVersion")
}

/// Measures event throughput while clients create ConfigMaps.
async fn run_watch(config: &LoadConfig, target: &Target) -> anyhow::Result<()> {
    let run = Run::begin(config, target).await?;
    let run = Arc::into_inner(run).context("the run state is unexpectedly shared")?;
    let config = LoadConfig { operation: "create".into(), ..config.clone() };
    let run = Arc::new(Run { config: config.clone(), ..run });
    let event_count = Arc::new(AtomicU64::new(0));

    let watches = start_watchers(&config, target, |_| {
        let event_count = event_count.clone();
        move |chunk: &[u8]| {
            let events = memchr::memchr_iter(b'\n', chunk).count();
            event_count.fetch_add(events as u64, Ordering::Relaxed);
            true
        }
    });

    let mut watches = watches.await?;
    let cpu = cpu_time(&config);
    let start = run.clock.monotonic();
    let mut clients = JoinSet::new();
    let end = start + Duration::from_secs(config.seconds);

    for client in 0..config.clients {
        let run = run.clone();
        clients.spawn(async move {
            let mut latencies = Vec::new();
            while run.clock.monotonic() < end {
                let number = run.next.fetch_add(1, Ordering::Relaxed);
                let start = run.clock.monotonic();
                run.run_operation(client, number).await?;
                latencies.push(run.clock.monotonic() - start);
            }

            anyhow::Ok(latencies)
        });
    }

    let mut latencies = Vec::new();
    while let Some(joined) = clients.join_next().await {
        latencies.extend(joined??);
    }

    // Wait until every watcher has received every create.
    let expected = (latencies.len() * config.watchers) as u64;
    let deadline = run.clock.monotonic() + WAIT_TIMEOUT;
    while event_count.load(Ordering::Relaxed) < expected && run.clock.monotonic() < deadline {
        if let Some(ended) = watches.try_join_next() {
            ended??;
        }
        tokio::time::sleep(Duration::from_millis(1)).await;
    }

    let events = usize::try_from(event_count.load(Ordering::Relaxed))?;
    let usage =
        ResourceUsage { elapsed: run.clock.monotonic() - start, cpu: cpu_since(&config, &cpu) };
    let writes = latencies.len() as f64 / usage.elapsed.as_secs_f64();
    let labelled = LoadConfig { operation: format!("watch, {writes:.0} writes/s"), ..config };

    report(&labelled, &mut latencies, events, &usage);
    Ok(())
}

/// Measures the delay between a create's response and its watch events, one create at a time.
async fn run_latency(config: &LoadConfig, target: &Target) -> anyhow::Result<()> {
    let run = Run::begin(config, target).await?;
    let (sender, mut arrivals) = mpsc::unbounded_channel();
    let mut watches = start_watchers(config, target, |_| {
        let sender = sender.clone();
        let clock = run.clock.clone();
        move |chunk: &[u8]| {
            let events = memchr::memchr_iter(b'\n', chunk).count();
            (0..events).all(|_| sender.send(clock.monotonic()).is_ok())
        }
    })
    .await?;

    let cpu = cpu_time(config);
    let start = run.clock.monotonic();
    let mut latencies = Vec::new();
    let path = Kind::ConfigMap.path();
    let mut number = config.from;

    while run.clock.monotonic() < run.end {
        let body = Kind::ConfigMap.body(&object_name(number));
        number += 1;
        run.pool.request(0, Method::POST, &path, body).await?;

        let responded_at = run.clock.monotonic();
        for _ in 0..config.watchers {
            let arrivals = tokio::time::timeout(WAIT_TIMEOUT, arrivals.recv()).await;
            let arrived_at = arrivals.context("no event")?.context("a watcher ended")?;
            latencies.push(arrived_at.saturating_sub(responded_at));
        }

        if let Some(ended) = watches.try_join_next() {
            ended??;
        }
    }

    let usage =
        ResourceUsage { elapsed: run.clock.monotonic() - start, cpu: cpu_since(config, &cpu) };
    let events = latencies.len();
    report(config, &mut latencies, events, &usage);

    Ok(())
}

async fn run_hold(config: &LoadConfig, target: &Target) -> anyhow::Result<()> {
    let run = Run::begin(config, target).await?;
    let watches = start_watchers(config, target, |_| |_: &[u8]| true).await?;
    let cpu = cpu_time(config);
    let start = run.clock.monotonic();
    tokio::time::sleep(Duration::from_secs(config.seconds)).await;

    let usage =
        ResourceUsage { elapsed: run.clock.monotonic() - start, cpu: cpu_since(config, &cpu) };
    anyhow::ensure!(watches.len() == config.watchers, "watches ended");
    report(config, &mut [], 1, &usage);

    Ok(())
}

async fn wait_until_ready(config: &LoadConfig, target: &Target) -> anyhow::Result<()> {
    let clock = Clock::system();
    let start = clock.monotonic();
    loop {
        if let Ok(pool) = target.connect(1).await
            && pool.request(0, Method::GET, "/readyz", Bytes::new()).await.is_ok()
        {
            let elapsed = clock.monotonic() - start;
            let zero_cpu = vec![Duration::ZERO; config.pids.len()];
            report(
                config,
                &mut [elapsed],
                1,
                &ResourceUsage { elapsed, cpu: cpu_since(config, &zero_cpu) },
            );

            return Ok(());
        }

        if clock.monotonic() - start > WAIT_TIMEOUT {
            bail!("the server is not ready");
        }
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}

/// The elapsed time of a run, and the CPU time of each server.
struct ResourceUsage {
    elapsed: Duration,
    cpu: Vec<Duration>,
}

/// Prints one Markdown row: operation, rate, p50, p99, CPU time per operation, resident memory,
/// `goal` and `quoted`.
fn report(
    config: &LoadConfig,
    latencies: &mut [Duration],
    completed: usize,
    usage: &ResourceUsage,
) {
    latencies.sort_unstable();
    let percentile_ms = |quantile: f64| {
        let i = (latencies.len() as f64 * quantile) as usize;
        latencies
            .get(i.min(latencies.len().saturating_sub(1)))
            .map_or(0.0, |d| d.as_secs_f64() * 1e3)
    };

    let rate = completed as f64 / usage.elapsed.as_secs_f64();
    let micros_per_operation =
        |cpu: &Duration| format!("{:.1}", cpu.as_secs_f64() * 1e6 / completed.max(1) as f64);
    let cpu: Vec<String> = usage.cpu.iter().map(micros_per_operation).collect();
    let memory: Vec<String> =
        config.pids.iter().map(|pid| (resident_bytes(*pid) >> 20).to_string()).collect();

    println!(
        "| {} | {rate:.1} /s | {:.2} ms | {:.2} ms | {} us | {} MiB | {} | {} |",
        config.operation,
        percentile_ms(0.5),
        percentile_ms(0.99),
        cpu.join(" + "),
        memory.join(" + "),
        config.goal,
        config.quoted,
    );
}

/// Returns the user plus system CPU time of each server so far.
fn cpu_time(config: &LoadConfig) -> Vec<Duration> {
    let milliseconds = |pid: &u32| {
        let stat = Process::new(pid.cast_signed()).and_then(|process| process.stat());
        stat.map_or(0, |stat| (stat.utime + stat.stime) * 1000 / procfs::ticks_per_second())
    };
    config.pids.iter().map(|pid| Duration::from_millis(milliseconds(pid))).collect()
}

fn cpu_since(config: &LoadConfig, before: &[Duration]) -> Vec<Duration> {
    cpu_time(config).iter().zip(before).map(|(now, then)| now.saturating_sub(*then)).collect()
}

fn resident_bytes(pid: u32) -> u64 {
    let pages = Process::new(pid.cast_signed()).and_then(|process| process.statm());
    pages.map_or(0, |pages| pages.resident * procfs::page_size())
}
