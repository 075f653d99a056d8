//! Bind mounts. An absolute path is the node's. The others are paths in one claim, so that mounts of
//! one tree see the same files. That claim is either the project's real folder, or gets uploads.
//!
//! A small tree that no service writes to is uploaded as a Secret instead. It then ties no service to
//! a node, and returns with a rollback.

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Component, Path, PathBuf};

use serde_json::json;

use super::{Converter, Mount};
use crate::application::{Bind, OUTSIDE_DIR};
use crate::convert::manifest::{MAX_DATA_BYTES, data_key, name_of};
use crate::convert::{Scope, proxy_labels};
use crate::item::Item;
use crate::load::{dns_label, real_path};
use crate::observed::{BindLocation, Placement};

/// The most files and directories in a Secret.
const MAX_FILES: usize = 500;

/// The mode of copied binaries. Other files have Kubernetes' default, 0644.
const EXECUTABLE_MODE: u32 = 0o755;

/// A file of a tree that fits into a Secret.
struct SmallFile {
    /// Relative to the bind mount.
    path: String,
    content: Vec<u8>,
    is_executable: bool,
}

/// Reads a tree. Returns `None` if it is too large for a Secret, or has links or empty directories.
fn read_small_tree(root: &Path) -> Option<Vec<SmallFile>> {
    let base = if root.is_dir() { root } else { root.parent()? };
    let mut pending = vec![root.to_owned()];
    let mut files = Vec::new();
    let mut bytes = 0;

    while let Some(path) = pending.pop() {
        let metadata = path.symlink_metadata().ok()?;
        if metadata.is_dir() {
            let entries = std::fs::read_dir(&path).ok()?.take(MAX_FILES);
            let children: Vec<_> =
                entries.map(|entry| Some(entry.ok()?.path())).collect::<Option<_>>()?;
            if children.is_empty() || files.len() + pending.len() + children.len() >= MAX_FILES {
                return None;
            }
            pending.extend(children);
            continue;
        }

        bytes += metadata.len();
        if !metadata.is_file() || bytes > MAX_DATA_BYTES {
            return None;
        }
        files.push(SmallFile {
            path: path.strip_prefix(base).ok()?.to_str()?.to_owned(),
            content: std::fs::read(&path).ok()?,
            is_executable: metadata.permissions().mode() & 0o100 != 0,
        });
    }
    files.sort_by(|a, b| a.path.cmp(&b.path));
    Some(files)
}

/// Returns the absolute path that a source has on this computer.
pub(super) fn local_path(source: &str, item: &Item<'_>, scope: &Scope<'_>) -> PathBuf {
    let home = scope.project.variables.get("HOME").unwrap_or_default();
    let in_home = source.strip_prefix('~').map(|rest| format!("{home}{rest}"));
    item.resolve(in_home.as_deref().unwrap_or(source))
}

/// Returns the way from the directory `base` to `path`, such as `../data`.
fn relative_path(base: &Path, path: &Path) -> PathBuf {
    let mut up = PathBuf::new();
    for ancestor in base.ancestors() {
        if let Ok(rest) = path.strip_prefix(ancestor) {
            up.extend(rest);
            break;
        }
        up.push("..");
    }
    up
}

/// Returns where the claim has the uploads for a [`Bind::name`].
fn upload_path(name: &Path) -> PathBuf {
    if let Ok(rest) = name.strip_prefix("~") {
        return Path::new(OUTSIDE_DIR).join("home").iter().chain(rest).collect();
    }
    match name.components().filter(|part| *part == Component::ParentDir).count() {
        0 => name.to_owned(),
        levels => Path::new(OUTSIDE_DIR)
            .join(format!("up-{levels}"))
            .iter()
            .chain(name.iter().skip(levels))
            .collect(),
    }
}

fn overlaps(first: &Path, second: &Path) -> bool {
    first.starts_with(second) || second.starts_with(first)
}

impl<'a> Converter<'a, '_> {
    pub(super) fn add_bind(&mut self, mount: &Mount<'a>, source: &str) -> Option<()> {
        let Scope { project, options, .. } = self.scope;
        let observed = &options.observed;
        let item = &mount.item;
        let path = local_path(source, item, self.scope);

        if source.ends_with("docker.sock") {
            item.error(format_args!(
                "the cluster runs no Docker. {}",
                proxy_labels::advice(project)
            ));
            return None;
        }
        if source.starts_with('/') && !path.starts_with(&project.dir) {
            self.add_node_path(mount, &path);
            return Some(());
        }
        if self.add_legacy_claim(mount, source, &path).is_some() {
            return Some(());
        }

        let name = match source.starts_with('~') {
            true => crate::load::join(Path::new(""), source),
            false => relative_path(&project.dir, &path),
        };
        let real = real_path(&path);
        let in_project = real.strip_prefix(real_path(&project.dir)).ok();

        // A container could otherwise choose what the next release mounts.
        let lexical =
            crate::load::join(&real_path(&project.dir), relative_path(&project.dir, &path));
        if self
            .scope
            .writable_paths
            .iter()
            .any(|tree| lexical.starts_with(tree) && !real.starts_with(tree))
        {
            item.error(format_args!("{source} is a link to {}, in a folder that a service writes to. Name the path itself", real.display()));
        }

        let is_missing =
            observed.placement != Placement::OtherFolder && matches!(real.try_exists(), Ok(false));
        if is_missing && !mount.creates_source {
            item.error(format_args!(
                "{source} does not exist. Create it, or set bind.create_host_path"
            ));
        } else if is_missing && mount.is_read_only && !observed.binds.contains_key(&name) {
            item.warn(format_args!("{source} does not exist, so it is an empty directory"));
        }

        let location = match observed.placement {
            Placement::ThisFolder => match in_project {
                Some(relative) => BindLocation::Claim(relative.to_owned()),
                None => {
                    if path.starts_with(&project.dir) {
                        item.warn(format_args!(
                            "{source} is a link, so the service gets {}",
                            real.display()
                        ));
                    }
                    BindLocation::Node(real.clone())
                }
            },
            Placement::OtherFolder => {
                let expected = format!(
                    "a bind mount that the project's folder on its node has. To add {source}, run 'up' there"
                );
                item.expect(observed.binds.get(&name).cloned(), expected)?
            }
            Placement::Uploaded => {
                project.check_links(&path, item)?;
                if in_project.is_none() && !is_missing {
                    item.warn(format_args!(
                        "{} is outside the project, and is uploaded too",
                        real.display()
                    ));
                }
                if self.add_secret_copy(mount, &name, &real).is_some() {
                    return Some(());
                }

                let recorded = observed.binds.get(&name).cloned();
                recorded.unwrap_or_else(|| {
                    BindLocation::Claim(upload_path(in_project.unwrap_or(&name)))
                })
            }
        };

        match &location {
            BindLocation::Node(path) => self.add_node_path(mount, path),
            BindLocation::Claim(sub_path) => {
                let claim = self.scope.definitions.files_claim(item);
                self.add_claim(mount, &claim, sub_path.to_str());
            }
        }
        self.mounts.binds.push(Bind {
            name,
            source: real,
            location,
            is_writable: !mount.is_read_only,
        });
        Some(())
    }

    pub(super) fn add_node_path(&mut self, mount: &Mount<'a>, path: &Path) {
        if !mount.is_read_only {
            mount.item.warn(format_args!(
                "{} is a path of the node outside the project, so it is in no backup",
                path.display()
            ));
        }
        self.mounts.reads_from_node = true;
        self.mounts.writes_to_node |= !mount.is_read_only;
        self.attach(
            mount,
            &path.display().to_string(),
            json!({"hostPath": {"path": path}}),
            mount.sub_path,
        );
    }

    /// 0.2.0 gave each empty folder a claim of its own. The data stays there.
    fn add_legacy_claim(&mut self, mount: &Mount<'a>, source: &str, path: &Path) -> Option<()> {
        let Scope { project, options, definitions, .. } = self.scope;
        let named = project.volume_claims();
        let claim_of = |folder: &Path| {
            let name = match folder.strip_prefix(&project.dir) {
                Ok(relative) => relative.to_str()?,
                Err(_) if folder == path => folder.file_name()?.to_str()?,
                Err(_) => return None,
            };
            let claim = dns_label(if name.is_empty() { "project" } else { name });
            (options.observed.legacy_claims.contains(&claim) && !named.contains_key(&claim))
                .then_some(claim)
        };

        let (folder, claim) =
            path.ancestors().find_map(|folder| Some((folder, claim_of(folder)?)))?;
        if path.is_file() {
            return None;
        }
        mount.item.warn(format_args!("{source} is the volume {claim}, which an earlier release created. The folder is not used"));
        definitions.keep_legacy_claim(&claim, &folder.display().to_string(), &mount.item);
        self.add_claim(mount, &claim, path.strip_prefix(folder).ok()?.to_str());
        Some(())
    }

    /// Mounts a copy of the tree at `path`, unless that could differ from what another mount sees.
    fn add_secret_copy(&mut self, mount: &Mount<'a>, name: &Path, path: &Path) -> Option<()> {
        let is_written = self.scope.writable_paths.iter().any(|writable| overlaps(writable, path));
        let was_uploaded =
            self.scope.options.observed.binds.keys().any(|earlier| overlaps(earlier, name));
        let has_mounts_inside =
            self.all.keys().any(|target| target.starts_with(&format!("{}/", mount.target)));
        if is_written || was_uploaded || has_mounts_inside {
            return None;
        }

        let files = read_small_tree(path)?;
        let sub_path = path.is_file().then(|| files[0].path.clone());
        let mut data = BTreeMap::new();
        let mut items = Vec::new();
        for (index, file) in files.into_iter().enumerate() {
            let key = Some(data_key(&file.path)).filter(|key| !data.contains_key(key));
            let key = key.unwrap_or(format!("{index}_{}", data_key(&file.path)));
            items.push(json!({"key": key, "path": file.path, "mode": file.is_executable.then_some(EXECUTABLE_MODE)}));
            data.insert(key, file.content);
        }

        let name = format!("{}-file-{}", self.owner.service?, name.display());
        let secret = self.owner.secret(&crate::load::unique_label(&name), &data);
        let volume = json!({"secret": {"secretName": name_of(&secret), "items": items}});
        if !self.mounts.copies.contains(&secret) {
            self.mounts.copies.push(secret);
        }
        self.attach(mount, &mount.target, volume, sub_path.as_deref());
        Some(())
    }
}
