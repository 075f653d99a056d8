//! Runs the probes of a pod's containers, each on its own schedule, and tells its worker the
//! verdicts.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Container as ContainerSpec, Pod, Probe};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use crate::pod::probe_results::{Count, Purpose};
use crate::pod::{self, Role, RuntimePod, State, containers};
use crate::pod_workers::{Inbox, Shared, about};
use crate::prober::handlers::Unwell;

const STARTED_POLL: Duration = Duration::from_millis(100);

/// How often each probe has ended how, by its pod's uid and its labels as `/metrics/probes` has them.
#[derive(Debug, Default)]
pub(crate) struct Probed(Mutex<BTreeMap<(String, String), u64>>);

impl Probed {
    fn count(&self, pod: &Pod, container: &str, purpose: Purpose, good: bool) {
        let (uid, name, namespace) = (pod::uid(pod), pod::name(pod), pod::namespace(pod));
        let (purpose, result) = (purpose.text(), if good { "successful" } else { "failed" });
        let labels = format!(
            "{{container={container:?},namespace={namespace:?},pod={name:?},pod_uid={uid:?},probe_type={purpose:?},result={result:?}}}"
        );
        *self.0.lock().entry((uid.to_owned(), labels)).or_default() += 1;
    }

    /// Forgets a pod.
    pub(crate) fn forget(&self, uid: &str) {
        self.0.lock().retain(|(of, _), _| of != uid);
    }

    /// The page `/metrics/probes`.
    pub(crate) fn page(&self) -> String {
        let mut page = "# HELP prober_probe_total Probes of containers so far, by what they were for and how they ended.\n\
            # TYPE prober_probe_total counter\n"
            .to_owned();
        for ((_, labels), count) in self.0.lock().iter() {
            page.push_str(&format!("prober_probe_total{labels} {count}\n"));
        }
        page
    }
}

/// The running probes of one pod.
pub(crate) struct Probes {
    shared: Arc<Shared>,
    inbox: Arc<Inbox>,
    running: HashMap<(String, Purpose), CancellationToken>,
}

impl Drop for Probes {
    fn drop(&mut self) {
        self.end();
    }
}

impl Probes {
    pub(crate) fn new(shared: Arc<Shared>, inbox: Arc<Inbox>) -> Self {
        Self { shared, inbox, running: HashMap::new() }
    }

    /// Ends all probes.
    pub(crate) fn end(&mut self) {
        self.running.drain().for_each(|(_, token)| token.cancel());
        self.inbox.verdicts.lock().clear();
    }

    /// Probes what runs, and nothing else. A pod that ends is probed for readiness only.
    pub(crate) fn follow(&mut self, pod: &Arc<Pod>, seen: &RuntimePod, alive: bool) {
        let Some(spec) = &pod.spec else { return };
        let ids: Vec<&str> = seen
            .containers
            .iter()
            .filter(|run| run.state == State::Running)
            .map(|run| run.id.as_str())
            .collect();
        self.running.retain(|(id, purpose), token| {
            let keep = ids.contains(&id.as_str()) && (alive || *purpose == Purpose::Readiness);
            if !keep {
                token.cancel();
            }
            keep
        });
        self.inbox.verdicts.lock().retain(|id, _| ids.contains(&id.as_str()));
        let ip = seen.sandboxes.first().and_then(|s| s.ips.first().cloned());
        let ip = ip.or_else(|| self.shared.node.ips.first().cloned()).unwrap_or_default();
        for (role, container) in containers(spec).filter(|(role, _)| *role != Role::Init) {
            let run = seen.latest(&container.name).filter(|run| run.state == State::Running);
            let Some(run) = run else { continue };
            debug_assert!(role != Role::Init);
            let all = [
                (Purpose::Startup, &container.startup_probe),
                (Purpose::Liveness, &container.liveness_probe),
                (Purpose::Readiness, &container.readiness_probe),
            ];
            for (purpose, probe) in all {
                let key = (run.id.clone(), purpose);
                let Some(probe) = probe else { continue };
                if self.running.contains_key(&key) || (!alive && purpose != Purpose::Readiness) {
                    continue;
                }
                let token = self.shared.ctx.shutdown.child_token();
                self.running.insert(key, token.clone());
                let task = Task {
                    shared: self.shared.clone(),
                    inbox: self.inbox.clone(),
                    pod: pod.clone(),
                    container: container.clone(),
                    probe: probe.clone(),
                    purpose,
                    id: run.id.clone(),
                    began: run.started_at,
                    ip: ip.clone(),
                };
                self.shared.ctx.tasks.job(async move {
                    tokio::select! {
                        () = token.cancelled() => {}
                        () = task.run() => {}
                    }
                });
            }
        }
    }
}

struct Task {
    shared: Arc<Shared>,
    inbox: Arc<Inbox>,
    pod: Arc<Pod>,
    container: ContainerSpec,
    probe: Probe,
    purpose: Purpose,
    id: String,
    began: Option<jiff::Timestamp>,
    ip: String,
}

impl Task {
    async fn run(self) {
        let seconds = |value: Option<i32>, default: u64| {
            Duration::from_secs(value.and_then(|v| u64::try_from(v).ok()).unwrap_or(default))
        };
        let period = seconds(self.probe.period_seconds, 10).max(Duration::from_secs(1));
        if self.purpose != Purpose::Startup && self.container.startup_probe.is_some() {
            while self.verdict().started != Some(true) {
                tokio::time::sleep(STARTED_POLL).await;
            }
        }
        if self.purpose == Purpose::Startup && self.had_started() {
            return self.tell(true, String::new());
        }
        let age = self
            .began
            .and_then(|at| self.shared.ctx.clock.now().duration_since(at).try_into().ok());
        let delay = seconds(self.probe.initial_delay_seconds, 0);
        tokio::time::sleep(delay.saturating_sub(age.unwrap_or_default())).await;
        let mut count = Count::default();
        loop {
            let (probe, runtime) = (&self.probe, &self.shared.runtime);
            let result =
                crate::prober::handlers::check(runtime, &self.id, probe, &self.container, &self.ip)
                    .await;
            let (name, purpose) = (&self.container.name, self.purpose.text());
            let result = match result {
                Ok(warning) => Ok(warning),
                Err(Unwell::Failed(output)) => Err(output),
                // It counts neither way: a runtime that starts anew must not cost a container its life.
                Err(Unwell::Unknown(error)) => {
                    let text =
                        format!("{purpose} probe errored and resulted in unknown state: {error}");
                    let of = about(&self.pod, Some(name));
                    self.shared.events.record(of, "Warning", "Unhealthy", text);
                    tokio::time::sleep(period).await;
                    continue;
                }
            };
            self.shared.probed.count(&self.pod, name, self.purpose, result.is_ok());
            let event = match &result {
                Err(output) => Some(("Unhealthy", format!("{purpose} probe failed: {output}"))),
                Ok(Some(text)) => {
                    Some(("ProbeWarning", format!("{purpose} probe warning: {text}")))
                }
                Ok(None) => None,
            };
            if let Some((reason, text)) = event {
                self.shared.events.record(about(&self.pod, Some(name)), "Warning", reason, text);
            }
            if let Some(good) = count.result(result.is_ok(), &self.probe) {
                self.tell(good, result.err().unwrap_or_default());
                // A startup probe has done its work; one that failed ends the container, as does one of liveness.
                if self.purpose == Purpose::Startup || (self.purpose == Purpose::Liveness && !good)
                {
                    return;
                }
            }
            tokio::time::sleep(period).await;
        }
    }

    /// Whether an agent before us has found this very container started.
    fn had_started(&self) -> bool {
        let Some(status) = &self.pod.status else { return false };
        let mut all =
            status.container_statuses.iter().chain(&status.init_container_statuses).flatten();
        all.any(|s| {
            s.started == Some(true)
                && s.container_id.as_ref().is_some_and(|id| id.ends_with(&self.id))
        })
    }

    fn verdict(&self) -> crate::pod::probe_results::Verdicts {
        self.inbox.verdicts.lock().get(&self.id).cloned().unwrap_or_default()
    }

    fn tell(&self, good: bool, output: String) {
        let mut all = self.inbox.verdicts.lock();
        let verdicts = all.entry(self.id.clone()).or_default();
        let slot = match self.purpose {
            Purpose::Startup => &mut verdicts.started,
            Purpose::Liveness => &mut verdicts.alive,
            Purpose::Readiness => &mut verdicts.ready,
        };
        if *slot == Some(good) {
            return;
        }
        *slot = Some(good);
        verdicts.output = output;
        drop(all);
        self.inbox.wake.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn probes_are_counted_until_their_pod_goes() {
        let metadata = json!({"name": "p", "namespace": "ns", "uid": "u"});
        let pod: Pod = serde_json::from_value(json!({"metadata": metadata})).unwrap();
        let probed = Probed::default();
        for good in [true, false, true] {
            probed.count(&pod, "c", Purpose::Readiness, good);
        }
        let row = r#"prober_probe_total{container="c",namespace="ns",pod="p",pod_uid="u",probe_type="Readiness",result="successful"} 2"#;
        assert!(probed.page().lines().any(|line| line == row), "{}", probed.page());
        probed.forget("u");
        assert_eq!(probed.page().lines().count(), 2);
    }
}
