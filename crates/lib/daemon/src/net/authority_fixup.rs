//! Repairs malformed HTTP/2 `:authority` headers, on the store's client port and `kubelet.sock`.
//!
//! Some etcd Go clients send a whole endpoint in this header: `http://host:port` (3.4, for requests
//! to one member) or `#initially=[…]` (3.5.0, for all requests). Device plugins usually send the
//! socket's path. Go servers ignore it, but hyper resets the stream before our code sees it. Nothing
//! here depends on the authority, so illegal characters are replaced as the bytes are read.
//!
//! This module parses just enough HTTP/2 and HPACK (RFC 7541) to find the header. The value must
//! keep its length, because both peers track the size of the HPACK dynamic table.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use http::uri::Authority;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tonic::transport::server::Connected;

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const FRAME_HEADER_BYTES: usize = 9;

/// The maximum frame size. The server never advertises a larger one.
const MAX_FRAME_BYTES: usize = 16 << 10;
const FRAME_TYPE_HEADERS: u8 = 1;
const FLAG_PADDED: u8 = 0x8;
const FLAG_PRIORITY: u8 = 0x20;

/// The index of `:authority` in the HPACK static table.
const AUTHORITY_INDEX: usize = 1;

/// Size of the read buffer while a connection is being inspected.
const READ_BUFFER_BYTES: usize = 16 << 10;

/// The parser state of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    /// Waiting for the HTTP/2 client preface.
    Preface,
    /// Forwarding this many remaining bytes of the current frame.
    Frames(usize),
    /// Inspection has ended, and all bytes are forwarded unchanged.
    Passthrough,
}

/// Incrementally rewrites the byte stream from a client.
#[derive(Debug)]
struct FrameRewriter {
    state: State,
    /// Bytes that were received but not yet forwarded.
    buffered: Vec<u8>,
    /// Whether the first HEADERS frame needed repair. A client uses the same authority for every
    /// request on a connection.
    needs_repair: bool,
}

impl FrameRewriter {
    fn new() -> Self {
        Self { state: State::Preface, buffered: Vec::new(), needs_repair: false }
    }

    /// Consumes `received` and appends the bytes to forward to `out`.
    fn feed(&mut self, received: &[u8], out: &mut Vec<u8>) {
        self.buffered.extend_from_slice(received);
        let mut offset = 0;
        while let Some(consumed) = self.step(offset, out) {
            offset += consumed;
        }

        self.buffered.drain(..offset);
    }

    /// Forwards the next part of the buffer from `offset`. Returns the number of bytes consumed, or
    /// `None` if more input is needed.
    fn step(&mut self, offset: usize, out: &mut Vec<u8>) -> Option<usize> {
        let buffered = self.buffered.get(offset..).filter(|buffered| !buffered.is_empty())?;
        match self.state {
            State::Passthrough => {
                out.extend_from_slice(buffered);
                Some(buffered.len())
            }
            State::Preface => {
                let prefix_len = buffered.len().min(PREFACE.len());
                if buffered[..prefix_len] != PREFACE[..prefix_len] {
                    self.state = State::Passthrough;
                    return Some(0);
                }

                if prefix_len < PREFACE.len() {
                    return None;
                }

                self.state = State::Frames(PREFACE.len());
                Some(0)
            }
            State::Frames(0) => self.process_frame(offset, out),
            State::Frames(remaining) => {
                let forwarded = remaining.min(buffered.len());
                out.extend_from_slice(&buffered[..forwarded]);
                self.state = State::Frames(remaining - forwarded);
                Some(forwarded)
            }
        }
    }

    /// Inspects the frame at `offset`, and repairs it if it is a HEADERS frame. Returns as `step`
    /// does.
    fn process_frame(&mut self, offset: usize, out: &mut Vec<u8>) -> Option<usize> {
        let buffered = &self.buffered[offset..];
        let head: [u8; FRAME_HEADER_BYTES] = buffered.get(..FRAME_HEADER_BYTES)?.try_into().ok()?;
        let length = u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize;
        let kind = head[3];
        let flags = head[4];

        // The affected clients never send padded or prioritized HEADERS frames.
        if kind != FRAME_TYPE_HEADERS
            || flags & (FLAG_PADDED | FLAG_PRIORITY) != 0
            || length > MAX_FRAME_BYTES
        {
            self.state = State::Frames(FRAME_HEADER_BYTES + length);
            return Some(0);
        }

        let block = buffered.get(FRAME_HEADER_BYTES..FRAME_HEADER_BYTES + length)?;
        let repaired =
            repair_header_block(block).filter(|repaired| repaired.len() <= MAX_FRAME_BYTES);

        if repaired.is_none() && !self.needs_repair {
            self.state = State::Passthrough;
            return Some(0);
        }

        self.needs_repair = true;
        let block = repaired.as_deref().unwrap_or(block);
        let [_, high, middle, low] = u32::try_from(block.len()).unwrap_or(0).to_be_bytes();
        out.extend_from_slice(&[high, middle, low]);
        out.extend_from_slice(&head[3..]);
        out.extend_from_slice(block);

        Some(FRAME_HEADER_BYTES + length)
    }
}

/// Returns a repaired copy of an HPACK header block, or `None` if it has no malformed authority.
fn repair_header_block(block: &[u8]) -> Option<Vec<u8>> {
    let mut offset = 0;
    loop {
        // RFC 7541, section 6: the leading bits select the representation and the integer prefix
        // length.
        let bits = match *block.get(offset)? {
            0x80.. => 7,
            0x40.. => 6,
            0x20.. => 5,
            _ => 4,
        };

        let is_literal = bits != 7 && bits != 5;
        let (name_index, value_offset) = decode_integer(block, offset, bits)?;
        offset = value_offset;

        if !is_literal {
            continue;
        }

        let mut is_authority = name_index == AUTHORITY_INDEX;
        if name_index == 0 {
            let (text, next) = decode_string(block, offset)?;
            is_authority = text == b":authority";
            offset = next;
        }

        let (value, next) = decode_string(block, offset)?;
        if is_authority {
            return replace_authority(block, offset, next, value);
        }

        offset = next;
    }
}

/// Returns `block` with the string at `from..to` replaced by a sanitized `value`, or `None` if the
/// authority is already valid.
fn replace_authority(block: &[u8], from: usize, to: usize, mut value: Vec<u8>) -> Option<Vec<u8>> {
    if value.is_empty() || Authority::try_from(value.as_slice()).is_ok() {
        return None;
    }

    for byte in &mut value {
        if !byte.is_ascii_alphanumeric() && *byte != b'.' {
            *byte = b'-';
        }
    }

    let mut repaired = block[..from].to_vec();
    push_length(&mut repaired, value.len());
    repaired.extend_from_slice(&value);
    repaired.extend_from_slice(&block[to..]);

    Some(repaired)
}

/// Decodes an HPACK integer with a prefix of `bits` bits. Returns the value and the next offset.
fn decode_integer(block: &[u8], offset: usize, bits: u32) -> Option<(usize, usize)> {
    let mask = (1_usize << bits) - 1;
    let first = usize::from(*block.get(offset)?) & mask;
    if first < mask {
        return Some((first, offset + 1));
    }

    let mut value = mask;
    let mut shift = 0;
    for (index, byte) in block.get(offset + 1..)?.iter().take(4).enumerate() {
        value += usize::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Some((value, offset + index + 2));
        }
        shift += 7;
    }

    None
}

/// Encodes the length of a string literal that is not Huffman-coded.
fn push_length(out: &mut Vec<u8>, length: usize) {
    let Some(mut rest) = length.checked_sub(0x7f) else {
        out.push(u8::try_from(length).unwrap_or(0));
        return;
    };

    out.push(0x7f);
    while rest >= 0x80 {
        out.push(u8::try_from(rest & 0x7f).unwrap_or(0) | 0x80);
        rest >>= 7;
    }

    out.push(u8::try_from(rest).unwrap_or(0));
}

/// Decodes an HPACK string literal. Returns the value and the next offset.
fn decode_string(block: &[u8], offset: usize) -> Option<(Vec<u8>, usize)> {
    let is_huffman = block.get(offset)? & 0x80 != 0;
    let (length, offset) = decode_integer(block, offset, 7)?;
    let bytes = block.get(offset..offset + length)?;
    let text = if is_huffman { huffman_decode(bytes)? } else { bytes.to_vec() };
    Some((text, offset + length))
}

/// The HPACK Huffman code up to 15 bits (RFC 7541, appendix B). The code is canonical, so it
/// suffices to list the symbols by code length, in code order.
const HUFFMAN_SYMBOLS: [(u32, &[u8]); 10] = [
    (5, b"012aceiost"),
    (6, b" %-./3456789=A_bdfghlmnpru"),
    (7, b":BCDEFGHIJKLMNOPQRSTUVWYjkqvwxyz"),
    (8, b"&*,;XZ"),
    (10, b"!\"()?"),
    (11, b"'+|"),
    (12, b"#>"),
    (13, b"\0$@[]~"),
    (14, b"^}"),
    (15, b"<`{"),
];

/// Decodes a Huffman-coded string. Returns `None` if it uses a symbol outside `HUFFMAN_SYMBOLS`.
fn huffman_decode(bytes: &[u8]) -> Option<Vec<u8>> {
    let mut bits = bytes.iter().flat_map(|byte| (0..8).rev().map(move |bit| byte >> bit & 1));
    let mut text = Vec::new();
    loop {
        let mut code = 0_usize;
        let mut length = 0;
        let mut first_code = 0_usize;
        let mut last_length = 0;
        let mut symbol = None;

        for (code_length, symbols) in HUFFMAN_SYMBOLS {
            while length < code_length {
                let Some(bit) = bits.next() else {
                    // The last byte is padded with ones.
                    let is_padding = length < 8 && code == (1 << length) - 1;
                    return is_padding.then_some(text);
                };

                code = code << 1 | usize::from(bit);
                length += 1;
            }

            first_code <<= code_length - last_length;
            last_length = code_length;
            symbol = code.checked_sub(first_code).and_then(|index| symbols.get(index));

            if symbol.is_some() {
                break;
            }

            first_code += symbols.len();
        }

        text.push(*symbol?);
    }
}

/// Wraps a connection and repairs `:authority` headers as they are read.
pub struct AuthorityFixup<I> {
    io: I,
    rewriter: FrameRewriter,
    /// Rewritten bytes. Those from `consumed` onwards have not been read yet.
    ready: Vec<u8>,
    consumed: usize,
    received: Vec<u8>,
}

impl<I> AuthorityFixup<I> {
    /// Wraps an accepted connection from which nothing has been read yet.
    pub fn new(io: I) -> Self {
        Self {
            io,
            rewriter: FrameRewriter::new(),
            ready: Vec::new(),
            consumed: 0,
            received: Vec::new(),
        }
    }

    /// Copies rewritten bytes into `buf`. Returns whether any were copied.
    fn copy_ready(&mut self, buf: &mut ReadBuf<'_>) -> bool {
        let ready = &self.ready[self.consumed..];
        let copied = ready.len().min(buf.remaining());
        buf.put_slice(&ready[..copied]);
        self.consumed += copied;

        if self.consumed == self.ready.len() {
            self.consumed = 0;
            self.ready.clear();
        }

        copied > 0
    }
}

impl<I: Connected> Connected for AuthorityFixup<I> {
    type ConnectInfo = I::ConnectInfo;

    fn connect_info(&self) -> Self::ConnectInfo {
        self.io.connect_info()
    }
}

impl<I: AsyncRead + Unpin> AsyncRead for AuthorityFixup<I> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        loop {
            if this.copy_ready(buf) {
                return Poll::Ready(Ok(()));
            }

            if this.rewriter.state == State::Passthrough && this.rewriter.buffered.is_empty() {
                this.received = Vec::new();
                return Pin::new(&mut this.io).poll_read(cx, buf);
            }

            this.received.resize(READ_BUFFER_BYTES, 0);
            let mut received = ReadBuf::new(&mut this.received);
            std::task::ready!(Pin::new(&mut this.io).poll_read(cx, &mut received))?;

            if received.filled().is_empty() {
                // At EOF, an incomplete frame is discarded.
                return Poll::Ready(Ok(()));
            }

            this.rewriter.feed(received.filled(), &mut this.ready);
        }
    }
}

impl<I: AsyncWrite + Unpin> AsyncWrite for AuthorityFixup<I> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().io).poll_write(cx, buf)
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().io).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().io).poll_shutdown(cx)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().io).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(kind: u8, payload: &[u8]) -> Vec<u8> {
        let [_, high, middle, low] = u32::try_from(payload.len()).unwrap().to_be_bytes();
        [&[high, middle, low, kind, 0x4, 0, 0, 0, 1][..], payload].concat()
    }

    /// Builds a HEADERS frame: indexed method, scheme and path, then the authority with incremental
    /// indexing, then `grpc-timeout`.
    fn headers(authority: &[u8]) -> Vec<u8> {
        let mut block = vec![0x83, 0x86, 0x84, 0x41];
        push_length(&mut block, authority.len());
        let rest = [&[0x40, 12][..], b"grpc-timeout", &[2], b"1S"].concat();
        frame(FRAME_TYPE_HEADERS, &[&block, authority, &rest].concat())
    }

    fn client_stream(authority: &[u8]) -> Vec<u8> {
        let settings = frame(4, &[]);

        // A DATA frame that looks like a header block must pass unchanged.
        let body = frame(0, b"\x41\x02/a");
        [PREFACE, &settings, &headers(authority), &body, &headers(authority)].concat()
    }

    fn rewrite_in_chunks(sent: &[u8], chunk: usize) -> Vec<u8> {
        let mut rewriter = FrameRewriter::new();
        let mut out = Vec::new();
        for chunk in sent.chunks(chunk) {
            rewriter.feed(chunk, &mut out);
        }

        assert!(rewriter.buffered.is_empty());
        out
    }

    #[test]
    fn url_or_path_authority_is_repaired_with_same_length() {
        let long = format!("http://{}:1", "h".repeat(200));
        for (sent, expected) in [
            ("http://127.0.0.1:2379", "http---127.0.0.1-2379".to_owned()),
            ("#initially=[http://a:1]", "-initially--http---a-1-".to_owned()),
            ("/run/kubelet.sock", "-run-kubelet.sock".to_owned()),
            ("%2Frun%2Fkubelet.sock", "-2Frun-2Fkubelet.sock".to_owned()),
            (long.as_str(), format!("http---{}-1", "h".repeat(200))),
        ] {
            for chunk in [1, 7, 10_000] {
                assert_eq!(
                    rewrite_in_chunks(&client_stream(sent.as_bytes()), chunk),
                    client_stream(expected.as_bytes())
                );
            }
        }
    }

    #[test]
    fn repair_skips_other_fields_and_ignores_truncated_blocks() {
        // A table size update, an indexed field, a path, and `/a` in the Huffman code.
        let repaired = repair_header_block(b"\x20\x83\x45\x02/a\x41\x82\x60\x7f\x86");
        assert_eq!(repaired.unwrap(), b"\x20\x83\x45\x02/a\x41\x02-a\x86");

        let repaired = repair_header_block(b"\x40\x0a:authority\x02/a");
        assert_eq!(repaired.unwrap(), b"\x40\x0a:authority\x02-a");

        let after_long_path =
            |authority: &[u8]| [b"\x45\x7f\x01".as_slice(), &[b'a'; 128], authority].concat();
        let repaired = repair_header_block(&after_long_path(b"\x01\x02/a"));
        assert_eq!(repaired.unwrap(), after_long_path(b"\x01\x02-a"));

        assert_eq!(repair_header_block(b"\x83\x86\xbe"), None);
        assert_eq!(repair_header_block(b"\x41\x05/a"), None);
    }

    #[test]
    fn valid_authority_and_http1_pass_unchanged() {
        let request = b"GET http://a/ HTTP/1.1\r\nHost: http://a\r\n\r\n";
        for sent in [client_stream(b"127.0.0.1:2379"), request.to_vec(), b"PRI * HTTP/1".to_vec()] {
            let mut rewriter = FrameRewriter::new();
            let mut out = Vec::new();
            rewriter.feed(&sent, &mut out);
            out.extend_from_slice(&rewriter.buffered);
            assert_eq!(out, sent);
        }
    }

    #[test]
    fn inspection_stops_after_valid_first_request() {
        let mut rewriter = FrameRewriter::new();
        rewriter.feed(&client_stream(b"127.0.0.1:2379"), &mut Vec::new());
        assert_eq!(rewriter.state, State::Passthrough);

        let mut rewriter = FrameRewriter::new();
        rewriter.feed(&client_stream(b"http://a"), &mut Vec::new());
        assert_eq!(rewriter.state, State::Frames(0));
    }

    #[test]
    fn huffman_decode_matches_rfc_7541_examples() {
        let hex = |text: &str| -> Vec<u8> {
            let digits = text.as_bytes().chunks(2).map(|two| std::str::from_utf8(two).unwrap());
            digits.map(|two| u8::from_str_radix(two, 16).unwrap()).collect()
        };

        for (compressed, text) in [
            ("f1e3c2e5f23a6ba0ab90f4ff", "www.example.com"),
            ("a8eb10649cbf", "no-cache"),
            ("d07abe941054d444a8200595040b8166e082a62d1bff", "Mon, 21 Oct 2013 20:13:21 GMT"),
            ("9d29ad171863c78f0b97c8e9ae82ae43d3", "https://www.example.com"),
            (
                "94e7821dd7f2e6c7b335dfdfcd5b3960d5af27087f3672c1ab270fb5291f9587316065c003ed4ee5b1063d5007",
                "foo=ASDJKHQKBZXOQWEOPIUAXQWEOIU; max-age=3600; version=1",
            ),
        ] {
            assert_eq!(
                huffman_decode(&hex(compressed)).as_deref(),
                Some(text.as_bytes()),
                "{text}"
            );
        }

        assert_eq!(
            huffman_decode(&[0xff, 0xff, 0xff, 0xff]),
            None,
            "the EOS symbol must be rejected"
        );
    }
}
