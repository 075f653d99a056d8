//! Structural checks of the source tree: allowed crate dependencies, module headers and names.
#![allow(clippy::unwrap_used)] // a test as a whole

use std::collections::{BTreeMap, BTreeSet};

use integration_tests::imports;
use integration_tests::processes::project;
use integration_tests::source::{Source, files, sources};

/// Each crate, and the workspace crates that it may depend on.
const CRATES: &[(&str, &[&str])] = &[
    ("apimachinery", &[]),
    ("cel", &["apimachinery"]),
    ("api", &["apimachinery", "cel"]),
    ("wire", &[]),
    ("auth", &[]),
    ("daemon", &["auth"]),
    ("client", &["wire", "daemon"]),
    ("store", &["wire", "daemon"]),
    ("apiserver", &["api", "apimachinery", "cel", "wire", "auth", "daemon"]),
    ("scheduler", &["api", "apimachinery", "cel", "client", "daemon", "wire"]),
    ("controller-manager", &["api", "apimachinery", "cel", "client", "daemon", "auth", "wire"]),
    ("node-agent", &["api", "apimachinery", "client", "daemon", "auth", "wire"]),
    ("proxy", &["apimachinery", "client", "daemon"]),
    ("dns", &["client", "daemon"]),
    ("ingress", &["client", "daemon"]),
    (
        "cli",
        &[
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
    ("testkit", &["wire", "daemon", "client"]),
];

/// Import cycles between top-level modules that have not been broken up yet, by crate.
///
/// This list may only shrink. Do not add a module to it: move the shared item instead.
const REMAINING_CYCLES: &[(&str, &str)] = &[
    ("crates/api", "catalog cel columns crd defaults meta quota rules selector strategy"),
    ("crates/api", "codec error object schema"),
    (
        "crates/apiserver",
        "admission aggregate bootstrap custom hooks http layers metrics nodes presence \
         registry request",
    ),
    (
        "crates/cli",
        "board cluster identity install join layout leave member members node ownership \
         process purge rejoin servers status target token up",
    ),
    ("crates/client", "batch transport"),
    ("crates/daemon", "context health serve"),
    (
        "crates/node-agent",
        "attach claims config containerd devices drivers image_gc images log_links machine \
         node pins plugins pod pressure probes probing pulls report reserve runtime serve \
         shutdown start statics stats tasks termination volumes worker",
    ),
    ("crates/proxy", "config conntrack ipvs mode network nft relay routes"),
    ("crates/proxy", "model service_limits"),
    ("crates/scheduler", "answer bind"),
    ("crates/scheduler", "ask attach devices filters near profile scores snapshot spread volumes"),
    ("crates/scheduler", "place preempt"),
    ("crates/store", "applied log members node replica snapshot"),
    ("crates/store", "auth mvcc"),
    ("crates/store", "engine etcd metrics peer"),
    ("crates/store", "join salvage startup tools"),
];

/// Foreign types, and the only files that may name them.
const FOREIGN: &[(&str, &[&str])] = &[
    ("raft::", &["crates/store/src/raft/node.rs"]),
    ("sled::", &["crates/store/src/storage/backend.rs"]),
    ("nftnl", &["crates/proxy/src/proxier/nftables.rs"]),
    ("hickory_server", &["crates/dns/src/server.rs", "crates/dns/src/server/forward.rs"]),
    (
        "wire::cri",
        &["crates/node-agent/src/runtime.rs", "crates/node-agent/src/runtime/convert.rs"],
    ),
];

/// Names that say nothing.
const EMPTY_NAMES: &[&str] = &["common", "core", "util", "utils", "helpers", "misc", "types"];
/// Where such a name is one of Kubernetes' own.
const NAMES_OF_KUBERNETES: &[&str] = &[
    "crates/api/src/catalog/core",
    "crates/api/src/printers/core",
    "crates/api/src/validation/core",
];

fn refuse(what: &str, found: &[String]) {
    assert!(found.is_empty(), "{what}:\n{}", found.join("\n"));
}

#[test]
fn crates_depend_only_on_what_they_may() {
    let known = |name: &str| CRATES.iter().find(|(known, _)| *known == name);
    let mut found = Vec::new();
    for manifest in files("crates", "Cargo.toml") {
        let name = manifest.split('/').nth(1).unwrap();
        let Some((_, may)) = known(name) else {
            found.push(format!("{name} is a new crate: give it a row here"));
            continue;
        };
        let text = std::fs::read_to_string(project(&manifest)).unwrap();
        let mut section = "";
        for line in text.lines() {
            if line.starts_with('[') {
                section = line;
            }
            let on = line.split(['.', ' ', '=']).next().unwrap_or_default();
            let ours = line.contains("workspace = true") && known(on).is_some();
            let production = section == "[dependencies]" || section == "[build-dependencies]";
            if ours && production && !may.contains(&on) {
                found.push(format!("{name} depends on {on}"));
            }
        }
    }
    refuse("crate edges that nobody decided on", &found);
}

#[test]
fn top_level_modules_have_no_new_import_cycles() {
    let sources = sources();
    let mut crates: BTreeMap<&str, Vec<&Source>> = BTreeMap::new();
    for source in sources.iter().filter(|source| source.is_product()) {
        if source.path.contains("/src/") {
            crates.entry(source.folder()).or_default().push(source);
        }
    }

    let mut found = BTreeSet::new();
    for (name, sources) in crates {
        for cycle in imports::cycles(&sources) {
            found.insert(format!("{name}: {}", Vec::from_iter(cycle).join(" ")));
        }
    }

    let listed: BTreeSet<String> =
        REMAINING_CYCLES.iter().map(|(name, modules)| format!("{name}: {modules}")).collect();
    let new: Vec<&String> = found.difference(&listed).collect();
    let outdated: Vec<&String> = listed.difference(&found).collect();
    assert!(
        new.is_empty() && outdated.is_empty(),
        "import cycles that are not in REMAINING_CYCLES: {new:#?}\nentries to remove: {outdated:#?}"
    );
}

#[test]
fn foreign_types_stay_in_their_file() {
    let mut found = Vec::new();
    for source in sources().iter().filter(|source| source.is_product()) {
        for (name, files) in FOREIGN {
            let code = |line: &&str| !line.trim_start().starts_with("//");
            // `raft::` is not `ironclad_raft::` nor a module of ours called so.
            let named = |line: &str| {
                line.match_indices(name).any(|(at, _)| {
                    let before = line[..at].chars().next_back();
                    before.is_none_or(|c| !c.is_alphanumeric() && c != '_' && c != ':')
                })
            };
            if !files.contains(&source.path.as_str()) && source.lines().filter(code).any(named) {
                found.push(format!("{} names {name}", source.path));
            }
        }
    }
    refuse("foreign types outside their file", &found);
}

#[test]
fn every_module_says_what_it_is() {
    let silent = sources().into_iter().filter(|source| !source.text.starts_with("//!"));
    // Code that cargo generates or includes is none of ours.
    refuse("modules without a header", &silent.map(|source| source.path).collect::<Vec<_>>());
}

#[test]
fn names_say_something() {
    let mut found = Vec::new();
    for source in sources() {
        let parts = source.path.trim_end_matches(".rs").split('/');
        let empty = parts.into_iter().any(|part| EMPTY_NAMES.contains(&part));
        if empty && !NAMES_OF_KUBERNETES.iter().any(|prefix| source.path.starts_with(prefix)) {
            found.push(source.path.clone());
        }
    }
    refuse("names that say nothing", &found);
}

#[test]
fn no_file_names_a_machine() {
    // Joined here, so that this file does not find itself.
    let roots =
        ["/wo|rk/", "/ro|ot/", "/ho|me/", "/tm|p/wt", "/Us|ers/"].map(|r| r.replace('|', ""));
    let mut found = Vec::new();
    for ending in
        [".rs", ".toml", ".md", ".sh", ".service", ".yaml", ".proto", ".jsonl", "justfile"]
    {
        for path in files("", ending) {
            let Ok(text) = std::fs::read_to_string(project(&path)) else { continue };
            let at_root = |root: &String| {
                text.match_indices(root.as_str()).any(|(at, _)| {
                    let before = text[..at].chars().next_back();
                    before.is_none_or(|c| !c.is_alphanumeric() && !".-_/}*".contains(c))
                })
            };
            found.extend(roots.iter().filter(|r| at_root(r)).map(|root| format!("{path}: {root}")));
        }
    }
    refuse("paths of somebody's machine", &found);
}
