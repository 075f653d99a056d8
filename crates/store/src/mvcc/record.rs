//! The on-disk encoding of events for the backend and snapshots, and rebuilding the MVCC store from
//! it.

use bytes::Bytes;
use prost::Message;
use wire::mvccpb::event::EventType;
use wire::mvccpb::{Event, KeyValue};

use super::index::{KeyVersion, Revision};
use super::range::EvictedValues;
use super::{Backend, MvccStore};

const PUT: u8 = 0;
const TOMBSTONE: u8 = 1;

/// Number of records whose evicted values are loaded in one batch.
const READ_BATCH_RECORDS: usize = 128;

/// Size limit of the values that are read together.
const READ_BATCH_BYTES: usize = 8 << 20;

/// Bytes of an encoded revision.
pub const REVISION_BYTES: usize = 12;

/// Encodes a revision so that byte order matches revision order.
#[must_use]
pub fn encode_revision(at: Revision) -> [u8; REVISION_BYTES] {
    let mut bytes = [0; REVISION_BYTES];
    bytes[..8].copy_from_slice(&at.main.to_be_bytes());
    bytes[8..].copy_from_slice(&at.sub.to_be_bytes());
    bytes
}

/// Reads what [`encode_revision`] wrote.
#[must_use]
pub fn decode_revision(bytes: &[u8]) -> Option<Revision> {
    let main = i64::from_be_bytes(bytes.get(..8)?.try_into().ok()?);
    let sub = u32::from_be_bytes(bytes.get(8..12)?.try_into().ok()?);
    Some(Revision { main, sub })
}

/// Encodes an event as a type byte followed by the key-value.
pub fn encode(event: &Event, out: &mut Vec<u8>) {
    let Some(kv) = &event.kv else { return };
    let is_put = event.r#type == i32::from(EventType::Put);
    out.push(if is_put { PUT } else { TOMBSTONE });
    kv.encode_raw(out);
}

/// Reads what [`encode`] wrote.
#[must_use]
pub fn decode(mut bytes: Bytes) -> Option<Event> {
    if bytes.is_empty() {
        return None;
    }

    let kind = match bytes.split_to(1)[0] {
        PUT => EventType::Put,
        TOMBSTONE => EventType::Delete,
        _ => return None,
    };

    let kv = KeyValue::decode(bytes).ok()?;
    Some(Event { r#type: kind.into(), kv: Some(kv), prev_kv: None })
}

/// The MVCC state other than the keys.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MvccMetadata {
    /// The current revision.
    pub revision: i64,
    /// The compaction revision.
    pub compacted: i64,
    /// Leases as (ID, TTL in seconds).
    pub leases: Vec<(i64, i64)>,
    /// Alarms as (member ID, type).
    pub alarms: Vec<(u64, i32)>,
}

impl MvccMetadata {
    /// Encodes the metadata as little-endian integers.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        let mut put_i64 = |n: i64| out.extend_from_slice(&n.to_le_bytes());
        put_i64(self.revision);
        put_i64(self.compacted);
        put_i64(i64::try_from(self.leases.len()).unwrap_or(0));

        for (id, ttl_s) in &self.leases {
            put_i64(*id);
            put_i64(*ttl_s);
        }

        put_i64(i64::try_from(self.alarms.len()).unwrap_or(0));
        for (member, kind) in &self.alarms {
            put_i64(member.cast_signed());
            put_i64(i64::from(*kind));
        }

        out
    }

    /// Reads what [`MvccMetadata::encode`] wrote.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let mut numbers = bytes.as_chunks().0.iter().copied().map(i64::from_le_bytes);
        let revision = numbers.next()?;
        let compacted = numbers.next()?;
        let mut leases = Vec::new();

        for _ in 0..numbers.next()? {
            leases.push((numbers.next()?, numbers.next()?));
        }

        let mut alarms = Vec::new();
        for _ in 0..numbers.next()? {
            let member = numbers.next()?.cast_unsigned();
            alarms.push((member, i32::try_from(numbers.next()?).ok()?));
        }

        Some(Self { revision, compacted, leases, alarms })
    }
}

impl MvccStore {
    /// Returns the state other than the keys.
    #[must_use]
    pub fn metadata(&self) -> MvccMetadata {
        MvccMetadata {
            revision: self.revision,
            compacted: self.compacted,
            leases: self.leases.iter().map(|(id, lease)| (id, lease.ttl_s)).collect(),
            alarms: self.alarms.iter().copied().collect(),
        }
    }

    /// Creates a store without keys, to be filled with `load`.
    #[must_use]
    pub fn from_metadata(metadata: &MvccMetadata) -> Self {
        let mut mvcc = Self {
            revision: metadata.revision,
            compacted: metadata.compacted,
            alarms: metadata.alarms.iter().copied().collect(),
            ..Self::default()
        };

        for (id, ttl_s) in &metadata.leases {
            // Lease IDs are unique here, so the grant cannot fail.
            let _granted = mvcc.leases.grant(*id, *ttl_s);
        }
        mvcc
    }

    /// Adds a change from a snapshot, in the order of revisions.
    pub fn load(&mut self, at: Revision, event: &Event) {
        let Some(kv) = &event.kv else { return };
        let size = u32::try_from(kv.value.len()).unwrap_or(u32::MAX);
        self.add(at, event, kv, size);
    }

    /// Adds an event from the backend, in revision order. A large value may be absent. It is marked
    /// as evicted, as is the value that it supersedes.
    pub fn load_from_backend(&mut self, at: Revision, event: &Event, size: u32) {
        let Some(kv) = &event.kv else { return };
        self.add(at, event, kv, size);
        self.index.evict(&kv.key, at);
    }

    fn add(&mut self, at: Revision, event: &Event, kv: &KeyValue, size: u32) {
        let key = self.index.intern_key(&kv.key);
        let is_put = event.r#type == i32::from(EventType::Put);
        let old_lease =
            self.index.history(&key).and_then(|h| h.live_at(i64::MAX)).map_or(0, |v| v.lease);

        let version = if is_put {
            KeyVersion {
                revision: at,
                create_revision: kv.create_revision,
                version: kv.version,
                lease: kv.lease,
                size,
                value: Some(Bytes::copy_from_slice(&kv.value)),
            }
        } else {
            KeyVersion::tombstone(at)
        };

        let lease = version.lease;
        self.push(&key, version);
        self.leases.attach(&key, old_lease, lease);

        if !is_put {
            // Compaction must visit the tombstone even if nothing supersedes it.
            self.compaction_queue.push_back((at.main, key.clone()));
        }
    }

    /// Visits every uncompacted event in revision order, with its value.
    ///
    /// # Errors
    /// Fails if a value is missing from the backend or `visit` fails.
    pub fn for_each_record(
        &self,
        backend: &dyn Backend,
        mut visit: impl FnMut(Revision, &Event) -> std::io::Result<()>,
    ) -> std::io::Result<()> {
        let mut versions: Vec<(Revision, &Bytes, &KeyVersion)> = self
            .index
            .iter()
            .flat_map(|(key, h)| h.versions.iter().map(move |v| (v.revision, key, v)))
            .collect();
        versions.sort_unstable_by_key(|(at, _, _)| *at);

        let mut rest = &versions[..];
        while !rest.is_empty() {
            let mut bytes = 0;
            let fitting = rest.iter().take(READ_BATCH_RECORDS).take_while(|(_, _, version)| {
                bytes += version.size as usize;
                bytes <= READ_BATCH_BYTES
            });
            let batch;
            (batch, rest) = rest.split_at(fitting.count().max(1));

            let mut kvs = Vec::with_capacity(batch.len());
            let mut evicted = EvictedValues::default();
            for (position, (_, key, version)) in batch.iter().enumerate() {
                let mut kv = version.without_value(key);
                match &version.value {
                    Some(value) => kv.value = value.clone(),
                    None => evicted.push(position, version),
                }

                kvs.push(kv);
            }
            evicted.fill(&mut kvs, backend).map_err(std::io::Error::other)?;
            for ((at, _, version), kv) in batch.iter().zip(kvs) {
                let kind = if version.is_tombstone() { EventType::Delete } else { EventType::Put };
                visit(*at, &Event { r#type: kind.into(), kv: Some(kv), prev_kv: None })?;
            }
        }
        Ok(())
    }
}
