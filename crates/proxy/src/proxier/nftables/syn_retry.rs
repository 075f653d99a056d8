//! A second try for a TCP connection that a pod refuses, where its Service has other pods.
//!
//! A pod that has just died is in its Service for some milliseconds more, and its kernel or its node turns clients away. The first
//! such answer to a client is dropped: it repeats its SYN after a second (RFC 6298, 2.1), and that is sent by lot anew, since a reset
//! makes the kernel forget the flow. The second answer passes, so a Service whose pods all refuse still says so.

use super::expr::{bitwise, compare, expr, jump, look_up, mask, payload, protocol, remember};
use super::{
    Batch, Chain, DYNAMIC, Expr, Family, MsgType, PORT, Part, R0, Set, SetMessage, TIMEOUT, Table,
    Type, add_rule, expr, sys,
};
use crate::model::Protocol;
use crate::proxier::nftables::network_policy::{DROP, RETURN, verdict};

/// In the mark of a flow whose pod was one of several.
const HAS_CHOICE: u32 = 0x4000;
/// How long a client has had its second try: longer than it pauses between its first five SYNs.
const TRIED_S: u32 = 30;

// What can be asked of a flow; see nftables' `enum nft_ct_keys`.
const DIRECTION: u32 = 1;
const STATUS: u32 = 2;
const MARK: u32 = 3;
const PROTOCOL: u32 = 10;
const SOURCE_PORT: u32 = 11;
const ORIGINAL: u8 = 0;

/// Notes that the flow could have gone to another pod. Overwrites `register`.
pub(super) fn allow(register: u32) -> [Expr; 3] {
    let set = [(sys::NFTNL_EXPR_CT_KEY, MARK), (sys::NFTNL_EXPR_CT_SREG, register)];
    let (others, ours) = ((!HAS_CHOICE).to_ne_bytes(), HAS_CHOICE.to_ne_bytes());
    [flow(MARK, register), bitwise(register, &others, &ours), expr(c"ct", &set)]
}

/// Adds the chain that drops first refusals, and returns the rule that leads there.
pub(super) fn add<A: Family>(batch: &mut Batch, table: &Table) -> impl Fn() -> Vec<Expr> + use<A> {
    const NAME: &std::ffi::CStr = c"try-again";
    const TCP_FLAGS: u32 = 13;
    const RESET: u8 = 4;
    const HANDSHAKE_DONE: u32 = 4;
    // By the client's port alone, which bounds the set. Two that share one at such a time share their second try.
    let ports = Set::fixed::<A>(c"tried-again", 14, Type(PORT.0, 2), None);
    let tried = Set { flags: TIMEOUT | DYNAMIC, timeout_s: TRIED_S, ..ports };
    batch.add(&SetMessage(&tried, Part::New), MsgType::Add);
    let chain = Chain::new(NAME, table);
    batch.add(&chain, MsgType::Add);
    let port =
        || Expr { bytes: vec![(sys::NFTNL_EXPR_CT_DIR, vec![ORIGINAL])], ..flow(SOURCE_PORT, R0) };
    let tcp = || compare(R0, &[Protocol::Tcp.number()], false);
    let passes = || verdict(RETURN.cast_unsigned());
    // What is not TCP here is an ICMP error.
    let flags = payload(expr::TRANSPORT, TCP_FLAGS, 1, R0);
    let no_reset = [flags, mask(R0, &[RESET]), compare(R0, &[0], false)];
    add_rule(batch, &chain, [protocol(R0), tcp()].into_iter().chain(no_reset).chain([passes()]));
    add_rule(batch, &chain, [port(), look_up(&tried, R0, None), passes()]);
    add_rule(batch, &chain, [port(), remember(&tried, R0), verdict(DROP)]);
    move || {
        let has = |key, bit: u32, is| {
            [flow(key, R0), mask(R0, &bit.to_ne_bytes()), compare(R0, &[0; 4], is)]
        };
        let answers = [flow(DIRECTION, R0), compare(R0, &[ORIGINAL], true)];
        let rest = answers.into_iter().chain([flow(PROTOCOL, R0), tcp(), jump(NAME)]);
        let young = has(STATUS, HANDSHAKE_DONE, false).into_iter();
        young.chain(has(MARK, HAS_CHOICE, true)).chain(rest).collect()
    }
}

/// Loads something of a packet's flow.
fn flow(key: u32, register: u32) -> Expr {
    expr(c"ct", &[(sys::NFTNL_EXPR_CT_KEY, key), (sys::NFTNL_EXPR_CT_DREG, register)])
}
