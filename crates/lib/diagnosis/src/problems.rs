//! Decides which findings become Problems, and which ClusterProblems. See ADR 53.
//!
//! A scan with all permissions finds the causes. The text of a Problem comes only from a second scan,
//! with the permissions of the namespace's viewers, so no rule can leak anything into it.

use std::collections::BTreeSet;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Namespace, Node, Pod};
use kinds::condition::printable;
use kinds::problem::{self, MAX_AFFECTED, ObjectName, ProblemSpec, Severity};
use kinds::{BackupReport, Host, backup_report};
use shell::command;
use well_known::labels::REHEARSAL;

use crate::cluster::{CachedCluster, Purpose};
use crate::finding::{Finding, Health};
use crate::object::ObjectRef;
use crate::reader::ClusterReader;
use crate::{redaction, rules};

/// The most Problems of one namespace, and the most ClusterProblems that it can cause.
const MAX_PROBLEMS: usize = 50;
const MAX_CLUSTER_PROBLEMS: usize = 5;

const MAX_FIXES: usize = 3;

/// A longer command is left out, because a part of it must not be run.
const MAX_COMMAND_BYTES: usize = 1024;

/// The result of [`scan`], most severe first.
#[derive(Debug, Default)]
pub struct Scan {
    /// For the scanned namespace.
    pub problems: Vec<ProblemSpec>,
    /// For administrators.
    pub cluster_problems: Vec<ProblemSpec>,
    /// Whether the scan ran out of time or memory.
    pub is_incomplete: bool,
    /// How long a scan that reads the same objects has the same result.
    pub valid_for: Duration,
}

/// Finds the problems of a namespace or, if that is empty, of the cluster-scoped objects.
pub fn scan(
    administrator: &dyn ClusterReader,
    viewer: &dyn ClusterReader,
    namespace: &str,
    now: Timestamp,
) -> Scan {
    let cluster =
        CachedCluster::new(administrator, rules::assess, now).with_purpose(Purpose::Record);
    if is_rehearsal(&cluster, namespace) {
        return Scan::default();
    }

    let causes = findings(&cluster, namespace);
    let mut scan = Scan { is_incomplete: cluster.is_incomplete(), ..Scan::default() };
    if namespace.is_empty() || causes.is_empty() {
        scan.cluster_problems = causes.iter().map(to_spec).collect();
        return Scan { valid_for: cluster.valid_for(), ..scan };
    }

    let restricted = CachedCluster::new(viewer, rules::assess, now).with_purpose(Purpose::Record);
    let visible = findings(&restricted, namespace);
    scan.is_incomplete |= restricted.is_incomplete();

    let mut stranded = BTreeSet::new();
    let mut host_problems = Vec::new();
    for cause in &causes {
        let same = visible
            .iter()
            .find(|finding| finding.root == cause.root && finding.reason == cause.reason);
        let symptom =
            same.or_else(|| visible.iter().find(|finding| finding.shares_origin_with(cause)));

        // A tenant can name any node, so only one that exists is the cluster's problem.
        let is_host = cause.root.is::<Node>() || cause.root.is::<Host>();
        if is_host && !cluster.get(&cause.root).is_missing() {
            host_problems.push(to_spec(cause));
            let is_down = |object: &&ObjectRef| {
                !object.is::<Pod>()
                    && cluster.assess(object).health == Health::Failing
                    && restricted.exists_if_allowed(object)
            };
            stranded.extend(cause.affected.iter().filter(is_down).cloned());
        } else if cause.reason == "VolumeNotBackedUp" && has_shared_backup_failure(&cluster) {
            scan.problems
                .extend(symptom.map(|symptom| ProblemSpec { is_effect: true, ..to_spec(symptom) }));
        } else if let Some(symptom) = symptom {
            // Administrators are told the precise cause, unless another namespace reports it.
            let is_effect = same.is_none() && ["", namespace].contains(&&*cause.root.namespace);
            scan.problems.push(ProblemSpec { is_effect, ..to_spec(symptom) });
            scan.cluster_problems.extend(is_effect.then(|| to_spec(cause)));
        } else if !scan.is_incomplete {
            scan.cluster_problems.push(to_spec(cause));
        }
    }

    if !stranded.is_empty() {
        scan.problems.insert(0, host_outage(namespace, stranded));
    }

    limit(&mut scan.problems, MAX_PROBLEMS, namespace);
    limit(&mut scan.cluster_problems, MAX_CLUSTER_PROBLEMS, namespace);
    scan.cluster_problems.append(&mut host_problems);
    Scan { valid_for: cluster.valid_for().min(restricted.valid_for()), ..scan }
}

/// A rehearsal reports its own result, and its scratch namespace serves no visitors.
fn is_rehearsal(cluster: &CachedCluster, namespace: &str) -> bool {
    if namespace.is_empty() {
        return false;
    }
    let namespace = cluster.get(&ObjectRef::new::<Namespace>("", namespace)).found();
    namespace.is_some_and(|namespace| namespace.metadata.labels.contains_key(REHEARSAL))
}

/// Replaces the last of too many problems with one that stands for them all.
fn limit(problems: &mut Vec<ProblemSpec>, max: usize, namespace: &str) {
    if problems.len() <= max {
        return;
    }
    let rest = problems.split_off(max - 1);

    let root = ObjectRef::new::<Namespace>("", namespace);
    let mut finding = Finding::new(
        "MoreProblems",
        &root,
        format!("{root} has {} more problems than are listed.", rest.len()),
    )
    .fix("List all of them", command!("ironclad why -n {}", namespace))
    .affecting(&root);
    finding.affected.extend(rest.iter().map(|problem| problem.root.clone().into()));

    let severity = rest.iter().map(|problem| problem.severity).max().unwrap_or_default();
    problems.push(ProblemSpec { severity, ..to_spec(&finding) });
}

/// Returns the findings that may be recorded. There is no other source of them.
fn findings(cluster: &CachedCluster, namespace: &str) -> Vec<Finding> {
    let mut findings = rules::scan::problems(cluster, namespace);
    redaction::redact(cluster, &mut findings);
    rules::change::attribute(cluster, &mut findings);
    findings
}

/// Returns whether backups fail because of the target or a node, and not only for some volume.
fn has_shared_backup_failure(cluster: &CachedCluster) -> bool {
    let report = ObjectRef::new::<BackupReport>("", backup_report::NAME);
    let findings = cluster.follow(&report);
    findings.iter().any(|finding| finding.reason == "BackupsFailing" || finding.root != report)
}

/// Tells a namespace that some of its objects are down, and that the cause is not its own.
fn host_outage(namespace: &str, affected: BTreeSet<ObjectRef>) -> ProblemSpec {
    let cause =
        "A problem of the cluster's hosts keeps applications in this namespace from working.";
    let finding = Finding::new("HostProblem", &ObjectRef::new::<Namespace>("", namespace), cause)
        .advice("Ask an administrator to run 'ironclad why'");
    ProblemSpec { is_effect: true, ..to_spec(&Finding { affected, ..finding }) }
}

/// Leaves out the evidence, which has log lines, the output of probes and changed values.
fn to_spec(finding: &Finding) -> ProblemSpec {
    let fixes = finding.fixes.iter().take(MAX_FIXES).map(|fix| {
        let command = fix.command.as_ref().map(ToString::to_string);
        let command = command.filter(|command| command.len() <= MAX_COMMAND_BYTES);
        let action = fix.action.clone().filter(|_| command.is_some());
        problem::Fix { description: printable(&fix.description), command, action }
    });

    ProblemSpec {
        reason: printable(&finding.reason),
        severity: if finding.severity == Health::Failing {
            Severity::Failing
        } else {
            Severity::Degraded
        },
        cause: printable(&finding.cause),
        since: None,
        root: (&finding.root).into(),
        affected: finding
            .affected_owners_first()
            .into_iter()
            .take(MAX_AFFECTED)
            .map(ObjectName::from)
            .collect(),
        affected_count: u32::try_from(finding.affected.len()).unwrap_or(u32::MAX),
        change: finding.change.clone(),
        fixes: fixes.collect(),
        failing_route: finding.failing_route.clone(),
        is_effect: false,
    }
}
