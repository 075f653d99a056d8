//! Creates the IngressClass `ironclad`, and makes it the default unless another class is.

use std::sync::Arc;
use std::time::Duration;

use client::{Cache, Client, Patch};
use daemon::Backoff;
use k8s_openapi::api::networking::v1::{IngressClass, IngressClassSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::json;

use crate::ingresses::class::{CLASS, CONTROLLER};
use crate::inputs::MANAGER;

const DEFAULT_ANNOTATION: &str = "ingressclass.kubernetes.io/is-default-class";
const MANAGED_BY_LABEL: &str = "app.kubernetes.io/managed-by";

const RETRY_INITIAL: Duration = Duration::from_millis(200);
const RETRY_MAX: Duration = Duration::from_secs(30);

/// A write to the class `ironclad`.
#[derive(Debug, PartialEq, Eq)]
enum ClassWrite {
    Create {
        is_default: bool,
    },
    /// Remove the default annotation, because the user has chosen another default.
    ClearDefault,
}

/// Returns the write that these classes need. A class `ironclad` that the user created, or whose
/// annotation the user removed, stays as it is.
fn plan(classes: &[Arc<IngressClass>]) -> Option<ClassWrite> {
    let is_ours = |class: &&Arc<IngressClass>| class.metadata.name.as_deref() == Some(CLASS);
    let is_default = |class: &Arc<IngressClass>| {
        let annotations = class.metadata.annotations.as_ref();
        annotations.and_then(|all| all.get(DEFAULT_ANNOTATION)).is_some_and(|value| value == "true")
    };

    let has_other_default = classes.iter().filter(|class| !is_ours(class)).any(is_default);
    let Some(ours) = classes.iter().find(is_ours) else {
        return Some(ClassWrite::Create { is_default: !has_other_default });
    };

    let manager = ours.metadata.labels.as_ref().and_then(|labels| labels.get(MANAGED_BY_LABEL));
    let is_managed = manager.is_some_and(|manager| manager == MANAGER);
    (is_managed && is_default(ours) && has_other_default).then_some(ClassWrite::ClearDefault)
}

async fn write(client: &Client, write: ClassWrite) -> Result<IngressClass, client::Error> {
    let ClassWrite::Create { is_default } = write else {
        let patch = json!({"metadata": {"annotations": {DEFAULT_ANNOTATION: null}}});
        return client.patch::<IngressClass>("", CLASS, Patch::Merge(patch)).await;
    };

    let metadata = ObjectMeta {
        name: Some(CLASS.to_owned()),
        labels: Some([(MANAGED_BY_LABEL.to_owned(), MANAGER.to_owned())].into()),
        annotations: is_default
            .then(|| [(DEFAULT_ANNOTATION.to_owned(), "true".to_owned())].into()),
        ..ObjectMeta::default()
    };
    let spec = IngressClassSpec { controller: Some(CONTROLLER.to_owned()), parameters: None };
    client.create(&IngressClass { metadata, spec: Some(spec) }).await
}

/// Maintains the class. `cache` has the IngressClasses.
pub(crate) async fn run(cache: Cache, client: Client) {
    cache.wait_for_sync().await;
    let mut changes = cache.changes();
    let mut backoff = Backoff::new(RETRY_INITIAL, RETRY_MAX);

    loop {
        changes.mark_unchanged();

        // Every control-plane host runs this, so another one may create the class first.
        if let Some(needed) = plan(&cache.list())
            && let Err(error) = write(&client, needed).await
            && !error.is_already_exists()
        {
            if error.is_unavailable() {
                tracing::info!(%error, "failed to write the IngressClass, will retry");
            } else {
                tracing::warn!(%error, "failed to write the IngressClass, will retry");
            }
            tokio::time::sleep(backoff.delay()).await;
            continue;
        }

        backoff.reset();
        if changes.changed().await.is_err() {
            return; // The cache stops only during shutdown.
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ironclad_class_is_never_a_second_default() {
        let class = |name: &str, is_default: &str, manager: &str| {
            let metadata = json!({
                "name": name,
                "annotations": {DEFAULT_ANNOTATION: is_default},
                "labels": {MANAGED_BY_LABEL: manager},
            });
            Arc::new(
                client::json::from_value::<IngressClass>(json!({"metadata": metadata})).unwrap(),
            )
        };
        let nginx = |is_default| class("nginx", is_default, "Helm");

        for (classes, wanted) in [
            (vec![], Some(ClassWrite::Create { is_default: true })),
            (vec![nginx("false")], Some(ClassWrite::Create { is_default: true })),
            (vec![nginx("true")], Some(ClassWrite::Create { is_default: false })),
            (vec![class(CLASS, "true", MANAGER)], None),
            (vec![class(CLASS, "false", MANAGER)], None),
            (vec![class(CLASS, "true", MANAGER), nginx("true")], Some(ClassWrite::ClearDefault)),
            (vec![class(CLASS, "true", "Helm"), nginx("true")], None),
        ] {
            assert_eq!(plan(&classes), wanted, "{classes:?}");
        }
    }
}
