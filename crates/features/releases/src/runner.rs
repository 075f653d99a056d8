//! Runs the requests of all projects on one host, and observes the cluster for them.

mod execution;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use client::leader_election::{LeaderElectionConfig, run_as_leader};
use client::operation::{self, Next, Operation};
use client::{Cache, Client, InformerSpec, Key, local_volumes};
use compose::{Manifest, Project, labels};
use daemon::{Backoff, Channel, Clock, Context};
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{PersistentVolume, Pod};
use kinds::compose_release::{FailurePolicy, ReleasePhase, ServiceState};
use kinds::{ComposeCommand, ComposeRelease, VolumeRestore};
use well_known::annotations::FOLDER;
use wire::apiserver::SocketsRequest;
use wire::apiserver::node_client::NodeClient;

use crate::action::{Step, Writes};
use crate::data::external_claims;
use crate::error::{Error, Result};
use crate::history::{History, application_of};
use crate::observed::Observed;
use crate::pods::is_active;
use crate::project::{ProjectClient, found};
use crate::request::{Purpose, Request, Turn, next_turn};
use crate::{legacy_variables, steps};
use execution::Execution;

/// What the informers keep: enough to see that a project has work, or that its user has changed that.
const CACHED_FIELDS: [&str; 8] = [
    "metadata.name",
    "metadata.namespace",
    "metadata.uid",
    "spec.project",
    "spec.requester.username",
    "spec.cancel",
    "spec.awaitedClient",
    "status.phase",
];

const MIN_RETRY_DELAY: Duration = Duration::from_millis(200);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(5);

/// Carries out releases and commands until shutdown. `channel` must be an administrator's.
///
/// The hosts elect a leader only while there is work, so an idle cluster renews no Lease for this.
pub async fn run(channel: Channel, host_name: String, ctx: Context) {
    let client = Client::new(channel.clone(), labels::MANAGER);
    let requests = Cache::builder(client.clone())
        .kind(InformerSpec::<ComposeRelease>::all().project(&CACHED_FIELDS).skip_undecodable())
        .kind(InformerSpec::<ComposeCommand>::all().project(&CACHED_FIELDS).skip_undecodable())
        .start_with_fast_reconnect(&ctx);
    let conceal = legacy_variables::conceal_everywhere(channel.clone(), ctx.clone());
    ctx.tasks.spawn(ctx.shutdown.clone().run_until_cancelled_owned(conceal));

    let runner = Arc::new(Runner { channel, requests, clock: ctx.clock.clone() });
    let election = LeaderElectionConfig::new("kube-system", "ironclad-release-runner", &host_name);

    while ctx.shutdown.run_until_cancelled(runner.wait_until_busy_is(true)).await.is_some() {
        let busy = ctx.scoped(ctx.shutdown.child_token());
        let lead = run_as_leader(&client, &election, &busy, |leading| {
            let runner = runner.clone();
            let ctx = busy.scoped(leading);
            async move { operation::run(runner.clone(), &[&runner.requests], &ctx).await }
        });
        let resign = async {
            busy.shutdown.run_until_cancelled(runner.wait_until_busy_is(false)).await;
            busy.shutdown.cancel();
        };
        tokio::join!(lead, resign);
    }
}

struct Runner {
    channel: Channel,
    requests: Cache,
    clock: Clock,
}

/// What a user can change about a request.
#[derive(Debug, Clone, PartialEq)]
struct Wish {
    is_cancelled: bool,
    awaits_client: bool,
}

impl Runner {
    async fn wait_until_busy_is(&self, is_busy: bool) {
        let mut changes = self.requests.changes();
        while self.outstanding().is_empty() == is_busy {
            if changes.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    fn project(&self, key: &Key) -> ProjectClient {
        ProjectClient::new(self.channel.clone(), &key.namespace, &key.name)
    }

    /// Reads whose turn it is. The rest of the result is not observed yet.
    async fn observe_turn(&self, project: &ProjectClient) -> Result<Option<Observed>> {
        let (History(mut releases), commands) =
            tokio::try_join!(project.history(), project.commands())?;
        let mut requests = Vec::from_iter(commands.into_iter().map(Request::from));
        let unfinished = releases.iter().filter(|release| !release.phase().is_finished());
        requests.extend(unfinished.cloned().map(Request::from));

        let Some(Turn { request, preempted_by }) = next_turn(requests) else { return Ok(None) };
        releases.retain(|release| release.metadata.uid != request.metadata.uid);
        let history = History(releases);
        Ok(Some(Observed {
            now: self.clock.now(),
            request,
            preempted_by,
            history,
            ..Observed::default()
        }))
    }
}

/// Returns whether a pod listens on a port for which its rollout waits, if it has any and that can be seen.
async fn is_listening(project: &ProjectClient, pod: &Pod) -> Option<bool> {
    let container = pod.spec.as_ref()?.containers.first()?;
    container.startup_probe.as_ref()?.tcp_socket.as_ref()?;
    let ports = container.ports.as_ref()?;

    let Key { namespace, name } = Key::from_meta(&pod.metadata);
    let request = SocketsRequest { namespace, pod: name, uid: String::new() };
    let reply = NodeClient::new(project.channel.clone()).sockets(request).await.ok()?.into_inner();
    let mut sockets =
        reply.addresses.iter().filter_map(|address| address.parse::<SocketAddr>().ok());
    Some(sockets.any(|socket| {
        !socket.ip().is_loopback()
            && ports.iter().any(|port| port.container_port == i32::from(socket.port()))
    }))
}

async fn observe_listening(project: &ProjectClient, observed: &Observed) -> BTreeMap<String, bool> {
    let status = &observed.request.status;
    let services = match status.phase {
        ReleasePhase::Deploying => &status.services[..],
        ReleasePhase::Returning => &status.returning_services[..],
        _ => &[],
    };

    let mut listening = BTreeMap::new();
    for service in services {
        let pod = observed.pods_of(&service.name).find(|pod| is_active(pod));
        if matches!(service.state, ServiceState::Waiting | ServiceState::Monitoring)
            && let Some(pod) = pod
            && let Some(listens) = is_listening(project, pod).await
        {
            listening.insert(service.name.clone(), listens);
        }
    }
    listening
}

async fn foreign_claims(project: &ProjectClient, observed: &Observed) -> Result<Vec<String>> {
    let mut foreign = Vec::new();
    for object in observed.claims() {
        if let Manifest::PersistentVolumeClaim(claim) = object
            && local_volumes::is_backed_up(claim)
            && let Some(name) = object.volume_name()
            && let Some(volume) = found(project.client.get::<PersistentVolume>("", name).await)?
            && local_volumes::describe(&volume).is_none()
        {
            foreign.push(object.name().to_owned());
        }
    }
    Ok(foreign)
}

/// Adds what only some phases and requests need.
async fn observe_volumes(project: &ProjectClient, observed: &mut Observed) -> Result<()> {
    let request = &observed.request;
    let phase = request.status.phase;
    let may_restore = request.spec.on_failure == FailurePolicy::ReturnWithData;

    if matches!(phase, ReleasePhase::Pending | ReleasePhase::Snapshotting) {
        for name in external_claims(&application_of(&request.spec).unwrap_or_default()) {
            let claim = project.find(&name).await?.map(Box::new);
            observed.external_claims.extend(claim.map(Manifest::PersistentVolumeClaim));
        }
        observed.foreign_claims = foreign_claims(project, observed).await?;
    }
    if phase == ReleasePhase::Snapshotting || may_restore {
        observed.snapshot = project.find(&request.snapshot_name()).await?;
    }
    if phase == ReleasePhase::Restoring {
        let restore = project.find::<VolumeRestore>(&request.restore_name()).await?;
        observed.restore = restore.map(|restore| restore.status);
    }
    if phase == ReleasePhase::Delivering {
        observed.lease =
            project.find::<Lease>(&project.lock_name()).await?.and_then(|lease| lease.spec);
    }

    let files = Project::files_claim(&project.name);
    let claim = observed.objects.iter().find(|object| object.is_claim() && object.name() == files);
    if (may_restore || matches!(request.purpose, Purpose::RollBack(_)))
        && let Some(name) = claim.and_then(|claim| claim.volume_name())
    {
        let volume = found(project.client.get::<PersistentVolume>("", name).await)?;
        observed.folder = volume.and_then(|volume| FOLDER.get(&volume.metadata));
    }
    Ok(())
}

impl Operation for Runner {
    const NAME: &'static str = "release";
    /// The namespace and the name of a project.
    type Id = Key;
    /// By the UID of each request that is not finished.
    type Revision = BTreeMap<String, Wish>;
    type Observed = Option<Observed>;
    type Step = Step;
    type Error = Error;

    fn outstanding(&self) -> BTreeMap<Key, Self::Revision> {
        let releases = self.requests.list::<ComposeRelease>().into_iter();
        let commands = self.requests.list::<ComposeCommand>().into_iter();
        let releases = releases.map(|release| Request::from(Arc::unwrap_or_clone(release)));
        let commands = commands.map(|command| Request::from(Arc::unwrap_or_clone(command)));

        let mut projects = BTreeMap::<Key, Self::Revision>::new();
        for request in
            releases.chain(commands).filter(|request| !request.status.phase.is_finished())
        {
            let key = Key::new(Key::from_meta(&request.metadata).namespace, &request.spec.project);
            let wish = Wish {
                is_cancelled: request.spec.cancel,
                awaits_client: request.spec.awaited_client.is_some(),
            };
            projects.entry(key).or_default().insert(request.uid().to_owned(), wish);
        }
        projects
    }

    async fn observe(&self, key: &Key) -> Result<Option<Observed>> {
        let project = self.project(key);
        let Some(mut observed) = self.observe_turn(&project).await? else { return Ok(None) };

        // A pod is read after its workload, so it is never older than the workload's status says.
        observed.objects = project.list_public().await?;
        observed.pods = project.pods().await?;
        observed.listening = observe_listening(&project, &observed).await;
        observe_volumes(&project, &mut observed).await?;
        Ok(Some(observed))
    }

    fn next_step(observed: &Option<Observed>) -> Next<Step> {
        observed.as_ref().map_or(Next::Done, steps::next_step)
    }

    async fn perform(&self, observed: &Option<Observed>, step: Step) -> Result<()> {
        let Some(observed) = observed else { return Ok(()) };
        let namespace = Key::from_meta(&observed.request.metadata).namespace;
        let project = self.project(&Key::new(namespace, &observed.request.spec.project));
        Box::pin(Execution::new(project, observed)?.perform(step)).await
    }

    async fn report_failure(&self, key: &Key, message: &str) {
        let project = self.project(key);
        let Ok(Some(observed)) = self.observe_turn(&project).await else { return };

        let mut status = Writes::new(&observed).status;
        status.stalled = kinds::condition::printable(message);
        let _logged_by_the_runner =
            execution::write_status(&project, &observed.request, status).await;
    }

    fn backoff(&self, _: &Key) -> Backoff {
        Backoff::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY)
    }
}
