//! A container's own streams, which belong to the runtime: its streaming server hands them out over WebSocket.
//!
//! Input and output are two sessions, since a WebSocket of the protocol that containerd 1.6 speaks cannot end the
//! input alone: ending the session of the input does. The session of the output has an input as well, which stays
//! empty: without one, containerd takes the input to be at its end.

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use futures::stream::{SplitSink, SplitStream};
use futures::{SinkExt, StreamExt, TryStreamExt as _};
use k8s_openapi::api::core::v1::Container;
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::client::IntoClientRequest;
use tokio_tungstenite::tungstenite::http::HeaderValue;
use tokio_tungstenite::tungstenite::http::header::SEC_WEBSOCKET_PROTOCOL;
use tonic::Status;
use wire::apiserver as pb;
use wire::apiserver::exec_input::Input;
use wire::apiserver::exec_output::Output;

use crate::runtime::Runtime;
use crate::server::idle_timeout::Messages;

const V4: &str = "v4.channel.k8s.io";
/// With this one a stream can be ended alone.
const V5: &str = "v5.channel.k8s.io";
const CLOSE: u8 = 255;
const STDIN: u8 = 0;
const STDOUT: u8 = 1;
const STDERR: u8 = 2;
const ERROR: u8 = 3;
const RESIZE: u8 = 4;

type Socket = WebSocketStream<TcpStream>;
type Sink = SplitSink<Socket, Message>;

/// The streams of a running container.
#[derive(Debug)]
pub(crate) struct Attached {
    from: Outputs,
    to: Inputs,
}

#[derive(Debug)]
struct Outputs {
    output: SplitStream<Socket>,
    is_command: bool,
}

#[derive(Debug)]
struct Inputs {
    /// The other half of the output's session.
    output: Sink,
    input: Option<Sink>,
    /// Whether the end of the input is the container's as well. Otherwise it is the session's.
    ends_input: bool,
    /// For a command, whose one session has all streams: whether it speaks [`V5`].
    command: Option<bool>,
}

impl Attached {
    /// Attaches to a container; to its input where that is wanted and there is one.
    pub(crate) async fn start(
        runtime: &Runtime,
        id: &str,
        spec: &Container,
        stdin: bool,
    ) -> anyhow::Result<Self> {
        let [has_input, tty, once] =
            [spec.stdin, spec.tty, spec.stdin_once].map(|it| it == Some(true));
        let (output, _) = connect(&runtime.attach(id, tty, true).await?).await?;
        let input = match stdin && has_input {
            true => Some(connect(&runtime.attach(id, tty, false).await?).await?.0),
            false => None,
        };
        Ok(Self::new(output, input, once && !tty, None))
    }

    /// Runs a command, with a runtime that is not containerd.
    pub(crate) async fn exec(
        runtime: &Runtime,
        id: &str,
        start: &pb::exec_input::Start,
    ) -> anyhow::Result<Self> {
        let (output, is_v5) = connect(&runtime.exec(id, start).await?).await?;
        Ok(Self::new(output, None, true, Some(is_v5)))
    }

    fn new(output: Socket, input: Option<Socket>, ends_input: bool, command: Option<bool>) -> Self {
        let ((sink, output), input) = (output.split(), input.map(|input| input.split().0));
        let from = Outputs { output, is_command: command.is_some() };
        Self { from, to: Inputs { output: sink, input, ends_input, command } }
    }
}

impl Outputs {
    /// The next piece of output; none at the end.
    async fn next(&mut self) -> anyhow::Result<Option<Output>> {
        loop {
            let data = match self.output.next().await {
                None | Some(Ok(Message::Close(_))) => return Ok(None),
                Some(Ok(Message::Binary(data))) => data,
                Some(Ok(_)) => continue,
                Some(Err(error)) => return Err(error).context("output of a container"),
            };
            match data.first() {
                // An empty message says that the session has begun.
                Some(_) if data.len() == 1 => {}
                Some(&STDOUT) => return Ok(Some(Output::Stdout(data.slice(1..)))),
                Some(&STDERR) => return Ok(Some(Output::Stderr(data.slice(1..)))),
                Some(&ERROR) => {
                    return end(&data[1..])
                        .map(|code| self.is_command.then_some(Output::ExitCode(code)));
                }
                _ => {}
            }
        }
    }
}

impl Inputs {
    /// Passes input on; false when the session is over with it.
    async fn pass(&mut self, input: Input) -> anyhow::Result<bool> {
        let (socket, channel, data) = match input {
            Input::Stdin(data) if self.command.is_some() => (Some(&mut self.output), STDIN, data),
            Input::StdinClosed(_) if self.command == Some(true) => {
                (Some(&mut self.output), CLOSE, Bytes::from_static(&[STDIN]))
            }
            Input::Stdin(data) => (self.input.as_mut(), STDIN, data),
            Input::Resize(size) => {
                let text = format!("{{\"Width\":{},\"Height\":{}}}", size.width, size.height);
                (Some(&mut self.output), RESIZE, text.into())
            }
            Input::StdinClosed(_) => {
                let Some(mut input) = self.input.take() else { return Ok(true) };
                input.close().await.context("end the input")?;
                return Ok(self.ends_input);
            }
            Input::Start(_) => return Ok(true),
        };
        if let Some(socket) = socket {
            let message = [&[channel], data.as_ref()].concat();
            socket.send(Message::Binary(Bytes::from(message))).await.context("input")?;
        }
        Ok(true)
    }
}

/// Moves input to a container and its output back, until either says that it is over.
pub(crate) async fn relay(
    attached: Attached,
    mut input: Messages<pb::ExecInput>,
    send: &mpsc::Sender<Result<pb::ExecOutput, Status>>,
) {
    let Attached { mut from, mut to } = attached;
    // Side by side: a command may take no more input until its output was taken.
    let passing = async {
        // An error says that the caller went away.
        while let Ok(message) = input.try_next().await {
            let Some(message) = message else { return std::future::pending().await };
            let Some(next) = message.input else { continue };

            match to.pass(next).await {
                Ok(true) => {}
                Ok(false) => break,
                // The process has stopped reading, but its output may still be on the way.
                Err(error) => tracing::debug!(%error, "failed to forward input to a container"),
            }
        }
        anyhow::Ok(())
    };
    let returning = async {
        while let Some(output) = from.next().await? {
            let last = matches!(output, Output::ExitCode(_));
            if send.send(Ok(pb::ExecOutput { output: Some(output) })).await.is_err() || last {
                break;
            }
        }
        anyhow::Ok(())
    };
    let end = tokio::select! { end = passing => end, end = returning => end };
    if let Err(error) = end {
        drop(send.send(Err(Status::internal(format!("{error:#}")))).await);
    }
}

/// The exit code in the Status that ends a session.
fn end(status: &[u8]) -> anyhow::Result<i32> {
    let status: serde_json::Value = serde_json::from_slice(status).context("end of a session")?;
    let message = status["message"].as_str().unwrap_or_default();
    if status["reason"] == "NonZeroExitCode" {
        return status["details"]["causes"][0]["message"]
            .as_str()
            .unwrap_or_default()
            .parse()
            .context("exit code");
    }
    ensure!(status["status"] != "Failure", "{message}");
    Ok(0)
}

/// A session, and whether it speaks [`V5`].
async fn connect(url: &str) -> anyhow::Result<(Socket, bool)> {
    let address = url.strip_prefix("http://").and_then(|rest| rest.split('/').next());
    let address = address.with_context(|| format!("the runtime's streams are at {url:?}"))?;
    let stream = TcpStream::connect(address).await.context("connect to the runtime's streams")?;
    stream.set_nodelay(true)?;
    let mut request = url.replacen("http://", "ws://", 1).into_client_request()?;
    request
        .headers_mut()
        .insert(SEC_WEBSOCKET_PROTOCOL, HeaderValue::try_from(format!("{V5},{V4}"))?);
    let (socket, answer) = tokio_tungstenite::client_async(request, stream)
        .await
        .context("open the runtime's stream")?;
    Ok((socket, answer.headers().get(SEC_WEBSOCKET_PROTOCOL).is_some_and(|chosen| chosen == V5)))
}
