//! What the server serves, in the forms clients discover it: plain, aggregated, OpenAPI, health, version, keys.

pub(crate) mod cache;

use std::sync::Arc;

use api::catalog::{Group, Resource};
use apimachinery::error::ApiError;
use apimachinery::value::{Map, Value};
use base64::Engine as _;
use http::StatusCode;
use sha2::{Digest as _, Sha256};

use super::request_info::Target;
use super::rest::negotiation::{self, Form};
use super::rest::query::Query;
use super::rest::{HttpResponse, full, response};
use crate::endpoints::aggregator::Served;
use crate::registry::Api;
use crate::request::Format;

/// What stands in every name of OpenAPI v2 in protobuf, and the name under which it is given.
const OPENAPI_V2: &str = "com.github.proto-openapi.spec.v2";
const OPENAPI_V2_PROTOBUF: &str = "application/com.github.proto-openapi.spec.v2.v1.0+protobuf";

/// The Kubernetes version whose API this is.
pub(crate) const KUBERNETES_MINOR: &str = "36";

fn object(fields: &[(&str, Value)]) -> Value {
    let mut value = Value::Object(Map::default());
    for (key, field) in fields {
        value.set(key, field.clone());
    }
    value
}

fn texts<T: AsRef<str>>(items: &[T]) -> Value {
    Value::Array(items.iter().map(|s| Value::from(s.as_ref())).collect())
}

fn reply(value: &Value, format: Format) -> HttpResponse {
    let name = format!("io.k8s.apimachinery.pkg.apis.meta.v1.{}", value["kind"].text());
    match (format, apimachinery::schema::find(&name)) {
        (Format::Protobuf, Some(ty)) => full(
            StatusCode::OK,
            response::PROTOBUF,
            apimachinery::codec::protobuf::encode(value, ty),
        ),
        (Format::Yaml, _) => {
            full(StatusCode::OK, "application/yaml", apimachinery::codec::yaml::encode(value))
        }
        _ => full(StatusCode::OK, "application/json", value.to_bytes()),
    }
}

/// `/api…` and `/apis…` above the resources.
pub(crate) fn answer(
    api: &Arc<Api>,
    target: &Target,
    accept: Option<&str>,
) -> Result<HttpResponse, ApiError> {
    let catalog = api.catalog.load();
    let form = negotiation::accept(accept, false).map(|accepted| accepted.form);
    if let (Ok(Form::Discovery { beta }), Target::Groups { legacy }) = (form, target) {
        let content = if beta {
            "application/json;g=apidiscovery.k8s.io;v=v2beta1;as=APIGroupDiscoveryList"
        } else {
            "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList"
        };
        let (name, remote) =
            (format!("discovery legacy={legacy} beta={beta}"), api.aggregate.all());
        let build = || aggregated(&catalog, &remote, *legacy, beta);
        return Ok(full(
            StatusCode::OK,
            content,
            api.documents.get(&name, &catalog, &remote, build),
        ));
    }
    let format = negotiation::plain(accept)?;
    let groups = groups(&catalog, &api.aggregate.all());
    let value = match target {
        Target::Groups { legacy: true } => legacy_versions(),
        Target::Groups { legacy: false } => {
            let groups = groups.iter().filter(|g| !g.name.is_empty());
            object(&[
                ("kind", "APIGroupList".into()),
                ("apiVersion", "v1".into()),
                ("groups", Value::Array(groups.map(group).collect())),
            ])
        }
        Target::Group(name) => {
            let found = groups.iter().find(|g| g.name == *name && !g.name.is_empty());
            let mut value = group(found.ok_or(ApiError::NoSuchPath)?);
            value.set("kind", "APIGroup");
            value.set("apiVersion", "v1");
            value
        }
        Target::Version { group, version } if catalog.has_version(group, version) => {
            let mut list: Vec<Value> = Vec::new();
            for resource in catalog.of_version(group, version) {
                plain_rows(resource, &mut list);
            }
            list.sort_by(|a, b| a.str_at(&["name"]).cmp(&b.str_at(&["name"])));
            let mut value = object(&[
                ("kind", "APIResourceList".into()),
                ("groupVersion", api::catalog::api_version(group, version).into()),
                ("resources", Value::Array(list)),
            ]);
            if !group.is_empty() {
                value.set("apiVersion", "v1");
            }
            value
        }
        _ => return Err(ApiError::NoSuchPath),
    };
    Ok(reply(&value, format))
}

/// The groups of this server and of those behind it.
fn groups(catalog: &api::Catalog, remote: &[Arc<Served>]) -> Vec<Group> {
    let mut groups = catalog.groups().to_vec();
    for Served { group, version, .. } in remote.iter().map(|served| &**served) {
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
        ("versions", texts(&["v1"])),
        ("serverAddressByClientCIDRs", Value::Array(vec![address])),
    ])
}

fn group(group: &Group) -> Value {
    let version = |version: &str| {
        object(&[
            ("groupVersion", api::catalog::api_version(&group.name, version).into()),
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

/// A resource and its subresources as the plain list has them.
fn plain_rows(resource: &Resource, list: &mut Vec<Value>) {
    let mut row = object(&[
        ("name", resource.plural.as_ref().into()),
        ("singularName", resource.singular.as_ref().into()),
        ("namespaced", Value::Bool(resource.namespaced)),
        ("kind", resource.kind.as_ref().into()),
        ("verbs", texts(&resource.verbs)),
    ]);
    if !resource.short_names.is_empty() {
        row.set("shortNames", texts(&resource.short_names));
    }
    if !resource.categories.is_empty() {
        row.set("categories", texts(&resource.categories));
    }
    if resource.stored {
        row.set(
            "storageVersionHash",
            storage_version_hash(&format!(
                "{}/{}/{}",
                resource.storage_group, resource.storage_version, resource.kind
            )),
        );
    }
    list.push(row);
    for sub in &resource.subresources {
        let mut row = object(&[
            ("name", format!("{}/{}", resource.plural, sub.name).into()),
            ("singularName", "".into()),
            ("namespaced", Value::Bool(resource.namespaced)),
            ("kind", sub.kind.as_ref().into()),
            ("verbs", texts(&sub.verbs)),
        ]);
        if !sub.version.is_empty() {
            row.set("group", sub.group.as_ref());
            row.set("version", sub.version.as_ref());
        }
        list.push(row);
    }
}

/// What clients compare to see whether a kind is stored in another version now: as upstream computes it, since they may
/// have seen it there.
fn storage_version_hash(stored: &str) -> String {
    base64::engine::general_purpose::STANDARD.encode(&Sha256::digest(stored)[..8])
}

fn aggregated(catalog: &api::Catalog, remote: &[Arc<Served>], legacy: bool, beta: bool) -> Vec<u8> {
    let version = if beta { "v2beta1" } else { "v2" };
    let groups = groups(catalog, remote);
    let groups = groups.iter().filter(|g| g.name.is_empty() == legacy);
    let items = groups.map(|group| {
        let versions = group.versions.iter().map(|version| {
            let other = remote.iter().find(|s| s.group == group.name && s.version == *version);
            if let Some(other) = other {
                let (rows, freshness) = match &other.resources {
                    Ok(rows) => (aggregated_rows(rows.items(), &group.name, version), "Current"),
                    Err(_) => (Vec::new(), "Stale"),
                };
                return object(&[
                    ("version", version.as_ref().into()),
                    ("resources", Value::Array(rows)),
                    ("freshness", freshness.into()),
                ]);
            }
            let mut rows: Vec<&Arc<Resource>> = catalog.of_version(&group.name, version).collect();
            rows.sort_by(|a, b| a.plural.cmp(&b.plural));
            let rows = rows.into_iter().flat_map(|row| {
                let mut plain = Vec::new();
                plain_rows(row, &mut plain);
                // Built-in kinds do not say whose they are.
                let (group, version) =
                    if row.custom { (&*row.group, &**version) } else { ("", "") };
                aggregated_rows(&plain, group, version)
            });
            object(&[
                ("version", version.as_ref().into()),
                ("resources", Value::Array(rows.collect())),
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

/// What is listed in the plain form, in the aggregated one. Kinds are of this group and version where they say nothing else.
fn aggregated_rows(plain: &[Value], group: &str, version: &str) -> Vec<Value> {
    let kind = |row: &Value| {
        let text = |key: &str, otherwise: &str| match row[key].text() {
            "" => Value::from(otherwise),
            given => given.into(),
        };
        object(&[
            ("group", text("group", group)),
            ("version", text("version", version)),
            ("kind", row["kind"].clone()),
        ])
    };
    let mut rows: Vec<Value> = Vec::new();
    for row in plain.iter().filter(|row| !row["name"].text().contains('/')) {
        let scope =
            if row["namespaced"].as_bool() == Some(true) { "Namespaced" } else { "Cluster" };
        let mut new = object(&[
            ("resource", row["name"].clone()),
            ("responseKind", kind(row)),
            ("scope", scope.into()),
            ("singularResource", row["singularName"].clone()),
            ("verbs", row["verbs"].clone()),
        ]);
        for list in ["shortNames", "categories"].into_iter().filter(|list| row.has(list)) {
            new.set(list, row[list].clone());
        }
        let parts = plain.iter().filter_map(|part| {
            let (of, name) = part["name"].text().split_once('/')?;
            let fields = [
                ("subresource", name.into()),
                ("responseKind", kind(part)),
                ("verbs", part["verbs"].clone()),
            ];
            (of == row["name"].text()).then(|| object(&fields))
        });
        let parts: Vec<Value> = parts.collect();
        if !parts.is_empty() {
            new.set("subresources", Value::Array(parts));
        }
        rows.push(new);
    }
    rows
}

/// Paths that are no part of the resource tree.
pub(crate) fn other(
    api: &Arc<Api>,
    ctx: &daemon::Context,
    path: &str,
    query: &str,
    accept: Option<&str>,
) -> Result<HttpResponse, ApiError> {
    let query = Query::new(query);
    let text = |text: String| full(StatusCode::OK, "text/plain; charset=utf-8", text);
    let missing =
        || full(StatusCode::NOT_FOUND, "text/plain; charset=utf-8", "404 page not found\n");
    let path = path.trim_end_matches('/');
    if let Some(response) = health(ctx, path, &query) {
        return Ok(response);
    }
    let catalog = api.catalog.load_full();
    Ok(match path {
        "" => reply(&object(&[("paths", texts(&paths(&catalog)))]), Format::Json),
        "/version" => reply(&version(), Format::Json),
        "/metrics" => {
            for row in catalog.all().iter().filter(|row| row.stored) {
                let objects = api.shelf(row).len();
                api.metrics.stored(row.resource_name().to_string(), objects);
            }
            text(ctx.metrics.render())
        }
        "/openid/v1/jwks" => {
            let keys = serde_json::to_vec(&api.authenticator.signer.jwks());
            let keys = keys.map_err(|error| ApiError::Internal(error.to_string()))?;
            full(StatusCode::OK, "application/jwk-set+json", keys)
        }
        "/.well-known/openid-configuration" => {
            let issuer = api.authenticator.signer.issuer();
            let configuration = apimachinery::json!({
                "issuer": issuer, "jwks_uri": format!("{issuer}/openid/v1/jwks"),
                "response_types_supported": ["id_token"], "subject_types_supported": ["public"],
                "id_token_signing_alg_values_supported": ["RS256"],
            });
            reply(&configuration, Format::Json)
        }
        _ => openapi(api, &catalog, path, accept).unwrap_or_else(missing),
    })
}

/// The OpenAPI document at `path`, if there is one.
fn openapi(
    api: &Api,
    catalog: &Arc<api::Catalog>,
    path: &str,
    accept: Option<&str>,
) -> Option<HttpResponse> {
    let json = |name: &str, build: &dyn Fn() -> Value| {
        let bytes = api.documents.get(name, catalog, &[], || build().to_bytes());
        full(StatusCode::OK, "application/json", bytes)
    };
    Some(match path {
        // Go clients take nothing but protobuf, and name it in one of two ways.
        "/openapi/v2" if accept.is_some_and(|accept| accept.contains(OPENAPI_V2)) => {
            let bytes =
                api.documents.get(OPENAPI_V2, catalog, &[], || api::openapi::encoded(catalog));
            full(StatusCode::OK, OPENAPI_V2_PROTOBUF, bytes)
        }
        "/openapi/v2" => json(path, &|| api::openapi::swagger(catalog)),
        "/openapi/v3" => {
            // Answers are not to be cached, so that the number of kinds says enough of what changed.
            let hash = |path: &str| {
                format!("{:X}", Sha256::digest(format!("{}/{path}", catalog.all().len())))
            };
            let mut index = api::openapi::index(catalog, &hash);
            for other in api.aggregate.all().iter() {
                let path = format!("apis/{}/{}", other.group, other.version);
                let url = format!("/openapi/v3/{path}");
                index.set_at(&["paths", &path, "serverRelativeURL"], url);
            }
            reply(&index, Format::Json)
        }
        _ => {
            let of = path.strip_prefix("/openapi/v3/")?;
            match super::request_info::parse(of) {
                Target::Version { group, version } if catalog.has_version(&group, &version) => {
                    let name = format!("/openapi/v3/{group}/{version}");
                    json(&name, &|| api::openapi::document(catalog, &group, &version))
                }
                // client-go fetches all that the index names.
                _ if api::openapi::index(catalog, &|_| String::new())["paths"].has(of) => {
                    reply(&api::openapi::plain_document(of), Format::Json)
                }
                _ => return None,
            }
        }
    })
}

fn version() -> Value {
    let version = format!("v1.{KUBERNETES_MINOR}.0+ironclad-{}", env!("CARGO_PKG_VERSION"));
    apimachinery::json!({
        "major": "1", "minor": KUBERNETES_MINOR, "gitVersion": version,
        "emulationMajor": "1", "emulationMinor": KUBERNETES_MINOR,
        "minCompatibilityMajor": "1", "minCompatibilityMinor": "35",
        "gitCommit": "", "gitTreeState": "", "buildDate": "", "goVersion": "",
        "compiler": "rustc", "platform": "linux/amd64",
    })
}

fn paths(catalog: &api::Catalog) -> Vec<String> {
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

/// `/healthz`, `/livez`, `/readyz`, and each check below them.
fn health(ctx: &daemon::Context, path: &str, query: &Query) -> Option<HttpResponse> {
    let mut parts = path.trim_start_matches('/').splitn(2, '/');
    let endpoint = parts.next().filter(|e| matches!(*e, "healthz" | "livez" | "readyz"))?;
    let lacks = ctx.health.lacks();
    let mut checks = vec!["ping", "etcd"];
    if endpoint == "readyz" {
        checks.extend(["informer-sync", "shutdown"]);
    }
    let plain = "text/plain; charset=utf-8";
    if let Some(check) = parts.next() {
        return Some(match checks.contains(&check) {
            true if lacks.contains(&check) => {
                full(StatusCode::INTERNAL_SERVER_ERROR, plain, "internal server error: not ready\n")
            }
            true => full(StatusCode::OK, plain, "ok"),
            false => full(StatusCode::NOT_FOUND, plain, "404 page not found\n"),
        });
    }
    let excluded = query.all("exclude");
    let failed: Vec<&&str> = checks
        .iter()
        .filter(|check| lacks.contains(*check) && !excluded.iter().any(|e| e == **check))
        .collect();
    if failed.is_empty() && query.get("verbose").is_none() {
        return Some(full(StatusCode::OK, plain, "ok"));
    }
    let mut body = String::new();
    for check in &checks {
        let line = if excluded.iter().any(|e| e == check) {
            format!("[+]{check} excluded: ok\n")
        } else if failed.contains(&check) {
            format!("[-]{check} failed: not ready\n")
        } else {
            format!("[+]{check} ok\n")
        };
        body.push_str(&line);
    }
    let (code, end) = if failed.is_empty() {
        (StatusCode::OK, "passed")
    } else {
        (StatusCode::INTERNAL_SERVER_ERROR, "failed")
    };
    body.push_str(&format!("{endpoint} check {end}\n"));
    Some(full(code, plain, body))
}
