//! Host name patterns: an exact name, a wildcard such as `*.example.com`, or `""` for any host.

use std::collections::BTreeSet;

use foldhash::HashMap;

/// The longest DNS name (RFC 1035, section 2.3.4).
pub(crate) const LENGTH_MAX: usize = 253;

/// Values by pattern. A wildcard is stored without its `*`, so that lookups allocate nothing.
pub(crate) struct HostMap<T>(HashMap<String, T>);

impl<T> Default for HostMap<T> {
    fn default() -> Self {
        Self(HashMap::default())
    }
}

impl<T> HostMap<T> {
    /// Returns the value of `pattern`, after inserting the result of `create` if there is none.
    pub(crate) fn get_or_insert_with(
        &mut self,
        pattern: &str,
        create: impl FnOnce() -> T,
    ) -> &mut T {
        self.0.entry(pattern.trim_start_matches('*').to_owned()).or_insert_with(create)
    }

    pub(crate) fn get(&self, pattern: &str) -> Option<&T> {
        self.0.get(pattern.trim_start_matches('*'))
    }

    pub(crate) fn values(&self) -> impl Iterator<Item = &T> {
        self.0.values()
    }

    pub(crate) fn values_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.0.values_mut()
    }

    /// Iterates over the patterns that match only one name.
    pub(crate) fn exact_names(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str).filter(|key| !key.is_empty() && !key.starts_with('.'))
    }

    pub(crate) fn get_exact(&self, name: &str) -> Option<&T> {
        self.0.get(name)
    }

    /// Removes all patterns but these exact `names`.
    pub(crate) fn retain_exact(&mut self, names: &BTreeSet<String>) {
        self.0.retain(|key, _| names.contains(key));
    }

    /// Returns the values whose pattern covers `host`, most specific first. The flag is set if a
    /// wildcard stands for more than one label.
    pub(crate) fn matches(&self, host: &str) -> impl Iterator<Item = (&T, bool)> {
        let suffixes =
            host.match_indices('.').enumerate().map(|(nth, (at, _))| (&host[at..], nth > 0));
        let keys = [(host, false)].into_iter().chain(suffixes).chain([("", false)]);
        keys.filter_map(|(key, is_nested)| Some((self.0.get(key)?, is_nested)))
    }
}

/// Returns whether `pattern` matches every host that `other` does. `other` may be a plain name.
pub(crate) fn covers(pattern: &str, other: &str) -> bool {
    match pattern.strip_prefix('*') {
        Some(suffix) => other.len() > suffix.len() && other.ends_with(suffix),
        None => pattern.is_empty() || pattern == other,
    }
}

/// Returns the pattern for the hosts that both `a` and `b` match, if there are any.
pub(crate) fn intersection<'a>(a: &'a str, b: &'a str) -> Option<&'a str> {
    if covers(a, b) { Some(b) } else { covers(b, a).then_some(a) }
}

/// Returns the wildcard that stands for the first label of an exact name.
pub(crate) fn parent_wildcard(host: &str) -> Option<String> {
    let (first, parent) = host.split_once('.')?;
    (first != "*").then(|| format!("*.{parent}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_intersect_in_the_narrower_one() {
        for (a, b, both) in [
            ("", "a.example", Some("a.example")),
            ("*.example", "a.b.example", Some("a.b.example")),
            ("*.b.example", "*.example", Some("*.b.example")),
            ("*.example", "example", None),
            ("*.example", "counterexample", None),
            ("a.example", "b.example", None),
        ] {
            assert_eq!((intersection(a, b), intersection(b, a)), (both, both), "{a} {b}");
        }
    }
}
