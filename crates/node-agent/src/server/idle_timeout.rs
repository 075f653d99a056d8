//! The idle timeout for exec, attach and port-forward sessions (`streamingConnectionIdleTimeout`).
//! Without it, a vanished client would keep its session open forever.

use std::sync::Arc;
use std::time::Duration;

use futures::stream::{BoxStream, Stream, StreamExt as _};
use tokio::sync::Notify;
use tonic::Status;

/// One direction of a streaming session.
pub(crate) type MessageStream<T> = BoxStream<'static, Result<T, Status>>;

/// Tracks activity in one session.
pub(crate) struct IdleTimeout {
    timeout: Duration,
    activity: Arc<Notify>,
}

impl IdleTimeout {
    /// Wraps the input stream so that it counts as activity. A zero `timeout` disables the timeout.
    pub(crate) fn new<T>(
        timeout: Duration,
        input: impl Stream<Item = Result<T, Status>> + Send + 'static,
    ) -> (Self, MessageStream<T>) {
        let activity = Arc::new(Notify::new());
        (
            Self { timeout, activity: activity.clone() },
            input.inspect(move |_| activity.notify_one()).boxed(),
        )
    }

    /// Wraps the output stream. If both directions are idle for the timeout, it yields an error and
    /// drops `output`.
    pub(crate) fn wrap_output<T: Send + 'static>(
        self,
        output: impl Stream<Item = Result<T, Status>> + Send + Unpin + 'static,
    ) -> MessageStream<T> {
        let limited = futures::stream::try_unfold((self, output), |(idle, mut output)| async {
            loop {
                tokio::select! {
                    next = output.next() => break Ok(next.transpose()?.map(|next| (next, (idle, output)))),
                    () = idle.activity.notified() => {}
                    () = tokio::time::sleep(idle.timeout), if !idle.timeout.is_zero() => {
                        break Err(Status::deadline_exceeded(format!("the stream was idle for {:?}", idle.timeout)));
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
    async fn input_activity_resets_idle_timeout() {
        let pause = Duration::from_millis(50);
        let started = tokio::time::Instant::now();
        let slow_input = futures::stream::repeat(pause).take(5).then(tokio::time::sleep).map(Ok);
        let (idle, input) = IdleTimeout::new(10 * pause, slow_input);
        let output: MessageStream<()> = idle.wrap_output(futures::stream::pending());
        let (_, results) = tokio::join!(input.count(), output.collect::<Vec<_>>());

        assert!(matches!(results[..], [Err(_)]));
        assert!(started.elapsed() >= 15 * pause);
    }
}
