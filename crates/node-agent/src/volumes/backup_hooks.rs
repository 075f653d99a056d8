//! Runs the commands that a pod's annotations ask for before and after the snapshot of a backup.
//!
//! The annotations are Velero's. See <https://velero.io/docs/main/backup-hooks/>.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use client::Key;
use client::local_volumes::annotation;
use k8s_openapi::api::core::v1::Pod;

use crate::pod::{RuntimeState, uid};
use crate::runtime::Runtime;

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);
/// A hook delays the backups of other tenants.
const MAX_TIMEOUT: Duration = Duration::from_secs(1800);
const MAX_OUTPUT_CHARS: usize = 200;

/// When a hook runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
    Pre,
    Post,
}

/// What the failure of a hook does to the backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum OnError {
    Fail,
    Continue,
}

#[derive(Debug, PartialEq, Eq)]
struct Hook {
    container: String,
    command: Vec<String>,
    on_error: OnError,
    timeout: Duration,
}

impl Phase {
    fn name(self) -> &'static str {
        match self {
            Self::Pre => "pre",
            Self::Post => "post",
        }
    }
}

impl Hook {
    fn parse(pod: &Pod, phase: Phase) -> anyhow::Result<Option<Self>> {
        // A pre hook's annotations may also have no prefix.
        let prefixed = format!("{}.hook.backup.velero.io", phase.name());
        let prefixes = [Some(&*prefixed), (phase == Phase::Pre).then_some("hook.backup.velero.io")];
        let get = |prefix: &str, name: &str| annotation(&pod.metadata, &format!("{prefix}/{name}"));
        let mut commands = prefixes
            .into_iter()
            .flatten()
            .filter_map(|prefix| Some((prefix, get(prefix, "command")?)));
        let Some((prefix, command)) = commands.next() else { return Ok(None) };

        let command = if command.starts_with('[') {
            serde_json::from_str(command).context("its command is not a JSON list of strings")?
        } else {
            vec![command.to_owned()]
        };
        let on_error = match get(prefix, "on-error") {
            None | Some("Fail") => OnError::Fail,
            Some("Continue") => OnError::Continue,
            Some(_) => bail!("on-error must be Fail or Continue"),
        };

        let parse_timeout =
            |text| Duration::try_from(apimachinery::time::parse_duration(text)?).ok();
        let timeout = get(prefix, "timeout").map_or(Some(DEFAULT_TIMEOUT), parse_timeout);
        let timeout = timeout.filter(|timeout| *timeout <= MAX_TIMEOUT);
        let timeout = timeout.context("its timeout must be a duration of at most 30m")?;

        let first = pod.spec.as_ref().and_then(|spec| Some(&*spec.containers.first()?.name));
        let container = get(prefix, "container").or(first).unwrap_or_default().to_owned();
        Ok(Some(Self { container, command, on_error, timeout }))
    }

    async fn run(&self, runtime: &Runtime, pod: &Pod) -> anyhow::Result<()> {
        let status = runtime.pod(uid(pod)).await?;
        let container =
            status.latest(&self.container).filter(|latest| latest.state == RuntimeState::Running);
        let container =
            container.with_context(|| format!("container {} is not running", self.container))?;

        let result = runtime.exec_sync(&container.id, &self.command, self.timeout).await?;
        let output: String =
            String::from_utf8_lossy(&result.output).chars().take(MAX_OUTPUT_CHARS).collect();
        ensure!(result.exit_code == 0, "exit code {}: {:?}", result.exit_code, output.trim());
        Ok(())
    }
}

/// Runs the hooks of all running `pods` at once, and waits for all of them.
///
/// # Errors
/// The first failure of a hook without `on-error: Continue`.
pub(crate) async fn run(runtime: &Runtime, pods: &[Arc<Pod>], phase: Phase) -> anyhow::Result<()> {
    let is_running = |pod: &&Arc<Pod>| {
        pod.status.as_ref().is_some_and(|status| status.phase.as_deref() == Some("Running"))
    };
    let hooks = pods.iter().filter(is_running).map(|pod| async move {
        let key = Key::from_meta(&pod.metadata);
        let result = run_hook(runtime, pod, phase).await;
        result.with_context(|| format!("the {}-backup hook of pod {key} failed", phase.name()))
    });
    futures::future::join_all(hooks).await.into_iter().collect()
}

async fn run_hook(runtime: &Runtime, pod: &Pod, phase: Phase) -> anyhow::Result<()> {
    let Some(hook) = Hook::parse(pod, phase)? else { return Ok(()) };
    match hook.run(runtime, pod).await {
        Err(error) if hook.on_error == OnError::Continue => {
            let pod = Key::from_meta(&pod.metadata);
            tracing::info!(%pod, error = format!("{error:#}"), "backup hook failed, continuing");
            Ok(())
        }
        result => result,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn parse(annotations: Value, phase: Phase) -> anyhow::Result<Option<Hook>> {
        let pod = json!({"metadata": {"annotations": annotations}, "spec": {"containers": [{"name": "db"}]}});
        Hook::parse(&client::json::from_value(pod).unwrap(), phase)
    }

    #[test]
    fn hook_has_the_defaults_of_velero() {
        let annotations = json!({"hook.backup.velero.io/command": "/bin/sync"});
        let expected = Hook {
            container: "db".into(),
            command: vec!["/bin/sync".into()],
            on_error: OnError::Fail,
            timeout: DEFAULT_TIMEOUT,
        };

        assert_eq!(parse(annotations.clone(), Phase::Pre).unwrap(), Some(expected));
        assert_eq!(parse(annotations, Phase::Post).unwrap(), None);
    }

    #[test]
    fn invalid_hook_is_an_error() {
        for (name, value) in [("command", "[sync"), ("on-error", "Ignore"), ("timeout", "1h")] {
            let mut annotations = json!({"post.hook.backup.velero.io/command": r#"["sync"]"#});
            annotations[format!("post.hook.backup.velero.io/{name}")] = value.into();
            assert!(parse(annotations, Phase::Post).is_err(), "{name}");
        }
    }
}
