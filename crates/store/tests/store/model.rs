//! Property tests of the MVCC store against a model that copies all keys at every revision.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use proptest::prelude::*;
use store::apply::ApplyBatch;
use store::membership::Membership;
use store::mvcc::{Backend, Error, LARGE_BYTES, MvccStore, Op, Reply, RevisionEvents};
use store::storage::backend::DiskBackend;
use wire::etcdserverpb::request_op::Request;
use wire::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest,
    RangeRequest, RequestOp, TxnRequest,
};
use wire::mvccpb::KeyValue;

type Keys = BTreeMap<Bytes, KeyValue>;

/// A copy of all keys at every revision. The last entry is the current one.
struct Model {
    revisions: Vec<Keys>,
    compacted: i64,
    leases: BTreeSet<i64>,
}

#[derive(Debug, Clone)]
enum Step {
    /// Key, value and lease ID (0 for none).
    Put(u8, u8, i64),
    Delete(u8, u8),
    /// Puts (`true`) and deletes (`false`) of distinct keys in one transaction.
    Txn(Vec<(u8, bool)>),
    Compact(i64),
    Grant(i64),
    Revoke(i64),
}

fn key(n: u8) -> Bytes {
    Bytes::copy_from_slice(&[b'a' + n % 6])
}

/// Every other value is large enough to be evicted from memory.
fn value(v: u8) -> Bytes {
    Bytes::from(vec![v; if v.is_multiple_of(2) { 1 } else { LARGE_BYTES + usize::from(v) }])
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        6 => (0..6u8, any::<u8>(), 0..3i64).prop_map(|(k, v, l)| Step::Put(k, v, l)),
        2 => (0..6u8, 0..7u8).prop_map(|(from, to)| Step::Delete(from, to)),
        2 => prop::collection::vec((0..6u8, any::<bool>()), 0..4).prop_map(Step::Txn),
        1 => (0..6i64).prop_map(Step::Compact),
        1 => (1..3i64).prop_map(Step::Grant),
        1 => (1..3i64).prop_map(Step::Revoke),
    ];
    prop::collection::vec(step, 1..60)
}

impl Model {
    fn new() -> Self {
        // Revisions 0 and 1 are empty: the first write makes revision 2.
        Self { revisions: vec![Keys::new(), Keys::new()], compacted: -1, leases: BTreeSet::new() }
    }

    fn revision(&self) -> i64 {
        self.revisions.len() as i64 - 1
    }

    fn put(&self, keys: &mut Keys, key: &Bytes, value: Bytes, lease: i64) {
        let revision = self.revision() + 1;
        let old = keys.get(key);
        let kv = KeyValue {
            key: key.clone(),
            create_revision: old.map_or(revision, |kv| kv.create_revision),
            mod_revision: revision,
            version: old.map_or(1, |kv| kv.version + 1),
            value,
            lease,
        };
        keys.insert(key.clone(), kv);
    }

    /// Applies a step to the model. Returns the equivalent operation and its expected result.
    fn step(&mut self, step: &Step) -> (Op, Result<(), Error>) {
        let mut keys = self.revisions[self.revisions.len() - 1].clone();
        let before = keys.clone();
        let (op, expected) = match step {
            Step::Put(k, v, lease) => {
                let key = key(*k);
                let value = value(*v);
                let lease_exists = *lease == 0 || self.leases.contains(lease);

                if lease_exists {
                    self.put(&mut keys, &key, value.clone(), *lease);
                }

                let put = PutRequest { key, value, lease: *lease, ..Default::default() };
                (Op::Put(put), if lease_exists { Ok(()) } else { Err(Error::LeaseNotFound) })
            }
            Step::Delete(from, to) => {
                let key = key(*from);
                let range_end = Bytes::copy_from_slice(&[b'a' + to]);
                keys.retain(|k, _| *k < key || *k >= range_end);
                (Op::Delete(DeleteRangeRequest { key, range_end, prev_kv: false }), Ok(()))
            }
            Step::Txn(ops) => (Op::Txn(self.txn(&mut keys, ops)), Ok(())),
            Step::Compact(revisions_back) => {
                return self.compact(self.revision() - revisions_back + 1);
            }
            Step::Grant(id) => {
                let is_new = self.leases.insert(*id);
                let expected = if is_new { Ok(()) } else { Err(Error::LeaseExists) };
                (Op::Grant(LeaseGrantRequest { id: *id, ttl: 60 }), expected)
            }
            Step::Revoke(id) => {
                let lease_exists = self.leases.remove(id);
                keys.retain(|_, kv| !lease_exists || kv.lease != *id);
                let expected = if lease_exists { Ok(()) } else { Err(Error::LeaseNotFound) };
                (Op::Revoke(LeaseRevokeRequest { id: *id }), expected)
            }
        };

        if keys != before {
            self.revisions.push(keys);
        }

        (op, expected)
    }

    fn txn(&self, keys: &mut Keys, ops: &[(u8, bool)]) -> TxnRequest {
        let mut written_keys = BTreeSet::new();
        let mut success = Vec::new();
        for (k, is_put) in ops {
            let key = key(*k);
            if !written_keys.insert(key.clone()) {
                continue;
            }

            let request = if *is_put {
                self.put(keys, &key, Bytes::from_static(b"t"), 0);
                let value = Bytes::from_static(b"t");
                Request::RequestPut(PutRequest { key, value, ..Default::default() })
            } else {
                keys.remove(&key);
                Request::RequestDeleteRange(DeleteRangeRequest { key, ..Default::default() })
            };
            success.push(RequestOp { request: Some(request) });
        }

        TxnRequest { success, ..Default::default() }
    }

    fn compact(&mut self, revision: i64) -> (Op, Result<(), Error>) {
        let expected = if revision <= self.compacted {
            Err(Error::Compacted)
        } else if revision > self.revision() {
            Err(Error::FutureRevision)
        } else {
            self.compacted = revision;
            Ok(())
        };
        (Op::Compact(CompactionRequest { revision, physical: false }), expected)
    }

    /// Returns the events of the last revision by key. `None` is a deletion.
    fn events(&self) -> BTreeMap<Bytes, Option<KeyValue>> {
        let new = &self.revisions[self.revisions.len() - 1];
        let old = &self.revisions[self.revisions.len() - 2];
        let put = new.iter().filter(|(k, kv)| old.get(*k) != Some(kv));
        let mut events: BTreeMap<_, _> = put.map(|(k, kv)| (k.clone(), Some(kv.clone()))).collect();
        let deleted = old.keys().filter(|k| !new.contains_key(*k));

        events.extend(deleted.map(|k| (k.clone(), None)));
        events
    }
}

/// Asserts that every revision matches the model or is rejected as compacted.
fn assert_matches_model(
    mvcc: &MvccStore,
    backend: &dyn Backend,
    model: &Model,
) -> Result<(), TestCaseError> {
    prop_assert_eq!(mvcc.revision(), model.revision());
    for revision in 1..=model.revision() + 1 {
        let all_keys = Bytes::from_static(&[0]);
        let request = RangeRequest {
            key: all_keys.clone(),
            range_end: all_keys,
            revision,
            ..Default::default()
        };
        let response = mvcc.range(backend, &request).map(|response| response.kvs);

        let expected = match model.revisions.get(revision as usize) {
            None => Err(Error::FutureRevision),
            Some(_) if revision < model.compacted => Err(Error::Compacted),
            Some(keys) => Ok(keys.values().cloned().collect::<Vec<_>>()),
        };
        prop_assert_eq!(response, expected, "at revision {}", revision);
    }

    Ok(())
}

/// The events of a revision, by key.
fn events_by_key(changes: &RevisionEvents) -> BTreeMap<Bytes, Option<KeyValue>> {
    let event = |e: &wire::mvccpb::Event| {
        let kv = e.kv.clone().unwrap_or_default();
        (kv.key.clone(), (e.r#type == 0).then_some(kv))
    };
    changes.events.iter().map(event).collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]
    #[test]
    fn every_revision_matches_model(steps in steps()) {
        let mut mvcc = MvccStore::default();
        let mut model = Model::new();
        for step in &steps {
            let before = model.revision();
            let (op, expected) = model.step(step);
            let op = Op::decode(op.encode().into()).expect("own encoding");
            let outcome = mvcc.apply(&op, &());
            prop_assert_eq!(outcome.reply.as_ref().map(|_: &Reply| ()), expected.as_ref().map(|_| ()));
            let wrote = model.revision() > before;
            prop_assert_eq!(outcome.changes.as_ref().map(events_by_key), wrote.then(|| model.events()));
            assert_matches_model(&mvcc, &(), &model)?;
        }
    }

    #[test]
    fn evicted_values_match_model(steps in steps()) {
        let dir = tempfile::tempdir().expect("a directory");
        let backend = DiskBackend::open(dir.path()).expect("a new state");
        let mut mvcc = MvccStore::default();
        let mut model = Model::new();
        for step in &steps {
            let before = model.revision();
            let outcome = mvcc.apply(&model.step(step).0, &backend);
            let batch = ApplyBatch {
                revision: mvcc.revision(),
                compacted: mvcc.compacted(),
                changes: outcome.changes.clone().into_iter().collect(),
                removed: outcome.removed,
                members: Some(Membership::default()),
                ..ApplyBatch::default()
            };
            backend.write(&batch).expect("a round written");
            if model.revision() > before {
                let stored = backend.changes(model.revision(), i64::MAX, 1).expect("a disk that works");
                prop_assert_eq!(events_by_key(&stored[0]), model.events());
            }
            mvcc.evict_all_values();
            assert_matches_model(&mvcc, &backend, &model)?;
        }
        let loaded = backend.load().expect("a state").map(|applied| applied.mvcc);
        assert_matches_model(&loaded.unwrap_or_default(), &backend, &model)?;
    }

    #[test]
    fn store_round_trips_through_records(steps in steps()) {
        let mut mvcc = MvccStore::default();
        let mut model = Model::new();
        for step in &steps {
            mvcc.apply(&model.step(step).0, &());
        }
        let mut loaded = MvccStore::from_metadata(&mvcc.metadata());
        let read = mvcc.for_each_record(&(), |at, event| {
            loaded.load(at, event);
            Ok(())
        });
        prop_assert!(read.is_ok());
        assert_matches_model(&loaded, &(), &model)?;
        prop_assert_eq!(loaded.index(), mvcc.index());
        prop_assert_eq!(loaded.leases(), mvcc.leases());
        // The same compaction must give the same result on both.
        let compaction = Op::Compact(CompactionRequest { revision: mvcc.revision(), physical: true });
        mvcc.apply(&compaction, &());
        loaded.apply(&compaction, &());
        prop_assert_eq!(loaded.index(), mvcc.index());
        prop_assert_eq!(loaded.bytes(), mvcc.bytes());
    }
}
