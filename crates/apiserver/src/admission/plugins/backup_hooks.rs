//! Requires the permission to exec into a pod from a user who changes its backup hooks, because the
//! node runs those commands in its containers. Kubernetes has no such plugin.
//!
//! The creator of a pod chooses its commands anyway, and needs no further permission.

use std::collections::BTreeMap;

use apimachinery::error::ApiError;
use apimachinery::meta;
use apimachinery::value::Value;
use collect_btree::CollectBTree as _;
use tonic::async_trait;

use super::ValidatingPlugin;
use crate::admission::AdmissionAttributes;
use crate::authorization::rbac::Attributes;

/// The domain of Velero's annotations. `pre.` or `post.` may precede it.
const HOOK_DOMAIN: &str = "hook.backup.velero.io/";

#[derive(Debug)]
pub(super) struct BackupHooks;

fn hook_annotations(pod: &Value) -> BTreeMap<&str, &Value> {
    let annotations = pod["metadata"]["annotations"].members();
    annotations.filter(|(key, _)| key.contains(HOOK_DOMAIN)).collect_map()
}

#[async_trait]
impl ValidatingPlugin for BackupHooks {
    async fn validate(&self, attrs: &AdmissionAttributes<'_>) -> Result<(), ApiError> {
        // The subresource `status` can change annotations too.
        let is_pod = attrs.resource.group.is_empty() && attrs.resource.plural == "pods";
        if !is_pod {
            return Ok(());
        }
        let Some(old) = attrs.old else { return Ok(()) };

        // Removing only some annotations can move a command to another container.
        let hooks = hook_annotations(attrs.object);
        if hooks.is_empty() || hooks == hook_annotations(old) {
            return Ok(());
        }

        let exec = Attributes {
            verb: "create",
            resource: "pods",
            subresource: "exec",
            namespace: meta::namespace(old),
            name: meta::name(old),
            ..Attributes::default()
        };
        if attrs.authorizer.allows(&attrs.request.user, &exec).await {
            return Ok(());
        }

        Err(attrs.forbidden(
            "a backup hook runs a command in the pod, so changing one needs the permission to \
             create pods/exec",
        ))
    }
}
