//! Kubernetes' remote command protocol, which `pods/exec` and `pods/attach` speak.
//!
//! Over WebSocket (`v5.channel.k8s.io`, KEP-4006, and older versions) each message starts with its
//! channel number. Older clients use SPDY, with one stream per channel.

use std::time::Duration;

use apimachinery::error::ApiError;
use apimachinery::value::{Map, Value};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use daemon::Channel;
use futures::future::{BoxFuture, Shared};
use futures::stream::{SplitSink, SplitStream};
use futures::{FutureExt as _, SinkExt as _, StreamExt as _};
use hyper::upgrade::OnUpgrade;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tokio_tungstenite::tungstenite::protocol::CloseFrame;
use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;
use tokio_tungstenite::tungstenite::{Message, Utf8Bytes};
use wire::apiserver::exec_input::{Input, Resize, Start};
use wire::apiserver::exec_output::Output;
use wire::apiserver::node_client::NodeClient;
use wire::apiserver::{ExecInput, ExecOutput};

use super::spdy::{self, Stream};
use super::upgrade::{self, Socket, UpgradeProtocol};

const STDIN: u8 = 0;
const STDOUT: u8 = 1;
const STDERR: u8 = 2;
const ERROR: u8 = 3;
const RESIZE: u8 = 4;
const CLOSE: u8 = 255;

/// Maximum number of messages buffered in each direction of a session.
const MAX_QUEUED_MESSAGES: usize = 16;

/// How long a client may take to open its streams.
const STREAM_CREATION_TIMEOUT: Duration = Duration::from_secs(30);

/// How long the client of an interrupted session has to read the reason.
const FINAL_STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// How many bytes of output are sent between two unsolicited pongs (RFC 6455, section 5.5.3).
///
/// client-go gives up when it has read no pong for a minute. The replies to its pings queue behind
/// all buffered output, which a slow reader takes longer than that to consume.
const PONG_INTERVAL_BYTES: usize = 64 << 10;

/// Maximum size of a terminal resize message.
const MAX_RESIZE_BYTES: usize = 4 << 10;

/// The supported WebSocket subprotocols, in order of preference. Before v4, success is not reported
/// and errors are plain text.
pub const WEBSOCKET_PROTOCOLS: [&str; 6] = [
    "v5.channel.k8s.io",
    "v4.channel.k8s.io",
    "v4.base64.channel.k8s.io",
    "channel.k8s.io",
    "base64.channel.k8s.io",
    "",
];

/// The supported protocols over SPDY.
pub const SPDY_PROTOCOLS: [&str; 1] = ["v4.channel.k8s.io"];

/// An exec or attach request and the client for the node agent that serves it.
pub struct RemoteCommand {
    /// The agent of the pod's node.
    pub agent: NodeClient<Channel>,
    /// The container, the command and the streams that the client wants.
    pub start: Start,
    /// Whether to run a command, or else attach to the container's main process.
    pub is_exec: bool,
    /// Resolves to a reason when the server ends the session. The client gets it as a failure,
    /// because over SPDY it takes a connection that just closes for a success.
    pub interruption: Shared<BoxFuture<'static, &'static str>>,
}

impl RemoteCommand {
    /// Relays the upgraded connection until the command exits, the client disconnects or the session
    /// is interrupted.
    pub fn serve(
        self,
        negotiated: UpgradeProtocol,
        on_upgrade: OnUpgrade,
    ) -> BoxFuture<'static, ()> {
        let deadline = self.interruption.clone().then(|_| tokio::time::sleep(FINAL_STATUS_TIMEOUT));
        let relay = async move {
            let Some(io) = upgrade::wait_for_upgrade(on_upgrade).await else { return };
            match negotiated {
                UpgradeProtocol::WebSocket { protocol, .. } => {
                    serve_websocket(upgrade::accept_websocket(io).await, protocol, self).await;
                }
                UpgradeProtocol::Spdy { .. } => serve_spdy(io, self).await,
            }
        };

        Box::pin(async move {
            tokio::select! {
                () = relay => {}
                () = deadline => {}
            }
        })
    }

    /// Starts the session on the node agent. Returns the sender for its input and the stream of its
    /// output.
    async fn run(mut self) -> Result<(mpsc::Sender<ExecInput>, Outputs), tonic::Status> {
        let (input, inputs) = mpsc::channel(MAX_QUEUED_MESSAGES);
        let first = futures::stream::iter([exec_input(Input::Start(self.start))]);
        let stream = first.chain(ReceiverStream::new(inputs));

        let outputs = if self.is_exec {
            self.agent.exec(stream).await?
        } else {
            self.agent.attach(stream).await?
        };
        let outputs = Outputs {
            stream: outputs.into_inner(),
            expects_exit_code: self.is_exec,
            interruption: self.interruption,
        };
        Ok((input, outputs))
    }
}

fn exec_input(input: Input) -> ExecInput {
    ExecInput { input: Some(input) }
}

/// What the node agent sends during a session.
struct Outputs {
    stream: tonic::Streaming<ExecOutput>,
    /// An exec session that ends without an exit code was cut short. An attach session has none.
    expects_exit_code: bool,
    interruption: Shared<BoxFuture<'static, &'static str>>,
}

/// A piece of output for the client.
#[derive(Debug)]
struct OutputChunk {
    /// `STDOUT`, `STDERR` or `ERROR`.
    channel: u8,
    data: Bytes,
    /// Whether this chunk ends the session.
    is_last: bool,
}

impl OutputChunk {
    /// Creates a chunk of the command's output.
    fn output(channel: u8, data: Bytes) -> Self {
        Self { channel, data, is_last: false }
    }

    /// Creates the `Status` chunk that ends the session.
    fn final_status(status: impl Into<Bytes>) -> Self {
        Self { channel: ERROR, data: status.into(), is_last: true }
    }
}

/// Returns the next output, or the status with which the session ends.
async fn next_output(outputs: &mut Outputs) -> OutputChunk {
    loop {
        let output = tokio::select! {
            biased;
            reason = outputs.interruption.clone() => Some(Err(tonic::Status::aborted(reason))),
            output = outputs.stream.next() => output,
        };

        return match output {
            Some(Ok(ExecOutput { output: None })) => continue,
            Some(Ok(ExecOutput { output: Some(Output::Stdout(data)) })) => {
                OutputChunk::output(STDOUT, data)
            }
            Some(Ok(ExecOutput { output: Some(Output::Stderr(data)) })) => {
                OutputChunk::output(STDERR, data)
            }
            Some(Ok(ExecOutput { output: Some(Output::ExitCode(code)) })) => {
                OutputChunk::final_status(exit_status(code))
            }
            Some(Err(status)) => OutputChunk::final_status(failure_status(status.message())),
            None if outputs.expects_exit_code => OutputChunk::final_status(failure_status(
                "the node ended the session without an exit code",
            )),
            None => OutputChunk::final_status(exit_status(0)),
        };
    }
}

/// Ends the session of a client that has left, once the node agent has delivered the client's
/// stdin. Cancelling the call would discard the messages that are still on their way.
async fn detach(input: mpsc::Sender<ExecInput>, outputs: &mut Outputs) {
    let send = async {
        let _ended = input.send(exec_input(Input::Detach(true))).await;
        drop(input);
        std::future::pending::<()>().await;
    };

    tokio::select! {
        () = send => {}
        () = discard_output(outputs) => {}
    }
}

/// Discards output until the session ends. A command that blocks on output reads no more input.
async fn discard_output(outputs: &mut Outputs) {
    while !next_output(outputs).await.is_last {}
}

/// Relays WebSocket messages until the command exits or the client disconnects.
async fn serve_websocket(socket: Socket, protocol: &'static str, remote: RemoteCommand) {
    let (mut sink, mut source) = socket.split();
    relay_messages(&mut sink, &mut source, protocol, remote).await;
    upgrade::close_websocket(sink, source).await;
}

async fn relay_messages(
    sink: &mut SplitSink<Socket, Message>,
    source: &mut SplitStream<Socket>,
    protocol: &'static str,
    remote: RemoteCommand,
) {
    let has_stdin = remote.start.stdin;

    // Clients expect the upgrade to succeed, and startup errors to arrive on the error channel.
    let (input, mut outputs) = match remote.run().await {
        Ok(started) => started,
        Err(status) => {
            // The client may have disconnected already.
            if let Some(encoded) = encode_output(protocol, ERROR, &failure_status(status.message()))
            {
                let _disconnected = sink.send(encoded).await;
            }

            let _disconnected = sink.send(normal_close()).await;
            return;
        }
    };

    // Read and write concurrently, because a command may block on output before it reads more
    // input.
    let reading = async {
        while let Some(Ok(received)) = source.next().await
            && !received.is_close()
        {
            if let Some(client_input) =
                parse_client_message(&decode_base64_message(protocol, received))
            {
                let _ended = input.send(exec_input(client_input)).await;
            }
        }
    };

    let writing = async {
        // After the client has closed the connection, its last input may still be unread.
        if write_output(sink, protocol, &mut outputs).await.is_err() {
            discard_output(&mut outputs).await;
        }
    };

    tokio::select! {
        () = reading => {}
        () = writing => return,
    }

    if has_stdin {
        detach(input, &mut outputs).await;
    }
}

/// Sends a session's output and final status to a WebSocket client.
async fn write_output(
    sink: &mut SplitSink<Socket, Message>,
    protocol: &str,
    outputs: &mut Outputs,
) -> Result<(), tokio_tungstenite::tungstenite::Error> {
    let mut bytes_since_pong = 0;
    loop {
        let OutputChunk { channel, data, is_last } = next_output(outputs).await;

        bytes_since_pong += data.len();
        if bytes_since_pong >= PONG_INTERVAL_BYTES {
            sink.send(Message::Pong(Bytes::new())).await?;
            bytes_since_pong = 0;
        }

        if let Some(encoded) = encode_output(protocol, channel, &data) {
            sink.send(encoded).await?;
        }
        if is_last {
            return sink.send(normal_close()).await;
        }
    }
}

/// Encodes output as a WebSocket message. Returns `None` for a success status under a protocol
/// older than v4.
fn encode_output(protocol: &str, channel: u8, data: &[u8]) -> Option<Message> {
    if channel != ERROR || protocol.starts_with('v') {
        return Some(upgrade::encode_message(protocol, Some(channel), data));
    }

    let status = apimachinery::codec::json::parse(data).ok()?;
    let error_text = status["message"].text();
    (!error_text.is_empty())
        .then(|| upgrade::encode_message(protocol, Some(channel), error_text.as_bytes()))
}

/// Decodes a client message of a base64 subprotocol to the binary form.
fn decode_base64_message(protocol: &str, message: Message) -> Message {
    let Message::Text(text) = &message else { return message };
    let Some(digit) = text.as_bytes().first().filter(|_| protocol.contains("base64.")) else {
        return message;
    };

    let data = STANDARD.decode(&text.as_bytes()[1..]).unwrap_or_default();
    Message::Binary([&[digit.wrapping_sub(b'0')], data.as_slice()].concat().into())
}

/// Builds the normal close frame. Clients treat any other close code as a failure.
fn normal_close() -> Message {
    Message::Close(Some(CloseFrame { code: CloseCode::Normal, reason: Utf8Bytes::default() }))
}

/// Parses a client message. Returns `None` for an unknown channel or malformed data.
pub(crate) fn parse_client_message(message: &Message) -> Option<Input> {
    let data: Bytes = match message {
        Message::Binary(data) => data.clone(),
        Message::Text(text) => Bytes::from(Utf8Bytes::clone(text).as_str().to_owned()),
        _ => return None,
    };

    let channel = *data.first()?;
    let data = data.slice(1..);
    match channel {
        STDIN => Some(Input::Stdin(data)),
        RESIZE => parse_resize(&data),
        CLOSE if data.first() == Some(&STDIN) => Some(Input::StdinClosed(true)),
        _ => None,
    }
}

fn parse_resize(data: &[u8]) -> Option<Input> {
    let size = apimachinery::codec::json::parse(data).ok()?;
    let dimension = |key: &str| size.int_at(&[key]).and_then(|n| u32::try_from(n).ok());
    Some(Input::Resize(Resize { width: dimension("Width")?, height: dimension("Height")? }))
}

/// Serves a SPDY connection. The session outlives it, to deliver the stdin that is still queued.
async fn serve_spdy(io: impl AsyncRead + AsyncWrite, remote: RemoteCommand) {
    let (streams_tx, streams_rx) = oneshot::channel();
    let (session_alive, session_ended) = oneshot::channel::<()>();

    let connection = spdy::serve(io, |streams| async move {
        drop(streams_tx.send(streams));
        let _sender_dropped = session_ended.await;
    });
    let session = async move {
        if let Ok(streams) = streams_rx.await {
            relay_streams(remote, streams).await;
        }
        drop(session_alive);
    };

    if let (Err(error), ()) = futures::future::join(connection, session).await {
        tracing::debug!(%error, "remote command session failed");
    }
}

/// Waits for the client's SPDY streams, then relays them until the command exits or the client
/// disconnects.
async fn relay_streams(remote: RemoteCommand, mut opened: mpsc::Receiver<Stream>) {
    let start = &remote.start;
    let has_stdin = start.stdin;
    let required: Vec<&str> = [
        ("error", true),
        ("stdin", start.stdin),
        ("stdout", start.stdout),
        ("stderr", start.stderr && !start.tty),
        ("resize", start.tty),
    ]
    .into_iter()
    .filter_map(|(name, required)| required.then_some(name))
    .collect();

    let mut streams: Vec<Stream> = Vec::new();
    let has_stream = |streams: &[Stream], name: &str| {
        streams.iter().any(|stream| stream.header("streamtype") == name)
    };

    while !required.iter().all(|name| has_stream(&streams, name)) {
        match tokio::time::timeout(STREAM_CREATION_TIMEOUT, opened.recv()).await {
            Ok(Some(stream)) => streams.push(stream),
            Ok(None) | Err(_) => return,
        }
    }

    let stream_ids: Vec<(String, u32)> =
        streams.iter().map(|s| (s.header("streamtype").to_owned(), s.id)).collect();
    let Some(frames) = streams.first().map(|stream| stream.frames.clone()) else { return };
    let stream_id = |name: &str| {
        stream_ids.iter().find(|(kind, _)| kind == name).map(|(_, stream_id)| *stream_id)
    };

    let session = async {
        match remote.run().await {
            Err(status) => {
                send_data(&frames, stream_id("error"), &failure_status(status.message())).await
            }
            Ok((input, mut outputs)) => {
                let reading =
                    streams.into_iter().map(|stream| forward_input(stream, input.clone()));
                let reading = futures::future::join_all(reading);

                let writing = async {
                    loop {
                        let OutputChunk { channel, data, is_last } =
                            next_output(&mut outputs).await;
                        let name = match channel {
                            STDOUT => "stdout",
                            STDERR => "stderr",
                            _ => "error",
                        };
                        send_data(&frames, stream_id(name), &data).await;

                        if is_last {
                            return;
                        }
                    }
                };

                let disconnected = async {
                    reading.await;
                    frames.closed().await;
                };

                tokio::select! {
                    () = writing => return,
                    () = disconnected => {}
                }

                if has_stdin {
                    detach(input, &mut outputs).await;
                }
            }
        }
    };

    session.await;
    for (_, stream_id) in &stream_ids {
        // The client may have disconnected.
        let _disconnected = frames.send(spdy::final_data_frame(*stream_id, &[])).await;
    }
}

async fn send_data(frames: &mpsc::Sender<Vec<u8>>, stream: Option<u32>, data: &[u8]) {
    if let Some(id) = stream {
        // If the client has disconnected, the session ends on its own.
        let _disconnected = frames.send(spdy::data_frame(id, data)).await;
    }
}

/// Forwards a `stdin` or `resize` stream to the command.
async fn forward_input(mut stream: Stream, input: mpsc::Sender<ExecInput>) {
    let is_resize_stream = stream.header("streamtype") == "resize";
    if !is_resize_stream && stream.header("streamtype") != "stdin" {
        return;
    }

    let mut line = Vec::new();
    while let Some(data) = stream.input.recv().await {
        if !is_resize_stream {
            if input.send(exec_input(Input::Stdin(data))).await.is_err() {
                return;
            }
            continue;
        }

        // Resize messages are newline-delimited JSON, independent of frame boundaries.
        line.extend_from_slice(&data);
        while let Some(end) = line.iter().position(|byte| *byte == b'\n') {
            let rest = line.split_off(end + 1);
            let size = parse_resize(&std::mem::replace(&mut line, rest));
            if let Some(size) = size
                && input.send(exec_input(size)).await.is_err()
            {
                return;
            }
        }

        if line.len() > MAX_RESIZE_BYTES {
            return;
        }
    }

    if !is_resize_stream {
        // The command may have exited.
        let _ended = input.send(exec_input(Input::StdinClosed(true))).await;
    }
}

/// Builds the `Status` that reports the command's exit code.
fn exit_status(code: i32) -> Vec<u8> {
    let mut status = Value::Object(Map::default());
    status.set("metadata", Value::Object(Map::default()));

    if code == 0 {
        status.set("status", "Success");
        return status.to_bytes();
    }

    status.set("status", "Failure");
    status.set("reason", "NonZeroExitCode");
    status
        .set("message", format!("command terminated with non-zero exit code: exit status {code}"));

    let mut cause = Value::Object(Map::default());
    cause.set("reason", "ExitCode");
    cause.set("message", code.to_string());
    status.set_at(&["details", "causes"], Value::Array(vec![cause]));

    status.to_bytes()
}

fn failure_status(message: &str) -> Vec<u8> {
    let message = format!("error executing command in container: {message}");
    ApiError::Internal(message).to_status().to_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_channels_map_to_exec_input() {
        let read = |bytes: &'static [u8]| {
            parse_client_message(&Message::Binary(Bytes::from_static(bytes)))
        };
        assert_eq!(read(b"\0ab"), Some(Input::Stdin(Bytes::from_static(b"ab"))));

        let size = Resize { width: 80, height: 24 };
        assert_eq!(read(b"\x04{\"Width\":80,\"Height\":24}"), Some(Input::Resize(size)));
        assert_eq!(read(b"\xff\0"), Some(Input::StdinClosed(true)));

        for nothing in [&b""[..], b"\x01x", b"\x04{", b"\x04{\"Width\":-1,\"Height\":2}", b"\xff"] {
            assert_eq!(read(nothing), None, "{nothing:?}");
        }
    }

    #[test]
    fn pre_v4_clients_receive_only_errors() {
        let old = |data: &[u8]| encode_output("channel.k8s.io", ERROR, data);
        assert_eq!(old(&exit_status(0)), None);

        let error_text = b"\x03command terminated with non-zero exit code: exit status 3";
        assert_eq!(old(&exit_status(3)), Some(Message::Binary(Bytes::from_static(error_text))));

        let text = decode_base64_message("base64.channel.k8s.io", Message::Text("0YWI=".into()));
        assert_eq!(parse_client_message(&text), Some(Input::Stdin(Bytes::from_static(b"ab"))));
    }

    #[test]
    fn status_reports_exit_code() {
        let text = |code| String::from_utf8(exit_status(code)).unwrap();
        assert!(text(0).contains(r#""status":"Success""#));
        assert!(
            text(3).contains(r#""causes":[{"message":"3","reason":"ExitCode"}]"#),
            "{}",
            text(3)
        );
    }
}
