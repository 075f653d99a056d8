//! Validation of the core group's kinds other than pods and services, and of Lease.
//!
//! Upstream: `pkg/apis/core/validation`.

pub(crate) mod affinity;
pub(crate) mod container;
pub(crate) mod env;
pub mod limit_range;
pub(crate) mod paths;
pub mod pod;
pub mod pod_status;
pub mod pod_update;
pub(crate) mod resources;
pub(crate) mod security_context;
pub mod service;
pub(crate) mod volume_mounts;
pub(crate) mod volumes;

use std::collections::BTreeSet;

use collect_btree::CollectBTree as _;

use super::{
    FIELD_IMMUTABLE, FieldPath, add_invalid, diff, ip, validate_enum, validate_non_negative,
    validate_required_enum,
};
use apimachinery::error::{FieldErrors, FieldReason};
use apimachinery::quantity::Quantity;
use apimachinery::value::Value;
use apimachinery::{meta, names};
use pod::validate_pod_template_spec;

/// Maximum total size of the data in a ConfigMap or Secret.
pub const MAX_DATA_BYTES: usize = 1024 * 1024;

/// Validates a ConfigMap.
pub fn validate_config_map(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    if let Some(old) = old.filter(|o| o["immutable"].as_bool() == Some(true)) {
        validate_immutable_data(new, old, &["data", "binaryData"], errs);
    }

    let mut total = 0;
    for (key, value) in new["data"].members() {
        let field_path = format_args!("data[{key}]");
        add_invalid(field_path, key, names::validate_config_key(key), errs);

        if new["binaryData"].get(key).is_some() {
            errs.invalid(field_path, key, "duplicate of key present in binaryData");
        }

        total += value.text().len();
    }

    for (key, value) in new["binaryData"].members() {
        add_invalid(format_args!("binaryData[{key}]"), key, names::validate_config_key(key), errs);
        total += decoded_len(value.text());
    }

    if total > MAX_DATA_BYTES {
        errs.too_long("[]", MAX_DATA_BYTES);
    }
}

/// Returns the decoded length of base64 data.
fn decoded_len(encoded: &str) -> usize {
    let bytes = encoded.len() / 4 * 3;
    bytes.saturating_sub(encoded.bytes().rev().take_while(|byte| *byte == b'=').count())
}

/// Validates an update of a ConfigMap or Secret that has `immutable: true`.
fn validate_immutable_data(new: &Value, old: &Value, fields: &[&str], errs: &mut FieldErrors) {
    const MESSAGE: &str = "field is immutable when `immutable` is set";
    if new["immutable"].as_bool() != Some(true) {
        errs.forbidden("immutable", MESSAGE);
    }

    for f in fields {
        if new[*f] != old[*f] {
            errs.forbidden(*f, MESSAGE);
        }
    }
}

/// Validates a Secret.
pub fn validate_secret(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    if let Some(old) = old {
        if new["type"] != old["type"] {
            errs.invalid("type", new["type"].clone(), FIELD_IMMUTABLE);
        }
        if old["immutable"].as_bool() == Some(true) {
            validate_immutable_data(new, old, &["data"], errs);
        }
    }

    let data = &new["data"];
    let mut total = 0;
    for (key, value) in data.members() {
        add_invalid(format_args!("data[{key}]"), key, names::validate_config_key(key), errs);
        total += decoded_len(value.text());
    }

    if total > MAX_DATA_BYTES {
        errs.too_long("data", MAX_DATA_BYTES);
    }

    let require_key = |key: &str, errs: &mut FieldErrors| {
        if data.get(key).is_none() {
            errs.required(format!("data[{key}]"), "");
        }
    };

    match new["type"].text() {
        "kubernetes.io/service-account-token"
            if meta::annotation(new, "kubernetes.io/service-account.name")
                .unwrap_or("")
                .is_empty() =>
        {
            errs.required("metadata.annotations[kubernetes.io/service-account.name]", "");
        }
        "kubernetes.io/dockercfg" => validate_docker_config(data, ".dockercfg", errs),
        "kubernetes.io/dockerconfigjson" => validate_docker_config(data, ".dockerconfigjson", errs),
        "kubernetes.io/basic-auth"
            if data.get("username").is_none() && data.get("password").is_none() =>
        {
            errs.required("data[username]", "");
            errs.required("data[password]", "");
        }
        "kubernetes.io/ssh-auth" if data["ssh-privatekey"].text().is_empty() => {
            errs.required("data[ssh-privatekey]", "");
        }
        "kubernetes.io/tls" => {
            require_key("tls.crt", errs);
            require_key("tls.key", errs);
        }
        _ => {}
    }
}

fn validate_docker_config(data: &Value, key: &str, errs: &mut FieldErrors) {
    use base64::Engine as _;
    let field_path = format_args!("data[{key}]");
    let Some(text) = data.get(key).and_then(Value::as_str) else {
        errs.required(field_path, "");
        return;
    };

    let decoded = base64::engine::general_purpose::STANDARD.decode(text).unwrap_or_default();
    let detail = match apimachinery::codec::json::parse(&decoded) {
        Ok(config) if config.is_null() || config.as_object().is_some() => return,
        Ok(other) => {
            apimachinery::codec::unmarshal_error_message(&other, "map[string]interface {}")
        }
        Err(error) => error.message(),
    };
    errs.invalid(field_path, "<secret contents redacted>", detail);
}

/// Validates a Namespace.
pub fn validate_namespace(new: &Value, _: Option<&Value>, errs: &mut FieldErrors) {
    for f in new["spec"]["finalizers"].items() {
        let field_path = format_args!("spec.finalizers");
        super::meta::validate_finalizer_name(field_path, field_path, f.text(), errs);
    }
}

/// Validates the finalizers that an update through a Namespace's `finalize` subresource adds.
pub fn validate_namespace_finalize(new: &Value, old: &Value, errs: &mut FieldErrors) {
    let existing: BTreeSet<&str> =
        old["spec"]["finalizers"].items().iter().map(Value::text).collect_set();
    for (i, name) in new["spec"]["finalizers"].items().iter().map(Value::text).enumerate() {
        if !existing.contains(name) {
            let field_path = format_args!("spec.finalizers[{i}]");
            super::meta::validate_finalizer_name(field_path, field_path, name, errs);
        }
    }
}

/// Validates that a Namespace's phase is `Terminating` if and only if it is being deleted.
pub fn validate_namespace_status(new: &Value, _: Option<&Value>, errs: &mut FieldErrors) {
    let (expected, state) = match meta::deletion_timestamp(new) {
        None => ("Active", "is empty"),
        Some(_) => ("Terminating", "is not empty"),
    };

    let phase = new["status"]["phase"].text();
    if phase != expected {
        let detail = format!("may only be '{expected}' if `deletionTimestamp` {state}");
        errs.invalid("status.Phase", phase, detail);
    }
}

/// Validates a Node.
pub fn validate_node(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    validate_taints(format_args!("metadata.taints"), &new["spec"]["taints"], errs);
    validate_node_status(new, old, errs);
    if old.is_none()
        && let Some(capacity @ ..=0) = new.int_at(&["status", "nodeInfo", "swap", "capacity"])
    {
        errs.invalid("metadata.nodeSwapStatus.capacity", capacity, "must be greater than zero");
    }

    let cidrs = new["spec"]["podCIDRs"].items();
    for (i, cidr) in cidrs.iter().enumerate() {
        ip::validate_cidr(format_args!("spec.podCIDRs[{i}]"), cidr.text(), errs);
    }

    let ipv6_count = cidrs.iter().filter(|cidr| cidr.text().contains(':')).count();
    if cidrs.len() > 2 || (cidrs.len() == 2 && ipv6_count != 1) {
        let detail = "may specify no more than one CIDR for each IP family";
        errs.invalid("spec.podCIDRs", new["spec"]["podCIDRs"].clone(), detail);
    }

    validate_node_update(new, old, errs);
}

/// Validates a Node update, through the main resource or the status subresource.
pub fn validate_node_update(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    let Some(old) = old else { return };
    validate_node_status(new, Some(old), errs);

    let mut addresses = BTreeSet::new();
    for (i, address) in new["status"]["addresses"].items().iter().enumerate() {
        if !addresses.insert((address["type"].text(), address["address"].text())) {
            errs.duplicate(
                format!("status.addresses[{i}]"),
                crate::go_format::to_go_field_names(address),
            );
        }
    }

    let new_spec = &new["spec"];
    let old_spec = &old["spec"];
    let new_cidrs = new_spec["podCIDRs"].items();
    let old_cidrs = old_spec["podCIDRs"].items();

    // Upstream reports one error for each changed CIDR.
    let changed = match new_cidrs.len() == old_cidrs.len() {
        true => new_cidrs.iter().zip(old_cidrs).filter(|(a, b)| a != b).count(),
        false => usize::from(!old_cidrs.is_empty()),
    };

    for _ in 0..changed {
        let detail = "node updates may not change podCIDR except from \"\" to valid";
        errs.forbidden("spec.podCIDRs", detail);
    }

    if !old_spec["providerID"].text().is_empty() && new_spec["providerID"] != old_spec["providerID"]
    {
        let detail = "node updates may not change providerID except from \"\" to valid";
        errs.forbidden("spec.providerID", detail);
    }

    validate_taints(format_args!("metadata.taints"), &new_spec["taints"], errs);
    if new_spec["externalID"] != old_spec["externalID"] {
        errs.forbidden("spec.externalID", "may not be updated");
    }
}

fn validate_node_status(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    for list in ["capacity", "allocatable"] {
        for (key, v) in new["status"][list].members() {
            resources::validate_resource_quantity(
                format_args!("status.{list}.{key}"),
                key,
                v,
                errs,
            );
        }
    }

    let features = &new["status"]["declaredFeatures"];
    if old.is_none_or(|old| old["status"]["declaredFeatures"] != *features) {
        validate_declared_features(features.items(), errs);
    }
}

/// Validates that a node's declared features (KEP-5328) are well-formed, sorted and distinct.
fn validate_declared_features(features: &[Value], errs: &mut FieldErrors) {
    const MAX_NAME_BYTES: usize = 253;
    let is_segment = |segment: &str| {
        segment.starts_with(|c: char| c.is_ascii_alphabetic())
            && segment.bytes().all(|byte| byte.is_ascii_alphanumeric())
    };

    let mut previous = None;
    for (i, name) in features.iter().map(Value::text).enumerate() {
        let path = format_args!("status.declaredFeatures[{i}]");
        match previous.replace(name) {
            Some(previous) if previous == name => errs.duplicate(path, name),
            Some(previous) if previous > name => {
                errs.invalid(path, name, "list must be sorted alphabetically")
            }
            _ => {}
        }

        let reason = if name.len() > MAX_NAME_BYTES {
            "must be no more than 253 characters"
        } else if !name.starts_with(char::is_uppercase) || !name.split('/').all(is_segment) {
            "must start with an UpperCamelCase segment, with subsequent segments separated by '/' \
             (e.g., MyFeature or MyFeature/mySubFeature), and contain only alphanumeric characters \
             and slashes"
        } else {
            continue;
        };
        errs.invalid(path, name, format!("invalid feature name {name:?}: {reason}"));
    }
}

fn validate_taints(path: FieldPath<'_>, v: &Value, errs: &mut FieldErrors) {
    let mut pairs = BTreeSet::new();
    for (i, taint) in v.items().iter().enumerate() {
        let field_path = format_args!("{path}[{i}]");
        let key = taint["key"].text();
        add_invalid(
            format_args!("{field_path}.key"),
            key,
            names::validate_qualified_name(key),
            errs,
        );

        let messages = names::validate_label_value(taint["value"].text());
        let value = taint["value"].text();
        if !messages.is_empty() {
            errs.invalid(format!("{field_path}.value"), value, messages.join(";"));
        }

        let supported = ["NoSchedule", "PreferNoSchedule", "NoExecute"];
        validate_required_enum(
            format_args!("{field_path}.effect"),
            &taint["effect"],
            &supported,
            errs,
        );

        if !pairs.insert((key, taint["effect"].text())) {
            let detail = "taints must be unique by key and effect pair".to_owned();
            errs.push(
                field_path,
                FieldReason::Duplicate(crate::go_format::to_go_field_names(taint), detail),
            );
        }
    }
}

/// Validates an Endpoints object.
pub fn validate_endpoints(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    // Unchanged subsets that older validation accepted stay valid.
    if old.is_some_and(|old| old["subsets"] == new["subsets"]) {
        return;
    }

    for (i, subset) in new["subsets"].items().iter().enumerate() {
        let field_path = format_args!("subsets[{i}]");
        let address_lists = [
            ("addresses", &subset["addresses"]),
            ("notReadyAddresses", &subset["notReadyAddresses"]),
        ];

        if address_lists.iter().all(|(_, l)| l.items().is_empty()) {
            errs.required(field_path, "must specify `addresses` or `notReadyAddresses`");
        }

        for (list, addresses) in address_lists {
            for (j, a) in addresses.items().iter().enumerate() {
                validate_endpoint_address(format_args!("{field_path}.{list}[{j}]"), a, errs);
            }
        }

        let ports = subset["ports"].items();
        for (j, p) in ports.iter().enumerate() {
            let field_path = format_args!("{field_path}.ports[{j}]");
            if p["name"].text().is_empty() {
                if ports.len() > 1 {
                    errs.required(format!("{field_path}.name"), "");
                }
            } else {
                let n = p["name"].text();
                add_invalid(
                    format_args!("{field_path}.name"),
                    n,
                    names::validate_dns_label(n),
                    errs,
                );
            }

            super::validate_port_number(format_args!("{field_path}.port"), &p["port"], errs);
            validate_required_enum(
                format_args!("{field_path}.protocol"),
                &p["protocol"],
                &["SCTP", "TCP", "UDP"],
                errs,
            );

            if let Some(protocol) = p.get("appProtocol").map(Value::text) {
                add_invalid(
                    format_args!("{field_path}.appProtocol"),
                    protocol,
                    names::validate_qualified_name(protocol),
                    errs,
                );
            }
        }
    }
}

fn validate_endpoint_address(field_path: FieldPath<'_>, address: &Value, errs: &mut FieldErrors) {
    let field = format!("{field_path}.ip");
    let text = address["ip"].text();

    let parsed = ip::validate_ip(format_args!("{field}"), text, errs);

    if !address["hostname"].text().is_empty() {
        let h = address["hostname"].text();
        add_invalid(format_args!("{field_path}.hostname"), h, names::validate_dns_label(h), errs);
    }

    if address.has("nodeName") {
        let n = address["nodeName"].text();
        add_invalid(
            format_args!("{field_path}.nodeName"),
            n,
            names::validate_dns_subdomain(n),
            errs,
        );
    }

    match parsed {
        Some(ip) => ip::validate_endpoint_ip(format_args!("{field}"), ip, errs),
        // Upstream parses the address twice and so reports a second error.
        None if ip::parse_ip_sloppy(text).is_none() => {
            errs.invalid(field, text, "must be a valid IP address");
        }
        None => {}
    }
}

/// Validates a ServiceAccount, which has nothing to check beyond metadata.
pub fn validate_service_account(_: &Value, _: Option<&Value>, _: &mut FieldErrors) {}

/// Validates a PersistentVolumeClaim.
pub fn validate_pvc(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    validate_pvc_spec(format_args!("spec"), &new["spec"], errs);
    if let Some(old) = old {
        validate_pvc_update(new, old, errs);
    }
}

const BETA_STORAGE_CLASS_ANNOTATION: &str = "volume.beta.kubernetes.io/storage-class";

/// Validates a PVC update. The spec is immutable, except that a bound claim may change its storage
/// request and VolumeAttributesClass.
fn validate_pvc_update(new: &Value, old: &Value, errs: &mut FieldErrors) {
    let new_spec = &new["spec"];
    let old_spec = &old["spec"];
    let mut new_masked = new_spec.clone();
    let mut old_masked = old_spec.clone();

    if old_spec["volumeName"].text().is_empty() {
        new_masked.remove("volumeName");
        old_masked.remove("volumeName");
    }

    // `storageClassName` may be set once, and must then match the beta annotation if there is one.
    let class = meta::annotation(new, BETA_STORAGE_CLASS_ANNOTATION);
    let old_class = meta::annotation(old, BETA_STORAGE_CLASS_ANNOTATION);
    let sets_class = !old_spec.has("storageClassName") && new_spec.has("storageClassName");
    let sets_class =
        sets_class && old_class.is_none_or(|class| class == new_spec["storageClassName"].text());

    if sets_class {
        new_masked.remove("storageClassName");
    }

    if class != old_class && !(sets_class && class.is_none()) {
        let field_path = format_args!("metadata.annotations.{BETA_STORAGE_CLASS_ANNOTATION}");
        errs.invalid(field_path, class.unwrap_or_default(), FIELD_IMMUTABLE);
    }

    if new["status"]["phase"].text() == "Bound" {
        for path in [&["resources", "requests", "storage"][..], &["volumeAttributesClassName"]] {
            match old_spec.at(path) {
                Some(v) => new_masked.set_at(path, v.clone()),
                None => drop(new_masked.remove_at(path)),
            }
        }
    }

    if new_masked != old_masked {
        let text = "spec is immutable after creation except resources.requests and volumeAttributesClassName for \
                    bound claims";
        errs.forbidden("spec", format!("{text}{}", diff(&old_masked, &new_masked)));
    }

    let parse = |v: &Value| v.as_str().and_then(|s| Quantity::parse(s).ok());
    let storage = |spec: &Value| parse(&spec["resources"]["requests"]["storage"]);
    let capacity = parse(&old["status"]["capacity"]["storage"]).unwrap_or(Quantity::ZERO);

    if let (Some(requested), Some(previous)) = (storage(new_spec), storage(old_spec))
        && requested < previous
        && requested <= capacity
    {
        let text = "field can not be less than status.capacity";
        errs.forbidden("spec.resources.requests.storage", text);
    }

    if new_spec["volumeMode"] != old_spec["volumeMode"] {
        errs.invalid("volumeMode", new_spec["volumeMode"].clone(), FIELD_IMMUTABLE);
    }

    let attributes = &new_spec["volumeAttributesClassName"];
    if old["status"].has("currentVolumeAttributesClassName")
        && attributes.text().is_empty()
        && *attributes != old_spec["volumeAttributesClassName"]
    {
        let kind = if attributes.is_null() { "nil" } else { "empty string" };
        let detail = "is forbidden when status.currentVolumeAttributesClassName is not nil";
        errs.forbidden("spec.volumeAttributesClassName", format!("update to {kind} {detail}"));
    }
}

/// Validates the status of a PersistentVolumeClaim.
pub fn validate_pvc_status(new: &Value, _: Option<&Value>, errs: &mut FieldErrors) {
    let status = &new["status"];
    for (key, v) in status["capacity"].members() {
        validate_basic_quantity(format_args!("status.capacity[{key}]"), v, errs);
    }

    for list in ["allocatedResourceStatuses", "allocatedResources"] {
        let field_path = format_args!("status.{list}");
        for (key, v) in status[list].members() {
            let messages = names::validate_qualified_name(key);
            if messages.is_empty()
                && super::core::resources::is_native_resource(key)
                && key != "storage"
            {
                errs.not_supported(field_path, key, &["storage"]);
            }

            add_invalid(field_path, key, messages, errs);
            if list == "allocatedResources" {
                validate_basic_quantity(format_args!("{field_path}[{key}]"), v, errs);
            } else if !RESIZE_STATUSES.contains(&v.text()) {
                errs.not_supported(field_path, key, &RESIZE_STATUSES);
            }
        }
    }
}

/// The valid states of a volume expansion.
const RESIZE_STATUSES: [&str; 5] = [
    "ControllerResizeInProgress",
    "ControllerResizeInfeasible",
    "NodeResizeInProgress",
    "NodeResizeInfeasible",
    "NodeResizePending",
];

fn validate_basic_quantity(field_path: FieldPath<'_>, v: &Value, errs: &mut FieldErrors) {
    if let Some(q) = Quantity::parse(v.text()).ok().filter(|q| q.is_negative()) {
        errs.invalid(field_path, q.value(), "must be a valid resource quantity");
    }
}

fn validate_access_modes(field_path: FieldPath<'_>, modes: &[Value], errs: &mut FieldErrors) {
    modes.iter().for_each(|mode| validate_enum(field_path, mode, &ACCESS_MODES, errs));
    let is_rwop = |m: &Value| m.text() == "ReadWriteOncePod";
    if modes.iter().any(is_rwop)
        && modes.iter().any(|m| !is_rwop(m) && ACCESS_MODES.contains(&m.text()))
    {
        errs.forbidden(field_path, "may not use ReadWriteOncePod with other access modes");
    }
}

/// Validates the class names and the volume mode of a PV or PVC.
fn validate_classes_and_mode(path: FieldPath<'_>, spec: &Value, errs: &mut FieldErrors) {
    for key in ["storageClassName", "volumeAttributesClassName"] {
        let class = spec[key].text();
        if !class.is_empty() {
            add_invalid(
                format_args!("{path}.{key}"),
                class,
                names::validate_dns_subdomain(class),
                errs,
            );
        }
    }

    let mode = &spec["volumeMode"];
    let supported = ["Block", "Filesystem"];
    super::validate_optional_enum(format_args!("{path}.volumeMode"), mode, &supported, errs);
}

/// Validates `dataSource` and `dataSourceRef`.
fn validate_data_sources(path: FieldPath<'_>, spec: &Value, errs: &mut FieldErrors) {
    for key in ["dataSource", "dataSourceRef"] {
        let Some(source) = spec.get(key) else { continue };
        let field_path = format_args!("{path}.{key}");
        for field in ["name", "kind"].iter().filter(|f| source[**f].text().is_empty()) {
            errs.required(format!("{field_path}.{field}"), "");
        }

        let group = source["apiGroup"].text();
        let kind = source["kind"].text();
        if !group.is_empty() {
            add_invalid(
                format_args!("{field_path}.apiGroup"),
                group,
                names::validate_dns_subdomain(group),
                errs,
            );
        } else if kind != "PersistentVolumeClaim" {
            let detail = "must be 'PersistentVolumeClaim' when referencing the default apiGroup";
            errs.invalid(field_path, kind, detail);
        }

        let namespace = source["namespace"].text();
        if !namespace.is_empty() {
            let field = format_args!("{field_path}.namespace");
            add_invalid(field, namespace, names::validate_dns_label(namespace), errs);
        }
    }

    let data_source = &spec["dataSource"];
    let data_source_ref = &spec["dataSourceRef"];
    let sources_match =
        ["apiGroup", "kind", "name"].iter().all(|key| data_source[*key] == data_source_ref[*key]);

    if !data_source.is_null() && !data_source_ref["namespace"].text().is_empty() {
        let detail = "may not be specified when dataSourceRef.namespace is specified";
        errs.invalid(path, Value::object(), detail);
    } else if !data_source.is_null() && !data_source_ref.is_null() && !sources_match {
        errs.invalid(path, Value::object(), "must match dataSourceRef");
    }
}

const ACCESS_MODES: [&str; 4] =
    ["ReadOnlyMany", "ReadWriteMany", "ReadWriteOnce", "ReadWriteOncePod"];

pub(crate) fn validate_pvc_spec(path: FieldPath<'_>, spec: &Value, errs: &mut FieldErrors) {
    let modes = spec["accessModes"].items();
    if modes.is_empty() {
        errs.required(format!("{path}.accessModes"), "at least 1 access mode is required");
    }

    super::validate_label_selector(format_args!("{path}.selector"), &spec["selector"], errs);

    validate_access_modes(format_args!("{path}.accessModes"), modes, errs);
    match spec["resources"]["requests"]["storage"].as_str() {
        None => errs.required(format!("{path}.resources[storage]"), ""),
        Some(s) => {
            if !Quantity::parse(s).is_ok_and(|q| q > Quantity::ZERO) {
                errs.invalid(format!("{path}.resources[storage]"), s, "must be greater than zero");
            }
        }
    }

    validate_classes_and_mode(path, spec, errs);
    validate_data_sources(path, spec, errs);
}

/// The fields of a PersistentVolume's spec that are not part of its volume source.
const NON_SOURCE_FIELDS: [&str; 9] = [
    "accessModes",
    "capacity",
    "claimRef",
    "mountOptions",
    "nodeAffinity",
    "persistentVolumeReclaimPolicy",
    "storageClassName",
    "volumeAttributesClassName",
    "volumeMode",
];

/// Validates a PersistentVolume.
pub fn validate_pv(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    validate_pv_spec(&new["spec"], errs);
    let Some(old) = old else { return };

    // Upstream validates the spec again on update, and so reports its errors twice.
    validate_pv_spec(&new["spec"], errs);
    validate_pv_update(new, old, errs);
}

fn validate_pv_spec(spec: &Value, errs: &mut FieldErrors) {
    if spec["accessModes"].is_empty() {
        errs.required("spec.accessModes", "");
    }

    validate_access_modes(format_args!("spec.accessModes"), spec["accessModes"].items(), errs);
    let capacity = &spec["capacity"];
    if capacity.is_empty() {
        errs.required("spec.capacity", "");
    }

    if capacity.get("storage").is_none() || capacity.members().count() > 1 {
        let shown = if capacity.is_null() { Value::object() } else { capacity.clone() };
        errs.not_supported("spec.capacity", shown, &["storage"]);
    }

    for (key, v) in capacity.members() {
        let field_path = format_args!("spec.capacity[{key}]");
        validate_basic_quantity(field_path, v, errs);
        if Quantity::parse(v.text()).is_ok_and(|q| q <= Quantity::ZERO) {
            errs.invalid(field_path, v.clone(), "must be greater than zero");
        }
    }

    let policy = &spec["persistentVolumeReclaimPolicy"];
    let host_path = spec["hostPath"]["path"].text();
    let supported = ["Delete", "Recycle", "Retain"];

    validate_required_enum(
        format_args!("spec.persistentVolumeReclaimPolicy"),
        policy,
        &supported,
        errs,
    );

    if spec.has("nodeAffinity") {
        let required = &spec["nodeAffinity"]["required"];
        if required.is_null() {
            let detail = "must specify required node constraints";
            errs.required("spec.nodeAffinity.required", detail);
        } else {
            component_helpers::node_affinity::validate_node_selector(
                format_args!("spec.nodeAffinity.required"),
                required,
                errs,
            );
        }
    }

    volumes::validate_volume_source(
        format_args!("spec"),
        spec,
        volumes::VolumeKind::Persistent,
        errs,
    );
    if spec.has("local") && spec["nodeAffinity"].is_null() {
        errs.required("spec.nodeAffinity", "Local volume requires node affinity");
    }

    if policy.text() == "Recycle" && !host_path.is_empty() && host_path.trim_matches('/').is_empty()
    {
        let detail = "may not be 'recycle' for a hostPath mount of '/'";
        errs.forbidden("spec.persistentVolumeReclaimPolicy", detail);
    }

    validate_classes_and_mode(format_args!("spec"), spec, errs);
    if spec.has("volumeAttributesClassName") {
        if spec["volumeAttributesClassName"].text().is_empty() {
            let detail = "an empty string is disallowed";
            errs.required("spec.volumeAttributesClassName", detail);
        }

        if !spec.has("csi") {
            let detail = "has to be specified when using volumeAttributesClassName";
            errs.required("spec.csi", detail);
        }
    }
}

/// Validates the PersistentVolume spec that CSI migration puts in a VolumeAttachment.
pub(super) fn validate_inline_pv_spec(path: FieldPath<'_>, spec: &Value, errs: &mut FieldErrors) {
    const CONTEXT: &str = "in the context of inline volumes";
    let forbid = |key: &str, errs: &mut FieldErrors| {
        if spec.has(key) {
            errs.forbidden(format_args!("{path}.{key}"), format!("may not be specified {CONTEXT}"));
        }
    };

    forbid("claimRef", errs);
    forbid("capacity", errs);
    if !spec.has("csi") {
        errs.required(format_args!("{path}.csi"), format!("has to be specified {CONTEXT}"));
    }

    let modes = spec["accessModes"].items();
    if modes.is_empty() {
        errs.required(format_args!("{path}.accessModes"), "");
    }
    validate_access_modes(format_args!("{path}.accessModes"), modes, errs);

    if !matches!(spec["persistentVolumeReclaimPolicy"].text(), "" | "Retain") {
        let detail = format!("may only be Retain {CONTEXT}");
        errs.forbidden(format_args!("{path}.persistentVolumeReclaimPolicy"), detail);
    }

    forbid("nodeAffinity", errs);
    volumes::validate_volume_source(path, spec, volumes::VolumeKind::Persistent, errs);
    forbid("storageClassName", errs);
    if spec["volumeMode"].as_str().is_some_and(|mode| mode != "Filesystem") {
        let detail = format!("may not specify volumeMode other than Filesystem {CONTEXT}");
        errs.forbidden(format_args!("{path}.volumeMode"), detail);
    }
}

/// Returns whether two node affinities differ only in beta labels that were replaced by GA labels.
fn is_same_after_label_upgrade(new: &Value, old: &Value) -> bool {
    const UPGRADES: [(&str, &str); 5] = [
        ("beta.kubernetes.io/arch", "kubernetes.io/arch"),
        ("beta.kubernetes.io/instance-type", "node.kubernetes.io/instance-type"),
        ("beta.kubernetes.io/os", "kubernetes.io/os"),
        ("failure-domain.beta.kubernetes.io/region", "topology.kubernetes.io/region"),
        ("failure-domain.beta.kubernetes.io/zone", "topology.kubernetes.io/zone"),
    ];

    let new_terms = new["required"]["nodeSelectorTerms"].items().iter();
    let new_keys = new_terms
        .flat_map(|term| term["matchExpressions"].items())
        .map(|requirement| requirement["key"].text());

    let mut upgraded = old.clone();
    let terms =
        upgraded.at_mut(&["required", "nodeSelectorTerms"]).into_iter().flat_map(Value::items_mut);
    let requirements =
        terms.filter_map(|term| term.get_mut("matchExpressions")).flat_map(Value::items_mut);
    for (requirement, new_key) in requirements.zip(new_keys) {
        if UPGRADES.contains(&(requirement["key"].text(), new_key)) {
            requirement.set("key", new_key);
        }
    }

    upgraded == *new
}

fn validate_pv_update(new: &Value, old: &Value, errs: &mut FieldErrors) {
    let volume_source_of = |v: &Value, old_volume: &Value| {
        let mut spec = v["spec"].clone();
        NON_SOURCE_FIELDS.iter().for_each(|key| drop(spec.remove(key)));

        // `controllerExpandSecretRef` may be added after creation.
        let expand_secret_path = ["csi", "controllerExpandSecretRef"];
        if old_volume["spec"].has("csi") && !old_volume["spec"]["csi"].has(expand_secret_path[1]) {
            spec.remove_at(&expand_secret_path);
        }

        spec
    };

    let new_spec = &new["spec"];
    let old_spec = &old["spec"];
    if volume_source_of(new, old) != volume_source_of(old, old) {
        let hunk = diff(old_spec, new_spec);
        let detail = format!("spec.persistentvolumesource is immutable after creation{hunk}");
        errs.forbidden("spec.persistentvolumesource", detail);
    }

    if new_spec["volumeMode"] != old_spec["volumeMode"] {
        errs.invalid("volumeMode", new_spec["volumeMode"].clone(), FIELD_IMMUTABLE);
    }

    // A volume of the built-in driver can move to another node. Upstream's alpha feature
    // MutablePVNodeAffinity (KEP-5381) allows this for every volume.
    let is_movable = apimachinery::meta::label(old, "ironclad.io/node").is_some();
    if old_spec.has("nodeAffinity")
        && !is_movable
        && !is_same_after_label_upgrade(&new_spec["nodeAffinity"], &old_spec["nodeAffinity"])
    {
        let detail = format!("{FIELD_IMMUTABLE}, except for updating from beta label to GA");
        errs.invalid(
            "nodeAffinity",
            crate::go_format::to_go_field_names(&new_spec["nodeAffinity"]),
            detail,
        );
    }

    if old_spec.has("volumeAttributesClassName") && !new_spec.has("volumeAttributesClassName") {
        let detail = "update from non-nil value to nil is forbidden";
        errs.forbidden("spec.volumeAttributesClassName", detail);
    }
}

/// Validates a Pod on create or update.
pub fn validate_pod(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    match old {
        Some(old) => pod_update::validate_pod_update(new, old, errs),
        None => pod::validate_pod_create(new, errs),
    }
}

/// Validates a PodTemplate.
pub fn validate_pod_template(new: &Value, _: Option<&Value>, errs: &mut FieldErrors) {
    validate_pod_template_spec(format_args!("template"), &new["template"], errs);
}

/// Validates a Lease.
pub fn validate_lease(new: &Value, _: Option<&Value>, errs: &mut FieldErrors) {
    let spec = &new["spec"];
    if spec["leaseDurationSeconds"].as_int().is_some_and(|n| n <= 0) {
        errs.invalid(
            "spec.leaseDurationSeconds",
            spec["leaseDurationSeconds"].clone(),
            "must be greater than 0",
        );
    }

    validate_non_negative(format_args!("spec.leaseTransitions"), &spec["leaseTransitions"], errs);
}
