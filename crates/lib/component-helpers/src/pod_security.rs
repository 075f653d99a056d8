//! The Pod Security Standards: evaluates a pod against the baseline and restricted levels, at any
//! policy version.
//!
//! See <https://kubernetes.io/docs/concepts/security/pod-security-standards/>. Upstream:
//! `k8s.io/pod-security-admission/policy`.

use apimachinery::value::Value;
use collect_btree::CollectBTree as _;

/// A Pod Security level, ordered from least to most strict.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    /// Unrestricted.
    Privileged,
    /// Prevents known privilege escalations.
    Baseline,
    /// Follows pod hardening best practices.
    Restricted,
}

impl Level {
    /// Parses a level name, as used in namespace labels.
    pub fn parse(text: &str) -> Option<Self> {
        match text {
            "privileged" => Some(Self::Privileged),
            "baseline" => Some(Self::Baseline),
            "restricted" => Some(Self::Restricted),
            _ => None,
        }
    }

    /// Returns the level's name.
    pub fn name(self) -> &'static str {
        match self {
            Self::Privileged => "privileged",
            Self::Baseline => "baseline",
            Self::Restricted => "restricted",
        }
    }
}

/// A failed check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The short reason, such as `hostPort`.
    pub reason: &'static str,
    /// The offending containers and values. Empty if the reason is sufficient.
    pub detail: String,
}

/// A check on a pod's metadata and spec, given the minor policy version.
type Check = fn(&Value, &Value, u32) -> Option<Violation>;

/// The `latest` policy version.
pub const LATEST: u32 = u32::MAX;

/// Parses a policy version label, `latest` or `v1.N`, into a minor version.
pub fn parse_version(text: &str) -> Option<u32> {
    if text == "latest" {
        return Some(LATEST);
    }

    let minor = text.strip_prefix("v1.")?;
    let number = minor.parse().ok()?;

    // Reject a sign or leading zeros.
    (minor == format!("{number}")).then_some(number)
}

/// The checks in reporting order. Each has its level, the minor version that introduced it, and the
/// minor version from which a stricter check overrides it at the restricted level.
const CHECKS: &[(Level, u32, Option<u32>, Check)] = {
    use Level::{Baseline, Restricted};
    &[
        (Baseline, 0, None, check_app_armor),
        (Baseline, 0, Some(22), |_, spec, _| check_capabilities(spec, Baseline)),
        (Baseline, 0, None, check_host_namespaces),
        (Baseline, 0, Some(0), check_host_path_volumes),
        (Baseline, 0, None, check_host_ports),
        (Baseline, 34, None, check_probe_hosts),
        (Baseline, 0, None, check_privileged),
        (Baseline, 0, Some(35), |_, spec, minor| {
            check_proc_mount(spec).filter(|_| !uses_user_namespace(spec, minor))
        }),
        (Baseline, 0, None, check_selinux_options),
        (Baseline, 0, Some(19), |meta, spec, minor| {
            if minor < 19 {
                check_seccomp_annotations(meta, spec)
            } else {
                check_seccomp_profile(spec, Baseline)
            }
        }),
        (Baseline, 0, None, check_sysctls),
        (Baseline, 0, None, check_host_process),
        (Restricted, 8, None, check_privilege_escalation),
        (Restricted, 22, None, |_, spec, minor| {
            unless_windows(spec, minor, || check_capabilities(spec, Restricted))
        }),
        (Restricted, 35, None, |_, spec, _| check_proc_mount(spec)),
        (Restricted, 0, None, check_volume_types),
        (Restricted, 0, None, check_run_as_non_root),
        (Restricted, 23, None, check_run_as_user),
        (Restricted, 19, None, |_, spec, minor| {
            unless_windows(spec, minor, || check_seccomp_profile(spec, Restricted))
        }),
    ]
};

/// Returns the checks of `level` that a pod or pod template fails at policy version `v1.<minor>`.
pub fn check_pod(level: Level, minor: u32, metadata: &Value, spec: &Value) -> Vec<Violation> {
    let applies = |(check_level, since, overridden, _): &&(Level, u32, Option<u32>, Check)| {
        let overridden =
            level == Level::Restricted && overridden.is_some_and(|since| minor >= since);
        *check_level <= level && minor >= *since && !overridden
    };

    let checks = CHECKS.iter().filter(applies);
    checks.filter_map(|(_, _, _, check)| check(metadata, spec, minor)).collect()
}

/// Runs a check from which Windows pods are exempt since 1.25.
fn unless_windows(
    spec: &Value,
    minor: u32,
    check: impl FnOnce() -> Option<Violation>,
) -> Option<Violation> {
    if minor >= 25 && is_windows(spec) { None } else { check() }
}

fn all_containers(spec: &Value) -> impl Iterator<Item = &Value> {
    ["initContainers", "containers", "ephemeralContainers"]
        .into_iter()
        .flat_map(|list| spec[list].items())
}

fn container_names_where<'a>(
    spec: &'a Value,
    offending: impl Fn(&'a Value) -> bool,
) -> Vec<&'a str> {
    all_containers(spec).filter(|c| offending(c)).map(|c| c["name"].text()).collect()
}

fn quote_all<T: AsRef<str>>(names: &[T]) -> String {
    let quoted: Vec<String> = names.iter().map(|n| format!("{:?}", n.as_ref())).collect();
    quoted.join(", ")
}

/// Returns `one` if `n` is 1, otherwise `many`.
fn plural(n: usize, one: &'static str, many: &'static str) -> &'static str {
    if n == 1 { one } else { many }
}

/// Formats container names as `container "a"` or `containers "a", "b"`.
fn format_containers(names: &[&str]) -> String {
    format!("{} {}", plural(names.len(), "container", "containers"), quote_all(names))
}

fn violation(reason: &'static str, detail: impl Into<String>) -> Option<Violation> {
    Some(Violation { reason, detail: detail.into() })
}

/// Describes where a forbidden value is set: on the pod, its containers, or both. `None` if
/// nowhere.
fn describe_offenders(on_pod: bool, containers: &[&str]) -> Option<String> {
    let mut offenders = Vec::new();
    if on_pod {
        offenders.push("pod".to_owned());
    }
    if !containers.is_empty() {
        offenders.push(format_containers(containers));
    }

    (!offenders.is_empty()).then(|| offenders.join(" and "))
}

fn sorted_unique<'a>(values: impl Iterator<Item = &'a str>) -> Vec<&'a str> {
    let set: std::collections::BTreeSet<&str> = values.collect_set();
    set.into_iter().collect()
}

fn is_windows(spec: &Value) -> bool {
    spec["os"]["name"].text() == "windows"
}

/// Returns whether the pod runs in a user namespace, which relaxes some checks since 1.35
/// (KEP-127).
fn uses_user_namespace(spec: &Value, minor: u32) -> bool {
    minor >= 35 && spec["hostUsers"].as_bool() == Some(false)
}

fn security_context_field<'a>(pod_or_container: &'a Value, field: &str) -> &'a Value {
    &pod_or_container["securityContext"][field]
}

fn check_app_armor(metadata: &Value, spec: &Value, _: u32) -> Option<Violation> {
    const PREFIX: &str = "container.apparmor.security.beta.kubernetes.io/";
    let offending = |pod_or_container: &Value| {
        security_context_field(pod_or_container, "appArmorProfile")["type"].text() == "Unconfined"
    };
    let reason = |n| plural(n, "forbidden AppArmor profile", "forbidden AppArmor profiles");

    if let Some(offenders) =
        describe_offenders(offending(spec), &container_names_where(spec, offending))
    {
        return violation(
            reason(1),
            format!("{offenders} must not set AppArmor profile type to \"Unconfined\""),
        );
    }

    let forbidden =
        |v: &str| !(v.is_empty() || v == "runtime/default" || v.starts_with("localhost/"));
    let annotations: Vec<String> = metadata["annotations"]
        .members()
        .filter(|(key, value)| key.starts_with(PREFIX) && forbidden(value.text()))
        .map(|(key, value)| format!("{key}={:?}", value.text()))
        .collect();

    if annotations.is_empty() {
        None
    } else {
        violation(reason(annotations.len()), annotations.join(", "))
    }
}

const BASELINE_CAPABILITIES: [&str; 13] = [
    "AUDIT_WRITE",
    "CHOWN",
    "DAC_OVERRIDE",
    "FOWNER",
    "FSETID",
    "KILL",
    "MKNOD",
    "NET_BIND_SERVICE",
    "SETFCAP",
    "SETGID",
    "SETPCAP",
    "SETUID",
    "SYS_CHROOT",
];

fn check_capabilities(spec: &Value, level: Level) -> Option<Violation> {
    let restricted = level == Level::Restricted;
    let allowed: &[&str] = if restricted { &["NET_BIND_SERVICE"] } else { &BASELINE_CAPABILITIES };
    let capability_list = |c: &'_ Value, field: &str| -> Vec<String> {
        let forbidden = security_context_field(c, "capabilities")[field].items().iter();
        forbidden.map(|v| v.text().to_owned()).collect()
    };

    let excess = |c: &Value| -> Vec<String> {
        capability_list(c, "add").into_iter().filter(|v| !allowed.contains(&v.as_str())).collect()
    };
    let mut details = Vec::new();

    if restricted {
        let missing_drop_all =
            container_names_where(spec, |c| !capability_list(c, "drop").iter().any(|v| v == "ALL"));
        if !missing_drop_all.is_empty() {
            let offenders = format_containers(&missing_drop_all);
            details
                .push(format!("{offenders} must set securityContext.capabilities.drop=[\"ALL\"]"));
        }
    }

    let adding = container_names_where(spec, |c| !excess(c).is_empty());
    if !adding.is_empty() {
        let forbidden: std::collections::BTreeSet<String> =
            all_containers(spec).flat_map(excess).collect_set();
        let forbidden: Vec<String> = forbidden.into_iter().collect();

        details.push(format!(
            "{} must not include {} in securityContext.capabilities.add",
            format_containers(&adding),
            quote_all(&forbidden)
        ));
    }

    let reason = if restricted { "unrestricted capabilities" } else { "non-default capabilities" };
    if details.is_empty() { None } else { violation(reason, details.join("; ")) }
}

fn check_host_namespaces(_: &Value, spec: &Value, _: u32) -> Option<Violation> {
    let used: Vec<String> = ["hostNetwork", "hostPID", "hostIPC"]
        .iter()
        .filter(|f| spec[**f].as_bool() == Some(true))
        .map(|f| format!("{f}=true"))
        .collect();
    if used.is_empty() { None } else { violation("host namespaces", used.join(", ")) }
}

fn check_host_path_volumes(_: &Value, spec: &Value, _: u32) -> Option<Violation> {
    let offending: Vec<&str> = spec["volumes"]
        .items()
        .iter()
        .filter(|v| v.has("hostPath"))
        .map(|v| v["name"].text())
        .collect();

    let noun = plural(offending.len(), "volume", "volumes");
    if offending.is_empty() {
        None
    } else {
        violation("hostPath volumes", format!("{noun} {}", quote_all(&offending)))
    }
}

fn check_host_ports(_: &Value, spec: &Value, _: u32) -> Option<Violation> {
    let ports = |c: &Value| -> Vec<i64> {
        let host_ports = c["ports"].items().iter();
        host_ports.filter_map(|p| p["hostPort"].as_int()).filter(|p| *p != 0).collect()
    };

    let offending = container_names_where(spec, |c| !ports(c).is_empty());
    if offending.is_empty() {
        return None;
    }

    let mut host_ports: Vec<String> =
        all_containers(spec).flat_map(ports).map(|p| p.to_string()).collect();
    host_ports.sort();
    host_ports.dedup();

    violation(
        "hostPort",
        format!(
            "{} {} {} {}",
            format_containers(&offending),
            plural(offending.len(), "uses", "use"),
            plural(host_ports.len(), "hostPort", "hostPorts"),
            host_ports.join(", ")
        ),
    )
}

fn check_probe_hosts(_: &Value, spec: &Value, _: u32) -> Option<Violation> {
    fn hosts(container: &Value) -> Vec<&str> {
        let probes = ["livenessProbe", "readinessProbe", "startupProbe"].map(|p| &container[p]);
        let hooks = ["postStart", "preStop"].map(|h| &container["lifecycle"][h]);
        let handlers =
            probes.into_iter().chain(hooks).flat_map(|p| [&p["httpGet"], &p["tcpSocket"]]);
        handlers.map(|c| c["host"].text()).filter(|h| !h.is_empty()).collect()
    }

    let offending =
        sorted_unique(container_names_where(spec, |c| !hosts(c).is_empty()).into_iter());
    if offending.is_empty() {
        return None;
    }

    let probe_hosts = sorted_unique(all_containers(spec).flat_map(hosts));
    violation(
        "probe or lifecycle host",
        format!(
            "{} {} {} {}",
            format_containers(&offending),
            plural(offending.len(), "uses", "use"),
            plural(probe_hosts.len(), "probe or lifecycle host", "probe or lifecycle hosts"),
            quote_all(&probe_hosts)
        ),
    )
}

fn check_privileged(_: &Value, spec: &Value, _: u32) -> Option<Violation> {
    let offending = container_names_where(spec, |c| {
        security_context_field(c, "privileged").as_bool() == Some(true)
    });

    if offending.is_empty() {
        return None;
    }

    violation(
        "privileged",
        format!("{} must not set securityContext.privileged=true", format_containers(&offending)),
    )
}

fn check_proc_mount(spec: &Value) -> Option<Violation> {
    let proc_mount_of = |c: &'_ Value| security_context_field(c, "procMount").text().to_owned();
    let forbidden = |v: &String| !v.is_empty() && v != "Default";
    let offending = container_names_where(spec, |c| forbidden(&proc_mount_of(c)));

    if offending.is_empty() {
        return None;
    }

    let proc_mounts: std::collections::BTreeSet<String> =
        all_containers(spec).map(proc_mount_of).filter(forbidden).collect_set();
    let proc_mounts: Vec<String> = proc_mounts.into_iter().collect();

    let detail = format!(
        "{} must not set securityContext.procMount to {}",
        format_containers(&offending),
        quote_all(&proc_mounts)
    );
    violation("procMount", detail)
}

fn check_selinux_options(_: &Value, spec: &Value, minor: u32) -> Option<Violation> {
    const TYPES: [&str; 5] =
        ["", "container_t", "container_init_t", "container_kvm_t", "container_engine_t"];

    // `container_engine_t` is allowed since 1.31.
    let types = if minor < 31 { &TYPES[..4] } else { &TYPES };
    fn options(pod_or_container: &Value) -> &Value {
        security_context_field(pod_or_container, "seLinuxOptions")
    }

    let is_set = |o: &Value, field: &str| !o[field].text().is_empty();
    let offending = |pod_or_container: &Value| {
        let o = options(pod_or_container);
        !types.contains(&o["type"].text()) || is_set(o, "user") || is_set(o, "role")
    };

    let offenders = describe_offenders(offending(spec), &container_names_where(spec, offending))?;
    let all_options: Vec<&Value> =
        std::iter::once(spec).chain(all_containers(spec)).map(options).collect();
    let offending =
        sorted_unique(all_options.iter().map(|o| o["type"].text()).filter(|t| !types.contains(t)));
    let mut problems = Vec::new();

    if !offending.is_empty() {
        problems.push(format!(
            "{} {}",
            plural(offending.len(), "type", "types"),
            quote_all(&offending)
        ));
    }

    for field in ["user", "role"] {
        if all_options.iter().any(|o| is_set(o, field)) {
            problems.push(format!("{field} may not be set"));
        }
    }

    let problems = problems.join("; ");
    violation(
        "seLinuxOptions",
        format!("{offenders} set forbidden securityContext.seLinuxOptions: {problems}"),
    )
}

fn check_seccomp_profile(spec: &Value, level: Level) -> Option<Violation> {
    let restricted = level == Level::Restricted;
    const REASON: &str = "seccompProfile";
    fn seccomp_type_of(v: &Value) -> &str {
        security_context_field(v, "seccompProfile")["type"].text()
    }

    let is_allowed = |v: &str| matches!(v, "RuntimeDefault" | "Localhost");
    let offending = |v: &Value| !seccomp_type_of(v).is_empty() && !is_allowed(seccomp_type_of(v));

    if let Some(offenders) =
        describe_offenders(offending(spec), &container_names_where(spec, offending))
    {
        let values = sorted_unique(
            std::iter::once(spec)
                .chain(all_containers(spec))
                .filter(|v| offending(v))
                .map(seccomp_type_of),
        );

        let values = quote_all(&values);
        let detail =
            format!("{offenders} must not set securityContext.seccompProfile.type to {values}");
        return violation(REASON, detail);
    }

    let unset = container_names_where(spec, |c| seccomp_type_of(c).is_empty());
    if !restricted || is_allowed(seccomp_type_of(spec)) || unset.is_empty() {
        return None;
    }

    let detail = format!(
        "pod or {} must set securityContext.seccompProfile.type to \"RuntimeDefault\" or \
         \"Localhost\"",
        format_containers(&unset)
    );
    violation(REASON, detail)
}

/// Checks the seccomp annotations, which were used before 1.19.
fn check_seccomp_annotations(metadata: &Value, spec: &Value) -> Option<Violation> {
    const POD: &str = "seccomp.security.alpha.kubernetes.io/pod";
    const CONTAINER: &str = "container.seccomp.security.alpha.kubernetes.io/";

    let annotations = &metadata["annotations"];
    let is_allowed = |v: &str| {
        matches!(v, "" | "runtime/default" | "docker/default") || v.starts_with("localhost/")
    };
    let keys = std::iter::once(POD.to_owned())
        .chain(all_containers(spec).map(|c| format!("{CONTAINER}{}", c["name"].text())));

    let offending: Vec<String> = keys
        .filter(|key| !is_allowed(annotations[key.as_str()].text()))
        .map(|key| format!("{key}={:?}", annotations[key.as_str()].text()))
        .collect();

    if offending.is_empty() {
        None
    } else {
        violation("seccompProfile", sorted_unique(offending.iter().map(String::as_str)).join(", "))
    }
}

/// The safe sysctls, each with the minor version that allowed it.
const SAFE_SYSCTLS: [(&str, u32); 12] = [
    ("kernel.shm_rmid_forced", 0),
    ("net.ipv4.ip_local_port_range", 0),
    ("net.ipv4.ip_unprivileged_port_start", 0),
    ("net.ipv4.ping_group_range", 0),
    ("net.ipv4.tcp_syncookies", 0),
    ("net.ipv4.ip_local_reserved_ports", 27),
    ("net.ipv4.tcp_fin_timeout", 29),
    ("net.ipv4.tcp_keepalive_intvl", 29),
    ("net.ipv4.tcp_keepalive_probes", 29),
    ("net.ipv4.tcp_keepalive_time", 29),
    ("net.ipv4.tcp_rmem", 32),
    ("net.ipv4.tcp_wmem", 32),
];

fn check_sysctls(_: &Value, spec: &Value, minor: u32) -> Option<Violation> {
    let safe = |name: &str| {
        SAFE_SYSCTLS.iter().any(|(safe_name, since)| *safe_name == name && minor >= *since)
    };
    let names = security_context_field(spec, "sysctls").items().iter().map(|s| s["name"].text());
    let offending: Vec<&str> = names.filter(|name| !safe(name)).collect();
    if offending.is_empty() { None } else { violation("forbidden sysctls", offending.join(", ")) }
}

fn check_host_process(_: &Value, spec: &Value, _: u32) -> Option<Violation> {
    let offending = |v: &Value| {
        security_context_field(v, "windowsOptions")["hostProcess"].as_bool() == Some(true)
    };
    let offenders = describe_offenders(offending(spec), &container_names_where(spec, offending))?;

    violation(
        "hostProcess",
        format!("{offenders} must not set securityContext.windowsOptions.hostProcess=true"),
    )
}

fn check_privilege_escalation(_: &Value, spec: &Value, minor: u32) -> Option<Violation> {
    let offending = container_names_where(spec, |c| {
        security_context_field(c, "allowPrivilegeEscalation").as_bool() != Some(false)
    });

    if offending.is_empty() || (minor >= 25 && is_windows(spec)) {
        return None;
    }

    let detail = format!(
        "{} must set securityContext.allowPrivilegeEscalation=false",
        format_containers(&offending)
    );
    violation("allowPrivilegeEscalation != false", detail)
}

fn check_volume_types(_: &Value, spec: &Value, _: u32) -> Option<Violation> {
    const ALLOWED_TYPES: [&str; 9] = [
        "configMap",
        "csi",
        "downwardAPI",
        "emptyDir",
        "ephemeral",
        "image",
        "persistentVolumeClaim",
        "projected",
        "secret",
    ];

    fn kind(volume: &Value) -> &str {
        volume.members().map(|(key, _)| key).find(|key| *key != "name").unwrap_or("unknown")
    }

    let offending: Vec<&Value> =
        spec["volumes"].items().iter().filter(|v| !ALLOWED_TYPES.contains(&kind(v))).collect();
    if offending.is_empty() {
        return None;
    }

    let names: Vec<&str> = offending.iter().map(|v| v["name"].text()).collect();
    let types = sorted_unique(offending.iter().map(|v| kind(v)));
    violation(
        "restricted volume types",
        format!(
            "{} {} {} restricted volume {} {}",
            plural(offending.len(), "volume", "volumes"),
            quote_all(&names),
            plural(offending.len(), "uses", "use"),
            plural(types.len(), "type", "types"),
            quote_all(&types)
        ),
    )
}

fn check_run_as_non_root(_: &Value, spec: &Value, minor: u32) -> Option<Violation> {
    const REASON: &str = "runAsNonRoot != true";
    if uses_user_namespace(spec, minor) {
        return None;
    }
    fn seccomp_type_of(v: &Value) -> Option<bool> {
        security_context_field(v, "runAsNonRoot").as_bool()
    }

    let offending = |v: &Value| seccomp_type_of(v) == Some(false);
    if let Some(offenders) =
        describe_offenders(offending(spec), &container_names_where(spec, offending))
    {
        return violation(
            REASON,
            format!("{offenders} must not set securityContext.runAsNonRoot=false"),
        );
    }

    let unset = container_names_where(spec, |c| seccomp_type_of(c).is_none());
    if seccomp_type_of(spec) == Some(true) || unset.is_empty() {
        return None;
    }

    violation(
        REASON,
        format!("pod or {} must set securityContext.runAsNonRoot=true", format_containers(&unset)),
    )
}

fn check_run_as_user(_: &Value, spec: &Value, minor: u32) -> Option<Violation> {
    let offending = |v: &Value| security_context_field(v, "runAsUser").as_int() == Some(0);
    let offenders = describe_offenders(offending(spec), &container_names_where(spec, offending))
        .filter(|_| !uses_user_namespace(spec, minor))?;
    violation("runAsUser=0", format!("{offenders} must not set runAsUser=0"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn violation_messages(level: Level, spec: Value) -> Vec<String> {
        let all = check_pod(level, LATEST, &Value::Null, &spec);
        all.into_iter().map(|v| format!("{}: {}", v.reason, v.detail)).collect()
    }

    #[test]
    fn hardened_pod_passes_restricted() {
        let spec = apimachinery::json!({
            "volumes": [{"name": "v", "image": {"reference": "i"}}],
            "securityContext": {"runAsNonRoot": true, "seccompProfile": {"type": "RuntimeDefault"}},
            "containers": [{"name": "c", "securityContext":
                {"allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"]}}}]
        });
        assert!(violation_messages(Level::Restricted, spec).is_empty());
    }

    #[test]
    fn user_namespace_relaxes_checks_except_restricted_proc_mount() {
        let spec = apimachinery::json!({
            "hostUsers": false,
            "securityContext": {"runAsUser": 0, "seccompProfile": {"type": "RuntimeDefault"}},
            "containers": [{"name": "c", "securityContext":
                {"procMount": "Unmasked", "allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"]}}}]
        });

        for (level, minor, expected) in [
            (Level::Baseline, 34, &["procMount"][..]),
            (Level::Baseline, 35, &[]),
            (Level::Restricted, 34, &["procMount", "runAsNonRoot != true", "runAsUser=0"]),
            (Level::Restricted, LATEST, &["procMount"]),
        ] {
            let broken = check_pod(level, minor, &Value::Null, &spec);
            assert_eq!(broken.iter().map(|v| v.reason).collect::<Vec<_>>(), expected, "{minor}");
        }
    }

    #[test]
    fn violations_name_offending_containers() {
        let cases = [
            (
                apimachinery::json!({"hostNetwork": true, "hostIPC": true}),
                "host namespaces: hostNetwork=true, hostIPC=true",
            ),
            (
                apimachinery::json!({"volumes": [{"name": "h", "hostPath": {"path": "/"}}]}),
                "hostPath volumes: volume \"h\"",
            ),
            (
                apimachinery::json!({"containers": [{"name": "a", "ports": [{"hostPort": 80}]}]}),
                "hostPort: container \"a\" uses hostPort 80",
            ),
            (
                apimachinery::json!({"containers": [
                {"name": "a", "securityContext": {"privileged": true}},
                {"name": "b", "securityContext": {"privileged": true}}]}),
                "privileged: containers \"a\", \"b\" must not set securityContext.privileged=true",
            ),
            (
                apimachinery::json!({"containers": [{"name": "a", "securityContext": {"capabilities": {"add": ["X"]}}}]}),
                "non-default capabilities: container \"a\" must not include \"X\" in securityContext.capabilities.add",
            ),
            (
                apimachinery::json!({"securityContext": {"seccompProfile": {"type": "Unconfined"}}}),
                "seccompProfile: pod must not set securityContext.seccompProfile.type to \"Unconfined\"",
            ),
            (
                apimachinery::json!({"securityContext": {"sysctls": [{"name": "kernel.msgmax"}]}}),
                "forbidden sysctls: kernel.msgmax",
            ),
        ];

        for (spec, expected) in cases {
            assert_eq!(violation_messages(Level::Baseline, spec), [expected]);
        }

        assert!(
            violation_messages(Level::Privileged, apimachinery::json!({"hostPID": true}))
                .is_empty()
        );
    }

    /// Each case gives a level, a spec, the last version with the old behavior, and the violations
    /// before and after.
    #[test]
    fn pinned_version_keeps_old_behavior() {
        let reasons = |level, minor, spec: &Value| -> Vec<&str> {
            check_pod(level, minor, &Value::Null, spec).iter().map(|v| v.reason).collect()
        };
        let sysctl =
            apimachinery::json!({"securityContext": {"sysctls": [{"name": "net.ipv4.tcp_rmem"}]}});
        let probe = apimachinery::json!({"containers": [
            {"name": "a", "livenessProbe": {"httpGet": {"host": "10.0.0.1"}}}]});
        let engine = apimachinery::json!({"securityContext": {"seLinuxOptions": {"type": "container_engine_t"}}});
        let bare = apimachinery::json!({"securityContext": {"runAsNonRoot": true, "runAsUser": 0},
            "containers": [{"name": "a", "securityContext": {"allowPrivilegeEscalation": false}}]});
        let added = apimachinery::json!({"securityContext": {"runAsNonRoot": true}, "containers": [{"name": "a",
            "securityContext": {"allowPrivilegeEscalation": false, "capabilities": {"add": ["X"]}}}]});
        let windows = apimachinery::json!({"os": {"name": "windows"}, "securityContext": {"runAsNonRoot": true},
            "containers": [{"name": "a"}]});

        let cases: [(_, _, _, &[&str], &[&str]); 8] = [
            (Level::Baseline, &sysctl, 31, &["forbidden sysctls"], &[]),
            (Level::Baseline, &probe, 33, &[], &["probe or lifecycle host"]),
            (Level::Baseline, &engine, 30, &["seLinuxOptions"], &[]),
            (Level::Restricted, &bare, 18, &[], &["seccompProfile"]),
            (
                Level::Restricted,
                &bare,
                21,
                &["seccompProfile"],
                &["unrestricted capabilities", "seccompProfile"],
            ),
            (
                Level::Restricted,
                &bare,
                22,
                &["unrestricted capabilities", "seccompProfile"],
                &["unrestricted capabilities", "runAsUser=0", "seccompProfile"],
            ),
            (
                Level::Restricted,
                &added,
                21,
                &["non-default capabilities", "seccompProfile"],
                &["unrestricted capabilities", "seccompProfile"],
            ),
            (
                Level::Restricted,
                &windows,
                24,
                &[
                    "allowPrivilegeEscalation != false",
                    "unrestricted capabilities",
                    "seccompProfile",
                ],
                &[],
            ),
        ];

        for (level, spec, last, then, later) in cases {
            assert_eq!(reasons(level, last, spec), then, "v1.{last}");
            assert_eq!(reasons(level, last + 1, spec), later, "after v1.{last}");
        }
    }

    #[test]
    fn version_labels_parse_strictly() {
        for (text, minor) in [
            ("latest", Some(LATEST)),
            ("v1.0", Some(0)),
            ("v1.30", Some(30)),
            ("v1.01", None),
            ("1.2", None),
            ("v1.+2", None),
            ("v1.", None),
        ] {
            assert_eq!(parse_version(text), minor, "{text}");
        }
    }

    #[test]
    fn seccomp_annotations_apply_before_1_19() {
        let annotations = apimachinery::json!({"annotations": {"seccomp.security.alpha.kubernetes.io/pod": "unconfined"}});
        let old = check_pod(Level::Baseline, 18, &annotations, &Value::Null);
        assert_eq!(old[0].detail, "seccomp.security.alpha.kubernetes.io/pod=\"unconfined\"");
        assert!(check_pod(Level::Baseline, 19, &annotations, &Value::Null).is_empty());
    }
}
