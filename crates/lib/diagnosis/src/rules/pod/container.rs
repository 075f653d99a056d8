//! Explains containers that cannot start, crash, or run out of memory.

use apimachinery::quantity::Quantity;
use k8s_openapi::api::core::v1::ContainerStateTerminated;
use serde_json::json;

use super::context::{ContainerContext, PodContext, Role, explains_exit, logs_command};
use super::{crash, image, probe};
use crate::finding::{EvidenceSource, Finding};
use crate::text;

/// A container that has run this long since its last exit has recovered, unless its previous run
/// lasted about as long.
const STABLE_SECONDS: i64 = 60;

/// A container that has run this long has recovered in any case. The node agent resets the restart
/// backoff after the same time.
const BACKOFF_RESET_SECONDS: i64 = 600;

/// How long an init container may run before it needs attention.
const INIT_GRACE_SECONDS: i64 = 60;

/// The smallest memory limit that is suggested after an OOM kill, in MiB.
const MIN_SUGGESTED_MEMORY_MIB: i64 = 32;

pub(super) fn check_all(pod: &PodContext) -> Vec<Finding> {
    let containers = pod.containers().take_while(|_| !pod.cluster.is_exhausted());
    containers.filter_map(|container| check(&container)).collect()
}

/// Finds a memory limit such as `128m`, which is in thousandths of a byte, or one without a unit.
pub(super) fn tiny_memory_limit(pod: &PodContext) -> Vec<Finding> {
    let findings = pod.containers().filter_map(|container| {
        let limit = &container.spec.resources.as_ref()?.limits.as_ref()?.get("memory")?.0;
        let number: u16 = limit.trim_end_matches('m').parse().ok().filter(|number| *number > 0)?;

        let meant = format!("{number}Mi");
        let patch = json!({"resources": {"limits": {"memory": meant}}});
        let cause = format!(
            "{container} has a memory limit of {limit}, which is in bytes and too small to start."
        );
        let fix = container.patch(format!("Did you mean {meant}? If so, change the limit"), patch);
        Some(pod.finding("MemoryLimitTooSmall", cause).fixes([fix]))
    });

    findings.collect()
}

/// Finds a container that keeps a pod from completing after another one has done its work.
pub(super) fn lingering(pod: &PodContext) -> Vec<Finding> {
    let regular = || pod.containers().filter(|container| container.role == Role::Regular);
    let finished = regular()
        .filter_map(|c| Some((c.terminated()?.finished_at.as_ref()?.0, &c.spec.name)))
        .max();
    let running = regular().find(|container| container.running_since().is_some());

    let finding = finished.zip(running).map(|((time, finished), running)| {
        let cause =
            format!("{running} keeps the pod running, although {finished:?} has completed.");
        let fix = "If it is a sidecar, move it to initContainers with restartPolicy: Always";
        pod.finding("ContainerStillRunning", cause)
            .degraded()
            .progressing_if(pod.cluster.seconds_since(time) < STABLE_SECONDS)
            .status(format!("{finished:?} completed {}", pod.cluster.ago(time)))
            .fixes([pod.owner.edit(fix)])
    });
    Vec::from_iter(finding)
}

fn check(container: &ContainerContext) -> Option<Finding> {
    match container.waiting_reason() {
        "ErrImagePull" | "ImagePullBackOff" | "ErrImageNeverPull" | "InvalidImageName"
        | "ImageInspectError" => return Some(image::pull_failure(container)),
        "CreateContainerConfigError" | "CreateContainerError" | "RunContainerError" => {
            return Some(start_failure(container, container.waiting_message()));
        }
        _ => {}
    }

    let Some(started) = container.running_since() else {
        let exit = container.last_exit().filter(|exit| !is_expected(container, exit))?;
        return Some(explain_exit(container, exit));
    };

    // A container in a crash loop is running for part of the time.
    let uptime = container.pod.cluster.seconds_since(started);
    let recent_exit = container.last_exit().filter(|exit| is_recent(container, exit, uptime));
    if let Some(exit) = recent_exit {
        let finding = explain_exit(container, exit);
        return Some(if container.status.ready { finding.degraded() } else { finding });
    }

    let symptom = match container.role {
        Role::Init => unfinished_init(container, uptime),
        _ if container.status.ready => return None,
        _ => probe::unready(container, uptime)?,
    };
    let root_cause = symptom.needs_attention().then(|| crash::unavailable_dependency(container));
    root_cause.flatten().or(Some(symptom))
}

/// Returns whether an exit is the normal end of the container.
fn is_expected(container: &ContainerContext, exit: &ContainerStateTerminated) -> bool {
    let pod_policy = &container.pod.spec.restart_policy;
    let policy = container.spec.restart_policy.as_ref().or(pod_policy.as_ref());
    let succeeded = exit.exit_code == 0 && container.terminated().is_some();

    match container.role {
        Role::Init => exit.exit_code == 0,
        Role::Sidecar => container.pod.object.is_finished(),
        Role::Regular => succeeded && policy.is_some_and(|policy| policy != "Always"),
    }
}

/// Returns whether a running container may be about to exit again as it did before.
fn is_recent(container: &ContainerContext, exit: &ContainerStateTerminated, uptime: i64) -> bool {
    // The runtime reports these after a reboot, which is no fault of the container.
    if matches!(exit.reason.as_deref(), Some("Unknown" | "ContainerStatusUnknown")) {
        return false;
    }

    // A single clean exit is how a container restarts for a new image or a new sandbox.
    let has_repeated = container.status.restart_count > 1;
    if exit.exit_code == 0 && !has_repeated && probe::killed(container, exit).is_none() {
        return false;
    }

    let last_run = match (&exit.started_at, &exit.finished_at) {
        (Some(start), Some(finish)) if has_repeated => finish.0.as_second() - start.0.as_second(),
        _ => 0,
    };
    uptime < (2 * last_run).clamp(STABLE_SECONDS, BACKOFF_RESET_SECONDS)
}

fn explain_exit(container: &ContainerContext, exit: &ContainerStateTerminated) -> Finding {
    let reason = exit.reason.as_deref().unwrap_or("Error");
    let message = exit.message.as_deref().unwrap_or_default();

    let pod = container.pod;
    let log = pod.cluster.exit_log(&pod.owner.reference, &container.exit_log(), exit.exit_code);
    let mut decisive_line = None;

    let finding = match reason {
        "OOMKilled" => out_of_memory(container),
        "StartError" if message.contains("OOM-killed") => out_of_memory(container),
        "StartError" | "ContainerCannotRun" => return start_failure(container, message),
        _ => (probe::killed(container, exit))
            .or_else(|| failed_hook(container, exit))
            .unwrap_or_else(|| {
                let interpreted = crash::interpret(container, &log).filter(|_| exit.exit_code != 0);
                decisive_line = interpreted.as_ref().map(|(_, line)| *line);
                interpreted.map_or_else(
                    || unknown_crash(container, exit.exit_code, &log),
                    |(finding, _)| finding,
                )
            }),
    };

    let mut details = vec![format!("Exit code {} ({reason})", exit.exit_code)];
    details.extend(exit.finished_at.as_ref().map(|time| container.pod.cluster.ago(time.0)));
    details.push(text::count(container.status.restart_count, "restart"));
    details.extend(container.waiting().map(|_| format!("now in {}", container.waiting_reason())));

    let finding = finding.status(details.join(", "));
    finding.evidence(EvidenceSource::Log, [message.trim()]).log_tail(&log, decisive_line)
}

fn unknown_crash(container: &ContainerContext, exit_code: i32, log: &str) -> Finding {
    let pod = container.pod;
    if exit_code == 0 {
        let cause = format!("{container} exits successfully, but is expected to keep running.");
        return pod
            .finding("ContainerCompleted", cause)
            .spec("restartPolicy is Always")
            .fixes([pod.owner.edit("Run a command that stays in the foreground")])
            .advice("If the task is meant to finish, run it as a Job");
    }

    let meaning = match exit_code {
        126 => " (command not executable)",
        127 => " (command not found)",
        132 => " (SIGILL, an illegal instruction)",
        134 => " (SIGABRT)",
        137 => " (SIGKILL)",
        139 => " (SIGSEGV, a segmentation fault)",
        143 => " (SIGTERM)",
        _ => "",
    };

    let headline = crash::headline(log).map(|line| format!(": {line}")).unwrap_or_default();
    let finding = if pod.spec.restart_policy.as_deref() == Some("Never") {
        let cause = format!("{container} failed with exit code {exit_code}{meaning}{headline}.");
        pod.finding("ContainerFailed", cause)
    } else {
        let cause = format!("{container} crashes with exit code {exit_code}{meaning}{headline}.");
        pod.finding("CrashLoop", cause)
    };

    finding
        .spec(command_line(container))
        .fix("Read the whole log", logs_command(&container.exit_log()))
        .fixes([pod.owner.edit("Correct the container's command or configuration")])
}

fn out_of_memory(container: &ContainerContext) -> Finding {
    let pod = container.pod;
    let limit = container.spec.resources.as_ref().and_then(|r| r.limits.as_ref()?.get("memory"));

    let Some(limit) = limit.map(|quantity| &quantity.0) else {
        let cause = format!("{container} was killed because its pod or node ran out of memory.");
        let request = json!({"resources": {"requests": {"memory": "AMOUNT"}}});
        return pod
            .finding("OOMKilled", cause)
            .spec("The container has no memory limit")
            .fixes([container.patch("Request the memory that it needs", request)]);
    };

    let limit_mib = Quantity::parse(limit).map_or(0, |bytes| bytes.value() >> 20);
    let raised = format!("{}Mi", (2 * limit_mib).max(MIN_SUGGESTED_MEMORY_MIB));
    let fix = container.patch(
        format!("Raise the limit, for example to {raised}"),
        json!({"resources": {"limits": {"memory": raised}}}),
    );

    let cause = format!("{container} was killed for exceeding its memory limit of {limit}.");
    pod.finding("OOMKilled", cause).fixes([fix]).advice("Reduce the application's memory use")
}

fn failed_hook(container: &ContainerContext, exit: &ContainerStateTerminated) -> Option<Finding> {
    let event = container.last_event("FailedPostStartHook", "")?;

    explains_exit(event, exit).then(|| {
        let cause = format!("{container} is killed because its postStart hook fails.");
        let fix = container.pod.owner.edit("Correct or remove lifecycle.postStart");
        container.pod.finding("PostStartHookFailed", cause).events([event]).fixes([fix])
    })
}

/// Explains an error from the node agent or the runtime that precedes the container's process.
fn start_failure(container: &ContainerContext, message: &str) -> Finding {
    let pod = container.pod;

    let finding = if let Some(executable) = text::between(message, "exec: \"", "\"") {
        missing_command(container, executable, message).spec(command_line(container))
    } else if message.contains("runAsNonRoot") || message.contains("non-root policy") {
        let cause = format!("{container} has runAsNonRoot set, but no numeric non-root user.");
        let user = json!({"securityContext": {"runAsUser": 65534}});
        pod.finding("RunAsRoot", cause).fixes([container.patch("Set runAsUser", user)])
    } else {
        let cause = format!("{container} cannot start: {}.", text::clause(message));
        pod.finding("ContainerStartFailed", cause)
            .fixes([pod.owner.edit("Provide what it needs, or correct its spec")])
    };

    finding.status(message)
}

fn missing_command(container: &ContainerContext, executable: &str, message: &str) -> Finding {
    let pod = container.pod;
    let finding = |problem: &str| {
        pod.finding(
            "CommandNotFound",
            format!("{container} cannot start because {executable:?} {problem}."),
        )
    };

    if message.contains("permission denied") {
        return finding("is not executable")
            .advice("Make it executable in the image, or with the volume's defaultMode");
    }
    if let Some(mut words) = shlex::split(executable).filter(|words| words.len() > 1) {
        words.extend(container.spec.command.iter().flatten().skip(1).cloned());
        let fix = container.patch("Split it into a list", json!({"command": words}));
        return finding(
            "is one string, and no shell separates it into a program and its arguments",
        )
        .fixes([fix]);
    }
    if let Some((mount, _)) = crash::mount_containing(container, executable) {
        let problem = format!(
            "is hidden by the volume {:?}, which is mounted at {}",
            mount.name, mount.mount_path
        );
        return finding(&problem).fixes([pod
            .owner
            .edit("Mount the volume elsewhere, or only single files with subPath")]);
    }
    finding("does not exist in its image")
        .fixes([pod.owner.edit("Correct the command, or remove it to use the image's")])
}

fn unfinished_init(container: &ContainerContext, uptime: i64) -> Finding {
    let cause = format!("{container} has not finished, so the other containers cannot start.");

    container
        .pod
        .finding("InitContainerRunning", cause)
        .progressing_if(uptime < INIT_GRACE_SECONDS)
        .status(format!("Running for {}", apimachinery::time::human_duration(uptime.max(0))))
        .spec(command_line(container))
        .log(container.current_log())
        .fix("Find what it is waiting for", logs_command(&container.current_log()))
        .fixes([container.patch(
            "If it is meant to keep running, make it a sidecar with restartPolicy: Always",
            json!({"restartPolicy": "Always"}),
        )])
}

/// Describes `command` and `args`. Empty if the container uses those of its image.
fn command_line(container: &ContainerContext) -> String {
    let fields = [("command", &container.spec.command), ("args", &container.spec.args)];
    let described = fields.into_iter().filter_map(|(name, words)| {
        words.as_ref().map(|words| format!("{name}: {}", json!(words)))
    });
    described.collect::<Vec<_>>().join(", ")
}
