//! Sends requests with the rights of another user. Upstream: `transport.NewImpersonatingRoundTripper`.

use std::collections::BTreeMap;

use daemon::Channel;
use http::{HeaderMap, HeaderName};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use tower::ServiceExt as _;

/// Returns a channel whose requests have the rights of `username`, with its `groups` and `extra`.
///
/// # Errors
/// If one of the values cannot be a header.
pub fn impersonating(
    channel: Channel,
    username: &str,
    groups: &[String],
    extra: &BTreeMap<String, Vec<String>>,
) -> Result<Channel, http::Error> {
    let mut headers = HeaderMap::new();
    headers.insert("impersonate-user", username.as_bytes().try_into()?);
    for group in groups {
        headers.append("impersonate-group", group.as_bytes().try_into()?);
    }
    for (key, values) in extra {
        let key = utf8_percent_encode(key, NON_ALPHANUMERIC);
        let name: HeaderName = format!("impersonate-extra-{key}").parse()?;
        for value in values {
            headers.append(&name, value.as_bytes().try_into()?);
        }
    }

    Ok(Channel::new(channel.map_request(move |mut request: http::Request<_>| {
        request.headers_mut().extend(headers.clone());
        request
    })))
}
