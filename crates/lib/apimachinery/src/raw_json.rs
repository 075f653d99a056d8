//! Scans and projects raw JSON text without building a tree.
//!
//! The input is expected to be valid JSON from the store. On malformed input, scanning stops early.

use std::ops::Range;

/// Iterates over the members of a JSON object, yielding each raw key and the byte range of its
/// value.
pub fn members(text: &[u8]) -> impl Iterator<Item = (&[u8], Range<usize>)> {
    let mut pos = usize::from(text.first() == Some(&b'{'));
    std::iter::from_fn(move || {
        let key_start = skip_separators(text, pos);
        if text.get(key_start) != Some(&b'"') {
            return None;
        }

        let closing_quote = string_end(text, key_start)?;
        let value = skip_separators(text, closing_quote + 1);
        pos = value_end(text, value)?;
        Some((&text[key_start + 1..closing_quote], value..pos))
    })
}

/// Skips whitespace, commas and colons, and returns the offset of the next token.
fn skip_separators(text: &[u8], from: usize) -> usize {
    let is_separator = |b: &&u8| matches!(b, b' ' | b'\n' | b'\r' | b'\t' | b',' | b':');
    from + text.get(from..).unwrap_or_default().iter().take_while(is_separator).count()
}

/// Returns the offset just past the value that starts at `start`, or `None` if it is malformed.
pub(crate) fn value_end(text: &[u8], start: usize) -> Option<usize> {
    match text.get(start)? {
        b'"' => Some(string_end(text, start)? + 1),
        b'{' | b'[' => nested_end(text, start),
        b'}' | b']' => None,
        _ => {
            let is_terminator =
                |b: &u8| matches!(b, b',' | b'}' | b']' | b' ' | b'\n' | b'\r' | b'\t');
            Some(
                text[start..]
                    .iter()
                    .position(is_terminator)
                    .map_or(text.len(), |length| start + length),
            )
        }
    }
}

/// Returns the offset just past an object or array.
///
/// Scans eight bytes at a time without per-byte branches (SWAR). In `managedFields` every third
/// byte is a quote or brace, which defeats branch prediction.
fn nested_end(text: &[u8], start: usize) -> Option<usize> {
    // Given bytes that are 0 or 1, this computes their prefix sums.
    let prefix_sums = |bits: u64| bits.wrapping_mul(splat(1));
    let mut pos = start + 1;
    let mut depth = 1_u64;
    let mut quoted = 0_u64;

    loop {
        let rest = text.get(pos..).filter(|rest| !rest.is_empty())?;
        let padded = || std::array::from_fn(|i| rest.get(i).copied().unwrap_or(0));
        let mut word = u64::from_le_bytes(rest.first_chunk().copied().unwrap_or_else(padded));
        let escapes = match_bytes(word, b'\\');
        let mut step = 8;

        if escapes != 0 {
            // Process only up to the first backslash, then skip it and the escaped byte.
            word &= (1 << escapes.trailing_zeros()) - 1;
            step = escapes.trailing_zeros() as usize / 8 + 2;
        }

        let in_string = prefix_sums(match_bytes(word, b'"') ^ quoted) & splat(1);

        // Brackets and braces differ only in bit 0x20.
        let [opened, closed] =
            b"{}".map(|brace| prefix_sums(match_bytes(word | splat(0x20), brace) & !in_string));

        // Compute the depth after each byte, biased by 8 to prevent borrows between bytes. A depth
        // above 8 cannot reach zero in this word.
        let ended = match_bytes(opened + splat(8) + depth.min(9) * splat(1) - closed, 8);
        if ended != 0 {
            return Some(pos + ended.trailing_zeros() as usize / 8 + 1);
        }

        (pos, depth, quoted) =
            (pos + step, depth + (opened >> 56) - (closed >> 56), in_string >> 56);
    }
}

/// Returns a word with 1 in each byte that equals `byte` and 0 elsewhere.
const fn match_bytes(word: u64, byte: u8) -> u64 {
    let diff = word ^ splat(byte);
    !((((diff & splat(0x7F)) + splat(0x7F)) | diff) >> 7) & splat(1)
}

/// Returns the offset of the closing quote of the string that opens at `start`.
pub fn string_end(text: &[u8], start: usize) -> Option<usize> {
    let mut pos = start + 1;
    loop {
        // Most strings are short, so scanning eight bytes at a time is faster than calling
        // `memchr`.
        while let Some(word) = text.get(pos..)?.first_chunk() {
            let word = u64::from_le_bytes(*word);
            let matches = zero_bytes(word ^ splat(b'"')) | zero_bytes(word ^ splat(b'\\'));
            if matches != 0 {
                pos += matches.trailing_zeros() as usize / 8;
                break;
            }

            pos += 8;
        }

        match text.get(pos)? {
            b'"' => return Some(pos),
            b'\\' => pos += 2,
            _ => pos += 1,
        }
    }
}

/// Returns the number of bytes before the first quote, backslash or control character.
pub(crate) fn unescaped_prefix_len(text: &[u8]) -> usize {
    let (words, rest) = text.as_chunks();
    for (index, word) in words.iter().enumerate() {
        let word = u64::from_le_bytes(*word);
        let matches = zero_bytes(word ^ splat(b'"'))
            | zero_bytes(word ^ splat(b'\\'))
            | zero_bytes(word & splat(0xE0));

        if matches != 0 {
            return 8 * index + matches.trailing_zeros() as usize / 8;
        }
    }

    8 * words.len() + rest.iter().take_while(|b| !matches!(b, ..0x20 | b'"' | b'\\')).count()
}

const fn splat(byte: u8) -> u64 {
    // Unlike filling an array, this is also fast in the unoptimized builds of tests and the quick start.
    byte as u64 * 0x0101_0101_0101_0101
}

/// Sets the high bit of each zero byte. Bytes after the first zero may be false positives.
const fn zero_bytes(word: u64) -> u64 {
    word.wrapping_sub(splat(1)) & !word & splat(0x80)
}

/// A selection of the fields to copy from a JSON object.
#[derive(Clone, Debug, Default)]
pub struct FieldFilter {
    /// Projections for specific members.
    fields: Vec<(String, Self)>,
    /// Whether all other members are kept.
    keep_others: bool,
}

impl FieldFilter {
    /// Includes everything under `path`. Later calls override earlier ones, and a path applies to
    /// every item of a list.
    pub fn include(&mut self, path: &[impl AsRef<str>]) {
        self.set(path, true);
    }

    /// Excludes everything under `path`. The counterpart of [`Self::include`].
    pub fn exclude(&mut self, path: &[impl AsRef<str>]) {
        self.set(path, false);
    }

    fn set(&mut self, path: &[impl AsRef<str>], include: bool) {
        let Some((first, rest)) = path.split_first() else {
            *self = Self { fields: Vec::new(), keep_others: include };
            return;
        };

        let index = self.fields.iter().position(|(name, _)| name == first.as_ref());
        let index = index.unwrap_or_else(|| {
            let part = Self { fields: Vec::new(), keep_others: self.keep_others };
            self.fields.push((first.as_ref().to_owned(), part));
            self.fields.len() - 1
        });
        self.fields[index].1.set(rest, include);
    }

    /// Returns whether the projection keeps the whole object.
    #[must_use]
    pub fn keeps_everything(&self) -> bool {
        self.keep_others && self.fields.is_empty()
    }

    /// Returns a copy of the JSON object with only the selected fields.
    #[must_use]
    pub fn project(&self, text: &[u8]) -> Vec<u8> {
        let mut out = Vec::with_capacity(text.len() / 2);
        if !self.project_into(text, &mut 0, &mut out) {
            out.extend_from_slice(b"{}");
        }
        out
    }

    /// Appends the selected parts of the value at `pos` in one pass, and advances `pos` past it.
    /// Returns whether anything was written.
    fn project_into(&self, text: &[u8], pos: &mut usize, out: &mut Vec<u8>) -> bool {
        let open = text.get(*pos).copied();
        if self.fields.is_empty() || !matches!(open, Some(b'{' | b'[')) {
            let end = value_end(text, *pos).unwrap_or(text.len());
            out.extend_from_slice(if self.keep_others { &text[*pos..end] } else { b"" });
            *pos = end;
            return self.keep_others;
        }

        let start = out.len();
        *pos = skip_separators(text, *pos + 1);

        if open == Some(b'[') {
            out.push(b'[');
            while text.get(*pos).is_some_and(|b| *b != b']') {
                out.extend_from_slice(if out.len() > start + 1 { b"," } else { b"" });
                if !self.project_into(text, pos, out) {
                    // Keep a placeholder so that the list length is preserved.
                    out.extend_from_slice(b"{}");
                }

                *pos = skip_separators(text, *pos);
            }

            out.push(b']');
        } else {
            let default_filter = Self { fields: Vec::new(), keep_others: self.keep_others };
            while text.get(*pos) == Some(&b'"')
                && let Some(closing_quote) = string_end(text, *pos)
            {
                let name = &text[*pos + 1..closing_quote];
                let part = self.fields.iter().find(|(field, _)| field.as_bytes() == name);
                let member_start = out.len();
                out.extend_from_slice(if member_start == start { b"{\"" } else { b",\"" });
                out.extend_from_slice(name);
                out.extend_from_slice(b"\":");
                *pos = skip_separators(text, closing_quote + 1);

                if !part.map_or(&default_filter, |(_, part)| part).project_into(text, pos, out) {
                    out.truncate(member_start);
                }

                *pos = skip_separators(text, *pos);
            }

            out.extend_from_slice(if out.len() > start { b"}" } else { b"" });
        }

        *pos = text.len().min(*pos + 1);
        out.len() > start
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::json;
    use proptest::prelude::*;

    const TEXT: &str = r#"{"a":"x\"}","m":{"f":[{"b":"]"}],"n":"\\","u":null},"s":{"a":{"b":-1.5},"c":true},"z":[1,2]}"#;

    fn project_sample(all: bool, paths: &[(&[&str], bool)]) -> String {
        let mut projection = FieldFilter::default();
        projection.set(&[] as &[&str], all);
        paths.iter().for_each(|(path, include)| projection.set(path, *include));
        String::from_utf8(projection.project(TEXT.as_bytes())).unwrap()
    }

    #[test]
    fn projection_copies_selected_fields() {
        assert_eq!(project_sample(true, &[]), TEXT);
        let without =
            r#"{"a":"x\"}","m":{"n":"\\","u":null},"s":{"a":{"b":-1.5},"c":true},"z":[1,2]}"#;
        assert_eq!(project_sample(true, &[(&["m", "f"], false)]), without);

        let some: [(&[&str], bool); 4] =
            [(&["m", "n"], true), (&["s", "a", "b"], true), (&["a", "b"], true), (&["z"], true)];
        assert_eq!(
            project_sample(false, &some),
            r#"{"m":{"n":"\\"},"s":{"a":{"b":-1.5}},"z":[1,2]}"#
        );

        assert_eq!(
            project_sample(false, &[(&["m"], true), (&["m", "f"], false)]),
            r#"{"m":{"n":"\\","u":null}}"#
        );

        assert_eq!(project_sample(false, &[(&["s", "x"], true)]), "{}");
        let of_items: [(&[&str], bool); 2] = [(&["m", "f", "b"], true), (&["m", "f", "c"], true)];
        assert_eq!(project_sample(false, &of_items), r#"{"m":{"f":[{"b":"]"}]}}"#);
        assert_eq!(project_sample(false, &of_items[1..]), r#"{"m":{"f":[{}]}}"#);

        assert_eq!(
            project_sample(true, &[(&["m"], false), (&["s"], false), (&["z", "x"], false)]),
            r#"{"a":"x\"}","z":[1,2]}"#
        );
    }

    #[test]
    fn truncated_json_stops_iteration() {
        for end in 0..TEXT.len() - 1 {
            assert!(members(&TEXT.as_bytes()[..end]).count() < 4);
        }
    }

    /// Generates JSON whose strings consist of structural characters.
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
        fn value_end_matches_serialized_length(value in nested(), extra_depth in 0..20_usize, trailing in "[\\]}\"]{0,9}") {
            let text = [b"[".repeat(extra_depth), value.to_bytes(), b"]".repeat(extra_depth)].concat();
            prop_assert_eq!(value_end(&[&text, trailing.as_bytes()].concat(), 0), Some(text.len()));
            prop_assert_eq!(value_end(&text[..text.len() - 1], 0), None);
        }

        #[test]
        fn members_match_parsed_object(names in proptest::collection::btree_map("\\PC{0,4}", "\\PC{0,20}", 0..5)) {
            let mut object = crate::value::Value::object();
            for (name, value) in &names {
                object.set(name, value.as_str());
            }
            let text = object.to_bytes();
            let string = |raw: &[u8]| json::parse(raw).unwrap().as_str().unwrap().to_owned();
            let matches: std::collections::BTreeMap<_, _> = members(&text)
                .map(|(name, value)| (string(&[b"\"", name, b"\""].concat()), string(&text[value])))
                .collect();
            prop_assert_eq!(matches, names);
        }
    }
}
