//! Rules of the core group's kinds other than pods and services.

pub(crate) mod affinity;
pub(crate) mod container;
pub(crate) mod env;
pub mod limit_range;
pub mod pod;
pub mod pod_status;
pub mod pod_update;
pub(crate) mod resources;
pub(crate) mod security_context;
pub mod service;
pub(crate) mod volume_mounts;
pub(crate) mod volumes;

use std::collections::BTreeSet;

use super::{At, IMMUTABLE, among, difference, ip, non_negative, one_of, reasons};
use apimachinery::error::{FieldErrors, FieldReason};
use apimachinery::quantity::Quantity;
use apimachinery::value::Value;
use apimachinery::{meta, names};

/// The most bytes a ConfigMap or Secret may hold.
pub const DATA_BYTES_MAX: usize = 1024 * 1024;

/// ConfigMap.
pub fn config_map(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    if let Some(old) = old.filter(|o| o["immutable"].as_bool() == Some(true)) {
        frozen(new, old, &["data", "binaryData"], errs);
    }
    let mut total = 0;
    for (key, value) in new["data"].members() {
        let at = format_args!("data[{key}]");
        reasons(at, key, names::config_key(key), errs);
        if new["binaryData"].get(key).is_some() {
            errs.invalid(at, key, "duplicate of key present in binaryData");
        }
        total += value.text().len();
    }
    for (key, value) in new["binaryData"].members() {
        reasons(format_args!("binaryData[{key}]"), key, names::config_key(key), errs);
        total += decoded_len(value.text());
    }
    if total > DATA_BYTES_MAX {
        errs.too_long("", DATA_BYTES_MAX);
    }
}

/// How many bytes a text in base64 stands for.
fn decoded_len(coded: &str) -> usize {
    let bytes = coded.len() / 4 * 3;
    bytes.saturating_sub(coded.bytes().rev().take_while(|byte| *byte == b'=').count())
}

fn frozen(new: &Value, old: &Value, fields: &[&str], errs: &mut FieldErrors) {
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

/// Secret.
pub fn secret(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    if let Some(old) = old {
        if new["type"] != old["type"] {
            errs.invalid("type", new["type"].clone(), IMMUTABLE);
        }
        if old["immutable"].as_bool() == Some(true) {
            frozen(new, old, &["data"], errs);
        }
    }
    let data = &new["data"];
    let mut total = 0;
    for (key, value) in data.members() {
        reasons(format_args!("data[{key}]"), key, names::config_key(key), errs);
        total += decoded_len(value.text());
    }
    if total > DATA_BYTES_MAX {
        errs.too_long("data", DATA_BYTES_MAX);
    }
    let need = |key: &str, errs: &mut FieldErrors| {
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
        "kubernetes.io/dockercfg" => docker_config(data, ".dockercfg", errs),
        "kubernetes.io/dockerconfigjson" => docker_config(data, ".dockerconfigjson", errs),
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
            need("tls.crt", errs);
            need("tls.key", errs);
        }
        _ => {}
    }
}

fn docker_config(data: &Value, key: &str, errs: &mut FieldErrors) {
    use base64::Engine as _;
    let at = format_args!("data[{key}]");
    let Some(text) = data.get(key).and_then(Value::as_str) else {
        errs.required(at, "");
        return;
    };
    let plain = base64::engine::general_purpose::STANDARD.decode(text).unwrap_or_default();
    if let Err(e) = apimachinery::codec::json::parse(&plain) {
        errs.invalid(at, "<secret contents redacted>", e.message());
    }
}

/// Namespace.
pub fn namespace(new: &Value, _: Option<&Value>, errs: &mut FieldErrors) {
    for f in new["spec"]["finalizers"].items() {
        let at = format_args!("spec.finalizers");
        super::meta::finalizer(at, at, f.text(), errs);
    }
}

/// A namespace is in its last phase when it is being deleted, and only then.
pub fn namespace_status(new: &Value, _: Option<&Value>, errs: &mut FieldErrors) {
    let (wanted, is) = match meta::deletion_timestamp(new) {
        None => ("Active", "is empty"),
        Some(_) => ("Terminating", "is not empty"),
    };
    let phase = new["status"]["phase"].text();
    if phase != wanted {
        let text = format!("may only be '{wanted}' if `deletionTimestamp` {is}");
        errs.invalid("status.Phase", phase, text);
    }
}

/// Node.
pub fn node(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    node_parts(new, errs);
    let (cidrs, mut before) = (new["spec"]["podCIDRs"].items(), BTreeSet::new());
    for (i, cidr) in cidrs.iter().enumerate() {
        ip::cidr(format_args!("spec.podCIDRs[{i}]"), cidr.text(), errs);
        if !before.insert(cidr.text()) {
            errs.duplicate(format!("spec.podCIDRs[{i}]"), cidr.clone());
        }
    }
    let sixes = cidrs.iter().filter(|cidr| cidr.text().contains(':')).count();
    if cidrs.len() > 2 || (cidrs.len() == 2 && sixes != 1) {
        let text = "may specify no more than one CIDR for each IP family";
        errs.invalid("spec.podCIDRs", new["spec"]["podCIDRs"].clone(), text);
    }
    node_status(new, old, errs);
}

/// What a change of a node is asked for, also through its status.
pub fn node_status(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    let Some(old) = old else { return };
    node_parts(new, errs);
    let mut addresses = BTreeSet::new();
    for (i, address) in new["status"]["addresses"].items().iter().enumerate() {
        if !addresses.insert((address["type"].text(), address["address"].text())) {
            errs.duplicate(format!("status.addresses[{i}]"), super::internal(address));
        }
    }
    let (n, o) = (&new["spec"], &old["spec"]);
    let (now, before) = (n["podCIDRs"].items(), o["podCIDRs"].items());
    let changed = match now.len() == before.len() {
        true => now.iter().zip(before).filter(|(a, b)| a != b).count(),
        false => usize::from(!before.is_empty()),
    };
    for _ in 0..changed {
        let text = "node updates may not change podCIDR except from \"\" to valid";
        errs.forbidden("spec.podCIDRs", text);
    }
    if n["externalID"] != o["externalID"] {
        errs.forbidden("spec.externalID", "may not be updated");
    }
    if !o["providerID"].text().is_empty() && n["providerID"] != o["providerID"] {
        let text = "node updates may not change providerID except from \"\" to valid";
        errs.forbidden("spec.providerID", text);
    }
}

fn node_parts(new: &Value, errs: &mut FieldErrors) {
    taint_list(format_args!("metadata.taints"), &new["spec"]["taints"], errs);
    for list in ["capacity", "allocatable"] {
        for (key, v) in new["status"][list].members() {
            super::core::resources::quantity(format_args!("status.{list}.{key}"), key, v, errs);
        }
    }
}

fn taint_list(path: At<'_>, v: &Value, errs: &mut FieldErrors) {
    let mut pairs = BTreeSet::new();
    for (i, t) in v.items().iter().enumerate() {
        let at = format_args!("{path}[{i}]");
        let key = t["key"].text();
        reasons(format_args!("{at}.key"), key, names::qualified(key), errs);
        let (value, wrong) = (t["value"].text(), names::label_value(t["value"].text()));
        if !wrong.is_empty() {
            errs.invalid(format!("{at}.value"), value, wrong.join(";"));
        }
        let known = ["NoSchedule", "PreferNoSchedule", "NoExecute"];
        one_of(format_args!("{at}.effect"), &t["effect"], &known, errs);
        if !pairs.insert((key, t["effect"].text())) {
            let text = "taints must be unique by key and effect pair".to_owned();
            errs.push(at, FieldReason::Duplicate(super::internal(t), text));
        }
    }
}

/// Endpoints.
pub fn endpoints(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    // What older rules let in stays in.
    if old.is_some_and(|old| old["subsets"] == new["subsets"]) {
        return;
    }
    for (i, subset) in new["subsets"].items().iter().enumerate() {
        let at = format_args!("subsets[{i}]");
        let both = [
            ("addresses", &subset["addresses"]),
            ("notReadyAddresses", &subset["notReadyAddresses"]),
        ];
        if both.iter().all(|(_, l)| l.items().is_empty()) {
            errs.required(at, "must specify `addresses` or `notReadyAddresses`");
        }
        for (list, addresses) in both {
            for (j, a) in addresses.items().iter().enumerate() {
                endpoint_address(format_args!("{at}.{list}[{j}]"), a, errs);
            }
        }
        let ports = subset["ports"].items();
        for (j, p) in ports.iter().enumerate() {
            let at = format_args!("{at}.ports[{j}]");
            if p["name"].text().is_empty() {
                if ports.len() > 1 {
                    errs.required(format!("{at}.name"), "");
                }
            } else {
                let n = p["name"].text();
                reasons(format_args!("{at}.name"), n, names::dns_label(n), errs);
            }
            super::port_number(format_args!("{at}.port"), &p["port"], errs);
            one_of(format_args!("{at}.protocol"), &p["protocol"], &["SCTP", "TCP", "UDP"], errs);
            if let Some(protocol) = p.get("appProtocol").map(Value::text) {
                reasons(
                    format_args!("{at}.appProtocol"),
                    protocol,
                    names::qualified(protocol),
                    errs,
                );
            }
        }
    }
}

fn endpoint_address(at: At<'_>, a: &Value, errs: &mut FieldErrors) {
    let (field, text) = (format!("{at}.ip"), a["ip"].text());
    match ip::ip(format_args!("{field}"), text, errs) {
        Some(ip) => ip::of_endpoint(format_args!("{field}"), ip, errs),
        // Upstream reads it twice.
        None if ip::without_zeros(text).is_none() => {
            errs.invalid(field, text, "must be a valid IP address");
        }
        None => {}
    }
    if !a["hostname"].text().is_empty() {
        let h = a["hostname"].text();
        reasons(format_args!("{at}.hostname"), h, names::dns_label(h), errs);
    }
    if a.has("nodeName") {
        let n = a["nodeName"].text();
        reasons(format_args!("{at}.nodeName"), n, names::dns_subdomain(n), errs);
    }
}

/// ServiceAccount has nothing to check beyond metadata.
pub fn service_account(_: &Value, _: Option<&Value>, _: &mut FieldErrors) {}

/// PersistentVolumeClaim.
pub fn persistent_volume_claim(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    claim_spec(format_args!("spec"), &new["spec"], errs);
    if let Some(old) = old {
        claim_update(new, old, errs);
    }
}

const CLASS: &str = "volume.beta.kubernetes.io/storage-class";

/// A claim says once what it wants; when it is bound it may ask for more, and for another class of attributes.
fn claim_update(new: &Value, old: &Value, errs: &mut FieldErrors) {
    let (n, o) = (&new["spec"], &old["spec"]);
    let (mut now, mut before) = (n.clone(), o.clone());
    if o["volumeName"].text().is_empty() {
        now.remove("volumeName");
        before.remove("volumeName");
    }
    // A class may be named where there was none, and has to be the one that an annotation named.
    let (class, was) = (meta::annotation(new, CLASS), meta::annotation(old, CLASS));
    let named = !o.has("storageClassName") && n.has("storageClassName");
    let named = named && was.is_none_or(|class| class == n["storageClassName"].text());
    if named {
        now.remove("storageClassName");
    }
    if class != was && !(named && class.is_none()) {
        let at = format_args!("metadata.annotations.{CLASS}");
        errs.invalid(at, class.unwrap_or_default(), IMMUTABLE);
    }
    if new["status"]["phase"].text() == "Bound" {
        for path in [&["resources", "requests", "storage"][..], &["volumeAttributesClassName"]] {
            match o.at(path) {
                Some(v) => now.set_at(path, v.clone()),
                None => drop(now.remove_at(path)),
            }
        }
    }
    if now != before {
        let text = "spec is immutable after creation except resources.requests and volumeAttributesClassName for \
                    bound claims";
        errs.forbidden("spec", format!("{text}{}", difference(&before, &now)));
    }
    let read = |v: &Value| v.as_str().and_then(|s| Quantity::parse(s).ok());
    let storage = |spec: &Value| read(&spec["resources"]["requests"]["storage"]);
    let capacity = read(&old["status"]["capacity"]["storage"]).unwrap_or(Quantity::ZERO);
    if let (Some(wanted), Some(had)) = (storage(n), storage(o))
        && wanted < had
        && wanted <= capacity
    {
        let text = "field can not be less than status.capacity";
        errs.forbidden("spec.resources.requests.storage", text);
    }
    if n["volumeMode"] != o["volumeMode"] {
        errs.invalid("volumeMode", n["volumeMode"].clone(), IMMUTABLE);
    }
    let attributes = &n["volumeAttributesClassName"];
    if old["status"].has("currentVolumeAttributesClassName") && attributes.text().is_empty() {
        let what = if attributes.is_null() { "nil" } else { "empty string" };
        let why = "is forbidden when status.currentVolumeAttributesClassName is not nil";
        errs.forbidden("spec.volumeAttributesClassName", format!("update to {what} {why}"));
    }
}

/// What the status of a claim may say.
pub fn claim_status(new: &Value, _: Option<&Value>, errs: &mut FieldErrors) {
    let status = &new["status"];
    for (key, v) in status["capacity"].members() {
        basic_quantity(format_args!("status.capacity[{key}]"), v, errs);
    }
    for list in ["allocatedResourceStatuses", "allocatedResources"] {
        let at = format_args!("status.{list}");
        for (key, v) in status[list].members() {
            let wrong = names::qualified(key);
            if wrong.is_empty() && super::core::resources::is_native(key) && key != "storage" {
                errs.not_supported(at, key, &["storage"]);
            }
            reasons(at, key, wrong, errs);
            if list == "allocatedResources" {
                basic_quantity(format_args!("{at}[{key}]"), v, errs);
            } else if !RESIZES.contains(&v.text()) {
                errs.not_supported(at, key, &RESIZES);
            }
        }
    }
}

/// How far the growth of a volume has come.
const RESIZES: [&str; 5] = [
    "ControllerResizeInProgress",
    "ControllerResizeInfeasible",
    "NodeResizeInProgress",
    "NodeResizeInfeasible",
    "NodeResizePending",
];

fn basic_quantity(at: At<'_>, v: &Value, errs: &mut FieldErrors) {
    if let Some(q) = Quantity::parse(v.text()).ok().filter(|q| q.is_negative()) {
        errs.invalid(at, q.value(), "must be a valid resource quantity");
    }
}

fn access_modes(at: At<'_>, modes: &[Value], errs: &mut FieldErrors) {
    modes.iter().for_each(|mode| among(at, mode, &ACCESS_MODES, errs));
    let alone = |m: &Value| m.text() == "ReadWriteOncePod";
    if modes.iter().any(alone)
        && modes.iter().any(|m| !alone(m) && ACCESS_MODES.contains(&m.text()))
    {
        errs.forbidden(at, "may not use ReadWriteOncePod with other access modes");
    }
}

/// Classes and mode, of claims and volumes alike.
fn volume_classes(path: At<'_>, spec: &Value, errs: &mut FieldErrors) {
    for key in ["storageClassName", "volumeAttributesClassName"] {
        let class = spec[key].text();
        if !class.is_empty() {
            reasons(format_args!("{path}.{key}"), class, names::dns_subdomain(class), errs);
        }
    }
    let (mode, known) = (&spec["volumeMode"], ["Block", "Filesystem"]);
    super::one_of_if_set(format_args!("{path}.volumeMode"), mode, &known, errs);
}

/// Where the content of a new volume comes from.
fn data_sources(path: At<'_>, spec: &Value, errs: &mut FieldErrors) {
    for key in ["dataSource", "dataSourceRef"] {
        let Some(source) = spec.get(key) else { continue };
        let at = format_args!("{path}.{key}");
        for field in ["name", "kind"].iter().filter(|f| source[**f].text().is_empty()) {
            errs.required(format!("{at}.{field}"), "");
        }
        let (group, kind) = (source["apiGroup"].text(), source["kind"].text());
        if !group.is_empty() {
            reasons(format_args!("{at}.apiGroup"), group, names::dns_subdomain(group), errs);
        } else if kind != "PersistentVolumeClaim" {
            let text = "must be 'PersistentVolumeClaim' when referencing the default apiGroup";
            errs.invalid(at, kind, text);
        }
        let namespace = source["namespace"].text();
        if !namespace.is_empty() {
            let field = format_args!("{at}.namespace");
            reasons(field, namespace, names::dns_label(namespace), errs);
        }
    }
    let (one, other) = (&spec["dataSource"], &spec["dataSourceRef"]);
    let same = ["apiGroup", "kind", "name"].iter().all(|key| one[*key] == other[*key]);
    if !one.is_null() && !other["namespace"].text().is_empty() {
        let text = "may not be specified when dataSourceRef.namespace is specified";
        errs.invalid(path, format!("{path}.dataSource"), text);
    } else if !one.is_null() && !other.is_null() && !same {
        errs.invalid(path, Value::object(), "must match dataSourceRef");
    }
}

const ACCESS_MODES: [&str; 4] =
    ["ReadOnlyMany", "ReadWriteMany", "ReadWriteOnce", "ReadWriteOncePod"];

pub(crate) fn claim_spec(path: At<'_>, spec: &Value, errs: &mut FieldErrors) {
    let modes = spec["accessModes"].items();
    if modes.is_empty() {
        errs.required(format!("{path}.accessModes"), "at least 1 access mode is required");
    }
    access_modes(format_args!("{path}.accessModes"), modes, errs);
    match spec["resources"]["requests"]["storage"].as_str() {
        None => errs.required(format!("{path}.resources[storage]"), ""),
        Some(s) => {
            if !Quantity::parse(s).is_ok_and(|q| q > Quantity::ZERO) {
                errs.invalid(format!("{path}.resources[storage]"), s, "must be greater than zero");
            }
        }
    }
    volume_classes(path, spec, errs);
    data_sources(path, spec, errs);
    if spec.has("selector") {
        super::label_selector(format_args!("{path}.selector"), &spec["selector"], errs);
    }
}

const VOLUME_SETTINGS: [&str; 9] = [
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

/// PersistentVolume.
pub fn persistent_volume(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    let spec = &new["spec"];
    if spec["accessModes"].is_empty() {
        errs.required("spec.accessModes", "");
    }
    access_modes(format_args!("spec.accessModes"), spec["accessModes"].items(), errs);
    let capacity = &spec["capacity"];
    if capacity.is_empty() {
        errs.required("spec.capacity", "");
    }
    if capacity.get("storage").is_none() || capacity.members().count() > 1 {
        let shown = if capacity.is_null() { Value::object() } else { capacity.clone() };
        errs.not_supported("spec.capacity", shown, &["storage"]);
    }
    for (key, v) in capacity.members() {
        let at = format_args!("spec.capacity[{key}]");
        basic_quantity(at, v, errs);
        if Quantity::parse(v.text()).is_ok_and(|q| q <= Quantity::ZERO) {
            errs.invalid(at, v.clone(), "must be greater than zero");
        }
    }
    let (policy, root) = (&spec["persistentVolumeReclaimPolicy"], spec["hostPath"]["path"].text());
    let known = ["Delete", "Recycle", "Retain"];
    one_of(format_args!("spec.persistentVolumeReclaimPolicy"), policy, &known, errs);
    if spec.has("nodeAffinity") {
        let required = &spec["nodeAffinity"]["required"];
        if required.is_null() {
            let text = "must specify required node constraints";
            errs.required("spec.nodeAffinity.required", text);
        } else {
            super::core::affinity::node_selector(
                format_args!("spec.nodeAffinity.required"),
                required,
                errs,
            );
        }
    }
    super::core::volumes::sources(format_args!("spec"), spec, true, errs);
    if spec.has("local") && spec["nodeAffinity"].is_null() {
        errs.required("spec.nodeAffinity", "Local volume requires node affinity");
    }
    if policy.text() == "Recycle" && !root.is_empty() && root.trim_matches('/').is_empty() {
        let text = "may not be 'recycle' for a hostPath mount of '/'";
        errs.forbidden("spec.persistentVolumeReclaimPolicy", text);
    }
    volume_classes(format_args!("spec"), spec, errs);
    if spec.has("volumeAttributesClassName") {
        if spec["volumeAttributesClassName"].text().is_empty() {
            let text = "an empty string is disallowed";
            errs.required("spec.volumeAttributesClassName", text);
        }
        if !spec.has("csi") {
            let text = "has to be specified when using volumeAttributesClassName";
            errs.required("spec.csi", text);
        }
    }
    if let Some(old) = old {
        volume_update(new, old, errs);
    }
}

fn volume_update(new: &Value, old: &Value, errs: &mut FieldErrors) {
    let source = |v: &Value, other: &Value| {
        let mut spec = v["spec"].clone();
        VOLUME_SETTINGS.iter().for_each(|key| drop(spec.remove(key)));
        // A secret for growing may come later.
        let grow = ["csi", "controllerExpandSecretRef"];
        if other["spec"].has("csi") && !other["spec"]["csi"].has(grow[1]) {
            spec.remove_at(&grow);
        }
        spec
    };
    let (n, o) = (&new["spec"], &old["spec"]);
    if source(new, old) != source(old, old) {
        let hunk = difference(o, n);
        let text = format!("spec.persistentvolumesource is immutable after creation{hunk}");
        errs.forbidden("spec.persistentvolumesource", text);
    }
    if n["volumeMode"] != o["volumeMode"] {
        errs.invalid("volumeMode", n["volumeMode"].clone(), IMMUTABLE);
    }
    if o.has("nodeAffinity") && n["nodeAffinity"] != o["nodeAffinity"] {
        let text = format!("{IMMUTABLE}, except for updating from beta label to GA");
        errs.invalid("nodeAffinity", super::internal(&n["nodeAffinity"]), text);
    }
    if o.has("volumeAttributesClassName") && !n.has("volumeAttributesClassName") {
        let text = "update from non-nil value to nil is forbidden";
        errs.forbidden("spec.volumeAttributesClassName", text);
    }
}

/// PodTemplate.
pub fn pod_template(new: &Value, _: Option<&Value>, errs: &mut FieldErrors) {
    super::apps::template_rules(format_args!("template"), &new["template"], errs);
}

/// Lease.
pub fn lease(new: &Value, _: Option<&Value>, errs: &mut FieldErrors) {
    let spec = &new["spec"];
    if spec["leaseDurationSeconds"].as_int().is_some_and(|n| n <= 0) {
        errs.invalid(
            "spec.leaseDurationSeconds",
            spec["leaseDurationSeconds"].clone(),
            "must be greater than 0",
        );
    }
    non_negative(format_args!("spec.leaseTransitions"), &spec["leaseTransitions"], errs);
}
