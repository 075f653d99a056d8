//! Decides from the results of scans which Problems are open. It does no I/O.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use client::Key;
use collect_btree::CollectBTree as _;
use jiff::Timestamp;
use kinds::problem::{Fix, MAX_AFFECTED, ObjectName, ProblemSpec, Severity};
use sha2::{Digest as _, Sha256};
use well_known::workloads::WorkloadKind;

/// How long a finding must last. A rollout or a restart is over sooner.
const OPEN_FAILING_AFTER: Duration = Duration::from_secs(30);
const OPEN_DEGRADED_AFTER: Duration = Duration::from_secs(75);

/// How long a finding must be gone. A crashing container looks well for moments.
const CLOSE_AFTER: Duration = Duration::from_secs(15);

/// The same while what it affected fails for another cause, which is about to open.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(60);

/// How often a Problem is rewritten only because its details have changed.
const UPDATE_INTERVAL: Duration = Duration::from_secs(60);

/// Problems by their keys. That of a ClusterProblem has no namespace.
pub(crate) type Problems = BTreeMap<Key, ProblemSpec>;

/// What one scan has found, most severe first.
#[derive(Debug, Clone, Default)]
pub(crate) struct Scan {
    pub(crate) problems: Vec<ProblemSpec>,
    pub(crate) cluster_problems: Vec<ProblemSpec>,
    pub(crate) is_complete: bool,
}

/// The latest findings of a namespace, or of the cluster-scoped objects.
struct ScopeFindings {
    problems: Problems,
    is_complete: bool,
}

/// The course of one finding. Durations are on the monotonic clock.
struct Sighting {
    since: Timestamp,
    first_seen: Duration,
    last_seen: Duration,
    /// What the Problem says, once it is open, and since when.
    open: Option<ProblemSpec>,
    updated_at: Duration,
}

#[derive(Default)]
pub(crate) struct Tracker {
    /// By namespace, with `None` until the first scan.
    scopes: BTreeMap<String, Option<ScopeFindings>>,
    sightings: BTreeMap<Key, Sighting>,
}

/// Returns the same key for the same root cause, on every host.
pub(crate) fn key_of(namespace: &str, spec: &ProblemSpec) -> Key {
    let ObjectName { group, kind, name, .. } = &spec.root;

    // The failure of a workload takes several forms in turn, such as a crash and a failed probe.
    let reason = if WorkloadKind::find(kind).is_some() { "" } else { &spec.reason };
    let digest = Sha256::digest(format!("{group} {} {reason}", spec.root));

    let readable = format!("{kind}-{name}")
        .to_ascii_lowercase()
        .replace(|c: char| !c.is_ascii_alphanumeric(), "-");
    Key::new(
        namespace,
        format!("{readable:.48}-{:.10}", hex::encode(digest)).trim_start_matches('-'),
    )
}

/// Adds a finding, or only its affected objects if the Problem has a more severe one.
fn add(problems: &mut Problems, key: Key, spec: ProblemSpec) {
    let known = match problems.entry(key) {
        Entry::Vacant(entry) => {
            entry.insert(spec);
            return;
        }
        Entry::Occupied(entry) => entry.into_mut(),
    };

    known.severity = known.severity.max(spec.severity);
    known.failing_route = known.failing_route.take().or(spec.failing_route);
    known.affected_count = known.affected_count.saturating_add(spec.affected_count);
    for object in spec.affected {
        if known.affected.contains(&object) {
            known.affected_count = known.affected_count.saturating_sub(1);
        } else {
            known.affected.push(object);
        }
    }
    known.affected.sort_by_key(|object| matches!(&*object.kind, "Pod" | "ReplicaSet"));
    known.affected.truncate(MAX_AFFECTED);
}

fn not_checked(namespace: &str) -> ProblemSpec {
    let scope = if namespace.is_empty() {
        "the cluster".to_owned()
    } else {
        format!("namespace {namespace:?}")
    };
    ProblemSpec {
        reason: "NotChecked".to_owned(),
        cause: format!(
            "The checks of {scope} fail or take too long, so problems there may go unreported."
        ),
        root: ObjectName {
            kind: "Namespace".to_owned(),
            name: namespace.to_owned(),
            ..ObjectName::default()
        },
        fixes: vec![Fix {
            description: "See what cannot be read".to_owned(),
            command: Some("ironclad why".to_owned()),
            action: None,
        }],
        ..ProblemSpec::default()
    }
}

impl Tracker {
    /// Continues with the Problems that another host, or an earlier process, has left open.
    pub(crate) fn new(stored: Problems, now: Duration) -> Self {
        let sightings = stored.into_iter().map(|(key, spec)| {
            let since = spec.since.map(|time| time.0).unwrap_or_default();
            (
                key,
                Sighting {
                    since,
                    first_seen: now,
                    last_seen: now,
                    open: Some(spec),
                    updated_at: now,
                },
            )
        });
        Self { scopes: BTreeMap::new(), sightings: sightings.collect_map() }
    }

    /// Sets the namespaces that are scanned. The empty name stands for the cluster.
    pub(crate) fn set_scopes(&mut self, namespaces: &BTreeSet<String>) {
        self.scopes.retain(|namespace, _| namespaces.contains(namespace));
        for namespace in namespaces {
            self.scopes.entry(namespace.clone()).or_default();
        }
    }

    pub(crate) fn record(
        &mut self,
        namespace: &str,
        mut scan: Scan,
        time: Timestamp,
        now: Duration,
    ) {
        if !scan.is_complete {
            scan.problems.push(not_checked(namespace));
        }

        let mut problems = Problems::new();
        for (owner, specs) in [(namespace, scan.problems), ("", scan.cluster_problems)] {
            for spec in specs {
                add(&mut problems, key_of(owner, &spec), spec);
            }
        }

        for key in problems.keys() {
            let new = Sighting {
                since: time,
                first_seen: now,
                last_seen: now,
                open: None,
                updated_at: now,
            };
            self.sightings.entry(key.clone()).or_insert(new).last_seen = now;
        }
        self.scopes.insert(
            namespace.to_owned(),
            Some(ScopeFindings { problems, is_complete: scan.is_complete }),
        );
    }

    /// Records that a scan of `namespace` would find the same as the last one.
    pub(crate) fn confirm(&mut self, namespace: &str, now: Duration) {
        let Some(Some(scope)) = self.scopes.get(namespace) else { return };
        for key in scope.problems.keys() {
            if let Some(sighting) = self.sightings.get_mut(key) {
                sighting.last_seen = now;
            }
        }
    }

    /// Returns the Problems that should exist.
    pub(crate) fn open_problems(&mut self, now: Duration) -> Problems {
        let mut found = Problems::new();
        for (key, spec) in self.scopes.values().flatten().flat_map(|scope| &scope.problems) {
            add(&mut found, key.clone(), spec.clone());
        }

        let is_new = |key| self.sightings.get(key).is_some_and(|sighting| sighting.open.is_none());
        let successors =
            found.iter().filter(|(key, spec)| is_new(*key) && spec.severity == Severity::Failing);
        let still_failing = successors.flat_map(|(_, spec)| &spec.affected).collect_set();

        // Not having looked is no reason to close a Problem.
        let has_looked = |namespace: &str| {
            self.scopes
                .get(namespace)
                .is_none_or(|scope| scope.as_ref().is_some_and(|scope| scope.is_complete))
        };
        self.sightings.retain(|key, sighting| {
            let is_unchecked = |spec: &ProblemSpec| {
                !has_looked(&key.namespace) || !has_looked(&spec.root.namespace)
            };
            let mut affected = sighting.open.iter().flat_map(|spec| &spec.affected);
            let has_successor = affected.any(|object| still_failing.contains(object));
            let close_after = if has_successor { HANDOVER_TIMEOUT } else { CLOSE_AFTER };

            found.contains_key(key)
                || now.saturating_sub(sighting.last_seen) < close_after
                || sighting.open.as_ref().is_some_and(is_unchecked)
        });

        for (key, spec) in found {
            if let Some(sighting) = self.sightings.get_mut(&key) {
                sighting.update(spec, now);
            }
        }
        self.sightings
            .iter()
            .filter_map(|(key, sighting)| Some((key.clone(), sighting.open.clone()?)))
            .collect_map()
    }
}

impl Sighting {
    fn update(&mut self, spec: ProblemSpec, now: Duration) {
        let lasted = self.last_seen.saturating_sub(self.first_seen);
        let is_due = match (&self.open, spec.severity) {
            (None, Severity::Failing) => lasted >= OPEN_FAILING_AFTER,
            (None, Severity::Degraded) => lasted >= OPEN_DEGRADED_AFTER,
            (Some(open), _) => {
                spec.severity > open.severity
                    || (open.is_effect && !spec.is_effect)
                    || now.saturating_sub(self.updated_at) >= UPDATE_INTERVAL
            }
        };

        // A notified Problem must not seem resolved because its cause has become known.
        let is_effect = spec.is_effect && self.open.as_ref().is_none_or(|open| open.is_effect);
        let spec = Some(ProblemSpec { since: Some(self.since.into()), is_effect, ..spec });
        if is_due && self.open != spec {
            self.open = spec;
            self.updated_at = now;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(kind: &str, reason: &str, severity: Severity) -> ProblemSpec {
        let root =
            ObjectName { kind: kind.to_owned(), name: "web".to_owned(), ..ObjectName::default() };
        ProblemSpec { reason: reason.to_owned(), severity, root, ..ProblemSpec::default() }
    }

    /// Each character is a scan, ten seconds after the last: a Crash, a failed Probe, Degraded, `?` for a
    /// failed scan, or `!` for a failover instead. The result has the number of open Problems after each.
    fn run(scans: &str) -> String {
        let mut tracker = Tracker::default();
        let counts = scans.chars().zip(0..).map(|(symbol, step)| {
            let now = Duration::from_secs(10 * step);
            let found = match symbol {
                'C' => Some(spec("Deployment", "CrashLoop", Severity::Failing)),
                'P' => Some(spec("Deployment", "ProbeFailed", Severity::Failing)),
                'D' => Some(spec("Deployment", "Restarted", Severity::Degraded)),
                _ => None,
            };

            if symbol == '!' {
                tracker = Tracker::new(tracker.open_problems(now), now);
                tracker.set_scopes(&["shop".to_owned()].into());
            } else {
                let scan = Scan {
                    problems: Vec::from_iter(found),
                    is_complete: symbol != '?',
                    ..Scan::default()
                };
                tracker.record("shop", scan, Timestamp::UNIX_EPOCH + now, now);
            }
            tracker.open_problems(now).len().to_string()
        });
        counts.collect()
    }

    #[test]
    fn problem_opens_once_it_lasts_and_closes_once_it_is_seen_to_be_gone() {
        for (scans, expected) in [
            ("CCC..CCC..", "0000000000"),
            ("CCCCC...", "00011100"),
            ("CP.CP.C..", "000111110"),
            ("DDDDDDD..", "000000000"),
            ("DDDDDDDDD..", "00000000110"),
            ("CCCC????.", "000111110"),
            ("CCCC!!!C..", "0001111110"),
            ("?????????..", "00000000110"),
        ] {
            assert_eq!(run(scans), expected, "{scans}");
        }
    }

    #[test]
    fn dead_node_is_one_problem_that_is_not_rewritten() {
        let mut tracker = Tracker::default();
        let mut versions = Vec::new();

        for second in (0..300).step_by(10) {
            let now = Duration::from_secs(second);
            for namespace in ["", "blog", "shop"] {
                let affected =
                    vec![ObjectName { namespace: namespace.to_owned(), ..ObjectName::default() }];
                let node = ProblemSpec {
                    affected,
                    affected_count: 1,
                    ..spec("Node", "NodeNotReady", Severity::Failing)
                };
                let scan =
                    Scan { cluster_problems: vec![node], is_complete: true, ..Scan::default() };
                tracker.record(namespace, scan, Timestamp::UNIX_EPOCH + now, now);
            }
            versions.extend(tracker.open_problems(now).into_values());
        }

        versions.dedup();
        assert_eq!(Vec::from_iter(versions.iter().map(|spec| spec.affected_count)), [3]);
    }

    #[test]
    fn name_is_valid_for_any_object() {
        let mut hostile = spec("", "NotFound", Severity::Failing);
        hostile.root.name = "../Ä X".repeat(99);

        let name = key_of("shop", &hostile).name;
        assert!(
            name.starts_with('x') && name.len() <= 63 && !name.contains(['.', '/', ' ']),
            "{name}"
        );
    }

    #[test]
    fn outage_has_a_problem_while_its_cause_changes() {
        let mut tracker = Tracker::default();
        for second in 0..150 {
            let kind = if second < 100 { "StatefulSet" } else { "Deployment" };
            let finding = ProblemSpec {
                affected: vec![ObjectName::default()],
                ..spec(kind, "", Severity::Failing)
            };
            let scan = Scan { problems: vec![finding], is_complete: true, ..Scan::default() };

            let now = Duration::from_secs(second);
            tracker.record("shop", scan, Timestamp::UNIX_EPOCH, now);
            let expected = match second {
                ..30 => 0,
                130 => 2,
                _ => 1,
            };
            assert_eq!(tracker.open_problems(now).len(), expected, "{second}");
        }
    }
}
