//! Builds the list that `why`, `status` and the console show: the recorded Problems, with the evidence
//! of a fresh diagnosis.

use std::cmp::Reverse;

use diagnosis::{ClusterReader, GroupKind, ReadError};
use kinds::Problem;
use kinds::problem::Severity;
use wire::apiserver as pb;

use super::convert::{action, object_reference};

/// Returns the Problems of a namespace or, if that is empty, all Problems and ClusterProblems.
pub(super) fn recorded(
    reader: &dyn ClusterReader,
    namespace: &str,
) -> Result<Vec<pb::Finding>, ReadError> {
    // Both kinds have the same fields.
    let list = |kind, namespace| {
        let objects = reader.list(&GroupKind::new(kinds::GROUP, kind), namespace)?;
        Ok::<_, ReadError>(Vec::from_iter(
            objects.iter().filter_map(|json| serde_json::from_slice::<Problem>(&json.bytes()).ok()),
        ))
    };
    let mut problems = list("Problem", namespace)?;

    // A user who can see the causes does not need their effects.
    if let Ok(causes) = list("ClusterProblem", "") {
        let concerns_namespace = |cause: &Problem| {
            namespace.is_empty()
                || cause.spec.affected.iter().any(|object| object.namespace == namespace)
        };
        let causes = Vec::from_iter(causes.into_iter().filter(concerns_namespace));
        if !causes.is_empty() {
            problems.retain(|problem| !problem.spec.is_effect);
        }
        problems.splice(0..0, causes);
    }
    Ok(problems.into_iter().map(finding).collect())
}

fn finding(Problem { metadata, spec }: Problem) -> pb::Finding {
    let severity = match spec.severity {
        Severity::Degraded => pb::Health::Degraded,
        Severity::Failing => pb::Health::Failing,
    };
    let change = spec.change.map(|change| pb::finding::Evidence {
        source: "change".to_owned(),
        text: format!("At {}, {}", change.time.0.strftime("%H:%M UTC"), change.description),
    });
    let fixes = spec.fixes.into_iter().map(|fix| pb::finding::Fix {
        description: fix.description,
        command: fix.command.unwrap_or_default(),
        action: fix.action.map(action),
    });

    pb::Finding {
        reason: spec.reason,
        severity: severity.into(),
        cause: spec.cause,
        root: Some(object_reference(spec.root)),
        path: Vec::new(),
        affected: spec.affected.into_iter().map(object_reference).collect(),
        affected_count: spec.affected_count,
        evidence: Vec::from_iter(change),
        fixes: fixes.collect(),
        problem: metadata.name.unwrap_or_default(),
        since_seconds: spec.since.map_or(0, |time| time.0.as_second()),
    }
}

/// Replaces each recorded finding with its fresh counterpart, which may have another reason if the
/// caller can read more than a viewer. The result is sorted by severity.
pub(super) fn combine(
    mut recorded: Vec<pb::Finding>,
    mut fresh: Vec<pb::Finding>,
) -> Vec<pb::Finding> {
    let is_same =
        |old: &pb::Finding, new: &pb::Finding| old.root == new.root && old.reason == new.reason;
    let is_related = |old: &pb::Finding, new: &pb::Finding| {
        new.path.last().is_some_and(|origin| old.affected.contains(origin))
    };

    // Several causes with one root and reason are one Problem.
    let mut repeats = recorded.clone();
    for is_counterpart in [is_same, is_related] {
        for new in fresh.iter_mut().filter(|new| new.problem.is_empty()) {
            if let Some(index) = recorded.iter().position(|old| is_counterpart(old, new)) {
                let old = recorded.remove(index);
                new.problem = old.problem;
                new.since_seconds = old.since_seconds;
            }
        }
    }
    repeats.retain(|old| old.root.as_ref().is_some_and(|root| root.namespace.is_empty()));
    fresh.retain(|new| !new.problem.is_empty() || !repeats.iter().any(|old| is_same(old, new)));

    fresh.extend(recorded);
    fresh.sort_by_key(|finding| Reverse(finding.severity));
    fresh
}

#[cfg(test)]
mod tests {
    use super::*;

    fn finding(reason: &str, root: &str, origin: &str, problem: &str) -> pb::Finding {
        let object =
            |name: &str| pb::ObjectReference { name: name.to_owned(), ..Default::default() };
        pb::Finding {
            reason: reason.to_owned(),
            root: Some(object(root)),
            path: vec![object(origin)],
            affected: vec![object(origin)],
            problem: problem.to_owned(),
            ..pb::Finding::default()
        }
    }

    #[test]
    fn each_problem_is_listed_once_with_its_most_precise_finding() {
        let recorded = vec![
            finding("FailedMount", "web", "web-0", "a"),
            finding("BackupsFailing", "cluster", "n1", "b"),
            finding("CrashLoop", "repaired", "repaired-0", "c"),
        ];
        let fresh = vec![
            finding("SecretNotFound", "tls", "web-0", ""),
            finding("BackupsFailing", "cluster", "n1", ""),
            finding("BackupsFailing", "cluster", "n2", ""),
            finding("ImageNotFound", "new", "new-0", ""),
        ];

        let listed = combine(recorded, fresh)
            .into_iter()
            .map(|finding| format!("{} {}", finding.reason, finding.problem));
        assert_eq!(
            Vec::from_iter(listed),
            ["SecretNotFound a", "BackupsFailing b", "ImageNotFound ", "CrashLoop c"]
        );
    }
}
