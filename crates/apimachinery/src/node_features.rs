//! What nodes declare that they can do, in `status.declaredFeatures` (KEP-5328): the features of Kubernetes 1.36 that are not alpha
//! and that a pod may need.

use crate::value::Value;

/// All containers of a pod start again when one ends. The only one that decides where pods go.
pub const RESTARTS_ALL: &str = "RestartAllContainersOnContainerExits";
const RESIZES_POD: &str = "InPlacePodLevelResourcesVerticalScaling";
const RESIZES_INIT: &str = "InPlacePodVerticalScalingInitContainers";

/// What our nodes declare, sorted as the API wants it.
pub const ALL: [&str; 3] = [RESIZES_POD, RESIZES_INIT, RESTARTS_ALL];

/// The features that a node needs to resize a pod from the spec `old` to `new`.
pub fn for_resize(old: &Value, new: &Value) -> impl Iterator<Item = &'static str> {
    let mut inits = old["initContainers"].items().iter().zip(new["initContainers"].items());
    let init = inits.any(|(old, new)| {
        old["restartPolicy"].text() != "Always" && old["resources"] != new["resources"]
    });
    let needs = [(old["resources"] != new["resources"], RESIZES_POD), (init, RESIZES_INIT)];
    needs.into_iter().filter_map(|(needed, feature)| needed.then_some(feature))
}
