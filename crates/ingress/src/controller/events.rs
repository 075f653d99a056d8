//! Records the problems of Ingresses, Gateways and routes as Warning events, and their end as a Normal
//! one. `ironclad why` reads both.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use client::{Cache, EventType, Recorder};
use daemon::Clock;
use k8s_openapi::api::networking::v1::Ingress;
use tokio::sync::watch;

use crate::routing::Origin;
use crate::routing::builder::{Problem, Problems};

/// How long a problem must last before it is reported, so that objects can be created in any order.
/// It is also the minimum interval between rounds.
const GRACE_PERIOD: Duration = Duration::from_secs(2);

/// How often a lasting problem is reported again. Events expire after an hour.
const REPORT_INTERVAL: Duration = Duration::from_secs(30 * 60);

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
                events.record(
                    origin.reference.clone(),
                    EventType::Normal,
                    "Resolved",
                    format!("{reason} no longer applies."),
                );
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
