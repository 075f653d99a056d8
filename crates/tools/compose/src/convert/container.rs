//! The fields of a service that map directly to a container or a pod.

use std::collections::BTreeMap;
use std::net::IpAddr;

use collect_btree::CollectBTree as _;
use serde_json::{Value, json};
use well_known::annotations::SECRET_ARGUMENT_PREFIX;

use super::manifest::{Owner, data_key, escape_dollars, flag, name_of};
use crate::item::{Fields, Item};
use crate::load::variables::Variables;
use crate::load::{Project, dns_label, unique_label};
use crate::observed::Image;
use crate::problem::Severity::{Error, Warning};

/// How long Docker waits for a container to stop.
const DEFAULT_GRACE_SECONDS: u32 = 10;

/// The limits that a pod may set.
const ULIMIT_NAMES: [&str; 5] = ["core", "memlock", "nofile", "nproc", "stack"];

/// The starts of the names of the sysctls that a node allows by default.
const SAFE_SYSCTLS: [&str; 12] = [
    "kernel.shm_rmid_forced",
    "net.ipv4.ip_local_port_range",
    "net.ipv4.ip_local_reserved_ports",
    "net.ipv4.ip_unprivileged_port_start",
    "net.ipv4.ping_group_range",
    "net.ipv4.tcp_fin_timeout",
    "net.ipv4.tcp_keepalive_",
    "net.ipv4.tcp_syncookies",
    "net.core.somaxconn",
    "net.ipv4.ip_forward",
    "net.ipv4.conf.",
    "net.ipv6.conf.",
];

/// The variables of a container. Any may be a password, so all go into a Secret.
#[derive(Default)]
pub(super) struct Environment {
    variables: BTreeMap<String, String>,
    /// The words of commands that have the value of a variable.
    secret_words: Vec<String>,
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
    project.check_links(&file, entry)?;
    let known =
        Variables(earlier.0.clone().into_iter().chain(project.variables.0.clone()).collect_map());
    let read = if is_raw {
        apimachinery::text::read_file(&file).map(|text| {
            let entries = text
                .lines()
                .filter(|line| !line.starts_with('#'))
                .filter_map(|line| line.split_once('='));
            Variables(
                entries.map(|(name, value)| (name.to_owned(), value.to_owned())).collect_map(),
            )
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
        let mut variables = from_files.0;

        for (name, item) in fields.entries("environment") {
            let value = if item.is_null() { project.variables.get(name) } else { item.text() };
            variables.remove(name);
            let Some(value) = value else { continue };
            check_template(&item, value);
            variables.insert(name.to_owned(), value.to_owned());
        }
        Self { variables, secret_words: Vec::new() }
    }

    pub(super) fn has_secret_arguments(&self) -> bool {
        !self.secret_words.is_empty()
    }

    /// Puts a word into the Secret, and returns a reference to it.
    fn hide(&mut self, word: &str) -> String {
        self.secret_words.push(word.to_owned());
        format!("$({SECRET_ARGUMENT_PREFIX}{})", self.secret_words.len() - 1)
    }

    /// Returns a word of the command `item` as a manifest may show it.
    pub(super) fn argument(&mut self, item: &Item<'_>, word: &str) -> String {
        if item.has_variables() { self.hide(word) } else { escape_dollars(word) }
    }

    /// Adds the variables to a container, and returns the Secret that it then needs.
    pub(super) fn add_to(&self, container: &mut Value, owner: Owner<'_>) -> Option<Value> {
        let words = self
            .secret_words
            .iter()
            .enumerate()
            .map(|(index, word)| (format!("{SECRET_ARGUMENT_PREFIX}{index}"), word.clone()));
        let variables = self.variables.clone().into_iter().chain(words).collect_map();
        if variables.is_empty() {
            return None;
        }

        let is_valid_key = |name: &String| data_key(name) == *name;
        let key_of =
            |name: &String| if is_valid_key(name) { name.clone() } else { unique_label(name) };
        let data = variables.iter().map(|(name, value)| (key_of(name), value.clone().into_bytes()));
        let secret = owner.secret(&format!("{}-env", owner.service?), &data.collect_map());

        if variables.keys().all(is_valid_key) {
            container["envFrom"] = json!([{"secretRef": {"name": name_of(&secret)}}]);
        } else {
            let reference = |name| json!({"name": name, "valueFrom": {"secretKeyRef": {"name": name_of(&secret), "key": key_of(name)}}});
            container["env"] = variables.keys().map(reference).collect();
        }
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

/// Returns whether the file has an empty `entrypoint`.
pub(super) fn clears_entrypoint(fields: &Fields<'_>) -> bool {
    fields.get("entrypoint").is_some_and(|item| words(&item).is_empty())
}

/// Returns the container, without its name, image, ports, variables, mounts and resources.
pub(super) fn read(
    fields: &Fields<'_>,
    image: Option<&Image>,
    environment: &mut Environment,
) -> Value {
    let [mut command, mut args] = ["entrypoint", "command"].map(|key| {
        let item = fields.get(key)?;
        Some(Vec::from_iter(words(&item).iter().map(|word| environment.argument(&item, word))))
    });

    // To Kubernetes, an empty list means the image's own.
    if command.as_ref().is_some_and(Vec::is_empty) {
        command = args.take();
    }

    json!({
            "command": command, "args": args, "workingDir": fields.text("working_dir"),
            "stdin": flag(fields.is_true("stdin_open")), "tty": flag(fields.is_true("tty")),
            "securityContext": security_context(fields, image),
            "lifecycle": {
                "postStart": hook(fields, "post_start", environment),
                "preStop": hook(fields, "pre_stop", environment),
            },
    })
}

fn hook(fields: &Fields<'_>, key: &'static str, environment: &mut Environment) -> Option<Value> {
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

    let item = hook.item.expect(hook.get("command"), "the field command")?;
    let mut command = words(&item);
    if item.has_variables() {
        command = command.iter().map(|word| environment.hide(word)).collect();
    }
    Some(json!({"exec": {"command": command}}))
}

/// Returns the ID of a user or group, with `look_up`. Kubernetes knows no names.
fn numeric_id(
    item: &Item<'_>,
    name: &str,
    image: Option<&Image>,
    look_up: fn(&Image, &str) -> Option<u32>,
) -> Option<u32> {
    let id = look_up(image.unwrap_or(&Image::default()), name);
    match (id, image) {
        (None, Some(_)) => {
            item.error(format_args!("the image has no user or group {name}. Give its number"))
        }
        (None, None) => {
            item.warn(format_args!("only 'up' finds the number of {name} in the image"))
        }
        (Some(_), _) => {}
    }
    id
}

/// Returns the `user` if it is a name.
pub(super) fn user_name<'a>(fields: &Fields<'a>) -> Option<&'a str> {
    let user = fields.text("user")?.split(':').next()?;
    (!user.is_empty() && Image::default().user_id(user).is_none()).then_some(user)
}

/// Returns `ulimits` as `NAME=SOFT:HARD`.
pub(super) fn ulimits(fields: &Fields<'_>) -> Vec<String> {
    let convert = |(name, item): (&str, Item<'_>)| {
        if !ULIMIT_NAMES.contains(&name) {
            item.warn("has no effect. Containers get that limit from containerd's service");
            return None;
        }

        let pair = item.is_mapping().then(|| item.fields());
        let [soft, hard] = ["soft", "hard"].map(|key| match &pair {
            Some(pair) => item.expect(pair.number::<i64>(key), format_args!("the field {key}")),
            None => item.number(),
        });
        Some(format!("{name}={}:{}", soft?, hard?))
    };
    fields.entries("ulimits").into_iter().filter_map(convert).collect()
}

fn security_context(fields: &Fields<'_>, image: Option<&Image>) -> Value {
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

    if let Some(item) = fields.get("user") {
        let text = item.text().unwrap_or_default();
        let (user, group) = text.split_once(':').unwrap_or((text, ""));
        if !user.is_empty() {
            context["runAsUser"] = json!(numeric_id(&item, user, image, Image::user_id));
        }
        context["runAsGroup"] = json!(match group {
            "" => image.and_then(|image| image.primary_group_id(user)),
            name => numeric_id(&item, name, image, Image::group_id),
        });
    }
    // Kubernetes ignores the group of an image's `USER`.
    if context["runAsUser"].is_null()
        && let Some(image) = image
        && let Some((user, group)) = image.config.user.split_once(':')
    {
        context["runAsUser"] = json!(image.user_id(user));
        context["runAsGroup"] = json!(image.group_id(group));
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

/// Returns the service whose network this one joins.
pub(super) fn network_owner<'a>(fields: &Fields<'a>) -> Option<&'a str> {
    fields.text("network_mode")?.strip_prefix("service:")
}

/// Returns the pod's spec, without its containers, volumes and scheduling.
pub(super) fn read_pod(fields: &Fields<'_>, image: Option<&Image>) -> Value {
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
    let host_network =
        network_owner(fields).is_none() && is_host("network_mode", &["bridge", "default", "none"]);
    let host_pid = is_host("pid", &[]);

    let groups = Vec::from_iter(
        fields
            .list("group_add")
            .iter()
            .filter_map(|group| numeric_id(group, group.text()?, image, Image::group_id)),
    );
    json!({
        // Docker gives a container neither credentials nor variables such as REDIS_PORT.
        "automountServiceAccountToken": false, "enableServiceLinks": false,
        "hostNetwork": flag(host_network), "dnsPolicy": host_network.then_some("ClusterFirstWithHostNet"),
        "hostPID": flag(host_pid), "hostIPC": flag(is_host("ipc", &["private", "shareable"])),
        // The sandbox's process then reaps orphans.
        "shareProcessNamespace": flag(fields.is_true("init") && !host_pid),
        "hostnameOverride": if host_network { None } else { valid_host_name(fields) },
        "hostAliases": ExtraHosts::read(fields).aliases, "dnsConfig": dns_config(fields),
        "runtimeClassName": fields.text("runtime").filter(|name| *name != "runc").map(dns_label),
        "terminationGracePeriodSeconds": fields.seconds("stop_grace_period").unwrap_or(DEFAULT_GRACE_SECONDS),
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

fn valid_host_name(fields: &Fields<'_>) -> Option<String> {
    let name = host_name(fields)?;
    let valid = Vec::from_iter(name.split('.').map(dns_label)).join(".");
    if valid != name {
        fields
            .get("hostname")?
            .warn(format_args!("is {valid}, because Kubernetes allows no other characters"));
    }
    Some(valid)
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

/// The field `extra_hosts`.
#[derive(Default)]
pub(super) struct ExtraHosts {
    aliases: Vec<Value>,
    /// The names of `host-gateway`.
    pub(super) node_names: Vec<String>,
}

impl ExtraHosts {
    pub(super) fn read(fields: &Fields<'_>) -> Self {
        let Some(hosts) = fields.get("extra_hosts") else { return Self::default() };
        let entries = if hosts.is_mapping() {
            Vec::from_iter(
                hosts
                    .entries()
                    .into_iter()
                    .map(|(name, address)| (address.text().map(|ip| (name, ip)), address)),
            )
        } else {
            let split = |text| str::split_once(text, '=').or(str::split_once(text, ':'));
            Vec::from_iter(
                hosts.list().into_iter().map(|entry| (entry.text().and_then(split), entry)),
            )
        };

        let mut node_names = Vec::new();
        let mut aliases = BTreeMap::<IpAddr, Vec<String>>::new();
        for (entry, item) in entries {
            let (name, address) = entry.unwrap_or_default();
            let name = name.to_ascii_lowercase();
            if !name.is_empty() && !apimachinery::names::validate_dns_subdomain(&name).is_empty() {
                item.error("Kubernetes allows only letters, digits, dashes and dots in this name");
            } else if address == "host-gateway" {
                node_names.push(name);
            } else if let Some(address) =
                item.expect(address.trim_matches(['[', ']']).parse().ok(), "NAME=ADDRESS")
            {
                aliases.entry(address).or_default().push(name);
            }
        }

        let aliases =
            aliases.into_iter().map(|(address, names)| json!({"ip": address, "hostnames": names}));
        Self { aliases: aliases.collect(), node_names }
    }
}
