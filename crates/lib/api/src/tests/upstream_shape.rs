//! Compares the built-in schemas, field by field, with the source of `k8s-openapi`.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use apimachinery::schema::{self, Field, SchemaOr, Shape};

/// A field as a Rust type without paths, such as `Option<Vec<Container>>`, by its JSON name.
type Fields = BTreeMap<String, String>;

/// Reads the stable types below `dir`, by their OpenAPI names.
fn read_types(dir: &Path, types: &mut BTreeMap<String, Fields>) {
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            read_types(&path, types);
            continue;
        }

        let source = fs::read_to_string(&path).unwrap();
        let name = source
            .lines()
            .next()
            .and_then(|line| line.strip_prefix("// Generated from definition "));
        if let Some(name) = name.filter(|name| {
            name.starts_with("io.k8s.") && name.contains(".v1.") || name.contains(".v2.")
        }) {
            types.insert(name.to_owned(), read_fields(&source));
        }
    }
}

fn read_fields(source: &str) -> Fields {
    let module_path = regex::Regex::new(r"\w+::").unwrap();
    let lines = || source.lines().map(str::trim);
    let keys = lines().filter_map(|line| line.strip_prefix('"')?.split_once(r#"" => Field::Key_"#));

    keys.filter_map(|(json_name, rust_name)| {
        let declaration = format!("pub {}: ", rust_name.trim_end_matches(','));
        let ty = lines().find_map(|line| line.strip_prefix(&declaration))?;
        Some((
            json_name.to_owned(),
            module_path.replace_all(ty.trim_end_matches(','), "").into_owned(),
        ))
    })
    .collect()
}

/// Returns the type that `k8s-openapi` gives a value of the field.
fn rust_type(field: &Field) -> String {
    let name = match &field.shape {
        Shape::List(item) => return format!("Vec<{}>", rust_type(item)),
        Shape::Map(item) => return format!("BTreeMap<String, {}>", rust_type(item)),
        Shape::Object(ty) => ty.short_name(),
        Shape::String | Shape::Duration => "String",
        Shape::Bool => "bool",
        Shape::Int32 => "i32",
        Shape::Int64 => "i64",
        Shape::Float | Shape::Number => "f64",
        Shape::Bytes => "ByteString",
        Shape::Time => "Time",
        Shape::MicroTime => "MicroTime",
        Shape::Quantity => "Quantity",
        Shape::IntOrString => "IntOrString",
        Shape::RawObject if field.name == "fieldsV1" => "FieldsV1",
        Shape::RawObject => "RawExtension",
        Shape::Json => "JSON",
        Shape::SchemaOr(SchemaOr::Array) => "JSONSchemaPropsOrArray",
        Shape::SchemaOr(SchemaOr::Bool) => "JSONSchemaPropsOrBool",
        Shape::SchemaOr(SchemaOr::StringArray) => "JSONSchemaPropsOrStringArray",
    };
    name.to_owned()
}

/// Removes the wrappers that say nothing about JSON. Lists and maps are optional even if they are required.
fn unwrap(ty: &str) -> &str {
    let inner =
        ["Option<", "Box<"].iter().find_map(|wrapper| ty.strip_prefix(wrapper)?.strip_suffix('>'));
    inner.map_or(ty, unwrap)
}

#[test]
fn schemas_have_the_fields_and_types_of_upstream() {
    let mut upstream = BTreeMap::new();
    read_types(Path::new(env!("K8S_OPENAPI_MODULE")), &mut upstream);
    upstream.retain(|_, fields| !fields.is_empty());
    assert!(upstream.len() > 400, "only {} types were read", upstream.len());

    let mut differences = Vec::new();
    for (name, mut expected) in upstream {
        let Some(ty) = schema::find_type(&name) else {
            differences.push(format!("{name} is missing"));
            continue;
        };

        for field in ty.fields.iter() {
            let theirs = expected.remove(&*field.name);
            let is_type_meta = theirs.is_none() && matches!(&*field.name, "apiVersion" | "kind");
            let ours = rust_type(field);
            if !is_type_meta && theirs.as_deref().map(unwrap) != Some(&ours) {
                differences
                    .push(format!("{name}.{} is {ours}, and upstream has {theirs:?}", field.name));
            }
        }
        differences.extend(expected.keys().map(|field| format!("{name}.{field} is missing")));
    }
    assert!(differences.is_empty(), "{differences:#?}");
}
