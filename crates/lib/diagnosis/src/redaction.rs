//! Keeps what containers have printed out of the findings that are stored and sent elsewhere.
//!
//! Any word of a log can be part of a password, and a rule can take it for a host, a path or a
//! variable. So no rule is trusted: each finished finding is compared with all the output that the
//! rules could see. A word of that stays only if the spec of the failing objects has it too, or if it
//! is one of the fixed words of the rules' own sentences.

use std::collections::HashSet;
use std::sync::LazyLock;

use k8s_openapi::api::core::v1::{Pod, PodStatus};
use serde_json::Value;

use crate::cluster::CachedCluster;
use crate::finding::Finding;
use crate::object::{Object, ObjectRef};

const PLACEHOLDER: &str = "(hidden)";

/// A number with at most this many digits is a count, an exit code or an HTTP status.
const MAX_PLAIN_DIGITS: usize = 3;

/// The reasons of the Events in which a node agent quotes a command of the container.
const OUTPUT_EVENTS: [&str; 4] =
    ["Unhealthy", "ProbeWarning", "FailedPostStartHook", "FailedPreStopHook"];

/// The words of this crate's string literals. See `build.rs`.
static OWN_WORDS: LazyLock<HashSet<&str>> = LazyLock::new(|| {
    words_and_parts(include_str!(concat!(env!("OUT_DIR"), "/literals.txt"))).collect()
});

/// What joins the parts of a name or a path.
const JOINERS: [char; 4] = ['-', '_', '.', '/'];

fn is_separator(character: char) -> bool {
    !character.is_alphanumeric() && !JOINERS.contains(&character)
}

fn parts(word: &str) -> impl Iterator<Item = &str> {
    word.split(JOINERS).filter(|part| !part.is_empty())
}

fn words_and_parts(text: &str) -> impl Iterator<Item = &str> {
    let words = text.split(is_separator).map(|word| word.trim_end_matches('.'));
    words.flat_map(|word| parts(word).chain(word.split('/')).chain([word]))
}

/// Decides which words one finding may have.
struct Redactor<'a> {
    /// In lower case, because rules change the case of a word.
    outputs: Vec<&'a str>,
    /// The words of the specs and names of its objects.
    known: HashSet<String>,
}

impl Redactor<'_> {
    fn is_known(&self, word: &str) -> bool {
        OWN_WORDS.contains(word) || self.known.contains(word)
    }

    fn is_secret(&self, word: &str) -> bool {
        let is_count = word.len() <= MAX_PLAIN_DIGITS && word.bytes().all(|b| b.is_ascii_digit());
        if is_count || self.is_known(word) || parts(word).next().is_none() {
            return false;
        }

        // A rule can cut a word of the output, or join it with others.
        let mut unknown = parts(word).filter(|part| !self.is_known(part)).chain([word]);
        unknown.any(|part| {
            let part = part.to_lowercase();
            self.outputs.iter().any(|output| output.contains(&part))
        })
    }

    fn redact(&self, text: &str) -> String {
        let mut redacted = String::new();
        for piece in text.split_inclusive(is_separator) {
            let word = piece.trim_end_matches(is_separator).trim_end_matches('.');
            redacted += if self.is_secret(word) { PLACEHOLDER } else { word };
            redacted += &piece[word.len()..];
        }
        redacted
    }

    fn is_clean(&self, text: &str) -> bool {
        self.redact(text) == text
    }
}

/// Removes the output of containers from all but the evidence, which is never recorded.
pub(crate) fn redact(cluster: &CachedCluster, findings: &mut [Finding]) {
    let logs = Vec::from_iter(cluster.read_logs().iter().map(|log| log.to_lowercase()));

    for finding in findings {
        let references = finding.path.iter().chain([&finding.root]);
        let objects = Vec::from_iter(references.filter_map(|object| cluster.get(object).found()));
        let pods = objects.iter().filter(|object| object.reference.is::<Pod>());
        let messages = Vec::from_iter(pods.flat_map(|pod| reported_output(cluster, pod)));

        let outputs = Vec::from_iter(logs.iter().chain(&messages).map(String::as_str));
        if outputs.is_empty() {
            continue;
        }

        let mut texts = Vec::new();
        for object in &objects {
            texts.extend(names(&object.reference));
            collect_strings(&object.spec(), &mut texts);
        }

        // Only an object that has existed has a history.
        let root = &finding.root;
        if cluster.get(root).is_missing() && cluster.changes(root).is_some_and(|c| !c.is_empty()) {
            texts.extend(names(root));
        }

        let known = texts.iter().flat_map(|text| words_and_parts(text)).map(str::to_owned);
        apply(&Redactor { outputs, known: known.collect() }, finding);
    }
}

fn apply(redactor: &Redactor, finding: &mut Finding) {
    finding.cause = redactor.redact(&finding.cause);

    for fix in &mut finding.fixes {
        fix.description = redactor.redact(&fix.description);
        fix.command.take_if(|command| !redactor.is_clean(command.as_str()));
        fix.action.take_if(|_| fix.command.is_none());
    }

    let root = &mut finding.root;
    for name in [&mut root.namespace, &mut root.name] {
        if !redactor.is_clean(name) {
            PLACEHOLDER.clone_into(name);
        }
    }
}

fn names(object: &ObjectRef) -> [String; 4] {
    let kind = &object.kind.kind;
    [kind.clone(), kind.to_lowercase(), object.namespace.clone(), object.name.clone()]
}

fn collect_strings(value: &Value, texts: &mut Vec<String>) {
    match value {
        Value::String(text) => texts.push(text.clone()),
        Value::Array(items) => items.iter().for_each(|item| collect_strings(item, texts)),
        Value::Object(fields) => {
            texts.extend(fields.keys().cloned());
            fields.values().for_each(|field| collect_strings(field, texts));
        }
        other => texts.push(other.to_string()),
    }
}

/// Returns a pod's termination messages, and the output of its probes and hooks, in lower case.
fn reported_output(cluster: &CachedCluster, pod: &Object) -> Vec<String> {
    let status: PodStatus = pod.status();
    let containers = [status.init_container_statuses, status.container_statuses];
    let states = containers.into_iter().flatten().flatten().flat_map(|c| [c.state, c.last_state]);
    let exits = states.filter_map(|state| state?.terminated?.message);

    let events = cluster.events(pod).into_iter();
    let quotes = events.filter(|event| OUTPUT_EVENTS.contains(&event.reason.as_str()));
    exits.chain(quotes.map(|event| event.message)).map(|text| text.to_lowercase()).collect()
}
