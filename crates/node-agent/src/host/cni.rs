//! The network of pods as CNI plugins are told it: a routed veth pair per pod, addresses from the
//! node's range. Host ports are the service proxy's.

use std::io;
use std::net::IpAddr;
use std::path::Path;

use nix::sys::socket::SockaddrStorage;
use serde_json::json;

const NAME: &str = "10-ironclad.conflist";
const VERSION: &str = "1.0.0";
const MTU_USUAL: u32 = 1500;
/// What IPv6 needs.
const MTU_MIN: u32 = 1280;
/// What plugins call it.
pub(crate) const NETWORK: &str = "ironclad";

/// Where other networks put their configuration.
pub(crate) const USUAL_DIR: &str = "/etc/cni/net.d";
/// And their plugins.
pub(crate) const USUAL_PLUGINS: &str = "/opt/cni/bin";
/// Where containerd keeps what plugins have answered, whichever directory is its own.
pub(crate) const RESULTS: &str = "/var/lib/cni/results";

/// Who says how pods are connected.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Cni {
    /// We do.
    #[default]
    Ironclad,
    /// Somebody else, such as a DaemonSet of Flannel or Cilium. The node is not ready until then.
    External,
}

/// The largest packet of a pod that still fits the link of the node's address when it is in a tunnel, as RFC 7348 packs it.
/// Without this, large packets depend on ICMP, which networks lose.
pub(crate) fn mtu(node: IpAddr) -> Option<u32> {
    let is_node = |address: SockaddrStorage| match node {
        IpAddr::V4(node) => address.as_sockaddr_in().is_some_and(|own| own.ip() == node),
        IpAddr::V6(node) => address.as_sockaddr_in6().is_some_and(|own| own.ip() == node),
    };
    let mut all = nix::ifaddrs::getifaddrs().ok()?;
    let link =
        all.find(|link| link.address.is_some_and(is_node) && !node.is_loopback())?.interface_name;
    // The second is of the network namespace that has mounted it, which need not be ours.
    let read = |dir| std::fs::read_to_string(format!("{dir}/{link}/mtu")).ok()?.trim().parse().ok();
    let bytes: u32 = ["/proc/sys/net/ipv6/conf", "/sys/class/net"].into_iter().find_map(read)?;
    Some(bytes.saturating_sub(if node.is_ipv4() { 50 } else { 70 }).max(MTU_MIN))
}

/// The configuration for pods with addresses from `ranges`, one per address family, and packets of up to `mtu` bytes.
#[must_use]
pub fn config(ranges: &[String], mtu: Option<u32>, state: &Path) -> String {
    let subnets: Vec<_> = ranges.iter().map(|range| json!([{"subnet": range}])).collect();
    let routes: Vec<_> = ranges
        .iter()
        .map(|range| json!({"dst": if range.contains(':') { "::/0" } else { "0.0.0.0/0" }}))
        .collect();
    let mut plugins = Vec::new();
    if ranges.iter().any(|range| range.contains(':')) {
        // Nobody else has a pod's address; asking whether somebody does would take each pod almost two seconds. The plugin
        // wants to hear of one before it, and this is the first.
        plugins.push(json!({
            "type": "tuning",
            "sysctl": {"net.ipv6.conf.default.accept_dad": "0"},
            "prevResult": {"cniVersion": VERSION},
        }));
    }
    plugins.push(json!({
        "type": "ptp",
        "ipMasq": false,
        "mtu": mtu.unwrap_or(MTU_USUAL),
        "ipam": {
            "type": "host-local",
            "ranges": subnets,
            "routes": routes,
            "dataDir": state,
        },
    }));
    json!({"cniVersion": VERSION, "name": NETWORK, "plugins": plugins}).to_string()
}

/// Copies the plugins that `dir` lacks: containerd looks in one directory, and other networks call the standard plugins.
pub(crate) fn complete(dir: &Path, standard: &Path) -> io::Result<()> {
    for plugin in std::fs::read_dir(standard).into_iter().flatten().flatten() {
        let (to, unfinished) = (dir.join(plugin.file_name()), dir.join(".new"));
        if !to.exists() {
            std::fs::create_dir_all(dir)?;
            std::fs::copy(plugin.path(), &unfinished)?;
            std::fs::rename(unfinished, to)?;
        }
    }
    Ok(())
}

/// Removes the results in `dir` that a power cut has left unwritten. Without its result containerd ends a sandbox; with a
/// torn one it never does, and the pod does not start again.
pub(crate) fn forget_torn(dir: &Path) {
    for path in std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path()) {
        let is_torn = |text: Vec<u8>| serde_json::from_slice::<serde_json::Value>(&text).is_err();
        if std::fs::read(&path).is_ok_and(is_torn)
            && let Err(error) = std::fs::remove_file(&path)
        {
            tracing::warn!(%error, path = %path.display(), "a torn result of CNI stays");
        }
    }
}

/// Removes the configuration that [`write`] wrote.
///
/// # Errors
/// When it is there and cannot be removed.
pub fn remove(dir: &Path) -> io::Result<()> {
    match std::fs::remove_file(dir.join(NAME)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Writes the configuration to `dir` unless it is there already.
///
/// # Errors
/// When the file cannot be written.
pub fn write(dir: &Path, text: &str) -> io::Result<()> {
    let file = dir.join(NAME);
    if std::fs::read_to_string(&file).is_ok_and(|present| present == text) {
        return Ok(());
    }
    std::fs::create_dir_all(dir)?;
    let fresh = dir.join(".new");
    std::fs::write(&fresh, text)?;
    std::fs::rename(fresh, file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_torn_results_are_forgotten() {
        let dir = tempfile::tempdir().unwrap();
        let results = [("whole", "{}"), ("empty", ""), ("zeros", "\0\0"), ("half", "{\"kind\":")];
        for (name, text) in results {
            std::fs::write(dir.path().join(name), text).unwrap();
        }
        forget_torn(dir.path());
        assert_eq!(
            results.map(|(name, _)| dir.path().join(name).exists()),
            [true, false, false, false]
        );
    }

    #[test]
    fn one_range_per_family() {
        let ranges = ["10.1.0.0/24".to_owned(), "fd00::/64".to_owned()];
        let text = config(&ranges, None, Path::new("/state"));
        let parsed: serde_json::Value = serde_json::from_str(&text).unwrap();
        let ipam = &parsed["plugins"][1]["ipam"];
        assert_eq!(ipam["ranges"][0][0]["subnet"], "10.1.0.0/24");
        assert_eq!(ipam["routes"][1]["dst"], "::/0");
        assert!(parsed["plugins"][2].is_null());
        let four = config(&ranges[..1], None, Path::new("/state"));
        let four: serde_json::Value = serde_json::from_str(&four).unwrap();
        assert_eq!(four["plugins"][0]["type"], "ptp");
    }
}
