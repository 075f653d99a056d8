//! Counts what namespaces with a ResourceQuota use, for its status.
//!
//! The API server adds to the status what a write uses; this takes off what is gone. It counts again when a quota
//! changes or something goes, of whatever kind (the garbage collector sees them all), and all of them now and then.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use api::quota::{Usage, counted, covers, usage};
use apimachinery::value::Value;
use client::client::Scope;
use client::{Cache, Client, Kind};
use k8s_openapi::api::core::v1::{
    PersistentVolumeClaim, Pod, ResourceQuota, ResourceQuotaStatus, Service,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use wire::apiserver::Object;

use crate::pod_control::is_ended;

/// How often everything is counted again, for kinds whose objects go unnoticed.
const RESYNC: Duration = Duration::from_secs(60);
/// Changes of this long are counted together.
const GATHER: Duration = Duration::from_millis(300);

/// The longest wait after failures.
const RETRY_MOST: Duration = Duration::from_secs(3);

/// Namespaces to count again.
#[derive(Debug, Default)]
pub struct Dirty {
    namespaces: Mutex<BTreeSet<String>>,
    more: Notify,
}

impl Dirty {
    /// Something of a namespace has gone or uses less.
    pub fn mark(&self, namespace: &str) {
        self.namespaces.lock().insert(namespace.to_owned());
        self.more.notify_one();
    }
}

/// Counts until `leading` ends.
pub async fn run(client: Client, cache: Cache, dirty: Arc<Dirty>, leading: CancellationToken) {
    listen(&cache, &dirty);
    let (mut backoff, mut has_failed) = (daemon::Backoff::new(GATHER, RETRY_MOST), false);
    loop {
        for namespace in
            cache.list::<ResourceQuota>().iter().filter_map(|q| q.metadata.namespace.clone())
        {
            dirty.mark(&namespace);
        }
        let resync = tokio::time::sleep(RESYNC);
        tokio::pin!(resync);
        loop {
            tokio::select! {
                () = leading.cancelled() => return,
                () = &mut resync => break,
                () = dirty.more.notified() => {}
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
                if let Err(error) = count(&client, &quota).await
                    && !error.is_not_found()
                {
                    tracing::debug!(namespace, %error, "could not count, trying again");
                    has_failed |= !error.is_conflict();
                    dirty.mark(namespace);
                }
            }
        }
    }
}

fn listen(cache: &Cache, dirty: &Arc<Dirty>) {
    let (pods, services, quotas) = (dirty.clone(), dirty.clone(), dirty.clone());
    cache.on_change::<Pod>(move |changed| {
        if changed.new_as::<Pod>().is_some_and(is_ended) {
            pods.mark(&changed.key.namespace);
        }
    });
    cache.on_change::<Service>(move |changed| {
        // Of another type it may need fewer ports.
        let kind = |service: Option<&Service>| service?.spec.as_ref()?.type_.clone();
        if changed.old.is_some() && kind(changed.old_as()) != kind(changed.new_as()) {
            services.mark(&changed.key.namespace);
        }
    });
    let claims = dirty.clone();
    cache.on_change::<PersistentVolumeClaim>(move |changed| claims.mark(&changed.key.namespace));
    cache.on_change::<ResourceQuota>(move |changed| quotas.mark(&changed.key.namespace));
}

/// Counts what a quota limits and writes it down if that is not what it says.
async fn count(client: &Client, quota: &ResourceQuota) -> Result<(), client::Error> {
    let namespace = quota.metadata.namespace.as_deref().unwrap_or_default();
    let name = quota.metadata.name.as_deref().unwrap_or_default();
    let mut fresh: ResourceQuota = client.get(namespace, name).await?;
    let hard = fresh.spec.as_ref().and_then(|s| s.hard.clone()).unwrap_or_default();
    let mut listed = Vec::new();
    let kinds: BTreeSet<(&str, &str)> = hard.keys().map(|name| counted(name)).collect();
    let rows = client.resources().await?;
    for (group, plural) in kinds {
        let row = rows.iter().filter_map(|row| row.resource.clone());
        let Some(row) = row.into_iter().find(|r| r.group == group && r.resource == plural) else {
            continue;
        };
        let kind = Kind { group: row.group, version: row.version, resource: row.resource };
        let scope = Scope { namespace: namespace.to_owned(), ..Scope::default() };
        listed.push((group, plural, client.list_raw(&kind, &scope).await?.0));
    }
    let Some(status) = reconcile(&fresh, &listed) else { return Ok(()) };
    fresh.status = Some(status);
    client.update(&fresh, "status").await?;
    Ok(())
}

/// The status that follows from the objects of each group and resource; none if the quota has it.
fn reconcile(
    quota: &ResourceQuota,
    listed: &[(&str, &str, Vec<Object>)],
) -> Option<ResourceQuotaStatus> {
    let hard = quota.spec.as_ref().and_then(|s| s.hard.clone()).unwrap_or_default();
    let tree = tree(quota);
    let mut sum: Usage =
        hard.keys().map(|name| (name.clone(), apimachinery::quantity::Quantity::ZERO)).collect();
    for (group, plural, objects) in listed {
        for object in objects {
            let Ok(object) = apimachinery::codec::json::parse(&object.json) else { continue };
            if covers(&tree, plural, &object) {
                add(&mut sum, &usage(group, plural, &object));
            }
        }
    }
    let used = sum.into_iter().map(|(name, q)| (name, Quantity(q.to_string()))).collect();
    let limits = !hard.is_empty();
    let status = ResourceQuotaStatus { hard: limits.then_some(hard), used: limits.then_some(used) };
    (quota.status.as_ref() != Some(&status)).then_some(status)
}

fn tree(quota: &ResourceQuota) -> Value {
    let text = serde_json::to_vec(quota).unwrap_or_default();
    apimachinery::codec::json::parse(&text).unwrap_or_default()
}

/// Adds what is limited.
fn add(sum: &mut Usage, more: &Usage) {
    for (name, total) in sum.iter_mut() {
        if let Some(amount) = more.get(name) {
            *total = total.plus(*amount);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_is_limited_is_summed() {
        let one = apimachinery::quantity::Quantity::of(1);
        let mut sum = Usage::from([("pods".to_owned(), apimachinery::quantity::Quantity::ZERO)]);
        add(&mut sum, &Usage::from([("pods".to_owned(), one), ("cpu".to_owned(), one)]));
        add(&mut sum, &Usage::from([("pods".to_owned(), one)]));
        assert_eq!(sum.len(), 1);
        assert_eq!(sum["pods"].to_string(), "2");
    }

    proptest::proptest! {
        #[test]
        fn one_write_corrects_whatever_a_status_says(pods in 0..9_usize, said in 0..9_usize) {
            let quota = serde_json::json!({"spec": {"hard": {"pods": "5"}}, "status": {"used": {"pods": said.to_string()}}});
            let mut quota: ResourceQuota = serde_json::from_value(quota).unwrap();
            let listed = [("", "pods", vec![Object { json: "{}".into(), ..Object::default() }; pods])];
            quota.status = reconcile(&quota, &listed);
            assert_eq!(serde_json::json!(quota.status)["used"]["pods"], pods.to_string());
            assert_eq!(reconcile(&quota, &listed), None);
        }

        #[test]
        fn pods_that_have_not_ended_add_up(pods: Vec<(u16, bool)>) {
            let mut sum = Usage::from([("cpu".to_owned(), apimachinery::quantity::Quantity::ZERO)]);
            for (milli, ended) in &pods {
                let phase = if *ended { "Failed" } else { "Running" };
                let container = serde_json::json!({"resources": {"requests": {"cpu": format!("{milli}m")}}});
                let pod = serde_json::json!({"spec": {"containers": [container]}, "status": {"phase": phase}});
                add(&mut sum, &usage("", "pods", &apimachinery::codec::json::parse(pod.to_string().as_bytes()).unwrap()));
            }
            let running = pods.iter().filter(|(_, ended)| !ended).map(|(milli, _)| i64::from(*milli));
            assert_eq!(sum["cpu"].milli_value(), running.sum::<i64>());
        }
    }
}
