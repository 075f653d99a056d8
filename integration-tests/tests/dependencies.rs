//! Checks the Cargo dependencies against `deny.toml` with cargo-deny.

use integration_tests::host::Trial;
use integration_tests::processes::repo_path;
use integration_tests::{host, vm};

/// Where cargo-deny keeps its databases, below Cargo's home directory.
const ADVISORY_DATABASES: &str = "advisory-dbs";

pub(crate) fn trials() -> Vec<Trial> {
    let trial = |name: &str, checks: &'static [&str]| {
        host::trial(name, || cargo_deny(checks))
            .requires("cargo-deny", vm::which("cargo-deny").is_some())
    };

    vec![
        trial("licenses_and_sources_are_allowed", &["bans", "licenses", "sources"]),
        trial("no_security_advisory_applies", &["advisories"]).requires(
            "the RustSec database (deploy/test.sh --full fetches it when online)",
            has_advisory_database(),
        ),
    ]
}

fn has_advisory_database() -> bool {
    let default = || std::env::home_dir().unwrap_or_default().join(".cargo");
    let cargo_home = std::env::var_os("CARGO_HOME").map_or_else(default, Into::into);
    let databases = cargo_home.join(ADVISORY_DATABASES).read_dir().into_iter().flatten();
    databases.flatten().any(|database| database.path().join("crates").is_dir())
}

fn cargo_deny(checks: &[&str]) -> anyhow::Result<()> {
    let manifest = repo_path("Cargo.toml").display().to_string();
    let arguments = ["--manifest-path", &manifest, "--locked", "check", "--disable-fetch"];
    host::output("cargo-deny", &[&arguments, checks].concat()).map(drop)
}
