//! CRD name conflict resolution: computes `status.acceptedNames` and the NamesAccepted,
//! Established and KubernetesAPIApprovalPolicyConformant conditions.
//!
//! Upstream: the naming and establishing controllers in `k8s.io/apiextensions-apiserver`.

use std::collections::BTreeSet;

use base64::prelude::{BASE64_STANDARD, Engine as _};

use super::approval::ApiApproval;
use apimachinery::time::{self, Timestamp};
use apimachinery::value::Value;
use apimachinery::{json, meta};

/// The finalizer that keeps a terminating CRD until all its custom resources are deleted.
pub const CLEANUP_FINALIZER: &str = "customresourcecleanup.apiextensions.k8s.io";

/// Returns whether a condition of the CRD is `True`.
#[must_use]
pub fn is_condition_true(crd: &Value, condition: &str) -> bool {
    meta::condition(crd, condition).is_some_and(|c| c["status"].text() == "True")
}

/// Returns whether the API server serves the CRD's resources.
#[must_use]
pub fn is_served(crd: &Value) -> bool {
    is_condition_true(crd, "Established")
        || (is_condition_true(crd, "NamesAccepted") && invalid_ca_bundle(crd).is_none())
}

/// Returns the CRD with its names and conditions reconciled against `others`, or `None` if its
/// status is already up to date.
#[must_use]
pub fn reconcile_names(crd: &Value, others: &[Value], now: Timestamp) -> Option<Value> {
    let mut new = crd.clone();
    let requested = &crd["spec"]["names"];
    let in_use = NamesInUse::collect(crd, others);
    let mut accepted = crd["status"]["acceptedNames"].clone();
    if accepted.is_null() {
        accepted = Value::object();
    }

    // The condition reports the last conflict.
    let mut conflict: Option<(&str, String)> = None;
    for (field, used, reason) in [
        ("plural", &in_use.resources, "PluralConflict"),
        ("singular", &in_use.resources, "SingularConflict"),
        ("shortNames", &in_use.resources, "ShortNamesConflict"),
        ("kind", &in_use.kinds, "KindConflict"),
        ("listKind", &in_use.kinds, "ListKindConflict"),
    ] {
        let messages: Vec<String> = as_list(&requested[field])
            .iter()
            .filter(|name| used.contains(name.text()) && !as_list(&accepted[field]).contains(name))
            .map(|name| format!("{:?} is already in use", name.text()))
            .collect();

        match messages.as_slice() {
            [] => copy_field(&mut accepted, requested, field),
            [one] => conflict = Some((reason, one.clone())),
            many => conflict = Some((reason, format!("[{}]", many.join(", ")))),
        }
    }
    copy_field(&mut accepted, requested, "categories");
    new.set_at(&["status", "acceptedNames"], accepted);

    if let Some(approval) = ApiApproval::of(crd) {
        let is_true = matches!(approval, ApiApproval::Approved(_));
        let state =
            ConditionState { is_true, reason: approval.reason(), message: &approval.message() };
        set_crd_condition(&mut new, "KubernetesAPIApprovalPolicyConformant", state, now);
    }

    let no_conflicts = conflict.is_none();
    let (reason, message) = conflict.unwrap_or(("NoConflicts", "no conflicts found".into()));
    let state = ConditionState { is_true: no_conflicts, reason, message: &message };
    set_crd_condition(&mut new, "NamesAccepted", state, now);

    if !is_condition_true(&new, "Established") {
        let has_valid_bundle = invalid_ca_bundle(crd).is_none();
        let (reason, message) = match (no_conflicts, has_valid_bundle) {
            (false, _) => ("NotAccepted", "not all names are accepted"),
            (true, false) => ("InvalidCABundle", "The conversion webhook CABundle is invalid"),
            (true, true) => ("InitialNamesAccepted", "the initial names have been accepted"),
        };
        let state = ConditionState { is_true: no_conflicts && has_valid_bundle, reason, message };
        set_crd_condition(&mut new, "Established", state, now);
    }

    (new != *crd).then_some(new)
}

/// Returns the conversion webhook's `caBundle` if it is set but holds no PEM certificate.
pub(crate) fn invalid_ca_bundle(crd: &Value) -> Option<&str> {
    let bundle = crd.str_at(&["spec", "conversion", "webhook", "clientConfig", "caBundle"])?;
    let pem = BASE64_STANDARD.decode(bundle).unwrap_or_default();
    let has_certificate = String::from_utf8_lossy(&pem).contains("-----BEGIN CERTIFICATE-----");
    (!bundle.is_empty() && !has_certificate).then_some(bundle)
}

fn as_list(names: &Value) -> &[Value] {
    names.as_array().unwrap_or(std::slice::from_ref(names))
}

/// The state of a CRD condition.
#[derive(Clone, Copy, Debug)]
pub struct ConditionState<'a> {
    /// Whether the status is `True` rather than `False`.
    pub is_true: bool,
    /// The machine-readable reason.
    pub reason: &'a str,
    /// The human-readable explanation.
    pub message: &'a str,
}

/// Sets the CRD's Terminating condition.
pub fn set_terminating(crd: &mut Value, state: ConditionState<'_>, now: Timestamp) {
    set_crd_condition(crd, "Terminating", state, now);
}

/// Sets a condition. `lastTransitionTime` changes only if the status does.
fn set_crd_condition(crd: &mut Value, kind: &str, state: ConditionState<'_>, now: Timestamp) {
    let ConditionState { is_true, reason, message } = state;
    let status = if is_true { "True" } else { "False" };
    let old = meta::condition(crd, kind).filter(|old| old["status"].text() == status);
    let transition_time = old.map(|old| old["lastTransitionTime"].clone());
    let transition_time = transition_time.unwrap_or_else(|| time::format(now).into());
    let new = json!({"type": kind, "status": status, "reason": reason, "message": message,
        "lastTransitionTime": transition_time});

    if meta::condition(crd, kind) != Some(&new) {
        meta::set_condition(crd, new);
    }
}

fn copy_field(to: &mut Value, from: &Value, field: &str) {
    if from[field].is_empty() {
        to.remove(field);
    } else {
        to.set(field, from[field].clone());
    }
}

/// The names accepted for other CRDs in the same group.
struct NamesInUse<'a> {
    resources: BTreeSet<&'a str>,
    kinds: BTreeSet<&'a str>,
}

impl<'a> NamesInUse<'a> {
    fn collect(crd: &Value, others: &'a [Value]) -> Self {
        let mut resources = BTreeSet::new();
        let mut kinds = BTreeSet::new();
        let same_group = |other: &&Value| {
            other["spec"]["group"] == crd["spec"]["group"] && meta::name(other) != meta::name(crd)
        };

        for other in others.iter().filter(same_group) {
            let names = &other["status"]["acceptedNames"];
            resources.extend([names["plural"].text(), names["singular"].text()]);
            resources.extend(names["shortNames"].items().iter().map(Value::text));
            kinds.extend([names["kind"].text(), names["listKind"].text()]);
        }

        resources.remove("");
        kinds.remove("");
        Self { resources, kinds }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn new_crd(plural: &str, kind: &str, short: &str) -> Value {
        json!({
            "metadata": {"name": format!("{plural}.example.org")},
            "spec": {"group": "example.org", "names": {
                "plural": plural, "singular": kind.to_lowercase(), "kind": kind,
                "listKind": format!("{kind}List"), "shortNames": [short]}}
        })
    }

    fn now() -> Timestamp {
        time::parse("2026-01-01T00:00:00Z").unwrap()
    }

    #[test]
    fn first_crd_is_accepted_and_established() {
        let first = reconcile_names(&new_crd("toys", "Toy", "ty"), &[], now()).unwrap();
        assert!(is_served(&first) && is_condition_true(&first, "Established"));
        assert_eq!(first["status"]["acceptedNames"], first["spec"]["names"]);

        assert_eq!(
            meta::condition(&first, "NamesAccepted").unwrap()["reason"].text(),
            "NoConflicts"
        );

        // Reconciling again changes nothing.
        assert_eq!(reconcile_names(&first, std::slice::from_ref(&first), now()), None);
    }

    #[test]
    fn conflicting_crd_waits_for_names() {
        let first = reconcile_names(&new_crd("toys", "Toy", "ty"), &[], now()).unwrap();
        for (second, reason, message) in [
            (new_crd("games", "Toy", "g"), "ListKindConflict", "\"ToyList\" is already in use"),
            (new_crd("ty", "Tie", "t"), "PluralConflict", "\"ty\" is already in use"),
            (new_crd("games", "Game", "toy"), "ShortNamesConflict", "\"toy\" is already in use"),
        ] {
            let pending = reconcile_names(&second, std::slice::from_ref(&first), now()).unwrap();
            let rejected = meta::condition(&pending, "NamesAccepted").unwrap();
            assert_eq!((rejected["reason"].text(), rejected["message"].text()), (reason, message));

            assert_eq!(
                meta::condition(&pending, "Established").unwrap()["reason"].text(),
                "NotAccepted"
            );

            assert!(!is_served(&pending));

            // The conflicting CRD is gone.
            let served = reconcile_names(&pending, &[], now()).unwrap();
            assert!(is_condition_true(&served, "Established"));
        }

        let mut elsewhere = new_crd("toys", "Toy", "ty");
        elsewhere.set_at(&["spec", "group"], "other.org");
        assert!(is_served(&reconcile_names(&elsewhere, &[first], now()).unwrap()));
    }

    #[test]
    fn established_crd_survives_short_name_conflict() {
        let first = reconcile_names(&new_crd("toys", "Toy", "ty"), &[], now()).unwrap();
        let mut second = reconcile_names(&new_crd("games", "Game", "g"), &[], now()).unwrap();
        second.set_at(&["spec", "names", "shortNames"], json!(["g", "ty"]));

        let rejected = reconcile_names(&second, &[first], now()).unwrap();
        assert!(
            is_condition_true(&rejected, "Established")
                && !is_condition_true(&rejected, "NamesAccepted")
        );

        assert_eq!(rejected["status"]["acceptedNames"]["shortNames"], json!(["g"]));
    }
}
