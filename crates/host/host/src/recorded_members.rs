//! The store members that this host knew when it last ran, for decisions that it makes while
//! stopped.

use crate::data_dir::DataDir;
use std::collections::BTreeSet;
use wire::etcdserverpb::Member;

use crate::apiserver_endpoints;

/// Returns the host of a member's first peer URL.
pub(crate) fn member_host(member: &Member) -> &str {
    member.peer_ur_ls.first().map_or("", |url| host(url))
}

/// Returns the addresses of the members that this host knew when it last ran.
pub(crate) fn recorded_members(data_dir: &DataDir) -> BTreeSet<String> {
    if let Ok(addresses) = std::fs::read_to_string(data_dir.store_members_file()) {
        return addresses.lines().map(str::to_owned).collect();
    }

    // Older releases and separate daemons do not write that file. The API servers run on the same
    // hosts as the members, and a host that joined knows the members of that time.
    let mut urls = apiserver_endpoints::saved_urls(data_dir);
    let credentials = pki::credentials::NodeCredentials::open(data_dir).ok().flatten();
    let initial_cluster =
        credentials.and_then(|member| member.config.initial_cluster).unwrap_or_default();
    let peer_urls = initial_cluster.split(',').filter_map(|entry| entry.split_once('='));
    urls.extend(peer_urls.map(|(_name, url)| url.to_owned()));

    urls.iter().map(|url| host(url).to_owned()).collect()
}

/// Returns the host of `https://host:port`.
pub fn host(url: &str) -> &str {
    let host = url.trim_start_matches("https://").rsplit_once(':').map_or("", |(host, _)| host);
    host.trim_start_matches('[').trim_end_matches(']')
}
