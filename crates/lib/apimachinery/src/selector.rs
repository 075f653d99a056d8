//! Label selectors.
//!
//! Upstream: `k8s.io/apimachinery/pkg/labels`.

use crate::error::{ApiError, Result};
use crate::names;
use crate::value::Value;

/// Maximum length of a selector string.
pub const MAX_SELECTOR_BYTES: usize = 256 * 1024;

/// The operator of a label requirement, with its operands.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Op {
    /// The label has one of these values.
    In(Vec<String>),
    /// The label is absent or has none of these values.
    NotIn(Vec<String>),
    /// The label is present.
    Exists,
    /// The label is absent.
    DoesNotExist,
    /// The label is an integer greater than this.
    GreaterThan(i64),
    /// The label is an integer less than this.
    LessThan(i64),
}

/// One requirement on a label.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Requirement {
    /// The label key.
    pub key: String,
    /// The operator and its values.
    pub op: Op,
}

impl Requirement {
    fn matches(&self, value: Option<&str>) -> bool {
        let number = || value.and_then(|v| v.parse::<i64>().ok());
        match &self.op {
            Op::In(list) => value.is_some_and(|v| list.iter().any(|x| x == v)),
            Op::NotIn(list) => value.is_none_or(|v| list.iter().all(|x| x != v)),
            Op::Exists => value.is_some(),
            Op::DoesNotExist => value.is_none(),
            Op::GreaterThan(n) => number().is_some_and(|v| v > *n),
            Op::LessThan(n) => number().is_some_and(|v| v < *n),
        }
    }
}

/// A label selector. It matches if all its requirements do.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct LabelSelector {
    /// The requirements, sorted by key.
    pub requirements: Vec<Requirement>,
    /// Whether the selector matches nothing, as a null `LabelSelector` does.
    pub matches_nothing: bool,
}

impl LabelSelector {
    /// Parses the string form, such as `a=b,c in (d,e),!f`.
    pub fn parse(text: &str) -> Result<Self> {
        if text.len() > MAX_SELECTOR_BYTES {
            return Err(ApiError::bad_request("label selector is too long"));
        }

        let mut parser = Parser { tokens: tokenize(text), pos: 0 };
        let mut requirements = parser.parse_requirements()?;
        requirements.sort_by(|a, b| a.key.cmp(&b.key));
        Ok(Self { requirements, matches_nothing: false })
    }

    /// Converts a `metav1.LabelSelector`. A null selector matches nothing, and an empty one matches
    /// everything.
    pub fn from_object(v: &Value) -> Result<Self> {
        if v.is_null() {
            return Ok(Self { requirements: Vec::new(), matches_nothing: true });
        }

        let mut out = Self::from_map(&v["matchLabels"]);
        for e in v["matchExpressions"].items() {
            let values = || e["values"].items().iter().map(|v| v.text().to_owned()).collect();
            let op = match e["operator"].text() {
                "In" => Op::In(values()),
                "NotIn" => Op::NotIn(values()),
                "Exists" => Op::Exists,
                "DoesNotExist" => Op::DoesNotExist,
                other => {
                    return Err(ApiError::bad_request(format!(
                        "{other:?} is not a valid label selector operator"
                    )));
                }
            };
            out.requirements.push(Requirement { key: e["key"].text().to_owned(), op });
        }

        out.requirements.sort_by(|a, b| a.key.cmp(&b.key));
        Ok(out)
    }

    /// Converts a plain label map, as in Services and ReplicationControllers. An empty map matches
    /// everything.
    pub fn from_map(v: &Value) -> Self {
        let requirements = v
            .members()
            .map(|(k, v)| Requirement { key: k.to_owned(), op: Op::In(vec![v.text().to_owned()]) });
        Self { requirements: requirements.collect(), matches_nothing: false }
    }

    /// Returns whether the labels match. `get` looks up a label by key.
    pub fn matches_with<'a>(&self, get: impl Fn(&str) -> Option<&'a str>) -> bool {
        !self.matches_nothing && self.requirements.iter().all(|r| r.matches(get(&r.key)))
    }

    /// Returns whether the object's labels match.
    pub fn matches(&self, object: &Value) -> bool {
        let labels = &object["metadata"]["labels"];
        self.matches_with(|key| labels.get(key).and_then(Value::as_str))
    }

    /// Returns whether a label map matches.
    pub fn matches_labels(&self, labels: &Value) -> bool {
        self.matches_with(|key| labels.get(key).and_then(Value::as_str))
    }

    /// Returns whether the selector matches everything.
    pub fn is_empty(&self) -> bool {
        self.requirements.is_empty() && !self.matches_nothing
    }
}

impl std::fmt::Display for LabelSelector {
    /// Writes the string form.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        for (i, r) in self.requirements.iter().enumerate() {
            if i > 0 {
                f.write_str(",")?;
            }

            let key = &r.key;
            match &r.op {
                Op::In(v) if v.len() == 1 => write!(f, "{key}={}", v[0])?,
                Op::NotIn(v) if v.len() == 1 => write!(f, "{key}!={}", v[0])?,
                Op::In(v) => write!(f, "{key} in ({})", v.join(","))?,
                Op::NotIn(v) => write!(f, "{key} notin ({})", v.join(","))?,
                Op::Exists => f.write_str(key)?,
                Op::DoesNotExist => write!(f, "!{key}")?,
                Op::GreaterThan(n) => write!(f, "{key}>{n}")?,
                Op::LessThan(n) => write!(f, "{key}<{n}")?,
            }
        }

        Ok(())
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Token<'a> {
    Word(&'a str),
    Symbol(&'a str),
}

fn tokenize(text: &str) -> Vec<Token<'_>> {
    const SYMBOLS: [&str; 10] = ["==", "!=", "=", "!", "(", ")", ",", ">", "<", "\0"];
    let mut out = Vec::new();
    let mut rest = text.trim_start();

    while !rest.is_empty() {
        if let Some(symbol) = SYMBOLS.iter().find(|s| rest.starts_with(**s)) {
            out.push(Token::Symbol(&rest[..symbol.len()]));
            rest = rest[symbol.len()..].trim_start();
            continue;
        }

        let end =
            rest.find(|c: char| c.is_whitespace() || "=!(),<>".contains(c)).unwrap_or(rest.len());
        out.push(Token::Word(&rest[..end.max(1).min(rest.len())]));
        rest = rest[end.max(1).min(rest.len())..].trim_start();
    }

    out
}

struct Parser<'a> {
    tokens: Vec<Token<'a>>,
    pos: usize,
}

impl<'a> Parser<'a> {
    fn peek(&self) -> Option<Token<'a>> {
        self.tokens.get(self.pos).copied()
    }

    fn next(&mut self) -> Option<Token<'a>> {
        let t = self.peek();
        self.pos += 1;
        t
    }

    fn eat(&mut self, symbol: &str) -> bool {
        let matched = self.peek() == Some(Token::Symbol(symbol));
        self.pos += usize::from(matched);
        matched
    }

    fn expected(&self, actual_text: Option<Token<'_>>, expected_tokens: &str) -> ApiError {
        let actual_text = match actual_text {
            Some(Token::Word(w) | Token::Symbol(w)) => w,
            None => "",
        };
        ApiError::BadRequest(format!("found '{actual_text}', expected: {expected_tokens}"))
    }

    fn parse_requirements(&mut self) -> Result<Vec<Requirement>> {
        let mut out = Vec::new();
        if self.peek().is_none() {
            return Ok(out);
        }

        loop {
            match self.peek() {
                Some(Token::Word(_) | Token::Symbol("!")) => {
                    out.push(self.parse_requirement().map_err(|error| {
                        let text = format!("unable to parse requirement: {}", error.message());
                        ApiError::BadRequest(text)
                    })?);
                }
                other => return Err(self.expected(other, "!, identifier, or 'end of string'")),
            }

            match self.next() {
                None => return Ok(out),
                Some(Token::Symbol(",")) => {
                    if !matches!(self.peek(), Some(Token::Word(_) | Token::Symbol("!"))) {
                        return Err(self.expected(self.peek(), "identifier after ','"));
                    }
                }
                other => return Err(self.expected(other, "',' or 'end of string'")),
            }
        }
    }

    fn parse_requirement(&mut self) -> Result<Requirement> {
        let is_negated = self.eat("!");
        let key = match self.next() {
            Some(Token::Word(w)) => w.to_owned(),
            other => return Err(self.expected(other, "identifier")),
        };
        check_key(&key)?;

        if is_negated {
            return Ok(Requirement { key, op: Op::DoesNotExist });
        }

        let op = match self.peek() {
            None | Some(Token::Symbol(",")) => Op::Exists,
            Some(Token::Symbol(symbol @ ("=" | "==" | "!="))) => {
                self.pos += 1;
                let value = self.parse_value(&key)?;
                if symbol == "!=" { Op::NotIn(vec![value]) } else { Op::In(vec![value]) }
            }
            Some(Token::Symbol(symbol @ (">" | "<"))) => {
                self.pos += 1;
                let value = self.parse_value(&key)?;
                let n = value.parse().map_err(|_| {
                    ApiError::BadRequest(format!(
                        "values[0]: Invalid value: {value:?}: for 'Gt', 'Lt' operators, \
                         the value must be an integer"
                    ))
                })?;
                if symbol == ">" { Op::GreaterThan(n) } else { Op::LessThan(n) }
            }
            Some(Token::Word("in")) => {
                self.pos += 1;
                Op::In(self.parse_value_set(&key)?)
            }
            Some(Token::Word("notin")) => {
                self.pos += 1;
                Op::NotIn(self.parse_value_set(&key)?)
            }
            other => {
                return Err(self.expected(other, "in, notin, =, ==, !=, gt, lt"));
            }
        };

        Ok(Requirement { key, op })
    }

    fn parse_value(&mut self, key: &str) -> Result<String> {
        let value = match self.peek() {
            Some(Token::Word(w)) => {
                self.pos += 1;
                w.to_owned()
            }
            None | Some(Token::Symbol(",")) => String::new(),
            other => return Err(self.expected(other, "identifier")),
        };
        check_value(key, 0, &value)?;

        Ok(value)
    }

    fn parse_value_set(&mut self, key: &str) -> Result<Vec<String>> {
        if !self.eat("(") {
            let message = self.expected(self.peek(), "'('").message();
            return Err(ApiError::BadRequest(message.replace(", expected", " expected")));
        }

        let mut out = Vec::new();
        if self.eat(")") {
            out.push(String::new());
            return Ok(out);
        }

        loop {
            match self.peek() {
                Some(Token::Word(w)) => {
                    self.pos += 1;
                    out.push(w.to_owned());
                }
                Some(Token::Symbol("," | ")")) => out.push(String::new()),
                other if out.is_empty() => {
                    return Err(self.expected(other, "',', ')' or identifier"));
                }
                other => return Err(self.expected(other, "',', or identifier")),
            }

            match self.next() {
                Some(Token::Symbol(",")) => {}
                Some(Token::Symbol(")")) => break,
                other => return Err(self.expected(other, "',' or ')'")),
            }
        }

        for (i, v) in out.iter().enumerate() {
            check_value(key, i, v)?;
        }

        out.sort();
        out.dedup();
        Ok(out)
    }
}

fn check_key(key: &str) -> Result<()> {
    let errs = names::validate_qualified_name(key);
    if errs.is_empty() {
        return Ok(());
    }
    Err(ApiError::BadRequest(format!("<nil>: Invalid value: {key:?}: {}", errs.join("; "))))
}

fn check_value(key: &str, i: usize, value: &str) -> Result<()> {
    let errs = names::validate_label_value(value);
    if errs.is_empty() {
        return Ok(());
    }

    Err(ApiError::BadRequest(format!(
        "values[{i}][{key}]: Invalid value: {value:?}: {}",
        errs.join("; ")
    )))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::json;
    use proptest::prelude::*;

    #[test]
    fn label_selectors_match() {
        let labels = json!({"a": "b", "n": "5"});
        for (text, want) in [
            ("a=b", true),
            ("a==b", true),
            ("a!=b", false),
            ("c!=b", true),
            ("a", true),
            ("!a", false),
            ("!c", true),
            ("a in (x,b)", true),
            ("a notin (x,b)", false),
            ("n>4", true),
            ("n<4", false),
            ("a=b,c", false),
            ("", true),
            ("a = b , n", true),
            ("c notin (x)", true),
        ] {
            assert_eq!(LabelSelector::parse(text).unwrap().matches_labels(&labels), want, "{text}");
        }
    }

    #[test]
    fn malformed_label_selectors_are_rejected() {
        for (text, want) in [
            ("(", "found '(', expected: !, identifier, or 'end of string'"),
            ("a,", "found '', expected: identifier after ','"),
            ("a in b", "unable to parse requirement: found 'b' expected: '('"),
            ("a===b", "unable to parse requirement: found '=', expected: identifier"),
            (
                "a>b",
                "unable to parse requirement: values[0]: Invalid value: \"b\": for 'Gt', 'Lt' operators, the value must be an integer",
            ),
        ] {
            assert_eq!(LabelSelector::parse(text).unwrap_err().message(), want);
        }
    }

    proptest! {
        #[test]
        fn never_panics(text in "[a-c=!(),<> \\\\inot]{0,24}") {
            if let Ok(s) = LabelSelector::parse(&text) {
                prop_assert_eq!(LabelSelector::parse(&s.to_string()).unwrap(), s);
            }
        }
    }
}
