//! Pods that the node runs by itself, from the files of a directory, API server or not.
//!
//! The API server shows them by mirrors, which are made here, and made anew when somebody deletes them. A file that
//! changes is another pod.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use api::catalog::{Catalog, Resource};
use apimachinery::codec::yaml;
use client::client::{Client, Delete};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, Pod, Toleration};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use parking_lot::Mutex;
use sha2::{Digest, Sha256};

use crate::pod::{name, namespace, uid};

/// How often the directory is read.
pub(crate) const PERIOD: Duration = Duration::from_secs(2);
const MIRROR: &str = "kubernetes.io/config.mirror";
const HASH: &str = "kubernetes.io/config.hash";
const SOURCE: &str = "kubernetes.io/config.source";
const FILE_BYTES_MAX: u64 = 1 << 20;

/// Whether a pod of the API server only shows one that a node runs by itself.
pub(crate) fn is_mirror(pod: &Pod) -> bool {
    mirrored(pod).is_some()
}

/// The uid of the pod that it shows.
pub(crate) fn mirrored(pod: &Pod) -> Option<&str> {
    note(pod, MIRROR).map(String::as_str)
}

/// The pods of a directory.
pub(crate) struct Statics {
    dir: PathBuf,
    node: String,
    resource: Option<Arc<Resource>>,
    /// When the agent has started.
    began: Timestamp,
    pods: Mutex<BTreeMap<PathBuf, Arc<Pod>>>,
}

/// What is to be done so that the API server shows the node's own pods.
#[derive(Debug, PartialEq)]
enum Step {
    Create(Box<Pod>),
    Delete { namespace: String, name: String, uid: String },
}

impl Statics {
    /// The pods in `dir`, which is none where its name is empty.
    pub(crate) fn new(dir: &str, node: &str, began: Timestamp) -> Self {
        let resource =
            (!dir.is_empty()).then(|| Catalog::builtin().find("", "v1", "pods").cloned());
        let (dir, node) = (PathBuf::from(dir), node.to_owned());
        let statics =
            Self { dir, node, resource: resource.flatten(), began, pods: Mutex::default() };
        statics.read();
        statics
    }

    /// Whether there is a directory.
    pub(crate) fn is_wanted(&self) -> bool {
        self.resource.is_some()
    }

    /// Reads the directory; true when it holds other pods than before. A file that cannot be read stands for what it was.
    pub(crate) fn read(&self) -> bool {
        let Some(resource) = &self.resource else { return false };
        let entries = fs::read_dir(&self.dir).into_iter().flatten().flatten();
        let mut paths: Vec<PathBuf> = entries.map(|entry| entry.path()).collect();
        let hidden = |path: &PathBuf| {
            path.file_name().is_some_and(|name| name.to_string_lossy().starts_with('.'))
        };
        paths.retain(|path| path.is_file() && !hidden(path));
        let mut found = BTreeMap::new();
        for path in paths {
            match self.pod(resource, &path) {
                Ok(pod) => drop(found.insert(path, Arc::new(pod))),
                Err(error) => {
                    found
                        .extend(self.pods.lock().get(&path).map(|old| (path.clone(), old.clone())));
                    let path = path.display();
                    tracing::warn!(%path, error = format!("{error:#}"), "not a pod");
                }
            }
        }
        let mut pods = self.pods.lock();
        let changed = !found.values().map(|pod| uid(pod)).eq(pods.values().map(|pod| uid(pod)));
        *pods = found;
        changed
    }

    fn pod(&self, resource: &Resource, path: &Path) -> anyhow::Result<Pod> {
        anyhow::ensure!(fs::metadata(path)?.len() <= FILE_BYTES_MAX, "the file is too large");
        let bytes = fs::read(path)?;
        // JSON is YAML as well.
        let decoded = yaml::decode(&bytes, &resource.schema);
        let mut value = decoded.map_err(|error| anyhow::anyhow!(error.message()))?.value;
        api::defaults::apply(&mut value, resource);
        let mut json = Vec::new();
        value.write_to(&mut json);
        let mut pod: Pod = serde_json::from_slice(&json)?;
        anyhow::ensure!(!name(&pod).is_empty(), "it has no name");
        anyhow::ensure!(pod.spec.is_some(), "it has no spec");
        let seed = format!("{} {}", self.node, path.display());
        let hash = Sha256::new_with_prefix(seed).chain_update(&bytes).finalize();
        let hash: String = hash.iter().take(16).map(|byte| format!("{byte:02x}")).collect();
        let meta = &mut pod.metadata;
        meta.name = meta.name.take().map(|name| format!("{name}-{}", self.node));
        meta.namespace.get_or_insert_with(|| "default".to_owned());
        let notes = meta.annotations.get_or_insert_default();
        notes.insert(HASH.to_owned(), hash.clone());
        notes.insert(SOURCE.to_owned(), "file".to_owned());
        meta.uid = Some(hash);
        if let Some(spec) = &mut pod.spec {
            spec.node_name = Some(self.node.clone());
            let (effect, operator) = (Some("NoExecute".to_owned()), Some("Exists".to_owned()));
            let stays = Toleration { effect, operator, ..Toleration::default() };
            spec.tolerations.get_or_insert_default().push(stays);
        }
        Ok(pod)
    }

    /// The node's own pods, each with its mirror where there is one, whose status it has.
    pub(crate) fn pods(&self, there: &[Arc<Pod>]) -> Vec<(Arc<Pod>, Option<Arc<Pod>>)> {
        let own = self.pods.lock().clone();
        let with_mirror = own.into_values().map(|pod| {
            let mirror = there.iter().find(|mirror| shows(mirror, &pod, self.began)).cloned();
            let Some(mirror) = mirror else { return (pod, None) };
            let mut pod = (*pod).clone();
            pod.status.clone_from(&mirror.status);
            pod.metadata.resource_version.clone_from(&mirror.metadata.resource_version);
            pod.metadata.generation = mirror.metadata.generation;
            (Arc::new(pod), Some(mirror))
        });
        with_mirror.collect()
    }

    /// Whether a pod of this uid is one of them.
    pub(crate) fn has(&self, wanted: &str) -> bool {
        self.pods.lock().values().any(|pod| uid(pod) == wanted)
    }

    /// Makes the API server show them, and nothing that is no more.
    pub(crate) async fn mirror(&self, client: &Client, there: &[Arc<Pod>], node: Option<&Node>) {
        let Some(node) = node else { return };
        let own: Vec<_> = self.pods.lock().values().cloned().collect();
        for step in steps(&own, there, node, self.began) {
            let done = match step {
                Step::Create(pod) => client.create::<Pod>(&pod).await.map(drop),
                Step::Delete { namespace, name, uid } => {
                    let how = Delete { uid, grace_period_s: Some(0), ..Delete::default() };
                    client.delete::<Pod>(&namespace, &name, how).await.map(drop)
                }
            };
            match done {
                // The cache will show it in a moment.
                Err(error) if error.is_already_exists() || error.is_not_found() => {}
                Err(error) => tracing::info!(%error, "a static pod is not shown yet"),
                Ok(()) => {}
            }
        }
    }
}

fn note<'a>(pod: &'a Pod, key: &str) -> Option<&'a String> {
    pod.metadata.annotations.as_ref()?.get(key)
}

/// Whether a mirror shows this very pod. One that an earlier agent has ended, as at a shutdown, is begun anew.
fn shows(mirror: &Pod, pod: &Pod, began: Timestamp) -> bool {
    let is_over = crate::pod::sync::ended(mirror)
        && mirror.status.as_ref().is_some_and(|status| status.reason.is_some())
        && mirror
            .metadata
            .creation_timestamp
            .as_ref()
            .is_some_and(|made| made.0.as_second() < began.as_second());
    !is_over
        && (name(mirror), namespace(mirror)) == (name(pod), namespace(pod))
        && note(mirror, MIRROR) == note(pod, HASH)
        && mirror.metadata.deletion_timestamp.is_none()
}

fn steps(own: &[Arc<Pod>], there: &[Arc<Pod>], node: &Node, began: Timestamp) -> Vec<Step> {
    let mirrors = || there.iter().filter(|pod| is_mirror(pod));
    let stale = mirrors().filter(|mirror| !own.iter().any(|pod| shows(mirror, pod, began)));
    let deletes = stale.map(|mirror| Step::Delete {
        namespace: namespace(mirror).to_owned(),
        name: name(mirror).to_owned(),
        uid: uid(mirror).to_owned(),
    });
    let taken = |pod: &Pod| {
        there.iter().any(|other| (name(other), namespace(other)) == (name(pod), namespace(pod)))
    };
    let creates = own.iter().filter(|pod| !taken(pod)).map(|pod| {
        let mut mirror = (**pod).clone();
        let meta = &mut mirror.metadata;
        let notes: &mut BTreeMap<String, String> = meta.annotations.get_or_insert_default();
        notes.insert(MIRROR.to_owned(), uid(pod).to_owned());
        meta.uid = None;
        meta.owner_references = Some(vec![OwnerReference {
            api_version: "v1".to_owned(),
            kind: "Node".to_owned(),
            name: node.metadata.name.clone().unwrap_or_default(),
            uid: node.metadata.uid.clone().unwrap_or_default(),
            controller: Some(true),
            ..OwnerReference::default()
        }]);
        Step::Create(Box::new(mirror))
    });
    deletes.chain(creates).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = "apiVersion: v1\nkind: Pod\nmetadata: {name: web}\nspec:\n  containers:\n  \
        - {name: c, image: x}\n";

    #[test]
    fn files_are_pods_that_the_api_server_shows() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("web.yaml"), FILE).unwrap();
        fs::write(dir.path().join(".hidden"), FILE).unwrap();
        fs::write(dir.path().join("odd.yaml"), "{").unwrap();
        let statics = Statics::new(dir.path().to_str().unwrap(), "n1", Timestamp::MAX);
        let (pod, mirror) = statics.pods(&[]).remove(0);
        assert_eq!((name(&pod), namespace(&pod), mirror), ("web-n1", "default", None));
        assert_eq!(pod.spec.as_ref().unwrap().restart_policy.as_deref(), Some("Always"));
        assert!(statics.has(uid(&pod)) && !statics.read(), "the same file is the same pod");

        let node = Node::default();
        let own = statics.pods.lock().values().cloned().collect::<Vec<_>>();
        let [Step::Create(mirror)] = &steps(&own, &[], &node, Timestamp::MAX)[..] else {
            panic!("one mirror")
        };
        let mirror = Arc::new((**mirror).clone());
        assert_eq!(steps(&own, std::slice::from_ref(&mirror), &node, Timestamp::MAX), []);
        assert_eq!(statics.pods(std::slice::from_ref(&mirror))[0].1, Some(mirror.clone()));

        fs::write(dir.path().join("web.yaml"), format!("{FILE}  hostNetwork: true\n")).unwrap();
        assert!(statics.read());
        let own = statics.pods.lock().values().cloned().collect::<Vec<_>>();
        let old = steps(&own, &[mirror], &node, Timestamp::MAX);
        assert!(matches!(&old[..], [Step::Delete { name, .. }] if name == "web-n1"), "{old:?}");
    }
}
