//! Reads the annotations that change the headers of requests and responses.

use http::header::{self, HeaderName};

use super::{Reader, TEXT, URL, parse_template, parse_url, split};
use crate::ingresses::snippet::Snippet;
use crate::routing::filter::{HeaderEdit, NginxCors};
use crate::routing::header_rules::{HeaderTemplate, ReplacedPart, Replacement, ResponseRules};
use crate::routing::template::Template;

const DEFAULT_CORS_METHODS: &str = "GET, PUT, POST, DELETE, PATCH, OPTIONS";
const DEFAULT_CORS_HEADERS: &str = "DNT,Keep-Alive,User-Agent,X-Requested-With,If-Modified-Since,\
    Cache-Control,Content-Type,Range,Authorization";
const DEFAULT_CORS_MAX_AGE_SECONDS: u32 = 1_728_000;

impl Reader<'_> {
    /// Reads an annotation that is the value of `header`, which must be in lower case.
    pub(super) fn header(
        &mut self,
        annotation: &str,
        header: &'static str,
    ) -> Option<HeaderTemplate> {
        let value = self.get(annotation, TEXT, parse_template)?;
        Some(HeaderTemplate { name: HeaderName::from_static(header), value })
    }

    pub(super) fn request_headers(&mut self, snippet: &Snippet) -> Vec<HeaderTemplate> {
        let host = self.header("upstream-vhost", "host");
        host.into_iter().chain(snippet.request_headers.iter().cloned()).collect()
    }

    pub(super) fn response_rules(&mut self, snippet: &Snippet) -> ResponseRules {
        let urls =
            self.replaced_url("proxy-redirect-from").zip(self.replaced_url("proxy-redirect-to"));
        let replaced = [
            urls.map(|(from, to)| Replacement { part: ReplacedPart::Redirect, from, to }),
            self.cookie_replacement("proxy-cookie-domain", ReplacedPart::CookieDomain),
            self.cookie_replacement("proxy-cookie-path", ReplacedPart::CookiePath),
        ];
        ResponseRules {
            replaced: replaced.into_iter().flatten().collect(),
            ..snippet.response_rules()
        }
    }

    fn replaced_url(&mut self, name: &str) -> Option<Template> {
        self.get(name, URL, |text| match text {
            // The default replaces the name of nginx's upstream, which no backend knows.
            "off" | "default" => Some(None),
            _ => parse_plain(text).map(Some),
        })?
    }

    fn cookie_replacement(&mut self, name: &str, part: ReplacedPart) -> Option<Replacement> {
        self.get(name, "two words without quotes and regular expressions", |text| {
            if text == "off" {
                return Some(None);
            }

            let (from, to) = text.split_once(' ')?;
            Some(Some(Replacement { part, from: parse_plain(from)?, to: parse_plain(to.trim())? }))
        })?
    }

    pub(super) fn cors(&mut self) -> Option<NginxCors> {
        if !self.is_on("enable-cors") {
            return None;
        }

        let origins = self.cors_list("cors-allow-origin", "*");
        let origins = Vec::from_iter(split(&origins).map(str::to_lowercase));
        let is_limited = origins.iter().all(|origin| origin != "*");

        let max_age = self.number("cors-max-age").unwrap_or(DEFAULT_CORS_MAX_AGE_SECONDS);
        let credentials =
            if self.flag("cors-allow-credentials") == Some(false) { "" } else { "true" };
        let headers = [
            (header::ACCESS_CONTROL_ALLOW_CREDENTIALS, credentials.to_owned()),
            (
                header::ACCESS_CONTROL_ALLOW_METHODS,
                self.cors_list("cors-allow-methods", DEFAULT_CORS_METHODS),
            ),
            (
                header::ACCESS_CONTROL_ALLOW_HEADERS,
                self.cors_list("cors-allow-headers", DEFAULT_CORS_HEADERS),
            ),
            (header::ACCESS_CONTROL_EXPOSE_HEADERS, self.cors_list("cors-expose-headers", "")),
            (header::ACCESS_CONTROL_MAX_AGE, max_age.to_string()),
        ];
        let headers = headers
            .into_iter()
            .filter(|(_, value)| !value.is_empty())
            .filter_map(|(name, value)| Some(HeaderEdit::Set(name, value.parse().ok()?)));

        Some(NginxCors { origins: is_limited.then_some(origins), headers: headers.collect() })
    }

    fn cors_list(&mut self, name: &str, default: &str) -> String {
        let errors = self.errors.len();
        let list = self.get(name, "a list without variables, separated by commas", |text| {
            let line = Vec::from_iter(text.split_whitespace()).join(" ");
            (line.is_ascii() && !line.contains('$')).then_some(line)
        });

        // An invalid list must not turn into a more generous default.
        let default = if self.errors.len() == errors { default } else { "" };
        list.unwrap_or_else(|| default.to_owned())
    }
}

/// Parses a word that is neither quoted nor a regular expression.
fn parse_plain(word: &str) -> Option<Template> {
    if word.starts_with(['~', '"', '\'']) { None } else { parse_url(word) }
}
