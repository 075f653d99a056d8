//! Finds the lines of a container's log that say what went wrong.

use serde_json::Value;

use crate::cluster::{CachedCluster, Purpose};

/// Only this much of a line is read. Each of its words can be compared with many objects.
const MAX_LINE_BYTES: usize = 1000;

/// Maximum length of the log line in a cause.
const MAX_HEADLINE_CHARS: usize = 200;

/// How many of the last lines with an error are interpreted. Earlier ones were probably survived.
const INTERPRETED_LINES: usize = 6;

/// How far back an error can be while each request logs it, with a stack trace and an access log.
const RECENT_LINES: usize = 20;

/// How often an error must occur to be quoted although no rule knows it.
const MIN_REPEATS: usize = 3;

/// Words of a line that only repeats the status of a response.
const STATUS_WORDS: &str = "internal server error|http/1.|http/2";

/// Words that mark the line with an error, most telling first.
const ERROR_WORDS: [&str; 2] = [
    "fatal|panic|caused by|exception|error|[emerg]",
    "fail|cannot|can't|could not|couldn't|unable|denied|refused|invalid|missing|not found|no such|\
     unknown|unrecognized|illegal|bad |required|not set|not permitted|forbidden|timed out|\
     timeout|no space|read-only|in use",
];

/// What a recorded cause says in place of a line with these words. The first match applies.
const ERROR_CLASSES: [(&str, &str); 13] = [
    (
        "authentication failed|access denied for|wrongpass|invalid password|invalid credentials",
        "a failed authentication, as with a wrong password",
    ),
    (
        "too many clients|too many connections|connection slots|pool exhausted",
        "too many connections",
    ),
    ("connection refused|econnrefused", "a refused connection"),
    (
        "no such host|not known|name resolution|translate host name|enotfound",
        "a host name that DNS cannot resolve",
    ),
    ("no space left|disk full|disk is full|quota exceeded", "a full disk"),
    ("read-only|readonly", "a read-only file system or database"),
    ("permission denied|not permitted", "a denied permission"),
    ("too many open files", "too many open files"),
    ("out of memory|outofmemory|memoryerror|cannot allocate", "a lack of memory"),
    (
        "relation \"|column \"|no such table|no such column|unknown column|undefinedtable",
        "a database table or column, as after a missed migration",
    ),
    ("certificate|x509", "a certificate"),
    ("deadlock|lock timeout|lock wait|is locked", "a lock"),
    ("timed out|timeout", "a timeout"),
];

/// How many of the last lines can explain an exit.
const EXIT_LINES: usize = 50;

/// Words of a line that only announces the exit.
const FINAL_WORDS: &str = "giving up|exiting|aborting|exit status|exit code|exited with|retries|\
                           attempts|complete log of this run";

/// Words of a line about an error that the application tolerates.
const TOLERANT_WORDS: &str = "ignor|continuing|falling back|using default|optional|skipping";

/// Words of a line which shows that the errors before it were survived.
const PROGRESS_WORDS: &str = "listening|connected to|started|ready to|successfully";

const MILD_LEVELS: [&str; 5] = ["warn", "warning", "notice", "info", "debug"];
const SEVERE_LEVELS: [&str; 5] = ["error", "err", "fatal", "critical", "panic"];

/// One line of a log.
#[derive(Clone)]
pub(super) struct Line<'a> {
    pub(super) text: &'a str,
    pub(super) lowercase: String,
}

impl<'a> Line<'a> {
    pub(super) fn new(text: &'a str) -> Self {
        let end = (0..=text.len().min(MAX_LINE_BYTES)).rfind(|end| text.is_char_boundary(*end));
        let text = &text[..end.unwrap_or(0)];
        Self { text, lowercase: text.to_lowercase() }
    }

    /// Returns whether the line has one of the lowercase `fragments`, which `|` separates.
    pub(super) fn has(&self, fragments: &str) -> bool {
        fragments.split('|').any(|fragment| self.lowercase.contains(fragment))
    }

    /// Returns the words, which are names, numbers and paths.
    pub(super) fn words(&self) -> impl Iterator<Item = &'a str> + Clone + use<'a> {
        let words = self.text.split(|c: char| !c.is_ascii_alphanumeric() && !"-_./".contains(c));
        words.map(|word| word.trim_end_matches('.')).filter(|word| !word.is_empty())
    }

    /// Returns whether the line has this name, alone or in a path or URL.
    pub(super) fn names(&self, name: &str) -> bool {
        self.words().flat_map(|word| word.split('/')).any(|word| word == name)
    }

    /// Returns the last absolute path. An earlier one is often the program that reports the error.
    pub(super) fn path(&self) -> Option<&'a str> {
        let is_path = |word: &&str| word.starts_with('/') && !word.starts_with("//");
        self.words().filter(is_path).filter(|word| word.len() > 1).last()
    }

    pub(super) fn is_error(&self) -> bool {
        self.rank().is_some()
    }

    /// Returns whether the application itself treats the line as no more than a warning.
    pub(super) fn is_mild(&self) -> bool {
        let mut words = self.lowercase.split(|c: char| !c.is_ascii_alphabetic());
        let level = words.find(|word| MILD_LEVELS.contains(word) || SEVERE_LEVELS.contains(word));
        level.is_some_and(|level| MILD_LEVELS.contains(&level)) || self.has(TOLERANT_WORDS)
    }

    fn rank(&self) -> Option<usize> {
        let rank = ERROR_WORDS.iter().position(|words| self.has(words))?;
        Some(if self.has(FINAL_WORDS) { ERROR_WORDS.len() } else { rank })
    }

    /// Returns whether this line of a stack trace names a function or file, and not the error.
    fn is_stack_frame(&self) -> bool {
        ["at ", "File \"", "raise ", "throw ", "..."]
            .iter()
            .any(|prefix| self.text.starts_with(prefix))
    }

    /// Returns `: ` and the message, for the end of a cause. A recorded cause gets only its class.
    pub(super) fn quoted(&self, cluster: &CachedCluster) -> String {
        match cluster.purpose {
            Purpose::Show => format!(": {}", self.headline()),
            Purpose::Record => {
                let class = ERROR_CLASSES.iter().find(|(words, _)| self.has(words));
                class.map(|(_, class)| format!(". Its output mentions {class}")).unwrap_or_default()
            }
        }
    }

    /// Returns the line without its timestamps, counters and IDs.
    pub(super) fn pattern(&self) -> String {
        let words = self.text.split(|c: char| !c.is_alphanumeric() && c != '-');
        words.filter(|word| !word.contains(|c: char| c.is_ascii_digit())).collect()
    }

    /// Returns the message, short enough for a cause.
    fn headline(&self) -> String {
        let record: Value = serde_json::from_str(self.text).unwrap_or_default();
        let fields = ["msg", "message", "err", "error"].map(|field| record[field].as_str());
        let fields = Vec::from_iter(fields.into_iter().flatten());
        let message = if fields.is_empty() { self.text.to_owned() } else { fields.join(": ") };

        // Remove the escape sequences that set colors.
        let mut parts = message.split("\u{1b}[");
        let mut plain = parts.next().unwrap_or_default().to_owned();
        plain.extend(parts.map(|part| part.split_once('m').map_or(part, |(_, rest)| rest)));

        let plain = plain.trim().trim_end_matches('.');
        match plain.char_indices().nth(MAX_HEADLINE_CHARS) {
            Some((end, _)) => format!("{}..", &plain[..end]),
            None => plain.to_owned(),
        }
    }
}

/// Returns the lines that have text, last one first.
pub(super) fn lines(log: &str) -> impl Iterator<Item = Line<'_>> {
    let lines = log.rsplit('\n').map(|line| Line::new(line.trim_matches([' ', '\t'])));
    lines.filter(|line| !line.text.trim().is_empty() && !line.is_stack_frame())
}

/// Returns the lines that report an error, the decisive one first, and then the last line.
pub(super) fn error_lines(log: &str) -> Vec<Line<'_>> {
    let mut lines = Vec::from_iter(lines(log).take(EXIT_LINES));

    // Most programs print the error first, and then their help, which has any words.
    if let Some(usage) = lines.iter().position(|line| line.lowercase.starts_with("usage"))
        && !lines[0].has("error:")
    {
        lines.drain(..usage);
    }

    let since_progress =
        lines.iter().take_while(|line| line.is_error() || !line.has(PROGRESS_WORDS));
    let mut errors = Vec::from_iter(since_progress.filter(|line| line.is_error()).cloned());
    if errors.iter().any(|line| !line.is_mild() && !line.has(FINAL_WORDS)) {
        errors.retain(|line| !line.is_mild());
    }

    errors.truncate(INTERPRETED_LINES);
    errors.sort_by_key(Line::rank);
    errors.extend(lines.into_iter().next());
    errors
}

/// Returns the most telling of the recent errors that the log repeats.
pub(super) fn repeating_error(log: &str) -> Option<Line<'_>> {
    let patterns = Vec::from_iter(lines(log).map(|line| line.pattern()));
    let repeats = |line: &Line| {
        let pattern = line.pattern();
        patterns.iter().filter(|other| **other == pattern).count() >= MIN_REPEATS
    };

    let recent = lines(log)
        .take(RECENT_LINES)
        .take_while(|line| line.is_error() || !line.has(PROGRESS_WORDS));
    let errors = recent.filter(|line| line.is_error() && !line.is_mild());
    errors.filter(repeats).min_by_key(|line| (line.has(STATUS_WORDS), line.rank()))
}

/// Returns `: ` and the line that most likely says what went wrong, or nothing for an empty log.
pub(super) fn quoted_headline(cluster: &CachedCluster, log: &str) -> String {
    error_lines(log).first().map(|line| line.quoted(cluster)).unwrap_or_default()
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
            ("WARN error in tracing\ncannot open x\n", "cannot open x"),
            ("WARN db refused\nFATAL giving up\n", "WARN db refused"),
            ("error: early\nconnected to db\ncannot open x\n", "cannot open x"),
            ("a: invalid option\nUsage: a\n -e  error file\n", "a: invalid option"),
            ("usage: a\na: error: no --b\n", "a: error: no --b"),
            ("{\"ts\":1,\"msg\":\"load\",\"error\":\"bad key\"}", "load: bad key"),
            ("\u{1b}[31mERROR\u{1b}[0m boom", "ERROR boom"),
        ] {
            assert_eq!(error_lines(log)[0].headline(), expected);
        }
        assert!(error_lines(&"€".repeat(9000))[0].headline().ends_with("€.."));
    }
}
