//! Ends sessions in which nothing is sent either way: a client that has vanished would keep a process for ever.

use std::sync::Arc;
use std::time::Duration;

use futures::stream::{BoxStream, Stream, StreamExt as _};
use tokio::sync::Notify;
use tonic::Status;

/// One way of a session.
pub(crate) type Messages<T> = BoxStream<'static, Result<T, Status>>;

/// Watches over one session.
pub(crate) struct Idle {
    most: Duration,
    heard: Arc<Notify>,
}

impl Idle {
    /// Begins with what comes in. A session may be quiet for `most`; for ever if that is zero.
    pub(crate) fn new<T>(
        most: Duration,
        input: impl Stream<Item = Result<T, Status>> + Send + 'static,
    ) -> (Self, Messages<T>) {
        let heard = Arc::new(Notify::new());
        (Self { most, heard: heard.clone() }, input.inspect(move |_| heard.notify_one()).boxed())
    }

    /// What goes out, and an error once it was quiet for too long; `output` is dropped then.
    pub(crate) fn limit<T: Send + 'static>(
        self,
        output: impl Stream<Item = Result<T, Status>> + Send + Unpin + 'static,
    ) -> Messages<T> {
        let limited = futures::stream::try_unfold((self, output), |(idle, mut output)| async {
            loop {
                tokio::select! {
                    next = output.next() => break Ok(next.transpose()?.map(|next| (next, (idle, output)))),
                    () = idle.heard.notified() => {}
                    () = tokio::time::sleep(idle.most), if !idle.most.is_zero() => {
                        break Err(Status::deadline_exceeded(format!("the stream was idle for {:?}", idle.most)));
                    }
                }
            }
        });
        limited.boxed()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn input_alone_keeps_a_session() {
        let (pause, begun) = (Duration::from_millis(50), tokio::time::Instant::now());
        let typed = futures::stream::repeat(pause).take(5).then(tokio::time::sleep).map(Ok);
        let (idle, input) = Idle::new(10 * pause, typed);
        let output: Messages<()> = idle.limit(futures::stream::pending());
        let (_, said) = tokio::join!(input.count(), output.collect::<Vec<_>>());
        assert!(matches!(said[..], [Err(_)]));
        assert!(begun.elapsed() >= 15 * pause);
    }
}
