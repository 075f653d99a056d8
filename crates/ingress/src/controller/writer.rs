//! Makes the writes of the latest compilation.

use std::collections::{BTreeSet, HashMap};
use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;
use std::time::Duration;

use client::client::{DeleteOptions, status_patch};
use client::{Client, EventType, Patch, Recorder};
use futures::StreamExt as _;
use serde_json::json;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::writes::{Change, Write};

const RETRY_DELAY: Duration = Duration::from_secs(5);

/// The pause after a round, in which the informers see its effects.
const ROUND_PAUSE: Duration = Duration::from_millis(50);

const CONCURRENT_WRITES_MAX: usize = 16;

/// To how many versions of an object the same status is written within `RETRY_DELAY`.
const REPEATS_MAX: usize = 8;

/// Notices a status that another host keeps undoing, as one with other settings or another release may.
#[derive(Default)]
struct Repeats {
    /// The resource versions, by a hash of the object's key and the status.
    versions: HashMap<u64, BTreeSet<String>>,
    hasher: RandomState,
}

impl Repeats {
    /// Records the writes, and returns those that may be made now.
    fn admit<'a>(&mut self, writes: &'a [Write]) -> Vec<&'a Write> {
        let mut admitted = Vec::new();
        for write in writes {
            if let Change::Status { status, resource_version } = &write.change {
                let hash = self.hasher.hash_one((&write.key, status.to_string()));
                let versions = self.versions.entry(hash).or_default();
                if versions.len() >= REPEATS_MAX {
                    continue;
                }
                versions.insert(resource_version.clone());
            }
            admitted.push(write);
        }
        admitted
    }
}

pub(super) async fn run(
    mut writes: watch::Receiver<Arc<Vec<Write>>>,
    client: Client,
    events: Recorder,
) {
    let mut repeats = Repeats::default();
    let mut counted_since = Instant::now();

    loop {
        if counted_since.elapsed() >= RETRY_DELAY {
            repeats = Repeats::default();
            counted_since = Instant::now();
        }

        let round = writes.borrow_and_update().clone();
        let admitted = repeats.admit(&round);
        let pending = Vec::from_iter(admitted.iter().map(|write| execute(write, &client, &events)));
        let results = futures::stream::iter(pending).buffer_unordered(CONCURRENT_WRITES_MAX);
        let has_failed = results.collect::<Vec<bool>>().await.contains(&false);

        if !round.is_empty() {
            tokio::time::sleep(ROUND_PAUSE).await;
        }
        tokio::select! {
            () = tokio::time::sleep(RETRY_DELAY), if has_failed || admitted.len() < round.len() => {}
            Ok(()) = writes.changed() => {}
            else => return,
        }
    }
}

/// Returns whether the write needs no retry.
async fn execute(
    Write { kind, key, change, on_behalf_of }: &Write,
    client: &Client,
    events: &Recorder,
) -> bool {
    let result = match change {
        Change::Status { status, resource_version } => {
            let patch = status_patch(kind, key, "", resource_version, &json!({"status": status}));
            client
                .update_status(vec![patch])
                .await
                .and_then(|results| results.into_iter().try_for_each(|result| result.map(drop)))
        }
        Change::Create(body) => {
            client.create_raw(kind, &key.namespace, body.to_string().into()).await.map(drop)
        }
        Change::Apply { body, force } => client
            .patch_raw(kind, key, Patch::Apply { body: body.clone(), force: *force })
            .await
            .map(drop),
        Change::Delete { uid } => {
            let options = DeleteOptions { uid: uid.clone(), ..DeleteOptions::default() };
            client.delete_raw(kind, key, options).await.map(drop)
        }
    };

    // These mean that the cache is behind, so another compilation follows.
    let Err(error) = result else { return true };
    if error.is_conflict()
        || error.is_not_found()
        || error.is_already_exists()
        || error.is_namespace_terminating()
    {
        return true;
    }

    if error.is_unavailable() {
        tracing::info!(resource = kind.resource, object = %key, %error, "failed to write, will retry");
        return false;
    }
    tracing::warn!(resource = kind.resource, object = %key, %error, "failed to write, will retry");
    if let Some(object) = on_behalf_of {
        let message = format!("Cannot write {} {:?}: {error}", kind.resource, key.name);
        events.record(object.clone(), EventType::Warning, "WriteFailed", message);
    }
    false
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::networking::v1::Ingress;

    use super::*;

    #[test]
    fn status_that_is_undone_again_and_again_is_held_back() {
        let mut repeats = Repeats::default();
        let mut admit = |status: &str, version: usize| {
            let mut ingress = Ingress::default();
            ingress.metadata.resource_version = Some(version.to_string());
            repeats.admit(&[Write::status(&ingress, json!(status))]).len()
        };

        assert_eq!((0..100).map(|version| admit("ours", version)).sum::<usize>(), REPEATS_MAX);
        assert_eq!(admit("changed", 100), 1);
    }
}
