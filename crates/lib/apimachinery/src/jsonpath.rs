//! The JSONPath dialect of CRD printer columns and `kubectl get -o jsonpath`, which predates RFC 9535
//! and differs from it.
//!
//! Upstream: `k8s.io/client-go/util/jsonpath`.

mod parser;

use crate::value::Value;

/// Maximum length of an expression.
const MAX_EXPRESSION_BYTES: usize = 4096;

/// Maximum number of values that one evaluation visits. Unions and recursive descent can multiply
/// the matches at every step.
const MAX_VISITED_VALUES: usize = 1 << 20;

/// A parsed JSONPath expression.
#[derive(Clone, Debug, PartialEq)]
pub struct JsonPath {
    steps: Vec<Step>,
}

#[derive(Clone, Debug, PartialEq)]
enum Step {
    /// `.name`
    Member(String),
    /// `.*`
    Wildcard,
    /// `..`: the value and its descendants, as far as they have children.
    Descendants,
    /// `[a,b]`: the matches of each subscript in turn.
    Union(Vec<Vec<Step>>),
    Slice(Slice),
    Filter(Filter),
    /// A bare word. It is valid syntax, but cannot be evaluated.
    Identifier,
}

/// `start:end:stride`. Negative bounds count from the end of the list.
#[derive(Clone, Debug, PartialEq)]
struct Slice {
    start: Option<i64>,
    end: Option<i64>,
    stride: Option<i64>,
}

/// The condition in `[?(...)]`.
#[derive(Clone, Debug, PartialEq)]
enum Filter {
    Exists(Operand),
    /// An unknown operator is valid syntax, but cannot be evaluated.
    Compare {
        left: Operand,
        operator: String,
        right: Operand,
    },
}

#[derive(Clone, Debug, PartialEq)]
enum Operand {
    Literal(Value),
    Path(Vec<Step>),
}

/// The text is not a valid JSONPath expression.
#[derive(Debug, thiserror::Error)]
#[error("unrecognized JSONPath {0:?}")]
pub struct SyntaxError(String);

impl JsonPath {
    /// Parses a path such as `.status.conditions[?(@.type=="Ready")].status`, `.labels.a\.b`,
    /// `.list[1:3]['x','y']` or `..name`. Enclosing braces and the first dot are optional.
    pub fn parse(text: &str) -> Result<Self, SyntaxError> {
        let expression = text.strip_prefix('{').unwrap_or(text);
        let dot = if parser::starts_with_word(expression) { "." } else { "" };

        (text.len() <= MAX_EXPRESSION_BYTES)
            .then(|| parser::parse_steps(&format!("{dot}{expression}")))
            .flatten()
            .map(|steps| Self { steps })
            .ok_or_else(|| SyntaxError(text.to_owned()))
    }

    /// Returns all values that the path selects.
    ///
    /// The result is empty if evaluation fails, for example because an index is out of range or a
    /// filter compares different types.
    pub fn find<'a>(&self, value: &'a Value) -> Vec<&'a Value> {
        let mut evaluator = Evaluator { remaining_visits: MAX_VISITED_VALUES };
        evaluator.follow(&self.steps, vec![value]).unwrap_or_default()
    }
}

/// The state of one evaluation. Its methods return `None` if the evaluation fails.
struct Evaluator {
    remaining_visits: usize,
}

impl Evaluator {
    fn follow<'a>(&mut self, steps: &[Step], start: Vec<&'a Value>) -> Option<Vec<&'a Value>> {
        steps.iter().try_fold(start, |values, step| self.apply(step, &values))
    }

    fn apply<'a>(&mut self, step: &Step, values: &[&'a Value]) -> Option<Vec<&'a Value>> {
        self.count_visits(values.len() + 1)?;

        let mut matches = Vec::new();
        match step {
            Step::Member(name) => matches.extend(values.iter().filter_map(|value| value.get(name))),
            Step::Wildcard => {
                for value in values {
                    matches.extend(self.children(value)?);
                }
            }
            Step::Descendants => {
                let mut stack: Vec<_> = values.iter().rev().copied().collect();
                while let Some(value) = stack.pop() {
                    let children = self.children(value)?;
                    matches.extend((!children.is_empty()).then_some(value));
                    stack.extend(children.into_iter().rev());
                }
            }
            Step::Union(branches) => {
                for branch in branches {
                    matches.extend(self.follow(branch, values.to_vec())?);
                }
            }
            Step::Slice(slice) => {
                for list in values.iter().filter(|list| !list.is_null()) {
                    let items = slice.select(list.as_array()?)?;
                    self.count_visits(items.len())?;
                    matches.extend(items);
                }
            }
            Step::Filter(filter) => {
                for list in values {
                    for item in list.as_array()? {
                        matches.extend(self.passes(filter, item)?.then_some(item));
                    }
                }
            }
            Step::Identifier => return None,
        }
        Some(matches)
    }

    fn passes(&mut self, filter: &Filter, item: &Value) -> Option<bool> {
        self.count_visits(1)?;
        match filter {
            Filter::Exists(operand) => {
                Some(self.resolve(operand, item).is_some_and(|matches| !matches.is_empty()))
            }
            Filter::Compare { left, operator, right } => {
                match (&self.resolve(left, item)?[..], &self.resolve(right, item)?[..]) {
                    ([], _) | (_, []) => Some(false),
                    ([left], [right]) => {
                        // Comparing long strings costs more than one visit.
                        self.count_visits(left.text().len() / size_of::<Value>())?;
                        compare(left, operator, right)
                    }
                    _ => None,
                }
            }
        }
    }

    fn resolve<'a>(&mut self, operand: &'a Operand, item: &'a Value) -> Option<Vec<&'a Value>> {
        match operand {
            Operand::Literal(value) => Some(vec![value]),
            Operand::Path(steps) => self.follow(steps, vec![item]),
        }
    }

    fn children<'a>(&mut self, value: &'a Value) -> Option<Vec<&'a Value>> {
        let members = value.members().map(|(_, member)| member);
        let children: Vec<_> = members.chain(value.items()).collect();
        self.count_visits(children.len())?;
        Some(children)
    }

    fn count_visits(&mut self, count: usize) -> Option<()> {
        self.remaining_visits = self.remaining_visits.saturating_sub(count);
        (self.remaining_visits > 0).then_some(())
    }
}

impl Slice {
    fn select<'a>(
        &self,
        items: &'a [Value],
    ) -> Option<impl ExactSizeIterator<Item = &'a Value> + use<'a>> {
        let position = |bound: i64| {
            let distance = usize::try_from(bound.unsigned_abs()).ok()?;
            if bound < 0 { items.len().checked_sub(distance) } else { Some(distance) }
        };

        let start = position(self.start.unwrap_or(0))?;
        let end = self.end.map_or(Some(items.len()), position)?;
        let stride = usize::try_from(self.stride.unwrap_or(1)).ok().filter(|stride| *stride > 0)?;
        Some(items.get(start..end)?.iter().step_by(stride))
    }
}

/// Compares two scalars of the same type. Integers and floats are different types.
fn compare(left: &Value, operator: &str, right: &Value) -> Option<bool> {
    let order = match (left, right) {
        (Value::Str(left), Value::Str(right)) => left.cmp(right),
        (Value::Int(left), Value::Int(right)) => left.cmp(right),
        (Value::Float(left), Value::Float(right)) => left.partial_cmp(right)?,
        (Value::Bool(left), Value::Bool(right)) if matches!(operator, "==" | "!=") => {
            left.cmp(right)
        }
        _ => return None,
    };

    Some(match operator {
        "==" => order.is_eq(),
        "!=" => order.is_ne(),
        "<" => order.is_lt(),
        "<=" => order.is_le(),
        ">" => order.is_gt(),
        ">=" => order.is_ge(),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::json;
    use proptest::prelude::*;

    #[test]
    fn jsonpath_selects_values() {
        let object =
            json!({"a.b": 0, "l": [{"t": "x)", "v": 1}, {"t": "y", "v": 2, "w": 2}, {"v": 3}]});
        for (path, want) in [
            (r".a\.b", "[0]"),
            (r"['a\.b']", "[0]"),
            ("['a.b']", "[]"),
            ("l[*].v", "[1,2,3]"),
            (".l[-1].*", "[3]"),
            (".l[1:].v", "[2,3]"),
            (".l[::2].v", "[1,3]"),
            (".l[0:4].v", "[]"),
            (".l[2, 1]['v','w']", "[3,2,2]"),
            ("..v", "[1,2,3]"),
            (r#"{.l[?(@.t=="x)")].v}"#, "[1]"),
            (".l[?(@.t != 'y')].v", "[1]"),
            (".l[?(@.v>=2)].v", "[2,3]"),
            (".l[?(@.v==@.w)].v", "[2]"),
            (".l[?(@.t)].v", "[1,2]"),
            (".l[?(@.v!='1')].v", "[]"),
            (".nothing.here", "[]"),
        ] {
            let matches = JsonPath::parse(path).unwrap().find(&object);
            assert_eq!(
                Value::Array(matches.into_iter().cloned().collect()).to_string(),
                want,
                "{path}"
            );
        }

        for invalid in [".a[", r#".a["b"]"#, ".a,.b", "....a", ".l[?(@.t=='x' && @.u=='y')]"] {
            assert!(JsonPath::parse(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn jsonpath_evaluation_is_bounded() {
        let nested = (0..40).fold(Value::Int(1), |inner, _| Value::Array(vec![inner]));
        assert!(JsonPath::parse(&"[0,0]".repeat(40)).unwrap().find(&nested).is_empty());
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
