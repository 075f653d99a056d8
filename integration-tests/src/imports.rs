//! Finds import cycles between sibling modules, at every level of a crate.
//!
//! The analysis is textual. It follows paths that lead through the siblings' parent, written with
//! `crate::` or with enough `super::` segments, and resolves the parent's own `use` declarations.
//! Comments and unit tests are ignored, and so are items that are defined in the parent itself.

use std::collections::{BTreeMap, BTreeSet};

use crate::source::Source;

/// For each child of one module, the other children that it or its descendants use.
type ImportGraph = BTreeMap<String, BTreeSet<String>>;

/// Returns each group of sibling modules that all depend on one another, directly or indirectly,
/// in the form `a b` at the crate root, and `parent::{a b}` below it.
///
/// `sources` are the files of one crate.
#[must_use]
pub fn cycles(sources: &[&Source]) -> Vec<String> {
    let mut parents = BTreeSet::new();
    for path in sources.iter().map(|source| module_path(source)) {
        parents.extend((0..path.len()).map(|depth| path[..depth].to_vec()));
    }

    let mut found = Vec::new();
    for parent in parents {
        for cycle in cycles_of(&import_graph(sources, &parent)) {
            let names = Vec::from_iter(cycle).join(" ");
            found.push(if parent.is_empty() {
                names
            } else {
                format!("{}::{{{names}}}", parent.join("::"))
            });
        }
    }
    found
}

fn cycles_of(graph: &ImportGraph) -> BTreeSet<BTreeSet<String>> {
    let reachable: BTreeMap<&String, BTreeSet<&String>> =
        graph.keys().map(|module| (module, reachable_from(graph, module))).collect();

    let cycle_of = |module: &String| -> BTreeSet<String> {
        let leads_back = |other: &&&String| reachable[**other].contains(module);
        reachable[module].iter().filter(leads_back).map(|other| (*other).clone()).collect()
    };

    graph.keys().map(cycle_of).filter(|cycle| !cycle.is_empty()).collect()
}

fn reachable_from<'a>(graph: &'a ImportGraph, start: &String) -> BTreeSet<&'a String> {
    let mut reached = BTreeSet::new();
    let mut pending: Vec<&String> = graph[start].iter().collect();

    while let Some(module) = pending.pop() {
        if reached.insert(module) {
            pending.extend(&graph[module]);
        }
    }
    reached
}

fn import_graph(sources: &[&Source], parent: &[&str]) -> ImportGraph {
    let depth = parent.len();
    let subtree = sources.iter().filter(|source| module_path(source).starts_with(parent));
    let (roots, files): (Vec<&Source>, Vec<&Source>) =
        subtree.partition(|source| module_path(source).len() == depth);

    let child_of = |source: &Source| module_path(source)[depth].to_owned();
    let mut graph: ImportGraph =
        files.iter().map(|source| (child_of(source), BTreeSet::new())).collect();

    // A name in the parent is either a module or an item that the parent imports from one.
    let parent_path =
        String::from_iter(["crate"].iter().chain(parent).map(|name| format!("{name}::")));
    let mut module_of: BTreeMap<String, String> =
        graph.keys().map(|module| (module.clone(), module.clone())).collect();
    for code in roots.into_iter().map(code) {
        for module in graph.keys() {
            for prefix in [format!("use {module}::"), format!("use {parent_path}{module}::")] {
                for item in names_after(&code, &prefix) {
                    module_of.entry(item.to_owned()).or_insert_with(|| module.clone());
                }
            }
        }
    }

    for source in files {
        let child = child_of(source);
        let code = code(source);
        let mut names = names_after(&code, &parent_path);
        names.extend(names_after(&code, &"super::".repeat(module_path(source).len() - depth)));

        let used = names.into_iter().filter_map(|name| module_of.get(name));
        let used = Vec::from_iter(used.filter(|module| **module != child).cloned());
        graph.entry(child).or_default().extend(used);
    }
    graph
}

/// Returns the module path of a file: `["a", "b"]` for `src/a/b.rs`, and `[]` for the crate root.
fn module_path(source: &Source) -> Vec<&str> {
    match source.path.split_once("/src/").map_or("", |(_, relative)| relative) {
        "lib.rs" | "main.rs" => Vec::new(),
        relative => relative.trim_end_matches(".rs").split('/').collect(),
    }
}

/// Returns a file's text without comment lines and unit tests.
fn code(source: &Source) -> String {
    let lines = source.lines().filter(|line| !line.trim_start().starts_with("//"));
    lines.collect::<Vec<_>>().join("\n")
}

/// Returns the path segment after each occurrence of `prefix`. For a group such as `{a, b::{c, d}}`,
/// returns the first segment of each member: `a` and `b`.
fn names_after<'a>(code: &'a str, prefix: &str) -> Vec<&'a str> {
    let first_segment = |path: &'a str| {
        let mut segments = path.trim_start().split(|c: char| !c.is_alphanumeric() && c != '_');
        segments.next().unwrap_or_default()
    };

    let mut names = Vec::new();
    for (start, _) in code.match_indices(prefix) {
        // This is the end of a longer path, which leads elsewhere.
        if code[..start].ends_with("::") {
            continue;
        }

        let path = &code[start + prefix.len()..];
        if !path.starts_with('{') {
            names.push(first_segment(path));
            continue;
        }

        let mut depth = 0;
        for (index, character) in path.char_indices() {
            match character {
                '{' => depth += 1,
                '}' if depth == 1 => break,
                '}' => depth -= 1,
                _ => {}
            }

            if depth == 1 && matches!(character, '{' | ',') {
                names.push(first_segment(&path[index + 1..]));
            }
        }
    }
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cycles_in(files: &[(&str, &str)]) -> Vec<String> {
        let source = |(name, text): &(&str, &str)| Source {
            path: format!("crates/example/src/{name}.rs"),
            text: (*text).to_owned(),
        };
        let sources: Vec<Source> = files.iter().map(source).collect();

        cycles(&sources.iter().collect::<Vec<_>>())
    }

    #[test]
    fn cycles_are_found_through_groups_super_and_reexports() {
        let cycles = cycles_in(&[
            ("lib", "pub use a::Config;"),
            ("a", "use crate::{leaf::{x, user}, b};"),
            ("b/inner", "fn f() { super::super::c::g() }"),
            ("c", "use crate::Config;"),
            ("leaf", ""),
            ("user", "use crate::a;"),
        ]);

        assert_eq!(cycles, ["a b c"]);
    }

    #[test]
    fn cycles_are_found_between_nested_modules() {
        let cycles = cycles_in(&[
            ("outer", "use b::Thing;"),
            ("outer/a/inner", "use crate::outer::Thing;"),
            ("outer/b", "use super::a::f;"),
            ("outer/leaf", "use super::super::a;"),
        ]);

        assert_eq!(cycles, ["outer::{a b}"]);
    }

    #[test]
    fn comments_and_unit_tests_do_not_create_cycles() {
        let cycles = cycles_in(&[
            ("a", "use crate::b;"),
            ("b", "/// See [`crate::a`].\n#[cfg(test)]\nmod tests { use crate::a; }"),
        ]);

        assert!(cycles.is_empty(), "{cycles:?}");
    }
}
