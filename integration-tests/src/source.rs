//! Reads the repository's source files for lint-style tests.

use std::path::{Path, PathBuf};

use crate::processes::repo_path;

/// A Rust file of the project.
#[derive(Debug)]
pub struct Source {
    /// Path relative to the repository root.
    pub path: String,
    /// The file's contents.
    pub text: String,
}

impl Source {
    /// Returns the lines before the unit tests.
    pub fn lines(&self) -> impl Iterator<Item = &str> {
        self.text.lines().take_while(|line| !line.starts_with("#[cfg(test)]"))
    }

    /// Returns whether this is production code rather than a test or example.
    #[must_use]
    pub fn is_production(&self) -> bool {
        let excluded = ["/tests/", "/examples/", "/tests.rs", "integration-tests/", "fuzz/"];
        !excluded.iter().any(|part| self.path.contains(part))
    }

    /// Returns the crate directory, such as `crates/lib/api`.
    #[must_use]
    pub fn folder(&self) -> &str {
        self.path.split("/src/").next().unwrap_or_default()
    }
}

/// Returns the sorted repository-relative paths under `folder` that end with `suffix`.
#[must_use]
pub fn files(folder: &str, suffix: &str) -> Vec<String> {
    fn visit(dir: &Path, found: &mut Vec<PathBuf>) {
        for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
            let name = entry.file_name();
            if entry.path().is_dir() {
                if name != "target" && !name.to_string_lossy().starts_with(".git") {
                    visit(&entry.path(), found);
                }
            } else {
                found.push(entry.path());
            }
        }
    }

    let root = repo_path("");
    let mut found = Vec::new();
    visit(&repo_path(folder), &mut found);

    let from_root = |path: PathBuf| Some(path.strip_prefix(&root).ok()?.display().to_string());
    let mut paths: Vec<String> = found.into_iter().filter_map(from_root).collect();
    paths.retain(|path| path.ends_with(suffix));
    paths.sort();

    paths
}

/// All Rust files of the project.
#[must_use]
pub fn sources() -> Vec<Source> {
    let folders = ["crates", "deploy", "integration-tests", "fuzz"];
    let paths = folders.iter().flat_map(|folder| files(folder, ".rs"));
    let read =
        |path: String| Some(Source { text: std::fs::read_to_string(repo_path(&path)).ok()?, path });
    paths.filter_map(read).collect()
}

/// Compares a golden file with `text`, or updates it if `BLESS` is set.
///
/// # Errors
///
/// Fails with the first line that differs.
pub fn check_golden_file(path: &str, text: &str) -> anyhow::Result<()> {
    let file = repo_path(path);
    if std::env::var_os("BLESS").is_some() {
        return Ok(std::fs::write(file, text)?);
    }

    let current = std::fs::read_to_string(&file).unwrap_or_default();
    if current == text {
        return Ok(());
    }

    let mut pairs = text.lines().zip(current.lines().chain(std::iter::repeat("")));
    let (new, old) = pairs.find(|(new, old)| new != old).unwrap_or(("", "more lines"));
    anyhow::bail!("{path} is out of date (run `just bless`): has {old:?}, expected {new:?}")
}
