//! Structural checks of the source tree: allowed crate dependencies, module headers and names.
#![allow(clippy::unwrap_used)] // Test code.

mod warnings;

use std::collections::BTreeMap;

use integration_tests::imports;
use integration_tests::processes::repo_path;
use integration_tests::source::{Source, files, sources};
use regex::Regex;

/// Each crate, and the workspace crates that it may depend on.
const CRATES: &[(&str, &[&str])] = &[
    ("apimachinery", &[]),
    ("cel", &["apimachinery"]),
    ("component-helpers", &["apimachinery"]),
    // Only the API server may depend on `api`, so that a change to it rebuilds no other daemon.
    ("api", &["apimachinery", "cel", "component-helpers"]),
    ("well-known", &["apimachinery"]),
    ("typed-objects", &[]),
    ("collect-btree", &[]),
    ("shell", &[]),
    ("wire", &[]),
    ("auth", &[]),
    ("daemon", &["auth"]),
    ("client", &["apimachinery", "wire", "daemon", "typed-objects"]),
    ("config-file", &["daemon"]),
    ("storage-format", &["api", "apimachinery", "auth", "config-file", "daemon", "wire"]),
    ("tunnel", &["daemon"]),
    ("oci", &["daemon", "wire"]),
    ("kinds", &["oci", "typed-objects"]),
    ("stream-protocols", &["apimachinery", "daemon", "wire"]),
    ("history-journal", &["apimachinery", "daemon", "wire"]),
    ("oci-distribution", &["apimachinery", "daemon", "oci", "wire"]),
    ("compose", &["apimachinery", "component-helpers", "oci", "typed-objects"]),
    ("releases", &["apimachinery", "client", "component-helpers", "compose", "daemon", "wire"]),
    ("secure-serving", &["auth", "client", "daemon"]),
    ("file-transfer", &["wire"]),
    ("local-storage", &["auth", "client", "daemon", "wire"]),
    (
        "volumes",
        &[
            "apimachinery",
            "auth",
            "store-backup",
            "client",
            "compose",
            "daemon",
            "host",
            "local-storage",
            "oci",
            "revival",
            "tenancy",
            "volume-inventory",
            "wire",
        ],
    ),
    (
        "images",
        &["apimachinery", "store-backup", "client", "daemon", "host", "oci", "volumes", "wire"],
    ),
    ("store", &["wire", "daemon"]),
    ("diagnosis", &["apimachinery", "component-helpers", "typed-objects"]),
    ("node-drain", &["apimachinery", "client", "daemon", "wire"]),
    ("rollouts", &["apimachinery", "client", "daemon", "wire"]),
    ("revival", &["apimachinery", "client"]),
    ("change-history", &["revival", "tenancy", "apimachinery", "auth", "client", "daemon", "wire"]),
    ("tenancy", &["apimachinery", "component-helpers"]),
    (
        "access-grants",
        &["apimachinery", "client", "daemon", "releases", "tenancy", "volume-inventory"],
    ),
    ("volume-inventory", &["apimachinery", "client", "daemon", "wire"]),
    (
        "console",
        &[
            "apimachinery",
            "client",
            "component-helpers",
            "daemon",
            "diagnosis",
            "node-drain",
            "rollouts",
            "change-history",
            "wire",
        ],
    ),
    (
        "apiserver",
        &[
            "api",
            "apimachinery",
            "cel",
            "component-helpers",
            "wire",
            "auth",
            "daemon",
            "diagnosis",
            "oci",
            "stream-protocols",
            "history-journal",
            "oci-distribution",
            "tunnel",
            "config-file",
            "storage-format",
            "tenancy",
            "typed-objects",
        ],
    ),
    (
        "scheduler",
        &["apimachinery", "cel", "component-helpers", "client", "daemon", "secure-serving", "wire"],
    ),
    (
        "controller-manager",
        &[
            "apimachinery",
            "cel",
            "component-helpers",
            "client",
            "daemon",
            "secure-serving",
            "auth",
            "wire",
        ],
    ),
    (
        "node-agent",
        &[
            "config-file",
            "file-transfer",
            "local-storage",
            "oci",
            "tunnel",
            "apimachinery",
            "component-helpers",
            "client",
            "daemon",
            "secure-serving",
            "auth",
            "wire",
        ],
    ),
    ("ingress-verdict", &["client"]),
    ("proxy", &["client", "component-helpers", "daemon", "ingress-verdict"]),
    ("dns", &["client", "daemon"]),
    ("problems", &["client", "daemon", "wire"]),
    (
        "ingress",
        &["apimachinery", "client", "component-helpers", "daemon", "ingress-verdict", "tenancy"],
    ),
    ("simulator", &["apimachinery", "client", "daemon", "wire"]),
    // It also builds as the client binary, so none of these may link a daemon.
    (
        "ironctl",
        &[
            "access-grants",
            "file-transfer",
            "apimachinery",
            "client",
            "component-helpers",
            "compose",
            "console",
            "daemon",
            "host",
            "oci",
            "node-drain",
            "releases",
            "rollouts",
            "change-history",
            "tenancy",
            "volume-inventory",
            "wire",
        ],
    ),
    (
        "ironclad",
        &[
            "apimachinery",
            "auth",
            "store-backup",
            "client",
            "ironctl",
            "console",
            "daemon",
            "host",
            "images",
            "ingress",
            "launcher",
            "membership",
            "migrate",
            "node-agent",
            "oci",
            "node-drain",
            "change-history",
            "volume-inventory",
            "pki",
            "sandbox",
            "simulator",
            "tenancy",
            "upgrades",
            "volumes",
            "wire",
        ],
    ),
    ("host", &["apimachinery", "auth", "client", "daemon", "wire"]),
    ("membership", &["auth", "client", "daemon", "host", "store", "wire"]),
    ("manifests", &["apimachinery", "auth", "client", "daemon", "host", "oci", "wire"]),
    (
        "pki",
        &[
            "apimachinery",
            "auth",
            "client",
            "daemon",
            "host",
            "membership",
            "store",
            "storage-format",
        ],
    ),
    (
        "store-backup",
        &[
            "apimachinery",
            "auth",
            "daemon",
            "host",
            "membership",
            "pki",
            "store",
            "wire",
            "storage-format",
        ],
    ),
    (
        "upgrades",
        &["auth", "store-backup", "client", "daemon", "host", "membership", "oci", "store"],
    ),
    ("migrate", &["apimachinery", "auth", "daemon", "host", "store", "wire", "storage-format"]),
    (
        "host-agent",
        &[
            "access-grants",
            "store-backup",
            "client",
            "daemon",
            "host",
            "images",
            "ingress-verdict",
            "manifests",
            "membership",
            "problems",
            "pki",
            "proxy",
            "releases",
            "upgrades",
            "volumes",
        ],
    ),
    (
        "launcher",
        &[
            "store-backup",
            "host",
            "diagnosis",
            "host-agent",
            "manifests",
            "membership",
            "change-history",
            "pki",
            "upgrades",
            "apimachinery",
            "wire",
            "auth",
            "daemon",
            "client",
            "store",
            "apiserver",
            "scheduler",
            "controller-manager",
            "node-agent",
            "proxy",
            "dns",
            "ingress",
        ],
    ),
    (
        "sandbox",
        &[
            "access-grants",
            "api",
            "apimachinery",
            "apiserver",
            "auth",
            "client",
            "controller-manager",
            "daemon",
            "scheduler",
            "simulator",
            "store",
            "wire",
        ],
    ),
    ("testkit", &["wire", "daemon", "client"]),
];

/// The crates that every other one may depend on: the quoting of commands, and Ironclad's own kinds,
/// labels and annotations.
const SHARED_CRATES: [&str; 4] = ["collect-btree", "shell", "kinds", "well-known"];

/// Third-party types, and the only files that may use them.
const CONFINED_DEPENDENCIES: &[(&str, &[&str])] = &[
    ("raft::", &["crates/store/src/raft/node.rs"]),
    (
        "sled::",
        &["crates/store/src/storage/backend.rs", "crates/store/src/storage/backend/rewrite.rs"],
    ),
    ("nftnl", &["crates/proxy/src/proxier/nftables.rs"]),
    (
        "hickory_server",
        &[
            "crates/dns/src/server.rs",
            "crates/dns/src/server/forward.rs",
            // This file names only its log target.
            "crates/lib/daemon/src/telemetry.rs",
        ],
    ),
    (
        "wire::cri",
        &["crates/node-agent/src/runtime.rs", "crates/node-agent/src/runtime/convert.rs"],
    ),
];

/// Module names that are too generic.
const GENERIC_NAMES: &[&str] = &["common", "core", "util", "utils", "helpers", "misc", "types"];

/// Files where such a name is a Kubernetes term.
const GENERIC_NAME_EXCEPTIONS: &[&str] = &[
    "crates/lib/api/src/catalog/core",
    "crates/lib/api/src/printers/core",
    "crates/lib/api/src/validation/core",
];

fn assert_no_violations(description: &str, violations: &[String]) {
    assert!(violations.is_empty(), "{description}:\n{}", violations.join("\n"));
}

#[test]
fn crate_dependencies_are_allowed() {
    let known = |name: &str| CRATES.iter().find(|(known, _)| *known == name);
    let mut violations = Vec::new();
    for manifest in files("crates", "Cargo.toml") {
        let name = manifest.rsplit('/').nth(1).unwrap();
        let Some((_, allowed)) = known(name) else {
            violations.push(format!("{name} is a new crate: give it a row here"));
            continue;
        };

        let text = std::fs::read_to_string(repo_path(&manifest)).unwrap();
        let mut section = "";
        for line in text.lines() {
            if line.starts_with('[') {
                section = line;
            }

            let dependency = line.split(['.', ' ', '=']).next().unwrap_or_default();
            let is_workspace_crate =
                line.contains("workspace = true") && known(dependency).is_some();
            let production = section == "[dependencies]" || section == "[build-dependencies]";

            let is_allowed = SHARED_CRATES.contains(&dependency) || allowed.contains(&dependency);

            if is_workspace_crate && production && !is_allowed {
                violations.push(format!("{name} depends on {dependency}"));
            }
        }
    }

    assert_no_violations("crate dependencies that are not listed in CRATES", &violations);
}

#[test]
fn targets_that_disable_tests_have_none() {
    let sources = sources();
    let mut violations = Vec::new();

    for manifest in files("", "Cargo.toml") {
        let text = std::fs::read_to_string(repo_path(&manifest)).unwrap();
        let package: toml::Table = toml::from_str(&text).unwrap();
        let folder = manifest.trim_end_matches("Cargo.toml");

        let mut forbid = |target: &toml::Value, setting: &str, markers: &[&str]| {
            if target.get(setting).and_then(toml::Value::as_bool) != Some(false) {
                return;
            }

            // A binary is one file. A library is everything in `src`.
            let path = target.get("path").and_then(toml::Value::as_str).unwrap_or("src/");
            let prefix = format!("{folder}{path}");
            for source in sources.iter().filter(|source| source.path.starts_with(&prefix)) {
                if markers.iter().any(|marker| source.text.contains(marker)) {
                    violations.push(format!("{}: {manifest} has {setting} = false", source.path));
                }
            }
        };

        let library = package.get("lib");
        let binaries = package.get("bin").and_then(toml::Value::as_array).into_iter().flatten();
        for target in binaries.chain(library) {
            forbid(target, "test", &["#[test]", "#[tokio::test"]);
        }
        if let Some(library) = library {
            forbid(library, "doctest", &["/// ```", "//! ```"]);
        }
    }

    assert_no_violations("tests that never run", &violations);
}

#[test]
fn modules_have_no_import_cycles() {
    let sources = sources();
    let mut crates: BTreeMap<&str, Vec<&Source>> = BTreeMap::new();
    for source in sources.iter().filter(|source| source.is_production()) {
        if source.path.contains("/src/") {
            crates.entry(source.folder()).or_default().push(source);
        }
    }

    let mut violations = Vec::new();
    for (name, sources) in crates {
        for cycle in imports::cycles(&sources) {
            violations.push(format!("{name}: {cycle}"));
        }
    }

    assert_no_violations("import cycles; move the shared items to a lower module", &violations);
}

#[test]
fn third_party_types_stay_in_their_module() {
    let mut violations = Vec::new();
    for source in sources().iter().filter(|source| source.is_production()) {
        for (name, files) in CONFINED_DEPENDENCIES {
            let code = |line: &&str| !line.trim_start().starts_with("//");

            // Do not match `ironclad_raft::` or one of our own modules named `raft`.
            let named = |line: &str| {
                line.match_indices(name).any(|(offset, _)| {
                    let before = line[..offset].chars().next_back();
                    before.is_none_or(|c| !c.is_alphanumeric() && c != '_' && c != ':')
                })
            };

            if !files.contains(&source.path.as_str()) && source.lines().filter(code).any(named) {
                violations.push(format!("{} names {name}", source.path));
            }
        }
    }

    assert_no_violations("third-party types used outside their module", &violations);
}

#[test]
fn printed_commands_quote_their_values() {
    let literal = Regex::new(r#"(?s)(command!\(\s*)?"((?:[^"\\]|\\.)*)""#).unwrap();
    let continuation = Regex::new(r"\\\n\s*").unwrap();
    // A value starts a word or a part of one. `DataDir::flag`, which quotes, follows a letter.
    let command_with_value = Regex::new(
        r"(^|'|: |  )(sudo )?(kubectl|ironclad|helm) [a-z][^',.\n]*[ /=][{][a-z_A-Z0-9]*[}]",
    )
    .unwrap();

    let mut violations = Vec::new();
    for source in sources().iter().filter(|source| source.is_production()) {
        let code = source.lines().filter(|line| !line.trim_start().starts_with("//"));
        let code = Vec::from_iter(code).join("\n").replace(r#"'"'"#, "");

        for captures in literal.captures_iter(&code) {
            let text = continuation.replace_all(&captures[2], "");
            if captures.get(1).is_none() && command_with_value.is_match(&text) {
                violations.push(format!("{}: {text}", source.path));
            }
        }
    }

    assert_no_violations("commands that are not built with shell::command!", &violations);
}

#[test]
fn every_module_has_a_header() {
    let without_header = sources().into_iter().filter(|source| !source.text.starts_with("//!"));

    // Generated and included code is not checked.
    assert_no_violations(
        "modules without a header",
        &without_header.map(|source| source.path).collect::<Vec<_>>(),
    );
}

#[test]
fn module_names_are_not_generic() {
    let mut violations = Vec::new();
    for source in sources() {
        let parts = source.path.trim_end_matches(".rs").split('/');
        let is_generic = parts.into_iter().any(|part| GENERIC_NAMES.contains(&part));
        if is_generic
            && !GENERIC_NAME_EXCEPTIONS.iter().any(|prefix| source.path.starts_with(prefix))
        {
            violations.push(source.path.clone());
        }
    }

    assert_no_violations("generic module names", &violations);
}

#[test]
fn no_file_has_host_specific_paths() {
    // The patterns are assembled here so that this file does not match itself.
    let roots =
        ["/wo|rk/", "/ro|ot/", "/ho|me/", "/tm|p/wt", "/Us|ers/"].map(|r| r.replace('|', ""));
    let mut violations = Vec::new();

    for suffix in
        [".rs", ".toml", ".md", ".sh", ".service", ".yaml", ".proto", ".jsonl", "justfile"]
    {
        for path in files("", suffix) {
            let Ok(text) = std::fs::read_to_string(repo_path(&path)) else { continue };
            let at_root = |root: &String| {
                text.match_indices(root.as_str()).any(|(offset, _)| {
                    let before = text[..offset].chars().next_back();
                    before.is_none_or(|c| !c.is_alphanumeric() && !".-_/}*".contains(c))
                })
            };
            violations
                .extend(roots.iter().filter(|r| at_root(r)).map(|root| format!("{path}: {root}")));
        }
    }

    assert_no_violations("host-specific absolute paths", &violations);
}
