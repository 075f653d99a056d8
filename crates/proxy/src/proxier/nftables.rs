//! The kernel's packet rules, through nftnl: one table, filled anew at the start and then changed, each time in one
//! transaction.
//!
//! Those of NetworkPolicies have a table of their own, in [`policies`]. The only file that names nftnl, and the only one with `unsafe`: nftnl wraps neither maps nor `numgen`, `jhash` and
//! `fib`, so those are built with its C functions. Every such call gets pointers that live until it returns.
#![allow(unsafe_code)]

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{CStr, CString, c_void};
use std::net::{Ipv4Addr, Ipv6Addr};
use std::ptr::NonNull;

use anyhow::Context as _;
use nftnl::expr::Expression;
use nftnl::{Batch, Chain, ChainType, Hook, MsgType, NlMsg, Policy, ProtoFamily, Rule, Table};
use nftnl_sys as sys;

use crate::linux::netlink;
use crate::model::ruleset::{self, DRAWN_TARGETS_MAX, List, Lot, Op, Ruleset, Verdict};
use crate::model::{Address, Cidr, Front, Protocol, Target};

pub(crate) mod base_chains;
pub(crate) mod expr;
pub mod network_policy;
mod static_rules;
mod syn_retry;

use expr::{compare, immediate, look_up, mask, new_destination, random, remember, source};

const TABLE: &CStr = c"ironclad";
const REFUSE: &CStr = c"refuse";
/// The interface behind which Services are served by copying. What goes there keeps its source.
pub(crate) const ROOM: &str = "ironclad.svc";

// Registers of four bytes; see nftables' `enum nft_registers`.
pub(crate) const R0: u32 = 8;
pub(crate) const R1: u32 = 9;
pub(crate) const VERDICT: u32 = 0;
const JUMP: i32 = -3;

/// A type of keys or values: the number that tools print it by, and its length in the kernel.
#[derive(Debug, Clone, Copy)]
pub struct Type(u32, u32);

/// Any number. Tools know how long a packet's mark is; "integer" has no length of its own, and `nft list` ends at it.
const NUMBER: Type = Type(19, 4);
const ADDRESS: Type = Type(7, 4);
/// What differs between rules for IPv4 and IPv6.
pub trait Family: Address {
    /// Whose table it is.
    #[doc(hidden)]
    const PROTOCOL: ProtoFamily;
    /// The type of addresses.
    #[doc(hidden)]
    const TYPE: Type;
    /// Where a packet has its source; its destination follows.
    #[doc(hidden)]
    const SOURCE: u32;
    /// How ICMP says that nobody listens at a port.
    #[doc(hidden)]
    const PORT_UNREACHABLE: u32;
    /// The attribute of a flow's source; that of its destination follows.
    #[doc(hidden)]
    const TUPLE: u16;
    /// Addresses that a machine has for itself alone.
    #[doc(hidden)]
    const LOOPBACK: Cidr<Self>;

    /// Reads an address as it is in a packet.
    #[doc(hidden)]
    fn read(bytes: &[u8]) -> Option<Self>;
}

impl Family for Ipv4Addr {
    const PROTOCOL: ProtoFamily = ProtoFamily::Ipv4;
    const TYPE: Type = ADDRESS;
    const SOURCE: u32 = 12;
    const PORT_UNREACHABLE: u32 = 3;
    const TUPLE: u16 = 1;
    const LOOPBACK: Cidr = Cidr { base: Ipv4Addr::LOCALHOST, prefix: 8 };

    fn read(bytes: &[u8]) -> Option<Self> {
        <[u8; 4]>::try_from(bytes).ok().map(Self::from)
    }
}

impl Family for Ipv6Addr {
    const PROTOCOL: ProtoFamily = ProtoFamily::Ipv6;
    const TYPE: Type = Type(8, 16);
    const SOURCE: u32 = 8;
    const PORT_UNREACHABLE: u32 = 4;
    const TUPLE: u16 = 3;
    const LOOPBACK: Cidr<Self> = Cidr { base: Ipv6Addr::LOCALHOST, prefix: 128 };

    fn read(bytes: &[u8]) -> Option<Self> {
        <[u8; 16]>::try_from(bytes).ok().map(Self::from)
    }
}

/// Types in one key are numbered by six bits each, and fill whole registers.
fn joined(types: &[Type]) -> Type {
    types.iter().fold(Type(0, 0), |all, next| Type(all.0 << 6 | next.0, all.1 + next.1))
}

/// The register behind an address in the first ones.
fn after<A: Family>() -> u32 {
    R0 + A::TYPE.1 / 4
}

const PORT: Type = Type(13, 4);
const PROTOCOL: Type = Type(12, 4);
/// Any byte; see [`NUMBER`].
const BYTE: Type = PROTOCOL;
pub(crate) const VERDICTS: Type = Type(0xffff_ff00, 16);

/// Flags of a set.
const MAP: u32 = 8;
const TIMEOUT: u32 = 16;
const DYNAMIC: u32 = 32;

/// Clients remembered in one set; more are sent to pods as well, but not remembered.
const CLIENTS_MAX: u32 = 65_536;

/// An expression by the name the kernel has for it and its attributes.
pub(crate) struct Expr {
    name: &'static CStr,
    numbers: Vec<(u32, u32)>,
    bytes: Vec<(u32, Vec<u8>)>,
    text: Option<(u32, CString)>,
    wide: Option<(u32, u64)>,
}

impl Expression for Expr {
    fn to_expr(&self, _: &Rule) -> NonNull<sys::nftnl_expr> {
        // SAFETY: the name ends in NUL; nftnl copies names, numbers and data, so nothing is kept past the calls.
        unsafe {
            let expr = NonNull::new(sys::nftnl_expr_alloc(self.name.as_ptr()))
                .expect("nftnl allocates expressions it knows by name");
            for (attribute, number) in &self.numbers {
                sys::nftnl_expr_set_u32(expr.as_ptr(), attr(*attribute), *number);
            }
            for (attribute, bytes) in &self.bytes {
                let length = u32::try_from(bytes.len()).unwrap_or(0);
                let data = bytes.as_ptr().cast::<c_void>();
                sys::nftnl_expr_set(expr.as_ptr(), attr(*attribute), data, length);
            }
            if let Some((attribute, text)) = &self.text {
                sys::nftnl_expr_set_str(expr.as_ptr(), attr(*attribute), text.as_ptr());
            }
            if let Some((attribute, number)) = self.wide {
                sys::nftnl_expr_set_u64(expr.as_ptr(), attr(attribute), number);
            }
            expr
        }
    }
}

fn attr(number: u32) -> u16 {
    // nftnl numbers attributes from 0 to a dozen.
    u16::try_from(number).unwrap_or(u16::MAX)
}

/// What is found under a key.
#[derive(Clone)]
pub(crate) enum Value {
    None,
    Jump(CString),
    Bytes(Vec<u8>),
}

/// A set, or a map where it has values.
#[derive(Clone)]
pub(crate) struct Set {
    family: ProtoFamily,
    table: &'static CStr,
    name: CString,
    /// Stands for the name where the kernel has yet to give one.
    id: u32,
    flags: u32,
    key: Type,
    value: Option<Type>,
    timeout_s: u32,
}

/// Which map has the targets of a front.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Targets {
    /// That of all fronts with so many.
    Among(u32),
    /// One of the [`SHARES`] for fronts with more.
    Share(u32),
}

/// What a set holds: a key, and in a map what is found under it.
type Element = (Vec<u8>, Value);

/// What a message does with a set.
pub(crate) enum Part<'a> {
    New,
    Remove,
    Put(&'a [Element]),
    Take(&'a [Element]),
}

pub(crate) struct SetMessage<'a>(&'a Set, Part<'a>);

impl Set {
    pub(crate) fn fixed<A: Family>(name: &CStr, id: u32, key: Type, value: Option<Type>) -> Self {
        let flags = if value.is_some() { MAP } else { 0 };
        let (family, name) = (A::PROTOCOL, name.to_owned());
        Self { family, table: TABLE, name, id, flags, key, value, timeout_s: 0 }
    }

    /// Where fronts are looked up: addresses or the node's ports, those that are served or those that are not.
    fn fronts<A: Family>(addresses: bool, served: bool) -> Self {
        let (name, id) = match (addresses, served) {
            (true, true) => (c"services", 1),
            (false, true) => (c"node-ports", 2),
            (true, false) => (c"unserved", 3),
            (false, false) => (c"unserved-ports", 4),
        };
        let key = [A::TYPE, PROTOCOL, PORT];
        let key = joined(if addresses { &key } else { &key[1..] });
        Self::fixed::<A>(name, id, key, Some(VERDICTS))
    }

    fn of<A: Family>(front: &Front<A>, verdict: &Verdict) -> Self {
        let served = matches!(verdict, Verdict::Chain(_));
        Self::fronts::<A>(matches!(front, Front::Address(..)), served)
    }

    /// Each byte beside itself. The kernel cannot compare two parts of a packet, but it can look them up together.
    fn twins<A: Family>() -> Self {
        Self::fixed::<A>(c"twins", 5, joined(&[BYTE, BYTE]), None)
    }

    fn neighbours<A: Family>() -> Self {
        Self::fixed::<A>(c"neighbours", 15, A::TYPE, None)
    }

    fn clients<A: Family>(name: &str, timeout_s: u32, id: u32) -> anyhow::Result<Self> {
        let name = CString::new(name).context("name of a set")?;
        let flags = TIMEOUT | DYNAMIC;
        Ok(Self { flags, timeout_s, ..Self::fixed::<A>(&name, id, A::TYPE, None) })
    }

    fn list<A: Family>(list: List) -> Self {
        let name = match list {
            List::Marked => c"marked",
            List::MarkedOutsiders => c"marked-outsiders",
            List::Drawn => c"drawn",
            List::InsidersOnly => c"insiders-only",
            List::IfOwn => c"if-own",
        };
        Self::fixed::<A>(name, 6 + list as u32, joined(&[A::TYPE, PROTOCOL, PORT]), None)
    }

    /// From what was drawn at a front to a target.
    fn targets<A: Family>(of: Targets) -> Self {
        let key = joined(&[A::TYPE, PROTOCOL, PORT, NUMBER]);
        let (name, id) = match of {
            Targets::Among(count) => (format!("one-of-{count}"), 16 + SHARES + count),
            Targets::Share(share) => (format!("one-of-many-{share}"), 16 + share),
        };
        let name = CString::new(name).unwrap_or_default();
        Self::fixed::<A>(&name, id, key, Some(joined(&[A::TYPE, PORT])))
    }

    fn raw(&self, part: &Part<'_>) -> *mut sys::nftnl_set {
        // SAFETY: all names end in NUL and are copied.
        unsafe {
            let set = sys::nftnl_set_alloc();
            assert!(!set.is_null(), "out of memory");
            let number = |attribute: u32, value: u32| {
                sys::nftnl_set_set_u32(set, attr(attribute), value);
            };
            sys::nftnl_set_set_str(set, attr(sys::NFTNL_SET_TABLE), self.table.as_ptr());
            sys::nftnl_set_set_str(set, attr(sys::NFTNL_SET_NAME), self.name.as_ptr());
            number(sys::NFTNL_SET_FAMILY, self.family as u32);
            if matches!(part, Part::Remove) {
                return set;
            }
            number(sys::NFTNL_SET_ID, self.id);
            number(sys::NFTNL_SET_FLAGS, self.flags);
            number(sys::NFTNL_SET_KEY_TYPE, self.key.0);
            number(sys::NFTNL_SET_KEY_LEN, self.key.1);
            if let Some(value) = self.value {
                number(sys::NFTNL_SET_DATA_TYPE, value.0);
                number(sys::NFTNL_SET_DATA_LEN, value.1);
            }
            if self.timeout_s > 0 {
                number(sys::NFTNL_SET_DESC_SIZE, CLIENTS_MAX);
                let timeout_ms = u64::from(self.timeout_s) * 1000;
                sys::nftnl_set_set_u64(set, attr(sys::NFTNL_SET_TIMEOUT), timeout_ms);
            }
            if let Part::Put(elements) | Part::Take(elements) = part {
                for (key, value) in *elements {
                    // What is taken out is known by its key alone.
                    let value = if matches!(part, Part::Put(_)) { value } else { &Value::None };
                    sys::nftnl_set_elem_add(set, raw_element(key, value));
                }
            }
            set
        }
    }
}

fn raw_element(key: &[u8], value: &Value) -> *mut sys::nftnl_set_elem {
    // SAFETY: nftnl copies keys, values and names; the element passes to the set that it is added to.
    unsafe {
        let element = sys::nftnl_set_elem_alloc();
        assert!(!element.is_null(), "out of memory");
        let bytes = |attribute: u32, bytes: &[u8]| {
            let length = u32::try_from(bytes.len()).unwrap_or(0);
            let data = bytes.as_ptr().cast::<c_void>();
            sys::nftnl_set_elem_set(element, attr(attribute), data, length);
        };
        bytes(sys::NFTNL_SET_ELEM_KEY, key);
        match value {
            Value::None => {}
            Value::Bytes(value) => bytes(sys::NFTNL_SET_ELEM_DATA, value),
            Value::Jump(chain) => {
                let verdict = attr(sys::NFTNL_SET_ELEM_VERDICT);
                sys::nftnl_set_elem_set_u32(element, verdict, JUMP.cast_unsigned());
                let name = attr(sys::NFTNL_SET_ELEM_CHAIN);
                sys::nftnl_set_elem_set_str(element, name, chain.as_ptr());
            }
        }
        element
    }
}

// SAFETY: `write` fills the buffer by nftnl's own functions, which stay within a message's maximum size; callers
// keep the number of elements of one message below what fits.
unsafe impl NlMsg for SetMessage<'_> {
    unsafe fn write(&self, buffer: *mut c_void, sequence: u32, _: MsgType) {
        let Self(set, part) = self;
        let (kind, flags) = match part {
            Part::New => (9, libc::NLM_F_CREATE),
            Part::Remove => (11, 0),
            Part::Put(_) => (12, libc::NLM_F_CREATE),
            Part::Take(_) => (14, 0),
        };
        let flags = u16::try_from(flags | libc::NLM_F_ACK).unwrap_or(0);
        let raw = set.raw(part);
        // SAFETY: the buffer is the batch's, of the maximum size of a message; the set lives until it is freed here.
        unsafe {
            let family = set.family as u16;
            let header = sys::nftnl_nlmsg_build_hdr(buffer.cast(), kind, family, flags, sequence);
            if matches!(part, Part::New | Part::Remove) {
                sys::nftnl_set_nlmsg_build_payload(header, raw);
            } else {
                sys::nftnl_set_elems_nlmsg_build_payload(header, raw);
            }
            sys::nftnl_set_free(raw);
        }
    }
}

/// Maps that share the targets of fronts with rules of their own. For each new element the kernel goes through all rules that use its
/// map, and it looks for each map among all others: neither one for all will do, nor one for each.
const SHARES: u32 = 16;
/// What one expression loads at most.
const REGISTERS_BYTES: usize = 16;
/// Elements of one message: what a page of the batch holds with room to spare.
const ELEMENTS_PER_MESSAGE: usize = 200;

/// Puts elements into a set, or takes them out.
pub(crate) fn change(batch: &mut Batch, set: &Set, put: bool, elements: &[Element]) {
    for some in elements.chunks(ELEMENTS_PER_MESSAGE) {
        let part = if put { Part::Put(some) } else { Part::Take(some) };
        batch.add(&SetMessage(set, part), MsgType::Add);
    }
}

pub(crate) fn add_rule(
    batch: &mut Batch,
    chain: &Chain<'_>,
    expressions: impl IntoIterator<Item = Expr>,
) {
    let mut rule = Rule::new(chain);
    for expression in expressions {
        rule.add_expr(&expression);
    }
    batch.add(&rule, MsgType::Add);
}

/// A key as the map has it: each part fills whole registers.
fn key<A: Family>(front: &Front<A>) -> Vec<u8> {
    let part = |protocol: Protocol, port: u16| {
        let [high, low] = port.to_be_bytes();
        [protocol.number(), 0, 0, 0, high, low, 0, 0]
    };
    match front {
        Front::Address(address, protocol, port) => {
            [&address.bytes()[..], &part(*protocol, *port)].concat()
        }
        Front::NodePort(protocol, port) => part(*protocol, *port).to_vec(),
    }
}

/// The same with an address for all: ports of nodes have none.
fn whole_key<A: Family>(front: &Front<A>) -> Vec<u8> {
    let address = if let Front::NodePort(..) = front { A::TYPE.1 as usize } else { 0 };
    [vec![0; address], key(front)].concat()
}

/// In which of the maps of targets a front has its own.
fn share<A: Family>(front: &Front<A>) -> Targets {
    Targets::Share(whole_key(front).into_iter().map(u32::from).sum::<u32>() % SHARES)
}

/// One transaction in the making.
struct Writer<'a> {
    batch: &'a mut Batch,
    table: &'a Table,
    /// Ids of sets made in this transaction.
    next_id: u32,
}

/// The cluster's addresses in one family.
#[derive(Debug, Clone, Copy)]
pub struct Networks<A = Ipv4Addr> {
    /// Of pods.
    pub pods: Cidr<A>,
    /// Of Services.
    pub services: Cidr<A>,
}

/// Replaces all our rules by `rules`, in one transaction.
///
/// # Errors
/// When the kernel refuses, with the errno it gave.
pub fn rebuild<A: Family>(rules: &Ruleset<A>, networks: Networks<A>) -> anyhow::Result<()> {
    base_chains::replace::<A>(TABLE, |batch, table| {
        fill(Writer::new(batch, table), rules, networks)
    })
}

fn fill<A: Family>(
    mut writer: Writer,
    rules: &Ruleset<A>,
    networks: Networks<A>,
) -> anyhow::Result<()> {
    let both = [true, false];
    let fronts = both.iter().flat_map(|addresses| both.map(|s| Set::fronts::<A>(*addresses, s)));
    let lists = [List::Marked, List::MarkedOutsiders, List::Drawn, List::InsidersOnly, List::IfOwn]
        .map(Set::list::<A>);
    let targets =
        (1..=DRAWN_TARGETS_MAX).map(Targets::Among).chain((0..SHARES).map(Targets::Share));
    let others = [Set::twins::<A>(), Set::neighbours::<A>()];
    for set in fronts.chain(lists).chain(others).chain(targets.map(Set::targets::<A>)) {
        writer.set(&set, Part::New);
    }
    static_rules::add(writer.batch, writer.table, networks);
    ruleset::diff(&Ruleset::default(), rules).iter().try_for_each(|op| writer.write(op))
}

/// Changes our rules, in one transaction.
///
/// # Errors
/// When the kernel refuses, with the errno it gave; nothing is changed then.
pub fn apply<A: Family>(ops: &[Op<A>]) -> anyhow::Result<()> {
    if ops.is_empty() {
        return Ok(());
    }
    let table = Table::new(TABLE, A::PROTOCOL);
    let mut batch = Batch::new();
    let mut writer = Writer::new(&mut batch, &table);
    ops.iter().try_for_each(|op| writer.write(op))?;
    send(&batch.finalize())
}

/// Changes the addresses of nodes towards which pods keep their own. After [`rebuild`] there are none.
pub(crate) fn neighbours<A: Family>(old: &BTreeSet<A>, new: &BTreeSet<A>) -> anyhow::Result<()> {
    let mut batch = Batch::new();
    for (put, nodes) in [(false, old.difference(new)), (true, new.difference(old))] {
        let elements: Vec<Element> = nodes.map(|node| (node.bytes(), Value::None)).collect();
        change(&mut batch, &Set::neighbours::<A>(), put, &elements);
    }
    send(&batch.finalize())
}

impl<'a> Writer<'a> {
    fn new(batch: &'a mut Batch, table: &'a Table) -> Self {
        Self { batch, table, next_id: 100 }
    }

    fn id(&mut self) -> u32 {
        self.next_id += 1;
        self.next_id
    }

    fn set(&mut self, set: &Set, part: Part<'_>) {
        self.batch.add(&SetMessage(set, part), MsgType::Add);
    }

    fn write<A: Family>(&mut self, op: &Op<A>) -> anyhow::Result<()> {
        let named = |name: &str| CString::new(name).context("name of a chain");
        match op {
            Op::AddSet(name, timeout_s) => {
                let set = Set::clients::<A>(name, *timeout_s, self.id())?;
                self.set(&set, Part::New);
            }
            Op::RemoveSet(name) => self.set(&Set::clients::<A>(name, 0, 0)?, Part::Remove),
            Op::AddChain(name) => {
                self.batch.add(&Chain::new(named(name)?.as_c_str(), self.table), MsgType::Add);
            }
            Op::RemoveChain(name) => {
                self.batch.add(&Chain::new(named(name)?.as_c_str(), self.table), MsgType::Del);
            }
            Op::Empty(name) => {
                // Deleting a rule without saying which means all of the chain.
                let chain = Chain::new(named(name)?.as_c_str(), self.table);
                self.batch.add(&Rule::new(&chain), MsgType::Del);
            }
            Op::Fill(name, steps) => {
                let chain = Chain::new(named(name)?.as_c_str(), self.table);
                for step in steps {
                    self.step(&chain, step)?;
                }
            }
            Op::AddVerdict(front, verdict) => {
                let chain = match verdict {
                    Verdict::Chain(name) => named(name)?,
                    Verdict::Refuse => REFUSE.to_owned(),
                };
                let element = [(key(front), Value::Jump(chain))];
                self.set(&Set::of(front, verdict), Part::Put(&element));
            }
            Op::RemoveVerdict(front, verdict) => {
                let element = [(key(front), Value::None)];
                self.set(&Set::of(front, verdict), Part::Take(&element));
            }
            Op::List(all) | Op::Unlist(all) => {
                for some in all.chunk_by(|a, b| a.0 == b.0) {
                    let elements: Vec<_> =
                        some.iter().map(|(_, front)| (whole_key(front), Value::None)).collect();
                    change(
                        self.batch,
                        &Set::list::<A>(some[0].0),
                        matches!(op, Op::List(_)),
                        &elements,
                    );
                }
            }
            Op::AddTargets(targets) => self.targets(targets, true),
            Op::RemoveTargets(targets) => self.targets(targets, false),
        }
        Ok(())
    }

    /// Puts targets into their maps, or takes them out.
    fn targets<A: Family>(&mut self, all: &[(Lot<A>, Target<A>)], put: bool) {
        let mut shares: BTreeMap<Targets, Vec<Element>> = BTreeMap::new();
        for (Lot { front, among, drawn }, target) in all {
            let key = [whole_key(front), drawn.to_ne_bytes().to_vec()].concat();
            let [high, low] = target.port.to_be_bytes();
            let value = [target.address.bytes(), vec![high, low, 0, 0]].concat();
            let map = among.map_or_else(|| share(front), Targets::Among);
            shares.entry(map).or_default().push((key, Value::Bytes(value)));
        }
        for (share, elements) in shares {
            change(self.batch, &Set::targets::<A>(share), put, &elements);
        }
    }

    fn step<A: Family>(
        &mut self,
        chain: &Chain<'_>,
        step: &ruleset::Rule<A>,
    ) -> anyhow::Result<()> {
        let mut rule: Vec<Expr> = Vec::new();
        match step {
            ruleset::Rule::Only(ranges) => {
                for range in ranges {
                    rule.extend(within(source::<A>, *range, true));
                }
                rule.push(network_policy::verdict(network_policy::DROP));
            }
            ruleset::Rule::Again { set, timeout_s, target } => {
                let set = Set::clients::<A>(set, *timeout_s, 0)?;
                rule.extend([source::<A>(R0), look_up(&set, R0, None), remember(&set, R0)]);
                rule.extend(send_to(target));
            }
            ruleset::Rule::Begin { set, timeout_s, one_in, target } => {
                if *one_in > 1 {
                    let zero = 0_u32.to_ne_bytes();
                    rule.extend([random(*one_in, R0), compare(R0, &zero, false)]);
                }
                let set = Set::clients::<A>(set, *timeout_s, 0)?;
                rule.extend([source::<A>(R0), remember(&set, R0)]);
                rule.extend(send_to(target));
            }
            ruleset::Rule::Any(front, count) => {
                // The front first, as much of it at a time as one expression loads, then what is drawn.
                let mut register = R0;
                for part in whole_key(front).chunks(REGISTERS_BYTES) {
                    rule.push(immediate(part, register));
                    register += u32::try_from(part.len() / 4).unwrap_or(0);
                }
                rule.extend(draw::<A>(*count, share(front)));
            }
        }
        add_rule(self.batch, chain, rule);
        Ok(())
    }
}

/// Passes when an end of the packet is in a range, or with `not` outside.
pub(crate) fn within<A: Family>(end: fn(u32) -> Expr, range: Cidr<A>, not: bool) -> [Expr; 3] {
    [end(R0), mask(R0, &range.bits()), compare(R0, &range.start(), not)]
}

/// Sends a packet to one of so many targets of the front that is in the first registers, if a map has them.
fn draw<A: Family>(count: u32, of: Targets) -> impl Iterator<Item = Expr> {
    let lot = after::<A>() + 2;
    let target = [random(count, lot), look_up(&Set::targets::<A>(of), R0, Some(R0))];
    let choice = (count > 1).then(|| syn_retry::allow(lot));
    target.into_iter().chain(choice.into_iter().flatten()).chain([new_destination::<A>()])
}

fn send_to<A: Family>(target: &Target<A>) -> [Expr; 3] {
    let address = immediate(&target.address.bytes(), R0);
    [address, immediate(&target.port.to_be_bytes(), after::<A>()), new_destination::<A>()]
}

/// Removes all our rules.
///
/// # Errors
/// When the kernel refuses.
pub fn cleanup() -> anyhow::Result<()> {
    let mut batch = Batch::new();
    let (four, six) = (ProtoFamily::Ipv4, ProtoFamily::Ipv6);
    let policies = network_policy::TABLE;
    for (name, family) in [(TABLE, four), (TABLE, six), (policies, four), (policies, six)] {
        let table = Table::new(name, family);
        batch.add(&table, MsgType::Add);
        batch.add(&table, MsgType::Del);
    }
    send(&batch.finalize())
}

/// Sends a batch and waits until every message of it is acknowledged.
pub(crate) fn send(batch: &nftnl::FinalizedBatch) -> anyhow::Result<()> {
    thread_local! {
        /// Closing one waits until the kernel has freed what was removed, some ten milliseconds.
        static KEPT: std::cell::Cell<Option<netlink_sys::Socket>> = const { std::cell::Cell::new(None) };
    }
    let mut whole = Vec::new();
    for page in batch {
        whole.extend_from_slice(page);
    }
    let count = batch.sequence_numbers().len();
    let socket = match KEPT.take() {
        Some(kept) => netlink::ask_again(kept, &whole, count)?,
        None => netlink::ask(netlink::NETLINK_NETFILTER, &whole, count)?,
    };
    netlink::acknowledged(&socket, count)?;
    // What is still to be read would be taken for answers to the next batch.
    if socket.recv(&mut &mut [0; 1][..], libc::MSG_DONTWAIT).is_err() {
        KEPT.set(Some(socket));
    }
    Ok(())
}
