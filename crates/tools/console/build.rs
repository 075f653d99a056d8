//! Copies the third-party files that `deploy/console/build.sh` has bundled to where `assets`
//! embeds them. A missing file becomes an empty one, so that a build needs no npm.

use std::path::{Path, PathBuf};
use std::{env, fs, io};

const VENDOR_DIR: &str = "assets/vendor";

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo::rerun-if-changed={VENDOR_DIR}");
    let out_dir = PathBuf::from(env::var("OUT_DIR")?);

    for name in ["editor.js", "terminal.js", "terminal.css"] {
        let content = match fs::read(Path::new(VENDOR_DIR).join(name)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            result => result?,
        };
        fs::write(out_dir.join(name), content)?;
    }
    Ok(())
}
