//! Chaos test clients and the record of what they observe.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use daemon::Channel;
use testkit::linearizability::{Call, Operation, Response, RevisionStamp};
use testkit::sim::Rng;
use testkit::wait::eventually;
use tonic::{Code, Status};
use wire::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use wire::etcdserverpb::kv_client::KvClient;
use wire::etcdserverpb::lease_client::LeaseClient;
use wire::etcdserverpb::request_op::Request as Part;
use wire::etcdserverpb::watch_client::WatchClient;
use wire::etcdserverpb::watch_request::RequestUnion;
use wire::etcdserverpb::{
    Compare, DeleteRangeRequest, LeaseGrantRequest, LeaseKeepAliveRequest, PutRequest,
    RangeRequest, RangeResponse, RequestOp, ResponseHeader, TxnRequest, WatchCreateRequest,
    WatchRequest,
};
use wire::mvccpb::Event;
use wire::mvccpb::event::EventType;

/// How long a client waits for a response before it tries another member.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// Delay between a client's calls, and after a failed call.
const PAUSE: Duration = Duration::from_millis(8);
const PAUSE_FAILED: Duration = Duration::from_millis(100);

/// Calls per set of three keys. Short histories keep the linearizability check fast.
const ROUND_CALLS: u64 = 500;
const KEYS: [&str; 3] = ["a", "b", "c"];

/// Acknowledged writes that count as progress.
const PROGRESS_WRITES: usize = 30;

/// Lease TTL and keep-alive interval.
const TTL_S: i64 = 4;
const RENEW_INTERVAL: Duration = Duration::from_secs(1);

/// The error for writes while the NOSPACE alarm is raised.
const NO_SPACE: &str = "etcdserver: mvcc: database space exceeded";

/// A change of a key: revision, key, and the new value unless it was removed.
pub type Change = (i64, Bytes, Option<Bytes>);

/// A lease as its holder knows it.
#[derive(Debug, Clone, Default)]
pub struct Lease {
    /// The lease must not expire before this time. `None` if the grant was not acknowledged.
    pub safe_until: Option<Instant>,
    /// Whether the write of its key was acknowledged.
    pub attached: bool,
}

/// Everything that clients observed.
#[derive(Debug, Default)]
pub struct Observations {
    /// A logical clock that orders calls and responses.
    instant: u64,
    /// Operations by key.
    pub operations: BTreeMap<String, Vec<Operation>>,
    /// Timing and revision of each linearizable response.
    pub stamps: Vec<RevisionStamp>,
    /// Writes that were acknowledged.
    pub written: Vec<Change>,
    /// Range reads: the key prefix and the response.
    pub ranges: Vec<(String, RangeResponse)>,
    /// Leases by ID.
    pub leases: BTreeMap<i64, Lease>,
    /// The last value read per key, for compare-and-swap.
    last_read: BTreeMap<String, Option<u64>>,
}

/// What all clients share.
pub struct Clients {
    channels: Vec<Channel>,
    observations: Mutex<Observations>,
    calls: AtomicU64,
    acknowledged: AtomicUsize,
    /// Writes rejected because a disk is full.
    pub rejected: AtomicUsize,
    stop: AtomicBool,
    /// The last revision that watchers must receive, or 0 while writes continue.
    final_revision: AtomicI64,
}

#[derive(Debug, Clone)]
enum Action {
    SingleKey(String, Call),
    /// Reads a round's keys: linearizable if true, otherwise serializable.
    RangeRead(String, bool),
    TwoKeyTxn(String, u64, u64),
}

enum Outcome {
    Changed(ResponseHeader, Response),
    Range(RangeResponse),
}

/// The member that a client uses. It switches after a failure and occasionally at random.
pub struct MemberPicker {
    rng: Rng,
    index: usize,
}

impl MemberPicker {
    /// Starts at a random member.
    pub fn new(mut rng: Rng) -> Self {
        let index = rng.index(integration_tests::store_netns::MEMBERS);
        Self { rng, index }
    }

    fn switch_member(&mut self) {
        self.index += 1 + self.rng.index(integration_tests::store_netns::MEMBERS - 1);
        self.index %= integration_tests::store_netns::MEMBERS;
    }
}

impl Clients {
    /// Creates the shared state without starting any client.
    pub fn new(channels: Vec<Channel>) -> Arc<Self> {
        Arc::new(Self {
            channels,
            observations: Mutex::default(),
            calls: AtomicU64::new(1),
            acknowledged: AtomicUsize::new(0),
            rejected: AtomicUsize::new(0),
            stop: AtomicBool::new(false),
            final_revision: AtomicI64::new(0),
        })
    }

    /// Returns a channel to a member.
    pub fn channel(&self, index: usize) -> Channel {
        self.channels[index].clone()
    }

    /// Locks the observations recorded so far.
    pub fn observations(&self) -> MutexGuard<'_, Observations> {
        self.observations.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Tells the clients to stop.
    pub fn stop(&self) {
        self.stop.store(true, Ordering::Relaxed);
    }

    /// Sets the revision after which watchers finish.
    pub fn set_final_revision(&self, revision: i64) {
        self.final_revision.store(revision, Ordering::Relaxed);
    }

    /// Waits for `PROGRESS_WRITES` more acknowledged writes, calling `meanwhile` on each poll.
    pub async fn wait_for_progress(
        &self,
        description: &str,
        mut meanwhile: impl AsyncFnMut() -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let goal = self.acknowledged.load(Ordering::Relaxed) + PROGRESS_WRITES;
        eventually(description, async || {
            meanwhile().await?;
            let now = self.acknowledged.load(Ordering::Relaxed);
            ensure!(now >= goal, "{now} writes acknowledged instead of {goal}");
            Ok(())
        })
        .await
    }

    /// Issues random reads and writes until stopped.
    pub async fn run_operations(self: Arc<Self>, mut picker: MemberPicker) {
        while !self.stop.load(Ordering::Relaxed) {
            if picker.rng.chance(3) {
                picker.switch_member();
            }

            let action = self.choose(&mut picker.rng);
            let called = self.observations().next_instant();
            let call = self.call(picker.index, &action);
            let outcome = tokio::time::timeout(REQUEST_TIMEOUT, call).await;
            let outcome = outcome.unwrap_or_else(|_| Err(Status::deadline_exceeded("too late")));
            let pause = if outcome.is_ok() { PAUSE } else { PAUSE_FAILED };

            if outcome.as_ref().is_err_and(|status| !is_no_space(status)) {
                picker.switch_member();
            }

            self.record(action, called, outcome);
            tokio::time::sleep(pause).await;
        }
    }

    /// Picks a random action. Every written value is unique, so a read identifies its write.
    fn choose(&self, rng: &mut Rng) -> Action {
        let value = self.calls.fetch_add(1, Ordering::Relaxed);
        let round = format!("d/{:05}/", value / ROUND_CALLS);
        let key = format!("{round}{}", KEYS[rng.index(KEYS.len())]);

        match rng.in_range(0..100) {
            0..30 => Action::SingleKey(key, Call::Get),
            30..60 => Action::SingleKey(key, Call::Put(value)),
            60..67 => Action::SingleKey(key, Call::Delete),
            67..82 => {
                let from = self.observations().last_read.get(&key).copied().flatten();
                Action::SingleKey(key, Call::Swap(from, value))
            }
            82..88 => Action::TwoKeyTxn(round, value, self.calls.fetch_add(1, Ordering::Relaxed)),
            88..94 => Action::RangeRead(round, true),
            _ => Action::RangeRead(round, false),
        }
    }

    async fn call(&self, index: usize, action: &Action) -> Result<Outcome, Status> {
        let mut kv = KvClient::new(self.channel(index));
        let header = |header: Option<ResponseHeader>| {
            header.ok_or_else(|| Status::internal("an answer without a header"))
        };

        Ok(match action {
            Action::SingleKey(key, Call::Get) => {
                let request = RangeRequest { key: key.clone().into(), ..Default::default() };
                Outcome::Range(kv.range(request).await?.into_inner())
            }
            Action::SingleKey(key, Call::Put(value)) => {
                let response = kv.put(put(key, *value)).await?.into_inner();
                Outcome::Changed(header(response.header)?, Response::Done)
            }
            Action::SingleKey(key, Call::Delete) => {
                let key = key.clone().into();
                let request = DeleteRangeRequest { key, ..Default::default() };
                let response = kv.delete_range(request).await?.into_inner();
                // The revision only advances if the key existed.
                Outcome::Changed(header(response.header)?, Response::Swapped(response.deleted > 0))
            }
            Action::SingleKey(key, Call::Swap(from, to)) => {
                let response = kv.txn(swap(key, *from, *to)).await?.into_inner();
                Outcome::Changed(header(response.header)?, Response::Swapped(response.succeeded))
            }
            Action::TwoKeyTxn(round, one, two) => {
                let parts = [put(&format!("{round}a"), *one), put(&format!("{round}b"), *two)];
                let part = |put| RequestOp { request: Some(Part::RequestPut(put)) };
                let success = parts.map(part).into();
                let response = kv.txn(TxnRequest { success, ..Default::default() }).await?;
                Outcome::Changed(header(response.into_inner().header)?, Response::Done)
            }
            Action::RangeRead(round, linearizable) => {
                let request = RangeRequest {
                    key: round.clone().into(),
                    range_end: format!("{round}~").into(),
                    serializable: !linearizable,
                    ..Default::default()
                };
                Outcome::Range(kv.range(request).await?.into_inner())
            }
        })
    }

    /// Records an action that was called at logical time `called`. A failed write may still have
    /// taken effect.
    fn record(&self, action: Action, called: u64, outcome: Result<Outcome, Status>) {
        if outcome.as_ref().is_err_and(is_no_space) {
            self.rejected.fetch_add(1, Ordering::Relaxed);
            return; // the write definitely did not happen
        }

        let mut observations = self.observations();
        let answered = observations.next_instant();
        let outcome = outcome.ok();

        let (revision, wrote) = match &outcome {
            Some(Outcome::Changed(header, response)) => {
                (header.revision, !matches!(response, Response::Swapped(false)))
            }
            Some(Outcome::Range(range)) => (range.header.as_ref().map_or(0, |h| h.revision), false),
            None => (0, false),
        };

        if outcome.is_some() && !matches!(action, Action::RangeRead(_, false)) {
            observations.stamps.push(RevisionStamp { called, returned: answered, revision, wrote });
        }
        if wrote {
            self.acknowledged.fetch_add(1, Ordering::Relaxed);
        }

        match (action, outcome) {
            (Action::SingleKey(key, call), outcome) => {
                if wrote {
                    observations.written.push((revision, key.clone().into(), written(call)));
                }

                let response =
                    outcome.map(|outcome| (answered, to_history_response(call, &outcome)));
                if let Some((_, Response::Found(found))) = response {
                    observations.last_read.insert(key.clone(), found);
                }

                let operation = Operation { called, call, completion: response };
                observations.operations.entry(key).or_default().push(operation);
            }
            (Action::TwoKeyTxn(round, one, two), outcome) => {
                let response = outcome.map(|_| (answered, Response::Done));
                for (key, value) in [("a", one), ("b", two)] {
                    let key = format!("{round}{key}");
                    if wrote {
                        observations.written.push((
                            revision,
                            key.clone().into(),
                            Some(text(value)),
                        ));
                    }

                    let operation =
                        Operation { called, call: Call::Put(value), completion: response };
                    observations.operations.entry(key).or_default().push(operation);
                }
            }
            (Action::RangeRead(round, _), Some(Outcome::Range(range))) => {
                observations.ranges.push((round, range))
            }
            (Action::RangeRead(..), _) => {}
        }
    }

    /// Repeatedly grants a lease with a key, keeps it alive for a while, and lets it expire.
    pub async fn hold_leases(self: Arc<Self>, mut picker: MemberPicker) {
        while !self.stop.load(Ordering::Relaxed) {
            let id = i64::try_from(self.calls.fetch_add(1, Ordering::Relaxed)).unwrap_or(1);
            if self.grant(picker.index, id).await.is_err() {
                picker.switch_member();
                tokio::time::sleep(PAUSE_FAILED).await;
                continue;
            }

            for _ in 0..picker.rng.in_range(1..10) {
                tokio::time::sleep(RENEW_INTERVAL).await;
                if picker.rng.chance(20) || self.renew(picker.index, id).await.is_err() {
                    picker.switch_member();
                }
            }
        }
    }

    async fn grant(&self, index: usize, id: i64) -> anyhow::Result<()> {
        self.observations().leases.insert(id, Lease::default());
        let called = Instant::now();
        let mut client = LeaseClient::new(self.channel(index));
        let granting = client.lease_grant(LeaseGrantRequest { id, ttl: TTL_S });
        let ttl = tokio::time::timeout(REQUEST_TIMEOUT, granting).await??.into_inner().ttl;

        self.record_ttl(id, called, ttl)?;
        let key = format!("l/{id}").into();
        let mut kv = KvClient::new(self.channel(index));
        let attaching = kv.put(PutRequest { key, lease: id, ..Default::default() });
        tokio::time::timeout(REQUEST_TIMEOUT, attaching).await??;
        self.observations().leases.entry(id).or_default().attached = true;

        Ok(())
    }

    async fn renew(&self, index: usize, id: i64) -> anyhow::Result<()> {
        let called = Instant::now();
        let request = tokio_stream::iter([LeaseKeepAliveRequest { id }]);
        let mut client = LeaseClient::new(self.channel(index));
        let renewing =
            async { client.lease_keep_alive(request).await?.into_inner().message().await };
        let response = tokio::time::timeout(REQUEST_TIMEOUT, renewing).await??;

        self.record_ttl(id, called, response.context("no response")?.ttl)
    }

    /// Records that a lease had `ttl` seconds left at some time after `called`.
    fn record_ttl(&self, id: i64, called: Instant, ttl: i64) -> anyhow::Result<()> {
        let remaining = Duration::from_secs(u64::try_from(ttl)?);
        ensure!(!remaining.is_zero(), "lease {id} has expired");

        let mut observations = self.observations();
        let lease = observations.leases.entry(id).or_default();
        lease.safe_until = lease.safe_until.max(Some(called + remaining));
        Ok(())
    }

    /// Records all events and their arrival times up to the final revision, failing over between
    /// members.
    pub async fn watch(self: Arc<Self>, mut picker: MemberPicker) -> (Vec<Change>, Vec<Instant>) {
        let mut received: (Vec<Change>, Vec<Instant>) = Default::default();
        loop {
            let result = self.watch_through(picker.index, &mut received).await;
            let last_revision = self.final_revision.load(Ordering::Relaxed);
            if last_revision != 0
                && received.0.last().is_some_and(|change| change.0 >= last_revision)
            {
                return received;
            }
            if result.is_err() {
                picker.switch_member();
            }

            tokio::time::sleep(PAUSE_FAILED).await;
        }
    }

    /// Watches through one member, resuming after the last event in `received`.
    async fn watch_through(
        &self,
        index: usize,
        received: &mut (Vec<Change>, Vec<Instant>),
    ) -> anyhow::Result<()> {
        let next = received.0.last().map_or(1, |change| change.0 + 1);
        let mut events = Box::pin(watch(self.channel(index), next));
        let mut events = tokio::time::timeout(REQUEST_TIMEOUT, &mut events).await??;

        loop {
            let last_revision = self.final_revision.load(Ordering::Relaxed);
            if last_revision != 0
                && received.0.last().is_some_and(|change| change.0 >= last_revision)
            {
                return Ok(());
            }

            // Time out periodically to check whether the final revision has been set.
            let Ok(response) = tokio::time::timeout(REQUEST_TIMEOUT, events.message()).await else {
                continue;
            };

            let response = response?.context("the watch closed")?;
            ensure!(!response.canceled, "cancelled: {}", response.cancel_reason);

            let now = Instant::now();
            received.0.extend(response.events.into_iter().map(change));
            received.1.resize(received.0.len(), now);
        }
    }
}

impl Observations {
    fn next_instant(&mut self) -> u64 {
        self.instant += 1;
        self.instant
    }
}

/// Watches all keys.
pub async fn watch(
    channel: Channel,
    start_revision: i64,
) -> anyhow::Result<tonic::Streaming<wire::etcdserverpb::WatchResponse>> {
    let all = Bytes::from_static(&[0]);
    let create = WatchCreateRequest {
        key: all.clone(),
        range_end: all,
        start_revision,
        ..Default::default()
    };

    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };

    // Keep the request stream open while responses are read.
    let requests =
        tokio_stream::StreamExt::chain(tokio_stream::once(request), tokio_stream::pending());
    Ok(WatchClient::new(channel).watch(requests).await?.into_inner())
}

/// Converts a watch event into a `Change`.
pub fn change(event: Event) -> Change {
    let put = event.r#type == i32::from(EventType::Put);
    let kv = event.kv.unwrap_or_default();
    (kv.mod_revision, kv.key, put.then_some(kv.value))
}

/// Parses a stored value as a number.
pub fn value(bytes: &Bytes) -> Option<u64> {
    std::str::from_utf8(bytes).ok()?.parse().ok()
}

fn text(value: u64) -> Bytes {
    value.to_string().into()
}

fn is_no_space(status: &Status) -> bool {
    status.code() == Code::ResourceExhausted && status.message() == NO_SPACE
}

fn put(key: &str, value: u64) -> PutRequest {
    PutRequest { key: key.to_owned().into(), value: text(value), ..Default::default() }
}

fn swap(key: &str, from: Option<u64>, to: u64) -> TxnRequest {
    let (target, union) = match from {
        Some(from) => (CompareTarget::Value, TargetUnion::Value(text(from))),
        None => (CompareTarget::Create, TargetUnion::CreateRevision(0)),
    };

    let compare = Compare {
        result: CompareResult::Equal.into(),
        target: target.into(),
        key: key.to_owned().into(),
        target_union: Some(union),
        ..Default::default()
    };

    let success = vec![RequestOp { request: Some(Part::RequestPut(put(key, to))) }];
    TxnRequest { compare: vec![compare], success, ..Default::default() }
}

/// Returns the value that a write stores, or `None` for a read or delete.
fn written(call: Call) -> Option<Bytes> {
    match call {
        Call::Put(value) | Call::Swap(_, value) => Some(text(value)),
        Call::Get | Call::Delete => None,
    }
}

fn to_history_response(call: Call, outcome: &Outcome) -> Response {
    match (call, outcome) {
        (_, Outcome::Range(range)) => {
            Response::Found(range.kvs.first().and_then(|kv| value(&kv.value)))
        }
        (Call::Delete, _) => Response::Done,
        (_, Outcome::Changed(_, response)) => *response,
    }
}
