//! A throughput and latency benchmark for etcd v3 servers.
//!
//! Usage: `load URLS OPERATION [name=value…]`, with comma-separated URLs. Eight clients share each
//! connection, and connections are spread over the URLs. Prints one table row. Operations:
//!
//! - `put`, `get` (linearizable), `get-any` (serializable), `txn` (compare and put): runs `clients`
//!   clients for `seconds`, over `keys` keys with values of `bytes`.
//! - `watch`: the delay from a put's response to its event at the last of `clients` watchers.
//! - `fill` writes every key once. `overwrite` does `count` puts with periodic compaction. Both
//!   report the total time.
//! - `wait`: the time until a linearizable read succeeds.
//!
//! With the servers' `pids`, it also reports CPU time per operation and resident memory.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use anyhow::{Context as _, bail};
use bytes::Bytes;
use daemon::Clock;
use procfs::process::Process;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;
use tokio_stream::StreamExt;
use tonic::transport::Channel;
use wire::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use wire::etcdserverpb::kv_client::KvClient;
use wire::etcdserverpb::request_op::Request;
use wire::etcdserverpb::watch_client::WatchClient;
use wire::etcdserverpb::watch_request::RequestUnion;
use wire::etcdserverpb::{
    CompactionRequest, Compare, PutRequest, RangeRequest, RequestOp, TxnRequest,
    WatchCreateRequest, WatchRequest,
};

/// Clients on one connection.
const CLIENTS_PER_CONNECTION: usize = 8;

/// Writes after which `overwrite` compacts.
const COMPACT_EVERY: u64 = 50_000;

/// Size of the random buffer that values are sliced from. Exceeds the largest value and any
/// compression window.
const NOISE_BYTES: usize = 4 << 20;

/// How long a server may take to start.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(120);

/// Warm-up period before measurement starts.
const WARM_UP: Duration = Duration::from_millis(500);

#[derive(Clone)]
struct BenchConfig {
    urls: Vec<String>,
    operation: String,
    clients: usize,
    bytes: usize,
    seconds: u64,
    keys: u64,
    count: u64,
    pids: Vec<u32>,
}

impl BenchConfig {
    fn parse(mut args: impl Iterator<Item = String>) -> anyhow::Result<Self> {
        let usage =
            "usage: load URL[,URL…] OPERATION [clients|bytes|seconds|keys|count|pids=VALUE…]";
        let mut config = Self {
            urls: args.next().context(usage)?.split(',').map(str::to_owned).collect(),
            operation: args.next().context(usage)?,
            clients: 64,
            bytes: 256,
            seconds: 5,
            keys: 10_000,
            count: 100_000,
            pids: Vec::new(),
        };

        for arg in args {
            let (name, value) = arg.split_once('=').context(usage)?;
            match name {
                "clients" => config.clients = value.parse().context("clients")?,
                "bytes" => config.bytes = value.parse().context("bytes")?,
                "seconds" => config.seconds = value.parse().context("seconds")?,
                "keys" => config.keys = value.parse().context("keys")?,
                "count" => config.count = value.parse().context("count")?,
                "pids" => {
                    config.pids = value.split(',').map(str::parse).collect::<Result<_, _>>()?;
                }
                _ => bail!(usage),
            }
        }

        Ok(config)
    }
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let config = BenchConfig::parse(std::env::args().skip(1))?;
    match config.operation.as_str() {
        "put" | "get" | "get-any" | "txn" => run_requests(&config).await,
        "watch" => watch(&config).await,
        "fill" => bulk_write(&config, config.keys).await,
        "overwrite" => bulk_write(&config, config.count).await,
        "wait" => wait_until_ready(&config).await,
        other => bail!("unknown operation {other:?}"),
    }
}

async fn connect_all(config: &BenchConfig) -> anyhow::Result<Vec<Channel>> {
    let mut channels = Vec::new();
    for url in config.urls.iter().cycle().take(config.clients.div_ceil(CLIENTS_PER_CONNECTION)) {
        let endpoint = Channel::from_shared(url.clone())?.tcp_nodelay(true);
        channels.push(endpoint.connect().await.with_context(|| format!("connect {url}"))?);
    }

    Ok(channels)
}

async fn run_requests(config: &BenchConfig) -> anyhow::Result<()> {
    let channels = connect_all(config).await?;
    let clock = Clock::system();
    let measuring = Arc::new(AtomicBool::new(false));

    if config.operation.starts_with("get") {
        write(config, &channels[0], config.keys).await?;
    }

    let end = clock.monotonic() + WARM_UP + Duration::from_secs(config.seconds);
    let mut clients = JoinSet::new();
    for id in 0..config.clients {
        let client = KvClient::new(channels[id % channels.len()].clone());
        let config = config.clone();
        let clock = clock.clone();
        let measuring = measuring.clone();
        clients.spawn(run_client(id as u64, client, config, clock, measuring, end));
    }

    tokio::time::sleep(WARM_UP).await;
    let cpu = cpu_time(config);
    let start = clock.monotonic();
    measuring.store(true, Ordering::Relaxed);

    let mut latencies = Vec::new();
    while let Some(done) = clients.join_next().await {
        latencies.extend(done??);
    }

    let elapsed = clock.monotonic() - start;
    report(config, &mut latencies, elapsed, cpu_time(config).saturating_sub(cpu));
    Ok(())
}

async fn run_client(
    id: u64,
    mut client: KvClient<Channel>,
    config: BenchConfig,
    clock: Clock,
    measuring: Arc<AtomicBool>,
    end: Duration,
) -> anyhow::Result<Vec<Duration>> {
    let mut random = StdRng::seed_from_u64(id);
    let mut latencies = Vec::new();
    loop {
        let start = clock.monotonic();
        if start >= end {
            return Ok(latencies);
        }

        let key = key(random.random_range(0..config.keys));
        match config.operation.as_str() {
            "put" => drop(client.put(put(key, &random_value(config.bytes))).await?),
            "txn" => drop(client.txn(txn(key, &random_value(config.bytes))).await?),
            other => {
                let serializable = other == "get-any";
                client.range(RangeRequest { key, serializable, ..Default::default() }).await?;
            }
        }

        if measuring.load(Ordering::Relaxed) {
            latencies.push(clock.monotonic() - start);
        }
    }
}

fn key(number: u64) -> Bytes {
    format!("/registry/load/key-{number:012}").into()
}

/// Returns an incompressible value, so that Ironclad's compression gives it no advantage.
fn random_value(bytes: usize) -> Bytes {
    static NOISE: LazyLock<Bytes> = LazyLock::new(|| {
        let mut noise = vec![0; NOISE_BYTES];
        StdRng::seed_from_u64(0).fill(&mut noise[..]);
        noise.into()
    });

    static OFFSET: AtomicUsize = AtomicUsize::new(0);
    let from = OFFSET.fetch_add(bytes, Ordering::Relaxed) % (NOISE_BYTES - bytes);
    NOISE.slice(from..from + bytes)
}

fn put(key: Bytes, value: &Bytes) -> PutRequest {
    PutRequest { key, value: value.clone(), ..Default::default() }
}

/// Builds a transaction shaped like a Kubernetes update: compare the mod revision, then put or get.
fn txn(key: Bytes, value: &Bytes) -> TxnRequest {
    let compare = Compare {
        result: CompareResult::Greater.into(),
        target: CompareTarget::Mod.into(),
        target_union: Some(TargetUnion::ModRevision(-1)),
        key: key.clone(),
        ..Default::default()
    };

    let range = RangeRequest { key: key.clone(), ..Default::default() };
    TxnRequest {
        compare: vec![compare],
        success: vec![RequestOp { request: Some(Request::RequestPut(put(key, value))) }],
        failure: vec![RequestOp { request: Some(Request::RequestRange(range)) }],
    }
}

/// Performs `count` puts, cycling through the keys.
async fn write(config: &BenchConfig, channel: &Channel, count: u64) -> anyhow::Result<()> {
    let puts = tokio_stream::iter(0..count).map(|number| {
        let mut client = KvClient::new(channel.clone());
        let request = put(key(number % config.keys), &random_value(config.bytes));
        async move {
            let response = client.put(request).await?.into_inner();
            let revision = response.header.map_or(0, |header| header.revision);
            if (number + 1) % COMPACT_EVERY == 0 {
                client.compact(CompactionRequest { revision, physical: false }).await?;
            }

            anyhow::Ok(())
        }
    });

    let mut puts = futures::StreamExt::buffer_unordered(puts, 128);
    while let Some(done) = puts.next().await {
        done?;
    }

    Ok(())
}

async fn bulk_write(config: &BenchConfig, count: u64) -> anyhow::Result<()> {
    let channels = connect_all(config).await?;
    let clock = Clock::system();
    let cpu = cpu_time(config);
    let start = clock.monotonic();
    write(config, &channels[0], count).await?;

    report(
        config,
        &mut [clock.monotonic() - start],
        clock.monotonic() - start,
        cpu_time(config) - cpu,
    );

    Ok(())
}

async fn wait_until_ready(config: &BenchConfig) -> anyhow::Result<()> {
    let clock = Clock::system();
    let start = clock.monotonic();
    let endpoint = Channel::from_shared(config.urls[0].clone())?;

    loop {
        if let Ok(channel) = endpoint.connect().await {
            let request = RangeRequest { key: key(0), ..Default::default() };
            if KvClient::new(channel).range(request).await.is_ok() {
                let elapsed = clock.monotonic() - start;
                report(config, &mut [elapsed], elapsed, Duration::ZERO);
                return Ok(());
            }
        }

        if clock.monotonic() - start > STARTUP_TIMEOUT {
            bail!("timed out waiting for {} to serve a read", config.urls[0]);
        }
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}

/// Measures the delay from each put's response until the last watcher has its event.
async fn watch(config: &BenchConfig) -> anyhow::Result<()> {
    let channels = connect_all(config).await?;
    let clock = Clock::system();
    let (event_sender, mut event_times) = tokio::sync::mpsc::unbounded_channel();
    let mut watchers = JoinSet::new();

    for id in 0..config.clients {
        let channel = channels[id % channels.len()].clone();
        let event_sender = event_sender.clone();
        let clock = clock.clone();
        watchers.spawn(run_watcher(channel, event_sender, clock));
    }

    for _ in 0..config.clients {
        event_times.recv().await.context("a watcher ended")?; // Wait until every watch is created.
    }

    let mut client = KvClient::new(channels[0].clone());
    let end = clock.monotonic() + Duration::from_secs(config.seconds);
    let cpu = cpu_time(config);
    let start = clock.monotonic();
    let mut latencies = Vec::new();

    while clock.monotonic() < end {
        client.put(put(key(0), &random_value(config.bytes))).await?;
        let responded = clock.monotonic();
        let mut last = responded;

        for _ in 0..config.clients {
            last = last.max(event_times.recv().await.context("a watcher ended")?);
        }

        latencies.push(last - responded);
    }

    watchers.abort_all();
    let elapsed = clock.monotonic() - start;
    report(config, &mut latencies, elapsed, cpu_time(config).saturating_sub(cpu));
    Ok(())
}

/// Sends the time at which the watch is created, and then the arrival time of each event.
async fn run_watcher(
    channel: Channel,
    event_sender: tokio::sync::mpsc::UnboundedSender<Duration>,
    clock: Clock,
) -> anyhow::Result<()> {
    let create = WatchCreateRequest {
        key: Bytes::from_static(b"/registry/"),
        range_end: Bytes::from_static(b"/registry0"),
        ..Default::default()
    };

    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };

    // The stream of requests stays open, or the server would end the watch.
    let requests = tokio_stream::once(request).chain(tokio_stream::pending());
    let mut stream = WatchClient::new(channel).watch(requests).await?.into_inner();
    while let Some(response) = stream.message().await? {
        for _ in 0..response.events.len() + usize::from(response.created) {
            event_sender.send(clock.monotonic())?;
        }
    }

    Ok(())
}

/// Prints one table row: operation, clients, value size, rate, p50, p99, CPU time per operation and
/// resident memory.
fn report(config: &BenchConfig, latencies: &mut [Duration], elapsed: Duration, cpu: Duration) {
    latencies.sort_unstable();
    let percentile_ms = |quantile: f64| {
        let i = (latencies.len() as f64 * quantile) as usize;
        latencies
            .get(i.min(latencies.len().saturating_sub(1)))
            .map_or(0.0, |d| d.as_secs_f64() * 1e3)
    };

    let rate = latencies.len() as f64 / elapsed.as_secs_f64();
    let per_op = cpu.as_secs_f64() * 1e6 / latencies.len().max(1) as f64;
    println!(
        "| {:8} | {:4} clients | {:5} B | {rate:9.0} /s | p50 {:7.2} ms | p99 {:7.2} ms | {per_op:6.0} us CPU | {:5} MiB |",
        config.operation,
        config.clients,
        config.bytes,
        percentile_ms(0.5),
        percentile_ms(0.99),
        config.pids.iter().map(|pid| resident_bytes(*pid)).sum::<u64>() >> 20,
    );
}

/// User and system time of the servers so far.
fn cpu_time(config: &BenchConfig) -> Duration {
    let milliseconds = |pid: &u32| {
        let stat = Process::new(pid.cast_signed()).and_then(|process| process.stat());
        stat.map_or(0, |stat| (stat.utime + stat.stime) * 1000 / procfs::ticks_per_second())
    };
    Duration::from_millis(config.pids.iter().map(milliseconds).sum())
}

fn resident_bytes(pid: u32) -> u64 {
    let pages = Process::new(pid.cast_signed()).and_then(|process| process.statm());
    pages.map_or(0, |pages| pages.resident * procfs::page_size())
}
