//! Explains failing startup, readiness and liveness probes.

use k8s_openapi::api::core::v1::{Container, ContainerStateTerminated, Probe};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde_json::json;

use super::context::{ContainerContext, explains_exit, logs_command};
use crate::finding::{Finding, Fix};
use crate::rules::sockets::Listeners;
use crate::text;

/// How long after its second attempt a failing probe starts to need attention.
const PROBE_GRACE_SECONDS: i64 = 5;

/// The startup probe that is suggested for a slow starter allows this many periods.
const SUGGESTED_STARTUP_FAILURES: i32 = 60;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ProbeType {
    Startup,
    Readiness,
    Liveness,
}

impl ProbeType {
    fn name(self) -> &'static str {
        match self {
            Self::Startup => "Startup",
            Self::Readiness => "Readiness",
            Self::Liveness => "Liveness",
        }
    }

    fn field(self) -> String {
        format!("{}Probe", self.name().to_lowercase())
    }

    fn of(self, container: &Container) -> Option<&Probe> {
        match self {
            Self::Startup => container.startup_probe.as_ref(),
            Self::Readiness => container.readiness_probe.as_ref(),
            Self::Liveness => container.liveness_probe.as_ref(),
        }
    }
}

/// Explains a container that has run for `uptime` seconds and is not ready.
pub(super) fn unready(container: &ContainerContext, uptime: i64) -> Option<Finding> {
    let is_starting =
        container.status.started != Some(true) && container.spec.startup_probe.is_some();
    let probe_type = if is_starting { ProbeType::Startup } else { ProbeType::Readiness };
    let probe = probe_type.of(container.spec)?;

    let delay = i64::from(probe.initial_delay_seconds.unwrap_or(0));
    if uptime < delay {
        let field = probe_type.field();
        let cause = format!("{container} is not probed until {delay} seconds after its start.");
        let fix = container.pod.owner.edit(format!("Lower {field}.initialDelaySeconds"));
        return Some(
            container.pod.finding("ProbeDelayed", cause).progressing_if(true).fixes([fix]),
        );
    }

    let period = i64::from(probe.period_seconds.unwrap_or(10));
    let grace = if is_starting {
        period * i64::from(probe.failure_threshold.unwrap_or(3))
    } else {
        period + PROBE_GRACE_SECONDS
    };
    let is_recent = uptime < delay + grace;
    if is_recent && container.last_event("Unhealthy", probe_type.name()).is_none() {
        return None;
    }

    let finding = failure(container, probe_type, probe).log(container.current_log());
    Some(finding.progressing_if(is_recent))
}

/// Returns a finding if the node agent stopped this run of the container for failing a probe.
pub(super) fn killed(
    container: &ContainerContext,
    exit: &ContainerStateTerminated,
) -> Option<Finding> {
    let event = container.last_event("Killing", "probe, will be restarted")?;
    let is_startup = event.message.contains("failed startup probe");
    let probe_type = if is_startup { ProbeType::Startup } else { ProbeType::Liveness };

    if !explains_exit(event, exit) {
        return None;
    }

    Some(failure(container, probe_type, probe_type.of(container.spec)?).events([event]))
}

fn failure(container: &ContainerContext, probe_type: ProbeType, probe: &Probe) -> Finding {
    let name = probe_type.name();
    let event = container.last_event("Unhealthy", &format!("{name} probe"));
    let output = event.map_or("", |event| &event.message);
    let action = ProbeAction::of(probe);
    let owner = &container.pod.owner;

    let (problem, fix) = if let Some(port) = action.undeclared_port_name(container.spec) {
        (format!("it has no port named {port:?}"), action.port_fix(container, probe_type))
    } else if output.to_lowercase().contains("connection refused") {
        action.explain_refusal(container, probe_type, probe)
    } else if let Some((_, code)) = output.split_once("statuscode: ") {
        let problem = format!("{} returns {}", action.description, text::clause(code));
        (problem, owner.edit("Correct the probe's path, if it is wrong"))
    } else if ["deadline exceeded", "timeout", "timed out"].iter().any(|t| output.contains(t)) {
        let seconds = probe.timeout_seconds.unwrap_or(1);
        let patch = json!({probe_type.field(): {"timeoutSeconds": seconds.saturating_mul(5)}});
        let problem = format!("{} takes longer than {seconds}s", action.description);
        (problem, container.patch("Raise the probe's timeoutSeconds", patch))
    } else if let Some((_, error)) =
        output.split_once("failed: ").filter(|(_, it)| it.contains("not found"))
    {
        (
            format!("{} fails with {:?}", action.description, text::clause(error)),
            owner.edit("Use an httpGet or tcpSocket probe, or add the program to the image"),
        )
    } else {
        (format!("{} fails", action.description), owner.edit("Correct the probe, if it is wrong"))
    };

    let cause = format!("{container} fails its {} probe: {problem}.", name.to_lowercase());
    (container.pod.finding(&format!("{name}ProbeFailed"), cause))
        .spec(format!("{}: {}", probe_type.field(), action.description))
        .events(event)
        .fixes([fix])
        .fix("If the probe is right, check the application", logs_command(&container.current_log()))
}

/// What a probe does.
struct ProbeAction {
    /// The field of the probe, such as `httpGet`.
    handler: &'static str,
    description: String,
    port: Option<IntOrString>,
}

impl ProbeAction {
    fn of(probe: &Probe) -> Self {
        let network = |handler, verb: &str, port: IntOrString| {
            let description = format!("{verb} on port {}", text::int_or_string(&port));
            Self { handler, description, port: Some(port) }
        };

        if let Some(get) = &probe.http_get {
            let verb = format!("GET {}", get.path.as_deref().unwrap_or("/"));
            network("httpGet", &verb, get.port.clone())
        } else if let Some(tcp) = &probe.tcp_socket {
            network("tcpSocket", "a TCP connection", tcp.port.clone())
        } else if let Some(grpc) = &probe.grpc {
            network("grpc", "a gRPC health check", IntOrString::Int(grpc.port))
        } else {
            let words = probe.exec.as_ref().and_then(|exec| exec.command.as_deref());
            let description = format!("the command {:?}", words.unwrap_or_default().join(" "));
            Self { handler: "exec", description, port: None }
        }
    }

    fn undeclared_port_name(&self, container: &Container) -> Option<&str> {
        let Some(IntOrString::String(name)) = &self.port else { return None };
        let mut declared = container.ports.iter().flatten();
        declared.all(|port| port.name.as_ref() != Some(name)).then_some(name)
    }

    /// Returns why the probe's connection is refused, and the fix.
    fn explain_refusal(
        &self,
        container: &ContainerContext,
        probe_type: ProbeType,
        probe: &Probe,
    ) -> (String, Fix) {
        let pod = container.pod;
        let declared = container.spec.ports.as_deref().unwrap_or_default();
        let port = match &self.port {
            Some(IntOrString::Int(number)) => *number,
            name => declared
                .iter()
                .find(|it| it.name.clone().map(IntOrString::String) == *name)
                .map_or(0, |it| it.container_port),
        };
        let problem = format!("nothing listens on port {port}");

        let listeners =
            container.running_since().and_then(|_| Listeners::of(pod.cluster, pod.object));
        if listeners.as_ref().is_some_and(|it| it.is_loopback_only(port)) {
            let problem = format!("it listens on 127.0.0.1:{port}, which the node cannot reach");
            return (problem, Fix::advice("Configure the application to listen on 0.0.0.0"));
        }

        let public = listeners.map(|it| it.public).unwrap_or_default();
        if let Some(actual) = public.first().filter(|_| !public.contains(&port)) {
            let fix = container.patch(
                format!("Probe port {actual}"),
                json!({probe_type.field(): {self.handler: {"port": actual}}}),
            );
            return (format!("{problem}, but on {}", text::list(&public)), fix);
        }

        let may_be_right =
            declared.is_empty() || declared.iter().any(|it| it.container_port == port);
        if probe_type == ProbeType::Liveness
            && may_be_right
            && container.spec.startup_probe.is_none()
        {
            let startup = Probe {
                failure_threshold: Some(SUGGESTED_STARTUP_FAILURES),
                period_seconds: Some(5),
                ..probe.clone()
            };
            let fix = container.patch(
                "If it only starts slowly, add a startupProbe",
                json!({"startupProbe": startup}),
            );
            return (format!("it is killed before it listens on port {port}"), fix);
        }
        (problem, self.port_fix(container, probe_type))
    }

    /// Suggests a declared port, if the probe uses none of them.
    fn port_fix(&self, container: &ContainerContext, probe_type: ProbeType) -> Fix {
        let declared = container.spec.ports.as_deref().unwrap_or_default();
        let is_declared = declared.iter().any(|port| match &self.port {
            Some(IntOrString::String(name)) => port.name.as_ref() == Some(name),
            number => *number == Some(IntOrString::Int(port.container_port)),
        });

        match declared.first().map(|port| port.container_port) {
            Some(port) if !is_declared => container.patch(
                format!("Probe port {port}, which the container declares"),
                json!({probe_type.field(): {self.handler: {"port": port}}}),
            ),
            _ => container.pod.owner.edit("Probe the port that the application listens on"),
        }
    }
}
