//! Formats the sentences of findings, and finds names that differ by a typo.

use std::fmt::Display;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use crate::object::Labels;

/// Maximum number of items that a sentence lists.
const MAX_LISTED_ITEMS: usize = 6;

/// Maximum length of one cause or piece of evidence. Tenants control most of that text.
const MAX_TEXT_CHARS: usize = 2000;

/// Longer strings are not valid names, and are too expensive to compare.
const MAX_NAME_BYTES: usize = 320;

/// Returns `1 pod` or `2 pods`.
pub(crate) fn count(number: impl Display, noun: &str) -> String {
    match number.to_string().as_str() {
        "1" => format!("1 {noun}"),
        number => format!("{number} {}", plural(noun)),
    }
}

pub(crate) fn plural(noun: &str) -> String {
    match noun.strip_suffix("cy") {
        Some(stem) => format!("{stem}cies"),
        None if noun.ends_with("ss") => format!("{noun}es"),
        None if noun.ends_with('s') => noun.to_owned(),
        None => format!("{noun}s"),
    }
}

/// Returns `a, b and c`, with a count in place of the end of a long list, or `none`.
pub(crate) fn list(items: impl IntoIterator<Item: Display>) -> String {
    let mut items = items.into_iter();
    let mut shown: Vec<_> = items.by_ref().take(MAX_LISTED_ITEMS).map(|i| i.to_string()).collect();
    if let more @ 1.. = items.count() {
        shown.push(format!("{more} more"));
    }

    match shown.as_slice() {
        [] => "none".to_owned(),
        [only] => only.clone(),
        [first @ .., last] => format!("{} and {last}", first.join(", ")),
    }
}

/// Returns `a=b,c=d`.
pub(crate) fn labels(labels: &Labels) -> String {
    labels.iter().map(|(key, value)| format!("{key}={value}")).collect::<Vec<_>>().join(",")
}

/// Returns a selector in the syntax of `kubectl --selector`. Empty if it selects everything.
pub(crate) fn selector(selector: &LabelSelector) -> String {
    let expressions = selector.match_expressions.iter().flatten().map(|requirement| {
        let key = &requirement.key;
        let values = requirement.values.as_deref().unwrap_or_default().join(",");

        match requirement.operator.as_str() {
            "Exists" => key.clone(),
            "DoesNotExist" => format!("!{key}"),
            operator => format!("{key} {} ({values})", operator.to_lowercase()),
        }
    });

    selector.match_labels.iter().map(labels).chain(expressions).collect::<Vec<_>>().join(",")
}

pub(crate) fn int_or_string(value: &IntOrString) -> String {
    match value {
        IntOrString::Int(number) => number.to_string(),
        IntOrString::String(text) => text.clone(),
    }
}

/// Returns the text between the first `start` and the following `end`.
pub(crate) fn between<'a>(text: &'a str, start: &str, end: &str) -> Option<&'a str> {
    let (_, rest) = text.split_once(start)?;
    rest.split_once(end).map(|(middle, _)| middle)
}

/// Returns the first line of a message without its period, for use inside a sentence.
pub(crate) fn clause(message: &str) -> &str {
    message.trim().lines().next().unwrap_or_default().trim_end_matches('.')
}

pub(crate) fn truncate(text: impl Display) -> String {
    let text = text.to_string();
    match text.char_indices().nth(MAX_TEXT_CHARS) {
        Some((end, _)) => format!("{}...", &text[..end]),
        None => text,
    }
}

/// Returns the edit distance of two names, if one is plausibly a mistake for the other: a typo,
/// another case, or an added prefix or suffix.
pub(crate) fn typo_distance(a: &str, b: &str) -> Option<usize> {
    let (short, long) = if a.len() <= b.len() { (a, b) } else { (b, a) };
    if long.len() > MAX_NAME_BYTES {
        return None;
    }

    let short = short.to_lowercase();
    let long = long.to_lowercase();
    let distance = strsim::osa_distance(&short, &long);

    let is_typo = distance <= (long.len() / 3).min(2);
    let is_affix = short.len() >= 3 && (long.starts_with(&short) || long.ends_with(&short));
    (is_typo || is_affix).then_some(distance)
}

/// Returns the candidate that `wanted` is most likely a mistake for.
pub(crate) fn near_miss<'a>(
    wanted: &str,
    candidates: impl IntoIterator<Item = &'a str>,
) -> Option<&'a str> {
    let ranked = candidates.into_iter().filter_map(|c| Some((typo_distance(wanted, c)?, c)));
    ranked.min().map(|(_, candidate)| candidate)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn near_miss_accepts_typos_and_rejects_other_words() {
        let names = ["unready", "web", "db", "PASSWORD", "settings"];

        for (wanted, expected) in [
            ("unraedy", Some("unready")),
            ("wbe", Some("web")),
            ("web-svc", Some("web")),
            ("password", Some("PASSWORD")),
            ("api", None),
            ("ui", None),
        ] {
            assert_eq!(near_miss(wanted, names), expected, "{wanted}");
        }
    }

    #[test]
    fn long_lists_and_texts_are_shortened() {
        assert_eq!(list(1..=3), "1, 2 and 3");
        assert_eq!(list(1..=9), "1, 2, 3, 4, 5, 6 and 3 more");
        assert_eq!(truncate("ä".repeat(9000)).chars().count(), MAX_TEXT_CHARS + 3);
    }
}
