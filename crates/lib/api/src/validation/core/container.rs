//! Validation of regular, init and ephemeral containers.

use std::collections::{BTreeMap, BTreeSet};

use super::env::{validate_env, validate_env_from, validate_resize_policies};
use super::resources::validate_container_resources;
use super::security_context::validate_security_context;
use super::volume_mounts::validate_volume_mounts;
use super::volumes::Volumes;
use crate::validation::{
    FieldPath, add_invalid, validate_enum, validate_non_negative, validate_optional_enum,
    validate_port_num_or_name, validate_port_number, validate_required_enum,
};
use apimachinery::error::{FieldErrors, FieldReason};
use apimachinery::names;
use apimachinery::value::Value;

/// The parts of the pod that its containers may refer to.
pub(crate) struct PodContext<'a> {
    pub volumes: &'a Volumes<'a>,
    pub claims: &'a BTreeSet<&'a str>,
    pub spec: &'a Value,
    /// Whether this is a Pod rather than a pod template.
    pub is_pod: bool,
}

/// A list of containers in a pod spec.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ContainerList {
    /// `initContainers`
    Init,
    /// `containers`
    App,
}

/// Validates a container list. `names` holds the names from the lists validated so far.
pub(crate) fn validate_containers<'v>(
    path: FieldPath<'_>,
    list: &'v [Value],
    ctx: &PodContext<'_>,
    names: &mut BTreeSet<&'v str>,
    kind: ContainerList,
    errs: &mut FieldErrors,
) {
    let is_init = kind == ContainerList::Init;
    for (i, container) in list.iter().enumerate() {
        let field_path = format_args!("{path}[{i}]");
        validate_container(field_path, container, ctx, errs);

        let container_name = container["name"].text();
        if (!is_init || !container_name.is_empty()) && !names.insert(container_name) {
            errs.duplicate(format!("{field_path}.name"), container_name);
        }

        let is_sidecar = is_init && container["restartPolicy"].text() == "Always";
        validate_restart_policy(field_path, container, errs);

        let long_running_fields = ["lifecycle", "livenessProbe", "readinessProbe", "startupProbe"];
        if !is_init || is_sidecar {
            validate_probes_and_hooks(field_path, container, ctx, errs);
            continue;
        }

        for key in long_running_fields.iter().filter(|key| container.has(key)) {
            let detail = "may not be set for init containers without restartPolicy=Always";
            errs.forbidden(format!("{field_path}.{key}"), detail);
        }

        for (j, p) in container["resizePolicy"].items().iter().enumerate() {
            if p["restartPolicy"].text() == "RestartContainer" {
                let field = format_args!("{field_path}.resizePolicy[{j}].restartPolicy");
                let detail = "must not be set to 'RestartContainer' for non-sidecar initContainers";
                errs.invalid(field, "RestartContainer", detail);
            }
        }
    }
}

/// The fields that an ephemeral container may not set.
const EPHEMERAL_FORBIDDEN_FIELDS: [&str; 9] = [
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

/// Validates ephemeral containers. `other_names` holds the names of the regular and init
/// containers.
pub(crate) fn validate_ephemeral_containers(
    path: FieldPath<'_>,
    ctx: &PodContext<'_>,
    other_names: &BTreeSet<&str>,
    errs: &mut FieldErrors,
) {
    let mut names = other_names.clone();
    for (i, container) in ctx.spec["ephemeralContainers"].items().iter().enumerate() {
        let field_path = format!("{path}[{i}]");
        let detail = "cannot be set for an Ephemeral Container";
        validate_container(format_args!("{field_path}"), container, ctx, errs);

        if !names.insert(container["name"].text()) {
            errs.duplicate(format!("{field_path}.name"), container["name"].text());
        }

        let target = container["targetContainerName"].text();
        if !target.is_empty() && !other_names.contains(target) {
            errs.not_found(format!("{field_path}.targetContainerName"), target);
        }
        for key in EPHEMERAL_FORBIDDEN_FIELDS.iter().filter(|key| !container[**key].is_empty()) {
            errs.forbidden(format!("{field_path}.{key}"), detail);
        }

        for (j, mount) in container["volumeMounts"].items().iter().enumerate() {
            for key in ["subPath", "subPathExpr"] {
                if !mount[key].text().is_empty() {
                    errs.forbidden(format!("{field_path}.volumeMounts[{j}].{key}"), detail);
                }
            }
        }
    }
}

/// Validates a container's `restartPolicy` and `restartPolicyRules`.
fn validate_restart_policy(field_path: FieldPath<'_>, container: &Value, errs: &mut FieldErrors) {
    let field = format!("{field_path}.restartPolicy");
    let rules = container["restartPolicyRules"].items();
    if container["restartPolicy"].is_null() && !rules.is_empty() {
        errs.required(&field, "must specify restartPolicy when restart rules are used");
    }

    validate_optional_enum(
        format_args!("{field}"),
        &container["restartPolicy"],
        &["Always", "Never", "OnFailure"],
        errs,
    );

    if rules.len() > MAX_RESTART_RULES {
        errs.too_many(format!("{field_path}.restartPolicyRules"), rules.len(), MAX_RESTART_RULES);
    }

    for (i, rule) in rules.iter().enumerate() {
        let field_path = format!("{field_path}.restartPolicyRules[{i}]");
        let codes = &rule["exitCodes"];
        validate_enum(format_args!("{field_path}.action"), &rule["action"], &RESTART_ACTIONS, errs);

        if codes.is_null() {
            errs.required(format!("{field_path}.exitCodes"), "must be specified");
            continue;
        }

        let field = format_args!("{field_path}.exitCodes.operator");
        validate_enum(field, &codes["operator"], &["In", "NotIn"], errs);

        let count = codes["values"].items().len();
        if count > MAX_EXIT_CODES {
            errs.too_many(format!("{field_path}.exitCodes.values"), count, MAX_EXIT_CODES);
        }
    }
}

const MAX_RESTART_RULES: usize = 20;
const RESTART_ACTIONS: [&str; 2] = ["Restart", "RestartAllContainers"];
const MAX_EXIT_CODES: usize = 255;

/// Validates the probes and lifecycle hooks of a regular or sidecar container.
fn validate_probes_and_hooks(
    field_path: FieldPath<'_>,
    container: &Value,
    ctx: &PodContext<'_>,
    errs: &mut FieldErrors,
) {
    let grace_seconds = ctx.spec["terminationGracePeriodSeconds"].as_int();

    for hook in ["postStart", "preStop"].iter().filter(|hook| container["lifecycle"].has(hook)) {
        let handler = &container["lifecycle"][*hook];
        validate_handler(
            format_args!("{field_path}.lifecycle.{hook}"),
            handler,
            grace_seconds,
            errs,
        );
    }

    for (key, is_liveness_or_startup) in
        [("livenessProbe", true), ("readinessProbe", false), ("startupProbe", true)]
    {
        validate_probe(
            format_args!("{field_path}.{key}"),
            &container[key],
            is_liveness_or_startup,
            errs,
        );
    }
}

fn validate_container(
    field_path: FieldPath<'_>,
    container: &Value,
    ctx: &PodContext<'_>,
    errs: &mut FieldErrors,
) {
    match container["name"].text() {
        "" => errs.required(format!("{field_path}.name"), ""),
        container_name => add_invalid(
            format_args!("{field_path}.name"),
            container_name,
            names::validate_dns_label(container_name),
            errs,
        ),
    }

    let image = container["image"].text();
    if image.is_empty() {
        errs.required(format!("{field_path}.image"), "");
    } else if image.trim() != image && ctx.is_pod {
        let detail = "must not have leading or trailing whitespace";
        errs.invalid(format!("{field_path}.image"), image, detail);
    }

    let message_policies = ["File", "FallbackToLogsOnError"];
    validate_required_enum(
        format_args!("{field_path}.terminationMessagePolicy"),
        &container["terminationMessagePolicy"],
        &message_policies,
        errs,
    );

    validate_container_ports(format_args!("{field_path}.ports"), &container["ports"], errs);
    validate_env(format_args!("{field_path}.env"), &container["env"], errs);
    validate_env_file_volumes(format_args!("{field_path}.env"), &container["env"], ctx.spec, errs);
    validate_env_from(format_args!("{field_path}.envFrom"), &container["envFrom"], errs);
    validate_volume_mounts(field_path, container, ctx.volumes, errs);

    let policies = ["Always", "IfNotPresent", "Never"];
    validate_required_enum(
        format_args!("{field_path}.imagePullPolicy"),
        &container["imagePullPolicy"],
        &policies,
        errs,
    );

    validate_container_resources(
        format_args!("{field_path}.resources"),
        &container["resources"],
        errs,
    );

    validate_resource_claims(
        format_args!("{field_path}.resources.claims"),
        &container["resources"]["claims"],
        ctx.claims,
        errs,
    );

    let restart_never = ctx.spec["restartPolicy"].text() == "Never";
    validate_resize_policies(
        format_args!("{field_path}.resizePolicy"),
        &container["resizePolicy"],
        restart_never,
        errs,
    );

    let host_users = ctx.spec["hostUsers"].as_bool() != Some(false);
    validate_security_context(
        format_args!("{field_path}.securityContext"),
        &container["securityContext"],
        host_users,
        errs,
    );
}

/// Validates that each `fileKeyRef` names an emptyDir volume, which an earlier container can write
/// to.
fn validate_env_file_volumes(path: FieldPath<'_>, v: &Value, spec: &Value, errs: &mut FieldErrors) {
    let has_file_ref = |e: &Value| !e["valueFrom"]["fileKeyRef"].is_null();
    if !v.items().iter().any(has_file_ref) {
        return;
    }

    let volumes = crate::validation::index_by_name(&spec["volumes"]);
    for (i, e) in v.items().iter().enumerate().filter(|(_, e)| has_file_ref(e)) {
        let file = &e["valueFrom"]["fileKeyRef"];
        let field_path = format!("{path}[{i}].valueFrom.fileKeyRef.volumeName");
        let volume_name = &file["volumeName"];

        match volumes.get(volume_name.text()) {
            None => errs.not_found(field_path, volume_name.text()),
            Some(volume) if !volume.has("emptyDir") => {
                errs.invalid(
                    field_path,
                    volume_name.text(),
                    "referenced volume must be of type emptyDir",
                );
            }
            Some(_) => {}
        }
    }
}

/// Validates that a container's resource claims are unique and declared by the pod.
fn validate_resource_claims(
    path: FieldPath<'_>,
    v: &Value,
    declared: &BTreeSet<&str>,
    errs: &mut FieldErrors,
) {
    let mut seen_requests: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for (i, claim) in v.items().iter().enumerate() {
        let field_path = format!("{path}[{i}]");
        let claim_name = claim["name"].text();
        let request = claim["request"].text();

        if claim_name.is_empty() {
            errs.required(field_path, "");
            continue;
        }

        // An empty request refers to the whole claim.
        let requests = seen_requests.entry(claim_name).or_default();
        if requests.contains("") || (request.is_empty() && !requests.is_empty()) {
            errs.duplicate(&field_path, claim_name);
        } else if requests.contains(request) {
            errs.duplicate(&field_path, format!("{claim_name}/{request}"));
        }

        requests.insert(request);
        if !request.is_empty() {
            add_invalid(
                format_args!("{field_path}.request"),
                request,
                names::validate_dns_label(request),
                errs,
            );
        }

        if !declared.contains(claim_name) {
            let names: Vec<&str> = declared.iter().copied().collect();
            let list = match names.join(", ") {
                joined if joined.is_empty() => " which is empty".to_owned(),
                list => format!(": {list}"),
            };

            let detail = format!("must be one of the names in pod.spec.resourceClaims{list}");
            errs.push(field_path, FieldReason::NotFound(Value::from(claim_name), detail));
        }
    }
}

fn validate_container_ports(path: FieldPath<'_>, v: &Value, errs: &mut FieldErrors) {
    let mut names = BTreeSet::new();
    for (i, p) in v.items().iter().enumerate() {
        let field_path = format_args!("{path}[{i}]");
        let port_name = p["name"].text();
        if !port_name.is_empty() {
            let messages = names::validate_port_name(port_name);
            if messages.is_empty() && !names.insert(port_name) {
                errs.duplicate(format!("{field_path}.name"), port_name);
            }
            add_invalid(format_args!("{field_path}.name"), port_name, messages, errs);
        }

        match p["containerPort"].as_int() {
            None | Some(0) => errs.required(format!("{field_path}.containerPort"), ""),
            _ => validate_port_number(
                format_args!("{field_path}.containerPort"),
                &p["containerPort"],
                errs,
            ),
        }

        if p["hostPort"].as_int().unwrap_or(0) != 0 {
            validate_port_number(format_args!("{field_path}.hostPort"), &p["hostPort"], errs);
        }

        validate_required_enum(
            format_args!("{field_path}.protocol"),
            &p["protocol"],
            &["SCTP", "TCP", "UDP"],
            errs,
        );
    }
}

pub(crate) fn validate_host_port_conflicts(
    path: FieldPath<'_>,
    list: &[Value],
    errs: &mut FieldErrors,
) {
    let mut used = BTreeSet::new();
    for (i, container) in list.iter().enumerate() {
        for (j, p) in container["ports"].items().iter().enumerate() {
            let port = p["hostPort"].as_int().unwrap_or(0);
            if port == 0 {
                continue;
            }

            let protocol = p["protocol"].text();
            let ip = p["hostIP"].text();
            if !used.insert((protocol, ip, port)) {
                let shown = format!("{protocol}/{ip}/{port}");
                errs.duplicate(format!("{path}[{i}].ports[{j}].hostPort"), shown);
            }
        }
    }
}

/// Validates a probe. Liveness and startup probes require a `successThreshold` of 1, and only they
/// may set a grace period.
fn validate_probe(
    field_path: FieldPath<'_>,
    probe: &Value,
    is_liveness_or_startup: bool,
    errs: &mut FieldErrors,
) {
    if probe.is_null() {
        return;
    }

    validate_handler(field_path, probe, None, errs);
    for key in [
        "initialDelaySeconds",
        "timeoutSeconds",
        "periodSeconds",
        "successThreshold",
        "failureThreshold",
    ] {
        validate_non_negative(format_args!("{field_path}.{key}"), &probe[key], errs);
    }

    if probe["terminationGracePeriodSeconds"].as_int().is_some_and(|n| n <= 0) {
        let shown = probe["terminationGracePeriodSeconds"].clone();
        errs.invalid(
            format!("{field_path}.terminationGracePeriodSeconds"),
            shown,
            "must be greater than 0",
        );
    }

    if !is_liveness_or_startup && probe.has("terminationGracePeriodSeconds") {
        let shown = probe["terminationGracePeriodSeconds"].clone();
        let detail = "must not be set for readinessProbes";
        errs.invalid(format!("{field_path}.terminationGracePeriodSeconds"), shown, detail);
    }

    if is_liveness_or_startup && probe["successThreshold"].as_int().unwrap_or(1) != 1 {
        errs.invalid(
            format!("{field_path}.successThreshold"),
            probe["successThreshold"].clone(),
            "must be 1",
        );
    }
}

/// Validates a probe or lifecycle handler. A sleep action may not exceed the termination grace
/// period.
fn validate_handler(
    field_path: FieldPath<'_>,
    handler: &Value,
    grace_seconds: Option<i64>,
    errs: &mut FieldErrors,
) {
    let mut handler_count = 0;
    for key in ["exec", "httpGet", "tcpSocket", "grpc", "sleep"] {
        if !handler.has(key) {
            continue;
        }

        handler_count += 1;
        let field_path = format_args!("{field_path}.{key}");
        if handler_count > 1 {
            errs.forbidden(field_path, "may not specify more than 1 handler type");
            continue;
        }

        match key {
            "exec" if handler[key]["command"].is_empty() => {
                errs.required(format!("{field_path}.command"), "")
            }
            "httpGet" => {
                if handler[key]["path"].text().is_empty() {
                    errs.required(format!("{field_path}.path"), "");
                }

                validate_port_num_or_name(
                    format_args!("{field_path}.port"),
                    &handler[key]["port"],
                    errs,
                );

                validate_required_enum(
                    format_args!("{field_path}.scheme"),
                    &handler[key]["scheme"],
                    &["HTTP", "HTTPS"],
                    errs,
                );

                for header in handler[key]["httpHeaders"].items() {
                    let header_name = header["name"].text();
                    add_invalid(
                        format_args!("{field_path}.httpHeaders"),
                        header_name,
                        names::validate_http_header_name(header_name),
                        errs,
                    );
                }
            }
            "tcpSocket" => validate_port_num_or_name(
                format_args!("{field_path}.port"),
                &handler[key]["port"],
                errs,
            ),
            "grpc" => {
                validate_port_number(format_args!("{field_path}.port"), &handler[key]["port"], errs)
            }
            "sleep" => {
                let seconds = handler[key]["seconds"].as_int().unwrap_or(0);
                if let Some(grace_seconds) =
                    grace_seconds.filter(|max| !(0..=*max).contains(&seconds))
                {
                    let detail = format!(
                        "must be non-negative and less than terminationGracePeriodSeconds \
                         ({grace_seconds})"
                    );
                    errs.invalid(field_path, seconds, detail);
                }
            }
            _ => {}
        }
    }

    if handler_count == 0 {
        errs.required(field_path, "must specify a handler type");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error_fields(container: Value, restart: &str) -> Vec<String> {
        let spec = apimachinery::json!({"restartPolicy": restart, "volumes": [{"name": "v", "hostPath": {}}]});
        let volumes = Volumes::new();
        let claims = BTreeSet::new();
        let ctx = PodContext { volumes: &volumes, claims: &claims, spec: &spec, is_pod: true };
        let mut container = container;

        for (key, value) in [
            ("name", "c"),
            ("image", "i"),
            ("imagePullPolicy", "Always"),
            ("terminationMessagePolicy", "File"),
        ] {
            container.default_to(key, value);
        }

        let mut errs = FieldErrors::new();
        validate_containers(
            format_args!("c"),
            &[container],
            &ctx,
            &mut BTreeSet::new(),
            ContainerList::Init,
            &mut errs,
        );

        errs.iter().map(|e| e.field.clone()).collect()
    }

    #[test]
    fn only_sidecar_init_containers_may_have_probes() {
        let probed = apimachinery::json!({"livenessProbe": {"exec": {"command": ["a"]}}});
        assert_eq!(error_fields(probed.clone(), "Always"), ["c[0].livenessProbe"]);
        let mut is_sidecar = probed;
        is_sidecar.set("restartPolicy", "Always");
        assert!(error_fields(is_sidecar, "Always").is_empty());
    }

    #[test]
    fn file_key_ref_requires_empty_dir_volume() {
        let from = |volume: &str| {
            let file = apimachinery::json!({"volumeName": volume, "path": "a", "key": "b"});
            let env = apimachinery::json!({"name": "A", "valueFrom": {"fileKeyRef": file}});
            error_fields(apimachinery::json!({"env": [env]}), "Always")
        };

        let field_path = "c[0].env[0].valueFrom.fileKeyRef.volumeName";
        assert_eq!(from("v"), [field_path], "hostPath volume");
        assert_eq!(from("w"), [field_path], "missing volume");
    }
}
