//! The ResourceQuota admission plugin. The increase in `status.used` commits in the same
//! transaction as the write itself. Only the resource quota controller lowers it again.
//!
//! Upstream: `k8s.io/apiserver/pkg/admission/plugin/resourcequota`.

use api::managedfields::FieldManager;
use api::resource::Resource;
use apimachinery::error::ApiError;
use apimachinery::quantity::Quantity;
use apimachinery::time::Timestamp;
use apimachinery::value::Value;
use component_helpers::quota::{Usage, matches_scopes, missing_requirements, object_usage};

use crate::request::MANAGER;
use crate::storage::etcd::{Precondition, Write};
use crate::storage::txn::{TxnExtras, encode_for_storage_version};
use crate::storage::{Storage, keys};

/// Why a quota rejects a write. The resources are comma-separated, as `name=amount` if they have an
/// amount.
#[derive(Debug, thiserror::Error)]
enum QuotaError {
    #[error("status unknown for quota: {quota}, resources: {resources}")]
    StatusUnknown { quota: String, resources: String },
    #[error("exceeded quota: {quota}, requested: {requested}, used: {used}, limited: {limited}")]
    Exceeded { quota: String, requested: String, used: String, limited: String },
}

/// Charges the write of `object` to each matching quota, adding the status updates to the
/// transaction.
///
/// # Errors
///
/// Returns 403 if a quota would be exceeded. As upstream, a quota is enforced only once its status
/// is set.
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
    let prefix = format!("{}/", apimachinery::meta::namespace(object));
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
        let delta = usage_increase(&new_usage, old_usage.as_ref(), &quota["status"]["hard"]);

        let forbidden = |message: String| ApiError::Forbidden {
            resource: resource.resource_name(),
            name: apimachinery::meta::name(object).to_owned(),
            message,
            causes: Vec::new(),
        };

        let name = apimachinery::meta::name(&quota).to_owned();
        if plural == "pods"
            && old.is_none()
            && let Some(missing) = missing_requirements(&quota["status"]["hard"], &object["spec"])
        {
            return Err(forbidden(format!("failed quota: {name}: {missing}")));
        }

        if delta.is_empty() {
            continue;
        }

        let used = check_and_add(&quota, &delta).map_err(|error| forbidden(error.to_string()))?;
        let old_quota = quota.clone();
        for (key, amount) in used {
            quota.set_at(&["status", "used", &key], amount.to_string());
        }

        let writer = FieldManager { manager: MANAGER, subresource: "status", now };
        api::managedfields::track_update(Some(&old_quota), &mut quota, &quotas, writer);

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

/// Returns the new usage totals if they are within the quota.
fn check_and_add(quota: &Value, delta: &Usage) -> Result<Usage, QuotaError> {
    let name = apimachinery::meta::name(quota);
    let amount = |status_field: &str, key: &str| {
        let text = quota.str_at(&["status", status_field, key])?;
        Quantity::parse(text).ok()
    };

    if delta.keys().any(|key| amount("hard", key).is_none() || amount("used", key).is_none()) {
        return Err(QuotaError::StatusUnknown {
            quota: name.to_owned(),
            resources: delta.keys().map(String::as_str).collect::<Vec<_>>().join(","),
        });
    }

    let used = |key: &str| amount("used", key).unwrap_or(Quantity::ZERO);
    let total: Usage =
        delta.iter().map(|(k, increase)| (k.clone(), used(k).plus(*increase))).collect();
    let exceeded: Vec<&String> = total
        .iter()
        .filter(|(key, sum)| amount("hard", key).is_some_and(|hard| **sum > hard))
        .map(|(key, _)| key)
        .collect();

    if exceeded.is_empty() {
        return Ok(total);
    }

    let format_exceeded = |value_of: &dyn Fn(&str) -> String| {
        exceeded.iter().map(|key| format!("{key}={}", value_of(key))).collect::<Vec<_>>().join(",")
    };

    Err(QuotaError::Exceeded {
        quota: name.to_owned(),
        requested: format_exceeded(&|key| delta[key].to_string()),
        used: format_exceeded(&|key| used(key).to_string()),
        limited: format_exceeded(&|key| amount("hard", key).unwrap_or(Quantity::ZERO).to_string()),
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
        assert_eq!(
            check_and_add(&quota, &delta(1)).unwrap_err().to_string(),
            "status unknown for quota: q, resources: pods"
        );

        quota.set_at(&["status", "hard", "pods"], "2");
        quota.set_at(&["status", "used", "pods"], "1");
        assert_eq!(check_and_add(&quota, &delta(1)).unwrap()["pods"].to_string(), "2");

        assert_eq!(
            check_and_add(&quota, &delta(2)).unwrap_err().to_string(),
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
