//! API discovery (legacy and aggregated) and the non-resource endpoints: OpenAPI, health checks,
//! version, metrics and OIDC discovery.

pub(crate) mod cache;

use std::sync::Arc;

use api::catalog::Group;
use api::resource::Resource;
use apimachinery::error::ApiError;
use apimachinery::value::{Map, Value};
use auth::token::TokenSigner;
use base64::Engine as _;
use http::StatusCode;
use sha2::{Digest as _, Sha256};

use super::request_info::RequestTarget;
use super::rest::negotiation::{self, ResponseTransform};
use super::rest::query::Query;
use super::rest::{HttpResponse, full_response, response};
use crate::endpoints::aggregator::{Aggregator, RemoteApiService};
use crate::endpoints::health::serve_health;
use crate::metrics::Metrics;
use crate::request::Format;
use crate::storage::Storage;

/// The substring common to all protobuf media types for OpenAPI v2, and the media type of the
/// response.
const OPENAPI_V2: &str = "com.github.proto-openapi.spec.v2";
const OPENAPI_V2_PROTOBUF: &str = "application/com.github.proto-openapi.spec.v2.v1.0+protobuf";

/// The Kubernetes minor version whose API this server implements.
pub(crate) const KUBERNETES_MINOR: &str = "36";

/// Serves discovery and the non-resource paths.
#[derive(Debug)]
pub(crate) struct Discovery {
    storage: Arc<Storage>,
    aggregator: Arc<Aggregator>,
    /// Its public keys are published for OIDC discovery.
    signer: Arc<TokenSigner>,
    metrics: Metrics,
    documents: cache::DiscoveryCache,
    ctx: daemon::Context,
}

impl Discovery {
    pub(crate) fn new(
        storage: Arc<Storage>,
        aggregator: Arc<Aggregator>,
        signer: Arc<TokenSigner>,
        metrics: Metrics,
        ctx: daemon::Context,
    ) -> Self {
        Self {
            storage,
            aggregator,
            signer,
            metrics,
            documents: cache::DiscoveryCache::default(),
            ctx,
        }
    }

    /// Serves the discovery documents under `/api` and `/apis`.
    pub(crate) fn serve_discovery(
        &self,
        target: &RequestTarget,
        accept: Option<&str>,
    ) -> Result<HttpResponse, ApiError> {
        let catalog = self.storage.catalog.load();
        let form =
            negotiation::negotiate_response(accept, false).map(|accepted| accepted.transform);
        if let (Ok(ResponseTransform::Discovery { beta }), RequestTarget::Groups { legacy }) =
            (form, target)
        {
            let content = if beta {
                "application/json;g=apidiscovery.k8s.io;v=v2beta1;as=APIGroupDiscoveryList"
            } else {
                "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList"
            };

            let name = format!("discovery legacy={legacy} beta={beta}");
            let remote = self.aggregator.all();
            let build = || aggregated_discovery(&catalog, &remote, *legacy, beta);

            return Ok(full_response(
                StatusCode::OK,
                content,
                self.documents.get(&name, &catalog, &remote, build),
            ));
        }

        let format = negotiation::negotiate_plain_format(accept)?;
        let groups = all_groups(&catalog, &self.aggregator.all());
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
                let found = groups.iter().find(|g| g.name == *name && !g.name.is_empty());
                let mut value = api_group(found.ok_or(ApiError::NoSuchPath)?);
                value.set("kind", "APIGroup");
                value.set("apiVersion", "v1");
                value
            }
            RequestTarget::Version { group, version } if catalog.has_version(group, version) => {
                let mut list: Vec<Value> = Vec::new();
                for resource in catalog.resources_in_version(group, version) {
                    push_api_resources(resource, &mut list);
                }

                list.sort_by(|a, b| a.str_at(&["name"]).cmp(&b.str_at(&["name"])));
                let mut value = object(&[
                    ("kind", "APIResourceList".into()),
                    ("groupVersion", api::resource::api_version(group, version).into()),
                    ("resources", Value::Array(list)),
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
    pub(crate) fn serve_non_resource(
        &self,
        path: &str,
        query: &Query,
        accept: Option<&str>,
    ) -> Result<HttpResponse, ApiError> {
        let text = |text: String| full_response(StatusCode::OK, "text/plain; charset=utf-8", text);
        let missing = || {
            full_response(
                StatusCode::NOT_FOUND,
                "text/plain; charset=utf-8",
                "404 page not found\n",
            )
        };
        let path = path.trim_end_matches('/');

        if let Some(response) = serve_health(&self.ctx, path, query) {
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
                for entry in catalog.all().iter().filter(|entry| entry.stored) {
                    let objects = self.storage.resource_cache(entry).len();
                    self.metrics.set_object_count(entry.resource_name().to_string(), objects);
                }
                text(self.ctx.metrics.render())
            }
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
                    "id_token_signing_alg_values_supported": ["RS256"],
                });
                encode_response(&configuration, Format::Json)
            }
            _ => self.serve_openapi(&catalog, path, accept).unwrap_or_else(missing),
        })
    }

    /// Serves the OpenAPI document at `path`, or returns `None` if there is none.
    fn serve_openapi(
        &self,
        catalog: &Arc<api::Catalog>,
        path: &str,
        accept: Option<&str>,
    ) -> Option<HttpResponse> {
        let json = |name: &str, build: &dyn Fn() -> Value| {
            let bytes = self.documents.get(name, catalog, &[], || build().to_bytes());
            full_response(StatusCode::OK, "application/json", bytes)
        };

        Some(match path {
            // Go clients accept only protobuf, under either of two media types.
            "/openapi/v2" if accept.is_some_and(|accept| accept.contains(OPENAPI_V2)) => {
                let bytes = self
                    .documents
                    .get(OPENAPI_V2, catalog, &[], || api::openapi::v2_protobuf(catalog));
                full_response(StatusCode::OK, OPENAPI_V2_PROTOBUF, bytes)
            }
            "/openapi/v2" => json(path, &|| api::openapi::v2_document(catalog)),
            "/openapi/v3" => {
                // Responses are not cacheable, so the number of resources is a good enough hash input.
                let hash = |path: &str| {
                    format!("{:X}", Sha256::digest(format!("{}/{path}", catalog.all().len())))
                };
                let mut index = api::openapi::v3_index(catalog, &hash);

                for remote_service in self.aggregator.all().iter() {
                    let path = format!("apis/{}/{}", remote_service.group, remote_service.version);
                    let url = format!("/openapi/v3/{path}");
                    index.set_at(&["paths", &path, "serverRelativeURL"], url);
                }

                encode_response(&index, Format::Json)
            }
            _ => {
                let document_path = path.strip_prefix("/openapi/v3/")?;
                match super::request_info::parse(document_path) {
                    RequestTarget::Version { group, version }
                        if catalog.has_version(&group, &version) =>
                    {
                        let name = format!("/openapi/v3/{group}/{version}");
                        json(&name, &|| api::openapi::v3_document(catalog, &group, &version))
                    }
                    // client-go fetches every document that the index lists.
                    _ if api::openapi::v3_index(catalog, &|_| String::new())["paths"]
                        .has(document_path) =>
                    {
                        encode_response(&api::openapi::stub_document(document_path), Format::Json)
                    }
                    _ => return None,
                }
            }
        })
    }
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
            response::PROTOBUF,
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
    for RemoteApiService { group, version, .. } in remote.iter().map(|served| &**served) {
        let version = std::borrow::Cow::Owned(version.clone());
        match groups.iter_mut().find(|known| known.name == *group) {
            Some(known) if known.versions.contains(&version) => {}
            Some(known) => known.versions.push(version),
            None => groups.push(Group { name: group.clone().into(), versions: vec![version] }),
        }
    }

    groups
}

fn legacy_versions() -> Value {
    let address = object(&[("clientCIDR", "0.0.0.0/0".into()), ("serverAddress", "".into())]);
    object(&[
        ("kind", "APIVersions".into()),
        ("versions", string_array(&["v1"])),
        ("serverAddressByClientCIDRs", Value::Array(vec![address])),
    ])
}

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
fn push_api_resources(resource: &Resource, list: &mut Vec<Value>) {
    let mut entry = object(&[
        ("name", resource.plural.as_ref().into()),
        ("singularName", resource.singular.as_ref().into()),
        ("namespaced", Value::Bool(resource.namespaced)),
        ("kind", resource.kind.as_ref().into()),
        ("verbs", string_array(&resource.verbs)),
    ]);

    if !resource.short_names.is_empty() {
        entry.set("shortNames", string_array(&resource.short_names));
    }
    if !resource.categories.is_empty() {
        entry.set("categories", string_array(&resource.categories));
    }

    if resource.stored {
        entry.set(
            "storageVersionHash",
            storage_version_hash(&format!(
                "{}/{}/{}",
                resource.storage_group, resource.storage_version, resource.kind
            )),
        );
    }

    list.push(entry);
    for sub in &resource.subresources {
        let mut entry = object(&[
            ("name", format!("{}/{}", resource.plural, sub.name).into()),
            ("singularName", "".into()),
            ("namespaced", Value::Bool(resource.namespaced)),
            ("kind", sub.kind.as_ref().into()),
            ("verbs", string_array(&sub.verbs)),
        ]);

        if !sub.version.is_empty() {
            entry.set("group", sub.group.as_ref());
            entry.set("version", sub.version.as_ref());
        }
        list.push(entry);
    }
}

/// Computes `storageVersionHash` exactly as upstream, because clients may compare it with a value
/// that they saw there.
fn storage_version_hash(stored: &str) -> String {
    base64::engine::general_purpose::STANDARD.encode(&Sha256::digest(stored)[..8])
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
            let remote_service =
                remote.iter().find(|s| s.group == group.name && s.version == *version);
            if let Some(remote_service) = remote_service {
                let (entries, freshness) = match &remote_service.resources {
                    Ok(entries) => {
                        (to_aggregated_resources(entries.items(), &group.name, version), "Current")
                    }
                    Err(_) => (Vec::new(), "Stale"),
                };

                return object(&[
                    ("version", version.as_ref().into()),
                    ("resources", Value::Array(entries)),
                    ("freshness", freshness.into()),
                ]);
            }

            let mut entries: Vec<&Arc<Resource>> =
                catalog.resources_in_version(&group.name, version).collect();
            entries.sort_by(|a, b| a.plural.cmp(&b.plural));

            let entries = entries.into_iter().flat_map(|entry| {
                let mut plain = Vec::new();
                push_api_resources(entry, &mut plain);

                // Built-in resources leave the group and version of `responseKind` empty.
                let (group, version) =
                    if entry.custom { (&*entry.group, &**version) } else { ("", "") };
                to_aggregated_resources(&plain, group, version)
            });

            object(&[
                ("version", version.as_ref().into()),
                ("resources", Value::Array(entries.collect())),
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
fn to_aggregated_resources(plain: &[Value], group: &str, version: &str) -> Vec<Value> {
    let kind = |entry: &Value| {
        let text = |key: &str, otherwise: &str| match entry[key].text() {
            "" => Value::from(otherwise),
            given => given.into(),
        };

        object(&[
            ("group", text("group", group)),
            ("version", text("version", version)),
            ("kind", entry["kind"].clone()),
        ])
    };

    let mut entries: Vec<Value> = Vec::new();
    for entry in plain.iter().filter(|entry| !entry["name"].text().contains('/')) {
        let scope =
            if entry["namespaced"].as_bool() == Some(true) { "Namespaced" } else { "Cluster" };
        let mut new = object(&[
            ("resource", entry["name"].clone()),
            ("responseKind", kind(entry)),
            ("scope", scope.into()),
            ("singularResource", entry["singularName"].clone()),
            ("verbs", entry["verbs"].clone()),
        ]);

        for list in ["shortNames", "categories"].into_iter().filter(|list| entry.has(list)) {
            new.set(list, entry[list].clone());
        }

        let subresources = plain.iter().filter_map(|subresource| {
            let (parent, name) = subresource["name"].text().split_once('/')?;
            let fields = [
                ("subresource", name.into()),
                ("responseKind", kind(subresource)),
                ("verbs", subresource["verbs"].clone()),
            ];
            (parent == entry["name"].text()).then(|| object(&fields))
        });

        let subresources: Vec<Value> = subresources.collect();
        if !subresources.is_empty() {
            new.set("subresources", Value::Array(subresources));
        }

        entries.push(new);
    }

    entries
}

fn version_info() -> Value {
    let version = format!("v1.{KUBERNETES_MINOR}.0+ironclad-{}", env!("CARGO_PKG_VERSION"));
    apimachinery::json!({
        "major": "1", "minor": KUBERNETES_MINOR, "gitVersion": version,
        "emulationMajor": "1", "emulationMinor": KUBERNETES_MINOR,
        "minCompatibilityMajor": "1", "minCompatibilityMinor": "35",
        "gitCommit": "", "gitTreeState": "", "buildDate": "", "goVersion": "",
        "compiler": "rustc", "platform": "linux/amd64",
    })
}

fn root_paths(catalog: &api::Catalog) -> Vec<String> {
    let mut paths: Vec<String> = [
        "/.well-known/openid-configuration",
        "/api",
        "/api/v1",
        "/apis",
        "/healthz",
        "/livez",
        "/metrics",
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
