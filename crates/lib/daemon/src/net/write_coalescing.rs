//! Coalesces the writes of concurrent HTTP/2 streams.
//!
//! hyper writes and flushes each frame separately, which would cost one TLS record and one system
//! call per response and per watch event. This wrapper buffers frames and yields to the scheduler,
//! so that other ready tasks can add their frames to the same write.
//!
//! A flush therefore reports success before the data is written. This is safe because the
//! connection task is woken again and flushes at the end of every poll.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Maximum size of the buffer, which is the most that TLS accepts at once. Larger writes bypass it.
const MAX_BUFFER_BYTES: usize = 64 << 10;

/// Initial buffer capacity. Beyond it, the buffer grows straight to `MAX_BUFFER_BYTES`.
const INITIAL_BUFFER_BYTES: usize = 8 << 10;

/// Maximum size of one copy, here and in TLS. For larger copies, glibc uses an instruction that is
/// very slow on AMD Zen 3 and 4 if both buffers have similar page offsets, as these do (glibc bug
/// 30994). That accounted for half the time of a list request.
const MAX_COPY_BYTES: usize = 2 << 10;

/// Number of polls after which the buffer is written even if more data keeps arriving.
const MAX_DELAY_POLLS: usize = 2;

/// A connection that buffers writes and yields to other tasks before sending them.
pub(crate) struct CoalescingWriter<I> {
    io: I,
    /// Whether the connection uses HTTP/2. Detected from the first byte written.
    is_http2: Option<bool>,
    /// Minimum number of polls to wait. A client's request body is ready two polls after its
    /// headers, because it gets flow-control capacity only when they are written.
    min_delay_polls: usize,
    buffer: BytesMut,
    /// Whether data was added since the last flush.
    has_new_data: bool,
    /// Number of polls of the connection since the buffer became non-empty. Each poll starts with a
    /// read.
    polls_waited: usize,
}

impl<I: AsyncWrite + Unpin> CoalescingWriter<I> {
    pub(crate) fn new(io: I) -> Self {
        Self {
            io,
            is_http2: None,
            min_delay_polls: 1,
            buffer: BytesMut::new(),
            has_new_data: false,
            polls_waited: 0,
        }
    }

    /// Writes the whole buffer to the underlying connection.
    fn write_buffer(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let chunk_len = if self.io.is_write_vectored() { MAX_COPY_BYTES } else { MAX_BUFFER_BYTES };
        while !self.buffer.is_empty() {
            let chunks: Vec<_> = self.buffer.chunks(chunk_len).map(IoSlice::new).collect();
            match ready!(Pin::new(&mut self.io).poll_write_vectored(cx, &chunks))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.buffer.advance(written),
            }
        }

        self.polls_waited = 0;
        Poll::Ready(Ok(()))
    }
}

impl<I: AsyncRead + Unpin> AsyncRead for CoalescingWriter<I> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        this.polls_waited += usize::from(!this.buffer.is_empty());
        Pin::new(&mut this.io).poll_read(cx, buf)
    }
}

impl<I: AsyncWrite + Unpin> AsyncWrite for CoalescingWriter<I> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(buf)])
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();

        // The final flush of a poll has no new data.
        let has_new_data = std::mem::take(&mut this.has_new_data);
        if !this.buffer.is_empty()
            && this.polls_waited < MAX_DELAY_POLLS
            && (has_new_data || this.polls_waited < this.min_delay_polls)
        {
            cx.waker().wake_by_ref();
            return Poll::Ready(Ok(()));
        }

        ready!(this.write_buffer(cx))?;

        // Most connections are idle, so release the buffer.
        this.buffer = BytesMut::new();
        Pin::new(&mut this.io).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        ready!(this.write_buffer(cx))?;
        Pin::new(&mut this.io).poll_shutdown(cx)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let bytes: usize = bufs.iter().map(|buf| buf.len()).sum();
        let first_byte = bufs.iter().find_map(|buf| buf.first());

        // In HTTP/2, a server starts with a frame whose first length byte is zero, and a client
        // with the preface `PRI`. An HTTP/1 response starts with neither.
        if this.is_http2.is_none() && first_byte == Some(&b'P') {
            this.min_delay_polls = MAX_DELAY_POLLS;
        }

        let is_http2 = *this.is_http2.get_or_insert(matches!(first_byte, Some(0 | b'P')));
        let is_direct = !is_http2 || bytes >= MAX_BUFFER_BYTES;
        if is_direct || this.buffer.len() == MAX_BUFFER_BYTES {
            ready!(this.write_buffer(cx))?;
        }

        if is_direct && bufs.len() > 1 && bytes <= MAX_COPY_BYTES {
            // Join a short response into one buffer, because `send` avoids the kernel's VFS layer
            // that `writev` goes through.
            let mut joined = [0; MAX_COPY_BYTES];
            let mut end = 0;
            for buf in bufs {
                joined[end..end + buf.len()].copy_from_slice(buf);
                end += buf.len();
            }

            return Pin::new(&mut this.io).poll_write(cx, &joined[..end]);
        }

        if is_direct {
            return Pin::new(&mut this.io).poll_write_vectored(cx, bufs);
        }

        let buffered_len = this.buffer.len();
        let capacity = if buffered_len + bytes > INITIAL_BUFFER_BYTES {
            MAX_BUFFER_BYTES
        } else {
            INITIAL_BUFFER_BYTES
        };
        this.buffer.reserve(capacity - buffered_len);

        for buf in bufs.iter().flat_map(|buf| buf.chunks(MAX_COPY_BYTES)) {
            this.buffer.extend_from_slice(&buf[..buf.len().min(capacity - this.buffer.len())]);
        }

        this.has_new_data = true;
        Poll::Ready(Ok(this.buffer.len() - buffered_len))
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt as _;
    use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};

    use super::*;

    /// A fake connection that records each write.
    #[derive(Default)]
    struct RecordingIo(Vec<Vec<u8>>);

    impl AsyncRead for RecordingIo {
        fn poll_read(
            self: Pin<&mut Self>,
            _: &mut Context<'_>,
            _: &mut ReadBuf<'_>,
        ) -> Poll<io::Result<()>> {
            Poll::Pending
        }
    }

    impl AsyncWrite for RecordingIo {
        fn poll_write(
            self: Pin<&mut Self>,
            _: &mut Context<'_>,
            buf: &[u8],
        ) -> Poll<io::Result<usize>> {
            self.get_mut().0.push(buf.to_vec());
            Poll::Ready(Ok(buf.len()))
        }

        fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }

        fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }
    }

    /// Simulates one poll of an HTTP/2 connection: a read, a flush after each frame, and a final
    /// flush.
    fn poll_connection(
        io: &mut CoalescingWriter<RecordingIo>,
        frames: &mut UnboundedReceiver<&'static [u8]>,
        cx: &mut Context<'_>,
    ) -> Poll<()> {
        assert!(Pin::new(&mut *io).poll_read(cx, &mut ReadBuf::new(&mut [])).is_pending());
        while let Poll::Ready(Some(frame)) = frames.poll_recv(cx) {
            assert!(Pin::new(&mut *io).poll_write(cx, frame).is_ready());
            assert!(Pin::new(&mut *io).poll_flush(cx).is_ready());
        }

        assert!(Pin::new(&mut *io).poll_flush(cx).is_ready());
        if io.io.0.is_empty() { Poll::Pending } else { Poll::Ready(()) }
    }

    #[tokio::test]
    async fn frames_from_ready_tasks_are_coalesced() {
        let (frame_tx, mut frame_rx) = unbounded_channel::<&[u8]>();
        let mut others = tokio::task::JoinSet::new();
        for frame in [b"\0a", b"\0b", b"\0c"] {
            let frame_tx = frame_tx.clone();
            others.spawn(async move { frame_tx.send(frame) });
        }

        let mut io = CoalescingWriter::new(RecordingIo::default());
        std::future::poll_fn(|cx| poll_connection(&mut io, &mut frame_rx, cx)).await;
        assert_eq!(io.io.0, [b"\0a\0b\0c"]);
    }

    #[test]
    fn client_headers_and_body_are_coalesced() {
        let (frame_tx, mut frame_rx) = unbounded_channel::<&[u8]>();
        let mut io = CoalescingWriter::new(RecordingIo::default());
        let cx = &mut Context::from_waker(std::task::Waker::noop());
        frame_tx.send(b"Phead").unwrap();
        assert!(poll_connection(&mut io, &mut frame_rx, cx).is_pending());
        assert!(poll_connection(&mut io, &mut frame_rx, cx).is_pending());
        frame_tx.send(b"body").unwrap();
        assert!(poll_connection(&mut io, &mut frame_rx, cx).is_ready());
        assert_eq!(io.io.0, [b"Pheadbody"]);
    }

    #[tokio::test]
    async fn shutdown_flushes_and_http1_is_not_buffered() {
        let mut io = CoalescingWriter::new(RecordingIo::default());
        io.write_all(b"\0last").await.unwrap();
        assert!(io.io.0.is_empty());
        io.shutdown().await.unwrap();
        assert_eq!(io.io.0, [b"\0last"]);

        let mut io = CoalescingWriter::new(RecordingIo::default());
        io.write_all(b"HTTP/1.1 200 OK").await.unwrap();
        assert_eq!(io.io.0, [b"HTTP/1.1 200 OK"]);
    }

    #[tokio::test]
    async fn large_response_is_written_in_full_buffers() {
        let data: Vec<u8> = (0..=250).cycle().take(2 * MAX_BUFFER_BYTES + 7).collect();
        let mut io = CoalescingWriter::new(RecordingIo::default());
        for frame in data.chunks(16_393) {
            io.write_all(frame).await.unwrap();
        }

        io.shutdown().await.unwrap();
        assert_eq!(io.io.0, data.chunks(MAX_BUFFER_BYTES).collect::<Vec<_>>());
    }
}
