//! The build script of the larger programs: has them linked so that less of them is in memory.

use std::env::var;
use std::process::Command;

/// The first glibc that loads packed relocations.
const RELR_GLIBC_MINOR: u32 = 36;

fn main() {
    println!("cargo:rerun-if-changed=../daemon/link.rs");
    // Unpacked they are 2 MB that the loader reads once. Of another machine's loader we know nothing.
    if var("HOST") == var("TARGET") && glibc_minor() >= Some(RELR_GLIBC_MINOR) {
        println!("cargo:rustc-link-arg-bins=-Wl,-z,pack-relative-relocs");
    }
}

fn glibc_minor() -> Option<u32> {
    let said = Command::new("getconf").arg("GNU_LIBC_VERSION").output().ok()?;
    str::from_utf8(&said.stdout).ok()?.trim().strip_prefix("glibc 2.")?.parse().ok()
}
