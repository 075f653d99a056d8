//! Watchers that have seen all there is, by what they wait for.
//!
//! Every node watches its own pods, and each Secret that these mount. A write wakes only those whom it may concern, so that it costs
//! the same beside ten thousand watches as beside none.

use std::collections::HashMap;
use std::sync::LazyLock;

use compact_str::CompactString;
use memchr::memmem::Finder;
use tokio::sync::oneshot;

use super::Change;

/// Watchers that went away while they slept are looked for after this many more have lain down than there were.
const SWEEP_AFTER: usize = 1024;

/// Which changes may concern a watcher.
#[derive(Debug)]
pub(crate) enum Interest {
    /// Those of one key, of a namespace (`namespace/`), or all (empty).
    Scope(CompactString),
    /// Those of objects with this `nodeName`.
    Node(CompactString),
}

/// Tells the revision of the first change that may be of interest. Closed without one when the shelf starts over.
pub(crate) type Alarm = oneshot::Receiver<i64>;

type Alarms = HashMap<CompactString, Vec<oneshot::Sender<i64>>>;

/// The sleeping watchers of one resource.
#[derive(Debug, Default)]
pub(crate) struct Sleepers {
    by_scope: Alarms,
    by_node: Alarms,
    until_sweep: usize,
}

impl Sleepers {
    pub(crate) fn add(&mut self, interest: &Interest) -> Alarm {
        if self.until_sweep == 0 {
            self.until_sweep = SWEEP_AFTER + sweep(&mut self.by_scope) + sweep(&mut self.by_node);
        }
        self.until_sweep -= 1;
        let (ring, alarm) = oneshot::channel();
        let entry = match interest {
            Interest::Scope(scope) => self.by_scope.entry(scope.clone()),
            Interest::Node(node) => self.by_node.entry(node.clone()),
        };
        entry.or_default().push(ring);
        alarm
    }

    /// Wakes those whom `change` may concern. Changes have to come in their order.
    pub(crate) fn wake(&mut self, change: &Change) {
        let wake = |alarms: &mut Alarms, name: &str| {
            for ring in alarms.remove(name).into_iter().flatten() {
                let _gone = ring.send(change.revision);
            }
        };
        if !self.by_scope.is_empty() {
            let namespace = change.key.split_inclusive('/').next().unwrap_or_default();
            ["", namespace, &change.key].iter().for_each(|scope| wake(&mut self.by_scope, scope));
        }
        if !self.by_node.is_empty() {
            let entries = change.before.iter().chain([&change.entry]);
            entries.flat_map(|e| node_names(&e.bytes)).for_each(|n| wake(&mut self.by_node, n));
        }
    }
}

/// Forgets those who have gone; how many are left.
fn sweep(alarms: &mut Alarms) -> usize {
    alarms.values_mut().for_each(|rings| rings.retain(|ring| !ring.is_closed()));
    alarms.retain(|_, rings| !rings.is_empty());
    alarms.values().map(Vec::len).sum()
}

/// Every `nodeName` in canonical JSON, wherever it stands: one too many only wakes somebody in vain.
pub(crate) fn node_names(json: &[u8]) -> impl Iterator<Item = &str> {
    static MEMBER: LazyLock<Finder<'_>> = LazyLock::new(|| Finder::new(b"\"nodeName\":\""));
    MEMBER.find_iter(json).filter_map(|at| {
        let name = json[at + MEMBER.needle().len()..].split(|byte| *byte == b'"').next()?;
        str::from_utf8(name).ok()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn watchers_that_went_away_are_forgotten() {
        let mut sleepers = Sleepers::default();
        let _stays = sleepers.add(&Interest::Node("n".into()));
        for name in 0..10 * SWEEP_AFTER {
            drop(sleepers.add(&Interest::Scope(name.to_string().into())));
        }
        assert!(sleepers.by_scope.len() <= SWEEP_AFTER + 1);
        assert_eq!(sleepers.by_node.len(), 1);
    }
}
