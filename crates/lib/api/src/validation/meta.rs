//! Validation of `ObjectMeta` and `metav1.Condition`, shared by all kinds.
//!
//! Upstream: `k8s.io/apimachinery/pkg/api/validation`.

use std::collections::{BTreeSet, HashSet};

use collect_btree::CollectBTree as _;

use super::{FIELD_IMMUTABLE, FieldPath, add_invalid, validate_labels};
use crate::go_format::format_json_in_order;
use crate::resource::{NameRule, Resource};
use apimachinery::error::{FieldErrors, FieldReason};
use apimachinery::meta::split_api_version;
use apimachinery::value::Value;
use apimachinery::{meta, names};

/// Maximum total size of an object's annotations.
const MAX_ANNOTATIONS_BYTES: usize = 256 * 1024;

/// Maximum size of a condition's `reason`.
const MAX_REASON_BYTES: usize = 1024;
const MAX_MESSAGE_BYTES: usize = 32 * 1024;

/// Validates an object's metadata.
pub fn validate_object_meta(resource: &Resource, obj: &Value, errs: &mut FieldErrors) {
    validate_name(resource, obj, errs);
    validate_unnamed_metadata(resource, obj, errs);
    validate_finalizer_domains(resource, obj, errs);
}

/// The endpoint that an update is sent to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum UpdateTarget {
    Resource,
    Status,
}

/// One of upstream's two checks of metadata.
#[derive(Clone, Copy, Debug)]
enum MetadataCheck {
    /// `ValidateObjectMeta`.
    Content,
    /// `ValidateObjectMetaUpdate`.
    Change,
}

/// Returns the checks that upstream's validator of a kind repeats after the generic ones. Clients
/// see the errors of each as separate causes.
fn repeated_checks(resource: &Resource, target: UpdateTarget) -> &'static [MetadataCheck] {
    use MetadataCheck::{Change, Content};

    match resource.kind.as_ref() {
        _ if resource.custom => &[Change],
        "PodDisruptionBudget" => &[],
        "Event" if resource.group.is_empty() => &[],
        "CertificateSigningRequest" => &[Content, Change],
        "CronJob" if target == UpdateTarget::Status => &[],
        _ if target == UpdateTarget::Status => &[Change],
        _ if resource.group == "admissionregistration.k8s.io" => &[Content],
        _ if resource.group == "rbac.authorization.k8s.io" => &[Content, Change],
        "CSINode"
        | "EndpointSlice"
        | "FlowSchema"
        | "LimitRange"
        | "PriorityLevelConfiguration"
        | "VolumeAttachment" => &[Content],
        "PersistentVolume" => &[Content, Content],
        "ConfigMap"
        | "ControllerRevision"
        | "Endpoints"
        | "Ingress"
        | "IngressClass"
        | "PersistentVolumeClaim"
        | "Pod"
        | "Secret"
        | "ServiceAccount"
        | "VolumeAttributesClass" => &[Change, Content],
        "CSIStorageCapacity"
        | "DeviceClass"
        | "IPAddress"
        | "Job"
        | "Namespace"
        | "Node"
        | "ResourceClaim"
        | "ResourceClaimTemplate"
        | "RuntimeClass"
        | "StorageClass" => &[Content, Change],
        _ => &[Change],
    }
}

/// Validates the metadata of an updated object. Its name is immutable and not checked again.
pub(super) fn validate_updated_metadata(
    resource: &Resource,
    target: UpdateTarget,
    new: &Value,
    old: &Value,
    errs: &mut FieldErrors,
) {
    if meta::generate_name(new) != meta::generate_name(old) {
        validate_name(resource, new, errs);
    }

    let mut content_errors = FieldErrors::new();
    validate_unnamed_metadata(resource, new, &mut content_errors);
    let mut change_errors = FieldErrors::new();
    validate_object_meta_update(new, old, &mut change_errors);

    errs.extend(content_errors.clone());
    errs.extend(change_errors.clone());
    for check in repeated_checks(resource, target) {
        errs.extend(match check {
            MetadataCheck::Content => content_errors.clone(),
            MetadataCheck::Change => change_errors.clone(),
        });
        validate_finalizer_domains(resource, new, errs);
    }
}

fn validate_name(resource: &Resource, obj: &Value, errs: &mut FieldErrors) {
    let generate_name = meta::generate_name(obj);
    if !generate_name.is_empty() {
        // A prefix may end in a dash, so validate it with a stand-in for the random suffix.
        let masked = generate_name.strip_suffix('-').map(|p| format!("{p}a"));
        let text = masked.as_deref().unwrap_or(generate_name);
        add_invalid(
            format_args!("metadata.generateName"),
            generate_name,
            name_errors(resource, text),
            errs,
        );
    }

    match meta::name(obj) {
        "" => errs.required("metadata.name", "name or generateName is required"),
        n => add_invalid(format_args!("metadata.name"), n, name_errors(resource, n), errs),
    }
}

fn validate_unnamed_metadata(resource: &Resource, obj: &Value, errs: &mut FieldErrors) {
    let metadata = &obj["metadata"];
    let namespace = meta::namespace(obj);
    match (resource.namespaced, namespace) {
        (true, "") => errs.required("metadata.namespace", ""),
        (true, ns) => {
            add_invalid(format_args!("metadata.namespace"), ns, names::validate_dns_label(ns), errs)
        }
        (false, "") => {}
        (false, _) => errs.forbidden("metadata.namespace", "not allowed on this type"),
    }

    super::validate_non_negative(
        format_args!("metadata.generation"),
        &metadata["generation"],
        errs,
    );

    if !has_only_generated_job_labels(resource, obj) {
        validate_labels(format_args!("metadata.labels"), &metadata["labels"], errs);
    }
    validate_annotations(format_args!("metadata.annotations"), &metadata["annotations"], errs);
    validate_owner_references(&metadata["ownerReferences"], errs);
    validate_finalizers(metadata, errs);
}

/// Returns whether a Job's labels are a copy of the four that were generated for its template.
/// Upstream makes that copy after validation, and so reports their errors only for the template.
fn has_only_generated_job_labels(resource: &Resource, obj: &Value) -> bool {
    let labels = &obj["metadata"]["labels"];
    !resource.custom
        && resource.kind == "Job"
        && labels.members().count() == 4
        && *labels == obj["spec"]["template"]["metadata"]["labels"]
}

fn name_errors(resource: &Resource, text: &str) -> Vec<String> {
    match resource.name_rule {
        NameRule::Subdomain => names::validate_dns_subdomain(text),
        NameRule::Label => names::validate_dns_label(text),
        NameRule::PathSegment => names::validate_path_segment(text),
        NameRule::Ip | NameRule::KindSpecific => Vec::new(),
    }
}

fn validate_annotations(field_path: FieldPath<'_>, v: &Value, errs: &mut FieldErrors) {
    let mut total = 0;
    for (key, value) in v.members() {
        add_invalid(field_path, key, names::validate_qualified_name(&key.to_lowercase()), errs);
        total += key.len() + value.text().len();
    }

    if total > MAX_ANNOTATIONS_BYTES {
        errs.too_long(field_path, MAX_ANNOTATIONS_BYTES);
    }
}

fn validate_owner_references(v: &Value, errs: &mut FieldErrors) {
    let mut controller: Option<&Value> = None;
    for owner in v.items() {
        validate_owner_reference(owner, errs);
        if owner["controller"].as_bool() == Some(true) && !errs.is_full() {
            if let Some(first) = controller {
                let describe =
                    |owner: &Value| format!("{}/{}", owner["kind"].text(), owner["name"].text());
                let detail = format!(
                    "Only one reference can have Controller set to true. Found \"true\" in \
                     references for {} and {}",
                    describe(first),
                    describe(owner)
                );

                errs.push(
                    "metadata.ownerReferences",
                    FieldReason::InvalidAs(format_metadata(v), detail),
                );
            } else {
                controller = Some(owner);
            }
        }
    }
}

fn validate_owner_reference(owner: &Value, errs: &mut FieldErrors) {
    let path = "metadata.ownerReferences";
    let api_version = owner["apiVersion"].text();
    let (group, version) = split_api_version(api_version);
    let version = if api_version.matches('/').count() > 1 { "" } else { version };

    if version.is_empty() {
        errs.invalid(format!("{path}.apiVersion"), api_version, "version must not be empty");
    }

    for key in ["kind", "name", "uid"] {
        if owner[key].text().is_empty() {
            errs.invalid(format!("{path}.{key}"), "", "must not be empty");
        }
    }

    if group.is_empty() && version == "v1" && owner["kind"].text() == "Event" && !errs.is_full() {
        let message = "/v1, Kind=Event is disallowed from being an owner";
        errs.push(path, FieldReason::InvalidAs(format_metadata(owner), message.to_owned()));
    }
}

/// Validates the type and metadata of a resource embedded in a custom resource. `prefix` is
/// prepended to the field paths.
pub(crate) fn validate_embedded_resource(prefix: &str, v: &Value, errs: &mut FieldErrors) {
    for key in ["apiVersion", "kind"] {
        let field_path = format!("{prefix}{key}");
        let text = v[key].text();
        if v.get(key).is_none() {
            errs.required(field_path, "");
        } else if text.is_empty() {
            errs.invalid(field_path, text, "must not be empty");
        } else if key == "kind" {
            let detail = names::validate_dns1035_label(&text.to_lowercase()).join(",");
            if !detail.is_empty() {
                errs.invalid(
                    field_path,
                    text,
                    format!("may have mixed case, but should otherwise match: {detail}"),
                );
            }
        } else if text.matches('/').count() > 1 {
            errs.invalid(field_path, text, format!("unexpected GroupVersion string: {text}"));
        }
    }

    for error in embedded_metadata_errors(&v["metadata"]).iter() {
        errs.push(format_args!("{prefix}{}", error.field), error.reason.clone());
    }
}

/// Validates the metadata of an embedded resource, in which every field is optional.
fn embedded_metadata_errors(metadata: &Value) -> FieldErrors {
    let mut errs = FieldErrors::new();
    for key in ["generateName", "name", "namespace"] {
        let text = metadata[key].text();
        let messages = match key {
            _ if text.is_empty() => continue,
            "generateName" => names::validate_path_segment(&format!("{text}a")),
            "name" => names::validate_path_segment(text),
            _ => names::validate_dns_label(text),
        };
        add_invalid(format_args!("metadata.{key}"), text, messages, &mut errs);
    }

    let generation = &metadata["generation"];
    super::validate_non_negative(format_args!("metadata.generation"), generation, &mut errs);
    validate_labels(format_args!("metadata.labels"), &metadata["labels"], &mut errs);
    validate_annotations(format_args!("metadata.annotations"), &metadata["annotations"], &mut errs);
    validate_owner_references(&metadata["ownerReferences"], &mut errs);

    for finalizer in metadata["finalizers"].items().iter().map(Value::text) {
        let messages = names::validate_qualified_name(finalizer);
        add_invalid(format_args!("metadata.finalizers"), finalizer, messages, &mut errs);
    }
    errs
}

/// Validates the labels and annotations that a conversion webhook returned.
pub fn validate_converted_metadata(metadata: &Value) -> FieldErrors {
    let mut errs = FieldErrors::new();
    validate_labels(format_args!("metadata.labels"), &metadata["labels"], &mut errs);
    // The singular is upstream's.
    validate_annotations(format_args!("metadata.annotation"), &metadata["annotations"], &mut errs);
    errs
}

/// Validates template metadata, which may have only labels and annotations.
pub(super) fn validate_template_meta(
    field_path: FieldPath<'_>,
    metadata: &Value,
    errs: &mut FieldErrors,
) {
    validate_annotations(format_args!("{field_path}.annotations"), &metadata["annotations"], errs);
    validate_labels(format_args!("{field_path}.labels"), &metadata["labels"], errs);

    for (key, _) in metadata.members() {
        if !matches!(key, "annotations" | "labels" | "creationTimestamp") {
            errs.forbidden(format_args!("{field_path}.{key}"), "cannot be set");
        }
    }
}

/// Validates a list of `metav1.Condition`.
pub(super) fn validate_conditions(field_path: FieldPath<'_>, list: &Value, errs: &mut FieldErrors) {
    let mut seen = HashSet::new();
    for (i, condition) in list.items().iter().enumerate() {
        let field_path = format_args!("{field_path}[{i}]");
        let kind = condition["type"].text();
        if !seen.insert(kind) {
            errs.duplicate(format_args!("{field_path}.type"), kind);
        }

        add_invalid(
            format_args!("{field_path}.type"),
            kind,
            names::validate_qualified_name(kind),
            errs,
        );

        let field = format_args!("{field_path}.status");
        let supported = ["False", "True", "Unknown"];
        super::validate_enum(field, &condition["status"], &supported, errs);

        let generation = &condition["observedGeneration"];
        if let Some(generation @ ..0) = generation.as_int() {
            let detail = "must be greater than or equal to zero";
            errs.invalid(format_args!("{field_path}.observedGeneration"), generation, detail);
        }

        if condition["lastTransitionTime"].text().is_empty() {
            errs.required(format_args!("{field_path}.lastTransitionTime"), "");
        }

        match condition["reason"].text() {
            "" => errs.required(format_args!("{field_path}.reason"), ""),
            text => {
                add_invalid(
                    format_args!("{field_path}.reason"),
                    text,
                    names::validate_condition_reason(text),
                    errs,
                );
            }
        }

        for (key, max) in [("reason", MAX_REASON_BYTES), ("message", MAX_MESSAGE_BYTES)] {
            if condition[key].text().len() > max {
                errs.too_long(format_args!("{field_path}.{key}"), max);
            }
        }
    }
}

/// The order of metadata fields in upstream's structs. Other fields follow by name.
const METADATA_FIELD_ORDER: &[&str] = &[
    "manager",
    "operation",
    "apiVersion",
    "time",
    "fieldsType",
    "fieldsV1",
    "subresource",
    "kind",
    "name",
    "generateName",
    "namespace",
    "selfLink",
    "uid",
    "resourceVersion",
    "generation",
    "creationTimestamp",
    "deletionTimestamp",
    "deletionGracePeriodSeconds",
    "labels",
    "annotations",
    "ownerReferences",
    "finalizers",
    "managedFields",
    "controller",
    "blockOwnerDeletion",
];

/// Formats a part of the metadata as upstream's messages do: as JSON in struct field order.
pub(crate) fn format_metadata(v: &Value) -> String {
    format_json_in_order(v, METADATA_FIELD_ORDER)
}

/// Validates a finalizer name, which must be standard or domain-qualified. Upstream reports one
/// error on the list and the other on the item.
pub(super) fn validate_finalizer_name(
    list: FieldPath<'_>,
    item: FieldPath<'_>,
    text: &str,
    errs: &mut FieldErrors,
) {
    add_invalid(list, text, names::validate_qualified_name(text), errs);
    validate_finalizer_domain(item, text, errs);
}

fn validate_finalizer_domain(item: FieldPath<'_>, text: &str, errs: &mut FieldErrors) {
    let is_standard = matches!(text, "kubernetes" | "orphan" | "foregroundDeletion");
    if !text.contains('/') && !is_standard {
        let detail = "name is neither a standard finalizer name nor is it fully qualified";
        errs.invalid(item, text, detail);
    }
}

fn validate_finalizer_domains(resource: &Resource, obj: &Value, errs: &mut FieldErrors) {
    // These groups require only a qualified name, with or without a domain.
    let lenient = [
        "admissionregistration",
        "apiextensions",
        "apiregistration",
        "coordination",
        "node",
        "policy",
    ];
    let is_core_event = resource.group.is_empty() && resource.kind == "Event";
    if resource.custom
        || is_core_event
        || lenient.contains(&resource.group.trim_end_matches(".k8s.io"))
    {
        return;
    }

    for (i, name) in meta::finalizers(obj).enumerate() {
        validate_finalizer_domain(format_args!("metadata.finalizers[{i}]"), name, errs);
    }
}

fn validate_finalizers(metadata: &Value, errs: &mut FieldErrors) {
    for name in metadata["finalizers"].items().iter().map(Value::text) {
        let messages = names::validate_qualified_name(name);
        add_invalid(format_args!("metadata.finalizers"), name, messages, errs);
    }

    let has_finalizer = |f: &str| metadata["finalizers"].items().iter().any(|x| x.text() == f);
    if has_finalizer("orphan") && has_finalizer("foregroundDeletion") {
        errs.invalid(
            "metadata.finalizers",
            metadata["finalizers"].clone(),
            "finalizer orphan and foregroundDeletion cannot be both set",
        );
    }
}

/// Validates a metadata update against the old object.
pub fn validate_object_meta_update(new: &Value, old: &Value, errs: &mut FieldErrors) {
    let new_meta = &new["metadata"];
    let old_meta = &old["metadata"];

    if meta::deletion_timestamp(old).is_some() {
        let existing: BTreeSet<&str> = meta::finalizers(old).collect_set();
        let added: BTreeSet<String> = meta::finalizers(new)
            .filter(|f| !existing.contains(f))
            .map(|f| format!("{f:?}"))
            .collect_set();

        if !added.is_empty() {
            errs.forbidden(
                "metadata.finalizers",
                format!(
                    "no new finalizers can be added if the object is being deleted, found new finalizers \
                     []string{{{}}}",
                    Vec::from_iter(added).join(", ")
                ),
            );
        }
    }

    if new_meta["generation"].as_int() < old_meta["generation"].as_int() {
        errs.invalid(
            "metadata.generation",
            new_meta["generation"].clone(),
            "must not be decremented",
        );
    }

    for key in [
        "name",
        "namespace",
        "uid",
        "creationTimestamp",
        "deletionTimestamp",
        "deletionGracePeriodSeconds",
    ] {
        if new_meta[key] != old_meta[key] && !(new_meta[key].is_empty() && old_meta[key].is_empty())
        {
            errs.invalid(format!("metadata.{key}"), new_meta[key].clone(), FIELD_IMMUTABLE);
        }
    }

    validate_labels(format_args!("metadata.labels"), &new_meta["labels"], errs);
    validate_annotations(format_args!("metadata.annotations"), &new_meta["annotations"], errs);
    validate_owner_references(&new_meta["ownerReferences"], errs);
}
