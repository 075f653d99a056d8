//! The console's URLs. A URL holds the whole state of a page and no credentials, so it can be
//! shared.

use std::collections::BTreeMap;
use std::fmt;

use collect_btree::CollectBTree as _;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

const ESCAPED_IN_PATH: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.');

/// The path of a URL. A `resource` is a plural name with its group, such as `deployments.apps`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Page {
    Overview,
    Apps,
    Map,
    Timeline,
    Volumes,
    Backups,
    Certificates,
    Resources,
    List { resource: String },
    Detail { resource: String, name: String },
    NotFound,
}

/// A path and query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Route {
    pub(crate) page: Page,
    /// Empty selects all namespaces.
    pub(crate) namespace: String,
    parameters: BTreeMap<String, String>,
}

impl Route {
    pub(crate) fn new(page: Page, namespace: &str) -> Self {
        Self { page, namespace: namespace.to_owned(), parameters: BTreeMap::new() }
    }

    pub(crate) fn list(resource: &str, namespace: &str) -> Self {
        Self::new(Page::List { resource: resource.to_owned() }, namespace)
    }

    pub(crate) fn detail(resource: &str, namespace: &str, name: &str) -> Self {
        Self::new(Page::Detail { resource: resource.to_owned(), name: name.to_owned() }, namespace)
    }

    pub(crate) fn parse(url: &str) -> Self {
        let (path, query) = url.split_once('?').unwrap_or((url, ""));
        let segments: Vec<&str> = path.split('/').filter(|segment| !segment.is_empty()).collect();
        let decode = |segment| percent_decode_str(segment).decode_utf8_lossy().into_owned();

        let page = match segments[..] {
            [] => Page::Overview,
            ["apps"] => Page::Apps,
            ["map"] => Page::Map,
            ["timeline"] => Page::Timeline,
            ["volumes"] => Page::Volumes,
            ["backups"] => Page::Backups,
            ["certificates"] => Page::Certificates,
            ["resources"] => Page::Resources,
            ["resources", resource] => Page::List { resource: decode(resource) },
            ["resources", resource, name] => {
                Page::Detail { resource: decode(resource), name: decode(name) }
            }
            _ => Page::NotFound,
        };

        let mut parameters: BTreeMap<String, String> =
            form_urlencoded::parse(query.as_bytes()).into_owned().collect_map();
        Self { page, namespace: parameters.remove("namespace").unwrap_or_default(), parameters }
    }

    /// Returns a query parameter, or an empty string.
    pub(crate) fn parameter(&self, name: &str) -> &str {
        self.parameters.get(name).map_or("", String::as_str)
    }

    /// Returns this route with a query parameter changed. An empty value removes it from the URL.
    pub(crate) fn with(&self, name: &str, value: &str) -> Self {
        let mut route = self.clone();
        route.parameters.insert(name.to_owned(), value.to_owned());
        route
    }

    /// Returns the corresponding page of another namespace.
    pub(crate) fn in_namespace(&self, namespace: &str) -> Self {
        match &self.page {
            Page::Detail { resource, .. } => Self::list(resource, namespace),
            page => Self::new(page.clone(), namespace),
        }
    }
}

impl fmt::Display for Route {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let encode = |segment| utf8_percent_encode(segment, ESCAPED_IN_PATH);
        match &self.page {
            Page::Overview | Page::NotFound => f.write_str("/"),
            Page::Apps => f.write_str("/apps"),
            Page::Map => f.write_str("/map"),
            Page::Timeline => f.write_str("/timeline"),
            Page::Volumes => f.write_str("/volumes"),
            Page::Backups => f.write_str("/backups"),
            Page::Certificates => f.write_str("/certificates"),
            Page::Resources => f.write_str("/resources"),
            Page::List { resource } => write!(f, "/resources/{}", encode(resource)),
            Page::Detail { resource, name } => {
                write!(f, "/resources/{}/{}", encode(resource), encode(name))
            }
        }?;

        let pairs = std::iter::once(("namespace", &self.namespace))
            .chain(self.parameters.iter().map(|(name, value)| (name.as_str(), value)))
            .filter(|(_, value)| !value.is_empty());
        let query = form_urlencoded::Serializer::new(String::new()).extend_pairs(pairs).finish();

        if query.is_empty() { Ok(()) } else { write!(f, "?{query}") }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn routes_round_trip_with_reserved_characters() {
        for route in [
            Route::new(Page::Overview, ""),
            Route::new(Page::Map, "shop"),
            Route::list("pods", "").with("labels", "a in (b,c),d!=e&f"),
            Route::detail("roles.rbac.authorization.k8s.io", "a", "../x?y#z\\%2F <é>"),
        ] {
            assert_eq!(Route::parse(&route.to_string()), route);
        }
    }
}
