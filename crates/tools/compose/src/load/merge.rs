//! Brings the short forms of a service into one shape, and merges overrides into a file.

use std::collections::BTreeMap;

use super::document::{Content, MergeTag, Node};

/// The fields that may be a list of `NAME=VALUE` or of `NAME`, instead of a mapping.
const MAPPINGS: [&[&str]; 10] = [
    &["annotations"],
    &["build", "additional_contexts"],
    &["build", "args"],
    &["build", "labels"],
    &["depends_on"],
    &["deploy", "labels"],
    &["environment"],
    &["labels"],
    &["networks"],
    &["sysctls"],
];

/// The fields that may be one value instead of a list.
const LISTS: [&str; 5] = ["dns", "dns_search", "env_file", "label_file", "tmpfs"];

/// The lists that an override replaces. It extends all others.
const REPLACED_LISTS: [&str; 3] = ["command", "entrypoint", "test"];

/// Turns the short forms of a service into those that can be merged.
pub(super) fn normalize_service(service: &mut Node) {
    if let Some(build) = service.get_mut("build").filter(|build| build.text().is_some()) {
        build.content =
            Content::Map([("context".to_owned(), build.with(build.content.clone()))].into());
    }
    for key in LISTS {
        if let Some(field) = service.get_mut(key).filter(|field| field.text().is_some()) {
            field.content = Content::List(vec![field.with(field.content.clone())]);
        }
    }

    for path in MAPPINGS {
        let field = path.iter().try_fold(&mut *service, |node, key| node.get_mut(key));
        if let Some(field) = field
            && let Content::List(items) = &field.content
            && let Some(map) = items.iter().map(split_entry).collect::<Option<BTreeMap<_, _>>>()
        {
            field.content = Content::Map(map);
        }
    }
}

fn split_entry(item: &Node) -> Option<(String, Node)> {
    Some(match item.text()?.split_once('=') {
        Some((name, value)) => (name.to_owned(), item.with(Content::Text(value.to_owned()))),
        None => (item.text()?.to_owned(), item.with(Content::Null)),
    })
}

/// Merges `new`, which is the value of `key`, into `base`. Of two mounts at one path, the conversion
/// takes the later.
pub(super) fn merge(base: &mut Node, key: &str, new: Node) {
    match (&mut base.content, new.content) {
        (Content::Map(base), Content::Map(entries)) if new.tag == MergeTag::Merge => {
            for (key, value) in entries {
                match base.get_mut(&key) {
                    _ if value.tag == MergeTag::Remove => drop(base.remove(&key)),
                    Some(old) => merge(old, &key, value),
                    None => drop(base.insert(key, value)),
                }
            }
        }
        (Content::List(base), Content::List(items))
            if new.tag == MergeTag::Merge && !REPLACED_LISTS.contains(&key) =>
        {
            for item in items {
                base.retain(|old| old.text().is_none() || old.text() != item.text());
                base.push(item);
            }
        }
        (Content::Map(_), Content::Null) if new.tag == MergeTag::Merge => {}
        (_, content) => *base = Node { content, ..new },
    }
}
