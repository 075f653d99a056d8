//! Warnings about objects that are taken: what is deprecated, hidden or overlaps.

pub(crate) mod volume_paths;

use std::collections::{BTreeMap, BTreeSet};

use crate::validation::At;
use apimachinery::meta;
use apimachinery::quantity::Quantity;
use apimachinery::value::Value;

/// Pod. Those that change one are mostly no people.
pub fn pod(new: &Value, old: Option<&Value>, out: &mut Vec<String>) {
    host_name("the Pod's hostname", new, old, out);
    if old.is_none() {
        pod_like(format_args!(""), new, out);
    }
}

/// A workload whose template is at `spec.template`; one that did not change is not spoken of again.
pub fn template(new: &Value, old: Option<&Value>, out: &mut Vec<String>) {
    if old.is_none_or(|old| meta::generation(old) != meta::generation(new)) {
        pod_like(format_args!("spec.template."), &new["spec"]["template"], out);
    }
}

/// The same for one whose pods are named after it.
pub fn naming_template(new: &Value, old: Option<&Value>, out: &mut Vec<String>) {
    host_name(NAMES_OF_PODS, new, old, out);
    template(new, old, out);
}

const NAMES_OF_PODS: &str = "Pod names and hostnames";

fn host_name(used_in: &str, new: &Value, old: Option<&Value>, out: &mut Vec<String>) {
    let wrong = apimachinery::names::dns_label(meta::name(new));
    if old.is_none() && !wrong.is_empty() {
        out.push(format!(
            "metadata.name: this is used in {used_in}, which can result in surprising behavior; a DNS label is \
             recommended: [{}]",
            wrong.join(" ")
        ));
    }
}

/// Secret. Whether certificate and key belong together is not looked at.
pub fn secret(new: &Value, _: Option<&Value>, out: &mut Vec<String>) {
    use base64::Engine as _;
    let lacks_pem = |key: &str| {
        let bytes = base64::engine::general_purpose::STANDARD.decode(new["data"][key].text());
        bytes.is_ok_and(|bytes| !String::from_utf8_lossy(&bytes).contains("-----BEGIN "))
    };
    let mut parts = [("tls.crt", "certificate"), ("tls.key", "key")].into_iter();
    if new["type"].text() == "kubernetes.io/tls"
        && let Some((_, what)) = parts.find(|(key, _)| lacks_pem(key))
    {
        out.push(format!("tls: failed to find any PEM data in {what} input"));
    }
}

/// PodTemplate.
pub fn pod_template(new: &Value, _: Option<&Value>, out: &mut Vec<String>) {
    pod_like(format_args!("template."), &new["template"], out);
}

/// StatefulSet.
pub fn stateful_set(new: &Value, old: Option<&Value>, out: &mut Vec<String>) {
    template(new, old, out);
    let limit = &new["spec"]["revisionHistoryLimit"];
    if limit.as_int().is_some_and(|n| n < 0) {
        out.push(
            "spec.revisionHistoryLimit: a negative value retains all historical revisions; a value >= 0 is recommended"
                .to_owned(),
        );
    }
    for (i, claim) in new["spec"]["volumeClaimTemplates"].items().iter().enumerate() {
        claim_spec(format_args!("spec.volumeClaimTemplates[{i}].Spec"), &claim["spec"], out);
    }
}

/// PersistentVolumeClaim.
pub fn claim(new: &Value, _: Option<&Value>, out: &mut Vec<String>) {
    let key = "volume.beta.kubernetes.io/storage-class";
    if meta::annotation(new, key).is_some() {
        out.push(format!(
            "metadata.annotations[{key}]: deprecated since v1.8; use \"storageClassName\" attribute instead"
        ));
    }
    claim_spec(format_args!("spec"), &new["spec"], out);
}

fn claim_spec(path: At<'_>, spec: &Value, out: &mut Vec<String>) {
    for list in ["limits", "requests"] {
        fraction(
            format_args!("{path}.resources.{list}"),
            &spec["resources"][list],
            &["storage"],
            out,
        );
    }
}

/// CronJob.
pub fn cron_job(new: &Value, old: Option<&Value>, out: &mut Vec<String>) {
    host_name(NAMES_OF_PODS, new, old, out);
    if old.is_none_or(|old| meta::generation(old) != meta::generation(new)) {
        let template = &new["spec"]["jobTemplate"]["spec"]["template"];
        pod_like(format_args!("spec.jobTemplate.spec.template."), template, out);
    }
    if new["spec"]["schedule"].text().contains("TZ") {
        out.push(
            "CRON_TZ or TZ used in schedule \"CRON_TZ or TZ\" is not officially supported, see \
             https://kubernetes.io/docs/concepts/workloads/controllers/cron-jobs/ for more details"
                .to_owned(),
        );
    }
}

/// Service.
pub fn service(new: &Value, _: Option<&Value>, out: &mut Vec<String>) {
    let spec = &new["spec"];
    let hints = "service.kubernetes.io/topology-aware-hints";
    if meta::annotation(new, hints).is_some() {
        let newer = "service.kubernetes.io/topology-mode";
        out.push(format!("annotation {hints} is deprecated, please use {newer} instead"));
    }
    for list in ["clusterIPs", "externalIPs"] {
        for (i, ip) in spec[list].items().iter().enumerate() {
            address(format_args!("spec.{list}[{i}]"), ip.text(), out);
        }
    }
    address(format_args!("spec.loadBalancerIP"), spec["loadBalancerIP"].text(), out);
    let (kind, external) = (spec["type"].text(), !spec["externalIPs"].is_empty());
    let headless = kind == "ClusterIP" && spec["clusterIP"].text() == "None";
    let mut warn = |holds: bool, text: &str| {
        if holds {
            out.push(text.to_owned());
        }
    };
    warn(
        headless && !spec["loadBalancerIP"].text().is_empty(),
        "spec.loadBalancerIP is ignored for headless services",
    );
    warn(headless && external, "spec.externalIPs is ignored for headless services");
    warn(
        headless && spec["sessionAffinity"].text() != "None",
        "spec.SessionAffinity is ignored for headless services",
    );
    warn(
        external && !headless && kind != "ExternalName",
        "spec.externalIPs is deprecated and may no longer be implemented in some clusters",
    );
    warn(
        external && kind == "ExternalName",
        "spec.externalIPs is ignored when spec.type is \"ExternalName\"",
    );
    warn(
        kind != "ExternalName" && !spec["externalName"].text().is_empty(),
        "spec.externalName is ignored when spec.type is not \"ExternalName\"",
    );
    warn(
        spec["trafficDistribution"].text() == "PreferClose",
        "spec.trafficDistribution: \"PreferClose\" is deprecated; use \"PreferSameZone\"",
    );
}

/// StorageClass.
pub fn storage_class(new: &Value, _: Option<&Value>, out: &mut Vec<String>) {
    for (i, term) in new["allowedTopologies"].items().iter().enumerate() {
        for (j, e) in term["matchLabelExpressions"].items().iter().enumerate() {
            let at = format_args!("allowedTopologies[{i}].matchLabelExpressions[{j}].key");
            deprecated_label(at, e["key"].text(), " is", out);
        }
    }
}

/// PersistentVolume.
pub fn volume(new: &Value, _: Option<&Value>, out: &mut Vec<String>) {
    let spec = &new["spec"];
    let key = "volume.beta.kubernetes.io/storage-class";
    if meta::annotation(new, key).is_some() {
        out.push(format!(
            "metadata.annotations[{key}]: deprecated since v1.8; use \"storageClassName\" attribute instead"
        ));
    }
    let key = "volume.beta.kubernetes.io/mount-options";
    if meta::annotation(new, key).is_some() {
        out.push(format!(
            "metadata.annotations[{key}]: deprecated since v1.31; use \"mountOptions\" attribute instead"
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
    node_terms(format_args!("spec.nodeAffinity.required.nodeSelectorTerms"), terms, out);
    old_volumes(format_args!("spec"), spec, out);
}

fn old_volumes(at: At<'_>, volume: &Value, out: &mut Vec<String>) {
    for (key, text) in OLD_VOLUMES.iter().filter(|(key, _)| volume.has(key)) {
        let shown = if *key == "storageos" { "storageOS" } else { key };
        out.push(format!("{at}.{shown}: {text}"));
    }
}

const OLD_VOLUMES: [(&str, &str); 9] = [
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
const OLD_LABELS: [(&str, &str); 8] = [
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
const OLD_ANNOTATIONS: [(&str, &str); 3] = [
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

/// A label of nodes that has a newer name; `is` stands between the label and the word on it.
fn deprecated_label(at: At<'_>, label: &str, is: &str, out: &mut Vec<String>) {
    let Some((old, text)) = OLD_LABELS.iter().find(|(old, _)| *old == label) else { return };
    let shown = if is.is_empty() { String::new() } else { format!("{old}{is} ") };
    out.push(format!("{at}: {shown}{text}"));
}

/// RuntimeClass.
pub fn runtime_class(new: &Value, _: Option<&Value>, out: &mut Vec<String>) {
    for (key, _) in new["scheduling"]["nodeSelector"].members() {
        deprecated_label(format_args!("scheduling.nodeSelector"), key, "", out);
    }
}

fn node_terms(at: At<'_>, terms: &Value, out: &mut Vec<String>) {
    for (i, term) in terms.items().iter().enumerate() {
        node_term(format_args!("{at}[{i}]"), term, false, out);
    }
}

/// `values` where those are not checked otherwise.
fn node_term(at: At<'_>, term: &Value, values: bool, out: &mut Vec<String>) {
    for (j, e) in term["matchExpressions"].items().iter().enumerate() {
        let at = format_args!("{at}.matchExpressions[{j}]");
        deprecated_label(format_args!("{at}.key"), e["key"].text(), " is", out);
        for (k, value) in e["values"].items().iter().enumerate().filter(|_| values) {
            let (at, value) = (format_args!("{at}.values[{k}]"), value.text());
            let wrong = apimachinery::names::label_value(value);
            out.extend(wrong.iter().map(|why| format!("{at}: {value} is invalid, {why}")));
        }
    }
}

/// Node.
pub fn node(new: &Value, _: Option<&Value>, out: &mut Vec<String>) {
    if !new["spec"]["externalID"].text().is_empty() {
        out.push(
            "spec.externalID: this field is deprecated, and is unused by Kubernetes".to_owned(),
        );
    }
}

/// EndpointSlice.
pub fn endpoint_slice(new: &Value, old: Option<&Value>, out: &mut Vec<String>) {
    if old.is_none() && new["addressType"].text() == "FQDN" {
        out.push("spec.addressType: FQDN endpoints are deprecated".to_owned());
    }
}

/// Bytes come whole.
fn fraction(at: At<'_>, list: &Value, keys: &[&str], out: &mut Vec<String>) {
    for key in keys {
        let broken = Quantity::parse(list[*key].text()).is_ok_and(|q| !q.is_whole());
        if list.has(key) && broken {
            let shown = list[*key].text();
            out.push(format!(
                "{at}[{key}]: fractional byte value {shown:?} is invalid, must be an integer"
            ));
        }
    }
}

const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";
const PREFERRED: &str = "preferredDuringSchedulingIgnoredDuringExecution";

fn node_affinity(at: At<'_>, nodes: &Value, out: &mut Vec<String>) {
    let terms = &nodes[REQUIRED]["nodeSelectorTerms"];
    node_terms(format_args!("{at}.{REQUIRED}.nodeSelectorTerms"), terms, out);
    for (i, term) in nodes[PREFERRED].items().iter().enumerate() {
        node_term(format_args!("{at}.{PREFERRED}[{i}].preference"), &term["preference"], true, out);
    }
}

/// A pod, or the template at `path` (which ends in a dot).
fn pod_like(path: At<'_>, holder: &Value, out: &mut Vec<String>) {
    let at = format_args!("{path}spec");
    let spec = &holder["spec"];
    for (key, _) in spec["nodeSelector"].members() {
        deprecated_label(format_args!("{at}.nodeSelector[{key}]"), key, "", out);
    }
    node_affinity(
        format_args!("{at}.affinity.nodeAffinity"),
        &spec["affinity"]["nodeAffinity"],
        out,
    );
    for (i, c) in spec["topologySpreadConstraints"].items().iter().enumerate() {
        let field = format_args!("{at}.topologySpreadConstraints[{i}]");
        deprecated_label(format_args!("{field}.topologyKey"), c["topologyKey"].text(), " is", out);
        if c["labelSelector"].is_null() {
            out.push(format!(
                "{field}.labelSelector: a null labelSelector results in matching no pod"
            ));
        }
    }
    for (key, text) in OLD_ANNOTATIONS {
        if meta::annotation(holder, key).is_some() {
            out.push(format!("{path}metadata.annotations[{key}]: {text}"));
        }
    }
    pod_volumes(at, spec, out);
    volume_paths::volumes(spec, out);
    duplicates(format_args!("{at}.hostAliases"), &spec["hostAliases"], "ip", out);
    duplicates(format_args!("{at}.imagePullSecrets"), &spec["imagePullSecrets"], "name", out);
    for (i, secret) in spec["imagePullSecrets"].items().iter().enumerate() {
        if secret["name"].text().is_empty() {
            out.push(format!("{at}.imagePullSecrets[{i}].name: invalid empty name \"\""));
        }
    }
    let bytes = ["memory", "ephemeral-storage"];
    fraction(format_args!("{at}.overhead"), &spec["overhead"], &bytes, out);
    profiles(path, holder, out);
    each_container(at, spec, &mut |at, c| container(at, c, out));
    ports(at, spec, out);
    port_names(at, spec, out);
    let grace_s = &spec["terminationGracePeriodSeconds"];
    if grace_s.as_int().is_some_and(|s| s < 0) {
        out.push(format!(
            "{at}.terminationGracePeriodSeconds: must be >= 0; negative values are invalid and will be treated as 1"
        ));
    }
    for kind in ["podAffinity", "podAntiAffinity"] {
        let of = &spec["affinity"][kind];
        for (list, key) in [(REQUIRED, ""), (PREFERRED, "podAffinityTerm")] {
            for (i, term) in of[list].items().iter().enumerate() {
                let (term, dot) = if key.is_empty() { (term, "") } else { (&term[key], ".") };
                if term["labelSelector"].is_null() {
                    out.push(format!(
                        "{at}.affinity.{kind}.{list}[{i}]{dot}{key}.labelSelector: a null labelSelector results in \
                         matching no pod"
                    ));
                }
            }
        }
    }
    for (i, server) in spec["dnsConfig"]["nameservers"].items().iter().enumerate() {
        address(format_args!("{at}.dnsConfig.nameservers[{i}]"), server.text(), out);
    }
    for (i, alias) in spec["hostAliases"].items().iter().enumerate() {
        address(format_args!("{at}.hostAliases[{i}].ip"), alias["ip"].text(), out);
    }
}

/// Profiles were annotations before they were fields.
fn profiles(path: At<'_>, holder: &Value, out: &mut Vec<String>) {
    let spec = &holder["spec"];
    let mut warn = |key: String, text: &str| {
        if meta::annotation(holder, &key).is_some() {
            out.push(format!("{path}metadata.annotations[{key}]: {text}"));
        }
    };
    let seccomp = "non-functional in v1.27+; use the \"seccompProfile\" field instead";
    if !spec["securityContext"].has("seccompProfile") {
        warn("seccomp.security.alpha.kubernetes.io/pod".to_owned(), seccomp);
    }
    each_container(format_args!(""), spec, &mut |_, c| {
        let (name, security) = (c["name"].text(), &c["securityContext"]);
        if !security.has("seccompProfile") {
            warn(format!("container.seccomp.security.alpha.kubernetes.io/{name}"), seccomp);
        }
        let whole = &spec["securityContext"];
        if !security.has("appArmorProfile") && !whole.has("appArmorProfile") {
            let text = "deprecated since v1.30; use the \"appArmorProfile\" field instead";
            warn(format!("container.apparmor.security.beta.kubernetes.io/{name}"), text);
        }
    });
}

/// An IPv6 address has one way in which it is written.
fn address(at: At<'_>, text: &str, out: &mut Vec<String>) {
    let Ok(ip) = text.parse::<std::net::Ipv6Addr>() else { return };
    if ip.to_string() != text {
        out.push(format!(
            "{at}: IPv6 address {text:?} should be in RFC 5952 canonical format ({:?})",
            ip.to_string()
        ));
    }
}

fn pod_volumes(at: At<'_>, spec: &Value, out: &mut Vec<String>) {
    for (i, volume) in spec["volumes"].items().iter().enumerate() {
        let at = format_args!("{at}.volumes[{i}]");
        old_volumes(at, volume, out);
        let claim = &volume["ephemeral"]["volumeClaimTemplate"]["spec"];
        claim_spec(format_args!("{at}.ephemeral.volumeClaimTemplate.spec"), claim, out);
    }
}

fn duplicates(path: At<'_>, list: &Value, key: &str, out: &mut Vec<String>) {
    let mut before = BTreeSet::new();
    for (i, item) in list.items().iter().enumerate() {
        if !before.insert(item[key].text()) {
            out.push(format!("{path}[{i}].{key}: duplicate {key} {:?}", item[key].text()));
        }
    }
}

fn each_container(at: At<'_>, spec: &Value, visit: &mut dyn FnMut(At<'_>, &Value)) {
    for list in ["initContainers", "containers", "ephemeralContainers"] {
        for (i, c) in spec[list].items().iter().enumerate() {
            visit(format_args!("{at}.{list}[{i}]"), c);
        }
    }
}

fn container(at: At<'_>, c: &Value, out: &mut Vec<String>) {
    for list in ["limits", "requests"] {
        let field = format_args!("{at}.resources.{list}");
        fraction(field, &c["resources"][list], &["memory"], out);
    }
    for list in ["limits", "requests"] {
        let field = format_args!("{at}.resources.{list}");
        fraction(field, &c["resources"][list], &["ephemeral-storage"], out);
    }
    let mut before = BTreeSet::new();
    for (j, e) in c["env"].items().iter().enumerate() {
        let name = e["name"].text();
        // A value that builds on the earlier one does not hide it.
        let whole = format!("$({name})");
        let hides =
            e.has("valueFrom") || e["value"].text() == whole || !e["value"].text().contains(&whole);
        if !before.insert(name) && hides {
            out.push(format!(
                "{at}.env[{j}]: hides previous definition of {name:?}, which may be \
                 dropped when using apply"
            ));
        }
    }
}

/// No more is said of one thing when so much was said already: an answer has room for some of it.
pub(crate) const ENOUGH: usize = 1000;

/// Ports of all containers share the pod's address.
fn ports(at: At<'_>, spec: &Value, out: &mut Vec<String>) {
    let mut seen: BTreeMap<String, Vec<(String, Value)>> = BTreeMap::new();
    each_container(at, spec, &mut |at, c| {
        for (i, port) in c["ports"].items().iter().enumerate() {
            let field = format_args!("{at}.ports[{i}]");
            let (text, host) = (
                |key: &str| port[key].text().to_owned(),
                |p: &Value| p["hostPort"].as_int().unwrap_or(0),
            );
            if !port["hostIP"].text().is_empty() && host(port) == 0 {
                out.push(format!(
                    "{field}: hostIP set without hostPort: {{Name:{} HostPort:0 ContainerPort:{} Protocol:{} HostIP:{}}}",
                    text("name"),
                    port["containerPort"],
                    text("protocol"),
                    text("hostIP")
                ));
            }
            let place = format!("{}/{}", port["protocol"].text(), port["containerPort"]);
            let same = seen.entry(place).or_default();
            for (other, o) in same.iter().take(ENOUGH.saturating_sub(out.len())) {
                let ip = |p: &Value| p["hostIP"].text().to_owned();
                let text = if ip(o) == ip(port) && host(o) == host(port) {
                    "duplicate"
                } else if host(o) == 0 || host(port) == 0 {
                    "overlapping"
                } else if host(o) == host(port) && (ip(o).is_empty() || ip(port).is_empty()) {
                    "dangerously ambiguous"
                } else {
                    continue;
                };
                out.push(format!("{field}: {text} port definition with {other}"));
            }
            same.push((field.to_string(), port.clone()));
        }
    });
}

/// Whoever asks for a port by name gets the first.
fn port_names(at: At<'_>, spec: &Value, out: &mut Vec<String>) {
    let mut seen: BTreeMap<String, String> = BTreeMap::new();
    each_container(at, spec, &mut |at, c| {
        for (i, port) in c["ports"].items().iter().enumerate() {
            let (field, name) = (format!("{at}.ports[{i}]"), port["name"].text());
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
    fn pods_are_warned_of_what_is_old_or_twice() {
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
        pod(&new, None, &mut out);
        let wanted = [
            "metadata.name: this is used in the Pod's hostname, which can result in surprising behavior; a DNS label is recommended: [must not contain dots]",
            "spec.nodeSelector[beta.kubernetes.io/os]: deprecated since v1.14; use \"kubernetes.io/os\" instead",
            "spec.volumes[0].gitRepo: deprecated in v1.11, and disabled by default in v1.33+",
            "spec.hostAliases[1].ip: duplicate ip \"1.1.1.1\"",
            "spec.containers[0].resources.limits[memory]: fractional byte value \"1500m\" is invalid, must be an integer",
            "spec.containers[0].env[2]: hides previous definition of \"A\", which may be dropped when using apply",
            "spec.containers[1].ports[0]: duplicate port definition with spec.containers[0].ports[0]",
        ];
        assert_eq!(out, wanted);
    }

    #[test]
    fn a_certificate_or_key_that_is_no_pem_is_told_of() {
        const PEM: &str = "LS0tLS1CRUdJTiBY";
        for (cert, key, lacking) in [("YQ==", "", "certificate"), (PEM, "", "key"), (PEM, PEM, "")]
        {
            let (data, mut out) =
                (apimachinery::json!({"tls.crt": cert, "tls.key": key}), Vec::new());
            secret(
                &apimachinery::json!({"type": "kubernetes.io/tls", "data": data}),
                None,
                &mut out,
            );
            let wanted = format!("tls: failed to find any PEM data in {lacking} input");
            assert_eq!(out.pop(), Some(wanted).filter(|_| !lacking.is_empty()));
        }
    }
}
