//! Simulated clients and their recorded history: puts, reads, compare-and-swap, leases and
//! compactions on a few keys.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use store::mvcc::{Op, Reply};
use testkit::linearizability::{Call, Operation, Response, RevisionStamp};
use testkit::sim::Rng;
use wire::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use wire::etcdserverpb::request_op::Request as Part;
use wire::etcdserverpb::{
    CompactionRequest, Compare, DeleteRangeRequest, LeaseGrantRequest, PutRequest, RangeRequest,
    RangeResponse, RequestOp, TxnRequest,
};

use super::member::{ClientResponse, Request};

const KEYS: [&str; 3] = ["a", "b", "c"];

/// Prefix of keys that are attached to a lease.
const LEASED_KEY_PREFIX: &str = "lease-";

/// Maximum speed of a member's clock, as a percentage of real time.
pub const MAX_CLOCK_RATE_PERCENT: u64 = 110;

/// An operation that a client performs.
#[derive(Debug, Clone)]
pub enum ClientOp {
    /// Read, write, remove or swap one key.
    SingleKey(&'static str, Call),
    /// Read all keys at once.
    RangeAll,
    /// Write two keys in one transaction.
    PutBoth(u64, u64),
    /// Grant a lease with this ID and TTL in seconds.
    Grant(i64, i64),
    /// Write a key attached to a lease.
    Attach(i64),
    /// Renew a lease.
    KeepAlive(i64),
    /// Compact all but this many revisions.
    Compact(i64),
}

/// A lease as its client sees it.
#[derive(Debug, Clone, Default)]
pub struct Lease {
    /// The TTL in seconds.
    pub ttl_s: i64,
    /// Start time of the last successful grant or renewal. `None` if the lease is not known to be
    /// live.
    pub renewed_at: Option<Duration>,
    /// Its key was written.
    pub attached: bool,
    /// When it was revoked.
    pub revoked_at: Option<Duration>,
}

/// The history that clients observed.
#[derive(Debug, Default)]
pub struct ClientHistory {
    /// A logical clock that orders all calls and responses.
    logical_time: u64,
    /// The last value handed out. Every write uses a unique one.
    last_value: u64,
    /// The operations on each key.
    pub operations: BTreeMap<&'static str, Vec<Operation>>,
    /// The timing and revision of each response.
    pub stamps: Vec<RevisionStamp>,
    /// Reads of all keys.
    pub ranges: Vec<RangeResponse>,
    /// The leases, by ID.
    pub leases: BTreeMap<i64, Lease>,
    /// The newest revision that a client knows.
    pub revision: i64,
    /// When the last write was acknowledged.
    pub last_write: Duration,
    /// The last value seen, for swaps.
    last_read: BTreeMap<&'static str, Option<u64>>,
}

/// A request awaiting its response.
#[derive(Debug, Clone)]
pub struct Pending {
    /// The request ID.
    pub request_id: u64,
    op: ClientOp,
    called: u64,
    started_at: Duration,
}

impl ClientHistory {
    fn next_logical_time(&mut self) -> u64 {
        self.logical_time += 1;
        self.logical_time
    }

    fn next_value(&mut self) -> u64 {
        self.last_value += 1;
        self.last_value
    }

    /// Picks a client's next operation. `use_leases` is false near the end, so that leases can
    /// expire.
    pub fn choose(&mut self, rng: &mut Rng, use_leases: bool) -> ClientOp {
        let key = KEYS[rng.index(KEYS.len())];
        let live_leases: Vec<i64> =
            self.leases.iter().filter(|(_, l)| l.renewed_at.is_some()).map(|(id, _)| *id).collect();
        let lease = rng.pick(&live_leases).copied();

        match (rng.in_range(0..100), lease) {
            (0..30, _) => ClientOp::SingleKey(key, Call::Get),
            (30..53, _) => ClientOp::SingleKey(key, Call::Put(self.next_value())),
            (53..55, _) => ClientOp::Compact(0),
            (55..60, _) => ClientOp::SingleKey(key, Call::Delete),
            (60..70, _) => {
                let from = self.last_read.get(key).copied().flatten();
                ClientOp::SingleKey(key, Call::Swap(from, self.next_value()))
            }
            (70..75, _) => ClientOp::PutBoth(self.next_value(), self.next_value()),
            (75..80, _) => ClientOp::Compact(i64::try_from(rng.in_range(0..4)).unwrap_or(0)),
            (80..85, _) if use_leases && live_leases.len() < 4 => {
                let ttl_s = i64::try_from(rng.in_range(2..4)).unwrap_or(2);
                ClientOp::Grant(i64::try_from(self.next_value()).unwrap_or(1), ttl_s)
            }
            (85..90, Some(id)) if use_leases => ClientOp::Attach(id),
            (90.., Some(id)) if use_leases => ClientOp::KeepAlive(id),
            _ => ClientOp::RangeAll,
        }
    }

    /// Builds the request for an operation and records its start.
    pub fn call(
        &mut self,
        request_id: u64,
        op: ClientOp,
        started_at: Duration,
    ) -> (Pending, Request) {
        let request = match &op {
            ClientOp::SingleKey(key, Call::Get) => Request::Range(get_request(key)),
            ClientOp::SingleKey(key, Call::Put(value)) => {
                Request::Change(Op::Put(put(key, *value)))
            }
            ClientOp::SingleKey(key, Call::Delete) => {
                let key = Bytes::from_static(key.as_bytes());
                Request::Change(Op::Delete(DeleteRangeRequest { key, ..Default::default() }))
            }
            ClientOp::SingleKey(key, Call::Swap(from, to)) => {
                Request::Change(Op::Txn(swap(key, *from, *to)))
            }
            ClientOp::RangeAll => Request::Range(RangeRequest {
                key: "a".into(),
                range_end: "d".into(),
                ..Default::default()
            }),
            ClientOp::PutBoth(one, two) => {
                let parts = [put("a", *one), put("b", *two)].map(Part::RequestPut);
                let success = parts.map(|part| RequestOp { request: Some(part) }).into();
                Request::Change(Op::Txn(TxnRequest { success, ..Default::default() }))
            }
            ClientOp::Grant(id, ttl_s) => {
                self.leases.insert(*id, Lease { ttl_s: *ttl_s, ..Lease::default() });
                Request::Change(Op::Grant(LeaseGrantRequest { id: *id, ttl: *ttl_s }))
            }
            ClientOp::Attach(id) => {
                let key = format!("{LEASED_KEY_PREFIX}{id}").into();
                let put = PutRequest { key, lease: *id, ..Default::default() };
                Request::Change(Op::Put(put))
            }
            ClientOp::KeepAlive(id) => Request::KeepAlive(*id),
            ClientOp::Compact(kept) => {
                let revision = (self.revision - kept).max(1);
                Request::Change(Op::Compact(CompactionRequest { revision, physical: false }))
            }
        };

        let called = self.next_logical_time();
        (Pending { request_id, op, called, started_at }, request)
    }

    /// Records a response, or `None` for a timeout.
    pub fn record_response(
        &mut self,
        pending: &Pending,
        response: Option<ClientResponse>,
        now: Duration,
    ) {
        if matches!(response, Some(ClientResponse::Rejected)) {
            return;
        }

        let answered = self.next_logical_time();
        if let Some(ClientResponse::Changed(Ok(reply))) = &response
            && let Some((revision, wrote)) = reply_revision(reply)
        {
            if wrote {
                self.last_write = now;
            }
            self.stamp(pending, answered, revision, wrote);
        }

        if let Some(ClientResponse::Range(Ok(range))) = &response {
            let revision = range.header.as_ref().map_or(0, |header| header.revision);
            self.stamp(pending, answered, revision, false);
        }

        match (&pending.op, response) {
            (ClientOp::SingleKey(key, call), response) => {
                let outcome = response.and_then(|response| to_checker_response(*call, &response));
                if let Some(Response::Found(found)) = outcome {
                    self.last_read.insert(key, found);
                }
                self.record_operation(
                    key,
                    pending,
                    *call,
                    outcome.map(|outcome| (answered, outcome)),
                );
            }
            (ClientOp::PutBoth(one, two), response) => {
                let outcome = response.map(|_| (answered, Response::Done));
                self.record_operation("a", pending, Call::Put(*one), outcome);
                self.record_operation("b", pending, Call::Put(*two), outcome);
            }
            (ClientOp::RangeAll, Some(ClientResponse::Range(Ok(range)))) => self.ranges.push(range),
            (ClientOp::Grant(id, _), Some(ClientResponse::Changed(Ok(_))))
            | (ClientOp::KeepAlive(id), Some(ClientResponse::Alive(true))) => {
                let lease = self.leases.entry(*id).or_default();
                lease.renewed_at = lease.renewed_at.max(Some(pending.started_at));
            }
            (ClientOp::Attach(id), Some(ClientResponse::Changed(Ok(_)))) => {
                self.leases.entry(*id).or_default().attached = true;
            }
            _ => {}
        }
    }

    fn record_operation(
        &mut self,
        key: &'static str,
        pending: &Pending,
        call: Call,
        answered: Option<(u64, Response)>,
    ) {
        let operation = Operation { called: pending.called, call, completion: answered };
        self.operations.entry(key).or_default().push(operation);
    }

    fn stamp(&mut self, pending: &Pending, answered: u64, revision: i64, wrote: bool) {
        self.revision = self.revision.max(revision);
        self.stamps.push(RevisionStamp {
            called: pending.called,
            returned: answered,
            revision,
            wrote,
        });
    }
}

impl Lease {
    /// Returns the earliest time at which the lease may expire.
    pub fn safe_until(&self) -> Option<Duration> {
        let ttl = Duration::from_secs(u64::try_from(self.ttl_s).unwrap_or(0));
        let shortest = ttl * 100 / u32::try_from(MAX_CLOCK_RATE_PERCENT).unwrap_or(100);
        self.renewed_at.map(|renewed| renewed + shortest)
    }
}

fn get_request(key: &str) -> RangeRequest {
    RangeRequest { key: key.to_owned().into(), ..Default::default() }
}

fn encode_value(value: u64) -> Bytes {
    value.to_string().into()
}

/// Parses a stored value as a number.
pub fn parse_value(bytes: &Bytes) -> Option<u64> {
    std::str::from_utf8(bytes).ok()?.parse().ok()
}

fn put(key: &str, value: u64) -> PutRequest {
    PutRequest { key: key.to_owned().into(), value: encode_value(value), ..Default::default() }
}

fn swap(key: &str, from: Option<u64>, to: u64) -> TxnRequest {
    let (target, union) = match from {
        Some(from) => (CompareTarget::Value, TargetUnion::Value(encode_value(from))),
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

/// Returns a reply's revision and whether the operation created it.
fn reply_revision(reply: &Reply) -> Option<(i64, bool)> {
    let (header, wrote) = match reply {
        Reply::Put(put) => (&put.header, true),
        Reply::Delete(delete) => (&delete.header, delete.deleted > 0),
        Reply::Txn(txn) => (&txn.header, txn.succeeded),
        _ => return None,
    };
    Some((header.as_ref()?.revision, wrote))
}

/// Converts a response for the linearizability checker. `None` means that the outcome is unknown.
fn to_checker_response(call: Call, response: &ClientResponse) -> Option<Response> {
    match (call, response) {
        (Call::Get, ClientResponse::Range(Ok(range))) => {
            Some(Response::Found(range.kvs.first().and_then(|kv| parse_value(&kv.value))))
        }
        (Call::Swap(..), ClientResponse::Changed(Ok(Reply::Txn(txn)))) => {
            Some(Response::Swapped(txn.succeeded))
        }
        (_, ClientResponse::Changed(Ok(_))) => Some(Response::Done),
        _ => None,
    }
}
