//! Collects the string literals of this crate, whose words `redaction` knows as Ironclad's own.

use std::path::{Path, PathBuf};
use std::{env, fs, io};

fn collect_literals(path: &Path, literals: &mut Vec<String>) -> io::Result<()> {
    if path.is_dir() {
        return fs::read_dir(path)?
            .try_for_each(|entry| collect_literals(&entry?.path(), literals));
    }

    let source = fs::read_to_string(path)?;
    let lines = source.lines().take_while(|line| *line != "#[cfg(test)]");
    let mut code =
        Vec::from_iter(lines.filter(|line| !line.trim_start().starts_with("//"))).join(" ");

    // What remains are the quotes that begin or end a literal.
    for escape in [r"\\", r#"\""#, r#"'"'"#] {
        code = code.replace(escape, " ");
    }
    literals.extend(code.split('"').skip(1).step_by(2).map(str::to_owned));
    Ok(())
}

fn main() -> io::Result<()> {
    println!("cargo::rerun-if-changed=src");
    let mut literals = Vec::new();
    collect_literals(Path::new("src"), &mut literals)?;
    literals.sort();
    literals.dedup();

    let out_dir = PathBuf::from(env::var_os("OUT_DIR").unwrap_or_default());
    fs::write(out_dir.join("literals.txt"), literals.join("\n"))
}
