//! The chains by which packets enter a table, and how all behind them is replaced while they do. Knows nothing of the rules.
//!
//! A transaction is atomic for each chain and each lookup, not for a packet. One that is on its way may know only the hooks from
//! before the transaction, and find their chains and maps empty. So hooks stay, and where a miss would last, there are two.

use std::collections::BTreeSet;
use std::ffi::{CStr, CString};

use super::expr::jump;
use super::{
    Batch, Chain, ChainType, Family, Hook, MsgType, NUMBER, Part, Policy, Rule, Set, SetMessage,
    Table, add_rule, send,
};
use crate::linux::netlink;

/// How the names of chains at hooks begin.
const HOOKED: &str = "hook.";

/// Adds the chain that packets pass at `hook`; lower priorities come first.
pub(crate) fn once<'a>(
    batch: &mut Batch,
    table: &'a Table,
    (kind, hook, priority): (ChainType, Hook, i32),
) -> Chain<'a> {
    let name = format!("{HOOKED}{hook:?}.{priority}").to_lowercase();
    let mut chain = Chain::new(CString::new(name).unwrap_or_default(), table);
    chain.set_type(kind);
    chain.set_hook(hook, priority);
    chain.set_policy(Policy::Accept);
    batch.add(&chain, MsgType::Add);
    chain
}

/// Adds a chain that packets pass twice, unless they are dropped or have an address replaced the first time. A transaction that
/// falls into one turn leaves the other whole.
pub(crate) fn twice<'a>(
    batch: &mut Batch,
    table: &'a Table,
    name: &CStr,
    (kind, hook, priority): (ChainType, Hook, i32),
) -> Chain<'a> {
    let rules = Chain::new(name, table);
    batch.add(&rules, MsgType::Add);
    for priority in [priority, priority + 1] {
        let turn = once(batch, table, (kind, hook, priority));
        add_rule(batch, &turn, [jump(name)]);
    }
    rules
}

/// Replaces all that a table has by what `fill` adds, in one transaction.
pub(crate) fn replace<A: Family>(
    name: &'static CStr,
    fill: impl Fn(&mut Batch, &Table) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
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
        send(&batch.finalize())
    };
    // Somebody may have put things there that `clear` does not know.
    write(true).or_else(|error| {
        write(false)?;
        let error = format!("{error:#}");
        tracing::warn!(error, table = ?name, "the table could not be emptied, and was made anew");
        Ok(())
    })
}

/// Removes the table's rules, then its sets, then the chains that are not at a hook: nothing may go while it is used.
fn clear<A: Family>(batch: &mut Batch, table: &Table, name: &'static CStr) -> anyhow::Result<()> {
    // The request for a list, and the attribute that has an item's name.
    const CHAINS: (u16, u16) = (4, 3);
    const SETS: (u16, u16) = (10, 2);
    let chains = names::<A>(name, CHAINS)?;
    for chain in &chains {
        batch.add(&Rule::new(&Chain::new(chain, table)), MsgType::Del);
    }
    for set in names::<A>(name, SETS)? {
        let set = Set { table: name, ..Set::fixed::<A>(&set, 0, NUMBER, None) };
        batch.add(&SetMessage(&set, Part::Remove), MsgType::Add);
    }
    for chain in chains.iter().filter(|chain| !chain.as_bytes().starts_with(HOOKED.as_bytes())) {
        batch.add(&Chain::new(chain, table), MsgType::Del);
    }
    Ok(())
}

/// Asks the kernel what a table has of one sort.
fn names<A: Family>(table: &CStr, (get, name): (u16, u16)) -> anyhow::Result<BTreeSet<CString>> {
    const NFTABLES: u16 = 10 << 8;
    const TABLE: u16 = 1;
    let request =
        netlink::message(NFTABLES | get, netlink::DUMP, [A::PROTOCOL as u8, 0, 0, 0], &[]);
    let names = netlink::list(&netlink::ask(netlink::NETLINK_NETFILTER, &request, 1)?, |item| {
        let text = |kind| CStr::from_bytes_until_nul(netlink::attribute(item, kind)?.1).ok();
        text(name).filter(|_| text(TABLE) == Some(table)).map(CStr::to_owned)
    })?;
    Ok(names.into_iter().collect())
}
