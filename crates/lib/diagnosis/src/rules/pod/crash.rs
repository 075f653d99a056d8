//! Interprets the log of a container that has exited, together with its spec.
//!
//! The log is the application's own text. It selects a cause, and it never decides whom a suggested
//! command gives a permission to.

mod files;
mod network;
mod rbac;
mod variables;

use super::context::ContainerContext;
use crate::finding::Finding;

/// Maximum length of the log line in a cause.
const MAX_HEADLINE_CHARS: usize = 160;

/// Words that mark the line with an error, most telling first.
const ERROR_WORDS: [&[&str]; 2] = [
    &["fatal", "panic", "caused by", "exception", "error"],
    &[
        "fail",
        "cannot",
        "can't",
        "unable",
        "denied",
        "refused",
        "invalid",
        "missing",
        "not found",
        "no such",
    ],
];

/// One line of a log.
#[derive(Clone, Copy)]
struct Line<'a> {
    text: &'a str,
    lowercase: &'a str,
}

impl Line<'_> {
    fn has_any(&self, fragments: &[&str]) -> bool {
        fragments.iter().any(|fragment| self.lowercase.contains(fragment))
    }

    /// Returns the words, which are names, numbers and paths.
    fn words(&self) -> impl Iterator<Item = &str> + Clone {
        let words = self.text.split(|c: char| !c.is_ascii_alphanumeric() && !"-_./".contains(c));
        words.map(|word| word.trim_end_matches('.')).filter(|word| !word.is_empty())
    }
}

/// Recognizes one kind of failure in a line.
type Recognizer = fn(&ContainerContext, Line) -> Option<Finding>;

const RECOGNIZERS: [Recognizer; 13] = [
    variables::unexpanded,
    variables::service_link,
    variables::trailing_newline,
    files::wrong_architecture,
    files::missing_interpreter,
    rbac::denial,
    network::bind_failure,
    files::read_only,
    files::permission_denied,
    network::unresolved_name,
    network::failed_connection,
    files::missing_file,
    variables::missing,
];

/// How many of the last lines with an error are interpreted. Earlier ones were probably survived.
const INTERPRETED_LINES: usize = 6;

pub(super) use files::mount_containing;
pub(super) use network::unavailable_dependency;

/// Returns the lines that report an error, the decisive one first.
fn error_lines(log: &str) -> Vec<&str> {
    // These lines of a stack trace name functions and files, not the error.
    let is_frame = |line: &&str| {
        ["at ", "File \"", "raise ", "throw ", "..."].iter().any(|it| line.starts_with(it))
    };
    let lines = Vec::from_iter(
        log.split('\n')
            .rev()
            .map(|line| line.trim_matches([' ', '\t']))
            .filter(|line| !line.trim().is_empty() && !is_frame(line)),
    );

    let rank = |line: &&str| {
        let line = line.to_lowercase();
        ERROR_WORDS.iter().position(|words| words.iter().any(|word| line.contains(word)))
    };
    let mut ranked = Vec::from_iter(
        lines.iter().copied().filter(|line| rank(line).is_some()).take(INTERPRETED_LINES),
    );
    ranked.sort_by_key(rank);
    ranked.extend(lines.first());
    ranked
}

/// Returns the cause that a log shows, with its line.
pub(super) fn interpret<'a>(
    container: &ContainerContext,
    log: &'a str,
) -> Option<(Finding, &'a str)> {
    error_lines(log).into_iter().find_map(|text| {
        let line = Line { text, lowercase: &text.to_lowercase() };
        Some((RECOGNIZERS.iter().find_map(|recognize| recognize(container, line))?, text))
    })
}

/// Returns the line that most likely says why the container exited, short enough for a cause.
pub(super) fn headline(log: &str) -> Option<String> {
    let line = error_lines(log).first()?.trim().trim_end_matches('.');
    Some(match line.char_indices().nth(MAX_HEADLINE_CHARS) {
        Some((end, _)) => format!("{}..", &line[..end]),
        None => line.to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headline_is_the_error_and_not_the_last_line() {
        for (log, expected) in [
            ("starting\nno 42\n", "no 42"),
            ("FATAL: bad password.\nshutting down\n", "FATAL: bad password"),
            ("Error: boom\n    at onError (app.js:1)\n\nNode.js v22\n", "Error: boom"),
            ("panic: nil map\ncleanup failed\n", "panic: nil map"),
        ] {
            assert_eq!(headline(log).as_deref(), Some(expected));
        }
    }
}
