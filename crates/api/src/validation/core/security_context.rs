//! Rules of security contexts, and of what an operating system rules out.

use std::collections::BTreeSet;

use crate::validation::{At, one_of_if_set, reasons};
use apimachinery::error::FieldErrors;
use apimachinery::names;
use apimachinery::value::Value;

/// The name of an AppArmor profile is no longer than a path.
const PROFILE_BYTES_MAX: usize = 4095;

/// What pods, and containers, for Windows cannot have of `securityContext`; and pods beside it.
const NOT_ON_WINDOWS: [&[&str]; 3] = [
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

/// What the operating system that a pod names rules out.
pub(crate) fn operating_system(path: At<'_>, s: &Value, errs: &mut FieldErrors) {
    let each = |at: At<'_>, v: &Value, keys: &[&str], errs: &mut FieldErrors| {
        for key in keys.iter().filter(|key| v.has(key)) {
            errs.forbidden(format!("{at}.{key}"), "cannot be set for a windows pod");
        }
    };
    let lists = ["containers", "initContainers"];
    let all = || {
        lists.into_iter().flat_map(|list| {
            let each = s[list].items().iter().enumerate();
            each.map(move |(i, c)| {
                (format!("{path}.{list}[{i}].securityContext"), &c["securityContext"])
            })
        })
    };
    let own = (format!("{path}.securityContext"), &s["securityContext"]);
    match s["os"]["name"].text() {
        "windows" => {
            each(path, s, NOT_ON_WINDOWS[0], errs);
            each(format_args!("{}", &own.0), own.1, NOT_ON_WINDOWS[1], errs);
            all().for_each(|(at, security)| {
                each(format_args!("{at}"), security, NOT_ON_WINDOWS[2], errs)
            });
        }
        "linux" => {
            for (at, security) in std::iter::once(own.clone()).chain(all()) {
                if security.has("windowsOptions") {
                    let text = "windows options cannot be set for a linux pod";
                    errs.forbidden(format!("{at}.windowsOptions"), text);
                }
            }
        }
        _ => {}
    }
    for (at, security) in std::iter::once(own).chain(all()) {
        if security.has("windowsOptions") {
            let options = &security["windowsOptions"];
            windows_options(format_args!("{at}.windowsOptions"), options, errs);
        }
    }
    let hosts = |v: &Value| v["windowsOptions"]["hostProcess"].as_bool();
    let whole = hosts(&s["securityContext"]);
    for (at, security) in all() {
        if let (Some(pod), Some(own)) = (whole, hosts(security))
            && pod != own
        {
            let text =
                format!("pod hostProcess value must be identical if both are specified, was {pod}");
            errs.invalid(format!("{at}.windowsOptions.hostProcess"), own, text);
        }
    }
    let host = |(_, security): &(String, &Value)| hosts(security).or(whole) == Some(true);
    if all().any(|c| host(&c)) {
        if !all().all(|c| host(&c)) {
            let text = "If pod contains any hostProcess containers then all containers must be HostProcess containers";
            errs.invalid(path, "", text);
        }
        if s["hostNetwork"].as_bool() != Some(true) {
            let text = "hostNetwork must be true if pod contains any hostProcess containers";
            errs.invalid(format!("{path}.hostNetwork"), false, text);
        }
    }
}

const CREDENTIALS_KIB_MAX: usize = 64;

/// Who a container is on Windows.
fn windows_options(at: At<'_>, options: &Value, errs: &mut FieldErrors) {
    if let Some(text) = options.get("gmsaCredentialSpecName").map(Value::text) {
        let at = format_args!("{at}.gmsaCredentialSpecName");
        reasons(at, text, names::dns_subdomain(text), errs);
    }
    if let Some(text) = options.get("gmsaCredentialSpec").map(Value::text) {
        let at = format!("{at}.gmsaCredentialSpec");
        if text.is_empty() {
            errs.invalid(at, text, "gmsaCredentialSpec cannot be an empty string");
        } else if text.len() > CREDENTIALS_KIB_MAX << 10 {
            let why = format!("gmsaCredentialSpec size must be under {CREDENTIALS_KIB_MAX} KiB");
            errs.invalid(at, text, why);
        }
    }
    let Some(text) = options.get("runAsUserName").map(Value::text) else { return };
    let (domain, user) = text.split_once('\\').map_or((None, text), |(d, u)| (Some(d), u));
    let known = |domain: &str| {
        let netbios = !domain.starts_with('.')
            && (1..=15).contains(&domain.chars().count())
            && !domain.contains(['\\', '/', ':', '*', '?', '"', '<', '>', '|']);
        netbios || names::dns_subdomain(&domain.to_lowercase()).is_empty()
    };
    let faults = match text {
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
                domain.is_some_and(|d| !known(d)),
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
    for (_, why) in faults.iter().filter(|(wrong, _)| *wrong) {
        errs.invalid(format!("{at}.runAsUserName"), text, format!("runAsUserName{why}"));
    }
}

/// What a pod says of all its containers.
pub(crate) fn pod_security(at: At<'_>, spec: &Value, errs: &mut FieldErrors) {
    let s = &spec["securityContext"];
    ids(at, s, &["runAsUser", "runAsGroup", "fsGroup"], errs);
    for (i, group) in s["supplementalGroups"].items().iter().enumerate() {
        id(format_args!("{at}.supplementalGroups[{i}]"), group, errs);
    }
    let both = |key: &str| spec[key].as_bool() == Some(true);
    if both("shareProcessNamespace") && both("hostPID") {
        let text = "ShareProcessNamespace and HostPID cannot both be enabled";
        errs.invalid(format!("{at}.shareProcessNamespace"), true, text);
    }
    sysctls(format_args!("{at}.sysctls"), spec, errs);
    for (key, known) in [
        ("fsGroupChangePolicy", ["Always", "OnRootMismatch"]),
        ("supplementalGroupsPolicy", ["Merge", "Strict"]),
        ("seLinuxChangePolicy", ["MountOption", "Recursive"]),
    ] {
        one_of_if_set(format_args!("{at}.{key}"), &s[key], &known, errs);
    }
    profiles(at, s, errs);
}

/// Kernel parameters that belong to a namespace which a pod shares with the host.
fn sysctls(path: At<'_>, spec: &Value, errs: &mut FieldErrors) {
    let mut names = BTreeSet::new();
    for (i, sysctl) in spec["securityContext"]["sysctls"].items().iter().enumerate() {
        let at = format_args!("{path}[{i}].name");
        let text = sysctl["name"].text();
        let wrong = names::sysctl(text);
        if text.is_empty() {
            errs.required(at, "");
        } else if !wrong.is_empty() {
            reasons(at, text, wrong, errs);
        } else if !names.insert(text) {
            errs.duplicate(at, text);
        }
        let dotted = text.replace('/', ".");
        let shares = |key: &str| spec[key].as_bool() == Some(true);
        let of_ipc =
            ["kernel.shm", "kernel.msg", "fs.mqueue."].iter().any(|p| dotted.starts_with(p))
                || dotted == "kernel.sem";
        if dotted.starts_with("net.") && shares("hostNetwork") {
            errs.invalid(at, text, "may not be specified when 'hostNetwork' is true");
        } else if of_ipc && shares("hostIPC") {
            errs.invalid(at, text, "may not be specified when 'hostIPC' is true");
        }
    }
}

/// Users of its own need namespaces of its own.
pub(crate) fn host_users(path: At<'_>, spec: &Value, errs: &mut FieldErrors) {
    if spec["hostUsers"].as_bool() != Some(false) {
        return;
    }
    // The words are upstream's, where two are named as they are in its own structs.
    for (key, shown) in
        [("hostNetwork", "hostNetwork"), ("hostPID", "HostPID"), ("hostIPC", "HostIPC")]
    {
        if spec[key].as_bool() == Some(true) {
            errs.forbidden(format!("{path}.{shown}"), "when `hostUsers` is false");
        }
    }
    // Users of a namespace cannot be written onto devices as they are onto files.
    for list in ["initContainers", "containers", "ephemeralContainers"] {
        for (i, _) in
            spec[list].items().iter().enumerate().filter(|(_, c)| !c["volumeDevices"].is_empty())
        {
            let at = format!("{path}.{list}[{i}].volumeDevices");
            errs.forbidden(at, "when `hostUsers` is false");
        }
    }
}

fn ids(at: At<'_>, s: &Value, keys: &[&str], errs: &mut FieldErrors) {
    keys.iter().for_each(|key| id(format_args!("{at}.{key}"), &s[*key], errs));
}

fn id(at: At<'_>, v: &Value, errs: &mut FieldErrors) {
    if v.as_int().is_some_and(|n| !(0..=i64::from(i32::MAX)).contains(&n)) {
        errs.invalid(at, v.clone(), format!("must be between 0 and {}, inclusive", i32::MAX));
    }
}

/// What a container says of itself.
pub(crate) fn security(at: At<'_>, s: &Value, host_users: bool, errs: &mut FieldErrors) {
    ids(at, s, &["runAsUser", "runAsGroup"], errs);
    if s["allowPrivilegeEscalation"].as_bool() == Some(false) {
        let refuse = |with: &str, errs: &mut FieldErrors| {
            let text = format!("cannot set `allowPrivilegeEscalation` to false and {with}");
            errs.invalid(at, crate::validation::internal(s), text);
        };
        if s["privileged"].as_bool() == Some(true) {
            refuse("`privileged` to true", errs);
        }
        for _ in s["capabilities"]["add"].items().iter().filter(|c| c.text() == "CAP_SYS_ADMIN") {
            refuse("`capabilities.Add` CAP_SYS_ADMIN", errs);
        }
    }
    let mount = &s["procMount"];
    one_of_if_set(format_args!("{at}.procMount"), mount, &["Default", "Unmasked"], errs);
    if host_users && mount.text() == "Unmasked" {
        let text = "`hostUsers` must be false to use `Unmasked`";
        errs.invalid(format!("{at}.procMount"), mount.clone(), text);
    }
    profiles(at, s, errs);
}

fn profiles(at: At<'_>, s: &Value, errs: &mut FieldErrors) {
    for (key, shown) in [("seccompProfile", "seccomp"), ("appArmorProfile", "AppArmor")] {
        if s.has(key) {
            profile(format_args!("{at}.{key}"), key, shown, &s[key], errs);
        }
    }
}

fn profile(at: At<'_>, key: &str, shown: &str, profile: &Value, errs: &mut FieldErrors) {
    let known = ["Localhost", "RuntimeDefault", "Unconfined"];
    let kind = profile["type"].text();
    if kind.is_empty() {
        errs.required(format!("{at}.type"), format!("type is required when {key} is set"));
    } else if !known.contains(&kind) {
        errs.not_supported(format!("{at}.type"), kind, &known);
    }
    let file = &profile["localhostProfile"];
    let at = format_args!("{at}.localhostProfile");
    if kind != "Localhost" {
        if !file.is_null() && (shown == "seccomp" || known.contains(&kind)) {
            let text = format!("can only be set when {shown} type is Localhost");
            let value = if shown == "seccomp" {
                crate::validation::internal(profile)
            } else {
                file.clone()
            };
            errs.invalid(at, value, text);
        }
        return;
    }
    if file.text().trim() != file.text() && shown == "AppArmor" {
        errs.invalid(at, file.clone(), "must not be padded with whitespace");
    } else if file.is_null() || (file.text().is_empty() && shown == "AppArmor") {
        errs.required(at, format!("must be set when {shown} type is Localhost"));
    } else if shown == "seccomp" {
        super::volumes::descending_path(at, file.text(), errs);
    } else if file.text().len() > PROFILE_BYTES_MAX {
        errs.too_long(at, PROFILE_BYTES_MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_shared_with_the_host_is_not_set_for_it() {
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
        for (spec, wanted) in cases {
            let mut errs = FieldErrors::new();
            pod_security(format_args!("s"), &spec, &mut errs);
            let fields: Vec<&str> = errs.iter().map(|e| e.field.as_str()).collect();
            assert_eq!(fields, wanted, "{spec}");
        }
    }
}
