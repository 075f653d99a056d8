//! A parsed pod and its containers, as the checks of a pod see them.

use std::cell::OnceCell;
use std::fmt::{self, Display};
use std::rc::Rc;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{
    Container, ContainerStateTerminated, ContainerStateWaiting, ContainerStatus, PodSpec, PodStatus,
};
use serde_json::{Value, json};
use shell::{Command, command};

use super::environment::Environment;
use crate::cluster::{CachedCluster, Event, LogKey};
use crate::command;
use crate::finding::{Finding, Fix};
use crate::object::Object;
use crate::reader::ContainerLog;
use crate::rules::template::TemplateOwner;

/// How much older than a run the Event that explains its end may be. Events are rate-limited.
const EVENT_LAG_SECONDS: i64 = 3600;

pub(super) struct PodContext<'a> {
    pub(super) cluster: &'a CachedCluster<'a>,
    pub(super) object: &'a Object,
    pub(super) spec: PodSpec,
    pub(super) status: PodStatus,
    pub(super) owner: TemplateOwner,
    events: OnceCell<Vec<Event>>,
}

impl<'a> PodContext<'a> {
    pub(super) fn new(
        cluster: &'a CachedCluster<'a>,
        object: &'a Object,
        status: PodStatus,
    ) -> Self {
        let owner = TemplateOwner::of(cluster, object);
        Self { cluster, object, spec: object.spec(), status, owner, events: OnceCell::new() }
    }

    /// Returns a finding whose root is the pod's template, so that replicas share it.
    pub(super) fn finding(&self, reason: &str, cause: impl Display) -> Finding {
        Finding::new(reason, &self.owner.reference, cause)
    }

    /// Returns the pod's Events, most recent first.
    pub(super) fn events(&self) -> &[Event] {
        self.events.get_or_init(|| self.cluster.events(self.object))
    }

    pub(super) fn age_seconds(&self) -> i64 {
        self.cluster.age_seconds(self.object)
    }

    pub(super) fn is_younger_than(&self, seconds: i64) -> bool {
        self.cluster.is_younger_than(self.object, seconds)
    }

    pub(super) fn service_account(&self) -> &str {
        self.spec.service_account_name.as_deref().unwrap_or("default")
    }

    pub(super) fn is_pending(&self) -> bool {
        self.status.phase.as_deref().is_none_or(|phase| phase == "Pending")
    }

    /// Returns the containers that have a status, init containers first.
    pub(super) fn containers(&self) -> impl Iterator<Item = ContainerContext<'_>> {
        let init = self.spec.init_containers.iter().flatten().map(|spec| {
            let is_sidecar = spec.restart_policy.as_deref() == Some("Always");
            (spec, if is_sidecar { Role::Sidecar } else { Role::Init })
        });
        let regular = self.spec.containers.iter().map(|spec| (spec, Role::Regular));

        init.chain(regular).filter_map(|(spec, role)| {
            let statuses = match role {
                Role::Init | Role::Sidecar => &self.status.init_container_statuses,
                Role::Regular => &self.status.container_statuses,
            };
            let status = statuses.iter().flatten().find(|status| status.name == spec.name)?;
            Some(ContainerContext { pod: self, spec, status, role, environment: OnceCell::new() })
        })
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    Init,
    /// An init container with `restartPolicy: Always`.
    Sidecar,
    Regular,
}

/// One run of a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Run {
    Current,
    /// The one that [`ContainerContext::last_exit`] describes.
    Exited,
}

/// One container of a pod. Displays as the subject of a sentence: `Init container "setup"`.
pub(super) struct ContainerContext<'a> {
    pub(super) pod: &'a PodContext<'a>,
    pub(super) spec: &'a Container,
    pub(super) status: &'a ContainerStatus,
    pub(super) role: Role,
    environment: OnceCell<Environment>,
}

impl<'a> ContainerContext<'a> {
    pub(super) fn waiting(&self) -> Option<&'a ContainerStateWaiting> {
        self.status.state.as_ref()?.waiting.as_ref()
    }

    pub(super) fn waiting_reason(&self) -> &'a str {
        self.waiting().and_then(|waiting| waiting.reason.as_deref()).unwrap_or_default()
    }

    pub(super) fn waiting_message(&self) -> &'a str {
        self.waiting().and_then(|waiting| waiting.message.as_deref()).unwrap_or_default()
    }

    pub(super) fn running_since(&self) -> Option<Timestamp> {
        Some(self.status.state.as_ref()?.running.as_ref()?.started_at.as_ref()?.0)
    }

    pub(super) fn terminated(&self) -> Option<&'a ContainerStateTerminated> {
        self.status.state.as_ref()?.terminated.as_ref()
    }

    /// Returns how the most recent run that has exited did so.
    pub(super) fn last_exit(&self) -> Option<&'a ContainerStateTerminated> {
        self.terminated().or_else(|| self.status.last_state.as_ref()?.terminated.as_ref())
    }

    /// Returns the most recent Event about this container whose message contains `text`.
    pub(super) fn last_event(&self, reason: &str, text: &str) -> Option<&'a Event> {
        let suffix = format!("{{{}}}", self.spec.name);
        self.pod.events().iter().find(|event| {
            let is_own = event.field_path.is_empty() || event.field_path.ends_with(&suffix);
            is_own && event.reason == reason && event.message.contains(text)
        })
    }

    pub(super) fn current_log(&self) -> ContainerLog {
        let pod = self.pod.object.reference.clone();
        let deleted = self.pod.cluster.is_deleted_pod(&pod);
        ContainerLog { pod, container: self.spec.name.clone(), previous: false, deleted }
    }

    /// Returns the log of the run that [`Self::last_exit`] describes. Until the container runs
    /// again, that is still its current log.
    pub(super) fn exit_log(&self) -> ContainerLog {
        ContainerLog { previous: self.running_since().is_some(), ..self.current_log() }
    }

    pub(super) fn log_key(&self, run: Run) -> LogKey {
        let pod = self.pod.object;
        LogKey {
            controller: pod.controller().unwrap_or_else(|| pod.reference.clone()),
            container: self.spec.name.clone(),
            exit_code: self.last_exit().filter(|_| run == Run::Exited).map(|exit| exit.exit_code),
        }
    }

    /// Returns the end of the log of this container, or of the same one in a replica.
    pub(super) fn read_log(&self, run: Run) -> Rc<str> {
        let log = if run == Run::Exited { self.exit_log() } else { self.current_log() };
        self.pod.cluster.shared_log(self.log_key(run), &log)
    }

    pub(super) fn environment(&self) -> &Environment {
        let pod = self.pod;
        self.environment
            .get_or_init(|| Environment::of(pod.cluster, &pod.object.reference, self.spec))
    }

    /// Returns `command` followed by `args`.
    pub(super) fn command_words(&self) -> impl Iterator<Item = &'a str> + use<'a> {
        self.spec.command.iter().chain(&self.spec.args).flatten().map(String::as_str)
    }

    /// Resolves a relative path, if the spec sets the working directory.
    pub(super) fn absolute_path(&self, path: &str) -> String {
        match self.spec.working_dir.as_ref().filter(|_| !path.starts_with('/')) {
            Some(directory) => {
                format!("{}/{}", directory.trim_end_matches('/'), path.trim_start_matches("./"))
            }
            None => path.to_owned(),
        }
    }

    pub(super) fn limit(&self, resource: &str) -> Option<&'a str> {
        Some(&self.spec.resources.as_ref()?.limits.as_ref()?.get(resource)?.0)
    }

    /// Returns the numeric user that the spec sets.
    pub(super) fn run_as_user(&self) -> Option<i64> {
        let own = self.spec.security_context.as_ref().and_then(|context| context.run_as_user);
        own.or_else(|| self.pod.spec.security_context.as_ref()?.run_as_user)
    }

    /// Returns the patch of a pod's spec that merges `fields` into the container's.
    pub(super) fn as_pod_spec(&self, mut fields: Value) -> Value {
        let list = if self.role == Role::Regular { "containers" } else { "initContainers" };
        fields["name"] = json!(self.spec.name);
        json!({list: [fields]})
    }

    /// Returns a fix that merges `fields` into the container's spec.
    pub(super) fn patch(&self, description: impl Display, fields: Value) -> Fix {
        self.pod.owner.patch(description, &self.as_pod_spec(fields))
    }
}

impl Display for ContainerContext<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let role = match self.role {
            Role::Init => "Init container",
            Role::Sidecar => "Sidecar container",
            Role::Regular => "Container",
        };
        write!(f, "{role} {:?}", self.spec.name)
    }
}

/// Returns the command that prints a whole log.
pub(super) fn logs_command(log: &ContainerLog) -> Command {
    let logs = command!("ironclad logs {} -c {}", command::target(&log.pod), log.container);
    if log.previous { command!("{} --previous", logs) } else { logs }
}

/// Returns whether an Event about killing a container can account for this exit.
pub(super) fn explains_exit(event: &Event, exit: &ContainerStateTerminated) -> bool {
    let started = exit.started_at.as_ref().map_or(0, |time| time.0.as_second());
    let was_signalled = matches!(exit.exit_code, 0 | 137 | 143);

    let lag = if was_signalled { EVENT_LAG_SECONDS } else { 0 };
    event.last_seen.as_second() + lag >= started
}
