//! Removes images that no pod uses: when the disk fills, and those that have been of no use for long.
//!
//! See "Garbage collection" in the Kubernetes documentation. One thing is different: an image without a registry's digest
//! stays, since it was loaded by hand and could not be pulled again.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{ObjectReference, Pod};
use parking_lot::Mutex;

use crate::host::machine_info::Machine;
use crate::images::import::full_name;
use crate::pod_workers::Shared;
use crate::runtime::{Image, Result, Runtime};

const PERIOD: Duration = Duration::from_secs(300);

/// When images go.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    /// Percent of the disk in use from which on images are removed.
    pub(crate) high_percent: i64,
    /// Percent in use down to which they are.
    pub(crate) low_percent: i64,
    /// An image younger than this may have been fetched for a pod that is about to start.
    pub(crate) age_min: SignedDuration,
    /// How long an image may be of no use; zero for as long as it likes.
    pub(crate) unused_max: SignedDuration,
}

impl Limits {
    /// Bytes that must be freed of this machine's disk.
    fn excess(self, machine: &Machine) -> i64 {
        let percent = |part: i64| machine.disk_bytes / 100 * part;
        let used = machine.disk_bytes - machine.disk_free_bytes;
        if machine.disk_bytes == 0 || used < percent(self.high_percent) {
            return 0;
        }
        used - percent(self.low_percent)
    }
}

/// What is known of an image beside the image itself.
#[derive(Clone, Copy, Debug)]
struct Record {
    first_seen: Timestamp,
    last_used: Timestamp,
}

/// The images of a node and when each was last of use.
pub(crate) struct Images {
    limits: Limits,
    /// By id.
    records: Mutex<BTreeMap<String, Record>>,
}

impl Images {
    pub(crate) fn new(limits: Limits) -> Self {
        Self { limits, records: Mutex::default() }
    }

    /// Which images to remove so that `bytes` become free, those first that were of no use for longest.
    fn choose(
        &self,
        there: Vec<Image>,
        used: &HashSet<String>,
        bytes: i64,
        now: Timestamp,
    ) -> Vec<Image> {
        let mut records = self.records.lock();
        records.retain(|id, _| there.iter().any(|image| image.id == *id));
        let mut idle = Vec::new();
        for image in there {
            let is_new = Record { first_seen: now, last_used: now };
            let record = records.entry(image.id.clone()).or_insert(is_new);
            if is_among(&image, used) {
                record.last_used = now;
            } else if now.duration_since(record.first_seen) >= self.limits.age_min
                && image.names.iter().any(|name| name.contains('@'))
            {
                idle.push((record.last_used, image));
            }
        }
        idle.sort_by(|(a, x), (b, y)| a.cmp(b).then_with(|| x.id.cmp(&y.id)));
        let (mut freed, unused_max) = (0_i64, self.limits.unused_max);
        idle.retain(|(last_used, image)| {
            let is_old = !unused_max.is_zero() && now.duration_since(*last_used) > unused_max;
            let goes = is_old || freed < bytes;
            if goes {
                freed = size(image).saturating_add(freed);
            }
            goes
        });
        idle.into_iter().map(|(_, image)| image).collect()
    }

    /// Removes images of no use until `bytes` are free, and returns how many bytes that were.
    ///
    /// # Errors
    /// When the runtime does not say what it has.
    pub(crate) async fn free(&self, shared: &Shared, bytes: i64) -> Result<i64> {
        let mut used = used(&shared.runtime).await?;
        used.extend(shared.cache.list::<Pod>().iter().flat_map(|pod| wanted(pod)));
        let there = shared.runtime.images().await?;
        let mut freed = 0;
        for image in self.choose(there, &used, bytes, shared.ctx.clock.now()) {
            match shared.runtime.remove_image(&image.id).await {
                Ok(()) => {
                    tracing::info!(
                        image = image.names.first(),
                        bytes = image.bytes,
                        "image removed"
                    );
                    freed += size(&image);
                }
                Err(error) => tracing::warn!(%error, image = image.id, "image not removed"),
            }
        }
        Ok(freed)
    }
}

/// Whether an image is one of those that are `used`, by id or name.
pub(crate) fn is_among(image: &Image, used: &HashSet<String>) -> bool {
    used.contains(&image.id) || image.names.iter().any(|name| used.contains(name))
}

fn size(image: &Image) -> i64 {
    i64::try_from(image.bytes).unwrap_or(i64::MAX)
}

/// What the containers of the node were made from, those that have ended included, and what sandboxes are made from.
pub(crate) async fn used(runtime: &Runtime) -> Result<HashSet<String>> {
    let (pods, (_, pause)) = (runtime.pods().await?, runtime.configured().await?);
    let runs = pods.into_values().flat_map(|pod| pod.containers);
    Ok(runs.map(|run| run.image_id).chain([full_name(&pause)]).collect())
}

/// The images that a pod names and may still need.
fn wanted(pod: &Pod) -> Vec<String> {
    let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
    let Some(spec) = pod.spec.as_ref().filter(|_| !matches!(phase, Some("Succeeded" | "Failed")))
    else {
        return Vec::new();
    };
    let containers = spec.containers.iter().chain(spec.init_containers.iter().flatten());
    let volumes = spec.volumes.iter().flatten().filter_map(|volume| volume.image.as_ref());
    let names = containers
        .filter_map(|container| container.image.as_deref())
        .chain(volumes.filter_map(|volume| volume.reference.as_deref()));
    names.map(full_name).collect()
}

/// Looks after the images.
pub(crate) async fn keep(shared: Arc<Shared>) {
    // Until the pods are known, every image seems to be of no use.
    shared.cache.synced().await;
    loop {
        let dir = shared.node.image_dir.clone();
        let machine = shared.ctx.tasks.blocking(move || Machine::read(&dir)).await;
        let excess = shared.images.limits.excess(&machine.unwrap_or_default());
        match shared.images.free(&shared, excess).await {
            Ok(freed) if freed < excess => {
                let text = format!(
                    "Failed to garbage collect required amount of images. Attempted to free {excess} bytes, \
                     but only found {freed} bytes eligible to free."
                );
                let node = of_node(&shared.node.name);
                shared.events.record(node, "Warning", "FreeDiskSpaceFailed", text);
            }
            Ok(_) => {}
            Err(error) => tracing::warn!(%error, "images of no use are not looked for"),
        }
        let unused_max = shared.images.limits.unused_max.unsigned_abs();
        let period = if unused_max.is_zero() { PERIOD } else { PERIOD.min(unused_max) };
        tokio::time::sleep(daemon::jitter(period)).await;
    }
}

/// The node as its events name it: upstream has no uid for it, and takes its name.
pub(crate) fn of_node(name: &str) -> ObjectReference {
    ObjectReference {
        kind: Some("Node".to_owned()),
        uid: Some(name.to_owned()),
        name: Some(name.to_owned()),
        ..Default::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: Limits = Limits {
        high_percent: 85,
        low_percent: 80,
        age_min: SignedDuration::from_mins(2),
        unused_max: SignedDuration::ZERO,
    };

    fn image(id: &str, names: &[&str]) -> Image {
        let names = names.iter().map(|&name| name.to_owned()).collect();
        Image { id: id.to_owned(), names, bytes: 100, user: Ok(0) }
    }

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(1_800_000_000 + second).unwrap()
    }

    #[test]
    fn a_full_disk_is_freed_down_to_the_lower_mark() {
        let machine =
            |free| Machine { disk_bytes: 1000, disk_free_bytes: free, ..Default::default() };
        assert_eq!([151, 150, 100].map(|free| LIMITS.excess(&machine(free))), [0, 50, 100]);
        assert_eq!(LIMITS.excess(&Machine::default()), 0);
    }

    #[test]
    fn the_longest_unused_go_first_and_only_those_that_can_be_had_again() {
        let there = || {
            vec![
                image("used", &["r/used:1", "r/used@sha256:1"]),
                image("late", &["r/late:1", "r/late@sha256:2"]),
                image("early", &["r/early@sha256:3"]),
                image("loaded", &["r/loaded:1"]),
            ]
        };
        let used =
            |names: &[&str]| names.iter().map(|&name| name.to_owned()).collect::<HashSet<_>>();
        let images = Images::new(LIMITS);
        let ids = |chosen: Vec<Image>| chosen.into_iter().map(|i| i.id).collect::<Vec<_>>();
        assert!(images.choose(there(), &used(&["late"]), 1000, at(0)).is_empty(), "all are new");
        assert!(images.choose(there(), &used(&["late"]), 0, at(200)).is_empty(), "enough is free");
        let running = used(&["r/used:1"]);
        assert_eq!(ids(images.choose(there(), &running, 100, at(300))), ["early"]);
        assert_eq!(ids(images.choose(there(), &running, 101, at(300))), ["early", "late"]);
    }

    #[test]
    fn what_is_long_unused_goes_though_there_is_room() {
        let images = Images::new(Limits { unused_max: SignedDuration::from_hours(1), ..LIMITS });
        let there = || vec![image("a", &["r/a@sha256:1"])];
        let none = HashSet::new();
        assert!(images.choose(there(), &none, 0, at(0)).is_empty());
        assert!(images.choose(there(), &none, 0, at(3600)).is_empty());
        assert_eq!(images.choose(there(), &none, 0, at(3601)).len(), 1);
    }
}
