//! Runs the host's slower checks, apart from its heartbeat.

use std::collections::BTreeMap;
use std::time::Duration;

use daemon::jitter;
use kinds::host::IMAGES_AVAILABLE;
use tokio::sync::watch;

const CHECK_INTERVAL: Duration = Duration::from_secs(20);

/// The interval while a check fails, and the delay of the first round.
const RECHECK_INTERVAL: Duration = Duration::from_secs(5);

/// How often the nodes are asked for their pushed images, and how long they have to respond.
const IMAGES_INTERVAL: Duration = Duration::from_secs(60);

/// Checks what the host's daemons depend on. The launcher knows their settings, and so provides this.
pub trait Checker: Send + 'static {
    /// Runs all checks.
    fn check(&mut self) -> impl Future<Output = CheckResults> + Send;
}

/// What a [`Checker`] has found.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CheckResults {
    /// For each condition that was checked, why it is false.
    pub failures: BTreeMap<&'static str, Option<String>>,
    /// The Ready nodes that pings over the pod network do not reach.
    pub unreachable_nodes: Vec<String>,
}

impl CheckResults {
    fn has_failure(&self) -> bool {
        !self.unreachable_nodes.is_empty() || self.failures.values().any(Option::is_some)
    }

    /// Drops the failures that the `previous` round did not have, as while a node joins.
    fn confirmed_by(mut self, previous: &Self) -> Self {
        self.failures.retain(|condition, failure| {
            failure.is_none() || previous.failures.get(condition).is_some_and(Option::is_some)
        });
        self.unreachable_nodes.retain(|node| previous.unreachable_nodes.contains(node));
        self
    }
}

/// Runs until it is dropped. `images` is `None` on a worker.
pub(crate) async fn run(
    mut checker: impl Checker,
    images: Option<volumes::VolumeClient>,
    output: watch::Sender<CheckResults>,
) {
    let lost_image = watch::Sender::new(None);
    let check_images = async {
        let Some(cluster) = images else { return };
        loop {
            tokio::time::sleep(jitter(IMAGES_INTERVAL)).await;
            let result = tokio::time::timeout(IMAGES_INTERVAL, images::lost_blob(&cluster)).await;
            lost_image.send_replace(result.ok().and_then(Result::ok));
        }
    };

    let check_host = async {
        let mut previous = CheckResults::default();
        let mut interval = RECHECK_INTERVAL;
        loop {
            tokio::time::sleep(jitter(interval)).await;
            let mut results = checker.check().await;
            results
                .failures
                .extend(lost_image.borrow().clone().map(|failure| (IMAGES_AVAILABLE, failure)));

            interval = if results.has_failure() { RECHECK_INTERVAL } else { CHECK_INTERVAL };
            output.send_replace(results.clone().confirmed_by(&previous));
            previous = results;
        }
    };
    tokio::join!(check_images, check_host);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failure_is_reported_from_its_second_round_on() {
        let failing = CheckResults {
            failures: [("Disk", Some("full".to_owned()))].into(),
            unreachable_nodes: vec!["n2".to_owned()],
        };

        assert_eq!(failing.clone().confirmed_by(&CheckResults::default()), CheckResults::default());
        assert_eq!(failing.clone().confirmed_by(&failing), failing);
    }
}
