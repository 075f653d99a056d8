//! The GatewayClasses of this controller.

use std::sync::Arc;

use client::{Cache, Key};
use jiff::Timestamp;
use serde_json::{Value, json};

use super::references::list;
use super::resources::{CONTROLLER, GROUP, Gateway, GatewayClass};
use super::status::{Check, Conditions, Failure};
use crate::ingresses::class::CLASS;
use crate::writes::{Change, Write};

/// The conformance suite runs the tests of these features. They must be sorted.
const SUPPORTED_FEATURES: &str = "BackendTLSPolicy BackendTLSPolicySANValidation GRPCRoute \
    GRPCRouteNamedRouteRule Gateway GatewayAddressEmpty GatewayBackendClientCertificate \
    GatewayFrontendClientCertificateValidation \
    GatewayFrontendClientCertificateValidationInsecureFallback GatewayHTTPListenerIsolation \
    GatewayHTTPSListenerDetectMisdirectedRequests GatewayInfrastructure GatewayPort8080 \
    GatewayStaticAddresses HTTPRoute HTTPRoute303RedirectStatusCode HTTPRoute307RedirectStatusCode \
    HTTPRoute308RedirectStatusCode HTTPRouteBackendProtocolH2C HTTPRouteBackendProtocolWebSocket \
    HTTPRouteBackendRequestHeaderModification HTTPRouteBackendTimeout HTTPRouteCORS \
    HTTPRouteDestinationPortMatching HTTPRouteHostRewrite HTTPRouteMethodMatching \
    HTTPRouteNamedRouteRule HTTPRouteParentRefPort HTTPRoutePathRedirect HTTPRoutePathRewrite \
    HTTPRoutePortRedirect HTTPRouteQueryParamMatching HTTPRouteRequestMirror \
    HTTPRouteRequestMultipleMirrors HTTPRouteRequestPercentageMirror HTTPRouteRequestTimeout \
    HTTPRouteResponseHeaderModification HTTPRouteSchemeRedirect ListenerSet ReferenceGrant TCPRoute \
    TLSRoute TLSRouteModeMixed TLSRouteModeTerminate UDPRoute";

fn is_ours(class: &GatewayClass) -> bool {
    class.spec.controller_name == CONTROLLER
}

/// Returns the class of a Gateway, unless it is missing or another controller's.
pub(super) fn own_class_of(gateway: &Gateway, cache: &Cache) -> Option<Arc<GatewayClass>> {
    cache.get::<GatewayClass>("", &gateway.spec.gateway_class_name).filter(|class| is_ours(class))
}

/// Returns whether any Gateway in `cache` has a class of this controller.
pub(crate) fn has_own_gateway(cache: &Cache) -> bool {
    cache.has_kind("GatewayClass")
        && list::<Gateway>(cache).iter().any(|gateway| own_class_of(gateway, cache).is_some())
}

/// Returns the failure of a class or a Gateway that has a `parametersRef`.
pub(super) fn unsupported_parameters() -> Failure {
    Failure::new("InvalidParameters", "The controller has no parameters. Remove parametersRef.")
}

pub(super) fn acceptance(class: &GatewayClass) -> Check {
    match class.spec.parameters_ref {
        Some(_) => Err(unsupported_parameters()),
        None => Ok(()),
    }
}

/// Returns the writes that create the GatewayClass `ironclad`, and that accept ours.
pub(crate) fn class_writes(cache: &Cache, now: Timestamp) -> Vec<Write> {
    let classes = list::<GatewayClass>(cache);
    let own_classes = classes.iter().filter(|class| is_ours(class));
    let mut writes = Vec::from_iter(own_classes.filter_map(|class| status_write(class, now)));

    if cache.has_kind("GatewayClass") && cache.get::<GatewayClass>("", CLASS).is_none() {
        let class = json!({
            "apiVersion": format!("{GROUP}/v1"), "kind": "GatewayClass",
            "metadata": {"name": CLASS}, "spec": {"controllerName": CONTROLLER},
        });
        writes.push(Write::new::<GatewayClass>(Key::new("", CLASS), Change::Create(class)));
    }
    writes
}

fn status_write(class: &GatewayClass, now: Timestamp) -> Option<Write> {
    let conditions = Conditions::new(&class.metadata, &class.status, now);
    let conditions = conditions.check("Accepted", &acceptance(class)).finish();
    let features: Value = SUPPORTED_FEATURES.split(' ').map(|name| json!({"name": name})).collect();

    // An older CRD drops the features, which must not cause a write each time.
    let old_features = &class.status["supportedFeatures"];
    let has_features = old_features.is_null() || *old_features == features;
    if has_features && class.status["conditions"] == conditions {
        return None;
    }

    Some(Write::status(class, json!({"conditions": conditions, "supportedFeatures": features})))
}
