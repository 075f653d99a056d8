//! The backend's block format, which packs many changes into one LSM tree entry.
//!
//! Each record is a revision, a length and a payload. Records are sorted by revision, and a block
//! is keyed by its first revision. Large values go into separate blocks so that startup need not
//! read them. Blocks are LZ4-compressed, because adjacent records are often versions of one object.

use bytes::Bytes;
use wire::mvccpb::{Event, KeyValue};

use crate::mvcc::record::{self, REVISION_BYTES};
use crate::mvcc::{LARGE_BYTES, Revision};

/// Size in bytes at which a block is closed. Reading one old value reads its entire block.
const BLOCK_BYTES: usize = 32 << 10;
const HEADER_BYTES: usize = REVISION_BYTES + 4;

/// A block and the revision of its first record.
pub type Block = (Revision, Vec<u8>);

/// Upper bound on LZ4's expansion ratio, used to reject corrupt size prefixes.
pub(crate) const RATIO_MAX: usize = 255;

/// Replaces the event type byte to mark a value that is stored separately. The value's size
/// follows.
const EXTERNAL_VALUE_TAG: u8 = 255;

/// Returns the event's value if it is large enough to be stored separately.
pub fn large_value(event: &Event) -> Option<&Bytes> {
    event.kv.as_ref().map(|kv| &kv.value).filter(|value| value.len() >= LARGE_BYTES)
}

/// Encodes an event as a record, omitting a large value.
pub fn encode_record(event: &Event, out: &mut Vec<u8>) {
    let Some((kv, value)) = event.kv.as_ref().zip(large_value(event)) else {
        return record::encode(event, out);
    };

    out.push(EXTERNAL_VALUE_TAG);

    // The request size limit keeps the length far below `u32::MAX`.
    out.extend_from_slice(&u32::try_from(value.len()).unwrap_or(u32::MAX).to_be_bytes());
    let kv = KeyValue { key: kv.key.clone(), value: Bytes::new(), ..*kv };
    record::encode(&Event { r#type: event.r#type, kv: Some(kv), prev_kv: None }, out);
}

/// Decodes a record into its event and value size. The event is copied so that it does not keep the
/// block in memory.
pub fn decode_record(record: &[u8]) -> Option<(Event, u32)> {
    if let Some((head, rest)) =
        record.split_first_chunk::<5>().filter(|(h, _)| h[0] == EXTERNAL_VALUE_TAG)
    {
        let size = u32::from_be_bytes([head[1], head[2], head[3], head[4]]);
        return Some((record::decode(Bytes::copy_from_slice(rest))?, size));
    }

    let event = record::decode(Bytes::copy_from_slice(record))?;
    let size = event.kv.as_ref().map_or(0, |kv| kv.value.len());
    Some((event, u32::try_from(size).ok()?))
}

/// Packs records into blocks.
#[derive(Debug, Default)]
pub struct BlockBuilder {
    first: Option<Revision>,
    bytes: Vec<u8>,
}

impl BlockBuilder {
    /// Appends a record, whose revision must be the highest so far. Returns the block if it is now
    /// full.
    pub fn add(&mut self, revision: Revision, write: impl FnOnce(&mut Vec<u8>)) -> Option<Block> {
        self.first.get_or_insert(revision);
        let header_offset = self.bytes.len();
        self.bytes.extend_from_slice(&record::encode_revision(revision));
        self.bytes.extend_from_slice(&[0; 4]);
        write(&mut self.bytes);

        let len =
            u32::try_from(self.bytes.len() - header_offset - HEADER_BYTES).unwrap_or(u32::MAX);
        self.bytes[header_offset + REVISION_BYTES..header_offset + HEADER_BYTES]
            .copy_from_slice(&len.to_be_bytes());
        if self.bytes.len() < BLOCK_BYTES { None } else { self.take() }
    }

    /// Takes the partially filled block, if any.
    pub fn take(&mut self) -> Option<Block> {
        Some((self.first.take()?, std::mem::take(&mut self.bytes)))
    }
}

/// Compresses a block for storage.
#[must_use]
pub fn compress(block: &[u8]) -> Vec<u8> {
    lz4_flex::block::compress_prepend_size(block)
}

/// Decompresses a stored block. Returns `None` if it is corrupt.
#[must_use]
pub fn decompress(stored: &[u8]) -> Option<Vec<u8>> {
    let (size, compressed) = lz4_flex::block::uncompressed_size(stored).ok()?;
    let is_plausible = size <= compressed.len().saturating_mul(RATIO_MAX);
    let block = is_plausible.then(|| lz4_flex::block::decompress(compressed, size).ok())??;
    (block.len() == size).then_some(block)
}

/// Iterates over a block's records, stopping at the first corrupt one.
pub fn records(block: &[u8]) -> impl Iterator<Item = (Revision, &[u8])> {
    let mut rest = block;
    std::iter::from_fn(move || {
        let (head, body) = rest.split_at_checked(HEADER_BYTES)?;
        let len = u32::from_be_bytes(head[REVISION_BYTES..].try_into().ok()?);
        let (record, after) = body.split_at_checked(usize::try_from(len).ok()?)?;
        rest = after;
        Some((record::decode_revision(head)?, record))
    })
}

/// Rebuilds a block without the revisions that match `is_removed`. Returns `None` if no record
/// remains.
pub fn remove_revisions(block: &[u8], is_removed: impl Fn(Revision) -> bool) -> Option<Block> {
    let mut remaining: Option<Block> = None;
    for (revision, record) in records(block).filter(|(revision, _)| !is_removed(*revision)) {
        let (_, bytes) =
            remaining.get_or_insert_with(|| (revision, Vec::with_capacity(block.len())));
        bytes.extend_from_slice(&record::encode_revision(revision));
        bytes.extend_from_slice(&u32::try_from(record.len()).unwrap_or(u32::MAX).to_be_bytes());
        bytes.extend_from_slice(record);
    }

    remaining
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(main: i64) -> Revision {
        Revision { main, sub: 0 }
    }

    fn event(value_bytes: u32) -> Event {
        let kv = KeyValue {
            key: "k".into(),
            value: vec![7; value_bytes as usize].into(),
            ..Default::default()
        };
        Event { kv: Some(kv), ..Default::default() }
    }

    fn pack(sizes: &[u32]) -> Vec<Block> {
        let mut packer = BlockBuilder::default();
        let mut blocks: Vec<Block> = (1..)
            .zip(sizes)
            .filter_map(|(main, size)| {
                packer.add(at(main), |out| encode_record(&event(*size), out))
            })
            .collect();
        blocks.extend(packer.take());

        blocks
    }

    #[test]
    fn records_round_trip_in_order() {
        let sizes: Vec<u32> = (0..150).map(|n| n * 30 % 1200).collect();
        let blocks = pack(&sizes);
        assert!(blocks.len() > 2, "{}", blocks.len());

        let mut found = Vec::new();
        for (first, block) in &blocks {
            let block = &decompress(&compress(block)).unwrap();
            assert_eq!(records(block).next().map(|(at, _)| at), Some(*first));

            for (at, bytes) in records(block) {
                let (event, size) = decode_record(bytes).unwrap();
                let inline_len = event.kv.unwrap().value.len();
                assert_eq!(inline_len, if size < 1024 { size as usize } else { 0 });
                found.push((at.main, size));
            }
        }

        assert_eq!(found, (1..).zip(sizes).collect::<Vec<_>>());
    }

    #[test]
    fn large_values_are_stored_separately() {
        for (size, is_large) in [(0, false), (1023, false), (1024, true), (9000, true)] {
            let event = event(size);
            assert_eq!(large_value(&event).map(Bytes::len), is_large.then_some(size as usize));

            let mut bytes = Vec::new();
            encode_record(&event, &mut bytes);
            assert_eq!(bytes.len() < 100, is_large || size == 0, "{size}");

            for cut in 0..bytes.len().min(6) {
                assert!(
                    decode_record(&bytes[..cut]).is_none_or(|(_, found)| found == 0),
                    "{size} {cut}"
                );
            }
        }
    }

    #[test]
    fn removing_first_record_rekeys_block() {
        let blocks = pack(&[1, 2, 3]);
        let (first, remaining) = remove_revisions(&blocks[0].1, |at| at.main == 1).unwrap();
        assert_eq!(first, at(2));
        assert_eq!(records(&remaining).map(|(at, _)| at.main).collect::<Vec<_>>(), [2, 3]);
        assert!(remove_revisions(&remaining, |_| true).is_none());
    }

    #[test]
    fn corrupt_block_is_rejected_without_allocating() {
        let stored = compress(&pack(&[100, 2000])[0].1);
        for cut in 0..stored.len() {
            assert_eq!(decompress(&stored[..cut]), None, "{cut}");
        }

        let huge = [&u32::MAX.to_le_bytes()[..], &stored[4..]].concat();
        assert_eq!(decompress(&huge), None);
    }

    #[test]
    fn truncated_block_yields_complete_records() {
        let (_, block) = pack(&[100, 100]).remove(0);
        for cut in 0..block.len() {
            let whole = records(&block[..cut]).count();
            assert_eq!(whole, cut / (block.len() / 2));
        }
    }
}
