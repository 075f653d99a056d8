//! YAML decoding and encoding via JSON value trees. This is the only module that uses the YAML
//! parser.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use granit_parser::{Event, Parser, ScalarStyle, Span, StrInput};

use super::{DecodeError, Decoded, ExpansionBudget, MAX_DEPTH, json};
use crate::error::{ApiError, Result};
use crate::schema::Type;
use crate::value::Value;

/// Parses one YAML or JSON document. Duplicate keys are reported as strict decoding errors.
pub fn parse(bytes: &[u8]) -> Result<Decoded> {
    parse_untyped(bytes).map_err(|e| ApiError::BadRequest(e.message()))
}

/// Parses one YAML document of type `ty`.
pub fn decode(bytes: &[u8], ty: &Type) -> std::result::Result<Decoded, DecodeError> {
    let raw = parse_untyped(bytes)?;
    let mut typed = super::normalize(raw.value, ty)?;
    typed.strict_errors.splice(0..0, raw.strict_errors);
    Ok(typed)
}

/// One document of a YAML stream.
#[derive(Debug)]
pub struct Document {
    /// The line at which it starts, counted from 1.
    pub line: usize,
    /// Its content. Duplicate keys are reported as strict decoding errors.
    pub decoded: Decoded,
}

/// Parses all documents of a YAML stream. They share one limit on the expansion of aliases.
pub fn parse_stream(text: &str) -> Result<Vec<Document>> {
    let text = text.trim_start_matches('\u{feff}');
    if let Some(decoded) = parse_as_json(text) {
        return Ok(vec![Document { line: 1, decoded }]);
    }

    let mut reader = Reader::new(text);
    let documents = std::iter::from_fn(|| reader.read_document().transpose());
    documents.collect::<ReadResult<_>>().map_err(|e| ApiError::BadRequest(e.message()))
}

fn parse_untyped(bytes: &[u8]) -> std::result::Result<Decoded, DecodeError> {
    let text = std::str::from_utf8(bytes)
        .map_err(|_| DecodeError::Syntax("yaml: invalid UTF-8 in body".to_owned()))?;
    if let Some(decoded) = parse_as_json(text) {
        return Ok(decoded);
    }

    let first = Reader::new(text).read_document()?;
    Ok(first.map(|document| document.decoded).unwrap_or_default())
}

/// Parses text that is one JSON object, which the JSON parser does faster.
fn parse_as_json(text: &str) -> Option<Decoded> {
    text.trim_start().starts_with('{').then(|| json::parse_strict(text.as_bytes()).ok()).flatten()
}

struct Reader<'a> {
    events: Parser<'a, StrInput<'a>>,
    anchors: BTreeMap<usize, Value>,
    budget: ExpansionBudget,
    duplicate_keys: Vec<String>,
}

type ReadResult<T> = std::result::Result<T, DecodeError>;

fn syntax_error(text: impl std::fmt::Display) -> DecodeError {
    DecodeError::Syntax(format!("error converting YAML to JSON: yaml: {text}"))
}

impl<'a> Reader<'a> {
    fn new(text: &'a str) -> Self {
        Self {
            events: Parser::new_from_str(text),
            anchors: BTreeMap::new(),
            budget: ExpansionBudget::new(),
            duplicate_keys: Vec::new(),
        }
    }

    fn next_event(&mut self) -> ReadResult<(Event<'a>, Span)> {
        match self.events.next() {
            Some(Ok(e)) => Ok(e),
            Some(Err(e)) => {
                // The parser counts lines from 1, and columns from 0.
                let (line, column) = (e.marker().line(), e.marker().col() + 1);
                Err(syntax_error(format_args!("{} at line {line} column {column}", e.info())))
            }
            None => Err(syntax_error("unexpected end of stream")),
        }
    }

    /// Reads the next document, or returns `None` at the end of the stream.
    fn read_document(&mut self) -> ReadResult<Option<Document>> {
        let mut line = 1;
        let value = loop {
            match self.next_event()? {
                (Event::StreamEnd { .. }, _) => return Ok(None),
                (Event::StreamStart { .. } | Event::DocumentEnd { .. }, _) => {}
                (Event::DocumentStart { .. }, span) => line = span.start.line(),
                other => break self.read_node(other, 0)?,
            }
        };

        let mut strict_errors = Vec::new();
        let duplicate_keys = std::mem::take(&mut self.duplicate_keys);
        if !duplicate_keys.is_empty() {
            strict_errors.push(format!("yaml: unmarshal errors:\n{}", duplicate_keys.join("\n")));
        }

        Ok(Some(Document { line, decoded: Decoded { value, strict_errors } }))
    }

    fn read_node(&mut self, (event, _): (Event<'a>, Span), depth: usize) -> ReadResult<Value> {
        if depth >= MAX_DEPTH {
            return Err(syntax_error("exceeded max depth"));
        }

        let (value, anchor) = match event {
            Event::Scalar { value, style, anchor_id, tag, .. } => {
                let tagged = tag.as_ref().filter(|t| t.handle().contains("yaml.org"));
                let is_text = !matches!(style, ScalarStyle::Plain { .. })
                    || matches!(tagged.map(|t| t.suffix()), Some("str" | "binary"));
                (if is_text { Value::from(&*value) } else { resolve_scalar(&value) }, anchor_id)
            }
            Event::SequenceStart { anchor_id, .. } => (self.read_sequence(depth)?, anchor_id),
            Event::MappingStart { anchor_id, .. } => (self.read_mapping(depth)?, anchor_id),
            Event::Alias { anchor_id, .. } => {
                let value = self
                    .anchors
                    .get(&anchor_id)
                    .ok_or_else(|| syntax_error("unknown anchor referenced"))?;
                return expand_alias(&mut self.budget, value, depth);
            }
            _ => return Err(syntax_error("unexpected content")),
        };

        if anchor > 0 {
            self.anchors.insert(anchor, expand_alias(&mut self.budget, &value, depth)?);
        }

        Ok(value)
    }

    fn read_sequence(&mut self, depth: usize) -> ReadResult<Value> {
        let mut out = Vec::new();
        loop {
            match self.next_event()? {
                (Event::SequenceEnd { .. }, _) => return Ok(Value::Array(out)),
                other => out.push(self.read_node(other, depth + 1)?),
            }
        }
    }

    fn read_mapping(&mut self, depth: usize) -> ReadResult<Value> {
        let mut out = BTreeMap::new();
        let mut merged: Vec<Value> = Vec::new();
        loop {
            let (key, line) = match self.next_event()? {
                (Event::MappingEnd { .. }, _) => break,
                (event, span) => {
                    let is_merge_key = matches!(
                        &event,
                        Event::Scalar { value, style: ScalarStyle::Plain { .. }, .. } if value == "<<"
                    );
                    let key = self.read_node((event, span), depth + 1)?;
                    let line = span.start.line();
                    (if is_merge_key { None } else { Some(key_to_string(&key)?) }, line)
                }
            };

            let next = self.next_event()?;
            let value = self.read_node(next, depth + 1)?;
            match key {
                None => match value {
                    Value::Array(list) => merged.extend(list),
                    one => merged.push(one),
                },
                Some(key) => {
                    if out.contains_key(&key) {
                        self.duplicate_keys
                            .push(format!("  line {line}: key {key:?} already set in map"));
                    }
                    out.insert(key, value);
                }
            }
        }

        // Merge keys (`<<`) only fill in keys that the mapping does not set itself.
        for m in merged {
            if let Value::Object(m) = m {
                for (k, v) in m {
                    out.entry(k.into()).or_insert(v);
                }
            }
        }

        Ok(Value::Object(out.into_iter().collect()))
    }
}

fn expand_alias(budget: &mut ExpansionBudget, value: &Value, depth: usize) -> ReadResult<Value> {
    let copy = budget.try_charge(value, depth).then(|| value.clone());
    copy.ok_or_else(|| syntax_error("document contains excessive aliasing"))
}

fn key_to_string(key: &Value) -> ReadResult<String> {
    match key {
        Value::Str(s) => Ok(s.to_string()),
        Value::Int(_) | Value::Float(_) | Value::Bool(_) => Ok(key.to_string()),
        Value::Null => Ok("null".to_owned()),
        _ => Err(syntax_error("unsupported map key of type object")),
    }
}

/// Resolves a plain scalar by YAML 1.1 rules, as `sigs.k8s.io/yaml` does: `yes` and `on` are booleans.
fn resolve_scalar(text: &str) -> Value {
    match text {
        "" | "~" | "null" | "Null" | "NULL" => return Value::Null,
        "y" | "Y" | "true" | "True" | "TRUE" | "yes" | "Yes" | "YES" | "on" | "On" | "ON" => {
            return Value::Bool(true);
        }
        "n" | "N" | "false" | "False" | "FALSE" | "no" | "No" | "NO" | "off" | "Off" | "OFF" => {
            return Value::Bool(false);
        }
        _ => {}
    }

    parse_number(text).unwrap_or_else(|| Value::from(text))
}

fn parse_number(text: &str) -> Option<Value> {
    let first = text.bytes().next()?;
    if !(first.is_ascii_digit() || matches!(first, b'+' | b'-' | b'.')) {
        return None;
    }

    let without_underscores: String = text.chars().filter(|c| *c != '_').collect();
    let (negative, body) = match without_underscores.strip_prefix('-') {
        Some(rest) => (true, rest),
        None => (false, without_underscores.strip_prefix('+').unwrap_or(&without_underscores)),
    };

    let parse_radix = |digits: &str, parse_radix| i64::from_str_radix(digits, parse_radix).ok();
    let integer = if let Some(hex) = body.strip_prefix("0x") {
        parse_radix(hex, 16)
    } else if let Some(octal) = body.strip_prefix("0o") {
        parse_radix(octal, 8)
    } else if let Some(binary) = body.strip_prefix("0b") {
        parse_radix(binary, 2)
    } else if body.len() > 1
        && body.starts_with('0')
        && body.bytes().all(|b| (b'0'..=b'7').contains(&b))
    {
        parse_radix(body, 8)
    } else if body.bytes().all(|b| b.is_ascii_digit()) {
        body.parse().ok()
    } else {
        None
    };

    if let Some(n) = integer {
        return Some(Value::Int(if negative { -n } else { n }));
    }

    let float_like =
        body.bytes().all(|b| b.is_ascii_digit() || matches!(b, b'.' | b'e' | b'E' | b'+' | b'-'))
            && body.bytes().any(|b| b.is_ascii_digit());

    if !float_like {
        return None;
    }

    without_underscores.parse::<f64>().ok().filter(|f| f.is_finite()).map(Value::Float)
}

/// Longer keys need the explicit `? ` indicator, because parsers limit their lookahead for the
/// colon (YAML 1.2, section 7.4).
const MAX_IMPLICIT_KEY_BYTES: usize = 1000;

/// Writes a tree as YAML.
pub fn encode(value: &Value) -> Vec<u8> {
    let mut out = String::new();
    match value {
        Value::Object(m) if !m.is_empty() => write_map(m, 0, &mut out),
        Value::Array(a) if !a.is_empty() => write_list(a, 0, &mut out),
        other => {
            write_scalar(other, 0, &mut out);
            out.push('\n');
        }
    }

    out.into_bytes()
}

fn write_map(map: &crate::Map, indent: usize, out: &mut String) {
    for (i, (key, value)) in map.iter().enumerate() {
        if i > 0 {
            let _ = write!(out, "{:indent$}", "");
        }

        let key_start = out.len();
        write_text(key, out);

        if out.len() - key_start > MAX_IMPLICIT_KEY_BYTES {
            out.insert_str(key_start, "? ");
            let _ = write!(out, "\n{:indent$}", "");
        }

        out.push(':');
        write_member(value, indent, out);
    }
}

fn write_member(value: &Value, indent: usize, out: &mut String) {
    match value.parsed() {
        Value::Object(m) if !m.is_empty() => {
            let _ = write!(out, "\n{:width$}", "", width = indent + 2);
            write_map(m, indent + 2, out);
        }
        Value::Array(a) if !a.is_empty() => {
            let _ = write!(out, "\n{:indent$}", "");
            write_list(a, indent, out);
        }
        other => {
            out.push(' ');
            write_scalar(other, indent + 2, out);
            out.push('\n');
        }
    }
}

fn write_list(list: &[Value], indent: usize, out: &mut String) {
    for (i, item) in list.iter().enumerate() {
        if i > 0 {
            let _ = write!(out, "{:indent$}", "");
        }

        out.push_str("- ");
        match item {
            Value::Object(m) if !m.is_empty() => write_map(m, indent + 2, out),
            Value::Array(a) if !a.is_empty() => write_list(a, indent + 2, out),
            other => {
                write_scalar(other, indent + 2, out);
                out.push('\n');
            }
        }
    }
}

fn write_scalar(value: &Value, indent: usize, out: &mut String) {
    match value {
        Value::Str(s) if indent > 0 && fits_literal_block(s) => write_literal_block(s, indent, out),
        Value::Str(s) => write_text(s, out),
        Value::Object(_) => out.push_str("{}"),
        Value::Array(_) => out.push_str("[]"),
        other => {
            let _ = write!(out, "{other}");
        }
    }
}

/// Returns whether a character is not printable (YAML 1.2, section 5.1), or is one that some
/// parsers treat as a line break or a byte order mark.
fn needs_escape(c: char) -> bool {
    (c.is_control() && !matches!(c, '\n' | '\t'))
        || matches!(c, '\u{2028}' | '\u{2029}' | '\u{feff}' | '\u{fffe}' | '\u{ffff}')
}

/// Returns whether a string has several lines, and needs neither escapes nor an indentation or
/// "keep" indicator as a literal block (YAML 1.2, section 8.1).
fn fits_literal_block(s: &str) -> bool {
    s.contains('\n')
        && !s.contains(needs_escape)
        && !s.starts_with(char::is_whitespace)
        && !s.ends_with("\n\n")
        && !s.lines().any(|line| line.ends_with([' ', '\t']))
}

fn write_literal_block(s: &str, indent: usize, out: &mut String) {
    out.push_str(if s.ends_with('\n') { "|" } else { "|-" });

    for line in s.lines() {
        let width = if line.is_empty() { 0 } else { indent };
        let _ = write!(out, "\n{:width$}{line}", "");
    }
}

/// Writes a JSON string, without the escapes for `<`, `>` and `&` that Go's JSON encoder adds.
fn write_quoted(s: &str, out: &mut String) {
    const MARKUP: [char; 3] = ['<', '>', '&'];
    let mut quoted = Vec::new();

    out.push('"');
    for part in s.split_inclusive(MARKUP) {
        let text = part.trim_end_matches(MARKUP);
        quoted.clear();
        crate::value::write_string(text, &mut quoted);

        // JSON allows some characters that YAML does not, such as DEL.
        for c in String::from_utf8_lossy(&quoted[1..quoted.len() - 1]).chars() {
            if needs_escape(c) {
                let _ = write!(out, "\\u{:04x}", u32::from(c));
            } else {
                out.push(c);
            }
        }
        out.push_str(&part[text.len()..]);
    }
    out.push('"');
}

/// Writes a string unquoted if it parses back as the same string, and JSON-quoted otherwise.
fn write_text(s: &str, out: &mut String) {
    let plain_start = s
        .bytes()
        .next()
        .is_some_and(|b| b.is_ascii_alphanumeric() || matches!(b, b'/' | b'_' | b'.'));

    let plain_rest = s.bytes().all(|b| {
        b.is_ascii_alphanumeric()
            || matches!(b, b'/' | b'_' | b'.' | b'-' | b' ' | b'+' | b'=' | b'(' | b')')
    });

    let stays_string = matches!(resolve_scalar(s), Value::Str(_));
    let timelike = s.len() >= 10 && s.as_bytes()[4] == b'-' && s.as_bytes()[0].is_ascii_digit();

    // `...` at the start of a line is the document end marker.
    let ambiguous = s.ends_with(' ') || s.starts_with("...");
    if plain_start && plain_rest && stays_string && !timelike && !ambiguous {
        out.push_str(s);
    } else {
        write_quoted(s, out);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{json, schema};
    use proptest::prelude::*;

    #[test]
    fn reads_documents() {
        let text = "a: 1\nb: [x, 'y', true, 0644, 1.5, ~]\nc:\n  d: |\n    text\n  e: &x {f: g}\n  h: *x\n";
        let want = json!({"a": 1, "b": ["x", "y", true, 420, 1.5, null], "c": {"d": "text\n", "e": {"f": "g"}, "h": {"f": "g"}}});
        assert_eq!(parse(text.as_bytes()).unwrap().value, want);
    }

    #[test]
    fn scripts_are_written_readably() {
        let yaml = encode(&json!({"a": "x && y > z", "b": "one\n\n  two\n"}));

        assert_eq!(yaml, b"a: \"x && y > z\"\nb: |\n  one\n\n    two\n");
    }

    proptest! {
        #[test]
        fn multi_line_strings_round_trip(text in r#"([ \t]?(a|#|---|\.\.\.|b: <|é\\"|\r)?\n?){0,6}"#) {
            let value = Value::from(serde_json::json!({"a": [text, {"b": text}], "c": text}));

            prop_assert_eq!(parse(&encode(&value)).unwrap().value, value);
        }
    }

    #[test]
    fn duplicate_keys_are_reported_with_line() {
        let ty = schema::find_type("io.k8s.api.core.v1.ConfigMap").unwrap();
        let text = "apiVersion: v1\nkind: ConfigMap\nmetadata:\n  name: i\ndata:\n  a: '1'\n  a: '2'\nzzz: 1\n";
        let decoded = decode(text.as_bytes(), ty).unwrap();

        let want = [
            "yaml: unmarshal errors:\n  line 7: key \"a\" already set in map",
            "unknown field \"zzz\"",
        ];
        assert_eq!(decoded.strict_errors, want);
    }

    #[test]
    fn long_keys_round_trip() {
        for (length, more) in [(999, 1), (2000, 2)] {
            let key = "k".repeat(length);
            let inner = crate::json!({(key.as_str()): [1, {"a": more}], "b": null});
            let outer = crate::json!({"x": inner, (key.as_str()): {"y": more}});
            assert_eq!(parse(&encode(&outer)).unwrap().value, outer);
        }
    }

    #[test]
    fn unprintable_characters_are_escaped() {
        let value = json!({"a": "\u{1}\u{7f}\u{85}\u{9f}\u{ffff}"});

        assert_eq!(encode(&value), b"a: \"\\u0001\\u007f\\u0085\\u009f\\uffff\"\n");
        assert_eq!(parse(&encode(&value)).unwrap().value, value);
    }

    #[test]
    fn comments_are_ignored() {
        let text = "# a\na: # b\n  # c\n  - 1 # d\n# e\n";
        assert_eq!(parse(text.as_bytes()).unwrap().value, json!({"a": [1]}));
    }

    #[test]
    fn document_end_marker_is_quoted() {
        for value in [crate::json!("... a"), crate::json!({"...": "..."})] {
            assert_eq!(parse(&encode(&value)).unwrap().value, value);
        }
    }

    #[test]
    fn billion_laughs_is_rejected() {
        let mut text = String::from("a0: &a0 [x,x,x,x,x,x,x,x,x,x]\n");
        for i in 1..12 {
            let p = i - 1;
            let _ = writeln!(
                text,
                "a{i}: &a{i} [*a{p},*a{p},*a{p},*a{p},*a{p},*a{p},*a{p},*a{p},*a{p},*a{p}]"
            );
        }

        assert!(parse(text.as_bytes()).is_err());
    }

    proptest! {
        #[test]
        fn never_panics(text in "[a-c:\\-\\[\\]{}&*!#|>' \n\"]{0,40}") {
            let _ = parse(text.as_bytes());
        }

        #[test]
        fn yaml_round_trips(v in crate::value::arbitrary()) {
            let text = encode(&v);
            let got = parse(&text);
            prop_assert!(got.is_ok(), "{}", String::from_utf8_lossy(&text));
            prop_assert_eq!(got.unwrap().value, v, "{}", String::from_utf8_lossy(&text));
        }
    }

    #[test]
    fn alias_expansion_is_bounded_in_size_and_depth() {
        let long = format!("a: &a {}\nb: [{}]", "x".repeat(1 << 20), "*a,".repeat(100));
        let open = "[".repeat(100);
        let close = "]".repeat(100);
        let deep = format!("a: &a {open}{close}\nb: &b {open}*a{close}\nc: {open}*b{close}");

        for text in [long, deep] {
            assert!(parse(text.as_bytes()).is_err_and(|e| e.message().contains("aliasing")));
        }
    }
}
