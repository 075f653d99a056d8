//! Node declared features (`status.declaredFeatures`, KEP-5328).
//!
//! Lists the non-alpha features of Kubernetes 1.36 that a pod may require from its node.

use crate::value::Value;

/// The `RestartAllContainers` restart rule action. This is the only feature that affects
/// scheduling.
pub const RESTART_ALL_CONTAINERS: &str = "RestartAllContainersOnContainerExits";
const POD_LEVEL_RESIZE: &str = "InPlacePodLevelResourcesVerticalScaling";
const INIT_CONTAINER_RESIZE: &str = "InPlacePodVerticalScalingInitContainers";

/// The features that our nodes declare, sorted as the API requires.
pub const DECLARED_FEATURES: [&str; 3] =
    [POD_LEVEL_RESIZE, INIT_CONTAINER_RESIZE, RESTART_ALL_CONTAINERS];

/// Returns the features that a node needs to resize a pod from spec `old` to spec `new`.
pub fn required_for_resize(old: &Value, new: &Value) -> impl Iterator<Item = &'static str> {
    let mut init_containers =
        old["initContainers"].items().iter().zip(new["initContainers"].items());
    let init_resized = init_containers.any(|(old, new)| {
        old["restartPolicy"].text() != "Always" && old["resources"] != new["resources"]
    });

    let needs = [
        (old["resources"] != new["resources"], POD_LEVEL_RESIZE),
        (init_resized, INIT_CONTAINER_RESIZE),
    ];
    needs.into_iter().filter_map(|(needed, feature)| needed.then_some(feature))
}
