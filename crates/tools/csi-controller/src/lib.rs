//! `ironclad csi-controller`: makes the CSI controller calls for one driver, replacing the
//! external-provisioner, external-attacher and external-resizer sidecars.
//!
//! It runs in the driver's pod with its own ServiceAccount, because write access to
//! PersistentVolumes gives access to the files of every node.

mod controller;
mod convert;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use client::client::Object;
use client::leader_election::{LeaderElectionConfig, run_as_leader};
use client::workqueue::Queue;
use client::{Cache, Client, InformerSpec, Key, Recorder};
use daemon::net::tls::ClientTls;
use daemon::{Backoff, Context};
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::{CSIDriver, CSINode, VolumeAttachment};
use tokio_util::sync::CancellationToken;
use tonic::transport::{Channel, Endpoint};
use wire::csi as pb;
use wire::csi::controller_client::ControllerClient;
use wire::csi::identity_client::IdentityClient;

use convert::{DriverInfo, annotation};

/// Annotation by which a CSIDriver confirms that no other sidecars serve it.
const OPT_IN_ANNOTATION: &str = "ironclad.io/csi-controller";
const CALL_TIMEOUT: Duration = Duration::from_secs(120);

/// Number of attempts to reach the driver, about one minute in total.
const DRIVER_PROBE_ATTEMPTS: usize = 18;

/// Number of objects reconciled concurrently.
const WORKERS: usize = 16;

/// The settings of the CSI controller.
#[derive(Debug, Clone)]
pub struct Config {
    /// Path of the CSI driver's socket.
    pub csi_address: PathBuf,
    /// Directory with the service account's token, ca.crt and namespace files.
    pub account_dir: PathBuf,
}

/// An object to reconcile.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum WorkItem {
    Claim(Key),
    Volume(String),
    Attachment(String),
}

/// The controller for one CSI driver.
struct CsiController {
    driver: DriverInfo,
    socket: Channel,
    client: Client,
    cache: Cache,
    events: Recorder,
    queue: Queue<WorkItem>,
    clock: daemon::Clock,
}

/// Runs the controller until the process receives a termination signal.
///
/// # Errors
///
/// Fails outside a pod, if the driver does not respond, or if its CSIDriver has not opted in.
pub async fn run(config: &Config) -> anyhow::Result<()> {
    let (client, namespace) = in_cluster_client(&config.account_dir)?;
    let socket =
        Endpoint::from_shared(format!("unix://{}", config.csi_address.display()))?.connect_lazy();

    // The driver's container may still be starting.
    let mut backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));
    let mut driver = probe_driver(&socket).await;
    for _ in 1..DRIVER_PROBE_ATTEMPTS {
        if driver.is_err() {
            tokio::time::sleep(backoff.delay()).await;
            driver = probe_driver(&socket).await;
        }
    }

    let driver = driver.with_context(|| {
        format!("cannot query the CSI driver at {}", config.csi_address.display())
    })?;
    let name = driver.name.clone();

    ensure!(
        annotation(&get_csi_driver(&client, &name).await?, OPT_IN_ANNOTATION) == Some("true"),
        "CSIDriver {name} lacks the annotation {OPT_IN_ANNOTATION}=true: set it once no other \
         provisioner, attacher or resizer serves it"
    );

    let ctx = Context::new(CancellationToken::new());
    let cache = Cache::builder(client.clone())
        .kind(InformerSpec::<PersistentVolumeClaim>::all())
        .kind(InformerSpec::<PersistentVolume>::all())
        .kind(InformerSpec::<VolumeAttachment>::all().index("volume", index_by_volume))
        .kind(InformerSpec::<CSINode>::all())
        .kind(InformerSpec::<Node>::all().trim(|node| node.status = None))
        .start(&ctx);
    cache.wait_for_sync().await;

    let events = Recorder::start(client.clone(), &name, "", &ctx);
    let queue = Queue::new(ctx.clock.clone());
    let clock = ctx.clock.clone();
    let controller =
        Arc::new(CsiController { driver, socket, client, cache, events, queue, clock });

    controller.register_handlers();
    let shutdown = ctx.shutdown.clone();
    ctx.tasks.spawn(async move {
        daemon::wait_for_shutdown_signal().await;
        shutdown.cancel();
    });

    let lease = format!("csi-controller-{}", name.to_lowercase());
    let election = LeaderElectionConfig::new(namespace.trim(), &lease, "");
    run_as_leader(&controller.client, &election, &ctx, |leadership| {
        let workers = (0..WORKERS).map(|_| controller.clone().run_worker(leadership.clone()));
        let workers = futures::future::join_all(workers);
        async move { drop(workers.await) }
    })
    .await;

    Ok(())
}

/// Returns an in-cluster client and the pod's namespace.
fn in_cluster_client(dir: &Path) -> anyhow::Result<(Client, String)> {
    let variable = |name: &str| {
        std::env::var(name)
            .with_context(|| format!("{name} is not set: this command must run in a pod"))
    };

    let read = |name: &str| {
        let path = dir.join(name);
        std::fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))
    };

    let host = variable("KUBERNETES_SERVICE_HOST")?;
    let port = variable("KUBERNETES_SERVICE_PORT")?;
    let server = SocketAddr::new(host.parse()?, port.parse()?);
    daemon::net::tls::install_provider();

    let tls = ClientTls { ca: read("ca.crt")?, identity: None, server_name: None };
    let channel = daemon::net::channel::connect(&format!("https://{server}"), Some(&tls))?;
    let channel = daemon::net::channel::with_bearer_token_file(channel, dir.join("token"));
    Ok((Client::new(channel, "ironclad-csi-controller"), read("namespace")?))
}

/// Reads a CSIDriver, and waits while the API server or its store is unavailable.
async fn get_csi_driver(client: &Client, name: &str) -> Result<CSIDriver, client::Error> {
    let mut backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));
    loop {
        match client.get("", name).await {
            Err(
                error @ (client::Error::Transport(_)
                | client::Error::Api { code: 429 | 503 | 504, .. }),
            ) => tracing::info!(%error, "waiting for the API server"),
            result => return result,
        }
        tokio::time::sleep(backoff.delay()).await;
    }
}

/// Queries the driver's name and capabilities.
async fn probe_driver(socket: &Channel) -> anyhow::Result<DriverInfo> {
    let mut identity = IdentityClient::new(socket.clone());
    let info = identity.get_plugin_info(with_timeout(pb::GetPluginInfoRequest {})).await?;
    let request = with_timeout(pb::GetPluginCapabilitiesRequest {});
    let services = identity.get_plugin_capabilities(request).await?.into_inner().capabilities;
    let request = with_timeout(pb::ControllerGetCapabilitiesRequest {});
    let controller_capabilities =
        ControllerClient::new(socket.clone()).controller_get_capabilities(request).await?;
    let controller_capabilities = controller_capabilities
        .into_inner()
        .capabilities
        .into_iter()
        .filter_map(|capability| capability.rpc);
    let mut services = services.into_iter().filter_map(|capability| capability.service);
    let topology = pb::plugin_capability::service::Type::VolumeAccessibilityConstraints;

    Ok(DriverInfo {
        name: info.into_inner().name,
        capabilities: controller_capabilities.map(|call| call.r#type()).collect(),
        has_topology: services.any(|service| service.r#type() == topology),
    })
}

fn with_timeout<T>(message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.set_timeout(CALL_TIMEOUT);
    request
}

fn index_by_volume(attachment: &VolumeAttachment) -> Vec<String> {
    attachment.spec.source.persistent_volume_name.iter().cloned().collect()
}

impl CsiController {
    /// Queues all existing objects and registers handlers for changes.
    fn register_handlers(&self) {
        self.enqueue_on_change::<PersistentVolumeClaim>(WorkItem::Claim, |_, _| true);
        self.enqueue_on_change::<PersistentVolume>(|key| WorkItem::Volume(key.name), |_, _| true);

        // Ignore this controller's own status updates, which would bypass the backoff.
        self.enqueue_on_change::<VolumeAttachment>(
            |key| WorkItem::Attachment(key.name),
            |old, new| {
                old.status == new.status || new.status.is_none() || deletion_started(old, new)
            },
        );

        // A volume's deletion may be waiting for its last attachment.
        let queue = self.queue.clone();
        self.cache.on_change::<VolumeAttachment>(move |change| {
            for name in change.latest_as::<VolumeAttachment>().into_iter().flat_map(index_by_volume)
            {
                queue.add(WorkItem::Volume(name));
            }
        });
    }

    /// Queues all existing objects of type `T`, and later each one that is added, deleted, or
    /// updated so that `is_relevant` returns true.
    fn enqueue_on_change<T: Object>(
        &self,
        to_work_item: fn(Key) -> WorkItem,
        is_relevant: fn(&T, &T) -> bool,
    ) {
        let queue = self.queue.clone();
        self.cache.on_change::<T>(move |change| {
            let old_and_new = change.old_as::<T>().zip(change.new_as::<T>());
            if old_and_new.is_none_or(|(old, new)| is_relevant(old, new)) {
                queue.add(to_work_item(change.key.clone()));
            }
        });

        self.cache.keys(T::KIND).into_iter().for_each(|key| self.queue.add(to_work_item(key)));
    }

    /// Reconciles queued objects until leadership is lost.
    async fn run_worker(self: Arc<Self>, leadership: CancellationToken) {
        while let Some(item) = leadership.run_until_cancelled(self.queue.next()).await {
            match leadership.run_until_cancelled(self.reconcile(&item)).await {
                Some(Ok(())) => self.queue.forget(&item),
                Some(Err(error)) => {
                    tracing::warn!(
                        ?item,
                        error = format!("{error:#}"),
                        "reconcile failed, will retry"
                    );

                    self.queue.retry(&item);
                }
                None => self.queue.retry(&item),
            }

            self.queue.done(&item);
        }
    }
}

fn deletion_started(old: &VolumeAttachment, new: &VolumeAttachment) -> bool {
    old.metadata.deletion_timestamp != new.metadata.deletion_timestamp
}
