//! Applies the changes that filters and a route's `ResponseRules` make to a response's headers.

use http::header::{self, HeaderMap, HeaderName};
use http::{Response, StatusCode};

use super::headers::{self, apply_edits};
use super::proxy::Exchange;
use crate::routing::Rule;
use crate::routing::filter::HeaderEdit;
use crate::routing::header_rules::{ReplacedPart, Replacement};

/// A longer replacement is skipped, because each line of a header can get a copy.
const REPLACEMENT_BYTES_MAX: usize = 4096;

impl Exchange<'_> {
    /// Edits the headers of a backend's response, or of the proxy's own.
    pub(super) fn edit_response<B>(&self, rule: Option<&Rule>, response: &mut Response<B>) {
        let is_success = is_success_or_redirect(response.status());
        let headers = response.headers_mut();
        let rules = rule.and_then(|rule| Some((rule, rule.route.response_rules.as_ref()?)));

        if let Some((rule, rules)) = rules {
            for name in &*rules.hidden {
                headers.remove(name);
            }
            for replacement in &*rules.replaced {
                self.replace(replacement, rule, headers);
            }
        }

        apply_edits(&self.response_edits, headers);
        if is_success {
            apply_edits(&self.success_edits, headers);
        }

        let Some((rule, rules)) = rules else { return };
        for template in rules.set_by_host.iter().chain(&*rules.set) {
            apply_edits(&[self.render_header(template, rule)], headers);
        }
        for added in rules.added.iter().filter(|added| added.is_always || is_success) {
            if let HeaderEdit::Set(name, value) = self.render_header(&added.header, rule) {
                apply_edits(&[HeaderEdit::Append(name, value)], headers);
            }
        }
    }

    fn replace(&self, replacement: &Replacement, rule: &Rule, headers: &mut HeaderMap) {
        let from = self.render(&replacement.from, rule);
        let to = self.render(&replacement.to, rule);
        if to.len() > REPLACEMENT_BYTES_MAX {
            return;
        }

        let replace_start = |text: &str| Some(format!("{to}{}", text.strip_prefix(&from)?));
        match replacement.part {
            ReplacedPart::Redirect => {
                edit_lines(headers, header::LOCATION, |url| {
                    Some(self.absolute(replace_start(url)?))
                });
                edit_lines(headers, header::REFRESH, |line| {
                    let (delay, url) = line.split_once('=')?;
                    Some(format!("{delay}={}", replace_start(url)?))
                });
            }
            ReplacedPart::CookiePath => edit_cookies(headers, "path", replace_start),
            ReplacedPart::CookieDomain => edit_cookies(headers, "domain", |domain| {
                let is_same = domain
                    .trim_start_matches('.')
                    .eq_ignore_ascii_case(from.trim_start_matches('.'));
                is_same.then(|| to.clone())
            }),
        }
    }

    fn absolute(&self, url: String) -> String {
        if url.starts_with('/') {
            headers::url(self.origin.is_https, self.host, self.origin.port(), &url)
        } else {
            url
        }
    }
}

/// Returns whether nginx's `add_header` applies without `always`.
fn is_success_or_redirect(status: StatusCode) -> bool {
    matches!(status.as_u16(), 200 | 201 | 204 | 206 | 301..=304 | 307 | 308)
}

/// Replaces each line of a header for which `edit` returns a text.
fn edit_lines(headers: &mut HeaderMap, name: HeaderName, edit: impl Fn(&str) -> Option<String>) {
    for (_, line) in headers.iter_mut().filter(|(other, _)| **other == name) {
        if let Some(edited) = line.to_str().ok().and_then(&edit)
            && let Ok(edited) = edited.try_into()
        {
            *line = edited;
        }
    }
}

/// Edits the value of one attribute in each `Set-Cookie`.
fn edit_cookies(headers: &mut HeaderMap, attribute: &str, edit: impl Fn(&str) -> Option<String>) {
    edit_lines(headers, header::SET_COOKIE, |line| {
        let mut parts = Vec::from_iter(line.split(';'));
        let (index, name, value) = parts.iter().enumerate().skip(1).find_map(|(index, part)| {
            let (name, value) = part.split_once('=')?;
            name.trim().eq_ignore_ascii_case(attribute).then_some((index, name, value))
        })?;

        let edited = format!("{name}={}", edit(value.trim())?);
        parts[index] = &edited;
        Some(parts.join(";"))
    });
}
