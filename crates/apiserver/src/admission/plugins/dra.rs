//! Who may use devices as an administrator, say which devices a claim has, and say what became of them.
//!
//! Specified by <https://kubernetes.io/docs/concepts/scheduling-eviction/dynamic-resource-allocation/#admin-access> and its section
//! on granular status authorization (KEP-4817).

use std::collections::BTreeSet;

use apimachinery::error::{ApiError, FieldErrors};
use apimachinery::value::Value;

use crate::admission::{Review, matching};
use crate::authorization::rbac::Attributes;

const GROUP: &str = "resource.k8s.io";
/// Namespaces with this label set to `true` are those of administrators.
const ADMIN_LABEL: &str = "resource.kubernetes.io/admin-access";
/// Where the token of a service account says on which node it is used.
const NODE_NAME: &str = "authentication.kubernetes.io/node-name";

/// Checks a write of a claim or of a template for claims.
pub(crate) fn validate(review: &Review<'_>) -> Result<(), ApiError> {
    if review.resource.group != GROUP {
        return Ok(());
    }
    let mut errors = FieldErrors::new();
    let spec = &review.object["spec"];
    let requests = "spec.devices.requests";
    match (review.resource.plural.as_ref(), review.request.subresource.as_str()) {
        ("resourceclaims", "") if review.old.is_none() => {
            administers(review, requests, &spec["devices"]["requests"], &mut errors);
        }
        ("resourceclaimtemplates", "") if review.old.is_none() => {
            administers(review, requests, &spec["spec"]["devices"]["requests"], &mut errors);
        }
        ("resourceclaims", "status") => status(review, &mut errors),
        _ => {}
    }
    if errors.is_empty() {
        return Ok(());
    }
    let name = apimachinery::meta::name(review.object);
    Err(ApiError::invalid(GROUP, &review.resource.kind, name, errors))
}

/// Whether requests, or what was given for them, may reach devices that others use.
fn administers(review: &Review<'_>, path: &str, list: &Value, errors: &mut FieldErrors) {
    let asks = |one: &Value| {
        [&one["adminAccess"], &one["exactly"]["adminAccess"]].contains(&&Value::Bool(true))
    };
    let Some(i) = list.items().iter().position(asks) else { return };
    let place = matching::place(review);
    if place.is_none_or(|place| apimachinery::meta::label(&place, ADMIN_LABEL) != Some("true")) {
        let text = format!(
            "admin access to devices requires the `{ADMIN_LABEL}: true` label on the containing namespace"
        );
        errors.forbidden(format_args!("{path}[{i}].adminAccess"), text);
    }
}

fn status(review: &Review<'_>, errors: &mut FieldErrors) {
    let (new, none) = (&review.object["status"], Value::Null);
    let old = review.old.map_or(&none, |old| &old["status"]);
    if old["allocation"].is_null() {
        let results = &new["allocation"]["devices"]["results"];
        administers(review, "status.allocation.devices.results", results, errors);
    }
    let asked = review.request.attributes();
    let verb = asked.verb;
    if ["allocation", "reservedFor"].iter().any(|key| old[*key] != new[*key]) {
        let ask = Attributes { subresource: "binding", namespace: "", name: "", ..asked };
        if let Err(why) = review.api.authorizer.check(&review.request.user, &ask) {
            let text = format!(
                "changing status.allocation or status.reservedFor requires resource=\"resourceclaims/binding\", \
                 verb=\"{verb}\" permission: {why}"
            );
            errors.forbidden("status.allocation", text);
        }
    }
    // With its devices a claim loses what was said of them.
    if new["allocation"].is_null() {
        return;
    }
    let mut verbs = vec![format!("arbitrary-node:{verb}")];
    let here = review.request.user.extra.get(NODE_NAME).map(Vec::as_slice);
    if let (Some([node]), Some(only)) = (here, only_node(&new["allocation"]))
        && node == only
        && review.request.user.name.starts_with("system:serviceaccount:")
    {
        verbs.insert(0, format!("associated-node:{verb}"));
    }
    for driver in spoken_for(&new["devices"], &old["devices"]) {
        let check = |verb: &String| {
            let ask = Attributes { verb, subresource: "driver", name: driver, ..asked };
            review.api.authorizer.check(&review.request.user, &ask)
        };
        let refusals: Vec<ApiError> = verbs.iter().map_while(|verb| check(verb).err()).collect();
        if let Some(why) = refusals.first().filter(|_| refusals.len() == verbs.len()) {
            let text = format!(
                "changing status.devices requires resource=\"resourceclaims/driver\", verb=\"[{}]\" permission: {why}",
                verbs.join(" ")
            );
            errors.forbidden("status.devices", text);
        }
    }
}

/// The drivers of devices of which something else is said than before.
fn spoken_for<'v>(new: &'v Value, old: &'v Value) -> BTreeSet<&'v str> {
    let other = |list: &'v Value, than: &'v Value| {
        let known: BTreeSet<String> = than.items().iter().map(ToString::to_string).collect();
        let changed = list.items().iter().filter(move |one| !known.contains(&one.to_string()));
        changed.map(|one| one["driver"].text())
    };
    other(new, old).chain(other(old, new)).collect()
}

/// The only node on which devices can be used, by its name.
fn only_node(allocation: &Value) -> Option<&str> {
    let [term] = allocation["nodeSelector"]["nodeSelectorTerms"].items() else { return None };
    let [field] = term["matchFields"].items() else { return None };
    let [name] = field["values"].items() else { return None };
    let by_name = field["key"].text() == "metadata.name" && field["operator"].text() == "In";
    name.as_str().filter(|_| by_name && term["matchExpressions"].is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_driver_answers_for_what_changes_and_for_what_goes() {
        let old = apimachinery::json!([{"driver": "a", "device": "1"}, {"driver": "b", "device": "1"}, {"driver": "c"}]);
        let new = apimachinery::json!([{"driver": "a", "device": "1"}, {"driver": "b", "device": "2"}, {"driver": "d"}]);
        assert_eq!(spoken_for(&new, &old).into_iter().collect::<Vec<_>>(), ["b", "c", "d"]);
        assert!(spoken_for(&new, &new).is_empty());
    }

    #[test]
    fn devices_of_one_node_are_told_by_its_name() {
        let by = |field: Value| {
            let mut term = Value::object();
            term.set("matchFields", Value::from(vec![field]));
            let mut allocation = Value::object();
            allocation.set_at(&["nodeSelector", "nodeSelectorTerms"], Value::from(vec![term]));
            only_node(&allocation).map(str::to_owned)
        };
        let name = apimachinery::json!({"key": "metadata.name", "operator": "In", "values": ["n"]});
        assert_eq!(by(name).as_deref(), Some("n"));
        let two =
            apimachinery::json!({"key": "metadata.name", "operator": "In", "values": ["n", "m"]});
        assert_eq!(by(two), None);
        let not =
            apimachinery::json!({"key": "metadata.name", "operator": "NotIn", "values": ["n"]});
        assert_eq!(by(not), None);
    }
}
