//! Fallbacks for runtimes other than containerd, using only CRI: exec through the streaming server,
//! and exit detection by polling, like the kubelet's generic PLEG.

use std::collections::BTreeSet;
use std::time::Duration;

use collect_btree::CollectBTree as _;
use futures::stream::{self, BoxStream, TryStreamExt as _};
use wire::apiserver::exec_input::Start;

use super::{Error, Result, Runtime, RuntimeEvent, cri, with_default_timeout};
use crate::pod::ContainerExit;

const RELIST_PERIOD: Duration = Duration::from_secs(1);

impl Runtime {
    /// Returns the streaming URL for running a command in a container.
    ///
    /// # Errors
    /// If the container is not running.
    pub async fn exec_url(&self, id: &str, start: &Start) -> Result<String> {
        let request = cri::ExecRequest {
            container_id: id.to_owned(),
            cmd: start.command.clone(),
            tty: start.tty,
            stdin: start.stdin,
            stdout: start.stdout,
            stderr: start.stderr && !start.tty,
        };
        Ok(self.runtime.clone().exec(with_default_timeout(request)).await?.into_inner().url)
    }

    /// Returns the host PID of a sandbox, from the verbose status that containerd and CRI-O
    /// provide.
    ///
    /// # Errors
    /// If the sandbox is not running.
    pub async fn sandbox_pid(&self, sandbox: &str) -> Result<u32> {
        let request =
            cri::PodSandboxStatusRequest { pod_sandbox_id: sandbox.to_owned(), verbose: true };
        let reply = self
            .runtime
            .clone()
            .pod_sandbox_status(with_default_timeout(request))
            .await?
            .into_inner();

        let parse_pid =
            |text: &String| serde_json::from_str::<serde_json::Value>(text).ok()?["pid"].as_u64();
        let pid =
            reply.info.get("info").and_then(parse_pid).and_then(|pid| u32::try_from(pid).ok());
        let not_running =
            || Error { not_found: true, message: format!("sandbox {sandbox} has no process") };

        pid.filter(|pid| *pid != 0).ok_or_else(not_running)
    }

    /// Polls the runtime and emits one exit event for each container or sandbox that has stopped.
    pub(super) fn poll_exit_events(self) -> BoxStream<'static, Result<RuntimeEvent>> {
        let relists =
            stream::try_unfold((self, BTreeSet::new()), |(runtime, already_reported)| async move {
                tokio::time::sleep(RELIST_PERIOD).await;
                let exited = runtime.exited_ids().await?;
                let mut events = Vec::new();

                for id in exited.difference(&already_reported) {
                    let container =
                        runtime.container_status(id, "").await?.map(|(_, container)| container);
                    let (exit_code, finished_at) = container.map_or((0, None), |container| {
                        (container.exit_code, container.finished_at)
                    });

                    events.push(Ok(RuntimeEvent::Exit {
                        container: id.clone(),
                        exit_info: ContainerExit { exit_code, finished_at },
                    }));
                }

                Result::Ok(Some((stream::iter(events), (runtime, exited))))
            });

        Box::pin(relists.try_flatten())
    }

    /// Returns the IDs of all exited containers and stopped sandboxes.
    async fn exited_ids(&self) -> Result<BTreeSet<String>> {
        let mut client = self.runtime.clone();
        let containers = client
            .list_containers(with_default_timeout(Default::default()))
            .await?
            .into_inner()
            .containers;

        let sandboxes = client
            .list_pod_sandbox(with_default_timeout(Default::default()))
            .await?
            .into_inner()
            .items;

        let containers =
            containers.into_iter().filter(|c| c.state() == cri::ContainerState::ContainerExited);
        let sandboxes =
            sandboxes.into_iter().filter(|s| s.state() != cri::PodSandboxState::SandboxReady);

        Ok(containers
            .map(|container| container.id)
            .chain(sandboxes.map(|sandbox| sandbox.id))
            .collect_set())
    }
}
