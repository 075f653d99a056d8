//! Compares two versions of an object as YAML, without showing the values of Secrets.

use std::time::Duration;

use apimachinery::history::tracked;
use apimachinery::meta;
use apimachinery::value::Value;
use similar::{ChangeTag, TextDiff};

const CONTEXT_LINES: usize = 3;

/// After this time, the diff algorithm settles for a result that is not minimal.
const TIMEOUT: Duration = Duration::from_secs(1);

/// The maps of a Secret that are hidden. Tools copy the whole manifest into annotations.
const SECRET_MAPS: [&[&str]; 2] = [&["data"], &["metadata", "annotations"]];

/// The differences between two texts.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Diff {
    /// Runs of changed lines with the lines around them. Empty if the texts are equal.
    pub hunks: Vec<Vec<DiffLine>>,
}

/// One line of a [`Diff`], without its line break.
#[derive(Debug, PartialEq, Eq)]
pub enum DiffLine {
    /// Only the first text has it.
    Removed(String),
    /// Only the second text has it.
    Added(String),
    /// Both texts have it.
    Context(String),
}

impl Diff {
    /// Compares two texts by lines.
    pub fn of_texts(before: &str, after: &str) -> Self {
        let diff = TextDiff::configure().timeout(TIMEOUT).diff_lines(before, after);
        let to_line = |change: similar::Change<&str>| {
            let text = change.value().trim_end_matches('\n').to_owned();
            match change.tag() {
                ChangeTag::Delete => DiffLine::Removed(text),
                ChangeTag::Insert => DiffLine::Added(text),
                ChangeTag::Equal => DiffLine::Context(text),
            }
        };

        let groups = diff.grouped_ops(CONTEXT_LINES);
        let hunks = groups.iter().map(|group| {
            group.iter().flat_map(|operation| diff.iter_changes(operation)).map(to_line).collect()
        });
        Self { hunks: hunks.collect() }
    }

    /// Compares the content, labels and annotations of two objects. `Null` is an absent object.
    pub fn between(before: &Value, after: &Value) -> Self {
        Self::of_texts(&to_yaml(before, &Value::Null), &to_yaml(after, before))
    }
}

/// Renders an object. The hidden values of a Secret say whether they differ from `earlier`.
fn to_yaml(object: &Value, earlier: &Value) -> String {
    if object.is_null() {
        return String::new();
    }

    let mut shown = tracked(object);
    for path in SECRET_MAPS.into_iter().filter(|_| meta::type_meta(object) == ("v1", "Secret")) {
        let Some(map) = shown.at_mut(path).and_then(Value::as_object_mut) else { continue };

        for (key, value) in map.iter_mut() {
            let old = earlier.at(path).and_then(|map| map.get(key));
            let is_changed = old.is_some_and(|old| old != value);
            *value = if is_changed { "(hidden, changed)" } else { "(hidden)" }.into();
        }
    }

    shown.set_at(&["metadata", "name"], meta::name(object));
    meta::metadata_mut(&mut shown).make_object().retain(|_, value| !value.is_empty());
    String::from_utf8_lossy(&apimachinery::codec::yaml::encode(&shown)).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secret_diff_names_the_changed_key_and_no_value() {
        let secret = |password: &str| {
            apimachinery::json!({
                "apiVersion": "v1", "kind": "Secret",
                "metadata": {"name": "db", "annotations": {"original": password}},
                "data": {"password": password, "user": "c2FtZQ=="},
            })
        };

        let diff = Diff::between(&secret("b2xk"), &secret("bmV3"));

        let text = format!("{diff:?}");
        assert!(["b2xk", "bmV3", "c2FtZQ"].iter().all(|value| !text.contains(value)), "{text}");
        let lines = &diff.hunks[0];
        assert!(lines.contains(&DiffLine::Added(r#"  password: "(hidden, changed)""#.into())));
        assert!(lines.contains(&DiffLine::Context(r#"  user: "(hidden)""#.into())));
    }
}
