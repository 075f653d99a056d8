//! The WebSocket of a shell in a container. `assets/js/shell.js` is the other end.
//!
//! Binary messages carry the terminal's bytes. The browser sends a `Control` as a text message, and
//! the console sends one text message that says why the session ended.

use futures::{SinkExt as _, StreamExt as _, stream};
use serde::Deserialize;
use tokio::sync::{Semaphore, mpsc};
use tokio_tungstenite::tungstenite::Message;
use wire::apiserver::ExecInput;
use wire::apiserver::exec_input::{Input, Resize, Start};
use wire::apiserver::exec_output::Output;
use wire::apiserver::node_client::NodeClient;

use crate::cluster::{ClusterSession, describe_error};
use crate::security::Tokens;
use crate::websocket::{self, WebSocket};

const START_SHELL: &str =
    "export TERM=xterm-256color; command -v bash >/dev/null && exec bash; exec sh";

/// Output pauses while the browser has this many messages to draw. WebSockets in a browser have no
/// flow control, so a flood would otherwise exhaust its memory.
const MAX_UNDRAWN_MESSAGES: usize = 16;

const INPUT_QUEUE_SIZE: usize = 16;

/// The first message from the browser.
#[derive(Deserialize)]
struct Target {
    namespace: String,
    pod: String,
    container: String,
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
    let start = Start {
        namespace: target.namespace,
        pod: target.pod,
        container: target.container,
        command: ["sh", "-c", START_SHELL].map(str::to_owned).into(),
        stdin: true,
        stdout: true,
        tty: true,
        hang_up: true,
        ..Start::default()
    };
    let requests = stream::iter([Input::Start(start)])
        .chain(stream::poll_fn(move |context| pending.poll_recv(context)))
        .map(|input| ExecInput { input: Some(input) });

    let mut client = NodeClient::new(cluster.connection.channel.clone());
    let (mut sink, mut messages) = (&mut socket).split();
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

    let write_browser = async {
        let mut outputs = match client.exec(requests).await {
            Ok(outputs) => outputs.into_inner(),
            Err(status) => return ShellEnd::NotStarted(status.into()),
        };

        loop {
            let output = outputs.message().await.map(|message| message?.output);
            let data = match output {
                Ok(Some(Output::Stdout(data) | Output::Stderr(data))) => data,
                Ok(Some(Output::ExitCode(code))) => return ShellEnd::Exited(code),
                Ok(None) => return ShellEnd::Disconnected(None),
                Err(status) => return ShellEnd::Disconnected(Some(status.into())),
            };

            // The semaphore stays open, and the other half notices when the browser leaves.
            if let Ok(permit) = window.acquire().await {
                permit.forget();
                let _ = sink.send(Message::Binary(data)).await;
            }
        }
    };

    let end = tokio::select! {
        () = read_browser => return,
        end = write_browser => end,
    };
    drop((sink, messages));
    websocket::close(&mut socket, &end.describe()).await;
}

enum ShellEnd {
    NotStarted(client::Error),
    Exited(i32),
    Disconnected(Option<client::Error>),
}

impl ShellEnd {
    fn describe(&self) -> String {
        match self {
            Self::NotStarted(error) if error.to_string().contains("executable file not found") => {
                "This image has no shell. Use 'kubectl debug' to add a container that has one."
                    .to_owned()
            }
            Self::NotStarted(error) => describe_error(error),
            Self::Exited(code) => format!("The shell exited with code {code}."),
            Self::Disconnected(error) => {
                let cause = error.as_ref().map_or("the node closed it".to_owned(), describe_error);
                format!("The session was interrupted, which ends the shell.\nCause: {cause}")
            }
        }
    }
}
