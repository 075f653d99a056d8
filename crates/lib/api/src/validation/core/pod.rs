//! Validation of pods and pod specs.
//!
//! Upstream: `ValidatePodSpec` in `pkg/apis/core/validation`.

use std::cell::LazyCell;
use std::collections::BTreeSet;

use collect_btree::CollectBTree as _;

use super::affinity::{
    validate_affinity, validate_tolerations, validate_topology_spread_constraints,
};
use super::container::{
    ContainerList, PodContext, validate_containers, validate_ephemeral_containers,
    validate_host_port_conflicts,
};
use super::paths::validate_descending_path;
use super::resources::{self, validate_container_resources};
use super::security_context::{
    validate_host_users, validate_os_fields, validate_pod_security_context,
};
use super::volumes::validate_volumes;
use crate::validation::{
    FieldPath, add_invalid, field_values, ip, validate_labels, validate_required_enum,
};
use apimachinery::error::FieldErrors;
use apimachinery::quantity::Quantity;
use apimachinery::value::Value;
use apimachinery::{meta, names};

pub(super) fn validate_pod_create(new: &Value, errs: &mut FieldErrors) {
    let pod_spec = &new["spec"];
    validate_pod_metadata_and_spec(new, errs);

    if !pod_spec["ephemeralContainers"].is_empty() {
        errs.forbidden("spec.ephemeralContainers", "cannot be set on create");
    }

    if !pod_spec["nodeName"].text().is_empty() && !pod_spec["schedulingGates"].is_empty() {
        let text = "cannot be set until all schedulingGates have been cleared";
        errs.forbidden("spec.nodeName", text);
    }
}

/// Validates a Pod's spec and the pod-only rules that do not apply to templates. Used on both
/// create and update.
pub(crate) fn validate_pod_metadata_and_spec(new: &Value, errs: &mut FieldErrors) {
    validate_pod_annotations(format_args!("metadata.annotations"), new, &new["spec"], errs);
    validate_pod_spec(format_args!("spec"), &new["spec"], SpecOwner::Pod(meta::name(new)), errs);
    validate_pod_only_fields(new, errs);
}

fn validate_pod_only_fields(new: &Value, errs: &mut FieldErrors) {
    let pod_spec = &new["spec"];

    if !pod_spec["serviceAccountName"].text().is_empty() {
        return;
    }

    for (i, volume) in pod_spec["volumes"].items().iter().enumerate() {
        for (j, source) in volume["projected"]["sources"].items().iter().enumerate() {
            if source.has("serviceAccountToken") {
                errs.forbidden(
                    format!("spec.volumes[{i}].projected.sources[{j}].serviceAccountToken"),
                    "must not be specified when serviceAccountName is not set",
                );
            }
        }
    }
}

const DELETION_COST_ANNOTATION: &str = "controller.kubernetes.io/pod-deletion-cost";
const APP_ARMOR_ANNOTATION_PREFIX: &str = "container.apparmor.security.beta.kubernetes.io/";
const SECCOMP_POD_ANNOTATION: &str = "seccomp.security.alpha.kubernetes.io/pod";
const SECCOMP_CONTAINER_ANNOTATION_PREFIX: &str = "container.seccomp.security.alpha.kubernetes.io/";
pub(crate) const MIRROR_POD_ANNOTATION: &str = "kubernetes.io/config.mirror";

/// Validates the annotations of a pod or template that the server interprets.
pub(crate) fn validate_pod_annotations(
    field_path: FieldPath<'_>,
    pod_or_template: &Value,
    spec: &Value,
    errs: &mut FieldErrors,
) {
    if let Some(cost) = meta::annotation(pod_or_template, DELETION_COST_ANNOTATION)
        && (cost.parse::<i32>().is_err()
            || cost.starts_with('+')
            || (cost.len() > 1 && cost.starts_with('0')))
    {
        errs.invalid(
            format!("{field_path}[{DELETION_COST_ANNOTATION}]"),
            cost,
            "must be a 32bit integer",
        );
    }

    if let Some(mirror) = meta::annotation(pod_or_template, MIRROR_POD_ANNOTATION)
        && !mirror.is_empty()
        && spec["nodeName"].text().is_empty()
    {
        let text = "must set spec.nodeName if mirror pod annotation is set";
        errs.invalid(format!("{field_path}[{MIRROR_POD_ANNOTATION}]"), mirror, text);
    }

    validate_profile_annotations(field_path, pod_or_template, spec, errs);
}

/// Validates the legacy AppArmor and seccomp annotations.
fn validate_profile_annotations(
    field_path: FieldPath<'_>,
    pod_or_template: &Value,
    spec: &Value,
    errs: &mut FieldErrors,
) {
    // Only pods with legacy annotations need the container names.
    let names = LazyCell::new(|| {
        let lists = ["containers", "initContainers", "ephemeralContainers"];
        let containers = lists.iter().flat_map(|list| spec[*list].items());
        containers.map(|container| container["name"].text()).collect_set()
    });

    for (key, profile) in pod_or_template["metadata"]["annotations"].members() {
        let profile = profile.text();
        let localhost_path = profile.strip_prefix("localhost/");
        if let Some(container) = key.strip_prefix(APP_ARMOR_ANNOTATION_PREFIX) {
            if !names.contains(container) {
                errs.invalid(format!("{field_path}[{key}]"), container, "container not found");
            }

            if localhost_path.is_none() && !matches!(profile, "" | "runtime/default" | "unconfined")
            {
                let text = format!("invalid AppArmor profile name: {profile:?}");
                errs.invalid(format!("{field_path}[{key}]"), profile, text);
            }
        } else if key == SECCOMP_POD_ANNOTATION
            || key.starts_with(SECCOMP_CONTAINER_ANNOTATION_PREFIX)
        {
            let field_path = format_args!("{field_path}.{key}");
            if let Some(path) = localhost_path {
                validate_descending_path(field_path, path, errs);
            } else if !matches!(profile, "runtime/default" | "docker/default" | "unconfined") {
                errs.invalid(field_path, profile, "must be a valid seccomp profile");
            }
        }
    }
}

/// Validates that an update does not change the mirror pod or AppArmor annotations.
pub(crate) fn validate_pod_annotation_update(new: &Value, old: &Value, errs: &mut FieldErrors) {
    let new_annotations = &new["metadata"]["annotations"];
    let old_annotations = &old["metadata"]["annotations"];
    let protected_kind = |key: &str| match key {
        MIRROR_POD_ANNOTATION => Some("mirror pod annotation"),
        _ => key.starts_with(APP_ARMOR_ANNOTATION_PREFIX).then_some("AppArmor annotations"),
    };

    let mut forbid = |key: &str, verb: &str| {
        if let Some(description) = protected_kind(key) {
            errs.forbidden(
                format!("metadata.annotations[{key}]"),
                format!("may not {verb} {description}"),
            );
        }
    };

    for (key, _) in old_annotations.members().filter(|(key, v)| new_annotations.get(key) != Some(v))
    {
        forbid(key, "remove or update");
    }

    for (key, _) in new_annotations.members().filter(|(key, _)| !old_annotations.has(key)) {
        forbid(key, "add");
    }

    validate_pod_annotations(format_args!("metadata.annotations"), new, &new["spec"], errs);
}

/// Whether a spec belongs to a Pod or a template. Some rules are more lenient for templates.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SpecOwner<'a> {
    /// A Pod with this name.
    Pod(&'a str),
    Template,
}

/// Validates the pod spec of a template.
pub fn validate_template_pod_spec(path: FieldPath<'_>, pod_spec: &Value, errs: &mut FieldErrors) {
    validate_pod_spec(path, pod_spec, SpecOwner::Template, errs);
    if !pod_spec["ephemeralContainers"].is_empty() {
        let text = "ephemeral containers not allowed in pod template";
        errs.forbidden(format!("{path}.ephemeralContainers"), text);
    }
}

fn validate_pod_spec(
    path: FieldPath<'_>,
    pod_spec: &Value,
    owner: SpecOwner<'_>,
    errs: &mut FieldErrors,
) {
    let pod_name = if let SpecOwner::Pod(name) = owner { name } else { "" };
    let volumes =
        validate_volumes(format_args!("{path}.volumes"), &pod_spec["volumes"], pod_name, errs);
    validate_pod_resource_claims(path, pod_spec, errs);

    let claims = field_values(pod_spec["resourceClaims"].items(), "name");
    let ctx = PodContext {
        volumes: &volumes,
        claims: &claims,
        spec: pod_spec,
        is_pod: owner != SpecOwner::Template,
    };

    validate_container_lists(path, &ctx, errs);
    validate_host_port_conflicts(
        format_args!("{path}.containers"),
        pod_spec["containers"].items(),
        errs,
    );

    for c in pod_spec["initContainers"].items() {
        validate_host_port_conflicts(
            format_args!("{path}.initContainers"),
            std::slice::from_ref(c),
            errs,
        );
    }

    validate_pod_level_resources(path, pod_spec, errs);
    validate_host_network_ports(path, pod_spec, owner != SpecOwner::Template, errs);
    validate_required_enum(
        format_args!("{path}.restartPolicy"),
        &pod_spec["restartPolicy"],
        &["Always", "OnFailure", "Never"],
        errs,
    );

    let dns_policies = ["ClusterFirstWithHostNet", "ClusterFirst", "Default", "None"];
    validate_required_enum(
        format_args!("{path}.dnsPolicy"),
        &pod_spec["dnsPolicy"],
        &dns_policies,
        errs,
    );
    validate_labels(format_args!("{path}.nodeSelector"), &pod_spec["nodeSelector"], errs);
    validate_pod_security_context(format_args!("{path}.securityContext"), pod_spec, errs);
    validate_affinity(format_args!("{path}.affinity"), &pod_spec["affinity"], errs);
    validate_dns_config(path, pod_spec, errs);
    validate_gates(path, pod_spec, errs);

    validate_topology_spread_constraints(
        format_args!("{path}.topologySpreadConstraints"),
        &pod_spec["topologySpreadConstraints"],
        errs,
    );

    validate_host_users(path, pod_spec, errs);
    validate_hostname_override(format_args!("{path}.hostnameOverride"), pod_spec, errs);
    validate_names(path, pod_spec, ["serviceAccountName", "nodeName"], errs);
    validate_active_deadline(path, pod_spec, errs);
    validate_names(path, pod_spec, ["hostname", "subdomain"], errs);
    validate_tolerations(format_args!("{path}.tolerations"), &pod_spec["tolerations"], errs);
    validate_host_aliases(path, pod_spec, errs);
    validate_names(path, pod_spec, ["priorityClassName", "runtimeClassName"], errs);
    validate_preemption_overhead_and_os(path, pod_spec, errs);
}

fn validate_preemption_overhead_and_os(
    path: FieldPath<'_>,
    pod_spec: &Value,
    errs: &mut FieldErrors,
) {
    if pod_spec.has("preemptionPolicy") {
        let policies = ["PreemptLowerPriority", "Never"];
        validate_required_enum(
            format_args!("{path}.preemptionPolicy"),
            &pod_spec["preemptionPolicy"],
            &policies,
            errs,
        );
    }

    if pod_spec.has("overhead") {
        let mut overhead = Value::object();
        overhead.set("limits", pod_spec["overhead"].clone());
        validate_container_resources(format_args!("{path}.overhead"), &overhead, errs);
    }

    if pod_spec["os"].get("name").is_some_and(|n| !n.text().is_empty()) {
        validate_required_enum(
            format_args!("{path}.os"),
            &pod_spec["os"]["name"],
            &["linux", "windows"],
            errs,
        );
    } else if pod_spec.has("os") {
        errs.required(format!("{path}.os.name"), "");
    }

    validate_os_fields(path, pod_spec, errs);
}

/// Validates the app, init and ephemeral containers, whose names share one namespace.
fn validate_container_lists(path: FieldPath<'_>, ctx: &PodContext<'_>, errs: &mut FieldErrors) {
    let pod_spec = ctx.spec;
    let mut names = BTreeSet::new();
    let containers = pod_spec["containers"].items();
    if containers.is_empty() {
        errs.required(format!("{path}.containers"), "");
    }

    validate_containers(
        format_args!("{path}.containers"),
        containers,
        ctx,
        &mut names,
        ContainerList::App,
        errs,
    );
    validate_containers(
        format_args!("{path}.initContainers"),
        pod_spec["initContainers"].items(),
        ctx,
        &mut names,
        ContainerList::Init,
        errs,
    );

    validate_ephemeral_containers(format_args!("{path}.ephemeralContainers"), ctx, &names, errs);
}

/// Validates optional fields that hold a host name or the name of another object.
fn validate_names(path: FieldPath<'_>, pod_spec: &Value, keys: [&str; 2], errs: &mut FieldErrors) {
    for key in keys {
        let Some(name) = pod_spec[key].as_str() else { continue };
        let messages = match key {
            "hostname" | "subdomain" => names::validate_dns_label(name),
            _ => names::validate_dns_subdomain(name),
        };
        add_invalid(format_args!("{path}.{key}"), name, messages, errs);
    }
}

/// Validates `hostnameOverride`.
fn validate_hostname_override(field_path: FieldPath<'_>, pod_spec: &Value, errs: &mut FieldErrors) {
    let Some(text) = pod_spec["hostnameOverride"].as_str() else { return };
    for key in ["setHostnameAsFQDN", "hostNetwork"] {
        if pod_spec[key].as_bool() == Some(true) {
            errs.forbidden(field_path, format!("may not be specified when {key} is true"));
        }
    }

    if text.len() > MAX_HOSTNAME_LEN {
        errs.too_long(field_path, MAX_HOSTNAME_LEN);
    }

    add_invalid(field_path, text, names::validate_dns_subdomain(text), errs);
}

fn validate_gates(path: FieldPath<'_>, pod_spec: &Value, errs: &mut FieldErrors) {
    for (i, gate) in pod_spec["readinessGates"].items().iter().enumerate() {
        let n = gate["conditionType"].text();
        add_invalid(
            format_args!("{path}.readinessGates[{i}].conditionType"),
            n,
            names::validate_qualified_name(n),
            errs,
        );
    }

    let mut gates = BTreeSet::new();
    for (i, gate) in pod_spec["schedulingGates"].items().iter().enumerate() {
        let field_path = format_args!("{path}.schedulingGates[{i}]");
        let n = gate["name"].text();
        add_invalid(field_path, n, names::validate_qualified_name(n), errs);

        if !gates.insert(n) {
            errs.duplicate(field_path, n);
        }
    }
}

fn validate_host_aliases(path: FieldPath<'_>, pod_spec: &Value, errs: &mut FieldErrors) {
    for (i, a) in pod_spec["hostAliases"].items().iter().enumerate() {
        ip::validate_ip(format_args!("{path}.hostAliases[{i}].ip"), a["ip"].text(), errs);
        for (j, h) in a["hostnames"].items().iter().enumerate() {
            let field_path = format_args!("{path}.hostAliases[{i}].hostnames[{j}]");
            add_invalid(field_path, h.text(), names::validate_dns_subdomain(h.text()), errs);
        }
    }
}

const MAX_HOSTNAME_LEN: usize = 64;

fn validate_active_deadline(path: FieldPath<'_>, pod_spec: &Value, errs: &mut FieldErrors) {
    if let Some(n) = pod_spec["activeDeadlineSeconds"].as_int()
        && !(1..=i64::from(i32::MAX)).contains(&n)
    {
        errs.invalid(
            format!("{path}.activeDeadlineSeconds"),
            n,
            format!("must be between 1 and {}, inclusive", i32::MAX),
        );
    }
}

fn validate_dns_config(path: FieldPath<'_>, pod_spec: &Value, errs: &mut FieldErrors) {
    let config = &pod_spec["dnsConfig"];
    let servers = config["nameservers"].items();
    if pod_spec["dnsPolicy"].text() == "None" && servers.is_empty() {
        let (field_path, text) = match config.is_null() {
            true => ("dnsConfig", "must provide `dnsConfig` when `dnsPolicy` is None"),
            false => (
                "dnsConfig.nameservers",
                "must provide at least one DNS nameserver when `dnsPolicy` is None",
            ),
        };
        errs.required(format!("{path}.{field_path}"), text);
        return;
    }

    if servers.len() > 3 {
        errs.invalid(
            format!("{path}.dnsConfig.nameservers"),
            config["nameservers"].clone(),
            "must not have more than 3 nameservers",
        );
    }

    for (i, n) in servers.iter().enumerate() {
        ip::validate_ip(format_args!("{path}.dnsConfig.nameservers[{i}]"), n.text(), errs);
    }

    let searches = config["searches"].items();
    let mut require = |holds: bool, text: &str| {
        if !holds {
            errs.invalid(format!("{path}.dnsConfig.searches"), config["searches"].clone(), text);
        }
    };

    let search_list_chars =
        searches.iter().map(|pod_spec| pod_spec.text().len() + 1).sum::<usize>();
    require(searches.len() <= 32, "must not have more than 32 search paths");

    let text = "must not have more than 2048 characters (including spaces) in the search list";
    // `search_list_chars` counts a space after every entry, including the last, so it may be one
    // above the limit of 2048.
    require(search_list_chars <= 2049, text);

    for (i, search) in searches.iter().enumerate() {
        // A trailing dot is allowed, and a single dot means no search domain.
        let text = search.text().strip_suffix('.').unwrap_or(search.text());
        if search.text() != "." {
            let messages = names::validate_search_domain(text);
            add_invalid(format_args!("{path}.dnsConfig.searches[{i}]"), text, messages, errs);
        }
    }

    for (i, o) in config["options"].items().iter().enumerate() {
        if o["name"].text().is_empty() {
            errs.required(format!("{path}.dnsConfig.options[{i}]"), "must not be empty");
        }
    }
}

fn validate_pod_resource_claims(path: FieldPath<'_>, pod_spec: &Value, errs: &mut FieldErrors) {
    let mut names = BTreeSet::new();
    for (i, c) in pod_spec["resourceClaims"].items().iter().enumerate() {
        let field_path = format_args!("{path}.resourceClaims[{i}]");
        let n = c["name"].text();
        if n.is_empty() {
            errs.required(format!("{field_path}.name"), "");
        } else if !names.insert(n) {
            errs.duplicate(format!("{field_path}.name"), n);
        } else {
            add_invalid(format_args!("{field_path}.name"), n, names::validate_dns_label(n), errs);
        }

        match (c.has("resourceClaimName"), c.has("resourceClaimTemplateName")) {
            (true, true) => errs.invalid(
                field_path,
                crate::go_format::to_go_field_names(c),
                "at most one of `resourceClaimName` or `resourceClaimTemplateName` may be \
                 specified",
            ),
            (false, false) => errs.invalid(
                field_path,
                crate::go_format::to_go_field_names(c),
                "must specify one of: `resourceClaimName`, `resourceClaimTemplateName`",
            ),
            _ => {}
        }

        for key in ["resourceClaimName", "resourceClaimTemplateName"] {
            if let Some(source_name) = c.get(key).map(Value::text) {
                add_invalid(
                    format_args!("{field_path}.{key}"),
                    source_name,
                    names::validate_dns_subdomain(source_name),
                    errs,
                );
            }
        }
    }
}

/// With `hostNetwork`, requires `hostPort` to equal `containerPort`.
fn validate_host_network_ports(
    path: FieldPath<'_>,
    pod_spec: &Value,
    is_pod: bool,
    errs: &mut FieldErrors,
) {
    if pod_spec["hostNetwork"].as_bool() != Some(true) {
        return;
    }

    for (i, c) in pod_spec["containers"].items().iter().enumerate() {
        for (j, p) in c["ports"].items().iter().enumerate() {
            let host_port = p["hostPort"].as_int().unwrap_or(0);
            if (is_pod || host_port != 0) && host_port != p["containerPort"].as_int().unwrap_or(0) {
                let field_path = format_args!("{path}.containers[{i}].ports[{j}].hostPort");
                errs.invalid(
                    field_path,
                    host_port,
                    "must match `containerPort` when `hostNetwork` is true",
                );
            }
        }
    }
}

/// Validates `overhead` and pod-level resources, which must cover those of the containers.
fn validate_pod_level_resources(path: FieldPath<'_>, pod_spec: &Value, errs: &mut FieldErrors) {
    let field_path = format_args!("{path}.resources");
    let pod_level = &pod_spec["resources"];
    if pod_level.is_null() {
        return;
    }
    if pod_spec["os"]["name"].text() == "windows" {
        return errs.forbidden(field_path, "may not be set for a windows pod");
    }

    if pod_level.has("claims") {
        let text = "claims may not be set for Resources at pod-level";
        errs.forbidden(format!("{field_path}.claims"), text);
    }

    resources::validate_pod_resources(field_path, pod_level, errs);
    let parse = |v: &Value| v.as_str().and_then(|text| Quantity::parse(text).ok());
    for field_name in ["requests", "limits"] {
        let sums = component_helpers::quota::containers_total(pod_spec, field_name);

        // Container limits may add up to more than the pod's limit, except for huge pages.
        for (key, sum) in
            sums.iter().filter(|(key, _)| field_name == "requests" || key.starts_with("hugepages-"))
        {
            let v = &pod_level[field_name][key.as_str()];
            if parse(v).is_some_and(|pod_value| *sum > pod_value) {
                let detail = format!(
                    "must be greater than or equal to aggregate container {field_name} of {sum}"
                );
                errs.invalid(format!("{field_path}.{field_name}[{key}]"), v.clone(), detail);
            }
        }
    }

    for (i, c) in pod_spec["containers"].items().iter().enumerate() {
        for (key, v) in c["resources"]["limits"].members() {
            let pod_value = parse(&pod_level["limits"][key]);
            if let (Some(limit), Some(pod_value)) = (parse(v), pod_value)
                && limit > pod_value
            {
                let field = format_args!("{field_path}.containers[{i}][{key}].limits");
                let detail = format!("must be less than or equal to pod limits of {pod_value}");
                errs.invalid(field, v.clone(), detail);
            }
        }
    }
}

/// Validates the template of a workload.
pub(crate) fn validate_pod_template_spec(
    path: FieldPath<'_>,
    template: &Value,
    errs: &mut FieldErrors,
) {
    validate_labels(format_args!("{path}.labels"), &template["metadata"]["labels"], errs);
    let field_path = format_args!("{path}.annotations");
    for (key, _) in template["metadata"]["annotations"].members() {
        add_invalid(field_path, key, names::validate_qualified_name(&key.to_lowercase()), errs);
    }

    validate_pod_annotations(field_path, template, &template["spec"], errs);
    validate_template_pod_spec(format_args!("{path}.spec"), &template["spec"], errs);
}
