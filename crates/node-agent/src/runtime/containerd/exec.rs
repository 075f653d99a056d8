//! Exec through containerd's native API.
//!
//! An exec is an additional process in the container's task. Its directory holds FIFOs for its
//! standard streams, and an `ExecRecord`, until containerd has deleted the process.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use containerd_client::services::v1::tasks_client::TasksClient;
use containerd_client::services::v1::{
    CloseIoRequest, DeleteProcessRequest, ExecProcessRequest, GetRequest, KillRequest,
    ResizePtyRequest, StartRequest, WaitRequest,
};
use containerd_client::types::v1::Status as ProcessStatus;
use nix::errno::Errno;
use nix::sys::signal::Signal;
use nix::sys::stat::Mode;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::net::unix::pipe;
use tonic::transport::Channel;
use tonic::{Request, Status};

use super::containers::get_container;
use super::{CALL_TIMEOUT, status_message, with_namespace};
use crate::runtime::Error;

/// Starts the ID of an exec, which is also the name of its directory.
const ID_PREFIX: &str = "exec-";
const RECORD_FILE: &str = "record.json";
const STDIN_FIFO: &str = "in";
const STDOUT_FIFO: &str = "out";
const STDERR_FIFO: &str = "err";

/// How often [`StdinFifo::connect`] looks for the reader.
const READER_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A command to run in a container.
#[derive(Clone, Debug)]
pub struct ExecCommand {
    /// The container ID.
    pub container: String,
    /// The command and its arguments.
    pub args: Vec<String>,
    /// Whether to attach stdin.
    pub stdin: bool,
    /// Whether to allocate a TTY.
    pub tty: bool,
    /// What happens to the command when its client is gone.
    pub on_disconnect: DisconnectAction,
    /// How the command differs from the container's own process.
    pub overrides: ExecOverrides,
}

/// What happens to a command that is still running when its client is gone.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DisconnectAction {
    /// Nothing. This is for a terminal, because closing it would kill the command.
    Ignore,
    /// The command reads the end of its input.
    CloseStdin,
    /// The command gets SIGHUP, and its input or terminal is closed.
    HangUp,
}

/// What the next node agent needs in order to adopt an exec.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct ExecRecord {
    container_id: String,
    on_disconnect: DisconnectAction,
}

/// What an exec does not inherit from its container.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExecOverrides {
    /// Variables that are added or replaced.
    pub environment: BTreeMap<String, String>,
    /// An absolute path in the container.
    pub working_dir: Option<String>,
    /// The user and all of its groups.
    pub user: Option<ExecUser>,
}

/// The `user` of an OCI process.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ExecUser {
    /// The user ID.
    pub uid: u32,
    /// The primary group ID.
    pub gid: u32,
    /// The supplementary group IDs.
    pub additional_gids: BTreeSet<u32>,
}

/// The FIFO of an exec's stdin, until the shim has opened it.
///
/// The shim opens it in the background, perhaps after the command has started. If the input were
/// closed before that, the kernel would discard it, and the command would never see its end.
#[derive(Debug)]
struct StdinFifo {
    path: PathBuf,
    /// Keeps the shim from blocking in its open, and from reading an early end of file.
    _writer: pipe::Sender,
}

impl StdinFifo {
    fn open(path: &Path) -> io::Result<Self> {
        // A write-only open fails while the FIFO has no reader.
        let _reader = pipe::OpenOptions::new().open_receiver(path)?;
        let writer = pipe::OpenOptions::new().open_sender(path)?;

        Ok(Self { path: path.to_owned(), _writer: writer })
    }

    /// Waits until the FIFO has a reader, and returns the end to write to.
    async fn connect(self) -> io::Result<pipe::Sender> {
        loop {
            match pipe::OpenOptions::new().open_sender(&self.path) {
                Err(error) if error.raw_os_error() == Some(Errno::ENXIO as i32) => {
                    tokio::time::sleep(READER_POLL_INTERVAL).await;
                }
                result => return result,
            }
        }
    }
}

/// A running exec process. `finish` and `reap` remove it. If it is dropped instead, it keeps running,
/// and the next node agent adopts it.
#[derive(Debug)]
pub struct ExecProcess {
    tasks: TasksClient<Channel>,
    record: ExecRecord,
    exec_id: String,
    dir: PathBuf,
    /// The process's stdin. Use `ExecProcess::close_stdin` to close it.
    pub stdin: Option<pipe::Sender>,
    /// The process's stdout.
    pub stdout: Option<pipe::Receiver>,
    /// The process's stderr. `None` with a TTY.
    pub stderr: Option<pipe::Receiver>,
}

impl ExecProcess {
    /// Starts a command, with its directory in `parent`.
    ///
    /// # Errors
    /// If the container is not running or the command cannot be started.
    pub async fn start(
        channel: &Channel,
        command: &ExecCommand,
        parent: &Path,
    ) -> anyhow::Result<Self> {
        let spec = exec_spec(channel, command).await?;
        let exec_id = format!("{ID_PREFIX}{:016x}", rand::random::<u64>());
        let record = ExecRecord {
            container_id: command.container.clone(),
            on_disconnect: command.on_disconnect,
        };

        let mut process = Self::new(channel, record, exec_id, parent);
        match process.launch(command, spec).await {
            Ok(()) => Ok(process),
            Err(error) => {
                process.finish().await;
                Err(error)
            }
        }
    }

    /// Returns the execs that an earlier node agent has left in `parent`, with their output open.
    pub(crate) fn adopt_all(channel: &Channel, parent: &Path) -> Vec<Self> {
        let entries = std::fs::read_dir(parent).into_iter().flatten().flatten();
        let ids = entries.filter_map(|entry| entry.file_name().into_string().ok());

        let mut adopted = Vec::new();
        for exec_id in ids.filter(|id| id.starts_with(ID_PREFIX)) {
            let dir = parent.join(&exec_id);
            let text = std::fs::read(dir.join(RECORD_FILE)).unwrap_or_default();

            // The record is written before the process starts, and a power cut ends the process.
            let Ok(record) = serde_json::from_slice(&text) else {
                remove_directory(&dir);
                continue;
            };

            let mut process = Self::new(channel, record, exec_id, parent);
            process.stdout = process.open_output(STDOUT_FIFO).ok();
            process.stderr = process.open_output(STDERR_FIFO).ok();
            adopted.push(process);
        }
        adopted
    }

    fn new(channel: &Channel, record: ExecRecord, exec_id: String, parent: &Path) -> Self {
        Self {
            tasks: TasksClient::new(channel.clone()),
            record,
            dir: parent.join(&exec_id),
            exec_id,
            stdin: None,
            stdout: None,
            stderr: None,
        }
    }

    fn open_output(&self, name: &str) -> io::Result<pipe::Receiver> {
        pipe::OpenOptions::new().open_receiver(self.dir.join(name))
    }

    fn create_fifo(&self, name: &str) -> anyhow::Result<String> {
        let path = self.dir.join(name);
        nix::unistd::mkfifo(&path, Mode::S_IRUSR | Mode::S_IWUSR)
            .context("cannot create a FIFO")?;
        Ok(path.to_string_lossy().into_owned())
    }

    async fn launch(
        &mut self,
        command: &ExecCommand,
        spec: prost_types::Any,
    ) -> anyhow::Result<()> {
        std::fs::create_dir_all(&self.dir).context("cannot create the FIFO directory")?;
        std::fs::write(self.dir.join(RECORD_FILE), serde_json::to_vec(&self.record)?)
            .context("cannot record the command")?;

        let mut request = ExecProcessRequest {
            container_id: self.container_id(),
            exec_id: self.exec_id.clone(),
            stdout: self.create_fifo(STDOUT_FIFO)?,
            terminal: command.tty,
            spec: Some(spec),
            ..ExecProcessRequest::default()
        };
        self.stdout = Some(self.open_output(STDOUT_FIFO).context("cannot open output")?);

        if !command.tty {
            request.stderr = self.create_fifo(STDERR_FIFO)?;
            self.stderr = Some(self.open_output(STDERR_FIFO).context("cannot open error output")?);
        }

        let mut stdin = None;
        if command.stdin {
            request.stdin = self.create_fifo(STDIN_FIFO)?;
            stdin = Some(StdinFifo::open(Path::new(&request.stdin)).context("cannot open input")?);
        }

        self.tasks.exec(with_timeout(request)).await.map_err(status_message)?;
        let start =
            StartRequest { container_id: self.container_id(), exec_id: self.exec_id.clone() };
        self.tasks.start(with_timeout(start)).await.map_err(status_message)?;

        if let Some(fifo) = stdin {
            self.stdin = self.connect_stdin(fifo).await?;
        }
        Ok(())
    }

    fn container_id(&self) -> String {
        self.record.container_id.clone()
    }

    /// Returns `None` if the process exits first, after which the shim need not open its stdin.
    async fn connect_stdin(&self, fifo: StdinFifo) -> anyhow::Result<Option<pipe::Sender>> {
        tokio::select! {
            biased;
            connected = tokio::time::timeout(CALL_TIMEOUT, fifo.connect()) => {
                let connected = connected.context("containerd has not opened the command's input")?;
                connected.map(Some).context("cannot open input")
            }
            exit_code = self.wait() => exit_code.map(|_| None).map_err(status_message),
        }
    }

    /// Waits for the process to exit and returns its exit code. The future does not borrow `self`,
    /// so that input can be written in the meantime.
    ///
    /// # Errors
    /// If the connection to containerd is lost.
    pub fn wait(&self) -> impl Future<Output = Result<i32, Status>> + Send + use<> {
        let request =
            WaitRequest { container_id: self.container_id(), exec_id: self.exec_id.clone() };
        let mut tasks = self.tasks.clone();

        async move {
            let reply = tasks.wait(with_namespace(request, None)).await?.into_inner();
            Ok(i32::try_from(reply.exit_status).unwrap_or(-1))
        }
    }

    /// Closes the process's stdin, or its terminal.
    ///
    /// # Errors
    /// If containerd returns an error.
    pub async fn close_stdin(&mut self) -> Result<(), Status> {
        self.stdin = None;
        let exec_id = self.exec_id.clone();
        let request = CloseIoRequest { container_id: self.container_id(), exec_id, stdin: true };
        self.tasks.close_io(with_timeout(request)).await.map(drop)
    }

    /// Resizes the process's terminal.
    ///
    /// # Errors
    /// If containerd returns an error.
    pub async fn resize(&mut self, width: u32, height: u32) -> Result<(), Status> {
        let exec_id = self.exec_id.clone();
        let request =
            ResizePtyRequest { container_id: self.container_id(), exec_id, width, height };
        self.tasks.resize_pty(with_timeout(request)).await.map(drop)
    }

    async fn signal(&mut self, signal: Signal) -> Result<(), Status> {
        let request = KillRequest {
            container_id: self.container_id(),
            exec_id: self.exec_id.clone(),
            signal: signal as u32,
            all: false,
        };
        self.tasks.kill(with_timeout(request)).await.map(drop)
    }

    /// Performs the process's `DisconnectAction`.
    ///
    /// # Errors
    /// If containerd returns an error.
    pub(crate) async fn disconnect(&mut self) -> Result<(), Status> {
        match self.record.on_disconnect {
            DisconnectAction::Ignore => Ok(()),
            DisconnectAction::CloseStdin => self.close_stdin().await,
            // The shim closes a terminal only after the process has read all input.
            DisconnectAction::HangUp => {
                self.close_stdin().await?;
                ignore_not_found(self.signal(Signal::SIGHUP).await)
            }
        }
    }

    /// Disconnects a process that has no client, waits for it to exit, and removes it.
    ///
    /// # Errors
    /// If containerd returns an error. The call can be repeated.
    pub(crate) async fn reap(&mut self) -> Result<(), Status> {
        let exited = async {
            let exec_id = self.exec_id.clone();
            let request = GetRequest { container_id: self.container_id(), exec_id };
            let process = self.tasks.get(with_timeout(request)).await?.into_inner().process;

            // A process that was never started would never exit.
            let status = process.unwrap_or_default().status();
            if !matches!(status, ProcessStatus::Created | ProcessStatus::Stopped) {
                self.disconnect().await?;
                self.wait().await?;
            }
            Ok(())
        };

        ignore_not_found(exited.await)?;
        self.delete().await
    }

    /// Kills the process if it is still running, and removes it.
    pub async fn finish(mut self) {
        if self.signal(Signal::SIGKILL).await.is_ok() {
            let _deleted_in_any_case = tokio::time::timeout(CALL_TIMEOUT, self.wait()).await;
        }

        if let Err(status) = self.delete().await {
            tracing::debug!(%status, "failed to delete exec process");
        }
    }

    async fn delete(&mut self) -> Result<(), Status> {
        let exec_id = self.exec_id.clone();
        let request = DeleteProcessRequest { container_id: self.container_id(), exec_id };
        ignore_not_found(self.tasks.delete_process(with_timeout(request)).await.map(drop))?;

        remove_directory(&self.dir);
        Ok(())
    }
}

fn with_timeout<T>(message: T) -> Request<T> {
    let mut request = with_namespace(message, None);
    request.set_timeout(CALL_TIMEOUT);
    request
}

/// Accepts that the process has exited, or that its container is gone.
fn ignore_not_found(result: Result<(), Status>) -> Result<(), Status> {
    match result {
        Err(status) if Error::from(status.clone()).not_found => Ok(()),
        result => result,
    }
}

fn remove_directory(dir: &Path) {
    if let Err(error) = std::fs::remove_dir_all(dir) {
        tracing::debug!(%error, dir = %dir.display(), "failed to remove exec FIFOs");
    }
}

/// Returns the container's OCI process spec with the exec command substituted.
async fn exec_spec(channel: &Channel, command: &ExecCommand) -> anyhow::Result<prost_types::Any> {
    let (_, spec) = get_container(channel, &command.container).await?;
    let mut process = spec["process"].clone();
    process["args"] = Value::from(command.args.clone());
    process["terminal"] = Value::from(command.tty);

    if command.tty
        && let Some(env) = process["env"].as_array_mut()
    {
        env.retain(|v| !v.as_str().is_some_and(|v| v.starts_with("TERM=")));
        env.push(Value::from("TERM=xterm"));
    }

    let ExecOverrides { environment, working_dir, user } = &command.overrides;
    let inherited = process["env"].as_array().into_iter().flatten().filter_map(Value::as_str);
    let inherited = inherited.filter(|variable| {
        variable.split_once('=').is_none_or(|(name, _)| !environment.contains_key(name))
    });
    let added = environment.iter().map(|(name, value)| format!("{name}={value}"));
    process["env"] = inherited.map(str::to_owned).chain(added).collect();

    if let Some(working_dir) = working_dir {
        process["cwd"] = Value::from(working_dir.as_str());
    }
    if let Some(user) = user {
        process["user"] = serde_json::to_value(user)?;
    }

    Ok(prost_types::Any {
        type_url: "types.containerd.io/opencontainers/runtime-spec/1/Process".to_owned(),
        value: process.to_string().into_bytes(),
    })
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    #[tokio::test]
    async fn stdin_reaches_a_shim_that_opens_it_late() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("in");
        nix::unistd::mkfifo(&path, Mode::S_IRWXU).unwrap();

        let mut connecting = Box::pin(StdinFifo::open(&path).unwrap().connect());
        assert!(futures::poll!(&mut connecting).is_pending(), "the input has no reader yet");

        let mut shim = pipe::OpenOptions::new().open_receiver(&path).unwrap();
        let early = nix::unistd::read(&shim, &mut [0]);
        assert_eq!(early, Err(Errno::EAGAIN), "the input has not ended");

        connecting.await.unwrap().write_all(b"input").await.unwrap();
        let mut received = String::new();
        shim.read_to_string(&mut received).await.unwrap();
        assert_eq!(received, "input");
    }
}
