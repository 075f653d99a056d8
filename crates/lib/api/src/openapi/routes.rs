//! Lists the HTTP operations of a resource, independently of the OpenAPI version.
//!
//! Upstream: `registerResourceHandlers` in `k8s.io/apiserver/pkg/endpoints`, and the OpenAPI
//! builder of `k8s.io/apiextensions-apiserver`.

use super::parameters::{self, Parameter};
use super::{META, capitalize, custom, group_version_path, gvk};
use crate::resource::{Resource, ServedSubresource};
use apimachinery::Subresource;
use apimachinery::schema::type_for_kind;
use apimachinery::value::Value;

const JSON: &str = "application/json";
const YAML: &str = "application/yaml";
const PROTOBUF: &str = "application/vnd.kubernetes.protobuf";
const ANY_MEDIA_TYPE: &[&str] = &["*/*"];
const BUILTIN_MEDIA_TYPES: &[&str] = &[JSON, YAML, PROTOBUF];
const CUSTOM_MEDIA_TYPES: &[&str] = &[JSON, YAML];
const LOG_MEDIA_TYPES: &[&str] = &["text/plain", JSON, YAML, PROTOBUF];
const WATCH_MEDIA_TYPES: &[&str] = &[
    JSON,
    YAML,
    PROTOBUF,
    "application/json;stream=watch",
    "application/vnd.kubernetes.protobuf;stream=watch",
];

const JSON_PATCH: &str = "application/json-patch+json";
const MERGE_PATCH: &str = "application/merge-patch+json";
const APPLY_PATCH: &str = "application/apply-patch+yaml";
const BUILTIN_PATCH_TYPES: &[&str] =
    &[JSON_PATCH, MERGE_PATCH, "application/strategic-merge-patch+json", APPLY_PATCH];
const CUSTOM_PATCH_TYPES: &[&str] = &[JSON_PATCH, MERGE_PATCH, APPLY_PATCH];

/// One HTTP method on one path.
#[derive(Clone, Debug, Default)]
pub(super) struct Route {
    pub path: String,
    /// The method in lower case.
    pub method: &'static str,
    pub operation_id: String,
    pub description: String,
    pub tag: String,
    /// `x-kubernetes-action`. Empty for a path that is not a resource.
    pub action: &'static str,
    /// `x-kubernetes-group-version-kind`.
    pub gvk: Value,
    pub query: Vec<Parameter>,
    /// The schema name of the request body, if there is one.
    pub request: Option<String>,
    /// The schema name of the response, or `None` for a string.
    pub response: Option<String>,
    /// The status codes of successful responses, besides 200.
    pub other_statuses: &'static [u16],
    pub consumes: &'static [&'static str],
    pub produces: &'static [&'static str],
}

/// Returns the route of a discovery document, such as `version`, `apis/apps` or `apis/apps/v1`.
pub(super) fn discovery_route(path: &str) -> Route {
    let route = |operation_id: &str, tag: &str, subject: &str, kind: Option<&str>| Route {
        path: format!("/{path}/"),
        method: "get",
        operation_id: format!("get{operation_id}"),
        description: format!("get {subject}"),
        tag: tag.to_owned(),
        response: kind.map(|kind| format!("{META}.{kind}")),
        consumes: if kind.is_some() { BUILTIN_MEDIA_TYPES } else { &[] },
        produces: if kind.is_some() { BUILTIN_MEDIA_TYPES } else { &[JSON] },
        ..Route::default()
    };
    let version_route = |group, version| {
        let id = format!("{}APIResources", operation_scope(group, version));
        route(&id, &version_tag(group, version), "available resources", Some("APIResourceList"))
    };

    match path.split('/').collect::<Vec<_>>()[..] {
        ["api"] => route("CoreAPIVersions", "core", "available API versions", Some("APIVersions")),
        ["apis"] => route("APIVersions", "apis", "available API versions", Some("APIGroupList")),
        ["apis", group] => {
            let id = format!("{}APIGroup", operation_scope(group, ""));
            route(&id, &group_tag(group), "information of a group", Some("APIGroup"))
        }
        ["api", version] => version_route("", version),
        ["apis", group, version] => version_route(group, version),
        ["version"] => Route {
            response: Some("io.k8s.apimachinery.pkg.version.Info".to_owned()),
            consumes: &[JSON],
            ..route("CodeVersion", "version", "the version information for this server", None)
        },
        ["openid", ..] => Route {
            produces: &["application/jwk-set+json"],
            ..route("ServiceAccountIssuerOpenIDKeyset", "openid", "the token issuer's keys", None)
        },
        _ => {
            let id = "ServiceAccountIssuerOpenIDConfiguration";
            route(id, "WellKnown", "the token issuer's OpenID configuration", None)
        }
    }
}

/// Builds the routes of one resource.
pub(super) struct ResourceRoutes<'a> {
    pub resource: &'a Resource,
}

/// What an operation applies to.
#[derive(Clone, Copy)]
enum Target<'a> {
    AllNamespaces,
    Collection,
    Object,
    Subresource(&'a ServedSubresource),
}

impl ResourceRoutes<'_> {
    /// Returns the routes of the resource and its subresources.
    pub(super) fn all(&self) -> Vec<Route> {
        let resource = self.resource;
        let mut routes = Vec::new();
        for verb in &resource.verbs {
            let targets: &[Target<'_>] = match verb.as_ref() {
                "watch" if resource.custom => &[],
                "watch" => &[Target::AllNamespaces, Target::Collection, Target::Object],
                "list" => &[Target::AllNamespaces, Target::Collection],
                "create" | "deletecollection" => &[Target::Collection],
                _ => &[Target::Object],
            };
            let exists =
                |t: &&Target<'_>| resource.namespaced || !matches!(t, Target::AllNamespaces);
            routes.extend(targets.iter().filter(exists).map(|target| self.route(verb, *target)));
        }

        for subresource in &resource.subresources {
            if subresource.kind.ends_with("Options") && !resource.custom {
                routes.extend(self.connect_routes(subresource));
            } else {
                let target = Target::Subresource(subresource);
                routes.extend(subresource.verbs.iter().map(|verb| self.route(verb, target)));
            }
        }
        routes
    }

    fn route(&self, verb: &str, target: Target<'_>) -> Route {
        let is_custom = self.resource.custom;
        let mut route = self.base_route(verb, target);
        let status = Some(format!("{META}.Status"));

        match verb {
            "create" => {
                route.request = route.response.clone();
                route.other_statuses = &[201, 202];
            }
            "update" => {
                route.request = route.response.clone();
                route.other_statuses = &[201];
            }
            "patch" => {
                route.request = Some(format!("{META}.Patch"));
                route.other_statuses = if is_custom { &[] } else { &[201] };
                route.consumes = if is_custom { CUSTOM_PATCH_TYPES } else { BUILTIN_PATCH_TYPES };
            }
            "delete" => {
                route.request = Some(format!("{META}.DeleteOptions"));
                route.response =
                    route.response.filter(|_| self.resource.strategy.returns_deleted).or(status);
                route.other_statuses = &[202];
            }
            "deletecollection" => {
                route.request = (!is_custom).then(|| format!("{META}.DeleteOptions"));
                route.response = status;
            }
            "list" if is_custom => {
                route.response = Some(custom::schema_name(self.resource, &self.resource.list_kind));
            }
            "list" => {
                route.response = Some(format!("{}List", self.resource.schema.name));
                route.produces = WATCH_MEDIA_TYPES;
            }
            "watch" => {
                route.response = Some(format!("{META}.WatchEvent"));
                route.produces = WATCH_MEDIA_TYPES;
            }
            _ if matches!(target, Target::Subresource(s) if s.name == Subresource::Log) => {
                route.query.extend(parameters::for_subresource(Subresource::Log));
                route.response = None;
                route.produces = LOG_MEDIA_TYPES;
            }
            _ => {}
        }
        route
    }

    /// Returns a route that has no request body and responds with the target's kind.
    fn base_route(&self, verb: &str, target: Target<'_>) -> Route {
        let Resource { group, version, kind, custom: is_custom, .. } = self.resource;
        let (method, action) = match (verb, target) {
            ("create", _) => ("post", "post"),
            ("update", _) => ("put", "put"),
            ("patch", _) => ("patch", "patch"),
            ("delete", _) => ("delete", "delete"),
            ("deletecollection", _) => ("delete", "deletecollection"),
            ("list", _) => ("get", "list"),
            ("watch", Target::Object) => ("get", "watch"),
            ("watch", _) => ("get", "watchlist"),
            _ => ("get", "get"),
        };

        let own_kind = [group, version, kind];
        let body_kind = match target {
            Target::Subresource(s) if s.version.is_empty() => [group, version, &s.kind],
            Target::Subresource(s) => [&s.group, &s.version, &s.kind],
            _ => own_kind,
        };
        let response = if *is_custom && body_kind == own_kind {
            Some(custom::schema_name(self.resource, kind))
        } else {
            type_for_kind(body_kind[0], body_kind[1], body_kind[2]).map(|ty| ty.name.to_string())
        };

        // The scale operations of a CRD name the custom kind.
        let listed_kind = if *is_custom { own_kind } else { body_kind };
        Route {
            path: self.path(verb, target),
            method,
            operation_id: self.operation_id(action, "", target),
            description: self.describe(verb, target),
            tag: version_tag(group, version),
            action,
            gvk: gvk(listed_kind[0], listed_kind[1], listed_kind[2]),
            query: parameters::for_verb(self.resource, verb),
            response,
            consumes: if *is_custom { CUSTOM_MEDIA_TYPES } else { ANY_MEDIA_TYPE },
            produces: if *is_custom { CUSTOM_MEDIA_TYPES } else { BUILTIN_MEDIA_TYPES },
            ..Route::default()
        }
    }

    /// Returns the routes of `exec`, `attach`, `portforward` or `proxy`.
    fn connect_routes(&self, subresource: &ServedSubresource) -> Vec<Route> {
        let target = Target::Subresource(subresource);
        let name = subresource.name;
        let route = |method: &'static str| Route {
            method,
            operation_id: self.operation_id("connect", method, target),
            description: format!(
                "connect {} requests to {name} of {}",
                method.to_uppercase(),
                self.resource.kind
            ),
            action: "connect",
            query: parameters::for_subresource(name),
            produces: ANY_MEDIA_TYPE,
            ..self.base_route("get", target)
        };
        if name != Subresource::Proxy {
            return ["get", "post"].map(route).into();
        }

        let direct = ["get", "post", "put", "patch", "delete", "head", "options"].map(route);
        let with_path = direct.clone().map(|route| Route {
            path: format!("{}/{{path}}", route.path),
            operation_id: format!("{}WithPath", route.operation_id),
            ..route
        });
        [direct, with_path].concat()
    }

    fn is_in_namespace(&self, target: Target<'_>) -> bool {
        self.resource.namespaced && !matches!(target, Target::AllNamespaces)
    }

    fn path(&self, verb: &str, target: Target<'_>) -> String {
        let base = group_version_path(&self.resource.group, &self.resource.version);
        let watch = if verb == "watch" { "/watch" } else { "" };
        let namespace = if self.is_in_namespace(target) { "/namespaces/{namespace}" } else { "" };

        let collection = format!("/{base}{watch}{namespace}/{}", self.resource.plural);
        match target {
            Target::AllNamespaces | Target::Collection => collection,
            Target::Object => format!("{collection}/{{name}}"),
            Target::Subresource(subresource) => {
                format!("{collection}/{{name}}/{}", subresource.name)
            }
        }
    }

    /// Returns an ID such as `readCoreV1NamespacedPodLog`, from which client generators derive
    /// method names.
    fn operation_id(&self, action: &str, connect_method: &str, target: Target<'_>) -> String {
        let (prefix, infix, suffix) = match action {
            "get" => ("read", "", ""),
            "post" => ("create", "", ""),
            "put" => ("replace", "", ""),
            "deletecollection" => ("delete", "collection", ""),
            "watchlist" => ("watch", "", "List"),
            other => (other, connect_method, ""),
        };
        let target_name = match target {
            Target::AllNamespaces => "ForAllNamespaces".to_owned(),
            Target::Subresource(subresource) => capitalize(subresource.name.as_str()),
            Target::Collection | Target::Object => String::new(),
        };

        let scope = operation_scope(&self.resource.group, &self.resource.version);
        let namespaced = if self.is_in_namespace(target) { "Namespaced" } else { "" };
        let subject = capitalize(&format!("{infix}{namespaced}{}", self.resource.kind));
        format!("{prefix}{scope}{subject}{suffix}{target_name}")
    }

    fn describe(&self, verb: &str, target: Target<'_>) -> String {
        let kind = &self.resource.kind;
        let article = if kind.starts_with(['A', 'E', 'I', 'O', 'U']) { "an" } else { "a" };
        let part = match target {
            Target::Subresource(subresource) => format!("{} of ", subresource.name),
            _ => String::new(),
        };

        match verb {
            "get" => format!("read {part}the specified {kind}"),
            "update" => format!("replace {part}the specified {kind}"),
            "patch" => format!("partially update {part}the specified {kind}"),
            "deletecollection" => format!("delete collection of {kind}"),
            "list" if self.resource.custom || !self.resource.has_verb("watch") => {
                format!("list objects of kind {kind}")
            }
            "list" => format!("list or watch objects of kind {kind}"),
            "watch" => {
                format!("watch {kind} objects. deprecated: list with the 'watch' parameter.")
            }
            _ => format!("{verb} {part}{article} {kind}"),
        }
    }
}

/// Returns a group in camel case, such as `rbacAuthorization`.
fn group_tag(group: &str) -> String {
    let name = if group.is_empty() { "core" } else { group.trim_end_matches(".k8s.io") };
    camel_case(name)
}

fn version_tag(group: &str, version: &str) -> String {
    format!("{}_{}", group_tag(group), camel_case(version))
}

/// Returns the part of an operation ID that names the group and version, such as `AppsV1`.
fn operation_scope(group: &str, version: &str) -> String {
    capitalize(&group_tag(group)) + &capitalize(&camel_case(version))
}

fn camel_case(name: &str) -> String {
    let mut words = name.trim_start_matches(|c: char| c.is_ascii_digit()).split(['.', '-']);
    words.next().map(str::to_owned).into_iter().chain(words.map(capitalize)).collect()
}
