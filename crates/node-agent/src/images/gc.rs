//! Image garbage collection: removes unused images when the disk fills up or when they exceed the
//! maximum age.
//!
//! Unlike upstream, images with a tag but no registry digest are kept, because they were imported
//! manually and cannot be pulled again.
//!
//! Upstream: `ImageGCManager` in `pkg/kubelet/images`.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use client::{Cache, EventType, Recorder};
use daemon::Context;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::Pod;
use oci::reference::{is_valid_reference, normalize_reference};
use parking_lot::Mutex;

use crate::events::node_event_ref;
use crate::host::machine_info::MachineInfo;
use crate::pod::node_info::NodeInfo;
use crate::retention::{RetainedData, SpaceNeed};
use crate::runtime::{Image, Result, Runtime};

const GC_PERIOD: Duration = Duration::from_secs(300);

/// The thresholds for image garbage collection.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ImageGcPolicy {
    /// The disk usage percentage at which collection starts.
    pub(crate) high_percent: i64,
    /// The disk usage percentage at which collection stops.
    pub(crate) low_percent: i64,
    /// Younger images are kept, because they may have been pulled for a pod that is about to start.
    pub(crate) min_age: SignedDuration,
    /// How long an image may stay unused. Zero means no limit.
    pub(crate) max_age: SignedDuration,
}

impl ImageGcPolicy {
    /// Returns the bytes to free to reach the low threshold, or 0 if usage is below the high
    /// threshold.
    fn bytes_to_free(self, host: &MachineInfo) -> i64 {
        let percent = |part: i64| host.disk_bytes / 100 * part;
        let used = host.disk_bytes - host.disk_free_bytes;
        if host.disk_bytes == 0 || used < percent(self.high_percent) {
            return 0;
        }

        used - percent(self.low_percent)
    }
}

/// When an image was first seen and last used.
#[derive(Clone, Copy, Debug)]
struct ImageRecord {
    first_seen: Timestamp,
    last_used: Timestamp,
}

/// Tracks when each image was last used, and selects the images to remove.
struct ImageUsageTracker {
    policy: ImageGcPolicy,
    /// The records by image ID.
    records: Mutex<BTreeMap<String, ImageRecord>>,
}

impl ImageUsageTracker {
    fn new(policy: ImageGcPolicy) -> Self {
        Self { policy, records: Mutex::default() }
    }

    /// Selects the images to remove to free `bytes`, least recently used first, plus those past the
    /// maximum age.
    fn select_images_to_remove(
        &self,
        present: Vec<Image>,
        used: &HashSet<String>,
        bytes: i64,
        now: Timestamp,
    ) -> Vec<Image> {
        let mut records = self.records.lock();
        records.retain(|id, _| present.iter().any(|image| image.id == *id));

        let mut unused = Vec::new();
        for image in present {
            let new_record = ImageRecord { first_seen: now, last_used: now };
            let record = records.entry(image.id.clone()).or_insert(new_record);
            if is_in_use(&image, used) {
                record.last_used = now;
            } else if now.duration_since(record.first_seen) >= self.policy.min_age
                && is_collectable(&image)
            {
                unused.push((record.last_used, image));
            }
        }

        unused.sort_by(|(a, x), (b, y)| a.cmp(b).then_with(|| x.id.cmp(&y.id)));
        let mut freed = 0_i64;
        let max_age = self.policy.max_age;

        unused.retain(|(last_used, image)| {
            let is_old = !max_age.is_zero() && now.duration_since(*last_used) > max_age;
            let should_remove = is_old || freed < bytes;
            if should_remove {
                freed = image_size(image).saturating_add(freed);
            }

            should_remove
        });

        unused.into_iter().map(|(_, image)| image).collect()
    }
}

/// Removes unused images, periodically and when the eviction manager reclaims disk space.
pub(crate) struct ImageGcManager {
    usage: ImageUsageTracker,
    runtime: Runtime,
    cache: Cache,
    events: Recorder,
    node: Arc<NodeInfo>,
    ctx: Context,
}

impl ImageGcManager {
    pub(crate) fn new(
        policy: ImageGcPolicy,
        runtime: Runtime,
        cache: Cache,
        events: Recorder,
        node: Arc<NodeInfo>,
        ctx: Context,
    ) -> Self {
        Self { usage: ImageUsageTracker::new(policy), runtime, cache, events, node, ctx }
    }

    /// Runs image garbage collection periodically. It empties the trash of local volumes first.
    pub(crate) async fn run(self: Arc<Self>, retained: Arc<RetainedData>) {
        // Until the pods are known, every image would look unused.
        self.cache.wait_for_sync().await;
        loop {
            let dir = self.node.image_dir.clone();
            let policy = self.usage.policy;
            let is_low = move |disk: &MachineInfo| policy.bytes_to_free(disk) > 0;
            retained.free_space(dir.clone(), SpaceNeed::ImageGc, is_low).await;

            let host = self.ctx.tasks.spawn_blocking(move || MachineInfo::read(&dir)).await;
            let excess = policy.bytes_to_free(&host.unwrap_or_default());

            match self.free_space(excess).await {
                Ok(freed) if freed < excess => {
                    let message = format!(
                        "Failed to garbage collect required amount of images. Attempted to free {excess} bytes, \
                     but only found {freed} bytes eligible to free."
                    );

                    let node = node_event_ref(&self.node.name);
                    self.events.record(node, EventType::Warning, "FreeDiskSpaceFailed", message);
                }
                Ok(_) => {}
                Err(error) => tracing::warn!(%error, "image garbage collection failed"),
            }

            let max_age = self.usage.policy.max_age.unsigned_abs();
            let period = if max_age.is_zero() { GC_PERIOD } else { GC_PERIOD.min(max_age) };
            tokio::time::sleep(daemon::jitter(period)).await;
        }
    }

    /// Removes unused images until `bytes` have been freed. Returns the number of bytes freed.
    ///
    /// # Errors
    /// If the runtime cannot list its containers or images.
    pub(crate) async fn free_space(&self, bytes: i64) -> Result<i64> {
        let mut used = images_in_use(&self.runtime).await?;
        let pods = self.cache.list::<Pod>();
        let referenced: HashSet<String> = pods.iter().flat_map(|pod| pod_images(pod)).collect();

        // A reference with a digest need not be among the names of its image.
        for name in &referenced {
            if name.contains('@') && is_valid_reference(name) {
                used.extend(self.runtime.image(name).await?.map(|image| image.id));
            }
        }
        used.extend(referenced);

        let present = self.runtime.images().await?;
        let mut freed = 0;
        for image in self.usage.select_images_to_remove(present, &used, bytes, self.ctx.clock.now())
        {
            match self.runtime.remove_image(&image.id).await {
                Ok(()) => {
                    tracing::info!(
                        image = image.names.first(),
                        bytes = image.bytes,
                        "image removed"
                    );

                    freed += image_size(&image);
                }
                Err(error) => tracing::warn!(%error, image = image.id, "failed to remove image"),
            }
        }

        Ok(freed)
    }
}

/// Returns whether the image's ID or one of its names is in `used`.
pub(crate) fn is_in_use(image: &Image, used: &HashSet<String>) -> bool {
    used.contains(&image.id) || image.names.iter().any(|name| used.contains(name))
}

/// Returns whether the image was pulled, or was loaded and has lost its tags to newer images.
fn is_collectable(image: &Image) -> bool {
    !image.names.iter().any(|name| image.is_loaded_as(name))
}

fn image_size(image: &Image) -> i64 {
    i64::try_from(image.bytes).unwrap_or(i64::MAX)
}

/// Returns the images of all containers on the node, including exited ones, and the sandbox image.
pub(crate) async fn images_in_use(runtime: &Runtime) -> Result<HashSet<String>> {
    let pods = runtime.pods().await?;
    let pause = runtime.cri_config().await?.sandbox_image;
    let containers = pods.into_values().flat_map(|pod| pod.containers);

    Ok(containers
        .map(|container| container.image_id)
        .chain([normalize_reference(&pause)])
        .collect())
}

/// Returns the images that a pod references, unless it has terminated.
fn pod_images(pod: &Pod) -> Vec<String> {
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

    names.map(normalize_reference).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pod::runtime_config::ImageUser;

    const POLICY: ImageGcPolicy = ImageGcPolicy {
        high_percent: 85,
        low_percent: 80,
        min_age: SignedDuration::from_mins(2),
        max_age: SignedDuration::ZERO,
    };

    fn image(id: &str, names: &[&str]) -> Image {
        let names = names.iter().map(|&name| name.to_owned()).collect();
        Image { id: id.to_owned(), names, bytes: 100, user: ImageUser::Uid(0) }
    }

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(1_800_000_000 + second).unwrap()
    }

    #[test]
    fn gc_frees_down_to_low_threshold() {
        let host =
            |free| MachineInfo { disk_bytes: 1000, disk_free_bytes: free, ..Default::default() };
        assert_eq!([151, 150, 100].map(|free| POLICY.bytes_to_free(&host(free))), [0, 50, 100]);
        assert_eq!(POLICY.bytes_to_free(&MachineInfo::default()), 0);
    }

    #[test]
    fn gc_removes_least_recently_used_pullable_images() {
        let present = || {
            vec![
                image("used", &["r/used:1", "r/used@sha256:1"]),
                image("late", &["r/late:1", "r/late@sha256:2"]),
                image("early", &["r/early@sha256:3"]),
                image("loaded", &["r/loaded:1"]),
            ]
        };

        let used =
            |names: &[&str]| names.iter().map(|&name| name.to_owned()).collect::<HashSet<_>>();
        let images = ImageUsageTracker::new(POLICY);
        let ids = |chosen: Vec<Image>| chosen.into_iter().map(|i| i.id).collect::<Vec<_>>();

        assert!(
            images.select_images_to_remove(present(), &used(&["late"]), 1000, at(0)).is_empty(),
            "all images are below the minimum age"
        );

        assert!(
            images.select_images_to_remove(present(), &used(&["late"]), 0, at(200)).is_empty(),
            "no space needs to be freed"
        );

        let running = used(&["r/used:1"]);
        assert_eq!(
            ids(images.select_images_to_remove(present(), &running, 100, at(300))),
            ["early"]
        );

        assert_eq!(
            ids(images.select_images_to_remove(present(), &running, 101, at(300))),
            ["early", "late"]
        );
    }

    #[test]
    fn gc_removes_images_past_max_age() {
        let images = ImageUsageTracker::new(ImageGcPolicy {
            max_age: SignedDuration::from_hours(1),
            ..POLICY
        });
        let present = || vec![image("a", &["r/a@sha256:1"])];
        let none = HashSet::new();
        assert!(images.select_images_to_remove(present(), &none, 0, at(0)).is_empty());
        assert!(images.select_images_to_remove(present(), &none, 0, at(3600)).is_empty());
        assert_eq!(images.select_images_to_remove(present(), &none, 0, at(3601)).len(), 1);
    }

    #[test]
    fn gc_removes_loaded_images_once_they_are_replaced_and_unused() {
        let images =
            ImageUsageTracker::new(ImageGcPolicy { min_age: SignedDuration::ZERO, ..POLICY });
        let present = vec![image("new", &["r/a:1"]), image("old", &[]), image("running", &[])];

        let removed =
            images.select_images_to_remove(present, &["running".to_owned()].into(), 1000, at(0));
        assert_eq!(removed.iter().map(|image| &image.id).collect::<Vec<_>>(), ["old"]);
    }
}
