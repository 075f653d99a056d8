//! Constructors for nftables expressions: loads, comparisons, lookups and verdicts.

use std::ffi::CStr;

use super::{Expr, IpFamily, NFT_REG_VERDICT, R0, Set, register_after_address, sys};
use crate::model::Cidr;

/// Builds an expression from its kernel name and its `(attribute, value)` pairs.
pub(crate) fn expr(name: &'static CStr, numbers: &[(u32, u32)]) -> Expr {
    Expr {
        name,
        u32_attributes: numbers.to_vec(),
        data_attributes: Vec::new(),
        string_attribute: None,
        u64_attribute: None,
    }
}

/// Loads `length` bytes at `offset` of the header that `base` selects.
pub(super) fn payload(base: u32, offset: u32, length: u32, register: u32) -> Expr {
    expr(
        c"payload",
        &[
            (sys::NFTNL_EXPR_PAYLOAD_BASE, base),
            (sys::NFTNL_EXPR_PAYLOAD_OFFSET, offset),
            (sys::NFTNL_EXPR_PAYLOAD_LEN, length),
            (sys::NFTNL_EXPR_PAYLOAD_DREG, register),
        ],
    )
}

pub(super) const NFT_PAYLOAD_NETWORK_HEADER: u32 = 1;
pub(super) const NFT_PAYLOAD_TRANSPORT_HEADER: u32 = 2;

/// Loads the source address (`ip saddr`).
pub(crate) fn source<A: IpFamily>(register: u32) -> Expr {
    payload(NFT_PAYLOAD_NETWORK_HEADER, A::SADDR_OFFSET, A::TYPE.1, register)
}

/// Loads the destination address (`ip daddr`).
pub(crate) fn destination<A: IpFamily>(register: u32) -> Expr {
    // The destination follows the source in both IP families.
    payload(NFT_PAYLOAD_NETWORK_HEADER, A::SADDR_OFFSET + A::TYPE.1, A::TYPE.1, register)
}

/// Loads the destination port (`th dport`).
pub(crate) fn destination_port(register: u32) -> Expr {
    payload(NFT_PAYLOAD_TRANSPORT_HEADER, 2, 2, register)
}

/// Loads the transport protocol (`meta l4proto`).
pub(crate) fn protocol(register: u32) -> Expr {
    const NFT_META_L4PROTO: u32 = 16;
    expr(
        c"meta",
        &[(sys::NFTNL_EXPR_META_KEY, NFT_META_L4PROTO), (sys::NFTNL_EXPR_META_DREG, register)],
    )
}

/// The `meta` key of the packet mark.
const NFT_META_MARK: u32 = 3;

/// Loads the packet mark into the register (`meta mark`).
fn load_mark(register: u32) -> Expr {
    expr(
        c"meta",
        &[(sys::NFTNL_EXPR_META_KEY, NFT_META_MARK), (sys::NFTNL_EXPR_META_DREG, register)],
    )
}

/// Writes the register to the packet mark (`meta mark set`).
fn store_mark(register: u32) -> Expr {
    expr(
        c"meta",
        &[(sys::NFTNL_EXPR_META_KEY, NFT_META_MARK), (sys::NFTNL_EXPR_META_SREG, register)],
    )
}

pub(super) fn immediate(bytes: &[u8], register: u32) -> Expr {
    Expr {
        data_attributes: vec![(sys::NFTNL_EXPR_IMM_DATA, bytes.to_vec())],
        ..expr(c"immediate", &[(sys::NFTNL_EXPR_IMM_DREG, register)])
    }
}

/// A comparison operator. The values are those of the kernel's `nft_cmp_ops`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Cmp {
    /// `==`
    Eq = 0,
    /// `!=`
    Ne = 1,
    /// `<=`
    Le = 3,
    /// `>=`
    Ge = 5,
}

/// Matches if `register OPERATOR bytes` holds.
pub(crate) fn compare(register: u32, bytes: &[u8], operator: Cmp) -> Expr {
    let numbers = [(sys::NFTNL_EXPR_CMP_SREG, register), (sys::NFTNL_EXPR_CMP_OP, operator as u32)];
    Expr {
        data_attributes: vec![(sys::NFTNL_EXPR_CMP_DATA, bytes.to_vec())],
        ..expr(c"cmp", &numbers)
    }
}

/// Sets bits of the packet's mark, and keeps the others.
pub(super) fn add_mark(bits: u32) -> [Expr; 3] {
    [load_mark(R0), bitwise(R0, &(!bits).to_ne_bytes(), &bits.to_ne_bytes()), store_mark(R0)]
}

/// Matches packets in a connection's original direction.
pub(super) fn is_original_direction() -> [Expr; 2] {
    compare_direction_to_original(Cmp::Eq)
}

/// Matches packets in a connection's reply direction.
pub(super) fn is_reply_direction() -> [Expr; 2] {
    compare_direction_to_original(Cmp::Ne)
}

fn compare_direction_to_original(operator: Cmp) -> [Expr; 2] {
    const NFT_CT_DIRECTION: u32 = 1;
    const IP_CT_DIR_ORIGINAL: u8 = 0;
    let load = [(sys::NFTNL_EXPR_CT_KEY, NFT_CT_DIRECTION), (sys::NFTNL_EXPR_CT_DREG, R0)];
    [expr(c"ct", &load), compare(R0, &[IP_CT_DIR_ORIGINAL], operator)]
}

pub(crate) fn mask(register: u32, bits: &[u8]) -> Expr {
    bitwise(register, bits, &vec![0; bits.len()])
}

/// Computes `(register & bits) ^ flipped`.
pub(super) fn bitwise(register: u32, bits: &[u8], flipped: &[u8]) -> Expr {
    let length = u32::try_from(bits.len()).unwrap_or(0);
    Expr {
        data_attributes: vec![
            (sys::NFTNL_EXPR_BITWISE_MASK, bits.to_vec()),
            (sys::NFTNL_EXPR_BITWISE_XOR, flipped.to_vec()),
        ],
        ..expr(
            c"bitwise",
            &[
                (sys::NFTNL_EXPR_BITWISE_SREG, register),
                (sys::NFTNL_EXPR_BITWISE_DREG, register),
                (sys::NFTNL_EXPR_BITWISE_LEN, length),
            ],
        )
    }
}

/// Matches if the key starting at `register` is in the set. For a map, stores the value in `to`.
pub(crate) fn lookup(set: &Set, register: u32, to: Option<u32>) -> Expr {
    let mut numbers =
        vec![(sys::NFTNL_EXPR_LOOKUP_SREG, register), (sys::NFTNL_EXPR_LOOKUP_SET_ID, set.id)];
    numbers.extend(to.map(|to| (sys::NFTNL_EXPR_LOOKUP_DREG, to)));
    Expr {
        string_attribute: Some((sys::NFTNL_EXPR_LOOKUP_SET, set.name.clone())),
        ..expr(c"lookup", &numbers)
    }
}

/// Jumps to a chain, continuing here if it returns without a verdict.
pub(super) fn jump(chain: &CStr) -> Expr {
    let text = Some((sys::NFTNL_EXPR_IMM_CHAIN, chain.to_owned()));
    Expr { string_attribute: text, ..verdict(super::NFT_JUMP.cast_unsigned()) }
}

/// Matches if the key is not in the set.
pub(crate) fn lookup_inverted(set: &Set, register: u32) -> Expr {
    const NFT_LOOKUP_F_INV: u32 = 1;
    let mut expression = lookup(set, register, None);
    expression.u32_attributes.push((sys::NFTNL_EXPR_LOOKUP_FLAGS, NFT_LOOKUP_F_INV));
    expression
}

/// Adds the key to a dynamic set, or refreshes its timeout.
pub(super) fn update_dynset(set: &Set, register: u32) -> Expr {
    const NFT_DYNSET_OP_UPDATE: u32 = 1;
    let numbers = [
        (sys::NFTNL_EXPR_DYNSET_SREG_KEY, register),
        (sys::NFTNL_EXPR_DYNSET_OP, NFT_DYNSET_OP_UPDATE),
        (sys::NFTNL_EXPR_DYNSET_SET_ID, set.id),
    ];

    Expr {
        string_attribute: Some((sys::NFTNL_EXPR_DYNSET_SET_NAME, set.name.clone())),
        u64_attribute: Some((sys::NFTNL_EXPR_DYNSET_TIMEOUT, u64::from(set.timeout_s) * 1000)),
        ..expr(c"dynset", &numbers)
    }
}

/// A random number below `modulus`.
pub(super) fn random(modulus: u32, register: u32) -> Expr {
    const NFT_NG_RANDOM: u32 = 1;
    expr(
        c"numgen",
        &[
            (sys::NFTNL_EXPR_NG_DREG, register),
            (sys::NFTNL_EXPR_NG_MODULUS, modulus),
            (sys::NFTNL_EXPR_NG_TYPE, NFT_NG_RANDOM),
        ],
    )
}

/// The `meta` key for the name of the input interface.
pub(crate) const NFT_META_IIFNAME: u32 = 6;
/// The `meta` key for the name of the output interface.
pub(crate) const NFT_META_OIFNAME: u32 = 7;

/// The `fib` flag that looks up the source address.
pub(crate) const NFTA_FIB_F_SADDR: u32 = 1;
/// The `fib` flag that looks up the destination address.
pub(super) const NFTA_FIB_F_DADDR: u32 = 2;

/// Matches if the selected address belongs to this host.
pub(crate) fn is_local_address(fib_flags: u32) -> [Expr; 2] {
    match_fib_local(fib_flags, Cmp::Eq)
}

/// Matches if the selected address does not belong to this host.
pub(super) fn is_remote_address(fib_flags: u32) -> [Expr; 2] {
    match_fib_local(fib_flags, Cmp::Ne)
}

/// Matches `fib saddr type local` or `fib daddr type local`, or the opposite with `Cmp::Ne`.
fn match_fib_local(fib_flags: u32, operator: Cmp) -> [Expr; 2] {
    const NFT_FIB_RESULT_ADDRTYPE: u32 = 3;
    const RTN_LOCAL: u32 = 2;

    let fib = expr(
        c"fib",
        &[
            (sys::NFTNL_EXPR_FIB_RESULT, NFT_FIB_RESULT_ADDRTYPE),
            (sys::NFTNL_EXPR_FIB_DREG, R0),
            (sys::NFTNL_EXPR_FIB_FLAGS, fib_flags),
        ],
    );
    [fib, compare(R0, &RTN_LOCAL.to_ne_bytes(), operator)]
}

/// Matches packets that did not arrive on the loopback interface, which always has index 1.
pub(super) fn not_from_loopback() -> [Expr; 2] {
    const NFT_META_IIF: u32 = 4;
    const LOOPBACK_IFINDEX: u32 = 1;
    let load = [(sys::NFTNL_EXPR_META_KEY, NFT_META_IIF), (sys::NFTNL_EXPR_META_DREG, R0)];
    [expr(c"meta", &load), compare(R0, &LOOPBACK_IFINDEX.to_ne_bytes(), Cmp::Ne)]
}

/// Matches `iifname "veth*"` or `oifname "veth*"`, depending on `meta_key`.
pub(crate) fn is_veth(meta_key: u32) -> [Expr; 2] {
    let name = [(sys::NFTNL_EXPR_META_KEY, meta_key), (sys::NFTNL_EXPR_META_DREG, R0)];
    [expr(c"meta", &name), compare(R0, b"veth", Cmp::Eq)]
}

/// Matches packets from a pod's veth that fail the reverse path check: `iifname "veth*" fib saddr .
/// iif oif 0`.
pub(crate) fn is_spoofed() -> [Expr; 4] {
    const NFT_FIB_RESULT_OIF: u32 = 1;
    const NFTA_FIB_F_IIF: u32 = 8;

    let [load_name, has_veth_prefix] = is_veth(NFT_META_IIFNAME);
    let reverse_path = [
        (sys::NFTNL_EXPR_FIB_RESULT, NFT_FIB_RESULT_OIF),
        (sys::NFTNL_EXPR_FIB_DREG, R0),
        (sys::NFTNL_EXPR_FIB_FLAGS, NFTA_FIB_F_SADDR | NFTA_FIB_F_IIF),
    ];

    [load_name, has_veth_prefix, expr(c"fib", &reverse_path), compare(R0, &[0; 4], Cmp::Eq)]
}

/// Matches packets whose input interface name starts with `name`.
pub(super) fn match_iifname(name: &str) -> [Expr; 2] {
    let load = [(sys::NFTNL_EXPR_META_KEY, NFT_META_IIFNAME), (sys::NFTNL_EXPR_META_DREG, R0)];
    [expr(c"meta", &load), compare(R0, name.as_bytes(), Cmp::Eq)]
}

/// Matches packets of family `A` in an `inet` table (`meta nfproto`).
pub(super) fn match_family<A: IpFamily>() -> [Expr; 2] {
    const NFT_META_NFPROTO: u32 = 15;
    let load = [(sys::NFTNL_EXPR_META_KEY, NFT_META_NFPROTO), (sys::NFTNL_EXPR_META_DREG, R0)];
    [expr(c"meta", &load), compare(R0, &[A::PROTOCOL as u8], Cmp::Eq)]
}

/// Loads a connection's destination address before DNAT (`ct original ip daddr`).
pub(super) fn original_destination<A: IpFamily>(register: u32) -> Expr {
    const NFT_CT_DST_IP: u32 = 20;
    const NFT_CT_DST_IP6: u32 = 22;
    const IP_CT_DIR_ORIGINAL: u8 = 0;

    let key = if A::ANY.into().is_ipv4() { NFT_CT_DST_IP } else { NFT_CT_DST_IP6 };
    Expr {
        data_attributes: vec![(sys::NFTNL_EXPR_CT_DIR, vec![IP_CT_DIR_ORIGINAL])],
        ..expr(c"ct", &[(sys::NFTNL_EXPR_CT_KEY, key), (sys::NFTNL_EXPR_CT_DREG, register)])
    }
}

/// The expression that runs an iptables match.
pub(super) const XTABLES_MATCH: &CStr = c"match";

/// Matches like iptables' `-m conntrack --ctorigdst CIDR`. The data is the kernel's
/// `struct xt_conntrack_mtinfo3`.
pub(super) fn xtables_original_destination<A: IpFamily>(cidr: Cidr<A>) -> Expr {
    const REVISION: u32 = 3;
    const INFO_BYTES: usize = 168;
    const ORIGDST_ADDR_OFFSET: usize = 32;
    const ORIGDST_MASK_OFFSET: usize = 48;
    const MATCH_FLAGS_OFFSET: usize = 146;
    const XT_CONNTRACK_ORIGDST: u16 = 1 << 3;

    let mut info = vec![0; INFO_BYTES];
    for (offset, field) in [
        (ORIGDST_ADDR_OFFSET, cidr.network_bytes()),
        (ORIGDST_MASK_OFFSET, cidr.netmask()),
        (MATCH_FLAGS_OFFSET, XT_CONNTRACK_ORIGDST.to_ne_bytes().to_vec()),
    ] {
        info[offset..offset + field.len()].copy_from_slice(&field);
    }

    Expr {
        string_attribute: Some((sys::NFTNL_EXPR_MT_NAME, c"conntrack".to_owned())),
        data_attributes: vec![(sys::NFTNL_EXPR_MT_INFO, info)],
        ..expr(XTABLES_MATCH, &[(sys::NFTNL_EXPR_MT_REV, REVISION)])
    }
}

/// Matches packets whose output interface name starts with `name`.
pub(super) fn match_oifname(name: &str) -> [Expr; 2] {
    let load = [(sys::NFTNL_EXPR_META_KEY, NFT_META_OIFNAME), (sys::NFTNL_EXPR_META_DREG, R0)];
    [expr(c"meta", &load), compare(R0, name.as_bytes(), Cmp::Eq)]
}

/// DNATs to the address in `R0` and the port in the register after it.
pub(super) fn dnat<A: IpFamily>() -> Expr {
    let mut nat = dnat_address::<A>();
    nat.u32_attributes.push((sys::NFTNL_EXPR_NAT_REG_PROTO_MIN, register_after_address::<A>()));
    nat
}

/// DNATs to the address in `R0`, and keeps the port.
pub(super) fn dnat_address<A: IpFamily>() -> Expr {
    const NFT_NAT_DNAT: u32 = 1;
    expr(
        c"nat",
        &[
            (sys::NFTNL_EXPR_NAT_TYPE, NFT_NAT_DNAT),
            (sys::NFTNL_EXPR_NAT_FAMILY, A::PROTOCOL as u32),
            (sys::NFTNL_EXPR_NAT_REG_ADDR_MIN, R0),
        ],
    )
}

/// How to reject a packet. The values are those of the kernel's `nft_reject_types`.
#[derive(Debug, Clone, Copy)]
pub(super) enum RejectWith {
    PortUnreachable = 0,
    TcpReset = 1,
}

/// Rejects the packet with an ICMP error or a TCP reset.
pub(super) fn reject<A: IpFamily>(kind: RejectWith) -> Expr {
    Expr {
        data_attributes: vec![(sys::NFTNL_EXPR_REJECT_CODE, vec![A::PORT_UNREACHABLE])],
        ..expr(c"reject", &[(sys::NFTNL_EXPR_REJECT_TYPE, kind as u32)])
    }
}

/// Matches packets whose mark has one of `bits`.
pub(super) fn has_mark(bits: u32) -> [Expr; 3] {
    [load_mark(R0), mask(R0, &bits.to_ne_bytes()), compare(R0, &[0; 4], Cmp::Ne)]
}

/// Matches like iptables' `-m mark --mark BITS/BITS`. The data is the kernel's `struct
/// xt_mark_mtinfo1`.
pub(super) fn xtables_mark(bits: u32) -> Expr {
    const REVISION: u32 = 1;

    let info = [bits, bits, 0, 0].map(u32::to_ne_bytes).concat();
    Expr {
        string_attribute: Some((sys::NFTNL_EXPR_MT_NAME, c"mark".to_owned())),
        data_attributes: vec![(sys::NFTNL_EXPR_MT_INFO, info)],
        ..expr(XTABLES_MATCH, &[(sys::NFTNL_EXPR_MT_REV, REVISION)])
    }
}

/// Matches `ct status dnat`.
pub(super) fn has_dnat() -> [Expr; 3] {
    compare_dnat_status_to_zero(Cmp::Ne)
}

/// Matches `ct status & dnat == 0`.
pub(super) fn has_no_dnat() -> [Expr; 3] {
    compare_dnat_status_to_zero(Cmp::Eq)
}

fn compare_dnat_status_to_zero(operator: Cmp) -> [Expr; 3] {
    const NFT_CT_STATUS: u32 = 2;
    const IPS_DST_NAT: u32 = 1 << 5;

    let load = [(sys::NFTNL_EXPR_CT_KEY, NFT_CT_STATUS), (sys::NFTNL_EXPR_CT_DREG, R0)];
    [expr(c"ct", &load), mask(R0, &IPS_DST_NAT.to_ne_bytes()), compare(R0, &[0; 4], operator)]
}

/// Loads the gateway of the packet's route, or its destination if that is on the link (`rt nexthop`).
pub(super) fn next_hop<A: IpFamily>(register: u32) -> Expr {
    const NFT_RT_NEXTHOP4: u32 = 1;
    const NFT_RT_NEXTHOP6: u32 = 2;

    let key = if A::ANY.into().is_ipv4() { NFT_RT_NEXTHOP4 } else { NFT_RT_NEXTHOP6 };
    expr(c"rt", &[(sys::NFTNL_EXPR_RT_KEY, key), (sys::NFTNL_EXPR_RT_DREG, register)])
}

/// SNATs to `address`.
pub(super) fn snat_to<A: IpFamily>(address: A) -> [Expr; 2] {
    const NFT_NAT_SNAT: u32 = 0;

    let nat = [
        (sys::NFTNL_EXPR_NAT_TYPE, NFT_NAT_SNAT),
        (sys::NFTNL_EXPR_NAT_FAMILY, A::PROTOCOL as u32),
        (sys::NFTNL_EXPR_NAT_REG_ADDR_MIN, R0),
    ];
    [immediate(&address.bytes(), R0), expr(c"nat", &nat)]
}

/// The conntrack key of a connection's mark.
const NFT_CT_MARK: u32 = 3;

/// Sets bits of the connection's mark, and keeps the others. Overwrites `register`.
pub(super) fn add_connection_mark(bits: u32, register: u32) -> [Expr; 3] {
    let access =
        |direction| expr(c"ct", &[(sys::NFTNL_EXPR_CT_KEY, NFT_CT_MARK), (direction, register)]);
    [
        access(sys::NFTNL_EXPR_CT_DREG),
        bitwise(register, &(!bits).to_ne_bytes(), &bits.to_ne_bytes()),
        access(sys::NFTNL_EXPR_CT_SREG),
    ]
}

/// Matches packets whose connection's mark has one of `bits`.
pub(super) fn has_connection_mark(bits: u32) -> [Expr; 3] {
    let load = [(sys::NFTNL_EXPR_CT_KEY, NFT_CT_MARK), (sys::NFTNL_EXPR_CT_DREG, R0)];
    [expr(c"ct", &load), mask(R0, &bits.to_ne_bytes()), compare(R0, &[0; 4], Cmp::Ne)]
}

/// Matches packets of a local socket that does not belong to the user `uid`.
pub(super) fn is_not_from_user(uid: u32) -> [Expr; 2] {
    const NFT_META_SKUID: u32 = 10;
    let load = [(sys::NFTNL_EXPR_META_KEY, NFT_META_SKUID), (sys::NFTNL_EXPR_META_DREG, R0)];
    [expr(c"meta", &load), compare(R0, &uid.to_ne_bytes(), Cmp::Ne)]
}

/// Builds a verdict expression.
pub(crate) fn verdict(code: u32) -> Expr {
    let numbers =
        [(sys::NFTNL_EXPR_IMM_DREG, NFT_REG_VERDICT), (sys::NFTNL_EXPR_IMM_VERDICT, code)];
    expr(c"immediate", &numbers)
}
