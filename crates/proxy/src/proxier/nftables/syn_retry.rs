//! Retries a TCP connection that an endpoint refuses, if the Service has other endpoints.
//!
//! A pod that just died stays in its Service for a few milliseconds, during which connections are
//! rejected. The first rejection is dropped, so the client retransmits its SYN after a second (RFC
//! 6298, section 2.1). The reset has deleted the conntrack entry, so the SYN is balanced again. A
//! second rejection passes through.

use super::expr::{bitwise, compare, expr, jump, lookup, mask, payload, protocol, update_dynset};
use super::{
    Batch, Chain, DYNAMIC, DataType, Expr, IpFamily, MsgType, PORT, R0, Set, SetMessage, SetOp,
    TIMEOUT, Table, add_rule, expr, sys,
};
use crate::model::Protocol;
use crate::proxier::nftables::network_policy::{DROP, RETURN, verdict};

/// Conntrack mark bit for connections whose Service has several endpoints.
const RETRYABLE_MARK: u32 = 0x4000;

/// How long a retry is remembered, in seconds. Exceeds the gaps between a client's first five SYNs.
const RETRY_MEMORY_S: u32 = 30;

// Conntrack keys, from nftables' `enum nft_ct_keys`.
const DIRECTION: u32 = 1;
const STATUS: u32 = 2;
const MARK: u32 = 3;
const PROTOCOL: u32 = 10;
const SOURCE_PORT: u32 = 11;
const ORIGINAL: u8 = 0;

/// Marks the connection as eligible for a retry. Overwrites `register`.
pub(super) fn mark_retryable(register: u32) -> [Expr; 3] {
    let set = [(sys::NFTNL_EXPR_CT_KEY, MARK), (sys::NFTNL_EXPR_CT_SREG, register)];
    let others = (!RETRYABLE_MARK).to_ne_bytes();
    let ours = RETRYABLE_MARK.to_ne_bytes();
    [load_ct(MARK, register), bitwise(register, &others, &ours), expr(c"ct", &set)]
}

/// Adds the chain that drops first rejections, and returns a builder for the rule that jumps to it.
pub(super) fn add_retry_chain<A: IpFamily>(
    batch: &mut Batch,
    table: &Table,
) -> impl Fn() -> Vec<Expr> + use<A> {
    const NAME: &std::ffi::CStr = c"try-again";
    const TCP_FLAGS: u32 = 13;
    const RESET: u8 = 4;
    const HANDSHAKE_DONE: u32 = 4;

    // Keying by client port alone bounds the set. Clients that share a port also share their retry.
    let ports = Set::named::<A>(c"tried-again", 14, DataType(PORT.0, 2), None);
    let retried = Set { flags: TIMEOUT | DYNAMIC, timeout_s: RETRY_MEMORY_S, ..ports };
    batch.add(&SetMessage(&retried, SetOp::Create), MsgType::Add);

    let chain = Chain::new(NAME, table);
    batch.add(&chain, MsgType::Add);

    let port = || Expr {
        bytes: vec![(sys::NFTNL_EXPR_CT_DIR, vec![ORIGINAL])],
        ..load_ct(SOURCE_PORT, R0)
    };

    let tcp = || compare(R0, &[Protocol::Tcp.number()], false);
    let accept = || verdict(RETURN.cast_unsigned());

    // Any non-TCP packet here is an ICMP error.
    let flags = payload(expr::TRANSPORT, TCP_FLAGS, 1, R0);
    let no_reset = [flags, mask(R0, &[RESET]), compare(R0, &[0], false)];
    add_rule(batch, &chain, [protocol(R0), tcp()].into_iter().chain(no_reset).chain([accept()]));
    add_rule(batch, &chain, [port(), lookup(&retried, R0, None), accept()]);
    add_rule(batch, &chain, [port(), update_dynset(&retried, R0), verdict(DROP)]);

    move || {
        let has = |key, bit: u32, is| {
            [load_ct(key, R0), mask(R0, &bit.to_ne_bytes()), compare(R0, &[0; 4], is)]
        };
        let is_reply = [load_ct(DIRECTION, R0), compare(R0, &[ORIGINAL], true)];
        let rest = is_reply.into_iter().chain([load_ct(PROTOCOL, R0), tcp(), jump(NAME)]);
        let in_handshake = has(STATUS, HANDSHAKE_DONE, false).into_iter();

        in_handshake.chain(has(MARK, RETRYABLE_MARK, true)).chain(rest).collect()
    }
}

/// Loads a conntrack key.
fn load_ct(key: u32, register: u32) -> Expr {
    expr(c"ct", &[(sys::NFTNL_EXPR_CT_KEY, key), (sys::NFTNL_EXPR_CT_DREG, register)])
}
