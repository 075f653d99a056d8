//! Explains failing startup, readiness and liveness probes.

use apimachinery::quantity::Quantity;
use k8s_openapi::api::core::v1::{Container, ContainerStateTerminated, Probe};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde_json::{Value, json};

use super::context::{ContainerContext, Run, explains_exit, logs_command};
use super::{crash, log};
use crate::cluster::{Event, Purpose};
use crate::finding::{Finding, Fix};
use crate::rules::sockets::Listeners;
use crate::text;

/// How long after its second attempt a failing probe starts to need attention.
const PROBE_GRACE_SECONDS: i64 = 5;

/// How long the first start of a container may take until it listens, before that becomes a Problem.
/// Visitors that get errors meanwhile make it one sooner.
const SLOW_START_SECONDS: i64 = 300;

/// The startup probe that is suggested for a slow starter allows this many periods.
const SUGGESTED_STARTUP_FAILURES: i32 = 60;

/// Below this CPU limit, in millicores, throttling is a likely reason for a slow response.
const THROTTLING_MILLICORES: i64 = 50;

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

    let failure = Failure::new(container, probe_type, probe, Run::Current);
    if is_recent {
        return Some(failure.symptom().progressing_if(true));
    }

    let symptom = || {
        failure
            .symptom()
            .log(container.current_log())
            .progressing_if(is_starting_slowly(container, uptime))
    };
    Some(failure.root_cause().unwrap_or_else(symptom))
}

fn is_starting_slowly(container: &ContainerContext, uptime: i64) -> bool {
    let pod = container.pod;
    pod.cluster.purpose == Purpose::Record
        && uptime < SLOW_START_SECONDS
        && container.status.restart_count == 0
        && Listeners::of(pod.cluster, pod.object)
            .is_some_and(|listeners| listeners.all().is_empty())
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

    let failure = Failure::new(container, probe_type, probe_type.of(container.spec)?, Run::Exited);
    Some(failure.root_cause().unwrap_or_else(|| failure.symptom()).events([event]))
}

/// How a probe fails.
struct Problem {
    description: String,
    fixes: Vec<Fix>,
    /// The probe or the listener is configured wrongly, whatever the application logs.
    is_conclusive: bool,
}

impl Problem {
    fn conclusive(description: String, fix: Fix) -> Self {
        Self { description, fixes: vec![fix], is_conclusive: true }
    }

    fn symptom(description: String, fixes: impl IntoIterator<Item = Fix>) -> Self {
        Self { description, fixes: fixes.into_iter().collect(), is_conclusive: false }
    }
}

/// A failing probe of one run of a container.
struct Failure<'a> {
    container: &'a ContainerContext<'a>,
    probe_type: ProbeType,
    probe: &'a Probe,
    action: ProbeAction,
    run: Run,
    event: Option<&'a Event>,
}

impl<'a> Failure<'a> {
    fn new(
        container: &'a ContainerContext<'a>,
        probe_type: ProbeType,
        probe: &'a Probe,
        run: Run,
    ) -> Self {
        let event = container.last_event("Unhealthy", &format!("{} probe", probe_type.name()));
        Self { container, probe_type, probe, action: ProbeAction::of(probe), run, event }
    }

    /// Returns what the node agent reports, without its introduction.
    fn output(&self) -> &str {
        let message = self.event.map_or("", |event| &event.message);
        message.split_once(':').map_or(message, |(_, output)| output.trim())
    }

    /// Looks for the reason why the application does not pass a probe that may be right.
    fn root_cause(&self) -> Option<Finding> {
        let container = self.container;
        if self.problem().is_conclusive {
            return None;
        }

        let output = self.probe.exec.as_ref().map(|_| self.output());
        let cause = output.and_then(|output| crash::interpret_probe_output(container, output));
        let cause = cause.or_else(|| crash::interpret(container, self.run))?;
        Some(cause.status(format!("{container} fails its {}", self.probe_type.field())))
    }

    fn symptom(&self) -> Finding {
        let container = self.container;
        let name = self.probe_type.name();
        let Problem { mut description, fixes, is_conclusive } = self.problem();

        let log = container.read_log(self.run);
        let errors = log::error_lines(&log);
        if let Some(line) = errors.first().filter(|line| line.is_error() && !is_conclusive) {
            description = match line.quoted(container.pod.cluster).as_str() {
                "" => format!("{description}, and it logs an error"),
                quote => format!("{description}, and it logs{quote}"),
            };
        }

        let cause = format!("{container} fails its {} probe: {description}.", name.to_lowercase());
        let logs = logs_command(&container.current_log());
        (container.pod.finding(&format!("{name}ProbeFailed"), cause))
            .spec(format!("{}: {}", self.probe_type.field(), self.action.description))
            .events(self.event)
            .fixes(fixes)
            .fix("If the probe is right, check the application", logs)
    }

    fn patch(&self, description: impl std::fmt::Display, fields: Value) -> Fix {
        self.container.patch(description, json!({self.probe_type.field(): fields}))
    }

    fn problem(&self) -> Problem {
        let container = self.container;
        let owner = &container.pod.owner;
        let action = &self.action.description;
        let output = self.output().to_lowercase();
        let has = |fragments: &[&str]| fragments.iter().any(|fragment| output.contains(fragment));

        let is_https =
            self.probe.http_get.as_ref().map(|action| action.scheme.as_deref() == Some("HTTPS"));
        let other_scheme = is_https.map(|is_https| {
            let scheme = if is_https { "HTTP" } else { "HTTPS" };
            let description = format!("If the server speaks {scheme}, change the probe's scheme");
            self.patch(description, json!({"httpGet": {"scheme": scheme}}))
        });

        if let Some(port) = self.action.undeclared_port_name(container.spec) {
            return Problem::conclusive(format!("it has no port named {port:?}"), self.port_fix());
        }
        if let Some(host) = &self.action.host
            && container.pod.spec.host_network != Some(true)
        {
            let problem =
                format!("its host is {host}, so the node connects there and not to the pod");
            let patch = json!({self.action.handler: {"host": null}});
            return Problem::conclusive(problem, self.patch("Remove the probe's host", patch));
        }
        if let Some(problem) = self.unusable_command() {
            return problem;
        }
        if self.action.port.is_some() && has(&["connection refused", "failed to connect service"]) {
            return self.refusal();
        }

        if let Some((_, code)) = output.split_once("statuscode: ") {
            let code = text::clause(code);
            let problem = format!("{action} returns {code}");
            let path_fix = owner.edit("Correct the probe's path, if it is wrong");
            return match code {
                "401" | "403" => Problem::conclusive(
                    format!("{problem}, because the probe sends no credentials"),
                    owner.edit("Probe a path that needs no authentication, or set httpHeaders"),
                ),
                "400" => Problem::symptom(problem, other_scheme.into_iter().chain([path_fix])),
                "404" => Problem {
                    is_conclusive: true,
                    ..Problem::symptom(problem, [path_fix].into_iter().chain(self.more_time()))
                },
                _ => Problem::symptom(problem, self.more_time().into_iter().chain([path_fix])),
            };
        }

        if has(&["deadline exceeded", "timeout", "timed out", "did not complete"]) {
            return self.timeout(other_scheme.filter(|_| is_https == Some(true)));
        }

        if has(&["health rpc probe failed"]) {
            return Problem::conclusive(
                format!("{action} fails, because that server has no gRPC health service"),
                owner.edit("Use an httpGet or tcpSocket probe, or the port of the gRPC server"),
            );
        }

        let detail = log::quoted_headline(self.container.pod.cluster, self.output());
        match other_scheme {
            Some(fix) if is_https == Some(true) && !output.is_empty() => Problem::conclusive(
                format!("its scheme is HTTPS, but the server does not speak TLS{detail}"),
                fix,
            ),
            fix => {
                let other = owner.edit("Correct the probe, if it is wrong");
                let fixes = fix.into_iter().chain(self.more_time()).chain([other]);
                Problem::symptom(format!("{action} fails{detail}"), fixes)
            }
        }
    }

    /// Explains an exec probe that cannot work in this container.
    fn unusable_command(&self) -> Option<Problem> {
        let words = self.probe.exec.as_ref()?.command.as_ref()?;
        let program = words.first()?;
        let output = self.output();

        let has_shell_syntax = |word: &String| {
            ["|", "||", "&&"].contains(&word.as_str())
                || (word.contains('$') && !word.contains("$("))
        };
        if program.contains(' ') || (!program.ends_with("sh") && words.iter().any(has_shell_syntax))
        {
            let script = json!({"exec": {"command": ["sh", "-c", words.join(" ")]}});
            return Some(Problem::conclusive(
                format!(
                    "{} needs a shell to split and expand it, and has none",
                    self.action.description
                ),
                self.patch("Run it with sh -c", script),
            ));
        }

        let line = log::Line::new(output);
        let missing = match text::between(output, "exec: \"", "\"") {
            Some(program) => program,
            None => crash::missing_program_name(&line)?,
        };
        Some(Problem::conclusive(
            format!("it runs {missing:?}, which is not found in the image or is not executable"),
            self.container.pod.owner.edit("Use an httpGet or tcpSocket probe, or add the program"),
        ))
    }

    fn timeout(&self, other_scheme: Option<Fix>) -> Problem {
        let container = self.container;
        let seconds = self.probe.timeout_seconds.unwrap_or(1);
        let mut problem = format!(
            "{} takes longer than its timeoutSeconds of {seconds}",
            self.action.description
        );
        let patch = json!({"timeoutSeconds": seconds.saturating_mul(5)});
        let mut fixes = vec![self.patch("Raise the probe's timeoutSeconds", patch)];

        let is_tiny = |limit: &&str| {
            Quantity::parse(limit)
                .is_ok_and(|quantity| quantity.milli_value() < THROTTLING_MILLICORES)
        };
        if let Some(limit) = container.limit("cpu").filter(is_tiny) {
            problem = format!("{problem}, and its CPU limit of {limit} throttles it");
            let patch = json!({"resources": {"limits": {"cpu": "500m"}}});
            fixes.insert(0, container.patch("Raise the CPU limit, for example to 500m", patch));
        }

        // A plain HTTP server waits for the end of a line, which a TLS handshake may not have.
        if let Some(fix) = other_scheme {
            problem = format!(
                "{problem}. Its scheme is HTTPS, which a plain HTTP server does not answer"
            );
            fixes.insert(0, fix);
        }

        Problem::symptom(problem, fixes)
    }

    /// Returns the fix for a container that is killed only because it starts slowly.
    fn more_time(&self) -> Option<Fix> {
        match self.probe_type {
            ProbeType::Startup if self.run == Run::Exited => {
                let failures = self.probe.failure_threshold.unwrap_or(3);
                let raised = failures.saturating_mul(2).max(SUGGESTED_STARTUP_FAILURES);
                let description =
                    format!("If it only starts slowly, raise the failureThreshold of {failures}");
                Some(self.patch(description, json!({"failureThreshold": raised})))
            }
            ProbeType::Liveness if self.container.spec.startup_probe.is_none() => {
                let startup = Probe {
                    failure_threshold: Some(SUGGESTED_STARTUP_FAILURES),
                    period_seconds: Some(5),
                    ..self.probe.clone()
                };
                let description = "If it only starts slowly, add a startupProbe";
                Some(self.container.patch(description, json!({"startupProbe": startup})))
            }
            _ => None,
        }
    }

    /// Returns the ports on which the container listens, or has said so before it was killed.
    fn listeners(&self) -> Option<Listeners> {
        let container = self.container;
        let pod = container.pod;
        let current =
            container.running_since().and_then(|_| Listeners::of(pod.cluster, pod.object));

        current.filter(|listeners| !listeners.all().is_empty()).or_else(|| {
            let log = container.read_log(self.run);
            let line =
                log::lines(&log).find(|line| line.has("listening on|running on|serving on"))?;
            let numbers = line.words().filter_map(|word| word.trim_end_matches('/').parse().ok());
            let port: u16 = numbers.last().filter(|_| self.run == Run::Exited)?;
            Some(Listeners::announced(port, line.has("127.0.0.1")))
        })
    }

    /// Explains why the probe's connection is refused.
    fn refusal(&self) -> Problem {
        let declared = self.container.spec.ports.as_deref().unwrap_or_default();
        let port = match &self.action.port {
            Some(IntOrString::Int(number)) => *number,
            name => declared
                .iter()
                .find(|declared_port| declared_port.name.clone().map(IntOrString::String) == *name)
                .map_or(0, |declared_port| declared_port.container_port),
        };

        let listeners = self.listeners();
        if listeners.as_ref().is_some_and(|listeners| listeners.is_loopback_only(port)) {
            return Problem::conclusive(
                format!("it listens on 127.0.0.1:{port}, which the node cannot reach"),
                Fix::advice("Configure the application to listen on 0.0.0.0"),
            );
        }

        // The other containers of the pod have their own ports.
        let mut public = listeners.map(|listeners| listeners.public).unwrap_or_default();
        if public.contains(&port) && self.action.handler == "grpc" {
            return Problem::conclusive(
                format!("the server on port {port} does not answer gRPC health checks"),
                self.container.pod.owner.edit("Use an httpGet or tcpSocket probe"),
            );
        }
        for other in self
            .container
            .pod
            .containers()
            .filter(|other| other.spec.name != self.container.spec.name)
        {
            public.retain(|port| {
                other
                    .spec
                    .ports
                    .iter()
                    .flatten()
                    .all(|declared_port| declared_port.container_port != *port)
            });
        }

        let problem = format!("nothing listens on port {port}");
        if let Some(actual) = public.first().filter(|_| !public.contains(&port)) {
            let patch = json!({self.action.handler: {"port": actual}});
            let problem = format!("{problem}, but on {}", text::list(&public));
            return Problem::conclusive(problem, self.patch(format!("Probe port {actual}"), patch));
        }

        let may_be_right = declared.is_empty()
            || declared.iter().any(|declared_port| declared_port.container_port == port);
        match self.more_time().filter(|_| may_be_right) {
            Some(fix) => Problem::symptom(
                format!("it is killed before it listens on port {port}"),
                [fix, self.port_fix()],
            ),
            None => Problem::symptom(problem, [self.port_fix()]),
        }
    }

    /// Suggests a declared port, if the probe uses none of them.
    fn port_fix(&self) -> Fix {
        let declared = self.container.spec.ports.as_deref().unwrap_or_default();
        let is_declared = declared.iter().any(|port| match &self.action.port {
            Some(IntOrString::String(name)) => port.name.as_ref() == Some(name),
            number => *number == Some(IntOrString::Int(port.container_port)),
        });

        match declared.first().map(|port| port.container_port) {
            Some(port) if !is_declared => self.patch(
                format!("Probe port {port}, which the container declares"),
                json!({self.action.handler: {"port": port}}),
            ),
            _ => self.container.pod.owner.edit("Probe the port that the application listens on"),
        }
    }
}

/// What a probe does.
struct ProbeAction {
    /// The field of the probe, such as `httpGet`.
    handler: &'static str,
    description: String,
    port: Option<IntOrString>,
    /// A loopback address in the probe's `host`, which is the node's own.
    host: Option<String>,
}

impl ProbeAction {
    fn of(probe: &Probe) -> Self {
        let network = |handler, verb: &str, port: IntOrString, host: Option<&String>| {
            let host =
                host.filter(|host| ["localhost", "127.0.0.1", "::1"].contains(&host.as_str()));
            let description = format!("{verb} on port {}", text::int_or_string(&port));
            Self { handler, description, port: Some(port), host: host.cloned() }
        };

        if let Some(get) = &probe.http_get {
            let verb = format!("GET {}", get.path.as_deref().unwrap_or("/"));
            network("httpGet", &verb, get.port.clone(), get.host.as_ref())
        } else if let Some(tcp) = &probe.tcp_socket {
            network("tcpSocket", "a TCP connection", tcp.port.clone(), tcp.host.as_ref())
        } else if let Some(grpc) = &probe.grpc {
            network("grpc", "a gRPC health check", IntOrString::Int(grpc.port), None)
        } else {
            let words = probe.exec.as_ref().and_then(|exec| exec.command.as_deref());
            let description = format!("the command {:?}", words.unwrap_or_default().join(" "));
            Self { handler: "exec", description, port: None, host: None }
        }
    }

    fn undeclared_port_name(&self, container: &Container) -> Option<&str> {
        let Some(IntOrString::String(name)) = &self.port else { return None };
        let mut declared = container.ports.iter().flatten();
        declared.all(|port| port.name.as_ref() != Some(name)).then_some(name)
    }
}
