//! The path and query parameters of API operations.
//!
//! Upstream derives them from `ListOptions`, `PodLogOptions` and the other option types.

use apimachinery::Subresource;

use crate::resource::Resource;

const LIST: &[&str] = &[
    "continue",
    "fieldSelector",
    "labelSelector",
    "limit",
    "resourceVersion",
    "resourceVersionMatch",
    "sendInitialEvents",
    "shardSelector",
    "timeoutSeconds",
];
const WATCH: &[&str] = &["allowWatchBookmarks", "watch"];
const WRITE: &[&str] = &["dryRun", "fieldManager", "fieldValidation"];
const DELETE: &[&str] = &[
    "dryRun",
    "gracePeriodSeconds",
    "ignoreStoreReadErrorWithClusterBreakingPotential",
    "orphanDependents",
    "propagationPolicy",
];
const LOG: &[&str] = &[
    "container",
    "follow",
    "insecureSkipTLSVerifyBackend",
    "limitBytes",
    "previous",
    "sinceSeconds",
    "stream",
    "tailLines",
    "timestamps",
];
const ATTACH: &[&str] = &["container", "stderr", "stdin", "stdout", "tty"];

/// A parameter of an operation. Documents list them in this type's order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Parameter {
    pub name: &'static str,
    pub location: Location,
}

/// The part of the URL that holds a parameter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Location {
    Path,
    Query,
}

impl Parameter {
    /// Returns the OpenAPI type of the parameter's value.
    pub(super) fn value_type(self) -> &'static str {
        match self.name {
            "gracePeriodSeconds" | "limit" | "limitBytes" | "ports" | "sinceSeconds"
            | "tailLines" | "timeoutSeconds" => "integer",
            "allowWatchBookmarks"
            | "follow"
            | "force"
            | "ignoreStoreReadErrorWithClusterBreakingPotential"
            | "insecureSkipTLSVerifyBackend"
            | "orphanDependents"
            | "previous"
            | "sendInitialEvents"
            | "stderr"
            | "stdin"
            | "stdout"
            | "timestamps"
            | "tty"
            | "watch" => "boolean",
            _ => "string",
        }
    }
}

/// Returns the parameters that a path template such as `/nodes/{name}` contains.
pub(super) fn in_path(path: &str) -> impl Iterator<Item = Parameter> {
    ["name", "namespace", "path"]
        .into_iter()
        .filter(move |name| path.contains(&format!("{{{name}}}")))
        .map(|name| Parameter { name, location: Location::Path })
}

/// Returns the query parameters of a verb.
pub(super) fn for_verb(resource: &Resource, verb: &str) -> Vec<Parameter> {
    let groups: &[&[&str]] = match verb {
        "get" if resource.custom => &[&["resourceVersion"]],
        "deletecollection" if resource.custom => &[LIST, WATCH],
        "deletecollection" => &[LIST, DELETE],
        "list" | "watch" => &[LIST, WATCH],
        "create" | "update" => &[WRITE],
        "patch" => &[WRITE, &["force"]],
        "delete" => &[DELETE],
        _ => &[],
    };
    in_query(&[&groups.concat(), &["pretty"]])
}

/// Returns the query parameters of a subresource that streams from a node.
pub(super) fn for_subresource(subresource: Subresource) -> Vec<Parameter> {
    in_query(match subresource {
        Subresource::Attach => &[ATTACH],
        Subresource::Exec => &[ATTACH, &["command"]],
        Subresource::Log => &[LOG],
        Subresource::PortForward => &[&["ports"]],
        Subresource::Proxy => &[&["path"]],
        _ => &[],
    })
}

fn in_query(groups: &[&[&'static str]]) -> Vec<Parameter> {
    groups.concat().into_iter().map(|name| Parameter { name, location: Location::Query }).collect()
}
