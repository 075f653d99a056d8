//! Container exit and OOM events and custom stop signals, through containerd's native API. CRI does
//! not offer these.

use std::time::Duration;

use containerd_client::services::v1::events_client::EventsClient;
use containerd_client::services::v1::tasks_client::TasksClient;
use containerd_client::services::v1::version_client::VersionClient;
use containerd_client::services::v1::{KillRequest, SubscribeRequest, WaitRequest};
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use prost::Message;

use crate::pod::ContainerExit;
use crate::runtime::containerd::with_namespace;
use crate::runtime::{CALL_TIMEOUT, Result, Runtime, ignore_not_found};

/// An event from the container runtime.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RuntimeEvent {
    /// A container's main process exited.
    Exit {
        /// The container ID.
        container: String,
        /// The exit code and time.
        exit_info: ContainerExit,
    },
    /// The OOM killer killed a process in a container.
    Oom {
        /// The container ID.
        container: String,
    },
}

impl Runtime {
    /// Connects to the runtime behind `channel` and detects whether it is containerd.
    ///
    /// # Errors
    /// If the runtime does not respond.
    pub async fn connect(channel: tonic::transport::Channel) -> Result<Self> {
        let is_containerd = match VersionClient::new(channel.clone())
            .version(crate::runtime::with_default_timeout(()))
            .await
        {
            Err(status) if status.code() != tonic::Code::Unimplemented => return Err(status.into()),
            response => response.is_ok(),
        };
        Ok(Self { is_containerd, ..Self::new(channel) })
    }

    /// Returns whether containerd's native API is available in addition to CRI.
    #[must_use]
    pub fn is_containerd(&self) -> bool {
        self.is_containerd
    }

    /// Like `Runtime::stop_container`, but with a custom stop signal, which containerd's CRI
    /// supports only from version 2.1.
    ///
    /// # Errors
    /// If the runtime fails. A missing container is not an error.
    pub async fn stop_container_with_signal(
        &self,
        id: &str,
        signal: u32,
        grace: Duration,
    ) -> Result<()> {
        if !self.is_containerd {
            return self.stop_container(id, grace).await;
        }

        let mut tasks = TasksClient::new(self.channel.clone());
        let container_id = id.to_owned();
        let exec_id = String::new();
        let ids = (container_id.clone(), exec_id.clone());
        let kill = KillRequest { container_id, exec_id, signal, all: false };
        let (container_id, exec_id) = ids;

        if !grace.is_zero() {
            let mut kill = with_namespace(kill, None);
            kill.set_timeout(CALL_TIMEOUT);
            ignore_not_found(tasks.kill(kill).await)?;

            let wait = tasks.wait(with_namespace(WaitRequest { container_id, exec_id }, None));

            // Whether it exited or timed out, the forced stop below kills whatever is left.
            let _result = tokio::time::timeout(grace, wait).await;
        }

        self.stop_container(id, Duration::ZERO).await
    }

    /// Returns the runtime's events, starting when the stream is first polled. This is not `async`,
    /// because containerd responds to a subscription only with its first event.
    pub fn events(&self) -> BoxStream<'static, Result<RuntimeEvent>> {
        if !self.is_containerd {
            return self.clone().poll_exit_events();
        }

        let filters = ["exit", "oom"].map(|topic| format!("topic==\"/tasks/{topic}\""));
        let mut client = EventsClient::new(self.channel.clone());
        let subscribe = async move {
            let request = with_namespace(SubscribeRequest { filters: filters.to_vec() }, None);
            client.subscribe(request).await.map(tonic::Response::into_inner)
        };

        let stream = futures::stream::once(subscribe).try_flatten();
        Box::pin(stream.filter_map(|envelope| async move {
            match envelope {
                Ok(envelope) => decode_event(&envelope).map(Ok),
                Err(status) => Some(Err(status.into())),
            }
        }))
    }
}

fn decode_event(envelope: &containerd_client::types::Envelope) -> Option<RuntimeEvent> {
    let payload = envelope.event.as_ref()?;
    match envelope.topic.as_str() {
        "/tasks/exit" => {
            let exit =
                containerd_client::events::TaskExit::decode(payload.value.as_slice()).ok()?;

            // The exit of an exec process carries the exec ID instead.
            let is_main_process = exit.id == exit.container_id;
            let finished_at = exit.exited_at.and_then(|finished_at| {
                jiff::Timestamp::new(finished_at.seconds, finished_at.nanos).ok()
            });
            let exit_info =
                ContainerExit { exit_code: exit.exit_status.cast_signed(), finished_at };

            is_main_process
                .then_some(RuntimeEvent::Exit { container: exit.container_id, exit_info })
        }
        "/tasks/oom" => {
            let oom = containerd_client::events::TaskOom::decode(payload.value.as_slice()).ok()?;
            Some(RuntimeEvent::Oom { container: oom.container_id })
        }
        _ => None,
    }
}
