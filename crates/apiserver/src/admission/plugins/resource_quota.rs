//! The ResourceQuota admission plugin. The increase in `status.used` commits in the same
//! transaction as the write itself. Only the resource quota controller lowers it again.
//!
//! Unlike upstream, the limits come from `spec.hard`, and usage that the controller has not reported
//! yet is counted here. A quota therefore applies from the moment it is written.
//!
//! Upstream: `k8s.io/apiserver/pkg/admission/plugin/resourcequota`.

use api::managedfields::{Converter, FieldManager};
use api::resource::Resource;
use apimachinery::Subresource;
use apimachinery::error::ApiError;
use apimachinery::quantity::Quantity;
use apimachinery::time::Timestamp;
use apimachinery::value::Value;
use collect_btree::CollectBTree as _;
use component_helpers::quota::{Usage, matches_scopes, missing_requirements, object_usage};
use storage_format::keys;

use crate::request::MANAGER;
use crate::storage::Storage;
use crate::storage::etcd::{Precondition, Write};
use crate::storage::txn::{TxnExtras, encode_for_storage_version};

/// Counting the usage of more objects than this may stall other requests.
const MAX_INLINE_OBJECTS: usize = 100;

/// A write exceeds a quota. The amounts are comma-separated, as `name=amount`.
#[derive(Debug, thiserror::Error)]
#[error("exceeded quota: {quota}, requested: {requested}, used: {used}, limited: {limited}")]
struct QuotaExceeded {
    quota: String,
    requested: String,
    used: String,
    limited: String,
}

/// Charges the write of `object` to each matching quota, adding the status updates to the
/// transaction.
///
/// # Errors
///
/// Returns 403 if a quota would be exceeded, and 500 if one cannot be decoded.
pub(crate) fn charge_quota(
    storage: &Storage,
    now: Timestamp,
    resource: &Resource,
    object: &Value,
    old: Option<&Value>,
    extras: &mut TxnExtras,
) -> Result<(), ApiError> {
    let group = resource.group.as_ref();
    let plural = resource.plural.as_ref();
    let can_grow = matches!(plural, "pods" | "services" | "persistentvolumeclaims");

    if !resource.namespaced || (old.is_some() && !(group.is_empty() && can_grow)) {
        return Ok(());
    }

    let quotas = storage.resource("", "v1", "resourcequotas");
    let namespace = apimachinery::meta::namespace(object);
    storage.check_decodable(&quotas, namespace, None)?;

    let prefix = format!("{namespace}/");
    let quota_entries = storage.resource_cache(&quotas).list(&prefix, "");

    if quota_entries.is_empty() {
        return Ok(());
    }

    let new_usage = object_usage(group, plural, object);
    for (_, entry) in quota_entries {
        let mut quota = entry.parse();
        if !matches_scopes(&quota, plural, object) {
            continue;
        }

        let old_usage = old
            .filter(|old| matches_scopes(&quota, plural, old))
            .map(|old| object_usage(group, plural, old));
        let delta = usage_increase(&new_usage, old_usage.as_ref(), &quota["spec"]["hard"]);

        let forbidden = |message: String| ApiError::Forbidden {
            resource: resource.resource_name(),
            name: apimachinery::meta::name(object).to_owned(),
            message,
            causes: Vec::new(),
        };

        let name = apimachinery::meta::name(&quota).to_owned();
        if plural == "pods"
            && old.is_none()
            && let Some(missing) = missing_requirements(&quota["spec"]["hard"], &object["spec"])
        {
            return Err(forbidden(format!("failed quota: {name}: {missing}")));
        }

        if delta.is_empty() {
            continue;
        }

        let used = current_usage(storage, resource, &quota, &delta)?;
        let total = check_and_add(&quota, &used, &delta);
        let total = total.map_err(|error| forbidden(error.to_string()))?;

        let old_quota = quota.clone();
        quota.set_at(&["status", "hard"], old_quota["spec"]["hard"].clone());
        for (key, amount) in total {
            quota.set_at(&["status", "used", &key], amount.to_string());
        }

        let writer = FieldManager { manager: MANAGER, subresource: Some(Subresource::Status), now };
        api::managedfields::track_update(
            Some(&old_quota),
            &mut quota,
            &Converter::new(&quotas),
            writer,
        );

        let key = keys::object_key(&quotas, apimachinery::meta::namespace(&quota), &name);
        extras.preconditions.push(Precondition { key: key.clone(), revision: entry.revision });

        let value = encode_for_storage_version(&quotas, &quota);
        extras.writes.push(Write::Put { key, value, lease: 0 });
    }

    Ok(())
}

/// Returns the increase in usage of the resources that the quota limits.
fn usage_increase(new_usage: &Usage, old_usage: Option<&Usage>, hard: &Value) -> Usage {
    let mut increases = Usage::new();
    for (key, amount) in new_usage.iter().filter(|(key, _)| hard.has(key)) {
        let previous =
            old_usage.and_then(|old_usage| old_usage.get(key)).copied().unwrap_or(Quantity::ZERO);
        let increase = amount.minus(previous);

        if increase > Quantity::ZERO {
            increases.insert(key.clone(), increase);
        }
    }

    increases
}

/// Returns what the objects of `resource` use of the quota, for the names in `delta`.
fn current_usage(
    storage: &Storage,
    resource: &Resource,
    quota: &Value,
    delta: &Usage,
) -> Result<Usage, ApiError> {
    let reported = |key: &String| {
        let amount = Quantity::parse(quota.str_at(&["status", "used", key.as_str()])?).ok()?;
        Some((key.clone(), amount))
    };
    if let Some(used) = delta.keys().map(reported).collect::<Option<Usage>>() {
        return Ok(used);
    }

    // A concurrent charge changes the quota, so that this write is retried with its result.
    let namespace = apimachinery::meta::namespace(quota);
    storage.check_decodable(resource, namespace, None)?;
    let entries = storage.resource_cache(resource).list(&format!("{namespace}/"), "");

    let mut used = Usage::new();
    crate::blocking::run(entries.len() > MAX_INLINE_OBJECTS, || {
        let objects = entries.iter().map(|(_, entry)| entry.parse());
        for object in objects.filter(|object| matches_scopes(quota, &resource.plural, object)) {
            for (key, amount) in object_usage(&resource.group, &resource.plural, &object) {
                let sum = used.entry(key).or_insert(Quantity::ZERO);
                *sum = sum.plus(amount);
            }
        }
    });

    Ok(used)
}

/// Returns the new usage totals if they are within the quota.
fn check_and_add(quota: &Value, used: &Usage, delta: &Usage) -> Result<Usage, QuotaExceeded> {
    let name = apimachinery::meta::name(quota);
    let limit = |key: &str| Quantity::parse(quota.str_at(&["spec", "hard", key])?).ok();
    let used = |key: &str| used.get(key).copied().unwrap_or(Quantity::ZERO);

    let total: Usage =
        delta.iter().map(|(k, increase)| (k.clone(), used(k).plus(*increase))).collect_map();
    let exceeded: Vec<&String> = total
        .iter()
        .filter(|(key, sum)| limit(key).is_some_and(|hard| **sum > hard))
        .map(|(key, _)| key)
        .collect();

    if exceeded.is_empty() {
        return Ok(total);
    }

    let format_exceeded = |value_of: &dyn Fn(&str) -> String| {
        exceeded.iter().map(|key| format!("{key}={}", value_of(key))).collect::<Vec<_>>().join(",")
    };

    Err(QuotaExceeded {
        quota: name.to_owned(),
        requested: format_exceeded(&|key| delta[key].to_string()),
        used: format_exceeded(&|key| used(key).to_string()),
        limited: format_exceeded(&|key| limit(key).unwrap_or(Quantity::ZERO).to_string()),
    })
}

#[cfg(test)]
mod tests {
    use apimachinery::value::Map;

    use super::*;

    #[test]
    fn exceeded_quota_reports_requested_used_and_limit() {
        let mut quota = Value::Object(Map::default());
        quota.set_at(&["metadata", "name"], "q");

        let delta = |n| Usage::from([("pods".to_owned(), Quantity::from_int(n))]);
        quota.set_at(&["spec", "hard", "pods"], "2");
        assert_eq!(check_and_add(&quota, &delta(1), &delta(1)).unwrap()["pods"].to_string(), "2");

        assert_eq!(
            check_and_add(&quota, &delta(1), &delta(2)).unwrap_err().to_string(),
            "exceeded quota: q, requested: pods=2, used: pods=1, limited: pods=2"
        );
    }

    #[test]
    fn only_increases_of_limited_resources_are_charged() {
        let usage = |n: i64| {
            Usage::from([
                ("cpu".to_owned(), Quantity::from_int(n)),
                ("x".to_owned(), Quantity::from_int(n)),
            ])
        };

        let mut hard = Value::Object(Map::default());
        hard.set("cpu", "9");

        let increase = |new_usage, old_usage: Option<i64>| {
            usage_increase(&usage(new_usage), old_usage.map(usage).as_ref(), &hard).len()
        };
        assert_eq!((increase(1, None), increase(2, Some(1)), increase(1, Some(2))), (1, 1, 0));
    }
}
