//! Entry points for the fuzz targets of the private parsers.

use component_helpers::ingress_annotations::{IMPLEMENTED, NGINX_DOMAIN};
use futures::FutureExt as _;

use crate::data_plane::proxy_protocol;
use crate::ingresses::annotations::Annotations;
use crate::routing::htpasswd::Htpasswd;

/// Parses lines as the values of annotations. The first byte of a line selects the annotation.
pub fn annotations(text: &str) {
    let names = Vec::from_iter(IMPLEMENTED.split(' '));
    let all = text.lines().filter_map(|line| {
        let (first, value) = line.split_at_checked(1)?;
        let name = names[usize::from(first.as_bytes()[0]) % names.len()];
        Some((format!("{NGINX_DOMAIN}/{name}"), value.to_owned()))
    });
    Annotations::parse(&all.collect(), "ns");
}

/// Parses an htpasswd file, which must not accept a user that it lacks.
pub fn htpasswd(text: &str) {
    assert!(!Htpasswd::parse(text).is_ok_and(|users| users.verify(b"no\nuser:password")));
}

/// Reads a PROXY protocol header.
pub fn proxy_header(mut bytes: &[u8]) {
    assert!(proxy_protocol::read_header(&mut bytes).now_or_never().is_some());
}
