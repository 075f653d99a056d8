//! The build script of the larger programs: has them linked so that less of them is in memory.

use std::env::var;
use std::path::Path;
use std::process::Command;

/// The first glibc that loads packed relocations.
const RELR_GLIBC_MINOR: u32 = 36;

fn main() {
    println!("cargo:rerun-if-changed=../daemon/link.rs");
    // Unpacked they are 2 MB that the loader reads once. Of another machine's loader we know nothing.
    if var("HOST") == var("TARGET") && glibc_minor() >= Some(RELR_GLIBC_MINOR) {
        println!("cargo:rustc-link-arg-bins=-Wl,-z,pack-relative-relocs");
    }
    // The kernel maps code 64 KiB or more at a time, so what runs should lie together (ADR 20).
    if let Ok(cold) = std::fs::canonicalize("cold.ld") {
        println!("cargo:rerun-if-changed=cold.ld");
        let argument = format!("-T{}", cold.display());
        if var("PROFILE").is_ok_and(|is| is == "release") && lld_takes(&argument) == Some(true) {
            println!("cargo:rustc-link-arg-bins={argument}");
        }
    }
}

/// Whether programs are linked by LLD, and one can be with this argument. Others were not tried.
fn lld_takes(argument: &str) -> Option<bool> {
    let (dir, flags) = (var("OUT_DIR").ok()?, var("CARGO_ENCODED_RUSTFLAGS").ok()?);
    let (source, program) = (Path::new(&dir).join("trial.rs"), Path::new(&dir).join("trial"));
    std::fs::write(&source, "fn main() {}").ok()?;
    let mut rustc = Command::new(var("RUSTC").ok()?);
    rustc.arg(&source).args(["--out-dir", &dir, "--target", &var("TARGET").ok()?]);
    rustc.args(flags.split_terminator('\x1f'));
    rustc.args(var("RUSTC_LINKER").map(|linker| format!("-Clinker={linker}")));
    let linked = rustc.arg(format!("-Clink-arg={argument}")).status().ok()?.success();
    Some(linked && String::from_utf8_lossy(&std::fs::read(program).ok()?).contains("Linker: LLD"))
}

fn glibc_minor() -> Option<u32> {
    let said = Command::new("getconf").arg("GNU_LIBC_VERSION").output().ok()?;
    str::from_utf8(&said.stdout).ok()?.trim().strip_prefix("glibc 2.")?.parse().ok()
}
