//! Reads the annotations that redirect a request or rewrite its path.

use http::StatusCode;

use super::{Reader, Rewrite, URL, parse_token, parse_url};
use crate::routing::filter::{Filter, PathRewrite};
use crate::routing::route::RedirectStyle;
use crate::routing::template::{OWN_ORIGIN, Template};

impl Reader<'_> {
    pub(super) fn redirect_style(&mut self) -> RedirectStyle {
        RedirectStyle {
            drops_trailing_slash: !self.is_on("preserve-trailing-slash"),
            names_port: self.is_on("use-port-in-redirects"),
        }
    }

    pub(super) fn redirect(&mut self) -> Option<Filter> {
        let temporal = self.redirect_of("temporal-redirect", StatusCode::FOUND);
        temporal.or(self.redirect_of("permanent-redirect", StatusCode::MOVED_PERMANENTLY))
    }

    fn redirect_of(&mut self, name: &str, default: StatusCode) -> Option<Filter> {
        let is_relative = self.is_on("relative-redirects");
        let url = self
            .get(name, URL, |url| if is_relative { parse_url(url) } else { parse_absolute(url) })?;

        let status = self.get(&format!("{name}-code"), "a status from 300 to 308", |text| {
            text.parse::<StatusCode>().ok().filter(|status| (300..=308).contains(&status.as_u16()))
        });
        Some(Filter::RedirectTo(status.unwrap_or(default), url))
    }

    pub(super) fn app_root(&mut self) -> Option<Filter> {
        let url = self.get("app-root", "a path other than /", |path| {
            if path.starts_with('/') && path != "/" { parse_absolute(path) } else { None }
        })?;
        Some(Filter::RedirectTo(StatusCode::FOUND, url))
    }

    /// Returns the URL of the login page, with a parameter that leads back to the request.
    pub(super) fn sign_in(&mut self) -> Option<Template> {
        let parameter = self.get("auth-signin-redirect-param", "a parameter name", parse_token);
        let parameter = parameter.as_deref().unwrap_or("rd");

        self.get("auth-signin", URL, |url| {
            let query = url.split_once('?').map(|(_, query)| query);
            let mut pairs = form_urlencoded::parse(query.unwrap_or_default().as_bytes());
            if pairs.any(|(name, value)| name == parameter && !value.is_empty()) {
                return parse_absolute(url);
            }

            let separator = if query.is_some() { '&' } else { '?' };
            parse_absolute(&format!("{url}{separator}{parameter}={OWN_ORIGIN}$escaped_request_uri"))
        })
    }

    /// As in nginx's `rewrite`, a target with a scheme is a redirect.
    pub(super) fn rewrite(&mut self) -> Option<Rewrite> {
        let prefix = self.header("x-forwarded-prefix", "x-forwarded-prefix");

        self.get("rewrite-target", "a path or a URL, with $1 to $9", |target| {
            let template = parse_url(target)?;
            let has_scheme =
                ["http://", "https://", "$scheme"].iter().any(|scheme| target.starts_with(scheme));

            let mut filters = vec![if has_scheme {
                Filter::RedirectWithQuery(StatusCode::FOUND, template)
            } else {
                Filter::RewritePath(PathRewrite::Captures(template))
            }];
            filters.extend(prefix.map(|header| Filter::RequestHeaderTemplates(vec![header])));
            Some(Rewrite { target: target.to_owned(), filters })
        })
    }
}

/// Parses a URL, and puts the request's scheme and host before a mere path.
fn parse_absolute(url: &str) -> Option<Template> {
    if url.starts_with('/') { parse_url(&format!("{OWN_ORIGIN}{url}")) } else { parse_url(url) }
}
