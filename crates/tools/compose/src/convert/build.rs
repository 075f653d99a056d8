//! `build`: the command line for the builder.

use super::Scope;
use crate::application::Build;
use crate::item::{Fields, Item};
use crate::problem::Severity::{Error, Warning};

/// The fields with one value, and those with a list, that map to a flag of the builder.
const VALUE_FLAGS: [(&str, &str); 3] =
    [("network", "network"), ("shm_size", "shm-size"), ("target", "target")];
const LIST_FLAGS: [(&str, &str); 3] =
    [("cache_from", "cache-from"), ("cache_to", "cache-to"), ("ssh", "ssh")];
const MAPPING_FLAGS: [(&str, &str); 3] =
    [("args", "build-arg"), ("labels", "label"), ("additional_contexts", "build-context")];

pub(super) fn read(service: &Fields<'_>, name: &str, scope: &Scope<'_>) -> Option<Build> {
    let fields = service.fields("build")?;
    let mut arguments = flags(&fields, scope);
    arguments.extend(service.text("platform").map(|platform| format!("--platform={platform}")));

    let source = fields.get("context").unwrap_or(fields.item.clone());
    let location = fields.text("context").unwrap_or(".");
    let inline = fields.text("dockerfile_inline").map(str::to_owned);
    let named = fields.text("dockerfile");

    if location.contains("://") || location.starts_with("git@") {
        arguments.extend(named.map(|path| format!("--file={path}")));
        arguments.push(location.to_owned());
    } else {
        let dir = source.resolve(location);
        scope.project.check_links(&dir, &source);

        if inline.is_none() {
            let default =
                ["Dockerfile", "Containerfile"].into_iter().find(|name| dir.join(name).exists());
            let path = dir.join(named.or(default).unwrap_or("Dockerfile"));
            // Compose pulls the image if it cannot build it.
            if !path.exists() && service.get("image").is_some() {
                source.warn(format_args!(
                    "{} does not exist, so the image is pulled",
                    path.display()
                ));
                return None;
            }
            source.expect(path.exists().then_some(()), format_args!("the file {}", path.display()));
            arguments.push(format!("--file={}", path.display()));
        }
        arguments.push(dir.display().to_string());
    }
    Some(Build { repository: name.to_owned(), arguments, dockerfile: inline })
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
            if is_path {
                scope.project.check_links(&item.resolve(value), &item);
            }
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
