//! Rules of single containers: those that run, those that come before them, and those added later.

use std::collections::{BTreeMap, BTreeSet};

use super::env::{env, env_from, resize_policies};
use super::resources::resources;
use super::security_context::security;
use super::volume_mounts::mounts;
use super::volumes::Volumes;
use crate::validation::{
    At, among, non_negative, one_of, one_of_if_set, port, port_number, reasons,
};
use apimachinery::error::{FieldErrors, FieldReason};
use apimachinery::names;
use apimachinery::value::Value;

/// What containers may refer to.
pub(crate) struct Seen<'a> {
    pub volumes: &'a Volumes<'a>,
    pub claims: &'a BTreeSet<&'a str>,
    pub spec: &'a Value,
    /// Of a pod, not of a template.
    pub pod: bool,
}

/// A list of containers; `names` are those of all lists before.
pub(crate) fn containers<'v>(
    path: At<'_>,
    list: &'v [Value],
    seen: &Seen<'_>,
    names: &mut BTreeSet<&'v str>,
    init: bool,
    errs: &mut FieldErrors,
) {
    for (i, c) in list.iter().enumerate() {
        let at = format_args!("{path}[{i}]");
        container(at, c, seen, errs);
        let n = c["name"].text();
        if (!init || !n.is_empty()) && !names.insert(n) {
            errs.duplicate(format!("{at}.name"), n);
        }
        let sidecar = init && c["restartPolicy"].text() == "Always";
        restart_policy(at, c, errs);
        let running = ["lifecycle", "livenessProbe", "readinessProbe", "startupProbe"];
        if !init || sidecar {
            while_running(at, c, seen, errs);
            continue;
        }
        for key in running.iter().filter(|key| c.has(key)) {
            let text = "may not be set for init containers without restartPolicy=Always";
            errs.forbidden(format!("{at}.{key}"), text);
        }
        for (j, p) in c["resizePolicy"].items().iter().enumerate() {
            if p["restartPolicy"].text() == "RestartContainer" {
                let field = format_args!("{at}.resizePolicy[{j}].restartPolicy");
                let text = "must not be set to 'RestartContainer' for non-sidecar initContainers";
                errs.invalid(field, "RestartContainer", text);
            }
        }
    }
}

/// What a container that is added to a running pod cannot have.
const NOT_EPHEMERAL: [&str; 9] = [
    "ports",
    "resources",
    "resizePolicy",
    "restartPolicy",
    "restartPolicyRules",
    "livenessProbe",
    "readinessProbe",
    "startupProbe",
    "lifecycle",
];

/// Containers for a look at a pod that runs; `others` are the names of those that do its work.
pub(crate) fn ephemeral_containers(
    path: At<'_>,
    seen: &Seen<'_>,
    others: &BTreeSet<&str>,
    errs: &mut FieldErrors,
) {
    let mut names = others.clone();
    for (i, c) in seen.spec["ephemeralContainers"].items().iter().enumerate() {
        let (at, text) = (format!("{path}[{i}]"), "cannot be set for an Ephemeral Container");
        container(format_args!("{at}"), c, seen, errs);
        if !names.insert(c["name"].text()) {
            errs.duplicate(format!("{at}.name"), c["name"].text());
        }
        let target = c["targetContainerName"].text();
        if !target.is_empty() && !others.contains(target) {
            errs.not_found(format!("{at}.targetContainerName"), target);
        }
        for key in NOT_EPHEMERAL.iter().filter(|key| !c[**key].is_empty()) {
            errs.forbidden(format!("{at}.{key}"), text);
        }
        for (j, mount) in c["volumeMounts"].items().iter().enumerate() {
            for key in ["subPath", "subPathExpr"] {
                if !mount[key].text().is_empty() {
                    errs.forbidden(format!("{at}.volumeMounts[{j}].{key}"), text);
                }
            }
        }
    }
}

/// When a single container is started again.
fn restart_policy(at: At<'_>, c: &Value, errs: &mut FieldErrors) {
    let (field, rules) = (format!("{at}.restartPolicy"), c["restartPolicyRules"].items());
    if c["restartPolicy"].is_null() && !rules.is_empty() {
        errs.required(&field, "must specify restartPolicy when restart rules are used");
    }
    one_of_if_set(
        format_args!("{field}"),
        &c["restartPolicy"],
        &["Always", "Never", "OnFailure"],
        errs,
    );
    if rules.len() > RESTART_RULES_MAX {
        errs.too_many(format!("{at}.restartPolicyRules"), rules.len(), RESTART_RULES_MAX);
    }
    for (i, rule) in rules.iter().enumerate() {
        let (at, codes) = (format!("{at}.restartPolicyRules[{i}]"), &rule["exitCodes"]);
        among(format_args!("{at}.action"), &rule["action"], &RESTART_ACTIONS, errs);
        if codes.is_null() {
            errs.required(format!("{at}.exitCodes"), "must be specified");
            continue;
        }
        let field = format_args!("{at}.exitCodes.operator");
        among(field, &codes["operator"], &["In", "NotIn"], errs);
        let many = codes["values"].items().len();
        if many > EXIT_CODES_MAX {
            errs.too_many(format!("{at}.exitCodes.values"), many, EXIT_CODES_MAX);
        }
    }
}

const RESTART_RULES_MAX: usize = 20;
const RESTART_ACTIONS: [&str; 2] = ["Restart", "RestartAllContainers"];
const EXIT_CODES_MAX: usize = 255;

/// Probes and hooks, of containers that run as long as the pod does.
fn while_running(at: At<'_>, c: &Value, seen: &Seen<'_>, errs: &mut FieldErrors) {
    let grace_s = seen.spec["terminationGracePeriodSeconds"].as_int();
    for (key, liveness) in
        [("livenessProbe", true), ("readinessProbe", false), ("startupProbe", true)]
    {
        probe(format_args!("{at}.{key}"), &c[key], liveness, errs);
    }
    for hook in ["postStart", "preStop"].iter().filter(|hook| c["lifecycle"].has(hook)) {
        let h = &c["lifecycle"][*hook];
        handler(format_args!("{at}.lifecycle.{hook}"), h, grace_s, errs);
    }
}

fn container(at: At<'_>, c: &Value, seen: &Seen<'_>, errs: &mut FieldErrors) {
    match c["name"].text() {
        "" => errs.required(format!("{at}.name"), ""),
        n => reasons(format_args!("{at}.name"), n, names::dns_label(n), errs),
    }
    let image = c["image"].text();
    if image.is_empty() {
        errs.required(format!("{at}.image"), "");
    } else if image.trim() != image && seen.pod {
        let text = "must not have leading or trailing whitespace";
        errs.invalid(format!("{at}.image"), image, text);
    }
    let policies = ["Always", "IfNotPresent", "Never"];
    one_of(format_args!("{at}.imagePullPolicy"), &c["imagePullPolicy"], &policies, errs);
    let messages = ["File", "FallbackToLogsOnError"];
    one_of(
        format_args!("{at}.terminationMessagePolicy"),
        &c["terminationMessagePolicy"],
        &messages,
        errs,
    );
    ports(format_args!("{at}.ports"), &c["ports"], errs);
    env(format_args!("{at}.env"), &c["env"], errs);
    env_files(format_args!("{at}.env"), &c["env"], seen.spec, errs);
    env_from(format_args!("{at}.envFrom"), &c["envFrom"], errs);
    mounts(at, c, seen.volumes, errs);
    let never = seen.spec["restartPolicy"].text() == "Never";
    resize_policies(format_args!("{at}.resizePolicy"), &c["resizePolicy"], never, errs);
    resources(format_args!("{at}.resources"), &c["resources"], errs);
    claimed(format_args!("{at}.resources.claims"), &c["resources"]["claims"], seen.claims, errs);
    let host_users = seen.spec["hostUsers"].as_bool() != Some(false);
    security(format_args!("{at}.securityContext"), &c["securityContext"], host_users, errs);
}

/// Files with variables lie on volumes that a container before this one can write to.
fn env_files(path: At<'_>, v: &Value, spec: &Value, errs: &mut FieldErrors) {
    let files = |e: &Value| !e["valueFrom"]["fileKeyRef"].is_null();
    if !v.items().iter().any(files) {
        return;
    }
    let volumes = crate::validation::by_name(&spec["volumes"]);
    for (i, e) in v.items().iter().enumerate().filter(|(_, e)| files(e)) {
        let file = &e["valueFrom"]["fileKeyRef"];
        let (at, n) = (format!("{path}[{i}].valueFrom.fileKeyRef.volumeName"), &file["volumeName"]);
        match volumes.get(n.text()) {
            None => errs.not_found(at, n.text()),
            Some(volume) if !volume.has("emptyDir") => {
                errs.invalid(at, n.text(), "referenced volume must be of type emptyDir");
            }
            Some(_) => {}
        }
    }
}

/// The devices that a container uses are among those of the pod.
fn claimed(path: At<'_>, v: &Value, known: &BTreeSet<&str>, errs: &mut FieldErrors) {
    let mut before: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for (i, claim) in v.items().iter().enumerate() {
        let (at, n, request) =
            (format!("{path}[{i}]"), claim["name"].text(), claim["request"].text());
        if n.is_empty() {
            errs.required(at, "");
            continue;
        }
        // Without a request, all of the claim is meant.
        let requests = before.entry(n).or_default();
        if requests.contains("") || (request.is_empty() && !requests.is_empty()) {
            errs.duplicate(&at, n);
        } else if requests.contains(request) {
            errs.duplicate(&at, format!("{n}/{request}"));
        }
        requests.insert(request);
        if !request.is_empty() {
            reasons(format_args!("{at}.request"), request, names::dns_label(request), errs);
        }
        if !known.contains(n) {
            let names: Vec<&str> = known.iter().copied().collect();
            let list = match names.join(", ") {
                none if none.is_empty() => " which is empty".to_owned(),
                list => format!(": {list}"),
            };
            let text = format!("must be one of the names in pod.spec.resourceClaims{list}");
            errs.push(at, FieldReason::NotFound(Value::from(n), text));
        }
    }
}

fn ports(path: At<'_>, v: &Value, errs: &mut FieldErrors) {
    let mut names = BTreeSet::new();
    for (i, p) in v.items().iter().enumerate() {
        let at = format_args!("{path}[{i}]");
        let n = p["name"].text();
        if !n.is_empty() {
            let wrong = names::port_name(n);
            if wrong.is_empty() && !names.insert(n) {
                errs.duplicate(format!("{at}.name"), n);
            }
            reasons(format_args!("{at}.name"), n, wrong, errs);
        }
        match p["containerPort"].as_int() {
            None | Some(0) => errs.required(format!("{at}.containerPort"), ""),
            _ => port_number(format_args!("{at}.containerPort"), &p["containerPort"], errs),
        }
        if p["hostPort"].as_int().unwrap_or(0) != 0 {
            port_number(format_args!("{at}.hostPort"), &p["hostPort"], errs);
        }
        one_of(format_args!("{at}.protocol"), &p["protocol"], &["SCTP", "TCP", "UDP"], errs);
    }
}

pub(crate) fn host_port_conflicts(path: At<'_>, list: &[Value], errs: &mut FieldErrors) {
    let mut used = BTreeSet::new();
    for (i, c) in list.iter().enumerate() {
        for (j, p) in c["ports"].items().iter().enumerate() {
            let port = p["hostPort"].as_int().unwrap_or(0);
            if port == 0 {
                continue;
            }
            let (protocol, ip) = (p["protocol"].text(), p["hostIP"].text());
            if !used.insert((protocol, ip, port)) {
                let shown = format!("{protocol}/{ip}/{port}");
                errs.duplicate(format!("{path}[{i}].ports[{j}].hostPort"), shown);
            }
        }
    }
}

fn probe(at: At<'_>, p: &Value, single_success: bool, errs: &mut FieldErrors) {
    if p.is_null() {
        return;
    }
    handler(at, p, None, errs);
    for key in [
        "initialDelaySeconds",
        "timeoutSeconds",
        "periodSeconds",
        "successThreshold",
        "failureThreshold",
    ] {
        non_negative(format_args!("{at}.{key}"), &p[key], errs);
    }
    if p["terminationGracePeriodSeconds"].as_int().is_some_and(|n| n <= 0) {
        let shown = p["terminationGracePeriodSeconds"].clone();
        errs.invalid(
            format!("{at}.terminationGracePeriodSeconds"),
            shown,
            "must be greater than 0",
        );
    }
    if !single_success && p.has("terminationGracePeriodSeconds") {
        let shown = p["terminationGracePeriodSeconds"].clone();
        let text = "must not be set for readinessProbes";
        errs.invalid(format!("{at}.terminationGracePeriodSeconds"), shown, text);
    }
    if single_success && p["successThreshold"].as_int().unwrap_or(1) != 1 {
        errs.invalid(format!("{at}.successThreshold"), p["successThreshold"].clone(), "must be 1");
    }
}

/// One handler; a hook may sleep for as long as a pod has to end.
fn handler(at: At<'_>, h: &Value, grace_s: Option<i64>, errs: &mut FieldErrors) {
    let mut kinds = 0;
    for key in ["exec", "httpGet", "tcpSocket", "grpc", "sleep"] {
        if !h.has(key) {
            continue;
        }
        kinds += 1;
        let at = format_args!("{at}.{key}");
        if kinds > 1 {
            errs.forbidden(at, "may not specify more than 1 handler type");
            continue;
        }
        match key {
            "exec" if h[key]["command"].is_empty() => errs.required(format!("{at}.command"), ""),
            "httpGet" => {
                if h[key]["path"].text().is_empty() {
                    errs.required(format!("{at}.path"), "");
                }
                port(format_args!("{at}.port"), &h[key]["port"], errs);
                one_of(format_args!("{at}.scheme"), &h[key]["scheme"], &["HTTP", "HTTPS"], errs);
                for header in h[key]["httpHeaders"].items() {
                    let n = header["name"].text();
                    reasons(format_args!("{at}.httpHeaders"), n, names::header(n), errs);
                }
            }
            "tcpSocket" => port(format_args!("{at}.port"), &h[key]["port"], errs),
            "grpc" => port_number(format_args!("{at}.port"), &h[key]["port"], errs),
            "sleep" => {
                let seconds = h[key]["seconds"].as_int().unwrap_or(0);
                if let Some(grace_s) = grace_s.filter(|most| !(0..=*most).contains(&seconds)) {
                    let why = format!(
                        "must be non-negative and less than terminationGracePeriodSeconds ({grace_s})"
                    );
                    errs.invalid(at, seconds, why);
                }
            }
            _ => {}
        }
    }
    if kinds == 0 {
        errs.required(at, "must specify a handler type");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fields(c: Value, restart: &str) -> Vec<String> {
        let spec = apimachinery::json!({"restartPolicy": restart, "volumes": [{"name": "v", "hostPath": {}}]});
        let (volumes, claims) = (Volumes::new(), BTreeSet::new());
        let seen = Seen { volumes: &volumes, claims: &claims, spec: &spec, pod: true };
        let mut c = c;
        for (key, value) in [
            ("name", "c"),
            ("image", "i"),
            ("imagePullPolicy", "Always"),
            ("terminationMessagePolicy", "File"),
        ] {
            c.default_to(key, value);
        }
        let mut errs = FieldErrors::new();
        containers(format_args!("c"), &[c], &seen, &mut BTreeSet::new(), true, &mut errs);
        errs.iter().map(|e| e.field.clone()).collect()
    }

    #[test]
    fn what_runs_before_others_is_not_probed() {
        let probed = apimachinery::json!({"livenessProbe": {"exec": {"command": ["a"]}}});
        assert_eq!(fields(probed.clone(), "Always"), ["c[0].livenessProbe"]);
        let mut sidecar = probed;
        sidecar.set("restartPolicy", "Always");
        assert!(fields(sidecar, "Always").is_empty());
    }

    #[test]
    fn variables_come_from_files_that_can_be_written() {
        let from = |volume: &str| {
            let file = apimachinery::json!({"volumeName": volume, "path": "a", "key": "b"});
            let env = apimachinery::json!({"name": "A", "valueFrom": {"fileKeyRef": file}});
            fields(apimachinery::json!({"env": [env]}), "Always")
        };
        let at = "c[0].env[0].valueFrom.fileKeyRef.volumeName";
        assert_eq!(from("v"), [at], "of the host");
        assert_eq!(from("w"), [at], "not there");
    }
}
