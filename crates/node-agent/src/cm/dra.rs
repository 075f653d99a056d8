//! Devices that pods claim (dynamic resource allocation): drivers that have registered with this node prepare the
//! ResourceClaims of a pod before it starts, and undo that after the last pod that used them.
//!
//! What they said is written down before anything is built on it, so that it is found again after any crash. Which claims a
//! pod has is decided in `pod::claims`; how drivers register is in `plugins`. See the documentation of Kubernetes' dynamic
//! resource allocation.

pub mod claim_info;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use client::Client;
use client::client::{Kind, Scope};
use daemon::Context;
use k8s_openapi::api::core::v1::{Container, Pod};
use k8s_openapi::api::resource::v1::{ResourceClaim, ResourceSlice};
use parking_lot::Mutex;
use tokio::net::UnixStream;
use tokio::sync::OwnedMutexGuard;
use tonic::body::Body;
use tonic::transport::Channel;
use tower::ServiceExt as _;
use tower::util::MapRequest;
use wire::dra as pb;
use wire::dra::dra_plugin_client::DraPluginClient;
use wire::registration::PluginInfo;

use crate::plugin_manager::Door;
use crate::pod::{namespace, uid};
use crate::runtime::{Error, channel, timed};
use crate::volumes::csi::registry::Turns;
use claim_info::{Book, Device, Work};

const FILE: &str = "resource_claims.json";
/// As long as upstream waits for a driver.
const CALL_TIMEOUT: Duration = Duration::from_secs(45);
/// How often is looked whether drivers are there.
const LOOK: Duration = Duration::from_secs(5);
const LOOK_TIMEOUT: Duration = Duration::from_secs(1);
/// What a driver offers is withdrawn when it has been away for longer than a restart takes.
const AWAY_MAX: Duration = Duration::from_secs(30);
/// The interface's versions, newest first.
const SERVICES: [&str; 2] = ["v1.DRAPlugin", "v1beta1.DRAPlugin"];

type Rename = fn(http::Request<Body>) -> http::Request<Body>;
type DriverClient = DraPluginClient<MapRequest<Channel, Rename>>;

/// A program that serves a driver's part of the node. There may be two of a driver while it is replaced.
#[derive(Clone, Debug)]
struct Plugin {
    driver: String,
    door: Door,
    socket: PathBuf,
    service: &'static str,
    /// Whether somebody listened when we looked last.
    is_there: bool,
}

/// The claims and their drivers on this node.
pub(crate) struct Claims {
    client: Client,
    node: String,
    file: PathBuf,
    /// In the order in which they came.
    plugins: Mutex<Vec<Plugin>>,
    book: Mutex<Book>,
    /// Who is at work on a claim.
    turns: Turns,
}

impl Claims {
    /// The claims that pods had when the agent ended, as it wrote them down in `dir`.
    ///
    /// # Errors
    /// When what was written cannot be read.
    pub(crate) fn open(dir: &Path, client: Client, node: &str) -> anyhow::Result<Self> {
        let file = dir.join(FILE);
        let book = match std::fs::read(&file) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Book::new(),
            read => {
                let book = read.map_err(anyhow::Error::from);
                let book = book.and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
                book.with_context(|| {
                    format!("read {}: drain the node and remove it", file.display())
                })?
            }
        };
        let (plugins, book) = (Mutex::default(), Mutex::new(book));
        Ok(Self { client, node: node.to_owned(), file, plugins, book, turns: Turns::default() })
    }

    /// Takes a driver that registers.
    pub(crate) fn join(&self, door: &Door, info: &PluginInfo) -> Result<(), String> {
        let (driver, versions) = (&info.name, &info.supported_versions);
        let service = SERVICES.iter().find(|service| versions.iter().any(|v| v == **service));
        let service = *service.ok_or_else(|| {
            format!(
                "invalid supported gRPC versions of DRA driver plugin {driver} at endpoint {}: none of services \
                 supported by the plugin ({versions:?}) are supported by the kubelet ({SERVICES:?})",
                info.endpoint
            )
        })?;
        let socket = PathBuf::from(&info.endpoint);
        let mut plugins = self.plugins.lock();
        plugins.retain(|known| known.door != *door);
        if plugins.iter().any(|known| known.driver == *driver && known.socket == socket) {
            let at = &info.endpoint;
            return Err(format!("endpoint {at} already registered for DRA driver plugin {driver}"));
        }
        let (driver, door) = (driver.clone(), door.clone());
        plugins.push(Plugin { driver, door, socket, service, is_there: true });
        Ok(())
    }

    /// Forgets the driver that registered at a door.
    pub(crate) fn leave(&self, door: &Door) {
        self.plugins.lock().retain(|known| known.door != *door);
    }

    /// Calls to a driver: the program that came last of those that are there.
    fn driver(&self, name: &str) -> Result<DriverClient, String> {
        let plugins = self.plugins.lock();
        let of = || plugins.iter().rev().filter(|plugin| plugin.driver == name);
        let plugin = of().find(|plugin| plugin.is_there).or_else(|| of().next());
        let plugin = plugin.ok_or_else(|| format!("DRA driver {name} is not registered"))?;
        let rename: Rename = if plugin.service == SERVICES[0] { |request| request } else { older };
        Ok(DraPluginClient::new(channel(&plugin.socket).map_request(rename)))
    }

    /// Has the claims of a pod prepared, so that its containers can be started.
    ///
    /// # Errors
    /// When the pod must wait: a claim or driver is not there, or a driver fails.
    pub(crate) async fn prepare(&self, pod: &Pod) -> Result<(), String> {
        let mut wanted = Book::new();
        // Nothing is noted before all is there: such a pod can be deleted though no driver ever comes.
        for (name, own) in claim_info::names(pod)? {
            let claim = self.client.get::<ResourceClaim>(namespace(pod), &name).await;
            let claim = claim.map_err(|error| format!("fetch ResourceClaim {name}: {error}"))?;
            let claim = claim_info::usable(pod, &claim, own)?;
            claim.drivers.keys().try_for_each(|driver| self.driver(driver).map(drop))?;
            wanted.insert(claim_info::key(pod, &name), claim);
        }
        if wanted.is_empty() {
            return Ok(());
        }
        let keys: Vec<String> = wanted.keys().cloned().collect();
        let _turns = self.turns(&keys).await;
        let work = self.write(|book| claim_info::begin(book, uid(pod), wanted))?;
        let mut prepared: Vec<(String, String, Vec<Device>)> = Vec::new();
        for (driver, asked) in work {
            const CALL: &str = "NodePrepareResources";
            let request = pb::NodePrepareResourcesRequest { claims: named(&asked) };
            let mut plugin = self.driver(&driver)?;
            let reply = plugin.node_prepare_resources(timed(request, CALL_TIMEOUT));
            let reply = reply.await.map_err(|status| format!("{CALL}: {}", Error::from(status)))?;
            let mut reply = reply.into_inner().claims;
            check(CALL, &asked, reply.iter().map(|(uid, of)| (uid, &of.error)))?;
            for (key, uid) in asked {
                let devices = reply.remove(&uid).unwrap_or_default().devices.into_iter();
                let devices = devices.map(|device| Device {
                    requests: device.request_names,
                    cdi: device.cdi_device_ids,
                });
                prepared.push((key, driver.clone(), devices.collect()));
            }
        }
        self.write(|book| {
            for (key, driver, devices) in prepared {
                if let Some(claim) = book.get_mut(&key) {
                    claim.drivers.insert(driver, devices);
                }
            }
            book.iter_mut()
                .filter(|(key, _)| keys.contains(key))
                .for_each(|(_, c)| c.prepared = true);
            Ok(())
        })
    }

    /// What a container needs to use the devices that it names.
    ///
    /// # Errors
    /// When a claim is not prepared.
    pub(crate) fn devices(&self, pod: &Pod, container: &Container) -> Result<Vec<String>, String> {
        claim_info::devices(&self.book.lock(), pod, container)
    }

    /// The pods that have claims.
    pub(crate) fn pods(&self) -> BTreeSet<String> {
        self.book.lock().values().flat_map(|claim| claim.pods.iter().cloned()).collect()
    }

    /// Lets go of the claims of a pod of which nothing runs any more.
    ///
    /// # Errors
    /// When a driver is not there or fails: the claims are the pod's until it has done its part.
    pub(crate) async fn release(&self, pod: &str) -> Result<(), String> {
        let keys: Vec<String> = {
            let book = self.book.lock();
            let of_pod = book.iter().filter(|(_, claim)| claim.pods.contains(pod));
            of_pod.map(|(key, _)| key.clone()).collect()
        };
        if keys.is_empty() {
            return Ok(());
        }
        let _turns = self.turns(&keys).await;
        let work: Work = claim_info::last(&self.book.lock(), pod);
        for (driver, asked) in work {
            const CALL: &str = "NodeUnprepareResources";
            let request = pb::NodeUnprepareResourcesRequest { claims: named(&asked) };
            let mut plugin = self.driver(&driver)?;
            let reply = plugin.node_unprepare_resources(timed(request, CALL_TIMEOUT));
            let reply = reply.await.map_err(|status| format!("{CALL}: {}", Error::from(status)))?;
            let reply = reply.into_inner().claims;
            check(CALL, &asked, reply.iter().map(|(uid, of)| (uid, &of.error)))?;
        }
        self.write(|book| {
            claim_info::leave(book, pod);
            Ok(())
        })
    }

    /// Waits until nobody else is at work on any of these claims, which are in order: so no two wait for each other.
    async fn turns(&self, keys: &[String]) -> Vec<OwnedMutexGuard<()>> {
        let mut turns = Vec::new();
        for key in keys {
            turns.push(self.turns.take(key).await);
        }
        turns
    }

    /// Changes what is remembered, on disk first.
    fn write<T>(&self, change: impl FnOnce(&mut Book) -> Result<T, String>) -> Result<T, String> {
        let mut book = self.book.lock();
        let mut new = book.clone();
        let result = change(&mut new)?;
        if new != *book {
            let text = serde_json::to_string(&new).map_err(|error| error.to_string())?;
            auth::cert_dir::write_file(&self.file, &text).map_err(|error| error.to_string())?;
            *book = new;
        }
        Ok(result)
    }

    /// Withdraws what drivers offer on this node that are gone for good, until shutdown.
    ///
    /// # Errors
    /// Never; the form is that of a part.
    pub(crate) async fn run(self: Arc<Self>, ctx: Context) -> anyhow::Result<()> {
        let begun = ctx.clock.monotonic();
        let mut last_there: BTreeMap<String, Duration> = BTreeMap::new();
        let mut stay: Option<BTreeSet<String>> = None;
        loop {
            tokio::select! {
                () = ctx.shutdown.cancelled() => return Ok(()),
                () = tokio::time::sleep(LOOK) => {}
            }
            self.look().await;
            let now = ctx.clock.monotonic();
            let plugins = self.plugins.lock().clone();
            let there = plugins.into_iter().filter(|plugin| plugin.is_there);
            last_there.extend(there.map(|plugin| (plugin.driver, now)));
            last_there.retain(|_, at| now.saturating_sub(*at) < AWAY_MAX);
            let here: BTreeSet<String> = last_there.keys().cloned().collect();
            let someone_left = stay.as_ref().is_none_or(|stay| !stay.is_subset(&here));
            // Those that were here before us may be yet to register.
            if now.saturating_sub(begun) < AWAY_MAX {
                continue;
            }
            if someone_left && let Err(error) = self.withdraw(&here).await {
                tracing::info!(%error, "what absent drivers offer is not withdrawn yet");
                continue;
            }
            stay = Some(here);
        }
    }

    /// Looks who is there: one that was killed has left his sockets.
    async fn look(&self) {
        let plugins = self.plugins.lock().clone();
        let asked = plugins.into_iter().map(|plugin| async move {
            let heard = tokio::time::timeout(LOOK_TIMEOUT, UnixStream::connect(&plugin.socket));
            (plugin.door, matches!(heard.await, Ok(Ok(_))))
        });
        let found: BTreeMap<Door, bool> =
            futures::future::join_all(asked).await.into_iter().collect();
        for plugin in self.plugins.lock().iter_mut() {
            plugin.is_there = found.get(&plugin.door).copied().unwrap_or(plugin.is_there);
        }
    }

    /// Deletes the ResourceSlices of this node that are of other drivers.
    async fn withdraw(&self, here: &BTreeSet<String>) -> Result<(), client::Error> {
        let mut fields = format!("spec.nodeName={}", self.node);
        here.iter().for_each(|driver| fields.push_str(&format!(",spec.driver!={driver}")));
        let scope = Scope { fields, ..Scope::default() };
        let gone = self.client.delete_all_raw(&Kind::of::<ResourceSlice>(), &scope).await?;
        if gone > 0 {
            tracing::info!(slices = gone, "what absent drivers offered is withdrawn");
        }
        Ok(())
    }
}

/// A request in the interface's version v1beta1.
fn older(mut request: http::Request<Body>) -> http::Request<Body> {
    let path = request.uri().to_string().replace(".dra.v1.", ".dra.v1beta1.");
    if let Ok(uri) = path.parse() {
        *request.uri_mut() = uri;
    }
    request
}

fn named(asked: &[(String, String)]) -> Vec<pb::Claim> {
    let each = asked.iter().map(|(key, uid)| {
        let (namespace, name) = key.split_once('/').unwrap_or_default();
        pb::Claim { namespace: namespace.to_owned(), uid: uid.clone(), name: name.to_owned() }
    });
    each.collect()
}

/// Whether a driver has done what it was asked for every claim.
fn check<'a>(
    call: &str,
    asked: &[(String, String)],
    answers: impl ExactSizeIterator<Item = (&'a String, &'a String)>,
) -> Result<(), String> {
    let missing = asked.len().saturating_sub(answers.len());
    for (uid, error) in answers {
        let Some((key, _)) = asked.iter().find(|(_, asked)| asked == uid) else {
            return Err(format!("{call} returned result for unknown claim UID {uid}"));
        };
        if !error.is_empty() {
            let name = key.rsplit('/').next().unwrap_or_default();
            return Err(format!("{call} failed for ResourceClaim {name}: {error}"));
        }
    }
    if missing > 0 { Err(format!("{call} skipped {missing} ResourceClaims")) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_is_needed_for_every_claim() {
        let asked = [("ns/a".to_owned(), "1".to_owned()), ("ns/b".to_owned(), "2".to_owned())];
        let said = |answers: &[(&str, &str)]| {
            let answers: Vec<(String, String)> =
                answers.iter().map(|(uid, error)| ((*uid).into(), (*error).into())).collect();
            check("Call", &asked, answers.iter().map(|(uid, error)| (uid, error)))
        };
        assert_eq!(said(&[("1", ""), ("2", "")]), Ok(()));
        assert_eq!(said(&[("1", "")]).unwrap_err(), "Call skipped 1 ResourceClaims");
        let failed = said(&[("1", ""), ("2", "no toys")]).unwrap_err();
        assert_eq!(failed, "Call failed for ResourceClaim b: no toys");
        assert!(said(&[("3", "")]).unwrap_err().ends_with("unknown claim UID 3"));
    }

    #[test]
    fn older_drivers_are_called_by_their_name() {
        let request = http::Request::builder()
            .uri("http://x/k8s.io.kubelet.pkg.apis.dra.v1.DRAPlugin/NodePrepareResources");
        let request = older(request.body(Body::empty()).unwrap());
        let path = "/k8s.io.kubelet.pkg.apis.dra.v1beta1.DRAPlugin/NodePrepareResources";
        assert_eq!(request.uri().path(), path);
    }
}
