//! The shell around the decision: hears of pods and nodes, places what waits, binds in batches, and makes room.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use client::client::{Delete, Patch, status_patch};
use client::plan::{controlled_by, reference};
use client::{Cache, Client, Key, Kind, Recorder};
use daemon::Context;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::resource::v1::ResourceClaim;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use wire::apiserver as pb;

use crate::algorithm::preemption::{Preemption, Victim, waits_for_victims};
use crate::algorithm::{Nowhere, Placement};
use crate::cache::{Decided, World, groups, is_member};
use crate::config::kube_scheduler::Configuration;
use crate::event_handlers::{self, Hear};
use crate::explain::server::Live;
use crate::extender::{self, Extender};
use crate::framework::pod_info::Ask;
use crate::framework::slim_pod::Pod;
use crate::plugins::dynamic_resources::{FINALIZER, Readiness, Reservation, has_conditions};
use crate::plugins::volume_binding::{SELECTED_NODE, Step};
use crate::plugins::{Plugin, Plugins};
use crate::queue::Queue;

/// Pods placed and bound in one go.
const BATCH_PODS: usize = 500;
/// How long the loop sleeps when nothing is due.
const IDLE: Duration = Duration::from_secs(60);
/// The annotation of a claim that was made for extended resources.
const EXTENDED_CLAIM: &str = "resource.kubernetes.io/extended-resource-claim";

/// What the listeners and the loop share.
pub(crate) struct Shared {
    pub(crate) world: Mutex<World>,
    woken: Notify,
    /// One for each profile, by the scheduler's name.
    recorders: BTreeMap<String, Recorder>,
    extenders: Arc<[Extender]>,
    ctx: Context,
}

impl Shared {
    /// Records an event in the name of the scheduler that this pod asked for.
    fn record(&self, by: &Ask, about: &Pod, severity: &'static str, reason: &str, text: String) {
        if let Some(recorder) = self.recorders.get(&by.profile.name) {
            recorder.record(reference(about), severity, reason, text);
        }
    }

    /// Tells the world of something, and wakes the loop.
    fn hear(&self, news: impl FnOnce(&mut World)) {
        news(&mut self.world.lock());
        self.woken.notify_one();
    }
}

/// Schedules until `leading` ends; others may look at the world meanwhile through `live`.
pub(crate) async fn run(
    client: Client,
    cache: Cache,
    configuration: Configuration,
    live: Live,
    ctx: Context,
    leading: CancellationToken,
) {
    let names = configuration.profiles.iter().map(|profile| profile.name.clone());
    let recorder = |name: String| (name.clone(), Recorder::start(client.clone(), &name, "", &ctx));
    let recorders = names.map(recorder).collect();
    let world = Mutex::new(World::new(configuration.profiles, configuration.backoff));
    let (woken, extenders) = (Notify::new(), configuration.extenders);
    let shared = Arc::new(Shared { world, woken, recorders, extenders, ctx: ctx.clone() });
    let listener = shared.clone();
    let hear: Arc<Hear> = Arc::new(move |news| listener.hear(news));
    event_handlers::listen(&cache, &hear);
    tokio::select! {
        () = leading.cancelled() => return,
        () = cache.synced() => {}
    }
    shared.hear(|world| event_handlers::catch_up(&cache, world));
    *live.lock() = Arc::downgrade(&shared);
    tracing::info!("scheduler started");
    while !leading.is_cancelled() {
        let now = ctx.clock.monotonic();
        let keys = shared.world.lock().queue.take(now, BATCH_PODS);
        if keys.is_empty() {
            let due = shared.world.lock().queue.next_due();
            let wait = due.map_or(IDLE, |at| at.saturating_sub(now)).min(IDLE);
            tokio::select! {
                () = leading.cancelled() => return,
                () = shared.woken.notified() => {}
                () = tokio::time::sleep(wait.max(Duration::from_millis(1))) => {}
            }
            continue;
        }
        let (mut decided, others) = {
            let mut world = shared.world.lock();
            let pods = keys.iter().filter_map(|key| cache.at::<Pod>(key));
            let pods = pods.filter(|pod| world.waits(pod));
            // A group stays together, even if they care for only some of it.
            let asked = |pod: &Pod| shared.extenders.iter().any(|e| e.cares(pod) || is_member(pod));
            let (others, own) = pods.partition(|pod| asked(pod));
            (world.decide(own), others)
        };
        decided.extend(consult(&client, &cache, &shared, others).await);
        let (mut placed, mut refused, mut with_devices) = (Vec::new(), Vec::new(), Vec::new());
        for (ask, pod, placement) in decided {
            match placement {
                Placement::Node(node) if claim_first(&client, &shared, &ask, &pod, &node).await => {
                }
                Placement::Node(node) if ask.devices.is_empty() => placed.push((ask, pod, node)),
                Placement::Node(node) => {
                    let claims = shared.world.lock().snapshot.devices.reservations(&ask);
                    with_devices.push(((ask, pod, node), claims));
                }
                Placement::Nowhere(why) => refused.push((ask, pod, why)),
            }
        }
        tokio::join!(
            bind_with_volumes(&client, &shared, placed),
            refuse(&client, &cache, &shared, &refused),
            async {
                let reserved = reserve_devices(&client, &shared, with_devices).await;
                let ready = await_devices(&client, &shared, reserved).await;
                bind_with_volumes(&client, &shared, ready).await;
            }
        );
    }
}

/// Binds the pods that have their volumes, and asks for those of the others.
async fn bind_with_volumes(client: &Client, shared: &Shared, placed: Vec<Placed>) {
    let (mut ready, mut early) = (Vec::new(), Vec::new());
    for (ask, pod, node) in placed {
        match shared.world.lock().steps(&ask, &node) {
            steps if steps.is_empty() => ready.push((ask, pod, node)),
            steps => early.push((ask, node, steps)),
        }
    }
    tokio::join!(bind(client, shared, &ready), ask_for_volumes(client, shared, &early));
}

/// Whether the pod needs a claim for its extended resources on this node. That is made then, and the pod placed again.
async fn claim_first(client: &Client, shared: &Shared, ask: &Ask, pod: &Pod, node: &str) -> bool {
    let imagine = || {
        let snapshot = &shared.world.lock().snapshot;
        snapshot.devices.imagine(ask, snapshot.node(snapshot.number(node)?)?)
    };
    let Some((mut claim, mappings)) = ask.extended.is_open().then(imagine).flatten() else {
        return false;
    };
    shared.hear(|world| world.not_bound(ask, shared.ctx.clock.monotonic()));
    let (Key { namespace, name }, meta) = (&ask.key, &mut claim.metadata);
    meta.namespace = Some(namespace.clone());
    meta.generate_name = Some(format!("{:.38}-extended-resources-", name.replace('.', "-")));
    meta.annotations = Some([(EXTENDED_CLAIM.into(), "true".into())].into());
    meta.owner_references = Some(vec![controlled_by(pod)]);
    let written = async {
        let made = client.create(&claim).await?.metadata.name;
        let change = json!({
            "metadata": {"resourceVersion": pod.metadata.resource_version},
            "status": {"extendedResourceClaimStatus": {"resourceClaimName": made, "requestMappings": mappings}},
        });
        let named = client.patch::<Pod>(namespace, name, "status", Patch::Merge(change)).await;
        if named.as_ref().is_err_and(client::Error::is_conflict) {
            // The next try makes another, and this one would count against quotas for as long as the pod lives.
            let key = Key::new(namespace.clone(), made.unwrap_or_default());
            client.delete_raw(&Kind::of::<ResourceClaim>(), &key, Delete::default()).await?;
        }
        named
    };
    if let Err(error) = written.await {
        shared.record(ask, pod, "Warning", "FailedScheduling", error.to_string());
    }
    true
}

/// Has the volumes made or reserved that pods need before they can be bound, and lets the pods wait for that. For all others
/// they are there meanwhile: a volume may tie one to its node for good.
async fn ask_for_volumes(client: &Client, shared: &Shared, early: &[(Ask, String, Vec<Step>)]) {
    for (ask, node, steps) in early {
        // A provisioner that fails takes the node off its claim again.
        let again = ask.held && steps.iter().any(|step| matches!(step, Step::Select(_)));
        let waits = if again { Queue::refuse } else { Queue::expect };
        let now = shared.ctx.clock.monotonic();
        waits(&mut shared.world.lock().queue, &ask.key, now, Plugins::of(&[Plugin::VolumeBinding]));
        for step in steps {
            let written = match step {
                Step::Wait => continue,
                Step::Select(claim) => {
                    let change = json!({"metadata": {"annotations": {SELECTED_NODE: node}}});
                    let patch = Patch::Merge(change);
                    let (namespace, name) = (&claim.namespace, &claim.name);
                    client
                        .patch::<PersistentVolumeClaim>(namespace, name, "", patch)
                        .await
                        .map(drop)
                }
                Step::Reserve { volume, version, claim, uid } => {
                    let change = json!({
                        "metadata": {
                            "resourceVersion": version,
                            "annotations": {"pv.kubernetes.io/bound-by-controller": "yes"},
                        },
                        "spec": {"claimRef": {"apiVersion": "v1", "kind": "PersistentVolumeClaim",
                            "namespace": claim.namespace, "name": claim.name, "uid": uid}},
                    });
                    client
                        .patch::<PersistentVolume>("", volume, "", Patch::Merge(change))
                        .await
                        .map(drop)
                }
            };
            if let Err(error) = written {
                tracing::info!(key = %ask.key, node, %error, "volumes were not asked for, trying again");
                shared.world.lock().queue.fail(&ask.key, shared.ctx.clock.monotonic());
                break;
            }
        }
    }
}

/// Decides for pods that extenders have a say in, one after the other.
async fn consult(
    client: &Client,
    cache: &Cache,
    shared: &Shared,
    pods: Vec<Arc<Pod>>,
) -> Vec<Decided> {
    let mut decided = Vec::new();
    for together in groups(&pods) {
        let first = decided.len();
        for pod in together {
            match consult_about(client, cache, shared, pod).await {
                Ok(one) => decided.push(one),
                Err(error) => {
                    let mut world = shared.world.lock();
                    let ask = world.snapshot.ask(pod);
                    world.queue.fail(&ask.key, shared.ctx.clock.monotonic());
                    shared.record(&ask, pod, "Warning", "FailedScheduling", error);
                }
            }
        }
        shared.world.lock().all_or_none(&mut decided[first..]);
    }
    decided
}

/// A pod's object as the API has it: we keep a part only.
async fn whole(client: &Client, key: &Key) -> Result<Value, String> {
    let object = client.get_raw(&Kind::of::<Pod>(), &key.namespace, &key.name).await;
    let object = object.map_err(|error| error.to_string())?;
    serde_json::from_slice(&object.json).map_err(|error| error.to_string())
}

async fn consult_about(
    client: &Client,
    cache: &Cache,
    shared: &Shared,
    pod: &Arc<Pod>,
) -> Result<Decided, String> {
    let object = whole(client, &Key::of(&pod.metadata)).await?;
    let names = shared.world.lock().offer(pod);
    let nodes = names.iter().filter_map(|name| cache.get("", name)).collect();
    let verdict = extender::consult(&shared.extenders, pod, &object, nodes).await?;
    let (ask, pod, mut placement) = {
        let mut world = shared.world.lock();
        // Nobody would give up a place that it got now.
        if !world.queue.contains(&Key::of(&pod.metadata)) {
            return Err("the pod has gone while extenders were asked".to_owned());
        }
        world.decide_one(pod.clone(), Some(&verdict))
    };
    // They also say whether the pods that would have to go should.
    if let Placement::Nowhere(nowhere) = &mut placement
        && !nowhere.preemptions.is_empty()
    {
        let preemptions = std::mem::take(&mut nowhere.preemptions);
        let left = spare(client, shared, &pod, &object, preemptions).await;
        let best = left.iter().flatten().next().map_or("", |best| &best.node);
        shared.world.lock().snapshot.nominate(&ask, best);
        nowhere.preemptions = left?;
    }
    Ok((ask, pod, placement))
}

/// What extenders leave of ways to make room for a pod.
async fn spare(
    client: &Client,
    shared: &Shared,
    pod: &Pod,
    object: &Value,
    preemptions: Vec<Preemption>,
) -> Result<Vec<Preemption>, String> {
    let asked = |e: &&Extender| !e.preempt.is_empty() && e.cares(pod);
    let mut victims = HashMap::new();
    // Those who know the nodes know their pods.
    if shared.extenders.iter().filter(asked).any(|extender| !extender.knows_nodes) {
        for victim in preemptions.iter().flat_map(|preemption| &preemption.victims) {
            victims.insert(victim.uid.clone(), whole(client, &victim.key).await?);
        }
    }
    extender::spare(&shared.extenders, pod, object, preemptions, &victims).await
}

/// A pod, and the node that it was placed on.
type Placed = (Ask, Arc<Pod>, String);

/// Writes to claims which devices they get and for whom; returns the pods that can be bound now.
async fn reserve_devices(
    client: &Client,
    shared: &Shared,
    placed: Vec<(Placed, Vec<Reservation>)>,
) -> Vec<Placed> {
    let mut ready = Vec::new();
    // One after the other: a pod may need what was written for the one before it.
    for (pod, claims) in placed {
        let mut written = Ok(());
        for claim in &claims {
            if written.is_ok() {
                written = reserve(client, shared, &pod.0, claim).await;
            }
        }
        match written {
            Ok(()) => ready.push(pod),
            Err(error) => {
                tracing::info!(key = %pod.0.key, %error, "devices were not reserved, trying again");
                shared.world.lock().not_bound(&pod.0, shared.ctx.clock.monotonic());
            }
        }
    }
    ready
}

/// Returns the pods whose devices are ready for them; the others wait, or look for other devices.
async fn await_devices(client: &Client, shared: &Shared, reserved: Vec<Placed>) -> Vec<Placed> {
    let (mut ready, mut failed) = (Vec::new(), Vec::new());
    let (now, at) = (shared.ctx.clock.monotonic(), shared.ctx.clock.now());
    for placed in reserved {
        let mut world = shared.world.lock();
        match world.snapshot.devices.readiness(&placed.0, at) {
            Readiness::Ready => ready.push(placed),
            Readiness::Waits => {
                world.queue.expect(&placed.0.key, now, Plugins::of(&[Plugin::DynamicResources]))
            }
            Readiness::Failed(claim) => {
                world.not_bound(&placed.0, now);
                failed.push(claim);
            }
        }
    }
    for claim in failed {
        tracing::info!(%claim, "devices were not made ready for their node");
        release(client, &claim).await;
    }
    ready
}

async fn reserve(
    client: &Client,
    shared: &Shared,
    ask: &Ask,
    of: &Reservation,
) -> Result<(), client::Error> {
    let (namespace, name) = (&of.claim.namespace, &of.claim.name);
    let mut version = of.version.clone();
    if of.allocation.is_some() && !of.protected {
        let patch = json!({"metadata": {
            "uid": of.uid, "resourceVersion": version, "finalizers": [FINALIZER],
        }});
        let patch = Patch::Strategic(patch);
        let claim = client.patch::<ResourceClaim>(namespace, name, "", patch).await?;
        version = claim.metadata.resource_version.unwrap_or_default();
    }
    let consumer = json!({"resource": "pods", "name": ask.key.name, "uid": ask.uid});
    let mut patch = json!({"metadata": {"uid": of.uid}, "status": {"reservedFor": [consumer]}});
    if let Some(allocation) = &of.allocation {
        patch["status"]["allocation"] = json!(allocation);
        if has_conditions(allocation) {
            // From now on they have to be made ready.
            patch["status"]["allocation"]["allocationTimestamp"] =
                json!(Time(shared.ctx.clock.now()));
        }
        // Nobody else may have given it devices meanwhile.
        patch["metadata"]["resourceVersion"] = json!(version);
    }
    client.patch::<ResourceClaim>(namespace, name, "status", Patch::Strategic(patch)).await?;
    Ok(())
}

/// Lets a claim give its devices back.
async fn release(client: &Client, claim: &Key) {
    let patch = json!({"status": {"allocation": null, "reservedFor": null, "devices": null}});
    let patch = Patch::Merge(patch);
    let done = client.patch::<ResourceClaim>(&claim.namespace, &claim.name, "status", patch).await;
    if let Err(error) = done {
        tracing::info!(%claim, %error, "devices were not given back");
    }
}

async fn bind(client: &Client, shared: &Shared, placed: &[Placed]) {
    let (mut own, mut others) = (Vec::new(), Vec::new());
    for one in placed {
        let binds = |e: &Extender| !e.bind.is_empty() && e.cares(&one.1);
        match shared.extenders.iter().find(|extender| binds(extender)) {
            None => own.push(one),
            Some(extender) => others.push((extender, one)),
        }
    }
    for (extender, one) in others {
        let error = extender.bind(&one.0, &one.2).await.err();
        bound(shared, one, error);
    }
    if !own.is_empty() {
        bind_batch(client, shared, &own).await;
    }
}

async fn bind_batch(client: &Client, shared: &Shared, placed: &[&Placed]) {
    let item = |(ask, _, node): &&Placed| pb::Binding {
        namespace: ask.key.namespace.clone(),
        name: ask.key.name.clone(),
        uid: ask.uid.clone(),
        node: node.clone(),
    };
    let results = client.bind(placed.iter().map(item).collect()).await;
    let now = shared.ctx.clock.monotonic();
    let mut each: Vec<Option<client::Error>> = Vec::with_capacity(placed.len());
    match results {
        Ok(results) => each.extend(results.into_iter().map(Result::err)),
        Err(error) => {
            tracing::info!(%error, "batch was not bound, trying again");
            let mut world = shared.world.lock();
            for (ask, _, _) in placed {
                world.not_bound(ask, now);
            }
            return;
        }
    }
    for (placed, error) in placed.iter().zip(each) {
        bound(shared, placed, error.map(|error| error.to_string()));
    }
}

/// A pod was bound, or was not.
fn bound(shared: &Shared, (ask, pod, node): &Placed, error: Option<String>) {
    let key = &ask.key;
    let Some(error) = error else {
        let message = format!("Successfully assigned {key} to {node}");
        shared.record(ask, pod, "Normal", "Scheduled", message);
        return;
    };
    tracing::info!(%key, node, error, "pod was not bound");
    shared.world.lock().not_bound(ask, shared.ctx.clock.monotonic());
}

/// Says why pods have no place, and makes room for those that others have to yield to.
async fn refuse(
    client: &Client,
    cache: &Cache,
    shared: &Shared,
    refused: &[(Ask, Arc<Pod>, Nowhere)],
) {
    let now = shared.ctx.clock.monotonic();
    let at = shared.ctx.clock.now().strftime("%Y-%m-%dT%H:%M:%SZ").to_string();
    let mut patches = Vec::new();
    for (ask, pod, why) in refused {
        let waits = if why.preemptions.is_empty() { Queue::refuse } else { Queue::expect };
        waits(&mut shared.world.lock().queue, &ask.key, now, why.by);
        shared.record(ask, pod, "Warning", "FailedScheduling", why.message.clone());
        // A place is not kept for who cannot have it any more.
        let in_vain =
            !ask.nominated.is_empty() && !waits_for_victims(ask, &shared.world.lock().snapshot);
        let node = why.preemptions.first().map(|p| p.node.as_str()).or(in_vain.then_some(""));
        let condition = json!({
            "type": "PodScheduled", "status": "False", "reason": "Unschedulable",
            "message": why.message,
        });
        patches.extend(status(pod, condition, node, &at));
    }
    if !patches.is_empty()
        && let Err(error) = client.update_status(patches).await
    {
        tracing::info!(%error, "conditions were not written");
    }
    for (ask, _, why) in refused {
        if let Some(claim) = &why.release {
            release(client, claim).await;
        }
        if let Some(preemption) = why.preemptions.first() {
            evict(client, cache, shared, (ask, preemption), &at).await;
        }
    }
}

/// The victims of a pod go.
async fn evict(
    client: &Client,
    cache: &Cache,
    shared: &Shared,
    (ask, preemption): (&Ask, &Preemption),
    at: &str,
) {
    let victims = preemption.victims.iter().filter_map(|victim| cache.at::<Pod>(&victim.key));
    // One that only waits for its volumes there has to look elsewhere, but need not go.
    let (held, victims): (Vec<_>, Vec<_>) = victims
        .filter(|pod| pod.metadata.deletion_timestamp.is_none())
        .partition(|pod| shared.world.lock().release(pod, shared.ctx.clock.monotonic()));
    let goes = |victim: &&Victim| held.iter().all(|pod| Key::of(&pod.metadata) != victim.key);
    let message = format!("{}: preempting to accommodate a higher priority pod", ask.profile.name);
    for victim in &victims {
        let key = Key::of(&victim.metadata);
        let condition = json!({
            "type": "DisruptionTarget", "status": "True", "reason": "PreemptionByScheduler",
            "message": message, "lastTransitionTime": at,
            "observedGeneration": victim.metadata.generation,
        });
        // Beside its other conditions, which we don't keep.
        let patch = Patch::Strategic(json!({"status": {"conditions": [condition]}}));
        let told = client.patch::<Pod>(&key.namespace, &key.name, "status", patch).await;
        if let Err(error) = told {
            tracing::info!(%key, %error, "victim was not told why it goes");
        }
    }
    for Victim { key, uid, .. } in preemption.victims.iter().filter(goes) {
        let how = Delete { uid: uid.clone(), ..Delete::default() };
        match client.delete::<Pod>(&key.namespace, &key.name, how).await {
            Ok(()) => {
                tracing::info!(%key, node = preemption.node, for_pod = %ask.key, "pod preempted");
                if let Some(pod) = victims.iter().find(|p| Key::of(&p.metadata) == *key) {
                    let message =
                        format!("Preempted by pod {} on node {}", ask.uid, preemption.node);
                    shared.record(ask, pod, "Normal", "Preempted", message);
                }
            }
            Err(error) if error.is_not_found() => {}
            // The pod is tried again, and finds its victims again.
            Err(error) => {
                tracing::info!(%key, %error, "pod was not preempted");
                shared.world.lock().queue.fail(&ask.key, shared.ctx.clock.monotonic());
            }
        }
    }
}

/// The patch that sets a condition, and the nominated node if one is given; `None` if both are so already.
fn status(
    pod: &Pod,
    mut condition: Value,
    nominated: Option<&str>,
    at: &str,
) -> Option<pb::StatusPatch> {
    let conditions = || pod.status.iter().flat_map(|s| s.conditions.iter().flatten());
    let kind = condition["type"].as_str().unwrap_or_default().to_owned();
    let old = conditions().find(|c| c.type_ == kind);
    let same = old.is_some_and(|c| {
        condition["status"] == c.status
            && condition["message"].as_str() == c.message.as_deref()
            && c.observed_generation == pod.metadata.generation
    });
    condition["observedGeneration"] = json!(pod.metadata.generation);
    let known = pod.status.as_ref().and_then(|s| s.nominated_node_name.as_deref());
    if same && (nominated.is_none() || nominated == known) {
        return None;
    }
    let since = old.filter(|c| condition["status"] == c.status);
    let since = since.and_then(|c| c.last_transition_time.clone());
    condition["lastTransitionTime"] = since.map_or_else(|| json!(at), |t| json!(t));
    let mut all: Vec<Value> = conditions().filter(|c| c.type_ != kind).map(|c| json!(c)).collect();
    all.push(condition);
    let mut status = json!({"conditions": all});
    if let Some(node) = nominated {
        status["nominatedNodeName"] = json!(node);
    }
    let key = Key::of(&pod.metadata);
    let version = pod.metadata.resource_version.as_deref().unwrap_or_default();
    let uid = pod.metadata.uid.as_deref().unwrap_or_default();
    Some(status_patch(&Kind::of::<Pod>(), &key, uid, version, &json!({"status": status})))
}
