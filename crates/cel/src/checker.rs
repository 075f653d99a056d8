//! The types of an expression, as far as they can be told without values: an operator that fits neither side, or a field that
//! no object has, is found when a rule is written and not when it is needed.
//!
//! What cannot be told is `dyn`, which fits everything: this says less than the language's own checker, and never more.

use std::borrow::Cow;
use std::fmt;

use crate::escaping::escaped;
use crate::parser::{Expr, Kind, Loop, Member, Op, at};
use crate::{Program, Result, Val};
use apimachinery::schema::{self, Shape};
use apimachinery::value::Value;

const TIME: Type<'_> = Type::Plain("timestamp");
const DURATION: Type<'_> = Type::Plain("duration");
const BOOL: Type<'_> = Type::Plain("bool");
const INT: Type<'_> = Type::Plain("int");
const TEXT: Type<'_> = Type::Plain("string");

/// Functions of strings, and what they give.
const OF_TEXT: &[(&str, Type<'_>)] = &[
    ("charAt", TEXT),
    ("endsWith", BOOL),
    ("lowerAscii", TEXT),
    ("matches", BOOL),
    ("replace", TEXT),
    ("startsWith", BOOL),
    ("substring", TEXT),
    ("trim", TEXT),
    ("upperAscii", TEXT),
];

/// What an expression gives, or a variable holds.
#[derive(Clone, Debug)]
pub enum Type<'s> {
    /// `dyn`: whatever it is, it fits.
    Any,
    /// One without parts, by its name.
    Plain(&'static str),
    /// A list, and what is in it.
    List(Box<Type<'s>>),
    /// A map from strings, and what is in it.
    Map(Box<Type<'s>>),
    /// An object of a custom resource, by its schema.
    Custom(&'s Value),
    /// An object of a built-in type.
    Built(&'s schema::Type),
}

impl fmt::Display for Type<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Any => f.write_str("dyn"),
            Self::Plain(name) => f.write_str(name),
            Self::List(of) => write!(f, "list({of})"),
            Self::Map(of) => write!(f, "map(string, {of})"),
            Self::Custom(_) | Self::Built(_) => f.write_str("object"),
        }
    }
}

impl<'s> Type<'s> {
    /// That of what a custom resource's schema describes.
    #[must_use]
    pub fn custom(s: &'s Value) -> Self {
        match (s["type"].text(), s["format"].text()) {
            _ if s["x-kubernetes-int-or-string"].as_bool() == Some(true) => Self::Any,
            ("string", "date" | "date-time") => TIME,
            ("string", "duration") => DURATION,
            ("string", "byte") => Self::Any,
            ("string", _) => TEXT,
            ("boolean", _) => BOOL,
            ("integer", _) => INT,
            ("number", _) => Self::Plain("double"),
            ("array", _) => Self::List(Self::custom(&s["items"]).into()),
            ("object", _) => match &s["additionalProperties"] {
                rest @ Value::Object(_) => Self::Map(Self::custom(rest).into()),
                _ => Self::Custom(s),
            },
            _ => Self::Any,
        }
    }

    fn built(shape: &'s Shape) -> Self {
        match shape {
            Shape::String | Shape::Quantity => TEXT,
            Shape::Bool => BOOL,
            Shape::Int32 | Shape::Int64 => INT,
            Shape::Float => Self::Plain("double"),
            Shape::Time | Shape::MicroTime => TIME,
            Shape::Object(of) => Self::Built(of),
            Shape::List(of) => Self::List(Self::built(&of.shape).into()),
            Shape::Map(of) => Self::Map(Self::built(&of.shape).into()),
            _ => Self::Any,
        }
    }

    /// That of a part with this name; none where there is no such part.
    fn field(&self, name: &str) -> Option<Self> {
        match self {
            Self::Any => Some(Self::Any),
            Self::Map(of) => Some((**of).clone()),
            Self::Custom(s) => {
                let mut known = s["properties"].members();
                let known = known.find(|(key, _)| escaped(key) == name || *key == name);
                match (known, name) {
                    (Some((_, s)), _) => Some(Self::custom(s)),
                    (None, "apiVersion" | "kind") => Some(TEXT),
                    (None, "metadata") => Some(Self::Any),
                    _ => None,
                }
            }
            Self::Built(of) if of.preserve_unknown => Some(Self::Any),
            Self::Built(of) => {
                // A word of the language has another name where it is a field.
                let own = name.strip_prefix("__").and_then(|name| name.strip_suffix("__"));
                of.field(own.unwrap_or(name)).map(|field| Self::built(&field.shape))
            }
            _ => None,
        }
    }

    fn fits(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Any | Self::Plain("null"), _) | (_, Self::Any | Self::Plain("null")) => true,
            (Self::Plain(a), Self::Plain(b)) => a == b,
            (Self::List(a), Self::List(b)) | (Self::Map(a), Self::Map(b)) => a.fits(b),
            (Self::Plain(_) | Self::List(_), _) | (_, Self::Plain(_) | Self::List(_)) => false,
            _ => true,
        }
    }

    fn is_number(&self) -> bool {
        matches!(self, Self::Plain("int" | "uint" | "double"))
    }

    /// That of several values.
    fn common(types: impl IntoIterator<Item = Self>) -> Self {
        let mut types = types.into_iter();
        let Some(first) = types.next() else { return Self::Any };
        if types.all(|other| first.fits(&other)) { first } else { Self::Any }
    }
}

impl Program {
    /// The type of the expression's value, with variables of these types. `text` is the expression, for errors to point at.
    ///
    /// # Errors
    /// The first operator, function or field that fits no value of its type.
    pub fn type_of<'s>(&self, text: &str, variables: &[(&str, Type<'s>)]) -> Result<Type<'s>> {
        let names = variables.iter().map(|(name, of)| ((*name).into(), of.clone())).collect();
        Checker { text, names }.of(&self.0)
    }
}

struct Checker<'a, 's> {
    text: &'a str,
    names: Vec<(Cow<'a, str>, Type<'s>)>,
}

impl<'a, 's> Checker<'a, 's> {
    fn of(&mut self, expr: &'a Expr) -> Result<Type<'s>> {
        Ok(match expr {
            Expr::Value(val) => literal(val),
            Expr::Name(name) => {
                let known = self.names.iter().rev().find(|(known, _)| *known == **name);
                known.map_or(Type::Any, |(_, of)| of.clone())
            }
            Expr::Member(of, members) => {
                let mut of = self.of(of)?;
                for member in members {
                    of = self.member(&of, member)?;
                }
                of
            }
            Expr::Has { of, name, at } => {
                let of = self.of(of)?;
                self.field(&of, name, *at)?;
                BOOL
            }
            Expr::Call { name, args } => {
                self.all(args)?;
                match &**name {
                    "size" | "int" => INT,
                    "string" => TEXT,
                    "bool" | "matches" => BOOL,
                    "double" => Type::Plain("double"),
                    _ => Type::Any,
                }
            }
            Expr::Unary(sign, of) => {
                let of = self.of(of)?;
                if *sign == '!' { BOOL } else { of }
            }
            Expr::Logic(_, sides) => {
                self.all(sides)?;
                BOOL
            }
            Expr::Chain(first, rest) => {
                let mut left = self.of(first)?;
                for (place, op, right) in rest {
                    let right = self.of(right)?;
                    left = match operator(*op, &left, &right) {
                        Some(result) => result,
                        None => return self.no_overload(*place, sign(*op), &[left, right]),
                    };
                }
                left
            }
            Expr::Choice(choices, last) => {
                let mut results = vec![self.of(last)?];
                for [test, one] in choices {
                    self.of(test)?;
                    results.push(self.of(one)?);
                }
                Type::common(results)
            }
            Expr::List(items) => Type::List(Type::common(self.all(items)?).into()),
            Expr::Map(entries) => {
                for (key, _) in entries {
                    self.of(key)?;
                }
                let values = entries.iter().map(|(_, value)| self.of(value));
                Type::Map(Type::common(values.collect::<Result<Vec<_>>>()?).into())
            }
            Expr::Bind { name, value, body } => {
                let value = self.of(value)?;
                self.with(name, value, |checker| checker.of(body))?
            }
        })
    }

    fn all(&mut self, exprs: &'a [Expr]) -> Result<Vec<Type<'s>>> {
        exprs.iter().map(|expr| self.of(expr)).collect()
    }

    fn with<T>(&mut self, name: &'a str, of: Type<'s>, then: impl FnOnce(&mut Self) -> T) -> T {
        self.names.push((name.into(), of));
        let result = then(self);
        self.names.pop();
        result
    }

    fn field(&self, of: &Type<'s>, name: &str, place: usize) -> Result<Type<'s>> {
        match (of.field(name), of) {
            (Some(found), _) => Ok(found),
            (None, Type::Custom(_) | Type::Built(_)) => {
                at(self.text, place, &format!("undefined field '{name}'"))
            }
            _ => at(self.text, place, &format!("type '{of}' does not support field selection")),
        }
    }

    fn member(&mut self, of: &Type<'s>, member: &'a Member) -> Result<Type<'s>> {
        match member {
            Member::Field { maybe: true, .. } => Ok(Type::Any),
            Member::Field { name, at, .. } => self.field(of, name, *at),
            Member::Item { key, maybe } => {
                self.of(key)?;
                Ok(match of {
                    Type::List(of) | Type::Map(of) if !maybe => (**of).clone(),
                    _ => Type::Any,
                })
            }
            Member::Call { name, args, at } => {
                let args = self.all(args)?;
                match OF_TEXT.iter().find(|(known, _)| **known == **name) {
                    Some(_) if !of.fits(&TEXT) => {
                        let args: Vec<String> = args.iter().map(Type::to_string).collect();
                        let why = format!(
                            "found no matching overload for '{name}' applied to '{of}.({})'",
                            args.join(", ")
                        );
                        crate::parser::at(self.text, *at, &why)
                    }
                    Some((_, result)) => Ok(result.clone()),
                    None if **name == *"size" => Ok(INT),
                    None => Ok(Type::Any),
                }
            }
            Member::Loop(each) => self.each(of, each),
        }
    }

    fn each(&mut self, over: &Type<'s>, each: &'a Loop) -> Result<Type<'s>> {
        let (key, value) = match over {
            _ if matches!(each.kind, Kind::Maybe(_)) => (Type::Any, Type::Any),
            Type::List(of) => (INT, (**of).clone()),
            Type::Map(of) => (TEXT, (**of).clone()),
            _ => (Type::Any, Type::Any),
        };
        let item = if matches!(over, Type::Map(_)) { &key } else { &value }.clone();
        let outer = self.names.len();
        match &each.second {
            Some(second) => {
                self.names.extend([((&*each.name).into(), key), ((&**second).into(), value)]);
            }
            None => self.names.push(((&*each.name).into(), item.clone())),
        }
        each.test.iter().try_for_each(|test| self.of(test).map(drop))?;
        let made = each.item.as_ref().map_or(Ok(item), |item| self.of(item))?;
        self.names.truncate(outer);
        Ok(match each.kind {
            Kind::Each => Type::List(made.into()),
            Kind::Sorted => over.clone(),
            Kind::Keyed | Kind::Merged | Kind::Maybe(_) => Type::Any,
            Kind::All | Kind::Exists | Kind::ExistsOne => BOOL,
        })
    }

    fn no_overload<T>(&self, place: usize, name: &str, of: &[Type<'s>]) -> Result<T> {
        let of: Vec<String> = of.iter().map(Type::to_string).collect();
        let of = of.join(", ");
        at(
            self.text,
            place,
            &format!("found no matching overload for '{name}' applied to '({of})'"),
        )
    }
}

fn literal<'s>(val: &Val) -> Type<'s> {
    match val {
        Val::Null => Type::Plain("null"),
        Val::Bool(_)
        | Val::Int(_)
        | Val::Uint(_)
        | Val::Double(_)
        | Val::Text(_)
        | Val::Bytes(_) => Type::Plain(val.kind()),
        _ => Type::Any,
    }
}

/// What an operator gives for these two; none where it takes no such two.
fn operator<'s>(op: Op, a: &Type<'s>, b: &Type<'s>) -> Option<Type<'s>> {
    let numbers = a.is_number() && b.is_number();
    let both = |name: &'static str| [a, b].iter().all(|of| of.fits(&Type::Plain(name)));
    let any = matches!(a, Type::Any) || matches!(b, Type::Any);
    let result = |fits: bool, result: Type<'s>| fits.then_some(result);
    match op {
        Op::Equal | Op::NotEqual => result(a.fits(b), BOOL),
        Op::In => match b {
            Type::List(of) => result(a.fits(of), BOOL),
            Type::Any | Type::Map(_) => Some(BOOL),
            _ => None,
        },
        Op::Less | Op::LessOrEqual | Op::Greater | Op::GreaterOrEqual => {
            let plain = matches!((a, b), (Type::Plain(_), Type::Plain(_)));
            result(any || numbers || (plain && a.fits(b)), BOOL)
        }
        _ if any => Some(Type::Any),
        Op::Plus if both("duration") => Some(DURATION),
        Op::Plus if both("string") || both("bytes") => Some(a.clone()),
        Op::Plus | Op::Minus if matches!(a, Type::Plain("timestamp" | "duration")) => {
            result(matches!(b, Type::Plain("timestamp" | "duration")), Type::Any)
        }
        Op::Plus if matches!((a, b), (Type::List(_), Type::List(_))) => {
            Some(if a.fits(b) { a.clone() } else { Type::List(Type::Any.into()) })
        }
        _ => result(numbers && a.fits(b), a.clone()),
    }
}

/// An operator as the language's errors name it.
fn sign(op: Op) -> &'static str {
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
        Op::Plus => "_+_",
        Op::Minus => "_-_",
        Op::Times => "_*_",
        Op::Over => "_/_",
        Op::Modulo => "_%_",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use apimachinery::json;

    fn found(text: &str) -> String {
        let schema = json!({"type": "object", "properties": {
            "n": {"type": "integer"}, "d": {"type": "number"}, "s": {"type": "string"}, "b": {"type": "boolean"},
            "l": {"type": "array", "items": {"type": "object", "properties": {"x": {"type": "string"}}}},
            "m": {"type": "object", "additionalProperties": {"type": "integer"}},
            "t": {"type": "string", "format": "date-time"}, "any": {"x-kubernetes-int-or-string": true},
        }});
        let pod = Type::Built(schema::find("io.k8s.api.core.v1.Pod").unwrap());
        let program = Program::compile(text, &["self", "pod"]).unwrap();
        match program.type_of(text, &[("self", Type::custom(&schema)), ("pod", pod)]) {
            Ok(of) => of.to_string(),
            Err(error) => error.to_string().lines().next().unwrap_or_default().to_owned(),
        }
    }

    #[test]
    fn types_are_told_where_they_can_be() {
        for (text, wanted) in [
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
            assert_eq!(found(text), wanted, "{text}");
        }
    }

    #[test]
    fn what_never_fits_is_found_where_it_stands() {
        let overload = |at: usize, name: &str, of: &str| {
            format!(
                "ERROR: <input>:1:{at}: found no matching overload for '{name}' applied to '{of}'"
            )
        };
        for (text, wanted) in [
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
            assert_eq!(found(text), wanted, "{text}");
        }
    }
}
