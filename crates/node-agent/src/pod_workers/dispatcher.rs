//! All pods of the node: one worker each, woken by what the API server and the runtime say.

use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use client::Key;
use daemon::{Backoff, Context};
use futures::StreamExt;
use k8s_openapi::api::core::v1::{Node, Pod};
use tokio::sync::Notify;

use crate::cm::allocatable::Pressure;
use crate::eviction;
use crate::images::gc::of_node;
use crate::pod::uid;
use crate::pod_workers::{Inbox, Shared, Worker};
use crate::runtime::Event;
use crate::static_pods::{self, is_mirror};

/// How often the runtime is looked through for what no event told of.
const RELIST: Duration = Duration::from_secs(60);
/// After the event stream has begun, what happened before it is looked for this much later.
const RELIST_FIRST: Duration = Duration::from_millis(500);
/// How long static pods wait to hear of Services, which their variables tell of.
const SERVER_WAIT: Duration = Duration::from_secs(3);
const RETRY_FIRST: Duration = Duration::from_millis(100);
const RETRY_MOST: Duration = Duration::from_secs(10);

/// Records as events that the agent starts, that the machine was rebooted, and how the node's conditions change.
fn tell_of_node(shared: &Shared) {
    let (events, name) = (shared.events.clone(), shared.node.name.clone());
    events.record(of_node(&name), "Normal", "Starting", "Starting kubelet.");
    let reasons = |node: Option<&Node>| -> Vec<String> {
        let all = node.and_then(|node| node.status.as_ref()?.conditions.as_ref());
        let own =
            all.into_iter().flatten().filter_map(|c| c.reason.as_ref()?.strip_prefix("Kubelet"));
        own.map(|reason| format!("Node{reason}")).collect()
    };
    let boot_id = |node: Option<&Node>| -> Option<String> {
        Some(node?.status.as_ref()?.node_info.as_ref()?.boot_id.clone()).filter(|id| !id.is_empty())
    };
    shared.cache.on_change::<Node>(move |change| {
        if let (Some(old), Some(new)) = (boot_id(change.old_as()), boot_id(change.new_as()))
            && old != new
        {
            let text = format!("Node {name} has been rebooted, boot id: {new}");
            events.record(of_node(&name), "Warning", "Rebooted", text);
        }
        let before = reasons(change.old_as());
        for reason in reasons(change.new_as()).iter().filter(|now| !before.contains(now)) {
            let text = format!("Node {name} status is now: {reason}");
            events.record(of_node(&name), "Normal", reason, text);
        }
    });
}

/// The workers of a node.
pub(crate) struct Agent {
    shared: Arc<Shared>,
    /// There may be something to deliver.
    changed: Arc<Notify>,
}

impl Agent {
    /// Starts the agent as parts of `ctx`. Nothing is done to any pod but the static ones before the API
    /// server has told of all of them once.
    pub(crate) fn start(shared: Arc<Shared>, data_dir: &Path, ctx: &Context) {
        tell_of_node(&shared);
        let agent = Arc::new(Self { shared, changed: Arc::default() });
        let (own, changed) = (agent.clone(), agent.changed.clone());
        agent.shared.cache.on_change::<Pod>(move |_| changed.notify_one());
        ctx.tasks.endless("pods", async move { own.follow_pods().await });
        if agent.shared.statics.is_wanted() {
            let own = agent.clone();
            ctx.tasks.endless("static pods", async move { own.keep_mirrors().await });
        }
        let (own, dir) = (agent.clone(), data_dir.to_owned());
        ctx.tasks.endless("eviction", async move { own.evict(&dir).await });
        ctx.tasks.endless("runtime events", async move { agent.follow_runtime().await });
    }

    async fn follow_pods(self: &Arc<Self>) {
        let mut synced =
            tokio::time::timeout(SERVER_WAIT, self.shared.cache.synced()).await.is_ok();
        self.look_through().await;
        loop {
            self.deliver(if synced { self.shared.cache.list() } else { Vec::new() });
            tokio::select! {
                () = self.changed.notified() => {}
                () = self.shared.cache.synced(), if !synced => {
                    synced = true;
                    self.look_through().await;
                }
            }
        }
    }

    /// Hands every pod to its worker, and tells workers of pods that are gone.
    fn deliver(self: &Arc<Self>, served: Vec<Arc<Pod>>) {
        let (mirrors, mut pods): (Vec<_>, Vec<_>) =
            served.into_iter().partition(|pod| is_mirror(pod));
        for (pod, mirror) in self.shared.statics.pods(&mirrors) {
            // The one before it of this name may still have its ports and files.
            let key = Key::of(&pod.metadata);
            let is_before = |(of, inbox): (&String, &Arc<Inbox>)| {
                inbox.static_key.get() == Some(&key)
                    && (of != uid(&pod) || inbox.ending.is_cancelled())
            };
            if self.shared.inboxes.lock().iter().any(is_before) {
                continue;
            }
            let inbox = self.inbox(uid(&pod));
            inbox.static_key.get_or_init(|| key);
            let of = |mirror: &Option<Arc<Pod>>| mirror.as_ref().map(|m| uid(m).to_owned());
            let old = std::mem::replace(&mut *inbox.mirror.lock(), mirror.clone());
            if of(&old) != of(&mirror) {
                // A new mirror knows nothing yet.
                inbox.unsaid.store(true, Ordering::SeqCst);
                inbox.wake.notify_one();
            }
            pods.push(pod);
        }
        let pods: HashMap<String, Arc<Pod>> =
            pods.into_iter().map(|pod| (uid(&pod).to_owned(), pod)).collect();
        let known: Vec<(String, Arc<Inbox>)> = self
            .shared
            .inboxes
            .lock()
            .iter()
            .map(|(uid, inbox)| (uid.clone(), inbox.clone()))
            .collect();
        for (uid, inbox) in known {
            if !pods.contains_key(&uid) && inbox.pod.lock().take().is_some() {
                inbox.ending.cancel();
                inbox.wake.notify_one();
            }
        }
        for (uid, pod) in pods {
            let inbox = self.inbox(&uid);
            if pod.metadata.deletion_timestamp.is_some() {
                inbox.ending.cancel();
            }
            let mut slot = inbox.pod.lock();
            let revision = |pod: &Pod| pod.metadata.resource_version.clone();
            if slot.as_deref().map(revision) != Some(revision(&pod)) {
                *slot = Some(pod);
                drop(slot);
                inbox.wake.notify_one();
            }
        }
    }

    /// The inbox of a pod; its worker is started with the first message.
    fn inbox(self: &Arc<Self>, uid: &str) -> Arc<Inbox> {
        let mut inboxes = self.shared.inboxes.lock();
        if let Some(inbox) = inboxes.get(uid) {
            return inbox.clone();
        }
        let inbox = Arc::new(Inbox::default());
        inboxes.insert(uid.to_owned(), inbox.clone());
        let worker = Worker::new(self.shared.clone(), uid.to_owned(), inbox.clone());
        let (agent, uid, own) = (self.clone(), uid.to_owned(), inbox.clone());
        self.shared.ctx.tasks.job(async move {
            // The first message is put into the inbox by whoever asked for it.
            own.wake.notified().await;
            worker.run().await;
            agent.shared.inboxes.lock().remove(&uid);
            agent.changed.notify_one();
        });
        inbox
    }

    /// Follows the files of static pods, and has the API server show them.
    async fn keep_mirrors(&self) {
        let shared = &self.shared;
        loop {
            if shared.statics.read() {
                self.changed.notify_one();
            }
            let node = shared.cache.get::<Node>("", &shared.node.name);
            let there = shared.cache.list::<Pod>();
            shared.statics.mirror(&shared.client, &there, node.as_deref()).await;
            tokio::time::sleep(static_pods::PERIOD).await;
        }
    }

    /// Ends pods that keep too much on disk, and others when the node runs short.
    async fn evict(&self, data_dir: &Path) {
        let mut pressure = Pressure::default();
        // Images that pods will want look unused as long as these are not known.
        self.shared.cache.synced().await;
        loop {
            let evictions = eviction::look(&self.shared, data_dir, &mut pressure).await;
            // Just after our start a pod may have no worker yet to hear of it.
            let heard = evictions.iter().all(|of| self.shared.inboxes.lock().contains_key(&of.uid));
            let wait = if heard { eviction::PERIOD } else { eviction::PERIOD / 10 };
            evictions.into_iter().for_each(|eviction| self.shared.evict(eviction));
            // Pods that have ended weigh nothing any more.
            if let Err(error) = self.shared.weigh() {
                tracing::debug!(%error, "classes of pods keep their weights");
            }
            tokio::time::sleep(daemon::jitter(wait)).await;
        }
    }

    async fn follow_runtime(self: &Arc<Self>) {
        let mut backoff = Backoff::new(RETRY_FIRST, RETRY_MOST);
        loop {
            let mut events = self.shared.runtime.events();
            let mut wait = RELIST_FIRST;
            // One timer over all events, or a busy node would never get to it.
            let mut relist = Box::pin(tokio::time::sleep(wait));
            loop {
                let event = tokio::select! {
                    event = events.next() => event,
                    () = &mut relist => {
                        relist.set(tokio::time::sleep(RELIST));
                        if std::mem::replace(&mut wait, RELIST) == RELIST_FIRST {
                            self.shared.inboxes.lock().values().for_each(|inbox| inbox.wake.notify_one());
                        }
                        self.look_through().await;
                        continue;
                    }
                };
                match event {
                    Some(Ok(event)) => {
                        backoff.reset();
                        self.tell(event).await;
                    }
                    Some(Err(error)) => {
                        tracing::warn!(%error, "runtime events broke");
                        break;
                    }
                    None => break,
                }
            }
            tokio::time::sleep(backoff.delay()).await;
        }
    }

    async fn tell(self: &Arc<Self>, event: Event) {
        let (Event::Exit { container, .. } | Event::Oom { container }) = &event;
        let mut owner = self.shared.owners.lock().get(container).cloned();
        if owner.is_none() {
            // It ended before its worker had looked.
            self.look_through().await;
            owner = self.shared.owners.lock().get(container).cloned();
        }
        let inbox = owner.and_then(|uid| self.shared.inboxes.lock().get(&uid).cloned());
        let Some(inbox) = inbox else { return };
        match event {
            Event::Exit { container, end } => inbox.exits.lock().insert(container, end).is_none(),
            Event::Oom { container } => inbox.oom.lock().insert(container),
        };
        inbox.wake.notify_one();
    }

    /// Looks at everything that is on the node: owners of containers, and pods that nobody knows.
    async fn look_through(self: &Arc<Self>) {
        let pods = match self.shared.runtime.pods().await {
            Ok(pods) => pods,
            Err(error) => {
                tracing::warn!(%error, "runtime does not say what it has");
                return;
            }
        };
        let mut owners = HashMap::new();
        for (uid, pod) in &pods {
            owners.extend(pod.containers.iter().map(|c| (c.id.clone(), uid.clone())));
            owners.extend(pod.sandboxes.iter().map(|s| (s.id.clone(), uid.clone())));
        }
        *self.shared.owners.lock() = owners;
        if !self.shared.cache.is_synced() {
            return;
        }
        // A pod whose removal was cut short may have nothing left but files and cgroups.
        let mut uids = self.shared.volumes.all();
        uids.extend(pods.into_keys());
        uids.extend(self.shared.claims.pods());
        uids.extend(self.shared.pins.pods());
        for uid in &uids {
            let known = self.shared.inboxes.lock().contains_key(uid);
            let served = self.shared.statics.has(uid)
                || self.shared.cache.list::<Pod>().iter().any(|p| crate::pod::uid(p) == uid);
            if !known && !served {
                tracing::info!(pod = uid, "pod that the API server does not know is ended");
                self.inbox(uid).wake.notify_one();
            }
        }
        self.shared.end_late_cgroups().await;
    }
}
