//! Entry points for the fuzz targets of the private parsers.

use collect_btree::CollectBTree as _;
use component_helpers::ingress_annotations::NGINX_DOMAIN;
use futures::FutureExt as _;

use crate::data_plane::proxy_protocol;
use crate::ingresses::annotations::Annotations;
use crate::routing::htpasswd::Htpasswd;

/// Parses lines of the form `name=value` as annotations of ingress-nginx.
pub fn annotations(text: &str) {
    let pairs = text.lines().filter_map(|line| line.split_once('='));
    let all = pairs.map(|(name, value)| (format!("{NGINX_DOMAIN}/{name}"), value.to_owned()));
    Annotations::parse(&all.collect_map(), "ns");
}

/// Parses an htpasswd file, and checks a wrong password of the users `a` and `b`.
pub fn htpasswd(text: &str) {
    let Ok(users) = Htpasswd::parse(text) else { return };
    assert!(!users.verify(b"a:wrong") && !users.verify(b"b:wrong"));
}

/// Reads a PROXY protocol header.
pub fn proxy_header(mut bytes: &[u8]) {
    assert!(proxy_protocol::read_header(&mut bytes).now_or_never().is_some());
}
