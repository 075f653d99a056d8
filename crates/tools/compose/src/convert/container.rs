//! The fields of a service that map directly to a container or a pod.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde_json::{Value, json};

use super::manifest::{Owner, data_key, escape_dollars, flag, name_of};
use crate::item::{Fields, Item};
use crate::load::variables::Variables;
use crate::load::{Project, dns_label};
use crate::problem::Severity::{Error, Warning};

/// Parts of the names of variables that belong in a Secret.
const SENSITIVE_WORDS: [&str; 7] = ["PASS", "PWD", "SECRET", "TOKEN", "KEY", "CREDENTIAL", "SALT"];

/// Docker's defaults for a health check.
const DEFAULT_INTERVAL_SECONDS: u32 = 30;
const DEFAULT_TIMEOUT_SECONDS: u32 = 30;
const DEFAULT_RETRIES: u32 = 3;

/// A health check with a longer interval gets a startup probe, so that the pod is ready sooner.
const MAX_STARTUP_PERIOD_SECONDS: u32 = 5;
/// Docker never restarts a container that is slow to become healthy, so that probe is patient.
const MIN_STARTUP_SECONDS: u32 = 3600;

/// The sysctls that Kubernetes lets every pod set.
const SAFE_SYSCTLS: [&str; 8] = [
    "kernel.shm_rmid_forced",
    "net.ipv4.ip_local_port_range",
    "net.ipv4.ip_local_reserved_ports",
    "net.ipv4.ip_unprivileged_port_start",
    "net.ipv4.ping_group_range",
    "net.ipv4.tcp_fin_timeout",
    "net.ipv4.tcp_keepalive_",
    "net.ipv4.tcp_syncookies",
];

/// The variables of a container.
#[derive(Default)]
pub(super) struct Environment {
    plain: BTreeMap<String, String>,
    /// Those from files, and those that look like credentials.
    secret: BTreeMap<String, String>,
}

fn is_sensitive(name: &str, value: &str) -> bool {
    let name = name.to_ascii_uppercase();
    let has_credentials = value.split_once("://").is_some_and(|(_, rest)| rest.contains('@'));
    has_credentials
        || (SENSITIVE_WORDS.iter().any(|word| name.contains(word)) && !name.ends_with("_FILE"))
}

fn read_env_file(entry: &Item<'_>, project: &Project, earlier: &Variables) -> Option<Variables> {
    let fields = entry.is_mapping().then(|| entry.fields());
    let path = fields.as_ref().map_or_else(|| entry.text(), |fields| fields.required("path"))?;
    let is_required = fields
        .iter()
        .filter_map(|fields| fields.get("required"))
        .all(|required| required.boolean() != Some(false));
    let is_raw = fields.iter().any(|fields| fields.text("format") == Some("raw"));

    let file = entry.resolve(path);
    let known =
        Variables(earlier.0.clone().into_iter().chain(project.variables.0.clone()).collect());
    let read = if is_raw {
        std::fs::read_to_string(file).map(|text| {
            let entries = text
                .lines()
                .filter(|line| !line.starts_with('#'))
                .filter_map(|line| line.split_once('='));
            Variables(entries.map(|(name, value)| (name.to_owned(), value.to_owned())).collect())
        })
    } else {
        known.read_file(&file, path.trim_start_matches("./").to_owned(), entry.problems)
    };

    match read {
        Err(error) if is_required || error.kind() != std::io::ErrorKind::NotFound => {
            entry.error(format_args!("cannot read {path}: {error}"));
            None
        }
        read => read.ok(),
    }
}

impl Environment {
    pub(super) fn read(fields: &Fields<'_>, project: &Project) -> Self {
        let mut from_files = Variables::default();
        for entry in fields.list("env_file") {
            from_files.0.extend(read_env_file(&entry, project, &from_files).unwrap_or_default().0);
        }
        let mut environment = Self { secret: from_files.0, ..Self::default() };

        for (name, item) in fields.entries("environment") {
            let value = if item.is_null() { project.variables.get(name) } else { item.text() };
            environment.secret.remove(name);
            let Some(value) = value else { continue };
            check_template(&item, value);

            let is_secret = is_sensitive(name, value) && data_key(name) == name;
            let variables =
                if is_secret { &mut environment.secret } else { &mut environment.plain };
            variables.insert(name.to_owned(), value.to_owned());
        }
        environment
    }

    /// Returns each variable as `NAME=VALUE`.
    pub(super) fn values(&self) -> impl Iterator<Item = Vec<u8>> {
        self.plain
            .iter()
            .chain(&self.secret)
            .map(|(name, value)| format!("{name}={value}").into_bytes())
    }

    /// Adds the variables to a container, and returns the Secret that it then needs.
    pub(super) fn add_to(&self, container: &mut Value, owner: Owner<'_>) -> Option<Value> {
        let plain = self
            .plain
            .iter()
            .map(|(name, value)| json!({"name": name, "value": escape_dollars(value)}));
        container["env"] = plain.collect();
        if self.secret.is_empty() {
            return None;
        }

        let data =
            self.secret.iter().map(|(name, value)| (name.clone(), value.clone().into_bytes()));
        let secret = owner.secret(&format!("{}-env", owner.service?), &data.collect());
        container["envFrom"] = json!([{"secretRef": {"name": name_of(&secret)}}]);
        Some(secret)
    }
}

/// Reads a command, which is a list or one line in the syntax of a shell.
fn words(item: &Item<'_>) -> Vec<String> {
    match item.short_form() {
        // To Compose, `#` starts no comment, which `shlex` would assume after a space.
        Some(line) => {
            let words = shlex::split(&line.replace('#', "\0"));
            let words = item.expect(words, "a closing quote").unwrap_or_default();
            words.iter().map(|word| word.replace('\0', "#")).collect()
        }
        None => Vec::from_iter(item.list().iter().filter_map(Item::text).map(str::to_owned)),
    }
}

/// Returns the container, without its name, image, ports, variables, mounts and resources.
pub(super) fn read(fields: &Fields<'_>) -> Value {
    let escaped = |item| Vec::from_iter(words(&item).iter().map(|word| escape_dollars(word)));
    let mut command = fields.get("entrypoint").map(escaped);
    let mut args = fields.get("command").map(escaped);

    // To Kubernetes, an empty command means the image's own.
    if command.as_ref().is_some_and(Vec::is_empty) {
        command = args.take();
    }

    let pull_policy = match fields.text("pull_policy") {
        Some("always") => "Always",
        None | Some("missing" | "if_not_present" | "build") => "IfNotPresent",
        Some("never") if fields.get("build").is_some() => "IfNotPresent",
        Some("never") => "Never",
        Some(_) => {
            fields.unsupported(Warning, &["pull_policy"], "Use always or missing");
            "IfNotPresent"
        }
    };

    let mut container = json!({
        "command": command, "args": args, "imagePullPolicy": pull_policy,
        "workingDir": fields.text("working_dir"),
        "stdin": flag(fields.is_true("stdin_open")), "tty": flag(fields.is_true("tty")),
        "securityContext": security_context(fields),
        "lifecycle": {"postStart": hook(fields, "post_start"), "preStop": hook(fields, "pre_stop")},
    });
    if let Some(check) = fields.fields("healthcheck") {
        add_probes(&mut container, &check);
    }
    container
}

fn hook(fields: &Fields<'_>, key: &'static str) -> Option<Value> {
    let hooks = fields.list(key);
    hooks
        .iter()
        .skip(1)
        .for_each(|hook| hook.error("only one hook is supported. Join the commands with sh -c"));

    let hook = hooks.first()?.fields();
    hook.unsupported(
        Error,
        &["user", "privileged", "working_dir", "environment"],
        "A hook runs as the container does",
    );
    Some(
        json!({"exec": {"command": words(&hook.item.expect(hook.get("command"), "the field command")?)}}),
    )
}

/// An unhealthy container gets no traffic. As in Compose, it is not restarted.
fn add_probes(container: &mut Value, check: &Fields<'_>) {
    let positive = |key| check.seconds(key).filter(|seconds| *seconds > 0);
    let interval = positive("interval").unwrap_or(DEFAULT_INTERVAL_SECONDS);
    let timeout = positive("timeout").unwrap_or(DEFAULT_TIMEOUT_SECONDS);
    let retries = check.number("retries").filter(|retries| *retries > 0).unwrap_or(DEFAULT_RETRIES);
    let startup_seconds = positive("start_period").unwrap_or(0).max(MIN_STARTUP_SECONDS);
    let startup_period = positive("start_interval").unwrap_or(2);

    let test = check.get("test");
    let words = match &test {
        _ if check.is_true("disable") => vec!["NONE"],
        Some(test) => {
            test.short_form().map_or_else(|| check.texts("test"), |line| vec!["CMD-SHELL", line])
        }
        None => {
            return check
                .item
                .warn("has no effect, because the image's own test does not run. Add test");
        }
    };
    let command = match words.split_first() {
        Some((&"CMD", command)) if !command.is_empty() => {
            Vec::from_iter(command.iter().map(|argument| escape_dollars(argument)))
        }
        Some((&"CMD-SHELL", line)) => {
            vec!["/bin/sh".to_owned(), "-c".to_owned(), escape_dollars(&line.join(" "))]
        }
        // `false` keeps the default probe away, and is removed later.
        Some((&"NONE", _)) => return container["readinessProbe"] = false.into(),
        _ => return check.item.error("test must begin with CMD, CMD-SHELL or NONE"),
    };

    let probe = |period: u32, failures: u32| {
        json!({
            "exec": {"command": command},
            "periodSeconds": period, "timeoutSeconds": timeout, "failureThreshold": failures,
        })
    };
    container["readinessProbe"] = probe(interval, retries);
    if interval > MAX_STARTUP_PERIOD_SECONDS {
        container["startupProbe"] = probe(startup_period, startup_seconds.div_ceil(startup_period));
    }
}

fn known_id(name: &str) -> Option<u32> {
    match name {
        "root" => Some(0),
        "nobody" | "nogroup" => Some(65534),
        _ => name.parse().ok(),
    }
}

/// Returns the number of a user or group. Kubernetes does not look names up in the image.
fn numeric_id(item: &Item<'_>, name: &str) -> Option<u32> {
    item.expect(known_id(name), format_args!("a number. 'docker run IMAGE id {name}' prints it"))
}

/// Returns the `user` if it is a name that only the image knows, alone or with its own group.
pub(super) fn user_name<'a>(fields: &Fields<'a>) -> Option<&'a str> {
    let text = fields.text("user")?;
    let (user, group) = text.split_once(':').unwrap_or((text, text));
    Some(user).filter(|user| !user.is_empty() && *user == group && known_id(user).is_none())
}

fn security_context(fields: &Fields<'_>) -> Value {
    let capabilities = |key| {
        Vec::from_iter(
            fields
                .texts(key)
                .iter()
                .map(|name| name.to_uppercase().trim_start_matches("CAP_").to_owned()),
        )
    };
    let mut context = json!({
        "capabilities": {"add": capabilities("cap_add"), "drop": capabilities("cap_drop")},
        "privileged": flag(fields.is_true("privileged")),
        "readOnlyRootFilesystem": flag(fields.is_true("read_only")),
        // Docker's default, which Kubernetes lacks.
        "seccompProfile": {"type": "RuntimeDefault"},
    });

    if let Some(item) = fields.get("user").filter(|_| user_name(fields).is_none()) {
        let ids = item.text().unwrap_or_default().split(':').filter(|name| !name.is_empty());
        for (field, name) in ["runAsUser", "runAsGroup"].into_iter().zip(ids) {
            context[field] = json!(numeric_id(&item, name));
        }
    }

    for item in fields.list("security_opt") {
        match item.text().unwrap_or_default().replace('=', ":").as_str() {
            "no-new-privileges" | "no-new-privileges:true" if fields.is_true("privileged") => {
                item.warn("has no effect in a privileged container");
            }
            "no-new-privileges" | "no-new-privileges:true" => {
                context["allowPrivilegeEscalation"] = false.into()
            }
            "no-new-privileges:false" => {}
            "seccomp:unconfined" => context["seccompProfile"]["type"] = "Unconfined".into(),
            "apparmor:unconfined" => context["appArmorProfile"]["type"] = "Unconfined".into(),
            "label:disable" => context["seLinuxOptions"]["type"] = "spc_t".into(),
            _ => item.error(
                "is not supported. Set securityContext in the output of 'ironclad compose convert'",
            ),
        }
    }
    context
}

/// Returns the pod's spec, without its containers, volumes and scheduling.
pub(super) fn read_pod(fields: &Fields<'_>) -> Value {
    let is_host = |key, others: &[&str]| {
        let mode = fields.text(key);
        if mode.is_some_and(|mode| mode != "host" && !others.contains(&mode)) {
            fields.unsupported(
                Error,
                &[key],
                "Connect by name, or put both containers into one pod of the converted manifests",
            );
        }
        mode == Some("host")
    };
    let host_network = is_host("network_mode", &["bridge", "default", "none"]);
    let host_pid = is_host("pid", &[]);

    let groups = Vec::from_iter(
        fields.list("group_add").iter().filter_map(|group| numeric_id(group, group.text()?)),
    );
    json!({
        // Docker gives a container neither credentials nor variables such as REDIS_PORT.
        "automountServiceAccountToken": false, "enableServiceLinks": false,
        "hostNetwork": flag(host_network), "dnsPolicy": host_network.then_some("ClusterFirstWithHostNet"),
        "hostPID": flag(host_pid), "hostIPC": flag(is_host("ipc", &["private", "shareable"])),
        // The sandbox's process then reaps orphans.
        "shareProcessNamespace": flag(fields.is_true("init") && !host_pid),
        "hostname": host_name(fields).map(|name| dns_label(name.split('.').next().unwrap_or(name))),
        "hostAliases": host_aliases(fields), "dnsConfig": dns_config(fields),
        "runtimeClassName": fields.text("runtime").filter(|name| *name != "runc").map(dns_label),
        "terminationGracePeriodSeconds": fields.seconds("stop_grace_period"),
        "securityContext": {"supplementalGroups": groups, "sysctls": sysctls(fields)},
    })
}

/// Warns of one of Swarm's templates, such as `{{.Task.Slot}}`, and returns whether there is one.
fn check_template(item: &Item<'_>, text: &str) -> bool {
    let has_template = text.contains("{{")
        && [".Node.", ".Service.", ".Task."].iter().any(|prefix| text.contains(prefix));
    if has_template {
        item.warn(
            "Swarm's templates are not expanded. Use the downward API in the converted manifest",
        );
    }
    has_template
}

pub(super) fn host_name<'a>(fields: &Fields<'a>) -> Option<&'a str> {
    let item = fields.get("hostname")?;
    item.text().filter(|name| !check_template(&item, name))
}

fn sysctls(fields: &Fields<'_>) -> Vec<Value> {
    let mut sysctls = Vec::new();
    for (name, item) in fields.entries("sysctls") {
        if SAFE_SYSCTLS.iter().any(|safe| name.starts_with(safe)) {
            sysctls.push(json!({"name": name, "value": item.text()}));
        } else {
            item.warn(
                "has no effect. Allow it on the nodes, and add it to the output of 'ironclad \
                 compose convert'",
            );
        }
    }
    sysctls
}

fn dns_config(fields: &Fields<'_>) -> Value {
    fields.unsupported(
        Warning,
        &["dns"],
        "Services need the cluster's DNS. Set its upstream servers with dns.upstream",
    );

    let option =
        |text: &str| json!({"name": text.split(':').next(), "value": text.split(':').nth(1)});
    let options = Vec::from_iter(fields.texts("dns_opt").into_iter().map(option));
    json!({"searches": fields.texts("dns_search"), "options": options})
}

fn host_aliases(fields: &Fields<'_>) -> Vec<Value> {
    let Some(hosts) = fields.get("extra_hosts") else { return Vec::new() };
    let entries = if hosts.is_mapping() {
        Vec::from_iter(
            hosts
                .entries()
                .into_iter()
                .map(|(name, address)| (address.text().map(|ip| (name, ip)), address)),
        )
    } else {
        let split = |text| str::split_once(text, '=').or(str::split_once(text, ':'));
        Vec::from_iter(hosts.list().into_iter().map(|entry| (entry.text().and_then(split), entry)))
    };

    let mut aliases = BTreeMap::<IpAddr, Vec<String>>::new();
    for (entry, item) in entries {
        let (name, address) = entry.unwrap_or_default();
        let name = name.to_ascii_lowercase();
        if !name.is_empty() && !apimachinery::names::validate_dns_subdomain(&name).is_empty() {
            item.error("Kubernetes allows only letters, digits, dashes and dots in this name");
        } else if address == "host-gateway" {
            item.warn(
                "host-gateway has no effect. Connect to the node's name, or give its address",
            );
        } else if let Some(address) =
            item.expect(address.trim_matches(['[', ']']).parse().ok(), "NAME=ADDRESS")
        {
            aliases.entry(address).or_default().push(name);
        }
    }
    aliases.into_iter().map(|(address, names)| json!({"ip": address, "hostnames": names})).collect()
}
