//! The host names in the cluster DNS that are no names of Services: those of a ConfigMap, and
//! addresses with dashes. The DNS server answers them, and the diagnosis must know that they resolve.

use std::net::IpAddr;

/// The namespace of [`CONFIG_MAP`].
pub const NAMESPACE: &str = "kube-system";

/// The name of the ConfigMap. Each of its values has the format of `/etc/hosts`.
pub const CONFIG_MAP: &str = "ironclad-dns";

/// The limits of RFC 1035, 2.3.4.
const MAX_LABEL_BYTES: usize = 63;
const MAX_NAME_BYTES: usize = 253;

/// Returns whether the cluster DNS can serve a name. Unlike Kubernetes' names, it may have
/// underscores.
#[must_use]
pub fn is_host_name(name: &str) -> bool {
    let is_label = |label: &str| {
        (1..=MAX_LABEL_BYTES).contains(&label.len())
            && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
    };
    name.len() <= MAX_NAME_BYTES && name.split('.').all(is_label)
}

/// Parses `ADDRESS NAME...` into lower-case names without a final dot, each with the address. A
/// comment or an empty line has none. Returns `None` for any other line.
#[must_use]
pub fn parse_line(line: &str) -> Option<Vec<(String, IpAddr)>> {
    let mut words = line.split('#').next().unwrap_or_default().split_whitespace();
    let Some(address) = words.next() else { return Some(Vec::new()) };
    let address = address.parse().ok()?;

    let names = words.map(|name| name.trim_end_matches('.').to_ascii_lowercase());
    let entries = Vec::from_iter(names.map(|name| (name, address)));
    let is_valid = !entries.is_empty() && entries.iter().all(|(name, _)| is_host_name(name));
    is_valid.then_some(entries)
}

/// Parses a label such as `10-244-0-5`, or an IPv6 address with dashes for colons.
#[must_use]
pub fn parse_dashed_ip(label: &str) -> Option<IpAddr> {
    [".", ":"].iter().find_map(|separator| label.replace('-', separator).parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_is_an_address_with_names_or_a_comment() {
        let address = IpAddr::from([192, 0, 2, 1]);
        let entries = vec![("nas.lan".to_owned(), address), ("nas".to_owned(), address)];
        assert_eq!(parse_line("192.0.2.1 NAS.lan. nas # storage"), Some(entries));

        for line in ["", "# 192.0.2.1 a"] {
            assert_eq!(parse_line(line), Some(Vec::new()), "{line}");
        }
        for line in ["192.0.2.1", "nas 192.0.2.1", "192.0.2.1 *.lan"] {
            assert_eq!(parse_line(line), None, "{line}");
        }
    }
}
