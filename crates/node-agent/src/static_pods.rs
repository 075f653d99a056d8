//! Static pods: pods defined by manifest files, which run with or without the API server.
//!
//! Each has a mirror pod in the API server, which is recreated if it is deleted. A changed manifest
//! is a new pod with a new UID.
//!
//! Upstream: `pkg/kubelet/config/file.go` and `pkg/kubelet/pod/mirror_client.go`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{fs, io};

use apimachinery::canonical::canonicalize_keeping_lists;
use apimachinery::codec::yaml;
use apimachinery::schema;
use client::client::{Client, DeleteOptions};
use component_helpers::pod_defaults::default_pod;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, Pod, Toleration};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use parking_lot::Mutex;
use sha2::{Digest, Sha256};

use crate::pod::{name, namespace, uid};

/// How often the manifest directory is read.
pub(crate) const FILE_CHECK_PERIOD: Duration = Duration::from_secs(2);
const MIRROR_ANNOTATION: &str = "kubernetes.io/config.mirror";
const HASH_ANNOTATION: &str = "kubernetes.io/config.hash";
const SOURCE_ANNOTATION: &str = "kubernetes.io/config.source";
const MAX_MANIFEST_BYTES: u64 = 1 << 20;

/// Returns whether a pod is the mirror of a static pod.
pub(crate) fn is_mirror(pod: &Pod) -> bool {
    static_pod_uid(pod).is_some()
}

/// Returns whether a pod comes from a manifest file. One from the API server can only pretend to.
pub(crate) fn is_static(pod: &Pod) -> bool {
    annotation(pod, SOURCE_ANNOTATION).is_some_and(|source| source == "file")
}

/// Returns the UID of the static pod that a mirror pod represents.
pub(crate) fn static_pod_uid(pod: &Pod) -> Option<&str> {
    annotation(pod, MIRROR_ANNOTATION).map(String::as_str)
}

/// The static pods from one manifest directory.
pub(crate) struct StaticPods {
    dir: Option<PathBuf>,
    node: String,
    /// When the agent started.
    agent_started_at: Timestamp,
    pods: Mutex<BTreeMap<PathBuf, Arc<Pod>>>,
    /// Whether the directory and all its files have been read at least once. Until then, a previous
    /// agent may have started static pods that are not in `pods`.
    is_complete: AtomicBool,
}

/// An API write that brings the mirror pods in line with the static pods.
#[derive(Debug, PartialEq)]
enum MirrorAction {
    Create(Box<Pod>),
    Delete { namespace: String, name: String, uid: String },
}

/// A static pod and its counterpart in the API server.
pub(crate) struct MirroredPod {
    /// The pod from the manifest, with the status of its mirror.
    pub(crate) pod: Arc<Pod>,
    /// The mirror pod, if it exists.
    pub(crate) mirror: Option<Arc<Pod>>,
}

impl StaticPods {
    /// Loads the static pods in `dir`. `None` disables static pods.
    pub(crate) fn new(dir: Option<PathBuf>, node: &str, agent_started_at: Timestamp) -> Self {
        let node = node.to_owned();
        let is_complete = AtomicBool::new(dir.is_none());

        let static_pods = Self { dir, node, agent_started_at, pods: Mutex::default(), is_complete };
        static_pods.reload();

        static_pods
    }

    /// Returns whether a manifest directory is configured.
    pub(crate) fn is_enabled(&self) -> bool {
        self.dir.is_some()
    }

    /// Rereads the directory and returns whether the pods changed. An invalid or unreadable file keeps
    /// its last valid pod, and an unreadable directory keeps all pods.
    pub(crate) fn reload(&self) -> bool {
        let Some(dir) = &self.dir else { return false };

        let listed: io::Result<Vec<PathBuf>> =
            fs::read_dir(dir).and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect());

        let mut paths = match listed {
            Ok(paths) => paths,
            // As in the kubelet, a missing directory has no pods.
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            Err(error) => {
                let dir = dir.display();
                tracing::warn!(%dir, %error, "failed to read the static pod directory");
                return false;
            }
        };

        let is_hidden = |path: &PathBuf| {
            path.file_name().is_some_and(|name| name.to_string_lossy().starts_with('.'))
        };

        let may_be_file = |path: &PathBuf| match fs::metadata(path) {
            Ok(metadata) => metadata.is_file(),
            Err(error) => error.kind() != io::ErrorKind::NotFound,
        };

        paths.retain(|path| may_be_file(path) && !is_hidden(path));
        let mut loaded = BTreeMap::new();
        let mut is_complete = true;
        for path in paths {
            match self.parse_manifest(&path) {
                Ok(pod) => drop(loaded.insert(path, Arc::new(pod))),
                Err(error) => {
                    is_complete &= !error.is::<io::Error>();
                    loaded
                        .extend(self.pods.lock().get(&path).map(|old| (path.clone(), old.clone())));
                    let path = path.display();
                    tracing::warn!(%path, error = format!("{error:#}"), "ignoring invalid static pod manifest");
                }
            }
        }

        let mut pods = self.pods.lock();
        let changed = !loaded.values().map(|pod| uid(pod)).eq(pods.values().map(|pod| uid(pod)));
        *pods = loaded;
        self.is_complete.fetch_or(is_complete, Ordering::SeqCst);
        changed
    }

    /// Parses a manifest and applies the static pod defaults: name suffix, UID, annotations and
    /// toleration.
    fn parse_manifest(&self, path: &Path) -> anyhow::Result<Pod> {
        anyhow::ensure!(fs::metadata(path)?.len() <= MAX_MANIFEST_BYTES, "the file is too large");
        let bytes = apimachinery::text::read_file(path)?.into_bytes();

        // The YAML parser also accepts JSON.
        let pod_type = schema::find_type("io.k8s.api.core.v1.Pod").expect("Pod is a built-in type");
        let decoded = yaml::decode(&bytes, pod_type);
        let mut value = decoded.map_err(|error| anyhow::anyhow!(error.message()))?.value;
        default_pod(&mut value);
        canonicalize_keeping_lists(&mut value, pod_type);

        let mut json = Vec::new();
        value.write_to(&mut json);

        let mut pod: Pod = client::json::from_slice(&json)?;
        anyhow::ensure!(!name(&pod).is_empty(), "metadata.name is required");
        anyhow::ensure!(pod.spec.is_some(), "spec is required");

        // The UID is a hash of the node, path and contents, so any edit yields a new pod.
        let seed = format!("{} {}", self.node, path.display());
        let hash = Sha256::new_with_prefix(seed).chain_update(&bytes).finalize();
        let hash = hex::encode(&hash[..16]);
        let meta = &mut pod.metadata;
        meta.name = meta.name.take().map(|name| format!("{name}-{}", self.node));
        meta.namespace.get_or_insert_with(|| "default".to_owned());

        let annotations = meta.annotations.get_or_insert_default();
        annotations.insert(HASH_ANNOTATION.to_owned(), hash.clone());
        annotations.insert(SOURCE_ANNOTATION.to_owned(), "file".to_owned());
        meta.uid = Some(hash);

        if let Some(spec) = &mut pod.spec {
            spec.node_name = Some(self.node.clone());
            let effect = Some("NoExecute".to_owned());
            let operator = Some("Exists".to_owned());
            let no_execute_toleration = Toleration { effect, operator, ..Toleration::default() };
            spec.tolerations.get_or_insert_default().push(no_execute_toleration);
        }

        Ok(pod)
    }

    /// Returns each static pod with its mirror pod, if any. The pod takes its status from the
    /// mirror.
    pub(crate) fn pods_with_mirrors(&self, api_pods: &[Arc<Pod>]) -> Vec<MirroredPod> {
        let desired = self.pods.lock().clone();
        let with_mirror = desired.into_values().map(|pod| {
            let mirror = api_pods
                .iter()
                .find(|mirror| is_mirror_of(mirror, &pod, self.agent_started_at))
                .cloned();

            let Some(mirror) = mirror else { return MirroredPod { pod, mirror: None } };
            let mut pod = (*pod).clone();
            pod.status.clone_from(&mirror.status);
            pod.metadata.resource_version.clone_from(&mirror.metadata.resource_version);
            pod.metadata.generation = mirror.metadata.generation;

            MirroredPod { pod: Arc::new(pod), mirror: Some(mirror) }
        });

        with_mirror.collect()
    }

    /// Returns whether there is a static pod with this UID.
    pub(crate) fn contains(&self, pod_uid: &str) -> bool {
        self.pods.lock().values().any(|pod| uid(pod) == pod_uid)
    }

    /// Like `contains`, but also true if the UID may come from a manifest that could not be read.
    pub(crate) fn may_contain(&self, pod_uid: &str) -> bool {
        // The UIDs that the API server assigns have hyphens.
        let is_hash = pod_uid.bytes().all(|byte| byte.is_ascii_hexdigit());
        (is_hash && !self.is_complete.load(Ordering::SeqCst)) || self.contains(pod_uid)
    }

    /// Creates missing mirror pods and deletes outdated ones.
    pub(crate) async fn sync_mirror_pods(
        &self,
        client: &Client,
        api_pods: &[Arc<Pod>],
        node: Option<&Node>,
    ) {
        let Some(node) = node else { return };
        let desired: Vec<_> = self.pods.lock().values().cloned().collect();
        for action in plan_mirror_actions(&desired, api_pods, node, self.agent_started_at) {
            let result = match action {
                MirrorAction::Create(pod) => client.create::<Pod>(&pod).await.map(drop),
                MirrorAction::Delete { namespace, name, uid } => {
                    // The manifest may be one of those that could not be read.
                    let is_known = desired.iter().any(|pod| crate::pod::name(pod) == name);
                    if !is_known && !self.is_complete.load(Ordering::SeqCst) {
                        continue;
                    }

                    let options = DeleteOptions {
                        uid,
                        grace_period_seconds: Some(0),
                        ..DeleteOptions::default()
                    };
                    client.delete::<Pod>(&namespace, &name, options).await.map(drop)
                }
            };

            match result {
                // The informer will catch up shortly.
                Err(error) if error.is_already_exists() || error.is_not_found() => {}
                Err(error) => tracing::info!(%error, "failed to sync mirror pod"),
                Ok(()) => {}
            }
        }
    }
}

fn annotation<'a>(pod: &'a Pod, key: &str) -> Option<&'a String> {
    pod.metadata.annotations.as_ref()?.get(key)
}

/// Returns whether `mirror` represents this version of `pod`. A mirror that a previous agent
/// terminated, such as during a node shutdown, does not, so that the pod starts again.
fn is_mirror_of(mirror: &Pod, pod: &Pod, agent_started_at: Timestamp) -> bool {
    let was_terminated = crate::pod::sync::has_terminal_phase(mirror)
        && mirror.status.as_ref().is_some_and(|status| status.reason.is_some())
        && mirror
            .metadata
            .creation_timestamp
            .as_ref()
            .is_some_and(|created| created.0.as_second() < agent_started_at.as_second());

    !was_terminated
        && (name(mirror), namespace(mirror)) == (name(pod), namespace(pod))
        && annotation(mirror, MIRROR_ANNOTATION) == annotation(pod, HASH_ANNOTATION)
        && mirror.metadata.deletion_timestamp.is_none()
}

/// Returns the writes that delete outdated mirror pods and create missing ones. A mirror is created
/// only once its name is free.
fn plan_mirror_actions(
    desired: &[Arc<Pod>],
    api_pods: &[Arc<Pod>],
    node: &Node,
    agent_started_at: Timestamp,
) -> Vec<MirrorAction> {
    let mirrors = || api_pods.iter().filter(|pod| is_mirror(pod));
    let stale = mirrors()
        .filter(|mirror| !desired.iter().any(|pod| is_mirror_of(mirror, pod, agent_started_at)));

    let deletes = stale.map(|mirror| MirrorAction::Delete {
        namespace: namespace(mirror).to_owned(),
        name: name(mirror).to_owned(),
        uid: uid(mirror).to_owned(),
    });

    let name_in_use = |pod: &Pod| {
        api_pods.iter().any(|other| (name(other), namespace(other)) == (name(pod), namespace(pod)))
    };

    let creates = desired.iter().filter(|pod| !name_in_use(pod)).map(|pod| {
        let mut mirror = (**pod).clone();
        let meta = &mut mirror.metadata;
        let annotations: &mut BTreeMap<String, String> = meta.annotations.get_or_insert_default();
        annotations.insert(MIRROR_ANNOTATION.to_owned(), uid(pod).to_owned());
        meta.uid = None;

        meta.owner_references = Some(vec![OwnerReference {
            api_version: "v1".to_owned(),
            kind: "Node".to_owned(),
            name: node.metadata.name.clone().unwrap_or_default(),
            uid: node.metadata.uid.clone().unwrap_or_default(),
            controller: Some(true),
            ..OwnerReference::default()
        }]);

        MirrorAction::Create(Box::new(mirror))
    });

    deletes.chain(creates).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MANIFEST: &str = "apiVersion: v1\nkind: Pod\nmetadata: {name: web}\nspec:\n  containers:\n  \
        - {name: c, image: x}\n";

    #[test]
    fn unreadable_directory_keeps_its_static_pods() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("manifests");
        fs::create_dir(&dir).unwrap();
        fs::write(dir.join("web.yaml"), MANIFEST).unwrap();
        let static_pods = StaticPods::new(Some(dir.to_path_buf()), "n1", Timestamp::MAX);

        // Unlike missing permissions, a symlink loop also stops root.
        fs::remove_dir_all(&dir).unwrap();
        std::os::unix::fs::symlink(&dir, &dir).unwrap();
        assert!(!static_pods.reload());
        assert_eq!(static_pods.pods_with_mirrors(&[]).len(), 1);

        fs::remove_file(&dir).unwrap();
        assert!(static_pods.reload());
        assert!(static_pods.pods_with_mirrors(&[]).is_empty());
    }

    #[test]
    fn static_pods_are_not_orphans_until_all_manifests_were_read() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("manifests");
        let file = dir.join("web.yaml");
        let running = "0123456789abcdef0123456789abcdef";

        std::os::unix::fs::symlink(&dir, &dir).unwrap();
        let static_pods = StaticPods::new(Some(dir.to_path_buf()), "n1", Timestamp::MAX);
        assert!(static_pods.may_contain(running));
        assert!(!static_pods.may_contain("01234567-89ab-cdef-0123-456789abcdef"));

        fs::remove_file(&dir).unwrap();
        fs::create_dir(&dir).unwrap();
        std::os::unix::fs::symlink(&file, &file).unwrap();
        static_pods.reload();
        assert!(static_pods.may_contain(running));

        fs::remove_file(&file).unwrap();
        static_pods.reload();
        assert!(!static_pods.may_contain(running));
    }

    #[test]
    fn manifests_become_static_pods_with_mirrors() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("web.yaml"), MANIFEST).unwrap();
        fs::write(dir.path().join(".hidden"), MANIFEST).unwrap();
        fs::write(dir.path().join("odd.yaml"), "{").unwrap();
        let static_pods = StaticPods::new(Some(dir.path().to_owned()), "n1", Timestamp::MAX);
        let MirroredPod { pod, mirror } = static_pods.pods_with_mirrors(&[]).remove(0);
        assert_eq!((name(&pod), namespace(&pod), mirror), ("web-n1", "default", None));
        assert!(crate::pod::eviction::is_static(&pod));
        assert_eq!(pod.spec.as_ref().unwrap().restart_policy.as_deref(), Some("Always"));
        assert!(
            static_pods.contains(uid(&pod)) && !static_pods.reload(),
            "an unchanged manifest should keep its UID"
        );

        let node = Node::default();
        let desired = static_pods.pods.lock().values().cloned().collect::<Vec<_>>();
        let [MirrorAction::Create(mirror)] =
            &plan_mirror_actions(&desired, &[], &node, Timestamp::MAX)[..]
        else {
            panic!("expected one mirror pod to be created")
        };
        let mirror = Arc::new((**mirror).clone());
        assert_eq!(
            plan_mirror_actions(&desired, std::slice::from_ref(&mirror), &node, Timestamp::MAX),
            []
        );
        assert_eq!(
            static_pods.pods_with_mirrors(std::slice::from_ref(&mirror))[0].mirror,
            Some(mirror.clone())
        );

        fs::write(dir.path().join("web.yaml"), format!("{MANIFEST}  hostNetwork: true\n")).unwrap();
        assert!(static_pods.reload());
        let desired = static_pods.pods.lock().values().cloned().collect::<Vec<_>>();
        let old = plan_mirror_actions(&desired, &[mirror], &node, Timestamp::MAX);
        assert!(
            matches!(&old[..], [MirrorAction::Delete { name, .. }] if name == "web-n1"),
            "{old:?}"
        );
    }
}
