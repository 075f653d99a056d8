//! API discovery (legacy and aggregated) and the non-resource endpoints: OpenAPI, health checks,
//! version, metrics and OIDC discovery.

pub(crate) mod cache;

use std::sync::Arc;

use api::catalog::Group;
use api::openapi::OpenApiGenerator;
use api::resource::Resource;
use apimachinery::error::ApiError;
use apimachinery::value::{Map, Value};
use auth::token::TokenSigner;
use base64::Engine as _;
use daemon::version::{GIT_VERSION, KUBERNETES_MINOR};
use http::StatusCode;
use sha2::{Digest as _, Sha256};

use super::message::{HttpResponse, full_response};
use super::negotiation::{self, ResponseTransform};
use super::query::Query;
use super::request_info::RequestTarget;
use crate::endpoints::aggregator::{Aggregator, RemoteApiService};
use crate::endpoints::health::HealthChecker;
use crate::metrics::Metrics;
use crate::request::Format;
use crate::storage::Storage;

/// The substring common to all protobuf media types for OpenAPI v2.
const OPENAPI_V2: &str = "com.github.proto-openapi.spec.v2";
/// The media type of the OpenAPI v2 protobuf response.
const OPENAPI_V2_PROTOBUF: &str = "application/com.github.proto-openapi.spec.v2.v1.0+protobuf";

/// Serves discovery and the non-resource paths.
#[derive(Debug)]
pub(crate) struct Discovery {
    storage: Arc<Storage>,
    aggregator: Arc<Aggregator>,
    /// Its public keys are published for OIDC discovery.
    signer: Arc<TokenSigner>,
    metrics: Metrics,
    health: Arc<HealthChecker>,
    documents: Arc<cache::DiscoveryCache>,
    ctx: daemon::Context,
}

impl Discovery {
    pub(crate) fn discovered(
        storage: Arc<Storage>,
        aggregator: Arc<Aggregator>,
        signer: Arc<TokenSigner>,
        metrics: Metrics,
        health: Arc<HealthChecker>,
        ctx: daemon::Context,
    ) -> Self {
        let documents = Arc::<cache::DiscoveryCache>::default();
        ctx.tasks.spawn_loop("discovery cache expiry", documents.clone().expire_unused());

        Self { storage, aggregator, signer, metrics, health, documents, ctx }
    }

    /// Serves the discovery documents under `/api` and `/apis`.
    pub(crate) fn serve_discovery(
        &self,
        target: &RequestTarget,
        accept: Option<&str>,
    ) -> Result<HttpResponse, ApiError> {
        let catalog = self.storage.catalog.load();
        let transform =
            // Clients that accept aggregated discovery get all groups, versions and resources in
            // one document.
            negotiation::negotiate_response(accept, false).map(|accepted| accepted.transform);
        if let (Ok(ResponseTransform::Discovery { beta }), RequestTarget::Groups { legacy }) =
            (transform, target)
        {
            let content_type = if beta {
                "application/json;g=apidiscovery.k8s.io;v=v2beta1;as=APIGroupDiscoveryList"
            } else {
                "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList"
            };

            let name = format!("discovery legacy={legacy} beta={beta}");
            let remote = self.aggregator.remote_services();
            let build = || aggregated_discovery(&catalog, &remote, *legacy, beta);

            return Ok(self.documents.get(&name, &catalog, &remote, build).response(content_type));
        }

        // Legacy discovery has one document for each group and version.
        let format = negotiation::negotiate_plain_format(accept)?;
        let groups = all_groups(&catalog, &self.aggregator.remote_services());
        let value = match target {
            RequestTarget::Groups { legacy: true } => legacy_versions(),
            RequestTarget::Groups { legacy: false } => {
                let groups = groups.iter().filter(|g| !g.name.is_empty());
                object(&[
                    ("kind", "APIGroupList".into()),
                    ("apiVersion", "v1".into()),
                    ("groups", Value::Array(groups.map(api_group).collect())),
                ])
            }
            RequestTarget::Group(name) => {
                let group_info = groups.iter().find(|g| g.name == *name && !g.name.is_empty());
                let mut value = api_group(group_info.ok_or(ApiError::NoSuchPath)?);
                value.set("kind", "APIGroup");
                value.set("apiVersion", "v1");
                value
            }
            RequestTarget::Version { group, version } if catalog.has_version(group, version) => {
                let mut resources: Vec<_> = catalog.resources_in_version(group, version).collect();
                resources.sort_by(|a, b| a.plural.cmp(&b.plural));

                let mut api_resources: Vec<Value> = Vec::new();
                for resource in resources {
                    push_api_resources(resource, &mut api_resources);
                }

                let mut value = object(&[
                    ("kind", "APIResourceList".into()),
                    ("groupVersion", api::resource::api_version(group, version).into()),
                    ("resources", Value::Array(api_resources)),
                ]);

                if !group.is_empty() {
                    value.set("apiVersion", "v1");
                }

                value
            }
            _ => return Err(ApiError::NoSuchPath),
        };

        Ok(encode_response(&value, format))
    }

    /// Serves the non-resource paths.
    pub(crate) async fn serve_non_resource(
        &self,
        path: &str,
        query: &Query,
        accept: Option<&str>,
    ) -> Result<HttpResponse, ApiError> {
        let text_response = |text_response: String| {
            full_response(StatusCode::OK, "text/plain; charset=utf-8", text_response)
        };
        let not_found = || {
            full_response(
                StatusCode::NOT_FOUND,
                "text/plain; charset=utf-8",
                "404 page not found\n",
            )
        };
        let path = path.trim_end_matches('/');

        if let Some(response) = self.health.serve(path, query).await {
            return Ok(response);
        }

        let catalog = self.storage.catalog.load_full();
        Ok(match path {
            "" => encode_response(
                &object(&[("paths", string_array(&root_paths(&catalog)))]),
                Format::Json,
            ),
            "/version" => encode_response(&version_info(), Format::Json),
            "/metrics" => {
                for resource in catalog.all().iter().filter(|resource| resource.stored) {
                    let object_count = self.storage.resource_cache(resource).len();
                    self.metrics
                        .set_object_count(resource.resource_name().to_string(), object_count);
                }
                text_response(self.ctx.metrics.render())
            }
            "/metrics/slis" => text_response(self.health.sli_metrics()),
            "/openid/v1/jwks" => {
                let keys = serde_json::to_vec(&self.signer.jwks());
                let keys = keys.map_err(|error| ApiError::Internal(error.to_string()))?;
                full_response(StatusCode::OK, "application/jwk-set+json", keys)
            }
            "/.well-known/openid-configuration" => {
                let issuer = self.signer.issuer();
                let configuration = apimachinery::json!({
                    "issuer": issuer, "jwks_uri": format!("{issuer}/openid/v1/jwks"),
                    "response_types_supported": ["id_token"], "subject_types_supported": ["public"],
                    "id_token_signing_alg_values_supported": [(self.signer.algorithm_name())],
                });
                encode_response(&configuration, Format::Json)
            }
            _ => self.serve_openapi(&catalog, path, accept).unwrap_or_else(not_found),
        })
    }

    /// Serves the OpenAPI document at `path`, or returns `None` if there is none.
    fn serve_openapi(
        &self,
        catalog: &Arc<api::Catalog>,
        path: &str,
        accept: Option<&str>,
    ) -> Option<HttpResponse> {
        let generator = OpenApiGenerator { catalog };
        let document = match path {
            // Go clients accept only protobuf, under either of two media types.
            "/openapi/v2" if accept.is_some_and(|accept| accept.contains(OPENAPI_V2)) => {
                let document =
                    self.documents.get(OPENAPI_V2, catalog, &[], || generator.v2_protobuf());
                return Some(document.response(OPENAPI_V2_PROTOBUF));
            }
            "/openapi/v2" => {
                self.documents.get(path, catalog, &[], || generator.v2_document().to_bytes())
            }
            "/openapi/v3" => {
                let remote = self.aggregator.remote_services();
                let build = || openapi_v3_index(generator, &remote).to_bytes();
                self.documents.get(path, catalog, &remote, build)
            }
            _ => {
                let document_path = path.strip_prefix("/openapi/v3/")?;
                let resources = generator.v3_contents().remove(document_path)?;
                let build = || generator.v3_document(document_path, &resources).to_bytes();
                self.documents.get(path, catalog, &[], build)
            }
        };

        let allows_json = |accept: &str| ["/json", "/*"].iter().any(|range| accept.contains(range));
        if path != "/openapi/v3" && accept.is_some_and(|a| !a.is_empty() && !allows_json(a)) {
            return Some(full_response(StatusCode::NOT_ACCEPTABLE, "text/plain", ""));
        }
        Some(document.response("application/json"))
    }
}

/// Builds the index that maps each path to the URL of its OpenAPI v3 document.
fn openapi_v3_index(generator: OpenApiGenerator<'_>, remote: &[Arc<RemoteApiService>]) -> Value {
    let mut index = Value::object();
    for (path, resources) in generator.v3_contents() {
        // Clients reload a document when its URL changes. Hashing the inputs avoids building every
        // document.
        let mut hash = Sha256::new_with_prefix(env!("CARGO_PKG_VERSION")).chain_update(&path);
        for resource in resources {
            hash.update(resource.kind.as_bytes());
            resource.declared_schema.iter().for_each(|schema| hash.update(schema.json()));
            hash.update(resource.conversion.as_ref().map_or("", |conversion| &conversion.id));
        }

        let url = format!("/openapi/v3/{path}?hash={}", hex::encode_upper(hash.finalize()));
        index.set_at(&["paths", &path, "serverRelativeURL"], url);
    }

    for service in remote {
        let path = format!("apis/{}/{}", service.group, service.version);
        index.set_at(&["paths", &path, "serverRelativeURL"], format!("/openapi/v3/{path}"));
    }
    index
}

fn object(fields: &[(&str, Value)]) -> Value {
    let mut value = Value::Object(Map::default());
    for (key, field) in fields {
        value.set(key, field.clone());
    }
    value
}

fn string_array<T: AsRef<str>>(items: &[T]) -> Value {
    Value::Array(items.iter().map(|s| Value::from(s.as_ref())).collect())
}

fn encode_response(value: &Value, format: Format) -> HttpResponse {
    let name = format!("io.k8s.apimachinery.pkg.apis.meta.v1.{}", value["kind"].text());
    match (format, apimachinery::schema::find_type(&name)) {
        (Format::Protobuf, Some(ty)) => full_response(
            StatusCode::OK,
            negotiation::PROTOBUF,
            apimachinery::codec::protobuf::encode(value, ty),
        ),
        (Format::Yaml, _) => full_response(
            StatusCode::OK,
            "application/yaml",
            apimachinery::codec::yaml::encode(value),
        ),
        _ => full_response(StatusCode::OK, "application/json", value.to_bytes()),
    }
}

/// Returns the local API groups merged with those of extension API servers.
fn all_groups(catalog: &api::Catalog, remote: &[Arc<RemoteApiService>]) -> Vec<Group> {
    let mut groups = catalog.groups().to_vec();
    for RemoteApiService { group, version, .. } in remote.iter().map(|service| &**service) {
        let version = std::borrow::Cow::Owned(version.clone());
        match groups.iter_mut().find(|existing| existing.name == *group) {
            Some(existing) if existing.versions.contains(&version) => {}
            Some(existing) => existing.versions.push(version),
            None => groups.push(Group { name: group.clone().into(), versions: vec![version] }),
        }
    }

    groups
}

/// Builds the `APIVersions` document served at `/api`.
fn legacy_versions() -> Value {
    let address = object(&[("clientCIDR", "0.0.0.0/0".into()), ("serverAddress", "".into())]);
    object(&[
        ("kind", "APIVersions".into()),
        ("versions", string_array(&["v1"])),
        ("serverAddressByClientCIDRs", Value::Array(vec![address])),
    ])
}

/// Builds an `APIGroup`. The first version is the preferred one.
fn api_group(group: &Group) -> Value {
    let version = |version: &str| {
        object(&[
            ("groupVersion", api::resource::api_version(&group.name, version).into()),
            ("version", version.into()),
        ])
    };

    let versions: Vec<Value> = group.versions.iter().map(|v| version(v)).collect();
    object(&[
        ("name", group.name.as_ref().into()),
        ("preferredVersion", versions.first().cloned().unwrap_or(Value::Null)),
        ("versions", Value::Array(versions)),
    ])
}

/// Appends the `APIResource` entries for a resource and its subresources.
fn push_api_resources(resource: &Resource, api_resources: &mut Vec<Value>) {
    let mut api_resource = object(&[
        ("name", resource.plural.as_ref().into()),
        ("singularName", resource.singular.as_ref().into()),
        ("namespaced", Value::Bool(resource.namespaced)),
        ("kind", resource.kind.as_ref().into()),
        ("verbs", string_array(&resource.verbs)),
    ]);

    if !resource.short_names.is_empty() {
        api_resource.set("shortNames", string_array(&resource.short_names));
    }
    if !resource.categories.is_empty() {
        api_resource.set("categories", string_array(&resource.categories));
    }

    if resource.stored {
        api_resource.set(
            "storageVersionHash",
            storage_version_hash(&format!(
                "{}/{}/{}",
                resource.storage_group, resource.storage_version, resource.kind
            )),
        );
    }

    api_resources.push(api_resource);
    for subresource in &resource.subresources {
        let mut api_resource = object(&[
            ("name", format!("{}/{}", resource.plural, subresource.name).into()),
            ("singularName", "".into()),
            ("namespaced", Value::Bool(resource.namespaced)),
            ("kind", subresource.kind.as_ref().into()),
            ("verbs", string_array(&subresource.verbs)),
        ]);

        if !subresource.version.is_empty() {
            api_resource.set("group", subresource.group.as_ref());
            api_resource.set("version", subresource.version.as_ref());
        }
        api_resources.push(api_resource);
    }
}

/// Computes `storageVersionHash` exactly as upstream, because clients may compare it with a value
/// that they saw there.
fn storage_version_hash(storage_gvk: &str) -> String {
    base64::engine::general_purpose::STANDARD.encode(&Sha256::digest(storage_gvk)[..8])
}

/// Builds the aggregated discovery document (`APIGroupDiscoveryList`) for `/api` if `legacy` is
/// set, otherwise for `/apis`.
fn aggregated_discovery(
    catalog: &api::Catalog,
    remote: &[Arc<RemoteApiService>],
    legacy: bool,
    beta: bool,
) -> Vec<u8> {
    let version = if beta { "v2beta1" } else { "v2" };
    let groups = all_groups(catalog, remote);
    let groups = groups.iter().filter(|g| g.name.is_empty() == legacy);

    let items = groups.map(|group| {
        let versions = group.versions.iter().map(|version| {
            // An extension API server's resources come from its last availability check.
            let remote_service =
                remote.iter().find(|s| s.group == group.name && s.version == *version);
            if let Some(remote_service) = remote_service {
                let (resources, freshness) = match &remote_service.resources {
                    Ok(resources) => (
                        to_aggregated_resources(resources.items(), &group.name, version),
                        "Current",
                    ),
                    Err(_) => (Vec::new(), "Stale"),
                };

                return object(&[
                    ("version", version.as_ref().into()),
                    ("resources", Value::Array(resources)),
                    ("freshness", freshness.into()),
                ]);
            }

            let mut resources: Vec<&Arc<Resource>> =
                catalog.resources_in_version(&group.name, version).collect();
            resources.sort_by(|a, b| a.plural.cmp(&b.plural));

            let resources = resources.into_iter().flat_map(|resource| {
                let mut api_resources = Vec::new();
                push_api_resources(resource, &mut api_resources);

                // Built-in resources leave the group and version of `responseKind` empty.
                let (group, version) =
                    if resource.custom { (&*resource.group, &**version) } else { ("", "") };
                to_aggregated_resources(&api_resources, group, version)
            });

            object(&[
                ("version", version.as_ref().into()),
                ("resources", Value::Array(resources.collect())),
                ("freshness", "Current".into()),
            ])
        });

        let versions = Value::Array(versions.collect());
        let mut metadata = object(&[]);
        if !legacy {
            metadata.set("name", group.name.as_ref());
        }

        object(&[("metadata", metadata), ("versions", versions)])
    });

    let value = object(&[
        ("kind", "APIGroupDiscoveryList".into()),
        ("apiVersion", format!("apidiscovery.k8s.io/{version}").into()),
        ("metadata", object(&[])),
        ("items", Value::Array(items.collect())),
    ]);
    value.to_bytes()
}

/// Converts `APIResource` entries to the aggregated format. `group` and `version` are the defaults
/// for each `responseKind`.
fn to_aggregated_resources(api_resources: &[Value], group: &str, version: &str) -> Vec<Value> {
    let response_kind = |api_resource: &Value| {
        let field_or = |key: &str, default: &str| match api_resource[key].text() {
            "" => Value::from(default),
            value => value.into(),
        };

        object(&[
            ("group", field_or("group", group)),
            ("version", field_or("version", version)),
            ("kind", api_resource["kind"].clone()),
        ])
    };

    // The legacy format lists subresources as `parent/name`. The aggregated one nests them in their
    // parent.
    let mut aggregated: Vec<Value> = Vec::new();
    for api_resource in
        api_resources.iter().filter(|api_resource| !api_resource["name"].text().contains('/'))
    {
        let scope = if api_resource["namespaced"].as_bool() == Some(true) {
            "Namespaced"
        } else {
            "Cluster"
        };
        let mut discovered = object(&[
            ("resource", api_resource["name"].clone()),
            ("responseKind", response_kind(api_resource)),
            ("scope", scope.into()),
            ("singularResource", api_resource["singularName"].clone()),
            ("verbs", api_resource["verbs"].clone()),
        ]);

        for field in
            ["shortNames", "categories"].into_iter().filter(|field| api_resource.has(field))
        {
            discovered.set(field, api_resource[field].clone());
        }

        let subresources = api_resources.iter().filter_map(|subresource| {
            let (parent, name) = subresource["name"].text().split_once('/')?;
            let fields = [
                ("subresource", name.into()),
                ("responseKind", response_kind(subresource)),
                ("verbs", subresource["verbs"].clone()),
            ];
            (parent == api_resource["name"].text()).then(|| object(&fields))
        });

        let subresources: Vec<Value> = subresources.collect();
        if !subresources.is_empty() {
            discovered.set("subresources", Value::Array(subresources));
        }

        aggregated.push(discovered);
    }

    aggregated
}

fn version_info() -> Value {
    apimachinery::json!({
        "major": "1", "minor": KUBERNETES_MINOR, "gitVersion": GIT_VERSION,
        "emulationMajor": "1", "emulationMinor": KUBERNETES_MINOR,
        "minCompatibilityMajor": "1", "minCompatibilityMinor": "35",
        "gitCommit": "", "gitTreeState": "", "buildDate": "", "goVersion": "",
        "compiler": "rustc", "platform": "linux/amd64",
    })
}

/// Returns the sorted paths that `/` lists.
fn root_paths(catalog: &api::Catalog) -> Vec<String> {
    let mut paths: Vec<String> = [
        "/.well-known/openid-configuration",
        "/api",
        "/api/v1",
        "/apis",
        "/healthz",
        "/livez",
        "/metrics",
        "/metrics/slis",
        "/openapi/v2",
        "/openapi/v3",
        "/openid/v1/jwks",
        "/readyz",
        "/version",
    ]
    .map(str::to_owned)
    .into();

    for group in catalog.groups().iter().filter(|g| !g.name.is_empty()) {
        paths.push(format!("/apis/{}", group.name));
        paths.extend(group.versions.iter().map(|v| format!("/apis/{}/{v}", group.name)));
    }

    paths.sort();
    paths
}
