//! The JSONPath subset used by CRD printer columns, scale paths and selectable fields.

use crate::value::Value;

/// Maximum number of steps in a path.
const MAX_STEPS: usize = 64;

/// A parsed JSONPath expression.
#[derive(Clone, Debug, PartialEq)]
pub struct JsonPath {
    steps: Vec<Step>,
}

#[derive(Clone, Debug, PartialEq)]
enum Step {
    Member(String),
    Index(i64),
    Wildcard,
    /// Selects the list items whose member at `path` satisfies the comparison.
    Filter {
        path: Vec<String>,
        op: Compare,
        value: Value,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Compare {
    Equal,
    NotEqual,
    Exists,
}

/// The text is not a JSONPath that this module supports.
#[derive(Debug, thiserror::Error)]
#[error("unrecognized JSONPath {0:?}")]
pub struct SyntaxError(String);

impl JsonPath {
    /// Parses a path such as `.spec.replicas`, `.status.conditions[?(@.type=="Ready")].status`,
    /// `.a['b.c'][0]` or `.list[*].x`. Enclosing braces are optional.
    pub fn parse(text: &str) -> Result<Self, SyntaxError> {
        let syntax_error = || SyntaxError(text.to_owned());
        let inner = text.strip_prefix('{').and_then(|t| t.strip_suffix('}')).unwrap_or(text);
        let mut rest = inner.strip_prefix('$').unwrap_or(inner);
        let mut steps = Vec::new();

        while !rest.is_empty() {
            if steps.len() >= MAX_STEPS {
                return Err(syntax_error());
            }

            if let Some(after) = rest.strip_prefix('[') {
                let end = bracket_end(after).ok_or_else(syntax_error)?;
                steps.push(parse_bracket(&after[..end]).ok_or_else(syntax_error)?);
                rest = &after[end + 1..];
            } else {
                let after = rest.strip_prefix('.').unwrap_or(rest);
                let (name, next) = split_member(after);
                match name.as_str() {
                    "" if next.starts_with('[') || next.is_empty() => {}
                    "" => return Err(syntax_error()),
                    "*" => steps.push(Step::Wildcard),
                    _ => steps.push(Step::Member(name)),
                }

                if next.len() == rest.len() {
                    return Err(syntax_error());
                }

                rest = next;
            }
        }

        Ok(Self { steps })
    }

    /// Returns all values that the path selects.
    pub fn find<'a>(&self, value: &'a Value) -> Vec<&'a Value> {
        let mut matches = vec![value];
        for step in &self.steps {
            matches = matches.into_iter().flat_map(|v| apply_step(step, v)).collect();
        }
        matches
    }

    /// Returns the field names of a path that has only member steps, so that callers can write to
    /// it. `None` for any other path.
    pub fn field_names(&self) -> Option<Vec<&str>> {
        let is_member = |s: &'_ Step| matches!(s, Step::Member(_));
        if !self.steps.iter().all(is_member) {
            return None;
        }

        let names = self.steps.iter().filter_map(|s| match s {
            Step::Member(n) => Some(n.as_str()),
            _ => None,
        });
        Some(names.collect())
    }
}

/// Splits off a member name, up to `.` or `[`. A backslash escapes the next character.
fn split_member(text: &str) -> (String, &str) {
    let mut name = String::new();
    let mut chars = text.char_indices();
    while let Some((i, c)) = chars.next() {
        match c {
            '.' | '[' => return (name, &text[i..]),
            '\\' => {
                if let Some((_, c)) = chars.next() {
                    name.push(c);
                }
            }
            c => name.push(c),
        }
    }

    (name, "")
}

/// Returns the offset of the closing bracket, skipping quoted and parenthesized text.
fn bracket_end(text: &str) -> Option<usize> {
    let mut quote = None;
    let mut depth = 0_i32;
    for (i, c) in text.char_indices() {
        match (quote, c) {
            (Some(q), c) if c == q => quote = None,
            (Some(_), _) => {}
            (None, '\'' | '"') => quote = Some(c),
            (None, '(') => depth += 1,
            (None, ')') => depth -= 1,
            (None, ']') if depth <= 0 => return Some(i),
            _ => {}
        }
    }

    None
}

fn unquote(text: &str) -> Option<&str> {
    let strip_quotes = |q: char| text.strip_prefix(q).and_then(|t| t.strip_suffix(q));
    strip_quotes('\'').or_else(|| strip_quotes('"'))
}

fn parse_bracket(text: &str) -> Option<Step> {
    let text = text.trim();
    if text == "*" {
        return Some(Step::Wildcard);
    }
    if let Some(name) = unquote(text) {
        return Some(Step::Member(name.to_owned()));
    }
    if let Ok(i) = text.parse() {
        return Some(Step::Index(i));
    }

    let condition = text.strip_prefix("?(")?.strip_suffix(')')?.trim();
    let (left, op, right) = match condition.split_once("==") {
        Some((l, r)) => (l, Compare::Equal, r),
        None => match condition.split_once("!=") {
            Some((l, r)) => (l, Compare::NotEqual, r),
            None => (condition, Compare::Exists, ""),
        },
    };

    let path = left.trim().strip_prefix('@')?;
    let path = path.split('.').filter(|p| !p.is_empty()).map(str::to_owned).collect();
    let right = right.trim();

    let value = match unquote(right) {
        Some(s) => Value::from(s),
        None if right.is_empty() => Value::Null,
        None => crate::codec::json::parse(right.as_bytes()).ok()?,
    };
    Some(Step::Filter { path, op, value })
}

fn apply_step<'a>(step: &Step, v: &'a Value) -> Vec<&'a Value> {
    match (step, v.parsed()) {
        (Step::Member(name), v) => v.get(name).into_iter().collect(),
        (Step::Index(i), Value::Array(a)) => {
            let len = i64::try_from(a.len()).unwrap_or(i64::MAX);
            let i = if *i < 0 { i.saturating_add(len) } else { *i };
            usize::try_from(i).ok().and_then(|i| a.get(i)).into_iter().collect()
        }
        (Step::Wildcard, Value::Array(a)) => a.iter().collect(),
        (Step::Wildcard, Value::Object(m)) => m.values().collect(),
        (Step::Filter { path, op, value }, Value::Array(a)) => {
            let matches_filter = |item: &&Value| {
                let member = path.iter().try_fold(*item, |v, k| v.get(k));
                match op {
                    Compare::Equal => member == Some(value),
                    Compare::NotEqual => member != Some(value),
                    Compare::Exists => member.is_some(),
                }
            };
            a.iter().filter(matches_filter).collect()
        }
        _ => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::json;
    use proptest::prelude::*;

    #[test]
    fn jsonpath_selects_values() {
        let v = json!({"a": {"b.c": [{"t": "x", "v": 1}, {"t": "y", "v": 2}]}});
        for (path, want) in [
            (".a['b.c'][0].v", "[1]"),
            (".a.b\\.c[*].v", "[1,2]"),
            ("{.a['b.c'][?(@.t==\"y\")].v}", "[2]"),
            (".a['b.c'][-1].t", "[\"y\"]"),
            (".nothing.here", "[]"),
        ] {
            let member: Vec<Value> =
                JsonPath::parse(path).unwrap().find(&v).into_iter().cloned().collect();
            assert_eq!(Value::Array(member).to_string(), want, "{path}");
        }

        assert!(JsonPath::parse(".a[").is_err());
    }

    proptest! {
        #[test]
        fn never_panics(text in "[a.\\[\\]'\"?(@)=*{}$0-]{0,16}") {
            if let Ok(p) = JsonPath::parse(&text) {
                p.find(&json!({"a": [{"a": 1}]}));
            }
        }
    }
}
