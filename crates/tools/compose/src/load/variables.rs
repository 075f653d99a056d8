//! Variables: interpolation, and the format of `.env` and `env_file`.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use crate::problem::{Location, Problems, Reference, Severity, SourceFile};

/// The variables that `${NAME}` refers to.
#[derive(Debug, Clone, Default)]
pub(crate) struct Variables(pub(crate) BTreeMap<String, String>);

/// Splits a variable's name off the start of `text`.
fn split_name(text: &str) -> (&str, &str) {
    let is_end = |(index, c): &(usize, char)| {
        !(c.is_ascii_alphabetic() || *c == '_' || (*index > 0 && c.is_ascii_digit()))
    };
    text.split_at(text.char_indices().find(is_end).map_or(text.len(), |(index, _)| index))
}

/// Splits `text`, which follows a `{`, at the matching `}`.
fn split_braces(text: &str) -> Option<(&str, &str)> {
    let mut depth = 1;
    let end = text.find(|c| {
        depth += i32::from(c == '{') - i32::from(c == '}');
        depth == 0
    })?;
    Some((&text[..end], &text[end + 1..]))
}

/// Splits `text`, which follows a quote, at the closing one, and resolves the escapes.
fn split_quoted(text: &str, quote: char) -> Option<(String, &str)> {
    let mut value = String::new();
    let mut chars = text.chars();

    loop {
        match chars.next()? {
            c if c == quote => return Some((value, chars.as_str())),
            '\\' => match (quote, chars.next()?) {
                ('"', 'n') => value.push('\n'),
                ('"', 'r') => value.push('\r'),
                ('"', 't') => value.push('\t'),
                ('"', '$') => value.push_str("$$"),
                ('"', '\\') => value.push('\\'),
                (_, c) if c == quote => value.push(c),
                (_, c) => value.extend(['\\', c]),
            },
            c => value.push(c),
        }
    }
}

impl Variables {
    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    /// Replaces `$NAME`, `${NAME}`, the forms with `-`, `+` and `?`, and `$$`.
    pub(super) fn interpolate(
        &self,
        mut text: &str,
        location: &Location,
        problems: &Problems,
    ) -> String {
        let mut result = String::new();
        while let Some((before, after)) = text.split_once('$') {
            result.push_str(before);

            let (expression, rest) = match after.strip_prefix('{').map(split_braces) {
                Some(Some(parts)) => parts,
                Some(None) => {
                    problems.error(location, "${ has no closing brace. Write $$ for a dollar sign");
                    return result;
                }
                None => split_name(after),
            };

            if rest.len() == after.len() {
                result.push('$');
                text = after.strip_prefix('$').unwrap_or(after);
            } else {
                result.push_str(&self.evaluate(expression, location, problems));
                text = rest;
            }
        }
        result + text
    }

    /// Evaluates what is between the braces of `${…}`.
    fn evaluate(&self, expression: &str, location: &Location, problems: &Problems) -> String {
        let (name, modifier) = split_name(expression);

        // With a colon, an empty value counts as none.
        let operation = modifier.strip_prefix(':').unwrap_or(modifier);
        let value = self.get(name).filter(|value| !value.is_empty() || operation == modifier);

        problems.references.borrow_mut().insert(Reference {
            name: name.to_owned(),
            is_set: self.get(name).is_some(),
            has_default: operation.starts_with(['-', '+']),
        });

        let (severity, message) = match (operation.split_at_checked(1), value) {
            (Some(("-" | "?", _)), Some(value)) => return value.to_owned(),
            (None, Some(value)) if modifier.is_empty() => return value.to_owned(),
            (Some(("-", text)), None) | (Some(("+", text)), Some(_)) => {
                return self.interpolate(text, location, problems);
            }
            (Some(("+", _)), None) => return String::new(),
            (Some(("?", text)), None) => {
                (Severity::Error, format!("the variable {name} is required: {text}"))
            }
            (None, None) if modifier.is_empty() && !name.is_empty() => (
                Severity::Warning,
                format!("the variable {name} is not set, so it is empty. Set it in .env"),
            ),
            _ => (
                Severity::Error,
                format!("${{{expression}}} is not a valid variable. Write $$ for a dollar sign"),
            ),
        };
        problems.add(severity, location, message);
        String::new()
    }

    /// Reads a file of `NAME=VALUE` lines. A value can refer to these variables, and to earlier lines.
    ///
    /// # Errors
    /// If the file cannot be read.
    pub(crate) fn read_file(
        &self,
        path: &Path,
        name: String,
        problems: &Problems,
    ) -> std::io::Result<Self> {
        let text = apimachinery::text::read_file(path)?.replace("\r\n", "\n");
        let file = Arc::new(SourceFile { name, base_dir: path.to_owned() });
        let mut known = self.clone();
        let mut read = Self::default();
        let mut rest = text.trim_start();

        while !rest.is_empty() {
            let line = text[..text.len() - rest.len()].matches('\n').count() + 1;
            let location = Location { file: file.clone(), line };
            let (entry, after) = known.parse_entry(rest, &location, problems);
            rest = after.split_once('\n').map_or("", |(_, next)| next).trim_start();

            if let Some((name, value)) = entry {
                known
                    .0
                    .insert(name.to_owned(), self.get(name).map_or(value.clone(), str::to_owned));
                read.0.insert(name.to_owned(), value);
            }
        }
        Ok(read)
    }

    /// Parses the entry at the start of `text`. Also returns the text from its last line on.
    fn parse_entry<'a>(
        &self,
        text: &'a str,
        location: &Location,
        problems: &Problems,
    ) -> (Option<(&'a str, String)>, &'a str) {
        let text = text.strip_prefix("export ").unwrap_or(text);
        let (name, rest) = text.split_at(text.find(['=', ':', '\n', '#']).unwrap_or(text.len()));
        let name = name.trim();

        if name.contains(char::is_whitespace) {
            problems.error(location, "expected NAME=VALUE");
            return (None, rest);
        }
        let Some(rest) = rest.strip_prefix(['=', ':']) else {
            return (self.get(name).map(|value| (name, value.to_owned())), rest);
        };

        let trimmed = rest.trim_start_matches([' ', '\t']);
        let Some(quote) = trimmed.chars().next().filter(|c| matches!(c, '"' | '\'')) else {
            let line = rest.split('\n').next().unwrap_or_default();
            let value = line.split(" #").next().unwrap_or_default().trim();
            return (Some((name, self.interpolate(value, location, problems))), rest);
        };

        let Some((value, after)) = split_quoted(&trimmed[1..], quote) else {
            problems.error(location, "the value has no closing quote");
            return (None, "");
        };
        let value = if quote == '"' { self.interpolate(&value, location, problems) } else { value };
        (Some((name, value)), after)
    }
}
