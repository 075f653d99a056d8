//! Polls the `scale` subresource of pod owners that have no informer, such as custom resources,
//! while a PDB needs it.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use client::{Cache, Client, Key, Kind};
use k8s_openapi::api::autoscaling::v1::Scale;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

/// Minimum interval between polls.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Maximum number of cached scales. The cache is cleared when it is full.
const MAX_CACHED_SCALES: usize = 10_000;

/// An object whose scale is needed.
#[derive(Debug)]
struct ScaleTarget {
    group: String,
    kind: String,
    key: Key,
}

#[derive(Debug, Default)]
struct ScaleCache {
    /// Lookups for the next poll, by owner UID.
    pending: Mutex<BTreeMap<String, ScaleTarget>>,
    /// Replica counts by owner UID. `None` if the owner has no readable scale.
    replicas: Mutex<HashMap<String, Option<i32>>>,
    wakeup: Notify,
}

/// Returns the cached scale of an owner, or `None` if it was never fetched. Always queues a
/// refresh.
pub(super) fn lookup_scale(
    cache: &Cache,
    owner: &OwnerReference,
    namespace: &str,
) -> Option<Option<i32>> {
    let group = owner.api_version.split_once('/').map_or("", |(group, _)| group).to_owned();
    let target = ScaleTarget {
        group,
        kind: owner.kind.clone(),
        key: Key::new(namespace, owner.name.as_str()),
    };

    let scales = cache.extension_or_default::<ScaleCache>();
    scales.pending.lock().insert(owner.uid.clone(), target);
    scales.wakeup.notify_one();
    scales.replicas.lock().get(&owner.uid).copied()
}

/// Serves scale lookups until `leading` is cancelled.
pub async fn run(client: Client, cache: Cache, leading: CancellationToken) {
    let scales = cache.extension_or_default::<ScaleCache>();
    loop {
        tokio::select! {
            () = leading.cancelled() => return,
            () = scales.wakeup.notified() => {}
        }

        if let Err(error) = fetch_pending_scales(&client, &scales).await {
            tracing::info!(%error, "failed to read the scale of pod owners, will retry");
        }

        tokio::select! {
            () = leading.cancelled() => return,
            () = tokio::time::sleep(POLL_INTERVAL) => {}
        }
    }
}

async fn fetch_pending_scales(client: &Client, scales: &ScaleCache) -> Result<(), client::Error> {
    let pending = std::mem::take(&mut *scales.pending.lock());
    let api_resources = client.resources().await?;
    for (uid, ScaleTarget { group, kind, key }) in pending {
        let api_resource = api_resources
            .iter()
            .filter(|api_resource| api_resource.kind == kind)
            .filter_map(|api_resource| api_resource.resource.clone());
        let api_resource = api_resource.into_iter().find(|resource| resource.group == group);
        let count = match api_resource {
            None => None,
            Some(api_resource) => {
                let kind = Kind {
                    group: api_resource.group,
                    version: api_resource.version,
                    resource: api_resource.resource,
                };
                match client.get_scale(&kind, &key).await {
                    Ok(object) => client::json::from_slice::<Scale>(&object.json)
                        .ok()
                        .map(|scale| scale.spec.and_then(|spec| spec.replicas).unwrap_or(0)),
                    Err(client::Error::Api { .. }) => None,
                    Err(error) => return Err(error),
                }
            }
        };

        let mut replicas = scales.replicas.lock();
        if replicas.len() >= MAX_CACHED_SCALES {
            replicas.clear();
        }

        replicas.insert(uid, count);
    }

    Ok(())
}
