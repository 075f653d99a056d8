//! Protobuf round trips of every built-in kind, and a generator of fully populated objects.

mod upstream_shape;

use apimachinery::codec::protobuf::{decode, decode_envelope, encode};
use apimachinery::json;
use apimachinery::schema::{self, SchemaOr, Shape};
use apimachinery::value::Value;

#[test]
fn zero_values_are_dropped_from_nested_schemas() {
    let mut props =
        json!({"items": {"format": "", "minimum": 0, "additionalProperties": {"nullable": false}}});
    apimachinery::canonical::canonicalize(
        &mut props,
        schema::find_type(
            "io.k8s.apiextensions-apiserver.pkg.apis.apiextensions.v1.JSONSchemaProps",
        )
        .unwrap(),
    );

    assert_eq!(props, json!({"items": {"minimum": 0, "additionalProperties": {}}}));
}

/// Returns a sample value with every field populated, down to `depth` levels.
fn populated_value(shape: &Shape, depth: usize) -> Option<Value> {
    Some(match shape {
        Shape::String => Value::from("text"),
        Shape::Bool => Value::Bool(true),
        Shape::Int32 => Value::Int(-7),
        Shape::Int64 => Value::Int(1 << 40),
        Shape::Float | Shape::Number => Value::Float(0.5),
        Shape::Bytes => Value::from("AAEC/w=="),
        Shape::Time => Value::from("2024-01-02T03:04:05Z"),
        Shape::MicroTime => Value::from("2024-01-02T03:04:05.678900Z"),
        Shape::Duration => Value::from("1.5s"),
        Shape::Quantity => Value::from("1500m"),
        Shape::IntOrString => Value::from("25%"),
        Shape::RawObject => json!({"apiVersion": "a/v1", "kind": "K", "x": {"y": [1, "z"]}}),
        Shape::Json => json!({"any": ["thing", 1, true]}),
        Shape::SchemaOr(SchemaOr::Array) => {
            json!([{"type": "string"}, {"items": {"type": "string"}}])
        }
        Shape::SchemaOr(SchemaOr::Bool) => json!({"additionalProperties": false, "title": "A"}),
        Shape::SchemaOr(SchemaOr::StringArray) => json!(["a", "b"]),
        Shape::Object(ty) => {
            // `JSONSchemaProps` is highly recursive, so limit its depth.
            let child_depth = if ty.short_name() == "JSONSchemaProps" { 1 } else { depth };
            return (depth > 0).then(|| populated_object(ty, child_depth.min(depth) - 1));
        }
        Shape::List(item) => Value::Array(vec![populated_value(&item.shape, depth)?]),
        Shape::Map(item) => {
            let mut map = Value::object();
            map.set("key", populated_value(&item.shape, depth)?);
            map
        }
    })
}

/// Returns an object of type `ty` with every field that has a protobuf number populated, down to
/// `depth` levels.
pub(crate) fn populated_object(ty: &schema::Type, depth: usize) -> Value {
    let mut object = Value::object();
    for field in ty.fields.iter().filter(|f| f.numbers.iter().any(|n| *n != 0)) {
        if let Some(field_value) = populated_value(&field.shape, depth) {
            object.set(&field.name, field_value);
        }
    }

    object
}

#[test]
fn every_kind_round_trips_all_fields() {
    let catalog = crate::catalog::Catalog::builtin().with_metrics();
    assert!(catalog.all().len() > 60);

    for resource in catalog.all() {
        let mut object = populated_object(&resource.schema, 9);
        object.set("apiVersion", resource.api_version());
        object.set("kind", resource.kind.as_ref());

        let bytes = encode(&object, &resource.schema);
        let envelope = decode_envelope(&bytes).unwrap();
        assert_eq!(envelope.kind, resource.kind);

        // The envelope carries `apiVersion` and `kind`, so the decoded message lacks them.
        let mut decoded = decode(envelope.raw, &resource.schema).unwrap();
        decoded.set("apiVersion", resource.api_version());
        decoded.set("kind", resource.kind.as_ref());

        let diff = crate::validation::diff(&object, &decoded);
        assert!(decoded == object, "{} {diff:.2000}", resource.kind);
    }
}
