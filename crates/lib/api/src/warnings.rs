//! API warnings for valid objects: deprecated fields, shadowed values and overlapping definitions.
//!
//! Upstream: `pkg/api/pod/warnings.go` and each strategy's `WarningsOnCreate`.

pub(crate) mod volume_paths;

use std::collections::{BTreeMap, BTreeSet};

use crate::{apparmor, x509};
use apimachinery::error::FieldPath;
use apimachinery::meta;
use apimachinery::quantity::Quantity;
use apimachinery::value::Value;

/// Collects the warnings for a Pod. Updates are skipped, because they mostly come from controllers.
pub fn pod_warnings(new: &Value, old: Option<&Value>, out: &mut Vec<String>) {
    warn_name_not_dns_label("the Pod's hostname", new, old, out);
    if old.is_none() {
        warn_pod_spec_and_meta(format_args!(""), new, out);
    }
}

/// Collects the warnings for a workload's `spec.template`, on create or if the generation changed.
pub fn workload_warnings(new: &Value, old: Option<&Value>, out: &mut Vec<String>) {
    if is_new_generation(new, old) {
        warn_pod_spec_and_meta(format_args!("spec.template."), &new["spec"]["template"], out);
    }
}

/// Like `workload_warnings`, for a workload whose pods are named after it.
pub fn named_workload_warnings(new: &Value, old: Option<&Value>, out: &mut Vec<String>) {
    warn_name_not_dns_label(POD_NAMES_AND_HOSTNAMES, new, old, out);
    workload_warnings(new, old, out);
}

const POD_NAMES_AND_HOSTNAMES: &str = "Pod names and hostnames";

fn warn_name_not_dns_label(used_in: &str, new: &Value, old: Option<&Value>, out: &mut Vec<String>) {
    let messages = apimachinery::names::validate_dns_label(meta::name(new));
    if old.is_none() && !messages.is_empty() {
        out.push(format!(
            "metadata.name: this is used in {used_in}, which can result in surprising behavior; a DNS label is \
             recommended: [{}]",
            messages.join(" ")
        ));
    }
}

/// Warns about a TLS Secret whose certificate and key cannot be used together.
pub fn secret_warnings(new: &Value, _: Option<&Value>, out: &mut Vec<String>) {
    let data = &new["data"];
    if new["type"].text() == "kubernetes.io/tls"
        && let Err(error) = x509::check_key_pair(data["tls.crt"].text(), data["tls.key"].text())
    {
        out.push(error.to_string());
    }
}

/// Collects the warnings for a PodTemplate.
pub fn pod_template_warnings(new: &Value, old: Option<&Value>, out: &mut Vec<String>) {
    if is_new_generation(new, old) {
        warn_pod_spec_and_meta(format_args!("template."), &new["template"], out);
    }
}

fn is_new_generation(new: &Value, old: Option<&Value>) -> bool {
    old.is_none_or(|old| meta::generation(old) != meta::generation(new))
}

/// Collects the warnings for a DaemonSet, on create or if its template changed.
pub fn daemon_set_warnings(new: &Value, old: Option<&Value>, out: &mut Vec<String>) {
    if old.is_none_or(|old| old["spec"]["template"] != new["spec"]["template"]) {
        workload_warnings(new, old, out);
    }
}

/// Collects the warnings for a StatefulSet.
pub fn stateful_set_warnings(new: &Value, old: Option<&Value>, out: &mut Vec<String>) {
    workload_warnings(new, old, out);

    // Upstream reports a different path on update.
    let suffix = if old.is_some() { ".Spec" } else { "" };
    for (i, claim) in new["spec"]["volumeClaimTemplates"].items().iter().enumerate() {
        warn_pvc_spec(format_args!("spec.volumeClaimTemplates[{i}]{suffix}"), &claim["spec"], out);
    }

    let limit = &new["spec"]["revisionHistoryLimit"];
    if limit.as_int().is_some_and(|n| n < 0) {
        out.push(
            "spec.revisionHistoryLimit: a negative value retains all historical revisions; a \
             value >= 0 is recommended"
                .to_owned(),
        );
    }
}

/// Collects the warnings for a PersistentVolumeClaim.
pub fn pvc_warnings(new: &Value, _: Option<&Value>, out: &mut Vec<String>) {
    let key = "volume.beta.kubernetes.io/storage-class";
    if meta::annotation(new, key).is_some() {
        out.push(format!(
            "metadata.annotations[{key}]: deprecated since v1.8; use \"storageClassName\" \
             attribute instead"
        ));
    }

    warn_pvc_spec(format_args!("spec"), &new["spec"], out);
}

fn warn_pvc_spec(path: FieldPath<'_>, spec: &Value, out: &mut Vec<String>) {
    for list in ["requests", "limits"] {
        warn_fractional_bytes(
            format_args!("{path}.resources.{list}"),
            &spec["resources"][list],
            &["storage"],
            out,
        );
    }
}

/// Collects the warnings for a CronJob.
pub fn cron_job_warnings(new: &Value, old: Option<&Value>, out: &mut Vec<String>) {
    warn_name_not_dns_label(POD_NAMES_AND_HOSTNAMES, new, old, out);
    if is_new_generation(new, old) {
        warn_job_spec(
            format_args!("spec.jobTemplate.spec"),
            &new["spec"]["jobTemplate"]["spec"],
            out,
        );
    }

    if new["spec"]["schedule"].text().contains("TZ") {
        out.push(
            "cannot use TZ or CRON_TZ in spec.spec.schedule, use timeZone instead, see \
             https://kubernetes.io/docs/concepts/workloads/controllers/cron-jobs/ for more details"
                .to_owned(),
        );
    }
}

/// Collects the warnings for a Job.
pub fn job_warnings(new: &Value, old: Option<&Value>, out: &mut Vec<String>) {
    warn_name_not_dns_label(POD_NAMES_AND_HOSTNAMES, new, old, out);
    if is_new_generation(new, old) {
        warn_job_spec(format_args!("spec"), &new["spec"], out);
    }
}

fn warn_job_spec(path: FieldPath<'_>, spec: &Value, out: &mut Vec<String>) {
    if spec["completionMode"].text() == "Indexed"
        && spec["completions"].as_int() > Some(100_000)
        && spec["parallelism"].as_int() > Some(10_000)
    {
        out.push(format!(
            "{path}: In Indexed Jobs with a number of completions higher than 10^5 and a \
             parallelism higher than 10^4, Kubernetes might not be able to track completedIndexes \
             when a big number of indexes fail"
        ));
    }

    warn_pod_spec_and_meta(format_args!("{path}.template."), &spec["template"], out);
}

/// Collects the warnings for a Service.
pub fn service_warnings(new: &Value, _: Option<&Value>, out: &mut Vec<String>) {
    let spec = &new["spec"];
    let hints = "service.kubernetes.io/topology-aware-hints";
    if meta::annotation(new, hints).is_some() {
        let newer = "service.kubernetes.io/topology-mode";
        out.push(format!("annotation {hints} is deprecated, please use {newer} instead"));
    }

    warn_non_canonical_ips(format_args!("spec.clusterIPs"), &spec["clusterIPs"], out);

    let kind = spec["type"].text();
    let has_external_ips = !spec["externalIPs"].is_empty();
    let headless = kind == "ClusterIP" && spec["clusterIP"].text() == "None";

    warn_if(
        out,
        headless && !spec["loadBalancerIP"].text().is_empty(),
        "spec.loadBalancerIP is ignored for headless services",
    );

    warn_if(out, headless && has_external_ips, "spec.externalIPs is ignored for headless services");
    warn_if(
        out,
        headless && spec["sessionAffinity"].text() != "None",
        "spec.SessionAffinity is ignored for headless services",
    );

    warn_non_canonical_ips(format_args!("spec.externalIPs"), &spec["externalIPs"], out);
    warn_if(
        out,
        has_external_ips && !headless && kind != "ExternalName",
        "spec.externalIPs is deprecated and may no longer be implemented in some clusters",
    );

    warn_non_canonical_ip(format_args!("spec.loadBalancerIP"), spec["loadBalancerIP"].text(), out);
    warn_non_canonical_cidrs(
        format_args!("spec.loadBalancerSourceRanges"),
        &spec["loadBalancerSourceRanges"],
        out,
    );

    warn_if(
        out,
        has_external_ips && kind == "ExternalName",
        "spec.externalIPs is ignored when spec.type is \"ExternalName\"",
    );

    warn_if(
        out,
        kind != "ExternalName" && !spec["externalName"].text().is_empty(),
        "spec.externalName is ignored when spec.type is not \"ExternalName\"",
    );

    warn_if(
        out,
        spec["trafficDistribution"].text() == "PreferClose",
        "spec.trafficDistribution: \"PreferClose\" is deprecated; use \"PreferSameZone\"",
    );
}

/// Collects the warnings for a StorageClass.
pub fn storage_class_warnings(new: &Value, _: Option<&Value>, out: &mut Vec<String>) {
    for (i, term) in new["allowedTopologies"].items().iter().enumerate() {
        for (j, e) in term["matchLabelExpressions"].items().iter().enumerate() {
            let field_path = format_args!("allowedTopologies[{i}].matchLabelExpressions[{j}].key");
            warn_deprecated_label(field_path, e["key"].text(), "", out);
        }
    }
}

/// Collects the warnings for a PersistentVolume.
pub fn pv_warnings(new: &Value, _: Option<&Value>, out: &mut Vec<String>) {
    let spec = &new["spec"];
    let key = "volume.beta.kubernetes.io/storage-class";
    if meta::annotation(new, key).is_some() {
        out.push(format!(
            "metadata.annotations[{key}]: deprecated since v1.8; use \"storageClassName\" \
             attribute instead"
        ));
    }

    let key = "volume.beta.kubernetes.io/mount-options";
    if meta::annotation(new, key).is_some() {
        out.push(format!(
            "metadata.annotations[{key}]: deprecated since v1.31; use \"mountOptions\" attribute \
             instead"
        ));
    }

    if spec["persistentVolumeReclaimPolicy"].text() == "Recycle" {
        out.push(
            "spec.persistentVolumeReclaimPolicy: The Recycle reclaim policy is deprecated. Instead, the recommended \
             approach is to use dynamic provisioning."
                .to_owned(),
        );
    }

    let terms = &spec["nodeAffinity"]["required"]["nodeSelectorTerms"];
    warn_node_selector_terms(
        format_args!("spec.nodeAffinity.required.nodeSelectorTerms"),
        terms,
        out,
    );

    // Upstream warns about these two sources only in pods.
    if !spec.has("flocker") && !spec.has("quobyte") {
        warn_deprecated_volumes(format_args!("spec"), spec, out);
    }
}

fn warn_deprecated_volumes(field_path: FieldPath<'_>, volume: &Value, out: &mut Vec<String>) {
    for (key, text) in DEPRECATED_VOLUMES.iter().filter(|(key, _)| volume.has(key)) {
        let shown = if *key == "storageos" { "storageOS" } else { key };
        out.push(format!("{field_path}.{shown}: {text}"));
    }
}

const DEPRECATED_VOLUMES: [(&str, &str); 9] = [
    ("photonPersistentDisk", "deprecated in v1.11, non-functional in v1.16+"),
    ("gitRepo", "deprecated in v1.11, and disabled by default in v1.33+"),
    ("scaleIO", "deprecated in v1.16, non-functional in v1.22+"),
    ("flocker", "deprecated in v1.22, non-functional in v1.25+"),
    ("storageos", "deprecated in v1.22, non-functional in v1.25+"),
    ("quobyte", "deprecated in v1.22, non-functional in v1.25+"),
    ("glusterfs", "deprecated in v1.25, non-functional in v1.26+"),
    ("cephfs", "deprecated in v1.28, non-functional in v1.31+"),
    ("rbd", "deprecated in v1.28, non-functional in v1.31+"),
];
const DEPRECATED_NODE_LABELS: [(&str, &str); 8] = [
    ("app.kubernetes.io/created-by", "deprecated since v1.9"),
    ("beta.kubernetes.io/arch", "deprecated since v1.14; use \"kubernetes.io/arch\" instead"),
    (
        "beta.kubernetes.io/instance-type",
        "deprecated since v1.17; use \"node.kubernetes.io/instance-type\" instead",
    ),
    ("beta.kubernetes.io/os", "deprecated since v1.14; use \"kubernetes.io/os\" instead"),
    (
        "failure-domain.beta.kubernetes.io/region",
        "deprecated since v1.17; use \"topology.kubernetes.io/region\" instead",
    ),
    (
        "failure-domain.beta.kubernetes.io/zone",
        "deprecated since v1.17; use \"topology.kubernetes.io/zone\" instead",
    ),
    ("node-role.kubernetes.io/master", "use \"node-role.kubernetes.io/control-plane\" instead"),
    (
        "scheduler.alpha.kubernetes.io/preferAvoidPods",
        "deprecated since v1.22; use Taints and Tolerations instead",
    ),
];
const DEPRECATED_ANNOTATIONS: [(&str, &str); 3] = [
    (
        "scheduler.alpha.kubernetes.io/critical-pod",
        "non-functional in v1.16+; use the \"priorityClassName\" field instead",
    ),
    (
        "security.alpha.kubernetes.io/sysctls",
        "non-functional in v1.11+; use the \"sysctls\" field instead",
    ),
    (
        "security.alpha.kubernetes.io/unsafe-sysctls",
        "non-functional in v1.11+; use the \"sysctls\" field instead",
    ),
];

/// Warns about a deprecated node label. If `verb` is not empty, the message starts with the label
/// and that verb.
fn warn_deprecated_label(
    field_path: FieldPath<'_>,
    label: &str,
    verb: &str,
    out: &mut Vec<String>,
) {
    let Some((old, text)) = DEPRECATED_NODE_LABELS.iter().find(|(old, _)| *old == label) else {
        return;
    };
    let shown = if verb.is_empty() { String::new() } else { format!("{old}{verb} ") };
    out.push(format!("{field_path}: {shown}{text}"));
}

/// Collects the warnings for a RuntimeClass.
pub fn runtime_class_warnings(new: &Value, _: Option<&Value>, out: &mut Vec<String>) {
    for (key, _) in new["scheduling"]["nodeSelector"].members() {
        warn_deprecated_label(format_args!("scheduling.nodeSelector"), key, "", out);
    }
}

fn warn_node_selector_terms(field_path: FieldPath<'_>, terms: &Value, out: &mut Vec<String>) {
    for (i, term) in terms.items().iter().enumerate() {
        warn_node_selector_term(format_args!("{field_path}[{i}]"), term, TermValues::Skip, out);
    }
}

/// Whether the values of a node selector term can cause warnings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TermValues {
    /// Validation does not check the values, so invalid ones cause a warning.
    Warn,
    /// The values cause no warnings.
    Skip,
}

/// Warns about a node selector term.
fn warn_node_selector_term(
    field_path: FieldPath<'_>,
    term: &Value,
    values: TermValues,
    out: &mut Vec<String>,
) {
    for (j, e) in term["matchExpressions"].items().iter().enumerate() {
        let field_path = format_args!("{field_path}.matchExpressions[{j}]");
        warn_deprecated_label(format_args!("{field_path}.key"), e["key"].text(), " is", out);

        for (k, value) in
            e["values"].items().iter().enumerate().filter(|_| values == TermValues::Warn)
        {
            let field_path = format_args!("{field_path}.values[{k}]");
            let value = value.text();
            let messages = apimachinery::names::validate_label_value(value);

            out.extend(
                messages
                    .iter()
                    .map(|message| format!("{field_path}: {value} is invalid, {message}")),
            );
        }
    }
}

/// Collects the warnings for a Node.
pub fn node_warnings(new: &Value, _: Option<&Value>, out: &mut Vec<String>) {
    if !new["spec"]["externalID"].text().is_empty() {
        out.push(
            "spec.externalID: this field is deprecated, and is unused by Kubernetes".to_owned(),
        );
    }

    warn_non_canonical_cidrs(format_args!("spec.podCIDRs"), &new["spec"]["podCIDRs"], out);
}

/// Collects the warnings for an EndpointSlice.
pub fn endpoint_slice_warnings(new: &Value, old: Option<&Value>, out: &mut Vec<String>) {
    if old.is_none() && new["addressType"].text() == "FQDN" {
        out.push("spec.addressType: FQDN endpoints are deprecated".to_owned());
    }

    for (i, endpoint) in new["endpoints"].items().iter().enumerate() {
        warn_non_canonical_ips(
            format_args!("endpoints[{i}].addresses"),
            &endpoint["addresses"],
            out,
        );
    }
}

/// Collects the warnings for an Endpoints object.
pub fn endpoints_warnings(new: &Value, _: Option<&Value>, out: &mut Vec<String>) {
    for (i, subset) in new["subsets"].items().iter().enumerate() {
        for list in ["addresses", "notReadyAddresses"] {
            for (j, address) in subset[list].items().iter().enumerate() {
                warn_non_canonical_ip(
                    format_args!("subsets[{i}].{list}[{j}].ip"),
                    address["ip"].text(),
                    out,
                );
            }
        }
    }
}

/// Collects the warnings for a NetworkPolicy.
pub fn network_policy_warnings(new: &Value, _: Option<&Value>, out: &mut Vec<String>) {
    for (direction, peers) in [("ingress", "from"), ("egress", "to")] {
        for (i, rule) in new["spec"][direction].items().iter().enumerate() {
            for (j, peer) in rule[peers].items().iter().enumerate() {
                let path = format_args!("spec.{direction}[{i}].{peers}[{j}].ipBlock");
                let block = &peer["ipBlock"];
                warn_non_canonical_cidr(format_args!("{path}.cidr"), block["cidr"].text(), out);
                warn_non_canonical_cidrs(format_args!("{path}.except"), &block["except"], out);
            }
        }
    }
}

/// Warns about a new Ingress that names its class only in the deprecated annotation.
pub fn ingress_warnings(new: &Value, old: Option<&Value>, out: &mut Vec<String>) {
    let key = "kubernetes.io/ingress.class";
    if old.is_none() && meta::annotation(new, key).is_some() && !new["spec"].has("ingressClassName")
    {
        out.push(format!(
            "annotation {key:?} is deprecated, please use 'spec.ingressClassName' instead"
        ));
    }
}

/// Warns when a ServiceAccount starts to enforce mountable Secrets.
pub fn service_account_warnings(new: &Value, old: Option<&Value>, out: &mut Vec<String>) {
    let key = "kubernetes.io/enforce-mountable-secrets";
    let is_annotated = |account: &Value| meta::annotation(account, key).is_some();
    if is_annotated(new) && !old.is_some_and(is_annotated) {
        out.push(format!(
            "metadata.annotations[{key}]: deprecated in v1.32+; prefer separate namespaces to \
             isolate access to mounted secrets"
        ));
    }
}

/// Warns about a new ResourceQuota that allows more requests than limits.
pub fn resource_quota_warnings(new: &Value, old: Option<&Value>, out: &mut Vec<String>) {
    if old.is_some() {
        return;
    }

    let hard = &new["spec"]["hard"];
    let quantity = |key: &str| Quantity::parse(hard[key].text()).ok();
    for name in ["cpu", "memory", "storage", "ephemeral-storage"] {
        let mut request_key = format!("requests.{name}");
        if !hard.has(&request_key) && matches!(name, "cpu" | "memory") {
            name.clone_into(&mut request_key);
        }

        if let Some(request) = quantity(&request_key)
            && let Some(limit) = quantity(&format!("limits.{name}"))
            && request > limit
        {
            out.push(format!(
                "ResourceQuota {request_key} ({request}) should be less than limits.{name} \
                 ({limit})"
            ));
        }
    }
}

/// Warns about a CSIDriver that would receive new tokens in its volume attributes (KEP-5538).
pub fn csi_driver_warnings(new: &Value, old: Option<&Value>, out: &mut Vec<String>) {
    let requests = &new["spec"]["tokenRequests"];
    let is_changed = old.is_none_or(|old| old["spec"]["tokenRequests"] != *requests);
    warn_if(
        out,
        is_changed && !requests.is_empty() && !new["spec"].has("serviceAccountTokenInSecrets"),
        "spec.serviceAccountTokenInSecrets is unset; if supported by this CSI driver, set to true \
         to prevent possible logging of tokens in volume attributes",
    );
}

/// Warns about deprecated node labels in a CSIStorageCapacity.
pub fn csi_storage_capacity_warnings(new: &Value, _: Option<&Value>, out: &mut Vec<String>) {
    let selector = &new["nodeTopology"];
    warn_node_selector_term(format_args!("nodeTopology"), selector, TermValues::Skip, out);
    for (key, _) in selector["matchLabels"].members() {
        warn_deprecated_label(format_args!("nodeTopology.matchLabels.{key}"), key, "", out);
    }
}

/// Collects the warnings for a ResourceSlice.
pub fn resource_slice_warnings(new: &Value, _: Option<&Value>, out: &mut Vec<String>) {
    let driver = new["spec"]["driver"].text();
    if driver.chars().any(char::is_uppercase) {
        out.push(format!(
            "spec.driver: driver names should be lowercase; {driver:?} contains uppercase \
             characters"
        ));
    }
}

/// Warns about a webhook configuration, admission policy or binding with a reserved name.
pub fn admission_configuration_warnings(new: &Value, _: Option<&Value>, out: &mut Vec<String>) {
    warn_if(
        out,
        meta::name(new).ends_with(".static.k8s.io"),
        "metadata.name: names ending with \".static.k8s.io\" are reserved for static \
         manifest-based configurations and cannot be managed via the API",
    );
}

/// Returns the warnings for an update of the status of a Pod, Service or Ingress.
pub fn status_warnings(resource: &crate::resource::Resource, new: &Value) -> Vec<String> {
    let status = &new["status"];
    let mut out = Vec::new();
    match (resource.group.as_ref(), resource.kind.as_ref()) {
        ("", "Pod") => {
            for list in ["podIPs", "hostIPs"] {
                for (i, address) in status[list].items().iter().enumerate() {
                    let path = format_args!("status.{list}[{i}].ip");
                    warn_non_canonical_ip(path, address["ip"].text(), &mut out);
                }
            }
        }
        ("", "Service") | ("networking.k8s.io", "Ingress") => {
            for (i, ingress) in status["loadBalancer"]["ingress"].items().iter().enumerate() {
                let path = format_args!("status.loadBalancer.ingress[{i}]");
                warn_non_canonical_ip(path, ingress["ip"].text(), &mut out);
            }
        }
        _ => {}
    }

    out
}

fn warn_if(out: &mut Vec<String>, applies: bool, text: &str) {
    if applies {
        out.push(text.to_owned());
    }
}

/// Warns about fractional byte quantities.
fn warn_fractional_bytes(
    field_path: FieldPath<'_>,
    list: &Value,
    keys: &[&str],
    out: &mut Vec<String>,
) {
    for key in keys {
        let fractional = Quantity::parse(list[*key].text()).is_ok_and(|q| !q.is_integer());
        if list.has(key) && fractional {
            let shown = list[*key].text();
            out.push(format!(
                "{field_path}[{key}]: fractional byte value {shown:?} is invalid, must be an \
                 integer"
            ));
        }
    }
}

const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";
const PREFERRED: &str = "preferredDuringSchedulingIgnoredDuringExecution";

fn warn_node_affinity(field_path: FieldPath<'_>, node_affinity: &Value, out: &mut Vec<String>) {
    let terms = &node_affinity[REQUIRED]["nodeSelectorTerms"];
    warn_node_selector_terms(format_args!("{field_path}.{REQUIRED}.nodeSelectorTerms"), terms, out);

    for (i, term) in node_affinity[PREFERRED].items().iter().enumerate() {
        warn_node_selector_term(
            format_args!("{field_path}.{PREFERRED}[{i}].preference"),
            &term["preference"],
            TermValues::Warn,
            out,
        );
    }
}

/// Collects the warnings for a pod, or for the template at `path`, which ends in a dot.
fn warn_pod_spec_and_meta(path: FieldPath<'_>, pod_or_template: &Value, out: &mut Vec<String>) {
    let field_path = format_args!("{path}spec");
    let spec = &pod_or_template["spec"];
    for (key, _) in spec["nodeSelector"].members() {
        warn_deprecated_label(format_args!("{field_path}.nodeSelector[{key}]"), key, "", out);
    }

    warn_node_affinity(
        format_args!("{field_path}.affinity.nodeAffinity"),
        &spec["affinity"]["nodeAffinity"],
        out,
    );

    warn_topology_spread_constraints(field_path, spec, out);

    for (key, text) in DEPRECATED_ANNOTATIONS {
        if meta::annotation(pod_or_template, key).is_some() {
            out.push(format!("{path}metadata.annotations[{key}]: {text}"));
        }
    }

    warn_pod_volumes(field_path, spec, out);
    volume_paths::warn_overlapping_volume_paths(spec, out);
    warn_duplicates(format_args!("{field_path}.hostAliases"), &spec["hostAliases"], "ip", out);

    warn_duplicates(
        format_args!("{field_path}.imagePullSecrets"),
        &spec["imagePullSecrets"],
        "name",
        out,
    );

    for (i, secret) in spec["imagePullSecrets"].items().iter().enumerate() {
        if secret["name"].text().is_empty() {
            out.push(format!("{field_path}.imagePullSecrets[{i}].name: invalid empty name \"\""));
        }
    }

    let byte_resources = ["memory", "ephemeral-storage"];
    warn_fractional_bytes(
        format_args!("{field_path}.overhead"),
        &spec["overhead"],
        &byte_resources,
        out,
    );
    warn_profile_annotations(path, pod_or_template, out);
    visit_containers(field_path, spec, &mut |field_path, c| warn_container(field_path, c, out));
    warn_port_conflicts(field_path, spec, out);
    warn_duplicate_port_names(field_path, spec, out);

    let grace = &spec["terminationGracePeriodSeconds"];
    if grace.as_int().is_some_and(|s| s < 0) {
        out.push(format!(
            "{field_path}.terminationGracePeriodSeconds: must be >= 0; negative values are \
             invalid and will be treated as 1"
        ));
    }

    warn_pod_affinity(field_path, spec, out);

    for (i, server) in spec["dnsConfig"]["nameservers"].items().iter().enumerate() {
        warn_non_canonical_ip(
            format_args!("{field_path}.dnsConfig.nameservers[{i}]"),
            server.text(),
            out,
        );
    }

    for (i, alias) in spec["hostAliases"].items().iter().enumerate() {
        warn_non_canonical_ip(
            format_args!("{field_path}.hostAliases[{i}].ip"),
            alias["ip"].text(),
            out,
        );
    }
}

fn warn_topology_spread_constraints(
    field_path: FieldPath<'_>,
    spec: &Value,
    out: &mut Vec<String>,
) {
    for (i, c) in spec["topologySpreadConstraints"].items().iter().enumerate() {
        let field = format_args!("{field_path}.topologySpreadConstraints[{i}]");
        warn_deprecated_label(
            format_args!("{field}.topologyKey"),
            c["topologyKey"].text(),
            " is",
            out,
        );

        if c["labelSelector"].is_null() {
            out.push(format!(
                "{field}.labelSelector: a null labelSelector results in matching no pod"
            ));
        }
    }
}

/// Warns about pod affinity and anti-affinity terms that match no pod.
fn warn_pod_affinity(field_path: FieldPath<'_>, spec: &Value, out: &mut Vec<String>) {
    for kind in ["podAffinity", "podAntiAffinity"] {
        let affinity = &spec["affinity"][kind];
        for (list, key) in [(REQUIRED, ""), (PREFERRED, "podAffinityTerm")] {
            for (i, term) in affinity[list].items().iter().enumerate() {
                let (term, dot) = if key.is_empty() { (term, "") } else { (&term[key], ".") };
                if term["labelSelector"].is_null() {
                    out.push(format!(
                        "{field_path}.affinity.{kind}.{list}[{i}]{dot}{key}.labelSelector: a null labelSelector results in \
                         matching no pod"
                    ));
                }
            }
        }
    }
}

/// Warns about the legacy seccomp and AppArmor annotations.
fn warn_profile_annotations(path: FieldPath<'_>, pod_or_template: &Value, out: &mut Vec<String>) {
    let spec = &pod_or_template["spec"];
    let mut warn = |key: String, text: &str| {
        if meta::annotation(pod_or_template, &key).is_some() {
            out.push(format!("{path}metadata.annotations[{key}]: {text}"));
        }
    };

    let seccomp = "non-functional in v1.27+; use the \"seccompProfile\" field instead";
    if !spec["securityContext"].has("seccompProfile") {
        warn("seccomp.security.alpha.kubernetes.io/pod".to_owned(), seccomp);
    }

    visit_containers(format_args!(""), spec, &mut |_, c| {
        let name = c["name"].text();
        let security = &c["securityContext"];
        if !security.has("seccompProfile") {
            warn(format!("container.seccomp.security.alpha.kubernetes.io/{name}"), seccomp);
        }

        if apparmor::effective_annotation(pod_or_template, c).is_some() {
            warn(apparmor::annotation_key(c), apparmor::DEPRECATION_WARNING);
        }
    });
}

/// Warns about an IPv6 address that is not in RFC 5952 canonical form.
fn warn_non_canonical_ip(field_path: FieldPath<'_>, text: &str, out: &mut Vec<String>) {
    let Ok(ip) = text.parse::<std::net::Ipv6Addr>() else { return };
    if ip.to_string() != text {
        out.push(format!(
            "{field_path}: IPv6 address {text:?} should be in RFC 5952 canonical format ({:?})",
            ip.to_string()
        ));
    }
}

fn warn_non_canonical_ips(field_path: FieldPath<'_>, list: &Value, out: &mut Vec<String>) {
    for (i, ip) in list.items().iter().enumerate() {
        warn_non_canonical_ip(format_args!("{field_path}[{i}]"), ip.text(), out);
    }
}

/// Warns about an IPv6 CIDR that is not in RFC 5952 canonical form.
fn warn_non_canonical_cidr(field_path: FieldPath<'_>, text: &str, out: &mut Vec<String>) {
    let Ok(cidr) = text.parse::<ipnet::Ipv6Net>() else { return };
    if cidr.to_string() != text {
        out.push(format!(
            "{field_path}: IPv6 CIDR value {text:?} should be in RFC 5952 canonical format ({:?})",
            cidr.to_string()
        ));
    }
}

fn warn_non_canonical_cidrs(field_path: FieldPath<'_>, list: &Value, out: &mut Vec<String>) {
    for (i, cidr) in list.items().iter().enumerate() {
        warn_non_canonical_cidr(format_args!("{field_path}[{i}]"), cidr.text(), out);
    }
}

fn warn_pod_volumes(field_path: FieldPath<'_>, spec: &Value, out: &mut Vec<String>) {
    for (i, volume) in spec["volumes"].items().iter().enumerate() {
        let field_path = format_args!("{field_path}.volumes[{i}]");
        warn_deprecated_volumes(field_path, volume, out);
        let claim = &volume["ephemeral"]["volumeClaimTemplate"]["spec"];
        warn_pvc_spec(format_args!("{field_path}.ephemeral.volumeClaimTemplate.spec"), claim, out);
    }
}

fn warn_duplicates(path: FieldPath<'_>, list: &Value, key: &str, out: &mut Vec<String>) {
    let mut seen = BTreeSet::new();
    for (i, item) in list.items().iter().enumerate() {
        if !seen.insert(item[key].text()) {
            out.push(format!("{path}[{i}].{key}: duplicate {key} {:?}", item[key].text()));
        }
    }
}

fn visit_containers(
    field_path: FieldPath<'_>,
    spec: &Value,
    visit: &mut dyn FnMut(FieldPath<'_>, &Value),
) {
    for list in ["initContainers", "containers", "ephemeralContainers"] {
        for (i, c) in spec[list].items().iter().enumerate() {
            visit(format_args!("{field_path}.{list}[{i}]"), c);
        }
    }
}

fn warn_container(field_path: FieldPath<'_>, c: &Value, out: &mut Vec<String>) {
    for list in ["limits", "requests"] {
        let field = format_args!("{field_path}.resources.{list}");
        warn_fractional_bytes(field, &c["resources"][list], &["memory"], out);
    }

    for list in ["limits", "requests"] {
        let field = format_args!("{field_path}.resources.{list}");
        warn_fractional_bytes(field, &c["resources"][list], &["ephemeral-storage"], out);
    }

    let mut seen = BTreeSet::new();
    for (j, e) in c["env"].items().iter().enumerate() {
        let name = e["name"].text();

        // A value that extends the earlier definition does not hide it.
        let reference = format!("$({name})");
        let hides = e.has("valueFrom")
            || e["value"].text() == reference
            || !e["value"].text().contains(&reference);

        if !seen.insert(name) && hides {
            out.push(format!(
                "{field_path}.env[{j}]: hides previous definition of {name:?}, which may be \
                 dropped when using apply"
            ));
        }
    }
}

/// The number of warnings at which quadratic checks stop. A response can carry only some of them
/// anyway.
pub(crate) const MAX_WARNINGS: usize = 1000;

/// Warns about duplicate and overlapping ports. All containers share the pod's network namespace.
fn warn_port_conflicts(field_path: FieldPath<'_>, spec: &Value, out: &mut Vec<String>) {
    let mut seen: BTreeMap<String, Vec<(String, Value)>> = BTreeMap::new();
    visit_containers(field_path, spec, &mut |field_path, c| {
        for (i, port) in c["ports"].items().iter().enumerate() {
            let field = format_args!("{field_path}.ports[{i}]");
            let text = |key: &str| port[key].text().to_owned();
            let host_port = |p: &Value| p["hostPort"].as_int().unwrap_or(0);

            if !port["hostIP"].text().is_empty() && host_port(port) == 0 {
                out.push(format!(
                    "{field}: hostIP set without hostPort: {{Name:{} HostPort:0 ContainerPort:{} \
                     Protocol:{} HostIP:{}}}",
                    text("name"),
                    port["containerPort"],
                    text("protocol"),
                    text("hostIP")
                ));
            }

            let port_key = format!("{}/{}", port["protocol"].text(), port["containerPort"]);
            let same_port_definitions = seen.entry(port_key).or_default();
            for (other_field, other_port) in
                same_port_definitions.iter().take(MAX_WARNINGS.saturating_sub(out.len()))
            {
                let ip = |p: &Value| p["hostIP"].text().to_owned();
                let text = if ip(other_port) == ip(port) && host_port(other_port) == host_port(port)
                {
                    "duplicate"
                } else if host_port(other_port) == 0 || host_port(port) == 0 {
                    "overlapping"
                } else if host_port(other_port) == host_port(port)
                    && (ip(other_port).is_empty() || ip(port).is_empty())
                {
                    "dangerously ambiguous"
                } else {
                    continue;
                };
                out.push(format!("{field}: {text} port definition with {other_field}"));
            }

            same_port_definitions.push((field.to_string(), port.clone()));
        }
    });
}

/// Warns about duplicate port names, because lookups by name use the first.
fn warn_duplicate_port_names(field_path: FieldPath<'_>, spec: &Value, out: &mut Vec<String>) {
    let mut seen: BTreeMap<String, String> = BTreeMap::new();
    visit_containers(field_path, spec, &mut |field_path, c| {
        for (i, port) in c["ports"].items().iter().enumerate() {
            let field = format!("{field_path}.ports[{i}]");
            let name = port["name"].text();
            if name.is_empty() {
                continue;
            }

            match seen.get(name) {
                Some(first) => out.push(format!(
                    "{field}: duplicate port name {name:?} with {first}, services and probes that select ports by \
                     name will use {first}"
                )),
                None => drop(seen.insert(name.to_owned(), field)),
            }
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pod_warnings_cover_deprecated_and_duplicate_fields() {
        let new = apimachinery::json!({"metadata": {"name": "a.b"}, "spec": {
            "nodeSelector": {"beta.kubernetes.io/os": "linux"},
            "hostAliases": [{"ip": "1.1.1.1"}, {"ip": "1.1.1.1"}],
            "volumes": [{"name": "g", "gitRepo": {}}],
            "containers": [
                {"ports": [{"containerPort": 80, "protocol": "TCP"}],
                 "env": [{"name": "A", "value": "1"}, {"name": "A", "value": "$(A)2"}, {"name": "A"}],
                 "resources": {"limits": {"memory": "1500m"}}},
                {"ports": [{"containerPort": 80, "protocol": "TCP"}]}
            ]
        }});

        let mut out = Vec::new();
        pod_warnings(&new, None, &mut out);

        let expected = [
            "metadata.name: this is used in the Pod's hostname, which can result in surprising behavior; a DNS label is recommended: [must not contain dots]",
            "spec.nodeSelector[beta.kubernetes.io/os]: deprecated since v1.14; use \"kubernetes.io/os\" instead",
            "spec.volumes[0].gitRepo: deprecated in v1.11, and disabled by default in v1.33+",
            "spec.hostAliases[1].ip: duplicate ip \"1.1.1.1\"",
            "spec.containers[0].resources.limits[memory]: fractional byte value \"1500m\" is invalid, must be an integer",
            "spec.containers[0].env[2]: hides previous definition of \"A\", which may be dropped when using apply",
            "spec.containers[1].ports[0]: duplicate port definition with spec.containers[0].ports[0]",
        ];
        assert_eq!(out, expected);
    }

    #[test]
    fn risky_settings_warn_on_create_but_not_on_unrelated_updates() {
        use apimachinery::json;

        let annotated = |key: &str| {
            let mut object = Value::object();
            object.set_at(&["metadata", "annotations", key], "true");
            object
        };
        let cases = [
            ("CSIDriver", json!({"spec": {"tokenRequests": [{"audience": "a"}]}}), "is unset"),
            (
                "ResourceQuota",
                json!({"spec": {"hard": {"cpu": "2", "limits.cpu": "1"}}}),
                "cpu (2)",
            ),
            ("Ingress", annotated("kubernetes.io/ingress.class"), "spec.ingressClassName"),
            ("ServiceAccount", annotated("kubernetes.io/enforce-mountable-secrets"), "v1.32+"),
        ];

        let catalog = crate::Catalog::builtin();
        for (kind, object, expected) in cases {
            let resource = catalog.all().iter().find(|resource| resource.kind == kind).unwrap();
            let warnings =
                |old| crate::validation::collect_warnings(resource, &object, old).concat();
            assert!(warnings(None).contains(expected), "{kind}");
            assert_eq!(warnings(Some(&object)), "", "{kind}");
        }
    }
}
