//! Lets what many calls of a connection have to say leave together.
//!
//! An HTTP/2 connection hands over each frame alone and flushes after it, which would be a TLS record and a way to the kernel
//! for each answer and for each event of each watch. So frames are held, and the connection goes to the end of the queue
//! of tasks once: those that are next in it have their turn, and what they have ready leaves with the first.
//!
//! A flush says that it is done before it is. It may, as the connection is woken then, and flushes at the end of each of
//! its turns.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// What is held at most: what TLS takes at once. Larger writes are not copied.
const HELD_BYTES_MAX: usize = 64 << 10;
/// Who has more to say than this gets all the room at once.
const LITTLE_BYTES: usize = 8 << 10;
/// What is copied at once, by us and by TLS. For more glibc takes an instruction that crawls on AMD's Zen 3 and 4 when both buffers
/// begin at nearly the same place in a page, as these do (glibc bug 30994): it was half the time of a list.
const COPY_BYTES: usize = 2 << 10;
/// Turns after which what is held leaves, whatever else comes.
const TURNS_MAX: usize = 2;

/// A connection that lets other tasks have their turn before it writes.
pub(crate) struct Gathered<I> {
    io: I,
    /// Whether it speaks HTTP/2, as the first byte tells.
    is_shared: Option<bool>,
    /// Turns that it waits at least. A client's body gets its room in the turn that writes the head, and is there two later.
    turns_min: usize,
    held: BytesMut,
    /// Whether something was added since the last flush.
    more: bool,
    /// Turns that the connection has had since something is held: each begins with reading.
    turns: usize,
}

impl<I: AsyncWrite + Unpin> Gathered<I> {
    pub(crate) fn new(io: I) -> Self {
        Self { io, is_shared: None, turns_min: 1, held: BytesMut::new(), more: false, turns: 0 }
    }

    /// Writes what is held.
    fn send(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let piece = if self.io.is_write_vectored() { COPY_BYTES } else { HELD_BYTES_MAX };
        while !self.held.is_empty() {
            let pieces: Vec<_> = self.held.chunks(piece).map(IoSlice::new).collect();
            match ready!(Pin::new(&mut self.io).poll_write_vectored(cx, &pieces))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.held.advance(written),
            }
        }
        self.turns = 0;
        Poll::Ready(Ok(()))
    }
}

impl<I: AsyncRead + Unpin> AsyncRead for Gathered<I> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        this.turns += usize::from(!this.held.is_empty());
        Pin::new(&mut this.io).poll_read(cx, buf)
    }
}

impl<I: AsyncWrite + Unpin> AsyncWrite for Gathered<I> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(buf)])
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        // The last flush of a turn has nothing new.
        let more = std::mem::take(&mut this.more);
        if !this.held.is_empty() && this.turns < TURNS_MAX && (more || this.turns < this.turns_min)
        {
            cx.waker().wake_by_ref();
            return Poll::Ready(Ok(()));
        }
        ready!(this.send(cx))?;
        // Most connections are idle, and need no memory then.
        this.held = BytesMut::new();
        Pin::new(&mut this.io).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        ready!(this.send(cx))?;
        Pin::new(&mut this.io).poll_shutdown(cx)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let bytes: usize = bufs.iter().map(|buf| buf.len()).sum();
        let first = bufs.iter().find_map(|buf| buf.first());
        // A server begins with a frame, whose length begins with a zero; a client with a greeting. Answers of HTTP/1 do otherwise.
        if this.is_shared.is_none() && first == Some(&b'P') {
            this.turns_min = TURNS_MAX;
        }
        let is_shared = *this.is_shared.get_or_insert(matches!(first, Some(0 | b'P')));
        let is_direct = !is_shared || bytes >= HELD_BYTES_MAX;
        if is_direct || this.held.len() == HELD_BYTES_MAX {
            ready!(this.send(cx))?;
        }
        if is_direct && bufs.len() > 1 && bytes <= COPY_BYTES {
            // A short answer in one piece: `send` is spared the way through the kernel's files that `writev` takes.
            let (mut whole, mut end) = ([0; COPY_BYTES], 0);
            for buf in bufs {
                whole[end..end + buf.len()].copy_from_slice(buf);
                end += buf.len();
            }
            return Pin::new(&mut this.io).poll_write(cx, &whole[..end]);
        }
        if is_direct {
            return Pin::new(&mut this.io).poll_write_vectored(cx, bufs);
        }
        let before = this.held.len();
        let room = if before + bytes > LITTLE_BYTES { HELD_BYTES_MAX } else { LITTLE_BYTES };
        this.held.reserve(room - before);
        for buf in bufs.iter().flat_map(|buf| buf.chunks(COPY_BYTES)) {
            this.held.extend_from_slice(&buf[..buf.len().min(room - this.held.len())]);
        }
        this.more = true;
        Poll::Ready(Ok(this.held.len() - before))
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

    /// Keeps what reaches it, write by write.
    #[derive(Default)]
    struct Counted(Vec<Vec<u8>>);

    impl AsyncRead for Counted {
        fn poll_read(
            self: Pin<&mut Self>,
            _: &mut Context<'_>,
            _: &mut ReadBuf<'_>,
        ) -> Poll<io::Result<()>> {
            Poll::Pending
        }
    }

    impl AsyncWrite for Counted {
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

    /// A turn of a connection of HTTP/2: it reads, flushes after each frame, and once more at its end.
    fn turn(
        io: &mut Gathered<Counted>,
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
    async fn what_others_have_ready_leaves_with_the_first() {
        let (say, mut said) = unbounded_channel::<&[u8]>();
        let mut others = tokio::task::JoinSet::new();
        for frame in [b"\0a", b"\0b", b"\0c"] {
            let say = say.clone();
            others.spawn(async move { say.send(frame) });
        }
        let mut io = Gathered::new(Counted::default());
        std::future::poll_fn(|cx| turn(&mut io, &mut said, cx)).await;
        assert_eq!(io.io.0, [b"\0a\0b\0c"]);
    }

    #[test]
    fn a_client_sends_head_and_body_at_once() {
        let (say, mut said) = unbounded_channel::<&[u8]>();
        let mut io = Gathered::new(Counted::default());
        let cx = &mut Context::from_waker(std::task::Waker::noop());
        say.send(b"Phead").unwrap();
        assert!(turn(&mut io, &mut said, cx).is_pending());
        assert!(turn(&mut io, &mut said, cx).is_pending());
        say.send(b"body").unwrap();
        assert!(turn(&mut io, &mut said, cx).is_ready());
        assert_eq!(io.io.0, [b"Pheadbody"]);
    }

    #[tokio::test]
    async fn nothing_stays_behind_at_the_end_and_nothing_of_other_protocols_is_held() {
        let mut io = Gathered::new(Counted::default());
        io.write_all(b"\0last").await.unwrap();
        assert!(io.io.0.is_empty());
        io.shutdown().await.unwrap();
        assert_eq!(io.io.0, [b"\0last"]);
        let mut io = Gathered::new(Counted::default());
        io.write_all(b"HTTP/1.1 200 OK").await.unwrap();
        assert_eq!(io.io.0, [b"HTTP/1.1 200 OK"]);
    }

    #[tokio::test]
    async fn a_long_answer_leaves_in_full_pieces() {
        let all: Vec<u8> = (0..=250).cycle().take(2 * HELD_BYTES_MAX + 7).collect();
        let mut io = Gathered::new(Counted::default());
        for frame in all.chunks(16_393) {
            io.write_all(frame).await.unwrap();
        }
        io.shutdown().await.unwrap();
        assert_eq!(io.io.0, all.chunks(HELD_BYTES_MAX).collect::<Vec<_>>());
    }
}
