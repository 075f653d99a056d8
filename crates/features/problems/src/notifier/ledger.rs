//! Decides what to tell the webhook, and when: it groups problems and damps flapping. It does no I/O.

use client::Key;
use jiff::{SignedDuration, Timestamp};
use kinds::notification_report::NotificationPhase::{Closing, Firing, Pending, Resolved};
use kinds::notification_report::{NotificationPhase, NotifiedProblem};
use kinds::problem::ProblemSpec;
use shell::command;

use crate::tracker::Problems;

/// How long a message waits for related problems. Alertmanager: `group_wait`.
const GROUP_WAIT: SignedDuration = SignedDuration::from_secs(4);

/// A problem that returns within this time after it was resolved is flapping.
const FLAP_WINDOW: SignedDuration = SignedDuration::from_mins(30);

/// How long a problem must stay closed after its first return. Each further one triples that.
const FLAP_HOLD: SignedDuration = SignedDuration::from_mins(1);

/// How soon another reason for an open problem is worth a message.
const NEW_REASON_AFTER: SignedDuration = SignedDuration::from_mins(10);

/// The most entries of each severity for one namespace. Resolved ones count, which bounds the messages
/// that a tenant can cause.
const MAX_PER_NAMESPACE: usize = 20;

/// The most entries of each severity for all namespaces. There are as many for the cluster, and for the
/// ClusterProblems that tenants can cause.
const MAX_ENTRIES: usize = 100;

const MAX_TEXT_CHARS: usize = 400;

/// How much a message says, from most to least.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Detail {
    #[default]
    Full,
    Short,
    Brief,
    /// It has no text that a tenant can choose, other than names.
    Bare,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Message {
    pub(super) opened: Vec<NotifiedProblem>,
    pub(super) closed: Vec<NotifiedProblem>,
    pub(super) detail: Detail,
}

impl Message {
    pub(super) fn is_empty(&self) -> bool {
        self.opened.is_empty() && self.closed.is_empty()
    }

    pub(super) fn is_shortened(&self) -> bool {
        self.detail != Detail::Full
    }
}

#[derive(Default)]
pub(super) struct Ledger(pub(super) Vec<NotifiedProblem>);

fn shorten(text: &str) -> String {
    match text.char_indices().nth(MAX_TEXT_CHARS) {
        Some((end, _)) => format!("{}...", &text[..end]),
        None => text.to_owned(),
    }
}

/// Returns the entry for a problem that the webhook does not know.
pub(super) fn entry(key: &Key, spec: &ProblemSpec, now: Timestamp) -> NotifiedProblem {
    let mut root = spec.root.clone();
    root.name = shorten(&root.name);

    NotifiedProblem {
        namespace: key.namespace.clone(),
        name: key.name.clone(),
        tenant: tenant(key, spec).to_owned(),
        reason: shorten(&spec.reason),
        severity: spec.severity,
        cause: shorten(&spec.cause),
        root,
        since: spec.since.unwrap_or(now.into()),
        change: spec.change.as_ref().map(|change| shorten(&change.description)),
        command: next_command(spec),
        phase: Pending,
        phase_time: now.into(),
        recurrences: 0,
    }
}

/// Returns the namespace that has caused a problem. A tenant can also cause a ClusterProblem, and can
/// make up its root, for example by naming a missing StorageClass.
fn tenant<'a>(key: &'a Key, spec: &'a ProblemSpec) -> &'a str {
    if !key.namespace.is_empty() {
        return &key.namespace;
    }
    if spec.root.namespace.is_empty() && !spec.reason.ends_with("NotFound") {
        return "";
    }

    let affected = spec.affected.iter().find(|object| !object.namespace.is_empty());
    &affected.unwrap_or(&spec.root).namespace
}

/// A message gets a command that only reads. A fix should be chosen with the evidence at hand.
fn next_command(spec: &ProblemSpec) -> String {
    let root = spec.affected.iter().find(|object| **object == spec.root);
    let Some(object) = root.or(spec.affected.first()) else { return "ironclad status".to_owned() };

    let kind = object.kind.to_lowercase();
    let command = match object.namespace.as_str() {
        "" => command!("ironclad why {}", format!("{kind}/{}", object.name)),
        namespace if root.is_some() && spec.reason == format!("{}NotFound", object.kind) => {
            command!("ironclad why -n {}", namespace)
        }
        namespace => {
            command!("ironclad why -n {} {}", namespace, format!("{kind}/{}", object.name))
        }
    };
    command.to_string()
}

fn key(entry: &NotifiedProblem) -> Key {
    Key::new(&entry.namespace, &entry.name)
}

fn phase_age(entry: &NotifiedProblem, now: Timestamp) -> SignedDuration {
    now.duration_since(entry.phase_time.0).abs()
}

fn set_phase(entry: &mut NotifiedProblem, phase: NotificationPhase, now: Timestamp) {
    entry.phase = phase;
    entry.phase_time = now.into();
}

/// Returns for how long an entry has been ready for a message.
fn waited(entry: &NotifiedProblem, now: Timestamp) -> Option<SignedDuration> {
    let hold = match (entry.phase, entry.recurrences) {
        (Firing | Resolved, _) => return None,
        (Pending, _) | (Closing, 0) => SignedDuration::ZERO,
        (Closing, count) => {
            FLAP_HOLD.saturating_mul(3_i32.saturating_pow(count - 1)).min(FLAP_WINDOW)
        }
    };
    Some(phase_age(entry, now) - hold).filter(|waited| !waited.is_negative())
}

/// Applies that the problem of `known` is open, and now looks like `current`.
fn follow(known: &mut NotifiedProblem, current: NotifiedProblem, now: Timestamp) {
    let is_same = known.cause == current.cause;
    let is_news = current.severity > known.severity
        || (current.reason != known.reason && phase_age(known, now) >= NEW_REASON_AFTER);

    match known.phase {
        Pending => {}
        Firing if !is_news => {}
        Firing => *known = NotifiedProblem { recurrences: known.recurrences, ..current },
        // It was held back because it flaps, so the webhook takes it for open.
        Closing if is_same && known.recurrences > 0 && waited(known, now).is_none() => {
            set_phase(known, Firing, now)
        }
        Closing | Resolved if is_same => {
            *known = NotifiedProblem { recurrences: known.recurrences.saturating_add(1), ..current }
        }
        Closing | Resolved => *known = current,
    }
}

impl Ledger {
    pub(super) fn update(&mut self, open: &Problems, now: Timestamp) {
        let mut unknown = open.clone();
        unknown.retain(|_, spec| !spec.is_effect);
        self.0.retain(|entry| entry.phase != Resolved || phase_age(entry, now) < FLAP_WINDOW);

        for known in &mut self.0 {
            match unknown.remove_entry(&key(known)) {
                Some((key, spec)) => follow(known, entry(&key, &spec, now), now),
                None if matches!(known.phase, Pending | Firing) => set_phase(known, Closing, now),
                None => {}
            }
        }

        for (key, spec) in unknown {
            let new = entry(&key, &spec, now);
            if self.has_room_for(&new) {
                self.0.push(new);
            }
        }
    }

    fn has_room_for(&self, new: &NotifiedProblem) -> bool {
        let is_own = |entry: &NotifiedProblem| entry.tenant.is_empty();
        let peers = self.0.iter().filter(|entry| {
            entry.severity == new.severity
                && is_own(entry) == is_own(new)
                && entry.namespace.is_empty() == new.namespace.is_empty()
        });

        let neighbours = peers.clone().filter(|entry| entry.tenant == new.tenant);
        peers.count() < MAX_ENTRIES && (is_own(new) || neighbours.count() < MAX_PER_NAMESPACE)
    }

    /// Returns the message that is due, which may be empty.
    pub(super) fn next_message(&self, now: Timestamp) -> Message {
        if self.0.iter().filter_map(|entry| waited(entry, now)).all(|waited| waited < GROUP_WAIT) {
            return Message::default();
        }

        let mut ready =
            Vec::from_iter(self.0.iter().filter(|entry| waited(entry, now).is_some()).cloned());
        ready.sort_by_key(|entry| (std::cmp::Reverse(entry.severity), !entry.namespace.is_empty()));
        let (opened, closed) = ready.into_iter().partition(|entry| entry.phase == Pending);
        Message { opened, closed, detail: Detail::Full }
    }

    /// Returns the problems that the webhook takes for open, and that no message is about.
    pub(super) fn still_firing(&self, now: Timestamp) -> Vec<NotifiedProblem> {
        self.0
            .iter()
            .filter(|entry| entry.phase != Resolved && waited(entry, now).is_none())
            .cloned()
            .collect()
    }

    /// Notes that the webhook has accepted a message, and returns whether that had news.
    pub(super) fn mark_delivered(&mut self, message: &Message, now: Timestamp) -> bool {
        let mut has_news = false;
        for entry in self.0.iter_mut().filter(|entry| waited(entry, now).is_some()) {
            let (listed, phase) = match entry.phase {
                Pending => (&message.opened, Firing),
                _ => (&message.closed, Resolved),
            };

            // An entry can have changed since an earlier part of the message was sent.
            let is_same = |sent: &NotifiedProblem| {
                sent.phase_time == entry.phase_time && key(sent) == key(entry)
            };
            if listed.iter().any(is_same) {
                set_phase(entry, phase, now);
                has_news = true;
            }
        }
        has_news
    }
}

#[cfg(test)]
mod tests {
    use kinds::problem::{ObjectName, Severity};

    use super::*;

    fn problem(namespace: &str, name: &str) -> (Key, ProblemSpec) {
        (
            Key::new(namespace, name),
            ProblemSpec { cause: name.to_owned(), ..ProblemSpec::default() },
        )
    }

    /// Returns the messages of two hours as `SECOND +OPENED -CLOSED`. Each second has a failover.
    fn messages(
        webhook_up_at: i64,
        open_at: impl Fn(i64) -> Vec<(Key, ProblemSpec)>,
    ) -> Vec<String> {
        let mut stored = Vec::new();
        let mut sent = Vec::new();

        for second in 0..7200 {
            let now = Timestamp::from_second(second).unwrap();
            let mut ledger = Ledger(stored);
            ledger.update(&open_at(second).into_iter().collect(), now);

            let message = ledger.next_message(now);
            if !message.is_empty() && second >= webhook_up_at {
                sent.push(format!("{second} +{} -{}", message.opened.len(), message.closed.len()));
                ledger.mark_delivered(&message, now);
            }
            stored = ledger.0;
        }
        sent
    }

    #[test]
    fn related_problems_are_one_message_each_way() {
        let sent = messages(0, |second| match second {
            0..2 => vec![problem("shop", "a")],
            2..100 => vec![problem("shop", "a"), problem("", "b")],
            _ => vec![],
        });
        assert_eq!(sent, ["4 +2 -0", "104 +0 -2"]);
    }

    #[test]
    fn flapping_problem_stays_open_until_it_is_stable() {
        let sent = messages(0, |second| {
            Vec::from_iter((second < 3600 && second % 200 < 100).then(|| problem("shop", "a")))
        });
        assert_eq!(
            sent,
            ["4 +1 -0", "104 +0 -1", "204 +1 -0", "364 +0 -1", "404 +1 -0", "3684 +0 -1"]
        );
    }

    #[test]
    fn webhook_that_was_down_learns_what_it_missed() {
        let sent = messages(500, |second| match second {
            0..100 => vec![problem("shop", "over"), problem("shop", "returns")],
            100..200 => vec![],
            _ => vec![problem("shop", "returns")],
        });
        assert_eq!(sent, ["500 +1 -1"]);
    }

    #[test]
    fn only_a_turn_for_the_worse_is_news_and_an_effect_is_none() {
        let sent = messages(0, |second| {
            let (key, spec) = problem("shop", "a");
            let severity =
                if (100..200).contains(&second) { Severity::Failing } else { Severity::Degraded };
            let effect = ProblemSpec { is_effect: true, ..spec.clone() };
            vec![(key, ProblemSpec { severity, ..spec }), (Key::new("shop", "effect"), effect)]
        });
        assert_eq!(sent, ["4 +1 -0", "104 +1 -0"]);
    }

    #[test]
    fn roots_in_made_up_namespaces_cannot_crowd_out_others() {
        for owner in ["hostile", ""] {
            let mut open = Problems::new();
            for index in 0..MAX_ENTRIES {
                let (key, mut spec) = problem(owner, &index.to_string());
                spec.root.namespace = index.to_string();
                open.insert(key, spec);
            }
            open.extend([problem("shop", "a")]);

            let mut ledger = Ledger::default();
            ledger.update(&open, Timestamp::UNIX_EPOCH);
            assert!(ledger.0.iter().any(|entry| entry.namespace == "shop"), "{owner:?}");
        }
    }

    #[test]
    fn cluster_problems_count_against_the_namespace_that_causes_them() {
        let missing_class = |namespace: &str, class: &str| {
            let (key, spec) = problem("", class);
            let claim = ObjectName { namespace: namespace.to_owned(), ..ObjectName::default() };
            (
                key,
                ProblemSpec {
                    reason: "StorageClassNotFound".to_owned(),
                    affected: vec![claim],
                    ..spec
                },
            )
        };

        let sent = messages(0, |second| {
            let mut open =
                Vec::from_iter((0..21).map(|index| missing_class("hostile", &index.to_string())));
            open.extend((second >= 100).then(|| missing_class("shop", "gp2")));
            open
        });
        assert_eq!(sent, ["4 +20 -0", "104 +1 -0"]);
    }

    #[test]
    fn one_tenant_cannot_crowd_out_others() {
        let sent = messages(0, |second| {
            let mut open =
                Vec::from_iter((0..30).map(|index| problem("hostile", &index.to_string())));
            open.extend((second >= 100).then(|| problem("shop", "a")));
            open
        });
        assert_eq!(sent, ["4 +20 -0", "104 +1 -0"]);
    }
}
