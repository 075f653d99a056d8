//! Containers as processes, by containerd's own services: their ends and signals, of which CRI says too little.

use std::time::Duration;

use containerd_client::services::v1::events_client::EventsClient;
use containerd_client::services::v1::tasks_client::TasksClient;
use containerd_client::services::v1::version_client::VersionClient;
use containerd_client::services::v1::{KillRequest, SubscribeRequest, WaitRequest};
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use prost::Message;

use crate::images::import::ours;
use crate::pod::End;
use crate::runtime::{CALL_TIMEOUT, Result, Runtime, gone_is_fine};

/// Something that happened in the runtime.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// A container's main process has ended.
    Exit {
        /// Its id.
        container: String,
        /// How it has.
        end: End,
    },
    /// The kernel killed something of a container for want of memory.
    Oom {
        /// Its id.
        container: String,
    },
}

impl Runtime {
    /// The runtime behind `channel`, whichever it is.
    ///
    /// # Errors
    /// When it does not answer.
    pub async fn open(channel: tonic::transport::Channel) -> Result<Self> {
        let is_containerd = match VersionClient::new(channel.clone())
            .version(crate::runtime::soon(()))
            .await
        {
            Err(status) if status.code() != tonic::Code::Unimplemented => return Err(status.into()),
            answer => answer.is_ok(),
        };
        Ok(Self { is_containerd, ..Self::new(channel) })
    }

    /// Whether it has containerd's own services beside CRI.
    #[must_use]
    pub fn is_containerd(&self) -> bool {
        self.is_containerd
    }

    /// Ends a container as [`Runtime::stop_container`] does, but with a signal of the container's own, which CRI does not know before containerd 2.1.
    ///
    /// # Errors
    /// When the runtime fails; not when the container is gone.
    pub async fn stop_by(&self, id: &str, signal: u32, grace: Duration) -> Result<()> {
        if !self.is_containerd {
            return self.stop_container(id, grace).await;
        }
        let mut tasks = TasksClient::new(self.channel.clone());
        let (container_id, exec_id) = (id.to_owned(), String::new());
        let of = (container_id.clone(), exec_id.clone());
        let kill = KillRequest { container_id, exec_id, signal, all: false };
        let (container_id, exec_id) = of;
        if !grace.is_zero() {
            let mut kill = ours(kill, None);
            kill.set_timeout(CALL_TIMEOUT);
            gone_is_fine(tasks.kill(kill).await)?;
            let end = tasks.wait(ours(WaitRequest { container_id, exec_id }, None));
            // Whether it has ended or its time is over: now it is killed, if it is still there.
            let _ended = tokio::time::timeout(grace, end).await;
        }
        self.stop_container(id, Duration::ZERO).await
    }

    /// What happens in the runtime from the time the stream is first polled. containerd answers
    /// a subscription only with its first event, so there is nothing to await here.
    pub fn events(&self) -> BoxStream<'static, Result<Event>> {
        if !self.is_containerd {
            return self.clone().listed_ends();
        }
        let filters = ["exit", "oom"].map(|topic| format!("topic==\"/tasks/{topic}\""));
        let mut client = EventsClient::new(self.channel.clone());
        let subscribe = async move {
            let request = ours(SubscribeRequest { filters: filters.to_vec() }, None);
            client.subscribe(request).await.map(tonic::Response::into_inner)
        };
        let stream = futures::stream::once(subscribe).try_flatten();
        Box::pin(stream.filter_map(|envelope| async move {
            match envelope {
                Ok(envelope) => event(&envelope).map(Ok),
                Err(status) => Some(Err(status.into())),
            }
        }))
    }
}

fn event(envelope: &containerd_client::types::Envelope) -> Option<Event> {
    let any = envelope.event.as_ref()?;
    match envelope.topic.as_str() {
        "/tasks/exit" => {
            let exit = containerd_client::events::TaskExit::decode(any.value.as_slice()).ok()?;
            // The end of an exec carries the exec's id.
            let main = exit.id == exit.container_id;
            let at = exit.exited_at.and_then(|at| jiff::Timestamp::new(at.seconds, at.nanos).ok());
            let end = End { exit_code: exit.exit_status.cast_signed(), at };
            main.then_some(Event::Exit { container: exit.container_id, end })
        }
        "/tasks/oom" => {
            let oom = containerd_client::events::TaskOom::decode(any.value.as_slice()).ok()?;
            Some(Event::Oom { container: oom.container_id })
        }
        _ => None,
    }
}
