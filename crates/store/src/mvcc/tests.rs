//! Tests of the MVCC store, including a comparison with a naive model that keeps every revision in
//! full.

use std::collections::BTreeMap;

use bytes::Bytes;
use proptest::prelude::*;
use wire::etcdserverpb::compare::{CompareTarget, TargetUnion};
use wire::etcdserverpb::request_op::Request;
use wire::etcdserverpb::{
    CompactionRequest, Compare, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest,
    PutRequest, RequestOp, TxnRequest,
};

use super::*;

fn key(n: u8) -> Bytes {
    Bytes::from(vec![b'a' + n])
}

fn put(n: u8, value: u8) -> PutRequest {
    PutRequest { key: key(n), value: vec![value].into(), ..Default::default() }
}

fn delete(from: u8, to: u8) -> DeleteRangeRequest {
    let range_end = if to > from { key(to) } else { Bytes::new() };
    DeleteRangeRequest { key: key(from), range_end, prev_kv: true }
}

#[derive(Debug, Clone)]
enum Step {
    Put(u8, u8),
    Delete(u8, u8),
    /// If the first key has this version, put the second, else delete the third.
    Txn(u8, i64, u8, u8),
    Compact(u8),
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        4 => (0..6u8, any::<u8>()).prop_map(|(k, v)| Step::Put(k, v)),
        2 => (0..6u8, 0..6u8).prop_map(|(a, b)| Step::Delete(a, b)),
        2 => (0..6u8, 0..3i64, 0..6u8, 0..6u8).prop_map(|(a, n, b, c)| Step::Txn(a, n, b, c)),
        1 => (0..40u8).prop_map(Step::Compact),
    ]
}

fn op(step: &Step) -> Op {
    match *step {
        Step::Put(k, v) => Op::Put(put(k, v)),
        Step::Delete(a, b) => Op::Delete(delete(a, b)),
        Step::Compact(n) => Op::Compact(CompactionRequest { revision: n.into(), physical: false }),
        Step::Txn(a, version, b, c) => {
            let single_op = |request| vec![RequestOp { request: Some(request) }];
            Op::Txn(TxnRequest {
                compare: vec![Compare {
                    target: CompareTarget::Version.into(),
                    key: key(a),
                    target_union: Some(TargetUnion::Version(version)),
                    ..Default::default()
                }],
                success: single_op(Request::RequestPut(put(b, 7))),
                failure: single_op(Request::RequestDeleteRange(delete(c, c))),
            })
        }
    }
}

/// Maps each key to (value, create revision, mod revision, version).
type Pairs = BTreeMap<u8, (u8, i64, i64, i64)>;

/// The complete key-values of every revision, starting with revision 1.
struct Model {
    revisions: Vec<Pairs>,
    compacted: i64,
}

impl Model {
    fn latest(&self) -> Pairs {
        self.revisions.last().cloned().unwrap_or_default()
    }

    fn put(&mut self, k: u8, value: u8) {
        let mut pairs = self.latest();
        let revision = self.revisions.len() as i64 + 1;
        let (create, version) = pairs.get(&k).map_or((revision, 1), |old| (old.1, old.3 + 1));
        pairs.insert(k, (value, create, revision, version));
        self.revisions.push(pairs);
    }

    fn delete(&mut self, from: u8, to: u8) {
        let mut pairs = self.latest();
        pairs.retain(|k, _| *k < from || *k >= to);
        if pairs != self.latest() {
            self.revisions.push(pairs);
        }
    }

    fn apply(&mut self, step: &Step) {
        match *step {
            Step::Put(k, v) => self.put(k, v),
            Step::Delete(a, b) => self.delete(a, if b > a { b } else { a + 1 }),
            Step::Txn(a, version, b, c) => {
                if self.latest().get(&a).map_or(0, |p| p.3) == version {
                    self.put(b, 7);
                } else {
                    self.delete(c, c + 1);
                }
            }
            Step::Compact(n) => {
                let n = i64::from(n);
                if n > self.compacted && n <= self.revisions.len() as i64 {
                    self.compacted = n;
                }
            }
        }
    }
}

fn read_all_at(mvcc: &MvccStore, revision: i64) -> Result<Pairs, Error> {
    let everything = Bytes::from_static(&[0]);
    let request = RangeRequest {
        key: everything.clone(),
        range_end: everything,
        revision,
        ..Default::default()
    };

    let kvs = mvcc.range(&(), &request)?.kvs.into_iter();
    Ok(kvs
        .map(|kv| {
            (kv.key[0] - b'a', (kv.value[0], kv.create_revision, kv.mod_revision, kv.version))
        })
        .collect())
}

proptest! {
    #[test]
    fn readable_revisions_match_model(
        steps in proptest::collection::vec(step(), 1..60)
    ) {
        let mut mvcc = MvccStore::default();
        let mut model = Model { revisions: vec![Pairs::new()], compacted: -1 };
        for step in &steps {
            // Apply the operation after an encoding round trip.
            let op = Op::decode(op(step).encode().into()).unwrap();
            mvcc.apply(&op, &());
            model.apply(step);
            prop_assert_eq!(mvcc.revision(), model.revisions.len() as i64);
        }
        for (i, pairs) in model.revisions.iter().enumerate() {
            let revision = i as i64 + 1;
            let read = read_all_at(&mvcc, revision);
            if revision < model.compacted {
                prop_assert_eq!(read, Err(Error::Compacted));
            } else {
                prop_assert_eq!(&read.unwrap(), pairs);
            }
        }
        let future = mvcc.revision() + 1;
        prop_assert_eq!(read_all_at(&mvcc, future), Err(Error::FutureRevision));
    }

    #[test]
    fn store_round_trips_through_records(
        steps in proptest::collection::vec(step(), 1..60)
    ) {
        let mut mvcc = MvccStore::default();
        for step in &steps {
            mvcc.apply(&op(step), &());
        }
        let mut loaded = MvccStore::from_metadata(&mvcc.metadata());
        mvcc.for_each_record(&(), |at, event| {
            let mut bytes = Vec::new();
            record::encode(event, &mut bytes);
            loaded.load(at, &record::decode(bytes.into()).unwrap());
            Ok(())
        }).unwrap();
        prop_assert_eq!(loaded.index(), mvcc.index());
        prop_assert_eq!(loaded.bytes(), mvcc.bytes());
        // A later compaction must remove the same versions from both.
        let compaction = Op::Compact(CompactionRequest { revision: mvcc.revision(), physical: false });
        loaded.apply(&compaction, &());
        mvcc.apply(&compaction, &());
        prop_assert_eq!(loaded.index(), mvcc.index());
    }
}

#[test]
fn lease_revoke_deletes_only_attached_keys() {
    let mut mvcc = MvccStore::default();
    mvcc.apply(&Op::Grant(LeaseGrantRequest { id: 5, ttl: 9 }), &());

    for n in 0..3 {
        let request = PutRequest { lease: 5, ..put(n, n) };
        mvcc.apply(&Op::Put(request), &());
    }

    mvcc.apply(&Op::Put(put(1, 9)), &()); // This detaches the key from the lease.
    let before = mvcc.revision();
    let outcome = mvcc.apply(&Op::Revoke(LeaseRevokeRequest { id: 5 }), &());
    assert_eq!(outcome.changes.unwrap().events.len(), 2);
    assert_eq!(mvcc.revision(), before + 1);
    assert_eq!(read_all_at(&mvcc, 0).unwrap().keys().collect::<Vec<_>>(), [&1]);
}

#[test]
fn failed_txn_changes_nothing() {
    let mut mvcc = MvccStore::default();
    let nested = |p| RequestOp { request: Some(Request::RequestPut(p)) };
    let missing = PutRequest { ignore_value: true, value: Bytes::new(), ..put(1, 0) };
    let txn =
        TxnRequest { success: vec![nested(put(0, 1)), nested(missing)], ..Default::default() };
    let outcome = mvcc.apply(&Op::Txn(txn), &());

    assert_eq!(outcome.reply, Err(Error::KeyNotFound));
    assert_eq!((mvcc.revision(), mvcc.index().len()), (1, 0));
}

#[test]
fn txn_rejects_duplicate_writes_within_a_branch() {
    let put_op = |n| RequestOp { request: Some(Request::RequestPut(put(n, 0))) };
    let delete_op = |a, b| RequestOp { request: Some(Request::RequestDeleteRange(delete(a, b))) };
    let txn_op = |success, failure| RequestOp {
        request: Some(Request::RequestTxn(TxnRequest { success, failure, ..Default::default() })),
    };
    let check = |success| validate::validate_txn(&TxnRequest { success, ..Default::default() });

    assert_eq!(check(vec![put_op(0), put_op(0)]), Err(Error::DuplicateKey));
    assert_eq!(check(vec![put_op(1), delete_op(0, 3)]), Err(Error::DuplicateKey));
    assert_eq!(check(vec![delete_op(0, 3), delete_op(0, 2)]), Ok(()));
    assert_eq!(check(vec![txn_op(vec![put_op(0)], vec![put_op(0)])]), Ok(()));
    assert_eq!(check(vec![txn_op(vec![put_op(0)], vec![]), put_op(0)]), Err(Error::DuplicateKey));
    assert_eq!(
        check(vec![txn_op(vec![delete_op(0, 2)], vec![]), put_op(1)]),
        Err(Error::DuplicateKey)
    );
    assert_eq!(check((0..129).map(|_| delete_op(0, 1)).collect()), Err(Error::TooManyOps));
}

#[test]
fn range_page_ends_at_the_byte_limit_and_reports_more() {
    let mut mvcc = MvccStore::default();
    for key in ["a", "b", "c", "d"] {
        let value = vec![0; 1000].into();
        let put = wire::etcdserverpb::PutRequest { key: key.into(), value, ..Default::default() };
        mvcc.apply(&Op::Put(put), &());
    }

    // Columns: byte limit, key limit, expected keys, expected `more`.
    for (max_bytes, limit, keys, more) in
        [(1, 0, 1, true), (1500, 0, 2, true), (1500, 1, 1, true), (4000, 9, 4, false)]
    {
        let request =
            RangeRequest { key: "a".into(), range_end: "z".into(), limit, ..Default::default() };
        let read = |skips_count| {
            let options = PageOptions { bytes_max: Some(max_bytes), skips_count };
            mvcc.find(&request, options).unwrap().finish(&()).unwrap()
        };

        let page = read(false);
        assert_eq!((page.kvs.len(), page.more, page.count), (keys, more, 4), "{max_bytes} bytes");

        // Without a count, the scan ends one key after the page.
        let uncounted = read(true);
        assert_eq!((uncounted.kvs, uncounted.more), (page.kvs, more));
        assert_eq!(usize::try_from(uncounted.count), Ok(keys + usize::from(more)));
    }
}

#[test]
fn compaction_evicts_large_values_once_they_are_persisted() {
    let mut mvcc = MvccStore::default();
    mvcc.apply(&Op::Put(PutRequest { value: vec![0; LARGE_BYTES].into(), ..put(0, 0) }), &());
    mvcc.apply(&Op::Put(put(1, 0)), &());
    mvcc.compact(3).unwrap();

    for (persisted, is_in_memory) in [(1, true), (2, false)] {
        mvcc.evict_values(persisted);
        let version = &mvcc.index().history(&key(0)).unwrap().versions[0];
        assert_eq!(version.value.is_some(), is_in_memory);
    }
}
