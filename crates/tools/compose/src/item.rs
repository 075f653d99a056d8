//! Typed access to a Compose document. A value of the wrong type is reported and counts as absent.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use crate::load::Project;
use crate::load::document::{Content, Node};
use crate::problem::{Problems, Severity};

/// How similar an unknown key must be to a known one to be called a typo, from 0 to 1.
const MIN_SIMILARITY: f64 = 0.7;

/// A value, with the path by which messages name it, such as `services.web.ports`.
#[derive(Clone)]
pub(crate) struct Item<'a> {
    node: &'a Node,
    path: String,
    pub(crate) problems: &'a Problems,
}

impl<'a> Item<'a> {
    pub(crate) fn root(node: &'a Node, problems: &'a Problems) -> Self {
        Self { node, path: String::new(), problems }
    }

    fn child(&self, key: &str, node: &'a Node) -> Self {
        let path =
            if self.path.is_empty() { key.to_owned() } else { format!("{}.{key}", self.path) };
        Self { node, path, problems: self.problems }
    }

    pub(crate) fn report(&self, severity: Severity, message: impl Display) {
        let subject = if self.path.is_empty() { String::new() } else { format!("{}: ", self.path) };
        self.problems.add(severity, &self.node.location, format!("{subject}{message}"));
    }

    pub(crate) fn warn(&self, message: impl Display) {
        self.report(Severity::Warning, message);
    }

    pub(crate) fn error(&self, message: impl Display) {
        self.report(Severity::Error, message);
    }

    /// Reports an error if `value` is `None`.
    pub(crate) fn expect<T>(&self, value: Option<T>, expected: impl Display) -> Option<T> {
        if value.is_none() {
            self.error(format_args!("expected {expected}"));
        }
        value
    }

    /// Returns whether this has the value of a variable, and so belongs in a Secret.
    pub(crate) fn has_variables(&self) -> bool {
        self.node.has_variables()
    }

    pub(crate) fn is_null(&self) -> bool {
        matches!(self.node.content, Content::Null)
    }

    /// Returns the text of a scalar, or `None` for the long form of a field. It reports nothing.
    pub(crate) fn short_form(&self) -> Option<&'a str> {
        self.node.text()
    }

    pub(crate) fn text(&self) -> Option<&'a str> {
        self.expect(self.node.text(), "a single value")
    }

    /// Returns whether this is a mapping with the key, without marking that as read.
    pub(crate) fn has(&self, key: &str) -> bool {
        self.node.get(key).is_some()
    }

    /// Returns a field of a mapping that is set and not null, without marking it as read.
    pub(crate) fn peek(&self, key: &str) -> Option<Self> {
        self.node.get(key).map(|node| self.child(key, node)).filter(|item| !item.is_null())
    }

    pub(crate) fn boolean(&self) -> Option<bool> {
        let value = match self.text()?.to_ascii_lowercase().as_str() {
            "true" | "yes" | "y" | "on" => Some(true),
            "false" | "no" | "n" | "off" => Some(false),
            _ => None,
        };
        self.expect(value, "true or false")
    }

    pub(crate) fn number<T: FromStr>(&self) -> Option<T> {
        self.expect(self.text()?.parse().ok(), "a number in the valid range")
    }

    /// Parses a duration such as `1m30s`, and rounds it up to seconds.
    pub(crate) fn seconds(&self) -> Option<u32> {
        let duration = apimachinery::time::parse_duration(self.text()?)
            .filter(|duration| !duration.is_negative());
        self.expect(duration, "a duration such as 1m30s")
            .map(|duration| duration.as_secs_f64().ceil() as u32)
    }

    /// Parses a size such as `512m`, and returns it as a Kubernetes quantity.
    pub(crate) fn size(&self) -> Option<String> {
        self.expect(parse_size(self.text()?), "a size such as 512m or 2g")
    }

    /// Resolves a path from the directory of this value's file.
    pub(crate) fn resolve(&self, path: &str) -> PathBuf {
        crate::load::join(&self.node.location.file.base_dir, path)
    }

    pub(crate) fn list(&self) -> Vec<Self> {
        match &self.node.content {
            Content::List(items) => {
                items.iter().map(|node| Self { node, ..self.clone() }).collect()
            }
            _ => self.expect(None, "a list").unwrap_or_default(),
        }
    }

    /// Returns whether this is a mapping. It reports nothing.
    pub(crate) fn is_mapping(&self) -> bool {
        matches!(self.node.content, Content::Map(_))
    }

    /// Returns the entries of a mapping whose keys are the user's own.
    pub(crate) fn entries(&self) -> Vec<(&'a str, Self)> {
        match &self.node.content {
            Content::Map(map) => {
                map.iter().map(|(key, node)| (key.as_str(), self.child(key, node))).collect()
            }
            Content::Null => Vec::new(),
            _ => self.expect(None, "a mapping").unwrap_or_default(),
        }
    }

    /// Opens a mapping whose keys the specification defines.
    pub(crate) fn fields(&self) -> Fields<'a> {
        Fields { item: self.clone(), known: RefCell::default() }
    }
}

impl Project {
    /// Reports an error at `item` if a link takes `path` out of the project.
    pub(crate) fn check_links(&self, path: &Path, item: &Item<'_>) -> Option<()> {
        let Some(message) = self.link_problem(path) else { return Some(()) };
        item.error(message);
        None
    }
}

/// Docker's units are binary, whatever their spelling.
pub(crate) fn parse_size(text: &str) -> Option<String> {
    let text = text.trim().to_ascii_lowercase();
    let (number, unit) = text.split_at(text.find(char::is_alphabetic).unwrap_or(text.len()));
    let power = ["", "k", "m", "g", "t"]
        .iter()
        .position(|prefix| *prefix == unit.trim_end_matches(['b', 'i']))?;
    let bytes = (number.trim().parse::<f64>().ok().filter(|number| *number >= 0.0)?
        * (1_u64 << (10 * power)) as f64) as u64;

    let units = [(30, "Gi"), (20, "Mi"), (10, "Ki"), (0, "")];
    let (shift, suffix) = units.into_iter().find(|(shift, _)| bytes.trailing_zeros() >= *shift)?;
    Some(format!("{}{suffix}", bytes >> shift))
}

/// A mapping with defined keys. When it is dropped, it reports the keys that were never asked for.
pub(crate) struct Fields<'a> {
    pub(crate) item: Item<'a>,
    known: RefCell<BTreeSet<&'static str>>,
}

impl<'a> Fields<'a> {
    /// Returns a field that is set and not null.
    pub(crate) fn get(&self, key: &'static str) -> Option<Item<'a>> {
        self.known.borrow_mut().insert(key);
        self.item.peek(key)
    }

    pub(crate) fn text(&self, key: &'static str) -> Option<&'a str> {
        self.get(key)?.text()
    }

    /// Like `text`, and reports an error if the field is missing.
    pub(crate) fn required(&self, key: &'static str) -> Option<&'a str> {
        self.item.expect(self.get(key), format_args!("the field {key}"))?.text()
    }

    pub(crate) fn is_true(&self, key: &'static str) -> bool {
        self.get(key).and_then(|item| item.boolean()).unwrap_or(false)
    }

    pub(crate) fn number<T: FromStr>(&self, key: &'static str) -> Option<T> {
        self.get(key)?.number()
    }

    pub(crate) fn seconds(&self, key: &'static str) -> Option<u32> {
        self.get(key)?.seconds()
    }

    pub(crate) fn list(&self, key: &'static str) -> Vec<Item<'a>> {
        self.get(key).map(|item| item.list()).unwrap_or_default()
    }

    pub(crate) fn texts(&self, key: &'static str) -> Vec<&'a str> {
        self.list(key).iter().filter_map(Item::text).collect()
    }

    pub(crate) fn entries(&self, key: &'static str) -> Vec<(&'a str, Item<'a>)> {
        self.get(key).map(|item| item.entries()).unwrap_or_default()
    }

    pub(crate) fn fields(&self, key: &'static str) -> Option<Self> {
        self.get(key).map(|item| item.fields())
    }

    /// Accepts fields that make no difference on a cluster, such as `version`.
    pub(crate) fn accept(&self, keys: &[&'static str]) {
        self.known.borrow_mut().extend(keys);
    }

    /// Reports those of `keys` that are set. `advice` gives the reason or an alternative.
    pub(crate) fn unsupported(&self, severity: Severity, keys: &[&'static str], advice: &str) {
        let verdict =
            if severity == Severity::Error { "is not supported" } else { "has no effect" };
        for field in keys.iter().filter_map(|key| self.get(key)) {
            field.report(severity, format_args!("{verdict}. {advice}"));
        }
    }
}

impl Drop for Fields<'_> {
    fn drop(&mut self) {
        let known = self.known.borrow();
        for (key, field) in self.item.entries() {
            if known.contains(key) || (key.starts_with("x-") && key != "x-ironclad") {
                continue;
            }

            let is_similar =
                |name: &&&str| strsim::normalized_damerau_levenshtein(name, key) >= MIN_SIMILARITY;
            match known.iter().find(is_similar) {
                Some(name) => field.error(format_args!("unknown field. Did you mean {name}?")),
                None => field.error("unknown field. Remove it, or give it the prefix x-"),
            }
        }
    }
}
