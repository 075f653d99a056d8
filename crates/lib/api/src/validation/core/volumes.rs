//! Validation of volume sources, for pod volumes and PersistentVolumes.

use collect_btree::CollectBTree as _;

use super::env::ContainerName;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use regex::Regex;

use super::paths::{validate_descending_path, validate_no_backsteps};
use crate::validation::{FieldPath, add_invalid, validate_optional_enum};
use apimachinery::error::FieldErrors;
use apimachinery::names;
use apimachinery::quantity::Quantity;
use apimachinery::value::Value;

const MULTIPLE_SOURCES: &str = "may not specify more than 1 volume type";

/// The valid volumes of a pod, by name.
pub(crate) type Volumes<'v> = BTreeMap<&'v str, &'v Value>;

/// Like `validate_descending_path`, and also rejects the `..` prefix, which the node agent
/// reserves.
fn validate_file_path(field_path: FieldPath<'_>, text: &str, errs: &mut FieldErrors) {
    validate_descending_path(field_path, text, errs);
    if text.starts_with("..") && !text.split('/').any(|part| part == "..") {
        errs.invalid(field_path, text, "must not start with '..'");
    }
}

/// Validates a pod's volumes and returns the valid ones. `pod_name` is empty for a template.
pub(crate) fn validate_volumes<'v>(
    path: FieldPath<'_>,
    v: &'v Value,
    pod_name: &str,
    errs: &mut FieldErrors,
) -> Volumes<'v> {
    let claim = |volume: &Value| format!("{pod_name}-{}", volume["name"].text());
    let ephemeral =
        v.items().iter().filter(|volume| !pod_name.is_empty() && volume.has("ephemeral"));
    let generated_claims: BTreeSet<String> = ephemeral.map(claim).collect_set();
    let mut valid = Volumes::new();

    for (i, volume) in v.items().iter().enumerate() {
        let field_path = format_args!("{path}[{i}]");
        let volume_name = volume["name"].text();
        let errors_before = errs.len();
        validate_volume_source(field_path, volume, VolumeKind::Inline, errs);

        // A template may leave the reference to the controller that creates its pods.
        if volume.has("image") && !pod_name.is_empty() && volume["image"]["reference"].is_empty() {
            errs.required(format!("{field_path}.image.reference"), "");
        }

        if volume.has("ephemeral") && !pod_name.is_empty() && !volume_name.is_empty() {
            let claim = claim(volume);
            for reason in names::validate_dns_subdomain(&claim) {
                errs.invalid(
                    format!("{field_path}.name"),
                    volume_name,
                    format!("PVC name {claim:?}: {reason}"),
                );
            }
        }

        if volume_name.is_empty() {
            errs.required(format!("{field_path}.name"), "");
        } else {
            add_invalid(
                format_args!("{field_path}.name"),
                volume_name,
                names::validate_dns_label(volume_name),
                errs,
            );
        }

        if valid.contains_key(volume_name) {
            errs.duplicate(format!("{field_path}.name"), volume_name);
        }

        // An invalid volume counts as missing for volume mounts.
        if errs.len() == errors_before {
            valid.insert(volume_name, volume);
        }

        let claim = volume["persistentVolumeClaim"]["claimName"].text();
        if generated_claims.contains(claim) {
            let text = "must not reference a PVC that gets created for an ephemeral volume";
            errs.invalid(format!("{field_path}.persistentVolumeClaim.claimName"), claim, text);
        }
    }

    valid
}

/// A volume source: its field name, its required fields, and a field limited to 0-255, if any.
/// `VOLUME_SOURCES` is in upstream's validation order.
type VolumeSource = (&'static str, &'static [&'static str], &'static str);

const VOLUME_SOURCES: [VolumeSource; 31] = [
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

/// The order in which upstream validates the sources of a PersistentVolume.
const PERSISTENT_SOURCE_ORDER: [&str; 22] = [
    "hostPath",
    "gcePersistentDisk",
    "awsElasticBlockStore",
    "glusterfs",
    "flocker",
    "nfs",
    "rbd",
    "quobyte",
    "cephfs",
    "iscsi",
    "cinder",
    "fc",
    "flexVolume",
    "azureFile",
    "vsphereVolume",
    "photonPersistentDisk",
    "portworxVolume",
    "azureDisk",
    "scaleIO",
    "local",
    "storageos",
    "csi",
];

/// Where a volume source is declared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum VolumeKind {
    /// In a pod's `spec.volumes`.
    Inline,
    /// In a PersistentVolume.
    Persistent,
}

/// Validates that a volume has exactly one valid source.
pub(crate) fn validate_volume_source(
    field_path: FieldPath<'_>,
    v: &Value,
    kind: VolumeKind,
    errs: &mut FieldErrors,
) {
    let mut sources: Vec<_> = VOLUME_SOURCES.iter().filter(|(key, ..)| v.has(key)).collect();
    if kind == VolumeKind::Persistent {
        sources
            .sort_by_key(|(key, ..)| PERSISTENT_SOURCE_ORDER.iter().position(|name| name == key));
    }

    let mut sources = sources.into_iter();
    let Some(first) = sources.next() else {
        errs.required(field_path, "must specify a volume type");
        return;
    };

    validate_source_fields(field_path, first, v, kind, errs);
    for (key, ..) in sources {
        // These spellings, including the typo, are those of upstream's field paths.
        let shown = match *key {
            "downwardAPI" => "downwarAPI",
            "cephfs" => "cephFS",
            key => key,
        };
        errs.forbidden(format!("{field_path}.{shown}"), MULTIPLE_SOURCES);
    }
}

fn validate_source_fields(
    field_path: FieldPath<'_>,
    definition: &VolumeSource,
    v: &Value,
    kind: VolumeKind,
    errs: &mut FieldErrors,
) {
    let (key, required, byte_field) = *definition;
    let source = &v[key];
    let shown = if key == "gcePersistentDisk" { "persistentDisk" } else { key };
    let field_path = format_args!("{field_path}.{shown}");

    for field in required.iter().filter(|field| source[**field].is_empty()) {
        errs.required(format!("{field_path}.{field}"), "");
    }

    if source[byte_field].as_int().is_some_and(|n| !(0..=255).contains(&n)) {
        let detail = "must be between 1 and 255, inclusive";
        errs.invalid(format!("{field_path}.{byte_field}"), source[byte_field].clone(), detail);
    }

    match key {
        "emptyDir" => validate_empty_dir(field_path, source, errs),
        "hostPath" => validate_host_path(field_path, source, errs),
        "local" => {
            validate_no_backsteps(format_args!("{field_path}.path"), source["path"].text(), errs)
        }
        "gitRepo" => validate_descending_path(
            format_args!("{field_path}.directory"),
            source["directory"].text(),
            errs,
        ),
        "nfs" if !source["path"].text().starts_with('/') => {
            errs.invalid(
                format!("{field_path}.path"),
                source["path"].text(),
                "must be an absolute path",
            );
        }
        "iscsi" => validate_iscsi(field_path, source, kind, errs),
        "fc" => validate_fibre_channel(field_path, source, errs),
        "flocker" => validate_flocker(field_path, source, errs),
        "quobyte" => validate_quobyte(field_path, source, errs),
        "flexVolume" => validate_flex_volume(field_path, source, errs),
        "azureDisk" => validate_azure_disk(field_path, source, errs),
        "azureFile"
            if kind == VolumeKind::Persistent
                && source.get("secretNamespace").is_some_and(|n| n.is_empty()) =>
        {
            errs.required(format!("{field_path}.secretNamespace"), "");
        }
        "image" => {
            let policies = ["Always", "IfNotPresent", "Never"];
            validate_optional_enum(
                format_args!("{field_path}.pullPolicy"),
                &source["pullPolicy"],
                &policies,
                errs,
            );
        }
        "storageos" => validate_storageos(field_path, source, kind, errs),
        "cinder" => validate_secret_ref(
            format_args!("{field_path}.secretRef"),
            &source["secretRef"],
            kind,
            errs,
        ),

        "csi" => validate_csi(field_path, source, kind, errs),
        "ephemeral" if source.has("volumeClaimTemplate") => {
            validate_ephemeral(field_path, source, errs)
        }
        _ => {}
    }

    if matches!(key, "secret" | "configMap" | "downwardAPI" | "projected") {
        validate_file_mode(format_args!("{field_path}.defaultMode"), &source["defaultMode"], errs);
    }
    if matches!(key, "secret" | "configMap") {
        validate_key_to_paths(field_path, source, errs);
    }

    if key == "projected" {
        validate_projected_sources(field_path, source, errs);
    }
    if key == "downwardAPI" {
        source["items"]
            .items()
            .iter()
            .for_each(|file| validate_downward_api_file(field_path, file, errs));
    }
}

fn validate_storageos(
    field_path: FieldPath<'_>,
    source: &Value,
    kind: VolumeKind,
    errs: &mut FieldErrors,
) {
    validate_secret_ref(format_args!("{field_path}.secretRef"), &source["secretRef"], kind, errs);

    for field in ["volumeName", "volumeNamespace"] {
        let text = source[field].text();
        if !text.is_empty() {
            add_invalid(
                format_args!("{field_path}.{field}"),
                text,
                names::validate_dns_label(text),
                errs,
            );
        }
    }
}

fn validate_ephemeral(field_path: FieldPath<'_>, source: &Value, errs: &mut FieldErrors) {
    let field_path = format_args!("{field_path}.volumeClaimTemplate");
    let template = &source["volumeClaimTemplate"];
    let metadata = &template["metadata"];

    crate::validation::meta::validate_template_meta(
        format_args!("{field_path}.metadata"),
        metadata,
        errs,
    );

    super::validate_pvc_spec(format_args!("{field_path}.spec"), &template["spec"], errs);
}

fn validate_empty_dir(field_path: FieldPath<'_>, source: &Value, errs: &mut FieldErrors) {
    let limit = source["sizeLimit"].as_str().and_then(|q| Quantity::parse(q).ok());
    if limit.is_some_and(Quantity::is_negative) {
        let text = "SizeLimit field must be a valid resource quantity";
        errs.forbidden(format!("{field_path}.sizeLimit"), text);
    }
}

fn validate_host_path(field_path: FieldPath<'_>, source: &Value, errs: &mut FieldErrors) {
    if source["path"].text().is_empty() {
        return;
    }

    validate_no_backsteps(format_args!("{field_path}.path"), source["path"].text(), errs);
    let supported = [
        "",
        "BlockDevice",
        "CharDevice",
        "Directory",
        "DirectoryOrCreate",
        "File",
        "FileOrCreate",
        "Socket",
    ];
    validate_optional_enum(format_args!("{field_path}.type"), &source["type"], &supported, errs);
}

/// Matches iSCSI names in IQN, EUI or NAA format (RFC 3721).
static ISCSI_NAME: LazyLock<Option<Regex>> = LazyLock::new(|| {
    let forms = [
        r"iqn\.\d{4}-\d{2}\.[[:alnum:].-]+:[^,;*&$|\s]+",
        r"eui.[[:alnum:]]{16}",
        r"naa.[[:alnum:]]{32}",
    ];
    Regex::new(&format!("^({})$", forms.join("|"))).ok()
});

fn validate_iscsi(
    field_path: FieldPath<'_>,
    source: &Value,
    kind: VolumeKind,
    errs: &mut FieldErrors,
) {
    let regex = |key: &str, field: &str, errs: &mut FieldErrors| {
        let text = source[key].text();
        let has_known_prefix = ["iqn", "eui", "naa"].iter().any(|p| text.starts_with(p));
        let missing = text.is_empty() && (key == "iqn" || !source.has(key));

        if !missing && !ISCSI_NAME.as_ref().is_some_and(|regex| regex.is_match(text)) {
            let detail = if has_known_prefix || kind == VolumeKind::Persistent {
                ""
            } else {
                " starting with iqn, eui, or naa"
            };
            errs.invalid(
                format!("{field_path}.{field}"),
                text,
                format!("must be valid format{detail}"),
            );
        }
    };

    regex("iqn", "iqn", errs);
    if let Some(n) = source["lun"].as_int().filter(|n| !(0..=255).contains(n)) {
        errs.invalid(format!("{field_path}.lun"), n, "must be between 0 and 255, inclusive");
    }

    let chap_fields = ["chapAuthDiscovery", "chapAuthSession"];
    if chap_fields.iter().any(|key| source[*key].as_bool() == Some(true))
        && source["secretRef"].is_null()
    {
        errs.required(format!("{field_path}.secretRef"), "");
    }

    if kind == VolumeKind::Persistent
        && source.has("secretRef")
        && source["secretRef"]["name"].text().is_empty()
    {
        errs.required(format!("{field_path}.secretRef.name"), "");
    }

    regex("initiatorName", "initiatorname", errs);
}

fn validate_fibre_channel(field_path: FieldPath<'_>, source: &Value, errs: &mut FieldErrors) {
    let names = &source["targetWWNs"];
    let ids = &source["wwids"];
    let field = format_args!("{field_path}.targetWWNs");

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

    match source["lun"].as_int() {
        _ if names.is_empty() => {}
        None => {
            errs.required(format!("{field_path}.lun"), "lun is required if targetWWNs is specified")
        }
        Some(n) if !(0..=255).contains(&n) => {
            errs.invalid(format!("{field_path}.lun"), n, "must be between 0 and 255, inclusive");
        }
        Some(_) => {}
    }
}

fn validate_flocker(field_path: FieldPath<'_>, source: &Value, errs: &mut FieldErrors) {
    let name = source["datasetName"].text();
    let uuid = source["datasetUUID"].text();
    match (name.is_empty(), uuid.is_empty()) {
        (true, true) => errs.required(field_path, "one of datasetName and datasetUUID is required"),
        (false, false) => errs.invalid(
            field_path,
            "resource",
            "datasetName and datasetUUID can not be specified simultaneously",
        ),
        _ => {}
    }

    if name.contains('/') {
        errs.invalid(format!("{field_path}.datasetName"), name, "must not contain '/'");
    }
}

fn validate_quobyte(field_path: FieldPath<'_>, source: &Value, errs: &mut FieldErrors) {
    let text = "must be a host:port pair or multiple pairs separated by commas";
    let registry = source["registry"].text();
    if registry.is_empty() {
        errs.required(format!("{field_path}.registry"), text);
    } else if source["tenant"].text().len() > 64 {
        let text = "must be a UUID and may not exceed a length of 64 characters";
        errs.required(format!("{field_path}.tenant"), text);
    } else {
        for _ in registry.split(',').filter(|pair| pair.matches(':').count() != 1) {
            errs.invalid(format!("{field_path}.registry"), registry, text);
        }
    }

    if source["volume"].text().is_empty() {
        errs.required(format!("{field_path}.volume"), "");
    }
}

fn validate_flex_volume(field_path: FieldPath<'_>, source: &Value, errs: &mut FieldErrors) {
    for (key, _) in source["options"].members() {
        let domain = format!(".{}", key.split('/').next().unwrap_or(key).to_lowercase());
        if domain.ends_with(".kubernetes.io") || domain.ends_with(".k8s.io") {
            let text = "kubernetes.io and k8s.io namespaces are reserved";
            errs.invalid(format!("{field_path}.options[{key}]"), key, text);
        }
    }
}

fn validate_azure_disk(field_path: FieldPath<'_>, source: &Value, errs: &mut FieldErrors) {
    let modes = ["None", "ReadOnly", "ReadWrite"];
    validate_optional_enum(
        format_args!("{field_path}.cachingMode"),
        &source["cachingMode"],
        &modes,
        errs,
    );

    let kinds = ["Dedicated", "Managed", "Shared"];
    validate_optional_enum(format_args!("{field_path}.kind"), &source["kind"], &kinds, errs);

    let (prefix, shown) = if source["kind"].text() == "Managed" {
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

    if source.has("kind") && !source["diskURI"].text().starts_with(prefix) {
        errs.not_supported(format!("{field_path}.diskURI"), source["diskURI"].clone(), &[shown]);
    }
}

type NameValidator = fn(&str) -> Vec<String>;

fn validate_csi(
    field_path: FieldPath<'_>,
    source: &Value,
    kind: VolumeKind,
    errs: &mut FieldErrors,
) {
    let driver = source["driver"].text();
    if !driver.is_empty() {
        validate_csi_name(format_args!("{field_path}.driver"), driver, errs);
    }

    if kind == VolumeKind::Inline {
        let secret = &source["nodePublishSecretRef"];
        let n = secret["name"].text();
        match secret.is_null() {
            true => {}
            false if n.is_empty() => {
                errs.required(format!("{field_path}.nodePublishSecretRef.name"), "")
            }
            false => add_invalid(
                format_args!("{field_path}.name"),
                n,
                names::validate_dns_subdomain(n),
                errs,
            ),
        }

        return;
    }

    if source["volumeHandle"].text().is_empty() {
        errs.required(format!("{field_path}.volumeHandle"), "");
    }

    for key in [
        "controllerPublishSecretRef",
        "controllerExpandSecretRef",
        "nodePublishSecretRef",
        "nodeExpandSecretRef",
    ] {
        for (field, validator) in [
            ("name", names::validate_dns_subdomain as NameValidator),
            ("namespace", names::validate_dns_label),
        ] {
            let field_path = format_args!("{field_path}.{key}.{field}");
            match source[key][field].text() {
                _ if source[key].is_null() => {}
                "" => errs.required(field_path, ""),
                text => add_invalid(field_path, text, validator(text), errs),
            }
        }
    }
}

/// Validates a CSI driver name. The caller checks that it is not empty.
pub(crate) fn validate_csi_name(field_path: FieldPath<'_>, driver: &str, errs: &mut FieldErrors) {
    if driver.len() > 63 {
        errs.too_long(field_path, 63);
    }
    add_invalid(field_path, driver, names::validate_dns_subdomain(&driver.to_lowercase()), errs);
}

fn validate_secret_ref(
    field_path: FieldPath<'_>,
    s: &Value,
    kind: VolumeKind,
    errs: &mut FieldErrors,
) {
    let fields =
        if kind == VolumeKind::Persistent { &["name", "namespace"][..] } else { &["name"] };
    for field in fields.iter().filter(|field| !s.is_null() && s[**field].text().is_empty()) {
        errs.required(format!("{field_path}.{field}"), "");
    }
}

fn validate_projected_sources(
    field_path: FieldPath<'_>,
    projected: &Value,
    errs: &mut FieldErrors,
) {
    let mut paths = BTreeSet::new();
    for (i, source) in projected["sources"].items().iter().enumerate() {
        let source_path = format_args!("{field_path}.sources[{i}]");
        for key in ["secret", "configMap"] {
            let Some(s) = source.get(key) else { continue };
            if s["name"].text().is_empty() {
                errs.required(format!("{source_path}.{key}.name"), "");
            }

            validate_key_to_paths(format_args!("{source_path}.{key}"), s, errs);
            for item in s["items"].items() {
                record_unique_path(
                    &mut paths,
                    field_path,
                    item["path"].text(),
                    s["name"].text(),
                    errs,
                );
            }
        }

        for file in source["downwardAPI"]["items"].items() {
            validate_downward_api_file(format_args!("{source_path}.downwardAPI"), file, errs);
            let path = file["path"].text();
            record_unique_path(&mut paths, field_path, path, path, errs);
        }

        if let Some(token) = source.get("serviceAccountToken") {
            validate_token_projection(field_path, source_path, token, errs);
        }

        if let Some(bundle) = source.get("clusterTrustBundle") {
            validate_trust_bundle_projection(
                format_args!("{source_path}.clusterTrustBundle"),
                bundle,
                errs,
            );

            let path = bundle["path"].text();
            record_unique_path(&mut paths, field_path, path, path, errs);
        }

        if let Some(certificate) = source.get("podCertificate") {
            let source_path = format_args!("{source_path}.podCertificate");
            crate::validation::pod_certificate::validate_projection(source_path, certificate, errs);

            let fields = ["credentialBundlePath", "keyPath", "certificateChainPath"];
            if fields.iter().all(|field| certificate[*field].is_empty()) {
                let text = "specify at least one of credentialBundlePath, keyPath, and certificateChainPath";
                errs.required(source_path, text);
            }
            for field in fields.into_iter().filter(|field| !certificate[*field].is_empty()) {
                let path = certificate[field].text();
                validate_file_path(format_args!("{source_path}.{field}"), path, errs);
                record_unique_path(&mut paths, field_path, path, path, errs);
            }
        }

        if source.members().filter(|(_, s)| !s.is_null()).count() > 1 {
            errs.forbidden(source_path, "may not specify more than 1 volume type per source");
        }
    }
}

/// Records a projected file path and rejects duplicates.
fn record_unique_path<'p>(
    paths: &mut BTreeSet<&'p str>,
    field_path: FieldPath<'_>,
    path: &'p str,
    shown: &str,
    errs: &mut FieldErrors,
) {
    if !path.is_empty() && !paths.insert(path) {
        errs.invalid(field_path, shown, "conflicting duplicate paths");
    }
}

fn validate_token_projection(
    field_path: FieldPath<'_>,
    source_path: FieldPath<'_>,
    token: &Value,
    errs: &mut FieldErrors,
) {
    let path = format_args!("{source_path}.serviceAccountToken.expirationSeconds");
    let expiration_seconds = token["expirationSeconds"].as_int().unwrap_or(3600);
    if expiration_seconds < 600 {
        errs.invalid(path, expiration_seconds, "may not specify a duration less than 10 minutes");
    } else if expiration_seconds > 1 << 32 {
        errs.invalid(
            path,
            expiration_seconds,
            "may not specify a duration larger than 2^32 seconds",
        );
    }

    match token["path"].text() {
        "" => errs.required(format!("{field_path}.path"), ""),
        text => validate_file_path(format_args!("{field_path}.path"), text, errs),
    }
}

fn validate_trust_bundle_projection(
    field_path: FieldPath<'_>,
    bundle: &Value,
    errs: &mut FieldErrors,
) {
    match (bundle.get("name"), bundle.get("signerName")) {
        (Some(_), Some(_)) => {
            let text = "only one of name and signerName may be used";
            errs.invalid(field_path, crate::go_format::to_go_field_names(bundle), text);
        }
        (Some(n), None) => {
            if n.text().is_empty() {
                errs.required(format!("{field_path}.name"), "must be a valid object name");
            }

            if bundle.has("labelSelector") {
                let text = "labelSelector must be unset if name is specified";
                let shown = crate::go_format::to_go_field_names(&bundle["labelSelector"]);
                errs.invalid(format!("{field_path}.labelSelector"), shown, text);
            }
        }
        (None, Some(n)) if n.text().is_empty() => {
            errs.required(format!("{field_path}.signerName"), "must be a valid signer name");
        }
        (None, Some(_)) => {
            let selector = &bundle["labelSelector"];
            crate::validation::validate_label_selector(
                format_args!("{field_path}.labelSelector"),
                selector,
                errs,
            );
        }
        (None, None) => errs.required(field_path, "either name or signerName must be specified"),
    }

    match bundle["path"].text() {
        "" => errs.required(format!("{field_path}.path"), ""),
        text => validate_file_path(format_args!("{field_path}.path"), text, errs),
    }
}

fn validate_file_mode(field_path: FieldPath<'_>, v: &Value, errs: &mut FieldErrors) {
    if v.as_int().is_some_and(|n| !(0..=0o777).contains(&n)) {
        let text = "must be a number between 0 and 0777 (octal), both inclusive";
        errs.invalid(field_path, v.clone(), text);
    }
}

fn validate_key_to_paths(field_path: FieldPath<'_>, source: &Value, errs: &mut FieldErrors) {
    for (i, item) in source["items"].items().iter().enumerate() {
        let field_path = format_args!("{field_path}.items[{i}]");
        if item["key"].text().is_empty() {
            errs.required(format!("{field_path}.key"), "");
        }

        match item["path"].text() {
            "" => errs.required(format!("{field_path}.path"), ""),
            p => validate_file_path(format_args!("{field_path}.path"), p, errs),
        }

        validate_file_mode(format_args!("{field_path}.mode"), &item["mode"], errs);
    }
}

const VOLUME_FIELD_PATHS: [&str; 5] = [
    "metadata.annotations",
    "metadata.labels",
    "metadata.name",
    "metadata.namespace",
    "metadata.uid",
];

/// Validates a downward API file. Upstream reports errors without the item's index.
fn validate_downward_api_file(field_path: FieldPath<'_>, file: &Value, errs: &mut FieldErrors) {
    match file["path"].text() {
        "" => errs.required(format!("{field_path}.path"), ""),
        p => validate_file_path(format_args!("{field_path}.path"), p, errs),
    }

    match (file.has("fieldRef"), file.has("resourceFieldRef")) {
        (true, has_resource_field_ref) => {
            let field = format_args!("{field_path}.fieldRef");
            super::env::validate_field_ref(field, &file["fieldRef"], &VOLUME_FIELD_PATHS, errs);

            if has_resource_field_ref {
                let text = "fieldRef and resourceFieldRef can not be specified simultaneously";
                errs.invalid(field_path, "resource", text);
            }
        }
        (false, true) => {
            let field = format_args!("{field_path}.resourceFieldRef");
            super::env::validate_resource_field_ref(
                field,
                &file["resourceFieldRef"],
                ContainerName::Required,
                errs,
            );
        }
        (false, false) => {
            errs.required(field_path, "one of fieldRef and resourceFieldRef is required")
        }
    }

    validate_file_mode(format_args!("{field_path}.mode"), &file["mode"], errs);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error_fields(volume: Value, kind: VolumeKind) -> Vec<String> {
        let mut errs = FieldErrors::new();
        validate_volume_source(format_args!("v"), &volume, kind, &mut errs);
        errs.iter().map(|e| e.field.clone()).collect()
    }

    #[test]
    fn each_source_reports_required_fields() {
        for source in &VOLUME_SOURCES {
            let mut volume = Value::object();
            volume.set(source.0, Value::object());
            let sources = error_fields(volume, VolumeKind::Inline);
            let needs = matches!(source.0, "flocker" | "fc" | "quobyte") || !source.1.is_empty();
            assert_eq!(!sources.is_empty(), needs, "{} {sources:?}", source.0);
        }

        assert_eq!(error_fields(Value::object(), VolumeKind::Inline), ["v"]);
    }

    #[test]
    fn sources_are_validated_in_upstream_order() {
        let two = apimachinery::json!({"configMap": {"name": "c"}, "emptyDir": {}});
        assert_eq!(error_fields(two, VolumeKind::Inline), ["v.configMap"]);

        let cases = [
            (
                apimachinery::json!({"csi": {"driver": "d"}}),
                VolumeKind::Persistent,
                vec!["v.csi.volumeHandle"],
            ),
            (apimachinery::json!({"csi": {"driver": "d"}}), VolumeKind::Inline, vec![]),
            (
                apimachinery::json!({"fc": {"targetWWNs": ["a"], "lun": 300}}),
                VolumeKind::Persistent,
                vec!["v.fc.lun"],
            ),
            (
                apimachinery::json!({"projected": {"sources": [{"secret": {"name": "s", "items": [{"key": "k", "path": "../p"}]}}]}}),
                VolumeKind::Inline,
                vec!["v.projected.sources[0].secret.items[0].path"],
            ),
            (
                apimachinery::json!({"downwardAPI": {"items": [{"path": "..x", "fieldRef": {"apiVersion": "v1", "fieldPath": "metadata.labels"}}]}}),
                VolumeKind::Inline,
                vec!["v.downwardAPI.path"],
            ),
        ];

        for (volume, kind, expected) in cases {
            assert_eq!(error_fields(volume.clone(), kind), expected, "{volume}");
        }
    }
}
