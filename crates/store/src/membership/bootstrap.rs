//! Static cluster bootstrap: parses `initial_cluster` and derives member and cluster IDs.
//!
//! IDs are derived as in etcd, so all members of a new cluster compute the same ones independently.

use std::collections::BTreeSet;

use sha1::{Digest as _, Sha1};

/// A member listed in `initial_cluster`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InitialMember {
    /// The member name.
    pub name: String,
    /// The peer URLs, sorted.
    pub urls: Vec<String>,
}

/// An invalid member list or URL.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MemberListError {
    /// An item is not of the form `name=url`.
    #[error("{0:?} is not of the form name=url")]
    InvalidPair(String),
    /// A URL is not of the form `scheme://host:port`.
    #[error("{0:?} is not a URL of the form https://host:port")]
    InvalidUrl(String),
    /// A URL is listed more than once.
    #[error("{0} is listed for more than one member")]
    DuplicateUrl(String),
}

/// Parses `a=https://host:port,b=…`. A repeated name adds a URL to that member.
///
/// # Errors
/// Fails if the list is malformed or contains a duplicate URL.
pub fn parse(list: &str) -> Result<Vec<InitialMember>, MemberListError> {
    let mut members: Vec<InitialMember> = Vec::new();
    let mut seen_urls = BTreeSet::new();
    for pair in list.split(',').map(str::trim).filter(|pair| !pair.is_empty()) {
        let (name, url) =
            pair.split_once('=').ok_or_else(|| MemberListError::InvalidPair(pair.to_owned()))?;
        let url = check_url(url)?;

        if !seen_urls.insert(url.clone()) {
            return Err(MemberListError::DuplicateUrl(url));
        }

        match members.iter_mut().find(|member| member.name == name) {
            Some(member) => member.urls.push(url),
            None => members.push(InitialMember { name: name.to_owned(), urls: vec![url] }),
        }
    }

    members.iter_mut().for_each(|named| named.urls.sort());
    Ok(members)
}

/// Parses and sorts comma-separated URLs.
///
/// # Errors
/// Fails if a URL is invalid.
pub fn parse_urls(list: &str) -> Result<Vec<String>, MemberListError> {
    let parts = list.split(',').map(str::trim).filter(|url| !url.is_empty());
    let mut urls: Vec<String> = parts.map(check_url).collect::<Result<_, _>>()?;
    urls.sort();
    Ok(urls)
}

/// Validates a URL and strips trailing slashes.
///
/// # Errors
/// Fails unless the URL consists of exactly a scheme, host and port.
pub fn check_url(url: &str) -> Result<String, MemberListError> {
    let invalid = || MemberListError::InvalidUrl(url.to_owned());
    let trimmed = url.trim_end_matches('/');
    let rest = trimmed.strip_prefix("https://").or_else(|| trimmed.strip_prefix("http://"));
    let (host, port) = rest.and_then(|rest| rest.rsplit_once(':')).ok_or_else(invalid)?;
    let valid_host = !host.is_empty() && !host.contains(['/', '?', '#', '@', ' ']);

    match port.parse::<u16>() {
        Ok(1..) if valid_host => Ok(trimmed.to_owned()),
        _ => Err(invalid()),
    }
}

/// Derives a member ID from the peer URLs, the cluster token and, for a member added later, the
/// Unix time in seconds.
#[must_use]
pub fn member_id(urls: &[String], token: &str, added_s: Option<u64>) -> u64 {
    let mut sorted: Vec<&str> = urls.iter().map(String::as_str).collect();
    sorted.sort_unstable();
    let added = added_s.map_or_else(String::new, |second| second.to_string());
    sha1_prefix([sorted.concat().as_bytes(), token.as_bytes(), added.as_bytes()].concat())
}

/// Derives the cluster ID from the IDs of the initial members.
#[must_use]
pub fn cluster_id(members: impl IntoIterator<Item = u64>) -> u64 {
    let sorted: BTreeSet<u64> = members.into_iter().collect();
    sha1_prefix(sorted.into_iter().flat_map(u64::to_be_bytes).collect())
}

fn sha1_prefix(bytes: Vec<u8>) -> u64 {
    let hash = Sha1::digest(bytes);
    hash.iter().take(8).fold(0, |id, byte| id << 8 | u64::from(*byte))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_match_etcd() {
        // These are the IDs of an etcd server with default settings.
        let member = member_id(&["http://localhost:2380".to_owned()], "etcd-cluster", None);
        assert_eq!(member, 0x8e9e_05c5_2164_694d);
        assert_eq!(cluster_id([member]), 0xcdf8_1819_4e3a_8c32);
        assert_eq!(cluster_id([1, 2]), cluster_id([2, 1]));
    }

    #[test]
    fn member_list_errors_name_the_invalid_item() {
        let member = |name: &str, urls: &[&str]| InitialMember {
            name: name.to_owned(),
            urls: urls.iter().map(|url| (*url).to_owned()).collect(),
        };

        assert_eq!(
            parse("a=http://h:2,b=https://[::1]:3/, a=http://h:1").unwrap(),
            [member("a", &["http://h:1", "http://h:2"]), member("b", &["https://[::1]:3"])]
        );

        assert_eq!(parse("").unwrap(), []);
        for (list, message) in [
            ("http://h:1", "\"http://h:1\" is not of the form name=url"),
            ("a=h:1", "\"h:1\" is not a URL of the form https://host:port"),
            ("a=http://h", "\"http://h\" is not a URL of the form https://host:port"),
            ("a=http://h:0", "\"http://h:0\" is not a URL of the form https://host:port"),
            ("a=http://h:1/p", "\"http://h:1/p\" is not a URL of the form https://host:port"),
            ("a=http://h:1,b=http://h:1/", "http://h:1 is listed for more than one member"),
        ] {
            assert_eq!(parse(list).unwrap_err().to_string(), message);
        }
    }
}
