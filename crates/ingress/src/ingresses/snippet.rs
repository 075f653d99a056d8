//! Parses the snippets of nginx configuration that only change headers. Any other directive could
//! restrict access, so it makes the whole snippet invalid.

use std::iter::Peekable;
use std::str::Chars;

use http::HeaderName;

use crate::routing::filter::editable_header;
use crate::routing::header_rules::{AddedHeader, HeaderTemplate, ResponseRules};

/// Maximum number of headers that a snippet changes.
const HEADERS_MAX: usize = 64;

/// Maximum number of variables in a snippet. Each can repeat a whole header of the request.
const VARIABLES_MAX: usize = 16;

/// How much of a directive an error quotes.
const QUOTED_CHARACTERS_MAX: usize = 60;

/// These control a connection, like those that [`editable_header`] rejects.
const CONNECTION_HEADERS: [&str; 5] = ["expect", "keep-alive", "proxy-connection", "te", "trailer"];

/// The headers by which an authentication server knows the client and its request start with these.
/// The server may belong to another tenant, so a snippet must not forge them.
const IDENTITY_PREFIXES: [&str; 7] =
    ["forwarded", "host", "ssl-client-", "x-forwarded", "x-ironclad-", "x-original-", "x-real-ip"];

/// Who gets the headers of `proxy_set_header`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Recipient {
    Backend,
    AuthServer,
}

#[derive(Debug, Default)]
pub(super) struct Snippet {
    pub(super) request_headers: Vec<HeaderTemplate>,
    hidden: Vec<HeaderName>,
    set: Vec<HeaderTemplate>,
    added: Vec<AddedHeader>,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum SnippetError {
    #[error("has '{0}', which the built-in controller does not implement")]
    Unsupported(String),
    #[error("lacks a quote or a semicolon")]
    Unterminated,
    #[error("has more than {HEADERS_MAX} headers or {VARIABLES_MAX} variables")]
    TooLarge,
}

impl Snippet {
    pub(super) fn parse(text: &str, recipient: Recipient) -> Result<Self, SnippetError> {
        let mut snippet = Self::default();
        let mut characters = text.chars().peekable();
        while let Some(words) = read_directive(&mut characters)? {
            let borrowed = Vec::from_iter(words.iter().map(String::as_str));
            snippet.add(&borrowed, recipient).ok_or_else(|| unsupported(&words))?;
        }

        let added = snippet.added.iter().map(|added| &added.header);
        let headers = snippet.request_headers.iter().chain(&snippet.set).chain(added);
        let variables: usize = headers.clone().map(|header| header.value.variable_count()).sum();
        if headers.count() + snippet.hidden.len() > HEADERS_MAX || variables > VARIABLES_MAX {
            return Err(SnippetError::TooLarge);
        }
        Ok(snippet)
    }

    pub(super) fn response_rules(&self) -> ResponseRules {
        ResponseRules {
            hidden: self.hidden.as_slice().into(),
            set: self.set.as_slice().into(),
            added: self.added.as_slice().into(),
            ..ResponseRules::default()
        }
    }

    /// Returns `None` if the directive is not implemented in this form.
    fn add(&mut self, directive: &[&str], recipient: Recipient) -> Option<()> {
        match *directive {
            // The proxy behaves like this anyway, and has no cache.
            ["proxy_http_version", "1.1"]
            | ["proxy_cache" | "proxy_redirect" | "server_tokens", "off"]
            | ["proxy_cache_bypass" | "proxy_no_cache", _, ..] => {}
            ["proxy_set_header", name, value] if is_sent_anyway(name, value, recipient) => {}

            ["proxy_set_header", name, value] => {
                let header = header_template(name, value)?;
                let is_repeated =
                    self.request_headers.iter().any(|other| other.name == header.name);
                if is_repeated || (recipient == Recipient::AuthServer && is_identity(&header.name))
                {
                    return None;
                }
                self.request_headers.push(header);
            }
            _ if recipient == Recipient::AuthServer => return None,

            ["proxy_hide_header", name] => self.hidden.push(header_name(name)?),
            ["add_header", name, value, ref flags @ ..] if matches!(flags, [] | ["always"]) => {
                let header = header_template(name, value)?;
                self.added.push(AddedHeader { header, is_always: !flags.is_empty() });
            }
            ["more_set_headers", ref lines @ ..] => {
                for line in lines {
                    let (name, value) = line.split_once(':').unwrap_or((line, ""));
                    self.set.push(header_template(name.trim_end(), value.trim())?);
                }
            }
            ["more_clear_headers", ref names @ ..] => {
                for name in names {
                    self.set.push(header_template(name.trim_end_matches([':', ' ']), "")?);
                }
            }
            _ => return None,
        }
        Some(())
    }
}

/// Returns whether the proxy sends this header with this meaning by itself.
fn is_sent_anyway(name: &str, value: &str, recipient: Recipient) -> bool {
    match (&*name.to_lowercase(), &*value.to_lowercase()) {
        ("upgrade", "$http_upgrade" | "websocket")
        | ("connection", "upgrade" | "$connection_upgrade" | "$http_connection" | "")
        | ("x-forwarded-for", "$proxy_add_x_forwarded_for" | "$remote_addr")
        | ("x-real-ip", "$remote_addr")
        | ("x-forwarded-host", "$http_host" | "$best_http_host")
        | ("x-forwarded-proto", "$scheme" | "$pass_access_scheme") => true,

        ("content-length", "")
        | ("x-forwarded-host", "$host")
        | ("x-forwarded-method" | "x-original-method", "$request_method")
        | ("x-forwarded-uri" | "x-original-uri", "$request_uri")
        | ("x-original-url", "$scheme://$http_host$request_uri") => {
            recipient == Recipient::AuthServer
        }
        _ => false,
    }
}

fn is_identity(name: &HeaderName) -> bool {
    let name = name.as_str().replace('_', "-");
    IDENTITY_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
}

/// Also rejects the options and wildcards of `more_set_headers`, such as `-s` and `X-*`.
fn header_name(name: &str) -> Option<HeaderName> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    if name.starts_with('-') || !name.bytes().all(is_allowed) {
        return None;
    }
    editable_header(name).filter(|name| !CONNECTION_HEADERS.contains(&name.as_str()))
}

fn header_template(name: &str, value: &str) -> Option<HeaderTemplate> {
    Some(HeaderTemplate { name: header_name(name)?, value: value.parse().ok()? })
}

/// Quotes only the first two words, because a header's value may be a credential.
fn unsupported(words: &[String]) -> SnippetError {
    let start = words[..words.len().min(2)].join(" ");
    let printable = start.chars().filter(|character| !character.is_control());
    SnippetError::Unsupported(printable.take(QUOTED_CHARACTERS_MAX).collect())
}

/// Reads the words up to the next `;`. Returns `None` at the end of the text.
fn read_directive(text: &mut Peekable<Chars<'_>>) -> Result<Option<Vec<String>>, SnippetError> {
    let mut words = Vec::new();
    loop {
        while text.next_if(char::is_ascii_whitespace).is_some() {}

        match text.peek() {
            None if words.is_empty() => return Ok(None),
            None => return Err(SnippetError::Unterminated),
            Some(';') => {
                text.next();
                return Ok(Some(words));
            }
            Some('#') => while text.next_if(|next| *next != '\n').is_some() {},
            Some('{' | '}') => return Err(unsupported(&words)),
            Some(_) => words.push(read_word(text).ok_or(SnippetError::Unterminated)?),
        }
    }
}

/// Reads a word with nginx's quotes and escapes. Returns `None` if the text ends first.
fn read_word(text: &mut Peekable<Chars<'_>>) -> Option<String> {
    let quote = text.next_if(|first| matches!(first, '"' | '\''));
    let mut word = String::new();
    loop {
        let next = *text.peek()?;
        let opens_block = next == '{' && !word.ends_with('$');
        if quote.is_none() && (next.is_ascii_whitespace() || next == ';' || opens_block) {
            return Some(word);
        }

        match text.next()? {
            '\\' => match text.next()? {
                escaped @ ('"' | '\'' | '\\') => word.push(escaped),
                'n' => word.push('\n'),
                'r' => word.push('\r'),
                't' => word.push('\t'),
                other => word.extend(['\\', other]),
            },
            last if Some(last) == quote => return Some(word),
            other => word.push(other),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snippet_is_rejected_unless_every_directive_is_implemented() {
        for text in [
            "add_header A b; deny all;",
            "add_header A b#c; deny all;",
            "# comment\ndeny all;",
            "add_header A b\ndeny all;",
            "add_header A 'b;",
            "add_header A b",
            "if ($arg_a) { add_header A b; }",
            "add_header A b; } location /x {",
            r"proxy_set_header A 'b\r\nHost: c';",
            "proxy_set_header A 'b\nHost: c';",
            "proxy_set_header Content-Length 0;",
            "proxy_set_header Transfer-Encoding chunked;",
            "proxy_set_header Upgrade h2c;",
            "proxy_set_header A $ssl_client_s_dn;",
            "more_set_headers -s 404 'A: b';",
            "more_clear_headers 'X-*';",
            "more_clear_headers Content-Length;",
            "proxy_http_version 1.0;",
            &"add_header A b;".repeat(HEADERS_MAX + 1),
            &"add_header A $uri;".repeat(VARIABLES_MAX + 1),
        ] {
            assert!(Snippet::parse(text, Recipient::Backend).is_err(), "{text}");
        }
    }

    #[test]
    fn auth_snippet_cannot_forge_the_client_or_the_request() {
        for name in ["Host", "X_Forwarded_For", "X-Original-URL", "X-Ironclad-Auth-From"] {
            let text = format!("proxy_set_header {name} other;");
            assert!(Snippet::parse(&text, Recipient::AuthServer).is_err(), "{name}");
        }
    }
}
