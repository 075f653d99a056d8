//! Finds the hosts that a container connects to, in its configuration and in its log.

use std::net::IpAddr;

use k8s_openapi::api::core::v1::ConfigMap;

use crate::rules::pod::context::ContainerContext;
use crate::rules::pod::environment::Variable;

/// Maximum number of destinations that are taken from one container.
const MAX_DESTINATIONS: usize = 32;

/// How much of a command or a configuration file is searched.
const MAX_TEXT_BYTES: usize = 64 << 10;

/// Programs and options whose first operand is a host.
const HOST_MARKERS: [&str; 13] = [
    "nc", "ncat", "nslookup", "dig", "hosts", "ping", "telnet", "wget", "curl", "-h", "--host",
    "host:", "fetch",
];

/// Options of those programs whose value could be mistaken for a host.
const OPTIONS_WITH_VALUE: [&str; 5] = ["-O", "-o", "-U", "-X", "-H"];

/// Parts of the names of variables that hold a host, and of those that hold the pod's own.
const HOST_VARIABLES: [&str; 7] =
    ["HOST", "ADDR", "SERVER", "ENDPOINT", "UPSTREAM", "BACKEND", "PEER"];
const OWN_ADDRESS_VARIABLES: [&str; 7] =
    ["BIND", "LISTEN", "ALLOWED", "ADVERTISE", "PUBLIC", "NO_PROXY", "ORIGIN"];

/// `main.go:42` is a place in the source.
const SOURCE_SUFFIXES: [&str; 9] =
    [".go", ".js", ".ts", ".py", ".rb", ".rs", ".java", ".php", ".c"];

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Destination {
    pub(super) host: String,
    pub(super) port: Option<u16>,
}

impl std::fmt::Display for Destination {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.port {
            Some(port) => write!(f, "{}:{port}", self.host),
            None => f.write_str(&self.host),
        }
    }
}

impl Destination {
    /// Parses a URL, `HOST:PORT` or `HOST`.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let (scheme, rest) = text.rsplit_once("://").unwrap_or(("", text));
        let rest = rest.rsplit('@').next()?;
        let authority = rest.split(['/', '?']).next()?.trim_end_matches([':', '.']);

        let (host, port) = match (authority.split_once(':'), scheme) {
            (Some((host, port)), _) => (host, Some(port.parse().ok()?)),
            (None, "http") => (authority, Some(80)),
            (None, "https") => (authority, Some(443)),
            (None, _) => (authority, None),
        };

        let is_name = host.starts_with(|c: char| c.is_ascii_lowercase())
            && host.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
            && !SOURCE_SUFFIXES.iter().any(|suffix| host.ends_with(suffix));
        let is_address = host.parse::<IpAddr>().is_ok_and(|address| !address.is_unspecified());
        (is_name || is_address).then(|| Self { host: host.to_owned(), port })
    }

    pub(super) fn is_local(&self) -> bool {
        self.host == "localhost"
            || self.host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
    }

    /// Returns the first label of the host, which is the Service's name if it is in the cluster.
    pub(super) fn short_name(&self) -> &str {
        self.host.split('.').next().unwrap_or_default()
    }
}

/// Returns the URLs and `HOST:PORT` pairs in a text, and the operands of well-known clients.
pub(super) fn scan(text: &str) -> Vec<Destination> {
    let mut found = Vec::new();

    for command in text.split([';', '|', '&', '\n']) {
        let words = command.split(|c: char| c.is_whitespace() || "\"'`(),=[]".contains(c));
        let words = Vec::from_iter(words.filter(|word| !word.is_empty()));
        let is_server = words.iter().any(|word| word.starts_with("-l"));
        let mut expects_host = false;

        for (index, word) in words.iter().enumerate() {
            let is_option_value = index > 0 && OPTIONS_WITH_VALUE.contains(&words[index - 1]);
            if HOST_MARKERS.contains(word) {
                expects_host = !is_server;
            } else if let Some(mut destination) = Destination::parse(word).filter(|destination| {
                destination.port.is_some()
                    || word.contains("://")
                    || (expects_host && !is_option_value)
            }) {
                let mut rest = words[index + 1..]
                    .iter()
                    .skip_while(|option| ["-p", "--port"].contains(option));
                destination.port = destination.port.or_else(|| rest.next()?.parse().ok());
                found.push(destination);
                expects_host = false;
            }
        }
    }

    found.truncate(MAX_DESTINATIONS);
    found
}

/// Returns the destinations in the container's command, probes and variables. Secrets are left
/// out, because a finding shows the destination.
pub(super) fn configured(container: &ContainerContext) -> Vec<Destination> {
    let spec = container.spec;
    let probes = [&spec.startup_probe, &spec.readiness_probe, &spec.liveness_probe];
    let probes =
        probes.into_iter().filter_map(|probe| probe.as_ref()?.exec.as_ref()?.command.as_ref());

    let command = Vec::from_iter(container.command_words()).join(" ");
    let commands = [command].into_iter().chain(probes.map(|words| words.join(" ")));
    let mut found = Vec::from_iter(commands.flat_map(|text| scan_expanded(container, &text)));

    let variables = container.environment().effective();
    found.extend(variables.flat_map(|variable| in_variable(container, variable)));
    found.truncate(MAX_DESTINATIONS);
    found
}

/// Returns the destinations in the files of the container's ConfigMaps.
pub(super) fn in_files(container: &ContainerContext) -> Vec<Destination> {
    let files = container.files().into_values().filter(|file| file.key.object.is::<ConfigMap>());
    let found = files.flat_map(|file| scan_expanded(container, &file.confidential_content));
    found.take(MAX_DESTINATIONS).collect()
}

fn scan_expanded(container: &ContainerContext, text: &str) -> Vec<Destination> {
    if text.len() > MAX_TEXT_BYTES {
        return Vec::new();
    }
    scan(&container.environment().expand(text, &["$(", "${", "$"]))
}

fn in_variable(container: &ContainerContext, variable: &Variable) -> Vec<Destination> {
    let name = &variable.name;
    let is_own = OWN_ADDRESS_VARIABLES.iter().any(|fragment| name.contains(fragment));
    let Some(value) = variable.value().filter(|_| !is_own) else { return Vec::new() };

    let found = scan(value);
    if !found.is_empty() || !HOST_VARIABLES.iter().any(|suffix| name.ends_with(suffix)) {
        return found;
    }

    // `DB_HOST` goes with `DB_PORT`.
    let port_variable = name.strip_suffix("HOST").map(|prefix| format!("{prefix}PORT"));
    let port = port_variable.and_then(|variable_name| {
        container.environment().get(&variable_name)?.value()?.parse().ok()
    });
    Vec::from_iter(Destination::parse(value).map(|destination| Destination { port, ..destination }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn destinations_are_found_in_commands_and_urls() {
        for (text, expected) in [
            ("until nc -z -w 2 db 5432; do sleep 1; done", "db:5432"),
            ("nslookup db.shop 2>&1 && wget -q -O out api/health", "db.shop api"),
            ("pg_isready -h db -p 6432", "db:6432"),
            ("jdbc:postgresql://db:5432/shop", "db:5432"),
            ("postgres://user:pa/ss@db/shop", "db"),
            ("Get \"https://api.example/v1\": main.go:42 at 12:30:45", "api.example:443"),
            ("nc -l -p 80 -e cat; serve --host 0.0.0.0; chown 1000:1000 /data", ""),
        ] {
            assert_eq!(
                Vec::from_iter(scan(text).iter().map(|destination| destination.to_string()))
                    .join(" "),
                expected
            );
        }
    }
}
