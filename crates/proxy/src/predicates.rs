//! Event predicates that separate relevant pod and node changes from updates such as heartbeats.

use client::Cache;
use client::client::Object;
use k8s_openapi::api::core::v1::{Node, Pod};
use tokio::sync::watch;

/// Notifies `changed` when a `T` is added, deleted, or updated so that `same` returns `false`.
pub(crate) fn notify_on_change<T: Object>(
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

/// Returns whether the cached parts of a node's annotations, spec and status are unchanged.
pub(crate) fn same_node(old: &Node, new: &Node) -> bool {
    old.metadata.annotations == new.metadata.annotations
        && old.spec == new.spec
        && old.status == new.status
}

/// Returns whether a pod's labels and the cached parts of its spec and status are unchanged.
pub(crate) fn same_pod(old: &Pod, new: &Pod) -> bool {
    old.metadata.labels == new.metadata.labels && old.spec == new.spec && old.status == new.status
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resource_version_change_is_ignored() {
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
