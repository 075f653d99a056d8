//! Tests the life cycle of volumes that are plain directories.

use std::sync::Arc;

use tokio_util::sync::CancellationToken;

use super::*;

struct Node {
    dir: tempfile::TempDir,
    store: Arc<VolumeStore>,
}

fn open_store(dir: &Path) -> Arc<VolumeStore> {
    let config = StoreConfig {
        data_dir: dir.join("node"),
        default_root: dir.join("volumes"),
        pod_cgroups: Box::new(|_| Vec::new()),
        trash_retention: Duration::from_secs(3600),
    };
    VolumeStore::open(config, &Context::new(CancellationToken::new()))
}

fn volume(id: &str) -> LocalVolume {
    LocalVolume { id: id.into(), directory: format!("{id}_shop_db"), ..LocalVolume::default() }
}

fn claim() -> Option<FormerClaim> {
    let key = client::Key::new("shop", "db");
    Some(FormerClaim {
        key,
        uid: "claim-1".into(),
        namespace_uid: "shop-1".into(),
        storage_class: "local-path".into(),
    })
}

impl Node {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        Self { store: open_store(dir.path()), dir }
    }

    /// Creates the volume `pvc-1` with one file, and returns the file.
    fn with_data(&self) -> PathBuf {
        let file = self.acquire(Creation::FirstUse, "old").unwrap().join("table");
        fs::write(&file, "rows").unwrap();
        file
    }

    fn acquire(&self, creation: Creation, pod: &str) -> Result<PathBuf> {
        self.store.acquire(&volume("pvc-1"), creation, pod)
    }

    fn is_missing(&self, creation: Creation) -> bool {
        matches!(self.acquire(creation, "old"), Err(Error::DataMissing { .. }))
    }

    fn stop_pods(&self) {
        fs::remove_dir_all(self.store.pods_dir()).unwrap();
    }
}

#[test]
fn directory_is_created_again_only_if_the_loss_is_accepted() {
    let node = Node::new();
    let path = node.dir.path().join("volumes/pvc-1_shop_db");

    assert!(node.is_missing(Creation::Never), "a volume of an earlier release, or a restored host");
    assert!(!node.is_missing(Creation::FirstUse));
    assert!(!node.is_missing(Creation::Never), "a volume may stay empty");

    fs::rename(&path, node.dir.path().join("unmounted")).unwrap();
    assert!(node.is_missing(Creation::Never) && node.is_missing(Creation::FirstUse));
    assert!(!path.exists());

    fs::create_dir_all(path.join(directory::LOST_AND_FOUND)).unwrap();
    assert!(node.is_missing(Creation::Never), "an empty mount point");

    assert!(!node.is_missing(Creation::Always));
    assert!(!node.is_missing(Creation::Never));
}

#[test]
fn volume_of_an_earlier_release_keeps_its_path_and_identity() {
    let node = Node::new();
    let path = node.dir.path().join("old/pvc-1");
    let old = LocalVolume { directory: path.display().to_string(), ..volume("pvc-1") };
    fs::create_dir_all(node.store.config.data_dir.join(STATE_DIR)).unwrap();
    fs::write(node.store.old_identity_file("pvc-1"), "1 2\n").unwrap();

    let result = node.store.acquire(&old, Creation::FirstUse, "pod");
    assert!(matches!(result, Err(Error::DataMissing { .. })), "{result:?}");

    fs::create_dir_all(path.join("data")).unwrap();
    assert_eq!(node.store.acquire(&old, Creation::Never, "pod").unwrap(), path);
}

#[test]
fn prepared_volume_is_unusable_until_finished_and_then_never_overwritten() {
    let node = Node::new();
    node.store.prepare(&volume("pvc-1"), "restore", None).unwrap();
    assert!(matches!(node.acquire(Creation::FirstUse, "pod"), Err(Error::Incomplete)));
    assert!(node.store.finish("pvc-1", "another").is_err());

    node.store.finish("pvc-1", "restore").unwrap();
    let path = node.acquire(Creation::Never, "pod").unwrap();
    node.stop_pods();

    // A controller that has lost its leadership may repeat its steps.
    let repeated = node.store.prepare(&volume("pvc-1"), "restore", None);
    assert!(matches!(repeated, Err(Error::Occupied(_))), "{repeated:?}");
    assert!(node.store.open_prepared_files("pvc-1").is_err());
    node.store.discard("pvc-1", "restore").unwrap();
    assert!(path.exists());
}

#[test]
fn restore_does_not_overwrite_data_whose_disk_has_returned() {
    let node = Node::new();
    let file = node.with_data();
    let [root, unmounted, restored] =
        ["volumes", "unmounted", "restored"].map(|name| node.dir.path().join(name));
    fs::rename(&root, &unmounted).unwrap();
    node.store.prepare(&volume("pvc-1"), "restore", None).unwrap();

    fs::rename(&root, restored).unwrap();
    fs::rename(unmounted, root).unwrap();
    assert!(node.store.open_prepared_files("pvc-1").is_err());
    assert!(matches!(
        node.store.prepare(&volume("pvc-1"), "restore", None),
        Err(Error::Occupied(_))
    ));

    node.acquire(Creation::Never, "new").unwrap();
    assert_eq!(fs::read_to_string(file).unwrap(), "rows");
}

#[test]
fn incomplete_volume_stays_incomplete_after_a_reinstallation() {
    let node = Node::new();
    node.store.prepare(&volume("pvc-1"), "restore", None).unwrap();
    fs::write(node.store.open_prepared_files("pvc-1").unwrap().path().join("half"), "").unwrap();
    fs::remove_dir_all(&node.store.config.data_dir).unwrap();

    assert!(!node.store.inspect(&volume("pvc-1")).unwrap().has_data);
    assert!(matches!(node.acquire(Creation::Never, "pod"), Err(Error::Incomplete)));
    node.store.prepare(&volume("pvc-1"), "restore", None).unwrap();
}

#[test]
fn late_call_of_a_former_leader_changes_nothing() {
    let node = Node::new();
    node.store.prepare(&volume("pvc-1"), "first", None).unwrap();
    node.store.finish("pvc-1", "first").unwrap();
    let prepare_again = || node.store.prepare(&volume("pvc-1"), "first", None);
    assert!(matches!(prepare_again(), Err(Error::Occupied(_))));

    node.store.seal(&volume("pvc-1"), "second").unwrap();
    assert!(matches!(prepare_again(), Err(Error::Occupied(_))));
    node.store.discard("pvc-1", "first").unwrap();
    node.store.unseal("pvc-1", "first").unwrap();
    assert!(matches!(node.acquire(Creation::Never, "pod"), Err(Error::Sealed)));

    node.store.seal(&volume("pvc-1"), "first").unwrap_err();
    node.store.unseal("pvc-1", "second").unwrap();
    node.store.seal(&volume("pvc-1"), "second").unwrap_err();
    node.acquire(Creation::Never, "pod").unwrap();
}

#[test]
fn sealed_volume_admits_no_new_pod_and_is_discarded_only_when_unused() {
    let node = Node::new();
    let file = node.with_data();
    node.store.seal(&volume("pvc-1"), "").unwrap();

    assert!(matches!(node.acquire(Creation::Never, "new"), Err(Error::Sealed)));
    node.acquire(Creation::Never, "old").unwrap();
    assert!(matches!(node.store.discard("pvc-1", ""), Err(Error::InUse)));

    node.stop_pods();
    node.store.discard("pvc-1", "").unwrap();
    assert!(!file.exists());
}

#[test]
fn snapshot_outlives_its_volume_and_fills_another() {
    let node = Node::new();
    let file = node.with_data();
    node.store.create_snapshot("pvc-1", "monday").unwrap();
    fs::write(&file, "later rows").unwrap();
    node.store.create_snapshot("pvc-1", "monday").unwrap();
    node.stop_pods();
    node.store.delete(&volume("pvc-1"), None).unwrap();

    let source = Source::Snapshot("monday".into());
    node.store.prepare(&volume("pvc-2"), "clone", Some(&source)).unwrap();
    node.store.finish("pvc-2", "clone").unwrap();

    let clone = node.store.acquire(&volume("pvc-2"), Creation::Never, "pod").unwrap();
    assert_eq!(fs::read_to_string(clone.join("table")).unwrap(), "rows");
}

#[test]
fn only_provisioned_directories_are_deleted() {
    let node = Node::new();
    let foreign = node.dir.path().join("home");
    fs::create_dir(&foreign).unwrap();

    for directory in [foreign.display().to_string(), "../home".into(), String::new()] {
        let _rejected_or_kept =
            node.store.delete(&LocalVolume { directory, ..volume("pvc-1") }, claim());
        assert!(foreign.exists());
    }
}

#[test]
fn deleted_volume_returns_from_the_trash_after_a_restart() {
    let node = Node::new();
    let file = node.with_data();
    assert!(matches!(node.store.delete(&volume("pvc-1"), claim()), Err(Error::InUse)));

    // The node repeats the deletion if it crashes before it has removed the finalizer.
    node.stop_pods();
    node.store.delete(&volume("pvc-1"), claim()).unwrap();
    node.store.delete(&volume("pvc-1"), claim()).unwrap();
    assert!(node.is_missing(Creation::Never));

    let store = open_store(node.dir.path());
    assert_eq!(store.trash.list()[0].namespace_uid, "shop-1");
    assert_eq!(store.trash.list()[0].storage_class, "local-path");
    store.undelete("pvc-1").unwrap();
    store.trash.empty(|_| true).unwrap();

    node.acquire(Creation::Never, "new").unwrap();
    assert_eq!(fs::read_to_string(file).unwrap(), "rows");
}

#[test]
fn incomplete_and_ephemeral_volumes_skip_the_trash() {
    let node = Node::new();
    node.with_data();
    node.stop_pods();
    node.store.prepare(&volume("pvc-2"), "restore", None).unwrap();

    node.store.delete(&volume("pvc-1"), None).unwrap();
    node.store.delete(&volume("pvc-2"), claim()).unwrap();
    assert_eq!(fs::read_dir(node.dir.path().join("volumes")).unwrap().count(), 0);
}

#[test]
fn repeated_deletion_never_moves_a_volume_out_of_the_trash() {
    let node = Node::new();
    node.with_data();
    node.stop_pods();
    node.store.delete(&volume("pvc-1"), claim()).unwrap();

    // Any rename in the directory would change this time.
    let root = fs::File::open(node.dir.path().join("volumes")).unwrap();
    root.set_modified(std::time::UNIX_EPOCH).unwrap();

    let undeleted = claim().map(|claim| FormerClaim { uid: "claim-2".into(), ..claim });
    node.store.delete(&volume("pvc-1"), undeleted).unwrap();
    assert_eq!(root.metadata().unwrap().modified().unwrap(), std::time::UNIX_EPOCH);
    assert_eq!(node.store.trash.list()[0].claim_uid, "claim-2");
}

#[test]
fn capture_leaves_out_a_missing_volume_and_replaces_its_predecessor() {
    let node = Node::new();
    node.with_data();
    node.store.capture(&[volume("pvc-1")], &crate::Rendezvous::alone());

    let [missing, captured] =
        &node.store.capture(&[volume("pvc-2"), volume("pvc-1")], &crate::Rendezvous::alone())[..]
    else {
        panic!("each volume has a result")
    };
    assert!(missing.error.contains("is missing"), "{missing:?}");
    assert!(node.store.open_snapshot(&captured.snapshot_id).unwrap().path().join("table").exists());
    assert_eq!(node.store.snapshots.list().len(), 1);
}

#[test]
fn replaced_data_goes_to_the_trash_and_can_return() {
    let node = Node::new();
    let file = node.with_data();
    node.store.prepare(&volume("pvc-2"), "restore", None).unwrap();
    node.store.finish("pvc-2", "restore").unwrap();

    let [old, new] = ["pvc-1", "pvc-2"].map(|id| wire::apiserver::ReplaceVolumeRequest {
        volume: Some(volume("pvc-1")),
        source_identity: node.store.inspect(&volume(id)).unwrap().identity,
        ..Default::default()
    });
    assert!(matches!(node.store.replace(&new), Err(Error::InUse)));

    node.stop_pods();
    node.store.replace(&new).unwrap();
    node.store.replace(&new).unwrap();
    assert!(!file.exists() && node.store.inspect(&volume("pvc-1")).unwrap().has_data);
    assert_eq!(node.store.trash.list().len(), 1);

    node.store.replace(&old).unwrap();
    assert_eq!(fs::read_to_string(file).unwrap(), "rows");
}

#[test]
fn copy_keeps_its_identity_and_owner_after_a_purge() {
    let node = Node::new();
    node.with_data();
    let identity = node.store.inspect(&volume("pvc-1")).unwrap().identity;
    fs::remove_dir_all(&node.store.config.data_dir).unwrap();

    let copies = node.store.list_copies(Some("shop"), &[]).unwrap();
    assert_eq!((&copies[0].identity, copies[0].claim.as_str()), (&identity, "db"));
    let mark = crate::last_write::WriteMark::read(copies[0].path.as_ref(), None, None).unwrap();
    assert_eq!(mark.last_write_millis, copies[0].last_write_millis);
    assert!(node.store.list_copies(Some("other"), &[]).unwrap().is_empty());
}

mod linked_folder {
    use wire::apiserver::{RelativePaths, ReplaceVolumeRequest};

    use super::*;

    /// Creates a project whose bind mounts are `data/db` and `site.conf`.
    fn project(node: &Node) -> LinkedFolder {
        let path = node.dir.path().canonicalize().unwrap().join("shop");
        fs::create_dir_all(path.join("data/db")).unwrap();
        for file in ["data/db/table", "data/notes", "site.conf", ".env"] {
            fs::write(path.join(file), "first").unwrap();
        }
        LinkedFolder {
            path,
            entries: vec!["data/db".into(), "site.conf".into()],
            writable: vec!["data/db".into()],
        }
    }

    fn link(node: &Node, folder: &LinkedFolder) -> PathBuf {
        let directory = node.acquire(Creation::FirstUse, "pod").unwrap();
        node.store.link_folder("pvc-1", Some(folder.clone())).unwrap();
        node.stop_pods();
        directory
    }

    /// Fills the volume `pvc-2` with what `pvc-1` has now.
    fn back_up(node: &Node) {
        node.store
            .prepare(&volume("pvc-2"), "restore", Some(&Source::Volume("pvc-1".into())))
            .unwrap();
        node.store.finish("pvc-2", "restore").unwrap();
    }

    /// Returns what was renamed, relative to the folder. `writable` is what the restored code mounts so.
    fn replace(node: &Node, folder: &LinkedFolder, writable: Option<&[&str]>) -> Vec<PathBuf> {
        let paths = writable.map(|paths| paths.iter().map(|path| (*path).to_owned()).collect());
        let request = ReplaceVolumeRequest {
            volume: Some(volume("pvc-1")),
            source_identity: node.store.inspect(&volume("pvc-2")).unwrap().identity,
            writable: paths.map(|paths| RelativePaths { paths }),
            ..ReplaceVolumeRequest::default()
        };
        node.store.replace(&request).unwrap();
        node.store.replace(&request).unwrap();

        let renamed = node.store.inspect(&volume("pvc-1")).unwrap().renamed_files;
        assert!(renamed.iter().all(|file| Path::new(&file.to).exists()));
        link(node, folder);
        let relative = |path: &str| Path::new(path).strip_prefix(&folder.path).unwrap().to_owned();
        renamed.iter().map(|file| relative(&file.from)).collect()
    }

    fn table(folder: &LinkedFolder) -> String {
        fs::read_to_string(folder.path.join("data/db/table")).unwrap()
    }

    #[test]
    fn pods_and_snapshots_get_only_the_entries() {
        let node = Node::new();
        let folder = project(&node);
        let directory = link(&node, &folder);

        let mount = |path: &str| node.store.folder_mount(&directory, path.as_ref());
        assert_eq!(mount("data/db/table").unwrap().unwrap().root, folder.path.join("data/db"));
        assert!(
            mount("data/db").unwrap().unwrap().is_writable
                && !mount("site.conf").unwrap().unwrap().is_writable
        );
        assert!(mount("").is_err() && mount(".env").is_err() && mount("data").is_err());

        node.store.create_snapshot("pvc-1", "one").unwrap();
        let snapshot = node.store.open_snapshot("one").unwrap();
        let has = |path| snapshot.path().join(path).exists();
        assert!(has("data/db/table") && has("site.conf") && !has(".env") && !has("data/notes"));

        fs::remove_file(folder.path.join("site.conf")).unwrap();
        assert!(matches!(node.store.create_snapshot("pvc-1", "two"), Err(Error::FolderMissing(_))));
    }

    #[test]
    fn folder_is_neither_moved_nor_deleted() {
        let node = Node::new();
        let folder = project(&node);
        link(&node, &folder);

        node.store.seal(&volume("pvc-1"), "move").unwrap_err();
        node.store.delete(&volume("pvc-1"), None).unwrap();
        assert_eq!(table(&folder), "first");
    }

    #[test]
    fn directory_without_its_record_does_not_pass_for_the_data() {
        let node = Node::new();
        link(&node, &project(&node));
        node.store.forget("pvc-1").unwrap();

        node.acquire(Creation::Never, "pod").unwrap();
        assert!(matches!(node.store.link_folder("pvc-1", None), Err(Error::FolderUnknown(_))));
        node.store.create_snapshot("pvc-1", "one").unwrap_err();
    }

    #[test]
    fn replacement_sets_the_newer_files_aside() {
        let node = Node::new();
        let folder = project(&node);
        link(&node, &folder);
        back_up(&node);
        fs::write(folder.path.join("data/db/table"), "second").unwrap();

        fs::write(folder.path.join("site.conf"), "second").unwrap();
        assert_eq!(replace(&node, &folder, None), [Path::new("data/db")]);
        assert_eq!(table(&folder), "first");
        assert_eq!(
            fs::read_to_string(folder.path.join("site.conf")).unwrap(),
            "second",
            "pods only read it"
        );
        let mut siblings = fs::read_dir(folder.path.join("data")).unwrap().flatten();
        assert!(siblings.any(|sibling| {
            fs::read(sibling.path().join("table")).is_ok_and(|rows| rows == b"second")
        }));
    }

    #[test]
    fn replacement_leaves_what_only_another_release_writes_to() {
        for (linked, restored_code, expected) in [
            (&["data/db", "site.conf"][..], &["site.conf"][..], &["site.conf"][..]),
            (&["data/db", "site.conf"], &[], &[]),
            (&[""], &["data/db"], &["data/db"]),
            (&["data/db"], &[""], &["data/db"]),
        ] {
            let node = Node::new();
            let paths = Vec::from_iter(linked.iter().map(PathBuf::from));
            let folder = LinkedFolder { entries: paths.clone(), writable: paths, ..project(&node) };
            link(&node, &folder);
            back_up(&node);

            let files = ["data/db/table", "data/notes", "site.conf", "log"];
            for file in files {
                fs::write(folder.path.join(file), "second").unwrap();
            }
            let renamed = replace(&node, &folder, Some(restored_code));
            assert_eq!(renamed, Vec::from_iter(expected.iter().map(Path::new)));

            for file in files {
                let is_reverted = fs::read(folder.path.join(file)).unwrap() == b"first";
                assert_eq!(
                    is_reverted,
                    expected.iter().any(|path| file.starts_with(path)),
                    "{file}"
                );
            }
        }
    }

    #[test]
    fn replacement_of_a_whole_folder_leaves_no_newer_log_and_keeps_the_users_files() {
        let node = Node::new();
        let folder = LinkedFolder {
            entries: vec![PathBuf::new()],
            writable: vec![PathBuf::new()],
            ..project(&node)
        };
        link(&node, &folder);
        back_up(&node);
        for file in ["data/db/table", "log", ".env"] {
            fs::write(folder.path.join(file), "second").unwrap();
        }

        assert_eq!(replace(&node, &folder, Some(&[""])), ["data", "log"].map(Path::new));
        assert_eq!(table(&folder), "first");
        assert!(!folder.path.join("log").exists());
        assert_eq!(fs::read_to_string(folder.path.join(".env")).unwrap(), "second");
    }

    #[test]
    fn restore_on_a_new_host_fills_the_folder_unless_that_has_other_data() {
        let node = Node::new();
        let folder = project(&node);
        link(&node, &folder);
        back_up(&node);

        fs::write(folder.path.join("data/db/table"), "second").unwrap();
        let link_restored = || node.store.link_folder("pvc-2", Some(folder.clone()));
        assert!(matches!(link_restored(), Err(Error::FolderConflict { .. })));
        assert_eq!(table(&folder), "second");

        fs::remove_dir_all(folder.path.join("data")).unwrap();
        link_restored().unwrap();
        assert_eq!(table(&folder), "first");
    }
}
