//! Retries a TCP connection that an endpoint refuses, if the Service has other endpoints.
//!
//! A pod that just died stays in its Service for a few milliseconds, during which connections are
//! rejected. The first rejection is dropped, so the client retransmits its SYN after a second (RFC
//! 6298, section 2.1). The reset has deleted the conntrack entry, so the SYN is balanced again. A
//! second rejection passes through.

use super::expr::{
    Cmp, add_connection_mark, compare, expr, is_reply_direction, jump, lookup, mask, payload,
    protocol, update_dynset, verdict,
};
use super::{
    Batch, Chain, DataType, Expr, IpFamily, MsgType, NFT_SET_EVAL, NFT_SET_TIMEOUT, PORT, R0, Set,
    SetMessage, SetOp, Table, add_rule, expr, sys,
};
use crate::model::Protocol;
use crate::proxier::nftables::network_policy::{NF_DROP, NFT_RETURN};

/// Conntrack mark bit for connections whose Service has several endpoints.
const RETRYABLE_MARK: u32 = 0x4000;

/// How long a retry is remembered, in seconds. Exceeds the gaps between a client's first five SYNs.
const RETRY_MEMORY_S: u32 = 30;

// Conntrack keys, from nftables' `enum nft_ct_keys`.
const NFT_CT_STATUS: u32 = 2;
const NFT_CT_MARK: u32 = 3;
const NFT_CT_PROTOCOL: u32 = 10;
const NFT_CT_PROTO_SRC: u32 = 11;
const IP_CT_DIR_ORIGINAL: u8 = 0;

/// Marks the connection as eligible for a retry. Overwrites `register`.
pub(super) fn mark_retryable(register: u32) -> [Expr; 3] {
    add_connection_mark(RETRYABLE_MARK, register)
}

/// Adds the chain that drops first rejections, and returns a builder for the rule that jumps to it.
pub(super) fn add_retry_chain<A: IpFamily>(
    batch: &mut Batch,
    table: &Table,
) -> impl Fn() -> Vec<Expr> + use<A> {
    const NAME: &std::ffi::CStr = c"try-again";
    const TCP_FLAGS_OFFSET: u32 = 13;
    const TCP_FLAG_RST: u8 = 4;
    const IPS_ASSURED: u32 = 4;

    // Keying by client port alone bounds the set. Clients that share a port also share their retry.
    let ports = Set::named::<A>(c"tried-again", 14, DataType(PORT.0, 2), None);
    let retried = Set { flags: NFT_SET_TIMEOUT | NFT_SET_EVAL, timeout_s: RETRY_MEMORY_S, ..ports };
    batch.add(&SetMessage(&retried, SetOp::Create), MsgType::Add);

    let chain = Chain::new(NAME, table);
    batch.add(&chain, MsgType::Add);

    let port = || Expr {
        data_attributes: vec![(sys::NFTNL_EXPR_CT_DIR, vec![IP_CT_DIR_ORIGINAL])],
        ..load_ct(NFT_CT_PROTO_SRC, R0)
    };

    let tcp = || compare(R0, &[Protocol::Tcp.number()], Cmp::Eq);
    let accept = || verdict(NFT_RETURN.cast_unsigned());

    // Any non-TCP packet here is an ICMP error.
    let flags = payload(expr::NFT_PAYLOAD_TRANSPORT_HEADER, TCP_FLAGS_OFFSET, 1, R0);
    let no_reset = [flags, mask(R0, &[TCP_FLAG_RST]), compare(R0, &[0], Cmp::Eq)];
    add_rule(batch, &chain, [protocol(R0), tcp()].into_iter().chain(no_reset).chain([accept()]));
    // Let a second rejection through. Otherwise record the client port and drop the first.
    add_rule(batch, &chain, [port(), lookup(&retried, R0, None), accept()]);
    add_rule(batch, &chain, [port(), update_dynset(&retried, R0), verdict(NF_DROP)]);

    move || {
        let compare_ct_bit_to_zero = |key, bit: u32, operator| {
            [load_ct(key, R0), mask(R0, &bit.to_ne_bytes()), compare(R0, &[0; 4], operator)]
        };
        let rest = is_reply_direction().into_iter().chain([
            load_ct(NFT_CT_PROTOCOL, R0),
            tcp(),
            jump(NAME),
        ]);
        let in_handshake = compare_ct_bit_to_zero(NFT_CT_STATUS, IPS_ASSURED, Cmp::Eq).into_iter();

        in_handshake
            .chain(compare_ct_bit_to_zero(NFT_CT_MARK, RETRYABLE_MARK, Cmp::Ne))
            .chain(rest)
            .collect()
    }
}

/// Loads a conntrack key.
fn load_ct(key: u32, register: u32) -> Expr {
    expr(c"ct", &[(sys::NFTNL_EXPR_CT_KEY, key), (sys::NFTNL_EXPR_CT_DREG, register)])
}
