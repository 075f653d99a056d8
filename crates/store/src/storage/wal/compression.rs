//! WAL entry compression: each segment is one LZ4 frame of linked blocks, flushed after every
//! entry.
//!
//! Objects usually resemble recently written ones, and write latency grows with the number of
//! blocks. Decoding an entry requires all earlier entries of its segment, but no later ones. The
//! format is specified by <https://github.com/lz4/lz4/blob/dev/doc/lz4_Frame_format.md>.

use std::collections::VecDeque;
use std::io::{Read as _, Write as _};

use lz4_flex::frame::{BlockMode, BlockSize, FrameDecoder, FrameEncoder, FrameInfo};

/// Size of an LZ4 frame header without optional fields.
const FRAME_HEADER_BYTES: usize = 7;

/// Compresses the entries of one segment, in order.
#[derive(Debug)]
pub(super) struct Compressor {
    frame: FrameEncoder<Vec<u8>>,
    /// Total uncompressed bytes in the segment.
    pub(super) input_bytes: usize,
    /// The segment already has a frame header, so the encoder's own must be dropped.
    skip_header: bool,
}

impl Compressor {
    pub(super) fn new() -> Self {
        Self::resume(0)
    }

    /// Continues the frame of a segment that already holds `input_bytes` uncompressed bytes.
    ///
    /// Linked blocks may refer to earlier ones but need not, so a new encoder's blocks are a valid
    /// continuation.
    pub(super) fn resume(input_bytes: usize) -> Self {
        let linked = FrameInfo::new().block_size(BlockSize::Max64KB).block_mode(BlockMode::Linked);
        Self {
            frame: FrameEncoder::with_frame_info(linked, Vec::new()),
            input_bytes,
            skip_header: input_bytes > 0,
        }
    }

    /// Compresses `data` and returns the bytes that this adds to the frame.
    pub(super) fn compress(&mut self, data: &[u8]) -> Vec<u8> {
        self.input_bytes += data.len();
        let compressed = self.frame.write_all(data).and_then(|()| self.frame.flush());
        compressed.expect("writing to a Vec cannot fail");

        let mut compressed = std::mem::take(self.frame.get_mut());
        if self.skip_header && !compressed.is_empty() {
            compressed.drain(..FRAME_HEADER_BYTES);
            self.skip_header = false;
        }
        compressed
    }
}

/// Decompresses the entries of one segment, in order.
pub(super) struct Decompressor(FrameDecoder<VecDeque<u8>>);

impl Decompressor {
    pub(super) fn new() -> Self {
        Self(FrameDecoder::new(VecDeque::new()))
    }

    /// Decompresses the next entry, whose original size is `bytes`. Returns `None` if it is
    /// corrupt.
    pub(super) fn decompress(&mut self, compressed: &[u8], bytes: usize) -> Option<Vec<u8>> {
        if bytes > compressed.len().saturating_mul(crate::storage::block::RATIO_MAX) {
            return None;
        }

        self.0.get_mut().extend(compressed);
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
    fn similar_entries_compress_well() {
        let object: Vec<u8> = (0..1500_u32).flat_map(|n| n.pow(2).to_le_bytes()).collect();
        let mut compressor = Compressor::new();
        assert!(compressor.compress(&object).len() > 4000);

        for number in 0..100_u8 {
            compressor.compress(b"something else");
            let compressed =
                compressor.compress(&[&object[..99], &[number], &object[99..]].concat());
            assert!(compressed.len() < 600, "{number}: {}", compressed.len());
        }
    }

    proptest::proptest! {
        #![proptest_config(proptest::test_runner::Config::with_cases(48))]

        /// Covers empty entries and entries that span several blocks.
        #[test]
        fn entries_decompress_without_lookahead(
            entries in vec((vec(any::<u8>(), 0..300), proptest::sample::select(vec![0, 1, 7, 256, 700])), 1..12),
        ) {
            let mut compressor = Compressor::new();
            let mut decompressor = Decompressor::new();
            for (piece, times) in entries {
                let data = piece.repeat(times);
                if piece.len() % 3 == 0 {
                    compressor = Compressor::resume(compressor.input_bytes);
                }
                assert_eq!(decompressor.decompress(&compressor.compress(&data), data.len()), Some(data));
            }
        }

        #[test]
        fn corrupt_input_does_not_panic(data in vec(0..4_u8, 1..999), at: usize, byte: u8, bytes: usize) {
            let mut compressed = Compressor::new().compress(&data);
            assert_eq!(Decompressor::new().decompress(&compressed[..compressed.len() - 1], data.len()), None);
            assert_eq!(Decompressor::new().decompress(&compressed, bytes.max(data.len() + 1)), None);
            let at = at % compressed.len();
            compressed[at] = byte;
            Decompressor::new().decompress(&compressed, data.len());
        }
    }
}
