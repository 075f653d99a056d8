//! Checks that the generated reference pages match the code and that the example configuration
//! is valid. `just bless` regenerates the pages.
#![allow(clippy::unwrap_used)] // Test code.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use ::host::settings::links;
use api::feature_gates::Support;
use integration_tests::processes::{DAEMONS, EXAMPLE_CONFIG, repo_path};
use integration_tests::source::{check_golden_file, files, sources};
use integration_tests::{binary_path, host};
use regex::Regex;
use well_known::annotations;

/// The file with the settings common to all daemons, and the files with shared config structs.
const COMMON: &str = "crates/lib/daemon/src/config.rs";
const STRUCTS: &[&str] = &[
    "crates/lib/daemon/src/net/connection_limit.rs",
    "crates/lib/daemon/src/net/tls.rs",
    "crates/lib/daemon/src/net/tls_policy.rs",
    "crates/lib/daemon/src/telemetry.rs",
    "crates/lib/storage-format/src/config.rs",
    COMMON,
];
const GENERATED_NOTICE: &str = "Written by a test from the code (`just bless`).";
const TABLE_HEADER: &str = "| Key | Default | Description |\n|---|---|---|\n";

/// A public struct field: name, type and doc comment.
type Field = (String, String, String);

/// Parses the public fields of each struct in a file, keyed by struct name.
fn parse_structs(path: &str) -> BTreeMap<String, Vec<Field>> {
    let text = std::fs::read_to_string(repo_path(path)).unwrap();
    let mut fields_by_struct = BTreeMap::<String, Vec<Field>>::new();
    let mut name = String::new();
    let mut doc = String::new();

    let mut lines = text.lines().map(str::trim);
    while let Some(line) = lines.next() {
        if line == "#[serde(skip)]" {
            // The field on the next line is not a setting.
            lines.next();
            doc.clear();
        } else if let Some(doc_line) = line.strip_prefix("///") {
            doc = format!("{doc} {}", doc_line.trim()).trim().to_owned();
        } else if let Some(rest) = line.strip_prefix("pub struct ") {
            name = rest.split([' ', '<']).next().unwrap_or_default().to_owned();
            doc.clear();
        } else if let Some((field, kind)) = line
            .strip_prefix("pub ")
            .filter(|l| !l.contains('(') && !l.starts_with("const "))
            .and_then(|l| l.split_once(": "))
        {
            let field = (field.to_owned(), kind.trim_end_matches(',').to_owned(), doc.clone());
            fields_by_struct.entry(name.clone()).or_default().push(field);
            doc.clear();
        } else if !line.starts_with("#[") {
            doc.clear();
        }
    }

    fields_by_struct
}

/// Appends one table row per setting of a struct that a user can set, recursing into nested structs.
fn write_setting_rows(
    section: &str,
    structs: &BTreeMap<String, Vec<Field>>,
    struct_name: &str,
    prefix: &str,
    values: &toml::Value,
    text: &mut String,
) {
    for (name, kind, doc) in structs.get(struct_name).into_iter().flatten() {
        let key = format!("{prefix}{name}");
        let full_key = format!("{section}.{key}");
        if links::is_wiring_key(&full_key) || links::is_linked_key(&full_key) {
            continue;
        }

        let kind = kind.rsplit("::").next().unwrap_or(kind);
        let value = values.get(name).cloned().unwrap_or(toml::Value::String(String::new()));

        if structs.contains_key(kind) && kind != "Whole" {
            write_setting_rows(section, structs, kind, &format!("{key}."), &value, text);
        } else {
            writeln!(text, "| `{key}` | `{value}` | {doc} |").unwrap();
        }
    }
}

#[test]
fn config_reference_is_up_to_date() {
    let mut text = format!(
        "# Configuration reference\n\n{GENERATED_NOTICE} Each heading is a section of `ironclad.toml`; see\n\
         [Configure a cluster](operations/configuration.md). A daemon that runs alone reads its section from the file given\n\
         with `--config`, from `IRONCLAD_<DAEMON>__<KEY>` with `__` between levels, and from `--set key=value`. Its `--print-config`\n\
         also shows the keys that a host derives from `[cluster]`, or sets to connect its daemons.\n"
    );

    let mut structs = parse_structs("crates/host/host/src/settings/cluster_config.rs");
    structs.extend(parse_structs("crates/host/host/src/settings/backup_config.rs"));
    structs.extend(STRUCTS.iter().flat_map(|path| parse_structs(path)));
    let sections = [
        (
            "cluster",
            "ClusterSection",
            toml::Value::try_from(::host::settings::ClusterSection::default()),
        ),
        (
            "backup",
            "BackupConfig",
            toml::Value::try_from(::host::settings::BackupConfig::default()),
        ),
        ("log", "LogConfig", toml::Value::try_from(daemon::telemetry::LogConfig::default())),
        ("health", "HealthListen", toml::Value::try_from(daemon::config::HealthListen::default())),
        (
            "tls_policy",
            "TlsPolicy",
            toml::Value::try_from(daemon::net::tls_policy::TlsPolicy::default()),
        ),
        (
            "connections",
            "ConnectionLimits",
            toml::Value::try_from(daemon::net::connection_limit::ConnectionLimits::default()),
        ),
    ];
    for (section, struct_name, values) in sections {
        write!(text, "\n## [{section}]\n\n{TABLE_HEADER}").unwrap();
        write_setting_rows(section, &structs, struct_name, "", &values.unwrap(), &mut text);
    }

    for daemon in DAEMONS {
        let program = binary_path(&format!("ironclad-{daemon}")).unwrap().display().to_string();
        let printed = host::output(&program, &["--print-config"]).unwrap();
        let values: toml::Value = toml::from_str(&printed).unwrap();
        let mut structs = BTreeMap::new();

        let module = format!("crates/{daemon}/src/config");
        for source in sources() {
            if source.path.strip_prefix(&module).is_some_and(|rest| rest.starts_with(['.', '/'])) {
                structs.extend(parse_structs(&source.path));
            }
        }

        for path in STRUCTS {
            structs.extend(parse_structs(path));
        }

        write!(text, "\n## [{daemon}]\n\n{TABLE_HEADER}").unwrap();
        write_setting_rows(daemon, &structs, "Config", "", &values[daemon], &mut text);
    }

    check_golden_file("docs/config.md", &text).unwrap();
}

#[test]
fn metrics_reference_is_up_to_date() {
    let mut rows = Vec::new();
    for source in sources()
        .iter()
        .filter(|s| s.is_production() && s.path != "crates/lib/daemon/src/metrics.rs")
    {
        let code: Vec<&str> = source.lines().collect();
        let code = code.join("\n");

        // A call is `register("name", "help", ..)`, or has `help` from the last `let help = ".."`.
        let first_literal = |text: &str| text.split('"').nth(1).map(str::to_owned);
        for (position, call) in code.match_indices(".register(") {
            let arguments = code[position + call.len()..].trim_start();
            let Some((name, rest)) = arguments.strip_prefix('"').and_then(|a| a.split_once("\","))
            else {
                continue;
            };
            let help = match rest.trim_start().starts_with("help") {
                true => code[..position].rsplit("let help =").next().and_then(first_literal),
                false => first_literal(rest),
            };

            let help = help.unwrap_or_default();
            let crate_dir = source.path.split("/src/").next().unwrap_or_default();
            let daemon = match crate_dir.rsplit('/').next().unwrap_or_default() {
                // Only the API server registers this library's metrics.
                "storage-format" => "apiserver",
                name => name,
            };
            rows.push(format!("| {daemon} | `{name}` | {help} |"));
        }
    }

    rows.sort();
    let text = format!(
        "# Metrics\n\n{GENERATED_NOTICE} Most counters are served with the suffix `_total`.\n\
         Every daemon has the rows marked `daemon`, and every client of the API server those marked `client`.\n\
         [Monitor a cluster](operations/monitoring.md) lists the ports.\n\n\
         | daemon | metric | what it counts |\n|---|---|---|\n{}\n",
        rows.join("\n")
    );
    check_golden_file("docs/metrics.md", &text).unwrap();
}

#[test]
fn annotation_reference_is_up_to_date_and_complete() {
    let table = |entries: &[annotations::Entry]| {
        let row = |entry: &annotations::Entry| {
            let annotations::Entry { name, kinds, format, description } = entry;
            let value = format.map(|format| format!(" {} |", format.expected)).unwrap_or_default();
            format!("| `{name}` | {kinds} |{value}{description} |\n")
        };
        String::from_iter(entries.iter().map(row))
    };

    // The last section has the names that no table of the code declares, so it is edited in place.
    let page = std::fs::read_to_string(repo_path("docs/annotations.md")).unwrap();
    let other_names = &page[page.find("## Other names").unwrap()..];

    let text = format!(
        "# Annotations and labels\n\n{GENERATED_NOTICE} The last section is edited in place.\n\n## Annotations that you set\n\n\
         The API server warns about an unknown name, an invalid value, or an annotation on the wrong kind. \
         To make that an error, pass `--warnings-as-errors` to kubectl. An invalid value counts as absent.\n\n\
         | Name | On | Value | Effect |\n|---|---|---|---|\n{}\n\
         ## Annotations that Ironclad writes\n\n\
         | Name | On | Meaning |\n|---|---|---|\n{}\n{other_names}",
        table(annotations::OPTIONS),
        table(annotations::RECORDS),
    );
    check_golden_file("docs/annotations.md", &text).unwrap();

    let literal = regex::Regex::new(r#""(ironclad\.io/[\w-]+)""#).unwrap();
    for source in sources().iter().filter(|source| source.is_production()) {
        for captures in source.lines().flat_map(|line| literal.captures_iter(line)) {
            let name = &captures[1];
            assert!(text.contains(&format!("`{name}`")), "{}: {name} is unlisted", source.path);
        }
    }
}

#[test]
fn resource_reference_is_up_to_date() {
    const ALL_VERBS: [&str; 8] =
        ["create", "delete", "deletecollection", "get", "list", "patch", "update", "watch"];

    let packaged = kinds::DEFINITIONS.iter().map(|definition| {
        let crd = definition.to_crd().to_string();
        let crd = apimachinery::codec::json::parse(crd.as_bytes()).unwrap();
        api::apiextensions::packaged_resource(&crd)
    });
    let catalog = api::Catalog::builtin().with_packaged(packaged.collect());
    let mut rows: Vec<String> = Vec::new();
    for resource in catalog.all() {
        let join = |list: &[_]| {
            list.iter()
                .map(|s: &apimachinery::schema::Str| s.to_string())
                .collect::<Vec<_>>()
                .join(", ")
        };

        let verbs = join(&resource.verbs);
        let mut sorted_verbs = Vec::from_iter(verbs.split(", "));
        sorted_verbs.sort_unstable();

        let subresources: Vec<String> =
            resource.subresources.iter().map(|s| s.name.to_string()).collect();
        rows.push(format!(
            "| {} | `{}` | {} | {} | {} | {} | {} |",
            resource.api_version(),
            resource.plural,
            resource.kind,
            if resource.namespaced { "yes" } else { "no" },
            join(&resource.short_names),
            if sorted_verbs == ALL_VERBS { "all" } else { verbs.as_str() },
            subresources.join(", ")
        ));
    }

    let text = format!(
        "# Resources\n\n{GENERATED_NOTICE} \"All\" verbs are {}.\n\n\
         | version | resource | kind | in a namespace | short | verbs | subresources |\n\
         |---|---|---|---|---|---|---|\n{}\n",
        ALL_VERBS.join(", "),
        rows.join("\n")
    );
    check_golden_file("docs/resources.md", &text).unwrap();
}

#[test]
fn example_config_is_valid_for_every_daemon() {
    let example = repo_path(EXAMPLE_CONFIG).display().to_string();
    let dir = tempfile::tempdir().unwrap();
    let plan = dir.path().join("plan.toml").display().to_string();

    for daemon in DAEMONS {
        let program = binary_path(&format!("ironclad-{daemon}")).unwrap().display().to_string();
        let print = |flag: &str, file: &str| {
            host::output(&program, &[flag, file, "--print-config"]).unwrap()
        };

        // Every setting survives being written to a plan.
        let printed = print("--config", &example);
        std::fs::write(&plan, &printed).unwrap();
        assert_eq!(print("--plan", &plan), printed, "{daemon}");
    }
}

/// Returns the commit hashes in the prose of a page. Code blocks show many other hexadecimal IDs.
fn commit_hashes(markdown: &str) -> Vec<&str> {
    // A hyphen continues a word, as in the name of a pod.
    let word = Regex::new(r"[\w-]+").unwrap();
    let is_hash = |word: &&str| {
        (7..=40).contains(&word.len())
            && word.bytes().all(|byte| byte.is_ascii_hexdigit())
            && word.bytes().any(|byte| byte.is_ascii_digit())
            && word.bytes().any(|byte| byte.is_ascii_lowercase())
            && !word.eq_ignore_ascii_case("ed25519")
    };

    let prose = markdown.split("```").step_by(2);
    prose
        .flat_map(|text| word.find_iter(text))
        .map(|found| found.as_str())
        .filter(is_hash)
        .collect()
}

#[test]
fn commit_hashes_are_found_only_in_prose() {
    let page = "At `12ab34cd`: web-54c547c5dd, Ed25519, 67108864\n```\n9a3e10d2\n```\nAt 56ef78a.";
    assert_eq!(commit_hashes(page), ["12ab34cd", "56ef78a"]);
}

#[test]
fn user_documents_name_no_commit_hashes() {
    let mut pages = files("docs", ".md");
    pages.retain(|page| !page.starts_with("docs/adr/"));
    pages.extend(["README.md", "CHANGELOG.md", "SECURITY.md"].map(String::from));

    let mut violations = Vec::new();
    for page in pages {
        let text = std::fs::read_to_string(repo_path(&page)).unwrap();
        violations.extend(commit_hashes(&text).iter().map(|hash| format!("{page}: {hash}")));
    }

    assert!(violations.is_empty(), "name a version instead of a commit: {violations:#?}");
}

#[test]
fn feature_gates_name_tests_that_exist_and_the_gaps_are_documented() {
    const PAGE: &str = "docs/compatibility.md";
    const HEADER: &str = "| Gates | In Ironclad |\n|---|---|\n";

    let read = |path: &str| std::fs::read_to_string(repo_path(path)).unwrap();
    let mut texts = Vec::from_iter(sources().into_iter().map(|source| source.text));
    texts.extend(files("integration-tests/scenarios", ".scenario").iter().map(|path| read(path)));

    let mut gates_by_reason = BTreeMap::<&str, Vec<String>>::new();
    for (gate, support) in api::feature_gates::all() {
        match support {
            Support::Tested(name) => {
                let definitions =
                    [format!("fn {name}("), format!("\"{name}\""), format!("\n## {name}\n")];
                let exists = texts
                    .iter()
                    .any(|text| definitions.iter().any(|definition| text.contains(definition)));
                assert!(exists, "{gate}: no test is named {name:?}");
            }
            Support::Gap(reason) => {
                gates_by_reason.entry(reason).or_default().push(format!("`{gate}`"))
            }
            Support::Internal(_) => {}
        }
    }

    let mut rows = Vec::from_iter(
        gates_by_reason
            .iter()
            .map(|(reason, gates)| format!("| {} | {reason} |\n", gates.join(", "))),
    );
    rows.sort();
    let page = read(PAGE);
    let (before, table) = page.split_once(HEADER).unwrap();
    let after: String =
        table.split_inclusive('\n').skip_while(|line| line.starts_with('|')).collect();
    check_golden_file(PAGE, &[before, HEADER, &rows.concat(), &after].concat()).unwrap();
}

#[test]
fn threat_model_names_tests_that_exist() {
    let page = std::fs::read_to_string(repo_path("docs/security/threat-model.md")).unwrap();
    let (_, section) = page.split_once("## Tests of these promises").unwrap();
    let rows = section.lines().filter(|line| line.starts_with("| ")).skip(1);

    let sources = sources();
    let test_files = files("integration-tests", "");
    let exists = |name: &str| {
        if name.contains('.') {
            return test_files.iter().any(|path| path.ends_with(&format!("/{name}")));
        }
        let definitions = [format!("fn {name}("), format!("{name}\"")];
        sources.iter().any(|source| definitions.iter().any(|text| source.text.contains(text)))
    };

    let mut checked = 0;
    for row in rows {
        let tests = row.trim_end_matches(" |").rsplit("| ").next().unwrap();
        for name in tests.split(", ").map(|name| name.trim_matches('`')) {
            assert!(exists(name), "no test is named {name:?}: {row}");
            checked += 1;
        }
    }
    assert!(checked > 0, "the threat model has no table of tests");
}
