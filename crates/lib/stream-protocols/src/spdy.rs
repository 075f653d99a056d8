//! The subset of SPDY/3.1 that Kubernetes' streaming protocols use: client-initiated streams with
//! headers and data.
//!
//! The framing code does no I/O, and `serve` drives a connection. Flow control is not implemented,
//! because these clients do not use it, so one unread stream stalls the whole connection.

use std::collections::HashMap;

use bytes::{Buf as _, Bytes, BytesMut};
use flate2::{Compress, Compression, Decompress, FlushCompress, FlushDecompress};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::sync::{mpsc, oneshot};

/// Maximum size of a received frame.
const MAX_FRAME_BYTES: usize = 4 << 20;

/// Maximum uncompressed size of a header block.
const MAX_HEADER_BYTES: usize = 64 << 10;
pub(crate) const MAX_STREAMS: usize = 1024;
const MAX_QUEUED_FRAMES: usize = 16;
const READ_BYTES: usize = 32 << 10;

const VERSION: u16 = 3;
const CONTROL: u8 = 0x80;
const FLAG_FIN: u8 = 1;
const SYN_STREAM: u16 = 1;
const SYN_REPLY: u16 = 2;
const RST_STREAM: u16 = 3;
const PING: u16 = 6;
const GOAWAY: u16 = 7;
const REFUSED_STREAM: u32 = 3;

/// A fatal connection error.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("SPDY: {0}")]
    Protocol(&'static str),
    #[error("SPDY connection: {0}")]
    Io(#[from] std::io::Error),
}

/// A frame received from the client.
#[derive(Debug, PartialEq, Eq)]
enum Frame {
    Open {
        stream: u32,
        headers: Vec<(String, String)>,
        fin: bool,
    },
    Data {
        stream: u32,
        data: Bytes,
        fin: bool,
    },
    Reset {
        stream: u32,
    },
    Ping(u32),
    GoAway,
    /// A frame type that is ignored.
    Other,
}

/// The words of the zlib dictionary (SPDY/3, section 2.6.10.1). In the dictionary, each has a
/// four-byte length prefix.
const DICTIONARY_WORDS: &str = "options head post put delete trace accept accept-charset accept-encoding \
    accept-language accept-ranges age allow authorization cache-control connection content-base \
    content-encoding content-language content-length content-location content-md5 content-range \
    content-type date etag expect expires from host if-match if-modified-since if-none-match \
    if-range if-unmodified-since last-modified location max-forwards pragma proxy-authenticate \
    proxy-authorization range referer retry-after server te trailer transfer-encoding upgrade \
    user-agent vary via warning www-authenticate method get status 200|OK version HTTP/1.1 url \
    public set-cookie keep-alive origin";

/// The remainder of the dictionary.
const DICTIONARY_TAIL: &str = "100101201202205206300302303304305306307402405406407408409410411412413414415416417502504505\
    203 Non-Authoritative Information204 No Content301 Moved Permanently400 Bad Request401 Unauthorized403 Forbidden\
    404 Not Found500 Internal Server Error501 Not Implemented503 Service UnavailableJan Feb Mar Apr May Jun Jul Aug \
    Sept Oct Nov Dec 00:00:00 Mon, Tue, Wed, Thu, Fri, Sat, Sun, GMTchunked,text/html,image/png,image/jpg,image/gif,\
    application/xml,application/xhtml+xml,text/plain,text/javascript,publicprivatemax-age=gzip,deflate,sdch\
    charset=utf-8charset=iso-8859-1,utf-,*,enq=0.";

fn dictionary() -> Vec<u8> {
    let mut out = Vec::new();
    for word in DICTIONARY_WORDS.split_ascii_whitespace() {
        let word = word.replace('|', " ");
        out.extend_from_slice(&u32::try_from(word.len()).unwrap_or(0).to_be_bytes());
        out.extend_from_slice(word.as_bytes());
    }

    out.extend_from_slice(DICTIONARY_TAIL.as_bytes());
    out
}

/// An incremental frame decoder.
struct Decoder {
    buffer: BytesMut,
    inflate: Decompress,
}

impl Decoder {
    fn new() -> Self {
        Self { buffer: BytesMut::new(), inflate: Decompress::new(true) }
    }

    /// Returns the next frame, or `None` if more bytes are needed.
    fn next(&mut self) -> Result<Option<Frame>, Error> {
        // Every frame has an 8-byte header: the control bit with version and type (or a stream ID),
        // then the flags and a 24-bit length.
        let Some(head) = self.buffer.get(..8) else { return Ok(None) };
        let u32_at = |offset: usize| {
            u32::from_be_bytes([head[offset], head[offset + 1], head[offset + 2], head[offset + 3]])
        };
        let first_word = u32_at(0);
        let flags = head[4];
        let length = (u32_at(4) & 0x00ff_ffff) as usize;

        if length > MAX_FRAME_BYTES {
            return Err(Error::Protocol("frame too large"));
        }

        if self.buffer.len() < 8 + length {
            self.buffer.reserve(8 + length - self.buffer.len());
            return Ok(None);
        }

        let is_control = head[0] & CONTROL != 0;
        self.buffer.advance(8);

        let mut body = self.buffer.split_to(length).freeze();
        let fin = flags & FLAG_FIN != 0;
        if !is_control {
            return Ok(Some(Frame::Data { stream: first_word, data: body, fin }));
        }
        if (first_word >> 16) & 0x7fff != u32::from(VERSION) {
            return Err(Error::Protocol("not version 3"));
        }

        let mut read_u32 = || {
            if body.len() < 4 { Err(Error::Protocol("short frame")) } else { Ok(body.get_u32()) }
        };
        let kind = (first_word & 0xffff) as u16;

        Ok(Some(match kind {
            SYN_STREAM => {
                let stream = read_u32()? & 0x7fff_ffff;
                read_u32()?; // the associated stream ID, which is unused

                if body.len() < 2 {
                    return Err(Error::Protocol("short frame"));
                }

                body.advance(2); // priority
                Frame::Open { stream, headers: self.decode_headers(&body)?, fin }
            }
            // A HEADERS frame is ignored, but must be decompressed to keep the zlib state in sync.
            8 => {
                read_u32()?;
                self.decode_headers(&body)?;
                Frame::Other
            }
            RST_STREAM => Frame::Reset { stream: read_u32()? & 0x7fff_ffff },
            PING => Frame::Ping(read_u32()?),
            GOAWAY => Frame::GoAway,
            _ => Frame::Other,
        }))
    }

    fn decode_headers(&mut self, block: &[u8]) -> Result<Vec<(String, String)>, Error> {
        let decompress_error = |_| Error::Protocol("headers cannot be decompressed");
        let mut decompressed = Vec::with_capacity(MAX_HEADER_BYTES);
        let mut offset = 0;

        while offset < block.len() {
            let before = self.inflate.total_in();
            let result = self.inflate.decompress_vec(
                &block[offset..],
                &mut decompressed,
                FlushDecompress::Sync,
            );
            let consumed = self.inflate.total_in() - before;
            offset += usize::try_from(consumed).unwrap_or(0);

            match result {
                Err(error) if error.needs_dictionary().is_some() => {
                    self.inflate.set_dictionary(&dictionary()).map_err(decompress_error)?;
                }
                result => {
                    result.map_err(decompress_error)?;
                    if consumed == 0 {
                        return Err(Error::Protocol("headers too large"));
                    }
                }
            }
        }

        parse_header_block(&decompressed).ok_or(Error::Protocol("malformed headers"))
    }
}

/// Parses a decompressed header block: a 32-bit count, then length-prefixed names and values.
fn parse_header_block(mut decompressed: &[u8]) -> Option<Vec<(String, String)>> {
    fn read_string(input: &mut &[u8]) -> Option<String> {
        let length = input.try_get_u32().ok()? as usize;
        let (text, rest) = input.split_at_checked(length)?;
        *input = rest;
        String::from_utf8(text.to_vec()).ok()
    }

    let count = decompressed.try_get_u32().ok()?;
    let mut headers = Vec::new();
    for _ in 0..count {
        headers.push((read_string(&mut decompressed)?, read_string(&mut decompressed)?));
    }

    Some(headers)
}

fn control_frame(kind: u16, body: &[u8]) -> Vec<u8> {
    let mut frame = Vec::with_capacity(8 + body.len());
    frame.extend_from_slice(&(0x8000 | VERSION).to_be_bytes());
    frame.extend_from_slice(&kind.to_be_bytes());
    frame.extend_from_slice(&u32::try_from(body.len()).unwrap_or(0).to_be_bytes());
    frame.extend_from_slice(body);

    frame
}

/// Encodes a data frame that leaves the stream open.
pub(crate) fn data_frame(stream: u32, data: &[u8]) -> Vec<u8> {
    encode_data_frame(stream, data, 0)
}

/// Encodes the last data frame of a stream.
pub(crate) fn final_data_frame(stream: u32, data: &[u8]) -> Vec<u8> {
    const FLAG_FIN: u8 = 1;
    encode_data_frame(stream, data, FLAG_FIN)
}

fn encode_data_frame(stream: u32, data: &[u8], flags: u8) -> Vec<u8> {
    let mut frame = Vec::with_capacity(8 + data.len());
    frame.extend_from_slice(&stream.to_be_bytes());

    let length = u32::try_from(data.len()).unwrap_or(0) & 0x00ff_ffff;
    frame.extend_from_slice(&((u32::from(flags) << 24) | length).to_be_bytes());
    frame.extend_from_slice(data);
    frame
}

fn reset_frame(stream: u32, status_code: u32) -> Vec<u8> {
    control_frame(RST_STREAM, &[stream.to_be_bytes(), status_code.to_be_bytes()].concat())
}

/// Encodes SYN_REPLY frames, whose header blocks share one zlib stream.
struct ReplyEncoder {
    deflate: Compress,
}

impl ReplyEncoder {
    fn new() -> Result<Self, Error> {
        let mut deflate = Compress::new(Compression::fast(), true);
        let result = deflate.set_dictionary(&dictionary());
        result.map_err(|_| Error::Protocol("failed to set the compression dictionary"))?;
        Ok(Self { deflate })
    }

    /// Encodes a reply that accepts the stream, with no headers.
    fn accept(&mut self, stream: u32) -> Result<Vec<u8>, Error> {
        let mut body = Vec::with_capacity(64);
        body.extend_from_slice(&stream.to_be_bytes());

        let empty_header_block = 0_u32.to_be_bytes();
        let written =
            self.deflate.compress_vec(&empty_header_block, &mut body, FlushCompress::Sync);
        written.map_err(|_| Error::Protocol("headers cannot be compressed"))?;
        Ok(control_frame(SYN_REPLY, &body))
    }
}

/// A stream that the client has opened.
#[derive(Debug)]
pub(crate) struct Stream {
    pub(crate) id: u32,
    headers: Vec<(String, String)>,
    /// The data that the client sends, until it closes its side.
    pub(crate) input: mpsc::Receiver<Bytes>,
    /// The connection's queue of outgoing frames.
    pub(crate) frames: mpsc::Sender<Vec<u8>>,
    /// Completes when the client resets the stream.
    pub(crate) reset_signal: oneshot::Receiver<()>,
}

impl Stream {
    /// Returns a header by its lowercase name, or an empty string.
    pub(crate) fn header(&self, name: &str) -> &str {
        self.headers.iter().find(|(key, _)| key == name).map_or("", |(_, value)| value)
    }
}

/// Serves SPDY on `io`, passing new streams to `handle`, until the client disconnects or `handle`
/// returns.
pub(crate) async fn serve<S, F, R>(io: S, handle: F) -> Result<(), Error>
where
    S: AsyncRead + AsyncWrite,
    F: FnOnce(mpsc::Receiver<Stream>) -> R,
    R: Future<Output = ()>,
{
    let (mut read, mut write) = tokio::io::split(io);
    let (frames, mut outgoing) = mpsc::channel::<Vec<u8>>(MAX_QUEUED_FRAMES);
    let (opened, streams) = mpsc::channel(MAX_QUEUED_FRAMES);
    let mut writing = std::pin::pin!(async move {
        while let Some(frame) = outgoing.recv().await {
            write.write_all(&frame).await?;
            if outgoing.is_empty() {
                write.flush().await?;
            }
        }
        write.write_all(&control_frame(GOAWAY, &[0; 8])).await?;
        write.shutdown().await
    });
    {
        let mut reading = std::pin::pin!(receive(&mut read, frames, opened));
        let write_result = tokio::select! {
            result = &mut reading => return result,
            result = &mut writing => Some(result),
            () = handle(streams) => None,
        };

        // The client has closed the connection, but its last frames may still be unread.
        if let Some(result) = write_result {
            reading.await?;
            return Ok(result?);
        }
    }

    // The handler has finished, so the remaining output is in the queue.
    Ok(super::upgrade::linger(read, writing).await?)
}

/// Reads frames until the client disconnects: accepts new streams, routes data to them and answers
/// pings.
async fn receive(
    read: &mut (impl AsyncRead + Unpin),
    frames: mpsc::Sender<Vec<u8>>,
    opened: mpsc::Sender<Stream>,
) -> Result<(), Error> {
    let mut decoder = Decoder::new();
    let mut replies = ReplyEncoder::new()?;
    let mut inputs: HashMap<u32, mpsc::Sender<Bytes>> = HashMap::new();
    let mut reset_senders: HashMap<u32, oneshot::Sender<()>> = HashMap::new();
    let session_ended = |_| Error::Protocol("the session has ended");

    loop {
        while let Some(frame) = decoder.next()? {
            match frame {
                Frame::Open { stream, .. } if inputs.len() >= MAX_STREAMS => {
                    frames
                        .send(reset_frame(stream, REFUSED_STREAM))
                        .await
                        .map_err(|_| session_ended(()))?;
                }
                Frame::Open { stream, headers, fin } => {
                    let (sender, input) = mpsc::channel(MAX_QUEUED_FRAMES);
                    if !fin {
                        inputs.insert(stream, sender);
                    }

                    frames.send(replies.accept(stream)?).await.map_err(|_| session_ended(()))?;
                    let (reset_sender, reset_signal) = oneshot::channel();
                    reset_senders.retain(|_, reset_sender| !reset_sender.is_closed());
                    reset_senders.insert(stream, reset_sender);

                    let frames = frames.clone();
                    let stream = Stream { id: stream, headers, input, frames, reset_signal };
                    opened.send(stream).await.map_err(|_| session_ended(()))?;
                }
                Frame::Data { stream, data, fin } => {
                    // Discard data for a stream whose reader is gone.
                    for chunk in data.chunks(READ_BYTES) {
                        if let Some(input) = inputs.get(&stream)
                            && input.send(Bytes::copy_from_slice(chunk)).await.is_err()
                        {
                            inputs.remove(&stream);
                        }
                    }

                    if fin {
                        inputs.remove(&stream);
                    }
                }
                Frame::Reset { stream } => {
                    drop((inputs.remove(&stream), reset_senders.remove(&stream)))
                }
                // Echo client pings, which have odd IDs. The server never sends its own.
                Frame::Ping(id) if id % 2 == 1 => {
                    frames
                        .send(control_frame(PING, &id.to_be_bytes()))
                        .await
                        .map_err(|_| session_ended(()))?;
                }
                Frame::GoAway | Frame::Ping(_) | Frame::Other => {}
            }
        }

        decoder.buffer.reserve(READ_BYTES);
        if read.read_buf(&mut decoder.buffer).await? == 0 {
            return Ok(());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Encodes a SYN_STREAM frame as a client would.
    fn open(deflate: &mut Compress, stream: u32, headers: &[(&str, &str)]) -> Vec<u8> {
        let mut decompressed = u32::try_from(headers.len()).unwrap().to_be_bytes().to_vec();
        for text in headers.iter().flat_map(|(key, value)| [key, value]) {
            decompressed.extend_from_slice(&u32::try_from(text.len()).unwrap().to_be_bytes());
            decompressed.extend_from_slice(text.as_bytes());
        }

        let mut body = [stream.to_be_bytes(), [0; 4]].concat();
        body.extend_from_slice(&[0, 0]);
        body.reserve(1024);
        deflate.compress_vec(&decompressed, &mut body, FlushCompress::Sync).unwrap();

        control_frame(SYN_STREAM, &body)
    }

    fn deflate() -> Compress {
        let mut deflate = Compress::new(Compression::best(), true);
        deflate.set_dictionary(&dictionary()).unwrap();
        deflate
    }

    #[test]
    fn dictionary_matches_specification() {
        let dictionary = dictionary();
        assert_eq!(dictionary.len(), 1423);

        // Every zlib stream that uses the dictionary contains its Adler-32 checksum.
        let mut out = Vec::with_capacity(64);
        deflate().compress_vec(b"x", &mut out, FlushCompress::Sync).unwrap();
        assert_eq!(out[2..6], [0xe3, 0xc6, 0xa7, 0xc2]);
    }

    #[test]
    fn decoder_handles_any_chunking() {
        let mut deflate = deflate();
        let mut bytes = open(&mut deflate, 1, &[("streamtype", "error"), ("port", "80")]);
        bytes.extend(open(&mut deflate, 3, &[("streamtype", "data"), ("port", "80")]));
        bytes.extend(final_data_frame(3, b"hello"));
        bytes.extend(control_frame(PING, &7_u32.to_be_bytes()));

        let headers = |kind: &str| {
            vec![("streamtype".to_owned(), kind.to_owned()), ("port".to_owned(), "80".to_owned())]
        };

        let expected = [
            Frame::Open { stream: 1, headers: headers("error"), fin: false },
            Frame::Open { stream: 3, headers: headers("data"), fin: false },
            Frame::Data { stream: 3, data: Bytes::from_static(b"hello"), fin: true },
            Frame::Ping(7),
        ];

        for size in [1, 7, bytes.len()] {
            let mut decoder = Decoder::new();
            let mut found = Vec::new();
            for chunk in bytes.chunks(size) {
                decoder.buffer.extend_from_slice(chunk);
                while let Some(frame) = decoder.next().unwrap() {
                    found.push(frame);
                }
            }

            assert_eq!(found, expected);
        }
    }

    #[test]
    fn malformed_frames_return_errors() {
        for bytes in [
            vec![0x80, 2, 0, 1, 0, 0, 0, 0],                         // version 2
            vec![0x80, 3, 0, 1, 0, 0, 0, 2, 0, 0],                   // too short for its kind
            vec![0, 0, 0, 1, 0, 0xff, 0xff, 0xff],                   // too large
            control_frame(SYN_STREAM, b"\0\0\0\x01\0\0\0\0\0\0xyz"), // not compressed
        ] {
            let mut decoder = Decoder::new();
            decoder.buffer.extend_from_slice(&bytes);
            assert!(decoder.next().is_err(), "{bytes:?}");
        }
    }

    #[tokio::test]
    async fn stream_is_accepted_and_echoed_until_fin() {
        let (server_io, mut client_io) = tokio::io::duplex(1 << 16);
        let server = serve(server_io, async |mut streams: mpsc::Receiver<Stream>| {
            let Some(mut stream) = streams.recv().await else { return };
            assert_eq!(stream.header("streamtype"), "data");

            while let Some(bytes) = stream.input.recv().await {
                stream.frames.send(data_frame(stream.id, &bytes)).await.unwrap();
            }

            stream.frames.send(final_data_frame(stream.id, b"")).await.unwrap();
        });

        let client = async move {
            let mut bytes = open(&mut deflate(), 1, &[("streamtype", "data")]);
            bytes.extend(data_frame(1, b"ab"));
            bytes.extend(final_data_frame(1, b"c"));
            client_io.write_all(&bytes).await.unwrap();

            let mut response = Vec::new();
            client_io.read_to_end(&mut response).await.unwrap();
            response
        };

        let (served, response) = tokio::join!(server, client);
        served.unwrap();
        assert_eq!(response[..4], [0x80, 3, 0, 2], "the first frame must be a SYN_REPLY");

        let rest = [data_frame(1, b"ab"), data_frame(1, b"c"), final_data_frame(1, b"")].concat();
        let rest = [rest, control_frame(GOAWAY, &[0; 8])].concat();
        assert!(response.ends_with(&rest), "{response:?}");
    }
}
