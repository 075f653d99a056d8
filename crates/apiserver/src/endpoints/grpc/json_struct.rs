//! Converts between objects and `google.protobuf.Struct`, which gRPC tools show as plain JSON.

use apimachinery::value::Value;
use prost_types::value::Kind;
use prost_types::{ListValue, Struct};

/// The deepest nesting that is converted. Protobuf parsers accept 100 nested messages, and each
/// JSON object takes three.
const MAX_DEPTH: usize = 30;

/// A `Struct` has only doubles, which hold every integer up to this one.
const MAX_EXACT_INTEGER: u64 = 1 << 53;

/// Converts an object. Returns `None` if it is nested too deeply, or has an integer that a double
/// would round.
pub(super) fn to_struct(object: &Value) -> Option<Struct> {
    to_fields(object, 1)
}

fn to_fields(object: &Value, depth: usize) -> Option<Struct> {
    let fields = object.members().map(|(key, value)| Some((key.into(), to_value(value, depth)?)));
    Some(Struct { fields: fields.collect::<Option<_>>()? })
}

fn to_value(value: &Value, depth: usize) -> Option<prost_types::Value> {
    let kind = match value {
        Value::Null => Kind::NullValue(0),
        Value::Bool(value) => Kind::BoolValue(*value),
        Value::Int(number) if number.unsigned_abs() > MAX_EXACT_INTEGER => return None,
        Value::Int(number) => Kind::NumberValue(*number as f64),
        Value::Float(number) => Kind::NumberValue(*number),
        Value::Str(text) => Kind::StringValue(text.to_string()),
        _ if depth >= MAX_DEPTH => return None,
        Value::Array(items) => {
            let values = items.iter().map(|item| to_value(item, depth + 1));
            Kind::ListValue(ListValue { values: values.collect::<Option<_>>()? })
        }
        Value::Object(_) | Value::Raw(_) => Kind::StructValue(to_fields(value, depth + 1)?),
    };

    Some(prost_types::Value { kind: Some(kind) })
}

/// Converts a client's object, in which whole numbers become integers. Returns `None` if a number
/// is not finite, or so large that the client may have rounded it.
pub(super) fn from_struct(object: Struct) -> Option<Value> {
    let members = object.fields.into_iter().map(|(key, value)| Some((key, from_value(value)?)));
    members.collect::<Option<_>>().map(Value::Object)
}

fn from_value(value: prost_types::Value) -> Option<Value> {
    Some(match value.kind {
        None | Some(Kind::NullValue(_)) => Value::Null,
        Some(Kind::BoolValue(value)) => Value::Bool(value),
        Some(Kind::NumberValue(number)) => from_number(number)?,
        Some(Kind::StringValue(text)) => Value::Str(text.into()),
        Some(Kind::ListValue(list)) => {
            Value::Array(list.values.into_iter().map(from_value).collect::<Option<_>>()?)
        }
        Some(Kind::StructValue(object)) => from_struct(object)?,
    })
}

fn from_number(number: f64) -> Option<Value> {
    let is_exact = number.abs() < MAX_EXACT_INTEGER as f64;
    let is_whole = number.fract() == 0.0;
    is_exact.then(|| if is_whole { Value::Int(number as i64) } else { Value::Float(number) })
}

#[cfg(test)]
mod tests {
    use apimachinery::codec::json;

    use super::*;

    #[test]
    fn objects_survive_the_round_trip() {
        let object = json::parse(br#"{"a":[1,-2.5,null,true,"x",{}],"b":{"c":[]}}"#).unwrap();
        assert_eq!(from_struct(to_struct(&object).unwrap()).unwrap(), object);
    }

    #[test]
    fn numbers_are_never_rounded() {
        assert!(to_struct(&json::parse(br#"{"a":9007199254740993}"#).unwrap()).is_none());
        for number in [f64::NAN, f64::INFINITY, 9_007_199_254_740_993_u64 as f64] {
            assert!(from_number(number).is_none(), "{number}");
        }
    }

    #[test]
    fn deepest_converted_object_can_be_decoded() {
        let nested = |depth: usize| {
            let text = format!("{}1{}", r#"{"a":"#.repeat(depth), "}".repeat(depth));
            to_struct(&json::parse(text.as_bytes()).unwrap())
        };
        assert!(nested(MAX_DEPTH + 1).is_none());

        let object = wire::apiserver::Object {
            value: nested(MAX_DEPTH).map(Box::new),
            ..Default::default()
        };
        let chunk = wire::apiserver::ListChunk { items: vec![object], ..Default::default() };
        let encoded = prost::Message::encode_to_vec(&chunk);
        assert_eq!(prost::Message::decode(&*encoded), Ok(chunk));
    }
}
