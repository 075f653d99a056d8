//! URL parsing with the rules and error messages of Go's `net/url`.
//!
//! The `url` crate implements the WHATWG standard, which normalizes URLs and accepts different ones.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, Ipv6Addr};

use percent_encoding::{percent_decode_str, percent_encode_byte};

/// A query with more parameters than this is treated as empty.
const MAX_QUERY_PARAMETERS: usize = 10_000;

// The punctuation that each component may contain without escaping.
const HOST_PUNCTUATION: &str = "-._~!$&'()*+,;=:[]<>\"";
const USERINFO_PUNCTUATION: &str = "-._~!$&'()*+,;=:%@";
const PATH_PUNCTUATION: &str = "-._~!$&'()*+,;=:@/[]%";
const CANONICAL_PATH_PUNCTUATION: &str = "-._~$&+,;=:@/";

/// A parsed URL or relative reference.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Url {
    scheme: String,
    /// What follows the scheme if it does not start with a slash, as in `mailto:a@b`.
    opaque: String,
    raw_userinfo: Option<String>,
    host: String,
    raw_path: String,
    raw_query: Option<String>,
    raw_fragment: String,
}

/// The error for an invalid URL, worded like Go's `url.Error`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("parse {}: {reason}", quote(.url))]
pub struct UrlError {
    url: String,
    reason: SyntaxError,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
enum SyntaxError {
    #[error("net/url: invalid control character in URL")]
    ControlCharacter,
    #[error("empty url")]
    Empty,
    #[error("missing protocol scheme")]
    MissingScheme,
    #[error("invalid URI for request")]
    RelativeRequest,
    #[error("first path segment in URL cannot contain colon")]
    ColonInFirstSegment,
    #[error("net/url: invalid userinfo")]
    Userinfo,
    #[error("invalid IP-literal")]
    IpLiteral,
    #[error("invalid host: ParseAddr({}): unable to parse IP", quote(.0))]
    IpAddress(String),
    #[error("missing ']' in host")]
    UnclosedBracket,
    #[error("invalid port {} after host", quote(.0))]
    Port(String),
    #[error("invalid URL escape {}", quote(.0))]
    Escape(String),
    #[error("invalid character {} in host name", quote(.0))]
    HostCharacter(String),
}

#[derive(Clone, Copy, PartialEq)]
enum Syntax {
    Reference,
    RequestUri,
}

/// The part of a URL that is being decoded, which determines the allowed escapes.
#[derive(Clone, Copy, PartialEq)]
enum Component {
    Host,
    Ipv6Zone,
    Other,
}

impl Url {
    /// Parses an absolute URL or a relative reference, like `url.Parse`.
    pub fn parse(text: &str) -> Result<Self, UrlError> {
        let (reference, fragment) = text.split_once('#').unwrap_or((text, ""));
        let url = Self::parse_as(reference, Syntax::Reference)
            .map_err(|reason| UrlError { url: reference.to_owned(), reason })?;

        unescape(fragment, Component::Other)
            .map_err(|reason| UrlError { url: text.to_owned(), reason })?;
        Ok(Self { raw_fragment: fragment.to_owned(), ..url })
    }

    /// Parses an absolute URL or an absolute path, like `url.ParseRequestURI`. A `#` does not start
    /// a fragment.
    pub fn parse_request_uri(text: &str) -> Result<Self, UrlError> {
        Self::parse_as(text, Syntax::RequestUri)
            .map_err(|reason| UrlError { url: text.to_owned(), reason })
    }

    fn parse_as(text: &str, syntax: Syntax) -> Result<Self, SyntaxError> {
        if text.contains(|c: char| c.is_ascii_control()) {
            return Err(SyntaxError::ControlCharacter);
        }
        if text.is_empty() && syntax == Syntax::RequestUri {
            return Err(SyntaxError::Empty);
        }

        let (scheme, mut path) = split_scheme(text)?;
        let mut url = Self { scheme: scheme.to_ascii_lowercase(), ..Self::default() };
        if let Some((before, query)) = path.split_once('?') {
            url.raw_query = Some(query.to_owned());
            path = before;
        }

        if !path.starts_with('/') && text != "*" {
            if !scheme.is_empty() {
                return Ok(Self { opaque: path.to_owned(), ..url });
            }
            if syntax == Syntax::RequestUri {
                return Err(SyntaxError::RelativeRequest);
            }
            if path.split('/').next().is_some_and(|segment| segment.contains(':')) {
                return Err(SyntaxError::ColonInFirstSegment);
            }
        }

        if let Some(rest) = path.strip_prefix("//")
            && (!scheme.is_empty() || (syntax == Syntax::Reference && !rest.starts_with('/')))
        {
            let end = rest.find('/').unwrap_or(rest.len());
            url.set_authority(&rest[..end])?;
            path = &rest[end..];
        }

        unescape(path, Component::Other)?;
        Ok(Self { raw_path: path.to_owned(), ..url })
    }

    fn set_authority(&mut self, authority: &str) -> Result<(), SyntaxError> {
        let (userinfo, host) = authority.rsplit_once('@').unzip();
        self.host = parse_host(&self.scheme, host.unwrap_or(authority))?;

        let Some(userinfo) = userinfo else { return Ok(()) };
        if !userinfo.bytes().all(|byte| is_allowed(byte, USERINFO_PUNCTUATION)) {
            return Err(SyntaxError::Userinfo);
        }
        for part in userinfo.splitn(2, ':') {
            unescape(part, Component::Other)?;
        }

        self.raw_userinfo = Some(userinfo.to_owned());
        Ok(())
    }

    /// Returns the scheme in lower case, or an empty string.
    pub fn scheme(&self) -> &str {
        &self.scheme
    }

    /// Returns the host with its port, such as `[::1]:80`.
    pub fn host(&self) -> &str {
        &self.host
    }

    /// Returns the host without its port and without the brackets of an IPv6 address.
    pub fn hostname(&self) -> &str {
        let name = &self.host[..self.port_separator().unwrap_or(self.host.len())];
        name.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(name)
    }

    /// Returns the port, or an empty string.
    pub fn port(&self) -> &str {
        self.port_separator().map_or("", |colon| &self.host[colon + 1..])
    }

    fn port_separator(&self) -> Option<usize> {
        self.host.rfind(':').filter(|colon| check_port(&self.host[*colon..]).is_ok())
    }

    /// Returns the path as written if it is properly escaped, and in canonical form otherwise.
    pub fn escaped_path(&self) -> String {
        if self.raw_path.bytes().all(|byte| is_allowed(byte, PATH_PUNCTUATION)) {
            return self.raw_path.clone();
        }

        let mut escaped = String::new();
        for byte in percent_decode_str(&self.raw_path) {
            if is_allowed(byte, CANONICAL_PATH_PUNCTUATION) {
                escaped.push(char::from(byte));
            } else {
                escaped.push_str(percent_encode_byte(byte));
            }
        }
        escaped
    }

    /// Returns the decoded query parameters. Malformed parameters are left out.
    pub fn query(&self) -> BTreeMap<String, Vec<String>> {
        let mut parameters = BTreeMap::<_, Vec<_>>::new();
        let pairs = self.raw_query.as_deref().unwrap_or("").split('&');
        if pairs.clone().count() > MAX_QUERY_PARAMETERS {
            return parameters;
        }

        let decode = |text: &str| unescape(&text.replace('+', " "), Component::Other);
        for pair in pairs.filter(|pair| !pair.is_empty() && !pair.contains(';')) {
            let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
            if let (Ok(key), Ok(value)) = (decode(key), decode(value)) {
                parameters.entry(key).or_default().push(value);
            }
        }
        parameters
    }
}

fn split_scheme(text: &str) -> Result<(&str, &str), SyntaxError> {
    let is_scheme = |scheme: &str| {
        scheme.starts_with(|c: char| c.is_ascii_alphabetic())
            && scheme.bytes().all(|byte| is_allowed(byte, "+-."))
    };

    match text.split_once(':') {
        Some(("", _)) => Err(SyntaxError::MissingScheme),
        Some((scheme, rest)) if is_scheme(scheme) => Ok((scheme, rest)),
        _ => Ok(("", text)),
    }
}

fn parse_host(scheme: &str, host: &str) -> Result<String, SyntaxError> {
    match host.rfind('[') {
        Some(0) => parse_ip_literal(&host[1..]),
        Some(_) => Err(SyntaxError::IpLiteral),
        None => {
            // Database URLs may list several hosts, each with a port.
            let is_http = matches!(scheme, "http" | "https");
            let colon = if is_http { host.find(':') } else { host.rfind(':') };
            check_port(&host[colon.unwrap_or(host.len())..])?;
            unescape(host, Component::Host)
        }
    }
}

/// Parses what follows the opening bracket of `[address%25zone]:port` (RFC 6874).
fn parse_ip_literal(text: &str) -> Result<String, SyntaxError> {
    let (literal, port) = text.rsplit_once(']').ok_or(SyntaxError::UnclosedBracket)?;
    check_port(port)?;

    let (address, zone) = literal.split_at(literal.find("%25").unwrap_or(literal.len()));
    let address = unescape(address, Component::Host)?;
    let zone = unescape(zone, Component::Ipv6Zone)?;
    if literal.parse::<Ipv4Addr>().is_ok() {
        return Err(SyntaxError::IpLiteral);
    }
    if address.parse::<Ipv6Addr>().is_err() || zone == "%" {
        return Err(SyntaxError::IpAddress(format!("{address}{zone}")));
    }

    Ok(format!("[{address}{zone}]{port}"))
}

/// Accepts an empty string, or a colon and any number of digits.
fn check_port(suffix: &str) -> Result<(), SyntaxError> {
    match suffix.as_bytes() {
        [] => Ok(()),
        [b':', digits @ ..] if digits.iter().all(u8::is_ascii_digit) => Ok(()),
        _ => Err(SyntaxError::Port(suffix.to_owned())),
    }
}

fn unescape(text: &str, component: Component) -> Result<String, SyntaxError> {
    for (index, byte) in text.bytes().enumerate() {
        if byte == b'%' {
            check_escape(&text[index..], component)?;
        } else if component != Component::Other
            && byte.is_ascii()
            && !is_allowed(byte, HOST_PUNCTUATION)
        {
            return Err(SyntaxError::HostCharacter(char::from(byte).to_string()));
        }
    }

    Ok(percent_decode_str(text).decode_utf8_lossy().into_owned())
}

/// Checks the `%XX` at the start of `text`.
fn check_escape(text: &str, component: Component) -> Result<(), SyntaxError> {
    let digits = text.get(1..3).filter(|digits| !digits.starts_with('+'));
    let decoded = digits.and_then(|digits| u8::from_str_radix(digits, 16).ok());
    let is_valid = decoded.is_some_and(|byte| match component {
        Component::Host => byte == b'%' || !byte.is_ascii(),
        Component::Ipv6Zone => matches!(byte, b'%' | b' ') || is_allowed(byte, HOST_PUNCTUATION),
        Component::Other => true,
    });

    if is_valid { Ok(()) } else { Err(SyntaxError::Escape(text.chars().take(3).collect())) }
}

fn is_allowed(byte: u8, punctuation: &str) -> bool {
    byte.is_ascii_alphanumeric() || punctuation.as_bytes().contains(&byte)
}

/// Quotes a string like Go's `%q`.
fn quote(text: &str) -> String {
    let mut quoted = String::from('"');
    for c in text.chars() {
        match c {
            '"' | '\\' | '\n' | '\r' | '\t' => quoted.extend(c.escape_default()),
            _ if c.is_ascii_control() => quoted.push_str(&format!("\\x{:02x}", u32::from(c))),
            _ => quoted.push(c),
        }
    }
    quoted.push('"');
    quoted
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn url_is_split_into_components() {
        let url = Url::parse("HTTPS://me@[fe80::1%25eth0]:8443/a b%2F?k=1+2&k&x=%zz#top").unwrap();
        assert_eq!(url.scheme(), "https");
        assert_eq!(url.host(), "[fe80::1%eth0]:8443");
        assert_eq!(url.hostname(), "fe80::1%eth0");
        assert_eq!(url.port(), "8443");
        assert_eq!(url.escaped_path(), "/a%20b/");
        assert_eq!(url.query(), [("k".into(), vec!["1 2".into(), String::new()])].into());

        assert_eq!(Url::parse("//host/a%2Fb").unwrap().escaped_path(), "/a%2Fb");
        assert_eq!(Url::parse_request_uri("//host/a#b").unwrap().escaped_path(), "//host/a%23b");
    }

    #[test]
    fn url_errors_are_worded_like_go() {
        for (text, reason) in [
            ("", "empty url"),
            ("docs/index", "invalid URI for request"),
            ("://host", "missing protocol scheme"),
            ("http://a:1:2", r#"invalid port ":1:2" after host"#),
            ("http://a b", r#"invalid character " " in host name"#),
            ("http://[10.0.0.1]", "invalid IP-literal"),
            ("/50%", r#"invalid URL escape "%""#),
        ] {
            let error = Url::parse_request_uri(text).unwrap_err();
            assert_eq!(error.to_string(), format!("parse \"{text}\": {reason}"));
        }
    }
}
