//! Attach and exec through the runtime's CRI streaming server, using the WebSocket channel
//! protocol.
//!
//! Attach uses separate sessions for input and output. containerd 1.6 speaks a protocol version
//! that cannot close stdin alone, so stdin is closed by closing its session. The output session
//! also requests stdin and leaves it empty, because containerd would otherwise treat stdin as
//! closed.

use std::time::Duration;

use anyhow::{Context as _, ensure};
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

use crate::runtime::{AttachStreams, Runtime};
use crate::server::idle_timeout::MessageStream;

const PROTOCOL_V4: &str = "v4.channel.k8s.io";

/// This protocol version can close a single stream.
const PROTOCOL_V5: &str = "v5.channel.k8s.io";
/// Channel numbers. Each message starts with one.
const CLOSE_CHANNEL: u8 = 255;
const STDIN_CHANNEL: u8 = 0;
const STDOUT_CHANNEL: u8 = 1;
const STDERR_CHANNEL: u8 = 2;
const ERROR_CHANNEL: u8 = 3;
const RESIZE_CHANNEL: u8 = 4;

/// How long the runtime may take to attach a session that it has accepted.
const ATTACH_TIMEOUT: Duration = Duration::from_secs(60);

/// Ctrl-C and Ctrl-D, which stand in for a hang-up, because CRI cannot signal a command.
const LOG_OUT: &[u8] = b"\x03\x04";
const LOG_OUT_TIMEOUT: Duration = Duration::from_secs(5);

type Socket = WebSocketStream<TcpStream>;
type Sink = SplitSink<Socket, Message>;

/// An open attach or exec session with a running container.
#[derive(Debug)]
pub(crate) struct StreamSession {
    outputs: Outputs,
    inputs: Inputs,
    /// Whether `close` types `LOG_OUT`.
    logs_out: bool,
}

#[derive(Debug)]
struct Outputs {
    /// A message that [`wait_until_attached`] has taken from `output`.
    unread: Option<Message>,
    output: SplitStream<Socket>,
    is_exec: bool,
}

#[derive(Debug)]
struct Inputs {
    /// The write half of the output session.
    output: Sink,
    /// The input session of an attach with stdin.
    input: Option<Socket>,
    /// Whether closing stdin closes the container's stdin (`stdinOnce`). Otherwise it ends the
    /// session.
    stdin_once: bool,
    /// For exec, which has all streams in one session: whether that session speaks `PROTOCOL_V5`.
    /// `None` for attach.
    exec_is_v5: Option<bool>,
}

/// What a session is connected to. See `Inputs` for the fields.
#[derive(Debug, Clone, Copy)]
enum SessionKind {
    Attach { stdin_once: bool },
    Exec { is_v5: bool },
}

impl StreamSession {
    /// Attaches to a container. Stdin is attached only if it is requested and the container has
    /// one.
    pub(crate) async fn attach(
        runtime: &Runtime,
        id: &str,
        spec: &Container,
        stdin: bool,
    ) -> anyhow::Result<Self> {
        let [has_stdin, tty, stdin_once] =
            [spec.stdin, spec.tty, spec.stdin_once].map(|flag| flag == Some(true));
        let kind = SessionKind::Attach { stdin_once: stdin_once && !tty };

        let mut output =
            connect(&runtime.attach(id, tty, AttachStreams::StdinAndOutput).await?).await?.socket;
        if !(stdin && has_stdin) {
            return Ok(Self::new(output, None, kind));
        }

        let attached = tokio::time::timeout(ATTACH_TIMEOUT, wait_until_attached(&mut output)).await;
        let unread = attached.context("the runtime has not attached to the container")??;
        let input = connect(&runtime.attach(id, tty, AttachStreams::Stdin).await?).await?.socket;

        let mut session = Self::new(output, Some(input), kind);
        session.outputs.unread = unread;
        Ok(session)
    }

    /// Runs a command through CRI `Exec`. Used for runtimes other than containerd.
    pub(crate) async fn exec(
        runtime: &Runtime,
        id: &str,
        start: &pb::exec_input::Start,
    ) -> anyhow::Result<Self> {
        let Connection { socket, is_v5 } = connect(&runtime.exec_url(id, start).await?).await?;
        let session = Self::new(socket, None, SessionKind::Exec { is_v5 });
        Ok(Self { logs_out: start.hang_up && start.tty, ..session })
    }

    /// Ends the session, and logs out if the client has asked for a hang-up.
    pub(crate) async fn close(mut self) {
        if !self.logs_out {
            return;
        }

        // Dropping the socket with unread output would discard the keys.
        let log_out = async {
            self.inputs.forward(Input::Stdin(LOG_OUT.into())).await?;
            while self.outputs.next().await?.is_some() {}
            anyhow::Ok(())
        };
        let _may_have_exited = tokio::time::timeout(LOG_OUT_TIMEOUT, log_out).await;
    }

    fn new(output: Socket, input: Option<Socket>, kind: SessionKind) -> Self {
        let (stdin_once, exec_is_v5) = match kind {
            SessionKind::Attach { stdin_once } => (stdin_once, None),
            SessionKind::Exec { is_v5 } => (true, Some(is_v5)),
        };

        let (sink, output) = output.split();
        let outputs = Outputs { unread: None, output, is_exec: exec_is_v5.is_some() };
        let inputs = Inputs { output: sink, input, stdin_once, exec_is_v5 };
        Self { outputs, inputs, logs_out: false }
    }
}

impl Outputs {
    /// Returns the next output message, or `None` when the session has ended.
    async fn next(&mut self) -> anyhow::Result<Option<Output>> {
        loop {
            let received = match self.unread.take() {
                Some(message) => Some(Ok(message)),
                None => self.output.next().await,
            };
            let data = match received {
                None | Some(Ok(Message::Close(_))) => return Ok(None),
                Some(Ok(Message::Binary(data))) => data,
                Some(Ok(_)) => continue,
                Some(Err(error)) => return Err(error).context("cannot read container output"),
            };

            match data.first() {
                // An empty message announces the start of the session.
                Some(_) if data.len() == 1 => {}
                Some(&STDOUT_CHANNEL) => return Ok(Some(Output::Stdout(data.slice(1..)))),
                Some(&STDERR_CHANNEL) => return Ok(Some(Output::Stderr(data.slice(1..)))),
                Some(&ERROR_CHANNEL) => {
                    return parse_exit_code(&data[1..])
                        .map(|code| self.is_exec.then_some(Output::ExitCode(code)));
                }
                _ => {}
            }
        }
    }
}

impl Inputs {
    /// Forwards one input message. Returns `false` if that ends the session.
    async fn forward(&mut self, input: Input) -> anyhow::Result<bool> {
        let message =
            |channel: u8, data: &[u8]| Message::Binary([&[channel], data].concat().into());

        match input {
            Input::Stdin(data) if self.exec_is_v5.is_some() => {
                self.output.send(message(STDIN_CHANNEL, &data)).await?;
            }
            Input::Stdin(data) => {
                if let Some(input) = &mut self.input {
                    input.send(message(STDIN_CHANNEL, &data)).await?;
                }
            }
            Input::StdinClosed(_) if self.exec_is_v5 == Some(true) => {
                self.output.send(message(CLOSE_CHANNEL, &[STDIN_CHANNEL])).await?;
            }
            Input::StdinClosed(_) if self.input.is_some() => {
                self.close_input_session().await?;
                return Ok(self.stdin_once);
            }
            Input::Resize(size) => {
                let text = format!("{{\"Width\":{},\"Height\":{}}}", size.width, size.height);
                self.output.send(message(RESIZE_CHANNEL, text.as_bytes())).await?;
            }
            // The runtime ends the output once it has read everything.
            Input::Detach(_) => {
                let input_closed = self.close_input_session().await;
                self.output.close().await?;
                input_closed?;
            }
            Input::StdinClosed(_) | Input::Start(_) => {}
        }

        Ok(true)
    }

    /// Closes the input session, and waits until the runtime has read all of it.
    ///
    /// The runtime has sent a greeting. Dropping the socket with that unread would reset the
    /// connection, and the kernel would discard the stdin that it has not sent yet.
    async fn close_input_session(&mut self) -> anyhow::Result<()> {
        let Some(mut input) = self.input.take() else { return Ok(()) };
        input.close(None).await.context("cannot close stdin")?;
        while let Some(Ok(_)) = input.next().await {}
        Ok(())
    }
}

/// Waits until the runtime has attached the output session. Returns the message that showed it, if
/// that is for the client.
///
/// The runtime accepts and greets a session before it attaches it. The input session could overtake
/// it, and the client would miss the container's reply to its first input. The streaming server
/// (`k8s.io/apimachinery/pkg/util/httpstream/wsstream`) reads the ping only after the runtime has
/// consumed the empty stdin message.
async fn wait_until_attached(output: &mut Socket) -> anyhow::Result<Option<Message>> {
    const CONTEXT: &str = "cannot attach to the container";

    output.feed(Message::binary(vec![STDIN_CHANNEL])).await.context(CONTEXT)?;
    output.send(Message::Ping(Vec::new().into())).await.context(CONTEXT)?;

    loop {
        match output.try_next().await.context(CONTEXT)? {
            Some(Message::Binary(greeting)) if greeting.len() <= 1 => {}
            Some(Message::Ping(_)) => {}
            Some(Message::Pong(_)) | None => return Ok(None),
            Some(message) => return Ok(Some(message)),
        }
    }
}

/// Copies input to the container and its output back, until either side ends the session.
pub(crate) async fn relay(
    session: &mut StreamSession,
    mut input: MessageStream<pb::ExecInput>,
    output_tx: &mpsc::Sender<Result<pb::ExecOutput, Status>>,
) {
    let StreamSession { outputs, inputs, .. } = session;

    // Run both directions concurrently: a process may stop reading until its output is consumed.
    let forward_input = async {
        // An error means that the client disconnected.
        while let Ok(message) = input.try_next().await {
            let Some(message) = message else { return std::future::pending().await };
            let Some(next) = message.input else { continue };

            match inputs.forward(next).await {
                Ok(true) => {}
                Ok(false) => break,
                // The process has stopped reading, but its output may still be on the way.
                Err(error) => tracing::debug!(%error, "failed to forward input to a container"),
            }
        }

        anyhow::Ok(())
    };

    let forward_output = async {
        while let Some(output) = outputs.next().await? {
            let is_last = matches!(output, Output::ExitCode(_));
            if output_tx.send(Ok(pb::ExecOutput { output: Some(output) })).await.is_err() || is_last
            {
                break;
            }
        }

        anyhow::Ok(())
    };

    let result =
        tokio::select! { result = forward_input => result, result = forward_output => result };
    if let Err(error) = result {
        drop(output_tx.send(Err(Status::internal(format!("{error:#}")))).await);
    }
}

/// Extracts the exit code from the Status that ends a session.
fn parse_exit_code(status: &[u8]) -> anyhow::Result<i32> {
    let status: serde_json::Value =
        serde_json::from_slice(status).context("cannot parse the session's final status")?;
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

/// A WebSocket connection to the runtime's streaming server.
struct Connection {
    socket: Socket,
    /// Whether the server chose `PROTOCOL_V5`.
    is_v5: bool,
}

/// Opens a streaming session.
async fn connect(url: &str) -> anyhow::Result<Connection> {
    let address = url.strip_prefix("http://").and_then(|rest| rest.split('/').next());
    let address =
        address.with_context(|| format!("unsupported streaming URL from the runtime: {url:?}"))?;
    let stream = TcpStream::connect(address)
        .await
        .context("cannot connect to the runtime's streaming server")?;

    stream.set_nodelay(true)?;
    let mut request = url.replacen("http://", "ws://", 1).into_client_request()?;
    request.headers_mut().insert(
        SEC_WEBSOCKET_PROTOCOL,
        HeaderValue::try_from(format!("{PROTOCOL_V5},{PROTOCOL_V4}"))?,
    );

    let (socket, response) = tokio_tungstenite::client_async(request, stream)
        .await
        .context("cannot open the runtime's stream")?;

    let protocol = response.headers().get(SEC_WEBSOCKET_PROTOCOL);
    Ok(Connection { socket, is_v5: protocol.is_some_and(|chosen| chosen == PROTOCOL_V5) })
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    /// Returns the node agent's end of a session and the runtime's, which has sent its greeting.
    async fn greeted_session() -> (Socket, Socket) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let stream = TcpStream::connect(address).await.unwrap();
        let (accepted, _) = listener.accept().await.unwrap();

        let (agent, runtime) = tokio::join!(
            tokio_tungstenite::client_async(format!("ws://{address}"), stream),
            tokio_tungstenite::accept_async(accepted),
        );
        let mut runtime = runtime.unwrap();
        runtime.send(Message::binary(vec![STDOUT_CHANNEL])).await.unwrap();
        (agent.unwrap().0, runtime)
    }

    #[tokio::test]
    async fn session_is_attached_once_the_runtime_has_read_its_stdin() {
        let (mut agent, mut runtime) = greeted_session().await;
        let consume_stdin = async {
            assert_eq!(runtime.next().await.unwrap().unwrap(), Message::binary([0].as_slice()));
            assert!(runtime.next().await.unwrap().unwrap().is_ping());
            runtime.flush().await.unwrap();
        };

        let (unread, ()) = tokio::join!(wait_until_attached(&mut agent), consume_stdin);
        assert_eq!(unread.unwrap(), None);
    }

    #[tokio::test]
    async fn output_shows_that_a_session_is_attached_but_the_greeting_does_not() {
        let (mut agent, mut runtime) = greeted_session().await;
        runtime.send(Message::binary(b"\x01prompt".as_slice())).await.unwrap();
        runtime.close(None).await.unwrap();

        let unread = wait_until_attached(&mut agent).await.unwrap();
        let mut outputs = Outputs { unread, output: agent.split().1, is_exec: false };
        assert_eq!(outputs.next().await.unwrap(), Some(Output::Stdout("prompt".into())));
    }
}
