//! URLs with nginx variables, such as `https://$host/login?rd=$escaped_request_uri`.

use std::str::FromStr;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Template(Vec<Part>);

#[derive(Debug, Clone, PartialEq, Eq)]
enum Part {
    Text(String),
    Variable(Variable),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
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
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum TemplateError {
    #[error("the variable ${0} is not implemented")]
    UnknownVariable(String),
    #[error("a URL must not contain spaces or control characters")]
    InvalidCharacter,
}

impl FromStr for Template {
    type Err = TemplateError;

    fn from_str(text: &str) -> Result<Self, TemplateError> {
        if text.chars().any(|character| character.is_whitespace() || character.is_control()) {
            return Err(TemplateError::InvalidCharacter);
        }

        let mut pieces = text.split('$');
        let mut parts = vec![Part::Text(pieces.next().unwrap_or_default().to_owned())];
        for piece in pieces {
            let (name, rest) = split_name(piece);
            let variable = match name {
                "scheme" | "pass_access_scheme" => Variable::Scheme,
                "host" => Variable::Host,
                "http_host" | "best_http_host" => Variable::Authority,
                "request_method" => Variable::Method,
                "request_uri" => Variable::Target,
                "escaped_request_uri" => Variable::EscapedTarget,
                _ => Variable::Capture(
                    name.parse().map_err(|_| TemplateError::UnknownVariable(name.to_owned()))?,
                ),
            };
            parts.extend([Part::Variable(variable), Part::Text(rest.to_owned())]);
        }

        Ok(Self(parts))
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
    pub(crate) fn render(&self, append: impl Fn(Variable, &mut String)) -> String {
        let mut rendered = String::new();
        for part in &self.0 {
            match part {
                Part::Text(text) => rendered.push_str(text),
                Part::Variable(variable) => append(*variable, &mut rendered),
            }
        }
        rendered
    }

    pub(crate) fn variable_count(&self) -> usize {
        self.0.len() / 2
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
