//! Tests the proxy's netlink requests against the kernel.

use anyhow::ensure;
use integration_tests::host;
use integration_tests::host::Trial;
use proxy::linux::netlink::resolve_generic_family;

/// The fixed ID of the generic netlink controller, `nlctrl`.
const GENL_ID_CTRL: u16 = 0x10;

pub(crate) fn trials() -> Vec<Trial> {
    // Forcing the socket buffer sizes needs `CAP_NET_ADMIN`.
    host::trials_unless_missing(
        &host::missing_among(&["root", "iproute2 and nftables"]),
        vec![("root_generic_netlink_family_is_resolved", generic_family_is_resolved)],
    )
}

fn generic_family_is_resolved() -> anyhow::Result<()> {
    let id = resolve_generic_family("nlctrl")?;
    ensure!(id == GENL_ID_CTRL, "nlctrl has the ID {id}");

    let unknown = resolve_generic_family("no-such-family");
    ensure!(unknown.is_err(), "{unknown:?}");
    Ok(())
}
