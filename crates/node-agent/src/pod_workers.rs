//! One task per pod: looks, asks `pod::sync` what to do, does it, reports.
//!
//! It is woken by changes of the pod, ends of containers and verdicts of probes, and by its own
//! waits. All it remembers is in `Local`; after a restart it starts from what the runtime has. `grant` has what it gets of
//! the node.

mod allocation;
pub(crate) mod dispatcher;
mod runtime_status;
pub mod start;
mod stop;
mod volume_refresh;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use client::client::{Client, Delete};
use client::events::Recorder;
use client::plan::reference;
use daemon::{Backoff, Context};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{
    ConfigMap, Container as ContainerSpec, ObjectReference, Pod, PodStatus, Secret,
};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

use crate::cm::allocatable::Reserve;
use crate::cm::device_manager::Devices;
use crate::cm::dra::Claims;
use crate::cm::state::Pins;
use crate::eviction::Eviction;
use crate::host::cgroup::Limits;
use crate::images::gc::Images;
use crate::pod::eviction::Short;
use crate::pod::limits::{POD_TOO_LARGE, SetupError};
use crate::pod::probe_results::Verdicts;
use crate::pod::restart::restarts;
use crate::pod::runtime_config::NodeFacts;
use crate::pod::status::{change, resized, status};
use crate::pod::sync::{Outcome, Step, Why, is_done, sync, sync_orphan, time_left};
use crate::pod::{End, Local, Role, RuntimePod, State, containers, ephemeral_containers};
use crate::prober::manager::{Probed, Probes};
use crate::runtime::{Error, Runtime};
use crate::static_pods::Statics;
use crate::status_manager::Reporter;
use crate::volumes::Volumes;
use crate::volumes::object_cache::Interner;
use start::{Place, Starter};

const RETRY_FIRST: Duration = Duration::from_millis(500);
const RETRY_MOST: Duration = Duration::from_secs(20);
/// How often a pod is looked at though nothing has happened.
const RESYNC: Duration = Duration::from_secs(60);
/// How often a critical pod looks whether others have made room for it.
const ROOM_POLL: Duration = Duration::from_millis(250);
/// And one that wants to grow.
const RESIZE_POLL: Duration = Duration::from_secs(2);
/// Rounds in a row that may have something to do; more is a fault of ours.
const ROUNDS_MAX: u32 = 200;

/// What all workers of a node share.
pub(crate) struct Shared {
    pub(crate) client: Client,
    pub(crate) cache: client::Cache,
    pub(crate) runtime: Runtime,
    pub(crate) events: Recorder,
    pub(crate) ctx: Context,
    pub(crate) node: NodeFacts,
    pub(crate) volumes: Volumes,
    pub(crate) reporter: Reporter,
    /// Uids of the pods that the node has taken.
    pub(crate) admitted: Mutex<HashSet<String>>,
    /// The pods that the node runs by itself.
    pub(crate) statics: Statics,
    pub(crate) devices: Arc<Devices>,
    pub(crate) claims: Arc<Claims>,
    pub(crate) pins: Arc<Pins>,
    pub(crate) images: Images,
    pub(crate) pulls: crate::images::puller::Pulls,
    pub(crate) probed: Arc<Probed>,
    /// Whether the machine shuts down.
    pub(crate) leaving: watch::Sender<bool>,
    /// What it runs short of.
    pub(crate) short: watch::Sender<Vec<Short>>,
    /// What of it is not for pods.
    pub(crate) reserve: Reserve,
    /// Pod uid of each container, to know whose an exit is.
    pub(crate) owners: Mutex<HashMap<String, String>>,
    /// How each pod's worker is told of things, by uid.
    pub(crate) inboxes: Mutex<HashMap<String, Arc<Inbox>>>,
    /// The ConfigMaps and Secrets that pods mount.
    pub(crate) watches: Mutex<volume_refresh::Watches>,
    /// The ConfigMaps that pods reference, shared among them.
    pub(crate) config_maps: Interner<ConfigMap>,
    /// The Secrets that pods reference, shared among them.
    pub(crate) secrets: Interner<Secret>,
    /// When pods were forgotten whose sandbox the runtime may still be making, for an agent that was killed since.
    pub(crate) forgotten: Mutex<HashMap<String, Duration>>,
    /// What each class of pods was last given, to write it only when it changes.
    pub(crate) weights: Mutex<Option<[Limits; 3]>>,
}

/// How a worker is told of things.
#[derive(Default)]
pub(crate) struct Inbox {
    /// The pod as the API server has it; none when it has it no more.
    pub(crate) pod: Mutex<Option<Arc<Pod>>>,
    /// What shows the pod at the API server, where the node runs it by itself.
    pub(crate) mirror: Mutex<Option<Arc<Pod>>>,
    /// Its name in that case.
    pub(crate) static_key: std::sync::OnceLock<client::Key>,
    /// Containers that have ended.
    pub(crate) exits: Mutex<HashMap<String, End>>,
    /// Containers that were killed for want of memory.
    pub(crate) oom: Mutex<HashSet<String>>,
    /// What probes have found, by container id.
    pub(crate) verdicts: Mutex<HashMap<String, Verdicts>>,
    /// Stops that are over.
    stopped: Mutex<Vec<String>>,
    /// The pod is to end: what takes long for it to begin is given up.
    pub(crate) ending: CancellationToken,
    /// The pod must go for the node's sake, and what is said about that.
    pub(crate) evicted: Mutex<Option<Eviction>>,
    /// Told with that: a pull or a hook may take any time.
    evicting: Notify,
    /// A status could not be written.
    pub(crate) unsaid: std::sync::atomic::AtomicBool,
    /// What its volumes are made from may have changed.
    pub(crate) stale: std::sync::atomic::AtomicBool,
    pub(crate) wake: Notify,
}

/// What follows a round.
enum Next {
    Again,
    Wait(Option<Duration>),
    Gone,
}

pub(crate) struct Worker {
    shared: Arc<Shared>,
    uid: String,
    inbox: Arc<Inbox>,
    local: Local,
    said: Option<PodStatus>,
    /// The pod, and what the runtime had of it, when there was last nothing to do.
    at_rest: Option<(Arc<Pod>, RuntimePod)>,
    probes: Probes,
    messages: HashMap<String, String>,
    /// The last crash of each container that was told of, by name.
    crashes: HashMap<String, String>,
    /// The pod of the round before.
    before: Option<Arc<Pod>>,
    /// What its cgroup was given after its spec last changed.
    bounds: Option<String>,
    /// The preStop hooks that were begun, by container id; cancelled when they are over.
    hooks: HashMap<String, CancellationToken>,
    starter: Starter,
    finished: bool,
    /// It has no volumes any more.
    freed: bool,
    /// Uids of the pods that are to make room for this one.
    in_the_way: HashSet<String>,
    /// When what it refers to was read last by us; an agent that adopts a pod has yet to.
    refreshed: Option<Duration>,
    /// Since the last wait, something was tried whose failure wakes nobody.
    unsure: bool,
}

impl Worker {
    pub(crate) fn new(shared: Arc<Shared>, uid: String, inbox: Arc<Inbox>) -> Self {
        let probes = Probes::new(shared.clone(), inbox.clone());
        let starter = Starter::new(shared.clone(), inbox.clone());
        let local = Local { start_time: Some(shared.ctx.clock.now()), ..Local::default() };
        let (said, messages, refreshed) = (None, HashMap::new(), None);
        Self {
            shared,
            uid,
            inbox,
            local,
            said,
            at_rest: None,
            probes,
            messages,
            crashes: HashMap::new(),
            before: None,
            bounds: None,
            hooks: HashMap::new(),
            starter,
            finished: false,
            freed: false,
            in_the_way: HashSet::new(),
            refreshed,
            unsure: false,
        }
    }

    /// Runs until nothing is left of the pod, or shutdown.
    pub(crate) async fn run(mut self) {
        let shutdown = self.shared.ctx.shutdown.clone();
        let mut backoff = Backoff::new(RETRY_FIRST, RETRY_MOST);
        let mut rounds = 0;
        loop {
            let next = tokio::select! {
                () = shutdown.cancelled() => return,
                next = self.round() => next,
            };
            rounds += 1;
            let wait = match next {
                Ok(Next::Gone) => return,
                Ok(Next::Again) if rounds < ROUNDS_MAX => continue,
                Ok(Next::Again) => RETRY_MOST,
                Ok(Next::Wait(wait)) => {
                    backoff.reset();
                    let most = if std::mem::take(&mut self.unsure) {
                        volume_refresh::POLL
                    } else {
                        RESYNC
                    };
                    wait.unwrap_or(most).min(most)
                }
                Err(error) => {
                    tracing::warn!(pod = self.uid, %error, "pod not synced yet");
                    backoff.delay()
                }
            };
            rounds = 0;
            tokio::select! {
                () = shutdown.cancelled() => return,
                () = self.inbox.wake.notified() => {}
                () = tokio::time::sleep(wait) => {}
            }
        }
    }

    async fn round(&mut self) -> Result<Next, Error> {
        self.foretell();
        let seen = self.observe().await?;
        let now = self.shared.ctx.clock.now();
        let pod = self.inbox.pod.lock().clone();
        let Some(pod) = pod else { return self.orphan(&seen, now).await };
        if !self.judge(&pod, &seen) {
            return Ok(Next::Wait(Some(ROOM_POLL)));
        }
        let pod = self.allocate(pod);
        self.local.probes.clone_from(&self.inbox.verdicts.lock());
        self.local.hear_of_deletion(&pod, now);
        let overdue = time_left(&pod, &self.local, now).filter(|_| !is_done(&pod, &seen));
        if overdue.is_some_and(|left| !left.is_positive()) && self.local.evicted.is_none() {
            let text = "Pod was active on the node longer than the specified deadline";
            self.local.evicted = Some(("DeadlineExceeded".to_owned(), text.to_owned()));
            self.tell(&pod, None, "Normal", "DeadlineExceeded", text);
        }
        self.hear_of_changes(&pod);
        self.tell_of_crashes(&pod, &seen, now);
        let outcome = sync(&pod, &seen, &self.local, now);
        if outcome.is_over {
            // Its devices are for others from the moment on that its end is known.
            self.release(&pod).await?;
        } else if outcome.steps.is_empty() && self.local.stopping.is_empty() && seen.running() {
            self.rebound(&pod);
        }
        self.report(&pod, &seen, now);
        // After the report, which so says ErrImagePull once; its echo brings the next round.
        self.hold_pulls(&pod, now);
        let running = pod.metadata.deletion_timestamp.is_none() && self.local.evicted.is_none();
        self.probes.follow(&pod, &seen, running);
        if outcome.steps.is_empty() || (self.finished && outcome.steps == [Step::Finish]) {
            if running && seen.running() {
                self.refresh(&pod, &seen).await;
            }
            if outcome.is_over {
                self.free(&pod).await?;
            }
            let wait = self.wait(&outcome, &pod, now);
            self.at_rest = Some((pod, seen));
            return Ok(Next::Wait(wait));
        }
        if outcome.steps.iter().any(|step| matches!(step, Step::CreateSandbox { .. })) {
            // Its volumes are made from what is read then.
            self.refreshed = Some(self.shared.ctx.clock.monotonic());
        }
        self.take(&pod, &seen, outcome, now).await?;
        Ok(Next::Again)
    }

    /// Takes its volumes from a pod that has ended: others may wait for them.
    async fn free(&mut self, pod: &Pod) -> Result<(), Error> {
        self.forget_sources();
        // An end that only we know of is undone by our restart. But an eviction is for the disk, which the store may lack too.
        let sure = self.local.evicted.as_ref().is_none_or(|(reason, _)| reason == "Evicted");
        if !self.freed && (sure || crate::pod::sync::ended(pod)) {
            let released = self.shared.volumes.release(&self.uid).await;
            released.map_err(|error| Error { not_found: false, message: error.to_string() })?;
            self.freed = true;
        }
        Ok(())
    }

    async fn release(&self, pod: &Pod) -> Result<(), Error> {
        self.shared.pins.leave(&self.uid);
        self.shared.claims.release(&self.uid).await.map_err(|error| {
            let message = format!("unprepare dynamic resources: {error}");
            self.tell(
                pod,
                None,
                "Warning",
                "FailedKillPod",
                format!("error killing pod: {message}"),
            );
            Error { not_found: false, message }
        })
    }

    /// How long nothing needs to be done.
    fn wait(&self, outcome: &Outcome, pod: &Pod, now: Timestamp) -> Option<Duration> {
        let deadline = time_left(pod, &self.local, now).filter(|left| left.is_positive());
        let waits = [outcome.look_again, deadline];
        let soonest = waits.into_iter().flatten().min().and_then(|w| Duration::try_from(w).ok());
        let refresh = self.next_refresh(pod);
        let deferred = self.local.resize_refused.as_ref().filter(|(why, _)| why == "Deferred");
        [soonest, refresh, deferred.map(|_| RESIZE_POLL)].into_iter().flatten().min()
    }

    async fn orphan(&mut self, seen: &RuntimePod, now: Timestamp) -> Result<Next, Error> {
        self.probes.end();
        self.forget_sources();
        let outcome = sync_orphan(seen, &self.local, now);
        if outcome.steps.is_empty() {
            return Ok(Next::Wait(None));
        }
        for step in outcome.steps {
            match step {
                Step::Stop { id, name, grace_s, .. } => {
                    let grace = Duration::from_secs(u64::try_from(grace_s).unwrap_or(0));
                    tracing::info!(pod = self.uid, name, "container of a forgotten pod stopped");
                    self.stop(seen, id, grace, None);
                }
                Step::StopSandbox { id } => self.shared.runtime.stop_sandbox(&id).await?,
                Step::RemoveSandbox { id } => self.shared.runtime.remove_sandbox(&id).await?,
                Step::RemoveContainer { id } => self.shared.runtime.remove_container(&id).await?,
                Step::Forget => {
                    self.clean().await;
                    return Ok(Next::Gone);
                }
                Step::CreateSandbox { .. }
                | Step::Start { .. }
                | Step::Resize { .. }
                | Step::Finish => {}
            }
        }
        Ok(Next::Again)
    }

    /// Removes what the node has of a pod beside its containers. What cannot be removed is tried again when the agent
    /// looks through all that is there.
    async fn clean(&self) {
        let shared = &self.shared;
        if let Err(error) = self.wipe().await {
            tracing::warn!(pod = self.uid, %error, "something of a pod is left");
        }
        shared.pins.leave(&self.uid);
        if let Err(error) = shared.claims.release(&self.uid).await {
            tracing::warn!(pod = self.uid, error, "a driver has yet to let go of a pod's devices");
        }
        shared.owners.lock().retain(|_, owner| *owner != self.uid);
        shared.admitted.lock().remove(&self.uid);
        shared.probed.forget(&self.uid);
    }

    async fn wipe(&self) -> std::io::Result<()> {
        let shared = &self.shared;
        shared.volumes.remove(&self.uid).await?;
        shared.end_cgroups(&self.uid).await?;
        let now = shared.ctx.clock.monotonic();
        shared.forgotten.lock().insert(self.uid.clone(), now);
        crate::logs::symlinks::remove(&shared.node.log_dir, &self.uid)?;
        shared.volumes.forget(&self.uid)
    }

    /// Compares the pod with that of the round before.
    fn hear_of_changes(&mut self, pod: &Arc<Pod>) {
        let Some(before) = self.before.replace(pod.clone()) else { return self.watch_sources(pod) };
        let (old, new) = (&before.metadata, &pod.metadata);
        if old.labels != new.labels || old.annotations != new.annotations || before.spec != pod.spec
        {
            // The downward API shows these.
            self.inbox.stale.store(true, std::sync::atomic::Ordering::SeqCst);
        }
        // With another image or other resources, a container does not wait for how it fared before.
        let earlier = before.spec.iter().flat_map(containers);
        for ((_, old), (_, new)) in earlier.zip(pod.spec.iter().flat_map(containers)) {
            if old.image != new.image || old.resources != new.resources {
                self.local.backoff.remove(&new.name);
                self.local.not_before.remove(&new.name);
            }
        }
    }

    /// A pull that failed shows as ImagePullBackOff while it waits.
    fn hold_pulls(&mut self, pod: &Pod, now: Timestamp) {
        let mut told = Vec::new();
        for (name, waiting) in &mut self.local.waiting {
            let held = self.local.not_before.get(name).is_some_and(|at| *at > now);
            if held && waiting.reason == "ErrImagePull" {
                let image = pod.spec.iter().flat_map(containers).find(|(_, c)| c.name == *name);
                let image = image.and_then(|(_, c)| c.image.clone()).unwrap_or_default();
                waiting.reason = "ImagePullBackOff".to_owned();
                let text = format!("Back-off pulling image {image:?}");
                waiting.message = format!("{text}: ErrImagePull: {}", waiting.message);
                told.push((name.clone(), text));
            }
        }
        for (name, text) in told {
            self.tell(pod, Some(&name), "Normal", "BackOff", text);
            self.tell(pod, Some(&name), "Warning", "Failed", "Error: ImagePullBackOff");
        }
    }

    /// Says once of each run that the next one has to wait.
    fn tell_of_crashes(&mut self, pod: &Pod, seen: &RuntimePod, now: Timestamp) {
        let held = self.local.backoff.iter().filter_map(|(name, backoff)| {
            let run = seen.latest(name).filter(|run| run.state == State::Exited)?;
            backoff.left(run.finished_at?, now)?;
            let spec = pod.spec.as_ref().filter(|_| run.stopped_for != Some(Why::Ending))?;
            let (role, container) = find(pod, name)?;
            let is_news = self.crashes.get(name) != Some(&run.id);
            (is_news && restarts(spec, role, &container, run))
                .then(|| (name.clone(), run.id.clone()))
        });
        for (name, id) in held.collect::<Vec<_>>() {
            let (namespace, of) = (crate::pod::namespace(pod), crate::pod::name(pod));
            let text = format!(
                "Back-off restarting failed container {name} in pod {of}_{namespace}({})",
                self.uid
            );
            self.tell(pod, Some(&name), "Warning", "BackOff", text);
            self.crashes.insert(name, id);
        }
    }

    fn report(&mut self, pod: &Pod, seen: &RuntimePod, now: Timestamp) {
        if self.inbox.unsaid.swap(false, std::sync::atomic::Ordering::SeqCst) {
            self.said = None;
        }
        let mirror = self.inbox.mirror.lock().clone();
        let shown = mirror.as_deref().unwrap_or(pod);
        if mirror.is_none() && self.shared.statics.has(&self.uid) {
            return; // nobody to tell yet
        }
        let mut wanted = status(pod, seen, &self.local, &self.shared.node, now);
        let said = self.said.as_ref().or(pod.status.as_ref());
        // A pod that has ended keeps its address, also if it was so quick that the API server has not shown it yet.
        let has_ended = matches!(wanted.phase.as_deref(), Some("Succeeded" | "Failed"));
        if let Some(said) = said.filter(|_| has_ended && wanted.pod_ip.is_none()) {
            (wanted.pod_ip, wanted.pod_ips) = (said.pod_ip.clone(), said.pod_ips.clone());
        }
        if let Some((reason, text)) = resized(pod, said, &wanted) {
            self.tell(pod, None, "Normal", reason, text);
        }
        // The control plane may have said "not ready" after us, of a node that it had not heard of yet.
        let is_ready = |status: &PodStatus| {
            status.conditions.iter().flatten().any(|c| c.type_ == "Ready" && c.status == "True")
        };
        self.unsure |= is_ready(&wanted) && !pod.status.as_ref().is_some_and(is_ready);
        if let Some(patch) = change(said, &wanted) {
            self.shared.reporter.put(shown, patch, self.inbox.clone());
            (self.said, self.unsure) = (Some(wanted), true);
        }
    }

    async fn take(
        &mut self,
        pod: &Arc<Pod>,
        seen: &RuntimePod,
        outcome: Outcome,
        now: Timestamp,
    ) -> Result<(), Error> {
        for step in outcome.steps {
            tracing::debug!(pod = self.uid, ?step, "step");
            match step {
                Step::CreateSandbox { attempt } => self.sandbox(pod, attempt).await?,
                Step::StopSandbox { id } => self.shared.runtime.stop_sandbox(&id).await?,
                Step::RemoveSandbox { id } => self.shared.runtime.remove_sandbox(&id).await?,
                Step::RemoveContainer { id } => {
                    if let Some(run) = seen.containers.iter().find(|run| run.id == id)
                        && let Err(error) =
                            crate::logs::symlinks::remove_run(&self.shared.node.log_dir, run)
                    {
                        tracing::warn!(%error, container = id, "its log stays until its pod goes");
                    }
                    self.shared.runtime.remove_container(&id).await?;
                }
                Step::Start { name, attempt, crashed, sandbox } => {
                    if let Some(crashed) = crashed {
                        let backoff = self.local.backoff.entry(name.clone()).or_default();
                        backoff.restarted(crashed, now);
                    }
                    // It may be larger than the one before it; while others have yet to shrink, the kernel may refuse.
                    let _as_large = (attempt > 0).then(|| self.bound(pod));
                    let inbox = self.inbox.clone();
                    let left = time_left(pod, &self.local, now)
                        .map_or(Duration::MAX, SignedDuration::unsigned_abs);
                    tokio::select! {
                        () = inbox.ending.cancelled() => return Ok(()),
                        () = inbox.evicting.notified() => return Ok(()),
                        () = tokio::time::sleep(left) => return Ok(()),
                        () = self.start(pod, seen, &name, attempt, &sandbox) => {}
                    }
                }
                Step::Stop { id, name, grace_s, why } => {
                    self.stop_one(pod, seen, id, &name, grace_s, why);
                }
                Step::Resize { id, name } => self.resize(pod, &id, &name).await?,
                Step::Finish => self.finish(pod).await?,
                Step::Forget => {}
            }
        }
        Ok(())
    }

    async fn sandbox(&mut self, pod: &Arc<Pod>, attempt: u32) -> Result<(), Error> {
        if attempt > 0 {
            let text = "Pod sandbox changed, it will be killed and re-created.";
            self.tell(pod, None, "Normal", "SandboxChanged", text);
        }
        if let Err(error) = self.shared.volumes.begin(&self.uid).and_then(|()| self.bound(pod)) {
            tracing::warn!(pod = self.uid, %error, "cgroup not made");
        }
        self.local.exceeded_limit = None;
        match self.starter.sandbox(pod, attempt).await {
            Ok(_) => {
                self.local.sandbox_error = None;
                Ok(())
            }
            Err((mut reason, error)) => {
                let message = error.to_string();
                if let SetupError::TooLarge(limit) = error {
                    reason = POD_TOO_LARGE;
                    self.local.exceeded_limit = Some(limit);
                }
                self.local.sandbox_error = Some(message.clone());
                self.tell(pod, None, "Warning", reason, message.clone());
                Err(Error { not_found: false, message })
            }
        }
    }

    async fn start(
        &mut self,
        pod: &Arc<Pod>,
        seen: &RuntimePod,
        name: &str,
        attempt: u32,
        sandbox: &str,
    ) {
        let Some((role, container)) = find(pod, name) else { return };
        let ips = seen.sandboxes.first().map(|s| s.ips.clone()).unwrap_or_default();
        let place = Place { sandbox, target_id: target(pod, name, seen), ips };
        match self.starter.container(pod, role, &container, attempt, place).await {
            Ok(()) => {
                self.local.waiting.remove(name);
                self.local.not_before.remove(name);
            }
            Err(failure) => {
                let again = self.shared.ctx.clock.now().checked_add(failure.wait);
                if let Ok(again) = again {
                    self.local.not_before.insert(name.to_owned(), again);
                }
                if let Some(text) = failure.event() {
                    self.tell(pod, Some(name), "Warning", "Failed", text);
                }
                self.local.waiting.insert(name.to_owned(), failure.waiting);
            }
        }
    }

    /// Tells the API server that nothing of a deleted pod runs any more.
    async fn finish(&mut self, pod: &Pod) -> Result<(), Error> {
        if let Err(error) = self.shared.volumes.remove(&self.uid).await {
            tracing::warn!(pod = self.uid, %error, "volumes not removed");
        }
        self.shared.reporter.flushed(&self.uid).await;
        let how = Delete { uid: self.uid.clone(), grace_period_s: Some(0), ..Delete::default() };
        let (namespace, name) = (crate::pod::namespace(pod), crate::pod::name(pod));
        match self.shared.client.delete::<Pod>(namespace, name, how).await {
            Err(error) if !error.is_not_found() && !error.is_conflict() => {
                Err(Error { not_found: false, message: error.to_string() })
            }
            _ => {
                self.finished = true;
                Ok(())
            }
        }
    }

    fn tell(
        &self,
        pod: &Pod,
        container: Option<&str>,
        severity: &'static str,
        reason: &str,
        text: impl Into<String>,
    ) {
        self.shared.events.record(about(pod, container), severity, reason, text);
    }
}

async fn pre_stop(
    shared: &Shared,
    container: &ContainerSpec,
    id: &str,
    ip: &str,
    grace: Duration,
    about: ObjectReference,
) {
    let Some(hook) = container.lifecycle.as_ref().and_then(|l| l.pre_stop.as_ref()) else { return };
    let hook = crate::prober::handlers::hook(&shared.runtime, id, hook, container, ip);
    let text = match tokio::time::timeout(grace, hook).await {
        Ok(Ok(())) => return,
        Ok(Err(error)) => error,
        Err(_) => "it did not end in time".to_owned(),
    };
    // What a hook prints may be secret: it is not for events.
    tracing::info!(container = id, error = text, "preStop hook failed");
    shared.events.record(about, "Warning", "FailedPreStopHook", "PreStopHook failed");
}

/// The running container that one which was added is to look at, if it names one.
fn target(pod: &Pod, name: &str, seen: &RuntimePod) -> Option<String> {
    let mut added = pod.spec.as_ref()?.ephemeral_containers.iter().flatten();
    let target = added.find(|c| c.name == name)?.target_container_name.as_deref()?;
    seen.latest(target).filter(|run| run.state == State::Running).map(|run| run.id.clone())
}

/// A container of a pod by name.
pub(crate) fn find(pod: &Pod, name: &str) -> Option<(Role, ContainerSpec)> {
    let spec = pod.spec.as_ref()?;
    let own = containers(spec).find(|(_, c)| c.name == name).map(|(role, c)| (role, c.clone()));
    let added = || ephemeral_containers(spec).into_iter().find(|c| c.name == name);
    own.or_else(|| Some((Role::Ephemeral, added()?)))
}

/// A reference to a pod, or to one of its containers.
pub(crate) fn about(pod: &Pod, container: Option<&str>) -> ObjectReference {
    let mut about = reference(pod);
    if let Some(name) = container {
        let role = find(pod, name).map(|(role, _)| role);
        let list = match role {
            Some(Role::App) => "containers",
            Some(Role::Ephemeral) => "ephemeralContainers",
            _ => "initContainers",
        };
        about.field_path = Some(format!("spec.{list}{{{name}}}"));
    }
    about
}
