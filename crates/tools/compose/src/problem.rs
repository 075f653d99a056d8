//! What is wrong with a Compose file, or cannot be honoured.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;

/// A file that has been read.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SourceFile {
    /// The path as messages show it.
    pub(crate) name: String,
    /// The directory that its relative paths start from.
    pub(crate) base_dir: PathBuf,
}

/// A line of a file, counted from 1. Line 0 is the file as a whole.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Location {
    pub(crate) file: Arc<SourceFile>,
    pub(crate) line: usize,
}

/// Whether a problem stops the conversion.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// The application runs, but not quite as with Docker.
    Warning,
    /// The file is invalid, or the application would not work or would risk its data.
    Error,
}

/// One message. It is displayed as `FILE:LINE: warning: MESSAGE`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Problem {
    location: Location,
    /// Whether it stops the conversion.
    pub severity: Severity,
    message: String,
}

impl fmt::Display for Problem {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let severity = if self.severity == Severity::Error { "error" } else { "warning" };
        match self.location.line {
            0 => write!(formatter, "{}: {severity}: {}", self.location.file.name, self.message),
            line => write!(
                formatter,
                "{}:{line}: {severity}: {}",
                self.location.file.name, self.message
            ),
        }
    }
}

/// A project with at least one error. It lists the warnings too.
#[derive(Debug, thiserror::Error)]
#[error("the Compose project has errors")]
pub struct Rejected(pub Vec<Problem>);

/// Collects problems, so that one run reports all of them.
#[derive(Debug, Clone, Default)]
pub(crate) struct Problems {
    all: RefCell<BTreeSet<Problem>>,
    /// The variables that were referred to. Whether a missing one is a problem depends on the last release.
    pub(crate) references: RefCell<BTreeSet<Reference>>,
}

/// One use of a variable.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Reference {
    pub(crate) name: String,
    pub(crate) is_set: bool,
    pub(crate) has_default: bool,
}

impl Problems {
    pub(crate) fn add(&self, severity: Severity, location: &Location, message: impl Into<String>) {
        self.all.borrow_mut().insert(Problem {
            location: location.clone(),
            severity,
            message: message.into(),
        });
    }

    pub(crate) fn error(&self, location: &Location, message: impl Into<String>) {
        self.add(Severity::Error, location, message);
    }

    /// Returns the warnings, in the order of their lines, unless there is an error.
    pub(crate) fn check(&self) -> Result<Vec<Problem>, Rejected> {
        let all = Vec::from_iter(self.all.borrow().iter().cloned());
        if all.iter().any(|problem| problem.severity == Severity::Error) {
            Err(Rejected(all))
        } else {
            Ok(all)
        }
    }
}
