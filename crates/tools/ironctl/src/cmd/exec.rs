//! `ironclad exec` and `ironclad attach`: connect a terminal or pipes to a container.

use std::os::fd::AsFd as _;
use std::process::ExitCode;

use anyhow::{Context as _, bail};
use rustix::termios::{OptionalActions, Termios, isatty, tcgetattr, tcgetwinsize, tcsetattr};
use shell::command;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use wire::apiserver::exec_input::{Input, Resize, Start};
use wire::apiserver::exec_output::Output;
use wire::apiserver::{ExecInput, ExecOutput};

use crate::context::{ClusterFlags, Session, default_container};
use daemon::block_on;

const CHUNK_BYTES: usize = 32 << 10;
const INPUT_QUEUE_SIZE: usize = 16;

/// Arguments of `exec`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  ironclad exec web-0 -- env
  ironclad exec -it deploy/web -c app -- sh
  echo hello | ironclad exec -i web-0 -- cat

The exit code is the command's.")]
pub struct ExecArgs {
    #[command(flatten)]
    common: StreamArgs,
    /// The command to run, with its arguments
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<String>,
}

/// Arguments of `attach`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  ironclad attach -it shell")]
pub struct AttachArgs {
    #[command(flatten)]
    common: StreamArgs,
}

#[derive(Debug, clap::Args)]
struct StreamArgs {
    #[command(flatten)]
    target: ClusterFlags,
    /// A pod name, or TYPE/NAME of a workload
    #[arg(value_name = "POD | KIND/NAME")]
    object: String,
    /// Container name [default: the first container]
    #[arg(long, short)]
    container: Option<String>,
    /// Pass standard input to the container
    #[arg(long, short = 'i')]
    stdin: bool,
    /// Allocate a TTY
    #[arg(long, short)]
    tty: bool,
}

/// Puts the terminal in raw mode, and restores it when dropped.
struct RawModeGuard(Termios);

impl RawModeGuard {
    fn enable() -> anyhow::Result<Self> {
        let stdin = std::io::stdin();
        let original = tcgetattr(stdin.as_fd()).context("cannot read the terminal's settings")?;
        let mut raw = original.clone();
        raw.make_raw();
        tcsetattr(stdin.as_fd(), OptionalActions::Now, &raw)
            .context("cannot set up the terminal")?;

        Ok(Self(original))
    }
}

impl Drop for RawModeGuard {
    fn drop(&mut self) {
        if let Err(error) = tcsetattr(std::io::stdin().as_fd(), OptionalActions::Now, &self.0) {
            eprintln!("failed to restore the terminal settings: {error}");
        }
    }
}

/// Runs `exec`.
pub(crate) fn exec(args: &ExecArgs) -> anyhow::Result<ExitCode> {
    block_on(run(&args.common, Some(&args.command)))
}

/// Runs `attach`.
pub(crate) fn attach(args: &AttachArgs) -> anyhow::Result<ExitCode> {
    block_on(run(&args.common, None))
}

/// Streams one session: an exec of `command`, or an attach if it is `None`. Returns the command's
/// exit code.
async fn run(args: &StreamArgs, command: Option<&Vec<String>>) -> anyhow::Result<ExitCode> {
    let session = Session::open(&args.target).await?;
    let pod = session.resolve_pod(std::slice::from_ref(&args.object)).await?;
    let phase = pod.str_at(&["status", "phase"]).unwrap_or_default();
    if matches!(phase, "Succeeded" | "Failed") {
        let action = if command.is_some() { "exec into" } else { "attach to" };
        bail!(
            "cannot {action} a container in a completed pod; current phase is {phase}. Read its \
             output with '{}'.",
            command!(
                "ironclad logs -n {} {}",
                apimachinery::meta::namespace(&pod),
                apimachinery::meta::name(&pod)
            )
        );
    }

    let is_terminal = isatty(std::io::stdin().as_fd());
    let tty = args.tty && args.stdin && is_terminal;
    if args.tty && args.stdin && !is_terminal {
        eprintln!("Unable to use a TTY - input is not a terminal or the right kind of file");
    }
    let start = Start {
        namespace: apimachinery::meta::namespace(&pod).to_owned(),
        pod: apimachinery::meta::name(&pod).to_owned(),
        uid: String::new(),
        container: default_container(&pod, args.container.as_deref()),
        command: command.cloned().unwrap_or_default(),
        stdin: args.stdin,
        stdout: true,
        stderr: !tty,
        tty: tty || (args.tty && !args.stdin),
        ..Start::default()
    };

    let code = stream(&session, start).await?;
    if code != 0 {
        eprintln!("command terminated with exit code {code}");
    }
    Ok(ExitCode::from(u8::try_from(code).unwrap_or(1)))
}

/// Connects this process's streams to a command, or attaches if there is none. Returns its exit code.
pub(super) async fn stream(session: &Session, start: Start) -> anyhow::Result<i32> {
    let is_attach = start.command.is_empty();
    let has_stdin = start.stdin;
    let tty = start.tty && has_stdin;

    let (sender, inputs) = mpsc::channel(INPUT_QUEUE_SIZE);
    sender.send(message(Input::Start(start))).await.context("cannot start the session")?;
    let _raw_mode = if tty { Some(RawModeGuard::enable()?) } else { None };
    let mut node_client = session.node_client();
    let stream = ReceiverStream::new(inputs);
    let outputs =
        if is_attach { node_client.attach(stream).await } else { node_client.exec(stream).await };
    let outputs = outputs.map_err(client::Error::from)?.into_inner();
    let ctx = daemon::Context::new(tokio_util::sync::CancellationToken::new());
    if tty {
        ctx.tasks.spawn(forward_terminal_size(sender.clone()));
    }

    // Keep the sender open: closing the stream ends the session.
    let code = tokio::select! {
        code = copy_output(outputs) => code?,
        Err(error) = forward_stdin(&sender), if has_stdin => {
            return Err(error).context("cannot read the standard input");
        }
    };
    drop(sender);

    code.or(is_attach.then_some(0))
        .context("the session ended without an exit code; output may be missing")
}

fn message(input: Input) -> ExecInput {
    ExecInput { input: Some(input) }
}

async fn forward_stdin(sender: &mpsc::Sender<ExecInput>) -> std::io::Result<()> {
    let mut stdin = tokio::io::stdin();
    let mut buffer = vec![0; CHUNK_BYTES];
    loop {
        let input = match stdin.read(&mut buffer).await? {
            0 => Input::StdinClosed(true),
            n => Input::Stdin(buffer[..n].to_vec().into()),
        };

        let is_last = matches!(input, Input::StdinClosed(_));
        if sender.send(message(input)).await.is_err() || is_last {
            return Ok(());
        }
    }
}

/// Sends the terminal size now and on every resize.
async fn forward_terminal_size(sender: mpsc::Sender<ExecInput>) {
    let Ok(mut changed) = signal(SignalKind::window_change()) else { return };
    loop {
        if let Ok(size) = tcgetwinsize(std::io::stdin().as_fd()) {
            let width = size.ws_col.into();
            let height = size.ws_row.into();
            if sender.send(message(Input::Resize(Resize { width, height }))).await.is_err() {
                return;
            }
        }

        if changed.recv().await.is_none() {
            return;
        }
    }
}

/// Copies the session's output to stdout and stderr, and returns the exit code if one arrives.
async fn copy_output(mut outputs: tonic::Streaming<ExecOutput>) -> anyhow::Result<Option<i32>> {
    let mut stdout = tokio::io::stdout();
    let mut stderr = tokio::io::stderr();
    while let Some(output) = outputs.message().await.map_err(client::Error::from)? {
        match output.output {
            Some(Output::Stdout(data)) => {
                stdout.write_all(&data).await?;
                stdout.flush().await?;
            }
            Some(Output::Stderr(data)) => {
                stderr.write_all(&data).await?;
                stderr.flush().await?;
            }
            Some(Output::ExitCode(code)) => return Ok(Some(code)),
            None => {}
        }
    }

    Ok(None)
}
