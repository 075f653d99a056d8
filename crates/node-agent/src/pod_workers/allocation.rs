//! What a pod gets of the node: whether it is taken at all, its cgroup, and other resources while it runs.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, Pod};

use super::{Shared, Worker, find};
use crate::eviction::Eviction;
use crate::host::cgroup::{self, Limits};
use crate::pod::admission::{
    admit, admit_resize, as_given, endures, holds, requests, shortages, suits,
};
use crate::pod::eviction::is_critical;
use crate::pod::preemption::{self, victims};
use crate::pod::resources::{Qos, qos};
use crate::pod::status::resize_text;
use crate::pod::{RuntimePod, resources, uid};
use crate::runtime::Error;

/// For so long the runtime may still make a sandbox for whom nobody waits any more.
const LATE: Duration = Duration::from_secs(200);

impl Shared {
    /// Tells a pod that it must go.
    pub(crate) fn evict(&self, eviction: Eviction) {
        let inbox = self.inboxes.lock().get(&eviction.uid).cloned();
        if let Some(inbox) = inbox {
            *inbox.evicted.lock() = Some(eviction);
            inbox.evicting.notify_one();
            inbox.wake.notify_one();
        }
    }

    /// Has pods say that their devices are well again, or not any more, and try again when a plugin has joined that they may
    /// have waited for; until shutdown.
    ///
    /// # Errors
    /// Never; the form is that of a part.
    pub(crate) async fn tell_of_plugins(self: Arc<Self>) -> anyhow::Result<()> {
        loop {
            let joined = tokio::select! {
                () = self.ctx.shutdown.cancelled() => return Ok(()),
                () = self.devices.heard.notified() => false,
                () = self.volumes.joined() => true,
            };
            let concerned = self.pins.pods();
            let inboxes = self.inboxes.lock();
            let told = inboxes.iter().filter(|(uid, _)| joined || concerned.contains(*uid));
            told.for_each(|(_, inbox)| inbox.wake.notify_one());
        }
    }

    /// Gives each class of pods its weight: when processors are short, Burstable pods have together what they ask for, and
    /// BestEffort ones what the others leave. Where it is so set, memory that pods ask for is spared all the way up.
    ///
    /// # Errors
    /// When the kernel refuses.
    pub(crate) fn weigh(&self) -> std::io::Result<()> {
        if !self.cache.is_synced() {
            return Ok(());
        }
        let (mut cpu_milli, mut memory) = (0_i64, [0_i64; 2]);
        for pod in self.cache.list::<Pod>().iter().filter(|pod| holds(pod)) {
            let class = pod.spec.as_ref().map_or(Qos::BestEffort, qos);
            let [cpu, bytes, _] = requests(pod);
            memory[usize::from(class == Qos::Guaranteed)] += bytes;
            cpu_milli += if class == Qos::Burstable { cpu } else { 0 };
        }
        let root = &self.node.cgroup_root;
        // Nothing is said as well: a group keeps what older settings have given it.
        let spares = i64::from(self.node.memory_qos.reserved);
        let [low, min] = memory.map(|bytes| Some(bytes * spares));
        let class = |shares: i64| Limits { cpu_shares: Some(shares), ..Limits::default() };
        let all = Limits { memory_min: min, memory_low: low, ..Limits::default() };
        let burstable = Limits { memory_low: low, ..class(resources::cpu_shares(cpu_milli)) };
        let weights = [all, burstable, class(resources::cpu_shares(0))];
        let mut last = self.weights.lock();
        if *last != Some(weights) {
            for (path, limits) in cgroup::classes(root).iter().zip(&weights) {
                cgroup::make(path, limits)?;
            }
            *last = Some(weights);
        }
        Ok(())
    }

    /// Ends and removes the cgroups of a pod.
    pub(crate) async fn end_cgroups(&self, uid: &str) -> std::io::Result<()> {
        for path in cgroup::of_pod(&self.node.cgroup_root, uid) {
            cgroup::end(&path).await?;
        }
        Ok(())
    }

    /// Removes once more the cgroups of pods that were forgotten lately.
    pub(crate) async fn end_late_cgroups(&self) {
        let now = self.ctx.clock.monotonic();
        let uids: Vec<String> = {
            let mut forgotten = self.forgotten.lock();
            forgotten.retain(|_, at| now.saturating_sub(*at) < LATE);
            forgotten
                .keys()
                .filter(|uid| !self.inboxes.lock().contains_key(*uid))
                .cloned()
                .collect()
        };
        for uid in uids {
            if let Err(error) = self.end_cgroups(&uid).await {
                tracing::warn!(pod = uid, %error, "a cgroup of a pod is left");
            }
        }
    }

    /// What the kernel is to spare of a pod's memory.
    fn spared(&self, pod: &Pod) -> Limits {
        let bytes = Some(requests(pod)[1]).filter(|_| self.node.memory_qos.reserved);
        match pod.spec.as_ref().map(qos) {
            Some(Qos::Guaranteed) => Limits { memory_min: bytes, ..Limits::default() },
            _ => Limits { memory_low: bytes, ..Limits::default() },
        }
    }
}

fn has_begun(pod: &Pod) -> bool {
    pod.status.as_ref().is_some_and(|status| status.start_time.is_some())
}

impl Worker {
    /// Decides once whether the node takes the pod, and hears of evictions. False while others still make room for it.
    pub(super) fn judge(&mut self, pod: &Pod, seen: &RuntimePod) -> bool {
        let eviction = self.inbox.evicted.lock().take();
        // One that is on its way may be told to hurry.
        self.local.grace_s =
            eviction.iter().filter_map(|e| e.grace_s).chain(self.local.grace_s).min();
        if let Some(Eviction { reason, text, disrupted, .. }) = eviction
            && self.local.evicted.is_none()
        {
            self.tell(pod, None, "Warning", reason, text.clone());
            self.local.evicted = Some((reason.to_owned(), text));
            self.local.disrupted = disrupted;
        }
        let shared = self.shared.clone();
        // Held while deciding, so that two new pods never both take the last place.
        let mut admitted = shared.admitted.lock();
        let begun = !seen.sandboxes.is_empty() || has_begun(pod);
        if admitted.contains(&self.uid) || pod.metadata.deletion_timestamp.is_some() {
            return true;
        }
        let others = self.others(&admitted);
        if others.iter().any(|other| self.in_the_way.contains(uid(other)) && holds(other)) {
            return false;
        }
        let node = shared.cache.get::<Node>("", &shared.node.name);
        let node = node.as_deref();
        let mut verdict = if begun {
            Ok(())
        } else {
            endures(pod, &shared.short.borrow())
                .and_then(|()| admit(pod, &others, node, &shared.node))
        };
        // The scheduler may have heard of a new label before us.
        let age = self.local.start_time.map(|at| shared.ctx.clock.now().duration_since(at));
        if matches!(&verdict, Err((why, _)) if why == "NodeAffinity")
            && age.is_some_and(|age| age.as_secs() == 0)
        {
            return false;
        }
        if *shared.leaving.borrow() && !begun {
            let text = "Pod was rejected as the node is shutting down.";
            verdict = Err(("NodeShutdown".to_owned(), text.to_owned()));
        }
        let is_lacking =
            verdict.is_err() && !*shared.leaving.borrow() && suits(pod, node, &shared.node).is_ok();
        if is_lacking && is_critical(pod) && self.local.evicted.is_none() {
            match victims(pod, &others, &shortages(pod, &others, node, &shared.node)) {
                Ok(victims) => {
                    self.in_the_way = victims.iter().map(|pod| uid(pod).to_owned()).collect();
                    victims.iter().for_each(|pod| shared.evict(preempted(pod)));
                    return false;
                }
                Err(error) => {
                    let text =
                        "Unexpected error while attempting to recover from admission failure";
                    verdict = Err(("UnexpectedAdmissionError".into(), format!("{text}: {error}")));
                }
            }
        }
        if verdict.is_ok() && !begun {
            verdict = shared.pins.take(pod, &shared.devices.all());
        }
        match verdict {
            Ok(()) => drop(admitted.insert(self.uid.clone())),
            Err((reason, message)) if self.local.evicted.is_none() => {
                self.tell(pod, None, "Warning", &reason, message.clone());
                self.local.evicted = Some((reason, format!("Pod was rejected: {message}")));
                self.local.refused = true;
            }
            Err(_) => {}
        }
        true
    }

    /// The other pods that the node has taken, also before the agent started.
    fn others(&self, admitted: &HashSet<String>) -> Vec<Arc<Pod>> {
        let pods = self.shared.cache.list::<Pod>().into_iter();
        // A mirror counts for a static pod that is still there.
        let is_other = |pod: &Pod| match crate::static_pods::mirrored(pod) {
            Some(shown) => shown != self.uid && self.shared.statics.has(shown),
            None => uid(pod) != self.uid,
        };
        pods.filter(|pod| is_other(pod) && (has_begun(pod) || admitted.contains(uid(pod))))
            .collect()
    }

    /// The pod with the resources that it may have: what it was given, where it asks for more than there is.
    pub(super) fn allocate(&mut self, pod: Arc<Pod>) -> Arc<Pod> {
        self.local.health = self.shared.devices.health(self.shared.pins.of(&self.uid));
        let refused = self.local.resize_refused.take();
        let Some(given) = as_given(&pod) else { return pod };
        let others = self.others(&self.shared.admitted.lock());
        let is_guaranteed = pod.spec.as_ref().is_some_and(|spec| qos(spec) == Qos::Guaranteed);
        let verdict = match self.shared.pins.fixed().filter(|_| is_guaranteed) {
            Some(who) => {
                let text = format!(
                    "Resize is infeasible for Guaranteed Pods alongside {who} static policy"
                );
                Err(("Infeasible".to_owned(), text))
            }
            None => admit_resize(&pod, &others, &self.shared.node),
        };
        match verdict {
            Ok(()) => pod,
            Err(refusal) => {
                if refused.as_ref() != Some(&refusal) {
                    let (reason, message) = &refusal;
                    let text = resize_text(&pod, reason, Some(message));
                    self.tell(&pod, None, "Warning", &format!("Resize{reason}"), text);
                }
                self.local.resize_refused = Some(refusal);
                Arc::new(given)
            }
        }
    }

    /// Gives a running container the resources that its pod has now.
    pub(super) async fn resize(
        &mut self,
        pod: &Arc<Pod>,
        id: &str,
        name: &str,
    ) -> Result<(), Error> {
        let spec = pod.spec.clone().unwrap_or_default();
        let Some((_, container)) = find(pod, name) else { return Ok(()) };
        let wanted = resources::granted(&spec, &container, &self.shared.node);
        let resized = async {
            self.fits(id, name, wanted.memory_bytes).await?;
            // The pod must be at least as large as its containers: while any has yet to shrink, this may be refused.
            let _still_larger = self.bound(pod);
            self.shared.runtime.resize(id, &wanted).await
        };
        let resized = resized.await;
        match resized {
            Ok(()) => {
                self.local.resized.insert(id.to_owned(), wanted.text());
                self.local.resize_error = None;
                Ok(())
            }
            Err(error) => {
                self.local.resize_error = Some(error.message.clone());
                let text = resize_text(pod, "error", Some(&error.message));
                self.tell(pod, None, "Warning", "ResizeError", text);
                Err(error)
            }
        }
    }

    /// Refuses a memory limit (bytes; 0 for none) that the container already exceeds: the kernel would kill it.
    async fn fits(&self, id: &str, name: &str, limit: i64) -> Result<(), Error> {
        let Some(limit) = u64::try_from(limit).ok().filter(|limit| *limit > 0) else {
            return Ok(());
        };
        let usage = self.shared.runtime.usage().await?;
        match usage.into_iter().find(|usage| usage.id == id).map(|usage| usage.memory_bytes) {
            Some(used) if used >= limit => Err(refused(format!(
                "cannot decrease memory limits: attempting to set container \"{name}\" memory limit \
                 ({limit}) below current usage ({used})"
            ))),
            _ => Ok(()),
        }
    }

    /// Gives a pod whose spec has changed its own limits, once its containers have theirs.
    pub(super) fn rebound(&mut self, pod: &Pod) {
        let changed = pod.spec.as_ref().filter(|_| pod.metadata.generation > Some(1));
        let wanted = changed.map(|spec| resources::pod_limits(spec).text());
        if wanted != self.bounds {
            match self.bound(pod) {
                Ok(()) => self.bounds = wanted,
                Err(error) => {
                    self.unsure = true;
                    self.tell(pod, None, "Warning", "ResizeError", error.to_string());
                }
            }
        }
    }

    /// Makes the pod's cgroup, or gives it other limits.
    pub(super) fn bound(&self, pod: &Pod) -> std::io::Result<()> {
        let spec = pod.spec.clone().unwrap_or_default();
        let path = resources::cgroup(&self.shared.node.cgroup_root, &spec, uid(pod));
        let limits = resources::pod_limits(&spec);
        let positive = |value: i64| (value > 0).then_some(value);
        let limits = Limits {
            cpu_shares: positive(limits.cpu_shares),
            cpu_milli: positive(limits.cpu_quota_us * 1000 / limits.cpu_period_us.max(1)),
            memory_bytes: positive(limits.memory_bytes),
            pids: self.shared.node.pod_pids_max,
            ..self.shared.spared(pod)
        };
        self.shared.weigh()?;
        // Unified cgroups do not refuse that: they kill.
        let left = limits.memory_bytes.and_then(|bytes| cgroup::memory_below(&path, Some(bytes)));
        if left.is_some_and(i64::is_negative) {
            return Err(std::io::Error::other("the pod uses more memory than its new limit"));
        }
        cgroup::make(&path, &limits)
    }
}

fn refused(message: String) -> Error {
    Error { not_found: false, message }
}

fn preempted(pod: &Pod) -> Eviction {
    Eviction {
        uid: uid(pod).to_owned(),
        reason: preemption::REASON,
        text: preemption::MESSAGE.to_owned(),
        grace_s: None,
        disrupted: true,
    }
}
