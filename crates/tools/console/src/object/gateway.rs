//! The fields of the Gateway API that the pages show. They are the same in all of its versions.

use serde::Deserialize;

use super::Condition;

pub(super) const GROUP: &str = "gateway.networking.k8s.io";

/// Declares structs whose fields are all optional and in camel case.
macro_rules! views {
    ($($(#[$doc:meta])* struct $name:ident { $($(#[$attribute:meta])* $field:ident: $type:ty,)* })*) => {
        $(
            $(#[$doc])*
            #[derive(Debug, Default, Deserialize)]
            #[serde(default, rename_all = "camelCase")]
            pub(crate) struct $name {
                $($(#[$attribute])* pub(crate) $field: $type,)*
            }
        )*
    };
}

views! {
    struct Gateway {
        spec: GatewaySpec,
        status: GatewayStatus,
    }

    struct GatewaySpec {
        gateway_class_name: String,
        listeners: Vec<Listener>,
    }

    struct Listener {
        name: String,
        hostname: Option<String>,
        port: u16,
        protocol: String,
        tls: ListenerTls,
    }

    struct ListenerTls {
        certificate_refs: Vec<Target>,
    }

    struct GatewayStatus {
        listeners: Vec<ListenerStatus>,
    }

    struct ListenerStatus {
        name: String,
        attached_routes: u32,
        conditions: Vec<Condition>,
    }

    /// A reference to a parent, a backend or a certificate.
    struct Target {
        kind: Option<String>,
        namespace: Option<String>,
        name: String,
        section_name: Option<String>,
        port: Option<u16>,
        weight: Option<u32>,
    }

    /// An HTTPRoute, or a route of any other protocol.
    struct GatewayRoute {
        spec: RouteSpec,
        status: RouteStatus,
    }

    struct RouteSpec {
        parent_refs: Vec<Target>,
        hostnames: Vec<String>,
        rules: Vec<RouteRule>,
    }

    struct RouteRule {
        matches: Vec<RouteMatch>,
        filters: Vec<RouteFilter>,
        backend_refs: Vec<Target>,
    }

    struct RouteMatch {
        /// A string for HTTP, and a service and a method for gRPC.
        method: serde_json::Value,
        path: NamedMatch,
        headers: Vec<NamedMatch>,
        query_params: Vec<NamedMatch>,
    }

    /// Matches a path, a header or a query parameter.
    struct NamedMatch {
        #[serde(rename = "type")]
        type_: String,
        name: String,
        value: String,
    }

    struct RouteFilter {
        #[serde(rename = "type")]
        type_: String,
    }

    struct RouteStatus {
        parents: Vec<ParentStatus>,
    }

    struct ParentStatus {
        parent_ref: Target,
        conditions: Vec<Condition>,
    }
}
