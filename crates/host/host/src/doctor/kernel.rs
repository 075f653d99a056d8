//! Checks kernel features by using them in a temporary network namespace.
//!
//! Kernel configurations and module lists are often absent, and a module on disk may not load. A
//! request makes the kernel load the module, exactly as it will for the node.

use std::os::fd::AsRawFd as _;
use std::path::Path;

use anyhow::Context as _;
use nix::sched::{CloneFlags, unshare};
use nix::sys::socket::{self, AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType};
use rtnetlink::{LinkVeth, LinkVxlan, LinkWireguard};

use super::{Finding, NodeRequirements, Requirements, ServiceProxy};
use crate::commands::find_executable;
use crate::networks::with_rtnetlink;

const CHECK: &str = "kernel";

/// `NFT_MSG_GETGEN` in the nftables subsystem, and its `nfgenmsg` header.
const NFT_GET_GENERATION: u16 = (10 << 8) | 16;
const NFGENMSG: [u8; 4] = [0; 4];

/// The generic netlink controller, and its command that looks up a family by name.
const GENL_ID_CTRL: u16 = 16;
const CTRL_CMD_GETFAMILY: [u8; 4] = [3, 1, 0, 0];
const CTRL_ATTR_FAMILY_NAME: u16 = 2;

const NLMSG_HEADER_BYTES: usize = 16;
const NLMSG_ERROR: u16 = 2;
const NLM_F_REQUEST: u16 = 1;

/// Which features the kernel has.
#[derive(Debug, Clone, Copy)]
struct Features {
    veth: bool,
    vxlan: bool,
    nftables: bool,
    /// True if IPVS is not needed, because looking for it would load the module.
    ipvs: bool,
    ipv6: bool,
    /// `None` if it is not needed.
    wireguard: Option<Wireguard>,
}

/// The implementation of WireGuard that a node would use.
#[derive(Debug, Clone, Copy)]
enum Wireguard {
    Kernel,
    Userspace,
    Missing,
}

pub(super) fn check(requirements: &Requirements) -> Vec<Finding> {
    let Some(node) = &requirements.node else { return Vec::new() };

    let findings = match probe(node) {
        Ok(features) => evaluate(node, features),
        // The privileges check reports this.
        Err(error) if error.downcast_ref() == Some(&nix::errno::Errno::EPERM) => {
            vec![Finding::info(CHECK, "not checked, because that requires root")]
        }
        Err(error) => vec![Finding::failure(
            CHECK,
            format!("{error:#}"),
            "Use a kernel with CONFIG_NET_NS, and raise the sysctl user.max_net_namespaces.",
        )],
    };
    findings
        .into_iter()
        .map(|finding| finding.blocking_only_first_start(requirements.phase))
        .collect()
}

fn probe(node: &NodeRequirements) -> anyhow::Result<Features> {
    let ipv6 = std::fs::read_to_string(Path::new("/proc/sys/net/ipv6/conf/all/disable_ipv6"));
    let enter_namespace =
        || unshare(CloneFlags::CLONE_NEWNET).context("cannot create a network namespace");

    with_rtnetlink(enter_namespace, async |handle: rtnetlink::Handle| {
        let veth = LinkVeth::new("probe0", "probe1").build();
        let vxlan = LinkVxlan::new("probe2", 1).build();

        Ok(Features {
            veth: handle.link().add(veth).execute().await.is_ok(),
            vxlan: handle.link().add(vxlan).execute().await.is_ok(),
            nftables: is_accepted(SockProtocol::NetlinkNetFilter, NFT_GET_GENERATION, &NFGENMSG),
            ipvs: node.proxy_mode != Some(ServiceProxy::Ipvs) || has_ipvs(),
            ipv6: ipv6.is_ok_and(|disabled| disabled.trim() == "0"),
            wireguard: match node.wireguard_port {
                Some(_) => Some(probe_wireguard(&handle).await),
                None => None,
            },
        })
    })
}

async fn probe_wireguard(handle: &rtnetlink::Handle) -> Wireguard {
    if handle.link().add(LinkWireguard::new("probe3").build()).execute().await.is_ok() {
        Wireguard::Kernel
    } else if find_executable("wireguard-go").is_some() && Path::new("/dev/net/tun").exists() {
        Wireguard::Userspace
    } else {
        Wireguard::Missing
    }
}

fn has_ipvs() -> bool {
    // An attribute is its length, its type and its value, padded to four bytes.
    let attribute = [9_u16.to_ne_bytes(), CTRL_ATTR_FAMILY_NAME.to_ne_bytes()].concat();
    let payload = [&CTRL_CMD_GETFAMILY[..], &attribute, b"IPVS\0\0\0\0"].concat();
    is_accepted(SockProtocol::NetlinkGeneric, GENL_ID_CTRL, &payload)
}

/// Sends one netlink request, and returns whether the kernel responded with something other than
/// an error.
fn is_accepted(protocol: SockProtocol, message_type: u16, payload: &[u8]) -> bool {
    let length = u32::try_from(NLMSG_HEADER_BYTES + payload.len()).unwrap_or_default();
    let mut request = length.to_ne_bytes().to_vec();
    request.extend([message_type, NLM_F_REQUEST].map(u16::to_ne_bytes).concat());
    request.resize(NLMSG_HEADER_BYTES, 0);
    request.extend(payload);

    // The kernel handles the request within `send`, so the response is already queued.
    let mut header = [0; NLMSG_HEADER_BYTES];
    let exchange =
        socket::socket(AddressFamily::Netlink, SockType::Raw, SockFlag::SOCK_CLOEXEC, protocol)
            .and_then(|socket| {
                socket::send(socket.as_raw_fd(), &request, MsgFlags::empty())?;
                socket::recv(socket.as_raw_fd(), &mut header, MsgFlags::MSG_DONTWAIT)
            });

    exchange.is_ok() && header[4..6] != NLMSG_ERROR.to_ne_bytes()
}

fn evaluate(node: &NodeRequirements, features: Features) -> Vec<Finding> {
    let load = |module: &str| {
        format!(
            "Run 'modprobe {module}'. If that fails, reboot into the installed kernel or install \
             its modules (linux-modules-extra on Ubuntu)."
        )
    };
    let mut findings = Vec::new();

    if !features.veth {
        findings.push(Finding::failure(CHECK, "the kernel has no veth interfaces", load("veth")));
    }
    if !features.nftables && node.proxy_mode.is_some() {
        findings.push(Finding::failure(CHECK, "the kernel has no nftables", load("nf_tables")));
    }
    if !features.ipvs {
        let fix = format!("{} Or pass '--proxy-mode nftables'.", load("ip_vs"));
        findings.push(Finding::failure(CHECK, "the kernel has no IPVS", fix));
    }

    match features.wireguard {
        None | Some(Wireguard::Kernel) => {}
        Some(Wireguard::Userspace) => findings.push(Finding::info(
            CHECK,
            "the kernel has no WireGuard, so the slower wireguard-go encrypts pod traffic",
        )),
        Some(Wireguard::Missing) => findings.push(Finding::failure(
            CHECK,
            "the kernel has no WireGuard, which cluster.pod_encryption needs",
            format!("{} Or install wireguard-go, which needs /dev/net/tun.", load("wireguard")),
        )),
    }

    let needs_vxlan = !node.has_external_cni && features.wireguard.is_none();
    if !features.vxlan && node.proxy_mode.is_some() && needs_vxlan {
        let message =
            "the kernel has no VXLAN, so pods cannot reach nodes on other subnets or in a cloud";
        findings.push(Finding::warning(CHECK, message, load("vxlan")));
    }
    if !features.ipv6 && node.pod_cidr.contains(':') {
        findings.push(Finding::failure(
            CHECK,
            "the cluster uses IPv6, which is disabled on this host",
            "Run 'sysctl net.ipv6.conf.all.disable_ipv6=0', and remove 'ipv6.disable=1' from the \
             kernel command line.",
        ));
    }

    if findings.is_empty() {
        let release = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
        let message = format!("Linux {} has the required network features", release.trim());
        findings.push(Finding::ok(CHECK, message));
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::doctor::{Runtime, Severity};

    #[test]
    fn only_features_of_enabled_components_are_required() {
        let features = Features {
            veth: true,
            vxlan: false,
            nftables: false,
            ipvs: true,
            ipv6: false,
            wireguard: None,
        };
        let mut node = NodeRequirements {
            runtime: Runtime::External("socket".into()),
            has_external_cni: false,
            proxy_mode: None,
            wireguard_port: None,
            has_dns: true,
            pod_cidr: "10.244.0.0/16".into(),
            service_cidr: "10.96.0.0/16".into(),
        };
        let severities = |node: &NodeRequirements| {
            evaluate(node, features).iter().map(|finding| finding.severity).collect::<Vec<_>>()
        };
        assert_eq!(severities(&node), [Severity::Ok]);

        node.proxy_mode = Some(ServiceProxy::Nftables);
        node.pod_cidr = "fd00::/56".into();
        assert_eq!(severities(&node), [Severity::Failure, Severity::Warning, Severity::Failure]);
    }
}
