//! The probe manager: runs the startup, liveness and readiness probes of a pod's containers and
//! reports the results to its worker.
//!
//! Upstream: `pkg/kubelet/prober`.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use client::{EventType, Recorder};
use daemon::Context;
use k8s_openapi::api::core::v1::{Container as ContainerSpec, Pod, Probe};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use well_known::annotations::PATIENT_STARTUP;

use crate::events::object_ref;
use crate::host::sockets;
use crate::pod::node_info::NodeInfo;
use crate::pod::options::network_owner_labels;
use crate::pod::probe_results::{ProbeResults, ProbeType, ThresholdCounter};
use crate::pod::{self, ContainerType, RuntimePod, RuntimeState, containers};
use crate::prober::handlers::{HandlerTarget, ProbeError, resolve_port, run_probe};
use crate::runtime::Runtime;
use crate::secret_arguments::SecretArguments;
use crate::volumes::VolumeManager;

const STARTUP_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The counters for `/metrics/probes`, by pod UID and label set.
#[derive(Debug, Default)]
pub(crate) struct ProbeMetrics(Mutex<BTreeMap<(String, String), u64>>);

impl ProbeMetrics {
    fn record(&self, pod: &Pod, container: &str, probe_type: ProbeType, succeeded: bool) {
        let uid = pod::uid(pod);
        let name = pod::name(pod);
        let namespace = pod::namespace(pod);
        let probe_type = probe_type.as_str();
        let result = if succeeded { "successful" } else { "failed" };
        let labels = format!(
            "{{container={container:?},namespace={namespace:?},pod={name:?},pod_uid={uid:?},probe_type={probe_type:?},result={result:?}}}"
        );
        *self.0.lock().entry((uid.to_owned(), labels)).or_default() += 1;
    }

    /// Removes the counters of a pod.
    pub(crate) fn remove_pod(&self, uid: &str) {
        self.0.lock().retain(|(pod_uid, _), _| pod_uid != uid);
    }

    /// Renders `/metrics/probes`.
    pub(crate) fn render(&self) -> String {
        let mut output =
            "# HELP prober_probe_total Cumulative number of a liveness, readiness or startup \
             probe for a container by result.\n# TYPE prober_probe_total counter\n"
                .to_owned();

        for ((_, labels), count) in self.0.lock().iter() {
            output.push_str(&format!("prober_probe_total{labels} {count}\n"));
        }
        output
    }
}

/// What the probes of all pods need to run and to report their outcome.
pub(crate) struct Prober {
    /// Locates the directories of pods.
    pub(crate) volumes: VolumeManager,
    pub(crate) runtime: Runtime,
    pub(crate) node: Arc<NodeInfo>,
    pub(crate) events: Recorder,
    pub(crate) metrics: Arc<ProbeMetrics>,
    pub(crate) ctx: Context,
}

/// The probe results of one pod. Upstream: `results.Manager`.
struct ResultCache {
    by_container_id: Mutex<HashMap<String, ProbeResults>>,
    /// Notified when a result changes.
    changed: Arc<Notify>,
}

/// The probe workers of one pod.
pub(crate) struct ProbeManager {
    prober: Arc<Prober>,
    results: Arc<ResultCache>,
    /// The workers, by container ID and probe type.
    running: HashMap<(String, ProbeType), CancellationToken>,
}

impl Drop for ProbeManager {
    fn drop(&mut self) {
        self.stop_all();
    }
}

impl ProbeManager {
    /// Creates a manager that notifies `changed` whenever a result changes.
    pub(crate) fn new(prober: Arc<Prober>, changed: Arc<Notify>) -> Self {
        let results = Arc::new(ResultCache { by_container_id: Mutex::default(), changed });
        Self { prober, results, running: HashMap::new() }
    }

    /// Returns the latest results, by container ID.
    pub(crate) fn results(&self) -> HashMap<String, ProbeResults> {
        self.results.by_container_id.lock().clone()
    }

    /// Removes the metrics of a pod that has left the node.
    pub(crate) fn remove_metrics(&self, uid: &str) {
        self.prober.metrics.remove_pod(uid);
    }

    /// Stops all probes and clears their results.
    pub(crate) fn stop_all(&mut self) {
        self.running.drain().for_each(|(_, token)| token.cancel());
        self.results.by_container_id.lock().clear();
    }

    /// Starts and stops probe workers to match the running containers. Unless `is_active`, only
    /// readiness probes run.
    pub(crate) fn sync_probes(
        &mut self,
        pod: &Arc<Pod>,
        runtime_pod: &RuntimePod,
        is_active: bool,
    ) {
        let Some(spec) = &pod.spec else { return };
        let running_ids: Vec<&str> = runtime_pod
            .containers
            .iter()
            .filter(|instance| instance.state == RuntimeState::Running)
            .map(|instance| instance.id.as_str())
            .collect();

        self.running.retain(|(id, probe_type), token| {
            let keep = running_ids.contains(&id.as_str())
                && (is_active || *probe_type == ProbeType::Readiness);
            if !keep {
                token.cancel();
            }

            keep
        });

        self.results.by_container_id.lock().retain(|id, _| running_ids.contains(&id.as_str()));
        let ip = runtime_pod.sandboxes.first().and_then(|s| s.ips.first().cloned());
        let ip = ip.or_else(|| self.prober.node.ips.first().cloned()).unwrap_or_default();

        for (container_type, container) in
            containers(spec).filter(|(container_type, _)| *container_type != ContainerType::Init)
        {
            let instance = runtime_pod
                .latest(&container.name)
                .filter(|instance| instance.state == RuntimeState::Running);
            let Some(instance) = instance else { continue };
            debug_assert!(container_type != ContainerType::Init);

            let probes = [
                (ProbeType::Startup, &container.startup_probe),
                (ProbeType::Liveness, &container.liveness_probe),
                (ProbeType::Readiness, &container.readiness_probe),
            ];

            for (probe_type, probe) in probes {
                let key = (instance.id.clone(), probe_type);
                let Some(probe) = probe else { continue };
                if self.running.contains_key(&key)
                    || (!is_active && probe_type != ProbeType::Readiness)
                {
                    continue;
                }

                let token = self.prober.ctx.shutdown.child_token();
                self.running.insert(key, token.clone());

                let worker = ProbeWorker {
                    prober: self.prober.clone(),
                    results: self.results.clone(),
                    pod: pod.clone(),
                    container: container.clone(),
                    probe: probe.clone(),
                    probe_type,
                    id: instance.id.clone(),
                    sandbox_id: instance.sandbox_id.clone(),
                    started_at: instance.started_at,
                    ip: ip.clone(),
                };

                self.prober.ctx.tasks.spawn(async move {
                    tokio::select! {
                        () = token.cancelled() => {}
                        () = worker.run_loop() => {}
                    }
                });
            }
        }
    }
}

/// Runs one probe of one container instance periodically.
struct ProbeWorker {
    prober: Arc<Prober>,
    results: Arc<ResultCache>,
    pod: Arc<Pod>,
    container: ContainerSpec,
    probe: Probe,
    probe_type: ProbeType,
    id: String,
    sandbox_id: String,
    started_at: Option<jiff::Timestamp>,
    ip: String,
}

impl ProbeWorker {
    /// Waits for the startup probe and the initial delay, and then probes every `periodSeconds`.
    async fn run_loop(self) {
        let seconds = |value: Option<i32>, default: u64| {
            Duration::from_secs(value.and_then(|v| u64::try_from(v).ok()).unwrap_or(default))
        };
        let period = seconds(self.probe.period_seconds, 10).max(Duration::from_secs(1));

        if self.probe_type != ProbeType::Startup && self.container.startup_probe.is_some() {
            while self.current_results().started != Some(true) {
                tokio::time::sleep(STARTUP_POLL_INTERVAL).await;
            }
        }

        if self.probe_type == ProbeType::Startup && self.was_reported_started() {
            return self.report_result(true, String::new());
        }

        let age = self
            .started_at
            .and_then(|at| self.prober.ctx.clock.now().duration_since(at).try_into().ok());
        let delay = seconds(self.probe.initial_delay_seconds, 0);
        tokio::time::sleep(delay.saturating_sub(age.unwrap_or_default())).await;

        let pod_dir = self.prober.volumes.pod_dir(pod::uid(&self.pod));
        let secrets = &SecretArguments::load(&pod_dir, &self.container.name);
        let target =
            HandlerTarget { id: &self.id, container: &self.container, ip: &self.ip, secrets };

        if self.probe_type == ProbeType::Startup && PATIENT_STARTUP.is_enabled(&self.pod.metadata) {
            self.wait_for_patient_startup(target, period).await;
            return self.report_result(true, String::new());
        }

        let mut counter = ThresholdCounter::default();
        loop {
            let result = run_probe(&self.prober.runtime, &self.probe, target).await;

            let name = &self.container.name;
            let probe_type = self.probe_type.as_str();
            let result = match result {
                Ok(warning) => Ok(warning),
                Err(ProbeError::Failed(output)) => Err(output),
                // Do not count it as success or failure: a runtime restart must not get a container
                // killed.
                Err(ProbeError::Unknown(error)) => {
                    let message = format!(
                        "{probe_type} probe errored and resulted in unknown state: {error}"
                    );
                    let event_ref = object_ref(&self.pod, Some(name));
                    self.prober.events.record(event_ref, EventType::Warning, "Unhealthy", message);
                    tokio::time::sleep(period).await;
                    continue;
                }
            };

            self.prober.metrics.record(&self.pod, name, self.probe_type, result.is_ok());
            let event = match &result {
                Err(output) => Some(("Unhealthy", format!("{probe_type} probe failed: {output}"))),
                Ok(Some(message)) => {
                    Some(("ProbeWarning", format!("{probe_type} probe warning: {message}")))
                }
                Ok(None) => None,
            };

            if let Some((reason, message)) = event {
                self.prober.events.record(
                    object_ref(&self.pod, Some(name)),
                    EventType::Warning,
                    reason,
                    message,
                );
            }

            if let Some(succeeded) = counter.record(result.is_ok(), &self.probe) {
                self.report_result(succeeded, result.err().unwrap_or_default());

                // A startup probe runs until it has a result. A failed startup or liveness probe
                // gets the container killed.
                if self.probe_type == ProbeType::Startup
                    || (self.probe_type == ProbeType::Liveness && !succeeded)
                {
                    return;
                }
            }

            tokio::time::sleep(period).await;
        }
    }

    /// Waits until the probe succeeds or reaches its failure threshold, and records no events.
    async fn wait_for_patient_startup(&self, target: HandlerTarget<'_>, period: Duration) {
        let mut counter = ThresholdCounter::default();
        loop {
            let succeeded = match self.is_listening().await {
                Some(is_listening) => is_listening,
                None => run_probe(&self.prober.runtime, &self.probe, target).await.is_ok(),
            };
            if counter.record(succeeded, &self.probe).is_some() {
                return;
            }

            tokio::time::sleep(period).await;
        }
    }

    /// Returns whether other pods can connect to the probe's port or any of the container's. Returns
    /// `None` if this is no TCP probe or the sockets are unknown, as in the host's network.
    async fn is_listening(&self) -> Option<bool> {
        let probed = resolve_port(&self.probe.tcp_socket.as_ref()?.port, &self.container).ok();

        let runtime = &self.prober.runtime;
        let labels = network_owner_labels(&self.pod).ok()?;
        let owner = runtime.network_owner(&self.pod, &labels).await.ok()?;
        let sandbox = owner.as_ref().map_or(&self.sandbox_id, |owner| &owner.sandbox_id);
        let pid = runtime.sandbox_pid(sandbox).await.ok()?;

        let listed = self.prober.ctx.tasks.spawn_blocking(move || sockets::listening(pid)).await;
        let is_declared = |number: u16| {
            let mut ports = self.container.ports.iter().flatten();
            probed == Some(number) || ports.any(|port| port.container_port == i32::from(number))
        };

        let mut listeners = listed.ok()?.ok()?.into_iter();
        Some(
            listeners.any(|socket| {
                !socket.ip().to_canonical().is_loopback() && is_declared(socket.port())
            }),
        )
    }

    /// Returns whether the stored status shows this instance as started, for example from before an
    /// agent restart.
    fn was_reported_started(&self) -> bool {
        let Some(status) = &self.pod.status else { return false };
        let mut statuses =
            status.container_statuses.iter().chain(&status.init_container_statuses).flatten();

        statuses.any(|s| {
            s.started == Some(true)
                && s.container_id.as_ref().is_some_and(|id| id.ends_with(&self.id))
        })
    }

    fn current_results(&self) -> ProbeResults {
        self.results.by_container_id.lock().get(&self.id).cloned().unwrap_or_default()
    }

    /// Stores a result and wakes the pod worker if it changed.
    fn report_result(&self, succeeded: bool, output: String) {
        let mut results_by_container = self.results.by_container_id.lock();
        let results = results_by_container.entry(self.id.clone()).or_default();
        let slot = match self.probe_type {
            ProbeType::Startup => &mut results.started,
            ProbeType::Liveness => &mut results.alive,
            ProbeType::Readiness => &mut results.ready,
        };

        if *slot == Some(succeeded) {
            return;
        }

        *slot = Some(succeeded);
        results.output = output;
        drop(results_by_container);
        self.results.changed.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn probe_metrics_are_removed_with_pod() {
        let metadata = json!({"name": "p", "namespace": "ns", "uid": "u"});
        let pod: Pod = client::json::from_value(json!({"metadata": metadata})).unwrap();
        let metrics = ProbeMetrics::default();

        for succeeded in [true, false, true] {
            metrics.record(&pod, "c", ProbeType::Readiness, succeeded);
        }

        let row = r#"prober_probe_total{container="c",namespace="ns",pod="p",pod_uid="u",probe_type="Readiness",result="successful"} 2"#;
        assert!(metrics.render().lines().any(|line| line == row), "{}", metrics.render());
        metrics.remove_pod("u");
        assert_eq!(metrics.render().lines().count(), 2);
    }
}
