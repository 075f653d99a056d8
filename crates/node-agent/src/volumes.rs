//! The volumes of pods on this node: made, kept up to date, mounted, removed.
//!
//! What is in a volume is decided in `fill`, how it changes at once is `atomic`. A pod's volumes are
//! below `<root>/<uid>/volumes`, under the names the kubelet gives them.

pub mod atomic_writer;
mod cluster_trust_bundle;
pub mod csi;
mod expand;
mod image;
mod nfs;
pub(crate) mod object_cache;
pub mod projected;
mod pvc;
pub mod quota;
pub mod reclaim;
pub(crate) mod stats;
mod subpath;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::os::unix::fs::{DirBuilderExt, FileTypeExt, PermissionsExt, chown};
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use client::{Client, Key, Recorder};
use daemon::{Clock, Context, Tasks};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::authentication::v1::{BoundObjectReference, TokenRequest, TokenRequestSpec};
use k8s_openapi::api::core::v1::{
    Container, ObjectReference, Pod, ServiceAccount, ServiceAccountTokenProjection, Volume,
    VolumeDevice, VolumeMount,
};
use nix::mount::{MsFlags, mount};
use parking_lot::Mutex;
use tonic::transport::Channel;

use crate::pod::env::{self, Sources};
use crate::pod::limits::SetupError;
use crate::pod::runtime_config::{Device, Mount, NodeFacts, Propagation, recursive};
use crate::pod::{Waiting, name, namespace, uid};
use crate::runtime::containerd::process::unmount_below;
use csi::registry::Drivers;
use projected::{Kind, Medium, Tokens, fs_group};
use quota::ProjectionQuota;
pub use subpath::env_files;

/// Where images are mounted, below a pod's directory.
const IMAGES: &str = "volumes/kubernetes.io~image";
/// Notes which volumes were given to a pod's group, below its directory.
const GIVEN: &str = "given";
/// Where subpaths are mounted, as `<container>/<number>` below this, below a pod's directory.
pub(crate) const SUB_PATHS: &str = "volume-subpaths";
const TOKEN_SECONDS: i64 = 3600;
/// A token is replaced once it is this old, however long it lives.
const TOKEN_AGE_MOST: SignedDuration = SignedDuration::from_hours(24);

/// A token, and when it is to be replaced.
#[derive(Clone, Debug)]
struct Token {
    text: Vec<u8>,
    until: Timestamp,
    expires: Timestamp,
}

/// What is behind a claim, as a pod has it.
#[derive(Clone, Debug)]
struct Claimed {
    path: PathBuf,
    /// How large it was last, where it may grow while the pod has it.
    bytes: Option<i64>,
}

/// The volumes of all pods of this node. Clones share them.
#[derive(Clone, Debug)]
pub struct Volumes {
    root: PathBuf,
    client: Client,
    channel: Channel,
    drivers: Arc<Drivers>,
    /// The node's name.
    node: String,
    clock: Clock,
    tasks: Tasks,
    /// Tokens by pod uid, then by volume and path.
    tokens: Arc<Mutex<HashMap<String, HashMap<String, Token>>>>,
    /// Volumes behind claims, by pod uid and volume: what is mounted stays, and needs no API server.
    claimed: Arc<Mutex<HashMap<String, HashMap<String, Claimed>>>>,
    /// Held while volumes are measured: a file server that does not answer is to cost one thread.
    measuring: Arc<tokio::sync::Mutex<()>>,
    /// Who tells of volumes that grow.
    pub(crate) events: Option<Recorder>,
}

/// The ConfigMaps and Secrets that a pod's variables and volumes refer to, optional or not.
#[must_use]
pub fn needs(pod: &Pod) -> (BTreeSet<String>, BTreeSet<String>) {
    let ((mut config_maps, mut secrets), of_env) = (mounted(pod), env::needs(pod));
    config_maps.extend(of_env.config_maps);
    secrets.extend(of_env.secrets);
    (config_maps, secrets)
}

/// Those of them that its volumes are made from.
#[must_use]
pub fn mounted(pod: &Pod) -> (BTreeSet<String>, BTreeSet<String>) {
    let (mut config_maps, mut secrets) = (BTreeSet::new(), BTreeSet::new());
    for volume in pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten()) {
        config_maps.extend(volume.config_map.iter().map(|v| v.name.clone()));
        secrets.extend(volume.secret.iter().filter_map(|v| v.secret_name.clone()));
        for source in volume.projected.iter().flat_map(|p| p.sources.iter().flatten()) {
            config_maps.extend(source.config_map.iter().map(|v| v.name.clone()));
            secrets.extend(source.secret.iter().map(|v| v.name.clone()));
        }
    }
    (config_maps, secrets)
}

/// Whether a pod has volumes that follow changes in the cluster.
#[must_use]
pub fn changes(pod: &Pod) -> bool {
    is_polled(pod) || pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten()).any(is_given)
}

/// Whether it has some of whose changes no watch tells: claims that grow, drivers that publish anew, trust bundles.
#[must_use]
pub fn is_polled(pod: &Pod) -> bool {
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    let claims = |v: &Volume| v.persistent_volume_claim.is_some() || v.ephemeral.is_some();
    volumes
        .into_iter()
        .any(|v| v.csi.is_some() || claims(v) || projected::bundles(v).next().is_some())
}

/// Whether a volume's files come from the cluster; such volumes are mounted read-only.
pub(crate) fn is_given(volume: &Volume) -> bool {
    volume.config_map.is_some()
        || volume.secret.is_some()
        || volume.projected.is_some()
        || volume.downward_api.is_some()
}

impl Volumes {
    /// Volumes of the node called `node`, below `root`, with tokens fetched through `client`, images of the containerd behind
    /// `channel`, and what `drivers` mount.
    #[must_use]
    pub fn new(
        root: PathBuf,
        client: Client,
        channel: Channel,
        drivers: Arc<Drivers>,
        node: &str,
        ctx: &Context,
    ) -> Self {
        let (clock, tasks) = (ctx.clock.clone(), ctx.tasks.clone());
        let (node, tokens, claimed) = (node.to_owned(), Arc::default(), Arc::default());
        Self {
            root,
            client,
            channel,
            drivers,
            node,
            clock,
            tasks,
            tokens,
            claimed,
            measuring: Arc::default(),
            events: None,
        }
    }

    fn say(&self, about: ObjectReference, severity: &'static str, reason: &str, text: &str) {
        if let Some(events) = &self.events {
            events.record(about, severity, reason, text);
        }
    }

    /// Returns when other volumes of storage drivers are in use than before.
    pub(crate) async fn changed(&self) {
        self.drivers.changed.notified().await;
    }

    /// Returns when a plugin has joined that pods may have waited for.
    pub(crate) async fn joined(&self) {
        self.drivers.joined.notified().await;
    }

    /// The directory of a pod.
    #[must_use]
    pub fn dir(&self, uid: &str) -> PathBuf {
        self.root.join(uid)
    }

    /// Makes a pod's volumes, or brings them up to date; returns where each is.
    ///
    /// # Errors
    /// Which volume failed and why, as `FailedMount` events say it.
    pub async fn prepare(
        &self,
        pod: &Pod,
        node: &NodeFacts,
        sources: &Sources,
    ) -> Result<BTreeMap<String, PathBuf>, SetupError> {
        let mut quota = self.projection_quota(pod, sources);
        let (mut made, mut failed) = (BTreeMap::new(), None);
        for volume in pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten()) {
            if volume.image.is_some() {
                continue; // there once it is pulled, for the first container that mounts it
            }
            let name = &volume.name;
            match self.prepare_one(pod, volume, node, sources, &mut quota).await {
                Ok(path) => drop(made.insert(name.clone(), path)),
                // Charts declare volumes that they mount only on some condition.
                Err(error) if !crate::pod::uses_volume(pod, name) => {
                    tracing::debug!(name, %error, "unused volume")
                }
                Err(error) => {
                    // Those after it, a token's among them, are still looked after.
                    failed.get_or_insert(match error {
                        SetupError::TooLarge(_) => error,
                        SetupError::Failed(error) => {
                            format!("MountVolume.SetUp failed for volume {name:?} : {error}").into()
                        }
                    });
                }
            }
        }
        failed.map_or(Ok(made), Err)
    }

    /// Returns the pod's quota, with the files counted that its volumes already have.
    fn projection_quota(&self, pod: &Pod, sources: &Sources) -> ProjectionQuota {
        let mut quota = ProjectionQuota::new(sources.referenced_bytes);
        let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
        for volume in volumes.filter(|volume| is_given(volume)) {
            if let Some(dir) = self.filled(pod, volume) {
                quota.count_existing(&volume.name, &dir);
            }
        }
        quota
    }

    async fn prepare_one(
        &self,
        pod: &Pod,
        volume: &Volume,
        node: &NodeFacts,
        sources: &Sources,
        quota: &mut ProjectionQuota,
    ) -> Result<PathBuf, SetupError> {
        if let Some(claim) = pvc::named(pod, volume) {
            return Ok(self.claimed(pod, volume, &claim).await?);
        }
        if let Some(source) = &volume.nfs {
            return Ok(self.share(pod, &volume.name, source, &[]).await?);
        }
        if let Some(source) = csi::Source::inline(pod, volume) {
            return Ok(self.or_as_before(pod, volume, self.publish(pod, &source).await)?);
        }
        let tokens = self.tokens(pod, volume).await.map_err(SetupError::from);
        match tokens.and_then(|tokens| projected::kind(pod, volume, node, sources, &tokens, quota))
        {
            Ok(Kind::Host { path, of }) => Ok(self.or_as_before(
                pod,
                volume,
                host_path(&path, &of).map_err(|e| e.to_string()),
            )?),
            Ok(kind) => Ok(self.make(pod, volume, kind).map_err(|error| error.to_string())?),
            // It keeps what it has.
            Err(error) => {
                tracing::debug!(pod = uid(pod), volume = volume.name, %error, "not filled");
                let dir = self.filled(pod, volume);
                if dir.is_some() && matches!(error, SetupError::TooLarge(_)) {
                    let message = format!("The volume is not updated: {error}");
                    self.say(client::plan::reference(pod), "Warning", "FailedMount", &message);
                }
                dir.ok_or(error)
            }
        }
    }

    /// A volume that is none of ours stays where it was if it fails later: containers can still start again.
    fn or_as_before(
        &self,
        pod: &Pod,
        volume: &Volume,
        now: Result<PathBuf, String>,
    ) -> Result<PathBuf, String> {
        let mut all = self.claimed.lock();
        let had = all.entry(uid(pod).to_owned()).or_default();
        let path =
            now.or_else(|error| had.get(&volume.name).map(|had| had.path.clone()).ok_or(error))?;
        had.insert(volume.name.clone(), Claimed { path: path.clone(), bytes: None });
        Ok(path)
    }

    /// Where a volume is that has got its files before.
    fn filled(&self, pod: &Pod, volume: &Volume) -> Option<PathBuf> {
        let kinds = fs::read_dir(self.dir(uid(pod)).join("volumes")).ok()?.flatten();
        kinds.map(|kind| kind.path().join(&volume.name)).find(|dir| atomic_writer::is_filled(dir))
    }

    /// Mounts an image that the node has as a volume; returns where.
    ///
    /// # Errors
    /// When it cannot be unpacked or mounted.
    pub async fn image(&self, pod: &Pod, volume: &str, image: &str) -> Result<PathBuf, String> {
        let dir = self.dir(uid(pod)).join(IMAGES).join(volume);
        let shown = async {
            fs::create_dir_all(&dir)?;
            if !is_mounted(&dir)? {
                image::show(&self.channel, image, &view(uid(pod), volume), &dir).await?;
            }
            anyhow::Ok(())
        };
        let failed = |error| format!("MountVolume.SetUp failed for volume {volume:?} : {error:#}");
        shown.await.map_err(failed)?;
        Ok(dir)
    }

    /// The path behind a claim.
    async fn claimed(&self, pod: &Pod, volume: &Volume, claim: &str) -> Result<PathBuf, String> {
        let known = self.claimed.lock().get(uid(pod)).and_then(|of| of.get(&volume.name).cloned());
        let held = match known {
            Some(Claimed { path, bytes: Some(bytes) }) => {
                // What a pod has it keeps, whatever becomes of its growth.
                let grown = self.grown(pod, volume, bytes).await.unwrap_or_else(|error| {
                    tracing::info!(pod = uid(pod), volume = volume.name, error, "not grown yet");
                    Some(bytes)
                });
                Claimed { path, bytes: grown }
            }
            Some(held) => return Ok(held.path),
            None => self.claim(pod, volume, claim).await?,
        };
        let path = held.path.clone();
        let mut all = self.claimed.lock();
        all.entry(uid(pod).to_owned()).or_default().insert(volume.name.clone(), held);
        Ok(path)
    }

    /// Has what is behind a claim on this node.
    async fn claim(&self, pod: &Pod, volume: &Volume, claim: &str) -> Result<Claimed, String> {
        let (of_claim, found) = pvc::bound(&self.client, pod, volume, claim).await?;
        pvc::fits(pod, volume, pvc::is_block(&found))?;
        let about = found.spec.as_ref();
        if let Some(mut source) = about.and_then(|spec| spec.nfs.clone()) {
            source.read_only = Some(source.read_only == Some(true) || pvc::is_read_only(volume));
            let options = about.and_then(|spec| spec.mount_options.as_deref()).unwrap_or_default();
            let path = self.share(pod, &volume.name, &source, options).await?;
            return Ok(Claimed { path, bytes: None });
        }
        let Some(source) = csi::Source::behind(&found, pvc::is_read_only(volume)) else {
            let kind = pvc::behind(&found)?;
            let files = matches!(kind, Kind::Local { .. });
            let path = self.make(pod, volume, kind).map_err(|error| error.to_string())?;
            if files {
                let group = fs_group(pod).filter(|_| !pvc::is_read_only(volume));
                self.give(pod, &volume.name, &path, group).await?;
            }
            return Ok(Claimed { path, bytes: None });
        };
        let path = self.publish(pod, &source).await?;
        let size = expand::size(&found);
        Ok(Claimed { path, bytes: self.expand(pod, of_claim, &found, &source, size).await? })
    }

    fn is_given(&self, pod: &Pod, volume: &str) -> bool {
        self.dir(uid(pod)).join(GIVEN).join(volume).exists()
    }

    /// Gives a volume's files to the pod's group, if it wants one: once for a pod, however often this agent is started beside it.
    async fn give(
        &self,
        pod: &Pod,
        volume: &str,
        at: &Path,
        group: Option<u32>,
    ) -> Result<(), String> {
        if self.is_given(pod, volume) {
            return Ok(());
        }
        if let Some(group) = group {
            // There can be millions of files.
            let (at, pod) = (at.to_owned(), pod.clone());
            let given = self.tasks.blocking(move || pvc::give(&at, group, &pod)).await;
            given.map_err(io::Error::other).flatten().map_err(|error| error.to_string())?;
        }
        let note = self.dir(uid(pod)).join(GIVEN).join(volume);
        fs::create_dir_all(note).map_err(|error| error.to_string())
    }

    fn make(&self, pod: &Pod, volume: &Volume, kind: Kind) -> io::Result<PathBuf> {
        let plugin = match &kind {
            Kind::Host { path, of } => return host_path(path, of),
            Kind::Local { path, ours } => return pvc::local(path, *ours),
            Kind::Empty { .. } => "empty-dir",
            Kind::Files(_) if volume.config_map.is_some() => "configmap",
            Kind::Files(_) if volume.secret.is_some() => "secret",
            Kind::Files(_) if volume.downward_api.is_some() => "downward-api",
            Kind::Files(_) => "projected",
        };
        let volumes = self.dir(uid(pod)).join("volumes");
        let dir = volumes.join(format!("kubernetes.io~{plugin}")).join(&volume.name);
        match kind {
            Kind::Files(files) => {
                // What may be secret never reaches the disk. Pods that have it there from an older agent keep it: they would
                // see no change of what is mounted above.
                let is_new =
                    fs::read_link(dir.join(atomic_writer::DATA)).is_err() && !is_mounted(&dir)?;
                if volume.config_map.is_none() && is_new {
                    fs::create_dir_all(&dir)?;
                    in_memory(&dir, "")?;
                }
                let stamp = self.clock.now().strftime("%Y_%m_%d_%H_%M_%S.%9f").to_string();
                atomic_writer::write(&dir, &files, fs_group(pod), &stamp)?;
                atomic_writer::make_room(&dir, &volume.name, pod)?;
            }
            Kind::Empty { medium, bytes }
                if !dir.exists() || (medium != Medium::Disk && !is_mounted(&dir)?) =>
            {
                empty(&dir, &medium, bytes, fs_group(pod))?;
            }
            _ => {}
        }
        Ok(dir)
    }

    /// The mounts of a container; `made` is what [`Volumes::prepare`] returned, `env` its
    /// variables, for `subPathExpr`.
    ///
    /// # Errors
    /// When a mount names no volume, or its sub-path is not usable.
    pub fn mounts(
        &self,
        pod: &Pod,
        container: &Container,
        made: &BTreeMap<String, PathBuf>,
        env: &[(String, String)],
        node: &NodeFacts,
    ) -> Result<Vec<Mount>, Waiting> {
        let volumes = || pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
        let failed =
            |message: String| Waiting { reason: "CreateContainerConfigError".to_owned(), message };
        let mut mounts = Vec::new();
        let subs = self.dir(uid(pod)).join(SUB_PATHS).join(&container.name);
        for (at, wanted) in container.volume_mounts.iter().flatten().enumerate() {
            let missing = || failed(format!("volume {:?} not found in the pod", wanted.name));
            let base = made.get(&wanted.name).ok_or_else(missing)?;
            let volume = volumes().find(|v| v.name == wanted.name);
            let given = volume.is_some_and(is_given);
            let image = volume.is_some_and(|volume| volume.image.is_some());
            let only_read = given || image || volume.is_some_and(pvc::is_read_only);
            let path = part(base, wanted, env, image, || subs.join(at.to_string()));
            let path = path.map_err(|error| {
                failed(format!(
                    "failed to prepare subPath for volumeMount {:?} of container {:?}: {error}",
                    wanted.name, container.name
                ))
            })?;
            mounts.push(Mount {
                host_path: path.to_string_lossy().into_owned(),
                container_path: Path::new("/").join(&wanted.mount_path).display().to_string(),
                read_only: only_read || wanted.read_only == Some(true),
                relabel: !image && volume.is_some_and(|v| v.host_path.is_none() && v.nfs.is_none()),
                recursive: recursive(wanted, node).map_err(failed)?,
                propagation: match wanted.mount_propagation.as_deref() {
                    Some("HostToContainer") => Propagation::FromHost,
                    Some("Bidirectional") => Propagation::BothWays,
                    _ => Propagation::Private,
                },
            });
        }
        Ok(mounts)
    }

    /// Notes that there is something of a pod on this node, until [`Volumes::forget`].
    ///
    /// # Errors
    /// When the disk refuses.
    pub fn begin(&self, uid: &str) -> io::Result<()> {
        fs::create_dir_all(self.dir(uid))
    }

    /// Notes that nothing of a pod is left on this node.
    ///
    /// # Errors
    /// When its volumes are still there.
    pub fn forget(&self, uid: &str) -> io::Result<()> {
        match fs::remove_dir(self.dir(uid)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// The uids of all pods that have left something on this node.
    #[must_use]
    pub fn all(&self) -> Vec<String> {
        let entries = fs::read_dir(&self.root).into_iter().flatten().flatten();
        entries.filter_map(|entry| entry.file_name().into_string().ok()).collect()
    }

    /// Removes everything of a pod, but for the note that it was here. Repeating it is harmless.
    ///
    /// # Errors
    /// When something is still in use.
    pub async fn remove(&self, uid: &str) -> io::Result<()> {
        self.release(uid).await?;
        for entry in fs::read_dir(self.dir(uid)).into_iter().flatten() {
            let path = entry?.path();
            if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) }?;
        }
        Ok(())
    }

    /// Takes its volumes from a pod that has ended; what its containers said at their end stays.
    ///
    /// # Errors
    /// When something is still in use.
    pub async fn release(&self, uid: &str) -> io::Result<()> {
        self.tokens.lock().remove(uid);
        self.claimed.lock().remove(uid);
        // A strange uid must never name the root, nor leave it.
        let mut parts = Path::new(uid).components();
        if !matches!((parts.next(), parts.next()), (Some(Component::Normal(_)), None)) {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, format!("uid {uid:?}")));
        }
        let dir = self.dir(uid);
        // These would keep a driver's file system busy.
        unmount_below(&dir.join(SUB_PATHS)).map_err(io::Error::other)?;
        self.unpublish(uid).await.map_err(io::Error::other)?;
        unmount_below(&dir).map_err(io::Error::other)?;
        // The directory names the views that are to go: it is removed after them.
        for volume in fs::read_dir(dir.join(IMAGES)).into_iter().flatten().flatten() {
            let key = view(uid, &volume.file_name().to_string_lossy());
            let forgotten = image::forget(&self.channel, &key).await;
            forgotten.map_err(|error| io::Error::other(format!("{error:#}")))?;
        }
        match fs::remove_dir_all(dir.join("volumes")) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    async fn tokens(&self, pod: &Pod, volume: &Volume) -> Result<Tokens, String> {
        let mut tokens = Tokens::new();
        for wanted in projected::tokens(volume) {
            let key = format!("{}/{}", volume.name, wanted.path);
            let now = self.clock.now();
            let held =
                self.tokens.lock().get(uid(pod)).and_then(|of_pod| of_pod.get(&key).cloned());
            let token = match held.filter(|token| now < token.until) {
                Some(token) => token,
                None => {
                    let token = self.fetch(pod, wanted, now).await?;
                    let mut all = self.tokens.lock();
                    all.entry(uid(pod).to_owned()).or_default().insert(key, token.clone());
                    token
                }
            };
            tokens.insert(wanted.path.clone(), token.text);
        }
        for wanted in projected::bundles(volume) {
            let certificates = cluster_trust_bundle::certificates(&self.client, wanted).await?;
            tokens.extend(certificates.map(|text| (wanted.path.clone(), text)));
        }
        Ok(tokens)
    }

    async fn fetch(
        &self,
        pod: &Pod,
        wanted: &ServiceAccountTokenProjection,
        now: Timestamp,
    ) -> Result<Token, String> {
        let account = pod.spec.as_ref().and_then(|s| s.service_account_name.as_deref());
        let account = account.filter(|name| !name.is_empty()).unwrap_or("default");
        let seconds = wanted.expiration_seconds.unwrap_or(TOKEN_SECONDS);
        let request = TokenRequest {
            spec: Some(TokenRequestSpec {
                audiences: Some(wanted.audience.iter().cloned().collect()),
                expiration_seconds: Some(seconds),
                bound_object_ref: Some(BoundObjectReference {
                    api_version: Some("v1".to_owned()),
                    kind: Some("Pod".to_owned()),
                    name: Some(name(pod).to_owned()),
                    uid: Some(uid(pod).to_owned()),
                }),
            }),
            ..TokenRequest::default()
        };
        let key = Key::new(namespace(pod), account);
        let reply = self.client.post::<ServiceAccount, _, TokenRequest>(&key, "token", &request);
        let reply = reply.await.map_err(|error| format!("failed to fetch token: {error}"))?;
        let status = reply.status.unwrap_or_default();
        let (Some(text), Some(expires)) = (status.token, status.expiration_timestamp) else {
            return Err("failed to fetch token: the answer has none".to_owned());
        };
        let life = expires.0.duration_since(now);
        let life = (life * 4 / 5).min(TOKEN_AGE_MOST);
        let until = now.checked_add(life).map_err(|error| error.to_string())?;
        Ok(Token { text: text.into_bytes(), until, expires: expires.0 })
    }
}

/// What containerd calls the view behind an image volume.
fn view(uid: &str, volume: &str) -> String {
    format!("ironclad-volume-{uid}-{volume}")
}

fn is_mounted(dir: &Path) -> io::Result<bool> {
    let mounts = fs::read_to_string("/proc/self/mounts")?;
    // As the kernel writes it.
    let dir = dir.canonicalize().unwrap_or_else(|_| dir.to_owned());
    let dir = dir.to_string_lossy().replace(' ', "\\040");
    Ok(mounts.lines().any(|line| line.split(' ').nth(1) == Some(&dir)))
}

/// The volumes that a container has as devices; `made` is what [`Volumes::prepare`] returned.
///
/// # Errors
/// When it names no volume.
pub fn devices(
    pod: &Pod,
    container: &Container,
    made: &BTreeMap<String, PathBuf>,
) -> Result<Vec<Device>, Waiting> {
    let volumes = || pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    let device = |wanted: &VolumeDevice| -> Result<Device, Waiting> {
        let missing = || Waiting {
            reason: "CreateContainerConfigError".to_owned(),
            message: format!("volume {:?} not found in the pod", wanted.name),
        };
        let path = made.get(&wanted.name).ok_or_else(missing)?;
        let read_only = volumes().any(|v| v.name == wanted.name && pvc::is_read_only(v));
        Ok(Device {
            host_path: path.to_string_lossy().into_owned(),
            container_path: wanted.device_path.clone(),
            permissions: if read_only { "r" } else { "mrw" }.to_owned(),
        })
    };
    container.volume_devices.iter().flatten().map(device).collect()
}

const VOLUME_FLAGS: MsFlags = MsFlags::MS_NOSUID.union(MsFlags::MS_NODEV);

/// Keeps the files of a directory in memory, and out of swap where the kernel can (6.4 and later).
fn in_memory(dir: &Path, options: &str) -> io::Result<()> {
    let kind = Some("tmpfs");
    let at = |options: &str| mount(kind, dir, kind, VOLUME_FLAGS, Some(options));
    let separator = if options.is_empty() { "" } else { "," };
    Ok(at(&format!("{options}{separator}noswap")).or_else(|_| at(options))?)
}

fn empty(dir: &Path, medium: &Medium, bytes: Option<i64>, group: Option<u32>) -> io::Result<()> {
    fs::create_dir_all(dir)?;
    match medium {
        Medium::Disk => {}
        // Without a size it may take half of the memory.
        Medium::Memory => in_memory(dir, &bytes.map_or(String::new(), |b| format!("size={b}")))?,
        Medium::HugePages(size) => {
            let (kind, options) = (Some("hugetlbfs"), format!("pagesize={size}"));
            mount(kind, dir, kind, VOLUME_FLAGS, Some(options.as_str()))?;
        }
    }
    let setgid = if group.is_some() { 0o2000 } else { 0 };
    if group.is_some() {
        chown(dir, None, group)?;
    }
    let sticky = if *medium == Medium::Memory { 0o1000 } else { 0 };
    fs::set_permissions(dir, fs::Permissions::from_mode(0o777 | setgid | sticky))
}

/// Checks that a path of the node is of the type asked for, and makes it where that says so.
fn host_path(path: &str, of: &str) -> io::Result<PathBuf> {
    let at = PathBuf::from(path);
    if !at.is_absolute() || at.components().any(|part| part == Component::ParentDir) {
        let text = format!("{path} is not an absolute path");
        return Err(io::Error::new(io::ErrorKind::InvalidInput, text));
    }
    match of {
        "DirectoryOrCreate" if !at.exists() => {
            fs::DirBuilder::new().recursive(true).mode(0o755).create(&at)?;
        }
        "FileOrCreate" if !at.exists() => {
            fs::write(&at, "")?;
            fs::set_permissions(&at, fs::Permissions::from_mode(0o644))?;
        }
        _ => {}
    }
    let kind = fs::metadata(&at).map(|m| m.file_type());
    let (wanted, fits) = match of {
        "" => return Ok(at),
        "Directory" | "DirectoryOrCreate" => ("a directory", kind.is_ok_and(|k| k.is_dir())),
        "File" | "FileOrCreate" => ("a file", kind.is_ok_and(|k| k.is_file())),
        "Socket" => ("a socket file", kind.is_ok_and(|k| k.is_socket())),
        "CharDevice" => ("a character device", kind.is_ok_and(|k| k.is_char_device())),
        "BlockDevice" => ("a block device", kind.is_ok_and(|k| k.is_block_device())),
        other => return Err(io::Error::other(format!("{other} is an invalid volume type"))),
    };
    if fits {
        return Ok(at);
    }
    Err(io::Error::other(format!("hostPath type check failed: {path} is not {wanted}")))
}

/// What a mount shows of a volume: all of it, or its sub-path, which is then mounted at `place`.
fn part(
    volume: &Path,
    wanted: &VolumeMount,
    variables: &[(String, String)],
    given: bool,
    place: impl Fn() -> PathBuf,
) -> Result<PathBuf, String> {
    let below = match (&wanted.sub_path_expr, &wanted.sub_path) {
        (Some(text), _) if !text.is_empty() => env::expand_known(text, variables)?,
        (_, Some(path)) if !path.is_empty() => path.clone(),
        _ => return Ok(volume.to_owned()),
    };
    let found = subpath::sub_path(volume, &below, given)?;
    subpath::mount_at(found, &place()).map_err(|error| error.to_string())?;
    Ok(place())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use testkit::fake_api::FakeApi;
    use tokio_util::sync::CancellationToken;

    use super::*;

    fn pod(volumes: Value, mounts: Value) -> Pod {
        serde_json::from_value(json!({
            "metadata": {"name": "web", "namespace": "d", "uid": "u1"},
            "spec": {"volumes": volumes, "containers": [{"name": "c", "volumeMounts": mounts}]},
        }))
        .unwrap()
    }

    fn volumes(root: &Path) -> Volumes {
        let client = Client::new(FakeApi::new().channel(), "node-agent");
        let nobody = crate::runtime::channel(&root.join("no.sock"));
        let mut ctx = Context::new(CancellationToken::new());
        ctx.clock = Clock::manual(Timestamp::UNIX_EPOCH);
        Volumes::new(root.to_owned(), client, nobody, Arc::default(), "n1", &ctx)
    }

    fn sources() -> Sources {
        let map = serde_json::from_value(json!({"data": {"k": "v"}})).unwrap();
        Sources { config_maps: [("cm".to_owned(), map)].into(), ..Sources::default() }
    }

    /// Returns sources in which the ConfigMap `cm` has a key `k` of this size.
    fn sources_with_key_of(bytes: usize) -> Sources {
        let map = serde_json::from_value(json!({"data": {"k": "x".repeat(bytes)}})).unwrap();
        let config_maps = [("cm".to_owned(), map)].into();
        Sources { config_maps, referenced_bytes: bytes, ..Sources::default() }
    }

    /// Returns a pod with `volumes` volumes, each of which projects the key `k` `copies` times.
    fn pod_repeating_key(volumes: usize, copies: usize) -> Pod {
        let items: Value =
            (0..copies).map(|n| json!({"key": "k", "path": format!("f{n}")})).collect();
        let volume =
            |n| json!({"name": format!("v{n}"), "configMap": {"name": "cm", "items": items}});
        let mount = |n| json!({"name": format!("v{n}"), "mountPath": format!("/{n}")});
        pod((0..volumes).map(volume).collect(), (0..volumes).map(mount).collect())
    }

    #[tokio::test]
    async fn repeated_keys_are_limited_per_pod() {
        for (count, copies, bytes, fits) in [
            (1, 100, 500_000, false),
            (100, 1, 500_000, false),
            (1, 9000, 1, false),
            (4, 4, 500_000, true),
        ] {
            let root = tempfile::tempdir().unwrap();
            let pod = pod_repeating_key(count, copies);
            let sources = sources_with_key_of(bytes);

            let result = volumes(root.path()).prepare(&pod, &NodeFacts::default(), &sources).await;

            assert_eq!(result.is_ok(), fits, "{count} volumes with {copies} files");
            assert!(matches!(result, Ok(_) | Err(SetupError::TooLarge(_))));
        }
    }

    #[tokio::test]
    async fn volume_keeps_its_files_when_its_config_map_outgrows_the_quota() {
        let root = tempfile::tempdir().unwrap();
        let volumes = volumes(root.path());
        let pod = pod_repeating_key(1, 100);
        let node = NodeFacts::default();
        volumes.prepare(&pod, &node, &sources_with_key_of(1)).await.unwrap();

        let dirs = volumes.prepare(&pod, &node, &sources_with_key_of(500_000)).await.unwrap();

        assert_eq!(fs::read(dirs["v0"].join("f0")).unwrap(), b"x");
    }

    #[tokio::test]
    async fn volumes_are_made_mounted_and_removed() {
        let root = tempfile::tempdir().unwrap();
        let volumes = volumes(root.path());
        let pod = pod(
            json!([{"name": "e", "emptyDir": {}}, {"name": "m", "configMap": {"name": "cm"}}]),
            json!(["e", "m"].map(|name| json!({"name": name, "mountPath": format!("/{name}")}))),
        );
        let node = NodeFacts::default();
        let made = volumes.prepare(&pod, &node, &sources()).await.unwrap();
        assert_eq!(fs::read_to_string(made["m"].join("k")).unwrap(), "v");
        assert_eq!(volumes.prepare(&pod, &node, &sources()).await.unwrap(), made);
        let container = &pod.spec.as_ref().unwrap().containers[0];
        let mounts = volumes.mounts(&pod, container, &made, &[], &node).unwrap();
        assert!(mounts[0].host_path.ends_with("kubernetes.io~empty-dir/e"));
        let read_only: Vec<bool> = mounts.iter().map(|m| m.read_only).collect();
        assert_eq!(read_only, [false, true]);
        volumes.remove("u1").await.unwrap();
        assert_eq!(volumes.all(), ["u1"]);
        volumes.forget("u1").unwrap();
        assert_eq!(fs::read_dir(root.path()).unwrap().count(), 0);
    }

    #[tokio::test]
    async fn what_fails_names_its_volume() {
        let root = tempfile::tempdir().unwrap();
        let pod = pod(
            json!([{"name": "m", "configMap": {"name": "no"}}]),
            json!([{"name": "m", "mountPath": "/m"}]),
        );
        let made = volumes(root.path()).prepare(&pod, &NodeFacts::default(), &sources()).await;
        let want = "MountVolume.SetUp failed for volume \"m\" : configmap \"no\" not found";
        assert_eq!(made, Err(want.to_owned().into()));
    }

    #[tokio::test]
    async fn a_removal_never_leaves_its_root() {
        let root = tempfile::tempdir().unwrap();
        let kept = root.path().join("kept");
        fs::write(&kept, "x").unwrap();
        let volumes = volumes(&root.path().join("pods"));
        for uid in ["", "..", "../kept", "a/b"] {
            assert!(volumes.remove(uid).await.is_err(), "{uid}");
        }
        assert!(kept.exists());
    }

    #[test]
    fn host_paths_are_what_they_must_be() {
        let root = tempfile::tempdir().unwrap();
        let at = |name: &str| root.path().join(name).to_string_lossy().into_owned();
        assert!(host_path(&at("new"), "DirectoryOrCreate").is_ok());
        assert!(host_path(&at("new"), "Directory").is_ok());
        let error = host_path(&at("new"), "File").unwrap_err().to_string();
        assert!(error.ends_with("is not a file"), "{error}");
        assert!(host_path(&at("file"), "FileOrCreate").is_ok());
        assert!(host_path("relative", "").is_err());
    }
}
