//! The scheduling loop and binding cycle: all of the scheduler's writes to the API server.
//!
//! The loop pops a batch of pods, runs the scheduling cycle for each, and hands the results to the
//! binding cycles, which bind the successes and report the failures meanwhile. This module holds
//! the I/O of the DefaultBinder, VolumeBinding, DynamicResources and DefaultPreemption plugins.
//!
//! Upstream: `pkg/scheduler/schedule_one.go`.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use client::client::{DeleteOptions, Patch, status_patch};
use client::plan::{controller_ref, object_reference};
use client::{Cache, Client, EventType, Key, Kind, Recorder};
use collect_btree::CollectBTree as _;
use daemon::Context;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::resource::v1::ResourceClaim;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::{Notify, mpsc};
use tokio_util::sync::CancellationToken;
use tracing::Instrument as _;
use wire::apiserver as pb;

use crate::algorithm::{FitError, ScheduleResult};
use crate::binding_queue::{Batch, BindingQueue, SLOW_BATCH};
use crate::cache::{
    LeaderCache, ScheduledPod, SchedulerCache, is_group_member, scheduling_cycle_span,
    split_by_group,
};
use crate::config::kube_scheduler::SchedulerConfiguration;
use crate::event_handlers::{self, Dispatcher};
use crate::plugins::default_preemption::{PreemptionCandidate, Victim, has_terminating_victims};

use crate::extender::{self, Extender, ExtenderError};
use crate::framework::plugin_names::{Plugin, PluginSet};
use crate::framework::pod_info::PodInfo;
use crate::framework::slim_pod::Pod;
use crate::framework::storage::SELECTED_NODE_ANNOTATION;
use crate::metrics::{self, AttemptResult, SchedulerMetrics};
use crate::plugins::dynamic_resources::{
    self, BindingStatus, ClaimReservation, ExtendedClaim, FINALIZER, has_binding_conditions,
};
use crate::plugins::volume_binding::BindingAction;
use crate::queue::{Attempt, SchedulingQueue};

/// Maximum number of pods scheduled per iteration.
const MAX_BATCH_SIZE: usize = 500;

/// Maximum time the loop sleeps while the queue has nothing ready.
const MAX_IDLE_SLEEP: Duration = Duration::from_secs(60);

/// The annotation on a ResourceClaim that the scheduler created for extended resources.
const EXTENDED_RESOURCE_CLAIM_ANNOTATION: &str = "resource.kubernetes.io/extended-resource-claim";

/// A pod that is assumed on a node and not bound yet.
struct AssumedPod {
    pod_info: PodInfo,
    pod: Arc<Pod>,
    node: String,
    attempt: Attempt,
}

/// An assumed pod whose ResourceClaims must be updated before it is bound.
struct PodWithDevices {
    assumed: AssumedPod,
    reservations: Vec<ClaimReservation>,
}

/// An assumed pod whose volumes must be bound or provisioned first.
struct PodWithPendingVolumes {
    assumed: AssumedPod,
    actions: Vec<BindingAction>,
}

/// A pod for which no node is feasible.
struct UnschedulablePod {
    pod_info: PodInfo,
    pod: Arc<Pod>,
    fit_error: FitError,
}

/// Why a scheduling cycle that involves extenders produced no result.
#[derive(Debug, thiserror::Error)]
enum CycleError {
    #[error(transparent)]
    GetPod(#[from] client::Error),
    #[error(transparent)]
    DecodePod(#[from] serde_json::Error),
    #[error(transparent)]
    Extender(#[from] ExtenderError),
    #[error("the pod was deleted while extenders were being called")]
    PodDeleted,
}

/// State shared by the informer event handlers and the scheduling loop.
struct SchedulerHandle {
    state: Arc<Mutex<SchedulerCache>>,
    wakeup: Notify,
    /// One event recorder per profile, keyed by scheduler name.
    recorders: BTreeMap<String, Recorder>,
    extenders: Arc<[Extender]>,
    metrics: SchedulerMetrics,
    ctx: Context,
}

impl SchedulerHandle {
    /// Records an event about `regarding`, attributed to the profile that schedules `pod_info`.
    fn record_event(
        &self,
        pod_info: &PodInfo,
        regarding: &Pod,
        event_type: EventType,
        reason: &str,
        message: String,
    ) {
        if let Some(recorder) = self.recorders.get(&pod_info.profile.name) {
            recorder.record(object_reference(regarding), event_type, reason, message);
        }
    }

    /// Records in the metrics that a scheduling attempt has just ended.
    fn record_attempt(&self, result: AttemptResult, pod_info: &PodInfo, attempt: Attempt) {
        let now = self.ctx.clock.monotonic();
        self.metrics.record_attempt(result, &pod_info.profile.name, attempt, now);
    }

    /// Applies `update` to the scheduler state and wakes the scheduling loop.
    fn update_state(&self, update: impl FnOnce(&mut SchedulerCache)) {
        update(&mut self.state.lock());
        self.wakeup.notify_one();
    }
}

/// Runs the scheduling loop until `leading` is cancelled. Publishes its state through
/// `leader_cache` for the explain server.
pub(crate) async fn run(
    client: Client,
    cache: Cache,
    configuration: SchedulerConfiguration,
    leader_cache: LeaderCache,
    ctx: Context,
    leading: CancellationToken,
) {
    let names = configuration.profiles.iter().map(|profile| profile.name.clone());
    let recorder = |name: String| (name.clone(), Recorder::start(client.clone(), &name, "", &ctx));
    let recorders = names.map(recorder).collect_map();
    let state =
        Arc::new(Mutex::new(SchedulerCache::new(configuration.profiles, configuration.backoff)));
    let wakeup = Notify::new();
    let extenders = configuration.extenders;
    metrics::track_pending_pods(&ctx.metrics, &state);
    let metrics = ctx.metrics.get_or_register();
    let shared = Arc::new(SchedulerHandle {
        state,
        wakeup,
        recorders,
        extenders,
        metrics,
        ctx: ctx.clone(),
    });
    let handle = shared.clone();
    let dispatch: Arc<Dispatcher> = Arc::new(move |update| handle.update_state(update));

    // The handlers get the rest of the initial lists, so only what came before them is replayed.
    event_handlers::add_event_handlers(&cache, &dispatch);
    shared.update_state(|state| event_handlers::replay_informers(&cache, state));

    tokio::select! {
        () = leading.cancelled() => return,
        () = cache.wait_for_sync() => {}
    }

    leader_cache.publish(&shared.state);
    tracing::info!("scheduler started");

    // The channel holds each pending pod at most once.
    let (sender, receiver) = mpsc::unbounded_channel();
    tokio::select! {
        () = leading.cancelled() => {}
        () = scheduling_loop(&client, &cache, &shared, sender) => {}
        () = binding_loop(&client, &cache, &shared, receiver) => {}
    }
}

/// Schedules the pods that are ready, and sends the results to the binding loop.
async fn scheduling_loop(
    client: &Client,
    cache: &Cache,
    shared: &SchedulerHandle,
    binder: mpsc::UnboundedSender<Vec<ScheduledPod>>,
) {
    loop {
        let now = shared.ctx.clock.monotonic();
        let keys = shared.state.lock().queue.pop_batch(now, MAX_BATCH_SIZE);
        if keys.is_empty() {
            let due = shared.state.lock().queue.next_due();
            let wait =
                due.map_or(MAX_IDLE_SLEEP, |due_at| due_at.saturating_sub(now)).min(MAX_IDLE_SLEEP);
            tokio::select! {
                () = shared.wakeup.notified() => {}
                () = tokio::time::sleep(wait.max(Duration::from_millis(1))) => {}
            }

            continue;
        }

        let results = schedule_batch(client, cache, shared, &keys).await;
        shared.state.lock().queue.start_binding(results.iter().map(|result| &result.pod_info.key));
        if binder.send(results).is_err() {
            return;
        }

        // The binding loop runs in the same task.
        tokio::task::yield_now().await;
    }
}

/// Runs the binding cycles of the pods that the scheduling loop sends, concurrently.
async fn binding_loop(
    client: &Client,
    cache: &Cache,
    shared: &SchedulerHandle,
    mut scheduled: mpsc::UnboundedReceiver<Vec<ScheduledPod>>,
) {
    let mut batches = BindingQueue::<ScheduledPod>::new();
    let mut running = FuturesUnordered::new();

    loop {
        while let Some(Batch { namespace, pods }) = batches.pop(shared.ctx.clock.monotonic()) {
            running.push(async move {
                let keys: Vec<Key> = pods.iter().map(|pod| pod.pod_info.key.clone()).collect();
                run_binding_cycles(client, cache, shared, pods).await;
                shared.update_state(|state| state.queue.finish_binding(&keys));
                (namespace, keys.len())
            });
        }

        tokio::select! {
            Some((namespace, pods)) = running.next() => batches.finish(&namespace, pods),
            () = tokio::time::sleep(SLOW_BATCH), if batches.has_waiting() => {}
            results = scheduled.recv() => {
                let Some(results) = results else { return };
                for result in results {
                    batches.push(&result.pod_info.key.namespace.clone(), result);
                }
            }
        }
    }
}

/// Runs the scheduling cycle for each popped pod that is still pending.
async fn schedule_batch(
    client: &Client,
    cache: &Cache,
    shared: &SchedulerHandle,
    keys: &[Key],
) -> Vec<ScheduledPod> {
    // Members of a pod group stay together, even if extenders are interested in only some of them.
    let needs_extender = |pod: &Arc<Pod>| {
        shared.extenders.iter().any(|e| e.is_interested(pod) || is_group_member(pod))
    };

    // Pods that involve no extender are scheduled in one pass under the lock.
    let (mut results, for_extenders) = {
        let mut state = shared.state.lock();
        let pods = keys.iter().filter_map(|key| cache.get_by_key::<Pod>(key));
        let pods = pods.filter(|pod| state.should_schedule(pod));
        let (for_extenders, in_tree) = pods.partition(needs_extender);

        let mut cycle_start = shared.ctx.clock.monotonic();
        let record_cycle = || {
            let now = shared.ctx.clock.monotonic();
            shared.metrics.record_algorithm(now.saturating_sub(cycle_start));
            cycle_start = now;
        };
        (state.schedule_batch_with(in_tree, record_cycle), for_extenders)
    };

    results.extend(schedule_with_extenders(client, cache, shared, for_extenders).await);
    results
}

/// Binds the pods that have a node and reports the rest, concurrently.
#[tracing::instrument(name = "binding_cycle", skip_all, fields(pods = results.len()))]
async fn run_binding_cycles(
    client: &Client,
    cache: &Cache,
    shared: &SchedulerHandle,
    results: Vec<ScheduledPod>,
) {
    // Sort the results by what must be written before binding.
    let mut without_devices = Vec::new();
    let mut with_devices = Vec::new();
    let mut unschedulable = Vec::new();

    for ScheduledPod { pod_info, pod, result } in results {
        // Read this now, because a pod leaves the queue as soon as it is bound.
        let attempt = shared.state.lock().queue.last_attempt(&pod_info.key);
        let assumed = match result {
            ScheduleResult::Node(node) => AssumedPod { pod_info, pod, node, attempt },
            ScheduleResult::Unschedulable(fit_error) => {
                shared.record_attempt(AttemptResult::Unschedulable, &pod_info, attempt);
                unschedulable.push(UnschedulablePod { pod_info, pod, fit_error });
                continue;
            }
        };

        if create_extended_resource_claim(client, shared, &assumed).await {
            continue;
        }

        if assumed.pod_info.resource_claims.is_empty() {
            without_devices.push(assumed);
        } else {
            let devices = &shared.state.lock().snapshot.devices;
            let reservations = dynamic_resources::reservations(devices, &assumed.pod_info);
            with_devices.push(PodWithDevices { assumed, reservations });
        }
    }

    tokio::join!(
        bind_with_volumes(client, shared, without_devices),
        handle_scheduling_failures(client, cache, shared, &unschedulable),
        async {
            let reserved = reserve_devices(client, shared, with_devices).await;
            let ready = check_binding_conditions(client, shared, reserved).await;
            bind_with_volumes(client, shared, ready).await;
        }
    );
}

/// Binds the pods whose volumes are ready, and starts volume binding for the rest.
async fn bind_with_volumes(client: &Client, shared: &SchedulerHandle, pods: Vec<AssumedPod>) {
    let mut ready = Vec::new();
    let mut pending_volumes = Vec::new();
    for assumed in pods {
        let actions = shared.state.lock().volume_binding_actions(&assumed.pod_info, &assumed.node);
        if actions.is_empty() {
            ready.push(assumed);
        } else {
            pending_volumes.push(PodWithPendingVolumes { assumed, actions });
        }
    }

    tokio::join!(bind_pods(client, shared, &ready), bind_volumes(client, shared, &pending_volumes));
}

/// DynamicResources plugin: creates a ResourceClaim if the pod's extended resources need one on
/// this node (KEP-5004).
///
/// Returns `true` if a claim was needed. The pod is then requeued instead of bound.
async fn create_extended_resource_claim(
    client: &Client,
    shared: &SchedulerHandle,
    assumed: &AssumedPod,
) -> bool {
    let AssumedPod { pod_info, pod, node, .. } = assumed;
    let build_claim = || {
        let snapshot = &shared.state.lock().snapshot;
        let node = snapshot.node_by_name(node)?;
        dynamic_resources::build_extended_claim(&snapshot.devices, pod_info, node)
    };

    let Some(ExtendedClaim { mut claim, mappings }) =
        pod_info.extended_resources.may_need_claim().then(build_claim).flatten()
    else {
        return false;
    };

    shared.update_state(|state| state.handle_bind_failure(pod_info, shared.ctx.clock.monotonic()));
    let Key { namespace, name } = &pod_info.key;
    let meta = &mut claim.metadata;
    meta.namespace = Some(namespace.clone());
    meta.generate_name = Some(format!("{:.38}-extended-resources-", name.replace('.', "-")));
    meta.annotations = Some([(EXTENDED_RESOURCE_CLAIM_ANNOTATION.into(), "true".into())].into());
    meta.owner_references = Some(vec![controller_ref(pod.as_ref())]);

    let result = async {
        let claim_name = client.create(&claim).await?.metadata.name;
        let body = json!({
            "metadata": {"resourceVersion": pod.metadata.resource_version},
            "status": {"extendedResourceClaimStatus": {"resourceClaimName": claim_name, "requestMappings": mappings}},
        });

        let patched = client.patch_status::<Pod>(namespace, name, Patch::Merge(body)).await;
        if patched.as_ref().is_err_and(client::Error::is_conflict) {
            // The next attempt creates a new claim, and this one would count against quota for the
            // lifetime of the pod.
            let key = Key::new(namespace.clone(), claim_name.unwrap_or_default());
            client.delete_raw(&Kind::of::<ResourceClaim>(), &key, DeleteOptions::default()).await?;
        }

        patched
    };

    if let Err(error) = result.await {
        shared.record_event(
            pod_info,
            pod,
            EventType::Warning,
            "FailedScheduling",
            error.to_string(),
        );
    }

    true
}

/// The VolumeBinding plugin's PreBind step: triggers provisioning or pre-binds PersistentVolumes,
/// and lets the pods wait for the result.
///
/// The pods stay assumed on their nodes meanwhile, because a volume may tie a pod to its node
/// permanently.
async fn bind_volumes(
    client: &Client,
    shared: &SchedulerHandle,
    pending_volumes: &[PodWithPendingVolumes],
) {
    for PodWithPendingVolumes { assumed, actions } in pending_volumes {
        let AssumedPod { pod_info, node, .. } = assumed;

        // A provisioner that fails removes the selected-node annotation from the claim.
        let provisioning_failed = pod_info.was_assumed
            && actions.iter().any(|action| matches!(action, BindingAction::SelectNode(_)));
        let requeue = if provisioning_failed {
            SchedulingQueue::add_unschedulable
        } else {
            SchedulingQueue::wait_for_event
        };

        let now = shared.ctx.clock.monotonic();
        requeue(
            &mut shared.state.lock().queue,
            &pod_info.key,
            now,
            PluginSet::from_slice(&[Plugin::VolumeBinding]),
        );

        for action in actions {
            let result = match action {
                BindingAction::Wait => continue,
                BindingAction::SelectNode(claim) => {
                    let body =
                        json!({"metadata": {"annotations": {SELECTED_NODE_ANNOTATION: node}}});
                    let patch = Patch::Merge(body);
                    let namespace = &claim.namespace;
                    let name = &claim.name;

                    client.patch::<PersistentVolumeClaim>(namespace, name, patch).await.map(drop)
                }
                BindingAction::PreBindVolume { volume, version, claim, uid } => {
                    let body = json!({
                        "metadata": {
                            "resourceVersion": version,
                            "annotations": {"pv.kubernetes.io/bound-by-controller": "yes"},
                        },
                        "spec": {"claimRef": {"apiVersion": "v1", "kind": "PersistentVolumeClaim",
                            "namespace": claim.namespace, "name": claim.name, "uid": uid}},
                    });

                    client.patch::<PersistentVolume>("", volume, Patch::Merge(body)).await.map(drop)
                }
            };

            if let Err(error) = result {
                tracing::info!(key = %pod_info.key, node, %error, "failed to bind pod volumes, retrying");
                shared.state.lock().queue.add_backoff(&pod_info.key, shared.ctx.clock.monotonic());
                break;
            }
        }
    }
}

/// Schedules the pods that extenders are interested in, one at a time.
async fn schedule_with_extenders(
    client: &Client,
    cache: &Cache,
    shared: &SchedulerHandle,
    pods: Vec<Arc<Pod>>,
) -> Vec<ScheduledPod> {
    let mut results = Vec::new();
    for group in split_by_group(&pods) {
        let first = results.len();
        for pod in group {
            let cycle_start = shared.ctx.clock.monotonic();
            let cycle = schedule_one_with_extenders(client, cache, shared, pod);
            let result = cycle.instrument(scheduling_cycle_span(pod)).await;
            shared
                .metrics
                .record_algorithm(shared.ctx.clock.monotonic().saturating_sub(cycle_start));

            match result {
                Ok(item) => results.push(item),
                Err(error) => {
                    let mut state = shared.state.lock();
                    let pod_info = state.snapshot.pod_info(pod);
                    let attempt = state.queue.last_attempt(&pod_info.key);
                    shared.record_attempt(AttemptResult::Error, &pod_info, attempt);
                    state.queue.add_backoff(&pod_info.key, shared.ctx.clock.monotonic());
                    shared.record_event(
                        &pod_info,
                        pod,
                        EventType::Warning,
                        "FailedScheduling",
                        error.to_string(),
                    );
                }
            }
        }

        shared.state.lock().enforce_group_minimum(&mut results[first..]);
    }

    results
}

/// Fetches the complete pod, because the informer cache keeps only the fields that the scheduler
/// needs.
async fn get_full_pod(client: &Client, key: &Key) -> Result<Value, CycleError> {
    let full_pod = client.get_raw(&Kind::of::<Pod>(), &key.namespace, &key.name).await?;
    Ok(client::json::from_slice(&full_pod.json)?)
}

/// Runs one scheduling cycle, including the extenders' filter, prioritize and preempt calls.
async fn schedule_one_with_extenders(
    client: &Client,
    cache: &Cache,
    shared: &SchedulerHandle,
    pod: &Arc<Pod>,
) -> Result<ScheduledPod, CycleError> {
    let full_pod = get_full_pod(client, &Key::from_meta(&pod.metadata)).await?;
    let names = shared.state.lock().feasible_nodes(pod);
    let nodes = names.iter().filter_map(|name| cache.get("", name)).collect();
    let extender_result =
        extender::filter_and_prioritize(&shared.extenders, pod, &full_pod, nodes).await?;

    let ScheduledPod { pod_info, pod, mut result } = {
        let mut state = shared.state.lock();

        // If a deleted pod were assumed now, no later event would release its resources.
        if !state.queue.contains(&Key::from_meta(&pod.metadata)) {
            return Err(CycleError::PodDeleted);
        }
        state.schedule_one(pod.clone(), Some(&extender_result))
    };

    // Extenders may also veto or change preemption candidates.
    if let ScheduleResult::Unschedulable(fit_error) = &mut result
        && !fit_error.preemptions.is_empty()
    {
        let preemptions = std::mem::take(&mut fit_error.preemptions);
        let accepted = process_preemption(client, shared, &pod, &full_pod, preemptions).await;
        let best = accepted.iter().flatten().next().map_or("", |best| &best.node);
        shared.state.lock().snapshot.nominate(&pod_info, best);
        fit_error.preemptions = accepted?;
    }

    Ok(ScheduledPod { pod_info, pod, result })
}

/// Returns the preemption candidates that the extenders accept. Upstream: `ProcessPreemption`.
async fn process_preemption(
    client: &Client,
    shared: &SchedulerHandle,
    pod: &Pod,
    full_pod: &Value,
    preemptions: Vec<PreemptionCandidate>,
) -> Result<Vec<PreemptionCandidate>, CycleError> {
    let handles_preemption = |e: &&Extender| !e.preempt_verb.is_empty() && e.is_interested(pod);
    let mut victims = HashMap::new();

    // Extenders with `nodeCacheCapable` are sent UIDs only, so they do not need the full pods.
    if shared
        .extenders
        .iter()
        .filter(handles_preemption)
        .any(|extender| !extender.node_cache_capable)
    {
        for victim in preemptions.iter().flat_map(|preemption| &preemption.victims) {
            victims.insert(victim.uid.clone(), get_full_pod(client, &victim.key).await?);
        }
    }

    Ok(extender::process_preemption(&shared.extenders, pod, full_pod, preemptions, &victims)
        .await?)
}

/// The DynamicResources plugin's PreBind step: writes allocations and reservations to
/// ResourceClaims. Returns the pods for which all writes succeeded.
async fn reserve_devices(
    client: &Client,
    shared: &SchedulerHandle,
    pods: Vec<PodWithDevices>,
) -> Vec<AssumedPod> {
    let mut ready = Vec::new();

    // Write sequentially, because a pod may depend on what was written for the previous one.
    'pods: for PodWithDevices { assumed, reservations } in pods {
        let pod_info = &assumed.pod_info;
        for reservation in &reservations {
            if let Err(error) = reserve_claim(client, shared, pod_info, reservation).await {
                tracing::info!(key = %pod_info.key, %error, "failed to reserve devices, retrying");
                shared.record_attempt(AttemptResult::Error, pod_info, assumed.attempt);
                shared.state.lock().handle_bind_failure(pod_info, shared.ctx.clock.monotonic());
                continue 'pods;
            }
        }

        ready.push(assumed);
    }

    ready
}

/// DynamicResources plugin: returns the pods whose devices have met their binding conditions. The
/// rest keep waiting or, after a failure or timeout, have their claim deallocated and are requeued.
async fn check_binding_conditions(
    client: &Client,
    shared: &SchedulerHandle,
    reserved: Vec<AssumedPod>,
) -> Vec<AssumedPod> {
    let mut ready = Vec::new();
    let mut failed = Vec::new();
    let now = shared.ctx.clock.monotonic();
    let wall_time = shared.ctx.clock.now();

    for assumed in reserved {
        let mut state = shared.state.lock();
        match dynamic_resources::binding_status(
            &state.snapshot.devices,
            &assumed.pod_info,
            wall_time,
        ) {
            BindingStatus::Ready => ready.push(assumed),
            BindingStatus::Pending => state.queue.wait_for_event(
                &assumed.pod_info.key,
                now,
                PluginSet::from_slice(&[Plugin::DynamicResources]),
            ),
            BindingStatus::Failed(claim) => {
                state.handle_bind_failure(&assumed.pod_info, now);
                failed.push(claim);
            }
        }
    }

    for claim in failed {
        tracing::info!(%claim, "device binding conditions failed or timed out");
        deallocate_claim(client, &claim).await;
    }

    ready
}

/// Adds the pod to the claim's `reservedFor`, writing the finalizer and the allocation if the claim
/// is newly allocated.
async fn reserve_claim(
    client: &Client,
    shared: &SchedulerHandle,
    pod_info: &PodInfo,
    reservation: &ClaimReservation,
) -> Result<(), client::Error> {
    let namespace = &reservation.claim.namespace;
    let name = &reservation.claim.name;
    let mut version = reservation.resource_version.clone();

    if reservation.allocation.is_some() && !reservation.has_finalizer {
        let patch = json!({"metadata": {
            "uid": reservation.uid, "resourceVersion": version, "finalizers": [FINALIZER],
        }});
        let patch = Patch::Strategic(patch);
        let claim = client.patch::<ResourceClaim>(namespace, name, patch).await?;
        version = claim.metadata.resource_version.unwrap_or_default();
    }

    let consumer = json!({"resource": "pods", "name": pod_info.key.name, "uid": pod_info.uid});
    let mut patch =
        json!({"metadata": {"uid": reservation.uid}, "status": {"reservedFor": [consumer]}});

    if let Some(allocation) = &reservation.allocation {
        patch["status"]["allocation"] = json!(allocation);
        if has_binding_conditions(allocation) {
            // The timeout for the binding conditions starts now.
            patch["status"]["allocation"]["allocationTimestamp"] =
                json!(Time(shared.ctx.clock.now()));
        }

        // The precondition fails the write if another scheduler allocated the claim in the
        // meantime.
        patch["metadata"]["resourceVersion"] = json!(version);
    }

    client.patch_status::<ResourceClaim>(namespace, name, Patch::Strategic(patch)).await?;
    Ok(())
}

/// Deallocates a ResourceClaim. Failures are only logged.
async fn deallocate_claim(client: &Client, claim: &Key) {
    let patch = json!({"status": {"allocation": null, "reservedFor": null, "devices": null}});
    let patch = Patch::Merge(patch);
    let result = client.patch_status::<ResourceClaim>(&claim.namespace, &claim.name, patch).await;

    if let Err(error) = result {
        tracing::info!(%claim, %error, "failed to deallocate ResourceClaim");
    }
}

/// Binds each pod through the first interested binder extender, or else through the default binder.
async fn bind_pods(client: &Client, shared: &SchedulerHandle, assumed: &[AssumedPod]) {
    let mut default_bound = Vec::new();
    let mut extender_bound = Vec::new();
    for item in assumed {
        let binds = |e: &Extender| !e.bind_verb.is_empty() && e.is_interested(&item.pod);
        match shared.extenders.iter().find(|extender| binds(extender)) {
            None => default_bound.push(item),
            Some(extender) => extender_bound.push((extender, item)),
        }
    }

    for (extender, item) in extender_bound {
        let result = extender.bind(&item.pod_info, &item.node).await;
        finish_binding(shared, item, result);
    }

    if !default_bound.is_empty() {
        bind_batch(client, shared, &default_bound).await;
    }
}

/// The DefaultBinder plugin: binds all the pods in one request.
async fn bind_batch(client: &Client, shared: &SchedulerHandle, assumed: &[&AssumedPod]) {
    let to_binding = |AssumedPod { pod_info, node, .. }: &&AssumedPod| pb::Binding {
        namespace: pod_info.key.namespace.clone(),
        name: pod_info.key.name.clone(),
        uid: pod_info.uid.clone(),
        node: node.clone(),
    };

    match client.bind(assumed.iter().map(to_binding).collect()).await {
        Ok(results) => {
            for (assumed, result) in assumed.iter().zip(results) {
                finish_binding(shared, assumed, result);
            }
        }
        Err(error) => {
            tracing::info!(%error, "failed to bind batch of pods, retrying");
            let now = shared.ctx.clock.monotonic();
            let mut state = shared.state.lock();
            for assumed in assumed {
                shared.record_attempt(AttemptResult::Error, &assumed.pod_info, assumed.attempt);
                state.handle_bind_failure(&assumed.pod_info, now);
            }
        }
    }
}

/// Records the `Scheduled` event or, if binding failed, forgets the assumed pod and requeues it.
fn finish_binding<T>(
    shared: &SchedulerHandle,
    assumed: &AssumedPod,
    result: Result<T, impl std::fmt::Display>,
) {
    let AssumedPod { pod_info, pod, node, attempt } = assumed;
    let key = &pod_info.key;
    let Err(error) = result else {
        shared.record_attempt(AttemptResult::Scheduled, pod_info, *attempt);
        let message = format!("Successfully assigned {key} to {node}");
        shared.record_event(pod_info, pod, EventType::Normal, "Scheduled", message);
        return;
    };

    tracing::info!(%key, node, %error, "failed to bind pod");
    shared.record_attempt(AttemptResult::Error, pod_info, *attempt);
    shared.state.lock().handle_bind_failure(pod_info, shared.ctx.clock.monotonic());
}

/// Requeues unschedulable pods, sets their `PodScheduled` condition, and carries out any
/// preemption. Upstream: `handleSchedulingFailure`.
async fn handle_scheduling_failures(
    client: &Client,
    cache: &Cache,
    shared: &SchedulerHandle,
    unschedulable: &[UnschedulablePod],
) {
    let now = shared.ctx.clock.monotonic();
    let timestamp = apimachinery::time::format(shared.ctx.clock.now());
    let mut patches = Vec::new();

    for UnschedulablePod { pod_info, pod, fit_error } in unschedulable {
        let requeue = if fit_error.preemptions.is_empty() {
            SchedulingQueue::add_unschedulable
        } else {
            SchedulingQueue::wait_for_event
        };

        requeue(
            &mut shared.state.lock().queue,
            &pod_info.key,
            now,
            fit_error.unschedulable_plugins,
        );

        shared.record_event(
            pod_info,
            pod,
            EventType::Warning,
            "FailedScheduling",
            fit_error.message.clone(),
        );

        // Clear a nomination that can no longer succeed, so that it stops reserving resources.
        let stale_nomination = !pod_info.nominated_node.is_empty()
            && !has_terminating_victims(pod_info, &shared.state.lock().snapshot);
        let node = fit_error
            .preemptions
            .first()
            .map(|p| p.node.as_str())
            .or(stale_nomination.then_some(""));

        let condition = json!({
            "type": "PodScheduled", "status": "False", "reason": "Unschedulable",
            "message": fit_error.message,
        });
        patches.extend(condition_patch(pod, condition, node, &timestamp));
    }

    if !patches.is_empty()
        && let Err(error) = client.update_status(patches).await
    {
        tracing::info!(%error, "failed to update PodScheduled conditions");
    }

    for UnschedulablePod { pod_info, fit_error, .. } in unschedulable {
        if let Some(claim) = &fit_error.claim_to_deallocate {
            deallocate_claim(client, claim).await;
        }
        if let Some(preemption) = fit_error.preemptions.first() {
            shared.metrics.record_preemption(preemption.victims.len());
            preempt_victims(client, cache, shared, pod_info, preemption, &timestamp).await;
        }
    }
}

/// DefaultPreemption plugin: adds the `DisruptionTarget` condition to the victims and deletes them.
async fn preempt_victims(
    client: &Client,
    cache: &Cache,
    shared: &SchedulerHandle,
    pod_info: &PodInfo,
    preemption: &PreemptionCandidate,
    timestamp: &str,
) {
    let victims =
        preemption.victims.iter().filter_map(|victim| cache.get_by_key::<Pod>(&victim.key));

    // A victim that is only assumed on the node, waiting for volumes, is requeued instead of
    // deleted.
    let (assumed_only, victims): (Vec<_>, Vec<_>) =
        victims.filter(|pod| pod.metadata.deletion_timestamp.is_none()).partition(|pod| {
            shared.state.lock().release_waiting_pod(pod, shared.ctx.clock.monotonic())
        });

    let must_delete = |victim: &&Victim| {
        assumed_only.iter().all(|pod| Key::from_meta(&pod.metadata) != victim.key)
    };
    let message =
        format!("{}: preempting to accommodate a higher priority pod", pod_info.profile.name);

    for victim in &victims {
        let key = Key::from_meta(&victim.metadata);
        let condition = json!({
            "type": "DisruptionTarget", "status": "True", "reason": "PreemptionByScheduler",
            "message": message, "lastTransitionTime": timestamp,
            "observedGeneration": victim.metadata.generation,
        });

        // A strategic merge preserves the other conditions, which the informer cache does not keep.
        let patch = Patch::Strategic(json!({"status": {"conditions": [condition]}}));
        let result = client.patch_status::<Pod>(&key.namespace, &key.name, patch).await;
        if let Err(error) = result {
            tracing::info!(%key, %error, "failed to set DisruptionTarget condition on preemption victim");
        }
    }

    for Victim { key, uid, .. } in preemption.victims.iter().filter(must_delete) {
        let options = DeleteOptions { uid: uid.clone(), ..DeleteOptions::default() };
        match client.delete::<Pod>(&key.namespace, &key.name, options).await {
            Ok(()) => {
                tracing::info!(%key, node = preemption.node, for_pod = %pod_info.key, "pod preempted");
                if let Some(pod) = victims.iter().find(|p| Key::from_meta(&p.metadata) == *key) {
                    let message =
                        format!("Preempted by pod {} on node {}", pod_info.uid, preemption.node);
                    shared.record_event(pod_info, pod, EventType::Normal, "Preempted", message);
                }
            }
            Err(error) if error.is_not_found() => {}
            // The next scheduling attempt selects victims again.
            Err(error) => {
                tracing::info!(%key, %error, "failed to delete preemption victim");
                shared.state.lock().queue.add_backoff(&pod_info.key, shared.ctx.clock.monotonic());
            }
        }
    }
}

/// Builds the status patch that sets `condition` and, if given, the nominated node. Returns `None`
/// if nothing would change.
fn condition_patch(
    pod: &Pod,
    mut condition: Value,
    nominated: Option<&str>,
    timestamp: &str,
) -> Option<pb::StatusPatch> {
    let conditions = || pod.status.iter().flat_map(|s| s.conditions.iter().flatten());
    let kind = condition["type"].as_str().unwrap_or_default().to_owned();
    let old = conditions().find(|c| c.type_ == kind);

    let unchanged = old.is_some_and(|c| {
        condition["status"] == c.status
            && condition["message"].as_str() == c.message.as_deref()
            && c.observed_generation == pod.metadata.generation
    });
    condition["observedGeneration"] = json!(pod.metadata.generation);

    let current_nomination = pod.status.as_ref().and_then(|s| s.nominated_node_name.as_deref());
    if unchanged && (nominated.is_none() || nominated == current_nomination) {
        return None;
    }

    let last_transition = old.filter(|c| condition["status"] == c.status);
    let last_transition = last_transition.and_then(|c| c.last_transition_time.clone());
    condition["lastTransitionTime"] =
        last_transition.map_or_else(|| json!(timestamp), |t| json!(t));

    let mut updated: Vec<Value> =
        conditions().filter(|c| c.type_ != kind).map(|c| json!(c)).collect();
    updated.push(condition);

    let mut status = json!({"conditions": updated});
    if let Some(node) = nominated {
        status["nominatedNodeName"] = json!(node);
    }

    let key = Key::from_meta(&pod.metadata);
    let version = pod.metadata.resource_version.as_deref().unwrap_or_default();
    let uid = pod.metadata.uid.as_deref().unwrap_or_default();
    Some(status_patch(&Kind::of::<Pod>(), &key, uid, version, &json!({"status": status})))
}
