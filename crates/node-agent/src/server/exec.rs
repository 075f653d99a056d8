//! Exec sessions on containerd: streams between a client and an `ExecProcess`.
//!
//! As with containerd's CRI plugin, a command outlives its client and the node agent, unless the
//! client has asked for a hang-up. A process whose session has ended is an orphan. The agent
//! disconnects it, discards its output and removes it when it exits.

use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use daemon::{Backoff, Context};
use futures::{StreamExt as _, TryStreamExt as _};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::unix::pipe;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use wire::apiserver as pb;
use wire::apiserver::exec_input::{Input, Start};

use super::idle_timeout::MessageStream;
use super::{CHUNK_BYTES, NodeService, STREAM_QUEUE_SIZE, Sender};
use crate::runtime::Runtime;
use crate::runtime::containerd::exec::{DisconnectAction, ExecCommand, ExecProcess};

/// How long to keep reading output after an exec process has exited.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The delays between attempts to reap an orphan while containerd is down.
const MIN_REAP_DELAY: Duration = Duration::from_millis(100);
const MAX_REAP_DELAY: Duration = Duration::from_secs(10);

pub(super) fn disconnect_action(start: &Start) -> DisconnectAction {
    if start.hang_up {
        DisconnectAction::HangUp
    } else if start.stdin && !start.tty {
        DisconnectAction::CloseStdin
    } else {
        DisconnectAction::Ignore
    }
}

/// Reaps the processes that an earlier node agent has left in `dir`. Call it before any exec starts.
pub(crate) fn adopt_orphans(runtime: &Runtime, dir: &Path, ctx: &Context) {
    for mut process in ExecProcess::adopt_all(runtime.channel(), dir) {
        let outputs = [process.stdout.take(), process.stderr.take()].into_iter().flatten();
        let discard = futures::future::join_all(
            outputs.map(async |mut pipe| tokio::io::copy(&mut pipe, &mut tokio::io::sink()).await),
        );
        let shutdown = ctx.shutdown.clone();

        ctx.tasks.spawn(async move {
            let mut reaped = std::pin::pin!(reap(process, &shutdown));
            tokio::select! {
                () = &mut reaped => {}
                _ = discard => reaped.await,
            }
        });
    }
}

/// Reaps an orphan. At shutdown it is left to the next agent.
async fn reap(mut process: ExecProcess, shutdown: &CancellationToken) {
    let mut backoff = Backoff::new(MIN_REAP_DELAY, MAX_REAP_DELAY);
    let reaped = async {
        while let Err(error) = process.reap().await {
            tracing::debug!(%error, "failed to reap exec process");
            tokio::time::sleep(backoff.delay()).await;
        }
    };
    shutdown.run_until_cancelled(reaped).await;
}

/// The client's side of a running exec.
struct Session {
    start: Start,
    input: MessageStream<pb::ExecInput>,
    /// Closed once the call has ended.
    output: Sender<pb::ExecOutput>,
    /// Cancelled when the client says that it is leaving, which ends the call.
    detached: CancellationToken,
}

impl NodeService {
    /// Starts `command`, and returns the stream of its output and exit code.
    pub(super) async fn start_exec(
        &self,
        command: ExecCommand,
        start: Start,
        input: MessageStream<pb::ExecInput>,
    ) -> Result<MessageStream<pb::ExecOutput>, Status> {
        let (output, output_rx) = mpsc::channel(STREAM_QUEUE_SIZE);
        let detached = CancellationToken::new();
        let session = Session { start, input, output, detached: detached.clone() };

        // The start runs in the task, because a client that leaves must not interrupt it.
        let (started_tx, started_rx) = oneshot::channel();
        let Self { runtime, scratch_dir, ctx, .. } = self.clone();
        self.ctx.tasks.spawn(async move {
            let starting = ExecProcess::start(runtime.channel(), &command, &scratch_dir);
            match ctx.shutdown.run_until_cancelled(starting).await {
                Some(Ok(process)) => {
                    drop(started_tx.send(Ok(())));
                    session.run(process, &ctx).await;
                }
                Some(Err(error)) => drop(started_tx.send(Err(error))),
                None => {}
            }
        });

        let started = started_rx.await.map_err(|_| agent_is_stopping())?;
        started.map_err(|error| Status::internal(format!("{error:#}")))?;
        Ok(ReceiverStream::new(output_rx).take_until(detached.cancelled_owned()).boxed())
    }
}

fn agent_is_stopping() -> Status {
    Status::internal("the node agent is stopping")
}

impl Session {
    /// Streams `process` until it exits, then sends its exit code.
    async fn run(mut self, mut process: ExecProcess, ctx: &Context) {
        let copy = |pipe, wrap| ctx.tasks.spawn(copy_output(pipe, wrap, self.output.clone()));
        let mut copies = [
            copy(process.stdout.take(), self.start.stdout.then_some(stdout)),
            copy(process.stderr.take(), self.start.stderr.then_some(stderr)),
        ];

        let exit = process.wait();
        let attend = async {
            self.forward_until_disconnect(&mut process).await;
            disconnect(&mut process).await;
            std::future::pending().await
        };

        let exit_code = tokio::select! {
            code = exit => code.map_err(|status| {
                Status::internal(format!("lost the connection to containerd: {}", status.message()))
            }),
            never = attend => never,
            () = ctx.shutdown.cancelled() => Err(agent_is_stopping()),
        };

        // In both cases, the client may have disconnected.
        match exit_code {
            Ok(code) => {
                self.drain(futures::future::join_all(&mut copies), &ctx.shutdown).await;
                process.finish().await;
                copies.iter().for_each(|copy| copy.abort());

                let output = Some(pb::exec_output::Output::ExitCode(code));
                drop(self.output.send(Ok(pb::ExecOutput { output })).await);
            }
            Err(status) => {
                let orphan = async {
                    disconnect(&mut process).await;
                    reap(process, &ctx.shutdown).await;
                    copies.iter().for_each(|copy| copy.abort());
                };
                drop(tokio::join!(self.output.send(Err(status)), orphan));
            }
        }
    }

    /// Forwards the input to `process`, and returns when its `DisconnectAction` is due.
    async fn forward_until_disconnect(&mut self, process: &mut ExecProcess) {
        if !self.start.hang_up {
            return self.copy_input(process).await;
        }

        // The process may have stopped reading, and the input may end before the call does.
        let output = self.output.clone();
        tokio::select! {
            () = self.copy_input(process) => output.closed().await,
            () = output.closed() => {}
        }
    }

    /// Forwards input and resize messages until the input ends.
    async fn copy_input(&mut self, process: &mut ExecProcess) {
        // An error means that the client disconnected.
        while let Ok(Some(message)) = self.input.try_next().await {
            match message.input {
                Some(Input::Stdin(data)) => {
                    let Some(stdin) = &mut process.stdin else { continue };
                    if let Err(error) = stdin.write_all(&data).await {
                        tracing::debug!(%error, "failed to write exec input");
                        process.stdin = None;
                    }
                }
                Some(Input::StdinClosed(_)) => self.close_stdin(process).await,
                Some(Input::Resize(size)) => {
                    // A short-lived command may exit before the first resize arrives.
                    if let Err(error) = process.resize(size.width, size.height).await {
                        tracing::debug!(%error, "failed to resize terminal");
                    }
                }
                Some(Input::Detach(_)) => {
                    self.detached.cancel();
                    break;
                }
                Some(Input::Start(_)) | None => {}
            }
        }

        self.close_stdin(process).await;
    }

    /// Closes the stdin of `process`. A terminal stays open, because closing it kills the command.
    async fn close_stdin(&mut self, process: &mut ExecProcess) {
        if !self.start.tty
            && process.stdin.is_some()
            && let Err(error) = process.close_stdin().await
        {
            tracing::debug!(%error, "failed to close exec input");
        }
    }

    /// Waits until the output of an exited process is `copied`. A surviving child may keep the pipes
    /// open, so the wait is limited. Time spent waiting for a slow client does not count.
    async fn drain(&mut self, mut copied: impl Future + Unpin, shutdown: &CancellationToken) {
        let mut remaining = DRAIN_TIMEOUT;
        while !remaining.is_zero()
            && tokio::time::timeout(DRAIN_POLL_INTERVAL, &mut copied).await.is_err()
        {
            if self.output.capacity() > 0 || self.output.is_closed() || shutdown.is_cancelled() {
                remaining = remaining.saturating_sub(DRAIN_POLL_INTERVAL);
            }
        }
    }
}

async fn disconnect(process: &mut ExecProcess) {
    if let Err(error) = process.disconnect().await {
        tracing::debug!(%error, "failed to disconnect exec process");
    }
}

pub(super) fn stdout(data: Bytes) -> pb::ExecOutput {
    pb::ExecOutput { output: Some(pb::exec_output::Output::Stdout(data)) }
}

fn stderr(data: Bytes) -> pb::ExecOutput {
    pb::ExecOutput { output: Some(pb::exec_output::Output::Stderr(data)) }
}

/// Copies a pipe into the response until EOF.
///
/// Without `wrap` or a client, the output is discarded, so that a full pipe does not block the
/// command.
async fn copy_output(
    pipe: Option<pipe::Receiver>,
    mut wrap: Option<fn(Bytes) -> pb::ExecOutput>,
    tx: Sender<pb::ExecOutput>,
) {
    let Some(mut pipe) = pipe else { return };
    let mut buffer = vec![0; CHUNK_BYTES];
    loop {
        match pipe.read(&mut buffer).await {
            Ok(0) => return,
            Ok(n) => {
                if let Some(message) = wrap.map(|wrap| wrap(Bytes::copy_from_slice(&buffer[..n])))
                    && tx.send(Ok(message)).await.is_err()
                {
                    wrap = None;
                }
            }
            Err(error) => {
                tracing::debug!(%error, "failed to read exec output");
                return;
            }
        }
    }
}
