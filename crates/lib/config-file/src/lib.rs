//! Reads configuration files in Kubernetes' formats, such as an audit `Policy`. Every error names
//! the file, the line and the reason.

use std::fmt::Display;
use std::path::{Path, PathBuf};

use granit_parser::{Event, Parser};
use serde::de::DeserializeOwned;
use serde_saphyr::{MessageFormatter as _, UserMessageFormatter};

/// Why a configuration file cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ConfigFileError {
    /// The file is missing or cannot be read.
    #[error("cannot read {path}: {error}. Check the setting apiserver.{setting}.")]
    Unreadable {
        /// The setting that names the file, without its section.
        setting: &'static str,
        /// The path of the file.
        path: PathBuf,
        /// The I/O error.
        error: std::io::Error,
    },
    /// The file has a syntax error or an invalid value.
    #[error("{path}:{line}: {reason}. Correct the file, which apiserver.{setting} names.")]
    Invalid {
        /// The setting that names the file, without its section.
        setting: &'static str,
        /// The path of the file.
        path: String,
        /// The line of the mistake, counting from 1.
        line: usize,
        /// What is wrong there.
        reason: String,
    },
}

impl ConfigFileError {
    /// Converts the error into one that stops startup without being retried.
    pub fn into_permanent(self) -> daemon::PermanentError {
        daemon::PermanentError(self.to_string())
    }
}

/// The text of a YAML or JSON configuration file.
#[derive(Clone, PartialEq, Eq)]
pub struct ConfigFile {
    setting: &'static str,
    path: String,
    text: String,
}

// The text may hold keys and tokens.
impl std::fmt::Debug for ConfigFile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("ConfigFile").field(&self.path).finish()
    }
}

impl ConfigFile {
    /// Reads the file at `path`, which the API server's `setting` names, such as
    /// `audit.policy_file`.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be read.
    pub fn read(setting: &'static str, path: &Path) -> Result<Self, ConfigFileError> {
        match std::fs::read_to_string(path) {
            Ok(text) => Ok(Self::from_text(setting, &path.to_string_lossy(), text)),
            Err(error) => Err(ConfigFileError::Unreadable { setting, path: path.into(), error }),
        }
    }

    /// Wraps text that is already in memory. Errors name it `path`.
    pub fn from_text(setting: &'static str, path: &str, text: impl Into<String>) -> Self {
        Self { setting, path: path.to_owned(), text: text.into() }
    }

    /// Returns the path of a file that this file refers to. A relative path starts at this file's
    /// directory.
    pub fn resolve(&self, path: &str) -> PathBuf {
        Path::new(&self.path).with_file_name(path)
    }

    /// Deserializes the file.
    ///
    /// # Errors
    ///
    /// Fails on invalid syntax, a duplicate key or a mismatch with `T`.
    pub fn parse<T: DeserializeOwned>(&self) -> Result<T, ConfigFileError> {
        serde_saphyr::from_str(&self.text).map_err(|error| {
            // A snippet of the file could reveal a key.
            let error = error.without_snippet();
            let line = error.location().and_then(|at| usize::try_from(at.line()).ok());
            self.error_at(line.unwrap_or(1), UserMessageFormatter.format_message(error).into())
        })
    }

    /// Returns the error for an invalid value. `field` has the form `rules[0].level`. If the file
    /// does not have that field, the error points to its nearest parent.
    pub fn invalid(&self, field: &str, reason: impl Display) -> ConfigFileError {
        self.error_at(find_line(&self.text, field), format!("{field}: {reason}"))
    }

    fn error_at(&self, line: usize, reason: String) -> ConfigFileError {
        ConfigFileError::Invalid { setting: self.setting, path: self.path.clone(), line, reason }
    }
}

/// Deserializes a field that may be `null` or left empty, as Go allows for any list.
pub fn null_as_default<'de, D, T>(deserializer: D) -> Result<T, D::Error>
where
    D: serde::Deserializer<'de>,
    T: serde::Deserialize<'de> + Default,
{
    <Option<T> as serde::Deserialize>::deserialize(deserializer).map(Option::unwrap_or_default)
}

/// The position within one enclosing YAML collection.
enum Position {
    /// The next node is a key.
    Key,
    /// The next node is the value of this key.
    Value(String),
    /// The next node has this index.
    Item(usize),
}

/// Returns the line of `field` in `text`, or that of its nearest parent, counting from 1.
fn find_line(text: &str, field: &str) -> usize {
    let mut stack: Vec<Position> = Vec::new();
    let mut best_line = 1;

    for (event, span) in Parser::new_from_str(text).map_while(Result::ok) {
        let is_key = matches!(stack.last(), Some(Position::Key));
        if let (Event::Scalar { value: key, .. }, Some(top @ Position::Key)) =
            (&event, stack.last_mut())
        {
            *top = Position::Value(key.to_string());
        }

        let starts_item = matches!(stack.last(), Some(Position::Item(_)));
        let ends_collection = matches!(event, Event::MappingEnd { .. } | Event::SequenceEnd { .. });
        if (is_key || starts_item) && !ends_collection && is_on_path(&stack, field) {
            best_line = span.start.line();
        }

        match event {
            Event::MappingStart { .. } => stack.push(Position::Key),
            Event::SequenceStart { .. } => stack.push(Position::Item(0)),
            Event::MappingEnd { .. } | Event::SequenceEnd { .. } => {
                stack.pop();
                advance(&mut stack);
            }
            Event::Scalar { .. } | Event::Alias { .. } if !is_key => advance(&mut stack),
            _ => {}
        }
    }

    best_line
}

/// Moves past one complete value or item.
fn advance(stack: &mut [Position]) {
    match stack.last_mut() {
        Some(Position::Item(index)) => *index += 1,
        Some(position) => *position = Position::Key,
        None => {}
    }
}

/// Returns whether the position is `field` or one of its parents.
fn is_on_path(stack: &[Position], field: &str) -> bool {
    let mut steps = field.split(['.', '[', ']']).filter(|step| !step.is_empty());

    stack.iter().all(|position| match (position, steps.next()) {
        (Position::Value(key), Some(step)) => key == step,
        (Position::Item(index), Some(step)) => step.parse() == Ok(*index),
        _ => false,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str =
        "kind: Policy\nrules:\n- level: None\n  verbs: [get]\n- verbs:\n  - a\n  - b\n  level: x\n";

    #[test]
    fn invalid_value_is_reported_at_its_line_or_its_parent() {
        for (field, line) in [
            ("kind", 1),
            ("rules[0].verbs[0]", 4),
            ("rules[1].verbs[1]", 7),
            ("rules[1].level", 8),
            ("rules[1].users", 5),
            ("missing", 1),
        ] {
            assert_eq!(find_line(TEXT, field), line, "{field}");
        }
    }

    #[test]
    fn unknown_field_is_reported_with_file_and_line() {
        #[derive(Debug, serde::Deserialize)]
        #[serde(deny_unknown_fields)]
        struct OnlyKind {
            #[serde(rename = "kind")]
            _kind: String,
        }

        let file = ConfigFile::from_text("audit.policy_file", "p.yaml", TEXT);
        let message = file.parse::<OnlyKind>().unwrap_err().to_string();
        assert!(message.starts_with("p.yaml:2: ") && message.contains("rules"), "{message}");
    }
}
