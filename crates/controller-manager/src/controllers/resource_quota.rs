//! The ResourceQuota controller: recalculates `status.used`.
//!
//! Admission adds the usage of each write, and this controller releases it. A namespace is
//! recalculated when its quota changes, when the garbage collector observes a deletion in it, and
//! periodically.
//!
//! Upstream: `pkg/controller/resourcequota`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use apimachinery::value::Value;
use client::client::Scope;
use client::{Cache, Client, Kind, Subresource};
use collect_btree::CollectBTree as _;
use component_helpers::quota::{Usage, matches_scopes, object_usage, tracked_resource};
use k8s_openapi::api::core::v1::{
    PersistentVolumeClaim, ResourceQuota, ResourceQuotaStatus, Service,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use wire::apiserver::Object;

use crate::pod_control::is_terminal;
use crate::slim_pod::Pod;

/// Interval of full recalculations, which catch deletions that were not observed.
const RESYNC_PERIOD: Duration = Duration::from_secs(60);

/// Delay for batching changes into one recalculation.
const BATCH_DELAY: Duration = Duration::from_millis(300);

/// Maximum backoff after failures.
const MAX_BACKOFF: Duration = Duration::from_secs(3);

/// The namespaces whose quota usage must be recalculated.
#[derive(Debug, Default)]
pub struct DirtyQuotas {
    namespaces: Mutex<BTreeSet<String>>,
    wakeup: Notify,
}

impl DirtyQuotas {
    /// Queues a namespace for recalculation.
    pub fn mark(&self, namespace: &str) {
        self.namespaces.lock().insert(namespace.to_owned());
        self.wakeup.notify_one();
    }
}

/// Runs the ResourceQuota controller until `leading` is cancelled.
pub async fn run(
    client: Client,
    cache: Cache,
    dirty: Arc<DirtyQuotas>,
    leading: CancellationToken,
) {
    register_handlers(&cache, &dirty);
    let mut backoff = daemon::Backoff::new(BATCH_DELAY, MAX_BACKOFF);
    let mut has_failed = false;

    loop {
        for namespace in
            cache.list::<ResourceQuota>().iter().filter_map(|q| q.metadata.namespace.clone())
        {
            dirty.mark(&namespace);
        }

        let resync = tokio::time::sleep(RESYNC_PERIOD);
        tokio::pin!(resync);

        loop {
            tokio::select! {
                () = leading.cancelled() => return,
                () = &mut resync => break,
                () = dirty.wakeup.notified() => {}
            }

            if !std::mem::take(&mut has_failed) {
                backoff.reset();
            }

            tokio::time::sleep(backoff.delay()).await;
            let namespaces = std::mem::take(&mut *dirty.namespaces.lock());
            for quota in cache.list::<ResourceQuota>() {
                let namespace = quota.metadata.namespace.as_deref().unwrap_or_default();
                if !namespaces.contains(namespace) {
                    continue;
                }

                if let Err(error) = sync_quota(&client, &quota).await
                    && !error.is_not_found()
                {
                    tracing::debug!(namespace, %error, "failed to recalculate quota usage, will retry");
                    has_failed |= !error.is_conflict();
                    dirty.mark(namespace);
                }
            }
        }
    }
}

fn register_handlers(cache: &Cache, dirty: &Arc<DirtyQuotas>) {
    let pods = dirty.clone();
    let services = dirty.clone();
    let quotas = dirty.clone();

    cache.on_change::<Pod>(move |changed| {
        if changed.new_as::<Pod>().is_some_and(is_terminal) {
            pods.mark(&changed.key.namespace);
        }
    });

    cache.on_change::<Service>(move |changed| {
        // A change of type may release node ports.
        let service_type = |service: Option<&Service>| service?.spec.as_ref()?.type_.clone();
        if changed.old.is_some() && service_type(changed.old_as()) != service_type(changed.new_as())
        {
            services.mark(&changed.key.namespace);
        }
    });

    let claims = dirty.clone();
    cache.on_change::<PersistentVolumeClaim>(move |changed| claims.mark(&changed.key.namespace));
    cache.on_change::<ResourceQuota>(move |changed| quotas.mark(&changed.key.namespace));
}

/// Recalculates a quota's usage and updates its status if it changed.
async fn sync_quota(client: &Client, quota: &ResourceQuota) -> Result<(), client::Error> {
    let namespace = quota.metadata.namespace.as_deref().unwrap_or_default();
    let name = quota.metadata.name.as_deref().unwrap_or_default();
    let mut latest: ResourceQuota = client.get(namespace, name).await?;
    let hard = latest.spec.as_ref().and_then(|s| s.hard.clone()).unwrap_or_default();
    let mut listed = Vec::new();
    let kinds: BTreeSet<(&str, &str)> =
        hard.keys().map(|name| tracked_resource(name)).collect_set();
    let api_resources = client.resources().await?;

    for (group, plural) in kinds {
        let api_resource =
            api_resources.iter().filter_map(|api_resource| api_resource.resource.clone());
        let Some(api_resource) =
            api_resource.into_iter().find(|r| r.group == group && r.resource == plural)
        else {
            continue;
        };

        let kind = Kind {
            group: api_resource.group,
            version: api_resource.version,
            resource: api_resource.resource,
        };
        let scope = Scope { namespace: namespace.to_owned(), ..Scope::default() };
        listed.push((group, plural, client.list_raw(&kind, &scope).await?.0));
    }

    let Some(status) = calculate_status(&latest, &listed) else { return Ok(()) };
    latest.status = Some(status);
    client.update_subresource(&latest, Subresource::Status).await?;
    Ok(())
}

/// Computes the status from the listed objects. Returns `None` if it is unchanged.
fn calculate_status(
    quota: &ResourceQuota,
    listed: &[(&str, &str, Vec<Object>)],
) -> Option<ResourceQuotaStatus> {
    let hard = quota.spec.as_ref().and_then(|s| s.hard.clone()).unwrap_or_default();
    let tree = to_api_value(quota);
    let mut sum: Usage = hard
        .keys()
        .map(|name| (name.clone(), apimachinery::quantity::Quantity::ZERO))
        .collect_map();

    for (group, plural, objects) in listed {
        for object in objects {
            let Ok(object) = apimachinery::codec::json::parse(&object.json) else { continue };
            if matches_scopes(&tree, plural, &object) {
                add_usage(&mut sum, &object_usage(group, plural, &object));
            }
        }
    }

    let used = sum.into_iter().map(|(name, q)| (name, Quantity(q.to_string()))).collect_map();
    let has_limits = !hard.is_empty();
    let status =
        ResourceQuotaStatus { hard: has_limits.then_some(hard), used: has_limits.then_some(used) };
    (quota.status.as_ref() != Some(&status)).then_some(status)
}

fn to_api_value(quota: &ResourceQuota) -> Value {
    let text = serde_json::to_vec(quota).unwrap_or_default();
    apimachinery::codec::json::parse(&text).unwrap_or_default()
}

/// Adds `usage` to `sum`, only for the resources already in `sum`.
fn add_usage(sum: &mut Usage, usage: &Usage) {
    for (name, total) in sum.iter_mut() {
        if let Some(amount) = usage.get(name) {
            *total = total.plus(*amount);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_is_limited_is_summed() {
        let one = apimachinery::quantity::Quantity::from_int(1);
        let mut sum = Usage::from([("pods".to_owned(), apimachinery::quantity::Quantity::ZERO)]);
        add_usage(&mut sum, &Usage::from([("pods".to_owned(), one), ("cpu".to_owned(), one)]));
        add_usage(&mut sum, &Usage::from([("pods".to_owned(), one)]));
        assert_eq!(sum.len(), 1);
        assert_eq!(sum["pods"].to_string(), "2");
    }

    proptest::proptest! {
        #[test]
        fn one_write_corrects_any_status(pods in 0..9_usize, reported in 0..9_usize) {
            let quota = serde_json::json!({"spec": {"hard": {"pods": "5"}}, "status": {"used": {"pods": reported.to_string()}}});
            let mut quota: ResourceQuota = client::json::from_value(quota).unwrap();
            let listed = [("", "pods", vec![Object { json: "{}".into(), ..Object::default() }; pods])];
            quota.status = calculate_status(&quota, &listed);
            assert_eq!(serde_json::json!(quota.status)["used"]["pods"], pods.to_string());
            assert_eq!(calculate_status(&quota, &listed), None);
        }

        #[test]
        fn usage_sums_non_terminal_pods(pods: Vec<(u16, bool)>) {
            let mut sum = Usage::from([("cpu".to_owned(), apimachinery::quantity::Quantity::ZERO)]);
            for (milli, ended) in &pods {
                let phase = if *ended { "Failed" } else { "Running" };
                let container = serde_json::json!({"resources": {"requests": {"cpu": format!("{milli}m")}}});
                let pod = serde_json::json!({"spec": {"containers": [container]}, "status": {"phase": phase}});
                add_usage(&mut sum, &object_usage("", "pods", &apimachinery::codec::json::parse(pod.to_string().as_bytes()).unwrap()));
            }
            let running = pods.iter().filter(|(_, ended)| !ended).map(|(milli, _)| i64::from(*milli));
            assert_eq!(sum["cpu"].milli_value(), running.sum::<i64>());
        }
    }
}
