//! The DefaultIngressClass admission plugin: sets the default class on a new Ingress that names
//! none.
//!
//! Upstream: `plugin/pkg/admission/network/defaultingressclass`.

use apimachinery::error::ApiError;
use tonic::async_trait;

use super::MutatingPlugin;
use super::default_class::{find_default_class, list_classes};
use crate::admission::AdmissionAttributes;

/// The deprecated way to name a class.
const LEGACY_CLASS_ANNOTATION: &str = "kubernetes.io/ingress.class";

/// The annotations that mark a class as the default.
const IS_DEFAULT_ANNOTATIONS: &[&str] = &["ingressclass.kubernetes.io/is-default-class"];

#[derive(Debug)]
pub(super) struct DefaultIngressClass;

#[async_trait]
impl MutatingPlugin for DefaultIngressClass {
    async fn admit(&self, attrs: &mut AdmissionAttributes<'_>) -> Result<(), ApiError> {
        if !attrs.is_create_of("networking.k8s.io", "ingresses") {
            return Ok(());
        }

        let has_class = attrs.object.at(&["spec", "ingressClassName"]).is_some()
            || apimachinery::meta::annotation(attrs.object, LEGACY_CLASS_ANNOTATION).is_some();
        if has_class {
            return Ok(());
        }

        let classes = list_classes(attrs.storage, "networking.k8s.io", "ingressclasses");
        if let Some(class) = find_default_class(&classes, IS_DEFAULT_ANNOTATIONS) {
            attrs.object.set_at(&["spec", "ingressClassName"], class);
        }

        Ok(())
    }
}
