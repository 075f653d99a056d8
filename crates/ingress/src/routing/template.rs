//! Text with nginx variables, such as `https://$host/login?rd=$escaped_request_uri`.

use std::str::FromStr;

use http::HeaderName;

/// The scheme, host and port of the request.
pub(crate) const OWN_ORIGIN: &str = "$scheme://$http_host";

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Template(Vec<Part>);

#[derive(Debug, Clone, PartialEq, Eq)]
enum Part {
    Text(String),
    Variable(Variable),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Variable {
    Scheme,
    /// The host name, without a port.
    Host,
    /// The `Host` header.
    Authority,
    Method,
    /// The path and the query.
    Target,
    /// The path and the query, escaped for use in a query.
    EscapedTarget,
    /// A group of the rule's regular expression.
    Capture(usize),
    /// The path, after any rewrite.
    Path,
    Query,
    /// `?` if there is a query.
    QuerySeparator,
    /// The port that the client has connected to.
    Port,
    ClientAddress,
    /// The client's `X-Request-ID`, or a random one.
    RequestId,
    Header(HeaderName),
    Cookie(String),
    QueryParameter(String),
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum TemplateError {
    #[error("the variable ${0} is not implemented")]
    UnknownVariable(String),
    #[error("control characters are not allowed")]
    InvalidCharacter,
}

impl FromStr for Template {
    type Err = TemplateError;

    fn from_str(text: &str) -> Result<Self, TemplateError> {
        if text.chars().any(char::is_control) {
            return Err(TemplateError::InvalidCharacter);
        }

        let mut pieces = text.split('$');
        let mut parts = vec![Part::Text(pieces.next().unwrap_or_default().to_owned())];
        for piece in pieces {
            let (name, rest) = split_name(piece);
            let variable = Variable::named(name)
                .ok_or_else(|| TemplateError::UnknownVariable(name.to_owned()))?;
            parts.extend([Part::Variable(variable), Part::Text(rest.to_owned())]);
        }

        Ok(Self(parts))
    }
}

impl Variable {
    fn named(name: &str) -> Option<Self> {
        Some(match name {
            "scheme" | "pass_access_scheme" => Self::Scheme,
            "host" | "server_name" => Self::Host,
            "http_host" | "best_http_host" => Self::Authority,
            "request_method" => Self::Method,
            "request_uri" => Self::Target,
            "escaped_request_uri" => Self::EscapedTarget,
            "uri" => Self::Path,
            "args" | "query_string" => Self::Query,
            "is_args" => Self::QuerySeparator,
            "server_port" | "pass_port" => Self::Port,
            "remote_addr" | "binary_remote_addr" => Self::ClientAddress,
            "req_id" | "request_id" => Self::RequestId,
            _ => match name.split_once('_') {
                Some(("http", header)) => Self::Header(header.replace('_', "-").parse().ok()?),
                Some(("cookie", cookie)) => Self::Cookie(cookie.to_owned()),
                Some(("arg", parameter)) => Self::QueryParameter(parameter.to_owned()),
                _ => Self::Capture(name.parse().ok()?),
            },
        })
    }
}

impl From<Variable> for Template {
    fn from(variable: Variable) -> Self {
        Self(vec![Part::Variable(variable)])
    }
}

/// Splits the text after a `$` into a variable's name and the rest.
fn split_name(text: &str) -> (&str, &str) {
    if let Some(braced) = text.strip_prefix('{').and_then(|rest| rest.split_once('}')) {
        return braced;
    }
    if text.starts_with(|first: char| first.is_ascii_digit()) {
        return text.split_at(1);
    }

    let end = text.find(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    text.split_at(end.unwrap_or(text.len()))
}

impl Template {
    /// Returns the text, with each variable replaced by what `append` adds for it.
    pub(crate) fn render(&self, append: impl Fn(&Variable, &mut String)) -> String {
        let mut rendered = String::new();
        for part in &self.0 {
            match part {
                Part::Text(text) => rendered.push_str(text),
                Part::Variable(variable) => append(variable, &mut rendered),
            }
        }
        rendered
    }

    pub(crate) fn variable_count(&self) -> usize {
        self.0.iter().filter(|part| matches!(part, Part::Variable(_))).count()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_are_replaced() {
        let template: Template = "$scheme://${host}x/$12?rd=$request_uri".parse().unwrap();
        let rendered = template.render(|variable, out| out.push_str(&format!("<{variable:?}>")));
        assert_eq!(rendered, "<Scheme>://<Host>x/<Capture(1)>2?rd=<Target>");

        let unknown = TemplateError::UnknownVariable("remote_user".to_owned());
        assert_eq!("/$remote_user".parse::<Template>(), Err(unknown));
        assert_eq!("/a\r\nb".parse::<Template>(), Err(TemplateError::InvalidCharacter));
    }
}
