//! Decides which Ingresses belong to this controller.

use std::sync::Arc;

use component_helpers::ingress_annotations::NGINX_DOMAIN;
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};

/// The `spec.controller` of the IngressClasses that this controller serves.
pub(crate) const CONTROLLER: &str = "ironclad.io/ingress";

/// The name of the IngressClass, and of the GatewayClass, that this controller creates.
pub(crate) const CLASS: &str = "ironclad";

const NGINX_CONTROLLER: &str = "k8s.io/ingress-nginx";
const NGINX_CLASS: &str = "nginx";
const CLASS_ANNOTATION: &str = "kubernetes.io/ingress.class";

/// The controller that an Ingress asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RequestedController {
    BuiltIn,
    Nginx,
    Other,
}

impl RequestedController {
    /// An Ingress without a class belongs to the built-in controller.
    pub(crate) fn of(ingress: &Ingress, classes: &[Arc<IngressClass>]) -> Self {
        if annotated_class(ingress).is_some_and(|class| class == CLASS) {
            return Self::BuiltIn;
        }

        let Some(name) = class_name(ingress) else { return Self::BuiltIn };
        let class = classes.iter().find(|class| class.metadata.name.as_ref() == Some(name));
        match class.and_then(|class| class.spec.as_ref()?.controller.as_deref()) {
            Some(CONTROLLER) => Self::BuiltIn,
            // Other classes of ingress-nginx often stand for a controller that is not public.
            Some(NGINX_CONTROLLER) | None if name == NGINX_CLASS => Self::Nginx,
            _ => Self::Other,
        }
    }

    /// `nginx_class` is the setting of that name.
    pub(crate) fn is_served(self, nginx_class: bool) -> bool {
        self == Self::BuiltIn || (self == Self::Nginx && nginx_class)
    }
}

/// Returns whether ingress-nginx is what an Ingress was written for, by its class or its annotations.
pub(crate) fn is_for_nginx(ingress: &Ingress, classes: &[Arc<IngressClass>]) -> bool {
    match RequestedController::of(ingress, classes) {
        RequestedController::Nginx => true,
        RequestedController::BuiltIn => ingress
            .metadata
            .annotations
            .iter()
            .flatten()
            .any(|(key, _)| key.starts_with(NGINX_DOMAIN)),
        RequestedController::Other => classes.iter().any(|class| {
            let controller = class.spec.as_ref().and_then(|spec| spec.controller.as_deref());
            class.metadata.name.as_ref() == class_name(ingress)
                && controller == Some(NGINX_CONTROLLER)
        }),
    }
}

fn annotated_class(ingress: &Ingress) -> Option<&String> {
    ingress.metadata.annotations.as_ref()?.get(CLASS_ANNOTATION)
}

/// Returns the class that an Ingress asks for. The deprecated annotation wins over the field.
pub(crate) fn class_name(ingress: &Ingress) -> Option<&String> {
    annotated_class(ingress).or_else(|| ingress.spec.as_ref()?.ingress_class_name.as_ref())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn ingress_class_determines_ownership() {
        use RequestedController::{BuiltIn, Nginx, Other};

        let class = |name: &str, controller: &str| {
            let class = json!({"metadata": {"name": name}, "spec": {"controller": controller}});
            Arc::new(client::json::from_value::<IngressClass>(class).unwrap())
        };

        let classes = [class("mine", CONTROLLER), class("internal", NGINX_CONTROLLER)];
        for (annotations, spec, requested) in [
            (json!({}), json!({}), BuiltIn),
            (json!({}), json!({"ingressClassName": "mine"}), BuiltIn),
            (json!({}), json!({"ingressClassName": "internal"}), Other),
            (json!({}), json!({"ingressClassName": "unknown"}), Other),
            (json!({CLASS_ANNOTATION: "nginx"}), json!({}), Nginx),
            (json!({CLASS_ANNOTATION: CLASS}), json!({}), BuiltIn),
        ] {
            let ingress = json!({"metadata": {"annotations": annotations}, "spec": spec});
            let parsed: Ingress = client::json::from_value(ingress.clone()).unwrap();
            assert_eq!(RequestedController::of(&parsed, &classes), requested, "{ingress}");
        }
    }
}
