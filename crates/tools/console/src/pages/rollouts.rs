//! The revisions of workloads, which ReplicaSets and ControllerRevisions record.

use apimachinery::meta;

use super::facts::{items, join, plain};
use crate::object::Object;

pub(super) const RESOURCES: [&str; 2] = ["replicasets.apps", "controllerrevisions.apps"];

const REVISION_ANNOTATION: &str = "deployment.kubernetes.io/revision";

pub(super) struct Rollout<'a> {
    /// The ReplicaSet or ControllerRevision.
    pub(super) object: &'a Object,
    pub(super) revision: i64,
    pub(super) images: String,
}

impl<'a> Rollout<'a> {
    pub(super) fn new(object: &'a Object) -> Option<Self> {
        let value = &object.value;
        let annotated =
            meta::annotation(value, REVISION_ANNOTATION).and_then(|revision| revision.parse().ok());
        let containers =
            &value.get("data").unwrap_or(value)["spec"]["template"]["spec"]["containers"];

        Some(Self {
            object,
            revision: value["revision"].as_int().or(annotated)?,
            images: join(
                items(containers).iter().map(|container| plain(&container["image"])),
                ", ",
            ),
        })
    }
}
