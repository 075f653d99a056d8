//! Rules of pods and pod templates.

use std::cell::LazyCell;
use std::collections::BTreeSet;

use super::affinity::{affinity, spread, tolerations};
use super::container::{Seen, containers, ephemeral_containers, host_port_conflicts};
use super::resources::{self, resources};
use super::security_context::{host_users, operating_system, pod_security};
use super::volumes::volumes;
use crate::validation::{At, ip, labels, one_of, reasons, texts};
use apimachinery::error::FieldErrors;
use apimachinery::quantity::Quantity;
use apimachinery::value::Value;
use apimachinery::{meta, names};

/// `Guaranteed`, `Burstable` or `BestEffort`, by the requests and limits of cpu and memory.
pub fn qos_class(spec: &Value) -> &'static str {
    let whole = &spec["resources"];
    let all: Vec<&Value> = if !whole.is_null() {
        vec![whole]
    } else {
        let lists = [&spec["containers"], &spec["initContainers"]];
        lists.into_iter().flat_map(Value::items).map(|c| &c["resources"]).collect()
    };
    let set = |r: &Value, list: &str, key: &str| {
        let q = r[list][key].as_str().and_then(|s| apimachinery::quantity::Quantity::parse(s).ok());
        q.filter(|q| !q.is_zero())
    };
    let mut any = false;
    let mut guaranteed = !all.is_empty();
    for r in all {
        for key in ["cpu", "memory"] {
            let (request, limit) = (set(r, "requests", key), set(r, "limits", key));
            any |= request.is_some() || limit.is_some();
            // A request of nothing is not one that follows the limit.
            let same = !r["requests"].has(key) || request == limit;
            guaranteed &= limit.is_some() && same;
        }
    }
    match (any, guaranteed) {
        (false, _) => "BestEffort",
        (true, true) => "Guaranteed",
        (true, false) => "Burstable",
    }
}

/// Pod.
pub fn pod(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    if let Some(old) = old {
        super::pod_update::update(new, old, errs);
        return;
    }
    let s = &new["spec"];
    whole(new, errs);
    if !s["ephemeralContainers"].is_empty() {
        errs.forbidden("spec.ephemeralContainers", "cannot be set on create");
    }
    if !s["nodeName"].text().is_empty() && !s["schedulingGates"].is_empty() {
        let text = "cannot be set until all schedulingGates have been cleared";
        errs.forbidden("spec.nodeName", text);
    }
}

/// All that is asked of a pod, new or not, beside what is asked of its spec in a template.
pub(crate) fn whole(new: &Value, errs: &mut FieldErrors) {
    checked_spec(format_args!("spec"), &new["spec"], Of::Pod(meta::name(new)), errs);
    beside(new, errs);
}

fn beside(new: &Value, errs: &mut FieldErrors) {
    let s = &new["spec"];
    annotations(format_args!("metadata.annotations"), new, s, errs);
    if !s["serviceAccountName"].text().is_empty() {
        return;
    }
    for (i, volume) in s["volumes"].items().iter().enumerate() {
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

const DELETION_COST: &str = "controller.kubernetes.io/pod-deletion-cost";
const APP_ARMOR: &str = "container.apparmor.security.beta.kubernetes.io/";
const SECCOMP: &str = "seccomp.security.alpha.kubernetes.io/pod";
const CONTAINER_SECCOMP: &str = "container.seccomp.security.alpha.kubernetes.io/";
pub(crate) const MIRROR: &str = "kubernetes.io/config.mirror";

/// Annotations that mean something to the server, of a pod or a template.
pub(crate) fn annotations(at: At<'_>, holder: &Value, spec: &Value, errs: &mut FieldErrors) {
    if let Some(cost) = meta::annotation(holder, DELETION_COST)
        && (cost.parse::<i32>().is_err()
            || cost.starts_with('+')
            || (cost.len() > 1 && cost.starts_with('0')))
    {
        errs.invalid(format!("{at}[{DELETION_COST}]"), cost, "must be a 32bit integer");
    }
    if let Some(mirror) = meta::annotation(holder, MIRROR)
        && !mirror.is_empty()
        && spec["nodeName"].text().is_empty()
    {
        let text = "must set spec.nodeName if mirror pod annotation is set";
        errs.invalid(format!("{at}[{MIRROR}]"), mirror, text);
    }
    old_profiles(at, holder, spec, errs);
}

/// Profiles as they were given before there were fields for them.
fn old_profiles(at: At<'_>, holder: &Value, spec: &Value, errs: &mut FieldErrors) {
    // Only pods of old manifests need them.
    let names = LazyCell::new(|| {
        let lists = ["containers", "initContainers", "ephemeralContainers"];
        let all = lists.iter().flat_map(|list| spec[*list].items());
        all.map(|container| container["name"].text()).collect::<BTreeSet<_>>()
    });
    for (key, profile) in holder["metadata"]["annotations"].members() {
        let profile = profile.text();
        let local = profile.strip_prefix("localhost/");
        if let Some(container) = key.strip_prefix(APP_ARMOR) {
            if !names.contains(container) {
                errs.invalid(format!("{at}[{key}]"), container, "container not found");
            }
            if local.is_none() && !matches!(profile, "" | "runtime/default" | "unconfined") {
                let text = format!("invalid AppArmor profile name: {profile:?}");
                errs.invalid(format!("{at}[{key}]"), profile, text);
            }
        } else if key == SECCOMP || key.starts_with(CONTAINER_SECCOMP) {
            let at = format_args!("{at}.{key}");
            if let Some(path) = local {
                super::volumes::descending_path(at, path, errs);
            } else if !matches!(profile, "runtime/default" | "docker/default" | "unconfined") {
                errs.invalid(at, profile, "must be a valid seccomp profile");
            }
        }
    }
}

/// What the node wrote of a pod keeps its value, and so does the older form of AppArmor profiles.
pub(crate) fn annotation_changes(new: &Value, old: &Value, errs: &mut FieldErrors) {
    let (n, o) = (&new["metadata"]["annotations"], &old["metadata"]["annotations"]);
    let of_node = |key: &str| match key {
        MIRROR => Some("mirror pod annotation"),
        _ => key.starts_with(APP_ARMOR).then_some("AppArmor annotations"),
    };
    let mut refuse = |key: &str, verb: &str| {
        if let Some(what) = of_node(key) {
            errs.forbidden(
                format!("metadata.annotations[{key}]"),
                format!("may not {verb} {what}"),
            );
        }
    };
    for (key, _) in o.members().filter(|(key, v)| n.get(key) != Some(v)) {
        refuse(key, "remove or update");
    }
    for (key, _) in n.members().filter(|(key, _)| !o.has(key)) {
        refuse(key, "add");
    }
    annotations(format_args!("metadata.annotations"), new, &new["spec"], errs);
}

/// What a spec is of: some rules are older for templates.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Of<'a> {
    /// A pod of this name.
    Pod(&'a str),
    Template,
}

/// The spec of a template at `path`.
pub fn spec(path: At<'_>, s: &Value, errs: &mut FieldErrors) {
    checked_spec(path, s, Of::Template, errs);
    if !s["ephemeralContainers"].is_empty() {
        let text = "ephemeral containers not allowed in pod template";
        errs.forbidden(format!("{path}.ephemeralContainers"), text);
    }
}

fn checked_spec(path: At<'_>, s: &Value, of: Of<'_>, errs: &mut FieldErrors) {
    let pod = if let Of::Pod(name) = of { name } else { "" };
    let volumes = volumes(format_args!("{path}.volumes"), &s["volumes"], pod, errs);
    resource_claims(path, s, errs);
    let claims = texts(s["resourceClaims"].items(), "name");
    let seen = Seen { volumes: &volumes, claims: &claims, spec: s, pod: of != Of::Template };
    let mut names = BTreeSet::new();
    let list = s["containers"].items();
    if list.is_empty() {
        errs.required(format!("{path}.containers"), "");
    }
    containers(format_args!("{path}.containers"), list, &seen, &mut names, false, errs);
    containers(
        format_args!("{path}.initContainers"),
        s["initContainers"].items(),
        &seen,
        &mut names,
        true,
        errs,
    );
    ephemeral_containers(format_args!("{path}.ephemeralContainers"), &seen, &names, errs);
    operating_system(path, s, errs);
    host_port_conflicts(format_args!("{path}.containers"), list, errs);
    for c in s["initContainers"].items() {
        host_port_conflicts(format_args!("{path}.initContainers"), std::slice::from_ref(c), errs);
    }
    host_network(path, s, of != Of::Template, errs);
    one_of(
        format_args!("{path}.restartPolicy"),
        &s["restartPolicy"],
        &["Always", "OnFailure", "Never"],
        errs,
    );
    let dns = ["ClusterFirstWithHostNet", "ClusterFirst", "Default", "None"];
    one_of(format_args!("{path}.dnsPolicy"), &s["dnsPolicy"], &dns, errs);
    dns_config(path, s, errs);
    labels(format_args!("{path}.nodeSelector"), &s["nodeSelector"], errs);
    tolerations(format_args!("{path}.tolerations"), &s["tolerations"], errs);
    affinity(format_args!("{path}.affinity"), &s["affinity"], errs);
    spread(format_args!("{path}.topologySpreadConstraints"), &s["topologySpreadConstraints"], errs);
    names_of_others(path, s, errs);
    numbers(path, s, errs);
    pod_security(format_args!("{path}.securityContext"), s, errs);
    host_users(path, s, errs);
    pod_resources(path, s, errs);
    if s["os"].get("name").is_some_and(|n| !n.text().is_empty()) {
        one_of(format_args!("{path}.os"), &s["os"]["name"], &["linux", "windows"], errs);
    } else if s.has("os") {
        errs.required(format!("{path}.os.name"), "");
    }
    if s.has("preemptionPolicy") {
        let policies = ["PreemptLowerPriority", "Never"];
        one_of(format_args!("{path}.preemptionPolicy"), &s["preemptionPolicy"], &policies, errs);
    }
}

fn names_of_others(path: At<'_>, s: &Value, errs: &mut FieldErrors) {
    for key in ["serviceAccountName", "nodeName", "priorityClassName", "runtimeClassName"] {
        let text = s[key].text();
        if !text.is_empty() || (key == "runtimeClassName" && s.has(key)) {
            reasons(format_args!("{path}.{key}"), text, names::dns_subdomain(text), errs);
        }
    }
    for key in ["hostname", "subdomain"] {
        let text = s[key].text();
        if !text.is_empty() {
            reasons(format_args!("{path}.{key}"), text, names::dns_label(text), errs);
        }
    }
    host_name(format_args!("{path}.hostnameOverride"), s, errs);
    let mut gates = BTreeSet::new();
    for (i, g) in s["schedulingGates"].items().iter().enumerate() {
        let at = format_args!("{path}.schedulingGates[{i}]");
        let n = g["name"].text();
        reasons(at, n, names::qualified(n), errs);
        if !gates.insert(n) {
            errs.duplicate(at, n);
        }
    }
    for (i, g) in s["readinessGates"].items().iter().enumerate() {
        let n = g["conditionType"].text();
        reasons(
            format_args!("{path}.readinessGates[{i}].conditionType"),
            n,
            names::qualified(n),
            errs,
        );
    }
    for (i, a) in s["hostAliases"].items().iter().enumerate() {
        ip::ip(format_args!("{path}.hostAliases[{i}].ip"), a["ip"].text(), errs);
        for (j, h) in a["hostnames"].items().iter().enumerate() {
            let at = format_args!("{path}.hostAliases[{i}].hostnames[{j}]");
            reasons(at, h.text(), names::dns_subdomain(h.text()), errs);
        }
    }
}

/// What a pod calls itself in place of its own name.
fn host_name(at: At<'_>, s: &Value, errs: &mut FieldErrors) {
    let Some(text) = s["hostnameOverride"].as_str() else { return };
    for key in ["setHostnameAsFQDN", "hostNetwork"] {
        if s[key].as_bool() == Some(true) {
            errs.forbidden(at, format!("may not be specified when {key} is true"));
        }
    }
    if text.len() > HOST_NAME_MAX {
        errs.too_long(at, HOST_NAME_MAX);
    }
    reasons(at, text, names::dns_subdomain(text), errs);
}

const HOST_NAME_MAX: usize = 64;

fn numbers(path: At<'_>, s: &Value, errs: &mut FieldErrors) {
    if let Some(n) = s["activeDeadlineSeconds"].as_int()
        && !(1..=i64::from(i32::MAX)).contains(&n)
    {
        errs.invalid(
            format!("{path}.activeDeadlineSeconds"),
            n,
            format!("must be between 1 and {}, inclusive", i32::MAX),
        );
    }
}

fn dns_config(path: At<'_>, s: &Value, errs: &mut FieldErrors) {
    let d = &s["dnsConfig"];
    let servers = d["nameservers"].items();
    if s["dnsPolicy"].text() == "None" && servers.is_empty() {
        let (at, text) = match d.is_null() {
            true => ("dnsConfig", "must provide `dnsConfig` when `dnsPolicy` is None"),
            false => (
                "dnsConfig.nameservers",
                "must provide at least one DNS nameserver when `dnsPolicy` is None",
            ),
        };
        errs.required(format!("{path}.{at}"), text);
        return;
    }
    if servers.len() > 3 {
        errs.invalid(
            format!("{path}.dnsConfig.nameservers"),
            d["nameservers"].clone(),
            "must not have more than 3 nameservers",
        );
    }
    for (i, n) in servers.iter().enumerate() {
        ip::ip(format_args!("{path}.dnsConfig.nameservers[{i}]"), n.text(), errs);
    }
    let searches = d["searches"].items();
    let mut limit = |holds: bool, text: &str| {
        if !holds {
            errs.invalid(format!("{path}.dnsConfig.searches"), d["searches"].clone(), text);
        }
    };
    let chars = searches.iter().map(|s| s.text().len() + 1).sum::<usize>();
    limit(searches.len() <= 32, "must not have more than 32 search paths");
    let text = "must not have more than 2048 characters (including spaces) in the search list";
    limit(chars <= 2049, text);
    for (i, search) in searches.iter().enumerate() {
        // One dot may stand at the end, and one alone means none.
        let text = search.text().strip_suffix('.').unwrap_or(search.text());
        if search.text() != "." {
            let found = names::search_domain(text);
            reasons(format_args!("{path}.dnsConfig.searches[{i}]"), text, found, errs);
        }
    }
    for (i, o) in d["options"].items().iter().enumerate() {
        if o["name"].text().is_empty() {
            errs.required(format!("{path}.dnsConfig.options[{i}]"), "must not be empty");
        }
    }
}

fn resource_claims(path: At<'_>, s: &Value, errs: &mut FieldErrors) {
    let mut names = BTreeSet::new();
    for (i, c) in s["resourceClaims"].items().iter().enumerate() {
        let at = format_args!("{path}.resourceClaims[{i}]");
        let n = c["name"].text();
        if n.is_empty() {
            errs.required(format!("{at}.name"), "");
        } else if !names.insert(n) {
            errs.duplicate(format!("{at}.name"), n);
        } else {
            reasons(format_args!("{at}.name"), n, names::dns_label(n), errs);
        }
        match (c.has("resourceClaimName"), c.has("resourceClaimTemplateName")) {
            (true, true) => errs.invalid(
                at,
                crate::validation::internal(c),
                "at most one of `resourceClaimName` or `resourceClaimTemplateName` may be specified",
            ),
            (false, false) => errs.invalid(
                at,
                crate::validation::internal(c),
                "must specify one of: `resourceClaimName`, `resourceClaimTemplateName`",
            ),
            _ => {}
        }
        for key in ["resourceClaimName", "resourceClaimTemplateName"] {
            if let Some(other) = c.get(key).map(Value::text) {
                reasons(format_args!("{at}.{key}"), other, names::dns_subdomain(other), errs);
            }
        }
    }
}

/// On the host's network a container's port is the host's.
fn host_network(path: At<'_>, s: &Value, pod: bool, errs: &mut FieldErrors) {
    if s["hostNetwork"].as_bool() != Some(true) {
        return;
    }
    for (i, c) in s["containers"].items().iter().enumerate() {
        for (j, p) in c["ports"].items().iter().enumerate() {
            let host = p["hostPort"].as_int().unwrap_or(0);
            if (pod || host != 0) && host != p["containerPort"].as_int().unwrap_or(0) {
                let at = format_args!("{path}.containers[{i}].ports[{j}].hostPort");
                errs.invalid(at, host, "must match `containerPort` when `hostNetwork` is true");
            }
        }
    }
}

/// What the pod as a whole asks for holds what its containers ask for.
fn pod_resources(path: At<'_>, s: &Value, errs: &mut FieldErrors) {
    if s.has("overhead") {
        let mut overhead = Value::object();
        overhead.set("limits", s["overhead"].clone());
        resources(format_args!("{path}.overhead"), &overhead, errs);
    }
    let at = format_args!("{path}.resources");
    let whole = &s["resources"];
    if whole.is_null() {
        return;
    }
    if s["os"]["name"].text() == "windows" {
        return errs.forbidden(at, "may not be set for a windows pod");
    }
    if whole.has("claims") {
        let text = "claims may not be set for Resources at pod-level";
        errs.forbidden(format!("{at}.claims"), text);
    }
    resources::pod_resources(at, whole, errs);
    let read = |v: &Value| v.as_str().and_then(|text| Quantity::parse(text).ok());
    for which in ["requests", "limits"] {
        let sums = crate::quota::containers_total(s, which);
        // Limits of containers may come to more than the pod's, but for memory in large pages.
        for (key, sum) in
            sums.iter().filter(|(key, _)| which == "requests" || key.starts_with("hugepages-"))
        {
            let v = &whole[which][key.as_str()];
            if read(v).is_some_and(|most| *sum > most) {
                let why = format!(
                    "must be greater than or equal to aggregate container {which} of {sum}"
                );
                errs.invalid(format!("{at}.{which}[{key}]"), v.clone(), why);
            }
        }
    }
    for (i, c) in s["containers"].items().iter().enumerate() {
        for (key, v) in c["resources"]["limits"].members() {
            let most = read(&whole["limits"][key]);
            if let (Some(limit), Some(most)) = (read(v), most)
                && limit > most
            {
                let field = format_args!("{at}.containers[{i}][{key}].limits");
                let why = format!("must be less than or equal to pod limits of {most}");
                errs.invalid(field, v.clone(), why);
            }
        }
    }
}
