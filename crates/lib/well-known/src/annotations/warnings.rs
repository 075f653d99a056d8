//! Finds the annotations in the domain `ironclad.io` that would have no effect.

use apimachinery::value::Value;

use super::table::{DOMAIN, Entry, OPTIONS, RECORDS};
use crate::workloads::WorkloadKind;

/// Each warning is an HTTP header.
const MAX_WARNINGS: usize = 10;
/// How many typing errors a name may have for another one to be suggested.
const MAX_EDIT_DISTANCE: usize = 3;
/// A longer key is invalid, and costly to compare.
const MAX_NAME_BYTES: usize = 80;

/// Returns API warnings about an object of `kind` and its templates. What `old` had already is
/// left out.
#[must_use]
pub fn warnings(kind: &str, object: &Value, old: Option<&Value>) -> Vec<String> {
    let mut found = check_object(kind, object);
    if let Some(old) = old
        && !found.is_empty()
    {
        let known = check_object(kind, old);
        found.retain(|warning| !known.contains(warning));
    }

    found.truncate(MAX_WARNINGS);
    found
}

fn check_object(kind: &str, object: &Value) -> Vec<String> {
    let mut found = check_metadata(kind, "metadata", &object["metadata"]);

    if let Some(workload) = WorkloadKind::find(kind).filter(|workload| workload.has_template()) {
        let path = workload.path_to(&["metadata"]);
        if let Some(metadata) = object.at(&path) {
            found.extend(check_metadata("Pod", &path.join("."), metadata));
        }
    }
    if kind == "StatefulSet" {
        for (index, claim) in object["spec"]["volumeClaimTemplates"].items().iter().enumerate() {
            let path = format!("spec.volumeClaimTemplates[{index}].metadata");
            found.extend(check_metadata("PersistentVolumeClaim", &path, &claim["metadata"]));
        }
    }

    found
}

fn check_metadata(kind: &str, path: &str, metadata: &Value) -> Vec<String> {
    let mut found = Vec::new();

    let annotations = metadata["annotations"].members().filter(|(name, _)| is_ours(name));
    for (name, value) in annotations.take(OPTIONS.len() + RECORDS.len() + MAX_WARNINGS) {
        if let Some(problem) = check_annotation(kind, name, value.text()) {
            found.push(format!("{path}.annotations[{name}]: {problem}"));
        }
    }

    for option in OPTIONS.iter().filter(|option| metadata["labels"].has(option.name)) {
        let name = option.name;
        found.push(format!(
            "{path}.labels[{name}]: has no effect as a label. Make it an annotation"
        ));
    }
    found
}

fn is_ours(name: &str) -> bool {
    name.starts_with(DOMAIN) && name.len() <= MAX_NAME_BYTES
}

fn check_annotation(kind: &str, name: &str, value: &str) -> Option<String> {
    let Some(entry) = OPTIONS.iter().chain(RECORDS).find(|entry| entry.name == name) else {
        let suggestion = nearest_option(name).map(|name| format!(". Did you mean {name}?"));
        return Some(format!("unknown annotation{}", suggestion.unwrap_or_default()));
    };
    let format = entry.format?;

    // A Deployment copies its annotations to its ReplicaSets.
    let is_copy = kind == "ReplicaSet" && entry.applies_to("Deployment");
    if !entry.applies_to(kind) && !is_copy {
        return Some(format!("has no effect on a {kind}, only on: {}", entry.kinds));
    }
    (!(format.is_valid)(value)).then(|| format!("must be {}", format.expected))
}

fn nearest_option(name: &str) -> Option<&'static str> {
    let distance = |option: &Entry| strsim::damerau_levenshtein(name, option.name);
    let nearest = OPTIONS.iter().min_by_key(|option| distance(option))?;
    (distance(nearest) <= MAX_EDIT_DISTANCE).then_some(nearest.name)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn object(json: &serde_json::Value) -> Value {
        apimachinery::codec::json::parse(json.to_string().as_bytes()).unwrap()
    }

    #[test]
    fn mistyped_name_value_or_kind_gets_a_warning() {
        for (kind, name, value, expected) in [
            ("ConfigMap", "protected", "true", None),
            ("ConfigMap", "protect", "true", Some("Did you mean ironclad.io/protected?")),
            ("ConfigMap", "nothing-like-it", "", Some("unknown annotation")),
            ("Pod", "protected", "true", Some("has no effect on a Pod")),
            ("Deployment", "auto-rollback", "True", Some("must be true or false")),
            ("ReplicaSet", "auto-rollback", "true", None),
            ("StatefulSet", "auto-rollback", "true", Some("only on: Deployment")),
            ("Namespace", "image-quota", "50Gi", None),
            ("Namespace", "image-quota", "50GB", Some("must be a quantity")),
            ("Namespace", "image-quota", "-1", Some("must be a quantity")),
            ("Service", "dns-aliases", "a_b, c.d", None),
            ("Service", "dns-aliases", "a b", Some("separated by commas")),
            ("Ingress", "timeout-seconds", "5m", Some("a number of seconds")),
            ("Deployment", "rolled-back", "anything", None),
        ] {
            let annotations = json!({format!("{DOMAIN}{name}"): value, "example.com/other": ""});
            let object = object(&json!({"metadata": {"annotations": annotations}}));

            let found = warnings(kind, &object, None);
            assert_eq!(found.len(), usize::from(expected.is_some()), "{name}: {found:?}");
            assert!(found.join("").contains(expected.unwrap_or_default()), "{found:?}");
            assert!(warnings(kind, &object, Some(&object)).is_empty());
        }
    }

    #[test]
    fn templates_and_labels_are_checked() {
        let template = |name: &str| json!({"metadata": {"annotations": {name: "no"}}});
        let set = object(&json!({
            "metadata": {"labels": {"ironclad.io/protected": "true"}},
            "spec": {
                "template": template("ironclad.io/username"),
                "volumeClaimTemplates": [template("ironclad.io/backup")],
            },
        }));

        let found = warnings("StatefulSet", &set, None);
        let paths = found.iter().map(|warning| warning.split_once('[').unwrap().0);
        let expected =
            ["metadata.labels", "spec.template.metadata.annotations", "spec.volumeClaimTemplates"];
        assert_eq!(Vec::from_iter(paths), expected);
    }
}
