//! A backend's stream, which tolerates the two ways in which servers close abruptly.

use std::io::{self, ErrorKind, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use daemon::net::http_client::Duplex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::profile::EARLY_RESPONSE_TIMEOUT;
use super::stall_timer::StallTimer;

pub(super) struct BackendStream<S> {
    io: S,
    early_response_timer: StallTimer,
}

impl<S: Duplex + 'static> BackendStream<S> {
    pub(super) fn boxed(io: S) -> Box<dyn Duplex> {
        Box::new(Self { io, early_response_timer: StallTimer::new(EARLY_RESPONSE_TIMEOUT) })
    }

    /// A server that rejects an upload responds and closes. hyper would report the failed write
    /// without reading that response.
    fn delay_reset<T>(
        &mut self,
        result: io::Result<T>,
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<T>> {
        if let Err(error) = &result
            && matches!(error.kind(), ErrorKind::BrokenPipe | ErrorKind::ConnectionReset)
        {
            let _expired = ready!(self.early_response_timer.check(Poll::<()>::Pending, cx));
        }
        Poll::Ready(result)
    }
}

impl<S: Duplex> AsyncRead for BackendStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        // Many servers send no TLS `close_notify`. A body's framing still reveals a truncation.
        Pin::new(&mut self.io).poll_read(cx, buffer).map(|result| match result {
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => Ok(()),
            result => result,
        })
    }
}

impl<S: Duplex + 'static> AsyncWrite for BackendStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let result = ready!(Pin::new(&mut self.io).poll_write(cx, bytes));
        self.delay_reset(result, cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let result = ready!(Pin::new(&mut self.io).poll_write_vectored(cx, slices));
        self.delay_reset(result, cx)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let result = ready!(Pin::new(&mut self.io).poll_flush(cx));
        self.delay_reset(result, cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}
