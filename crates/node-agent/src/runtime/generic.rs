//! What any runtime can do by CRI alone: commands by its streaming server, and ends found by asking, as the kubelet finds them.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::stream::{self, BoxStream, TryStreamExt as _};
use wire::apiserver::exec_input::Start;

use super::{Error, Event, Result, Runtime, cri, soon};
use crate::pod::End;

const LIST_PERIOD: Duration = Duration::from_secs(1);

impl Runtime {
    /// Where the runtime serves the streams of a new command in a container.
    ///
    /// # Errors
    /// When the container does not run.
    pub async fn exec(&self, id: &str, start: &Start) -> Result<String> {
        let request = cri::ExecRequest {
            container_id: id.to_owned(),
            cmd: start.command.clone(),
            tty: start.tty,
            stdin: start.stdin,
            stdout: start.stdout,
            stderr: start.stderr && !start.tty,
        };
        Ok(self.runtime.clone().exec(soon(request)).await?.into_inner().url)
    }

    /// The process id of a sandbox on the node, as containerd and CRI-O tell it.
    ///
    /// # Errors
    /// When it does not run.
    pub async fn pid(&self, sandbox: &str) -> Result<u32> {
        let request =
            cri::PodSandboxStatusRequest { pod_sandbox_id: sandbox.to_owned(), verbose: true };
        let reply = self.runtime.clone().pod_sandbox_status(soon(request)).await?.into_inner();
        let read =
            |text: &String| serde_json::from_str::<serde_json::Value>(text).ok()?["pid"].as_u64();
        let pid = reply.info.get("info").and_then(read).and_then(|pid| u32::try_from(pid).ok());
        let none =
            || Error { not_found: true, message: format!("sandbox {sandbox} has no process") };
        pid.filter(|pid| *pid != 0).ok_or_else(none)
    }

    /// Each container and sandbox once, when it is first seen to have ended.
    pub(super) fn listed_ends(self) -> BoxStream<'static, Result<Event>> {
        let rounds = stream::try_unfold((self, BTreeSet::new()), |(runtime, known)| async move {
            tokio::time::sleep(LIST_PERIOD).await;
            let ended = runtime.ended().await?;
            let mut events = Vec::new();
            for id in ended.difference(&known) {
                let run = runtime.container_status(id, "").await?.map(|(_, run)| run);
                let (exit_code, at) = run.map_or((0, None), |run| (run.exit_code, run.finished_at));
                events.push(Ok(Event::Exit { container: id.clone(), end: End { exit_code, at } }));
            }
            Result::Ok(Some((stream::iter(events), (runtime, ended))))
        });
        Box::pin(rounds.try_flatten())
    }

    async fn ended(&self) -> Result<BTreeSet<String>> {
        let mut client = self.runtime.clone();
        let runs = client.list_containers(soon(Default::default())).await?.into_inner().containers;
        let pods = client.list_pod_sandbox(soon(Default::default())).await?.into_inner().items;
        let runs = runs.into_iter().filter(|c| c.state() == cri::ContainerState::ContainerExited);
        let pods = pods.into_iter().filter(|s| s.state() != cri::PodSandboxState::SandboxReady);
        Ok(runs.map(|run| run.id).chain(pods.map(|pod| pod.id)).collect())
    }
}
