//! Extracts the descriptions of the built-in types from the source of `k8s-openapi`, and compresses
//! them for `src/descriptions.rs`.
//!
//! Calling the crate's `JsonSchema` implementations would mean compiling it a second time, for the
//! host, which takes minutes. Its source is generated and regular, so this script reads that.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use anyhow::{Context as _, Result, ensure};
use flate2::Compression;
use flate2::write::DeflateEncoder;

/// The module of `k8s-openapi` for the Kubernetes version that Ironclad implements.
const VERSION_MODULE: &str = "src/v1_37";

/// Names the directory of `k8s-openapi`, for builds in which Cargo cannot be asked.
const SOURCE_VARIABLE: &str = "IRONCLAD_K8S_OPENAPI_DIR";

const LOCK_FILE: &str = "../../../Cargo.lock";

fn main() -> Result<()> {
    // The descriptions belong to the Kubernetes version that this file names. Watching the lock
    // file would rebuild the API server after every unrelated update.
    println!("cargo:rerun-if-changed=build.rs");
    println!("cargo:rerun-if-env-changed={SOURCE_VARIABLE}");

    let out_dir = PathBuf::from(env::var("OUT_DIR")?);
    let crate_dir = match env::var_os(SOURCE_VARIABLE) {
        Some(dir) => PathBuf::from(dir),
        None => locate_crate(&out_dir.join("locate")).with_context(|| {
            format!("cannot find k8s-openapi. Run 'cargo fetch', or set {SOURCE_VARIABLE}")
        })?,
    };

    // A test compares our schemas with the same source.
    let module_dir = crate_dir.join(VERSION_MODULE);
    println!("cargo:rustc-env=K8S_OPENAPI_MODULE={}", module_dir.display());

    let mut descriptions = BTreeMap::new();
    read_module(&module_dir, &mut descriptions)?;
    ensure!(!descriptions.is_empty(), "found no descriptions in {}", crate_dir.display());

    let mut encoder = DeflateEncoder::new(Vec::new(), Compression::default());
    for (key, text) in descriptions {
        write!(encoder, "{key} {text}\0")?;
    }
    Ok(fs::write(out_dir.join("descriptions.deflate"), encoder.finish()?)?)
}

/// Asks Cargo for the directory of the locked version, which may be in a registry or vendored.
///
/// The query is about a scratch package with this one dependency. One about the workspace would
/// need every development dependency, which `cargo build` does not download.
fn locate_crate(scratch_dir: &Path) -> Result<PathBuf> {
    let lock = fs::read_to_string(LOCK_FILE)?;
    let version_line = lock.lines().skip_while(|line| *line != r#"name = "k8s-openapi""#).nth(1);
    let version = version_line.and_then(|line| line.split('"').nth(1)).context("not locked")?;

    let manifest = format!(
        r#"
        workspace = {{}}
        package = {{ name = "locate", edition = "2024" }}
        lib.path = "lib.rs"
        dependencies.k8s-openapi = "={version}"
        "#
    );
    let manifest_path = scratch_dir.join("Cargo.toml");
    fs::create_dir_all(scratch_dir)?;
    fs::write(&manifest_path, manifest)?;
    fs::write(scratch_dir.join("Cargo.lock"), &lock)?;

    let query = |options: &[&str]| -> Result<serde_json::Value> {
        let output = Command::new(env::var("CARGO")?)
            .args(["metadata", "--format-version=1", "--filter-platform", &env::var("TARGET")?])
            .arg("--manifest-path")
            .arg(&manifest_path)
            .args(options)
            .output()?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        Ok(serde_json::from_slice(&output.stdout)?)
    };

    // A build of this crate alone has not downloaded `k8s-openapi`.
    let metadata = query(&["--offline"]).or_else(|_| query(&[]))?;
    let mut packages = metadata["packages"].as_array().into_iter().flatten();
    let package = packages.find(|package| package["name"] == "k8s-openapi");
    let dir = package.and_then(|package| Path::new(package["manifest_path"].as_str()?).parent());
    Ok(dir.context("not in the output of 'cargo metadata'")?.to_owned())
}

fn read_module(dir: &Path, descriptions: &mut BTreeMap<String, String>) -> Result<()> {
    for entry in fs::read_dir(dir).with_context(|| format!("cannot read {}", dir.display()))? {
        let path = entry?.path();
        if path.is_dir() {
            read_module(&path, descriptions)?;
        } else {
            read_type(&fs::read_to_string(&path)?, descriptions)
                .with_context(|| format!("cannot parse {}", path.display()))?;
        }
    }
    Ok(())
}

/// Reads one type's `JsonSchema` implementation, which unlike its doc comments has the JSON field
/// names and the unescaped text. The keys are `TYPE/` and `TYPE/FIELD`.
fn read_type(source: &str, descriptions: &mut BTreeMap<String, String>) -> Result<()> {
    let Some((_, implementation)) = source.split_once("fn schema_name()") else { return Ok(()) };
    let type_name = implementation.split('"').nth(1).context("no schema name")?;
    if type_name.contains("alpha") || type_name.contains("beta") {
        return Ok(());
    }

    let mut field = "";
    for line in implementation.lines().map(str::trim) {
        if line.starts_with('"') && line.ends_with('{') {
            field = line.split('"').nth(1).unwrap_or_default();
        } else if let Some((_, rest)) = line.split_once(r#""description""#)
            && let (Some(start), Some(end)) = (rest.find('"'), rest.rfind('"'))
        {
            let text = serde_json::from_str(&rest[start..=end])?;
            descriptions.insert(format!("{type_name}/{field}"), text);
        }
    }
    Ok(())
}
