//! The volumes that a container mounts, and the files that ConfigMaps and Secrets put there.

use std::collections::BTreeMap;
use std::path::Path;

use collect_btree::CollectBTree as _;
use k8s_openapi::api::core::v1::{ConfigMap, KeyToPath, Secret, Volume, VolumeMount};
use serde_json::json;

use super::context::{ContainerContext, PodContext};
use super::environment::{self, Key};
use crate::finding::Fix;
use crate::object::ObjectRef;

/// Maximum number of a container's mounts whose files are read.
const MAX_MOUNTS: usize = 16;

/// The mode of the files of a ConfigMap or Secret, unless the volume sets another.
const DEFAULT_MODE: i32 = 0o644;

#[derive(Clone, Copy)]
pub(super) struct Mount<'a> {
    pub(super) spec: &'a VolumeMount,
    pub(super) volume: &'a Volume,
}

impl std::fmt::Display for Mount<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "the volume {:?} at {}", self.spec.name, self.spec.mount_path)
    }
}

/// The ConfigMap or Secret of a volume.
pub(super) struct Source<'a> {
    pub(super) object: ObjectRef,
    pub(super) mode: i32,
    items: &'a [KeyToPath],
    volume: &'a Volume,
}

pub(super) struct File {
    pub(super) key: Key,
    /// It may be a Secret's, so it must not become part of a finding.
    pub(super) confidential_content: String,
}

impl<'a> Source<'a> {
    pub(super) fn of(pod: &PodContext, volume: &'a Volume) -> Option<Self> {
        let this = &pod.object.reference;
        let source = |object, mode: Option<i32>, items: &'a Option<Vec<KeyToPath>>| Self {
            object,
            mode: mode.unwrap_or(DEFAULT_MODE),
            items: items.as_deref().unwrap_or_default(),
            volume,
        };

        if let Some(it) = &volume.config_map {
            return Some(source(this.sibling::<ConfigMap>(&it.name), it.default_mode, &it.items));
        }
        let it = volume.secret.as_ref()?;
        Some(source(this.sibling::<Secret>(it.secret_name.as_ref()?), it.default_mode, &it.items))
    }

    /// Returns the files by their path in the volume, if the ConfigMap or Secret can be read.
    pub(super) fn files(&self, pod: &PodContext) -> Option<BTreeMap<String, File>> {
        let data = environment::data(&*pod.cluster.get(&self.object).found()?);

        let files = data.into_iter().filter_map(|(name, confidential_content)| {
            let path = match self.items {
                [] => name.clone(),
                items => items.iter().find(|item| item.key == name)?.path.clone(),
            };
            let key = Key { object: self.object.clone(), name };
            Some((path, File { key, confidential_content }))
        });
        Some(files.collect_map())
    }

    /// Returns the fix that adds the execute bits to the files.
    pub(super) fn make_executable(&self, pod: &PodContext) -> Fix {
        let mode = self.mode | ((self.mode & 0o444) >> 2);
        let field = if self.object.is::<Secret>() { "secret" } else { "configMap" };
        let patch = json!({"volumes": [{"name": self.volume.name, field: {"defaultMode": mode}}]});
        pod.owner.patch(format!("Set the volume's defaultMode to 0{mode:o}"), &patch)
    }
}

impl<'a> ContainerContext<'a> {
    pub(super) fn mounts(&self) -> impl Iterator<Item = Mount<'a>> + use<'a> {
        let volumes = self.pod.spec.volumes.as_deref().unwrap_or_default();
        self.spec.volume_mounts.iter().flatten().filter_map(move |spec| {
            Some(Mount { spec, volume: volumes.iter().find(|volume| volume.name == spec.name)? })
        })
    }

    /// Returns the innermost mount at or above a path.
    pub(super) fn mount_containing(&self, path: &str) -> Option<Mount<'a>> {
        let mounts =
            self.mounts().filter(|mount| Path::new(path).starts_with(&mount.spec.mount_path));
        mounts.max_by_key(|mount| mount.spec.mount_path.len())
    }

    /// Returns the files of ConfigMaps and Secrets by their path in the container.
    pub(super) fn files(&self) -> BTreeMap<String, File> {
        let mut all = BTreeMap::new();

        for mount in self.mounts().take(MAX_MOUNTS) {
            let files =
                Source::of(self.pod, mount.volume).and_then(|source| source.files(self.pod));
            let directory = mount.spec.mount_path.trim_end_matches('/');

            for (path, file) in files.unwrap_or_default() {
                match mount.spec.sub_path.as_deref().filter(|sub_path| !sub_path.is_empty()) {
                    None => all.insert(format!("{directory}/{path}"), file),
                    Some(sub_path) if sub_path == path => all.insert(directory.to_owned(), file),
                    Some(_) => None,
                };
            }
        }

        all
    }
}

/// Returns the last part of a path.
pub(super) fn file_name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path)
}
