//! Copies trees between temporary directories, also from hostile senders.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, symlink};

use bytes::Bytes;
use tempfile::tempdir;
use wire::apiserver::file_chunk::Chunk;
use wire::apiserver::{FileChunk, FileStamp};

use super::*;

const STAMP: FileStamp = FileStamp { size_bytes: 3, modified_nanos: 1_000_000_007 };

fn file(path: &str) -> FileEntry {
    FileEntry {
        path: path.to_owned().into(),
        mode: 0o6755,
        stamp: Some(STAMP),
        ..FileEntry::default()
    }
}

fn write(root: &Path, entry: FileEntry, data: &'static str) -> io::Result<Vec<Bytes>> {
    let mut receiver = Receiver::new(root, Owners::Ignore);
    receiver.receive(FileChunk { chunk: Some(Chunk::Entry(entry)) })?;
    receiver.receive(FileChunk { chunk: Some(Chunk::Data(data.into())) })?;
    receiver.finish()
}

#[test]
fn tree_keeps_its_data_and_attributes() {
    let source = tempdir().unwrap();
    fs::create_dir_all(source.path().join("a/b")).unwrap();
    fs::write(source.path().join("a/b/large"), vec![7; 300_000]).unwrap();
    fs::write(source.path().join("empty"), "").unwrap();
    symlink("/etc", source.path().join("link")).unwrap();
    let entries = list(source.path()).unwrap();
    assert_eq!(entries.len(), 6);

    for prefix in ["", "new/parent"].map(Path::new) {
        let target = tempdir().unwrap();
        let mut receiver = Receiver::new(target.path(), Owners::Preserve);
        for entry in entries.clone() {
            send(source.path(), entry, prefix, &mut |chunk| receiver.receive(chunk)).unwrap();
        }
        receiver.finish().unwrap();

        let copy = target.path().join(prefix);
        assert_eq!(list(&copy).unwrap(), entries);
        assert_eq!(fs::read(copy.join("a/b/large")).unwrap(), vec![7; 300_000]);
    }
}

#[test]
fn hostile_or_broken_stream_leaves_no_file() {
    let outer = tempdir().unwrap();
    let root = outer.path().join("root");
    fs::create_dir_all(root.join("directory")).unwrap();
    symlink("..", root.join("link")).unwrap();
    let absolute = outer.path().join("file");

    for (path, data) in [
        ("../file", "new"),
        (absolute.to_str().unwrap(), "new"),
        ("link/file", "new"),
        ("directory", "new"),
        ("", "new"),
        ("file", "n"),
        ("file", "too much"),
    ] {
        assert!(write(&root, file(path), data).is_err(), "{path}: {data}");
        assert_eq!(list(outer.path()).unwrap().len(), 4, "{path}: {data}");
    }
}

#[test]
fn ignoring_owners_drops_setuid() {
    let root = tempdir().unwrap();
    write(root.path(), file("file"), "new").unwrap();

    assert_eq!(root.path().join("file").metadata().unwrap().mode() & 0o7777, 0o755);
}

#[test]
fn conditional_entry_replaces_only_the_expected_version() {
    let root = tempdir().unwrap();
    write(root.path(), file("a/file"), "old").unwrap();

    for (path, replaces, expected) in [
        ("a/file", None, "old"),
        ("a/file", Some(FileStamp { modified_nanos: 1, ..STAMP }), "old"),
        ("a/file/below", None, "old"),
        ("a", Some(STAMP), "old"),
        ("a/file", Some(STAMP), "new"),
    ] {
        let entry = FileEntry { is_conditional: true, replaces, ..file(path) };
        let skipped = write(root.path(), entry, "new").unwrap();

        assert_eq!(skipped.is_empty(), expected == "new", "{path}");
        assert_eq!(fs::read_to_string(root.path().join("a/file")).unwrap(), expected);
    }
}
