//! A client's decrypted stream, with what hyper leaves out: lenient request targets, a send timeout,
//! a lingering close and an idle timeout for HTTP/2.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use daemon::net::http_client::Duplex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::concurrency_limit::RequestPermit;
use super::profile::{CLIENT_IDLE_TIMEOUT, CLIENT_SEND_TIMEOUT, LINGER_TIMEOUT};
use super::request_scanner::RequestScanner;
use super::stall_timer::StallTimer;

const DISCARD_BUFFER_BYTES: usize = 16 << 10;

pub(super) struct ClientStream {
    io: Box<dyn Duplex>,
    scanner: RequestScanner,
    /// Escaped input that hyper has not read yet.
    escaped: Bytes,
    send_timer: StallTimer,
    /// Set once the sending side is closed.
    linger_timer: Option<StallTimer>,
    has_sent: Arc<AtomicBool>,
    /// The permit of a request that has switched protocols, and so lasts as long as the stream.
    pub(super) upgrade_permit: Arc<OnceLock<Arc<RequestPermit>>>,
}

impl ClientStream {
    pub(super) fn new(io: Box<dyn Duplex>) -> Self {
        Self {
            io,
            scanner: RequestScanner::default(),
            escaped: Bytes::new(),
            send_timer: StallTimer::new(CLIENT_SEND_TIMEOUT),
            linger_timer: None,
            has_sent: Arc::new(AtomicBool::new(true)),
            upgrade_permit: Arc::default(),
        }
    }

    /// Completes when nothing was sent for one to two idle timeouts.
    pub(super) fn idle(&self) -> impl Future<Output = ()> + use<> {
        let has_sent = self.has_sent.clone();
        async move {
            while has_sent.swap(false, Ordering::Relaxed) {
                tokio::time::sleep(CLIENT_IDLE_TIMEOUT).await;
            }
        }
    }

    /// Reads until the current request or the stream ends.
    fn poll_discard(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        while self.scanner.is_within_request() {
            let mut space = [0; DISCARD_BUFFER_BYTES];
            let mut buffer = ReadBuf::new(&mut space);
            let result = ready!(Pin::new(&mut *self).poll_read(cx, &mut buffer));
            if result.is_err() || buffer.filled().is_empty() {
                break;
            }
        }
        Poll::Ready(())
    }
}

impl AsyncRead for ClientStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.escaped.is_empty() {
            let start = buffer.filled().len();
            ready!(Pin::new(&mut self.io).poll_read(cx, buffer))?;
            let Some(escaped) = self.scanner.scan(&buffer.filled()[start..]) else {
                return Poll::Ready(Ok(()));
            };

            buffer.set_filled(start);
            self.escaped = escaped.into();
        }

        let length = self.escaped.len().min(buffer.remaining());
        buffer.put_slice(&self.escaped.split_to(length));
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for ClientStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.has_sent.store(true, Ordering::Relaxed);
        let written = Pin::new(&mut self.io).poll_write(cx, bytes)?;
        self.send_timer.check(written, cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.has_sent.store(true, Ordering::Relaxed);
        let written = Pin::new(&mut self.io).poll_write_vectored(cx, slices)?;
        self.send_timer.check(written, cx)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.io).poll_flush(cx)?;
        self.send_timer.check(flushed, cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.linger_timer.is_none() {
            let closed = Pin::new(&mut self.io).poll_shutdown(cx)?;
            ready!(self.send_timer.check(closed, cx))?;
        }

        let discarded = self.poll_discard(cx);
        let timer = self.linger_timer.get_or_insert_with(|| StallTimer::new(LINGER_TIMEOUT));
        timer.check(discarded, cx)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::io::AsyncWriteExt as _;

    use super::*;

    #[tokio::test]
    async fn client_that_does_not_read_times_out() {
        let (io, _client) = tokio::io::duplex(1);
        let send_timer = StallTimer::new(Duration::from_millis(1));
        let mut stream = ClientStream { send_timer, ..ClientStream::new(Box::new(io)) };

        let error = stream.write_all(b"ab").await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    }
}
