//! The nftables rules for NetworkPolicies. Their table runs after Service DNAT, so it sees final
//! destinations.

use std::ffi::{CStr, CString};

use crate::config::ProxyMode;
use crate::error::{Result, ResultExt as _};
use crate::model::{Cidr, Protocol};
use crate::network_policy::{
    self, AllowRule, COPIES_SET, CompiledPolicies, Direction, LOCAL_PODS_SET, Peers, PolicyOp,
};
use crate::proxier::nftables::expr::{
    Cmp, NFT_META_IIFNAME, NFT_META_OIFNAME, NFTA_FIB_F_SADDR, compare, destination,
    destination_port, expr, has_mark, is_local_address, is_spoofed, is_veth, lookup,
    lookup_inverted, mask, protocol, source, verdict,
};
use crate::proxier::nftables::{
    Batch, Chain, ChainType, ElementOp, Expr, Hook, IpFamily, MsgType, NFT_REG_VERDICT, R0, R1,
    Rule, Set, SetMessage, SetOp, Table, VERDICTS, Value, add_rule, base_chains, commit_batch,
    match_cidr, sys, update_elements,
};

pub(crate) const TABLE: &CStr = c"ironclad-policies";

/// The packet mark of a new connection to an address of this host. `perimeter` sets it before DNAT.
pub(super) const TO_HOST_MARK: u32 = 0x80;

// Verdict codes.
pub(crate) const NF_DROP: u32 = 0;
pub(crate) const NF_ACCEPT: u32 = 1;
pub(crate) const NFT_RETURN: i32 = -5;

/// Matches `ct state established,related`.
pub(crate) fn is_established() -> [Expr; 3] {
    const NFT_CT_STATE: u32 = 0;
    const ESTABLISHED_OR_RELATED: u32 = 2 | 4;
    let state = [(sys::NFTNL_EXPR_CT_KEY, NFT_CT_STATE), (sys::NFTNL_EXPR_CT_DREG, R0)];
    let bits = ESTABLISHED_OR_RELATED.to_ne_bytes();
    [expr(c"ct", &state), mask(R0, &bits), compare(R0, &0_u32.to_ne_bytes(), Cmp::Ne)]
}

fn pod_set<A: IpFamily>(name: &str) -> Result<Set> {
    let name = CString::new(name).context("name of a set")?;
    Ok(Set { table: TABLE, ..Set::named::<A>(&name, 0, A::TYPE, None) })
}

/// Returns the verdict map from the IP of an isolated pod to its chain.
fn isolation_map<A: IpFamily>(direction: Direction) -> Set {
    let name = if direction == Direction::Ingress { c"isolated-in" } else { c"isolated-out" };
    Set { table: TABLE, ..Set::named::<A>(name, 0, A::TYPE, Some(VERDICTS)) }
}

/// Loads an address of a packet.
type AddressLoader = fn(u32) -> Expr;

/// Returns the loader of the local pod's address for traffic in this direction.
fn pod_address_loader<A: IpFamily>(direction: Direction) -> AddressLoader {
    match direction {
        Direction::Ingress => destination::<A>,
        Direction::Egress => source::<A>,
    }
}

/// Returns the loader of the peer's address for traffic in this direction.
fn peer_address_loader<A: IpFamily>(direction: Direction) -> AddressLoader {
    match direction {
        Direction::Ingress => source::<A>,
        Direction::Egress => destination::<A>,
    }
}

/// How to recognize the pods of this node, including those that the API has not reported.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LocalPods<A> {
    /// By the pod CIDR of the Node.
    NodeCidr(Cidr<A>),
    /// By their interface, while the Node is missing or undecodable.
    BehindVeth {
        /// Tells pods from other containers of the host.
        cluster_cidr: Cidr<A>,
    },
}

impl<A: IpFamily> LocalPods<A> {
    /// Returns the expressions that match their traffic in one direction.
    fn matches(self, direction: Direction) -> Vec<Expr> {
        let is_in = |cidr| match_cidr(pod_address_loader::<A>(direction), cidr, Cmp::Eq);
        let interface = match direction {
            Direction::Egress => NFT_META_IIFNAME,
            Direction::Ingress => NFT_META_OIFNAME,
        };

        match self {
            Self::NodeCidr(cidr) => is_in(cidr).into_iter().collect(),
            Self::BehindVeth { cluster_cidr } => {
                is_veth(interface).into_iter().chain(is_in(cluster_cidr)).collect()
            }
        }
    }
}

/// Replaces all policy rules of a family in one transaction. Traffic of unknown `local_pods`
/// is dropped. Of its node, a copy reaches only the DNS server on `dns_port`.
///
/// IPVS traffic bypasses the forward hook, so IPVS mode filters at postrouting.
///
/// # Errors
/// Fails with the errno if the kernel rejects the transaction.
pub fn rebuild<A: IpFamily>(
    policies: &CompiledPolicies<A>,
    local_pods: Option<LocalPods<A>>,
    mode: ProxyMode,
    dns_port: u16,
) -> Result<()> {
    base_chains::replace_table::<A>(TABLE, |batch, table| {
        add_static_rules(batch, table, local_pods, mode)?;
        if policies.copies.is_some() {
            add_node_guard(batch, table, local_pods, dns_port)?;
        }
        let ops = network_policy::diff(&CompiledPolicies::default(), policies);
        ops.iter().try_for_each(|op| write_op(batch, table, op))
    })
}

/// Adds the sets and base chains that do not depend on any policy. They send the traffic of each
/// isolated pod to its chain.
fn add_static_rules<A: IpFamily>(
    batch: &mut Batch,
    table: &Table,
    local_pods: Option<LocalPods<A>>,
    mode: ProxyMode,
) -> Result<()> {
    const NF_IP_PRI_RAW: i32 = -300;
    const AFTER_SERVICE_FILTER_PRIORITY: i32 = 10;

    let known_pods = pod_set::<A>(LOCAL_PODS_SET)?;
    for set in [
        &isolation_map::<A>(Direction::Ingress),
        &isolation_map::<A>(Direction::Egress),
        &known_pods,
    ] {
        batch.add(&SetMessage(set, SetOp::Create), MsgType::Add);
    }

    // Policies identify pods by IP address, so drop spoofed packets:
    // `iifname "veth*" fib saddr . iif oif 0 drop`
    let anti_spoofing_chain = base_chains::add_base_chain(
        batch,
        table,
        ChainType::Filter,
        Hook::PreRouting,
        NF_IP_PRI_RAW,
    );
    add_rule(batch, &anti_spoofing_chain, is_spoofed().into_iter().chain([verdict(NF_DROP)]));

    let hook = if mode == ProxyMode::Ipvs { Hook::PostRouting } else { Hook::Forward };
    let chain = base_chains::add_double_pass_chain(
        batch,
        table,
        c"forward",
        ChainType::Filter,
        hook,
        AFTER_SERVICE_FILTER_PRIORITY,
    );

    if mode == ProxyMode::Ipvs {
        // Allow traffic from the node itself, which the forward hook never sees in the other modes.
        add_rule(
            batch,
            &chain,
            is_local_address(NFTA_FIB_F_SADDR).into_iter().chain([verdict(NF_ACCEPT)]),
        );
    }

    // `ct state established,related accept`
    add_rule(batch, &chain, is_established().into_iter().chain([verdict(NF_ACCEPT)]));
    for direction in [Direction::Egress, Direction::Ingress] {
        let load_pod_address = pod_address_loader::<A>(direction);
        if let Some(local_pods) = local_pods {
            // Drop traffic of local pods whose policies are not known yet. For egress:
            // `ip saddr NODE_CIDR ip saddr != @known drop`
            let is_local_pod = local_pods.matches(direction);
            let unknown_pod =
                [load_pod_address(R0), lookup_inverted(&known_pods, R0), verdict(NF_DROP)];
            add_rule(batch, &chain, is_local_pod.into_iter().chain(unknown_pod));
        }

        // `ip saddr vmap @isolated-out` or `ip daddr vmap @isolated-in`
        add_rule(
            batch,
            &chain,
            [
                load_pod_address(R0),
                lookup(&isolation_map::<A>(direction), R0, Some(NFT_REG_VERDICT)),
            ],
        );
    }

    Ok(())
}

/// Applies the egress rules of copies to their connections to this node.
fn add_node_guard<A: IpFamily>(
    batch: &mut Batch,
    table: &Table,
    local_pods: Option<LocalPods<A>>,
    dns_port: u16,
) -> Result<()> {
    /// IPVS has taken the traffic of Services by then.
    const AFTER_IPVS_PRIORITY: i32 = 110;
    const ICMPV6: u8 = 58;

    let copies = pod_set::<A>(COPIES_SET)?;
    batch.add(&SetMessage(&copies, SetOp::Create), MsgType::Add);
    let chain = base_chains::add_double_pass_chain(
        batch,
        table,
        c"input",
        ChainType::Filter,
        Hook::In,
        AFTER_IPVS_PRIORITY,
    );

    let is_protocol = |number: u8| vec![protocol(R0), compare(R0, &[number], Cmp::Eq)];
    let is_dns = |transport: Protocol| {
        let mut rule = is_protocol(transport.number());
        rule.extend([destination_port(R1), compare(R1, &dns_port.to_be_bytes(), Cmp::Eq)]);
        rule
    };
    let is_from_node = Vec::from_iter(is_local_address(NFTA_FIB_F_SADDR));
    for exception in [
        is_established().into(),
        is_from_node,
        is_protocol(ICMPV6),
        is_dns(Protocol::Udp),
        is_dns(Protocol::Tcp),
    ] {
        add_rule(batch, &chain, exception.into_iter().chain([verdict(NF_ACCEPT)]));
    }

    // A pod that is not known yet may belong to a copy.
    if let Some(local_pods) = local_pods {
        let is_unknown = [source::<A>(R0), lookup_inverted(&pod_set::<A>(LOCAL_PODS_SET)?, R0)];
        let rule = local_pods.matches(Direction::Egress).into_iter().chain(is_unknown);
        add_rule(batch, &chain, rule.chain([verdict(NF_DROP)]));
    }

    // `ip saddr @copies ip saddr vmap @isolated-out`
    let egress = lookup(&isolation_map::<A>(Direction::Egress), R0, Some(NFT_REG_VERDICT));
    add_rule(batch, &chain, [source::<A>(R0), lookup(&copies, R0, None), egress]);
    Ok(())
}

/// Deletes the policy table of a family.
///
/// # Errors
/// Fails if the kernel rejects the transaction.
pub fn remove<A: IpFamily>() -> Result<()> {
    let table = Table::new(TABLE, A::PROTOCOL);
    let mut batch = Batch::new();
    batch.add(&table, MsgType::Add);
    batch.add(&table, MsgType::Del);
    commit_batch(&batch.finalize())
}

/// Applies changes in one transaction.
///
/// # Errors
/// Fails with the errno if the kernel rejects the transaction, in which case nothing changes.
pub fn apply<A: IpFamily>(ops: &[PolicyOp<A>]) -> Result<()> {
    if ops.is_empty() {
        return Ok(());
    }

    let table = Table::new(TABLE, A::PROTOCOL);
    let mut batch = Batch::new();
    for op in ops {
        write_op(&mut batch, &table, op)?;
    }

    commit_batch(&batch.finalize())
}

/// Adds the netlink messages for one operation to `batch`.
fn write_op<A: IpFamily>(batch: &mut Batch, table: &Table, op: &PolicyOp<A>) -> Result<()> {
    let chain_name = |name: &str| CString::new(name).context("name of a chain");
    match op {
        PolicyOp::AddSet(name) => {
            batch.add(&SetMessage(&pod_set::<A>(name)?, SetOp::Create), MsgType::Add)
        }
        PolicyOp::RemoveSet(name) => {
            batch.add(&SetMessage(&pod_set::<A>(name)?, SetOp::Delete), MsgType::Add)
        }
        PolicyOp::AddElements(name, pods) | PolicyOp::RemoveElements(name, pods) => {
            let elements: Vec<_> = pods.iter().map(|pod| (pod.bytes(), Value::None)).collect();
            update_elements(
                batch,
                &pod_set::<A>(name)?,
                if matches!(op, PolicyOp::AddElements(..)) {
                    ElementOp::Add
                } else {
                    ElementOp::Delete
                },
                &elements,
            );
        }
        PolicyOp::AddChain(name, allow_rules) => {
            let chain = Chain::new(chain_name(name)?.as_c_str(), table);
            batch.add(&chain, MsgType::Add);

            // Allowed traffic returns instead of being accepted, so that the other direction is
            // checked too.
            let direction =
                if name.starts_with("in-") { Direction::Ingress } else { Direction::Egress };
            for allow_rule in allow_rules {
                let rule = match_allow_rule(allow_rule, direction)?;
                let allowed = verdict(NFT_RETURN.cast_unsigned());
                add_rule(batch, &chain, rule.into_iter().chain([allowed]));
            }

            add_rule(batch, &chain, [verdict(NF_DROP)]);
        }
        PolicyOp::RemoveChain(name) => {
            let chain = Chain::new(chain_name(name)?.as_c_str(), table);
            // Deleting a rule without a handle flushes the chain.
            batch.add(&Rule::new(&chain), MsgType::Del);
            batch.add(&chain, MsgType::Del);
        }
        PolicyOp::Isolate(direction, pod, chain) => {
            let element = [(pod.bytes(), Value::Jump(chain_name(chain)?))];
            batch.add(
                &SetMessage(&isolation_map::<A>(*direction), SetOp::AddElements(&element)),
                MsgType::Add,
            );
        }
        PolicyOp::Unisolate(direction, pod) => {
            let element = [(pod.bytes(), Value::None)];
            batch.add(
                &SetMessage(&isolation_map::<A>(*direction), SetOp::DeleteElements(&element)),
                MsgType::Add,
            );
        }
    }

    Ok(())
}

/// Builds the match expressions of an allow rule, such as `ip saddr @SET meta l4proto tcp th
/// dport >= 80 th dport <= 90`.
fn match_allow_rule<A: IpFamily>(
    allow_rule: &AllowRule<A>,
    direction: Direction,
) -> Result<Vec<Expr>> {
    let load_peer_address = peer_address_loader::<A>(direction);
    let mut rule = Vec::new();
    match &allow_rule.peers {
        Peers::All => {}
        Peers::HostPortClients => rule.extend(has_mark(TO_HOST_MARK)),
        Peers::Set(name) => {
            rule.extend([load_peer_address(R0), lookup(&pod_set::<A>(name)?, R0, None)])
        }
        Peers::Block(cidr, except) => {
            rule.extend(match_cidr(load_peer_address, *cidr, Cmp::Eq));
            rule.extend(
                except.iter().flat_map(|cidr| match_cidr(load_peer_address, *cidr, Cmp::Ne)),
            );
        }
    }

    if let Some((transport, first, last)) = allow_rule.ports {
        rule.extend([protocol(R0), compare(R0, &[transport.number()], Cmp::Eq)]);
        if (first, last) != (0, u16::MAX) {
            rule.push(destination_port(R1));
            rule.push(compare(R1, &first.to_be_bytes(), Cmp::Ge));
            rule.push(compare(R1, &last.to_be_bytes(), Cmp::Le));
        }
    }

    Ok(rule)
}
