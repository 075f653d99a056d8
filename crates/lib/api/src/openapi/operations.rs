//! Renders routes as the path items of an OpenAPI v2 or v3 document.

use std::collections::BTreeSet;

use collect_btree::CollectBTree as _;

use super::Dialect;
use super::parameters::{self, Location, Parameter};
use super::routes::Route;
use apimachinery::json;
use apimachinery::value::{Map, Value};

/// Renders the routes of one path. The parameters that they all have are listed only once.
pub(super) fn path_item(path: &str, routes: &[Route], dialect: Dialect) -> Value {
    let query = routes.iter().flat_map(|route| route.query.iter().copied());
    let shared: BTreeSet<Parameter> = query
        .filter(|parameter| routes.iter().all(|route| route.query.contains(parameter)))
        .chain(parameters::in_path(path))
        .collect_set();

    let mut item = Value::object();
    set_list(&mut item, "parameters", shared.iter().map(|p| parameter(*p, dialect)));
    for route in routes {
        let own = route.query.iter().copied().filter(|p| !shared.contains(p)).collect_set();
        item.set(route.method, operation(route, &own, dialect));
    }
    item
}

fn operation(route: &Route, parameters: &BTreeSet<Parameter>, dialect: Dialect) -> Value {
    let mut operation = json!({
        "description": route.description, "operationId": route.operation_id, "tags": [route.tag],
    });
    operation.set("responses", responses(route, dialect));
    if !route.action.is_empty() {
        operation.set("x-kubernetes-action", route.action);
        operation.set("x-kubernetes-group-version-kind", route.gvk.clone());
    }

    let mut parameters: Vec<Value> = parameters.iter().map(|p| parameter(*p, dialect)).collect();
    if let Some(schema_name) = &route.request {
        let mut request = body(dialect.reference(schema_name), route.consumes, dialect);
        if route.method != "delete" {
            request.set("required", true);
        }

        if dialect == Dialect::V2 {
            request.set("in", "body");
            request.set("name", "body");
            parameters.insert(0, request);
        } else {
            operation.set("requestBody", request);
        }
    }
    set_list(&mut operation, "parameters", parameters);

    if dialect == Dialect::V2 {
        set_list(&mut operation, "consumes", route.consumes.iter().copied());
        set_list(&mut operation, "produces", route.produces.iter().copied());
        set_list(&mut operation, "schemes", ["https"]);
    }
    operation
}

fn responses(route: &Route, dialect: Dialect) -> Value {
    let schema = match &route.response {
        Some(name) => dialect.reference(name),
        None => json!({"type": "string"}),
    };

    let mut responses = json!({"401": {"description": "Unauthorized"}});
    for (status, description) in [(200, "OK"), (201, "Created"), (202, "Accepted")] {
        if status == 200 || route.other_statuses.contains(&status) {
            let mut response = body(schema.clone(), route.produces, dialect);
            response.set("description", description);
            responses.set(&status.to_string(), response);
        }
    }
    responses
}

/// Describes the body of a request or response.
fn body(schema: Value, media_types: &[&str], dialect: Dialect) -> Value {
    let typed = Value::Object(Map::from_iter([("schema", schema)]));
    if dialect == Dialect::V2 {
        return typed;
    }

    let content: Map = media_types.iter().map(|name| (*name, typed.clone())).collect();
    Value::Object(Map::from_iter([("content", content)]))
}

fn parameter(parameter: Parameter, dialect: Dialect) -> Value {
    let mut out = json!({"type": parameter.value_type(), "uniqueItems": true});
    if dialect == Dialect::V3 {
        out = Value::Object(Map::from_iter([("schema", out)]));
    }

    out.set("name", parameter.name);
    match parameter.location {
        Location::Query => out.set("in", "query"),
        Location::Path => {
            out.set("in", "path");
            out.set("required", true);
        }
    }
    out
}

/// Sets a list unless it is empty. Go clients omit empty lists, so a document that has one would
/// not survive their round trip.
fn set_list(object: &mut Value, key: &str, items: impl IntoIterator<Item = impl Into<Value>>) {
    let items: Vec<Value> = items.into_iter().map(Into::into).collect();
    if !items.is_empty() {
        object.set(key, items);
    }
}
