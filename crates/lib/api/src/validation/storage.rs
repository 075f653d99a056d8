//! Validation of the `storage.k8s.io` kinds.
//!
//! Upstream: `pkg/apis/storage/validation`.

use std::collections::{BTreeMap, BTreeSet};

use collect_btree::CollectBTree as _;

use super::core::volumes::validate_csi_name;
use super::validate_immutable;
use super::{
    FIELD_IMMUTABLE, FieldPath, NON_NEGATIVE, add_invalid, validate_enum, validate_label_selector,
    validate_non_negative, validate_optional_enum,
};
use apimachinery::error::FieldErrors;
use apimachinery::names;
use apimachinery::quantity::Quantity;
use apimachinery::value::Value;

/// Maximum total size of the keys and values in parameters or attachment metadata.
const MAX_PARAMETERS_BYTES: usize = 256 << 10;
const MAX_PARAMETERS: usize = 512;
const MAX_ERROR_MESSAGE_BYTES: usize = 1024;
const MAX_NODE_ID_BYTES: usize = 256;

/// Validates a StorageClass.
pub fn validate_storage_class(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    validate_provisioner(format_args!("provisioner"), new["provisioner"].text(), errs);
    validate_parameters(&new["parameters"], errs);

    let policies = ["Delete", "Retain"];
    validate_optional_enum(format_args!("reclaimPolicy"), &new["reclaimPolicy"], &policies, errs);

    let modes = ["Immediate", "WaitForFirstConsumer"];
    validate_enum(format_args!("volumeBindingMode"), &new["volumeBindingMode"], &modes, errs);

    validate_allowed_topologies(new["allowedTopologies"].items(), errs);

    let immutable = ["parameters", "provisioner", "reclaimPolicy", "volumeBindingMode"];
    validate_immutable(new, old, &immutable, errs);
}

fn validate_allowed_topologies(terms: &[Value], errs: &mut FieldErrors) {
    // Upstream reports one error per equal earlier term, and starts with one empty term per item.
    let mut counts = BTreeMap::from([(BTreeMap::new(), terms.len())]);
    for (i, term) in terms.iter().enumerate() {
        let field_path = format_args!("allowedTopologies[{i}].matchLabelExpressions");
        let requirements = term["matchLabelExpressions"].items();
        validate_topology_term(field_path, requirements, errs);

        let values_by_key: BTreeMap<&str, BTreeSet<&str>> = requirements
            .iter()
            .map(|r| (r["key"].text(), r["values"].items().iter().map(Value::text).collect_set()))
            .collect_map();
        let count = counts.entry(values_by_key).or_default();
        for _ in 0..*count {
            if errs.is_full() {
                return;
            }
            errs.duplicate(field_path, "");
        }
        *count += 1;
    }
}

fn validate_topology_term(
    field_path: FieldPath<'_>,
    requirements: &[Value],
    errs: &mut FieldErrors,
) {
    let mut keys = BTreeSet::new();
    for (i, r) in requirements.iter().enumerate() {
        let field_path = format_args!("{field_path}[{i}]");
        let key = r["key"].text();
        let values = r["values"].items();
        let mut seen = BTreeSet::new();

        if values.is_empty() {
            errs.required(format!("{field_path}.values"), "");
        }
        for (j, value) in values.iter().enumerate().filter(|(_, v)| !seen.insert(v.text())) {
            errs.duplicate(format!("{field_path}.values[{j}]"), value.clone());
        }

        add_invalid(
            format_args!("{field_path}.key"),
            key,
            names::validate_qualified_name(key),
            errs,
        );

        if !keys.insert(key) {
            errs.duplicate(format!("{field_path}.key"), key);
        }
    }
}

/// Validates a provisioner or driver name.
fn validate_provisioner(field_path: FieldPath<'_>, text: &str, errs: &mut FieldErrors) {
    match text {
        "" => errs.required(field_path, ""),
        text => add_invalid(
            field_path,
            &text.to_lowercase(),
            names::validate_qualified_name(&text.to_lowercase()),
            errs,
        ),
    }
}

fn validate_parameters(parameters: &Value, errs: &mut FieldErrors) {
    if parameters.members().count() > MAX_PARAMETERS {
        return errs.too_long("parameters", MAX_PARAMETERS);
    }
    if parameters.has("") {
        errs.invalid("parameters", "", "field can not be empty.");
    }

    validate_map_size(format_args!("parameters"), parameters, errs);
}

fn validate_map_size(field_path: FieldPath<'_>, map: &Value, errs: &mut FieldErrors) {
    let bytes: usize = map.members().map(|(key, value)| key.len() + value.text().len()).sum();
    if bytes > MAX_PARAMETERS_BYTES {
        errs.too_long(field_path, MAX_PARAMETERS_BYTES);
    }
}

/// Validates a VolumeAttributesClass.
pub fn validate_volume_attributes_class(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    for field in ["driverName", "parameters"] {
        if old.is_some_and(|old| old[field] != new[field]) {
            errs.forbidden(field, format!("updates to {field} are forbidden."));
        }
    }

    validate_provisioner(format_args!("driverName"), new["driverName"].text(), errs);
    validate_parameters(&new["parameters"], errs);

    if new["parameters"].is_empty() {
        errs.required("parameters", "must contain at least one key/value pair");
    }
}

/// Validates a CSIDriver.
pub fn validate_csi_driver(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    let spec = &new["spec"];
    let policies = ["File", "None", "ReadWriteOnceWithFSType"];
    validate_optional_enum(
        format_args!("spec.fsGroupPolicy"),
        &spec["fsGroupPolicy"],
        &policies,
        errs,
    );

    let tokens = spec["tokenRequests"].items();
    let mut audiences = BTreeSet::new();
    for (i, t) in tokens.iter().enumerate() {
        let field_path = format_args!("spec.tokenRequests[{i}]");
        if !audiences.insert(t["audience"].text()) {
            errs.duplicate(format!("{field_path}.audience"), t["audience"].text());
            continue;
        }

        let message = match t["expirationSeconds"].as_int() {
            Some(..600) => "may not specify a duration less than 10 minutes",
            Some(seconds) if seconds > 1 << 32 => {
                "may not specify a duration larger than 2^32 seconds"
            }
            _ => continue,
        };

        errs.invalid(
            format!("{field_path}.expirationSeconds"),
            t["expirationSeconds"].clone(),
            message,
        );
    }

    let modes = ["Persistent", "Ephemeral"];
    for mode in spec["volumeLifecycleModes"].items() {
        validate_enum(format_args!("spec.volumeLifecycleModes"), mode, &modes, errs);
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

    // Upstream misspells the path of `attachRequired`.
    let immutable =
        [("attachRequired", "attachedRequired"), ("volumeLifecycleModes", "volumeLifecycleModes")];
    for (key, shown) in immutable {
        if old.is_some_and(|old| spec[key] != old["spec"][key]) {
            errs.invalid(format!("spec.{shown}"), spec[key].clone(), FIELD_IMMUTABLE);
        }
    }
}

/// Validates a CSINode.
pub fn validate_csi_node(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    let old_driver = old.into_iter().flat_map(|old| old["spec"]["drivers"].items());
    let old_driver: BTreeMap<&str, &Value> =
        old_driver.map(|driver| (driver["name"].text(), driver)).collect_map();
    let mut names = BTreeSet::new();

    for (i, driver) in new["spec"]["drivers"].items().iter().enumerate() {
        let field_path = format_args!("spec.drivers[{i}]");
        let driver_name = driver["name"].text();
        let node_id = driver["nodeID"].text();
        validate_csi_driver_name(format_args!("{field_path}.name"), driver_name, errs);

        if node_id.is_empty() {
            errs.required(format!("{field_path}.nodeID"), "");
        }

        if node_id.len() > MAX_NODE_ID_BYTES {
            let text = format!("must be {MAX_NODE_ID_BYTES} characters or less");
            errs.invalid(format!("{field_path}.nodeID"), node_id, text);
        }

        validate_non_negative(
            format_args!("{field_path}.allocatable.count"),
            &driver["allocatable"]["count"],
            errs,
        );

        let mut keys = BTreeSet::new();
        for key in driver["topologyKeys"].items() {
            if key.text().is_empty() {
                errs.required(field_path, "");
            }
            if !keys.insert(key.text()) {
                errs.duplicate(field_path, key.clone());
            }

            add_invalid(field_path, key.text(), names::validate_qualified_name(key.text()), errs);
        }

        if !names.insert(driver_name) {
            errs.duplicate(format!("{field_path}.name"), driver_name);
        }

        // Only the allocatable count may change. The node ID and topology keys are immutable.
        let identity = |driver: &Value| [driver["nodeID"].clone(), driver["topologyKeys"].clone()];
        if old_driver
            .get(driver_name)
            .is_some_and(|old_driver| identity(old_driver) != identity(driver))
        {
            errs.invalid(
                "spec.drivers",
                crate::go_format::to_go_field_names(driver),
                FIELD_IMMUTABLE,
            );
        }
    }
}

fn validate_csi_driver_name(field_path: FieldPath<'_>, text: &str, errs: &mut FieldErrors) {
    if text.is_empty() {
        errs.required(field_path, "")
    } else {
        validate_csi_name(field_path, text, errs)
    }
}

/// Validates a CSIStorageCapacity.
pub fn validate_csi_storage_capacity(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    validate_label_selector(format_args!("nodeTopology"), &new["nodeTopology"], errs);

    let class = new["storageClassName"].text();
    add_invalid(
        format_args!("storageClassName"),
        class,
        names::validate_dns_subdomain(class),
        errs,
    );

    if Quantity::parse(new["capacity"].text()).is_ok_and(Quantity::is_negative) {
        errs.invalid("capacity", new["capacity"].clone(), NON_NEGATIVE);
    }

    if old.is_some_and(|old| old["nodeTopology"] != new["nodeTopology"]) {
        super::add_invalid_selector("nodeTopology", &new["nodeTopology"], FIELD_IMMUTABLE, errs);
    }
    validate_immutable(new, old, &["storageClassName"], errs);
}

/// Validates a VolumeAttachment and its status.
pub fn validate_volume_attachment(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    let spec = &new["spec"];
    let status = &new["status"];
    validate_csi_driver_name(format_args!("spec.attacher"), spec["attacher"].text(), errs);

    let source = &spec["source"];
    let exactly_one = "must specify exactly one of inlineVolumeSpec and persistentVolumeName";
    match (source.has("persistentVolumeName"), source.has("inlineVolumeSpec")) {
        (false, false) => errs.required("spec.source", exactly_one),
        (true, true) => errs.forbidden("spec.source", exactly_one),
        (true, false) if source["persistentVolumeName"].is_empty() => {
            let detail = "must specify non empty persistentVolumeName";
            errs.required("spec.source.persistentVolumeName", detail);
        }
        (false, true) if old.is_none_or(|old| old["spec"] != *spec) => {
            let path = format_args!("spec.source.inlineVolumeSpec");
            super::core::validate_inline_pv_spec(path, &source["inlineVolumeSpec"], errs);
        }
        _ => {}
    }

    let node = spec["nodeName"].text();
    add_invalid(format_args!("spec.nodeName"), node, names::validate_dns_subdomain(node), errs);
    if let Some(volume) = source["persistentVolumeName"].as_str() {
        let field_path = format_args!("spec.source.persistentVolumeName");
        add_invalid(field_path, volume, names::validate_dns_subdomain(volume), errs);
    }

    validate_map_size(
        format_args!("status.attachmentMetadata"),
        &status["attachmentMetadata"],
        errs,
    );

    for field in ["attachError", "detachError"] {
        let error = &status[field];
        if error["message"].text().len() > MAX_ERROR_MESSAGE_BYTES {
            errs.too_long(format!("status.{field}.message"), MAX_ERROR_MESSAGE_BYTES);
        }

        if let Some(code @ ..0) = error["errorCode"].as_int() {
            let text = format!("must be between 0 and {}, inclusive", i32::MAX);
            errs.invalid(format!("status.{field}.errorCode"), code, text);
        }
    }

    if old.is_some_and(|old| new["spec"] != old["spec"]) {
        errs.invalid("spec", crate::go_format::to_go_field_names(spec), FIELD_IMMUTABLE);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use apimachinery::json;

    type Validator = fn(&Value, Option<&Value>, &mut FieldErrors);

    fn error_fields(rule: Validator, new: &Value, old: Option<&Value>) -> Vec<String> {
        let mut errs = FieldErrors::new();
        rule(new, old, &mut errs);
        errs.iter().map(|e| e.field.clone()).collect()
    }

    #[test]
    fn volume_attachment_validates_source_and_status() {
        let attachment = |source: Value, status: Value| {
            let spec = json!({"attacher": "a.example.com", "nodeName": "n", "source": source});
            json!({"spec": spec, "status": status})
        };

        let volume = || json!({"persistentVolumeName": "pv"});
        let long = "x".repeat(MAX_ERROR_MESSAGE_BYTES + 1);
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
            assert_eq!(
                error_fields(validate_volume_attachment, &attachment(source, status), None),
                fields
            );
        }

        let old = attachment(volume(), json!({}));
        let new = attachment(json!({"persistentVolumeName": "other"}), json!({}));
        assert_eq!(error_fields(validate_volume_attachment, &new, Some(&old)), ["spec"]);
    }

    #[test]
    fn csi_node_allows_only_allocatable_changes() {
        let node = |node_id: &str, count: i64| {
            let driver = json!({"name": "d", "nodeID": node_id, "allocatable": {"count": count}});
            json!({"spec": {"drivers": [driver]}})
        };
        assert!(error_fields(validate_csi_node, &node("a", 2), Some(&node("a", 1))).is_empty());

        assert_eq!(
            error_fields(validate_csi_node, &node("b", 1), Some(&node("a", 1))),
            ["spec.drivers"]
        );
    }

    #[test]
    fn topology_validation_is_linear() {
        let values: Vec<Value> = (0..100_000_i64).map(|n| n.to_string().into()).collect();
        let term = json!({"matchLabelExpressions": [{"key": "z", "values": values}]});
        let class = json!({"provisioner": "a/b", "volumeBindingMode": "Immediate", "allowedTopologies": [term]});
        assert!(error_fields(validate_storage_class, &class, None).is_empty());
    }

    #[test]
    fn allowed_topologies_reject_duplicates() {
        let class = |expressions: Value| {
            let term = json!({"matchLabelExpressions": expressions});
            json!({"provisioner": "a/b", "volumeBindingMode": "Immediate", "allowedTopologies": [term]})
        };

        let twice = json!([{"key": "z", "values": ["a", "a"]}, {"key": "z", "values": []}]);
        let field_path = "allowedTopologies[0].matchLabelExpressions";
        let fields = [
            format!("{field_path}[0].values[1]"),
            format!("{field_path}[1].values"),
            format!("{field_path}[1].key"),
        ];
        assert_eq!(error_fields(validate_storage_class, &class(twice), None), fields);
    }
}
