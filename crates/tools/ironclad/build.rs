//! Makes the linker shrink an optimized binary.

use std::env;
use std::error::Error;
use std::path::Path;
use std::process::Command;

/// The first version of glibc 2 that can load packed relocations.
const RELR_GLIBC_MINOR: u32 = 36;

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=build.rs");
    let target = env::var("TARGET")?;
    let is_native = target == env::var("HOST")?;
    if env::var("PROFILE")? != "release" || target != "x86_64-unknown-linux-gnu" || !is_native {
        return Ok(());
    }

    // rustup's toolchains bring LLD, and use it for this target. GNU ld cannot merge functions.
    let libraries = output(&env::var("RUSTC")?, &["--print", "target-libdir"])?;
    if Path::new(&libraries).with_file_name("bin/gcc-ld/ld.lld").exists() {
        // Many instances of generic functions have the same machine code.
        println!("cargo::rustc-link-arg-bins=-Wl,--icf=all");
    }

    let glibc = output("getconf", &["GNU_LIBC_VERSION"])?;
    if glibc.split('.').nth(1).unwrap_or_default().parse::<u32>()? >= RELR_GLIBC_MINOR {
        println!("cargo::rustc-link-arg-bins=-Wl,-z,pack-relative-relocs");
    }
    Ok(())
}

fn output(binary: &str, arguments: &[&str]) -> Result<String, Box<dyn Error>> {
    let stdout = Command::new(binary).args(arguments).output()?.stdout;
    Ok(String::from_utf8(stdout)?.trim().to_owned())
}
