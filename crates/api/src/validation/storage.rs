//! Rules of the storage group: classes, drivers, what nodes have of them, attachments.

use std::collections::{BTreeMap, BTreeSet};

use super::core::volumes::csi_name;
use super::other_groups::fixed;
use super::{
    At, IMMUTABLE, NON_NEGATIVE, among, label_selector, non_negative, one_of, one_of_if_set,
    reasons,
};
use apimachinery::error::FieldErrors;
use apimachinery::names;
use apimachinery::quantity::Quantity;
use apimachinery::value::Value;

/// Keys and values of parameters, and of what an attachment says, in bytes.
const PARAMETERS_BYTES_MAX: usize = 256 << 10;
const PARAMETERS_MAX: usize = 512;
const MESSAGE_BYTES_MAX: usize = 1024;
const NODE_ID_BYTES_MAX: usize = 256;

/// StorageClass.
pub fn storage_class(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    if old.is_some() {
        let fields = ["parameters", "provisioner", "reclaimPolicy", "volumeBindingMode"];
        return fixed(new, old, &fields, errs);
    }
    driver(format_args!("provisioner"), new["provisioner"].text(), errs);
    parameters(&new["parameters"], errs);
    let policies = ["Delete", "Retain"];
    one_of_if_set(format_args!("reclaimPolicy"), &new["reclaimPolicy"], &policies, errs);
    let modes = ["Immediate", "WaitForFirstConsumer"];
    one_of(format_args!("volumeBindingMode"), &new["volumeBindingMode"], &modes, errs);
    let mut terms = BTreeSet::new();
    for (i, term) in new["allowedTopologies"].items().iter().enumerate() {
        let at = format_args!("allowedTopologies[{i}].matchLabelExpressions");
        topology(at, term["matchLabelExpressions"].items(), errs);
        if !terms.insert(term.to_string()) {
            errs.duplicate(at, "");
        }
    }
}

fn topology(at: At<'_>, requirements: &[Value], errs: &mut FieldErrors) {
    let mut keys = BTreeSet::new();
    for (i, r) in requirements.iter().enumerate() {
        let at = format_args!("{at}[{i}]");
        let (key, values) = (r["key"].text(), r["values"].items());
        let mut seen = BTreeSet::new();
        if values.is_empty() {
            errs.required(format!("{at}.values"), "");
        }
        for (j, value) in values.iter().enumerate().filter(|(_, v)| !seen.insert(v.text())) {
            errs.duplicate(format!("{at}.values[{j}]"), value.clone());
        }
        reasons(format_args!("{at}.key"), key, names::qualified(key), errs);
        if !keys.insert(key) {
            errs.duplicate(format!("{at}.key"), key);
        }
    }
}

/// Who makes volumes.
fn driver(at: At<'_>, text: &str, errs: &mut FieldErrors) {
    match text {
        "" => errs.required(at, ""),
        text => reasons(at, text, names::qualified(&text.to_lowercase()), errs),
    }
}

fn parameters(given: &Value, errs: &mut FieldErrors) {
    if given.members().count() > PARAMETERS_MAX {
        return errs.too_long("parameters", PARAMETERS_MAX);
    }
    if given.has("") {
        errs.invalid("parameters", "", "field can not be empty.");
    }
    no_larger(format_args!("parameters"), given, errs);
}

fn no_larger(at: At<'_>, map: &Value, errs: &mut FieldErrors) {
    let bytes: usize = map.members().map(|(key, value)| key.len() + value.text().len()).sum();
    if bytes > PARAMETERS_BYTES_MAX {
        errs.too_long(at, PARAMETERS_BYTES_MAX);
    }
}

/// VolumeAttributesClass.
pub fn volume_attributes_class(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    for field in ["driverName", "parameters"] {
        if old.is_some_and(|old| old[field] != new[field]) {
            errs.forbidden(field, format!("updates to {field} are forbidden."));
        }
    }
    driver(format_args!("driverName"), new["driverName"].text(), errs);
    parameters(&new["parameters"], errs);
    if new["parameters"].is_empty() {
        errs.required("parameters", "must contain at least one key/value pair");
    }
}

/// CSIDriver.
pub fn csi_driver(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    let spec = &new["spec"];
    let policies = ["File", "None", "ReadWriteOnceWithFSType"];
    one_of_if_set(format_args!("spec.fsGroupPolicy"), &spec["fsGroupPolicy"], &policies, errs);
    let (tokens, mut audiences) = (spec["tokenRequests"].items(), BTreeSet::new());
    for (i, t) in tokens.iter().enumerate() {
        let at = format_args!("spec.tokenRequests[{i}]");
        if !audiences.insert(t["audience"].text()) {
            errs.duplicate(format!("{at}.audience"), t["audience"].text());
            continue;
        }
        let wrong = match t["expirationSeconds"].as_int() {
            Some(..600) => "may not specify a duration less than 10 minutes",
            Some(seconds) if seconds > 1 << 32 => {
                "may not specify a duration larger than 2^32 seconds"
            }
            _ => continue,
        };
        errs.invalid(format!("{at}.expirationSeconds"), t["expirationSeconds"].clone(), wrong);
    }
    let modes = ["Persistent", "Ephemeral"];
    for mode in spec["volumeLifecycleModes"].items() {
        among(format_args!("spec.volumeLifecycleModes"), mode, &modes, errs);
    }
    if let Some(seconds @ ..10) = spec["nodeAllocatableUpdatePeriodSeconds"].as_int() {
        let text = "must be greater than or equal to 10 seconds";
        errs.invalid("spec.nodeAllocatableUpdatePeriodSeconds", seconds, text);
    }
    let secrets = &spec["serviceAccountTokenInSecrets"];
    if !secrets.is_null() && tokens.is_empty() {
        let text = "serviceAccountTokenInSecrets is set but no tokenRequests are specified";
        errs.invalid("spec.serviceAccountTokenInSecrets", secrets.clone(), text);
    }
    // The first is misnamed upstream.
    let settled =
        [("attachRequired", "attachedRequired"), ("volumeLifecycleModes", "volumeLifecycleModes")];
    for (key, shown) in settled {
        if old.is_some_and(|old| spec[key] != old["spec"][key]) {
            errs.invalid(format!("spec.{shown}"), spec[key].clone(), IMMUTABLE);
        }
    }
}

/// CSINode.
pub fn csi_node(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    let before = old.into_iter().flat_map(|old| old["spec"]["drivers"].items());
    let before: BTreeMap<&str, &Value> = before.map(|d| (d["name"].text(), d)).collect();
    let mut names = BTreeSet::new();
    for (i, d) in new["spec"]["drivers"].items().iter().enumerate() {
        let at = format_args!("spec.drivers[{i}]");
        let (n, id) = (d["name"].text(), d["nodeID"].text());
        driver_name(format_args!("{at}.name"), n, errs);
        if id.is_empty() {
            errs.required(format!("{at}.nodeID"), "");
        }
        if id.len() > NODE_ID_BYTES_MAX {
            let text = format!("must be {NODE_ID_BYTES_MAX} characters or less");
            errs.invalid(format!("{at}.nodeID"), id, text);
        }
        non_negative(format_args!("{at}.allocatable.count"), &d["allocatable"]["count"], errs);
        let mut keys = BTreeSet::new();
        for key in d["topologyKeys"].items() {
            if key.text().is_empty() {
                errs.required(at, "");
            }
            if !keys.insert(key.text()) {
                errs.duplicate(at, key.clone());
            }
            reasons(at, key.text(), names::qualified(key.text()), errs);
        }
        if !names.insert(n) {
            errs.duplicate(format!("{at}.name"), n);
        }
        // How many volumes it takes may change, what it is may not.
        let itself = |d: &Value| [d["nodeID"].clone(), d["topologyKeys"].clone()];
        if before.get(n).is_some_and(|before| itself(before) != itself(d)) {
            errs.invalid("spec.drivers", super::internal(d), IMMUTABLE);
        }
    }
}

fn driver_name(at: At<'_>, text: &str, errs: &mut FieldErrors) {
    if text.is_empty() { errs.required(at, "") } else { csi_name(at, text, errs) }
}

/// CSIStorageCapacity.
pub fn csi_storage_capacity(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    fixed(new, old, &["nodeTopology", "storageClassName"], errs);
    label_selector(format_args!("nodeTopology"), &new["nodeTopology"], errs);
    let class = new["storageClassName"].text();
    reasons(format_args!("storageClassName"), class, names::dns_subdomain(class), errs);
    if Quantity::parse(new["capacity"].text()).is_ok_and(Quantity::is_negative) {
        errs.invalid("capacity", new["capacity"].clone(), NON_NEGATIVE);
    }
}

/// VolumeAttachment, and what is said of it.
pub fn volume_attachment(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    let (spec, status) = (&new["spec"], &new["status"]);
    driver_name(format_args!("spec.attacher"), spec["attacher"].text(), errs);
    let node = spec["nodeName"].text();
    reasons(format_args!("spec.nodeName"), node, names::dns_subdomain(node), errs);
    let source = &spec["source"];
    let one = "must specify exactly one of inlineVolumeSpec and persistentVolumeName";
    match (source.has("persistentVolumeName"), source.has("inlineVolumeSpec")) {
        (false, false) => errs.required("spec.source", one),
        (true, true) => errs.forbidden("spec.source", one),
        _ => {}
    }
    if let Some(volume) = source["persistentVolumeName"].as_str() {
        let at = format_args!("spec.source.persistentVolumeName");
        if volume.is_empty() {
            errs.required(at, "must specify non empty persistentVolumeName");
        }
        reasons(at, volume, names::dns_subdomain(volume), errs);
    }
    no_larger(format_args!("status.attachmentMetadata"), &status["attachmentMetadata"], errs);
    for field in ["attachError", "detachError"] {
        let error = &status[field];
        if error["message"].text().len() > MESSAGE_BYTES_MAX {
            errs.too_long(format!("status.{field}.message"), MESSAGE_BYTES_MAX);
        }
        if let Some(code @ ..0) = error["errorCode"].as_int() {
            let text = format!("must be between 0 and {}, inclusive", i32::MAX);
            errs.invalid(format!("status.{field}.errorCode"), code, text);
        }
    }
    if old.is_some_and(|old| new["spec"] != old["spec"]) {
        errs.invalid("spec", super::internal(spec), IMMUTABLE);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use apimachinery::json;

    type Rule = fn(&Value, Option<&Value>, &mut FieldErrors);

    fn wrong(rule: Rule, new: &Value, old: Option<&Value>) -> Vec<String> {
        let mut errs = FieldErrors::new();
        rule(new, old, &mut errs);
        errs.iter().map(|e| e.field.clone()).collect()
    }

    #[test]
    fn an_attachment_names_one_volume_and_says_no_more_than_it_may() {
        let of = |source: Value, status: Value| {
            let spec = json!({"attacher": "a.example.com", "nodeName": "n", "source": source});
            json!({"spec": spec, "status": status})
        };
        let volume = || json!({"persistentVolumeName": "pv"});
        let long = "x".repeat(MESSAGE_BYTES_MAX + 1);
        for (source, status, fields) in [
            (volume(), json!({}), vec![]),
            (json!({}), json!({}), vec!["spec.source"]),
            (
                json!({"persistentVolumeName": "pv", "inlineVolumeSpec": {}}),
                json!({}),
                vec!["spec.source"],
            ),
            (
                volume(),
                json!({"attachError": {"message": long}}),
                vec!["status.attachError.message"],
            ),
            (
                volume(),
                json!({"detachError": {"errorCode": (-1)}}),
                vec!["status.detachError.errorCode"],
            ),
        ] {
            assert_eq!(wrong(volume_attachment, &of(source, status), None), fields);
        }
        let old = of(volume(), json!({}));
        let new = of(json!({"persistentVolumeName": "other"}), json!({}));
        assert_eq!(wrong(volume_attachment, &new, Some(&old)), ["spec"]);
    }

    #[test]
    fn a_driver_of_a_node_changes_only_how_many_volumes_it_takes() {
        let node = |id: &str, count: i64| {
            let driver = json!({"name": "d", "nodeID": id, "allocatable": {"count": count}});
            json!({"spec": {"drivers": [driver]}})
        };
        assert!(wrong(csi_node, &node("a", 2), Some(&node("a", 1))).is_empty());
        assert_eq!(wrong(csi_node, &node("b", 1), Some(&node("a", 1))), ["spec.drivers"]);
    }

    #[test]
    fn long_lists_are_looked_at_once() {
        let values: Vec<Value> = (0..100_000_i64).map(|n| n.to_string().into()).collect();
        let term = json!({"matchLabelExpressions": [{"key": "z", "values": values}]});
        let class = json!({"provisioner": "a/b", "volumeBindingMode": "Immediate", "allowedTopologies": [term]});
        assert!(wrong(storage_class, &class, None).is_empty());
    }

    #[test]
    fn topologies_of_a_class_are_all_different() {
        let class = |expressions: Value| {
            let term = json!({"matchLabelExpressions": expressions});
            json!({"provisioner": "a/b", "volumeBindingMode": "Immediate", "allowedTopologies": [term]})
        };
        let twice = json!([{"key": "z", "values": ["a", "a"]}, {"key": "z", "values": []}]);
        let at = "allowedTopologies[0].matchLabelExpressions";
        let fields =
            [format!("{at}[0].values[1]"), format!("{at}[1].values"), format!("{at}[1].key")];
        assert_eq!(wrong(storage_class, &class(twice), None), fields);
    }
}
