//! The LimitRanger admission plugin: applies a namespace's LimitRange defaults to containers and
//! enforces its bounds.
//!
//! Upstream: `plugin/pkg/admission/limitranger`. See
//! <https://kubernetes.io/docs/concepts/policy/limit-range/>.

use std::sync::Arc;

use apimachinery::Subresource;
use apimachinery::error::ApiError;
use apimachinery::quantity::Quantity;
use apimachinery::value::{Map, Value};
use tonic::async_trait;

use super::{MutatingPlugin, ValidatingPlugin};
use crate::admission::AdmissionAttributes;

const ANNOTATION: &str = "kubernetes.io/limit-ranger";
/// The container lists of a pod spec, each with its label in the annotation.
const CONTAINER_LISTS: [(&str, &str); 2] =
    [("containers", "container"), ("initContainers", "init container")];

fn limit_ranges(attrs: &AdmissionAttributes<'_>) -> Vec<Arc<Value>> {
    let cache = attrs.storage.cache.resource("limitranges");
    let entries = cache.list(&format!("{}/", attrs.request.namespace), "");
    entries.into_iter().map(|(_, entry)| entry.parsed()).collect()
}

fn limit_items(range: &Value) -> &[Value] {
    range["spec"]["limits"].items()
}

#[derive(Debug)]
pub(super) struct LimitRanger;

#[async_trait]
impl MutatingPlugin for LimitRanger {
    /// Sets default requests and limits on a new pod's containers.
    async fn admit(&self, attrs: &mut AdmissionAttributes<'_>) -> Result<(), ApiError> {
        if !attrs.is_create_of("", "pods") {
            return Ok(());
        }

        for range in limit_ranges(attrs) {
            let container_limits: Vec<&Value> =
                limit_items(&range).iter().filter(|l| l["type"].text() == "Container").collect();
            let mut notes = Vec::new();

            for (list, label) in CONTAINER_LISTS {
                let Some(items) = attrs.object.at_mut(&["spec", list]) else { continue };
                for container in items.items_mut() {
                    let name = container["name"].text().to_owned();
                    for (default_field, target_field, kind) in
                        [("defaultRequest", "requests", "request"), ("default", "limits", "limit")]
                    {
                        let mut defaulted: Vec<String> = Vec::new();
                        for (key, value) in
                            container_limits.iter().flat_map(|l| l[default_field].members())
                        {
                            if container.at(&["resources", target_field, key]).is_none() {
                                container.set_at(&["resources", target_field, key], value.clone());
                                defaulted.push(key.to_owned());
                            }
                        }

                        defaulted.sort();
                        if !defaulted.is_empty() {
                            notes.push(format!(
                                "{} {kind} for {label} {name}",
                                defaulted.join(", ")
                            ));
                        }
                    }
                }
            }

            if !notes.is_empty() {
                let note = format!("LimitRanger plugin set: {}", notes.join("; "));
                attrs.object.set_at(&["metadata", "annotations", ANNOTATION], note);
            }
        }

        Ok(())
    }
}

#[async_trait]
impl ValidatingPlugin for LimitRanger {
    /// Rejects a pod or PersistentVolumeClaim that is out of bounds.
    async fn validate(&self, attrs: &AdmissionAttributes<'_>) -> Result<(), ApiError> {
        let is_pod = attrs.is_create_of("", "pods")
            || attrs.request.subresource == Some(Subresource::Resize);

        // Skip terminating claims, so that one that predates the LimitRange can still have its
        // finalizers removed.
        let terminating =
            attrs.old.is_some_and(|old| apimachinery::meta::deletion_timestamp(old).is_some());
        let is_claim = attrs.is_resource("", "persistentvolumeclaims") && !terminating;

        if !is_pod && !is_claim {
            return Ok(());
        }

        for range in limit_ranges(attrs) {
            let mut errors: Vec<String> = if is_pod {
                limit_items(&range)
                    .iter()
                    .flat_map(|limit| pod_errors(limit, &attrs.object["spec"]))
                    .collect()
            } else {
                let claim_limits = limit_items(&range)
                    .iter()
                    .filter(|l| l["type"].text() == "PersistentVolumeClaim");
                claim_limits.flat_map(|limit| claim_errors(limit, &attrs.object["spec"])).collect()
            };

            let mut seen = std::collections::BTreeSet::new();
            errors.retain(|error| seen.insert(error.clone()));

            match errors.as_slice() {
                [] => {}
                [one] => return Err(attrs.forbidden(one.clone())),
                many => return Err(attrs.forbidden(format!("[{}]", many.join(", ")))),
            }
        }

        Ok(())
    }
}

fn pod_errors(limit: &Value, spec: &Value) -> Vec<String> {
    match limit["type"].text() {
        "Container" => CONTAINER_LISTS
            .iter()
            .flat_map(|(list, _)| spec[*list].items())
            .flat_map(|c| {
                check_bounds(limit, &c["resources"]["requests"], &c["resources"]["limits"])
            })
            .collect(),
        "Pod" => check_bounds(limit, &pod_total(spec, "requests"), &pod_total(spec, "limits")),
        _ => Vec::new(),
    }
}

fn quantity(value: &Value) -> Option<Quantity> {
    Quantity::parse(value.as_str()?).ok()
}

/// Returns the pod's total `requests` or `limits` as a resource list.
fn pod_total(spec: &Value, field: &str) -> Value {
    let mut total = Value::Object(Map::default());
    for (key, amount) in component_helpers::quota::pod_total(spec, field) {
        total.set(&key, amount.to_string());
    }
    total
}

/// Checks requests and limits against one LimitRange item's `min`, `max` and
/// `maxLimitRequestRatio`.
fn check_bounds(limit: &Value, requests: &Value, limits: &Value) -> Vec<String> {
    let kind = limit["type"].text();
    let mut errors = Vec::new();
    let lookup =
        |list: &Value, key: &str| list.get(key).and_then(quantity).map(|q| (q, list[key].clone()));

    for (key, bound) in limit["min"].members() {
        let Some(min) = quantity(bound) else { continue };
        let prefix = format!("minimum {key} usage per {kind} is {}", bound.text());
        match (lookup(requests, key), lookup(limits, key)) {
            (None, _) => errors.push(format!("{prefix}.  No request is specified")),
            (Some((q, raw)), _) if q < min => {
                errors.push(format!("{prefix}, but request is {}", raw.text()));
            }
            (_, Some((q, raw))) if q < min => {
                errors.push(format!("{prefix}, but limit is {}", raw.text()));
            }
            _ => {}
        }
    }

    for (key, bound) in limit["max"].members() {
        let Some(max) = quantity(bound) else { continue };
        let prefix = format!("maximum {key} usage per {kind} is {}", bound.text());
        match (lookup(limits, key), lookup(requests, key)) {
            (None, _) => errors.push(format!("{prefix}.  No limit is specified")),
            (Some((q, raw)), _) if q > max => {
                errors.push(format!("{prefix}, but limit is {}", raw.text()));
            }
            (_, Some((q, raw))) if q > max => {
                errors.push(format!("{prefix}, but request is {}", raw.text()));
            }
            _ => {}
        }
    }

    for (key, bound) in limit["maxLimitRequestRatio"].members() {
        let Some(max) = quantity(bound) else { continue };
        let prefix = format!("{key} max limit to request ratio per {kind} is {}", bound.text());
        let positive = |list| lookup(list, key).map(|(q, _)| q.as_f64()).filter(|n| *n > 0.0);

        match (positive(requests), positive(limits)) {
            (None, _) => {
                errors.push(format!("{prefix}, but no request is specified or request is 0"))
            }
            (_, None) => errors.push(format!("{prefix}, but no limit is specified or limit is 0")),
            (Some(request), Some(limit)) if limit / request > max.as_f64() => {
                errors.push(format!("{prefix}, but provided ratio is {:.6}", limit / request));
            }
            _ => {}
        }
    }

    errors
}

fn claim_errors(limit: &Value, spec: &Value) -> Vec<String> {
    let requests = &spec["resources"]["requests"];
    let mut errors = Vec::new();
    for (field, label) in [("min", "minimum"), ("max", "maximum")] {
        for (key, bound) in limit[field].members() {
            let Some(threshold) = quantity(bound) else { continue };
            let prefix =
                format!("{label} {key} usage per PersistentVolumeClaim is {}", bound.text());

            match requests.get(key).and_then(quantity) {
                None => errors.push(format!("{prefix}.  No request is specified")),
                Some(q)
                    if (field == "min" && q < threshold) || (field == "max" && q > threshold) =>
                {
                    errors.push(format!("{prefix}, but request is {}", requests[key].text()));
                }
                Some(_) => {}
            }
        }
    }

    errors
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Value {
        apimachinery::codec::json::parse(text.as_bytes()).unwrap()
    }

    #[test]
    fn each_bound_reports_upstream_message() {
        let limit = parse(
            r#"{"type":"Container","min":{"cpu":"50m"},"max":{"cpu":"1"},"maxLimitRequestRatio":{"cpu":"5"}}"#,
        );
        let check =
            |requests: &str, limits: &str| check_bounds(&limit, &parse(requests), &parse(limits));

        assert!(check(r#"{"cpu":"100m"}"#, r#"{"cpu":"500m"}"#).is_empty());
        let prefix = "cpu max limit to request ratio per Container is 5, but";
        let cases = [
            (
                "{}",
                r#"{"cpu":"1"}"#,
                vec![
                    "minimum cpu usage per Container is 50m.  No request is specified".to_owned(),
                    format!("{prefix} no request is specified or request is 0"),
                ],
            ),
            (
                r#"{"cpu":"10m"}"#,
                r#"{"cpu":"20m"}"#,
                vec!["minimum cpu usage per Container is 50m, but request is 10m".to_owned()],
            ),
            (
                r#"{"cpu":"2"}"#,
                r#"{"cpu":"2"}"#,
                vec!["maximum cpu usage per Container is 1, but limit is 2".to_owned()],
            ),
            (
                r#"{"cpu":"50m"}"#,
                r#"{"cpu":"1"}"#,
                vec![format!("{prefix} provided ratio is 20.000000")],
            ),
        ];

        for (requests, limits, expected) in cases {
            assert_eq!(check(requests, limits), expected, "{requests} {limits}");
        }
    }
}
