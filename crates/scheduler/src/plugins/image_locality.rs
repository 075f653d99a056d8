//! The ImageLocality plugin: prefers nodes that already have the pod's images.
//!
//! Upstream: `pkg/scheduler/framework/plugins/imagelocality`.

use crate::framework::interface::{MAX_NODE_SCORE, ScorePlugin};
use crate::framework::pod_info::PodInfo;
use crate::framework::snapshot::Snapshot;

/// A node with at most this many bytes of the pod's images scores zero.
const MIN_IMAGE_BYTES: i64 = 23 << 20;

/// A node with this many bytes per container gets the maximum score.
const MAX_IMAGE_BYTES_PER_CONTAINER: i64 = 1000 << 20;

/// Scores nodes by the total size of the pod's images that they have.
pub struct ImageLocality;

impl ScorePlugin for ImageLocality {
    /// Prefers nodes that already have the pod's images. Each image is scaled
    /// by the fraction of nodes that have it, so that pods do not pile up on a few nodes.
    fn score(pod: &PodInfo, snapshot: &Snapshot, nodes: &[usize]) -> Vec<i64> {
        let images: Vec<_> = pod.images.iter().filter_map(|name| snapshot.image(name)).collect();
        if images.is_empty() {
            return Vec::new();
        }

        let node_count = i64::try_from(snapshot.node_count()).unwrap_or(i64::MAX).max(1);
        let max_bytes =
            MAX_IMAGE_BYTES_PER_CONTAINER * i64::try_from(pod.images.len()).unwrap_or(1).max(1);

        let score = |id: &usize| {
            let present = images.iter().filter(|image| image.nodes.contains(id));
            let bytes: i64 = present
                .map(|i| {
                    i.bytes / node_count
                        * i64::try_from(i.nodes.len()).unwrap_or(node_count).min(node_count)
                })
                .sum();

            MAX_NODE_SCORE * (bytes.clamp(MIN_IMAGE_BYTES, max_bytes) - MIN_IMAGE_BYTES)
                / (max_bytes - MIN_IMAGE_BYTES)
        };
        nodes.iter().map(score).collect()
    }
}
