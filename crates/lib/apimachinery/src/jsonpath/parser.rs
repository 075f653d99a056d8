//! Parses JSONPath expressions. Each function returns `None` on a syntax error.

use super::{Filter, Operand, Slice, Step};
use crate::value::Value;

/// The characters that end a member name, unless they are escaped.
const NAME_TERMINATORS: &str = " \t\r\n.,[]$@{}";

const OPERATOR_CHARACTERS: [char; 4] = ['!', '<', '>', '='];

/// Parses steps up to the end of the text or a closing brace.
pub(super) fn parse_steps(mut rest: &str) -> Option<Vec<Step>> {
    let mut steps = Vec::new();
    loop {
        // `$` and `@` both mean the current value.
        rest = rest.trim_start_matches([' ', '$', '@']);
        if rest.is_empty() || rest.starts_with('}') {
            return Some(steps);
        }

        if let Some(after) = rest.strip_prefix("[?(") {
            let end = filter_end(after)?;
            steps.push(Step::Filter(parse_filter(&after[..end])?));
            rest = after[end..].strip_prefix(")]")?;
        } else if let Some(after) = rest.strip_prefix('[') {
            let (subscripts, after) = after.split_once(']')?;
            let branches = subscripts.split(',').map(|text| parse_subscript(text.trim()));
            steps.push(Step::Union(branches.collect::<Option<_>>()?));
            rest = after;
        } else if let Some(after) = rest.strip_prefix("..") {
            if steps.last() == Some(&Step::Descendants) {
                return None;
            }

            steps.push(Step::Descendants);
            rest = after;
            if starts_with_word(rest) {
                steps.push(take_member(&mut rest));
            }
        } else if let Some(after) = rest.strip_prefix('.') {
            rest = after;
            steps.push(take_member(&mut rest));
        } else if starts_with_word(rest) {
            take_member(&mut rest);
            steps.push(Step::Identifier);
        } else {
            return None;
        }
    }
}

pub(super) fn starts_with_word(text: &str) -> bool {
    text.starts_with(|c: char| c.is_alphanumeric() || c == '_')
}

fn take_member(rest: &mut &str) -> Step {
    let mut is_escaped = false;
    let end = rest.find(|c| {
        let is_end = !is_escaped && NAME_TERMINATORS.contains(c);
        is_escaped = !is_escaped && c == '\\';
        is_end
    });

    let (name, after) = rest.split_at(end.unwrap_or(rest.len()));
    *rest = after;
    if name == "*" { Step::Wildcard } else { Step::Member(name.replace('\\', "")) }
}

/// Parses `'name'`, `*`, `index` or `start:end:stride`.
fn parse_subscript(text: &str) -> Option<Vec<Step>> {
    // As in kubectl, a dot separates members even between quotes.
    if let Some(name) = text.strip_prefix('\'').and_then(|rest| rest.strip_suffix('\'')) {
        return parse_steps(&format!(".{name}"));
    }

    let bounds = if text == "*" { ":" } else { text }.split(':').map(|bound| match bound {
        "" => Some(None),
        number => number.parse::<i64>().ok().map(Some),
    });
    let slice = match bounds.collect::<Option<Vec<_>>>()?[..] {
        [start] => {
            let end = start.unwrap_or(0).checked_add(1).filter(|end| *end != 0);
            Slice { start, end, stride: None }
        }
        [start, end] => Slice { start, end, stride: None },
        [start, end, stride] => Slice { start, end, stride },
        _ => return None,
    };
    Some(vec![Step::Slice(slice)])
}

/// Finds the first closing parenthesis outside quotes. Filters therefore cannot be nested.
fn filter_end(text: &str) -> Option<usize> {
    let mut quote = None;
    let mut previous = ' ';
    text.find(|c| {
        match quote {
            None if matches!(c, '"' | '\'') => quote = Some(c),
            Some(open) if c == open && previous != '\\' => quote = None,
            _ => {}
        }
        previous = c;
        c == ')' && quote.is_none()
    })
}

fn parse_filter(text: &str) -> Option<Filter> {
    let Some(start) = text.find(OPERATOR_CHARACTERS).filter(|start| *start > 0) else {
        return parse_operand(text).map(Filter::Exists);
    };

    let right = text[start..].trim_start_matches(OPERATOR_CHARACTERS);
    Some(Filter::Compare {
        left: parse_operand(&text[..start])?,
        operator: text[start..text.len() - right.len()].to_owned(),
        right: parse_operand(right)?,
    })
}

fn parse_operand(text: &str) -> Option<Operand> {
    let text = text.trim();
    let literal = match text.chars().next() {
        Some(quote @ ('"' | '\'')) => Value::from(unquote(&text[1..], quote)?),
        Some('+' | '-' | '0'..='9') => {
            text.parse().map(Value::Int).or_else(|_| text.parse().map(Value::Float)).ok()?
        }
        _ if matches!(text, "true" | "false") => Value::Bool(text == "true"),
        _ if text.contains("[?(") => return None,
        _ => return parse_steps(text).map(Operand::Path),
    };
    Some(Operand::Literal(literal))
}

/// Decodes the rest of a string literal after its opening quote.
fn unquote(text: &str, quote: char) -> Option<String> {
    let mut content = text.strip_suffix(quote)?.to_owned();
    if quote == '\'' {
        content = content.replace("\\'", "\\u0027").replace('"', "\\\"");
        if content.contains('\'') {
            return None;
        }
    }
    serde_json::from_str(&format!("\"{content}\"")).ok()
}
