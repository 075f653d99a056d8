//! The WebSocket of a shell in a container. `assets/js/shell.js` is the other end.
//!
//! Binary messages carry the terminal's bytes. The browser sends a `Control` as a text message, and
//! the console sends one text message that says why the session ended.

use std::time::Duration;

use futures::{FutureExt as _, SinkExt as _, StreamExt as _, stream};
use serde::Deserialize;
use tokio::sync::{Semaphore, SetOnce, mpsc};
use tokio_tungstenite::tungstenite::Message;
use tokio_util::sync::CancellationToken;
use wire::apiserver::ExecInput;
use wire::apiserver::exec_input::{Input, Resize, Start};
use wire::apiserver::exec_output::Output;
use wire::apiserver::node_client::NodeClient;

use crate::cluster::{ClusterSession, describe_error};
use crate::security::Tokens;
use crate::websocket::{self, WebSocket};

/// Reports its process ID in a sequence that a terminal ignores.
const START_SHELL: &str = r"printf '\033]7770;%s\007' $$; export TERM=xterm-256color;
    command -v bash >/dev/null && exec bash; exec sh";

/// Output pauses while the browser has this many messages to draw. WebSockets in a browser have no
/// flow control, so a flood would otherwise exhaust its memory.
const MAX_UNDRAWN_MESSAGES: usize = 16;

/// How long the session of a closed dialog waits for the watchdog, which may not have started yet.
const HANG_UP_TIMEOUT: Duration = Duration::from_secs(10);

const INPUT_QUEUE_SIZE: usize = 16;

/// The first message from the browser.
#[derive(Deserialize)]
struct Target {
    namespace: String,
    pod: String,
    container: String,
}

impl Target {
    fn start(&self, script: &str) -> Start {
        Start {
            namespace: self.namespace.clone(),
            pod: self.pod.clone(),
            container: self.container.clone(),
            command: ["sh", "-c", script].map(str::to_owned).into(),
            stdout: true,
            ..Start::default()
        }
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum Control {
    Resize {
        width: u32,
        height: u32,
    },
    /// The terminal has drawn one message.
    Drawn,
}

/// Authenticates the browser, and runs a shell until it exits or the browser disconnects.
pub(crate) async fn serve(mut socket: WebSocket, tokens: &Tokens, cluster: &ClusterSession) {
    let Some(target) = websocket::authenticate::<Target>(&mut socket, tokens).await else { return };

    let (inputs, mut pending) = mpsc::channel(INPUT_QUEUE_SIZE);
    let start = Start { stdin: true, tty: true, ..target.start(START_SHELL) };
    let requests = stream::iter([Input::Start(start)])
        .chain(stream::poll_fn(move |context| pending.poll_recv(context)))
        .map(|input| ExecInput { input: Some(input) });

    let mut client = NodeClient::new(cluster.connection.channel.clone());
    let process_id = SetOnce::new();
    let (mut sink, mut messages) = socket.split();
    let window = Semaphore::new(MAX_UNDRAWN_MESSAGES);

    let read_browser = async {
        while let Some(Ok(message)) = messages.next().await {
            let input = match message {
                Message::Binary(data) => Input::Stdin(data),
                other => match serde_json::from_slice(&other.into_data()) {
                    Ok(Control::Resize { width, height }) => {
                        Input::Resize(Resize { width, height })
                    }
                    Ok(Control::Drawn) => {
                        window.add_permits(1);
                        continue;
                    }
                    Err(_) => continue,
                },
            };

            // This fails only if the session has ended, which the other half reports.
            let _ = inputs.send(input).await;
        }
    };

    let ended = CancellationToken::new();
    let _end_on_return = ended.drop_guard_ref();

    let read_and_end = async {
        read_browser.await;
        window.close();
        ended.cancel();
        tokio::time::sleep(HANG_UP_TIMEOUT).await;
    };

    let watchdog = async {
        let id = *process_id.wait().await;
        if let Err(error) = run_watchdog(cluster, &target, id, ended.clone()).await {
            tracing::debug!(%error, "lost the watchdog of a shell");
        }
        ended.cancelled().await;
    };

    let write_browser = async {
        let mut outputs = client.exec(requests).await?.into_inner();
        loop {
            let data = match outputs.message().await?.and_then(|message| message.output) {
                Some(Output::Stdout(data) | Output::Stderr(data)) => data,
                Some(Output::ExitCode(code)) => return Ok(Some(code)),
                None => return Ok(None),
            };

            if !process_id.initialized() {
                let _ = parse_process_id(&data).map(|id| process_id.set(id));
            }

            // Both fail only once the browser has left, which the other half handles.
            if let Ok(permit) = window.acquire().await {
                permit.forget();
                let _ = sink.send(Message::Binary(data)).await;
            }
        }
    };

    let result = tokio::select! {
        () = read_and_end => return,
        () = watchdog => return,
        result = write_browser => result,
    };
    let _ = sink.send(Message::text(describe_end(result))).await;
}

fn parse_process_id(output: &[u8]) -> Option<u32> {
    let output = String::from_utf8_lossy(output);
    output.split_once("\x1b]7770;")?.1.split_once('\x07')?.0.parse().ok()
}

/// Runs a second process in the container, which sends SIGHUP to the shell `id` once `ended` is
/// cancelled or the connection is lost.
///
/// When a client disconnects, the runtime leaves a terminal open, but closes a plain stdin.
async fn run_watchdog(
    cluster: &ClusterSession,
    target: &Target,
    id: u32,
    ended: CancellationToken,
) -> Result<(), tonic::Status> {
    let start = Start { stdin: true, ..target.start(&format!("read _; kill -HUP {id}")) };
    let close = ended.cancelled_owned().map(|()| Input::StdinClosed(true));
    let requests = stream::iter([Input::Start(start)])
        .chain(stream::once(close))
        .map(|input| ExecInput { input: Some(input) });

    let mut client = NodeClient::new(cluster.connection.channel.clone());
    let mut outputs = client.exec(requests).await?;

    while outputs.get_mut().message().await?.is_some() {}
    Ok(())
}

fn describe_end(result: Result<Option<i32>, client::Error>) -> String {
    match result {
        Ok(Some(code)) => format!("The shell exited with code {code}."),
        Ok(None) => "The connection to the container was lost.".to_owned(),
        Err(error) if error.to_string().contains("executable file not found") => {
            "This image has no shell. Use 'kubectl debug' to add a container that has one."
                .to_owned()
        }
        Err(error) => describe_error(&error),
    }
}
