//! Interprets the log of a failing container, together with its spec.
//!
//! The log is the application's own text. It selects a cause, and it never decides whom a suggested
//! command gives a permission to.

mod dependency;
mod destination;
mod files;
mod network;
mod permissions;
mod program;
mod variables;

use super::context::{ContainerContext, Run, logs_command};
use super::log::{self, Line};
use super::mistakes;
use crate::finding::{Finding, Fix, Health};

pub(super) use program::{missing_command, missing_program_name};

/// The reason of a finding that quotes an error which no rule knows.
pub(in crate::rules) const REPEATING_ERROR: &str = "RepeatingError";

/// Recognizes one kind of failure in a line.
type Recognizer = fn(&ContainerContext, &Line) -> Option<Finding>;

const RECOGNIZERS: [Recognizer; 19] = [
    variables::unexpanded,
    variables::service_link,
    variables::rejected_credentials,
    program::wrong_architecture,
    program::missing_interpreter,
    program::malformed_arguments,
    program::missing_program,
    permissions::missing_token,
    permissions::api_denial,
    network::bind_failure,
    files::read_only,
    permissions::file_access,
    permissions::missing_privilege,
    files::no_space,
    files::unexpected_directory,
    files::locked,
    dependency::failed_connection,
    files::missing_file,
    variables::missing,
];

/// How many of the last lines of a ready container's log can show a current problem.
const CURRENT_LINES: usize = 3;

/// Errors that a working application often logs about an optional feature.
const TOLERABLE_REASONS: [&str; 10] = [
    "ServiceNotFound",
    "NameNotResolved",
    "ConnectionFailed",
    "ConnectsToLocalhost",
    "EgressRestricted",
    "FileNotInVolume",
    "VariableMissing",
    "ScaledToZero",
    "SecretEndsWithNewline",
    "SecretEncodedTwice",
];

fn recognize(container: &ContainerContext, line: &Line) -> Option<Finding> {
    RECOGNIZERS.iter().find_map(|recognize| recognize(container, line))
}

/// Returns why a container fails, with its log as evidence. Replicas share the result.
pub(super) fn interpret(container: &ContainerContext, run: Run) -> Option<Finding> {
    let log = &container.read_log(run);

    container.pod.cluster.interpretation(container.log_key(run), || {
        let lines = log::error_lines(log);
        let recognized = lines.iter().find_map(|line| {
            let finding = recognize(container, line)?;
            Some(finding.log_tail(log, Some(line.text)))
        });

        // Higher exit codes are the shell's own errors, and signals.
        let may_wait = container.last_exit().is_none_or(|exit| exit.exit_code < 126);
        let is_silent = may_wait && !lines.iter().any(Line::is_error);
        let finding = recognized.or_else(|| {
            let mistake = mistakes::find(container).into_iter().find(Finding::needs_attention);
            let dependency = || is_silent.then(|| dependency::any_unavailable(container))?;
            Some(mistake.or_else(dependency)?.log_tail(log, lines.first().map(|line| line.text)))
        });
        finding.map(|finding| finding.severity(Health::Failing))
    })
}

/// Returns what the output of a failed probe shows about a host that it connects to.
pub(super) fn interpret_probe_output(
    container: &ContainerContext,
    output: &str,
) -> Option<Finding> {
    log::error_lines(output).iter().find_map(|line| dependency::failed_connection(container, line))
}

/// Returns what a ready container is failing at, according to the end of its log.
pub(super) fn ongoing_error(container: &ContainerContext) -> Option<Finding> {
    let log = container.read_log(Run::Current);
    let is_tolerable = |finding: &Finding| TOLERABLE_REASONS.contains(&finding.reason.as_str());

    let logged = log::lines(&log).take(CURRENT_LINES).filter(Line::is_error).find_map(|line| {
        let finding = recognize(container, &line)?.log_tail(&log, None);
        let repeats = log::lines(&log).filter(|other| other.pattern() == line.pattern());

        // One line may be history, unless another object shows that its cause is still there.
        let is_current = repeats.count() > 1 || finding.root != container.pod.owner.reference;
        let is_alarm = is_current && !line.is_mild() && !is_tolerable(&finding);
        Some(if is_alarm { finding.degraded() } else { finding.intended() })
    });

    let repeating = log::repeating_error(&log);
    let recognized = || {
        let line = repeating.as_ref()?;
        Some(recognize(container, line)?.log_tail(&log, Some(line.text)))
    };
    let unavailable =
        || dependency::any_unavailable(container).filter(|finding| !is_tolerable(finding));
    let unknown = || {
        let line = repeating.as_ref()?;
        let cause = format!(
            "{container} keeps logging the same error{}.",
            line.quoted(container.pod.cluster)
        );
        let finding = container.pod.finding(REPEATING_ERROR, cause).log_tail(&log, Some(line.text));
        Some(finding.fix("Read the whole log", logs_command(&container.current_log())))
    };
    logged.or_else(|| recognized().or_else(unavailable).or_else(unknown).map(Finding::intended))
}

/// Returns the settings that an error without a known cause refers to.
pub(super) fn leads(container: &ContainerContext, log: &str) -> Vec<Fix> {
    let lines = log::error_lines(log);
    let Some(line) = lines.first() else { return Vec::new() };

    let file = files::named_configuration(container, line);
    file.into_iter().chain(variables::quoted(container, line)).collect()
}
