//! nftables base chains, and replacing a table's contents without disturbing packets in flight.
//!
//! A transaction is atomic per chain and per lookup, but not per packet. A packet in flight may see
//! the old base chains with empty rules and maps. Base chains are therefore never deleted, and are
//! doubled where a miss would persist.

use std::ffi::{CStr, CString};

use super::dump;
use super::expr::jump;
use super::{
    Batch, Chain, ChainType, Hook, IpFamily, MsgType, NUMBER, Policy, Rule, Set, SetMessage, SetOp,
    Table, add_rule, commit_batch,
};
use crate::error::Result;

/// Name prefix of base chains.
const BASE_CHAIN_PREFIX: &str = "hook.";

/// Adds a base chain. Lower priorities run first.
pub(crate) fn add_base_chain<'a>(
    batch: &mut Batch,
    table: &'a Table,
    kind: ChainType,
    hook: Hook,
    priority: i32,
) -> Chain<'a> {
    let name = format!("{BASE_CHAIN_PREFIX}{hook:?}.{priority}").to_lowercase();
    let mut chain = Chain::new(CString::new(name).unwrap_or_default(), table);
    chain.set_type(kind);
    chain.set_hook(hook, priority);
    chain.set_policy(Policy::Accept);
    batch.add(&chain, MsgType::Add);

    chain
}

/// Adds a chain that two consecutive base chains jump to. If a transaction disturbs one pass, the
/// other is intact. Dropped and NATed packets skip the second.
pub(crate) fn add_double_pass_chain<'a>(
    batch: &mut Batch,
    table: &'a Table,
    name: &CStr,
    kind: ChainType,
    hook: Hook,
    priority: i32,
) -> Chain<'a> {
    let rules = Chain::new(name, table);
    batch.add(&rules, MsgType::Add);

    for priority in [priority, priority + 1] {
        let base_chain = add_base_chain(batch, table, kind, hook, priority);
        add_rule(batch, &base_chain, [jump(name)]);
    }

    rules
}

/// Replaces a table's contents with what `fill` adds, in one transaction.
pub(crate) fn replace_table<A: IpFamily>(
    name: &'static CStr,
    fill: impl Fn(&mut Batch, &Table) -> Result<()>,
) -> Result<()> {
    let table = Table::new(name, A::PROTOCOL);
    let write = |keep_hooks: bool| {
        let mut batch = Batch::new();
        batch.add(&table, MsgType::Add);

        if keep_hooks {
            clear::<A>(&mut batch, &table, name)?;
        } else {
            batch.add(&table, MsgType::Del);
            batch.add(&table, MsgType::Add);
        }

        fill(&mut batch, &table)?;
        commit_batch(&batch.finalize())
    };

    // Another program may have changed the table just after `clear` listed it, so try twice. It may
    // also have added objects that `clear` does not handle.
    write(true).or_else(|_| write(true)).or_else(|error| {
        write(false)?;
        tracing::warn!(%error, table = ?name, "failed to flush the nftables table, so it was recreated");
        Ok(())
    })
}

/// Deletes the rules, then the sets, then the regular chains, because referenced objects cannot be
/// deleted.
fn clear<A: IpFamily>(batch: &mut Batch, table: &Table, name: &'static CStr) -> Result<()> {
    let chains = dump::chain_names(A::PROTOCOL, name)?;
    for chain in &chains {
        batch.add(&Rule::new(&Chain::new(chain, table)), MsgType::Del);
    }

    for set in dump::set_names(A::PROTOCOL, name)? {
        let set = Set { table: name, ..Set::named::<A>(&set, 0, NUMBER, None) };
        batch.add(&SetMessage(&set, SetOp::Delete), MsgType::Add);
    }

    for chain in
        chains.iter().filter(|chain| !chain.as_bytes().starts_with(BASE_CHAIN_PREFIX.as_bytes()))
    {
        batch.add(&Chain::new(chain, table), MsgType::Del);
    }

    Ok(())
}
