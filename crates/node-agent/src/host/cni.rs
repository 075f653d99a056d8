//! The CNI configuration of the built-in pod network: a routed veth pair per pod, with addresses
//! from the node's pod CIDRs. Host ports are implemented by the service proxy.

use std::fs::File;
use std::io;
use std::net::IpAddr;
use std::path::Path;

use nix::sys::socket::SockaddrStorage;
use serde_json::json;
use well_known::wireguard::{self, PodEncryption};

const CONFLIST_FILE: &str = "10-ironclad.conflist";
const CNI_VERSION: &str = "1.0.0";
const DEFAULT_MTU: u32 = 1500;

/// The minimum MTU for IPv6.
const MIN_MTU: u32 = 1280;

/// The CNI network name.
pub(crate) const NETWORK_NAME: &str = "ironclad";

/// The standard CNI configuration directory, used by third-party networks.
pub(crate) const DEFAULT_CONF_DIR: &str = "/etc/cni/net.d";

/// The standard CNI plugin directory.
pub(crate) const DEFAULT_BIN_DIR: &str = "/opt/cni/bin";

/// Where containerd caches CNI results, regardless of its own root directory.
pub(crate) const RESULTS_CACHE_DIR: &str = "/var/lib/cni/results";

/// Selects who provides the pod network.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum CniProvider {
    /// Use the built-in pod network.
    #[default]
    Ironclad,
    /// Use a third-party CNI, such as Flannel or Cilium. The node is not ready until it is
    /// installed.
    External,
}

/// Returns the pod MTU: the MTU of the interface with the node's address, minus the overhead of
/// VXLAN (RFC 7348) or WireGuard. Otherwise large packets would rely on path MTU discovery, whose
/// ICMP messages are often dropped.
pub(crate) fn pod_mtu(node: IpAddr, encryption: PodEncryption) -> Option<u32> {
    let is_node_address = |address: SockaddrStorage| match node {
        IpAddr::V4(node) => address.as_sockaddr_in().is_some_and(|addr| addr.ip() == node),
        IpAddr::V6(node) => address.as_sockaddr_in6().is_some_and(|addr| addr.ip() == node),
    };

    let mut interfaces = nix::ifaddrs::getifaddrs().ok()?;
    let link = interfaces
        .find(|link| link.address.is_some_and(is_node_address) && !node.is_loopback())?
        .interface_name;

    // Prefer `/proc`: sysfs reflects the network namespace that mounted it, which may not be ours.
    let read = |dir| std::fs::read_to_string(format!("{dir}/{link}/mtu")).ok()?.trim().parse().ok();
    let link_mtu: u32 = ["/proc/sys/net/ipv6/conf", "/sys/class/net"].into_iter().find_map(read)?;
    let overhead = match (encryption, node) {
        (PodEncryption::Wireguard, _) => wireguard::OVERHEAD_BYTES,
        (PodEncryption::None, IpAddr::V4(_)) => 50,
        (PodEncryption::None, IpAddr::V6(_)) => 70,
    };
    Some(link_mtu.saturating_sub(overhead).max(MIN_MTU))
}

/// Returns the CNI conflist for the given pod CIDRs, one per address family.
#[must_use]
pub fn render_conflist(cidrs: &[String], mtu: Option<u32>, ipam_dir: &Path) -> String {
    let subnets: Vec<_> = cidrs.iter().map(|cidr| json!([{"subnet": cidr}])).collect();
    let routes: Vec<_> = cidrs
        .iter()
        .map(|cidr| json!({"dst": if cidr.contains(':') { "::/0" } else { "0.0.0.0/0" }}))
        .collect();

    let mut plugins = Vec::new();
    if cidrs.iter().any(|cidr| cidr.contains(':')) {
        // Disable duplicate address detection: pod addresses are unique, and it delays each pod by
        // almost two seconds. The `tuning` plugin requires a `prevResult` even though it runs
        // first.
        plugins.push(json!({
            "type": "tuning",
            "sysctl": {"net.ipv6.conf.default.accept_dad": "0"},
            "prevResult": {"cniVersion": CNI_VERSION},
        }));
    }

    plugins.push(json!({
        "type": "ptp",
        "ipMasq": false,
        "mtu": mtu.unwrap_or(DEFAULT_MTU),
        "ipam": {
            "type": "host-local",
            "ranges": subnets,
            "routes": routes,
            "dataDir": ipam_dir,
        },
    }));

    json!({"cniVersion": CNI_VERSION, "name": NETWORK_NAME, "plugins": plugins}).to_string()
}

/// Copies the standard plugins that `dir` lacks. containerd searches only one directory, and
/// third-party networks delegate to the standard plugins.
///
/// # Errors
/// If a plugin cannot be copied.
pub fn install_missing_plugins(dir: &Path, standard_dir: &Path) -> io::Result<()> {
    for plugin in std::fs::read_dir(standard_dir).into_iter().flatten().flatten() {
        let target = dir.join(plugin.file_name());
        let temp_path = dir.join(".new");
        if !target.exists() {
            std::fs::create_dir_all(dir)?;
            std::fs::copy(plugin.path(), &temp_path)?;

            // A copy that a power cut has emptied would never be replaced.
            File::open(&temp_path)?.sync_all()?;
            std::fs::rename(temp_path, target)?;
            File::open(dir)?.sync_all()?;
        }
    }

    Ok(())
}

/// Removes cached CNI results that a power failure left incomplete. containerd can tear down a
/// sandbox without a result, but not with a corrupt one, so the pod would never restart.
pub(crate) fn remove_corrupt_results(dir: &Path) {
    for path in std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path()) {
        let is_corrupt =
            |text: Vec<u8>| serde_json::from_slice::<serde_json::Value>(&text).is_err();
        if std::fs::read(&path).is_ok_and(is_corrupt)
            && let Err(error) = std::fs::remove_file(&path)
        {
            tracing::warn!(%error, path = %path.display(), "failed to remove corrupt CNI result");
        }
    }
}

/// Removes the configuration written by `write`.
///
/// # Errors
/// If the file exists and cannot be removed.
pub fn remove(dir: &Path) -> io::Result<()> {
    match std::fs::remove_file(dir.join(CONFLIST_FILE)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Atomically writes the configuration to `dir`, unless it is unchanged.
///
/// # Errors
/// If the file cannot be written.
pub fn write(dir: &Path, text: &str) -> io::Result<()> {
    let file = dir.join(CONFLIST_FILE);
    if std::fs::read_to_string(&file).is_ok_and(|current| current == text) {
        return Ok(());
    }

    std::fs::create_dir_all(dir)?;
    let temp_path = dir.join(".new");
    std::fs::write(&temp_path, text)?;
    std::fs::rename(temp_path, file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_corrupt_results_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        let results = [("whole", "{}"), ("empty", ""), ("zeros", "\0\0"), ("half", "{\"kind\":")];
        for (name, text) in results {
            std::fs::write(dir.path().join(name), text).unwrap();
        }

        remove_corrupt_results(dir.path());
        assert_eq!(
            results.map(|(name, _)| dir.path().join(name).exists()),
            [true, false, false, false]
        );
    }

    #[test]
    fn conflist_has_one_cidr_per_family() {
        let cidrs = ["10.1.0.0/24".to_owned(), "fd00::/64".to_owned()];
        let text = render_conflist(&cidrs, None, Path::new("/state"));
        let parsed: serde_json::Value = serde_json::from_str(&text).unwrap();
        let ipam = &parsed["plugins"][1]["ipam"];
        assert_eq!(ipam["ranges"][0][0]["subnet"], "10.1.0.0/24");
        assert_eq!(ipam["routes"][1]["dst"], "::/0");
        assert!(parsed["plugins"][2].is_null());

        let ipv4_only = render_conflist(&cidrs[..1], None, Path::new("/state"));
        let ipv4_only: serde_json::Value = serde_json::from_str(&ipv4_only).unwrap();
        assert_eq!(ipv4_only["plugins"][0]["type"], "ptp");
    }
}
