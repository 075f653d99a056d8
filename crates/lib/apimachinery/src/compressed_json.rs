//! Keeps JSON that is rarely read compressed in memory.
//!
//! Objects of one kind resemble each other much more than they repeat themselves: pods from one
//! template differ in a few names and timestamps. So a [`Compressor`] uses an earlier object as the
//! LZ4 dictionary of the next ones.

use std::sync::Arc;

use lz4_flex::block::{compress_with_dict, decompress_with_dict};

/// An object that compresses by less than this factor becomes the new dictionary.
const MIN_COMPRESSION_RATIO: usize = 5;

/// Minimum number of objects between dictionary changes.
const MIN_DICTIONARY_USES: usize = 32;

/// A larger object never becomes the dictionary, which stays in memory as long as any of its users.
const MAX_DICTIONARY_BYTES: usize = 16 << 10;

/// A compressed JSON document.
#[derive(Debug)]
pub struct CompressedJson {
    data: Box<[u8]>,
    dictionary: Arc<[u8]>,
    json_bytes: usize,
}

impl CompressedJson {
    /// Compresses one document without a dictionary.
    pub fn new(json: &[u8]) -> Self {
        Self::with_dictionary(json, Arc::default())
    }

    fn with_dictionary(json: &[u8], dictionary: Arc<[u8]>) -> Self {
        // Copy the output, because shrinking its buffer in place would not free the rest.
        let data = compress_with_dict(json, &dictionary).as_slice().into();
        Self { data, dictionary, json_bytes: json.len() }
    }

    /// Returns the original document.
    pub fn decompress(&self) -> Vec<u8> {
        decompress_with_dict(&self.data, self.json_bytes, &self.dictionary)
            .expect("the data was compressed with this dictionary")
    }

    /// Returns the size in bytes of the original document.
    pub fn json_bytes(&self) -> usize {
        self.json_bytes
    }

    /// Returns the size in bytes of the compressed form, without the shared dictionary.
    pub fn compressed_bytes(&self) -> usize {
        self.data.len()
    }
}

/// Compresses a series of similar objects.
#[derive(Debug, Default)]
pub struct Compressor {
    dictionary: Arc<[u8]>,
    /// Number of objects to compress before the dictionary may change.
    remaining_uses: usize,
}

impl Compressor {
    /// Compresses `json`, and makes it the dictionary if the current one fits it badly.
    pub fn compress(&mut self, json: &[u8]) -> CompressedJson {
        let compressed = CompressedJson::with_dictionary(json, self.dictionary.clone());
        self.remaining_uses = self.remaining_uses.saturating_sub(1);

        let fits_badly = compressed.compressed_bytes() * MIN_COMPRESSION_RATIO > json.len();
        if fits_badly && self.remaining_uses == 0 && json.len() <= MAX_DICTIONARY_BYTES {
            self.dictionary = json.into();
            self.remaining_uses = MIN_DICTIONARY_USES;
        }

        compressed
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn similar_object_costs_little_more_than_its_difference() {
        let template: Vec<u32> = (1..200_u32).map(|n| n.wrapping_mul(0x9e37_79b9)).collect();
        let object = |name| format!(r#"{{"name":"{name}","spec":{template:?}}}"#);

        let mut compressor = Compressor::default();
        assert!(compressor.compress(object("a").as_bytes()).compressed_bytes() > 1000);
        assert!(compressor.compress(object("b").as_bytes()).compressed_bytes() < 100);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        #[test]
        fn documents_survive_dictionary_changes(documents in vec("[a-c]{0,200}", 0..100)) {
            let mut compressor = Compressor::default();
            let compressed: Vec<_> =
                documents.iter().map(|json| compressor.compress(json.as_bytes())).collect();

            for (json, compressed) in documents.iter().zip(compressed) {
                prop_assert_eq!(compressed.decompress(), json.as_bytes());
            }
        }
    }
}
