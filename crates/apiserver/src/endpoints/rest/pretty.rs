//! Indents JSON responses for people. Upstream: `isPrettyPrint` in
//! `k8s.io/apiserver/pkg/endpoints/handlers/negotiation`.

use bytes::Bytes;
use futures::TryStreamExt as _;
use http::{HeaderMap, header};
use http_body::Frame;
use http_body_util::{BodyExt as _, StreamBody};

use super::{HttpBody, HttpResponse};
use crate::endpoints::query::Query;

/// How much input is indented at a time. With `MAX_INDENT_LEVELS`, this bounds the buffered output.
const INPUT_CHUNK_BYTES: usize = 8 << 10;

/// Values that are nested more deeply are not indented further.
const MAX_INDENT_LEVELS: usize = 32;

/// Returns whether the client asks for indentation, or is a tool that shows responses to a person.
pub(super) fn is_requested(headers: &HeaderMap, query: &Query) -> bool {
    if let Some(value) = query.get("pretty").filter(|value| !value.is_empty()) {
        return matches!(value, "1" | "t" | "T" | "true" | "True" | "TRUE");
    }

    headers.get(header::USER_AGENT).is_some_and(|agent| {
        ["curl", "Wget", "Mozilla"].iter().any(|tool| agent.as_bytes().starts_with(tool.as_bytes()))
    })
}

/// Indents the body of a JSON response as the client reads it.
pub(super) fn indent(response: HttpResponse) -> HttpResponse {
    if response.headers().get(header::CONTENT_TYPE).is_none_or(|value| value != "application/json")
    {
        return response;
    }

    let split = |mut data: Bytes| {
        futures::stream::iter(std::iter::from_fn(move || {
            let len = data.len().min(INPUT_CHUNK_BYTES);
            (len > 0).then(|| Ok::<_, tonic::Status>(data.split_to(len)))
        }))
    };

    response.map(|body| {
        let mut indenter = Indenter::default();
        let chunks = body.into_data_stream().map_ok(split).try_flatten();
        HttpBody::new(StreamBody::new(
            chunks.map_ok(move |chunk| Frame::data(indenter.feed(&chunk))),
        ))
    })
}

/// Indents compact JSON that arrives in arbitrary pieces.
#[derive(Default)]
struct Indenter {
    depth: usize,
    state: State,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum State {
    #[default]
    OutsideString,
    AfterOpeningBracket,
    InString,
    AfterBackslash,
}

impl Indenter {
    fn feed(&mut self, input: &[u8]) -> Bytes {
        let mut out = Vec::with_capacity(2 * input.len());
        for &byte in input {
            if matches!(self.state, State::InString | State::AfterBackslash) {
                out.push(byte);
                self.state = match (self.state, byte) {
                    (State::InString, b'\\') => State::AfterBackslash,
                    (State::InString, b'"') => State::OutsideString,
                    _ => State::InString,
                };
                continue;
            }

            // An empty object or array stays on one line.
            let is_closing = matches!(byte, b'}' | b']');
            self.depth = self.depth.saturating_sub(is_closing.into());
            if is_closing != (self.state == State::AfterOpeningBracket) {
                self.break_line(&mut out);
            }

            out.push(byte);
            self.state = State::OutsideString;
            match byte {
                b'{' | b'[' => {
                    self.depth += 1;
                    self.state = State::AfterOpeningBracket;
                }
                b'"' => self.state = State::InString,
                b',' => self.break_line(&mut out),
                b':' => out.push(b' '),
                _ => {}
            }
        }

        out.into()
    }

    fn break_line(&self, out: &mut Vec<u8>) {
        out.push(b'\n');
        out.resize(out.len() + 2 * self.depth.min(MAX_INDENT_LEVELS), b' ');
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn indentation_does_not_depend_on_chunk_boundaries() {
        let value = serde_json::json!({"a": [1, {}, [], {"b": null}], "c": "{\",:\\", "d": true});
        let compact = value.to_string();

        for size in [1, 7, compact.len()] {
            let mut indenter = Indenter::default();
            let output: Vec<u8> =
                compact.as_bytes().chunks(size).flat_map(|chunk| indenter.feed(chunk)).collect();
            assert_eq!(String::from_utf8(output).unwrap(), format!("{value:#}"));
        }
    }
}
