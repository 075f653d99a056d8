//! Rules of volumes, of pods and of the cluster, and of where containers mount them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use regex::Regex;

use crate::validation::{At, one_of_if_set, reasons};
use apimachinery::error::FieldErrors;
use apimachinery::names;
use apimachinery::quantity::Quantity;
use apimachinery::value::Value;

const MORE: &str = "may not specify more than 1 volume type";

/// The volumes of a pod that are good in themselves, by name.
pub(crate) type Volumes<'v> = BTreeMap<&'v str, &'v Value>;

/// A path that stays below where it begins.
pub(crate) fn descending_path(at: At<'_>, text: &str, errs: &mut FieldErrors) {
    if text.starts_with('/') {
        errs.invalid(at, text, "must be a relative path");
    }
    no_backsteps(at, text, errs);
}

pub(crate) fn no_backsteps(at: At<'_>, text: &str, errs: &mut FieldErrors) {
    if text.split('/').any(|part| part == "..") {
        errs.invalid(at, text, "must not contain '..'");
    }
}

/// The same for names of files that the node writes, which keeps those that begin with two dots for itself.
fn file_path(at: At<'_>, text: &str, errs: &mut FieldErrors) {
    descending_path(at, text, errs);
    if text.starts_with("..") && !text.split('/').any(|part| part == "..") {
        errs.invalid(at, text, "must not start with '..'");
    }
}

/// Checks volumes and gives those that are good in themselves. `pod` names the pod they are of, if it is one.
pub(crate) fn volumes<'v>(
    path: At<'_>,
    v: &'v Value,
    pod: &str,
    errs: &mut FieldErrors,
) -> Volumes<'v> {
    let claim = |volume: &Value| format!("{pod}-{}", volume["name"].text());
    let own = v.items().iter().filter(|volume| !pod.is_empty() && volume.has("ephemeral"));
    let made: BTreeSet<String> = own.map(claim).collect();
    let mut good = Volumes::new();
    for (i, volume) in v.items().iter().enumerate() {
        let (at, n, before) = (format_args!("{path}[{i}]"), volume["name"].text(), errs.len());
        sources(at, volume, false, errs);
        // A template may leave it to whoever makes its pods.
        if volume.has("image") && !pod.is_empty() && volume["image"]["reference"].is_empty() {
            errs.required(format!("{at}.image.reference"), "");
        }
        if volume.has("ephemeral") && !pod.is_empty() && !n.is_empty() {
            let claim = claim(volume);
            for reason in names::dns_subdomain(&claim) {
                errs.invalid(format!("{at}.name"), n, format!("PVC name {claim:?}: {reason}"));
            }
        }
        if n.is_empty() {
            errs.required(format!("{at}.name"), "");
        } else {
            reasons(format_args!("{at}.name"), n, names::dns_label(n), errs);
        }
        if good.contains_key(n) {
            errs.duplicate(format!("{at}.name"), n);
        }
        // A volume that is wrong in itself does not count as there.
        if errs.len() == before {
            good.insert(n, volume);
        }
        let claim = volume["persistentVolumeClaim"]["claimName"].text();
        if made.contains(claim) {
            let text = "must not reference a PVC that gets created for an ephemeral volume";
            errs.invalid(format!("{at}.persistentVolumeClaim.claimName"), claim, text);
        }
    }
    good
}

/// The kinds of volumes in the order upstream looks at them, what each needs to have, and the number it may have up
/// to 255.
type Source = (&'static str, &'static [&'static str], &'static str);

const SOURCES: [Source; 31] = [
    ("emptyDir", &[], ""),
    ("hostPath", &["path"], ""),
    ("gitRepo", &["repository"], ""),
    ("gcePersistentDisk", &["pdName"], "partition"),
    ("awsElasticBlockStore", &["volumeID"], "partition"),
    ("secret", &["secretName"], ""),
    ("nfs", &["server", "path"], ""),
    ("iscsi", &["targetPortal", "iqn"], ""),
    ("glusterfs", &["endpoints", "path"], ""),
    ("flocker", &[], ""),
    ("persistentVolumeClaim", &["claimName"], ""),
    ("rbd", &["monitors", "image"], ""),
    ("cinder", &["volumeID"], ""),
    ("cephfs", &["monitors"], ""),
    ("quobyte", &[], ""),
    ("downwardAPI", &[], ""),
    ("fc", &[], ""),
    ("flexVolume", &["driver"], ""),
    ("configMap", &["name"], ""),
    ("azureFile", &["secretName", "shareName"], ""),
    ("vsphereVolume", &["volumePath"], ""),
    ("photonPersistentDisk", &["pdID"], ""),
    ("portworxVolume", &["volumeID"], ""),
    ("azureDisk", &["diskName", "diskURI"], ""),
    ("storageos", &["volumeName"], ""),
    ("projected", &[], ""),
    ("scaleIO", &["gateway", "system", "volumeName"], ""),
    ("local", &["path"], ""),
    ("csi", &["driver"], ""),
    ("ephemeral", &["volumeClaimTemplate"], ""),
    ("image", &[], ""),
];

/// The one source that a volume has; `persistent` for a volume of the cluster.
pub(crate) fn sources(at: At<'_>, v: &Value, persistent: bool, errs: &mut FieldErrors) {
    let mut found = SOURCES.iter().filter(|(key, ..)| v.has(key));
    let Some(first) = found.next() else {
        errs.required(at, "must specify a volume type");
        return;
    };
    source(at, first, v, persistent, errs);
    for (key, ..) in found {
        let shown = match *key {
            "downwardAPI" => "downwarAPI",
            "cephfs" => "cephFS",
            key => key,
        };
        errs.forbidden(format!("{at}.{shown}"), MORE);
    }
}

fn source(at: At<'_>, of: &Source, v: &Value, persistent: bool, errs: &mut FieldErrors) {
    let (key, needed, byte) = *of;
    let s = &v[key];
    let shown = if key == "gcePersistentDisk" { "persistentDisk" } else { key };
    let at = format_args!("{at}.{shown}");
    for field in needed.iter().filter(|field| s[**field].is_empty()) {
        errs.required(format!("{at}.{field}"), "");
    }
    if s[byte].as_int().is_some_and(|n| !(0..=255).contains(&n)) {
        let why = "must be between 1 and 255, inclusive";
        errs.invalid(format!("{at}.{byte}"), s[byte].clone(), why);
    }
    match key {
        "emptyDir" => empty_dir(at, s, errs),
        "hostPath" => host_path(at, s, errs),
        "local" => no_backsteps(format_args!("{at}.path"), s["path"].text(), errs),
        "gitRepo" => descending_path(format_args!("{at}.directory"), s["directory"].text(), errs),
        "nfs" if !s["path"].text().starts_with('/') => {
            errs.invalid(format!("{at}.path"), s["path"].text(), "must be an absolute path");
        }
        "iscsi" => iscsi(at, s, persistent, errs),
        "fc" => fibre(at, s, errs),
        "flocker" => flocker(at, s, errs),
        "quobyte" => quobyte(at, s, errs),
        "flexVolume" => flex(at, s, errs),
        "azureDisk" => azure_disk(at, s, errs),
        "azureFile" if persistent && s.get("secretNamespace").is_some_and(|n| n.is_empty()) => {
            errs.required(format!("{at}.secretNamespace"), "");
        }
        "image" => {
            let policies = ["Always", "IfNotPresent", "Never"];
            one_of_if_set(format_args!("{at}.pullPolicy"), &s["pullPolicy"], &policies, errs);
        }
        "storageos" => {
            secret_ref(format_args!("{at}.secretRef"), &s["secretRef"], persistent, errs);
            for field in ["volumeName", "volumeNamespace"] {
                let text = s[field].text();
                if !text.is_empty() {
                    reasons(format_args!("{at}.{field}"), text, names::dns_label(text), errs);
                }
            }
        }
        "cinder" => secret_ref(format_args!("{at}.secretRef"), &s["secretRef"], persistent, errs),
        "projected" => projections(at, s, errs),
        "csi" => csi(at, s, persistent, errs),
        "ephemeral" if s.has("volumeClaimTemplate") => {
            let (at, template) =
                (format_args!("{at}.volumeClaimTemplate"), &s["volumeClaimTemplate"]);
            let metadata = &template["metadata"];
            crate::validation::meta::of_template(format_args!("{at}.metadata"), metadata, errs);
            super::claim_spec(format_args!("{at}.spec"), &template["spec"], errs);
        }
        _ => {}
    }
    if matches!(key, "secret" | "configMap" | "downwardAPI" | "projected") {
        file_mode(format_args!("{at}.defaultMode"), &s["defaultMode"], errs);
    }
    if matches!(key, "secret" | "configMap") {
        key_paths(at, s, errs);
    }
    if key == "downwardAPI" {
        s["items"].items().iter().for_each(|file| downward_file(at, file, errs));
    }
}

fn empty_dir(at: At<'_>, s: &Value, errs: &mut FieldErrors) {
    let limit = s["sizeLimit"].as_str().and_then(|q| Quantity::parse(q).ok());
    if limit.is_some_and(Quantity::is_negative) {
        let text = "SizeLimit field must be a valid resource quantity";
        errs.forbidden(format!("{at}.sizeLimit"), text);
    }
}

fn host_path(at: At<'_>, s: &Value, errs: &mut FieldErrors) {
    if s["path"].text().is_empty() {
        return;
    }
    no_backsteps(format_args!("{at}.path"), s["path"].text(), errs);
    let known = [
        "",
        "BlockDevice",
        "CharDevice",
        "Directory",
        "DirectoryOrCreate",
        "File",
        "FileOrCreate",
        "Socket",
    ];
    one_of_if_set(format_args!("{at}.type"), &s["type"], &known, errs);
}

/// Names of iSCSI's ends: by a domain and the day it was owned, or by number (RFC 3721).
static INITIATOR: LazyLock<Option<Regex>> = LazyLock::new(|| {
    let forms = [
        r"iqn\.\d{4}-\d{2}\.[[:alnum:].-]+:[^,;*&$|\s]+",
        r"eui.[[:alnum:]]{16}",
        r"naa.[[:alnum:]]{32}",
    ];
    Regex::new(&format!("^({})$", forms.join("|"))).ok()
});

fn iscsi(at: At<'_>, s: &Value, persistent: bool, errs: &mut FieldErrors) {
    let form = |key: &str, field: &str, errs: &mut FieldErrors| {
        let text = s[key].text();
        let known = ["iqn", "eui", "naa"].iter().any(|p| text.starts_with(p));
        let missing = text.is_empty() && (key == "iqn" || !s.has(key));
        if !missing && !INITIATOR.as_ref().is_some_and(|form| form.is_match(text)) {
            let why = if known || persistent { "" } else { " starting with iqn, eui, or naa" };
            errs.invalid(format!("{at}.{field}"), text, format!("must be valid format{why}"));
        }
    };
    form("iqn", "iqn", errs);
    if let Some(n) = s["lun"].as_int().filter(|n| !(0..=255).contains(n)) {
        errs.invalid(format!("{at}.lun"), n, "must be between 0 and 255, inclusive");
    }
    let secure = ["chapAuthDiscovery", "chapAuthSession"];
    if secure.iter().any(|key| s[*key].as_bool() == Some(true)) && s["secretRef"].is_null() {
        errs.required(format!("{at}.secretRef"), "");
    }
    if persistent && s.has("secretRef") && s["secretRef"]["name"].text().is_empty() {
        errs.required(format!("{at}.secretRef.name"), "");
    }
    form("initiatorName", "initiatorname", errs);
}

fn fibre(at: At<'_>, s: &Value, errs: &mut FieldErrors) {
    let (names, ids) = (&s["targetWWNs"], &s["wwids"]);
    let field = format_args!("{at}.targetWWNs");
    match (names.is_empty(), ids.is_empty()) {
        (true, true) => {
            errs.required(field, "must specify either targetWWNs or wwids, but not both");
        }
        (false, false) => errs.invalid(
            field,
            names.clone(),
            "targetWWNs and wwids can not be specified simultaneously",
        ),
        _ => {}
    }
    match s["lun"].as_int() {
        _ if names.is_empty() => {}
        None => errs.required(format!("{at}.lun"), "lun is required if targetWWNs is specified"),
        Some(n) if !(0..=255).contains(&n) => {
            errs.invalid(format!("{at}.lun"), n, "must be between 0 and 255, inclusive");
        }
        Some(_) => {}
    }
}

fn flocker(at: At<'_>, s: &Value, errs: &mut FieldErrors) {
    let (name, uuid) = (s["datasetName"].text(), s["datasetUUID"].text());
    match (name.is_empty(), uuid.is_empty()) {
        (true, true) => errs.required(at, "one of datasetName and datasetUUID is required"),
        (false, false) => errs.invalid(
            at,
            "resource",
            "datasetName and datasetUUID can not be specified simultaneously",
        ),
        _ => {}
    }
    if name.contains('/') {
        errs.invalid(format!("{at}.datasetName"), name, "must not contain '/'");
    }
}

fn quobyte(at: At<'_>, s: &Value, errs: &mut FieldErrors) {
    let text = "must be a host:port pair or multiple pairs separated by commas";
    let registry = s["registry"].text();
    if registry.is_empty() {
        errs.required(format!("{at}.registry"), text);
    } else if s["tenant"].text().len() > 64 {
        let text = "must be a UUID and may not exceed a length of 64 characters";
        errs.required(format!("{at}.tenant"), text);
    } else {
        for _ in registry.split(',').filter(|pair| pair.matches(':').count() != 1) {
            errs.invalid(format!("{at}.registry"), registry, text);
        }
    }
    if s["volume"].text().is_empty() {
        errs.required(format!("{at}.volume"), "");
    }
}

fn flex(at: At<'_>, s: &Value, errs: &mut FieldErrors) {
    for (key, _) in s["options"].members() {
        let owner = format!(".{}", key.split('/').next().unwrap_or(key).to_lowercase());
        if owner.ends_with(".kubernetes.io") || owner.ends_with(".k8s.io") {
            let text = "kubernetes.io and k8s.io namespaces are reserved";
            errs.invalid(format!("{at}.options[{key}]"), key, text);
        }
    }
}

fn azure_disk(at: At<'_>, s: &Value, errs: &mut FieldErrors) {
    let modes = ["None", "ReadOnly", "ReadWrite"];
    one_of_if_set(format_args!("{at}.cachingMode"), &s["cachingMode"], &modes, errs);
    let kinds = ["Dedicated", "Managed", "Shared"];
    one_of_if_set(format_args!("{at}.kind"), &s["kind"], &kinds, errs);
    let (begin, shown) = if s["kind"].text() == "Managed" {
        (
            "/subscriptions/",
            "/subscriptions/{sub-id}/resourcegroups/{group-name}/providers/microsoft.compute/disks/{disk-id}",
        )
    } else {
        (
            "https://",
            "https://{account-name}.blob.core.windows.net/{container-name}/{disk-name}.vhd",
        )
    };
    if s.has("kind") && !s["diskURI"].text().starts_with(begin) {
        errs.not_supported(format!("{at}.diskURI"), s["diskURI"].clone(), &[shown]);
    }
}

type Form = fn(&str) -> Vec<String>;

fn csi(at: At<'_>, s: &Value, persistent: bool, errs: &mut FieldErrors) {
    let driver = s["driver"].text();
    csi_name(format_args!("{at}.driver"), driver, errs);
    if !persistent {
        let secret = &s["nodePublishSecretRef"];
        let n = secret["name"].text();
        match secret.is_null() {
            true => {}
            false if n.is_empty() => errs.required(format!("{at}.nodePublishSecretRef.name"), ""),
            false => reasons(format_args!("{at}.name"), n, names::dns_subdomain(n), errs),
        }
        return;
    }
    if s["volumeHandle"].text().is_empty() {
        errs.required(format!("{at}.volumeHandle"), "");
    }
    for key in [
        "controllerPublishSecretRef",
        "controllerExpandSecretRef",
        "nodePublishSecretRef",
        "nodeExpandSecretRef",
    ] {
        for (field, form) in
            [("name", names::dns_subdomain as Form), ("namespace", names::dns_label)]
        {
            let at = format_args!("{at}.{key}.{field}");
            match s[key][field].text() {
                _ if s[key].is_null() => {}
                "" => errs.required(at, ""),
                text => reasons(at, text, form(text), errs),
            }
        }
    }
}

/// The name of a driver; that there is one is checked elsewhere.
pub(crate) fn csi_name(at: At<'_>, driver: &str, errs: &mut FieldErrors) {
    if driver.len() > 63 {
        errs.too_long(at, 63);
    }
    reasons(at, driver, names::dns_subdomain(&driver.to_lowercase()), errs);
}

fn secret_ref(at: At<'_>, s: &Value, namespaced: bool, errs: &mut FieldErrors) {
    let fields = if namespaced { &["name", "namespace"][..] } else { &["name"] };
    for field in fields.iter().filter(|field| !s.is_null() && s[**field].text().is_empty()) {
        errs.required(format!("{at}.{field}"), "");
    }
}

fn projections(at: At<'_>, projected: &Value, errs: &mut FieldErrors) {
    let mut paths = BTreeSet::new();
    for (i, source) in projected["sources"].items().iter().enumerate() {
        let here = format_args!("{at}.sources[{i}]");
        for key in ["secret", "configMap"] {
            let Some(s) = source.get(key) else { continue };
            if s["name"].text().is_empty() {
                errs.required(format!("{here}.{key}.name"), "");
            }
            key_paths(format_args!("{here}.{key}"), s, errs);
            for item in s["items"].items() {
                claim_path(&mut paths, at, item["path"].text(), s["name"].text(), errs);
            }
        }
        for file in source["downwardAPI"]["items"].items() {
            downward_file(format_args!("{here}.downwardAPI"), file, errs);
            let path = file["path"].text();
            claim_path(&mut paths, at, path, path, errs);
        }
        if let Some(token) = source.get("serviceAccountToken") {
            account_token(at, here, token, errs);
        }
        if let Some(bundle) = source.get("clusterTrustBundle") {
            trust_bundle(format_args!("{here}.clusterTrustBundle"), bundle, errs);
            let path = bundle["path"].text();
            claim_path(&mut paths, at, path, path, errs);
        }
        if source.members().filter(|(_, s)| !s.is_null()).count() > 1 {
            errs.forbidden(here, "may not specify more than 1 volume type per source");
        }
    }
}

/// Two sources cannot write the same file.
fn claim_path<'p>(
    paths: &mut BTreeSet<&'p str>,
    at: At<'_>,
    path: &'p str,
    shown: &str,
    errs: &mut FieldErrors,
) {
    if !path.is_empty() && !paths.insert(path) {
        errs.invalid(at, shown, "conflicting duplicate paths");
    }
}

fn account_token(at: At<'_>, here: At<'_>, token: &Value, errs: &mut FieldErrors) {
    let path = format_args!("{here}.serviceAccountToken.expirationSeconds");
    let life_s = token["expirationSeconds"].as_int().unwrap_or(3600);
    if life_s < 600 {
        errs.invalid(path, life_s, "may not specify a duration less than 10 minutes");
    } else if life_s > 1 << 32 {
        errs.invalid(path, life_s, "may not specify a duration larger than 2^32 seconds");
    }
    match token["path"].text() {
        "" => errs.required(format!("{at}.path"), ""),
        text => file_path(format_args!("{at}.path"), text, errs),
    }
}

fn trust_bundle(at: At<'_>, bundle: &Value, errs: &mut FieldErrors) {
    match (bundle.get("name"), bundle.get("signerName")) {
        (Some(_), Some(_)) => {
            let text = "only one of name and signerName may be used";
            errs.invalid(at, crate::validation::internal(bundle), text);
        }
        (Some(n), None) => {
            if n.text().is_empty() {
                errs.required(format!("{at}.name"), "must be a valid object name");
            }
            if bundle.has("labelSelector") {
                let text = "labelSelector must be unset if name is specified";
                let shown = crate::validation::internal(&bundle["labelSelector"]);
                errs.invalid(format!("{at}.labelSelector"), shown, text);
            }
        }
        (None, Some(n)) if n.text().is_empty() => {
            errs.required(format!("{at}.signerName"), "must be a valid signer name");
        }
        (None, Some(_)) => {
            let selector = &bundle["labelSelector"];
            crate::validation::label_selector(format_args!("{at}.labelSelector"), selector, errs);
        }
        (None, None) => errs.required(at, "either name or signerName must be specified"),
    }
    match bundle["path"].text() {
        "" => errs.required(format!("{at}.path"), ""),
        text => file_path(format_args!("{at}.path"), text, errs),
    }
}

fn file_mode(at: At<'_>, v: &Value, errs: &mut FieldErrors) {
    if v.as_int().is_some_and(|n| !(0..=0o777).contains(&n)) {
        let text = "must be a number between 0 and 0777 (octal), both inclusive";
        errs.invalid(at, v.clone(), text);
    }
}

fn key_paths(at: At<'_>, s: &Value, errs: &mut FieldErrors) {
    for (i, item) in s["items"].items().iter().enumerate() {
        let at = format_args!("{at}.items[{i}]");
        if item["key"].text().is_empty() {
            errs.required(format!("{at}.key"), "");
        }
        match item["path"].text() {
            "" => errs.required(format!("{at}.path"), ""),
            p => file_path(format_args!("{at}.path"), p, errs),
        }
        file_mode(format_args!("{at}.mode"), &item["mode"], errs);
    }
}

const FILE_REFS: [&str; 5] = [
    "metadata.annotations",
    "metadata.labels",
    "metadata.name",
    "metadata.namespace",
    "metadata.uid",
];

/// A file of the downward API. Upstream does not say which of the list it is.
fn downward_file(at: At<'_>, file: &Value, errs: &mut FieldErrors) {
    match file["path"].text() {
        "" => errs.required(format!("{at}.path"), ""),
        p => file_path(format_args!("{at}.path"), p, errs),
    }
    match (file.has("fieldRef"), file.has("resourceFieldRef")) {
        (true, both) => {
            let field = format_args!("{at}.fieldRef");
            super::env::field_ref(field, &file["fieldRef"], &FILE_REFS, errs);
            if both {
                let text = "fieldRef and resourceFieldRef can not be specified simultaneously";
                errs.invalid(at, "resource", text);
            }
        }
        (false, true) => {
            let field = format_args!("{at}.resourceFieldRef");
            super::env::resource_ref(field, &file["resourceFieldRef"], true, errs);
        }
        (false, false) => errs.required(at, "one of fieldRef and resourceFieldRef is required"),
    }
    file_mode(format_args!("{at}.mode"), &file["mode"], errs);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fields(volume: Value, persistent: bool) -> Vec<String> {
        let mut errs = FieldErrors::new();
        sources(format_args!("v"), &volume, persistent, &mut errs);
        errs.iter().map(|e| e.field.clone()).collect()
    }

    #[test]
    fn each_source_needs_what_it_cannot_be_found_without() {
        for source in &SOURCES {
            let mut volume = Value::object();
            volume.set(source.0, Value::object());
            let found = fields(volume, false);
            let needs = matches!(source.0, "flocker" | "fc" | "quobyte") || !source.1.is_empty();
            assert_eq!(!found.is_empty(), needs, "{} {found:?}", source.0);
        }
        assert_eq!(fields(Value::object(), false), ["v"]);
    }

    #[test]
    fn sources_are_checked_in_upstreams_order() {
        let two = apimachinery::json!({"configMap": {"name": "c"}, "emptyDir": {}});
        assert_eq!(fields(two, false), ["v.configMap"]);
        let cases = [
            (apimachinery::json!({"csi": {"driver": "d"}}), true, vec!["v.csi.volumeHandle"]),
            (apimachinery::json!({"csi": {"driver": "d"}}), false, vec![]),
            (
                apimachinery::json!({"fc": {"targetWWNs": ["a"], "lun": 300}}),
                true,
                vec!["v.fc.lun"],
            ),
            (
                apimachinery::json!({"projected": {"sources": [{"secret": {"name": "s", "items": [{"key": "k", "path": "../p"}]}}]}}),
                false,
                vec!["v.projected.sources[0].secret.items[0].path"],
            ),
            (
                apimachinery::json!({"downwardAPI": {"items": [{"path": "..x", "fieldRef": {"apiVersion": "v1", "fieldPath": "metadata.labels"}}]}}),
                false,
                vec!["v.downwardAPI.path"],
            ),
        ];
        for (volume, persistent, wanted) in cases {
            assert_eq!(fields(volume.clone(), persistent), wanted, "{volume}");
        }
    }
}
