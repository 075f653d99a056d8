//! Constructors for nftables expressions: loads, comparisons, lookups and verdicts.

use std::ffi::CStr;

use super::{Expr, IpFamily, R0, Set, register_after_address, sys};

pub(crate) fn expr(name: &'static CStr, numbers: &[(u32, u32)]) -> Expr {
    Expr { name, numbers: numbers.to_vec(), bytes: Vec::new(), text: None, wide: None }
}

/// Loads bytes of the network (1) or transport (2) header.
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

pub(super) const NETWORK: u32 = 1;
pub(super) const TRANSPORT: u32 = 2;

pub(crate) fn source<A: IpFamily>(register: u32) -> Expr {
    payload(NETWORK, A::SOURCE, A::TYPE.1, register)
}

pub(crate) fn destination<A: IpFamily>(register: u32) -> Expr {
    // The destination follows the source in both IP families.
    payload(NETWORK, A::SOURCE + A::TYPE.1, A::TYPE.1, register)
}

pub(crate) fn destination_port(register: u32) -> Expr {
    payload(TRANSPORT, 2, 2, register)
}

/// Loads the transport protocol (`meta l4proto`).
pub(crate) fn protocol(register: u32) -> Expr {
    const L4PROTO: u32 = 16;
    expr(c"meta", &[(sys::NFTNL_EXPR_META_KEY, L4PROTO), (sys::NFTNL_EXPR_META_DREG, register)])
}

pub(super) fn mark(register: u32, set: bool) -> Expr {
    const META_MARK: u32 = 3;
    let side = if set { sys::NFTNL_EXPR_META_SREG } else { sys::NFTNL_EXPR_META_DREG };
    expr(c"meta", &[(sys::NFTNL_EXPR_META_KEY, META_MARK), (side, register)])
}

pub(super) fn immediate(bytes: &[u8], register: u32) -> Expr {
    Expr {
        bytes: vec![(sys::NFTNL_EXPR_IMM_DATA, bytes.to_vec())],
        ..expr(c"immediate", &[(sys::NFTNL_EXPR_IMM_DREG, register)])
    }
}

/// Matches if the register equals `bytes`, or differs if `not` is set.
pub(crate) fn compare(register: u32, bytes: &[u8], not: bool) -> Expr {
    compare_by(register, bytes, u32::from(not))
}

/// Compares with an `nft_cmp_ops` operator: 0 is `==`, 1 is `!=`, 3 is `<=` and 5 is `>=`.
pub(crate) fn compare_by(register: u32, bytes: &[u8], relation: u32) -> Expr {
    let numbers = [(sys::NFTNL_EXPR_CMP_SREG, register), (sys::NFTNL_EXPR_CMP_OP, relation)];
    Expr { bytes: vec![(sys::NFTNL_EXPR_CMP_DATA, bytes.to_vec())], ..expr(c"cmp", &numbers) }
}

/// Sets bits of the packet's mark, and keeps the others.
pub(super) fn add_mark(bits: u32) -> [Expr; 3] {
    [mark(R0, false), bitwise(R0, &(!bits).to_ne_bytes(), &bits.to_ne_bytes()), mark(R0, true)]
}

/// Matches packets in a connection's original direction.
pub(super) fn is_original_direction() -> [Expr; 2] {
    const DIRECTION: u32 = 1;
    const ORIGINAL: u8 = 0;
    let load = [(sys::NFTNL_EXPR_CT_KEY, DIRECTION), (sys::NFTNL_EXPR_CT_DREG, R0)];
    [expr(c"ct", &load), compare(R0, &[ORIGINAL], false)]
}

pub(crate) fn mask(register: u32, bits: &[u8]) -> Expr {
    bitwise(register, bits, &vec![0; bits.len()])
}

/// Computes `(register & bits) ^ flipped`.
pub(super) fn bitwise(register: u32, bits: &[u8], flipped: &[u8]) -> Expr {
    let length = u32::try_from(bits.len()).unwrap_or(0);
    Expr {
        bytes: vec![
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
    Expr { text: Some((sys::NFTNL_EXPR_LOOKUP_SET, set.name.clone())), ..expr(c"lookup", &numbers) }
}

/// Jumps to a chain, continuing here if it returns without a verdict.
pub(super) fn jump(chain: &CStr) -> Expr {
    let text = Some((sys::NFTNL_EXPR_IMM_CHAIN, chain.to_owned()));
    Expr { text, ..crate::proxier::nftables::network_policy::verdict(super::JUMP.cast_unsigned()) }
}

/// Matches if the key is not in the set.
pub(crate) fn lookup_inverted(set: &Set, register: u32) -> Expr {
    const INVERTED: u32 = 1;
    let mut found = lookup(set, register, None);
    found.numbers.push((sys::NFTNL_EXPR_LOOKUP_FLAGS, INVERTED));
    found
}

/// Adds the key to a dynamic set, or refreshes its timeout.
pub(super) fn update_dynset(set: &Set, register: u32) -> Expr {
    const UPDATE: u32 = 1;
    let numbers = [
        (sys::NFTNL_EXPR_DYNSET_SREG_KEY, register),
        (sys::NFTNL_EXPR_DYNSET_OP, UPDATE),
        (sys::NFTNL_EXPR_DYNSET_SET_ID, set.id),
    ];

    Expr {
        text: Some((sys::NFTNL_EXPR_DYNSET_SET_NAME, set.name.clone())),
        wide: Some((sys::NFTNL_EXPR_DYNSET_TIMEOUT, u64::from(set.timeout_s) * 1000)),
        ..expr(c"dynset", &numbers)
    }
}

/// A random number below `modulus`.
pub(super) fn random(modulus: u32, register: u32) -> Expr {
    const RANDOM: u32 = 1;
    expr(
        c"numgen",
        &[
            (sys::NFTNL_EXPR_NG_DREG, register),
            (sys::NFTNL_EXPR_NG_MODULUS, modulus),
            (sys::NFTNL_EXPR_NG_TYPE, RANDOM),
        ],
    )
}

/// `fib` flags that select the address to look up.
pub(crate) const SOURCE: u32 = 1;
pub(super) const DESTINATION: u32 = 2;

/// Matches if the selected address belongs to this host.
pub(crate) fn is_local_address(end: u32) -> [Expr; 2] {
    match_fib_local(end, false)
}

/// Matches if the selected address does not belong to this host.
pub(super) fn is_remote_address(end: u32) -> [Expr; 2] {
    match_fib_local(end, true)
}

fn match_fib_local(end: u32, not: bool) -> [Expr; 2] {
    const ADDRESS_TYPE: u32 = 3;
    const LOCAL: u32 = 2;

    let fib = expr(
        c"fib",
        &[
            (sys::NFTNL_EXPR_FIB_RESULT, ADDRESS_TYPE),
            (sys::NFTNL_EXPR_FIB_DREG, R0),
            (sys::NFTNL_EXPR_FIB_FLAGS, end),
        ],
    );
    [fib, compare(R0, &LOCAL.to_ne_bytes(), not)]
}

/// Matches packets that did not arrive on the loopback interface, which always has index 1.
pub(super) fn not_from_loopback() -> [Expr; 2] {
    const INPUT_INTERFACE: u32 = 4;
    const LOOPBACK: u32 = 1;
    let load = [(sys::NFTNL_EXPR_META_KEY, INPUT_INTERFACE), (sys::NFTNL_EXPR_META_DREG, R0)];
    [expr(c"meta", &load), compare(R0, &LOOPBACK.to_ne_bytes(), true)]
}

/// Matches packets from a pod's veth that fail the reverse path check.
pub(crate) fn is_spoofed() -> [Expr; 4] {
    const INPUT_INTERFACE_NAME: u32 = 6;
    const OUTPUT_INTERFACE_RESULT: u32 = 1;
    const BY_INPUT_INTERFACE: u32 = 8;

    let name = [(sys::NFTNL_EXPR_META_KEY, INPUT_INTERFACE_NAME), (sys::NFTNL_EXPR_META_DREG, R0)];
    let reverse_path = [
        (sys::NFTNL_EXPR_FIB_RESULT, OUTPUT_INTERFACE_RESULT),
        (sys::NFTNL_EXPR_FIB_DREG, R0),
        (sys::NFTNL_EXPR_FIB_FLAGS, SOURCE | BY_INPUT_INTERFACE),
    ];

    [
        expr(c"meta", &name),
        compare(R0, b"veth", false),
        expr(c"fib", &reverse_path),
        compare(R0, &[0; 4], false),
    ]
}

/// Matches packets whose output interface name starts with `name`.
pub(super) fn match_oifname(name: &str) -> [Expr; 2] {
    const OUTPUT_INTERFACE: u32 = 7;
    let load = [(sys::NFTNL_EXPR_META_KEY, OUTPUT_INTERFACE), (sys::NFTNL_EXPR_META_DREG, R0)];
    [expr(c"meta", &load), compare(R0, name.as_bytes(), false)]
}

pub(super) fn dnat<A: IpFamily>() -> Expr {
    const DNAT: u32 = 1;
    expr(
        c"nat",
        &[
            (sys::NFTNL_EXPR_NAT_TYPE, DNAT),
            (sys::NFTNL_EXPR_NAT_FAMILY, A::PROTOCOL as u32),
            (sys::NFTNL_EXPR_NAT_REG_ADDR_MIN, R0),
            (sys::NFTNL_EXPR_NAT_REG_PROTO_MIN, register_after_address::<A>()),
        ],
    )
}

/// Rejects with a TCP reset, or with ICMP port unreachable.
pub(super) fn reject<A: IpFamily>(tcp: bool) -> Expr {
    const UNREACHABLE: u32 = 0;
    const RESET: u32 = 1;

    let kind = if tcp { RESET } else { UNREACHABLE };
    expr(
        c"reject",
        &[(sys::NFTNL_EXPR_REJECT_TYPE, kind), (sys::NFTNL_EXPR_REJECT_CODE, A::PORT_UNREACHABLE)],
    )
}
