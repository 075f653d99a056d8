//! Packs the data of a segment's entries as one LZ4 frame of linked blocks, which is flushed after each entry. Pure.
//!
//! An object is mostly like one that was written shortly before, and a disk takes its time by the block. An entry can be
//! read when all before it in its segment were, and needs nothing that follows it. The format is specified by
//! <https://github.com/lz4/lz4/blob/dev/doc/lz4_Frame_format.md>.

use std::collections::VecDeque;
use std::io::{Read as _, Write as _};

use lz4_flex::frame::{BlockMode, BlockSize, FrameDecoder, FrameEncoder, FrameInfo};

/// Size of an LZ4 frame header without optional fields.
const FRAME_HEADER_BYTES: usize = 7;

/// Packs the entries of one segment, in their order.
#[derive(Debug)]
pub(super) struct Packer {
    frame: FrameEncoder<Vec<u8>>,
    /// Bytes that it was given.
    pub(super) taken: usize,
    /// The segment already has a frame header, so the encoder's own must be dropped.
    skip_header: bool,
}

impl Packer {
    pub(super) fn new() -> Self {
        Self::resume(0)
    }

    /// Continues the frame of a segment that already holds `taken` uncompressed bytes.
    ///
    /// Linked blocks may refer to earlier ones but need not, so a new encoder's blocks are a valid continuation.
    pub(super) fn resume(taken: usize) -> Self {
        let linked = FrameInfo::new().block_size(BlockSize::Max64KB).block_mode(BlockMode::Linked);
        Self {
            frame: FrameEncoder::with_frame_info(linked, Vec::new()),
            taken,
            skip_header: taken > 0,
        }
    }

    /// The part of the frame that has `data`.
    pub(super) fn pack(&mut self, data: &[u8]) -> Vec<u8> {
        self.taken += data.len();
        let packed = self.frame.write_all(data).and_then(|()| self.frame.flush());
        packed.expect("memory takes everything");

        let mut packed = std::mem::take(self.frame.get_mut());
        if self.skip_header && !packed.is_empty() {
            packed.drain(..FRAME_HEADER_BYTES);
            self.skip_header = false;
        }
        packed
    }
}

/// Reads what a [`Packer`] made, in the same order.
pub(super) struct Unpacker(FrameDecoder<VecDeque<u8>>);

impl Unpacker {
    pub(super) fn new() -> Self {
        Self(FrameDecoder::new(VecDeque::new()))
    }

    /// The data of the next entry, which had so many `bytes`; nothing if it is damaged.
    pub(super) fn unpack(&mut self, packed: &[u8], bytes: usize) -> Option<Vec<u8>> {
        if bytes > packed.len().saturating_mul(crate::storage::block::RATIO_MAX) {
            return None;
        }
        self.0.get_mut().extend(packed);
        let mut data = vec![0; bytes];
        self.0.read_exact(&mut data).ok()?;
        self.0.get_ref().is_empty().then_some(data)
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::any;

    use super::*;

    #[test]
    fn what_is_like_an_earlier_entry_takes_little_room() {
        let object: Vec<u8> = (0..1500_u32).flat_map(|n| n.pow(2).to_le_bytes()).collect();
        let mut packer = Packer::new();
        assert!(packer.pack(&object).len() > 4000);
        for number in 0..100_u8 {
            packer.pack(b"something else");
            let packed = packer.pack(&[&object[..99], &[number], &object[99..]].concat());
            assert!(packed.len() < 600, "{number}: {}", packed.len());
        }
    }

    proptest::proptest! {
        #![proptest_config(proptest::test_runner::Config::with_cases(48))]

        /// Empty ones, and ones of several blocks.
        #[test]
        fn each_entry_is_read_before_the_next_is_there(
            entries in vec((vec(any::<u8>(), 0..300), proptest::sample::select(vec![0, 1, 7, 256, 700])), 1..12),
        ) {
            let (mut packer, mut unpacker) = (Packer::new(), Unpacker::new());
            for (piece, times) in entries {
                let data = piece.repeat(times);
                if piece.len() % 3 == 0 {
                    packer = Packer::resume(packer.taken);
                }
                assert_eq!(unpacker.unpack(&packer.pack(&data), data.len()), Some(data));
            }
        }

        #[test]
        fn damage_is_no_panic(data in vec(0..4_u8, 1..999), at: usize, byte: u8, bytes: usize) {
            let mut packed = Packer::new().pack(&data);
            assert_eq!(Unpacker::new().unpack(&packed[..packed.len() - 1], data.len()), None);
            assert_eq!(Unpacker::new().unpack(&packed, bytes.max(data.len() + 1)), None);
            let at = at % packed.len();
            packed[at] = byte;
            Unpacker::new().unpack(&packed, data.len());
        }
    }
}
