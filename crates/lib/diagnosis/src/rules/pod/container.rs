//! Explains containers that cannot start, crash, or run out of memory.

use apimachinery::quantity::Quantity;
use k8s_openapi::api::core::v1::ContainerStateTerminated;
use kinds::restore::HELD_REASON;
use serde_json::json;
use well_known::annotations::{IMAGE_ID, RESTART};

use super::context::{ContainerContext, PodContext, Role, Run, explains_exit, logs_command};
use super::{crash, image, log, mistakes, probe};
use crate::command;
use crate::finding::{EvidenceSource, Finding, Fix, Health};
use crate::rules::restore;
use crate::rules::sockets::Listeners;
use crate::text;

/// A container that has run this long since its last exit has recovered, unless its previous run
/// lasted about as long.
const STABLE_SECONDS: i64 = 60;

/// A container that has run this long has recovered in any case. The node agent resets the restart
/// backoff after the same time.
const BACKOFF_RESET_SECONDS: i64 = 600;

/// How long an init container may wait for something before it needs attention.
const INIT_WAIT_SECONDS: i64 = 60;

/// How long it may do anything else, such as migrating a database.
const INIT_WORK_SECONDS: i64 = 600;

/// A loop that waits for something repeats its output within this many lines.
const LOOP_LINES: usize = 10;

/// A worker that exits successfully after this long is restarted on purpose.
const WORKER_RUN_SECONDS: i64 = 30;

/// The smallest memory limit that is suggested after an OOM kill, in MiB.
const MIN_SUGGESTED_MEMORY_MIB: i64 = 32;

pub(super) fn check_all(pod: &PodContext) -> Vec<Finding> {
    let containers = pod.containers().take_while(|_| !pod.cluster.is_exhausted());
    containers.filter_map(|container| check(&container)).collect()
}

/// Finds a memory limit such as `128m`, which is in thousandths of a byte, or one without a unit.
pub(super) fn tiny_memory_limit(pod: &PodContext) -> Vec<Finding> {
    let findings = pod.containers().filter_map(|container| {
        let limit = container.limit("memory")?;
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
            .progressing_if(pod.cluster.is_within(time, STABLE_SECONDS))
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
        HELD_REASON => return Some(held_by_restore(container)),
        "ContainerCreating" if !container.waiting_message().is_empty() => {
            return Some(waiting_for_other_pod(container));
        }
        _ => {}
    }

    let Some(started) = container.running_since() else {
        let exit = container.last_exit().filter(|exit| !is_expected(container, exit))?;
        if was_lost(exit) && container.pod.spec.restart_policy.as_deref() != Some("Never") {
            return None;
        }
        return Some(note_restart_limit(container, explain_exit(container, exit)));
    };

    if container.status.ready && container.role != Role::Init && container.last_exit().is_none() {
        return None;
    }

    // A container in a crash loop is running for part of the time.
    let uptime = container.pod.cluster.seconds_since(started);
    let recent_exit = container.last_exit().filter(|exit| is_recent(container, exit, uptime));
    if let Some(exit) = recent_exit {
        let finding = explain_exit(container, exit);
        let is_degraded = container.status.ready && finding.needs_attention();
        return Some(if is_degraded { finding.degraded() } else { finding });
    }

    match container.role {
        Role::Init => Some(unfinished_init(container, uptime)),
        _ if container.status.ready => None,
        _ => probe::unready(container, uptime),
    }
}

/// Explains a container that needs another pod's network, or a volume that another pod is filling.
fn waiting_for_other_pod(container: &ContainerContext) -> Finding {
    let pod = container.pod;
    let cause = format!("{container} has not started: {}.", container.waiting_message());

    pod.finding("WaitingForOtherPod", cause)
        .progressing_if(pod.cluster.is_younger_than(pod.object, INIT_WAIT_SECONDS))
        .advice("Check the other pod")
}

fn held_by_restore(container: &ContainerContext) -> Finding {
    let pod = container.pod;
    let cause = format!("{container} has not started: {}.", container.waiting_message());

    let waiting = pod
        .finding("WaitingForRestore", cause)
        .advice("It starts by itself. If a volume needs a choice, 'ironclad volume list' says so");
    restore::explain_hold(pod.cluster, pod.object.namespace(), waiting.progressing_if(true))
}

/// Adds that a failed container stays exited, if `ironclad.io/restart` has that effect.
fn note_restart_limit(container: &ContainerContext, finding: Finding) -> Finding {
    let pod = container.pod.object;
    let Some(limit) = RESTART.get(pod) else { return finding };
    if container.role != Role::Regular || container.terminated().is_none() {
        return finding;
    }

    finding
        .spec(format!("It is not restarted, because {RESTART} is \"{limit}\""))
        .fix("To run it again, delete the pod", command::delete(&pod.reference))
}

/// Returns whether an exit is the normal end of the container.
fn is_expected(container: &ContainerContext, exit: &ContainerStateTerminated) -> bool {
    let pod_policy = &container.pod.spec.restart_policy;
    let policy = container.spec.restart_policy.as_ref().or(pod_policy.as_ref());
    let succeeded = exit.exit_code == 0 && container.terminated().is_some();

    match container.role {
        Role::Init => exit.exit_code == 0,
        Role::Sidecar => container.pod.object.is_finished(),
        Role::Regular if RESTART.get(container.pod.object).is_some() => {
            exit.exit_code == 0 && container.waiting_reason() != "CrashLoopBackOff"
        }
        Role::Regular => succeeded && policy.is_some_and(|policy| policy != "Always"),
    }
}

/// Returns whether a container has gone with a reboot or with its host. That is no fault of its own, and its exit
/// code is made up.
fn was_lost(exit: &ContainerStateTerminated) -> bool {
    matches!(exit.reason.as_deref(), Some("Unknown" | "ContainerStatusUnknown"))
}

/// Returns whether a running container may be about to exit again as it did before.
fn is_recent(container: &ContainerContext, exit: &ContainerStateTerminated, uptime: i64) -> bool {
    if was_lost(exit) {
        return false;
    }

    // A single clean exit is how a container restarts for a new image or a new sandbox.
    let has_repeated = container.status.restart_count > 1;
    if exit.exit_code == 0 && !has_repeated && probe::killed(container, exit).is_none() {
        return false;
    }

    let last_run = if has_repeated { run_seconds(exit) } else { 0 };
    uptime < (2 * last_run).clamp(STABLE_SECONDS, BACKOFF_RESET_SECONDS)
}

fn explain_exit(container: &ContainerContext, exit: &ContainerStateTerminated) -> Finding {
    let reason = exit.reason.as_deref().unwrap_or("Error");
    let message = exit.message.as_deref().unwrap_or_default();

    let log = container.read_log(Run::Exited);
    let finding = match reason {
        _ if was_lost(exit) => {
            let cause = format!("{container} was lost while it ran, as when its node restarts.");
            return container.pod.finding("ContainerLost", cause).advice("Run it again");
        }
        "OOMKilled" => out_of_memory(container),
        "StartError" if message.contains("OOM-killed") => out_of_memory(container),
        "StartError" | "ContainerCannotRun" => return start_failure(container, message),
        _ => match probe::killed(container, exit).or_else(|| failed_hook(container, exit)) {
            Some(finding) => finding,
            None if exit.exit_code == 0 => early_completion(container, exit),
            None => crash::interpret(container, Run::Exited)
                .unwrap_or_else(|| unknown_crash(container, exit, &log)),
        },
    };

    let mut details = vec![format!("Exit code {} ({reason})", exit.exit_code)];
    details.extend(exit.finished_at.as_ref().map(|time| container.pod.cluster.ago(time.0)));
    details.push(text::count(container.status.restart_count, "restart"));
    details.extend(container.waiting().map(|_| format!("now in {}", container.waiting_reason())));

    let has_log = finding.evidence.iter().any(|evidence| evidence.source == EvidenceSource::Log);
    let finding =
        finding.status(details.join(", ")).evidence(EvidenceSource::Log, [message.trim()]);
    if has_log {
        return finding;
    }
    finding.log_tail(&log, log::error_lines(&log).first().map(|line| line.text))
}

fn run_seconds(exit: &ContainerStateTerminated) -> i64 {
    match (&exit.started_at, &exit.finished_at) {
        (Some(start), Some(finish)) => finish.0.as_second() - start.0.as_second(),
        _ => 0,
    }
}

/// Explains a successful exit of a container that is always restarted.
fn early_completion(container: &ContainerContext, exit: &ContainerStateTerminated) -> Finding {
    let pod = container.pod;

    // A script's exit code is that of its last command, whatever has failed before.
    let has_error =
        log::lines(&container.read_log(Run::Exited)).take(1).any(|line| line.is_error());
    let root_cause = match has_error {
        true => crash::interpret(container, Run::Exited),
        false => mistakes::find(container).into_iter().find(Finding::needs_attention),
    };
    if let Some(finding) = root_cause {
        return finding.severity(Health::Failing);
    }

    let cause = format!("{container} exits successfully, but is expected to keep running.");
    let finding = pod
        .finding("ContainerCompleted", cause)
        .spec("restartPolicy is Always")
        .spec(command_line(container))
        .fixes([pod.owner.edit("Run a command that stays in the foreground, and not as a daemon")])
        .advice("If the task is meant to finish, run it as a Job");

    if is_worker(container, exit) { finding.intended() } else { finding }
}

/// Returns whether a container exits in order to be restarted.
fn is_worker(container: &ContainerContext, exit: &ContainerStateTerminated) -> bool {
    let has_worked = run_seconds(exit) >= WORKER_RUN_SECONDS;
    let is_server = container.spec.ports.iter().flatten().next().is_some()
        || container.spec.readiness_probe.as_ref().is_some_and(|probe| probe.exec.is_none());
    if is_server {
        return has_worked && container.status.ready;
    }

    // A Compose service is restarted after a success only if its file asks for that.
    has_worked || container.pod.object.annotation(IMAGE_ID).is_some()
}

fn unknown_crash(
    container: &ContainerContext,
    exit: &ContainerStateTerminated,
    log: &str,
) -> Finding {
    let pod = container.pod;
    let exit_code = exit.exit_code;
    let meaning = match exit_code {
        126 => " (command not executable)",
        127 => " (command not found)",
        132 => " (SIGILL, an illegal instruction)",
        134 => " (SIGABRT)",
        137 if container.limit("memory").is_some() => " (SIGKILL, perhaps at its memory limit)",
        137 => " (SIGKILL)",
        139 => " (SIGSEGV, a segmentation fault)",
        143 => " (SIGTERM)",
        _ => "",
    };

    let termination_message = exit.message.as_deref().filter(|message| !message.trim().is_empty());
    let headline = log::quoted_headline(pod.cluster, termination_message.unwrap_or(log));
    let finding = if pod.spec.restart_policy.as_deref() == Some("Never") {
        let cause = format!("{container} failed with exit code {exit_code}{meaning}{headline}.");
        pod.finding("ContainerFailed", cause)
    } else {
        let cause = format!("{container} crashes with exit code {exit_code}{meaning}{headline}.");
        pod.finding("CrashLoop", cause)
    };

    finding
        .spec(command_line(container))
        .fixes(crash::leads(container, log))
        .fix("Read the whole log", logs_command(&container.exit_log()))
        .fixes([pod.owner.edit("Correct the container's command or configuration")])
}

fn out_of_memory(container: &ContainerContext) -> Finding {
    let pod = container.pod;
    let Some(limit) = container.limit("memory") else {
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

    let defaults = pod.object.annotation("kubernetes.io/limit-ranger").unwrap_or_default();
    let is_default = defaults.split("; ").any(|line| {
        line.contains("memory limit for")
            && line.ends_with(&format!("container {}", container.spec.name))
    });
    let origin = if is_default { ", which is the default of a LimitRange" } else { "" };

    let cause =
        format!("{container} was killed for exceeding its memory limit of {limit}{origin}.");
    let finding = pod.finding("OOMKilled", cause).fixes([fix]);
    finding
        .fixes(memory_consumers(container, limit_mib))
        .advice("Reduce the application's memory use")
}

/// Points to the settings that let a container use more memory than its limit.
fn memory_consumers(container: &ContainerContext, limit_mib: i64) -> Vec<Fix> {
    let owner = &container.pod.owner;
    let heap_mib = |word: &str| -> Option<i64> {
        if let Some(size) = word.strip_prefix("--max-old-space-size=") {
            return size.parse().ok();
        }
        let size = word.strip_prefix("-Xmx").or(word.strip_prefix("-Xms"))?.to_uppercase();
        Some(Quantity::parse(&format!("{size}i")).ok()?.value() >> 20)
    };

    let values = container.environment().effective().filter_map(|variable| variable.value());
    let mut words = values.chain(container.command_words()).flat_map(str::split_whitespace);
    let heap = words.find(|word| heap_mib(word).is_some_and(|size| size >= limit_mib));
    let heap =
        heap.map(|heap| owner.edit(format!("Lower {heap}: the heap must be well below the limit")));

    let in_memory = container.mounts().find(|mount| {
        mount
            .volume
            .empty_dir
            .as_ref()
            .is_some_and(|empty_dir| empty_dir.medium.as_deref() == Some("Memory"))
    });
    let in_memory = in_memory.map(|mount| {
        owner
            .edit(format!("Remove medium: Memory from {mount}, whose files count toward the limit"))
    });

    heap.into_iter().chain(in_memory).collect()
}

fn failed_hook(container: &ContainerContext, exit: &ContainerStateTerminated) -> Option<Finding> {
    let event = container.last_event("FailedPostStartHook", "")?;

    explains_exit(event, exit).then(|| {
        let hook = container
            .spec
            .lifecycle
            .clone()
            .and_then(|lifecycle| lifecycle.post_start?.exec?.command);
        let hook = hook.map(|words| format!(": {:?}", words.join(" "))).unwrap_or_default();
        let cause = format!("{container} is killed because its postStart hook fails{hook}.");
        let fix = container.pod.owner.edit("Correct or remove lifecycle.postStart");
        container.pod.finding("PostStartHookFailed", cause).events([event]).fixes([fix])
    })
}

/// Explains an error from the node agent or the runtime that precedes the container's process.
fn start_failure(container: &ContainerContext, message: &str) -> Finding {
    let pod = container.pod;

    let finding = if let Some(executable) = text::between(message, "exec: \"", "\"") {
        crash::missing_command(container, executable, message).spec(command_line(container))
    } else if let Some(finding) = mismatched_mount(container, message) {
        finding
    } else if message.contains("non-root policy") {
        let cause = format!("{container} has runAsNonRoot set, and also runAsUser: 0.");
        let user = json!({"securityContext": {"runAsUser": 65534}});
        pod.finding("RunAsRoot", cause).fixes([container.patch("Change runAsUser", user)])
    } else if message.contains("runAsNonRoot") {
        let cause = format!("{container} has runAsNonRoot set, but no numeric non-root user.");
        let user = json!({"securityContext": {"runAsUser": 65534}});
        pod.finding("RunAsRoot", cause).fixes([container.patch("Set runAsUser", user)])
    } else {
        // The runtime prefixes the error with each of the steps that led to it.
        let detail = message.rsplit_once("container init: ").map_or(message, |(_, rest)| rest);
        let cause = format!("{container} cannot start: {}.", text::clause(detail));
        pod.finding("ContainerStartFailed", cause)
            .fixes([pod.owner.edit("Provide what it needs, or correct its spec")])
    };

    finding.status(message)
}

/// Explains the runtime's failure to mount a directory on a file, or the reverse.
fn mismatched_mount(container: &ContainerContext, message: &str) -> Option<Finding> {
    let path = text::between(message, "to rootfs at \"", "\"")?;
    let mount = container.mounts().find(|mount| mount.spec.mount_path == path)?;
    if let Some(finding) = mistakes::absent_sub_path(container, mount) {
        return Some(finding.severity(Health::Failing));
    }

    let (problem, fix) = match &mount.spec.sub_path {
        _ if message.contains("read-only file system") => {
            ("its mount point would be inside a read-only volume", "Use one projected volume")
        }
        _ if !message.contains("not a directory") => return None,
        None => {
            ("it is a directory, and the image has a file there", "Mount one file with subPath")
        }
        Some(_) => (
            "one of its subPath and that path of the image is a file, and the other a directory",
            "End mountPath with the name of the file",
        ),
    };
    let cause = format!("{container} cannot mount {mount}: {problem}.");
    Some(container.pod.finding("FailedMount", cause).fixes([container.pod.owner.edit(fix)]))
}

fn unfinished_init(container: &ContainerContext, uptime: i64) -> Finding {
    let pod = container.pod;
    let log = container.read_log(Run::Current);
    let duration = apimachinery::time::human_duration(uptime.max(0));

    let is_server = Listeners::of(pod.cluster, pod.object)
        .is_some_and(|listeners| !listeners.all().is_empty())
        && pod.containers().all(|other| other.role != Role::Sidecar);
    let mut words = container.command_words().flat_map(|word| word.split([' ', ';', '\n']));
    let has_loop = words.any(|word| ["until", "while", "infinity", "tail"].contains(&word));
    let last_lines = Vec::from_iter(log::lines(&log).take(2));
    let recent = Vec::from_iter(log::lines(&log).take(LOOP_LINES).map(|line| line.text));
    let is_advancing = recent.len() > 1 && !recent[1..].contains(&recent[0]);
    let is_waiting = is_server
        || (has_loop && !is_advancing)
        || last_lines.iter().any(|line| line.is_error() || line.has("wait|retry"));

    if is_waiting
        && uptime >= INIT_WAIT_SECONDS
        && let Some(root_cause) = crash::interpret(container, Run::Current)
    {
        return root_cause.status(format!("{container} has been running for {duration}"));
    }

    let cause = match is_server {
        true => format!("{container} is a server that never exits, so the others cannot start."),
        false => format!(
            "{container} has not finished, so the other containers cannot start{}.",
            log::quoted_headline(pod.cluster, &log)
        ),
    };
    let read_log = Fix::new("Find what it is waiting for", logs_command(&container.current_log()));
    let sidecar = container.patch(
        "If it is meant to keep running, make it a sidecar with restartPolicy: Always",
        json!({"restartPolicy": "Always"}),
    );

    pod.finding("InitContainerRunning", cause)
        .progressing_if(uptime < if is_waiting { INIT_WAIT_SECONDS } else { INIT_WORK_SECONDS })
        .status(format!("Running for {duration}"))
        .spec(command_line(container))
        .log_tail(&log, None)
        .fixes(if is_server { [sidecar, read_log] } else { [read_log, sidecar] })
}

/// Describes `command` and `args`. Empty if the container uses those of its image.
fn command_line(container: &ContainerContext) -> String {
    let fields = [("command", &container.spec.command), ("args", &container.spec.args)];
    let described = fields.into_iter().filter_map(|(name, words)| {
        words.as_ref().map(|words| format!("{name}: {}", json!(words)))
    });
    described.collect::<Vec<_>>().join(", ")
}
