//! Lists and parses the YAML and JSON files of the manifests directory.

use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::{anyhow, bail, ensure};
use apimachinery::manifest;
use apimachinery::value::Value;

const EXTENSIONS: [&str; 3] = ["yaml", "yml", "json"];

/// The deepest subdirectory that is read. This also ends symlink loops.
const MAX_DEPTH: usize = 8;
const MAX_FILES: usize = 10_000;
const MAX_FILE_BYTES: u64 = 32 << 20;

/// The manifest files below a directory. Two listings differ if any file changed between them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Listing {
    files: Vec<ListedFile>,
    errors: Vec<String>,
    is_missing: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct ListedFile {
    path: PathBuf,
    inode: u64,
    bytes: u64,
    /// The `ctime` in seconds and nanoseconds. Unlike `mtime`, tools cannot preserve it.
    changed_at: [i64; 2],
}

/// One object of a manifest file.
#[derive(Debug, Clone)]
pub(super) struct Manifest {
    pub(super) file: PathBuf,
    pub(super) object: Value,
}

/// The objects of the files that could be read, and an error for each of the others.
#[derive(Debug, Default)]
pub(super) struct Contents {
    pub(super) manifests: Vec<Manifest>,
    pub(super) errors: Vec<String>,
}

impl Listing {
    /// Lists `dir` and its subdirectories in name order. Skips hidden entries, such as `.git`.
    pub(super) fn of(dir: &Path) -> Self {
        let mut listing = Self::default();
        if let Err(error) = listing.add_directory(dir, 0) {
            listing.is_missing = error.kind() == ErrorKind::NotFound;
            listing.errors.push(format!("{}: {error}", dir.display()));
        }
        listing
    }

    /// Returns whether the directory does not exist.
    pub(super) fn is_missing(&self) -> bool {
        self.is_missing
    }

    fn add_directory(&mut self, dir: &Path, depth: usize) -> io::Result<()> {
        if depth > MAX_DEPTH {
            return Err(io::Error::other(format!("more than {MAX_DEPTH} levels of directories")));
        }

        let entries = std::fs::read_dir(dir)?.map(|entry| Ok(entry?.file_name()));
        let mut names = entries.collect::<io::Result<Vec<_>>>()?;
        names.retain(|name| !name.as_encoded_bytes().starts_with(b"."));
        names.sort();

        for path in names.into_iter().map(|name| dir.join(name)) {
            if self.files.len() + self.errors.len() >= MAX_FILES {
                return Err(io::Error::other(format!("more than {MAX_FILES} files")));
            }
            if let Err(error) = self.add_entry(&path, depth) {
                self.errors.push(format!("{}: {error}", path.display()));
            }
        }
        Ok(())
    }

    fn add_entry(&mut self, path: &Path, depth: usize) -> io::Result<()> {
        // A dangling symlink is an error whatever its name, because it may stand for a directory.
        let metadata = path.metadata()?;
        if metadata.is_dir() {
            return self.add_directory(path, depth + 1);
        }

        let extension = path.extension().unwrap_or_default();
        if metadata.is_file() && EXTENSIONS.iter().any(|known| extension == *known) {
            self.files.push(ListedFile {
                path: path.to_owned(),
                inode: metadata.ino(),
                bytes: metadata.len(),
                changed_at: [metadata.ctime(), metadata.ctime_nsec()],
            });
        }
        Ok(())
    }

    /// Reads and parses the listed files. A file with any error contributes no objects.
    pub(super) fn read(self) -> Contents {
        let mut contents = Contents { manifests: Vec::new(), errors: self.errors };
        for file in self.files {
            match file.read() {
                Ok(objects) => contents.manifests.extend(
                    objects.into_iter().map(|object| Manifest { file: file.path.clone(), object }),
                ),
                Err(error) => contents.errors.push(format!("{}: {error:#}", file.path.display())),
            }
        }
        contents
    }
}

impl ListedFile {
    fn read(&self) -> anyhow::Result<Vec<Value>> {
        ensure!(self.bytes <= MAX_FILE_BYTES, "the file exceeds {} MiB", MAX_FILE_BYTES >> 20);
        let objects = parse_objects(&apimachinery::text::read_file(&self.path)?)?;

        // A command that writes the file may have failed, or still be running.
        ensure!(!objects.is_empty(), "the file has no objects. Delete it to prune its objects");
        Ok(objects)
    }
}

/// Parses a manifest, whose objects must all be identified.
fn parse_objects(text: &str) -> anyhow::Result<Vec<Value>> {
    let objects = manifest::parse(text).map_err(|error| anyhow!("{}", error.message()))?;
    if let Some(nameless) = objects.iter().find(|parsed| !manifest::is_identified(&parsed.object)) {
        bail!("line {}: {}", nameless.line, manifest::UNIDENTIFIED_MESSAGE);
    }

    Ok(objects.into_iter().map(|parsed| parsed.object).collect())
}

#[cfg(test)]
mod tests {
    use apimachinery::meta;

    use super::*;

    fn object(name: &str) -> String {
        format!("apiVersion: v1\nkind: ConfigMap\nmetadata: {{name: {name}}}\n")
    }

    fn names(contents: &Contents) -> Vec<&str> {
        contents.manifests.iter().map(|manifest| meta::name(&manifest.object)).collect()
    }

    #[test]
    fn files_are_read_in_name_order_without_hidden_and_other_files() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("b")).unwrap();
        let list = "kind: List\nitems:\n- {apiVersion: v1, kind: Secret, metadata: {name: c}}\n";

        for (name, text) in [
            ("c.yml", format!("# comment\n---\n{list}--- # comment\n{}---\n", object("d"))),
            ("b/b.yaml", object("b")),
            ("a.yaml", object("a")),
            (".a.yaml", object("hidden")),
            ("a.yaml.bak", object("backup")),
        ] {
            std::fs::write(dir.path().join(name), text).unwrap();
        }

        let contents = Listing::of(dir.path()).read();
        assert_eq!(names(&contents), ["a", "b", "c", "d"]);
        assert_eq!(contents.errors, [""; 0]);
    }

    #[test]
    fn invalid_file_is_an_error_and_contributes_no_objects() {
        let valid = object("a");
        for (text, expected) in [
            (String::new(), "has no objects"),
            ("\n".to_owned(), "has no objects"),
            ("---\n# Source: chart/templates/a.yaml\n".to_owned(), "has no objects"),
            ("{apiVersion: v1, kind: List, items: []}".to_owned(), "has no objects"),
            (format!("{valid}---\nkind: A\n  x: y\n"), "line 6"),
            (format!("{valid}---\nkind: A\n"), "line 4: an object must have"),
            (format!("{valid}{valid}"), "separate them with '---'"),
        ] {
            let dir = tempfile::tempdir().unwrap();
            std::fs::write(dir.path().join("a.yaml"), text).unwrap();

            let contents = Listing::of(dir.path()).read();
            assert!(contents.manifests.is_empty(), "{expected}");
            assert!(contents.errors[0].contains(expected), "{:?}", contents.errors);
        }
    }

    #[test]
    fn dangling_and_looping_symlinks_are_errors() {
        for target in ["nowhere", "."] {
            let dir = tempfile::tempdir().unwrap();
            std::os::unix::fs::symlink(target, dir.path().join("link")).unwrap();

            let listing = Listing::of(dir.path());
            assert!(!listing.is_missing());
            assert_eq!(listing.read().errors.len(), 1, "{target}");
        }
    }
}
