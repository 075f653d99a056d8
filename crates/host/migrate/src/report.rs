//! What a migration copies, what it leaves out, and what prevents it.

use std::collections::BTreeMap;
use std::fmt;

/// Maximum number of etcd keys that the report lists for one finding.
const MAX_EXAMPLES: usize = 5;

/// The kinds of finding, in the order in which they are printed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Section {
    Settings,
    NotCopied,
    Warnings,
    /// Problems that prevent the migration.
    Blockers,
}

impl Section {
    fn heading(self) -> &'static str {
        match self {
            Self::Settings => "Settings taken from the source",
            Self::NotCopied => "Not copied",
            Self::Warnings => "Check before you switch",
            Self::Blockers => "Cannot be migrated",
        }
    }
}

/// The findings of a migration.
#[derive(Debug, Default)]
pub(super) struct Report {
    /// The number of copied objects by resource.
    pub(super) copied: BTreeMap<String, usize>,
    /// Each finding, with the etcd keys that it applies to.
    findings: BTreeMap<Section, BTreeMap<String, Vec<String>>>,
}

impl Report {
    /// Adds a finding about the cluster as a whole.
    pub(super) fn add(&mut self, section: Section, finding: impl Into<String>) {
        self.findings.entry(section).or_default().entry(finding.into()).or_default();
    }

    /// Adds a finding about one etcd key. Keys with the same finding are printed together.
    pub(super) fn add_key(&mut self, section: Section, finding: impl Into<String>, key: &str) {
        let findings = self.findings.entry(section).or_default();
        findings.entry(finding.into()).or_default().push(key.to_owned());
    }

    pub(super) fn has_blockers(&self) -> bool {
        self.findings.contains_key(&Section::Blockers)
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "\nObjects to copy: {}", self.copied.values().sum::<usize>())?;
        for (resource, count) in &self.copied {
            writeln!(f, "  {count:>6} {resource}")?;
        }

        for (section, findings) in &self.findings {
            writeln!(f, "\n{}:", section.heading())?;
            for (finding, keys) in findings {
                writeln!(f, "  - {finding}")?;
                for key in keys.iter().take(MAX_EXAMPLES) {
                    writeln!(f, "      {key}")?;
                }
                if keys.len() > MAX_EXAMPLES {
                    writeln!(f, "      and {} more", keys.len() - MAX_EXAMPLES)?;
                }
            }
        }
        Ok(())
    }
}
