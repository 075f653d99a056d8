//! Builds and compresses the static binaries of the pause and demo images, for `images::builtin`.
//!
//! They need other compiler flags than the rest of the workspace, and Cargo's artifact dependencies
//! are unstable. This script therefore runs a second Cargo, with its own target directory. That
//! Cargo reuses the AWS-LC that the outer one has compiled.

use std::error::Error;
use std::io::Write as _;
use std::path::PathBuf;
use std::process::Command;
use std::{env, fs};

use flate2::Compression;
use flate2::write::GzEncoder;

const IMAGES: [&str; 2] = ["pause", "demo"];

fn main() -> Result<(), Box<dyn Error>> {
    let workspace = PathBuf::from(env::var("CARGO_MANIFEST_DIR")?).join("../..");
    let target = env::var("TARGET")?;
    let out_dir = PathBuf::from(env::var("OUT_DIR")?);
    let target_dir = out_dir.join("target");

    // The images contain no C library.
    let mut flags = vec!["-Ctarget-feature=+crt-static".to_owned()];
    if let Ok(linker) = env::var("RUSTC_LINKER") {
        flags.push(format!("-Clinker={linker}"));
    }

    let mut cargo = Command::new(env::var("CARGO")?);
    cargo
        .current_dir(&workspace)
        .args(["build", "--profile=image", "--offline", "--target", &target])
        .args(IMAGES.map(|image| format!("--package=ironclad-{image}")))
        .args(aws_lc_overrides(&target).unwrap_or_default())
        .env("CARGO_ENCODED_RUSTFLAGS", flags.join("\x1f"))
        // The outer Cargo has locked its own directories.
        .env("CARGO_TARGET_DIR", &target_dir)
        .env("CARGO_BUILD_BUILD_DIR", &target_dir)
        // `cargo clippy` sets this to its driver.
        .env_remove("RUSTC_WORKSPACE_WRAPPER");

    if !cargo.status()?.success() {
        return Err(format!(
            "cannot build the pause and demo images. They need the static C library (libc.a) \
             for {target}, from the package libc6-dev or glibc-static"
        )
        .into());
    }

    let binaries = target_dir.join(target).join("image");
    for image in IMAGES {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
        encoder.write_all(&fs::read(binaries.join(format!("ironclad-{image}")))?)?;
        fs::write(out_dir.join(format!("{image}.gz")), encoder.finish()?)?;
    }

    println!("cargo::rerun-if-changed=../../deploy/images");
    Ok(())
}

/// Returns the arguments that replace the build script of `aws-lc-sys`, which compiles the C
/// library, with its result from the outer build. Without them, the second Cargo runs that script.
///
/// See <https://doc.rust-lang.org/cargo/reference/build-scripts.html#overriding-build-scripts>.
fn aws_lc_overrides(target: &str) -> Option<Vec<String>> {
    // `aws-lc-rs` exports its metadata under names that contain its version.
    let metadata = |key: &str| {
        let is_key = |name: &str| name.starts_with("DEP_AWS_LC_RS_") && name.ends_with(key);
        let (_, value) = env::vars_os().find(|(name, _)| name.to_str().is_some_and(is_key))?;
        value.into_string().ok()
    };

    let library = metadata("_LIBCRYPTO")?;
    let links = library.strip_suffix("_crypto")?;
    let settings = [
        format!("rustc-link-lib=['static={library}']"),
        format!("rustc-link-search=[{:?}]", format!("native={}", metadata("_LIBDIR")?)),
        // What that script says of the bundled sources and their pregenerated bindings.
        "rustc-cfg=['universal','aws_lc_has_native_private_seed']".to_owned(),
        format!("include={:?}", metadata("_INCLUDE")?),
    ];
    Some(settings.map(|setting| format!("--config=target.{target}.{links}.{setting}")).into())
}
