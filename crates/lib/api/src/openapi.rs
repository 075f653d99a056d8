//! Generates the OpenAPI v2 and v3 documents from the resource catalog and the schemas.
//!
//! These are pure functions. The API server caches the results. Upstream: `k8s.io/kube-openapi`.

mod builtin;
mod custom;
mod gnostic;
mod operations;
mod parameters;
mod routes;

use std::collections::BTreeMap;
use std::sync::Arc;

use collect_btree::CollectBTree as _;

use self::builtin::Definitions;
use self::routes::{ResourceRoutes, Route};
use crate::catalog::Catalog;
use crate::resource::Resource;
use apimachinery::json;
use apimachinery::value::{Map, Value};

const META: &str = "io.k8s.apimachinery.pkg.apis.meta.v1";

/// The v3 documents that belong to no API group.
const SERVER_DOCUMENTS: [&str; 5] =
    [".well-known/openid-configuration", "api", "apis", "openid/v1/jwks", "version"];

/// Generates the OpenAPI documents of an API server.
#[derive(Clone, Copy, Debug)]
pub struct OpenApiGenerator<'a> {
    /// The served resources.
    pub catalog: &'a Catalog,
}

impl<'a> OpenApiGenerator<'a> {
    /// Returns the path of each v3 document, such as `apis/apps/v1`, with the resources in it.
    pub fn v3_contents(&self) -> BTreeMap<String, Vec<&'a Arc<Resource>>> {
        let mut contents = BTreeMap::from(SERVER_DOCUMENTS.map(|path| (path.to_owned(), vec![])));
        for resource in self.catalog.all() {
            if !resource.custom && !resource.group.is_empty() {
                contents.entry(format!("apis/{}", resource.group)).or_default();
            }
            let path = group_version_path(&resource.group, &resource.version);
            contents.entry(path).or_default().push(resource);
        }
        contents
    }

    /// Builds the v3 document for one entry of `v3_contents`.
    pub fn v3_document(&self, path: &str, resources: &[&Arc<Resource>]) -> Value {
        let mut definitions = Definitions { dialect: Dialect::V3, schemas: BTreeMap::new() };
        let mut document = json!({"openapi": "3.0.0"});
        document.set("paths", Map::from_iter(self.path_items(path, resources, &mut definitions)));
        if !definitions.schemas.is_empty() {
            document.set_at(&["components", "schemas"], Map::from_iter(definitions.schemas));
        }

        if has_only_custom(resources) {
            document.set("info", json!({"title": "Kubernetes CRD Swagger", "version": "v0.1.0"}));
        } else {
            document.set("info", json!({"title": "Kubernetes", "version": "1.37"}));
            document.set_at(&["components", "securitySchemes"], security_schemes());
        }
        document
    }

    /// Builds the v2 (Swagger) document of all served resources.
    pub fn v2_document(&self) -> Value {
        let mut definitions = Definitions { dialect: Dialect::V2, schemas: BTreeMap::new() };
        let mut paths = BTreeMap::new();
        for (path, resources) in self.v3_contents() {
            paths.extend(self.path_items(&path, &resources, &mut definitions));
        }

        let mut document = json!({
            "swagger": "2.0",
            "info": {"title": "Kubernetes", "version": "1.37"},
            "security": [{"BearerToken": []}],
            "securityDefinitions": security_schemes(),
        });
        document.set("paths", Map::from_iter(paths));
        document.set("definitions", Map::from_iter(definitions.schemas));
        document
    }

    /// Builds the v2 document as protobuf, the only encoding that client-go accepts.
    pub fn v2_protobuf(&self) -> Vec<u8> {
        gnostic::encode_document(&self.v2_document())
    }

    /// Returns the path items below `base_path`, and adds the schemas that they reference.
    fn path_items(
        &self,
        base_path: &str,
        resources: &[&Arc<Resource>],
        definitions: &mut Definitions,
    ) -> BTreeMap<String, Value> {
        let dialect = definitions.dialect;
        let mut routes = Vec::new();
        if !has_only_custom(resources) {
            routes.push(routes::discovery_route(base_path));
        }
        for resource in resources {
            if resource.custom {
                add_custom_schemas(resource, definitions);
            }
            routes.extend(ResourceRoutes { resource }.all());
        }

        let mut routes_by_path = BTreeMap::<String, Vec<Route>>::new();
        for route in routes {
            route.request.iter().chain(&route.response).for_each(|name| definitions.add_type(name));
            routes_by_path.entry(route.path.clone()).or_default().push(route);
        }

        routes_by_path
            .iter()
            .map(|(path, routes)| (path.clone(), operations::path_item(path, routes, dialect)))
            .collect_map()
    }
}

fn has_only_custom(resources: &[&Arc<Resource>]) -> bool {
    !resources.is_empty() && resources.iter().all(|resource| resource.custom)
}

fn add_custom_schemas(resource: &Resource, definitions: &mut Definitions) {
    definitions.add_type(&format!("{META}.ObjectMeta"));
    definitions.add_type(&format!("{META}.ListMeta"));

    for (kind, schema) in [
        (&resource.kind, custom::object_schema(resource, definitions.dialect)),
        (&resource.list_kind, custom::list_schema(resource, definitions.dialect)),
    ] {
        // A CRD in a group such as `core.api.k8s.io` must not replace a built-in schema.
        let name = custom::schema_name(resource, kind);
        if apimachinery::schema::find_type(&name).is_none() {
            definitions.schemas.insert(name, schema);
        }
    }
}

/// The version of the OpenAPI specification that a document follows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Dialect {
    V2,
    V3,
}

impl Dialect {
    /// Returns a reference to a named schema.
    fn reference(self, name: &str) -> Value {
        let section = if self == Self::V2 { "definitions" } else { "components/schemas" };
        json!({"$ref": format!("#/{section}/{name}")})
    }

    /// Moves a `$ref` into `allOf` if it has sibling keywords, which v3 would otherwise ignore.
    fn isolate_reference(self, mut schema: Value) -> Value {
        if self == Self::V3
            && schema.members().count() > 1
            && let Some(target) = schema.remove("$ref")
        {
            schema.set("allOf", json!([{"$ref": target}]));
        }
        schema
    }
}

/// Returns the path of a group version: `api/v1` or `apis/apps/v1`.
fn group_version_path(group: &str, version: &str) -> String {
    if group.is_empty() { format!("api/{version}") } else { format!("apis/{group}/{version}") }
}

fn gvk(group: &str, version: &str, kind: &str) -> Value {
    json!({"group": group, "version": version, "kind": kind})
}

fn capitalize(word: &str) -> String {
    let mut chars = word.chars();
    chars.next().map(|c| c.to_ascii_uppercase().to_string() + chars.as_str()).unwrap_or_default()
}

fn describe(schema: &mut Value, description: Option<&str>) {
    if let Some(text) = description {
        schema.set("description", text);
    }
}

fn security_schemes() -> Value {
    json!({"BearerToken": {
        "description": "Bearer Token authentication",
        "type": "apiKey", "in": "header", "name": "authorization",
    }})
}

#[cfg(test)]
mod tests {
    use super::*;

    pub(super) fn generator(catalog: &Catalog) -> OpenApiGenerator<'_> {
        OpenApiGenerator { catalog }
    }

    fn assert_references_resolve(document: &Value) {
        for rest in document.to_string().split(r##""$ref":"#/"##).skip(1) {
            let path: Vec<&str> = rest.split('"').next().unwrap().split('/').collect();
            assert!(document.at(&path).is_some_and(|schema| !schema.is_empty()), "{path:?}");
        }
    }

    #[test]
    fn v3_documents_are_complete_and_have_no_empty_lists() {
        let catalog = Catalog::builtin();
        for (path, resources) in generator(&catalog).v3_contents() {
            let document = generator(&catalog).v3_document(&path, &resources);
            assert_references_resolve(&document);
            assert!(!document["paths"].to_string().contains("[]"), "{path}");
        }
    }

    #[test]
    fn v2_fields_carry_descriptions_and_extensions_but_no_defaults() {
        let document = generator(&Catalog::builtin()).v2_document();
        assert_references_resolve(&document);

        let mut fields =
            document["definitions"]["io.k8s.api.core.v1.Container"]["properties"].clone();
        assert!(!fields["name"].has("default"));
        assert!(fields.remove_at(&["ports", "description"]).is_some());
        assert_eq!(
            fields["ports"],
            json!({"items": {"$ref": "#/definitions/io.k8s.api.core.v1.ContainerPort"}, "type": "array",
                "x-kubernetes-list-map-keys": ["containerPort", "protocol"], "x-kubernetes-list-type": "map",
                "x-kubernetes-patch-merge-key": "containerPort", "x-kubernetes-patch-strategy": "merge"})
        );
    }

    #[test]
    fn operations_have_the_ids_and_responses_that_client_generators_expect() {
        let document = generator(&Catalog::builtin()).v2_document();
        let pod = "/api/v1/namespaces/{namespace}/pods/{name}";
        for (path, method, id, response) in [
            ("/version/", "get", "getCodeVersion", "Info"),
            ("/api/v1/watch/pods", "get", "watchCoreV1PodListForAllNamespaces", "WatchEvent"),
            ("/api/v1/nodes", "delete", "deleteCoreV1CollectionNode", "Status"),
            (pod, "delete", "deleteCoreV1NamespacedPod", "Pod"),
            (&format!("{pod}/eviction"), "post", "createCoreV1NamespacedPodEviction", "Eviction"),
            (&format!("{pod}/exec"), "get", "connectCoreV1GetNamespacedPodExec", "string"),
        ] {
            let operation = &document["paths"][path][method];
            assert_eq!(operation["operationId"].text(), id);
            assert!(operation["responses"]["200"]["schema"].to_string().contains(response), "{id}");
        }
    }
}
