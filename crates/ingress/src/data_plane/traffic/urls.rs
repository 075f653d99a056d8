//! Remembers some URLs by their hashes, to tell a redirect loop from a redirect, and a page that has
//! stopped working from one that a scanner has made up.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

use http::{HeaderMap, Uri, header};
use jiff::{SignedDuration, Timestamp};

/// The size of each table. A new URL displaces the one in its slot.
const SLOTS: u64 = 4096;

/// For how long a URL counts as one that used to work.
const SUCCESS_LIFETIME: SignedDuration = SignedDuration::from_mins(30);

/// The longest loop that is recognized.
const MAX_HOPS: usize = 4;

#[derive(Clone, Copy, Hash)]
pub(in crate::data_plane) struct Url<'a> {
    pub(in crate::data_plane) is_https: bool,
    /// In lower case, and without a port.
    pub(in crate::data_plane) host: &'a str,
    /// The path and the query.
    pub(in crate::data_plane) target: &'a str,
}

impl Url<'_> {
    /// Returns whether it has a digit, a query or a collection before its last segment, as
    /// `/jobs/nightly` has. A prefix such as `/api/v1` does not count.
    pub(super) fn names_an_item(self) -> bool {
        let is_version = |segment: &str| {
            segment.strip_prefix('v').is_some_and(|number| number.parse::<u8>().is_ok())
        };
        let is_prefix = |segment: &&str| ["", "api"].contains(segment) || is_version(segment);
        let segments = self.target.split('/').filter(|segment| !is_prefix(segment));

        segments.enumerate().any(|(index, segment)| {
            index > 0 || segment.bytes().any(|byte| byte.is_ascii_digit() || byte == b'=')
        })
    }
}

struct Success<Route> {
    url: u64,
    route: Route,
    time: Timestamp,
    is_private: bool,
}

struct Redirect {
    from: u64,
    to: u64,
}

pub(super) struct UrlMemory<Route> {
    hasher: BuildHasherDefault<DefaultHasher>,
    successes: HashMap<u64, Success<Route>>,
    redirects: HashMap<u64, Redirect>,
    now: Timestamp,
}

impl<Route> Default for UrlMemory<Route> {
    fn default() -> Self {
        Self {
            hasher: BuildHasherDefault::new(),
            successes: HashMap::new(),
            redirects: HashMap::new(),
            now: Timestamp::UNIX_EPOCH,
        }
    }
}

impl<Route: Clone> UrlMemory<Route> {
    pub(super) fn set_time(&mut self, now: Timestamp) {
        self.now = now;
    }

    pub(super) fn id(&self, url: Url<'_>) -> u64 {
        self.hasher.hash_one(url)
    }

    pub(super) fn remember_success(&mut self, url: Url<'_>, route: Route, is_private: bool) {
        let url = self.hasher.hash_one(url);
        self.redirects.remove(&(url % SLOTS));
        self.successes.insert(url % SLOTS, Success { url, route, time: self.now, is_private });
    }

    /// Returns the route that has recently served `url` with success, if `status` is unexpected.
    pub(super) fn former_route(&self, url: Url<'_>, status: u16) -> Option<Route> {
        let url = self.hasher.hash_one(url);
        let success = self.successes.get(&(url % SLOTS))?;

        // A page behind a login or an allowlist is meant to turn away strangers and expired sessions.
        if success.is_private && matches!(status, 401 | 403) {
            return None;
        }

        (success.url == url && self.now.duration_since(success.time) < SUCCESS_LIFETIME)
            .then(|| success.route.clone())
    }

    /// Renews the success that [`Self::former_route`] has found.
    pub(super) fn prolong_success(&mut self, url: Url<'_>) {
        if let Some(success) = self.successes.get_mut(&(self.hasher.hash_one(url) % SLOTS)) {
            success.time = self.now;
        }
    }

    /// Notes a redirect, and returns whether the known ones lead from there back to `url`.
    pub(super) fn follow_redirect(&mut self, url: Url<'_>, response: &HeaderMap) -> bool {
        let location =
            response.get(header::LOCATION).and_then(|value| Uri::try_from(value.as_bytes()).ok());
        let Some(location) = location else { return false };

        let from = self.hasher.hash_one(url);
        let to = self.hasher.hash_one(Url {
            is_https: location.scheme_str().map_or(url.is_https, |scheme| scheme == "https"),
            host: &location.host().unwrap_or(url.host).to_ascii_lowercase(),
            target: location.path_and_query().map_or("/", |target| target.as_str()),
        });
        self.redirects.insert(from % SLOTS, Redirect { from, to });

        let next = |url: &u64| {
            let redirect = self.redirects.get(&(url % SLOTS))?;
            (redirect.from == *url).then_some(redirect.to)
        };
        std::iter::successors(Some(to), next).take(MAX_HOPS).any(|hop| hop == from)
    }
}
