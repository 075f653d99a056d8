//! The results of a diagnosis.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::fmt::Display;

use indexmap::IndexMap;
use kinds::problem::{Action, FailingRoute, SuspectedChange};
use shell::Command;

use crate::command::Remedy;
use crate::object::ObjectRef;
use crate::reader::ContainerLog;
use crate::text;

/// Maximum number of findings in a result. The least severe are dropped.
pub(crate) const MAX_FINDINGS: usize = 200;

/// Maximum number of pieces of evidence, and of fixes, in a finding.
const MAX_DETAILS: usize = 8;

/// How many lines of a log are shown.
const LOG_EVIDENCE_LINES: usize = 5;

/// The state of an object or the severity of a finding, from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Health {
    /// Nothing is wrong.
    Healthy,
    /// The data that would decide it could not be read.
    Unknown,
    /// Not ready yet, and likely to become ready without help.
    Progressing,
    /// Works in part, or has a problem that does not stop it from serving.
    Degraded,
    /// Does not work.
    Failing,
}

/// The state of one object, and the root causes of what is wrong with it.
#[derive(Debug, Clone)]
pub struct Assessment {
    /// The object's own health. A Deployment with one failing pod of three is only degraded.
    pub health: Health,
    /// The state in a few words, such as `2 of 3 replicas available`.
    pub summary: String,
    /// Most severe first.
    pub findings: Vec<Finding>,
}

impl Assessment {
    /// Returns an assessment that is as severe as its worst finding.
    pub(crate) fn new(summary: impl Display, findings: impl IntoIterator<Item = Finding>) -> Self {
        let findings = merge(findings);
        let health = findings.first().map_or(Health::Healthy, |worst| worst.severity);
        Self { health, summary: text::truncate(summary), findings }
    }

    pub(crate) fn healthy(summary: impl Display) -> Self {
        Self::new(summary, [])
    }

    pub(crate) fn unknown(summary: impl Display) -> Self {
        Self::healthy(summary).at_least(Health::Unknown)
    }

    pub(crate) fn progressing(summary: impl Display) -> Self {
        Self::healthy(summary).at_least(Health::Progressing)
    }

    pub(crate) fn at_least(self, health: Health) -> Self {
        Self { health: self.health.max(health), ..self }
    }

    /// Like `at_least(Progressing)`, unless notes explain the state.
    pub(crate) fn progressing_unless_intended(self) -> Self {
        if self.findings.is_empty() { self.at_least(Health::Progressing) } else { self }
    }

    pub(crate) fn at_most(self, health: Health) -> Self {
        Self { health: self.health.min(health), ..self }
    }
}

/// One root cause.
#[derive(Debug, Clone)]
pub struct Finding {
    /// A stable CamelCase identifier, such as `ConfigMapNotFound`.
    pub reason: String,
    /// `Progressing`, `Degraded` or `Failing`, or `Healthy` for a note about an intended state.
    pub severity: Health,
    /// One sentence. It is the same for every affected object, so that their findings merge.
    pub cause: String,
    /// The object to change. It may not exist, if that is the cause.
    pub root: ObjectRef,
    /// The objects that lead from the diagnosed object to the failure, in that order.
    pub path: Vec<ObjectRef>,
    /// Every object that fails for this reason.
    pub affected: BTreeSet<ObjectRef>,
    /// Observations from the objects on `path`.
    pub evidence: Vec<Evidence>,
    /// Alternatives, most likely first.
    pub fixes: Vec<Fix>,
    /// The change that the evidence describes, without its values.
    pub(crate) change: Option<SuspectedChange>,
    /// Set if only the requests of visitors show it.
    pub(crate) failing_route: Option<FailingRoute>,
    /// A log to add to the evidence. It is read after merging, once for all replicas.
    pub(crate) log: Option<ContainerLog>,
    /// Whether it rests on what a tenant can forge, so that no command may be added.
    pub(crate) is_advice_only: bool,
    /// Whether other objects have the same effect as the root, so that deleting it is no fix.
    pub(crate) outlasts_root: bool,
}

/// An observation that supports a finding.
#[derive(Debug, Clone)]
pub struct Evidence {
    /// Where it was read.
    pub source: EvidenceSource,
    /// Unescaped text from the cluster. A log has several lines.
    pub text: String,
}

/// The origin of a piece of evidence.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EvidenceSource {
    /// An object's spec or metadata.
    Spec,
    /// An object's status.
    Status,
    /// An Event.
    Event,
    /// A container's log or termination message.
    Log,
    /// The scheduler's explanation.
    Scheduler,
    /// The cluster's history.
    Change,
}

impl EvidenceSource {
    /// Returns the lowercase name that the API uses.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Spec => "spec",
            Self::Status => "status",
            Self::Event => "event",
            Self::Log => "log",
            Self::Scheduler => "scheduler",
            Self::Change => "change",
        }
    }
}

/// A suggested change.
///
/// Users run these commands without reading further. A command may change only the object that it
/// names, and if it can lose data or remove a protection, the description must say so. A tenant
/// controls its own objects and logs, so no command may give it a right that it lacks.
#[derive(Debug, Clone)]
pub struct Fix {
    /// An instruction, without a final period.
    pub description: String,
    /// The command that makes the change.
    pub command: Option<Command>,
    /// What the command does, if it changes one object.
    pub action: Option<Action>,
}

impl Finding {
    /// Returns a finding with the severity `Failing`.
    pub(crate) fn new(reason: &str, root: &ObjectRef, cause: impl Display) -> Self {
        Self {
            reason: reason.to_owned(),
            severity: Health::Failing,
            cause: text::truncate(cause),
            root: root.clone(),
            path: Vec::new(),
            affected: BTreeSet::new(),
            evidence: Vec::new(),
            fixes: Vec::new(),
            change: None,
            failing_route: None,
            log: None,
            is_advice_only: false,
            outlasts_root: false,
        }
    }

    pub(crate) fn severity(self, severity: Health) -> Self {
        Self { severity, ..self }
    }

    pub(crate) fn degraded(self) -> Self {
        self.severity(Health::Degraded)
    }

    /// Makes it a note, which raises no alarm.
    pub(crate) fn intended(self) -> Self {
        self.severity(Health::Healthy)
    }

    /// Lowers the severity to `Progressing` if the problem is too recent to need attention.
    pub(crate) fn progressing_if(self, is_recent: bool) -> Self {
        if is_recent { self.severity(Health::Progressing) } else { self }
    }

    /// Adds an object to the start of the path, and to the affected objects.
    pub(crate) fn affecting(mut self, object: &ObjectRef) -> Self {
        self.path.insert(0, object.clone());
        self.affected.insert(object.clone());
        self
    }

    /// Returns the affected objects. Users know their workloads by name, and not the ReplicaSets and
    /// pods that those generate.
    pub fn affected_owners_first(&self) -> Vec<&ObjectRef> {
        let mut affected = Vec::from_iter(&self.affected);
        affected.sort_by_key(|object| {
            ["ReplicaSet", "Pod"].iter().position(|kind| *kind == object.kind.kind)
        });
        affected
    }

    /// Returns whether `cause` explains the object at which this finding was made.
    pub(crate) fn shares_origin_with(&self, cause: &Self) -> bool {
        let Some(origin) = self.path.last() else { return false };
        if origin.kind.kind != "Ingress" {
            return cause.affected.contains(origin);
        }

        // An Ingress can have unrelated causes, such as its certificate and its pods.
        let is_about_certificate = |finding: &Self| {
            finding.reason.contains("Certificate")
                || (finding.root.kind.kind == "Secret" && finding.path.last() == Some(origin))
        };
        cause.affected.contains(origin)
            && match (is_about_certificate(self), is_about_certificate(cause)) {
                (false, false) => self.severity.min(cause.severity) == Health::Failing,
                (own, other) => own == other,
            }
    }

    pub(crate) fn needs_attention(&self) -> bool {
        self.severity >= Health::Degraded
    }

    pub(crate) fn evidence(
        mut self,
        source: EvidenceSource,
        texts: impl IntoIterator<Item: Display>,
    ) -> Self {
        let texts = texts.into_iter().map(text::truncate).filter(|text| !text.is_empty());
        let room = MAX_DETAILS.saturating_sub(self.evidence.len());

        self.evidence.extend(texts.take(room).map(|text| Evidence { source, text }));
        self
    }

    pub(crate) fn spec(self, text: impl Display) -> Self {
        self.evidence(EvidenceSource::Spec, [text])
    }

    pub(crate) fn status(self, text: impl Display) -> Self {
        self.evidence(EvidenceSource::Status, [text])
    }

    pub(crate) fn events(self, events: impl IntoIterator<Item: Display>) -> Self {
        self.evidence(EvidenceSource::Event, events)
    }

    /// Adds the last lines of a log, after `decisive_line` if that is not among them.
    pub(crate) fn log_tail(self, log: &str, decisive_line: Option<&str>) -> Self {
        let log = log.trim_end();
        let tail = log
            .rmatch_indices('\n')
            .nth(LOG_EVIDENCE_LINES - 1)
            .map_or(log, |(start, _)| &log[start + 1..]);
        let earlier =
            decisive_line.filter(|line| !tail.contains(line.trim_end_matches('.').trim()));
        self.evidence(EvidenceSource::Log, earlier.into_iter().chain([tail]))
    }

    /// Removes the fixes that have a command, and rules out the undoing of a change.
    pub(crate) fn limit_to_advice(&mut self) {
        self.fixes.retain(|fix| fix.command.is_none());
        self.is_advice_only = true;
    }

    /// Puts a change at the start of the evidence.
    pub(crate) fn add_change(&mut self, description: impl Display) {
        let text = text::truncate(description);
        self.evidence.insert(0, Evidence { source: EvidenceSource::Change, text });
    }

    pub(crate) fn log(self, log: ContainerLog) -> Self {
        Self { log: Some(log), ..self }
    }

    pub(crate) fn fix(self, description: impl Display, remedy: impl Into<Remedy>) -> Self {
        self.fixes([Fix::new(description, remedy)])
    }

    /// Puts a fix before the others.
    pub(crate) fn first_fix(mut self, fix: Fix) -> Self {
        self.fixes.insert(0, fix);
        self.fixes.truncate(MAX_DETAILS);
        self
    }

    /// Adds a fix that has no command.
    pub(crate) fn advice(self, description: impl Display) -> Self {
        self.fixes([Fix::advice(description)])
    }

    pub(crate) fn fixes(mut self, fixes: impl IntoIterator<Item = Fix>) -> Self {
        self.fixes.extend(fixes.into_iter().take(MAX_DETAILS.saturating_sub(self.fixes.len())));
        self
    }
}

impl Fix {
    pub(crate) fn new(description: impl Display, remedy: impl Into<Remedy>) -> Self {
        let Remedy { command, action } = remedy.into();
        Self { description: text::truncate(description), command: Some(command), action }
    }

    pub(crate) fn advice(description: impl Display) -> Self {
        Self { description: text::truncate(description), command: None, action: None }
    }
}

/// Merges the findings that have the same cause, and sorts them by severity and then by the number
/// of affected objects. The first finding of each cause supplies the evidence.
pub(crate) fn merge(findings: impl IntoIterator<Item = Finding>) -> Vec<Finding> {
    let mut by_cause: IndexMap<_, Finding> = IndexMap::new();

    for finding in findings {
        let key = (finding.root.clone(), finding.cause.clone());
        if let Some(merged) = by_cause.get_mut(&key) {
            merged.severity = merged.severity.max(finding.severity);
            merged.affected.extend(finding.affected);
            merged.failing_route = merged.failing_route.take().or(finding.failing_route);
        } else {
            by_cause.insert(key, finding);
        }
    }

    let mut merged: Vec<Finding> = by_cause.into_values().collect();
    merged.sort_by_key(|finding| Reverse((finding.severity, finding.affected.len())));
    merged.truncate(MAX_FINDINGS);
    merged
}
