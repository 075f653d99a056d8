//! `ironclad csi-controller`: makes the controller calls of one CSI driver, in place of external-provisioner, -attacher and -resizer.
//!
//! It runs beside the driver with a service account of its own, since who may write PersistentVolumes can reach the files of every
//! node. This file finds the work, [`calls`] does it, and [`messages`] (pure) translates between objects and CSI.

mod calls;
mod messages;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use client::client::Object;
use client::leader_election::{Election, lead};
use client::workqueue::Queue;
use client::{Cache, Client, Key, Recorder, Select};
use daemon::net::tls::ClientTls;
use daemon::{Backoff, Context};
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::{CSIDriver, CSINode, VolumeAttachment};
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;
use wire::csi as pb;
use wire::csi::controller_client::ControllerClient;
use wire::csi::identity_client::IdentityClient;

use messages::{Driver, annotation};

/// The annotation by which a CSIDriver says that no other sidecars make its calls.
const OPT_IN: &str = "ironclad.io/csi-controller";
const CALL_TIMEOUT: Duration = Duration::from_secs(120);
/// Enough for a minute.
const DESCRIBE_TRIES: usize = 18;
/// How many objects are worked on at a time.
const WORKERS: usize = 16;

/// Arguments of `csi-controller`.
#[derive(Debug, clap::Args)]
#[command(after_help = "It runs in the driver's pod: see docs/examples/csi-controller.yaml.")]
pub(crate) struct Args {
    /// The driver's socket
    #[arg(long, value_name = "PATH", default_value = "/csi/csi.sock")]
    csi_address: PathBuf,
    /// Where the service account's token, ca.crt and namespace are
    #[arg(long, value_name = "DIR")]
    #[arg(default_value = "/var/run/secrets/kubernetes.io/serviceaccount")]
    account_dir: PathBuf,
}

/// An object that may need a call.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Work {
    Claim(Key),
    Volume(String),
    Attachment(String),
}

/// What stands between the cluster and one driver.
struct Sidecar {
    driver: Driver,
    socket: Channel,
    client: Client,
    cache: Cache,
    events: Recorder,
    queue: Queue<Work>,
    clock: daemon::Clock,
}

/// Runs the command until it is told to stop.
pub(crate) fn main(args: &Args) -> anyhow::Result<()> {
    daemon::telemetry::start(&daemon::telemetry::Log::default())?;
    crate::target::block(run(args))
}

async fn run(args: &Args) -> anyhow::Result<()> {
    let (client, namespace) = in_cluster(&args.account_dir)?;
    let socket = node_agent::runtime::channel(&args.csi_address);
    // The driver starts beside us.
    let mut backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));
    let mut driver = describe(&socket).await;
    for _ in 1..DESCRIBE_TRIES {
        if driver.is_err() {
            tokio::time::sleep(backoff.delay()).await;
            driver = describe(&socket).await;
        }
    }
    let driver = driver.with_context(|| format!("ask {}", args.csi_address.display()))?;
    let name = driver.name.clone();
    ensure!(
        annotation(&client.get::<CSIDriver>("", &name).await?, OPT_IN) == Some("true"),
        "CSIDriver {name} lacks the annotation {OPT_IN}=true: set it once no other provisioner, attacher or resizer serves it"
    );
    let ctx = Context::new(CancellationToken::new());
    let cache = Cache::builder(client.clone())
        .kind(Select::<PersistentVolumeClaim>::all())
        .kind(Select::<PersistentVolume>::all())
        .kind(Select::<VolumeAttachment>::all().index("volume", volume_of))
        .kind(Select::<CSINode>::all())
        .kind(Select::<Node>::all().trim(|node| node.status = None))
        .start(&ctx);
    cache.synced().await;
    let events = Recorder::start(client.clone(), &name, "", &ctx);
    let queue = Queue::new(ctx.clock.clone());
    let clock = ctx.clock.clone();
    let sidecar = Arc::new(Sidecar { driver, socket, client, cache, events, queue, clock });
    sidecar.listen();
    let shutdown = ctx.shutdown.clone();
    ctx.tasks.job(async move {
        daemon::signalled().await;
        shutdown.cancel();
    });
    let lease = format!("csi-controller-{}", name.to_lowercase());
    let election = Election::new(namespace.trim(), &lease, "");
    lead(&sidecar.client, &election, &ctx, |leading| {
        let workers = (0..WORKERS).map(|_| sidecar.clone().work(leading.clone()));
        let workers = futures::future::join_all(workers);
        async move { drop(workers.await) }
    })
    .await;
    Ok(())
}

/// A client as a pod has it, and the pod's namespace.
fn in_cluster(dir: &Path) -> anyhow::Result<(Client, String)> {
    let variable =
        |name: &str| std::env::var(name).with_context(|| format!("not in a pod: {name}"));
    let read = |name: &str| {
        let path = dir.join(name);
        std::fs::read_to_string(&path).with_context(|| format!("read {}", path.display()))
    };
    let (host, port) = (variable("KUBERNETES_SERVICE_HOST")?, variable("KUBERNETES_SERVICE_PORT")?);
    let server = SocketAddr::new(host.parse()?, port.parse()?);
    daemon::net::tls::install_provider();
    let tls = ClientTls { ca: read("ca.crt")?, identity: None, server_name: None };
    let channel = daemon::net::channel::connect(&format!("https://{server}"), Some(&tls))?;
    let channel = daemon::net::channel::bearing_file(channel, dir.join("token"));
    Ok((Client::new(channel, "ironclad-csi-controller"), read("namespace")?))
}

/// Asks a driver what it is.
async fn describe(socket: &Channel) -> anyhow::Result<Driver> {
    let mut identity = IdentityClient::new(socket.clone());
    let info = identity.get_plugin_info(timed(pb::GetPluginInfoRequest {})).await?;
    let asked = timed(pb::GetPluginCapabilitiesRequest {});
    let services = identity.get_plugin_capabilities(asked).await?.into_inner().capabilities;
    let asked = timed(pb::ControllerGetCapabilitiesRequest {});
    let calls = ControllerClient::new(socket.clone()).controller_get_capabilities(asked).await?;
    let calls = calls.into_inner().capabilities.into_iter().filter_map(|can| can.rpc);
    let mut services = services.into_iter().filter_map(|can| can.service);
    let topology = pb::plugin_capability::service::Type::VolumeAccessibilityConstraints;
    Ok(Driver {
        name: info.into_inner().name,
        abilities: calls.map(|call| call.r#type()).collect(),
        has_topology: services.any(|service| service.r#type() == topology),
    })
}

fn timed<T>(message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.set_timeout(CALL_TIMEOUT);
    request
}

fn volume_of(attachment: &VolumeAttachment) -> Vec<String> {
    attachment.spec.source.persistent_volume_name.iter().cloned().collect()
}

impl Sidecar {
    /// Queues what there is, and from now on what changes.
    fn listen(&self) {
        self.follow::<PersistentVolumeClaim>(Work::Claim, |_, _| true);
        self.follow::<PersistentVolume>(|key| Work::Volume(key.name), |_, _| true);
        // The errors that we write to its status must not cut the back-off short.
        self.follow::<VolumeAttachment>(
            |key| Work::Attachment(key.name),
            |old, new| old.status == new.status || new.status.is_none() || begins_to_go(old, new),
        );
        // A volume may have waited for its last attachment to go.
        let queue = self.queue.clone();
        self.cache.on_change::<VolumeAttachment>(move |change| {
            for name in change.any_as::<VolumeAttachment>().into_iter().flat_map(volume_of) {
                queue.add(Work::Volume(name));
            }
        });
    }

    fn follow<T: Object>(&self, work: fn(Key) -> Work, is_news: fn(&T, &T) -> bool) {
        let queue = self.queue.clone();
        self.cache.on_change::<T>(move |change| {
            let both = change.old_as::<T>().zip(change.new_as::<T>());
            if both.is_none_or(|(old, new)| is_news(old, new)) {
                queue.add(work(change.key.clone()));
            }
        });
        self.cache.keys(T::KIND).into_iter().for_each(|key| self.queue.add(work(key)));
    }

    async fn work(self: Arc<Self>, leading: CancellationToken) {
        while let Some(work) = leading.run_until_cancelled(self.queue.next()).await {
            match leading.run_until_cancelled(self.reconcile(&work)).await {
                Some(Ok(())) => self.queue.forget(&work),
                Some(Err(error)) => {
                    tracing::warn!(?work, error = format!("{error:#}"), "not done, trying again");
                    self.queue.retry(&work);
                }
                None => self.queue.retry(&work),
            }
            self.queue.done(&work);
        }
    }
}

fn begins_to_go(old: &VolumeAttachment, new: &VolumeAttachment) -> bool {
    old.metadata.deletion_timestamp != new.metadata.deletion_timestamp
}
