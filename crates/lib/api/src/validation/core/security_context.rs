//! Validation of pod and container security contexts, and of OS-specific restrictions.

use std::collections::BTreeSet;

use crate::validation::core::paths::validate_descending_path;
use crate::validation::{FieldPath, add_invalid, validate_optional_enum};
use apimachinery::error::FieldErrors;
use apimachinery::names;
use apimachinery::value::Value;

/// Maximum length of an AppArmor profile name: `PATH_MAX` minus the terminator.
const MAX_PROFILE_NAME_BYTES: usize = 4095;

/// The fields forbidden on Windows pods: in the pod spec, the pod `securityContext` and the
/// container `securityContext`.
const FORBIDDEN_ON_WINDOWS: [&[&str]; 3] = [
    &["hostPID", "hostIPC", "hostUsers", "shareProcessNamespace"],
    &[
        "appArmorProfile",
        "seLinuxOptions",
        "seccompProfile",
        "fsGroup",
        "fsGroupChangePolicy",
        "sysctls",
        "runAsUser",
        "runAsGroup",
        "supplementalGroups",
        "supplementalGroupsPolicy",
        "seLinuxChangePolicy",
    ],
    &[
        "appArmorProfile",
        "seLinuxOptions",
        "seccompProfile",
        "capabilities",
        "readOnlyRootFilesystem",
        "privileged",
        "allowPrivilegeEscalation",
        "procMount",
        "runAsUser",
        "runAsGroup",
    ],
];

/// Validates the fields that depend on `spec.os`, and the Windows options.
pub(crate) fn validate_os_fields(path: FieldPath<'_>, spec: &Value, errs: &mut FieldErrors) {
    let containers =
        |field_path: FieldPath<'_>, v: &Value, keys: &[&str], errs: &mut FieldErrors| {
            for key in keys.iter().filter(|key| v.has(key)) {
                errs.forbidden(format!("{field_path}.{key}"), "cannot be set for a windows pod");
            }
        };

    let lists = ["containers", "initContainers"];
    let container_contexts = || {
        lists.into_iter().flat_map(|list| {
            let containers = spec[list].items().iter().enumerate();
            containers.map(move |(i, c)| {
                (format!("{path}.{list}[{i}].securityContext"), &c["securityContext"])
            })
        })
    };

    let container_value = (format!("{path}.securityContext"), &spec["securityContext"]);
    match spec["os"]["name"].text() {
        "windows" => {
            containers(path, spec, FORBIDDEN_ON_WINDOWS[0], errs);
            containers(
                format_args!("{}", container_value.0),
                container_value.1,
                FORBIDDEN_ON_WINDOWS[1],
                errs,
            );

            container_contexts().for_each(|(field_path, security)| {
                containers(format_args!("{field_path}"), security, FORBIDDEN_ON_WINDOWS[2], errs)
            });
        }
        "linux" => {
            for (field_path, security) in
                std::iter::once(container_value.clone()).chain(container_contexts())
            {
                if security.has("windowsOptions") {
                    let text = "windows options cannot be set for a linux pod";
                    errs.forbidden(format!("{field_path}.windowsOptions"), text);
                }
            }
        }
        _ => {}
    }

    for (field_path, security) in std::iter::once(container_value).chain(container_contexts()) {
        if security.has("windowsOptions") {
            let options = &security["windowsOptions"];
            validate_windows_options(format_args!("{field_path}.windowsOptions"), options, errs);
        }
    }

    let host_process = |v: &Value| v["windowsOptions"]["hostProcess"].as_bool();
    let pod_host_process = host_process(&spec["securityContext"]);
    for (field_path, security) in container_contexts() {
        if let (Some(pod), Some(container_value)) = (pod_host_process, host_process(security))
            && pod != container_value
        {
            let text =
                format!("pod hostProcess value must be identical if both are specified, was {pod}");
            errs.invalid(format!("{field_path}.windowsOptions.hostProcess"), container_value, text);
        }
    }

    let is_host_process = |(_, security): &(String, &Value)| {
        host_process(security).or(pod_host_process) == Some(true)
    };

    if container_contexts().any(|c| is_host_process(&c)) {
        if !container_contexts().all(|c| is_host_process(&c)) {
            let text = "If pod contains any hostProcess containers then all containers must be \
                HostProcess containers";
            errs.invalid(path, "", text);
        }

        if spec["hostNetwork"].as_bool() != Some(true) {
            let text = "hostNetwork must be true if pod contains any hostProcess containers";
            errs.invalid(format!("{path}.hostNetwork"), false, text);
        }
    }
}

const MAX_GMSA_SPEC_KIB: usize = 64;

/// Validates `windowsOptions`: the GMSA credentials and `runAsUserName`.
fn validate_windows_options(field_path: FieldPath<'_>, options: &Value, errs: &mut FieldErrors) {
    if let Some(text) = options.get("gmsaCredentialSpecName").map(Value::text) {
        let field_path = format_args!("{field_path}.gmsaCredentialSpecName");
        add_invalid(field_path, text, names::validate_dns_subdomain(text), errs);
    }

    if let Some(text) = options.get("gmsaCredentialSpec").map(Value::text) {
        let field_path = format!("{field_path}.gmsaCredentialSpec");
        if text.is_empty() {
            errs.invalid(field_path, text, "gmsaCredentialSpec cannot be an empty string");
        } else if text.len() > MAX_GMSA_SPEC_KIB << 10 {
            let detail = format!("gmsaCredentialSpec size must be under {MAX_GMSA_SPEC_KIB} KiB");
            errs.invalid(field_path, text, detail);
        }
    }

    let Some(text) = options.get("runAsUserName").map(Value::text) else { return };
    let (domain, user) = text.split_once('\\').map_or((None, text), |(d, u)| (Some(d), u));
    let is_valid_domain = |domain: &str| {
        let netbios = !domain.starts_with('.')
            && (1..=15).contains(&domain.chars().count())
            && !domain.contains(['\\', '/', ':', '*', '?', '"', '<', '>', '|']);
        netbios || names::validate_dns_subdomain(&domain.to_lowercase()).is_empty()
    };

    let checks = match text {
        "" => vec![(true, " cannot be an empty string")],
        _ if text.chars().any(char::is_control) => {
            vec![(true, " cannot contain control characters")]
        }
        _ if user.contains('\\') => vec![(true, " cannot contain more than one backslash")],
        _ => vec![
            (
                domain.is_some_and(|d| d.len() >= 256),
                "'s Domain length must be under 256 characters",
            ),
            (
                domain.is_some_and(|d| !is_valid_domain(d)),
                "'s Domain doesn't match the NetBios nor the DNS format",
            ),
            (user.is_empty(), "'s User cannot be empty"),
            (user.len() > 104, "'s User length must not be longer than 104 characters"),
            (
                !user.is_empty() && user.trim_matches(['.', ' ']).is_empty(),
                "'s User cannot contain only periods or spaces",
            ),
            (
                user.contains([
                    '"', '/', ':', ';', '|', '=', ',', '+', '*', '?', '<', '>', '@', '[', ']',
                ]),
                "'s User cannot contain the following characters: \"/\\:;|=,+*?<>@[]",
            ),
        ],
    };

    for (_, detail) in checks.iter().filter(|(failed, _)| *failed) {
        errs.invalid(format!("{field_path}.runAsUserName"), text, format!("runAsUserName{detail}"));
    }
}

/// Validates the pod-level `securityContext`.
pub(crate) fn validate_pod_security_context(
    field_path: FieldPath<'_>,
    spec: &Value,
    errs: &mut FieldErrors,
) {
    let context = &spec["securityContext"];
    validate_ids(field_path, context, &["fsGroup", "runAsUser", "runAsGroup"], errs);

    for (i, group) in context["supplementalGroups"].items().iter().enumerate() {
        validate_id(format_args!("{field_path}.supplementalGroups[{i}]"), group, errs);
    }

    let enabled = |key: &str| spec[key].as_bool() == Some(true);
    if enabled("shareProcessNamespace") && enabled("hostPID") {
        let text = "ShareProcessNamespace and HostPID cannot both be enabled";
        errs.invalid(format!("{field_path}.shareProcessNamespace"), true, text);
    }

    validate_sysctls(format_args!("{field_path}.sysctls"), spec, errs);
    for (key, supported) in [
        ("fsGroupChangePolicy", ["Always", "OnRootMismatch"]),
        ("supplementalGroupsPolicy", ["Merge", "Strict"]),
    ] {
        validate_optional_enum(format_args!("{field_path}.{key}"), &context[key], &supported, errs);
    }

    validate_profiles(field_path, context, errs);
}

/// Validates sysctl names, and rejects those for a namespace that the pod shares with the host.
fn validate_sysctls(path: FieldPath<'_>, spec: &Value, errs: &mut FieldErrors) {
    let mut names = BTreeSet::new();
    for (i, sysctl) in spec["securityContext"]["sysctls"].items().iter().enumerate() {
        let field_path = format_args!("{path}[{i}].name");
        let text = sysctl["name"].text();
        let messages = names::validate_sysctl_name(text);

        if text.is_empty() {
            errs.required(field_path, "");
        } else if !messages.is_empty() {
            add_invalid(field_path, text, messages, errs);
        } else if !names.insert(text) {
            errs.duplicate(field_path, text);
        }

        let dotted = text.replace('/', ".");
        let shares = |key: &str| spec[key].as_bool() == Some(true);
        let is_ipc =
            ["kernel.shm", "kernel.msg", "fs.mqueue."].iter().any(|p| dotted.starts_with(p))
                || dotted == "kernel.sem";

        if dotted.starts_with("net.") && shares("hostNetwork") {
            errs.invalid(field_path, text, "may not be specified when 'hostNetwork' is true");
        } else if is_ipc && shares("hostIPC") {
            errs.invalid(field_path, text, "may not be specified when 'hostIPC' is true");
        }
    }
}

/// Validates that a pod with `hostUsers: false` shares no host namespace and uses no block volumes.
pub(crate) fn validate_host_users(path: FieldPath<'_>, spec: &Value, errs: &mut FieldErrors) {
    if spec["hostUsers"].as_bool() != Some(false) {
        return;
    }

    // Upstream's field paths use the Go field names for two of these.
    for (key, shown) in
        [("hostNetwork", "hostNetwork"), ("hostPID", "HostPID"), ("hostIPC", "HostIPC")]
    {
        if spec[key].as_bool() == Some(true) {
            errs.forbidden(format!("{path}.{shown}"), "when `hostUsers` is false");
        }
    }

    // ID-mapped mounts work for files but not for block devices.
    for list in ["initContainers", "containers", "ephemeralContainers"] {
        for (i, _) in
            spec[list].items().iter().enumerate().filter(|(_, c)| !c["volumeDevices"].is_empty())
        {
            let field_path = format!("{path}.{list}[{i}].volumeDevices");
            errs.forbidden(field_path, "when `hostUsers` is false");
        }
    }
}

fn validate_ids(field_path: FieldPath<'_>, context: &Value, keys: &[&str], errs: &mut FieldErrors) {
    keys.iter()
        .for_each(|key| validate_id(format_args!("{field_path}.{key}"), &context[*key], errs));
}

fn validate_id(field_path: FieldPath<'_>, v: &Value, errs: &mut FieldErrors) {
    if v.as_int().is_some_and(|n| !(0..=i64::from(i32::MAX)).contains(&n)) {
        errs.invalid(
            field_path,
            v.clone(),
            format!("must be between 0 and {}, inclusive", i32::MAX),
        );
    }
}

/// Validates a container's `securityContext`.
pub(crate) fn validate_security_context(
    field_path: FieldPath<'_>,
    context: &Value,
    host_users: bool,
    errs: &mut FieldErrors,
) {
    validate_ids(field_path, context, &["runAsUser", "runAsGroup"], errs);
    if context["allowPrivilegeEscalation"].as_bool() == Some(false) {
        let reject = |conflict: &str, errs: &mut FieldErrors| {
            let text = format!("cannot set `allowPrivilegeEscalation` to false and {conflict}");
            errs.invalid(field_path, crate::go_format::to_go_field_names(context), text);
        };

        if context["privileged"].as_bool() == Some(true) {
            reject("`privileged` to true", errs);
        }

        for _ in
            context["capabilities"]["add"].items().iter().filter(|c| c.text() == "CAP_SYS_ADMIN")
        {
            reject("`capabilities.Add` CAP_SYS_ADMIN", errs);
        }
    }

    let proc_mount = &context["procMount"];
    validate_optional_enum(
        format_args!("{field_path}.procMount"),
        proc_mount,
        &["Default", "Unmasked"],
        errs,
    );

    if host_users && proc_mount.text() == "Unmasked" {
        let text = "`hostUsers` must be false to use `Unmasked`";
        errs.invalid(format!("{field_path}.procMount"), proc_mount.clone(), text);
    }

    validate_profiles(field_path, context, errs);
}

fn validate_profiles(field_path: FieldPath<'_>, context: &Value, errs: &mut FieldErrors) {
    for (key, shown) in [("seccompProfile", "seccomp"), ("appArmorProfile", "AppArmor")] {
        if context.has(key) {
            validate_profile(format_args!("{field_path}.{key}"), key, shown, &context[key], errs);
        }
    }
}

fn validate_profile(
    field_path: FieldPath<'_>,
    key: &str,
    profile_label: &str,
    profile: &Value,
    errs: &mut FieldErrors,
) {
    let supported = ["Localhost", "RuntimeDefault", "Unconfined"];
    let kind = profile["type"].text();
    if kind.is_empty() {
        errs.required(format!("{field_path}.type"), format!("type is required when {key} is set"));
    } else if !supported.contains(&kind) {
        errs.not_supported(format!("{field_path}.type"), kind, &supported);
    }

    let localhost_profile = &profile["localhostProfile"];
    let field_path = format_args!("{field_path}.localhostProfile");
    if kind != "Localhost" {
        if !localhost_profile.is_null() && (profile_label == "seccomp" || supported.contains(&kind))
        {
            let text = format!("can only be set when {profile_label} type is Localhost");
            let value = if profile_label == "seccomp" {
                crate::go_format::to_go_field_names(profile)
            } else {
                localhost_profile.clone()
            };
            errs.invalid(field_path, value, text);
        }

        return;
    }

    if localhost_profile.text().trim() != localhost_profile.text() && profile_label == "AppArmor" {
        errs.invalid(field_path, localhost_profile.clone(), "must not be padded with whitespace");
    } else if localhost_profile.is_null()
        || (localhost_profile.text().is_empty() && profile_label == "AppArmor")
    {
        errs.required(field_path, format!("must be set when {profile_label} type is Localhost"));
    } else if profile_label == "seccomp" {
        validate_descending_path(field_path, localhost_profile.text(), errs);
    } else if localhost_profile.text().len() > MAX_PROFILE_NAME_BYTES {
        errs.too_long(field_path, MAX_PROFILE_NAME_BYTES);
    }
}

/// Validates the `seLinuxChangePolicy` of a pod or pod template. `MountOption` needs the SELinuxMount
/// feature gate, which is off, so only stored objects and those created from them may have it.
pub(crate) fn validate_selinux_change_policy(
    resource: &crate::resource::Resource,
    new: &Value,
    old: Option<&Value>,
    errs: &mut FieldErrors,
) {
    let Some(path) = resource.pod_spec_path() else { return };
    let old_spec = old.and_then(|old| old.at(path));
    let Some(spec) = new.at(path).filter(|spec| Some(*spec) != old_spec) else { return };

    let policy = &spec["securityContext"]["seLinuxChangePolicy"];
    if policy.text() == "MountOption" && crate::resource::is_created_from_template(new) {
        return;
    }

    if !policy.is_null()
        && old_spec.is_none_or(|old| old["securityContext"]["seLinuxChangePolicy"] != *policy)
    {
        let path = format!("{}.securityContext.seLinuxChangePolicy", path.join("."));
        validate_optional_enum(format_args!("{path}"), policy, &["Recursive"], errs);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pod_security_context_errors_are_reported() {
        let cases = [
            (
                apimachinery::json!({"hostNetwork": true, "securityContext": {"sysctls": [{"name": "net.core.somaxconn"}]}}),
                vec!["s.sysctls[0].name"],
            ),
            (
                apimachinery::json!({"securityContext": {"sysctls": [{"name": "net.core.somaxconn"}]}}),
                vec![],
            ),
            (
                apimachinery::json!({"securityContext": {"seccompProfile": {"type": "Localhost"}, "appArmorProfile": {}}}),
                vec!["s.seccompProfile.localhostProfile", "s.appArmorProfile.type"],
            ),
            (
                apimachinery::json!({"hostPID": true, "shareProcessNamespace": true, "securityContext": {"supplementalGroups": [-1]}}),
                vec!["s.supplementalGroups[0]", "s.shareProcessNamespace"],
            ),
        ];

        for (spec, expected) in cases {
            let mut errs = FieldErrors::new();
            validate_pod_security_context(format_args!("s"), &spec, &mut errs);
            let fields: Vec<&str> = errs.iter().map(|e| e.field.as_str()).collect();
            assert_eq!(fields, expected, "{spec}");
        }
    }
}
