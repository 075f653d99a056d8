//! The store members that this host knew when it last ran, for decisions that it makes while
//! stopped, and for its API server's failover.

use std::collections::BTreeSet;
use std::path::PathBuf;

use collect_btree::CollectBTree as _;
use wire::etcdserverpb::Member;

use crate::data_dir::join_config::JoinConfig;
use crate::data_dir::{DataDir, publish, write_if_changed};
use crate::{address, apiserver_endpoints};

/// The port on which a member serves API servers and etcd tools.
pub const CLIENT_PORT: u16 = 2379;

/// The port on which a member serves the other members.
pub const PEER_PORT: u16 = 2380;

/// The file in the store's PKI directory that records the member's address.
pub const ADDRESS_FILE: &str = "address";

/// Returns the address of this host's member, or `None` if its store was never open to others.
#[must_use]
pub fn own_address(data_dir: &DataDir) -> Option<String> {
    std::fs::read_to_string(data_dir.store_pki().join(ADDRESS_FILE)).ok()
}

/// Returns the URL at which the member at `address` serves clients.
#[must_use]
pub fn client_url(address: &str) -> String {
    format!("https://{}:{CLIENT_PORT}", address::url_host(address))
}

/// Returns the host of a member's first peer URL.
#[must_use]
pub fn member_host(member: &Member) -> &str {
    member.peer_ur_ls.first().map_or("", |url| host(url))
}

/// Records the store's current members. A failure is only logged.
pub fn record(data_dir: &DataDir, members: &[Member]) {
    // A single member may still be registered under a former address, which is not a peer.
    let peers = members.iter().map(member_host).filter(|_| members.len() > 1);
    let contents = Vec::from_iter(peers).join("\n");

    if let Err(error) = write_if_changed(&data_dir.store_members_file(), &contents) {
        tracing::info!(%error, "failed to record the store's members");
    }
    publish_failover_urls(data_dir);
}

/// Returns the addresses of the members that this host knew when it last ran.
#[must_use]
pub fn recorded_members(data_dir: &DataDir) -> BTreeSet<String> {
    if let Ok(addresses) = std::fs::read_to_string(data_dir.store_members_file()) {
        return addresses.lines().map(str::to_owned).collect_set();
    }

    // The file is missing before the first start. The API servers run on the same hosts as the
    // members, and a host that joined knows those of that time.
    let mut urls = apiserver_endpoints::saved_urls(data_dir);
    let joined = JoinConfig::read(data_dir).ok().flatten();
    let initial_cluster = joined.and_then(|joined| joined.initial_cluster).unwrap_or_default();
    let peer_urls = initial_cluster.split(',').filter_map(|entry| entry.split_once('='));
    urls.extend(peer_urls.map(|(_name, url)| url.to_owned()));

    urls.iter().map(|url| host(url).to_owned()).collect_set()
}

/// Returns the file from which this host's API server learns about the members on other hosts.
#[must_use]
pub fn failover_file(data_dir: &DataDir) -> PathBuf {
    data_dir.plan_dir().join("store-urls")
}

/// Writes the [`failover_file`].
pub fn publish_failover_urls(data_dir: &DataDir) {
    let mut others = recorded_members(data_dir);
    if others.len() == 1 {
        others.clear();
    }
    others.remove(&own_address(data_dir).unwrap_or_default());

    let urls: Vec<String> = others.iter().map(|address| client_url(address)).collect();
    publish(&failover_file(data_dir), &urls.join("\n"));
}

/// Returns the host of `https://host:port`.
#[must_use]
pub fn host(url: &str) -> &str {
    let host = url.trim_start_matches("https://").rsplit_once(':').map_or("", |(host, _)| host);
    host.trim_start_matches('[').trim_end_matches(']')
}
