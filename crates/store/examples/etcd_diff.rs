//! Differential test: sends the same requests to two etcd v3 servers and reports every differing
//! response.
//!
//! Usage: `etcd_diff REFERENCE_URL OURS_URL [SEED] [STEPS] [kv]`. Both servers must be empty. `kv`
//! skips watches.
//!
//! Requests are random and use few keys so that they conflict. They cover puts, ranges, deletes,
//! nested transactions, compactions, leases and malformed input. Watch events are compared at the
//! end. The exit code is 1 if anything differed.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use wire::etcdserverpb::compare::TargetUnion;
use wire::etcdserverpb::kv_client::KvClient;
use wire::etcdserverpb::lease_client::LeaseClient;
use wire::etcdserverpb::maintenance_client::MaintenanceClient;
use wire::etcdserverpb::request_op::Request;
use wire::etcdserverpb::response_op::Response;
use wire::etcdserverpb::watch_client::WatchClient;
use wire::etcdserverpb::watch_request::RequestUnion;
use wire::etcdserverpb::{
    CompactionRequest, CompactionResponse, Compare, DeleteRangeRequest, DeleteRangeResponse,
    HashKvRequest, HashKvResponse, LeaseGrantRequest, LeaseGrantResponse, LeaseLeasesRequest,
    LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse, LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse, PutRequest, PutResponse, RangeRequest, RangeResponse, RequestOp,
    ResponseHeader, TxnRequest, TxnResponse, WatchCancelRequest, WatchCreateRequest, WatchRequest,
    WatchResponse,
};

/// Number of differences after which the run stops.
const MAX_DIFFERENCES: usize = 25;

/// Time allowed for a historical watch to catch up. etcd syncs watchers every 100 ms.
const CATCH_UP_DELAY: Duration = Duration::from_millis(250);

/// How many such delays a compaction waits for the watches of the slower server.
const MAX_CATCH_UP_ROUNDS: usize = 20;

/// How many hashes are compared.
const HASH_SAMPLES: i64 = 50;

/// How long a watch must be silent to count as complete.
const QUIET_PERIOD: Duration = Duration::from_millis(500);

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [reference, ours, rest @ ..] = args.as_slice() else {
        bail!("usage: etcd_diff REFERENCE_URL OURS_URL [SEED] [STEPS] [kv]");
    };

    let number = |i: usize, default: u64| -> anyhow::Result<u64> {
        rest.get(i).map_or(Ok(default), |s| s.parse().context("a number"))
    };
    let seed = number(0, 1)?;
    let steps = number(1, 5_000)?;

    let mut pair = ServerPair {
        left: Server::connect(reference).await?,
        right: Server::connect(ours).await?,
        random: StdRng::seed_from_u64(seed),
        revision: 0,
        compacted: 0,
        watches: rest.get(2).is_none_or(|word| word != "kv"),
        step: 0,
        differences: 0,
        request_counts: BTreeMap::new(),
    };
    pair.start().await?;

    for step in 0..steps {
        pair.step = step;
        pair.random_step().await?;
        if pair.differences >= MAX_DIFFERENCES {
            break;
        }
    }

    pair.compare_watches().await;
    pair.compare_hashes().await?;

    for (kind, count) in &pair.request_counts {
        println!("{count:>7} {kind}");
    }

    println!("seed {seed}: {} differences, revision {}", pair.differences, pair.revision);
    if pair.differences > 0 {
        std::process::exit(1);
    }

    Ok(())
}

/// One server, with one watch stream on it.
struct Server {
    kv: KvClient<Channel>,
    lease: LeaseClient<Channel>,
    maintenance: MaintenanceClient<Channel>,
    watch: mpsc::Sender<WatchRequest>,
    watch_log: WatchLog,
}

/// The control messages and events received on a watch stream, as text, by watch ID.
type WatchLog = Arc<Mutex<BTreeMap<i64, Vec<String>>>>;

impl Server {
    async fn connect(url: &str) -> anyhow::Result<Self> {
        let channel = Channel::from_shared(url.to_owned())?
            .connect()
            .await
            .with_context(|| format!("connect to {url}"))?;

        let (watch, requests) = mpsc::channel(64);
        let mut client = WatchClient::new(channel.clone());
        let watch_log = WatchLog::default();
        let task_log = watch_log.clone();

        // An example has no daemon context to spawn tasks on.
        #[allow(clippy::disallowed_methods)]
        tokio::spawn(async move {
            let responses = client.watch(ReceiverStream::new(requests)).await;
            let mut stream = match responses {
                Ok(responses) => responses.into_inner(),
                Err(status) => return println!("watch: {status}"),
            };

            loop {
                match stream.message().await {
                    Ok(Some(response)) => record_watch_response(&task_log, &response),
                    end => return println!("a watch stream ended: {end:?}"),
                }
            }
        });

        let kv = KvClient::new(channel.clone());
        let lease = LeaseClient::new(channel.clone());
        Ok(Self { kv, lease, maintenance: MaintenanceClient::new(channel), watch, watch_log })
    }
}

fn record_watch_response(watch_log: &WatchLog, response: &WatchResponse) {
    let mut watch_log = watch_log.lock();
    let lines = watch_log.entry(response.watch_id).or_default();

    // etcd confirms canceling a watch that compaction already ended. Ironclad has dropped it by
    // then.
    let ended_by_compaction = lines.last().is_some_and(|line| line.contains("compacted=true"));
    if (response.created || response.canceled) && !ended_by_compaction {
        lines.push(format!(
            "created={} canceled={} compacted={}",
            response.created,
            response.canceled,
            response.compact_revision > 0 // The exact compaction revision depends on timing.
        ));
    }

    lines.extend(response.events.iter().map(|event| format!("{event:?}")));
}

/// The reference server and the server under test.
struct ServerPair {
    left: Server,
    right: Server,
    random: StdRng,
    revision: i64,
    compacted: i64,
    /// Whether watches are tested.
    watches: bool,
    step: u64,
    differences: usize,
    /// The number of requests sent, by method.
    request_counts: BTreeMap<&'static str, usize>,
}

/// Sends one request to both servers, compares the responses and returns the reference's.
macro_rules! both {
    ($pair:expr, $client:ident . $method:ident, $request:expr) => {{
        let request = $request;
        let (left, right) = tokio::join!(
            $pair.left.$client.$method(request.clone()),
            $pair.right.$client.$method(request.clone()),
        );
        let left = left.map(|r| r.into_inner().normalize());
        let right = right.map(|r| r.into_inner().normalize());
        $pair.compare(stringify!($method), &request, left, right)
    }};
}

impl ServerPair {
    /// Checks that the servers are empty, and creates watches that cover the options and invalid
    /// requests.
    async fn start(&mut self) -> anyhow::Result<()> {
        let all = RangeRequest { key: vec![0].into(), range_end: vec![0].into(), ..d() };
        let response = both!(self, kv.range, all).context("first read")?;
        if response.count != 0 {
            bail!("both servers must be empty");
        }

        self.revision = revision(response.header.as_ref());
        let key = b"a";
        let range_end = b"\0";

        let create = |prev_kv, filters: &[i32], key: &[u8], range_end: &[u8]| WatchCreateRequest {
            key: key.to_vec().into(),
            range_end: range_end.to_vec().into(),
            prev_kv,
            filters: filters.to_vec(),
            ..d()
        };
        self.watch(create(true, &[], key, range_end)).await;
        self.watch(create(false, &[], b"", range_end)).await;
        self.watch(create(false, &[0], key, range_end)).await;
        self.watch(create(true, &[1], key, range_end)).await;
        self.watch(create(false, &[], b"b", b"")).await;
        self.watch(create(false, &[], b"b", b"d")).await;
        self.watch(create(false, &[], b"d", b"b")).await;
        self.watch(WatchCreateRequest { watch_id: 77, ..create(false, &[], b"c", b"") }).await;
        self.watch(WatchCreateRequest { watch_id: 77, ..create(false, &[], b"c", b"") }).await;
        self.watch(WatchCreateRequest { start_revision: 40, ..create(true, &[], b"a", b"c") })
            .await;

        Ok(())
    }

    async fn random_step(&mut self) -> anyhow::Result<()> {
        match self.random.random_range(0..100) {
            0..30 => {
                let request = self.put();
                if let Some(response) = both!(self, kv.put, request) {
                    self.revision = revision(response.header.as_ref());
                }
            }
            30..55 => {
                let request = self.range();
                both!(self, kv.range, request);
            }
            55..65 => {
                let request = self.delete();
                if let Some(response) = both!(self, kv.delete_range, request) {
                    self.revision = revision(response.header.as_ref());
                }
            }
            65..88 => {
                let request = self.txn(2);
                if let Some(response) = both!(self, kv.txn, request) {
                    self.revision = revision(response.header.as_ref());
                }
            }
            88..90 => {
                let revision = self.random.random_range(self.compacted - 2..=self.revision + 1);
                let physical = self.random.random();
                let request = CompactionRequest { revision, physical };

                self.wait_for_equal_watches().await;
                if both!(self, kv.compact, request).is_some() {
                    self.compacted = revision;
                }
            }
            90..92 => {
                let revisions_back = self.random.random_range(-3..60);

                // There is no revision before 1, and etcd would report it as compacted.
                let start_revision = (self.revision - revisions_back).max(1);
                let mut request = WatchCreateRequest { start_revision, ..d() };
                (request.key, request.range_end) = self.key_range();
                request.prev_kv = self.random.random();
                self.watch(request).await;
            }
            92 => {
                let watch_id = self.random.random_range(0..20);
                let cancel = RequestUnion::CancelRequest(WatchCancelRequest { watch_id });
                self.send_watch_request(cancel).await;
            }
            _ => self.lease().await,
        }

        Ok(())
    }

    async fn lease(&mut self) {
        let id = self.random.random_range(0..5);
        match self.random.random_range(0..6) {
            0..2 => {
                // Id 0 would be chosen by the server, and differ.
                let ttl = *self.pick(&[-1, 0, 1, 1000, 5000, 9_000_000_001]);
                let id = id.max(1);
                let granted = both!(self, lease.lease_grant, LeaseGrantRequest { id, ttl });

                if granted.is_some_and(|lease| lease.ttl < 1000) {
                    // A short lease would expire at different times on the two servers.
                    both!(self, lease.lease_revoke, LeaseRevokeRequest { id });
                }
            }
            2 => {
                if let Some(response) = both!(self, lease.lease_revoke, LeaseRevokeRequest { id }) {
                    self.revision = revision(response.header.as_ref());
                }
            }
            3 => {
                both!(self, lease.lease_leases, LeaseLeasesRequest {});
            }
            _ => {
                let keys = self.random.random();
                both!(self, lease.lease_time_to_live, LeaseTimeToLiveRequest { id, keys });
            }
        }
    }

    /// Creates a watch on both and lets it catch up, so that no compaction overtakes it on one of them.
    async fn watch(&mut self, request: WatchCreateRequest) {
        self.send_watch_request(RequestUnion::CreateRequest(request)).await;
        if self.watches {
            tokio::time::sleep(CATCH_UP_DELAY).await;
        }
    }

    /// etcd reads the previous value of an event when it sends that, and omits one that is compacted.
    /// A difference that lasts is reported at the end.
    async fn wait_for_equal_watches(&self) {
        let are_equal = || *self.left.watch_log.lock() == *self.right.watch_log.lock();
        for _ in 0..MAX_CATCH_UP_ROUNDS {
            if are_equal() {
                return;
            }
            tokio::time::sleep(CATCH_UP_DELAY).await;
        }
    }

    async fn send_watch_request(&mut self, request: RequestUnion) {
        if !self.watches {
            return;
        }

        *self.request_counts.entry("watch").or_default() += 1;
        for server in [&self.left, &self.right] {
            let request = WatchRequest { request_union: Some(request.clone()) };
            if server.watch.send(request).await.is_err() {
                // The stream task has already printed the error.
                self.differences = MAX_DIFFERENCES;
            }
        }

        tokio::time::sleep(Duration::from_millis(5)).await;
    }

    /// Compares `HashKV` at the current revision and a sample of earlier ones.
    async fn compare_hashes(&mut self) -> anyhow::Result<()> {
        let step = (self.revision - self.compacted).max(HASH_SAMPLES) / HASH_SAMPLES;
        let step = usize::try_from(step)?;

        // Skip the compaction revision itself, which etcd 3.4 rejects and 3.6 accepts.
        for revision in (self.compacted + 1..=self.revision).step_by(step).chain([0]) {
            both!(self, maintenance.hash_kv, HashKvRequest { revision });
        }

        Ok(())
    }

    async fn compare_watches(&mut self) {
        // Wait until neither server sends any more messages.
        let total = |watch_log: &WatchLog| watch_log.lock().values().map(Vec::len).sum::<usize>();
        let mut before = (0, 0);
        loop {
            let now = (total(&self.left.watch_log), total(&self.right.watch_log));
            if now == before {
                break;
            }

            before = now;
            tokio::time::sleep(QUIET_PERIOD).await;
        }

        let left = self.left.watch_log.lock().clone();
        let right = self.right.watch_log.lock().clone();
        let mut ids: Vec<i64> = left.keys().chain(right.keys()).copied().collect();
        ids.sort_unstable();
        ids.dedup();

        for id in ids {
            let empty = Vec::new();
            let l = left.get(&id).unwrap_or(&empty);
            let r = right.get(&id).unwrap_or(&empty);

            if l == r {
                continue;
            }

            let index = l.iter().zip(r).position(|(l, r)| l != r).unwrap_or(l.len().min(r.len()));
            self.differences += 1;
            println!(
                "watch {id}: {} and {} messages, message {index} differs\n  {:?}\n  {:?}",
                l.len(),
                r.len(),
                l.get(index),
                r.get(index)
            );
        }

        println!("{} and {} watch messages in all", before.0, before.1);
    }

    /// Prints the two responses if they differ. Returns the reference's response if it succeeded.
    fn compare<T: Debug + PartialEq>(
        &mut self,
        kind: &'static str,
        request: &impl Debug,
        left: Result<T, tonic::Status>,
        right: Result<T, tonic::Status>,
    ) -> Option<T> {
        *self.request_counts.entry(kind).or_default() += 1;
        let text = |response: &Result<T, tonic::Status>| match response {
            Ok(response) => format!("{response:?}"),
            Err(status) => format!("{:?} {:?}", status.code(), status.message()),
        };

        let l = text(&left);
        let r = text(&right);
        if l != r {
            self.differences += 1;
            println!("step {}: {request:?}\n  {l}\n  {r}", self.step);
        }

        left.ok()
    }

    fn pick<'a, T>(&mut self, from: &'a [T]) -> &'a T {
        &from[self.random.random_range(0..from.len())]
    }

    fn key(&mut self) -> bytes::Bytes {
        let keys: &[&str] = &["a", "b", "b1", "b2", "c", "c\0", "d", "d/e", "e", "f", "z"];
        if self.random.random_ratio(1, 100) {
            return bytes::Bytes::new();
        }
        bytes::Bytes::from_static(self.pick(keys).as_bytes())
    }

    fn key_range(&mut self) -> (bytes::Bytes, bytes::Bytes) {
        let key = self.key();
        let end = match self.random.random_range(0..6) {
            0..3 => bytes::Bytes::new(),
            3 => bytes::Bytes::from_static(b"\0"),
            _ => self.key(),
        };
        (key, end)
    }

    fn value(&mut self) -> bytes::Bytes {
        let length = self.random.random_range(0..4);
        (0..length).map(|_| self.random.random_range(b'p'..b't')).collect()
    }

    fn put(&mut self) -> PutRequest {
        let rare = |random: &mut StdRng| random.random_ratio(1, 8);
        let mut put = PutRequest { key: self.key(), prev_kv: self.random.random(), ..d() };
        put.ignore_value = rare(&mut self.random);
        put.ignore_lease = rare(&mut self.random);

        if !put.ignore_value || rare(&mut self.random) {
            put.value = self.value();
        }
        if rare(&mut self.random) {
            put.lease = self.random.random_range(0..5);
        }

        put
    }

    fn delete(&mut self) -> DeleteRangeRequest {
        let (key, range_end) = self.key_range();
        DeleteRangeRequest { key, range_end, prev_kv: self.random.random() }
    }

    /// Returns a delete for use in a transaction.
    ///
    /// etcd's duplicate key check misses a put inside an open-ended delete, and 3.4 then panics if
    /// the put needs the old value.
    fn bounded_delete(&mut self) -> DeleteRangeRequest {
        let mut delete = self.delete();
        if delete.range_end.as_ref() == b"\0" {
            delete.range_end = bytes::Bytes::from_static(b"zz");
        }
        delete
    }

    fn range(&mut self) -> RangeRequest {
        let (key, range_end) = self.key_range();
        let mut range = RangeRequest { key, range_end, ..d() };
        range.limit = *self.pick(&[0, 0, 1, 2, 5]);

        if self.random.random_ratio(1, 3) {
            range.revision = self.random.random_range(self.compacted - 1..=self.revision + 1);
        }

        range.sort_order = *self.pick(&[0, 0, 1, 2]);

        // Ties stay in the order of keys: etcd's sort is stable on as few keys as there are.
        range.sort_target = *self.pick(&[0, 0, 1, 2, 3, 4]);
        range.serializable = self.random.random();
        range.keys_only = self.random.random_ratio(1, 4);
        range.count_only = self.random.random_ratio(1, 6);

        for bound in [
            &mut range.min_mod_revision,
            &mut range.max_mod_revision,
            &mut range.min_create_revision,
            &mut range.max_create_revision,
        ] {
            if self.random.random_ratio(1, 10) {
                *bound = self.random.random_range(self.revision / 2..=self.revision + 1);
            }
        }

        range
    }

    fn random_compare(&mut self) -> Compare {
        let (key, range_end) = self.key_range();
        let recent_revision = self.random.random_range((self.revision - 20).max(0)..=self.revision);
        let target = self.random.random_range(0..5);

        let target_union = match target {
            0 => TargetUnion::Version(self.random.random_range(0..3)),
            1 => TargetUnion::CreateRevision(recent_revision * self.random.random_range(0..2)),
            2 => TargetUnion::ModRevision(recent_revision),
            3 => TargetUnion::Value(self.value()),
            _ => TargetUnion::Lease(self.random.random_range(0..3)),
        };

        let target_union = (!self.random.random_ratio(1, 20)).then_some(target_union);
        let result = self.random.random_range(0..4);
        Compare { result, target, key, range_end, target_union }
    }

    fn ops(&mut self, depth: usize) -> Vec<RequestOp> {
        let count = self.random.random_range(0..4);
        (0..count)
            .map(|_| {
                let request = match self.random.random_range(0..8) {
                    0..3 => Request::RequestPut(self.put()),
                    3..5 => Request::RequestRange(self.range()),
                    5..7 => Request::RequestDeleteRange(self.bounded_delete()),
                    _ if depth > 0 => Request::RequestTxn(self.txn(depth - 1)),
                    _ => Request::RequestPut(self.put()),
                };
                RequestOp { request: Some(request) }
            })
            .collect()
    }

    fn txn(&mut self, depth: usize) -> TxnRequest {
        let count = self.random.random_range(0..3);
        TxnRequest {
            compare: (0..count).map(|_| self.random_compare()).collect(),
            success: self.ops(depth),
            failure: self.ops(depth),
        }
    }
}

/// Shorthand for `Default::default()`.
fn d<T: Default>() -> T {
    T::default()
}

fn revision(header: Option<&ResponseHeader>) -> i64 {
    header.map_or(0, |header| header.revision)
}

/// Strips the response fields that may legitimately differ, such as member IDs and the term.
trait Normalize {
    fn normalize(self) -> Self;
}

fn revision_only(header: Option<ResponseHeader>) -> Option<ResponseHeader> {
    Some(ResponseHeader { revision: revision(header.as_ref()), ..d() })
}

macro_rules! normalize_header {
    ($($type:ident)*) => {$(
        impl Normalize for $type {
            fn normalize(mut self) -> Self {
                self.header = revision_only(self.header);
                self
            }
        }
    )*};
}

normalize_header!(RangeResponse PutResponse DeleteRangeResponse CompactionResponse);

impl Normalize for HashKvResponse {
    fn normalize(self) -> Self {
        // Only etcd 3.6 and later report the hashed revision.
        Self { header: revision_only(self.header), hash_revision: 0, ..self }
    }
}

impl Normalize for LeaseGrantResponse {
    fn normalize(self) -> Self {
        // The header's revision is not meaningful here, and etcd's releases differ in it.
        Self { header: None, ..self }
    }
}

impl Normalize for LeaseRevokeResponse {
    fn normalize(self) -> Self {
        Self { header: revision_only(self.header) }
    }
}

impl Normalize for LeaseLeasesResponse {
    fn normalize(mut self) -> Self {
        self.leases.sort_by_key(|lease| lease.id);
        Self { header: None, ..self }
    }
}

impl Normalize for LeaseTimeToLiveResponse {
    fn normalize(mut self) -> Self {
        self.keys.sort();
        if self.ttl > 0 {
            self.ttl = self.granted_ttl;
        }
        Self { header: None, ..self }
    }
}

impl Normalize for TxnResponse {
    fn normalize(mut self) -> Self {
        self.header = revision_only(self.header);
        for op in &mut self.responses {
            op.response = op.response.take().map(|response| match response {
                Response::ResponseRange(r) => Response::ResponseRange(r.normalize()),
                Response::ResponsePut(r) => Response::ResponsePut(r.normalize()),
                Response::ResponseDeleteRange(r) => Response::ResponseDeleteRange(r.normalize()),
                Response::ResponseTxn(r) => Response::ResponseTxn(r.normalize()),
            });
        }

        self
    }
}
