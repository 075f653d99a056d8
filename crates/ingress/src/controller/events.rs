//! Records the problems of Ingresses, Gateways and routes as Warning events, and their end as a Normal
//! one. `ironclad why` reads both.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use client::client::Scope;
use client::{Cache, Client, EventType, Recorder};
use daemon::Clock;
use k8s_openapi::api::core::v1::{Event, ObjectReference};
use k8s_openapi::api::networking::v1::Ingress;
use tokio::sync::watch;

use crate::inputs::MANAGER;
use crate::routing::Origin;
use crate::routing::builder::{Problem, Problems};

/// How long a problem must last before it is reported, so that objects can be created in any order.
/// It is also the minimum interval between rounds.
const GRACE_PERIOD: Duration = Duration::from_secs(2);

/// How often a lasting problem is reported again. Events expire after an hour.
const REPORT_INTERVAL: Duration = Duration::from_secs(30 * 60);

/// How long a new process gets to find the problems that still exist.
const STARTUP_PERIOD: Duration = Duration::from_secs(10);

/// Follows the reason, in the message of the event `Resolved`.
const RESOLVED_SUFFIX: &str = " no longer applies.";

type Uid = Option<String>;

/// Reports each problem that lasts. `base` must have Ingresses.
pub(super) async fn report(
    mut problems: watch::Receiver<Problems>,
    base: Cache,
    events: Recorder,
    clock: Clock,
) {
    // When each current problem is reported next.
    let mut schedule = BTreeMap::<(Uid, Problem), Duration>::new();
    let mut reported = BTreeMap::<(Uid, &str), Arc<Origin>>::new();

    loop {
        let current = problems.borrow_and_update().clone();
        let now = clock.monotonic();
        let previous = std::mem::take(&mut schedule);
        let mut reasons = BTreeSet::new();

        for object in current.iter() {
            let reference = &object.origin.reference;
            for problem in &object.problems {
                let key = (reference.uid.clone(), problem.clone());
                let mut due = previous.get(&key).copied().unwrap_or(now + GRACE_PERIOD);
                if due <= now {
                    events.record(
                        reference.clone(),
                        EventType::Warning,
                        problem.reason,
                        &problem.message,
                    );
                    reported.insert((reference.uid.clone(), problem.reason), object.origin.clone());
                    due = now + REPORT_INTERVAL;
                }
                schedule.insert(key, due);
                reasons.insert((reference.uid.clone(), problem.reason));
            }
        }

        let resolved: BTreeMap<_, _>;
        (reported, resolved) = reported.into_iter().partition(|(key, _)| reasons.contains(key));
        for ((_, reason), origin) in resolved {
            let name = origin.reference.name.as_deref().unwrap_or_default();
            if !origin.is_ingress() || base.get::<Ingress>(&origin.namespace, name).is_some() {
                record_resolved(&events, origin.reference.clone(), reason);
            }
        }

        tokio::time::sleep(GRACE_PERIOD).await;
        let next = schedule.values().min().map(|due| due.saturating_sub(clock.monotonic()));
        if let Ok(Err(_closed)) =
            tokio::time::timeout(next.unwrap_or(REPORT_INTERVAL), problems.changed()).await
        {
            return;
        }
    }
}

/// Ends the warnings of an earlier process whose problems are gone. A restart often solves them.
pub(super) async fn resolve_earlier(
    mut problems: watch::Receiver<Problems>,
    client: Client,
    events: Recorder,
) {
    let _first_compilation = problems.changed().await;

    let scope = Scope { fields: format!("source={MANAGER}"), ..Scope::default() };
    let mut earlier = loop {
        tokio::time::sleep(STARTUP_PERIOD).await;
        if let Ok((earlier, _)) = client.list::<Event>(&scope).await {
            break earlier;
        }
    };
    earlier.sort_by_key(|event| event.last_timestamp.clone());

    let mut open = BTreeMap::new();
    for Event { involved_object, reason, message, type_, .. } in earlier {
        let uid = involved_object.uid.clone();
        match message.as_deref().and_then(|message| message.strip_suffix(RESOLVED_SUFFIX)) {
            Some(reason) => open.remove(&(uid, reason.to_owned())),
            None if type_.as_deref() == Some("Warning") => {
                open.insert((uid, reason.unwrap_or_default()), involved_object)
            }
            None => None,
        };
    }

    for object in problems.borrow().iter() {
        for problem in &object.problems {
            open.remove(&(object.origin.reference.uid.clone(), problem.reason.to_owned()));
        }
    }

    // These are not in this host's list of problems.
    open.retain(|(_, reason), _| !["PortUnavailable", "WriteFailed"].contains(&reason.as_str()));
    for ((_, reason), object) in open {
        record_resolved(&events, object, &reason);
    }
}

fn record_resolved(events: &Recorder, object: ObjectReference, reason: &str) {
    events.record(object, EventType::Normal, "Resolved", format!("{reason}{RESOLVED_SUFFIX}"));
}
