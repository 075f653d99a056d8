//! Exec and OCI spec edits through containerd's native API.
//!
//! An exec is an additional process in the container's task, with FIFOs for its standard streams.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use collect_btree::CollectBTree as _;
use containerd_client::services::v1::containers_client::ContainersClient;
use containerd_client::services::v1::tasks_client::TasksClient;
use containerd_client::services::v1::{
    CloseIoRequest, Container, DeleteProcessRequest, DeleteTaskRequest, ExecProcessRequest,
    GetContainerRequest, GetRequest, KillRequest, ListContainersRequest, ResizePtyRequest,
    StartRequest, UpdateContainerRequest, WaitRequest,
};
use nix::errno::Errno;
use nix::sys::stat::Mode;
use serde_json::Value;
use tokio::net::unix::pipe;
use tonic::transport::Channel;

use crate::runtime::containerd::with_namespace;

/// Generous, because an exec starts under its container's CPU limit, which may be 10 millicores.
const CALL_TIMEOUT: Duration = Duration::from_secs(60);
const SIGKILL: u32 = 9;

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
    /// How the command differs from the container's own process.
    pub overrides: ExecOverrides,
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
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize)]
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

/// A running exec process. End it with `ExecProcess::finish` or `ExecProcess::abandon`.
#[derive(Debug)]
pub struct ExecProcess {
    channel: Channel,
    container: String,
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
    /// Starts a command. `id` must be unique on this node, and `dir` holds the FIFOs.
    ///
    /// # Errors
    /// If the container is not running or the command cannot be started.
    pub async fn start(
        channel: &Channel,
        command: &ExecCommand,
        id: &str,
        dir: &Path,
    ) -> anyhow::Result<Self> {
        let spec = exec_spec(channel, command).await?;
        let dir = dir.join(id);
        std::fs::create_dir_all(&dir).context("cannot create the FIFO directory")?;

        let fifo = |name: &str, needed: bool| -> anyhow::Result<String> {
            if !needed {
                return Ok(String::new());
            }

            let path = dir.join(name);
            nix::unistd::mkfifo(&path, Mode::S_IRUSR | Mode::S_IWUSR)
                .context("cannot create a FIFO")?;
            Ok(path.to_string_lossy().into_owned())
        };

        let stdin = fifo("in", command.stdin)?;
        let stdout = fifo("out", true)?;
        let stderr = fifo("err", !command.tty)?;
        let reader = |path: &str| pipe::OpenOptions::new().open_receiver(path);

        let mut process = Self {
            channel: channel.clone(),
            container: command.container.clone(),
            exec_id: id.to_owned(),
            dir: dir.clone(),
            stdin: None,
            stdout: Some(reader(&stdout).context("cannot open output")?),
            stderr: None,
        };

        if !command.tty {
            process.stderr = Some(reader(&stderr).context("cannot open error output")?);
        }

        let stdin_fifo = command.stdin.then(|| StdinFifo::open(Path::new(&stdin)));
        let stdin_fifo = stdin_fifo.transpose().context("cannot open input")?;

        let request = ExecProcessRequest {
            container_id: command.container.clone(),
            stdin,
            stdout,
            stderr,
            terminal: command.tty,
            spec: Some(spec),
            exec_id: id.to_owned(),
        };

        match process.launch(request, stdin_fifo).await {
            Ok(()) => Ok(process),
            Err(error) => {
                process.finish().await;
                Err(error)
            }
        }
    }

    async fn launch(
        &mut self,
        request: ExecProcessRequest,
        stdin_fifo: Option<StdinFifo>,
    ) -> anyhow::Result<()> {
        let mut tasks = TasksClient::new(self.channel.clone());
        let call = tasks.exec(with_namespace(request, None));
        tokio::time::timeout(CALL_TIMEOUT, call)
            .await
            .context("containerd request timed out")??;

        let container_id = self.container.clone();
        let exec_id = self.exec_id.clone();
        let call = tasks.start(with_namespace(StartRequest { container_id, exec_id }, None));
        tokio::time::timeout(CALL_TIMEOUT, call)
            .await
            .context("containerd request timed out")??;

        if let Some(fifo) = stdin_fifo {
            self.stdin = self.connect_stdin(fifo).await?;
        }
        Ok(())
    }

    /// Returns `None` if the process exits first, after which the shim need not open its stdin.
    async fn connect_stdin(&self, fifo: StdinFifo) -> anyhow::Result<Option<pipe::Sender>> {
        tokio::select! {
            biased;
            connected = tokio::time::timeout(CALL_TIMEOUT, fifo.connect()) => {
                let connected = connected.context("containerd has not opened the command's input")?;
                connected.map(Some).context("cannot open input")
            }
            exit_code = self.wait() => exit_code.map(|_| None),
        }
    }

    /// Waits for the process to exit and returns its exit code.
    ///
    /// # Errors
    /// If the connection to containerd is lost.
    pub async fn wait(&self) -> anyhow::Result<i32> {
        self.wait_owned().await
    }

    /// Like `wait`, but does not borrow `self`, so that input can be written in the meantime.
    pub fn wait_owned(&self) -> impl Future<Output = anyhow::Result<i32>> + Send + use<> {
        let container_id = self.container.clone();
        let exec_id = self.exec_id.clone();
        let mut tasks = TasksClient::new(self.channel.clone());

        async move {
            let request = WaitRequest { container_id, exec_id };
            let reply = tasks.wait(with_namespace(request, None)).await?.into_inner();
            Ok(i32::try_from(reply.exit_status).unwrap_or(-1))
        }
    }

    /// Closes the process's stdin.
    ///
    /// # Errors
    /// If containerd returns an error.
    pub async fn close_stdin(&mut self) -> anyhow::Result<()> {
        self.stdin = None;
        let container_id = self.container.clone();
        let exec_id = self.exec_id.clone();
        let mut tasks = TasksClient::new(self.channel.clone());
        let request = CloseIoRequest { container_id, exec_id, stdin: true };
        let call = tasks.close_io(with_namespace(request, None));

        tokio::time::timeout(CALL_TIMEOUT, call)
            .await
            .context("containerd request timed out")??;
        Ok(())
    }

    /// Resizes the process's terminal.
    ///
    /// # Errors
    /// If containerd returns an error.
    pub async fn resize(&self, width: u32, height: u32) -> anyhow::Result<()> {
        let container_id = self.container.clone();
        let exec_id = self.exec_id.clone();
        let mut tasks = TasksClient::new(self.channel.clone());
        let request = ResizePtyRequest { container_id, exec_id, width, height };
        let call = tasks.resize_pty(with_namespace(request, None));

        tokio::time::timeout(CALL_TIMEOUT, call)
            .await
            .context("containerd request timed out")??;
        Ok(())
    }

    /// Kills the process if it is still running, and removes its state and FIFOs.
    pub async fn finish(self) {
        let mut tasks = TasksClient::new(self.channel.clone());
        let container_id = self.container.clone();
        let exec_id = self.exec_id.clone();
        let id = container_id.clone();
        let exec = exec_id.clone();
        let kill = KillRequest { container_id: id, exec_id: exec, signal: SIGKILL, all: false };

        let cleanup = async {
            if tasks.kill(with_namespace(kill, None)).await.is_ok()
                && let Err(error) = self.wait().await
            {
                tracing::debug!(%error, "failed to wait for killed exec process");
            }

            tasks
                .delete_process(with_namespace(
                    DeleteProcessRequest { container_id, exec_id },
                    None,
                ))
                .await
        };

        if let Ok(Err(status)) = tokio::time::timeout(CALL_TIMEOUT, cleanup).await
            && status.code() != tonic::Code::NotFound
        {
            tracing::debug!(%status, "failed to delete exec process");
        }

        self.abandon();
    }

    /// Removes the FIFOs and leaves the process running. containerd forgets it with its container.
    pub fn abandon(self) {
        if let Err(error) = std::fs::remove_dir_all(&self.dir) {
            tracing::debug!(%error, dir = %self.dir.display(), "failed to remove exec FIFOs");
        }
    }
}

/// Returns the network namespace path of every container in containerd, by ID.
///
/// # Errors
/// If containerd does not respond.
pub(crate) async fn list_network_namespaces(
    channel: &Channel,
) -> anyhow::Result<BTreeMap<String, PathBuf>> {
    let mut containers = ContainersClient::new(channel.clone());
    let call = containers.list(with_namespace(ListContainersRequest::default(), None));
    let reply = tokio::time::timeout(CALL_TIMEOUT, call)
        .await
        .context("containerd request timed out")??;

    let network = |container: &Container| -> Option<PathBuf> {
        let spec: Value = serde_json::from_slice(&container.spec.as_ref()?.value).ok()?;
        let mut namespaces = spec["linux"]["namespaces"].as_array()?.iter();
        Some(namespaces.find(|namespace| namespace["type"] == "network")?["path"].as_str()?.into())
    };

    let listed = reply.into_inner().containers.into_iter();
    Ok(listed.map(|c| (c.id.clone(), network(&c).unwrap_or_default())).collect_map())
}

/// Kills and deletes the task of a container that CRI reports as not running. containerd 1.6 leaks
/// such a task if the start call is cancelled, and then refuses to remove the container.
///
/// # Errors
/// If containerd times out or the task cannot be deleted.
pub(crate) async fn delete_leaked_task(channel: &Channel, id: &str) -> anyhow::Result<()> {
    let mut tasks = TasksClient::new(channel.clone());
    let calls = async {
        let kill = KillRequest {
            container_id: id.into(),
            signal: SIGKILL,
            all: true,
            ..Default::default()
        };
        tasks.kill(with_namespace(kill, None)).await?;

        tasks
            .wait(with_namespace(
                WaitRequest { container_id: id.into(), ..Default::default() },
                None,
            ))
            .await?;

        tasks.delete(with_namespace(DeleteTaskRequest { container_id: id.into() }, None)).await
    };

    match tokio::time::timeout(CALL_TIMEOUT, calls).await.context("containerd request timed out")? {
        Err(status) if status.code() != tonic::Code::NotFound => Err(status.into()),
        _ => Ok(()),
    }
}

/// Returns containerd's record of a container and its OCI spec.
pub(crate) async fn get_container(
    channel: &Channel,
    id: &str,
) -> anyhow::Result<(Container, Value)> {
    let request = GetContainerRequest { id: id.to_owned() };
    let mut containers = ContainersClient::new(channel.clone());
    let call = containers.get(with_namespace(request, None));
    let reply = tokio::time::timeout(CALL_TIMEOUT, call)
        .await
        .context("containerd request timed out")??;
    let container = reply.into_inner().container.context("containerd returned no container")?;
    let spec = container.spec.as_ref().context("the container has no OCI spec")?;
    let spec: Value =
        serde_json::from_slice(&spec.value).context("cannot read the container's spec")?;

    Ok((container, spec))
}

/// Returns the PID of a running container whose processes are those of the host's kernel.
///
/// # Errors
/// If the container is not running, or is in a sandbox such as gVisor's or Kata's.
pub(crate) async fn native_pid(channel: &Channel, id: &str) -> anyhow::Result<u32> {
    use containerd_client::types::v1::Status;

    let (container, _) = get_container(channel, id).await?;
    let shim = container.runtime.unwrap_or_default().name;
    anyhow::ensure!(shim == "io.containerd.runc.v2", "the runtime {shim} is not supported");

    let request = GetRequest { container_id: id.to_owned(), exec_id: String::new() };
    let mut request = with_namespace(request, None);
    request.set_timeout(CALL_TIMEOUT);
    let reply = TasksClient::new(channel.clone()).get(request).await;
    let reply = reply.map_err(|status| anyhow::anyhow!("{}", status.message()))?;

    let process = reply.into_inner().process.unwrap_or_default();
    let is_running = matches!(process.status(), Status::Running | Status::Paused);
    anyhow::ensure!(is_running, "the container is not running");
    Ok(process.pid)
}

/// Edits the OCI spec of a container that has not started yet.
///
/// # Errors
/// If `change` fails or containerd returns an error.
pub(crate) async fn edit_oci_spec(
    channel: &Channel,
    id: &str,
    change: impl FnOnce(&mut Value) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let (mut container, mut spec) = get_container(channel, id).await?;
    change(&mut spec)?;

    if let Some(old) = &mut container.spec {
        old.value = spec.to_string().into_bytes();
    }

    let update_mask = Some(prost_types::FieldMask { paths: vec!["spec".to_owned()] });
    let request = UpdateContainerRequest { container: Some(container), update_mask };
    let mut containers = ContainersClient::new(channel.clone());
    let call = containers.update(with_namespace(request, None));
    tokio::time::timeout(CALL_TIMEOUT, call).await.context("containerd request timed out")??;

    Ok(())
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
