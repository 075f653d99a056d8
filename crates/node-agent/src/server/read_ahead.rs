//! Reads the input of an exec as fast as it arrives, so that the end of the call is noticed.
//!
//! A cancellation waits at each hop behind the input that flow control holds back. A command that
//! has stopped reading would therefore never be hung up.

use std::sync::Arc;

use daemon::Context;
use futures::channel::mpsc;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use wire::apiserver::ExecInput;
use wire::apiserver::exec_input::Input;

use super::idle_timeout::MessageStream;

const MAX_UNREAD_MIB: usize = 4;

/// What a queued message counts as at least, which bounds the number of small ones.
const MIN_MESSAGE_BYTES: usize = 128;

/// The state of one session's queue.
#[derive(Default)]
pub(super) struct ReadAhead {
    overflowed: CancellationToken,
}

impl ReadAhead {
    /// Moves `input` into a queue in the background, and returns the other end of the queue.
    pub(super) fn wrap_input(
        &self,
        mut input: MessageStream<ExecInput>,
        ctx: &Context,
    ) -> MessageStream<ExecInput> {
        let (queue, queued) = mpsc::unbounded();
        let space = Arc::new(Semaphore::new(MAX_UNREAD_MIB << 20));
        let overflowed = self.overflowed.clone();

        ctx.tasks.spawn(ctx.shutdown.clone().run_until_cancelled_owned(async move {
            while let Ok(Some(message)) = input.try_next().await {
                let Ok(permit) = space.clone().try_acquire_many_owned(size(&message)) else {
                    overflowed.cancel();
                    break;
                };
                if queue.unbounded_send((message, permit)).is_err() {
                    break;
                }
            }
        }));

        queued.map(|(message, _permit)| Ok(message)).boxed()
    }

    /// Wraps the output stream. If the queue overflows, it drops `output` and yields an error.
    pub(super) fn wrap_output<T: Send + 'static>(
        self,
        output: MessageStream<T>,
    ) -> MessageStream<T> {
        let output = output.take_until(self.overflowed.clone().cancelled_owned());
        let failure = stream::once(async move {
            let message = format!("the command has left {MAX_UNREAD_MIB} MiB of input unread");
            stream::iter(
                self.overflowed.is_cancelled().then(|| Err(Status::failed_precondition(message))),
            )
        });
        output.chain(failure.flatten()).boxed()
    }
}

fn size(message: &ExecInput) -> u32 {
    let bytes = if let Some(Input::Stdin(data)) = &message.input { data.len() } else { 0 };
    u32::try_from(bytes.max(MIN_MESSAGE_BYTES)).unwrap_or(u32::MAX)
}
