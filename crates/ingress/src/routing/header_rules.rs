//! Changes to headers that depend on the request or the response. nginx's directives compile to these.

use std::sync::Arc;

use http::HeaderName;

use super::template::Template;

/// Sets a header. An empty result removes it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct HeaderTemplate {
    pub(crate) name: HeaderName,
    pub(crate) value: Template,
}

/// nginx's `add_header`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct AddedHeader {
    pub(crate) header: HeaderTemplate,
    /// Whether error responses get it too.
    pub(crate) is_always: bool,
}

/// Replaces a part of a backend's header.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Replacement {
    pub(crate) part: ReplacedPart,
    pub(crate) from: Template,
    pub(crate) to: Template,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReplacedPart {
    /// The start of the URL in `Location` and `Refresh`.
    Redirect,
    /// The whole domain of a cookie.
    CookieDomain,
    /// The start of a cookie's path.
    CookiePath,
}

/// The changes to a route's responses, in the order in which they apply.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ResponseRules {
    /// The backend's headers that clients do not get.
    pub(crate) hidden: Arc<[HeaderName]>,
    pub(crate) replaced: Arc<[Replacement]>,
    pub(crate) set_by_host: Arc<[HeaderTemplate]>,
    pub(crate) set: Arc<[HeaderTemplate]>,
    pub(crate) added: Arc<[AddedHeader]>,
}

impl ResponseRules {
    /// Adds the rules of the host. In nginx, a location inherits `add_header` and
    /// `proxy_hide_header` only if it has none of its own.
    pub(crate) fn inheriting(&self, host: &Self) -> Self {
        Self {
            hidden: if self.hidden.is_empty() { &host.hidden } else { &self.hidden }.clone(),
            added: if self.added.is_empty() { &host.added } else { &self.added }.clone(),
            set_by_host: host.set.clone(),
            ..self.clone()
        }
    }

    /// Returns `None` if the rules change nothing.
    pub(crate) fn into_shared(self) -> Option<Arc<Self>> {
        (self != Self::default()).then(|| Arc::new(self))
    }
}
