//! The protocol of `pods/portforward`. Each forwarded connection uses one data stream and one error
//! stream.
//!
//! Three transports are supported: SPDY tunnelled through a WebSocket (current kubectl, KEP-4006),
//! plain SPDY (older kubectl), and WebSocket channels, two for each port in the query.

use std::collections::HashMap;

use apimachinery::error::ApiError;
use bytes::Bytes;
use daemon::Channel;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{SinkExt as _, StreamExt as _};
use hyper::upgrade::OnUpgrade;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_tungstenite::tungstenite::Message;
use wire::apiserver::PortForwardInput;
use wire::apiserver::node_client::NodeClient;
use wire::apiserver::port_forward_input::{Input, Start};

use super::spdy::{self, Stream};
use super::upgrade::{self, Socket, Tunnel, UpgradeProtocol};

const TUNNEL_PROTOCOL: &str = "SPDY/3.1+portforward.k8s.io";

/// The supported WebSocket subprotocols, in order of preference.
pub const WEBSOCKET_PROTOCOLS: [&str; 3] =
    [TUNNEL_PROTOCOL, "v4.channel.k8s.io", "portforward.k8s.io"];

/// The supported protocols over SPDY.
pub const SPDY_PROTOCOLS: [&str; 1] = ["portforward.k8s.io"];

const MAX_QUEUED_FRAMES: usize = 16;

/// Maximum number of ports on a channel-based WebSocket. Each port needs two channel numbers.
const MAX_PORTS: usize = 100;

/// The target pod and the client for its node agent.
#[derive(Clone)]
pub struct ForwardTarget {
    /// The agent of the pod's node.
    pub agent: NodeClient<Channel>,
    /// The pod's namespace.
    pub namespace: String,
    /// The pod's name.
    pub pod: String,
    /// The pod's UID, which tells it from a successor of the same name.
    pub uid: String,
}

impl ForwardTarget {
    /// Forwards connections until the client disconnects. `ports` is only for [`uses_channels`].
    pub fn serve(
        self,
        negotiated: UpgradeProtocol,
        on_upgrade: OnUpgrade,
        ports: Vec<u16>,
    ) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let Some(io) = upgrade::wait_for_upgrade(on_upgrade).await else { return };
            let result = match negotiated {
                UpgradeProtocol::Spdy { .. } => {
                    spdy::serve(io, |streams| serve_stream_pairs(self, streams)).await
                }
                UpgradeProtocol::WebSocket { protocol: TUNNEL_PROTOCOL, .. } => {
                    let tunnel = Tunnel::new(upgrade::accept_websocket(io).await);
                    spdy::serve(tunnel, |streams| serve_stream_pairs(self, streams)).await
                }
                UpgradeProtocol::WebSocket { .. } => {
                    serve_channels(upgrade::accept_websocket(io).await, &ports, &self).await;
                    Ok(())
                }
            };

            if let Err(error) = result {
                tracing::debug!(%error, "port-forward session failed");
            }
        })
    }
}

/// Returns whether the transport is WebSocket channels, for which the query names the ports.
pub fn uses_channels(negotiated: &UpgradeProtocol) -> bool {
    matches!(negotiated, UpgradeProtocol::WebSocket { protocol, .. } if *protocol != TUNNEL_PROTOCOL)
}

/// Parses the values of the `ports` query parameter. Each may be a comma-separated list.
///
/// # Errors
///
/// Returns 400 if a port is invalid, or if there are none or too many.
pub fn parse_ports(values: &[String]) -> Result<Vec<u16>, ApiError> {
    let port_strings: Vec<&str> =
        values.iter().flat_map(|t| t.split(',')).filter(|t| !t.is_empty()).collect();

    if port_strings.is_empty() || port_strings.len() > MAX_PORTS {
        return Err(ApiError::BadRequest(format!(
            "query parameter \"ports\" is required, with at most {MAX_PORTS} ports"
        )));
    }

    port_strings.into_iter().map(parse_port).collect()
}

fn parse_port(text: &str) -> Result<u16, ApiError> {
    let invalid_port = || ApiError::BadRequest(format!("unable to parse {text:?} as a port"));
    text.parse().ok().filter(|port| *port > 0).ok_or_else(invalid_port)
}

/// The writer for one stream or channel to the client.
struct StreamWriter {
    id: StreamId,
    frames: mpsc::Sender<Vec<u8>>,
}

#[derive(Clone, Copy)]
enum StreamId {
    Stream(u32),
    Channel(u8),
}

impl StreamWriter {
    /// Sends data. Returns `false` if the client has disconnected.
    async fn send(&self, bytes: &[u8]) -> bool {
        let frame = match self.id {
            StreamId::Stream(id) => spdy::data_frame(id, bytes),
            StreamId::Channel(channel_number) => [&[channel_number], bytes].concat(),
        };
        self.frames.send(frame).await.is_ok()
    }

    /// Closes the stream. WebSocket channels cannot be closed individually.
    async fn close(&self) {
        if let StreamId::Stream(id) = self.id {
            // The client may have disconnected.
            let _disconnected = self.frames.send(spdy::final_data_frame(id, &[])).await;
        }
    }
}

impl Stream {
    fn writer(&self) -> StreamWriter {
        StreamWriter { id: StreamId::Stream(self.id), frames: self.frames.clone() }
    }
}

/// Pairs data and error streams by request ID and serves each pair, until the client stops opening
/// streams.
async fn serve_stream_pairs(target: ForwardTarget, mut streams: mpsc::Receiver<Stream>) {
    let mut unpaired: HashMap<String, Stream> = HashMap::new();
    let mut running = FuturesUnordered::new();
    loop {
        tokio::select! {
            stream = streams.recv() => {
                let Some(stream) = stream else { return };
                if unpaired.len() + running.len() >= spdy::MAX_STREAMS {
                    return;
                }
                let request_id = stream.header("requestid").to_owned();
                match (unpaired.remove(&request_id), stream.header("streamtype")) {
                    (Some(error), "data") if error.header("streamtype") == "error" => {
                        running.push(serve_stream_pair(target.clone(), stream, error));
                    }
                    (Some(data), "error") if data.header("streamtype") == "data" => {
                        running.push(serve_stream_pair(target.clone(), data, stream));
                    }
                    _ => {
                        unpaired.insert(request_id, stream);
                    }
                }
            }
            Some(()) = running.next() => {}
        }
    }
}

async fn serve_stream_pair(target: ForwardTarget, stream: Stream, error: Stream) {
    let data = stream.writer();
    let errors = error.writer();
    match parse_port(stream.header("port")) {
        Ok(port) => tokio::select! {
            () = forward(target, port, stream.input, data, errors) => {}
            // kubectl waits for the error stream to close, and would treat any text on it as fatal
            // to the whole session.
            _reset = stream.reset_signal => error.writer().close().await,
        },
        Err(error) => {
            errors.send(error.message().as_bytes()).await;
            errors.close().await;
            data.close().await;
        }
    }
}

/// Forwards one connection, reports any failure on the error stream, and closes both streams.
async fn forward(
    target: ForwardTarget,
    port: u16,
    input: mpsc::Receiver<Bytes>,
    data: StreamWriter,
    error: StreamWriter,
) {
    let pod = target.pod.clone();
    let uid = target.uid.clone();
    if let Err(status) = relay_connection(target, port, input, &data).await {
        let text =
            format!("error forwarding port {port} to pod {pod}, uid {uid}: {}", status.message());
        error.send(text.as_bytes()).await;
    }

    error.close().await;
    data.close().await;
}

async fn relay_connection(
    mut target: ForwardTarget,
    port: u16,
    input: mpsc::Receiver<Bytes>,
    data: &StreamWriter,
) -> Result<(), tonic::Status> {
    let start = Start {
        namespace: target.namespace,
        pod: target.pod,
        uid: target.uid,
        port: u32::from(port),
    };

    let message = |input| PortForwardInput { input: Some(input) };
    let first = futures::stream::iter([message(Input::Start(start))]);
    let rest = ReceiverStream::new(input).map(move |bytes| message(Input::Data(bytes)));

    // Ending the request stream signals that the client has finished sending.
    let mut output = target.agent.port_forward(first.chain(rest)).await?.into_inner();
    while let Some(chunk) = output.message().await? {
        if !data.send(&chunk.data).await {
            return Ok(());
        }
    }

    Ok(())
}

/// Serves a channel-based WebSocket. Channel 2n carries the data of the nth port and 2n+1 its
/// errors. Each starts with the port number.
async fn serve_channels(socket: Socket, ports: &[u16], target: &ForwardTarget) {
    let (mut sink, mut source) = socket.split();
    let (frames, mut outgoing) = mpsc::channel::<Vec<u8>>(MAX_QUEUED_FRAMES);
    let mut inputs = Vec::new();
    let mut running = FuturesUnordered::new();
    for (channel_number, port) in (0_u8..).step_by(2).zip(ports) {
        let (sender, input) = mpsc::channel(MAX_QUEUED_FRAMES);
        let writer = |channel_number| StreamWriter {
            id: StreamId::Channel(channel_number),
            frames: frames.clone(),
        };
        let data = writer(channel_number);
        let error = writer(channel_number + 1);
        let target = target.clone();
        let port = *port;

        running.push(async move {
            if data.send(&port.to_le_bytes()).await && error.send(&port.to_le_bytes()).await {
                forward(target, port, input, data, error).await;
            }
        });

        inputs.push(sender);
    }
    drop(frames);
    let reading = async {
        while let Some(Ok(message)) = source.next().await {
            let data = match message {
                Message::Binary(data) => data,
                Message::Close(_) => return,
                _ => continue,
            };

            let channel = data.first().copied().unwrap_or(u8::MAX);
            if let (0, Some(input)) = (channel % 2, inputs.get(usize::from(channel / 2))) {
                // Data for a closed connection is dropped.
                let _ended = input.send(data.slice(1..)).await;
            }
        }
    };
    let writing = async {
        while let Some(frame) = outgoing.recv().await {
            if sink.send(Message::Binary(frame.into())).await.is_err() {
                return;
            }
        }

        let _disconnected = sink.close().await;
    };
    let forwarding = async { while running.next().await.is_some() {} };
    tokio::select! {
        () = reading => {}
        ((), ()) = futures::future::join(writing, forwarding) => {}
    }

    // Dropping the connections to the pod must not wait for a slow client.
    drop(running);
    upgrade::close_websocket(sink, source).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_parse_from_repeated_or_comma_separated_values() {
        let read = |values: &[&str]| {
            let values = Vec::from_iter(values.iter().map(ToString::to_string));
            parse_ports(&values).map_err(|error| error.status().0)
        };

        assert_eq!(read(&["80", "81,82"]), Ok(vec![80, 81, 82]));
        for invalid_ports in [&[][..], &[""], &["0"], &["x"], &["70000"]] {
            assert_eq!(read(invalid_ports), Err(400), "{invalid_ports:?}");
        }
    }
}
