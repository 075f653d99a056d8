//! `build`: the command line for the builder, and what the Dockerfile says about the service.

use std::path::PathBuf;

use super::Scope;
use crate::application::Build;
use crate::item::{Fields, Item};
use crate::problem::Severity::{Error, Warning};

/// A configuration file in the build context is searched for other services' ports up to this size.
const MAX_CONFIGURATION_BYTES: u64 = 64 << 10;

/// The fields with one value, and those with a list, that map to a flag of the builder.
const VALUE_FLAGS: [(&str, &str); 3] =
    [("network", "network"), ("shm_size", "shm-size"), ("target", "target")];
const LIST_FLAGS: [(&str, &str); 3] =
    [("cache_from", "cache-from"), ("cache_to", "cache-to"), ("ssh", "ssh")];
const MAPPING_FLAGS: [(&str, &str); 3] =
    [("args", "build-arg"), ("labels", "label"), ("additional_contexts", "build-context")];

#[derive(Clone)]
pub(super) struct BuildModel {
    pub(super) command: Build,
    /// `None` for a Git URL.
    pub(super) context: Option<PathBuf>,
    /// The TCP ports of `EXPOSE`.
    pub(super) exposed_ports: Vec<u16>,
    pub(super) has_health_check: bool,
    /// The configuration files of a proxy that is built into the image.
    pub(super) configuration: Vec<Vec<u8>>,
}

impl BuildModel {
    pub(super) fn read(service: &Fields<'_>, name: &str, scope: &Scope<'_>) -> Option<Self> {
        let fields = service.fields("build")?;
        let mut arguments = flags(&fields, scope);
        arguments.extend(service.text("platform").map(|platform| format!("--platform={platform}")));

        let source = fields.get("context").unwrap_or(fields.item.clone());
        let location = fields.text("context").unwrap_or(".");
        let is_remote = location.contains("://") || location.starts_with("git@");
        let context = (!is_remote).then(|| source.resolve(location));

        let inline = fields.text("dockerfile_inline").map(str::to_owned);
        let named = fields.text("dockerfile");
        let mut dockerfile = inline.clone().unwrap_or_default();
        match &context {
            Some(dir) if inline.is_none() => {
                let default =
                    if dir.join("Containerfile").exists() && !dir.join("Dockerfile").exists() {
                        "Containerfile"
                    } else {
                        "Dockerfile"
                    };
                let path = dir.join(named.unwrap_or(default));
                dockerfile = std::fs::read_to_string(&path).unwrap_or_else(|error| {
                    source.error(format_args!("cannot read {}: {error}", path.display()));
                    String::new()
                });
                arguments.push(format!("--file={}", path.display()));
            }
            _ => arguments.extend(named.map(|path| format!("--file={path}"))),
        }
        arguments
            .push(context.as_ref().map_or(location.to_owned(), |dir| dir.display().to_string()));

        let instructions = |name: &'static str| {
            let lines =
                dockerfile.lines().filter_map(|line| line.trim().split_once(char::is_whitespace));
            lines
                .filter(move |(keyword, _)| keyword.eq_ignore_ascii_case(name))
                .map(|(_, rest)| rest.trim())
        };
        let exposed = instructions("EXPOSE").flat_map(str::split_whitespace);

        Some(Self {
            exposed_ports: exposed
                .filter_map(|port| port.trim_end_matches("/tcp").parse().ok())
                .filter(|port| *port > 0)
                .collect(),
            has_health_check: instructions("HEALTHCHECK").any(|rest| rest != "NONE"),
            configuration: context.as_ref().map(configuration_files).unwrap_or_default(),
            command: Build { repository: name.to_owned(), arguments, dockerfile: inline },
            context,
        })
    }
}

fn flags(fields: &Fields<'_>, scope: &Scope<'_>) -> Vec<String> {
    fields.unsupported(
        Warning,
        &["platforms"],
        "The image is built for the nodes. Choose otherwise with the service's platform",
    );
    fields.unsupported(
        Warning,
        &["tags", "provenance", "sbom", "ulimits", "isolation"],
        "Only the image is pushed, to the cluster",
    );
    fields.unsupported(
        Error,
        &["entitlements", "privileged", "extra_hosts"],
        "Build it yourself, and use 'ironclad image push'",
    );

    let mut flags = Vec::new();
    flags.extend(fields.is_true("no_cache").then(|| "--no-cache".to_owned()));
    flags.extend(fields.is_true("pull").then(|| "--pull".to_owned()));
    for (key, flag) in VALUE_FLAGS {
        flags.extend(fields.text(key).map(|value| format!("--{flag}={value}")));
    }
    for (key, flag) in LIST_FLAGS {
        flags.extend(fields.texts(key).iter().map(|value| format!("--{flag}={value}")));
    }

    for (key, flag) in MAPPING_FLAGS {
        for (name, item) in fields.entries(key) {
            let value =
                if item.is_null() { scope.project.variables.get(name) } else { item.text() };
            let Some(value) = value else { continue };
            let is_path = flag == "build-context" && !value.contains(':');
            let value =
                if is_path { item.resolve(value).display().to_string() } else { value.to_owned() };
            flags.push(format!("--{flag}={name}={value}"));
        }
    }

    flags.extend(fields.list("secrets").iter().filter_map(|secret| secret_flag(secret, scope)));
    flags
}

fn secret_flag(item: &Item<'_>, scope: &Scope<'_>) -> Option<String> {
    if let Some(source) = item.short_form() {
        return scope.definitions.build_secret(source, source, item);
    }

    let fields = item.fields();
    let id = fields.text("target");
    let source = fields.required("source")?;
    scope.definitions.build_secret(source, id.unwrap_or(source), item)
}

fn configuration_files(context: &PathBuf) -> Vec<Vec<u8>> {
    let is_configuration = |entry: &std::fs::DirEntry| {
        let name = entry.file_name().to_string_lossy().into_owned();
        (name.ends_with("conf") || name.ends_with(".cfg") || name == "Caddyfile")
            && entry.metadata().is_ok_and(|metadata| {
                metadata.is_file() && metadata.len() <= MAX_CONFIGURATION_BYTES
            })
    };

    let entries = std::fs::read_dir(context).into_iter().flatten().flatten();
    entries.filter(is_configuration).filter_map(|entry| std::fs::read(entry.path()).ok()).collect()
}
