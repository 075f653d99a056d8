//! Replaces the HTTP/2 `:authority` in the requests of device plugins.
//!
//! Device plugins usually pass the path of `kubelet.sock` to grpc-go as the dial target, which then
//! sends that path as the `:authority`. It is not a valid host name, so the `h2` crate resets the
//! stream, and has no setting to accept it.

use std::io;
use std::ops::Range;

use daemon::Context;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, DuplexStream};
use tokio::net::UnixStream;
use tracing::debug;

// HTTP/2 framing, from RFC 9113.
const PREFACE_BYTES: usize = 24;
const FRAME_HEADER_BYTES: usize = 9;
/// The default of `SETTINGS_MAX_FRAME_SIZE`, which the server does not raise.
const MAX_FRAME_BYTES: usize = 16_384;
const HEADERS_FRAME: u8 = 0x1;
const END_HEADERS_FLAG: u8 = 0x4;
const PADDED_FLAG: u8 = 0x8;
const PRIORITY_FLAG: u8 = 0x20;

/// The index of `:authority` in HPACK's static table.
const AUTHORITY_INDEX: usize = 1;

/// The HPACK string `x`. No authority is shorter, so the server's dynamic table never evicts an
/// entry that the client's table still has.
const REPLACEMENT: &[u8] = b"\x01x";

/// Returns the connection for the server to use in place of `client`. A task relays between them
/// until either side closes.
pub(super) fn with_valid_authority(mut client: UnixStream, ctx: &Context) -> DuplexStream {
    let (server, relay) = tokio::io::duplex(MAX_FRAME_BYTES);

    ctx.tasks.spawn(async move {
        let (from_client, mut to_client) = client.split();
        let (mut from_server, to_server) = tokio::io::split(relay);
        let result = tokio::select! {
            result = relay_requests(from_client, to_server) => result,
            result = tokio::io::copy(&mut from_server, &mut to_client) => result.map(drop),
        };
        debug!(?result, "device plugin connection closed");
    });

    server
}

/// Copies frames until the client closes the connection, which is reported as an error.
async fn relay_requests(
    mut client: impl AsyncRead + Unpin,
    mut server: impl AsyncWrite + Unpin,
) -> io::Result<()> {
    let mut preface = [0; PREFACE_BYTES];
    client.read_exact(&mut preface).await?;
    server.write_all(&preface).await?;

    loop {
        let mut header = [0; FRAME_HEADER_BYTES];
        client.read_exact(&mut header).await?;
        let [high, middle, low, frame_type, flags, ..] = header;
        let length = u32::from_be_bytes([0, high, middle, low]) as usize;
        if length > MAX_FRAME_BYTES {
            return Err(io::Error::other("the frame is too large"));
        }

        let mut payload = vec![0; length];
        client.read_exact(&mut payload).await?;

        // gRPC clients send their headers as one frame, without padding or a priority.
        let layout = flags & (END_HEADERS_FLAG | PADDED_FLAG | PRIORITY_FLAG);
        if frame_type == HEADERS_FRAME
            && layout == END_HEADERS_FLAG
            && let Some(authority) = find_authority(&payload)
        {
            payload =
                [&payload[..authority.start], REPLACEMENT, &payload[authority.end..]].concat();
            header[..3].copy_from_slice(&(payload.len() as u32).to_be_bytes()[1..]);
        }

        server.write_all(&header).await?;
        server.write_all(&payload).await?;
    }
}

/// Returns the position of the literal value of `:authority` in a header block, including its
/// length. Returns `None` if there is none, or the block is malformed. See RFC 7541, section 6.
fn find_authority(block: &[u8]) -> Option<Range<usize>> {
    let mut rest = block;

    loop {
        let (prefix_bits, is_literal) = match *rest.first()? {
            0x80.. => (7, false),     // an indexed field
            0x40..0x80 => (6, true),  // a literal that enters the dynamic table
            0x20..0x40 => (5, false), // a new size of the dynamic table
            _ => (4, true),
        };
        let index = read_integer(&mut rest, prefix_bits)?;
        if !is_literal {
            continue;
        }

        let is_authority = match index {
            0 => read_string(&mut rest)? == b":authority",
            _ => index == AUTHORITY_INDEX,
        };
        let start = block.len() - rest.len();
        read_string(&mut rest)?;
        if is_authority {
            return Some(start..block.len() - rest.len());
        }
    }
}

/// Consumes an HPACK integer of up to four bytes, which is enough for any length in a frame.
fn read_integer(input: &mut &[u8], prefix_bits: u32) -> Option<usize> {
    let prefix_mask: usize = (1 << prefix_bits) - 1;
    let mut value = usize::from(*input.split_off_first()?) & prefix_mask;
    if value < prefix_mask {
        return Some(value);
    }

    for shift in [0, 7, 14] {
        let byte = *input.split_off_first()?;
        value += usize::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Some(value);
        }
    }
    None
}

/// Consumes an HPACK string, and returns it without decoding Huffman codes.
fn read_string<'a>(input: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = read_integer(input, 7)?;
    input.split_off(..length)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn find_authority_skips_other_fields_and_rejects_truncated_blocks() {
        let long_path = [b"\x45\x7f\x01".as_slice(), &[b'a'; 128], b"\x01\x02/a"].concat();

        assert_eq!(find_authority(b"\x20\x83\x45\x02/a\x41\x82\x54\x58\x86"), Some(7..10));
        assert_eq!(find_authority(b"\x40\x0a:authority\x02/a"), Some(12..15));
        assert_eq!(find_authority(&long_path), Some(132..135));
        assert_eq!(find_authority(b"\x83\x86\xbe"), None);
        assert_eq!(find_authority(b"\x41\x05/a"), None);
    }

    #[tokio::test]
    async fn relay_replaces_the_authority_only_in_headers_frames() {
        let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".as_slice();
        let data = b"\0\0\x04\0\x01\0\0\0\x01\x41\x02/a";
        let sent = [preface, b"\0\0\x0a\x01\x04\0\0\0\x01\x83\x41\x06%2Frun\x86", data].concat();
        let expected = [preface, b"\0\0\x05\x01\x04\0\0\0\x01\x83\x41\x01x\x86", data].concat();

        let mut received = Vec::new();
        let error = relay_requests(sent.as_slice(), &mut received).await.unwrap_err();

        assert_eq!(error.kind(), io::ErrorKind::UnexpectedEof);
        assert_eq!(received, expected);
    }
}
