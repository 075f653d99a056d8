//! Finds the bytes of HTTP/1 request targets that must be percent-encoded before hyper sees them.
//!
//! Clients send `?query=up{job="a"}` and Latin-1 as they are, and nginx and Traefik accept that. The
//! `http` crate does not. The scanner follows the framing only to tell targets from bodies. hyper
//! alone decides what a request is, so after anything unusual the scanner changes nothing more.

use memchr::{memchr, memchr2};

/// The start of a line that is kept. It holds any usual `Content-Length` or chunk size.
const LINE_BYTES_MAX: usize = 48;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum State {
    #[default]
    Method,
    Path,
    Query,
    /// The version and the header lines.
    Headers(Framing),
    /// With the number of bytes that remain.
    Body(u64),
    ChunkSize,
    /// With the number of bytes that remain, including the line break.
    Chunk(u64),
    AfterLastChunk,
    /// HTTP/2, an upgrade, or unusual framing.
    Opaque,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Framing {
    None,
    Length(u64),
    Chunked,
}

#[derive(Default)]
pub(super) struct RequestScanner {
    state: State,
    line: Vec<u8>,
}

impl RequestScanner {
    /// Returns whether the client is known to have sent only a part of a request.
    pub(super) fn is_within_request(&self) -> bool {
        !matches!(self.state, State::Method | State::Opaque)
    }

    /// Takes a connection's next bytes, and returns their replacement if they need one.
    pub(super) fn scan(&mut self, received: &[u8]) -> Option<Vec<u8>> {
        let mut replacement: Option<Vec<u8>> = None;
        let mut position = 0;

        while position < received.len() {
            let rejected: &[u8] = match self.state {
                State::Path => b"<>`",
                State::Query => b"<>\"",
                _ => b"",
            };
            let length = self.advance(&received[position..]);
            let part = &received[position..position + length];

            if !rejected.is_empty() && needs_escapes(part, rejected) {
                let output = replacement.get_or_insert_with(|| received[..position].to_vec());
                append_escaped(output, part, rejected);
            } else if let Some(output) = &mut replacement {
                output.extend_from_slice(part);
            }
            position += length;
        }

        replacement
    }

    /// Consumes the bytes that belong to the current state, and returns their number.
    fn advance(&mut self, bytes: &[u8]) -> usize {
        let last = match &mut self.state {
            State::Opaque => None,
            State::Method | State::Query => memchr(b' ', bytes),
            State::Path => memchr2(b' ', b'?', bytes),
            State::Body(remaining) | State::Chunk(remaining) => {
                let count = bytes.len().min(usize::try_from(*remaining).unwrap_or(usize::MAX));
                *remaining -= count as u64;
                (*remaining == 0).then(|| count - 1)
            }
            State::Headers(_) | State::ChunkSize | State::AfterLastChunk => {
                let last = memchr(b'\n', bytes);
                let length = last.map_or(bytes.len(), |last| last + 1);
                self.line.extend_from_slice(&bytes[..length.min(LINE_BYTES_MAX - self.line.len())]);
                last
            }
        };
        let Some(last) = last else { return bytes.len() };

        self.state = self.next_state(bytes[last]).unwrap_or(State::Opaque);
        self.line.clear();
        last + 1
    }

    /// Returns the state after the current one, which has ended with the byte `last`.
    fn next_state(&self, last: u8) -> Option<State> {
        Some(match self.state {
            State::Method => State::Path,
            State::Path if last == b'?' => State::Query,
            State::Path | State::Query => State::Headers(Framing::None),
            State::Headers(framing) => after_header_line(&self.line, framing)?,
            State::Body(_) => State::Method,
            State::ChunkSize => match u64::from_str_radix(line_text(&self.line)?, 16).ok()? {
                0 => State::AfterLastChunk,
                size => State::Chunk(size.checked_add(2)?),
            },
            State::Chunk(_) => State::ChunkSize,
            State::AfterLastChunk if self.line == b"\r\n" => State::Method,
            State::AfterLastChunk | State::Opaque => return None,
        })
    }
}

fn after_header_line(line: &[u8], framing: Framing) -> Option<State> {
    let value_of = |name: &[u8]| {
        let (start, value) = line.split_at_checked(name.len())?;
        start.eq_ignore_ascii_case(name).then_some(value)
    };

    if matches!(line, b"\r\n" | b"\n") {
        return Some(match framing {
            Framing::None | Framing::Length(0) => State::Method,
            Framing::Length(length) => State::Body(length),
            Framing::Chunked => State::ChunkSize,
        });
    }
    if line.starts_with(b"HTTP/2") || value_of(b"upgrade:").is_some() {
        return None;
    }

    let declared = if let Some(value) = value_of(b"content-length:") {
        Framing::Length(line_text(value)?.parse().ok()?)
    } else if let Some(value) = value_of(b"transfer-encoding:") {
        line_text(value)?.eq_ignore_ascii_case("chunked").then_some(Framing::Chunked)?
    } else {
        return Some(State::Headers(framing));
    };
    (framing == Framing::None).then_some(State::Headers(declared))
}

/// Returns `None` for a line that was cut at [`LINE_BYTES_MAX`].
fn line_text(line: &[u8]) -> Option<&str> {
    str::from_utf8(line.strip_suffix(b"\r\n")?.trim_ascii()).ok()
}

fn needs_escapes(part: &[u8], rejected: &[u8]) -> bool {
    rejected.iter().any(|byte| part.contains(byte)) || str::from_utf8(part).is_err()
}

fn append_escaped(output: &mut Vec<u8>, part: &[u8], rejected: &[u8]) {
    const DIGITS: &[u8; 16] = b"0123456789ABCDEF";

    for &byte in part {
        if byte.is_ascii() && !rejected.contains(&byte) {
            output.push(byte);
        } else {
            output.extend([b'%', DIGITS[usize::from(byte >> 4)], DIGITS[usize::from(byte & 15)]]);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_targets_are_escaped_however_the_stream_is_split() {
        const SENT: &[u8] = b"GET /\"`?\"`\xe9 HTTP/1.1\r\nA: \"\r\n\r\n";
        const ESCAPED: &[u8] = b"GET /\"%60?%22`%E9 HTTP/1.1\r\nA: \"\r\n\r\n";
        let padded = format!("HTTP/1.1\nContent-Length: {:0>60}\n\n", 99);

        // Columns: the rest of an earlier request, and what becomes of the next one.
        for (earlier, expected) in [
            ("HTTP/1.1\n\n", ESCAPED),
            ("HTTP/1.1\nContent-Length: 0\n\n\n", ESCAPED),
            ("HTTP/1.1\ncontent-length: 5\n\na /< ", ESCAPED),
            ("HTTP/1.1\nTransfer-Encoding: chunked\n\n5\na /< \n0\n\n", ESCAPED),
            ("HTTP/1.1\nContent-Length: 99\n\n", SENT),
            ("HTTP/1.1\nTransfer-Encoding: chunked\n\nff\n", SENT),
            ("HTTP/1.1\nTransfer-Encoding: chunked\nContent-Length: 0\n\n", SENT),
            ("HTTP/1.1\nTransfer-Encoding: chunked\n\nffffffffffffffff\n", SENT),
            ("HTTP/1.1\nUpgrade: websocket\n\n", SENT),
            ("HTTP/2.0\n\nSM\n\n", SENT),
            (&padded, SENT),
        ] {
            let earlier = format!("PUT / {earlier}").replace('\n', "\r\n");
            let stream = [earlier.as_bytes(), SENT].concat();

            for size in 1..=stream.len() {
                let mut scanner = RequestScanner::default();
                let mut output = Vec::new();
                for part in stream.chunks(size) {
                    output.extend_from_slice(scanner.scan(part).as_deref().unwrap_or(part));
                }
                assert_eq!(output, [earlier.as_bytes(), expected].concat(), "{earlier} by {size}");
            }
        }
    }
}
