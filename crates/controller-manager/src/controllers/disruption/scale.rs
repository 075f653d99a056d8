//! How many pods owners want whose kinds are not in the cache, as those of operators: asked of the API server, again and again
//! while a budget needs to know.

use std::collections::{BTreeMap, HashMap};
use std::sync::LazyLock;
use std::time::Duration;

use client::{Client, Key, Kind};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

/// Between two rounds of questions.
const EVERY: Duration = Duration::from_secs(5);
/// So many answers are kept.
const ANSWERS_MAX: usize = 10_000;

#[derive(Debug, Default)]
struct Scales {
    /// By the owner's uid: group, kind, and where it is.
    asked: Mutex<BTreeMap<String, (String, String, Key)>>,
    /// By the owner's uid; none for what has no scale.
    answers: Mutex<HashMap<String, Option<i32>>>,
    more: Notify,
}

static SCALES: LazyLock<Scales> = LazyLock::new(Scales::default);

/// What was last heard of an owner's scale; `None`: nothing yet. It is asked for again in any case.
pub(super) fn of(owner: &OwnerReference, namespace: &str) -> Option<Option<i32>> {
    let group = owner.api_version.split_once('/').map_or("", |(group, _)| group).to_owned();
    let place = (group, owner.kind.clone(), Key::new(namespace, owner.name.as_str()));
    SCALES.asked.lock().insert(owner.uid.clone(), place);
    SCALES.more.notify_one();
    SCALES.answers.lock().get(&owner.uid).copied()
}

/// Asks until `leading` ends.
pub async fn run(client: Client, leading: CancellationToken) {
    loop {
        tokio::select! {
            () = leading.cancelled() => return,
            () = SCALES.more.notified() => {}
        }
        if let Err(error) = ask(&client).await {
            tracing::info!(%error, "scales of owners could not be read, trying again");
        }
        tokio::select! {
            () = leading.cancelled() => return,
            () = tokio::time::sleep(EVERY) => {}
        }
    }
}

async fn ask(client: &Client) -> Result<(), client::Error> {
    let asked = std::mem::take(&mut *SCALES.asked.lock());
    let rows = client.resources().await?;
    for (uid, (group, kind, key)) in asked {
        let row = rows.iter().filter(|row| row.kind == kind).filter_map(|row| row.resource.clone());
        let row = row.into_iter().find(|resource| resource.group == group);
        let answer = match row {
            None => None,
            Some(row) => {
                let kind = Kind { group: row.group, version: row.version, resource: row.resource };
                match client.get_scale(&kind, &key).await {
                    Ok(scale) => {
                        let scale =
                            apimachinery::codec::json::parse(&scale.json).unwrap_or_default();
                        let wanted = scale.int_at(&["spec", "replicas"]).unwrap_or(0);
                        i32::try_from(wanted).ok()
                    }
                    Err(client::Error::Api { .. }) => None,
                    Err(error) => return Err(error),
                }
            }
        };
        let mut answers = SCALES.answers.lock();
        if answers.len() >= ANSWERS_MAX {
            answers.clear();
        }
        answers.insert(uid, answer);
    }
    Ok(())
}
