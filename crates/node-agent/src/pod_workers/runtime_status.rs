//! What there is of a pod: what the runtime says, and what events have told before it does.

use std::time::Duration;

use super::Worker;
use crate::pod::sync::sync;
use crate::pod::{Container, RuntimePod, State};
use crate::runtime::Error;

const EXIT_POLL: Duration = Duration::from_millis(4);
const EXIT_WAIT: Duration = Duration::from_secs(2);

impl Worker {
    /// What the runtime has, once it knows of the ends that events told of.
    pub(super) async fn observe(&mut self) -> Result<RuntimePod, Error> {
        for id in self.inbox.stopped.lock().drain(..) {
            self.local.stopping.remove(&id);
        }
        let mut waited = Duration::ZERO;
        let mut seen = loop {
            let mut seen = self.shared.runtime.pod(&self.uid).await?;
            let mut exits = self.inbox.exits.lock().clone();
            let runs = |run: &Container| run.state == State::Running && exits.contains_key(&run.id);
            let behind = seen.containers.iter().any(runs)
                || seen.sandboxes.iter().any(|s| s.ready && exits.contains_key(&s.id));
            if !behind || waited >= EXIT_WAIT {
                self.unsure |= behind;
                // Their end may have been reported: however far the runtime is behind, they do not run again.
                for run in seen.containers.iter_mut().filter(|run| run.state == State::Running) {
                    exits.remove(&run.id).into_iter().for_each(|end| run.end(end));
                }
                // One that came just now is for the next look.
                self.inbox.exits.lock().retain(|id, _| !exits.contains_key(id));
                break seen.order_ips(&self.shared.node.ips);
            }
            tokio::time::sleep(EXIT_POLL).await;
            waited += EXIT_POLL;
        };
        let ids = seen.containers.iter().map(|c| &c.id).chain(seen.sandboxes.iter().map(|s| &s.id));
        let mut owners = self.shared.owners.lock();
        for id in ids {
            if !owners.contains_key(id) {
                owners.insert(id.clone(), self.uid.clone());
            }
        }
        drop(owners);
        self.local.resized.retain(|id, _| seen.containers.iter().any(|run| run.id == *id));
        self.local.stopped_for.retain(|id, _| seen.containers.iter().any(|run| run.id == *id));
        for run in &mut seen.containers {
            run.stopped_for = self.local.stopped_for.get(&run.id).copied();
            if let Some(limits) = self.local.resized.get(&run.id) {
                run.limits.clone_from(limits);
            }
        }
        for run in seen.containers.iter_mut().filter(|run| run.state == State::Exited) {
            self.blame_memory(run);
            let message = self.messages.entry(run.id.clone());
            let message = message.or_insert_with(|| crate::logs::termination_message::message(run));
            if !message.is_empty() {
                run.message.clone_from(message);
            }
        }
        self.hooks.retain(|id, _| seen.containers.iter().any(|run| run.id == *id));
        self.messages.retain(|id, _| seen.containers.iter().any(|run| run.id == *id));
        Ok(seen)
    }

    /// Reports ends of containers as soon as events tell of them, so that Services stop sending clients there: the runtime says so
    /// only when it has cleaned up. The end of a whole pod waits for that, since nothing can be added to it afterwards.
    pub(super) fn foretell(&mut self) {
        let Some((pod, mut seen)) = self.at_rest.take() else { return };
        let (exits, mut ended) = (self.inbox.exits.lock().clone(), false);
        for run in seen.containers.iter_mut().filter(|run| run.state == State::Running) {
            let Some(end) = exits.get(&run.id) else { continue };
            run.end(*end);
            self.blame_memory(run);
            run.message = crate::logs::termination_message::message(run);
            ended = true;
        }
        // What others have written to its status since is not to be undone.
        let newest = self.inbox.pod.lock().clone();
        let same = newest.is_some_and(|newest| newest.metadata == pod.metadata);
        let now = self.shared.ctx.clock.now();
        if ended && same && !sync(&pod, &seen, &self.local, now).is_over {
            self.report(&pod, &seen, now);
        }
    }

    fn blame_memory(&self, run: &mut Container) {
        if run.exit_code == 137 && self.inbox.oom.lock().contains(&run.id) {
            run.reason = "OOMKilled".to_owned();
        }
    }
}
