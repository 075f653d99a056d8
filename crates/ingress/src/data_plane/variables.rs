//! Gives nginx's variables the values of a request.

use http::header::{self, HeaderName, HeaderValue};

use super::headers::{self, escape};
use super::proxy::Exchange;
use crate::routing::filter::HeaderEdit;
use crate::routing::header_rules::HeaderTemplate;
use crate::routing::template::{Template, Variable};
use crate::routing::{PathMatch, Rule, cookie, path};

const REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");

impl Exchange<'_> {
    /// Replaces the variables of a template with those of the request.
    pub(super) fn render(&self, template: &Template, rule: &Rule) -> String {
        let requested = self.unrewritten_target.as_ref().unwrap_or(&self.target);
        let query = self.target.query().unwrap_or_default();

        template.render(|variable, text| match variable {
            Variable::Scheme => text.push_str(headers::scheme(self.origin.is_https)),
            Variable::Host => text.push_str(self.host),
            Variable::Authority => text.extend(self.origin.authority.to_str()),
            Variable::Port => {
                let default = if self.origin.is_https { 443 } else { 80 };
                text.push_str(&self.origin.port().unwrap_or(default).to_string());
            }
            Variable::ClientAddress => text.push_str(&self.origin.client.to_string()),
            Variable::Method => text.push_str(self.head.method.as_str()),

            Variable::Target => text.push_str(requested.as_str()),
            Variable::EscapedTarget => text.push_str(&escape(requested.as_str())),
            Variable::Capture(group) => append_capture(text, rule, requested.path(), *group),
            Variable::Path => text.push_str(self.target.path()),
            Variable::Query => text.push_str(query),
            Variable::QuerySeparator => text.push_str(if query.is_empty() { "" } else { "?" }),
            Variable::QueryParameter(name) => {
                let mut pairs = query.split('&').filter_map(|pair| pair.split_once('='));
                let found = pairs.find(|(key, _)| key.eq_ignore_ascii_case(name));
                text.extend(found.map(|(_, value)| value));
            }

            Variable::Header(name) => self.append_header(text, name),
            Variable::Cookie(name) => text.extend(cookie(&self.head.headers, name)),
            Variable::RequestId if self.head.headers.contains_key(REQUEST_ID) => {
                self.append_header(text, &REQUEST_ID);
            }
            Variable::RequestId => {
                text.push_str(&hex::encode(self.request_id.get_or_init(rand::random)))
            }
        })
    }

    fn append_header(&self, text: &mut String, name: &HeaderName) {
        let lines = self.head.headers.get_all(name).iter();
        let lines = Vec::from_iter(lines.map(|line| String::from_utf8_lossy(line.as_bytes())));
        text.push_str(&lines.join(if name == header::COOKIE { "; " } else { ", " }));
    }

    /// Returns the edit that sets a header, or removes it if its value is empty.
    pub(super) fn render_header(&self, template: &HeaderTemplate, rule: &Rule) -> HeaderEdit {
        let name = template.name.clone();
        match HeaderValue::try_from(self.render(&template.value, rule).trim()) {
            Ok(value) if !value.is_empty() => HeaderEdit::Set(name, value),
            // A request cannot do without it.
            _ if name == header::HOST => {
                HeaderEdit::Set(name, HeaderValue::from_static("localhost"))
            }
            _ => HeaderEdit::Remove(name),
        }
    }
}

/// Appends what a group of the rule's regular expression has matched in `requested_path`.
fn append_capture(text: &mut String, rule: &Rule, requested_path: &str, group: usize) {
    let PathMatch::Regex { regex, .. } = &rule.path else { return };
    let key = path::match_key(requested_path);
    let Some(captured) = path::capture(regex, &key, group) else { return };

    let mut escaped = String::new();
    path::append_escaped(&mut escaped, &captured);

    // A path must not add parameters to a query.
    if text.contains('?') {
        escaped = escaped.replace('&', "%26").replace('+', "%2B").replace(';', "%3B");
    }
    text.push_str(&escaped);
}
