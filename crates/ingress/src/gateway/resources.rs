//! The kinds of the Gateway API's standard channel, with the fields that the controller reads. The
//! CRDs apply the defaults. A status stays JSON, because it is only compared and passed on.
//!
//! See <https://gateway-api.sigs.k8s.io/reference/spec/>.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::{Deserialize, Serialize};
use serde_json::Value;

pub(crate) const GROUP: &str = "gateway.networking.k8s.io";

/// The `controllerName` of the GatewayClasses that this controller serves.
pub(super) const CONTROLLER: &str = "ironclad.io/gateway";

/// Declares a kind that a `Cache` can hold.
macro_rules! kind {
    ($name:ident, $group:literal, $version:literal, $plural:literal, $spec:ty) => {
        #[derive(Debug, Clone, Default, Serialize, Deserialize)]
        #[serde(default)]
        pub(crate) struct $name {
            pub(crate) metadata: ObjectMeta,
            pub(crate) spec: $spec,
            pub(crate) status: Value,
        }

        client::custom_resource!($name, $group, $version, $plural);
    };
    ($name:ident, $version:literal, $plural:literal, $spec:ty) => {
        kind!($name, "gateway.networking.k8s.io", $version, $plural, $spec);
    };
}

/// Declares structs whose fields are all optional and in camel case.
macro_rules! specs {
    ($($(#[$doc:meta])* struct $name:ident { $($(#[$attribute:meta])* $field:ident: $type:ty,)* })*) => {
        $(
            $(#[$doc])*
            #[derive(Debug, Clone, Default, Serialize, Deserialize)]
            #[serde(default, rename_all = "camelCase")]
            pub(crate) struct $name {
                $($(#[$attribute])* pub(crate) $field: $type,)*
            }
        )*
    };
}

kind!(GatewayClass, "v1", "gatewayclasses", GatewayClassSpec);
kind!(Gateway, "v1", "gateways", GatewaySpec);
kind!(ListenerSet, "v1", "listenersets", ListenerSetSpec);
kind!(HTTPRoute, "v1", "httproutes", RouteSpec);
kind!(GRPCRoute, "v1", "grpcroutes", RouteSpec);
kind!(TLSRoute, "v1", "tlsroutes", RouteSpec);
kind!(TCPRoute, "v1", "tcproutes", RouteSpec);
kind!(UDPRoute, "v1", "udproutes", RouteSpec);
kind!(BackendTLSPolicy, "v1", "backendtlspolicies", BackendTlsPolicySpec);
// Every release serves this version, and only recent ones serve v1.
kind!(ReferenceGrant, "v1beta1", "referencegrants", ReferenceGrantSpec);
// It tells which of the kinds above are installed.
kind!(CustomResourceDefinition, "apiextensions.k8s.io", "v1", "customresourcedefinitions", CrdSpec);

specs! {
    struct CrdSpec {
        versions: Vec<CrdVersion>,
    }

    struct CrdVersion {
        name: String,
        served: bool,
    }

    /// A reference to an object of any kind. It stands for a `ParentReference` too.
    struct Reference {
        group: String,
        kind: String,
        namespace: Option<String>,
        name: String,
        section_name: Option<String>,
        port: Option<i32>,
    }

    struct GatewayClassSpec {
        controller_name: String,
        parameters_ref: Option<Reference>,
    }

    struct GatewaySpec {
        gateway_class_name: String,
        addresses: Vec<Address>,
        listeners: Vec<ListenerSpec>,
        allowed_listeners: AllowedListeners,
        infrastructure: Infrastructure,
        tls: GatewayTls,
    }

    struct Address {
        #[serde(rename = "type")]
        kind: String,
        value: String,
    }

    struct AllowedListeners {
        namespaces: AllowedNamespaces,
    }

    struct AllowedNamespaces {
        from: Option<String>,
        selector: Value,
    }

    struct Infrastructure {
        labels: BTreeMap<String, String>,
        annotations: BTreeMap<String, String>,
        parameters_ref: Option<Reference>,
    }

    struct GatewayTls {
        backend: GatewayBackendTls,
        frontend: FrontendTls,
    }

    struct GatewayBackendTls {
        client_certificate_ref: Option<Reference>,
    }

    struct FrontendTls {
        default: PortTls,
        per_port: Vec<PerPortTls>,
    }

    struct PerPortTls {
        port: u16,
        tls: PortTls,
    }

    struct PortTls {
        validation: Option<ClientValidation>,
    }

    struct ClientValidation {
        ca_certificate_refs: Vec<Reference>,
        mode: String,
    }

    struct ListenerSetSpec {
        parent_ref: Reference,
        listeners: Vec<ListenerSpec>,
    }

    struct ListenerSpec {
        name: String,
        hostname: String,
        port: u16,
        protocol: String,
        tls: ListenerTls,
        allowed_routes: AllowedRoutes,
    }

    struct ListenerTls {
        mode: String,
        certificate_refs: Vec<Reference>,
        options: BTreeMap<String, String>,
    }

    struct AllowedRoutes {
        kinds: Vec<Reference>,
        namespaces: AllowedNamespaces,
    }

    /// The spec of every kind of route.
    struct RouteSpec {
        parent_refs: Vec<Reference>,
        hostnames: Vec<String>,
        rules: Vec<RouteRule>,
    }

    struct RouteRule {
        matches: Vec<RouteMatch>,
        filters: Vec<RouteFilter>,
        backend_refs: Vec<BackendRef>,
        timeouts: RouteTimeouts,
        /// Of the experimental channel.
        retry: Option<Value>,
        /// Of the experimental channel.
        session_persistence: Option<Value>,
    }

    struct RouteMatch {
        path: Option<NamedMatch>,
        headers: Vec<NamedMatch>,
        query_params: Vec<NamedMatch>,
        method: Option<MethodMatch>,
    }

    /// Matches a path, a header or a query parameter.
    struct NamedMatch {
        #[serde(rename = "type")]
        kind: String,
        name: String,
        value: String,
    }

    struct GrpcMethodMatch {
        #[serde(rename = "type")]
        kind: String,
        service: Option<String>,
        method: Option<String>,
    }

    struct BackendRef {
        #[serde(flatten)]
        target: Reference,
        weight: Option<u32>,
        filters: Vec<RouteFilter>,
    }

    /// The values are durations as in Go, such as `1m30s`.
    struct RouteTimeouts {
        request: Option<String>,
        backend_request: Option<String>,
    }

    /// Has the one field that `kind` names.
    struct RouteFilter {
        #[serde(rename = "type")]
        kind: String,
        request_header_modifier: HeaderModifier,
        response_header_modifier: HeaderModifier,
        request_mirror: RequestMirror,
        request_redirect: UrlModifier,
        url_rewrite: UrlModifier,
        cors: CorsFilter,
    }

    struct HeaderModifier {
        set: Vec<NamedMatch>,
        add: Vec<NamedMatch>,
        remove: Vec<String>,
    }

    struct RequestMirror {
        backend_ref: Reference,
        percent: Option<u32>,
        fraction: Option<Fraction>,
    }

    struct Fraction {
        numerator: u32,
        denominator: u32,
    }

    /// A redirect, or a rewrite, which has only a host name and a path.
    struct UrlModifier {
        scheme: Option<String>,
        hostname: Option<String>,
        port: Option<u16>,
        path: Option<PathModifier>,
        status_code: Option<u16>,
    }

    struct PathModifier {
        replace_full_path: Option<String>,
        replace_prefix_match: Option<String>,
    }

    struct CorsFilter {
        allow_origins: Vec<String>,
        allow_methods: Vec<String>,
        allow_headers: Vec<String>,
        expose_headers: Vec<String>,
        allow_credentials: bool,
        max_age: u32,
    }

    struct ReferenceGrantSpec {
        from: Vec<Reference>,
        to: Vec<Reference>,
    }

    struct BackendTlsPolicySpec {
        target_refs: Vec<Reference>,
        validation: BackendValidation,
        options: BTreeMap<String, String>,
    }

    struct BackendValidation {
        hostname: String,
        ca_certificate_refs: Vec<Reference>,
        #[serde(rename = "wellKnownCACertificates")]
        well_known_ca_certificates: Option<String>,
        subject_alt_names: Vec<SubjectAltName>,
    }

    struct SubjectAltName {
        hostname: Option<String>,
        uri: Option<String>,
    }
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(untagged)]
pub(crate) enum MethodMatch {
    Http(String),
    Grpc(GrpcMethodMatch),
}

impl Reference {
    /// Returns the key of the target, for a reference from `namespace`.
    pub(crate) fn key(&self, namespace: &str) -> client::Key {
        client::Key::new(self.namespace.as_deref().unwrap_or(namespace), &self.name)
    }

    pub(crate) fn is_core(&self, kind: &str) -> bool {
        self.group.is_empty() && self.kind == kind
    }
}

impl CustomResourceDefinition {
    /// Returns whether the API server serves the kind in `version`.
    pub(crate) fn serves(&self, version: &str) -> bool {
        let mut conditions = self.status["conditions"].as_array().into_iter().flatten();
        conditions
            .any(|condition| condition["type"] == "Established" && condition["status"] == "True")
            && self.spec.versions.iter().any(|served| served.name == version && served.served)
    }
}
