//! Objects as text: members are found, and parts copied, without a tree. For JSON that the store has; what is none ends early.

use std::ops::Range;

/// The members of the object that `text` is: each name as it is written, and where its value stands.
pub fn members(text: &[u8]) -> impl Iterator<Item = (&[u8], Range<usize>)> {
    let mut at = usize::from(text.first() == Some(&b'{'));
    std::iter::from_fn(move || {
        let name = skip(text, at);
        if text.get(name) != Some(&b'"') {
            return None;
        }
        let quote = string_end(text, name)?;
        let value = skip(text, quote + 1);
        at = value_end(text, value)?;
        Some((&text[name + 1..quote], value..at))
    })
}

/// Where something stands again, from a place between two values on.
fn skip(text: &[u8], from: usize) -> usize {
    let between = |b: &&u8| matches!(b, b' ' | b'\n' | b'\r' | b'\t' | b',' | b':');
    from + text.get(from..).unwrap_or_default().iter().take_while(between).count()
}

/// Where a value ends that begins at `start`.
pub(crate) fn value_end(text: &[u8], start: usize) -> Option<usize> {
    match text.get(start)? {
        b'"' => Some(string_end(text, start)? + 1),
        b'{' | b'[' => nested_end(text, start),
        b'}' | b']' => None,
        _ => {
            let ends = |b: &u8| matches!(b, b',' | b'}' | b']' | b' ' | b'\n' | b'\r' | b'\t');
            Some(text[start..].iter().position(ends).map_or(text.len(), |length| start + length))
        }
    }
}

/// Where an object or a list ends. Eight bytes are looked at together, without a branch for each: in a record of managed fields
/// every third byte is a quote or a brace, and no processor guesses which.
fn nested_end(text: &[u8], start: usize) -> Option<usize> {
    // Of bytes that are 0 or 1, this makes each the sum of those up to it.
    let sums = |ones: u64| ones.wrapping_mul(every(1));
    let (mut at, mut depth, mut quoted) = (start + 1, 1_u64, 0_u64);
    loop {
        let rest = text.get(at..).filter(|rest| !rest.is_empty())?;
        let padded = || std::array::from_fn(|i| rest.get(i).copied().unwrap_or(0));
        let mut word = u64::from_le_bytes(rest.first_chunk().copied().unwrap_or_else(padded));
        let (escapes, mut step) = (ones(word, b'\\'), 8);
        if escapes != 0 {
            // Only up to the first backslash; it is passed over with the byte behind it.
            word &= (1 << escapes.trailing_zeros()) - 1;
            step = escapes.trailing_zeros() as usize / 8 + 2;
        }
        let inside = sums(ones(word, b'"') ^ quoted) & every(1);
        // A bracket is a brace but for one bit.
        let [opened, closed] =
            [b'{', b'}'].map(|brace| sums(ones(word | every(0x20), brace) & !inside));
        // The depth behind each byte, 8 too high so that none borrows from the next. More than 8 cannot end here.
        let ended = ones(opened + every(8) + depth.min(9) * every(1) - closed, 8);
        if ended != 0 {
            return Some(at + ended.trailing_zeros() as usize / 8 + 1);
        }
        (at, depth, quoted) = (at + step, depth + (opened >> 56) - (closed >> 56), inside >> 56);
    }
}

/// 1 for each byte that is this one, 0 for the others.
const fn ones(word: u64, byte: u8) -> u64 {
    let other = word ^ every(byte);
    !((((other & every(0x7F)) + every(0x7F)) | other) >> 7) & every(1)
}

/// Where the quote stands that ends the string that one at `start` begins.
pub fn string_end(text: &[u8], start: usize) -> Option<usize> {
    let mut at = start + 1;
    loop {
        // Most strings are short: looking at eight bytes at a time takes less than a call of `memchr`.
        while let Some(word) = text.get(at..)?.first_chunk() {
            let word = u64::from_le_bytes(*word);
            let found = zeros(word ^ every(b'"')) | zeros(word ^ every(b'\\'));
            if found != 0 {
                at += found.trailing_zeros() as usize / 8;
                break;
            }
            at += 8;
        }
        match text.get(at)? {
            b'"' => return Some(at),
            b'\\' => at += 2,
            _ => at += 1,
        }
    }
}

/// How many bytes of a string stand for themselves: up to a quote, a backslash or a control character.
pub(super) fn plain_end(text: &[u8]) -> usize {
    let (words, rest) = text.as_chunks();
    for (at, word) in words.iter().enumerate() {
        let word = u64::from_le_bytes(*word);
        let found =
            zeros(word ^ every(b'"')) | zeros(word ^ every(b'\\')) | zeros(word & every(0xE0));
        if found != 0 {
            return 8 * at + found.trailing_zeros() as usize / 8;
        }
    }
    8 * words.len() + rest.iter().take_while(|b| !matches!(b, ..0x20 | b'"' | b'\\')).count()
}

const fn every(byte: u8) -> u64 {
    u64::from_le_bytes([byte; 8])
}

/// The highest bit of each byte that is zero; perhaps of some behind the first of these, too.
const fn zeros(word: u64) -> u64 {
    word.wrapping_sub(every(1)) & !word & every(0x80)
}

/// Which parts of an object are copied.
#[derive(Clone, Debug, Default)]
pub struct Keep {
    /// What of these members.
    named: Vec<(String, Self)>,
    /// Whether all others.
    others: bool,
}

impl Keep {
    /// Wants all that is at a path, or nothing of it. Later words count more. A path leads into all items of a list.
    pub fn set(&mut self, path: &[impl AsRef<str>], wanted: bool) {
        let Some((first, rest)) = path.split_first() else {
            *self = Self { named: Vec::new(), others: wanted };
            return;
        };
        let at = self.named.iter().position(|(name, _)| name == first.as_ref());
        let at = at.unwrap_or_else(|| {
            let part = Self { named: Vec::new(), others: self.others };
            self.named.push((first.as_ref().to_owned(), part));
            self.named.len() - 1
        });
        self.named[at].1.set(rest, wanted);
    }

    /// Whether that is everything.
    #[must_use]
    pub fn is_all(&self) -> bool {
        self.others && self.named.is_empty()
    }

    /// Copies what is wanted of an object.
    #[must_use]
    pub fn copy(&self, text: &[u8]) -> Vec<u8> {
        let mut out = Vec::with_capacity(text.len() / 2);
        if !self.append(text, &mut 0, &mut out) {
            out.extend_from_slice(b"{}");
        }
        out
    }

    /// Copies what is wanted of the value at `at`, which is behind that value then: all is gone through once. Whether there
    /// was anything.
    fn append(&self, text: &[u8], at: &mut usize, out: &mut Vec<u8>) -> bool {
        let open = text.get(*at).copied();
        if self.named.is_empty() || !matches!(open, Some(b'{' | b'[')) {
            let end = value_end(text, *at).unwrap_or(text.len());
            out.extend_from_slice(if self.others { &text[*at..end] } else { b"" });
            *at = end;
            return self.others;
        }
        let start = out.len();
        *at = skip(text, *at + 1);
        if open == Some(b'[') {
            out.push(b'[');
            while text.get(*at).is_some_and(|b| *b != b']') {
                out.extend_from_slice(if out.len() > start + 1 { b"," } else { b"" });
                if !self.append(text, at, out) {
                    // How many there are is to be seen.
                    out.extend_from_slice(b"{}");
                }
                *at = skip(text, *at);
            }
            out.push(b']');
        } else {
            let others = Self { named: Vec::new(), others: self.others };
            while text.get(*at) == Some(&b'"')
                && let Some(quote) = string_end(text, *at)
            {
                let name = &text[*at + 1..quote];
                let part = self.named.iter().find(|(named, _)| named.as_bytes() == name);
                let before = out.len();
                out.extend_from_slice(if before == start { b"{\"" } else { b",\"" });
                out.extend_from_slice(name);
                out.extend_from_slice(b"\":");
                *at = skip(text, quote + 1);
                if !part.map_or(&others, |(_, part)| part).append(text, at, out) {
                    out.truncate(before);
                }
                *at = skip(text, *at);
            }
            out.extend_from_slice(if out.len() > start { b"}" } else { b"" });
        }
        *at = text.len().min(*at + 1);
        out.len() > start
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::json;
    use proptest::prelude::*;

    const TEXT: &str = r#"{"a":"x\"}","m":{"f":[{"b":"]"}],"n":"\\","u":null},"s":{"a":{"b":-1.5},"c":true},"z":[1,2]}"#;

    fn copied(all: bool, paths: &[(&[&str], bool)]) -> String {
        let mut keep = Keep::default();
        keep.set(&[] as &[&str], all);
        paths.iter().for_each(|(path, wanted)| keep.set(path, *wanted));
        String::from_utf8(keep.copy(TEXT.as_bytes())).unwrap()
    }

    #[test]
    fn parts_are_copied() {
        assert_eq!(copied(true, &[]), TEXT);
        let without =
            r#"{"a":"x\"}","m":{"n":"\\","u":null},"s":{"a":{"b":-1.5},"c":true},"z":[1,2]}"#;
        assert_eq!(copied(true, &[(&["m", "f"], false)]), without);
        let some: [(&[&str], bool); 4] =
            [(&["m", "n"], true), (&["s", "a", "b"], true), (&["a", "b"], true), (&["z"], true)];
        assert_eq!(copied(false, &some), r#"{"m":{"n":"\\"},"s":{"a":{"b":-1.5}},"z":[1,2]}"#);
        assert_eq!(
            copied(false, &[(&["m"], true), (&["m", "f"], false)]),
            r#"{"m":{"n":"\\","u":null}}"#
        );
        assert_eq!(copied(false, &[(&["s", "x"], true)]), "{}");
        let of_items: [(&[&str], bool); 2] = [(&["m", "f", "b"], true), (&["m", "f", "c"], true)];
        assert_eq!(copied(false, &of_items), r#"{"m":{"f":[{"b":"]"}]}}"#);
        assert_eq!(copied(false, &of_items[1..]), r#"{"m":{"f":[{}]}}"#);
        assert_eq!(
            copied(true, &[(&["m"], false), (&["s"], false), (&["z", "x"], false)]),
            r#"{"a":"x\"}","z":[1,2]}"#
        );
    }

    #[test]
    fn damaged_text_ends_early() {
        for end in 0..TEXT.len() - 1 {
            assert!(members(&TEXT.as_bytes()[..end]).count() < 4);
        }
    }

    /// Any JSON whose strings are made of what could be taken for its structure.
    fn nested() -> impl Strategy<Value = crate::value::Value> {
        use crate::value::Value;
        const WORD: &str = r#"[{}\[\]"\\a\\ ü;{]{0,12}"#;
        WORD.prop_map(|word| Value::from(word.as_str())).prop_recursive(24, 64, 3, |inner| {
            let members = proptest::collection::vec((WORD, inner.clone()), 0..3);
            let object = |all: Vec<(String, Value)>| {
                Value::Object(all.iter().map(|(name, v)| (name.as_str(), v.clone())).collect())
            };
            let items = proptest::collection::vec(inner, 0..3);
            prop_oneof![items.prop_map(Value::Array), members.prop_map(object)]
        })
    }

    proptest! {
        #[test]
        fn a_value_ends_where_it_was_written_to(value in nested(), deeper in 0..20_usize, behind in "[\\]}\"]{0,9}") {
            let text = [b"[".repeat(deeper), value.to_bytes(), b"]".repeat(deeper)].concat();
            prop_assert_eq!(value_end(&[&text, behind.as_bytes()].concat(), 0), Some(text.len()));
            prop_assert_eq!(value_end(&text[..text.len() - 1], 0), None);
        }

        #[test]
        fn members_are_those_of_the_tree(names in proptest::collection::btree_map("\\PC{0,4}", "\\PC{0,20}", 0..5)) {
            let mut object = crate::value::Value::object();
            for (name, value) in &names {
                object.set(name, value.as_str());
            }
            let text = object.to_bytes();
            let string = |raw: &[u8]| json::parse(raw).unwrap().as_str().unwrap().to_owned();
            let found: std::collections::BTreeMap<_, _> = members(&text)
                .map(|(name, value)| (string(&[b"\"", name, b"\""].concat()), string(&text[value])))
                .collect();
            prop_assert_eq!(found, names);
        }
    }
}
