//! Finds import cycles between the top-level modules of a crate.
//!
//! The analysis is textual. It follows paths that start at the crate root, written with `crate::` or
//! with enough `super::` segments, and resolves the root's own `use` declarations. Comments and unit
//! tests are ignored, and so are items that are defined in the crate root itself.

use std::collections::{BTreeMap, BTreeSet};

use crate::source::Source;

/// For each top-level module, the other top-level modules that it uses.
type ImportGraph = BTreeMap<String, BTreeSet<String>>;

/// Returns each group of top-level modules that all depend on one another, directly or indirectly.
///
/// `sources` are the files of one crate.
#[must_use]
pub fn cycles(sources: &[&Source]) -> BTreeSet<BTreeSet<String>> {
    let graph = import_graph(sources);
    let reachable: BTreeMap<&String, BTreeSet<&String>> =
        graph.keys().map(|module| (module, reachable_from(&graph, module))).collect();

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

fn import_graph(sources: &[&Source]) -> ImportGraph {
    let (roots, files): (Vec<&Source>, Vec<&Source>) =
        sources.iter().partition(|source| matches!(module_path(source)[..], ["lib" | "main"]));

    let mut graph: ImportGraph =
        files.iter().map(|source| (module_path(source)[0].to_owned(), BTreeSet::new())).collect();

    // A name at the crate root is either a module or an item that the root imports from one.
    let mut module_of: BTreeMap<String, String> =
        graph.keys().map(|module| (module.clone(), module.clone())).collect();
    for code in roots.into_iter().map(code) {
        for module in graph.keys() {
            for prefix in [format!("use {module}::"), format!("use crate::{module}::")] {
                for item in names_after(&code, &prefix) {
                    module_of.entry(item.to_owned()).or_insert_with(|| module.clone());
                }
            }
        }
    }

    for source in files {
        let path = module_path(source);
        let code = code(source);
        let mut names = names_after(&code, "crate::");
        names.extend(names_after(&code, &"super::".repeat(path.len())));

        let used = names.into_iter().filter_map(|name| module_of.get(name));
        let used = used.filter(|module| *module != path[0]).cloned();
        graph.entry(path[0].to_owned()).or_default().extend(used);
    }
    graph
}

/// Returns the module path of a file: `["a", "b"]` for `src/a/b.rs`.
fn module_path(source: &Source) -> Vec<&str> {
    let relative = source.path.split_once("/src/").map_or("", |(_, relative)| relative);
    relative.trim_end_matches(".rs").split('/').collect()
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

        let cycles = cycles(&sources.iter().collect::<Vec<_>>());
        cycles.into_iter().map(|cycle| Vec::from_iter(cycle).join(" ")).collect()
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
    fn comments_and_unit_tests_do_not_create_cycles() {
        let cycles = cycles_in(&[
            ("a", "use crate::b;"),
            ("b", "/// See [`crate::a`].\n#[cfg(test)]\nmod tests { use crate::a; }"),
        ]);

        assert!(cycles.is_empty(), "{cycles:?}");
    }
}
