//! What rules are made of: loads, comparisons, look-ups and verdicts, by the names and attributes that the kernel has for them.

use std::ffi::CStr;

use super::{Expr, Family, R0, Set, after, sys};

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

pub(crate) fn source<A: Family>(register: u32) -> Expr {
    payload(NETWORK, A::SOURCE, A::TYPE.1, register)
}

pub(crate) fn destination<A: Family>(register: u32) -> Expr {
    // Behind the source in both families.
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

/// Passes when the register holds these bytes (or, with `not`, others).
pub(crate) fn compare(register: u32, bytes: &[u8], not: bool) -> Expr {
    compare_by(register, bytes, u32::from(not))
}

/// The same by one of the kernel's relations: 0 is equal, 1 is not, 3 is at most, 5 is at least.
pub(crate) fn compare_by(register: u32, bytes: &[u8], relation: u32) -> Expr {
    let numbers = [(sys::NFTNL_EXPR_CMP_SREG, register), (sys::NFTNL_EXPR_CMP_OP, relation)];
    Expr { bytes: vec![(sys::NFTNL_EXPR_CMP_DATA, bytes.to_vec())], ..expr(c"cmp", &numbers) }
}

/// Sets bits of the packet's mark, and keeps the others.
pub(super) fn add_mark(bits: u32) -> [Expr; 3] {
    [mark(R0, false), bitwise(R0, &(!bits).to_ne_bytes(), &bits.to_ne_bytes()), mark(R0, true)]
}

/// Whether a packet is from the side that has begun its connection.
pub(super) fn from_client() -> [Expr; 2] {
    const DIRECTION: u32 = 1;
    const ORIGINAL: u8 = 0;
    let load = [(sys::NFTNL_EXPR_CT_KEY, DIRECTION), (sys::NFTNL_EXPR_CT_DREG, R0)];
    [expr(c"ct", &load), compare(R0, &[ORIGINAL], false)]
}

pub(crate) fn mask(register: u32, bits: &[u8]) -> Expr {
    bitwise(register, bits, &vec![0; bits.len()])
}

/// Keeps only `bits` of a register, and then flips some.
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

/// Looks up the key in the registers from `register` on; passes when it is in the set. A map's value goes to `to`.
pub(crate) fn look_up(set: &Set, register: u32, to: Option<u32>) -> Expr {
    let mut numbers =
        vec![(sys::NFTNL_EXPR_LOOKUP_SREG, register), (sys::NFTNL_EXPR_LOOKUP_SET_ID, set.id)];
    numbers.extend(to.map(|to| (sys::NFTNL_EXPR_LOOKUP_DREG, to)));
    Expr { text: Some((sys::NFTNL_EXPR_LOOKUP_SET, set.name.clone())), ..expr(c"lookup", &numbers) }
}

/// Goes through another chain, and on behind this rule if nothing is decided there.
pub(super) fn jump(chain: &CStr) -> Expr {
    let text = Some((sys::NFTNL_EXPR_IMM_CHAIN, chain.to_owned()));
    Expr { text, ..crate::proxier::nftables::network_policy::verdict(super::JUMP.cast_unsigned()) }
}

/// Passes when the key is not in the set.
pub(crate) fn look_up_not(set: &Set, register: u32) -> Expr {
    const INVERTED: u32 = 1;
    let mut found = look_up(set, register, None);
    found.numbers.push((sys::NFTNL_EXPR_LOOKUP_FLAGS, INVERTED));
    found
}

/// Remembers the client in a set, from now on for its time.
pub(super) fn remember(set: &Set, register: u32) -> Expr {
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

/// Which end of a packet the kernel is to look up.
pub(crate) const SOURCE: u32 = 1;
pub(super) const DESTINATION: u32 = 2;

/// Whether an end of the packet is one of the machine's own addresses.
pub(crate) fn of_this_machine(end: u32) -> [Expr; 2] {
    is_local(end, false)
}

/// Whether it is not.
pub(super) fn of_another(end: u32) -> [Expr; 2] {
    is_local(end, true)
}

fn is_local(end: u32, not: bool) -> [Expr; 2] {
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

/// Whether a packet came by another interface than the loopback, which is the first everywhere.
pub(super) fn from_elsewhere() -> [Expr; 2] {
    const INPUT_INTERFACE: u32 = 4;
    const LOOPBACK: u32 = 1;
    let load = [(sys::NFTNL_EXPR_META_KEY, INPUT_INTERFACE), (sys::NFTNL_EXPR_META_DREG, R0)];
    [expr(c"meta", &load), compare(R0, &LOOPBACK.to_ne_bytes(), true)]
}

/// Whether a packet comes from a pod with a source that is not the pod's: an answer would not go back the same way.
pub(crate) fn forged() -> [Expr; 4] {
    const INPUT_INTERFACE_NAME: u32 = 6;
    const WAY_OUT: u32 = 1;
    const BY_INPUT_INTERFACE: u32 = 8;
    let name = [(sys::NFTNL_EXPR_META_KEY, INPUT_INTERFACE_NAME), (sys::NFTNL_EXPR_META_DREG, R0)];
    let back = [
        (sys::NFTNL_EXPR_FIB_RESULT, WAY_OUT),
        (sys::NFTNL_EXPR_FIB_DREG, R0),
        (sys::NFTNL_EXPR_FIB_FLAGS, SOURCE | BY_INPUT_INTERFACE),
    ];
    [
        expr(c"meta", &name),
        compare(R0, b"veth", false),
        expr(c"fib", &back),
        compare(R0, &[0; 4], false),
    ]
}

/// Whether a packet leaves by an interface whose name begins with `name`.
pub(super) fn leaves_by(name: &str) -> [Expr; 2] {
    const OUTPUT_INTERFACE: u32 = 7;
    let load = [(sys::NFTNL_EXPR_META_KEY, OUTPUT_INTERFACE), (sys::NFTNL_EXPR_META_DREG, R0)];
    [expr(c"meta", &load), compare(R0, name.as_bytes(), false)]
}

pub(super) fn new_destination<A: Family>() -> Expr {
    const DNAT: u32 = 1;
    expr(
        c"nat",
        &[
            (sys::NFTNL_EXPR_NAT_TYPE, DNAT),
            (sys::NFTNL_EXPR_NAT_FAMILY, A::PROTOCOL as u32),
            (sys::NFTNL_EXPR_NAT_REG_ADDR_MIN, R0),
            (sys::NFTNL_EXPR_NAT_REG_PROTO_MIN, after::<A>()),
        ],
    )
}

/// Answers that nobody listens: a reset for TCP, an ICMP message for the rest.
pub(super) fn refuse<A: Family>(tcp: bool) -> Expr {
    const UNREACHABLE: u32 = 0;
    const RESET: u32 = 1;
    let kind = if tcp { RESET } else { UNREACHABLE };
    expr(
        c"reject",
        &[(sys::NFTNL_EXPR_REJECT_TYPE, kind), (sys::NFTNL_EXPR_REJECT_CODE, A::PORT_UNREACHABLE)],
    )
}
