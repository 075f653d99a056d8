//! The CEL type checker. It reports mismatched operands and undefined fields when a rule is written
//! instead of when it runs.
//!
//! A type that cannot be inferred is `dyn`, which is compatible with everything. The checker
//! therefore rejects a subset of what cel-go's checker rejects.

use std::borrow::Cow;
use std::fmt;

use crate::ast::{Comprehension, ComprehensionKind, Expr, Member, Op};
use crate::escaping::escape_field_name;
use crate::lexer::error_at;
use crate::{Program, Result, Val};
use apimachinery::schema::{self, Shape};
use apimachinery::value::Value;

const TIMESTAMP: Type<'_> = Type::Primitive("timestamp");
const DURATION: Type<'_> = Type::Primitive("duration");
const BOOL: Type<'_> = Type::Primitive("bool");
const INT: Type<'_> = Type::Primitive("int");
const STRING: Type<'_> = Type::Primitive("string");

/// String member functions and their result types.
const STRING_METHODS: &[(&str, Type<'_>)] = &[
    ("charAt", STRING),
    ("endsWith", BOOL),
    ("lowerAscii", STRING),
    ("matches", BOOL),
    ("replace", STRING),
    ("startsWith", BOOL),
    ("substring", STRING),
    ("trim", STRING),
    ("upperAscii", STRING),
];

/// The static type of an expression or variable.
#[derive(Clone, Debug)]
pub enum Type<'s> {
    /// `dyn`, which is compatible with every type.
    Dyn,
    /// A primitive type, by name.
    Primitive(&'static str),
    /// A list and its element type.
    List(Box<Type<'s>>),
    /// A map with string keys, and its value type.
    Map(Box<Type<'s>>),
    /// An object described by a CRD schema.
    Custom(&'s Value),
    /// An object of a built-in type.
    Builtin(&'s schema::Type),
}

impl fmt::Display for Type<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Dyn => f.write_str("dyn"),
            Self::Primitive(name) => f.write_str(name),
            Self::List(ty) => write!(f, "list({ty})"),
            Self::Map(ty) => write!(f, "map(string, {ty})"),
            Self::Custom(_) | Self::Builtin(_) => f.write_str("object"),
        }
    }
}

impl<'s> Type<'s> {
    /// Returns the CEL type for a CRD schema node.
    #[must_use]
    pub fn from_crd_schema(schema: &'s Value) -> Self {
        match (schema["type"].text(), schema["format"].text()) {
            _ if schema["x-kubernetes-int-or-string"].as_bool() == Some(true) => Self::Dyn,
            ("string", "date" | "date-time") => TIMESTAMP,
            ("string", "duration") => DURATION,
            ("string", "byte") => Self::Dyn,
            ("string", _) => STRING,
            ("boolean", _) => BOOL,
            ("integer", _) => INT,
            ("number", _) => Self::Primitive("double"),
            ("array", _) => Self::List(Self::from_crd_schema(&schema["items"]).into()),
            ("object", _) => match &schema["additionalProperties"] {
                value_schema @ Value::Object(_) => {
                    Self::Map(Self::from_crd_schema(value_schema).into())
                }
                _ => Self::Custom(schema),
            },
            _ => Self::Dyn,
        }
    }

    fn from_shape(shape: &'s Shape) -> Self {
        match shape {
            Shape::String | Shape::Quantity => STRING,
            Shape::Bool => BOOL,
            Shape::Int32 | Shape::Int64 => INT,
            Shape::Float => Self::Primitive("double"),
            Shape::Time | Shape::MicroTime => TIMESTAMP,
            Shape::Object(ty) => Self::Builtin(ty),
            Shape::List(ty) => Self::List(Self::from_shape(&ty.shape).into()),
            Shape::Map(ty) => Self::Map(Self::from_shape(&ty.shape).into()),
            _ => Self::Dyn,
        }
    }

    /// Returns the type of a field, or `None` if there is no such field.
    fn field(&self, name: &str) -> Option<Self> {
        match self {
            Self::Dyn => Some(Self::Dyn),
            Self::Map(ty) => Some((**ty).clone()),
            Self::Custom(schema) => {
                let mut property = schema["properties"].members();
                let property =
                    property.find(|(key, _)| escape_field_name(key) == name || *key == name);
                match (property, name) {
                    (Some((_, schema)), _) => Some(Self::from_crd_schema(schema)),
                    (None, "apiVersion" | "kind") => Some(STRING),
                    (None, "metadata") => Some(Self::Dyn),
                    _ => None,
                }
            }
            Self::Builtin(ty) if ty.preserve_unknown => Some(Self::Dyn),
            Self::Builtin(ty) => {
                // Fields named after CEL reserved words are escaped as `__name__`.
                let unescaped = name.strip_prefix("__").and_then(|name| name.strip_suffix("__"));
                ty.field(unescaped.unwrap_or(name)).map(|field| Self::from_shape(&field.shape))
            }
            _ => None,
        }
    }

    /// Returns whether the two types may describe the same value. `dyn` and `null` are compatible
    /// with everything.
    fn is_compatible_with(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Dyn | Self::Primitive("null"), _) | (_, Self::Dyn | Self::Primitive("null")) => {
                true
            }
            (Self::Primitive(a), Self::Primitive(b)) => a == b,
            (Self::List(a), Self::List(b)) | (Self::Map(a), Self::Map(b)) => {
                a.is_compatible_with(b)
            }
            (Self::Primitive(_) | Self::List(_), _) | (_, Self::Primitive(_) | Self::List(_)) => {
                false
            }
            _ => true,
        }
    }

    fn is_number(&self) -> bool {
        matches!(self, Self::Primitive("int" | "uint" | "double"))
    }

    /// Returns the type shared by all `types`, or `dyn` if they differ.
    fn common_type(types: impl IntoIterator<Item = Self>) -> Self {
        let mut types = types.into_iter();
        let Some(first) = types.next() else { return Self::Dyn };
        if types.all(|other| first.is_compatible_with(&other)) { first } else { Self::Dyn }
    }
}

impl Program {
    /// Type-checks the expression with the given variable types and returns its result type. `text`
    /// is the source, used for error positions.
    ///
    /// # Errors
    ///
    /// Returns the first operator, function or field that does not match its operand types.
    pub fn type_of<'s>(&self, text: &str, variables: &[(&str, Type<'s>)]) -> Result<Type<'s>> {
        let bindings = variables.iter().map(|(name, ty)| ((*name).into(), ty.clone())).collect();
        Checker { text, bindings }.check(&self.0)
    }
}

struct Checker<'a, 's> {
    /// The expression's source, for error positions.
    text: &'a str,
    /// The variables in scope, innermost last.
    bindings: Vec<(Cow<'a, str>, Type<'s>)>,
}

impl<'a, 's> Checker<'a, 's> {
    fn check(&mut self, expr: &'a Expr) -> Result<Type<'s>> {
        Ok(match expr {
            Expr::Literal(val) => literal_type(val),
            Expr::Ident(name) => {
                let binding = self.bindings.iter().rev().find(|(binding, _)| *binding == **name);
                binding.map_or(Type::Dyn, |(_, ty)| ty.clone())
            }
            Expr::Member(ty, members) => {
                let mut ty = self.check(ty)?;
                for member in members {
                    ty = self.check_member(&ty, member)?;
                }
                ty
            }
            Expr::Has { operand: ty, name, offset: at } => {
                let ty = self.check(ty)?;
                self.check_field(&ty, name, *at)?;
                BOOL
            }
            Expr::Call { name, args } => {
                self.check_all(args)?;
                match &**name {
                    "size" | "int" => INT,
                    "string" => STRING,
                    "bool" | "matches" => BOOL,
                    "double" => Type::Primitive("double"),
                    _ => Type::Dyn,
                }
            }
            Expr::Unary(sign, ty) => {
                let ty = self.check(ty)?;
                if *sign == '!' { BOOL } else { ty }
            }
            Expr::Logical(_, operands) => {
                self.check_all(operands)?;
                BOOL
            }
            Expr::BinaryChain(first, rest) => {
                let mut left = self.check(first)?;
                for (offset, op, right) in rest {
                    let right = self.check(right)?;
                    left = match binary_result_type(*op, &left, &right) {
                        Some(result) => result,
                        None => {
                            return self.no_overload(*offset, operator_name(*op), &[left, right]);
                        }
                    };
                }

                left
            }
            Expr::Conditional(branches, last) => {
                let mut results = vec![self.check(last)?];
                for [condition, branch] in branches {
                    self.check(condition)?;
                    results.push(self.check(branch)?);
                }

                Type::common_type(results)
            }
            Expr::List(items) => Type::List(Type::common_type(self.check_all(items)?).into()),
            Expr::Map(entries) => {
                for (key, _) in entries {
                    self.check(key)?;
                }
                let values = entries.iter().map(|(_, value)| self.check(value));
                Type::Map(Type::common_type(values.collect::<Result<Vec<_>>>()?).into())
            }
            Expr::Bind { name, value, body } => {
                let value = self.check(value)?;
                self.with_binding(name, value, |checker| checker.check(body))?
            }
        })
    }

    fn check_all(&mut self, exprs: &'a [Expr]) -> Result<Vec<Type<'s>>> {
        exprs.iter().map(|expr| self.check(expr)).collect()
    }

    fn with_binding<T>(
        &mut self,
        name: &'a str,
        ty: Type<'s>,
        body: impl FnOnce(&mut Self) -> T,
    ) -> T {
        self.bindings.push((name.into(), ty));
        let result = body(self);
        self.bindings.pop();
        result
    }

    fn check_field(&self, ty: &Type<'s>, name: &str, offset: usize) -> Result<Type<'s>> {
        match (ty.field(name), ty) {
            (Some(field_type), _) => Ok(field_type),
            (None, Type::Custom(_) | Type::Builtin(_)) => {
                error_at(self.text, offset, &format!("undefined field '{name}'"))
            }
            _ => error_at(
                self.text,
                offset,
                &format!("type '{ty}' does not support field selection"),
            ),
        }
    }

    fn check_member(&mut self, ty: &Type<'s>, member: &'a Member) -> Result<Type<'s>> {
        match member {
            Member::Field { optional: true, .. } => Ok(Type::Dyn),
            Member::Field { name, offset, .. } => self.check_field(ty, name, *offset),
            Member::Index { key, optional } => {
                self.check(key)?;
                Ok(match ty {
                    Type::List(ty) | Type::Map(ty) if !optional => (**ty).clone(),
                    _ => Type::Dyn,
                })
            }
            Member::Call { name, args, offset } => {
                let args = self.check_all(args)?;
                match STRING_METHODS.iter().find(|(method_name, _)| **method_name == **name) {
                    Some(_) if !ty.is_compatible_with(&STRING) => {
                        let args: Vec<String> = args.iter().map(Type::to_string).collect();
                        let message = format!(
                            "found no matching overload for '{name}' applied to '{ty}.({})'",
                            args.join(", ")
                        );
                        crate::lexer::error_at(self.text, *offset, &message)
                    }
                    Some((_, result)) => Ok(result.clone()),
                    None if **name == *"size" => Ok(INT),
                    None => Ok(Type::Dyn),
                }
            }
            Member::Comprehension(comprehension) => self.check_comprehension(ty, comprehension),
        }
    }

    fn check_comprehension(
        &mut self,
        range: &Type<'s>,
        comprehension: &'a Comprehension,
    ) -> Result<Type<'s>> {
        let (key, value) = match range {
            _ if matches!(comprehension.kind, ComprehensionKind::OptMap(_)) => {
                (Type::Dyn, Type::Dyn)
            }
            Type::List(ty) => (INT, (**ty).clone()),
            Type::Map(ty) => (STRING, (**ty).clone()),
            _ => (Type::Dyn, Type::Dyn),
        };

        // With one iteration variable, a map yields its keys and a list its values.
        let item = if matches!(range, Type::Map(_)) { &key } else { &value }.clone();
        let outer_len = self.bindings.len();
        match &comprehension.value_var {
            Some(value_var) => {
                self.bindings
                    .extend([((&*comprehension.name).into(), key), ((&**value_var).into(), value)]);
            }
            None => self.bindings.push(((&*comprehension.name).into(), item.clone())),
        }

        comprehension.predicate.iter().try_for_each(|condition| self.check(condition).map(drop))?;
        let result_item =
            comprehension.transform.as_ref().map_or(Ok(item), |item| self.check(item))?;
        self.bindings.truncate(outer_len);

        Ok(match comprehension.kind {
            ComprehensionKind::TransformList => Type::List(result_item.into()),
            ComprehensionKind::SortBy => range.clone(),
            ComprehensionKind::TransformMap
            | ComprehensionKind::TransformMapEntry
            | ComprehensionKind::OptMap(_) => Type::Dyn,
            ComprehensionKind::All | ComprehensionKind::Exists | ComprehensionKind::ExistsOne => {
                BOOL
            }
        })
    }

    fn no_overload<T>(&self, offset: usize, name: &str, arg_types: &[Type<'s>]) -> Result<T> {
        let arg_types: Vec<String> = arg_types.iter().map(Type::to_string).collect();
        let arg_types = arg_types.join(", ");
        error_at(
            self.text,
            offset,
            &format!("found no matching overload for '{name}' applied to '({arg_types})'"),
        )
    }
}

fn literal_type<'s>(val: &Val) -> Type<'s> {
    match val {
        Val::Null => Type::Primitive("null"),
        Val::Bool(_)
        | Val::Int(_)
        | Val::Uint(_)
        | Val::Double(_)
        | Val::String(_)
        | Val::Bytes(_) => Type::Primitive(val.type_name()),
        _ => Type::Dyn,
    }
}

/// Returns the result type of a binary operator, or `None` if no overload matches.
fn binary_result_type<'s>(op: Op, a: &Type<'s>, b: &Type<'s>) -> Option<Type<'s>> {
    let both_numbers = a.is_number() && b.is_number();
    let both_are =
        |name: &'static str| [a, b].iter().all(|ty| ty.is_compatible_with(&Type::Primitive(name)));
    let has_dyn = matches!(a, Type::Dyn) || matches!(b, Type::Dyn);
    let result = |ok: bool, result: Type<'s>| ok.then_some(result);

    match op {
        Op::Equal | Op::NotEqual => result(a.is_compatible_with(b), BOOL),
        Op::In => match b {
            Type::List(ty) => result(a.is_compatible_with(ty), BOOL),
            Type::Dyn | Type::Map(_) => Some(BOOL),
            _ => None,
        },
        Op::Less | Op::LessOrEqual | Op::Greater | Op::GreaterOrEqual => {
            let both_primitive = matches!((a, b), (Type::Primitive(_), Type::Primitive(_)));
            result(has_dyn || both_numbers || (both_primitive && a.is_compatible_with(b)), BOOL)
        }
        _ if has_dyn => Some(Type::Dyn),
        Op::Add if both_are("duration") => Some(DURATION),
        Op::Add if both_are("string") || both_are("bytes") => Some(a.clone()),
        Op::Add | Op::Subtract if matches!(a, Type::Primitive("timestamp" | "duration")) => {
            result(matches!(b, Type::Primitive("timestamp" | "duration")), Type::Dyn)
        }
        Op::Add if matches!((a, b), (Type::List(_), Type::List(_))) => {
            Some(if a.is_compatible_with(b) { a.clone() } else { Type::List(Type::Dyn.into()) })
        }
        _ => result(both_numbers && a.is_compatible_with(b), a.clone()),
    }
}

/// Returns the operator's name as CEL error messages print it.
fn operator_name(op: Op) -> &'static str {
    match op {
        Op::Or => "_||_",
        Op::And => "_&&_",
        Op::Less => "_<_",
        Op::LessOrEqual => "_<=_",
        Op::Greater => "_>_",
        Op::GreaterOrEqual => "_>=_",
        Op::Equal => "_==_",
        Op::NotEqual => "_!=_",
        Op::In => "@in",
        Op::Add => "_+_",
        Op::Subtract => "_-_",
        Op::Multiply => "_*_",
        Op::Divide => "_/_",
        Op::Modulo => "_%_",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use apimachinery::json;

    fn infer(text: &str) -> String {
        let schema = json!({"type": "object", "properties": {
            "n": {"type": "integer"}, "d": {"type": "number"}, "s": {"type": "string"}, "b": {"type": "boolean"},
            "l": {"type": "array", "items": {"type": "object", "properties": {"x": {"type": "string"}}}},
            "m": {"type": "object", "additionalProperties": {"type": "integer"}},
            "t": {"type": "string", "format": "date-time"}, "any": {"x-kubernetes-int-or-string": true},
        }});

        let pod = Type::Builtin(schema::find_type("io.k8s.api.core.v1.Pod").unwrap());
        let program = Program::compile(text, &["self", "pod"]).unwrap();
        match program.type_of(text, &[("self", Type::from_crd_schema(&schema)), ("pod", pod)]) {
            Ok(ty) => ty.to_string(),
            Err(error) => error.to_string().lines().next().unwrap_or_default().to_owned(),
        }
    }

    #[test]
    fn checker_infers_result_types() {
        for (text, expected) in [
            ("self.n > 1 && self.d >= 1", "bool"),
            ("self.n + 1", "int"),
            ("self.l.map(i, i.x)", "list(string)"),
            ("self.l.filter(i, i.x == 'a')[0].x + 'b'", "string"),
            ("self.m.all(k, self.m[k] > 0)", "bool"),
            ("self.any == 1 || self.any == 'a'", "bool"),
            ("self.s == null", "bool"),
            ("self.b ? self.n : self.s", "dyn"),
            ("self.t - timestamp('2026-01-01T00:00:00Z')", "dyn"),
            (
                "pod.spec.containers.exists(c, c.image.startsWith('a') && has(c.resources.limits))",
                "bool",
            ),
            ("pod.metadata.labels['a']", "string"),
            ("self.metadata.name.size()", "int"),
        ] {
            assert_eq!(infer(text), expected, "{text}");
        }
    }

    #[test]
    fn checker_reports_type_errors_with_position() {
        let overload = |offset: usize, name: &str, ty: &str| {
            format!(
                "ERROR: <input>:1:{offset}: found no matching overload for '{name}' applied to '{ty}'"
            )
        };

        for (text, expected) in [
            ("self.n > '1'", overload(8, "_>_", "(int, string)")),
            ("'n is ' + self.n", overload(9, "_+_", "(string, int)")),
            ("self.s in [1, 2]", overload(8, "@in", "(string, list(int))")),
            ("self.d == 1", overload(8, "_==_", "(double, int)")),
            ("self.n.startsWith('a')", overload(18, "startsWith", "int.(string)")),
            ("self.none", "ERROR: <input>:1:5: undefined field 'none'".to_owned()),
            ("has(pod.spec.none)", "ERROR: <input>:1:13: undefined field 'none'".to_owned()),
            (
                "self.n.x",
                "ERROR: <input>:1:7: type 'int' does not support field selection".to_owned(),
            ),
        ] {
            assert_eq!(infer(text), expected, "{text}");
        }
    }
}
