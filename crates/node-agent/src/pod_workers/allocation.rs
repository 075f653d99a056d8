//! A pod worker's resource handling: admission, preemption, the pod and QoS cgroups, and in-place
//! resize.
//!
//! Upstream: `pkg/kubelet/allocation` and `pkg/kubelet/cm/qos_container_manager_linux.go`.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, Pod};

use super::{AgentState, PodWorker, find_container};
use crate::eviction::Eviction;
use crate::host::cgroup::{self, CgroupLimits};
use crate::pod::admission::{
    admit, admit_resize, admit_under_pressure, check_predicates, insufficient_resources, is_active,
    standard_requests, with_allocated_resources,
};
use crate::pod::eviction::is_critical;
use crate::pod::preemption::{self, select_victims};
use crate::pod::resources::{QosClass, qos_class};
use crate::pod::status::resize_event_message;
use crate::pod::{RuntimePod, resources, uid};
use crate::runtime::Error;

/// How long the runtime may still complete an abandoned request to create a sandbox.
const LATE_SANDBOX_WINDOW: Duration = Duration::from_secs(200);

impl AgentState {
    /// Sends an eviction to the pod's worker.
    pub(crate) fn evict(&self, eviction: Eviction) {
        let inbox = self.inboxes.lock().get(&eviction.uid).cloned();
        if let Some(inbox) = inbox {
            *inbox.eviction.lock() = Some(eviction);
            inbox.eviction_signal.notify_one();
            inbox.wake.notify_one();
        }
    }

    /// Wakes the affected workers when device health changes, and all workers when a plugin
    /// registers. Runs until shutdown.
    ///
    /// # Errors
    /// Never. The `Result` is required by the task supervisor.
    pub(crate) async fn notify_workers_of_plugin_changes(self: Arc<Self>) -> anyhow::Result<()> {
        loop {
            let plugin_registered = tokio::select! {
                () = self.ctx.shutdown.cancelled() => return Ok(()),
                () = self.devices.health_changed.notified() => false,
                () = self.volumes.wait_for_plugin() => true,
            };

            let pods_with_devices = self.assignments.pod_uids();
            let inboxes = self.inboxes.lock();
            let affected = inboxes
                .iter()
                .filter(|(uid, _)| plugin_registered || pods_with_devices.contains(*uid));
            affected.for_each(|(_, inbox)| inbox.wake.notify_one());
        }
    }

    /// Updates the QoS cgroups. Burstable pods get CPU shares for the sum of their requests, and
    /// BestEffort pods the minimum. With memory QoS, memory protection is set on the parent cgroups
    /// too.
    ///
    /// # Errors
    /// If the kernel rejects a setting.
    pub(crate) fn update_qos_cgroups(&self) -> std::io::Result<()> {
        if !self.cache.is_synced() {
            return Ok(());
        }

        let mut cpu_milli = 0_i64;
        let mut memory = [0_i64; 2];
        for pod in self.cache.list::<Pod>().iter().filter(|pod| is_active(pod)) {
            let class = pod.spec.as_ref().map_or(QosClass::BestEffort, qos_class);
            let [cpu, bytes, _] = standard_requests(pod);
            memory[usize::from(class == QosClass::Guaranteed)] += bytes;
            cpu_milli += if class == QosClass::Burstable { cpu } else { 0 };
        }

        let root = &self.node.cgroup_root;

        // Write zero if protection is off, because the cgroup keeps the values from an earlier
        // configuration.
        let protection_factor = i64::from(self.node.memory_qos.protect_requests);
        let [low, min] = memory.map(|bytes| Some(bytes * protection_factor));
        let class =
            |shares: i64| CgroupLimits { cpu_shares: Some(shares), ..CgroupLimits::default() };
        let root_limits =
            CgroupLimits { memory_min: min, memory_low: low, ..CgroupLimits::default() };
        let burstable = CgroupLimits { memory_low: low, ..class(resources::cpu_shares(cpu_milli)) };
        let qos_limits = [root_limits, burstable, class(resources::cpu_shares(0))];
        let mut last = self.qos_cgroup_limits.lock();

        if *last != Some(qos_limits) {
            for (path, limits) in cgroup::qos_class_paths(root).iter().zip(&qos_limits) {
                cgroup::create_or_update(path, limits)?;
            }
            *last = Some(qos_limits);
        }

        Ok(())
    }

    /// Kills the processes in a pod's cgroups and removes them.
    pub(crate) async fn remove_pod_cgroups(&self, uid: &str) -> std::io::Result<()> {
        for path in cgroup::pod_cgroup_paths(&self.node.cgroup_root, uid) {
            cgroup::kill_and_remove(&path).await?;
        }
        Ok(())
    }

    /// Removes the cgroups of recently removed pods again, in case a late sandbox recreated them.
    pub(crate) async fn remove_late_cgroups(&self) {
        let now = self.ctx.clock.monotonic();
        let uids: Vec<String> = {
            let mut removed = self.recently_removed.lock();
            removed.retain(|_, time| now.saturating_sub(*time) < LATE_SANDBOX_WINDOW);
            removed.keys().filter(|uid| !self.inboxes.lock().contains_key(*uid)).cloned().collect()
        };

        for uid in uids {
            if let Err(error) = self.remove_pod_cgroups(&uid).await {
                tracing::warn!(pod = uid, %error, "failed to remove pod cgroup");
            }
        }
    }

    /// Returns the memory protection settings for a pod's cgroup.
    fn memory_protection(&self, pod: &Pod) -> CgroupLimits {
        let bytes =
            Some(standard_requests(pod)[1]).filter(|_| self.node.memory_qos.protect_requests);
        match pod.spec.as_ref().map(qos_class) {
            Some(QosClass::Guaranteed) => {
                CgroupLimits { memory_min: bytes, ..CgroupLimits::default() }
            }
            _ => CgroupLimits { memory_low: bytes, ..CgroupLimits::default() },
        }
    }
}

fn has_started(pod: &Pod) -> bool {
    pod.status.as_ref().is_some_and(|status| status.start_time.is_some())
}

impl PodWorker {
    /// Handles pending evictions and runs admission once. Returns `false` while the decision is
    /// pending, such as during preemption.
    pub(super) fn admit_pod(&mut self, pod: &Pod, runtime_pod: &RuntimePod) -> bool {
        let eviction = self.inbox.eviction.lock().take();

        // A later eviction may shorten the grace period of a pod that is already terminating.
        self.state.grace_period_seconds = eviction
            .iter()
            .filter_map(|e| e.grace_seconds)
            .chain(self.state.grace_period_seconds)
            .min();

        if let Some(Eviction { reason, message: text, disrupted, .. }) = eviction
            && self.state.evicted.is_none()
        {
            self.record_event(pod, None, "Warning", reason, text.clone());
            self.state.evicted = Some((reason.to_owned(), text));
            self.state.disrupted = disrupted;
        }

        let agent = self.agent.clone();

        // Hold the lock while deciding, so that two pods cannot both take the last free resources.
        let mut admitted = agent.admitted.lock();
        let already_started = !runtime_pod.sandboxes.is_empty() || has_started(pod);
        if admitted.contains(&self.uid) || pod.metadata.deletion_timestamp.is_some() {
            return true;
        }

        let others = self.other_admitted_pods(&admitted);
        if others
            .iter()
            .any(|other| self.preemption_victims.contains(uid(other)) && is_active(other))
        {
            return false;
        }

        let node = agent.cache.get::<Node>("", &agent.node.name);
        let node = node.as_deref();
        let mut admission = if already_started {
            Ok(())
        } else {
            admit_under_pressure(pod, &agent.pressure.borrow())
                .and_then(|()| admit(pod, &others, node, &agent.node))
        };

        // The scheduler may have seen a new node label before we did, so retry for a second.
        let age = self.state.start_time.map(|time| agent.ctx.clock.now().duration_since(time));
        if matches!(&admission, Err((why, _)) if why == "NodeAffinity")
            && age.is_some_and(|age| age.as_secs() == 0)
        {
            return false;
        }

        if *agent.shutting_down.borrow() && !already_started {
            let text = "Pod was rejected as the node is shutting down.";
            admission = Err(("NodeShutdown".to_owned(), text.to_owned()));
        }

        let lacks_resources = admission.is_err()
            && !*agent.shutting_down.borrow()
            && check_predicates(pod, node, &agent.node).is_ok();

        if lacks_resources && is_critical(pod) && self.state.evicted.is_none() {
            match select_victims(
                pod,
                &others,
                &insufficient_resources(pod, &others, node, &agent.node),
            ) {
                Ok(victims) => {
                    self.preemption_victims =
                        victims.iter().map(|pod| uid(pod).to_owned()).collect();
                    victims.iter().for_each(|pod| agent.evict(preemption_eviction(pod)));
                    return false;
                }
                Err(error) => {
                    let text =
                        "Unexpected error while attempting to recover from admission failure";
                    admission =
                        Err(("UnexpectedAdmissionError".into(), format!("{text}: {error}")));
                }
            }
        }

        if admission.is_ok() && !already_started {
            admission = agent.assignments.allocate(pod, &agent.devices.all_devices());
        }

        match admission {
            Ok(()) => drop(admitted.insert(self.uid.clone())),
            Err((reason, message)) if self.state.evicted.is_none() => {
                self.record_event(pod, None, "Warning", &reason, message.clone());
                self.state.evicted = Some((reason, format!("Pod was rejected: {message}")));
                self.state.rejected = true;
            }
            Err(_) => {}
        }

        true
    }

    /// Returns the other admitted pods, including those admitted before the agent restarted.
    fn other_admitted_pods(&self, admitted: &HashSet<String>) -> Vec<Arc<Pod>> {
        let pods = self.agent.cache.list::<Pod>().into_iter();

        // A mirror pod stands in for its static pod, as long as that exists.
        let is_other = |pod: &Pod| match crate::static_pods::static_pod_uid(pod) {
            Some(static_uid) => {
                static_uid != self.uid && self.agent.static_pods.contains(static_uid)
            }
            None => uid(pod) != self.uid,
        };

        pods.filter(|pod| is_other(pod) && (has_started(pod) || admitted.contains(uid(pod))))
            .collect()
    }

    /// Admits a requested resize. Returns the pod with its desired resources, or with its allocated
    /// ones if the resize is rejected.
    pub(super) fn with_admitted_resources(&mut self, pod: Arc<Pod>) -> Arc<Pod> {
        self.state.device_health = self
            .agent
            .devices
            .allocated_resources_status(self.agent.assignments.for_pod(&self.uid));

        let previous_rejection = self.state.resize_rejection.take();
        let Some(allocated) = with_allocated_resources(&pod) else { return pod };
        let others = self.other_admitted_pods(&self.agent.admitted.lock());
        let is_guaranteed =
            pod.spec.as_ref().is_some_and(|spec| qos_class(spec) == QosClass::Guaranteed);

        let admission = match self.agent.assignments.static_policy_name().filter(|_| is_guaranteed)
        {
            Some(manager) => {
                let text = format!(
                    "Resize is infeasible for Guaranteed Pods alongside {manager} static policy"
                );
                Err(("Infeasible".to_owned(), text))
            }
            None => admit_resize(&pod, &others, &self.agent.node),
        };

        match admission {
            Ok(()) => pod,
            Err(rejection) => {
                if previous_rejection.as_ref() != Some(&rejection) {
                    let (reason, message) = &rejection;
                    let text = resize_event_message(&pod, reason, Some(message));
                    self.record_event(&pod, None, "Warning", &format!("Resize{reason}"), text);
                }

                self.state.resize_rejection = Some(rejection);
                Arc::new(allocated)
            }
        }
    }

    /// Resizes a running container in place.
    pub(super) async fn resize_container(
        &mut self,
        pod: &Arc<Pod>,
        id: &str,
        name: &str,
    ) -> Result<(), Error> {
        let spec = pod.spec.clone().unwrap_or_default();
        let Some((_, container)) = find_container(pod, name) else { return Ok(()) };
        let desired = resources::linux_resources(&spec, &container, &self.agent.node);

        let resized = async {
            self.check_memory_limit(id, name, desired.memory_bytes).await?;
            // The pod cgroup must be at least as large as its containers, so this may fail until
            // all have shrunk.
            let _best_effort = self.ensure_pod_cgroup(pod);
            self.agent.runtime.resize(id, &desired).await
        };

        let resized = resized.await;
        match resized {
            Ok(()) => {
                self.state.resized.insert(id.to_owned(), desired.resize_key());
                self.state.resize_error = None;
                Ok(())
            }
            Err(error) => {
                self.state.resize_error = Some(error.message.clone());
                let text = resize_event_message(pod, "error", Some(&error.message));
                self.record_event(pod, None, "Warning", "ResizeError", text);
                Err(error)
            }
        }
    }

    /// Rejects a memory limit (in bytes, 0 for none) below the container's current usage, which
    /// would get it OOM-killed.
    async fn check_memory_limit(&self, id: &str, name: &str, limit: i64) -> Result<(), Error> {
        let Some(limit) = u64::try_from(limit).ok().filter(|limit| *limit > 0) else {
            return Ok(());
        };

        let usage = self.agent.runtime.container_stats().await?;
        match usage.into_iter().find(|usage| usage.id == id).map(|usage| usage.memory_bytes) {
            Some(used) if used >= limit => Err(resize_error(format!(
                "cannot decrease memory limits: attempting to set container \"{name}\" memory limit \
                 ({limit}) below current usage ({used})"
            ))),
            _ => Ok(()),
        }
    }

    /// Applies new limits to the pod cgroup after its containers have been resized.
    pub(super) fn resize_pod_cgroup(&mut self, pod: &Pod) {
        let changed = pod.spec.as_ref().filter(|_| pod.metadata.generation > Some(1));
        let desired = changed.map(|spec| resources::pod_limits(spec).resize_key());
        if desired != self.applied_pod_limits {
            match self.ensure_pod_cgroup(pod) {
                Ok(()) => self.applied_pod_limits = desired,
                Err(error) => {
                    self.resync_soon = true;
                    self.record_event(pod, None, "Warning", "ResizeError", error.to_string());
                }
            }
        }
    }

    /// Creates the pod cgroup or updates its limits.
    pub(super) fn ensure_pod_cgroup(&self, pod: &Pod) -> std::io::Result<()> {
        let spec = pod.spec.clone().unwrap_or_default();
        let path = resources::pod_cgroup_path(&self.agent.node.cgroup_root, &spec, uid(pod));
        let limits = resources::pod_limits(&spec);
        let positive = |value: i64| (value > 0).then_some(value);

        let limits = CgroupLimits {
            cpu_shares: positive(limits.cpu_shares),
            cpu_milli: positive(limits.cpu_quota_us * 1000 / limits.cpu_period_us.max(1)),
            memory_bytes: positive(limits.memory_bytes),
            pids: self.agent.node.pod_pids_limit,
            ..self.agent.memory_protection(pod)
        };
        self.agent.update_qos_cgroups()?;

        // cgroup v2 accepts a limit below the current usage and then kills processes, so check
        // first.
        let available = limits
            .memory_bytes
            .and_then(|bytes| cgroup::memory_available_with_limit(&path, Some(bytes)));

        if available.is_some_and(i64::is_negative) {
            return Err(std::io::Error::other("the pod uses more memory than its new limit"));
        }

        cgroup::create_or_update(&path, &limits)
    }
}

fn resize_error(message: String) -> Error {
    Error { not_found: false, message }
}

fn preemption_eviction(pod: &Pod) -> Eviction {
    Eviction {
        uid: uid(pod).to_owned(),
        reason: preemption::REASON,
        message: preemption::MESSAGE.to_owned(),
        grace_seconds: None,
        disrupted: true,
    }
}
