//! Alphabet compression: an encoding with one byte per character, made for a single pattern.
//!
//! `regex-automata` reads bytes. In UTF-8, `\pL` takes hundreds of states, and `\pL{1,1000}` tens of
//! megabytes. But a pattern distinguishes only a few sets of non-ASCII characters. With one byte
//! value for each set, every class takes one state. ASCII characters encode as themselves.

use std::collections::HashMap;

use regex_syntax::hir::{ClassBytes, ClassBytesRange, ClassUnicode};

/// The first code point and byte value outside ASCII.
const FIRST_NON_ASCII: u8 = 0x80;

/// Maximum number of class lookups spent on building an alphabet.
const MAX_LOOKUPS: usize = 1 << 20;

/// Maps characters to bytes, such that no class separates two characters with the same byte.
#[derive(Debug)]
pub(super) struct Alphabet {
    /// Sorted intervals that cover all non-ASCII characters.
    intervals: Vec<Interval>,
}

/// The characters from `start` to the start of the next interval.
#[derive(Debug)]
struct Interval {
    start: char,
    byte: u8,
}

impl Alphabet {
    /// Returns `None` if `classes` distinguish too many sets of characters.
    pub(super) fn new(classes: &[ClassUnicode]) -> Option<Self> {
        let mut starts = vec![char::from(FIRST_NON_ASCII)];
        for range in classes.iter().flat_map(ClassUnicode::iter) {
            starts.push(range.start());
            starts.extend((range.end()..=char::MAX).nth(1));
        }
        starts.retain(|start| !start.is_ascii());
        starts.sort_unstable();
        starts.dedup();
        if starts.len().saturating_mul(classes.len()) > MAX_LOOKUPS {
            return None;
        }

        let mut unused_bytes = FIRST_NON_ASCII..=u8::MAX;
        let mut bytes_by_membership = HashMap::new();
        let mut intervals = Vec::with_capacity(starts.len());
        for start in starts {
            let membership: Vec<bool> =
                classes.iter().map(|class| contains(class, start)).collect();
            let byte = bytes_by_membership.entry(membership).or_insert_with(|| unused_bytes.next());
            intervals.push(Interval { start, byte: (*byte)? });
        }

        Some(Self { intervals })
    }

    /// Returns the byte that stands for `ch`.
    pub(super) fn encode(&self, ch: char) -> u8 {
        if ch.is_ascii() {
            return ch as u8;
        }

        let next = self.intervals.partition_point(|interval| interval.start <= ch);
        self.intervals[next - 1].byte
    }

    /// Encodes one of the classes from which the alphabet was built.
    pub(super) fn encode_class(&self, class: &ClassUnicode) -> ClassBytes {
        let ascii = class
            .iter()
            .take_while(|range| range.start().is_ascii())
            .map(|range| ClassBytesRange::new(range.start() as u8, range.end().min('\x7f') as u8));
        let non_ascii = self
            .intervals
            .iter()
            .filter(|interval| contains(class, interval.start))
            .map(|interval| ClassBytesRange::new(interval.byte, interval.byte));

        ClassBytes::new(ascii.chain(non_ascii))
    }

    /// Returns the heap usage in bytes.
    pub(super) fn memory_usage(&self) -> usize {
        size_of_val(self.intervals.as_slice())
    }
}

fn contains(class: &ClassUnicode, ch: char) -> bool {
    let index = class.ranges().partition_point(|range| range.end() < ch);
    class.ranges().get(index).is_some_and(|range| range.start() <= ch)
}
