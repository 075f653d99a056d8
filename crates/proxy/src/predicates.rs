//! Tells changes of what is read of pods and nodes from the many that only bring a new revision, such as heartbeats.

use client::Cache;
use client::client::Object;
use k8s_openapi::api::core::v1::{Node, Pod};
use tokio::sync::watch;

/// Tells `changed` of each `T` that comes, goes, or is not the `same` as before.
pub(crate) fn follow<T: Object>(
    cache: &Cache,
    changed: &watch::Sender<()>,
    same: fn(&T, &T) -> bool,
) {
    let changed = changed.clone();
    cache.on_change::<T>(move |change| {
        let both = change.old_as::<T>().zip(change.new_as::<T>());
        if both.is_none_or(|(old, new)| !same(old, new)) {
            changed.send_replace(());
        }
    });
}

/// Whether a node is the same in what the cache's projection leaves of spec and status.
pub(crate) fn same_node(old: &Node, new: &Node) -> bool {
    old.spec == new.spec && old.status == new.status
}

/// Likewise for a pod, whose labels count as well.
pub(crate) fn same_pod(old: &Pod, new: &Pod) -> bool {
    old.metadata.labels == new.metadata.labels && old.spec == new.spec && old.status == new.status
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_revision_alone_is_no_change() {
        for (json, same) in [
            (r#"{"metadata": {"resourceVersion": "2"}}"#, true),
            (r#"{"metadata": {"labels": {"app": "web"}}}"#, false),
            (r#"{"metadata": {}, "status": {"podIP": "10.0.0.1"}}"#, false),
        ] {
            let new: Pod = serde_json::from_str(json).unwrap();
            assert_eq!(same_pod(&Pod::default(), &new), same, "{json}");
        }
    }
}
