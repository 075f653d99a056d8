//! Lets pod traffic through a host firewall that drops by default, as Docker's and ufw's do.
//!
//! A packet must pass every base chain on a hook, so accepting it in the proxy's own table is not
//! enough. The accept rules go into the firewall's chains, as flannel's and kube-proxy's do. They
//! come last, so they override only the default, and never a rule that drops specific traffic.
//! NetworkPolicies have their own table and still apply. Traffic to pods is accepted only if the
//! `perimeter` has admitted it.
//!
//! iptables-nft rejects a whole table if it does not understand one rule, which would break Docker
//! and ufw. The rules in its chains therefore use only what iptables itself would write.

use std::ffi::CString;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use daemon::Context;
use tokio::sync::Notify;

use super::dump::{self, NFTA_CHAIN_NAME, NFTA_TABLE, RawObject};
use super::expr::{
    Cmp, destination, expr, has_mark, match_family, match_iifname, match_oifname,
    original_destination, source, verdict, xtables_mark, xtables_original_destination,
};
use super::network_policy::{NF_ACCEPT, NF_DROP};
use super::perimeter::ADMITTED_MARK;
use super::{
    Batch, Chain, Expr, InsertedRule, IpFamily, MsgType, ProtoFamily, Rule, TABLE, Table,
    USERSPACE_VETH, commit_batch, encryption, match_cidr, network_policy,
};
use crate::config::{Config, DualStackCidrs, ProxyMode};
use crate::error::{Error, Result, ResultExt as _};
use crate::linux::netlink::{find_attribute, find_attributes};
use crate::model::Cidr;
use crate::repairs::{RepairKind, Repairs};

/// Starts the comment of each rule that the proxy adds, and identifies those rules.
const COMMENT_PREFIX: &str = "added by ironclad: ";

/// The name prefix of firewalld's tables. Its zones reject packets before they could reach a rule
/// of ours, and its tables for reloads and panic mode are meant to drop everything.
const FIREWALLD_PREFIX: &[u8] = b"firewalld";

/// Interval of syncs without a notification.
const RESYNC_INTERVAL: Duration = Duration::from_secs(10);

/// The traffic that the host's firewall must accept. The default is none.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ClusterTraffic {
    pods: DualStackCidrs,
    services: DualStackCidrs,
    has_userspace_proxy: bool,
}

impl ClusterTraffic {
    /// # Errors
    /// Fails if the configuration is invalid.
    pub(crate) fn new(config: &Config) -> Result<Self> {
        if !config.firewall_rules {
            return Ok(Self::default());
        }

        Ok(Self {
            pods: DualStackCidrs::new(&config.pod_cidr)?,
            services: DualStackCidrs::new(&config.service_cidr)?,
            has_userspace_proxy: config.services && config.mode == ProxyMode::Userspace,
        })
    }

    /// Returns the rules that `chain` needs if it drops by default.
    fn accept_rules(&self, chain: &FilterChain, syntax: Syntax) -> Vec<AcceptRule> {
        let mut rules = family_rules(chain, syntax, self.pods.ipv4.zip(self.services.ipv4));
        rules.extend(family_rules(chain, syntax, self.pods.ipv6.zip(self.services.ipv6)));

        if self.has_userspace_proxy && chain.hook == FilterHook::Forward && !rules.is_empty() {
            rules.push(AcceptRule::new("to the userspace proxy", match_oifname(USERSPACE_VETH)));
            rules.push(AcceptRule::new("from the userspace proxy", match_iifname(USERSPACE_VETH)));
        }

        rules
    }
}

/// Returns the rules for the pod and Service CIDR of one IP family.
fn family_rules<A: IpFamily>(
    chain: &FilterChain,
    syntax: Syntax,
    cidrs: Option<(Cidr<A>, Cidr<A>)>,
) -> Vec<AcceptRule> {
    let is_inet = chain.family == ProtoFamily::Inet;
    let Some((pods, services)) = cidrs.filter(|_| is_inet || chain.family == A::PROTOCOL) else {
        return Vec::new();
    };

    let match_pods = |address: fn(u32) -> Expr| {
        let family = is_inet.then(match_family::<A>).into_iter().flatten();
        family.chain(match_cidr(address, pods, Cmp::Eq))
    };

    if chain.hook == FilterHook::Forward {
        let is_admitted = match syntax {
            Syntax::Iptables => vec![xtables_mark(ADMITTED_MARK)],
            Syntax::Nftables => has_mark(ADMITTED_MARK).into(),
        };
        return vec![
            AcceptRule::new(&format!("from pods {pods}"), match_pods(source::<A>)),
            AcceptRule::new(
                &format!("admitted to pods {pods}"),
                match_pods(destination::<A>).chain(is_admitted),
            ),
        ];
    }

    // The cluster DNS and the API server run on the host. Pods get in only through a cluster IP.
    let to_cluster_ip = match syntax {
        Syntax::Iptables => vec![xtables_original_destination(services)],
        Syntax::Nftables => match_cidr(original_destination::<A>, services, Cmp::Eq).into(),
    };
    let description = format!("from pods {pods} to Services {services}");
    vec![AcceptRule::new(&description, match_pods(source::<A>).chain(to_cluster_ip))]
}

/// The tool that must be able to read a rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Syntax {
    Iptables,
    Nftables,
}

/// A rule to add. Rules with equal comments are equal.
struct AcceptRule {
    comment: String,
    matches: Vec<Expr>,
}

impl AcceptRule {
    fn new(description: &str, matches: impl IntoIterator<Item = Expr>) -> Self {
        Self {
            comment: format!("{COMMENT_PREFIX}{description}"),
            matches: matches.into_iter().collect(),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FilterHook {
    Input,
    Forward,
}

/// What a base chain does with packets that no rule matches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ChainPolicy {
    Accept,
    Drop,
}

/// A base chain of other software that filters incoming or forwarded packets.
#[derive(Debug)]
struct FilterChain {
    family: ProtoFamily,
    table: CString,
    name: CString,
    hook: FilterHook,
    policy: ChainPolicy,
}

impl fmt::Display for FilterChain {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let family = match self.family {
            ProtoFamily::Ipv4 => "ip",
            ProtoFamily::Ipv6 => "ip6",
            _ => "inet",
        };
        let table = self.table.to_string_lossy();
        write!(formatter, "{family} {table} {}", self.name.to_string_lossy())
    }
}

impl FilterChain {
    /// Parses a chain. Returns `None` for the proxy's own chains and for other kinds of chains.
    fn parse(chain: &RawObject) -> Option<Self> {
        const NFTA_CHAIN_HOOK: u16 = 4;
        const NFTA_CHAIN_POLICY: u16 = 5;
        const NFTA_CHAIN_TYPE: u16 = 7;
        const NFTA_HOOK_HOOKNUM: u16 = 1;
        const NF_INET_LOCAL_IN: u32 = 1;
        const NF_INET_FORWARD: u32 = 2;

        let mut families = [ProtoFamily::Ipv4, ProtoFamily::Ipv6, ProtoFamily::Inet].into_iter();
        let family = families.find(|family| *family as u8 == chain.family)?;
        let table = chain.text(NFTA_TABLE)?;
        let is_skipped = [TABLE, network_policy::TABLE, encryption::TABLE].contains(&table)
            || table.to_bytes().starts_with(FIREWALLD_PREFIX);
        if is_skipped || chain.text(NFTA_CHAIN_TYPE)? != c"filter" {
            return None;
        }

        let hook = match number_at(&chain.attributes, &[NFTA_CHAIN_HOOK, NFTA_HOOK_HOOKNUM])? {
            NF_INET_LOCAL_IN => FilterHook::Input,
            NF_INET_FORWARD => FilterHook::Forward,
            _ => return None,
        };
        let policy = match number_at(&chain.attributes, &[NFTA_CHAIN_POLICY])? {
            NF_DROP => ChainPolicy::Drop,
            _ => ChainPolicy::Accept,
        };

        let name = chain.text(NFTA_CHAIN_NAME)?.to_owned();
        Some(Self { family, table: table.to_owned(), name, hook, policy })
    }

    /// Brings the proxy's rules in this chain in line with `traffic`. Returns whether any of them
    /// was missing.
    fn sync(&self, traffic: &ClusterTraffic) -> Result<bool> {
        let existing = dump::rules(self.family, &self.table, Some(&self.name), |rule| {
            ListedRule::parse(&rule)
        })?;
        let native_rules = traffic.accept_rules(self, Syntax::Nftables);
        let comments: Vec<&str> = native_rules.iter().map(|rule| rule.comment.as_str()).collect();
        let Some(update) = ChainUpdate::plan(self.policy, &existing, &comments) else {
            return Ok(false);
        };

        // A chain that only has the name of an iptables chain may be on a kernel without
        // iptables' matches.
        let (iptables_name, needed_match) = match self.hook {
            FilterHook::Input => (c"INPUT", "conntrack"),
            FilterHook::Forward => (c"FORWARD", "mark"),
        };
        if self.family != ProtoFamily::Inet && self.name.as_c_str() == iptables_name {
            match self.apply(&update, traffic.accept_rules(self, Syntax::Iptables)) {
                Err(_) if !has_iptables_match(needed_match) => self.apply(&update, native_rules)?,
                result => result?,
            }
        } else {
            self.apply(&update, native_rules)?;
        }

        Ok(update.is_any_missing)
    }

    /// Deletes and adds rules in one transaction.
    fn apply(&self, update: &ChainUpdate, rules: Vec<AcceptRule>) -> Result<()> {
        let table = Table::new(&self.table, self.family);
        let chain = Chain::new(&self.name, &table);
        let mut batch = Batch::new();

        for handle in &update.delete {
            let mut rule = Rule::new(&chain);
            rule.set_handle(*handle);
            batch.add(&rule, MsgType::Del);
        }

        for AcceptRule { comment, matches } in rules {
            let mut rule = Rule::new(&chain);
            for expression in matches.into_iter().chain([expr(c"counter", &[]), verdict(NF_ACCEPT)])
            {
                rule.add_expr(&expression);
            }
            rule.set_comment(CString::new(comment)?).map_err(Error::InvalidRule)?;

            match update.add {
                None => {}
                Some(Position::End) => batch.add(&rule, MsgType::Add),
                Some(Position::Before(handle)) => {
                    rule.set_position(handle);
                    batch.add(&InsertedRule(rule), MsgType::Add);
                }
            }
        }

        commit_batch(&batch.finalize())
    }
}

/// Returns whether the kernel has loaded one of iptables' matches.
fn has_iptables_match(wanted: &str) -> bool {
    let matches = std::fs::read_to_string("/proc/thread-self/net/ip_tables_matches");
    matches.is_ok_and(|names| names.lines().any(|name| name == wanted))
}

/// Returns the big-endian number in a nested attribute.
fn number_at(attributes: &[u8], path: &[u16]) -> Option<u32> {
    let value = path.iter().try_fold(attributes, |nested, kind| find_attribute(nested, *kind))?;
    value.try_into().ok().map(u32::from_be_bytes)
}

/// A rule in a firewall's chain.
#[derive(Debug)]
struct ListedRule {
    handle: u64,
    kind: RuleKind,
}

#[derive(Debug, PartialEq, Eq)]
enum RuleKind {
    /// A rule that the proxy added, with its comment.
    Own(String),
    /// A rule that drops or rejects every packet, and so acts as the chain's policy.
    DenyAll,
    Other,
}

impl ListedRule {
    fn parse(rule: &RawObject) -> Option<Self> {
        const NFTA_RULE_HANDLE: u16 = 3;
        const NFTA_RULE_EXPRESSIONS: u16 = 4;

        let handle = find_attribute(&rule.attributes, NFTA_RULE_HANDLE)?.try_into().ok()?;
        let expressions =
            find_attribute(&rule.attributes, NFTA_RULE_EXPRESSIONS).unwrap_or_default();
        let kind = match own_comment(&rule.attributes) {
            Some(comment) => RuleKind::Own(comment),
            None if denies_all(expressions) => RuleKind::DenyAll,
            None => RuleKind::Other,
        };

        Some(Self { handle: u64::from_be_bytes(handle), kind })
    }
}

/// Returns the comment of a rule that the proxy added. It searches the whole rule, because
/// `iptables-restore` moves comments from the user data into a match.
fn own_comment(attributes: &[u8]) -> Option<String> {
    let prefix = COMMENT_PREFIX.as_bytes();
    let start = attributes.windows(prefix.len()).position(|window| window == prefix)?;
    let comment = attributes[start..].split(|byte| *byte == 0).next()?;
    Some(String::from_utf8_lossy(comment).into_owned())
}

/// Returns whether a rule's expressions drop or reject without any condition.
fn denies_all(expressions: &[u8]) -> bool {
    const NFTA_LIST_ELEM: u16 = 1;
    const NFTA_EXPR_NAME: u16 = 1;
    const NFTA_EXPR_DATA: u16 = 2;
    /// `NFTA_MATCH_NAME` and `NFTA_TARGET_NAME`.
    const XTABLES_NAME: u16 = 1;
    /// `NFTA_IMMEDIATE_DATA`, `NFTA_DATA_VERDICT` and `NFTA_VERDICT_CODE`.
    const VERDICT_CODE: [u16; 3] = [2, 2, 1];

    for expression in find_attributes(expressions, NFTA_LIST_ELEM) {
        let name = find_attribute(expression, NFTA_EXPR_NAME).unwrap_or_default();
        let data = find_attribute(expression, NFTA_EXPR_DATA).unwrap_or_default();

        match (name, find_attribute(data, XTABLES_NAME).unwrap_or_default()) {
            (b"counter\0" | b"log\0", _) | (b"match\0", b"comment\0") => {}
            (b"reject\0", _) | (b"target\0", b"REJECT\0") => return true,
            (b"immediate\0", _) => return number_at(data, &VERDICT_CODE) == Some(NF_DROP),
            _ => return false,
        }
    }

    false
}

/// Where rules are added to a chain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Position {
    End,
    /// Before the rule with this handle.
    Before(u64),
}

/// The changes that one chain needs.
#[derive(Debug, PartialEq, Eq)]
struct ChainUpdate {
    /// The handles of the proxy's existing rules.
    delete: Vec<u64>,
    /// `None` if the chain needs no rules.
    add: Option<Position>,
    /// Whether a rule is missing, rather than misplaced or obsolete.
    is_any_missing: bool,
}

impl ChainUpdate {
    /// Plans for a chain to have the rules with these comments just before it denies by default,
    /// and no other rules of the proxy. Returns `None` if that is already so.
    fn plan(policy: ChainPolicy, existing: &[ListedRule], comments: &[&str]) -> Option<Self> {
        let deny_all = existing.iter().position(|rule| rule.kind == RuleKind::DenyAll);
        let denies = deny_all.is_some() || policy == ChainPolicy::Drop;
        let wanted = comments.iter().filter(|_| denies);
        let wanted: Vec<_> = wanted.map(|comment| RuleKind::Own((*comment).to_owned())).collect();

        let own = existing.iter().filter(|rule| matches!(rule.kind, RuleKind::Own(_)));
        let delete: Vec<u64> = own.map(|rule| rule.handle).collect();
        let reachable = &existing[..deny_all.unwrap_or(existing.len())];
        let last = &reachable[reachable.len().saturating_sub(wanted.len())..];
        if delete.len() == wanted.len() && last.iter().map(|rule| &rule.kind).eq(&wanted) {
            return None;
        }

        let position =
            deny_all.map_or(Position::End, |index| Position::Before(existing[index].handle));
        let is_any_missing =
            wanted.iter().any(|kind| reachable.iter().all(|rule| rule.kind != *kind));
        Some(Self { delete, add: (!wanted.is_empty()).then_some(position), is_any_missing })
    }
}

/// Syncs every filter chain of the host. Calls `on_added` for each that lacked rules.
///
/// # Errors
/// Returns the first failure, after trying all chains.
fn sync_chains(traffic: &ClusterTraffic, on_added: impl Fn(&FilterChain)) -> Result<()> {
    let mut outcome = Ok(());
    for chain in dump::chains(ProtoFamily::Unspec, |chain| FilterChain::parse(&chain))? {
        match chain.sync(traffic) {
            Ok(true) => on_added(&chain),
            Ok(false) => {}
            Err(error) => {
                outcome = outcome.and(Err(error).with_context(|| format!("chain {chain}")))
            }
        }
    }

    outcome
}

/// Removes the proxy's rules from the host's firewall.
pub(super) fn remove() -> Result<()> {
    sync_chains(&ClusterTraffic::default(), |_| {})
}

/// Returns whether iptables-legacy has a filter table, whose rules nftables cannot see.
fn has_legacy_filter_table() -> bool {
    ["ip_tables_names", "ip6_tables_names"].iter().any(|file| {
        let tables = std::fs::read_to_string(format!("/proc/thread-self/net/{file}"));
        tables.is_ok_and(|tables| tables.lines().any(|table| table == "filter"))
    })
}

/// Keeps the accept rules in place. `changed` is notified when the firewall changes.
pub(crate) async fn run(
    traffic: ClusterTraffic,
    changed: Arc<Notify>,
    repairs: Repairs,
    ctx: Context,
) {
    let mut is_first_sync = true;
    let mut last_error = None;
    let mut has_warned_of_legacy = false;

    loop {
        let repairs = repairs.clone();
        let on_added = move |chain: &FilterChain| {
            if is_first_sync {
                tracing::info!(%chain, "added accept rules for pod traffic to the host's firewall");
            } else {
                repairs.record(RepairKind::Firewall, format_args!("accept rules in chain {chain}"));
            }
        };

        let result = ctx.tasks.spawn_blocking(move || sync_chains(&traffic, on_added)).await;
        let error =
            result.unwrap_or_else(|panic| Err(panic.into())).err().map(|error| error.to_string());
        if error.is_some() && error != last_error {
            tracing::warn!(
                error,
                "failed to update the host's firewall, which may drop pod traffic"
            );
        }
        last_error = error;
        is_first_sync = false;

        if !has_warned_of_legacy && has_legacy_filter_table() {
            has_warned_of_legacy = true;
            tracing::warn!(
                "iptables-legacy is in use, and the proxy cannot add rules to it; if its FORWARD \
                 or INPUT policy is DROP, accept traffic from and to the pod CIDR there"
            );
        }

        let _ = tokio::time::timeout(RESYNC_INTERVAL, changed.notified()).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Plans for a chain given as letters: `a` and `b` are wanted, `z` is an obsolete rule of the
    /// proxy, `X` denies all, and `-` is any other rule. A rule's handle is its index.
    fn plan(policy: ChainPolicy, chain: &str) -> Option<ChainUpdate> {
        let rule = |(handle, letter)| {
            let kind = match letter {
                'X' => RuleKind::DenyAll,
                '-' => RuleKind::Other,
                own => RuleKind::Own(String::from(own)),
            };
            ListedRule { handle, kind }
        };

        let existing: Vec<_> = (0..).zip(chain.chars()).map(rule).collect();
        ChainUpdate::plan(policy, &existing, &["a", "b"])
    }

    #[test]
    fn firewall_chain_in_order_is_left_alone() {
        use ChainPolicy::{Accept, Drop};

        for (policy, chain) in [(Accept, ""), (Accept, "--"), (Drop, "-ab"), (Accept, "-abX-")] {
            assert_eq!(plan(policy, chain), None, "{chain}");
        }
    }

    #[test]
    fn accept_rules_go_just_before_the_default_deny() {
        use ChainPolicy::{Accept, Drop};
        use Position::{Before, End};

        for (policy, chain, delete, add, is_any_missing) in [
            (Drop, "", vec![], Some(End), true),
            (Drop, "-a", vec![1], Some(End), true),
            (Drop, "ab-", vec![0, 1], Some(End), false),
            (Drop, "zab", vec![0, 1, 2], Some(End), false),
            (Accept, "-X", vec![], Some(Before(1)), true),
            (Drop, "Xab", vec![1, 2], Some(Before(0)), true),
            (Accept, "-ab", vec![1, 2], None, false),
        ] {
            assert_eq!(
                plan(policy, chain),
                Some(ChainUpdate { delete, add, is_any_missing }),
                "{chain}"
            );
        }
    }
}
